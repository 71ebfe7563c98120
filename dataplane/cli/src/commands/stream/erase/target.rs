//! [`Target`]: one stream of an erasure, with the checks before it and the requests themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use pyramid_client::Client;
use pyramid_client::read::{Options, Start};
use pyramid_protocol::limits::ERASURE_SELECTORS_MAX;
use pyramid_protocol::outbox::ERASURE_WITNESS_TIME;
use pyramid_protocol::pb::v1::{self as pb, PlaceState};
use pyramid_protocol::{Offset, StreamName};
use tokio::time::{Instant, sleep};

use super::parked::{self, Original, Relation};
use super::selectors::{RangeArg, join};
use crate::backend::BackendArgs;
use crate::commands::stream::places;
use crate::commands::stream::scan::Scanner;
use crate::connection::{AccessMethod, ChunkArgs, explain, get_stream};
use crate::output::pluralize;
use crate::records::selection::Selection;

/// The number of keys in one request, and also of ranges. A key may count twice.
const SELECTORS_PER_KIND_MAX: usize = ERASURE_SELECTORS_MAX / 3;

/// Ranges that are at most this many records apart are counted in one read.
const READ_GAP_MAX: u64 = 1_000;

/// The header that names the subscription of a parked record.
const PARKED_SUBSCRIPTION: &str = "parked-subscription";

/// The longest wait for an outbox that has a pusher. After it, no pusher takes a new row for an old one.
const OUTBOX_TIMEOUT: Duration = ERASURE_WITNESS_TIME.saturating_add(Duration::from_secs(5));
const OUTBOX_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The keys of an erasure, and what all streams have of each.
pub(super) type KeyCounts = BTreeMap<Bytes, KeyCount>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct KeyCount {
    /// The records that the erasure selects.
    pub(super) records: u64,
    /// The deletion events, whether it selects them or not.
    pub(super) events: u64,
}

/// What a read has found in one stream.
#[derive(Debug, Default)]
pub(super) struct Found {
    /// The number of readable records that the erasure selects.
    pub(super) matches: u64,
    /// The number of deletion events that it spares.
    kept_events: u64,
    /// The offsets after the last record with one of the keys, and after the last deletion event.
    pub(super) end: Option<u64>,
    events_end: Option<u64>,
    /// The offset after the first parked deletion event.
    first_parked_end: Option<u64>,
    /// For each key, whether its last record is a deletion event.
    pub(super) is_deleted: BTreeMap<Bytes, bool>,
    /// Whether any readable record, of any key, is no parked copy. Any appender can forge the header of
    /// a copy, so only a stream without other records counts as a parking stream.
    pub(super) has_originals: bool,
    /// The number of deletion events that are selected by their offsets.
    pub(super) events_in_ranges: u64,
    /// The subscriptions that have parked a deletion event in this stream.
    parking_subscriptions: BTreeSet<String>,
    /// The parked copies of records that are selected by their offsets, and those that have the keys.
    copies_by_offset: Vec<Range<u64>>,
    copies_by_key: Vec<Range<u64>>,
    /// Whether a stream that the command has added has one of the keys in a record that is no such copy.
    has_unrelated_match: bool,
}

impl Found {
    fn add(&mut self, later: Self) {
        self.matches += later.matches;
        self.kept_events += later.kept_events;
        self.events_in_ranges += later.events_in_ranges;
        self.is_deleted.extend(later.is_deleted);
        self.has_originals |= later.has_originals;
        self.end = later.end.or(self.end);
        self.events_end = later.events_end.or(self.events_end);
        self.first_parked_end = self.first_parked_end.or(later.first_parked_end);
        self.parking_subscriptions
            .extend(later.parking_subscriptions);
        self.copies_by_offset.extend(later.copies_by_offset);
        self.copies_by_key.extend(later.copies_by_key);
        self.has_unrelated_match |= later.has_unrelated_match;
    }
}

/// The records after [`Target::end`]. They are counted only if the earlier records were.
pub(super) struct LaterRecords {
    pub(super) offsets: Range<u64>,
    pub(super) found: Option<Found>,
}

