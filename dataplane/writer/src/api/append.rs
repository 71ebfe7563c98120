//! The `Append` call: a [`Session`] checks each append, queues it for the log, and returns the
//! responses in request order.
//!
//! Admission never waits: it grants a [`Permit`] or refuses. For the places where an append does wait,
//! see `docs/decisions/0002-backpressure-for-appends.md`.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture};
use pyramid_protocol::limits::APPEND_BYTES_MAX;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{Position, Records, StreamId};
use pyramid_state::entry::{Append, Expectation, Producer};
use pyramid_state::{AppendOutcome, AppendRefusal, State, is_ended};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use crate::api::audit::ConnectionAudit;
use crate::api::condition::parse_condition;
use crate::api::cursors::{self, AppendCursor};
use crate::api::limits::{DecodedRequest, MessageStream, RawRequest};
use crate::api::streams::{deleted_refusal, existing_stream, parse_name};
use crate::log::admission::{APPEND_OVERHEAD_BYTES, Permit};
use crate::log::appender::{AppendResult, AppenderFailure, Leadership, SessionStream};
use crate::member::allowance::Allowance;
use crate::member::{Member, refusals};
use crate::memory::{MemoryAccount, MemoryReservation};
use crate::metrics::Call;
use crate::permissions::{AccessDecision, Caller, Permission};
use crate::pool::Pool;
use crate::turns::INLINE_BYTES_MAX;

/// The memory that a session needs for each stream, and for each request that is not admitted.
const ITEM_BYTES: usize = 512;

/// The number of such items that the reservation of the call covers.
const PREPAID_ITEMS: usize = 4;

/// The maximum number of appends in flight per session.
const SESSION_APPENDS_MAX: usize = 4096;

/// The maximum bytes that a session may hold back, equal to the size of the largest append.
const SESSION_HELD_BYTES_MAX: usize = APPEND_BYTES_MAX;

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
/// [`StreamState::is_uncertain`]), later appends to the stream are held back until it completes.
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
    /// The responses in request order, with `None` for appends that are still in flight.
    responses: VecDeque<Option<pb::AppendResponse>>,
    /// The number of responses returned so far, which is also the request number of the first
    /// element of `responses`.
    returned_count: usize,
    /// The appends that were passed to the appender, in that order.
    queued: VecDeque<(RequestSlot, QueuedAppend)>,
    in_flight_bytes: usize,
    held_bytes: usize,
    /// The work on the serving thread since the last turn, in plain bytes.
    inline_bytes: usize,
    /// The reservation for the items beyond [`PREPAID_ITEMS`].
    item_memory: MemoryReservation,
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
    stream_id: StreamId,
    revision: u32,
    /// The configuration version at which the append permission was last checked.
    checked_version: u64,
    shared: SessionStream,
    in_flight: usize,
    /// Whether the last append could be refused while the next one succeeds. This is the case for a
    /// condition or a cursor, for a producer's first append, and after a gap in the sequence.
    is_uncertain: bool,
    /// The producer id and instance of the last append.
    producer: Option<(u64, u32)>,
    /// The sequence number that follows the last append.
    next_sequence: Option<u64>,
    /// The appends that are held back until earlier ones complete, oldest first.
    held: VecDeque<IncomingAppend>,
}

/// What a session keeps of a request until it has a response.
struct RequestSlot {
    /// The zero-based number of the request within the session.
    number: usize,
    arrived_at: Instant,
    bytes: usize,
    /// The reservation of the request, unless a [`Permit`] covers it.
    memory: Option<MemoryReservation>,
}

/// An append that has not been passed to the appender yet.
struct IncomingAppend {
    slot: RequestSlot,
    request: pb::AppendRequest,
    /// Whether the precheck has discarded all of the request but its stream.
    is_replaced: bool,
}

