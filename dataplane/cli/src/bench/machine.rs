//! `pyramid bench machine`: what disk, loopback and cores can do, without a Writer.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Batch, Offset, Records, StreamId, SystemEntropy};
use pyramid_storage::chunk::{DIGEST_START, Identity, seal};
use pyramid_storage::{Chunk, ClusterId, ObjectNames, StreamKey};
use serde_json::json;
use tokio::time::Instant;

use super::harness::{Latency, Measured, value};

/// Each thing is done again and again for so long.
const TIME: Duration = Duration::from_secs(1);
/// What a Writer writes at least.
const BLOCK_BYTES: usize = 4096;
/// Written before, as the segments of a Writer's log are: a file that grows takes longer.
const FILE_BLOCKS: u64 = 4096;
const MESSAGE_BYTES: usize = 1024;
const RECORD_BYTES: usize = 1024;
const RECORDS: usize = 1000;
/// About as many bytes as a chunk has.
const BATCHES: u64 = 8;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid bench machine
  pyramid bench machine --dir /tmp --output json

An append takes at least one synced write and one round trip. Chunks are made beside the appends, on
the same cores: compressed, encrypted, authenticated, and opened again to compare them.")]
pub(super) struct Args {
    /// Where a file of 16 MiB is written and removed again: on the disk that a Writer would use.
    #[arg(long, default_value = ".", value_name = "DIR")]
    dir: PathBuf,
}

pub(super) fn run(args: &Args) -> anyhow::Result<Measured> {
    let synced = synced_writes(args).with_context(|| format!("write in {}", args.dir.display()))?;
    let round_trips = round_trips().context("talk over loopback")?;
    let (sealed, opened) = chunks()?;
    let text = format!(
        "synced write of 4 KiB: {synced}\n\
         loopback round trip:   {round_trips}\n\
         chunks made:           {sealed:.0} MB/s, one after the other\n\
         chunks opened:         {opened:.0} MB/s, one after the other"
    );
    let json = json!({
        "synced_write_ms": synced.to_json(),
        "round_trip_ms": round_trips.to_json(),
        "chunks_made_megabytes_per_second": sealed.round(),
        "chunks_opened_megabytes_per_second": opened.round(),
    });
    Ok(Measured { text, json })
}

/// Does something for [`TIME`], and takes the time of each.
fn again_and_again(mut once: impl FnMut(u64) -> std::io::Result<()>) -> std::io::Result<Latency> {
    let (begin, mut times) = (Instant::now(), Vec::new());
    for number in 0.. {
        let before = Instant::now();
        once(number)?;
        times.push(before.elapsed());
        if begin.elapsed() >= TIME {
            break;
        }
    }
    Latency::of(times).ok_or_else(|| ErrorKind::UnexpectedEof.into())
}

fn synced_writes(args: &Args) -> std::io::Result<Latency> {
    let path = args.dir.join(format!(".pyramid-bench-{}", std::process::id()));
    let file = File::create_new(&path)?;
    // What is open can be written; nothing stays, however this ends.
    fs::remove_file(&path)?;
    let block = value(BLOCK_BYTES);
    for number in 0..FILE_BLOCKS {
        file.write_all_at(&block, number * BLOCK_BYTES as u64)?;
    }
    file.sync_all()?;
    again_and_again(|number| {
        file.write_all_at(&block, number % FILE_BLOCKS * BLOCK_BYTES as u64)?;
        file.sync_data()
    })
}

fn round_trips() -> std::io::Result<Latency> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut near = TcpStream::connect(listener.local_addr()?)?;
    let (mut far, _) = listener.accept()?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    std::thread::spawn(move || {
        let mut message = [0; MESSAGE_BYTES];
        // It ends with the connection.
        while far.read_exact(&mut message).and_then(|()| far.write_all(&message)).is_ok() {}
    });
    let mut message = [1; MESSAGE_BYTES];
    again_and_again(|_| {
        near.write_all(&message)?;
        near.read_exact(&mut message)
    })
}

/// MB/s of records into chunks, and out of them.
fn chunks() -> anyhow::Result<(f64, f64)> {
    let record = || pb::Record { value: value(RECORD_BYTES).into(), headers: Vec::new() };
    let batches = (0..BATCHES).map(|number| {
        let records: Vec<_> = std::iter::repeat_with(record).take(RECORDS).collect();
        let records = Records::encode(&records)?;
        Ok(Batch::new(Offset::new(number * RECORDS as u64), 1, &records))
    });
    let batches: Vec<Batch> = batches.collect::<anyhow::Result<_>>()?;
    let stream_key = StreamKey::random(&SystemEntropy);
    let identity = Identity {
        names: &ObjectNames::new("", ClusterId::new([0; 16]))?,
        epoch: 1,
        stream_id: StreamId::new(1).context("a stream's id")?,
        intent: 1,
        generation: 0,
        stream_key: &stream_key,
        digest_before: DIGEST_START,
    };
    let rate = |once: &mut dyn FnMut() -> anyhow::Result<()>| {
        let (begin, mut bytes) = (Instant::now(), 0);
        while begin.elapsed() < TIME {
            once()?;
            bytes += BATCHES * (RECORDS * RECORD_BYTES) as u64;
        }
        anyhow::Ok(bytes as f64 / begin.elapsed().as_secs_f64() / 1e6)
    };
    let mut newest = Bytes::new();
    let sealed = rate(&mut || {
        let digest_after = identity.digest_after(&batches);
        let sealed = seal(&identity, &batches, digest_after, &SystemEntropy)?;
        sealed.verify(&identity)?;
        newest = sealed.bytes().clone();
        Ok(())
    })?;
    let opened = rate(&mut || {
        Chunk::open("bench", &stream_key, &newest)?.open_all(&newest)?;
        Ok(())
    })?;
    Ok((sealed, opened))
}
