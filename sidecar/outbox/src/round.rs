//! [`Round`]: the steps from a stream's cursor to the append of the next batch. This module performs
//! no I/O.
//!
//! After a crash, a lost response or a recovery of the Writer, the next step is always the same:
//! send the batch after the cursor. If the database does not know the cursor's batch, the database
//! has lost commits. The round then searches the stream for the first lost batch, and copies the
//! lost batches back in groups. Each step leaves a valid chain, so a round can end at any point,
//! and any number of rounds can run at once.
//!
//! If rows of an unsent batch were deleted or have grown, the batch must be discarded and formed
//! again. A sender with a stale cursor could discard a batch that the stream already has. The
//! sender therefore first moves the cursor to `BASE discards NAME`, which fails if its cursor is
//! stale. Any sender that finds this value discards the batch, and moves the cursor back to `BASE`.

#[cfg(test)]
mod tests;

use std::mem::take;
use std::ops::Range;

use pyramid_protocol::outbox::{REVIEW_NEEDED, ROWS_EXPIRED};

use crate::batch::{self, PendingBatch, SentBatch};
use crate::problem::Problem;

/// A group of lost batches is stored when it reaches either limit. One call then takes about 0.1 s.
const GROUP_BATCHES_MAX: usize = 500;
const GROUP_MARKS_MAX: usize = 5000;

/// The middle of a cursor's value while a batch is being discarded.
const DISCARDS: &str = " discards ";

/// What the sender must do next. If an action fails, the round is over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Read the cursor, and report [`Event::Cursor`].
    ReadCursor,
    /// Ask the database what follows this value of the cursor, and report [`Event::Successor`].
    FindSuccessor(String),
    /// Append the batch if the cursor has this value, and report [`Event::Appended`],
    /// [`Event::Withheld`] or [`Event::Overtaken`].
    Append(String, PendingBatch),
    /// Move the cursor from the first value to the second, and report as for [`Action::Append`].
    MoveCursor(String, String),
    /// Remove this batch and all later batches from the database, and report [`Event::Discarded`].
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
    /// Store each batch whose base the database knows, and report [`Event::Stored`]. The string is
    /// the value of the cursor that the database is catching up with.
    Store(String, Vec<SentBatch>),
    Finish(Result<Outcome, Problem>),
}

/// The result of an [`Action`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// The value of the cursor, which is empty if it does not exist.
    Cursor(String),
    Successor(Successor),
    /// The cursor has moved as requested.
    Appended,
    /// Rows have left the batch instead, so the batch has another name or is gone.
    Withheld,
    /// Another sender has moved the cursor, or the database has replaced the batch.
    Overtaken,
    Discarded,
    /// The stream has records of the chain, or may have trimmed them.
    ChainFound,
    /// The stream has never had records of the chain that starts with this batch.
    ChainNotFound(String),
    /// The offsets of the stream's records.
    Offsets(Range<u64>),
    Batch(SentBatch),
    EndOfStream,
    /// The chain now has this many of the batches in [`Action::Store`].
    Stored {
        known_count: usize,
    },
}

/// What the database has after a value of the cursor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Successor {
    /// The stream has all rows.
    Nothing,
    Batch(PendingBatch),
    /// The chain lacks the cursor's batch, and has the numbers from `oldest` to `last`.
    UnknownCursor {
        oldest: u64,
        last: u64,
    },
    /// The database has got another identity since the last poll, or has turned out to be a new copy.
    OtherIdentity,
    /// The unsent rows must first be checked against an erasure.
    Erasing,
    /// A withheld row must be reviewed first.
    Stopped,
    /// Rows of the next batch were deleted or have grown, so the batch must be discarded.
    Changed {
        name: String,
        base: String,
    },
    /// The stream once had the cursor, but has it no longer. Either a recovery of the Writer has
    /// lost the cursor together with its records, or the cursor was removed.
    CursorVanished {
        first: String,
    },
}

/// The end of a round without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The stream has all rows.
    Idle,
    /// This sender has moved the cursor. With `has_more`, the next round should follow at once.
    Sent { has_more: bool },
    /// Another sender is doing the work, or the database has changed.
    Overtaken,
}

