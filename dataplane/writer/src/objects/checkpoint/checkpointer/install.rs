//! The checkpointer's part of a snapshot installation; see [`InstallStep`].
//!
//! A snapshot is published only when its records are in chunks, so the replica starts with an empty
//! live index and receives all later records through the log.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::LogId;
use pyramid_protocol::pb::stored::v1::SnapshotDescriptor;
use pyramid_runtime::text::error_chain;
use pyramid_state::view::StateImage;
use pyramid_wal::disk::{Disk, is_full};
use tokio::time::Instant;

use super::{Checkpointer, CheckpointerParts, LastCheckpoint};
use crate::log::data_dir::retain_checkpoints;
use crate::log::raft::InstallStep;
use crate::objects::checkpoint::snapshot;
use crate::objects::checkpoint::{Checkpoint, STAGED_PATH};

/// How long a failure is repeated to the leader before the snapshot is fetched again.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The progress of an installation.
pub(super) enum Installation {
    None,
    /// The checkpoint is written under a temporary name, and has this length in bytes.
    Staged(Arc<Checkpoint>, u64),
    /// The last attempt failed at this time.
    Failed(String, Instant),
}

impl Checkpointer {
    /// Runs one step, and returns the message for the leader if it fails.
    pub(super) async fn install(&mut self, step: InstallStep) -> Result<(), String> {
        match (
            step,
            std::mem::replace(&mut self.installation, Installation::None),
        ) {
            (InstallStep::Stage(_), Installation::Failed(error, at))
                if at.elapsed() < RETRY_DELAY =>
            {
                self.installation = Installation::Failed(error.clone(), at);
                Err(error)
            }
            (InstallStep::Stage(snapshot), _) => self.stage(snapshot).await.map_err(|error| {
                let error = format!("install a snapshot: {error}");
                if self.log_limiter.admit(()) {
                    tracing::warn!(error, "this replica cannot catch up; retrying");
                }
                self.installation = Installation::Failed(error.clone(), Instant::now());
                error
            }),
            (InstallStep::Commit, Installation::Staged(checkpoint, len_bytes)) => self
                .commit(checkpoint, len_bytes)
                .await
                .map_err(|error| error.to_string()),
            (InstallStep::Commit, _) => Err("no snapshot is staged".to_owned()),
            (InstallStep::Discard, Installation::Staged(..)) => {
                // The next installation overwrites a file that remains.
                drop(self.on_disk_thread(|disk| disk.remove(STAGED_PATH)).await);
                Ok(())
            }
            (InstallStep::Discard, _) => Ok(()),
        }
    }

    async fn stage(&mut self, snapshot: Arc<SnapshotDescriptor>) -> Result<(), String> {
        let CheckpointerParts {
            shipper,
            consensus,
            wal,
            cluster_id,
            ..
        } = &self.parts;
        let level_max = consensus.report().feature_level_max;
        let state = snapshot::fetch(&shipper.parts.chunks, &snapshot, level_max).await;
        let state = state.map_err(|error| error_chain(&error))?;
        let mut base = wal.base(LogId {
            term: snapshot.term,
            index: snapshot.index,
        });
        // The uncommitted part of the log may conflict with the snapshot.
        let committed = wal.log_state().committed.map(|committed| committed.index);
        base.terms.retain(|run| Some(run.index) <= committed);
        let changed_index = Some(snapshot.index);
        let snapshot = Some(snapshot);
        let image = StateImage {
            state,
            snapshot,
            changed_index,
            ..StateImage::default()
        };
        let checkpoint = Arc::new(Checkpoint { image, base });
        let cluster_id = *cluster_id;
        let len_bytes = loop {
            let staged = Arc::clone(&checkpoint);
            let written = self.on_disk_thread(move |disk| staged.stage(disk, &cluster_id));
            match written.await {
                Ok(len_bytes) => break len_bytes,
                Err(error) if is_full(&error) && wal.release_space().await => {}
                Err(error) => return Err(format!("write it to the volume of --data-dir: {error}")),
            }
        };
        self.installation = Installation::Staged(checkpoint, len_bytes);
        Ok(())
    }

    async fn commit(&mut self, checkpoint: Arc<Checkpoint>, len_bytes: u64) -> io::Result<()> {
        let info = checkpoint.info();
        let staged = Arc::clone(&checkpoint);
        // The log is about to be purged, so no start from an older checkpoint could succeed.
        self.on_disk_thread(move |disk| {
            staged.commit_staged(disk)?;
            retain_checkpoints(disk, &[info.index])
        })
        .await?;
        self.on_disk.clear();
        self.on_disk.push(info);
        self.last = LastCheckpoint {
            at: Instant::now(),
            lsn: info.flushed_lsn,
            len_bytes,
        };
        self.parts.view.replace(checkpoint.image.clone());
        tracing::info!(index = info.index, len_bytes, "installed a snapshot");
        Ok(())
    }

    fn on_disk_thread<T: Send + 'static, F>(
        &self,
        work: F,
    ) -> impl Future<Output = io::Result<T>> + use<T, F>
    where
        F: FnOnce(&dyn Disk) -> io::Result<T> + Send + 'static,
    {
        let disk = Arc::clone(&self.parts.disk);
        let working = self.parts.threads.spawn_blocking(move || work(&*disk));
        async { working.await.map_err(io::Error::other)? }
    }
}
