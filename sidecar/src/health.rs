//! The pusher's health checks. [`HealthSampler`] collects the inputs, and pure functions evaluate
//! them.

pub(crate) mod first_probe;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pyramid_protocol::Offset;
use pyramid_telemetry::health::{
    HEARTBEAT_INTERVAL, Health, HeartbeatCounter, ProbeResult, StallMonitor, check_progress,
};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::read::stream::StreamEnd;
use crate::routes::Routes;
use crate::status::{AttachmentStatus, StatusBoard};

/// The time for which a lost attachment is tolerated, to cover an election or a Writer restart.
const DETACHED_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// An application has caught up when it reaches an offset that was the end of the stream within
/// this time. Requiring zero lag would mean that a busy stream never catches up.
const CAUGHT_UP_WINDOW: Duration = Duration::from_secs(10);

/// The condition under which a pusher's pod reports ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "PascalCase")]
pub enum Readiness {
    /// The application can reach the pusher.
    Local,
    /// In addition, the handler of every subscription has passed a probe since startup.
    Handler,
    /// In addition, every subscription is attached to the Writer.
    Connected,
    /// In addition, every stream has caught up at least once since startup.
    CaughtUp,
}

/// Returns whether an application at offset `accepted` has caught up with the last known end of the
/// stream.
pub(crate) fn has_caught_up(accepted: Offset, stream_end: Option<StreamEnd>, now: Instant) -> bool {
    stream_end.is_some_and(|stream_end| {
        accepted >= stream_end.end
            && now.saturating_duration_since(stream_end.at) <= CAUGHT_UP_WINDOW
    })
}

/// A snapshot of the inputs to the readiness check.
#[derive(Clone, Debug, PartialEq, Eq)]
struct HealthInputs {
    serving: bool,
    stopping: bool,
    links: Vec<AttachmentStatus>,
    /// The reason why a subscription has no Writer yet.
    waiting_for: Option<String>,
    /// The number of streams that have never caught up.
    lagging_streams: usize,
    streams: usize,
    /// Whether all streams have been caught up at some point.
    was_caught_up: bool,
}

fn check_ready(readiness: Readiness, inputs: &HealthInputs) -> ProbeResult {
    if inputs.stopping {
        return Err("shutting down".to_owned());
    }
    if !inputs.serving {
        return Err("the local API is not listening yet".to_owned());
    }
    match readiness {
        Readiness::Local => Ok(()),
        Readiness::Handler => check_handlers(inputs),
        Readiness::Connected => check_connected(inputs).and(check_handlers(inputs)),
        Readiness::CaughtUp => check_connected(inputs)
            .and(check_handlers(inputs))
            .and(check_caught_up(inputs)),
    }
}

fn check_handlers(inputs: &HealthInputs) -> ProbeResult {
    let links = &inputs.links;
    let reasons: Vec<_> = links.iter().filter_map(|it| it.first_probe.err()).collect();
    reasons.first().map_or(Ok(()), |reason| {
        Err(format!(
            "{} of {} handlers have not passed a probe: {reason}; see the pusher's log",
            reasons.len(),
            links.len()
        ))
    })
}

fn check_connected(inputs: &HealthInputs) -> ProbeResult {
    let links = &inputs.links;
    let is_lost = |link: &&AttachmentStatus| {
        link.detached_for
            .is_none_or(|lost_for| lost_for > DETACHED_GRACE_PERIOD)
    };
    match links.iter().filter(is_lost).count() {
        0 => Ok(()),
        lost => {
            let reason = inputs
                .waiting_for
                .as_ref()
                .map(|reason| format!(": {reason}"))
                .unwrap_or_default();
            Err(format!(
                "{lost} of {} subscriptions are not attached{reason}",
                links.len()
            ))
        }
    }
}

