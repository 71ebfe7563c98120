//! Tests `WaitApplied` with shards, for cursors that another pod pushes, and after a loss.

use std::time::Duration;

use futures::future::join_all;
use pyramid_client::fake_writer::FakeWriter;
use pyramid_protocol::ShardCount;
use pyramid_protocol::assignment::STANDBY_REPORTS_MAX;
use pyramid_protocol::limits::KEY_BYTES_MAX;
use pyramid_protocol::pb::v1::{self as pb, PushState, Reason, Refusal};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use crate::fake_application::{ApplicationFault, FakeApplication};
use crate::local::local_client;
use crate::local_limits::{HEADERS, response, send};
use crate::{LONG_TIMEOUT, TestPusher, config, start_all, wait_for_state, writer_with_stream};

/// The end of the stream `a`. Its records have no key, and so belong to shard 3 of 4.
const END: u64 = 40;
/// A key of shard 2 of 4, and one of shard 3 of 4 and of 8.
const EVEN_KEY: &str = "a";
const ODD_KEY: &str = "customer-17";

/// Starts a pusher of an Exclusive subscription that holds only these cursors.
async fn start(shards: u32, leased: &[&str]) -> (FakeWriter, FakeApplication, TestPusher) {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    writer.assign_shards("s", &["a"], shards);
    writer.lease("s", leased, 3_600_000);
    let pusher = TestPusher::start(&writer, &application).await;
    // A pusher that stands by reports only on its first shards.
    let last = if shards == 1 {
        "a".to_owned()
    } else {
        format!(
            "a#{}/{shards}",
            STANDBY_REPORTS_MAX.min(shards as usize) - 1
        )
    };
    wait_for_state(&writer, &last, PushState::Standby).await;
    crate::ops::wait_for_response(&pusher, "/readyz", (200, "ok\n")).await;
    (writer, application, pusher)
}

fn at(offset: u64) -> pb::Position {
    pb::Position {
        stream_id: 1,
        epoch: 1,
        offset,
    }
}

fn marker(shards: u32) -> pb::Position {
    ShardCount::new(shards)
        .unwrap()
        .split_marker(at(0).try_into().unwrap())
        .into()
}

/// Stores positions, as another pod would.
fn store(application: &FakeApplication, rows: &[(&str, pb::Position)]) {
    let rows = rows
        .iter()
        .map(|&(cursor, position)| (cursor.to_owned(), position));
    application.change(|state| state.database.positions.extend(rows));
}

/// Waits for [`END`], and returns the applied offset.
pub(crate) async fn wait(pusher: &TestPusher, key: &str, timeout_ms: u32) -> Result<u64, Status> {
    let stream = "a".to_owned();
    let key = key.to_owned().into();
    let position = Some(at(END));
    let timeout_ms = Some(timeout_ms);
    let request = pb::WaitAppliedRequest {
        stream,
        position,
        timeout_ms,
        key,
    };
    let response = local_client(pusher).wait_applied(request).await?;
    Ok(response.into_inner().position.unwrap().offset)
}

async fn assert_times_out(pusher: &TestPusher, key: &str, cause: &str) {
    assert_not_applied(pusher, key, 1_000, cause).await;
}

async fn assert_not_applied(pusher: &TestPusher, key: &str, timeout_ms: u32, cause: &str) {
    let status = wait(pusher, key, timeout_ms).await.unwrap_err();
    assert_eq!(status.code(), Code::DeadlineExceeded);
    assert!(status.message().contains(cause), "{}", status.message());
}

/// Returns the number of queries while these keys are waited for in vain, for two seconds.
async fn count_queries(
    pusher: &TestPusher,
    application: &FakeApplication,
    keys: &[String],
) -> usize {
    let before = application.inspect(|state| state.probes);
    let results = join_all(keys.iter().map(|key| wait(pusher, key, 2_000))).await;
    assert!(
        results
            .into_iter()
            .all(|it| it.unwrap_err().code() == Code::DeadlineExceeded)
    );
    application.inspect(|state| state.probes) - before
}

