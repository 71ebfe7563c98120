//! Tests of how fast chunks ship with a network volume and an object store like S3.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use pyramid_runtime::{Entropy as _, SeededEntropy};
use pyramid_storage::object_store::{Error, Fault, StoreLayer, StoreOperation, StoreRequest};
use pyramid_storage::{MemoryStore, ObjectStore};
use pyramid_writer::task::Task::{self, Archiver, Checkpointer, Shipper};
use tokio::time::{Instant, interval, sleep};

use crate::harness::{BINARY_SEGMENT_FLAGS, CLUSTER, Writer, append, wait_until};
use crate::machine::Machine;
use crate::ops::{scrape, wait_for_metric};
use crate::store::{chunk_bases, names};

/// The rate of one upload, which is 90 MB/s.
const BYTES_PER_MS: u64 = 90_000;

/// A store that takes 20 to 40 ms per request and the time of the upload, so it responds out of
/// order.
#[derive(Debug)]
struct RemoteStore {
    store: Arc<MemoryStore>,
    traffic: Mutex<Traffic>,
}

#[derive(Clone, Debug, Default)]
struct Traffic {
    requests: u64,
    /// The requests for chunks that are in flight, and the bytes that they upload.
    in_flight: (u64, u64),
    /// The highest value of each.
    in_flight_max: (u64, u64),
    first_chunk_at: Option<Instant>,
    /// The keys of the chunks, in the order of their arrival.
    chunks: Vec<String>,
}

impl RemoteStore {
    fn traffic(&self) -> Traffic {
        self.traffic.lock().unwrap().clone()
    }

    /// Records the start of a request, and returns its duration.
    fn start(&self, is_chunk: bool, bytes: u64) -> Duration {
        let mut traffic = self.traffic.lock().unwrap();
        traffic.requests += 1;
        if is_chunk {
            let now = traffic.in_flight;
            let max = traffic.in_flight_max;
            traffic.in_flight = (now.0 + 1, now.1 + bytes);
            traffic.in_flight_max = (max.0.max(now.0 + 1), max.1.max(now.1 + bytes));
            traffic.first_chunk_at.get_or_insert_with(Instant::now);
        }
        Duration::from_millis(20 + traffic.requests * 13 % 21 + bytes / BYTES_PER_MS)
    }

    fn finish_chunk(&self, key: &str, bytes: u64) {
        let mut traffic = self.traffic.lock().unwrap();
        traffic.in_flight = (traffic.in_flight.0 - 1, traffic.in_flight.1 - bytes);
        traffic.chunks.extend((bytes > 0).then(|| key.to_owned()));
    }
}

impl StoreLayer for RemoteStore {
    fn inner(&self) -> &dyn ObjectStore {
        &*self.store
    }

    async fn call<T: Send, F: Future<Output = Result<T, Error>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, Error> {
        let is_chunk = request.key.ends_with(".chunk");
        let bytes = if request.operation == StoreOperation::Put {
            request.len
        } else {
            0
        };
        sleep(self.start(is_chunk, bytes)).await;
        if is_chunk {
            self.finish_chunk(request.key, bytes);
        }
        forward().await
    }
}

/// Starts a replica with a [`RemoteStore`], and a disk that syncs in 3 ms.
async fn start(machine: &Machine, flags: &[&str]) -> (Writer, Arc<RemoteStore>) {
    // The simulated log adds a millisecond.
    machine.disk.set_sync_time(Duration::from_millis(2));
    let store = RemoteStore {
        store: Arc::clone(&machine.store),
        traffic: Mutex::default(),
    };
    let store = Arc::new(store);
    let of_replica = Arc::clone(&store);
    (
        machine
            .start_with(machine.dir.config(flags), |parts| parts.store = of_replica)
            .await,
        store,
    )
}

async fn create_streams(writer: &mut Writer, count: usize) -> Vec<String> {
    let streams: Vec<_> = (0..count).map(|number| format!("s{number}")).collect();
    for some in streams.chunks(500) {
        writer.put_streams(some).await;
    }
    streams
}

