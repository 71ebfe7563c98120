//! `pyramid replica list`: combines what all replicas report into one table.

use std::collections::BTreeSet;

use anyhow::bail;
use pyramid_protocol::pb::v1::{self as pb, DataState};

use super::members::{LOST_ID, has_lost_its_id};
use super::report::{ReplicaStatus, TenantShare, WriterReport};
use crate::admin::replicas::no_leader_advice;
use crate::connection::WriterTarget;
use crate::output::{Output, format_bytes, format_table};

/// The problem of a member whose own status is missing.
const SILENT: &str = "is unreachable, or is not listed in --admin";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid replica list
  pyramid replica list --output json | jq .role

MATCHED is the last log index that the leader knows to be on the replica's disk, and LAG is the
number of committed log entries after it. CONTACT is the age of the replica's last message to the
leader. PID is shown for `pyramid dev`. The problems of each replica follow the table. On
Kubernetes, the table shows each Pod as the operator last saw it, at most 30 s ago by default.

Roles:
  leader       Serves all appends and reads
  follower     Copies the leader's log, and redirects clients to it
  learner      Copies the leader's log, but does not vote yet
  installing   Is fetching a snapshot, because the leader has purged the log that it needs
  leaderless   Is waiting for an election, or is cut off from the majority
  starting     Is opening its log
  fenced       Serves nothing, because the objects belong to another Writer
  unknown      Did not respond, or is not listed in --admin")]
pub(super) struct Args {
    #[command(flatten)]
    pub(super) object: super::ObjectArgs,
}

pub(super) async fn run(target: &WriterTarget, output: &mut Output) -> anyhow::Result<()> {
    let report = report(target).await?;
    let replicas = &report.replicas;
    let heading = [
        "ID", "ADDRESS", "ROLE", "TERM", "MATCHED", "LAG", "CONTACT", "PID",
    ];
    let has_pids = replicas.iter().any(|replica| replica.pid.is_some());
    let heading: Vec<_> = heading
        .into_iter()
        .filter(|name| has_pids || *name != "PID")
        .collect();
    let rows: Vec<_> = replicas.iter().map(ReplicaStatus::cells).collect();
    output.advise(
        format_table(3, &heading, &rows)
            .into_iter()
            .chain(report.lines()),
        replicas,
    )
}

pub(crate) async fn report(target: &WriterTarget) -> anyhow::Result<WriterReport> {
    let (replicas, notes, leader) = fetch(target).await?;
    let append_error = append_error(&replicas, leader.as_ref());
    let shares = leader.iter().flat_map(|it| &it.tenant_shares);
    let tenants = shares
        .map(|it| TenantShare {
            tenant: it.tenant.clone(),
            pool: it.pool.clone(),
            used_percent: it.used_percent.into(),
        })
        .collect();
    let store = target.object_store();
    let store_error = leader.map(|it| it.shipping_error);
    Ok(WriterReport {
        replicas,
        notes,
        append_error,
        warnings: Vec::new(),
        store,
        store_error,
        tenants,
    })
}

fn append_error(
    replicas: &[ReplicaStatus],
    leader: Option<&pb::GetInfoResponse>,
) -> Option<String> {
    match leader {
        Some(leader) => Some(leader.append_refusal.clone()),
        // A follower has a leader, which producers may be able to reach.
        None if replicas.iter().any(|replica| replica.role == "follower") => None,
        None => Some("the Writer has no leader".to_owned()),
    }
}

/// Returns the members, the problems, and the leader's own report.
async fn fetch(
    target: &WriterTarget,
) -> anyhow::Result<(Vec<ReplicaStatus>, Vec<String>, Option<pb::GetInfoResponse>)> {
    let (clients, _) = target.replica_clients().await?;
    let (clients, infos) = clients.with_members().await;
    let newest = infos
        .iter()
        .flatten()
        .max_by_key(|it| (it.leader, it.config_index))
        .cloned();
    let advice = no_leader_advice(&infos);
    let has_failures = infos.iter().any(Result::is_err);
    let mut members = Vec::new();
    let mut notes = Vec::new();
    for (address, info) in clients.addresses().zip(infos) {
        match info {
            Ok(info) if info.data_state() == DataState::Empty && advice.is_some() => {
                notes.push(format!("{address} is empty"));
            }
            Ok(info)
                if info.data_state() == DataState::Member
                    && newest.as_ref().is_some_and(|it| has_lost_its_id(&info, it)) =>
            {
                notes.push(format!("{address} {LOST_ID}"));
            }
            Ok(info) if info.data_state() == DataState::Member => members.push(info),
            Ok(info) if info.data_state() == DataState::Removed => {
                notes.push(format!("{address}: {}", info.fence));
            }
            Ok(_) => notes.push(format!(
                "{address} is empty; if it has lost its volume, run `pyramid replica replace`"
            )),
            Err(error) => notes.push(format!("{address} did not report its status: {error:#}")),
        }
    }
    notes.extend(advice.map(str::to_owned));
    if members.is_empty() {
        bail!("no bootstrapped replica was found: {}", notes.join("; "));
    }
    let mut replicas = statuses(&members, has_failures);
    if let ([replica], [address]) = (&mut replicas[..], target.writers()) {
        replica.address = Some(address.clone());
    }
    for replica in &mut replicas {
        replica.pid = replica
            .address
            .as_ref()
            .and_then(|address| target.pid(address));
        notes.extend(
            replica
                .problems
                .iter()
                .map(|problem| format!("replica {}: {problem}", replica.id)),
        );
    }
    let leader = members
        .into_iter()
        .filter(|info| info.leader)
        .max_by_key(|info| info.term);
    Ok((replicas, notes, leader))
}

