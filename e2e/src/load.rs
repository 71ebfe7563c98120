//! The load generator. Appenders keep appending through crashes until they are stopped, and record
//! every attempt in the history.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use pyramid_protocol::Records;
use pyramid_protocol::limits::COMPRESSED_APPEND_BYTES_MIN;
use pyramid_protocol::pb::v1::append_response::Result as AppendResult;
use pyramid_protocol::pb::v1::local_client::LocalClient;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{
    self as pb, AppendRequest, AppendResponse, Effect, GetStreamRequest, InitProducerRequest,
    Reason, Refusal,
};
use pyramid_runtime::net::{Connect, channel};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::history::{HistoryRecorder, Invocation, OperationResult, Producer, numbered_record};

/// The time after which an appender abandons a connection that does not respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The initial delay between two sessions. It doubles while sessions keep failing quickly.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The maximum delay between sessions. h2 remembers 50 refused calls for one second of real time
/// and handles further ones differently, so shorter delays would make simulations depend on the
/// speed of the machine.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);

/// One in this many appends gets a header that makes it large enough to be compressed.
const PADDED_ONE_IN: u64 = 13;

/// The size limits of generated appends.
#[derive(Clone, Debug)]
pub struct AppendSizes {
    /// The maximum number of records per append.
    pub records_max: u32,
    /// The range of value lengths.
    pub value_bytes: Range<usize>,
}

impl Default for AppendSizes {
    fn default() -> Self {
        Self {
            records_max: 40,
            value_bytes: 64..800,
        }
    }
}

/// The behaviour of an appender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppenderKind {
    /// Pipelines appends and never retries them.
    Plain,
    /// Pipelines appends and retries each until it is acknowledged. Every `sessions_per_instance`
    /// sessions the producer is initialized again, which fences the previous instance.
    Producer { sessions_per_instance: u32 },
    /// Sends one append at a time, conditional on the last observed next offset.
    Conditional,
}

impl AppenderKind {
    /// Returns the maximum number of appends in flight.
    fn window(self) -> usize {
        match self {
            Self::Plain => 8,
            // The Writer remembers this many appends, so each of them can be retried.
            Self::Producer { .. } => 16,
            Self::Conditional => 1,
        }
    }
}

/// An append that is waiting to be acknowledged.
#[derive(Clone, Debug)]
struct PendingAppend {
    numbers: Vec<u64>,
    records: Bytes,
    /// The sequence number, used only by producers.
    sequence: u64,
    /// The expected end of the stream, used only by conditional appenders.
    expected: Option<pb::Position>,
}

/// An attempt that has no response yet.
struct AppendAttempt {
    op: u64,
    numbers: Vec<u64>,
}

/// A client that appends to one stream.
pub struct Appender {
    name: String,
    stream: String,
    endpoint: Endpoint,
    kind: AppenderKind,
    load: Arc<LoadGenerator>,
    rng: StdRng,
    /// The unsent and unacknowledged appends, in sequence order.
    pending: VecDeque<PendingAppend>,
    /// The producer id and instance.
    producer: Option<(u64, u32)>,
    next_sequence: u64,
    /// Whether the last `InitProducer` got no response and may have started a new instance.
    may_be_fenced: bool,
    sessions: u32,
    /// Whether the replica of the current session has failed or does not lead.
    needs_other_replica: bool,
    /// The end of the stream that a conditional appender observed last.
    last_tail: Option<pb::Position>,
}

impl Appender {
    #[must_use]
    pub fn new(
        name: &str,
        stream: &str,
        endpoint: Endpoint,
        kind: AppenderKind,
        load: &Arc<LoadGenerator>,
        seed: u64,
    ) -> Self {
        Self {
            name: name.to_owned(),
            stream: stream.to_owned(),
            endpoint,
            kind,
            load: Arc::clone(load),
            rng: StdRng::seed_from_u64(seed),
            pending: VecDeque::new(),
            producer: None,
            next_sequence: 0,
            may_be_fenced: false,
            sessions: 0,
            needs_other_replica: false,
            last_tail: None,
        }
    }