/// One attempt to append one batch. The first event is [`Event::Cursor`], whose value may be stale.
#[derive(Debug)]
pub(crate) struct Round {
    cursor: String,
    search: Search,
    has_more: bool,
}

/// The progress of the search for batches that the database has lost.
#[derive(Debug, PartialEq, Eq)]
enum Search {
    NotStarted,
    /// The database did not know the cursor, so the round has read the cursor again. The current
    /// database server was already running at that read. An earlier server can therefore append at
    /// most one batch after this cursor, unless that server is still running.
    CursorIsFresh,
    /// The round is waiting for the stream's offsets. The chain has the batches from `oldest` to
    /// `last`.
    Starting {
        oldest: u64,
        last: u64,
    },
    Reading(TailSearch),
    /// The round has read the whole stream, or an earlier search has failed too recently.
    Exhausted,
}

/// A search for lost batches, which reads from the offset `from` to the end of the stream. If the
/// first lost batch is before `from`, the search starts again at an earlier offset.
#[derive(Debug, PartialEq, Eq)]
struct TailSearch {
    /// The offsets of the stream's records.
    offsets: Range<u64>,
    from: u64,
    /// The number of the chain's oldest batch. `last` is the highest number that the chain can have
    /// once `group` is stored.
    oldest: u64,
    last: u64,
    /// The batches that are read, but not stored yet.
    group: Vec<SentBatch>,
    /// Whether the read has reached the cursor's batch or the end of the stream.
    is_done: bool,
}

impl Round {
    /// Creates a round. Unless `may_search` is set, the round does not read the stream's records.
    pub(crate) fn new(may_search: bool) -> Self {
        Self {
            cursor: String::new(),
            search: if may_search {
                Search::NotStarted
            } else {
                Search::Exhausted
            },
            has_more: true,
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
                Action::MoveCursor(self.cursor.clone(), base_of(&self.cursor).to_owned())
            }
            Event::Withheld => Action::Finish(Ok(Outcome::Sent { has_more: true })),
            Event::Successor(Successor::Stopped) => Action::Finish(Err(stopped())),
            Event::Successor(Successor::CursorVanished { first }) => {
                if self.search == Search::Exhausted {
                    Action::Finish(Err(cursor_removed()))
                } else {
                    Action::FindChain(first)
                }
            }
            Event::ChainFound => Action::Finish(Err(cursor_removed())),
            Event::ChainNotFound(first) => Action::MoveCursor(String::new(), first),
            Event::Successor(Successor::Nothing) => Action::Finish(Ok(Outcome::Idle)),
            Event::Successor(Successor::Batch(batch)) => {
                self.has_more = batch.has_more;
                Action::Append(self.cursor.clone(), batch)
            }
            Event::Successor(Successor::UnknownCursor { oldest, last }) => {
                self.search(oldest, last)
            }
            Event::Appended => Action::Finish(Ok(Outcome::Sent {
                has_more: self.has_more,
            })),
            Event::Overtaken | Event::Successor(Successor::OtherIdentity | Successor::Erasing) => {
                Action::Finish(Ok(Outcome::Overtaken))
            }
            event @ (Event::Offsets(_)
            | Event::Batch(_)
            | Event::EndOfStream
            | Event::Stored { .. }) => self.continue_search(event),
        }
    }

    fn search(&mut self, oldest: u64, last: u64) -> Action {
        if self.search == Search::NotStarted {
            self.search = Search::CursorIsFresh;
            return Action::ReadCursor;
        }
        let number = batch::number(&self.cursor);
        if self.cursor.is_empty() || number.is_some_and(|it| it < oldest) {
            return Action::Finish(Err(rows_expired(&self.cursor, oldest)));
        }
        // A lost batch is stored after its base, so its number must be above the chain's oldest.
        if number.is_none_or(|it| it == oldest) {
            return Action::Finish(Err(cursor_unknown(&self.cursor)));
        }
        match &mut self.search {
            Search::NotStarted | Search::CursorIsFresh | Search::Starting { .. } => {
                self.search = Search::Starting { oldest, last };
                Action::ReadOffsets
            }
            Search::Reading(tail) if tail.can_grow() => {
                tail.last = last;
                tail.grow()
            }
            // The whole stream lacks the cursor's batch. A recovery of the Writer may have removed
            // that batch during the search, so read the cursor again before failing.
            Search::Reading(_) => {
                self.search = Search::Exhausted;
                Action::ReadCursor
            }
            Search::Exhausted => Action::Finish(Err(cursor_unknown(&self.cursor))),
        }
    }

    fn continue_search(&mut self, event: Event) -> Action {
        let cursor = &self.cursor;
        match (&mut self.search, event) {
            (&mut Search::Starting { oldest, last }, Event::Offsets(offsets)) => {
                let mut tail = TailSearch {
                    from: offsets.end,
                    offsets,
                    oldest,
                    last,
                    group: Vec::new(),
                    is_done: false,
                };
                let action = tail.grow();
                self.search = Search::Reading(tail);
                action
            }
            (Search::Reading(tail), Event::Batch(batch)) => tail.add(batch, cursor),
            (Search::Reading(tail), Event::EndOfStream) if !tail.group.is_empty() => {
                tail.is_done = true;
                Action::Store(cursor.clone(), take(&mut tail.group))
            }
            (Search::Reading(tail), Event::Stored { known_count }) if !tail.is_done => {
                if known_count == 0 && tail.can_grow() {
                    tail.grow()
                } else {
                    Action::ReadBatch
                }
            }
            _ => Action::FindSuccessor(cursor.clone()),
        }
    }
}

