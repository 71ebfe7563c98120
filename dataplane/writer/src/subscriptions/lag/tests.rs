use std::time::Duration;

use pyramid_protocol::limits::{ID_MAX, NAME_BYTES_MAX, SUBSCRIPTION_STREAMS_MAX};
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_state::ControlOutcome;
use pyramid_state::fixture::{
    ORDERS, START_MS, TestLog, commit, create, key_stored, object, op, seal, trim,
};
use pyramid_state::view::{StateImage, View};

use super::round::{ENTRY_BYTES_MAX, next_round};
use super::*;
use crate::subscriptions::attachments::reports::SILENCE_MAX;

fn declaration(name: &str, streams: &[&str]) -> Subscription {
    Subscription {
        object: object(1),
        name: name.into(),
        streams: streams.iter().map(|name| (*name).to_owned()).collect(),
        start_from: StartFrom::Earliest.into(),
        mode: DeliveryMode::Broadcast.into(),
        ..Subscription::default()
    }
}

fn declare(log: &mut TestLog, subscription: Subscription) {
    let put = stored::PutSubscription {
        archived_ends: Vec::new(),
        subscription: Some(subscription),
        expected: None,
    };
    assert_eq!(
        log.command(Command::PutSubscription(put)),
        ControlOutcome::SubscriptionPut
    );
}

fn wait(log: &mut TestLog, ms: u64) {
    log.time_ms += ms;
    log.running_ms += ms;
}

/// Returns a log with the subscription `s` and ten records, which are 10 s to 1 s old.
fn ten_records() -> TestLog {
    let mut log = TestLog::with_orders(0);
    declare(&mut log, declaration("s", &["orders"]));
    for _ in 0..10 {
        log.appended(op(ORDERS, 1));
        wait(&mut log, 1_000);
    }
    log
}

/// Ships the ten records in five chunks of 100 bytes, which are sealed a second apart.
fn ship(log: &mut TestLog) {
    log.command(key_stored(ORDERS, 3));
    for number in 0..5 {
        let intent = log.next_id().index;
        let base = u64::from(number) * 2;
        log.command(seal(ORDERS, base, base + 2));
        let mut committed = commit(intent, base, base + 2, (number, number + 1));
        let chunk = committed.chunk.as_mut().unwrap();
        chunk.first_time_ms = START_MS + base * 1_000;
        chunk.last_time_ms = chunk.first_time_ms + 1_000;
        assert_eq!(
            log.command(Command::ChunkCommitted(committed)),
            ControlOutcome::Committed
        );
        wait(log, 1_000);
    }
}

/// Moves the five chunks into a page.
fn paged(log: &TestLog) -> TestLog {
    log.recovered(|image| {
        let stream = &mut image.streams[0];
        let chunks = std::mem::take(&mut stream.chunks);
        stream.pages = vec![stored::PageRef {
            next_offset: 10,
            chunk_count: 5,
            total_len: 500,
            oldest_next_offset: 2,
            oldest_total_len: 100,
            oldest_sealed_running_ms: chunks[0].sealed_running_ms,
            last_time_ms: chunks[4].last_time_ms,
            sealed_running_ms: chunks[4].sealed_running_ms,
            ..Default::default()
        }];
    })
}

fn report(stream: &str, stream_id: u64, offset: u64) -> pb::StreamReport {
    let accepted = Some(pb::Position {
        stream_id,
        epoch: 0,
        offset,
    });
    pb::StreamReport {
        stream: stream.into(),
        accepted,
        ..Default::default()
    }
}

fn at(offset: u64) -> pb::StreamReport {
    report("orders", ORDERS, offset)
}

fn in_state(state: PushState, report: pb::StreamReport) -> pb::StreamReport {
    pb::StreamReport {
        state: state.into(),
        ..report
    }
}

fn no_position(state: PushState) -> pb::StreamReport {
    in_state(
        state,
        pb::StreamReport {
            accepted: None,
            ..at(0)
        },
    )
}

fn pusher(name: &str, pod: &str, reports: impl IntoIterator<Item = pb::StreamReport>) -> Pusher {
    Pusher {
        caller: Caller::Local,
        hello: pb::AttachHello {
            subscription: name.into(),
            pod: pod.into(),
            ..Default::default()
        },
        uid: "uid".into(),
        reports: Arc::new(
            reports
                .into_iter()
                .map(|it| (cursor_name(&it.stream, it.shard), it))
                .collect(),
        ),
        health: pb::ApplicationHealth::Unspecified,
        has_accepted_records: false,
        append_error: String::new(),
        probe_error: String::new(),
        last_message_at: Instant::now(),
    }
}

fn snapshot(log: &TestLog, attached: &[Pusher]) -> LagSnapshot {
    let mut pushers: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for pusher in attached {
        pushers
            .entry(pusher.hello.subscription.clone())
            .or_default()
            .push(pusher.clone());
    }
    LagSnapshot {
        state: log.state.clone(),
        live: log.live.clone(),
        archived_ends: None,
        archive_interval_ms: 60_000,
        pushers,
        final_reports: BTreeMap::new(),
        vanished: BTreeMap::new(),
        departed: BTreeMap::new(),
        now: attached
            .first()
            .map_or_else(Instant::now, |it| it.last_message_at),
        time_ms: log.time_ms,
        running_ms: log.running_ms,
    }
}

