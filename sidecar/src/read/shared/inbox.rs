//! [`Inbox`]: decides whether a shard takes a batch, and copies its records out of it. This module
//! performs no I/O.

use std::collections::VecDeque;
use std::ops::Range;

use pyramid_client::budget::BytePermit;
use pyramid_client::read::Batches;
use pyramid_protocol::checksum::crc32c;
use pyramid_protocol::limits::PUSH_BYTES_MAX;
use pyramid_protocol::{Batch, KeyHash, Offset, Position, Shard, ShardCount, batch};

use crate::read::stream::{BufferedBatch, READ_AHEAD_BYTES};

/// A shard asks for records once it has read less than this far ahead.
const REFILL_BELOW_BYTES: usize = REFILL_TO_BYTES / 2;
/// It then asks until it has read this far ahead. Reads advance in such bursts so that one can
/// overtake another, and replace it.
const REFILL_TO_BYTES: usize = PUSH_BYTES_MAX;
/// It takes what is read for other shards until it is this far ahead.
const FULL_BYTES: usize = READ_AHEAD_BYTES;
/// A full shard then makes this much room, because the read may have to open its chunk again.
const ROOM_BYTES_MIN: usize = 1 << 20;
/// A new shard asks for no more of the stream than if the pod had all shards, plus one byte for
/// this many that it has scanned. Shards arrive one by one, and each reads that distance again.
const SCANNED_BYTES_PER_EXTRA_BYTE: usize = 16;

/// The memory that a buffered run of records needs besides those records, rounded up. With many
/// keys, nearly every record is a run of its own.
const RUN_OVERHEAD_BYTES: usize = 256;

/// A batch with the shard of each record.
pub(super) struct HashedBatch {
    batch: Batch,
    records: Vec<HashedRecord>,
    /// The offsets of the erased records, in ascending order.
    erased: Vec<Offset>,
    /// The memory that the records need in the buffers of all shards.
    pub(super) buffered_bytes: usize,
}

struct HashedRecord {
    /// An erased record belongs to no shard.
    shard: Option<Shard>,
    offset: Offset,
    /// The place of the record in [`Batch::records`], including its tag and length.
    bytes: Range<usize>,
}

impl HashedBatch {
    /// Hashes the keys of `batch`. Fails if it was corrupted in memory.
    pub(super) fn new(batch: Batch, count: ShardCount) -> Result<Self, batch::Error> {
        // The runs get new checksums, which would hide any damage.
        batch.verify()?;
        let mut records = Vec::new();
        let mut start = 0;
        for (record, is_erased) in batch.keys().zip(batch.erased_flags()) {
            let (offset, key) = record?;
            let end = record_end(&batch.records, start).ok_or(batch::Error::Malformed)?;
            let shard = (!is_erased?).then(|| count.shard_of(KeyHash::of(key)));
            records.push(HashedRecord {
                shard,
                offset,
                bytes: start..end,
            });
            start = end;
        }
        let runs = records.chunk_by(|a, b| a.shard == b.shard).count();
        let buffered_bytes = batch.records.len() + runs * RUN_OVERHEAD_BYTES;
        let erased = records.iter().filter(|it| it.shard.is_none());
        Ok(Self {
            batch,
            erased: erased.map(|it| it.offset).collect(),
            records,
            buffered_bytes,
        })
    }

    pub(super) fn next_offset(&self) -> Offset {
        self.batch.next_offset()
    }

    /// Returns whether the batch has the record at `position`, if it was read at `start`. Equal
    /// offsets of different epochs may be different records.
    pub(super) fn contains(&self, start: Position, position: Position) -> bool {
        (start.stream_id, start.epoch) == (position.stream_id, position.epoch)
            && (self.batch.base_offset..self.next_offset()).contains(&position.offset)
    }

    /// Returns the range from the first to the last erased record `within` these offsets.
    fn erased(&self, within: Range<Offset>) -> Option<Range<Offset>> {
        let first = self.erased.partition_point(|it| *it < within.start);
        let end = self.erased.partition_point(|it| *it < within.end);
        let found = self.erased.get(first..end)?;
        Some(*found.first()?..Offset::new(found.last()?.get() + 1))
    }

    /// Returns one batch for each run of consecutive records of `shard`, from the offset `from` on.
    fn runs(&self, shard: Shard, from: Offset) -> impl Iterator<Item = Batch> {
        let skipped = self.records.partition_point(|record| record.offset < from);
        let (_, rest) = self.records.split_at(skipped);
        rest.chunk_by(|a, b| a.shard == b.shard)
            .filter_map(move |run| {
                let first = run.first().filter(|it| it.shard == Some(shard))?;
                let last = run.last()?;
                let records = self.batch.records.slice(first.bytes.start..last.bytes.end);
                Some(Batch {
                    base_offset: first.offset,
                    append_time_ms: self.batch.append_time_ms,
                    record_count: u32::try_from(run.len()).ok()?,
                    records_crc32c: crc32c(&records),
                    records,
                })
            })
    }
}

