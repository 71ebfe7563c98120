//! Implements `pyramid stream erase`.
//!
//! It counts the records of all streams and asks, before it erases from any. It adds their parking
//! streams by itself. It then waits for the outboxes, and erases the copies that pushers were about to
//! make. Its standard output has no key, because it is often kept as a receipt.

mod parked;
mod reason;
mod selectors;
mod target;

use std::collections::BTreeSet;
use std::mem;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use clap::ArgGroup;
use clap::builder::NonEmptyStringValueParser;
use pyramid_protocol::limits::ERASED_DELIVERY_TIME_MAX;
use pyramid_protocol::pb::v1::{self as pb, PlaceState};
use pyramid_protocol::{StreamName, key};
use pyramid_telemetry::commands::Command;
use serde_json::json;
use tokio::time::{Instant, sleep};

use self::selectors::{RangeArg, parse_keys, parse_positions};
use self::target::{KeyCount, KeyCounts, Target};
use super::places;
use crate::backend::BackendArgs;
use crate::connection::ChunkArgs;
use crate::exit::IncompleteError;
use crate::files::InputFile;
use crate::output::{Output, confirm, ignore_closed, pluralize, print_notice};
use crate::records::key::parse_flag;

const NOTHING_ERASED: &str = "nothing was erased";

/// The longest wait for copies: the time in which a pusher may still start one, and some to finish it.
const COPY_TIMEOUT: Duration = ERASED_DELIVERY_TIME_MAX.saturating_add(Duration::from_secs(5));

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
  pyramid stream erase orders --key customer-4711 --reason 'request 2027-014'
  pyramid stream erase orders --offset 17 --offset 20..30 --reason 'incident 88' --yes

The command counts the records, and fails if no key has any. It keeps each key's deletion event: a
record with the key and an empty value. Consumers need that event to delete their own copies, also
after a restore from a backup. It is safe to repeat.

The erasure also covers Pyramid's own copies: parked records, and the rows of outboxes. The command
exits with 4 if such a place may still show them, and names it. Name the outputs of relays and of
other handlers yourself. The command waits for up to 15 s for outboxes, and for up to 35 s for the
subscriptions that are just delivering the records.