#[tokio::test(start_paused = true)]
async fn standby_pod_queries_the_application() {
    let (_writer, application, pusher) = start(1, &[]).await;
    assert_times_out(&pusher, "", "a has no position").await;
    assert_eq!(application.inspect(|state| state.offset("a")), None);
    for behind in [
        at(END - 1),
        pb::Position {
            stream_id: 2,
            ..at(END)
        },
    ] {
        store(&application, &[("a", behind)]);
        assert_times_out(&pusher, "", "a is at ").await;
    }
    let started = Instant::now();
    let delay = Duration::from_secs(3);
    let (applied, ()) = tokio::join!(wait(&pusher, "", 60_000), async {
        sleep(delay).await;
        store(&application, &[("a", at(END + 1))]);
    });
    assert_eq!(applied.unwrap(), END + 1);
    assert!(started.elapsed() < delay + Duration::from_millis(100));
    sleep(delay).await;
    assert_eq!(wait(&pusher, "", 0).await.unwrap(), END + 1);
    application.check();
}

/// Starts a pusher that pushes all shards, and never checks their positions by itself.
async fn start_without_checks(shards: u32) -> (FakeWriter, FakeApplication, TestPusher) {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    writer.assign_shards("s", &["a"], shards);
    let mut config = config(&writer, &[("s", &application)]);
    config.timing.idle_check = LONG_TIMEOUT;
    let pusher = TestPusher::start_with(&writer, config).await;
    assert_eq!(wait(&pusher, "", 1_000).await.unwrap(), END);
    (writer, application, pusher)
}

#[tokio::test(start_paused = true)]
async fn commit_that_the_database_has_lost_is_not_applied() {
    for (shards, cursor) in [(1, "a"), (4, "a#3/4")] {
        let (_writer, application, pusher) = start_without_checks(shards).await;
        store(&application, &[(cursor, at(END - 1))]);
        assert_not_applied(&pusher, ODD_KEY, 0, &format!("{cursor} is at 39")).await;
        // The call has notified the delivery, which pushes the record again.
        assert_eq!(wait(&pusher, ODD_KEY, 1_000).await.unwrap(), END);
    }
}

