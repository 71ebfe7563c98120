//! [`Places`]: how far the erasures of a stream have come in its parking streams and its outboxes.
//!
//! Nothing is stored for this. A parking stream has receipts of its own, and an outbox has a cursor.

use std::collections::BTreeMap;
use std::sync::Arc;

use pyramid_protocol::limits::ERASED_DELIVERY_TIME_MAX;
use pyramid_protocol::pb::stored::v1::ErasureReceipt;
use pyramid_protocol::pb::v1::erasure_place::Place;
use pyramid_protocol::pb::v1::{self as pb, PlaceState};
use pyramid_runtime::millis;
use pyramid_state::Stream;

use crate::member::Member;
use crate::outboxes::{HANDOVER_TIME, OutboxErasures};
use crate::subscriptions::parking;

/// The number of places in a receipt.
const PLACES_MAX: usize = 32;

/// One run of `pyramid stream erase` can erase from a parking stream this long before or after its source.
const COMMAND_TIME_MAX_MS: u64 = 180_000;

/// Returns whether a stream has an outbox, or is a parking stream.
pub(super) fn is_linked(member: &Member, stream: &Stream) -> bool {
    let is_parking_stream = member.view.read(|state, _| {
        let mut parkers = state.subscriptions_parking_in(stream.name.as_str(), "");
        parkers.next().is_some()
    });
    is_parking_stream || !outboxes(member, stream).is_empty()
}

fn outboxes(member: &Member, stream: &Stream) -> Vec<OutboxErasures> {
    let term = member.consensus.leader_term();
    let leader_age = term.and_then(|it| member.attachments.leader_age(it));
    let may_lack_reports = leader_age.is_none_or(|it| it < HANDOVER_TIME);
    member.outboxes.erasures(term, stream, may_lack_reports)
}

pub(super) struct Places {
    parking_streams: Vec<ParkingReceipts>,
    outboxes: Vec<OutboxErasures>,
}

impl Places {
    pub(super) fn new(member: &Member, stream: &Stream) -> Self {
        let state = member.view.read(|state, _| state.clone());
        let found = parking::streams_with_copies(&state, stream);
        let receipts = |it: &parking::CopyStream<'_>| {
            let live_since_ms = member.view.read(|_, live| live.live_since_ms(it.stream.id));
            ParkingReceipts::new(it.stream, live_since_ms)
        };
        Self {
            parking_streams: found.iter().map(receipts).collect(),
            outboxes: outboxes(member, stream),
        }
    }

    pub(super) fn of(&self, receipt: &ErasureReceipt) -> Vec<pb::ErasurePlace> {
        let parking = self.parking_streams.iter().filter_map(|it| it.of(receipt));
        let outboxes = self.outboxes.iter().map(|it| pb::ErasurePlace {
            place: Some(Place::Outbox(it.cursor.clone())),
            state: it.state(receipt.number).into(),
            completed_time_ms: None,
        });
        let mut places: Vec<_> = parking.chain(outboxes).collect();
        places.sort_by_key(|it| it.state);
        places.truncate(PLACES_MAX);
        places
    }
}

/// The erasures of a parking stream. One belongs to an erasure of its source if it has the same reason, and
/// about the same time.
struct ParkingReceipts {
    stream: Arc<Stream>,
    /// For each reason, the times of the requests and of their completions, oldest first.
    by_reason: BTreeMap<String, Vec<(u64, Option<u64>)>>,
    /// The time before which receipts are no longer kept.
    kept_since_ms: u64,
    /// The stream has no record from before this time. It is `None` if there is no record.
    oldest_record_ms: Option<u64>,
}

impl ParkingReceipts {
    fn new(stream: &Arc<Stream>, live_since_ms: Option<u64>) -> Self {
        let receipts = || stream.erasures.iter().flat_map(|it| it.receipts());
        let mut by_reason: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for it in receipts() {
            let times = by_reason.entry(it.reason.clone()).or_default();
            times.push((it.requested_time_ms, it.completed_time_ms));
        }
        let oldest = receipts().next().filter(|it| it.number > 1);
        // A page does not have the time of its first record.
        let paged_ms = stream.pages.first().map(|_| 0);
        let shipped_ms = stream.chunks.first().map(|it| it.first_time_ms);
        Self {
            stream: Arc::clone(stream),
            by_reason,
            kept_since_ms: oldest.map_or(0, |it| it.requested_time_ms),
            oldest_record_ms: paged_ms.or(shipped_ms).or(live_since_ms),
        }
    }

    /// Returns `None` if the stream cannot have a copy of the records that `source` has erased.
    fn of(&self, source: &ErasureReceipt) -> Option<pb::ErasurePlace> {
        let time_ms = source.requested_time_ms;
        let times = self.by_reason.get(&source.reason).map_or(&[][..], |it| it);
        let (state, completed_time_ms) = completion_near(times, time_ms);
        if state == PlaceState::NotRequested && !self.may_lack(source) {
            return None;
        }
        Some(pb::ErasurePlace {
            place: Some(Place::ParkingStream(self.stream.name.to_string())),
            state: state.into(),
            completed_time_ms,
        })
    }

    fn may_lack(&self, source: &ErasureReceipt) -> bool {
        let time_ms = source.requested_time_ms;
        let last_copy_ms = time_ms + millis(ERASED_DELIVERY_TIME_MAX);
        let is_newer =
            self.stream.created_epoch == source.epoch && self.stream.created_index > source.id;
        !is_newer
            && time_ms >= self.kept_since_ms
            && self.oldest_record_ms.is_some_and(|it| it <= last_copy_ms)
    }
}

/// Returns the state of the requests near this time, and when the last one was complete.
fn completion_near(times: &[(u64, Option<u64>)], time_ms: u64) -> (PlaceState, Option<u64>) {
    let near = times
        .iter()
        .filter(|it| it.0.abs_diff(time_ms) <= COMMAND_TIME_MAX_MS);
    match near
        .map(|it| it.1)
        .reduce(|one, other| Some(one?.max(other?)))
    {
        None => (PlaceState::NotRequested, None),
        Some(None) => (PlaceState::Erasing, None),
        Some(completed_time_ms) => (PlaceState::Complete, completed_time_ms),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requests_of_the_same_time_count_and_all_must_complete() {
        let times = [(1_000, Some(7)), (2_000, Some(9)), (182_000, None)];
        for (time_ms, expected) in [
            (1_999, (PlaceState::Complete, Some(9))),
            (2_000, (PlaceState::Erasing, None)),
            (362_000, (PlaceState::Erasing, None)),
            (362_001, (PlaceState::NotRequested, None)),
        ] {
            assert_eq!(completion_near(&times, time_ms), expected, "{time_ms}");
        }
    }
}
