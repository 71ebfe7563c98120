//! `pyramid replica continue-from`: starts a new epoch on one surviving replica.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use pyramid_membership::admin::Client;
use pyramid_protocol::epoch::are_siblings;
use pyramid_protocol::pb::v1::{self as pb, DataState};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::admin::admin_error;
use crate::admin::replicas::{ReplicaClients, fetch_status};
use crate::connection::WriterTarget;
use crate::output::{Output, format_table, format_time, known_time, print_notice};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long the survivors may take to notice that they have no leader. It is 1 s by default.
const LEADER_EXPIRY_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid replica continue-from                # Only names the most advanced survivor
  pyramid replica continue-from 2

Use this only if the disks of a majority are gone for good. Records that only those replicas had are
lost. The survivor fences them through the object store, becomes the only voter of a new epoch, and
can then grow with `pyramid replica add`. The command is refused if the object store holds later
records than the survivor; use `pyramid recover` then. It is safe to interrupt and to repeat.")]
pub(super) struct Args {
    /// Id of the surviving replica. Without it, nothing is changed.
    id: Option<u64>,

    /// Continue from this replica although another survivor has a longer log.
    #[arg(long, requires = "id")]
    allow_behind: bool,
}

/// Orders replicas by how advanced their logs are, as a Raft election does.
fn advancement(info: &pb::GetInfoResponse) -> (u64, u64, u64) {
    (info.epoch, info.last_log_term, info.last_log_index)
}

pub(super) async fn run(
    args: Args,
    target: &WriterTarget,
    output: &mut Output,
) -> anyhow::Result<()> {
    let (clients, _) = target.replica_clients().await?;
    let (clients, _) = clients.with_members().await;
    let survivors = fetch_survivors(&clients).await;
    let best = survivors
        .iter()
        .map(|(_, info)| info)
        .max_by_key(|info| advancement(info));
    let best =
        best.context("no replica with data responds; if all are lost, run `pyramid recover`")?;
    if let Some((address, _)) = survivors
        .iter()
        .find(|(_, it)| are_siblings(it.epoch, best.epoch))
    {
        bail!(
            "the replica at {address} has another history than replica {}, so their logs cannot be \
             compared; stop the replicas of the history that you give up",
            best.node_id
        );
    }
    let Some(id) = args.id else {
        return print_survivors(&survivors, best, output);
    };
    let chosen = survivors.iter().find(|(_, info)| info.node_id == id);
    let (address, info) = chosen
        .with_context(|| format!("replica {id} does not respond, or is not listed in --admin"))?;
    let rpc = clients.client(address)?;
    let is_under_way = info.recovery.as_ref().is_some_and(|it| !it.step.is_empty());
    ensure!(
        !info.peers.is_empty() || info.fence.is_empty(),
        "{}",
        info.fence
    );
    let is_done = info.epoch > 0 && info.peers.is_empty() && !info.starting;
    if !is_under_way && !is_done {
        if let Some((_, starting)) = survivors.iter().find(|(_, info)| info.starting) {
            bail!("replica {} is still starting; retry", starting.node_id);
        }
        ensure!(
            args.allow_behind || advancement(info) == advancement(best),
            "replica {} has a longer log; continue from that one, or pass --allow-behind",
            best.node_id
        );
        let request = pb::ContinueFromSurvivorRequest {
            cluster_id: info.cluster_id.clone(),
            epoch: info.epoch,
        };
        let requested = rpc.call(request).await.map_err(admin_error);
        requested.with_context(|| format!("continue from replica {id}"))?;
    }
    let info = wait(&rpc)
        .await
        .with_context(|| format!("continue from replica {id}"))?;
    print_result(&info, output)
}

