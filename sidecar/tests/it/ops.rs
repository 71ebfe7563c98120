//! Tests the health checks and metrics on the port that the kubelet and Prometheus use.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use pyramid_protocol::pb::v1::{PushState, Reason, Refusal};
use pyramid_pusher::health::Readiness;
use pyramid_storage::object_store::{Fault, StoreOperation};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::fake_application::{ApplicationFault, FakeApplication};
use crate::local::{append, local_client};
use crate::{
    POLL_INTERVAL, TestPusher, config, connect, start_all, wait_for_state, writer_with_stream,
};
use pyramid_client::fake_writer::{DEADLINE, FakeWriter, request};

pub(crate) async fn get(address: SocketAddr, path: &str) -> (u16, String) {
    let polled = async {
        let mut connection = connect(address).await;
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n");
        connection.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        connection.read_to_string(&mut response).await.unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head[9..12].parse().unwrap(), body.to_owned())
    };
    timeout(DEADLINE, polled).await.expect("a response arrives")
}

/// Polls a path until it returns the expected response.
pub(crate) async fn wait_for_response(pusher: &TestPusher, path: &str, expected: (u16, &str)) {
    let mut last = (0, String::new());
    let polled = async {
        while (last.0, last.1.as_str()) != expected {
            sleep(POLL_INTERVAL).await;
            last = get(pusher.ops, path).await;
        }
    };
    let in_time = timeout(DEADLINE, polled).await.is_ok();
    assert!(in_time, "{path} returned {last:?}, expected {expected:?}");
}

async fn assert_started(pusher: &TestPusher) {
    wait_for_response(pusher, "/startupz", (200, "ok\n")).await;
    wait_for_response(pusher, "/healthz", (200, "ok\n")).await;
}

/// Returns all series, keyed by unprefixed name and labels.
async fn scrape(pusher: &TestPusher) -> BTreeMap<String, f64> {
    let (_, text) = get(pusher.ops, "/metrics").await;
    let series = text
        .lines()
        .filter(|line| !line.starts_with('#'))
        .map(|line| {
            let (name, value) = line.rsplit_once(' ').unwrap();
            let name = name.strip_prefix("pyramid_pusher_").unwrap();
            (name.to_owned(), value.parse().unwrap())
        });
    series.collect()
}

/// Waits until a series has the expected value, and returns all series.
pub(crate) async fn wait_for_value(
    pusher: &TestPusher,
    series: &str,
    expected: f64,
) -> BTreeMap<String, f64> {
    wait_for_series(pusher, series, |value| value == Some(&expected)).await
}

async fn wait_for_series(
    pusher: &TestPusher,
    series: &str,
    predicate: impl Fn(Option<&f64>) -> bool,
) -> BTreeMap<String, f64> {
    let mut all = scrape(pusher).await;
    let found = async {
        while !predicate(all.get(series)) {
            sleep(POLL_INTERVAL).await;
            all = scrape(pusher).await;
        }
    };
    let in_time = timeout(DEADLINE, found).await.is_ok();
    assert!(in_time, "timed out with {series} at {:?}", all.get(series));
    all
}

async fn start(
    readiness: Readiness,
    writer: &FakeWriter,
    application: &FakeApplication,
) -> TestPusher {
    let config = pyramid_pusher::Config {
        readiness,
        ..config(writer, &[("s", application)])
    };
    TestPusher::start_with(writer, config).await
}

const NOT_ATTACHED_RESPONSE: (u16, &str) = (503, "no: 1 of 1 subscriptions are not attached\n");
const LAGGING_RESPONSE: (u16, &str) = (503, "no: 1 of 1 streams have not caught up\n");
const OK_RESPONSE: (u16, &str) = (200, "ok\n");

