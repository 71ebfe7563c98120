//! The unary calls of the `Writer` service, and stream lookups that the other calls share.

use std::sync::Arc;

use bytes::Bytes;
use pyramid_protocol::limits::{NAME_BYTES_MAX, producer_batches_max};
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{Offset, StreamId, StreamName};
use pyramid_state::live_index::LiveIndex;
use pyramid_state::{ControlOutcome, State, Stream, id_in_epoch};

use crate::member::{Member, refusals};
use crate::memory::MemoryAccount;
use crate::outboxes::{self, Entry, HANDOVER_TIME, PUSHER_BYTES};
use crate::permissions::{Caller, Permission};
use crate::pool::Pool;

/// The number of subscriptions that a check names.
pub(super) const LISTED_SUBSCRIPTIONS_MAX: usize = 100;

/// The maximum number of items in one page of `ListStreams` or `ListConfig`.
const LIST_LEN_MAX: usize = 1_000;
/// A page of `ListStreams` ends at this size, which only the texts about outboxes can reach.
const LIST_BYTES_MAX: usize = 1 << 20;

/// The maximum number of streams that `ListStreams` scans while it holds the state lock.
const SCAN_LEN_MAX: usize = 250;

/// The WAL space that a tenant is charged for a command, which may get a block to itself.
const COMMAND_WAL_BYTES: usize = 4096;

/// The number of outboxes in the response of `GetStream`.
const OUTBOXES_MAX: usize = 16;

/// The number of random ids to try before giving up on the generator.
pub(super) const ID_ATTEMPTS_MAX: usize = 8;

pub(crate) fn stream_info(
    member: &Member,
    state: &State,
    live: &LiveIndex,
    stream: &Stream,
    recovery_point_ms: Option<u64>,
) -> pb::StreamInfo {
    let accepted = stream.losses.iter().filter(|it| it.accepted);
    let (outboxes, outboxes_omitted) = outbox_statuses(member, stream, 1);
    pb::StreamInfo {
        name: stream.name.to_string(),
        stream_id: stream.id.get(),
        epoch: state.epoch(),
        first_offset: stream.first.get(),
        next_offset: stream.next.get(),
        shipped_offset: stream.shipped.get(),
        closed: stream.closed,
        last_time_ms: stream.last_time_ms,
        chunk_count: stream.chunk_count(),
        shipped_bytes: stream.chunk_bytes(),
        unshipped_bytes: live.live_bytes(stream.id),
        settings: Some(stream.settings.into()),
        recovery_point_ms: recovery_point_ms
            .filter(|ms| *ms <= stream.last_time_ms)
            .unwrap_or(0),
        lost_records: stream.lost_records(),
        first_lost_offset: stream
            .unaccepted_losses()
            .next()
            .map_or(0, |loss| loss.start),
        accepted_lost_records: accepted.map(|it| it.next_offset - it.base_offset).sum(),
        producer_count: stream.producers.len() as u64,
        has_forgotten_producers: stream.producers.has_forgotten(),
        cursor_count: stream.cursors.len() as u64,
        has_lost_cursors: stream.cursors.has_lost(),
        archived_offset: None,
        cluster_id: Bytes::new(),
        erasure: member.shipper.erasure_progress(stream),
        has_erased_keys: stream.erasures.iter().any(|it| it.rules.has_keys()),
        has_forgotten_erasures: stream.erasures.iter().any(|it| it.has_forgotten_rules()),
        outboxes,
        outboxes_omitted,
    }
}

fn outbox_statuses(
    member: &Member,
    stream: &Stream,
    len_max: usize,
) -> (Vec<pb::OutboxStatus>, u32) {
    let term = member.consensus.leader_term();
    member.outboxes.statuses(term, stream, len_max)
}

/// Returns the page length for a requested limit, where 0 selects the maximum.
pub(super) fn page_len(limit: u32) -> usize {
    if limit == 0 {
        LIST_LEN_MAX
    } else {
        LIST_LEN_MAX.min(limit as usize)
    }
}

pub(super) fn parse_name(name: &str) -> Result<StreamName, Refusal> {
    name.parse()
        .map_err(|error| refusals::bad_request(format!("stream: {error}")))
}

/// Looks up a stream by name and checks the caller's permission. If `stream_id` is given, it must
/// match.
pub(super) fn resolve(
    member: &Member,
    caller: &Caller,
    right: Permission,
    name: &StreamName,
    stream_id: Option<u64>,
) -> Result<Arc<Stream>, Refusal> {
    let stream = member.view.read(|state, _| -> Result<_, Refusal> {
        let stream = state
            .stream_by_name(name)
            .ok_or_else(|| caller.stream_not_found(name.as_str()))?;
        caller.check(right, stream)?;
        Ok(Arc::clone(stream))
    })?;
    match stream_id {
        Some(id) if id != stream.id.get() => {
            Err(refusals::stream_recreated(name.as_str(), stream.id.get()))
        }
        Some(_) | None => Ok(stream),
    }
}

