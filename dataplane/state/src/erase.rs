//! Applies the commands of [`Erasures`], and carries erasures from one history into another.
//!
//! Apply never sees a record, so the leader vouches for what a pass has found.

use std::ops::Range;
use std::sync::Arc;

use pyramid_protocol::limits::{
    ERASURE_REASON_BYTES_MAX, ERASURE_SELECTORS_MAX, PENDING_ERASURES_MAX,
};
use pyramid_protocol::pb::stored::v1::{self as stored, ErasureReceipt};
use pyramid_protocol::{LogId, Offset, StreamId};

use super::control::{Result, invalid};
use super::data::State;
use super::erasure_rules::ErasureRules;
use super::erasures::{ErasurePass, Erasures};
use super::outcome::{ControlOutcome, ControlRefusal};
use super::stream::Stream;

impl State {
    /// Returns the streams that have or need an erasure pass, by id. Other streams are not visited.
    pub fn erasing_streams(&self) -> impl Iterator<Item = &Arc<Stream>> {
        self.streams.erasing()
    }

    /// Returns the log index up to which no copy of the log may remain, if a pass waits for that.
    #[must_use]
    pub fn scrub_index(&self) -> Option<u64> {
        self.erasing_streams()
            .filter_map(|it| it.erasures.as_ref()?.pass.as_ref()?.scanned_index)
            .max()
    }

    /// Requests the erasures of `other` for the records that both histories are known to share.
    /// Returns the streams that have gained any. Only a recovery calls this.
    pub fn adopt_erasures(&mut self, other: &Self) -> Vec<StreamId> {
        let common = self.lineage().filter(|epoch| other.descends_from(*epoch));
        let ancestor = common.max().unwrap_or(0);
        let shared_end = |it: &Stream| it.safe_since(ancestor).unwrap_or(it.next).min(it.next);
        let running_ms = self.running_ms;
        let mut changed = Vec::new();
        for theirs in other.streams() {
            let Some((erasures, own)) = theirs.erasures.as_ref().zip(self.stream(theirs.id)) else {
                continue;
            };
            let mut end = shared_end(own).min(shared_end(theirs));
            if self.applied().is_none() {
                end = end.min(other.end_of_shared_chunks(own));
            }
            if self.change_erasures(theirs.id, |it| it.adopt(erasures, end, running_ms)) == Ok(true)
            {
                changed.push(theirs.id);
            }
        }
        changed
    }

    /// Returns the offset up to which a stream that was `rebuilt` from chunks is known to have the
    /// records of this history. Whatever its State's epoch is, it may follow an abandoned tail.
    fn end_of_shared_chunks(&self, rebuilt: &Stream) -> Offset {
        let mut end = Offset::START;
        // The epoch of a gap is only a guess.
        for chunk in rebuilt.chunks.iter().filter(|it| it.plain_bytes > 0) {
            let next = Offset::new(chunk.next_offset);
            match self.abandoned_from(chunk.epoch, rebuilt.id) {
                Some(from) if from < next => return from.max(end),
                Some(_) | None => end = next,
            }
        }
        end
    }

    pub(super) fn erase(&mut self, at: LogId, command: &stored::Erase) -> Result {
        let stream = self.existing_stream(command.stream_id)?;
        let selectors = command.key_digests.len() + command.ranges.len();
        if !(1..=ERASURE_SELECTORS_MAX).contains(&selectors) {
            return Err(invalid("the erasure has no keys or ranges, or too many"));
        }
        if command.reason.len() > ERASURE_REASON_BYTES_MAX {
            return Err(invalid("the reason of the erasure is too long"));
        }
        if command.epoch != self.epoch {
            return Err(invalid("the erasure is from another epoch"));
        }
        if command.next_offset > stream.next.get() {
            return Err(ControlRefusal::BeyondNext { next: stream.next });
        }
        let rules = ErasureRules::of(command)
            .ok_or(invalid("the erasure has an invalid key digest or range"))?;
        if stream.erasures.as_ref().map_or(0, |it| it.pending.len()) >= PENDING_ERASURES_MAX {
            return Err(ControlRefusal::TooManyErasures);
        }
        let receipt = ErasureReceipt {
            id: at.index,
            epoch: command.epoch,
            next_offset: command.next_offset,
            reason: command.reason.clone(),
            requested_time_ms: self.time_ms,
            completed_time_ms: None,
        };
        let running_ms = self.running_ms;
        self.change_erasures(stream.id, |it| {
            it.request(&rules, vec![receipt], running_ms);
        })?;
        Ok(ControlOutcome::Erased { id: at.index })
    }

