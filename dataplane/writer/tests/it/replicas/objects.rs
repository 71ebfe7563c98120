//! Tests of shipping, bucket ownership, deletions and purging while leadership changes.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::pb::v1::Reason;
use pyramid_runtime::SystemEntropy;
use pyramid_storage::object_names::ChunkName;
use pyramid_storage::owner_file::{self, OwnerFile};
use pyramid_storage::{Keks, MemoryStore, ObjectKey};
use pyramid_writer::log::raft::RaftTiming;
use pyramid_writer::task::Task::{self, Checkpointer, KeyRotation, Shipper, StoreMonitor};
use tokio::time::{Instant, sleep};

use super::{
    ALL_REPLICAS, CLEANUP_TASKS, Cluster, SHIPPING_TASKS, SNAPSHOT_TASKS, node_id, other_replicas,
};
use crate::harness::{append, eventually, wait_until};
use crate::machine::Machine;
use crate::ops::wait_for_metric;
use crate::ownership::{newer_version_failure, write_newer_file};
use crate::store::{STORE_DOWN, chunk_bases, names};

pub(super) const MIB: u64 = 1 << 20;

/// The maximum duration of a claim that does not wait for a challenge to time out.
const FAST_CLAIM_MAX: Duration = Duration::from_secs(10);

/// Flags with which records are shipped, and garbage is deleted, within seconds.
pub(super) const SHORT_AGES: [&str; 6] = [
    "--chunk-age",
    "1s",
    "--chunk-url-lifetime",
    "1s",
    "--orphan-age",
    "1s",
];

/// Flags for a log of which appends may use 14 MiB.
pub(super) const SMALL_LOG: [&str; 4] = ["--max-wal-bytes", "16777216", "--chunk-age", "1s"];

/// The size of the records that fill a log.
pub(super) const RECORD_BYTES: u64 = 128 << 10;

impl Cluster {
    pub(super) fn store(&self) -> &MemoryStore {
        &self.machines[0].store
    }

    pub(super) fn object_keys(&self) -> BTreeSet<ObjectKey> {
        self.store()
            .objects()
            .into_iter()
            .map(|(key, _)| key)
            .collect()
    }

    /// Returns the terms of the stored snapshots, oldest first.
    fn snapshot_terms(&self) -> Vec<u64> {
        let keys = self.object_keys();
        keys.iter()
            .filter_map(|key| names().parse_snapshot(key))
            .map(|name| name.term)
            .collect()
    }

    async fn owner_file(&self) -> OwnerFile {
        owner_file::read(self.store(), &names(), 0).await.unwrap().0
    }

    pub(super) async fn make_leader(&mut self, replica: usize) {
        wait_until("the transfer", async || {
            self.transfer(self.leader().await, node_id(replica))
                .await
                .is_ok()
        })
        .await;
        self.leader_among(&[replica]).await;
    }

    /// Appends a record, and waits until it is shipped and this leader has published a snapshot.
    pub(super) async fn ship_and_publish(&mut self, leader: usize, value: &str) {
        self[leader].ship("a", value).await;
        let term = self[leader].get_info().await.term;
        wait_until("a snapshot", async || {
            self.snapshot_terms().last() == Some(&term)
        })
        .await;
    }

    /// Appends one large record. Returns the reason if it is refused.
    pub(super) async fn append_large(&mut self, leader: usize) -> Result<(), Reason> {
        sleep(Duration::from_millis(100)).await;
        let request = append("a", &[&"x".repeat(RECORD_BYTES as usize)]);
        let appended = self[leader].session().await.append(request).await;
        appended.map(drop).map_err(|refusal| refusal.reason())
    }

    /// Appends `bytes`, none of which may be throttled.
    pub(super) async fn fill(&mut self, leader: usize, bytes: u64) {
        for _ in 0..bytes / RECORD_BYTES {
            self.append_large(leader).await.unwrap();
            let info = self[leader].get_info().await;
            assert!(info.wal_bytes <= info.wal_bytes_max / 10 * 7, "{info:?}");
        }
    }

    pub(super) async fn wal_bytes(&self, replica: usize) -> u64 {
        self[replica].get_info().await.wal_bytes
    }

