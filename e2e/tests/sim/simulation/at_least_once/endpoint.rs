//! The checker of the requests to an HTTP endpoint that knows nothing of positions.

use std::collections::BTreeMap;

use anyhow::{Context, bail, ensure};
use http::Method;
use http::request::Parts;
use pyramid_e2e::history::{numbered_record, record_number};
use pyramid_protocol::pb::v1::{Position, Record};
use pyramid_protocol::{KeyHash, Shard, ShardCount, json};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use tokio::time::Instant;

use crate::simulation::webhook::{PATH, RETRY_AFTER, Reply, WebhookHandler, header};

/// The records take turns among this many keys, which divide evenly among the shards.
const KEYS: u32 = 16;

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
    /// The records of the last request with each pod and first record.
    posted: BTreeMap<(usize, usize), Vec<usize>>,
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
            posted: BTreeMap::new(),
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

    /// Checks the stored offset of each shard. Returns whether those are past all records.
    pub(super) fn check(&self, stored: &[u64]) -> anyhow::Result<bool> {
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
}

/// The event id, the key and the value of a record in a request.
type ReceivedEvent = (Option<String>, Option<String>, Vec<u8>);

fn parse_request(head: &Parts, body: &[u8]) -> anyhow::Result<Vec<ReceivedEvent>> {
    if header(head, "content-type") != Some("application/x-ndjson") {
        let text = |name| header(head, name).map(str::to_owned);
        return Ok(vec![(
            text("ce-id"),
            text("ce-partitionkey"),
            body.to_vec(),
        )]);
    }
    let parse_line = |line: &str| {
        let line: Value = serde_json::from_str(line)?;
        let text = |name: &str| line[name].as_str().map(str::to_owned);
        let value = json::decode_value(text("value"), text("value_base64"))?;
        Ok((text("id"), text("key"), value.to_vec()))
    };
    str::from_utf8(body)?.lines().map(parse_line).collect()
}

impl WebhookHandler for EndpointChecker {
    fn receive(&mut self, pod: usize, head: &Parts, body: &[u8]) -> anyhow::Result<usize> {
        ensure!(head.method == Method::POST && head.uri.path() == PATH);
        let mut numbers = Vec::new();
        for (id, key, value) in parse_request(head, body)? {
            let number = usize::try_from(record_number(&value).context("this is not a record")?)?;
            let event = &self.events[number];
            ensure!(id.as_ref() == Some(&event.id) && key.as_ref() == Some(&event.key));
            ensure!(
                event
                    .previous
                    .is_none_or(|it| self.events[it].is_acknowledged || numbers.contains(&it)),
                "the previous record of the key has no 2xx"
            );
            ensure!(
                event
                    .retry_at
                    .is_none_or(|(at, time)| at != pod || time <= Instant::now()),
                "the retry ignores Retry-After"
            );
            self.requests.push((pod, number));
            numbers.push(number);
        }
        let first = *numbers.first().context("the batch is empty")?;
        self.posted.insert((pod, first), numbers);
        Ok(first)
    }

    fn reply(&mut self, pod: usize, first: usize) -> Reply {
        if self.is_flaky && self.rng.random_ratio(1, 8) {
            let failure = FAILURES[self.failures % FAILURES.len()];
            self.failures += 1;
            if matches!(failure, Reply::RetryAfter) {
                self.events[first].retry_at = Some((pod, Instant::now() + RETRY_AFTER));
            }
            return failure;
        }
        for number in &self.posted[&(pod, first)] {
            let event = &mut self.events[*number];
            self.repeats += usize::from(event.is_acknowledged);
            event.is_acknowledged = true;
            self.due.remove(number);
        }
        Reply::Status([200, 202, 204][first % 3])
    }
}
