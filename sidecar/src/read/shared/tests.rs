//! Tests the reads of shards against a fake Writer.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use pyramid_client::fake_network::FakeConnect;
use pyramid_client::fake_writer::{DEADLINE, FakeWriter};
use pyramid_client::{Client, ReadBudget, connection, read};
use pyramid_protocol::pb::v1::{self as pb, Reason};
use pyramid_protocol::{Cursor, KeyHash, Offset, Position, Records, Shard, StreamId, batch};
use pyramid_runtime::SeededEntropy;
use pyramid_storage::object_store::{Fault, StoreOperation};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use super::wait::HUNG_AFTER;
use super::{JOIN_WAIT, PROGRESS_INTERVAL, ShardReader, SharedReads};
use crate::metrics::Metrics;
use crate::read::buffer::ReadBuffer;
use crate::read::stream::{READ_AHEAD_BYTES, ReadContext};

const LARGE_RECORD_BYTES: usize = 250_000;

/// A buffer and the reader that fills it, as a worker has them.
struct Source {
    reader: ShardReader,
    buffer: ReadBuffer,
}

impl Source {
    fn collect(&mut self) {
        self.reader.collect(&mut self.buffer, false);
    }

    fn advance(&mut self, stored: Position) -> Result<bool, batch::Error> {
        let is_kept = self.buffer.advance(stored);
        self.collect();
        is_kept
    }
}

impl Deref for Source {
    type Target = ReadBuffer;

    fn deref(&self) -> &ReadBuffer {
        &self.buffer
    }
}

/// A Writer whose streams have `count` shards, and the resources for reading them.
struct Fixture {
    writer: FakeWriter,
    reads: SharedReads,
    count: u32,
}

impl Fixture {
    /// Starts with the stream `a` and the budget of a pusher.
    async fn start(count: u32) -> Self {
        let writer = FakeWriter::with_streams(&["a"]).await;
        let options = connection::Options {
            addresses: writer.addresses(),
            connect: Arc::new(FakeConnect),
            entropy: Arc::new(SeededEntropy::new(5)),
            call_timeout: DEADLINE,
        };
        let context = ReadContext {
            erasures: crate::read::erasures::KnownErasures::default(),
            client: Client::new(options).unwrap(),
            fetcher: Some(writer.fetcher()),
            budget: ReadBudget::new(20 << 20).partition(6 << 20, 8),
            metrics: Metrics::default(),
        };
        Self {
            writer,
            reads: SharedReads::new(context),
            count,
        }
    }

    fn key(&self, index: u32) -> String {
        let shard = Shard::new(index, self.count).unwrap();
        let mut keys = (0..u32::MAX).map(|number| number.to_string());
        keys.find(|key| shard.contains(KeyHash::of(key.as_bytes())))
            .unwrap()
    }

    /// Appends `batches` batches, each with one record of `bytes` for each of these shards.
    fn append(&self, stream: &str, batches: usize, shards: &[u32], bytes: usize) {
        let record = |index: &u32| pb::Record {
            key: self.key(*index).into(),
            value: vec![b'x'; bytes].into(),
            ..pb::Record::default()
        };
        let records = Records::encode(&shards.iter().map(record).collect::<Vec<_>>()).unwrap();
        for _ in 0..batches {
            self.writer
                .change(|state| state.streams.get_mut(stream).unwrap().append(&records));
        }
    }

    /// Opens a shard at an offset of the first epoch.
    fn open(&self, stream: &str, index: u32, offset: u64) -> Source {
        let id = self.writer.inspect(|state| state.streams[stream].id);
        let position = Position {
            stream_id: StreamId::new(id).unwrap(),
            epoch: 1,
            offset: Offset::new(offset),
        };
        let shard = Shard::new(index, self.count).unwrap();
        let cursor = Cursor {
            stream: stream.parse().unwrap(),
            shard,
        };
        let mut source = Source {
            reader: self.reads.join(&cursor, position, false),
            buffer: ReadBuffer::new(position),
        };
        source.collect();
        source
    }
}

/// Reads ahead until the condition holds.
async fn read_until(source: &mut Source, condition: impl Fn(&Source) -> bool) {
    let reading = async {
        while !condition(source) {
            source.reader.changed().await;
            source.collect();
        }
    };
    timeout(DEADLINE, reading).await.unwrap();
}

