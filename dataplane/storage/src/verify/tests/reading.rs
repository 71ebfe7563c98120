//! Tests verification with failing stores, and its progress, memory and concurrency limits.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use pyramid_runtime::Entropy;
use tokio::sync::Mutex;

use super::{CLUSTER, TestBucket, counts, span};
use crate::{
    chunk::fixture::batch,
    cluster_id::ClusterId,
    object_names::ObjectNames,
    object_store::{
        Condition, DirectoryStore, Error as StoreError, Fault, FaultRates, MemoryStore, ObjectKey,
        ObjectStore, StoreLayer, StoreOperation, StoreRequest,
    },
    verify::{
        Cluster, Error, FindingKind, Options, UNREADABLE_MAX, VerifyProgress, clusters,
        objects::{PIECE_LEN, TRIES_MAX},
        verify,
    },
};

/// A store wrapper that records statistics and fails reads of the objects in `lost`.
#[derive(Debug)]
struct InstrumentedStore {
    store: Arc<MemoryStore>,
    lost: Vec<ObjectKey>,
    fault: StoreError,
    gets: AtomicU64,
    largest_read: AtomicU64,
    in_flight: AtomicUsize,
    in_flight_max: AtomicUsize,
    /// The time to transfer [`LINK_UNIT`] bytes over the link that all calls share.
    unit_time: Duration,
    link: Mutex<()>,
}

/// The number of bytes that the simulated link transfers per step.
const LINK_UNIT: u64 = 64 << 10;

impl InstrumentedStore {
    fn new(bucket: &TestBucket, lost: Vec<ObjectKey>, fault: StoreError) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(&bucket.store),
            lost,
            fault,
            gets: AtomicU64::new(0),
            largest_read: AtomicU64::new(0),
            in_flight: AtomicUsize::new(0),
            in_flight_max: AtomicUsize::new(0),
            unit_time: Duration::ZERO,
            link: Mutex::default(),
        })
    }
}

impl StoreLayer for InstrumentedStore {
    fn inner(&self) -> &dyn ObjectStore {
        &*self.store
    }

    async fn call<T: Send, F: Future<Output = Result<T, StoreError>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, StoreError> {
        let StoreRequest { operation, key, len } = request;
        if operation == StoreOperation::List {
            return forward().await;
        }
        assert_eq!(operation, StoreOperation::Get, "verification must only read");
        self.gets.fetch_add(1, Ordering::Relaxed);
        let in_flight = self.in_flight.fetch_add(1, Ordering::Relaxed) + 1;
        self.in_flight_max.fetch_max(in_flight, Ordering::Relaxed);
        self.largest_read.fetch_max(len, Ordering::Relaxed);
        // Sleep so that all permitted reads overlap.
        tokio::time::sleep(Duration::from_millis(5)).await;
        if !self.unit_time.is_zero() {
            for _ in 0..len / LINK_UNIT {
                let _link = self.link.lock().await;
                tokio::time::sleep(self.unit_time).await;
            }
        }
        let is_lost = self.lost.iter().any(|lost| lost.as_str() == key);
        let result = if is_lost { Err(self.fault.clone()) } else { forward().await };
        self.in_flight.fetch_sub(1, Ordering::Relaxed);
        result
    }
}

fn unavailable() -> StoreError {
    StoreError::unavailable("get", "key", "busy")
}

async fn verify_on(
    bucket: &TestBucket,
    store: Arc<dyn ObjectStore>,
    options: &Options,
) -> Result<crate::verify::Report, Error> {
    verify(store, &bucket.names, &bucket.keks, options, &mut |_| {}).await
}

