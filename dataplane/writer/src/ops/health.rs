//! The startup, liveness and readiness probes. [`HealthSampler`] samples the inputs, and pure
//! functions evaluate them.
//!
//! A replica that replays its log for an hour is not restarted, but a hung one is. Problems that a
//! restart cannot fix, such as a missing leader, a full disk or an unreachable object store, never
//! fail the liveness probe.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::LogId;
use pyramid_protocol::pb::v1::{FaultKind, ReplicaReport};
use pyramid_telemetry::health::{
    HEARTBEAT_INTERVAL, Health, HeartbeatCounter, OutageTimer, ProbeResult, StallMonitor,
    check_progress,
};
use pyramid_wal::Wal;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::log::raft::{Consensus, PeerStatus, Severity, severity};
use crate::member::MemberPhase;

/// How long a replica stays ready without a leader, so that an election does not move clients.
const LEADER_LOSS_MAX: Duration = Duration::from_secs(10);

/// The maximum number of unapplied committed entries at which a replica is still ready.
const APPLY_LAG_MAX: u64 = 10_000;

/// The lifecycle stage of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LifecycleStage {
    /// The replica is waiting to be bootstrapped.
    Empty,
    /// The replica is reading or applying its log.
    Recovering,
    /// The replica has replayed its log and is waiting for a leader.
    Recovered,
    Serving,
    Stopping,
}

/// The inputs of the probes at one point in time.
#[derive(Clone, Debug, PartialEq, Eq)]
struct HealthSample {
    stage: LifecycleStage,
    /// How long the replay has made no progress. The next three fields are the equivalents for the
    /// runtime and the two threads, with `None` for a thread that has not started.
    recovery_stall: Duration,
    runtime_stall: Duration,
    raft_stall: Option<Duration>,
    disk_stall: Option<Duration>,
    /// How long no leader has been known. This is zero while one is known, and `None` if none ever
    /// was.
    leader_lost: Option<Duration>,
    /// The number of entries that are committed but not applied.
    apply_lag: u64,
    /// Why the replica is no full member; see [`unfitness`].
    unfit: Option<String>,
}

fn started(sample: &HealthSample) -> ProbeResult {
    match sample.stage {
        LifecycleStage::Recovering => check_progress("the log replay", sample.recovery_stall),
        LifecycleStage::Empty
        | LifecycleStage::Recovered
        | LifecycleStage::Serving
        | LifecycleStage::Stopping => Ok(()),
    }
}

fn alive(sample: &HealthSample) -> ProbeResult {
    check_progress("the runtime", sample.runtime_stall)?;
    check_progress("the Raft thread", sample.raft_stall.unwrap_or_default())?;
    check_progress("the WAL thread", sample.disk_stall.unwrap_or_default())
}

fn ready(sample: &HealthSample) -> ProbeResult {
    match sample.stage {
        LifecycleStage::Empty => {
            Err("waiting for Admin.Bootstrap; the replica has no data".to_owned())
        }
        LifecycleStage::Recovering => Err("replaying the log".to_owned()),
        LifecycleStage::Recovered if sample.leader_lost == Some(Duration::ZERO) => {
            Err("checking that no other Writer uses this cluster's objects".to_owned())
        }
        LifecycleStage::Recovered => Err("waiting for a leader".to_owned()),
        LifecycleStage::Stopping => Err("shutting down".to_owned()),
        LifecycleStage::Serving if let Some(reason) = &sample.unfit => Err(reason.clone()),
        LifecycleStage::Serving => match sample.leader_lost {
            Some(lost) if lost <= LEADER_LOSS_MAX && sample.apply_lag <= APPLY_LAG_MAX => Ok(()),
            Some(lost) if lost <= LEADER_LOSS_MAX => {
                Err(format!("lagging by {} entries", sample.apply_lag))
            }
            Some(lost) => Err(format!("no leader for {} s", lost.as_secs())),
            None => Err("no leader is known".to_owned()),
        },
    }
}

