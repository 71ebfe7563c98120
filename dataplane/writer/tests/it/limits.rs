//! Behavior under overload: limits on bytes in flight, the WAL budget, and a full disk.

use std::io;
use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::{Effect, GetInfoRequest, Reason, Refusal};
use pyramid_storage::object_store::{Condition, Error, FaultRates, Listing, Object, Version};
use pyramid_storage::{ObjectKey, ObjectStore};
use pyramid_writer::config::Config;
use pyramid_writer::log::admission::Limits;
use pyramid_writer::log::disk::{Disk, File, Lock, Volume};
use tokio::time::{sleep, timeout};

use crate::harness::{
    CLUSTER, DEADLINE, Folder, POLL_INTERVAL, PROGRAM_SEGMENTS, Session, Writer, append, read,
    refusal, subscription,
};
use crate::machine::Machine;
use crate::ops::shows;
use crate::rights::{A, rights};

/// Flags for a WAL budget that is smaller than one segment.
const SMALL_BUDGET: [&str; 4] = ["--wal-bytes-max", "3000000", "--segment-bytes", "16777216"];

/// Pipelines appends in successive sessions until one is refused with this text. The only other
/// refusals allowed are those that follow it in the same session.
async fn refused_in_flight(writer: &mut Writer, value: &str, text: &str) -> Refusal {
    let search = async {
        loop {
            let mut session = writer.session().await;
            for _ in 0..50 {
                session.send(append("a", &[value])).await;
            }
            for number in 1..=50 {
                match session.answer().await {
                    Ok(_) => {}
                    Err(refusal) if refusal.message.contains(text) => {
                        for _ in number..50 {
                            let later = session.answer().await.unwrap_err();
                            assert_eq!(later.reason(), Reason::SessionBroken, "{later:?}");
                        }
                        return refusal;
                    }
                    Err(refusal) => panic!("{refusal:?}"),
                }
            }
        }
    };
    timeout(DEADLINE, search).await.expect("an append is refused")
}

fn check_slow_down(refusal: &Refusal) {
    assert_eq!(
        (refusal.reason(), refusal.effect(), refusal.retry),
        (Reason::ResourceExhausted, Effect::NoEffect, true)
    );
    assert!(refusal.retry_after_ms > 0, "{refusal:?}");
}

/// Starts a Writer with these limits on bytes in flight, per process and per stream.
async fn limited(machine: &Machine, flags: &[&str], process: usize, stream: usize) -> Writer {
    let limits = Limits { process_bytes_max: process, stream_bytes_max: stream };
    let config = Config { admission: limits, ..machine.folder.config(flags) };
    let (mut writer, _) = machine.found_for_many(config).await;
    writer.put_stream("a").await;
    writer
}

#[tokio::test(start_paused = true)]
async fn excess_bytes_in_flight_are_refused_then_accepted() {
    for (process, stream, text) in
        [(3_000, 100_000, "the Writer is at"), (100_000, 3_000, "the stream is at")]
    {
        let machine = Machine::new();
        let mut writer = limited(&machine, &[], process, stream).await;
        let refusal = refused_in_flight(&mut writer, &"x".repeat(1_000), text).await;
        check_slow_down(&refusal);
        let next = writer.info("a").await.next_offset;
        // A lone append is accepted even if it exceeds the limit.
        let appended = writer.append("a", &[&"x".repeat(200_000)]).await;
        assert!(appended.first_offset.unwrap() >= next);
        writer.stop().await;
    }
}

