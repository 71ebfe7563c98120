//! The index of a stream: its pages, the chunks after them, and the objects that await deletion.
//!
//! ```text
//!           first                                      shipped
//!             ▼                                           ▼
//! ░░░░░░░░░░│ page │ page │ page │ chunk │ chunk │ chunk │ live records
//!  garbage
//! ```
//!
//! Apply never reads a page. A reference summarizes it, and the leader sends what else is needed.
//!
//! Objects that leave the index are recorded as ranges of offsets, in which a listing finds them. A
//! stream has at most two ranges for trims and two for replacements: the older one waits, and the
//! newer one collects everything else. So State stays small whatever their number is.

use std::ops::Range;
use std::sync::Arc;

use pyramid_protocol::pb::stored::v1::{self as stored, GarbageRange, StreamSettings};
use pyramid_protocol::{LogId, Offset, StreamId};

use super::control::{Result, invalid};
use super::data::State;
use super::extents::{Extent as _, contiguous_offsets};
use super::outcome::{ControlOutcome, ControlRefusal, StateChange};
use super::stream::Stream;

impl State {
    pub(super) fn trim(
        &mut self,
        at: LogId,
        command: &stored::Trim,
        change: &mut Option<StateChange>,
    ) -> Result {
        let stream = self.existing_stream(command.stream_id)?;
        let first = Offset::new(command.first_offset);
        if first > stream.next {
            return Err(ControlRefusal::BeyondNext { next: stream.next });
        }
        self.trim_to(at, stream.id, first, change)
    }

    pub(super) fn retain(
        &mut self,
        at: LogId,
        command: &stored::Retain,
        change: &mut Option<StateChange>,
    ) -> Result {
        let stream = self.existing_stream(command.stream_id)?;
        let first = stream.retained_from(self.running_ms);
        self.trim_to(at, stream.id, first, change)
    }

    fn trim_to(
        &mut self,
        at: LogId,
        id: StreamId,
        first: Offset,
        change: &mut Option<StateChange>,
    ) -> Result {
        let running_ms = self.running_ms;
        let stream = self.existing_stream(id.get())?;
        if first <= stream.first {
            return Ok(ControlOutcome::Trimmed {
                first: stream.first,
            });
        }
        self.resize(id, |stream| {
            stream.first = first;
            stream.mark_trimmed(at.index, running_ms);
        })?;
        *change = Some(StateChange::Trimmed { stream_id: id });
        Ok(ControlOutcome::Trimmed { first })
    }

    /// The settings may have changed since the leader read the page, so they are checked here.
    pub(super) fn page_trimmed(
        &mut self,
        at: LogId,
        command: &stored::PageTrimmed,
        change: &mut Option<StateChange>,
    ) -> Result {
        let stream = self.existing_stream(command.stream_id)?;
        let running_ms = self.running_ms;
        let rest = command
            .page
            .clone()
            .filter(|page| !page.offsets().is_empty());
        let rest = rest.ok_or(invalid("no page"))?;
        let page = stream.pages.first().filter(|page| {
            (page.r, page.next_offset) == (rest.r, rest.next_offset)
                && page.base_offset < rest.base_offset
        });
        let page = page.ok_or(ControlRefusal::IndexChanged)?;
        let newer_bytes = stream.chunk_bytes().saturating_sub(page.total_len) + rest.total_len;
        if rest.base_offset > stream.first.get()
            && !stream.is_expired(command.sealed_running_ms, newer_bytes, running_ms)
        {
            return Err(ControlRefusal::IndexChanged);
        }
        let id = stream.id;
        let trimmed = page.base_offset..rest.base_offset;
        let first = stream.first.max(Offset::new(rest.base_offset));
        self.resize(id, |stream| {
            stream.pages.replace(rest.offsets(), &[rest]);
            stream.first = first;
            stream.trim_losses();
            stream.add_garbage(trimmed, true, at.index, running_ms);
        })?;
        *change = Some(StateChange::Trimmed { stream_id: id });
        Ok(ControlOutcome::Trimmed { first })
    }