/// Returns the end of the record whose tag is at `start`.
fn record_end(records: &[u8], start: usize) -> Option<usize> {
    let mut rest = records.get(start + 1..)?;
    let len = prost::decode_length_delimiter(&mut rest).ok()?;
    Some(records.len() - rest.get(len..)?.len())
}

/// Whether a shard wants more records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Demand {
    /// The read at the shard's position must continue.
    Refill,
    /// The shard takes records that are read for others.
    Accept,
    /// The shard takes no records.
    Full,
}

/// What the demand of a shard depends on besides its own buffer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// The number of shards of the stream.
    pub(super) shards: usize,
    /// The number of those that this pod reads.
    pub(super) local_shards: usize,
    /// The size of a buffer at which its cursor stops reading.
    pub(super) read_ahead_bytes: usize,
}

impl Demand {
    /// Returns the demand of a shard that holds `own_bytes`, and has scanned `span_bytes` of the
    /// stream since the first of those records, and `total_bytes` since it joined.
    ///
    /// The distance is measured in the stream, so the shards of a read together hold about as much
    /// as one whole stream, however the keys are distributed. A shard that holds less than an equal
    /// part of that is never full.
    fn next(self, own_bytes: usize, span_bytes: usize, total_bytes: usize, limits: Limits) -> Self {
        let Limits {
            shards,
            local_shards,
            read_ahead_bytes,
        } = limits;
        let ahead_bytes = own_bytes.max(span_bytes.saturating_mul(local_shards) / shards);
        let wanted_bytes = if shards == 1 {
            // There is no other read to overtake, so this one needs no bursts.
            FULL_BYTES
        } else if self == Self::Refill {
            REFILL_TO_BYTES
        } else {
            REFILL_BELOW_BYTES
        };
        let span_bytes_max = wanted_bytes + total_bytes / SCANNED_BYTES_PER_EXTRA_BYTE;
        let full_bytes = if self == Self::Full {
            FULL_BYTES - ROOM_BYTES_MIN
        } else {
            FULL_BYTES
        };
        if ahead_bytes < wanted_bytes && span_bytes < span_bytes_max && own_bytes < read_ahead_bytes
        {
            Self::Refill
        } else if ahead_bytes < full_bytes || own_bytes * local_shards < full_bytes {
            Self::Accept
        } else {
            Self::Full
        }
    }
}

/// The records that were read for one shard.
pub(super) struct Inbox {
    shard: Shard,
    /// The position up to which the stream was examined.
    pub(super) scanned: Position,
    pub(super) demand: Demand,
    /// The records that the shard has not collected yet.
    pub(super) batches: Vec<BufferedBatch>,
    /// The range of the erased offsets after the shard's last record.
    pub(super) erased: Option<Range<Offset>>,
    /// The totals after all scanned batches.
    totals: Totals,
    /// For each scanned batch with records that are not consumed yet, the offset after the last of
    /// them, and the totals before the batch.
    unconsumed: VecDeque<(Offset, Totals)>,
}

/// Running totals of memory. They may wrap, which only makes the shard read ahead like a new one.
#[derive(Clone, Copy, Default)]
struct Totals {
    own_bytes: usize,
    scanned_bytes: usize,
}

impl Inbox {
    pub(super) fn new(shard: Shard, position: Position) -> Self {
        Self {
            shard,
            scanned: position,
            demand: Demand::Refill,
            batches: Vec::new(),
            erased: None,
            totals: Totals::default(),
            unconsumed: VecDeque::new(),
        }
    }

    /// Copies the shard's records out of a batch that contains [`Inbox::scanned`].
    pub(super) fn take(&mut self, hashed: &HashedBatch, permit: &mut BytePermit, limits: Limits) {
        let before = self.totals;
        let mut end = None;
        for run in hashed.runs(self.shard, self.scanned.offset) {
            let bytes = run.records.len() + RUN_OVERHEAD_BYTES;
            self.totals.own_bytes = self.totals.own_bytes.wrapping_add(bytes);
            self.note_erased(hashed, end.unwrap_or(self.scanned.offset)..run.base_offset);
            self.add(&run, permit);
            end = Some(run.next_offset());
        }
        self.note_erased(
            hashed,
            end.unwrap_or(self.scanned.offset)..hashed.next_offset(),
        );
        self.totals.scanned_bytes = before.scanned_bytes.wrapping_add(hashed.buffered_bytes);
        self.unconsumed.extend(end.map(|end| (end, before)));
        self.scanned.offset = hashed.next_offset();
        self.update_demand(limits);
    }

