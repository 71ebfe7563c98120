//! The leader's task that writes reported positions to the log.
//!
//! It writes at most one entry per [`INTERVAL`], and only what has changed. If that exceeds one
//! entry, the subscriptions take turns. At shutdown, it writes the rest without waiting.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{RememberPositions, SubscriptionPositions};
use tokio::time::{sleep, timeout};

use super::{FIELD_OVERHEAD_BYTES, LagSnapshot, uid};
use crate::member::Member;

/// The time between two entries.
const INTERVAL: Duration = Duration::from_secs(5);

/// How long shutdown waits for the last entries. The log may be full, or lack a majority.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum size of an entry's positions. Those of the largest subscription take less than
/// three quarters.
pub(super) const ENTRY_BYTES_MAX: usize = 128 << 10;

/// The work of one interval.
#[derive(Debug, Default)]
pub(super) struct Round {
    pub(super) changes: Vec<SubscriptionPositions>,
    /// The subscriptions that have final reports, and whose positions are in the log once `changes`
    /// are.
    visited: Vec<String>,
    /// The subscription after which the next round starts.
    pub(super) resume_after: String,
    /// Whether further changes did not fit.
    is_full: bool,
}

/// Records positions whenever this replica leads. Never returns.
pub(crate) async fn run(member: Arc<Member>) {
    let mut resume_after = String::new();
    loop {
        member.appender.wait_for_leadership().await;
        sleep(INTERVAL).await;
        record_round(&member, &mut resume_after).await;
    }
}

/// Records what has changed since the last round, before a leader shuts down. Pushers report their
/// positions again, but one that has left was the only other holder of its count of parked records.
pub(crate) async fn finish(member: &Member) {
    let mut resume_after = String::new();
    let rounds = async { while record_round(member, &mut resume_after).await {} };
    if timeout(FINISH_TIMEOUT, Box::pin(rounds)).await.is_err() {
        tracing::info!("shutting down without recording the last positions of pushers");
    }
}

/// Writes at most one entry. Returns whether it was written and further changes did not fit.
async fn record_round(member: &Member, resume_after: &mut String) -> bool {
    if member.check_serving().is_err() {
        return false;
    }
    let Some(mut snapshot) = LagSnapshot::take(member) else {
        return false;
    };
    let round = next_round(&snapshot, resume_after).await;
    let (mut final_reports, deleted): (BTreeMap<_, _>, _) = take(&mut snapshot.final_reports)
        .into_iter()
        .partition(|(name, _)| snapshot.state.subscription(name).is_some());
    member.attachments.forget_final_reports(&deleted);
    // Apply must copy whatever it shares with a snapshot.
    drop(snapshot);
    if !round.changes.is_empty() {
        let command = RememberPositions {
            subscriptions: round.changes,
        };
        if let Err(refusal) = member.command(Command::RememberPositions(command)).await {
            tracing::debug!(
                reason = refusal.message,
                "recording positions failed; retrying"
            );
            return false;
        }
    }
    final_reports.retain(|name, _| round.visited.binary_search(name).is_ok());
    member.attachments.forget_final_reports(&final_reports);
    *resume_after = round.resume_after;
    round.is_full
}

/// Collects changes until an entry is full, starting after the subscription `resume_after`. It lets
/// other tasks run in between.
pub(super) async fn next_round(snapshot: &LagSnapshot, resume_after: &str) -> Round {
    let LagSnapshot {
        state,
        pushers,
        final_reports,
        ..
    } = snapshot;
    let earlier = state
        .subscriptions("")
        .take_while(|it| it.name.as_str() <= resume_after);
    let mut round = Round::default();
    let mut bytes = 0;
    for subscription in state.subscriptions(resume_after).chain(earlier) {
        let name = &subscription.name;
        let has_final_reports = final_reports.contains_key(name);
        if !(has_final_reports || pushers.contains_key(name) || state.has_positions(name)) {
            continue;
        }
        let positions = snapshot.of(subscription).changed_positions();
        if !positions.is_empty() {
            let name = name.clone();
            let uid = uid(subscription).to_owned();
            let changes = SubscriptionPositions {
                name,
                uid,
                positions,
            };
            bytes += changes.encoded_len() + FIELD_OVERHEAD_BYTES;
            if bytes > ENTRY_BYTES_MAX {
                round.is_full = true;
                break;
            }
            round.changes.push(changes);
        }
        round
            .visited
            .extend(has_final_reports.then(|| name.clone()));
        round.resume_after.clone_from(name);
        tokio::task::yield_now().await;
    }
    round.visited.sort_unstable();
    round
}
