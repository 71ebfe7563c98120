//! `Writer.Attach`: a pusher joins its subscription and receives its stream assignment.
//!
//! In an Exclusive subscription the Writer polls a pusher by resending its leases, which expire
//! unless the pusher responds with a report. The assignment is rebuilt only when the configuration
//! changes, or when `CheckApplied` asks for the positions.

use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, stream};
use prost::Message as _;
use pyramid_protocol::limits::NAME_BYTES_MAX;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::v1::{self as pb, Refusal, attach_request, attach_response};
use pyramid_protocol::shard::split_cursor_name;
use pyramid_protocol::{Shard, StreamId, StreamName};
use pyramid_state::State;
use sha2::{Digest as _, Sha256};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::Status;

use crate::api::limits::{MessageStream, RawRequest};
use crate::log::appender::Leadership;
use crate::member::{Member, refusals};
use crate::memory::MemoryAccount;
use crate::metrics::Call;
use crate::permissions::Caller;
use crate::subscriptions::attachments::{AttachGuard, LeaseStatus, is_exclusive};
use crate::subscriptions::{lag, parking};

/// The call is closed if the pusher sends nothing for this long. A pusher reports every 10 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(40);

/// How long a pusher should wait before it retries an unknown subscription.
const UNKNOWN_RETRY_AFTER_MS: u32 = 1_000;

/// How long an assignment waits for its number of shards to be archived before the call is refused.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// A message with at most this many streams or shards takes no turn, so that ordinary Pods do not
/// queue behind their tenant's reads in a failover.
const SMALL_MESSAGE_ENTRIES_MAX: usize = 128;

struct AttachCall {
    member: Arc<Member>,
    caller: Caller,
    account: MemoryAccount,
    requests: MessageStream<RawRequest>,
    attached: Option<AttachedPusher>,
    last_message_at: Instant,
    is_closed: bool,
}

/// A pusher whose hello message was accepted.
struct AttachedPusher {
    guard: AttachGuard,
    declared: Arc<stored::Subscription>,
    configuration: watch::Receiver<u64>,
    /// The value of `configuration` for which the last assignment was computed.
    config_version: u64,
    check_tickets: watch::Receiver<Option<pb::FlushTicket>>,
    /// The digest of the last [`base_assignment`] that was sent. A copy would cost each Pod the
    /// memory of all streams.
    sent_digest: Option<[u8; 32]>,
    /// When the leases are resent even if they have not changed.
    resend_at: Option<Instant>,
}

/// A reason to send a message to the pusher.
enum Trigger {
    Configuration,
    Leases,
}