pub(super) struct Target {
    pub(super) name: StreamName,
    access: AccessMethod,
    client: Client,
    read_options: Options,
    /// The stream when the command started.
    info: pb::StreamInfo,
    /// The offset before which records are counted and erased.
    pub(super) end: u64,
    /// After [`Self::select`], these are sorted and do not touch.
    pub(super) ranges: Vec<Range<u64>>,
    pub(super) includes_deletion_events: bool,
    /// This is `None` unless the records were counted.
    pub(super) found: Option<Found>,
    /// The ids of the erasures so far.
    pub(super) ids: Vec<u64>,
    erased_at: Instant,
    /// The streams that may have parked copies of this stream's records.
    pub(super) parking_streams: Vec<pb::ParkingStream>,
    /// Whether the command has added this parking stream. It then erases only copies here.
    pub(super) is_added: bool,
    /// In a parking stream, what the erasure selects in the other streams.
    pub(super) originals: Vec<Original>,
    /// The outboxes at the end of the last wait for them.
    pub(super) outboxes: Vec<pb::ErasurePlace>,
}

impl Target {
    /// Connects to the stream's Writer. Fails if that would refuse an erasure by the caller.
    pub(super) async fn open(
        backend: BackendArgs,
        name: StreamName,
        chunks: ChunkArgs,
    ) -> anyhow::Result<Self> {
        let (writer, name) = backend.resolve_stream(name).await?;
        let access = writer.access();
        let client = writer.client().await?;
        let info = get_stream(&client, &name, access).await?;
        let mut target = Self {
            read_options: Options {
                fetcher: Some(writer.fetcher(chunks)?),
                // A count beyond the stream's length reads all records.
                ..Options::new(name.clone(), Start::LastRecords(u64::MAX))
            },
            name,
            access,
            client,
            end: info.next_offset,
            info,
            ranges: Vec::new(),
            includes_deletion_events: false,
            found: None,
            ids: Vec::new(),
            erased_at: Instant::now(),
            parking_streams: Vec::new(),
            is_added: false,
            originals: Vec::new(),
            outboxes: Vec::new(),
        };
        target.parking_streams = target.check(target.end, &[]).await?.parking_streams;
        Ok(target)
    }

    pub(super) fn stream_id(&self) -> u64 {
        self.info.stream_id
    }

    /// Returns the end of the stream when the command started.
    pub(super) fn first_end(&self) -> u64 {
        self.info.next_offset
    }

    pub(super) fn matches(&self) -> Option<u64> {
        self.found.as_ref().map(|it| it.matches)
    }

    /// Returns the number of deletion events that stay, if that is known.
    pub(super) fn kept_events(&self) -> Option<u64> {
        self.found.as_ref().map(|it| it.kept_events)
    }

    /// Returns whether a count has found neither a match nor a deletion event.
    pub(super) fn is_empty(&self) -> bool {
        self.matches() == Some(0) && self.kept_events() == Some(0)
    }

    pub(super) fn was_recovered(&self) -> bool {
        self.info.epoch != 0
    }

    /// Returns what the erasure selects here, as far as it is counted.
    pub(super) fn original(&self) -> Original {
        Original {
            stream_id: self.stream_id(),
            has_keys: self.has_keys(),
            ranges: self.selected_ranges(),
        }
    }

    /// Returns whether the keys select records here. Otherwise, their copies are selected by offset.
    pub(super) fn has_keys(&self) -> bool {
        self.found.as_ref().is_none_or(|it| !it.has_unrelated_match)
    }

    fn selected_ranges(&self) -> Vec<Range<u64>> {
        let mut ranges = self.ranges.clone();
        if let Some(found) = &self.found {
            ranges.extend_from_slice(&found.copies_by_offset);
            if found.has_unrelated_match {
                ranges.extend_from_slice(&found.copies_by_key);
            }
        }
        join(ranges, 0)
    }

