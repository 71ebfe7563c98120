//! Checks that the chunks of one stream form a chain. This module does no I/O.
//!
//! Several objects may cover the same range, because of merges, repeated uploads or leftovers from an
//! older epoch. The best path through the stream is the one that ends in the newest epoch, then reaches
//! the highest offset, then has the fewest damaged chunks. All other chunks are extra. The walk
//! resumes after a gap, so one lost chunk produces one finding.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use pyramid_protocol::{Offset, StreamId};

use super::{
    objects::{CandidateChunk, ChunkInfo},
    report::{Finding, FindingKind, Note, NoteKind, OffsetSpan, StreamLabel, StreamTotal},
};
use crate::chunk::{DIGEST_LEN, DIGEST_START};

/// The result of checking one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ChainReport {
    pub(super) total: StreamTotal,
    pub(super) findings: Vec<Finding>,
    pub(super) notes: Vec<Note>,
}

/// Checks the chunk chain of one stream.
pub(super) fn chain(
    stream: &StreamLabel,
    candidates: Vec<CandidateChunk>,
    expected: Option<&ExpectedStream>,
) -> ChainReport {
    let candidates = fold_runs(candidates, expected);
    let paths = ChainPaths::new(&candidates, expected);
    let start = match expected {
        Some(expected) => expected.start(),
        None => candidates.first().map_or(Offset::START, |first| first.name.base_offset),
    };
    let mut walk = ChainWalk {
        stream,
        candidates: &candidates,
        paths: &paths,
        chosen: Vec::new(),
        reported: BTreeSet::new(),
        findings: Vec::new(),
    };
    walk.run(start, expected.map(ExpectedStream::end));
    walk.finish(start, expected)
}

/// Sorts the candidates, and replaces each run of good chunks with one candidate, which changes no
/// report. Further candidates may be added to the result if their keys are greater.
///
/// A chunk is good if it is intact, referenced, and overlaps no other object. The first one after a
/// break is not folded, because a finding may name it.
pub(super) fn fold_runs(
    mut candidates: Vec<CandidateChunk>,
    expected: Option<&ExpectedStream>,
) -> Vec<CandidateChunk> {
    candidates.sort_by(|a, b| a.key.cmp(&b.key));
    let (mut folded, mut rest) = (Vec::<CandidateChunk>::new(), candidates.into_iter().peekable());
    // These are the end of all earlier objects, and the number of good chunks that lead up to it.
    let (mut reached, mut good_count) = (Offset::START, 0_usize);
    while let Some(candidate) = rest.next() {
        let base = candidate.name.base_offset;
        let next =
            candidate.info.as_ref().map_or(base.advance(1).unwrap_or(base), |it| it.next_offset);
        let good = candidate.info.as_ref().filter(|info| {
            candidate.problem.is_none()
                && is_referenced(expected, base, info)
                && reached <= base
                && rest.peek().is_some_and(|later| next <= later.name.base_offset)
        });
        reached = reached.max(next);
        let last = folded.last_mut().and_then(|last| last.info.as_mut());
        let link = last.zip(good).filter(|(last, info)| {
            last.next_offset == base
                && ChainTip::of(last).is_followed_by(info)
                && (last.epoch, last.key_generation) == (info.epoch, info.key_generation)
        });
        good_count = if link.is_some() { good_count + 1 } else { usize::from(good.is_some()) };
        if let Some((run, info)) = link.filter(|_| good_count > 2) {
            (run.next_offset, run.last_time_ms) = (info.next_offset, info.last_time_ms);
            run.digest_after = info.digest_after;
            run.chunk_count += info.chunk_count;
            run.plain_bytes += info.plain_bytes;
            run.total_len += info.total_len;
        } else {
            folded.push(candidate);
        }
    }
    folded
}

fn is_referenced(expected: Option<&ExpectedStream>, base: Offset, info: &ChunkInfo) -> bool {
    // A run has only referenced chunks.
    info.chunk_count > 1
        || expected.is_none_or(|it| it.refers_to(base, info.next_offset, &info.head_sha256))
}

/// Ranks the path from a chunk to its end. The path with the greatest score is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PathScore {
    /// The epoch of the last chunk on the path.
    epoch: u32,
    end_offset: Offset,
    damaged: Reverse<u32>,
    generation: u32,
    intent: u64,
}

/// The chunks that have an authentic head and may belong to the stream, each with the score of its
/// best path.
struct ChainPaths<'a> {
    links: BTreeMap<Offset, Vec<ChainLink<'a>>>,
}

