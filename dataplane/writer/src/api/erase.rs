//! `Writer.Erase`, `CheckErasure` and `ListErasures`. See `docs/decisions/0065-erasure.md`.
//!
//! Only the digests of the keys leave this module. No refusal quotes a key.

mod places;

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use pyramid_protocol::Position;
use pyramid_protocol::erasure::{KeyDigest, deletion_digest};
use pyramid_protocol::limits::{
    ERASURE_REASON_BYTES_MAX, ERASURE_SELECTORS_MAX, ERASURES_PER_PAGE_MAX, KEY_BYTES_MAX,
};
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_state::{AppendRefusal, ControlOutcome, ErasureRules, Stream};
use pyramid_storage::KeyDigester;
use tokio::time::sleep;

use self::places::Places;
use crate::api::condition::in_current_epoch;
use crate::api::read::key_digester;
use crate::api::streams::{
    LISTED_SUBSCRIPTIONS_MAX, charge_command, parse_name, resolve, unexpected_outcome,
};
use crate::member::refusals::bad_request;
use crate::member::{Member, refusals};
use crate::outboxes::request_number;
use crate::permissions::{Caller, Permission};
use crate::subscriptions::parking;

/// Erasures ask for an archive round only at multiples of this running time, so that any number of
/// them causes few uploads.
const ARCHIVE_SLOT_MS: u64 = 250;

/// How long a call waits for that round. It ends before a client gives up its attempt.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) async fn erase(
    member: &Member,
    caller: &Caller,
    request: pb::EraseRequest,
) -> Result<pb::EraseResponse, Refusal> {
    let name = parse_name(&request.stream)?;
    member.ensure_leader().await?;
    let stream_id = request.end.map(|end| end.stream_id);
    let stream = resolve(member, caller, Permission::Erase, &name, stream_id)?;
    let end = parse_end(request.end)?;
    check_selectors(&request, end.offset.get())?;
    check_reason(&request)?;
    let end = check_end(member, &stream, end)?;
    let digester = key_digester(member, &stream)?;
    let has_other_places = places::is_linked(member, &stream);
    // A waiting call must not keep an old version of the stream in memory.
    drop(stream);
    let allowance = member.allowances.of(caller);
    let selectors = allowance
        .appends
        .run(move || to_command(request, end, digester))
        .await;
    let command = stored::Erase {
        requester: caller.identity().to_owned(),
        bucket_keeps_versions: member.chunks.store.keeps_versions(),
        ..selectors
    };
    let erasures = member
        .view
        .read(|state, _| state.stream(end.stream_id)?.erasures.clone());
    let (command, repeated) = match erasures {
        // Another place can have new copies although the stream has not changed, so only a retry of a
        // request that is not acknowledged yet counts as the same request.
        Some(erasures) if has_other_places => {
            let look_up = move || {
                let (next, last) = as_repetition(&command, &erasures.rules);
                (next, erasures.repeated_by(&last))
            };
            let (next, repeated) = allowance.appends.run(look_up).await;
            (next, repeated.filter(|id| !is_archived(member, *id)))
        }
        erasures => {
            let repeated = erasures.and_then(|it| it.repeated_by(&command));
            (command, repeated)
        }
    };
    let id = if let Some(id) = repeated {
        id
    } else {
        charge_command(member, caller)?;
        allowance.charge_wal(command.encoded_len(), member.usage())?;
        let outcome = member.command_of(caller, Command::Erase(command)).await?;
        let ControlOutcome::Erased { id } = outcome else {
            return Err(unexpected_outcome(&outcome));
        };
        id
    };
    wait_until_archived(member, id).await?;
    Ok(pb::EraseResponse { id })
}

/// Returns `command` with digests that have no rule yet, and as the previous request for its keys had it.
fn as_repetition(command: &stored::Erase, rules: &ErasureRules) -> (stored::Erase, stored::Erase) {
    let digests = command.key_digests.iter();
    let (next, last) = digests
        .filter_map(|it| KeyDigest::try_from(it.as_ref()).ok())
        .map(|it| rules.next_and_last_digest(it, command.next_offset))
        .map(|(next, last)| (Bytes::copy_from_slice(&next), Bytes::copy_from_slice(&last)))
        .unzip();
    let with = |key_digests| stored::Erase {
        key_digests,
        ..command.clone()
    };
    (with(next), with(last))
}

