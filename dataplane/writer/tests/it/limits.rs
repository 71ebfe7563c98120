//! Tests of behavior under overload: limits on bytes in flight, the WAL budget, and a full disk.

use std::io;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::{Effect, GetInfoRequest, Reason, Refusal, SetDrainedRequest};
use pyramid_storage::object_store::{Error, StoreLayer, StoreOperation, StoreRequest};
use pyramid_storage::{MemoryStore, ObjectStore};
use pyramid_wal::disk::{Disk, File, Lock, Volume};
use pyramid_writer::config::Config;
use pyramid_writer::memory::MemoryShares;
use pyramid_writer::task::Task::{self, Archiver, Checkpointer, Shipper};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::authorization::{TENANT_A, TENANT_B, permissions};
use crate::harness::{
    BINARY_SEGMENT_FLAGS, CLUSTER, DEADLINE, Session, TenantConnector, TestDir, Writer, append,
    declaration, kind_of, read, refusal, subscription, values, wait_until,
};
use crate::machine::Machine;
use crate::ops::wait_for_metric;
use crate::store::STORE_DOWN;

/// Flags for a WAL budget that is smaller than one segment.
const SMALL_BUDGET: [&str; 4] = ["--max-wal-bytes", "3000000", "--segment-bytes", "16777216"];

/// The tasks that together free log space.
const PURGING: &[Task] = &[Archiver, Shipper, Checkpointer];

/// Pipelines appends in successive sessions until one is refused with this text. The only other
/// refusals allowed are those that follow it in the same session.
async fn pipeline_until_refused(writer: &mut Writer, value: &str, text: &str) -> Refusal {
    let search = async {
        loop {
            let mut session = writer.session().await;
            for _ in 0..50 {
                session.send(append("a", &[value])).await;
            }
            for number in 1..=50 {
                match session.response().await {
                    Ok(_) => {}
                    Err(refusal) if refusal.message.contains(text) => {
                        for _ in number..50 {
                            let later = session.response().await.unwrap_err();
                            assert_eq!(later.reason(), Reason::SessionBroken, "{later:?}");
                        }
                        return refusal;
                    }
                    Err(refusal) => panic!("{refusal:?}"),
                }
            }
        }
    };
    timeout(DEADLINE, search)
        .await
        .expect("an append is refused")
}

fn assert_throttled(refusal: &Refusal) {
    assert_eq!(
        kind_of(refusal),
        (Reason::ResourceExhausted, Effect::NoEffect, true)
    );
    assert!(refusal.retry_after_ms > 0, "{refusal:?}");
}

/// Starts a Writer with this limit on bytes in flight, and a stream for both tenants.
async fn start_with_limit(machine: &Machine, in_flight: u64) -> (Writer, TenantConnector) {
    let config = machine.dir.config(&[]);
    let config = Config {
        memory: MemoryShares {
            in_flight,
            ..config.memory
        },
        ..config
    };
    let (mut writer, tenants) = machine.bootstrap_with_tenants(config).await;
    writer
        .put_permissions("a", permissions(&[TENANT_A, TENANT_B], &[], &[]))
        .await;
    (writer, tenants)
}

#[tokio::test(start_paused = true)]
async fn excess_bytes_in_flight_are_refused_then_accepted() {
    let machine = Machine::new(&[]);
    let (mut writer, _) = start_with_limit(&machine, 3_000).await;
    let refusal = pipeline_until_refused(&mut writer, &"x".repeat(1_000), "pool in_flight").await;
    assert_throttled(&refusal);
    let next = writer.info("a").await.next_offset;
    // A lone append is accepted even if it exceeds the limit.
    let appended = writer.append("a", &[&"x".repeat(200_000)]).await;
    assert!(appended.first_offset.unwrap() >= next);
    writer.stop().await;
}

