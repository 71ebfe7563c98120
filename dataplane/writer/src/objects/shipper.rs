//! The shipper seals streams into chunks and uploads them to the object store.
//!
//! It also runs the tasks that delete the objects of deleted streams, trimmed chunks, and orphaned
//! objects.
//!
//! The shipper is active only on the leader. A seal is a replicated command. Its log index, called
//! the intent, permanently identifies the range. Open seals are uploaded in offset order per
//! stream, for several streams concurrently, and are retried forever. An object store failure
//! therefore never loses a record; it only delays purging the log. Chunks are built ahead of their
//! upload on the cores that appends leave idle, and with the same priority as appends once the log
//! fills up.

pub mod bucket;
mod chunk_memory;
mod cleaner;
mod delete;
mod key_objects;
mod lost_chunks;
mod plan;
mod rewrap;
mod trouble;
mod upload;
mod upload_slots;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::stream::{self, StreamExt};
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::{Entropy, Offset, StreamId};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use self::bucket::Bucket;
use self::chunk_memory::ChunkMemory;
use self::cleaner::Cleaner;
use self::delete::{Deleter, Left};
pub(crate) use self::plan::CHUNK_BYTES_MAX;
use self::trouble::Trouble;
use self::upload::Uploader;
use self::upload_slots::UploadSlots;
use crate::log::appender::{AppenderHandle, Failure};
use crate::log::wal::{self, Wal};
use crate::metrics::Metrics;
use crate::objects::chunks::Chunks;
use crate::objects::snapshot::Standing;
use crate::state::view::View;
use crate::state::{ControlOutcome, ControlRefused, State};

/// How often the shipper checks for ranges to seal. A size-based seal is at most this late.
const TICK: Duration = Duration::from_millis(100);

/// The maximum number of concurrent chunk uploads.
const UPLOADS_MAX: usize = 4;

/// The maximum number of open seals, not counting explicit seal requests. Each one needs space in a
/// log that may already be full.
const OPEN_SEALS_MAX: usize = 10_000;

/// The number of seal commands in flight, which keeps the log busy.
const SEALS_AT_ONCE: usize = 1_000;

/// The log bytes needed to ship the live records of one stream: one block each for the seal, the
/// stream key and the chunk. Nothing can be purged until these are written.
const LOG_TO_SHIP: u64 = 3 * 4096;

/// How many sweeps of the object store run within the orphan age.
const SWEEPS_PER_AGE: u32 = 24;

/// The shortest time between two sweeps.
const SWEEP_EVERY_MIN: Duration = Duration::from_secs(1);

/// The memory needed to build a chunk, as a multiple of its record bytes: one part for the object
/// and two for the batches, each of which may pin twice its length of log in memory.
pub const CHUNK_MEMORY: u64 = 3;

/// Shipper settings, including the defaults for streams that do not override them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Defaults {
    /// A stream is sealed when it has this many unsealed record bytes.
    pub chunk_bytes: u64,
    /// The upper limit on the chunk size of any stream. Such a chunk fits in the chunk memory.
    pub chunk_bytes_max: u64,
    /// A stream is sealed when its oldest unsealed record reaches this age.
    pub chunk_age: Duration,
    /// The memory limit for chunks that are being built or uploaded.
    pub chunk_memory_bytes_max: u64,
    /// How long trimmed chunks and the objects of deleted streams are kept.
    pub delete_wait: Duration,
    /// How long an object must have been unreferenced before it is deleted as an orphan.
    pub orphan_age: Duration,
    /// The memory limit for the live index.
    pub live_index_bytes_max: u64,
}

/// A shared handle that seals streams and reports the status of the shipper.
#[derive(Clone)]
pub struct ShipperHandle {
    view: Arc<View>,
    appender: AppenderHandle,
    node_id: u64,
    defaults: Defaults,
    sealed: Arc<Notify>,
    trouble: Trouble,
    left: Left,
    snapshots: Standing,
}

