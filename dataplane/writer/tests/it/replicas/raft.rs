//! Tests of bootstrap, elections, leadership transfers, replica identities and clocks.

use std::time::Duration;

use pyramid_protocol::pb::v1::raft_client::RaftClient;
use pyramid_protocol::pb::v1::{self as pb, DataState, Effect, Reason};
use pyramid_runtime::net::channel;
use pyramid_wal::disk::sim::SimDisk;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::{ALL_REPLICAS, BASE_TASKS, Cluster, node_id, other_replicas, raft_address};
use crate::append::assert_one_sync_per_append;
use crate::harness::{CLUSTER, append, refusal, wait_until};

/// A duration that is long enough for several elections.
const SEVERAL_ELECTION_TIMEOUTS: Duration = Duration::from_secs(10);

fn texts(values: Vec<(u64, String)>) -> Vec<String> {
    values.into_iter().map(|(_, text)| text).collect()
}

#[tokio::test(start_paused = true)]
async fn append_takes_one_sync_on_each_slow_replica() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    // Let the background tasks write their first entries.
    sleep(SEVERAL_ELECTION_TIMEOUTS).await;
    let leader = cluster.leader().await;
    let disks = cluster
        .machines
        .each_ref()
        .map(|machine| machine.disk.clone());
    assert_one_sync_per_append(cluster[leader].session().await, &disks).await;
}

#[tokio::test(start_paused = true)]
async fn appends_during_a_sync_are_committed_by_the_next() {
    const SYNC_TIME: Duration = Duration::from_millis(100);
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    sleep(SEVERAL_ELECTION_TIMEOUTS).await;
    let leader = cluster.leader().await;
    let mut session = cluster[leader].session().await;
    for machine in &cluster.machines {
        machine.disk.set_sync_time(SYNC_TIME);
    }
    let started = Instant::now();
    for _ in 0..8 {
        session.send(append("a", &["x"])).await;
        sleep(SYNC_TIME / 10).await;
    }
    for _ in 0..8 {
        session.response().await.unwrap();
    }
    let took = started.elapsed();
    assert!(took < SYNC_TIME * 5 / 2, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn acknowledged_records_survive_each_leader() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    let mut expected = Vec::new();
    for round in 0..4 {
        let leader = cluster.leader().await;
        expected.push(format!("round {round}"));
        cluster[leader].append("a", &[&expected[round]]).await;
        cluster.kill(leader).await;
        let next = cluster.leader().await;
        assert_eq!(texts(cluster[next].values("a", 0).await), expected);
        cluster.start(leader).await;
        cluster.wait_until_caught_up(leader).await;
    }
}

#[tokio::test(start_paused = true)]
async fn isolated_leader_acknowledges_nothing_and_rejoins() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    let old = cluster.leader().await;
    let mut session = cluster[old].session().await;
    session.append(append("a", &["before"])).await.unwrap();
    cluster.network.isolate(old);
    let refused = session.append(append("a", &["cut off"])).await.unwrap_err();
    assert_eq!(refused.effect(), Effect::Unknown);
    let new = cluster.leader_among(&other_replicas(old)).await;
    cluster[new].append("a", &["after"]).await;

    cluster.network.heal();
    wait_until("the old leader following", async || {
        cluster[old].get_info().await.leader_id == node_id(new)
    })
    .await;
    assert_eq!(
        cluster.transfer(new, node_id(old)).await.unwrap(),
        node_id(old)
    );
    assert_eq!(
        texts(cluster[old].values("a", 0).await),
        ["before", "after"]
    );
}

#[tokio::test(start_paused = true)]
async fn leader_resumes_its_term_when_the_majority_returns() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    let leader = cluster.leader().await;
    let term = cluster[leader].get_info().await.term;
    let mut session = cluster[leader].session().await;
    for replica in ALL_REPLICAS {
        cluster.network.isolate(replica);
    }
    session
        .append(append("a", &["undecided"]))
        .await
        .unwrap_err();
    cluster.network.heal();
    assert_eq!(cluster.leader().await, leader);
    cluster[leader].append("a", &["next"]).await;
    assert_eq!(cluster[leader].get_info().await.term, term);
    assert_eq!(
        texts(cluster[leader].values("a", 0).await),
        ["undecided", "next"]
    );
}

