//! [`SharedReads`]: lets the shards of a stream use the same reads.
//!
//! A read belongs to no shard. It is a task at a position of the stream, which continues while a
//! shard at that position asks for records. Each batch is offered to every shard that needs it
//! next, and a shard whose buffer is full stays behind. Four rules keep the number of reads small:
//!
//! - A read is only started for a shard that asks for records where there is none.
//! - A read ends when no shard is left at its position, because another read has served them.
//! - If two reads meet, one of them ends.
//! - A read of history waits for a limited time before it leaves a full shard behind.
//!
//! `docs/decisions/0038-shards-share-their-reads.md` gives the reasons and the costs.

mod inbox;
#[cfg(test)]
mod tests;
mod wait;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use parking_lot::Mutex;
use pyramid_client::budget::BytePermit;
use pyramid_client::read::{self, Batches, ReadEvent};
use pyramid_protocol::{Offset, Position, Shard, ShardCount, StreamName};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use self::inbox::{Demand, HashedBatch, Inbox, Limits};
use self::wait::{ALLOWANCE, Wait};
use crate::stream_read::{BufferedBatch, ReadStatus, ReadTarget};

/// The time for which a new shard waits for others before it starts a read. Shards find their
/// positions one after the other, and the first one would otherwise leave the rest behind.
const JOIN_WAIT: Duration = Duration::from_millis(100);

/// A shard that gets no records is woken at most this often. An append would otherwise cost a step
/// of every worker.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);

/// The reads of the shards of one subscription. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedReads(Arc<Mutex<Groups>>);

type Groups = BTreeMap<(StreamName, ShardCount), Weak<Mutex<ReadGroup>>>;

impl SharedReads {
    /// Adds a shard at `position`. Its read starts with the first [`ShardReader::collect`].
    pub(crate) fn join(
        &self,
        target: &ReadTarget,
        shard: Shard,
        position: Position,
    ) -> ShardReader {
        let (mut groups, count) = (self.0.lock(), shard.count());
        groups.retain(|_, group| group.strong_count() > 0);
        let known = groups.entry((target.stream.clone(), count)).or_default();
        let group = known.upgrade().unwrap_or_else(|| {
            Arc::new(Mutex::new(ReadGroup {
                target: target.clone(),
                count,
                shards: BTreeMap::new(),
                reads: BTreeMap::new(),
                last_id: 0,
            }))
        });
        *known = Arc::downgrade(&group);
        let (signals, now) = (Arc::new(ShardSignals::default()), Instant::now());
        let inbox = Inbox::new(shard, position);
        let state = ShardState {
            inbox,
            allowance: ALLOWANCE,
            error: None,
            signals: Arc::clone(&signals),
        };
        let id = group.lock().add_shard(state);
        ShardReader {
            group,
            id,
            signals,
            joined_at: now,
            collected_at: now,
        }
    }
}

/// Receives the records of one shard, until it is dropped.
pub(crate) struct ShardReader {
    group: Arc<Mutex<ReadGroup>>,
    id: u64,
    signals: Arc<ShardSignals>,
    joined_at: Instant,
    collected_at: Instant,
}

#[derive(Default)]
struct ShardSignals {
    /// Signals that the shard has new records.
    records: Notify,
    /// Signals any other change.
    progress: Notify,
}

/// What was read for a shard since it last collected.
pub(crate) struct ShardUpdate {
    pub(crate) batches: Vec<BufferedBatch>,
    /// The position up to which the stream was examined, in its current epoch.
    pub(crate) scanned: Position,
    /// The status of the read at that position.
    pub(crate) status: ReadStatus,
}

impl ShardReader {
    /// Waits until there may be something to collect. This method is cancel safe.
    pub(crate) async fn changed(&self) {
        let progress = async {
            sleep_until(self.collected_at + PROGRESS_INTERVAL).await;
            self.signals.progress.notified().await;
        };
        tokio::select! {
            biased;
            () = self.signals.records.notified() => {}
            () = progress => {}
        }
    }

    /// Returns what was read, and asks for more if the shard has few records from `consumed` on.
    pub(crate) fn collect(&mut self, consumed: Offset) -> ShardUpdate {
        self.collected_at = Instant::now();
        let mut group = self.group.lock();
        let limits = group.limits();
        let ReadGroup { shards, reads, .. } = &mut *group;
        let shard = shards
            .get_mut(&self.id)
            .expect("only its reader removes a shard");
        let has_consumed = shard.inbox.consume(consumed, limits);
        let (batches, scanned) = (
            std::mem::take(&mut shard.inbox.batches),
            shard.inbox.scanned,
        );
        let (error, needs_read) = (shard.error.clone(), shard.needs_read_at(scanned));
        let mut status = ReadStatus {
            error,
            ..ReadStatus::default()
        };
        let read = reads.values_mut().find(|read| read.position == scanned);
        if let Some(read) = read.filter(|_| status.error.is_none()) {
            status = read.status.clone();
            if let Some(wait) = read.wait.as_mut().filter(|_| has_consumed) {
                wait.charge(&mut shard.allowance, self.collected_at);
            }
            if needs_read || has_consumed {
                read.demand.notify_one();
            }
        } else if needs_read {
            group.start_read(Arc::clone(&self.group), scanned, self.joined_at);
        }
        ShardUpdate {
            batches,
            scanned,
            status,
        }
    }
}