impl TailSearch {
    fn can_grow(&self) -> bool {
        self.from > self.offsets.start
    }

    /// Starts the read again at twice the distance from the end. With doubling, all reads together
    /// are at most twice as long as the last read.
    fn grow(&mut self) -> Action {
        let Range { start, end } = self.offsets;
        let distance = end.saturating_sub(self.from).saturating_mul(2).max(1);
        self.from = end.saturating_sub(distance).max(start);
        self.group.clear();
        self.is_done = false;
        Action::ReadFrom(self.from)
    }

    fn add(&mut self, batch: SentBatch, cursor: &str) -> Action {
        let number = batch::number(&batch.name).unwrap_or_default();
        // The database stores a batch only if it has the batch's base. If the base is missing, the
        // read has started after the first lost batch, and must start earlier.
        let lacks_base = number > self.last + 1;
        if lacks_base && self.can_grow() {
            return self.grow();
        }
        if lacks_base || number <= self.oldest {
            return Action::ReadBatch;
        }
        self.last = self.last.max(number);
        self.is_done = batch.name == cursor;
        self.group.push(batch);
        let mark_count: usize = self.group.iter().map(|it| it.marks.len()).sum();
        if self.is_done || self.group.len() >= GROUP_BATCHES_MAX || mark_count >= GROUP_MARKS_MAX {
            Action::Store(cursor.to_owned(), take(&mut self.group))
        } else {
            Action::ReadBatch
        }
    }
}

/// Returns the last batch that a stream with this cursor has.
pub(crate) fn base_of(cursor: &str) -> &str {
    cursor.split(DISCARDS).next().unwrap_or_default()
}

// In these problems, command 1 is the review, which the sender adds.

pub(crate) fn stopped() -> Problem {
    let message = "a handler has published rows that may repeat records of the stream, so they and all \
         later rows wait; to compare them with the stream, run command 1";
    Problem::new(REVIEW_NEEDED, message)
}

fn cursor_removed() -> Problem {
    let message = "cannot tell which rows were sent: the cursor is missing, but the stream has records \
         of this outbox, or may have trimmed them; to find the outbox's place again, run command 1";
    Problem::new(REVIEW_NEEDED, message)
}

fn cursor_unknown(cursor: &str) -> Problem {
    let message = format!(
        "cannot tell which rows were sent: the records up to batch {cursor} are gone or erased; \
         restore a newer backup, or run command 1, which withholds the doubtful rows"
    );
    Problem::new(REVIEW_NEEDED, message)
}

fn rows_expired(cursor: &str, oldest: u64) -> Problem {
    let cursor = if cursor.is_empty() { "missing" } else { cursor };
    let message = format!(
        "the rows after the cursor have expired: the cursor is {cursor}, and the oldest batch is \
         {oldest}; restore the stream, or run command 1 to continue with the rows that are left"
    );
    Problem::new(ROWS_EXPIRED, message)
}
