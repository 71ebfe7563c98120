//! [`Producers`] tracks the idempotent producers of a stream and their recent appends.
//!
//! A producer id contains the Writer's epoch. A recovery therefore ends all sessions, including those
//! that only the lost part of the log knew.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use pyramid_protocol::checksum;
use pyramid_protocol::limits::{
    ID_MAX, PRODUCER_BATCHES_MAX, PRODUCER_IDLE_MS, PRODUCERS_PER_STREAM_MAX,
};
use pyramid_protocol::pb::stored::v1::ProducerBatch;

use super::outcome::{AppendRefusal, ControlRefusal, ProducerSession};
use crate::entry::{self, Op};

/// The number of random bits in a producer or stream id. The 12 bits above them hold the Writer's epoch.
const RANDOM_ID_BITS: u32 = 41;

/// Returns a producer or stream id for the Writer's `epoch`, with the low bits of `random`.
#[must_use]
pub fn id_in_epoch(epoch: u32, random: u64) -> u64 {
    ((u64::from(epoch) << RANDOM_ID_BITS) & ID_MAX) | (random % (1 << RANDOM_ID_BITS)).max(1)
}

/// Returns whether a producer id is from before the Writer's `epoch`.
#[must_use]
pub fn is_ended(id: u64, epoch: u32) -> bool {
    epoch > 0 && id != id_in_epoch(epoch, id)
}

/// The producers of one stream, by id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Producers {
    /// Each producer is copy-on-write, so an append copies at most one of them.
    pub(super) by_id: BTreeMap<u64, Arc<Producer>>,
}

/// One producer of one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Producer {
    /// The identity that owns the producer name.
    pub identity: String,
    /// The name, which is unique per identity and stream.
    pub name: String,
    /// The epoch, which each `InitProducer` increments.
    pub epoch: u32,
    /// The sequence that the producer's next append must have.
    pub next_sequence: u64,
    /// The CRC-32C over the concatenation of all its encoded records. `None` if the producer wrote
    /// records before this checksum was tracked.
    pub written_crc32c: Option<u32>,
    /// The running time of its last init or append. Time without a leader does not count as idle.
    pub last_used_ms: u64,
    /// The last [`PRODUCER_BATCHES_MAX`] batches, oldest first and contiguous up to
    /// `next_sequence`.
    pub batches: VecDeque<ProducerBatch>,
}

/// The result of the duplicate check, which precedes all other checks of an append.
pub(super) enum DuplicateCheck {
    /// The append was already written as this batch.
    Recent(ProducerBatch),
    /// The append was already written, too long ago for its offsets to be remembered.
    Expired,
    /// The append is not a known duplicate.
    New,
}

impl Producers {
    /// Returns the producer with this id.
    #[must_use]
    pub fn by_id(&self, id: u64) -> Option<&Producer> {
        self.by_id.get(&id).map(|producer| &**producer)
    }