    /// Replaces references to chunks with merged chunks or with a page. The proposer ensures that the
    /// new references lead to the same records. Besides [`State::apply`], only a recovery calls this.
    ///
    /// # Errors
    ///
    /// Refuses the command, and changes nothing, if it does not match the stream's current index.
    pub fn chunks_replaced(&mut self, at: LogId, command: &stored::ChunksReplaced) -> Result {
        let stream = self.existing_stream(command.stream_id)?;
        let running_ms = self.running_ms;
        let pages = command.page.as_slice();
        let offsets = match (
            contiguous_offsets(pages),
            contiguous_offsets(&command.chunks),
        ) {
            (Some(offsets), None) if command.chunks.is_empty() => offsets,
            (None, Some(offsets)) if pages.is_empty() => offsets,
            _ => return Err(invalid("expected a page or contiguous chunks")),
        };
        let merged = command.merged_base_offset..command.merged_next_offset;
        let unpaged_from = stream
            .chunks
            .first()
            .map_or(stream.shipped.get(), |it| it.base_offset);
        // Pages come first. A page that starts later would leave chunks between two pages.
        let is_in_order = if pages.is_empty() {
            offsets.start >= unpaged_from
        } else {
            offsets.start <= unpaged_from
        };
        if command.index_revision != stream.index_revision
            || self
                .snapshot
                .as_ref()
                .is_some_and(|newest| command.intent <= newest.index)
            || !(is_in_order
                && stream.is_boundary(offsets.start)
                && stream.is_boundary(offsets.end))
            || (!command.is_erasure && !merged.is_empty() && merged.start < stream.first.get())
        {
            return Err(ControlRefusal::IndexChanged);
        }
        self.resize(stream.id, |stream| {
            stream.index_revision = stream.index_revision.wrapping_add(1);
            if command.is_repair {
                stream.repaired_ms = running_ms;
            }
            if command.is_repair
                && let Some(erasures) = &mut stream.erasures
            {
                Arc::make_mut(erasures).scan_again(&offsets, running_ms);
            }
            if !command.erased.is_empty()
                && let Some(erasures) = &mut stream.erasures
            {
                Arc::make_mut(erasures).count(&command.erased);
            }
            stream.chunks.replace(offsets.clone(), &command.chunks);
            if let Some(replaced) = stream.pages.replace(offsets, pages) {
                // A page is named after its last offset.
                stream.add_garbage(replaced.end - 1..replaced.end, false, at.index, running_ms);
            }
            stream.add_garbage(merged, false, at.index, running_ms);
            // Restored chunks may be trimmed already.
            stream.mark_trimmed(at.index, running_ms);
        })?;
        Ok(ControlOutcome::Committed)
    }

    /// The proposer ensures that the deletion delays have passed.
    pub(super) fn garbage_deleted(
        &mut self,
        command: &stored::GarbageDeleted,
        change: &mut Option<StateChange>,
    ) -> Result {
        let stream = self.existing_stream(command.stream_id)?;
        let is_meant = |it: &GarbageRange| {
            (it.trimmed, it.index) == (command.trimmed, command.index)
                && it.base_offset < command.next_offset
        };
        if let Some(position) = stream.garbage.iter().position(is_meant) {
            let id = stream.id;
            self.resize(id, |stream| {
                if let Some(range) = stream.garbage.get_mut(position) {
                    range.base_offset = command.next_offset;
                }
                stream.garbage.retain(|it| it.base_offset < it.next_offset);
            })?;
            *change = Some(StateChange::ObjectsDeleted { stream_id: id });
        }
        Ok(ControlOutcome::ObjectsDeleted)
    }
}

impl Stream {
    /// Returns the number of committed chunks, including those in pages.
    #[must_use]
    pub fn chunk_count(&self) -> u64 {
        self.pages.chunk_count() + self.chunks.chunk_count()
    }

    /// Returns the total size of those chunks in bytes.
    #[must_use]
    pub fn chunk_bytes(&self) -> u64 {
        self.pages
            .total_len()
            .saturating_add(self.chunks.total_len())
    }

    /// Returns the first offset after applying the retention settings, which drop whole pages and
    /// chunks, oldest first. `running_ms` is the current running time.
    #[must_use]
    pub fn retained_from(&self, running_ms: u64) -> Offset {
        let pages = self
            .pages
            .iter()
            .map(|it| (it.next_offset, it.total_len, it.sealed_running_ms));
        let chunks = self
            .chunks
            .iter()
            .map(|it| (it.next_offset, it.total_len, it.sealed_running_ms));
        self.expire(pages.chain(chunks), running_ms)
    }

