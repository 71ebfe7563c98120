//! The commands that change the members: `bootstrap`, `add`, `remove`, `replace` and `set-address`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Context, bail, ensure};
use pyramid_membership::admin::Client;
use pyramid_membership::plan::{self, Step};
use pyramid_protocol::limits::VOTERS_MAX;
use pyramid_protocol::pb::v1::{self as pb, DataState};
use pyramid_storage::ClusterId;
use serde_json::json;

use crate::admin::admin_error;
use crate::admin::replicas::{ADMIN_PORT_OFFSET, ReplicaAddresses, ReplicaClients, fetch_status};
use crate::connection::WriterTarget;
use crate::output::{Output, pluralize, print_notice};

/// How far the conventional Raft port is above the Writer port.
const RAFT_PORT_OFFSET: u16 = 1;

/// What to say about a replica for which [`has_lost_its_id`] holds.
pub(super) const LOST_ID: &str = "did not finish joining, and its id went to another replica; \
    restart it with a new data directory";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid replica bootstrap --tls pki/tls \\
    --writer a.example.org:7400,b.example.org:7400,c.example.org:7400 \\
    --admin a.example.org:7402,b.example.org:7402,c.example.org:7402

First start `pyramid-writer --raft-listen` on each machine with an empty data directory. All of
them need the same object store and key file, and certificates from the same CA; see `pyramid
certificate init --help`. A Writer with only one replica needs no --raft-listen.

List the replicas in the same order in every flag; they get the ids 1, 2, 3 in that order. Clients
are redirected to the --writer addresses. The command succeeds once all replicas have the log, the
key and the object store. It is safe to interrupt and to repeat. Empty replicas refuse it if their
object store already holds a cluster below the prefix; `pyramid recover` restores that one.")]
pub(super) struct BootstrapArgs {
    /// Comma-separated host:port addresses at which the replicas reach each other. Default: the
    /// --writer addresses with the next port, such as 7401.
    #[arg(long, value_delimiter = ',', value_name = "ADDRESS")]
    raft: Vec<String>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid replica add b.example.org:7400 c.example.org:7400      # From 1 replica to 3

First start `pyramid-writer --raft-listen` on each new machine with an empty data directory. It
copies the log as a learner, and votes once it has caught up. Add two at a time, because 2 or 4
voters tolerate no more failures than 1 or 3. The command is safe to interrupt and to repeat.")]
pub(super) struct AddArgs {
    /// The host:port at which clients reach each new replica.
    #[arg(required = true, value_name = "ADDRESS")]
    addresses: Vec<String>,

    #[command(flatten)]
    ports: PortArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid replica remove 4 5                   # From 5 replicas to 3

A leader first hands over. A removed replica stops serving, and its data directory cannot be used
again. The command is refused if too few of the other replicas are healthy. It is safe to interrupt
and to repeat.")]
pub(super) struct RemoveArgs {
    /// Ids of the replicas, as shown by `pyramid replica list`.
    #[arg(required = true, value_name = "ID")]
    ids: Vec<u64>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid replica replace 3                    # The same machine with an empty disk
  pyramid replica replace 3 d.example.org:7400 # Another machine

First start `pyramid-writer --raft-listen` with an empty data directory. It gets a new id, and takes
the old replica's vote once it has caught up. Never restore a replica's disk from a backup instead.
The command is safe to interrupt and to repeat.")]
pub(super) struct ReplaceArgs {
    /// Id of the lost replica, as shown by `pyramid replica list`.
    id: u64,

    /// The host:port at which clients reach the new replica. Default: that of the lost one.
    address: Option<String>,

    #[command(flatten)]
    ports: PortArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid replica set-address 3 d.example.org:7400

First start the replica at its new address, with its old data directory. Move one replica at a time,
because the others must have a leader.")]
pub(super) struct SetAddressArgs {
    /// Id of the replica, as shown by `pyramid replica list`.
    id: u64,

    /// The host:port at which clients reach it.
    address: String,

    /// The host:port at which the other replicas reach it. Default: ADDRESS with the next port.
    #[arg(long, value_name = "ADDRESS")]
    raft: Option<String>,
}

/// The other addresses of new replicas.
#[derive(Debug, Default, clap::Args)]
struct PortArgs {
    /// Comma-separated Raft addresses of the new replicas. Default: each ADDRESS with the next port,
    /// such as 7401.
    #[arg(long, value_delimiter = ',', value_name = "ADDRESS")]
    raft: Vec<String>,