#[derive(Clone, Copy)]
struct ChainLink<'a> {
    /// The index into the candidates.
    index: usize,
    base_offset: Offset,
    info: &'a ChunkInfo,
    score: PathScore,
}

/// The values that the next chunk must continue from.
#[derive(Clone, Copy)]
struct ChainTip {
    /// The digest of the last chunk. It is `None` after a gap, where the digest is unknown.
    digest: Option<[u8; DIGEST_LEN]>,
    time_ms: u64,
    epoch: u32,
    key_generation: u32,
}

impl ChainTip {
    const START: Self = Self { digest: Some(DIGEST_START), ..Self::UNKNOWN };
    const UNKNOWN: Self = Self { digest: None, time_ms: 0, epoch: 0, key_generation: 0 };

    fn of(info: &ChunkInfo) -> Self {
        let ChunkInfo { digest_after, last_time_ms, epoch, key_generation, .. } = *info;
        Self { digest: Some(digest_after), time_ms: last_time_ms, epoch, key_generation }
    }

    fn is_followed_by(&self, info: &ChunkInfo) -> bool {
        self.digest.is_none_or(|digest| digest == info.digest_before)
            && self.time_ms <= info.first_time_ms
            && self.epoch <= info.epoch
            && self.key_generation <= info.key_generation
    }
}

impl<'a> ChainPaths<'a> {
    fn new(candidates: &'a [CandidateChunk], expected: Option<&ExpectedStream>) -> Self {
        let mut paths = Self { links: BTreeMap::new() };
        // Iterate backwards, because a chunk's score depends on its successors.
        for (index, candidate) in candidates.iter().enumerate().rev() {
            let Some(info) = &candidate.info else { continue };
            let base_offset = candidate.name.base_offset;
            if !is_referenced(expected, base_offset, info) {
                continue;
            }
            let end = ChainTip::of(info);
            let after = paths.best_link(info.next_offset, |next| end.is_followed_by(next));
            let own_damage = u32::from(candidate.problem.is_some());
            let score = PathScore {
                epoch: after.map_or(info.epoch, |after| after.score.epoch),
                end_offset: after.map_or(info.next_offset, |after| after.score.end_offset),
                damaged: Reverse(
                    after.map_or(0, |after| after.score.damaged.0).saturating_add(own_damage),
                ),
                generation: info.generation,
                intent: candidate.name.intent,
            };
            let link = ChainLink { index, base_offset, info, score };
            paths.links.entry(base_offset).or_default().push(link);
        }
        paths
    }

    /// Returns the chunk at this offset that starts the best path.
    fn best_link(&self, at: Offset, accept: impl Fn(&ChunkInfo) -> bool) -> Option<ChainLink<'a>> {
        let here = self.links.get(&at)?;
        here.iter().filter(|link| accept(link.info)).max_by_key(|link| link.score).copied()
    }

    /// Returns the first chunk base offset that is greater than `after`.
    fn next_base(&self, after: Offset) -> Option<Offset> {
        use std::ops::Bound::{Excluded, Unbounded};
        self.links.range((Excluded(after), Unbounded)).next().map(|(base, _)| *base)
    }
}

/// The state of the walk along a stream's best path.
struct ChainWalk<'a> {
    stream: &'a StreamLabel,
    candidates: &'a [CandidateChunk],
    paths: &'a ChainPaths<'a>,
    /// The chunks on the path so far, in offset order.
    chosen: Vec<ChainLink<'a>>,
    /// The indexes of the candidates that already have a finding.
    reported: BTreeSet<usize>,
    findings: Vec<Finding>,
}

impl<'a> ChainWalk<'a> {
    fn run(&mut self, start: Offset, to: Option<Offset>) {
        let mut cursor = start;
        let mut end = if start == Offset::START { ChainTip::START } else { ChainTip::UNKNOWN };
        loop {
            if let Some(next) = self.paths.best_link(cursor, |info| end.is_followed_by(info)) {
                self.choose(next);
                (cursor, end) = (next.info.next_offset, ChainTip::of(next.info));
            } else if let Some(unlinked) = self.paths.best_link(cursor, |_| true) {
                self.report_chunk(
                    unlinked.index,
                    FindingKind::BrokenChain,
                    Some(unlinked.info.next_offset),
                );
                self.choose(unlinked);
                (cursor, end) = (unlinked.info.next_offset, ChainTip::of(unlinked.info));
            } else if let Some(next) = self.paths.next_base(cursor) {
                self.report_gap(cursor, Some(next));
                (cursor, end) = (next, ChainTip { digest: None, ..end });
            } else {
                return self.report_gap(cursor, to);
            }
        }
    }