pub(super) async fn check(
    member: &Member,
    caller: &Caller,
    request: pb::CheckErasureRequest,
) -> Result<pb::CheckErasureResponse, Refusal> {
    let name = parse_name(&request.stream)?;
    member.ensure_leader().await?;
    let allowance = member.allowances.of(caller);
    let stream_id = request.end.map(|end| end.stream_id);
    if !request.after.is_empty() {
        let stream = resolve(member, caller, Permission::Append, &name, stream_id)?;
        let after = request_number(&stream, &request.after);
        if !request.keys.is_empty() {
            return check_keys(member, caller, &stream, request.keys, after).await;
        }
        caller.check(Permission::Read, &stream)?;
        let erasures = stream.erasures.clone().unwrap_or_default();
        let look_up = move || erasures.rules.has_range_after(after);
        return Ok(pb::CheckErasureResponse {
            has_later_ranges: allowance.appends.run(look_up).await,
            ..Default::default()
        });
    }
    // The call visits all subscriptions, so a tenant runs one at a time.
    let _turn = allowance.steps.take_for(usize::MAX).await;
    let stream = resolve(member, caller, Permission::Erase, &name, stream_id)?;
    let end = check_end(member, &stream, parse_end(request.end)?)?;
    let of_keys = check_keys(member, caller, &stream, request.keys, 0).await?;
    let snapshot = member.lag_snapshot().ok_or_else(|| member.not_leader())?;
    let mut lagging = snapshot.behind(&stream, end.offset.get()).await;
    lagging.sort_by_key(|it| !it.is_delivering);
    let omitted = lagging.len().saturating_sub(LISTED_SUBSCRIPTIONS_MAX);
    lagging.truncate(LISTED_SUBSCRIPTIONS_MAX);
    let readers = snapshot.readers(&stream);
    let has_subscription = readers
        .iter()
        .any(|it| snapshot.starts_before(it, &stream, end.offset.get()));
    let broadcast_subscriptions = readers
        .iter()
        .filter(|it| it.mode() != stored::DeliveryMode::Exclusive)
        .take(LISTED_SUBSCRIPTIONS_MAX)
        .map(|it| it.name.clone())
        .collect();
    let state = member.view.read(|state, _| state.clone());
    let parking_streams = parking::streams_with_copies(&state, &stream);
    let parking_streams = parking_streams.iter().map(|it| pb::ParkingStream {
        name: it.stream.name.to_string(),
        is_shared: it.is_shared,
    });
    Ok(pb::CheckErasureResponse {
        has_subscription,
        broadcast_subscriptions,
        lagging,
        lagging_omitted: u32::try_from(omitted).unwrap_or(u32::MAX),
        parking_streams: parking_streams.collect(),
        ..of_keys
    })
}

/// Returns which keys the requests with numbers above `after` have named.
async fn check_keys(
    member: &Member,
    caller: &Caller,
    stream: &Stream,
    keys: Vec<Bytes>,
    after: u64,
) -> Result<pb::CheckErasureResponse, Refusal> {
    if keys.is_empty() {
        return Ok(pb::CheckErasureResponse::default());
    }
    // The answer shows whether the stream has had a key.
    caller.check(Permission::Read, stream)?;
    if keys.len() > ERASURE_SELECTORS_MAX {
        return Err(bad_request(format!(
            "a check may have at most {ERASURE_SELECTORS_MAX} keys; split a larger one"
        )));
    }
    let mut digester = key_digester(member, stream)?;
    let erasures = stream.erasures.clone().unwrap_or_default();
    let look_up = move || {
        let has = |digest| erasures.rules.has_key_after(digest, after);
        let digests = keys.iter().map(|key| digester.digest(key));
        digests
            .map(|it| (has(it), has(deletion_digest(it))))
            .unzip()
    };
    let allowance = member.allowances.of(caller);
    let (was_erased, was_event_erased) = allowance.appends.run(look_up).await;
    Ok(pb::CheckErasureResponse {
        was_erased,
        was_event_erased,
        ..Default::default()
    })
}

