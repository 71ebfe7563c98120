//! [`HealthMonitor`]: whether the application of an Exclusive subscription responds. The Writer
//! moves streams away from an application that is down, and only to one that is healthy.
//!
//! An error or a timeout of a push may be caused by its records, so it proves nothing. Whenever no
//! push has succeeded for a while, the application is probed instead. A probe is a push without
//! records from a position that cannot exist, so it passes through the handler and its database,
//! and changes nothing. An at-least-once endpoint gets its health check instead.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::pb::v1::{self as pb, ApplicationHealth, DeliveryMode, push_response};
use pyramid_protocol::{StreamId, StreamName};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::application::cursor_request::{self, check_handler};
use crate::application::{self, ApplicationClient, SendResult};
use crate::delivery::settings::{ReceivedAssignment, StreamSettings, unsupported_reason};
use crate::metrics::Metrics;
use crate::subscribed_stream::SubscribedStream;

/// An application is down after an outage of this length.
const OUTAGE_MAX: Duration = Duration::from_secs(15);
/// An application is healthy once it has responded for as long as its outage, within these bounds.
const RECOVERY_MIN: Duration = Duration::from_secs(3);
const RECOVERY_MAX: Duration = Duration::from_secs(10);
/// A healthy application is probed this long after its last response.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between the probes of any other application.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// An older response proves nothing, because the application may hang.
const RESPONSE_AGE_MAX: Duration = Duration::from_secs(10);

/// The current run of responses or of failures.
#[derive(Clone, Copy, Debug)]
struct History {
    is_responding: bool,
    first_at: Instant,
    last_at: Instant,
    /// The outage before this run. It grows during failures and shrinks during responses, so an
    /// application that is up for a moment does not start from zero.
    outage: Duration,
}

impl History {
    fn after(before: Option<Self>, is_responding: bool, now: Instant) -> Self {
        let outage = match before {
            None => Duration::ZERO,
            Some(run) if run.is_responding == is_responding => {
                return Self {
                    last_at: now,
                    ..run
                };
            }
            Some(run) if run.is_responding => run.outage.saturating_sub(run.last_at - run.first_at),
            Some(run) => (run.outage + (now - run.first_at)).min(OUTAGE_MAX),
        };
        Self {
            is_responding,
            first_at: now,
            last_at: now,
            outage,
        }
    }

    fn health(self, now: Instant) -> ApplicationHealth {
        if !self.is_responding && self.outage + (now - self.first_at) >= OUTAGE_MAX {
            ApplicationHealth::Down
        } else if !self.is_responding || now - self.last_at > RESPONSE_AGE_MAX {
            ApplicationHealth::Unspecified
        } else if self.last_at - self.first_at < self.outage.clamp(RECOVERY_MIN, RECOVERY_MAX) {
            ApplicationHealth::Recovering
        } else {
            ApplicationHealth::Healthy
        }
    }

    fn needs_probe(self, now: Instant) -> bool {
        let is_healthy = self.health(now) == ApplicationHealth::Healthy;
        now - self.last_at
            >= if is_healthy {
                IDLE_PROBE_INTERVAL
            } else {
                PROBE_INTERVAL
            }
    }
}

/// Tracks the health of one subscription's application. Clones are cheap.
#[derive(Clone, Debug)]
pub(crate) struct HealthMonitor {
    subscription: Arc<str>,
    history: Arc<Mutex<Option<History>>>,
    /// Whether this Pod can deliver none of its streams. It then counts as down, so that its leases
    /// move to Pods that still have the permission.
    reads_nothing: Arc<AtomicBool>,
    has_accepted_records: Arc<AtomicBool>,
    /// Whether the current outage has been logged.
    is_logged: Arc<AtomicBool>,
    metrics: Metrics,
    /// Cancelled when pushes stop.
    stop: CancellationToken,
}

impl HealthMonitor {
    pub(crate) fn new(subscription: Arc<str>, metrics: Metrics, stop: CancellationToken) -> Self {
        Self {
            subscription,
            history: Arc::default(),
            reads_nothing: Arc::default(),
            has_accepted_records: Arc::default(),
            is_logged: Arc::default(),
            metrics,
            stop,
        }
    }

    /// Returns the health to report. A pusher that is stopping must not attract streams.
    pub(crate) fn health(&self) -> ApplicationHealth {
        if self.reads_nothing.load(Ordering::Relaxed) {
            return ApplicationHealth::Down;
        }
        let history = self.history.lock().filter(|_| !self.stop.is_cancelled());
        history.map_or(ApplicationHealth::Unspecified, |history| {
            history.health(Instant::now())
        })
    }

    pub(crate) fn has_accepted_records(&self) -> bool {
        self.has_accepted_records.load(Ordering::Relaxed)
    }

    pub(crate) fn set_has_accepted_records(&self) {
        self.has_accepted_records.store(true, Ordering::Relaxed);
    }

    /// Records the result of a stream's push, unless it may be caused by the records.
    pub(crate) fn record_push(&self, result: &SendResult) {
        use application::Error::{Disconnected, Unreachable};
        match result {
            Err(error @ (Unreachable { .. } | Disconnected { .. })) => self.record(Some(error)),
            Ok(response) if is_ready(response) => self.record(None),
            Ok(_) | Err(_) => {}
        }
    }

