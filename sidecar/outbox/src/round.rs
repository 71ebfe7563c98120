//! [`Round`]: the steps from a stream's cursor to the append of the next batch. This module performs
//! no I/O.
//!
//! A crash, a lost response and a recovery of the Writer all need the same: send the batch after the
//! cursor. If the database does not know the cursor, it has lost commits. The round then reads ever
//! longer tails of the stream, and copies their batches back. Each step leaves a valid chain, so a
//! round can end at any point, and any number can run at once.
//!
//! A batch that has lost rows must be formed again. A sender with a stale cursor must not do that, so
//! the cursor first moves to `BASE discards NAME`. Any sender that finds this value discards the
//! batch, and moves the cursor back to `BASE`.

#[cfg(test)]
mod tests;

use std::ops::Range;

use pyramid_protocol::pb::v1::Cursor;

use crate::batch::{self, PendingBatch, SentBatch};
use crate::status::Problem;

/// The reason of a round that has not found the cursor's batch.
pub(crate) const CURSOR_UNKNOWN: &str = "CURSOR_UNKNOWN";

const DESTINATION_CHANGED: &str = "DESTINATION_CHANGED";

/// The middle of a cursor's value while a batch is being discarded.
const DISCARDS: &str = " discards ";

/// What to do next. If it fails, the round is over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Read the cursor, and report [`Event::Cursor`].
    ReadCursor,
    /// Ask the database what follows this value of the cursor, and report [`Event::Successor`].
    FindSuccessor(String),
    /// Append the batch if the cursor has this value, and report [`Event::Appended`] or
    /// [`Event::Overtaken`].
    Append(String, PendingBatch),
    /// Move the cursor from the first value to the second, and report as for [`Action::Append`].
    MoveCursor(String, String),
    /// Remove this batch and the later ones from the database, and report [`Event::Discarded`].
    Discard(String),
    /// Look for records of this batch's chain, and report [`Event::ChainFound`] or
    /// [`Event::ChainNotFound`]. Report [`Event::Overtaken`] if the cursor exists by now.
    FindChain(String),
    /// Report [`Event::Offsets`].
    ReadOffsets,
    /// Start to read at this offset, and continue as for [`Action::ReadBatch`].
    ReadFrom(u64),
    /// Report the next complete batch as [`Event::Batch`], or else [`Event::EndOfStream`].
    ReadBatch,
    /// Store the batch if the database knows its base, and report [`Event::Stored`].
    Store(SentBatch),
    Finish(Result<Outcome, Problem>),
}

/// The result of an [`Action`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// The value of the cursor, which is empty if it does not exist.
    Cursor(String),
    Successor(Successor),
    /// The cursor now has this value.
    Appended(String),
    /// The cursor has moved, or the batch has been replaced.
    Overtaken,
    Discarded,
    ChainFound,
    /// The stream has no records of the chain that starts with this batch.
    ChainNotFound(String),
    /// The offsets of the stream's records.
    Offsets(Range<u64>),
    Batch(SentBatch),
    EndOfStream,
    /// The batch with this name was offered to the database.
    Stored(String),
}

/// What the database has after a value of the cursor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Successor {
    /// The stream has all rows.
    Nothing,
    Batch(PendingBatch),
    /// The chain lacks the cursor's batch, and starts at this number.
    UnknownCursor {
        oldest: u64,
    },
    /// The cursor is missing, and the chain was started for this other stream or cursor.
    OtherDestination(String),
    /// The stream has no chain yet, and its cursor names a batch of this other stream.
    OtherStream(String),
    /// The next batch has lost rows or has grown.
    Changed {
        name: String,
        base: String,
    },
    /// The cursor is missing, but has existed. A recovery can cause that, and so can its removal.
    CursorVanished {
        first: String,
    },
}

/// The end of a round without an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The stream has all rows.
    Idle,
    /// This sender has moved the cursor to this value.
    Sent(String),
    /// Another sender is doing the work.
    Overtaken,
}

/// One attempt to append one batch. Its first event is [`Event::Cursor`], whose value may be stale.
#[derive(Debug)]
pub(crate) struct Round {
    cursor: String,
    search: Search,
}

/// The progress of the search for batches that the database has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Search {
    NotStarted,
    /// The last read started at `from`, in a stream with the offsets from `first` to `end`.
    Reading {
        first: u64,
        end: u64,
        from: u64,
    },
    /// The whole stream has been read, or must not be read again yet.
    Exhausted,
}

impl Round {
    /// Creates a round. Unless `may_search` is set, it does not read the stream's records.
    pub(crate) fn new(may_search: bool) -> Self {
        Self {
            cursor: String::new(),
            search: if may_search {
                Search::NotStarted
            } else {
                Search::Exhausted
            },
        }
    }

