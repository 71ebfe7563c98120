//! [`Scheduler`]: decides when the sender of a stream runs a round or deletes expired rows. This
//! module performs no I/O.
//!
//! For each stream, the database names one pusher, which waits for rows and acts on every poll. The
//! other pushers stand by, and act only if work remains undone. The roles only divide the work: it is
//! safe for any number of pushers to run rounds at once.

use std::time::Duration;

use tokio::time::Instant;

use crate::ledger::Ledger;
use crate::round::Outcome;

/// A standby takes over if work has waited this long, which it notices at its second poll.
const TAKEOVER_DELAY: Duration = Duration::from_millis(1500);
/// The same delay for expiry. It is longer, because batches normally wait a few seconds for the
/// Writer's archive.
const EXPIRY_TAKEOVER_DELAY: Duration = Duration::from_secs(10);
/// A round waits this long for rows. The sender then checks again whether the stream is paused.
const ROUND_WAIT: Duration = Duration::from_millis(500);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Role {
    /// The database names this pusher, or no pusher.
    #[default]
    Sender,
    Standby,
}

/// What a poll has found for one stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TableState {
    pub(crate) role: Role,
    /// The time of the named pusher's last claim. That pusher renews its claim while it searches
    /// the stream, to show that it is alive.
    pub(crate) claimed_at: Option<String>,
    pub(crate) last_batch: Option<String>,
    /// Whether the chain's last batch is its start, so that a stream without the cursor lacks no
    /// batch.
    pub(crate) is_at_start: bool,
    pub(crate) has_waiting_rows: bool,
    /// Whether a round would raise the bound of the scans.
    pub(crate) needs_bound: bool,
    /// Whether a batch is not known to be archived, or has passed its retention.
    pub(crate) needs_expiry: bool,
    /// Whether a withheld row keeps all later rows from being sent.
    pub(crate) is_stopped: bool,
    pub(crate) erasures: Box<Ledger>,
}

/// Returns whether the database may have rows that a stream with this cursor lacks, or the stream
/// may have batches that the database lacks.
pub(crate) fn has_work(cursor: &str, table: &TableState) -> bool {
    let is_sent =
        table.last_batch.as_deref() == Some(cursor) || (cursor.is_empty() && table.is_at_start);
    table.has_waiting_rows || !is_sent
}

/// How the sender's last round has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
enum LastRound {
    None,
    /// The round has ended at this time. Only a poll that starts later shows whether work remains.
    Ended(Outcome, Instant),
    /// The round has failed at this value of the cursor.
    Failed(String),
}

/// A period in which work was pending, but no pusher has moved the cursor or renewed its claim.
#[derive(Debug)]
struct Stall {
    cursor: String,
    claimed_at: Option<String>,
    since: Instant,
}

impl Stall {
    /// Starts, continues or ends `stall`, and returns for how long it has lasted.
    fn observe(
        stall: &mut Option<Self>,
        is_undone: bool,
        cursor: &str,
        table: &TableState,
        polled_at: Instant,
    ) -> Duration {
        let is_same = |it: &Self| it.cursor == cursor && it.claimed_at == table.claimed_at;
        *stall = is_undone.then(|| {
            stall.take().filter(is_same).unwrap_or_else(|| Self {
                cursor: cursor.to_owned(),
                claimed_at: table.claimed_at.clone(),
                since: polled_at,
            })
        });
        let since = stall.as_ref().map_or(polled_at, |it| it.since);
        polled_at.saturating_duration_since(since)
    }
}

#[derive(Debug)]
pub(crate) struct Scheduler {
    last_round: LastRound,
    sending_stall: Option<Stall>,
    expiry_stall: Option<Stall>,
    expiry_due_at: Instant,
    has_more_to_expire: bool,
}

