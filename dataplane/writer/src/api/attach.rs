//! `Writer.Attach`: a pusher joins its subscription and receives its stream assignment.
//!
//! In an Exclusive subscription the Writer resends the assignment periodically to renew the leases.
//! The pusher must report at least as often, or its leases expire.

use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, stream};
use prost::Message as _;
use pyramid_protocol::limits::NAME_BYTES_MAX;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::v1::{self as pb, Refusal, attach_request, attach_response};
use pyramid_protocol::{StreamId, StreamName};
use pyramid_state::State;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::Status;

use crate::api::limits::{MessageStream, RawRequest};
use crate::log::appender::Leadership;
use crate::member::attachments::{AttachGuard, FinalReports, LeaseStatus};
use crate::member::permissions::{AccessDecision, Caller, Permission};
use crate::member::{Member, lag, parking, refusals};
use crate::memory::{MemoryAccount, MemoryReservation};
use crate::metrics::Call;
use crate::pool::Pool;

/// The call is closed if the pusher sends nothing for this long. A pusher reports every 10 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(40);

/// How often an unchanged assignment of an Exclusive subscription is resent. This is a third of the
/// lease duration, so one message may be late.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);

/// How long a pusher should wait before it retries an unknown subscription.
const UNKNOWN_RETRY_AFTER_MS: u32 = 1_000;

/// How long an assignment waits for its number of shards to be archived before the call is refused.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The memory of a stream or shard in the lease table and in the final reports of a subscription.
const LEASE_BYTES: usize = 256;

struct AttachCall {
    member: Arc<Member>,
    caller: Caller,
    account: MemoryAccount,
    /// Accounts for the pusher's claims, assignment, leases and reports, at their largest so far.
    memory: MemoryReservation,
    requests: MessageStream<RawRequest>,
    configuration: watch::Receiver<u64>,
    /// The value of `configuration` for which the last assignment was computed.
    config_version: u64,
    attached: Option<PusherRegistration>,
    last_sent: Option<pb::Assignment>,
    last_message_at: Instant,
    /// When the assignment is resent even if it has not changed.
    resend_at: Option<Instant>,
    is_closed: bool,
}

/// A pusher whose hello message was accepted.
struct PusherRegistration {
    subscription: String,
    attached: AttachGuard,
    leases: watch::Receiver<()>,
}

pub(super) fn responses(
    member: Arc<Member>,
    caller: Caller,
    account: MemoryAccount,
    requests: MessageStream<RawRequest>,
    leadership: &Leadership,
) -> impl Stream<Item = Result<pb::AttachResponse, Status>> + use<> {
    let interrupted = Box::pin(member.interrupted(leadership));
    let configuration = member.view.configuration();
    let call = AttachCall {
        member,
        caller,
        memory: account.track(Pool::Calls, 0),
        account,
        requests,
        configuration,
        config_version: 0,
        attached: None,
        last_sent: None,
        last_message_at: Instant::now(),
        resend_at: None,
        is_closed: false,
    };
    stream::unfold(
        (call, interrupted),
        |(mut call, mut interrupted)| async move {
            if call.is_closed {
                return None;
            }
            // A former leader must not renew a lease, so the end of leadership is checked first.
            let next = tokio::select! {
                biased;
                refusal = &mut interrupted => Err(refusal),
                next = call.next() => next,
            };
            let message = match next {
                Ok(Some(assignment)) => attach_response::Message::Assignment(assignment),
                Ok(None) => return None,
                Err(refusal) => {
                    call.is_closed = true;
                    call.member.metrics.refused(Call::Attach, &refusal);
                    attach_response::Message::Refused(refusal)
                }
            };
            Some((
                Ok(pb::AttachResponse {
                    message: Some(message),
                }),
                (call, interrupted),
            ))
        },
    )
}

