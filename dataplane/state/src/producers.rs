//! [`Producers`] tracks the idempotent producers of a stream and their recent appends.
//!
//! A producer has a random serial for its whole life, which distinguishes it from another one that
//! has had its name. Its id combines the serial with the Writer's epoch. So a recovery ends all
//! instances, including those that only the lost part of the log knew, and two histories that have
//! inherited a producer give it different ids.
//!
//! A removed producer leaves a tombstone, so that a client that has kept only the name does not
//! start again at sequence 0 and write everything twice.
//!
//! Temporary producers get a new name with each process. They have a pool of their own and leave no
//! tombstone, so they displace neither the other producers nor their tombstones. The name of one
//! can end with a generation, and only the highest generation of a name is kept.

use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use pyramid_protocol::checksum;
use pyramid_protocol::epoch::{EPOCHS_PER_NUMBER, number};
use pyramid_protocol::limits::{
    PRODUCER_GENERATION_SEPARATOR, PRODUCER_IDLE_MS, PRODUCER_TOMBSTONES_MAX,
    PRODUCERS_PER_STREAM_MAX, TEMPORARY_PRODUCER_IDLE_MS, TEMPORARY_PRODUCER_PREFIX,
    producer_batches_max,
};
use pyramid_protocol::pb::stored::v1::ProducerBatch;
use sha2::{Digest, Sha256};

use super::outcome::{AppendRefusal, ControlRefusal, ProducerInstance};
use super::size::{TOMBSTONE_BYTES, producer_bytes};
use super::tenant::Ledger;
use crate::entry::{self, Op};

/// The maximum length of a producer identity in bytes, which is that of a SPIFFE URI.
pub const IDENTITY_BYTES_MAX: usize = 2048;

/// Returns the id of a producer in `epoch`: the epoch, with `serial` added to its random digits.
#[must_use]
pub fn id_in_epoch(epoch: u64, serial: u64) -> u64 {
    let digits = (epoch % EPOCHS_PER_NUMBER + serial % EPOCHS_PER_NUMBER) % EPOCHS_PER_NUMBER;
    (number(epoch) * EPOCHS_PER_NUMBER + digits).max(1)
}

/// Reverses [`id_in_epoch`] for the epochs in `lineage`. An id from another history yields `None`
/// or another serial.
fn serial(id: u64, lineage: &[u64]) -> Option<u64> {
    let epoch = lineage.iter().find(|it| number(**it) == number(id))?;
    Some((id + EPOCHS_PER_NUMBER - epoch) % EPOCHS_PER_NUMBER)
}

/// Returns whether a recovery lies between a producer id and the Writer's `epoch`.
#[must_use]
pub fn is_ended(id: u64, epoch: u64) -> bool {
    epoch > 0 && number(id) != number(epoch)
}

/// Returns whether two ids name the same producer in the epochs of `lineage`.
fn is_same_producer(id: u64, other_id: u64, lineage: &[u64]) -> bool {
    id == other_id || serial(id, lineage).is_some_and(|it| Some(it) == serial(other_id, lineage))
}

/// Returns whether a producer with this name is temporary.
pub(super) fn is_temporary(name: &str) -> bool {
    name.starts_with(TEMPORARY_PRODUCER_PREFIX)
}

/// Splits the name of a temporary producer before its generation, if it has one.
fn split_generation(name: &str) -> Option<(&str, u64)> {
    let (base, generation) = name.rsplit_once(PRODUCER_GENERATION_SEPARATOR)?;
    is_temporary(name).then_some((base, generation.parse().ok()?))
}

/// The producers of one stream, by id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Producers {
    /// Each producer is copy-on-write, so an append copies at most one of them.
    by_id: BTreeMap<u64, Arc<Producer>>,
    /// The estimated memory of the producers, by identity.
    owners: Arc<Ledger<String>>,
    /// The [`tombstone`] of each recently removed name, oldest first.
    pub(super) tombstones: VecDeque<u64>,
    pub(super) has_forgotten: bool,
}

/// One producer of one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Producer {
    /// The identity that owns the producer name.
    pub identity: String,
    /// The name, which is unique per identity and stream.
    pub name: String,
    /// The instance number, which each `InitProducer` increments.
    pub instance: u32,
    /// The sequence that the producer's next append must have.
    pub next_sequence: u64,
    /// The CRC-32C over the concatenation of all its encoded records.
    pub written_crc32c: u32,
    /// The running time of its last init or append. Time without a leader does not count as idle.
    pub last_used_ms: u64,
    /// The last [`producer_batches_max`] batches, oldest first and contiguous up to
    /// `next_sequence`.
    pub batches: VecDeque<ProducerBatch>,
}