impl ShipperHandle {
    /// Creates the handle of one replica.
    #[must_use]
    pub fn new(
        view: Arc<View>,
        appender: AppenderHandle,
        node_id: u64,
        defaults: Defaults,
    ) -> Self {
        Self {
            view,
            appender,
            node_id,
            defaults,
            sealed: Arc::default(),
            trouble: Trouble::default(),
            left: Left::default(),
            snapshots: Standing::default(),
        }
    }

    /// Returns the snapshot indexes that hold back the deletion of objects.
    #[must_use]
    pub fn snapshots(&self) -> &Standing {
        &self.snapshots
    }

    /// Returns whether only newer snapshots are missing before objects can be deleted or an older
    /// KEK can be retired.
    #[must_use]
    pub(crate) fn waits_for_snapshots(&self, running_ms: u64) -> bool {
        let wait = self.defaults.delete_wait;
        self.view.read(|state, _| {
            let mut marked = state.streams().filter_map(|stream| stream.marked.first());
            state.all_deleting().any(|(_, one)| {
                delete::is_due(one, running_ms, wait) && !delete::is_free(one, &self.snapshots)
            }) || marked.any(|one| {
                delete::is_over(one.marked_ms, running_ms, wait)
                    && !self.snapshots.are_after(one.index)
            }) || (rewrap::is_done(state) && !self.are_under_newest_kek(state))
        })
    }

    /// Returns whether all snapshots, and the keys in them, are encrypted with the active KEK.
    fn are_under_newest_kek(&self, state: &State) -> bool {
        state.snapshot().is_none() || self.snapshots.are_after(state.keys_changed_index())
    }

    /// Returns whether nothing in the object store needs this KEK.
    #[must_use]
    pub fn is_unused(&self, kek_id: &str) -> bool {
        self.view.read(|state, _| {
            let is_other = state.kek_id() != kek_id && !state.kek_id().is_empty();
            let changed = state.keys_changed_index();
            let mut deleting = state.all_deleting();
            let opens_deleted = deleting.any(|(_, one)| one.had_uploads && one.index <= changed);
            let is_done = rewrap::is_done(state) && self.are_under_newest_kek(state);
            is_other && is_done && !opens_deleted
        })
    }

    /// Returns how many objects of a deleted stream may remain in the object store.
    #[must_use]
    pub fn objects_left(&self, stream_id: StreamId) -> u64 {
        let deleting = self.view.read(|state, _| state.deleting(stream_id).copied());
        deleting.map_or(0, |deleting| self.left.of(stream_id, &deleting))
    }

    /// Returns the interval between the sweeps that find orphaned and missing objects.
    #[must_use]
    pub(crate) fn sweep_every(&self) -> Duration {
        (self.defaults.orphan_age / SWEEPS_PER_AGE).max(SWEEP_EVERY_MIN)
    }

    /// Returns the memory limit for the live index.
    #[must_use]
    pub(crate) fn live_index_bytes_max(&self) -> u64 {
        self.defaults.live_index_bytes_max
    }

    /// Returns how much of the WAL budget is used or reserved, or the memory usage of the live
    /// index if that is relatively higher.
    #[must_use]
    pub fn usage(&self, wal: &Wal) -> wal::Usage {
        let (memory_bytes, streams) =
            self.view.read(|_, live| (live.memory_bytes(), live.stream_count()));
        let to_ship = LOG_TO_SHIP * u64::try_from(streams).unwrap_or(u64::MAX >> 16);
        let mut usage = wal.usage();
        usage.used_bytes = usage.used_bytes.saturating_add(to_ship);
        usage.with(memory_bytes, self.defaults.live_index_bytes_max)
    }

    /// Returns the error of the last chunk upload or of the last object store check. The string is
    /// empty if both succeeded.
    #[must_use]
    pub fn trouble(&self) -> String {
        self.trouble.text()
    }

