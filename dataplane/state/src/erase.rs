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
use super::erasures::{Erasures, fingerprint};
use super::outcome::{ControlOutcome, ControlRefusal};
use super::producers::IDENTITY_BYTES_MAX;
use super::stream::Stream;

impl State {
    /// Returns the streams that [need the eraser](Stream::needs_eraser), by id. Others are not visited.
    pub fn erasing_streams(&self) -> impl Iterator<Item = &Arc<Stream>> {
        self.streams.erasing()
    }

    /// Returns the log index up to which no copy of the log may remain, if a pass or a deleted stream
    /// waits for that.
    #[must_use]
    pub fn scrub_index(&self) -> Option<u64> {
        let passes = self
            .erasing_streams()
            .filter_map(|it| Some(it.erasures.as_ref()?.scanned.first()?.scanned_index));
        let deletions = self
            .all_deleting()
            .filter_map(|(_, it)| it.had_records().then_some(it.index));
        passes.chain(deletions).max()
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
        if command.requester.len() > IDENTITY_BYTES_MAX {
            return Err(invalid("the requester of the erasure is too long"));
        }
        if command.epoch != self.epoch {
            return Err(invalid("the erasure is from another epoch"));
        }
        if command.next_offset > stream.next.get() {
            return Err(ControlRefusal::BeyondNext { next: stream.next });
        }
        let rules = ErasureRules::of(command)
            .ok_or(invalid("the erasure has an invalid key digest or range"))?;
        if stream
            .erasures
            .as_deref()
            .map_or(0, Erasures::pending_count)
            >= PENDING_ERASURES_MAX
        {
            return Err(ControlRefusal::TooManyErasures);
        }
        let receipt = ErasureReceipt {
            id: at.index,
            epoch: command.epoch,
            next_offset: command.next_offset,
            reason: command.reason.clone(),
            requested_time_ms: self.time_ms,
            requester: command.requester.clone(),
            bucket_keeps_versions: command.bucket_keeps_versions,
            spares_deletion_events: command.spares_deletion_events,
            rules_end_min: rules.end_min().min(command.next_offset),
            fingerprint: fingerprint(command),
            ..Default::default()
        };
        let running_ms = self.running_ms;
        self.change_erasures(stream.id, |it| {
            it.request(&rules, vec![receipt], running_ms);
        })?;
        Ok(ControlOutcome::Erased { id: at.index })
    }

    pub(super) fn start_erasure_pass(&mut self, command: &stored::StartErasurePass) -> Result {
        let stream = self.existing_stream(command.stream_id)?;
        let idle = stream.erasures.as_ref().filter(|it| it.scan.is_none());
        let since_ms = idle
            .and_then(|it| it.waiting_since_ms)
            .ok_or(ControlRefusal::IndexChanged)?;
        self.change_erasures(stream.id, |it| it.start_pass(since_ms))?;
        Ok(ControlOutcome::ErasureAdvanced)
    }

    pub(super) fn erasure_scanned(
        &mut self,
        at: LogId,
        command: &stored::ErasureScanned,
    ) -> Result {
        let stream = self.existing_stream(command.stream_id)?;
        let is_current = |it: &Erasures| it.scan.is_some() && it.revision == command.revision;
        if !stream.erasures.as_deref().is_some_and(is_current) {
            return Err(ControlRefusal::IndexChanged);
        }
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
        let oldest = stream.erasures.as_ref().and_then(|it| it.scanned.first());
        if oldest.is_none_or(|it| it.revision != command.revision) {
            return Err(ControlRefusal::IndexChanged);
        }
        let time_ms = self.time_ms;
        self.change_erasures(stream.id, |it| {
            it.complete_pass(time_ms, command.bucket_keeps_versions);
        })?;
        Ok(ControlOutcome::ErasureAdvanced)
    }

    pub(super) fn drop_erasure_rules(&mut self, command: &stored::DropErasureRules) -> Result {
        let stream = self.existing_stream(command.stream_id)?;
        if !stream.has_obsolete_rules() {
            return Err(ControlRefusal::IndexChanged);
        }
        let gone = stream.restorable_from();
        self.change_erasures(stream.id, |it| it.drop_obsolete_rules(gone))?;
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
            it.must_search(offsets) || (self.has_loss(offsets) && it.rules.may_select(offsets))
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

    /// Returns whether an erasure pass runs or is needed, or rules can be dropped.
    #[must_use]
    pub fn needs_eraser(&self) -> bool {
        self.is_erasing() || self.has_obsolete_rules()
    }

    /// Returns whether an erasure has rules that select only records that are gone for good.
    #[must_use]
    pub fn has_obsolete_rules(&self) -> bool {
        let erasures = self.erasures.as_ref();
        erasures.is_some_and(|it| it.has_obsolete_rules(self.restorable_from()))
    }

    /// Returns the offset below which no repair or recovery restores a record. Garbage is deleted only
    /// after the last snapshot that refers to it.
    fn restorable_from(&self) -> Offset {
        let garbage = self.garbage.iter().map(|it| Offset::new(it.base_offset));
        garbage.fold(self.index_start().min(self.first), Ord::min)
    }
}