#[tokio::test(start_paused = true)]
async fn unattached_pusher_is_only_ready_in_local_mode() {
    // The subscription does not exist, so nothing is assigned.
    let writer = FakeWriter::start().await;
    let application = FakeApplication::start().await;
    let table = [
        (Readiness::Local, OK_RESPONSE),
        (Readiness::Connected, NOT_ATTACHED_RESPONSE),
        (Readiness::CaughtUp, NOT_ATTACHED_RESPONSE),
    ];
    for (readiness, expected) in table {
        let pusher = start(readiness, &writer, &application).await;
        assert_started(&pusher).await;
        wait_for_response(&pusher, "/readyz", expected).await;
        pusher.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn pod_beyond_the_limit_shows_the_refusal() {
    let writer = writer_with_stream().await;
    let full = Refusal::new(Reason::ResourceExhausted, "raise the memory limit");
    writer.change(|state| state.refuse_calls = Some(full));
    let application = FakeApplication::start().await;
    let pusher = start(Readiness::Connected, &writer, &application).await;
    let text = "no: 1 of 1 subscriptions are not attached: raise the memory limit\n";
    wait_for_response(&pusher, "/readyz", (503, text)).await;
    writer.change(|state| state.refuse_calls = None);
    wait_for_response(&pusher, "/readyz", OK_RESPONSE).await;
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn stricter_modes_wait_for_the_handler_too() {
    let unreachable = "no: 1 of 1 handlers have not passed a probe: the application cannot be \
                       reached; see the pusher's log\n";
    for readiness in [
        Readiness::Handler,
        Readiness::Connected,
        Readiness::CaughtUp,
    ] {
        let writer = writer_with_stream().await;
        let mut application = FakeApplication::start().await;
        application.stop().await;
        let pusher = start(readiness, &writer, &application).await;
        assert_started(&pusher).await;
        wait_for_response(&pusher, "/readyz", (503, unreachable)).await;
        application.restart().await;
        wait_for_response(&pusher, "/readyz", OK_RESPONSE).await;
        pusher.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn caught_up_pusher_stays_ready_after_a_halt() {
    let writer = writer_with_stream().await;
    let mut application = FakeApplication::start().await;
    // Reject the second-to-last existing record.
    let last = writer.values("a").len() as u64 - 2;
    application.set_fault("a", Some(ApplicationFault::RejectAt(last)));
    let pusher = start(Readiness::CaughtUp, &writer, &application).await;
    wait_for_state(&writer, "a", PushState::HaltedRejected).await;
    wait_for_response(&pusher, "/readyz", LAGGING_RESPONSE).await;
    wait_for_value(&pusher, "streams{state=\"HALTED_REJECTED\"}", 1.0).await;

    application.set_fault("a", None);
    application.stop().await;
    application.restart().await;
    wait_for_response(&pusher, "/readyz", OK_RESPONSE).await;
    let next = writer.values("a").len() as u64;
    application.set_fault("a", Some(ApplicationFault::RejectAt(next)));
    writer.append("a", &["cannot be processed"]);
    wait_for_state(&writer, "a", PushState::HaltedRejected).await;
    wait_for_response(&pusher, "/readyz", OK_RESPONSE).await;
    wait_for_value(&pusher, "streams{state=\"HALTED_REJECTED\"}", 1.0).await;
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn pushes_and_reads_are_counted() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    let values = writer.values("a");
    let pusher = TestPusher::start(&writer, &application).await;
    application.wait_for_values("a", &values).await;
    let lag = "stream_lag_records{subscription=\"s\",stream=\"a\"}";
    let all = wait_for_value(&pusher, lag, 0.0).await;
    assert!(all["pushes_total{result=\"accepted\"}"] >= 1.0);
    assert!(
        all["empty_pushes_total{result=\"accepted\"}"] >= 1.0,
        "the first push has no records"
    );
    assert_eq!(all["pushed_records_total"], values.len() as f64);
    assert_eq!(
        all["push_duration_seconds_count"],
        all["pushes_total{result=\"accepted\"}"]
    );
    assert!(
        all["read_bytes_total{source=\"object_store\"}"] > 10.0 * 28.0,
        "two chunks of five batches"
    );
    assert!(
        all["read_bytes_total{source=\"writer\"}"] > 5.0 * 28.0,
        "five live batches"
    );
    assert_eq!(
        (all["subscriptions"], all["subscriptions_attached"]),
        (1.0, 1.0)
    );

    application.set_fault("a", Some(ApplicationFault::FailAlways));
    writer.append("a", &["one", "two"]);
    wait_for_value(&pusher, lag, 2.0).await;
    let errors = "push_failures_total{reason=\"error\"}";
    let failing = wait_for_series(&pusher, errors, |value| value > Some(&0.0)).await;
    assert_eq!(failing["push_failures_total{reason=\"unreachable\"}"], 0.0);
    application.set_fault("a", None);
    wait_for_value(&pusher, lag, 0.0).await;
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn failing_record_is_exported_with_offset_and_reason() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    application.set_fault("a", Some(ApplicationFault::FailAt(17)));
    let pusher = TestPusher::start(&writer, &application).await;
    let series = "stream_retrying_offset{subscription=\"s\",stream=\"a\",reason=\"error\"}";
    wait_for_value(&pusher, series, 17.0).await;
    application.set_fault("a", None);
    application.wait_for_values("a", &writer.values("a")).await;
    // The application stores the records before the pusher receives its response.
    wait_for_series(&pusher, series, |value| value.is_none()).await;
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn hanging_push_and_its_waiters_are_reported() {
    let writer = FakeWriter::with_streams(&["a", "b"]).await;
    let application = FakeApplication::start().await;
    writer.assign("s", &["a", "b"]);
    let config = pyramid_pusher::Config {
        pushes_max: 1,
        ..config(&writer, &[("s", &application)])
    };
    let pusher = TestPusher::start_with(&writer, config).await;
    let gate = CancellationToken::new();
    application.set_fault("a", Some(ApplicationFault::Gate(gate.clone())));
    writer.append("a", &["hangs"]);
    wait_for_state(&writer, "a", PushState::Pushing).await;
    sleep(POLL_INTERVAL).await;
    writer.append("b", &["waits"]);
    for (stream, cause) in [("a", "for the application"), ("b", "for slow pushes")] {
        let message = wait_for_state(&writer, stream, PushState::Retrying).await;
        assert!(message.contains(cause), "{message}");
    }
    wait_for_value(&pusher, "streams{state=\"RETRYING\"}", 2.0).await;
    gate.cancel();
    for stream in ["a", "b"] {
        application
            .wait_for_values(stream, &writer.values(stream))
            .await;
        wait_for_state(&writer, stream, PushState::Waiting).await;
    }
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn retried_append_is_reported_until_it_succeeds() {
    let (writer, _application, pusher) = start_all().await;
    let full = Refusal::new(Reason::WalFull, "the log is full").with_retry_after_ms(1_000);
    writer.change(|state| state.refuse_appends = vec![full; 100].into());
    let mut local = local_client(&pusher);
    let observed = async {
        let expected = "appends to a are failing: the log is full";
        writer
            .wait_for("the error", |state| state.append_error == expected)
            .await;
        wait_for_value(&pusher, "appends_failing", 1.0).await;
        writer.change(|state| state.refuse_appends.clear());
    };
    let (results, ()) = tokio::join!(append(&mut local, vec![request("a", "x")]), observed);
    assert_eq!(results, [Ok(40)]);
    writer
        .wait_for("no error", |state| state.append_error.is_empty())
        .await;
    wait_for_value(&pusher, "appends_failing", 0.0).await;
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn metrics_reference_is_current() {
    let (_writer, _application, pusher) = start_all().await;
    let (_, text) = get(pusher.ops, "/metrics").await;
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/metrics.md");
    let written = std::fs::read_to_string(path).unwrap();
    let current = pyramid_telemetry::metrics::update_reference(&written, "Pusher", &text);
    if std::env::var_os("PYRAMID_WRITE_DOCS").is_some() {
        std::fs::write(path, current).unwrap();
    } else {
        assert!(
            written == current,
            "the metrics page is out of date; run `make reference`"
        );
    }
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unreachable_bucket_is_bypassed_and_reported() {
    let writer = writer_with_stream().await;
    for _ in 0..1_000 {
        writer
            .store
            .fail_next(StoreOperation::Get, Fault::FailBefore);
    }
    let application = FakeApplication::start().await;
    let pusher = TestPusher::start(&writer, &application).await;
    application.wait_for_values("a", &writer.values("a")).await;
    wait_for_value(&pusher, "read_fallback", 1.0).await;
    tokio::time::advance(Duration::from_secs(300)).await;
    wait_for_value(&pusher, "read_fallback", 0.0).await;
}
