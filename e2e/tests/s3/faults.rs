//! The Writer while its object store fails: nothing is lost, no append waits for the store, and
//! shipping continues.

use pyramid_e2e::fault_proxy::{Call, Fault, Side};
use pyramid_e2e::process::{tell, wait_until};
use pyramid_protocol::pb::v1::append_response::Answer;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{Effect, Reason, Refusal};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::world::{Bucket, DEADLINE, World, answer_to_append};

const STREAMS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// Unit: bytes of records.
const CHUNK_BYTES: u64 = 64 << 10;

/// An append is an eighth of a chunk. Unit: bytes.
const RECORD_BYTES: usize = 2 << 10;

const RECORDS_PER_APPEND: usize = 4;

/// Random bytes that values are parts of. Unit: bytes.
const NOISE_BYTES: usize = 1 << 20;

/// Chunks of each stream while a third of all requests fail.
const CHUNKS: u64 = 10;

/// Of 1,000 requests so many fail.
const FAILING: u32 = 300;

/// A shipped chunk takes a put, a read of its head and one of `cluster.json`.
const CALLS_PER_CHUNK: u64 = 3;

/// The key object of a stream is put and read back.
const CALLS_PER_STREAM: u64 = 2;

/// Appends, and what was appended.
struct Load {
    calls: WriterClient<Channel>,
    record_bytes: usize,
    /// Makes chunks that hardly compress.
    noise: Vec<u8>,
    /// The values in each stream.
    values: Vec<Vec<Vec<u8>>>,
}

impl Load {
    fn new(world: &World, seed: u64, record_bytes: usize) -> Self {
        let mut noise = vec![0; NOISE_BYTES];
        StdRng::seed_from_u64(seed).fill(&mut noise[..]);
        let values = vec![Vec::new(); STREAMS.len()];
        Self { calls: world.calls().unwrap(), record_bytes, noise, values }
    }

    /// One append to each stream, until one is refused.
    async fn append(&mut self) -> Result<(), Refusal> {
        for (stream, values) in STREAMS.iter().zip(&mut self.values) {
            let numbers = values.len()..values.len() + RECORDS_PER_APPEND;
            let new: Vec<Vec<u8>> = numbers
                .map(|number| value(&self.noise, stream, number, self.record_bytes))
                .collect();
            match answer_to_append(&mut self.calls, stream, &new).await.unwrap() {
                Answer::Appended(_) => values.extend(new),
                Answer::Refused(refusal) => return Err(refusal),
            }
        }
        Ok(())
    }

    /// Waits until everything is shipped, and reads it in both ways. Returns the number of chunks.
    async fn check(&self, world: &World) -> anyhow::Result<u64> {
        let mut chunks = 0;
        for (stream, values) in STREAMS.iter().zip(&self.values) {
            world.seal(stream).await?;
            chunks += world.shipped(stream).await?.chunk_count;
            world.holds(stream, values, false).await?;
            world.holds(stream, values, true).await?;
        }
        Ok(chunks)
    }
}

/// A value that no other record has.
fn value(noise: &[u8], stream: &str, number: usize, len: usize) -> Vec<u8> {
    let mut value = format!("{number} in {stream} ").into_bytes();
    let begin = number * len % (noise.len() - len);
    value.extend_from_slice(&noise[begin..][..len - value.len()]);
    value
}

async fn founded(
    bucket: Bucket,
    seed: u64,
    chunk_bytes: u64,
    flags: &[&str],
) -> anyhow::Result<World> {
    let world = World::found(bucket, seed, flags).await?;
    for stream in STREAMS {
        world.put_stream(stream, chunk_bytes).await?;
    }
    Ok(world)
}

