//! Measures how disk usage, memory and restart time of a Writer grow with its history.
//!
//! `cargo bench -p pyramid-e2e --bench history` starts the release `pyramid-writer` in a temporary
//! directory and appends up to 1, 2, 5 and 10 GB of records (10^9 bytes each). At each step it
//! prints the append rate, the size of the WAL and the checkpoints, the resident memory, and the
//! restart time after SIGKILL and after a clean stop. The output is a table and JSON lines for
//! `e2e/peers/plot.py`. Finally, `pyramid verify` reads everything that was stored.
//!
//! The records are JSON lines that compress to about a fifth, so at most 4 GB of disk are used.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    clippy::cast_precision_loss,
    clippy::disallowed_methods,
    reason = "a benchmark uses the real clock and panics on errors"
)]

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::ensure;
use pyramid_client::AppendSession;
use pyramid_e2e::process::{Process, ProcessSpec, TestDir, release_program};
use pyramid_e2e::writer::{self, WriterApi};
use pyramid_protocol::Records;
use pyramid_protocol::pb::v1 as pb;
use serde_json::json;
use tokio::task::JoinSet;

const GB: u64 = 1_000_000_000;
const HISTORY_SIZES: [u64; 4] = [GB, 2 * GB, 5 * GB, 10 * GB];

/// The number of streams, each with its own producer.
const STREAMS: u64 = 4;

/// The number of records per append.
const RECORDS_PER_APPEND: u64 = 250;

/// A WAL budget that the whole history exceeds several times.
const WAL_BYTES_MAX: &str = "2000000000";

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let dir = TestDir::new()?;
    let spec = writer::spec(release_program("pyramid-writer")?, &dir)?;
    let spec = spec.flags([("--wal-bytes-max", WAL_BYTES_MAX)]);
    let mut writer = spec.start().await?;
    let api = WriterApi::of(&writer)?;
    api.bootstrap().await?;
    api.put_streams((0..STREAMS).map(stream_name)).await?;
    println!("{} WAL budget, {STREAMS} streams", format_megabytes(WAL_BYTES_MAX.parse()?));
    println!(
        "{:>9} {:>9} {:>9} {:>12} {:>9} {:>13} {:>13}",
        "history", "rate", "log", "checkpoints", "memory", "after kill", "after stop"
    );
    let (mut appended, mut sequence) = (0, 0);
    for stop in HISTORY_SIZES {
        let api = WriterApi::of(&writer)?;
        let (before, start) = (appended, Instant::now());
        while appended < stop {
            appended += append(&api, (stop - appended).min(GB / 4), sequence).await?;
            sequence += 1;
        }
        let rate = (appended - before) as f64 / start.elapsed().as_secs_f64() / 1e6;
        let memory = writer.memory_bytes("VmRSS")?;
        let (log, checkpoints) =
            (dir_size(&dir.join("data/wal"))?, dir_size(&dir.join("data/checkpoint"))?);
        let after_kill;
        (writer, after_kill) = measure_restart(&spec, writer, true).await?;
        let after_stop;
        (writer, after_stop) = measure_restart(&spec, writer, false).await?;
        println!(
            "{:>9} {:>9} {:>9} {:>12} {:>9} {:>13} {:>13}",
            format_megabytes(appended),
            format!("{rate:.0} MB/s"),
            format_megabytes(log),
            format_megabytes(checkpoints),
            format_megabytes(memory),
            format!("{:.0} ms", after_kill.as_secs_f64() * 1e3),
            format!("{:.0} ms", after_stop.as_secs_f64() * 1e3),
        );
        let figures = json!({
            "history_bytes": appended,
            "memory_bytes": memory,
            "restart_after_kill_ms": after_kill.as_secs_f64() * 1e3,
            "restart_after_stop_ms": after_stop.as_secs_f64() * 1e3,
        });
        println!("{figures}");
    }
    writer.terminate(Duration::from_secs(60)).await?;
    verify(&dir).await
}

fn stream_name(number: u64) -> String {
    format!("history-{number}")
}

fn format_megabytes(bytes: u64) -> String {
    format!("{} MB", bytes / 1_000_000)
}

/// Appends about `bytes` of records across all streams and returns the exact amount.
async fn append(api: &WriterApi, bytes: u64, sequence: u64) -> anyhow::Result<u64> {
    let mut producers = JoinSet::new();
    for stream in 0..STREAMS {
        producers.spawn(produce(api.session(16)?, stream, sequence, bytes / STREAMS));
    }
    let mut appended = 0;
    while let Some(produced) = producers.join_next().await {
        appended += produced??;
    }
    Ok(appended)
}

async fn produce(
    session: AppendSession,
    stream: u64,
    sequence: u64,
    bytes: u64,
) -> anyhow::Result<u64> {
    let (mut appended, mut number, mut pending) = (0, sequence << 32, Vec::new());
    while appended < bytes {
        let records: Vec<pb::Record> = (number..number + RECORDS_PER_APPEND).map(record).collect();
        number += RECORDS_PER_APPEND;
        let records = Records::encode(&records)?;
        appended += u64::try_from(records.bytes().len())?;
        pending.push(session.append(records.request(&stream_name(stream))).await);
    }
    for response in pending {
        response.await.map_err(|refusal| anyhow::anyhow!("{}", refusal.message))?;
    }
    Ok(appended)
}

/// Generates a record of about 1 KB that compresses like a real event.
fn record(number: u64) -> pb::Record {
    let mut value = String::with_capacity(1100);
    for item in 0..10 {
        // A cheap hash keeps neighbouring records dissimilar.
        let mixed = (number * 10 + item).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        value += &format!(
            "{{\"order\":{number},\"item\":{item},\"customer\":\"c-{:x}\",\"amount\":{},\"currency\":\"EUR\"}}\n",
            mixed >> 40,
            mixed % 100_000,
        );
    }
    pb::Record { value: value.into(), headers: vec![] }
}

/// Restarts the Writer and returns it with the time that it needed to become ready.
async fn measure_restart(
    spec: &ProcessSpec,
    writer: Process,
    kills: bool,
) -> anyhow::Result<(Process, Duration)> {
    if kills {
        writer.kill().await?;
    } else {
        let status = writer.terminate(Duration::from_secs(60)).await?;
        ensure!(status.success(), "the Writer exited with {status}");
    }
    let start = Instant::now();
    Ok((spec.start().await?, start.elapsed()))
}

fn dir_size(dir: &Path) -> anyhow::Result<u64> {
    let files = std::fs::read_dir(dir)?;
    // A file may be removed during the listing.
    let sizes = files.map(|file| Ok(file?.metadata().map_or(0, |file| file.len())));
    sizes.sum()
}

async fn verify(dir: &TestDir) -> anyhow::Result<()> {
    let start = Instant::now();
    let output = tokio::process::Command::new(release_program("pyramid")?)
        .args(["verify", "--object-store"])
        .arg(format!("file:{}", dir.join("objects").display()))
        .arg("--kek-file")
        .arg(dir.join("kek"))
        .output()
        .await?;
    print!(
        "\npyramid verify ({:.0} s):\n{}",
        start.elapsed().as_secs_f64(),
        String::from_utf8_lossy(&output.stdout)
    );
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