    fn choose(&mut self, link: ChainLink<'a>) {
        let problem = self.candidates.get(link.index).and_then(|found| found.problem.clone());
        if let Some(problem) = problem {
            self.report_chunk(link.index, problem, Some(link.info.next_offset));
        }
        self.chosen.push(link);
    }

    /// Reports a range from `from` to `until`, or to the end of the stream, that no authentic chunk
    /// covers. Damaged objects are blamed for the offsets that they probably held, and the rest is
    /// reported as missing.
    fn report_gap(&mut self, from: Offset, until: Option<Offset>) {
        // Candidates are sorted by key, and therefore by offset.
        let first = self.candidates.partition_point(|found| found.name.base_offset < from);
        let bad: Vec<(usize, &CandidateChunk)> = self
            .candidates
            .iter()
            .enumerate()
            .skip(first)
            .take_while(|(_, found)| until.is_none_or(|until| found.name.base_offset < until))
            .filter(|(_, found)| found.info.is_none())
            .collect();
        let mut reached = from;
        for (position, &(index, candidate)) in bad.iter().enumerate() {
            let base = candidate.name.base_offset;
            if reached < base {
                self.report_missing(reached, base);
            }
            let next_bad = bad.iter().skip(position).map(|(_, other)| other.name.base_offset);
            let limit = next_bad.into_iter().find(|other| *other > base).or(until);
            let claimed = candidate.claimed_next.filter(|next| *next > base);
            let end = match (claimed, limit) {
                (Some(claimed), Some(limit)) => Some(claimed.min(limit)),
                (claimed, limit) => claimed.or(limit),
            };
            let problem = candidate.problem.clone().unwrap_or(FindingKind::Damaged);
            self.report_chunk(index, problem, end);
            reached = reached.max(end.unwrap_or(base));
        }
        if let Some(until) = until
            && reached < until
        {
            self.report_missing(reached, until);
        }
    }

    fn report_missing(&mut self, from: Offset, to: Offset) {
        self.findings.push(Finding {
            kind: FindingKind::Missing,
            object: None,
            stream: Some(self.stream.clone()),
            offsets: Some(OffsetSpan { from, to: Some(to) }),
        });
    }

    fn report_chunk(&mut self, index: usize, kind: FindingKind, to: Option<Offset>) {
        let Some(candidate) = self.candidates.get(index) else { return };
        self.reported.insert(index);
        self.findings.push(Finding {
            kind,
            object: Some(candidate.key.to_string()),
            stream: Some(self.stream.clone()),
            offsets: Some(OffsetSpan { from: candidate.name.base_offset, to }),
        });
    }

    /// Returns whether the chosen chunks cover this range or supersede it with a newer epoch.
    fn is_covered(&self, base: Offset, info: &ChunkInfo) -> bool {
        let after = self.chosen.partition_point(|chosen| chosen.base_offset <= base);
        let holder = after.checked_sub(1).and_then(|index| self.chosen.get(index));
        let Some(holder) = holder.filter(|holder| base < holder.info.next_offset) else {
            return false;
        };
        let mut reached = holder.info.next_offset;
        for next in self.chosen.iter().skip(after) {
            if next.base_offset != reached || reached >= info.next_offset {
                break;
            }
            reached = next.info.next_offset;
        }
        info.epoch < holder.info.epoch || info.next_offset <= reached
    }

    fn finish(mut self, start: Offset, expected: Option<&ExpectedStream>) -> ChainReport {
        let mut notes = Vec::new();
        let note = |kind, object: Option<&CandidateChunk>, offsets| Note {
            kind,
            object: object.map(|candidate| candidate.key.to_string()),
            stream: Some(self.stream.clone()),
            offsets: Some(offsets),
        };
        if expected.is_none() && start > Offset::START {
            let offsets = OffsetSpan { from: Offset::START, to: Some(start) };
            notes.push(note(NoteKind::StartsLater, None, offsets));
        }
        let chosen: BTreeSet<usize> = self.chosen.iter().map(|chosen| chosen.index).collect();
        let mut unlinked = Vec::new();
        for (index, candidate) in self.candidates.iter().enumerate() {
            if chosen.contains(&index) || self.reported.contains(&index) {
                continue;
            }
            let base = candidate.name.base_offset;
            let to = candidate.info.as_ref().map(|info| info.next_offset);
            let to = to.or(candidate.claimed_next);
            let is_extra = expected.is_some()
                || candidate.info.as_ref().is_none_or(|info| self.is_covered(base, info));
            if !is_extra {
                unlinked.push((index, candidate.problem.clone(), to));
                continue;
            }
            let kind = match &candidate.problem {
                None => NoteKind::Extra,
                Some(problem) => NoteKind::BadExtra { problem: problem.clone() },
            };
            notes.push(note(kind, Some(candidate), OffsetSpan { from: base, to }));
        }
        for (index, problem, to) in unlinked {
            self.report_chunk(index, problem.unwrap_or(FindingKind::BrokenChain), to);
        }
        let total = self.total(start);
        ChainReport { total, findings: self.findings, notes }
    }