/// An append that was passed to the appender, or a check of a cursor.
struct QueuedAppend {
    stream: String,
    stream_id: StreamId,
    has_producer: bool,
    cursor: Option<AppendCursor>,
    /// Only the oldest one is polled, so a check sees the effects of all earlier appends.
    result: BoxFuture<'static, AppendResult>,
}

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
            item_memory: account.track(Pool::Calls, 0),
            member,
            caller,
            account,
            audit,
            requests,
            is_closing: false,
            final_status: None,
            responses: VecDeque::new(),
            returned_count: 0,
            queued: VecDeque::new(),
            in_flight_bytes: 0,
            held_bytes: 0,
            inline_bytes: 0,
            streams: HashMap::new(),
            broken_streams: HashSet::new(),
            hasher: RandomState::new(),
        }
    }

    /// Returns the next response, or `None` once all requests have been read and completed.
    pub(super) async fn next_response(&mut self) -> Option<Result<pb::AppendResponse, Status>> {
        loop {
            if let Some(result) = self
                .responses
                .pop_front_if(|result| result.is_some())
                .flatten()
            {
                self.returned_count += 1;
                // A deposed leader must not refuse an append permanently because of its old State.
                if is_refused_by_state(&result)
                    && self.member.consensus.is_replicated()
                    && let Err(refusal) = self.member.confirm(&self.leadership).await
                {
                    return Some(Ok(refusals::append_response(Err(refusal))));
                }
                return Some(Ok(result));
            }
            if self.responses.is_empty() {
                self.release_memory();
            }
            let can_read = self.can_read();
            if self.responses.is_empty() && !can_read {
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
                    Ok(Some(request)) => {
                        if let Some(incoming) = self.receive(request) {
                            self.hold_or_submit(incoming).await;
                        }
                    }
                    Ok(None) => self.is_closing = true,
                    Err(status) => self.close_on_read_error(status),
                }
            }
        }
    }

    /// Returns whether the session may take another request.
    fn can_read(&self) -> bool {
        let charged_bytes = self.in_flight_bytes + self.queued.len() * APPEND_OVERHEAD_BYTES;
        !self.is_closing
            && self.responses.len() < SESSION_APPENDS_MAX
            && self.held_bytes < SESSION_HELD_BYTES_MAX
            && charged_bytes < self.allowance.window_bytes()
    }

    /// Gives a request its place among the responses. Closes the session if it lacks the memory.
    fn receive(&mut self, request: DecodedRequest<pb::AppendRequest>) -> Option<IncomingAppend> {
        let items = self.streams.len() + self.responses.len() - self.queued.len() + 1;
        let item_bytes = items.saturating_sub(PREPAID_ITEMS) * ITEM_BYTES;
        if let Err(exhausted) = self.item_memory.grow(item_bytes) {
            self.close_on_read_error(Refusal::from(exhausted).into());
            return None;
        }
        let incoming = IncomingAppend {
            slot: RequestSlot {
                number: self.returned_count + self.responses.len(),
                arrived_at: Instant::now(),
                bytes: request.message.payload_len(),
                memory: request.memory,
            },
            request: request.message,
            is_replaced: request.is_replaced,
        };
        self.in_flight_bytes += incoming.slot.bytes;
        self.responses.push_back(None);
        Some(incoming)
    }

    /// Frees what earlier requests have needed, once all of them are answered.
    fn release_memory(&mut self) {
        let items = self.streams.len().saturating_sub(PREPAID_ITEMS);
        self.item_memory.shrink(items * ITEM_BYTES);
        self.responses.shrink_to(PREPAID_ITEMS);
        self.queued.shrink_to(PREPAID_ITEMS);
    }

    /// Frees the memory of a session that has named streams, and may append to none of them.
    fn close_if_unauthorized(&mut self) {
        let is_unused = self.streams.is_empty() && self.broken_streams.is_empty();
        let is_authorized = self.member.view.read(|state, _| {
            let mut streams = self
                .streams
                .values()
                .filter_map(|it| state.stream(it.stream_id));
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
        self.responses
            .push_back(Some(refusals::append_response(Err(refusal))));
        let text = "the session was closed because an append could not be read; send later \
                    appends in a new session";
        self.close(Refusal::new(Reason::SessionBroken, text));
    }

    /// Completes the oldest queued append, and submits the appends that were waiting for it.
    async fn complete(&mut self, result: AppendResult) {
        let Some((slot, queued)) = self.queued.pop_front() else {
            return;
        };
        let stream = &queued.stream;
        if let Some(state) = self.streams.get_mut(stream) {
            state.complete(&result);
        }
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
            let record_bytes = slot.bytes - cursor.map_or(0, |it| it.len_bytes);
            metrics.record_append(&result, record_bytes, slot.arrived_at.elapsed());
        } else if let Err(refusal) = &result {
            metrics.refused(Call::Append, refusal);
        }
        if let Err(refusal) = &result {
            self.audit.append_refused(stream, refusal.reason(), false);
        }
        self.set_response(&slot, result);
        while let Some(state) = self.streams.get_mut(stream)
            && let Some(held) = state.next_held()
        {
            self.held_bytes -= held.slot.bytes;
            self.hold_or_submit(held).await;
        }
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

    fn set_response(&mut self, slot: &RequestSlot, result: Result<pb::Appended, Refusal>) {
        self.in_flight_bytes -= slot.bytes;
        if let Some(response) = self.responses.get_mut(slot.number - self.returned_count) {
            *response = Some(refusals::append_response(result));
        }
    }

    /// Submits an append, or holds it back until earlier appends to its stream complete.
    async fn hold_or_submit(&mut self, mut incoming: IncomingAppend) {
        let bytes = incoming.slot.bytes;
        // Small appends add up, and a tenant can have thousands of sessions.
        if incoming.request.records_len() <= INLINE_BYTES_MAX {
            self.inline_bytes += bytes + REQUEST_WORK_BYTES;
            if self.inline_bytes > INLINE_BYTES_MAX {
                self.inline_bytes = 0;
                self.allowance.appends.pass_for(1).await;
            }
        }
        if let Some(state) = self.streams.get_mut(&incoming.request.stream)
            && state.must_wait(&incoming)
        {
            let track = || self.account.track(Pool::Calls, bytes);
            incoming.slot.memory.get_or_insert_with(track);
            state.held.push_back(incoming);
            self.held_bytes += bytes;
            return;
        }
        match self.submit(&mut incoming).await {
            Ok(queued) => self.queued.push_back((incoming.slot, queued)),
            Err(refusal) => self.refuse(&incoming, refusal),
        }
    }

    /// Authorizes, admits and queues an append. The request is unchanged on error.
    async fn submit(&mut self, incoming: &mut IncomingAppend) -> Result<QueuedAppend, Refusal> {
        let member = &*self.member;
        let caller = &self.caller;
        let version = *self.permission_check.configuration.borrow();
        let request = &incoming.request;
        let memory = &mut incoming.slot.memory;
        let stream = request.stream.as_str();
        let is_full = self.streams.len() >= SESSION_STREAMS_MAX;
        let state = match self.streams.get_mut(stream) {
            Some(_) | None if self.broken_streams.contains(&self.hasher.hash_one(stream)) => {
                return Err(refusals::appender_refusal(AppenderFailure::SessionBroken));
            }
            Some(state) => state,
            None if is_full => return Err(too_many_streams()),
            None => {
                let state = StreamState::resolve(member, caller, version, stream)?;
                self.account.mark_authorized();
                self.audit.append_allowed(stream, state.stream_id.get());
                self.streams.entry(stream.to_owned()).or_insert(state)
            }
        };
        state.check(member, caller, version, request)?;
        if incoming.is_replaced {
            let text = "the append was discarded because it arrived before its stream or its \
                        permission; send it again in a new session";
            return Err(Refusal::new(Reason::Dropped, text));
        }
        let stream_id = state.stream_id;
        let cursor = AppendCursor::parse(request, caller, &self.account)?;
        let expectation = parse_expectation(request, stream_id)?;
        let producer = request.producer.map(parse_producer).transpose()?;
        member
            .view
            .read(|view, _| check_writable(view, caller, request, stream_id))?;
        let check = cursor.as_ref().filter(|it| it.is_check());
        let (result, record_count) = if let Some(check) = check {
            validate_records(request)?;
            *memory = None;
            let check = check.check(&self.member, &self.leadership, &state.shared, stream_id);
            (check, 0)
        } else {
            let append = Append {
                stream_id,
                stream_revision: state.revision,
                expectation,
                producer,
                records: None,
                cursor: cursor.as_ref().map(|it| Arc::clone(&it.update)),
            };
            // A tiny frame can take milliseconds to validate, so its plain size is charged first.
            let plain_bytes = request.records_len() + append.plain_len();
            let usage = member.usage();
            if usage.refuses_appends() {
                return Err(member.wal_full(usage));
            }
            let permit = self.allowance.admit(plain_bytes, usage)?;
            if !permit.exceeds_share {
                *memory = None;
            } else if !request.compressed_records.is_empty() {
                // The reservation of the request covers only its frame.
                drop(memory.take());
                *memory = Some(self.account.reserve(Pool::Calls, incoming.slot.bytes)?);
            }
            let session = state.shared.clone();
            if request.records_len() <= INLINE_BYTES_MAX {
                enqueue(member, caller, request, append, session, permit)?
            } else {
                // The job also queues the append, so a client that stalls this call holds no permit.
                let member = Arc::clone(&self.member);
                let caller = caller.clone();
                let request = request.clone();
                let job = move || enqueue(&member, &caller, &request, append, session, permit);
                self.allowance.appends.run(job).await?
            }
        };
        state.record_queued(is_conditional(request), request.producer, record_count);
        Ok(QueuedAppend {
            stream: mem::take(&mut incoming.request.stream),
            stream_id,
            has_producer: producer.is_some(),
            cursor,
            result,
        })
    }

    /// Refuses an append that has not reached the appender, and all later ones to its stream.
    fn refuse(&mut self, incoming: &IncomingAppend, refusal: Refusal) {
        self.member.metrics.refused(Call::Append, &refusal);
        self.audit
            .append_refused(&incoming.request.stream, refusal.reason(), true);
        self.permission_check.schedule();
        self.broken_streams
            .insert(self.hasher.hash_one(incoming.request.stream.as_str()));
        self.set_response(&incoming.slot, Err(refusal));
        if self.broken_streams.len() == SESSION_REFUSED_STREAMS_MAX && !self.is_closing {
            let text = format!(
                "the session was closed after appends to {SESSION_REFUSED_STREAMS_MAX} streams \
                 were refused; send later appends in a new session"
            );
            self.close(Refusal::new(Reason::SessionBroken, text));
        }
    }
}

impl StreamState {
    /// Resolves the stream name once per session. All appends carry the resulting id and revision.
    fn resolve(
        member: &Member,
        caller: &Caller,
        config_version: u64,
        name: &str,
    ) -> Result<Self, Refusal> {
        let stream = parse_name(name)?;
        if member.appender.log_time_ms().is_none() {
            return Err(member.refusal(AppenderFailure::NotLeader));
        }
        member.view.read(|state, _| {
            let stream = state
                .stream_by_name(&stream)
                .ok_or_else(|| caller.stream_not_found(name))?;
            caller.check(Permission::Append, stream)?;
            Ok(Self::new(stream.id, stream.revision, config_version))
        })
    }

    fn new(stream_id: StreamId, revision: u32, config_version: u64) -> Self {
        Self {
            stream_id,
            revision,
            checked_version: config_version,
            shared: SessionStream::default(),
            in_flight: 0,
            is_uncertain: false,
            producer: None,
            next_sequence: None,
            held: VecDeque::new(),
        }
    }

    /// Checks that the session may still append to the stream that `request` refers to.
    fn check(
        &mut self,
        member: &Member,
        caller: &Caller,
        config_version: u64,
        request: &pb::AppendRequest,
    ) -> Result<(), Refusal> {
        if self.checked_version != config_version {
            member.view.read(|view, _| {
                let stored = existing_stream(view, caller, &request.stream, self.stream_id)?;
                caller.check(Permission::Append, stored)
            })?;
            self.checked_version = config_version;
        }
        if self.shared.is_broken() {
            return Err(refusals::appender_refusal(AppenderFailure::SessionBroken));
        }
        let stream_id = self.stream_id.get();
        if request.stream_id.is_some_and(|id| id != stream_id) {
            return Err(refusals::stream_recreated(&request.stream, stream_id));
        }
        Ok(())
    }

    /// Returns whether an append must be held back. An uncertain or held-back append holds back
    /// later ones, and a change of producer waits for all earlier appends. Everything else is
    /// pipelined.
    fn must_wait(&self, incoming: &IncomingAppend) -> bool {
        let producer = incoming.request.producer.map(|it| (it.id, it.instance));
        let oldest = self.held.front();
        oldest.is_some_and(|it| it.slot.number < incoming.slot.number)
            || (self.in_flight > 0 && (self.is_uncertain || self.producer != producer))
    }

    /// Removes and returns the oldest held-back append if it may proceed.
    fn next_held(&mut self) -> Option<IncomingAppend> {
        if self.must_wait(self.held.front()?) {
            return None;
        }
        let next = self.held.pop_front();
        if self.held.is_empty() {
            // Release the queue's allocation, which would otherwise stay until the session closes.
            self.held = VecDeque::new();
        }
        next
    }

    /// Records that an append was queued.
    fn record_queued(
        &mut self,
        is_conditional: bool,
        producer: Option<pb::Producer>,
        record_count: u32,
    ) {
        let continues = producer.is_none_or(|producer| {
            self.producer == Some((producer.id, producer.instance))
                && self.next_sequence == Some(producer.sequence)
        });
        self.in_flight += 1;
        self.is_uncertain = is_conditional || !continues;
        self.producer = producer.map(|producer| (producer.id, producer.instance));
        self.next_sequence =
            producer.and_then(|producer| producer.sequence.checked_add(record_count.into()));
    }

    fn complete(&mut self, result: &AppendResult) {
        self.in_flight -= 1;
        // The producer may have batched its records differently the first time, so the next append
        // can be refused even though its sequence continues this one.
        if matches!(result, Ok(AppendOutcome::Duplicate(_))) {
            self.next_sequence = None;
        }
    }
}

fn too_many_streams() -> Refusal {
    refusals::bad_request(format!(
        "a session may append to at most {SESSION_STREAMS_MAX} streams; start another session"
    ))
}

/// Adds the records of `request` to an admitted append, and passes it to the appender. Returns its
/// result and its number of records.
fn enqueue(
    member: &Member,
    caller: &Caller,
    request: &pb::AppendRequest,
    mut append: Append,
    session: SessionStream,
    mut permit: Permit,
) -> Result<(BoxFuture<'static, AppendResult>, u32), Refusal> {
    append.records = validate_records(request)?;
    let records = append.records.as_ref();
    let record_count = records.map_or(0, Records::count);
    let condition = parse_condition(member, caller, append.stream_id, request, records)?;
    if let Some(records) = records {
        permit.discount_compression(&records.to_stored());
    }
    if let Some(update) = &append.cursor {
        cursors::reserve_metadata(member, append.stream_id, update, &mut permit)?;
    }
    let result = member.appender.append(append, condition, session, permit);
    Ok((result, record_count))
}

/// Validates the encoded records. This is the only place on the append path that decompresses and
/// parses them. Only an append with a cursor may have none.
fn validate_records(request: &pb::AppendRequest) -> Result<Option<Records>, Refusal> {
    let records_crc32c = request.records_crc32c;
    // The checksum of no bytes is 0.
    if request.cursor.is_some() && !request.has_records() && records_crc32c.unwrap_or(0) == 0 {
        return Ok(None);
    }
    let records = request
        .check_records()
        .map_err(|error| refusals::bad_request(error.to_string()))?;
    if records_crc32c.is_some_and(|crc32c| crc32c != records.crc32c()) {
        return Err(refusals::bad_request(
            "the records do not match records_crc32c and were damaged in transit; send them again",
        ));
    }
    Ok(Some(records))
}

fn parse_expectation(
    request: &pb::AppendRequest,
    stream_id: StreamId,
) -> Result<Option<Expectation>, Refusal> {
    let Some(expected) = request.expected_next else {
        return Ok(None);
    };
    let expected = Position::try_from(expected)
        .map_err(|error| refusals::bad_request(format!("expected_next has an {error}")))?;
    if expected.stream_id != stream_id {
        return Err(refusals::stream_recreated(&request.stream, stream_id.get()));
    }
    Expectation::new(expected.epoch, expected.offset)
        .map(Some)
        .ok_or_else(|| refusals::bad_request("the offset of expected_next is out of range"))
}

fn parse_producer(producer: pb::Producer) -> Result<Producer, Refusal> {
    Producer::new(producer.id, producer.instance, producer.sequence)
        .ok_or_else(|| refusals::bad_request("the producer id must be between 1 and 2^53 - 1"))
}

/// Returns whether the append can be refused while the next one of its session succeeds.
fn is_conditional(request: &pb::AppendRequest) -> bool {
    request.expected_next.is_some() || request.unchanged_since.is_some() || request.cursor.is_some()
}

/// Refuses an append that the applied State already rules out.
fn check_writable(
    view: &State,
    caller: &Caller,
    request: &pb::AppendRequest,
    stream_id: StreamId,
) -> Result<(), Refusal> {
    let stored = existing_stream(view, caller, &request.stream, stream_id)?;
    if view.drained_index().is_some() {
        return Err(refusals::refusal(AppendRefusal::Drained));
    }
    // An append with a producer passes even if the stream is closed, because only State can recognize
    // a retry. State also refuses an ended producer, even if the caller now has another trust domain.
    let current = request.producer.filter(|it| !is_ended(it.id, view.epoch()));
    let producer = current.and_then(|it| stored.producers.by_id(it.id));
    if producer.is_some_and(|it| !caller.owns(&it.identity)) {
        return Err(refusals::refusal(AppendRefusal::UnknownProducer));
    }
    if stored.closed && request.producer.is_none() {
        return Err(refusals::stream_closed());
    }
    Ok(())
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

#[cfg(test)]
mod tests {
    use pyramid_protocol::Offset;
    use pyramid_state::AppendPosition;

    use super::*;

    #[test]
    fn only_consecutive_unconditional_appends_are_pipelined() {
        let mut state = StreamState::new(StreamId::new(1).unwrap(), 1, 0);
        let of = |instance, sequence| {
            Some(pb::Producer {
                id: 7,
                instance,
                sequence,
            })
        };
        for (is_conditional, producer, is_uncertain) in [
            (false, None, false),
            (true, None, true),
            (false, None, false),
            (false, of(1, 10), true),
            (false, of(1, 12), false),
            (false, of(1, 14), false),
            (true, of(1, 16), true),
            (false, of(1, 18), false),
            (false, of(1, 19), true),
            (false, of(2, 21), true),
            (false, None, false),
        ] {
            state.record_queued(is_conditional, producer, 2);
            assert_eq!(
                state.is_uncertain, is_uncertain,
                "{is_conditional} {producer:?}"
            );
        }
        state.record_queued(false, of(1, 0), 2);
        state.complete(&Ok(AppendOutcome::Duplicate(AppendPosition {
            first: Offset::new(0),
            next: Offset::new(2),
            epoch: 0,
            time_ms: 0,
        })));
        state.record_queued(false, of(1, 2), 2);
        assert!(
            state.is_uncertain,
            "the append after a duplicate must be uncertain"
        );
        assert_eq!(state.in_flight, 12);
    }
}