#[tokio::test(start_paused = true)]
async fn transient_store_failures_are_retried() {
    let bucket = TestBucket::with_two_streams().await;
    let clean = bucket.verify().await;
    for call in [StoreOperation::Get, StoreOperation::List] {
        for fault in [Fault::FailBefore, Fault::TimeoutAfter, Fault::Hang] {
            for _ in 1..TRIES_MAX {
                bucket.store.fail_next(call, fault.clone());
            }
            let before = bucket.store.faults_injected();
            // Read sequentially, so that all faults hit the same call.
            let options = Options { parallel: 1, ..Options::default() };
            assert_eq!(bucket.verify_with(&options).await.as_ref(), Ok(&clean), "{fault:?}");
            assert_eq!(bucket.store.faults_injected() - before, u64::from(TRIES_MAX - 1));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn verification_succeeds_on_a_slow_link() {
    let bucket = TestBucket::with_two_streams().await;
    // Downloading one piece takes about one or three minutes. In the second case, four concurrent
    // reads time out.
    for seconds in [1, 3] {
        let mut store = InstrumentedStore::new(&bucket, Vec::new(), unavailable());
        Arc::get_mut(&mut store).unwrap().unit_time = Duration::from_secs(seconds);
        let report = verify_on(&bucket, store, &Options::default()).await.unwrap();
        assert_eq!(report.findings, [], "{seconds} s for each part");
    }
}

#[tokio::test(start_paused = true)]
async fn corruption_in_transit_triggers_a_second_read() {
    let bucket = TestBucket::with_two_streams().await;
    let options = Options { parallel: 1, ..Options::default() };
    // `cluster.json` and two key objects are read before the first chunk.
    for skipped in [3, 4, 8] {
        for _ in 0..skipped {
            bucket.store.fail_next(StoreOperation::Get, Fault::Delay(Duration::ZERO));
        }
        bucket.store.fail_next(StoreOperation::Get, Fault::FlipBit { bit: 2_000 });
        assert!(bucket.verify_with(&options).await.unwrap().is_clean());
    }
    // Two corrupt reads in a row are reported as damage.
    for (count, fault) in [(3, Fault::Delay(Duration::ZERO)), (2, Fault::FlipBit { bit: 2_000 })] {
        for _ in 0..count {
            bucket.store.fail_next(StoreOperation::Get, fault.clone());
        }
    }
    assert_eq!(bucket.verify_with(&options).await.unwrap().findings[0].kind, FindingKind::Damaged);
}

#[tokio::test(start_paused = true)]
async fn random_faults_do_not_change_the_report() {
    let bucket = TestBucket::with_two_streams().await;
    let clean = bucket.verify().await;
    let rates =
        FaultRates { fail_before: 80, timeout_after: 50, delay: 300, ..FaultRates::default() };
    bucket.store.fail_at_random(rates, 7);
    for _ in 0..20 {
        assert_eq!(bucket.verify().await, clean);
    }
    assert!(bucket.store.faults_injected() > 50);
}

#[tokio::test(start_paused = true)]
async fn failed_read_is_unreadable_rather_than_damaged() {
    let bucket = TestBucket::with_two_streams().await;
    let key = bucket.streams["orders"].key(1).clone();
    let refused = StoreError::refused("get", "key", "access denied");
    for (fault, tries) in [(unavailable(), TRIES_MAX), (refused, 1)] {
        let reason = fault.to_string();
        let store = InstrumentedStore::new(&bucket, vec![key.clone()], fault);
        let report = verify_on(&bucket, store.clone(), &Options::default()).await.unwrap();
        let kind = FindingKind::Unreadable { reason };
        let expected = bucket.finding(kind, Some(&key), "orders", span(10, 20));
        assert_eq!(report.findings, [expected]);
        assert_eq!(counts(&report)["orders"], (3, 30, 0, 40));
        assert_eq!(store.gets.load(Ordering::Relaxed), 8 + u64::from(tries));
    }
}

#[tokio::test(start_paused = true)]
async fn too_many_unreadable_objects_abort_the_run() {
    let mut bucket = TestBucket::with_two_streams().await;
    for _ in 0..UNREADABLE_MAX {
        bucket.ship("orders");
    }
    let mut chunks: Vec<_> =
        bucket.streams["orders"].chunks.iter().map(|chunk| chunk.key().clone()).collect();
    chunks.truncate(usize::try_from(UNREADABLE_MAX).unwrap());
    let store = InstrumentedStore::new(&bucket, chunks.clone(), unavailable());
    let error = verify_on(&bucket, store, &Options::default()).await.unwrap_err();
    assert_eq!(error, Error::Aborted { reason: unavailable().to_string() });
    chunks.pop();
    let store = InstrumentedStore::new(&bucket, chunks, unavailable());
    let report = verify_on(&bucket, store, &Options::default()).await.unwrap();
    assert_eq!(report.finding_count, UNREADABLE_MAX - 1);

    for _ in 0..TRIES_MAX {
        bucket.store.fail_next(StoreOperation::List, Fault::FailBefore);
    }
    let error = bucket.verify_with(&Options::default()).await.unwrap_err();
    assert!(matches!(error, Error::Store(StoreError::Unavailable { .. })), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn concurrency_is_bounded_and_progress_is_reported() {
    let mut bucket = TestBucket::with_two_streams().await;
    for _ in 0..20 {
        bucket.ship("orders");
    }
    let clean = bucket.verify().await;
    for parallel in [1, 3, 4] {
        let store = InstrumentedStore::new(&bucket, Vec::new(), unavailable());
        let options = Options { parallel, ..Options::default() };
        let mut updates = Vec::new();
        let mut progress = |progress: VerifyProgress| updates.push(progress);
        let names = &bucket.names;
        let store_dyn = Arc::clone(&store) as Arc<dyn ObjectStore>;
        let report = verify(store_dyn, names, &bucket.keks, &options, &mut progress).await;
        assert_eq!(report.as_ref(), Ok(&clean));
        assert_eq!(store.in_flight_max.load(Ordering::Relaxed), parallel);
        assert_eq!(u64::try_from(updates.len()), Ok(clean.objects));
        assert!(updates.is_sorted_by_key(|progress| (progress.objects, progress.bytes)));
        let last = VerifyProgress { objects: clean.objects, bytes: clean.bytes };
        assert_eq!(updates.last(), Some(&last));
    }
}

#[tokio::test]
async fn large_chunk_is_read_in_pieces() {
    let mut bucket = TestBucket::new().await;
    bucket.add_stream("large", 1);
    // Random data does not compress.
    let batches: Vec<_> = (0..12)
        .map(|number| {
            let mut value = vec![0; 1_000_000];
            bucket.entropy.fill(&mut value);
            batch(number, 1_000, &[value])
        })
        .collect();
    let sealed = bucket.seal("large", &batches, |_| {});
    bucket.put(&sealed);
    let store = InstrumentedStore::new(&bucket, Vec::new(), unavailable());
    let report = verify_on(&bucket, store.clone(), &Options::default()).await.unwrap();
    assert!(report.is_clean());
    assert_eq!(counts(&report)["large"], (1, 12, 0, 12));
    assert_eq!(store.largest_read.load(Ordering::Relaxed), PIECE_LEN);
    // The reads are `cluster.json`, the key object and three pieces of four frames.
    assert_eq!(store.gets.load(Ordering::Relaxed), 5);
    let len = sealed.bytes().len();
    for at in [len / 2, len - 1] {
        bucket.flip_bit(sealed.key(), at);
        let found = bucket.verify().await.findings;
        let expected =
            bucket.finding(FindingKind::Damaged, Some(sealed.key()), "large", span(0, 12));
        assert_eq!(found, [expected], "byte {at}");
        bucket.flip_bit(sealed.key(), at);
    }
}

#[tokio::test]
async fn directory_and_memory_give_the_same_report() {
    let bucket = TestBucket::with_two_streams().await;
    let dir = tempfile::tempdir().unwrap();
    let store = DirectoryStore::open(dir.path()).await.unwrap();
    for (key, bytes) in bucket.store.objects() {
        store.put(&key, bytes, Condition::Absent).await.unwrap();
    }
    let store = Arc::new(store);
    let report = verify_on(&bucket, store.clone(), &Options::default()).await;
    assert_eq!(report, Ok(bucket.verify().await));
    let key = bucket.streams["orders"].key(1);
    let file = dir.path().join(key.as_str());
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[300] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    let report = verify_on(&bucket, store, &Options::default()).await.unwrap();
    let expected = bucket.finding(FindingKind::Damaged, Some(key), "orders", span(10, 20));
    assert_eq!(report.findings, [expected]);
}

#[tokio::test]
async fn clusters_are_found_under_their_prefix() {
    let bucket = TestBucket::with_two_streams().await;
    let [second, lost] = [ClusterId::new([0x0a; 16]), ClusterId::new([0xff; 16])];
    let put = |key: String| bucket.store.tamper(&key.parse().unwrap(), Bytes::new());
    put(ObjectNames::new("dev/a", second).unwrap().cluster_file().to_string());
    put(format!("dev/a/{lost}/k/1.pyk"));
    // Add unrelated objects before, between and after the clusters.
    for name in ["0", "cc/deep/file", "zz", "c1-x/file", "c1c1/file"] {
        put(format!("dev/a/{name}"));
    }
    put(format!("dev/a/{}", ClusterId::new([0xdd; 16])));
    put(format!("dev/ab/{second}/cluster.json"));
    let find = async |prefix| {
        let store = Arc::clone(&bucket.store) as Arc<dyn ObjectStore>;
        clusters(store, prefix).await.unwrap()
    };
    let expected = [
        Cluster { id: second, has_cluster_file: true },
        Cluster { id: CLUSTER, has_cluster_file: true },
        Cluster { id: lost, has_cluster_file: false },
    ];
    assert_eq!(find("dev/a").await, expected);
    assert_eq!(find("dev").await, []);
    assert_eq!(find("").await, []);
    put(format!("{second}/cluster.json"));
    assert_eq!(find("").await, [Cluster { id: second, has_cluster_file: true }]);
}
