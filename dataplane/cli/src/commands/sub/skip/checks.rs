//! Checks a skip or a move against the status of its subscription, and words the warnings.

use std::ops::Range;

use anyhow::{bail, ensure};
use pyramid_protocol::pb::v1::{self as pb, PushState};
use pyramid_protocol::shard::cursor_name;
use pyramid_protocol::{KeyHash, ShardCount};

use crate::commands::sub::model::{Skip, StreamProgress, Subscription, argument, token};
use crate::commands::sub::record::StreamRange;
use crate::output::pluralize;
use crate::records::offset::OffsetArg;

pub(super) fn key_argument(key: &[u8]) -> String {
    argument(&pyramid_protocol::key::format(key))
}

/// Describes how the key of a record differs from the wanted one, if both are known.
pub(super) fn key_mismatch(
    offset: u64,
    found: Option<&[u8]>,
    wanted: Option<&[u8]>,
) -> Option<String> {
    let (found, wanted) = found
        .zip(wanted)
        .filter(|(found, wanted)| found != wanted)?;
    let has = if found.is_empty() {
        "no key".to_owned()
    } else {
        format!(
            "the key {}, not {}",
            key_argument(found),
            key_argument(wanted)
        )
    };
    Some(format!("the record at offset {offset} has {has}"))
}

/// Describes a range of records, and the existing skips that it replaces.
pub(super) fn range_notice(range: &Skip, existing: &[Skip]) -> String {
    let records = pluralize(range.end() - range.at.offset, "record");
    let replaced = list_skips(existing, &(0..u64::MAX), |it| {
        it.is_replaced_by(range, existing)
    });
    let warning = replaced.map(|skips| {
        format!(" It replaces these skips, and unskip will not restore them: {skips}")
    });
    let among = range
        .key_text()
        .map(|key| format!("those with key {} among ", argument(&key)));
    format!(
        "The skip covers {}{records}, at {}.{}",
        among.unwrap_or_default(),
        range.offsets(),
        warning.unwrap_or_default()
    )
}

/// Returns the offsets of a skip, and its key if it has one.
pub(super) fn extent(skip: &Skip) -> String {
    format!("{}{}", skip.offsets(), skip.key_argument(" with key "))
}

/// Lists the other skips that can cover some of the same records, if there are any.
pub(super) fn overlaps(all: &[Skip], skip: &Skip) -> Option<String> {
    list_skips(all, &(skip.at.offset..skip.end()), |it| {
        !it.is_same_entry(skip)
            && it.at.stream_id == skip.at.stream_id
            && (it.key.is_empty() || skip.key.is_empty() || it.key == skip.key)
    })
}

/// Lists the wanted skips that contain one of the offsets, if there are any. Moves contain none.
pub(super) fn list_skips(
    all: &[Skip],
    offsets: &Range<u64>,
    is_wanted: impl Fn(&Skip) -> bool,
) -> Option<String> {
    let listed: Vec<_> = all
        .iter()
        .filter(|it| it.resume_at.is_none() && is_wanted(it))
        .filter(|it| it.at.offset < offsets.end && offsets.start < it.end())
        .map(|it| format!("{} ({})", token(it.at), extent(it)))
        .collect();
    (!listed.is_empty()).then(|| listed.join(", "))
}

/// Returns the exclusive end of a move's range.
pub(super) fn move_end(from: pb::Position, through: OffsetArg) -> anyhow::Result<u64> {
    let last = through.resolve(from.stream_id, from.epoch)?;
    ensure!(
        last >= from.offset,
        "--through must be at least {}, the offset of --from",
        from.offset
    );
    Ok(last.saturating_add(1))
}

/// Returns the cursors that receive the records with this key, or all of the stream's cursors.
pub(super) fn affected_cursors(stream: &str, count: ShardCount, key: Option<&[u8]>) -> Vec<String> {
    let shards = count
        .shards()
        .filter(|it| key.is_none_or(|key| it.contains(KeyHash::of(key))));
    shards
        .map(|shard| cursor_name(stream, shard.to_field()))
        .collect()
}

