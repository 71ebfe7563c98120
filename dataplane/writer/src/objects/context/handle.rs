//! [`ShipperHandle`] holds the state that the [leader's tasks](crate::objects::leader) share. The
//! services use it to seal streams, and to report on shipping and the archive.

use std::cmp;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::{Offset, StreamId};
use pyramid_runtime::millis;
use pyramid_state::bookmark::Bookmark;
use pyramid_state::view::View;
use pyramid_state::{ControlOutcome, ControlRefusal, DeletingStream, State};
use pyramid_storage::keys::UnwrapError;
use pyramid_storage::{Keks, owner_file};
use pyramid_wal::{self as wal, Wal};
use tokio::sync::{Notify, OwnedSemaphorePermit};

use crate::log::admission::WAL_COMPRESSION_RATIO_MAX;
use crate::log::appender::{AppenderFailure, AppenderHandle};
use crate::objects::archive::window;
use crate::objects::context::archive_progress::{ArchiveProgress, needs_archived_shards};
use crate::objects::context::chunk_memory::ChunkMemory;
use crate::objects::context::period::LeaderPeriod;
use crate::objects::context::snapshot_retention::SnapshotRetention;
use crate::objects::owners::Owners;
use crate::objects::ownership::BucketParts;
use crate::objects::settings::{ShipperSettings, chunk_bytes};
use crate::objects::store::ChunkStore;

/// The maximum number of open seals, not counting explicit seal requests. Each one needs space in a
/// log that may already be full.
const OPEN_SEALS_MAX: usize = 10_000;

/// The number of seal commands in flight, which keeps the log busy.
const SEALS_IN_FLIGHT_MAX: usize = 1_000;

/// The log bytes needed to ship the live records of one stream: one block each for the seal, the
/// stream key and the chunk. Nothing can be purged until these are written.
const SHIPPING_LOG_BYTES: u64 = 3 * 4096;

/// How many sweeps of the object store run within the orphan age.
const SWEEPS_PER_AGE: u32 = 24;

/// The shortest time between two sweeps.
const SWEEP_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// A shared handle that seals streams and reports the status of the shipper.
#[derive(Clone)]
pub struct ShipperHandle {
    pub(crate) parts: Arc<BucketParts>,
    pub(in crate::objects) view: Arc<View>,
    pub(in crate::objects) appender: AppenderHandle,
    pub(in crate::objects) defaults: ShipperSettings,
    pub(in crate::objects) sealed: Arc<Notify>,
    /// The budget outlives a term, because a build that has started cannot be
    /// cancelled.
    pub(in crate::objects) memory: ChunkMemory,
    /// The period of the latest term that this replica has led, which may have ended.
    latest: Arc<Mutex<Option<Arc<LeaderPeriod>>>>,
}

impl ShipperHandle {
    /// Returns the store with which to create chunks and pages at the current feature level.
    pub(crate) fn current_chunks(&self) -> ChunkStore {
        let level = self.view.read(|state, _| state.feature_level());
        self.parts.chunks.at_level(level)
    }

    /// Creates the handle of one replica.
    #[must_use]
    pub fn new(parts: BucketParts, defaults: ShipperSettings) -> Self {
        Self {
            view: Arc::clone(&parts.view),
            appender: parts.appender.clone(),
            parts: Arc::new(parts),
            defaults,
            sealed: Arc::default(),
            memory: ChunkMemory::new(defaults.chunk_memory_bytes_max, defaults.chunk_bytes_max),
            latest: Arc::default(),
        }
    }

    /// Returns the current period, or `None` unless this replica serves as the leader. Without a
    /// lease, what it knows about the objects may be outdated, and must not be reported.
    pub(crate) fn period(&self) -> Option<Arc<LeaderPeriod>> {
        self.appender
            .leadership()
            .and_then(|_| self.period_of_term())
    }

    /// Returns the current period, even while the lease has lapsed.
    pub(in crate::objects) fn period_of_term(&self) -> Option<Arc<LeaderPeriod>> {
        let mut latest = self.latest.lock();
        if latest
            .as_ref()
            .is_none_or(|period| period.ended().is_cancelled())
        {
            let leadership = self.appender.led_term()?;
            *latest = Some(Arc::new(LeaderPeriod::new(
                Arc::clone(&self.parts),
                leadership,
            )));
        }
        latest.clone()
    }