fn stats(snapshot: &LagSnapshot, name: &str) -> pb::SubscriptionStats {
    snapshot
        .of(snapshot.state.subscription(name).unwrap())
        .stats(LISTED_STREAMS, false)
}

/// Returns the lag of `s` in records and in seconds, and its source, with one Pod per report.
fn lag(log: &TestLog, reports: &[pb::StreamReport]) -> (Option<u64>, Option<u64>, PositionSource) {
    let pushers: Vec<_> = reports
        .iter()
        .map(|it| pusher("s", "", [it.clone()]))
        .collect();
    let stats = stats(&snapshot(log, &pushers), "s");
    let source = stats.streams[0].source();
    assert_eq!(
        stats.stale_streams,
        u32::from(source != PositionSource::Reported)
    );
    (stats.lag_records, stats.lag_ms.map(|ms| ms / 1_000), source)
}

/// Runs one round, and returns the names of the subscriptions that it recorded.
async fn record(log: &mut TestLog, pushers: &[Pusher], resume_after: &mut String) -> Vec<String> {
    let round = next_round(&snapshot(log, pushers), resume_after).await;
    let names = round.changes.iter().map(|it| it.name.clone()).collect();
    let command = stored::RememberPositions {
        subscriptions: round.changes,
    };
    assert!(command.encoded_len() <= ENTRY_BYTES_MAX);
    log.command(Command::RememberPositions(command));
    *resume_after = round.resume_after;
    names
}

/// Runs one round with one Pod per report, and returns whether it recorded anything.
async fn remember(log: &mut TestLog, reports: &[pb::StreamReport]) -> bool {
    let pushers: Vec<_> = reports
        .iter()
        .map(|it| pusher("s", "", [it.clone()]))
        .collect();
    !record(log, &pushers, &mut String::new()).await.is_empty()
}

#[test]
fn new_subscription_lags_from_its_start() {
    let mut log = ten_records();
    assert_eq!(lag(&log, &[]), (Some(10), Some(10), PositionSource::Start));
    log.command(trim(ORDERS, 4));
    assert_eq!(lag(&log, &[]), (Some(6), Some(6), PositionSource::Start));
    let start_from = StartFrom::Latest.into();
    declare(
        &mut log,
        Subscription {
            start_from,
            ..declaration("s", &["orders"])
        },
    );
    assert_eq!(lag(&log, &[]), (None, None, PositionSource::Unspecified));
    log.command(trim(ORDERS, 10));
    assert_eq!(lag(&log, &[]), (Some(0), Some(0), PositionSource::Start));
    declare(&mut log, declaration("s", &["missing", "orders"]));
    let stats = stats(&snapshot(&log, &[]), "s");
    assert_eq!(
        (stats.lag_records, stats.lag_ms, stats.stale_streams),
        (None, None, 2)
    );
}

#[tokio::test(start_paused = true)]
async fn pusher_that_is_furthest_behind_is_remembered() {
    let mut log = ten_records();
    assert_eq!(
        lag(&log, &[at(7), at(3), at(9)]),
        (Some(7), Some(7), PositionSource::Reported)
    );
    assert!(remember(&mut log, &[at(7), at(3), at(9)]).await);
    assert!(
        !remember(&mut log, &[at(8), at(3)]).await,
        "nothing has changed"
    );
    assert!(!remember(&mut log, &[]).await);
    wait(&mut log, 60_000);
    let remembered = (Some(7), Some(67), PositionSource::Remembered);
    assert_eq!(lag(&log, &[]), remembered);
    assert_eq!(lag(&log, &[no_position(PushState::Retrying)]), remembered);
    assert_eq!(
        lag(&log, &[at(10), no_position(PushState::Asking)]),
        remembered
    );
}

#[test]
fn standby_and_replaced_attachments_do_not_count() {
    let mut log = ten_records();
    let reconnected = [pusher("s", "p", [at(1)]), pusher("s", "p", [at(10)])];
    let found = stats(&snapshot(&log, &reconnected), "s");
    assert_eq!((found.pusher_count, found.lag_records), (1, Some(0)));
    let mode = DeliveryMode::Exclusive.into();
    declare(
        &mut log,
        Subscription {
            mode,
            ..declaration("s", &["orders"])
        },
    );
    for other in [PushState::Standby, PushState::Paused].map(no_position) {
        let reports = [other, at(10)];
        assert_eq!(
            lag(&log, &reports),
            (Some(0), Some(0), PositionSource::Reported)
        );
        assert_eq!(
            lag(&log, &reports[..1]),
            (Some(10), Some(10), PositionSource::Start)
        );
    }

    // Standbys without a report are not even visited.
    let pod = |number: u32| pusher("s", "", (number == 9).then(|| at(7)));
    let snapshot = snapshot(&log, &(0..2_500).map(pod).collect::<Vec<_>>());
    let all = snapshot.of(snapshot.state.subscription("s").unwrap());
    assert_eq!((all.pushers_of("orders").len(), all.callers.len()), (1, 1));
    let found = stats(&snapshot, "s");
    assert_eq!((found.pusher_count, found.lag_records), (2_500, Some(3)));
}

