//! Clients that compete for a few keys and cursors, and record each attempt for the checker.
//!
//! All of them send at the same moments and share what they know about the stream. They therefore
//! decide from the same position or value while the appends of the others are in flight.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use parking_lot::Mutex;
use pyramid_e2e::check::conditions::{Append, Attempt, Outcome};
use pyramid_e2e::history::{RECORD_KEYS, numbered_record};
use pyramid_protocol::Records;
use pyramid_protocol::pb::v1::append_response::Result as AppendResult;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{AppendRequest, CursorUpdate, Effect, Position, Reason};
use pyramid_runtime::net::channel;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::transport::Channel;

use super::{ConditionEvent, ConditionEvents};
use crate::simulation::admin::ORDERS;
use crate::simulation::network::{Host, SimNetwork};

/// The time between two bursts. Each client sends at most one attempt in each.
const BURST_INTERVAL: Duration = Duration::from_millis(250);

/// The time after which the outcome of an attempt is unknown.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(700);

/// These are indexes in [`RECORD_KEYS`]. Hot keys collide within a burst, and a cold key often has
/// its last record in an earlier term.
const HOT_KEYS: Range<u64> = 1..4;
const COLD_KEYS: Range<u64> = 4..16;
const PROBE_KEY: u64 = 16;

/// A stale position is one of this many newest ones.
const STALE_POSITIONS: usize = 100;

const CURSORS: [&str; 2] = ["relay", "outbox"];

const VALUE_BYTES: usize = 16;

/// What a client sends.
#[derive(Clone, Copy)]
pub(super) enum Role {
    Conditional,
    Unconditional,
    CursorMove,
    /// The client stays with a former leader for as long as that responds to its checks.
    CursorCheck,
}

pub(super) const ROLES: [Role; 9] = [
    Role::Conditional,
    Role::Conditional,
    Role::Conditional,
    Role::Conditional,
    Role::Unconditional,
    Role::CursorMove,
    Role::CursorMove,
    Role::CursorMove,
    Role::CursorCheck,
];

/// The history and the knowledge that all clients share.
pub(super) struct Workload {
    started: Instant,
    state: Mutex<WorkloadState>,
}

#[derive(Default)]
struct WorkloadState {
    /// The appends of this epoch.
    appends: Vec<Append>,
    /// The source of the history's times, of record numbers and of cursor values.
    counter: u64,
    /// Ends of the stream that responses have shown, in all epochs and in ascending order.
    positions: Vec<Position>,
    /// The value of each cursor in the last response, which a recovery may have lost.
    cursors: BTreeMap<String, String>,
    events: ConditionEvents,
}

impl Workload {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            state: Mutex::default(),
        }
    }

    pub(super) async fn wait_for_burst(&self) {
        let bursts = self.started.elapsed().as_millis() / BURST_INTERVAL.as_millis();
        sleep_until(self.started + BURST_INTERVAL * u32::try_from(bursts + 1).unwrap()).await;
    }

    pub(super) fn count(&self, event: ConditionEvent, has_happened: bool) {
        if has_happened {
            *self.state.lock().events.entry(event).or_default() += 1;
        }
    }

    pub(super) fn events(&self) -> ConditionEvents {
        self.state.lock().events.clone()
    }

    /// Ends the history of an epoch. No client may be running.
    pub(super) fn take_appends(&self) -> Vec<Append> {
        std::mem::take(&mut self.state.lock().appends)
    }

    pub(super) fn add_position(&self, position: Position) {
        let mut state = self.state.lock();
        let order = |it: &Position| (it.epoch, it.offset);
        if state.positions.last().map(order) < Some(order(&position)) {
            state.positions.push(position);
        }
    }

    pub(super) fn newest_position(&self) -> Position {
        self.older_position(0)
    }

    /// Returns the position that this many newer ones follow, or else the oldest one.
    fn older_position(&self, age: usize) -> Position {
        let state = self.state.lock();
        state.positions[state.positions.len().saturating_sub(age + 1)]
    }

    fn next_number(&self) -> u64 {
        let mut state = self.state.lock();
        state.counter += 1;
        state.counter
    }

    /// Returns the number of a new record with the key at this index.
    fn new_record(&self, key: u64) -> u64 {
        self.next_number() * RECORD_KEYS.len() as u64 + key
    }

    /// Adds an append to the history, and returns its index.
    fn add_append(&self, append: Append) -> usize {
        let mut state = self.state.lock();
        state.appends.push(append);
        state.appends.len() - 1
    }

    fn start_attempt(&self, index: usize) {
        let sent_at = self.next_number();
        let attempt = Attempt {
            sent_at,
            ended_at: u64::MAX,
            outcome: Outcome::Unknown,
        };
        self.state.lock().appends[index].attempts.push(attempt);
    }

    /// Records the response to the last attempt of an append, or its absence.
    fn end_attempt(&self, index: usize, result: Option<AppendResult>) -> anyhow::Result<Outcome> {
        let outcome = match result {
            None => Outcome::Unknown,
            Some(AppendResult::Appended(appended)) => {
                let stream_id = appended.stream_id;
                let epoch = appended.epoch;
                let offset = appended.next_offset.context("no next offset")?;
                self.add_position(Position {
                    stream_id,
                    epoch,
                    offset,
                });
                Outcome::Appended(appended.first_offset.context("no first offset")?)
            }
            Some(AppendResult::Refused(refusal)) => match (refusal.reason(), &refusal.detail) {
                _ if refusal.effect() == Effect::Unknown => Outcome::Unknown,
                (Reason::KeyChanged, Some(Detail::WaitFor(position))) => {
                    // With the epoch of the request, it could be a position that a recovery has lost.
                    let epoch = self.newest_position().epoch;
                    ensure!(position.epoch == epoch, "not in epoch {epoch}: {refusal:?}");
                    self.add_position(*position);
                    Outcome::KeyChanged(position.offset)
                }
                (Reason::WrongCursor, Some(Detail::CursorValue(value))) => {
                    Outcome::WrongCursor(value.clone())
                }
                (Reason::EpochChanged, _) => Outcome::EpochChanged,
                _ if refusal.retry => Outcome::Refused,
                _ => bail!("unexpected refusal: {refusal:?}"),
            },
        };
        let ended_at = self.next_number();
        let mut state = self.state.lock();
        let attempt = state.appends[index]
            .attempts
            .last_mut()
            .context("no attempt")?;
        attempt.ended_at = ended_at;
        attempt.outcome = outcome.clone();
        Ok(outcome)
    }
}