    fn record(&self, error: Option<&dyn Error>) {
        let health = {
            let mut history = self.history.lock();
            let now = Instant::now();
            let after = History::after(*history, error.is_none(), now);
            history.insert(after).health(now)
        };
        let subscription = &*self.subscription;
        if let Some(cause) = error.filter(|_| health == ApplicationHealth::Down)
            && !self.is_logged.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                subscription,
                "the application is down, so other Pods get its streams: {cause}"
            );
        }
        if health == ApplicationHealth::Healthy && self.is_logged.swap(false, Ordering::Relaxed) {
            tracing::info!(subscription, "the application is healthy again");
        }
    }

    /// Probes the application whenever that is due, until pushes stop. A probe takes no push slot,
    /// because pushes that hang may hold all of them.
    pub(crate) async fn run(
        self,
        application: ApplicationClient,
        mut assigned: watch::Receiver<Option<ReceivedAssignment>>,
        default_timeout: Duration,
    ) {
        let probing = async {
            // The streams take turns, so that a fault of one does not fail every probe.
            let mut turn = 0;
            loop {
                let next = assigned.borrow_and_update().as_ref().and_then(|it| {
                    let is_http = application.http().is_some();
                    let is_unsupported = unsupported_reason(&it.assignment, is_http).is_some();
                    let reads_nothing = is_unsupported
                        || it
                            .assignment
                            .streams
                            .iter()
                            .all(|it| it.stream_id.is_none());
                    self.reads_nothing.store(reads_nothing, Ordering::Relaxed);
                    let (request, timeout) =
                        probe(&self.subscription, &it.assignment, turn, default_timeout)?;
                    (!is_unsupported).then_some((it.assignment.at_least_once, request, timeout))
                });
                let Some((at_least_once, request, timeout)) = next else {
                    *self.history.lock() = None;
                    if assigned.changed().await.is_err() {
                        return;
                    }
                    continue;
                };
                let is_due = self
                    .history
                    .lock()
                    .is_none_or(|it| it.needs_probe(Instant::now()));
                if is_due {
                    let result = check_handler(&application, at_least_once, request, timeout).await;
                    match &result {
                        Ok(()) => self.record(None),
                        Err(error) => self.record(Some(error)),
                    }
                    if let Err(cursor_request::Error::Application(error)) = &result {
                        self.metrics.push_failures.inc(error.into());
                    }
                    turn += 1;
                }
                sleep(PROBE_INTERVAL).await;
            }
        };
        self.stop.run_until_cancelled(probing).await;
    }
}

/// Returns whether the application has responded with anything but `NotReady`.
fn is_ready(response: &pb::PushResponse) -> bool {
    let result = response.result.as_ref();
    result.is_some_and(|it| !matches!(it, push_response::Result::NotReady(_)))
}

/// Returns a probe and its timeout, or `None` if this assignment needs no probes.
fn probe(
    subscription: &str,
    assignment: &pb::Assignment,
    turn: usize,
    default_timeout: Duration,
) -> Option<(pb::PushRequest, Duration)> {
    if assignment.mode() != DeliveryMode::Exclusive || assignment.paused {
        return None;
    }
    let mut existing = assignment
        .streams
        .iter()
        .filter(|it| it.stream_id.is_some());
    let index = turn.checked_rem(existing.clone().count())?;
    let assigned = existing.nth(index)?;
    let settings = StreamSettings::from_assignment(assignment, assigned, &[], default_timeout)?;
    // The probe names the whole stream even if it has shards. It then waits for no lock that the
    // slow push of a shard holds.
    let stream: StreamName = assigned.stream.parse().ok()?;
    let key = SubscribedStream {
        subscription: subscription.into(),
        cursor: stream.into(),
    };
    let request = cursor_request::probe(&key, StreamId::new(settings.stream_id)?);
    Some((request, settings.push_timeout))
}

#[cfg(test)]
mod tests {
    use ApplicationHealth::{Down, Healthy, Recovering, Unspecified};

    use super::*;

    /// Each character is a second with a response (`+`), a failure (`-`) or neither (`.`).
    fn health_after(seconds: &str) -> ApplicationHealth {
        let mut now = Instant::now();
        let mut history = None;
        for second in seconds.chars() {
            now += Duration::from_secs(1);
            if second != '.' {
                history = Some(History::after(history, second == '+', now));
            }
        }
        history.unwrap().health(now)
    }

    #[test]
    fn health_follows_responses_and_failures() {
        let up = |times| "+".repeat(times);
        let down = |times| "-".repeat(times);
        for (seconds, expected) in [
            (up(3), Recovering),
            (up(4), Healthy),
            ("+.....".to_owned(), Recovering),
            (up(4) + &".".repeat(10), Healthy),
            (up(4) + &".".repeat(11), Unspecified),
            (up(4) + &down(15), Unspecified),
            (up(4) + &down(16), Down),
            (down(5) + &up(5), Recovering),
            (down(5) + &up(6), Healthy),
            (down(60) + &up(10), Recovering),
            (down(60) + &up(11), Healthy),
            // A crash loop is down, although no single outage lasts 15 s.
            ("-----++".repeat(3) + &down(3), Unspecified),
            ("-----++".repeat(3) + &down(4), Down),
            (down(60) + "++--", Down),
            // Rare failures do not add up.
            ("++++-".repeat(100), Unspecified),
        ] {
            assert_eq!(health_after(&seconds), expected, "{seconds}");
        }
    }
}
