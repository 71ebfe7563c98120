//! Tests the delivery to an endpoint that knows nothing of Pyramid.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::stream;
use pyramid_client::fake_network::{ANY_PORT, listen};
use pyramid_client::fake_writer::{FakeWriter, FakeWriterState, SharedState, refusal};
use pyramid_protocol::limits::UNSTORED_RECORDS_MAX;
use pyramid_protocol::pb::v1::{self as pb, ApplicationHealth, PushState, Reason};
use pyramid_pusher::application::{FixedHeaders, Target};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::halts::position;
use crate::http::{PipeListener, start_pusher};
use crate::local::local_client;
use crate::skips::add_skip;
use crate::{LONG_TIMEOUT, TestPusher, applied, wait_for_report, wait_for_state};

#[derive(Default)]
struct Endpoint {
    /// The event id of each request, which is empty if it has none.
    ids: Vec<String>,
    /// The headers of the last request.
    headers: HeaderMap,
    /// The offsets of each batch.
    batches: Vec<Vec<u64>>,
    /// The status for every request that contains the value `bad`.
    status_of_bad: Option<u16>,
    open_requests: usize,
    open_requests_max: usize,
    /// The delays and the responses for the next requests. Later ones get 204 at once.
    script: VecDeque<(Duration, Response)>,
}

async fn handle(endpoint: Arc<SharedState<Endpoint>>, headers: HeaderMap, body: Bytes) -> Response {
    let id = headers.get("ce-id").map_or("", |it| it.to_str().unwrap());
    let body = str::from_utf8(&body).unwrap();
    let offset = |line| serde_json::from_str::<Value>(line).ok()?["offset"].as_u64();
    let step = endpoint.change(|it| {
        it.ids.push(id.to_owned());
        it.headers = headers.clone();
        it.batches.push(body.lines().filter_map(offset).collect());
        it.open_requests += 1;
        it.open_requests_max = it.open_requests_max.max(it.open_requests);
        let failure = it.status_of_bad.filter(|_| body.contains("bad"));
        let failure = failure.map(|status| (Duration::ZERO, response(status)));
        failure.or_else(|| it.script.pop_front())
    });
    let (delay, response) = step.unwrap_or_else(|| (Duration::ZERO, response(204)));
    if !delay.is_zero() {
        sleep(delay).await;
    }
    endpoint.change(|it| it.open_requests -= 1);
    response
}

fn response(status: u16) -> Response {
    (StatusCode::from_u16(status).unwrap(), "why").into_response()
}

/// Returns a 200 whose body ends after `delay`, or breaks then.
fn streamed(delay: Duration, is_complete: bool) -> Response {
    let end = async move {
        sleep(delay).await;
        is_complete
            .then_some("done")
            .ok_or(io::Error::other("crash"))
    };
    Body::from_stream(stream::once(end)).into_response()
}

struct Fixture {
    writer: FakeWriter,
    endpoint: Arc<SharedState<Endpoint>>,
    target: Target,
    server: JoinSet<io::Result<()>>,
}

impl Fixture {
    /// Creates the stream `a`, whose records all belong to its last shard.
    async fn new(records: usize, shards: u32) -> Self {
        let writer = FakeWriter::with_streams(&["a"]).await;
        writer.append("a", &vec!["x"; records]);
        writer.assign_shards("s", &["a"], shards);
        writer.change_assignment("s", |it| it.at_least_once = true);
        writer.lease("s", &["a", "a#0/2", "a#1/2"], 3_600_000);
        let endpoint = Arc::<SharedState<Endpoint>>::default();
        let shared = Arc::clone(&endpoint);
        let handler = move |headers, body| handle(Arc::clone(&shared), headers, body);
        let (address, accept) = listen(ANY_PORT);
        let router = Router::new().fallback(handler);
        let mut server = JoinSet::new();
        server.spawn(axum::serve(PipeListener(accept), router).into_future());
        let target = format!("http://{address}/").parse().unwrap();
        Self {
            writer,
            endpoint,
            target,
            server,
        }
    }

