//! [`Probe`]: builds pushes from the sample records, sends them, and compares the responses.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use pyramid_protocol::limits::PROBE_OFFSET;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::shard::cursor_name;
use pyramid_protocol::{Batch, KeyHash, Offset, Records, Shard};
use pyramid_pusher::application::{ApplicationClient, Error, Target};
use pyramid_runtime::net::TcpConnect;
use pyramid_runtime::{Clock, Entropy, SystemClock, SystemEntropy};
use tokio::time::{Instant, sleep};

/// The largest stream id, which a 32-bit column or a float of low precision does not hold.
const STREAM_ID: u64 = (1 << 53) - 1;

/// The number of pushes that race each other, each over a connection of its own.
const RIVALS: usize = 4;

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Why a rule did not hold.
pub(super) enum Failure {
    /// The application violated the rule.
    Broken(String),
    /// The application did not accept the ordinary pushes that prepare the rule.
    Unprepared(String),
    /// No rule can be checked.
    Fatal(anyhow::Error),
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::Fatal(error)
    }
}

impl Failure {
    /// Marks a failure as one of a rule's preparation, which an earlier rule has checked.
    pub(super) fn unprepared(self) -> Self {
        match self {
            Self::Broken(detail) => Self::Unprepared(detail),
            Self::Unprepared(_) | Self::Fatal(_) => self,
        }
    }
}

/// A response that names a position.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Reply {
    Accepted(Option<pb::Position>),
    WrongOffset(Option<pb::Position>),
}

/// A stream that only this run uses, or one of its shards, and the position that the application
/// should have in it.
pub(super) struct TestStream {
    name: String,
    pub(super) shard: Shard,
    pub(super) at: pb::Position,
}

impl TestStream {
    pub(super) fn cursor(&self) -> String {
        cursor_name(&self.name, self.shard.to_field())
    }

    /// Returns a shard of the same stream, at the same position.
    pub(super) fn with_shard(&self, shard: Shard) -> Self {
        Self {
            name: self.name.clone(),
            shard,
            at: self.at,
        }
    }
}

pub(super) struct Probe {
    client: ApplicationClient,
    pub(super) rivals: Vec<ApplicationClient>,
    is_http: bool,
    samples: Vec<pb::Record>,
    stream_prefix: String,
    stream_count: usize,
    /// The value of `{i}` in the first record. It fits a 32-bit column.
    first_number: usize,
    record_count: usize,
    pub(super) timeout: Duration,
    /// The number of records that the application should have applied.
    pub(super) accepted_records: u64,
}

pub(super) fn position(offset: u64) -> pb::Position {
    pb::Position {
        stream_id: STREAM_ID,
        epoch: 1,
        offset,
    }
}

impl Probe {
    pub(super) fn new(
        target: &Target,
        samples: Vec<pb::Record>,
        stream_prefix: &str,
        timeout: Duration,
    ) -> anyhow::Result<Self> {
        let client = || ApplicationClient::new(Arc::new(TcpConnect), target);
        let mut random = [0; 4];
        SystemEntropy.fill(&mut random);
        let random = u32::from_le_bytes(random);
        Ok(Self {
            client: client()?,
            rivals: (0..RIVALS).map(|_| client()).collect::<Result<_, _>>()?,
            is_http: target.http_path.is_some(),
            samples,
            stream_prefix: format!("{stream_prefix}-{random:08x}"),
            stream_count: 0,
            first_number: (random >> 2) as usize + (1 << 29),
            record_count: 0,
            timeout,
            accepted_records: 0,
        })
    }

    /// Returns a stream in which the application has no position.
    pub(super) fn new_stream(&mut self) -> TestStream {
        self.stream_count += 1;
        TestStream {
            name: format!("{}-{}", self.stream_prefix, self.stream_count),
            shard: Shard::WHOLE,
            at: position(0),
        }
    }

    /// Returns a stream in which the application has accepted `records` records.
    pub(super) async fn started_stream(&mut self, records: u64) -> Result<TestStream, Failure> {
        let mut stream = self.new_stream();
        let first = self.empty(&stream, None, stream.at);
        let prepared = async {
            self.expect("the first push", &first, Reply::Accepted(first.next))
                .await?;
            self.advance(&mut stream, records).await
        };
        prepared.await.map_err(Failure::unprepared)?;
        Ok(stream)
    }

    /// Returns a push without records.
    pub(super) fn empty(
        &self,
        stream: &TestStream,
        base: Option<pb::Position>,
        next: pb::Position,
    ) -> pb::PushRequest {
        pb::PushRequest {
            subscription: "test-app".to_owned(),
            stream: stream.name.clone(),
            base,
            batches: Vec::new(),
            next: Some(next),
            // JavaScript cannot decode a higher number.
            stream_next_offset: (next.offset + 1_000).min(PROBE_OFFSET),
            omitted: None,
            cursor: stream.cursor(),
            positions: [(stream.cursor(), next)].into(),
        }
    }

