//! Validates the `unchanged_since` of an append. The appender checks the resulting [`Condition`].

use std::collections::BTreeSet;

use pyramid_protocol::limits::CONDITION_KEYS_MAX;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{Position, Records};
use pyramid_state::{AppendRefusal, State, Stream};

use crate::log::appender::Condition;
use crate::member::refusals;
use crate::permissions::{Caller, Permission};

/// Returns the position of an append's condition, if it has one.
pub(super) fn parse_since(request: &pb::AppendRequest) -> Result<Option<Position>, Refusal> {
    let Some(since) = request.unchanged_since else {
        return Ok(None);
    };
    let has_other =
        request.expected_next.is_some() || request.producer.is_some() || request.cursor.is_some();
    if has_other {
        return Err(refusals::bad_request(
            "an append with unchanged_since cannot have an expected offset, a producer or a \
             cursor; send only one of them",
        ));
    }
    Position::try_from(since)
        .map(Some)
        .map_err(|error| refusals::bad_request(format!("unchanged_since has an {error}")))
}

/// Checks that the caller may have a condition at `since`, and returns that in the current epoch.
pub(super) fn check_since(
    since: Position,
    caller: &Caller,
    stream: &Stream,
    state: &State,
) -> Result<Position, Refusal> {
    // The response reveals whether the stream has a key, and at which offset.
    caller
        .check(Permission::Read, stream)
        .map_err(|mut refusal| {
            if refusal.reason() == Reason::Denied {
                refusal.message += ", which a condition on keys needs; add it to the readers. On \
                                    Kubernetes, a new list replaces the default, so start it with \
                                    {serviceAccount: \"*\"}";
            }
            refusal
        })?;
    in_current_epoch("unchanged_since", since, stream, state)
}

/// Returns the condition that no record from `since` on has one of the keys of `records`.
pub(super) fn on_keys(since: Position, records: Option<&Records>) -> Result<Condition, Refusal> {
    let mut keys = BTreeSet::new();
    for (record, key) in records.into_iter().flat_map(Records::keys).enumerate() {
        if key.is_empty() {
            return Err(refusals::bad_request(format!(
                "record {record} has no key; give a key to every record of an append with \
                 unchanged_since"
            )));
        }
        keys.insert(key);
        if keys.len() > CONDITION_KEYS_MAX {
            return Err(refusals::bad_request(format!(
                "an append with unchanged_since may have at most {CONDITION_KEYS_MAX} different \
                 keys; split it, or expect an offset instead"
            )));
        }
    }
    Ok(Condition::new(since, keys))
}

/// Returns the same place in the Writer's epoch, or refuses a position that is not in the stream.
/// `field` names it in the refusal.
pub(super) fn in_current_epoch(
    field: &str,
    since: Position,
    stream: &Stream,
    state: &State,
) -> Result<Position, Refusal> {
    let epoch = state.epoch();
    if !state.descends_from(since.epoch) {
        return Err(refusals::epoch_unknown(epoch, since.epoch));
    }
    if let Some(safe) = stream
        .safe_since(since.epoch)
        .filter(|safe| since.offset > *safe)
    {
        return Err(refusals::refusal(AppendRefusal::EpochChanged { safe }));
    }
    if since.offset > stream.next {
        let message = format!(
            "{field} is beyond the end of the stream, which ends at {}; send a position \
             that was read from this stream",
            stream.next
        );
        let detail = Detail::NextOffset(stream.next.get());
        return Err(Refusal::new(Reason::AheadOfStream, message).with_detail(detail));
    }
    Ok(Position { epoch, ..since })
}
