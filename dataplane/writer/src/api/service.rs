//! The `Writer` service, which producers, pushers and the CLI call, and its append sessions.
//!
//! Methods other than `Append` delegate to the sibling modules. Streaming calls observe shutdown
//! themselves, so that each can send its own final message.

use std::collections::hash_map::{Entry, HashMap, RandomState};
use std::collections::{HashSet, VecDeque};
use std::hash::BuildHasher as _;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, Empty};
use futures::{Stream, StreamExt};
use pyramid_protocol::limits::{APPEND_BYTES_MAX, WATCH_STREAMS_MAX};
use pyramid_protocol::pb::v1::writer_server::Writer;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{Offset, Records, StreamId, StreamName};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use crate::api::limits::{Messages, Received, respond};
use crate::api::streams::{self, deleted, present};
use crate::api::{attach, read};
use crate::log::appender::{Answer, Append, Failure, SessionStream};
use crate::member::rights::{Caller, Right};
use crate::member::{Member, Phase, refusals};
use crate::memory::{Account, HeldMemory, Share};
use crate::metrics::Call;
use crate::state::entry::{Expectation, Producer};
use crate::state::{Outcome, Refused, State, Stream as StoredStream};

/// The memory that a `Watch` call needs per stream: several copies of the name and the last
/// position sent.
const WATCHED_STREAM_BYTES: usize = 1 << 10;

/// A placeholder for a response stream, which bypasses tonic. See [`limits`](super::limits).
type SentByPort<T> = Empty<Result<T, Status>>;

/// The implementation of the `Writer` service. It returns a retryable refusal until the replica is
/// a cluster member.
pub struct WriterService {
    phase: watch::Receiver<Phase>,
}

impl WriterService {
    /// Creates the service.
    #[must_use]
    pub fn new(phase: watch::Receiver<Phase>) -> Self {
        Self { phase }
    }

    fn member(&self) -> Result<Arc<Member>, Refusal> {
        match &*self.phase.borrow() {
            Phase::Serving(member) => Ok(Arc::clone(member)),
            Phase::Starting(_) => Err(starting()),
            Phase::Empty => Err(Refusal::new(
                Reason::Unavailable,
                "this replica holds no data yet; it waits to be founded (Admin.Bootstrap)",
            )),
        }
    }
}

pub(crate) fn starting() -> Refusal {
    Refusal::new(Reason::Unavailable, "this replica starts; retry")
}

#[tonic::async_trait]
impl Writer for WriterService {
    type AppendStream = SentByPort<pb::AppendResponse>;
    type ReadStream = SentByPort<pb::ReadResponse>;
    type WatchStream = SentByPort<pb::WatchResponse>;
    type AttachStream = SentByPort<pb::AttachResponse>;

    async fn append(
        &self,
        mut request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let (member, caller) = (self.member()?, Caller::of(&request)?);
        let (account, requests) = (Account::of(&request)?, Messages::of(&mut request)?);
        let open = member.metrics.open_calls.hold(Call::Append);
        Ok(respond(answers(member, caller, account, requests), open))
    }

    async fn read(
        &self,
        request: Request<pb::ReadRequest>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        let (member, caller) = (self.member()?, Caller::of(&request)?);
        let account = Account::of(&request)?;
        let open = member.metrics.open_calls.hold(Call::Read);
        Ok(respond(read::items(member, caller, account, request.into_inner()), open))
    }

    async fn watch(
        &self,
        request: Request<pb::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (member, caller) = (self.member()?, Caller::of(&request)?);
        let shutdown = member.shutdown.clone().cancelled_owned();
        // Requests with more streams are refused by `responses`.
        let streams = request.get_ref().streams.len().min(WATCH_STREAMS_MAX);
        let account = Account::of(&request)?;
        let held = account.hold(Share::Reads, streams * WATCHED_STREAM_BYTES);
        let held = held.map_err(Refusal::from)?;
        let open = member.metrics.open_calls.hold(Call::Watch);
        let answers = super::watch::answers(member, caller, account, request.get_ref())?;
        Ok(respond(answers.take_until(shutdown), (open, held)))
    }

