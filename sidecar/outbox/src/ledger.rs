//! [`Ledger`]: how far a database has applied the erasures of one stream. This module performs no I/O.
//!
//! The ledger is the column `erasures` of `pyramid_outbox_streams`. Each text in it names a stream's
//! newest erasure, as the Writer spells it. An erasure passes three stages: a *check* of the unsent rows,
//! which the stream waits for, a *sweep* of the sent rows, and the end of all doubts about withheld rows.

use pyramid_protocol::outbox::{ErasureAck, NO_ERASURE, parse_erasure};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Ledger {
    /// The stream whose erasures these are, as `CLUSTER_ID/STREAM_ID`.
    pub(crate) target: Option<String>,
    /// The Writer's epoch at the last check.
    pub(crate) epoch: u64,
    pub(crate) checked: Option<String>,
    pub(crate) swept: Option<String>,
    pub(crate) completed: Option<String>,
    /// Whether an erasure that is not completed has selected offsets. No key then shows which withheld
    /// rows are copies, so all of them are in doubt.
    pub(crate) has_ranges: bool,
    /// The check that has started. Any pusher can finish it.
    pub(crate) check: Option<Check>,
    /// A random text of the sweep that has started last. A sweep that misses its text has been replaced,
    /// or the database has gone back.
    pub(crate) sweep: Option<String>,
}

/// A check of the unsent rows against the erasures from `after`, exclusive, to `newest`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Check {
    pub(crate) after: String,
    pub(crate) newest: String,
    pub(crate) epoch: u64,
    /// A waiting row with a higher id was committed after the erasures.
    pub(crate) last_id: i64,
    /// Whether the check has started so soon after the erasures that all other rows count as older.
    pub(crate) is_witnessed: bool,
}

fn or_none(erasure: Option<&String>) -> &str {
    erasure.map_or(NO_ERASURE, String::as_str)
}

/// Returns the number of an erasure among those of its stream, or 0.
pub(crate) fn number_of(erasure: &str) -> u64 {
    parse_erasure(erasure).map_or(0, |(number, _)| number)
}

impl Ledger {
    pub(crate) fn is_for(&self, target: &str) -> bool {
        self.target.as_deref() == Some(target)
    }

    pub(crate) fn checked(&self) -> &str {
        or_none(self.checked.as_ref())
    }

    pub(crate) fn swept(&self) -> &str {
        or_none(self.swept.as_ref())
    }

    /// Returns the erasure after which a check in this epoch must start. A recovery can turn the rows
    /// that no sweep has seen yet into unsent rows.
    pub(crate) fn checked_in(&self, epoch: u64) -> &str {
        if epoch == self.epoch {
            self.checked()
        } else {
            self.swept()
        }
    }

    /// Returns whether `pyramid_outbox_is_erasing` keeps the rows from being sent. `newest` is empty if
    /// the Writer is too old for checks.
    pub(crate) fn needs_check(&self, newest: &str, target: &str, epoch: u64) -> bool {
        let is_current =
            self.is_for(target) && self.checked() == newest && self.checked_in(epoch) == newest;
        !newest.is_empty() && (self.check.is_some() || (newest != NO_ERASURE && !is_current))
    }

    /// Returns the value that the cursor of acknowledgements must get, unless it has that value.
    pub(crate) fn new_ack(&self, target: &str, stream_id: u64, stored: &str) -> Option<String> {
        let stages = [&self.checked, &self.swept, &self.completed];
        let [checked, swept, completed] =
            stages.map(|it| or_none(it.as_ref().filter(|_| self.is_for(target))));
        let ack = ErasureAck {
            stream_id,
            checked,
            swept,
            completed,
        };
        let is_needless = stored.is_empty() && checked == NO_ERASURE;
        (!is_needless && ErasureAck::parse(stored) != Some(ack)).then(|| ack.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ledger(checked: &str, swept: &str) -> Ledger {
        Ledger {
            target: Some("a/7".to_owned()),
            epoch: 5,
            checked: Some(checked.to_owned()),
            swept: Some(swept.to_owned()),
            ..Ledger::default()
        }
    }

    #[test]
    fn check_is_needed_for_any_other_erasure_or_history() {
        for (ledger, newest, target, epoch, is_needed) in [
            (Ledger::default(), "", "a/7", 5, false),
            (Ledger::default(), "0:0", "a/7", 5, false),
            (Ledger::default(), "1:9", "a/7", 5, true),
            (ledger("2:20", "1:9"), "2:20", "a/7", 5, false),
            (ledger("2:20", "1:9"), "3:30", "a/7", 5, true),
            (ledger("2:20", "1:9"), "2:20", "a/8", 5, true),
            (ledger("2:20", "1:9"), "2:20", "a/7", 6, true),
            (ledger("2:20", "2:20"), "2:20", "a/7", 6, false),
            (ledger("2:20", "1:9"), "1:9", "a/7", 6, true),
        ] {
            let found = ledger.needs_check(newest, target, epoch);
            assert_eq!(found, is_needed, "{ledger:?} {newest} {target} {epoch}");
        }
    }

    #[test]
    fn ack_follows_the_database_also_backwards() {
        let ack = "7 2:20 1:9 0:0";
        let current = ledger("2:20", "1:9");
        assert_eq!(current.new_ack("a/7", 7, "").as_deref(), Some(ack));
        assert_eq!(current.new_ack("a/7", 7, ack), None);
        assert_eq!(current.new_ack("a/8", 8, ""), None);
        let restored = Ledger::default().new_ack("a/7", 7, ack);
        assert_eq!(restored.as_deref(), Some("7 0:0 0:0 0:0"));
    }
}
