//! Explains a halt or a failing record, and names the commands that end it. This module performs no
//! I/O.

use pyramid_protocol::origin::translate;
use pyramid_protocol::shard::position_name;
use pyramid_protocol::{Offset, Position, PositionToken};
use pyramid_runtime::text::truncate;
use pyramid_telemetry::commands::Command;
use pyramid_telemetry::terminal::shell_quote;

use crate::application::negotiation::StreamView;
use crate::application::{self, OtherPosition};
use crate::delivery::halt::{HaltContext, HaltReason};
use crate::delivery::parking::MANUAL_PARKING_REASON;
use crate::delivery::resolver::ShardFault;
use crate::subscribed_stream::SubscribedStream;

/// The part of a report's message that the Writer keeps. The cause is shortened so that the
/// commands at the end fit.
pub(crate) const MESSAGE_BYTES_MAX: usize = 1000;
/// The room that the commands leave for the cause. Names that are too long for that are replaced
/// by placeholders, because a truncated name could be that of another stream.
const CAUSE_BYTES_MIN: usize = 200;
/// What stands for the names of the subscription and the stream then.
const PLACEHOLDERS: (&str, &str) = ("NAME", "STREAM");
/// The longest spelling of a key that a message shows.
const SHOWN_KEY_BYTES_MAX: usize = 64;
/// Ends the name with which the SQL refuses a replay whose first start is unknown.
const UNKNOWN_START: &str = "#start";
/// The procedure for every change of an application's database by hand.
const DATABASE_GUIDE: &str = "docs/guides/change-a-database.md";

/// Returns the message for a halt, of at most [`MESSAGE_BYTES_MAX`] bytes.
pub(crate) fn halt_message(
    key: &SubscribedStream,
    halt: &HaltReason,
    context: &HaltContext,
) -> String {
    let commands = fit_names(key, |name, stream| advice(name, stream, halt, context));
    let room = MESSAGE_BYTES_MAX - commands.len();
    let note = match (halt, &context.failed_move) {
        (
            HaltReason::Rejected {
                not_parked: Some(why),
                ..
            },
            _,
        ) => {
            format!("; the record was not parked, because {why}")
        }
        (_, Some(why)) => format!("; the recorded move was not made: {why}"),
        (_, None) => context.shards.as_ref().map_or_else(String::new, |shards| {
            let indexes: Vec<String> = shards.indexes.iter().map(usize::to_string).collect();
            format!("; affected shards: {}", indexes.join(", "))
        }),
    };
    let cause = cause(halt);
    let note = truncate(&note, room - cause.len().min(room / 2));
    let cause = truncate(&cause, room - note.len());
    as_quotation(&format!("{cause}{note}")) + &commands
}

/// The application's text may quote a record. It must neither control a terminal, nor pass for one of
/// the commands in backticks, which the console offers to copy.
pub(crate) fn as_quotation(text: &str) -> String {
    text.replace(char::is_control, " ").replace('`', "'")
}

/// Returns the message for a single record that fails with `error`, of at most
/// [`MESSAGE_BYTES_MAX`] bytes. If the subscription `can_park`, the advised skip keeps a copy.
pub(crate) fn failing_record_message(
    key: &SubscribedStream,
    offset: Offset,
    error: &str,
    can_park: bool,
) -> String {
    let commands = fit_names(key, |name, stream| {
        format!(
            "; if the record is the cause, run {}",
            skip_command(name, stream, offset, can_park)
        )
    });
    as_quotation(truncate(error, MESSAGE_BYTES_MAX - commands.len())) + &commands
}

/// Returns the commands for the subscription and the stream, or with placeholders if they are too
/// long.
fn fit_names(key: &SubscribedStream, commands: impl Fn(&str, &str) -> String) -> String {
    let named = commands(&key.subscription, key.cursor.stream.as_str());
    if named.len() > MESSAGE_BYTES_MAX - CAUSE_BYTES_MIN {
        commands(PLACEHOLDERS.0, PLACEHOLDERS.1)
    } else {
        named
    }
}