    async fn attach(
        &self,
        mut request: Request<Streaming<pb::AttachRequest>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let (member, caller) = (self.member()?, Caller::of(&request)?);
        let (account, requests) = (Account::of(&request)?, Messages::of(&mut request)?);
        let open = member.metrics.open_calls.hold(Call::Attach);
        Ok(respond(attach::answers(member, caller, account, requests), open))
    }

    async fn get_stream(
        &self,
        request: Request<pb::GetStreamRequest>,
    ) -> Result<Response<pb::StreamInfo>, Status> {
        let caller = Caller::of(&request)?;
        let info = streams::get(&*self.member()?, &caller, request.into_inner()).await?;
        Ok(Response::new(info))
    }

    async fn list_streams(
        &self,
        request: Request<pb::ListStreamsRequest>,
    ) -> Result<Response<pb::ListStreamsResponse>, Status> {
        let caller = Caller::of(&request)?;
        let streams = streams::list(&*self.member()?, &caller, request.get_ref()).await?;
        Ok(Response::new(streams))
    }

    async fn init_producer(
        &self,
        request: Request<pb::InitProducerRequest>,
    ) -> Result<Response<pb::InitProducerResponse>, Status> {
        let caller = Caller::of(&request)?;
        let producer =
            streams::init_producer(&*self.member()?, &caller, request.into_inner()).await?;
        Ok(Response::new(producer))
    }

    async fn trim(
        &self,
        request: Request<pb::TrimRequest>,
    ) -> Result<Response<pb::TrimResponse>, Status> {
        let caller = Caller::of(&request)?;
        let trimmed = streams::trim(&*self.member()?, &caller, request.into_inner()).await?;
        Ok(Response::new(trimmed))
    }

    async fn seal(
        &self,
        request: Request<pb::SealRequest>,
    ) -> Result<Response<pb::SealResponse>, Status> {
        let caller = Caller::of(&request)?;
        let sealed = streams::seal(&*self.member()?, &caller, request.into_inner()).await?;
        Ok(Response::new(sealed))
    }
}


/// The maximum bytes in flight per session. A single larger append is accepted on its own.
const SESSION_BYTES_MAX: usize = 16 << 20;

/// The maximum number of appends in flight per session.
const SESSION_APPENDS_MAX: usize = 4096;

/// The maximum bytes that a session may hold back, equal to the size of the largest append.
const SESSION_HELD_BYTES_MAX: usize = APPEND_BYTES_MAX;

/// The maximum number of streams that one session may append to.
const SESSION_STREAMS_MAX: usize = 10_000;

/// A session is closed after refusals for this many streams. The session remembers each of them,
/// and an unauthorized client could invent any number of names.
const SESSION_REFUSED_STREAMS_MAX: usize = 256;

struct Session {
    member: Arc<Member>,
    caller: Caller,
    account: Account,
    /// Signals configuration changes, which may revoke the append permission.
    configuration: watch::Receiver<u64>,
    /// The last value seen in `configuration`.
    configured: u64,
    requests: Messages<Received>,
    /// Whether the session has stopped reading requests.
    requests_end: bool,
    /// The status to return after the last response.
    failed: Option<Status>,
    /// The responses in request order, with `None` for appends that are still in flight.
    answers: VecDeque<Option<pb::AppendResponse>>,
    /// The number of responses returned so far, which is also the request number of the first
    /// element of `responses`.
    returned: usize,
    /// The appends that were passed to the appender, in that order.
    queued: VecDeque<Queued>,
    unanswered_bytes: usize,
    held_bytes: usize,
    streams: HashMap<String, StreamState>,
    /// The hashed names of streams for which an append was refused before it reached the appender.
    broken: HashSet<u64>,
    hasher: RandomState,
}