    /// Waits until this replica leads.
    pub(crate) async fn wait_for_period(&self) -> Arc<LeaderPeriod> {
        loop {
            self.appender.wait_for_term().await;
            if let Some(period) = self.period_of_term() {
                return period;
            }
        }
    }

    /// Returns the period of the latest term that this replica has led, which may have ended.
    pub(in crate::objects) fn latest_period(&self) -> Option<Arc<LeaderPeriod>> {
        self.latest.lock().clone()
    }

    /// Releases the claim of the latest period. See
    /// [`crate::objects::ownership::Ownership::release`].
    pub(crate) async fn release(&self) {
        if let Some(period) = self.latest_period() {
            period.ownership.release().await;
        }
    }

    /// Returns the log time of the oldest change that a loss of all volumes may lose, if there is
    /// one. The result covers all changes that were applied before the call. A replica that does not
    /// lead, such as a read-only one, counts only the newest snapshot as archived.
    pub async fn recovery_point_ms(&self) -> Option<u64> {
        let period = self.period();
        let unknown = ArchiveProgress::default();
        let archive = period.as_ref().map_or(&unknown, |it| &it.archive);
        archive
            .find_recovery_point(&self.view, &self.parts.wal)
            .await;
        archive.recovery_point_ms(&self.view)
    }

    /// Returns [`Self::recovery_point_ms`] without reading the log, so its time may be too recent
    /// until the archiver's next check. Only the leader knows it.
    #[must_use]
    pub fn cached_recovery_point_ms(&self) -> Option<u64> {
        self.period()?.archive.recovery_point_ms(&self.view)
    }

    /// Returns whether this replica leads, and knows that the entry at `index` is archived.
    #[must_use]
    pub fn is_archived(&self, index: u64) -> bool {
        self.period()
            .is_some_and(|period| period.archive.covers(index))
    }

    /// Returns the archived ends of the streams, if this replica leads and has confirmed an upload.
    pub(crate) fn archived_ends(&self) -> Option<Arc<Bookmark>> {
        self.period()?.archive.confirmed().borrow().clone()
    }

    /// Returns whether the subscription's number of shards must still be kept from its pushers.
    pub(crate) fn shard_count_awaits_archive(&self, subscription: &stored::Subscription) -> bool {
        needs_archived_shards(subscription)
            && self
                .period()
                .is_none_or(|it| !it.archive.covers_shards(subscription))
    }

    /// Has all applied entries archived without waiting for the interval. Returns whether they were
    /// confirmed within `wait_max`. This method is cancel safe.
    pub(crate) async fn archive_now(&self, wait_max: Duration) -> bool {
        let Some(period) = self.period() else {
            return false;
        };
        let end = self.view.read(|state, _| state.next_index());
        period.archive.require(end.saturating_sub(1), true);
        let mut confirmed = period.archive.confirmed();
        let reached = confirmed.wait_for(|it| it.as_ref().is_some_and(|it| it.next_index() >= end));
        tokio::time::timeout(wait_max, reached)
            .await
            .is_ok_and(|it| it.is_ok())
    }

    pub(crate) fn archive_interval(&self) -> Duration {
        self.defaults.archive_interval
    }

    /// Returns whether the last recovery is younger than the orphan age. Until then, an administrator
    /// can still find every object that it has left behind, and correct a retention limit.
    pub(in crate::objects) fn is_on_hold(&self) -> bool {
        let start = self
            .view
            .read(|state, _| state.epoch_starts().last().copied());
        let running_ms = self.appender.running_ms().unwrap_or(0);
        start.is_some_and(|it| !has_elapsed(it.running_ms, running_ms, self.defaults.orphan_age))
    }

    /// Returns the index before which snapshots, archive objects and key objects may need a KEK other
    /// than the active one.
    fn rotated_index(&self, state: &State) -> Option<u64> {
        let is_only_kek =
            !state.has_retired_keks() && self.parts.chunks.keks.loaded().ids().count() == 1;
        let replaced = state.recovery_window().key_object_replaced_index;
        (!is_only_kek).then_some(state.keys_changed_index().max(replaced))
    }