    /// Copies the next batches of a whole stream, without looking at their records.
    pub(super) fn take_whole(&mut self, mut read: Batches, limits: Limits) {
        for batch in &read.batches {
            self.scanned.offset = batch.next_offset();
            self.unconsumed
                .push_back((self.scanned.offset, self.totals));
            self.totals.own_bytes = self.totals.own_bytes.wrapping_add(batch.encoded_len());
            self.add(batch, &mut read.permit);
        }
        self.update_demand(limits);
    }

    fn add(&mut self, batch: &Batch, permit: &mut BytePermit) {
        let mut copy = BufferedBatch::copy(batch, permit);
        copy.erased_before = self.erased.take();
        self.batches.push(copy);
    }

    fn note_erased(&mut self, hashed: &HashedBatch, gap: Range<Offset>) {
        if let Some(found) = hashed.erased(gap) {
            self.erased.get_or_insert(found.clone()).end = found.end;
        }
    }

    /// Returns whether the shard has records that it has not consumed.
    pub(super) fn has_records(&self) -> bool {
        !self.unconsumed.is_empty()
    }

    /// Notes that the shard has dropped its records before `offset`.
    pub(super) fn consume(&mut self, offset: Offset, limits: Limits) {
        while self
            .unconsumed
            .front()
            .is_some_and(|(end, _)| *end <= offset)
        {
            self.unconsumed.pop_front();
        }
        self.update_demand(limits);
    }