    /// Selects the records at these offsets, in addition to those of the keys.
    pub(super) async fn select(&mut self, ranges: Vec<RangeArg>) -> anyhow::Result<()> {
        let mut resolved = Vec::new();
        for range in ranges {
            resolved.push(range.resolve(&self.client, &self.name, &self.info).await?);
        }
        self.ranges = join(resolved, 0);
        Ok(())
    }

    /// Sets `found`, and adds to the counts of the keys.
    pub(super) async fn count(&mut self, keys: &mut KeyCounts) -> anyhow::Result<()> {
        let mut found = Found::default();
        if keys.is_empty() && self.originals.is_empty() {
            for offsets in join(self.ranges.clone(), READ_GAP_MAX) {
                found.add(self.count_within(offsets, keys).await?);
            }
        } else {
            found = self.count_within(0..self.end, keys).await?;
        }
        self.found = Some(found);
        Ok(())
    }

    pub(super) async fn later_records(&self, keys: &mut KeyCounts) -> anyhow::Result<LaterRecords> {
        let now = get_stream(&self.client, &self.name, self.access).await?;
        let offsets = self.end..end_in_same_history(&self.info, &now)?;
        let found = if (keys.is_empty() && self.originals.is_empty()) || offsets.is_empty() {
            Some(Found::default())
        } else if self.found.is_some() {
            Some(self.count_within(offsets.clone(), keys).await?)
        } else {
            None
        };
        Ok(LaterRecords { offsets, found })
    }

    /// Moves `end` past the later records. Returns whether any of them may have one of the keys.
    pub(super) fn extend(&mut self, later: LaterRecords) -> bool {
        self.end = later.offsets.end;
        let may_have_key = later.found.as_ref().is_none_or(|it| it.end.is_some());
        if let Some((found, later)) = self.found.as_mut().zip(later.found) {
            found.add(later);
        }
        may_have_key
    }

    async fn count_within(
        &self,
        offsets: Range<u64>,
        keys: &mut KeyCounts,
    ) -> anyhow::Result<Found> {
        let mut found = Found::default();
        let first = self.info.first_offset;
        if offsets.end <= first {
            return Ok(found);
        }
        let mut options = self.read_options.clone();
        if offsets.start > first {
            options.start = Start::Offset(Offset::new(offsets.start));
        }
        let mut selection = Selection {
            end_offset: Some(Offset::new(offsets.end)),
            ..Selection::default()
        };
        let count = |offset: Offset, record: &pb::Record| {
            let at = offset.get()..offset.get() + 1;
            let relation = parked::relation(&self.originals, record);
            if self.is_added && relation == Relation::Unrelated {
                found.has_unrelated_match |= keys.contains_key(&record.key);
                return;
            } else if relation == Relation::SelectedCopy {
                found.copies_by_offset.push(at.clone());
            }
            let is_in_range = relation == Relation::SelectedCopy
                || (parked::has_offset(&self.ranges, at.start) && !record.erased);
            let is_event = record.is_deletion_event();
            let parker = record
                .headers
                .iter()
                .find(|it| it.name == PARKED_SUBSCRIPTION);
            found.has_originals |= parker.is_none() && !record.erased;
            found.events_in_ranges += u64::from(is_in_range && is_event);
            let Some(count) = keys.get_mut(&record.key) else {
                found.matches += u64::from(is_in_range);
                found.end = is_in_range.then_some(at.end).or(found.end);
                return;
            };
            let is_kept = is_event && !is_in_range && !self.includes_deletion_events;
            count.records += u64::from(!is_kept);
            count.events += u64::from(is_event);
            found.matches += u64::from(!is_kept);
            found.kept_events += u64::from(is_kept);
            found.end = Some(at.end);
            found
                .copies_by_key
                .extend((self.is_added && !is_kept).then_some(at));
            let key = Bytes::copy_from_slice(&record.key);
            found.is_deleted.insert(key, is_event);
            if is_event {
                found.events_end = found.end;
                let name = parker.map(|it| String::from_utf8_lossy(&it.value).into_owned());
                found.parking_subscriptions.extend(name);
                found.first_parked_end = found.first_parked_end.or(parker.and(found.end));
            }
        };
        let action = || format!("count the records of {}, which --no-count skips", self.name);
        let mut scanner = Scanner::new(self.client.clone(), options, self.access);
        Box::pin(scanner.visit(&mut selection, None, count))
            .await
            .with_context(action)?;
        Ok(found)
    }

