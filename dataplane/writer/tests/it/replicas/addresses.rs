//! Tests of replicas whose Raft connections work, but which clients cannot reach.

use std::time::Duration;

use pyramid_protocol::pb::v1::FaultKind;
use tokio::time::{Instant, sleep};

use super::{
    ALL_REPLICAS, BASE_TASKS, Cluster, SimListener, node_id, raft_address, writer_address,
};
use crate::harness::wait_until;
use crate::ops::wait_for_metric;

impl Cluster {
    /// Returns a cluster that replica 0 leads, and whose replicas have reached their own addresses.
    async fn with_confirmed_addresses() -> Self {
        let cluster = Self::with_stream_a(BASE_TASKS, &[]).await;
        sleep(Duration::from_secs(5)).await;
        cluster
    }

    /// Refuses new connections to the Writer address of a replica, and returns its listener.
    fn close_writer_address(&self, replica: usize) -> SimListener {
        self.network
            .listeners
            .lock()
            .remove(&writer_address(replica))
            .unwrap()
    }

    /// Refuses all new connections to a replica, and returns the listener of its Raft address.
    fn close_addresses(&self, replica: usize) -> SimListener {
        self.close_writer_address(replica);
        self.network
            .listeners
            .lock()
            .remove(&raft_address(replica))
            .unwrap()
    }

    /// Checks that the term stays for a minute, and that all replicas then are ready, and have the
    /// fault or not.
    async fn assert_stable(&self, has_fault: bool) {
        let term = self[0].get_info().await.term;
        sleep(Duration::from_secs(60)).await;
        for replica in ALL_REPLICAS {
            let info = self[replica].get_info().await;
            let is_found = info
                .faults
                .iter()
                .any(|it| it.kind() == FaultKind::WriterAddress);
            assert_eq!(
                (info.term, is_found),
                (term, has_fault),
                "replica {replica}"
            );
        }
        assert_eq!(self.readiness().await, [true; 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn unreachable_leader_hands_over_and_is_not_ready() {
    let mut cluster = Cluster::with_confirmed_addresses().await;
    let listener = cluster.close_writer_address(0);
    let closed_at = Instant::now();
    let new = cluster.leader_among(&[1, 2]).await;
    let seconds = closed_at.elapsed().as_secs();
    assert!((8..12).contains(&seconds), "{seconds}");
    assert_eq!(cluster.readiness().await, [false, true, true]);
    wait_for_metric(&cluster[0], "fault{kind=\"writer_address\"}", 1.0).await;
    cluster
        .wait_for_report(new, "clients cannot reach it at replica-0:7400")
        .await;
    cluster.transfer(new, 1).await.unwrap_err();

    cluster
        .network
        .listeners
        .lock()
        .insert(writer_address(0), listener);
    wait_until("the readiness", async || {
        cluster.readiness().await == [true; 3]
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn address_that_leads_to_another_replica_is_a_fault() {
    let mut cluster = Cluster::with_confirmed_addresses().await;
    // The new process has never reached its address, but knows that the leader has reached its own.
    cluster.stop(2).await;
    cluster.start(2).await;
    cluster
        .network
        .misroute(&writer_address(2), &writer_address(1));
    cluster
        .wait_for_report(0, "replica-2:7400 (it leads to another replica)")
        .await;
}

#[tokio::test(start_paused = true)]
async fn leader_stays_if_all_replicas_are_unreachable() {
    let cluster = Cluster::with_confirmed_addresses().await;
    for replica in ALL_REPLICAS {
        cluster.close_writer_address(replica);
        sleep(Duration::from_secs(1)).await;
    }
    cluster.assert_stable(true).await;
}

#[tokio::test(start_paused = true)]
async fn leader_stays_until_its_successor_reaches_a_majority() {
    let mut cluster = Cluster::with_confirmed_addresses().await;
    let term = cluster[0].get_info().await.term;
    // Two certificates expire, and the only healthy replica loses its connections to them.
    let [_, listener] = [0, 1].map(|replica| cluster.close_addresses(replica));
    cluster.stop(2).await;
    cluster.start(2).await;
    sleep(Duration::from_secs(60)).await;
    let refusal = cluster.transfer(0, node_id(2)).await.unwrap_err();
    assert!(
        refusal
            .message()
            .contains("has caught up and reaches a majority"),
        "{refusal}"
    );
    assert_eq!(
        (cluster.leader().await, cluster[0].get_info().await.term),
        (0, term)
    );

    cluster
        .network
        .listeners
        .lock()
        .insert(raft_address(1), listener);
    cluster.leader_among(&[2]).await;
}

#[tokio::test(start_paused = true)]
async fn successor_needs_no_new_connection_for_the_leaders_vote() {
    let mut cluster = Cluster::with_confirmed_addresses().await;
    cluster.kill(1).await;
    cluster.close_addresses(0);
    cluster.leader_among(&[2]).await;
    cluster[2].append("a", &["x"]).await;
}

#[tokio::test(start_paused = true)]
async fn leader_that_only_cannot_call_itself_has_no_fault() {
    let cluster = Cluster::with_confirmed_addresses().await;
    cluster.network.cut(0, 0);
    cluster.assert_stable(false).await;
}

#[tokio::test(start_paused = true)]
async fn network_that_blocks_the_calls_of_replicas_causes_no_fault() {
    let mut cluster = Cluster::new(BASE_TASKS, &[]);
    for replica in ALL_REPLICAS {
        cluster.start(replica).await;
        cluster.close_writer_address(replica);
    }
    cluster.bootstrap().await.unwrap();
    cluster.assert_stable(false).await;
}

#[tokio::test(start_paused = true)]
async fn former_leader_is_not_ready_after_a_failed_transfer() {
    let mut cluster = Cluster::with_confirmed_addresses().await;
    // The followers respond, but cannot store a vote.
    for replica in [1, 2] {
        cluster.machines[replica].disk.set_stalled(true);
    }
    cluster.transfer(0, node_id(2)).await.unwrap_err();
    sleep(Duration::from_secs(15)).await;
    for _ in 0..50 {
        assert_eq!(cluster.readiness().await, [false; 3]);
        sleep(Duration::from_millis(100)).await;
    }
}