    /// Waits until any replica exits, and returns its exit code and message.
    pub(super) async fn first_failure(&mut self) -> (u8, String) {
        let exited = async || {
            ALL_REPLICAS
                .into_iter()
                .find(|it| self[*it].running.is_finished())
        };
        let replica = eventually("an exit", exited).await;
        self.failure_of(replica).await
    }

    pub(super) fn assert_running(&self) {
        assert_eq!(
            ALL_REPLICAS.map(|replica| self[replica].running.is_finished()),
            [false; 3]
        );
    }

    /// Adds a new KEK to the key files of `replicas`. Returns its line in the file.
    pub(super) fn add_kek(&self, replicas: &[usize]) -> String {
        let file = Keks::generate("second", &SystemEntropy);
        let line = format!("{}\n", file.lines().last().unwrap());
        for &replica in replicas {
            let path = &self.configs[replica].kek_file;
            std::fs::write(path, std::fs::read_to_string(path).unwrap() + &line).unwrap();
        }
        line
    }
}

#[tokio::test(start_paused = true)]
async fn each_new_leader_ships_and_publishes_at_once() {
    let mut cluster = Cluster::with_stream_a(SNAPSHOT_TASKS, &SHORT_AGES).await;
    let mut incarnations = BTreeSet::new();
    for round in 0..6 {
        let leader = cluster.leader().await;
        let started = Instant::now();
        cluster.ship_and_publish(leader, "x").await;
        assert!(
            started.elapsed() < FAST_CLAIM_MAX,
            "round {round}: {:?}",
            started.elapsed()
        );
        let file = cluster.owner_file().await;
        assert_eq!(
            file.holder.term,
            Some(cluster[leader].get_info().await.term)
        );
        assert!(incarnations.insert(file.incarnation));
        if round % 2 == 0 {
            cluster.kill(leader).await;
        } else {
            cluster.stop(leader).await;
        }
        cluster.leader().await;
        cluster.start(leader).await;
        cluster.wait_until_caught_up(leader).await;
    }
    cluster.assert_running();
    assert_eq!(chunk_bases(cluster.store()), [0, 1, 2, 3, 4, 5]);
}

#[tokio::test(start_paused = true)]
async fn snapshots_of_the_last_leader_are_no_rollback() {
    let mut cluster = Cluster::with_stream_a(SNAPSHOT_TASKS, &SHORT_AGES).await;
    let old = cluster.leader().await;
    for _ in 0..10 {
        cluster[old].ship("a", "old").await;
        sleep(Duration::from_secs(2)).await;
    }
    wait_until("the pruning", async || cluster.snapshot_terms().len() == 2).await;
    cluster.kill(old).await;
    let new = cluster.leader().await;
    cluster.ship_and_publish(new, "new").await;
    assert_eq!(cluster[new].values("a", 0).await.len(), 11);
}

#[tokio::test(start_paused = true)]
async fn next_leader_uploads_open_seals_and_sweeps_duplicates() {
    let mut cluster = Cluster::with_stream_a(CLEANUP_TASKS, &SHORT_AGES).await;
    let old = cluster.leader().await;
    cluster[old].ship("a", "0").await;
    // The chunk reaches the store only after the leader has lost its majority.
    cluster
        .store()
        .slow_down_puts(".chunk", Duration::from_millis(500));
    cluster[old].append("a", &["1"]).await;
    cluster[old].seal_only("a").await;
    cluster.network.isolate(old);
    wait_until("the upload", async || {
        chunk_bases(cluster.store()) == [0, 1]
    })
    .await;
    let abandoned = cluster
        .object_keys()
        .into_iter()
        .rfind(|it| names().parse_chunk(it).is_some());

    let new = cluster.leader_among(&other_replicas(old)).await;
    cluster[new].wait_until_shipped("a").await;
    cluster.network.heal();
    wait_until("the sweep", async || chunk_bases(cluster.store()) == [0, 1]).await;
    assert!(!cluster.object_keys().contains(&abandoned.unwrap()));
    assert_eq!(
        cluster[new].values("a", 0).await,
        [(0, "0".to_owned()), (1, "1".to_owned())]
    );
}