    /// Appends until the load is stopped. A producer continues until all of its appends are
    /// acknowledged.
    ///
    /// # Errors
    /// Fails if the Writer or the pusher violates the protocol.
    pub async fn run(mut self) -> anyhow::Result<()> {
        let mut channels = self.endpoint.open_all()?;
        let mut delay = RETRY_DELAY;
        loop {
            let started = Instant::now();
            if self.load.stop.is_cancelled() && (!self.is_producer() || self.pending.is_empty()) {
                return Ok(());
            }
            let client = ServiceClient::new(self.endpoint.service, channels.current());
            // Broken sessions are expected during faults. Only protocol violations fail the test.
            if let Err(error) = self.session(&client).await {
                ensure!(
                    error.downcast_ref::<ProtocolViolation>().is_none(),
                    "{}: {error:#}",
                    self.name
                );
                self.needs_other_replica = true;
            }
            if std::mem::take(&mut self.needs_other_replica) {
                channels.advance();
            }
            self.sessions += 1;
            let has_lasted = started.elapsed() > RETRY_DELAY_MAX;
            delay = if has_lasted {
                RETRY_DELAY
            } else {
                (delay * 2).min(RETRY_DELAY_MAX)
            };
            sleep(delay).await;
        }
    }

    fn is_producer(&self) -> bool {
        matches!(self.kind, AppenderKind::Producer { .. })
    }

    /// Runs one session until the connection is lost or an append is refused.
    async fn session(&mut self, client: &ServiceClient) -> anyhow::Result<()> {
        self.prepare(client).await?;
        let (requests, receiver) = mpsc::channel(self.kind.window());
        let mut responses = timeout(
            RESPONSE_TIMEOUT,
            client.append(ReceiverStream::new(receiver)),
        )
        .await??;
        // Pending items are sent first and in order. `sent` counts those in flight.
        let mut attempts: VecDeque<AppendAttempt> = VecDeque::new();
        let mut sent = 0;
        let mut broken = false;
        // A retry must be recognized in either form. A session sends only one large append plain,
        // because several would not fit in one entry of a simulation's small segments.
        let mut compresses = !self.sessions.is_multiple_of(3);
        let result = loop {
            while !broken && sent < self.kind.window() {
                if sent == self.pending.len() {
                    // Block on the allowance only if no response is outstanding.
                    match self.next_append(attempts.is_empty()).await {
                        Some(item) => self.pending.push_back(item),
                        None => break,
                    }
                }
                let Some(item) = self.pending.get(sent).cloned() else {
                    break;
                };
                let request = self.request(&item, compresses);
                compresses |= item.records.len() >= COMPRESSED_APPEND_BYTES_MIN;
                attempts.push_back(AppendAttempt {
                    op: self.invoke(&item),
                    numbers: item.numbers,
                });
                sent += 1;
                // If the peer is gone, the response stream ends too.
                drop(requests.send(request).await);
            }
            let Some(attempt) = attempts.pop_front() else {
                break Ok(());
            };
            let response = match timeout(RESPONSE_TIMEOUT, responses.message()).await {
                Ok(Ok(Some(response))) => response,
                lost => {
                    attempts.push_front(attempt);
                    break Err(anyhow::anyhow!("{lost:?}"));
                }
            };
            match self.handle_response(&attempt, response)? {
                SessionStep::Remove => {
                    self.pending.retain(|item| item.numbers != attempt.numbers);
                    sent -= 1;
                }
                SessionStep::Break => broken = true,
            }
        };
        for AppendAttempt { op, .. } in &attempts {
            self.load
                .recorder
                .unknown(&self.name, *op, "the session broke");
        }
        if self.kind == AppenderKind::Plain {
            self.pending.clear();
        }
        result
    }

    /// Fetches the producer state or the tail that a new session needs.
    async fn prepare(&mut self, client: &ServiceClient) -> anyhow::Result<()> {
        match self.kind {
            AppenderKind::Plain => Ok(()),
            AppenderKind::Producer {
                sessions_per_instance,
            } => {
                let is_due = self.sessions.is_multiple_of(sessions_per_instance);
                if self.producer.is_none() || self.may_be_fenced || is_due {
                    self.init_producer(client).await?;
                }
                Ok(())
            }
            AppenderKind::Conditional => {
                // An append with an unknown outcome is retried at the same offset.
                if self.pending.is_empty() {
                    self.last_tail = Some(self.tail(client).await?);
                }
                Ok(())
            }
        }
    }