/// The state that a session keeps for each stream that it has appended to.
struct StreamState {
    stream_id: StreamId,
    revision: u32,
    /// The configuration version at which the append permission was last checked.
    checked: u64,
    shared: SessionStream,
    unanswered: usize,
    /// Whether the last append could be refused while the next one succeeds. This is the case for a
    /// conditional append, for a producer's first append, and after a gap in the sequence.
    is_uncertain: bool,
    /// The producer id and epoch of the last append.
    producer: Option<(u64, u32)>,
    /// The sequence number that follows the last append.
    next_sequence: Option<u64>,
    /// The appends that are held back until earlier ones complete, oldest first.
    held: VecDeque<Incoming>,
}

/// An append that has not been passed to the appender yet.
struct Incoming {
    /// The zero-based number of the request within the session.
    number: usize,
    arrived: Instant,
    request: pb::AppendRequest,
    /// Accounts for the append while it is held back. Once it is queued, admission does that.
    memory: Option<HeldMemory>,
}

/// An append that was passed to the appender.
struct Queued {
    number: usize,
    arrived: Instant,
    stream: String,
    has_producer: bool,
    bytes: usize,
    answer: oneshot::Receiver<Answer>,
}

fn answers(
    member: Arc<Member>,
    caller: Caller,
    account: Account,
    requests: Messages<Received>,
) -> impl Stream<Item = Result<pb::AppendResponse, Status>> {
    let mut configuration = member.view.configuration();
    let configured = *configuration.borrow_and_update();
    let session = Session {
        member,
        caller,
        account,
        configuration,
        configured,
        requests,
        requests_end: false,
        failed: None,
        answers: VecDeque::new(),
        returned: 0,
        queued: VecDeque::new(),
        unanswered_bytes: 0,
        held_bytes: 0,
        streams: HashMap::new(),
        broken: HashSet::new(),
        hasher: RandomState::new(),
    };
    stream::unfold(session, |mut session| async move {
        let answer = session.next_answer().await?;
        Some((answer, session))
    })
}

impl Session {
    /// Returns the next response, or `None` once all requests have been read and completed.
    async fn next_answer(&mut self) -> Option<Result<pb::AppendResponse, Status>> {
        loop {
            if let Some(answer) = self.answers.pop_front_if(|answer| answer.is_some()).flatten() {
                self.returned += 1;
                return Some(Ok(answer));
            }
            let reads = !self.requests_end
                && self.answers.len() < SESSION_APPENDS_MAX
                && self.unanswered_bytes < SESSION_BYTES_MAX
                && self.held_bytes < SESSION_HELD_BYTES_MAX;
            if self.answers.is_empty() && !reads {
                return self.failed.take().map(Err);
            }
            let shutdown = self.member.shutdown.clone();
            tokio::select! {
                biased;
                answer = first_answer(&mut self.queued) => self.answered(answer),
                // The appender completes in-flight appends and refuses the rest.
                () = shutdown.cancelled(), if reads => self.end(refusals::stops()),
                request = self.requests.message(), if reads => match request {
                    Ok(Some((request, memory))) => self.take(request, memory),
                    Ok(None) => self.requests_end = true,
                    Err(status) => self.end_at(status),
                }
            }
        }
    }

    /// Closes the session with `refusal` after the outstanding responses.
    fn end(&mut self, refusal: Refusal) {
        self.requests_end = true;
        self.failed = Some(refusal.into());
    }

    /// Closes the session because a request could not be read: it was too large, it timed out,
    /// request memory is exhausted, or the connection was lost.
    fn end_at(&mut self, status: Status) {
        let Some(refusal) = Refusal::from_trailer(&status) else {
            self.requests_end = true;
            self.failed = Some(status);
            return;
        };
        let refusal = if refusal.reason() == Reason::Invalid {
            let text = refusal.message;
            refusals::invalid(format!(
                "{text}; an append has at most {APPEND_BYTES_MAX} bytes of records"
            ))
        } else {
            refusal
        };
        self.member.metrics.refused(Call::Append, &refusal);
        self.answers.push_back(Some(refusals::append_response(Err(refusal))));
        let text = "the session ended at an append that could not be read; send later ones in a new session";
        self.end(Refusal::new(Reason::SessionBroken, text));
    }