impl Scheduler {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            last_round: LastRound::None,
            sending_stall: None,
            expiry_stall: None,
            expiry_due_at: now,
            has_more_to_expire: false,
        }
    }

    /// Returns whether to run a round, given a poll that has started at `polled_at`.
    pub(crate) fn needs_round(
        &mut self,
        cursor: &str,
        table: &TableState,
        polled_at: Instant,
    ) -> bool {
        let has_work = has_work(cursor, table);
        let is_undone = has_work || table.needs_bound;
        let stalled = Stall::observe(&mut self.sending_stall, is_undone, cursor, table, polled_at);
        match &self.last_round {
            LastRound::Ended(Outcome::Sent { has_more: true }, _) => true,
            LastRound::Ended(_, ended_at) if polled_at < *ended_at => false,
            // Even a standby retries a failed round, so that the error stays in this Pod's status
            // until some Pod has moved the cursor.
            LastRound::Failed(failed_at) if has_work && failed_at == cursor => true,
            LastRound::None | LastRound::Ended(..) | LastRound::Failed(_) => match table.role {
                Role::Sender => is_undone,
                Role::Standby => stalled >= TAKEOVER_DELAY,
            },
        }
    }

    /// Returns for how long a round may wait for rows, if no poll calls for a round. After a failure,
    /// the next batch may exist already, which only a poll shows.
    pub(crate) fn round_wait(&self, role: Role) -> Option<Duration> {
        let is_steady = match self.last_round {
            LastRound::None | LastRound::Ended(Outcome::Idle | Outcome::Sent { .. }, _) => true,
            LastRound::Ended(Outcome::Overtaken, _) | LastRound::Failed(_) => false,
        };
        let wait = if self.has_more_to_expire {
            Duration::ZERO
        } else {
            ROUND_WAIT
        };
        (is_steady && role == Role::Sender).then_some(wait)
    }

    pub(crate) fn round_ended(&mut self, outcome: Outcome, now: Instant) {
        self.last_round = LastRound::Ended(outcome, now);
        self.sending_stall = None;
    }

    pub(crate) fn round_failed(&mut self, cursor: String) {
        self.last_round = LastRound::Failed(cursor);
    }

    /// Returns whether to delete old rows.
    pub(crate) fn needs_expiry(&mut self, cursor: &str, table: &TableState, now: Instant) -> bool {
        let is_undone = table.needs_expiry;
        let stalled = Stall::observe(&mut self.expiry_stall, is_undone, cursor, table, now);
        self.has_more_to_expire = false;
        let is_own = table.role == Role::Sender || stalled >= EXPIRY_TAKEOVER_DELAY;
        is_undone && is_own && now >= self.expiry_due_at
    }

    pub(crate) fn expiry_ended(&mut self, has_more: bool, now: Instant) {
        self.has_more_to_expire = has_more;
        if !has_more {
            self.expiry_due_at = now + EXPIRY_INTERVAL;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A [`Scheduler`] with a clock in milliseconds.
    struct Timeline(Scheduler, Instant);

    impl Timeline {
        fn new() -> Self {
            let start = Instant::now();
            Self(Scheduler::new(start), start)
        }

        fn at(&self, ms: u64) -> Instant {
            self.1 + Duration::from_millis(ms)
        }

        fn needs_round(&mut self, ms: u64, cursor: &str, table: &TableState) -> bool {
            self.0.needs_round(cursor, table, self.at(ms))
        }

        fn needs_expiry(&mut self, ms: u64, cursor: &str, table: &TableState) -> bool {
            self.0.needs_expiry(cursor, table, self.at(ms))
        }
    }

    fn table(role: Role, has_waiting_rows: bool) -> TableState {
        TableState {
            role,
            last_batch: Some("1:a".to_owned()),
            has_waiting_rows,
            ..TableState::default()
        }
    }

    #[test]
    fn any_difference_from_the_stream_is_work() {
        let idle = table(Role::Sender, false);
        let at_start = TableState {
            is_at_start: true,
            ..idle.clone()
        };
        for (cursor, table, expected) in [
            ("1:a", &idle, false),
            ("1:a", &table(Role::Sender, true), true),
            ("0:a", &idle, true),
            ("2:a", &idle, true),
            ("", &idle, true),
            ("", &at_start, false),
            ("2:a", &at_start, true),
        ] {
            let needs_round = Timeline::new().needs_round(0, cursor, table);
            assert_eq!(needs_round, expected, "{cursor} {table:?}");
        }
    }

    #[test]
    fn sender_waits_for_a_new_poll_unless_rows_remain() {
        let waiting = table(Role::Sender, true);
        let mut timeline = Timeline::new();
        for (has_more, polled_ms, expected) in
            [(false, 9, false), (false, 10, true), (true, 9, true)]
        {
            let ended_at = timeline.at(10);
            timeline.0.round_ended(Outcome::Sent { has_more }, ended_at);
            assert_eq!(timeline.needs_round(polled_ms, "1:a", &waiting), expected);
        }
    }

    #[test]
    fn standby_takes_over_only_after_work_has_stalled() {
        let waiting = table(Role::Standby, true);
        let renewed = TableState {
            claimed_at: Some("later".to_owned()),
            ..waiting.clone()
        };
        let mut timeline = Timeline::new();
        for (ms, cursor, table, expected) in [
            (0, "1:a", &waiting, false),
            (2000, "2:a", &waiting, false),
            (4000, "2:a", &renewed, false),
            (6000, "1:a", &table(Role::Standby, false), false),
            (8000, "1:a", &waiting, false),
            (9499, "1:a", &waiting, false),
            (9500, "1:a", &waiting, true),
        ] {
            assert_eq!(timeline.needs_round(ms, cursor, table), expected, "{ms}");
        }
    }

    #[test]
    fn failed_standby_retries_until_the_cursor_moves() {
        let waiting = table(Role::Standby, true);
        let mut timeline = Timeline::new();
        timeline.0.round_failed("1:a".to_owned());
        assert!(timeline.needs_round(0, "1:a", &waiting));
        assert!(!timeline.needs_round(100, "2:a", &waiting));
    }

    #[test]
    fn standby_leaves_old_rows_to_a_working_sender() {
        let expiring = |role| TableState {
            needs_expiry: true,
            ..table(role, false)
        };
        let mut timeline = Timeline::new();
        for (ms, cursor, expected) in [
            (0, "1:a", false),
            (10_000, "2:a", false),
            (19_999, "2:a", false),
            (20_000, "2:a", true),
        ] {
            let needs_expiry = timeline.needs_expiry(ms, cursor, &expiring(Role::Standby));
            assert_eq!(needs_expiry, expected, "{ms}");
        }

        let mut timeline = Timeline::new();
        for (has_more, ms, expected) in [(true, 0, true), (false, 1999, false), (false, 2000, true)]
        {
            let start = timeline.at(0);
            timeline.0.expiry_ended(has_more, start);
            let needs_expiry = timeline.needs_expiry(ms, "1:a", &expiring(Role::Sender));
            assert_eq!(needs_expiry, expected, "{ms}");
        }
    }
}
