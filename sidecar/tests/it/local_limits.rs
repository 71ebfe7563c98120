//! Tests that clients of the local port stay within its memory, and cannot stop each other.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use bytes::Bytes;
use futures::future::join_all;
use futures::{FutureExt as _, StreamExt as _, stream};
use pyramid_client::fake_writer::{FakeWriter, request};
use pyramid_protocol::pb::v1::append_response::Result as AppendResult;
use pyramid_protocol::pb::v1::local_client::LocalClient;
use pyramid_protocol::pb::v1::{self as pb, Effect, Reason, Refusal};
use pyramid_runtime::net::BoxIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};
use tower::ServiceExt as _;

use crate::fake_application::FakeApplication;
use crate::local::{append, local_channel, local_client};
use crate::{TestPusher, config, connect, start_all};

const CONNECTIONS_MAX: usize = 1024;
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// A sleep of this length lets all other tasks run, and triggers no timeout.
pub(crate) const TICK: Duration = Duration::from_millis(10);
pub(crate) const HEADERS: &str = "HTTP/1.1\r\nHost: localhost\r\nPyramid-Version: 1\r\n";

/// Starts a pusher whose Writer also has the stream `b`, which is not pushed.
async fn start() -> (FakeWriter, FakeApplication, TestPusher) {
    let all = start_all().await;
    all.0.create("b");
    all
}

/// Returns the head of an append of `len` bytes, and the first `sent` of them.
fn partial_post(len: usize, sent: usize) -> String {
    let body = "x".repeat(sent);
    format!("POST /v1/streams/b/records {HEADERS}Content-Length: {len}\r\n\r\n{body}")
}

fn post(len: usize) -> String {
    partial_post(len, len)
}

pub(crate) async fn send(pusher: &TestPusher, request: &str) -> BoxIo {
    let mut connection = connect(pusher.local).await;
    connection.write_all(request.as_bytes()).await.unwrap();
    connection
}

/// Reads a response, and returns its status and its whole text.
pub(crate) async fn response(connection: &mut BoxIo) -> (u16, String) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(connection.read_u8().await.unwrap());
    }
    let head = String::from_utf8(head).unwrap();
    let len = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "))
        .unwrap();
    let mut body = vec![0; len.parse().unwrap()];
    connection.read_exact(&mut body).await.unwrap();
    (
        head[9..12].parse().unwrap(),
        format!("{head}{}", String::from_utf8(body).unwrap()),
    )
}

/// Sends a request on a new connection, and returns its status and the whole seconds that it took.
async fn exchange(pusher: &TestPusher, request: &str) -> (u16, u64) {
    let start = Instant::now();
    let (status, _) = response(&mut send(pusher, request).await).await;
    (status, start.elapsed().as_secs())
}

async fn assert_retryable(connection: &mut BoxIo, expected: u16) {
    let (status, text) = response(connection).await;
    let is_retryable = text.contains("retry-after: 1") && text.contains("NO_EFFECT");
    assert!(status == expected && is_retryable, "{text}");
}

fn assert_exhausted(status: &Status) {
    let refusal = Refusal::from_trailer(status).unwrap();
    let expected = (Reason::ResourceExhausted, Effect::NoEffect, true);
    assert_eq!(
        (refusal.reason(), refusal.effect(), refusal.retry),
        expected
    );
}

fn is_closed(connection: &mut BoxIo) -> bool {
    tokio::task::unconstrained(connection.read_u8())
        .now_or_never()
        .is_some_and(|it| it.is_err())
}

#[tokio::test(start_paused = true)]
async fn only_the_longest_idle_connection_makes_room() {
    let (_writer, _application, pusher) = start().await;
    let mut idle = vec![send(&pusher, "").await, send(&pusher, "").await];
    sleep(TICK).await;
    idle[0].write_all(post(1).as_bytes()).await.unwrap();
    assert_eq!(response(&mut idle[0]).await.0, 200);
    sleep(TICK).await;
    while idle.len() < CONNECTIONS_MAX {
        idle.push(send(&pusher, "").await);
    }
    sleep(STALL_TIMEOUT * 60).await;
    assert!(!idle.iter_mut().any(is_closed));
    assert_eq!(exchange(&pusher, &post(1)).await, (200, 0));
    let closed: Vec<_> = (0..idle.len())
        .filter(|index| is_closed(&mut idle[*index]))
        .collect();
    assert_eq!(closed, [1]);
}