    /// Completes the oldest queued append, and submits the appends that were waiting for it.
    fn answered(&mut self, answer: Answer) {
        let Some(queued) = self.queued.pop_front() else { return };
        let Queued { number, arrived, stream, has_producer, bytes, answer: _ } = queued;
        if let Some(state) = self.streams.get_mut(&stream) {
            state.answered(&answer);
        }
        let epoch = self.member.view.read(|state, _| state.epoch());
        let answer = match answer {
            Ok(Outcome::Refused(Refused::NoStream)) => {
                Err(gone(&self.member, &self.caller, &stream))
            }
            Ok(outcome) => refusals::appended(outcome, epoch),
            Err(failure) => Err(refusals::failure(failure).for_append(has_producer)),
        };
        self.member.metrics.answered(&answer, bytes, arrived.elapsed());
        self.set_answer(number, bytes, answer);
        while let Some(held) = self.streams.get_mut(&stream).and_then(StreamState::next_held) {
            self.held_bytes -= held.request.records.len();
            self.admit(held);
        }
    }

    /// Submits an append, or holds it back until earlier appends to its stream complete.
    fn take(&mut self, request: pb::AppendRequest, memory: Option<HeldMemory>) {
        let (number, bytes) = (self.returned + self.answers.len(), request.records.len());
        self.answers.push_back(None);
        self.unanswered_bytes += bytes;
        let mut incoming = Incoming { number, arrived: Instant::now(), request, memory };
        match self.streams.get_mut(&incoming.request.stream) {
            Some(state) if !state.held.is_empty() || state.must_wait(&incoming.request) => {
                let memory = || self.account.keep(Share::Calls, bytes);
                incoming.memory.get_or_insert_with(memory);
                self.held_bytes += bytes;
                state.held.push_back(incoming);
            }
            Some(_) | None => self.admit(incoming),
        }
    }

    /// Queues an append. If it is refused, all later appends to its stream are refused as well.
    fn admit(&mut self, incoming: Incoming) {
        let Incoming { number, arrived, request, memory: _ } = incoming;
        let stream = request.stream.clone();
        let (has_producer, bytes) = (request.producer.is_some(), request.records.len());
        match self.enqueue(request) {
            Ok(answer) => {
                let queued = Queued { number, arrived, stream, has_producer, bytes, answer };
                self.queued.push_back(queued);
            }
            Err(refusal) => {
                self.member.metrics.refused(Call::Append, &refusal);
                self.broken.insert(self.hasher.hash_one(&stream));
                self.set_answer(number, bytes, Err(refusal));
                if self.broken.len() == SESSION_REFUSED_STREAMS_MAX && !self.requests_end {
                    let text = format!(
                        "the session ended after appends to {SESSION_REFUSED_STREAMS_MAX} streams were \
                         refused; send later ones in a new session"
                    );
                    self.end(Refusal::new(Reason::SessionBroken, text));
                }
            }
        }
    }

    fn set_answer(&mut self, number: usize, bytes: usize, answer: Result<pb::Appended, Refusal>) {
        self.unanswered_bytes -= bytes;
        if let Some(place) = self.answers.get_mut(number - self.returned) {
            *place = Some(refusals::append_response(answer));
        }
    }