#[tokio::test(start_paused = true)]
async fn paused_leader_neither_exits_nor_changes_objects() {
    // Like a process that was paused, replica 0 believes that it leads long after it was deposed.
    let mut cluster = Cluster::new(Task::ALL, &SHORT_AGES);
    let election_max = Duration::from_secs(600);
    cluster.configs[0].timing = RaftTiming {
        election_max,
        ..cluster.configs[0].timing
    };
    cluster.start_with_stream_a().await;
    cluster.make_leader(0).await;
    cluster.ship_and_publish(0, "0").await;
    cluster.network.isolate(0);

    let new = cluster.leader_among(&other_replicas(0)).await;
    cluster.add_kek(&ALL_REPLICAS);
    cluster.ship_and_publish(new, "1").await;
    wait_until("the rotation", async || {
        cluster[new].get_info().await.keks[0].unused
    })
    .await;
    sleep(Duration::from_secs(5)).await;
    let objects = cluster.store().objects();
    sleep(Duration::from_secs(20)).await;
    assert_eq!(cluster[0].get_info().await.leader_id, node_id(0));
    cluster.assert_running();

    cluster.network.heal();
    wait_until("stepping down", async || {
        cluster[0].get_info().await.leader_id == node_id(new)
    })
    .await;
    cluster.stop(0).await;
    assert_eq!(cluster.store().objects(), objects);
    cluster.start(0).await;
    cluster.wait_until_caught_up(0).await;
    cluster.make_leader(0).await;
    cluster.ship_and_publish(0, "2").await;
    assert_eq!(cluster[0].values("a", 0).await.len(), 3);
}

/// Makes every kind of object obsolete, and returns those objects.
async fn make_garbage(cluster: &mut Cluster) -> BTreeSet<ObjectKey> {
    let leader = cluster.leader().await;
    cluster[leader].put_stream("b").await;
    cluster[leader].ship("b", "deleted").await;
    cluster.ship_and_publish(leader, "trimmed").await;
    for chunk in cluster
        .object_keys()
        .iter()
        .filter_map(|key| names().parse_chunk(key))
    {
        let orphan = names().chunk(&ChunkName {
            r: !chunk.r,
            ..chunk
        });
        cluster
            .store()
            .tamper(&orphan, Bytes::from_static(b"a failed upload"));
    }
    let mut garbage = cluster.object_keys();
    garbage.remove(&names().owner_file(0));
    cluster[leader].trim("a", 1).await.unwrap();
    cluster[leader].delete_stream("b").await;
    cluster.add_kek(&ALL_REPLICAS);
    garbage
}

#[tokio::test(start_paused = true)]
async fn leader_without_a_majority_deletes_nothing() {
    // A leader notices the loss of its majority only after almost a second, so these steps put each
    // deletion into such a window.
    for step in 0..60 {
        let mut cluster = Cluster::with_stream_a(Task::ALL, &SHORT_AGES).await;
        let garbage = make_garbage(&mut cluster).await;
        sleep(Duration::from_millis(700) * step).await;
        ALL_REPLICAS
            .into_iter()
            .for_each(|replica| cluster.network.isolate(replica));
        sleep(Duration::from_millis(10)).await;
        let before = cluster.object_keys();
        sleep(Duration::from_secs(2)).await;
        let deleted: Vec<_> = before.difference(&cluster.object_keys()).cloned().collect();
        assert_eq!(deleted, [], "step {step}");
        for replica in ALL_REPLICAS {
            cluster.kill(replica).await;
        }
        if before.is_disjoint(&garbage) {
            return;
        }
    }
    panic!("the garbage was never deleted");
}

#[tokio::test(start_paused = true)]
async fn copy_of_all_volumes_is_refused() {
    let mut cluster = Cluster::with_stream_a(SNAPSHOT_TASKS, &SHORT_AGES).await;
    let leader = cluster.leader().await;
    cluster.ship_and_publish(leader, "0").await;
    // A copy that lacks an object is refused without a challenge.
    sleep(Duration::from_secs(10)).await;
    let owner = cluster.owner_file().await;
    let mut copy = Cluster::new(SNAPSHOT_TASKS, &[]);
    copy.machines = cluster.machines.each_ref().map(Machine::copy);
    copy.configs = cluster.configs.clone();
    for replica in ALL_REPLICAS {
        copy.start(replica).await;
    }
    // A failover among the copied replicas must not be mistaken for a failover of the owner.
    let first = copy.leader().await;
    copy.make_leader(other_replicas(first)[0]).await;

    let (code, text) = copy.first_failure().await;
    assert!(
        code == 83 && text.contains("another Writer uses these objects"),
        "{code}: {text}"
    );
    sleep(Duration::from_secs(60)).await;
    // The last replica has no leader, and finds the refusal in its log.
    for replica in ALL_REPLICAS {
        if copy.running[replica].is_some() {
            assert_eq!(copy.failure_of(replica).await.0, 83);
        }
    }
    assert_eq!(cluster.owner_file().await, owner);
    cluster[leader].ship("a", "1").await;
    cluster.assert_running();
}