/// Returns a warning unless the reports show that none of these shards has passed `offset`. The
/// status of a cluster omits the shards that have come furthest.
pub(super) fn shard_warning(
    reports: &[StreamProgress],
    cursors: &[String],
    offset: u64,
) -> Option<String> {
    let positions = reports
        .iter()
        .filter_map(|it| Some((it.accepted_offset?, &it.cursor)));
    let cause = match positions.clone().max() {
        Some((furthest, cursor)) if furthest > offset => {
            format!("shard {} is already at offset {furthest}", argument(cursor))
        }
        Some(_) | None => {
            let is_known = |cursor: &String| positions.clone().any(|(_, it)| it == cursor);
            let unknown = cursors.iter().find(|cursor| !is_known(cursor))?;
            format!("the status has no position for shard {}", argument(unknown))
        }
    };
    Some(format!(
        "warning: {cause}; it may have applied part of the range, which stays applied"
    ))
}

/// Returns the only skip of a stream and key whose position is wanted.
pub(super) fn find_skip<'a>(
    subscription: &'a Subscription,
    stream: &str,
    key: &[u8],
    is_wanted: impl Fn(pb::Position) -> bool,
) -> anyhow::Result<&'a Skip> {
    let name = &subscription.summary.name;
    let found = subscription
        .skips
        .iter()
        .filter(|it| it.stream == stream && it.key == key && is_wanted(it.at));
    match found.collect::<Vec<_>>()[..] {
        [skip] => Ok(skip),
        [] => bail!(
            "subscription {name} has no such skip in stream {}; list its skips with {}, and pass \
             --key if it has one",
            argument(stream),
            name.command("status")
        ),
        ref several => bail!(
            "several skips have this offset; pass --offset with one of {}",
            several
                .iter()
                .map(|skip| token(skip.at))
                .collect::<Vec<_>>()
                .join(", ")
        ),
    }
}

/// Returns the position of a record that cannot be read: that of an application which has rejected
/// it or fails on it, or of an existing skip in the history that an application is following.
pub(super) fn position_without_record(
    subscription: &Subscription,
    stream: &str,
    offset: u64,
) -> Option<pb::Position> {
    subscription
        .streams
        .iter()
        .filter(|it| !it.needs_move())
        .find_map(|progress| {
            let accepted = progress.accepted()?;
            let at = pb::Position { offset, ..accepted };
            let is_skipped = subscription
                .skips
                .iter()
                .any(|it| it.stream == stream && it.at == at);
            let fails = progress.is(PushState::HaltedRejected) || progress.record_fails;
            (is_skipped || (fails && accepted == at)).then_some(at)
        })
}

/// Returns a warning unless one of the reports on a stream shows a failure within the skip.
pub(super) fn skip_warning(reports: &[StreamProgress], skip: &Skip) -> Option<String> {
    let fails_there = |it: &StreamProgress| {
        let pushed = it.push_records.unwrap_or(0).max(1);
        let accepted = it.accepted_offset.filter(|accepted| *accepted < skip.end());
        let distance = accepted.map(|accepted| skip.at.offset.saturating_sub(accepted));
        ((it.is(PushState::HaltedRejected) || it.is(PushState::Paused)) && distance == Some(0))
            || (it.is(PushState::Retrying) && distance.is_some_and(|distance| distance < pushed))
    };
    if reports.iter().any(fails_there) {
        return None;
    }
    let detail = match reports.iter().filter_map(|it| it.accepted_offset).min() {
        _ if reports.iter().any(has_unknown_position) => String::new(),
        Some(accepted) if accepted >= skip.end() => {
            format!("; the application is already at offset {accepted}, so only replays change")
        }
        Some(accepted) => format!("; the application is at offset {accepted}"),
        None => String::new(),
    };
    Some(format!(
        "warning: the subscription is not halted or retrying at {}{detail}",
        skip.offsets()
    ))
}

