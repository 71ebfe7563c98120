//! Tests of replicas with different WAL budgets.

use std::time::Duration;

use pyramid_membership::plan::Step;
use pyramid_protocol::pb::v1::{Reason, WalBudget};
use tokio::time::sleep;

use super::objects::{MIB, RECORD_BYTES};
use super::{BASE_TASKS, Cluster, SNAPSHOT_TASKS, node_id};
use crate::harness::{append, wait_until};
use crate::store::STORE_DOWN;

/// Flags with which a leader on its own would neither seal nor publish during these tests.
const LARGE_LOG: [&str; 4] = ["--max-wal-bytes", "256MiB", "--chunk-bytes", "64MiB"];

impl Cluster {
    /// Returns a cluster that replica 0 leads, and in which replica 2 has this budget. Appends may use
    /// 2 MiB less.
    async fn with_third_budget(bytes: u64) -> Self {
        let mut cluster = Self::new(SNAPSHOT_TASKS, &LARGE_LOG);
        cluster.configs[2].wal_bytes_max = Some(bytes);
        cluster.start_with_stream_a().await;
        cluster.make_leader(0).await;
        cluster[0].ship("a", "0").await;
        sleep(Duration::from_secs(1)).await;
        cluster
    }

    async fn restart_with_budget(&mut self, replica: usize, bytes: u64) {
        self.stop(replica).await;
        self.configs[replica].wal_bytes_max = Some(bytes);
        self.start(replica).await;
    }

    /// Appends `bytes` on replica 0, none of which may be refused.
    async fn append_bytes(&mut self, bytes: u64) {
        for _ in 0..bytes / RECORD_BYTES {
            self.append_large(0).await.unwrap();
        }
    }

    /// Appends on replica 0 until it refuses on behalf of a third replica with 16 MiB.
    async fn fill_third_budget(&mut self) {
        let reason = loop {
            let appended = self.append_large(0).await;
            assert!(self.wal_bytes(0).await < 14 * MIB);
            if let Err(reason) = appended {
                break reason;
            }
        };
        assert_eq!(reason, Reason::WalFull);
        let refusal = self[0]
            .session()
            .await
            .append(append("a", &["x"]))
            .await
            .unwrap_err();
        let expected = "on replica 3, the write-ahead log uses";
        assert!(refusal.message.starts_with(expected), "{refusal:?}");
    }

    async fn wait_for_budget(&self, replica: usize, expected: Option<WalBudget>) {
        let is_known = async || self[replica].get_info().await.smallest_wal_budget == expected;
        wait_until("the budget", is_known).await;
    }
}

#[tokio::test(start_paused = true)]
async fn log_stays_within_the_smallest_voter() {
    let mut cluster = Cluster::with_third_budget(32 * MIB).await;
    cluster
        .wait_for_budget(
            0,
            Some(WalBudget {
                node_id: 3,
                bytes: 30 * MIB,
            }),
        )
        .await;
    cluster[0].put_stream("quiet").await;
    for _ in 0..40 {
        cluster[0].append("quiet", &["x"]).await;
        cluster.append_bytes(MIB).await;
        assert!(cluster.wal_bytes(0).await < 27 * MIB);
    }
    cluster.kill(1).await;
    cluster[0].ship("a", "last").await;
}

#[tokio::test(start_paused = true)]
async fn budget_of_an_absent_voter_outlasts_a_rolling_restart() {
    let mut cluster = Cluster::with_third_budget(16 * MIB).await;
    cluster.kill(2).await;
    for replica in [0, 1] {
        cluster.stop(replica).await;
        cluster.start(replica).await;
        cluster.make_leader(replica).await;
        cluster
            .wait_for_budget(
                replica,
                Some(WalBudget {
                    node_id: 3,
                    bytes: 14 * MIB,
                }),
            )
            .await;
    }
    assert_eq!(cluster.change(&[], &[3]).await.unwrap(), [1, 2]);
    cluster.wait_for_budget(1, None).await;
}

