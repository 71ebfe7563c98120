//! The `Append` call: a [`Session`] checks each append, queues it for the log, and returns the
//! responses in request order.
//!
//! A request gets its place in the [`window`], waits in the [`pipeline`] of its stream if it must, is
//! parsed and checked in [`request`], and is then admitted. The [`validator`] checks the records of a
//! large one. Admission never waits. For the places where an append does, see
//! `docs/decisions/0002-backpressure-for-appends.md`.

mod pipeline;
mod request;
mod validator;
mod window;

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, OptionFuture};
use pyramid_protocol::StreamId;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_state::{AppendOutcome, AppendRefusal};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use self::pipeline::Pipeline;
use self::request::{CheckedAppend, IncomingAppend, Target, validate_records};
use self::validator::Validator;
use self::window::{PREPAID_ITEMS, Reservation, Window};
use crate::api::audit::ConnectionAudit;
use crate::api::cursors::{self, AppendCursor};
use crate::api::limits::{DecodedRequest, MessageStream, RawRequest};
use crate::api::streams::deleted_refusal;
use crate::log::admission::Permit;
use crate::log::appender::{AppendResult, AppenderFailure, Leadership};
use crate::member::allowance::Allowance;
use crate::member::{Member, refusals};
use crate::memory::MemoryAccount;
use crate::metrics::Call;
use crate::permissions::{AccessDecision, Caller, Permission};
use crate::turns::INLINE_BYTES_MAX;

/// The maximum number of streams that one session may append to.
const SESSION_STREAMS_MAX: usize = 10_000;

/// A session is closed after refusals for this many streams. The session remembers each of them,
/// and an unauthorized client could invent any number of names.
const SESSION_REFUSED_STREAMS_MAX: usize = 256;

/// A session that may append to none of its streams is closed this long after a refusal or a change
/// of permissions. Until then, its appends learn the reason.
const UNAUTHORIZED_TIMEOUT: Duration = Duration::from_secs(5);

/// Handling a request counts as validating this many bytes of records.
const REQUEST_WORK_BYTES: usize = 256;

/// One `Append` call. It reads requests and yields responses in request order, without a task of
/// its own. It stops reading while its [window](crate::log::admission::Admission::window_bytes) is
/// full, and HTTP/2 flow control then blocks the producer.
///
/// After a refusal, no later append of the session is written to the same stream. Appends are only
/// pipelined if the refusal of one implies the refusal of its successors. Otherwise (see
/// [`Pipeline`]), later appends to the stream are held back until it completes.
/// Appends to other streams overtake them, and only their responses wait.
///
/// However a session is closed, it first responds to all requests that it has read. If the Writer
/// closes it, the final status is a refusal, and any further requests were not written.
pub(super) struct Session {
    member: Arc<Member>,
    caller: Caller,
    allowance: Arc<Allowance>,
    account: MemoryAccount,
    audit: ConnectionAudit,
    leadership: Leadership,
    /// Completes when the session must close. It is not polled once `is_closing` is set.
    interrupted: BoxFuture<'static, Refusal>,
    permission_check: PermissionCheck,
    requests: MessageStream<RawRequest>,
    /// Whether the session has stopped reading requests.
    is_closing: bool,
    /// The status to return after the last response.
    final_status: Option<Status>,
    window: Window,
    /// The appends that were passed to the validator or the appender, in that order.
    queued: VecDeque<(Reservation, QueuedAppend)>,
    /// It exists from the first large append until all requests are answered.
    validator: Option<Validator>,
    /// The work on the serving thread since the last turn, in plain bytes.
    inline_bytes: usize,
    streams: HashMap<String, StreamState>,
    /// The name hashes of the streams for which an append was refused before it reached the
    /// appender.
    broken_streams: HashSet<u64>,
    hasher: RandomState,
}

/// Decides when to check whether a session still has any permission, even if it sends nothing.
struct PermissionCheck {
    /// The version of the configuration. A change may revoke the append permission.
    configuration: watch::Receiver<u64>,
    due_at: Option<Instant>,
}

impl PermissionCheck {
    fn schedule(&mut self) -> Instant {
        *self
            .due_at
            .get_or_insert_with(|| Instant::now() + UNAUTHORIZED_TIMEOUT)
    }

    /// Waits until a check is due. This method is cancel safe.
    async fn due(&mut self) {
        if self.due_at.is_none() && self.configuration.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
        sleep_until(self.schedule()).await;
        self.due_at = None;
    }
}

/// The state that a session keeps for each stream that it has appended to.
struct StreamState {
    target: Target,
    pipeline: Pipeline,
}

