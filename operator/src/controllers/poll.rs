//! The controller that polls the Writers, and passes what it finds to the other controllers.
//!
//! Objects whose declaration has drifted are requeued, declarations without an object are queued
//! for [`orphans`], and the reports go to [`stats`](super::stats). Fast and slow Writers have
//! separate loops, so that one tenant's slow Writer does not delay the others.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use kube::runtime::reflector::ObjectRef;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;

use crate::controllers::cache::Cache;
use crate::controllers::cache::declarations::{ObjectKey, ObjectKind};
use crate::controllers::cache::writers::WriterTarget;
use crate::controllers::orphans;
use crate::controllers::stats::{WriterReport, WriterReports};
use crate::metrics::Controller;

/// A Writer that takes longer to respond moves to the slow lane.
const QUICK_POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a Writer stays in the slow lane.
const SLOW_LANE_PERIOD: Duration = Duration::from_secs(300);
/// The maximum interval between two polls of a Writer.
const POLL_SECONDS_MAX: u32 = 10;

/// The group of Writers that one loop polls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PollLane {
    Quick,
    Slow,
}

impl PollLane {
    /// Returns the number of concurrent polls. A decoded response may take 50 MiB.
    fn concurrency(self) -> usize {
        match self {
            Self::Quick => 2,
            Self::Slow => 1,
        }
    }
}

/// The results of recent polls of one Writer.
#[derive(Clone, Copy, Debug, Default)]
struct PollState {
    /// The last time that the Writer exceeded [`QUICK_POLL_TIMEOUT`].
    last_slow_at: Option<Instant>,
    is_unreachable: bool,
    /// The last time that its declarations were checked for orphans.
    last_orphan_check_at: Option<Instant>,
}

impl PollState {
    fn lane(&self) -> PollLane {
        let is_slow = self
            .last_slow_at
            .is_some_and(|at| at.elapsed() < SLOW_LANE_PERIOD);
        if is_slow {
            PollLane::Slow
        } else {
            PollLane::Quick
        }
    }
}

#[derive(Default)]
struct PollStates(Mutex<HashMap<WriterTarget, PollState>>);

impl PollStates {
    /// Returns the Writers that belong to `lane`, and forgets those that no longer exist.
    fn writers_in_lane(
        &self,
        lane: PollLane,
        mut bootstrapped: Vec<WriterTarget>,
    ) -> Vec<WriterTarget> {
        let mut states = self.0.lock();
        states.retain(|writer, _| bootstrapped.contains(writer));
        bootstrapped
            .retain(|writer| states.get(writer).map_or(PollLane::Quick, PollState::lane) == lane);
        bootstrapped
    }

    fn change<T>(&self, writer: &WriterTarget, change: impl FnOnce(&mut PollState) -> T) -> T {
        let mut states = self.0.lock();
        change(states.entry(writer.clone()).or_default())
    }
}

/// Runs until `shutdown`.
pub(crate) async fn run(
    cache: Arc<Cache>,
    sender: watch::Sender<Arc<WriterReports>>,
    shutdown: CancellationToken,
) {
    let states = PollStates::default();
    tokio::select! {
        biased;
        () = shutdown.cancelled() => {}
        () = poll_writers(&cache, &states, PollLane::Quick, &sender) => {}
        () = poll_writers(&cache, &states, PollLane::Slow, &sender) => {}
    }
}

async fn poll_writers(
    cache: &Cache,
    states: &PollStates,
    lane: PollLane,
    sender: &watch::Sender<Arc<WriterReports>>,
) {
    let waits = cache.context.settings.waits;
    let seconds = waits.stats_seconds.clamp(1, POLL_SECONDS_MAX);
    let mut ticks = interval(Duration::from_secs(seconds.into()));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let bootstrapped = cache.bootstrapped_writers();
        cache.declarations.retain(&bootstrapped);
        let writers = states.writers_in_lane(lane, bootstrapped.clone());
        if writers.is_empty() && lane == PollLane::Slow {
            continue;
        }
        let responses: Vec<(WriterTarget, Option<_>)> = futures::stream::iter(writers)
            .map(|writer| async move {
                let reports = poll_with_timeout(cache, states, lane, &writer).await.ok()?;
                record_poll(cache, states, &writer, reports.is_some());
                Some((writer, reports))
            })
            .buffer_unordered(lane.concurrency())
            .filter_map(std::future::ready)
            .collect()
            .await;
        sender.send_modify(|reports| {
            let reports = Arc::make_mut(reports);
            reports.retain(|name, _| bootstrapped.iter().any(|writer| writer.name == *name));
            reports.extend(
                responses
                    .into_iter()
                    .map(|(writer, response)| (writer.name, response)),
            );
        });
    }
}