#[tokio::test(start_paused = true)]
async fn newer_owner_file_fences_every_replica() {
    let mut cluster = Cluster::with_stream_a(SHIPPING_TASKS, &[]).await;
    let leader = cluster.leader().await;
    cluster[leader].ship("a", "0").await;
    write_newer_file(cluster.store(), "\"format\":2");
    for replica in ALL_REPLICAS {
        assert_eq!(cluster.failure_of(replica).await, newer_version_failure());
    }
}

#[tokio::test(start_paused = true)]
async fn restart_of_all_replicas_delays_only_shipping() {
    let mut cluster = Cluster::with_stream_a(SHIPPING_TASKS, &[]).await;
    let old = cluster.leader().await;
    cluster[old].ship("a", "0").await;
    for replica in ALL_REPLICAS {
        cluster.kill(replica).await;
    }
    let started = Instant::now();
    for replica in other_replicas(old) {
        cluster.start(replica).await;
    }
    let new = cluster.leader().await;
    cluster[new].append("a", &["1"]).await;
    assert!(
        started.elapsed() < FAST_CLAIM_MAX,
        "{:?}",
        started.elapsed()
    );
    cluster[new].seal("a").await;
    assert!(
        started.elapsed() >= Duration::from_secs(20),
        "the last leader may be running"
    );
}

#[tokio::test(start_paused = true)]
async fn failover_does_not_hide_a_rollback_of_all_volumes() {
    let mut cluster = Cluster::with_stream_a(SNAPSHOT_TASKS, &SHORT_AGES).await;
    let leader = cluster.leader().await;
    cluster[leader].ship("a", "0").await;
    let backups = cluster
        .machines
        .each_ref()
        .map(|machine| machine.disk.after_kill());
    cluster[leader].ship("a", "lost").await;
    sleep(Duration::from_secs(5)).await;
    for (replica, backup) in ALL_REPLICAS.into_iter().zip(backups) {
        cluster.kill(replica).await;
        cluster.machines[replica].disk = backup;
    }

    // The log grows past the newest snapshot while the store is down.
    cluster.store().fail_at_random(STORE_DOWN, 1);
    for replica in ALL_REPLICAS {
        cluster.start(replica).await;
    }
    let first = cluster.leader().await;
    for _ in 0..20 {
        cluster[first].append("a", &["other"]).await;
    }
    cluster.make_leader(other_replicas(first)[0]).await;
    cluster.store().clear_faults();
    let (code, text) = cluster.first_failure().await;
    assert!(
        code == 83 && text.contains("the volume was rolled back"),
        "{code}: {text}"
    );
}