    /// Returns whether objects wait for newer snapshots, and the last one is too long ago. This bounds
    /// the time to their deletion, whatever the chunk ages of the streams are.
    pub(in crate::objects) fn is_snapshot_overdue(&self, snapshots: &SnapshotRetention) -> bool {
        let running_ms = self.appender.running_ms().filter(|_| !self.is_on_hold());
        let barrier = snapshots.settled_barrier(self.view.snapshot().map(|it| it.index));
        let (Some(running_ms), Some(barrier)) = (running_ms, barrier) else {
            return false;
        };
        let has_garbage = barrier < snapshots.required();
        self.view.read(|state, _| {
            let recorded = state.recovery_window();
            let interval = if Some(barrier) < recorded.ended_index {
                Duration::ZERO
            } else if Some(barrier) < self.rotated_index(state)
                || barrier < recorded.key_object_replaced_index
                // Even after the barrier has passed, a returning member needs a snapshot to purge.
                || state.scrub_index().is_some()
            {
                window::erasure_interval(&self.defaults)
            } else if has_garbage {
                window::garbage_interval(&self.defaults)
            } else {
                return false;
            };
            has_elapsed(window::published_ms(state), running_ms, interval)
        })
    }

    /// Returns the log time by which the retired KEKs should be unused. Only the leader knows it, and
    /// only while no abandoned history waits to be discarded.
    pub(crate) fn retired_keks_needed_until_ms(&self, state: &State) -> Option<u64> {
        if self
            .period()
            .is_some_and(|it| it.abandoned.lock().are_found())
        {
            return None;
        }
        let now_ms = self.appender.log_time_ms()?;
        let running_ms = self.appender.running_ms()?;
        let index = self.rotated_index(state)?;
        let settings = &self.defaults;
        let is_ended = state.recovery_window().ended_index >= Some(index);
        let erased_by_ms = |snapshots: &[_], from_ms| match is_ended {
            true => from_ms,
            false => window::erased_by_ms(snapshots, index, settings, from_ms),
        };
        let mut until_ms = erased_by_ms(&window::recovery_starts(state), running_ms);
        if let Some(start) = state.epoch_starts().last().filter(|_| self.is_on_hold()) {
            let released_ms = start.running_ms.saturating_add(millis(settings.orphan_age));
            until_ms = until_ms.max(erased_by_ms(&[], released_ms));
        }
        let deleted = state
            .all_deleting()
            .filter(|(_, it)| it.had_uploads && it.index <= index);
        let read_until = deleted.map(|(_, it)| it.deleted_ms + millis(settings.delete_wait));
        Some(
            now_ms.saturating_add(
                read_until
                    .fold(until_ms, u64::max)
                    .saturating_sub(running_ms),
            ),
        )
    }

    /// Returns whether the log or the bucket shows that `epoch` has existed. One that has only chunks
    /// counts once the sweep has found them.
    pub(crate) async fn knows_epoch(&self, epoch: u64) -> Result<bool, owner_file::Error> {
        let is_known = self
            .view
            .read(|state, _| state.descends_from(epoch) || state.is_discarded(epoch))
            || self
                .period()
                .is_some_and(|it| it.abandoned_epochs.lock().contains(&epoch));
        Ok(is_known
            || Box::pin(Owners::read(&self.parts.chunks))
                .await?
                .epochs()
                .contains(&epoch))
    }

    /// Returns `false` only if the bucket is known to have no abandoned records.
    pub(crate) fn may_have_abandoned(&self) -> bool {
        self.view.read(|state, _| state.epoch() > 0)
            && self
                .period()
                .is_none_or(|it| it.abandoned.lock().may_exist())
    }

    /// Returns the keys for wrapping and encrypting.
    ///
    /// # Errors
    ///
    /// Fails if this replica lacks the active KEK.
    pub(crate) fn active_keks(&self) -> Result<Keks, UnwrapError> {
        self.view
            .read(|state, _| self.parts.chunks.keks.active(state))
    }

    /// Returns whether nothing in the object store needs this KEK. Only the leader can determine
    /// that.
    #[must_use]
    pub fn is_unused(&self, kek_id: &str) -> bool {
        let Some(period) = self.period() else {
            return false;
        };
        // The newest KEK is about to be used, even if the other replicas do not have it yet.
        let is_retired = self.view.read(|state, _| state.is_kek_retired(kek_id));
        if kek_id == self.parts.chunks.keks.loaded().newest_id() && !is_retired {
            return false;
        }
        self.view.read(|state, _| {
            let is_other = state.kek_id() != kek_id && !state.kek_id().is_empty();
            is_other
                && !state.needs_older_kek()
                && (state.epoch() == 0 || !period.abandoned.lock().may_need_a_kek())
                && self
                    .rotated_index(state)
                    .is_none_or(|it| period.snapshots.all_at_or_after(it))
        })
    }

