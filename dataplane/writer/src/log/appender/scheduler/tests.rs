use std::num::NonZeroU64;
use std::sync::Arc;

use pyramid_protocol::Position;
use pyramid_protocol::pb::stored::v1::{SetDrained, SetTime};
use pyramid_protocol::pb::v1 as pb;
use pyramid_state::AppendPosition;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::log::admission::Admission;
use crate::pool::{Quota, Quotas};

/// Returns the usage of a log of 10,000 MiB.
fn usage(permille: u64) -> WalUsage {
    WalUsage {
        used_bytes: (permille * 10) << 20,
        max_bytes: 10_000 << 20,
        is_disk_full: false,
        is_lowered: false,
    }
}

fn space(bytes: u64, is_exhausted: bool) -> AvailableSpace {
    AvailableSpace {
        bytes,
        append_bytes: bytes,
        reserve_bytes: 0,
        is_exhausted,
    }
}

fn of_len(len: usize) -> Records {
    Records::from_values([vec![0; len]]).unwrap()
}

/// Returns records that all have the key `k`.
fn keyed(count: usize) -> Records {
    let record = pb::Record {
        key: "k".into(),
        ..pb::Record::default()
    };
    Records::encode(&vec![record; count]).unwrap()
}

/// A scheduler with its log. Work is numbered from 0, and each stream has one session.
struct Model {
    scheduler: Scheduler<usize, usize>,
    admission: Arc<Admission>,
    log: LogStatus<'static>,
    sessions: BTreeMap<u64, SessionStream>,
    pushed: usize,
    in_flight: Vec<ProposedAppend>,
    written: Vec<usize>,
    refused: Vec<(usize, AppenderFailure)>,
}

impl Model {
    /// The tenant `slow` has a rate of 1 MB/s.
    fn new() -> Self {
        let quota = Quota {
            rate: NonZeroU64::new(1_000_000),
            share_percent: None,
        };
        let quotas = Quotas::from_iter([(Some(Tenant::named("slow")), quota)]);
        Self {
            scheduler: Scheduler::new(),
            admission: Admission::new(1 << 30, Arc::new(quotas)),
            log: LogStatus {
                now: Instant::now(),
                stamp: Stamp {
                    term: 1,
                    number: 1,
                    time_ms: 0,
                    running_ms: 0,
                },
                usage: usage(0),
                space: space(1 << 30, false),
                has_entries_in_flight: false,
                feature_level: 1,
                stream_end: &|_| Some(Offset::START),
            },
            sessions: BTreeMap::new(),
            pushed: 0,
            in_flight: Vec::new(),
            written: Vec::new(),
            refused: Vec::new(),
        }
    }

    fn admit(&mut self, tenant: &str, stream: u64, records: &Records) -> WaitingAppend<usize> {
        let append = Append {
            stream_id: StreamId::new(stream).unwrap(),
            stream_revision: 1,
            expectation: None,
            producer: None,
            records: Some(records.clone()),
            cursor: None,
        };
        let permit =
            self.admission
                .admit(&Tenant::named(tenant), append.plain_len(), self.log.usage);
        let reply = AppendReply {
            session: self.sessions.entry(stream).or_default().clone(),
            permit: permit.unwrap(),
            sender: self.pushed,
        };
        self.pushed += 1;
        WaitingAppend {
            append,
            condition: None,
            reply,
        }
    }

    fn append(&mut self, tenant: &str, stream: u64, records: &Records) {
        let waiting = self.admit(tenant, stream, records);
        self.scheduler.push_append(waiting, self.log.now);
    }

    /// Appends the key `k` to stream 1 in a new session, if the stream has never had it.
    fn append_if_new(&mut self, tenant: &str) {
        let mut waiting = self.admit(tenant, 1, &keyed(1));
        waiting.condition = Some(Box::new(Condition::new(position(0), [&b"k"[..]])));
        waiting.reply.session = SessionStream::default();
        self.scheduler.push_append(waiting, self.log.now);
    }

    fn command(&mut self, command: Command) {
        self.scheduler.push_command(command, self.pushed);
        self.pushed += 1;
    }

    /// Returns the entries that are proposed until the scheduler waits.
    fn entries(&mut self) -> Vec<Vec<usize>> {
        let mut entries = Vec::new();
        loop {
            let decision = self.scheduler.next_entry(&self.log);
            for (reply, failure) in decision.refused {
                self.refused.push((reply.sender, failure));
            }
            let entry = match decision.step {
                Step::Wait => return entries,
                Step::RefuseCommand(id, failure) => {
                    self.refused.push((id, failure));
                    continue;
                }
                Step::Command(_, id) => vec![id],
                Step::Appends(_, replies) => {
                    for (proposed, reply) in &replies {
                        assert!(reply.permit.not_before <= Some(self.log.now), "too early");
                        self.in_flight.push(*proposed);
                    }
                    replies.iter().map(|(_, reply)| reply.sender).collect()
                }
            };
            self.log.stamp.number += 1;
            self.log.has_entries_in_flight = true;
            self.written.extend(&entry);
            entries.push(entry);
        }
    }

