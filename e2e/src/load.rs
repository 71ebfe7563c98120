//! Appenders: they append until told to stop, through every crash, and record each attempt.
//!
//! The service that appends and reads go through: the Writer's own, or that of a pusher.
//!
//! What all appenders share: how much may be sent, and what came of it.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use pyramid_protocol::Records;
use pyramid_protocol::net::{Connect, channel};
use pyramid_protocol::pb::v1::append_response::Answer;
use pyramid_protocol::pb::v1::local_client::LocalClient;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{
    self as pb, AppendRequest, AppendResponse, Effect, GetStreamRequest, InitProducerRequest,
    Reason, Record, Refusal,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::history::{Call, Outcome, Producer, Recorder, record_body};

/// An answer takes at most so long; then the connection is given up.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

/// Between two sessions. Doubles while none lasts.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Longest delay. h2 remembers 50 refused calls for a second of real time, and treats later ones in
/// another way: shorter delays would make simulations depend on the speed of the machine.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);

/// How large appends are.
#[derive(Clone, Debug)]
pub struct Sizes {
    /// Records of one append, at most.
    pub records_max: u32,
    /// Length of a record's value. Unit: bytes.
    pub value_bytes: Range<usize>,
}

impl Default for Sizes {
    fn default() -> Self {
        Self { records_max: 40, value_bytes: 64..800 }
    }
}

/// How an appender appends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Many at a time, each sent once.
    Plain,
    /// Many at a time, each sent until it is acknowledged. With a takeover, every so many sessions
    /// the producer is made anew, which fences the epoch before.
    Producer { sessions_per_epoch: u32 },
    /// One at a time, only at the end that was seen last.
    Conditional,
}

impl Kind {
    /// Appends without an answer, at most.
    fn window(self) -> usize {
        match self {
            Self::Plain => 8,
            // As many as are remembered, so that each can be tried again.
            Self::Producer { .. } => 16,
            Self::Conditional => 1,
        }
    }
}

/// Records that wait to be acknowledged.
#[derive(Clone, Debug)]
struct Item {
    numbers: Vec<u64>,
    records: Bytes,
    /// Used by producers.
    sequence: u64,
    /// Used by conditional appenders: the end, and the epoch in which it was read.
    expected: Option<(u64, u32)>,
}

/// One attempt that has no answer yet.
struct Attempt {
    op: u64,
    numbers: Vec<u64>,
}

/// One that appends to one stream.
pub struct Appender {
    name: String,
    stream: String,
    door: Door,
    kind: Kind,
    load: Arc<Load>,
    rng: StdRng,
    /// To be sent, or sent without an answer; in the order of the sequences.
    items: VecDeque<Item>,
    /// Id and epoch.
    producer: Option<(u64, u32)>,
    next_sequence: u64,
    /// The last request for a producer got no answer: it may have begun another epoch.
    may_be_fenced: bool,
    sessions: u32,
    /// Where the last append of a conditional appender ended, and in which epoch.
    end: Option<(u64, u32)>,
}

impl Appender {
    #[must_use]
    pub fn new(
        name: &str,
        stream: &str,
        door: Door,
        kind: Kind,
        load: &Arc<Load>,
        seed: u64,
    ) -> Self {
        Self {
            name: name.to_owned(),
            stream: stream.to_owned(),
            door,
            kind,
            load: Arc::clone(load),
            rng: StdRng::seed_from_u64(seed),
            items: VecDeque::new(),
            producer: None,
            next_sequence: 0,
            may_be_fenced: false,
            sessions: 0,
            end: None,
        }
    }

