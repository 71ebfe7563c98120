//! Prints what a recovery restores and leaves out, for `pyramid recover` and `pyramid verify`.

use std::ops::Range;

use pyramid_protocol::Offset;
use pyramid_runtime::{Clock, SystemClock};
use pyramid_storage::ObjectNames;
use pyramid_writer::recover::{AbandonedEpoch, Loss, RecoveryReport, SkippedObject};
use serde_json::{Value, json};

use crate::export_file::OUTBOX_SALVAGE_ADVICE;
use crate::output::{Output, format_table, format_time, known_time, pluralize};

/// Explains the mark that a rebuild from chunks leaves on a stream.
pub(crate) const LOST_CURSORS_ADVICE: &str = "new cursors are refused; set the lost ones with \
    `pyramid stream cursor set`, then run `pyramid stream cursor allow-new`";

/// Prints the report. `next` is the command that starts the Writer, or `None` after a dry run.
pub(crate) fn print_report(
    report: &RecoveryReport,
    names: &ObjectNames,
    next: Option<&str>,
    output: &mut Output,
) -> anyhow::Result<()> {
    output.advise(
        to_text(report, names, next),
        [to_json(report, names, next.is_some())],
    )
}

/// Returns a table of the streams, and an empty line.
pub(crate) fn stream_table(report: &RecoveryReport) -> Vec<String> {
    let time = |ms: Option<u64>| ms.map_or_else(|| "-".to_owned(), format_time);
    let rows: Vec<Vec<String>> = report
        .streams
        .iter()
        .map(|stream| {
            vec![
                stream.name.clone(),
                time(stream.newest_ms),
                stream.first_offset.to_string(),
                stream.next_offset.to_string(),
            ]
        })
        .collect();
    let mut lines = format_table(2, &["STREAM", "NEWEST RECORD", "FIRST", "NEXT"], &rows);
    lines.push(String::new());
    lines
}

fn to_text(report: &RecoveryReport, names: &ObjectNames, next: Option<&str>) -> Vec<String> {
    let mut lines = stream_table(report);
    let losses = report
        .losses
        .iter()
        .chain(&report.tail)
        .filter(|it| !report.is_in_notes(it));
    lines.extend(losses.map(ToString::to_string));
    lines.extend(note_lines(report));
    let streams = pluralize(
        u64::try_from(report.streams.len()).unwrap_or(u64::MAX),
        "stream",
    );
    let cluster_id = names.cluster_id();
    lines.push(match next {
        Some(_) => {
            format!(
                "recovered {streams} of cluster {cluster_id}, epoch {}",
                report.epoch
            )
        }
        None => format!(
            "would recover {streams} of cluster {cluster_id}, from epoch {}",
            report.epoch
        ),
    });
    lines.push(match report.index {
        Some(_) => end_line(report),
        None => "Only chunks were used, so streams have no permissions, producers or retention \
                 limits, and there are no subscriptions."
            .to_owned(),
    });
    lines.push(drain_line(report).to_owned());
    if report.index.is_none() {
        lines.push(format!("Cursors are lost too, so {LOST_CURSORS_ADVICE}."));
        lines.push(
            "An at-least-once subscription of these streams halts until `pyramid sub replay` sets \
             its start."
                .to_owned(),
        );
    }
    if report.unchecked_chunks > 0 {
        let count = pluralize(report.unchecked_chunks, "chunk");
        lines.push(format!(
            "Older history was not checked: {count}. `pyramid verify --all` reads it."
        ));
    }
    lines.push("A recovered Writer has one replica, even if the lost one had several.".to_owned());
    if let Some(next) = next {
        lines.extend([
            "Retention and the deletion of old objects stay off for the orphan age, a day by default."
                .to_owned(),
            "Once the Writer runs, `pyramid verify --after-recovery` lists what is left to do."
                .to_owned(),
            "Start `pyramid-writer` on this data directory, with the same object store and keys."
                .to_owned(),
            format!("Or start a local Writer: {next}"),
        ]);
    }
    lines
}

/// Describes where the recovery ends, and how much later the newest change in the bucket is.
pub(crate) fn end_line(report: &RecoveryReport) -> String {
    let time = format_time(report.time_ms);
    let index = report.index.unwrap_or(0);
    let later = match report
        .newest_ms
        .saturating_sub(report.time_ms)
        .div_ceil(1_000)
    {
        0 => String::new(),
        seconds => format!(" The newest change in the store is {seconds} s later."),
    };
    let age = format_age(SystemClock.wall_ms().saturating_sub(report.time_ms) / 1_000);
    format!(
        "The recovery ends at {time} ({age} ago), with log entry {index}. Later changes are left \
         out.{later}"
    )
}

