//! While the object store fails, nothing is lost, no append waits for it, and shipping resumes.

use pyramid_e2e::fault_proxy::{Fault, HoldPoint, S3Operation};
use pyramid_e2e::process::{log_line, wait_until};
use pyramid_protocol::Records;
use pyramid_protocol::pb::v1::append_response::Result as AppendResult;
use pyramid_protocol::pb::v1::{Effect, Reason, Refusal};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::timeout;

use crate::test_env::{Bucket, DEADLINE, TestEnv};

const STREAMS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// The chunk size in record bytes.
const CHUNK_BYTES: u64 = 64 << 10;

/// With this record size, an append is an eighth of a chunk.
const RECORD_BYTES: usize = 2 << 10;

const RECORDS_PER_APPEND: usize = 4;

/// The size of the random pool that values are sliced from.
const NOISE_BYTES: usize = 1 << 20;

/// The number of chunks per stream in the test with random faults.
const CHUNKS_PER_STREAM: u64 = 10;

/// The number of failing requests per 1,000.
const FAILURES_PER_MILLE: u32 = 300;

/// Shipping a chunk takes a put, a read of its header and a read of the owner file.
const CALLS_PER_CHUNK: u64 = 3;

/// The key object of a stream is put and read back.
const CALLS_PER_STREAM: u64 = 2;

/// An appender that remembers what it appended.
struct RecordingAppender<'a> {
    env: &'a TestEnv,
    record_bytes: usize,
    /// Random bytes that keep chunks from compressing.
    noise: Vec<u8>,
    /// The values in each stream.
    values: Vec<Vec<Vec<u8>>>,
}

impl<'a> RecordingAppender<'a> {
    fn new(env: &'a TestEnv, seed: u64, record_bytes: usize) -> Self {
        let mut noise = vec![0; NOISE_BYTES];
        StdRng::seed_from_u64(seed).fill(&mut noise[..]);
        let values = vec![Vec::new(); STREAMS.len()];
        Self {
            env,
            record_bytes,
            noise,
            values,
        }
    }

    /// Appends once to each stream and stops at the first refusal.
    async fn append(&mut self) -> Result<(), Refusal> {
        for (stream, values) in STREAMS.iter().zip(&mut self.values) {
            let numbers = values.len()..values.len() + RECORDS_PER_APPEND;
            let new: Vec<Vec<u8>> = numbers
                .map(|number| value(&self.noise, stream, number, self.record_bytes))
                .collect();
            let records = Records::from_values(&new).unwrap();
            match self.env.api.try_append(stream, &records).await.unwrap() {
                AppendResult::Appended(_) => values.extend(new),
                AppendResult::Refused(refusal) => return Err(refusal),
            }
        }
        Ok(())
    }

    /// Ships everything, verifies both read paths and returns the number of chunks.
    async fn check(&self) -> anyhow::Result<u64> {
        let env = self.env;
        let mut chunks = 0;
        for (stream, values) in STREAMS.iter().zip(&self.values) {
            chunks += env.api.ship(stream).await?.chunk_count;
            env.assert_values(stream, values, false).await?;
            env.assert_values(stream, values, true).await?;
        }
        Ok(chunks)
    }
}

/// Builds a unique record value.
fn value(noise: &[u8], stream: &str, number: usize, len: usize) -> Vec<u8> {
    let mut value = format!("{number} in {stream} ").into_bytes();
    let start = number * len % (noise.len() - len);
    value.extend_from_slice(&noise[start..][..len - value.len()]);
    value
}

async fn start_env(
    bucket: Bucket,
    seed: u64,
    chunk_bytes: u64,
    flags: &[&str],
) -> anyhow::Result<TestEnv> {
    let env = TestEnv::bootstrap(bucket, seed, flags).await?;
    for stream in STREAMS {
        env.put_stream(stream, chunk_bytes).await?;
    }
    Ok(env)
}