    /// Flushes and applies all entries. Every append gets the offset 0.
    fn commit(&mut self) {
        self.scheduler.gate.flushed(self.log.stamp.number - 1);
        self.log.has_entries_in_flight = false;
        let outcome = AppendOutcome::Appended(AppendPosition {
            first: Offset::START,
            next: Offset::new(1),
            epoch: 0,
            time_ms: 0,
        });
        for proposed in self.in_flight.drain(..) {
            self.scheduler.complete(proposed, &outcome);
        }
    }
}

fn position(offset: u64) -> Position {
    Position {
        stream_id: StreamId::new(1).unwrap(),
        epoch: 0,
        offset: Offset::new(offset),
    }
}

#[test]
fn appends_that_arrive_during_a_sync_share_the_next() {
    let mut model = Model::new();
    for _ in 0..4 {
        model.append("a", 1, &of_len(1_000));
        model.entries();
    }
    assert_eq!(model.written, [0]);
    model.scheduler.gate.flushed(1);
    assert_eq!(model.entries(), [[1, 2, 3]]);
}

#[test]
fn command_is_refused_only_below_its_level() {
    let mut model = Model::new();
    for level in 0..3 {
        model.log.feature_level = level;
        model.command(Command::SetTime(SetTime {}));
        model.entries();
    }
    let failure = AppenderFailure::FeatureLevelTooLow {
        level: 0,
        required: 1,
    };
    assert_eq!(model.refused, [(0, failure)]);
    assert_eq!(model.written, [1, 2]);
}

#[test]
fn append_that_missed_an_entry_starts_the_next() {
    let mut model = Model::new();
    model.append("a", 1, &of_len(1_000_000));
    model.append("b", 2, &of_len(100_000));
    assert_eq!(model.entries(), [[1]]);
    model.append("b", 2, &of_len(100_000));
    model.commit();
    assert_eq!(model.entries(), [[0]]);
}

#[test]
fn tenant_gets_two_small_entries_beside_a_large_one() {
    let mut model = Model::new();
    model.append("loud", 1, &of_len(100_000));
    assert_eq!(model.entries(), [[0]]);
    model.append("loud", 1, &of_len(SMALL_ENTRY_BYTES));
    for _ in 0..3 {
        model.append("quiet", 2, &of_len(63 << 10));
    }
    assert_eq!(model.entries(), [[2], [3]]);
    model.commit();
    assert_eq!(model.entries(), [[1, 4]]);
}

#[test]
fn drain_waits_for_entries_in_flight_and_keeps_the_turn() {
    let mut model = Model::new();
    model.command(Command::SetTime(SetTime {}));
    assert_eq!(model.entries(), [[0]]);
    model.command(Command::SetDrained(SetDrained::default()));
    assert!(model.entries().is_empty());
    model.append("a", 1, &of_len(1));
    assert!(model.entries().is_empty());
    model.commit();
    assert_eq!(model.entries(), [[1], [2]]);
}

#[test]
fn append_without_space_keeps_the_turn_until_it_is_refused() {
    let mut model = Model::new();
    model.log.space = space(10_000, true);
    model.command(Command::SetTime(SetTime {}));
    model.append("a", 1, &of_len(10_000));
    model.append("a", 1, &of_len(1));
    assert_eq!(model.entries(), [[0]]);
    model.command(Command::SetTime(SetTime {}));
    assert!(model.entries().is_empty());
    model.commit();
    assert_eq!(model.entries(), [[3]]);
    assert_eq!(
        model.refused,
        [
            (1, AppenderFailure::LogFull),
            (2, AppenderFailure::SessionBroken)
        ]
    );
}

#[test]
fn others_pass_an_append_whose_key_is_in_flight() {
    let mut model = Model::new();
    model.append_if_new("a");
    model.append_if_new("a");
    model.append("a", 1, &of_len(1));
    assert_eq!(model.entries(), [[0, 2]]);
    assert_eq!(model.refused, []);
    model.commit();
    assert!(model.entries().is_empty());
    let wait_for = position(1);
    assert_eq!(
        model.refused,
        [(1, AppenderFailure::KeyChanged { wait_for })]
    );
}

