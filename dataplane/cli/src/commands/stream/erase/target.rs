//! [`Target`]: one stream of an erasure, with the checks before it and the requests themselves.

use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::{Context, ensure};
use bytes::Bytes;
use pyramid_client::Client;
use pyramid_client::read::{Options, Start};
use pyramid_protocol::limits::ERASURE_SELECTORS_MAX;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Offset, StreamName};

use super::selectors::{RangeArg, join};
use crate::backend::BackendArgs;
use crate::commands::stream::scan::Scanner;
use crate::connection::{AccessMethod, ChunkArgs, explain, get_stream};
use crate::output::pluralize;
use crate::records::selection::Selection;

/// The number of keys in one request, and also of ranges. So many of the longest keys fit its size.
const SELECTORS_PER_KIND_MAX: usize = ERASURE_SELECTORS_MAX / 2;

/// Ranges that are at most this many records apart are counted in one read.
const READ_GAP_MAX: u64 = 1_000;

/// The keys of an erasure, with the number of records that each was found in.
pub(super) type KeyCounts = BTreeMap<Bytes, u64>;

pub(super) struct Target {
    pub(super) name: StreamName,
    access: AccessMethod,
    client: Client,
    read_options: Options,
    /// The stream when the command started.
    info: pb::StreamInfo,
    /// The offset before which records are counted, awaited and erased.
    pub(super) end: u64,
    /// After [`Self::select`], these are sorted and do not touch.
    pub(super) ranges: Vec<Range<u64>>,
    /// The number of readable records that the erasure selects, if they were counted.
    pub(super) matches: Option<u64>,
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
        let target = Self {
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
            matches: None,
        };
        target.check(&[]).await?;
        Ok(target)
    }

    pub(super) fn stream_id(&self) -> u64 {
        self.info.stream_id
    }

    /// Returns the end of the stream when the command started.
    pub(super) fn first_end(&self) -> u64 {
        self.info.next_offset
    }

    pub(super) fn was_recovered(&self) -> bool {
        self.info.epoch != 0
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

    /// Sets `matches`, and adds to the counts of the keys.
    pub(super) async fn count(&mut self, keys: &mut KeyCounts) -> anyhow::Result<()> {
        let mut matches = 0;
        if keys.is_empty() {
            for offsets in join(self.ranges.clone(), READ_GAP_MAX) {
                matches += self.count_within(offsets, keys).await?;
            }
        } else {
            matches = self.count_within(0..self.end, keys).await?;
        }
        self.matches = Some(matches);
        Ok(())
    }

    /// Returns the records after `end`, and how many of them have one of the keys. That number is
    /// known only if the earlier records were counted too.
    pub(super) async fn later_records(
        &self,
        keys: &mut KeyCounts,
    ) -> anyhow::Result<(Range<u64>, Option<u64>)> {
        let now = get_stream(&self.client, &self.name, self.access).await?;
        let offsets = self.end..end_in_same_history(&self.info, &now)?;
        let matches = if keys.is_empty() || offsets.is_empty() {
            Some(0)
        } else if self.matches.is_some() {
            Some(self.count_within(offsets.clone(), keys).await?)
        } else {
            None
        };
        Ok((offsets, matches))
    }

    async fn count_within(&self, offsets: Range<u64>, keys: &mut KeyCounts) -> anyhow::Result<u64> {
        let first = self.info.first_offset;
        if offsets.end <= first {
            return Ok(0);
        }
        let mut options = self.read_options.clone();
        if offsets.start > first {
            options.start = Start::Offset(Offset::new(offsets.start));
        }
        let end = Offset::new(offsets.end);
        let mut selection = Selection {
            end_offset: Some(end),
            ..Selection::default()
        };
        let mut matches = 0;
        let count = |offset: Offset, record: &pb::Record| {
            let has_key = keys.get_mut(&record.key).map(|it| *it += 1).is_some();
            matches += u64::from(has_key || (self.has_offset(offset.get()) && !record.erased));
        };
        let action = || format!("count the records of {}, which --no-count skips", self.name);
        let mut scanner = Scanner::new(self.client.clone(), options, self.access);
        Box::pin(scanner.visit(&mut selection, None, count))
            .await
            .with_context(action)?;
        // A stale read can end early.
        ensure!(
            scanner.next_offset() >= Some(end),
            "the read of {} ended early; run the command again",
            self.name
        );
        Ok(matches)
    }

    fn has_offset(&self, offset: u64) -> bool {
        let index = self.ranges.partition_point(|it| it.end <= offset);
        self.ranges.get(index).is_some_and(|it| it.start <= offset)
    }

    /// Returns those of the keys that an earlier erasure has named.
    pub(super) async fn erased_before(&self, keys: &[Bytes]) -> anyhow::Result<Vec<Bytes>> {
        let mut erased = Vec::new();
        for keys in keys.chunks(SELECTORS_PER_KIND_MAX) {
            let answers = keys.iter().zip(self.check(keys).await?.was_erased);
            erased.extend(answers.filter(|it| it.1).map(|it| it.0.clone()));
        }
        Ok(erased)
    }

    /// Describes each subscription that is not known to have reached `end`.
    pub(super) async fn lagging_subscriptions(&self) -> anyhow::Result<Vec<String>> {
        let response = self.check(&[]).await?;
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
        let mut lines: Vec<_> = response.lagging.iter().map(describe).collect();
        if let count @ 1.. = response.lagging_omitted {
            lines.push(format!("and {count} more in {stream}"));
        }
        Ok(lines)
    }

    async fn check(&self, keys: &[Bytes]) -> anyhow::Result<pb::CheckErasureResponse> {
        let request = pb::CheckErasureRequest {
            stream: self.name.to_string(),
            end: Some(self.end_position()),
            keys: keys.to_vec(),
        };
        let response = self.client.check_erasure(request).await;
        response.map_err(|error| explain(&self.name, self.access, error))
    }

    fn end_position(&self) -> pb::Position {
        pb::Position {
            stream_id: self.info.stream_id,
            epoch: self.info.epoch,
            offset: self.end,
        }
    }

    /// Erases the selected records, and returns the ids of the erasures once they are archived.
    pub(super) async fn erase(&self, keys: &KeyCounts, reason: &str) -> anyhow::Result<Vec<u64>> {
        let range = |it: &Range<u64>| pb::OffsetRange {
            base_offset: it.start,
            next_offset: it.end,
        };
        let whole = pb::EraseRequest {
            stream: self.name.to_string(),
            end: Some(self.end_position()),
            keys: keys.keys().cloned().collect(),
            ranges: self.ranges.iter().map(range).collect(),
            reason: reason.to_owned(),
        };
        let mut ids = Vec::new();
        for request in split(whole) {
            let response = self.client.erase(request).await;
            ids.push(
                response
                    .map_err(|error| explain(&self.name, self.access, error))?
                    .id,
            );
        }
        Ok(ids)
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
        };
        let max = SELECTORS_PER_KIND_MAX;
        let full = || request(max, max);
        assert!(full().encoded_len() <= REQUEST_BYTES_MAX);
        assert_eq!(split(full()), [full()]);
        assert_eq!(split(request(max + 1, max)), [full(), request(1, 0)]);
        assert_eq!(split(request(max, max + 1)), [full(), request(0, 1)]);
    }
}