#[test]
fn report_of_a_silent_pusher_is_stale() {
    let mut snapshot = snapshot(&ten_records(), &[pusher("s", "p", [at(10)])]);
    snapshot.now += SILENCE_MAX;
    assert_eq!(stats(&snapshot, "s").stale_streams, 0);
    snapshot.now += Duration::from_millis(1);
    assert_eq!(stats(&snapshot, "s").stale_streams, 1);
}

#[tokio::test(start_paused = true)]
async fn position_outside_the_stream_has_an_unknown_lag() {
    let mut log = ten_records().recovered(|image| {
        image.epoch = 2;
        image.streams[0].safe_offsets = vec![stored::SafeOffset {
            epoch: 2,
            offset: 5,
        }];
    });
    for (stream_id, epoch, offset, expected) in [
        (ORDERS, 0, 5, Some(5)),
        (ORDERS, 0, 6, None),
        (ORDERS, 2, 10, Some(0)),
        (ORDERS, 2, 11, None),
        (ORDERS, 1, 0, None),
        (ORDERS, 3, 0, None),
        (ORDERS + 1, 2, 10, None),
    ] {
        let accepted = Some(pb::Position {
            stream_id,
            epoch,
            offset,
        });
        let reports = [pb::StreamReport { accepted, ..at(0) }];
        assert_eq!(
            lag(&log, &reports),
            (expected, expected, PositionSource::Reported)
        );
        remember(&mut log, &reports).await;
        assert_eq!(
            lag(&log, &[]),
            (expected, expected, PositionSource::Remembered)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn age_is_exact_once_it_was_known() {
    let mut log = ten_records();
    let mut unknown = log.clone();
    remember(&mut log, &[at(3)]).await;
    ship(&mut log);
    assert_eq!([lag(&log, &[]).1, lag(&paged(&log), &[]).1], [Some(12); 2]);
    assert!(!remember(&mut paged(&log), &[]).await);

    ship(&mut unknown);
    let claimed = |ms| {
        let report = pb::StreamReport {
            unaccepted_time_ms: START_MS + ms,
            ..at(3)
        };
        lag(&unknown, &[report]).1.unwrap()
    };
    assert_eq!(
        [1_000, 3_000, 3_001].map(claimed),
        [13, 12, 13],
        "the chunk bounds a claim"
    );
    assert_eq!(lag(&paged(&unknown), &[at(3)]).1, Some(10));
}

#[tokio::test(start_paused = true)]
async fn time_of_a_record_after_the_last_report_is_remembered() {
    let mut log = ten_records();
    remember(&mut log, &[at(10)]).await;
    wait(&mut log, 60_000);
    assert_eq!(
        lag(&log, &[]),
        (Some(0), Some(0), PositionSource::Remembered)
    );
    log.appended(op(ORDERS, 2));
    assert!(remember(&mut log, &[]).await);
    assert!(!remember(&mut log, &[]).await);
    wait(&mut log, 3_000);
    assert_eq!(
        lag(&log, &[]),
        (Some(2), Some(3), PositionSource::Remembered)
    );
}

#[test]
fn records_expire_in_the_last_fifth_of_their_retention() {
    let mut log = ten_records();
    ship(&mut log);
    let expiring =
        |log: &TestLog| stats(&snapshot(log, &[pusher("s", "p", [at(1)])]), "s").expiring_records;
    // The chunks were sealed 5 s to 1 s ago.
    for (retention_ms, retention_bytes, expected) in [
        (0, 0, 0),
        (6_251, 0, 0),
        (6_250, 0, 1),
        (3_750, 0, 5),
        (1_250, 0, 9),
        (0, 501, 0),
        (0, 500, 1),
        (0, 250, 5),
    ] {
        let log = log.recovered(|image| {
            let settings = stored::StreamSettings {
                retention_ms,
                retention_bytes,
                ..Default::default()
            };
            image.streams[0].settings = Some(settings);
        });
        let found = [expiring(&log), expiring(&paged(&log))];
        assert_eq!(
            found, [expected; 2],
            "{retention_ms} ms, {retention_bytes} bytes"
        );
    }
    log.command(trim(ORDERS, 4));
    assert_eq!(expiring(&log), 3, "removed records count");
}

#[tokio::test(start_paused = true)]
async fn unreadable_stream_reveals_nothing_and_is_not_remembered() {
    const OWN: &str = "spiffe://td/ns/a/sa/x";
    const ALL: &str = "spiffe://td/ns/a/sa/*";
    for (account, reader, is_readable) in [
        (OWN, OWN, true),
        (OWN, ALL, true),
        (ALL, OWN, true),
        (OWN, "spiffe://td/ns/a/sa/y", false),
        (ALL, "spiffe://td/ns/ab/sa/*", false),
    ] {
        let mut log = TestLog::with_orders(3).recovered(|image| {
            let readers = vec![reader.to_owned()];
            image.streams[0].name = "bank/orders".into();
            image.streams[0].permissions = Some(stored::StreamPermissions {
                readers,
                ..Default::default()
            });
        });
        let service_accounts = vec![account.to_owned()];
        declare(
            &mut log,
            Subscription {
                service_accounts,
                ..declaration("a/s", &["bank/orders"])
            },
        );
        let found = stats(&snapshot(&log, &[]), "a/s");
        let expected = is_readable.then_some(3);
        assert_eq!(
            (found.lag_records, found.streams[0].next_offset),
            (expected, expected)
        );

        let caller = Caller::Authenticated {
            identity: OWN.parse().unwrap(),
            namespace_uid: None,
        };
        let pushers = [Pusher {
            caller,
            ..pusher("a/s", "p", [report("bank/orders", ORDERS, 0)])
        }];
        assert_eq!(
            stats(&snapshot(&log, &pushers), "a/s").lag_records,
            expected
        );
        let recorded = record(&mut log, &pushers, &mut String::new()).await;
        assert_eq!(
            recorded.len(),
            usize::from(is_readable),
            "{account} {reader}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn lost_grant_keeps_the_lag_but_hides_it_from_the_consumer() {
    const OWN: &str = "spiffe://td/ns/a/sa/x";
    let with_readers = |log: &TestLog, readers: &[&str]| {
        log.recovered(|image| {
            image.streams[0].name = "bank/orders".into();
            image.streams[0].permissions = Some(stored::StreamPermissions {
                readers: readers.iter().map(|it| (*it).to_owned()).collect(),
                ..Default::default()
            });
        })
    };
    let mut log = with_readers(&TestLog::with_orders(3), &[OWN]);
    for name in ["a/s", "a/unused"] {
        let subscription = Subscription {
            service_accounts: vec![OWN.to_owned()],
            ..declaration(name, &["bank/orders"])
        };
        declare(&mut log, subscription);
    }
    let pushers = [pusher("a/s", "p", [report("bank/orders", ORDERS, 1)])];
    record(&mut log, &pushers, &mut String::new()).await;

    let revoked = snapshot(&with_readers(&log, &[]), &[]);
    let totals: Vec<_> = revoked.totals().iter().map(|it| it.lag_records).collect();
    assert_eq!(totals, [Some(2), None]);
    let shown = stats(&revoked, "a/s");
    assert_eq!(
        (shown.lag_records, shown.streams[0].next_offset),
        (None, None)
    );
    let stream = revoked
        .state
        .stream_by_name(&"bank/orders".parse().unwrap());
    let expected = pb::LaggingSubscription {
        name: "a/s".into(),
        cause: "may no longer read the stream".into(),
        ..Default::default()
    };
    assert_eq!(revoked.behind(stream.unwrap(), 3).await, [expected]);
}

/// Returns three subscriptions of the same streams, and the reports of a pusher at their start.
fn large_subscriptions(names: [&str; 3]) -> (TestLog, Vec<pb::StreamReport>) {
    let mut log = TestLog::bootstrapped();
    let reports: Vec<_> = (0..SUBSCRIPTION_STREAMS_MAX as u64)
        .map(|number| report(&format!("{number:04}"), ID_MAX - number, 0))
        .collect();
    for report in &reports {
        log.command(create(&report.stream, report.accepted.unwrap().stream_id));
    }
    let streams: Vec<_> = reports.iter().map(|it| it.stream.as_str()).collect();
    for name in names {
        declare(&mut log, declaration(name, &streams));
    }
    (log, reports)
}

#[tokio::test(start_paused = true)]
async fn large_subscriptions_do_not_hide_a_halt() {
    let (mut log, mut reports) = large_subscriptions(["a", "b", "c"]);
    log.appended(op(ID_MAX - 500, 7));
    log.appended(op(ID_MAX - 600, 9));
    for report in &mut reports {
        report.message = "x".repeat(1_000);
    }
    let mut pushers = ["a", "b"]
        .map(|name| pusher(name, "p", reports.clone()))
        .to_vec();
    reports[1_023].set_state(PushState::HaltedRejected);
    reports[1_022].set_state(PushState::Retrying);
    reports[1_021].accepted.as_mut().unwrap().offset = 1;
    pushers.push(pusher("c", "p", reports));
    let snapshot = snapshot(&log, &pushers);

    let mut request = pb::ListSubscriptionStatsRequest::default();
    let page = snapshot.page(&request).await;
    let totals = page.subscriptions.iter().map(|it| {
        (
            it.halted_streams,
            it.retrying_streams,
            it.lag_records,
            it.streams_omitted,
        )
    });
    let healthy = (0, 0, Some(16), 1_014);
    assert_eq!(
        totals.collect::<Vec<_>>(),
        [healthy, healthy, (1, 1, None, 1_014)]
    );
    let worst = page.subscriptions[2]
        .streams
        .iter()
        .map(|it| &it.report.as_ref().unwrap().stream);
    assert_eq!(
        worst.take(6).collect::<Vec<_>>(),
        ["1023", "1022", "1021", "0600", "0500", "0000"]
    );

    request.streams_max = u32::MAX;
    for (name, halted, more) in [("a", 0, true), ("b", 0, true), ("c", 1, false)] {
        let page = snapshot.page(&request).await;
        assert!((STATS_BYTES_MAX * 9 / 10..=STATS_BYTES_MAX).contains(&page.encoded_len()));
        let [only] = &page.subscriptions[..] else {
            panic!("not one subscription")
        };
        assert_eq!(
            (&*only.name, only.halted_streams, page.more),
            (name, halted, more)
        );
        assert_eq!(count(only.streams.len()) + only.streams_omitted, 1_024);
        request.after = name.into();
    }
    let request = pb::ListSubscriptionStatsRequest {
        name: "b".into(),
        after: "".into(),
        ..request
    };
    let page = self::snapshot(&log, &[]).page(&request).await;
    let listed: Vec<_> = page
        .subscriptions
        .iter()
        .map(|it| (&*it.name, it.streams.len()))
        .collect();
    assert_eq!(listed, [("b", LISTED_STREAMS_MAX)]);
}

#[tokio::test(start_paused = true)]
async fn subscriptions_take_turns_when_an_entry_is_full() {
    let names = ["a", "b", "c"].map(|name| name.repeat(NAME_BYTES_MAX));
    let (mut log, mut reports) = large_subscriptions(names.each_ref().map(String::as_str));
    let mut resume_after = String::new();
    for (round, expected) in (0..).zip(["a", "b", "c", "a"]) {
        // These are the largest numbers that a pusher can get recorded.
        for report in &mut reports {
            let offset = u64::MAX - round;
            report.accepted = Some(pb::Position {
                stream_id: u64::MAX,
                epoch: u64::MAX,
                offset,
            });
            report.parked_in_a_row = u32::MAX;
            report.retry_hash = u32::MAX;
            report.parked_records = u64::MAX;
            report.parked_time_ms = u64::MAX;
        }
        let pushers = names
            .each_ref()
            .map(|name| pusher(name, "p", reports.clone()));
        let recorded = record(&mut log, &pushers, &mut resume_after).await;
        assert_eq!(
            recorded.iter().map(|name| &name[..1]).collect::<String>(),
            expected
        );
    }
}

#[tokio::test(start_paused = true)]
async fn outdated_report_is_shown_without_its_state() {
    let shown = |log: &TestLog, silence| {
        let mut snapshot = snapshot(
            log,
            &[pusher("s", "p", [in_state(PushState::Waiting, at(9))])],
        );
        snapshot.now += silence;
        let mut stats = stats(&snapshot, "s");
        let report = stats.streams.remove(0).report.unwrap();
        (stats.stale_streams, report.state(), report.message)
    };
    let outdated = |cause| {
        (
            1,
            PushState::Unspecified,
            format!("the pusher {cause}; see its log"),
        )
    };
    let mut log = ten_records();
    wait(&mut log, WAITING_LAG_MS_MAX - 1_000);
    assert_eq!(
        shown(&log, SILENCE_MAX),
        (0, PushState::Waiting, String::new())
    );
    let silence = SILENCE_MAX + Duration::from_millis(1);
    assert_eq!(shown(&log, silence), outdated("has stopped reporting"));
    wait(&mut log, 1);
    assert_eq!(
        shown(&log, Duration::ZERO),
        outdated("is not receiving the stream's records")
    );
}

#[tokio::test(start_paused = true)]
async fn late_archive_is_shown_as_the_cause_of_a_wait() {
    let shown = |offset: u64, delay_ms: u64| {
        let mut log = TestLog::with_orders(0);
        let mut declared = declaration("s", &["orders"]);
        declared.archived_only = true;
        declare(&mut log, declared);
        log.appended(op(ORDERS, 1));
        let view = View::new(StateImage {
            state: log.state.clone(),
            ..StateImage::default()
        });
        let archived_ends = Some(view.bookmark());
        let entry = pyramid_state::entry::Entry::Batch {
            stamp: log.next_stamp(),
            ops: vec![op(ORDERS, 1)],
            cursors: Vec::new(),
            data: bytes::Bytes::new(),
        };
        view.apply(log.next_id(), &entry);
        log.apply(&entry);
        wait(&mut log, 60_000 + delay_ms);
        let waiting = pusher("s", "p", [in_state(PushState::Waiting, at(offset))]);
        let snapshot = LagSnapshot {
            archived_ends,
            ..snapshot(&log, &[waiting])
        };
        let mut stats = stats(&snapshot, "s");
        assert_eq!(stats.lag_records, Some(2 - offset));
        let report = stats.streams.remove(0).report.unwrap();
        (stats.retrying_streams, report.state(), report.message)
    };
    let normal = (0, PushState::Waiting, String::new());
    let late = (1, PushState::Retrying, ARCHIVE_IS_LATE.to_owned());
    assert_eq!(shown(1, ARCHIVE_DELAY_MS_MAX), normal);
    assert_eq!(shown(1, ARCHIVE_DELAY_MS_MAX + 1), late);
    assert_eq!(shown(1, WAITING_LAG_MS_MAX + 1), late);
    assert_eq!(shown(2, WAITING_LAG_MS_MAX + 1), normal);
    assert_eq!(shown(0, WAITING_LAG_MS_MAX), normal);
    assert_eq!(shown(0, WAITING_LAG_MS_MAX + 1).1, PushState::Unspecified);
}

#[tokio::test(start_paused = true)]
async fn append_error_of_any_pod_is_shown() {
    let log = ten_records();
    let healthy = pusher("s", "p", [at(10)]);
    let failing = Pusher {
        append_error: "cause".into(),
        ..pusher("s", "q", [])
    };
    let error = |pushers: &[Pusher]| stats(&snapshot(&log, pushers), "s").append_error;
    assert_eq!(error(&[failing, healthy.clone()]), "Pod q: cause");
    assert_eq!(error(&[healthy]), "");
}

#[tokio::test(start_paused = true)]
async fn standby_whose_application_is_down_says_so() {
    let log = ten_records();
    for (health, is_shown) in [
        (pb::ApplicationHealth::Healthy, false),
        (pb::ApplicationHealth::Down, true),
    ] {
        let standby = Pusher {
            health,
            ..pusher("s", "p", [in_state(PushState::Standby, at(10))])
        };
        let report = stats(&snapshot(&log, &[standby]), "s")
            .streams
            .remove(0)
            .report
            .unwrap();
        assert_eq!(
            report.message.contains("the application is down"),
            is_shown,
            "{health:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn highest_count_of_parked_records_is_remembered() {
    let mut log = ten_records();
    let parked = |offset, parked_records, parked_time_ms| pb::StreamReport {
        parked_records,
        parked_time_ms,
        ..at(offset)
    };
    let shown = |log: &TestLog, report| {
        let stats = stats(&snapshot(log, &[pusher("s", "p", [report])]), "s");
        (stats.parked_records, stats.parked_time_ms)
    };
    assert_eq!(shown(&log, at(3)), (0, 0));
    remember(&mut log, &[parked(9, 5, 100), parked(3, 2, 200)]).await;
    // A pusher that has restarted reports none.
    remember(&mut log, &[at(10)]).await;
    assert_eq!(shown(&log, at(10)), (5, 200));
    assert_eq!(shown(&log, parked(10, 6, 300)), (6, 300));
}

#[tokio::test(start_paused = true)]
async fn worst_pod_is_listed_with_the_furthest_offset() {
    let furthest = |offsets: [u64; 2]| {
        let pushers = offsets.map(|offset| pusher("s", "", [at(offset)]));
        stats(&snapshot(&ten_records(), &pushers), "s").streams[0].furthest_offset
    };
    assert_eq!([[3, 3], [4, 3]].map(furthest), [None, Some(4)]);
}

#[tokio::test(start_paused = true)]
async fn pod_that_has_just_gone_can_be_the_furthest() {
    let furthest = |age: Duration| {
        let mut snapshot = snapshot(&ten_records(), &[pusher("s", "p", [at(3)])]);
        let all = BTreeMap::from([("orders".to_owned(), (at(4).accepted.unwrap(), snapshot.now))]);
        snapshot.departed.insert("s".into(), Arc::new(all));
        snapshot.now += age;
        stats(&snapshot, "s").streams[0].furthest_offset
    };
    let expired = VANISHED_FOR + Duration::from_millis(1);
    assert_eq!([VANISHED_FOR, expired].map(furthest), [Some(4), None]);
}

#[tokio::test(start_paused = true)]
async fn pod_that_has_gone_counts_for_its_shard_and_the_children() {
    let mut log = ten_records();
    declare(
        &mut log,
        Subscription {
            shards: 4,
            ..declaration("s", &["orders"])
        },
    );
    let furthest = |cursor: &str| {
        let reports = (0..4).map(|index| of_shard(index, 4, at(index.into())));
        let mut snapshot = snapshot(&log, &[pusher("s", "p", reports)]);
        let all = BTreeMap::from([(cursor.to_owned(), (at(9).accepted.unwrap(), snapshot.now))]);
        snapshot.departed.insert("s".into(), Arc::new(all));
        stats(&snapshot, "s")
            .streams
            .iter()
            .map(|it| it.furthest_offset)
            .collect::<Vec<_>>()
    };
    assert_eq!(furthest("orders#1/4"), [None, Some(9), None, None]);
    assert_eq!(furthest("orders#1/2"), [None, Some(9), None, Some(9)]);
    assert_eq!(furthest("orders"), [Some(9); 4]);
}

#[tokio::test(start_paused = true)]
async fn outlived_pod_is_unknown_even_without_pushers() {
    let is_known = |is_outlived| {
        let mut snapshot = snapshot(&ten_records(), &[]);
        let name = "gone".to_owned();
        let uid = "uid".to_owned();
        let pod = VanishedPod {
            name,
            uid,
            is_outlived,
            has_left: false,
        };
        snapshot.vanished.insert("s".into(), pod);
        stats(&snapshot, "s").lag_records.is_some()
    };
    assert_eq!([false, true].map(is_known), [true, false]);
}

#[tokio::test(start_paused = true)]
async fn vanished_pod_makes_a_broadcast_lag_unknown() {
    let shown = |log: &TestLog, uid: &str| {
        let mut snapshot = snapshot(log, &[pusher("s", "p", [at(10)])]);
        let name = "gone".to_owned();
        let uid = uid.to_owned();
        let pod = VanishedPod {
            name,
            uid,
            is_outlived: true,
            has_left: false,
        };
        snapshot.vanished.insert("s".into(), pod);
        let mut stats = stats(&snapshot, "s");
        (
            stats.pusher_count,
            stats.lag_records,
            stats.stale_streams,
            stats.streams.remove(0).pod,
        )
    };
    let mut log = ten_records();
    let caught_up = (1, Some(0), 0, "p".to_owned());
    assert_eq!(shown(&log, "uid"), (1, None, 1, "gone".to_owned()));
    assert_eq!(shown(&log, "earlier object"), caught_up);
    let mode = DeliveryMode::Exclusive.into();
    declare(
        &mut log,
        Subscription {
            mode,
            ..declaration("s", &["orders"])
        },
    );
    assert_eq!(shown(&log, "uid"), caught_up);
}

#[tokio::test]
async fn subscription_is_behind_until_every_shard_is_known_to_be_there() {
    let mut log = ten_records();
    let sharded = Subscription {
        shards: 2,
        ..declaration("s", &["orders"])
    };
    let latest = Subscription {
        start_from: StartFrom::Latest.into(),
        paused: true,
        ..declaration("latest", &["orders"])
    };
    let stranger = declaration("other/s", &["orders"]);
    for subscription in [sharded, latest, stranger, declaration("t", &["tea"])] {
        declare(&mut log, subscription);
    }
    let behind = async |attached: &[Pusher], end| {
        let stream = log.state.stream_by_name(&"orders".parse().unwrap());
        let found = snapshot(&log, attached).behind(stream.unwrap(), end).await;
        let describe = |it: &pb::LaggingSubscription| {
            format!("{} {:?} {}", it.name, it.remaining_records, it.cause)
        };
        found.iter().map(describe).collect::<Vec<_>>()
    };
    let unknown = "latest None paused";
    assert_eq!(behind(&[], 8).await, [unknown, "s Some(8) no pusher"]);
    let reports = [of_shard(0, 2, at(10)), of_shard(1, 2, at(7))];
    let attached = [pusher("s", "p", reports)];
    assert_eq!(behind(&attached, 8).await, [unknown, "s Some(1) "]);
    assert_eq!(behind(&attached, 7).await, [unknown]);
}

#[tokio::test]
async fn broadcast_pod_without_a_position_or_absent_is_behind() {
    let mut log = ten_records();
    remember(&mut log, &[at(10)]).await;
    let stream = log.state.stream_by_name(&"orders".parse().unwrap());
    let stream = stream.unwrap();
    let remaining = async |snapshot: &LagSnapshot| {
        let found = snapshot.behind(stream, 10).await;
        found.first().map(|it| it.remaining_records)
    };
    let healthy = pusher("s", "a", [at(10)]);
    let down = pusher("s", "b", [no_position(PushState::Retrying)]);
    let both = snapshot(&log, &[healthy.clone(), down]);
    assert_eq!(remaining(&both).await, Some(None));

    let mut alone = snapshot(&log, &[healthy]);
    assert_eq!(remaining(&alone).await, None);
    let pod = VanishedPod {
        name: "b".into(),
        uid: "uid".into(),
        is_outlived: true,
        has_left: true,
    };
    alone.vanished.insert("s".into(), pod);
    assert_eq!(remaining(&alone).await, Some(None));
    assert_eq!(stats(&alone, "s").lag_records, Some(0));
}

fn of_shard(index: u32, count: u32, report: pb::StreamReport) -> pb::StreamReport {
    pb::StreamReport {
        shard: Some(pb::Shard { index, count }),
        ..report
    }
}

/// Returns the cursor and the lag of each row.
fn rows(stats: &pb::SubscriptionStats) -> Vec<String> {
    let row = |it: &pb::StreamProgress| {
        let report = it.report.as_ref().unwrap();
        format!(
            "{} {}",
            cursor_name(&report.stream, report.shard),
            it.lag_records.unwrap()
        )
    };
    stats.streams.iter().map(row).collect()
}

#[test]
fn stream_lags_as_much_as_its_slowest_shard() {
    let mut log = ten_records();
    declare(
        &mut log,
        Subscription {
            shards: 4,
            ..declaration("s", &["orders"])
        },
    );
    let halted = |offset| in_state(PushState::HaltedShardMismatch, at(offset));
    let parked = |offset| pb::StreamReport {
        parked_records: 2,
        ..at(offset)
    };
    let reports = [parked(10), halted(9), parked(4), halted(8)];
    let reports = (0..)
        .zip(reports)
        .map(|(index, report)| of_shard(index, 4, report));
    let found = stats(&snapshot(&log, &[pusher("s", "p", reports)]), "s");
    assert_eq!((found.lag_records, found.lag_ms), (Some(6), Some(6_000)));
    assert_eq!(
        (found.stream_count, found.shards, found.halted_streams),
        (1, 4, 1)
    );
    assert_eq!((found.stale_streams, found.parked_records), (0, 4));
    assert_eq!(
        rows(&found),
        [
            "orders#3/4 2",
            "orders#1/4 1",
            "orders#2/4 6",
            "orders#0/4 0"
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn lag_outlasts_a_raise_and_ignores_the_old_shards() {
    let mut log = ten_records();
    remember(
        &mut log,
        &[pb::StreamReport {
            parked_records: 5,
            ..at(3)
        }],
    )
    .await;
    declare(
        &mut log,
        Subscription {
            shards: 2,
            ..declaration("s", &["orders"])
        },
    );
    assert!(!remember(&mut log, &[at(10)]).await);
    assert_eq!(
        lag(&log, &[at(10)]),
        (Some(7), Some(7), PositionSource::Remembered)
    );
    assert!(remember(&mut log, &[of_shard(0, 2, at(9))]).await);
    let found = stats(&snapshot(&log, &[]), "s");
    assert_eq!(rows(&found), ["orders#1/2 7", "orders#0/2 1"]);
    assert_eq!(found.parked_records, 5);
}

#[tokio::test(start_paused = true)]
async fn most_shards_fit_in_an_entry_and_in_ten_rows() {
    let (mut log, reports) = large_subscriptions(["a", "b", "c"]);
    let streams: Vec<_> = reports[..16].iter().map(|it| it.stream.as_str()).collect();
    declare(
        &mut log,
        Subscription {
            shards: 64,
            ..declaration("s", &streams)
        },
    );
    let largest = |stream: &str| pb::StreamReport {
        stream: stream.into(),
        accepted: Some(pb::Position {
            stream_id: u64::MAX,
            epoch: u64::MAX,
            offset: u64::MAX,
        }),
        parked_in_a_row: u32::MAX,
        retry_hash: u32::MAX,
        parked_records: u64::MAX,
        parked_time_ms: u64::MAX,
        ..Default::default()
    };
    let all = streams
        .iter()
        .flat_map(|it| (0..64).map(move |n| of_shard(n, 64, largest(it))));
    let pushers = [pusher("s", "p", all)];
    assert_eq!(record(&mut log, &pushers, &mut String::new()).await, ["s"]);
    assert!(
        record(&mut log, &pushers, &mut String::new())
            .await
            .is_empty()
    );
    let found = stats(&snapshot(&log, &pushers), "s");
    assert_eq!((found.streams.len(), found.streams_omitted), (10, 1_014));
}

#[test]
fn divergence_is_the_furthest_lost_position_of_each_epoch() {
    let epoch = pyramid_state::fixture::epoch(1);
    let mut log = ten_records();
    ship(&mut log);
    let mut log = log.recovered(|image| {
        pyramid_state::fixture::set_epochs(image, &[epoch]);
        image.streams[0].safe_offsets = vec![stored::SafeOffset { epoch, offset: 5 }];
    });
    let position = |epoch, offset| pb::Position {
        stream_id: ORDERS,
        epoch,
        offset,
    };
    let find = |log: &TestLog, positions: &[pb::Position], streams_max| {
        let report = |it: &pb::Position| pb::StreamReport {
            accepted: Some(*it),
            ..at(0)
        };
        let pushers: Vec<_> = positions
            .iter()
            .map(|it| pusher("s", "", [report(it)]))
            .collect();
        let snapshot = snapshot(log, &pushers);
        let stats = snapshot
            .of(log.state.subscription("s").unwrap())
            .stats(streams_max, false);
        let found = stats.divergences.iter();
        let found = found.map(|it| (it.accepted.unwrap(), it.safe_offset, it.resume_epoch));
        (found.collect::<Vec<_>>(), stats.divergences_omitted)
    };
    assert_eq!(
        find(&log, &[position(0, 5), position(epoch, 9)], 2),
        (vec![], 0)
    );
    let sibling = position(epoch - 1, 2);
    let all = [position(0, 6), sibling, position(0, 8), position(0, 1)];
    let lost = (position(0, 8), Some(5), Some(epoch));
    assert_eq!(find(&log, &all, 2), (vec![lost, (sibling, None, None)], 0));
    assert_eq!(find(&log, &all, 1), (vec![lost], 1));
    for (first, resume_epoch) in [(5, Some(epoch)), (6, None)] {
        log.command(trim(ORDERS, first));
        assert_eq!(
            find(&log, &all[..1], 1).0,
            [(all[0], Some(5), resume_epoch)]
        );
    }
}
