//! The shipper: cuts streams into chunks and carries them to the object store.
//!
//! It also takes out of the object store what is not needed there any more: the objects of deleted
//! streams, trimmed chunks, and what attempts to upload have left.
//!
//! Only while this replica leads. Sealing is a command like any other; its log index, the intent,
//! names the range for ever. Open intents are uploaded in offset order per stream, several streams
//! at once, and retried for ever: nothing that the object store does can lose a record, it only
//! keeps the log longer. Chunks are built ahead of their uploads, on all cores that appends leave free, and
//! with the priority of appends once the log fills up.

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

/// How often the shipper looks for something to seal. A seal by size is at most this late.
const TICK: Duration = Duration::from_millis(100);

/// Chunks that are uploaded at once.
const UPLOADS_MAX: usize = 4;

/// Ranges that wait to be shipped at most, unless somebody asks for more: each takes room in the log, of
/// which there may be none left.
const OPEN_SEALS_MAX: usize = 10_000;

/// Ranges that are sealed at once, so that the log need not wait for the next one.
const SEALS_AT_ONCE: usize = 1_000;

/// What the log takes until the live records of a stream are shipped, and nothing can be purged before:
/// the seal, the stream's key and the chunk, each in a block of its own. Unit: bytes.
const LOG_TO_SHIP: u64 = 3 * 4096;

/// How often all objects are listed while an orphan gets old enough to be deleted.
const SWEEPS_PER_AGE: u32 = 24;

/// The shortest time between two sweeps.
const SWEEP_EVERY_MIN: Duration = Duration::from_secs(1);

/// Memory that building a chunk takes, in sizes of its records: the object, and the batches, each of which
/// may keep twice its length of the log in memory.
pub const CHUNK_MEMORY: u64 = 3;

/// When streams are cut that say nothing themselves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Defaults {
    /// Seal at this many bytes of records.
    pub chunk_bytes: u64,
    /// The largest size at which any stream is sealed. It fits in the memory for chunks.
    pub chunk_bytes_max: u64,
    /// Seal when the oldest unsealed record is this old.
    pub chunk_age: Duration,
    /// Memory for chunks that are built and uploaded.
    pub chunk_memory_bytes_max: u64,
    /// How long objects of a deleted stream stay, and trimmed chunks.
    pub delete_wait: Duration,
    /// How long an object must have looked like an orphan to be deleted.
    pub orphan_age: Duration,
    /// Memory for the index of live records.
    pub live_index_bytes_max: u64,
}