fn cause(halt: &HaltReason) -> String {
    match halt {
        HaltReason::StreamRecreated { stored, now } => {
            format!("the application is at {stored}, but the stream was recreated with id {now}")
        }
        HaltReason::EpochChanged { stored, safe } => {
            format!("the application is at {stored}, but {}", loss(*safe))
        }
        HaltReason::OtherShardPastLoss { past, safe } => format!(
            "this shard waits for another one, which is at {past}, although {}",
            loss(*safe)
        ),
        HaltReason::Shards(fault) => fault.to_string(),
        HaltReason::AmbiguousStart(other) if other.name.ends_with(UNKNOWN_START) => {
            "the database has not stored where it first started, so a replay with startFrom Latest \
             would leave out the records that it had applied"
                .to_owned()
        }
        HaltReason::AmbiguousStart(other) if other.is_in_source => format!(
            "the application has no position in this stream, but the stream is a copy of records that \
             it has applied as {}",
            other.name
        ),
        HaltReason::AmbiguousStart(other) => format!(
            "the application has no position under this subscription's name, but the same handler has \
             applied the stream as {}",
            other.name
        ),
        HaltReason::MixedConnections => application::Error::MixedConnections.to_string(),
        HaltReason::Trimmed { stored } => {
            format!("the application is at {stored}, but the next records were trimmed")
        }
        HaltReason::RecordsLost { stored, end } => format!(
            "the application is at {stored}, but the records at offsets {} to {end} (exclusive) are \
             lost",
            stored.offset
        ),
        HaltReason::AheadOfStream { stored, next } => {
            format!("the application is at {stored}, but the stream ends at {next}")
        }
        HaltReason::Rejected { offset, reason, .. } if reason == MANUAL_PARKING_REASON => {
            format!("a skip asks to park the record at offset {offset}")
        }
        HaltReason::Rejected { offset, reason, .. } => {
            format!("the application rejected the record at offset {offset}: {reason}")
        }
    }
}

fn loss(safe: Option<Offset>) -> String {
    match safe {
        Some(offset) => format!("the Writer has lost records from offset {offset} on"),
        None => "the Writer has another history, and the fork point is unknown".to_owned(),
    }
}

fn skip_command(subscription: &str, stream: &str, offset: Offset, parks: bool) -> String {
    let skip = Command::new("sub skip", subscription)
        .option("--stream", stream)
        .option("--offset", offset);
    let skip = if parks { skip.flag("--park") } else { skip };
    format!("{skip}, with --to for a range")
}

/// Names the flag that limits a skip to `key`. A long key is left out.
fn key_advice(key: &[u8]) -> String {
    let spelling = pyramid_protocol::key::format(key);
    let text = match spelling.len() {
        0 => return String::new(),
        1..=SHOWN_KEY_BYTES_MAX => spelling.as_str(),
        _ => "KEY",
    };
    let separator = if text.starts_with('-') { '=' } else { ' ' };
    format!(
        "; add --key{separator}{} to limit the range to this record's key",
        shell_quote(text)
    )
}

/// Names the statement for each thing that a missing position can mean.
fn start_advice(subscription: &str, stream: &str, other: &OtherPosition) -> String {
    let own = position_name(subscription, stream, None);
    let old = if (subscription, stream) == PLACEHOLDERS {
        "OLD_NAME:OLD_STREAM"
    } else {
        &other.name
    };
    let literal = |name: &str| {
        let name = name.replace(|it: char| it == '`' || it.is_control(), " ");
        format!("'{}'", name.replace('\'', "''"))
    };
    // The first push uses up the permission for one stream, but not that for a whole subscription.
    let start = format!("`SELECT pyramid_start({});`", literal(&own));
    if other.name.ends_with(UNKNOWN_START) {
        return format!(
            "; to apply all records of the stream, set startFrom to Earliest; to go without the old \
             records, run {start} in the application's database"
        );
    }
    if other.is_source_listed {
        let starts = if other.has_functions {
            format!("run {start} in the application's database")
        } else {
            "delete the cursors copy-of-* of this stream".to_owned()
        };
        return format!(
            "; the subscription still receives that stream, so to switch to the copy, first remove the \
             old stream from the subscription; to apply the records of both, {starts}"
        );
    }
    if !other.has_functions {
        return format!(
            "; to continue after those records, rename that position to {own}; to apply all records \
             again, delete that position; for both, follow {DATABASE_GUIDE}#without-postgresql"
        );
    }
    let (old, new) = match old.split_once(':') {
        Some((old, _)) if !other.is_in_source => (old, subscription),
        Some(_) | None => (old, own.as_str()),
    };
    let rename = format!(
        "`SELECT pyramid_rename({}, {});`",
        literal(old),
        literal(new)
    );
    let (continues, starts) = if other.is_in_source {
        (
            "to continue after those records",
            "to apply all records again",
        )
    } else {
        (
            "if the subscription was renamed",
            "if it is a second one that must get all records",
        )
    };
    format!(
        "; {continues}, run {rename} in the application's database; {starts}, on top of the rows that \
         your tables have, run {start}"
    )
}