    fn enqueue(
        &mut self,
        request: pb::AppendRequest,
    ) -> Result<oneshot::Receiver<Answer>, Refusal> {
        let pb::AppendRequest {
            stream,
            stream_id,
            records,
            expected_next_offset,
            epoch,
            producer,
            records_crc32c,
        } = request;
        if self.broken.contains(&self.hasher.hash_one(&stream)) {
            return Err(refusals::failure(Failure::SessionBroken));
        }
        if self.configuration.has_changed().unwrap_or(false) {
            self.configured = *self.configuration.borrow_and_update();
        }
        let (member, caller, configured) = (&*self.member, &self.caller, self.configured);
        if !self.streams.contains_key(&stream) && self.streams.len() >= SESSION_STREAMS_MAX {
            return Err(refusals::invalid(format!(
                "a session appends to at most {SESSION_STREAMS_MAX} streams; begin another"
            )));
        }
        let state = match self.streams.entry(stream.clone()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(first) => {
                let state = StreamState::resolve(member, caller, configured, &stream)?;
                self.account.confirm_rights();
                first.insert(state)
            }
        };
        if state.checked != configured {
            member.view.read(|view, _| check_right(view, caller, &stream, state.stream_id))?;
            state.checked = configured;
        }
        if state.shared.is_broken() {
            return Err(refusals::failure(Failure::SessionBroken));
        }
        if stream_id.is_some_and(|id| id != state.stream_id.get()) {
            return Err(refusals::recreated(&stream, state.stream_id.get()));
        }
        let records = checked(records, records_crc32c)?;
        let expectation =
            expected_next_offset.map(|offset| expectation(epoch, offset)).transpose()?;
        let stamped = producer.map(stamped).transpose()?;
        member.view.read(|view, _| {
            let stored = present(view, caller, &stream, state.stream_id)?;
            check_open(stored, caller, producer.map(|producer| producer.id))
        })?;
        let usage = member.usage();
        if usage.refuses_appends() {
            return Err(refusals::wal_full(usage));
        }
        let permit = member
            .admission
            .admit(state.stream_id, records.bytes().len(), usage.admitted_permille())
            .map_err(refusals::exhausted)?;

        let (answer, answered) = oneshot::channel();
        let record_count = records.count();
        let append = Append {
            stream_id: state.stream_id,
            stream_revision: state.revision,
            expectation,
            producer: stamped,
            records,
            session: state.shared.clone(),
            permit,
            answer,
        };
        member.appender.append(append).map_err(refusals::queue_full)?;
        state.queued(expectation.is_some(), producer, record_count);
        Ok(answered)
    }
}

impl StreamState {
    /// Resolves the stream name once per session. All appends carry the resulting id and revision.
    fn resolve(
        member: &Member,
        caller: &Caller,
        configured: u64,
        name: &str,
    ) -> Result<Self, Refusal> {
        let stream: StreamName =
            name.parse().map_err(|error| refusals::invalid(format!("stream: {error}")))?;
        if member.appender.log_time_ms().is_none() {
            return Err(refusals::failure(Failure::NotLeader));
        }
        let (stream_id, revision) = member.view.read(|state, _| -> Result<_, Refusal> {
            let stream = state.stream_by_name(&stream).ok_or_else(|| caller.no_stream(name))?;
            caller.check(Right::Append, stream, state)?;
            Ok((stream.id, stream.revision))
        })?;
        Ok(Self::new(stream_id, revision, configured))
    }

    fn new(stream_id: StreamId, revision: u32, configured: u64) -> Self {
        Self {
            stream_id,
            revision,
            checked: configured,
            shared: SessionStream::default(),
            unanswered: 0,
            is_uncertain: false,
            producer: None,
            next_sequence: None,
            held: VecDeque::new(),
        }
    }

    /// Returns whether an append must be held back. An uncertain append holds back later ones, and
    /// a change of producer waits for all earlier appends. Everything else is pipelined.
    fn must_wait(&self, request: &pb::AppendRequest) -> bool {
        self.unanswered > 0 && (self.is_uncertain || self.producer != producer_of(request))
    }

