//! Tests the rates at which the default budgets let one reader get history from a model of S3.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use pyramid_client::fake_network::FakeConnect;
use pyramid_client::fake_writer::{DEADLINE, FakeWriter};
use pyramid_client::read::{Batches, Options, ReadEvent, Start};
use pyramid_client::{Client, ReadBudget, Reader, connection};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Offset, Records};
use pyramid_runtime::{Entropy as _, SeededEntropy};
use pyramid_storage::object_store::{Fault, StoreOperation};
use tokio::time::{Instant, sleep, timeout};

use super::{DEFAULT_MEMORY_BYTES, MIB, MemoryShares};

/// This many chunks need at least three calls.
const CHUNKS: usize = 36;
const FRAMES_PER_CHUNK: usize = 8;
/// To save CPU time, a chunk has this many random bytes, and counts as [`PLAIN_BYTES`].
const STORED_BYTES: usize = 2_000_000;
const PLAIN_BYTES: usize = 8 * MIB;
/// A request takes 30 ms, and then transfers 90 MB/s.
const REQUEST_TIME: Duration = Duration::from_micros(30_000 + STORED_BYTES as u64 / 90);

async fn writer_with_history() -> FakeWriter {
    let writer = FakeWriter::with_streams(&["a"]).await;
    let mut value = vec![0_u8; STORED_BYTES / FRAMES_PER_CHUNK];
    SeededEntropy::new(1).fill(&mut value);
    let record = pb::Record {
        value: value.into(),
        ..pb::Record::default()
    };
    let records = Records::encode(&[record]).unwrap();
    for _ in 0..CHUNKS {
        for _ in 0..FRAMES_PER_CHUNK {
            writer.change(|state| state.streams.get_mut("a").unwrap().append(&records));
        }
        writer.ship("a").await;
    }
    for _ in 0..10 * CHUNKS {
        writer
            .store
            .fail_next(StoreOperation::Get, Fault::Delay(REQUEST_TIME));
    }
    writer
}

fn reader(writer: &FakeWriter, budget: ReadBudget) -> Reader {
    let client = Client::new(connection::Options {
        addresses: writer.addresses(),
        connect: Arc::new(FakeConnect),
        entropy: Arc::new(SeededEntropy::new(1)),
        call_timeout: DEADLINE,
    });
    let options = Options {
        fetcher: Some(writer.fetcher()),
        budget,
        ..Options::new("a".parse().unwrap(), Start::Offset(Offset::START))
    };
    Reader::new(client.unwrap(), options)
}

async fn next_frame(reader: &mut Reader) -> Batches {
    loop {
        let event = timeout(DEADLINE, reader.next()).await.unwrap();
        if let ReadEvent::Batches(batches) = event.unwrap().unwrap() {
            return batches;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn one_reader_of_history_reaches_its_rate() {
    let writer = writer_with_history().await;
    let shares = MemoryShares::of(DEFAULT_MEMORY_BYTES);
    let subscription = shares.subscription_budgets(3);
    let local = shares.local_read_budget();

    // A subscription with 9 MB of records and a local read stall inside of prefetched chunks.
    let mut stalled = reader(&writer, subscription().0);
    let mut records = Vec::new();
    for _ in 0..36 {
        records.push(next_frame(&mut stalled).await);
    }
    let mut stalled_local = reader(&writer, local.clone());
    for _ in 0..=FRAMES_PER_CHUNK {
        next_frame(&mut stalled_local).await;
    }
    sleep(Duration::from_secs(1)).await;

    for (name, budget, mb_per_second_min) in [
        ("the CLI", ReadBudget::unlimited(), 1_000),
        ("one of three subscriptions", subscription().0, 400),
        ("a local read", local, 400),
    ] {
        let calls = writer.store.calls();
        let start = Instant::now();
        let mut reader = reader(&writer, budget);
        for _ in 0..CHUNKS * FRAMES_PER_CHUNK {
            next_frame(&mut reader).await;
        }
        let rate = (CHUNKS * PLAIN_BYTES) as u128 / start.elapsed().as_micros();
        assert!(rate >= mb_per_second_min, "{name}: {rate} MB/s");
        assert_eq!(writer.store.calls() - calls, CHUNKS as u64, "{name}");
    }
    drop(records);
}