pub(super) fn responses(
    member: Arc<Member>,
    caller: Caller,
    account: MemoryAccount,
    requests: MessageStream<RawRequest>,
    leadership: &Leadership,
) -> impl Stream<Item = Result<pb::AttachResponse, Status>> + use<> {
    let interrupted = Box::pin(member.interrupted(leadership));
    let call = AttachCall {
        member,
        caller,
        account,
        requests,
        attached: None,
        last_message_at: Instant::now(),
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
                Ok(Some(message)) => message,
                Ok(None) => return None,
                Err(refusal) => {
                    call.is_closed = true;
                    // The client may never take the refusal.
                    call.attached = None;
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
    /// Returns the next message for the pusher, or `None` once it has disconnected.
    ///
    /// This method is not cancel safe: a trigger would be lost, so the call must end.
    async fn next(&mut self) -> Result<Option<attach_response::Message>, Refusal> {
        loop {
            let idle_at = self.last_message_at + IDLE_TIMEOUT;
            // Reports are checked against the first assignment. After it, neither side has priority.
            let may_read = self
                .attached
                .as_ref()
                .is_none_or(|it| it.sent_digest.is_some());
            let request = tokio::select! {
                (pusher, trigger) = wait_for_trigger(&self.member, self.attached.as_mut()) => {
                    match pusher.respond(&self.member, &self.caller, trigger).await? {
                        Some(message) => return Ok(Some(message)),
                        None => continue,
                    }
                }
                request = timeout_at(idle_at, self.requests.message()), if may_read => request,
            };
            match request {
                Ok(Ok(Some(request))) => {
                    self.last_message_at = Instant::now();
                    let entries = request_entries(&request.message);
                    if let Some(attach_request::Message::CheckErasures(question)) =
                        request.message.message
                        && let Some(pusher) = &self.attached
                    {
                        drop(request.memory);
                        match pusher
                            .check_erasures(&self.member, &self.caller, question)
                            .await
                        {
                            Some(check) => {
                                return Ok(Some(attach_response::Message::Erasures(check)));
                            }
                            None => continue,
                        }
                    }
                    self.handle(request.message)?;
                    // The turn follows the work, so that no decoded request waits in memory.
                    drop(request.memory);
                    pass_turn_if_large(&self.member, &self.caller, entries).await;
                }
                // The pusher closed the call, so its leases can be released.
                Ok(Ok(None)) => {
                    if let Some(pusher) = self.attached.take() {
                        pusher.guard.leave();
                    }
                    return Ok(None);
                }
                // The pusher may still be pushing, so its leases must expire.
                Ok(Err(status)) => return Refusal::from_trailer(&status).map_or(Ok(None), Err),
                Err(_) => return Ok(None),
            }
        }
    }

    fn handle(&mut self, request: pb::AttachRequest) -> Result<(), Refusal> {
        match (request.message, &mut self.attached) {
            (Some(attach_request::Message::Hello(hello)), None) => self.attach(hello),
            (Some(attach_request::Message::Report(report)), Some(pusher)) => {
                Ok(pusher.guard.report(&report)?)
            }
            (Some(attach_request::Message::Hello(_)), Some(_)) => Err(refusals::bad_request(
                "the hello message may be sent only once",
            )),
            // A newer pusher may send messages that this version does not know.
            (_, Some(_)) => Ok(()),
            (_, None) => Err(refusals::bad_request("the first message must be a hello")),
        }
    }

    fn attach(&mut self, hello: pb::AttachHello) -> Result<(), Refusal> {
        if hello.subscription.is_empty() || hello.subscription.len() > NAME_BYTES_MAX {
            return Err(refusals::bad_request(format!(
                "a subscription name must be 1 to {NAME_BYTES_MAX} bytes long"
            )));
        }
        let Member {
            view, attachments, ..
        } = &*self.member;
        // Authorize first, so that the operator never sees an unauthorized pusher as attached.
        let declared = view.read(|state, _| {
            find_subscription(state, &self.caller, &hello.subscription).cloned()
        })?;
        self.account.mark_authorized();
        let guard = attachments.attach(hello, self.caller.clone(), &self.account)?;
        self.attached = Some(AttachedPusher {
            check_tickets: guard.check_tickets(),
            guard,
            declared,
            configuration: view.configuration(),
            config_version: 0,
            sent_digest: None,
            resend_at: None,
        });
        Ok(())
    }
}

fn request_entries(request: &pb::AttachRequest) -> usize {
    match &request.message {
        Some(attach_request::Message::Hello(hello)) => hello.leases.len(),
        Some(attach_request::Message::Report(report)) => report.streams.len(),
        Some(attach_request::Message::CheckErasures(_)) | None => 0,
    }
}

/// The turn is not held, because a client that takes no responses can stall the call at any await.
async fn pass_turn_if_large(member: &Member, caller: &Caller, entries: usize) {
    if entries > SMALL_MESSAGE_ENTRIES_MAX {
        member.allowances.of(caller).steps.pass_for(entries).await;
    }
}

/// Waits until an attached pusher may need a message. This function is cancel safe.
async fn wait_for_trigger<'a>(
    member: &Member,
    pusher: Option<&'a mut AttachedPusher>,
) -> (&'a mut AttachedPusher, Trigger) {
    let Some(pusher) = pusher else {
        return std::future::pending().await;
    };
    if pusher.sent_digest.is_none() {
        return (pusher, Trigger::Configuration);
    }
    let has_leases = is_exclusive(&pusher.declared);
    loop {
        // The configuration comes first, so that no lease is renewed after the loss of a permission.
        tokio::select! {
            biased;
            Ok(()) = pusher.configuration.changed() => {}
            Ok(()) = pusher.check_tickets.changed() => return (pusher, Trigger::Configuration),
            () = pusher.guard.changed(), if has_leases => return (pusher, Trigger::Leases),
            () = sleep_until_deadline(pusher.resend_at) => return (pusher, Trigger::Leases),
        }
        let version = *pusher.configuration.borrow_and_update();
        let before = std::mem::replace(&mut pusher.config_version, version);
        let changed = member.view.configured_since(before);
        if changed.is_none_or(|changed| affects_assignment(&changed, &pusher.declared)) {
            return (pusher, Trigger::Configuration);
        }
    }
}

impl AttachedPusher {
    /// Returns the message for a trigger, or `None` if the pusher is up to date.
    async fn respond(
        &mut self,
        member: &Member,
        caller: &Caller,
        trigger: Trigger,
    ) -> Result<Option<attach_response::Message>, Refusal> {
        if matches!(trigger, Trigger::Configuration) {
            let mut assignment = self.reconfigure(member, caller).await?;
            let digest: [u8; 32] = Sha256::digest(assignment.encode_to_vec()).into();
            if self.sent_digest.replace(digest) != Some(digest) {
                assignment.streams =
                    merge_shards(assignment.streams, self.own_shards(member, caller));
                return Ok(Some(attach_response::Message::Assignment(assignment)));
            }
            // Frequent changes of other subscriptions must not delay a renewal.
            if self.resend_at.is_none_or(|at| Instant::now() < at) {
                return Ok(None);
            }
        }
        let streams = self.own_shards(member, caller);
        Ok(Some(attach_response::Message::Leases(pb::Leases {
            streams,
        })))
    }

    /// Returns `None` if another replica may lead, and may thus have acknowledged a later erasure.
    async fn check_erasures(
        &self,
        member: &Member,
        caller: &Caller,
        question: u64,
    ) -> Option<pb::ErasureCheck> {
        Box::pin(member.ensure_leader()).await.ok()?;
        pass_turn_if_large(member, caller, self.declared.streams.len()).await;
        let version = |state: &State| erasure_version(state, caller, &self.declared);
        Some(pb::ErasureCheck {
            question,
            erasure_version: member.view.read(|state, _| version(state)),
        })
    }

    /// Reads the subscription again, and returns its [`base_assignment`].
    async fn reconfigure(
        &mut self,
        member: &Member,
        caller: &Caller,
    ) -> Result<pb::Assignment, Refusal> {
        loop {
            // The turn comes first, so that permissions and leases are current when they are sent.
            pass_turn_if_large(member, caller, self.assignment_entries(member)).await;
            self.config_version = *self.configuration.borrow_and_update();
            // The ticket is read first, so that its assignment shows every earlier replay.
            let check_ticket = *self.check_tickets.borrow_and_update();
            let (declared, index, assignment) = member.view.read(|state, _| {
                let found = find_subscription(state, caller, &self.declared.name)?;
                let assignment = base_assignment(state, caller, found, check_ticket);
                Ok::<_, Refusal>((Arc::clone(found), state.next_index(), assignment))
            })?;
            self.guard.set_object(lag::uid(&declared));
            if !member.shipper.shard_count_awaits_archive(&declared) {
                self.guard.declare(&declared, index)?;
                self.declared = declared;
                return Ok(assignment);
            }
            drop(assignment);
            Box::pin(archive_shards(member)).await?;
        }
    }

    /// Estimates the number of entries in the pusher's next assignment.
    fn assignment_entries(&self, member: &Member) -> usize {
        let leases = self.guard.lease_count();
        let name = &self.declared.name;
        member.view.read(|state, _| match state.subscription(name) {
            Some(declared) if is_exclusive(declared) => declared.streams.len().max(leases),
            Some(declared) => declared.cursor_count(),
            None => 0,
        })
    }

    /// Returns the shards that the pusher delivers, in order, as entries of [`pb::Leases`].
    fn own_shards(&mut self, member: &Member, caller: &Caller) -> Vec<pb::AssignedStream> {
        let declared = &*self.declared;
        let LeaseStatus { held, poll_after } = if is_exclusive(declared) {
            self.guard.renew()
        } else {
            LeaseStatus::default()
        };
        self.resend_at = poll_after.map(|it| Instant::now() + it);
        let final_reports = self.guard.final_reports();
        let mut shards: Vec<_> = member.view.read(|state, _| {
            let entry = |(name, shard): (&str, Shard)| {
                let last = readable_stream(state, caller, name).and_then(|stream| {
                    lag::last_position(state, declared, final_reports.as_deref(), stream, shard)
                });
                shard_entry(name, shard, last)
            };
            if !is_exclusive(declared) {
                return declared.cursors().map(entry).collect();
            }
            let now = Instant::now();
            let leased = held.iter().filter_map(|(cursor, grant)| {
                let left_ms = grant.until.saturating_duration_since(now).as_millis();
                Some(pb::AssignedStream {
                    leased: true,
                    lease_ms: u32::try_from(left_ms).unwrap_or(u32::MAX),
                    failovers: grant.failovers,
                    ..entry(split_cursor_name(cursor)?)
                })
            });
            // The lease table may follow an older or a newer declaration.
            leased
                .filter(|it| declared.cursor_index(&it.stream, it.shard).is_some())
                .collect()
        });
        shards.sort_by(|one, other| one.order().cmp(&other.order()));
        shards
    }
}

/// Returns whether the subscription contains any of the changed streams, or parks records in one.
fn affects_assignment(
    changed: &[(StreamId, StreamName)],
    subscription: &stored::Subscription,
) -> bool {
    let target = subscription.parking.as_ref().map(|it| it.stream.as_str());
    let mut names = changed.iter().map(|(_, name)| name.as_str());
    names.any(|name| subscription.stream_index(name).is_some() || target == Some(name))
}

/// Returns the subscription if it exists and the caller may attach to it.
pub(super) fn find_subscription<'a>(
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

/// A stream that the caller may not read is reported as nonexistent.
fn readable_stream<'a>(
    state: &'a State,
    caller: &Caller,
    name: &str,
) -> Option<&'a pyramid_state::Stream> {
    let stream = state.stream_by_name(&name.parse().ok()?)?;
    caller.can_read(stream).then_some(&**stream)
}