impl Drop for ShardReader {
    fn drop(&mut self) {
        let mut group = self.group.lock();
        let ReadGroup { shards, reads, .. } = &mut *group;
        shards.remove(&self.id);
        reads.retain(|_, read| shards.values().any(|shard| shard.is_at(read.position)));
    }
}

/// The shards of one stream that this pod reads, and their reads. Each read is at a different
/// position, at which there is at least one shard.
struct ReadGroup {
    target: ReadTarget,
    count: ShardCount,
    shards: BTreeMap<u64, ShardState>,
    reads: BTreeMap<u64, ReadState>,
    last_id: u64,
}

struct ShardState {
    inbox: Inbox,
    /// The time that waiting reads can still charge to the shard.
    allowance: Duration,
    /// The error of a read at the shard's position. The shard takes nothing after it.
    error: Option<read::Error>,
    signals: Arc<ShardSignals>,
}

struct ReadState {
    /// The position of the next batch that the read offers.
    position: Position,
    status: ReadStatus,
    /// Whether the read has ever been live. The status forgets that with each new call.
    has_caught_up: bool,
    /// Set while the read waits for full shards.
    wait: Option<Wait>,
    /// Signals that a shard at that position may need records, or have room for them.
    demand: Arc<Notify>,
    // Dropping the task closes the read.
    _task: JoinSet<Option<()>>,
}

impl ShardState {
    fn is_at(&self, position: Position) -> bool {
        self.inbox.scanned == position && self.error.is_none()
    }

    fn needs_read_at(&self, position: Position) -> bool {
        self.is_at(position) && self.inbox.demand == Demand::Refill
    }
}

impl ReadGroup {
    fn limits(&self) -> Limits {
        Limits {
            shards: self.count.get() as usize,
            local_shards: self.shards.len(),
            read_ahead_bytes: self.target.read_ahead_bytes(),
        }
    }

    fn add_shard(&mut self, shard: ShardState) -> u64 {
        self.last_id += 1;
        self.shards.insert(self.last_id, shard);
        self.last_id
    }

    fn start_read(&mut self, group: Arc<Mutex<Self>>, position: Position, joined_at: Instant) {
        self.last_id += 1;
        let (id, demand, mut task) = (self.last_id, Arc::new(Notify::new()), JoinSet::new());
        let (target, count) = (self.target.clone(), self.count);
        let read = ReadTask {
            group,
            id,
            target,
            count,
            demand: Arc::clone(&demand),
        };
        task.spawn(read.run(position, joined_at));
        let status = ReadStatus::default();
        self.reads.insert(
            id,
            ReadState {
                position,
                status,
                has_caught_up: false,
                wait: None,
                demand,
                _task: task,
            },
        );
    }

    /// Returns whether a shard needs the next batch of a read, or `None` if the read has ended.
    fn is_needed(&self, id: u64) -> Option<bool> {
        let position = self.reads.get(&id)?.position;
        Some(
            self.shards
                .values()
                .any(|shard| shard.needs_read_at(position)),
        )
    }

    /// Starts or continues the wait of a read for the full shards at its position. Returns when to
    /// check again, or `None` if the wait is over. A read does not wait once it has caught up, or
    /// while another one needs its chunk or its memory.
    fn update_wait(&mut self, id: u64, now: Instant) -> Option<Instant> {
        let read = self.reads.get_mut(&id)?;
        let (position, wait) = (read.position, read.wait.take().unwrap_or(Wait::new(now)));
        if read.has_caught_up || self.target.budget.is_contended() {
            return None;
        }
        let shards = self.shards.values_mut();
        let full = shards.filter(|it| it.is_at(position) && it.inbox.demand == Demand::Full);
        let until = full
            .filter_map(|it| wait.deadline(&mut it.allowance, now))
            .min()?;
        read.wait = Some(wait);
        Some(until)
    }

    /// Applies the next item of a read, and returns its batches. An error or a new epoch only
    /// applies to the shards at the read's position, because the Writer has judged no other.
    fn apply(&mut self, id: u64, item: Option<Result<ReadEvent, read::Error>>) -> Option<Batches> {
        let read = self.reads.get_mut(&id)?;
        let before = read.position;
        let batches = read
            .status
            .apply(item, &mut read.position.epoch, &self.target.metrics);
        read.has_caught_up |= read.status.is_live;
        if batches.is_none() {
            for shard in self.shards.values_mut().filter(|shard| shard.is_at(before)) {
                (shard.inbox.scanned, shard.error) = (read.position, read.status.error.clone());
                shard.signals.progress.notify_one();
            }
            self.end_surplus_reads(id, |position| position == before);
        }
        batches
    }

