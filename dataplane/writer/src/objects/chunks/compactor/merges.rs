//! Decides which chunks to merge. This module does no I/O.
//!
//! From the oldest on, small chunks are divided into groups, each of which fits in one chunk. A group
//! that the next chunk cannot join is merged at once. The newest group still grows, so it is merged
//! in tiers: 16 chunks of one generation become one of the next. A byte is therefore rewritten once
//! for each factor of 16 by which its chunk grows, and not for each new chunk.

use std::ops::Range;

use pyramid_protocol::pb::stored::v1::{ChunkRef, StreamSettings};
use pyramid_storage::chunk::is_placeholder;

use crate::objects::settings::{ShipperSettings, chunk_bytes};

/// The maximum number of sources of one merge.
const SOURCES_MAX: usize = 256;

/// A merged chunk has at most the retention age and size divided by this, because retention drops
/// only whole chunks.
const RETENTION_DIVISOR: u64 = 10;

/// The longest time that a merged chunk spans, in milliseconds. It bounds the delay of a retention
/// age that is set later.
const SPAN_MS_MAX: u64 = 30 * 24 * 3_600_000;

/// The limits on the merges of one stream.
#[derive(Clone, Copy, Debug)]
pub(super) struct MergeRule {
    /// The number of chunks of one generation that are merged.
    tier_len: usize,
    /// Chunks below this size are merged, in bytes before compression.
    small_bytes: u64,
    plain_bytes_max: u64,
    total_len_max: u64,
    span_ms_max: u64,
}

impl MergeRule {
    pub(super) fn new(settings: &StreamSettings, defaults: ShipperSettings) -> Self {
        let tier_len = defaults.index.merge_chunks;
        let chunk_bytes = chunk_bytes(settings, defaults);
        let part = |limit: u64| {
            if limit == 0 {
                u64::MAX
            } else {
                limit / RETENTION_DIVISOR
            }
        };
        Self {
            tier_len,
            small_bytes: chunk_bytes / (tier_len as u64 / 2).max(2),
            plain_bytes_max: chunk_bytes,
            total_len_max: part(settings.retention_bytes),
            span_ms_max: part(settings.retention_ms).min(SPAN_MS_MAX),
        }
    }

    /// Returns the positions of the next consecutive `chunks` to merge. All of them are `usable`.
    pub(super) fn next_merge(
        &self,
        chunks: &[ChunkRef],
        is_usable: impl Fn(&ChunkRef) -> bool,
    ) -> Option<Range<usize>> {
        let mut start = 0;
        while let Some(rest) = chunks.get(start..).filter(|rest| !rest.is_empty()) {
            let (group, later) = rest.split_at(self.group_len(rest, &is_usable));
            let is_complete = !later.is_empty() && group.len() >= (self.tier_len / 4).max(2);
            let whole = is_complete.then_some(0..group.len());
            let fits = whole.clone().filter(|whole| whole.len() <= SOURCES_MAX);
            if let Some(sources) = fits.or_else(|| self.full_tier(group)).or(whole) {
                let first = start + sources.start;
                return Some(first..first + sources.len().min(SOURCES_MAX));
            }
            start += group.len().max(1);
        }
        None
    }

    /// Returns how many of the first `chunks` fit in one.
    fn group_len(&self, chunks: &[ChunkRef], is_usable: impl Fn(&ChunkRef) -> bool) -> usize {
        let Some(first) = chunks.first() else {
            return 0;
        };
        let mut plain_bytes = 0_u64;
        let mut total_len = 0_u64;
        let fits = |chunk: &&ChunkRef| {
            plain_bytes = plain_bytes.saturating_add(chunk.plain_bytes);
            total_len = total_len.saturating_add(chunk.total_len);
            // Ages are running time, but a merged chunk has only the log time of its oldest record.
            let span_ms = chunk.last_time_ms.saturating_sub(first.first_time_ms);
            let span_ms = span_ms.max(
                chunk
                    .sealed_running_ms
                    .saturating_sub(first.sealed_running_ms),
            );
            chunk.plain_bytes < self.small_bytes
                && !is_placeholder(chunk)
                && (chunk.epoch, chunk.key_generation) == (first.epoch, first.key_generation)
                && plain_bytes <= self.plain_bytes_max
                && total_len <= self.total_len_max
                && span_ms <= self.span_ms_max
                && is_usable(chunk)
        };
        chunks.iter().take_while(fits).count()
    }