/// Returns whether a Pod has vanished, or has not reported a position although it should have one.
fn has_unknown_position(it: &StreamProgress) -> bool {
    let is_idle = it.is(PushState::Standby) || it.is(PushState::Paused);
    it.pod.is_some() && it.accepted_offset.is_none() && !is_idle
}

/// Returns a warning if one Pod has passed a record that another one will skip, or may have.
pub(super) fn divergence_warning(reports: &[StreamProgress], skip: &Skip) -> Option<String> {
    let furthest = reports.iter().find_map(|it| {
        let first_skipped = it.accepted_offset?.max(skip.at.offset);
        it.furthest_offset
            .filter(|furthest| first_skipped < skip.end().min(*furthest))
    });
    let has_peer = |it: &StreamProgress| {
        reports
            .iter()
            .filter(|other| other.cursor == it.cursor)
            .count()
            > 1
    };
    let cause = match furthest {
        Some(furthest) => {
            format!("another Pod is already at offset {furthest}, and may have applied")
        }
        None if reports
            .iter()
            .any(|it| has_unknown_position(it) && has_peer(it)) =>
        {
            "the position of a Pod is unknown, so only some Pods may have applied".to_owned()
        }
        None => return None,
    };
    Some(format!(
        "warning: {cause} what this skips; if the Pods have their own databases, their data \
         will differ"
    ))
}

pub(super) fn check_move_target(range: StreamRange, to: pb::Position) -> anyhow::Result<()> {
    let StreamRange { first, next_offset } = range;
    let is_current = (to.stream_id, to.epoch) == (first.stream_id, first.epoch);
    ensure!(
        is_current && (first.offset..=next_offset).contains(&to.offset),
        "the stream does not contain position {}; pass --to with a position from {} to {}",
        token(to),
        token(first),
        token(pb::Position {
            offset: next_offset,
            ..first
        })
    );
    Ok(())
}