    /// Returns those of the keys that an earlier erasure has named.
    pub(super) async fn erased_before(&self, keys: &[Bytes]) -> anyhow::Result<Vec<Bytes>> {
        let mut erased = Vec::new();
        for keys in keys.chunks(SELECTORS_PER_KIND_MAX) {
            let answers = keys
                .iter()
                .zip(self.check(self.end, keys).await?.was_erased);
            erased.extend(answers.filter(|it| it.1).map(|it| it.0.clone()));
        }
        Ok(erased)
    }

    /// Describes each subscription that `matters`, and is not known to have reached `end`.
    pub(super) async fn lagging_subscriptions(
        &self,
        end: Option<u64>,
        matters: fn(&&pb::LaggingSubscription) -> bool,
    ) -> anyhow::Result<Vec<String>> {
        let Some(end) = end else {
            return Ok(Vec::new());
        };
        let response = self.check(end, &[]).await?;
        let stream = &self.name;
        let describe = |it: &pb::LaggingSubscription| {
            let distance = match it.remaining_records {
                Some(count) => format!("lacks {} of", pluralize(count, "record")),
                None => "has an unknown position in".to_owned(),
            };
            match it.cause.as_str() {
                "" => format!("subscription {} {distance} {stream}", it.name),
                cause => format!("subscription {} {distance} {stream} ({cause})", it.name),
            }
        };
        let mut lines: Vec<_> = response
            .lagging
            .iter()
            .filter(matters)
            .map(describe)
            .collect();
        // The Writer lists those that are delivering first.
        if let count @ 1.. = response.lagging_omitted
            && lines.len() == response.lagging.len()
        {
            lines.push(format!("and {count} more in {stream}"));
        }
        Ok(lines)
    }

    /// Describes each subscription that is not known to have passed all deletion events.
    pub(super) async fn subscriptions_before_events(&self) -> anyhow::Result<Vec<String>> {
        self.lagging_subscriptions(self.events_end(), |_| true)
            .await
    }

    /// Returns the Broadcast subscriptions, if the stream has a deletion event.
    pub(super) async fn broadcast_subscriptions(&self) -> anyhow::Result<Vec<String>> {
        let Some(end) = self.events_end() else {
            return Ok(Vec::new());
        };
        Ok(self.check(end, &[]).await?.broadcast_subscriptions)
    }

    /// Returns the subscriptions that have parked a deletion event here.
    pub(super) fn parkers(&self) -> impl Iterator<Item = &String> {
        self.found.iter().flat_map(|it| &it.parking_subscriptions)
    }

    /// Returns whether a subscription has started before the first parked deletion event, and all have
    /// passed the last event. Returns `false` if no event is parked here.
    pub(super) async fn are_parked_events_read(&self) -> anyhow::Result<bool> {
        let Some(first_end) = self.found.as_ref().and_then(|it| it.first_parked_end) else {
            return Ok(false);
        };
        Ok(self.check(first_end, &[]).await?.has_subscription
            && self.subscriptions_before_events().await?.is_empty())
    }

    fn events_end(&self) -> Option<u64> {
        self.found.as_ref()?.events_end
    }

    async fn check(&self, end: u64, keys: &[Bytes]) -> anyhow::Result<pb::CheckErasureResponse> {
        let request = pb::CheckErasureRequest {
            stream: self.name.to_string(),
            end: Some(self.position(end)),
            keys: keys.to_vec(),
            after: String::new(),
        };
        let response = self.client.check_erasure(request).await;
        response.map_err(|error| explain(&self.name, self.access, error))
    }

