//! The startup, liveness and readiness probes. [`Vitals`] samples the inputs, and pure functions
//! evaluate them.
//!
//! A replica that replays its log for an hour is not restarted, but a hung one is. Problems that a
//! restart cannot fix, such as a missing leader, a full disk or an unreachable object store, never
//! fail the liveness probe.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use pyramid_telemetry::health::{
    HEARTBEAT_INTERVAL, Health, LastTrue, Monitor, ProbeResult, Pulse, check_progress,
};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::log::raft::Consensus;
use crate::log::wal::Wal;
use crate::member::Phase;
use crate::state::entry::LogId;

/// How long a replica stays ready without a leader, so that an election does not move clients.
const LEADER_LOSS_MAX: Duration = Duration::from_secs(10);

/// The maximum number of unapplied committed entries at which a replica is still ready.
const BEHIND_MAX: u64 = 10_000;

/// The lifecycle stage of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Seen {
    stage: Stage,
    /// How long the replay has made no progress. The next three fields are the equivalents for the
    /// runtime and the two threads, with `None` for a thread that has not started.
    recovery_still: Duration,
    runtime_still: Duration,
    raft_still: Option<Duration>,
    disk_still: Option<Duration>,
    /// How long no leader has been known. This is zero while one is known, and `None` if none ever
    /// was.
    leader_lost: Option<Duration>,
    /// The number of entries that are committed but not applied.
    behind: u64,
}

fn started(seen: &Seen) -> ProbeResult {
    match seen.stage {
        Stage::Recovering => check_progress("the start", seen.recovery_still),
        Stage::Empty | Stage::Recovered | Stage::Serving | Stage::Stopping => Ok(()),
    }
}

fn alive(seen: &Seen) -> ProbeResult {
    check_progress("the runtime", seen.runtime_still)?;
    check_progress("the thread of Raft", seen.raft_still.unwrap_or_default())?;
    check_progress("the thread of the write-ahead log", seen.disk_still.unwrap_or_default())
}

fn ready(seen: &Seen) -> ProbeResult {
    match seen.stage {
        Stage::Empty => {
            Err("it holds no data and waits to be founded (Admin.Bootstrap)".to_owned())
        }
        Stage::Recovering => Err("it reads its log".to_owned()),
        Stage::Recovered if seen.leader_lost == Some(Duration::ZERO) => {
            Err("it has read its log and checks that no other Writer uses its objects".to_owned())
        }
        Stage::Recovered => Err("it has read its log and waits for a leader".to_owned()),
        Stage::Stopping => Err("it stops".to_owned()),
        Stage::Serving => match seen.leader_lost {
            Some(lost) if lost <= LEADER_LOSS_MAX && seen.behind <= BEHIND_MAX => Ok(()),
            Some(lost) if lost <= LEADER_LOSS_MAX => {
                Err(format!("it is {} entries behind", seen.behind))
            }
            Some(lost) => Err(format!("no leader is known for {} s", lost.as_secs())),
            None => Err("no leader is known".to_owned()),
        },
    }
}

/// Collects the inputs of a replica's probes.
pub(crate) struct Vitals {
    phase: watch::Receiver<Phase>,
    shutdown: CancellationToken,
    /// Beats on every disk read.
    pub(crate) reads: Pulse,
    /// Tracks the progress of disk reads and of the applied index.
    recovery: Monitor,
    runtime: Beating,
    /// Set once the log is open.
    opened: OnceLock<Opened>,
    /// Set once Raft is running.
    raft: OnceLock<(Consensus, Beating)>,
    leader: LastTrue,
}

/// A heartbeat together with its stall monitor.
struct Beating {
    pulse: Pulse,
    monitor: Monitor,
}

impl Beating {
    fn new(pulse: Pulse) -> Self {
        Self { monitor: Monitor::new(pulse.beats()), pulse }
    }

    fn stalled_for(&self) -> Duration {
        self.monitor.stalled_for(self.pulse.beats())
    }
}

