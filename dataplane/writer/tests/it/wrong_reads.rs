//! Tests of an object store whose responses are wrong although its objects are intact.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::read_request::Start;
use pyramid_storage::object_store::{Error, Fault, StoreLayer, StoreOperation, StoreRequest};
use pyramid_storage::{MemoryStore, ObjectStore};
use pyramid_writer::task::Task::{Archiver, Cleaner, Shipper};
use tokio::time::sleep;

use crate::harness::{Writer, read, values};
use crate::history::{chunk, records, recover, without_log};
use crate::machine::Machine;

#[derive(Debug)]
struct WrongReadStore {
    store: Arc<MemoryStore>,
    /// The faults of the next reads of each object.
    faults: Mutex<BTreeMap<String, Vec<Fault>>>,
}

impl WrongReadStore {
    /// Makes the next three reads of each object with this suffix wrong.
    fn fail_reads(&self, suffix: &str) {
        for (key, bytes) in self.store.objects() {
            if key.as_str().ends_with(suffix) {
                let bit = 8 * bytes.len() as u64 - 1;
                let faults = vec![
                    Fault::TruncateBody { len: 0 },
                    Fault::FlipBit { bit },
                    Fault::NotFound,
                ];
                self.faults.lock().insert(key.to_string(), faults);
            }
        }
    }
}

impl StoreLayer for WrongReadStore {
    fn inner(&self) -> &dyn ObjectStore {
        &*self.store
    }

    async fn call<T: Send, F: Future<Output = Result<T, Error>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, Error> {
        if request.operation == StoreOperation::Get {
            let fault = self.faults.lock().get_mut(request.key).and_then(Vec::pop);
            if let Some(fault) = fault {
                self.store.fail_next(StoreOperation::Get, fault);
            }
        }
        forward().await
    }
}

async fn restart(machine: &Machine, writer: Writer) -> (Writer, Arc<WrongReadStore>) {
    writer.stop().await;
    let store = Arc::new(WrongReadStore {
        store: Arc::clone(&machine.store),
        faults: Mutex::default(),
    });
    let config = machine.dir.config(&[]);
    let writer = machine
        .start_with(config, |it| it.store = Arc::clone(&store) as _)
        .await;
    (writer, store)
}

/// Loses the last chunk of `a`, which has the record at `offset`, and expects its repair.
async fn assert_rebuilds(machine: &Machine, writer: &mut Writer, offset: u64) {
    machine.store.lose(&chunk(&machine.store, offset).0);
    assert_eq!(writer.values("a", offset).await, []);
    sleep(Duration::from_secs(5)).await;
    let expected = records(offset..offset + 1);
    assert_eq!(writer.values("a", offset).await, expected);
}

#[tokio::test(start_paused = true)]
async fn wrong_reads_of_a_chunk_do_not_end_a_read() {
    let (machine, writer) = Machine::with_stream_a(&[Shipper], &[]).await;
    let (mut writer, store) = restart(&machine, writer).await;
    writer.ship("a", "0").await;
    writer.ship("a", "1").await;
    for start in [Start::Offset(0), Start::TimeMs(1_000_000_000_000)] {
        store.fail_reads(".chunk");
        let request = pb::ReadRequest {
            start: Some(start),
            ..read("a", 0)
        };
        let items = writer.read(request).await;
        let found: Vec<_> = items.iter().flat_map(values).collect();
        assert_eq!(found, records(0..2), "{items:?}");
    }
    assert_eq!(machine.store.faults_injected(), 12);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn wrong_reads_of_the_archive_do_not_stop_a_rebuild() {
    let (mut machine, mut writer) =
        Machine::with_stream_a(&[Archiver, Shipper, Cleaner], &[]).await;
    writer.append("a", &["0"]).await;
    // The archive omits only the records that are shipped within its interval.
    sleep(Duration::from_secs(5)).await;
    writer.seal("a").await;
    writer.stop().await;
    let writer = recover(&mut machine, false).await;
    let (mut writer, store) = restart(&machine, writer).await;
    store.fail_reads(".pya");
    assert_rebuilds(&machine, &mut writer, 0).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn wrong_reads_of_a_snapshot_do_not_stop_a_rebuild() {
    let mut machine = Machine::new(&[Shipper, Cleaner]);
    let writer = without_log(&mut machine, &[]).await;
    let (mut writer, store) = restart(&machine, writer).await;
    writer.ship("a", "10").await;
    store.fail_reads(".pys");
    assert_rebuilds(&machine, &mut writer, 10).await;
    writer.stop().await;
}