fn parse_end(end: Option<pb::Position>) -> Result<Position, Refusal> {
    let end = end.and_then(|end| Position::try_from(end).ok());
    end.ok_or_else(|| {
        bad_request("an erasure needs `end`; set it to the end of the stream, from GetStream")
    })
}

/// Returns `end` in the current epoch, if records before it can be erased now.
fn check_end(member: &Member, stream: &Stream, end: Position) -> Result<Position, Refusal> {
    member.view.read(|state, _| {
        if state.drained_index().is_some() {
            return Err(refusals::refusal(AppendRefusal::Drained));
        }
        in_current_epoch("the erasure's end", end, stream, state)
    })
}

fn check_selectors(request: &pb::EraseRequest, end: u64) -> Result<(), Refusal> {
    let digests_per_key = 1 + usize::from(request.includes_deletion_events);
    let count = digests_per_key * request.keys.len() + request.ranges.len();
    if !(1..=ERASURE_SELECTORS_MAX).contains(&count) {
        return Err(bad_request(format!(
            "an erasure must have 1 to {ERASURE_SELECTORS_MAX} keys and ranges, not {count}; \
             split a larger one"
        )));
    }
    if request
        .keys
        .iter()
        .any(|key| key.is_empty() || key.len() > KEY_BYTES_MAX)
    {
        return Err(bad_request(format!(
            "a key must be 1 to {KEY_BYTES_MAX} bytes long; erase records without a key by offset"
        )));
    }
    for range in &request.ranges {
        if range.base_offset >= range.next_offset || range.next_offset > end {
            return Err(bad_request(format!(
                "cannot erase the offsets {} to {} (exclusive); choose at least one offset, and \
                 only offsets below {end}",
                range.base_offset, range.next_offset
            )));
        }
    }
    Ok(())
}

/// Refuses a reason that must be neither stored nor logged.
pub(super) fn check_reason(request: &pb::EraseRequest) -> Result<(), Refusal> {
    let reason = &request.reason;
    if reason.len() > ERASURE_REASON_BYTES_MAX || reason.contains(char::is_control) {
        return Err(bad_request(format!(
            "the reason must have at most {ERASURE_REASON_BYTES_MAX} bytes, and no control \
             characters"
        )));
    }
    if request.has_key_in_reason() {
        return Err(bad_request(
            "the reason contains one of the keys, but it is stored and logged; refer to a ticket \
             instead",
        ));
    }
    Ok(())
}

fn to_command(
    request: pb::EraseRequest,
    end: Position,
    mut digester: KeyDigester,
) -> stored::Erase {
    let mut digests: Vec<_> = request.keys.iter().map(|it| digester.digest(it)).collect();
    if request.includes_deletion_events {
        digests.extend(digests.clone().into_iter().map(deletion_digest));
    }
    let range = |it: &pb::OffsetRange| stored::OffsetRange {
        base_offset: it.base_offset,
        next_offset: it.next_offset,
    };
    stored::Erase {
        stream_id: end.stream_id.get(),
        epoch: end.epoch,
        next_offset: end.offset.get(),
        key_digests: digests
            .iter()
            .map(|it| Bytes::copy_from_slice(it))
            .collect(),
        spares_deletion_events: !digests.is_empty() && !request.includes_deletion_events,
        ranges: request.ranges.iter().map(range).collect(),
        reason: request.reason,
        ..Default::default()
    }
}

fn is_archived(member: &Member, index: u64) -> bool {
    let archived = member.shipper.archived_ends();
    archived.is_some_and(|it| it.next_index() > index)
}

