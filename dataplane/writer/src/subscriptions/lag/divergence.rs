//! Finds the positions that are past the records which a recovery has kept.

use std::collections::BTreeMap;

use pyramid_protocol::Offset;
use pyramid_protocol::pb::v1 as pb;
use pyramid_state::{State, Stream};

/// Returns one entry for each epoch in which one of the `positions` has left the history of `stream`.
///
/// The state of the pusher does not matter, because a subscription is paused while its owner undoes the
/// lost records.
pub(super) fn find(
    state: &State,
    stream: &Stream,
    positions: &[pb::Position],
) -> Vec<pb::Divergence> {
    let mut furthest = BTreeMap::new();
    for position in positions {
        if position.stream_id == stream.id.get() {
            let known = furthest.entry(position.epoch).or_insert(*position);
            known.offset = known.offset.max(position.offset);
        }
    }
    let diverged = |accepted: pb::Position| {
        let safe = if state.descends_from(accepted.epoch) {
            let safe = stream.safe_since(accepted.epoch);
            Some(safe.filter(|safe| safe.get() < accepted.offset)?)
        } else {
            None
        };
        let can_resume = safe.is_some_and(|safe| safe >= stream.first);
        Some(pb::Divergence {
            stream: stream.name.to_string(),
            accepted: Some(accepted),
            safe_offset: safe.map(Offset::get),
            resume_epoch: can_resume.then(|| state.epoch()),
        })
    };
    furthest.into_values().filter_map(diverged).collect()
}