#[tokio::test(start_paused = true)]
async fn half_open_connections_lock_nobody_out() {
    for start_of_request in [
        "",
        "PRI * HT",
        "POST /v1/str",
        partial_post(100, 50).as_str(),
        partial_post(5 << 20, 0).as_str(),
    ] {
        let (_writer, _application, pusher) = start().await;
        let started_at = Instant::now();
        let mut stalled = Vec::new();
        for _ in 0..2 * CONNECTIONS_MAX {
            stalled.push(send(&pusher, start_of_request).await);
        }
        assert_eq!(exchange(&pusher, &post(1)).await.0, 200);
        assert_eq!(started_at.elapsed().as_secs(), 2, "{start_of_request}");
    }
}

#[tokio::test(start_paused = true)]
async fn unfinished_headers_time_out_although_they_drip() {
    let (_writer, _application, pusher) = start().await;
    let mut connection = send(&pusher, &post(1)).await;
    assert_eq!(response(&mut connection).await.0, 200);
    for byte in b"POST /v1/s" {
        assert!(!is_closed(&mut connection));
        connection.write_u8(*byte).await.unwrap();
        sleep(Duration::from_secs(1) + TICK).await;
    }
    assert!(is_closed(&mut connection));
}

#[tokio::test(start_paused = true)]
async fn unfinished_headers_are_limited_in_size() {
    let (_writer, _application, pusher) = start().await;
    let mut connection = send(&pusher, &format!("{:x<20479}", "GET / HTTP/1.1\r\nX: ")).await;
    sleep(TICK).await;
    assert!(connection.read_u8().now_or_never().is_none());
    connection.write_u8(b'x').await.unwrap();
    assert_eq!(response(&mut connection).await.0, 431);
}

#[tokio::test(start_paused = true)]
async fn refusal_reaches_a_client_that_first_sends_everything() {
    let (_writer, _application, pusher) = start().await;
    let chunk = format!("100000\r\n{}\r\n", "x".repeat(1 << 20));
    let chunked = format!(
        "POST /v1/streams/b/records {HEADERS}Transfer-Encoding: chunked\r\n\r\n{}0\r\n\r\n",
        chunk.repeat(20)
    );
    let invalid = post(20 << 20).replacen("records", "records?a=1", 1);
    for (request, status) in [
        (post((4 << 20) + 1), 413),
        (post(20 << 20), 413),
        (chunked, 413),
        (invalid, 400),
    ] {
        let mut connection = send(&pusher, &request).await;
        assert_eq!(response(&mut connection).await.0, status);
        connection.write_all(post(1).as_bytes()).await.unwrap();
        assert_eq!(response(&mut connection).await.0, 200);
    }
}

#[tokio::test(start_paused = true)]
async fn oversized_body_is_discarded_for_30_seconds() {
    let (_writer, _application, pusher) = start().await;
    let mut dripping = send(&pusher, &partial_post(5 << 20, 0)).await;
    for _ in 0..59 {
        sleep(STALL_TIMEOUT / 2).await;
        dripping.write_u8(b'x').await.unwrap();
    }
    assert!(dripping.read_u8().now_or_never().is_none());
    let last_byte_at = Instant::now();
    assert_eq!(response(&mut dripping).await.0, 413);
    assert!(
        last_byte_at.elapsed() < STALL_TIMEOUT - TICK,
        "it must not wait for a stall"
    );
}

#[tokio::test(start_paused = true)]
async fn oversized_body_is_discarded_up_to_64_mib() {
    let (_writer, _application, pusher) = start().await;
    let mut endless = send(&pusher, &partial_post(1 << 30, 64 << 20)).await;
    sleep(TICK).await;
    assert!(endless.read_u8().now_or_never().is_none());
    endless.write_u8(b'x').await.unwrap();
    let last_byte_at = Instant::now();
    assert_eq!(response(&mut endless).await.0, 413);
    assert!(last_byte_at.elapsed() < TICK);
}