impl ReplicaStatus {
    fn cells(&self) -> Vec<String> {
        let contact = self.contact_age_ms.map(|ms| match ms {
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
            number(self.lag_entries),
            contact,
            number(self.pid.map(u64::from)),
        ];
        cells
            .into_iter()
            .map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
            .collect()
    }
}

/// Combines the reports of the members that responded into one status per member, ordered by id.
/// `has_failures` says that some listed address did not respond.
fn statuses(members: &[pb::GetInfoResponse], has_failures: bool) -> Vec<ReplicaStatus> {
    let leader = members
        .iter()
        .filter(|info| info.leader)
        .max_by_key(|info| info.term);
    let peers = || members.iter().flat_map(|info| &info.peers);
    // Followers may still list a replica that has been removed.
    let listing = || {
        members
            .iter()
            .filter(|info| leader.is_none_or(|it| it.node_id == info.node_id))
    };
    let listed = listing()
        .flat_map(|info| &info.peers)
        .map(|peer| peer.node_id);
    let ids = members.iter().map(|info| info.node_id).chain(listed);
    let newest = leader.or(members.iter().max_by_key(|info| info.config_index));
    let status = |id: u64| {
        let own = members.iter().find(|info| info.node_id == id);
        let progress = leader.and_then(|it| it.peers.iter().find(|peer| peer.node_id == id));
        let committed = leader.map(|leader| leader.committed_index);
        let is_leader = leader.is_some_and(|leader| leader.node_id == id);
        let matched_index = if is_leader {
            committed
        } else {
            progress.and_then(|peer| peer.matched_index)
        };
        let is_voter = newest
            .filter(|it| !it.voters.is_empty())
            .map(|it| it.voters.contains(&id) || it.outgoing_voters.contains(&id));
        let role = match own {
            _ if is_leader => "leader",
            Some(info) if !info.fence.is_empty() => "fenced",
            Some(info) if info.too_far_behind => "installing",
            Some(info) if info.starting => "starting",
            _ if is_voter == Some(false) => "learner",
            Some(info) if info.leader_id != 0 && !info.leader => "follower",
            Some(_) => "leaderless",
            None => "unknown",
        };
        let from_peer = progress
            .or(peers().find(|it| it.node_id == id))
            .map(|it| &it.writer_address);
        let address = from_peer.or(own.map(|info| &info.writer_address));
        // The leader notices only after a moment that a replica has stopped.
        let is_lost = progress.is_some_and(|peer| !peer.can_acknowledge);
        let is_silent = own.is_none() && (has_failures || is_lost);
        let lag = committed
            .zip(matched_index)
            .map(|(all, matched)| all.saturating_sub(matched));
        let mut problems = problems(own, progress);
        problems.extend(is_silent.then(|| SILENT.to_owned()));
        let budget = newest
            .and_then(|it| it.smallest_wal_budget)
            .filter(|it| it.node_id == id);
        problems.extend(budget.map(|it| {
            format!(
                "limits the WAL budget of all replicas to {}",
                format_bytes(it.bytes)
            )
        }));
        ReplicaStatus {
            id,
            address: address.filter(|address| !address.is_empty()).cloned(),
            role,
            term: own.map(|info| info.term),
            matched_index,
            lag_entries: lag.filter(|lag| *lag > 0 || !(is_lost || is_silent)),
            contact_age_ms: progress.and_then(|peer| peer.last_contact_ms),
            voter: is_voter,
            smallest_wal_budget_bytes: budget.map(|it| it.bytes),
            problems,
            ..ReplicaStatus::default()
        }
    };
    ids.collect::<BTreeSet<u64>>()
        .into_iter()
        .map(status)
        .collect()
}

/// Returns the problems of a replica, from its own report and from the leader's view of it.
fn problems(own: Option<&pb::GetInfoResponse>, peer: Option<&pb::PeerInfo>) -> Vec<String> {
    let faults = own
        .map(|info| &info.faults)
        .or(peer.map(|peer| &peer.faults));
    let mut problems: Vec<_> = faults
        .into_iter()
        .flatten()
        .map(|it| format!("should not lead: {}", it.message))
        .collect();
    problems.extend(
        own.map(|info| info.fence.clone())
            .filter(|fence| !fence.is_empty()),
    );
    let Some(peer) = peer else { return problems };
    if !peer.error.is_empty() {
        problems.push(format!("does not receive the log: {}", peer.error));
    }
    if peer.diverged {
        problems.push(
            "its state differs from the leader's; see \
             docs/reference/alerts.md#pyramidreplicasdiverged"
                .to_owned(),
        );
    }
    if !peer.different_settings.is_empty() {
        problems.push(format!(
            "differs from the leader in {}",
            peer.different_settings.join(" ")
        ));
    }
    problems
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
            voters: vec![1, 2, 3],
            ..pb::GetInfoResponse::default()
        }
    }

    fn lines(members: &[pb::GetInfoResponse]) -> Vec<String> {
        statuses(members, false)
            .iter()
            .map(|status| status.cells().join(" "))
            .collect()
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
        let expected = [
            "1 h1:1 unknown - - - - -",
            "2 h2:1 leaderless 7 - - - -",
            "3 h3:1 unknown - - - - -",
        ];
        assert_eq!(lines(&[member(2, 0, 7)]), expected);
    }

    #[test]
    fn appends_work_only_if_a_leader_reports_no_refusal() {
        let error = |only: pb::GetInfoResponse| {
            let replicas = statuses(std::slice::from_ref(&only), true);
            append_error(&replicas, only.leader.then_some(&only))
        };
        let full = pb::GetInfoResponse {
            append_refusal: "full".to_owned(),
            ..member(1, 1, 7)
        };
        assert_eq!(error(member(1, 1, 7)).as_deref(), Some(""));
        assert_eq!(error(full).as_deref(), Some("full"));
        assert_eq!(error(member(1, 2, 7)), None);
        assert_eq!(
            error(member(1, 0, 7)).as_deref(),
            Some("the Writer has no leader")
        );
    }

    #[test]
    fn only_the_leader_of_the_newest_term_is_listed() {
        let stale = pb::GetInfoResponse {
            too_far_behind: true,
            ..member(3, 2, 7)
        };
        let statuses = statuses(&[member(1, 1, 6), member(2, 2, 7), stale], false);
        let roles: Vec<_> = statuses.iter().map(|status| status.role).collect();
        assert_eq!(roles, ["leaderless", "leader", "installing"]);
    }

    #[test]
    fn replica_with_the_smallest_budget_is_named() {
        let smallest_wal_budget = Some(pb::WalBudget {
            node_id: 2,
            bytes: 1 << 30,
        });
        let leader = pb::GetInfoResponse {
            smallest_wal_budget,
            ..member(1, 1, 7)
        };
        let statuses = statuses(&[leader, member(2, 1, 7), member(3, 1, 7)], false);
        let budgets: Vec<_> = statuses
            .iter()
            .map(|it| it.smallest_wal_budget_bytes)
            .collect();
        assert_eq!(budgets, [None, Some(1 << 30), None]);
        let problems: Vec<_> = statuses.iter().map(|it| it.problems.concat()).collect();
        let problem = format!(
            "limits the WAL budget of all replicas to {}",
            format_bytes(1 << 30)
        );
        assert_eq!(problems, ["", problem.as_str(), ""]);
    }

    #[test]
    fn unreachable_replica_has_a_problem_and_never_a_lag_of_zero() {
        let third = |can_acknowledge, has_failures| {
            let mut leader = member(1, 1, 7);
            leader.peers[1] = pb::PeerInfo {
                matched_index: Some(100),
                can_acknowledge,
                ..leader.peers[1].clone()
            };
            let status = statuses(&[leader], has_failures).remove(2);
            (status.lag_entries, status.problems)
        };
        assert_eq!(
            third(true, false),
            (Some(0), vec![]),
            "it is only not listed"
        );
        assert_eq!(third(true, true), (None, vec![SILENT.to_owned()]));
        assert_eq!(third(false, false), (None, vec![SILENT.to_owned()]));
    }
}