impl Producer {
    /// Returns the running time from which the producer may be evicted, unless it is used again.
    pub(super) fn idle_from_ms(&self) -> u64 {
        let idle_ms = if is_temporary(&self.name) {
            TEMPORARY_PRODUCER_IDLE_MS
        } else {
            PRODUCER_IDLE_MS
        };
        self.last_used_ms.saturating_add(idle_ms)
    }
}

/// The result of the duplicate check, which precedes all other checks of an append.
pub(super) enum DuplicateCheck {
    /// The append was already written as this batch.
    Recent(ProducerBatch),
    /// The append lies before the remembered batches, so its records cannot be compared.
    TooOld {
        /// The producer's next sequence.
        expected: u64,
    },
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

    /// Returns whether a name with neither a producer nor a tombstone may have written records.
    #[must_use]
    pub fn has_forgotten(&self) -> bool {
        self.has_forgotten
    }

    /// Returns the estimated memory of the producers and tombstones, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.owners.total() + self.tombstones.len() * TOMBSTONE_BYTES
    }

    /// Returns the estimated memory of the producers by identity, in bytes.
    pub(super) fn owners(&self) -> &Ledger<String> {
        &self.owners
    }

    /// Adds a producer, or replaces the one with this id.
    pub(super) fn insert(&mut self, id: u64, producer: Producer) {
        self.take(id);
        Arc::make_mut(&mut self.owners).add(&producer.identity, producer_bytes(&producer.name));
        self.by_id.insert(id, Arc::new(producer));
    }

    /// Removes a producer without a tombstone.
    fn take(&mut self, id: u64) -> Option<Arc<Producer>> {
        let producer = self.by_id.remove(&id)?;
        Arc::make_mut(&mut self.owners).remove(&producer.identity, producer_bytes(&producer.name));
        Some(producer)
    }

    /// Returns whether this name is among the recently removed ones.
    pub(super) fn was_removed(&self, identity: &str, name: &str) -> bool {
        self.tombstones.contains(&tombstone(identity, name))
    }

    /// Checks whether an append is a duplicate.
    pub(super) fn check_duplicate(&self, append: entry::Producer, op: &Op) -> DuplicateCheck {
        let Some(producer) = self.by_id.get(&append.id()) else {
            return DuplicateCheck::New;
        };
        // The records must match too. A client may abandon an append that was in fact written and
        // reuse its sequence for other records, and a restarted client may batch differently. The
        // current instance may resend what an earlier instance wrote, but an earlier instance is
        // only matched against its own appends.
        let is_current_instance = append.instance() == producer.instance;
        let same = |batch: &&ProducerBatch| {
            has_position_of(batch, append, op)
                && batch.records_crc32c == op.records_crc32c
                && (is_current_instance || batch.instance == append.instance())
        };
        if let Some(batch) = producer.batches.iter().find(same) {
            return DuplicateCheck::Recent(*batch);
        }
        // An append that overlaps the remembered batches without matching one is not a duplicate.
        let end = append
            .first_sequence()
            .saturating_add(op.record_count.into());
        match producer.batches.front() {
            Some(oldest) if is_current_instance && end <= oldest.first_sequence => {
                DuplicateCheck::TooOld {
                    expected: producer.next_sequence,
                }
            }
            Some(_) | None => DuplicateCheck::New,
        }
    }

    /// Checks that an append which is not a duplicate is the producer's next one.
    pub(super) fn check(&self, append: entry::Producer, op: &Op) -> Result<(), AppendRefusal> {
        let producer = self
            .by_id
            .get(&append.id())
            .ok_or(AppendRefusal::UnknownProducer)?;
        if append.instance() < producer.instance {
            return Err(AppendRefusal::Fenced {
                instance: producer.instance,
            });
        }
        if append.instance() > producer.instance {
            return Err(AppendRefusal::UnknownProducer);
        }
        let expected = producer.next_sequence;
        if append.first_sequence() == expected {
            return Ok(());
        }
        // The append is not a duplicate, so a batch at the same position holds other records.
        let is_used = producer
            .batches
            .iter()
            .any(|batch| has_position_of(batch, append, op));
        Err(if is_used {
            AppendRefusal::RecordsMismatch { expected }
        } else {
            AppendRefusal::OutOfOrder { expected }
        })
    }

    /// Records a batch of the producer `id`. The caller has checked its sequence.
    pub(super) fn record_batch(&mut self, id: u64, op: &Op, batch: ProducerBatch, running_ms: u64) {
        let Some(producer) = self.by_id.get_mut(&id).map(Arc::make_mut) else {
            return;
        };
        if producer.batches.len() == producer_batches_max(&producer.name) {
            producer.batches.pop_front();
        }
        // Doubling the capacity would exceed the estimated memory.
        producer.batches.reserve_exact(1);
        producer.next_sequence = batch
            .first_sequence
            .saturating_add(batch.record_count.into());
        producer.written_crc32c =
            checksum::combine(producer.written_crc32c, op.records_crc32c, op.records_len);
        producer.last_used_ms = running_ms;
        producer.batches.push_back(batch);
    }

    /// Takes over the producer with this name, or creates it. After a recovery, it gets a new id.
    pub(super) fn init(
        &mut self,
        request: &InitProducerArgs<'_>,
        running_ms: u64,
    ) -> Result<ProducerInstance, ControlRefusal> {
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
        if let Some(resume_id) = request.resume_id
            && !found.is_some_and(|(id, _)| is_same_producer(id, resume_id, request.lineage))
        {
            return Err(ControlRefusal::UnknownProducer);
        }
        if let Some((old_id, producer)) = found {
            let id = serial(old_id, request.lineage)
                .map_or(old_id, |serial| id_in_epoch(request.writer_epoch, serial));
            let instance = producer
                .instance
                .checked_add(1)
                .ok_or(ControlRefusal::Overflow)?;
            let identity = request.identity.into();
            let last_used_ms = running_ms;
            let producer = Producer {
                identity,
                instance,
                last_used_ms,
                ..producer.clone()
            };
            let Producer {
                next_sequence,
                written_crc32c,
                ..
            } = producer;
            self.take(old_id);
            self.insert(id, producer);
            return Ok(ProducerInstance {
                id,
                instance,
                next_sequence,
                known: true,
                written_crc32c,
            });
        }
        if !request.allow_restart && self.was_removed(request.identity, request.name) {
            return Err(ControlRefusal::UnknownProducer);
        }
        if self
            .by_id
            .keys()
            .any(|id| is_same_producer(*id, request.new_id, request.lineage))
        {
            return Err(ControlRefusal::IdUsed);
        }
        if let Some((id, order)) = self.other_generation(request.identity, request.name) {
            if order.is_ge() {
                return Err(ControlRefusal::ProducerReplaced);
            }
            self.remove(id);
        } else if self.is_pool_full(request.name) {
            let idlest = self
                .longest_idle(request.name, running_ms)
                .ok_or(ControlRefusal::TooManyProducers)?;
            self.remove(idlest);
        }
        let restarted = tombstone(request.identity, request.name);
        self.tombstones.retain(|tombstone| *tombstone != restarted);
        let producer = Producer {
            identity: request.identity.into(),
            name: request.name.into(),
            instance: FIRST_INSTANCE,
            next_sequence: 0,
            written_crc32c: 0,
            last_used_ms: running_ms,
            batches: VecDeque::new(),
        };
        self.insert(request.new_id, producer);
        Ok(ProducerInstance {
            id: request.new_id,
            instance: FIRST_INSTANCE,
            next_sequence: 0,
            known: false,
            written_crc32c: 0,
        })
    }

    /// Returns the producer whose name differs from `name` at most in its generation, and how its
    /// generation compares with that of `name`.
    pub(super) fn other_generation(&self, identity: &str, name: &str) -> Option<(u64, Ordering)> {
        let (base, generation) = split_generation(name)?;
        self.iter().find_map(|(id, other)| {
            let (other_base, other_generation) = split_generation(&other.name)?;
            (other_base == base && other.identity == identity)
                .then(|| (id, other_generation.cmp(&generation)))
        })
    }

    /// Returns the producers that share a limit with the producer `name`.
    fn pool(&self, name: &str) -> impl Iterator<Item = (u64, &Producer)> {
        let temporary = is_temporary(name);
        self.iter()
            .filter(move |(_, it)| is_temporary(&it.name) == temporary)
    }

    /// Returns whether a new producer with this name would have to replace another.
    pub(super) fn is_pool_full(&self, name: &str) -> bool {
        self.len() >= PRODUCERS_PER_STREAM_MAX
            && self.pool(name).count() >= PRODUCERS_PER_STREAM_MAX
    }

    /// Returns the longest idle producer in the pool of `name`, if it may be evicted. Ties go to the
    /// smaller id.
    fn longest_idle(&self, name: &str, running_ms: u64) -> Option<u64> {
        let (id, producer) = self
            .pool(name)
            .min_by_key(|(id, producer)| (producer.last_used_ms, *id))?;
        (producer.idle_from_ms() <= running_ms).then_some(id)
    }

    /// Replaces a producer with a tombstone, or with nothing if it is temporary.
    pub(super) fn remove(&mut self, id: u64) {
        let Some(producer) = self.take(id) else {
            return;
        };
        if is_temporary(&producer.name) {
            return;
        }
        if self.tombstones.len() == PRODUCER_TOMBSTONES_MAX {
            self.tombstones.pop_front();
            self.has_forgotten = true;
        }
        self.tombstones
            .push_back(tombstone(&producer.identity, &producer.name));
    }

    /// Replaces all producers with tombstones, in id order.
    pub(super) fn remove_all(&mut self) {
        while let Some(id) = self.by_id.keys().next().copied() {
            self.remove(id);
        }
    }
}