impl AttachCall {
    /// Returns the next assignment that differs from the last one or is due to be resent. Returns
    /// `None` once the pusher has disconnected.
    async fn next(&mut self) -> Result<Option<pb::Assignment>, Refusal> {
        let mut is_current = false;
        loop {
            let mut wake_at = None;
            if !std::mem::take(&mut is_current)
                && let Some(registration) = &mut self.attached
            {
                self.config_version = *self.configuration.borrow_and_update();
                registration.leases.mark_unchanged();
                let Some((assignment, recheck_at)) =
                    assignment(&self.member, &self.caller, registration)?
                else {
                    archive_shards(&self.member).await?;
                    continue;
                };
                let is_exclusive = assignment.mode() == pb::DeliveryMode::Exclusive;
                let is_due = is_exclusive && self.resend_at.is_some_and(|at| at <= Instant::now());
                let has_changed = self
                    .last_sent
                    .as_ref()
                    .is_none_or(|last_sent| !is_same_assignment(last_sent, &assignment));
                if is_due || has_changed {
                    registration
                        .attached
                        .retain_reports(|report| is_assigned(&assignment, report));
                    self.resend_at = is_exclusive.then(|| Instant::now() + RESEND_INTERVAL);
                    self.last_sent = Some(assignment.clone());
                    self.update_memory()?;
                    return Ok(Some(assignment));
                }
                wake_at = [recheck_at, self.resend_at].into_iter().flatten().min();
            }
            let is_attached = self.attached.is_some();
            let leases = self
                .attached
                .as_mut()
                .map(|registration| &mut registration.leases);
            let last_sent = self.last_sent.as_ref();
            let configuration = &mut self.configuration;
            let config_version = &mut self.config_version;
            let reconfigured =
                wait_for_config_change(&self.member, configuration, config_version, last_sent);
            tokio::select! {
                may_differ = reconfigured, if is_attached => {
                    if !may_differ {
                        return Ok(None);
                    }
                }
                () = wait_for_lease_change(leases) => {}
                () = sleep_until_deadline(wake_at) => {}
                request = timeout_at(self.last_message_at + IDLE_TIMEOUT, self.requests.message(|_| Ok(()))) => {
                    match request {
                        Ok(Ok(Some((request, _memory)))) => {
                            self.last_message_at = Instant::now();
                            self.handle(request)?;
                            // Reports are frequent, and only affect leases.
                            is_current = self.last_sent.as_ref().is_some_and(is_broadcast);
                        }
                        // The pusher closed the call, so its leases can be released.
                        Ok(Ok(None)) => {
                            if let Some(registration) = self.attached.take() {
                                registration.attached.leave();
                            }
                            return Ok(None);
                        }
                        // The pusher may still be pushing, so its leases must expire.
                        Ok(Err(status)) => return exhaustion(&status).map_or(Ok(None), Err),
                        Err(_) => return Ok(None),
                    }
                }
            }
        }
    }

    /// Updates the memory that is charged for this pusher.
    fn update_memory(&mut self) -> Result<(), Refusal> {
        let last_sent = self.last_sent.as_ref();
        let assignment =
            last_sent.map_or(0, |it| it.encoded_len() + it.streams.len() * LEASE_BYTES);
        let reports = self
            .attached
            .as_ref()
            .map_or(0, |registration| registration.attached.reports_bytes());
        Ok(self.memory.grow(assignment + reports)?)
    }

    fn handle(&mut self, request: pb::AttachRequest) -> Result<(), Refusal> {
        match (request.message, &self.attached) {
            (Some(attach_request::Message::Hello(hello)), None) => {
                if hello.subscription.is_empty() || hello.subscription.len() > NAME_BYTES_MAX {
                    return Err(refusals::bad_request(format!(
                        "a subscription name must be 1 to {NAME_BYTES_MAX} bytes long"
                    )));
                }
                // Authorize first, so that the operator never sees an unauthorized pusher as
                // attached.
                self.member.view.read(|state, _| {
                    find_subscription(state, &self.caller, &hello.subscription).map(drop)
                })?;
                self.account.mark_authorized();
                self.memory.grow(hello.encoded_len())?;
                let subscription = hello.subscription.clone();
                let attached = self.member.attachments.attach(hello, self.caller.clone());
                let attached = attached.map_err(refusals::attachments_full)?;
                let leases = attached.changes();
                self.attached = Some(PusherRegistration {
                    subscription,
                    attached,
                    leases,
                });
                Ok(())
            }
            (Some(attach_request::Message::Report(mut report)), Some(registration)) => {
                // The report may predate the newest assignment.
                let last_sent = self.last_sent.as_ref();
                report
                    .streams
                    .retain(|one| last_sent.is_some_and(|it| is_assigned(it, one)));
                registration.attached.report(report);
                self.update_memory()
            }
            (Some(attach_request::Message::Hello(_)), Some(_)) => Err(refusals::bad_request(
                "the hello message may be sent only once",
            )),
            // A newer pusher may send messages that this version does not know.
            (None, Some(_)) => Ok(()),
            (Some(attach_request::Message::Report(_)) | None, None) => {
                Err(refusals::bad_request("the first message must be a hello"))
            }
        }
    }
}

/// Returns the refusal if a request could not be read because of a limit that the pusher should report.
fn exhaustion(status: &Status) -> Option<Refusal> {
    Refusal::from_trailer(status).filter(|it| it.reason() == pb::Reason::ResourceExhausted)
}