#[tokio::test(start_paused = true)]
async fn absent_replica_catches_up_from_a_followers_log() {
    let mut cluster = Cluster::with_stream_a(Task::ALL, &SMALL_LOG).await;
    let old = cluster.leader().await;
    let [follower, absent] = other_replicas(old);
    cluster.kill(absent).await;
    cluster.fill(old, 4 * MIB).await;
    sleep(Duration::from_secs(10)).await;
    for replica in [old, follower] {
        assert!(cluster.wal_bytes(replica).await > 4 * MIB);
    }
    // Retaining the log for the absent replica causes no extra work.
    let idle = (
        cluster.store().changes(),
        cluster.machines[follower].disk.operations(),
    );
    sleep(Duration::from_secs(10)).await;
    assert_eq!(
        (
            cluster.store().changes(),
            cluster.machines[follower].disk.operations()
        ),
        idle
    );

    cluster.kill(old).await;
    cluster.start(absent).await;
    assert_eq!(cluster.leader().await, follower);
    cluster.start(old).await;
    cluster.wait_until_caught_up(absent).await;
    for replica in ALL_REPLICAS {
        wait_until("the purge", async || {
            cluster[follower].append("a", &["x"]).await;
            cluster.wal_bytes(replica).await < 2 * MIB
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn long_recovery_window_delays_no_purge() {
    let flags = [&SMALL_LOG[..], &["--recovery-window", "30d"]].concat();
    let mut cluster = Cluster::with_stream_a(SNAPSHOT_TASKS, &flags).await;
    cluster.fill(0, 24 * MIB).await;
    for replica in ALL_REPLICAS {
        assert!(
            cluster.wal_bytes(replica).await < 14 * MIB,
            "replica {replica}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn slow_follower_is_left_behind_before_the_log_fills() {
    let mut cluster = Cluster::with_stream_a(SNAPSHOT_TASKS, &SMALL_LOG).await;
    let leader = cluster.leader().await;
    let slow = other_replicas(leader)[0];
    cluster.network.slow_down(leader, slow);
    for _ in 0..24 * MIB / RECORD_BYTES {
        cluster.append_large(leader).await.unwrap();
    }
    let operations = cluster.machines[slow].disk.trace();
    assert!(
        operations
            .iter()
            .any(|it| it.path == "checkpoint/snapshot.tmp"),
        "no snapshot was installed"
    );
}

#[tokio::test(start_paused = true)]
async fn follower_with_a_full_disk_catches_up_later() {
    let mut cluster =
        Cluster::with_stream_a(SNAPSHOT_TASKS, &["--max-wal-bytes", "33554432"]).await;
    let leader = cluster.leader().await;
    let full = other_replicas(leader)[0];
    cluster.machines[full].disk.set_capacity(Some(0));
    cluster.fill(leader, 8 * MIB).await;
    sleep(Duration::from_secs(30)).await;
    let applied = async |replica: usize| cluster[replica].get_info().await.applied_index;
    assert!(applied(full).await < applied(leader).await);
    cluster.assert_running();

    cluster.machines[full].disk.set_capacity(None);
    cluster.wait_until_caught_up(full).await;
    cluster.make_leader(full).await;
    assert_eq!(
        cluster[full].seal("a").await.next_offset,
        8 * MIB / RECORD_BYTES
    );
}

#[tokio::test(start_paused = true)]
async fn full_disk_of_a_follower_is_reported_until_it_has_space() {
    let mut cluster = Cluster::with_stream_a(SNAPSHOT_TASKS, &SHORT_AGES).await;
    cluster.make_leader(0).await;
    let has_fault = async |cluster: &Cluster| !cluster[2].get_info().await.faults.is_empty();
    cluster.machines[2].disk.set_capacity(Some(0));
    cluster.fill(0, 3 * MIB).await;
    wait_until("the fault", async || has_fault(&cluster).await).await;
    cluster.change(&[], &[2]).await.unwrap_err();
    assert!(has_fault(&cluster).await);

    cluster.kill(1).await;
    sleep(Duration::from_secs(2)).await;
    let mut session = cluster[0].session().await;
    session.send(append("a", &["refused"])).await;
    let refused = session.response().await.unwrap_err().message;
    assert!(
        refused.contains("on replica 3, the disk of the write-ahead log"),
        "{refused}"
    );

    cluster.machines[2].disk.set_capacity(None);
    wait_until("the end of the fault", async || !has_fault(&cluster).await).await;
}

#[tokio::test(start_paused = true)]
async fn absent_replica_catches_up_after_a_followers_disk_was_full() {
    let flags = ["--max-wal-bytes", "67108864", "--chunk-age", "1s"];
    let mut cluster = Cluster::with_stream_a(SNAPSHOT_TASKS, &flags).await;
    let old = cluster.leader().await;
    let [full, absent] = other_replicas(old);
    cluster.kill(absent).await;
    cluster.fill(old, 8 * MIB).await;
    cluster.machines[full].disk.set_capacity(Some(0));
    // The disk turns out to be full when the log has filled a segment and needs another spare.
    let mut session = cluster[old].session().await;
    for _ in 0..2 * MIB / RECORD_BYTES {
        session
            .send(append("a", &[&"x".repeat(RECORD_BYTES as usize)]))
            .await;
    }
    sleep(Duration::from_secs(10)).await;
    cluster.machines[full].disk.set_capacity(None);

    let applied = cluster[old].get_info().await.applied_index;
    cluster.kill(old).await;
    cluster.start(absent).await;
    // Either replica may lead in the end, because a leader whose disk was full hands over.
    let has_applied = async || cluster[absent].get_info().await.applied_index >= applied;
    wait_until("catching up", has_applied).await;
}

/// Returns a cluster that reads its log from the disks, and ships only on request.
async fn without_cache() -> Cluster {
    let mut cluster = Cluster::new(
        &[StoreMonitor, KeyRotation, Shipper, Checkpointer],
        &["--max-wal-bytes", "268435456", "--chunk-bytes", "33554432"],
    );
    cluster
        .configs
        .iter_mut()
        .for_each(|config| config.cache_bytes_max = 0);
    cluster.start_with_stream_a().await;
    cluster
}

/// Flips a bit at `offset` in a block with a large record, in the middle of the first segment.
/// Returns the start of the message that reports it.
fn damage_log(machine: &Machine, offset: usize) -> String {
    let mut lsn = 0;
    let flip = |bytes: &mut Vec<u8>| {
        let is_block = |at: usize| bytes[at..].starts_with(b"PWB1");
        lsn = (1 << 20..)
            .step_by(4096)
            .find(|at| is_block(*at) && !is_block(at + 4096))
            .unwrap();
        bytes[lsn + offset] ^= 1;
    };
    machine
        .disk
        .damage("wal/0000000000000000.wal", flip)
        .unwrap();
    format!("acknowledged data is damaged at byte {lsn} of the log")
}

#[tokio::test(start_paused = true)]
async fn leader_exits_if_a_follower_needs_a_damaged_block() {
    let in_header = 8;
    let in_record = 5_000;
    for offset in [in_header, in_record] {
        let mut cluster = without_cache().await;
        let damaged = cluster.leader().await;
        let [intact, absent] = other_replicas(damaged);
        cluster.kill(absent).await;
        cluster.fill(damaged, 5 * MIB).await;
        cluster[damaged].seal("a").await;
        let expected = damage_log(&cluster.machines[damaged], offset);
        cluster.start(absent).await;
        let (code, text) = cluster.failure_of(damaged).await;
        assert!(code == 81 && text.starts_with(&expected), "{code}: {text}");

        assert_eq!(cluster.leader().await, intact);
        cluster.wait_until_caught_up(absent).await;
        let series = |replica| format!("peer_acknowledging{{peer=\"{}\"}}", node_id(replica));
        wait_for_metric(&cluster[intact], &series(damaged), 0.0).await;
        wait_for_metric(&cluster[intact], &series(absent), 1.0).await;
        wait_for_metric(&cluster[intact], "voters_acknowledging", 2.0).await;
        // Startup does not need the damaged block.
        cluster.start(damaged).await;
        cluster[intact].append("a", &["x"]).await;
        cluster.wait_until_caught_up(damaged).await;
    }
}

#[tokio::test(start_paused = true)]
async fn next_leader_ships_records_that_are_damaged_on_the_last() {
    let mut cluster = without_cache().await;
    let damaged = cluster.leader().await;
    cluster.fill(damaged, 2 * MIB).await;
    let expected = damage_log(&cluster.machines[damaged], 5_000);
    cluster[damaged].seal_only("a").await;
    let (code, text) = cluster.failure_of(damaged).await;
    assert!(code == 81 && text.starts_with(&expected), "{code}: {text}");
    let next = cluster.leader().await;
    assert_eq!(
        cluster[next].wait_until_shipped("a").await.next_offset,
        2 * MIB / RECORD_BYTES
    );
}

#[tokio::test(start_paused = true)]
async fn leader_with_a_full_disk_hands_over() {
    let mut cluster = Cluster::with_stream_a(SHIPPING_TASKS, &[]).await;
    let full = cluster.leader().await;
    cluster.machines[full].disk.set_capacity(Some(0));
    // The disk turns out to be full when the log has filled a segment and needs another spare.
    let record = "x".repeat(RECORD_BYTES as usize);
    let mut session = cluster[full].session().await;
    for _ in 0..3 * MIB / RECORD_BYTES {
        session.send(append("a", &[&record])).await;
    }
    let new = cluster.leader_among(&other_replicas(full)).await;
    cluster.fill(new, MIB).await;
    cluster[new].seal("a").await;
    cluster.machines[full].disk.set_capacity(None);
    cluster.wait_until_caught_up(full).await;
    cluster.assert_running();
}

#[tokio::test(start_paused = true)]
async fn leader_makes_room_on_followers_that_are_fuller() {
    // On its own, the leader would neither seal nor publish during this test.
    let mut cluster = Cluster::new(
        SNAPSHOT_TASKS,
        &["--max-wal-bytes", "268435456", "--chunk-bytes", "33554432"],
    );
    for follower in other_replicas(0) {
        cluster.configs[follower].wal_bytes_max = Some(8 * MIB);
    }
    cluster.start_with_stream_a().await;
    cluster.make_leader(0).await;
    cluster[0].ship("a", "0").await;
    cluster.store().fail_at_random(STORE_DOWN, 1);
    let refusal = eventually("a refusal", async || cluster.append_large(0).await.err()).await;
    assert_eq!(refusal, Reason::WalFull);

    // No further append gives the followers the entry that a second checkpoint needs.
    cluster.store().clear_faults();
    for follower in other_replicas(0) {
        wait_until("the purge", async || {
            cluster.wal_bytes(follower).await < 4 * MIB
        })
        .await;
    }
    for _ in 0..8 * MIB / RECORD_BYTES {
        wait_until("an append", async || cluster.append_large(0).await.is_ok()).await;
    }
    cluster.assert_running();
}

#[tokio::test(start_paused = true)]
async fn new_kek_is_used_once_the_reachable_replicas_have_it() {
    let mut cluster = Cluster::with_stream_a(CLEANUP_TASKS, &SHORT_AGES).await;
    let old = cluster.leader().await;
    let [late, absent] = other_replicas(old);
    cluster.ship_and_publish(old, "0").await;
    cluster.stop(absent).await;
    let new_key = cluster.add_kek(&[old]);
    sleep(Duration::from_secs(15)).await;
    cluster[old].put_stream("b").await;
    // `pyramid keys install` waits for this order and these flags.
    let keks = cluster[old].get_info().await.keks;
    let keks: Vec<_> = keks
        .iter()
        .map(|kek| (&*kek.id, kek.stream_count, kek.unused))
        .collect();
    assert_eq!(keks, [("kek-1", 2, false), ("second", 0, false)]);

    let add_key = |cluster: &Cluster, replica: usize| {
        let path = &cluster.configs[replica].kek_file;
        std::fs::write(path, std::fs::read_to_string(path).unwrap() + &new_key).unwrap();
    };
    add_key(&cluster, late);
    wait_until("the rotation", async || {
        cluster[old].streams_per_kek().await == [0, 2]
    })
    .await;

    cluster.start(absent).await;
    cluster
        .wait_for_report(old, "the key file has no key \\\"second\\\"")
        .await;
    cluster.transfer(old, node_id(absent)).await.unwrap_err();
    add_key(&cluster, absent);
    wait_for_metric(&cluster[absent], "fault{kind=\"keys\"}", 0.0).await;
    wait_until("the transfer", async || {
        cluster.transfer(old, node_id(absent)).await.is_ok()
    })
    .await;
    cluster[absent].ship("a", "1").await;
}

#[tokio::test(start_paused = true)]
async fn replica_that_missed_a_rotation_starts_with_the_new_kek() {
    let mut cluster = Cluster::with_stream_a(CLEANUP_TASKS, &SHORT_AGES).await;
    let old = cluster.leader().await;
    let [present, absent] = other_replicas(old);
    cluster.ship_and_publish(old, "0").await;
    cluster.stop(absent).await;
    let new_key = cluster.add_kek(&[old, present]);
    wait_until("the rotation", async || {
        let oldest = cluster[old].get_info().await.keks.remove(0);
        oldest.id == "kek-1" && oldest.unused
    })
    .await;

    // This replica's checkpoint still needs the key that is gone.
    std::fs::write(&cluster.configs[absent].kek_file, &new_key).unwrap();
    cluster.start(absent).await;
    wait_until("the transfer", async || {
        cluster.transfer(old, node_id(absent)).await.is_ok()
    })
    .await;
    cluster[absent].ship("a", "1").await;
    assert_eq!(cluster[absent].values("a", 0).await.len(), 2);
}
