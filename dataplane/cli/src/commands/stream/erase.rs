//! Implements `pyramid stream erase`.
//!
//! It checks all streams before it erases from any: it counts the records, waits for the
//! subscriptions, and asks. Its standard output has no key, because it is often kept as a receipt.

mod selectors;
mod target;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use clap::ArgGroup;
use clap::builder::NonEmptyStringValueParser;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{StreamName, key};
use pyramid_runtime::duration;
use serde_json::json;
use tokio::time::{Instant, sleep};

use self::selectors::{RangeArg, parse_keys, parse_positions};
use self::target::{KeyCounts, Target};
use crate::backend::BackendArgs;
use crate::connection::ChunkArgs;
use crate::output::{Output, confirm, ignore_closed, pluralize, print_notice, shell_quote};
use crate::records::key::parse_flag;

const NOTHING_ERASED: &str = "nothing was erased";

/// The longest `--timeout`. It can be added to any instant.
const TIMEOUT_MAX: Duration = Duration::from_secs(u32::MAX as u64);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The number of streams through which a selected record is followed. Copies in further ones are
/// reported as later records.
const CHAIN_STREAMS_MAX: usize = 4;

/// The question lists the keys if there are at most this many.
const SHOWN_KEYS_MAX: usize = 10;

#[derive(Debug, clap::Args)]
#[command(group(ArgGroup::new("selectors").required(true).multiple(true)))]
#[command(after_help = "\
Examples:
  pyramid stream erase orders --key customer-4711 --reason 'request 2027-014' --yes
  pyramid stream erase orders --offset 17 --offset 20..30 --reason 'incident 88' --yes

The command counts the records, and fails if no key has any. It then waits until all subscriptions
have reached the end of the streams, so that none misses a deletion event. It cannot check a
Pod with its own database that has been away for more than 3 minutes. It is safe to repeat.

An erasure cannot be undone. The records lose their values, keys and headers, and keep their offsets
and times. They are unreadable at once, and `pyramid stream erasures` shows when their bytes are
gone. Later records, and copies in other streams or in databases, are not erased.")]
pub(super) struct Args {
    /// The names of the streams.
    #[arg(value_name = "STREAM", required = true)]
    names: Vec<StreamName>,

    /// Erase all records that have exactly this key, which is percent-encoded. Can be repeated.
    #[arg(long = "key", value_name = "KEY", value_parser = parse_flag, group = "selectors")]
    keys: Vec<Bytes>,

    /// Read keys from a file, with one percent-encoded key per line. `-` is standard input. Can be
    /// repeated.
    #[arg(long = "file", value_name = "FILE", group = "selectors")]
    key_files: Vec<PathBuf>,

    /// Erase the record at this offset or position. `20..30` selects the offsets 20 to 29. Can be
    /// repeated.
    #[arg(long = "offset", value_name = "OFFSET", group = "selectors")]
    offsets: Vec<RangeArg>,

    /// Erase the records that `pyramid stream read --output json` has printed to this file. Each
    /// line needs only its `next`. `-` is standard input. Can be repeated.
    #[arg(long = "positions", value_name = "FILE", group = "selectors")]
    position_files: Vec<PathBuf>,

    /// Why the records are erased, in at most 256 bytes. It is stored and logged, so name a ticket
    /// and not the person.
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    reason: String,

    /// Do not read the streams to count the records. A mistyped key is then not noticed.
    #[arg(long)]
    no_count: bool,

    /// How long to wait for subscriptions that are behind.
    #[arg(long, value_name = "DURATION", default_value = "1m",
        value_parser = duration::within(Duration::ZERO..=TIMEOUT_MAX))]
    timeout: Duration,

    /// Erase at once, even if subscriptions are behind. They may miss the erased records, or may
    /// still get, park or relay them, so repeat the command a minute later.
    #[arg(long, conflicts_with = "timeout")]
    no_wait: bool,

    /// Erase without asking for confirmation.
    #[arg(long)]
    yes: bool,

    #[command(flatten)]
    chunks: ChunkArgs,
}

