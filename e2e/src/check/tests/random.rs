//! Random histories of a correct log pass, and every injected defect is detected.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;

const HISTORY_COUNT: u64 = 300;
const STEPS: usize = 120;
const CLIENTS: usize = 4;

/// An operation that has been invoked and has not completed.
struct PendingOperation {
    op: u64,
    kind: OperationKind,
}

enum OperationKind {
    Append {
        records: Vec<u64>,
        state: AppendState,
        producer: bool,
    },
    Read {
        from: usize,
    },
    Tail,
}

/// The progress of a pending append.
#[derive(Clone, Copy)]
enum AppendState {
    Pending,
    Written(u64),
    /// An earlier attempt already wrote the records.
    Duplicate(u64),
    Refused,
}

/// A correct log that processes one append at a time, and clients that use it randomly.
struct LogModel {
    history: HistoryBuilder,
    log: Vec<u64>,
    clients: Vec<Option<PendingOperation>>,
    /// The next sequence of each client. Only even-numbered clients are producers.
    sequences: Vec<u64>,
    retries: Vec<Option<(Vec<u64>, AppendState)>>,
    acknowledged: Vec<u64>,
    next_number: u64,
    rng: StdRng,
}

impl LogModel {
    fn run(seed: u64) -> Self {
        let mut model = Self {
            history: HistoryBuilder::default(),
            log: vec![],
            clients: (0..CLIENTS).map(|_| None).collect(),
            sequences: vec![0; CLIENTS],
            retries: vec![None; CLIENTS],
            acknowledged: vec![],
            next_number: 100,
            rng: StdRng::seed_from_u64(seed),
        };
        for _ in 0..STEPS {
            let client = model.rng.random_range(0..CLIENTS);
            match model.clients[client].take() {
                None => model.invoke(client),
                Some(open) => model.advance(client, open),
            }
        }
        model
    }

    fn invoke(&mut self, client: usize) {
        let kind = match self.rng.random_range(0..10) {
            0..6 => self.start_append(client),
            6..8 => OperationKind::Read {
                from: self.rng.random_range(0..=self.log.len()),
            },
            _ => OperationKind::Tail,
        };
        let call = match &kind {
            OperationKind::Append {
                records, producer, ..
            } => {
                let id = client as u64 + 1;
                let sequence = self.sequences[client];
                append_with(
                    records,
                    producer.then_some(Producer {
                        id,
                        instance: 1,
                        sequence,
                    }),
                )
            }
            OperationKind::Read { from } => read(*from as u64, false),
            OperationKind::Tail => Invocation::Tail {
                stream: STREAM.into(),
                session: 0,
            },
        };
        let op = self.history.invoke(&client.to_string(), call);
        self.clients[client] = Some(PendingOperation { op, kind });
    }

    fn start_append(&mut self, client: usize) -> OperationKind {
        let producer = client.is_multiple_of(2);
        if let Some((records, state)) = self.retries[client].take() {
            let state = match state {
                AppendState::Written(first) | AppendState::Duplicate(first) => {
                    AppendState::Duplicate(first)
                }
                AppendState::Pending | AppendState::Refused => AppendState::Pending,
            };
            return OperationKind::Append {
                records,
                state,
                producer,
            };
        }
        let count = self.rng.random_range(1..4);
        let records = (self.next_number..self.next_number + count).collect();
        self.next_number += count;
        OperationKind::Append {
            records,
            state: AppendState::Pending,
            producer,
        }
    }

