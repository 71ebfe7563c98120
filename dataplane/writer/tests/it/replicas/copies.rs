//! Tests of replicas that run on a copy of a volume or of the object store.

use std::sync::Arc;
use std::time::Duration;

use pyramid_membership::plan::{self, Step};
use pyramid_protocol::pb::v1 as pb;
use pyramid_storage::MemoryStore;
use pyramid_wal::disk::sim::SimDisk;
use tokio::time::sleep;

use super::objects::SHORT_AGES;
use super::{BASE_TASKS, Cluster, SNAPSHOT_TASKS};
use crate::harness::{CLUSTER, append, wait_until};
use crate::ops::wait_for_metric;
use crate::store::STORE_DOWN;

const OTHER_STORE: &str = "fault{kind=\"other_store\"}";

impl Cluster {
    fn copy_store(&self) -> Arc<MemoryStore> {
        let copy = Arc::<MemoryStore>::default();
        for (key, bytes) in self.store().objects() {
            copy.tamper(&key, bytes);
        }
        copy
    }

    /// Returns a copy of the store on which a recovery has run.
    async fn rehearse_recovery(&self) -> Arc<MemoryStore> {
        let mut machine = self.machines[0].copy();
        (machine.disk, machine.store) = (SimDisk::new(), self.copy_store());
        let mut recovered = machine.start(&["--take-over"]).await;
        let request =
            pb::RecoverRequest { cluster_id: CLUSTER.to_vec().into(), ..Default::default() };
        recovered.admin.recover(request).await.unwrap();
        wait_until("the recovery", async || recovered.get_info().await.leader).await;
        recovered.stop().await;
        machine.store
    }

    async fn restart_with_store(&mut self, replica: usize, store: Arc<MemoryStore>) {
        self.stop(replica).await;
        self.machines[replica].store = store;
        self.start(replica).await;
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
        cluster.configs[0].take_over = true;
        cluster.start_at(0, "copy:7401".to_owned()).await;
        cluster.start(1).await;
        for _ in 0..100 {
            sleep(Duration::from_millis(200)).await;
            assert_eq!(cluster[1].get_info().await.leader_id, 0);
        }
        cluster.wait_for_report(0, "does not lead to it").await;

        cluster.kill(0).await;
        (cluster.machines[0], cluster.configs[0].take_over) = (first, false);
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
    let moved = pb::Replica { raft_address: "moved:7401".to_owned(), ..old };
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
    assert!(error.starts_with("the object store lacks") && error.contains(".pyc"), "{error}");
    cluster.restart_with_store(2, Arc::clone(&cluster.machines[0].store)).await;
    assert_eq!(cluster.survive(2).await.error, "");
    assert_eq!(cluster.texts().await, ["0", "1"]);
}

#[tokio::test(start_paused = true)]
async fn follower_on_a_recovered_copy_of_the_store_fences_only_itself() {
    let mut cluster = Cluster::with_stream_a(SNAPSHOT_TASKS, &SHORT_AGES).await;
    cluster.ship_and_publish(0, "0").await;
    let mut session = cluster[0].session().await;
    cluster.restart_with_store(2, cluster.rehearse_recovery().await).await;
    assert_ne!(cluster[2].get_info().await.fence, "");
    // A fence would end the session.
    for _ in 0..100 {
        session.append(append("a", &["x"])).await.unwrap();
        sleep(Duration::from_millis(200)).await;
    }
    wait_for_metric(&cluster[2], OTHER_STORE, 1.0).await;
    assert_eq!(cluster[2].get_info().await.fence, "");
    cluster[0].ship("a", "last").await;
    cluster.assert_running();
}

#[tokio::test(start_paused = true)]
async fn replica_without_the_store_adopts_the_fence_of_voters_only() {
    for is_voter in [false, true] {
        let mut cluster = Cluster::with_learners(SNAPSHOT_TASKS).await;
        cluster[0].ship("a", "1").await;
        if is_voter {
            cluster.step(Step::ChangeVoters(vec![1, 2, 3])).await.unwrap();
        }
        let recovered = cluster.rehearse_recovery().await;
        cluster.store().fail_at_random(STORE_DOWN, 1);
        cluster.restart_with_store(2, recovered).await;
        sleep(Duration::from_secs(3)).await;
        assert_eq!(cluster[0].get_info().await.leader, !is_voter);
    }
}
