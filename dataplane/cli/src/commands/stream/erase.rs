//! Implements `pyramid stream erase` and `erasures`. Neither prints a key, because their output is
//! often kept as a receipt.

use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context, ensure};
use bytes::Bytes;
use clap::ArgGroup;
use clap::builder::NonEmptyStringValueParser;
use pyramid_client::Client;
use pyramid_protocol::StreamName;
use pyramid_protocol::limits::ERASURE_SELECTORS_MAX;
use pyramid_protocol::pb::v1 as pb;
use serde_json::{Value, json};

use crate::backend::BackendArgs;
use crate::connection::{explain, get_stream};
use crate::output::{Output, confirm, format_table, format_time, pluralize, shell_quote};
use crate::records::key;
use crate::records::offset::OffsetArg;

/// The number of keys in one request, and also of ranges. So many of the longest keys fit its size.
const SELECTORS_PER_KIND_MAX: usize = ERASURE_SELECTORS_MAX / 2;

#[derive(Debug, clap::Args)]
#[command(group(ArgGroup::new("selectors").required(true).multiple(true)))]
#[command(after_help = "\
Examples:
  pyramid stream erase orders --key customer-4711 --reason 'request 2027-014' --yes
  pyramid stream erase orders --offset 17 --offset 20..30 --reason 'incident 88' --yes

An erasure cannot be undone. The records lose their values, keys and headers, and keep their offsets
and times. They are unreadable at once, and `pyramid stream erasures` shows when their bytes are
gone. Later records, and copies in other streams or in databases, are not erased.")]
pub(super) struct EraseArgs {
    /// The name of the stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,

    /// Erase all records that have exactly this key, which is percent-encoded. Can be repeated.
    #[arg(long = "key", value_name = "KEY", value_parser = key::parse_flag, group = "selectors")]
    keys: Vec<Bytes>,

    /// Read keys from a file, with one percent-encoded key per line. Can be repeated.
    #[arg(long = "file", value_name = "FILE", group = "selectors")]
    keys_from: Vec<PathBuf>,

    /// Erase the record at this offset or position. `20..30` selects the offsets 20 to 29. Can be
    /// repeated.
    #[arg(long = "offset", value_name = "OFFSET", group = "selectors")]
    offsets: Vec<RangeArg>,

    /// Why the records are erased, in at most 256 bytes. It is stored and logged, so name a ticket
    /// and not the person.
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    reason: String,

    /// Erase without asking for confirmation.
    #[arg(long)]
    yes: bool,
}

/// A range of at least one offset.
#[derive(Clone, Copy, Debug)]
struct RangeArg {
    start: OffsetArg,
    /// The exclusive end.
    end: OffsetArg,
}

impl FromStr for RangeArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let expected =
            "expected an offset, a position such as 4711:1:20, or a range such as 20..30";
        let parse = |text: &str| text.parse::<OffsetArg>().ok().ok_or(expected);
        let bounds = text.split_once("..");
        let start = parse(bounds.map_or(text, |(start, _)| start))?;
        let end = match bounds {
            Some((_, end)) => parse(end)?,
            None => OffsetArg::Offset(start.get().checked_add(1).ok_or(expected)?),
        };
        if end.get() <= start.get() {
            return Err("the range is empty; its end is exclusive, so 20..21 is one record");
        }
        Ok(Self { start, end })
    }
}

impl RangeArg {
    /// Returns the offsets. Fails unless the stream's current history has reached all of them.
    async fn resolve(
        self,
        client: &Client,
        name: &StreamName,
        info: &pb::StreamInfo,
    ) -> anyhow::Result<pb::OffsetRange> {
        let Self { start, end } = self;
        ensure!(
            end.get() <= info.next_offset,
            "nothing was erased, because {name} has no record at offset {}; its next offset is {}",
            end.get() - 1,
            info.next_offset
        );
        let records = end.get() - start.get();
        let start = start.in_epoch(client, name, info.epoch, records).await;
        let end = end.in_epoch(client, name, info.epoch, 0).await;
        Ok(pb::OffsetRange {
            base_offset: start.resolve(info.stream_id, info.epoch)?,
            next_offset: end.resolve(info.stream_id, info.epoch)?,
        })
    }
}

