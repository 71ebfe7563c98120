//! `pyramid sub list` and `status`.

use pyramid_protocol::limits::{SHARDS_MAX, SKIPS_MAX};
use pyramid_runtime::{Clock as _, SystemClock};
use serde_json::{Value, json};

use super::client::SubscriptionClient;
use super::model::{Skip, StreamProgress, Subscription, Summary, token};
use super::{outboxes, problems};
use crate::backend::BackendArgs;
use crate::cluster::Cluster;
use crate::connection::WriterTarget;
use crate::output::{
    Output, OutputFormat, escape_for_terminal, format_table, format_time, pluralize, print_notice,
};

/// The largest number of rows that a Writer returns for one subscription.
pub(super) const STREAM_ROWS_MAX: u32 = 1000;

const CONSOLE_ROWS_MAX: u32 = SHARDS_MAX;

const UNKNOWN: &str = "unknown";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid sub list
  pyramid sub ls --output json | jq '.lag_records'
  pyramid sub ls -A                            # All namespaces of a cluster

LAG is the number of records that the application has not accepted yet, and LAG-TIME is the age of
the oldest of them. A value that is not known is shown as `unknown`, and is null in JSON.
With shards, SHARDS shows their number, and each stream counts with its slowest shard.
Once a subscription has parked records, PARKED and LAST-PARKED show how many, and when.

States, of which the first that applies is shown:
  HALTED      A stream needs manual intervention; see `pyramid sub status NAME`
  NOT_READY   The Subscription is not applied, or lacks a Stream or a grant
  PAUSED      Delivery is paused
  RETRYING    Delivery is failing, or has made no progress for 30 s
  NO_PUSHER   No pusher is attached
  UNKNOWN     A position has not been reported recently, or the lag is unknown
  CAUGHT_UP   The application has accepted all records
  DELIVERING  Records are being delivered")]
pub(super) struct ListArgs {
    /// List the Subscriptions of all namespaces of a cluster.
    #[arg(short = 'A', long)]
    all_namespaces: bool,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid sub status
  pyramid sub status dev-orders --output json | jq '.streams[].lag_records'
  pyramid sub status billing -n shop           # A Subscription of a cluster

The worst streams come first: halted ones, then retrying ones, then those with the largest lag. A
Writer shows each stream once per pusher. A cluster shows 10 rows, or as many as a stream has
shards. The totals in the first line cover all streams.

Each shard has its own row, such as orders#5/32. Its LAG counts all records after its position, also
those of other shards. A shard that always lags most has a hot key.

Rows that are still in an outbox are in no lag. If the outbox of a stream is not sending, or is
backfilling a table, the first line says so. To wait until all rows are applied, use
`pyramid sub wait`.

NEXT is the offset that the next appended record gets. ACCEPTED is the offset that the application
has stored, and SOURCE is where that position is from:
  reported    A pusher has reported it recently
  remembered  A pusher reported it earlier, so the application may have come further
  start       No pusher has ever reported one, so the lag counts from the starting position
  operator    The operator last wrote it to the Subscription's status

States of a stream:
  ASKING     The pusher is querying the application for its position
  PUSHING    Records are being delivered
  WAITING    The application has accepted all records, or all archived ones with --archived-only
  PAUSED     The subscription is paused
  STANDBY    Another Pod holds the stream or shard
  RETRYING   Delivery is failing, or has made no progress for 30 s; the next line shows the cause
  HALTED_*   Delivery has stopped; the next line shows the cause and the command that ends it")]
pub(super) struct StatusArgs {
    /// Show only this subscription.
    #[arg(value_name = "NAME", conflicts_with = "all_namespaces")]
    name: Option<String>,

    /// Show the Subscriptions of all namespaces of a cluster.
    #[arg(short = 'A', long)]
    all_namespaces: bool,

