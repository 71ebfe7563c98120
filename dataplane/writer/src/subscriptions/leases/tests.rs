use ApplicationHealth::{Down, Healthy, Recovering, Unspecified};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const STEPS_PER_SECOND: u32 = 4;

/// A model of a pusher and its application.
struct Pod {
    name: String,
    health: ApplicationHealth,
    has_accepted_records: bool,
    /// The state that it reports for its streams while its application is not down.
    state: PushState,
    /// Whether its pushes are in flight, so that it cannot release a stream.
    is_busy: bool,
    is_silent: bool,
    load_elsewhere: usize,
    last_message_at: Instant,
    reports: BTreeMap<String, pb::StreamReport>,
}

/// A subscription with its pods, whose ids start at 1.
struct Model {
    table: LeaseTable,
    now: Instant,
    may_grant: bool,
    subscription: stored::Subscription,
    cursors: BTreeSet<String>,
    pods: BTreeMap<u64, Pod>,
    next_id: u64,
    /// The number of a lease's own records that applications have accepted. Those that are down have
    /// failed at 0 to 10.
    offset: u64,
    /// If set, an application is down exactly while it has this stream.
    poison: Option<String>,
    /// If set, every application fails the pushes of this stream, and of no other.
    bad_record: Option<String>,
    moves: Vec<Move>,
}

fn candidate(id: u64, pod: &Pod) -> Candidate<'_> {
    Candidate {
        lease_duration: LEASE_DURATION,
        id,
        pod: &pod.name,
        last_message_at: pod.last_message_at,
        health: pod.health,
        has_accepted_records: pod.has_accepted_records,
        reports: &pod.reports,
        has_reported: true,
        load_elsewhere: pod.load_elsewhere,
    }
}

impl Model {
    /// Starts with this many leases, and with healthy pods that share them. The streams are named
    /// `0000`, `0001` and so on, and the last one may lack some of its shards.
    fn new(leases: usize, pods: usize, shards: u32) -> Self {
        let streams = 0..leases.div_ceil(shards as usize);
        let mut model = Self {
            table: LeaseTable::default(),
            now: Instant::now(),
            may_grant: true,
            subscription: stored::Subscription {
                streams: streams.map(|number| format!("{number:04}")).collect(),
                ..Default::default()
            },
            cursors: BTreeSet::new(),
            pods: BTreeMap::new(),
            next_id: 1,
            offset: 0,
            poison: None,
            bad_record: None,
            moves: Vec::new(),
        };
        model.raise(shards);
        model.cursors = model.cursors.into_iter().take(leases).collect();
        for _ in 0..pods {
            model.add(Healthy);
        }
        model.run(1);
        model
    }

    fn raise(&mut self, shards: u32) {
        self.subscription.shards = if shards > 1 { shards } else { 0 };
        let cursors = self.subscription.cursors();
        let names = cursors.map(|(stream, shard)| cursor_name(stream, shard.to_field()));
        self.cursors = names.collect();
    }

    fn cursor(&self, index: usize) -> String {
        self.cursors.iter().nth(index).unwrap().clone()
    }

    fn add(&mut self, health: ApplicationHealth) -> &mut Pod {
        let id = self.next_id;
        self.next_id += 1;
        self.pods.entry(id).or_insert(Pod {
            name: id.to_string(),
            health,
            has_accepted_records: false,
            state: PushState::Waiting,
            is_busy: false,
            is_silent: false,
            load_elsewhere: 0,
            last_message_at: self.now,
            reports: BTreeMap::new(),
        })
    }

    fn pod(&mut self, id: u64) -> &mut Pod {
        self.pods.get_mut(&id).unwrap()
    }

    fn leave(&mut self, id: u64) {
        let pod = self.pods.remove(&id).unwrap();
        self.table.release(&pod.name, id, self.now);
    }

