//! Compares a reader's catch-up speed with plain downloads of the same objects.
//!
//! `cargo bench -p pyramid-e2e --bench catchup` starts the release `pyramid-writer` with its chunks
//! on `SeaweedFS` (`make tools`), and appends and ships a history. It then alternates between
//! downloading all objects through presigned URLs and reading the history with a `Reader`, which
//! also verifies, decrypts and decompresses. It prints the median of three runs, in record bytes
//! and in stored bytes. The plain downloads are the upper bound for this server on this machine.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    clippy::indexing_slicing,
    clippy::cast_precision_loss,
    clippy::disallowed_methods,
    reason = "a benchmark uses the real clock and panics on errors"
)]

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::try_join_all;
use http_body_util::{BodyExt, Empty};
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use pyramid_client::Reader;
use pyramid_client::read::{Options, ReadEvent, Start};
use pyramid_e2e::process::{TestDir, release_program};
use pyramid_e2e::seaweed::Seaweed;
use pyramid_e2e::writer::{self, WriterApi};
use pyramid_protocol::pb::v1::{AppendRequest, ChunkLocation};
use pyramid_protocol::{Offset, Records};
use pyramid_storage::{Fetcher, HttpSettings};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const RUNS: usize = 3;

/// The total size of the record values in the history.
const HISTORY_BYTES: usize = 2 << 30;

const RECORD_BYTES: usize = 1024;
const RECORDS_PER_APPEND: usize = 1000;

/// The number of distinct appends, enough that no chunk contains one twice.
const DISTINCT_APPENDS: usize = 64;

/// The bytes that one read transferred, and its duration.
#[derive(Clone, Copy)]
struct ReadMeasurement {
    record_bytes: u64,
    stored_bytes: u64,
    elapsed: Duration,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // The Writer is declared last, so it is killed before its store.
    let (server, dir) = (Seaweed::start().await?, TestDir::new()?);
    let spec = writer::spec(release_program("pyramid-writer")?, &dir)?;
    let writer = spec.flags(server.new_bucket_flags(server.http(), &dir).await?).start().await?;
    let api = WriterApi::of(&writer)?;
    api.bootstrap().await?;
    api.put_streams(["history"]).await?;
    let start = Instant::now();
    append_history(&api).await?;
    println!("appended {} MiB in {:.1} s", HISTORY_BYTES >> 20, start.elapsed().as_secs_f64());
    api.ship("history").await?;
    println!("shipped after {:.1} s", start.elapsed().as_secs_f64());

    let (mut plain, mut caught_up) = (Vec::new(), Vec::new());
    for _ in 0..RUNS {
        let of_plain = measure_downloads(&api.locations("history").await?).await?;
        let (record_bytes, took) = measure_catch_up(&api).await?;
        plain.push(ReadMeasurement { record_bytes, ..of_plain });
        caught_up.push(ReadMeasurement {
            record_bytes,
            stored_bytes: of_plain.stored_bytes,
            elapsed: took,
        });
    }
    println!("{RECORD_BYTES} B records; median of {RUNS} runs alternating; MB/s");
    println!("{:<36} {:>10} {:>10}", "", "records", "stored");
    for (name, runs) in [("sequential plain reads", plain), ("catch-up", caught_up)] {
        let (records, stored) = median_rates(runs);
        println!("{name:<36} {records:>10.0} {stored:>10.0}");
    }
    Ok(())
}

/// Returns the MB/s of the median run, in record bytes and in stored bytes.
fn median_rates(mut runs: Vec<ReadMeasurement>) -> (f64, f64) {
    runs.sort_by_key(|run| run.elapsed);
    let ReadMeasurement { record_bytes, stored_bytes, elapsed: took } = runs[runs.len() / 2];
    let rate = |bytes: u64| bytes as f64 / took.as_secs_f64() / 1e6;
    (rate(record_bytes), rate(stored_bytes))
}

/// Generates realistic records, with repeated field names and random numbers.
fn generate_appends() -> anyhow::Result<Vec<AppendRequest>> {
    let mut rng = StdRng::seed_from_u64(17);
    let mut record = || {
        let mut text = String::with_capacity(RECORD_BYTES + 64);
        while text.len() < RECORD_BYTES {
            let (id, price) = (rng.random::<u64>(), rng.random_range(1..100_000));
            text += &format!("{{\"order\":\"{id:016x}\",\"price_cents\":{price},\"open\":true}},");
        }
        text.truncate(RECORD_BYTES);
        text
    };
    let mut records = || Records::from_values((0..RECORDS_PER_APPEND).map(|_| record()));
    (0..DISTINCT_APPENDS).map(|_| Ok(records()?.request("history"))).collect()
}

async fn append_history(api: &WriterApi) -> anyhow::Result<()> {
    let (session, mut pending) = (api.session(16)?, Vec::new());
    let count = HISTORY_BYTES / (RECORD_BYTES * RECORDS_PER_APPEND);
    for request in generate_appends()?.into_iter().cycle().take(count) {
        pending.push(session.append(request).await);
    }
    try_join_all(pending).await.map_err(|refusal| anyhow::anyhow!("{}", refusal.message))?;
    Ok(())
}

async fn measure_downloads(locations: &[ChunkLocation]) -> anyhow::Result<ReadMeasurement> {
    let client: HttpClient<HttpConnector, Empty<Bytes>> =
        HttpClient::builder(TokioExecutor::new()).build_http();
    let start = Instant::now();
    let mut stored_bytes = 0;
    for location in locations {
        let url = location.url.split('#').next().context("a URL")?.parse()?;
        let mut response = client.get(url).await?;
        ensure!(response.status().is_success(), "{}", response.status());
        while let Some(frame) = response.frame().await {
            stored_bytes += u64::try_from(frame?.data_ref().map_or(0, Bytes::len))?;
        }
    }
    Ok(ReadMeasurement { record_bytes: 0, stored_bytes, elapsed: start.elapsed() })
}

/// Reads the history and returns the size of its values and the elapsed time.
async fn measure_catch_up(api: &WriterApi) -> anyhow::Result<(u64, Duration)> {
    let mut options = Options::new("history".parse()?, Start::Offset(Offset::new(0)));
    let settings = HttpSettings { ca_file: None, allows_plain_http: true };
    options.fetcher = Some(Fetcher::new().with_http(settings)?);
    let start = Instant::now();
    let mut reader = Reader::new(api.client.clone(), options);
    let mut records = 0;
    while let Some(item) = reader.next().await {
        if let ReadEvent::Batches(batches) = item? {
            records += batches
                .batches
                .iter()
                .map(|batch| batch.next_offset().get() - batch.base_offset.get())
                .sum::<u64>();
        }
    }
    let took = start.elapsed();
    let record_bytes = u64::try_from(RECORD_BYTES)?;
    let expected = HISTORY_BYTES / (RECORD_BYTES * RECORDS_PER_APPEND) * RECORDS_PER_APPEND;
    ensure!(records == u64::try_from(expected)?, "read {records} of {expected} records");
    Ok((records * record_bytes, took))
}