    /// Removes and returns the oldest held-back append if it may proceed.
    fn next_held(&mut self) -> Option<Incoming> {
        if self.must_wait(&self.held.front()?.request) {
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
    fn queued(&mut self, expects: bool, producer: Option<pb::Producer>, record_count: u32) {
        let continues = producer.is_none_or(|producer| {
            self.producer == Some((producer.id, producer.epoch))
                && self.next_sequence == Some(producer.sequence)
        });
        self.unanswered += 1;
        self.is_uncertain = expects || !continues;
        self.producer = producer.map(|producer| (producer.id, producer.epoch));
        self.next_sequence =
            producer.and_then(|producer| producer.sequence.checked_add(record_count.into()));
    }

    fn answered(&mut self, answer: &Answer) {
        self.unanswered -= 1;
        // The producer may have batched its records differently the first time, so the next append
        // can be refused even though its sequence continues this one.
        if matches!(answer, Ok(Outcome::Duplicate(_))) {
            self.next_sequence = None;
        }
    }
}

/// Validates the encoded records. This is the only place on the append path that parses them.
fn checked(records: Bytes, records_crc32c: Option<u32>) -> Result<Records, Refusal> {
    let records = Records::check(records).map_err(|error| refusals::invalid(error.to_string()))?;
    if records_crc32c.is_some_and(|crc32c| crc32c != records.crc32c()) {
        return Err(refusals::invalid(
            "the records do not match records_crc32c; they were damaged on their way, send them again",
        ));
    }
    Ok(records)
}

fn expectation(epoch: u32, offset: u64) -> Result<Expectation, Refusal> {
    Expectation::new(epoch, Offset::new(offset))
        .ok_or_else(|| refusals::invalid("expected_next_offset is out of range"))
}

fn stamped(producer: pb::Producer) -> Result<Producer, Refusal> {
    let pb::Producer { id, epoch, sequence } = producer;
    Producer::new(id, epoch, sequence)
        .ok_or_else(|| refusals::invalid("a producer's id is 1 to 2^53 - 1"))
}

fn producer_of(request: &pb::AppendRequest) -> Option<(u64, u32)> {
    request.producer.map(|producer| (producer.id, producer.epoch))
}

/// Refuses appends to a closed stream, and appends that use another caller's producer.
///
/// Appends with a producer pass even if the stream is closed, because only the state machine can
/// recognize a retry of an earlier write.
fn check_open(
    stream: &StoredStream,
    caller: &Caller,
    producer_id: Option<u64>,
) -> Result<(), Refusal> {
    let Some(producer_id) = producer_id else {
        return if stream.closed { Err(refusals::closed()) } else { Ok(()) };
    };
    match stream.producers.by_id(producer_id) {
        Some(producer) if !caller.owns(&producer.identity) => {
            Err(refusals::refusal(Refused::UnknownProducer))
        }
        Some(_) | None => Ok(()),
    }
}

fn check_right(state: &State, caller: &Caller, name: &str, id: StreamId) -> Result<(), Refusal> {
    caller.check(Right::Append, present(state, caller, name, id)?, state)
}

fn gone(member: &Member, caller: &Caller, name: &str) -> Refusal {
    member.view.read(|state, _| deleted(state, caller, name))
}

/// Waits for the result of the oldest queued append. Never completes if the queue is empty.
///
/// # Cancel safety
///
/// No result is lost if the future is dropped.
async fn first_answer(queued: &mut VecDeque<Queued>) -> Answer {
    match queued.front_mut() {
        // The appender drops a reply channel only when the process is exiting.
        Some(Queued { answer, .. }) => answer.await.unwrap_or(Err(Failure::Unknown)),
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appends_wait_for_the_first_of_a_producer_and_not_for_those_that_continue_it() {
        let mut state = StreamState::new(StreamId::new(1).unwrap(), 1, 0);
        let of = |epoch, sequence| Some(pb::Producer { id: 7, epoch, sequence });
        for (expects, producer, is_uncertain) in [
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
            state.queued(expects, producer, 2);
            assert_eq!(state.is_uncertain, is_uncertain, "{expects} {producer:?}");
        }
        state.queued(false, of(1, 0), 2);
        state.answered(&Ok(Outcome::Duplicate(None)));
        state.queued(false, of(1, 2), 2);
        assert!(state.is_uncertain, "the append after a duplicate");
        assert_eq!(state.unanswered, 12);
    }
}
