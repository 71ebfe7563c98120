//! `CheckApplied` and `WaitForFlush`, with which `pyramid sub wait` follows rows from their outboxes to
//! an application.

use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use pyramid_protocol::StreamName;
use pyramid_protocol::limits::{NAME_BYTES_MAX, WATCH_STREAMS_MAX};
use pyramid_protocol::outbox::FLUSH_WAIT_TIME;
use pyramid_protocol::pb::v1::{self as pb, Refusal};
use pyramid_state::Stream;
use tokio::time::sleep;

use crate::api::attach::find_subscription;
use crate::api::streams::parse_name;
use crate::member::{Member, refusals};
use crate::memory::MemoryAccount;
use crate::outboxes::HANDOVER_TIME;
use crate::permissions::{Caller, subscription_may_see};
use crate::pool::Pool;

/// The memory that a waiting call needs for each stream: its name and its future.
const WAITING_STREAM_BYTES: usize = 1 << 10;

pub(super) async fn check(
    member: &Member,
    caller: &Caller,
    request: &pb::CheckAppliedRequest,
) -> Result<pb::CheckAppliedResponse, Refusal> {
    if !(1..=NAME_BYTES_MAX).contains(&request.subscription.len()) {
        let message = format!("a subscription name must be 1 to {NAME_BYTES_MAX} bytes long");
        return Err(refusals::bad_request(message));
    }
    let leadership = member.ensure_leader().await?;
    let allowance = member.allowances.of(caller);
    // The snapshot visits all subscriptions, so a tenant takes one at a time.
    let _turn = allowance.steps.take_for(usize::MAX).await;
    let leader_age = member.attachments.leader_age(leadership.term);
    let is_new_leader = leader_age.is_none_or(|it| it < HANDOVER_TIME);

    let snapshot = member.lag_snapshot().ok_or_else(|| member.not_leader())?;
    let state = snapshot.state();
    let subscription = find_subscription(state, caller, &request.subscription)?;
    let find = |name: &String| {
        let stream = state.stream_by_name(&name.parse().ok()?)?;
        (caller.can_read(stream) && subscription_may_see(subscription, stream)).then_some(&**stream)
    };
    let streams: Vec<_> = subscription.streams.iter().map(find).collect();
    let ids = streams.iter().flatten().map(|it| it.id);
    member.outboxes.remove_expired(state);
    let ticket = (member.outboxes).request_flush(leadership.term, request.ticket, ids);
    member.attachments.request_check(&subscription.name, ticket);

    let progress = snapshot.applied_progress(subscription);
    let describe = |stream: &Stream| {
        let applied = progress.in_stream(stream, ticket);
        // Only a stream that is older than the leader can have pushers that have yet to reconnect. For
        // a new stream, the report of a consumer shows that the pusher of `pyramid dev` has started,
        // which announces its outboxes first.
        let is_new_stream = stream.created_index > leadership.applied_index;
        let may_lack_reports = is_new_leader && !(is_new_stream && applied.is_reported);
        let (flush, outbox) =
            (member.outboxes).flush_state(leadership.term, stream, ticket, may_lack_reports);
        // The snapshot is older than the flush, and may lack its last records.
        let end = member.view.read(|state, _| {
            Some(pb::Position {
                stream_id: stream.id.get(),
                epoch: state.epoch(),
                offset: state.stream(stream.id)?.next.get(),
            })
        });
        pb::AppliedStream {
            stream: String::new(),
            end,
            may_lack_reports,
            flush: flush.into(),
            outbox,
            applied_offset: applied.offset,
            is_confirmed: applied.is_confirmed,
            report: applied.worst.report,
            pod: applied.worst.pod,
        }
    };
    let streams = subscription.streams.iter().zip(streams);
    let streams = streams.map(|(name, stream)| pb::AppliedStream {
        stream: name.clone(),
        ..stream.map(describe).unwrap_or_default()
    });
    Ok(pb::CheckAppliedResponse {
        ticket: Some(ticket),
        generation: subscription.object.as_ref().map_or(0, |it| it.generation),
        paused: subscription.paused,
        archived_only: subscription.archived_only,
        at_least_once: subscription.at_least_once,
        pusher_count: progress.pusher_count(),
        shards: subscription.shard_count().get(),
        streams: streams.collect(),
    })
}

/// The response does not show whether a stream exists, unless the caller may report on it.
pub(super) async fn wait_for_flush(
    member: &Arc<Member>,
    caller: &Caller,
    account: &MemoryAccount,
    request: pb::WaitForFlushRequest,
) -> Result<pb::WaitForFlushResponse, Refusal> {
    let count = request.streams.len();
    if count > WATCH_STREAMS_MAX {
        let message = format!("a call may wait for at most {WATCH_STREAMS_MAX} streams");
        return Err(refusals::bad_request(message));
    }
    let leadership = member.leadership().await?;
    let _memory = account.reserve(Pool::Attachments, count * WAITING_STREAM_BYTES)?;
    member.allowances.of(caller).steps.pass_for(count).await;
    let mut configuration = member.view.configuration();
    configuration.mark_unchanged();
    let find = |name: &StreamName| {
        member.view.read(|state, _| {
            let stream = state.stream_by_name(name);
            let stream = stream.filter(|it| caller.can_report_outbox(it));
            stream.map(|it| it.id)
        })
    };
    let mut watched = Vec::new();
    for known in request.streams {
        let name = parse_name(&known.stream)?;
        let id = find(&name);
        watched.push((known, name, id));
    }
    let has_missing = watched.iter().any(|(.., id)| id.is_none());
    // A new stream has lost the earlier reports of its outbox, so its pusher must repeat them.
    let appeared = async {
        while has_missing && configuration.changed().await.is_ok() {
            member.allowances.of(caller).steps.pass_for(count).await;
            let missing = watched.iter().filter(|(.., id)| id.is_none());
            let found = missing.filter(|(_, name, _)| find(name).is_some());
            let found = found.map(|(known, ..)| pb::StreamFlush {
                stream: known.stream.clone(),
                ticket: None,
            });
            let found: Vec<_> = found.collect();
            if !found.is_empty() {
                return found;
            }
        }
        std::future::pending().await
    };
    let requests = watched.iter().filter_map(|(known, _, id)| {
        let mut tickets = member.outboxes.tickets(leadership.term, (*id)?);
        Some(async move {
            // The channel closes when its stream is deleted.
            let other = tickets.wait_for(|it| it.is_some() && *it != known.ticket);
            Some(pb::StreamFlush {
                stream: known.stream.clone(),
                ticket: *other.await.ok()?,
            })
        })
    });
    let mut requests = (requests.collect::<FuturesUnordered<_>>()).ready_chunks(count.max(1));
    let streams = tokio::select! {
        biased;
        refusal = member.interrupted(&leadership) => return Err(refusal),
        Some(ready) = requests.next() => ready.into_iter().flatten().collect(),
        found = appeared => found,
        () = sleep(FLUSH_WAIT_TIME) => Vec::new(),
    };
    Ok(pb::WaitForFlushResponse { streams })
}