/// Polls a Writer. One that exceeds the timeout of the quick lane is moved to the slow lane.
async fn poll_with_timeout(
    cache: &Cache,
    states: &PollStates,
    lane: PollLane,
    writer: &WriterTarget,
) -> Result<Option<Arc<WriterReport>>, Elapsed> {
    match lane {
        PollLane::Slow => Ok(poll_writer(cache, writer).await),
        PollLane::Quick => {
            let polled = timeout(QUICK_POLL_TIMEOUT, Box::pin(poll_writer(cache, writer))).await;
            polled.inspect_err(|_elapsed| {
                states.change(writer, |state| state.last_slow_at = Some(Instant::now()));
            })
        }
    }
}

/// Records the result of a poll, schedules cleanups, and detects that a Writer is reachable again.
fn record_poll(cache: &Cache, states: &PollStates, writer: &WriterTarget, has_responded: bool) {
    let drift = Duration::from_secs(cache.context.settings.waits.drift_seconds.into());
    let (is_due, has_recovered) = states.change(writer, |state| {
        let is_due = has_responded
            && state
                .last_orphan_check_at
                .is_none_or(|at| at.elapsed() >= drift);
        if is_due {
            state.last_orphan_check_at = Some(Instant::now());
        }
        (
            is_due,
            std::mem::replace(&mut state.is_unreachable, !has_responded) && has_responded,
        )
    });
    if is_due {
        for name in orphans::orphan_candidates(cache, writer) {
            cache.deleted.add(name);
        }
    }
    if has_responded {
        for name in orphans::streams_to_purge(cache, writer) {
            cache.deleted.add(name);
        }
    }
    if cache.declarations.take_deferred_lookups(writer) || has_recovered {
        cache.on_writer_reachable(&writer.name);
    }
}

/// Refreshes a Writer's declarations if that is due, and returns its report, or `None` if it
/// did not respond.
async fn poll_writer(cache: &Cache, writer: &WriterTarget) -> Option<Arc<WriterReport>> {
    let start = Instant::now();
    let writers = &cache.context.writers;
    let polled = async {
        if cache.declarations.is_listing_due(writer) {
            for name in cache.declarations.read(writers, writer).await? {
                enqueue(cache, &name);
            }
        }
        WriterReport::fetch(cache, &writer.leader(writers)?).await
    };
    let polled = polled.await;
    cache
        .context
        .metrics
        .record_reconcile(Controller::Stats, polled.is_ok(), start.elapsed());
    match polled {
        Ok(report) => Some(Arc::new(report)),
        Err(error) => {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(writer = %writer.name, error, "failed to poll Writer statistics");
            None
        }
    }
}

fn enqueue(cache: &Cache, name: &ObjectKey) {
    let ObjectKey {
        kind,
        namespace,
        name,
    } = name;
    match kind {
        ObjectKind::Stream => cache
            .queues
            .streams
            .push(ObjectRef::new(name).within(namespace)),
        ObjectKind::Subscription => {
            cache
                .queues
                .subscriptions
                .push(ObjectRef::new(name).within(namespace));
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;
    use crate::controllers::cache::writers::WriterName;

    #[tokio::test(start_paused = true)]
    async fn slow_writer_moves_to_the_slow_lane() {
        let writer = |name: &str| WriterTarget {
            name: WriterName {
                namespace: "shop".to_owned(),
                name: name.to_owned(),
            },
            cluster_id: [7; 16],
        };
        let states = PollStates::default();
        let all = || vec![writer("quick"), writer("slow")];
        states.change(&writer("slow"), |state| {
            state.last_slow_at = Some(Instant::now());
        });
        let lanes =
            || [PollLane::Quick, PollLane::Slow].map(|lane| states.writers_in_lane(lane, all()));
        assert_eq!(lanes(), [vec![writer("quick")], vec![writer("slow")]]);
        advance(SLOW_LANE_PERIOD).await;
        assert_eq!(lanes(), [all(), vec![]]);
    }
}