/// Consumes the records before `end`, which takes `pace` for each. Returns their offsets.
async fn drain_at(source: &mut Source, end: u64, pace: Duration) -> Vec<u64> {
    let mut offsets = Vec::new();
    while source.position().offset.get() < end {
        read_until(source, |source| source.scanned() != source.position()).await;
        let content = source.next_push(usize::MAX, u64::MAX).unwrap();
        offsets.extend(
            content
                .runs
                .iter()
                .flat_map(|run| run.start.get()..run.end.get()),
        );
        sleep(pace * u32::try_from(content.records).unwrap()).await;
        assert_eq!(source.advance(content.next), Ok(true));
    }
    offsets
}

async fn drain(source: &mut Source, end: u64) -> Vec<u64> {
    drain_at(source, end, Duration::ZERO).await
}

/// Consumes one record in a push that takes `duration`.
async fn push_one(source: &mut Source, duration: Duration) {
    read_until(source, |source| !source.is_empty()).await;
    let next = source.next_push(usize::MAX, 1).unwrap().next;
    sleep(duration).await;
    assert_eq!(source.advance(next), Ok(true));
}

async fn refusal(source: &mut Source) -> Option<Reason> {
    read_until(source, |source| source.error().is_some()).await;
    match source.error()? {
        read::Error::Refused(refusal) => Some(refusal.reason()),
        read::Error::NoAnswer { .. } => None,
    }
}