    fn total(&self, start: Offset) -> StreamTotal {
        let good = self.chosen.iter().filter(|chosen| {
            self.candidates.get(chosen.index).is_some_and(|found| found.problem.is_none())
        });
        let mut total = StreamTotal {
            stream_id: self.stream.id,
            name: self.stream.name.clone(),
            first_offset: start,
            next_offset: start,
            chunks: 0,
            records: 0,
            stored_bytes: 0,
            plain_bytes: 0,
        };
        for chunk in good {
            if total.chunks == 0 {
                total.first_offset = chunk.base_offset;
            }
            total.next_offset = chunk.info.next_offset;
            total.chunks += chunk.info.chunk_count;
            total.records += chunk.info.next_offset.get() - chunk.base_offset.get();
            total.stored_bytes += chunk.info.total_len;
            total.plain_bytes += chunk.info.plain_bytes;
        }
        total
    }
}

/// A Writer's record of its streams and their chunks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriterView {
    /// Streams that are missing from this map are verified against the bucket alone.
    pub streams: BTreeMap<StreamId, ExpectedStream>,
}

impl WriterView {
    /// Returns whether a finding is about missing chunks that the Writer had trimmed, merged or
    /// deleted by the time of the `later` view.
    #[must_use]
    pub fn is_outdated(&self, finding: &Finding, later: &Self) -> bool {
        let Finding {
            kind: FindingKind::Missing,
            stream: Some(stream),
            offsets: Some(OffsetSpan { from, to: Some(to) }),
            ..
        } = finding
        else {
            return false;
        };
        let Some(earlier) = self.streams.get(&stream.id) else { return false };
        let Some(later) = later.streams.get(&stream.id) else { return true };
        let missing = earlier.heads_in(*from..*to);
        let is_referenced = |head: &ReferencedChunk| {
            later.refers_to(head.base_offset, head.next_offset, &head.head_sha256)
        };
        // A view lacks the chunks of a lost page, which proves no merge.
        let is_known = |stream: &ExpectedStream| {
            let mut at = (*from).max(stream.first_offset);
            for head in stream.heads_in(at..*to) {
                at = if head.base_offset <= at { head.next_offset } else { at };
            }
            at >= *to
        };
        *to <= later.first_offset
            || (is_known(earlier) && is_known(later) && !missing.iter().any(is_referenced))
    }
}

/// A Writer's record of one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedStream {
    pub name: String,
    /// The offset of the oldest retained record.
    pub first_offset: Offset,
    /// All records before this offset are in the object store.
    pub shipped_offset: Offset,
    /// The chunks that cover `first_offset..shipped_offset`, in order.
    pub heads: Vec<ReferencedChunk>,
}

/// A chunk that a Writer references.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReferencedChunk {
    /// The offset of the first record.
    pub base_offset: Offset,
    /// The offset after the last record.
    pub next_offset: Offset,
    /// The SHA-256 of the header, table and MAC.
    pub head_sha256: [u8; 32],
}

impl ExpectedStream {
    /// Returns the base offset of the first chunk, which may be before `first_offset`.
    pub(super) fn start(&self) -> Offset {
        self.heads.first().map_or(self.first_offset, |head| head.base_offset.min(self.first_offset))
    }

    pub(super) fn end(&self) -> Offset {
        self.heads
            .last()
            .map_or(self.shipped_offset, |head| head.next_offset.max(self.shipped_offset))
    }

    fn heads_in(&self, offsets: Range<Offset>) -> &[ReferencedChunk] {
        let start = self.heads.partition_point(|head| head.next_offset <= offsets.start);
        let end = self.heads.partition_point(|head| head.base_offset < offsets.end);
        self.heads.get(start..end).unwrap_or_default()
    }

    pub(super) fn refers_to(&self, base: Offset, next: Offset, head_sha256: &[u8; 32]) -> bool {
        let index = self.heads.partition_point(|head| head.base_offset < base);
        self.heads.get(index).is_some_and(|head| {
            head.base_offset == base && head.next_offset == next && head.head_sha256 == *head_sha256
        })
    }
}