    /// Returns all producers with their ids, in id order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &Producer)> {
        self.by_id.iter().map(|(id, producer)| (*id, &**producer))
    }

    /// Returns the number of producers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Returns whether there are no producers.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Checks whether an append is a duplicate.
    pub(super) fn check_duplicate(&self, append: entry::Producer, op: &Op) -> DuplicateCheck {
        let Some(producer) = self.by_id.get(&append.id()) else {
            return DuplicateCheck::New;
        };
        // The records must match too. A client may abandon an append that was in fact written and
        // reuse its sequence for other records, and a restarted client may batch differently. The
        // current epoch may resend what an earlier epoch wrote, but an earlier epoch is only
        // matched against its own appends.
        let is_current_epoch = append.epoch() == producer.epoch;
        let same = |batch: &&ProducerBatch| {
            has_position_of(batch, append, op)
                && batch.records_crc32c == op.records_crc32c
                && (is_current_epoch || batch.epoch == append.epoch())
        };
        if let Some(batch) = producer.batches.iter().find(same) {
            return DuplicateCheck::Recent(*batch);
        }
        // An append that overlaps the remembered batches without matching one is not a duplicate.
        let end = append.first_sequence().saturating_add(op.record_count.into());
        match producer.batches.front() {
            Some(oldest) if is_current_epoch && end <= oldest.first_sequence => {
                DuplicateCheck::Expired
            }
            Some(_) | None => DuplicateCheck::New,
        }
    }

    /// Checks that an append which is not a duplicate is the producer's next one.
    pub(super) fn check(&self, append: entry::Producer, op: &Op) -> Result<(), AppendRefusal> {
        let producer = self.by_id.get(&append.id()).ok_or(AppendRefusal::UnknownProducer)?;
        if append.epoch() < producer.epoch {
            return Err(AppendRefusal::Fenced { epoch: producer.epoch });
        }
        if append.epoch() > producer.epoch {
            return Err(AppendRefusal::UnknownProducer);
        }
        let expected = producer.next_sequence;
        if append.first_sequence() == expected {
            return Ok(());
        }
        // It is not a duplicate, so a batch at the same position holds other records.
        let is_used = producer.batches.iter().any(|batch| has_position_of(batch, append, op));
        Err(if is_used {
            AppendRefusal::RecordsMismatch { expected }
        } else {
            AppendRefusal::OutOfOrder { expected }
        })
    }

    /// Records a batch of the producer `id`. The caller has checked its sequence.
    pub(super) fn record_batch(&mut self, id: u64, op: &Op, batch: ProducerBatch, running_ms: u64) {
        let Some(producer) = self.by_id.get_mut(&id).map(Arc::make_mut) else { return };
        if producer.batches.len() == PRODUCER_BATCHES_MAX {
            producer.batches.pop_front();
        }
        producer.next_sequence = batch.first_sequence.saturating_add(batch.record_count.into());
        producer.written_crc32c = producer
            .written_crc32c
            .map(|before| checksum::combine(before, op.records_crc32c, op.data_len));
        producer.last_used_ms = running_ms;
        producer.batches.push_back(batch);
    }

    /// Takes over the producer with this name, or creates it. After a recovery, it gets a new id.
    pub(super) fn init(
        &mut self,
        request: &InitProducerArgs<'_>,
        running_ms: u64,
    ) -> Result<ProducerSession, ControlRefusal> {
        let named = |producer: &Producer| {
            producer.identity == request.identity && producer.name == request.name
        };
        // A Writer that is recovered in another Kubernetes cluster has another trust domain.
        let has_moved = |id: u64, producer: &Producer| {
            is_ended(id, request.writer_epoch)
                && producer.name == request.name
                && spiffe_path(&producer.identity) == spiffe_path(request.identity)
        };
        let found = self.iter().find(|(_, producer)| named(producer));
        let found = found.or_else(|| self.iter().find(|(id, producer)| has_moved(*id, producer)));
        if let Some((old_id, producer)) = found {
            let id = if is_ended(old_id, request.writer_epoch) { request.new_id } else { old_id };
            if id != old_id && self.by_id.contains_key(&id) {
                return Err(ControlRefusal::IdUsed);
            }
            let epoch = producer.epoch.checked_add(1).ok_or(ControlRefusal::Overflow)?;
            let (identity, last_used_ms) = (request.identity.into(), running_ms);
            let producer = Producer { identity, epoch, last_used_ms, ..producer.clone() };
            let Producer { next_sequence, written_crc32c, .. } = producer;
            self.by_id.remove(&old_id);
            self.by_id.insert(id, Arc::new(producer));
            return Ok(ProducerSession { id, epoch, next_sequence, known: true, written_crc32c });
        }
        if request.resumes {
            return Err(ControlRefusal::UnknownProducer);
        }
        if self.by_id.contains_key(&request.new_id) {
            return Err(ControlRefusal::IdUsed);
        }
        if self.by_id.len() >= PRODUCERS_PER_STREAM_MAX {
            let idlest = self.longest_idle(running_ms).ok_or(ControlRefusal::TooManyProducers)?;
            self.by_id.remove(&idlest);
        }
        let producer = Producer {
            identity: request.identity.into(),
            name: request.name.into(),
            epoch: FIRST_EPOCH,
            next_sequence: 0,
            written_crc32c: Some(0),
            last_used_ms: running_ms,
            batches: VecDeque::new(),
        };
        self.by_id.insert(request.new_id, Arc::new(producer));
        Ok(ProducerSession {
            id: request.new_id,
            epoch: FIRST_EPOCH,
            next_sequence: 0,
            known: false,
            written_crc32c: Some(0),
        })
    }

    /// Returns the longest idle producer if it may be evicted. Ties go to the smaller id.
    fn longest_idle(&self, running_ms: u64) -> Option<u64> {
        let (id, producer) =
            self.by_id.iter().min_by_key(|(id, producer)| (producer.last_used_ms, **id))?;
        (running_ms.saturating_sub(producer.last_used_ms) >= PRODUCER_IDLE_MS).then_some(*id)
    }
}

/// Returns an identity without its trust domain.
fn spiffe_path(identity: &str) -> &str {
    let path = identity.strip_prefix("spiffe://").and_then(|rest| rest.get(rest.find('/')?..));
    path.unwrap_or(identity)
}

/// Returns whether an append has the same sequence and record count as a batch.
fn has_position_of(batch: &ProducerBatch, append: entry::Producer, op: &Op) -> bool {
    (batch.first_sequence, batch.record_count) == (append.first_sequence(), op.record_count)
}

/// A new producer's epoch.
const FIRST_EPOCH: u32 = 1;

/// The arguments of `InitProducer`.
pub(super) struct InitProducerArgs<'a> {
    pub(super) identity: &'a str,
    pub(super) name: &'a str,
    /// Whether the caller claims to have used the name before.
    pub(super) resumes: bool,
    /// The id to assign if the name is unknown in `writer_epoch`.
    pub(super) new_id: u64,
    pub(super) writer_epoch: u32,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recovery_lets_a_producer_change_its_trust_domain() {
        let mut producers = Producers::default();
        let mut init = |identity, writer_epoch, resumes| {
            let new_id = id_in_epoch(writer_epoch, 7);
            let request = InitProducerArgs { identity, name: "p", resumes, new_id, writer_epoch };
            producers.init(&request, 0).is_ok()
        };
        assert!(init("spiffe://old/ns/shop/sa/app", 0, false));
        assert!(!init("spiffe://new/ns/shop/sa/app", 0, true));
        assert!(!init("spiffe://new/ns/other/sa/app", 1, true));
        assert!(init("spiffe://new/ns/shop/sa/app", 1, true));
        assert!(!init("spiffe://old/ns/shop/sa/app", 1, true));
    }
}