    /// Lets each pod act on its leases and report, and then updates the table.
    fn step(&mut self) {
        let mut leased: BTreeMap<u64, Vec<&str>> = BTreeMap::new();
        for (stream, lease) in self
            .table
            .leases
            .iter()
            .filter(|(_, it)| it.is_held(self.now))
        {
            leased.entry(lease.holder).or_default().push(stream);
        }
        let mut pushed = BTreeSet::new();
        for (id, pod) in self.pods.iter_mut().filter(|(_, pod)| !pod.is_silent) {
            let leased = leased.remove(id).unwrap_or_default();
            if let Some(poison) = self.poison.as_deref() {
                pod.health = if leased.contains(&poison) {
                    Down
                } else {
                    Healthy
                };
            }
            if !pod.is_busy {
                pod.reports.values_mut().for_each(|report| {
                    if report.state() == PushState::Standby {
                        report.retrying_ms = 0;
                    }
                    report.state = PushState::Standby.into();
                    report.accepted = None;
                    report.keeps_failing = false;
                });
            }
            let shard = self.subscription.cursors().next().unwrap().1.to_field();
            let spacing = shard.map_or(1, |it| u64::from(it.count));
            for stream in leased {
                let (state, offset) = if pod.health == Down {
                    (PushState::Retrying, 0)
                } else if self.bad_record.as_deref() == Some(stream) {
                    (PushState::Retrying, self.offset)
                } else {
                    (pod.state, self.offset)
                };
                let report = pod.reports.entry(stream.to_owned()).or_default();
                // A shard first reports its stored position, and then passes the records of others.
                let has_to_pass = shard.is_some() && report.accepted.is_none();
                report.set_state(state);
                report.shard = shard;
                report.accepted = Some(pb::Position {
                    offset: (offset * spacing).saturating_sub(has_to_pass.into()),
                    ..Default::default()
                });
                report.push_records = 10;
                let is_retrying = state == PushState::Retrying;
                let retrying_ms = report.retrying_ms + u64::from(1_000 / STEPS_PER_SECOND);
                report.retrying_ms = if is_retrying { retrying_ms } else { 0 };
                report.keeps_failing = report.retrying_ms >= 15_000;
                pod.has_accepted_records |= !is_retrying;
            }
            for (stream, report) in &pod.reports {
                let is_pushing = report.state() != PushState::Standby && pod.health != Down;
                assert!(
                    !is_pushing || pushed.insert(stream.clone()),
                    "{stream} has two holders"
                );
            }
        }
        self.now += Duration::from_secs(1) / STEPS_PER_SECOND;
        for pod in self.pods.values_mut().filter(|pod| !pod.is_silent) {
            pod.last_message_at = self.now;
        }
        let all: Vec<_> = self
            .pods
            .iter()
            .map(|(id, pod)| candidate(*id, pod))
            .collect();
        let changes = self.table.place(
            self.now,
            self.may_grant,
            &self.subscription,
            &self.cursors,
            &all,
        );
        self.moves.extend(changes.moves);
        let mut indexed = 0;
        for (id, streams) in self.table.holders.0.values().flatten() {
            assert!(streams.iter().all(|it| self.table.leases[it].holder == *id));
            indexed += streams.len();
        }
        assert_eq!(indexed, self.table.leases.len());
    }

    fn run(&mut self, seconds: u32) {
        for _ in 0..seconds * STEPS_PER_SECOND {
            self.step();
        }
    }

    fn streams_of(&self, id: u64) -> Vec<(&String, Grant)> {
        let streams = self.table.leases.keys();
        streams
            .filter_map(|it| Some((it, self.table.held(it, id, self.now)?)))
            .collect()
    }

    /// Returns the number of leases of each pod.
    fn loads(&self) -> Vec<usize> {
        self.pods
            .keys()
            .map(|id| self.streams_of(*id).len())
            .collect()
    }

    fn reasons(&self) -> Vec<MoveReason> {
        self.moves.iter().map(|it| it.reason).collect()
    }

