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
        let epoch = snapshot.epoch;
        let index = snapshot.index;
        let running_ms = self.running_ms;
        let snapshots = &mut Arc::make_mut(&mut self.window).snapshots;
        snapshots.retain(|it| !released.contains(&it.index));
        snapshots.push(RetainedSnapshot {
            epoch,
            index,
            running_ms,
        });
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