#[tokio::test(start_paused = true)]
async fn idle_shard_counts_while_its_stored_position_stands() {
    let (_writer, application, pusher) = start_without_checks(4).await;
    assert_eq!(application.inspect(|state| state.offset("a#2/4")), Some(0));
    assert_eq!(wait(&pusher, EVEN_KEY, 0).await.unwrap(), END);
    store(
        &application,
        &[("a#2/4", pb::Position { epoch: 0, ..at(0) })],
    );
    assert_not_applied(&pusher, EVEN_KEY, 0, "a#2/4 is at 0").await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_share_their_confirmation() {
    let (_writer, application, pusher) = start_without_checks(1).await;
    let before = application.inspect(|state| state.probes);
    for applied in join_all((0..30).map(|_| wait(&pusher, "", 1_000))).await {
        assert_eq!(applied.unwrap(), END);
    }
    assert_eq!(application.inspect(|state| state.probes), before + 1);
}

fn assert_lost(result: Result<u64, Status>) {
    let refusal = Refusal::from_trailer(&result.unwrap_err()).unwrap();
    assert_eq!(refusal.reason(), Reason::EpochChanged);
}

#[tokio::test(start_paused = true)]
async fn offsets_of_another_history_never_count() {
    let (writer, application, pusher) = start(1, &[]).await;
    writer.simulate_data_loss("a", END);
    writer.switch_history("a", 5);
    sleep(Duration::from_secs(1)).await;
    for epoch in [4, 6] {
        let foreign = pb::Position { epoch, ..at(END) };
        store(&application, &[("a", foreign)]);
        assert_times_out(&pusher, "", "the Writer refuses the position of a").await;
        let request = pb::WaitAppliedRequest {
            stream: "a".to_owned(),
            position: Some(foreign),
            ..Default::default()
        };
        let waited = local_client(&pusher).wait_applied(request).await;
        let refusal = Refusal::from_trailer(&waited.unwrap_err()).unwrap();
        assert_eq!(refusal.reason(), Reason::EpochUnknown);
    }
    store(
        &application,
        &[(
            "a",
            pb::Position {
                epoch: 5,
                ..at(END)
            },
        )],
    );
    assert_eq!(wait(&pusher, "", 1_000).await.unwrap(), END);
}

#[tokio::test(start_paused = true)]
async fn lost_position_is_refused_wherever_the_application_is() {
    let (writer, application, pusher) = start(1, &[]).await;
    let (waited, ()) = tokio::join!(wait(&pusher, "", 60_000), async {
        sleep(Duration::from_secs(1)).await;
        writer.simulate_data_loss("a", END - 2);
    });
    assert_lost(waited);
    writer.append("a", &["other", "records"]);
    for epoch in [1, 2] {
        store(&application, &[("a", pb::Position { epoch, ..at(END) })]);
        assert_lost(wait(&pusher, "", 60_000).await);
    }
    // The application can know of the recovery before this pusher does.
    writer.change_assignment("s", |assignment| {
        assignment.set_mode(pb::DeliveryMode::Exclusive);
        assignment.epoch = 1;
    });
    sleep(Duration::from_secs(1)).await;
    assert_lost(wait(&pusher, "", 60_000).await);
}

#[tokio::test(start_paused = true)]
async fn position_that_has_survived_a_recovery_is_applied() {
    let (writer, application, pusher) = start_all().await;
    writer.simulate_data_loss("a", END);
    writer.append("a", &["new"]);
    application.wait_for_values("a", &writer.values("a")).await;
    assert_eq!(wait(&pusher, "", 60_000).await.unwrap(), END + 1);
    writer.trim("a", END + 1);
    assert_eq!(wait(&pusher, "", 60_000).await.unwrap(), END + 1);
}

#[tokio::test(start_paused = true)]
async fn paused_pod_without_a_position_queries_too() {
    let (writer, application, pusher) = start(1, &[]).await;
    writer.change_assignment("s", |assignment| assignment.paused = true);
    wait_for_state(&writer, "a", PushState::Paused).await;
    store(&application, &[("a", at(END))]);
    assert_eq!(wait(&pusher, "", 1_000).await.unwrap(), END);
}

#[tokio::test(start_paused = true)]
async fn markers_are_followed_to_fewer_and_to_more_shards() {
    let (_writer, application, pusher) = start(4, &[]).await;
    store(
        &application,
        &[
            ("a", marker(2)),
            ("a#0/2", at(END + 2)),
            ("a#1/2", marker(8)),
        ],
    );
    store(
        &application,
        &[
            ("a#1/8", at(END + 3)),
            ("a#3/8", at(END + 1)),
            ("a#5/8", at(END + 3)),
        ],
    );
    assert_times_out(&pusher, "", "a#7/8 has no position").await;
    store(&application, &[("a#7/8", at(END - 1))]);
    assert_times_out(&pusher, "", "a#7/8 is at ").await;
    assert_eq!(wait(&pusher, EVEN_KEY, 1_000).await.unwrap(), END + 2);
    assert_eq!(wait(&pusher, ODD_KEY, 1_000).await.unwrap(), END + 1);
    store(&application, &[("a#7/8", at(END))]);
    assert_eq!(wait(&pusher, "", 1_000).await.unwrap(), END);
}

#[tokio::test(start_paused = true)]
async fn marker_of_a_shard_for_its_own_number_is_no_position() {
    let (_writer, application, pusher) = start(2, &[]).await;
    store(&application, &[("a", marker(2)), ("a#0/2", marker(2))]);
    assert_times_out(&pusher, EVEN_KEY, "a#0/2 is at ").await;
}

#[tokio::test(start_paused = true)]
async fn call_waits_for_own_shards_and_those_of_other_pods() {
    let (_writer, application, pusher) = start(4, &["a#0/4", "a#1/4", "a#2/4"]).await;
    assert_eq!(wait(&pusher, EVEN_KEY, 60_000).await.unwrap(), END);
    assert_times_out(&pusher, ODD_KEY, "a#3/4 is at ").await;
    assert_times_out(&pusher, "", "a#3/4 is at ").await;
    store(&application, &[("a#3/4", at(END))]);
    assert_eq!(wait(&pusher, "", 60_000).await.unwrap(), END);
}

#[tokio::test(start_paused = true)]
async fn halted_shard_delays_only_its_own_keys() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    writer.assign_shards("s", &["a"], 4);
    application.set_fault("a#3/4", Some(ApplicationFault::RejectAt(7)));
    let pusher = TestPusher::start(&writer, &application).await;
    wait_for_state(&writer, "a#3/4", PushState::HaltedRejected).await;
    assert_eq!(wait(&pusher, EVEN_KEY, 60_000).await.unwrap(), END);
    for key in ["", ODD_KEY] {
        assert_times_out(&pusher, key, "HALTED_REJECTED").await;
    }
}