#[tokio::test(start_paused = true)]
async fn shutdown_hands_over_without_an_election_timeout() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    let old = cluster.leader().await;
    cluster[old].append("a", &["one"]).await;
    let started = Instant::now();
    let shutdown = cluster[old].shutdown.clone();
    shutdown.cancel();
    let new = cluster.leader_among(&other_replicas(old)).await;
    cluster[new].append("a", &["two"]).await;
    assert!(
        started.elapsed() < Duration::from_millis(100),
        "{:?}",
        started.elapsed()
    );
    cluster.stop(old).await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_skips_a_follower_that_would_refuse_to_lead() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    // This follower has the whole log and no fault yet, but cannot confirm its address.
    cluster.stop(2).await;
    cluster.network.cut(2, 2);
    cluster.start(2).await;
    sleep(Duration::from_secs(1)).await;
    let started = Instant::now();
    cluster[0].shutdown.cancel();
    assert_eq!(cluster.leader_among(&[1, 2]).await, 1);
    assert!(
        started.elapsed() < Duration::from_millis(100),
        "{:?}",
        started.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn failed_transfer_continues_with_another_follower() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    sleep(SEVERAL_ELECTION_TIMEOUTS).await;
    // This follower accepts the transfer, and then cannot store its own vote.
    cluster.machines[1].disk.set_stalled(true);
    let started = Instant::now();
    let refused = cluster.transfer(0, node_id(1)).await.unwrap_err();
    assert!(
        refused
            .message()
            .contains("replica 2 did not win the election"),
        "{refused}"
    );
    cluster[2].append("a", &["one"]).await;
    assert!(
        (500..600).contains(&started.elapsed().as_millis()),
        "{:?}",
        started.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn transfer_needs_a_reachable_voter() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    let leader = cluster.leader().await;
    let [away, present] = other_replicas(leader);
    cluster.kill(away).await;
    cluster[leader].append("a", &["one"]).await;
    let mut reason = async |to| refusal(cluster.transfer(leader, to).await.unwrap_err()).reason();
    assert_eq!(reason(9).await, Reason::Invalid);
    // The replica is behind at first, and unreachable as well at the second attempt.
    assert_eq!(
        [reason(node_id(away)).await, reason(node_id(away)).await],
        [Reason::Unavailable; 2]
    );
    cluster[leader].append("a", &["two"]).await;
    assert_eq!(cluster.transfer(leader, 0).await.unwrap(), node_id(present));
}

#[tokio::test(start_paused = true)]
async fn adopted_replica_never_founds_a_cluster() {
    let mut cluster = Cluster::new(BASE_TASKS, &[]);
    cluster.start(1).await;
    let request = pb::AdoptRequest {
        cluster_id: CLUSTER.to_vec().into(),
        node_id: 2,
    };
    let adopted = cluster[1]
        .admin
        .adopt(request.clone())
        .await
        .unwrap()
        .into_inner();
    cluster.kill(1).await;
    cluster.start(1).await;
    cluster[1].bootstrap(CLUSTER).await.unwrap();
    sleep(SEVERAL_ELECTION_TIMEOUTS).await;
    let info = cluster[1].get_info().await;
    assert_eq!(
        (info.node_id, info.term, info.leader_id, info.applied_index),
        (2, 0, 0, 0)
    );
    assert_eq!(
        cluster[1]
            .admin
            .adopt(request.clone())
            .await
            .unwrap()
            .into_inner(),
        adopted
    );
    let other = cluster[1]
        .admin
        .adopt(pb::AdoptRequest {
            node_id: 3,
            ..request
        })
        .await;
    assert_eq!(refusal(other.unwrap_err()).reason(), Reason::WrongCluster);
}

#[tokio::test(start_paused = true)]
async fn bootstrap_continues_after_a_crash_at_any_point() {
    for crash_at in (0..).step_by(5) {
        let mut cluster = Cluster::new(BASE_TASKS, &[]);
        for replica in ALL_REPLICAS {
            cluster.start(replica).await;
        }
        let disk = cluster.machines[0].disk.clone();
        disk.crash_at(disk.operations() + crash_at);
        let is_bootstrapped = tokio::select! {
            result = cluster.bootstrap() => result.is_ok(),
            () = wait_until("the crash", async || disk.crashed()) => false,
        };
        cluster.power_off(0).await;
        cluster.start(0).await;
        cluster.bootstrap().await.unwrap();
        let leader = cluster.leader().await;
        assert_eq!(
            cluster[leader].get_info().await.peers.len(),
            2,
            "crash at {crash_at}"
        );
        if is_bootstrapped {
            return;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn empty_disk_does_not_return_under_its_old_id() {
    for lost in [0, 2] {
        let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
        cluster.kill(lost).await;
        cluster.machines[lost].disk = SimDisk::new();
        cluster.start(lost).await;
        let repeated = cluster
            .bootstrap()
            .await
            .map_err(|status| refusal(status).reason());
        assert_eq!(repeated, Err(Reason::WrongCluster));
        assert_eq!(
            cluster[lost].get_info().await.data_state(),
            DataState::Empty
        );
    }
}

#[tokio::test(start_paused = true)]
async fn leader_reports_why_a_replica_is_missing() {
    async fn expect_error(cluster: &mut Cluster, expected: &str) {
        wait_until(expected, async || {
            cluster[0].append("a", &["x"]).await;
            sleep(Duration::from_millis(200)).await;
            cluster[0].get_info().await.peers[1].error == expected
        })
        .await;
    }
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    cluster.transfer(cluster.leader().await, 1).await.unwrap();
    cluster.network.isolate(2);
    let silent = "the replica does not respond; it may be paused, overloaded or cut off";
    expect_error(&mut cluster, silent).await;
    cluster.network.heal();
    cluster.kill(2).await;
    expect_error(
        &mut cluster,
        "connection refused; the replica is not running",
    )
    .await;
    cluster.start(2).await;
    expect_error(&mut cluster, "").await;
    cluster.kill(2).await;
    cluster.start(2).await;
    sleep(SEVERAL_ELECTION_TIMEOUTS).await;
    assert_eq!(
        cluster[0].get_info().await.peers[1].error,
        "",
        "an idle leader keeps an old error"
    );
    cluster.kill(2).await;
    cluster.machines[2].disk = SimDisk::new();
    cluster.start(2).await;
    expect_error(
        &mut cluster,
        "the replica has an empty volume, and is not a member",
    )
    .await;
    let request = pb::AdoptRequest {
        cluster_id: CLUSTER.to_vec().into(),
        node_id: 3,
    };
    cluster[2].admin.adopt(request).await.unwrap();
    expect_error(
        &mut cluster,
        "replica 3 has another volume than the one it joined with",
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn replaced_disk_is_not_counted_as_a_voter() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    cluster.transfer(cluster.leader().await, 1).await.unwrap();
    cluster.kill(2).await;
    cluster.machines[2].disk = SimDisk::new();
    cluster.start(2).await;
    let request = pb::AdoptRequest {
        cluster_id: CLUSTER.to_vec().into(),
        node_id: 3,
    };
    cluster[2].admin.adopt(request).await.unwrap();
    cluster[0].append("a", &["one"]).await;
    sleep(SEVERAL_ELECTION_TIMEOUTS).await;
    let error = cluster[0].get_info().await.peers.remove(1).error;
    assert_eq!(
        error,
        "replica 3 has another volume than the one it joined with"
    );
    let mut session = cluster[0].session().await;
    cluster.kill(1).await;
    session.append(append("a", &["two"])).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn one_replica_behind_two_addresses_counts_once() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    cluster.transfer(cluster.leader().await, 1).await.unwrap();
    cluster.kill(2).await;
    cluster.network.misroute(&raft_address(2), &raft_address(1));
    cluster[0].append("a", &["one"]).await;
    sleep(SEVERAL_ELECTION_TIMEOUTS).await;
    let info = cluster[0].get_info().await;
    assert_eq!(
        info.peers[1].error,
        "the address belongs to replica 2, not to replica 3"
    );
    assert!(info.peers[1].matched_index < Some(info.applied_index));
}

#[tokio::test(start_paused = true)]
async fn votes_from_another_cluster_or_volume_are_refused() {
    let cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    let term = cluster[1].get_info().await.term;
    let adopt = pb::AdoptRequest {
        cluster_id: CLUSTER.to_vec().into(),
        node_id: 2,
    };
    let disk_id = cluster[1]
        .admin
        .clone()
        .adopt(adopt)
        .await
        .unwrap()
        .into_inner()
        .disk_id;
    let receiver = Some(pb::ReplicaId {
        node_id: 2,
        disk_id,
    });
    let mut raft = RaftClient::new(channel(cluster.client_connector(), &raft_address(1)).unwrap());
    for (cluster_id, node_id) in [([8; 16], 1), (CLUSTER, 1)] {
        let sender = Some(pb::ReplicaId {
            node_id,
            disk_id: vec![9; 16].into(),
        });
        let cluster_id = cluster_id.to_vec().into();
        let receiver = receiver.clone();
        let request = pb::VoteRequest {
            header: Some(pb::RaftHeader {
                cluster_id,
                sender,
                receiver,
                ..Default::default()
            }),
            vote: Some(pb::RaftVote {
                term: 99,
                node_id,
                committed: false,
            }),
            last_log: Some(pb::LogId {
                term: 98,
                index: 999,
            }),
            leadership_transfer: true,
            ..Default::default()
        };
        assert_eq!(
            raft.vote(request).await.unwrap_err().code(),
            Code::PermissionDenied
        );
    }
    assert_eq!(cluster[1].get_info().await.term, term);
}

#[tokio::test(start_paused = true)]
async fn votes_from_another_history_are_refused() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    cluster.kill(1).await;
    cluster.kill(2).await;
    assert_eq!(cluster.survive(0).await.error, "");
    let own = cluster[0].get_info().await;
    let sibling = own.epoch ^ 1;
    let later = pyramid_protocol::epoch::successor(own.epoch, 7).unwrap();
    let mut raft = RaftClient::new(channel(cluster.client_connector(), &raft_address(0)).unwrap());
    for (epoch, ancestor_epochs, expected) in [
        (sibling, vec![0], Some(Code::PermissionDenied)),
        (later, vec![0, sibling], Some(Code::PermissionDenied)),
        (later, vec![0, own.epoch], None),
        (own.epoch, vec![0], None),
    ] {
        let request = pb::VoteRequest {
            header: Some(pb::RaftHeader {
                cluster_id: own.cluster_id.clone(),
                sender: Some(pb::ReplicaId {
                    node_id: 1001,
                    disk_id: vec![9; 16].into(),
                }),
                receiver: Some(pb::ReplicaId {
                    node_id: own.node_id,
                    disk_id: own.disk_id.clone(),
                }),
                epoch,
                ancestor_epochs,
                ..Default::default()
            }),
            vote: Some(pb::RaftVote {
                term: 1,
                node_id: 1001,
                committed: false,
            }),
            ..Default::default()
        };
        let refused = raft.vote(request).await.err();
        assert_eq!(refused.map(|it| it.code()), expected, "{epoch}");
    }
}

#[tokio::test(start_paused = true)]
async fn replica_with_peers_needs_its_raft_port() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    cluster.stop(1).await;
    let error = cluster.machines[1]
        .try_start(cluster.configs[1].clone())
        .await
        .err()
        .unwrap();
    assert_eq!(
        (error.exit_code(), error.to_string()),
        (78, "--raft-listen".to_owned())
    );
}

#[tokio::test(start_paused = true)]
async fn log_time_ignores_a_leader_whose_clock_is_fast() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    let leader = cluster.leader().await;
    let [fast, _] = other_replicas(leader);
    let right_ms = cluster[leader].append("a", &["one"]).await.append_time_ms;
    cluster.machines[fast].set_clock_ahead(Duration::from_secs(23 * 3_600));
    cluster.transfer(leader, node_id(fast)).await.unwrap();
    let time_ms = cluster[fast].append("a", &["two"]).await.append_time_ms;
    assert!(
        (right_ms..right_ms + 2_000).contains(&time_ms),
        "{right_ms} and {time_ms}"
    );
}

#[tokio::test(start_paused = true)]
async fn follower_restored_from_a_backup_catches_up() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    let leader = cluster.leader().await;
    let [follower, _] = other_replicas(leader);
    cluster.wait_until_caught_up(follower).await;
    let backup = cluster.machines[follower].disk.copy(1);
    cluster[leader].append("a", &["one"]).await;
    cluster.wait_until_caught_up(follower).await;
    cluster.kill(follower).await;
    cluster.machines[follower].disk = backup;
    cluster.start(follower).await;
    cluster.wait_until_caught_up(follower).await;
    assert_eq!(cluster.leader().await, leader);
}
