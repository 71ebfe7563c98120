//! Measures how the number of streams affects a Writer's creation rate, memory, restart time and
//! append latency.
//!
//! `cargo bench --workspace --profile dev --bench streams` starts the release `pyramid-writer` in a
//! temporary directory and creates up to 100,000 streams with one 1 KiB record each. At each power
//! of ten it prints the results, as a table and as JSON lines for `e2e/peers/plot.py`.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    clippy::indexing_slicing,
    clippy::cast_precision_loss,
    clippy::disallowed_methods,
    reason = "a benchmark uses the real clock and panics on errors"
)]

use std::time::{Duration, Instant};

use pyramid_e2e::process::{TestDir, release_program};
use pyramid_e2e::writer::{self, WriterApi};
use pyramid_protocol::Records;
use pyramid_protocol::pb::v1 as pb;
use serde_json::json;

const STREAM_COUNTS: [usize; 6] = [1, 10, 100, 1_000, 10_000, 100_000];

/// The number of streams per declaration call and per append session.
const STREAMS_PER_BATCH: usize = 1_000;

const RECORD_BYTES: usize = 1024;

/// The number of sequential appends whose latency is measured.
const LATENCY_SAMPLES: usize = 500;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let dir = TestDir::new()?;
    let spec = writer::spec(release_program("pyramid-writer")?, &dir)?;
    let mut writer = spec.start().await?;
    let mut api = WriterApi::of(&writer)?;
    api.bootstrap().await?;
    let empty = writer.memory_bytes("VmRSS")?;
    println!(
        "{:>8} {:>12} {:>10} {:>10} {:>10} {:>10}",
        "streams", "created", "memory", "restart", "p50", "p99"
    );
    let mut there = 0;
    for count in STREAM_COUNTS {
        let start = Instant::now();
        for first in (there..count).step_by(STREAMS_PER_BATCH) {
            let names = (first..count.min(first + STREAMS_PER_BATCH)).map(stream_name);
            api.put_streams(names).await?;
        }
        let created = (count - there) as f64 / start.elapsed().as_secs_f64();
        for first in (there..count).step_by(STREAMS_PER_BATCH) {
            append_to_each(&api, first..count.min(first + STREAMS_PER_BATCH)).await?;
        }
        there = count;
        let memory = writer.memory_bytes("VmRSS")?;
        let mut latencies = measure_sequential_appends(&api, count).await?;
        latencies.sort_unstable();
        let (p50, p99) = (latencies[LATENCY_SAMPLES / 2], latencies[LATENCY_SAMPLES * 99 / 100]);

        writer.kill().await?;
        let start = Instant::now();
        writer = spec.start().await?;
        api = WriterApi::of(&writer)?;
        append_to_each(&api, 0..1).await?;
        let restart = start.elapsed();

        println!(
            "{count:>8} {created:>10.0}/s {:>7} MB {:>7.0} ms {:>7.2} ms {:>7.2} ms",
            memory / 1_000_000,
            to_millis(restart),
            to_millis(p50),
            to_millis(p99),
        );
        let figures = json!({
            "streams": count,
            "created_per_second": created,
            "memory_bytes": memory,
            "memory_bytes_when_empty": empty,
            "restart_ms": to_millis(restart),
            "append_p50_ms": to_millis(p50),
            "append_p99_ms": to_millis(p99),
        });
        println!("{figures}");
    }
    writer.kill().await
}

fn stream_name(number: usize) -> String {
    format!("idle-{number}")
}

fn to_millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn request(stream: usize) -> anyhow::Result<pb::AppendRequest> {
    Ok(Records::from_values([[b'x'; RECORD_BYTES]])?.request(&stream_name(stream)))
}

async fn append_to_each(api: &WriterApi, streams: std::ops::Range<usize>) -> anyhow::Result<()> {
    let session = api.session(256)?;
    let mut pending = Vec::new();
    for stream in streams {
        pending.push(session.append(request(stream)?).await);
    }
    for response in pending {
        response.await.map_err(|refusal| anyhow::anyhow!("{}", refusal.message))?;
    }
    Ok(())
}

/// Measures sequential appends that are spread over all streams.
async fn measure_sequential_appends(
    api: &WriterApi,
    streams: usize,
) -> anyhow::Result<Vec<Duration>> {
    let session = api.session(256)?;
    let mut latencies = Vec::new();
    for number in 0..LATENCY_SAMPLES {
        let request = request(number * 7919 % streams)?;
        let start = Instant::now();
        let response = session.append(request).await.await;
        response.map_err(|refusal| anyhow::anyhow!("{}", refusal.message))?;
        latencies.push(start.elapsed());
    }
    Ok(latencies)
}