    /// Offers the next batch of a read to all shards that need it next.
    fn offer(&mut self, id: u64, hashed: &HashedBatch, permit: &mut BytePermit) {
        let limits = self.limits();
        let Some(read) = self.reads.get_mut(&id) else {
            return;
        };
        let start = read.position;
        read.position.offset = hashed.next_offset();
        for ShardState {
            inbox,
            allowance,
            error,
            signals,
        } in self.shards.values_mut()
        {
            if error.is_some() || !hashed.contains(start, inbox.scanned) {
                continue;
            }
            if inbox.demand != Demand::Full {
                inbox.take(hashed, permit, limits);
                if read.status.is_live {
                    *allowance = ALLOWANCE;
                }
            }
            let has_records = !inbox.batches.is_empty();
            let signal = if has_records {
                &signals.records
            } else {
                &signals.progress
            };
            signal.notify_one();
        }
        self.end_surplus_reads(id, |position| hashed.contains(start, position));
    }

    /// Ends the reads that are no longer needed, now that the read `id` has moved or failed. Shards
    /// have only left the positions that it `has_passed`.
    fn end_surplus_reads(&mut self, id: u64, has_passed: impl Fn(Position) -> bool) {
        let Self { shards, reads, .. } = self;
        let Some(position) = reads.get(&id).map(|read| read.position) else {
            return;
        };
        let met = reads
            .iter()
            .find(|(other, read)| **other != id && read.position == position);
        if let Some((&other, read)) = met {
            // A read that is not live may not have started yet, or may be unable to continue.
            let surplus = if read.status.is_live { id } else { other };
            read.demand.notify_one();
            let has_caught_up = reads
                .remove(&surplus)
                .is_some_and(|read| read.has_caught_up);
            if let Some(read) = reads.get_mut(&id) {
                read.has_caught_up |= has_caught_up;
            }
        }
        reads.retain(|other, read| {
            let is_affected = *other == id || has_passed(read.position);
            let has_shard = || shards.values().any(|shard| shard.is_at(read.position));
            !is_affected || (read.status.error.is_none() && has_shard())
        });
    }
}

/// Performs one read.
struct ReadTask {
    group: Arc<Mutex<ReadGroup>>,
    id: u64,
    target: ReadTarget,
    count: ShardCount,
    demand: Arc<Notify>,
}

impl ReadTask {
    /// Reads from `start`, for a shard that has joined at `joined_at`. Returns `None` once the read
    /// has ended.
    async fn run(self, start: Position, joined_at: Instant) -> Option<()> {
        self.wait_for_other_shards(start, joined_at).await;
        let mut reader = self.target.open(start);
        loop {
            self.wait_until_needed().await?;
            let item = reader.next().await;
            let read = self.group.lock().apply(self.id, item);
            let Some(Batches {
                batches,
                mut permit,
                ..
            }) = read
            else {
                continue;
            };
            // What a hung shard holds must not keep the read from using the reserve.
            permit.detach();
            for batch in batches {
                self.wait_until_needed().await?;
                self.wait_for_full_shards().await;
                match HashedBatch::new(batch, self.count) {
                    Ok(hashed) => self.group.lock().offer(self.id, &hashed, &mut permit),
                    Err(error) => {
                        let error = read::Error::NoAnswer {
                            last: error.to_string(),
                        };
                        self.group.lock().apply(self.id, Some(Err(error)));
                        return None;
                    }
                }
            }
        }
    }

    /// Waits for shards that start at about the same time. The earliest one reads first, because
    /// its read may serve the others.
    async fn wait_for_other_shards(&self, start: Position, joined_at: Instant) {
        for turn in 1..=2 {
            let until = joined_at + JOIN_WAIT * turn;
            if Instant::now() < until {
                sleep_until(until).await;
            }
            let group = self.group.lock();
            if group
                .shards
                .values()
                .all(|shard| shard.inbox.scanned.offset >= start.offset)
            {
                return;
            }
        }
    }

    /// Gives the shards that would miss the next batch some time to make room for it.
    async fn wait_for_full_shards(&self) {
        let budget = &self.target.budget;
        loop {
            let Some(until) = self.group.lock().update_wait(self.id, Instant::now()) else {
                return;
            };
            tokio::select! {
                biased;
                () = self.demand.notified() => {}
                () = sleep_until(until) => {}
                () = budget.wait_for_chunk_contention() => {}
                () = budget.wait_for_memory_contention() => {}
            }
        }
    }

    /// Waits until a shard needs the next batch. Returns `None` if the read has ended. A read that
    /// is not needed ends as soon as another one waits for a chunk or for memory.
    async fn wait_until_needed(&self) -> Option<()> {
        let budget = &self.target.budget;
        loop {
            {
                let mut group = self.group.lock();
                if group.is_needed(self.id)? {
                    return Some(());
                }
                if budget.is_contended() {
                    group.reads.remove(&self.id);
                    return None;
                }
            }
            tokio::select! {
                biased;
                () = self.demand.notified() => {}
                () = budget.wait_for_chunk_contention() => {}
                () = budget.wait_for_memory_contention() => {}
            }
        }
    }
}
