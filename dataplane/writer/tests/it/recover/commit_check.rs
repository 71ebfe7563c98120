//! Tests of the read of the owner file that chunks share between their upload and their commit.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::pb::v1 as pb;
use pyramid_storage::object_store::{Error, StoreLayer, StoreRequest};
use pyramid_storage::{MemoryStore, ObjectStore};
use pyramid_writer::task::Task::Shipper;
use tokio::time::{Instant, sleep};

use super::fence;
use crate::harness::{CLUSTER, POLL_INTERVAL, Writer};
use crate::machine::Machine;

/// A store that reads the owner file at once, but responds late.
#[derive(Debug)]
struct LateResponses {
    store: Arc<MemoryStore>,
    delay: Mutex<Duration>,
}

impl StoreLayer for LateResponses {
    fn inner(&self) -> &dyn ObjectStore {
        &*self.store
    }

    async fn call<T: Send, F: Future<Output = Result<T, Error>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, Error> {
        let delay = *self.delay.lock();
        let response = forward().await;
        if request.key.ends_with(".json") {
            sleep(delay).await;
        }
        response
    }
}

/// Returns a Writer whose streams `a` and `b` have one chunk each. A second one of `a` is stored, and
/// gets the response to its read in 4 s.
async fn with_pending_read() -> (Machine, Writer, Arc<LateResponses>) {
    let machine = Machine::new(&[Shipper]);
    let store = LateResponses {
        store: Arc::clone(&machine.store),
        delay: Mutex::default(),
    };
    let store = Arc::new(store);
    let config = machine.dir.config(&[]);
    let of_replica = Arc::clone(&store);
    let mut writer = machine
        .start_with(config, |parts| parts.store = of_replica)
        .await;
    writer.bootstrap(CLUSTER).await.unwrap();
    for stream in ["a", "b"] {
        writer.put_stream(stream).await;
        writer.ship(stream, "0").await;
    }
    *store.delay.lock() = Duration::from_secs(5);
    writer.append("a", &["1"]).await;
    writer.seal_only("a").await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(writer.info("a").await.shipped_offset, 1);
    (machine, writer, store)
}

#[tokio::test(start_paused = true)]
async fn read_from_before_an_upload_does_not_allow_its_commit() {
    let (machine, mut writer, _) = with_pending_read().await;
    fence(&machine.store).await;
    writer.append("b", &["1"]).await;
    writer.seal_only("b").await;
    // This chunk was stored before the fence, so the recovery finds it.
    writer.wait_until_shipped("a").await;
    let request = pb::GetStreamRequest {
        stream: "b".to_owned(),
    };
    while let Ok(info) = writer.calls.get_stream(request.clone()).await {
        assert_eq!(info.into_inner().shipped_offset, 1);
        sleep(POLL_INTERVAL).await;
    }
    assert_eq!(writer.wait_for_exit().await.unwrap_err().exit_code(), 85);
}

#[tokio::test(start_paused = true)]
async fn hanging_read_holds_up_no_commit_after_a_later_one() {
    let (_machine, mut writer, store) = with_pending_read().await;
    *store.delay.lock() = Duration::ZERO;
    let started = Instant::now();
    writer.ship("b", "1").await;
    writer.wait_until_shipped("a").await;
    assert!(
        started.elapsed() < Duration::from_secs(1),
        "{:?}",
        started.elapsed()
    );
    writer.stop().await;
}
