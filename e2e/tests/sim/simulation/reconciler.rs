//! Moves the Writer's members towards a set of machines, with the steps that the operator takes.

use std::time::Duration;

use futures::future::join_all;
use pyramid_membership::admin::Client;
use pyramid_membership::plan::{self, Step, Volume, WantedVoter};
use pyramid_protocol::pb::v1::GetInfoRequest;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::admin::{self, POLL_INTERVAL};
use super::machine::ReplicaAddresses;
use super::network::SimNetwork;

const INFO_TIMEOUT: Duration = Duration::from_millis(300);

/// A step is abandoned after this time, as if the operator had been killed.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);

/// Makes the `wanted` ones of `count` machines the voters whenever that value is set. Returns the
/// index of a machine as soon as its disk must be emptied.
pub(super) async fn reconcile(
    network: SimNetwork,
    count: usize,
    mut wanted: watch::Receiver<Vec<usize>>,
) -> anyhow::Result<usize> {
    let addresses: Vec<_> = (0..count).map(ReplicaAddresses::for_replica).collect();
    let admins = addresses
        .iter()
        .map(|it| admin::admin_at(&network, &it.admin));
    let mut admins = admins.collect::<anyhow::Result<Vec<_>>>()?;
    loop {
        sleep(POLL_INTERVAL).await;
        let indexes = wanted.borrow_and_update().clone();
        let infos = admins.iter_mut().map(async |admin| {
            Some(
                timeout(INFO_TIMEOUT, admin.get_info(GetInfoRequest {}))
                    .await
                    .ok()?
                    .ok()?
                    .into_inner(),
            )
        });
        let infos = join_all(infos).await;
        let leaders = infos
            .iter()
            .enumerate()
            .filter_map(|(at, info)| Some((at, info.as_ref()?)));
        let Some((mut callee, leader)) =
            leaders.filter(|it| it.1.leader).max_by_key(|it| it.1.term)
        else {
            continue;
        };
        let voter = |index: &usize| WantedVoter {
            raft_address: addresses[*index].raft.clone(),
            writer_address: addresses[*index].writer.clone(),
            volume: infos[*index].as_ref().map_or(Volume::Unknown, Volume::of),
        };
        let step = plan::next_step(
            leader,
            &indexes.iter().map(voter).collect::<Vec<_>>(),
            |_| false,
        );
        if let Step::Wipe(index) = step {
            return Ok(indexes[index]);
        } else if let Step::Adopt { index, .. } = step {
            callee = indexes[index];
        } else if step == Step::Done && infos.iter().all(Option::is_some) {
            wanted.changed().await?;
            continue;
        }
        let admin = Client::from(admins[callee].clone());
        let result = timeout(STEP_TIMEOUT, admin.take_step(leader, step.clone())).await;
        tracing::info!(?step, ?result, "took a step");
    }
}
