//! The key rotations of a run.

use rand::RngExt;

use super::{SHIPPING_TIMEOUT, SimEnv};
use crate::simulation::admin;
use crate::simulation::machine::CrashKind;

impl SimEnv {
    /// Leaks all keys, and adds a KEK to every key file.
    pub(super) fn rotate_keks(&mut self) -> anyhow::Result<()> {
        let state = self.writer.committed_state()?.unwrap_or_default();
        self.leaked.leak(&state, &self.writer[0].key_file.keks()?);
        let seed = self.rng.random();
        self.writer
            .iter_mut()
            .try_for_each(|machine| machine.key_file.rotate(seed))
    }

    /// Removes the older KEKs once the Writer reports them as unused, and restarts it without them.
    pub(super) async fn remove_old_keks(&mut self) -> anyhow::Result<()> {
        let keks = self.writer[0].key_file.keks()?;
        if keks.ids().count() == 1 {
            return Ok(());
        }
        let network = self.network.clone();
        let state = self.writer.committed_state()?.unwrap_or_default();
        let rotated = async {
            // Abandoned records keep their key in use.
            for epoch in state.lineage().filter(|it| *it != state.epoch()) {
                admin::discard(&network, epoch).await?;
            }
            admin::wait_rotated(&network, keks.newest_id()).await
        };
        self.run_until(SHIPPING_TIMEOUT, "the older keys are unused", rotated)
            .await?;
        self.writer
            .iter_mut()
            .try_for_each(|machine| machine.key_file.remove_old_keys())?;
        self.writer[0].crash(CrashKind::Kill);
        self.writer[0].start();
        Ok(())
    }
}
