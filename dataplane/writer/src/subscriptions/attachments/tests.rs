use std::collections::BTreeSet;
use std::time::Duration;

use pyramid_protocol::assignment::{REPORT_TEXT_BYTES_MAX, STANDBY_REPORTS_MAX};
use pyramid_protocol::pb::stored::v1::DeliveryMode;
use pyramid_protocol::pb::v1::PushState;
use pyramid_runtime::net::Peer;
use tokio::time::{advance, sleep};

use super::group::UPDATE_PAUSE_MIN;
use super::reports::{VANISHED_FOR, VANISHED_PODS_MAX, is_failure};
use super::*;
use crate::memory::{ClientMemory, MemoryShares};
use crate::subscriptions::leases::{Grant, SPARES_MAX};

const SECOND: Duration = Duration::from_secs(1);

/// A registry whose pushers all have the same Exclusive declaration.
struct Leader {
    attachments: Attachments,
    declared: Arc<Subscription>,
    memory: Arc<ClientMemory>,
    account: MemoryAccount,
}

impl Leader {
    fn new() -> Self {
        Self::of("ab", 1)
    }

    /// Declares one stream for each character.
    fn of(streams: &str, shards: u32) -> Self {
        let memory = ClientMemory::new(&MemoryShares::of(1 << 30), 1, Arc::default());
        Self {
            attachments: Attachments::default(),
            declared: Arc::new(Subscription {
                streams: streams.chars().map(String::from).collect(),
                mode: DeliveryMode::Exclusive.into(),
                shards,
                ..Default::default()
            }),
            account: memory.account(&Peer::default()),
            memory,
        }
    }

    async fn granting(self) -> Self {
        self.attachments.set_leader_term(Some(1), LEASE_DURATION);
        advance(LEASE_DURATION).await;
        self
    }

    fn attach(&self, pod: &str) -> AttachGuard {
        self.attach_with(hello(pod))
    }

    fn attach_with(&self, hello: pb::AttachHello) -> AttachGuard {
        let attached = self.attachments.attach(hello, Caller::Local, &self.account);
        let mut attached = attached.unwrap();
        attached.declare(&self.declared, 1).unwrap();
        attached
    }

    fn start_updates(&self) -> JoinSet<()> {
        JoinSet::from_iter([self.attachments.clone().run_updates()])
    }

    fn charged_bytes(&self) -> usize {
        self.memory.used(Pool::Attachments).0
    }
}

fn hello(pod: &str) -> pb::AttachHello {
    pb::AttachHello {
        subscription: "s".into(),
        pod: pod.into(),
        ..Default::default()
    }
}

fn report_on(stream: &str, state: PushState) -> pb::AttachReport {
    let report = pb::StreamReport {
        stream: stream.into(),
        state: state.into(),
        ..Default::default()
    };
    pb::AttachReport {
        streams: vec![report],
        health: ApplicationHealth::Healthy.into(),
        ..Default::default()
    }
}

/// Returns the pusher's leases after an update that does not wait for its time.
fn held(pusher: &mut AttachGuard) -> Vec<(String, Grant)> {
    pusher.group.lock().update(Instant::now());
    pusher.renew().held
}

/// Returns which of the streams `a` and `b` each pusher holds.
fn leased<const N: usize>(all: [&mut AttachGuard; N]) -> [[bool; 2]; N] {
    all.map(held)
        .map(|held| ["a", "b"].map(|stream| held.iter().any(|it| it.0 == stream)))
}

fn heartbeat<'a>(all: impl IntoIterator<Item = &'a mut AttachGuard>) {
    for one in all {
        one.report(&pb::AttachReport::default()).unwrap();
    }
}

fn is_woken(pusher: &AttachGuard) -> bool {
    pusher.changes.has_changed().unwrap()
}

#[test]
fn state_of_a_newer_pusher_counts_as_a_failure() {
    let report = |state| pb::StreamReport {
        state,
        ..Default::default()
    };
    assert_eq!(
        [0, 99].map(|state| is_failure(&report(state))),
        [false, true]
    );
}

