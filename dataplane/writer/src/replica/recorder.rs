//! The leader's task that writes reported positions to the log.
//!
//! It writes at most one entry per [`INTERVAL`], and only what has changed. If that exceeds one
//! entry, the subscriptions take turns. At shutdown, it writes the rest without waiting.

use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::pb::stored::v1::RememberPositions;
use pyramid_protocol::pb::stored::v1::command::Command;
use tokio::time::{sleep, timeout};

use crate::member::Member;
use crate::subscriptions::lag::round::next_round;

/// The time between two entries.
const INTERVAL: Duration = Duration::from_secs(5);

/// How long shutdown waits for the last entries. The log may be full, or lack a majority.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

/// Records positions whenever this replica leads. Never returns.
pub(super) async fn run(member: Arc<Member>) {
    let mut resume_after = String::new();
    loop {
        member.appender.wait_for_leadership().await;
        sleep(INTERVAL).await;
        record_round(&member, &mut resume_after).await;
    }
}

/// Records what has changed since the last round, before a leader shuts down. Pushers report their
/// positions again, but one that has left was the only other holder of its count of parked records.
pub(super) async fn finish(member: &Member) {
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
    let Some(snapshot) = member.lag_snapshot() else {
        return false;
    };
    let round = next_round(&snapshot, resume_after).await;
    // The snapshot is dropped before the command, because apply must copy what it shares with one.
    let [mut final_reports, deleted] = snapshot.into_final_reports();
    member.attachments.forget_final_reports(&deleted);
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