fn check_caught_up(inputs: &HealthInputs) -> ProbeResult {
    if inputs.was_caught_up || all_caught_up(inputs) {
        return Ok(());
    }
    match inputs.links.iter().filter(|link| !link.is_synced).count() {
        0 => Err(format!(
            "{} of {} streams have not caught up",
            inputs.lagging_streams, inputs.streams
        )),
        unknown => Err(format!(
            "{unknown} subscriptions have not received their assignment yet"
        )),
    }
}

/// Returns whether all assignments are known and every stream has caught up once.
fn all_caught_up(inputs: &HealthInputs) -> bool {
    inputs.lagging_streams == 0 && inputs.links.iter().all(|link| link.is_synced)
}

/// Collects the inputs to the health checks.
pub(crate) struct HealthSampler {
    readiness: Readiness,
    board: StatusBoard,
    routes: watch::Receiver<Arc<Routes>>,
    stop: CancellationToken,
    runtime: HeartbeatCounter,
    monitor: StallMonitor,
    serving: AtomicBool,
    was_caught_up: AtomicBool,
}

impl HealthSampler {
    pub(crate) fn new(
        readiness: Readiness,
        board: StatusBoard,
        routes: watch::Receiver<Arc<Routes>>,
        stop: CancellationToken,
    ) -> Self {
        Self {
            readiness,
            board,
            routes,
            stop,
            runtime: HeartbeatCounter::default(),
            monitor: StallMonitor::new(0),
            serving: AtomicBool::new(false),
            was_caught_up: AtomicBool::new(false),
        }
    }

    /// Sends runtime heartbeats forever, and samples the state so that catching up between two
    /// probes is not missed.
    pub(crate) async fn run_heartbeat(self: Arc<Self>) {
        let mut ticks = interval(HEARTBEAT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.runtime.beat();
            self.snapshot();
        }
    }

    /// Records that the local API is listening.
    pub(crate) fn set_serving(&self) {
        self.serving.store(true, Ordering::Release);
    }

    fn snapshot(&self) -> HealthInputs {
        let (streams, lagging) = self.board.count_lagging();
        let links = self.board.links();
        let routes = Arc::clone(&self.routes.borrow());
        let unknown_subscription = (routes.delivery_count() < links.len()).then_some(
            "a Subscription is not in the bootstrap configuration yet; check `kubectl get psub`",
        );
        let mut inputs = HealthInputs {
            serving: self.serving.load(Ordering::Acquire),
            stopping: self.stop.is_cancelled(),
            links,
            waiting_for: routes
                .waiting_for()
                .or(unknown_subscription)
                .map(str::to_owned)
                .or_else(|| self.board.limit_error()),
            lagging_streams: lagging,
            streams,
            was_caught_up: self.was_caught_up.load(Ordering::Acquire),
        };
        if all_caught_up(&inputs) && !inputs.was_caught_up {
            // From now on, a halt or lag no longer fails readiness, because it would affect all
            // pods.
            self.was_caught_up.store(true, Ordering::Release);
            inputs.was_caught_up = true;
        }
        inputs
    }
}

impl Health for HealthSampler {
    fn started(&self) -> ProbeResult {
        if self.serving.load(Ordering::Acquire) {
            Ok(())
        } else {
            Err("the local API is not listening yet".to_owned())
        }
    }

    fn alive(&self) -> ProbeResult {
        check_progress(
            "the runtime",
            self.monitor.stalled_for(self.runtime.beats()),
        )
    }

