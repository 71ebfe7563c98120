//! The shipper seals streams into chunks and uploads them to the object store.
//!
//! It also runs the tasks that archive the log, rotate keys, merge chunks, and delete the objects of
//! deleted streams, trimmed chunks, and orphaned objects.
//!
//! The shipper is active only on the leader. A seal is a replicated command. Its log index, called
//! the intent, permanently identifies the range. Open seals are uploaded in offset order per
//! stream, for several streams concurrently, and are retried forever. An object store failure
//! therefore never loses a record; it only delays purging the log. Chunks are built ahead of their
//! upload with low priority, and with the same priority as appends if they are small or overdue, or
//! once the log fills up.
//!
//! All of this work is cancelled when leadership ends, and the next leader uploads the open seals
//! again. Each upload has its own object name, and State accepts one chunk per intent, so an upload
//! of a former leader that still arrives leaves only an orphaned object.

mod compactor;
pub(super) mod handle;
mod merges;
mod plan;
mod schedule;
mod upload;

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;
use pyramid_protocol::StreamId;
use pyramid_state::view::ChangedStreams;
use pyramid_wal as wal;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::metrics::Metrics;
use crate::objects::cleaner::{ObjectCleaner, ObjectDeleter};
use crate::objects::retry::LogLimiter;
pub use crate::objects::shipper::handle::ShipperHandle;
use crate::objects::shipper::handle::{LeaderPeriod, is_due, is_unreferenced};
pub(crate) use crate::objects::shipper::plan::CHUNK_BYTES_MAX;
use crate::objects::shipper::plan::TICK_INTERVAL;
pub use crate::objects::shipper::plan::{CHUNK_MEMORY_FACTOR, IndexLimits, ShipperSettings};
use crate::objects::shipper::schedule::SealSchedule;
pub(super) use crate::objects::shipper::upload::ChunkPermit;
use crate::objects::shipper::upload::{BuildSlots, ChunkUploader, UploadSlots};
use crate::objects::{archiver, rotation};

/// The maximum number of concurrent chunk uploads.
const UPLOADS_MAX: usize = 4;

/// Seals, uploads and deletes whenever this replica leads, until `shutdown`. Uploads in flight are
/// cancelled when leadership ends; their seals stay open and are uploaded later.
pub async fn run(handle: ShipperHandle, metrics: Arc<Metrics>, shutdown: CancellationToken) {
    let shipping = async {
        loop {
            let period = handle.wait_for_period().await;
            let shipper = Shipper::new(&handle, &period, &metrics);
            tokio::select! {
                biased;
                () = period.ended().cancelled() => {}
                () = shipper.run() => return,
            }
            metrics.chunks_lost.set(0);
        }
    };
    tokio::select! {
        biased;
        () = shutdown.cancelled() => {}
        () = log_usage_changes(&handle) => {}
        () = shipping => {}
    }
}