    fn update_demand(&mut self, limits: Limits) {
        let first = self
            .unconsumed
            .front()
            .map_or(self.totals, |(_, totals)| *totals);
        let own_bytes = self.totals.own_bytes.wrapping_sub(first.own_bytes);
        let span_bytes = self.totals.scanned_bytes.wrapping_sub(first.scanned_bytes);
        self.demand = self
            .demand
            .next(own_bytes, span_bytes, self.totals.scanned_bytes, limits);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use pyramid_client::ReadBudget;
    use pyramid_client::read::BatchOrigin;
    use pyramid_protocol::pb::v1 as pb;
    use pyramid_protocol::{Records, StreamId};

    use super::Demand::{Accept, Full, Refill};
    use super::*;

    const LIMITS: Limits = Limits {
        shards: 4,
        local_shards: 4,
        read_ahead_bytes: FULL_BYTES,
    };

    fn position_at(offset: u64) -> Position {
        Position {
            stream_id: StreamId::new(7).unwrap(),
            epoch: 1,
            offset: Offset::new(offset),
        }
    }

    /// Returns a batch with one record per key. Of 4 shards, "a" is in shard 2, and "" in shard 3.
    fn batch(base: u64, keys: &[&'static str], value_bytes: usize) -> Batch {
        let value = bytes::Bytes::from(vec![b'x'; value_bytes]);
        let record = |key: &&'static str| pb::Record {
            key: (*key).into(),
            value: value.clone(),
            ..pb::Record::default()
        };
        let records = Records::encode(&keys.iter().map(record).collect::<Vec<_>>()).unwrap();
        Batch::new(Offset::new(base), 5, &records)
    }

    fn hash(batch: Batch) -> Result<HashedBatch, batch::Error> {
        HashedBatch::new(batch, ShardCount::new(4).unwrap())
    }

    fn inbox(index: u32, offset: u64) -> Inbox {
        Inbox::new(Shard::new(index, 4).unwrap(), position_at(offset))
    }

    fn take(inbox: &mut Inbox, batch: Batch) {
        let mut permit = ReadBudget::new(1)
            .share()
            .acquire(1)
            .now_or_never()
            .unwrap();
        inbox.take(&hash(batch).unwrap(), &mut permit, LIMITS);
    }

    #[test]
    fn each_run_of_own_records_is_a_valid_batch() {
        let run = |base, keys: &[&'static str]| batch(base, keys, 200);
        for (index, from, expected) in [
            (2, 10, vec![run(10, &["a", "a"]), run(13, &["a"])]),
            (2, 11, vec![run(11, &["a"]), run(13, &["a"])]),
            (3, 10, vec![run(12, &[""]), run(14, &["", ""])]),
            (2, 14, vec![]),
            (0, 10, vec![]),
        ] {
            let mut inbox = inbox(index, from);
            take(&mut inbox, run(10, &["a", "a", "", "a", "", ""]));
            let taken = inbox
                .batches
                .iter()
                .map(|it| Batch::decode(it.encoded.clone()).unwrap());
            assert_eq!(
                taken.collect::<Vec<_>>(),
                expected,
                "shard {index} from {from}"
            );
            assert_eq!(inbox.scanned, position_at(16));
        }
    }

    #[test]
    fn whole_stream_takes_batches_without_parsing_them() {
        let unparsable = Batch {
            records: vec![0xff; 8].into(),
            ..batch(10, &["a"], 1)
        };
        let share = ReadBudget::new(1).share();
        let read = Batches {
            batches: vec![unparsable.clone()],
            permit: share.acquire(1).now_or_never().unwrap(),
            origin: BatchOrigin::Writer,
        };
        let mut inbox = Inbox::new(Shard::WHOLE, position_at(10));
        inbox.take_whole(read, LIMITS);
        assert_eq!(inbox.batches[0].batch, unparsable);
        assert_eq!(inbox.scanned, position_at(11));
    }

    #[test]
    fn damaged_batch_gets_no_new_checksums() {
        let damaged = Batch {
            records_crc32c: 0,
            ..batch(10, &["a"], 1)
        };
        assert_eq!(
            hash(damaged).err(),
            Some(batch::Error::Damaged { base_offset: 10 })
        );
    }

    #[test]
    fn batch_only_contains_positions_of_its_own_history() {
        let hashed = hash(batch(10, &["a", "a"], 1)).unwrap();
        let contains = |position| hashed.contains(position_at(10), position);
        assert_eq!(
            [9, 10, 11, 12].map(position_at).map(contains),
            [false, true, true, false]
        );
        assert!(!contains(Position {
            epoch: 0,
            ..position_at(11)
        }));
        assert!(!contains(Position {
            stream_id: StreamId::new(8).unwrap(),
            ..position_at(11)
        }));
    }

    #[test]
    fn demand_follows_the_distance_in_the_stream() {
        let alone = Limits {
            local_shards: 1,
            ..LIMITS
        };
        let scarce = Limits {
            read_ahead_bytes: 100,
            ..LIMITS
        };
        for (before, own_bytes, span_bytes, limits, expected) in [
            (Full, 0, 0, scarce, Refill),
            (Accept, 1, REFILL_BELOW_BYTES - 1, LIMITS, Refill),
            (Accept, 1, REFILL_BELOW_BYTES, LIMITS, Accept),
            (Refill, 1, REFILL_TO_BYTES - 1, LIMITS, Refill),
            (Refill, 1, REFILL_TO_BYTES, LIMITS, Accept),
            (Accept, FULL_BYTES / 4, FULL_BYTES, LIMITS, Full),
            // A hot key gets the buffer of a whole stream.
            (Accept, FULL_BYTES - 1, FULL_BYTES - 1, LIMITS, Accept),
            // A shard with few records stays, however far the read has moved.
            (Accept, FULL_BYTES / 4 - 1, usize::MAX, LIMITS, Accept),
            // The records of other pods take no memory here.
            (Refill, 1, 4 * REFILL_TO_BYTES - 1, alone, Refill),
            (Refill, 1, 4 * REFILL_TO_BYTES, alone, Accept),
            (Refill, REFILL_TO_BYTES, REFILL_TO_BYTES, alone, Accept),
            (Accept, FULL_BYTES, FULL_BYTES, alone, Full),
            (Full, FULL_BYTES - ROOM_BYTES_MIN, 0, LIMITS, Full),
            (Full, FULL_BYTES - ROOM_BYTES_MIN - 1, 0, LIMITS, Accept),
            (Refill, 99, 99, scarce, Refill),
            (Refill, 100, 100, scarce, Accept),
        ] {
            let demand = before.next(own_bytes, span_bytes, usize::MAX, limits);
            assert_eq!(
                demand, expected,
                "{before:?}, {own_bytes}, {span_bytes}, {limits:?}"
            );
        }
    }

    #[test]
    fn read_ahead_of_a_new_shard_grows_with_what_it_has_scanned() {
        let alone = Limits {
            local_shards: 1,
            ..LIMITS
        };
        let total_bytes = 100 * SCANNED_BYTES_PER_EXTRA_BYTE;
        let demand = |extra: usize| Refill.next(1, REFILL_TO_BYTES + extra, total_bytes, alone);
        assert_eq!([99, 100].map(demand), [Refill, Accept]);
    }

    #[test]
    fn distance_counts_from_the_first_unconsumed_record() {
        let mut inbox = inbox(2, 0);
        let mut scan = |offsets: Range<u64>, key| {
            offsets.for_each(|offset| take(&mut inbox, batch(offset, &[key], 1_000_000)));
            inbox.demand
        };
        assert_eq!(
            scan(0..10, ""),
            Refill,
            "other shards' records are only passed"
        );
        assert_eq!(
            [scan(10..13, "a"), scan(13..19, ""), scan(19..20, "")],
            [Refill, Accept, Full]
        );
        for (offset, expected) in [(10, Full), (12, Accept), (13, Refill)] {
            inbox.consume(Offset::new(offset), LIMITS);
            assert_eq!(inbox.demand, expected, "at {offset}");
        }
    }
}