/// Seals streams, on command or when it is due.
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
    /// For one replica.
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

    /// Which snapshots keep objects from being deleted.
    #[must_use]
    pub fn snapshots(&self) -> &Standing {
        &self.snapshots
    }

    /// Whether objects that are to be deleted, or an older KEK, wait for nothing but newer snapshots.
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

    /// Whether the snapshots are under the KEK that wraps, with all keys in them.
    fn are_under_newest_kek(&self, state: &State) -> bool {
        state.snapshot().is_none() || self.snapshots.are_after(state.keys_changed_index())
    }

    /// Whether nothing in the object store needs this KEK.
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

    /// How many objects of a stream that was deleted may be left in the object store.
    #[must_use]
    pub fn objects_left(&self, stream_id: StreamId) -> u64 {
        let deleting = self.view.read(|state, _| state.deleting(stream_id).copied());
        deleting.map_or(0, |deleting| self.left.of(stream_id, &deleting))
    }

    /// How often the objects in the store are listed, to find orphans and what the store has lost.
    #[must_use]
    pub(crate) fn sweep_every(&self) -> Duration {
        (self.defaults.orphan_age / SWEEPS_PER_AGE).max(SWEEP_EVERY_MIN)
    }

    /// Memory for the index of live records.
    #[must_use]
    pub(crate) fn live_index_bytes_max(&self) -> u64 {
        self.defaults.live_index_bytes_max
    }

    /// How much of the log's budget is used or spoken for, or of the memory for its live records if
    /// that is more.
    #[must_use]
    pub fn usage(&self, wal: &Wal) -> wal::Usage {
        let (memory_bytes, streams) =
            self.view.read(|_, live| (live.memory_bytes(), live.stream_count()));
        let to_ship = LOG_TO_SHIP * u64::try_from(streams).unwrap_or(u64::MAX >> 16);
        let mut usage = wal.usage();
        usage.used_bytes = usage.used_bytes.saturating_add(to_ship);
        usage.with(memory_bytes, self.defaults.live_index_bytes_max)
    }

    /// Why the newest attempt to ship a chunk failed, or why the object store does not answer; empty
    /// if neither.
    #[must_use]
    pub fn trouble(&self) -> String {
        self.trouble.text()
    }

    /// Cuts each of these streams below its offset, as far as there may be more to ship. Whether
    /// anything was sealed.
    pub(crate) async fn seal_all(&self, due: impl IntoIterator<Item = (StreamId, Offset)>) -> bool {
        let open = self.view.read(|state, _| state.open_seal_count());
        let due = due.into_iter().take(OPEN_SEALS_MAX.saturating_sub(open));
        let is_log_full = AtomicBool::new(false);
        let seals = stream::iter(due).map(async |(stream_id, upto)| {
            // There may be thousands, and it would be the same for each.
            if is_log_full.load(Ordering::Relaxed) {
                return false;
            }
            let sealed = self.seal(stream_id, upto).await;
            if let Err(error) = &sealed {
                is_log_full.fetch_or(*error == Failure::LogFull, Ordering::Relaxed);
                tracing::debug!(stream = %stream_id, %error, "not sealed now");
            }
            sealed.is_ok()
        });
        let sealed: Vec<bool> = seals.buffer_unordered(SEALS_AT_ONCE).collect().await;
        !sealed.is_empty() && sealed.into_iter().all(|is_sealed| is_sealed)
    }

    /// Cuts all below `upto` into chunks, and wakes the shipper. Returns the end of what is sealed.
    ///
    /// # Errors
    ///
    /// [`Failure`]: a part may be sealed.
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
                // Somebody else has just sealed here, or deleted the stream: look again.
                Some(
                    ControlOutcome::Sealed { .. }
                    | ControlOutcome::Refused(
                        ControlRefused::NotContiguous { .. } | ControlRefused::NotFound,
                    ),
                ) => self.sealed.notify_one(),
                other => {
                    tracing::error!(stream = %stream_id, outcome = ?other, "a seal was refused");
                    return Err(Failure::Dropped);
                }
            }
        }
    }
}

/// The task.
pub struct Shipper {
    handle: ShipperHandle,
    wal: Wal,
    uploader: Arc<Uploader>,
    uploads: JoinSet<StreamId>,
    uploading: HashSet<StreamId>,
    deleter: Arc<Deleter>,
    deletions: JoinSet<StreamId>,
    deleting: HashSet<StreamId>,
    /// Whether it was told that the log fills up, and that it refuses.
    told: (bool, bool),
}

impl Shipper {
    /// A shipper that has not started.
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

    /// Seals and uploads until `shutdown`. Uploads on their way are dropped then: their intents
    /// stay open and are taken up again.
    pub async fn run(mut self, shutdown: CancellationToken) {
        // Dropped at the end, and what they do with it.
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
                    // The hook has ended the process; only a test gets here.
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
                        // There may be more; what is sealed is uploaded meanwhile.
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

    /// Tells once when the log fills up, and when it is full.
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
                "the write-ahead log has no room left: appends are refused"
            ),
            (true, false) => tracing::warn!(
                used_bytes,
                max_bytes,
                "the write-ahead log fills up: appends are slowed down, chunks sealed sooner"
            ),
            (false, false) => tracing::info!(used_bytes, max_bytes, "the write-ahead log has room"),
        }
    }

    /// Whether something was sealed, so that there may be more.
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
            // An upload that began before the deletion puts its object; then it is deleted, too.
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
