//! The state of a captured table, and [`Pacer`], which decides when its backfill takes a step. This
//! module performs no I/O.
//!
//! A step forms a batch of the table's old rows, which ordinary rounds then send. The database refuses
//! a step while the stream lacks a batch, so any pusher may try one at any time.

use std::time::Duration;

use pyramid_protocol::outbox::{CAPTURE_BROKEN, CAPTURE_GUIDE, REPAIR_NEEDED};
use pyramid_telemetry::commands::Command;
use tokio::time::Instant;

use crate::batch;
use crate::duty::Role;
use crate::problem::Problem;

/// The delay after a step that had to wait for live changes, a lock or the Writer's archive.
const BUSY_DELAY: Duration = Duration::from_millis(100);
/// The delay between two attempts while the backfill cannot continue.
const BLOCKED_DELAY: Duration = Duration::from_secs(1);
/// A cycle ends after this time, even if the cursor has not reached its batch, which may be discarded.
const CYCLE_TIME_MAX: Duration = Duration::from_secs(2);
/// The longest rest after a cycle. It is below `TAKEOVER_DELAY`, or a standby would step in.
const REST_MAX: Duration = Duration::from_secs(4);
/// A standby takes a step if the cursor has not moved for this long.
const TAKEOVER_DELAY: Duration = Duration::from_secs(5);
const SHARE_MIN: f64 = 0.01;

/// The states of `pyramid_outbox_capture_state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CaptureState {
    Live,
    Backfilling,
    Paused,
    /// No record can hold the backfill's next row.
    Stuck,
    NeedsRepair,
    Broken,
}

impl std::str::FromStr for CaptureState {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        match text {
            "live" => Ok(Self::Live),
            "backfilling" => Ok(Self::Backfilling),
            "paused" => Ok(Self::Paused),
            "stuck" => Ok(Self::Stuck),
            "needs repair" => Ok(Self::NeedsRepair),
            "broken" => Ok(Self::Broken),
            _ => Err(()),
        }
    }
}

impl CaptureState {
    /// Returns the error of a state that lasts until a person acts. `cause` is the database's text.
    pub(crate) fn problem(self, stream: &str, cause: &str) -> Option<Problem> {
        let (reason, summary) = match self {
            Self::Live | Self::Backfilling | Self::Paused => return None,
            Self::Stuck => (CAPTURE_BROKEN, "the backfill has stopped"),
            Self::Broken => (CAPTURE_BROKEN, "the capture cannot follow its table"),
            Self::NeedsRepair => (
                REPAIR_NEEDED,
                "until you run command 1, the stream may differ from its captured table",
            ),
        };
        let message = format!("{summary}, because {cause}; see {CAPTURE_GUIDE}#if-a-capture-fails");
        let repair =
            (self == Self::NeedsRepair).then(|| Command::new("outbox repair", stream).line());
        Some(Problem::new(reason, message).with_commands(repair))
    }
}

/// What a poll has found about the capture of a stream.
#[derive(Clone, Debug)]
pub(crate) struct Capture {
    pub(crate) state: CaptureState,
    pub(crate) problem: Option<Problem>,
}

/// The result of `pyramid_outbox_backfill`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Step {
    /// The number of the chain's last batch, unless the step had to wait.
    pub(crate) last_number: Option<u64>,
    pub(crate) row_count: usize,
    pub(crate) bytes: usize,
    /// The part of the time that the backfill may use.
    pub(crate) share: f64,
}

/// The time from the start of a step until the stream has its batches.
#[derive(Clone, Copy, Debug)]
struct Cycle {
    started_at: Instant,
    last_number: u64,
    share: f64,
}

/// Lets a backfill rest after each cycle, for so long that the cycles take only their share of the time.
#[derive(Debug)]
pub(crate) struct Pacer {
    due_at: Instant,
    cycle: Option<Cycle>,
    /// Whether this pusher sends the stream, and the backfill has rows left.
    is_running: bool,
    /// For a standby: the cursor's number, and since when the backfill has not moved the cursor.
    stall: Option<(Option<u64>, Instant)>,
}