An erasure cannot be undone. The records lose their values, keys and headers, and keep their offsets
and times. They are unreadable at once, and `pyramid stream erasures` shows when their bytes are
gone. Records that are appended after the command has ended are not erased, and neither are
the copies that your applications have made.")]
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
    key_files: Vec<InputFile>,

    /// Erase the record at this offset or position. `20..30` selects the offsets 20 to 29. Can be
    /// repeated.
    #[arg(long = "offset", value_name = "OFFSET", group = "selectors")]
    offsets: Vec<RangeArg>,

    /// Erase the records that `pyramid stream read --output json` has printed to this file. Each
    /// line needs only its `next`. `-` is standard input. Can be repeated.
    #[arg(long = "positions", value_name = "FILE", group = "selectors")]
    position_files: Vec<InputFile>,

    /// Why the records are erased, in at most 256 bytes. It is stored and logged, so name a ticket
    /// and not the person.
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    reason: String,

    /// Do not read the streams to count the records. A mistyped key is then not noticed.
    #[arg(long)]
    no_count: bool,

    /// Also erase the deletion events of the keys. Do this only if a key itself is personal, and once
    /// all backups of the consumers from before the event have expired.
    #[arg(long, conflicts_with = "no_count")]
    include_deletion_events: bool,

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
    let (mut targets, mut keys, mut omitted) = preparing.await.context(NOTHING_ERASED)?;
    let reason = reason::stored(&args.reason, &left_out(&targets), &keys);
    if !args.yes {
        ask(&targets, &keys).await?;
    }
    let erasing = Box::pin(erase_with_copies(&mut targets, &mut keys, &reason));
    let erased = erasing.await;
    // Even after a failure, a repetition would not find the late records that are erased by now.
    targets.iter_mut().for_each(warn_of_missing_events);
    erased.context("repeat the command until it succeeds")?;
    let has_ranges = targets.iter().any(|it| !it.ranges.is_empty());
    // This comes before the last count, which then finds an event that is parked in between.
    let mut unapplied = Vec::new();
    for target in &targets {
        unapplied.extend(target.subscriptions_before_events().await?);
    }
    for target in &mut targets {
        let later = target.later_records(&mut keys.clone()).await?;
        // Only a parked copy of a record that is selected by its offset can be recognized.
        let may_have_copies =
            has_ranges && target.originals.is_empty() && later.offsets.end > target.first_end();
        let later_records = later
            .found
            .as_ref()
            .map(|it| it.matches)
            .filter(|_| !may_have_copies);
        print_result(target, later_records, output)?;
        target.extend(later);
    }
    if !unapplied.is_empty() {
        print_notice(&format!(
            "warning: {}, including a deletion event; an application keeps the person until it \
             applies that event, so repeat this command later to check",
            unapplied.join(", ")
        ));
    }
    for target in targets.iter().filter(|it| !it.includes_deletion_events) {
        warn_of_parked_events(target).await?;
    }
    for target in &targets {
        let pending = target.outboxes.iter().filter(|it| places::is_pending(it));
        omitted.extend(pending.map(|it| places::describe(&target.name, it)));
    }
    for place in &omitted {
        print_notice(&format!("warning: {place}"));
    }
    let named = targets.iter().filter(|it| !it.is_added);
    let mut names = named.map(|it| it.name.as_str());
    let list = Command::new("stream erasures", names.next().unwrap_or_default());
    let advice = format!(
        "No selected record is readable now, but the erasure is not complete until {} shows a time \
         under COMPLETED",
        names.fold(list, Command::operand)
    );
    ignore_closed(output.advise([advice], None::<()>))?;
    if omitted.is_empty() {
        return Ok(());
    }
    let count = pluralize(omitted.len() as u64, "place");
    let message = format!(
        "the records are erased from the named streams, but {count} may still have copies; see \
         docs/guides/erase-records.md#if-a-place-is-pending"
    );
    Err(IncompleteError(message).into())
}

/// Returns the parking streams of the named streams from which the command does not erase.
fn left_out(targets: &[Target]) -> BTreeSet<&str> {
    let named = targets.iter().filter(|it| !it.is_added);
    named
        .flat_map(|it| &it.parking_streams)
        .map(|it| it.name.as_str())
        .filter(|name| targets.iter().all(|it| it.name.as_str() != *name))
        .collect()
}

fn print_result(
    target: &Target,
    later_records: Option<u64>,
    output: &mut Output,
) -> anyhow::Result<()> {
    let Target { name, end, .. } = target;
    let mut text = if target.matches() == Some(0) {
        format!("recorded the erasure; {name} has no readable match before offset {end}")
    } else {
        let matches = describe_matches(target.matches());
        format!("erasing {matches} from {name}, before offset {end}")
    };
    let events = target.kept_events();
    match events {
        Some(0) => {}
        Some(count) => text += &format!("; keeping {}", pluralize(count, "deletion event")),
        None => text += "; keeping any deletion events",
    }
    let outboxes = target.outboxes.iter().filter(|it| !places::is_pending(it));
    let lines = [text]
        .into_iter()
        .chain(outboxes.map(|it| places::describe(name, it)));
    let json = json!({
        "stream": name.as_str(), "ids": target.ids, "next_offset": end,
        "matching_records": target.matches(), "later_records": later_records,
        "deletion_event_count": events,
        "outboxes": target.outboxes.iter().map(places::to_json).collect::<Vec<_>>(),
    });
    ignore_closed(output.print_all(lines, [json]))?;
    warn_of_later_records(name, later_records);
    Ok(())
}

