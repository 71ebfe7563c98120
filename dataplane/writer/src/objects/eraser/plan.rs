//! Decides the next step of a stream's erasure. This module does no I/O.

use std::ops::Range;

use pyramid_protocol::pb::stored::v1::ErasurePass;
use pyramid_state::{ErasureScan, Stream};

use crate::objects::archive::window;
use crate::objects::context::erasure_status::ErasureStatus;
use crate::objects::context::handle::has_elapsed;
use crate::objects::settings::ShipperSettings;

/// A step ends once it has read this many chunks, or this many stored bytes.
pub(super) const STEP_CHUNKS_MAX: usize = 64;
const STEP_BYTES_MAX: u64 = 64 << 20;

/// What a step may still read.
pub(super) struct StepBudget {
    chunks: usize,
    bytes: u64,
}

impl StepBudget {
    pub(super) fn new(chunks: usize) -> Self {
        Self {
            chunks,
            bytes: STEP_BYTES_MAX,
        }
    }

    /// Charges a chunk, or returns `false` if it must wait for the next step.
    pub(super) fn admit(&mut self, len_bytes: u64) -> bool {
        let is_admitted = self.chunks > 0 && self.bytes > 0;
        self.chunks = self.chunks.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(len_bytes);
        is_admitted
    }
}

/// What the leader knows besides the stream.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Observation {
    pub(super) running_ms: u64,
    pub(super) is_drained: bool,
    pub(super) is_log_full: bool,
    pub(super) is_on_hold: bool,
    /// Whether an abandoned history is kept, once the pruner has searched for one.
    pub(super) has_abandoned: Option<bool>,
    /// The newest index that no snapshot and no archive object predates, if it is known.
    pub(super) barrier: Option<u64>,
    /// A member that may store entries from before the end of the scan.
    pub(super) storing_member: Option<u64>,
    /// Such a member that is unreachable.
    pub(super) absent_member: Option<u64>,
    /// Whether the stream's last step was [`Step::Complete`].
    pub(super) was_completing: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Wait(ErasureStatus),
    Start,
    /// Seals the records below this offset, and waits for their chunks.
    Ship(u64),
    /// Searches the first chunks at these offsets. The range is empty if the index has none left.
    Scan(Range<u64>),
    Complete,
    DropRules,
}

impl Step {
    pub(super) fn status(&self) -> ErasureStatus {
        match self {
            Self::Wait(status) => status.clone(),
            Self::Start | Self::Ship(_) | Self::Scan(_) => ErasureStatus::Scanning,
            Self::Complete | Self::DropRules => ErasureStatus::Deleting,
        }
    }
}

/// Returns `None` unless the stream needs the eraser.
pub(super) fn next_step(
    stream: &Stream,
    observed: &Observation,
    settings: &ShipperSettings,
) -> Option<Step> {
    let erasures = stream.erasures.as_ref().filter(|_| stream.needs_eraser())?;
    // A drained Writer changes no object, so that a copy of them is complete.
    if observed.is_drained {
        return Some(Step::Wait(ErasureStatus::Drained));
    }
    // The commands use log space and free none.
    if observed.is_log_full {
        return Some(Step::Wait(ErasureStatus::LogFull));
    }
    if stream.has_obsolete_rules() {
        return Some(Step::DropRules);
    }
    let is_due =
        |since_ms| has_elapsed(since_ms, observed.running_ms, window::pass_delay(settings));
    let scanning = match &erasures.scan {
        Some(scan) => Some(next_scan(stream, scan)),
        None => erasures
            .waiting_since_ms
            .is_some_and(is_due)
            .then_some(Step::Start),
    };
    let oldest = erasures.scanned.first();
    let completing = oldest.map(|pass| next_completion(pass, observed, settings));
    // The two take turns, so that neither a long scan nor a blocked listing stops the other.
    let step = if completing == Some(Step::Complete) && !observed.was_completing {
        completing
    } else {
        scanning.or(completing)
    };
    Some(step.unwrap_or(Step::Wait(ErasureStatus::Queued)))
}

fn next_completion(pass: &ErasurePass, observed: &Observation, settings: &ShipperSettings) -> Step {
    let has_left_window = observed.barrier >= Some(pass.scanned_index)
        && has_elapsed(pass.scanned_ms, observed.running_ms, settings.delete_wait);
    // The causes that need a person come before those that only need time.
    let causes = [
        (observed.has_abandoned == Some(true)).then_some(ErasureStatus::Abandoned),
        observed.absent_member.map(ErasureStatus::Replica),
        observed.is_on_hold.then_some(ErasureStatus::OnHold),
        (!has_left_window).then_some(ErasureStatus::RecoveryWindow),
        observed.storing_member.map(ErasureStatus::Replica),
        observed
            .has_abandoned
            .is_none()
            .then_some(ErasureStatus::Deleting),
    ];
    let cause = causes.into_iter().flatten().next();
    cause.map_or(Step::Complete, Step::Wait)
}

