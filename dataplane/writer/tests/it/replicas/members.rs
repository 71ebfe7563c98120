//! Tests of adding, removing and replacing replicas.

use std::time::Duration;

use pyramid_membership::NewReplica;
use pyramid_membership::admin::Client;
use pyramid_membership::plan::{self, Step};
use pyramid_protocol::pb::v1::{self as pb, DataState, Reason};
use pyramid_writer::task::Task;
use tokio::time::{Instant, sleep, timeout};

use super::objects::SHORT_AGES;
use super::{ALL_REPLICAS, BASE_TASKS, Cluster, SNAPSHOT_TASKS, raft_address, writer_address};
use crate::harness::{CLUSTER, append, wait_until};

impl Cluster {
    /// Starts three replicas, of which the first is a single one with the stream `a` and a record.
    pub(super) async fn single(tasks: &'static [Task], flags: &[&str]) -> Self {
        let mut cluster = Self::new(tasks, flags);
        for replica in ALL_REPLICAS {
            cluster.start(replica).await;
        }
        cluster[0].bootstrap(CLUSTER).await.unwrap();
        cluster[0].put_stream("a").await;
        cluster[0].append("a", &["0"]).await;
        cluster
    }

    /// Takes one step on the leader, and returns the reason and the message of a refusal.
    pub(super) async fn step(&self, step: Step) -> Result<(), (Reason, String)> {
        let leader = &self[self.leader().await];
        let admin = Client::from(leader.admin.clone());
        let result = admin.take_step(&leader.get_info().await, step).await;
        result
            .map(drop)
            .map_err(|it| (it.refusal.reason(), it.refusal.message))
    }

    /// Adopts an empty replica, and describes it.
    async fn adopt(&mut self, replica: usize, node_id: u64) -> pb::Replica {
        let request = pb::AdoptRequest {
            cluster_id: CLUSTER.to_vec().into(),
            node_id,
        };
        let disk_id = self[replica]
            .admin
            .adopt(request)
            .await
            .unwrap()
            .into_inner()
            .disk_id;
        let raft_address = raft_address(replica);
        let writer_address = writer_address(replica);
        pb::Replica {
            node_id,
            disk_id,
            raft_address,
            writer_address,
        }
    }

    /// Returns a single voter with the learners 2 and 3, which could vote.
    pub(super) async fn with_learners(tasks: &'static [Task]) -> Self {
        let mut cluster = Self::single(tasks, &[]).await;
        cluster.change(&[0], &[]).await.unwrap();
        for (replica, node_id) in [(1, 2), (2, 3)] {
            let learner = cluster.adopt(replica, node_id).await;
            cluster.step(Step::AddLearner(learner)).await.unwrap();
        }
        sleep(Duration::from_secs(2)).await;
        cluster
    }
}

#[tokio::test(start_paused = true)]
async fn single_replica_grows_and_shrinks_within_one_session() {
    let mut cluster = Cluster::single(SNAPSHOT_TASKS, &SHORT_AGES).await;
    cluster.ship_and_publish(0, "1").await;
    let mut session = cluster[0].session().await;
    assert_eq!(cluster.change(&ALL_REPLICAS, &[]).await.unwrap(), [1, 2, 3]);
    session.append(append("a", &["2"])).await.unwrap();
    assert_eq!(cluster.change(&[], &[2, 3]).await.unwrap(), [1]);
    session.append(append("a", &["3"])).await.unwrap();
    assert_eq!(cluster.texts().await, ["0", "1", "2", "3"]);
}

#[tokio::test(start_paused = true)]
async fn grown_replica_serves_nothing_without_its_majority() {
    let mut cluster = Cluster::single(BASE_TASKS, &[]).await;
    cluster.change(&ALL_REPLICAS, &[]).await.unwrap();
    cluster.network.isolate(0);
    let new = cluster.leader_among(&[1, 2]).await;
    cluster[new].append("a", &["1"]).await;
    sleep(Duration::from_secs(1)).await;
    assert!(!cluster[0].get_info().await.leader);
    assert_eq!(cluster[0].session_refusal().await, Reason::NotLeader);
}

#[tokio::test(start_paused = true)]
async fn former_follower_that_is_left_alone_restarts_without_a_raft_port() {
    let mut cluster = Cluster::with_stream_a(SNAPSHOT_TASKS, &SHORT_AGES).await;
    cluster.ship_and_publish(0, "0").await;
    assert_eq!(cluster.change(&[], &[1, 2]).await.unwrap(), [3]);
    cluster.kill(2).await;
    let (mut alone, _) = cluster.machines[2]
        .try_start(cluster.configs[2].clone())
        .await
        .unwrap();
    alone.ship("a", "1").await;
    assert_eq!(alone.values("a", 0).await.len(), 2);
}

