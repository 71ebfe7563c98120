//! [`ArchiveProgress`] tracks how far the archive reaches, and so the recovery point.

use parking_lot::Mutex;
use pyramid_state::entry::{self, Entry};
use pyramid_state::view::{View, is_change};
use pyramid_wal::Wal;
use tokio::sync::Notify;
use tokio_util::task::TaskTracker;

/// How far the archive reaches, as one leader knows it.
#[derive(Debug, Default)]
pub(crate) struct ArchiveProgress {
    positions: Mutex<Positions>,
    /// Signals that an object was archived.
    advanced: Notify,
    /// The running uploads that are slow. Chunks leave the link to them.
    pub(crate) slow_uploads: TaskTracker,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Positions {
    /// The first entry that is not archived, or `None` before the first listing.
    pub(crate) next: Option<u64>,
    /// The log time of the first change that is not archived, once it has been read.
    since_ms: Option<u64>,
    /// The newest entry that a snapshot or a heartbeat needs.
    pub(crate) required: Option<u64>,
    /// The newest entry that should not wait for the interval.
    pub(crate) urgent: Option<u64>,
}

impl ArchiveProgress {
    pub(crate) fn positions(&self) -> Positions {
        *self.positions.lock()
    }

    /// Records the first entry that a listing of the archive lacks.
    pub(crate) fn record_listing(&self, first_missing: u64) {
        let mut positions = self.positions.lock();
        // An object that failed its check may be in the listing.
        let next = positions
            .next
            .map_or(first_missing, |next| next.min(first_missing));
        if positions.next.replace(next) != Some(next) {
            positions.since_ms = None;
        }
    }

    /// Gives up the entries before `first`, which a snapshot includes. Their outcomes are forgotten.
    ///
    /// They were archived once. But the store may have lost some while the snapshot was published, or
    /// a later leader has published it.
    pub(crate) fn skip_before(&self, first: u64) {
        let mut positions = self.positions.lock();
        if let Some(next) = positions.next.filter(|next| *next < first) {
            tracing::warn!(
                first_index = next,
                last_index = first - 1,
                "skipping log entries that a snapshot includes, but that the archive may lack; \
                 `pyramid verify` shows whether --until is affected"
            );
            positions.next = Some(first);
            positions.since_ms = None;
        }
    }

    /// Records that all entries below `next` are archived.
    pub(crate) async fn advance(&self, next: u64, view: &View, wal: &Wal) {
        let since_ms = first_change_ms(next, view, wal).await;
        let mut positions = self.positions.lock();
        positions.next = Some(next);
        positions.since_ms = since_ms;
        self.advanced.notify_waiters();
    }

    /// Returns whether the entry at `index` is known to be archived.
    pub(crate) fn covers(&self, index: u64) -> bool {
        self.positions.lock().next.is_some_and(|next| next > index)
    }

    /// Waits until the entry at `index` is archived. This method is cancel safe.
    pub(crate) async fn wait_for(&self, index: u64) {
        loop {
            let advanced = self.advanced.notified();
            if self.covers(index) {
                return;
            }
            advanced.await;
        }
    }

    /// Waits until another object is archived.
    pub(crate) async fn wait_for_next_object(&self) {
        self.advanced.notified().await;
    }

    /// Asks for the entries up to `index`, even if none of them is a change.
    pub(crate) fn require(&self, index: u64, is_urgent: bool) {
        let mut positions = self.positions.lock();
        positions.required = positions.required.max(Some(index));
        positions.urgent = positions.urgent.max(is_urgent.then_some(index));
    }

    /// Reads the time of the oldest change that is not archived from the log, unless it is known.
    pub(crate) async fn find_recovery_point(&self, view: &View, wal: &Wal) {
        loop {
            let Positions {
                next,
                since_ms: None,
                ..
            } = self.positions()
            else {
                return;
            };
            let from = next.unwrap_or_else(|| surely_archived(view));
            let since_ms = first_change_ms(from, view, wal).await;
            let mut positions = self.positions.lock();
            // The archiver may have moved on during the read.
            if positions.next == next {
                positions.since_ms = positions.since_ms.or(since_ms);
                return;
            }
        }
    }

    /// Returns the log time of the oldest change that may not be archived, if there is one. The time
    /// is too recent for changes that [`Self::find_recovery_point`] has not seen yet.
    pub(crate) fn recovery_point_ms(&self, view: &View) -> Option<u64> {
        let Positions { next, since_ms, .. } = *self.positions.lock();
        let is_behind = view.changed_index() >= Some(next.unwrap_or_else(|| surely_archived(view)));
        is_behind.then(|| since_ms.unwrap_or_else(|| view.read(|state, _| state.time_ms())))
    }
}

/// Returns the index below which all entries were archived when the newest snapshot was published.
fn surely_archived(view: &View) -> u64 {
    view.snapshot()
        .map_or(0, |snapshot| snapshot.complete_at + 1)
}

/// Returns the log time of the first change from `next` on, if there is one and it can be read.
async fn first_change_ms(next: u64, view: &View, wal: &Wal) -> Option<u64> {
    let last = view.changed_index().filter(|changed| *changed >= next)?;
    let wal = wal.clone();
    let reading = wal.threads().spawn_blocking(move || {
        (next..=last).find_map(|index| {
            let payload = wal.entries(index..index + 1, None).ok()?.pop()?.payload;
            let entry = Entry::decode_up_to(&payload, u32::MAX).ok()?;
            entry::stamp_of(&payload)
                .filter(|_| is_change(&entry))
                .map(|it| it.time_ms)
        })
    });
    reading.await.ok().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_entries_are_given_up_once_a_snapshot_has_them() {
        let progress = ArchiveProgress::default();
        let next_after = |first| {
            progress.skip_before(first);
            progress.positions().next
        };
        assert_eq!(
            next_after(4),
            None,
            "only a listing shows where the archive ends"
        );
        progress.record_listing(5);
        assert_eq!([4, 5, 6].map(next_after), [Some(5), Some(5), Some(6)]);
    }
}