    /// Returns a push of the next samples.
    pub(super) fn records(
        &mut self,
        stream: &TestStream,
        base: pb::Position,
        count: u64,
    ) -> anyhow::Result<pb::PushRequest> {
        let end = base.offset + count;
        let offsets: Vec<u64> = (base.offset..end).collect();
        self.records_at(stream, base, &offsets, end)
    }

    /// Returns a push up to `end` that has the next samples at `offsets`, at most two to a batch.
    fn records_at(
        &mut self,
        stream: &TestStream,
        base: pb::Position,
        offsets: &[u64],
        end: u64,
    ) -> anyhow::Result<pb::PushRequest> {
        let mut push = self.empty(
            stream,
            Some(base),
            pb::Position {
                offset: end,
                ..base
            },
        );
        for batch in offsets
            .chunk_by(|a, b| a + 1 == *b)
            .flat_map(|run| run.chunks(2))
        {
            let Some(&first) = batch.first() else {
                continue;
            };
            let records: Vec<_> = batch.iter().map(|_| self.sample(stream.shard)).collect();
            let records = Records::encode(&records)?;
            push.batches
                .push(Batch::new(Offset::new(first), SystemClock.wall_ms(), &records).encode());
        }
        Ok(push)
    }

    /// Pushes a sample and then `bad`. Returns whether the application rejected `bad`.
    pub(super) async fn push_bad(
        &mut self,
        stream: &mut TestStream,
        bad: &str,
    ) -> Result<bool, Failure> {
        let bad_offset = stream.at.offset + 1;
        let mut push = self.records_at(stream, stream.at, &[stream.at.offset], bad_offset + 1)?;
        let bad = Records::from_values([bad]).map_err(anyhow::Error::from)?;
        push.batches
            .push(Batch::new(Offset::new(bad_offset), SystemClock.wall_ms(), &bad).encode());
        match self
            .client
            .push(push, self.timeout)
            .await
            .map(|it| it.result)
        {
            Ok(Some(PushResult::Rejected(it))) if it.offset == bad_offset => Ok(true),
            Ok(Some(PushResult::Rejected(pb::Rejected { offset, .. }))) => Err(Failure::Broken(
                format!("offset {offset} was rejected instead of {bad_offset}"),
            )),
            Ok(Some(PushResult::Accepted(pb::Accepted { next: Some(at) }))) => {
                self.accepted_records += at.offset.saturating_sub(stream.at.offset);
                stream.at = at;
                Ok(false)
            }
            // An error is allowed too, but must have no effect either.
            Ok(_) | Err(_) => Ok(true),
        }
    }

    /// Returns the next sample. In a shard, one without a key gets a key of that shard.
    fn sample(&mut self, shard: Shard) -> pb::Record {
        let sample = self.samples.get(self.record_count % self.samples.len());
        let mut record = sample.cloned().unwrap_or_default();
        let number = (self.first_number + self.record_count).to_string();
        if let Ok(text) = str::from_utf8(&record.value) {
            record.value = text.replace("{i}", &number).into();
        }
        if record.key.is_empty() && shard != Shard::WHOLE {
            let mut keys = (0..u32::MAX).map(|number| format!("key-{number}"));
            let key = keys.find(|key| shard.contains(KeyHash::of(key.as_bytes())));
            record.key = key.unwrap_or_default().into();
        }
        self.record_count += 1;
        record
    }

    /// Pushes records until the application has accepted `count` more.
    pub(super) async fn advance(
        &mut self,
        stream: &mut TestStream,
        count: u64,
    ) -> Result<(), Failure> {
        let end = stream.at.offset + count;
        let offsets: Vec<u64> = (stream.at.offset..end).collect();
        self.deliver("new records", stream, &offsets, end).await
    }

    /// Pushes records at `offsets` until the application is at `end`.
    pub(super) async fn deliver(
        &mut self,
        what: &str,
        stream: &mut TestStream,
        offsets: &[u64],
        end: u64,
    ) -> Result<(), Failure> {
        let mut left = offsets.to_vec();
        while stream.at.offset < end {
            let push = self.records_at(stream, stream.at, &left, end)?;
            // An application may accept only the first records of a push.
            let is_boundary =
                |at: u64| at == end || left.iter().any(|it| [*it, it + 1].contains(&at));
            match self.send(what, &push).await? {
                Reply::Accepted(Some(at))
                    if at.offset > stream.at.offset
                        && is_boundary(at.offset)
                        && at
                            == (pb::Position {
                                offset: at.offset,
                                ..stream.at
                            }) =>
                {
                    stream.at = at;
                }
                reply @ (Reply::Accepted(_) | Reply::WrongOffset(_)) => {
                    return Err(self.mismatch(what, Reply::Accepted(push.next), reply));
                }
            }
            left.retain(|offset| *offset >= stream.at.offset);
        }
        self.accepted_records += offsets.len() as u64;
        Ok(())
    }