    async fn init_producer(&mut self, client: &ServiceClient) -> anyhow::Result<()> {
        let recorder = Arc::clone(&self.load.recorder);
        let stream = self.stream.clone();
        let name = self.name.clone();
        // With the id, a Writer that has forgotten the producer does not restart it at 0.
        let resume_id = self.producer.map(|(id, _)| id);
        let op = recorder.invoke(
            &self.name,
            Invocation::InitProducer {
                stream: stream.clone(),
                name: name.clone(),
            },
        );
        let request = InitProducerRequest {
            stream,
            name,
            resume_id,
            allow_restart: false,
        };
        match timeout(RESPONSE_TIMEOUT, client.init_producer(request)).await {
            Ok(Ok(response)) => {
                let pb::InitProducerResponse {
                    id,
                    instance,
                    next_sequence,
                    existed,
                    ..
                } = response;
                recorder.ok(
                    &self.name,
                    op,
                    OperationResult::InitProducer {
                        id,
                        instance,
                        next_sequence,
                    },
                );
                ensure!(
                    existed == self.producer.is_some() || self.producer.is_none(),
                    ProtocolViolation(format!("the Writer forgot a known producer: {response:?}"))
                );
                self.producer = Some((id, instance));
                self.may_be_fenced = false;
                // Drop the appends that were written without a response. The history counts them as
                // unknown and found.
                let pending = self.pending.len();
                self.pending.retain(|item| item.sequence >= next_sequence);
                let written = (pending - self.pending.len()) as u64;
                self.load
                    .responses_lost
                    .fetch_add(written, Ordering::Relaxed);
                let first = self
                    .pending
                    .front()
                    .map_or(next_sequence, |item| item.sequence);
                ensure!(
                    first == next_sequence,
                    ProtocolViolation(format!(
                        "next sequence {next_sequence}, but {first} was not acknowledged"
                    ))
                );
                self.next_sequence = self
                    .pending
                    .back()
                    .map_or(next_sequence, PendingAppend::next_sequence);
                Ok(())
            }
            lost => {
                let reason = describe_failure(lost);
                recorder.unknown(&self.name, op, reason.as_str());
                self.may_be_fenced = true;
                anyhow::bail!("InitProducer failed: {reason}")
            }
        }
    }

    async fn tail(&mut self, client: &ServiceClient) -> anyhow::Result<pb::Position> {
        let recorder = &self.load.recorder;
        let call = Invocation::Tail {
            stream: self.stream.clone(),
            session: 0,
        };
        let op = recorder.invoke(&self.name, call);
        let request = GetStreamRequest {
            stream: self.stream.clone(),
        };
        match timeout(RESPONSE_TIMEOUT, client.get_stream(request)).await {
            Ok(Ok(stream)) => {
                recorder.ok(
                    &self.name,
                    op,
                    OperationResult::Tail {
                        next: stream.next_offset,
                    },
                );
                let pb::StreamInfo {
                    stream_id,
                    epoch,
                    next_offset: offset,
                    ..
                } = stream;
                Ok(pb::Position {
                    stream_id,
                    epoch,
                    offset,
                })
            }
            lost => {
                let reason = describe_failure(lost);
                recorder.fail(&self.name, op, reason.as_str());
                anyhow::bail!("tail query failed: {reason}")
            }
        }
    }

    /// Returns the next append to send, or `None` if nothing may be sent now.
    async fn next_append(&mut self, wait: bool) -> Option<PendingAppend> {
        let stop = self.load.stop.clone();
        if stop.is_cancelled() {
            return None;
        }
        let load = Arc::clone(&self.load);
        let records_max = load.sizes.records_max;
        let permit = if wait {
            tokio::select! {
                biased;
                () = stop.cancelled() => return None,
                permit = load.record_permits.acquire_many(records_max) => permit.ok()?,
            }
        } else {
            load.record_permits.try_acquire_many(records_max).ok()?
        };
        permit.forget();
        let item = self.generate_append(self.last_tail);
        // Return the unused permits.
        let used = u32::try_from(item.numbers.len()).unwrap_or(records_max);
        load.record_permits
            .add_permits((records_max - used) as usize);
        Some(item)
    }

