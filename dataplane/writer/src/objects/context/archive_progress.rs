//! [`ArchiveProgress`] tracks how far the archive reaches, and so the recovery point and the
//! archived end of each stream.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use pyramid_protocol::pb::stored::v1::Subscription;
use pyramid_state::bookmark::Bookmark;
use pyramid_state::entry::{self, Entry};
use pyramid_state::view::{View, is_change};
use pyramid_wal::Wal;
use tokio::sync::{Notify, watch};
use tokio_util::task::TaskTracker;

/// How far the archive reaches, as one leader knows it.
#[derive(Debug, Default)]
pub(crate) struct ArchiveProgress {
    positions: Mutex<Positions>,
    /// Signals that an object was archived.
    advanced: Notify,
    /// The ends of the oldest and the newest round that are not confirmed yet.
    unconfirmed: Mutex<VecDeque<RoundEnd>>,
    /// The end of the last confirmed round. A listing never sets it, because a fenced leader may have
    /// stored the listed objects after a recovery has read the archive.
    confirmed: watch::Sender<Option<Arc<Bookmark>>>,
    /// The shard counts at the end of that round.
    confirmed_shards: Mutex<ShardCounts>,
    /// The running uploads that are slow. Chunks leave the link to them.
    pub(crate) slow_uploads: TaskTracker,
}

/// The number of shards of each archived-only subscription that has several, by its name.
type ShardCounts = BTreeMap<String, u32>;

/// What a recovery restores once a round is confirmed.
#[derive(Debug)]
struct RoundEnd {
    bookmark: Arc<Bookmark>,
    shards: ShardCounts,
}

impl RoundEnd {
    fn new(view: &View) -> Self {
        loop {
            let shards = shard_counts(view);
            let bookmark = view.bookmark();
            // A count that has just changed could be on either side of the bookmark.
            if shards == shard_counts(view) {
                return Self { bookmark, shards };
            }
        }
    }
}

fn shard_counts(view: &View) -> ShardCounts {
    view.read(|state, _| {
        state
            .subscriptions("")
            .filter(|it| needs_archived_shards(it))
            .map(|it| (it.name.clone(), it.shards))
            .collect()
    })
}

/// Returns whether pushers may learn the number of shards only once it is archived. They split the
/// application's positions, so a recovery that restored a lower number would halt them.
pub(crate) fn needs_archived_shards(subscription: &Subscription) -> bool {
    subscription.archived_only && subscription.shards > 1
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
                 `pyramid verify` shows whether `export --until` is affected"
            );
            positions.next = Some(first);
            positions.since_ms = None;
        }
    }

    /// Starts a round, and returns the index after the entries that it must archive.
    pub(crate) fn start_round(&self, view: &View) -> u64 {
        let round = RoundEnd::new(view);
        let end = round.bookmark.next_index();
        let mut unconfirmed = self.unconfirmed.lock();
        // The oldest one stays, so that readers advance even if every round fails before its end.
        unconfirmed.truncate(1);
        unconfirmed.push_back(round);
        end
    }

    /// Watches the point of the log that every recovery from this bucket reaches.
    pub(crate) fn confirmed(&self) -> watch::Receiver<Option<Arc<Bookmark>>> {
        self.confirmed.subscribe()
    }

    /// Returns whether the last confirmed round has the subscription's number of shards.
    pub(crate) fn covers_shards(&self, subscription: &Subscription) -> bool {
        self.confirmed_shards.lock().get(&subscription.name) == Some(&subscription.shards)
    }

    /// Drops the bookmarks of a term that has ended, so that the view no longer updates them.
    pub(crate) fn drop_bookmarks(&self) {
        self.unconfirmed.lock().clear();
        self.confirmed.send_replace(None);
    }

    fn confirm_rounds(&self, next: u64) {
        let mut unconfirmed = self.unconfirmed.lock();
        while let Some(round) = unconfirmed.pop_front_if(|it| it.bookmark.next_index() <= next) {
            *self.confirmed_shards.lock() = round.shards;
            self.confirmed.send_replace(Some(round.bookmark));
        }
    }

    /// Records that all entries below `next` are archived and confirmed.
    pub(crate) async fn advance(&self, next: u64, view: &View, wal: &Wal) {
        self.confirm_rounds(next);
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
    use pyramid_protocol::LogId;
    use pyramid_state::view::StateImage;

    use super::*;

    #[test]
    fn only_uploads_confirm_the_oldest_and_the_newest_round() {
        let view = View::new(StateImage::default());
        let progress = ArchiveProgress::default();
        let confirmed = progress.confirmed();
        for index in 0..3 {
            view.apply(LogId { term: 1, index }, &Entry::Blank);
            assert_eq!(progress.start_round(&view), index + 1);
        }
        progress.record_listing(3);
        let ends = [0, 1, 2, 3].map(|next| {
            progress.confirm_rounds(next);
            confirmed.borrow().as_ref().map(|it| it.next_index())
        });
        assert_eq!(ends, [None, Some(1), Some(1), Some(3)]);
    }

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