/// Counts the Writer's requests to the bucket.
fn count_requests(env: &TestEnv) -> u64 {
    let requests = env.proxy.requests().into_iter();
    requests
        .filter(|(call, _)| *call != S3Operation::Presigned)
        .map(|(_, count)| count)
        .sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn random_faults_lose_nothing_and_retries_are_bounded() {
    let env = start_env(Bucket::http().await, 11, CHUNK_BYTES, &[])
        .await
        .unwrap();
    let mut load = RecordingAppender::new(&env, 11, RECORD_BYTES);
    // Inject each fault at least once, regardless of the random draws.
    for fault in Fault::ALL {
        for call in [S3Operation::Put, S3Operation::Get] {
            if fault.applies_to(call, true) {
                env.proxy.fail_next(call, fault);
            }
        }
    }
    env.proxy.fail_at_random(FAILURES_PER_MILLE, &Fault::ALL);
    for _ in 0..CHUNKS_PER_STREAM * 8 {
        load.append().await.unwrap();
    }
    for stream in STREAMS {
        env.api.ship(stream).await.unwrap();
    }
    let request_count = count_requests(&env);
    for fault in Fault::ALL {
        if fault.applies_to(S3Operation::Presigned, false) {
            env.proxy.fail_next(S3Operation::Presigned, fault);
        }
    }
    // Readers that fetch chunks directly are exposed to the faults too.
    for (stream, values) in STREAMS.iter().zip(&load.values) {
        env.assert_values(stream, values, true).await.unwrap();
    }
    env.proxy.clear_random_faults();
    let chunks = load.check().await.unwrap();
    let injected = env.proxy.injected_faults();
    for fault in Fault::ALL {
        assert!(
            injected.contains_key(&fault),
            "{fault:?} was not injected: {injected:?}"
        );
    }
    let streams = u64::try_from(STREAMS.len()).unwrap();
    let needed = chunks * CALLS_PER_CHUNK + streams * CALLS_PER_STREAM + 1;
    log_line(&format!(
        "faulty store: {chunks} chunks in {request_count} requests, {needed} without faults; injected {injected:?}"
    ));
    assert!(
        chunks >= CHUNKS_PER_STREAM * 6,
        "too quiet: {chunks} chunks"
    );
    assert!(
        request_count <= needed * 3,
        "{request_count} requests instead of {needed}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn shipping_resumes_after_the_store_restarts() {
    let bucket = Bucket::on_dedicated_server().await;
    let env = start_env(bucket, 12, CHUNK_BYTES, &[]).await.unwrap();
    let mut load = RecordingAppender::new(&env, 12, RECORD_BYTES);
    let shipped = async |minimum: u64| {
        wait_until("chunks are shipped", DEADLINE, async || {
            let mut chunks = 0;
            for stream in STREAMS {
                chunks += env.api.stream(stream).await?.chunk_count;
            }
            Ok(chunks >= minimum)
        })
        .await
    };
    for _ in 0..24 {
        load.append().await.unwrap();
    }
    shipped(6).await.unwrap();
    env.proxy.fail_at_random(FAILURES_PER_MILLE, &Fault::ALL);
    env.bucket.server.kill().unwrap();
    let before = count_requests(&env);
    for _ in 0..40 {
        load.append().await.unwrap();
    }
    wait_until("the Writer retries the dead store", DEADLINE, async || {
        Ok(count_requests(&env) > before + 5)
    })
    .await
    .unwrap();
    env.bucket.server.restart().await.unwrap();
    env.proxy.clear_random_faults();
    env.proxy.refuse_connections().await;
    load.append().await.unwrap();
    env.proxy.accept_connections().await.unwrap();
    let chunks = load.check().await.unwrap();
    log_line(&format!("killed store: {chunks} chunks"));
    assert!(chunks >= 6 * 8, "too quiet: {chunks} chunks");
}

#[tokio::test(flavor = "multi_thread")]
async fn store_outage_blocks_no_append_until_wal_is_full() {
    /// The WAL budget in bytes.
    const WAL_BYTES_MAX: u64 = 32 << 20;
    const LARGE_CHUNK_BYTES: u64 = 512 << 10;
    /// With this record size, an append has 64 KiB.
    const LARGE_RECORD_BYTES: usize = 16 << 10;
    /// The number of appends per stream while the store is unresponsive.
    const ROUNDS: u64 = 8;

    let flags = ["--max-wal-bytes", &WAL_BYTES_MAX.to_string()];
    let env = start_env(Bucket::http().await, 13, LARGE_CHUNK_BYTES, &flags)
        .await
        .unwrap();
    let mut load = RecordingAppender::new(&env, 13, LARGE_RECORD_BYTES);
    load.append().await.unwrap();

    // First, the store accepts requests and never responds.
    env.proxy.hold_at(1, HoldPoint::Before);
    env.api.seal(STREAMS[0]).await.unwrap();
    timeout(DEADLINE, env.proxy.wait_until_held())
        .await
        .expect("the Writer calls the store");
    let before = count_requests(&env);
    for _ in 0..ROUNDS {
        load.append().await.unwrap();
    }
    // If appends waited for the store, there would be at least one request per append.
    let appends = ROUNDS * u64::try_from(STREAMS.len()).unwrap();
    let request_count = count_requests(&env) - before;
    assert!(
        request_count < appends,
        "{request_count} requests during {appends} appends"
    );

    // Next, the store refuses connections.
    env.proxy.refuse_connections().await;
    env.proxy.release();
    let refusal = loop {
        if let Err(refusal) = load.append().await {
            break refusal;
        }
    };
    assert_eq!(
        (refusal.reason(), refusal.effect(), refusal.retry),
        (Reason::WalFull, Effect::NoEffect, true),
        "{refusal:?}"
    );
    let appended: usize = load.values.iter().flatten().map(Vec::len).sum();
    let appended = u64::try_from(appended).unwrap();
    // An append of 64 KiB takes 68 KiB in the WAL. On a slow machine, an idle block of 4 KiB
    // follows it.
    assert!(
        appended > WAL_BYTES_MAX / 2,
        "refused after {appended} bytes of {WAL_BYTES_MAX}"
    );

    // Once the store is back, everything is shipped without intervention.
    env.proxy.accept_connections().await.unwrap();
    let chunks = load.check().await.unwrap();
    log_line(&format!(
        "full log: {appended} bytes, {chunks} chunks; {request_count} requests to a silent store during \
         {appends} appends"
    ));
    assert!(
        chunks >= appended / LARGE_CHUNK_BYTES,
        "too quiet: {chunks} chunks"
    );
}
