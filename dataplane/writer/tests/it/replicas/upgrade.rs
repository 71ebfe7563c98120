//! Tests of rolling upgrades, with a feature level that exists only in tests.

use pyramid_protocol::ExitCode;
use pyramid_protocol::pb::v1 as pb;
use pyramid_state::State;
use pyramid_state::entry::{FEATURE_LEVEL_MAX, TEST_FEATURE_LEVEL};
use pyramid_writer::objects::checkpoint;
use pyramid_writer::task::Task::{Checkpointer, KeyRotation, StoreMonitor};

use super::objects::SHORT_AGES;
use super::{ALL_REPLICAS, BASE_TASKS, Cluster, SNAPSHOT_TASKS};
use crate::harness::{CLUSTER, wait_until};
use crate::ops::wait_for_metric;

impl Cluster {
    /// Restarts a replica as a version that supports this feature level.
    async fn run_version(&mut self, replica: usize, level: u32) {
        self.stop(replica).await;
        self.configs[replica].feature_level_max = level;
        self.start(replica).await;
        self.wait_until_caught_up(replica).await;
    }

    async fn raise_level(&mut self) -> Result<(), String> {
        let request = pb::SetFeatureLevelRequest {
            cluster_id: CLUSTER.to_vec().into(),
            level: TEST_FEATURE_LEVEL,
        };
        let leader = self.leader().await;
        self[leader]
            .admin
            .set_feature_level(request)
            .await
            .map(drop)
            .map_err(|it| it.message().to_owned())
    }
}

#[tokio::test(start_paused = true)]
async fn level_rises_only_when_every_member_has_just_announced_it() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    for replica in ALL_REPLICAS {
        cluster.run_version(replica, TEST_FEATURE_LEVEL).await;
    }
    cluster.make_leader(0).await;
    cluster.run_version(2, FEATURE_LEVEL_MAX).await;
    assert!(
        cluster
            .raise_level()
            .await
            .unwrap_err()
            .starts_with("replica 3 supports feature levels up to 2,")
    );
    cluster.run_version(2, TEST_FEATURE_LEVEL).await;
    cluster.stop(2).await;
    assert!(
        cluster
            .raise_level()
            .await
            .unwrap_err()
            .starts_with("replica 3 does not respond")
    );
    cluster.start(2).await;
    cluster.wait_until_caught_up(2).await;
    wait_until("the new level", async || {
        cluster.raise_level().await.is_ok()
    })
    .await;
    cluster.configs[2].feature_level_max = FEATURE_LEVEL_MAX;
    cluster.wipe(2).await;
    assert!(
        cluster
            .change(&[2], &[])
            .await
            .unwrap_err()
            .starts_with("replica 4 supports feature levels up to 2,")
    );
}

#[tokio::test(start_paused = true)]
async fn older_version_refuses_a_newer_log_and_a_newer_checkpoint() {
    let mut cluster = Cluster::new(&[StoreMonitor, KeyRotation, Checkpointer], &[]);
    cluster
        .configs
        .iter_mut()
        .for_each(|config| config.feature_level_max = TEST_FEATURE_LEVEL);
    cluster.start_with_stream_a().await;
    cluster.raise_level().await.unwrap();
    cluster[0].append("a", &["0"]).await;
    cluster.wait_until_caught_up(1).await;
    cluster.wait_until_caught_up(2).await;
    cluster.kill(1).await;
    cluster.stop(2).await;
    for replica in [1, 2] {
        cluster.configs[replica].feature_level_max = FEATURE_LEVEL_MAX;
        let error = cluster.machines[replica]
            .try_start(cluster.configs[replica].clone())
            .await
            .err()
            .unwrap();
        assert_eq!(error.exit_code(), ExitCode::Unsupported as u8, "{error}");
        assert!(error.to_string().contains("feature level 1000"), "{error}");
        cluster.configs[replica].feature_level_max = TEST_FEATURE_LEVEL;
        cluster.start(replica).await;
    }
    assert_eq!(cluster.texts().await, ["0"]);
}

#[tokio::test(start_paused = true)]
async fn replica_with_another_state_is_reported_and_blocks_the_level() {
    let mut cluster = Cluster::new(SNAPSHOT_TASKS, &SHORT_AGES);
    cluster
        .configs
        .iter_mut()
        .for_each(|config| config.feature_level_max = TEST_FEATURE_LEVEL);
    cluster.start_with_stream_a().await;
    cluster.ship_and_publish(0, "0").await;
    cluster.stop(2).await;
    let disk = &cluster.machines[2].disk;
    let mut newest = checkpoint::find(disk, &CLUSTER).unwrap().newest.unwrap();
    let mut image = newest.image.state.to_image();
    image.streams[0].name = "renamed".to_owned();
    newest.image.state = State::from_image(image).unwrap();
    newest.write(disk, &CLUSTER).unwrap();
    cluster.start(2).await;
    cluster[0].ship("a", "1").await;
    wait_for_metric(&cluster[0], "replicas_diverged", 1.0).await;
    assert!(
        cluster
            .raise_level()
            .await
            .unwrap_err()
            .starts_with("the state of replica 3 differs")
    );
}