/// Waits for a configuration change that may affect the assignment. Returns `false` if there will
/// be no more changes.
///
/// # Cancel safety
///
/// No change is missed if the future is dropped.
async fn wait_for_config_change(
    member: &Member,
    configuration: &mut watch::Receiver<u64>,
    config_version: &mut u64,
    assignment: Option<&pb::Assignment>,
) -> bool {
    while configuration.changed().await.is_ok() {
        let before = std::mem::replace(config_version, *configuration.borrow_and_update());
        let changed = member.view.configured_since(before);
        if changed.is_none_or(|changed| affects_assignment(&changed, assignment)) {
            return true;
        }
    }
    false
}

/// Returns whether the assignment contains any of the changed streams, or parks records in one.
fn affects_assignment(
    changed: &[(StreamId, StreamName)],
    assignment: Option<&pb::Assignment>,
) -> bool {
    let is_used = |name: &StreamName| {
        assignment.is_none_or(|assignment| {
            has_stream(assignment, name.as_str())
                || assignment
                    .parking
                    .as_ref()
                    .is_some_and(|it| it.stream == name.as_str())
        })
    };
    changed.iter().any(|(_, name)| is_used(name))
}

/// Returns the subscription if it exists and the caller may attach to it.
fn find_subscription<'a>(
    state: &'a State,
    caller: &Caller,
    subscription: &str,
) -> Result<&'a Arc<stored::Subscription>, Refusal> {
    let found = state
        .subscription(subscription)
        .filter(|one| caller.can_attach(one));
    found.ok_or_else(|| {
        let refusal = caller.subscription_not_found(subscription);
        refusal.with_retry_after_ms(UNKNOWN_RETRY_AFTER_MS)
    })
}

/// Waits until the current numbers of shards are archived.
async fn archive_shards(member: &Member) -> Result<(), Refusal> {
    if member.shipper.archive_now(ARCHIVE_TIMEOUT).await {
        return Ok(());
    }
    Err(Refusal::new(
        pb::Reason::Unavailable,
        "waiting for the archive to hold the subscription's number of shards; if this persists, \
         check the Writer's object store",
    ))
}

/// Computes the pusher's assignment, and the time at which lease timers may change it. Returns `None`
/// if its number of shards must be archived first.
fn assignment(
    member: &Member,
    caller: &Caller,
    registration: &PusherRegistration,
) -> Result<Option<(pb::Assignment, Option<Instant>)>, Refusal> {
    let final_reports = registration.attached.final_reports();
    let (found, mut streams) = member.view.read(|state, _| {
        let found = find_subscription(state, caller, &registration.subscription)?;
        let streams = assigned_streams(state, caller, found, final_reports.as_deref());
        Ok::<_, Refusal>((Arc::clone(found), streams))
    })?;
    registration.attached.set_object(lag::uid(&found));
    if member.shipper.has_unarchived_shards(&found) {
        return Ok(None);
    }
    let LeaseStatus { leased, recheck_at } = match found.mode() {
        stored::DeliveryMode::Exclusive => registration.attached.leases(&found),
        stored::DeliveryMode::Unspecified | stored::DeliveryMode::Broadcast => {
            registration.attached.clear_leases();
            LeaseStatus {
                leased: vec![None; streams.len()],
                recheck_at: None,
            }
        }
    };
    let now = Instant::now();
    for (stream, grant) in streams.iter_mut().zip(leased) {
        let left = grant.map(|grant| grant.until.saturating_duration_since(now).as_millis());
        stream.leased = grant.is_some();
        stream.failovers = grant.and_then(|grant| grant.failovers);
        stream.lease_ms = left.map_or(0, |left| u32::try_from(left).unwrap_or(u32::MAX));
    }
    let assignment = pb::Assignment {
        streams,
        start_from: pb::StartFrom::from(found.start_from()).into(),
        paused: found.paused,
        archived_only: found.archived_only,
        mode: pb::DeliveryMode::from(found.mode()).into(),
        push_timeout_ms: found.push_timeout_ms,
        retry_token: found.retry_token.clone(),
        parking: found.parking.clone().map(Into::into),
        epoch: member.view.read(|state, _| state.epoch()),
    };
    Ok(Some((assignment, recheck_at)))
}