    fn ready(&self) -> ProbeResult {
        check_ready(self.readiness, &self.snapshot())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const ALL_MODES: [Readiness; 4] = [
        Readiness::Local,
        Readiness::Handler,
        Readiness::Connected,
        Readiness::CaughtUp,
    ];

    const ATTACHED: AttachmentStatus = AttachmentStatus {
        detached_for: Some(Duration::ZERO),
        is_synced: true,
        first_probe: Ok(()),
    };

    fn detached_link(lost_for: Option<Duration>) -> AttachmentStatus {
        AttachmentStatus {
            detached_for: lost_for,
            is_synced: false,
            ..ATTACHED
        }
    }

    /// Returns the state of a pusher with two subscriptions whose streams have all caught up.
    fn healthy_inputs() -> HealthInputs {
        HealthInputs {
            serving: true,
            stopping: false,
            links: vec![ATTACHED, ATTACHED],
            waiting_for: None,
            lagging_streams: 0,
            streams: 3,
            was_caught_up: false,
        }
    }

    fn ready_by_mode(inputs: &HealthInputs) -> [bool; 4] {
        ALL_MODES.map(|readiness| check_ready(readiness, inputs).is_ok())
    }

    #[test]
    fn each_readiness_mode_is_stricter_than_the_last() {
        let table = [
            (healthy_inputs(), [true; 4]),
            (
                HealthInputs {
                    serving: false,
                    ..healthy_inputs()
                },
                [false; 4],
            ),
            (
                HealthInputs {
                    stopping: true,
                    ..healthy_inputs()
                },
                [false; 4],
            ),
            (
                HealthInputs {
                    links: vec![ATTACHED, detached_link(None)],
                    ..healthy_inputs()
                },
                [true, true, false, false],
            ),
            (
                HealthInputs {
                    lagging_streams: 1,
                    ..healthy_inputs()
                },
                [true, true, true, false],
            ),
            (
                HealthInputs {
                    links: vec![AttachmentStatus {
                        first_probe: Err("it is down"),
                        ..ATTACHED
                    }],
                    ..healthy_inputs()
                },
                [true, false, false, false],
            ),
        ];
        for (inputs, expected) in table {
            assert_eq!(ready_by_mode(&inputs), expected, "{inputs:?}");
        }
    }

    #[test]
    fn lost_attachment_is_tolerated_for_ten_seconds() {
        let check = |lost_for| {
            check_connected(&HealthInputs {
                links: vec![ATTACHED, detached_link(lost_for)],
                ..healthy_inputs()
            })
        };
        assert_eq!(check(Some(DETACHED_GRACE_PERIOD)), Ok(()));
        let expected = Err("1 of 2 subscriptions are not attached".to_owned());
        assert_eq!(check(Some(DETACHED_GRACE_PERIOD + SECOND)), expected);
        assert_eq!(check(None), expected);
    }

    #[test]
    fn unassigned_subscription_has_not_caught_up() {
        let inputs = HealthInputs {
            links: vec![ATTACHED, detached_link(Some(SECOND))],
            streams: 0,
            ..healthy_inputs()
        };
        let expected = Err("1 subscriptions have not received their assignment yet".to_owned());
        assert_eq!(check_ready(Readiness::CaughtUp, &inputs), expected);
    }

    #[test]
    fn caught_up_is_sticky_while_connected() {
        let lagging = HealthInputs {
            lagging_streams: 2,
            ..healthy_inputs()
        };
        let expected = Err("2 of 3 streams have not caught up".to_owned());
        assert_eq!(check_ready(Readiness::CaughtUp, &lagging), expected);
        let was = HealthInputs {
            was_caught_up: true,
            ..lagging
        };
        assert_eq!(check_ready(Readiness::CaughtUp, &was), Ok(()));
        let lost = HealthInputs {
            links: vec![ATTACHED, detached_link(None)],
            ..was
        };
        assert_eq!(ready_by_mode(&lost), [true, true, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn stream_end_stays_valid_for_ten_seconds() {
        let stream_end = StreamEnd {
            end: Offset::new(5),
            at: Instant::now(),
        };
        let caught_up = |accepted, after| {
            has_caught_up(
                Offset::new(accepted),
                Some(stream_end),
                stream_end.at + after,
            )
        };
        assert!(caught_up(5, CAUGHT_UP_WINDOW));
        assert!(!caught_up(5, CAUGHT_UP_WINDOW + SECOND));
        assert!(!caught_up(4, Duration::ZERO));
        assert!(caught_up(6, Duration::ZERO));
        assert!(
            !has_caught_up(Offset::new(5), None, stream_end.at),
            "the end is not known yet"
        );
    }
}