struct Opened {
    /// The commit index when the log was opened. The replay is complete once it is applied.
    committed: Option<u64>,
    applied: watch::Receiver<Option<LogId>>,
    disk: Beating,
}

impl Vitals {
    pub(crate) fn new(phase: watch::Receiver<Phase>, shutdown: CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            phase,
            shutdown,
            reads: Pulse::default(),
            recovery: Monitor::new(0),
            runtime: Beating::new(Pulse::default()),
            opened: OnceLock::new(),
            raft: OnceLock::new(),
            leader: LastTrue::default(),
        })
    }

    /// Records that the log has been opened.
    pub(crate) fn opened(
        &self,
        wal: &Wal,
        committed: Option<u64>,
        applied: watch::Receiver<Option<LogId>>,
    ) {
        let disk = Beating::new(wal.pulse());
        // A replica opens its log only once.
        self.opened.get_or_init(|| Opened { committed, applied, disk });
    }

    /// Records that Raft has started, and returns the pulse that its thread must beat.
    pub(crate) fn raft_runs(&self, consensus: Consensus) -> Pulse {
        let pulse = Pulse::default();
        self.raft.get_or_init(|| (consensus, Beating::new(pulse.clone())));
        pulse
    }

    /// Beats the runtime's pulse forever, and samples the inputs so that changes between two probes
    /// are not missed.
    pub(crate) async fn keep_looking(self: Arc<Self>) {
        let mut ticks = interval(HEARTBEAT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.runtime.pulse.beat();
            self.seen();
        }
    }

    /// Returns the last applied index.
    pub(crate) fn applied(&self) -> Option<u64> {
        let applied = *self.opened.get()?.applied.borrow();
        applied.map(|applied| applied.index)
    }

    /// Returns the Raft handle once Raft is running.
    pub(crate) fn consensus(&self) -> Option<&Consensus> {
        self.raft.get().map(|(consensus, _)| consensus)
    }

    fn seen(&self) -> Seen {
        let opened = self.opened.get();
        let applied = self.applied();
        let consensus = self.consensus();
        let committed = consensus.and_then(Consensus::committed);
        let is_applied = opened.is_some_and(|opened| opened.committed <= applied);
        let stage = match &*self.phase.borrow() {
            _ if self.shutdown.is_cancelled() => Stage::Stopping,
            Phase::Empty => Stage::Empty,
            Phase::Starting(_) if is_applied => Stage::Recovered,
            Phase::Starting(_) => Stage::Recovering,
            Phase::Serving(_) => Stage::Serving,
        };
        let knows_leader = consensus.is_some_and(|consensus| consensus.leader().is_some());
        Seen {
            stage,
            // Either a disk read or an applied entry counts as progress, since entries may be
            // cached.
            recovery_still: self
                .recovery
                .stalled_for(self.reads.beats().wrapping_add(applied.unwrap_or(0))),
            runtime_still: self.runtime.stalled_for(),
            raft_still: self.raft.get().map(|(_, raft)| raft.stalled_for()),
            disk_still: opened.map(|opened| opened.disk.stalled_for()),
            leader_lost: self.leader.lost_for(knows_leader),
            behind: committed.unwrap_or(0).saturating_sub(applied.unwrap_or(0)),
        }
    }
}

impl Health for Vitals {
    fn started(&self) -> ProbeResult {
        started(&self.seen())
    }

    fn alive(&self) -> ProbeResult {
        alive(&self.seen())
    }

    fn ready(&self) -> ProbeResult {
        ready(&self.seen())
    }
}

#[cfg(test)]
mod tests {
    use pyramid_telemetry::health::STALL_TIMEOUT;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// A healthy leader on which nothing has stalled.
    const WELL: Seen = Seen {
        stage: Stage::Serving,
        recovery_still: Duration::ZERO,
        runtime_still: Duration::ZERO,
        raft_still: Some(Duration::ZERO),
        disk_still: Some(Duration::ZERO),
        leader_lost: Some(Duration::ZERO),
        behind: 0,
    };

