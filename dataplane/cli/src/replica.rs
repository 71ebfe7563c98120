//! `pyramid replica`: bootstraps and lists the replicas of a Writer, and transfers leadership.

use std::collections::BTreeSet;

use anyhow::{Context, bail, ensure};
use clap::Subcommand;
use pyramid_protocol::millis;
use pyramid_protocol::pb::v1::{self as pb, DataState};
use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;

use crate::admin::replicas::VoterAddresses;
use crate::admin::status_error;
use crate::connection::{self, WriterTarget};
use crate::output::{Output, format_table};

/// The conventional port of the Raft service.
const RAFT_PORT: u16 = 7401;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A Writer with 3 replicas acknowledges an append once 2 of them have synced it, and keeps working
when any one fails. To try it, run `pyramid dev --replicas 3`.")]
pub(crate) struct Args {
    #[command(flatten)]
    connection: connection::Args,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show each replica's role and how far it is behind the leader.
    #[command(visible_alias = "ls")]
    List(ListArgs),
    /// Make another replica the leader.
    Transfer(TransferArgs),
    /// Form a new Writer from 3 or 5 empty `pyramid-writer` processes.
    Bootstrap(BootstrapArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid replica list
  pyramid replica list --output json | jq .role

MATCHED is the last log index that the leader knows to be on the replica's disk, and LAG is the
number of committed log entries after it. CONTACT is the age of the replica's last message to the
leader. PID is shown for `pyramid dev`.

Roles:
  leader       Serves all appends and reads
  follower     Copies the leader's log, and redirects clients to it
  leaderless   Is waiting for an election, or is cut off from the majority
  starting     Is opening its log
  stale        Needs log entries that the leader has purged, and cannot catch up
  unknown      Did not respond, or is not listed in --admin")]
struct ListArgs {}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid replica transfer                     # To the follower with the longest log
  pyramid replica transfer --to 2

Appends pause until the new leader has the whole log, and clients then continue there. A leader
that receives SIGTERM does the same before it exits.")]
struct TransferArgs {
    /// Id of the new leader, as shown by `pyramid replica list`.
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    to: Option<u64>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid replica bootstrap --tls pki/tls \\
    --writer a.example.org:7400,b.example.org:7400,c.example.org:7400 \\
    --admin a.example.org:7402,b.example.org:7402,c.example.org:7402

First start `pyramid-writer --raft-listen` on each machine with an empty data directory. All of
them need the same object store and key file, and certificates from the same CA; see `pyramid
certificate init --help`.

List the replicas in the same order in every flag; they get the ids 1, 2, 3 in that order. Clients
are redirected to the --writer addresses. The replicas and their addresses cannot be changed later,
so prefer DNS names. The command is safe to repeat.")]
struct BootstrapArgs {
    /// Comma-separated host:port addresses at which the replicas reach each other. Default: port
    /// 7401 on the hosts of --writer.
    #[arg(long, value_delimiter = ',', value_name = "ADDRESS")]
    raft: Vec<String>,
}

pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let Args { connection, command } = args;
    let connection = connection.require_writer("see the replicas with `kubectl get writers`")?;
    let target = connection.target()?;
    match command {
        Command::List(ListArgs {}) => list(&target, output).await,
        Command::Transfer(args) => transfer(args, &target, output).await,
        Command::Bootstrap(args) => bootstrap(args, &target, output).await,
    }
}

async fn bootstrap(
    args: BootstrapArgs,
    target: &WriterTarget,
    output: &mut Output,
) -> anyhow::Result<()> {
    let (clients, _) = target.replica_clients().await?;
    let voters = voters(target.writers(), args.raft, clients.len())?;
    let cluster_id = clients.bootstrap(voters).await?;
    let (_, leader) = clients.leader().await.context(
        "the cluster is bootstrapped, but its replicas cannot reach each other; check the Raft \
         addresses, the certificates and the replicas' logs",
    )?;
    let (count, leader) = (leader.peers.len() + 1, leader.node_id);
    let text = format!("cluster {cluster_id} has {count} replicas; replica {leader} is the leader");
    let json = json!({ "cluster_id": cluster_id.to_string(), "replicas": count, "leader": leader });
    output.print(&text, &json)
}

/// Pairs the Writer and Raft addresses of `count` replicas.
fn voters(
    writers: &[String],
    mut raft: Vec<String>,
    count: usize,
) -> anyhow::Result<Vec<VoterAddresses>> {
    if raft.is_empty() {
        let hosts = writers.iter().map(|it| it.rsplit_once(':').map_or(&it[..], |(host, _)| host));
        raft = hosts.map(|host| format!("{host}:{RAFT_PORT}")).collect();
    }
    ensure!(
        [3, 5].contains(&count) && writers.len() == count && raft.len() == count,
        "list the same 3 or 5 replicas in each flag: --admin has {count}, --writer {}, --raft {}",
        writers.len(),
        raft.len()
    );
    let pairs = writers.iter().cloned().zip(raft);
    Ok(pairs.map(|(writer, raft)| VoterAddresses { writer, raft }).collect())
}

async fn transfer(
    args: TransferArgs,
    target: &WriterTarget,
    output: &mut Output,
) -> anyhow::Result<()> {
    let (clients, _) = target.replica_clients().await?;
    let (mut rpc, before) = clients.leader().await?;
    ensure!(!before.peers.is_empty(), "this Writer has a single replica");
    let (from, start) = (before.node_id, Instant::now());
    let request =
        pb::TransferLeadershipRequest { cluster_id: before.cluster_id, to: args.to.unwrap_or(0) };
    let response = rpc.transfer_leadership(request).await.map_err(status_error);
    let leader = response.context("transfer leadership")?.into_inner().leader_id;
    let elapsed_ms = millis(start.elapsed());
    let text = if leader == from {
        format!("replica {leader} is already the leader")
    } else {
        format!("transferred leadership from replica {from} to replica {leader} in {elapsed_ms} ms")
    };
    output.print(&text, &json!({ "from": from, "leader": leader, "elapsed_ms": elapsed_ms }))
}

async fn list(target: &WriterTarget, output: &mut Output) -> anyhow::Result<()> {
    let (clients, _) = target.replica_clients().await?;
    let (mut members, mut notes) = (Vec::new(), Vec::new());
    for (address, info) in clients.addresses().zip(clients.fetch_statuses().await) {
        match info {
            Ok(info) if info.data_state() == DataState::Member => members.push(info),
            Ok(_) => notes.push(format!("{address} is empty: it is new, or has lost its volume")),
            Err(error) => notes.push(format!("{address} did not report its status: {error:#}")),
        }
    }
    if members.is_empty() {
        bail!("no bootstrapped replica was found: {}", notes.join("; "));
    }
    let mut replicas = statuses(&members);
    if let ([replica], [address]) = (&mut replicas[..], target.writers()) {
        replica.address = Some(address.clone());
    }
    for replica in &mut replicas {
        replica.pid = target.pid(replica.id);
        let (id, error) = (replica.id, replica.error.as_ref());
        notes.extend(error.map(|error| format!("the leader cannot replicate to {id}: {error}")));
    }
    let heading = ["ID", "ADDRESS", "ROLE", "TERM", "MATCHED", "LAG", "CONTACT", "PID"];
    let has_pids = replicas.iter().any(|replica| replica.pid.is_some());
    let heading: Vec<_> = heading.into_iter().filter(|name| has_pids || *name != "PID").collect();
    let rows: Vec<_> = replicas.iter().map(ReplicaStatus::cells).collect();
    output.print_all(format_table(3, &heading, &rows).into_iter().chain(notes), &replicas)
}

/// One line of `pyramid replica list`. Scripts depend on the field names.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct ReplicaStatus {
    id: u64,
    /// The address of its Writer service.
    address: Option<String>,
    role: &'static str,
    term: Option<u64>,
    matched_index: Option<u64>,
    /// The number of committed entries after the matched index.
    lag: Option<u64>,
    last_contact_ms: Option<u64>,
    /// The error from the leader's latest call to the replica.
    error: Option<String>,
    pid: Option<u32>,
}

impl ReplicaStatus {
    fn cells(&self) -> Vec<String> {
        let contact = self.last_contact_ms.map(|ms| match ms {
            0..10_000 => format!("{ms} ms"),
            10_000.. => format!("{} s", ms / 1000),
        });
        let number = |number: Option<u64>| number.map(|number| number.to_string());
        let cells = [
            Some(self.id.to_string()),
            self.address.clone(),
            Some(self.role.to_owned()),
            number(self.term),
            number(self.matched_index),
            number(self.lag),
            contact,
            number(self.pid.map(u64::from)),
        ];
        cells.into_iter().map(|cell| cell.unwrap_or_else(|| "-".to_owned())).collect()
    }
}

/// Combines the reports of the members that responded into one status per voter, ordered by id.
fn statuses(members: &[pb::GetInfoResponse]) -> Vec<ReplicaStatus> {
    let leader = members.iter().filter(|info| info.leader).max_by_key(|info| info.term);
    let peers = || members.iter().flat_map(|info| &info.peers);
    let ids = members.iter().map(|info| info.node_id).chain(peers().map(|peer| peer.node_id));
    let status = |id: u64| {
        let own = members.iter().find(|info| info.node_id == id);
        let progress = leader.and_then(|it| it.peers.iter().find(|peer| peer.node_id == id));
        let committed = leader.map(|leader| leader.committed_index);
        let is_leader = leader.is_some_and(|leader| leader.node_id == id);
        let matched_index =
            if is_leader { committed } else { progress.and_then(|peer| peer.matched_index) };
        let role = match own {
            _ if is_leader => "leader",
            _ if progress.is_some_and(|peer| peer.too_far_behind) => "stale",
            Some(info) if info.too_far_behind => "stale",
            Some(info) if info.wal_bytes_max == 0 => "starting",
            Some(info) if info.leader_id != 0 && !info.leader => "follower",
            Some(_) => "leaderless",
            None => "unknown",
        };
        let from_peer = peers().find(|it| it.node_id == id).map(|it| &it.writer_address);
        let address = from_peer.or(own.map(|info| &info.writer_address));
        ReplicaStatus {
            id,
            address: address.filter(|address| !address.is_empty()).cloned(),
            role,
            term: own.map(|info| info.term),
            matched_index,
            lag: committed.zip(matched_index).map(|(all, matched)| all.saturating_sub(matched)),
            last_contact_ms: progress.and_then(|peer| peer.last_contact_ms),
            error: progress.map(|peer| peer.error.clone()).filter(|error| !error.is_empty()),
            pid: None,
        }
    };
    ids.collect::<BTreeSet<u64>>().into_iter().map(status).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the status that one member of a three-replica cluster reports.
    fn member(node_id: u64, leader_id: u64, term: u64) -> pb::GetInfoResponse {
        let leader = node_id == leader_id;
        let peer = |id: u64| pb::PeerInfo {
            node_id: id,
            writer_address: format!("h{id}:1"),
            matched_index: leader.then_some(100 - id),
            last_contact_ms: leader.then_some(id * 4000),
            ..pb::PeerInfo::default()
        };
        let peers = (1..=3).filter(|id| *id != node_id).map(peer).collect();
        pb::GetInfoResponse {
            node_id,
            leader,
            leader_id,
            term,
            peers,
            writer_address: format!("h{node_id}:1"),
            committed_index: 100,
            wal_bytes_max: 1,
            ..pb::GetInfoResponse::default()
        }
    }

    fn lines(members: &[pb::GetInfoResponse]) -> Vec<String> {
        statuses(members).iter().map(|status| status.cells().join(" ")).collect()
    }

    #[test]
    fn progress_of_all_voters_comes_from_the_leader() {
        let expected = [
            "1 h1:1 follower 7 99 1 4000 ms -",
            "2 h2:1 leader 7 100 0 - -",
            "3 h3:1 unknown - 97 3 12 s -",
        ];
        assert_eq!(lines(&[member(1, 2, 7), member(2, 2, 7)]), expected);
    }

    #[test]
    fn last_running_replica_is_listed_with_its_address() {
        let expected =
            ["1 h1:1 unknown - - - - -", "2 h2:1 leaderless 7 - - - -", "3 h3:1 unknown - - - - -"];
        assert_eq!(lines(&[member(2, 0, 7)]), expected);
    }

    #[test]
    fn only_the_leader_of_the_newest_term_is_listed() {
        let stale = pb::GetInfoResponse { too_far_behind: true, ..member(3, 2, 7) };
        let statuses = statuses(&[member(1, 1, 6), member(2, 2, 7), stale]);
        let roles: Vec<_> = statuses.iter().map(|status| status.role).collect();
        assert_eq!(roles, ["leaderless", "leader", "stale"]);
    }

    #[test]
    fn raft_addresses_default_to_the_writer_hosts() {
        let writers = ["a:1", "[::1]:2", "10.0.0.3:3"].map(str::to_owned);
        let raft = voters(&writers, Vec::new(), 3).unwrap().into_iter().map(|voter| voter.raft);
        assert_eq!(raft.collect::<Vec<_>>(), ["a:7401", "[::1]:7401", "10.0.0.3:7401"]);
        assert!(voters(&writers, vec!["a:9".to_owned()], 3).is_err());
        assert!(voters(&writers, Vec::new(), 5).is_err());
        assert!(voters(&writers[..2], Vec::new(), 2).is_err());
    }
}
