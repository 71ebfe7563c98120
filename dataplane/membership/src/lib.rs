//! The [`admin`] client of a Writer, and the procedures that found a Writer with several replicas
//! and change its members.
//!
//! A Writer always starts with one replica. Founding, growing, shrinking and replacing then all
//! repeat the steps of [`plan`].

#![warn(missing_docs)]

pub mod admin;
pub mod plan;

use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, select_ok};
use pyramid_protocol::pb::v1::{self as pb, DataState, Reason, Refusal};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use self::admin::Client;
use self::plan::{Step, Volume, WantedVoter};

/// A change fails when it has met nothing but problems for this long.
pub const PROBLEM_TIMEOUT: Duration = Duration::from_secs(20);

/// How long one step may take. Adopting a replica creates its log.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// The delay after a step that had no effect.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a change waits before it says for what, and how often it then does.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// A running replica that is to become a voter.
#[derive(Clone, Debug)]
pub struct NewReplica {
    /// A client of its `Admin` service.
    pub admin: Client,
    /// The `host:port` at which the other replicas reach its Raft service.
    pub raft_address: String,
    /// The `host:port` at which clients reach its Writer service.
    pub writer_address: String,
}

/// A change of the voters. It may be interrupted, and repeated after any error.
#[derive(Clone, Debug, Default)]
pub struct MemberChange {
    /// Clients of the current members, among which the leader is found.
    pub members: Vec<Client>,
    /// The replicas that become or stay voters. Each replaces a member that had its Raft address.
    pub add: Vec<NewReplica>,
    /// The node ids of the voters and learners to remove.
    pub remove: Vec<u64>,
}

/// Founds a cluster whose voters are `replicas`, and returns the status of its leader once all of
/// them have the log. It may be repeated after any error, and has no effect on a finished cluster.
///
/// # Errors
///
/// Fails like [`MemberChange::run`]. Refuses if the replicas belong to a cluster that has other
/// addresses or has lost a volume. Bootstrapping that again could start a second history. Empty
/// replicas refuse if their prefix in the object store holds a cluster, or cannot be listed.
pub async fn bootstrap(
    cluster_id: [u8; 16],
    replicas: &[NewReplica],
    progress: impl FnMut(&str),
) -> Result<pb::GetInfoResponse, Status> {
    let infos = join_all(replicas.iter().map(|replica| replica.admin.fetch_status())).await;
    let infos = infos.into_iter().collect::<Result<Vec<_>, _>>()?;
    let Some(first) = replicas.first() else {
        return Err(Refusal::new(Reason::Invalid, "no replica is listed").into());
    };
    let has_data = infos
        .iter()
        .any(|info| info.data_state() != DataState::Empty);
    if infos.iter().any(|info| info.starting) {
        return Err(Refusal::new(Reason::Unavailable, "a replica is starting; retry").into());
    }
    let members: Vec<_> = infos.iter().flat_map(plan::members).collect();
    for (replica, info) in replicas.iter().zip(&infos) {
        let NewReplica {
            raft_address,
            writer_address,
            ..
        } = replica;
        let is_lost = info.data_state() == DataState::Empty
            && ((has_data && first.raft_address == *raft_address)
                || members
                    .iter()
                    .any(|member| member.raft_address == *raft_address));
        let stored = (&info.writer_address, &info.raft_address);
        let problem = if is_lost {
            format!(
                "the replica at {writer_address} is empty, but its cluster already exists; mount its volume, or run `pyramid replica replace`"
            )
        } else if !info.raft_address.is_empty() && stored != (writer_address, raft_address) {
            format!(
                "replica {} already has the addresses {} and {}; change them with `pyramid replica set-address`",
                info.node_id, stored.0, stored.1
            )
        } else {
            continue;
        };
        return Err(Refusal::new(Reason::WrongCluster, problem).into());
    }
    let request = pb::BootstrapRequest {
        cluster_id: Bytes::copy_from_slice(&cluster_id),
        ..Default::default()
    };
    first.admin.call(request).await?;
    // A single replica gets its addresses when it grows, so it needs no Raft port until then.
    let add = if replicas.len() == 1 {
        Vec::new()
    } else {
        replicas.to_vec()
    };
    MemberChange {
        members: vec![first.admin.clone()],
        add,
        remove: Vec::new(),
    }
    .run(progress)
    .await
}