/// Returns why a replica does not count as a healthy voter. A fault counts only if the leader does
/// not have it too, and an unreachable object store never does, because it is usually unreachable
/// for all replicas.
fn unfitness(consensus: &Consensus) -> Option<String> {
    if let Some(reason) = consensus.out_of_service() {
        return Some(reason);
    }
    if consensus.is_too_far_behind() {
        return Some("installing a snapshot".to_owned());
    }
    if !consensus.members().is_voter(consensus.node_id()) {
        return Some("waiting to become a voter".to_owned());
    }
    // The check includes the leader, and a former leader that its successor cannot connect to.
    let unreachable = |report: &ReplicaReport| {
        let fault = report
            .faults
            .iter()
            .find(|it| it.kind() == FaultKind::WriterAddress);
        fault.map(|fault| fault.message.clone())
    };
    // Without a leader there are no heartbeats, and peers are heard only now and then.
    let is_shared = |peer: &PeerStatus| {
        peer.last_contact.is_some_and(|age| age <= LEADER_LOSS_MAX)
            && unreachable(&peer.report).is_some()
    };
    if let Some(message) = unreachable(&consensus.report())
        && !consensus.peers().iter().any(is_shared)
    {
        return Some(message);
    }
    let tolerated = severity(&consensus.leader_report()?.1.faults).max(Severity::CannotShip);
    let mut faults = consensus.report().faults.into_iter();
    // A follower cannot tell when its fault as a leader has ended.
    let worse = faults.find(|it| {
        it.kind() != FaultKind::Replication && severity(slice::from_ref(it)) > tolerated
    });
    worse.map(|fault| fault.message)
}

/// Collects the inputs of a replica's probes.
pub(crate) struct HealthSampler {
    phase: watch::Receiver<MemberPhase>,
    shutdown: CancellationToken,
    /// The heartbeat that advances on every disk read.
    pub(crate) reads: HeartbeatCounter,
    /// Tracks the progress of disk reads and of the applied index.
    recovery: StallMonitor,
    runtime: MonitoredHeartbeat,
    /// The state of the log, which is set once the log is open.
    opened: Mutex<Option<LogProbeState>>,
    /// The Raft handle and its heartbeat, which are set once Raft is running.
    raft: Mutex<Option<(Consensus, MonitoredHeartbeat)>>,
    leader: OutageTimer,
}

/// A heartbeat together with its stall monitor.
struct MonitoredHeartbeat {
    pulse: HeartbeatCounter,
    monitor: StallMonitor,
}

impl MonitoredHeartbeat {
    fn new(pulse: HeartbeatCounter) -> Self {
        Self {
            monitor: StallMonitor::new(pulse.beats()),
            pulse,
        }
    }

    fn stalled_for(&self) -> Duration {
        self.monitor.stalled_for(self.pulse.beats())
    }
}

struct LogProbeState {
    /// The commit index when the log was opened. The replay is complete once it is applied.
    committed: Option<u64>,
    applied: watch::Receiver<Option<LogId>>,
    disk: MonitoredHeartbeat,
}