    async fn start(&self) -> TestPusher {
        start_pusher(&self.writer, self.target.clone()).await
    }

    fn respond(&self, delay: Duration, status: u16) {
        self.endpoint
            .lock()
            .script
            .push_back((delay, response(status)));
    }

    /// Creates the parking stream `p`.
    fn park(&self, max_in_a_row: u32, after_ms: u32) {
        self.writer.create("p");
        let parking = pb::Parking {
            stream: "p".to_owned(),
            max_in_a_row,
            after_ms,
        };
        self.writer
            .change_assignment("s", |it| it.parking = Some(parking));
    }

    async fn wait_for_requests(&self, count: usize) {
        self.endpoint
            .wait_for("the requests", |it| it.ids.len() >= count)
            .await;
    }

    async fn wait_for_stored(&self, offset: u64) {
        self.writer
            .wait_for("the position", |it| stored(it) == Some(offset))
            .await;
    }

    #[track_caller]
    fn assert_received(&self, offsets: impl IntoIterator<Item = u32>) {
        let ids: Vec<_> = offsets.into_iter().map(|it| format!("1-1-{it}")).collect();
        assert_eq!(self.endpoint.lock().ids, ids);
    }

    fn replay(&self, offset: u64) {
        self.writer.change(|state| {
            let assignment = state.assignments.get_mut("s").unwrap();
            assignment.replay_index += 1;
            let at = pb::Position {
                stream_id: 1,
                epoch: 1,
                offset,
            };
            let all = vec![at; assignment.streams.len()];
            state.positions.stored.insert(("s".into(), "a".into()), all);
        });
    }
}

/// Returns the lowest stored offset.
fn stored(state: &FakeWriterState) -> Option<u64> {
    state
        .positions
        .stored
        .values()
        .flatten()
        .map(|at| at.offset)
        .min()
}