/// Makes all checks, and returns the streams to erase from, and why any parking stream is left out.
async fn prepare(
    args: &Args,
    backend: BackendArgs,
) -> anyhow::Result<(Vec<Target>, KeyCounts, Vec<String>)> {
    let (mut keys, ranges) = read_selectors(args)?;
    let mut targets: Vec<Target> = Vec::new();
    for name in &args.names {
        let opening = Target::open(backend.clone(), name.clone(), args.chunks.clone());
        let mut target = Box::pin(opening).await?;
        target.includes_deletion_events = args.include_deletion_events;
        if targets.iter().all(|it| it.name != target.name) {
            targets.push(target);
        }
    }
    assign_ranges(&mut targets, ranges).await?;
    for target in &mut targets {
        target.found = (keys.is_empty() && target.ranges.is_empty()).then(Default::default);
    }
    let omitted = Box::pin(count_with_parking_streams(
        args,
        &backend,
        &mut targets,
        &mut keys,
    ));
    let omitted = omitted.await?;
    let mut earlier = BTreeSet::new();
    let mut repeated = BTreeSet::new();
    if !args.no_count {
        // A repeated erasure finds no record either, but the Writer knows its keys.
        let unmatched = keys
            .iter()
            .filter(|it| it.1.records == 0)
            .map(|it| it.0.clone());
        let unmatched: Vec<_> = unmatched.collect();
        for target in &targets {
            let erased = target.erased_before(&unmatched).await?;
            repeated.extend((!erased.is_empty()).then(|| target.name.clone()));
            earlier.extend(erased);
        }
        check_matches(&targets, &keys, &earlier)?;
    }
    for target in targets.iter().filter(|it| it.includes_deletion_events) {
        check_events_are_delivered(target).await?;
        warn_of_parked_events(target).await?;
        warn_of_absent_pods(target).await?;
    }
    for target in targets
        .iter()
        .filter(|it| it.ranges.is_empty() && !it.is_added)
    {
        if target.is_empty() && !repeated.contains(&target.name) {
            print_notice(&format!("warning: no record of {} matches", target.name));
        }
    }
    targets.iter_mut().for_each(warn_of_missing_events);
    Ok((targets, keys, omitted))
}

/// Counts the records of the named streams, and adds their parking streams. No parking stream keeps the
/// named streams from being erased, so this returns why any is left out.
async fn count_with_parking_streams(
    args: &Args,
    backend: &BackendArgs,
    targets: &mut Vec<Target>,
    keys: &mut KeyCounts,
) -> anyhow::Result<Vec<String>> {
    let mut parking: Vec<pb::ParkingStream> = Vec::new();
    for found in targets.iter().flat_map(|it| &it.parking_streams) {
        match parking.iter_mut().find(|it| it.name == found.name) {
            Some(known) => known.is_shared &= found.is_shared,
            None => parking.push(found.clone()),
        }
    }
    let mut originals: Vec<_> = targets.iter().map(Target::original).collect();
    for target in targets.iter_mut().filter(|_| !args.no_count) {
        if parking.iter().any(|it| it.name == target.name.as_str()) {
            target.originals.clone_from(&originals);
        }
        target.count(keys).await?;
    }
    parking.retain(|found| targets.iter().all(|it| it.name.as_str() != found.name));
    originals = targets.iter().map(Target::original).collect();
    let has_ranges = targets.iter().any(|it| !it.ranges.is_empty());
    let mut omitted = Vec::new();
    for pb::ParkingStream { name, is_shared } in parking {
        let adding = async {
            ensure!(
                !args.no_count || !(is_shared || has_ranges),
                "only a count can find the copies there, so leave out --no-count"
            );
            let opening = Target::open(backend.clone(), name.parse()?, args.chunks.clone());
            let mut target = Box::pin(opening).await?;
            target.is_added = true;
            target.includes_deletion_events = args.include_deletion_events;
            target.originals.clone_from(&originals);
            if !args.no_count {
                target.count(keys).await?;
            }
            anyhow::Ok(target)
        };
        let added = Box::pin(adding).await;
        match added {
            Ok(target) => {
                let unrelated = format!(
                    "the parking stream {name} keeps records with the keys whose originals are in \
                     another stream, or in an earlier one of that name; to erase those too, name it"
                );
                match (target.has_keys(), is_shared) {
                    (true, _) => {}
                    (false, true) => print_notice(&format!("warning: {unrelated}")),
                    (false, false) => omitted.push(unrelated),
                }
                originals.push(target.original());
                targets.push(target);
            }
            Err(error) => omitted.push(format!(
                "the parking stream {name} is not erased: {error:#}"
            )),
        }
    }
    Ok(omitted)
}

