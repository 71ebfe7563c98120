//! Tests of what follows a restart of all replicas: the wait for the claim, hiccups of the network,
//! and the comparison with the object store.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_storage::chunk::READABLE_VERSIONS;
use pyramid_storage::object_names::ChunkName;
use pyramid_storage::object_store::{Fault, StoreOperation};
use pyramid_writer::log::raft::RaftTiming;
use pyramid_writer::task::Task;
use tokio::time::{Instant, sleep};

use super::{ALL_REPLICAS, BASE_TASKS, CLEANUP_TASKS, Cluster, SHIPPING_TASKS, SNAPSHOT_TASKS};
use crate::harness::{DEADLINE, read};
use crate::store::{STORE_DOWN, chunk_bases, names};

const SECOND: Duration = Duration::from_secs(1);

/// How long a hiccup lasts: a little longer than the leader's lease.
const HICCUP: Duration = Duration::from_millis(1_300);

/// The time between two hiccups, which is shorter than each timer under test.
const HICCUP_INTERVAL: Duration = Duration::from_secs(3);

impl Cluster {
    /// Returns a cluster with one shipped record, whose replicas were killed. Replica 0 led last.
    async fn killed(tasks: &'static [Task], flags: &[&str]) -> Self {
        let mut cluster = Self::with_stream_a(tasks, flags).await;
        cluster[0].ship("a", "0").await;
        sleep(10 * SECOND).await;
        for replica in ALL_REPLICAS {
            cluster.kill(replica).await;
        }
        cluster
    }

    /// Returns a killed cluster whose volumes lack an archived record, which `leader` has written.
    async fn rolled_back(leader: usize) -> Self {
        let mut cluster = Self::with_stream_a(SNAPSHOT_TASKS, &[]).await;
        cluster[0].ship("a", "old").await;
        sleep(5 * SECOND).await;
        let backups = cluster
            .machines
            .each_ref()
            .map(|machine| machine.disk.copy(1));
        if leader != 0 {
            cluster.make_leader(leader).await;
        }
        cluster[leader].append("a", &["real"]).await;
        sleep(5 * SECOND).await;
        for (replica, backup) in ALL_REPLICAS.into_iter().zip(backups) {
            cluster.kill(replica).await;
            cluster.machines[replica].disk = backup;
        }
        cluster
    }

    /// Returns a restarted cluster in which replica 1 leads, and needs replica 2. That one does not
    /// campaign during a hiccup, like a paused process.
    async fn without_last_leader(tasks: &'static [Task], flags: &[&str]) -> Self {
        let mut cluster = Self::killed(tasks, flags).await;
        cluster.configs[2].timing = RaftTiming::new(3 * SECOND);
        cluster.start(1).await;
        cluster.start(2).await;
        assert_eq!(cluster.leader().await, 1);
        cluster
    }

    /// Lets the lease of replica 1 lapse again and again within its term, until `is_done`.
    async fn hiccup_until(&self, is_done: impl Fn() -> bool) {
        let started = Instant::now();
        let term = self[1].get_info().await.term;
        while !is_done() {
            assert!(
                started.elapsed() < DEADLINE,
                "the work starts over after each hiccup"
            );
            self.network.cut(1, 2);
            sleep(HICCUP).await;
            assert!(!self[1].get_info().await.leader);
            self.network.heal();
            self.leader_among(&[1]).await;
            sleep(HICCUP_INTERVAL).await;
        }
        assert_eq!(self[1].get_info().await.term, term);
    }

    /// Returns whether a replica, which may have exited, opens an append session or starts a read.
    async fn serves(&self, replica: usize) -> bool {
        let mut calls = self[replica].calls.clone();
        if calls
            .append(tokio_stream::empty::<pb::AppendRequest>())
            .await
            .is_ok()
        {
            return true;
        }
        let request = pb::ReadRequest {
            chunk_versions: READABLE_VERSIONS.to_vec(),
            ..read("a", 0)
        };
        let Ok(items) = calls.read(request).await else {
            return false;
        };
        let first = items.into_inner().next().await.and_then(Result::ok);
        matches!(
            first.and_then(|response| response.item),
            Some(Item::Start(_))
        )
    }