    fn position(&self, offset: u64) -> pb::Position {
        pb::Position {
            stream_id: self.info.stream_id,
            epoch: self.info.epoch,
            offset,
        }
    }

    /// Erases the selected records, and returns once the erasure is archived.
    pub(super) async fn erase(&mut self, keys: &KeyCounts, reason: &str) -> anyhow::Result<()> {
        let range = |it: &Range<u64>| pb::OffsetRange {
            base_offset: it.start,
            next_offset: it.end,
        };
        let mut whole = pb::EraseRequest {
            stream: self.name.to_string(),
            end: Some(self.position(self.end)),
            keys: keys.keys().filter(|_| self.has_keys()).cloned().collect(),
            ranges: self.selected_ranges().iter().map(range).collect(),
            reason: reason.to_owned(),
            includes_deletion_events: self.includes_deletion_events,
        };
        // The receipts of its sources need one from a parking stream, even if it has no copy.
        if whole.keys.is_empty() && whole.ranges.is_empty() && !self.originals.is_empty() {
            let unused = [0, 1].map(|it| RandomState::new().hash_one(it).to_le_bytes());
            whole.keys.push(unused.concat().into());
        }
        for request in split(whole) {
            let response = self.client.erase(request).await;
            let response = response.map_err(|error| explain(&self.name, self.access, error));
            let stopped = || format!("the erasure stopped at {}", self.name);
            self.ids.push(response.with_context(stopped)?.id);
        }
        self.erased_at = Instant::now();
        Ok(())
    }

    /// Sets `outboxes`, once none is in one of these states with the last erasure, or the time is up.
    pub(super) async fn wait_for_outboxes(&mut self, states: &[PlaceState]) -> anyhow::Result<()> {
        let Some(&id) = self.ids.last() else {
            return Ok(());
        };
        loop {
            let listing =
                (self.client).list_erasures_after(self.name.as_str(), id.saturating_sub(1));
            let listed = listing.await;
            let listed = listed.map_err(|error| explain(&self.name, self.access, error))?;
            let own = listed.into_iter().rfind(|it| it.id == id);
            let all = own.into_iter().flat_map(|it| it.places);
            self.outboxes = all.filter(places::is_outbox).collect();
            let is_busy = self.outboxes.iter().any(|it| states.contains(&it.state()));
            if !is_busy || self.erased_at.elapsed() >= OUTBOX_TIMEOUT {
                return Ok(());
            }
            sleep(OUTBOX_POLL_INTERVAL).await;
        }
    }
}

/// Returns the end of the stream, unless its offsets may now belong to other records.
fn end_in_same_history(before: &pb::StreamInfo, now: &pb::StreamInfo) -> anyhow::Result<u64> {
    ensure!(
        now.stream_id == before.stream_id && now.epoch == before.epoch,
        "stream {} was just recreated or recovered; check its records, and run the command again",
        now.name
    );
    Ok(now.next_offset)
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

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use pyramid_protocol::limits::{
        ERASURE_REASON_BYTES_MAX, KEY_BYTES_MAX, REQUEST_BYTES_MAX, STREAM_NAME_BYTES_MAX,
    };

    use super::*;

    #[test]
    fn end_may_move_only_within_one_history() {
        let info = |stream_id, epoch, next_offset| pb::StreamInfo {
            stream_id,
            epoch,
            next_offset,
            ..pb::StreamInfo::default()
        };
        let ends = [info(1, 0, 9), info(2, 0, 9), info(1, 1, 9)]
            .map(|now| end_in_same_history(&info(1, 0, 5), &now).ok());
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
            includes_deletion_events: true,
        };
        let max = SELECTORS_PER_KIND_MAX;
        let full = || request(max, max);
        assert!(full().encoded_len() <= REQUEST_BYTES_MAX);
        assert_eq!(split(full()), [full()]);
        assert_eq!(split(request(max + 1, max)), [full(), request(1, 0)]);
        assert_eq!(split(request(max, max + 1)), [full(), request(0, 1)]);
    }
}
