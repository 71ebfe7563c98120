//! [`SharedReads`]: lets the shards of a stream use the same reads.
//!
//! A read belongs to no shard. It is a task at a position of the stream, which continues while a
//! shard at that position asks for records. Each batch is offered to every shard that needs it
//! next, and a shard whose buffer is full stays behind. Four rules keep the number of reads small:
//!
//! - A read is only started for a shard that asks for records where there is none.
//! - A read ends when no shard is left at its position, because another read has served them.
//! - If two reads meet, one of them ends.
//! - A read of history waits for shards that are full or behind it, unless they fail or hang.
//!
//! A whole stream is shard 0 of 1. It has no other shard to wait for, and takes batches as they are,
//! except that erased records belong to no shard.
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
use pyramid_protocol::{Cursor, Offset, Position, ShardCount, StreamName};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use self::inbox::{Demand, HashedBatch, Inbox, Limits};
use self::wait::{Backlog, ShardProgress};
use super::buffer::ReadBuffer;
use super::erasures::ReadStamp;
use super::stream::{ReadContext, ReadStatus, STALL_TIMEOUT};

/// The time for which a new shard waits for others before it starts a read. Shards find their
/// positions one after the other, and the first one would otherwise leave the rest behind.
const JOIN_WAIT: Duration = Duration::from_millis(100);

/// A shard that gets no records is woken at most this often. An append would otherwise cost a step
/// of every worker.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);

/// The reads of one subscription.
pub(crate) struct SharedReads {
    context: ReadContext,
    groups: Mutex<Groups>,
}

/// The key includes `archived_only`, because the shards adopt a change of it one by one.
type Groups = BTreeMap<(StreamName, ShardCount, bool), Weak<Mutex<ReadGroup>>>;

impl SharedReads {
    pub(crate) fn new(context: ReadContext) -> Self {
        Self {
            context,
            groups: Mutex::default(),
        }
    }

    pub(crate) fn context(&self) -> &ReadContext {
        &self.context
    }

    fn group_of(
        &self,
        stream: &StreamName,
        count: ShardCount,
        archived_only: bool,
    ) -> Arc<Mutex<ReadGroup>> {
        let create = || {
            Arc::new(Mutex::new(ReadGroup {
                context: self.context.clone(),
                stream: stream.clone(),
                count,
                archived_only,
                stamp: self.context.erasures.stamp(),
                shards: BTreeMap::new(),
                reads: BTreeMap::new(),
                last_id: 0,
            }))
        };
        if count == ShardCount::ONE {
            return create();
        }
        let mut groups = self.groups.lock();
        groups.retain(|_, group| group.strong_count() > 0);
        let known = groups
            .entry((stream.clone(), count, archived_only))
            .or_default();
        // The reads of an outdated group may hold erased records. Its other shards soon leave it too.
        let erasures = &self.context.erasures;
        let current = known
            .upgrade()
            .filter(|it| !erasures.is_outdated(it.lock().stamp));
        let group = current.unwrap_or_else(create);
        *known = Arc::downgrade(&group);
        group
    }