    /// Advances an operation: it takes effect, completes, or loses its response.
    fn advance(&mut self, client: usize, mut open: PendingOperation) {
        match &mut open.kind {
            OperationKind::Append { records, state, .. }
                if matches!(state, AppendState::Pending) =>
            {
                // Most appends are written. Some are refused or lost first.
                match self.rng.random_range(0..10) {
                    0 => *state = AppendState::Refused,
                    1 => return self.lose_response(client, open),
                    _ => {
                        *state = AppendState::Written(self.log.len() as u64);
                        self.log.extend_from_slice(records);
                    }
                }
                self.clients[client] = Some(open);
            }
            OperationKind::Append { .. } if self.rng.random_range(0..10) == 0 => {
                self.lose_response(client, open);
            }
            OperationKind::Append {
                records,
                state,
                producer,
            } => {
                let count = records.len() as u64;
                let (first, duplicate) = match *state {
                    AppendState::Written(first) => (first, false),
                    AppendState::Duplicate(first) => (first, true),
                    AppendState::Pending | AppendState::Refused => {
                        let op = open.op;
                        let reason = "refused".to_owned();
                        let event = HistoryEvent::Fail {
                            op,
                            reason,
                            next: None,
                        };
                        self.history.line(&client.to_string(), event);
                        self.retries[client] = producer.then(|| (records.clone(), *state));
                        return;
                    }
                };
                self.sequences[client] += count;
                self.acknowledged.extend_from_slice(records);
                let next = Some(first + count);
                let first = Some(first);
                self.history.succeed(
                    open.op,
                    OperationResult::Appended {
                        first,
                        next,
                        duplicate,
                    },
                );
            }
            OperationKind::Read { from } => {
                let first = *from as u64;
                let pieces = vec![RecordRun {
                    first,
                    records: self.log[*from..].to_vec(),
                }];
                let caught_up = Some(self.log.len() as u64);
                self.history
                    .succeed(open.op, OperationResult::Read { pieces, caught_up });
            }
            OperationKind::Tail => {
                self.history.succeed(
                    open.op,
                    OperationResult::Tail {
                        next: self.log.len() as u64,
                    },
                );
            }
        }
    }

    fn lose_response(&mut self, client: usize, open: PendingOperation) {
        let op = open.op;
        let reason = "cut off".to_owned();
        self.history
            .line(&client.to_string(), HistoryEvent::Unknown { op, reason });
        if let OperationKind::Append {
            records,
            state,
            producer: true,
        } = open.kind
        {
            self.retries[client] = Some((records, state));
        }
    }

    /// Checks the history, given the final log and the application's final table.
    fn violations(&self, log: &[u64], rows: &[(u64, u64)]) -> BTreeMap<Rule, u64> {
        let call = Invocation::Effects {
            application: "till".into(),
            stream: STREAM.into(),
            complete: true,
        };
        let position = Some(log.len() as u64);
        let outcome = OperationResult::Effects {
            rows: rows.to_vec(),
            position,
        };
        self.history
            .clone()
            .final_read(log)
            .operation("checker", call, outcome)
            .violation_counts()
    }
}

fn rows(log: &[u64]) -> Vec<(u64, u64)> {
    (0..).zip(log.iter().copied()).collect()
}

#[test]
fn correct_log_passes() {
    let mut acknowledged = 0;
    for seed in 0..HISTORY_COUNT {
        let model = LogModel::run(seed);
        assert_eq!(
            model.violations(&model.log, &rows(&model.log)),
            no_violations(),
            "seed {seed}"
        );
        acknowledged += model.acknowledged.len();
    }
    // Check that there was activity, because empty histories would pass too.
    assert!(acknowledged > 6_000, "{acknowledged} acknowledged records");
}

/// Mutates the final log of each history and asserts that every effective mutation is detected.
#[track_caller]
fn assert_detected(name: &str, change: impl Fn(&LogModel, &mut StdRng, &mut Vec<u64>)) {
    let mut changed = 0;
    for seed in 0..HISTORY_COUNT {
        let model = LogModel::run(seed);
        let mut log = model.log.clone();
        change(&model, &mut StdRng::seed_from_u64(seed), &mut log);
        if log != model.log {
            assert_ne!(
                model.violations(&log, &rows(&log)),
                no_violations(),
                "{name} in seed {seed}"
            );
            changed += 1;
        }
    }
    assert!(
        changed > HISTORY_COUNT / 2,
        "{name} changed {changed} histories"
    );
}