/// Appends one small record to each stream.
async fn append_to_all(writer: &mut Writer, streams: &[String]) {
    let mut session = writer.session().await;
    for some in streams.chunks(500) {
        for stream in some {
            session.send(append(stream, &["x"])).await;
        }
        for _ in some {
            session.response().await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn thousands_of_streams_ship_within_seconds() {
    let machine = Machine::new(&[Shipper]);
    let (mut writer, store) = start(&machine, &["--chunk-age", "1s"]).await;
    writer.bootstrap(CLUSTER).await.unwrap();
    let streams = create_streams(&mut writer, 2_000).await;
    // Each round starts with the chunk age. The first one also stores the key objects.
    for (shipped, seconds_max, requests_per_chunk) in [(2_000.0, 8, 4), (4_000.0, 5, 2)] {
        let started = Instant::now();
        let before = store.traffic().requests;
        append_to_all(&mut writer, &streams).await;
        wait_for_metric(&writer, "chunks_shipped_total", shipped).await;
        assert!(
            started.elapsed() < Duration::from_secs(seconds_max),
            "{:?}",
            started.elapsed()
        );
        // The chunks share their reads of the owner file.
        let requests = store.traffic().requests - before;
        assert!(
            requests < 2_000 * requests_per_chunk + 400,
            "{requests} requests"
        );
    }
    let Traffic {
        in_flight_max,
        chunks,
        ..
    } = store.traffic();
    assert_eq!((in_flight_max.0, chunks.len()), (64, 4_000));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn chunks_of_one_stream_ship_in_parallel_within_their_memory() {
    const RECORDS: u64 = 96;
    let flags = [BINARY_SEGMENT_FLAGS, ["--chunk-bytes", "4MiB"]].concat();
    let (mut machine, mut writer) = Machine::with_stream_a(&[], &flags).await;
    let mut random = vec![0; 1_000_000];
    SeededEntropy::new(1).fill(&mut random);
    let value: String = random.iter().map(|byte| char::from(byte & 0x7f)).collect();
    for _ in 0..RECORDS {
        writer.append("a", &[&value]).await;
    }
    writer.seal_only("a").await;
    writer.stop().await;

    machine.tasks = &[Shipper];
    let (mut writer, store) = start(&machine, &flags).await;
    writer.wait_until_shipped("a").await;
    let Traffic {
        in_flight_max: (_, bytes),
        first_chunk_at,
        chunks,
        ..
    } = store.traffic();
    // One after another, the 24 chunks would take 2.4 s.
    let took = first_chunk_at.unwrap().elapsed();
    assert!(took < Duration::from_millis(600), "{took:?}");
    assert!(!chunks.is_sorted(), "the chunks must arrive out of order");
    // One stream leaves half of the memory to the others.
    assert!(
        bytes <= machine.dir.config(&flags).memory.uploads / 2,
        "{bytes} bytes in flight"
    );
    assert_eq!(
        chunk_bases(&machine.store),
        Vec::from_iter((0..RECORDS).step_by(4))
    );
    let objects = machine.store.objects();
    assert_eq!(
        objects
            .iter()
            .filter(|(key, _)| key.as_str().ends_with(".pyk"))
            .count(),
        1
    );
    let read = writer.values("a", 0).await;
    let intact = read
        .iter()
        .filter(|(_, found)| *found == value)
        .map(|(offset, _)| *offset);
    assert_eq!(Vec::from_iter(intact), Vec::from_iter(0..RECORDS));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn streams_build_no_chunk_before_their_turn() {
    let flags = ["--chunk-age", "1s"];
    let (machine, mut writer) = Machine::with_stream_a(&[Shipper], &flags).await;
    writer.ship("a", "x").await;
    let streams = create_streams(&mut writer, 257).await;
    for _ in 0..64 {
        machine
            .store
            .fail_next(StoreOperation::Put, Fault::Delay(Duration::from_secs(30)));
    }
    append_to_all(&mut writer, &streams).await;
    sleep(Duration::from_secs(10)).await;
    assert_eq!(scrape(&writer).await["uploads_total"], 1.0 + 256.0);
    wait_for_metric(&writer, "chunks_shipped_total", 1.0 + 257.0).await;
    writer.stop().await;
}

/// The space for the commits of 600 streams takes a quarter of the budget.
#[tokio::test(start_paused = true)]
async fn quiet_streams_are_sealed_once_the_log_is_half_full() {
    let machine = Machine::new(&[Archiver, Shipper, Checkpointer]);
    let mut writer = machine.bootstrap(&["--max-wal-bytes", "32MiB"]).await;
    let streams = create_streams(&mut writer, 600).await;
    append_to_all(&mut writer, &streams).await;
    let large = "x".repeat(250_000);
    // The log grows to 42% and then to 55%, by less than a quarter since the first checkpoint.
    for (loud, chunk_count) in [(&streams[..20], 0), (&streams[20..36], 1)] {
        for stream in loud {
            writer.append(stream, &[&large]).await;
        }
        sleep(Duration::from_secs(10)).await;
        assert_eq!(writer.info("s599").await.chunk_count, chunk_count);
    }
    writer.stop().await;
}

/// The streams get 5 MB/s together, for longer than the log lasts. None of them fills a chunk.
#[tokio::test(start_paused = true)]
async fn thousand_active_streams_get_no_refusal() {
    let machine = Machine::new(Task::ALL);
    let (mut writer, _) = start(&machine, &["--max-wal-bytes", "128MiB"]).await;
    writer.bootstrap(CLUSTER).await.unwrap();
    let streams = create_streams(&mut writer, 1_000).await;
    let mut session = writer.session().await;
    let value = "x".repeat(50_000);
    append_to_all(&mut writer, &streams).await;
    let mut tick = interval(Duration::from_millis(10));
    for stream in streams.iter().cycle().take(3_500) {
        tick.tick().await;
        session.append(append(stream, &[&value])).await.unwrap();
    }
    writer.stop().await;
}

/// A store behind a link that the uploads share evenly, in turns of 2 ms. Alone, a chunk takes 20 ms
/// and an archive object 500 ms.
#[derive(Debug)]
struct SharedLink {
    store: Arc<MemoryStore>,
    turn: tokio::sync::Mutex<()>,
}

impl StoreLayer for SharedLink {
    fn inner(&self) -> &dyn ObjectStore {
        &*self.store
    }

    async fn call<T: Send, F: Future<Output = Result<T, Error>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, Error> {
        let is_put = request.operation == StoreOperation::Put;
        let turns = match request.key.rsplit_once('.') {
            Some((_, "chunk")) if is_put => 10,
            Some((_, "pya")) if is_put => 250,
            _ => 0,
        };
        for _ in 0..turns {
            let _turn = self.turn.lock().await;
            sleep(Duration::from_millis(2)).await;
        }
        forward().await
    }
}

#[tokio::test(start_paused = true)]
async fn chunks_leave_a_saturated_link_to_the_archive() {
    let machine = Machine::new(&[Archiver, Shipper]);
    let link = SharedLink {
        store: Arc::clone(&machine.store),
        turn: tokio::sync::Mutex::new(()),
    };
    let config = machine.dir.config(&["--chunk-age", "1s"]);
    let mut writer = machine
        .start_with(config, |parts| parts.store = Arc::new(link))
        .await;
    writer.bootstrap(CLUSTER).await.unwrap();
    let streams = create_streams(&mut writer, 1_000).await;
    append_to_all(&mut writer, &streams).await;
    let chunk_count = || chunk_bases(&machine.store).len();
    wait_until("the first chunk", async || chunk_count() > 0).await;

    let before = writer.get_info().await.applied_index;
    writer.append("s0", &["late"]).await;
    wait_until("the archive", async || {
        let objects = machine.store.objects();
        let names = names();
        objects
            .iter()
            .filter_map(|(key, _)| names.parse_archive(key))
            .any(|it| it.last > before)
    })
    .await;
    // With one share in 65, the archive would finish no object before the last chunk.
    assert!(chunk_count() < 600, "{} chunks came first", chunk_count());
    wait_until("all chunks", async || chunk_count() > 1_000).await;
    writer.stop().await;
}

/// A store whose requests do not slow each other. A chunk takes 100 ms, and an archive object 9 s.
#[derive(Debug)]
struct SlowRequests(Arc<MemoryStore>);

impl StoreLayer for SlowRequests {
    fn inner(&self) -> &dyn ObjectStore {
        &*self.0
    }

    async fn call<T: Send, F: Future<Output = Result<T, Error>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, Error> {
        let is_put = request.operation == StoreOperation::Put;
        let duration_ms = match request.key.rsplit_once('.') {
            Some((_, "chunk")) if is_put => 100,
            Some((_, "pya")) if is_put => 9_000,
            _ => 0,
        };
        sleep(Duration::from_millis(duration_ms)).await;
        forward().await
    }
}

#[tokio::test(start_paused = true)]
async fn four_chunks_ship_at_a_time_beside_a_slow_archive() {
    let mut machine = Machine::new(&[Archiver, Shipper]);
    let store = Arc::new(SlowRequests(Arc::clone(&machine.store)));
    let config = machine.dir.config(&["--chunk-age", "1s"]);
    let mut writer = machine
        .start_with(config, |parts| parts.store = store)
        .await;
    writer.bootstrap(CLUSTER).await.unwrap();
    let streams = create_streams(&mut writer, 300).await;
    // The first archive upload is slow from before the first seal until after the second count.
    sleep(Duration::from_secs(4)).await;
    append_to_all(&mut writer, &streams).await;
    sleep(Duration::from_secs(2)).await;
    let before = chunk_bases(&machine.store).len();
    sleep(Duration::from_secs(2)).await;
    let stored = chunk_bases(&machine.store).len() - before;
    // Each slot stores up to 20 chunks in that time.
    assert!((61..=84).contains(&stored), "{stored} chunks");
    machine.kill(writer).await;
}