impl HealthSampler {
    pub(crate) fn new(
        phase: watch::Receiver<MemberPhase>,
        shutdown: CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            phase,
            shutdown,
            reads: HeartbeatCounter::default(),
            recovery: StallMonitor::new(0),
            runtime: MonitoredHeartbeat::new(HeartbeatCounter::default()),
            opened: Mutex::default(),
            raft: Mutex::default(),
            leader: OutageTimer::default(),
        })
    }

    /// Records that the log has been opened.
    pub(crate) fn record_log_opened(
        &self,
        wal: &Wal,
        committed: Option<u64>,
        applied: watch::Receiver<Option<LogId>>,
    ) {
        let disk = MonitoredHeartbeat::new(wal.heartbeat());
        *self.opened.lock() = Some(LogProbeState {
            committed,
            applied,
            disk,
        });
    }

    /// Records that Raft has started, and returns the heartbeat counter that its thread must
    /// advance.
    pub(crate) fn record_raft_started(&self, consensus: Consensus) -> HeartbeatCounter {
        let pulse = HeartbeatCounter::default();
        *self.raft.lock() = Some((consensus, MonitoredHeartbeat::new(pulse.clone())));
        pulse
    }

    /// Records that the log and Raft are about to stop, although the process keeps running.
    pub(crate) fn record_stopping(&self) {
        *self.opened.lock() = None;
        *self.raft.lock() = None;
    }

    /// Sends the runtime's heartbeat forever, and samples the inputs so that changes between two
    /// probes are not missed.
    pub(crate) async fn sample_forever(self: Arc<Self>) {
        let mut ticks = interval(HEARTBEAT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.runtime.pulse.beat();
            self.sample();
        }
    }

    /// Returns the last applied index.
    pub(crate) fn applied(&self) -> Option<u64> {
        let applied = *self.opened.lock().as_ref()?.applied.borrow();
        applied.map(|applied| applied.index)
    }

    /// Returns the Raft handle once Raft is running.
    pub(crate) fn consensus(&self) -> Option<Consensus> {
        self.raft
            .lock()
            .as_ref()
            .map(|(consensus, _)| consensus.clone())
    }

    fn sample(&self) -> HealthSample {
        let applied = self.applied();
        let consensus = self.consensus();
        let opened = self.opened.lock();
        let opened = opened.as_ref();
        let consensus = consensus.as_ref();
        let committed = consensus.and_then(Consensus::committed);
        let is_applied = opened.is_some_and(|opened| opened.committed <= applied);
        let stage = match &*self.phase.borrow() {
            _ if self.shutdown.is_cancelled() => LifecycleStage::Stopping,
            MemberPhase::Empty => LifecycleStage::Empty,
            MemberPhase::Starting(_) if is_applied => LifecycleStage::Recovered,
            MemberPhase::Starting(_) => LifecycleStage::Recovering,
            MemberPhase::Serving(_) => LifecycleStage::Serving,
        };
        let knows_leader = consensus.is_some_and(|consensus| consensus.leader().is_some());
        HealthSample {
            stage,
            // Either a disk read or an applied entry counts as progress, since entries may be
            // cached.
            recovery_stall: self
                .recovery
                .stalled_for(self.reads.beats().wrapping_add(applied.unwrap_or(0))),
            runtime_stall: self.runtime.stalled_for(),
            raft_stall: self
                .raft
                .lock()
                .as_ref()
                .map(|(_, raft)| raft.stalled_for()),
            disk_stall: opened.map(|opened| opened.disk.stalled_for()),
            leader_lost: self.leader.outage_duration(knows_leader),
            apply_lag: committed.unwrap_or(0).saturating_sub(applied.unwrap_or(0)),
            unfit: consensus.and_then(unfitness),
        }
    }
}

impl Health for HealthSampler {
    fn started(&self) -> ProbeResult {
        started(&self.sample())
    }

    fn alive(&self) -> ProbeResult {
        alive(&self.sample())
    }

    fn ready(&self) -> ProbeResult {
        ready(&self.sample())
    }
}

#[cfg(test)]
mod tests {
    use pyramid_telemetry::health::STALL_TIMEOUT;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// A healthy leader on which nothing has stalled.
    const HEALTHY: HealthSample = HealthSample {
        stage: LifecycleStage::Serving,
        recovery_stall: Duration::ZERO,
        runtime_stall: Duration::ZERO,
        raft_stall: Some(Duration::ZERO),
        disk_stall: Some(Duration::ZERO),
        leader_lost: Some(Duration::ZERO),
        apply_lag: 0,
        unfit: None,
    };

    /// A replica with only problems that a restart cannot fix.
    fn leaderless() -> HealthSample {
        HealthSample {
            leader_lost: None,
            apply_lag: u64::MAX,
            ..HEALTHY
        }
    }

