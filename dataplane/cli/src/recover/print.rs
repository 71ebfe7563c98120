//! What was recovered, for people and for programs.

use pyramid_storage::ObjectNames;
use pyramid_writer::objects::recover::{LostStream, Report};
use serde_json::{Value, json};

use crate::log_time;
use crate::output::{Format, Output, counted, table};

/// Prints it. `next` is the command that starts the Writer; `None`: nothing was changed.
pub(super) fn report(
    report: &Report,
    names: &ObjectNames,
    next: Option<&str>,
    output: &mut Output,
) -> anyhow::Result<()> {
    match output.format() {
        Format::Json => output.json(&to_json(report, names, next))?,
        Format::Text => {
            for line in to_text(report, names, next) {
                output.line(line)?;
            }
        }
    }
    output.flush()
}

fn to_text(report: &Report, names: &ObjectNames, next: Option<&str>) -> Vec<String> {
    let time = |ms: Option<u64>| ms.map_or_else(|| "-".to_owned(), log_time::format);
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
    let mut lines = table(2, &["STREAM", "NEWEST RECORD", "FIRST", "NEXT"], &rows);
    lines.push(String::new());
    for stream in &report.streams {
        lines.extend(stream.losses().iter().map(|loss| format!("{}: {loss}", stream.name)));
    }
    lines.extend(report.lost_streams.iter().map(lost));
    for snapshot in &report.unreadable_snapshots {
        lines.push(format!("an older snapshot was used: {}", snapshot.reason));
    }
    let streams = counted(u64::try_from(report.streams.len()).unwrap_or(u64::MAX), "stream");
    let cluster_id = names.cluster_id();
    lines.push(match next {
        Some(_) => {
            format!("recovered {streams} of the cluster {cluster_id}, epoch {}", report.epoch)
        }
        None => format!("would recover {streams} of the cluster {cluster_id}"),
    });
    lines.push(
        "Records that were appended behind the newest ones and had not been shipped are not in the object \
         store."
            .to_owned(),
    );
    lines.extend(next.map(|next| format!("Start the Writer: {next}")));
    lines
}

fn lost(stream: &LostStream) -> String {
    let name = stream
        .name
        .clone()
        .unwrap_or_else(|| format!("the stream with the id {}", stream.stream_id));
    format!("{name} is lost: no key opens it, or it was deleted; its objects stay where they are")
}

fn to_json(report: &Report, names: &ObjectNames, next: Option<&str>) -> Value {
    let streams = report.streams.iter().map(|stream| {
        let missing = stream.missing.iter();
        let missing =
            missing.map(|range| json!({"from": range.start.get(), "to": range.end.get()}));
        json!({
            "name": stream.name,
            "stream_id": stream.stream_id.get(),
            "first_offset": stream.first_offset.get(),
            "next_offset": stream.next_offset.get(),
            "newest_time_ms": stream.newest_ms,
            "missing": missing.collect::<Vec<_>>(),
            "known_offset": stream.known_offset.get(),
        })
    });
    let lost = report.lost_streams.iter();
    let lost = lost.map(|lost| json!({"name": lost.name, "stream_id": lost.stream_id.get()}));
    let unreadable = report.unreadable_snapshots.iter();
    let unreadable =
        unreadable.map(|one| json!({"object": one.key.to_string(), "reason": one.reason}));
    json!({
        "recovered": next.is_some(),
        "complete": report.is_whole(),
        "cluster_id": names.cluster_id().to_string(),
        "epoch": report.epoch,
        "snapshot": report.snapshot.as_ref().map(ToString::to_string),
        "unreadable_snapshots": unreadable.collect::<Vec<_>>(),
        "streams": streams.collect::<Vec<_>>(),
        "lost_streams": lost.collect::<Vec<_>>(),
        "next": next,
    })
}
