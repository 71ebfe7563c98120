//! [`Probe`]: builds pushes from the sample records, sends them, and compares the responses.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use futures::future::join_all;
use pyramid_protocol::limits::PROBE_OFFSET;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::shard::position_name;
use pyramid_protocol::{Batch, Offset, Records, Shard};
use pyramid_pusher::application::{ApplicationClient, Error};
use pyramid_runtime::net::TcpConnect;
use pyramid_runtime::{Clock, Entropy, SystemClock, SystemEntropy};
use tokio::time::{Instant, sleep};

use super::samples::{MissingSample, Samples};
use super::setup::Setup;

/// The largest stream id, which a 32-bit column or a float of low precision does not hold.
const STREAM_ID: u64 = (1 << 53) - 1;

/// The number of pushes that race each other, each over a connection of its own.
pub(super) const RIVALS: u32 = 4;

/// How often a push may fail before that counts as a violation. A single error can come from a stale
/// connection in the application's pool.
pub(super) const ERRORS_MAX: usize = 2;

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The result of a rule that was not violated.
pub(super) enum Verdict {
    Pass,
    /// The rule may still be violated. The text says how to check it.
    NotChecked(String),
    /// The rule does not apply to this application, and is not reported.
    NotApplicable,
}

pub(super) type CheckResult = Result<Verdict, Failure>;

/// Why a rule did not hold.
pub(super) enum Failure {
    /// The application violated the rule.
    Broken(String),
    /// The application did not accept the ordinary pushes that prepare the rule.
    Unprepared(String),
    /// The arguments do not allow the rule to be checked. The text says what to pass.
    Unchecked(String),
    /// An instance no longer listens. The error names its address.
    Died(Error),
    /// No rule can be checked.
    Fatal(anyhow::Error),
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::Fatal(error)
    }
}

impl From<MissingSample> for Failure {
    fn from(missing: MissingSample) -> Self {
        Self::Unchecked(missing.to_string())
    }
}

/// The reason with which the application has rejected a sample.
#[derive(Debug, thiserror::Error)]
#[error(
    "the application rejected a sample: {0}; pass samples that it accepts, with {{i}} in unique ids"
)]
pub(super) struct RejectedSample(pub(super) String);

impl Failure {
    /// Marks a failure as one of a rule's preparation, which an earlier rule has checked.
    pub(super) fn unprepared(self) -> Self {
        match self {
            Self::Broken(detail) => Self::Unprepared(detail),
            Self::Unprepared(_) | Self::Unchecked(_) | Self::Died(_) | Self::Fatal(_) => self,
        }
    }

