//! A pusher replays history from the object store, and the Writer sends only chunk locations.
//!
//! The setup matches a cluster: mutual TLS on all connections, permissions, and a store whose
//! certificate comes from a private CA.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::try_join_all;
use parking_lot::Mutex;
use pyramid_e2e::counting_proxy::CountingProxy;
use pyramid_e2e::process::{ProcessSpec, free_port, log_line, program, wait_until};
use pyramid_protocol::pb::v1::consumer_server::{Consumer, ConsumerServer};
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::pb::v1::{Accepted, Position, PushRequest, PushResponse, WrongOffset};
use pyramid_protocol::{Batch, Records};
use pyramid_runtime::net::{TcpAccept, incoming, server};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::test_env::{Bucket, DEADLINE, TestEnv};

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
    stored: Mutex<(BTreeMap<String, Position>, usize)>,
}

impl VerifyingConsumer {
    fn records(&self) -> usize {
        self.stored.lock().1
    }

    fn handle_push(&self, push: PushRequest) -> anyhow::Result<PushResult> {
        let mut stored = self.stored.lock();
        let (positions, next) = &mut *stored;
        let position = positions.get(&push.cursor).copied();
        if position != push.base {
            return Ok(PushResult::WrongOffset(WrongOffset { stored: position }));
        }
        for batch in push.batches {
            let batch = Batch::decode(batch)?;
            batch.verify()?;
            for record in batch.iter() {
                let (offset, record) = record?;
                anyhow::ensure!(
                    offset.get() == u64::try_from(*next)?,
                    "{offset} after {next}"
                );
                anyhow::ensure!(
                    record.value == value(&self.noise, *next),
                    "record {offset} is corrupt"
                );
                *next += 1;
            }
        }
        positions.extend(push.positions);
        Ok(PushResult::Accepted(Accepted { next: push.next }))
    }
}

#[tonic::async_trait]
impl Consumer for VerifyingConsumer {
    async fn push(&self, request: Request<PushRequest>) -> Result<Response<PushResponse>, Status> {
        match self.handle_push(request.into_inner()) {
            Ok(response) => Ok(Response::new(PushResponse {
                result: Some(response),
            })),
            Err(error) => {
                log_line(&format!(
                    "the application received an invalid push: {error:#}"
                ));
                Err(Status::internal(error.to_string()))
            }
        }
    }
}

/// Appends and ships the history part by part.
async fn write_history(env: &TestEnv, noise: &[u8], record_count: usize) {
    env.put_stream("history", 8 << 20).await.unwrap();
    let session = env.api.session(16).unwrap();
    for part in (0..record_count).step_by(RECORDS_PER_PART) {
        let mut pending = Vec::new();
        for first in (part..part + RECORDS_PER_PART).step_by(RECORDS_PER_APPEND) {
            let values = (first..first + RECORDS_PER_APPEND).map(|number| value(noise, number));
            let request = Records::from_values(values).unwrap().request("history");
            pending.push(session.append(request).await);
        }
        try_join_all(pending).await.unwrap();
        let info = env.api.ship("history").await.unwrap();
        assert_eq!(
            info.next_offset,
            u64::try_from(part + RECORDS_PER_PART).unwrap()
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replay_bypasses_the_writer() {
    let record_count = records_to_replay();
    let start = Instant::now();
    let bucket = Bucket::https().await;
    let store = CountingProxy::start(bucket.server.https_address())
        .await
        .unwrap();
    let mut env = TestEnv::prepare(bucket, 31).await.unwrap();
    env.spec
        .set("--store-endpoint", format!("https://{}", store.address()));
    let identities = env.enable_tls().unwrap();
    env.start().await.unwrap();
    let mut noise = vec![0; NOISE_BYTES];
    StdRng::seed_from_u64(31).fill(&mut noise[..]);
    write_history(&env, &noise, record_count).await;
    let written = start.elapsed();

    env.api
        .put_subscription("replay", &["history"])
        .await
        .unwrap();

    let application = Arc::new(VerifyingConsumer {
        noise,
        ..VerifyingConsumer::default()
    });
    let accept = TcpAccept::bind(([127, 0, 0, 1], 0).into()).await.unwrap();
    let port = accept.local_address().unwrap().port();
    let mut serving = JoinSet::new();
    let service =
        ConsumerServer::from_arc(Arc::clone(&application)).max_decoding_message_size(8 << 20);
    serving.spawn(
        server()
            .add_service(service)
            .serve_with_incoming(incoming(accept)),
    );

    let between = CountingProxy::start(env.api.addresses[0].parse().unwrap())
        .await
        .unwrap();
    let ca = env.bucket.server.ca();
    let pusher = ProcessSpec::new(
        "pusher",
        program("pyramid-pusher").unwrap(),
        "ready ",
        &env.dir,
    )
    .args([
        "--writer",
        &between.address().to_string(),
        "--subscriptions",
        &format!("replay={port}"),
    ])
    .args(["--ops-listen", "127.0.0.1:0"])
    .flags([(
        "--local-listen",
        format!("127.0.0.1:{}", free_port().unwrap()),
    )])
    .flags([
        ("--tls", identities.pusher.display()),
        ("--store-ca", ca.display()),
    ]);
    let stored = store.sent_by_server();
    let start = Instant::now();
    let pusher = pusher.start().await.unwrap();
    for part in (RECORDS_PER_PART..=record_count).step_by(RECORDS_PER_PART) {
        let has_part = async || Ok(application.records() >= part);
        wait_until("the application has the next part", DEADLINE, has_part)
            .await
            .unwrap();
    }
    let replayed = start.elapsed();
    pusher.kill().await.unwrap();
    assert_eq!(application.records(), record_count);

    let history = u64::try_from(record_count * RECORD_BYTES).unwrap();
    // The Writer makes no significant requests to the store during the replay.
    let sent = between.sent_by_server();
    let fetched = store.sent_by_server() - stored;
    log_line(&format!(
        "replay: {history} bytes, written in {written:?}, replayed in {replayed:?}; {sent} bytes \
         from the Writer, {fetched} bytes from the store"
    ));
    assert!(fetched >= history, "{fetched} bytes from the store");
    assert!(
        sent * 1000 <= history * WRITER_TRAFFIC_PER_MILLE_MAX,
        "the Writer sent {sent} bytes"
    );
    assert!(sent > 0, "nothing went through the proxy");
}