    /// Seals each stream up to the given offset, within the limit on open seals. Returns whether at
    /// least one seal was attempted and all succeeded.
    pub(crate) async fn seal_all(&self, due: impl IntoIterator<Item = (StreamId, Offset)>) -> bool {
        let open = self.view.read(|state, _| state.open_seal_count());
        let due = due.into_iter().take(OPEN_SEALS_MAX.saturating_sub(open));
        let is_log_full = AtomicBool::new(false);
        let seals = stream::iter(due).map(async |(stream_id, upto)| {
            // Skip the remaining seals. There may be thousands, and all would fail.
            if is_log_full.load(Ordering::Relaxed) {
                return false;
            }
            let sealed = self.seal(stream_id, upto).await;
            if let Err(error) = &sealed {
                is_log_full.fetch_or(*error == Failure::LogFull, Ordering::Relaxed);
                tracing::debug!(stream = %stream_id, %error, "seal failed, retrying later");
            }
            sealed.is_ok()
        });
        let sealed: Vec<bool> = seals.buffer_unordered(SEALS_AT_ONCE).collect().await;
        !sealed.is_empty() && sealed.into_iter().all(|is_sealed| is_sealed)
    }

    /// Seals all records below `upto` and wakes the shipper. Returns the sealed offset.
    ///
    /// # Errors
    ///
    /// Fails if a seal command cannot be committed. Part of the range may be sealed by then.
    pub async fn seal(&self, stream_id: StreamId, upto: Offset) -> Result<Offset, Failure> {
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
                uploader: self.node_id,
            });
            let (_, applied) = self.appender.command(command).await?;
            match &applied.control {
                // A refusal means a concurrent seal or deletion, so the loop reads State again.
                Some(
                    ControlOutcome::Sealed { .. }
                    | ControlOutcome::Refused(
                        ControlRefused::NotContiguous { .. } | ControlRefused::NotFound,
                    ),
                ) => self.sealed.notify_one(),
                other => {
                    tracing::error!(stream = %stream_id, outcome = ?other, "seal command was refused");
                    return Err(Failure::Dropped);
                }
            }
        }
    }
}

/// The background task that seals, uploads and deletes.
pub struct Shipper {
    handle: ShipperHandle,
    wal: Wal,
    uploader: Arc<Uploader>,
    uploads: JoinSet<StreamId>,
    uploading: HashSet<StreamId>,
    deleter: Arc<Deleter>,
    deletions: JoinSet<StreamId>,
    deleting: HashSet<StreamId>,
    /// Whether the last logged WAL status was (under pressure, refusing appends).
    told: (bool, bool),
}

impl Shipper {
    /// Creates a shipper. It does nothing until [`Self::run`] is called.
    #[must_use]
    pub fn new(
        handle: ShipperHandle,
        wal: Wal,
        chunks: Chunks,
        bucket: Arc<Bucket>,
        entropy: Arc<dyn Entropy>,
        metrics: Arc<Metrics>,
    ) -> Self {
        let deleter = Deleter::new(
            &handle,
            chunks.clone(),
            Arc::clone(&bucket),
            Arc::clone(&entropy),
            Arc::clone(&metrics),
        );
        let uploader = Uploader {
            view: Arc::clone(&handle.view),
            wal: wal.clone(),
            appender: handle.appender.clone(),
            chunks,
            entropy,
            metrics,
            memory: ChunkMemory::new(
                handle.defaults.chunk_memory_bytes_max,
                handle.defaults.chunk_bytes_max,
            ),
            slots: UploadSlots::new(UPLOADS_MAX),
            trouble: handle.trouble.clone(),
            bucket,
            handle: handle.clone(),
        };
        Self {
            handle,
            wal,
            uploader: Arc::new(uploader),
            uploads: JoinSet::new(),
            uploading: HashSet::new(),
            deleter: Arc::new(deleter),
            deletions: JoinSet::new(),
            deleting: HashSet::new(),
            told: (false, false),
        }
    }