#[tokio::test(start_paused = true)]
async fn endpoint_gets_only_records_and_idling_stores_nothing() {
    for shards in [1, 2] {
        let test = Fixture::new(40, shards).await;
        let pusher = test.start().await;
        test.wait_for_stored(40).await;
        let stores = test.writer.inspect(|it| it.positions.stores);
        assert_eq!(applied::wait(&pusher, "", 1000).await.unwrap(), 40);
        sleep(Duration::from_secs(30)).await;
        let health = test.writer.inspect(|it| it.application_health);
        assert_eq!(health, ApplicationHealth::Healthy);
        pusher.stop().await;
        assert_eq!(test.writer.inspect(|it| it.positions.stores), stores);
        test.assert_received(0..40);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_endpoint_gets_no_erased_record_after_the_bound() {
    for (shards, is_cut_off) in [(1, false), (2, false), (1, true), (2, true)] {
        let test = Fixture::new(60, shards).await;
        (0..60).for_each(|_| test.respond(Duration::from_secs(1), 204));
        let _pusher = test.start().await;
        test.wait_for_requests(1).await;
        test.writer
            .change(|it| it.ignores_erasure_checks = is_cut_off);
        // Without the erasure, the first of them would be posted after this many seconds.
        let first = if is_cut_off { 31 } else { 12 };
        test.writer
            .erase("a", |offset| (u64::from(first)..59).contains(&offset));
        test.wait_for_stored(60).await;
        test.assert_received((0..first).chain([59]));
    }
}

#[tokio::test(start_paused = true)]
async fn only_422_rejects_and_only_the_failed_record_is_resent() {
    let test = Fixture::new(4, 1).await;
    for status in [200, 500, 400, 404, 413, 307, 429, 202, 422] {
        test.respond(Duration::ZERO, status);
    }
    let _pusher = test.start().await;
    let message = wait_for_state(&test.writer, "a", PushState::HaltedRejected).await;
    assert!(message.contains("offset 2: why"), "{message}");
    sleep(Duration::from_secs(2)).await;
    test.assert_received([0, 1, 1, 1, 1, 1, 1, 1, 2]);
    assert_eq!(test.writer.inspect(stored), Some(2));
}

#[tokio::test(start_paused = true)]
async fn success_counts_only_when_its_body_has_ended() {
    let test = Fixture::new(2, 1).await;
    test.writer
        .change_assignment("s", |it| it.push_timeout_ms = 5000);
    let script = [
        streamed(Duration::from_secs(1), false),
        streamed(LONG_TIMEOUT, true),
        streamed(Duration::from_secs(4), true),
    ];
    test.endpoint.lock().script = script.map(|it| (Duration::ZERO, it)).into();
    let started_at = Instant::now();
    let _pusher = test.start().await;
    test.wait_for_requests(4).await;
    assert!(started_at.elapsed() >= Duration::from_secs(1 + 5 + 4));
    test.assert_received([0, 0, 0, 1]);
}

#[tokio::test(start_paused = true)]
async fn retry_after_is_honoured() {
    let test = Fixture::new(2, 1).await;
    let busy = (StatusCode::BAD_GATEWAY, [("retry-after", "90")]);
    let script = [response(200), busy.into_response()];
    test.endpoint.lock().script = script.map(|it| (Duration::ZERO, it)).into();
    let started_at = Instant::now();
    let _pusher = test.start().await;
    let message = wait_for_state(&test.writer, "a", PushState::Retrying).await;
    assert!(message.contains("502 Bad Gateway"), "{message}");
    test.wait_for_stored(2).await;
    assert!(started_at.elapsed() >= Duration::from_secs(90));
    test.assert_received([0, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn slow_retry_is_not_given_up() {
    let test = Fixture::new(1, 1).await;
    test.respond(Duration::ZERO, 500);
    test.respond(Duration::from_secs(25), 500);
    test.respond(LONG_TIMEOUT, 204);
    let _pusher = test.start().await;
    let report = wait_for_report(&test.writer, "a", "the failure", |it| it.keeps_failing).await;
    assert!(report.retrying_ms >= 25_000, "{report:?}");
    // The Writer has time to move the shard before the next request.
    test.assert_received([0, 0]);
}

#[tokio::test(start_paused = true)]
async fn failing_stores_stop_delivery_and_blame_no_record() {
    let test = Fixture::new(UNSTORED_RECORDS_MAX as usize + 1, 1).await;
    let writer = &test.writer;
    test.replay(0);
    writer.change(|it| it.positions.refuse_stores = Some(refusal(Reason::Denied)));
    let _pusher = test.start().await;
    let report = wait_for_report(writer, "a", "retries", |it| it.retrying_ms > 15_000).await;
    assert_eq!((report.keeps_failing, report.record_fails), (false, false));
    test.assert_received(0..UNSTORED_RECORDS_MAX);
    writer.change(|it| it.positions.refuse_stores = None);
    test.wait_for_stored(u64::from(UNSTORED_RECORDS_MAX) + 1)
        .await;
    test.assert_received(0..=UNSTORED_RECORDS_MAX);
}

#[tokio::test(start_paused = true)]
async fn stop_stores_what_was_acknowledged() {
    for (delay, expected) in [(Duration::from_millis(100), 2), (LONG_TIMEOUT, 1)] {
        let test = Fixture::new(3, 1).await;
        test.respond(Duration::ZERO, 200);
        test.respond(delay, 200);
        let pusher = test.start().await;
        test.wait_for_requests(2).await;
        pusher.stop().await;
        assert_eq!(test.writer.inspect(stored), Some(expected));
        test.assert_received(0..2);
    }
}

#[tokio::test(start_paused = true)]
async fn push_ends_after_a_second_or_with_its_lease() {
    let test = Fixture::new(5, 1).await;
    for delay_ms in [990, 10, 100] {
        test.respond(Duration::from_millis(delay_ms), 200);
    }
    let _pusher = test.start().await;
    test.wait_for_requests(3).await;
    assert_eq!(test.writer.inspect(stored), Some(2));
    test.writer.lease("s", &[], 0);
    wait_for_state(&test.writer, "a", PushState::Standby).await;
    assert_eq!(test.writer.inspect(stored), Some(3));
    test.assert_received(0..3);
}

#[tokio::test(start_paused = true)]
async fn position_is_stored_after_a_bounded_number_of_records() {
    let max = UNSTORED_RECORDS_MAX;
    for (records, push_records_max, stores) in [
        (max, None, 1_u32),
        (max + 1, Some(max + 1), 2),
        (5, Some(1), 5),
    ] {
        let mut test = Fixture::new(records as usize, 1).await;
        test.target.limits.push_records_max = push_records_max;
        test.replay(0);
        let started_at = Instant::now();
        let _pusher = test.start().await;
        test.wait_for_stored(records.into()).await;
        assert_eq!(
            test.writer.inspect(|it| it.positions.stores),
            stores as usize
        );
        assert!(started_at.elapsed() >= Duration::from_millis(20) * (stores - 1));
        test.assert_received(0..records);
    }
}

/// The Writer would let the leases of a Pod that is down expire during the request.
#[tokio::test(start_paused = true)]
async fn endpoint_that_stops_listening_in_a_deploy_is_not_down() {
    let mut test = Fixture::new(2, 1).await;
    test.respond(Duration::from_secs(40), 200);
    let pusher = test.start().await;
    test.wait_for_requests(1).await;
    test.server.shutdown().await;
    let health = async {
        sleep(Duration::from_secs(35)).await;
        test.writer.inspect(|it| it.application_health)
    };
    let mut local = local_client(&pusher);
    let (stopped, health) = tokio::join!(local.stop_pushes(pb::StopPushesRequest {}), health);
    stopped.unwrap();
    assert_eq!(health, ApplicationHealth::Unspecified);
    assert_eq!(test.writer.inspect(stored), Some(1));
    test.assert_received([0]);
}

#[tokio::test(start_paused = true)]
async fn timeout_applies_to_each_request() {
    let test = Fixture::new(4, 1).await;
    let writer = &test.writer;
    writer.change_assignment("s", |it| it.push_timeout_ms = 1000);
    let slow = Duration::from_millis(900);
    for delay in [slow, slow, Duration::ZERO, LONG_TIMEOUT, LONG_TIMEOUT] {
        test.respond(delay, 200);
    }
    let _pusher = test.start().await;
    let report = wait_for_report(writer, "a", "a timeout", |it| it.record_fails).await;
    assert!(report.message.contains("--offset 3`"), "{report:?}");
    assert_eq!(writer.inspect(stored), Some(3));
    test.wait_for_stored(4).await;
    test.assert_received([0, 1, 2, 3, 3, 3]);
}

#[tokio::test(start_paused = true)]
async fn skip_passes_a_rejected_or_hanging_record_without_a_repeat() {
    for delay in [Duration::ZERO, LONG_TIMEOUT] {
        let test = Fixture::new(3, 1).await;
        test.respond(Duration::ZERO, 200);
        test.respond(delay, 422);
        let _pusher = test.start().await;
        test.wait_for_requests(2).await;
        sleep(Duration::from_secs(1)).await;
        test.assert_received(0..2);
        add_skip(&test.writer, position(&test.writer, 1, 1), None);
        test.wait_for_stored(3).await;
        test.assert_received(0..3);
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_records_are_parked_up_to_the_limit() {
    let test = Fixture::new(1, 1).await;
    let writer = &test.writer;
    writer.append("a", &["1", "2", "3", "4"]);
    test.park(1, 0);
    for status in [200, 422, 200, 422, 422] {
        test.respond(Duration::ZERO, status);
    }
    let _pusher = test.start().await;
    wait_for_state(writer, "a", PushState::HaltedRejected).await;
    assert_eq!(writer.values("p"), ["1", "3"]);
    assert_eq!(writer.inspect(stored), Some(4));
    test.assert_received(0..5);
}

#[tokio::test(start_paused = true)]
async fn failing_record_is_parked_in_time_unless_the_status_is_an_outage() {
    let test = Fixture::new(1, 1).await;
    let writer = &test.writer;
    writer.append("a", &["bad", "good"]);
    test.park(1, 30_000);
    test.endpoint.lock().status_of_bad = Some(401);
    let _pusher = test.start().await;
    let report = wait_for_report(writer, "a", "the 401", |it| it.message.contains("401")).await;
    assert!(!report.message.contains("sub skip"), "{report:?}");
    for status in [403, 429, 502, 503, 504, 413] {
        sleep(Duration::from_secs(60)).await;
        assert_eq!(writer.inspect(stored), Some(1), "before {status}");
        test.endpoint.lock().status_of_bad = Some(status);
    }
    sleep(Duration::from_secs(29)).await;
    assert_eq!(writer.inspect(stored), Some(1));
    test.wait_for_stored(3).await;
    assert_eq!(writer.values("p"), ["bad"]);
}

#[tokio::test(start_paused = true)]
async fn outage_parks_up_to_the_limit_and_ends_without_a_command() {
    let test = Fixture::new(1, 1).await;
    let writer = &test.writer;
    writer.append("a", &["bad 1", "bad 2", "bad 3", "bad 4"]);
    test.park(2, 1000);
    test.endpoint.lock().status_of_bad = Some(500);
    let _pusher = test.start().await;
    let is_at_limit = |it: &pb::StreamReport| it.message.contains("is not parked");
    let report = wait_for_report(writer, "a", "the limit", is_at_limit).await;
    assert_eq!(report.state(), PushState::Retrying);
    test.endpoint.lock().status_of_bad = None;
    test.wait_for_stored(5).await;
    assert_eq!(writer.values("p"), ["bad 1", "bad 2"]);
}

#[tokio::test(start_paused = true)]
async fn failing_record_that_cannot_be_parked_is_retried() {
    let test = Fixture::new(1, 1).await;
    let writer = &test.writer;
    writer.append("a", &["bad"]);
    test.park(1, 1000);
    writer.change(|it| it.streams.remove("p"));
    test.endpoint.lock().status_of_bad = Some(500);
    let _pusher = test.start().await;
    let is_refused = |it: &pb::StreamReport| it.message.contains("the Writer refused");
    wait_for_report(writer, "a", "the refusal", is_refused).await;
    test.endpoint.lock().status_of_bad = None;
    test.wait_for_stored(2).await;
}

#[tokio::test(start_paused = true)]
async fn records_parked_by_hand_keep_their_ids_across_a_recovery() {
    let test = Fixture::new(4, 1).await;
    let writer = &test.writer;
    writer.append("a", &["lost"]);
    test.replay(0);
    writer.simulate_data_loss("a", 4);
    let skip = pb::Skip {
        at: Some(position(writer, 2, 1)),
        to_offset: 3,
        park: true,
        ..pb::Skip::default()
    };
    writer.change_assignment("s", |it| it.streams[0].skips = vec![skip]);
    let _pusher = test.start().await;
    let message = wait_for_state(writer, "a", PushState::HaltedRejected).await;
    assert!(message.contains("has no parking stream"), "{message}");
    test.park(1, 0);
    test.wait_for_stored(4).await;
    test.assert_received([0, 3]);

    writer.assign("s", &["p"]);
    writer.change_assignment("s", |it| {
        it.at_least_once = true;
        it.streams[0].is_parking_stream = true;
    });
    writer.lease("s", &["p"], 3_600_000);
    test.wait_for_requests(4).await;
    test.assert_received([0, 3, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn fixed_headers_are_sent_and_never_shown() {
    let mut test = Fixture::new(1, 1).await;
    let directory = tempfile::tempdir().unwrap();
    for (name, value) in [
        ("Authorization", "Bearer s3cret\n"),
        ("Host", "shop.example"),
    ] {
        std::fs::write(directory.path().join(name), value).unwrap();
    }
    test.target.headers = FixedHeaders::read(directory.path()).unwrap();
    let echo = (StatusCode::UNPROCESSABLE_ENTITY, "s3cret is old").into_response();
    test.endpoint
        .lock()
        .script
        .push_back((Duration::ZERO, echo));
    let _pusher = test.start().await;
    let message = wait_for_state(&test.writer, "a", PushState::HaltedRejected).await;
    assert!(message.contains(": *** is old"), "{message}");
    let headers = test.endpoint.lock().headers.clone();
    assert_eq!(
        [&headers["authorization"], &headers["host"]],
        ["Bearer s3cret", "shop.example"]
    );
}

#[tokio::test(start_paused = true)]
async fn waiting_for_a_turn_is_no_timeout() {
    let mut test = Fixture::new(1, 1).await;
    let writer = &test.writer;
    let streams = ["a", "b", "c", "d", "e", "f"];
    for stream in &streams[1..] {
        writer.create(stream);
        writer.append(stream, &["x"]);
    }
    writer.assign("s", &streams);
    writer.change_assignment("s", |it| {
        it.at_least_once = true;
        it.push_timeout_ms = 1000;
    });
    writer.lease("s", &streams, 3_600_000);
    test.target.limits.concurrency_max = Some(2);
    for _ in streams {
        test.respond(Duration::from_millis(900), 200);
    }
    let _pusher = test.start().await;
    test.wait_for_requests(streams.len()).await;
    test.wait_for_stored(1).await;
    let endpoint = test.endpoint.lock();
    assert_eq!(
        (endpoint.ids.len(), endpoint.open_requests_max),
        (streams.len(), 2)
    );
}

#[tokio::test(start_paused = true)]
async fn batches_keep_a_sink_busy_that_flushes_once_a_second() {
    let mut test = Fixture::new(4000, 1).await;
    test.writer.append("a", &["x"; 4000]);
    test.writer
        .change_assignment("s", |it| it.push_timeout_ms = 30_000);
    test.target.batch = true;
    for _ in 0..100 {
        test.respond(Duration::from_secs(1), 200);
    }
    let started_at = Instant::now();
    let _pusher = test.start().await;
    test.wait_for_stored(8000).await;
    assert!(started_at.elapsed() < Duration::from_secs(8));
    assert_eq!(
        test.endpoint.lock().batches.concat(),
        Vec::from_iter(0..8000)
    );
}

#[tokio::test(start_paused = true)]
async fn failed_batch_is_narrowed_down_to_one_record() {
    for status in [422, 413, 400] {
        let mut test = Fixture::new(100, 1).await;
        test.writer.append("a", &["bad"]);
        test.writer.append("a", &["x"; 100]);
        test.park(1, 1000);
        test.target.batch = true;
        test.endpoint.lock().status_of_bad = Some(status);
        let _pusher = test.start().await;
        test.wait_for_stored(201).await;
        assert_eq!(test.writer.values("p"), ["bad"]);
        let mut batches = test.endpoint.lock().batches.clone();
        assert!(batches.len() < 40, "{status}: {batches:?}");
        batches.retain(|it| !it.contains(&100));
        assert_eq!(batches.concat(), Vec::from_iter((0..100).chain(101..201)));
    }
}

#[tokio::test(start_paused = true)]
async fn replay_waits_for_the_open_request() {
    let test = Fixture::new(2, 1).await;
    let writer = &test.writer;
    writer.change_assignment("s", |it| it.push_timeout_ms = 30_000);
    test.respond(Duration::from_secs(20), 200);
    let _pusher = test.start().await;
    test.wait_for_requests(1).await;
    test.replay(0);
    sleep(Duration::from_secs(19)).await;
    test.assert_received([0]);
    test.wait_for_stored(2).await;
    test.assert_received([0, 0, 1]);
}

#[tokio::test(start_paused = true)]
async fn replay_keeps_the_total_of_parked_records() {
    let test = Fixture::new(1, 1).await;
    let writer = &test.writer;
    test.park(1, 0);
    test.respond(Duration::ZERO, 422);
    let _pusher = test.start().await;
    test.wait_for_stored(1).await;
    test.respond(LONG_TIMEOUT, 200);
    test.replay(0);
    test.wait_for_requests(2).await;
    sleep(Duration::from_secs(15)).await;
    let report = wait_for_report(writer, "a", "a report", |_| true).await;
    assert_eq!(report.parked_records, 1);
}

#[tokio::test(start_paused = true)]
async fn trim_and_recreation_halt_until_a_move() {
    let test = Fixture::new(2, 1).await;
    let writer = &test.writer;
    let at = |offset| position(writer, 1, offset);
    writer.append("a", &["kept"]);
    test.replay(0);
    writer.trim("a", 2);
    let _pusher = test.start().await;
    wait_for_state(writer, "a", PushState::HaltedTrimmed).await;
    test.assert_received([]);
    add_skip(writer, at(0), Some(at(2)));
    test.wait_for_stored(3).await;

    let end = at(3);
    writer.create("a");
    writer.append("a", &["new"]);
    wait_for_state(writer, "a", PushState::HaltedStreamRecreated).await;
    test.assert_received([2]);
    add_skip(writer, end, Some(at(0)));
    test.wait_for_stored(1).await;
    assert_eq!(test.endpoint.lock().ids, ["1-1-2", "2-1-0"]);
}

#[tokio::test(start_paused = true)]
async fn lost_positions_halt_until_a_replay() {
    for (shards, cursor) in [(1, "a"), (2, "a#1/2")] {
        let test = Fixture::new(3, shards).await;
        test.writer.change(|it| it.positions.are_lost = true);
        let _pusher = test.start().await;
        let message = wait_for_state(&test.writer, cursor, PushState::HaltedEpochChanged).await;
        assert!(message.contains("pyramid sub replay s"), "{message}");
        for offset in [2, 1] {
            test.replay(offset);
            test.wait_for_stored(3).await;
        }
        test.assert_received([2, 1, 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_halts_nothing_and_keeps_surviving_ids() {
    for shards in [1, 2] {
        let test = Fixture::new(1, shards).await;
        test.writer.append("a", &["lost"]);
        let _pusher = test.start().await;
        test.wait_for_stored(2).await;
        test.writer.simulate_data_loss("a", 1);
        test.writer.append("a", &["new", "new"]);
        test.wait_for_stored(3).await;
        test.replay(0);
        test.wait_for_stored(3).await;
        let ids = test.endpoint.lock().ids.join(" ");
        assert_eq!(ids, "1-1-0 1-1-1 1-2-1 1-2-2 1-1-0 1-2-1 1-2-2");
    }
}

#[tokio::test(start_paused = true)]
async fn grpc_target_gets_nothing_and_counts_as_down() {
    let mut test = Fixture::new(1, 1).await;
    test.target.http_path = None;
    let _pusher = test.start().await;
    let message = wait_for_state(&test.writer, "a", PushState::Retrying).await;
    assert!(message.contains("needs an HTTP target"), "{message}");
    let is_down = |it: &FakeWriterState| it.application_health == ApplicationHealth::Down;
    test.writer.wait_for("the health", is_down).await;
    test.assert_received([]);
}