/// The loud tenant sends twice the limit while the disk stalls.
#[tokio::test(start_paused = true)]
async fn overload_waits_without_refusals_and_a_quiet_tenant_goes_first() {
    const SESSIONS: usize = 8;
    const APPENDS: usize = 8;
    let machine = Machine::new(&[]);
    let (writer, tenants) = start_with_limit(&machine, 8_000_000).await;
    let large = append("a", &[&"x".repeat(250_000)]);
    machine.disk.set_stalled(true);
    let mut loud = Vec::new();
    for _ in 0..SESSIONS {
        let mut pod = tenants.tenant(TENANT_A);
        let mut session = Session::open(&mut pod.calls).await;
        for _ in 0..APPENDS {
            session.send(large.clone()).await;
        }
        loud.push((pod, session));
    }
    sleep(Duration::from_millis(100)).await;
    let mut pod = tenants.tenant(TENANT_B);
    let mut quiet = Session::open(&mut pod.calls).await;
    quiet.send(append("a", &["x"])).await;
    sleep(Duration::from_millis(100)).await;
    machine.disk.set_stalled(false);

    // Only the two entries that were proposed before the stall are ahead of it.
    let offset = quiet.response().await.unwrap().first_offset.unwrap();
    assert!(offset <= 8, "{offset} appends went first");
    for (_, session) in &mut loud {
        for _ in 0..APPENDS {
            session.response().await.unwrap();
        }
    }
    writer.stop().await;
}

/// The unread requests of 16 sessions would fill the receive window of the connection.
#[tokio::test(start_paused = true)]
async fn waiting_sessions_do_not_block_their_connection() {
    const SESSIONS: usize = 20;
    const APPENDS: usize = 20;
    let machine = Machine::new(&[]);
    let (mut writer, _) = start_with_limit(&machine, 16_000_000).await;
    let large = append("a", &[&"x".repeat(100_000)]);
    let mut sessions = Vec::new();
    for _ in 0..SESSIONS {
        sessions.push(writer.session().await);
    }
    machine.disk.set_stalled(true);
    for session in &mut sessions {
        for _ in 0..APPENDS {
            session.send(large.clone()).await;
        }
    }
    sleep(Duration::from_millis(100)).await;
    let unary = writer.calls.check_leader(pb::CheckLeaderRequest {});
    assert!(
        timeout(Duration::from_secs(3), unary).await.is_ok(),
        "the call is blocked"
    );
    // The sessions that lost their windows fill their buffers.
    sleep(Duration::from_secs(2)).await;
    machine.disk.set_stalled(false);

    let mut written = 0;
    let mut refused = 0;
    for session in &mut sessions {
        for _ in 0..APPENDS {
            let Err(refusal) = session.response().await else {
                written += 1;
                continue;
            };
            assert_eq!(
                kind_of(&refusal),
                (Reason::ResourceExhausted, Effect::NoEffect, true)
            );
            refused += 1;
            break;
        }
    }
    assert!(
        (1..=SESSIONS - 12).contains(&refused),
        "{refused} sessions were refused"
    );
    assert_eq!(writer.info("a").await.next_offset, written);
    writer.stop().await;
}

/// The session holds the large append back, and the grant overtakes the backlog before it.
#[tokio::test(start_paused = true)]
async fn append_discarded_just_before_a_grant_can_be_retried() {
    let machine = Machine::new(&[]);
    let (mut writer, tenants) = start_with_limit(&machine, 64_000_000).await;
    // With a second tenant, each sync takes only one large append.
    writer.append("a", &["x"]).await;
    let conditional = pb::AppendRequest {
        expected_next: Some(writer.position("a", 13).await),
        ..append("a", &["x"])
    };
    let large = append("a", &[&"x".repeat(600_000)]);
    let mut pod = tenants.tenant(TENANT_A);
    let mut session = Session::open(&mut pod.calls).await;
    machine.disk.set_sync_time(Duration::from_millis(100));
    machine.disk.set_stalled(true);
    for _ in 0..12 {
        session.send(large.clone()).await;
    }
    session.send(conditional).await;
    sleep(Duration::from_millis(100)).await;
    machine.disk.set_stalled(false);

    let [revoked, granted] = [TENANT_B, TENANT_A].map(|it| permissions(&[it], &[], &[]));
    writer.put_permissions("a", revoked).await;
    session.send(large.clone()).await;
    sleep(Duration::from_millis(10)).await;
    writer.put_permissions("a", granted).await;
    for _ in 0..13 {
        session.response().await.unwrap();
    }
    let expected = (Reason::Dropped, Effect::NoEffect, true);
    assert_eq!(session.refusal().await, expected);
    let mut session = Session::open(&mut pod.calls).await;
    assert_eq!(session.append(large).await.unwrap().first_offset, Some(14));
    writer.stop().await;
}