#[tokio::test(start_paused = true)]
async fn push_of_a_shard_ends_at_the_first_record_left_out() {
    let fixture = Fixture::start(2).await;
    fixture.append("a", 1, &[1, 0, 0, 1, 0], 1);
    fixture.append("a", 1, &[0, 1, 1], 1);
    let mut source = fixture.open("a", 0, 0);
    read_until(&mut source, |source| source.scanned().offset.get() == 8).await;
    assert_eq!(
        (
            source.first().map(|first| first.offset),
            source.records_end().get()
        ),
        (Some(Offset::new(1)), 6)
    );
    for (bytes_max, records_max, runs, next) in [
        (usize::MAX, 1, vec![(1, 2)], 2),
        (usize::MAX, 2, vec![(1, 3)], 4),
        (usize::MAX, 3, vec![(1, 3), (4, 5)], 5),
        (usize::MAX, 4, vec![(1, 3), (4, 6)], 8),
        (60, 4, vec![(1, 3)], 4),
    ] {
        let content = source.next_push(bytes_max, records_max).unwrap();
        let found: Vec<_> = content
            .runs
            .iter()
            .map(|run| (run.start.get(), run.end.get()))
            .collect();
        assert_eq!((found, content.next.offset.get()), (runs, next));
    }
    let of_key = |index| {
        let key = fixture.key(index);
        let offsets = source.offsets_of_key(key.as_bytes(), Offset::new(2)..Offset::new(5));
        offsets.map(Offset::get).collect::<Vec<_>>()
    };
    assert_eq!((of_key(0), of_key(1)), (vec![2, 4], vec![]));
    for (offset, is_kept) in [(9, false), (7, true), (8, true)] {
        let stored = Position {
            offset: Offset::new(offset),
            ..source.position()
        };
        assert_eq!(source.advance(stored), Ok(is_kept), "at {offset}");
    }
    read_until(&mut source, |it| {
        it.end_of_stream(Instant::now())
            .is_some_and(|it| it.end.get() == 8)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn earliest_shard_reads_for_those_that_start_nearby() {
    let fixture = Fixture::start(4).await;
    fixture.append("a", 4, &[0, 1, 2, 3], 1);
    fixture.writer.ship("a").await;
    let mut sources = Vec::new();
    for (index, offset) in [(0, 9), (1, 5), (2, 0), (3, 5)] {
        sources.push(fixture.open("a", index, offset));
        sleep(JOIN_WAIT / 4).await;
    }
    let offsets = join_all(sources.iter_mut().map(|source| drain(source, 16))).await;
    assert_eq!(
        offsets,
        [
            vec![12],
            vec![5, 9, 13],
            vec![2, 6, 10, 14],
            vec![7, 11, 15]
        ]
    );
    assert_eq!(
        fixture
            .writer
            .inspect(|state| (state.reads, state.locations)),
        (1, 1)
    );
}

#[tokio::test(start_paused = true)]
async fn full_shard_stays_behind_and_later_rejoins() {
    let fixture = Fixture::start(2).await;
    let mut stalled = fixture.open("a", 0, 0);
    let mut other = fixture.open("a", 1, 0);
    fixture.append("a", 48, &[0], LARGE_RECORD_BYTES);
    fixture.append("a", 1, &[1], 1);
    assert_eq!(drain(&mut other, 49).await, [48]);
    stalled.collect();
    assert_eq!(
        stalled.scanned().offset.get(),
        READ_AHEAD_BYTES.div_ceil(LARGE_RECORD_BYTES) as u64
    );
    assert_eq!(stalled.end_of_stream(Instant::now()), None);
    assert_eq!(drain(&mut stalled, 49).await, (0..48).collect::<Vec<_>>());

    sleep(DEADLINE).await;
    let sent_bytes = fixture.writer.inspect(|state| state.sent_bytes);
    fixture.append("a", 1, &[0, 1], 1000);
    assert_eq!(
        (drain(&mut stalled, 51).await, drain(&mut other, 51).await),
        (vec![49], vec![50])
    );
    assert_eq!(
        (fixture.writer.inspect(|state| state.sent_bytes) - sent_bytes) / 2000,
        1
    );
}

#[tokio::test(start_paused = true)]
async fn shards_of_similar_speed_drain_a_backlog_together() {
    let fixture = Fixture::start(64).await;
    let shards: Vec<u32> = (0..64).collect();
    for _ in 0..4 {
        fixture.append("a", 8, &shards, 8000);
        fixture.writer.ship("a").await;
    }
    join_all(shards.iter().map(|&index| {
        let mut source = fixture.open("a", index, 0);
        let pace = Duration::from_millis(1000 + u64::from(index));
        async move { assert_eq!(drain_at(&mut source, 32 * 64, pace).await.len(), 32) }
    }))
    .await;
    assert_eq!(
        fixture
            .writer
            .inspect(|state| (state.reads, state.locations)),
        (1, 4)
    );
}

#[tokio::test(start_paused = true)]
async fn shards_behind_an_unfair_lock_share_a_backlog() {
    let fixture = Fixture::start(64).await;
    let shards: Vec<u32> = (0..64).collect();
    for _ in 0..8 {
        fixture.append("a", 8, &shards, 8000);
        fixture.writer.ship("a").await;
    }
    let lock = &Semaphore::new(1);
    join_all(shards.iter().map(|&index| {
        let mut source = fixture.open("a", index, 0);
        async move {
            let mut records = 0;
            while records < 64 {
                read_until(&mut source, |source| !source.is_empty()).await;
                let content = source.next_push(usize::MAX, u64::MAX).unwrap();
                // As in SQLite, waiters poll, so the last holder usually gets the lock again.
                while lock.available_permits() == 0 {
                    sleep(Duration::from_millis(100 + u64::from(index))).await;
                }
                let permit = lock.try_acquire().unwrap();
                sleep(Duration::from_millis(10)).await;
                drop(permit);
                records += content.records;
                assert_eq!(source.advance(content.next), Ok(true));
            }
        }
    }))
    .await;
    let chunks_read = fixture.writer.inspect(|state| state.locations);
    assert!(chunks_read <= 2 * 8, "{chunks_read}");
}

#[tokio::test(start_paused = true)]
async fn slow_shard_shares_one_read_of_history() {
    let fixture = Fixture::start(2).await;
    for _ in 0..4 {
        fixture.append("a", 16, &[0], LARGE_RECORD_BYTES);
        fixture.writer.ship("a").await;
    }
    let mut slow = fixture.open("a", 0, 0);
    let mut other = fixture.open("a", 1, 0);
    let pushes = async {
        for end in 1..=64 {
            push_one(&mut slow, HUNG_AFTER / 10).await;
            assert_eq!(slow.position().offset.get(), end);
        }
    };
    tokio::join!(pushes, drain(&mut other, 64));
    assert_eq!(fixture.writer.inspect(|state| state.locations), 4);
}

#[tokio::test(start_paused = true)]
async fn history_leaves_a_hung_or_failing_shard_behind() {
    for (is_failing, delay) in [(false, HUNG_AFTER), (true, Duration::ZERO)] {
        let fixture = Fixture::start(2).await;
        fixture.append("a", 48, &[0], LARGE_RECORD_BYTES);
        fixture.append("a", 1, &[1], 1);
        let mut stuck = fixture.open("a", 0, 0);
        stuck.reader.collect(&mut stuck.buffer, is_failing);
        let started = Instant::now();
        assert_eq!(drain(&mut fixture.open("a", 1, 0), 49).await, [48]);
        let elapsed = started.elapsed();
        assert!(
            (delay..delay + 3 * JOIN_WAIT).contains(&elapsed),
            "{elapsed:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn read_waits_for_a_shard_behind_it_and_merges() {
    let fixture = Fixture::start(2).await;
    fixture.append("a", 64, &[0], LARGE_RECORD_BYTES);
    fixture.append("a", 1, &[1], 1);
    let mut rear = fixture.open("a", 0, 0);
    let mut front = fixture.open("a", 1, 20);
    for _ in 0..4 {
        push_one(&mut rear, HUNG_AFTER / 2).await;
    }
    front.collect();
    assert_eq!(
        (front.scanned().offset.get(), front.waits_for_shards()),
        (25, true)
    );
    drain(&mut rear, 26).await;
    assert_eq!(rear.reader.group.lock().reads.len(), 1);
    // A shard that leaves ends the wait for it.
    sleep(JOIN_WAIT).await;
    drop(rear);
    let started = Instant::now();
    assert_eq!(drain(&mut front, 65).await, [64]);
    assert!(started.elapsed() < HUNG_AFTER / 2);
}

#[tokio::test(start_paused = true)]
async fn waiting_read_yields_its_chunk_and_continues_later() {
    let mut fixture = Fixture::start(2).await;
    fixture.reads.context.budget = ReadBudget::new(20 << 20).partition(6 << 20, 1);
    fixture.append("a", 48, &[0], LARGE_RECORD_BYTES);
    fixture.append("a", 1, &[1], 1);
    fixture.writer.ship("a").await;
    let mut front = fixture.open("a", 1, 8);
    let mut rear = fixture.open("a", 0, 0);
    let started = Instant::now();
    sleep(10 * JOIN_WAIT).await;
    fixture.writer.create("b");
    fixture.append("b", 1, &[0], 1);
    fixture.writer.ship("b").await;
    assert_eq!(drain(&mut fixture.open("b", 0, 0), 1).await, [0]);
    front.collect();
    assert!(front.waits_for_shards());
    assert_eq!(drain(&mut rear, 49).await, (0..48).collect::<Vec<_>>());
    assert_eq!(drain(&mut front, 49).await, [48]);
    assert!(started.elapsed() < HUNG_AFTER / 2);
}

#[tokio::test(start_paused = true)]
async fn shard_near_the_end_does_not_wait_for_a_rebuild() {
    let fixture = Fixture::start(2).await;
    fixture.append("a", 24, &[0], LARGE_RECORD_BYTES);
    fixture.append("a", 8, &[1], LARGE_RECORD_BYTES);
    let _rebuilding = fixture.open("a", 0, 0);
    let started = Instant::now();
    assert_eq!(drain(&mut fixture.open("a", 1, 24), 32).await.len(), 8);
    assert!(started.elapsed() < HUNG_AFTER / 2);
}

#[tokio::test(start_paused = true)]
async fn shards_that_arrive_one_by_one_share_most_of_history() {
    let fixture = Fixture::start(32).await;
    let shards: Vec<u32> = (0..32).collect();
    fixture.append("a", 64, &shards, 8000);
    let mut sources = Vec::new();
    for index in 0..4 {
        let mut source = fixture.open("a", index, 32 * u64::from(index));
        sleep(10 * JOIN_WAIT).await;
        source.collect();
        // The next shard has to read this part again.
        assert!(source.scanned().offset.get() <= 16 * 32);
        assert_eq!(source.reader.group.lock().reads.len(), 1);
        sources.push(source);
    }
    let offsets = join_all(sources.iter_mut().map(|source| drain(source, 64 * 32))).await;
    assert_eq!(
        offsets.iter().map(Vec::len).collect::<Vec<_>>(),
        [64, 63, 62, 61]
    );
}

#[tokio::test(start_paused = true)]
async fn live_read_waits_for_no_shard() {
    let fixture = Fixture::start(2).await;
    let _stalled = fixture.open("a", 0, 0);
    let mut other = fixture.open("a", 1, 0);
    sleep(3 * JOIN_WAIT).await;
    for end in (2..=96).step_by(2) {
        let started = Instant::now();
        fixture.append("a", 1, &[0, 1], LARGE_RECORD_BYTES);
        assert_eq!(drain(&mut other, end).await, [end - 1]);
        assert!(
            started.elapsed() < JOIN_WAIT,
            "{:?} at {end}",
            started.elapsed()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn shard_past_the_safe_offset_joins_no_new_epoch() {
    let fixture = Fixture::start(2).await;
    fixture.append("a", 2, &[0, 1], 1);
    fixture.writer.simulate_data_loss("a", 2);
    fixture.append("a", 2, &[0, 1], 1);
    let mut safe = fixture.open("a", 0, 2);
    let mut past = fixture.open("a", 1, 4);
    read_until(&mut safe, |source| source.position().epoch == 2).await;
    assert_eq!(drain(&mut safe, 6).await, [2, 4]);
    assert_eq!(refusal(&mut past).await, Some(Reason::EpochChanged));
    assert_eq!((past.is_empty(), past.scanned().epoch), (true, 1));
}

#[tokio::test(start_paused = true)]
async fn refusal_only_reaches_the_shards_at_its_position() {
    let fixture = Fixture::start(4).await;
    fixture.append("a", 2, &[0, 1, 2, 3], 1);
    fixture.writer.trim("a", 4);
    let [mut first, mut second, mut retained] =
        [(0, 3), (1, 3), (2, 4)].map(|(index, offset)| fixture.open("a", index, offset));
    assert_eq!(refusal(&mut first).await, Some(Reason::Trimmed));
    assert_eq!(refusal(&mut second).await, Some(Reason::Trimmed));
    assert_eq!(drain(&mut retained, 8).await, [6]);
    // A later attempt asks the Writer again.
    fixture.writer.trim("a", 0);
    assert_eq!(drain(&mut fixture.open("a", 3, 3), 8).await, [3, 7]);
}

#[tokio::test(start_paused = true)]
async fn unreadable_chunk_does_not_stop_shards_after_it() {
    let fixture = Fixture::start(2).await;
    fixture.append("a", 1, &[0, 1], 1);
    fixture.writer.ship("a").await;
    // The long delays keep the read from falling back to the Writer.
    for _ in 0..2 {
        fixture
            .writer
            .store
            .fail_next(StoreOperation::Get, Fault::Busy(2 * DEADLINE));
    }
    let mut before = fixture.open("a", 0, 0);
    let mut after = fixture.open("a", 1, 2);
    read_until(&mut before, |source| source.interruption().is_some()).await;
    fixture.append("a", 1, &[0, 1], 1);
    assert_eq!(drain(&mut after, 4).await, [3]);
    assert_eq!(after.interruption(), None);
}

#[tokio::test(start_paused = true)]
async fn stalled_shard_that_holds_the_pool_stops_no_read() {
    let mut fixture = Fixture::start(2).await;
    fixture.reads.context.budget = ReadBudget::new(1 << 20).partition(6 << 20, 8);
    fixture.append("a", 8, &[0], LARGE_RECORD_BYTES);
    fixture.append("a", 1, &[1], 1);
    let _stalled = fixture.open("a", 0, 0);
    let mut other = fixture.open("a", 1, 0);
    assert_eq!(drain(&mut other, 9).await, [8]);
}

#[tokio::test(start_paused = true)]
async fn read_that_is_not_needed_gives_up_its_chunk_at_once() {
    let mut fixture = Fixture::start(2).await;
    fixture.reads.context.budget = ReadBudget::new(20 << 20).partition(6 << 20, 1);
    fixture.append("a", 24, &[0], LARGE_RECORD_BYTES);
    fixture.append("a", 1, &[1], 1);
    fixture.writer.ship("a").await;
    let mut stalled = fixture.open("a", 0, 0);
    sleep(DEADLINE).await;
    let started = Instant::now();
    assert_eq!(drain(&mut fixture.open("a", 1, 23), 25).await, [24]);
    assert!(started.elapsed() < 3 * JOIN_WAIT, "{:?}", started.elapsed());
    assert_eq!(drain(&mut stalled, 25).await, (0..24).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn small_budget_serves_1024_cursors() {
    let mut fixture = Fixture::start(64).await;
    fixture.reads.context.budget = ReadBudget::new(256 << 10).partition(256 << 10, 1);
    let shards: Vec<u32> = (0..64).collect();
    let mut sources: Vec<(u32, Source)> = Vec::new();
    let streams: Vec<_> = (0..16).map(|number| format!("s{number}")).collect();
    for stream in &streams {
        fixture.writer.create(stream);
        fixture.append(stream, 2, &shards, 500);
        fixture.writer.ship(stream).await;
        fixture.append(stream, 2, &shards, 500);
    }
    for stream in &streams {
        sources.extend(
            shards
                .iter()
                .map(|index| (*index, fixture.open(stream, *index, 0))),
        );
    }
    join_all(sources.into_iter().map(|(index, mut source)| async move {
        let offsets = drain_at(&mut source, 256, Duration::from_millis(index.into())).await;
        assert_eq!(
            offsets,
            (u64::from(index)..256).step_by(64).collect::<Vec<_>>()
        );
    }))
    .await;
    sleep(DEADLINE).await;
    assert_eq!(
        fixture.reads.context.budget.free(),
        256 << 10,
        "the reads end with their shards"
    );
}

#[tokio::test(start_paused = true)]
async fn only_own_records_wake_a_shard_at_once() {
    let fixture = Fixture::start(2).await;
    let mut source = fixture.open("a", 0, 0);
    read_until(&mut source, |source| {
        source.end_of_stream(Instant::now()).is_some()
    })
    .await;
    for (end, shard, expected) in [(1, 1, PROGRESS_INTERVAL), (2, 0, Duration::ZERO)] {
        source.collect();
        let started = Instant::now();
        fixture.append("a", 1, &[shard], 1);
        read_until(&mut source, |source| source.scanned().offset.get() == end).await;
        assert_eq!(started.elapsed(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn whole_stream_is_read_without_any_delay() {
    let fixture = Fixture::start(1).await;
    let started = Instant::now();
    let mut source = fixture.open("a", 0, 0);
    read_until(&mut source, |it| it.end_of_stream(started).is_some()).await;
    fixture.append("a", 1, &[0], 1);
    read_until(&mut source, |source| !source.is_empty()).await;
    assert_eq!(started.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn whole_stream_reads_less_ahead_under_memory_pressure() {
    let fixture = Fixture::start(1).await;
    fixture.append("a", 60, &[0], LARGE_RECORD_BYTES);
    let held = fixture.reads.context.budget.share().acquire(11 << 20).await;
    let mut source = fixture.open("a", 0, 0);
    let mut read_ahead_bytes = async || {
        source.collect();
        sleep(JOIN_WAIT).await;
        source.collect();
        usize::try_from(source.scanned().offset.get()).unwrap() * LARGE_RECORD_BYTES
    };
    // The last response may exceed the limit.
    let excess = 2 << 20;
    assert!((1..excess).contains(&read_ahead_bytes().await));
    drop(held);
    let bytes = read_ahead_bytes().await;
    assert!(bytes.abs_diff(READ_AHEAD_BYTES) < excess, "{bytes}");
}

#[tokio::test(start_paused = true)]
async fn held_stream_reads_nothing_until_it_collects() {
    let fixture = Fixture::start(1).await;
    fixture.append("a", 1, &[0], 1);
    let mut source = fixture.open("a", 0, 0);
    source.reader.hold();
    for is_empty in [true, false] {
        sleep(JOIN_WAIT).await;
        source.collect();
        assert_eq!(source.is_empty(), is_empty);
    }
}

#[tokio::test(start_paused = true)]
async fn runs_between_erased_records_count_for_the_read_ahead() {
    let fixture = Fixture::start(1).await;
    // One response has both batches, and the runs of the first fill a buffer while memory is scarce.
    fixture.append("a", 2, &[0; 4096], 1);
    fixture.writer.erase("a", |offset| offset % 2 == 1);
    let _held = fixture.reads.context.budget.share().acquire(11 << 20).await;
    let mut source = fixture.open("a", 0, 0);
    sleep(JOIN_WAIT).await;
    source.collect();
    assert_eq!(source.scanned().offset.get(), 4096);
    let expected: Vec<u64> = (0..8192).step_by(2).collect();
    assert_eq!(drain(&mut source, 8192).await, expected);
}