/// Logs when the WAL comes under pressure, becomes full, or recovers. Never returns.
async fn log_usage_changes(handle: &ShipperHandle) {
    let mut tick = interval(TICK_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut logged = (false, false);
    loop {
        tick.tick().await;
        let usage = handle.local_usage();
        let status = (usage.is_under_pressure(), usage.refuses_appends());
        if status == std::mem::replace(&mut logged, status) {
            continue;
        }
        let wal::WalUsage { used_bytes, max_bytes, is_disk_full } = usage;
        match status {
            (_, true) => tracing::error!(
                used_bytes,
                max_bytes,
                is_disk_full,
                "the write-ahead log is full; refusing appends"
            ),
            (true, false) => tracing::warn!(
                used_bytes,
                max_bytes,
                "the write-ahead log is filling up; throttling appends and sealing chunks earlier"
            ),
            (false, false) => {
                tracing::info!(used_bytes, max_bytes, "the write-ahead log has free space again");
            }
        }
    }
}

/// The work of one period of leadership. Dropping it aborts all of its tasks.
struct Shipper {
    handle: ShipperHandle,
    period: Arc<LeaderPeriod>,
    changed: ChangedStreams,
    schedule: SealSchedule,
    uploader: Arc<ChunkUploader>,
    uploads: JoinSet<StreamId>,
    uploading: HashSet<StreamId>,
    deleter: Arc<ObjectDeleter>,
    deletions: JoinSet<StreamId>,
    deleting: HashSet<StreamId>,
}

impl Shipper {
    fn new(handle: &ShipperHandle, period: &Arc<LeaderPeriod>, metrics: &Arc<Metrics>) -> Self {
        let uploader = ChunkUploader {
            wal: handle.parts.wal.clone(),
            chunks: handle.parts.chunks.clone(),
            entropy: Arc::clone(&handle.parts.entropy),
            metrics: Arc::clone(metrics),
            memory: handle.memory.clone(),
            build_slots: BuildSlots::new(handle.parts.chunks.threads.cores()),
            upload_slots: UploadSlots::new(UPLOADS_MAX),
            log_limiter: Mutex::new(LogLimiter::new()),
            period: Arc::clone(period),
            handle: handle.clone(),
        };
        let changed = handle.view.track_changes();
        changed.extend(handle.view.read(|_, live| live.stream_ids().collect::<Vec<_>>()));
        Self {
            handle: handle.clone(),
            period: Arc::clone(period),
            changed,
            schedule: SealSchedule::new(handle.defaults),
            uploader: Arc::new(uploader),
            uploads: JoinSet::new(),
            uploading: HashSet::new(),
            deleter: Arc::new(ObjectDeleter::new(handle, period, metrics)),
            deletions: JoinSet::new(),
            deleting: HashSet::new(),
        }
    }

    /// Runs until it is dropped, or until one of its tasks panics.
    async fn run(mut self) {
        // Dropping the set aborts these tasks.
        let mut background = JoinSet::new();
        background.spawn(Arc::clone(&self.uploader).watch_store());
        let (period, metrics) = (Arc::clone(&self.period), Arc::clone(&self.uploader.metrics));
        background.spawn(archiver::run(self.handle.clone(), period, metrics));
        background.spawn(compactor::run(Arc::clone(&self.uploader)));
        background.spawn(rotation::run(self.handle.clone()));
        background.spawn(ObjectCleaner::new(self.handle.clone(), Arc::clone(&self.deleter)).run());
        let mut tick = interval(TICK_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                Some(uploaded) = self.uploads.join_next() => match uploaded {
                    Ok(stream_id) => {
                        self.uploading.remove(&stream_id);
                        // It may have been sealed again since its task has finished.
                        self.changed.extend([stream_id]);
                    }
                    // The panic hook terminates the process, so only tests get here.
                    Err(error) => {
                        tracing::error!(%error, "an upload task panicked");
                        return;
                    }
                },
                Some(deleted) = self.deletions.join_next() => match deleted {
                    Ok(stream_id) => {
                        self.deleting.remove(&stream_id);
                    }
                    Err(error) => {
                        tracing::error!(%error, "a deletion task panicked");
                        return;
                    }
                },
                () = self.handle.sealed.notified() => {}
                _ = tick.tick() => {
                    if let Some(running_ms) = self.handle.appender.running_ms() {
                        self.delete_due(running_ms);
                    }
                    if let Some(now_ms) = self.handle.appender.log_time_ms()
                        && self.seal_due(now_ms).await
                    {
                        // More streams may be due. The new seals are uploaded before the next tick.
                        tick.reset_immediately();
                    }
                }
            }
            if self.handle.appender.running_ms().is_some() {
                self.follow_changes();
            }
        }
    }

    /// Seals the streams that are due. Returns whether anything was sealed, so that more may be
    /// due.
    async fn seal_due(&mut self, now_ms: u64) -> bool {
        self.follow_changes();
        let Self { handle, schedule, .. } = self;
        let pressure = handle.usage(&handle.parts.wal).is_under_pressure();
        let allowed = handle.seals_allowed();
        let due = handle.view.read(|state, live| {
            schedule.set_pressure(state, live, pressure);
            schedule.due(state, live, now_ms).take(allowed).collect::<Vec<_>>()
        });
        !due.is_empty() && handle.seal_all(due).await
    }

    /// Schedules the next seal of each stream that has changed, and uploads its open seals.
    fn follow_changes(&mut self) {
        for stream_id in self.changed.take() {
            let has_open_seals = self.handle.view.read(|state, live| {
                self.schedule.update(state, live, stream_id);
                state.stream(stream_id).is_some_and(|stream| !stream.open_seals.is_empty())
            });
            if has_open_seals && self.uploading.insert(stream_id) {
                let uploader = Arc::clone(&self.uploader);
                self.uploads.spawn(async move {
                    uploader.ship(stream_id).await;
                    stream_id
                });
            }
        }
    }

    fn delete_due(&mut self, running_ms: u64) {
        let (wait, is_on_hold) = (self.handle.defaults.delete_wait, self.handle.is_on_hold());
        let due: Vec<StreamId> = self.handle.view.read(|state, _| {
            let due = state.all_deleting().filter(|(_, item)| {
                !(is_on_hold && item.had_records)
                    && is_due(item, running_ms, wait)
                    && is_unreferenced(item, &self.period.snapshots)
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