/// A pusher reads each of its streams with a separate call.
#[tokio::test(start_paused = true)]
async fn thousands_of_reads_do_not_starve_appends() {
    const PODS: usize = 3;
    const READS: usize = 1_000;
    let machine = Machine::new();
    let (mut writer, tenants) = machine.found_for_many(machine.folder.config(&[])).await;
    let streams: Vec<_> = (0..10).map(|number| format!("s{number}")).collect();
    for stream in &streams {
        writer.put_rights(stream, rights(&[A], &[A], &[])).await;
    }
    let mut pods: Vec<_> = (0..PODS).map(|_| tenants.tenant(A)).collect();
    let mut reads = Vec::new();
    for pod in &mut pods {
        for stream in streams.iter().cycle().take(READS) {
            let request = pb::ReadRequest { follow: true, ..read(stream, 0) };
            let mut items = pod.calls.read(request).await.unwrap().into_inner();
            let first = items.message().await.unwrap().unwrap().item.unwrap();
            assert!(matches!(first, Item::Start(_)), "{first:?} after {} reads", reads.len());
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

async fn wal_percent(writer: &mut Writer) -> u64 {
    let info = writer.admin.get_info(GetInfoRequest {}).await.unwrap().into_inner();
    info.wal_bytes * 100 / info.wal_bytes_max
}

#[tokio::test(start_paused = true)]
async fn filling_log_throttles_before_it_refuses() {
    let machine = Machine::new();
    let flags = ["--wal-bytes-max", "4000000", "--segment-bytes", "16777216"];
    // Two appends fit in the full limit, but only one fits once the limit is throttled.
    let mut writer = limited(&machine, &flags, 12_000, 100_000).await;
    // Block shipping, which would free log space.
    machine.store.fail_at_random(FaultRates { fail_before: 1_000, ..FaultRates::default() }, 1);
    while wal_percent(&mut writer).await < 78 {
        writer.append("a", &[&"x".repeat(100_000)]).await;
    }
    let refusal = refused_in_flight(&mut writer, &"x".repeat(5_000), "filling up").await;
    check_slow_down(&refusal);
    assert!(wal_percent(&mut writer).await < 90);
    assert!(writer.append("a", &["a single append still works"]).await.first_offset.is_some());
    writer.stop().await;
}

fn check_full(refusal: &Refusal) {
    assert_eq!(
        (refusal.reason(), refusal.effect(), refusal.retry),
        (Reason::WalFull, Effect::NoEffect, true)
    );
    assert!(refusal.retry_after_ms > 0, "{refusal:?}");
    assert!(refusal.message.contains("--wal-bytes-max"), "no advice in {refusal:?}");
}

#[tokio::test(start_paused = true)]
async fn budget_below_one_segment_is_freed_by_shipping() {
    let machine = Machine::new();
    let mut writer = machine.found(&SMALL_BUDGET).await;
    writer.put_stream("a").await;
    let large = "x".repeat(250_000);
    // Append three times the budget.
    for _ in 0..36 {
        let taken = async {
            while let Err(refusal) = writer.session().await.append(append("a", &[&large])).await {
                assert!(refusal.retry, "{refusal:?}");
                sleep(Duration::from_millis(refusal.retry_after_ms.into())).await;
            }
        };
        timeout(DEADLINE, taken).await.expect("shipping keeps freeing the log");
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn full_log_accepts_only_commands_that_free_space() {
    let machine = Machine::new();
    let store = &machine.store;
    let mut writer = machine.found(&SMALL_BUDGET).await;
    store.fail_at_random(FaultRates { fail_before: 1_000, ..FaultRates::default() }, 1);
    writer.put_stream("a").await;
    writer.put_stream("b").await;
    writer.put_subscription(subscription("s", 1, &["a"])).await.unwrap();
    writer.append("b", &["x"]).await;
    let large = "x".repeat(250_000);
    let mut expected = Vec::new();
    let full = loop {
        assert!(expected.len() < 12, "the budget of 3 MB holds 12 of 250 kB at most");
        match writer.session().await.append(append("a", &[&large])).await {
            Ok(appended) => expected.push((appended.first_offset.unwrap(), large.clone())),
            Err(refusal) => break refusal,
        }
    };
    check_full(&full);
    assert!(wal_percent(&mut writer).await >= 90);
    check_full(&writer.init_producer("a", "p", None).await.unwrap_err());
    check_full(&writer.put_subscription(subscription("t", 1, &["a"])).await.unwrap_err());
    let cluster_id = CLUSTER.to_vec().into();
    let object = Some(pb::ObjectRef { uid: "u".into(), generation: 1, ..Default::default() });
    let stream = pb::PutStream { object, name: "c".into(), ..Default::default() };
    let request = pb::PutStreamsRequest { cluster_id, streams: vec![stream] };
    match writer.admin.put_streams(request).await.unwrap().into_inner().results.remove(0).result {
        Some(pb::put_stream_result::Result::Refused(refusal)) => check_full(&refusal),
        other => panic!("{other:?}"),
    }
    let request = pb::GetStreamRequest { stream: "c".into(), min_next_offset: None };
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
    check_full(&writer.session().await.append(append("a", &["x"])).await.unwrap_err());
    assert_eq!(writer.values("a", 0).await, expected);
    writer.stop().await;
    store.clear_faults();
    let mut writer = machine.start(&SMALL_BUDGET).await;
    let taken = async {
        while let Err(refusal) = writer.session().await.append(append("a", &["x"])).await {
            check_full(&refusal);
            sleep(Duration::from_millis(refusal.retry_after_ms.into())).await;
        }
    };
    timeout(DEADLINE, taken).await.expect("the log is free once all is shipped");
    writer.seal("a").await;
    expected.push((expected.len() as u64, "x".to_owned()));
    assert_eq!(writer.values("a", 0).await, expected);
    writer.stop().await;
}

// The disk has no space for another WAL segment.

/// The admission overhead of an append, in addition to its record bytes.
const ADMITTED_OVERHEAD_BYTES: usize = 512;

/// Whether the disk has space for a spare WAL segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Room {
    /// Creating a spare segment blocks until the test decides.
    Unknown,
    Enough,
    None,
    /// There is enough space, but queries for the free space block.
    Silent,
}

/// The test's control over the disk space.
#[derive(Clone, Debug)]
struct Ahead(Arc<(Mutex<Room>, Condvar)>);

impl Ahead {
    fn new(room: Room) -> Self {
        Self(Arc::new((Mutex::new(room), Condvar::new())))
    }

    fn is(&self, room: Room) {
        *self.0.0.lock().unwrap() = room;
        self.0.1.notify_all();
    }

    fn check(&self) -> io::Result<()> {
        let (room, changed) = &*self.0;
        let known = changed.wait_while(room.lock().unwrap(), |room| *room == Room::Unknown);
        match *known.unwrap() {
            Room::None => Err(io::ErrorKind::StorageFull.into()),
            Room::Enough | Room::Unknown | Room::Silent => Ok(()),
        }
    }

    /// Blocks while the volume is unresponsive.
    fn answer(&self) {
        let (room, changed) = &*self.0;
        drop(changed.wait_while(room.lock().unwrap(), |room| *room == Room::Silent));
    }
}

/// A disk that has space for everything except, optionally, another WAL segment.
#[derive(Debug)]
struct Narrow(Arc<dyn Disk>, Ahead);

impl Disk for Narrow {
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
        self.1.answer();
        let volume = self.0.volume()?;
        let is_full = *self.1.0.0.lock().unwrap() == Room::None;
        Ok(Volume { free_bytes: if is_full { 0 } else { volume.free_bytes }, ..volume })
    }

    fn lock(&self) -> io::Result<Box<dyn Lock>> {
        self.0.lock()
    }
}

/// An object store on the disk of the log. While that is full, there is room for an object once the log has no
/// spare files.
#[derive(Debug)]
struct SameVolume {
    store: Arc<dyn ObjectStore>,
    disk: Arc<dyn Disk>,
    ahead: Ahead,
}

fn spares(disk: &dyn Disk) -> usize {
    let names = disk.list("wal").unwrap_or_default();
    names.iter().filter(|name| name.starts_with("spare")).count()
}

#[async_trait::async_trait]
impl ObjectStore for SameVolume {
    async fn put(
        &self,
        key: &ObjectKey,
        bytes: Bytes,
        condition: Condition,
    ) -> Result<Version, Error> {
        if self.ahead.check().is_err() && spares(&*self.disk) > 0 {
            return Err(Error::StorageFull { action: "put", key: key.to_string() });
        }
        self.store.put(key, bytes, condition).await
    }

    async fn get(&self, key: &ObjectKey, range: Range<u64>) -> Result<Object, Error> {
        self.store.get(key, range).await
    }

    async fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> Result<Listing, Error> {
        self.store.list(prefix, after).await
    }

    async fn delete(&self, key: &ObjectKey) -> Result<(), Error> {
        self.store.delete(key).await
    }

    async fn locate(
        &self,
        key: &ObjectKey,
        range: Range<u64>,
        life: Duration,
    ) -> Result<String, Error> {
        self.store.locate(key, range, life).await
    }
}

async fn start(folder: &Folder, ahead: &Ahead) -> Writer {
    let started = folder.try_start_with(folder.config(&PROGRAM_SEGMENTS), |parts| {
        parts.disk = Arc::new(Narrow(Arc::clone(&parts.disk), ahead.clone()));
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
    let (folder, ahead) = (Folder::new(), Ahead::new(Room::Unknown));
    let mut writer = start(&folder, &ahead).await;
    writer.bootstrap(CLUSTER).await.unwrap();
    writer.put_stream("a").await;
    // The only segment has 16 MiB, of which 1 MiB is reserved for commands.
    let large = append("a", &[&"x".repeat(1_000_000)]);
    let mut session = writer.session().await;
    for _ in 0..20 {
        session.send(large.clone()).await;
    }
    let mut written = 15;
    for _ in 0..written {
        session.answer().await.unwrap();
    }
    let waiting = 5 * (large.records.len() + ADMITTED_OVERHEAD_BYTES);
    shows(&writer, "in_flight_bytes", waiting as f64).await;
    ahead.is(Room::None);
    for reason in [Reason::WalFull].into_iter().chain([Reason::SessionBroken; 4]) {
        assert_eq!(session.answer().await.unwrap_err().reason(), reason);
    }
    written += append_until_refused(&mut writer, 1 << 10).await;

    for starts in 0..3 {
        if starts > 0 {
            writer.stop().await;
            writer = start(&folder, &ahead).await;
        }
        assert_eq!(writer.values("a", 0).await.len() as u64, written, "after {starts} starts");
        assert_eq!(writer.seal("a").await.next_offset, written);
        written += append_until_refused(&mut writer, 1).await;
    }
    ahead.is(Room::Enough);
    let goes_on = async {
        while writer.session().await.append(append("a", &["x"])).await.is_err() {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(DEADLINE, goes_on).await.expect("appends are accepted again");
    writer.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn spare_segments_are_released_for_a_chunk() {
    let (folder, ahead) = (Folder::new(), Ahead::new(Room::Enough));
    let mut disk = None;
    let started = folder.try_start_with(folder.config(&[]), |parts| {
        let narrow: Arc<dyn Disk> = Arc::new(Narrow(Arc::clone(&parts.disk), ahead.clone()));
        let (store, ahead) = (Arc::clone(&parts.store), ahead.clone());
        parts.store = Arc::new(SameVolume { store, disk: Arc::clone(&narrow), ahead });
        parts.disk = Arc::clone(&narrow);
        disk = Some(narrow);
    });
    let mut writer = started.await.expect("the replica starts");
    let disk = disk.expect("the replica has a disk");
    writer.bootstrap(CLUSTER).await.unwrap();
    writer.put_stream("a").await;
    writer.append("a", &["x"]).await;
    let made = async {
        while spares(&*disk) < 2 {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(DEADLINE, made).await.expect("the log has spare files");
    ahead.is(Room::None);
    assert_eq!(writer.seal("a").await.next_offset, 1);
    assert_eq!(spares(&*disk), 0);
    writer.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_volume_delays_neither_info_nor_appends() {
    let (folder, ahead) = (Folder::new(), Ahead::new(Room::Enough));
    let mut writer = start(&folder, &ahead).await;
    writer.bootstrap(CLUSTER).await.unwrap();
    writer.put_stream("a").await;
    ahead.is(Room::Silent);
    let info = timeout(DEADLINE, writer.admin.get_info(GetInfoRequest {})).await;
    let appended = timeout(DEADLINE, writer.append("a", &["x"])).await;
    // Unblock the volume before asserting, so that a failure does not hang the test.
    ahead.is(Room::Enough);
    let info = info.expect("GetInfo responds").unwrap().into_inner();
    assert!(info.free_disk_bytes > 0);
    appended.expect("the append is acknowledged");
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_drops_entry_blocked_by_full_volume() {
    let machine = Machine::new();
    let mut writer = machine.found(&[]).await;
    writer.put_stream("a").await;
    writer.append("a", &["x"]).await;
    // Wait until the log has finished its background writes.
    sleep(Duration::from_secs(1)).await;
    machine.disk.copy_on_write();
    machine.disk.set_capacity(Some(0));
    let mut session = writer.session().await;
    session.send(append("a", &["y"])).await;
    let answered = timeout(Duration::from_secs(1), session.answer()).await;
    assert!(answered.is_err(), "the entry should wait for space: {answered:?}");
    writer.stop().await;

    machine.disk.set_capacity(None);
    let mut writer = machine.start(&[]).await;
    assert_eq!(writer.values("a", 0).await, [(0, "x".to_owned())]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_drops_vote_blocked_by_full_volume() {
    let machine = Machine::new();
    machine.found(&[]).await.stop().await;
    let disk = &machine.disk;
    let names = disk.list("wal").unwrap();
    for spare in names.iter().filter(|name| name.starts_with("spare")) {
        disk.lose(&format!("wal/{spare}")).unwrap();
    }
    disk.copy_on_write();
    // Startup rewrites the last block without its trailing zeros. The next block does not fit.
    let Volume { total_bytes, free_bytes } = disk.volume().unwrap();
    disk.set_capacity(Some(total_bytes - free_bytes + 4095));
    let (writer, _served, _tenants) = machine.spawn(machine.folder.config(&[]));
    sleep(Duration::from_secs(1)).await;
    assert!(!writer.running.is_finished(), "the replica should wait for its vote");
    writer.stop().await;
}
