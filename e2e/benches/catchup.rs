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
use futures::stream::FuturesUnordered;
use http_body_util::{BodyExt, Empty};
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use pyramid_client::append::Options as SessionOptions;
use pyramid_client::connection::Options as ClientOptions;
use pyramid_client::read::{Options, ReadEvent, Start};
use pyramid_client::{AppendSession, Client, Reader};
use pyramid_e2e::plain_writer;
use pyramid_e2e::process::{Process, TestDir, wait_until};
use pyramid_e2e::seaweed::{Credentials, REGION, Seaweed};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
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

struct BenchEnv {
    // This field is dropped first, so the Writer is killed before its store.
    _writer: Process,
    address: String,
    calls: WriterClient<tonic::transport::Channel>,
    _server: Seaweed,
    _dir: TestDir,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut world = bootstrap().await?;
    let start = Instant::now();
    append_history(&world).await?;
    println!("appended {} MiB in {:.1} s", HISTORY_BYTES >> 20, start.elapsed().as_secs_f64());
    let request = pb::SealRequest { stream: "history".into(), stream_id: None };
    world.calls.seal(request).await?;
    let calls = world.calls.clone();
    wait_until("all is shipped", Duration::from_secs(900), async || {
        let request = pb::GetStreamRequest { stream: "history".into(), min_next_offset: None };
        let info = calls.clone().get_stream(request).await?.into_inner();
        Ok(info.shipped_offset == info.next_offset)
    })
    .await?;
    println!("shipped after {:.1} s", start.elapsed().as_secs_f64());

    let (mut plain, mut caught_up) = (Vec::new(), Vec::new());
    for _ in 0..RUNS {
        let urls = locations(&mut world.calls).await?;
        let of_plain = measure_downloads(&urls).await?;
        let (record_bytes, took) = measure_catch_up(&world.address).await?;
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

async fn bootstrap() -> anyhow::Result<BenchEnv> {
    let server = Seaweed::start().await?;
    let bucket = server.new_bucket().await?;
    let dir = TestDir::new()?;
    let credentials = dir.join("credentials");
    Credentials::admin().write_files(&credentials)?;
    let flags = [
        ["--object-store", &format!("s3://{bucket}")],
        ["--s3-endpoint", &server.http()],
        ["--s3-region", REGION],
        ["--s3-credentials", &credentials.display().to_string()],
    ];
    let writer = plain_writer::spec(&dir, flags.as_flattened())?.start().await?;
    let address = writer.value("writer")?.to_owned();
    let calls = WriterClient::connect(format!("http://{address}")).await?;
    let mut admin = plain_writer::bootstrap(&writer).await?;
    wait_until("the stream is declared", Duration::from_secs(30), async || {
        Ok(plain_writer::put_streams(&mut admin, ["history".to_owned()]).await.is_ok())
    })
    .await?;
    Ok(BenchEnv { _writer: writer, address, calls, _server: server, _dir: dir })
}

/// Generates realistic records, with repeated field names and random numbers.
fn generate_appends() -> anyhow::Result<Vec<Bytes>> {
    let mut rng = StdRng::seed_from_u64(17);
    let mut record = || {
        let mut text = String::with_capacity(RECORD_BYTES + 64);
        while text.len() < RECORD_BYTES {
            let (id, price) = (rng.random::<u64>(), rng.random_range(1..100_000));
            text += &format!("{{\"order\":\"{id:016x}\",\"price_cents\":{price},\"open\":true}},");
        }
        text.truncate(RECORD_BYTES);
        pb::Record { value: text.into(), headers: vec![] }
    };
    (0..DISTINCT_APPENDS)
        .map(|_| {
            let records: Vec<_> = (0..RECORDS_PER_APPEND).map(|_| record()).collect();
            Ok(Records::encode(&records)?.bytes().clone())
        })
        .collect()
}

async fn append_history(world: &BenchEnv) -> anyhow::Result<()> {
    let client = Client::new(ClientOptions::tcp(vec![world.address.clone()]))?;
    let options = SessionOptions { in_flight_max: 16, ..Default::default() };
    let session = AppendSession::new(client, options);
    let appends = generate_appends()?;
    let mut pending = FuturesUnordered::new();
    let count = HISTORY_BYTES / (RECORD_BYTES * RECORDS_PER_APPEND);
    for records in appends.iter().cycle().take(count) {
        let request = pb::AppendRequest {
            stream: "history".to_owned(),
            records: records.clone(),
            ..Default::default()
        };
        pending.push(session.append(request).await);
        while let Some(Some(response)) = futures::FutureExt::now_or_never(pending.next()) {
            response.map_err(|refusal| anyhow::anyhow!("{}", refusal.message))?;
        }
    }
    while let Some(response) = pending.next().await {
        response.map_err(|refusal| anyhow::anyhow!("{}", refusal.message))?;
    }
    Ok(())
}

/// Returns the URL of each chunk in order.
async fn locations(
    calls: &mut WriterClient<tonic::transport::Channel>,
) -> anyhow::Result<Vec<String>> {
    let mut urls = Vec::new();
    let mut from = 0;
    loop {
        let request = pb::ReadRequest {
            stream: "history".to_owned(),
            start: Some(pb::read_request::Start::Offset(from)),
            want_locations: true,
            ..Default::default()
        };
        let mut items = calls.read(request).await?.into_inner();
        loop {
            match items.message().await?.and_then(|item| item.item) {
                Some(pb::read_response::Item::Chunk(location)) => {
                    from = location.next_offset;
                    urls.push(location.url);
                }
                Some(pb::read_response::Item::CaughtUp(_)) => return Ok(urls),
                Some(pb::read_response::Item::Moved(_)) | None => break,
                Some(_) => {}
            }
        }
    }
}

async fn measure_downloads(urls: &[String]) -> anyhow::Result<ReadMeasurement> {
    let client: HttpClient<HttpConnector, Empty<Bytes>> =
        HttpClient::builder(TokioExecutor::new()).build_http();
    let start = Instant::now();
    let mut stored_bytes = 0;
    for url in urls {
        let url = url.split('#').next().context("a URL")?.parse()?;
        let mut response = client.get(url).await?;
        ensure!(response.status().is_success(), "{}", response.status());
        while let Some(frame) = response.frame().await {
            stored_bytes += u64::try_from(frame?.data_ref().map_or(0, Bytes::len))?;
        }
    }
    Ok(ReadMeasurement { record_bytes: 0, stored_bytes, elapsed: start.elapsed() })
}

/// Reads the history and returns the size of its values and the elapsed time.
async fn measure_catch_up(address: &str) -> anyhow::Result<(u64, Duration)> {
    let client = Client::new(ClientOptions::tcp(vec![address.to_owned()]))?;
    let mut options = Options::new("history".parse()?, Start::Offset(Offset::new(0)));
    let settings = HttpSettings { ca_file: None, allows_plain_http: true };
    options.fetcher = Some(Fetcher::new().with_http(settings)?);
    let start = Instant::now();
    let mut reader = Reader::new(client, options);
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