    /// Seals and uploads until `shutdown`. Uploads in flight are then cancelled; their seals stay
    /// open and are uploaded later.
    pub async fn run(mut self, shutdown: CancellationToken) {
        // Dropping the set aborts these tasks.
        let mut asking = JoinSet::new();
        asking.spawn(Arc::clone(&self.uploader).watch_store());
        let orphan_age = self.handle.defaults.orphan_age;
        let (handle, deleter) = (self.handle.clone(), Arc::clone(&self.deleter));
        asking.spawn(Cleaner::new(handle, self.wal.clone(), deleter, orphan_age).run());
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                Some(uploaded) = self.uploads.join_next() => match uploaded {
                    Ok(stream_id) => {
                        self.uploading.remove(&stream_id);
                    }
                    // The panic hook terminates the process, so only tests get here.
                    Err(error) => {
                        tracing::error!(%error, "an upload panicked");
                        return;
                    }
                },
                Some(deleted) = self.deletions.join_next() => match deleted {
                    Ok(stream_id) => {
                        self.deleting.remove(&stream_id);
                    }
                    Err(error) => {
                        tracing::error!(%error, "a deletion panicked");
                        return;
                    }
                },
                () = self.handle.sealed.notified() => {}
                _ = tick.tick() => {
                    self.tell_usage();
                    if let Some(now_ms) = self.handle.appender.log_time_ms()
                        && self.seal_due(now_ms).await
                    {
                        // More may be due. The new seals are uploaded before the next tick.
                        tick.reset_immediately();
                    }
                }
            }
            if let Some(running_ms) = self.handle.appender.running_ms() {
                self.upload_open();
                self.delete_due(running_ms);
            }
        }
    }

    /// Logs when the WAL comes under pressure, becomes full, or recovers.
    fn tell_usage(&mut self) {
        let usage = self.handle.usage(&self.wal);
        let told = (usage.is_under_pressure(), usage.refuses_appends());
        if told == std::mem::replace(&mut self.told, told) {
            return;
        }
        let wal::Usage { used_bytes, max_bytes, is_short_of_room } = usage;
        match told {
            (_, true) => tracing::error!(
                used_bytes,
                max_bytes,
                is_short_of_room,
                "the write-ahead log is full; refusing appends"
            ),
            (true, false) => tracing::warn!(
                used_bytes,
                max_bytes,
                "the write-ahead log is filling up; throttling appends and sealing chunks earlier"
            ),
            (false, false) => tracing::info!(used_bytes, max_bytes, "the write-ahead log has free space again"),
        }
    }

    /// Seals the streams that are due. Returns whether anything was sealed, so that more may be
    /// due.
    async fn seal_due(&self, now_ms: u64) -> bool {
        let pressure = self.handle.usage(&self.wal).is_under_pressure();
        let due: BTreeMap<StreamId, Offset> = self.handle.view.read(|state, live| {
            live.all_unsealed()
                .filter_map(|(id, unsealed)| {
                    let settings = &state.stream(id)?.settings;
                    let rule = plan::Rule::new(settings, self.handle.defaults, pressure);
                    match rule.due(&unsealed, now_ms)? {
                        plan::Due::All => Some((id, unsealed.next)),
                        plan::Due::OneChunk => {
                            Some((id, live.seal_range(id, rule.chunk_bytes)?.next))
                        }
                    }
                })
                .collect()
        });
        self.handle.seal_all(due).await
    }

    fn upload_open(&mut self) {
        let open: Vec<StreamId> = self.handle.view.read(|state, _| {
            let open = state.streams().filter(|stream| !stream.open_seals.is_empty());
            open.map(|stream| stream.id).filter(|id| !self.uploading.contains(id)).collect()
        });
        for stream_id in open {
            self.uploading.insert(stream_id);
            let uploader = Arc::clone(&self.uploader);
            self.uploads.spawn(async move {
                uploader.ship(stream_id).await;
                stream_id
            });
        }
    }
}

impl Shipper {
    fn delete_due(&mut self, running_ms: u64) {
        let wait = self.handle.defaults.delete_wait;
        let due: Vec<StreamId> = self.handle.view.read(|state, _| {
            let due = state.all_deleting().filter(|(_, one)| {
                delete::is_due(one, running_ms, wait)
                    && delete::is_free(one, &self.handle.snapshots)
            });
            due.map(|(id, _)| id).collect()
        });
        for stream_id in due {
            // Wait for an upload that started before the deletion, so its object is deleted too.
            if self.uploading.contains(&stream_id) || !self.deleting.insert(stream_id) {
                continue;
            }
            let deleter = Arc::clone(&self.deleter);
            self.deletions.spawn(async move {
                deleter.delete(stream_id).await;
                stream_id
            });
        }
    }
}
