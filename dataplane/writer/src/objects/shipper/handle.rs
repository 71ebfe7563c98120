//! [`ShipperHandle`] holds the state that the shipper's tasks share, and seals streams on request.
//! The leader's knowledge of the objects is kept in a [`LeaderPeriod`], and is dropped when
//! leadership ends.

use std::cmp;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::{Offset, StreamId};
use pyramid_runtime::millis;
use pyramid_state::view::View;
use pyramid_state::{ControlOutcome, ControlRefusal, DeletingStream, State};
use pyramid_storage::Keks;
use pyramid_storage::keys::UnwrapError;
use pyramid_wal::{self as wal, Wal};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::log::appender::{AppenderFailure, AppenderHandle, Leadership};
use crate::objects::archiver::ArchiveProgress;
use crate::objects::ownership::{Bucket, BucketParts};
use crate::objects::shipper::plan::{self, ShipperSettings};
use crate::objects::shipper::upload::ChunkMemory;
use crate::objects::snapshot::SnapshotRetention;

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

/// How long uploads must fail before another replica should try.
const UPLOAD_FAULT_AFTER: Duration = Duration::from_secs(10);

/// How long a failed upload counts without another one. Its stream may have been deleted.
const UPLOAD_FAULT_TTL: Duration = Duration::from_secs(300);

/// The state of one period of leadership. Another leader may change the objects before the next
/// period, so nothing carries over.
pub(crate) struct LeaderPeriod {
    pub(crate) bucket: Bucket,
    pub(in crate::objects) snapshots: SnapshotRetention,
    pub(in crate::objects) archive: ArchiveProgress,
    pub(in crate::objects) errors: Mutex<ShipErrors>,
    pub(in crate::objects) remaining: RemainingObjects,
}

impl LeaderPeriod {
    /// Returns the token that is cancelled when the period ends.
    pub(in crate::objects) fn ended(&self) -> &CancellationToken {
        &self.bucket.leadership.ended
    }
}

/// A shared handle that seals streams and reports the status of the shipper.
#[derive(Clone)]
pub struct ShipperHandle {
    pub(crate) parts: Arc<BucketParts>,
    pub(in crate::objects) view: Arc<View>,
    pub(in crate::objects) appender: AppenderHandle,
    pub(in crate::objects) defaults: ShipperSettings,
    pub(in crate::objects) sealed: Arc<Notify>,
    /// The budget outlives a period of leadership, because a build that has started cannot be
    /// cancelled.
    pub(in crate::objects) memory: ChunkMemory,
    /// The latest period of leadership, which may have ended.
    latest: Arc<Mutex<Option<Arc<LeaderPeriod>>>>,
}

impl ShipperHandle {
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

    /// Returns the current period of leadership, or `None` if this replica does not lead.
    pub(crate) fn period(&self) -> Option<Arc<LeaderPeriod>> {
        let mut latest = self.latest.lock();
        if latest.as_ref().is_none_or(|period| period.ended().is_cancelled()) {
            *latest = Some(Arc::new(self.new_period(self.appender.leadership()?)));
        }
        latest.clone()
    }

    fn new_period(&self, leadership: Leadership) -> LeaderPeriod {
        LeaderPeriod {
            bucket: Bucket::new(Arc::clone(&self.parts), leadership),
            snapshots: SnapshotRetention::default(),
            archive: ArchiveProgress::default(),
            errors: Mutex::default(),
            remaining: RemainingObjects::default(),
        }
    }

    /// Waits until this replica leads.
    pub(crate) async fn wait_for_period(&self) -> Arc<LeaderPeriod> {
        loop {
            self.appender.wait_for_leadership().await;
            if let Some(period) = self.period() {
                return period;
            }
        }
    }

    /// Returns the latest period of leadership, which may have ended.
    pub(in crate::objects) fn latest_period(&self) -> Option<Arc<LeaderPeriod>> {
        self.latest.lock().clone()
    }

    /// Releases the claim of the latest period. See [`Bucket::release`].
    pub(crate) async fn release(&self) {
        if let Some(period) = self.latest_period() {
            period.bucket.release().await;
        }
    }

    /// Returns the log time of the oldest change that a loss of all volumes may lose, if there is
    /// one. Only the leader knows it.
    #[must_use]
    pub fn recovery_point_ms(&self) -> Option<u64> {
        self.period()?.archive.recovery_point_ms(&self.view)
    }