/// Returns the offset in a copy at which an application continues, if that is known, and a warning.
/// Returns `None` unless the stream is a copy of the one that `stored` is in.
fn place_in_copy(stored: Position, context: &HaltContext) -> Option<(Option<Offset>, String)> {
    let source_id = stored.stream_id.get();
    let origins = &context.origins;
    origins.iter().find(|it| it.source_id == source_id)?;
    let (lowest, highest) = match &context.shards {
        Some(shards) => (shards.from.offset, shards.through),
        None => (stored.offset, stored.offset),
    };
    let mut imports = origins.iter().filter(|it| it.source_id == source_id);
    if imports.any(|it| it.source_epoch != Some(stored.epoch)) {
        let warning = "; the export is of another or an unknown epoch, so first undo any records that a \
                       recovery has lost, and replace OFFSET with that of the first record that the \
                       application lacks";
        return Some((None, warning.to_owned()));
    }
    let translated = |offset: Offset| translate(origins, source_id, stored.epoch, offset.get());
    let Some((lowest, highest)) = translated(lowest).zip(translated(highest)) else {
        let warning = "; the import is still running, or the copy has other records or gaps, so \
                       replace OFFSET with that of the first record that the application lacks";
        return Some((None, warning.to_owned()));
    };
    let warning = highest.uncopied.or(lowest.uncopied).map(|it| {
        format!(
            "; the copy lacks the old stream's offsets {} to {} (exclusive), so first import them, or \
             correct your data",
            it.start, it.end
        )
    });
    Some((
        Some(Offset::new(lowest.offset)),
        warning.unwrap_or_default(),
    ))
}