/// An append that was passed to the validator or the appender, or a check of a cursor.
struct QueuedAppend {
    stream: String,
    stream_id: StreamId,
    has_producer: bool,
    cursor: Option<AppendCursor>,
    /// Only the oldest one is polled, so a check sees the effects of all earlier appends.
    result: BoxFuture<'static, QueuedResult>,
}

/// The result from the appender, or the refusal of an append that has not reached it.
type QueuedResult = Result<AppendResult, Refusal>;

impl Session {
    pub(super) fn new(
        member: Arc<Member>,
        caller: Caller,
        account: MemoryAccount,
        audit: ConnectionAudit,
        requests: MessageStream<RawRequest>,
        leadership: Leadership,
    ) -> Self {
        Self {
            interrupted: Box::pin(member.interrupted(&leadership)),
            leadership,
            allowance: member.allowances.of(&caller),
            permission_check: PermissionCheck {
                configuration: member.view.configuration(),
                due_at: None,
            },
            window: Window::new(&account),
            member,
            caller,
            account,
            audit,
            requests,
            is_closing: false,
            final_status: None,
            queued: VecDeque::new(),
            validator: None,
            inline_bytes: 0,
            streams: HashMap::new(),
            broken_streams: HashSet::new(),
            hasher: RandomState::new(),
        }
    }

    /// Returns the next response, or `None` once all requests have been read and completed.
    pub(super) async fn next_response(&mut self) -> Option<Result<pb::AppendResponse, Status>> {
        loop {
            if let Some(result) = self.window.pop_response() {
                // A deposed leader must not refuse an append permanently because of its old State.
                if is_refused_by_state(&result)
                    && self.member.consensus.is_replicated()
                    && let Err(refusal) = self.member.confirm(&self.leadership).await
                {
                    return Some(Ok(refusals::append_response(Err(refusal))));
                }
                return Some(Ok(result));
            }
            if self.window.is_empty() {
                self.window.shrink(self.streams.len());
                self.queued.shrink_to(PREPAID_ITEMS);
                self.validator = None;
            }
            let can_read =
                !self.is_closing && self.window.has_room(self.queued.len(), &self.allowance);
            if self.window.is_empty() && !can_read {
                return self.final_status.take().map(Err);
            }
            let may_be_revoked = can_read && self.queued.is_empty() && self.caller != Caller::Local;
            let oldest = self.queued.front_mut().map(|(_, it)| &mut it.result);
            tokio::select! {
                biased;
                Some(result) = OptionFuture::from(oldest) => self.complete(result).await,
                // The appender completes in-flight appends and refuses the rest.
                refusal = &mut self.interrupted, if can_read => self.close(refusal),
                () = self.permission_check.due(), if may_be_revoked => self.close_if_unauthorized(),
                read = self.requests.message(), if can_read => match read {
                    Ok(Some(request)) => self.receive(request).await,
                    Ok(None) => self.is_closing = true,
                    Err(status) => self.close_on_read_error(status),
                }
            }
        }
    }

    /// Gives a request its place among the responses, and submits it. Closes the session if it lacks
    /// the memory.
    async fn receive(&mut self, decoded: DecodedRequest<pb::AppendRequest>) {
        let mut request = decoded.message;
        let bytes = request.payload_len();
        let streams = self.streams.len();
        let queued = self.queued.len();
        let reservation = match self.window.reserve(bytes, decoded.memory, streams, queued) {
            Ok(reservation) => reservation,
            Err(exhausted) => return self.close_on_read_error(Refusal::from(exhausted).into()),
        };
        let incoming = IncomingAppend {
            reservation,
            stream: mem::take(&mut request.stream),
            request,
            is_replaced: decoded.is_replaced,
        };
        self.hold_or_submit(incoming).await;
    }

    /// Frees the memory of a session that has named streams, and may append to none of them.
    fn close_if_unauthorized(&mut self) {
        let is_unused = self.streams.is_empty() && self.broken_streams.is_empty();
        let is_authorized = self.member.view.read(|state, _| {
            let mut streams = self
                .streams
                .values()
                .filter_map(|it| state.stream(it.target.stream_id));
            streams.any(|stream| {
                self.caller.access(Permission::Append, stream) == AccessDecision::Allowed
            })
        });
        if !is_unused && !is_authorized {
            let text = "the session was closed because it may append to none of its streams; send \
                        later appends in a new session";
            self.close(Refusal::new(Reason::SessionBroken, text));
        }
    }

    /// Closes the session with `status` after the outstanding responses.
    fn close(&mut self, status: impl Into<Status>) {
        self.is_closing = true;
        self.final_status = Some(status.into());
    }