pub(super) async fn erase(
    args: EraseArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let EraseArgs {
        name,
        mut keys,
        keys_from,
        offsets,
        reason,
        yes,
    } = args;
    for path in keys_from {
        let action = || format!("read keys from {}", path.display());
        let text = std::fs::read_to_string(&path).with_context(action)?;
        keys.extend(parse_keys(&text).with_context(action)?);
    }
    keys.sort_unstable();
    keys.dedup();
    let (target, name) = backend.resolve_stream(name).await?;
    let access = target.access();
    let client = target.client().await?;
    let before = get_stream(&client, &name, access).await?;
    let mut ranges = Vec::new();
    for range in offsets {
        ranges.push(range.resolve(&client, &name, &before).await?);
    }
    let selection = describe_selection(&keys, &ranges);
    let mut whole = pb::EraseRequest {
        stream: name.to_string(),
        end: None,
        keys,
        ranges,
        reason,
    };
    // The Writer would store the reason with each part that lacks that key.
    ensure!(
        !whole.has_key_in_reason(),
        "nothing was erased, because the reason contains one of the keys; it is stored and logged, \
         so refer to a ticket instead"
    );
    if !yes {
        confirm(&format!("Permanently erase {selection} from {name}?")).await?;
    }
    // The keys may have got more records while the question was open.
    let end = end_in_same_history(&before, &get_stream(&client, &name, access).await?)?;
    whole.end = Some(end);
    let mut ids = Vec::new();
    for request in split(whole) {
        match client.erase(request).await {
            Ok(response) => ids.push(response.id),
            Err(error) if ids.is_empty() => return Err(explain(&name, access, error)),
            Err(error) => {
                let advice = "only some of the records were erased, so repeat the command";
                return Err(explain(&name, access, error).context(advice));
            }
        }
    }
    let text = format!(
        "erasing {selection} from {name}, before offset {}. They are unreadable now, but the \
         erasure is not complete until `pyramid stream erasures {}` shows a time under COMPLETED. \
         Run it with the same connection options, such as the service account",
        end.offset,
        shell_quote(name.as_str())
    );
    let json = json!({ "stream": name.as_str(), "ids": ids, "next_offset": end.offset });
    output.print(&text, &json)
}

/// Parses one key per line. A key with a stray character would silently erase nothing.
fn parse_keys(text: &str) -> anyhow::Result<Vec<Bytes>> {
    let mut keys = Vec::new();
    for (number, line) in (1_u64..).zip(text.lines()) {
        let line = line.trim_start_matches('\u{feff}');
        ensure!(
            line == line.trim() && !line.contains(char::is_control),
            "line {number} has a control character, or a space at one end; remove it, or \
             percent-encode it"
        );
        ensure!(
            !line.starts_with('"'),
            "line {number} is quoted, as in JSON or CSV; remove the quotes, or write %22 if the \
             key has them"
        );
        if !line.is_empty() {
            keys.push(key::parse_flag(line).with_context(|| format!("line {number}"))?);
        }
    }
    ensure!(!keys.is_empty(), "the file has no keys");
    Ok(keys)
}

fn describe_selection(keys: &[Bytes], ranges: &[pb::OffsetRange]) -> String {
    let mut parts = Vec::new();
    if !keys.is_empty() {
        parts.push(format!("of {}", pluralize(keys.len() as u64, "key")));
    }
    let lens = ranges.iter().map(|it| it.next_offset - it.base_offset);
    if let count @ 1.. = lens.fold(0, u64::saturating_add) {
        parts.push(format!("at {}", pluralize(count, "offset")));
    }
    format!("the records {}", parts.join(" and "))
}

/// Returns the end of the stream, unless its offsets may now belong to other records.
fn end_in_same_history(
    before: &pb::StreamInfo,
    now: &pb::StreamInfo,
) -> anyhow::Result<pb::Position> {
    ensure!(
        now.stream_id == before.stream_id && now.epoch == before.epoch,
        "nothing was erased, because the stream was just recreated or recovered; check its \
         records, and run the command again"
    );
    Ok(pb::Position {
        stream_id: now.stream_id,
        epoch: now.epoch,
        offset: now.next_offset,
    })
}