    pub(super) fn start_erasure_pass(&mut self, command: &stored::StartErasurePass) -> Result {
        let stream = self.existing_stream(command.stream_id)?;
        let idle = stream.erasures.as_ref().filter(|it| it.pass.is_none());
        let since_ms = idle
            .and_then(|it| it.waiting_since_ms)
            .ok_or(ControlRefusal::IndexChanged)?;
        let base_offset = stream.index_start().get();
        self.change_erasures(stream.id, |it| it.start_pass(since_ms, base_offset))?;
        Ok(ControlOutcome::ErasureAdvanced)
    }

    pub(super) fn erasure_scanned(
        &mut self,
        at: LogId,
        command: &stored::ErasureScanned,
    ) -> Result {
        let stream = self.existing_stream(command.stream_id)?;
        stream.erasure_pass(command.revision)?;
        let next = command.next_offset;
        if next > stream.shipped.get() {
            return Err(invalid("the scanned records are not shipped"));
        }
        let running_ms = self.running_ms;
        self.change_erasures(stream.id, |it| it.advance_scan(next, at.index, running_ms))?;
        Ok(ControlOutcome::ErasureAdvanced)
    }

    pub(super) fn erasure_completed(&mut self, command: &stored::ErasureCompleted) -> Result {
        let stream = self.existing_stream(command.stream_id)?;
        if stream
            .erasure_pass(command.revision)?
            .scanned_index
            .is_none()
        {
            return Err(invalid("the pass has not scanned all of its records"));
        }
        let time_ms = self.time_ms;
        self.change_erasures(stream.id, |it| it.complete_pass(time_ms))?;
        Ok(ControlOutcome::ErasureAdvanced)
    }

    fn change_erasures<T>(
        &mut self,
        id: StreamId,
        change: impl FnOnce(&mut Erasures) -> T,
    ) -> Result<T> {
        self.resize(id, |stream| {
            change(Arc::make_mut(stream.erasures.get_or_insert_default()))
        })
    }
}

impl Stream {
    /// Returns whether the chunk that the index has at these offsets may contain a trimmed or an
    /// erased record. No reader may then get its location.
    #[must_use]
    pub fn has_hidden_records(&self, offsets: &Range<u64>) -> bool {
        let may_have_erased = self.erasures.as_ref().is_some_and(|it| {
            it.waiting.overlaps(offsets)
                || it
                    .pass
                    .as_ref()
                    .is_some_and(|pass| pass.unscanned.overlaps(offsets))
                || (self.has_loss(offsets) && it.may_select(offsets))
        });
        offsets.start < self.first.get() || may_have_erased
    }

    /// Returns the offset at which the oldest chunk of the index starts, or the next chunk will. It
    /// may be below the first offset.
    #[must_use]
    pub fn index_start(&self) -> Offset {
        let paged = self.pages.first().map(|page| page.base_offset);
        let start = paged.or(self.chunks.first().map(|chunk| chunk.base_offset));
        start.map_or(self.shipped, Offset::new)
    }

    fn erasure_pass(&self, revision: u64) -> Result<&ErasurePass> {
        let current = self.erasures.as_ref().filter(|it| it.revision == revision);
        current
            .and_then(|it| it.pass.as_ref())
            .ok_or(ControlRefusal::IndexChanged)
    }
}