    /// Appends until told to stop; a producer then goes on until all that it sent is acknowledged.
    ///
    /// # Errors
    /// The Writer or the pusher did something that it never may.
    pub async fn run(mut self) -> anyhow::Result<()> {
        let client = Client::new(&self.door)?;
        let mut delay = RETRY_DELAY;
        loop {
            let began = Instant::now();
            if self.load.stop.is_cancelled() && (!self.is_producer() || self.items.is_empty()) {
                return Ok(());
            }
            // A session that could not begin or broke is no failure of the test: that is the test.
            if let Err(error) = self.session(&client).await {
                ensure!(error.downcast_ref::<Wrong>().is_none(), "{}: {error:#}", self.name);
            }
            self.sessions += 1;
            let has_lasted = began.elapsed() > RETRY_DELAY_MAX;
            delay = if has_lasted { RETRY_DELAY } else { (delay * 2).min(RETRY_DELAY_MAX) };
            sleep(delay).await;
        }
    }

    fn is_producer(&self) -> bool {
        matches!(self.kind, Kind::Producer { .. })
    }

    /// One session: from the connection to its first loss or refusal.
    async fn session(&mut self, client: &Client) -> anyhow::Result<()> {
        self.prepare(client).await?;
        let (requests, receiver) = mpsc::channel(self.kind.window());
        let mut answers =
            timeout(ANSWER_TIMEOUT, client.append(ReceiverStream::new(receiver))).await??;
        // What waits is sent first, in its order; `sent` counts the items that are on their way.
        let mut attempts: VecDeque<Attempt> = VecDeque::new();
        let mut sent = 0;
        let mut broken = false;
        let result = loop {
            while !broken && sent < self.kind.window() {
                if sent == self.items.len() {
                    // Waits for allowance only while no answer is due.
                    match self.next_item(attempts.is_empty()).await {
                        Some(item) => self.items.push_back(item),
                        None => break,
                    }
                }
                let Some(item) = self.items.get(sent).cloned() else { break };
                let request = self.request(&item);
                attempts.push_back(Attempt { op: self.invoke(&item), numbers: item.numbers });
                sent += 1;
                // If the other end is gone, the answers end too.
                drop(requests.send(request).await);
            }
            let Some(attempt) = attempts.pop_front() else { break Ok(()) };
            let answer = match timeout(ANSWER_TIMEOUT, answers.message()).await {
                Ok(Ok(Some(answer))) => answer,
                lost => {
                    attempts.push_front(attempt);
                    break Err(anyhow::anyhow!("{lost:?}"));
                }
            };
            match self.answered(&attempt, answer)? {
                Next::Remove => {
                    self.items.retain(|item| item.numbers != attempt.numbers);
                    sent -= 1;
                }
                Next::Break => broken = true,
            }
        };
        for Attempt { op, .. } in &attempts {
            self.load.recorder.unknown(&self.name, *op, "the session broke");
        }
        if self.kind == Kind::Plain {
            self.items.clear();
        }
        result
    }

    /// What has to be known before a session begins.
    async fn prepare(&mut self, client: &Client) -> anyhow::Result<()> {
        match self.kind {
            Kind::Plain => Ok(()),
            Kind::Producer { sessions_per_epoch } => {
                let is_due = self.sessions.is_multiple_of(sessions_per_epoch);
                if self.producer.is_none() || self.may_be_fenced || is_due {
                    self.init_producer(client).await?;
                }
                Ok(())
            }
            Kind::Conditional => {
                // An append that may have been written is tried again at the same place.
                if self.items.is_empty() {
                    self.end = Some(self.tail(client).await?);
                }
                Ok(())
            }
        }
    }