    /// Blames the setup for an instance that does not listen, because it may never have started.
    pub(super) fn while_starting(self) -> Self {
        match self {
            Self::Died(error) => Self::Fatal(anyhow!(error)),
            Self::Broken(_) | Self::Unprepared(_) | Self::Unchecked(_) | Self::Fatal(_) => self,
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
#[derive(Clone)]
pub(super) struct TestStream {
    pub(super) subscription: String,
    pub(super) name: String,
    pub(super) shard: Shard,
    pub(super) at: pb::Position,
}

impl TestStream {
    pub(super) fn cursor(&self) -> String {
        position_name(&self.subscription, &self.name, self.shard.to_field())
    }

    /// Returns a shard of the same stream, at the same position.
    pub(super) fn with_shard(&self, shard: Shard) -> Self {
        Self {
            shard,
            ..self.clone()
        }
    }
}

pub(super) struct Probe {
    pub(super) client: ApplicationClient,
    /// A client of the second instance or, without one, another client of the first.
    pub(super) second_client: ApplicationClient,
    /// Whether a second instance is known to share the database, so that it confirms pushes too.
    pub(super) has_shared_database: bool,
    /// Clients of both instances in turn.
    rivals: Vec<ApplicationClient>,
    pub(super) samples: Samples,
    stream_prefix: String,
    stream_count: usize,
    pub(super) timeout: Duration,
    /// The number of records that the application should have applied.
    pub(super) accepted_records: u64,
    /// Whether the current rule has pushed deletion events, whose effect on the count is unknown.
    pub(super) has_pushed_deletions: bool,
}

pub(super) fn position(offset: u64) -> pb::Position {
    pb::Position {
        stream_id: STREAM_ID,
        epoch: 1,
        offset,
    }
}

impl Probe {
    pub(super) fn new(setup: &Setup, samples: Vec<pb::Record>) -> anyhow::Result<Self> {
        let client = |target| ApplicationClient::new(Arc::new(TcpConnect), target);
        let target = &setup.target;
        let second_target = setup.second_target.as_ref().unwrap_or(target);
        let rivals = [target, second_target]
            .into_iter()
            .cycle()
            .take(RIVALS as usize);
        let mut random = [0; 4];
        SystemEntropy.fill(&mut random);
        let random = u32::from_le_bytes(random);
        Ok(Self {
            client: client(target)?,
            second_client: client(second_target)?,
            has_shared_database: false,
            rivals: rivals.map(client).collect::<Result<_, _>>()?,
            samples: Samples::new(samples, random)?,
            stream_prefix: format!("test-app-{random:08x}"),
            stream_count: 0,
            timeout: setup.timeout,
            accepted_records: 0,
            has_pushed_deletions: false,
        })
    }

    /// Returns a stream in which the application has no position.
    pub(super) fn new_stream(&mut self) -> TestStream {
        self.stream_count += 1;
        TestStream {
            subscription: "test-app".to_owned(),
            name: format!("{}-{}", self.stream_prefix, self.stream_count),
            shard: Shard::WHOLE,
            at: position(0),
        }
    }

    /// Returns a stream in which the application has accepted `records` records.
    pub(super) async fn started_stream(&mut self, records: u64) -> Result<TestStream, Failure> {
        let mut stream = self.new_stream();
        let prepared = async {
            self.start("the first push", &stream).await?;
            self.advance(&mut stream, records).await
        };
        prepared.await.map_err(Failure::unprepared)?;
        Ok(stream)
    }

    /// Stores the first position of a cursor.
    pub(super) async fn start(&self, what: &str, stream: &TestStream) -> Result<(), Failure> {
        let first = self.empty(stream, None, stream.at);
        self.expect(what, &first, Reply::Accepted(first.next)).await
    }

    /// Returns a push without records.
    pub(super) fn empty(
        &self,
        stream: &TestStream,
        base: Option<pb::Position>,
        next: pb::Position,
    ) -> pb::PushRequest {
        pb::PushRequest {
            subscription: stream.subscription.clone(),
            stream: stream.name.clone(),
            base,
            batches: Vec::new(),
            next: Some(next),
            // JavaScript cannot decode a higher number.
            stream_next_offset: (next.offset + 1_000).min(PROBE_OFFSET),
            omitted: None,
            erased: None,
            cursor: stream.cursor(),
            positions: [(stream.cursor(), next)].into(),
            // The client sets both.
            timeout_ms: 0,
            ticket: String::new(),
        }
    }

    /// Returns a push that can never be accepted, so that the response names the stored position.
    pub(super) fn query(&self, stream: &TestStream) -> pb::PushRequest {
        self.empty(stream, Some(position(PROBE_OFFSET)), position(PROBE_OFFSET))
    }

    /// Returns a push of the next samples.
    pub(super) fn records(
        &mut self,
        stream: &TestStream,
        base: pb::Position,
        count: u64,
    ) -> Result<pb::PushRequest, Failure> {
        let end = base.offset + count;
        let records = self.samples_at(stream, base.offset..end)?;
        Ok(self.push_of(stream, base, &records, end)?)
    }

    /// Returns the next sample for each offset.
    pub(super) fn samples_at(
        &mut self,
        stream: &TestStream,
        offsets: impl IntoIterator<Item = u64>,
    ) -> Result<Vec<(u64, pb::Record)>, MissingSample> {
        let with_sample = |offset| Ok((offset, self.samples.next(stream.shard)?));
        offsets.into_iter().map(with_sample).collect()
    }

    /// Returns a push up to `end` that has these records at their offsets, at most two to a batch.
    pub(super) fn push_of(
        &self,
        stream: &TestStream,
        base: pb::Position,
        records: &[(u64, pb::Record)],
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
        for batch in records
            .chunk_by(|(a, _), (b, _)| a + 1 == *b)
            .flat_map(|run| run.chunks(2))
        {
            let Some(&(first, _)) = batch.first() else {
                continue;
            };
            let records: Vec<_> = batch.iter().map(|(_, record)| record.clone()).collect();
            let records = Records::encode(&records)?;
            push.batches
                .push(Batch::new(Offset::new(first), SystemClock.wall_ms(), &records).encode());
        }
        Ok(push)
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
        let records = self.samples_at(stream, offsets.iter().copied())?;
        self.deliver_records(what, stream, records, end).await
    }

    /// Pushes these records at the next offsets, until the application has accepted all of them.
    pub(super) async fn deliver_next(
        &mut self,
        what: &str,
        stream: &mut TestStream,
        records: &[pb::Record],
    ) -> Result<(), Failure> {
        let end = stream.at.offset + records.len() as u64;
        let records = (stream.at.offset..end).zip(records.iter().cloned());
        self.deliver_records(what, stream, records.collect(), end)
            .await
    }

    async fn deliver_records(
        &mut self,
        what: &str,
        stream: &mut TestStream,
        mut left: Vec<(u64, pb::Record)>,
        end: u64,
    ) -> Result<(), Failure> {
        let count = left.len() as u64;
        while stream.at.offset < end {
            let push = self.push_of(stream, stream.at, &left, end)?;
            // An application may accept only the first records of a push.
            let is_boundary =
                |at: u64| at == end || left.iter().any(|(it, _)| [*it, it + 1].contains(&at));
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
                // An earlier attempt failed or was not ready, and yet moved the position.
                Reply::WrongOffset(stored) if stored == push.next => {
                    return Err(moved_by_refusal(what, stored));
                }
                reply @ (Reply::Accepted(_) | Reply::WrongOffset(_)) => {
                    return Err(mismatch(what, Reply::Accepted(push.next), reply));
                }
            }
            left.retain(|(offset, _)| *offset >= stream.at.offset);
        }
        self.accepted_records += count;
        Ok(())
    }

    /// Checks the position of a cursor without storing it.
    pub(super) async fn expect_stored(
        &self,
        stream: &TestStream,
        stored: Option<pb::Position>,
    ) -> Result<(), Failure> {
        let query = self.query(stream);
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
            Err(mismatch(what, expected, reply))
        }
    }

    /// Sends up to [`RIVALS`] pushes at once, and returns the position that each was accepted with.
    /// Errors are allowed, because a database may abort the losers.
    pub(super) async fn send_concurrently(
        &self,
        pushes: &[pb::PushRequest],
    ) -> Vec<Option<pb::Position>> {
        let calls = self
            .rivals
            .iter()
            .zip(pushes)
            .map(|(rival, push)| async move {
                match rival
                    .push(push.clone(), self.timeout)
                    .await
                    .map(|it| it.result)
                {
                    Ok(Some(PushResult::Accepted(it))) => it.next,
                    Ok(_) | Err(_) => None,
                }
            });
        join_all(calls).await
    }

    /// Repeats a push whose outcome is unknown, as the pusher would. Afterwards, no other copy of it
    /// can take effect. The push has a record at each of its offsets, or none at all.
    pub(super) async fn settle(
        &mut self,
        stream: &mut TestStream,
        push: &pb::PushRequest,
    ) -> Result<(), Failure> {
        let what = "the retry of an interrupted push";
        let ends = stream.at.offset + 1..=push.next.unwrap_or_default().offset;
        let reply = self.send_to(&self.client, what, push, |_| true).await?;
        if let Reply::Accepted(Some(at)) = reply {
            self.confirm(what, push, at).await?;
        }
        match reply {
            Reply::Accepted(Some(at)) | Reply::WrongOffset(Some(at))
                if ends.contains(&at.offset) && at == position(at.offset) =>
            {
                self.record_outcome(stream, push, at);
                Ok(())
            }
            reply @ (Reply::Accepted(_) | Reply::WrongOffset(_)) => {
                Err(mismatch(what, Reply::Accepted(push.next), reply))
            }
        }
    }

    /// Notes that `push`, which has a record at each of its offsets or none at all, took effect up to `at`.
    pub(super) fn record_outcome(
        &mut self,
        stream: &mut TestStream,
        push: &pb::PushRequest,
        at: pb::Position,
    ) {
        if push.batches.is_empty() {
            stream.at = at;
        } else {
            self.record_accepted(stream, at);
        }
    }

    /// Notes that the application has accepted a record at each offset before `next`.
    pub(super) fn record_accepted(&mut self, stream: &mut TestStream, next: pb::Position) {
        self.accepted_records += next.offset.saturating_sub(stream.at.offset);
        stream.at = next;
    }

    /// Sends a push to the first instance, and confirms it if it is accepted.
    pub(super) async fn send(&self, what: &str, push: &pb::PushRequest) -> Result<Reply, Failure> {
        let reply = self.send_to(&self.client, what, push, |_| false).await?;
        if let Reply::Accepted(Some(at)) = reply {
            self.confirm(what, push, at).await?;
        }
        Ok(reply)
    }

    /// Checks that each instance has the position `at`, with which `push` was accepted.
    ///
    /// The commit may follow the response. The handler then still holds the lock on the old
    /// position, so a check of that position waits for the commit, however late it comes.
    pub(super) async fn confirm(
        &self,
        what: &str,
        push: &pb::PushRequest,
        at: pb::Position,
    ) -> Result<(), Failure> {
        if push.base == Some(at) {
            return Ok(());
        }
        let check = |base: Option<pb::Position>| pb::PushRequest {
            subscription: push.subscription.clone(),
            stream: push.stream.clone(),
            base,
            batches: Vec::new(),
            next: base.or(Some(at)),
            stream_next_offset: push.stream_next_offset,
            omitted: None,
            erased: None,
            cursor: push.cursor.clone(),
            positions: [(push.cursor.clone(), base.unwrap_or(at))].into(),
            timeout_ms: 0,
            ticket: String::new(),
        };
        let new = check(Some(at));
        let old = check(push.base);
        let instances = [("first", &self.client), ("second", &self.second_client)];
        let count = if self.has_shared_database { 2 } else { 1 };
        for (name, client) in instances.into_iter().take(count) {
            let asked = format!("a position check at the {name} instance after {what}");
            let mut stored = match self.send_to(client, &asked, &new, is_disconnected).await? {
                Reply::Accepted(_) => continue,
                Reply::WrongOffset(stored) => stored,
            };
            if stored == push.base
                && let Reply::WrongOffset(later) =
                    self.send_to(client, &asked, &old, is_disconnected).await?
            {
                stored = later;
            }
            if stored != Some(at) {
                return Err(Failure::Broken(format!(
                    "{what}: accepted with {}, but the {name} instance then had {}; accept a push \
                     only if its transaction commits, which a caught database error can prevent",
                    describe(Some(at)),
                    describe(stored)
                )));
            }
        }
        Ok(())
    }

    /// Sends a push. It is retried until the timeout while the application is not ready, or fails
    /// with an error that `is_transient` accepts.
    pub(super) async fn send_to(
        &self,
        client: &ApplicationClient,
        what: &str,
        push: &pb::PushRequest,
        is_transient: fn(&Error) -> bool,
    ) -> Result<Reply, Failure> {
        let deadline = Instant::now() + self.timeout;
        let mut errors = 0;
        loop {
            let result = client.push(push.clone(), self.timeout).await;
            match result.map(|it| it.result) {
                Ok(Some(PushResult::Accepted(it))) => return Ok(Reply::Accepted(it.next)),
                Ok(Some(PushResult::WrongOffset(it))) => return Ok(Reply::WrongOffset(it.stored)),
                Ok(Some(PushResult::Rejected(pb::Rejected { reason, .. }))) => {
                    if push.batches.is_empty() {
                        return Err(Failure::Broken(format!("{what} was rejected: {reason}")));
                    }
                    return Err(Failure::Fatal(RejectedSample(reason).into()));
                }
                // The client has replaced a response of `pyramid_finish` with its result.
                Ok(None | Some(PushResult::SqlResponse(_))) => {
                    return Err(Failure::Broken(format!("{what}: the response is empty")));
                }
                Ok(Some(PushResult::NotReady(_))) if Instant::now() < deadline => {}
                Ok(Some(PushResult::NotReady(_))) => {
                    return Err(anyhow!("the application is not ready; see its log").into());
                }
                Err(Error::Timeout { .. }) => return Err(self.timed_out()),
                Err(error @ Error::Unreachable { .. })
                    if Instant::now() >= deadline || !is_transient(&error) =>
                {
                    return Err(Failure::Died(error));
                }
                // The application enforces the timeout too, so a late error proves nothing.
                Err(error) if Instant::now() >= deadline => return Err(anyhow!(error).into()),
                Err(error) if is_transient(&error) => {}
                Err(Error::Failed { .. }) if errors < ERRORS_MAX => errors += 1,
                Err(error @ Error::Failed { .. }) => {
                    return Err(Failure::Broken(format!("{what}: {error}")));
                }
                Err(error) => return Err(anyhow!(error).into()),
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Ends the test without a verdict, because a slow handler is not a wrong one.
    pub(super) fn timed_out(&self) -> Failure {
        Failure::Fatal(anyhow!(
            "the application did not respond within {:?}; raise --timeout, or look for a \
             transaction that it has left open",
            self.timeout
        ))
    }

    pub(super) async fn wait_until_reachable(&mut self) -> anyhow::Result<()> {
        let is_starting = |error: &Error| matches!(error, Error::Unreachable { .. });
        match self.ask_each_instance(is_starting).await {
            Ok(()) => Ok(()),
            // Every rule would fail for the same reason, such as a wrong path.
            Err(
                Failure::Broken(detail) | Failure::Unprepared(detail) | Failure::Unchecked(detail),
            ) => Err(anyhow!(detail)),
            Err(Failure::Died(error)) => Err(anyhow!(error)),
            Err(Failure::Fatal(error)) => Err(error),
        }
    }

    /// Requires a response from each instance.
    pub(super) async fn expect_alive(&mut self) -> Result<(), Failure> {
        self.ask_each_instance(is_disconnected).await
    }

    async fn ask_each_instance(&mut self, is_transient: fn(&Error) -> bool) -> Result<(), Failure> {
        let stream = self.new_stream();
        let push = self.empty(&stream, Some(stream.at), stream.at);
        let what = "a position check";
        for client in [&self.client, &self.second_client] {
            self.send_to(client, what, &push, is_transient).await?;
        }
        Ok(())
    }
}

/// A server may close an idle connection. If it has died, the next attempt cannot connect.
fn is_disconnected(error: &Error) -> bool {
    matches!(error, Error::Disconnected { .. })
}

pub(super) fn mismatch(what: &str, expected: Reply, reply: Reply) -> Failure {
    let name = |reply| match reply {
        Reply::Accepted(at) => format!("an acceptance with {}", describe(at)),
        Reply::WrongOffset(at) => format!("a mismatch with {}", describe(at)),
    };
    Failure::Broken(format!(
        "{what}: expected {}, but got {}",
        name(expected),
        name(reply)
    ))
}

pub(super) fn moved_by_refusal(what: &str, stored: Option<pb::Position>) -> Failure {
    Failure::Broken(format!(
        "{what}: not accepted, but the position moved to {}; roll back before you refuse a push, \
         because a `return` inside a transaction block usually commits",
        describe(stored)
    ))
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