#[tokio::test(start_paused = true)]
async fn hung_application_does_not_prolong_a_call() {
    let (_writer, application, pusher) = start(1, &[]).await;
    application.set_fault("a", Some(ApplicationFault::HangAlways));
    let started = Instant::now();
    assert_times_out(&pusher, "", "did not respond").await;
    assert_eq!(started.elapsed().as_secs(), 1);
}

#[tokio::test(start_paused = true)]
async fn calls_share_20_queries_per_second_of_a_cursor() {
    let (_writer, application, pusher) = start(1, &[]).await;
    let queries = count_queries(&pusher, &application, &vec![String::new(); 30]).await;
    // One of them may be the probe of the application's health.
    assert!((20..=42).contains(&queries), "{queries}");
}

#[tokio::test(start_paused = true)]
async fn subscription_sends_at_most_200_queries_per_second() {
    let (_writer, application, pusher) = start(64, &[]).await;
    store(&application, &[("a", marker(64))]);
    let keys: Vec<_> = (0..30).map(|number| format!("key-{number}")).collect();
    let queries = count_queries(&pusher, &application, &keys).await;
    assert!((200..=402).contains(&queries), "{queries}");
}

#[tokio::test(start_paused = true)]
async fn key_has_at_most_256_bytes() {
    let (_writer, application, pusher) = start(1, &[]).await;
    store(&application, &[("a", at(END))]);
    assert_eq!(
        wait(&pusher, &"k".repeat(KEY_BYTES_MAX), 0).await.unwrap(),
        END
    );
    let refused = wait(&pusher, &"k".repeat(KEY_BYTES_MAX + 1), 0)
        .await
        .unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
}

#[tokio::test(start_paused = true)]
async fn http_query_selects_the_shard_of_a_key() {
    let (_writer, application, pusher) = start(2, &[]).await;
    store(
        &application,
        &[("a", marker(2)), ("a#0/2", at(END)), ("a#1/2", at(END - 1))],
    );
    for (key, expected) in [("&key=%61", 200), ("&key=customer-17", 504), ("", 504)] {
        let request =
            format!("GET /v1/streams/a/applied?position=1:1:{END}&timeout_ms=0{key} {HEADERS}\r\n");
        let (status, body) = response(&mut send(&pusher, &request).await).await;
        assert_eq!(status, expected, "{key}: {body}");
    }
}

#[tokio::test(start_paused = true)]
async fn queries_get_100_ms_per_shard() {
    for (query_ms, expected) in [(20, Some(END)), (80, Some(END)), (101, None)] {
        let (_writer, application, pusher) = start(64, &[]).await;
        store(&application, &[("a", marker(64))]);
        for index in 0..64 {
            store(&application, &[(format!("a#{index}/64").as_str(), at(END))]);
        }
        application.change(|state| state.extra_latency = Duration::from_millis(query_ms));
        assert_eq!(wait(&pusher, "", 0).await.ok(), expected, "{query_ms} ms");
    }
}