    async fn init_producer(&mut self, client: &Client) -> anyhow::Result<()> {
        let recorder = Arc::clone(&self.load.recorder);
        let (stream, name) = (self.stream.clone(), self.name.clone());
        // Set by all who have ever sent: a Writer that forgot us must not begin at 0.
        let first = self.items.front().map_or(self.next_sequence, |item| item.sequence);
        let resume_sequence = self.producer.map(|_| first);
        let op = recorder
            .invoke(&self.name, Call::InitProducer { stream: stream.clone(), name: name.clone() });
        let request = InitProducerRequest { stream, name, resume_sequence };
        match timeout(ANSWER_TIMEOUT, client.init_producer(request)).await {
            Ok(Ok(answer)) => {
                let pb::InitProducerResponse { id, epoch, next_sequence, known, .. } = answer;
                recorder.ok(&self.name, op, Outcome::InitProducer { id, epoch, next_sequence });
                ensure!(
                    known == self.producer.is_some() || self.producer.is_none(),
                    Wrong(format!("a known producer was made anew: {answer:?}"))
                );
                self.producer = Some((id, epoch));
                self.may_be_fenced = false;
                // What was written without an answer; the history shows it as unknown and found.
                let unanswered = self.items.len();
                self.items.retain(|item| item.sequence >= next_sequence);
                let written = (unanswered - self.items.len()) as u64;
                self.load.answers_lost.fetch_add(written, Ordering::Relaxed);
                let first = self.items.front().map_or(next_sequence, |item| item.sequence);
                ensure!(
                    first == next_sequence,
                    Wrong(format!(
                        "next sequence {next_sequence}, but {first} was not acknowledged"
                    ))
                );
                self.next_sequence = self.items.back().map_or(next_sequence, Item::next_sequence);
                Ok(())
            }
            lost => {
                let why = why(lost);
                recorder.unknown(&self.name, op, why.as_str());
                self.may_be_fenced = true;
                anyhow::bail!("no producer: {why}")
            }
        }
    }

    async fn tail(&mut self, client: &Client) -> anyhow::Result<(u64, u32)> {
        let recorder = &self.load.recorder;
        let call = Call::Tail { stream: self.stream.clone(), session: 0 };
        let op = recorder.invoke(&self.name, call);
        let request = GetStreamRequest { stream: self.stream.clone(), min_next_offset: None };
        match timeout(ANSWER_TIMEOUT, client.get_stream(request)).await {
            Ok(Ok(stream)) => {
                recorder.ok(&self.name, op, Outcome::Tail { next: stream.next_offset });
                Ok((stream.next_offset, stream.epoch))
            }
            lost => {
                let why = why(lost);
                recorder.fail(&self.name, op, why.as_str());
                anyhow::bail!("no end of the stream: {why}")
            }
        }
    }