/// States whether the Writer can have acknowledged appends after the end of the recovery.
pub(crate) fn drain_line(report: &RecoveryReport) -> &'static str {
    if report.ends_at_drain {
        "It ends at a drain, so no later append was acknowledged, unless that drain was undone."
    } else {
        "It does not end at a drain, so the store may lack appends that were acknowledged."
    }
}

/// Formats an age in the largest unit of which it has at least two.
fn format_age(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} d", seconds / 86_400),
    }
}

/// Describes what is worth knowing, but needs no decision.
fn note_lines(report: &RecoveryReport) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for stream in &report.streams {
        lines.extend(
            stream
                .notes()
                .map(|note| format!("{}: {note}", stream.name)),
        );
    }
    for stream in &report.erased_streams {
        lines.push(format!("{stream}: its later erasures are applied too"));
    }
    for key in &report.rebuilt_objects {
        lines.push(format!(
            "{key} is missing or damaged, and is rebuilt from other objects"
        ));
    }
    for SkippedObject { key, reason } in &report.ignored_objects {
        lines.push(format!("ignored {key}: {reason}"));
    }
    lines.extend(abandoned_lines(&report.abandoned));
    lines.extend(
        report
            .warnings
            .iter()
            .map(|it| format!("warning: {}", it.message)),
    );
    lines
}

pub(crate) fn abandoned_lines(epochs: &[AbandonedEpoch]) -> Vec<String> {
    let lines = epochs.iter().flat_map(|epoch| {
        let streams = epoch.streams.iter();
        streams
            .map(|it| format!("{}: {}", it.name, it.note()))
            .chain([epoch.note()])
    });
    let is_kept = |it: &AbandonedEpoch| !it.is_discarded && !it.streams.is_empty();
    let outbox = epochs.iter().any(is_kept).then_some(OUTBOX_SALVAGE_ADVICE);
    lines.chain(outbox.map(str::to_owned)).collect()
}

pub(crate) fn abandoned_json(epochs: &[AbandonedEpoch]) -> Vec<Value> {
    let epochs = epochs.iter().map(|epoch| {
        let streams = epoch.streams.iter().map(|it| {
            json!({
                "name": it.name,
                "stream_id": it.stream_id.get(),
                "from_offset": it.offsets.start.get(),
                "to_offset": it.offsets.end.get(),
                "command": it.command,
            })
        });
        json!({
            "epoch": epoch.epoch,
            "discarded": epoch.is_discarded,
            "streams": streams.collect::<Vec<_>>(),
            "error": epoch.error,
        })
    });
    epochs.collect()
}

pub(crate) fn streams_json(report: &RecoveryReport) -> Vec<Value> {
    let streams = report.streams.iter().map(|stream| {
        let range_json = |range: &Range<Offset>| {
            json!({"from_offset": range.start.get(), "to_offset": range.end.get()})
        };
        let missing = stream.missing.iter().map(range_json);
        let objects = stream.missing_objects.iter().filter_map(|(_, key)| key.as_ref());
        json!({
            "name": stream.name,
            "former_name": stream.former_name,
            "stream_id": stream.stream_id.get(),
            "first_offset": stream.first_offset.get(),
            "next_offset": stream.next_offset.get(),
            "last_time_ms": stream.newest_ms,
            "missing_ranges": missing.collect::<Vec<_>>(),
            "missing_objects": objects.map(ToString::to_string).collect::<Vec<_>>(),
            "accepted_ranges": stream.accepted.iter().map(range_json).collect::<Vec<_>>(),
        })
    });
    streams.collect()
}