    /// Returns the first offset after applying the retention settings to the `chunks` of the first
    /// page.
    #[must_use]
    pub fn retained_in_page(&self, chunks: &[stored::ChunkRef], running_ms: u64) -> Offset {
        self.expire(
            chunks
                .iter()
                .map(|it| (it.next_offset, it.total_len, it.sealed_running_ms)),
            running_ms,
        )
    }

    /// Returns the first page if its oldest chunk is trimmed or has expired.
    #[must_use]
    pub fn page_to_trim(&self, running_ms: u64) -> Option<&stored::PageRef> {
        self.pages.first().filter(|it| {
            let oldest = (
                it.oldest_next_offset,
                it.oldest_total_len,
                it.oldest_sealed_running_ms,
            );
            self.expire([oldest].into_iter(), running_ms).get() >= it.oldest_next_offset
        })
    }

    /// Takes the end, the size and the seal time of the oldest extents.
    fn expire(&self, oldest: impl Iterator<Item = (u64, u64, u64)>, running_ms: u64) -> Offset {
        let mut first = self.first;
        let mut newer_bytes = self.chunk_bytes();
        for (next_offset, total_len, sealed_ms) in oldest {
            newer_bytes = newer_bytes.saturating_sub(total_len);
            if !self.is_expired(sealed_ms, newer_bytes, running_ms) {
                break;
            }
            first = first.max(Offset::new(next_offset));
        }
        first
    }

    /// Returns whether the retention settings drop a chunk, whose age counts from its seal. A closed
    /// stream retains everything, because a missing Kubernetes object must never cause data loss.
    fn is_expired(&self, sealed_ms: u64, newer_bytes: u64, running_ms: u64) -> bool {
        let StreamSettings {
            retention_ms,
            retention_bytes,
            ..
        } = self.settings;
        let is_old = retention_ms > 0 && sealed_ms.saturating_add(retention_ms) <= running_ms;
        let is_over_size = retention_bytes > 0 && newer_bytes >= retention_bytes;
        !self.closed && (is_old || is_over_size)
    }

    /// Returns whether a page, or a chunk outside the pages, starts or ends at `offset`.
    fn is_boundary(&self, offset: u64) -> bool {
        let at = Offset::new(offset);
        let page = self.pages.at(at).map(|page| page.base_offset);
        at == self.shipped
            || page.or(self.chunks.at(at).map(|chunk| chunk.base_offset)) == Some(offset)
    }

    /// Returns the log index of the last entry that may have made an object at `offset` garbage, if
    /// that is not deleted yet.
    #[must_use]
    pub fn garbage_index(&self, offset: Offset) -> Option<u64> {
        let covers = |it: &&GarbageRange| (it.base_offset..it.next_offset).contains(&offset.get());
        self.garbage.iter().rfind(covers).map(|range| range.index)
    }

    /// Removes the pages, chunks and losses that are entirely below the first offset.
    pub(super) fn mark_trimmed(&mut self, index: u64, marked_ms: u64) {
        let trimmed = 0..self.first.get();
        self.trim_losses();
        let removed = [
            self.pages.replace(trimmed.clone(), &[]),
            self.chunks.replace(trimmed, &[]),
        ];
        for offsets in removed.into_iter().flatten() {
            self.add_garbage(offsets, true, index, marked_ms);
        }
    }

    fn add_garbage(&mut self, offsets: Range<u64>, trimmed: bool, index: u64, marked_ms: u64) {
        if offsets.is_empty() {
            return;
        }
        let Range {
            start: mut base_offset,
            end: mut next_offset,
        } = offsets;
        let count = self
            .garbage
            .iter()
            .filter(|it| it.trimmed == trimmed)
            .count();
        let newest = self.garbage.iter().rposition(|it| it.trimmed == trimmed);
        let is_own = |at: &usize| self.garbage.get(*at).is_some_and(|it| it.index == index);
        if let Some(newest) = newest.filter(|at| count > 1 || is_own(at)) {
            let before = self.garbage.remove(newest);
            base_offset = base_offset.min(before.base_offset);
            next_offset = next_offset.max(before.next_offset);
        }
        self.garbage.push(GarbageRange {
            base_offset,
            next_offset,
            trimmed,
            index,
            marked_ms,
        });
    }
}
