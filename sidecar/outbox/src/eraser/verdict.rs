//! Decides what a check does with an unsent row whose key is erased. This module performs no I/O, and
//! compares no times.

use crate::cause::Reason;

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

/// Deletes only a row that is known to be older than the erasure. `reason` is why the row is withheld, if
/// it is. A deletion event behind the row proves nothing, because both may be newer than the erasure.
pub(super) fn judge(
    is_witnessed: bool,
    destination: Destination,
    reason: Option<Reason>,
) -> Verdict {
    // Only a pusher that may send withholds a repeat, so that was before this check.
    let is_old = is_witnessed || reason == Some(Reason::Repeat);
    if is_old && destination == Destination::ThisStream {
        Verdict::Delete
    } else if reason == Some(Reason::Erased) {
        Verdict::Keep
    } else {
        Verdict::Withhold
    }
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

    #[test]
    fn row_is_deleted_only_if_it_is_known_to_be_old() {
        for (reason, verdict) in [
            (None, Withhold),
            (Some(Reason::Doubtful), Withhold),
            (Some(Reason::Copy), Withhold),
            (Some(Reason::Erased), Keep),
            (Some(Reason::Repeat), Delete),
        ] {
            let verdicts =
                [false, true].map(|is_witnessed| judge(is_witnessed, ThisStream, reason));
            assert_eq!(verdicts, [verdict, Delete], "{reason:?}");
        }
    }

    #[test]
    fn witness_deletes_no_row_of_an_unknown_stream() {
        assert_eq!(judge(true, Unknown, None), Withhold);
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