    /// A replica with only problems that a restart cannot fix.
    const UNLUCKY: Seen = Seen { leader_lost: None, behind: u64::MAX, ..WELL };

    fn answers(seen: Seen) -> [bool; 3] {
        [started(&seen).is_ok(), alive(&seen).is_ok(), ready(&seen).is_ok()]
    }

    #[test]
    fn each_stage_has_its_answers() {
        let table = [
            (Stage::Empty, [true, true, false]),
            (Stage::Recovering, [true, true, false]),
            (Stage::Recovered, [true, true, false]),
            (Stage::Serving, [true, true, true]),
            (Stage::Stopping, [true, true, false]),
        ];
        for (stage, expected) in table {
            assert_eq!(answers(Seen { stage, ..WELL }), expected, "{stage:?}");
        }
    }

    #[test]
    fn a_start_reports_whether_it_waits_for_a_leader_or_for_the_object_store() {
        let waits = |leader_lost| ready(&Seen { stage: Stage::Recovered, leader_lost, ..WELL });
        let leader = Err("it has read its log and waits for a leader".to_owned());
        assert_eq!([None, Some(SECOND)].map(waits), [leader.clone(), leader]);
        let objects = waits(Some(Duration::ZERO)).unwrap_err();
        assert!(objects.contains("that no other Writer uses its objects"), "{objects}");
    }

    #[test]
    fn a_start_counts_while_it_moves_and_once_it_is_over() {
        let still = |stage, recovery_still| started(&Seen { stage, recovery_still, ..WELL });
        assert_eq!(still(Stage::Recovering, STALL_TIMEOUT), Ok(()));
        let expected = Err("the start has made no progress for 61 s".to_owned());
        assert_eq!(still(Stage::Recovering, STALL_TIMEOUT + SECOND), expected);
        for stage in [Stage::Empty, Stage::Recovered, Stage::Serving, Stage::Stopping] {
            assert_eq!(still(stage, STALL_TIMEOUT + SECOND), Ok(()), "{stage:?}");
        }
    }

    #[test]
    fn a_thread_that_is_still_for_too_long_is_dead() {
        let late = STALL_TIMEOUT + SECOND;
        let parts = [
            ("the runtime", Seen { runtime_still: late, ..WELL }),
            ("the thread of Raft", Seen { raft_still: Some(late), ..WELL }),
            ("the thread of the write-ahead log", Seen { disk_still: Some(late), ..WELL }),
        ];
        for (part, seen) in parts {
            assert_eq!(alive(&seen), Err(format!("{part} has made no progress for 61 s")));
        }
        let just = Seen {
            runtime_still: STALL_TIMEOUT,
            raft_still: Some(STALL_TIMEOUT),
            disk_still: Some(STALL_TIMEOUT),
            ..WELL
        };
        assert_eq!(alive(&just), Ok(()));
        assert_eq!(alive(&Seen { raft_still: None, disk_still: None, ..WELL }), Ok(()));
    }

    #[test]
    fn what_a_restart_cannot_mend_is_no_reason_for_one() {
        assert_eq!(answers(UNLUCKY), [true, true, false]);
        let replays = Seen { stage: Stage::Recovering, ..UNLUCKY };
        assert_eq!(answers(replays), [true, true, false]);
    }

    #[test]
    fn a_lost_leader_is_forgiven_for_ten_seconds() {
        let lost = |leader_lost| ready(&Seen { leader_lost, ..WELL });
        assert_eq!(lost(Some(LEADER_LOSS_MAX)), Ok(()));
        let expected = Err("no leader is known for 11 s".to_owned());
        assert_eq!(lost(Some(LEADER_LOSS_MAX + SECOND)), expected);
        assert_eq!(lost(None), Err("no leader is known".to_owned()));
    }

    #[test]
    fn a_replica_may_be_ten_thousand_entries_behind() {
        let behind = |behind| ready(&Seen { behind, ..WELL });
        assert_eq!(behind(10_000), Ok(()));
        assert_eq!(behind(10_001), Err("it is 10001 entries behind".to_owned()));
    }
}