/// Returns a number that changes with each erasure in a stream that the caller is delivering.
fn erasure_version(state: &State, caller: &Caller, declared: &stored::Subscription) -> u64 {
    let names = declared.streams.iter();
    names
        .filter_map(|name| readable_stream(state, caller, name)?.erasures.as_ref())
        .map(|erasures| erasures.newest_id())
        .fold(0, u64::wrapping_add)
}

/// Returns the part of an assignment that does not depend on leases or reports. It lists the first
/// shard of each stream.
fn base_assignment(
    state: &State,
    caller: &Caller,
    declared: &stored::Subscription,
    check_ticket: Option<pb::FlushTicket>,
) -> pb::Assignment {
    let readable = |name: &String| readable_stream(state, caller, name);
    let sources: Vec<_> = declared.streams.iter().map(readable).collect();
    let parking_refusals = match &declared.parking {
        Some(target) => parking::refusals(state, caller, &target.stream, &sources),
        None => vec![None; sources.len()],
    };
    let first_shard = declared.shard_count().shards().next();
    let streams = declared.streams.iter().zip(sources).zip(parking_refusals);
    let streams = streams.map(|((name, stream), parking_refusal)| {
        let skips = stream.map(|it| it.assigned_skips(&declared.skips, state));
        pb::AssignedStream {
            stream: name.clone(),
            shard: first_shard.and_then(Shard::to_field),
            stream_id: stream.map(|stream| stream.id.get()),
            skips: skips.into_iter().flatten().map(Into::into).collect(),
            start: stream
                .and_then(|it| state.start_of(declared, it))
                .map(Into::into),
            is_parking_stream: stream
                .is_some_and(|it| parking::is_parking_stream(state, caller, &declared.name, it)),
            parking_refusal: parking_refusal.map(|it| it.to_string()).unwrap_or_default(),
            ..Default::default()
        }
    });
    let replays = declared.streams.iter().filter(|_| declared.at_least_once);
    let replays = replays.map(|stream| state.replay_index(&declared.name, stream));
    pb::Assignment {
        streams: streams.collect(),
        start_from: pb::StartFrom::from(declared.start_from()).into(),
        paused: declared.paused,
        archived_only: declared.archived_only,
        at_least_once: declared.at_least_once,
        replay_index: replays.max().unwrap_or(0),
        mode: pb::DeliveryMode::from(declared.mode()).into(),
        push_timeout_ms: declared.push_timeout_ms,
        retry_token: declared.retry_token.clone(),
        parking: declared.parking.clone().map(Into::into),
        epoch: state.epoch(),
        erasure_version: erasure_version(state, caller, declared),
        check_ticket,
    }
}