/// Waits until a confirmed archive round has the entry at `index`. A retry waits for the same entry,
/// so it succeeds even if every round takes longer than a call.
async fn wait_until_archived(member: &Member, index: u64) -> Result<(), Refusal> {
    let running_ms = member.appender.running_ms().unwrap_or(0);
    sleep(Duration::from_millis(
        ARCHIVE_SLOT_MS - running_ms % ARCHIVE_SLOT_MS,
    ))
    .await;
    if is_archived(member, index) || member.shipper.archive_now(ARCHIVE_TIMEOUT).await {
        return Ok(());
    }
    Err(Refusal::unknown(
        Reason::Unavailable,
        "the erasure is in effect, but not archived, so a recovery could undo it; repeat it, and \
         check the Writer's object store if this persists",
    ))
}

pub(super) async fn list(
    member: &Member,
    caller: &Caller,
    request: &pb::ListErasuresRequest,
) -> Result<pb::ListErasuresResponse, Refusal> {
    let name = parse_name(&request.stream)?;
    member.ensure_readable().await?;
    let allowance = member.allowances.of(caller);
    // The call visits all subscriptions, so a tenant runs one at a time.
    let _turn = allowance.steps.take_for(usize::MAX).await;
    let stream = resolve(member, caller, Permission::Erase, &name, None)?;
    let receipts = stream.erasures.iter().flat_map(|it| it.receipts());
    let places = Places::new(member, &stream);
    let mut page = page(stream.id.get(), receipts, request.after_id, |it| {
        places.of(it)
    });
    // A count shows whether a key has records.
    if !caller.can_read(&stream) {
        for erasure in &mut page.erasures {
            erasure.erased_records = None;
        }
    }
    Ok(page)
}

fn page<'a>(
    stream_id: u64,
    receipts: impl Iterator<Item = &'a stored::ErasureReceipt>,
    after_id: u64,
    places_of: impl Fn(&stored::ErasureReceipt) -> Vec<pb::ErasurePlace>,
) -> pb::ListErasuresResponse {
    let mut receipts: Vec<_> = receipts.filter(|it| it.id > after_id).collect();
    receipts.sort_by_key(|it| it.id);
    // A receipt that a recovery has adopted can have the id of a later one. The next page would
    // skip the second of them, so no page ends between the two.
    let first_omitted = receipts.get(ERASURES_PER_PAGE_MAX).map(|it| it.id);
    let listed = receipts
        .into_iter()
        .take_while(|it| Some(it.id) != first_omitted);
    let erasures = listed.map(|it| pb::Erasure {
        id: it.id,
        end: Some(pb::Position {
            stream_id,
            epoch: it.epoch,
            offset: it.next_offset,
        }),
        reason: it.reason.clone(),
        requested_time_ms: it.requested_time_ms,
        completed_time_ms: it.completed_time_ms,
        requester: it.requester.clone(),
        erased_records: it.completed_time_ms.and(it.erased_records),
        bucket_keeps_versions: it.bucket_keeps_versions,
        spares_deletion_events: it.spares_deletion_events,
        places: places_of(it),
    });
    pb::ListErasuresResponse {
        erasures: erasures.collect(),
        more: first_omitted.is_some(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_is_sorted_and_keeps_equal_ids_together() {
        let full = ERASURES_PER_PAGE_MAX as u64;
        let list = |extra: Option<u64>, after_id| {
            let receipt = |id| stored::ErasureReceipt {
                id,
                ..Default::default()
            };
            let receipts: Vec<_> = extra.into_iter().chain(1..=full).map(receipt).collect();
            let page = page(7, receipts.iter(), after_id, |_| Vec::new());
            let ids: Vec<_> = page.erasures.iter().map(|it| it.id).collect();
            (ids, page.more)
        };
        assert_eq!(list(None, 0), (Vec::from_iter(1..=full), false));
        assert_eq!(list(Some(full + 1), 0), (Vec::from_iter(1..=full), true));
        assert_eq!(list(Some(full), 0), (Vec::from_iter(1..full), true));
        assert_eq!(list(Some(full), full - 1), (vec![full, full], false));
    }
}