fn read_selectors(args: &Args) -> anyhow::Result<(KeyCounts, Vec<RangeArg>)> {
    let mut keys = args.keys.clone();
    for file in &args.key_files {
        keys.extend(file.parse_text(|text| parse_keys(&text))?);
    }
    let mut ranges = args.offsets.clone();
    for file in &args.position_files {
        ranges.extend(file.read_with(parse_positions)?);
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
    Ok((
        whole
            .keys
            .into_iter()
            .map(|key| (key, KeyCount::default()))
            .collect(),
        ranges,
    ))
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
    for (key, _) in keys.iter().filter(|it| *it.1 == KeyCount::default()) {
        let text = key::format(key);
        print_notice(&if earlier.contains(key) {
            format!("no record has the key {text}, which an earlier erasure has named")
        } else {
            format!("warning: no record has the key {text}")
        });
    }
    // An offset is known to exist, even if its record is erased or trimmed.
    let is_found = |it: &Target| !it.is_empty() || !it.ranges.is_empty();
    let named = targets.iter().filter(|it| !it.is_added);
    let names: Vec<_> = named.map(|it| it.name.as_str()).collect();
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

/// Fails if a subscription would never get a deletion event that is about to be erased.
async fn check_events_are_delivered(target: &Target) -> anyhow::Result<()> {
    if !target.includes_deletion_events {
        return Ok(());
    }
    let lagging = target.subscriptions_before_events().await?;
    ensure!(
        lagging.is_empty(),
        "{}, including a deletion event; erase without --include-deletion-events first, and \
         repeat this command once they have caught up or are deleted",
        lagging.join(", ")
    );
    if let Some(subscription) = target.parkers().next() {
        ensure!(
            target.are_parked_events_read().await?,
            "subscription {} has parked a deletion event in {}, which no subscription delivers; \
             see docs/guides/erase-records.md#deliver-a-parked-deletion-event",
            subscription.escape_debug(),
            target.name
        );
    }
    Ok(())
}

/// Erases from all streams. A pusher that has read a selected record can still park or relay it into
/// another of the streams, and an outbox can still send a row that it has fetched. So this waits for such
/// pushers, and erases from each stream that has got a copy.
async fn erase_with_copies(
    targets: &mut [Target],
    keys: &mut KeyCounts,
    reason: &str,
) -> anyhow::Result<()> {
    for target in &mut *targets {
        target.erase(keys, reason).await?;
    }
    for target in &mut *targets {
        target.wait_for_outboxes(&[PlaceState::Checking]).await?;
    }
    // Only a parked copy of a record that is selected by its offset can be recognized.
    let has_parking = targets.iter().any(|it| !it.originals.is_empty());
    let may_get_copies = targets.len() > 1 && (has_parking || !keys.is_empty());
    let has_outbox = targets.iter().any(|it| !it.outboxes.is_empty());
    let round_count = match may_get_copies {
        true => targets.len().min(CHAIN_STREAMS_MAX) - 1,
        false => usize::from(has_outbox),
    };
    let mut sources: Vec<_> = (0..targets.len()).filter(|_| may_get_copies).collect();
    for _ in 0..round_count {
        wait_for_copies(sources.iter().filter_map(|it| targets.get(*it))).await?;
        sources.clear();
        let originals: Vec<_> = targets.iter().map(Target::original).collect();
        for (index, target) in targets.iter_mut().enumerate() {
            if !target.originals.is_empty() {
                target.originals.clone_from(&originals);
            }
            let later = target.later_records(keys).await?;
            let needs_erasure = later.found.as_ref().is_none_or(|it| it.matches > 0);
            if target.extend(later) {
                sources.push(index);
            }
            if needs_erasure {
                check_events_are_delivered(target).await?;
                target.erase(keys, reason).await?;
            }
        }
    }
    for target in targets.iter_mut().filter(|it| !it.outboxes.is_empty()) {
        let busy = [PlaceState::Checking, PlaceState::Erasing];
        target.wait_for_outboxes(&busy).await?;
    }
    Ok(())
}

/// Waits until no pusher is about to deliver a record with the keys, or would have dropped it by now.
async fn wait_for_copies(sources: impl Iterator<Item = &Target>) -> anyhow::Result<()> {
    let deadline = Instant::now() + COPY_TIMEOUT;
    for source in sources {
        let end = source.found.as_ref().map_or(Some(source.end), |it| it.end);
        let mut is_first = true;
        while Instant::now() < deadline {
            let lagging = source
                .lagging_subscriptions(end, |it| it.is_delivering)
                .await?;
            if lagging.is_empty() {
                break;
            }
            if mem::take(&mut is_first) {
                let lagging = lagging.join(", ");
                print_notice(&format!("waiting up to 35 s for copies, because {lagging}"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Warns if the consumers of a stream will keep a person, because they get no deletion event. A second
/// call warns only of the records that were counted since the first.
fn warn_of_missing_events(target: &mut Target) {
    let Some(found) = target.found.as_mut() else {
        return;
    };
    let stream = &target.name;
    let mut undeleted = mem::take(&mut found.is_deleted);
    // The deletion event of a parked copy is in the stream that the copy came from.
    undeleted.retain(|_, is_deleted| !*is_deleted && found.has_originals);
    if let Some(first) = undeleted.keys().next() {
        let more = match undeleted.len() - 1 {
            0 => String::new(),
            count => format!(" or of {count} more"),
        };
        print_notice(&format!(
            "warning: no deletion event of the key {}{more} follows its records in {stream}, so \
             consumers keep their copies; publish a record with the key, an empty value and no \
             headers of your own",
            key::format(first)
        ));
    }
    if let count @ 1.. = mem::take(&mut found.events_in_ranges)
        && !target.includes_deletion_events
    {
        print_notice(&format!(
            "warning: the offsets include {} in {stream}, so a consumer that is behind, or whose \
             database is restored, keeps that person; erase by --key instead",
            pluralize(count, "deletion event")
        ));
    }
}

/// Names each subscription that has parked a deletion event. The Writer cannot tell whether a reader of
/// the parking stream delivers to the same application, so a reader changes only the advice.
async fn warn_of_parked_events(target: &Target) -> anyhow::Result<()> {
    let advice = if target.are_parked_events_read().await? {
        "and a subscription has read it there; check that it went to the same application"
    } else {
        "so its application keeps the person until you deliver that stream"
    };
    for subscription in target.parkers() {
        print_notice(&format!(
            "warning: subscription {} has parked a deletion event in {}, {advice}; see \
             docs/guides/erase-records.md#deliver-a-parked-deletion-event",
            subscription.escape_debug(),
            target.name
        ));
    }
    Ok(())
}

async fn warn_of_absent_pods(target: &Target) -> anyhow::Result<()> {
    for subscription in target.broadcast_subscriptions().await? {
        print_notice(&format!(
            "warning: subscription {subscription} of {} is Broadcast, and the Writer forgets a Pod \
             that is away; a Pod that has its own database and has not applied the deletion event \
             keeps the person for good",
            target.name
        ));
    }
    Ok(())
}

async fn ask(targets: &[Target], keys: &KeyCounts) -> anyhow::Result<()> {
    let total: Option<u64> = targets.iter().map(Target::matches).sum();
    if keys.len() <= SHOWN_KEYS_MAX {
        for (key, count) in keys {
            let matches = describe_matches(total.and(Some(count.records)));
            print_notice(&format!("key {}: {matches}", key::format(key)));
        }
    }
    for target in targets {
        let matches = describe_matches(target.matches());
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
