//! The text and the JSON of the places in an erasure's receipt: parking streams and outboxes.

use pyramid_protocol::StreamName;
use pyramid_protocol::pb::v1::erasure_place::Place;
use pyramid_protocol::pb::v1::{self as pb, PlaceState};
use pyramid_telemetry::commands::Command;
use serde_json::{Value, json};

/// Returns when the last stream of an erasure was complete, once all places are.
pub(super) fn completed_time_ms(erasure: &pb::Erasure) -> Option<u64> {
    let is_complete = !erasure.places.iter().any(is_pending);
    let own = erasure.completed_time_ms.filter(|_| is_complete)?;
    let others = erasure.places.iter().filter_map(|it| it.completed_time_ms);
    Some(others.fold(own, u64::max))
}

pub(super) fn is_outbox(place: &pb::ErasurePlace) -> bool {
    matches!(place.place, Some(Place::Outbox(_)))
}

pub(super) fn is_pending(place: &pb::ErasurePlace) -> bool {
    place.state() != PlaceState::Complete
}

pub(super) fn name(place: &pb::ErasurePlace) -> &str {
    match &place.place {
        Some(Place::Outbox(cursor)) if cursor.is_empty() => "an outbox without a cursor",
        Some(Place::Outbox(name) | Place::ParkingStream(name)) => name,
        None => "an unknown place",
    }
}

pub(super) fn state_name(place: &pb::ErasurePlace) -> String {
    let name = place.state().as_str_name();
    name.trim_start_matches("PLACE_STATE_").to_lowercase()
}

/// Describes a place of an erasure in `stream`, with what to do about it.
pub(super) fn describe(stream: &StreamName, place: &pb::ErasurePlace) -> String {
    let command = |name| Command::new(name, stream.as_str());
    let state = match place.state() {
        PlaceState::Complete => "has no copy left".to_owned(),
        PlaceState::Erasing => "is pending: its copies are being removed".to_owned(),
        PlaceState::Checking => format!(
            "is pending: its pusher has not checked the rows yet; if that lasts, see {}",
            command("stream info")
        ),
        PlaceState::ReviewNeeded => format!(
            "is pending: it withholds rows that may be copies; repeat the erasure to delete those \
             with its keys, or decide with {}; pyramid_outbox_withheld() also lists rows under a \
             similar name",
            command("outbox review")
        ),
        PlaceState::OldPusher => "is pending: its pusher cannot erase; upgrade it".to_owned(),
        PlaceState::NoPusher => {
            let gone = match &place.place {
                Some(Place::Outbox(cursor)) if !cursor.is_empty() => format!(
                    "; if its database is gone for good, run {}",
                    command("stream cursor rm").operand(cursor)
                ),
                Some(_) | None => String::new(),
            };
            format!("is pending: it has no pusher, and erases before it sends again{gone}")
        }
        PlaceState::NotRequested => {
            "is not erased by this request; repeat the erasure as one of its erasers".to_owned()
        }
        PlaceState::Unspecified => "is pending; upgrade this program to see why".to_owned(),
    };
    format!("{stream}: {} {state}", name(place))
}

pub(super) fn to_json(place: &pb::ErasurePlace) -> Value {
    let (kind, name) = match &place.place {
        Some(Place::Outbox(name)) => ("outbox", name.as_str()),
        Some(Place::ParkingStream(name)) => ("parking_stream", name.as_str()),
        None => ("unknown", ""),
    };
    json!({ "kind": kind, "name": name, "state": state_name(place) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receipt_is_complete_only_with_all_places() {
        let completed = |own, state: PlaceState, time_ms| {
            let place = pb::ErasurePlace {
                place: None,
                state: state.into(),
                completed_time_ms: time_ms,
            };
            completed_time_ms(&pb::Erasure {
                completed_time_ms: own,
                places: vec![place],
                ..Default::default()
            })
        };
        assert_eq!(completed(Some(5), PlaceState::Complete, None), Some(5));
        assert_eq!(completed(Some(5), PlaceState::Complete, Some(7)), Some(7));
        assert_eq!(completed(Some(5), PlaceState::NoPusher, None), None);
        assert_eq!(completed(None, PlaceState::Complete, Some(7)), None);
    }
}