    /// The next records to send, or `None` if nothing may be sent now.
    async fn next_item(&mut self, wait: bool) -> Option<Item> {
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
                permit = load.allowance.acquire_many(records_max) => permit.ok()?,
            }
        } else {
            load.allowance.try_acquire_many(records_max).ok()?
        };
        permit.forget();
        let item = self.make_item(self.end);
        // What was taken too much is given back.
        let used = u32::try_from(item.numbers.len()).unwrap_or(records_max);
        load.allowance.add_permits((records_max - used) as usize);
        Some(item)
    }

    fn make_item(&mut self, expected: Option<(u64, u32)>) -> Item {
        let Sizes { records_max, value_bytes } = self.load.sizes.clone();
        let count = u64::from(self.rng.random_range(1..=records_max));
        let first = self.load.next_number.fetch_add(count, Ordering::Relaxed);
        let numbers: Vec<u64> = (first..first + count).collect();
        let records: Vec<Record> = numbers
            .iter()
            .map(|number| {
                let length = self.rng.random_range(value_bytes.clone());
                Record { value: record_body(*number, length).into(), headers: vec![] }
            })
            .collect();
        let records = Records::encode(&records).expect("the append is within all limits");
        let sequence = self.next_sequence;
        self.next_sequence += count;
        Item { numbers, records: records.bytes().clone(), sequence, expected }
    }

    fn request(&self, item: &Item) -> AppendRequest {
        AppendRequest {
            stream: self.stream.clone(),
            stream_id: None,
            records: item.records.clone(),
            expected_next_offset: item.expected.map(|(next, _)| next),
            epoch: item.expected.map_or(0, |(_, epoch)| epoch),
            producer: self.producer.map(|(id, epoch)| pb::Producer {
                id,
                epoch,
                sequence: item.sequence,
            }),
            records_crc32c: None,
        }
    }

    fn invoke(&self, item: &Item) -> u64 {
        let producer =
            self.producer.map(|(id, epoch)| Producer { id, epoch, sequence: item.sequence });
        let call = Call::Append {
            stream: self.stream.clone(),
            session: 0,
            records: item.numbers.clone(),
            expected: item.expected.map(|(next, _)| next),
            producer,
        };
        self.load.recorder.invoke(&self.name, call)
    }

    fn answered(&mut self, attempt: &Attempt, answer: AppendResponse) -> anyhow::Result<Next> {
        let recorder = Arc::clone(&self.load.recorder);
        match answer.answer.context("an answer says something")? {
            Answer::Appended(pb::Appended {
                first_offset, next_offset, epoch, duplicate, ..
            }) => {
                if self.kind == Kind::Conditional {
                    self.end = next_offset.map(|next| (next, epoch));
                }
                let outcome =
                    Outcome::Appended { first: first_offset, next: next_offset, duplicate };
                recorder.ok(&self.name, attempt.op, outcome);
                self.load.answers_lost.fetch_add(u64::from(duplicate), Ordering::Relaxed);
                let records = attempt.numbers.len() as u64;
                self.load.acknowledged.send_modify(|acknowledged| *acknowledged += records);
                Ok(Next::Remove)
            }
            Answer::Refused(refusal) => self.refused(attempt, &refusal),
        }
    }

    fn refused(&mut self, attempt: &Attempt, refusal: &Refusal) -> anyhow::Result<Next> {
        let recorder = &self.load.recorder;
        let reason = format!("{:?}: {}", refusal.reason(), refusal.message);
        let next = match refusal.detail {
            Some(Detail::NextOffset(next)) => Some(next),
            _ => None,
        };
        match refusal.effect() {
            Effect::NoEffect => recorder.refused(&self.name, attempt.op, reason.clone(), next),
            Effect::Unknown => recorder.unknown(&self.name, attempt.op, reason.clone()),
            Effect::Unspecified => anyhow::bail!(Wrong(format!("no effect is told: {reason}"))),
        }
        // Of a conditional append: somebody else was faster, or its own first attempt was.
        if self.kind == Kind::Conditional && refusal.reason() == Reason::WrongOffset {
            ensure!(next.is_some(), Wrong(format!("no next offset is told: {reason}")));
            self.items.clear();
            return Ok(Next::Break);
        }
        if refusal.reason() == Reason::WalFull {
            let remedies = ["free space on the volume", "raise --wal-bytes-max"];
            let helps = refusal.retry && remedies.iter().any(|it| refusal.message.contains(it));
            ensure!(helps, Wrong(format!("no remedy is told: {reason}")));
            self.load.refused.send_modify(|refused| *refused += 1);
        }
        // Behind an attempt that was refused or lost, or while the Writer comes and goes.
        let may_be = matches!(
            refusal.reason(),
            Reason::SessionBroken
                | Reason::Dropped
                | Reason::Unavailable
                | Reason::NotLeader
                | Reason::ResourceExhausted
                | Reason::WalFull
        ) || self.is_producer() && refusal.reason() == Reason::OutOfOrder;
        ensure!(may_be, Wrong(format!("an append was refused: {reason}")));
        Ok(Next::Break)
    }
}

impl Item {
    fn next_sequence(&self) -> u64 {
        self.sequence + self.numbers.len() as u64
    }
}

/// What follows from an answer.
enum Next {
    /// The append is done with.
    Remove,
    /// Nothing more is sent in this session.
    Break,
}

/// The Writer or the pusher did something that it never may.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Wrong(String);

/// The service that an appender or reader calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    Writer,
    /// That of the pusher, for its application.
    Local,
}

/// Where an appender or reader connects.
#[derive(Clone)]
pub struct Door {
    pub service: Service,
    pub connect: Arc<dyn Connect>,
    /// `host:port`
    pub address: String,
}