#[test]
fn long_texts_are_copied_up_to_a_char_boundary() {
    let leader = Leader::new();
    let long = format!("x{}", "ä".repeat(REPORT_TEXT_BYTES_MAX));
    let mut attached = leader.attach(&long);
    let before = leader.charged_bytes();
    let mut report = report_on("a", PushState::Retrying);
    report.streams[0].message.clone_from(&long);
    report.append_error.clone_from(&long);
    report.probe_error.clone_from(&long);
    attached.report(&report).unwrap();
    assert!(leader.charged_bytes() > before + REPORT_TEXT_BYTES_MAX);
    let group = attached.group.lock();
    let pusher = &group.calls[&attached.id].pusher;
    for (kept, bytes_max) in [
        (&pusher.reports["a"].message, REPORT_TEXT_BYTES_MAX),
        (&pusher.append_error, REPORT_TEXT_BYTES_MAX),
        (&pusher.probe_error, REPORT_TEXT_BYTES_MAX),
        (&pusher.hello.pod, NAME_BYTES_MAX),
    ] {
        assert_eq!(
            (kept.as_str(), kept.capacity()),
            (&long[..bytes_max - 1], bytes_max - 1)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn pusher_is_listed_while_it_is_attached() {
    let leader = Leader::new();
    let mut attached = leader.attach("p");
    let report = report_on("a", PushState::Waiting);
    attached.report(&report).unwrap();
    let pusher = Pusher {
        caller: Caller::Local,
        hello: hello("p"),
        uid: String::new(),
        reports: Arc::new([("a".to_owned(), report.streams[0].clone())].into()),
        health: ApplicationHealth::Healthy,
        has_accepted_records: false,
        append_error: String::new(),
        probe_error: String::new(),
        last_message_at: Instant::now(),
    };
    assert_eq!(leader.attachments.snapshot().pushers["s"], [pusher]);
    drop(attached);
    assert_eq!(leader.attachments.snapshot().pushers, BTreeMap::new());
}

#[tokio::test(start_paused = true)]
async fn pod_vanishes_unless_it_leaves_or_comes_back() {
    let leader = Leader::new();
    leader.attachments.set_leader_term(Some(1), LEASE_DURATION);
    let attach = |pod: &str| leader.attach(pod);
    let vanished = || {
        leader
            .attachments
            .snapshot()
            .vanished
            .remove("s")
            .map(|it| it.name)
    };
    attach("left").leave();
    drop(attach("restarted"));
    attach("restarted").leave();
    let old_call = attach("reconnected");
    let _new_call = attach("reconnected");
    drop(old_call);
    assert_eq!(vanished(), None);

    drop(attach("frozen"));
    advance(VANISHED_FOR).await;
    assert_eq!(vanished().as_deref(), Some("frozen"));
    advance(Duration::from_millis(1)).await;
    assert_eq!(vanished(), None);

    for number in 0..=VANISHED_PODS_MAX {
        drop(attach(&number.to_string()));
    }
    assert_eq!(
        leader
            .attachments
            .group("s")
            .lock()
            .departures
            .vanished
            .len(),
        VANISHED_PODS_MAX
    );
}

#[tokio::test(start_paused = true)]
async fn outlived_pod_and_furthest_position_are_remembered() {
    let leader = Leader::new();
    leader.attachments.set_leader_term(Some(1), LEASE_DURATION);
    let attach = |pod: &str, offset: u64| {
        let mut attached = leader.attach(pod);
        let accepted = Some(pb::Position {
            stream_id: 7,
            epoch: 0,
            offset,
        });
        let report = pb::StreamReport {
            stream: "a".into(),
            accepted,
            ..Default::default()
        };
        let report = pb::AttachReport {
            streams: vec![report],
            ..Default::default()
        };
        attached.report(&report).unwrap();
        attached
    };
    let outlived = || {
        leader
            .attachments
            .snapshot()
            .vanished
            .remove("s")
            .filter(|it| it.is_outlived)
            .map(|it| it.name)
    };
    let furthest = || {
        leader
            .attachments
            .snapshot()
            .departed
            .get("s")
            .map(|it| it["a"].0.offset)
    };
    drop(attach("halted", 1));
    assert_eq!((outlived(), furthest()), (None, Some(1)));
    attach("healthy", 3).leave();
    drop(attach("last", 2));
    advance(VANISHED_FOR).await;
    assert_eq!(
        (outlived().as_deref(), furthest()),
        (Some("halted"), Some(3))
    );
    advance(Duration::from_millis(1)).await;
    assert_eq!((outlived(), furthest()), (None, None));
}

#[tokio::test(start_paused = true)]
async fn broadcast_pod_that_has_left_is_absent_until_it_is_back() {
    let mut leader = Leader::new().granting().await;
    Arc::make_mut(&mut leader.declared).mode = DeliveryMode::Broadcast.into();
    let absent = || {
        let pod = leader.attachments.snapshot().vanished.remove("s")?;
        Some((pod.is_outlived, pod.has_left))
    };
    let _other = leader.attach("a");
    let mut restarting = leader.attach("b");
    let report = report_on("a", PushState::Waiting);
    restarting.report(&report).unwrap();
    restarting.leave();
    assert_eq!(absent(), Some((true, true)));
    let _back = leader.attach("b");
    assert_eq!(absent(), None);
}

#[tokio::test(start_paused = true)]
async fn new_leader_grants_no_leases_for_three_seconds() {
    let leader = Leader::new();
    let mut one = leader.attach("1");
    let mut other = leader.attach("2");
    assert_eq!(leased([&mut one]), [[false; 2]]);
    leader.attachments.set_leader_term(Some(1), LEASE_DURATION);
    assert_eq!(leased([&mut one]), [[false; 2]]);
    advance(LEASE_DURATION - Duration::from_millis(1)).await;
    heartbeat([&mut one, &mut other]);
    assert_eq!(leased([&mut one, &mut other]), [[false; 2]; 2]);
    advance(Duration::from_millis(1)).await;
    assert_eq!(
        leased([&mut one, &mut other]),
        [[true, false], [false, true]]
    );

    // The same term keeps the leases. A new term or the loss of leadership clears them.
    leader.attachments.set_leader_term(Some(1), LEASE_DURATION);
    assert_eq!(
        leased([&mut one, &mut other]),
        [[true, false], [false, true]]
    );
    for term in [None, Some(2)] {
        leader.attachments.set_leader_term(term, LEASE_DURATION);
        assert_eq!(leased([&mut one, &mut other]), [[false; 2]; 2], "{term:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn standby_pushers_are_woken_when_a_lease_is_released() {
    let leader = Leader::new();
    leader.attachments.set_leader_term(Some(1), LEASE_DURATION);
    advance(LEASE_DURATION).await;
    let mut one = leader.attach("1");
    let mut other = leader.attach("2");
    assert_eq!(
        leased([&mut one, &mut other]),
        [[true, false], [false, true]]
    );
    heartbeat([&mut one]);
    assert_eq!(leased([&mut one]), [[true, false]]);
    assert!(!is_woken(&other), "a renewal must not signal a change");
    one.leave();
    let _updates = leader.start_updates();
    sleep(2 * UPDATE_PAUSE_MIN).await;
    assert!(is_woken(&other));
    assert_eq!(leased([&mut other]), [[true; 2]]);
}

#[tokio::test(start_paused = true)]
async fn disconnected_pusher_keeps_its_leases_until_they_expire() {
    let leader = Leader::new();
    leader.attachments.set_leader_term(Some(1), LEASE_DURATION);
    advance(LEASE_DURATION).await;
    let mut one = leader.attach("1");
    assert_eq!(leased([&mut one]), [[true; 2]]);
    drop(one);
    let _updates = leader.start_updates();
    sleep(LEASE_DURATION / 2).await;
    let mut other = leader.attach("2");
    assert_eq!(leased([&mut other]), [[false; 2]]);
    let waiting_since = Instant::now();
    other.changed().await;
    assert_eq!(waiting_since.elapsed(), LEASE_DURATION / 2);
    assert_eq!(leased([&mut other]), [[true; 2]]);

    // The same pod keeps its leases on a new connection.
    drop(other);
    let mut other = leader.attach("2");
    assert_eq!(leased([&mut other]), [[true; 2]]);
    // What remains of the pushers is charged until it expires.
    drop(other);
    sleep(VANISHED_FOR).await;
    assert!(leader.charged_bytes() > 0);
    sleep(LEASE_DURATION).await;
    let groups = leader.attachments.registry.lock().groups.len();
    assert_eq!((groups, leader.charged_bytes()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn leaving_exclusive_mode_clears_the_leases() {
    let leader = Leader::new();
    leader.attachments.set_leader_term(Some(1), LEASE_DURATION);
    advance(LEASE_DURATION).await;
    let mut one = leader.attach("1");
    assert_eq!(leased([&mut one]), [[true; 2]]);
    let mut other = leader.attach("2");
    assert_eq!(leased([&mut other]), [[false; 2]]);
    one.declare(&Arc::default(), 2).unwrap();
    one.declare(&leader.declared, 3).unwrap();
    // A call that is late must not restore the declaration that it has read.
    other.declare(&Arc::default(), 2).unwrap();
    assert_eq!(
        leased([&mut other]),
        [[false, true]],
        "the streams must be reassigned"
    );
}

#[tokio::test(start_paused = true)]
async fn claimed_stream_is_reserved_until_leases_are_granted() {
    let leader = Leader::of("a", 1);
    let mut one = leader.attach("1");
    let failovers = Some(pb::Failovers {
        outages: 1,
        count: 1,
        failed_next_offset: 7,
    });
    let leases = vec![pb::LeaseClaim {
        stream: "a".into(),
        failovers,
        shard: None,
    }];
    let hello = pb::AttachHello {
        subscription: "s".into(),
        leases,
        ..Default::default()
    };
    let mut other = leader.attach_with(hello);
    leader.attachments.set_leader_term(Some(1), LEASE_DURATION);
    for left in [Duration::ZERO, Duration::ZERO, LEASE_DURATION] {
        advance(LEASE_DURATION / 3).await;
        heartbeat([&mut one, &mut other]);
        let until = Instant::now() + left;
        assert_eq!(held(&mut one), []);
        assert_eq!(
            held(&mut other),
            [("a".to_owned(), Grant { until, failovers })]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn subscriptions_with_one_stream_spread_over_the_pods() {
    let leader = Leader::of("a", 1);
    leader.attachments.set_leader_term(Some(1), LEASE_DURATION);
    advance(LEASE_DURATION).await;
    // Each pusher is listed with its pod, and with whether it holds the stream.
    let mut all = Vec::new();
    let mut grants = 0;
    for (pod, expected) in [(0, [12, 0, 0]), (1, [6, 6, 0]), (2, [4, 4, 4])] {
        for number in 0..12 {
            let subscription = format!("s{number}");
            let name = format!("pod-{pod}");
            let hello = pb::AttachHello {
                subscription,
                pod: name,
                ..Default::default()
            };
            all.push((pod, leader.attach_with(hello), false));
        }
        for _ in 0..10 {
            advance(LEASE_DURATION / 3).await;
            for (_, pusher, holds) in &mut all {
                let state = if *holds {
                    PushState::Waiting
                } else {
                    PushState::Standby
                };
                pusher.report(&report_on("a", state)).unwrap();
                let is_leased = !held(pusher).is_empty();
                grants += usize::from(is_leased && !*holds);
                *holds = is_leased;
            }
        }
        let load = |of: u8| {
            all.iter()
                .filter(|(pod, _, holds)| *pod == of && *holds)
                .count()
        };
        assert_eq!([0, 1, 2].map(load), expected);
    }
    assert!(grants <= 12 + 6 + 6, "{grants} grants");
    drop(all);
    assert_eq!(leader.attachments.registry.lock().pod_loads.len(), 0);
}

#[tokio::test(start_paused = true)]
async fn shard_is_claimed_only_with_the_current_number() {
    let leader = Leader::of("a", 4);
    let claim = |(index, count)| pb::LeaseClaim {
        stream: "a".into(),
        shard: Some(pb::Shard { index, count }),
        failovers: None,
    };
    let leases = [(0, 2), (2, 4), (7, 4)].map(claim).into();
    let hello = pb::AttachHello {
        subscription: "s".into(),
        leases,
        ..Default::default()
    };
    let mut pusher = leader.attach_with(hello);
    leader.attachments.set_leader_term(Some(1), LEASE_DURATION);
    let cursors: Vec<_> = held(&mut pusher).into_iter().map(|it| it.0).collect();
    assert_eq!(cursors, ["a#2/4"]);
}

#[tokio::test(start_paused = true)]
async fn messages_cannot_force_updates() {
    let leader = Leader::new().granting().await;
    let _updates = leader.start_updates();
    let mut pusher = leader.attach("1");
    for (is_hostile, expected) in [(false, 2), (true, 50)] {
        let mut updates = BTreeSet::new();
        for _ in 0..1_000 {
            if is_hostile {
                pusher.report(&report_on("a", PushState::Standby)).unwrap();
                leader.attach("2").leave();
            }
            pusher.renew();
            heartbeat([&mut pusher]);
            updates.insert(pusher.group.lock().updated_at);
            advance(Duration::from_millis(1)).await;
        }
        assert_eq!(updates.len(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn renewal_between_updates_outlasts_its_call() {
    let leader = Leader::new().granting().await;
    let mut one = leader.attach("1");
    heartbeat([&mut one]);
    held(&mut one);
    advance(SECOND / 2).await;
    heartbeat([&mut one]);
    assert_eq!(one.renew().held[0].1.until, Instant::now() + LEASE_DURATION);
    drop(one);
    advance(LEASE_DURATION - Duration::from_millis(1)).await;
    let mut other = leader.attach("2");
    assert_eq!(leased([&mut other]), [[false; 2]]);
    advance(Duration::from_millis(1)).await;
    assert_eq!(leased([&mut other]), [[true; 2]]);
}

#[tokio::test(start_paused = true)]
async fn missing_report_frees_a_stream_only_after_the_first() {
    let leader = Leader::new().granting().await;
    let mut one = leader.attach("1");
    one.report(&report_on("a", PushState::Pushing)).unwrap();
    held(&mut one);
    let mut other = leader.attach("2");
    other.report(&report_on("a", PushState::Standby)).unwrap();
    assert_eq!(leased([&mut one, &mut other]), [[false, true], [false; 2]]);
    let mut reconnected = leader.attach("1");
    assert_eq!(leased([&mut other]), [[false; 2]]);
    heartbeat([&mut reconnected]);
    assert_eq!(leased([&mut other]), [[true, false]]);
}

#[test]
fn standby_reports_are_kept_only_for_the_first_shards() {
    let leader = Leader::of("abcdefghij", 1);
    let mut pusher = leader.attach("1");
    for (state, kept) in [
        (PushState::Pushing, 10),
        (PushState::Standby, STANDBY_REPORTS_MAX),
    ] {
        for stream in &leader.declared.streams {
            pusher.report(&report_on(stream, state)).unwrap();
        }
        assert_eq!(
            leader.attachments.snapshot().pushers["s"][0].reports.len(),
            kept
        );
    }
}

#[tokio::test(start_paused = true)]
async fn only_holders_and_spares_of_2500_pods_are_polled() {
    let leader = Leader::of("abcdefghijklmnop", 64).granting().await;
    let mut all: Vec<_> = (0..2_500_u32)
        .map(|pod| leader.attach(&pod.to_string()))
        .collect();
    assert!(leader.charged_bytes() < 24 << 20);
    let statuses: Vec<_> = all.iter_mut().map(AttachGuard::renew).collect();
    let holders = statuses.iter().filter(|it| it.held.len() == 1).count();
    let polled = statuses.iter().filter(|it| it.poll_after.is_some()).count();
    assert_eq!((holders, polled), (1_024, 1_024 + SPARES_MAX));

    // A handover wakes the new holder and the next spare.
    all.remove(0).leave();
    advance(SECOND / 2).await;
    all[0].renew();
    assert_eq!(all.iter().filter(|it| is_woken(it)).count(), 2);
}

#[tokio::test(start_paused = true)]
async fn all_standbys_are_polled_once_spares_are_scarce() {
    let leader = Leader::of("a", 1).granting().await;
    let mut all: Vec<_> = (0..=SPARES_MAX).map(|_| leader.attach("")).collect();
    let mut last = leader.attach("");
    for (spares, is_polled) in [(SPARES_MAX / 2, false), (SPARES_MAX / 2 - 1, true)] {
        for _ in 0..3 {
            advance(SECOND).await;
            heartbeat(&mut all[..=spares]);
            all[0].renew();
        }
        assert_eq!(
            (is_woken(&last), last.renew().poll_after.is_some()),
            (is_polled, is_polled)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn leases_last_longer_with_many_pods() {
    let durations_ms = [0, 500, 501, 1_499, 1_501].map(|pods| lease_duration(pods).as_millis());
    assert_eq!(durations_ms, [3_000, 3_000, 3_006, 8_994, 9_000]);

    let leader = Leader::of("a", 1).granting().await;
    let mut holder = leader.attach("holder");
    assert_eq!(held(&mut holder)[0].1.until, Instant::now() + 3 * SECOND);
    let attach_from = |number: u32, address: u32| {
        let account = leader.memory.account(&Peer {
            address: format!("{}:1", std::net::Ipv4Addr::from(address)),
            ..Peer::default()
        });
        let hello = hello(&number.to_string());
        leader
            .attachments
            .attach(hello, Caller::Local, &account)
            .unwrap()
    };
    let _one_pod: Vec<_> = (1..1_000).map(|it| attach_from(it, 1)).collect();
    assert_eq!(holder.renew().poll_after, Some(SECOND));
    let crowd: Vec<_> = (1..1_000).map(|it| attach_from(it, it)).collect();
    assert_eq!(holder.renew().poll_after, Some(2 * SECOND));

    // The holder keeps what it was promised when the others leave.
    drop(crowd);
    let mut standby = leader.attach("standby");
    assert_eq!(standby.renew().poll_after, Some(SECOND));
    for second in 1..=6 {
        advance(SECOND).await;
        heartbeat([&mut standby]);
        let lens = [&mut holder, &mut standby].map(|it| held(it).len());
        assert_eq!(lens, if second < 6 { [1, 0] } else { [0, 1] }, "{second}");
    }
}