fn next_scan(stream: &Stream, scan: &ErasureScan) -> Step {
    // The oldest chunk may have erased records below the first offset.
    let start = stream.index_start().get();
    let end = scan.end();
    match scan.unscanned_within(&(start..end)) {
        Some(offsets) if offsets.start >= stream.shipped.get() => Step::Ship(end),
        offsets => Step::Scan(offsets.unwrap_or(end..end)),
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::stored::v1::command::Command;
    use pyramid_protocol::pb::stored::v1::{Erase, ErasureScanned, StartErasurePass};
    use pyramid_state::fixture::{ORDERS, TestLog, commit, key_stored, seal, trim};

    use super::ErasureStatus::{
        Abandoned, Deleting, Drained, LogFull, OnHold, Queued, RecoveryWindow, Replica,
    };
    use super::*;
    use crate::objects::settings::TEST_SETTINGS;

    const START: Command = Command::StartErasurePass(StartErasurePass { stream_id: ORDERS });

    fn erase(key: u8) -> Command {
        Command::Erase(Erase {
            stream_id: ORDERS,
            next_offset: 3,
            key_digests: vec![vec![key; 16].into()],
            ..Default::default()
        })
    }

    /// Returns a log in which a key was erased from three unshipped records at the running time 0.
    fn requested() -> TestLog {
        let mut log = TestLog::with_orders(3);
        log.command(erase(1));
        log
    }

    fn ship(log: &mut TestLog) {
        log.command(key_stored(ORDERS, 1));
        let intent = log.next_id().index;
        log.command(seal(ORDERS, 0, 3));
        log.command(Command::ChunkCommitted(commit(intent, 0, 3, (0, 1))));
    }

    fn step_at(log: &TestLog, running_ms: u64) -> Step {
        let observed = Observation {
            running_ms,
            ..Observation::default()
        };
        next_step(log.orders(), &observed, &TEST_SETTINGS).unwrap()
    }

    #[test]
    fn step_ends_at_either_limit_but_reads_one_chunk() {
        let admitted = |len_bytes| {
            let mut budget = StepBudget::new(STEP_CHUNKS_MAX);
            (0..100).filter(|_| budget.admit(len_bytes)).count()
        };
        let lens = [0, STEP_BYTES_MAX - 1, STEP_BYTES_MAX, u64::MAX];
        assert_eq!(lens.map(admitted), [STEP_CHUNKS_MAX, 2, 1, 1]);
    }

    #[test]
    fn pass_starts_after_a_tenth_of_the_window() {
        let steps = [999, 1_000].map(|ms| step_at(&requested(), ms));
        assert_eq!(steps, [Step::Wait(Queued), Step::Start]);
    }

    #[test]
    fn scan_covers_unshipped_and_trimmed_records() {
        let mut log = requested();
        log.command(START);
        assert_eq!(step_at(&log, 0), Step::Ship(3));
        ship(&mut log);
        for (first, from) in [(2, 0), (3, 3)] {
            log.command(trim(ORDERS, first));
            assert_eq!(step_at(&log, 0), Step::Scan(from..3));
        }
    }

    #[test]
    fn each_cause_delays_the_completion() {
        let mut log = requested();
        log.command(START);
        ship(&mut log);
        let index = log.next_id().index;
        log.command(Command::ErasureScanned(ErasureScanned {
            stream_id: ORDERS,
            revision: 1,
            next_offset: 3,
        }));
        let step = |change: &dyn Fn(&mut Observation)| {
            let mut observed = Observation {
                running_ms: 6_000,
                has_abandoned: Some(false),
                barrier: Some(index),
                ..Observation::default()
            };
            change(&mut observed);
            next_step(log.orders(), &observed, &TEST_SETTINGS).unwrap()
        };
        assert_eq!(step(&|_| {}), Step::Complete);
        for (step, cause) in [
            (step(&|it| it.running_ms -= 1), RecoveryWindow),
            (step(&|it| it.barrier = Some(index - 1)), RecoveryWindow),
            (step(&|it| it.barrier = None), RecoveryWindow),
            (step(&|it| it.is_drained = true), Drained),
            (step(&|it| it.is_log_full = true), LogFull),
            (step(&|it| it.is_on_hold = true), OnHold),
            (step(&|it| it.has_abandoned = Some(true)), Abandoned),
            (step(&|it| it.has_abandoned = None), Deleting),
            (step(&|it| it.storing_member = Some(2)), Replica(2)),
        ] {
            assert_eq!(step, Step::Wait(cause));
        }
        let early = step(&|it| {
            it.barrier = None;
            it.absent_member = Some(3);
        });
        assert_eq!(early, Step::Wait(Replica(3)));
    }

    #[test]
    fn next_pass_scans_while_the_previous_one_waits_or_lists() {
        let mut log = requested();
        log.command(START);
        ship(&mut log);
        log.command(Command::ErasureScanned(ErasureScanned {
            stream_id: ORDERS,
            revision: 1,
            next_offset: 3,
        }));
        log.command(erase(2));
        let steps = [999, 1_000].map(|ms| step_at(&log, ms));
        assert_eq!(steps, [Step::Wait(RecoveryWindow), Step::Start]);
        log.command(START);
        let steps = [false, true].map(|was_completing| {
            let observed = Observation {
                running_ms: 6_000,
                has_abandoned: Some(false),
                barrier: Some(u64::MAX),
                was_completing,
                ..Observation::default()
            };
            next_step(log.orders(), &observed, &TEST_SETTINGS).unwrap()
        });
        assert_eq!(steps, [Step::Complete, Step::Scan(0..3)]);
    }
}