    /// Closes the session because a request could not be read: it was too large or malformed, it
    /// timed out, request memory is exhausted, or the connection was lost.
    fn close_on_read_error(&mut self, status: Status) {
        let Some(refusal) = Refusal::from_trailer(&status) else {
            return self.close(status);
        };
        self.member.metrics.refused(Call::Append, &refusal);
        self.window.refuse_unread(refusal);
        let text = "the session was closed because an append could not be read; send later \
                    appends in a new session";
        self.close(Refusal::new(Reason::SessionBroken, text));
    }

    /// Completes the oldest queued append, and submits the appends that were waiting for it.
    async fn complete(&mut self, result: QueuedResult) {
        let Some((reservation, queued)) = self.queued.pop_front() else {
            return;
        };
        let stream = &queued.stream;
        if let Some(state) = self.streams.get_mut(stream) {
            let is_duplicate = matches!(result, Ok(Ok(AppendOutcome::Duplicate(_))));
            state.pipeline.complete(is_duplicate);
        }
        match result {
            Ok(result) => self.respond(reservation, &queued, result),
            Err(refusal) => self.refuse(reservation, stream, refusal),
        }
        while let Some(state) = self.streams.get_mut(stream)
            && let Some(held) = state.pipeline.next_held()
        {
            self.hold_or_submit(held).await;
        }
    }

    /// Responds to an append that has reached the appender.
    fn respond(&mut self, reservation: Reservation, queued: &QueuedAppend, result: AppendResult) {
        let stream = &queued.stream;
        let cursor = queued.cursor.as_ref();
        let conflicting = cursor.filter(|_| cursors::is_conflict(&result));
        let result = match result {
            Ok(outcome) => self.member.view.read(|state, _| {
                if matches!(outcome, AppendOutcome::Refused(AppendRefusal::NoStream)) {
                    return Err(deleted_refusal(state, &self.caller, stream));
                }
                match conflicting.and_then(|it| it.explain(state, queued.stream_id)) {
                    Some(conflict) => Err(conflict),
                    None => refusals::append_result(outcome, queued.stream_id),
                }
            }),
            Err(failure) => Err(self.refusal(failure).for_append(queued.has_producer)),
        };
        let metrics = &self.member.metrics;
        if !cursor.is_some_and(AppendCursor::is_check) {
            let record_bytes = reservation.bytes() - cursor.map_or(0, |it| it.len_bytes);
            metrics.record_append(&result, record_bytes, reservation.arrived_at.elapsed());
        } else if let Err(refusal) = &result {
            metrics.refused(Call::Append, refusal);
        }
        if let Err(refusal) = &result {
            self.audit.append_refused(stream, refusal.reason(), false);
        }
        self.window.respond(reservation, result);
    }

    /// Returns the refusal for a failure. The log may have been full only for this tenant.
    fn refusal(&self, failure: AppenderFailure) -> Refusal {
        if failure == AppenderFailure::LogFull
            && let Err(exhausted) = self.allowance.charge_wal(0, self.member.usage())
        {
            return exhausted.into();
        }
        self.member.refusal(failure)
    }

    /// Submits an append, or holds it back until earlier appends to its stream complete.
    async fn hold_or_submit(&mut self, mut incoming: IncomingAppend) {
        // Small appends add up, and a tenant can have thousands of sessions.
        if incoming.request.records_len() <= INLINE_BYTES_MAX {
            self.inline_bytes += incoming.reservation.bytes() + REQUEST_WORK_BYTES;
            if self.inline_bytes > INLINE_BYTES_MAX {
                self.inline_bytes = 0;
                self.allowance.appends.pass_for(1).await;
            }
        }
        if let Some(state) = self.streams.get_mut(&incoming.stream)
            && state.pipeline.must_wait(&incoming)
        {
            self.window.hold(&mut incoming.reservation, &self.account);
            return state.pipeline.hold(incoming);
        }
        match self.submit(&mut incoming).await {
            Ok(queued) => self.queued.push_back((incoming.reservation, queued)),
            Err(refusal) => self.refuse(incoming.reservation, &incoming.stream, refusal),
        }
    }

