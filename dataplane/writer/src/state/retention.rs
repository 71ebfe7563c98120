//! What a stream keeps no longer, and the chunks that leave the object store because of it.
//!
//! Trimming moves the first offset. Chunks that lie below it as a whole are marked in the same step:
//! they leave the list that readers are told of, and their objects are deleted later.

use std::sync::Arc;

use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::v1::StreamSettings;
use pyramid_protocol::{Offset, StreamId};

use super::control::Result;
use super::outcome::{Change, ControlOutcome, ControlRefused};
use super::{State, Stream};
use crate::state::entry::LogId;

impl State {
    pub(super) fn trim(
        &mut self,
        at: LogId,
        command: &stored::Trim,
        change: &mut Option<Change>,
    ) -> Result {
        let stream = self.alive(command.stream_id)?;
        let first = Offset::new(command.first_offset);
        if first > stream.next {
            return Err(ControlRefused::BeyondNext { next: stream.next });
        }
        self.trim_to(at, stream.id, first, change)
    }

    pub(super) fn retain(
        &mut self,
        at: LogId,
        command: &stored::Retain,
        change: &mut Option<Change>,
    ) -> Result {
        let stream = self.alive(command.stream_id)?;
        let first = stream.kept_from(self.running_ms);
        self.trim_to(at, stream.id, first, change)
    }

    fn trim_to(
        &mut self,
        at: LogId,
        id: StreamId,
        first: Offset,
        change: &mut Option<Change>,
    ) -> Result {
        let running_ms = self.running_ms;
        let stream = self.alive(id.get())?;
        if first <= stream.first {
            return Ok(ControlOutcome::Trimmed { first: stream.first });
        }
        let stream = self.alive_mut(id)?;
        stream.first = first;
        stream.mark_trimmed(at.index, running_ms);
        *change = Some(Change::Trimmed { stream_id: id });
        Ok(ControlOutcome::Trimmed { first })
    }

    /// The proposer ensures that the waits before a deletion have passed: see `shipper`.
    pub(super) fn chunks_deleted(
        &mut self,
        command: &stored::ChunksDeleted,
        change: &mut Option<Change>,
    ) -> Result {
        let stream = self.alive(command.stream_id)?;
        let id = stream.id;
        let left = stream.marked.partition_point(|one| one.base_offset <= command.base_offset);
        if left > 0 {
            Arc::make_mut(&mut self.alive_mut(id)?.marked).drain(..left);
            *change = Some(Change::ObjectsDeleted { stream_id: id });
        }
        Ok(ControlOutcome::ObjectsDeleted)
    }
}

impl Stream {
    /// Where the stream begins once all is trimmed that its settings keep no longer: whole chunks, the
    /// oldest first. `running_ms` is the running time now: the age of a chunk counts from its seal. A
    /// closed stream keeps all: its object may be gone, and nothing goes because an object is not
    /// there.
    #[must_use]
    pub fn kept_from(&self, running_ms: u64) -> Offset {
        if self.closed {
            return self.first;
        }
        let StreamSettings { retention_ms, retention_bytes, .. } = self.settings;
        let mut first = self.first;
        let mut left_bytes = self.chunks.total_len();
        for chunk in self.chunks.iter() {
            left_bytes = left_bytes.saturating_sub(chunk.total_len);
            let old_ms = chunk.sealed_running_ms.saturating_add(retention_ms);
            let is_old = retention_ms > 0 && old_ms <= running_ms;
            let is_too_much = retention_bytes > 0 && left_bytes >= retention_bytes;
            if !is_old && !is_too_much {
                break;
            }
            first = first.max(Offset::new(chunk.next_offset));
        }
        first
    }

    /// Whether State refers to this object of the stream: nobody else may delete it.
    #[must_use]
    pub fn refers_to(&self, base: Offset, intent: u64, r: u64) -> bool {
        let named = (base.get(), intent, r);
        self.has_chunk(base, intent, r)
            || self.marked.iter().any(|one| (one.base_offset, one.intent, one.r) == named)
    }

    /// Whether this object is a committed chunk of the stream, which readers need.
    #[must_use]
    pub fn has_chunk(&self, base: Offset, intent: u64, r: u64) -> bool {
        let chunk = self.chunks.from(base).next();
        chunk.is_some_and(|chunk| {
            (chunk.base_offset, chunk.intent, chunk.r) == (base.get(), intent, r)
        })
    }

    /// Marks the chunks that lie below the first offset as a whole.
    pub(super) fn mark_trimmed(&mut self, index: u64, marked_ms: u64) {
        let trimmed = self.chunks.take_below(self.first);
        if !trimmed.is_empty() {
            Arc::make_mut(&mut self.marked).extend(trimmed.into_iter().map(|chunk| {
                let stored::ChunkRef { base_offset, intent, r, .. } = chunk;
                stored::MarkedChunk { base_offset, intent, r, index, marked_ms }
            }));
        }
    }
}