impl Door {
    /// A channel that connects at its first call and again after each loss.
    ///
    /// # Errors
    /// The address is none.
    pub fn open(&self) -> anyhow::Result<Channel> {
        Ok(channel(Arc::clone(&self.connect), &self.address)?)
    }
}

/// The calls of an appender, through either door.
enum Client {
    Writer(WriterClient<Channel>),
    Local(LocalClient<Channel>),
}

impl Client {
    fn new(door: &Door) -> anyhow::Result<Self> {
        Ok(match door.service {
            Service::Writer => Self::Writer(WriterClient::new(door.open()?)),
            Service::Local => Self::Local(LocalClient::new(door.open()?)),
        })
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

/// Why there is no answer. Without the headers of the status, which tell the time of day.
fn why<T>(lost: Result<Result<T, Status>, Elapsed>) -> String {
    match lost {
        Ok(Ok(_)) => "an answer of another kind".to_owned(),
        Ok(Err(status)) => format!("{:?}: {}", status.code(), status.message()),
        Err(elapsed) => elapsed.to_string(),
    }
}

/// After so long without what it needs, a test is given up. It is no limit for speed: a busy
/// machine may be many times slower than an idle one.
pub const PROGRESS_TIMEOUT: Duration = Duration::from_secs(600);

/// How often a wait for acknowledged records checks whether appenders may still send.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// What all appenders share.
#[derive(Debug)]
pub struct Load {
    pub recorder: Arc<Recorder>,
    sizes: Sizes,
    /// Numbers of records; each is given out once.
    next_number: AtomicU64,
    /// Records that may still be sent. It keeps the run at a size that is judged quickly.
    pub allowance: Semaphore,
    /// Records that were acknowledged.
    pub acknowledged: watch::Sender<u64>,
    /// Appends of producers that were written although their answer was lost. It is known once the
    /// producer sends them again or is initialized again.
    pub answers_lost: AtomicU64,
    /// Appends that were refused because the log had no room.
    pub refused: watch::Sender<u64>,
    pub stop: CancellationToken,
}

impl Load {
    /// Nothing may be sent yet: add to `allowance`.
    #[must_use]
    pub fn new(recorder: Arc<Recorder>, sizes: Sizes) -> Arc<Self> {
        Arc::new(Self {
            recorder,
            sizes,
            next_number: AtomicU64::new(1),
            allowance: Semaphore::new(0),
            acknowledged: watch::Sender::new(0),
            answers_lost: AtomicU64::new(0),
            refused: watch::Sender::new(0),
            stop: CancellationToken::new(),
        })
    }

    /// Waits until so many more records are acknowledged. What went into a session that broke never
    /// is: others may then be sent in its place.
    ///
    /// # Errors
    /// They are not, in time.
    pub async fn acknowledges(&self, records: u64) -> anyhow::Result<()> {
        let total = *self.acknowledged.borrow() + records;
        self.acknowledges_in_total(total).await
    }

    /// Waits until so many records are acknowledged since the start.
    ///
    /// # Errors
    /// They are not, in time.
    pub async fn acknowledges_in_total(&self, mark: u64) -> anyhow::Result<()> {
        let mut acknowledged = self.acknowledged.subscribe();
        let append_max = self.sizes.records_max as usize;
        let came = async {
            while timeout(STALL_TIMEOUT, acknowledged.wait_for(|now| *now >= mark)).await.is_err() {
                // Appenders that may still send are only slow.
                if self.allowance.available_permits() < append_max {
                    let missing = mark.saturating_sub(*self.acknowledged.borrow());
                    self.allowance.add_permits(usize::try_from(missing)?.max(append_max));
                }
            }
            anyhow::Ok(())
        };
        timeout(PROGRESS_TIMEOUT, came)
            .await
            .with_context(|| format!("{mark} acknowledged records did not come"))?
    }
}