/// Returns the address and the status of each replica with data. If they are a minority, they get
/// time to notice that their leader has lost its majority or is gone.
async fn fetch_survivors(clients: &ReplicaClients) -> Vec<(&str, pb::GetInfoResponse)> {
    let deadline = Instant::now() + LEADER_EXPIRY_MAX;
    loop {
        let statuses = clients.addresses().zip(clients.fetch_statuses().await);
        let survivors: Vec<_> = statuses
            .filter_map(|(address, info)| Some((address, info.ok()?)))
            .filter(|(_, info)| info.data_state() == DataState::Member)
            .collect();
        let is_stale = |info: &pb::GetInfoResponse| {
            info.leader_id != 0 && 2 * survivors.len() <= info.peers.len() + 1
        };
        if !survivors.iter().any(|(_, info)| is_stale(info)) || Instant::now() >= deadline {
            return survivors;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Prints the steps, and returns the status of the survivor once it leads.
async fn wait(rpc: &Client) -> anyhow::Result<pb::GetInfoResponse> {
    let mut last_step = String::new();
    loop {
        let info = fetch_status(rpc).await?;
        let pb::Recovery { step, error, .. } = info.recovery.clone().unwrap_or_default();
        ensure!(error.is_empty(), "{error}");
        if step.is_empty() && !info.starting {
            ensure!(
                info.peers.is_empty(),
                "the replica has restarted; repeat the command"
            );
            return Ok(info);
        }
        if step != last_step && !step.is_empty() {
            print_notice(&step);
            last_step = step;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn print_survivors(
    survivors: &[(&str, pb::GetInfoResponse)],
    best: &pb::GetInfoResponse,
    output: &mut Output,
) -> anyhow::Result<()> {
    if let Some((_, leader)) = survivors.iter().find(|(_, info)| info.leader) {
        let advice = leader
            .smallest_wal_budget
            .map_or_else(String::new, |budget| {
                let node_id = budget.node_id;
                format!(
                    "; if the log of replica {node_id} is full, first raise its --max-wal-bytes"
                )
            });
        bail!(
            "replica {} leads a majority; replace the lost replicas with `pyramid replica \
             replace`{advice}",
            leader.node_id
        );
    }
    let row = |(address, info): &(&str, pb::GetInfoResponse)| {
        let numbers = [
            info.last_log_term,
            info.last_log_index,
            info.committed_index,
        ];
        [info.node_id.to_string(), (*address).to_owned()]
            .into_iter()
            .chain(numbers.map(|it| it.to_string()))
            .collect()
    };
    let rows: Vec<Vec<String>> = survivors.iter().map(row).collect();
    let id = best.node_id;
    let time = format_time(best.log_time_ms);
    let advice = format!(
        "replica {id} is the most advanced; records that were acknowledged after {time} may be lost\n\
         to continue from it, run `pyramid replica continue-from {id}`"
    );
    let lines = format_table(2, &["ID", "ADMIN", "TERM", "LAST", "COMMITTED"], &rows);
    let json = survivors.iter().map(|(_, info)| {
        json!({
            "id": info.node_id,
            "last_log_term": info.last_log_term,
            "last_log_index": info.last_log_index,
            "committed_index": info.committed_index,
            "most_advanced": info.node_id == id,
        })
    });
    output.advise(
        lines.into_iter().chain(advice.lines().map(str::to_owned)),
        json,
    )
}

fn print_result(info: &pb::GetInfoResponse, output: &mut Output) -> anyhow::Result<()> {
    let id = info.node_id;
    let epoch = info.epoch;
    let pb::Recovery {
        streams,
        stream_count,
        ..
    } = info.recovery.clone().unwrap_or_default();
    let mut lines = vec![format!(
        "replica {id} is the only voter of epoch {epoch}; grow it with `pyramid replica add`"
    )];
    for pb::RecoveredStream {
        name,
        next_offset,
        newest_ms,
        loss,
        ..
    } in &streams
    {
        let since = if *newest_ms == 0 {
            String::new()
        } else {
            format!(", appended after {},", format_time(*newest_ms))
        };
        let doubt = if loss.is_empty() {
            String::new()
        } else {
            format!("; {loss}")
        };
        lines.push(format!(
            "{name}: records from offset {next_offset} on{since} are lost if there were any{doubt}"
        ));
    }
    if let Some(more) = stream_count
        .checked_sub(streams.len() as u64)
        .filter(|more| *more > 0)
    {
        lines.push(format!(
            "the log of replica {id} lists the other {more} streams"
        ));
    }
    let to_json = |it: &pb::RecoveredStream| json!({ "name": it.name, "next_offset": it.next_offset, "last_time_ms": known_time(it.newest_ms), "loss": it.loss });
    let streams: Vec<_> = streams.iter().map(to_json).collect();
    output.advise(
        lines,
        [json!({ "id": id, "epoch": epoch, "stream_count": stream_count, "streams": streams })],
    )
}