fn advice(subscription: &str, stream: &str, halt: &HaltReason, context: &HaltContext) -> String {
    let by_hand = |change: &str| {
        if context.handler.has_database {
            format!("{change} (follow {DATABASE_GUIDE}), then")
        } else {
            "to continue with the records that the stream has,".to_owned()
        }
    };
    let mut afterword = String::new();
    let (stored, lead_in, offset) = match *halt {
        HaltReason::AmbiguousStart(ref other) => return start_advice(subscription, stream, other),
        HaltReason::MixedConnections => {
            let retry = Command::new("sub retry", subscription);
            return format!(
                "; take one connection for the whole push, then deploy that or run {retry}; records may \
                 already be lost or repeated, so then replay the stream (follow {DATABASE_GUIDE})"
            );
        }
        HaltReason::Rejected {
            offset, ref key, ..
        } => {
            let skip = skip_command(subscription, stream, offset, false) + key_advice(key).as_str();
            let retry = Command::new("sub retry", subscription);
            return format!("; fix the cause and run {retry}, or run {skip}");
        }
        HaltReason::Shards(ShardFault::PositionsLost) => {
            let replay = Command::new("sub replay", subscription).option("--stream", stream);
            let replay = replay.option("--from", "OFFSET");
            return format!("; choose where to continue, and run {replay}");
        }
        // The pusher has seen the Writer's positions from both before and after a recovery.
        HaltReason::EpochChanged { .. }
        | HaltReason::OtherShardPastLoss { .. }
        | HaltReason::Shards(ShardFault::Missing(_) | ShardFault::MissingRoot)
            if context.handler.follows_recoveries =>
        {
            return "; no action is needed, because the Writer has the position".to_owned();
        }
        HaltReason::StreamRecreated { stored, .. } => match place_in_copy(stored, context) {
            Some((offset, warning)) => {
                afterword = warning;
                let lead_in = format!(
                    "it is a copy of the old stream; to rebuild your data from it, replay it (follow \
                     {DATABASE_GUIDE}); to continue after the records that were applied,"
                );
                (stored, lead_in, offset)
            }
            // The stream may be a copy of a copy, or a second copy of the same records.
            None if !context.origins.is_empty() => {
                "; the stream has imported records, which the application may have applied, so replace \
                 OFFSET with that of the first record that it lacks"
                    .clone_into(&mut afterword);
                let lead_in = by_hand("decide what to do with the old records");
                (stored, lead_in, None)
            }
            None => {
                let lead_in = by_hand("decide what to do with the old records");
                (stored, lead_in, Some(Offset::START))
            }
        },
        HaltReason::EpochChanged { stored, safe }
        | HaltReason::OtherShardPastLoss { past: stored, safe } => {
            let change = match safe {
                Some(_) => {
                    "these offsets now hold other records, so undo the lost records from your own \
                     data, or else replay the stream or restore a backup"
                }
                None => "if this is the right Writer, undo back to an OFFSET that both share",
            };
            (stored, by_hand(change), safe)
        }
        HaltReason::Shards(ShardFault::TooFew(count)) => {
            let scale = Command::new("sub scale", subscription).option("--shards", count);
            return format!("; run {scale}, or raise spec.delivery.shards to at least {count}");
        }
        // No command ends these, and their causes name the fix.
        HaltReason::Shards(
            ShardFault::Missing(_) | ShardFault::MissingRoot | ShardFault::PartialSplit { .. },
        ) => return format!("; follow {DATABASE_GUIDE}"),
        HaltReason::Shards(_) => return String::new(),
        HaltReason::Trimmed { stored } => (
            stored,
            by_hand("restore the missing data"),
            Some(stored.offset),
        ),
        HaltReason::RecordsLost { stored, end } => (
            stored,
            "restore their objects, which ends the halt; or, to do without them,".to_owned(),
            Some(end),
        ),
        HaltReason::AheadOfStream { stored, next } => {
            (stored, by_hand("find the cause"), Some(next))
        }
    };
    let command = move_advice(subscription, stream, halt, context, stored, offset);
    format!("; {lead_in} run {command}{afterword}")
}