    fn generate_append(&mut self, expected: Option<pb::Position>) -> PendingAppend {
        let count = u64::from(self.rng.random_range(1..=self.load.sizes.records_max));
        let (numbers, records) = self.load.generate(count, &mut self.rng);
        let sequence = self.next_sequence;
        self.next_sequence += count;
        PendingAppend {
            numbers,
            records: records.bytes().clone(),
            sequence,
            expected,
        }
    }

    fn request(&self, item: &PendingAppend, compresses: bool) -> AppendRequest {
        let mut request = AppendRequest {
            stream: self.stream.clone(),
            stream_id: None,
            records: item.records.clone(),
            expected_next: item.expected,
            producer: self.producer.map(|(id, instance)| pb::Producer {
                id,
                instance,
                sequence: item.sequence,
            }),
            ..AppendRequest::default()
        };
        if compresses {
            request.compress();
        }
        let is_compressed = !request.compressed_records.is_empty();
        self.load
            .compressed_appends
            .fetch_add(is_compressed.into(), Ordering::Relaxed);
        request
    }

    fn invoke(&self, item: &PendingAppend) -> u64 {
        let producer = self.producer.map(|(id, instance)| Producer {
            id,
            instance,
            sequence: item.sequence,
        });
        let call = Invocation::Append {
            stream: self.stream.clone(),
            session: 0,
            records: item.numbers.clone(),
            expected: item.expected.map(|next| next.offset),
            producer,
        };
        self.load.recorder.invoke(&self.name, call)
    }

    fn handle_response(
        &mut self,
        attempt: &AppendAttempt,
        response: AppendResponse,
    ) -> anyhow::Result<SessionStep> {
        let recorder = Arc::clone(&self.load.recorder);
        match response.result.context("append response is empty")? {
            AppendResult::Appended(pb::Appended {
                first_offset,
                next_offset,
                epoch,
                duplicate,
                stream_id,
                ..
            }) => {
                if self.kind == AppenderKind::Conditional {
                    self.last_tail = next_offset.map(|offset| pb::Position {
                        stream_id,
                        epoch,
                        offset,
                    });
                }
                let outcome = OperationResult::Appended {
                    first: first_offset,
                    next: next_offset,
                    duplicate,
                };
                recorder.ok(&self.name, attempt.op, outcome);
                self.load
                    .responses_lost
                    .fetch_add(u64::from(duplicate), Ordering::Relaxed);
                let records = attempt.numbers.len() as u64;
                self.load
                    .acknowledged
                    .send_modify(|acknowledged| *acknowledged += records);
                Ok(SessionStep::Remove)
            }
            AppendResult::Refused(refusal) => self.handle_refusal(attempt, &refusal),
        }
    }

    fn handle_refusal(
        &mut self,
        attempt: &AppendAttempt,
        refusal: &Refusal,
    ) -> anyhow::Result<SessionStep> {
        let recorder = &self.load.recorder;
        let reason = format!("{:?}: {}", refusal.reason(), refusal.message);
        let next = match refusal.detail {
            Some(Detail::NextOffset(next)) => Some(next),
            _ => None,
        };
        match refusal.effect() {
            Effect::NoEffect => recorder.fail_append(&self.name, attempt.op, reason.clone(), next),
            Effect::Unknown => recorder.unknown(&self.name, attempt.op, reason.clone()),
            Effect::Unspecified => {
                anyhow::bail!(ProtocolViolation(format!(
                    "refusal has no effect field: {reason}"
                )))
            }
        }
        // Another appender, or this one's own earlier attempt, advanced the stream.
        if self.kind == AppenderKind::Conditional && refusal.reason() == Reason::WrongOffset {
            ensure!(
                next.is_some(),
                ProtocolViolation(format!("refusal has no next offset: {reason}"))
            );
            self.pending.clear();
            return Ok(SessionStep::Break);
        }
        if refusal.reason() == Reason::WalFull {
            let remedies = ["free space on the volume", "raise --max-wal-bytes"];
            let helps = refusal.retry && remedies.iter().any(|it| refusal.message.contains(it));
            ensure!(
                helps,
                ProtocolViolation(format!("refusal suggests no remedy: {reason}"))
            );
            self.load
                .wal_full_refusals
                .send_modify(|refused| *refused += 1);
        }
        self.needs_other_replica |=
            matches!(refusal.reason(), Reason::NotLeader | Reason::Unavailable);
        // These refusals are expected after a refused or lost attempt, or during a Writer restart.
        let is_expected = matches!(
            refusal.reason(),
            Reason::SessionBroken
                | Reason::Dropped
                | Reason::Unavailable
                | Reason::NotLeader
                | Reason::ResourceExhausted
                | Reason::WalFull
        );
        // With the effect `UNKNOWN`, a resent append would have been too old to be compared.
        let is_gap = refusal.reason() == Reason::OutOfOrder && refusal.effect() == Effect::NoEffect;
        ensure!(
            is_expected || self.is_producer() && is_gap,
            ProtocolViolation(format!("unexpected refusal: {reason}"))
        );
        Ok(SessionStep::Break)
    }
}