impl MemberChange {
    /// Carries out the change, and returns the status of the leader afterwards. `progress` receives
    /// each step that was taken, and what takes long.
    ///
    /// # Errors
    ///
    /// Returns a permanent refusal at once, and any other problem after [`PROBLEM_TIMEOUT`].
    pub async fn run(&self, mut progress: impl FnMut(&str)) -> Result<pb::GetInfoResponse, Status> {
        let mut fine_at = Instant::now();
        let mut reported_at = Instant::now();
        let mut reported = String::new();
        loop {
            let attempt = timeout(STEP_TIMEOUT, self.take_step()).await;
            let text =
                match attempt.unwrap_or_else(|_| Err(unavailable("the leader does not respond"))) {
                    Ok(Outcome::Done(leader)) => return Ok(*leader),
                    Ok(Outcome::Took(step)) => {
                        progress(&step);
                        fine_at = Instant::now();
                        reported_at = Instant::now();
                        continue;
                    }
                    Ok(Outcome::Waits(text)) => {
                        fine_at = Instant::now();
                        text
                    }
                    Err(status) => {
                        let refusal = Refusal::from_status(&status);
                        if refusal.reason() == Reason::Unavailable && refusal.retry_after_ms > 0 {
                            // The leader waits for something that ends by itself.
                            fine_at = Instant::now();
                        }
                        if !refusal.retry || fine_at.elapsed() >= PROBLEM_TIMEOUT {
                            return Err(status);
                        }
                        refusal.message
                    }
                };
            if text != reported && reported_at.elapsed() >= PROGRESS_INTERVAL {
                progress(&text);
                reported = text;
                reported_at = Instant::now();
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn take_step(&self) -> Result<Outcome, Status> {
        let (mut client, leader) = self.find_leader().await?;
        let wanted = self.wanted_voters(&leader).await?;
        let step = plan::next_step(&leader, &wanted, |id| !self.remove.contains(&id));
        if let Step::Adopt { index, .. } = step {
            client = self
                .add
                .get(index)
                .map_or(client, |replica| replica.admin.clone());
        }
        match step {
            Step::Done => Ok(Outcome::Done(Box::new(leader))),
            Step::Wait(text) => Ok(Outcome::Waits(text)),
            Step::Blocked(text) => Err(unavailable(&text)),
            Step::Wipe(index) => {
                let address = wanted.get(index).map_or("", |it| &it.writer_address);
                let message = format!(
                    "the replica at {address} has the data of a former member; restart it with a new data directory"
                );
                Err(Refusal::new(Reason::Invalid, message).into())
            }
            step @ (Step::SetAddress(_)
            | Step::RemoveLearner(_)
            | Step::Adopt { .. }
            | Step::AddLearner(_)
            | Step::Transfer(_)
            | Step::ChangeVoters(_)) => Ok(Outcome::Took(client.take_step(&leader, step).await?)),
        }
    }

    async fn find_leader(&self) -> Result<(Client, pb::GetInfoResponse), Status> {
        let all = self
            .members
            .iter()
            .chain(self.add.iter().map(|replica| &replica.admin));
        let ask = |client: &Client| {
            let client = client.clone();
            Box::pin(async move {
                let info = client.fetch_status().await.ok().filter(|info| info.leader);
                info.map(|info| (client, info)).ok_or(())
            })
        };
        let asking: Vec<_> = all.map(ask).collect();
        let found = if asking.is_empty() {
            Err(())
        } else {
            select_ok(asking).await
        };
        found
            .map(|(leader, _)| leader)
            .map_err(|()| unavailable("none of the listed replicas is the leader"))
    }

    /// Returns the replicas to add, and then the voters that stay.
    async fn wanted_voters(
        &self,
        leader: &pb::GetInfoResponse,
    ) -> Result<Vec<WantedVoter>, Status> {
        let mut wanted = Vec::new();
        for NewReplica {
            admin,
            raft_address,
            writer_address,
        } in self.add.iter().cloned()
        {
            let info = admin.fetch_status().await.map_err(|error| {
                let refusal = error.refusal;
                let message = format!("query the replica at {writer_address}: {}", refusal.message);
                Refusal { message, ..refusal }
            })?;
            if !info.cluster_id.is_empty() && info.cluster_id != leader.cluster_id {
                let message = format!(
                    "the replica at {writer_address} belongs to another cluster; use an empty data directory"
                );
                return Err(Refusal::new(Reason::WrongCluster, message).into());
            }
            wanted.push(WantedVoter {
                raft_address,
                writer_address,
                volume: Volume::of(&info),
            });
        }
        for pb::Replica {
            node_id,
            disk_id,
            raft_address,
            writer_address,
        } in plan::members(leader)
        {
            let volume = Volume::Used { node_id, disk_id };
            let is_listed = wanted
                .iter()
                .any(|it| it.volume == volume || it.raft_address == raft_address);
            if leader.voters.contains(&node_id) && !is_listed && !self.remove.contains(&node_id) {
                wanted.push(WantedVoter {
                    raft_address,
                    writer_address,
                    volume,
                });
            }
        }
        if wanted.is_empty() {
            return Err(Refusal::new(Reason::Invalid, "the last voter cannot be removed").into());
        }
        Ok(wanted)
    }
}

enum Outcome {
    Done(Box<pb::GetInfoResponse>),
    Took(String),
    Waits(String),
}

fn unavailable(message: &str) -> Status {
    Refusal::new(Reason::Unavailable, message).into()
}
