//! Tests of idempotent Kafka producers against a real Writer. `make kafka-test` runs real clients.

use nix::sys::signal::Signal;
use pyramid_kafka::testing::{TestBatch, TestClient, produce_request, request};
use tokio::net::TcpStream;

use crate::harness::{DevProcess, run, shell};
use crate::recover::delete_log;

const OUT_OF_ORDER: (i16, i64) = (45, -1);
const OLD_EPOCH: (i16, i64) = (47, -1);
const UNKNOWN_PRODUCER: (i16, i64) = (59, -1);
const UNKNOWN_OFFSET: (i16, i64) = (0, -(1 << 31));

fn start() -> DevProcess {
    DevProcess::start_with(&["--kafka", "127.0.0.1:0"]).with_orders(&[])
}

async fn connect(dev: &DevProcess) -> TestClient {
    let address = dev.startup_info["kafka"].as_str().unwrap();
    TestClient(Box::new(TcpStream::connect(address).await.unwrap()))
}

/// Sends a batch on a new connection, and returns its error code and offset.
async fn produce(dev: &DevProcess, producer_id: i64, sequence: i32, values: &[&str]) -> (i16, i64) {
    let batch = TestBatch::of(values).with_producer(producer_id, 0, sequence);
    connect(dev).await.produce("orders", &batch).await
}

#[tokio::test]
async fn metadata_lists_the_streams() {
    let dev = start();
    let mut client = connect(&dev).await;
    client.send(&request(3, 1, &[0xff; 4])).await;
    let listed = client.receive().await.unwrap();
    assert!(String::from_utf8_lossy(&listed).contains("\0\x06orders"));
}

#[tokio::test]
async fn resent_batches_are_written_once_after_a_kill() {
    let mut dev = start();
    let large = vec!["tea"; 4_097];
    // This leaves what a kill between the two parts of the large batch would.
    assert_eq!(produce(&dev, 7, 0, &large[..4_096]).await, (0, 0));
    assert_eq!(produce(&dev, 8, 0, &["milk"]).await, (0, 4_096));
    assert_eq!(dev.signal(Signal::SIGKILL), None);
    dev.restart();
    assert_eq!(produce(&dev, 7, 0, &large).await, UNKNOWN_OFFSET);
    assert_eq!(produce(&dev, 8, 0, &["milk"]).await, (0, 4_096));
    assert_eq!(produce(&dev, 8, 0, &["other"]).await, OUT_OF_ORDER);
    let expected = "tea\n".repeat(4_096) + "milk\ntea\n";
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), expected);
}

#[tokio::test]
async fn five_split_batches_are_resent_after_lost_responses() {
    // Each batch becomes four appends, so together they exceed the 16 of an ordinary producer.
    const BATCH_RECORDS: u16 = 3 * 4_096 + 1;
    let values = ["a", "b", "c", "d", "e"];
    let sequences = [0, 1, 2, 3, 4].map(|it| it * i32::from(BATCH_RECORDS));
    let requests = values.iter().zip(sequences).flat_map(|(value, sequence)| {
        let batch = TestBatch::of(&vec![*value; BATCH_RECORDS.into()]);
        produce_request(-1, &[("orders", &batch.with_producer(7, 0, sequence))])
    });
    let requests: Vec<u8> = requests.collect();
    let mut dev = start();
    // The client acts as if it had received no response: first while only some batches may be
    // written, then after all of them, and then after a kill.
    for (response_count, is_killed) in [(2, false), (5, false), (5, true)] {
        if is_killed {
            assert_eq!(dev.signal(Signal::SIGKILL), None);
            dev.restart();
        }
        let mut client = connect(&dev).await;
        client.send(&requests).await;
        for sequence in &sequences[..response_count] {
            assert_eq!(client.receive_results().await, [(0, i64::from(*sequence))]);
        }
    }
    let expected = values.map(|it| format!("{it}\n").repeat(BATCH_RECORDS.into()));
    let stored = dev.run(["stream", "read", "orders"]).ok();
    assert!(stored == expected.concat(), "{} bytes", stored.len());
}

#[tokio::test]
async fn batch_that_is_too_old_to_compare_is_refused() {
    let dev = start();
    let mut client = connect(&dev).await;
    let batch = |value, sequence| TestBatch::of(&[value]).with_producer(7, 0, sequence);
    for sequence in 0..=80 {
        let result = client.produce("orders", &batch("tea", sequence)).await;
        assert_eq!(result, (0, i64::from(sequence)));
    }
    for (value, sequence, expected) in [
        ("other", 0, OUT_OF_ORDER),
        ("tea", 0, OUT_OF_ORDER),
        ("tea", 1, (0, 1)),
        ("tea", 81, (0, 81)),
    ] {
        let result = client.produce("orders", &batch(value, sequence)).await;
        assert_eq!(result, expected, "{value} {sequence}");
    }
}

#[tokio::test]
async fn new_epoch_replaces_its_predecessor() {
    let dev = start();
    let batch = |epoch, sequence| TestBatch::of(&["tea"]).with_producer(7, epoch, sequence);
    let mut client = connect(&dev).await;
    // No epoch waits for the response to the one before it.
    for epoch in 0..=10 {
        let frame = produce_request(-1, &[("orders", &batch(epoch, 0))]);
        client.send(&frame).await;
    }
    for offset in 0..=10 {
        assert_eq!(client.receive_results().await, [(0, offset)]);
    }
    let mut other = connect(&dev).await;
    assert_eq!(other.produce("orders", &batch(9, 1)).await, OLD_EPOCH);
    assert_eq!(other.produce("orders", &batch(10, 1)).await, (0, 11));
    let info = dev
        .run(["stream", "info", "orders", "--output=json"])
        .json();
    assert_eq!(info[0]["producer_count"], 1);
}

#[tokio::test]
async fn recovery_refuses_only_the_producers_that_lost_records() {
    let mut dev = start();
    assert_eq!(produce(&dev, 7, 0, &["tea"]).await, (0, 0));
    assert_eq!(produce(&dev, 8, 0, &["milk"]).await, (0, 1));
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    run(&mut shell("cp -Rp data/objects older", dev.dir.path())).ok();
    dev.restart();
    assert_eq!(produce(&dev, 8, 1, &["lost"]).await, (0, 2));
    assert_eq!(produce(&dev, 9, 0, &["lost"]).await, (0, 3));
    assert_eq!(dev.signal(Signal::SIGKILL), None);
    delete_log(&dev.data_dir());
    let restore = "rm -rf data/objects && mv older data/objects";
    run(&mut shell(restore, dev.dir.path())).ok();
    dev.run(["recover"]).ok();
    dev.restart();

    assert_eq!(produce(&dev, 8, 2, &["late"]).await, OUT_OF_ORDER);
    assert_eq!(produce(&dev, 9, 1, &["late"]).await, UNKNOWN_PRODUCER);
    assert_eq!(produce(&dev, 7, 1, &["coffee"]).await, (0, 2));
    assert_eq!(
        dev.run(["stream", "read", "orders"]).ok(),
        "tea\nmilk\ncoffee\n"
    );
}
