//! Implements `pyramid stream erasures`, which prints the receipts of erasures.

use std::collections::BTreeSet;

use pyramid_protocol::StreamName;
use pyramid_protocol::pb::v1 as pb;
use serde_json::{Value, json};

use super::places;
use crate::backend::BackendArgs;
use crate::connection::{explain, get_stream};
use crate::output::{Output, format_table, format_time, pluralize};

const HEADING: [&str; 10] = [
    "STREAM",
    "ID",
    "REQUESTED",
    "REQUESTER",
    "COMPLETED",
    "REMAINS",
    "REASON",
    "PLACES",
    "END",
    "RECORDS",
];

const KEPT_VERSIONS: &str = "The bucket keeps old versions of objects. They may have the erased \
    records until a lifecycle rule of the bucket expires them, also after the completion.";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream erasures orders

An erasure is complete once no byte of its records is left in the object store or in a replica's
files, and all of its PLACES are complete too: the parking streams and the outboxes that may have
copies. The number of records appears then, if you may read the stream. The list has all pending
erasures and the last 1,000 complete ones of each stream. REMAINS shows whether an erasure has left
the deletion events of its keys, which have nothing but the key.")]
pub(super) struct Args {
    /// The names of the streams.
    #[arg(value_name = "STREAM", required = true)]
    names: Vec<StreamName>,
}

pub(super) async fn run(
    args: Args,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let mut receipts = Vec::new();
    let mut notes = Vec::new();
    for name in args.names {
        let (target, name) = backend.clone().resolve_stream(name).await?;
        let access = target.access();
        let client = target.client().await?;
        let listed = client.list_erasures(name.as_str()).await;
        let listed = listed.map_err(|error| explain(&name, access, error))?;
        let all_places = listed.iter().flat_map(|it| &it.places);
        let pending = all_places.filter(|it| it.state() != pb::PlaceState::Complete);
        let pending: BTreeSet<_> = pending.map(|it| places::describe(&name, it)).collect();
        notes.extend(pending);
        receipts.extend(listed.into_iter().map(|it| (name.clone(), it)));
        let progress = get_stream(&client, &name, access).await?.erasure;
        notes.extend(progress.map(|it| format!("{name}: {}", progress_text(&it))));
    }
    if receipts.iter().any(|(_, it)| it.bucket_keeps_versions) {
        notes.push(KEPT_VERSIONS.to_owned());
    }
    let rows: Vec<_> = receipts
        .iter()
        .map(|(name, it)| receipt_row(name, it))
        .collect();
    let mut lines = format_table(HEADING.len() - 1, &HEADING, &rows);
    if !notes.is_empty() {
        lines.push(String::new());
        lines.extend(notes);
    }
    output.advise(
        lines,
        receipts.iter().map(|(name, it)| receipt_json(name, it)),
    )
}

fn receipt_row(stream: &StreamName, erasure: &pb::Erasure) -> Vec<String> {
    let end = erasure.end.unwrap_or_default();
    // A row is often saved alone, so it must not claim more than is true.
    let completed = match places::completed_time_ms(erasure).map(format_time) {
        None => "pending".to_owned(),
        Some(time) if erasure.bucket_keeps_versions => format!("{time}, except old versions"),
        Some(time) => time,
    };
    let remains = if erasure.spares_deletion_events {
        "key in deletion event, if any"
    } else {
        "nothing"
    };
    let place = |it: &pb::ErasurePlace| match it.state() == pb::PlaceState::Complete {
        true => places::name(it).to_owned(),
        false => format!("{} (pending)", places::name(it)),
    };
    let others = erasure.places.iter().map(place);
    let all_places: Vec<_> = [stream.to_string()].into_iter().chain(others).collect();
    vec![
        stream.to_string(),
        erasure.id.to_string(),
        format_time(erasure.requested_time_ms),
        erasure.requester.clone(),
        completed,
        remains.to_owned(),
        erasure.reason.clone(),
        all_places.join(", "),
        format!("{}:{}:{}", end.stream_id, end.epoch, end.offset),
        erasure
            .erased_records
            .map_or_else(|| "-".to_owned(), |it| it.to_string()),
    ]
}

fn receipt_json(stream: &StreamName, erasure: &pb::Erasure) -> Value {
    let end = erasure.end.unwrap_or_default();
    json!({
        "stream": stream.as_str(),
        "id": erasure.id,
        "stream_id": end.stream_id,
        "epoch": end.epoch,
        "next_offset": end.offset,
        "reason": erasure.reason,
        "requester": erasure.requester,
        "requested_time_ms": erasure.requested_time_ms,
        "completed_time_ms": places::completed_time_ms(erasure),
        "stream_completed_time_ms": erasure.completed_time_ms,
        "places": erasure.places.iter().map(places::to_json).collect::<Vec<_>>(),
        "erased_records": erasure.erased_records,
        "bucket_keeps_versions": erasure.bucket_keeps_versions,
        "spares_deletion_events": erasure.spares_deletion_events,
    })
}

pub(super) fn progress_text(progress: &pb::ErasureProgress) -> String {
    format!(
        "{}{} pending, {} to scan: {}",
        if progress.overdue { "OVERDUE: " } else { "" },
        pluralize(progress.pending_count, "request"),
        pluralize(progress.unscanned_records, "record"),
        progress.message
    )
}

pub(super) fn progress_json(progress: &pb::ErasureProgress) -> Value {
    json!({
        "pending_count": progress.pending_count,
        "unscanned_records": progress.unscanned_records,
        "message": progress.message,
        "overdue": progress.overdue,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_admits_old_versions_and_an_unknown_count() {
        let row = |erased_records, bucket_keeps_versions| {
            let erasure = pb::Erasure {
                completed_time_ms: Some(0),
                erased_records,
                bucket_keeps_versions,
                ..Default::default()
            };
            let row = receipt_row(&"orders".parse().unwrap(), &erasure);
            format!("{} | {}", row[4], row[9])
        };
        let time = format_time(0);
        assert_eq!(row(Some(0), false), format!("{time} | 0"));
        assert_eq!(row(None, true), format!("{time}, except old versions | -"));
    }
}
