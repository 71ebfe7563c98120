//! Tests that an erasure and a deletion remove their records from the files of every replica.

use std::time::Duration;

use pyramid_protocol::pb::v1 as pb;
use pyramid_wal::disk::Disk as _;
use pyramid_writer::task::Task::{
    self, Archiver, Checkpointer, Cleaner, Compactor, KeyRotation, Shipper, StoreMonitor,
};
use tokio::time::{Instant, sleep};

use super::objects::{MIB, SHORT_AGES, SMALL_LOG};
use super::{ALL_REPLICAS, Cluster};
use crate::harness::wait_until;
use crate::ops::scrape;

const TASKS: &[Task] = &[
    StoreMonitor,
    KeyRotation,
    Shipper,
    Archiver,
    Checkpointer,
    Cleaner,
    Compactor,
];

const MARKER: &str = "q7Zk-a-secret";

/// Returns for each replica whether its WAL would hold the marker after a power cut.
fn marked(cluster: &Cluster) -> [bool; 3] {
    ALL_REPLICAS.map(|replica| {
        let disk = cluster.machines[replica].disk.after_power_cut(|_| false);
        disk.list("wal").unwrap().iter().any(|name| {
            let bytes = disk.contents(&format!("wal/{name}")).unwrap();
            String::from_utf8_lossy(&bytes).contains(MARKER)
        })
    })
}

/// Returns an idle cluster, led by replica 0, whose replicas all store the marker at offset 0.
async fn with_marker(flags: &[&str]) -> Cluster {
    let flags = [flags, &["--recovery-window", "10s"]].concat();
    let mut cluster = Cluster::with_stream_a(TASKS, &flags).await;
    cluster.make_leader(0).await;
    cluster[0].ship("a", MARKER).await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(marked(&cluster), [true; 3]);
    cluster
}

async fn erase_marker(cluster: &mut Cluster) {
    let request = pb::EraseRequest {
        stream: "a".to_owned(),
        includes_deletion_events: false,
        end: Some(cluster[0].position("a", 1).await),
        keys: Vec::new(),
        ranges: vec![pb::OffsetRange {
            base_offset: 0,
            next_offset: 1,
        }],
        reason: "a test".to_owned(),
    };
    cluster[0].calls.erase(request).await.unwrap();
}

async fn wait_for_completion(cluster: &Cluster) {
    wait_until("the completion", async || {
        cluster[0].info("a").await.erasure.is_none()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn idle_replicas_erase_a_record_within_the_bound() {
    // With the default chunk age, the snapshots are a whole window apart.
    for flags in [&SHORT_AGES[..], &SHORT_AGES[2..]] {
        let mut cluster = with_marker(flags).await;
        erase_marker(&mut cluster).await;
        let started = Instant::now();
        wait_for_completion(&cluster).await;
        // These are the parts of a pass in `docs/reference/limits.md`.
        let bound = Duration::from_secs(1 + 1 + 31 + 10);
        assert!(started.elapsed() <= bound, "{:?}", started.elapsed());
        assert_eq!(marked(&cluster), [false; 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn erasure_waits_for_the_files_of_an_absent_replica() {
    let mut cluster = with_marker(&SHORT_AGES).await;
    cluster.power_off(2).await;
    erase_marker(&mut cluster).await;
    sleep(Duration::from_secs(100)).await;
    let progress = cluster[0].info("a").await.erasure.unwrap();
    assert!(progress.message.contains("replica 3"), "{progress:?}");
    cluster.start(2).await;
    wait_for_completion(&cluster).await;
    assert_eq!(marked(&cluster), [false; 3]);
}

#[tokio::test(start_paused = true)]
async fn replica_scrubs_its_old_log_after_installing_a_snapshot() {
    let mut cluster = with_marker(&[&SMALL_LOG[..], &SHORT_AGES[2..]].concat()).await;
    cluster.power_off(2).await;
    cluster.fill(0, 12 * MIB).await;
    erase_marker(&mut cluster).await;
    // The leader has purged what the replica lacks.
    assert!(cluster.wal_bytes(0).await < 12 * MIB);
    assert!(marked(&cluster)[2]);
    cluster.start(2).await;
    wait_for_completion(&cluster).await;
    assert_eq!(marked(&cluster), [false; 3]);
}

async fn is_deleting(cluster: &Cluster) -> bool {
    scrape(&cluster[0]).await["streams_deleting"] > 0.0
}

#[tokio::test(start_paused = true)]
async fn idle_replicas_remove_a_deleted_stream_within_the_bound() {
    for has_pending_erasure in [false, true] {
        let mut cluster = with_marker(&SHORT_AGES[2..]).await;
        if has_pending_erasure {
            erase_marker(&mut cluster).await;
        }
        cluster[0].delete_stream("a").await;
        let started = Instant::now();
        assert!(is_deleting(&cluster).await);
        wait_until("the deletion", async || !is_deleting(&cluster).await).await;
        // This is the bound for the volumes in `docs/reference/limits.md`.
        let bound = Duration::from_secs(31 + 10);
        assert!(started.elapsed() <= bound, "{:?}", started.elapsed());
        assert_eq!(marked(&cluster), [false; 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn deletion_waits_for_the_files_of_an_absent_replica() {
    let mut cluster = with_marker(&SHORT_AGES).await;
    cluster.power_off(2).await;
    cluster[0].delete_stream("a").await;
    sleep(Duration::from_secs(100)).await;
    assert!(is_deleting(&cluster).await);
    cluster.start(2).await;
    wait_until("the deletion", async || !is_deleting(&cluster).await).await;
    assert_eq!(marked(&cluster), [false; 3]);
}

#[tokio::test(start_paused = true)]
async fn old_key_of_a_deleted_stream_does_not_wait_for_an_absent_replica() {
    let mut cluster = with_marker(&SHORT_AGES).await;
    cluster.power_off(2).await;
    cluster[0].delete_stream("a").await;
    cluster.add_kek(&[0, 1]);
    wait_until("the rotation", async || {
        cluster[0].get_info().await.keks[0].unused
    })
    .await;
    assert!(!is_deleting(&cluster).await);
}
