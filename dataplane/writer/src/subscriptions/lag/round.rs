//! Chooses the reported positions that the leader writes to the log in one entry.

use prost::Message as _;
use pyramid_protocol::pb::stored::v1::SubscriptionPositions;

use super::{FIELD_OVERHEAD_BYTES, LagSnapshot, uid};

/// The maximum size of an entry's positions. Those of the largest subscription take less than
/// three quarters.
pub(super) const ENTRY_BYTES_MAX: usize = 128 << 10;

/// The work of one interval.
#[derive(Debug, Default)]
pub(crate) struct Round {
    pub(crate) changes: Vec<SubscriptionPositions>,
    /// The subscriptions that have final reports, and whose positions are in the log once `changes`
    /// are.
    pub(crate) visited: Vec<String>,
    /// The subscription after which the next round starts.
    pub(crate) resume_after: String,
    /// Whether further changes did not fit.
    pub(crate) is_full: bool,
}

/// Collects changes until an entry is full, starting after the subscription `resume_after`. It lets
/// other tasks run in between.
pub(crate) async fn next_round(snapshot: &LagSnapshot, resume_after: &str) -> Round {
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
