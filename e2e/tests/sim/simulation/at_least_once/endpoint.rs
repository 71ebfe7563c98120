//! An HTTP endpoint that knows nothing of positions, and the checker of the requests that it gets.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use http::request::Parts;
use http::{Method, Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use pyramid_e2e::history::{numbered_record, record_number};
use pyramid_protocol::pb::v1::{Position, Record};
use pyramid_protocol::{KeyHash, Shard, ShardCount};
use pyramid_runtime::net::Accept;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

pub(super) const PATH: &str = "/orders";

const HANDLER_TIME: Duration = Duration::from_millis(20);
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The records take turns among this many keys, which divide evenly among the shards.
const KEYS: u32 = 16;

#[derive(Clone, Copy)]
enum Reply {
    Status(u16),
    RetryAfter,
    Hang,
    Disconnect,
}

/// A flaky endpoint has each of these in turn.
const FAILURES: [Reply; 6] = [
    Reply::Status(500),
    Reply::RetryAfter,
    Reply::Hang,
    Reply::Disconnect,
    Reply::Status(404),
    Reply::Status(302),
];

struct ExpectedEvent {
    id: String,
    key: String,
    /// The number of the previous record with this key.
    previous: Option<usize>,
    is_acknowledged: bool,
    /// The pod that has responded with `Retry-After`, and the end of that delay.
    retry_at: Option<(usize, Instant)>,
}

/// The state that the endpoints of all pods share.
pub(super) struct EndpointChecker {
    keys: Vec<String>,
    /// All records by number, including those that a recovery has lost.
    events: Vec<ExpectedEvent>,
    /// The number of the record at each offset.
    log: Vec<usize>,
    /// The offsets of the records that need a 2xx, by number.
    due: BTreeMap<usize, u64>,
    violation: Option<anyhow::Error>,
    failures: usize,
    rng: StdRng,
    pub(super) is_flaky: bool,
    /// How often a record got another 2xx.
    pub(super) repeats: usize,
    /// The pod and the record's number of each request.
    pub(super) requests: Vec<(usize, usize)>,
}

impl EndpointChecker {
    pub(super) fn new(seed: u64) -> Self {
        let key_of = |shard: Shard| {
            (0..u32::MAX)
                .map(|number| format!("k{number}"))
                .find(|key| shard.contains(KeyHash::of(key.as_bytes())))
                .unwrap()
        };
        Self {
            keys: ShardCount::new(KEYS)
                .unwrap()
                .shards()
                .map(key_of)
                .collect(),
            events: Vec::new(),
            log: Vec::new(),
            due: BTreeMap::new(),
            violation: None,
            failures: 0,
            rng: StdRng::seed_from_u64(seed),
            is_flaky: false,
            repeats: 0,
            requests: Vec::new(),
        }
    }

    /// Returns the record to append at the end of the stream, and advances `end`.
    pub(super) fn next_record(&mut self, end: &mut Position) -> Record {
        let number = self.events.len();
        let key = self.keys[self.log.len() % self.keys.len()].clone();
        self.events.push(ExpectedEvent {
            id: format!("{}-{}-{}", end.stream_id, end.epoch, end.offset),
            key: key.clone(),
            previous: self.log.iter().nth_back(self.keys.len() - 1).copied(),
            is_acknowledged: false,
            retry_at: None,
        });
        self.log.push(number);
        self.due.insert(number, end.offset);
        end.offset += 1;
        Record {
            key: key.into(),
            ..numbered_record(number as u64, 16)
        }
    }

    /// Ends the stream at `end`, and expects its records from the offset `from` again.
    pub(super) fn rewind(&mut self, from: u64, end: u64) {
        self.log.truncate(usize::try_from(end).unwrap());
        self.due.retain(|_, offset| *offset < end);
        let records = self.log.iter().copied().zip(0_u64..);
        self.due
            .extend(records.filter(|(_, offset)| *offset >= from));
    }

    /// Checks the requests so far and the stored offset of each shard. Returns whether those are past
    /// all records.
    pub(super) fn check(&mut self, stored: &[u64]) -> anyhow::Result<bool> {
        if let Some(violation) = self.violation.take() {
            return Err(violation);
        }
        let shards = ShardCount::new(u32::try_from(stored.len())?)?;
        let is_passed = |number: usize, offset: u64| {
            let shard = shards.shard_of(KeyHash::of(self.events[number].key.as_bytes()));
            stored[shard.index() as usize] > offset
        };
        if let Some((_, offset)) = self.due.iter().find(|it| is_passed(*it.0, *it.1)) {
            bail!("offset {offset} has no 2xx, but the stored offsets are {stored:?}");
        }
        let mut newest = self.log.iter().enumerate().rev().take(self.keys.len());
        Ok(newest.all(|(offset, number)| is_passed(*number, offset as u64)))
    }

    pub(super) fn has_had_every_failure(&self) -> bool {
        self.failures >= FAILURES.len()
    }

    /// Checks a request, and returns the number of its record.
    fn receive(&mut self, pod: usize, head: &Parts, body: &[u8]) -> anyhow::Result<usize> {
        let header = |name: &str| head.headers.get(name).and_then(|it| it.to_str().ok());
        let number = usize::try_from(record_number(body).context("the body is not a record")?)?;
        let event = &self.events[number];
        ensure!(head.method == Method::POST && head.uri.path() == PATH);
        ensure!(header("ce-id") == Some(event.id.as_str()));
        ensure!(header("ce-partitionkey") == Some(event.key.as_str()));
        ensure!(
            event
                .previous
                .is_none_or(|it| self.events[it].is_acknowledged),
            "the previous record of the key has no 2xx"
        );
        ensure!(
            event
                .retry_at
                .is_none_or(|(at, time)| at != pod || time <= Instant::now()),
            "the retry ignores Retry-After"
        );
        self.requests.push((pod, number));
        Ok(number)
    }

    fn reply(&mut self, pod: usize, number: usize) -> Reply {
        let event = &mut self.events[number];
        if self.is_flaky && self.rng.random_ratio(1, 8) {
            let failure = FAILURES[self.failures % FAILURES.len()];
            self.failures += 1;
            if matches!(failure, Reply::RetryAfter) {
                event.retry_at = Some((pod, Instant::now() + RETRY_AFTER));
            }
            return failure;
        }
        self.repeats += usize::from(event.is_acknowledged);
        event.is_acknowledged = true;
        self.due.remove(&number);
        Reply::Status([200, 202, 204][number % 3])
    }
}

/// Serves the endpoint of one pod.
pub(super) async fn serve(pod: usize, port: Box<dyn Accept>, checker: Arc<Mutex<EndpointChecker>>) {
    let mut connections = JoinSet::new();
    while let Ok(connection) = port.accept().await {
        let checker = Arc::clone(&checker);
        let service = service_fn(move |request| handle(pod, request, Arc::clone(&checker)));
        connections
            .spawn(http1::Builder::new().serve_connection(TokioIo::new(connection), service));
    }
}

/// Handles a request. An error closes the connection.
async fn handle(
    pod: usize,
    request: Request<Incoming>,
    checker: Arc<Mutex<EndpointChecker>>,
) -> io::Result<Response<String>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
    let received = checker.lock().receive(pod, &head, &body);
    let number = received.map_err(|error| {
        checker.lock().violation = Some(error.context(format!("pod {pod} got {head:?}")));
        io::ErrorKind::InvalidData
    })?;
    sleep(HANDLER_TIME).await;
    let reply = checker.lock().reply(pod, number);
    let response = match reply {
        Reply::Status(status) => Response::builder()
            .status(status)
            .header("location", "/other"),
        Reply::RetryAfter => Response::builder()
            .status(429_u16)
            .header("retry-after", RETRY_AFTER.as_secs()),
        Reply::Hang => return std::future::pending().await,
        Reply::Disconnect => return Err(io::ErrorKind::ConnectionReset.into()),
    };
    response.body(String::new()).map_err(io::Error::other)
}