    async fn assert_silent(&self, replicas: &[usize], time: Duration) {
        let started = Instant::now();
        while started.elapsed() < time {
            for &replica in replicas {
                assert!(
                    !self.serves(replica).await,
                    "{replica} after {:?}",
                    started.elapsed()
                );
            }
            sleep(SECOND / 10).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn hiccups_do_not_restart_the_wait_for_the_claim() {
    let mut cluster = Box::pin(Cluster::without_last_leader(SNAPSHOT_TASKS, &[])).await;
    let started = Instant::now();
    let term = cluster[1].get_info().await.term;
    cluster[1].append("a", &["1"]).await;
    let is_archived = || {
        let keys = cluster.object_keys();
        keys.iter()
            .filter_map(|key| names().parse_archive(key))
            .any(|name| name.term == term)
    };
    cluster.hiccup_until(is_archived).await;
    let took = started.elapsed().as_secs();
    assert!((20..40).contains(&took), "{took} s");
}

#[tokio::test(start_paused = true)]
async fn hiccups_neither_cancel_nor_repeat_an_upload() {
    let mut cluster = Box::pin(Cluster::without_last_leader(SHIPPING_TASKS, &[])).await;
    cluster[1].ship("a", "1").await;
    // The put ends just before the lease lapses, while it has lapsed, and after several lapses.
    for (base, put_ms) in (2..).zip([500, 1_200, 15_000]) {
        cluster
            .store()
            .slow_down_puts(".chunk", Duration::from_millis(put_ms));
        cluster[1].append("a", &["x"]).await;
        cluster[1].seal_only("a").await;
        cluster
            .hiccup_until(|| chunk_bases(cluster.store()).contains(&base))
            .await;
        cluster[1].wait_until_shipped("a").await;
    }
    assert_eq!(chunk_bases(cluster.store()), [0, 1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn hiccups_do_not_drop_the_snapshot_candidate() {
    let flags = ["--chunk-age", "1s"];
    let mut cluster = Box::pin(Cluster::without_last_leader(SNAPSHOT_TASKS, &flags)).await;
    cluster.ship_and_publish(1, "1").await;
    sleep(10 * SECOND).await;
    let newest = |cluster: &Cluster| {
        cluster
            .object_keys()
            .into_iter()
            .rfind(|key| names().parse_snapshot(key).is_some())
    };
    let before = newest(&cluster);
    cluster.store().slow_down_puts(".pys", 15 * SECOND);
    cluster[1].ship("a", "2").await;
    cluster.hiccup_until(|| newest(&cluster) != before).await;
}

#[tokio::test(start_paused = true)]
async fn hiccups_do_not_restart_the_orphan_age() {
    let flags = ["--chunk-age", "1s", "--orphan-age", "20s"];
    let mut cluster = Box::pin(Cluster::without_last_leader(CLEANUP_TASKS, &flags)).await;
    cluster.ship_and_publish(1, "1").await;
    let chunk = cluster
        .object_keys()
        .iter()
        .find_map(|key| names().parse_chunk(key))
        .unwrap();
    let orphan = names().chunk(&ChunkName {
        r: !chunk.r,
        ..chunk
    });
    cluster
        .store()
        .tamper(&orphan, Bytes::from_static(b"a failed upload"));
    cluster
        .hiccup_until(|| !cluster.object_keys().contains(&orphan))
        .await;
}

#[tokio::test(start_paused = true)]
async fn hiccups_do_not_turn_back_the_running_time() {
    let flags = ["--chunk-url-lifetime", "10s"];
    let mut cluster = Box::pin(Cluster::without_last_leader(CLEANUP_TASKS, &flags)).await;
    cluster[1].ship("a", "1").await;
    // The Writer logs nothing, and so no time, while the chunks wait for their readers.
    cluster[1].delete_stream("a").await;
    cluster
        .hiccup_until(|| chunk_bases(cluster.store()).is_empty())
        .await;
}

#[tokio::test(start_paused = true)]
async fn wait_for_the_claim_survives_changes_of_leader() {
    let mut cluster = Cluster::killed(SHIPPING_TASKS, &[]).await;
    for replica in ALL_REPLICAS {
        cluster.machines[replica].disk = cluster.machines[replica].disk.copy(1);
        cluster.start(replica).await;
    }
    let first = cluster.leader().await;
    cluster[first].append("a", &["1"]).await;
    cluster[first].seal_only("a").await;
    let mut is_shipped = Vec::new();
    for round in 1..=5 {
        sleep(8 * SECOND).await;
        is_shipped.push(chunk_bases(cluster.store()).contains(&1));
        cluster.make_leader((first + round) % 3).await;
    }
    assert_eq!(
        (is_shipped[1], is_shipped[4]),
        (false, true),
        "{is_shipped:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn last_leader_is_challenged_unless_it_follows_in_its_place() {
    for is_moved in [false, true] {
        let mut cluster = Cluster::killed(SHIPPING_TASKS, &[]).await;
        cluster.configs[0].timing = RaftTiming::new(3 * SECOND);
        if is_moved {
            cluster.machines[0].disk = cluster.machines[0].disk.copy(1);
        }
        for replica in ALL_REPLICAS {
            cluster.start(replica).await;
        }
        let leader = cluster.leader_among(&[1, 2]).await;
        let started = Instant::now();
        cluster[leader].ship("a", "1").await;
        let took = started.elapsed().as_secs();
        let expected = if is_moved { 19..40 } else { 0..5 };
        assert!(expected.contains(&took), "{took} s");
    }
}

#[tokio::test(start_paused = true)]
async fn restored_volumes_serve_nothing_and_stay_refused() {
    let cases = [
        (Duration::ZERO, 0, "the volume was rolled back"),
        (4 * SECOND, 0, "the volume was rolled back"),
        // The backups do not know the incarnation of a later leader.
        (Duration::ZERO, 1, "another Writer"),
    ];
    for (listing_time, leader, reason) in cases {
        let mut cluster = Cluster::rolled_back(leader).await;
        let objects = cluster.store().objects();
        for replica in ALL_REPLICAS {
            cluster
                .store()
                .fail_next(StoreOperation::List, Fault::Delay(listing_time));
            cluster.start(replica).await;
        }
        cluster.assert_silent(&ALL_REPLICAS, 30 * SECOND).await;
        assert_eq!(cluster.store().objects(), objects);
        let has_exited = |replica: &usize| cluster[*replica].running.is_finished();
        let exited: Vec<_> = ALL_REPLICAS.into_iter().filter(has_exited).collect();
        assert!(exited.len() >= 2, "{exited:?}");
        for &replica in &exited {
            let (code, text) = cluster.failure_of(replica).await;
            assert!(code == 83 && text.contains(reason), "{code}: {text}");
        }

        cluster.store().fail_at_random(STORE_DOWN, 1);
        for &replica in &exited {
            cluster.start(replica).await;
        }
        cluster.assert_silent(&ALL_REPLICAS, 15 * SECOND).await;
        // The votes of the fenced replicas let the last one commit the entry that fences it.
        for replica in ALL_REPLICAS.into_iter().filter(|it| !exited.contains(it)) {
            assert_eq!(cluster.failure_of(replica).await.0, 83);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn intact_replica_refuses_the_log_of_a_restored_majority() {
    // Nothing is archived, so the object store does not reveal the rollback.
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    sleep(5 * SECOND).await;
    let backups = [1, 2].map(|replica| (replica, cluster.machines[replica].disk.copy(1)));
    for text in ["one", "two", "three"] {
        cluster[0].append("a", &[text]).await;
    }
    for replica in ALL_REPLICAS {
        cluster.kill(replica).await;
    }
    for (replica, backup) in backups {
        cluster.machines[replica].disk = backup;
        cluster.start(replica).await;
    }
    let leader = cluster.leader().await;
    cluster.start(0).await;
    cluster
        .wait_for_report(leader, "log lacks entries that replica 1 has committed")
        .await;
    assert!(!cluster[0].running.is_finished());
}

#[tokio::test(start_paused = true)]
async fn restored_volumes_without_owner_file_are_refused() {
    for restores_file in [false, true] {
        let mut cluster = Cluster::rolled_back(0).await;
        cluster.store().lose(&names().owner_file(0));
        let objects = cluster.store().objects();
        for replica in ALL_REPLICAS {
            cluster.configs[replica].restore_owner_file = restores_file;
            cluster.start(replica).await;
        }
        cluster.assert_silent(&ALL_REPLICAS, 30 * SECOND).await;
        assert_eq!(cluster.store().objects(), objects);
        let has_exited = |replica: &usize| cluster[*replica].running.is_finished();
        let exited: Vec<_> = ALL_REPLICAS.into_iter().filter(has_exited).collect();
        assert!(exited.len() >= 2, "{exited:?}");
        for replica in exited {
            let (code, text) = cluster.failure_of(replica).await;
            assert!(
                code == 83 && text.contains("the volume was rolled back"),
                "{code}: {text}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn volumes_of_another_history_do_not_restore_the_file() {
    let mut cluster = Cluster::killed(SNAPSHOT_TASKS, &[]).await;
    let mut others = cluster
        .machines
        .each_ref()
        .map(|machine| machine.disk.copy(1));
    // Both sets of volumes lead the next term. The first grows longer, and the second archives.
    cluster.store().fail_at_random(STORE_DOWN, 1);
    for appends in [50, 1] {
        for replica in ALL_REPLICAS {
            cluster.start(replica).await;
        }
        sleep(40 * SECOND).await;
        let leader = cluster.leader().await;
        for _ in 0..appends {
            cluster[leader].append("a", &["1"]).await;
        }
        sleep(5 * SECOND).await;
        for (replica, other) in ALL_REPLICAS.into_iter().zip(&mut others) {
            cluster.kill(replica).await;
            std::mem::swap(&mut cluster.machines[replica].disk, other);
        }
        cluster.store().clear_faults();
    }

    cluster.store().lose(&names().owner_file(0));
    let objects = cluster.store().objects();
    for replica in ALL_REPLICAS {
        cluster.configs[replica].restore_owner_file = true;
        cluster.start(replica).await;
    }
    cluster.assert_silent(&ALL_REPLICAS, 30 * SECOND).await;
    assert_eq!(cluster.store().objects(), objects);
    let has_exited = |replica: &usize| cluster[*replica].running.is_finished();
    let exited: Vec<_> = ALL_REPLICAS.into_iter().filter(has_exited).collect();
    assert!(exited.len() >= 2, "{exited:?}");
    for replica in exited {
        assert_eq!(cluster.failure_of(replica).await.0, 83);
    }
}

#[tokio::test(start_paused = true)]
async fn current_volumes_restore_the_owner_file() {
    let mut cluster = Cluster::killed(SNAPSHOT_TASKS, &[]).await;
    cluster.store().lose(&names().owner_file(0));
    for replica in ALL_REPLICAS {
        cluster.configs[replica].restore_owner_file = true;
        cluster.start(replica).await;
    }
    sleep(30 * SECOND).await;
    assert!(cluster.object_keys().contains(&names().owner_file(0)));
    let leader = cluster.leader().await;
    cluster[leader].ship("a", "1").await;
    assert_eq!(cluster[leader].get_info().await.epoch, 0);
    assert_eq!(cluster.texts().await, ["0", "1"]);
    cluster.assert_running();
}

#[tokio::test(start_paused = true)]
async fn restart_without_the_store_serves_after_five_seconds() {
    let mut cluster = Cluster::killed(SNAPSHOT_TASKS, &[]).await;
    cluster.store().fail_at_random(STORE_DOWN, 1);
    let started = Instant::now();
    for replica in ALL_REPLICAS {
        cluster.start(replica).await;
    }
    cluster.assert_silent(&ALL_REPLICAS, 3 * SECOND).await;
    let leader = cluster.leader().await;
    cluster[leader].append("a", &["1"]).await;
    assert_eq!(started.elapsed().as_secs(), 5);
}

#[tokio::test(start_paused = true)]
async fn follower_behind_the_archive_catches_up_and_leads_at_once() {
    let mut cluster = Cluster::with_stream_a(SNAPSHOT_TASKS, &[]).await;
    cluster.wait_until_caught_up(2).await;
    cluster.kill(2).await;
    cluster[0].append("a", &["0"]).await;
    sleep(5 * SECOND).await;
    cluster.network.isolate(2);
    cluster.start(2).await;
    cluster.assert_silent(&[2], 15 * SECOND).await;
    assert_eq!(cluster[2].get_info().await.fence, "");

    // The listing from its start suffices.
    cluster.network.heal();
    cluster.wait_until_caught_up(2).await;
    for _ in 0..10 {
        cluster
            .store()
            .fail_next(StoreOperation::List, Fault::Delay(DEADLINE));
    }
    let started = Instant::now();
    cluster.make_leader(2).await;
    cluster[2].append("a", &["1"]).await;
    assert!(started.elapsed() < 2 * SECOND, "{:?}", started.elapsed());
    cluster.assert_running();
}