#[tokio::test(start_paused = true)]
async fn oversized_body_may_pause_and_holds_no_memory() {
    let (_writer, _application, pusher) = start().await;
    let chunks = format!("100000\r\n{}\r\n", "x".repeat(1 << 20)).repeat(7);
    let head = format!("POST /v1/streams/b/records {HEADERS}Transfer-Encoding: chunked\r\n\r\n");
    let mut paused = send(&pusher, &format!("{head}{chunks}")).await;
    sleep(STALL_TIMEOUT * 29).await;
    assert_eq!(exchange(&pusher, &post(500_000)).await, (200, 0));
    assert!(paused.read_u8().now_or_never().is_none());
    paused
        .write_all(format!("{chunks}0\r\n\r\n").as_bytes())
        .await
        .unwrap();
    assert_eq!(response(&mut paused).await.0, 413);
}

#[tokio::test(start_paused = true)]
async fn announced_append_reserves_nothing() {
    let (_writer, _application, pusher) = start().await;
    let _announced = send(&pusher, &partial_post(4 << 20, 0)).await;
    sleep(TICK).await;
    assert_eq!(exchange(&pusher, &post(500_000)).await, (200, 0));
}

#[tokio::test(start_paused = true)]
async fn stalled_large_appends_delay_no_small_one() {
    let (_writer, _application, pusher) = start().await;
    let mut stalled = Vec::new();
    for _ in 0..100 {
        stalled.push(send(&pusher, &partial_post(4 << 20, 10_000)).await);
    }
    sleep(TICK).await;
    assert_eq!(exchange(&pusher, &post(64 << 10)).await, (200, 0));
    let chunked = "Transfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n";
    let chunked = format!("POST /v1/streams/b/records {HEADERS}{chunked}");
    assert_eq!(exchange(&pusher, &chunked).await, (200, 0));
    assert_ne!(
        exchange(&pusher, &post((64 << 10) + 1)).await,
        (200, 0),
        "this one is large"
    );
}

#[tokio::test(start_paused = true)]
async fn dripping_upload_yields_only_to_a_waiting_append() {
    let (_writer, _application, pusher) = start().await;
    let mut dripping = send(&pusher, &partial_post(4 << 20, 10_000)).await;
    for _ in 0..20 {
        sleep(STALL_TIMEOUT / 2).await;
        dripping.write_u8(b'x').await.unwrap();
    }
    assert!(dripping.read_u8().now_or_never().is_none());
    assert_eq!(exchange(&pusher, &post(500_000)).await, (200, 0));
    assert_retryable(&mut dripping, 408).await;
}

#[tokio::test(start_paused = true)]
async fn upload_that_makes_progress_keeps_its_memory() {
    let (_writer, _application, pusher) = start().await;
    let mut slow = send(&pusher, &partial_post(4 << 20, 10_000)).await;
    sleep(TICK).await;
    let progress = async {
        for _ in 0..4 {
            sleep(STALL_TIMEOUT * 3 / 4).await;
            slow.write_all(&vec![b'x'; 256 << 10]).await.unwrap();
        }
    };
    let large = post(500_000);
    assert_eq!(
        tokio::join!(progress, exchange(&pusher, &large)).1,
        (200, 4)
    );
}

#[tokio::test(start_paused = true)]
async fn upload_is_not_refused_between_two_large_reads() {
    let (_writer, _application, pusher) = start().await;
    let mut late = send(&pusher, &partial_post(4 << 20, 10_000)).await;
    sleep(TICK).await;
    let _waiting = send(&pusher, &partial_post(500_000, 10_000)).await;
    sleep(STALL_TIMEOUT - 3 * TICK).await;
    for _ in 0..32 {
        late.write_all(&[b'x'; 5_000]).await.unwrap();
        sleep(TICK / 2).await;
    }
    assert!(late.read_u8().now_or_never().is_none());
    assert_retryable(&mut late, 408).await;
}

#[tokio::test(start_paused = true)]
async fn append_beyond_the_queue_is_refused_and_can_be_resent() {
    let (writer, _application, pusher) = start().await;
    writer.change(|state| state.append_delay = TICK);
    let large = post(1_000_000);
    // Four fit into the memory, and 31 into the queue. The connections leave nothing to borrow.
    let _idle = join_all((0..930).map(|_| send(&pusher, ""))).await;
    let mut connections = join_all((0..36).map(|_| send(&pusher, &large))).await;
    let mut refused = Vec::new();
    for connection in &mut connections {
        let (status, text) = response(connection).await;
        if status != 200 {
            assert!(status == 429 && text.contains("retry-after: 1"), "{text}");
            refused.push(connection);
        }
    }
    assert_eq!((refused.len(), writer.values("b").len()), (1, 35));
    refused[0].write_all(large.as_bytes()).await.unwrap();
    assert_eq!(response(&mut *refused[0]).await.0, 200);
}