impl Pacer {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            due_at: now,
            cycle: None,
            is_running: false,
            stall: None,
        }
    }

    /// Returns whether to take a step. A step in a state with an error publishes nothing, but lets the
    /// database remember that error, or find that it has ended.
    pub(crate) fn is_due(
        &mut self,
        state: Option<CaptureState>,
        role: Role,
        cursor: &str,
        now: Instant,
    ) -> bool {
        self.is_running = state == Some(CaptureState::Backfilling) && role == Role::Sender;
        if state.is_none_or(|it| it == CaptureState::Live) {
            self.cycle = None;
            self.stall = None;
            return false;
        }
        let number = batch::number(cursor);
        let has_ended = |it: &mut Cycle| {
            number.unwrap_or(0) >= it.last_number || now - it.started_at >= CYCLE_TIME_MAX
        };
        if let Some(cycle) = self.cycle.take_if(has_ended) {
            let factor = 1.0 / cycle.share.clamp(SHARE_MIN, 1.0) - 1.0;
            self.due_at = now + (now - cycle.started_at).mul_f64(factor).min(REST_MAX);
        }
        let stall = self.stall.filter(|(before, _)| *before == number);
        let (_, since) = *self.stall.insert(stall.unwrap_or((number, now)));
        let is_own = role == Role::Sender || now - since >= TAKEOVER_DELAY;
        is_own && self.cycle.is_none() && now >= self.due_at
    }

    /// Records a step, which is `None` if it has failed.
    pub(crate) fn step_ended(&mut self, step: Option<Step>, started_at: Instant, now: Instant) {
        self.stall = None;
        self.cycle = step.and_then(|it| {
            Some(Cycle {
                started_at,
                last_number: it.last_number?,
                share: it.share,
            })
        });
        self.due_at = match (self.cycle, step) {
            (Some(_), _) => now,
            (None, Some(_)) if self.is_running => now + BUSY_DELAY,
            (None, _) => now + BLOCKED_DELAY,
        };
    }

    /// Shortens a wait for live changes, so that it ends when the next step is due.
    pub(crate) fn limit_wait(&self, wait: Duration, now: Instant) -> Duration {
        if self.is_running {
            wait.min(self.due_at.saturating_duration_since(now))
        } else {
            wait
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const RUNNING: Option<CaptureState> = Some(CaptureState::Backfilling);

    fn cursor(number: u64) -> String {
        format!("{number}:00000000-0000-0000-0000-000000000000")
    }

    #[test]
    fn cycles_take_their_share_of_the_time() {
        for (share, rest) in [(1.0, 0), (0.5, 40), (0.125, 280)] {
            let start = Instant::now();
            let mut pacer = Pacer::new(start);
            assert!(pacer.is_due(RUNNING, Role::Sender, &cursor(4), start));
            let step = Step {
                last_number: Some(6),
                share,
                ..Step::default()
            };
            pacer.step_ended(Some(step), start, start + 10 * MS);
            assert!(!pacer.is_due(RUNNING, Role::Sender, &cursor(5), start + 20 * MS));
            let sent_at = start + 40 * MS;
            let is_due = pacer.is_due(RUNNING, Role::Sender, &cursor(6), sent_at);
            assert_eq!(is_due, rest == 0);
            assert_eq!(pacer.limit_wait(500 * MS, sent_at), rest * MS);
            assert!(pacer.is_due(RUNNING, Role::Sender, &cursor(6), sent_at + rest * MS));
        }
    }

    #[test]
    fn stream_without_a_backfill_takes_no_step() {
        let now = Instant::now();
        let mut pacer = Pacer::new(now);
        for state in [None, Some(CaptureState::Live)] {
            assert!(!pacer.is_due(state, Role::Sender, "", now));
            assert_eq!(pacer.limit_wait(500 * MS, now), 500 * MS);
        }
    }

    #[test]
    fn standby_steps_in_only_after_a_stall() {
        let start = Instant::now();
        let mut pacer = Pacer::new(start);
        for (ms, number, expected) in [
            (0, 1, false),
            (5000, 2, false),
            (9999, 2, false),
            (10_000, 2, true),
        ] {
            let is_due = pacer.is_due(RUNNING, Role::Standby, &cursor(number), start + ms * MS);
            assert_eq!(is_due, expected, "{ms}");
        }
    }

    #[test]
    fn step_that_waits_or_fails_is_not_repeated_at_once() {
        for (state, step, delay) in [
            (RUNNING, Some(Step::default()), BUSY_DELAY),
            (RUNNING, None, BLOCKED_DELAY),
            (
                Some(CaptureState::Paused),
                Some(Step::default()),
                BLOCKED_DELAY,
            ),
        ] {
            let now = Instant::now();
            let mut pacer = Pacer::new(now);
            assert!(pacer.is_due(state, Role::Sender, "", now));
            pacer.step_ended(step, now, now);
            assert!(!pacer.is_due(state, Role::Sender, "", now + delay - MS));
            assert!(pacer.is_due(state, Role::Sender, "", now + delay));
        }
    }
}