    /// Returns whether this replica leads, and knows that the entry at `index` is archived.
    #[must_use]
    pub fn is_archived(&self, index: u64) -> bool {
        self.period().is_some_and(|period| period.archive.covers(index))
    }

    pub(crate) fn archive_interval(&self) -> Duration {
        self.defaults.archive_interval
    }

    /// Returns whether the last recovery is younger than the orphan age. Until then, an administrator
    /// can still find every object that it has left behind, and correct a retention limit.
    pub(in crate::objects) fn is_on_hold(&self) -> bool {
        let start = self.view.read(|state, _| state.epoch_starts().last().copied());
        let running_ms = self.appender.running_ms().unwrap_or(0);
        start.is_some_and(|it| !has_elapsed(it.running_ms, running_ms, self.defaults.orphan_age))
    }

    /// Returns whether all snapshots and archive objects, and the keys in them, are encrypted with
    /// the active KEK.
    fn snapshots_use_active_kek(&self, state: &State, snapshots: &SnapshotRetention) -> bool {
        let is_only_kek =
            !state.has_retired_keks() && self.parts.chunks.keks.loaded().ids().count() == 1;
        is_only_kek || snapshots.all_at_or_after(state.keys_changed_index())
    }

    /// Returns whether the objects of a deleted stream are waiting only for newer snapshots.
    #[must_use]
    pub(in crate::objects) fn deletion_waits_for(&self, snapshots: &SnapshotRetention) -> bool {
        let running_ms = self.appender.running_ms().filter(|_| !self.is_on_hold());
        let Some(running_ms) = running_ms else { return false };
        let wait = self.defaults.delete_wait;
        self.view.read(|state, _| {
            let mut deleting = state.all_deleting();
            deleting.any(|(_, it)| is_due(it, running_ms, wait) && !is_unreferenced(it, snapshots))
        })
    }

    /// Returns whether the retirement of an older KEK is waiting only for newer snapshots.
    #[must_use]
    pub(in crate::objects) fn rotation_waits_for(&self, snapshots: &SnapshotRetention) -> bool {
        !self.is_on_hold()
            && self.view.read(|state, _| {
                !self.snapshots_use_active_kek(state, snapshots) && state.is_rotated()
            })
    }

    /// Returns the keys for wrapping and encrypting.
    ///
    /// # Errors
    ///
    /// Fails if this replica lacks the active KEK.
    pub(crate) fn active_keks(&self) -> Result<Keks, UnwrapError> {
        self.view.read(|state, _| self.parts.chunks.keks.active(state))
    }

    /// Returns whether nothing in the object store needs this KEK. Only the leader can determine
    /// that.
    #[must_use]
    pub fn is_unused(&self, kek_id: &str) -> bool {
        let Some(period) = self.period() else { return false };
        // The newest KEK is about to be used, even if the other replicas do not have it yet.
        let is_retired = self.view.read(|state, _| state.is_kek_retired(kek_id));
        if kek_id == self.parts.chunks.keks.loaded().newest_id() && !is_retired {
            return false;
        }
        self.view.read(|state, _| {
            let is_other = state.kek_id() != kek_id && !state.kek_id().is_empty();
            is_other
                && !state.needs_older_kek()
                && self.snapshots_use_active_kek(state, &period.snapshots)
        })
    }

