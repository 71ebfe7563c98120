//! Measures the throughput of one Writer for records of 100 B to 1 MB.
//!
//! `cargo bench --workspace --profile dev --bench sizes` starts the release `pyramid-writer` in a
//! temporary directory. For each size, four producers send appends of [`APPEND_BYTES`] for a few
//! seconds. It prints the acknowledged records and bytes per second, as a table and as JSON lines
//! for `e2e/peers/plot.py`.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    clippy::cast_precision_loss,
    clippy::disallowed_methods,
    reason = "a benchmark uses the real clock and panics on errors"
)]

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use pyramid_client::AppendSession;
use pyramid_e2e::process::{TestDir, release_program};
use pyramid_e2e::writer::{self, WriterApi};
use pyramid_protocol::Records;
use pyramid_protocol::pb::v1 as pb;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio::task::JoinSet;

/// The record sizes in bytes.
const RECORD_SIZES: [usize; 5] = [100, 1_000, 10_000, 100_000, 1_000_000];

/// The size of an append. Larger records are sent one at a time.
const APPEND_BYTES: usize = 100_000;

const PRODUCERS: usize = 4;

/// The size of the pool that records are sliced from. It exceeds a chunk, so repeats do not improve
/// compression.
const POOL_BYTES: usize = 32 << 20;

/// The number of appends in flight per producer.
const IN_FLIGHT: usize = 8;

const RUN_DURATION: Duration = Duration::from_secs(5);

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // An alphabet of 16 letters compresses to half.
    let mut random = StdRng::seed_from_u64(0);
    let letters = (0..POOL_BYTES).map(|_| b'a' + random.random::<u8>() % 16);
    let letters = Bytes::from_iter(letters);
    println!("{:>10} {:>12} {:>10}", "record", "records", "rate");
    for size in RECORD_SIZES {
        // Each size gets a new Writer, so that no uploads from the previous size are in flight.
        let dir = TestDir::new()?;
        let writer = writer::spec(release_program("pyramid-writer")?, &dir)?.start().await?;
        let api = WriterApi::of(&writer)?;
        api.bootstrap().await?;
        api.put_streams((0..PRODUCERS).map(stream_name)).await?;
        let mut producers = JoinSet::new();
        let start = Instant::now();
        for number in 0..PRODUCERS {
            let session = api.session(IN_FLIGHT)?;
            producers.spawn(produce(session, number, letters.clone(), size, start + RUN_DURATION));
        }
        let mut records = 0;
        while let Some(produced) = producers.join_next().await {
            records += produced??;
        }
        let rate = records as f64 / start.elapsed().as_secs_f64();
        writer.kill().await?;
        println!("{size:>8} B {rate:>10.0}/s {:>5.0} MB/s", rate * size as f64 / 1e6);
        let bytes = rate * size as f64;
        let figures =
            json!({"record_bytes": size, "records_per_second": rate, "bytes_per_second": bytes});
        println!("{figures}");
    }
    Ok(())
}

fn stream_name(producer: usize) -> String {
    format!("sizes-{producer}")
}

/// Appends until `end` and returns the number of acknowledged records.
async fn produce(
    session: AppendSession,
    number: usize,
    letters: Bytes,
    size: usize,
    end: Instant,
) -> anyhow::Result<usize> {
    let count = (APPEND_BYTES / size).max(1);
    let (mut acknowledged, mut pending) = (0, VecDeque::new());
    let mut next = number * POOL_BYTES / PRODUCERS;
    loop {
        if Instant::now() < end {
            next = if next + count * size > POOL_BYTES { 0 } else { next };
            let values = (next..).step_by(size).take(count);
            let records: Vec<_> = values
                .map(|at| pb::Record { value: letters.slice(at..at + size), headers: vec![] })
                .collect();
            next += count * size;
            let request = Records::encode(&records)?.request(&stream_name(number));
            pending.push_back(session.append(request).await);
            if pending.len() < IN_FLIGHT {
                continue;
            }
        }
        let Some(response) = pending.pop_front() else { return Ok(acknowledged) };
        response.await.map_err(|refusal| anyhow::anyhow!("{}", refusal.message))?;
        acknowledged += count;
    }
}
