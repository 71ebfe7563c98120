//! Tests that a client does not return to a Writer that a recovery has replaced.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use pyramid_client::{AppendSession, Client, append, connection};
use pyramid_protocol::pb::v1::{Effect, GetStreamRequest, Reason};
use pyramid_runtime::net::{BoxIo, Connect};
use pyramid_writer::task::Task::Archiver;

use super::{TAKE_OVER, archived, recover, with_copy_of_store};
use crate::harness::{append, wait_until};
use crate::machine::Machine;

/// Addresses that can be pointed to any Writer, like DNS names.
#[derive(Default)]
struct Names(Mutex<BTreeMap<String, Arc<dyn Connect>>>);

impl Names {
    fn point(&self, address: &str, target: Arc<dyn Connect>) {
        self.0.lock().insert(address.to_owned(), target);
    }
}

#[tonic::async_trait]
impl Connect for Names {
    async fn connect(&self, address: &str) -> io::Result<BoxIo> {
        let target = self.0.lock().get(address).cloned();
        let target = target.ok_or(io::ErrorKind::ConnectionRefused)?;
        target.connect(address).await
    }
}

#[tokio::test(start_paused = true)]
async fn client_leaves_a_replaced_writer_and_never_returns() {
    let east = Machine::new(&[Archiver]);
    let (mut old, to_old) = east.bootstrap_with_tenants(east.dir.config(&[])).await;
    old.put_stream("a").await;
    archived(&old, &east.store).await;
    let mut west = with_copy_of_store(&east);
    recover(&west, TAKE_OVER).await.unwrap();
    let (new, to_new) = west.try_start(west.dir.config(&[])).await.unwrap();
    let epoch = new.get_info().await.epoch;

    let names = Arc::new(Names::default());
    names.point("east:1", to_old.writer_connector());
    let client = Client::new(connection::Options {
        connect: Arc::clone(&names) as _,
        ..connection::Options::tcp(vec!["east:1".to_owned(), "west:1".to_owned()])
    });
    let client = client.unwrap();
    let session = AppendSession::new(client.clone(), append::Options::default());
    let send = async || session.append(append("a", &["x"])).await.await;
    let get = async || {
        let stream = "a".to_owned();
        client.get_stream(GetStreamRequest { stream }).await
    };
    assert_eq!(send().await.unwrap().epoch, 0);

    // The session is still open, and the old Writer still leads.
    names.point("west:1", to_new.writer_connector());
    wait_until("a probe of the new Writer", async || {
        get().await.is_ok_and(|it| it.epoch == epoch)
    })
    .await;
    assert_eq!(send().await.unwrap().epoch, epoch);

    names.point("west:1", to_old.writer_connector());
    west.kill(new).await;
    let refusal = get().await.unwrap_err().into_refusal();
    assert!(refusal.message.contains("replaced by epoch"), "{refusal:?}");
    let refusal = send().await.unwrap_err();
    assert_eq!(
        (refusal.reason(), refusal.effect()),
        (Reason::Unavailable, Effect::NoEffect)
    );
    assert_eq!(old.info("a").await.next_offset, 1);
    old.stop().await;
}