    /// Checks, admits and queues an append. After an error, `incoming` still has its stream.
    async fn submit(&mut self, incoming: &mut IncomingAppend) -> Result<QueuedAppend, Refusal> {
        let is_large = incoming.request.records_len() > INLINE_BYTES_MAX;
        if !is_large && let Some(validator) = &self.validator {
            // A small append must not overtake those that are being validated.
            validator.finished().await;
        }
        let member = &*self.member;
        let caller = &self.caller;
        let version = *self.permission_check.configuration.borrow();
        let stream = incoming.stream.as_str();
        let is_full = self.streams.len() >= SESSION_STREAMS_MAX;
        let StreamState { target, pipeline } = match self.streams.get_mut(stream) {
            Some(_) | None if self.broken_streams.contains(&self.hasher.hash_one(stream)) => {
                return Err(refusals::appender_refusal(AppenderFailure::SessionBroken));
            }
            Some(state) => state,
            None if is_full => return Err(too_many_streams()),
            None => {
                let target = Target::resolve(member, caller, version, stream)?;
                self.account.mark_authorized();
                self.audit.append_allowed(stream, target.stream_id.get());
                let pipeline = Pipeline::default();
                let entry = self.streams.entry(stream.to_owned());
                entry.or_insert(StreamState { target, pipeline })
            }
        };
        let cursor = AppendCursor::parse(&incoming.request, caller, &self.account)?;
        let append = target.check(member, caller, version, incoming, cursor.as_ref())?;
        let stream_id = target.stream_id;
        let producer = append.request.producer;
        let is_conditional = append.is_conditional();
        let reservation = &mut incoming.reservation;
        let (result, record_count) = if let Some(check) = cursor.as_ref().filter(|it| it.is_check())
        {
            validate_records(&append.request)?;
            reservation.release_request();
            let check = check.check(&self.member, &self.leadership, &target.shared, stream_id);
            (check.map(Ok).boxed(), 0)
        } else {
            let usage = member.usage();
            if usage.refuses_appends() {
                return Err(member.wal_full(usage));
            }
            let permit = self.allowance.admit(append.plain_len(), usage)?;
            let is_compressed = !append.request.compressed_records.is_empty();
            reservation.transfer_to(&permit, is_compressed, &self.account)?;
            if is_large {
                let start = || Validator::start(self.allowance.appends.clone());
                let validator = self.validator.get_or_insert_with(start);
                enqueue_large(validator, Arc::clone(&self.member), append, permit).await?
            } else {
                let (result, record_count) = append.enqueue(member, permit)?;
                (result.map(Ok).boxed(), record_count)
            }
        };
        pipeline.record_queued(is_conditional, producer, record_count);
        Ok(QueuedAppend {
            stream: mem::take(&mut incoming.stream),
            stream_id,
            has_producer: producer.is_some(),
            cursor,
            result,
        })
    }

    /// Refuses an append that has not reached the appender, and all later ones to its stream.
    fn refuse(&mut self, reservation: Reservation, stream: &str, refusal: Refusal) {
        self.member.metrics.refused(Call::Append, &refusal);
        self.audit.append_refused(stream, refusal.reason(), true);
        self.permission_check.schedule();
        self.broken_streams.insert(self.hasher.hash_one(stream));
        self.window.respond(reservation, Err(refusal));
        if self.broken_streams.len() == SESSION_REFUSED_STREAMS_MAX && !self.is_closing {
            let text = format!(
                "the session was closed after appends to {SESSION_REFUSED_STREAMS_MAX} streams \
                 were refused; send later appends in a new session"
            );
            self.close(Refusal::new(Reason::SessionBroken, text));
        }
    }
}

/// Works like [`CheckedAppend::enqueue`] through the validator. It waits for the number of records only
/// if the append has a producer, whose next sequence number depends on it, and otherwise returns 0.
async fn enqueue_large(
    validator: &Validator,
    member: Arc<Member>,
    append: CheckedAppend,
    permit: Permit,
) -> Result<(BoxFuture<'static, QueuedResult>, u32), Refusal> {
    let has_producer = append.request.producer.is_some();
    // The job also queues the append, so a client that stalls its call holds no permit.
    let job = validator.run(append.plain_len(), move || append.enqueue(&member, permit));
    let enqueued = job.map(|it| it.unwrap_or_else(|| Err(refusals::shutting_down())));
    if has_producer {
        let (result, record_count) = enqueued.await?;
        return Ok((result.map(Ok).boxed(), record_count));
    }
    let result = async move { Ok(enqueued.await?.0.await) };
    Ok((result.boxed(), 0))
}

fn too_many_streams() -> Refusal {
    refusals::bad_request(format!(
        "a session may append to at most {SESSION_STREAMS_MAX} streams; start another session"
    ))
}

/// Returns whether the response is a refusal that the session may have derived from State, without
/// a log entry.
fn is_refused_by_state(response: &pb::AppendResponse) -> bool {
    use Reason::{
        AheadOfStream, Closed, Denied, EpochChanged, EpochUnknown, KeyChanged, NotFound,
        StreamRecreated, UnknownProducer,
    };
    let Some(pb::append_response::Result::Refused(refusal)) = &response.result else {
        return false;
    };
    matches!(
        refusal.reason(),
        NotFound | Denied | Closed | StreamRecreated | UnknownProducer
    ) || matches!(
        refusal.reason(),
        KeyChanged | AheadOfStream | EpochChanged | EpochUnknown
    )
}