impl PendingAppend {
    fn next_sequence(&self) -> u64 {
        self.sequence + self.numbers.len() as u64
    }
}

/// The action that a session takes after a response.
enum SessionStep {
    /// The append is complete and leaves the queue.
    Remove,
    /// Nothing more is sent in this session.
    Break,
}

/// A protocol violation by the Writer or the pusher.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ProtocolViolation(String);

/// The service that an appender or reader calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetService {
    Writer,
    /// The pusher's local service for its application.
    Local,
}

/// The service and addresses that an appender or reader connects to.
#[derive(Clone)]
pub struct Endpoint {
    pub service: TargetService,
    pub connect: Arc<dyn Connect>,
    /// The `host:port` of each replica. Appenders and readers ignore redirects and try the next
    /// address after a failure, so followers and former leaders receive requests too.
    pub addresses: Vec<String>,
}

impl Endpoint {
    /// Returns a channel to the first address. It connects on first use and reconnects after each
    /// failure.
    pub fn open(&self) -> anyhow::Result<Channel> {
        Ok(self.open_all()?.current())
    }

    /// Returns a lazily connected channel for each address.
    pub(crate) fn open_all(&self) -> anyhow::Result<EndpointChannels> {
        ensure!(!self.addresses.is_empty(), "the endpoint has no address");
        let open = |address: &String| channel(Arc::clone(&self.connect), address);
        Ok(EndpointChannels(
            self.addresses.iter().map(open).collect::<Result<_, _>>()?,
        ))
    }
}

/// The channels of an [`Endpoint`], of which one is in use.
pub(crate) struct EndpointChannels(VecDeque<Channel>);

impl EndpointChannels {
    pub(crate) fn current(&self) -> Channel {
        self.0.front().expect("an endpoint has an address").clone()
    }

    /// Switches to the next address.
    pub(crate) fn advance(&mut self) {
        self.0.rotate_left(1);
    }
}

/// A client for either service.
enum ServiceClient {
    Writer(WriterClient<Channel>),
    Local(LocalClient<Channel>),
}

impl ServiceClient {
    fn new(service: TargetService, channel: Channel) -> Self {
        match service {
            TargetService::Writer => Self::Writer(WriterClient::new(channel)),
            TargetService::Local => Self::Local(LocalClient::new(channel)),
        }
    }

    async fn append(
        &self,
        requests: ReceiverStream<AppendRequest>,
    ) -> Result<Streaming<AppendResponse>, Status> {
        Ok(match self {
            Self::Writer(client) => client.clone().append(requests).await?,
            Self::Local(client) => client.clone().append(requests).await?,
        }
        .into_inner())
    }

    async fn init_producer(
        &self,
        request: InitProducerRequest,
    ) -> Result<pb::InitProducerResponse, Status> {
        Ok(match self {
            Self::Writer(client) => client.clone().init_producer(request).await?,
            Self::Local(client) => client.clone().init_producer(request).await?,
        }
        .into_inner())
    }

    async fn get_stream(&self, request: GetStreamRequest) -> Result<pb::StreamInfo, Status> {
        Ok(match self {
            Self::Writer(client) => client.clone().get_stream(request).await?,
            Self::Local(client) => client.clone().get_stream(request).await?,
        }
        .into_inner())
    }
}

