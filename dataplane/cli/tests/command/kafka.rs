//! Tests of idempotent Kafka producers against a real Writer. `make kafka-test` runs real clients.

use nix::sys::signal::Signal;
use pyramid_kafka::testing::{TestBatch, TestClient, request};
use tokio::net::TcpStream;

use crate::harness::{DevProcess, run, shell};
use crate::recover::delete_log;

const OUT_OF_ORDER: (i16, i64) = (45, -1);
const UNKNOWN_PRODUCER: (i16, i64) = (59, -1);

fn start() -> DevProcess {
    DevProcess::start_with(&["--kafka", "127.0.0.1:0"]).with_orders(&[])
}

/// Sends a batch on a new connection, and returns its error code and offset.
async fn produce(dev: &DevProcess, producer_id: i64, sequence: i32, values: &[&str]) -> (i16, i64) {
    let address = dev.startup_info["kafka"].as_str().unwrap();
    let mut client = TestClient(Box::new(TcpStream::connect(address).await.unwrap()));
    let batch = TestBatch::of(values).with_producer(producer_id, 0, sequence);
    client.produce("orders", &batch).await
}

#[tokio::test]
async fn metadata_lists_the_streams() {
    let dev = start();
    let address = dev.startup_info["kafka"].as_str().unwrap();
    let mut client = TestClient(Box::new(TcpStream::connect(address).await.unwrap()));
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
    assert_eq!(produce(&dev, 7, 0, &large).await, (0, -1));
    assert_eq!(produce(&dev, 8, 0, &["milk"]).await, (0, 4_096));
    assert_eq!(produce(&dev, 8, 0, &["other"]).await, OUT_OF_ORDER);
    let expected = "tea\n".repeat(4_096) + "milk\ntea\n";
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), expected);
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