pub(super) async fn run(
    args: Args,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let preparing = Box::pin(prepare(&args, backend));
    let (targets, keys) = preparing.await.context(NOTHING_ERASED)?;
    if !args.yes {
        ask(&targets, &keys).await?;
    }
    let has_ranges = targets.iter().any(|it| !it.ranges.is_empty());
    let mut later = Vec::new();
    for target in &targets {
        let found = target.later_records(&mut keys.clone()).await;
        let (offsets, count) = found.context(NOTHING_ERASED)?;
        // A copy of a record that is selected by its offset cannot be recognized.
        let may_have_copies = has_ranges && offsets.end > target.first_end();
        later.push(count.filter(|_| !may_have_copies));
    }
    for (target, later_records) in targets.iter().zip(later) {
        let name = &target.name;
        let ids = target.erase(&keys, &args.reason).await.with_context(|| {
            format!("the erasure stopped at {name}, so repeat the command until it succeeds")
        })?;
        let end = target.end;
        let text = if target.matches == Some(0) {
            format!("recorded the erasure; {name} has no readable match before offset {end}")
        } else {
            let matches = describe_matches(target.matches);
            format!("erasing {matches} from {name}, before offset {end}")
        };
        let json = json!({
            "stream": name.as_str(), "ids": ids, "next_offset": target.end,
            "matching_records": target.matches, "later_records": later_records,
        });
        // A closed pipe must not stop the erasure between two streams.
        ignore_closed(output.print(&text, &json))?;
        warn_of_later_records(name, later_records);
    }
    let names: Vec<_> = targets
        .iter()
        .map(|it| shell_quote(it.name.as_str()))
        .collect();
    let advice = format!(
        "No selected record is readable now, but the erasure is not complete until `pyramid \
         stream erasures {}` shows a time under COMPLETED. Run it with the same connection \
         options, such as the service account",
        names.join(" ")
    );
    output.print_all([advice], None::<()>)
}

/// Makes all checks, and returns the streams to erase from.
async fn prepare(args: &Args, backend: BackendArgs) -> anyhow::Result<(Vec<Target>, KeyCounts)> {
    let (mut keys, ranges) = read_selectors(args)?;
    let mut targets: Vec<Target> = Vec::new();
    for name in &args.names {
        let opening = Target::open(backend.clone(), name.clone(), args.chunks.clone());
        let target = Box::pin(opening).await?;
        if targets.iter().all(|it| it.name != target.name) {
            targets.push(target);
        }
    }
    assign_ranges(&mut targets, ranges).await?;
    for target in &mut targets {
        target.matches = (keys.is_empty() && target.ranges.is_empty()).then_some(0);
    }
    let mut earlier = BTreeSet::new();
    let mut repeated = BTreeSet::new();
    if !args.no_count {
        for target in &mut targets {
            target.count(&mut keys).await?;
        }
        // A repeated erasure finds no record either, but the Writer knows its keys.
        let unmatched = keys.iter().filter(|it| *it.1 == 0).map(|it| it.0.clone());
        let unmatched: Vec<_> = unmatched.collect();
        for target in &targets {
            let erased = target.erased_before(&unmatched).await?;
            repeated.extend((!erased.is_empty()).then(|| target.name.clone()));
            earlier.extend(erased);
        }
        check_matches(&targets, &keys, &earlier)?;
    }
    if args.no_wait {
        for line in lagging_subscriptions(&targets).await? {
            print_notice(&format!(
                "warning: {line}; it may miss the erased records, or may still get, park or relay \
                 them, so repeat this command in a minute"
            ));
        }
    } else {
        wait_for_copies(&mut targets, &mut keys, args.timeout).await?;
    }
    for target in targets.iter().filter(|it| it.ranges.is_empty()) {
        if target.matches == Some(0) && !repeated.contains(&target.name) {
            print_notice(&format!("warning: no record of {} matches", target.name));
        }
    }
    Ok((targets, keys))
}

fn read_selectors(args: &Args) -> anyhow::Result<(KeyCounts, Vec<RangeArg>)> {
    let mut keys = args.keys.clone();
    for path in &args.key_files {
        keys.extend(parse_file(path, parse_keys)?);
    }
    let mut ranges = args.offsets.clone();
    for path in &args.position_files {
        ranges.extend(parse_file(path, parse_positions)?);
    }
    let whole = pb::EraseRequest {
        keys,
        reason: args.reason.clone(),
        ..Default::default()
    };
    // The Writer would store the reason with each part that lacks that key.
    ensure!(
        !whole.has_key_in_reason(),
        "the reason contains one of the keys; it is stored and logged, so refer to a ticket instead"
    );
    Ok((whole.keys.into_iter().map(|key| (key, 0)).collect(), ranges))
}

fn parse_file<T>(path: &Path, parse: fn(&str) -> anyhow::Result<T>) -> anyhow::Result<T> {
    let (text, source) = if path == Path::new("-") {
        let text = std::io::read_to_string(std::io::stdin());
        (text, "standard input".to_owned())
    } else {
        (std::fs::read_to_string(path), path.display().to_string())
    };
    let action = || format!("read {source}");
    parse(&text.with_context(action)?).with_context(action)
}

/// Gives each range to the stream that it belongs to.
async fn assign_ranges(targets: &mut [Target], ranges: Vec<RangeArg>) -> anyhow::Result<()> {
    // A position of another stream must not get the advice to use its offset in this one.
    if let [only] = targets
        && ranges
            .iter()
            .all(|it| it.stream_id().is_none_or(|id| id == only.stream_id()))
    {
        return only.select(ranges).await;
    }
    for range in &ranges {
        let id = range.stream_id().context(
            "an offset does not name its stream; with several streams, pass a position such as \
             4711:1:20",
        )?;
        ensure!(
            targets.iter().filter(|it| it.stream_id() == id).count() == 1,
            "a position has the stream id {id}, which is not that of exactly one of the streams; \
             name its stream, or search again if that was recreated"
        );
    }
    for target in targets {
        let id = Some(target.stream_id());
        let own = ranges.iter().copied().filter(|it| it.stream_id() == id);
        target.select(own.collect()).await?;
    }
    Ok(())
}

