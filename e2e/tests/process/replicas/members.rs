//! Replaces a wiped disk, and goes from 1 to 3, 5, 3 and 1 replicas under load.

use anyhow::ensure;
use pyramid_e2e::network::Host;
use pyramid_e2e::process::log_line;
use pyramid_membership::{MemberChange, NewReplica, plan};
use pyramid_protocol::pb::v1::DataState;
use tokio::time::Instant;

use super::FaultInjector;

impl FaultInjector<'_> {
    pub(super) async fn change_members(&mut self) -> anyhow::Result<()> {
        let [first, second, third] = Host::ALL;
        let damaged = self.cluster().stopped();
        self.cluster_mut().wipe(&damaged).await?;
        self.resize("replace", self.cluster().new_replicas(&Host::ALL))
            .await?;

        let leader = self.cluster().leader().await?;
        let [kept, other] = leader.others();
        self.resize("3 to 1", self.cluster().new_replicas(&[kept]))
            .await?;
        for host in [leader, other] {
            self.cluster()
                .replica(host)
                .wait_for(|info| info.data_state() == DataState::Removed)
                .await?;
        }
        self.cluster_mut().wipe(&[leader, other]).await?;
        self.resize("1 to 3", self.cluster().new_replicas(&Host::ALL))
            .await?;

        let identities = &self.run.env.identities;
        let (_fourth_process, fourth) = self
            .cluster()
            .replica(second)
            .start_spare(identities)
            .await?;
        let (_fifth_process, fifth) = self
            .cluster()
            .replica(third)
            .start_spare(identities)
            .await?;
        let three = self.cluster().new_replicas(&Host::ALL);
        self.spares = vec![fourth, fifth];
        self.resize("3 to 5", [three.clone(), self.spares.clone()].concat())
            .await?;
        self.resize("5 to 3", three).await?;
        self.spares.clear();
        self.resize("3 to 1", self.cluster().new_replicas(&[first]))
            .await
    }

    /// Makes `voters` the only members, while the producer runs.
    async fn resize(&mut self, name: &str, voters: Vec<NewReplica>) -> anyhow::Result<()> {
        self.run.wait_for_load().await?;
        let started = Instant::now();
        let count = voters.len();
        _ = self.producer.take_longest_pause();
        let all = [self.cluster().new_replicas(&Host::ALL), self.spares.clone()].concat();
        let mut change = MemberChange {
            members: all.into_iter().map(|it| it.admin).collect(),
            ..MemberChange::default()
        };
        let before = plan::members(&change.run(|_| {}).await?);
        let leaving = before
            .iter()
            .filter(|it| voters.iter().all(|new| new.raft_address != it.raft_address));
        change.remove = leaving.map(|member| member.node_id).collect();
        change.add = voters;
        let after = change.run(|_| {}).await?;
        ensure!(
            (after.voters.len(), after.peers.len() + 1) == (count, count),
            "{name}: {after:?}"
        );
        self.wait_for_append().await?;
        let pause_ms = self.producer.take_longest_pause().as_millis();
        let took = started.elapsed();
        log_line(&format!(
            "members: {name:<8} voters {:?}, longest pause {pause_ms} ms, took {took:.1?}",
            after.voters
        ));
        Ok(())
    }
}
