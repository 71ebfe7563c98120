//! Starts the leader's tasks whenever this replica becomes the leader, and cancels them when its
//! term ends. While its lease has lapsed, they finish their requests and then wait.
//!
//! | task | work |
//! | --- | --- |
//! | [`store_monitor`] | checks that the object store works, and that this Writer owns its objects |
//! | [`archiver`] | uploads the log every few seconds, or a heartbeat every few minutes |
//! | [`shipper`] | seals streams into chunks, and uploads them |
//! | [`compactor`] | merges small chunks, and stores index pages |
//! | [`eraser`] | rewrites the chunks with erased records, and deletes their other copies |
//! | [`rotation`] | gives the streams new keys after a KEK was added |
//! | [`pruner`] | deletes the snapshots and archive objects from before the recovery window |
//! | [`cleaner`] | applies retention, and deletes what is no longer referenced |
//!
//! The tasks coordinate through the log, the [`ShipperHandle`] and the [`LeaderPeriod`].

mod store_monitor;

use std::sync::Arc;
use std::time::Duration;

use pyramid_wal::WalUsage;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use crate::metrics::Metrics;
use crate::objects::archiver;
use crate::objects::chunks::shipper::upload::ChunkUploader;
use crate::objects::chunks::{compactor, shipper};
use crate::objects::cleanup::cleaner::{self, ObjectDeleter};
use crate::objects::cleanup::pruner;
use crate::objects::context::handle::ShipperHandle;
use crate::objects::context::period::LeaderPeriod;
use crate::objects::eraser;
use crate::objects::keys::rotation;
use crate::task::Task;

/// How often the usage of the WAL is checked for the log.
const USAGE_INTERVAL: Duration = Duration::from_millis(100);

/// Runs those of `tasks` that belong to the leader, in each term that it leads. Returns only if
/// one of them panics.
pub(crate) async fn run(handle: ShipperHandle, metrics: Arc<Metrics>, tasks: &[Task]) {
    let leading = async {
        loop {
            let period = handle.wait_for_period().await;
            // Dropping the set aborts the tasks.
            let mut running = spawn(&handle, &period, &metrics, tasks);
            tokio::select! {
                biased;
                () = period.ended().cancelled() => period.archive.drop_bookmarks(),
                // The panic hook terminates the process, so only tests get here.
                Some(_) = running.join_next() => return,
            }
        }
    };
    tokio::select! {
        biased;
        () = log_usage_changes(&handle) => {}
        () = leading => {}
    }
}

fn spawn(
    handle: &ShipperHandle,
    period: &Arc<LeaderPeriod>,
    metrics: &Arc<Metrics>,
    tasks: &[Task],
) -> JoinSet<()> {
    let uploader = Arc::new(ChunkUploader::new(handle, period, metrics));
    let deleter = Arc::new(ObjectDeleter::new(handle, period, metrics));
    let mut running = JoinSet::new();
    for task in tasks {
        let handle = handle.clone();
        let period = Arc::clone(period);
        let uploader = Arc::clone(&uploader);
        let deleter = Arc::clone(&deleter);
        match task {
            Task::StoreMonitor => {
                running.spawn(store_monitor::run(handle.parts.consensus.clone(), period))
            }
            Task::Archiver => {
                running.spawn(archiver::send_heartbeats(
                    handle.clone(),
                    Arc::clone(&period),
                ));
                running.spawn(archiver::run(handle, period, Arc::clone(metrics)))
            }
            Task::Shipper => running.spawn(shipper::run(uploader, deleter)),
            Task::Compactor => {
                running.spawn(eraser::run(Arc::clone(&uploader), deleter));
                running.spawn(compactor::run(uploader))
            }
            Task::KeyRotation => running.spawn(rotation::run(handle)),
            Task::Cleaner => running.spawn(cleaner::run(handle, deleter)),
            Task::Checkpointer => running.spawn(pruner::run(handle, period)),
            Task::PositionRecorder => continue,
        };
    }
    running
}

/// What the usage of this replica's WAL means for appends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UsageEffect {
    Free,
    Throttles,
    Refuses,
    /// The log is full or filling up, but only the leader throttles or refuses appends.
    MayLag,
}

impl UsageEffect {
    fn of(is_under_pressure: bool, is_full: bool, is_leader: bool) -> Self {
        match (is_under_pressure, is_full, is_leader) {
            (false, false, _) => Self::Free,
            (_, _, false) => Self::MayLag,
            (_, true, true) => Self::Refuses,
            (true, false, true) => Self::Throttles,
        }
    }
}

/// Logs when the WAL comes under pressure, becomes full, or recovers. Never returns.
async fn log_usage_changes(handle: &ShipperHandle) {
    let mut tick = interval(USAGE_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut logged = UsageEffect::Free;
    loop {
        tick.tick().await;
        let usage = handle.local_usage();
        let is_leader = handle.appender.leadership().is_some();
        let effect = UsageEffect::of(
            usage.is_under_pressure(),
            usage.refuses_appends(),
            is_leader,
        );
        if effect == std::mem::replace(&mut logged, effect) {
            continue;
        }
        let WalUsage {
            used_bytes,
            max_bytes,
            is_disk_full,
            ..
        } = usage;
        match effect {
            UsageEffect::Refuses => tracing::error!(
                used_bytes,
                max_bytes,
                is_disk_full,
                "the write-ahead log is full; refusing appends"
            ),
            UsageEffect::Throttles => tracing::warn!(
                used_bytes,
                max_bytes,
                "the write-ahead log is filling up; throttling appends and sealing chunks earlier"
            ),
            UsageEffect::MayLag => tracing::warn!(
                used_bytes,
                max_bytes,
                is_disk_full,
                "the write-ahead log is short of space; this replica may fall behind the leader"
            ),
            UsageEffect::Free => {
                tracing::info!(
                    used_bytes,
                    max_bytes,
                    "the write-ahead log has free space again"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::UsageEffect::{self, Free, MayLag, Refuses, Throttles};

    #[test]
    fn only_the_leader_throttles_or_refuses_appends() {
        let effects = |is_leader| {
            [(false, false), (true, false), (true, true)]
                .map(|(is_pressed, is_full)| UsageEffect::of(is_pressed, is_full, is_leader))
        };
        assert_eq!(effects(true), [Free, Throttles, Refuses]);
        assert_eq!(effects(false), [Free, MayLag, MayLag]);
    }
}