/// A client that tries the next replica after each failure.
pub(super) struct SimClient {
    workload: Arc<Workload>,
    /// The first one gets the next attempt.
    replicas: Vec<WriterClient<Channel>>,
    rng: StdRng,
}

impl SimClient {
    pub(super) fn new(
        workload: &Arc<Workload>,
        network: &SimNetwork,
        addresses: &[String],
        seed: u64,
    ) -> anyhow::Result<Self> {
        let mut replicas = Vec::new();
        for address in addresses {
            replicas.push(WriterClient::new(channel(
                network.connector(Host::Clients),
                address,
            )?));
        }
        Ok(Self {
            workload: Arc::clone(workload),
            replicas,
            rng: StdRng::seed_from_u64(seed),
        })
    }

    /// Sends appends until the task is dropped, or a response is unexpected.
    pub(super) async fn run(mut self, role: Role) -> anyhow::Result<()> {
        loop {
            self.workload.wait_for_burst().await;
            match role {
                Role::Conditional => self.append_conditionally().await?,
                Role::Unconditional => {
                    let records = self.records();
                    self.send(Append {
                        records,
                        ..Append::default()
                    })
                    .await?;
                }
                Role::CursorMove => self.update_cursor(true).await?,
                Role::CursorCheck => self.update_cursor(false).await?,
            }
        }
    }

    /// Writes a record with the key that no other client uses, and returns a position before it.
    pub(super) async fn change_probe_key(&mut self) -> anyhow::Result<Position> {
        let position = self.workload.newest_position();
        loop {
            let records = vec![self.workload.new_record(PROBE_KEY)];
            if self
                .send(Append {
                    records,
                    ..Append::default()
                })
                .await?
                != Outcome::Unknown
            {
                return Ok(position);
            }
        }
    }

    /// Appends a record with that key if it is unchanged since `position`.
    pub(super) async fn try_probe_key(&mut self, position: Position) -> anyhow::Result<Outcome> {
        let records = vec![self.workload.new_record(PROBE_KEY)];
        self.send(Append {
            records,
            unchanged_since: Some(position),
            ..Append::default()
        })
        .await
    }

    /// Returns one or two new records.
    fn records(&mut self) -> Vec<u64> {
        let keys = if self.rng.random_ratio(1, 2) {
            HOT_KEYS
        } else {
            COLD_KEYS
        };
        let count = self.rng.random_range(1..=2_u32);
        (0..count)
            .map(|_| {
                self.workload
                    .new_record(self.rng.random_range(keys.clone()))
            })
            .collect()
    }