    /// Returns the first run of the lowest generation that has enough chunks. Lower generations
    /// between them are part of the run.
    fn full_tier(&self, group: &[ChunkRef]) -> Option<Range<usize>> {
        (0..=group.iter().map(|chunk| chunk.generation).max()?).find_map(|generation| {
            let mut start = 0;
            group
                .split(|chunk| chunk.generation > generation)
                .find_map(|run| {
                    let positions = start..start + run.len();
                    start = positions.end + 1;
                    let own = run
                        .iter()
                        .filter(|chunk| chunk.generation == generation)
                        .count();
                    let end = run
                        .iter()
                        .rposition(|chunk| chunk.generation == generation)?;
                    (own >= self.tier_len).then_some(positions.start..positions.start + end + 1)
                })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn rule(retention_ms: u64, retention_bytes: u64) -> MergeRule {
        let settings = StreamSettings {
            chunk_bytes: 1 << 20,
            retention_ms,
            retention_bytes,
            ..Default::default()
        };
        MergeRule::new(&settings, crate::objects::settings::TEST_SETTINGS)
    }

    fn chunk(plain_bytes: u64, time_ms: u64) -> ChunkRef {
        let first_time_ms = time_ms;
        let last_time_ms = time_ms;
        let total_len = plain_bytes;
        ChunkRef {
            plain_bytes,
            total_len,
            first_time_ms,
            last_time_ms,
            ..ChunkRef::default()
        }
    }

    /// Seals `count` chunks and merges after each. Returns the chunks, and how often the average byte
    /// was rewritten.
    fn compact(rule: MergeRule, count: u64, bytes: u64, every_ms: u64) -> (Vec<ChunkRef>, u64) {
        let mut chunks = Vec::new();
        let mut rewritten = 0;
        for number in 0..count {
            chunks.push(chunk(bytes, number * every_ms));
            while let Some(range) = rule.next_merge(&chunks, |_| true) {
                let sources: Vec<_> = chunks.drain(range.clone()).collect();
                let sum = sources.iter().map(|it| it.plain_bytes).sum();
                let merged = ChunkRef {
                    last_time_ms: sources.last().unwrap().last_time_ms,
                    generation: sources.iter().map(|it| it.generation + 1).max().unwrap(),
                    ..chunk(sum, sources[0].first_time_ms)
                };
                chunks.insert(range.start, merged);
                rewritten += sum;
            }
        }
        (chunks, rewritten.div_ceil(count * bytes))
    }

    #[test]
    fn objects_follow_the_bytes_and_few_bytes_are_rewritten() {
        let summary = |(chunks, rewritten): (Vec<_>, u64)| (chunks.len(), rewritten);
        assert_eq!(summary(compact(rule(0, 0), 10_000, 40, 1)), (10, 3));
        let (five_years, rewritten) = summary(compact(rule(0, 0), 5 * 365 * 24, 200, HOUR_MS));
        assert!(
            five_years < 100 && rewritten <= 3,
            "{five_years} chunks, {rewritten} times"
        );
        assert_eq!(summary(compact(rule(0, 0), 100, 1 << 17, 1)), (100, 0));
    }

    #[test]
    fn merged_chunk_has_at_most_a_tenth_of_the_retention() {
        let span = |chunk: &ChunkRef| chunk.last_time_ms - chunk.first_time_ms;
        let (by_age, _) = compact(rule(240 * HOUR_MS, 0), 1_000, 40, HOUR_MS);
        assert_eq!(by_age.iter().map(span).max(), Some(24 * HOUR_MS));
        let (by_size, _) = compact(rule(0, 8_000), 1_000, 40, HOUR_MS);
        assert_eq!(by_size.iter().map(|chunk| chunk.total_len).max(), Some(800));
        let (unlimited, _) = compact(rule(0, 0), 2_000, 40, HOUR_MS);
        assert_eq!(unlimited.iter().map(span).max(), Some(SPAN_MS_MAX));
    }

    #[test]
    fn merge_stops_at_a_chunk_that_cannot_join() {
        let small = chunk(40, 0);
        let next = |chunks: &[ChunkRef]| rule(0, 0).next_merge(chunks, |chunk| chunk.r == 0);
        let run = |len| vec![small.clone(); len];
        assert_eq!(
            [15, 16, 300].map(|len| next(&run(len))),
            [None, Some(0..16), Some(0..256)]
        );
        for other in [
            ChunkRef {
                epoch: 1,
                ..small.clone()
            },
            ChunkRef {
                key_generation: 1,
                ..small.clone()
            },
            ChunkRef {
                r: 1,
                ..small.clone()
            },
            chunk(0, 0),
            chunk(1 << 17, 0),
        ] {
            let around =
                |len| next(&[run(3), vec![other.clone()], run(len), vec![other.clone()]].concat());
            assert_eq!([around(3), around(4)], [None, Some(4..8)], "{other:?}");
        }
    }
}
