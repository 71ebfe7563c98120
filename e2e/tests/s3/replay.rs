//! A pusher replays history from the object store, and the Writer sends only chunk locations.
//!
//! The setup matches a cluster: mutual TLS on all connections, permissions, and a store whose
//! certificate comes from a private CA.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use pyramid_client::AppendSession;
use pyramid_client::append::Options;
use pyramid_e2e::counting_proxy::CountingProxy;
use pyramid_e2e::process::{ProcessSpec, free_port, log_line, program, wait_until};
use pyramid_protocol::Batch;
use pyramid_protocol::net::{TcpAccept, incoming, server};
use pyramid_protocol::pb::v1::consumer_server::{Consumer, ConsumerServer};
use pyramid_protocol::pb::v1::push_response::Answer;
use pyramid_protocol::pb::v1::{
    self as pb, Accepted, Position, PushRequest, PushResponse, WrongOffset,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::world::{Bucket, CLUSTER_ID, DEADLINE, TestEnv, append, object_ref};

/// The default size of the replayed values, which [`BYTES_VARIABLE`] overrides.
const HISTORY_BYTES: usize = 128 << 20;

const BYTES_VARIABLE: &str = "PYRAMID_REPLAY_BYTES";

const RECORD_BYTES: usize = 64 << 10;
const RECORDS_PER_APPEND: usize = 16;

/// The records that are shipped before more are appended: 32 MiB.
const RECORDS_PER_PART: usize = 512;

/// The Writer's maximum traffic during the replay, per mille of the history. It covers the
/// handshakes and one location per 8 MiB chunk.
const WRITER_TRAFFIC_PER_MILLE_MAX: u64 = 1;

/// The size of the random pool for values. No append, which is compressed on its own, contains the
/// same part twice.
const NOISE_BYTES: usize = 4 << 20;

/// Returns the number of records to replay.
fn records_to_replay() -> usize {
    let bytes = std::env::var_os(BYTES_VARIABLE).map_or(HISTORY_BYTES, |text| {
        let bytes = text.to_str().and_then(|text| text.parse().ok());
        bytes.unwrap_or_else(|| panic!("{BYTES_VARIABLE}={text:?} is not a number"))
    });
    let parts = bytes / (RECORDS_PER_PART * RECORD_BYTES);
    assert!(parts > 0, "{BYTES_VARIABLE}={bytes} is less than 32 MiB");
    parts * RECORDS_PER_PART
}

/// Builds an incompressible value from the record number and noise.
fn value(noise: &[u8], number: usize) -> Vec<u8> {
    let start = number * RECORD_BYTES % NOISE_BYTES;
    let mut value = number.to_le_bytes().to_vec();
    value.extend(&noise[start..start + RECORD_BYTES - value.len()]);
    value
}

/// A consumer that verifies that each record arrives once and in order.
#[derive(Default)]
struct VerifyingConsumer {
    noise: Vec<u8>,
    stored: Mutex<(Option<Position>, usize)>,
}

impl VerifyingConsumer {
    fn records(&self) -> usize {
        self.stored.lock().1
    }

    fn handle_push(&self, push: PushRequest) -> anyhow::Result<Answer> {
        let mut stored = self.stored.lock();
        let (position, next) = &mut *stored;
        if *position != push.base {
            return Ok(Answer::WrongOffset(WrongOffset { stored: *position }));
        }
        for batch in push.batches {
            let batch = Batch::decode(batch)?;
            batch.verify()?;
            for record in batch.iter() {
                let (offset, record) = record?;
                anyhow::ensure!(offset.get() == u64::try_from(*next)?, "{offset} after {next}");
                anyhow::ensure!(
                    record.value == value(&self.noise, *next),
                    "record {offset} is corrupt"
                );
                *next += 1;
            }
        }
        *position = push.next;
        Ok(Answer::Accepted(Accepted { next: push.next }))
    }
}

#[tonic::async_trait]
impl Consumer for VerifyingConsumer {
    async fn push(&self, request: Request<PushRequest>) -> Result<Response<PushResponse>, Status> {
        match self.handle_push(request.into_inner()) {
            Ok(response) => Ok(Response::new(PushResponse { answer: Some(response) })),
            Err(error) => {
                log_line(&format!("the application received an invalid push: {error:#}"));
                Err(Status::internal(error.to_string()))
            }
        }
    }
}

/// Appends and ships the history part by part.
async fn write_history(world: &TestEnv, noise: &[u8], record_count: usize) {
    world.put_stream("history", 8 << 20).await.unwrap();
    let options = Options { in_flight_max: 16, timeout: DEADLINE, ..Options::default() };
    let session = AppendSession::new(world.client().unwrap(), options);
    for part in (0..record_count).step_by(RECORDS_PER_PART) {
        let mut pending = FuturesUnordered::new();
        for first in (part..part + RECORDS_PER_PART).step_by(RECORDS_PER_APPEND) {
            let values: Vec<_> =
                (first..first + RECORDS_PER_APPEND).map(|number| value(noise, number)).collect();
            pending.push(session.append(append("history", &values)).await);
            while let Some(Some(response)) = futures::FutureExt::now_or_never(pending.next()) {
                response.unwrap();
            }
        }
        while let Some(response) = pending.next().await {
            response.unwrap();
        }
        world.seal("history").await.unwrap();
        let info = world.wait_until_shipped("history").await.unwrap();
        assert_eq!(info.next_offset, u64::try_from(part + RECORDS_PER_PART).unwrap());
    }
}

/// Subscribes the pusher's identity to the history.
async fn subscribe(world: &TestEnv, pusher: String) {
    let subscription = pb::PutSubscription {
        object: Some(object_ref("replay")),
        name: "replay".to_owned(),
        streams: vec!["history".to_owned()],
        start_from: pb::StartFrom::Earliest.into(),
        mode: pb::DeliveryMode::Broadcast.into(),
        service_accounts: vec![pusher],
        ..Default::default()
    };
    let request = pb::PutSubscriptionsRequest {
        cluster_id: CLUSTER_ID.to_vec().into(),
        subscriptions: vec![subscription],
    };
    let response = world.admin().unwrap().put_subscriptions(request).await.unwrap().into_inner();
    assert!(response.results.iter().all(|result| result.refused.is_none()), "{response:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn replay_bypasses_the_writer() {
    let record_count = records_to_replay();
    let start = Instant::now();
    let bucket = Bucket::https().await;
    let store = CountingProxy::start(bucket.server.https_address()).await.unwrap();
    let mut world = TestEnv::prepare(bucket, 31).await.unwrap();
    let ca = world.bucket.server.ca().display().to_string();
    world.set_flag("--s3-endpoint", &format!("https://{}", store.address()));
    world.set_flag("--s3-ca", &ca);
    world.enable_tls().unwrap();
    world.start().await.unwrap();
    let identities = world.identities.clone().unwrap();
    let mut noise = vec![0; NOISE_BYTES];
    StdRng::seed_from_u64(31).fill(&mut noise[..]);
    write_history(&world, &noise, record_count).await;
    let written = start.elapsed();

    subscribe(&world, identities.pusher_identity().unwrap()).await;

    let application = Arc::new(VerifyingConsumer { noise, ..VerifyingConsumer::default() });
    let accept = TcpAccept::bind(([127, 0, 0, 1], 0).into()).await.unwrap();
    let port = accept.local_address().unwrap().port();
    let mut serving = JoinSet::new();
    let service =
        ConsumerServer::from_arc(Arc::clone(&application)).max_decoding_message_size(8 << 20);
    serving.spawn(server().add_service(service).serve_with_incoming(incoming(accept)));

    let writer = ([127, 0, 0, 1], world.writer_port).into();
    let between = CountingProxy::start(writer).await.unwrap();
    let arguments = [
        ("--writer", between.address().to_string()),
        ("--subscriptions", "replay".to_owned()),
        ("--ops-listen", "127.0.0.1:0".to_owned()),
        ("--app-port", port.to_string()),
        ("--local", format!("127.0.0.1:{}", free_port().unwrap())),
        ("--tls", identities.pusher.display().to_string()),
        ("--object-store-ca", ca),
    ];
    let arguments = arguments.iter().flat_map(|(flag, value)| [(*flag).to_owned(), value.clone()]);
    let pusher = ProcessSpec {
        name: "pusher".to_owned(),
        program: program("pyramid-pusher").unwrap(),
        arguments: arguments.collect(),
        ready: "ready ".to_owned(),
        log: world.dir.join("pusher.log"),
    };
    let stored = store.sent_by_server();
    let start = Instant::now();
    let pusher = pusher.start().await.unwrap();
    for part in (RECORDS_PER_PART..=record_count).step_by(RECORDS_PER_PART) {
        let has_part = async || Ok(application.records() >= part);
        wait_until("the application has the next part", DEADLINE, has_part).await.unwrap();
    }
    let replayed = start.elapsed();
    pusher.kill().await.unwrap();
    assert_eq!(application.records(), record_count);

    let history = u64::try_from(record_count * RECORD_BYTES).unwrap();
    // The Writer makes no significant requests to the store during the replay.
    let (sent, fetched) = (between.sent_by_server(), store.sent_by_server() - stored);
    log_line(&format!(
        "replay: {history} bytes, written in {written:?}, replayed in {replayed:?}; {sent} bytes \
         from the Writer, {fetched} bytes from the store"
    ));
    assert!(fetched >= history, "{fetched} bytes from the store");
    assert!(sent * 1000 <= history * WRITER_TRAFFIC_PER_MILLE_MAX, "the Writer sent {sent} bytes");
    assert!(sent > 0, "nothing went through the proxy");
}