    async fn append_conditionally(&mut self) -> anyhow::Result<()> {
        let is_stale = self.rng.random_ratio(1, 4);
        let age = if is_stale {
            self.rng.random_range(1..STALE_POSITIONS)
        } else {
            0
        };
        let since = self.workload.older_position(age);
        let records = self.records();
        let append = Append {
            records,
            unchanged_since: Some(since),
            ..Append::default()
        };
        let started = Instant::now();
        let outcome = self.send(append).await?;
        let has_passed = matches!(outcome, Outcome::Appended(offset) if offset > since.offset);
        self.workload.count(ConditionEvent::Passed, has_passed);
        let is_concurrent = !is_stale && started.elapsed() < BURST_INTERVAL;
        let is_refused = matches!(outcome, Outcome::KeyChanged(_));
        self.workload.count(
            ConditionEvent::ConcurrentConflict,
            is_concurrent && is_refused,
        );
        Ok(())
    }

    /// Checks a cursor, or moves it: with records, without any, or with a split.
    async fn update_cursor(&mut self, is_move: bool) -> anyhow::Result<()> {
        let name = CURSORS[self.rng.random_range(0..CURSORS.len())].to_owned();
        let base = self
            .workload
            .state
            .lock()
            .cursors
            .get(&name)
            .cloned()
            .unwrap_or_default();
        let next = if is_move {
            format!("v{}", self.workload.next_number())
        } else {
            base.clone()
        };
        let has_records = is_move && self.rng.random_ratio(2, 3);
        let is_split = is_move && !has_records && self.rng.random_ratio(1, 2);
        let shards = if is_split {
            1_u32 << self.rng.random_range(1..=3_u32)
        } else {
            0
        };
        let others = (0..shards)
            .map(|it| (format!("{name}#{it}/{shards}"), next.clone()))
            .collect();
        let cursor = Some(CursorUpdate {
            name: name.clone(),
            base,
            next: next.clone(),
            others,
        });
        let records = if has_records {
            self.records()
        } else {
            Vec::new()
        };
        let outcome = self
            .send(Append {
                records,
                cursor,
                ..Append::default()
            })
            .await?;

        let has_passed = matches!(outcome, Outcome::Appended(_));
        let workload = &self.workload;
        workload.count(ConditionEvent::PassedCheck, has_passed && !is_move);
        workload.count(
            ConditionEvent::MoveWithoutRecords,
            has_passed && is_move && !has_records,
        );
        workload.count(ConditionEvent::Split, has_passed && is_split);
        workload.count(ConditionEvent::RefusedMove, !has_passed && is_move);
        let value = if let Outcome::WrongCursor(value) = outcome {
            value
        } else {
            next
        };
        workload.state.lock().cursors.insert(name, value);
        Ok(())
    }

    /// Sends an append until the leader decides on it. After an unknown outcome, only an append with
    /// a condition or a cursor is sent again.
    async fn send(&mut self, append: Append) -> anyhow::Result<Outcome> {
        let mut records = Vec::new();
        for number in &append.records {
            Records::encode_into(&numbered_record(*number, VALUE_BYTES), &mut records);
        }
        let request = AppendRequest {
            stream: ORDERS.to_owned(),
            records: records.into(),
            unchanged_since: append.unchanged_since,
            cursor: append.cursor.clone(),
            ..AppendRequest::default()
        };
        let may_resend = request.unchanged_since.is_some() || request.cursor.is_some();
        let index = self.workload.add_append(append);
        let mut is_resent = false;
        loop {
            self.workload.start_attempt(index);
            let call = Box::pin(call(self.replicas[0].clone(), request.clone()));
            let result = timeout(RESPONSE_TIMEOUT, call).await.ok().flatten();
            let outcome = self.workload.end_attempt(index, result)?;
            if !matches!(outcome, Outcome::Refused | Outcome::Unknown) {
                let is_refused = !matches!(outcome, Outcome::Appended(_));
                self.workload
                    .count(ConditionEvent::RefusedResend, is_resent && is_refused);
                self.workload.count(
                    ConditionEvent::LostPosition,
                    outcome == Outcome::EpochChanged,
                );
                return Ok(outcome);
            }
            self.replicas.rotate_left(1);
            self.workload.wait_for_burst().await;
            is_resent |= outcome == Outcome::Unknown;
            if is_resent && !may_resend {
                return Ok(outcome);
            }
        }
    }
}

/// Sends one append in a session of its own. Returns `None` if the call fails.
async fn call(mut writer: WriterClient<Channel>, request: AppendRequest) -> Option<AppendResult> {
    let mut responses = writer
        .append(tokio_stream::iter([request]))
        .await
        .ok()?
        .into_inner();
    responses.message().await.ok()??.result
}