/// Requests of the Writer to the bucket.
fn requests(world: &World) -> u64 {
    let traffic = world.proxy.traffic();
    traffic.iter().filter(|(call, _)| **call != Call::Presigned).map(|(_, of)| of.requests).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_third_of_all_requests_fail_and_nothing_is_lost_or_asked_too_often() {
    let world = founded(Bucket::http().await, 11, CHUNK_BYTES, &[]).await.unwrap();
    let mut load = Load::new(&world, 11, RECORD_BYTES);
    // Each fault once for certain, whatever the dice say.
    for fault in Fault::ALL {
        for call in [Call::Put, Call::Get] {
            if fault.fits(call, true) {
                world.proxy.fail_next(call, fault);
            }
        }
    }
    world.proxy.fail_at_random(FAILING, &Fault::ALL);
    for _ in 0..CHUNKS * 8 {
        load.append().await.unwrap();
    }
    for stream in STREAMS {
        world.seal(stream).await.unwrap();
        world.shipped(stream).await.unwrap();
    }
    let asked = requests(&world);
    for fault in Fault::ALL {
        if fault.fits(Call::Presigned, false) {
            world.proxy.fail_next(Call::Presigned, fault);
        }
    }
    // Readers that fetch for themselves meet the faults, too.
    for (stream, values) in STREAMS.iter().zip(&load.values) {
        world.holds(stream, values, true).await.unwrap();
    }
    world.proxy.calm();
    let chunks = load.check(&world).await.unwrap();
    let met = world.proxy.faults_met();
    for fault in Fault::ALL {
        assert!(met.contains_key(&fault), "{fault:?} was not met: {met:?}");
    }
    let streams = u64::try_from(STREAMS.len()).unwrap();
    let needed = chunks * CALLS_PER_CHUNK + streams * CALLS_PER_STREAM + 1;
    tell(&format!(
        "faulty store: {chunks} chunks in {asked} requests, {needed} without faults; met {met:?}"
    ));
    assert!(chunks >= CHUNKS * 6, "too quiet: {chunks} chunks");
    assert!(asked <= needed * 3, "{asked} requests instead of {needed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_is_killed_and_comes_back_is_gone_on_with() {
    let bucket = Bucket::on_own_server().await;
    let world = founded(bucket, 12, CHUNK_BYTES, &[]).await.unwrap();
    let mut load = Load::new(&world, 12, RECORD_BYTES);
    let shipped = async |least: u64| {
        wait_until("chunks are shipped", DEADLINE, async || {
            let mut chunks = 0;
            for stream in STREAMS {
                chunks += world.info(stream).await?.chunk_count;
            }
            Ok(chunks >= least)
        })
        .await
    };
    for _ in 0..24 {
        load.append().await.unwrap();
    }
    shipped(6).await.unwrap();
    world.proxy.fail_at_random(FAILING, &Fault::ALL);
    world.bucket.server.kill().unwrap();
    let before = requests(&world);
    for _ in 0..40 {
        load.append().await.unwrap();
    }
    wait_until("the dead store is asked", DEADLINE, async || Ok(requests(&world) > before + 5))
        .await
        .unwrap();
    world.bucket.server.start_again().await.unwrap();
    world.proxy.calm();
    world.proxy.refuse_connections().await.unwrap();
    load.append().await.unwrap();
    world.proxy.accept_connections().await.unwrap();
    let chunks = load.check(&world).await.unwrap();
    tell(&format!("killed store: {chunks} chunks"));
    assert!(chunks >= 6 * 8, "too quiet: {chunks} chunks");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_is_gone_blocks_no_append_until_the_log_is_full() {
    /// Unit: bytes.
    const BUDGET: u64 = 32 << 20;
    /// Unit: bytes of records.
    const LARGE_CHUNK_BYTES: u64 = 512 << 10;
    /// An append has 64 KiB.
    const LARGE_RECORD_BYTES: usize = 16 << 10;
    /// Appends to each stream while the store is silent.
    const ROUNDS: u64 = 8;

    let flags = ["--wal-bytes-max", &BUDGET.to_string()];
    let world = founded(Bucket::http().await, 13, LARGE_CHUNK_BYTES, &flags).await.unwrap();
    let mut load = Load::new(&world, 13, LARGE_RECORD_BYTES);
    load.append().await.unwrap();

    // A store that takes requests and never answers.
    world.proxy.hold_at(1, Side::Before);
    world.seal(STREAMS[0]).await.unwrap();
    timeout(DEADLINE, world.proxy.held()).await.expect("the Writer calls the store");
    let before = requests(&world);
    for _ in 0..ROUNDS {
        load.append().await.unwrap();
    }
    // If appends waited for calls, even for those that fail, there would be one for each append.
    let appends = ROUNDS * u64::try_from(STREAMS.len()).unwrap();
    let asked = requests(&world) - before;
    assert!(asked < appends, "{asked} requests during {appends} appends");

    // Then nothing listens there any more.
    world.proxy.refuse_connections().await.unwrap();
    world.proxy.release();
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
    // An append of 64 KiB takes 68 KiB, and on a slow machine an idle block of 4 KiB after it.
    assert!(appended > BUDGET / 2, "refused after {appended} bytes of {BUDGET}");

    // Everything is shipped without any help once the store is back.
    world.proxy.accept_connections().await.unwrap();
    let chunks = load.check(&world).await.unwrap();
    tell(&format!(
        "full log: {appended} bytes, {chunks} chunks; {asked} requests to a silent store during \
         {appends} appends"
    ));
    assert!(chunks >= appended / LARGE_CHUNK_BYTES, "too quiet: {chunks} chunks");
}