    /// Returns how many objects of a deleted stream may remain in the object store.
    #[must_use]
    pub fn objects_left(&self, stream_id: StreamId) -> u64 {
        let deleting = self.view.read(|state, _| state.deleting(stream_id).copied());
        let remaining = self.period().map(|period| period.remaining.clone()).unwrap_or_default();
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

    /// Returns how much of the WAL budget is used or reserved, or the memory usage of the live
    /// index if that is relatively higher. A leader returns the usage of a follower instead, if it
    /// needs that follower for a majority and the follower is fuller.
    #[must_use]
    pub fn usage(&self, wal: &Wal) -> wal::WalUsage {
        let own = self.with_live_records(wal.usage());
        let Some(follower) = self.parts.consensus.majority_usage() else { return own };
        cmp::max_by_key(self.with_live_records(follower), own, wal::WalUsage::fullness)
    }

    /// Returns [`Self::usage`] without regard to followers.
    pub(crate) fn local_usage(&self) -> wal::WalUsage {
        self.with_live_records(self.parts.wal.usage())
    }

    /// Adds what the live records need on every replica: memory, and log space to ship them.
    fn with_live_records(&self, mut usage: wal::WalUsage) -> wal::WalUsage {
        let (memory_bytes, streams) =
            self.view.read(|_, live| (live.memory_bytes(), live.stream_count()));
        let to_ship = SHIPPING_LOG_BYTES * u64::try_from(streams).unwrap_or(u64::MAX >> 16);
        usage.used_bytes = usage.used_bytes.saturating_add(to_ship);
        usage.with_memory(memory_bytes, self.defaults.live_index_bytes_max)
    }

    /// Returns the error of the last chunk upload or of the last object store check. The string is
    /// empty if both succeeded, and on a follower.
    #[must_use]
    pub fn last_error(&self) -> String {
        self.period().map(|period| period.errors.lock().message()).unwrap_or_default()
    }

    /// Returns how many more seals may be open.
    pub(super) fn seals_allowed(&self) -> usize {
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
            let sealed = self.seal(stream_id, upto).await;
            if let Err(error) = &sealed {
                is_log_full.fetch_or(*error == AppenderFailure::LogFull, Ordering::Relaxed);
                tracing::debug!(stream = %stream_id, %error, "seal failed, retrying later");
            }
            sealed.is_ok()
        });
        let sealed: Vec<bool> = seals.buffer_unordered(SEALS_IN_FLIGHT_MAX).collect().await;
        !sealed.is_empty() && sealed.into_iter().all(|is_sealed| is_sealed)
    }

    /// Seals all records below `upto` and wakes the shipper. Returns the sealed offset.
    ///
    /// # Errors
    ///
    /// Fails if a seal command cannot be committed. Part of the range may be sealed by then.
    pub async fn seal(&self, stream_id: StreamId, upto: Offset) -> Result<Offset, AppenderFailure> {
        loop {
            let (sealed, range) = self.view.read(|state, live| {
                let stream = state.stream(stream_id);
                let bytes_max = stream.map_or(1, |s| plan::chunk_bytes(&s.settings, self.defaults));
                (stream.map(|s| s.sealed()), live.seal_range(stream_id, bytes_max))
            });
            // A deleted stream has nothing left to seal.
            let Some(sealed) = sealed else { return Ok(upto) };
            let Some(range) = range.filter(|_| sealed < upto) else { return Ok(sealed) };
            let command = Command::Seal(stored::Seal {
                stream_id: stream_id.get(),
                base_offset: range.base.get(),
                next_offset: range.next.get(),
                uploader: self.parts.consensus.node_id(),
            });
            let (_, applied) = self.appender.command(command).await?;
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
    !deleting.had_records || snapshots.all_at_or_after(deleting.index)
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

/// The number of objects that may remain for each deleted stream, as reported to the operator.
#[derive(Clone, Default)]
pub(in crate::objects) struct RemainingObjects(Arc<Mutex<BTreeMap<StreamId, u64>>>);

impl RemainingObjects {
    /// Returns at least 1 if the stream had records: only the log can confirm that all are gone.
    pub(in crate::objects) fn get(&self, stream_id: StreamId, deleting: &DeletingStream) -> u64 {
        if !deleting.had_records {
            return 0;
        }
        self.0.lock().get(&stream_id).copied().unwrap_or(deleting.object_count).max(1)
    }

    pub(in crate::objects) fn decrement(&self, stream_id: StreamId, deleting: &DeletingStream) {
        let remaining = self.get(stream_id, deleting).saturating_sub(1);
        self.0.lock().insert(stream_id, remaining);
    }

    pub(in crate::objects) fn remove(&self, stream_id: StreamId) {
        self.0.lock().remove(&stream_id);
    }
}

/// The errors that currently block shipping.
#[derive(Default)]
pub(in crate::objects) struct ShipErrors {
    upload: Option<String>,
    /// When the first and the latest upload failed since the last one succeeded.
    failing: Option<(Instant, Instant)>,
    /// The error of the archiver's last round, and since when its rounds have failed.
    archive: Option<(String, Instant)>,
    store: Option<String>,
}

impl ShipErrors {
    /// Records a successful upload. It does not clear the store error, because a store without
    /// `cluster.json` also accepts chunks.
    pub(in crate::objects) fn record_upload(&mut self) {
        (self.upload, self.failing) = (None, None);
    }

    /// Records a failed upload. It counts as a fault of its own only while the store is available.
    pub(in crate::objects) fn record_upload_failure(&mut self, error: String, is_fault: bool) {
        let now = Instant::now();
        let first = self.failing.map_or(now, |(first, _)| first);
        self.failing = (is_fault && self.store.is_none()).then_some((first, now));
        self.upload = Some(error);
    }

    /// Records the result of a round of the archiver.
    pub(in crate::objects) fn record_archive(&mut self, error: Option<String>) {
        let failing = self.archive.take().filter(|_| self.store.is_none());
        self.archive = error.map(|error| (error, failing.map_or_else(Instant::now, |it| it.1)));
    }

    /// Returns the upload error if uploads have failed for a while and still do.
    pub(in crate::objects) fn lasting_upload_error(&self) -> Option<String> {
        if let Some((error, since)) = &self.archive
            && self.store.is_none()
            && since.elapsed() >= UPLOAD_FAULT_AFTER
        {
            return Some(error.clone());
        }
        let (first, latest) = self.failing?;
        let is_lasting =
            latest - first >= UPLOAD_FAULT_AFTER && latest.elapsed() < UPLOAD_FAULT_TTL;
        self.upload.clone().filter(|_| is_lasting)
    }

    /// Records the result of an object store check. Returns whether the availability has changed.
    pub(in crate::objects) fn set_store_error(&mut self, error: Option<String>) -> bool {
        self.failing.take_if(|_| error.is_some());
        self.archive.take_if(|_| error.is_some());
        std::mem::replace(&mut self.store, error).is_some() != self.store.is_some()
    }

    /// Prefers the upload error, which is more specific than a failed check.
    fn message(&self) -> String {
        let archive = self.archive.as_ref().map(|(error, _)| error);
        self.upload.as_ref().or(self.store.as_ref()).or(archive).cloned().unwrap_or_default()
    }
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
            had_records: had_uploads,
        };
        assert!(!is_due(&deleting(true), 6_999, wait));
        assert!(is_due(&deleting(true), 7_000, wait));
        assert!(is_due(&deleting(false), 1_000, wait));
    }

    #[test]
    fn remaining_count_stays_positive_until_log_confirms() {
        let (remaining, id) = (RemainingObjects::default(), StreamId::new(7).unwrap());
        let (object_count, had_uploads) = (2, true);
        let deleting = DeletingStream {
            index: 5,
            deleted_ms: 1_000,
            object_count,
            had_uploads,
            had_records: true,
        };
        assert_eq!(remaining.get(id, &deleting), 2);
        remaining.decrement(id, &deleting);
        assert_eq!(remaining.get(id, &deleting), 1);
        remaining.decrement(id, &deleting);
        assert_eq!(remaining.get(id, &deleting), 1);
        remaining.remove(id);
        assert_eq!(remaining.get(id, &deleting), 2);
        let deleting = DeletingStream { object_count: 0, ..deleting };
        assert_eq!(remaining.get(id, &deleting), 1, "an abandoned upload may have left an object");
        assert_eq!(remaining.get(id, &DeletingStream { had_records: false, ..deleting }), 0);
    }

    #[test]
    fn upload_error_takes_precedence_over_store_error() {
        let (mut errors, error) = (ShipErrors::default(), |text: &str| Some(text.to_owned()));
        let changes =
            [None, error("refused"), error("timed out")].map(|e| errors.set_store_error(e));
        assert_eq!((changes, errors.message().as_str()), ([false, true, false], "timed out"));
        errors.record_upload_failure("denied".to_owned(), true);
        assert_eq!(errors.message(), "denied");
        assert!(errors.set_store_error(None));
        assert_eq!(errors.message(), "denied", "a reachable store may still refuse chunks");
        assert!(errors.set_store_error(error("no cluster.json")));
        errors.record_upload();
        assert_eq!(errors.message(), "no cluster.json", "uploads do not need cluster.json");
        assert!(errors.set_store_error(None));
        assert_eq!(errors.message(), "");
    }
}
