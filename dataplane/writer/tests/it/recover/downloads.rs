//! Tests that a recovery downloads each archive object at most twice, also beside a running Writer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::pb::v1::GetStreamRequest;
use pyramid_storage::object_store::{Error, StoreLayer, StoreOperation, StoreRequest};
use pyramid_storage::{MemoryStore, ObjectStore};
use pyramid_writer::recover::{Loss, Options, RecoveryReport};
use pyramid_writer::task::Task::{self, Archiver, Shipper};
use tokio::time::sleep;

use super::drain::drain;
use super::losses::damage;
use super::uploads::record;
use super::{
    ALLOW_LOSS, FROM_CHUNKS, TAKE_OVER, all_chunks, archive, archived, assert_serves, copy_objects,
    open, recover_from, replacement_machine, run, stream, with_copy_of_store,
};
use crate::harness::append;
use crate::machine::Machine;
use crate::ops::scrape;
use crate::store::names;

/// Counts the downloads of each archive object, and the requests that find epochs.
#[derive(Debug)]
struct CountingStore {
    store: Arc<MemoryStore>,
    latency: Duration,
    gets: Mutex<BTreeMap<String, u32>>,
    /// The number of listings and of reads of owner files.
    lookups: Mutex<u32>,
}

impl CountingStore {
    fn new(machine: &Machine, latency: Duration) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(&machine.store),
            latency,
            gets: Mutex::default(),
            lookups: Mutex::default(),
        })
    }

    fn gets_max(&self) -> u32 {
        self.gets.lock().values().copied().max().unwrap_or(0)
    }
}

impl StoreLayer for CountingStore {
    fn inner(&self) -> &dyn ObjectStore {
        &*self.store
    }

    async fn call<T: Send, F: Future<Output = Result<T, Error>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, Error> {
        sleep(self.latency).await;
        let is_lookup = request.operation == StoreOperation::List || request.key.ends_with(".json");
        *self.lookups.lock() += u32::from(is_lookup);
        let response = forward().await?;
        if request.operation == StoreOperation::Get && request.key.ends_with(".pya") {
            *self.gets.lock().entry(request.key.to_owned()).or_default() += 1;
        }
        Ok(response)
    }
}

async fn recover_in_two_passes(machine: &Machine, options: Options) -> RecoveryReport {
    let store = CountingStore::new(machine, Duration::ZERO);
    let report = recover_from(machine, Arc::clone(&store) as _, options).await;
    assert!(store.gets_max() <= 2, "{:#?}", store.gets.lock());
    report.unwrap()
}

/// Returns a killed Writer whose stream `a` has 8 records, which are 30 s apart. Each has an
/// archive object with unshipped records of 20 other streams, which together overflow the buffer.
/// The archive has the records of the first chunk, but omits the last one of the second.
async fn killed_with_many_streams() -> Machine {
    let (mut machine, mut writer) = Machine::with_stream_a(&[Archiver, Shipper], &[]).await;
    let others: Vec<_> = (0..20).map(|number| format!("s{number}")).collect();
    writer.put_streams(&others).await;
    for number in 0..8 {
        sleep(Duration::from_secs(30)).await;
        // This starts an archive interval, which then has all of the following.
        writer.append("s0", &["x"]).await;
        archived(&writer, &machine.store).await;
        if number == 2 {
            writer.seal("a").await;
        }
        writer.append("a", &["x"]).await;
        if number == 4 {
            writer.seal("a").await;
        }
        for name in &others {
            writer.append(name, &[&record(number)]).await;
        }
        archived(&writer, &machine.store).await;
    }
    machine.kill(writer).await;
    machine
}

fn next_offset(report: &RecoveryReport) -> u64 {
    stream(report, "a").next_offset.get()
}

#[tokio::test(start_paused = true)]
async fn no_archive_object_is_downloaded_three_times() {
    let lost = killed_with_many_streams().await;
    let chunks = all_chunks(&lost.store);
    let objects = archive(&lost.store);
    let of_record = |offset: usize| &objects[objects.len() - 15 + 2 * offset];
    let from_chunks = Options {
        allow_loss: true,
        ..FROM_CHUNKS
    };
    for (missing, options, next, rebuilt) in [
        (vec![], TAKE_OVER, 8, 0),
        (vec![of_record(6)], TAKE_OVER, 6, 0),
        (vec![of_record(1)], ALLOW_LOSS, 1, 0),
        (vec![&chunks[0]], TAKE_OVER, 8, 1),
        (vec![&chunks[1]], ALLOW_LOSS, 4, 0),
        (vec![&chunks[0], &chunks[1], of_record(6)], ALLOW_LOSS, 4, 1),
        (vec![], from_chunks, 5, 0),
    ] {
        let machine = with_copy_of_store(&lost);
        missing.iter().for_each(|key| machine.store.lose(key));
        let report = recover_in_two_passes(&machine, options).await;
        assert_eq!(next_offset(&report), next, "{missing:?}");
        assert_eq!(report.rebuilt_objects.len(), rebuilt, "{missing:?}");
        // The next recovery reports what this one has left out.
        copy_objects(&lost.store, &machine.store);
        let report = recover_in_two_passes(&replacement_machine(&machine), TAKE_OVER).await;
        assert_eq!(next_offset(&report), next, "{missing:?}");
    }

    let machine = with_copy_of_store(&lost);
    damage(&machine, of_record(6), -1);
    let report = recover_in_two_passes(&machine, ALLOW_LOSS).await;
    assert!(matches!(report.losses[0], Loss::Unusable(_)), "{report:?}");
}

