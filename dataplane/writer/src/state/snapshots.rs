//! [`State::snapshot`]: the newest image of State in the object store.

use std::sync::Arc;

use pyramid_protocol::pb::stored::v1 as stored;

use super::State;
use super::control::{Result, SHA256_LEN, invalid};
use super::outcome::{ControlOutcome, ControlRefused};
use crate::state::entry::LogId;

impl State {
    /// The newest snapshot that was published. Entries up to its index may be purged.
    #[must_use]
    pub fn snapshot(&self) -> Option<&Arc<stored::SnapshotDescriptor>> {
        self.snapshot.as_ref()
    }

    pub(super) fn snapshot_published(
        &mut self,
        at: LogId,
        command: &stored::SnapshotPublished,
    ) -> Result {
        let snapshot = command.snapshot.as_ref().ok_or(invalid("no snapshot"))?;
        check_snapshot(snapshot).map_err(invalid)?;
        // Its records were seen to be shipped in a state that was applied before this entry.
        if snapshot.complete_at >= at.index || snapshot.epoch > self.epoch {
            return Err(invalid("a snapshot of what was not applied"));
        }
        if let Some(newest) = self.snapshot.as_deref()
            && (snapshot.epoch, snapshot.index) <= (newest.epoch, newest.index)
        {
            return Err(ControlRefused::OlderSnapshot { newest: newest.index });
        }
        self.snapshot = Some(Arc::new(snapshot.clone()));
        Ok(ControlOutcome::SnapshotPublished)
    }
}

/// What must hold of each descriptor, whoever wrote it.
pub(super) fn check_snapshot(
    snapshot: &stored::SnapshotDescriptor,
) -> std::result::Result<(), &'static str> {
    if snapshot.sha256.len() != SHA256_LEN {
        return Err("length of the hash of the snapshot");
    }
    if snapshot.membership.is_none() || snapshot.membership_index > snapshot.index {
        return Err("membership of the snapshot");
    }
    if snapshot.complete_at < snapshot.index {
        return Err("a snapshot that is complete before its last entry");
    }
    Ok(())
}