/// Returns the stream that a call resolved earlier, unless it has been deleted since.
pub(super) fn existing_stream<'a>(
    state: &'a State,
    caller: &Caller,
    name: &str,
    id: StreamId,
) -> Result<&'a Arc<Stream>, Refusal> {
    state
        .stream(id)
        .ok_or_else(|| deleted_refusal(state, caller, name))
}

/// Returns the refusal for a stream that was deleted, and possibly recreated, during a call.
pub(super) fn deleted_refusal(state: &State, caller: &Caller, name: &str) -> Refusal {
    let other = name
        .parse()
        .ok()
        .and_then(|name| state.stream_by_name(&name));
    match other.filter(|other| caller.can_see(other)) {
        Some(other) => refusals::stream_recreated(name, other.id.get()),
        None => caller.stream_not_found(name),
    }
}

pub(super) async fn get(
    member: &Member,
    caller: &Caller,
    request: pb::GetStreamRequest,
) -> Result<pb::StreamInfo, Refusal> {
    let name = parse_name(&request.stream)?;
    member.ensure_readable().await?;
    let recovery_point_ms = member.shipper.recovery_point_ms().await;
    let archived = member.shipper.archived_ends();
    member.view.read(|state, live| {
        // Any permission on a stream allows the caller to see its offsets.
        let stream = state
            .stream_by_name(&name)
            .filter(|stream| caller.can_see(stream));
        let stream = stream.ok_or_else(|| caller.stream_not_found(name.as_str()))?;
        let (outboxes, outboxes_omitted) = outbox_statuses(member, stream, OUTBOXES_MAX);
        Ok(pb::StreamInfo {
            outboxes,
            outboxes_omitted,
            cluster_id: state.cluster_id().into_iter().flatten().collect(),
            archived_offset: archived.and_then(|it| it.end_of(stream)).map(Offset::get),
            ..stream_info(member, state, live, stream, recovery_point_ms)
        })
    })
}

/// Stores the report of an outbox. The response does not show whether the stream exists.
pub(super) async fn report_outbox(
    member: &Member,
    caller: &Caller,
    account: &MemoryAccount,
    report: pb::ReportOutboxRequest,
) -> Result<pb::ReportOutboxResponse, Refusal> {
    let name = parse_name(&report.stream)?;
    let report = outboxes::validate(report)?;
    let term = member.leadership().await?.term;
    let allowance = member.allowances.of(caller);
    let _turn = allowance.steps.take().await;
    let state = member.view.read(|state, _| state.clone());
    member.outboxes.remove_expired(&state);
    let leader_age = member.attachments.leader_age(term);
    let is_new_leader = leader_age.is_none_or(|it| it < HANDOVER_TIME);
    let has_original = (member.outboxes).has_original(term, caller, &report, is_new_leader);
    let stream = state.stream_by_name(&name);
    if let Some(stream) = stream.filter(|it| caller.can_report_outbox(it)) {
        let mut memory = account.for_tenant(Pool::Attachments);
        memory.grow(outboxes::memory_bytes(&report) + caller.identity().len())?;
        let mut pusher_memory = account.for_tenant(Pool::Attachments);
        pusher_memory.grow(PUSHER_BYTES)?;
        let is_copy = has_original == Some(true);
        let entry = Entry::new(caller, report, is_copy, &stream.cursors, memory);
        member
            .outboxes
            .insert(term, stream.id, entry, pusher_memory);
    }
    Ok(pb::ReportOutboxResponse { has_original })
}

pub(super) async fn list(
    member: &Member,
    caller: &Caller,
    request: &pb::ListStreamsRequest,
) -> Result<pb::ListStreamsResponse, Refusal> {
    member.ensure_readable().await?;
    let limit = page_len(request.limit);
    let mut after = match request.after.as_str() {
        "" => None,
        name => Some(parse_name(name)?),
    };
    let mut streams = Vec::new();
    let mut len_bytes = 0;
    let recovery_point_ms = member.shipper.recovery_point_ms().await;
    let allowance = member.allowances.of(caller);
    // Only a few calls hold a partial page, whose memory is not charged.
    let _page = allowance.bulk.take().await;
    loop {
        // The last slice is followed by encoding a whole page.
        let _turn = allowance.steps.take_for(LIST_LEN_MAX).await;
        // Scan in slices, because the caller may be allowed to see only a few of many streams.
        let (last, more) = member.view.read(|state, live| {
            let mut scanned = 0;
            let mut last = None;
            for stream in state
                .streams_by_name(&request.prefix, after.as_ref())
                .take(SCAN_LEN_MAX)
            {
                if caller.can_see(stream) {
                    if streams.len() == limit || len_bytes >= LIST_BYTES_MAX {
                        return (None, true);
                    }
                    let info = stream_info(member, state, live, stream, recovery_point_ms);
                    len_bytes += prost::Message::encoded_len(&info);
                    streams.push(info);
                }
                scanned += 1;
                last = (scanned == SCAN_LEN_MAX).then(|| stream.name.clone());
            }
            (last, false)
        });
        match last {
            Some(last) => after = Some(last),
            None => return Ok(pb::ListStreamsResponse { streams, more }),
        }
    }
}