    #[expect(
        clippy::needless_pass_by_value,
        reason = "callers build the sample in place"
    )]
    fn probes(sample: HealthSample) -> [bool; 3] {
        [
            started(&sample).is_ok(),
            alive(&sample).is_ok(),
            ready(&sample).is_ok(),
        ]
    }

    #[test]
    fn probe_results_follow_the_stage() {
        let table = [
            (LifecycleStage::Empty, [true, true, false]),
            (LifecycleStage::Recovering, [true, true, false]),
            (LifecycleStage::Recovered, [true, true, false]),
            (LifecycleStage::Serving, [true, true, true]),
            (LifecycleStage::Stopping, [true, true, false]),
        ];
        for (stage, expected) in table {
            assert_eq!(
                probes(HealthSample { stage, ..HEALTHY }),
                expected,
                "{stage:?}"
            );
        }
    }

    #[test]
    fn readiness_names_the_leader_or_the_object_store() {
        let waits = |leader_lost| {
            ready(&HealthSample {
                stage: LifecycleStage::Recovered,
                leader_lost,
                ..HEALTHY
            })
        };
        let leader = Err("waiting for a leader".to_owned());
        assert_eq!([None, Some(SECOND)].map(waits), [leader.clone(), leader]);
        let objects = waits(Some(Duration::ZERO)).unwrap_err();
        assert!(
            objects.contains("that no other Writer uses this cluster's objects"),
            "{objects}"
        );
    }

    #[test]
    fn startup_probe_fails_only_for_a_stalled_replay() {
        let stalled = |stage, recovery_stall| {
            started(&HealthSample {
                stage,
                recovery_stall,
                ..HEALTHY
            })
        };
        assert_eq!(stalled(LifecycleStage::Recovering, STALL_TIMEOUT), Ok(()));
        let expected = Err("the log replay has made no progress for 61 s".to_owned());
        assert_eq!(
            stalled(LifecycleStage::Recovering, STALL_TIMEOUT + SECOND),
            expected
        );
        for stage in [
            LifecycleStage::Empty,
            LifecycleStage::Recovered,
            LifecycleStage::Serving,
            LifecycleStage::Stopping,
        ] {
            assert_eq!(stalled(stage, STALL_TIMEOUT + SECOND), Ok(()), "{stage:?}");
        }
    }

    #[test]
    fn stalled_thread_fails_the_liveness_probe() {
        let late = STALL_TIMEOUT + SECOND;
        let parts = [
            (
                "the runtime",
                HealthSample {
                    runtime_stall: late,
                    ..HEALTHY
                },
            ),
            (
                "the Raft thread",
                HealthSample {
                    raft_stall: Some(late),
                    ..HEALTHY
                },
            ),
            (
                "the WAL thread",
                HealthSample {
                    disk_stall: Some(late),
                    ..HEALTHY
                },
            ),
        ];
        for (part, sample) in parts {
            assert_eq!(
                alive(&sample),
                Err(format!("{part} has made no progress for 61 s"))
            );
        }
        let at_limit = HealthSample {
            runtime_stall: STALL_TIMEOUT,
            raft_stall: Some(STALL_TIMEOUT),
            disk_stall: Some(STALL_TIMEOUT),
            ..HEALTHY
        };
        assert_eq!(alive(&at_limit), Ok(()));
        assert_eq!(
            alive(&HealthSample {
                raft_stall: None,
                disk_stall: None,
                ..HEALTHY
            }),
            Ok(())
        );
    }

    #[test]
    fn missing_leader_does_not_fail_the_liveness_probe() {
        assert_eq!(probes(leaderless()), [true, true, false]);
        let replays = HealthSample {
            stage: LifecycleStage::Recovering,
            ..leaderless()
        };
        assert_eq!(probes(replays), [true, true, false]);
    }

    #[test]
    fn replica_stays_ready_for_ten_seconds_without_a_leader() {
        let lost = |leader_lost| {
            ready(&HealthSample {
                leader_lost,
                ..HEALTHY
            })
        };
        assert_eq!(lost(Some(LEADER_LOSS_MAX)), Ok(()));
        let expected = Err("no leader for 11 s".to_owned());
        assert_eq!(lost(Some(LEADER_LOSS_MAX + SECOND)), expected);
        assert_eq!(lost(None), Err("no leader is known".to_owned()));
    }

    #[test]
    fn unfit_replica_is_alive_but_not_ready() {
        assert_eq!(
            probes(HealthSample {
                unfit: Some(String::new()),
                ..HEALTHY
            }),
            [true, true, false]
        );
    }

    #[test]
    fn apply_lag_above_ten_thousand_fails_readiness() {
        let apply_lag = |apply_lag| {
            ready(&HealthSample {
                apply_lag,
                ..HEALTHY
            })
        };
        assert_eq!(apply_lag(10_000), Ok(()));
        assert_eq!(
            apply_lag(10_001),
            Err("lagging by 10001 entries".to_owned())
        );
    }
}