/// Returns the move from `stored` to `offset`, and what else it leaves out.
fn move_advice(
    subscription: &str,
    stream: &str,
    halt: &HaltReason,
    context: &HaltContext,
    stored: Position,
    offset: Option<Offset>,
) -> String {
    // While a stream is halted, a trim may pass the target of the move. The move then leaves out
    // the trimmed records too.
    let is_trim = matches!(halt, HaltReason::Trimmed { .. });
    let second_gap = match offset.zip(context.stream.map(|view| view.first_offset)) {
        Some((offset, first)) if offset < first && !is_trim => format!(
            "; the move also leaves out the trimmed records at offsets {offset} to {first} \
             (exclusive), so restore their data first"
        ),
        Some(_) | None => String::new(),
    };
    let to = match (context.stream, offset) {
        (
            Some(StreamView {
                stream_id,
                epoch,
                first_offset,
                ..
            }),
            Some(offset),
        ) => {
            let offset = offset.max(first_offset);
            PositionToken(Position {
                stream_id,
                epoch,
                offset,
            })
            .to_string()
        }
        // A guess could leave records out or repeat them.
        (Some(view), None) => format!("{}:{}:OFFSET", view.stream_id, view.epoch),
        (None, _) => "ID:EPOCH:OFFSET".to_owned(),
    };
    let command = Command::new("sub move", subscription).option("--stream", stream);
    let command = match &context.shards {
        Some(shards) => command
            .option("--from", PositionToken(shards.from))
            .option("--through", shards.through),
        None => command.option("--from", PositionToken(stored)),
    };
    let command = command.option("--to", to);
    format!("{command}{second_gap}")
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::StreamId;

    use super::*;
    use crate::delivery::halt::HaltedShards;
    use crate::delivery::parking::NotParked;

    const SKIP_END: &str = "--offset 4`, with --to for a range";

    fn message(subscription: &str, stream: &str, halt: &HaltReason) -> String {
        let key = SubscribedStream::whole(subscription, stream);
        let first_offset = Offset::new(5);
        let next_offset = Offset::new(20);
        let stream_id = StreamId::new(8).unwrap();
        let stream = Some(StreamView {
            stream_id,
            epoch: 2,
            first_offset,
            next_offset,
            archived_offset: None,
        });
        halt_message(
            &key,
            halt,
            &HaltContext {
                stream,
                ..HaltContext::default()
            },
        )
    }

    fn rejected(reason: &str, not_parked: Option<NotParked>) -> HaltReason {
        let offset = Offset::new(4);
        let reason = reason.to_owned();
        HaltReason::Rejected {
            offset,
            key: "".into(),
            reason,
            not_parked,
        }
    }

    #[test]
    fn key_is_shown_if_it_can_be_pasted() {
        let longest = "k".repeat(SHOWN_KEY_BYTES_MAX);
        let too_long = format!("{longest}k");
        let shown = format!(" {longest}");
        let cases: [(&[u8], &str); 6] = [
            (b"a b", " a%20b"),
            (b"-a", "=-a"),
            (longest.as_bytes(), &shown),
            (too_long.as_bytes(), " KEY"),
            (b"\x1b[2J", " '%1B[2J'"),
            (b"\xff", " %FF"),
        ];
        for (key, value) in cases {
            let expected = format!("; add --key{value} to limit the range to this record's key");
            assert_eq!(key_advice(key), expected);
        }
    }

    #[test]
    fn rejection_names_retry_and_skip() {
        assert_eq!(
            message("shop/s", "shop/a", &rejected("bad\x1b[2J", None)),
            "the application rejected the record at offset 4: bad [2J; fix the cause and run \
             `pyramid sub retry shop/s`, or run `pyramid sub skip shop/s --stream shop/a \
             --offset 4`, with --to for a range"
        );
    }

    #[test]
    fn skip_command_survives_a_long_error() {
        let key = SubscribedStream::whole("s", "a");
        let message =
            failing_record_message(&key, Offset::new(4), &"e".repeat(MESSAGE_BYTES_MAX), false);
        assert_eq!(message.len(), MESSAGE_BYTES_MAX);
        assert!(message.ends_with(&format!("run `pyramid sub skip s --stream a {SKIP_END}")));
    }

    #[test]
    fn other_halts_name_a_move_into_the_stream() {
        let stream_id = StreamId::new(8).unwrap();
        let stored = Position {
            stream_id,
            epoch: 1,
            offset: Offset::new(3),
        };
        for (halt, to) in [
            (
                HaltReason::StreamRecreated {
                    stored,
                    now: stream_id,
                },
                "8:2:5",
            ),
            (HaltReason::Trimmed { stored }, "8:2:5"),
            (
                HaltReason::RecordsLost {
                    stored,
                    end: Offset::new(7),
                },
                "8:2:7",
            ),
            (
                HaltReason::EpochChanged {
                    stored,
                    safe: Some(Offset::new(9)),
                },
                "8:2:9",
            ),
            (
                HaltReason::EpochChanged { stored, safe: None },
                "8:2:OFFSET",
            ),
            (
                HaltReason::AheadOfStream {
                    stored,
                    next: Offset::new(12),
                },
                "8:2:12",
            ),
        ] {
            let command = format!("move s --stream a --from 8:1:3 --to {to}`");
            let message = message("s", "a", &halt);
            assert!(message.contains(&command), "{message}");
        }
    }

    #[test]
    fn trim_during_another_halt_is_a_second_gap() {
        let stored = "8:1:9".parse::<PositionToken>().unwrap().0;
        let lost_from = |safe| {
            let safe = Some(Offset::new(safe));
            message("s", "a", &HaltReason::EpochChanged { stored, safe })
        };
        assert_eq!(
            lost_from(4),
            "the application is at 9 (stream 8, epoch 1), but the Writer has lost records from \
             offset 4 on; these offsets now hold other records, so undo the lost records from your \
             own data, or else replay the stream or restore a backup (follow \
             docs/guides/change-a-database.md), then run \
             `pyramid sub move s --stream a --from 8:1:9 --to 8:2:5`; the move also \
             leaves out the trimmed records at offsets 4 to 5 (exclusive), so restore their data first"
        );
        assert!(lost_from(5).ends_with("--to 8:2:5`"));
    }

    #[test]
    fn position_ahead_of_the_stream_points_to_the_procedure() {
        let stored = "8:2:30".parse::<PositionToken>().unwrap().0;
        let next = Offset::new(20);
        let message = message("s", "a", &HaltReason::AheadOfStream { stored, next });
        assert!(message.contains(DATABASE_GUIDE), "{message}");
    }

    #[test]
    fn missing_position_points_to_the_procedure() {
        assert_eq!(
            message("s", "a", &HaltReason::Shards(ShardFault::MissingRoot)),
            "the application has positions of shards, but none of the whole stream; restore its \
             database or replay the stream; follow docs/guides/change-a-database.md"
        );
    }

    #[test]
    fn one_move_covers_the_shards_with_the_same_halt() {
        let stream_id = StreamId::new(8).unwrap();
        let at = |epoch, offset| Position {
            stream_id,
            epoch,
            offset: Offset::new(offset),
        };
        let first_offset = Offset::new(5);
        let next_offset = Offset::new(20);
        let stream = StreamView {
            stream_id,
            epoch: 2,
            first_offset,
            next_offset,
            archived_offset: None,
        };
        let positions = [3, 4, 5, 9, 10, 30].map(|offset| at(1, offset));
        let positions = [&positions[..], &[at(2, 4), at(2, 12)]].concat();
        let safe = Offset::new(9);
        for (halt, shards, flags) in [
            (
                HaltReason::Trimmed { stored: at(1, 4) },
                "0, 1",
                "8:1:3 --through 4 --to 8:2:5",
            ),
            (
                HaltReason::EpochChanged {
                    stored: at(1, 10),
                    safe: Some(safe),
                },
                "4, 5",
                "8:1:10 --through 30 --to 8:2:9",
            ),
            (
                HaltReason::OtherShardPastLoss {
                    past: at(1, 30),
                    safe: Some(safe),
                },
                "4, 5",
                "8:1:10 --through 30 --to 8:2:9",
            ),
            (
                HaltReason::RecordsLost {
                    stored: at(1, 5),
                    end: Offset::new(10),
                },
                "2, 3",
                "8:1:5 --through 9 --to 8:2:10",
            ),
        ] {
            let found = HaltedShards::find(&halt, stream, &positions);
            let context = HaltContext {
                stream: Some(stream),
                shards: found,
                ..HaltContext::default()
            };
            let message = halt_message(&SubscribedStream::whole("s", "a"), &halt, &context);
            assert!(
                message.contains(&format!("; affected shards: {shards};")),
                "{message}"
            );
            assert!(message.ends_with(&format!("--from {flags}`")), "{message}");
        }
    }

    #[test]
    fn restoring_lost_records_needs_no_move() {
        let stream_id = StreamId::new(8).unwrap();
        let stored = Position {
            stream_id,
            epoch: 2,
            offset: Offset::new(6),
        };
        let message = message(
            "s",
            "a",
            &HaltReason::RecordsLost {
                stored,
                end: Offset::new(7),
            },
        );
        let advice = "which ends the halt; or, to do without them, run `pyramid sub move s ";
        assert!(message.contains(advice), "{message}");
    }

    #[test]
    fn ambiguous_start_names_a_statement_for_each_meaning() {
        let long = format!("{}:a", "o".repeat(800));
        for (name, is_in_source, rename, start) in [
            ("it's:a", false, "('it''s', 's')", "('s:a')"),
            ("s:old", true, "('s:old', 's:a')", "('s:a')"),
            (&long, false, "('OLD_NAME', 'NAME')", "('NAME:STREAM')"),
        ] {
            let halt = HaltReason::AmbiguousStart(OtherPosition {
                name: name.to_owned(),
                is_in_source,
                is_source_listed: false,
                has_functions: true,
            });
            let message = message("s", "a", &halt);
            assert!(
                message.contains(&format!("`SELECT pyramid_rename{rename};`")),
                "{message}"
            );
            assert!(
                message.ends_with(&format!("`SELECT pyramid_start{start};`")),
                "{message}"
            );
        }
    }

    #[test]
    fn position_of_a_listed_source_is_not_taken_away() {
        for has_functions in [false, true] {
            let halt = HaltReason::AmbiguousStart(OtherPosition {
                name: "s:old".to_owned(),
                is_in_source: true,
                is_source_listed: true,
                has_functions,
            });
            let message = message("s", "a", &halt);
            assert!(!message.contains("rename") && !message.contains("delete that position"));
            assert_eq!(message.contains("pyramid_start('s:a')"), has_functions);
        }
    }

    #[test]
    fn move_into_a_copy_has_the_translated_offset() {
        let stream = application::negotiation::tests::stream();
        for (stored, is_complete, end) in [
            ("6:1:112", true, "--to 7:2:12`"),
            (
                "6:1:125",
                true,
                "--to 7:2:20`; the copy lacks the old stream's offsets 120 to 125 (exclusive), so \
                 first import them, or correct your data",
            ),
            (
                "6:1:112",
                false,
                "the first record that the application lacks",
            ),
        ] {
            let mut origins = crate::delivery::moves::tests::origins();
            origins[0].copy_next_offset.take_if(|_| !is_complete);
            let context = HaltContext {
                stream: Some(stream),
                origins,
                ..HaltContext::default()
            };
            let halt = HaltReason::StreamRecreated {
                stored: stored.parse::<PositionToken>().unwrap().0,
                now: stream.stream_id,
            };
            let message = halt_message(&SubscribedStream::whole("s", "a"), &halt, &context);
            assert!(message.ends_with(end), "{message}");
            assert_eq!(message.contains("--to 7:2:OFFSET`"), !is_complete);
        }
    }

    #[test]
    fn move_into_a_copy_of_another_stream_has_no_offset() {
        let stream = application::negotiation::tests::stream();
        let context = HaltContext {
            stream: Some(stream),
            origins: crate::delivery::moves::tests::origins(),
            ..HaltContext::default()
        };
        let halt = HaltReason::StreamRecreated {
            stored: "5:1:112".parse::<PositionToken>().unwrap().0,
            now: stream.stream_id,
        };
        let message = halt_message(&SubscribedStream::whole("s", "a"), &halt, &context);
        assert!(message.contains("--to 7:2:OFFSET`"), "{message}");
    }

    #[test]
    fn replay_without_a_start_is_not_offered_a_rename() {
        let halt = HaltReason::AmbiguousStart(OtherPosition {
            name: "s:a#start".to_owned(),
            is_in_source: false,
            is_source_listed: false,
            has_functions: true,
        });
        let message = message("s", "a", &halt);
        assert!(message.contains("Earliest") && message.contains("pyramid_start('s:a')"));
        assert!(!message.contains("rename"), "{message}");
    }

    #[test]
    fn names_are_quoted_for_a_shell() {
        for (subscription, stream, command) in [
            (
                "a b",
                "it's $x",
                r"skip 'a b' --stream 'it'\''s $x' --offset 4`",
            ),
            ("-s", "-a", "skip --stream=-a --offset 4 -- -s`"),
        ] {
            let message = message(subscription, stream, &rejected("bad", None));
            let end = format!("{command}, with --to for a range");
            assert!(message.ends_with(&end), "{message}");
        }
    }

    #[test]
    fn commands_survive_long_reasons_and_names() {
        let halt = rejected(&"r".repeat(700), Some(NotParked::Refused("w".repeat(2000))));
        let subscription = "s".repeat(256);
        let fixed = advice(&subscription, "a", &halt, &HaltContext::default()).len() - 1;
        let longest = "a".repeat(MESSAGE_BYTES_MAX - CAUSE_BYTES_MIN - fixed);
        for (stream, shown) in [
            ("a", "a"),
            (&longest, &longest),
            (&format!("{longest}a"), "STREAM"),
        ] {
            let message = message(&subscription, stream, &halt);
            assert_eq!(message.len(), MESSAGE_BYTES_MAX);
            assert!(message.ends_with(&format!("--stream {shown} {SKIP_END}")));
            assert!(message.contains("offset 4: rrr") && message.contains("refused: www"));
        }
    }
}