/// Explains how the application's data will differ from the stream.
pub(super) fn move_consequence(from: pb::Position, to: pb::Position) -> String {
    let start = to.offset;
    if from.stream_id != to.stream_id {
        return format!(
            "The application keeps what it stored from the earlier stream of this name, and \
             receives the new stream from offset {start}. It never receives records before that. \
             Offsets are used again, so first remove or change rows that are keyed by offset."
        );
    }
    let lost = "keeps what it stored from records that the stream has lost";
    let effect = match (start.checked_sub(from.offset), from.epoch == to.epoch) {
        (Some(count), true) => format!(
            "never receives the {} before that",
            pluralize(count, "record")
        ),
        // The gap starts at the first lost record, which only the halt knows.
        (Some(1..), false) => {
            format!("never receives the records between the loss and that offset, and {lost}")
        }
        (Some(0), false) | (None, _) => lost.to_owned(),
    };
    format!("The application continues at offset {start}. It {effect}.")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::sub::model::tests::{at, progress, skip};

    #[test]
    fn skip_warns_unless_delivery_fails_at_the_record() {
        let warned = |report: StreamProgress| -> Vec<u64> {
            let reports = [report];
            (4..9)
                .filter(|&offset| skip_warning(&reports, &skip(offset)).is_some())
                .collect()
        };
        assert_eq!(warned(progress(PushState::HaltedRejected, 5)), [4, 6, 7, 8]);
        assert_eq!(warned(progress(PushState::Retrying, 5)), [4, 6, 7, 8]);
        let three = StreamProgress {
            push_records: Some(3),
            ..progress(PushState::Retrying, 5)
        };
        assert_eq!(warned(three), [4, 8]);
        assert_eq!(warned(progress(PushState::Pushing, 5)), [4, 5, 6, 7, 8]);
        assert!(skip_warning(&[], &skip(5)).is_some());
    }

    #[test]
    fn range_needs_a_failure_anywhere_in_it() {
        let range = Skip {
            to_offset: Some(9),
            ..skip(5)
        };
        let warns = |at| skip_warning(&[progress(PushState::HaltedRejected, at)], &range).is_some();
        assert_eq!([4, 5, 8, 9].map(warns), [true, false, false, true]);
        let inside = skip_warning(&[progress(PushState::Pushing, 8)], &range).unwrap();
        assert!(
            inside.ends_with("offsets 5 to 8; the application is at offset 8"),
            "{inside}"
        );
    }

    #[test]
    fn skip_warns_if_only_some_pods_have_passed_the_record() {
        let reports = [StreamProgress {
            furthest_offset: Some(7),
            ..progress(PushState::Retrying, 5)
        }];
        let warns = |skip: Skip| divergence_warning(&reports, &skip).is_some();
        assert_eq!(
            [4, 5, 6, 7].map(skip).map(warns),
            [false, true, true, false]
        );
        assert!(warns(Skip {
            to_offset: Some(6),
            ..skip(0)
        }));
        assert_eq!(
            divergence_warning(&[progress(PushState::Retrying, 5)], &skip(5)),
            None
        );
    }

    #[test]
    fn key_affects_one_shard() {
        let count = ShardCount::new(32).unwrap();
        assert_eq!(
            affected_cursors("orders", count, Some(b"customer-17")),
            ["orders#27/32"]
        );
        assert_eq!(affected_cursors("orders", count, None).len(), 32);
        assert_eq!(
            affected_cursors("orders", ShardCount::ONE, Some(b"a")),
            ["orders"]
        );
    }

    #[test]
    fn range_warns_unless_no_shard_has_entered_it() {
        let cursors = affected_cursors("orders", ShardCount::new(2).unwrap(), None);
        let warning = |offsets: &[u64]| {
            let report = |(cursor, offset): (&String, &u64)| StreamProgress {
                cursor: cursor.clone(),
                ..progress(PushState::Pushing, *offset)
            };
            let reports: Vec<_> = cursors.iter().zip(offsets).map(report).collect();
            shard_warning(&reports, &cursors, 5).unwrap_or_default()
        };
        assert_eq!(warning(&[5, 3]), "");
        let passed = warning(&[5, 6]);
        let omitted = warning(&[5]);
        assert!(
            passed.contains("#1/2") && passed.contains("already at offset 6;"),
            "{passed}"
        );
        assert!(
            omitted.contains("#1/2") && omitted.contains("has no position"),
            "{omitted}"
        );
    }

    #[test]
    fn through_is_inclusive() {
        let end = |text: &str| move_end(at(5), text.parse().unwrap()).ok();
        assert_eq!(
            ["4", "5", "7:1:9", "7:2:9"].map(end),
            [None, Some(6), Some(10), None]
        );
    }

    #[test]
    fn skip_warns_if_a_pod_has_vanished() {
        let other = |state| StreamProgress {
            accepted_offset: None,
            ..progress(state, 0)
        };
        let reports = [
            progress(PushState::Waiting, 9),
            other(PushState::Unspecified),
        ];
        assert!(
            divergence_warning(&reports, &skip(5))
                .unwrap()
                .contains("is unknown")
        );
        assert!(
            skip_warning(&reports, &skip(5))
                .unwrap()
                .ends_with("retrying at offset 5")
        );
        let reports = [progress(PushState::Waiting, 9), other(PushState::Standby)];
        assert_eq!(divergence_warning(&reports, &skip(5)), None);
    }

    #[test]
    fn unknown_position_of_another_shard_is_not_another_pod() {
        let known = |cursor: &str| StreamProgress {
            cursor: cursor.to_owned(),
            ..progress(PushState::Waiting, 9)
        };
        let warns = |cursor| {
            let unknown = StreamProgress {
                accepted_offset: None,
                ..known(cursor)
            };
            divergence_warning(&[known("orders#0/2"), unknown], &skip(5)).is_some()
        };
        assert_eq!(["orders#0/2", "orders#1/2"].map(warns), [true, false]);
    }

    #[test]
    fn skips_of_different_keys_do_not_overlap() {
        let keyed = |key: &'static str| Skip {
            key: key.into(),
            ..skip(5)
        };
        let all = [keyed("a"), keyed("b"), skip(5)];
        assert_eq!(overlaps(&all, &keyed("a")).unwrap(), "7:1:5 (offset 5)");
        assert_eq!(
            overlaps(&all, &skip(5)).unwrap(),
            "7:1:5 (offset 5 with key a), 7:1:5 (offset 5 with key b)"
        );
    }

    #[test]
    fn unreadable_record_needs_a_rejection_or_a_skip_there() {
        let position = |state, accepted, skips: &[Skip]| {
            let streams = vec![progress(state, accepted)];
            let skips = skips.to_vec();
            let subscription = Subscription {
                skips,
                streams,
                ..Subscription::default()
            };
            position_without_record(&subscription, "orders", 5)
        };
        assert_eq!(position(PushState::HaltedRejected, 5, &[]), Some(at(5)));
        assert_eq!(position(PushState::HaltedRejected, 4, &[]), None);
        assert_eq!(position(PushState::HaltedEpochChanged, 5, &[]), None);
        assert_eq!(position(PushState::Retrying, 5, &[]), None);
        assert_eq!(position(PushState::Waiting, 9, &[skip(5)]), Some(at(5)));
    }

    #[test]
    fn overlapping_and_replaced_skips_are_named() {
        let range = |first, end| Skip {
            to_offset: Some(end),
            ..skip(first)
        };
        let list = |offsets| list_skips(&[range(0, 20), range(10, 30)], &offsets, |_| true);
        assert_eq!(list(9..10).unwrap(), "7:1:0 (offsets 0 to 19)");
        assert_eq!(
            list(19..20).unwrap(),
            "7:1:0 (offsets 0 to 19), 7:1:10 (offsets 10 to 29)"
        );
        assert_eq!(list(30..31), None);
        let notice =
            |count: u64| range_notice(&range(98, 200), &(0..count).map(skip).collect::<Vec<_>>());
        assert!(notice(99).ends_with("at offsets 98 to 199."));
        assert!(notice(100).ends_with("restore them: 7:1:98 (offset 98), 7:1:99 (offset 99)"));
    }

    #[test]
    fn move_target_must_be_in_the_stream() {
        let range = StreamRange {
            first: at(5),
            next_offset: 9,
        };
        let is_valid = |to| check_move_target(range, to).is_ok();
        assert_eq!(
            [4, 5, 9, 10].map(at).map(is_valid),
            [false, true, true, false]
        );
        assert!(!is_valid(pb::Position { epoch: 2, ..at(5) }));
        assert!(!is_valid(pb::Position {
            stream_id: 8,
            ..at(5)
        }));
    }

    #[test]
    fn move_explains_what_the_application_loses() {
        for (to, expected) in [
            (
                at(8),
                "continues at offset 8. It never receives the 3 records before that.",
            ),
            (
                pb::Position { epoch: 2, ..at(3) },
                "offset 3. It keeps what it stored from records",
            ),
            (
                pb::Position { epoch: 2, ..at(6) },
                "between the loss and that offset, and keeps what",
            ),
            (
                pb::Position {
                    stream_id: 8,
                    ..at(0)
                },
                "from the earlier stream of this name",
            ),
        ] {
            let text = move_consequence(at(5), to);
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn offset_in_two_epochs_needs_a_position() {
        let later = Skip {
            at: pb::Position { epoch: 2, ..at(5) },
            ..skip(5)
        };
        let subscription = Subscription {
            skips: vec![skip(5), later],
            ..Subscription::default()
        };
        let error = find_skip(&subscription, "orders", b"", |it| it.offset == 5).unwrap_err();
        assert!(
            error.to_string().ends_with("one of 7:1:5, 7:2:5"),
            "{error}"
        );
        assert_eq!(
            find_skip(&subscription, "orders", b"", |it| it == at(5)).unwrap(),
            &skip(5)
        );
        assert!(find_skip(&subscription, "other", b"", |it| it == at(5)).is_err());
        assert!(find_skip(&subscription, "orders", b"k", |it| it == at(5)).is_err());
    }
}