pub(super) async fn init_producer(
    member: &Member,
    caller: &Caller,
    request: pb::InitProducerRequest,
) -> Result<pb::InitProducerResponse, Refusal> {
    let name = parse_name(&request.stream)?;
    member.ensure_leader().await?;
    let stream = resolve(member, caller, Permission::Append, &name, None)?;
    if request.name.is_empty() || request.name.len() > NAME_BYTES_MAX {
        return Err(refusals::bad_request(format!(
            "a producer name must be 1 to {NAME_BYTES_MAX} bytes long"
        )));
    }
    charge_command(member, caller)?;
    for _ in 0..ID_ATTEMPTS_MAX {
        let command = Command::InitProducer(stored::InitProducer {
            stream_id: stream.id.get(),
            identity: caller.identity().to_owned(),
            name: request.name.clone(),
            resume_id: request.resume_id,
            allow_restart: request.allow_restart,
            new_id: id_in_epoch(
                member.view.read(|state, _| state.epoch()),
                member.entropy.u64(),
            ),
        });
        match member.command_of(caller, command).await {
            Ok(ControlOutcome::ProducerReady(ready)) => {
                return Ok(pb::InitProducerResponse {
                    id: ready.id,
                    instance: ready.instance,
                    next_sequence: ready.next_sequence,
                    existed: ready.known,
                    max_in_flight: u32::try_from(producer_batches_max(&request.name))
                        .unwrap_or(u32::MAX),
                    written_crc32c: ready.written_crc32c,
                });
            }
            Ok(other) => return Err(unexpected_outcome(&other)),
            Err(refusal) if refusal.reason() == Reason::Dropped => {}
            Err(refusal) => return Err(refusal),
        }
    }
    Err(Refusal::new(
        Reason::Unavailable,
        "the log entry was dropped before it was written; retry",
    ))
}

/// Removes producers for a manager of the stream.
pub(super) async fn remove_producers(
    member: &Member,
    caller: &Caller,
    request: &pb::RemoveProducersRequest,
) -> Result<pb::RemoveProducersResponse, Refusal> {
    let name = parse_name(&request.stream)?;
    member.ensure_leader().await?;
    let stream = resolve(member, caller, Permission::Manage, &name, None)?;
    let allowance = member.allowances.of(caller);
    let turn = allowance.steps.take_for(stream.producers.len()).await;
    let producers = select_producers(&stream, request)?;
    drop(turn);
    if producers.is_empty() {
        return Ok(pb::RemoveProducersResponse { removed: 0 });
    }
    let command = stored::RemoveProducers {
        producers,
        only_idle: false,
    };
    let outcome = member
        .command_of(caller, Command::RemoveProducers(command))
        .await?;
    let ControlOutcome::ProducersRemoved { count } = outcome else {
        return Err(unexpected_outcome(&outcome));
    };
    Ok(pb::RemoveProducersResponse { removed: count })
}

/// Returns the producers that a request names. A name must match at most one.
fn select_producers(
    stream: &Stream,
    request: &pb::RemoveProducersRequest,
) -> Result<Vec<stored::ProducerRef>, Refusal> {
    let pb::RemoveProducersRequest {
        name,
        all,
        identity,
        stream: _,
    } = request;
    if *all != name.is_empty() {
        return Err(refusals::bad_request("set either a producer name or `all`"));
    }
    let selected = stream.producers.iter().filter(|(_, producer)| {
        (*all || producer.name == *name) && (identity.is_empty() || producer.identity == *identity)
    });
    let selected: Vec<_> = selected.collect();
    if !*all && let [(_, first), (_, second), ..] = selected.as_slice() {
        return Err(refusals::bad_request(format!(
            "several identities have a producer with this name, including {} and {}; name the \
             identity too",
            first.identity, second.identity
        )));
    }
    let stream_id = stream.id.get();
    Ok(selected
        .into_iter()
        .map(|(id, _)| stored::ProducerRef { stream_id, id })
        .collect())
}

