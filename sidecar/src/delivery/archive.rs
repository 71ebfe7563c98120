//! [`ArchiveGoal`]: a position that must be archived before a delivery continues. This module
//! performs no I/O.
//!
//! With `archived_only`, the Writer holds back the records of a read. The pusher must do the same for
//! what no read covers: a start, a move, a shard's new epoch and the copy of a parked record.

use pyramid_protocol::pb::v1 as pb;

/// The status of a delivery whose wait for the archive has timed out.
pub(super) const ARCHIVE_IS_LATE: &str =
    "waiting for the archive; if this persists, check the Writer's object store";

/// A position in the stream with this name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ArchiveGoal {
    pub(super) stream: String,
    pub(super) position: pb::Position,
}

/// The end of a wait for an [`ArchiveGoal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ArchiveOutcome {
    Archived,
    /// A recovery or a deletion came first, so the offset may now belong to another record.
    MayBeLost,
}

impl ArchiveGoal {
    /// Returns the position after an append to `stream`.
    pub(super) fn after(stream: String, appended: &pb::Appended) -> Self {
        let position = pb::Position {
            stream_id: appended.stream_id,
            epoch: appended.epoch,
            // The Writer always sets the offset. Without one, the goal is never reached.
            offset: appended.next_offset.unwrap_or(u64::MAX),
        };
        Self { stream, position }
    }

    /// Returns `None` if the wait continues.
    pub(super) fn outcome(&self, stream: &pb::StreamInfo) -> Option<ArchiveOutcome> {
        if (stream.stream_id, stream.epoch) != (self.position.stream_id, self.position.epoch) {
            return Some(ArchiveOutcome::MayBeLost);
        }
        (stream.archived_offset? >= self.position.offset).then_some(ArchiveOutcome::Archived)
    }
}