    pub(crate) fn step(&mut self, event: Event) -> Action {
        match event {
            Event::Cursor(value) => {
                self.cursor = value;
                match self.cursor.split_once(DISCARDS) {
                    Some((_, name)) => Action::Discard(name.to_owned()),
                    None => Action::FindSuccessor(self.cursor.clone()),
                }
            }
            Event::Successor(Successor::Changed { name, base }) => {
                Action::MoveCursor(self.cursor.clone(), format!("{base}{DISCARDS}{name}"))
            }
            Event::Discarded => {
                let base = self.cursor.split(DISCARDS).next().unwrap_or_default();
                Action::MoveCursor(self.cursor.clone(), base.to_owned())
            }
            Event::Successor(Successor::CursorVanished { first }) => {
                if self.search == Search::Exhausted {
                    Action::Finish(Err(cursor_removed()))
                } else {
                    Action::FindChain(first)
                }
            }
            Event::ChainFound => Action::Finish(Err(cursor_removed())),
            Event::ChainNotFound(first) => Action::MoveCursor(String::new(), first),
            Event::Successor(Successor::OtherStream(stream)) => {
                Action::Finish(Err(stream_renamed(&stream)))
            }
            Event::Successor(Successor::Nothing) => Action::Finish(Ok(Outcome::Idle)),
            Event::Successor(Successor::Batch(batch)) => Action::Append(self.cursor.clone(), batch),
            Event::Successor(Successor::UnknownCursor { oldest }) => self.search(oldest),
            Event::Successor(Successor::OtherDestination(destination)) => {
                Action::Finish(Err(destination_changed(&destination)))
            }
            Event::Appended(name) => Action::Finish(Ok(Outcome::Sent(name))),
            Event::Overtaken => Action::Finish(Ok(Outcome::Overtaken)),
            Event::Offsets(offsets) => {
                self.read_further_back(offsets.start, offsets.end, offsets.end)
            }
            Event::Batch(batch) => Action::Store(batch),
            Event::Stored(name) if name != self.cursor => Action::ReadBatch,
            Event::Stored(_) | Event::EndOfStream => Action::FindSuccessor(self.cursor.clone()),
        }
    }

    fn search(&mut self, oldest: u64) -> Action {
        let number = batch::number(&self.cursor);
        if self.cursor.is_empty() || number.is_some_and(|it| it < oldest) {
            return Action::Finish(Err(rows_expired(&self.cursor, oldest)));
        }
        // Only a batch after the oldest one can be copied back.
        if number.is_none_or(|it| it == oldest) {
            return Action::Finish(Err(cursor_unknown(&self.cursor)));
        }
        match self.search {
            Search::NotStarted => Action::ReadOffsets,
            // A batch is stored only after its base, so a read must start at or before the first lost one.
            Search::Reading { first, end, from } if from > first => {
                self.read_further_back(first, end, from)
            }
            // A recovery of the Writer may have removed the batch during the search.
            Search::Reading { .. } => {
                self.search = Search::Exhausted;
                Action::ReadCursor
            }
            Search::Exhausted => Action::Finish(Err(cursor_unknown(&self.cursor))),
        }
    }

    /// Doubles the distance from the end, so that all reads together are at most twice the last one.
    fn read_further_back(&mut self, first: u64, end: u64, last_from: u64) -> Action {
        let distance = end.saturating_sub(last_from).saturating_mul(2).max(1);
        let from = end.saturating_sub(distance).max(first);
        self.search = Search::Reading { first, end, from };
        Action::ReadFrom(from)
    }
}

/// Returns whether a round is needed, given what a poll has found in the database.
pub(crate) fn has_work(cursor: &str, last_batch: Option<&str>, has_waiting_rows: bool) -> bool {
    let is_sent = match last_batch {
        Some(name) => name == cursor || (cursor.is_empty() && batch::number(name) == Some(0)),
        None => cursor.is_empty(),
    };
    has_waiting_rows || !is_sent
}

/// Fails if another cursor is further along the same chain. The outbox's cursor has then been renamed,
/// and a restored backup has brought the old name back.
pub(crate) fn check_other_cursors(value: &str, cursors: &[Cursor]) -> Result<(), Problem> {
    let is_ahead = |other: &&Cursor| {
        batch::is_same_chain(value, &other.value)
            && batch::number(&other.value) > batch::number(value)
    };
    let Some(other) = cursors.iter().find(is_ahead) else {
        return Ok(());
    };
    let message = format!(
        "later rows were sent with the cursor \"{}\", and would be sent again; use that name in \
         pyramid_outbox_settings, or copy its value",
        other.name
    );
    Err(Problem::new(DESTINATION_CHANGED, message))
}

fn cursor_removed() -> Problem {
    let message = "cannot tell which rows were sent: the cursor is missing, but the stream has \
        records of this outbox; set the cursor to the first word of the last record's header \
        outbox-batch";
    Problem::new(CURSOR_UNKNOWN, message)
}

fn stream_renamed(old: &str) -> Problem {
    let message = format!(
        "the cursor belongs to the stream \"{old}\"; if this one replaces it, rename it in \
         pyramid_outbox_batches and then in pyramid_outbox, and otherwise remove the cursor"
    );
    Problem::new(DESTINATION_CHANGED, message)
}

fn cursor_unknown(cursor: &str) -> Problem {
    let message = format!(
        "cannot tell which rows were sent: the records up to batch {cursor} are gone or erased, or \
         came from another database; restore a newer backup, give each database its own cursor in \
         pyramid_outbox_settings, or set the stream's cursor"
    );
    Problem::new(CURSOR_UNKNOWN, message)
}

fn rows_expired(cursor: &str, oldest: u64) -> Problem {
    let cursor = if cursor.is_empty() { "missing" } else { cursor };
    let message = format!(
        "the rows after the cursor have expired: the cursor is {cursor}, and the oldest batch is \
         {oldest}; restore the stream, or set its cursor"
    );
    Problem::new("ROWS_EXPIRED", message)
}

fn destination_changed(destination: &str) -> Problem {
    let message = format!(
        "the rows were sent to the stream and cursor \"{destination}\", and would all be sent \
         again; use those names, or set the new cursor to the value of the old one"
    );
    Problem::new(DESTINATION_CHANGED, message)
}