pub(super) async fn trim(
    member: &Member,
    caller: &Caller,
    request: pb::TrimRequest,
) -> Result<pb::TrimResponse, Refusal> {
    let name = parse_name(&request.stream)?;
    member.ensure_leader().await?;
    let stream = resolve(member, caller, Permission::Manage, &name, request.stream_id)?;
    charge_command(member, caller)?;
    let command = Command::Trim(stored::Trim {
        stream_id: stream.id.get(),
        first_offset: request.first_offset,
    });
    let outcome = member.command_of(caller, command).await?;
    let ControlOutcome::Trimmed { first } = outcome else {
        return Err(unexpected_outcome(&outcome));
    };
    Ok(pb::TrimResponse {
        first_offset: first.get(),
    })
}

pub(super) async fn check_trim(
    member: &Member,
    caller: &Caller,
    request: pb::CheckTrimRequest,
) -> Result<pb::CheckTrimResponse, Refusal> {
    let name = parse_name(&request.stream)?;
    member.ensure_leader().await?;
    let allowance = member.allowances.of(caller);
    // The call visits all subscriptions, so a tenant runs one at a time.
    let _turn = allowance.steps.take_for(usize::MAX).await;
    let find = |permission| resolve(member, caller, permission, &name, request.stream_id);
    let managed = find(Permission::Manage).ok();
    let is_manager = managed.is_some();
    let stream = managed.map_or_else(|| find(Permission::Read), Ok)?;
    let snapshot = member.lag_snapshot().ok_or_else(|| member.not_leader())?;
    let expiring = snapshot.expiring_with(&stream, request.retention_ms, request.retention_bytes);
    let first_offset = expiring.max(request.first_offset).min(stream.next.get());
    let mut lagging = Vec::new();
    if first_offset > stream.first.get() {
        lagging = snapshot.behind(&stream, first_offset).await;
    }
    let count = lagging.len();
    lagging
        .retain(|it| is_manager || pyramid_state::Tenant::of_object(&it.name) == caller.tenant());
    lagging.truncate(LISTED_SUBSCRIPTIONS_MAX);
    Ok(pb::CheckTrimResponse {
        first_offset,
        lagging_omitted: u32::try_from(count - lagging.len()).unwrap_or(u32::MAX),
        lagging,
    })
}

/// Seals all current records of a stream, into several chunks if necessary.
pub(super) async fn seal(
    member: &Member,
    caller: &Caller,
    request: pb::SealRequest,
) -> Result<pb::SealResponse, Refusal> {
    let name = parse_name(&request.stream)?;
    member.ensure_leader().await?;
    let stream = resolve(member, caller, Permission::Manage, &name, request.stream_id)?;
    let allowance = member.allowances.of(caller);
    let slot = || allowance.command_slot();
    let sealed = member.shipper.seal(stream.id, stream.next, slot).await;
    let sealed = sealed.map_err(|failure| member.refusal(failure))?;
    Ok(pb::SealResponse {
        sealed_offset: Offset::get(sealed),
    })
}

pub(super) async fn accept_loss(
    member: &Member,
    caller: &Caller,
    request: pb::AcceptLossRequest,
) -> Result<pb::AcceptLossResponse, Refusal> {
    let name = parse_name(&request.stream)?;
    member.ensure_leader().await?;
    let stream = resolve(member, caller, Permission::Manage, &name, request.stream_id)?;
    charge_command(member, caller)?;
    let command = Command::AcceptLoss(stored::AcceptLoss {
        stream_id: stream.id.get(),
        lost_records: request.lost_records,
    });
    let outcome = member.command_of(caller, command).await?;
    let ControlOutcome::LossesRecorded { lost_records } = outcome else {
        return Err(unexpected_outcome(&outcome));
    };
    if lost_records == 0 && request.lost_records > 0 {
        tracing::warn!(
            stream = %name,
            records = request.lost_records,
            identity = caller.identity(),
            "the loss of records was accepted"
        );
    }
    Ok(pb::AcceptLossResponse { lost_records })
}

/// Charges the caller's share of a filling WAL for a command that it could repeat without end.
pub(super) fn charge_command(member: &Member, caller: &Caller) -> Result<(), Refusal> {
    let allowance = member.allowances.of(caller);
    allowance.charge_wal(COMMAND_WAL_BYTES, member.usage())?;
    Ok(())
}

pub(crate) fn unexpected_outcome(outcome: &ControlOutcome) -> Refusal {
    Refusal::new(
        Reason::Internal,
        format!("the command had the unexpected outcome {outcome:?}"),
    )
}