    /// Maximum number of rows per subscription, up to 1000.
    #[arg(long = "limit", value_name = "N", default_value_t = SHARDS_MAX,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(STREAM_ROWS_MAX)))]
    max_rows: u32,
}

pub(super) async fn list(
    args: ListArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let mut client = SubscriptionClient::open(backend).await?;
    let all = client.summaries(args.all_namespaces).await?;
    note_delay(&client, all.len(), output);
    output.print_all(summary_table(&all), all.iter().map(summary_json))
}

pub(super) async fn status(
    args: StatusArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let StatusArgs {
        name,
        all_namespaces,
        max_rows,
    } = args;
    let mut client = SubscriptionClient::open(backend).await?;
    let name = name.map(|it| client.resolve(&it));
    let all = Box::pin(client.statuses(name.as_ref(), all_namespaces, max_rows)).await?;
    let blocks: Vec<_> = all.iter().map(status_lines).collect();
    note_delay(&client, all.len(), output);
    output.advise(blocks.join(&String::new()), all.iter().map(status_json))
}

/// The status of a Subscription object does not say when its numbers were measured.
fn note_delay(client: &SubscriptionClient, subscription_count: usize, output: &Output) {
    let is_current = matches!(client, SubscriptionClient::Writer(..));
    if !is_current && subscription_count > 0 && output.format() == OutputFormat::Text {
        print_notice("note: these numbers are from the operator, and can be 30 s old or more");
    }
}

/// Returns the JSON output of `pyramid sub status` and its problems, for the console.
pub(crate) async fn statuses_of_writer(target: &WriterTarget) -> anyhow::Result<Vec<Value>> {
    let mut admin = target.admin().await?;
    let mut all = super::writer::list(&mut admin, "", CONSOLE_ROWS_MAX).await?;
    super::writer::add_outboxes(&mut admin, &mut all).await?;
    Ok(all.iter().map(console_json).collect())
}

/// Does the same for the namespace of a cluster.
pub(crate) async fn statuses_of_cluster(cluster: &Cluster) -> anyhow::Result<Vec<Value>> {
    #[cfg(feature = "kubernetes")]
    return super::objects::console_statuses(cluster, CONSOLE_ROWS_MAX)
        .await
        .map(|all| all.iter().map(console_json).collect());
    #[cfg(not(feature = "kubernetes"))]
    match *cluster {}
}

fn console_json(subscription: &Subscription) -> Value {
    let mut object = status_json(subscription);
    let mut problems = problems::find(subscription, SystemClock.wall_ms());
    problems.extend(outboxes::problems(&subscription.stopped_outboxes));
    problems.sort_by_key(|it| it.severity);
    if let Some(fields) = object.as_object_mut() {
        fields.insert("problems".to_owned(), json!(problems));
    }
    object
}

fn summary_json(summary: &Summary) -> Value {
    summary.name.to_json(&json!({
        "state": summary.state(),
        "paused": summary.paused,
        "stream_count": summary.stream_count,
        "shard_count": summary.shards.max(1),
        "pusher_count": summary.pushers,
        "lag_records": summary.lag_records,
        "lag_seconds": summary.lag_seconds,
        "parked_records": summary.parked_records,
        "parked_time_ms": summary.parked_time_ms,
        "message": summary.message,
    }))
}

fn status_json(subscription: &Subscription) -> Value {
    let mut object = summary_json(&subscription.summary);
    let stopped_outboxes = subscription.stopped_outboxes.iter();
    let details = [
        (
            "stopped_outboxes",
            stopped_outboxes.map(outboxes::to_json).collect(),
        ),
        ("archived_only", json!(subscription.archived_only)),
        ("at_least_once", json!(subscription.at_least_once)),
        ("park_to", json!(subscription.park_to)),
        (
            "skips",
            subscription.skips.iter().map(Skip::to_json).collect(),
        ),
        ("streams", json!(subscription.streams)),
        ("omitted_stream_count", json!(subscription.streams_omitted)),
    ];
    if let Some(fields) = object.as_object_mut() {
        fields.extend(details.map(|(name, value)| (name.to_owned(), value)));
    }
    object
}

fn format_count(count: Option<u64>) -> String {
    count.map_or(UNKNOWN.to_owned(), |count| count.to_string())
}

/// Formats an age in its two largest units: `59s`, `1m30s`, `2d3h`.
fn format_age(seconds: Option<u64>) -> String {
    match seconds {
        None => UNKNOWN.to_owned(),
        Some(seconds @ ..60) => format!("{seconds}s"),
        Some(seconds @ ..3_600) => format!("{}m{}s", seconds / 60, seconds % 60),
        Some(seconds @ ..86_400) => format!("{}h{}m", seconds / 3_600, seconds % 3_600 / 60),
        Some(seconds) => format!("{}d{}h", seconds / 86_400, seconds % 86_400 / 3_600),
    }
}

fn summary_table(summaries: &[Summary]) -> Vec<String> {
    let has_parked = summaries
        .iter()
        .any(|summary| summary.parked_time_ms.is_some());
    let has_shards = summaries.iter().any(|summary| summary.shards > 1);
    let row = |summary: &Summary| {
        let mut row = vec![summary.name.to_string(), summary.state().to_owned()];
        row.push(format_count(summary.stream_count));
        row.extend(has_shards.then(|| summary.shards.max(1).to_string()));
        row.extend([summary.pushers, summary.lag_records].map(format_count));
        row.push(format_age(summary.lag_seconds));
        if has_parked {
            row.push(format_count(summary.parked_records));
            row.push(summary.parked_time_ms.map_or("-".to_owned(), format_time));
        }
        row
    };
    let mut heading = vec!["SUBSCRIPTION", "STATE", "STREAMS"];
    heading.extend(has_shards.then_some("SHARDS"));
    heading.extend(["PUSHERS", "LAG", "LAG-TIME"]);
    if has_parked {
        heading.extend(["PARKED", "LAST-PARKED"]);
    }
    format_table(2, &heading, &summaries.iter().map(row).collect::<Vec<_>>())
}

/// Returns the totals of a subscription, followed by its indented details.
fn status_lines(subscription: &Subscription) -> Vec<String> {
    let Subscription {
        summary,
        archived_only,
        at_least_once,
        park_to,
        skips,
        streams,
        streams_omitted,
        stopped_outboxes,
        ..
    } = subscription;
    let mut details = Vec::new();
    if !summary.message.is_empty() {
        details.push(summary.message.clone());
    }
    let problems = problems::find(subscription, SystemClock.wall_ms());
    let advice = problems.into_iter().map(|it| it.advice);
    details.extend(advice.filter(|it| !it.is_empty()));
    details.extend(outboxes::lines(stopped_outboxes));
    details.extend(stream_table(streams));
    if *streams_omitted > 0 {
        details.push(format!(
            "{} omitted",
            pluralize(*streams_omitted, "more row")
        ));
    }
    details.extend(at_least_once.then(|| "Delivers at least once".to_owned()));
    details.extend(archived_only.then(|| "Delivers only archived records".to_owned()));
    details.extend(park_to.iter().map(|to| format!("Parking target: {to}")));
    if !skips.is_empty() {
        details.push(format!("Skips ({} of {SKIPS_MAX}):", skips.len()));
    }
    for skip in skips {
        details.push(format!("  {}", describe_skip(skip)));
        if subscription.is_left_over(skip) {
            details.push(format!(
                "    left over, and has no further effect; remove it with {}",
                skip.unskip_command(&summary.name)
            ));
        }
    }
    let counted = |count: Option<u64>, noun: &str| {
        count.map_or_else(
            || format!("{UNKNOWN} {noun}s"),
            |count| pluralize(count, noun),
        )
    };
    let parked = summary
        .parked_records
        .zip(summary.parked_time_ms)
        .map(|(records, time_ms)| {
            format!(
                ", {} parked, the last at {}",
                pluralize(records, "record"),
                format_time(time_ms)
            )
        });
    let shards = (summary.shards > 1).then(|| format!("{} shards, ", summary.shards));
    let totals = format!(
        "{}: {}, {}{}, lag {}, lag time {}{}{}",
        summary.name,
        summary.state(),
        shards.unwrap_or_default(),
        counted(summary.pushers, "pusher"),
        summary
            .lag_records
            .map_or(UNKNOWN.to_owned(), |lag| pluralize(lag, "record")),
        format_age(summary.lag_seconds),
        parked.unwrap_or_default(),
        escape_for_terminal(&outboxes::headline(stopped_outboxes))
    );
    let details = details
        .iter()
        .map(|line| format!("  {}", escape_for_terminal(line)));
    std::iter::once(totals).chain(details).collect()
}

fn describe_skip(skip: &Skip) -> String {
    let Skip {
        stream,
        at,
        resume_at,
        reason,
        ..
    } = skip;
    match resume_at {
        None => format!(
            "{stream} {} ({}){}{}: {reason}",
            skip.offsets(),
            token(*at),
            skip.key_argument(", key "),
            if skip.park { ", parked" } else { "" }
        ),
        Some(to) => format!("{stream} {} to {}: {reason}", skip.origin(), token(*to)),
    }
}

/// Returns a row per cursor and pusher, each followed by its notes.
fn stream_table(streams: &[StreamProgress]) -> Vec<String> {
    if streams.is_empty() {
        return Vec::new();
    }
    let row = |it: &StreamProgress| {
        let texts = [
            Some(&*it.cursor),
            it.pod.as_deref(),
            it.state.as_deref(),
            it.position_source,
        ];
        // The cells are escaped before they are aligned.
        let mut row = texts
            .map(|text| escape_for_terminal(text.unwrap_or("-")).into())
            .to_vec();
        let offset = |offset: Option<u64>| offset.map_or("-".to_owned(), |it| it.to_string());
        row.extend([it.accepted_offset, it.next_offset].map(offset));
        row.extend([format_count(it.lag_records), format_age(it.lag_seconds)]);
        row
    };
    let heading = [
        "STREAM", "PUSHER", "STATE", "SOURCE", "ACCEPTED", "NEXT", "LAG", "LAG-TIME",
    ];
    let rows = format_table(4, &heading, &streams.iter().map(row).collect::<Vec<_>>());
    let above = std::iter::once(None).chain(streams.iter().map(Some));
    let notes = streams
        .iter()
        .zip(above)
        .map(|(it, above)| stream_notes(it, above));
    let notes = std::iter::once(Vec::new()).chain(notes);
    rows.into_iter()
        .zip(notes)
        .flat_map(|(row, notes)| [row].into_iter().chain(notes))
        .collect()
}

fn stream_notes(progress: &StreamProgress, above: Option<&StreamProgress>) -> Vec<String> {
    // One cause often halts all shards of a stream.
    let is_repeated = progress.is_halted()
        && above.is_some_and(|it| it.stream == progress.stream && it.message == progress.message);
    let message = if is_repeated {
        "as above"
    } else {
        progress.message.as_str()
    };
    let message = match (progress.retrying_seconds, progress.push_records) {
        (None, _) => message.to_owned(),
        (Some(seconds), None | Some(0)) => format!("retrying for {seconds} s: {message}"),
        (Some(seconds), Some(records)) => {
            let records = pluralize(records, "record");
            format!("retrying a push of {records} for {seconds} s: {message}")
        }
    };
    let expiring = progress
        .expiring_records
        .filter(|&count| count > 0)
        .map(problems::expiry_note);
    let notes = [message]
        .into_iter()
        .filter(|message| !message.is_empty())
        .chain(expiring);
    notes.map(|note| format!("  {note}")).collect()
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::v1::PushState;

    use super::*;
    use crate::commands::sub::model::tests::{at, name, progress, skip};

    #[test]
    fn unknown_values_are_never_shown_as_zero() {
        let unknown = Summary {
            name: name(),
            ..Summary::default()
        };
        let zero = Some(0);
        let known = Summary {
            pushers: Some(2),
            lag_records: zero,
            lag_seconds: zero,
            ..unknown.clone()
        };
        let expected = [
            "SUBSCRIPTION  STATE      STREAMS  PUSHERS      LAG  LAG-TIME",
            "billing       UNKNOWN    unknown  unknown  unknown   unknown",
            "billing       CAUGHT_UP  unknown        2        0        0s",
        ];
        assert_eq!(summary_table(&[unknown.clone(), known]), expected);
        let expected = json!({
            "name": "billing", "state": "UNKNOWN", "paused": false, "stream_count": null,
            "pusher_count": null, "lag_records": null, "lag_seconds": null, "message": "",
            "parked_records": null, "parked_time_ms": null, "shard_count": 1,
        });
        assert_eq!(summary_json(&unknown), expected);
    }

    #[test]
    fn parked_records_are_shown_with_their_time() {
        let none = Summary {
            name: name(),
            parked_records: Some(0),
            ..Summary::default()
        };
        let summary = Summary {
            parked_records: Some(45),
            parked_time_ms: Some(61_000),
            ..none.clone()
        };
        let table = summary_table(&[none, summary.clone()]);
        let ends = table
            .iter()
            .map(|row| row.split_whitespace().skip(6).collect::<Vec<_>>());
        let time = "1970-01-01T00:01:01.000Z";
        assert_eq!(
            ends.collect::<Vec<_>>(),
            [["PARKED", "LAST-PARKED"], ["0", "-"], ["45", time]]
        );
        let totals = status_lines(&Subscription {
            summary,
            ..Subscription::default()
        })
        .remove(0);
        assert!(
            totals.ends_with(&format!(", 45 records parked, the last at {time}")),
            "{totals}"
        );
    }

    #[test]
    fn age_has_two_units() {
        let ages = [59, 60, 3_599, 3_600, 86_399, 86_400].map(|it| format_age(Some(it)));
        assert_eq!(ages, ["59s", "1m0s", "59m59s", "1h0m", "23h59m", "1d0h"]);
    }

    const LEFT_OVER: &str = "      left over, and has no further effect; remove it \
                             with `pyramid sub unskip billing --stream orders --offset 7:1:4`";

    fn retrying(text: &str) -> Subscription {
        let stream = StreamProgress {
            pod: Some(text.to_owned()),
            next_offset: Some(10),
            lag_records: Some(3),
            lag_seconds: Some(90),
            position_source: Some("reported"),
            message: text.to_owned(),
            expiring_records: Some(2),
            retrying_seconds: Some(61),
            push_records: Some(1),
            ..progress(PushState::Retrying, 7)
        };
        let summary = Summary {
            name: name(),
            has_retrying_stream: true,
            pushers: Some(1),
            message: text.to_owned(),
            ..Summary::default()
        };
        Subscription {
            summary,
            archived_only: false,
            at_least_once: false,
            park_to: Some("parked".to_owned()),
            skips: vec![
                Skip {
                    reason: text.to_owned(),
                    ..skip(2)
                },
                Skip {
                    resume_at: Some(at(6)),
                    ..skip(4)
                },
            ],
            streams: vec![stream],
            streams_omitted: 5,
            ..Subscription::default()
        }
    }

    #[test]
    fn status_shows_streams_omissions_and_skips() {
        let expected = [
            "billing: RETRYING, 1 pusher, lag unknown, lag time unknown",
            "  text",
            "  unread records are expiring, so raise the retention to keep those that are left",
            "  STREAM  PUSHER  STATE     SOURCE    ACCEPTED  NEXT  LAG  LAG-TIME",
            "  orders  text    RETRYING  reported         7    10    3     1m30s",
            "    retrying a push of 1 record for 61 s: text",
            "    retention has removed or will soon remove 2 unread records",
            "  5 more rows omitted",
            "  Parking target: parked",
            "  Skips (2 of 100):",
            "    orders offset 2 (7:1:2): text",
            "    orders from 7:1:4 to 7:1:6: bad",
            LEFT_OVER,
        ];
        assert_eq!(status_lines(&retrying("text")), expected);
    }

    #[test]
    fn shards_keys_and_ranged_moves_are_shown() {
        let mut sharded = retrying("text");
        sharded.summary.shards = 32;
        sharded.streams[0].cursor = "orders#5/32".to_owned();
        sharded.skips[0].key = "a b".into();
        sharded.skips[1].to_offset = Some(6);
        let lines = status_lines(&sharded);
        assert_eq!(
            lines[0],
            "billing: RETRYING, 32 shards, 1 pusher, lag unknown, lag time unknown"
        );
        assert!(lines[4].starts_with("  orders#5/32  text  "), "{lines:?}");
        let skips = [
            "    orders offset 2 (7:1:2), key a%20b: text",
            "    orders from 7:1:4 through 5 to 7:1:6: bad",
            LEFT_OVER,
        ];
        assert!(lines.ends_with(&skips.map(str::to_owned)), "{lines:?}");
        let table = summary_table(&[sharded.summary, retrying("text").summary]);
        let column = table
            .iter()
            .map(|row| row.split_whitespace().nth(3).unwrap());
        assert_eq!(column.collect::<Vec<_>>(), ["SHARDS", "32", "1"]);
    }

    #[test]
    fn halt_of_several_shards_is_explained_once() {
        let halted = |message: &str| StreamProgress {
            message: message.to_owned(),
            ..progress(PushState::HaltedShardMismatch, 7)
        };
        let lines = stream_table(&["a", "a", "a", "b"].map(halted));
        let notes: Vec<_> = lines
            .iter()
            .filter_map(|line| line.strip_prefix("  "))
            .collect();
        assert_eq!(notes, ["a", "as above", "as above", "b"]);
    }

    #[test]
    fn remote_text_cannot_control_the_terminal() {
        let text = status_lines(&retrying("\x1b[2J\r\n\u{9b}")).concat();
        assert!(!text.contains(char::is_control), "{text:?}");
    }
}