#[tokio::test(start_paused = true)]
async fn bursts_of_parallel_appends_succeed() {
    for (clients, len) in [(1_000, 1_000), (300, 50_000), (128, 100_000)] {
        let (writer, _application, pusher) = start().await;
        writer.change(|state| state.append_delay = TICK);
        let request = post(len);
        let all = join_all((0..clients).map(|_| exchange(&pusher, &request))).await;
        assert_eq!(all, vec![(200, 0); clients], "{len} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn more_memory_admits_a_larger_burst() {
    for (mib, fits) in [(32, false), (64, true)] {
        let writer = FakeWriter::with_streams(&["b"]).await;
        writer.change(|state| state.append_delay = TICK);
        let mut config = config(&writer, &[]);
        config.memory_bytes = mib << 20;
        let pusher = TestPusher::start_with(&writer, config).await;
        let request = post(100_000);
        let all = join_all((0..100).map(|_| exchange(&pusher, &request))).await;
        let refused = all.iter().filter(|(status, _)| *status == 429).count();
        assert_eq!(refused == 0, fits, "{refused} refusals with {mib} MiB");
        assert_eq!(writer.values("b").len(), 100 - refused);
    }
}

#[tokio::test(start_paused = true)]
async fn new_append_does_not_wait_for_all_stalled_ones() {
    let (_writer, _application, pusher) = start().await;
    let stalled = partial_post(4 << 20, 10_000);
    let _stalled = join_all((0..30).map(|_| send(&pusher, &stalled))).await;
    sleep(TICK).await;
    let (status, seconds) = exchange(&pusher, &post(100_000)).await;
    assert!(status == 200 && seconds <= 3, "{status} after {seconds} s");
}

#[tokio::test(start_paused = true)]
async fn records_that_headers_multiply_need_their_full_memory() {
    let (writer, _application, pusher) = start().await;
    let _stalled = send(&pusher, &partial_post(4 << 20, 10_000)).await;
    sleep(TICK).await;
    let value = "x".repeat(1_000);
    let lines = "1\n".repeat(1_000);
    let multiplied = format!(
        "POST /v1/streams/b/records {HEADERS}Content-Type: application/jsonl\r\n\
         Pyramid-Header-A: {value}\r\nContent-Length: 2000\r\n\r\n{lines}"
    );
    let start = Instant::now();
    assert_eq!(exchange(&pusher, &multiplied).await.0, 200);
    assert!(
        start.elapsed() >= STALL_TIMEOUT - TICK,
        "it must wait like a large append"
    );
    assert_eq!(writer.values("b").len(), 1_000);
}

#[tokio::test(start_paused = true)]
async fn waits_are_limited() {
    let (_writer, _application, pusher) = start().await;
    let wait = format!("GET /v1/streams/a/applied?position=1:1:99 {HEADERS}\r\n");
    let mut waiting = join_all((0..256).map(|_| send(&pusher, &wait))).await;
    sleep(TICK).await;
    assert_retryable(&mut send(&pusher, &wait).await, 429).await;
    let position = Some(pb::Position {
        stream_id: 1,
        epoch: 1,
        offset: 99,
    });
    let over_grpc = pb::WaitAppliedRequest {
        stream: "a".to_owned(),
        position,
        timeout_ms: Some(1),
        ..Default::default()
    };
    assert_exhausted(
        &local_client(&pusher)
            .wait_applied(over_grpc)
            .await
            .unwrap_err(),
    );
    for connection in &mut waiting {
        assert_retryable(connection, 504).await;
    }
    assert_eq!(exchange(&pusher, &wait).await, (504, 10));
}

/// Starts a call that sends `sent` bytes of a message of `len` bytes, and returns its status.
async fn stalled_call(channel: Channel, method: &str, len: u32, sent: usize) -> Status {
    let start = [&[0][..], &len.to_be_bytes()[..], &vec![0; sent][..]].concat();
    let parts = stream::iter([Ok::<_, io::Error>(Bytes::from(start))]).chain(stream::pending());
    let request = Request::post(format!("http://localhost/pyramid.v1.Local/{method}"))
        .header("content-type", "application/grpc")
        .body(tonic::body::Body::new(Body::from_stream(parts)));
    let (head, body) = channel
        .oneshot(request.unwrap())
        .await
        .unwrap()
        .into_parts();
    if let Some(status) = Status::from_header_map(&head.headers) {
        return status;
    }
    let body = http_body_util::BodyExt::collect(body).await.unwrap();
    Status::from_header_map(body.trailers().unwrap()).unwrap()
}

/// Opens an `Append` call, which stays open as long as the sender exists.
async fn open_append(
    local: &mut LocalClient<Channel>,
) -> (
    mpsc::Sender<pb::AppendRequest>,
    Streaming<pb::AppendResponse>,
) {
    let (sender, requests) = mpsc::channel(1);
    (
        sender,
        local
            .append(ReceiverStream::new(requests))
            .await
            .unwrap()
            .into_inner(),
    )
}

async fn next_result(responses: &mut Streaming<pb::AppendResponse>) -> Result<(), Reason> {
    match responses.message().await.unwrap().unwrap().result.unwrap() {
        AppendResult::Appended(_) => Ok(()),
        AppendResult::Refused(refusal) => Err(refusal.reason()),
    }
}

#[tokio::test(start_paused = true)]
async fn partial_grpc_request_times_out() {
    let (_writer, _application, pusher) = start().await;
    for method in ["Append", "GetStream"] {
        let start = Instant::now();
        assert_exhausted(&stalled_call(local_channel(&pusher), method, 100, 50).await);
        assert_eq!(start.elapsed().as_secs(), 30, "{method}");
    }
}

#[tokio::test(start_paused = true)]
async fn oversized_grpc_request_is_refused_by_its_prefix() {
    let (_writer, _application, pusher) = start().await;
    for (method, len_max) in [("Append", 4 << 20), ("GetStream", 4 << 10)] {
        assert_exhausted(&stalled_call(local_channel(&pusher), method, len_max, 0).await);
        let status = stalled_call(local_channel(&pusher), method, len_max + 1, 0).await;
        assert_eq!(
            Refusal::from_status(&status).reason(),
            Reason::Invalid,
            "{method}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_calls_do_not_block_their_connection() {
    let (_writer, _application, pusher) = start().await;
    let channel = local_channel(&pusher);
    // The unread data of these calls is 6 MiB.
    let stalled = (0..64).map(|_| stalled_call(channel.clone(), "Append", 4 << 20, 100_000));
    let small = async {
        sleep(TICK).await;
        let start = Instant::now();
        let mut local = LocalClient::new(channel.clone());
        let responses = append(&mut local, vec![request("b", &"x".repeat(60_000))]).await;
        (responses, start.elapsed().as_secs())
    };
    let (statuses, small) = tokio::join!(join_all(stalled), small);
    assert_eq!(small, (vec![Ok(0)], 0));
    statuses.iter().for_each(assert_exhausted);
}

#[tokio::test(start_paused = true)]
async fn calls_beyond_the_memory_are_refused() {
    let (_writer, _application, pusher) = start().await;
    let channel = local_channel(&pusher);
    let start = Instant::now();
    let stalled = (0..2_200).map(|_| async {
        assert_exhausted(&stalled_call(channel.clone(), "GetStream", 100, 50).await);
        start.elapsed().as_secs()
    });
    let seconds = join_all(stalled).await;
    // 34 MiB hold one connection, and calls of 16 KiB and about 60 bytes of headers.
    let refused = seconds.iter().filter(|seconds| **seconds == 0).count();
    assert!((26..50).contains(&refused), "{refused}");
    assert!(
        seconds.contains(&1),
        "stalled calls must give their memory back"
    );
}

#[tokio::test(start_paused = true)]
async fn idle_append_call_makes_room_for_a_new_one() {
    // The clients' share of each limit holds one connection and this many calls of 336 KiB.
    for (memory_bytes, calls_max) in [(128 << 20, 97), (16 << 20, 7)] {
        check_room_for_a_new_call(memory_bytes, calls_max).await;
    }
}

async fn check_room_for_a_new_call(memory_bytes: usize, calls_max: usize) {
    let writer = FakeWriter::with_streams(&["b"]).await;
    let mut config = config(&writer, &[]);
    config.memory_bytes = memory_bytes;
    let pusher = TestPusher::start_with(&writer, config).await;
    let mut local = local_client(&pusher);
    let mut calls = Vec::new();
    for _ in 0..calls_max {
        calls.push(open_append(&mut local).await);
        sleep(TICK).await;
    }
    sleep(STALL_TIMEOUT * 60).await;
    assert!(calls[0].1.message().now_or_never().is_none());
    assert_eq!(append(&mut local, vec![request("b", "new")]).await, [Ok(0)]);
    assert_exhausted(&calls[0].1.message().await.unwrap_err());
    calls[1].0.send(request("b", "old")).await.unwrap();
    assert_eq!(next_result(&mut calls[1].1).await, Ok(()));
}

/// Sends large appends to `b` in a call whose responses are never read. Returns the call, and the number
/// of appends that were written when it paused.
async fn append_without_reading(
    writer: &FakeWriter,
    pusher: &TestPusher,
) -> (Streaming<pb::AppendResponse>, usize) {
    let channel = Channel::from_static("http://localhost").initial_stream_window_size(0);
    let address = pusher.local;
    let connector = tower::service_fn(move |_: axum::http::Uri| async move {
        Ok::<_, io::Error>(hyper_util::rt::TokioIo::new(connect(address).await))
    });
    let mut unread = LocalClient::new(channel.connect_with_connector_lazy(connector));
    let requests = stream::repeat(request("b", &"x".repeat(70_000))).take(1_500);
    writer.change(|state| state.append_delay = TICK);
    let responses = unread.append(requests).await.unwrap().into_inner();
    sleep(STALL_TIMEOUT * 60).await;
    (responses, writer.values("b").len())
}

#[tokio::test(start_paused = true)]
async fn call_borrows_no_memory_that_other_calls_need() {
    let writer = FakeWriter::with_streams(&["b"]).await;
    let mut config = config(&writer, &[]);
    config.memory_bytes = 16 << 20;
    let pusher = TestPusher::start_with(&writer, config).await;
    let mut local = local_client(&pusher);
    // This limit has room for seven calls.
    let mut calls = Vec::new();
    for _ in 0..6 {
        calls.push(open_append(&mut local).await);
    }
    let (_responses, written) = append_without_reading(&writer, &pusher).await;
    assert!((256..300).contains(&written), "{written}");
}

#[tokio::test(start_paused = true)]
async fn unread_responses_hold_no_memory_of_appends() {
    let (writer, _application, pusher) = start().await;
    let (_responses, written) = append_without_reading(&writer, &pusher).await;
    assert!(
        (1_024..1_500).contains(&written),
        "the call must pause, but wrote {written}"
    );
    // This body needs all the memory for large appends.
    let body = format!("1\n{}", " ".repeat((4 << 20) - 2));
    let largest = format!(
        "POST /v1/streams/b/records {HEADERS}Content-Type: application/jsonl\r\n\
         Content-Length: 4194304\r\n\r\n{body}"
    );
    assert_eq!(exchange(&pusher, &largest).await, (200, 0));
}

#[tokio::test(start_paused = true)]
async fn replaced_session_leaves_no_gap() {
    let (writer, _application, pusher) = start().await;
    let mut local = local_client(&pusher);
    let (sender, mut responses) = open_append(&mut local).await;
    let expected_next = Some(pb::Position {
        stream_id: 2,
        epoch: 1,
        offset: 7,
    });
    let wrong = pb::AppendRequest {
        expected_next,
        ..request("b", "wrong")
    };
    for request in [request("b", &"x".repeat(100_000)), wrong] {
        sender.send(request).await.unwrap();
    }
    assert_eq!(next_result(&mut responses).await, Ok(()));
    assert!(next_result(&mut responses).await.is_err());
    // This upload needs the memory of the session's buffer.
    let _stalled = send(&pusher, &partial_post(4 << 20, 10_000)).await;
    sleep(TICK).await;
    for request in [
        request("b", "after the gap"),
        request("a", "another stream"),
    ] {
        sender.send(request).await.unwrap();
    }
    assert_eq!(
        next_result(&mut responses).await,
        Err(Reason::SessionBroken)
    );
    assert_eq!(next_result(&mut responses).await, Ok(()));
    assert_eq!(writer.inspect(|state| state.sessions), 2);
}