/// The new leader cannot know that the old one has stopped, so it waits out a challenge.
#[tokio::test(start_paused = true)]
async fn shrinking_to_one_waits_for_the_claim_after_a_power_cut() {
    let mut cluster = Cluster::with_stream_a(SNAPSHOT_TASKS, &SHORT_AGES).await;
    cluster.ship_and_publish(0, "0").await;
    for replica in ALL_REPLICAS {
        cluster.power_off(replica).await;
    }
    cluster.start(1).await;
    cluster.start(2).await;
    let started = Instant::now();
    assert_eq!(cluster.change(&[], &[1, 2]).await.unwrap(), [3]);
    assert!(
        started.elapsed() > pyramid_membership::PROBLEM_TIMEOUT,
        "there was no challenge"
    );
}

#[tokio::test(start_paused = true)]
async fn lost_disk_is_replaced_under_an_id_that_was_never_used() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    cluster[0].append("a", &["0"]).await;
    cluster.wipe(0).await;
    assert_eq!(cluster.change(&[0], &[]).await.unwrap(), [2, 3, 4]);
    cluster.wipe(1).await;
    let reused = cluster.adopt(1, 2).await;
    let (reason, message) = cluster.step(Step::AddLearner(reused)).await.unwrap_err();
    assert!(
        reason == Reason::Invalid && message.contains("has been used before"),
        "{message}"
    );
    cluster.wipe(1).await;
    assert_eq!(cluster.change(&[1], &[]).await.unwrap(), [3, 4, 5]);
    cluster.wipe(2).await;
    let removed = cluster.adopt(2, 2).await;
    assert_eq!(
        cluster.step(Step::AddLearner(removed)).await.unwrap_err().0,
        Reason::Invalid
    );
    assert_eq!(cluster.texts().await, ["0"]);
}

#[tokio::test(start_paused = true)]
async fn removed_replica_learns_of_it_and_serves_nothing() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    cluster[0].append("a", &["0"]).await;
    cluster.wait_until_caught_up(2).await;
    cluster.stop(2).await;
    cluster.change(&[], &[3]).await.unwrap();
    cluster.change(&[], &[2]).await.unwrap();
    cluster.start(2).await;
    let term = cluster[0].get_info().await.term;
    // The word of a peer is not stored, so a replica asks again after a restart.
    for replica in [1, 2, 1, 2] {
        wait_until("the removal", async || {
            cluster[replica].get_info().await.data_state() == DataState::Removed
        })
        .await;
        assert!(
            cluster
                .read_refusal(replica)
                .await
                .unwrap()
                .contains("was removed")
        );
        cluster.power_off(replica).await;
        cluster.start(replica).await;
    }
    assert!(
        cluster
            .change(&[1], &[])
            .await
            .unwrap_err()
            .contains("data of a former member")
    );
    assert_eq!(cluster[0].get_info().await.term, term);
}

#[tokio::test(start_paused = true)]
async fn learners_that_have_just_died_are_not_promoted() {
    let mut cluster = Cluster::with_learners(BASE_TASKS).await;
    cluster.kill(1).await;
    cluster.kill(2).await;
    let (reason, message) = cluster
        .step(Step::ChangeVoters(vec![1, 2, 3]))
        .await
        .unwrap_err();
    assert!(
        reason == Reason::Unavailable && message.starts_with("replica 2 cannot vote yet"),
        "{message}"
    );
    cluster[0].append("a", &["1"]).await;
}

#[tokio::test(start_paused = true)]
async fn change_that_would_lose_the_majority_is_refused() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    cluster.kill(2).await;
    let cases = [
        (
            vec![1, 3],
            "the change would lose the majority, because replica 3 does not respond",
        ),
        (
            vec![2, 3],
            "replica 1 leads and must stay; transfer leadership first",
        ),
        (
            vec![1, 2, 9],
            "replica 9 is not a member; add it as a learner first",
        ),
    ];
    for (voters, expected) in cases {
        assert_eq!(
            cluster
                .step(Step::ChangeVoters(voters))
                .await
                .unwrap_err()
                .1,
            expected
        );
    }
    assert_eq!(
        cluster.change(&[], &[1, 2, 3]).await.unwrap_err(),
        "the last voter cannot be removed"
    );
}