    /// Adds a shard at `position`. Its read starts with the first [`ShardReader::collect`].
    pub(crate) fn join(
        &self,
        cursor: &Cursor,
        position: Position,
        archived_only: bool,
    ) -> ShardReader {
        let group = self.group_of(&cursor.stream, cursor.shard.count(), archived_only);
        let signals = Arc::new(ShardSignals::default());
        let now = Instant::now();
        let inbox = Inbox::new(cursor.shard, position);
        let state = ShardState {
            inbox,
            consumed: position.offset,
            progress_at: now,
            is_failing: false,
            error: None,
            stream_next: position.offset,
            is_held: false,
            signals: Arc::clone(&signals),
        };
        let id = group.lock().add_shard(state);
        ShardReader {
            group,
            id,
            signals,
            is_shared: cursor.shard.count() != ShardCount::ONE,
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
    is_shared: bool,
    joined_at: Instant,
    collected_at: Instant,
}

#[derive(Default)]
struct ShardSignals {
    /// Signals new records, or any change for a whole stream.
    urgent: Notify,
    /// Signals any other change.
    progress: Notify,
}

impl ShardSignals {
    fn notify(&self, is_urgent: bool) {
        if is_urgent {
            self.urgent.notify_one();
        } else {
            self.progress.notify_one();
        }
    }
}

impl ShardReader {
    /// Returns what was known about erasures before any of the records was read.
    pub(crate) fn stamp(&self) -> ReadStamp {
        self.group.lock().stamp
    }

    /// Waits until there may be something to collect. This method is cancel safe.
    pub(crate) async fn changed(&self) {
        let progress = async {
            sleep_until(self.collected_at + PROGRESS_INTERVAL).await;
            self.signals.progress.notified().await;
        };
        tokio::select! {
            biased;
            () = self.signals.urgent.notified() => {}
            () = progress, if self.is_shared => {}
        }
    }

    /// Stops reading ahead until the next [`Self::collect`], so that streams in a queue do not fill
    /// the memory. Shards continue, because they would otherwise need separate reads.
    pub(crate) fn hold(&self) {
        if !self.is_shared
            && let Some(shard) = self.group.lock().shards.get_mut(&self.id)
        {
            shard.is_held = true;
        }
    }

    /// Moves what was read into `buffer`, and asks for more if that has few records. No read waits
    /// for a shard that `is_failing`.
    pub(crate) fn collect(&mut self, buffer: &mut ReadBuffer, is_failing: bool) {
        self.collected_at = Instant::now();
        let mut group = self.group.lock();
        let limits = group.limits();
        let ReadGroup { shards, reads, .. } = &mut *group;
        let shard = shards
            .get_mut(&self.id)
            .expect("only its reader removes a shard");
        shard.is_held = false;
        shard.is_failing = is_failing;
        if shard.consumed < buffer.position().offset {
            shard.consumed = buffer.position().offset;
            shard.progress_at = self.collected_at;
        }
        shard.inbox.consume(shard.consumed, limits);
        let batches = std::mem::take(&mut shard.inbox.batches);
        let scanned = shard.inbox.scanned;
        let erased = shard.inbox.erased.clone();
        let needs_read = shard.needs_read_at(scanned);
        let mut status = ReadStatus {
            // The records that arrive together with an error get one push.
            error: shard.error.clone().filter(|_| batches.is_empty()),
            stream_next: shard.stream_next,
            ..ReadStatus::default()
        };
        // A whole stream that has given up its chunk first pushes what it has.
        let may_start = self.is_shared || (buffer.is_empty() && batches.is_empty());
        let read = reads.values().find(|read| read.position == scanned);
        if let Some(read) = read.filter(|_| shard.error.is_none()) {
            status = read.status.clone();
            if needs_read {
                read.demand.notify_one();
            }
        } else if needs_read && may_start {
            group.start_read(Arc::clone(&self.group), scanned, self.joined_at);
        }
        group.wake_waiting_reads();
        buffer.extend(batches, scanned, ReadStatus { erased, ..status });
    }
}

impl Drop for ShardReader {
    fn drop(&mut self) {
        let mut group = self.group.lock();
        let ReadGroup { shards, reads, .. } = &mut *group;
        shards.remove(&self.id);
        reads.retain(|_, read| shards.values().any(|shard| shard.is_at(read.position)));
        group.wake_waiting_reads();
    }
}

/// The shards of one stream that this pod reads, and their reads. Each read is at a different
/// position, at which there is at least one shard.
struct ReadGroup {
    context: ReadContext,
    stream: StreamName,
    count: ShardCount,
    archived_only: bool,
    /// It precedes all reads of the group.
    stamp: ReadStamp,
    shards: BTreeMap<u64, ShardState>,
    reads: BTreeMap<u64, ReadState>,
    last_id: u64,
}

struct ShardState {
    inbox: Inbox,
    /// The offset up to which the application has the shard's records.
    consumed: Offset,
    /// When `consumed` last grew, or the shard took a batch while it had nothing to push.
    progress_at: Instant,
    is_failing: bool,
    /// The error of a read at the shard's position. The shard takes nothing after it.
    error: Option<read::Error>,
    /// The end of the stream as a read has reported it, which may have failed since.
    stream_next: Offset,
    /// Whether the shard asks for no records until it collects again.
    is_held: bool,
    signals: Arc<ShardSignals>,
}

struct ReadState {
    /// The position of the next batch that the read offers.
    position: Position,
    status: ReadStatus,
    backlog: Backlog,
    /// Signals that a shard at that position may need records, or that a wait may be over.
    demand: Arc<Notify>,
    // Dropping the task closes the read.
    _task: JoinSet<Option<()>>,
}

/// What a read does next.
#[derive(Clone, Copy)]
enum ReadStep {
    Continue,
    /// No shard asks for records.
    Idle,
    /// A slower shard has until then to make progress.
    WaitUntil(Instant),
}

impl ShardState {
    fn progress(&self) -> ShardProgress {
        ShardProgress {
            scanned: self.inbox.scanned,
            is_full: self.inbox.demand == Demand::Full,
            is_failing: self.is_failing || self.error.is_some(),
            progress_at: self.progress_at,
        }
    }

    fn is_at(&self, position: Position) -> bool {
        self.inbox.scanned == position && self.error.is_none()
    }

    fn needs_read_at(&self, position: Position) -> bool {
        self.is_at(position) && self.inbox.demand == Demand::Refill && !self.is_held
    }
}

impl ReadGroup {
    fn limits(&self) -> Limits {
        Limits {
            shards: self.count.get() as usize,
            local_shards: self.shards.len(),
            read_ahead_bytes: self.context.read_ahead_bytes(),
        }
    }

    fn add_shard(&mut self, shard: ShardState) -> u64 {
        self.last_id += 1;
        self.shards.insert(self.last_id, shard);
        self.last_id
    }

    fn start_read(&mut self, group: Arc<Mutex<Self>>, position: Position, joined_at: Instant) {
        self.last_id += 1;
        let id = self.last_id;
        let demand = Arc::new(Notify::new());
        let mut task = JoinSet::new();
        let read = ReadTask {
            group,
            id,
            context: self.context.clone(),
            stream: self.stream.clone(),
            count: self.count,
            demand: Arc::clone(&demand),
        };
        task.spawn(read.run(position, joined_at));
        let status = ReadStatus::default();
        self.reads.insert(
            id,
            ReadState {
                position,
                status,
                backlog: Backlog::default(),
                demand,
                _task: task,
            },
        );
    }

    /// Decides what a read does next, and notes a wait in its status. Returns `None` if it has ended.
    fn plan_step(&mut self, id: u64, now: Instant) -> Option<ReadStep> {
        let read = self.reads.get_mut(&id)?;
        let shards = self.shards.values();
        let step = if shards.clone().any(|it| it.needs_read_at(read.position)) {
            shards
                .filter_map(|it| read.backlog.wait_until(read.position, it.progress(), now))
                .max()
                .map_or(ReadStep::Continue, ReadStep::WaitUntil)
        } else {
            ReadStep::Idle
        };
        read.status.waits_for_shards = matches!(step, ReadStep::WaitUntil(_));
        Some(step)
    }

    fn wake_waiting_reads(&self) {
        for read in self.reads.values().filter(|it| it.status.waits_for_shards) {
            read.demand.notify_one();
        }
    }

    /// Applies the next item of a read, and returns its batches. An error or a new epoch only
    /// applies to the shards at the read's position, because the Writer has judged no other.
    fn apply(&mut self, id: u64, item: Option<Result<ReadEvent, read::Error>>) -> Option<Batches> {
        let read = self.reads.get_mut(&id)?;
        let before = read.position;
        let batches = read
            .status
            .apply(item, &mut read.position.epoch, &self.context.metrics);
        read.backlog.observe(&read.status);
        if batches.is_none() {
            for shard in self.shards.values_mut().filter(|shard| shard.is_at(before)) {
                shard.inbox.scanned = read.position;
                shard.error = read.status.error.clone();
                shard.stream_next = read.status.stream_next;
                shard.signals.notify(self.count == ShardCount::ONE);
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
        read.backlog.record_offer(hashed.buffered_bytes);
        let now = Instant::now();
        for ShardState {
            inbox,
            progress_at,
            error,
            signals,
            ..
        } in self.shards.values_mut()
        {
            if error.is_some() || !hashed.contains(start, inbox.scanned) {
                continue;
            }
            if inbox.demand != Demand::Full {
                if !inbox.has_records() {
                    *progress_at = now;
                }
                inbox.take(hashed, permit, limits);
            }
            signals.notify(self.count == ShardCount::ONE || !inbox.batches.is_empty());
        }
        self.end_surplus_reads(id, |position| hashed.contains(start, position));
    }

    /// Passes the batches of a read on to the only shard.
    fn offer_whole(&mut self, id: u64, batches: Batches) {
        let limits = self.limits();
        if let Some((read, shard)) = self.reads.get_mut(&id).zip(self.shards.values_mut().next()) {
            shard.inbox.take_whole(batches, limits);
            read.position = shard.inbox.scanned;
            shard.signals.urgent.notify_one();
        }
    }

    /// Ends a read if its shards still have records to push. Returns whether it has ended.
    fn end_if_ahead(&mut self, id: u64) -> bool {
        let is_ahead = self.shards.values().all(|shard| shard.inbox.has_records());
        if is_ahead {
            self.reads.remove(&id);
        }
        is_ahead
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
            if let Some(ended) = reads.remove(&surplus)
                && let Some(read) = reads.get_mut(&id)
            {
                read.backlog.merge(ended.backlog);
            }
        }
        reads.retain(|other, read| {
            let is_affected = *other == id || has_passed(read.position);
            let has_shard = || shards.values().any(|shard| shard.is_at(read.position));
            !is_affected || (read.status.error.is_none() && has_shard())
        });
    }
}

fn has_erased_record(read: &Batches) -> bool {
    read.batches
        .iter()
        .any(|batch| batch.erased_flags().any(|is_erased| is_erased == Ok(true)))
}

/// Performs one read.
struct ReadTask {
    group: Arc<Mutex<ReadGroup>>,
    id: u64,
    context: ReadContext,
    stream: StreamName,
    count: ShardCount,
    demand: Arc<Notify>,
}

impl ReadTask {
    /// Reads from `start`, for a shard that has joined at `joined_at`. Returns `None` once the read
    /// has ended.
    async fn run(self, start: Position, joined_at: Instant) -> Option<()> {
        if self.is_shared() {
            self.wait_for_other_shards(start, joined_at).await;
        }
        loop {
            self.wait_for_turn().await?;
            self.read().await;
            // Unless the read has ended, it keeps its position and its backlog while it is closed.
            self.group.lock().reads.get_mut(&self.id)?.status = ReadStatus::default();
        }
    }

    /// Opens a reader and offers its batches. Returns `None` once the read has ended or has yielded.
    async fn read(&self) -> Option<()> {
        let start = self.group.lock().reads.get(&self.id)?.position;
        let archived_only = self.group.lock().archived_only;
        let mut reader = self.context.follow(&self.stream, start, archived_only);
        loop {
            let next = async {
                self.wait_or_yield().await?;
                Some(reader.next().await)
            };
            let item = tokio::select! {
                biased;
                item = next => item?,
                true = self.end_if_stalled(), if !self.is_shared() => return None,
            };
            let batches = self.group.lock().apply(self.id, item);
            match batches {
                Some(batches) if self.is_shared() || has_erased_record(&batches) => {
                    self.divide(batches).await?;
                }
                Some(batches) => self.group.lock().offer_whole(self.id, batches),
                None => {}
            }
        }
    }

    fn is_shared(&self) -> bool {
        self.count != ShardCount::ONE
    }

    /// Offers the batches one by one, because their runs can take many times their memory. Returns
    /// `None` if the read has ended or has yielded.
    async fn divide(&self, mut read: Batches) -> Option<()> {
        if self.is_shared() {
            // What a hung shard holds must not keep the read from using the reserve.
            read.permit.detach();
        }
        for batch in read.batches {
            tokio::select! {
                biased;
                turn = self.wait_or_yield() => turn?,
                true = self.end_if_stalled(), if !self.is_shared() => return None,
            }
            match HashedBatch::new(batch, self.count) {
                Ok(hashed) => self.group.lock().offer(self.id, &hashed, &mut read.permit),
                Err(error) => {
                    let error = read::Error::NoAnswer {
                        last: error.to_string(),
                    };
                    self.group.lock().apply(self.id, Some(Err(error)));
                    return None;
                }
            }
        }
        Some(())
    }

    /// Waits until the read of a whole stream has stalled while another one needs a chunk, and ends
    /// it if the stream has records to push. Busy streams thus do not take chunks from each other.
    async fn end_if_stalled(&self) -> bool {
        sleep(STALL_TIMEOUT).await;
        self.context.budget.wait_for_chunk_contention().await;
        self.group.lock().end_if_ahead(self.id)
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

    /// Waits until the read may continue. Returns `None` if it has ended.
    async fn wait_for_turn(&self) -> Option<()> {
        loop {
            let step = self.group.lock().plan_step(self.id, Instant::now())?;
            match step {
                ReadStep::Continue => return Some(()),
                ReadStep::Idle => self.demand.notified().await,
                ReadStep::WaitUntil(until) => tokio::select! {
                    biased;
                    () = self.demand.notified() => {}
                    () = sleep_until(until) => {}
                },
            }
        }
    }

    /// Works like [`Self::wait_for_turn`], but also returns `None` as soon as a shared read that
    /// cannot continue must yield its chunks and its memory to another one.
    async fn wait_or_yield(&self) -> Option<()> {
        let budget = &self.context.budget;
        tokio::select! {
            biased;
            turn = self.wait_for_turn() => turn,
            () = budget.wait_for_chunk_contention(), if self.is_shared() => None,
            () = budget.wait_for_memory_contention(), if self.is_shared() => None,
        }
    }
}