    /// Returns how many objects of a deleted stream may remain in the object store.
    #[must_use]
    pub fn objects_left(&self, stream_id: StreamId) -> u64 {
        let deleting = self
            .view
            .read(|state, _| state.deleting(stream_id).copied());
        let remaining = self
            .period()
            .map(|period| period.remaining.clone())
            .unwrap_or_default();
        deleting.map_or(0, |deleting| remaining.get(stream_id, &deleting))
    }

    /// Returns the interval between the sweeps that find orphaned and missing objects.
    #[must_use]
    pub(crate) fn sweep_interval(&self) -> Duration {
        (self.defaults.orphan_age / SWEEPS_PER_AGE).max(SWEEP_INTERVAL_MIN)
    }

    /// Returns the memory limit for the live index.
    #[must_use]
    pub(crate) fn live_index_bytes_max(&self) -> u64 {
        self.defaults.live_index_bytes_max
    }

    /// Returns how much of the Writer's WAL budget is used or reserved, or the memory usage of the
    /// live index if that is relatively higher. A leader returns the usage of a follower instead, if
    /// it needs that follower for a majority and the follower is fuller.
    #[must_use]
    pub fn usage(&self, wal: &Wal) -> wal::WalUsage {
        let own = self.usage_of(wal);
        let Some(follower) = self.parts.consensus.majority_usage() else {
            return own;
        };
        cmp::max_by_key(
            self.with_live_records(follower),
            own,
            wal::WalUsage::fullness,
        )
    }

    /// Returns [`Self::usage`] without regard to how full the followers are.
    pub(crate) fn local_usage(&self) -> wal::WalUsage {
        self.usage_of(&self.parts.wal)
    }

    /// Returns the usage of this replica's budget or of the Writer's, whichever is higher. A lower
    /// budget refuses no append until the log has once been out of pressure within it.
    fn usage_of(&self, wal: &Wal) -> wal::WalUsage {
        let own = self.with_live_records(wal.usage());
        let shared = self.parts.consensus.budget_usage();
        if shared.max_bytes >= own.max_bytes {
            return own;
        }
        cmp::max_by_key(own, self.with_live_records(shared), wal::WalUsage::fullness)
    }

    /// Returns whether the log would be out of pressure within a budget of `max_bytes`.
    pub(crate) fn fits_in(&self, max_bytes: u64) -> bool {
        !self
            .with_live_records(self.parts.wal.usage_within(max_bytes))
            .is_under_pressure()
    }

    /// Adds what the live records need on every replica: memory, and log space to ship them.
    fn with_live_records(&self, mut usage: wal::WalUsage) -> wal::WalUsage {
        let (streams, plain_bytes) = self
            .view
            .read(|_, live| (live.stream_count(), live.len_bytes()));
        let to_ship = SHIPPING_LOG_BYTES * u64::try_from(streams).unwrap_or(u64::MAX >> 16);
        let log_bytes = usage
            .used_bytes
            .max(plain_bytes / WAL_COMPRESSION_RATIO_MAX);
        usage.used_bytes = log_bytes.saturating_add(to_ship);
        usage.with_memory(
            self.view.log_memory_bytes(),
            self.defaults.live_index_bytes_max,
        )
    }

    /// Returns the error of the last chunk upload or of the last object store check. The string is
    /// empty if both succeeded, and on a follower.
    #[must_use]
    pub fn last_error(&self) -> String {
        self.period()
            .map(|period| period.errors.lock().message())
            .unwrap_or_default()
    }

    /// Returns how many more seals may be open.
    pub(in crate::objects) fn seals_allowed(&self) -> usize {
        OPEN_SEALS_MAX.saturating_sub(self.view.read(|state, _| state.open_seal_count()))
    }