/// Returns the hash that stands for a removed name. Like the name, it survives a move to another
/// trust domain. A collision would only refuse a new name.
fn tombstone(identity: &str, name: &str) -> u64 {
    let hash = Sha256::new()
        .chain_update(spiffe_path(identity))
        .chain_update([0_u8]);
    let [a, b, c, d, e, f, g, h, ..]: [u8; 32] = hash.chain_update(name).finalize().into();
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}

/// Returns an identity without its trust domain.
pub(super) fn spiffe_path(identity: &str) -> &str {
    let path = identity
        .strip_prefix("spiffe://")
        .and_then(|rest| rest.get(rest.find('/')?..));
    path.unwrap_or(identity)
}

/// Returns whether an append has the same sequence and record count as a batch.
fn has_position_of(batch: &ProducerBatch, append: entry::Producer, op: &Op) -> bool {
    (batch.first_sequence, batch.record_count) == (append.first_sequence(), op.record_count)
}

/// A new producer's instance.
const FIRST_INSTANCE: u32 = 1;

/// The arguments of `InitProducer`.
pub(super) struct InitProducerArgs<'a> {
    pub(super) identity: &'a str,
    pub(super) name: &'a str,
    /// The id that the caller has had for this name.
    pub(super) resume_id: Option<u64>,
    /// Whether a name with a tombstone may start again.
    pub(super) allow_restart: bool,
    /// The id to assign if the name is unknown.
    pub(super) new_id: u64,
    pub(super) writer_epoch: u64,
    /// The Writer's epoch and its ancestors.
    pub(super) lineage: &'a [u64],
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::epoch;

    #[test]
    fn serial_wraps_within_the_random_digits() {
        let epoch = 2_999_999_999_998;
        for (expected, id) in [(1, 2_999_999_999_999), (2, 2_000_000_000_000)] {
            assert_eq!(id_in_epoch(epoch, expected), id);
            assert_eq!(serial(id, &[0, epoch]), Some(expected));
        }
        assert_eq!(id_in_epoch(0, EPOCHS_PER_NUMBER), 1);
        assert_eq!(serial(u64::MAX, &[0, epoch]), None);
    }

    #[test]
    fn only_a_recovery_lets_a_producer_change_its_trust_domain() {
        let mut producers = Producers::default();
        let mut init = |identity, writer_epoch, resumes: bool| {
            let new_id = id_in_epoch(writer_epoch, 7);
            let resume_id = resumes.then_some(7);
            let request = InitProducerArgs {
                identity,
                name: "p",
                resume_id,
                allow_restart: false,
                new_id,
                writer_epoch,
                lineage: &[0, writer_epoch],
            };
            producers.init(&request, 0).is_ok()
        };
        assert!(init("spiffe://old/ns/shop/sa/app", 0, false));
        assert!(!init("spiffe://new/ns/shop/sa/app", 0, true));
        assert!(!init("spiffe://new/ns/other/sa/app", epoch(1), true));
        assert!(init("spiffe://new/ns/shop/sa/app", epoch(1), true));
        assert!(!init("spiffe://old/ns/shop/sa/app", epoch(1), true));
    }
}