const BACKLOG_APPENDS: usize = 24;

/// Queues appends to stream `a` for many entries, while the disk stalls.
async fn queue_backlog(machine: &Machine, writer: &mut Writer) -> Session {
    let mut session = writer.session().await;
    machine.disk.set_stalled(true);
    for _ in 0..BACKLOG_APPENDS {
        session.send(append("a", &[&"x".repeat(300_000)])).await;
    }
    sleep(Duration::from_millis(100)).await;
    session
}

/// Runs a call for each value, in this order, and then ends the stall of the disk.
async fn set_drained_behind_backlog(machine: &Machine, writer: &Writer, values: &[bool]) {
    let mut calls = JoinSet::new();
    for &drained in values {
        let request = SetDrainedRequest {
            cluster_id: CLUSTER.to_vec().into(),
            drained,
        };
        let mut admin = writer.admin.clone();
        calls.spawn(async move { admin.set_drained(request).await.unwrap() });
        sleep(Duration::from_millis(100)).await;
    }
    machine.disk.set_stalled(false);
    calls.join_all().await;
}

#[tokio::test(start_paused = true)]
async fn commands_overtake_a_backlog_and_leave_no_gap_in_a_session() {
    for values in [[false, true], [true, false]] {
        let (machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
        let mut session = queue_backlog(&machine, &mut writer).await;
        set_drained_behind_backlog(&machine, &writer, &values).await;
        let mut written = Vec::new();
        for _ in 0..BACKLOG_APPENDS {
            written.push(session.response().await.is_ok());
        }
        // Two appends were proposed before the stall, and one entry goes between the commands.
        assert!(!written[6..].contains(&true), "{values:?}: {written:?}");
        assert!(
            written.is_sorted_by(|earlier, later| earlier >= later),
            "{written:?}"
        );
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn commands_share_syncs() {
    let (machine, mut writer) = Machine::bootstrapped(&[]).await;
    let names: Vec<_> = (0..100).map(|number| format!("s{number}")).collect();
    machine.disk.set_sync_time(Duration::from_millis(100));
    let started = Instant::now();
    writer.put_streams(&names).await;
    // Two commands per sync would take 5 s.
    assert!(
        started.elapsed() < Duration::from_secs(1),
        "{:?}",
        started.elapsed()
    );
    writer.stop().await;
}

/// Together, the sessions send more tiny appends than the memory limit admits.
#[tokio::test(start_paused = true)]
async fn tiny_appends_wait_without_refusals() {
    const APPENDS: usize = 1_500;
    let machine = Machine::new(&[]);
    let (mut writer, _) = start_with_limit(&machine, 2_000_000).await;
    let mut sessions = [
        writer.session().await,
        writer.session().await,
        writer.session().await,
    ];
    machine.disk.set_stalled(true);
    for session in &mut sessions {
        for _ in 0..APPENDS {
            session.send(append("a", &["x"])).await;
        }
    }
    sleep(Duration::from_millis(100)).await;
    machine.disk.set_stalled(false);
    for session in &mut sessions {
        for _ in 0..APPENDS {
            session.response().await.unwrap();
        }
    }
    writer.stop().await;
}

/// A pusher reads each of its streams with a separate call.
#[tokio::test(start_paused = true)]
async fn thousands_of_reads_do_not_starve_appends() {
    const PODS: usize = 3;
    const READS: usize = 1_000;
    let machine = Machine::new(&[]);
    let (mut writer, tenants) = machine
        .bootstrap_with_tenants(machine.dir.config(&[]))
        .await;
    let streams: Vec<_> = (0..10).map(|number| format!("s{number}")).collect();
    for stream in &streams {
        writer
            .put_permissions(stream, permissions(&[TENANT_A], &[TENANT_A], &[]))
            .await;
    }
    let mut pods: Vec<_> = (0..PODS).map(|_| tenants.tenant(TENANT_A)).collect();
    let mut reads = Vec::new();
    for pod in &mut pods {
        for stream in streams.iter().cycle().take(READS) {
            let request = pb::ReadRequest {
                follow: true,
                ..read(stream, 0)
            };
            let mut items = pod.calls.read(request).await.unwrap().into_inner();
            let first = items.message().await.unwrap().unwrap().item.unwrap();
            assert!(
                matches!(first, Item::Start(_)),
                "{first:?} after {} reads",
                reads.len()
            );
            reads.push(items);
        }
    }
    for pod in &mut pods {
        let mut session = Session::open(&mut pod.calls).await;
        session.append(append("s0", &["x"])).await.unwrap();
    }
    drop(reads);
    writer.stop().await;
}

/// The share for reads has room for one large chunk, which exceeds the client's window.
#[tokio::test(start_paused = true)]
async fn stalled_read_gives_up_its_chunk_and_continues() {
    let machine = Machine::new(&[Shipper]);
    let config = machine.dir.config(&[]);
    let config = Config {
        memory: MemoryShares {
            reads: 3 << 20,
            ..config.memory
        },
        ..config
    };
    let (mut writer, tenants) = machine.bootstrap_with_tenants(config).await;
    writer.put_stream("a").await;
    let large = "x".repeat(250_000);
    for _ in 0..30 {
        writer.append("a", &[&large]).await;
    }
    writer.seal("a").await;
    let mut pod = tenants.local();
    let mut stalled = pod.calls.read(read("a", 0)).await.unwrap().into_inner();
    sleep(Duration::from_secs(9)).await;
    let items = writer.read(read("a", 0)).await;
    let Some(Item::Refused(refusal)) = items.last() else {
        panic!("the share is not in use")
    };
    assert_throttled(refusal);

    sleep(Duration::from_secs(2)).await;
    assert_eq!(writer.values("a", 0).await.len(), 30);
    let mut offsets = Vec::new();
    while let Some(response) = stalled.message().await.unwrap() {
        offsets.extend(
            values(&response.item.unwrap())
                .into_iter()
                .map(|(offset, _)| offset),
        );
    }
    assert_eq!(offsets, Vec::from_iter(0..30));
    writer.stop().await;
}

async fn wal_percent(writer: &mut Writer) -> u64 {
    let info = writer.get_info().await;
    info.wal_bytes * 100 / info.wal_bytes_max
}

#[tokio::test(start_paused = true)]
async fn filling_log_throttles_before_it_refuses() {
    let flags = ["--max-wal-bytes", "30000000", "--segment-bytes", "16777216"];
    let (_machine, mut writer) = Machine::with_stream_a(&[], &flags).await;
    let large = append("a", &[&"x".repeat(500_000)]);
    let mut session = writer.session().await;
    let mut waits = Vec::new();
    let refusal = loop {
        let start = Instant::now();
        match session.append(large.clone()).await {
            Ok(_) => waits.push(start.elapsed()),
            Err(refusal) => break refusal,
        }
    };
    assert_wal_full(&refusal);
    assert!(wal_percent(&mut writer).await >= 90);
    let (early, late) = waits.split_at(waits.len() * 3 / 4);
    assert!(late.iter().max() > early.iter().max(), "{waits:?}");
    writer.stop().await;
}

/// A store behind a link that carries one chunk in 250 ms, however many are sent at once.
#[derive(Debug, Default)]
struct NarrowLink {
    store: MemoryStore,
    link: tokio::sync::Mutex<()>,
}

impl StoreLayer for NarrowLink {
    fn inner(&self) -> &dyn ObjectStore {
        &self.store
    }

    async fn call<T: Send, F: Future<Output = Result<T, Error>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, Error> {
        if request.operation == StoreOperation::Put && request.key.ends_with(".chunk") {
            let _link = self.link.lock().await;
            sleep(Duration::from_millis(250)).await;
        }
        forward().await
    }
}

/// The first purge waits for two seconds of uploads, and the producer never pauses.
#[tokio::test(start_paused = true)]
async fn throttled_log_lasts_until_its_backlog_is_shipped() {
    let flags = [
        "--max-wal-bytes",
        "117440512",
        "--segment-bytes",
        "16777216",
    ];
    let machine = Machine::new(PURGING);
    let store = Arc::new(NarrowLink::default());
    let config = machine.dir.config(&flags);
    let mut writer = machine
        .start_with(config, |parts| parts.store = store)
        .await;
    writer.bootstrap(CLUSTER).await.unwrap();
    writer.put_stream("a").await;
    let large = append("a", &[&"x".repeat(1_000_000)]);
    let mut session = writer.session().await;
    for _ in 0..150 {
        session.append(large.clone()).await.unwrap();
    }
    writer.stop().await;
}

fn assert_wal_full(refusal: &Refusal) {
    assert_eq!(kind_of(refusal), (Reason::WalFull, Effect::NoEffect, true));
    assert!(refusal.retry_after_ms > 0, "{refusal:?}");
    assert!(
        refusal.message.contains("--max-wal-bytes"),
        "no advice in {refusal:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn budget_below_one_segment_is_freed_by_shipping() {
    let (_machine, mut writer) = Machine::with_stream_a(PURGING, &SMALL_BUDGET).await;
    let large = "x".repeat(250_000);
    // Append three times the budget.
    for _ in 0..36 {
        let taken = async {
            while let Err(refusal) = writer.session().await.append(append("a", &[&large])).await {
                assert!(refusal.retry, "{refusal:?}");
                sleep(Duration::from_millis(refusal.retry_after_ms.into())).await;
            }
        };
        timeout(DEADLINE, taken)
            .await
            .expect("shipping keeps freeing the log");
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn full_log_accepts_only_commands_that_free_space() {
    let machine = Machine::new(PURGING);
    let store = &machine.store;
    let mut writer = machine.bootstrap(&SMALL_BUDGET).await;
    store.fail_at_random(STORE_DOWN, 1);
    writer.put_stream("a").await;
    writer.put_stream("b").await;
    writer
        .put_subscription(subscription("s", 1, &["a"]))
        .await
        .unwrap();
    writer.append("b", &["x"]).await;
    let large = "x".repeat(250_000);
    let mut expected = Vec::new();
    let full = loop {
        assert!(
            expected.len() < 12,
            "the budget of 3 MB holds 12 of 250 kB at most"
        );
        match writer.session().await.append(append("a", &[&large])).await {
            Ok(appended) => expected.push((appended.first_offset.unwrap(), large.clone())),
            Err(refusal) => break refusal,
        }
    };
    assert_wal_full(&full);
    assert_eq!(
        writer.get_info().await.append_refusal,
        "the write-ahead log is full until more records are shipped to the object store"
    );
    assert!(wal_percent(&mut writer).await >= 90);
    assert_wal_full(&writer.init_producer("a", "p", None).await.unwrap_err());
    assert_wal_full(
        &writer
            .put_subscription(subscription("t", 1, &["a"]))
            .await
            .unwrap_err(),
    );
    assert_wal_full(
        &writer
            .try_put(vec![declaration("c")])
            .await
            .remove(0)
            .unwrap_err(),
    );
    let request = pb::GetStreamRequest { stream: "c".into() };
    let missing = refusal(writer.calls.get_stream(request).await.unwrap_err());
    assert_eq!(missing.reason(), Reason::NotFound);

    assert_eq!(writer.values("a", 0).await, expected);
    assert_eq!(writer.trim("b", 1).await, Ok(1));
    assert_eq!(writer.seal_only("a").await, expected.len() as u64);
    writer.delete_stream("b").await;
    assert!(store.faults_injected() > 0, "the store fails");
    writer.stop().await;

    // A restart changes nothing. A larger budget or a working store fixes it.
    let mut writer = machine.start(&SMALL_BUDGET).await;
    assert_wal_full(
        &writer
            .session()
            .await
            .append(append("a", &["x"]))
            .await
            .unwrap_err(),
    );
    assert_eq!(writer.values("a", 0).await, expected);
    writer.stop().await;
    store.clear_faults();
    let mut writer = machine.start(&SMALL_BUDGET).await;
    let taken = async {
        while let Err(refusal) = writer.session().await.append(append("a", &["x"])).await {
            assert_wal_full(&refusal);
            sleep(Duration::from_millis(refusal.retry_after_ms.into())).await;
        }
    };
    timeout(DEADLINE, taken)
        .await
        .expect("the log is free once all is shipped");
    writer.seal("a").await;
    expected.push((expected.len() as u64, "x".to_owned()));
    assert_eq!(writer.values("a", 0).await, expected);
    writer.stop().await;
}

// The metadata fills its share of the memory limit.

fn with_state_share(machine: &Machine, bytes: u64) -> Config {
    let mut config = machine.dir.config(&[]);
    config.memory.state = bytes;
    config
}

#[track_caller]
fn assert_state_full(refusal: &Refusal, refused: &str) {
    assert_throttled(refusal);
    for part in [&format!("so {refused}"), "delete streams", "or more memory"] {
        assert!(refusal.message.contains(part), "{refusal:?} lacks {part:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn full_state_refuses_only_commands_that_grow_it() {
    let machine = Machine::new(&[Shipper]);
    // Two streams, a producer and a subscription leave 323 bytes of the 9,000 for commands.
    let (mut writer, _) = machine
        .bootstrap_with_tenants(with_state_share(&machine, 10_000))
        .await;
    writer.put_stream("a").await;
    writer.put_stream("b").await;
    writer.init_producer("a", "p", None).await.unwrap();
    writer
        .put_subscription(subscription("s", 1, &["a"]))
        .await
        .unwrap();
    wait_for_metric(&writer, "metadata_memory_bytes", 8_677.0).await;
    let readers = |len: usize| {
        let reader = format!("{:x<len$}", "spiffe://td/");
        vec![pb::PutStream {
            permissions: Some(permissions(&[], &[&reader], &[])),
            ..declaration("a")
        }]
    };
    let refusals = [
        writer
            .try_put(vec![declaration("c")])
            .await
            .remove(0)
            .unwrap_err(),
        writer.try_put(readers(276)).await.remove(0).unwrap_err(),
        writer.init_producer("a", "q", None).await.unwrap_err(),
        writer
            .put_subscription(subscription("t", 1, &["a"]))
            .await
            .unwrap_err(),
    ];
    for refusal in &refusals {
        assert_state_full(refusal, "new streams");
    }
    writer.try_put(readers(275)).await.remove(0).unwrap();
    wait_for_metric(&writer, "metadata_memory_bytes", 9_000.0).await;

    writer.ship("a", "appends and chunks use the rest").await;
    assert_eq!(
        writer.init_producer("a", "p", None).await.unwrap().instance,
        2
    );
    writer
        .put_subscription(subscription("s", 2, &["b"]))
        .await
        .unwrap();
    writer.delete_stream("a").await;
    writer.put_stream("c").await;
    writer.stop().await;
}

// The disk has no space for another WAL segment.

/// The admission overhead of an append, in addition to its record bytes.
const ADMITTED_OVERHEAD_BYTES: usize = 512;

/// Whether the disk has space for a spare WAL segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DiskSpace {
    /// Creating a spare segment blocks until the test decides.
    Unknown,
    Enough,
    None,
    /// There is enough space, but queries for the free space block.
    Unresponsive,
}

/// The test's control over the disk space.
#[derive(Clone, Debug)]
struct SpaceControl(Arc<(Mutex<DiskSpace>, Condvar)>);

impl SpaceControl {
    fn new(space: DiskSpace) -> Self {
        Self(Arc::new((Mutex::new(space), Condvar::new())))
    }

    fn set(&self, space: DiskSpace) {
        *self.0.0.lock().unwrap() = space;
        self.0.1.notify_all();
    }

    fn check(&self) -> io::Result<()> {
        let (space, changed) = &*self.0;
        let known = changed.wait_while(space.lock().unwrap(), |space| *space == DiskSpace::Unknown);
        match *known.unwrap() {
            DiskSpace::None => Err(io::ErrorKind::StorageFull.into()),
            DiskSpace::Enough | DiskSpace::Unknown | DiskSpace::Unresponsive => Ok(()),
        }
    }

    /// Blocks while the volume is unresponsive.
    fn wait_until_responsive(&self) {
        let (space, changed) = &*self.0;
        drop(changed.wait_while(space.lock().unwrap(), |space| {
            *space == DiskSpace::Unresponsive
        }));
    }
}

/// A disk that has space for everything except, optionally, another WAL segment.
#[derive(Debug)]
struct LimitedDisk(Arc<dyn Disk>, SpaceControl);

impl Disk for LimitedDisk {
    fn create(&self, path: &str) -> io::Result<Arc<dyn File>> {
        if path.starts_with("wal/spare") {
            self.1.check()?;
        }
        self.0.create(path)
    }

    fn open(&self, path: &str) -> io::Result<Arc<dyn File>> {
        self.0.open(path)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.0.remove(path)
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.0.list(dir)
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        self.0.create_dir(dir)
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.0.sync_dir(dir)
    }

    fn volume(&self) -> io::Result<Volume> {
        self.1.wait_until_responsive();
        let volume = self.0.volume()?;
        let is_full = *self.1.0.0.lock().unwrap() == DiskSpace::None;
        Ok(Volume {
            free_bytes: if is_full { 0 } else { volume.free_bytes },
            ..volume
        })
    }

    fn lock(&self) -> io::Result<Box<dyn Lock>> {
        self.0.lock()
    }
}

/// Simulates an object store on the WAL's disk. While that disk is full, a put succeeds only after
/// the WAL has released its spare segments.
#[derive(Debug)]
struct SameVolume {
    store: Arc<dyn ObjectStore>,
    disk: Arc<dyn Disk>,
    control: SpaceControl,
}

fn spares(disk: &dyn Disk) -> usize {
    let names = disk.list("wal").unwrap_or_default();
    names
        .iter()
        .filter(|name| name.starts_with("spare"))
        .count()
}

impl StoreLayer for SameVolume {
    fn inner(&self) -> &dyn ObjectStore {
        &*self.store
    }

    async fn call<T: Send, F: Future<Output = Result<T, Error>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, Error> {
        let is_put = request.operation == StoreOperation::Put;
        if is_put && self.control.check().is_err() && spares(&*self.disk) > 0 {
            return Err(Error::StorageFull {
                action: "put",
                key: request.key.to_owned(),
            });
        }
        forward().await
    }
}

/// Starts a replica with real threads, which `control` can block.
async fn start(tasks: &'static [Task], dir: &TestDir, control: &SpaceControl) -> Writer {
    let started = dir.try_start_with(tasks, dir.config(&BINARY_SEGMENT_FLAGS), |parts| {
        parts.disk = Arc::new(LimitedDisk(Arc::clone(&parts.disk), control.clone()));
    });
    started.await.expect("the replica starts")
}

/// Appends values of this length, each in a new session, until one is refused. Returns the number
/// of accepted appends.
async fn append_until_refused(writer: &mut Writer, value_bytes: usize) -> u64 {
    let value = "x".repeat(value_bytes);
    for count in 0.. {
        if let Err(refusal) = writer.session().await.append(append("a", &[&value])).await {
            assert_eq!(refusal.reason(), Reason::WalFull, "{refusal:?}");
            return count;
        }
    }
    unreachable!("the disk is finite")
}

#[tokio::test(flavor = "multi_thread")]
async fn log_without_space_for_a_segment_refuses_only_appends() {
    let dir = TestDir::new();
    let control = SpaceControl::new(DiskSpace::Unknown);
    let mut writer = start(&[Shipper], &dir, &control).await;
    writer.bootstrap(CLUSTER).await.unwrap();
    writer.put_stream("a").await;
    writer.put_stream("b").await;
    // The only segment has 16 MiB, of which 1 MiB is reserved for commands.
    let large = append("a", &[&"x".repeat(1_000_000)]);
    let mut session = writer.session().await;
    for _ in 0..20 {
        session.send(large.clone()).await;
    }
    let mut written = 15;
    for _ in 0..written {
        session.response().await.unwrap();
    }
    let waiting = 5 * (large.records.len() + ADMITTED_OVERHEAD_BYTES);
    wait_for_metric(&writer, "in_flight_bytes", waiting as f64).await;
    control.set(DiskSpace::None);
    for reason in [Reason::WalFull]
        .into_iter()
        .chain([Reason::SessionBroken; 4])
    {
        assert_eq!(session.response().await.unwrap_err().reason(), reason);
    }
    written += append_until_refused(&mut writer, 1 << 10).await;

    for starts in 0..3 {
        if starts > 0 {
            writer.stop().await;
            writer = start(&[Shipper], &dir, &control).await;
        }
        assert_eq!(
            writer.values("a", 0).await.len() as u64,
            written,
            "after {starts} starts"
        );
        assert_eq!(writer.seal("a").await.next_offset, written);
        written += append_until_refused(&mut writer, 1).await;
    }
    assert_eq!(writer.trim("a", written).await, Ok(written));
    writer.delete_stream("b").await;
    control.set(DiskSpace::Enough);
    let is_accepted = async || {
        writer
            .session()
            .await
            .append(append("a", &["x"]))
            .await
            .is_ok()
    };
    wait_until("accepting appends again", is_accepted).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn spare_segments_are_released_for_a_chunk() {
    let machine = Machine::new(&[Shipper]);
    let control = SpaceControl::new(DiskSpace::Enough);
    let disk: Arc<dyn Disk> =
        Arc::new(LimitedDisk(Arc::new(machine.disk.clone()), control.clone()));
    let started = machine.start_with(machine.dir.config(&[]), |parts| {
        let store = Arc::clone(&parts.store);
        let control = control.clone();
        parts.store = Arc::new(SameVolume {
            store,
            disk: Arc::clone(&disk),
            control,
        });
        parts.disk = Arc::clone(&disk);
    });
    let mut writer = started.await;
    writer.bootstrap(CLUSTER).await.unwrap();
    writer.put_stream("a").await;
    writer.append("a", &["x"]).await;
    wait_until("creating spare segments", async || spares(&*disk) >= 2).await;
    control.set(DiskSpace::None);
    assert_eq!(writer.seal("a").await.next_offset, 1);
    assert_eq!(spares(&*disk), 0);
    writer.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_volume_delays_neither_info_nor_appends() {
    let dir = TestDir::new();
    let control = SpaceControl::new(DiskSpace::Enough);
    let mut writer = start(&[], &dir, &control).await;
    writer.bootstrap(CLUSTER).await.unwrap();
    writer.put_stream("a").await;
    control.set(DiskSpace::Unresponsive);
    let info = timeout(DEADLINE, writer.admin.get_info(GetInfoRequest {})).await;
    let appended = timeout(DEADLINE, writer.append("a", &["x"])).await;
    // Unblock the volume before asserting, so that a failure does not hang the test.
    control.set(DiskSpace::Enough);
    info.expect("GetInfo responds").unwrap();
    appended.expect("the append is acknowledged");
    writer.stop().await;
}

// The following tests run all tasks, because none of them may block a shutdown.

#[tokio::test(start_paused = true)]
async fn shutdown_drops_entry_blocked_by_full_volume() {
    let (machine, mut writer) = Machine::with_stream_a(Task::ALL, &[]).await;
    writer.append("a", &["x"]).await;
    // Wait until the log has finished its background writes.
    sleep(Duration::from_secs(1)).await;
    machine.disk.copy_on_write();
    machine.disk.set_capacity(Some(0));
    let mut session = writer.session().await;
    session.send(append("a", &["y"])).await;
    let responded = timeout(Duration::from_secs(1), session.response()).await;
    assert!(
        responded.is_err(),
        "the entry should wait for space: {responded:?}"
    );
    writer.stop().await;

    machine.disk.set_capacity(None);
    let mut writer = machine.start(&[]).await;
    assert_eq!(writer.values("a", 0).await, [(0, "x".to_owned())]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_drops_vote_blocked_by_full_volume() {
    let machine = Machine::new(Task::ALL);
    machine.bootstrap(&[]).await.stop().await;
    let disk = &machine.disk;
    let names = disk.list("wal").unwrap();
    for spare in names.iter().filter(|name| name.starts_with("spare")) {
        disk.lose(&format!("wal/{spare}")).unwrap();
    }
    disk.copy_on_write();
    // Startup rewrites the last block without its trailing zeros. The next block does not fit.
    let Volume {
        total_bytes,
        free_bytes,
    } = disk.volume().unwrap();
    disk.set_capacity(Some(total_bytes - free_bytes + 4095));
    let (writer, _served, _tenants) = machine.spawn(machine.dir.config(&[]));
    sleep(Duration::from_secs(1)).await;
    assert!(
        !writer.running.is_finished(),
        "the replica should wait for its vote"
    );
    writer.stop().await;
}