    /// Replaces the table, as a change of leader does.
    fn change_leader(&mut self) {
        let mut table = LeaseTable::default();
        for (id, pod) in self.pods.iter().rev() {
            let claim = |(stream, grant): (&String, Grant)| pb::LeaseClaim {
                stream: stream.clone(),
                failovers: grant.failovers,
                shard: None,
            };
            let claims: Vec<_> = self.streams_of(*id).into_iter().map(claim).collect();
            table.claim(&candidate(*id, pod), &claims, self.now);
        }
        self.table = table;
        self.may_grant = false;
        self.run(3);
        self.may_grant = true;
    }
}

/// Runs each test with leases of whole streams, and with as many leases of shards.
macro_rules! with_and_without_shards {
    ($($test:ident,)*) => {
        mod whole_streams {
            $(#[test] fn $test() { super::$test(1); })*
        }
        mod shards {
            $(#[test] fn $test() { super::$test(8); })*
        }
    };
}

with_and_without_shards! {
    free_streams_go_to_the_healthiest_pods,
    stream_fails_over_only_from_down_to_healthy,
    lease_of_a_silent_pusher_lasts_three_seconds,
    new_pod_gets_streams_once_it_is_healthy,
    only_working_streams_move_for_balance,
    pod_that_accepts_no_records_returns_its_streams,
    pod_that_starts_failing_later_loses_its_streams,
    failover_prefers_a_pod_that_has_accepted_records,
    last_failover_does_not_return_to_a_bad_release,
    bad_record_moves_twice_and_then_stays,
    stream_that_has_moved_twice_still_leaves_a_dead_pod,
    pod_in_a_slow_crash_loop_gets_no_streams_back,
    pause_of_the_leader_moves_no_stream,
    holder_finishes_its_push_before_a_stream_moves,
    failover_does_not_wait_for_a_push_that_hangs,
    stream_returns_if_its_target_fails_during_the_move,
    thousand_streams_spread_with_the_fewest_moves,
    load_in_other_subscriptions_breaks_ties,
    rolling_update_ends_evenly,
    poison_record_stops_moving_and_ends_up_alone,
    stream_fails_over_again_after_the_failed_push,
    retry_allows_more_failovers,
    failovers_outlast_the_holder_and_the_leader,
    reconnecting_pod_keeps_its_leases,
    random_histories_converge_and_then_stand_still,
}

fn free_streams_go_to_the_healthiest_pods(shards: u32) {
    for (healths, loads) in [
        ([Healthy, Healthy, Healthy], [2, 2, 1]),
        ([Recovering, Healthy, Healthy], [0, 3, 2]),
        ([Down, Unspecified, Recovering], [0, 0, 5]),
        ([Down, Unspecified, Unspecified], [0, 3, 2]),
        ([Down, Down, Down], [2, 2, 1]),
    ] {
        let mut model = Model::new(5, 0, shards);
        for health in healths {
            model.add(health);
        }
        model.run(5);
        assert_eq!(
            (model.loads(), model.reasons()),
            (loads.to_vec(), vec![]),
            "{healths:?}"
        );
    }
}

fn stream_fails_over_only_from_down_to_healthy(shards: u32) {
    let all = [Healthy, Recovering, Unspecified, Down];
    for (holder, standby) in all
        .into_iter()
        .flat_map(|one| all.map(|other| (one, other)))
    {
        let mut model = Model::new(1, 2, shards);
        model.pod(1).health = holder;
        model.pod(2).health = standby;
        model.run(30);
        let moves = usize::from((holder, standby) == (Down, Healthy));
        assert_eq!(
            model.reasons(),
            vec![MoveReason::Failover; moves],
            "{holder:?} {standby:?}"
        );
        assert_eq!(model.loads(), [1 - moves, moves]);
    }
}

fn lease_of_a_silent_pusher_lasts_three_seconds(shards: u32) {
    let mut model = Model::new(1, 2, shards);
    model.pod(1).is_silent = true;
    for _ in 1..3 * STEPS_PER_SECOND {
        model.step();
    }
    assert_eq!(model.loads(), [1, 0]);
    model.step();
    assert_eq!(model.loads(), [0, 1]);
    model.pod(1).is_silent = false;
    model.run(30);
    let stream = model.cursor(0);
    let from = "1".into();
    let to = "2".into();
    assert_eq!(
        model.moves,
        [Move {
            stream,
            from,
            to,
            reason: MoveReason::PusherGone
        }]
    );
}

fn new_pod_gets_streams_once_it_is_healthy(shards: u32) {
    let mut model = Model::new(6, 1, shards);
    for health in [Unspecified, Down, Recovering] {
        model.add(health);
    }
    model.run(60);
    assert_eq!(model.loads(), [6, 0, 0, 0]);
    model.pod(2).health = Healthy;
    model.pod(3).health = Healthy;
    model.run(60);
    assert_eq!(model.loads(), [2, 2, 2, 0]);
    assert_eq!(model.reasons(), [MoveReason::Balance; 4]);
}

fn only_working_streams_move_for_balance(shards: u32) {
    for (state, paused, loads) in [
        (PushState::Waiting, false, [2, 2]),
        (PushState::Pushing, false, [2, 2]),
        (PushState::Waiting, true, [4, 0]),
        (PushState::Asking, false, [4, 0]),
        (PushState::Retrying, false, [4, 0]),
        (PushState::HaltedRejected, false, [4, 0]),
    ] {
        let mut model = Model::new(4, 1, shards);
        model.pod(1).state = state;
        model.subscription.paused = paused;
        model.add(Healthy);
        model.run(10);
        assert_eq!(model.loads(), loads, "{state:?} {paused}");
    }
}

fn pod_that_accepts_no_records_returns_its_streams(shards: u32) {
    let mut model = Model::new(100, 1, shards);
    model.offset = 1;
    model.add(Healthy).state = PushState::Retrying;
    let shared = [100 - BALANCE_MOVES_MAX, BALANCE_MOVES_MAX];
    // It gets another chance after 30 s, 2 minutes and 8 minutes.
    for probation in [30, 120, 480] {
        model.run(14);
        assert_eq!(model.loads(), shared, "{probation}");
        model.run(3);
        assert_eq!(model.loads(), [100, 0], "{probation}");
        model.run(probation - 3);
        assert_eq!(model.loads(), [100, 0], "{probation}");
        while model.loads() != shared {
            model.step();
        }
    }
}

fn pod_that_starts_failing_later_loses_its_streams(shards: u32) {
    let mut model = Model::new(8, 2, shards);
    model.run(60);
    model.pod(2).state = PushState::Retrying;
    model.run(14);
    assert_eq!(model.loads(), [4, 4]);
    model.run(2);
    assert_eq!(model.loads(), [8, 0]);
    assert_eq!(model.reasons(), [MoveReason::Failover; 4]);
}

fn failover_prefers_a_pod_that_has_accepted_records(shards: u32) {
    let mut model = Model::new(2, 2, shards);
    for _ in 0..3 {
        model.add(Healthy).state = PushState::Retrying;
    }
    model.pod(2).state = PushState::Retrying;
    model.run(16);
    let failover = model.moves.iter().find(|it| it.from == "2").unwrap();
    assert_eq!(failover.to, "1");
}

fn last_failover_does_not_return_to_a_bad_release(shards: u32) {
    let mut model = Model::new(1, 0, shards);
    model.add(Healthy).state = PushState::Retrying;
    model.run(1);
    let working = model.add(Healthy);
    working.has_accepted_records = true;
    working.state = PushState::Retrying;
    model.run(600);
    assert_eq!((model.loads(), model.moves.len()), (vec![0, 1], 1));
}

fn bad_record_moves_twice_and_then_stays(shards: u32) {
    for pods in 2..=5 {
        let mut model = Model::new(10, pods, shards);
        let cursor = model.cursor(3);
        model.bad_record = Some(cursor.clone());
        model.offset = 1;
        model.run(600);
        let moves = model.moves.iter().filter(|it| it.stream == cursor);
        let reasons: Vec<_> = moves.map(|it| it.reason).collect();
        let expected = [MoveReason::Failover, MoveReason::LastFailover];
        assert_eq!(reasons, expected, "{pods}");
        assert!(model.moves.len() <= 4, "{:?}", model.moves);
    }
}

fn stream_that_has_moved_twice_still_leaves_a_dead_pod(shards: u32) {
    let mut model = Model::new(1, 2, shards);
    model
        .pods
        .values_mut()
        .for_each(|pod| pod.has_accepted_records = true);
    model.bad_record = Some(model.cursor(0));
    model.run(60);
    assert_eq!((model.loads(), model.moves.len()), (vec![1, 0], 2));
    model.pod(1).health = Down;
    model.run(5);
    assert_eq!(model.loads(), [0, 1]);
}

fn pod_in_a_slow_crash_loop_gets_no_streams_back(shards: u32) {
    let mut model = Model::new(12, 2, shards);
    for _ in 0..10 {
        model.pod(2).health = Down;
        model.run(25);
        model.pod(2).health = Healthy;
        model.run(25);
    }
    assert_eq!(model.reasons(), [MoveReason::Failover; 6]);
    model.run(10);
    assert_eq!(model.loads(), [6, 6]);
}

fn pause_of_the_leader_moves_no_stream(shards: u32) {
    let mut model = Model::new(24, 3, shards);
    model.now += 2 * LEASE_DURATION;
    for silent in [[true, true], [false, true], [false, false]] {
        [model.pod(2).is_silent, model.pod(3).is_silent] = silent;
        model.run(1);
    }
    assert_eq!((model.loads(), model.reasons()), (vec![8; 3], vec![]));
}

fn holder_finishes_its_push_before_a_stream_moves(shards: u32) {
    let mut model = Model::new(100, 1, shards);
    model.pod(1).is_busy = true;
    model.add(Healthy);
    model.run(60);
    assert_eq!(model.loads(), [100 - BALANCE_MOVES_MAX, 0]);
    model.pod(1).is_busy = false;
    model.step();
    assert_eq!(model.streams_of(2).len(), BALANCE_MOVES_MAX);
}

fn failover_does_not_wait_for_a_push_that_hangs(shards: u32) {
    let mut model = Model::new(1, 2, shards);
    model.pod(1).is_busy = true;
    model.pod(1).health = Down;
    model.run(3);
    assert_eq!(model.loads(), [0, 0]);
    model.step();
    assert_eq!(model.loads(), [0, 1]);
}

fn stream_returns_if_its_target_fails_during_the_move(shards: u32) {
    let mut model = Model::new(2, 1, shards);
    model.add(Healthy);
    model.step();
    assert_eq!(model.loads(), [1, 0]);
    model.pod(2).health = Unspecified;
    model.run(10);
    assert_eq!((model.loads(), model.reasons()), (vec![2, 0], vec![]));
}

fn thousand_streams_spread_with_the_fewest_moves(shards: u32) {
    let mut model = Model::new(1_024, 1, shards);
    for _ in 1..50 {
        model.add(Healthy);
    }
    for second in 1..=10 {
        model.run(1);
        assert_eq!(model.moves.len(), second * BALANCE_MOVES_MAX);
    }
    model.run(117);
    assert_eq!(BTreeSet::from_iter(model.loads()), BTreeSet::from([20, 21]));
    assert_eq!(model.moves.len(), 1_024 - 21);
}

fn load_in_other_subscriptions_breaks_ties(shards: u32) {
    for (streams, elsewhere, loads) in [
        (1, [0, 0], [1, 0]),
        (1, [5, 5], [1, 0]),
        (1, [6, 5], [0, 1]),
        (2, [9, 0], [1, 1]),
        (2, [0, 9], [1, 1]),
    ] {
        let mut model = Model::new(streams, 1, shards);
        model.pod(1).load_elsewhere = elsewhere[0];
        model.add(Healthy).load_elsewhere = elsewhere[1];
        model.run(10);
        assert_eq!(
            (model.loads(), model.moves.len()),
            (loads.to_vec(), loads[1]),
            "{elsewhere:?}"
        );
    }
}

fn rolling_update_ends_evenly(shards: u32) {
    let mut model = Model::new(12, 3, shards);
    for old in 1..=3 {
        model.add(Recovering);
        model.run(3);
        model.pod(old + 3).health = Healthy;
        model.run(1);
        model.leave(old);
        model.step();
    }
    model.run(3);
    assert_eq!(model.loads(), [4, 4, 4]);
}

fn poison_record_stops_moving_and_ends_up_alone(shards: u32) {
    for pods in 2..=5 {
        for (state, poison) in [(PushState::Waiting, 0), (PushState::Pushing, 7)] {
            let mut model = Model::new(10, pods, shards);
            model.pods.values_mut().for_each(|pod| pod.state = state);
            let poison = model.cursor(poison);
            model.poison = Some(poison.clone());
            model.offset = 10;
            model.run(60);
            let of_poison = model.moves.iter().filter(|it| it.stream == poison);
            let reasons: Vec<_> = of_poison.map(|it| it.reason).collect();
            assert_eq!(
                reasons,
                [MoveReason::Failover, MoveReason::LastFailover],
                "{pods}"
            );
            let down = model.pods.iter().filter(|(_, pod)| pod.health == Down);
            let loads: Vec<_> = down.map(|(id, _)| model.streams_of(*id).len()).collect();
            assert_eq!(loads, [1], "{pods} {state:?}");
        }
    }
}

/// Returns a model whose only stream has used up its failovers, and is on pod 1, which is down.
fn after_last_failover(shards: u32) -> Model {
    let mut model = Model::new(1, 2, shards);
    model.poison = Some(model.cursor(0));
    model.run(60);
    model.poison = None;
    assert_eq!((model.loads(), model.moves.len()), (vec![1, 0], 2));
    model
}

fn stream_fails_over_again_after_the_failed_push(shards: u32) {
    for (state, offset, loads) in [
        (PushState::Pushing, 9, [1, 0]),
        (PushState::Pushing, 10, [0, 1]),
        (PushState::Waiting, 0, [0, 1]),
        (PushState::HaltedRejected, 0, [0, 1]),
    ] {
        let mut model = after_last_failover(shards);
        model.offset = offset;
        model.pod(1).state = state;
        for health in [Healthy, Down] {
            model.pod(1).health = health;
            model.run(1);
        }
        assert_eq!(model.loads(), loads, "{state:?} {offset}");
    }
}

fn retry_allows_more_failovers(shards: u32) {
    let mut model = after_last_failover(shards);
    model.subscription.retry_token = "again".into();
    model.run(1);
    assert_eq!(model.loads(), [0, 1]);
}

fn failovers_outlast_the_holder_and_the_leader(shards: u32) {
    let mut model = after_last_failover(shards);
    model.poison = Some(model.cursor(0));
    model.add(Healthy);
    model.leave(1);
    model.run(60);
    model.change_leader();
    model.run(60);
    assert_eq!(model.reasons()[2..], [MoveReason::PusherGone]);
    assert_eq!(model.loads(), [1, 0]);
}

fn reconnecting_pod_keeps_its_leases(shards: u32) {
    let mut model = Model::new(2, 2, shards);
    let pod = model.pods.remove(&1).unwrap();
    model.pods.insert(3, pod);
    model.table.take_over("1", 3, model.now);
    model.table.take_over("", 4, model.now);
    model.run(10);
    assert_eq!((model.loads(), model.reasons()), (vec![1, 1], vec![]));
}

fn random_event(model: &mut Model, rng: &mut StdRng) {
    let ids: Vec<_> = model.pods.keys().copied().collect();
    let id = ids[rng.random_range(0..ids.len())];
    let health = [Healthy, Healthy, Recovering, Unspecified, Down][rng.random_range(0..5_usize)];
    let is_last = ids.len() == 1;
    match rng.random_range(0..8_u8) {
        0 | 1 => {
            model.add(health);
        }
        2 if !is_last => model.leave(id),
        3 if !is_last => drop(model.pods.remove(&id)),
        4 => model.pod(id).is_busy = model.pods[&id].health != Down,
        5 => {
            model.pods.values_mut().for_each(|pod| pod.is_busy = false);
            model.change_leader();
        }
        _ => {
            model.pod(id).is_busy = false;
            model.pod(id).health = health;
        }
    }
}

fn random_histories_converge_and_then_stand_still(shards: u32) {
    for seed in 0..50 {
        let mut rng = StdRng::seed_from_u64(seed);
        let streams = rng.random_range(1..30_usize);
        let mut model = Model::new(streams, 1, shards);
        for _ in 0..30 {
            random_event(&mut model, &mut rng);
            for _ in 0..rng.random_range(0..8_u8) {
                model.step();
            }
        }
        for pod in model.pods.values_mut() {
            pod.is_busy = false;
            pod.health = if pod.health == Down { Down } else { Healthy };
        }
        model.add(Healthy);
        model.run(160);
        assert_eq!(model.loads().iter().sum::<usize>(), streams, "seed {seed}");
        let mut loads = BTreeSet::new();
        for (id, pod) in &model.pods {
            let held = model.streams_of(*id);
            if pod.health == Healthy {
                loads.insert(held.len());
                continue;
            }
            for (_, grant) in held {
                assert_eq!(
                    grant.failovers.map(|it| it.outages),
                    Some(FAILOVERS_MAX),
                    "seed {seed}"
                );
            }
        }
        assert!(
            loads.last().unwrap() - loads.first().unwrap() <= 1,
            "seed {seed}: {loads:?}"
        );
        model.moves.clear();
        model.change_leader();
        model.run(10);
        assert_eq!(model.moves, [], "seed {seed}");
    }
}

#[test]
fn raise_spreads_the_new_shards_at_once() {
    let mut model = Model::new(1, 3, 1);
    for (shards, loads) in [(4, [2, 1, 1]), (32, [11, 11, 10])] {
        model.raise(shards);
        model.step();
        assert_eq!(model.loads(), loads);
        model.run(10);
        assert_eq!((model.loads(), model.reasons()), (loads.to_vec(), vec![]));
    }
}

#[test]
fn new_pods_get_shards_of_every_stream() {
    let mut model = Model::new(2, 1, 1);
    model.raise(8);
    model.run(1);
    for (pods, each) in [(1, 4), (2, 2)] {
        for _ in 0..pods {
            model.add(Healthy);
        }
        model.run(10);
        for id in model.pods.keys() {
            let held = model.streams_of(*id);
            let of = |stream: &str| {
                held.iter()
                    .filter(|(it, _)| stream_of(it) == stream)
                    .count()
            };
            assert_eq!([of("0000"), of("0001")], [each; 2], "pod {id}");
        }
    }
}

#[test]
fn failed_push_of_a_shard_spans_the_records_of_others() {
    let mut model = Model::new(4, 1, 4);
    model.pod(1).health = Down;
    model.add(Healthy).state = PushState::Pushing;
    model.run(5);
    let failovers: Vec<_> = model
        .streams_of(2)
        .iter()
        .map(|(_, it)| it.failovers)
        .collect();
    assert_eq!(
        failovers,
        [Some(pb::Failovers {
            count: 1,
            outages: 1,
            failed_next_offset: 37
        }); 4]
    );
}
