//! What the log records about the recovery window, so that restarts and new leaders continue it.
//!
//! The length of the window is a setting of the leader, so apply never decides what has expired.

use std::sync::Arc;

use pyramid_protocol::pb::stored::v1::{RecoveryWindow, RetainedSnapshot, SnapshotDescriptor};

use super::data::State;
use super::outcome::ControlOutcome;

impl State {
    /// Returns the retained snapshots, and the entries that wait for the older ones to be deleted.
    #[must_use]
    pub fn recovery_window(&self) -> &RecoveryWindow {
        &self.window
    }

    /// Records a publication, and forgets the snapshots with the `released` indexes.
    pub(super) fn retain_snapshot(&mut self, snapshot: &SnapshotDescriptor, released: &[u64]) {
        let published = RetainedSnapshot {
            epoch: snapshot.epoch,
            index: snapshot.index,
            running_ms: self.running_ms,
        };
        let window = Arc::make_mut(&mut self.window);
        window.snapshots.retain(|it| !released.contains(&it.index));
        window.snapshots.push(published);
        add_milestone(&mut window.milestones, published);
    }

    /// Returns the index of a snapshot that was published by this running time. It is the newest one,
    /// apart from those that were published within a quarter of their present age before that time.
    #[must_use]
    pub fn snapshot_index_at(&self, running_ms: u64) -> Option<u64> {
        let mut milestones = self.window.milestones.iter();
        let found = milestones.rfind(|it| it.running_ms <= running_ms);
        found.map(|it| it.index)
    }

    pub(super) fn set_window_base(&mut self, index: u64, base_index: u64) -> ControlOutcome {
        let window = Arc::make_mut(&mut self.window);
        window.base_index = base_index;
        window.base_set_index = Some(index);
        ControlOutcome::WindowBaseSet
    }

    pub(super) fn end_window(&mut self, index: u64) {
        Arc::make_mut(&mut self.window).ended_index = Some(index);
    }

    /// Records that the objects from before the entry at `index` may need an older KEK.
    pub(super) fn continue_rotation(&mut self, index: u64) {
        self.extend_end(index);
        self.keys_changed_index = index;
        self.record_rotation_time();
    }

    /// Records that the entry at `index` has made a key object obsolete.
    pub(super) fn replace_key_object(&mut self, index: u64) {
        self.extend_end(index);
        Arc::make_mut(&mut self.window).key_object_replaced_index = index;
        self.record_rotation_time();
    }

    /// Records that the wait of the retired KEKs starts again.
    pub(super) fn record_rotation_time(&mut self) {
        if self.has_retired_keks() {
            Arc::make_mut(&mut self.window).rotated_ms = self.running_ms;
        }
    }

    /// An end of the window also covers the later steps of the rotation that was running.
    fn extend_end(&mut self, index: u64) {
        if self.window.ended_index >= Some(self.keys_changed_index) {
            self.end_window(index);
        }
    }
}

/// Adds the newest snapshot, and drops each one whose neighbours are close together for their age. The
/// length of the list therefore grows with the logarithm of the running time.
fn add_milestone(milestones: &mut Vec<RetainedSnapshot>, newest: RetainedSnapshot) {
    for next in std::mem::take(milestones).into_iter().chain([newest]) {
        let age_ms = newest.running_ms.saturating_sub(next.running_ms);
        if let [.., previous, _] = milestones.as_slice()
            && next.running_ms.saturating_sub(previous.running_ms) <= age_ms / 4
        {
            milestones.pop();
        }
        milestones.push(next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_milestones_date_a_snapshot_of_any_age() {
        const COUNT: u64 = 20_000;
        let mut state = State::default();
        for index in 1..=COUNT {
            state.running_ms = index * 1_000;
            let snapshot = SnapshotDescriptor {
                index,
                ..SnapshotDescriptor::default()
            };
            state.retain_snapshot(&snapshot, &[index - 1]);
        }
        let count = state.recovery_window().milestones.len();
        assert!(count < 100, "{count}");
        assert_eq!(state.snapshot_index_at(999), None);
        for index in 1..=COUNT {
            let found = state.snapshot_index_at(index * 1_000).unwrap();
            let oldest = index.saturating_sub((COUNT - index) / 4);
            assert!((oldest..=index).contains(&found), "{index}: {found}");
        }
    }
}
