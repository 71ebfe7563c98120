//! The tasks with which a member watches itself: what it announces to the others, its fence, the
//! WAL budgets, and an unfinished change of the members.

use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{Fence, SetWalBudgets};
use pyramid_protocol::pb::v1::FaultKind;
use pyramid_storage::Keks;
use pyramid_storage::keys::UnwrapError;
use tokio::time::{sleep, timeout};

use crate::log::data_dir;
use crate::member::Member;
use crate::objects::ownership::StopReason;
use crate::objects::store::keks::{check_keys_in_use, fingerprints};
use crate::objects::store::retry::LogLimiter;

/// How often a replica of a replicated Writer updates its report.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// How often the other checks run.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Keeps the report of this replica current. Never returns.
pub(super) async fn announce(member: Arc<Member>) {
    let Member {
        view,
        consensus,
        chunks,
        memory,
        ..
    } = &*member;
    let mut checked: Option<(Arc<Keks>, u64)> = None;
    loop {
        let keks = chunks.keks.loaded();
        let state = view.read(|state, _| state.clone());
        let (current, before) = state
            .incarnation()
            .map(|it| it.to_bytes())
            .unwrap_or_default();
        consensus.update_report(|it| {
            it.incarnation = current;
            it.incarnation_before = before;
        });
        let changed = state.keys_changed_index();
        if checked
            .as_ref()
            .is_none_or(|it| !Arc::ptr_eq(&it.0, &keks) || it.1 != changed)
        {
            consensus.update_report(|report| report.keks = fingerprints(&keks));
            let fault = check_keys_in_use(&keks, &state).err().map(|error| {
                // The text of the error has its own advice, which is for a single replica.
                let (what, kek_id) = match error {
                    UnwrapError::UnknownKek { kek_id } => ("no key", kek_id),
                    UnwrapError::WrongKey { kek_id } => ("other material for the key", kek_id),
                };
                format!(
                    "the key file has {what} {kek_id:?}; copy the key file of another replica to \
                     its --kek-file"
                )
            });
            consensus.set_fault(FaultKind::Keys, fault);
            checked = Some((keks, changed));
        }
        let is_over_limit = state.memory_bytes() as u64 > memory.shares.state;
        let fault = "the Writer's metadata does not fit in its memory; raise its memory limit";
        consensus.set_fault(FaultKind::Memory, is_over_limit.then(|| fault.to_owned()));
        if state.removed_node_ids().contains(&member.node_id) {
            consensus.set_removed();
        }
        drop(state);
        sleep(if consensus.is_replicated() {
            REPORT_INTERVAL
        } else {
            CHECK_INTERVAL
        })
        .await;
    }
}

/// Hashes State after each published snapshot, and compares the hashes of all replicas. Never
/// returns.
pub(super) async fn compare_states(member: Arc<Member>) {
    let Member {
        view,
        consensus,
        chunks,
        ..
    } = &*member;
    loop {
        sleep(CHECK_INTERVAL).await;
        if let Some(state) = view
            .take_state_to_hash()
            .filter(|_| consensus.is_replicated())
        {
            let index = state.applied().map_or(0, |id| id.index);
            if let Ok(hash) = chunks.threads.spawn_blocking(move || state.hash()).await {
                consensus.set_state_hash(index, hash);
            }
        }
        consensus.compare_state_hashes();
    }
}

/// Records the WAL budgets of the voters in State while this replica leads. Never returns.
pub(super) async fn record_budgets(member: Arc<Member>) {
    let Member {
        view,
        consensus,
        appender,
        shipper,
        ..
    } = &*member;
    loop {
        sleep(REPORT_INTERVAL).await;
        if appender.leadership().is_none() || member.check_serving().is_err() {
            continue;
        }
        let mut budgets = consensus.voter_budgets(&consensus.peers());
        for budget in &mut budgets {
            budget.lowered = budget.lowered && !shipper.fits_in(budget.bytes);
        }
        if view.read(|state, _| state.wal_budgets() != budgets.as_slice()) {
            // The next round retries.
            drop(
                appender
                    .command(Command::SetWalBudgets(SetWalBudgets { budgets }))
                    .await,
            );
        }
    }
}

/// Completes a joint consensus change whose caller or leader is gone. Never returns.
pub(super) async fn complete_changes(member: Arc<Member>) {
    let mut seen = None;
    loop {
        sleep(CHECK_INTERVAL).await;
        let id = member.consensus.members().id;
        let is_abandoned = std::mem::replace(&mut seen, id) == id;
        if is_abandoned && member.check_serving().is_ok() {
            // The next round retries.
            drop(member.complete_change().await);
        }
    }
}

/// Keeps the fence file equal to the fence in memory, starting with the `stored` one. Returns once
/// the replica must exit because of a conflict that it has found, but never before the file says so.
pub(super) async fn keep_fence(member: Arc<Member>, mut stored: Option<Fence>) -> StopReason {
    let consensus = &member.consensus;
    let bucket = &member.shipper.parts;
    let mut fences = consensus.watch_fences();
    let mut log_limiter = LogLimiter::new();
    loop {
        fences.mark_unchanged();
        let conflict = bucket.conflict().filter(|_| !bucket.has_fenced_itself());
        let fence = consensus.fence();
        if fence != stored {
            match store_fence(&member, fence.clone()).await {
                Ok(()) => stored.clone_from(&fence),
                Err(error) if log_limiter.admit(()) => {
                    tracing::error!(%error, "writing the fence file failed; retrying");
                }
                Err(_) => {}
            }
        }
        if let Some(conflict) = conflict.filter(|_| fence == stored) {
            return conflict;
        }
        // The sender lives as long as the member.
        drop(timeout(CHECK_INTERVAL, fences.changed()).await);
    }
}

async fn store_fence(member: &Member, fence: Option<Fence>) -> std::io::Result<()> {
    let disk = Arc::clone(&member.disk);
    let to_write = fence.clone();
    let writing = member
        .chunks
        .threads
        .spawn_blocking(move || data_dir::write_fence(&*disk, to_write.as_ref()));
    writing.await.map_err(std::io::Error::other)??;
    if let Some(Fence { reason, .. }) = fence {
        tracing::error!(reason, "this replica serves nothing from now on");
    } else {
        tracing::info!("the fence has ended, because the objects belong to this Writer");
    }
    Ok(())
}
