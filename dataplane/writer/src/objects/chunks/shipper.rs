//! The shipper seals streams into chunks and uploads them to the object store.
//!
//! It also starts the deletion of a deleted stream's objects, because that must wait for its uploads.
//!
//! The shipper is active only on the leader. A seal is a replicated command. Its log index, called
//! the intent, permanently identifies the range. Open seals are uploaded concurrently, committed in
//! offset order per stream, and retried forever. An object store failure therefore never loses a
//! record; it only delays purging the log. Chunks are built with low priority, and with the same
//! priority as appends if they are small or overdue, or once the log fills up.
//!
//! All of this work is cancelled when leadership ends, and the next leader uploads the open seals
//! again. Each upload has its own object name, and State accepts one chunk per intent, so an upload
//! of a former leader that still arrives leaves only an orphaned object.

mod plan;
mod schedule;
pub(crate) mod upload;

use std::collections::HashSet;
use std::sync::Arc;

use pyramid_protocol::StreamId;
use pyramid_state::view::ChangedStreams;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use self::plan::TICK_INTERVAL;
use self::schedule::SealSchedule;
use self::upload::ChunkUploader;
use crate::objects::cleanup::cleaner::ObjectDeleter;
use crate::objects::context::handle::{ShipperHandle, is_due, is_unreferenced};
use crate::objects::context::period::LeaderPeriod;

/// Ships during one term. Returns only if an upload or a deletion panics.
pub(crate) async fn run(uploader: Arc<ChunkUploader>, deleter: Arc<ObjectDeleter>) {
    Shipper::new(uploader, deleter).run().await;
}

/// The work of one term. Dropping it aborts all of its tasks.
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
    fn new(uploader: Arc<ChunkUploader>, deleter: Arc<ObjectDeleter>) -> Self {
        let ChunkUploader { handle, period, .. } = &*uploader;
        let changed = handle.view.track_changes();
        changed.extend(
            handle
                .view
                .read(|_, live| live.stream_ids().collect::<Vec<_>>()),
        );
        Self {
            handle: handle.clone(),
            period: Arc::clone(period),
            changed,
            schedule: SealSchedule::new(handle.defaults),
            uploader,
            uploads: JoinSet::new(),
            uploading: HashSet::new(),
            deleter,
            deletions: JoinSet::new(),
            deleting: HashSet::new(),
        }
    }

    async fn run(mut self) {
        let mut tick = interval(TICK_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                Some(uploaded) = self.uploads.join_next() => match uploaded {
                    Ok(stream_id) => {
                        self.uploading.remove(&stream_id);
                        // The stream may have been sealed again since its task has finished.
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
        let Self {
            handle, schedule, ..
        } = self;
        let pressure = handle.usage(&handle.parts.wal).is_under_pressure();
        let allowed = handle.seals_allowed();
        let due = handle.view.read(|state, live| {
            schedule.set_pressure(state, live, pressure);
            schedule
                .due(state, live, now_ms)
                .take(allowed)
                .collect::<Vec<_>>()
        });
        !due.is_empty() && handle.seal_all(due).await
    }

    /// Schedules the next seal of each stream that has changed, and uploads its open seals.
    fn follow_changes(&mut self) {
        for stream_id in self.changed.take() {
            let has_open_seals = self.handle.view.read(|state, live| {
                self.schedule.update(state, live, stream_id);
                state
                    .stream(stream_id)
                    .is_some_and(|stream| !stream.open_seals.is_empty())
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
        let wait = self.handle.defaults.delete_wait;
        let is_on_hold = self.handle.is_on_hold();
        let due: Vec<StreamId> = self.handle.view.read(|state, _| {
            let due = state.all_deleting().filter(|(_, item)| {
                !(is_on_hold && item.had_records())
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