/// Names the keys without a record, and fails if nothing suggests that the selection is right.
/// `earlier` has the keys of earlier erasures.
fn check_matches(
    targets: &[Target],
    keys: &KeyCounts,
    earlier: &BTreeSet<Bytes>,
) -> anyhow::Result<()> {
    for (key, _) in keys.iter().filter(|it| *it.1 == 0) {
        let text = key::format(key);
        print_notice(&if earlier.contains(key) {
            format!("no record has the key {text}, which an earlier erasure has named")
        } else {
            format!("warning: no record has the key {text}")
        });
    }
    // An offset is known to exist, even if its record is erased or trimmed.
    let is_found = |it: &Target| it.matches != Some(0) || !it.ranges.is_empty();
    let names: Vec<_> = targets.iter().map(|it| it.name.as_str()).collect();
    let abandoned = if targets.iter().any(Target::was_recovered) {
        ", or abandoned by a recovery; see `pyramid verify --after-recovery`"
    } else {
        ""
    };
    ensure!(
        targets.iter().any(is_found) || !earlier.is_empty(),
        "no record of {} matches; check the keys and the streams, or pass --no-count if the records \
         may be trimmed{abandoned}",
        names.join(", ")
    );
    Ok(())
}

/// Waits for the subscriptions. While they catch up, they may relay or park selected records into
/// another of the streams. Its end then moves, and its own subscriptions are awaited in turn.
async fn wait_for_copies(
    targets: &mut [Target],
    keys: &mut KeyCounts,
    timeout: Duration,
) -> anyhow::Result<()> {
    wait_for_subscriptions(targets, timeout).await?;
    for _ in 1..targets.len().min(CHAIN_STREAMS_MAX) {
        let mut has_moved = false;
        for target in &mut *targets {
            let (offsets, found) = target.later_records(keys).await?;
            if found != Some(0) {
                target.end = offsets.end;
                target.matches = target.matches.zip(found).map(|(old, new)| old + new);
                has_moved = true;
            }
        }
        if !has_moved {
            break;
        }
        wait_for_subscriptions(targets, timeout).await?;
    }
    Ok(())
}

async fn wait_for_subscriptions(targets: &[Target], timeout: Duration) -> anyhow::Result<()> {
    let deadline = Instant::now() + timeout;
    let mut is_first = true;
    loop {
        let lagging = lagging_subscriptions(targets).await?;
        if lagging.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            bail!(
                "{}; let them catch up or delete them, and repeat the command, or pass --no-wait to \
                 erase records that they have not got, such as a deletion event",
                lagging.join(", ")
            );
        }
        if std::mem::take(&mut is_first) {
            for line in lagging {
                print_notice(&format!("waiting, because {line}"));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn lagging_subscriptions(targets: &[Target]) -> anyhow::Result<Vec<String>> {
    let mut lines = Vec::new();
    // Without a readable match, a subscription has nothing to miss. So none blocks a repetition.
    for target in targets.iter().filter(|it| it.matches != Some(0)) {
        lines.extend(target.lagging_subscriptions().await?);
    }
    Ok(lines)
}

async fn ask(targets: &[Target], keys: &KeyCounts) -> anyhow::Result<()> {
    let total: Option<u64> = targets.iter().map(|it| it.matches).sum();
    if keys.len() <= SHOWN_KEYS_MAX {
        for (key, count) in keys {
            let matches = describe_matches(total.and(Some(*count)));
            print_notice(&format!("key {}: {matches}", key::format(key)));
        }
    }
    for target in targets {
        let matches = describe_matches(target.matches);
        print_notice(&format!("stream {}: {matches}", target.name));
    }
    let streams = pluralize(targets.len() as u64, "stream");
    if total == Some(0) {
        let question = format!("No readable record matches. Record the erasure in {streams}?");
        return confirm(&question).await;
    }
    let matches = describe_matches(total);
    confirm(&format!("Permanently erase {matches} from {streams}?")).await
}

fn describe_matches(count: Option<u64>) -> String {
    count.map_or_else(
        || "an unknown number of records".to_owned(),
        |count| pluralize(count, "record"),
    )
}

fn warn_of_later_records(stream: &StreamName, count: Option<u64>) {
    let records = match count {
        Some(0) => return,
        Some(count) => format!("{} with these keys", pluralize(count, "more record")),
        None => "more records, which may match or be copies,".to_owned(),
    };
    print_notice(&format!(
        "warning: {stream} got {records} while the command ran; they are not erased, so repeat \
         it, and any search before it"
    ));
}