    /// Comma-separated Admin addresses of the new replicas. Default: each ADDRESS with the port after
    /// the next, such as 7402.
    #[arg(long, value_delimiter = ',', value_name = "ADDRESS")]
    new_admin: Vec<String>,
}

impl PortArgs {
    /// Completes the Writer addresses of replicas.
    fn complete(&self, writers: &[String]) -> anyhow::Result<Vec<ReplicaAddresses>> {
        for (what, listed) in [("Raft", &self.raft), ("Admin", &self.new_admin)] {
            let count = listed.len();
            let expected = writers.len();
            ensure!(
                count == 0 || count == expected,
                "list one {what} address for each of the {expected} replicas, not {count}"
            );
        }
        let complete = |(index, writer): (usize, &String)| {
            let listed = |list: &[String], offset| {
                list.get(index)
                    .cloned()
                    .map_or_else(|| shift_port(writer, offset), Ok)
            };
            let raft = listed(&self.raft, RAFT_PORT_OFFSET)?;
            let admin = listed(&self.new_admin, ADMIN_PORT_OFFSET)?;
            Ok(ReplicaAddresses {
                writer: writer.clone(),
                raft,
                admin,
            })
        };
        let all: Vec<_> = writers
            .iter()
            .enumerate()
            .map(complete)
            .collect::<anyhow::Result<_>>()?;
        let mut seen = BTreeSet::new();
        for address in all.iter().flat_map(|it| [&it.writer, &it.raft, &it.admin]) {
            ensure!(
                seen.insert(address),
                "the address {address} is used twice; every service of every replica needs its own"
            );
        }
        Ok(all)
    }
}

fn shift_port(address: &str, offset: u16) -> anyhow::Result<String> {
    let shifted = address.rsplit_once(':').and_then(|(host, port)| {
        Some(format!(
            "{host}:{}",
            port.parse::<u16>().ok()?.checked_add(offset)?
        ))
    });
    shifted.with_context(|| format!("invalid address {address:?}; expected host:port"))
}

fn is_loopback(address: &str) -> bool {
    let host = address
        .rsplit_once(':')
        .map_or(address, |(host, _)| host)
        .trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Returns the leader, and fails if the only listed replica is not the leader.
pub(super) async fn find_leader(
    clients: &ReplicaClients,
) -> anyhow::Result<(Client, pb::GetInfoResponse)> {
    let (rpc, info) = clients.leader().await?;
    ensure!(info.fence.is_empty(), "{}", info.fence);
    ensure!(
        info.leader,
        "the listed replica is not the leader; list all replicas in --admin"
    );
    Ok((rpc, info))
}

/// Checks that clients reach the replica with this volume. The leader checks its Raft address.
async fn probe(target: &WriterTarget, address: &str, disk_id: &[u8]) -> anyhow::Result<()> {
    let probed = target.probe_writer(address, disk_id).await;
    probed.with_context(|| format!("check the address {address}"))
}

pub(super) async fn bootstrap(
    args: BootstrapArgs,
    target: &WriterTarget,
    output: &mut Output,
) -> anyhow::Result<()> {
    let (clients, _) = target.replica_clients().await?;
    let admins = clients.len();
    let writers = target.writers().len();
    ensure!(
        [1, 3, 5].contains(&admins) && writers == admins,
        "list the same 1, 3 or 5 replicas in each flag: --admin has {admins}, --writer {writers}"
    );
    ensure!(
        admins > 1 || args.raft.is_empty(),
        "one replica needs no --raft; before it grows, run `pyramid replica set-address`"
    );
    let ports = PortArgs {
        raft: args.raft,
        new_admin: clients.addresses().map(str::to_owned).collect(),
    };
    let voters = ports.complete(target.writers())?;
    for (ReplicaAddresses { writer, admin, .. }, info) in
        voters.iter().zip(clients.fetch_statuses().await)
    {
        let info = info.with_context(|| format!("query the replica at {admin}"))?;
        probe(target, writer, &info.disk_id).await?;
    }
    print_members(&clients.bootstrap(&voters, print_notice).await?, output)
}

pub(super) async fn add(
    args: AddArgs,
    target: &WriterTarget,
    output: &mut Output,
) -> anyhow::Result<()> {
    join(args.ports.complete(&args.addresses)?, None, target, output).await
}

pub(super) async fn replace(
    args: ReplaceArgs,
    target: &WriterTarget,
    output: &mut Output,
) -> anyhow::Result<()> {
    let ReplaceArgs {
        id,
        address,
        mut ports,
    } = args;
    let (_, leader) = find_leader(&target.replica_clients().await?.0).await?;
    let address = match (find_member(&leader, id)?, address) {
        (_, Some(address)) => address,
        (Some(old), None) => {
            ensure!(
                !old.writer_address.is_empty(),
                "give the address of the new replica"
            );
            if ports.raft.is_empty() {
                ports.raft.push(old.raft_address);
            }
            old.writer_address
        }
        (None, None) => return print_members(&leader, output),
    };
    join(ports.complete(&[address])?, Some(id), target, output).await
}

/// Makes `new` voters, in place of the member `replaced` if there is one.
async fn join(
    new: Vec<ReplicaAddresses>,
    replaced: Option<u64>,
    target: &WriterTarget,
    output: &mut Output,
) -> anyhow::Result<()> {
    let (clients, _) = target.replica_clients().await?;
    let (rpc, leader) = find_leader(&clients).await?;
    let members = plan::members(&leader);
    let mut voters: Vec<u64> = leader
        .voters
        .iter()
        .copied()
        .filter(|id| Some(*id) != replaced)
        .collect();
    for ReplicaAddresses {
        writer,
        raft,
        admin,
    } in &new
    {
        let info = fetch_status(&clients.client(admin)?).await;
        let info =
            info.with_context(|| format!("query the replica at {admin}; see --new-admin"))?;
        probe(target, writer, &info.disk_id).await?;
        let id = info.node_id;
        let is_empty = info.data_state() == DataState::Empty;
        ensure!(
            is_empty || info.cluster_id == leader.cluster_id,
            "the replica at {writer} belongs to another cluster; use an empty data directory"
        );
        ensure!(
            !has_lost_its_id(&info, &leader),
            "the replica at {writer} {LOST_ID}"
        );
        ensure!(
            is_empty || Some(id) != replaced,
            "the replica at {writer} still has the data of replica {id}; restart it with a new data directory"
        );
        let at_address = members
            .iter()
            .find(|it| it.raft_address == *raft && voters.contains(&it.node_id));
        match at_address.map(|member| member.node_id) {
            Some(other) if other != id => bail!(
                "{raft} is the address of replica {other}; if its disk is lost, run `pyramid replica replace {other}`"
            ),
            None if !is_empty && voters.contains(&id) => {
                bail!("{admin} is the Admin address of replica {id}, which is already a voter")
            }
            Some(_) => {}
            None => voters.push(id),
        }
    }
    ensure!(
        voters.len() <= VOTERS_MAX,
        "a Writer has at most {VOTERS_MAX} voters"
    );
    if leader.raft_address.is_empty() {
        let own = own_addresses(&leader, target.writers(), &new)?;
        let set = rpc
            .take_step(&leader, Step::SetAddress(own))
            .await
            .map_err(admin_error);
        print_notice(&set.with_context(|| {
            format!("replica {} needs --raft-listen, and `pyramid replica set-address` if its Raft port is not the next one", leader.node_id)
        })?);
    }
    let changed = clients
        .change(&new, Vec::from_iter(replaced), print_notice)
        .await;
    print_members(
        &changed.context("the change is unfinished; fix the cause and repeat the command")?,
        output,
    )
}

/// Returns whether `member` knows another volume under the id of the replica that has sent `info`.
/// An id is taken only once its replica is a learner, so an interrupted command leaves it free.
pub(super) fn has_lost_its_id(info: &pb::GetInfoResponse, member: &pb::GetInfoResponse) -> bool {
    let is_twin = |it: &pb::Replica| it.node_id == info.node_id && it.disk_id != info.disk_id;
    info.cluster_id == member.cluster_id && plan::members(member).iter().any(is_twin)
}

/// Returns the addresses of a single replica, which has none until it grows.
fn own_addresses(
    leader: &pb::GetInfoResponse,
    writers: &[String],
    new: &[ReplicaAddresses],
) -> anyhow::Result<pb::Replica> {
    let node_id = leader.node_id;
    let is_local = new.iter().all(|it| is_loopback(&it.writer));
    let own: Vec<_> = writers
        .iter()
        .filter(|address| new.iter().all(|it| it.writer != **address))
        .collect();
    match own[..] {
        [own] if is_local || !is_loopback(own) => Ok(pb::Replica {
            node_id,
            disk_id: leader.disk_id.clone(),
            raft_address: shift_port(own, RAFT_PORT_OFFSET)?,
            writer_address: own.clone(),
        }),
        _ => bail!(
            "the other replicas need an address of replica {node_id}; run `pyramid replica set-address {node_id} HOST:PORT` first"
        ),
    }
}

pub(super) async fn remove(
    args: RemoveArgs,
    target: &WriterTarget,
    output: &mut Output,
) -> anyhow::Result<()> {
    let (clients, _) = target.replica_clients().await?;
    let (_, leader) = find_leader(&clients).await?;
    for id in &args.ids {
        find_member(&leader, *id)?;
    }
    print_members(
        &clients
            .change(&[], args.ids, print_notice)
            .await
            .context("remove the replicas")?,
        output,
    )
}

pub(super) async fn set_address(
    args: SetAddressArgs,
    target: &WriterTarget,
    output: &mut Output,
) -> anyhow::Result<()> {
    let SetAddressArgs { id, address, raft } = args;
    let (rpc, leader) = find_leader(&target.replica_clients().await?.0).await?;
    let old = find_member(&leader, id)?.with_context(|| format!("replica {id} was removed"))?;
    let raft_address = raft.map_or_else(|| shift_port(&address, RAFT_PORT_OFFSET), Ok)?;
    probe(target, &address, &old.disk_id).await?;
    let json = json!({ "id": id, "address": address, "raft_address": raft_address });
    let step = Step::SetAddress(pb::Replica {
        raft_address,
        writer_address: address,
        ..old
    });
    let set = rpc.take_step(&leader, step).await.map_err(admin_error);
    output.print(&set.context("set the address")?, &json)
}

/// Returns the member with this id, or `None` if it has been removed.
fn find_member(leader: &pb::GetInfoResponse, id: u64) -> anyhow::Result<Option<pb::Replica>> {
    ensure!(
        (1..leader.next_node_id).contains(&id),
        "there is no replica {id}; see `pyramid replica list`"
    );
    let member = plan::members(leader)
        .into_iter()
        .find(|member| member.node_id == id);
    if member.is_none() {
        print_notice(&format!("replica {id} is not a member any more"));
    }
    Ok(member)
}

fn print_members(leader: &pb::GetInfoResponse, output: &mut Output) -> anyhow::Result<()> {
    let cluster_id = ClusterId::new(leader.cluster_id[..].try_into()?);
    let count = leader.voters.len();
    let id = leader.node_id;
    if count.is_multiple_of(2) {
        print_notice(&format!(
            "{count} voters tolerate no more failures than {}; add or remove one",
            count - 1
        ));
    }
    let text = format!(
        "cluster {cluster_id} has {}; replica {id} is the leader",
        pluralize(count as u64, "replica")
    );
    let json = json!({ "cluster_id": cluster_id.to_string(), "replica_count": count, "voters": leader.voters, "leader": id });
    output.print(&text, &json)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_ports_follow_the_writer_port_and_must_be_distinct() {
        let complete = |ports: &PortArgs, writers: [&str; 2]| {
            let all = ports
                .complete(&writers.map(str::to_owned))
                .map_err(|error| error.to_string())?;
            Ok::<_, String>(
                all.iter()
                    .map(|it| format!("{} {}", it.raft, it.admin))
                    .collect::<Vec<_>>(),
            )
        };
        let default = PortArgs::default();
        assert_eq!(
            complete(&default, ["a:7400", "[::1]:9"]).unwrap(),
            ["a:7401 a:7402", "[::1]:10 [::1]:11"]
        );
        assert!(
            complete(&default, ["a:7400", "a:7401"])
                .unwrap_err()
                .contains("a:7401 is used twice")
        );
        assert!(
            complete(&default, ["a:7400", "b:65535"])
                .unwrap_err()
                .contains("invalid address")
        );
        let one = PortArgs {
            raft: vec!["a:9".to_owned()],
            ..default
        };
        assert!(
            complete(&one, ["a:7400", "b:7400"])
                .unwrap_err()
                .contains("one Raft address for each")
        );
    }
}