/// Returns the entry of a shard, with the counts of parked records from its `last` position.
fn shard_entry(
    stream: &str,
    shard: Shard,
    last: Option<stored::RememberedPosition>,
) -> pb::AssignedStream {
    let parked = last.filter(|it| it.parked_in_a_row > 0).unwrap_or_default();
    pb::AssignedStream {
        stream: stream.to_owned(),
        shard: shard.to_field(),
        parked_up_to: parked.accepted.map(Into::into),
        parked_in_a_row: parked.parked_in_a_row,
        retry_hash: parked.retry_hash,
        parked_records: last.map_or(0, |it| it.parked_records),
        // A position in an earlier stream of this name does not count.
        has_had_position: last
            .is_some_and(|it| it.accepted.is_some_and(|at| at.stream_id == it.stream_id)),
        ..Default::default()
    }
}

/// Adds a pusher's own shards to the streams of a [`base_assignment`]. Both lists must be sorted.
fn merge_shards(
    streams: Vec<pb::AssignedStream>,
    shards: Vec<pb::AssignedStream>,
) -> Vec<pb::AssignedStream> {
    let mut shards = shards.into_iter().peekable();
    let mut merged = Vec::new();
    for mut first in streams {
        if let Some(own) = shards.next_if(|it| it.order() == first.order()) {
            first.set_lease(own);
        }
        merged.push(first.clone());
        while let Some(own) = shards.next_if(|it| it.stream == first.stream) {
            merged.push(first.sibling(own));
        }
    }
    merged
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
        let streams = vec!["a".into(), "c".into()];
        let parking = Some(stored::Parking {
            stream: "p".into(),
            ..Default::default()
        });
        let subscription = stored::Subscription {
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
            affects_assignment(&changed, &subscription)
        };
        assert!(!concerns(&[]) && !concerns(&["b"]) && !concerns(&["b", "d"]));
        assert!(concerns(&["c"]) && concerns(&["b", "a"]) && concerns(&["p"]));
    }
}