/// Describes why a call failed. The status metadata is omitted because it contains the wall time.
fn describe_failure<T>(lost: Result<Result<T, Status>, Elapsed>) -> String {
    match lost {
        Ok(Ok(_)) => "unexpected response".to_owned(),
        Ok(Err(status)) => format!("{:?}: {}", status.code(), status.message()),
        Err(elapsed) => elapsed.to_string(),
    }
}

/// The time after which a test without progress fails. It is not a performance limit, because a
/// busy machine can be many times slower than an idle one.
pub const PROGRESS_TIMEOUT: Duration = Duration::from_secs(600);

/// How often a wait for acknowledged records checks whether appenders may still send.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The state that all appenders share.
#[derive(Debug)]
pub struct LoadGenerator {
    pub recorder: Arc<HistoryRecorder>,
    sizes: AppendSizes,
    /// The next unused record number.
    next_number: AtomicU64,
    /// The number of records that may still be sent. It keeps the history small enough to check.
    pub record_permits: Semaphore,
    /// The number of acknowledged records.
    pub acknowledged: watch::Sender<u64>,
    /// The number of producer appends that were written but lost their response. They are detected
    /// when the producer retries or is initialized again.
    pub responses_lost: AtomicU64,
    /// The number of appends that were sent compressed.
    pub compressed_appends: AtomicU64,
    /// The number of appends that were refused because the WAL was full.
    pub wal_full_refusals: watch::Sender<u64>,
    pub stop: CancellationToken,
}

impl LoadGenerator {
    /// Creates a load that sends nothing until permits are added to `allowance`.
    #[must_use]
    pub fn new(recorder: Arc<HistoryRecorder>, sizes: AppendSizes) -> Arc<Self> {
        Arc::new(Self {
            recorder,
            sizes,
            next_number: AtomicU64::new(1),
            record_permits: Semaphore::new(0),
            acknowledged: watch::Sender::new(0),
            responses_lost: AtomicU64::new(0),
            compressed_appends: AtomicU64::new(0),
            wal_full_refusals: watch::Sender::new(0),
            stop: CancellationToken::new(),
        })
    }

    /// Generates the records of one append, and returns them with their numbers.
    pub(crate) fn generate(&self, count: u64, rng: &mut StdRng) -> (Vec<u64>, Records) {
        let first = self.next_number.fetch_add(count, Ordering::Relaxed);
        let numbers: Vec<u64> = (first..first + count).collect();
        let mut length = || rng.random_range(self.sizes.value_bytes.clone());
        let mut records: Vec<_> = numbers
            .iter()
            .map(|it| numbered_record(*it, length()))
            .collect();
        if let Some(record) = records
            .last_mut()
            .filter(|_| first.is_multiple_of(PADDED_ONE_IN))
        {
            let value = vec![b'.'; COMPRESSED_APPEND_BYTES_MIN].into();
            record.headers.push(pb::Header {
                name: "padding".to_owned(),
                value,
            });
        }
        (
            numbers,
            Records::encode(&records).expect("the append is within all limits"),
        )
    }

    /// Waits until this many more records are acknowledged. Records of broken sessions never are,
    /// so the allowance is topped up to replace them.
    pub async fn wait_acknowledged(&self, records: u64) -> anyhow::Result<()> {
        let total = *self.acknowledged.borrow() + records;
        self.wait_acknowledged_total(total).await
    }

    /// Waits until `mark` records have been acknowledged in total.
    pub async fn wait_acknowledged_total(&self, mark: u64) -> anyhow::Result<()> {
        let mut acknowledged = self.acknowledged.subscribe();
        let append_max = self.sizes.records_max as usize;
        let reached = async {
            while timeout(STALL_TIMEOUT, acknowledged.wait_for(|now| *now >= mark))
                .await
                .is_err()
            {
                // If permits are left, the appenders are merely slow.
                if self.record_permits.available_permits() < append_max {
                    let missing = mark.saturating_sub(*self.acknowledged.borrow());
                    self.record_permits
                        .add_permits(usize::try_from(missing)?.max(append_max));
                }
            }
            anyhow::Ok(())
        };
        timeout(PROGRESS_TIMEOUT, reached)
            .await
            .with_context(|| format!("timed out waiting for {mark} acknowledged records"))?
    }
}