/// Returns each shard of each stream of the subscription, without their leases.
fn assigned_streams(
    state: &State,
    caller: &Caller,
    subscription: &stored::Subscription,
    final_reports: Option<&FinalReports>,
) -> Vec<pb::AssignedStream> {
    // A stream that the caller may not read is reported as nonexistent.
    let readable = |name: &String| {
        let stream = state.stream_by_name(&name.parse().ok()?)?;
        let access = caller.access(Permission::Read, stream, state);
        (access == AccessDecision::Allowed).then_some(&**stream)
    };
    let sources: Vec<_> = subscription.streams.iter().map(readable).collect();
    let parking_refusals = match &subscription.parking {
        Some(target) => parking::refusals(state, caller, &target.stream, &sources),
        None => vec![None; sources.len()],
    };
    let streams = subscription
        .streams
        .iter()
        .zip(sources)
        .zip(parking_refusals);
    let mut assigned = Vec::new();
    for ((name, stream), parking_refusal) in streams {
        // The first shard takes them.
        let mut skips = stream.map(|it| it.assigned_skips(&subscription.skips, state));
        let parking_refusal = parking_refusal.map(|it| it.to_string()).unwrap_or_default();
        for shard in subscription.shard_count().shards() {
            let last = stream
                .and_then(|it| lag::last_position(state, subscription, final_reports, it, shard));
            let parked = last.filter(|it| it.parked_in_a_row > 0).unwrap_or_default();
            assigned.push(pb::AssignedStream {
                stream: name.clone(),
                shard: shard.to_field(),
                stream_id: stream.map(|stream| stream.id.get()),
                skips: skips.take().into_iter().flatten().map(Into::into).collect(),
                parking_refusal: parking_refusal.clone(),
                parked_up_to: parked.accepted.map(Into::into),
                parked_in_a_row: parked.parked_in_a_row,
                retry_hash: parked.retry_hash,
                parked_records: last.map_or(0, |it| it.parked_records),
                ..Default::default()
            });
        }
    }
    assigned
}

/// Returns whether the report is about an assigned stream, and about one of its current shards.
fn is_assigned(assignment: &pb::Assignment, report: &pb::StreamReport) -> bool {
    let order = |shard: Option<pb::Shard>| shard.map(|it| (it.count, it.index));
    let wanted = (&report.stream, order(report.shard));
    assignment
        .streams
        .binary_search_by(|one| (&one.stream, order(one.shard)).cmp(&wanted))
        .is_ok()
}

/// Returns whether the stream is assigned. Assignments are sorted by stream name.
fn has_stream(assignment: &pb::Assignment, stream: &str) -> bool {
    assignment
        .streams
        .binary_search_by(|one| one.stream.as_str().cmp(stream))
        .is_ok()
}

fn is_broadcast(assignment: &pb::Assignment) -> bool {
    assignment.mode() == pb::DeliveryMode::Broadcast
}

/// Compares two assignments, ignoring how much of each lease remains, the failovers and the parked
/// records. For those, the next new or resent assignment is early enough.
fn is_same_assignment(one: &pb::Assignment, other: &pb::Assignment) -> bool {
    let essentials = |assignment: &pb::Assignment| {
        let mut assignment = assignment.clone();
        for stream in &mut assignment.streams {
            stream.lease_ms = stream.lease_ms.min(1);
            stream.failovers = None;
            stream.parked_up_to = None;
            stream.parked_in_a_row = 0;
            stream.retry_hash = 0;
            stream.parked_records = 0;
        }
        assignment
    };
    essentials(one) == essentials(other)
}

async fn wait_for_lease_change(leases: Option<&mut watch::Receiver<()>>) {
    // The sender exists as long as the pusher is attached.
    if let Some(leases) = leases
        && leases.changed().await.is_ok()
    {
        return;
    }
    std::future::pending::<()>().await;
}

async fn sleep_until_deadline(at: Option<Instant>) {
    match at {
        Some(at) => sleep_until(at).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_change_affects_only_assigned_pushers() {
        let stream = |name: &str| pb::AssignedStream {
            stream: name.to_owned(),
            ..Default::default()
        };
        let streams = vec![stream("a"), stream("c")];
        let parking = Some(pb::Parking {
            stream: "p".into(),
            max_in_a_row: 1,
        });
        let assignment = pb::Assignment {
            streams,
            parking,
            ..Default::default()
        };
        let concerns = |names: &[&str]| {
            let id = StreamId::new(1).unwrap();
            let changed = names
                .iter()
                .map(|name| (id, name.parse::<StreamName>().unwrap()));
            let changed: Vec<_> = changed.collect();
            affects_assignment(&changed, Some(&assignment))
        };
        assert!(!concerns(&[]) && !concerns(&["b"]) && !concerns(&["b", "d"]));
        assert!(concerns(&["c"]) && concerns(&["b", "a"]) && concerns(&["p"]));
    }
}