    /// Queries the position of a cursor, with a push that can never be accepted.
    pub(super) async fn expect_stored(
        &self,
        stream: &TestStream,
        stored: Option<pb::Position>,
    ) -> Result<(), Failure> {
        let query = self.empty(stream, Some(position(PROBE_OFFSET)), position(PROBE_OFFSET));
        let what = format!("a query of the cursor {}", query.cursor);
        self.expect(&what, &query, Reply::WrongOffset(stored)).await
    }

    /// Sends a push that must change nothing, and checks the stored position afterwards.
    pub(super) async fn expect_refusal(
        &self,
        what: &str,
        push: &pb::PushRequest,
        stream: &TestStream,
    ) -> Result<(), Failure> {
        self.expect(what, push, Reply::WrongOffset(Some(stream.at)))
            .await?;
        self.expect_position(stream).await
    }

    pub(super) async fn expect_position(&self, stream: &TestStream) -> Result<(), Failure> {
        let check = self.empty(stream, Some(stream.at), stream.at);
        let what = format!("a check of the position {}", describe(check.base));
        self.expect(&what, &check, Reply::Accepted(check.next))
            .await
    }

    pub(super) async fn expect(
        &self,
        what: &str,
        push: &pb::PushRequest,
        expected: Reply,
    ) -> Result<(), Failure> {
        let reply = self.send(what, push).await?;
        if reply == expected {
            Ok(())
        } else {
            Err(self.mismatch(what, expected, reply))
        }
    }

    pub(super) fn mismatch(&self, what: &str, expected: Reply, reply: Reply) -> Failure {
        let name = |reply| match (reply, self.is_http) {
            (Reply::Accepted(at), true) => format!("200 with {}", describe(at)),
            (Reply::Accepted(at), false) => format!("Accepted with {}", describe(at)),
            (Reply::WrongOffset(at), true) => format!("409 with {}", describe(at)),
            (Reply::WrongOffset(at), false) => format!("WrongOffset with {}", describe(at)),
        };
        Failure::Broken(format!(
            "{what}: expected {}, but got {}",
            name(expected),
            name(reply)
        ))
    }

    /// Sends a push, again and again while the application is not ready.
    pub(super) async fn send(&self, what: &str, push: &pb::PushRequest) -> Result<Reply, Failure> {
        self.send_until(what, push, |_| false).await
    }

    /// Sends a push, and retries after errors that `is_transient` accepts.
    pub(super) async fn send_until(
        &self,
        what: &str,
        push: &pb::PushRequest,
        is_transient: fn(&Error) -> bool,
    ) -> Result<Reply, Failure> {
        let deadline = Instant::now() + self.timeout;
        loop {
            let may_retry = Instant::now() < deadline;
            match self
                .client
                .push(push.clone(), self.timeout)
                .await
                .map(|it| it.result)
            {
                Ok(Some(PushResult::Accepted(it))) => return Ok(Reply::Accepted(it.next)),
                Ok(Some(PushResult::WrongOffset(it))) => return Ok(Reply::WrongOffset(it.stored)),
                Ok(Some(PushResult::NotReady(_))) if may_retry => {}
                Err(error) if may_retry && is_transient(&error) => {}
                Ok(Some(PushResult::NotReady(_))) => {
                    return Err(anyhow!("the application is not ready").into());
                }
                Ok(Some(PushResult::Rejected(pb::Rejected { reason, .. }))) => {
                    let advice = "pass samples that it accepts, with {i} in unique ids";
                    return Err(
                        anyhow!("the application rejected a sample: {reason}; {advice}").into(),
                    );
                }
                Ok(None) => return Err(Failure::Broken(format!("{what}: the response is empty"))),
                Err(
                    error @ (Error::Unreachable { .. }
                    | Error::Disconnected { .. }
                    | Error::OtherProtocol { .. }),
                ) => {
                    return Err(anyhow!(error).into());
                }
                Err(error) => return Err(Failure::Broken(format!("{what}: {error}"))),
            }
            sleep(RETRY_DELAY).await;
        }
    }

    pub(super) async fn wait_until_reachable(&mut self) -> anyhow::Result<()> {
        let stream = self.new_stream();
        let push = self.empty(&stream, Some(stream.at), stream.at);
        match self
            .send_until("a position check in an unknown stream", &push, |error| {
                matches!(error, Error::Unreachable { .. })
            })
            .await
        {
            Ok(_) => Ok(()),
            // Every rule would fail for the same reason, such as a wrong path.
            Err(Failure::Broken(detail) | Failure::Unprepared(detail)) => Err(anyhow!(detail)),
            Err(Failure::Fatal(error)) => Err(error),
        }
    }
}

fn describe(position: Option<pb::Position>) -> String {
    position.map_or(
        "no position".to_owned(),
        |pb::Position {
             stream_id,
             epoch,
             offset,
         }| { format!("{stream_id}:{epoch}:{offset}") },
    )
}