fn to_json(report: &RecoveryReport, names: &ObjectNames, is_recovered: bool) -> Value {
    let loss_json = |loss: &Loss| json!({"stream": loss.stream(), "message": loss.to_string()});
    let warnings = report.warnings.iter();
    let warnings = warnings.map(|it| json!({"stream": it.stream, "message": it.message}));
    let ignored = report.ignored_objects.iter();
    let ignored = ignored.map(|it| json!({"object": it.key.to_string(), "message": it.reason}));
    json!({
        "recovered": is_recovered,
        "ended_at_drain": report.ends_at_drain,
        "cluster_id": names.cluster_id().to_string(),
        "epoch": report.epoch,
        "snapshot": report.snapshot.as_ref().map(ToString::to_string),
        "log_index": report.index,
        "log_time_ms": known_time(report.time_ms),
        "losses": report.losses.iter().map(loss_json).collect::<Vec<_>>(),
        "newest_time_ms": known_time(report.newest_ms),
        "left_out": report.tail.iter().map(loss_json).collect::<Vec<_>>(),
        "abandoned": abandoned_json(&report.abandoned),
        "warnings": warnings.collect::<Vec<_>>(),
        "erased_streams": report.erased_streams,
        "rebuilt_objects": report.rebuilt_objects.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "unchecked_chunk_count": report.unchecked_chunks,
        "ignored_objects": ignored.collect::<Vec<_>>(),
        "streams": streams_json(report),
    })
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::StreamId;
    use pyramid_storage::ClusterId;
    use pyramid_writer::recover::{AbandonedRecords, RecoveredStream};

    use super::*;

    #[test]
    fn end_of_a_recovery_has_its_age() {
        let ages = [119, 120, 7_199, 7_200, 172_799, 172_800].map(format_age);
        assert_eq!(ages, ["119 s", "2 min", "119 min", "2 h", "47 h", "2 d"]);
        let time_ms = SystemClock.wall_ms() - 80 * 3_600_000;
        let line = end_line(&RecoveryReport {
            time_ms,
            ..RecoveryReport::default()
        });
        assert!(line.contains("Z (3 d ago), with log entry"), "{line}");
    }

    #[test]
    fn report_names_left_out_records_once_and_gives_no_advice() {
        let stream = RecoveredStream {
            stream_id: StreamId::new(1).unwrap(),
            name: "a".to_owned(),
            former_name: None,
            first_offset: Offset::START,
            next_offset: Offset::new(55),
            newest_ms: None,
            missing: Vec::new(),
            missing_objects: Vec::new(),
            accepted: Vec::new(),
        };
        let abandoned = vec![AbandonedEpoch {
            streams: vec![AbandonedRecords {
                stream_id: stream.stream_id,
                name: "a".to_owned(),
                offsets: Offset::new(55)..Offset::new(85),
                command: "export".to_owned(),
            }],
            ..AbandonedEpoch::default()
        }];
        let left_out = |name: &str| Loss::LeftOut {
            stream: name.into(),
            from: Offset::new(55),
        };
        let gap = Loss::ArchiveGap {
            entries: 7..9,
            next: "next".parse().unwrap(),
        };
        let streams = vec![stream];
        let tail = vec![gap, left_out("a"), left_out("b")];
        let report = RecoveryReport {
            streams,
            tail,
            abandoned,
            ..RecoveryReport::default()
        };
        let names = ObjectNames::new("", ClusterId::new([7; 16])).unwrap();
        assert_eq!(
            to_text(&report, &names, Some("pyramid dev"))[3..6],
            [
                "the archive lacks the log entries 7 to 9 (exclusive) before next",
                "b: intact records from offset 55 on are left out",
                "a: offsets 55 to 85 (exclusive) are left out: `export`",
            ]
        );
    }

    #[test]
    fn later_erasures_are_in_the_text_and_the_json() {
        let names = ObjectNames::new("", ClusterId::new([7; 16])).unwrap();
        let report = RecoveryReport {
            erased_streams: ["a".to_owned()].into(),
            ..RecoveryReport::default()
        };
        assert_eq!(
            note_lines(&report),
            ["a: its later erasures are applied too"]
        );
        assert_eq!(
            to_json(&report, &names, false)["erased_streams"],
            json!(["a"])
        );
    }

    #[test]
    fn unchecked_history_is_mentioned() {
        let names = ObjectNames::new("", ClusterId::new([7; 16])).unwrap();
        let line = |unchecked_chunks| {
            let report = RecoveryReport {
                unchecked_chunks,
                ..RecoveryReport::default()
            };
            to_text(&report, &names, None)
                .into_iter()
                .find(|it| it.starts_with("Older history"))
        };
        let expected = "Older history was not checked: 1 chunk. `pyramid verify --all` reads it.";
        assert_eq!([line(0), line(1)], [None, Some(expected.to_owned())]);
    }
}