#[tokio::test(start_paused = true)]
async fn appends_are_refused_at_the_smallest_budget_until_it_is_raised() {
    let mut cluster = Cluster::with_third_budget(16 * MIB).await;
    cluster.store().fail_at_random(STORE_DOWN, 1);
    cluster.kill(2).await;
    cluster.fill_third_budget().await;

    // Only their State can tell the others about the budget now.
    cluster.kill(0).await;
    cluster.kill(1).await;
    cluster.start(0).await;
    cluster.start(1).await;
    sleep(Duration::from_secs(10)).await;
    cluster.make_leader(0).await;
    cluster.fill_third_budget().await;

    cluster.configs[2].wal_bytes_max = Some(256 * MIB);
    cluster.start(2).await;
    cluster.wait_for_budget(0, None).await;
    cluster.append_bytes(MIB).await;
}

#[tokio::test(start_paused = true)]
async fn lowered_budget_forces_a_purge_and_refuses_no_append() {
    let mut cluster = Cluster::with_third_budget(256 * MIB).await;
    cluster.append_bytes(16 * MIB).await;
    // The outage holds off the purge, so that the log overflows replica 2.
    cluster.store().fail_at_random(STORE_DOWN, 1);
    cluster.restart_with_budget(2, 16 * MIB).await;
    cluster
        .wait_for_budget(
            0,
            Some(WalBudget {
                node_id: 3,
                bytes: 14 * MIB,
            }),
        )
        .await;
    cluster.append_bytes(8 * MIB).await;

    cluster.store().clear_faults();
    wait_until("the purge", async || cluster.wal_bytes(2).await < 12 * MIB).await;
    cluster.wait_until_caught_up(2).await;
    cluster.kill(1).await;
    let leader = cluster.leader().await;
    cluster[leader].ship("a", "last").await;
}

#[tokio::test(start_paused = true)]
async fn leader_with_a_lowered_budget_hands_over() {
    let mut cluster = Cluster::with_third_budget(256 * MIB).await;
    cluster.append_bytes(10 * MIB).await;
    cluster.store().fail_at_random(STORE_DOWN, 1);
    cluster.restart_with_budget(2, 16 * MIB).await;
    wait_until("the transfer", async || {
        cluster.transfer(0, 3).await.is_ok()
    })
    .await;
    let new = cluster.leader_among(&[0, 1]).await;
    let term = cluster[new].get_info().await.term;
    sleep(Duration::from_secs(30)).await;
    let info = cluster[new].get_info().await;
    assert_eq!((info.leader_id, info.term), (node_id(new), term));
}

#[tokio::test(start_paused = true)]
async fn learner_that_is_too_small_for_the_log_does_not_vote() {
    let mut cluster = Cluster::single(BASE_TASKS, &LARGE_LOG).await;
    cluster.append_bytes(13 * MIB).await;
    cluster.restart_with_budget(1, 16 * MIB).await;
    let problem = "its WAL budget of 14680064 bytes is too small for the current log; raise its \
                   --max-wal-bytes or the size of its volume (--max-wal-bytes 268435456 is enough)";
    let error = cluster.change(&[0, 1], &[]).await.unwrap_err();
    assert_eq!(error, format!("replica 2 cannot join: {problem}"));
    let refusal = cluster
        .step(Step::ChangeVoters(vec![1, 2]))
        .await
        .unwrap_err();
    assert_eq!(
        refusal,
        (
            Reason::Unavailable,
            format!("replica 2 cannot vote yet: {problem}")
        )
    );
    assert_eq!(cluster[0].get_info().await.smallest_wal_budget, None);

    cluster.restart_with_budget(1, 32 * MIB).await;
    assert_eq!(cluster.change(&[0, 1], &[]).await.unwrap(), [1, 2]);
}