#[test]
fn indexed_keys_fill_an_entry_and_cannot_pass_as_small() {
    let mut model = Model::new();
    model.append_if_new("loud");
    assert_eq!(model.entries(), [[0]]);
    model.commit();
    for count in [2_000, 2_000, 97, 256] {
        model.append("loud", 1, &keyed(count));
    }
    assert_eq!(model.entries(), [[1, 2]]);
    model.commit();
    assert_eq!(model.entries(), [[3, 4]]);
    model.commit();
    model.append("loud", 1, &keyed(1));
    assert_eq!(model.entries(), [[5]]);
    model.append("loud", 1, &keyed(256));
    // This stream uses no conditions.
    model.append("quiet", 2, &keyed(4_096));
    assert_eq!(model.entries(), [[7]]);
}

#[tokio::test(start_paused = true)]
async fn random_work_is_decided_once_in_order_and_without_gaps() {
    let sizes = [1, 1, 30_000, 70_000, 600_000].map(of_len);
    for seed in 0..100 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut model = Model::new();
        let mut sent = BTreeMap::<u64, Vec<usize>>::new();
        for _ in 0..100 {
            match rng.random_range(0..16) {
                0 => model.commit(),
                1 => model.log.now += Duration::from_millis(rng.random_range(0..100)),
                2 => model.log.usage = usage([0, 890][rng.random_range(0..2)]),
                3 => model.log.space = space(rng.random_range(0..4_000_000), rng.random()),
                4 if model.scheduler.needs_command() => model.command(Command::SetTime(SetTime {})),
                5 => model.append_if_new("a"),
                6..10 => drop(model.entries()),
                _ => {
                    let streams = [("a", 1), ("a", 2), ("b", 3), ("slow", 4), ("slow", 5)];
                    let (tenant, stream) = streams[rng.random_range(0..streams.len())];
                    sent.entry(stream).or_default().push(model.pushed);
                    model.append(tenant, stream, &sizes[rng.random_range(0..sizes.len())]);
                }
            }
        }
        // From here on, only the events that wake the appender cause a decision.
        model.log.space.is_exhausted = true;
        loop {
            model.commit();
            if model.entries().is_empty() {
                let Some(at) = model.scheduler.ready_at(model.log.now) else {
                    break;
                };
                model.log.now = at;
            }
        }
        let mut decided = model.written.clone();
        decided.extend(model.refused.iter().map(|(id, _)| *id));
        decided.sort_unstable();
        assert_eq!(decided, Vec::from_iter(0..model.pushed), "seed {seed}");
        for ids in sent.values() {
            let mut written = model.written.clone();
            written.retain(|id| ids.contains(id));
            assert!(
                ids.starts_with(&written),
                "seed {seed}: {written:?} of {ids:?}"
            );
        }
    }
}

#[test]
fn rate_falls_between_pressure_and_refusal() {
    let usages = [700, 702, 800, 900, 901].map(usage);
    let rates = usages.map(|usage| is_throttled(usage).then(|| rate(usage.free_bytes())));
    assert_eq!(
        rates,
        [
            None,
            Some(99 << 20),
            Some(50 << 20),
            Some(THROTTLED_RATE_MIN),
            None
        ]
    );
}

#[test]
fn tenant_with_an_entry_per_append_pays_for_the_padding() {
    let admission = Admission::new(1 << 20, Arc::default());
    let Model {
        mut scheduler,
        mut log,
        ..
    } = Model::new();
    let usage = |permille: u64| WalUsage {
        max_bytes: 100_000,
        used_bytes: permille * 100,
        ..usage(0)
    };
    log.usage = usage(701);
    for (tenant, bytes, is_first) in [("single", 1, true), ("batched", 1_000, false)] {
        let permit = admission
            .admit(&Tenant::named(tenant), bytes, usage(701))
            .unwrap();
        assert!(scheduler.charge(&permit, is_first, &log));
    }
    assert_eq!(
        admission.refused_by_wal(usage(880)),
        BTreeSet::from([Tenant::named("single")])
    );
}

#[test]
fn throttled_append_delays_only_its_own_tenant() {
    let mut throttle = Throttle::default();
    let start = Instant::now() + BURST;
    let [loud, quiet] = ["loud", "quiet"].map(Tenant::named);
    throttle.charge(&loud, 1 << 20, THROTTLED_RATE_MIN, start);
    assert_eq!(
        throttle.ready_at(&loud),
        Some(start + Duration::from_millis(240))
    );
    assert_eq!(throttle.ready_at(&quiet), None);
    throttle.charge(&quiet, 1 << 10, THROTTLED_RATE_MIN, start);
    assert!(throttle.ready_at(&quiet) < Some(start));
    // At half of the rate, a large append makes this tenant wait too.
    throttle.charge(&quiet, 1 << 20, THROTTLED_RATE_MIN, start);
    assert!(throttle.ready_at(&quiet) > Some(start + Duration::from_millis(490)));
}