/// Divides a request into ones that are within the Writer's limits.
fn split(mut whole: pb::EraseRequest) -> Vec<pb::EraseRequest> {
    let mut keys = std::mem::take(&mut whole.keys).into_iter();
    let mut ranges = std::mem::take(&mut whole.ranges).into_iter();
    let count = keys
        .len()
        .max(ranges.len())
        .div_ceil(SELECTORS_PER_KIND_MAX);
    (0..count)
        .map(|_| pb::EraseRequest {
            keys: keys.by_ref().take(SELECTORS_PER_KIND_MAX).collect(),
            ranges: ranges.by_ref().take(SELECTORS_PER_KIND_MAX).collect(),
            ..whole.clone()
        })
        .collect()
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream erasures orders

An erasure is complete once no byte of its records is left in the object store or in a replica's
files. The list has all pending erasures and the last 1,000 complete ones.")]
pub(super) struct ListArgs {
    /// The name of the stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,
}

pub(super) async fn list(
    args: ListArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let (target, name) = backend.resolve_stream(args.name).await?;
    let access = target.access();
    let client = target.client().await?;
    let erasures = client
        .list_erasures(name.as_str())
        .await
        .map_err(|error| explain(&name, access, error))?;
    let progress = get_stream(&client, &name, access).await?.erasure;
    let heading = ["ID", "REQUESTED", "COMPLETED", "REASON", "END"];
    let rows: Vec<_> = erasures.iter().map(receipt_row).collect();
    let mut lines = format_table(4, &heading, &rows);
    if let Some(progress) = &progress {
        lines.extend([String::new(), progress_text(progress)]);
    }
    output.print_all(lines, erasures.iter().map(receipt_json))
}

fn receipt_row(erasure: &pb::Erasure) -> Vec<String> {
    let end = erasure.end.unwrap_or_default();
    let completed = erasure.completed_time_ms.map(format_time);
    vec![
        erasure.id.to_string(),
        format_time(erasure.requested_time_ms),
        completed.unwrap_or_else(|| "pending".to_owned()),
        erasure.reason.clone(),
        format!("{}:{}:{}", end.stream_id, end.epoch, end.offset),
    ]
}

fn receipt_json(erasure: &pb::Erasure) -> Value {
    let end = erasure.end.unwrap_or_default();
    json!({
        "id": erasure.id,
        "stream_id": end.stream_id,
        "epoch": end.epoch,
        "next_offset": end.offset,
        "reason": erasure.reason,
        "requested_time_ms": erasure.requested_time_ms,
        "completed_time_ms": erasure.completed_time_ms,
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
    use prost::Message as _;
    use pyramid_protocol::limits::{
        ERASURE_REASON_BYTES_MAX, KEY_BYTES_MAX, REQUEST_BYTES_MAX, STREAM_NAME_BYTES_MAX,
    };

    use super::*;

    #[test]
    fn range_has_an_exclusive_end_and_is_never_open() {
        let parse = |text: &str| {
            let range = text.parse::<RangeArg>().ok()?;
            Some(range.start.get()..range.end.get())
        };
        for text in ["7", "7..8", "4711:1:7", "4711:1:7..4711:1:8"] {
            assert_eq!(parse(text), Some(7..8), "{text}");
        }
        for text in ["", "7..7", "8..7", "7..", "..7", "7..=8", "7-8"] {
            assert_eq!(parse(text), None, "{text}");
        }
        assert_eq!(parse(&u64::MAX.to_string()), None);
    }

    #[test]
    fn stray_characters_never_become_part_of_a_key() {
        let keys = parse_keys("\u{feff}ann\r\n\nb b%20\neve").unwrap();
        assert_eq!(keys, ["ann", "b b ", "eve"]);
        for text in ["", "\n", "ann \n", "ann\t17", "ann\rbob", "ann%", "\"ann\""] {
            let error = format!("{:#}", parse_keys(text).unwrap_err());
            assert!(!error.contains("ann"), "{error}");
        }
    }

    #[test]
    fn end_may_move_only_within_one_history() {
        let info = |stream_id, epoch, next_offset| pb::StreamInfo {
            stream_id,
            epoch,
            next_offset,
            ..pb::StreamInfo::default()
        };
        let ends = [info(1, 0, 9), info(2, 0, 9), info(1, 1, 9)]
            .map(|now| Some(end_in_same_history(&info(1, 0, 5), &now).ok()?.offset));
        assert_eq!(ends, [Some(9), None, None]);
    }

    #[test]
    fn largest_requests_are_within_the_limits() {
        let range = pb::OffsetRange {
            base_offset: u64::MAX - 1,
            next_offset: u64::MAX,
        };
        let request = |key_count, range_count| pb::EraseRequest {
            stream: "s".repeat(STREAM_NAME_BYTES_MAX),
            end: Some(pb::Position {
                stream_id: u64::MAX,
                epoch: u64::MAX,
                offset: u64::MAX,
            }),
            keys: vec![Bytes::from(vec![b'k'; KEY_BYTES_MAX]); key_count],
            ranges: vec![range; range_count],
            reason: "r".repeat(ERASURE_REASON_BYTES_MAX),
        };
        let max = SELECTORS_PER_KIND_MAX;
        let full = || request(max, max);
        assert!(full().encoded_len() <= REQUEST_BYTES_MAX);
        assert_eq!(split(full()), [full()]);
        assert_eq!(split(request(max + 1, max)), [full(), request(1, 0)]);
        assert_eq!(split(request(max, max + 1)), [full(), request(0, 1)]);
    }
}
