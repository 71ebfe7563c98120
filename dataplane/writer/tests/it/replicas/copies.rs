//! Tests of replicas that run on a copy of a volume or of the object store.

use std::sync::Arc;
use std::time::Duration;

use pyramid_membership::plan::{self, Step};
use pyramid_protocol::ExitCode;
use pyramid_protocol::pb::v1::{self as pb, DataState};
use pyramid_storage::MemoryStore;
use pyramid_wal::disk::sim::SimDisk;
use tokio::time::sleep;

use super::objects::SHORT_AGES;
use super::{ALL_REPLICAS, BASE_TASKS, Cluster, SNAPSHOT_TASKS, raft_address};
use crate::harness::{CLUSTER, append, wait_until};
use crate::machine::Machine;
use crate::ops::wait_for_metric;
use crate::store::STORE_DOWN;

const OTHER_STORE: &str = "fault{kind=\"other_store\"}";

impl Cluster {
    pub(super) fn copy_store(&self) -> Arc<MemoryStore> {
        let copy = Arc::<MemoryStore>::default();
        for (key, bytes) in self.store().objects() {
            copy.tamper(&key, bytes);
        }
        copy
    }

    /// Returns a stopped machine that has recovered the Writer from a copy of the store.
    async fn rehearse_recovery(&self) -> Machine {
        let mut machine = self.machines[0].copy();
        machine.disk = SimDisk::new();
        machine.store = self.copy_store();
        let mut recovered = machine.start(&[]).await;
        let request = pb::RecoverRequest {
            cluster_id: CLUSTER.to_vec().into(),
            take_over: true,
            ..Default::default()
        };
        recovered.admin.recover(request).await.unwrap();
        wait_until("the recovery", async || recovered.get_info().await.leader).await;
        recovered.stop().await;
        machine
    }

    async fn restart_with_store(&mut self, replica: usize, store: Arc<MemoryStore>) {
        self.stop(replica).await;
        self.machines[replica].store = store;
        self.start(replica).await;
    }

    /// Returns an idle cluster with a shipped record and a snapshot, which replica 0 leads.
    async fn idle() -> Self {
        let mut cluster = Self::with_stream_a(SNAPSHOT_TASKS, &SHORT_AGES).await;
        cluster.ship_and_publish(0, "0").await;
        sleep(Duration::from_secs(10)).await;
        cluster
    }

    /// Runs the disk and the store of `stranger` at the addresses of replica 2.
    async fn start_stranger(&mut self, stranger: &Machine) {
        self.kill(2).await;
        self.machines[2].disk = stranger.disk.clone();
        self.machines[2].store = Arc::clone(&stranger.store);
        self.start(2).await;
    }

