//! [`Judge`]: decides what a check does with an unsent row whose key is erased. This module performs no
//! I/O, and compares no times.

use std::collections::HashMap;

use sha2::{Digest as _, Sha256};

use crate::cause::Reason;
use crate::database::{KeyedRow, Part};
use crate::withheld::Hash;

/// The number of deletion events that a check remembers. The rows before any others are withheld.
const EVENTS_MAX: usize = 20_000;

/// A name is similar if at most this many of its characters differ, and at most a third.
const TYPOS_MAX: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Delete,
    Withhold,
    /// The row is withheld for its key already.
    Keep,
}

/// Whether rows are meant for the stream of the erasure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Destination {
    ThisStream,
    /// The name of the rows is only similar. They may be meant for a new stream with the same keys.
    Unknown,
}

/// The order in which rows would be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Withheld,
    Batched(i64),
    Waiting(i64),
}

impl Rank {
    fn of(part: Part, row: &KeyedRow) -> Self {
        match part {
            _ if row.reason.is_some() => Self::Withheld,
            Part::Batched => Self::Batched(row.place),
            Part::Queued | Part::Untracked => Self::Waiting(row.place),
        }
    }
}

/// Takes the rows from the last one backwards.
#[derive(Debug)]
pub(super) struct Judge {
    is_witnessed: bool,
    /// The last deletion event of each key.
    events: HashMap<Hash, Rank>,
}

impl Judge {
    pub(super) fn new(is_witnessed: bool) -> Self {
        Self {
            is_witnessed,
            events: HashMap::new(),
        }
    }

    /// Notes a row of this stream, whether or not it is erased.
    pub(super) fn pass(&mut self, part: Part, row: &KeyedRow) {
        if row.is_deletion_event && !self.is_witnessed && self.events.len() < EVENTS_MAX {
            let rank = Rank::of(part, row);
            let last = self.events.entry(hash(row)).or_insert(rank);
            *last = rank.max(*last);
        }
    }

    pub(super) fn judge(&self, destination: Destination, part: Part, row: &KeyedRow) -> Verdict {
        // A check may have withheld the row because it came after the event.
        let is_deleted_later = row.reason != Some(Reason::Erased)
            && self.events.get(&hash(row)) > Some(&Rank::of(part, row));
        // Only a pusher that may send withholds a repeat, so that was before this check.
        let is_old = self.is_witnessed || is_deleted_later || row.reason == Some(Reason::Repeat);
        if is_old && destination == Destination::ThisStream {
            Verdict::Delete
        } else if row.reason == Some(Reason::Erased) {
            Verdict::Keep
        } else {
            Verdict::Withhold
        }
    }
}

fn hash(row: &KeyedRow) -> Hash {
    Sha256::digest(&row.key).into()
}

/// Returns what a name stands for that no stream has, or `None` if it is unlike `stream`. Sibling streams
/// differ in a digit or in a replaced letter, so only a missing, an added or a swapped letter is a sure typo.
pub(super) fn destination_of_name(name: &str, stream: &str) -> Option<Destination> {
    let [name, stream] = [name, stream].map(str::to_lowercase);
    let typos = strsim::osa_distance(&name, &stream);
    let [digits, own_digits] = [&name, &stream].map(|it| it.replace(|c: char| !c.is_numeric(), ""));
    let has_replaced_letter = strsim::hamming(&name, &stream) == Ok(1);
    let is_sure = typos <= 1 && digits == own_digits && !has_replaced_letter;
    let is_similar = typos <= TYPOS_MAX && 3 * typos <= stream.chars().count();
    is_similar.then_some(if is_sure {
        Destination::ThisStream
    } else {
        Destination::Unknown
    })
}

#[cfg(test)]
mod tests {
    use super::Destination::{ThisStream, Unknown};
    use super::Verdict::{Delete, Keep, Withhold};
    use super::*;

    fn row(key: &'static str, place: i64, reason: Option<Reason>) -> KeyedRow {
        KeyedRow {
            place,
            mark: String::new(),
            reason,
            key: key.into(),
            is_deletion_event: false,
        }
    }

    #[test]
    fn row_is_deleted_only_if_it_is_known_to_be_old() {
        let mut judge = Judge::new(false);
        let event = KeyedRow {
            is_deletion_event: true,
            ..row("ann", 20, None)
        };
        judge.pass(Part::Queued, &event);
        for (part, row, verdict) in [
            (Part::Queued, row("ann", 21, None), Withhold),
            (Part::Queued, event, Withhold),
            (Part::Queued, row("ann", 19, None), Delete),
            (Part::Batched, row("ann", 9000, None), Delete),
            (Part::Untracked, row("ann", 99, Some(Reason::Erased)), Keep),
            (
                Part::Untracked,
                row("ann", 99, Some(Reason::Doubtful)),
                Delete,
            ),
            (Part::Queued, row("bob", 19, None), Withhold),
            (Part::Untracked, row("bob", 9, Some(Reason::Repeat)), Delete),
            (Part::Untracked, row("bob", 9, Some(Reason::Copy)), Withhold),
            (Part::Untracked, row("bob", 9, Some(Reason::Erased)), Keep),
        ] {
            assert_eq!(judge.judge(ThisStream, part, &row), verdict, "{row:?}");
        }
    }

    #[test]
    fn witness_deletes_no_row_of_an_unknown_stream() {
        let judge = |it| Judge::new(true).judge(it, Part::Queued, &row("ann", 1, None));
        assert_eq!([ThisStream, Unknown].map(judge), [Delete, Withhold]);
    }

    #[test]
    fn sibling_is_no_sure_misspelling() {
        for (name, stream, expected) in [
            ("order", "orders", Some(ThisStream)),
            ("ordres", "orders", Some(ThisStream)),
            ("Orders", "orders", Some(ThisStream)),
            ("odres", "orders", Some(Unknown)),
            ("orders2", "orders", Some(Unknown)),
            ("orders-b", "orders-a", Some(Unknown)),
            ("orders-us", "orders-eu", Some(Unknown)),
            ("shard-21", "shard-12", Some(Unknown)),
            ("orders-eu", "orders", None),
            ("b", "a", None),
        ] {
            assert_eq!(destination_of_name(name, stream), expected, "{name}");
        }
    }
}