#[test]
fn every_lost_acknowledged_record_is_detected() {
    assert_detected("a loss", |model, rng, log| {
        if let Some(lost) = model.acknowledged.choose(rng) {
            log.retain(|record| record != lost);
        }
    });
}

#[test]
fn every_duplicate_is_detected() {
    assert_detected("a duplicate", |_, rng, log| {
        if let Some(copied) = log.choose(rng).copied() {
            log.insert(rng.random_range(0..=log.len()), copied);
        }
    });
}

#[test]
fn every_swap_with_acknowledged_record_is_detected() {
    assert_detected("a swap", |model, rng, log| {
        let Some(record) = model.acknowledged.choose(rng) else {
            return;
        };
        let one = log.iter().position(|actual| actual == record).unwrap();
        let other = rng.random_range(0..log.len());
        log.swap(one, other);
    });
}

#[test]
fn every_unsent_record_is_detected() {
    assert_detected("an unsent record", |_, rng, log| {
        log.insert(rng.random_range(0..=log.len()), 7);
    });
}

#[test]
fn every_change_of_the_table_is_detected() {
    for seed in 0..HISTORY_COUNT {
        let model = LogModel::run(seed);
        let mut rng = StdRng::seed_from_u64(seed);
        let right = rows(&model.log);
        let state = rng.random_range(0..right.len());
        let mut lost = right.clone();
        lost.remove(state);
        let mut copied = right.clone();
        copied.push((right.len() as u64, right[state].1));
        let mut exchanged = right.clone();
        exchanged[state].1 = right[(state + 1) % right.len()].1;
        for rows in [lost, copied, exchanged] {
            if rows != right {
                assert_ne!(
                    model.violations(&model.log, &rows),
                    no_violations(),
                    "seed {seed}, row {state}"
                );
            }
        }
    }
}

#[test]
fn written_append_reported_as_refused_is_detected() {
    for seed in 0..HISTORY_COUNT {
        let mut model = LogModel::run(seed);
        let once = |op: u64, lines: &[HistoryLine]| {
            let sent = |line: &&HistoryLine| matches!(&line.event, HistoryEvent::Invoke { op: o, .. } if *o == op);
            let call = lines.iter().find(sent).map(|line| line.event.clone());
            let Some(HistoryEvent::Invoke {
                call: Invocation::Append { records, .. },
                ..
            }) = call
            else {
                return false;
            };
            let same = |line: &&HistoryLine| matches!(&line.event, HistoryEvent::Invoke { call: Invocation::Append { records: r, .. }, .. } if *r == records);
            lines.iter().filter(same).count() == 1
        };
        let lines = model.history.lines.clone();
        let acknowledged = model.history.lines.iter_mut().find_map(|line| {
            let HistoryEvent::Ok {
                op,
                result: OperationResult::Appended { .. },
            } = line.event
            else {
                return None;
            };
            once(op, &lines).then_some((op, &mut line.event))
        });
        let Some((op, event)) = acknowledged else {
            continue;
        };
        *event = HistoryEvent::Fail {
            op,
            reason: "false refusal".into(),
            next: None,
        };
        assert_ne!(
            model.violations(&model.log, &rows(&model.log)),
            no_violations(),
            "seed {seed}"
        );
    }
}

#[test]
fn large_history_is_checked_quickly() {
    // A quadratic algorithm would take minutes.
    let records = 200_000;
    let log: Vec<u64> = (0..records).collect();
    let mut history = HistoryBuilder::default();
    for (first, batch) in (0..).step_by(10).zip(log.chunks(10)) {
        history = history.append(batch, first);
    }
    let report = history.read(0, &log).final_read(&log).report();
    assert_eq!(
        (report.violation_counts, report.counts.acknowledged),
        (no_violations(), records)
    );
}