    /// Seals each stream up to the given offset, within the limit on open seals. Returns whether at
    /// least one seal was attempted and all succeeded.
    pub(crate) async fn seal_all(&self, due: impl IntoIterator<Item = (StreamId, Offset)>) -> bool {
        let due = due.into_iter().take(self.seals_allowed());
        let is_log_full = AtomicBool::new(false);
        let seals = stream::iter(due).map(async |(stream_id, upto)| {
            // Skip the remaining seals. There may be thousands, and all would fail.
            if is_log_full.load(Ordering::Relaxed) {
                return false;
            }
            let sealed = self.seal(stream_id, upto, || ready(None)).await;
            if let Err(error) = &sealed {
                is_log_full.fetch_or(*error == AppenderFailure::LogFull, Ordering::Relaxed);
                tracing::debug!(stream = %stream_id, %error, "seal failed, retrying later");
            }
            sealed.is_ok()
        });
        let sealed: Vec<bool> = seals.buffer_unordered(SEALS_IN_FLIGHT_MAX).collect().await;
        !sealed.is_empty() && sealed.into_iter().all(|is_sealed| is_sealed)
    }

    /// Seals all records below `upto` and wakes the shipper. Returns the sealed offset. Each
    /// command first waits for a `slot` of its tenant.
    ///
    /// # Errors
    ///
    /// Fails if a seal command cannot be committed. Part of the range may be sealed by then.
    pub async fn seal<F: Future<Output = Option<OwnedSemaphorePermit>>>(
        &self,
        stream_id: StreamId,
        upto: Offset,
        slot: impl Fn() -> F,
    ) -> Result<Offset, AppenderFailure> {
        loop {
            let slot = slot().await;
            let (sealed, range) = self.view.read(|state, live| {
                let stream = state.stream(stream_id);
                let bytes_max = stream.map_or(1, |s| chunk_bytes(&s.settings, self.defaults));
                (
                    stream.map(|s| s.sealed()),
                    live.seal_range(stream_id, bytes_max),
                )
            });
            // A deleted stream has nothing left to seal.
            let Some(sealed) = sealed else {
                return Ok(upto);
            };
            let Some(range) = range.filter(|_| sealed < upto) else {
                return Ok(sealed);
            };
            let command = Command::Seal(stored::Seal {
                stream_id: stream_id.get(),
                base_offset: range.base.get(),
                next_offset: range.next.get(),
            });
            let (_, applied) = self.appender.command_in_slot(command, slot).await?;
            match &applied.control {
                // A refusal means a concurrent seal or deletion, so the loop reads State again.
                Some(
                    ControlOutcome::Sealed { .. }
                    | ControlOutcome::Refused(
                        ControlRefusal::NotContiguous { .. } | ControlRefusal::NotFound,
                    ),
                ) => self.sealed.notify_one(),
                other => {
                    tracing::error!(stream = %stream_id, outcome = ?other, "seal command was refused");
                    return Err(AppenderFailure::Dropped);
                }
            }
        }
    }
}

/// Returns whether no snapshot refers to objects of the stream, and the archive lacks its records.
pub(in crate::objects) fn is_unreferenced(
    deleting: &DeletingStream,
    snapshots: &SnapshotRetention,
) -> bool {
    !deleting.had_records() || snapshots.all_at_or_after(deleting.index)
}

/// Returns whether all readers that got a chunk location have had time to fetch it.
pub(in crate::objects) fn is_due(
    deleting: &DeletingStream,
    running_ms: u64,
    wait: Duration,
) -> bool {
    // Without an upload, no URL is valid and no object can still arrive.
    !deleting.had_uploads || has_elapsed(deleting.deleted_ms, running_ms, wait)
}

/// Returns whether `wait` has elapsed. Both times are running time, so a wall clock jump cannot
/// shorten the wait.
pub(in crate::objects) fn has_elapsed(started_ms: u64, running_ms: u64, wait: Duration) -> bool {
    running_ms.saturating_sub(started_ms) >= millis(wait)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletion_waits_for_readers_only_after_uploads() {
        let wait = Duration::from_secs(6);
        let deleting = |had_uploads| DeletingStream {
            index: 5,
            deleted_ms: 1_000,
            object_count: 0,
            had_uploads,
            next_offset: u64::from(had_uploads),
        };
        assert!(!is_due(&deleting(true), 6_999, wait));
        assert!(is_due(&deleting(true), 7_000, wait));
        assert!(is_due(&deleting(false), 1_000, wait));
    }
}
