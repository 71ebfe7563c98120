//! [`SnapshotRetention`] keeps objects from being deleted while a snapshot refers to them.

use parking_lot::Mutex;

/// The snapshot indexes that block the deletion of objects, as known to the current leader.
///
/// A snapshot refers to the objects that existed when it was taken. A recovery from it needs them,
/// so they are kept until every snapshot is newer than their deletion. The archive objects with
/// older entries must be gone too, because they may hold deleted records or need an older KEK.
#[derive(Debug, Default)]
pub struct SnapshotRetention(Mutex<SnapshotIndexes>);

#[derive(Clone, Copy, Debug, Default)]
struct SnapshotIndexes {
    /// The index of the checkpoint that is waiting to be published.
    candidate: Option<u64>,
    /// The newest index that no snapshot and no archive object predates, once the pruner knows it.
    oldest: Option<u64>,
    /// The snapshot that was the newest when the pruner found `oldest`.
    pruned_for: Option<u64>,
    /// The newest entry whose garbage is known to wait for snapshots.
    required: u64,
    /// The last snapshot that was found missing or damaged.
    lost: Option<u64>,
}

impl SnapshotRetention {
    /// Returns whether all snapshots are at or after `index`, so that the objects marked by that
    /// entry may be deleted.
    #[must_use]
    pub fn all_at_or_after(&self, index: u64) -> bool {
        self.barrier().is_some_and(|barrier| barrier >= index)
    }

    /// Returns the newest index that no snapshot predates, if it is known.
    pub(crate) fn barrier(&self) -> Option<u64> {
        let SnapshotIndexes {
            candidate, oldest, ..
        } = *self.0.lock();
        oldest.map(|oldest| oldest.min(candidate.unwrap_or(u64::MAX)))
    }

    /// Asks for snapshots, even without a change, until none predates `index`.
    pub(crate) fn require(&self, index: u64) {
        let mut indexes = self.0.lock();
        indexes.required = indexes.required.max(index);
    }

    /// Returns the highest index that was [required](Self::require).
    pub(crate) fn required(&self) -> u64 {
        self.0.lock().required
    }

    /// Returns the barrier, or `None` until the pruner has handled the `newest` snapshot. Another
    /// snapshot would not move the barrier before that.
    pub(crate) fn settled_barrier(&self, newest: Option<u64>) -> Option<u64> {
        let SnapshotIndexes {
            oldest, pruned_for, ..
        } = *self.0.lock();
        (pruned_for == newest).then_some(oldest.unwrap_or(0))
    }

    /// Returns the index of the checkpoint that is waiting to be published.
    #[must_use]
    pub fn candidate(&self) -> Option<u64> {
        self.0.lock().candidate
    }

    /// Returns whether the snapshot at `index` was found missing or damaged.
    pub(crate) fn is_lost(&self, index: u64) -> bool {
        self.0.lock().lost == Some(index)
    }

    /// Records that the snapshot at `index` is lost, and returns whether that was not known yet.
    pub(crate) fn set_lost(&self, index: u64) -> bool {
        self.0.lock().lost.replace(index) != Some(index)
    }

    pub(crate) fn set_candidate(&self, candidate: Option<u64>) {
        self.0.lock().candidate = candidate;
    }

    pub(crate) fn set_oldest(&self, oldest: u64, newest: u64) {
        let mut indexes = self.0.lock();
        indexes.oldest = Some(oldest);
        indexes.pruned_for = Some(newest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_kept_while_an_older_snapshot_exists() {
        let retention = SnapshotRetention::default();
        assert!(
            !retention.all_at_or_after(0),
            "the snapshots have not been listed yet"
        );
        retention.set_oldest(7, 9);
        assert_eq!(
            [9, 10].map(|it| retention.settled_barrier(Some(it))),
            [Some(7), None]
        );
        assert_eq!(
            [6, 7, 8].map(|index| retention.all_at_or_after(index)),
            [true, true, false]
        );
        retention.set_candidate(Some(6));
        assert_eq!(
            [6, 7].map(|index| retention.all_at_or_after(index)),
            [true, false]
        );
    }
}
