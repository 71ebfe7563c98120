//! The key rotations of a run. Both regions get each new key at once, as from a shared backup.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use pyramid_state::State;
use rand::RngExt;
use tokio::time::timeout;

use super::replication::BucketReplication;
use super::{RegionEvent, RegionSimulation, WAIT_TIMEOUT};
use crate::simulation::admin;
use crate::simulation::machine::CrashKind;

impl RegionSimulation {
    /// Leaks the keys of the active Writer, and adds a KEK to every key file.
    pub(super) fn rotate_keks(&mut self) -> anyhow::Result<()> {
        self.check_leaks()?;
        let state = self.active().state()?;
        let keks = self.active().writer[0].key_file.keks()?;
        self.leaked.leak(&state, &keks);
        let seed = self.rng.random();
        let mut machines = self.regions.iter_mut().flat_map(|it| it.writer.iter_mut());
        machines.try_for_each(|machine| machine.key_file.rotate(seed))
    }

    /// Returns whether the newest KEK wraps the keys of all streams.
    pub(super) fn is_rotated(&self, state: &State) -> anyhow::Result<bool> {
        let keks = self.active().writer[0].key_file.shared_keks()?;
        let mut streams = state.streams();
        Ok(streams.all(|it| it.wrapped_key.kek_id == keks.newest_id()))
    }

    /// Checks that the active Writer finishes the last rotation.
    pub(super) async fn check_rotation(&mut self) -> anyhow::Result<()> {
        self.wait_for("the streams have the newest key", |run| {
            run.is_rotated(&run.active().state()?)
        })
        .await?;
        self.check_leaks()
    }

    /// Checks that no leaked key opens a chunk with records from after the call that first saw its
    /// rotation.
    pub(super) fn check_leaks(&mut self) -> anyhow::Result<()> {
        let state = self.active().state()?;
        let objects = BTreeMap::from_iter(self.active().writer.store.objects());
        let keks = self.active().writer[0].key_file.keks()?;
        self.leaked.check(&state, &objects, &keks)?;
        self.count(
            RegionEvent::ProtectedChunk,
            self.leaked.protected_chunks > 0,
        );
        Ok(())
    }

    /// Discards the other histories, after which all erasures must complete and the older KEKs must
    /// become unused. Then it restarts the Writer without those.
    pub(super) async fn remove_old_keks(&mut self) -> anyhow::Result<()> {
        self.replication.iter().for_each(BucketReplication::block);
        let network = self.active().network.clone();
        let state = self.active().state()?;
        let mut epochs: BTreeSet<u64> = state.lineage().collect();
        for history in 0..self.active().history {
            if !self.archive_of(self.active, history)?.is_empty() {
                epochs.insert(self.histories.lock().epoch(history));
            }
        }
        epochs.remove(&state.epoch());
        for epoch in epochs {
            let discarded = timeout(WAIT_TIMEOUT, admin::discard(&network, epoch)).await;
            discarded.with_context(|| format!("discard epoch {epoch}"))??;
        }
        self.wait_for("all erasures complete", |run| {
            Ok(run.active().state()?.erasing_streams().next().is_none())
        })
        .await?;
        let keks = self.active().writer[0].key_file.keks()?;
        let rotated = admin::wait_rotated(&network, keks.newest_id());
        let rotated = timeout(WAIT_TIMEOUT, Box::pin(rotated)).await;
        rotated.context("an older key stays in use")??;

        let writer = &mut self.active_mut().writer;
        for machine in writer.iter_mut() {
            machine.key_file.remove_old_keys()?;
        }
        writer.restart(CrashKind::Kill);
        self.count(RegionEvent::RemovedKeys, true);
        self.expect_archiving().await
    }
}
