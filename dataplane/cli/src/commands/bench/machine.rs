//! `pyramid bench machine`: measures the disk, the loopback interface and the CPU without a Writer.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Batch, Offset, Records, StreamId};
use pyramid_runtime::SystemEntropy;
use pyramid_storage::chunk::{ChunkIdentity, DIGEST_START, encrypt};
use pyramid_storage::{Chunk, ClusterId, ObjectNames, StreamKey};
use serde_json::json;
use tokio::time::Instant;

use super::harness::{BenchResult, LatencySummary, value};

/// How long each operation is repeated.
const MEASUREMENT_DURATION: Duration = Duration::from_secs(1);
/// The smallest write that a Writer issues.
const BLOCK_BYTES: usize = 4096;
/// The file is preallocated like a WAL segment, because writes that extend a file are slower.
const FILE_BLOCKS: u64 = 4096;
const MESSAGE_BYTES: usize = 1024;
const RECORD_BYTES: usize = 1024;
const RECORDS_PER_BATCH: usize = 1000;
/// The number of batches that add up to roughly one chunk.
const BATCHES_PER_CHUNK: u64 = 8;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid bench machine
  pyramid bench machine /tmp --output json

The results show the best performance that a Writer can reach on this machine. Every append needs
at least one synced write and one round trip, and chunk encoding shares the CPU with appends. No
Writer is needed, so the connection options have no effect.")]
pub(super) struct Args {
    /// Directory for a temporary 16 MiB file. Choose the disk that the Writer will use.
    #[arg(default_value = ".", value_name = "DIR")]
    dir: PathBuf,
}

pub(super) fn run(args: &Args) -> anyhow::Result<BenchResult> {
    let synced =
        measure_synced_writes(args).with_context(|| format!("write to {}", args.dir.display()))?;
    let round_trips = measure_round_trips().context("measure loopback round trips")?;
    let (encrypted, opened) = measure_chunk_throughput()?;
    let text = format!(
        "synced write of 4 KiB: {synced}\n\
         loopback round trip:   {round_trips}\n\
         chunks encrypted:      {encrypted:.0} MB/s, single-threaded\n\
         chunks opened:         {opened:.0} MB/s, single-threaded"
    );
    let json = json!({
        "synced_write_ms": synced.to_json(),
        "round_trip_ms": round_trips.to_json(),
        "chunks_encrypted_megabytes_per_second": encrypted.round(),
        "chunks_opened_megabytes_per_second": opened.round(),
    });
    Ok(BenchResult { text, json })
}

/// Repeats an operation for [`MEASUREMENT_DURATION`] and returns its latency.
fn measure_latency(
    mut once: impl FnMut(u64) -> std::io::Result<()>,
) -> std::io::Result<LatencySummary> {
    let start = Instant::now();
    let mut times = Vec::new();
    for number in 0.. {
        let before = Instant::now();
        once(number)?;
        times.push(before.elapsed());
        if start.elapsed() >= MEASUREMENT_DURATION {
            break;
        }
    }
    LatencySummary::from_samples(times).ok_or_else(|| ErrorKind::UnexpectedEof.into())
}

fn measure_synced_writes(args: &Args) -> std::io::Result<LatencySummary> {
    let path = args
        .dir
        .join(format!(".pyramid-bench-{}", std::process::id()));
    let file = File::create_new(&path)?;
    // The open handle stays writable, and no file is left over if the process is killed.
    fs::remove_file(&path)?;
    let block = value(BLOCK_BYTES);
    for number in 0..FILE_BLOCKS {
        file.write_all_at(&block, number * BLOCK_BYTES as u64)?;
    }
    file.sync_all()?;
    measure_latency(|number| {
        file.write_all_at(&block, number % FILE_BLOCKS * BLOCK_BYTES as u64)?;
        file.sync_data()
    })
}

fn measure_round_trips() -> std::io::Result<LatencySummary> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut client = TcpStream::connect(listener.local_addr()?)?;
    let (mut server, _) = listener.accept()?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    std::thread::spawn(move || {
        let mut message = [0; MESSAGE_BYTES];
        // The thread exits when the connection closes.
        while server
            .read_exact(&mut message)
            .and_then(|()| server.write_all(&message))
            .is_ok()
        {}
    });
    let mut message = [1; MESSAGE_BYTES];
    measure_latency(|_| {
        client.write_all(&message)?;
        client.read_exact(&mut message)
    })
}

/// Returns the throughput of encrypting and of opening chunks, in MB/s of records.
fn measure_chunk_throughput() -> anyhow::Result<(f64, f64)> {
    let record = || pb::Record {
        value: value(RECORD_BYTES).into(),
        ..pb::Record::default()
    };
    let batches = (0..BATCHES_PER_CHUNK).map(|number| {
        let records: Vec<_> = std::iter::repeat_with(record)
            .take(RECORDS_PER_BATCH)
            .collect();
        let records = Records::encode(&records)?;
        Ok(Batch::new(
            Offset::new(number * RECORDS_PER_BATCH as u64),
            1,
            &records,
        ))
    });
    let batches: Vec<Batch> = batches.collect::<anyhow::Result<_>>()?;
    let stream_key = StreamKey::random(&SystemEntropy);
    let identity = ChunkIdentity {
        names: &ObjectNames::new("", ClusterId::new([0; 16]))?,
        epoch: 1,
        stream_id: StreamId::new(1).context("invalid stream id")?,
        intent: 1,
        generation: 0,
        stream_key: &stream_key,
        digest_before: DIGEST_START,
    };
    let rate = |once: &mut dyn FnMut() -> anyhow::Result<()>| {
        let start = Instant::now();
        let mut bytes = 0;
        while start.elapsed() < MEASUREMENT_DURATION {
            once()?;
            bytes += BATCHES_PER_CHUNK * (RECORDS_PER_BATCH * RECORD_BYTES) as u64;
        }
        anyhow::Ok(bytes as f64 / start.elapsed().as_secs_f64() / 1e6)
    };
    let mut latest = Bytes::new();
    let encrypted = rate(&mut || {
        let encrypted = encrypt(&identity, &batches, &SystemEntropy)?;
        encrypted.verify(&identity)?;
        latest = encrypted.bytes().clone();
        Ok(())
    })?;
    let opened = rate(&mut || {
        Chunk::open("bench", &stream_key, &latest)?.open_all(&latest)?;
        Ok(())
    })?;
    Ok((encrypted, opened))
}