#[tokio::test(start_paused = true)]
async fn objects_that_arrive_during_a_recovery_are_used() {
    let lost = killed_with_many_streams().await;
    let machine = with_copy_of_store(&lost);
    let objects = archive(&lost.store);
    machine.store.lose(&objects[3]);
    machine.store.lose(&all_chunks(&lost.store)[1]);
    let store = CountingStore::new(&machine, Duration::ZERO);
    let recovery = open(&machine, Arc::clone(&store) as _, ALLOW_LOSS)
        .await
        .unwrap();
    assert!(next_offset(recovery.report()) <= 2);
    assert_eq!(store.gets_max(), 1);
    copy_objects(&lost.store, &machine.store);
    assert_eq!(run(&machine, recovery).await.unwrap().losses, []);
    assert_eq!(store.gets_max(), 2);
    assert_serves(&machine, &["x"; 8]).await;
}

#[tokio::test(start_paused = true)]
async fn wait_for_a_drain_downloads_only_what_arrives() {
    let lost = killed_with_many_streams().await;
    let mut writer = lost.start(&[]).await;
    let options = drain(&mut writer).await;
    writer.stop().await;
    let mut objects = lost.store.objects();
    // The chunks and the owner file arrive after the archive, and then before it.
    for _ in 0..2 {
        let mut machine = replacement_machine(&lost);
        machine.store = Arc::default();
        let replication = async {
            for (key, bytes) in &objects {
                sleep(Duration::from_secs(3)).await;
                machine.store.tamper(key, bytes.clone());
            }
        };
        let recovering = Box::pin(recover_in_two_passes(&machine, options));
        let (report, ()) = tokio::join!(recovering, replication);
        assert_eq!(next_offset(&report), 8);
        objects.reverse();
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_beside_a_busy_writer_keeps_all_that_is_confirmed() {
    for latency_ms in [1, 20, 70, 200] {
        let flags = [
            "--chunk-age",
            "1s",
            "--chunk-url-lifetime",
            "1s",
            "--recovery-window",
            "5s",
        ];
        let (machine, mut writer) = Machine::with_stream_a(Task::ALL, &flags).await;
        let mut count = 0;
        let is_pruned = || {
            let oldest = archive(&machine.store).into_iter().next();
            oldest.is_some_and(|key| names().parse_archive(&key).unwrap().first > 0)
        };
        while !is_pruned() || scrape(&writer).await.get("chunks_merged_total") <= Some(&0.0) {
            assert!(count < 500, "the Writer neither merges nor prunes");
            writer.ship("a", "x").await;
            count += 1;
            sleep(Duration::from_millis(500)).await;
        }
        let mut confirmed = 0;
        let load = async {
            let request = GetStreamRequest {
                stream: "a".to_owned(),
            };
            while let Ok(info) = writer.calls.get_stream(request.clone()).await {
                confirmed = confirmed.max(info.into_inner().archived_offset.unwrap_or(0));
                let appends = tokio_stream::once(append("a", &["x"]));
                if let Ok(responses) = writer.calls.append(appends).await {
                    drop(responses.into_inner().message().await);
                }
                sleep(Duration::from_millis(100)).await;
            }
        };
        let next = replacement_machine(&machine);
        let store = CountingStore::new(&machine, Duration::from_millis(latency_ms));
        let recovering = async {
            let recovery = open(&next, Arc::clone(&store) as _, TAKE_OVER)
                .await
                .unwrap();
            // The Writer prunes all that was read so far.
            sleep(Duration::from_secs(20)).await;
            run(&next, recovery).await.unwrap()
        };
        let (report, ()) = tokio::join!(Box::pin(recovering), load);
        assert!(
            count < confirmed && confirmed <= next_offset(&report),
            "{confirmed}: {report:?}"
        );
        assert!(store.gets_max() <= 2, "{:#?}", store.gets.lock());
        let len = usize::try_from(next_offset(&report)).unwrap();
        assert_serves(&next, &vec!["x"; len]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn epochs_without_objects_add_no_requests() {
    let (mut machine, mut writer) = Machine::with_stream_a(&[Archiver], &[]).await;
    archived(&writer, &machine.store).await;
    let mut lookups = Vec::new();
    for _ in 0..4 {
        machine.kill(writer).await;
        machine = replacement_machine(&machine);
        let store = CountingStore::new(&machine, Duration::ZERO);
        let recovered = recover_from(&machine, Arc::clone(&store) as _, TAKE_OVER).await;
        recovered.unwrap();
        lookups.push(*store.lookups.lock());
        writer = machine.start(&[]).await;
        writer.put_stream("a").await;
        archived(&writer, &machine.store).await;
        let epoch = writer.get_info().await.epoch;
        for (key, _) in machine.store.objects() {
            let of_archive = names().parse_archive(&key).map(|it| it.epoch);
            let of_snapshot = names().parse_snapshot(&key).map(|it| it.epoch);
            if of_archive.or(of_snapshot).is_some_and(|it| it < epoch) {
                machine.store.lose(&key);
            }
        }
    }
    assert_eq!(lookups[1..], [lookups[1]; 3]);
    writer.stop().await;
}