#[tokio::test(start_paused = true)]
async fn next_leader_completes_a_joint_change() {
    let mut cluster = Cluster::with_learners(BASE_TASKS).await;
    let stall = |cluster: &Cluster, on| [1, 2].map(|it| cluster.machines[it].disk.set_stalled(on));
    stall(&cluster, true);
    timeout(
        Duration::from_millis(200),
        cluster.step(Step::ChangeVoters(vec![1, 2, 3])),
    )
    .await
    .unwrap_err();
    assert_eq!(cluster[0].get_info().await.outgoing_voters, [1]);
    cluster.kill(0).await;
    stall(&cluster, false);
    cluster.start(0).await;
    wait_until("the second step", async || {
        let leader = cluster[cluster.leader().await].get_info().await;
        leader.voters == [1, 2, 3] && leader.outgoing_voters.is_empty()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn replica_follows_a_leader_that_joined_while_it_was_away() {
    let mut cluster = Cluster::single(BASE_TASKS, &[]).await;
    cluster.change(&[0], &[]).await.unwrap();
    let learner = cluster.adopt(1, 2).await;
    cluster.step(Step::AddLearner(learner)).await.unwrap();
    cluster.wait_until_caught_up(1).await;
    cluster.stop(1).await;
    assert_eq!(cluster.change(&[2], &[1]).await.unwrap(), [3]);
    cluster.start(1).await;
    cluster.wait_until_caught_up(1).await;
}

#[tokio::test(start_paused = true)]
async fn address_is_checked_before_it_is_stored() {
    let mut cluster = Cluster::single(BASE_TASKS, &[]).await;
    let valid = cluster.adopt(1, 2).await;
    let unset = cluster
        .step(Step::AddLearner(valid.clone()))
        .await
        .unwrap_err()
        .1;
    assert_eq!(unset, "replica 1 has no addresses yet; set them first");
    cluster.change(&[0], &[]).await.unwrap();
    let longest = format!("{}:65535", "h".repeat(253));
    type Mutation = fn(&mut pb::Replica, String);
    let cases: [(Mutation, &str); 8] = [
        (
            |it, _| it.node_id = 1 << 53,
            "the node id must be from 1 to",
        ),
        (
            |it, _| it.disk_id.clear(),
            "the disk id must be the 16 bytes",
        ),
        (
            |it, _| it.raft_address = "host".into(),
            "must be a HOST:PORT",
        ),
        (
            |it, longest| it.raft_address = format!("h{longest}"),
            "must be a HOST:PORT",
        ),
        (
            |it, longest| it.raft_address = longest,
            "the leader cannot reach replica 2",
        ),
        (
            |it, _| it.raft_address = raft_address(0),
            "the address belongs to replica 1",
        ),
        (
            |it, _| it.raft_address = raft_address(2),
            "the replica has an empty volume",
        ),
        (
            |it, _| it.writer_address = writer_address(0),
            "is the address of replica 1",
        ),
    ];
    for (mutate, expected) in cases {
        let mut replica = valid.clone();
        mutate(&mut replica, longest.clone());
        let (_, message) = cluster.step(Step::AddLearner(replica)).await.unwrap_err();
        assert!(message.contains(expected), "{message}");
    }
    assert_eq!(cluster[0].get_info().await.peers, []);
}

#[tokio::test(start_paused = true)]
async fn moved_replica_is_reached_at_its_new_address() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    cluster.stop(2).await;
    cluster.start(2).await;
    cluster.network.misroute("moved:7401", &raft_address(2));
    cluster.network.misroute(&raft_address(2), &raft_address(1));
    let mut listed = ALL_REPLICAS.map(|replica| cluster.new_replica(replica));
    listed[2] = NewReplica {
        raft_address: "moved:7401".to_owned(),
        ..listed[2].clone()
    };
    let repeated = pyramid_membership::bootstrap(CLUSTER, &listed, |_| {})
        .await
        .unwrap_err();
    assert!(
        repeated
            .message()
            .contains("replica 3 already has the addresses"),
        "{repeated}"
    );

    let old = plan::members(&cluster[0].get_info().await).remove(2);
    cluster
        .step(Step::SetAddress(pb::Replica {
            raft_address: "moved:7401".to_owned(),
            ..old
        }))
        .await
        .unwrap();
    cluster.kill(1).await;
    cluster[0].append("a", &["0"]).await;
}

#[tokio::test(start_paused = true)]
async fn recovered_replica_grows() {
    let mut cluster = Cluster::with_stream_a(SNAPSHOT_TASKS, &SHORT_AGES).await;
    cluster.ship_and_publish(0, "0").await;
    for replica in ALL_REPLICAS {
        cluster.wipe(replica).await;
    }
    let request = pb::RecoverRequest {
        cluster_id: CLUSTER.to_vec().into(),
        ..Default::default()
    };
    cluster[0].admin.recover(request).await.unwrap();
    cluster.leader().await;
    assert_eq!(
        cluster.change(&ALL_REPLICAS, &[]).await.unwrap(),
        [1_001, 1_002, 1_003]
    );
    cluster.kill(0).await;
    let leader = cluster.leader().await;
    cluster[leader].ship("a", "1").await;
    assert_eq!(cluster.texts().await, ["0", "1"]);
}