    /// Appends to replica 0 for 15 s in one session, which a fence or a failover would end.
    async fn assert_leader_keeps_serving(&mut self) {
        let mut session = self[0].session().await;
        for _ in 0..75 {
            session.append(append("a", &["x"])).await.unwrap();
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// Checks that replicas 0 and 1 serve beside a stranger at the address of replica 2, also after
    /// a restart. `alone` is what replica 0 reports while it reaches only the stranger.
    async fn assert_majority_ignores_stranger(&mut self, alone: DataState) {
        self.assert_leader_keeps_serving().await;
        self.kill(0).await;
        self.kill(1).await;
        self.start(0).await;
        sleep(Duration::from_secs(10)).await;
        assert_eq!(self[0].get_info().await.data_state(), alone);
        self.start(1).await;
        let leader = self.leader_among(&[0, 1]).await;
        self[leader].ship("a", "last").await;
        assert_eq!(self[leader].values("a", 0).await.len(), 77);
        for replica in [0, 1] {
            let info = self[replica].get_info().await;
            assert_eq!(
                (info.data_state(), &*info.fence, info.epoch),
                (DataState::Member, "", 0)
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn copy_of_a_volume_does_not_lead_the_peers_of_the_original() {
    for is_original_running in [false, true] {
        let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
        cluster.stop(1).await;
        cluster[0].append("a", &["0"]).await;
        let mut copy = cluster.machines[2].copy();
        copy.store = cluster.copy_store();
        cluster[0].append("a", &["1"]).await;
        cluster.kill(0).await;
        cluster.network.cut(1, 2);
        if !is_original_running {
            cluster.kill(2).await;
        }

        // The copy of replica 2 takes the place of replica 0 in the harness.
        let first = std::mem::replace(&mut cluster.machines[0], copy);
        cluster.start_at(0, "copy:7401".to_owned()).await;
        cluster.start(1).await;
        for _ in 0..100 {
            sleep(Duration::from_millis(200)).await;
            assert_eq!(cluster[1].get_info().await.leader_id, 0);
        }
        cluster.wait_for_report(0, "does not lead to it").await;

        cluster.kill(0).await;
        cluster.machines[0] = first;
        cluster.start(0).await;
        assert_eq!(cluster.texts().await, ["0", "1"]);
    }
}

#[tokio::test(start_paused = true)]
async fn moved_replica_leads_once_its_address_is_set() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    cluster.stop(2).await;
    cluster.start_at(2, "moved:7401".to_owned()).await;
    wait_for_metric(&cluster[2], "fault{kind=\"address\"}", 1.0).await;
    cluster.transfer(0, 3).await.unwrap_err();
    let old = plan::members(&cluster[0].get_info().await).remove(2);
    let moved = pb::Replica {
        raft_address: "moved:7401".to_owned(),
        ..old
    };
    cluster.step(Step::SetAddress(moved)).await.unwrap();
    cluster.make_leader(2).await;
    cluster[2].append("a", &["0"]).await;
}

#[tokio::test(start_paused = true)]
async fn follower_on_a_copy_of_the_store_is_named_after_a_failover() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    cluster.restart_with_store(2, cluster.copy_store()).await;
    cluster.make_leader(1).await;
    wait_for_metric(&cluster[2], OTHER_STORE, 1.0).await;
}

#[tokio::test(start_paused = true)]
async fn replica_on_an_outdated_store_cannot_continue() {
    let mut cluster = Cluster::with_stream_a(SNAPSHOT_TASKS, &SHORT_AGES).await;
    cluster.ship_and_publish(0, "0").await;
    cluster.restart_with_store(2, cluster.copy_store()).await;
    cluster[0].ship("a", "1").await;
    cluster.wait_until_caught_up(2).await;
    cluster.kill(0).await;
    cluster.kill(1).await;
    let error = cluster.survive(2).await.error;
    assert!(
        error.starts_with("the object store lacks") && error.contains(".chunk"),
        "{error}"
    );
    cluster
        .restart_with_store(2, Arc::clone(&cluster.machines[0].store))
        .await;
    assert_eq!(cluster.survive(2).await.error, "");
    assert_eq!(cluster.texts().await, ["0", "1"]);
}

#[tokio::test(start_paused = true)]
async fn follower_on_a_recovered_copy_of_the_store_fences_only_itself() {
    let mut cluster = Cluster::idle().await;
    let recovered = cluster.rehearse_recovery().await.store;
    cluster.store().fail_at_random(STORE_DOWN, 1);
    cluster.restart_with_store(2, recovered).await;
    assert_eq!(cluster.failure_of(2).await.0, ExitCode::HandedIn as u8);
    cluster.assert_leader_keeps_serving().await;

    // The right store ends the fence, although the replica has missed a leader.
    cluster.store().clear_faults();
    cluster.make_leader(1).await;
    cluster.ship_and_publish(1, "1").await;
    cluster.machines[2].store = Arc::clone(&cluster.machines[0].store);
    cluster.start(2).await;
    cluster.make_leader(2).await;
    cluster[2].ship("a", "2").await;
}

#[tokio::test(start_paused = true)]
async fn fenced_voter_gets_no_transfer_and_makes_no_majority() {
    let mut cluster = Cluster::idle().await;
    cluster
        .restart_with_store(2, cluster.rehearse_recovery().await.store)
        .await;
    assert_eq!(cluster.failure_of(2).await.0, ExitCode::HandedIn as u8);
    // An empty store neither confirms nor refutes the fence.
    cluster.machines[2].store = Arc::default();
    cluster.start(2).await;
    cluster.wait_for_report(0, "it is fenced").await;
    let refused = cluster.transfer(0, 3).await.unwrap_err();
    assert!(
        refused
            .message()
            .contains("replica 3 cannot lead, because it is fenced"),
        "{refused}"
    );

    cluster.kill(1).await;
    sleep(Duration::from_secs(2)).await;
    for _ in 0..50 {
        assert!(!cluster[0].get_info().await.leader && !cluster[2].get_info().await.leader);
        sleep(Duration::from_millis(200)).await;
    }
    cluster.start(1).await;
    let leader = cluster.leader_among(&[0, 1]).await;
    cluster[leader].append("a", &["1"]).await;
}

#[tokio::test(start_paused = true)]
async fn restore_drill_at_a_members_address_stops_nothing() {
    let mut cluster = Cluster::idle().await;
    let drill = cluster.rehearse_recovery().await;
    cluster.start_stranger(&drill).await;
    cluster
        .assert_majority_ignores_stranger(DataState::Member)
        .await;
}

#[tokio::test(start_paused = true)]
async fn survivor_on_a_copy_of_the_store_stops_nothing() {
    let mut cluster = Cluster::idle().await;
    cluster.network.isolate(2);
    cluster.restart_with_store(2, cluster.copy_store()).await;
    assert_eq!(cluster.survive(2).await.error, "");
    cluster.network.heal();
    cluster
        .assert_majority_ignores_stranger(DataState::Member)
        .await;
}

#[tokio::test(start_paused = true)]
async fn removal_in_a_copy_of_the_writer_stops_nothing() {
    let mut cluster = Cluster::idle().await;
    let mut copy = Cluster::new(SNAPSHOT_TASKS, &[]);
    let store = cluster.copy_store();
    copy.machines = cluster.machines.each_ref().map(Machine::copy);
    copy.configs = cluster.configs.clone();
    for replica in ALL_REPLICAS {
        copy.machines[replica].store = Arc::clone(&store);
        copy.start(replica).await;
    }
    assert_eq!(copy.change(&[], &[1, 2]).await.unwrap(), [3]);
    copy.stop(2).await;
    cluster.start_stranger(&copy.machines[2]).await;
    cluster
        .assert_majority_ignores_stranger(DataState::Removed)
        .await;
}

#[tokio::test(start_paused = true)]
async fn removal_is_accepted_only_from_the_replica_that_was_called() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    cluster.wait_until_caught_up(2).await;
    cluster.stop(2).await;
    cluster.change(&[], &[3]).await.unwrap();
    cluster.network.misroute("swap:7401", &raft_address(0));
    cluster.network.misroute(&raft_address(0), &raft_address(1));
    cluster.network.misroute(&raft_address(1), "swap:7401");
    cluster.start(2).await;
    sleep(Duration::from_secs(10)).await;
    assert_eq!(cluster[2].get_info().await.data_state(), DataState::Member);
    cluster.network.misroute(&raft_address(0), "swap:7401");
    cluster
        .wait_for_report(2, "was removed from its Writer, according to replica 1")
        .await;
}
