//! Tests that HTTP appends reuse calls to the Writer, and that this changes no result.

use std::time::Duration;

use futures::future::join_all;
use pyramid_client::fake_writer::{FakeProducer, FakeWriter, records, refusal};
use pyramid_protocol::pb::v1::Reason;
use tokio::io::AsyncWriteExt as _;
use tokio::time::sleep;

use crate::local_limits::{HEADERS, TICK, response, send};
use crate::{TestPusher, config};

const IDLE_TIMEOUT: Duration = Duration::from_millis(100);
const MILLISECOND: Duration = Duration::from_millis(1);

/// Starts a Writer and a pusher, which has an idle session after appending `first` to stream `a`.
async fn start() -> (FakeWriter, TestPusher) {
    let writer = FakeWriter::with_streams(&["a", "b"]).await;
    let pusher = TestPusher::start_with(&writer, config(&writer, &[])).await;
    assert_eq!(append(&pusher, "first").await, 200);
    (writer, pusher)
}

fn post(stream: &str, headers: &str, value: &str) -> String {
    let len = value.len();
    format!(
        "POST /v1/streams/{stream}/records {HEADERS}{headers}Content-Length: {len}\r\n\r\n{value}"
    )
}

/// Sends a request on a new connection, and returns the status and the text of the response.
async fn exchange(pusher: &TestPusher, request: &str) -> (u16, String) {
    response(&mut send(pusher, request).await).await
}

/// Appends to stream `a`, and returns the status.
async fn append(pusher: &TestPusher, value: &str) -> u16 {
    exchange(pusher, &post("a", "", value)).await.0
}

/// Returns the number of `Append` calls so far, and how many of them are still open.
async fn calls(writer: &FakeWriter) -> (usize, usize) {
    sleep(MILLISECOND).await;
    writer.inspect(|state| (state.sessions, state.sessions - state.ended_sessions))
}

#[tokio::test(start_paused = true)]
async fn call_is_reused_until_it_has_been_idle_for_100_ms() {
    let (writer, pusher) = start().await;
    for stream in ["a", "b", "a"] {
        sleep(IDLE_TIMEOUT - MILLISECOND).await;
        assert_eq!(exchange(&pusher, &post(stream, "", "x")).await.0, 200);
    }
    assert_eq!(calls(&writer).await, (1, 1));
    sleep(IDLE_TIMEOUT - MILLISECOND).await;
    assert_eq!(calls(&writer).await, (1, 0));
    assert_eq!(append(&pusher, "x").await, 200);
    assert_eq!(calls(&writer).await, (2, 1));
}

#[tokio::test(start_paused = true)]
async fn concurrent_appends_share_a_call_and_keep_their_offsets() {
    let (writer, pusher) = start().await;
    let requests: Vec<_> = (0..64).map(|it| post("a", "", &it.to_string())).collect();
    let responses = join_all(requests.iter().map(|it| exchange(&pusher, it))).await;
    let values = writer.values("a");
    assert_eq!(values.len(), 65);
    for (offset, value) in values.iter().enumerate().skip(1) {
        let (_, text) = &responses[value.parse::<usize>().unwrap()];
        assert!(
            text.contains(&format!(r#""first_offset":{offset},"#)),
            "{text}"
        );
    }
    assert_eq!(calls(&writer).await, (1, 1));
    let batches = writer.inspect(|state| state.streams["a"].batches.len());
    assert!(batches < 16, "{batches}");
}

#[tokio::test(start_paused = true)]
async fn refusal_in_the_shared_call_fails_no_other_append() {
    for (reason, status, written) in [(Reason::Denied, 403, 2), (Reason::WalFull, 200, 3)] {
        let (writer, pusher) = start().await;
        // This stalls the call from the append after the next one.
        writer.change(|state| state.stalled_sessions = 1);
        assert_eq!(append(&pusher, "second").await, 200);
        let mut connections = Vec::new();
        for stream in ["b", "b", "missing", "b"] {
            connections.push(send(&pusher, &post(stream, "", "x")).await);
            sleep(MILLISECOND).await;
        }
        assert_eq!(calls(&writer).await, (1, 1));
        writer.change(|state| {
            state.refuse_appends.push_back(refusal(reason));
            state.stalled_sessions = 0;
        });
        let statuses = connections.iter_mut().map(async |it| response(it).await.0);
        assert_eq!(join_all(statuses).await, [status, 200, 404, 200]);
        assert_eq!(writer.values("b").len(), written);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_append_is_overtaken_only_after_5_seconds() {
    let (writer, pusher) = start().await;
    // This stalls the call from the append after the next one.
    writer.change(|state| state.stalled_sessions = 1);
    assert_eq!(append(&pusher, "second").await, 200);
    let _slow = send(&pusher, &post("a", "", "slow")).await;
    sleep(Duration::from_millis(4_999)).await;
    let mut queued = send(&pusher, &post("a", "", "queued")).await;
    sleep(2 * MILLISECOND).await;
    assert_eq!(append(&pusher, "late").await, 200);
    writer.change(|state| state.stalled_sessions = 0);
    assert_eq!(response(&mut queued).await.0, 200);
    assert_eq!(writer.values("a")[2..], ["late", "slow", "queued"]);
}

#[tokio::test(start_paused = true)]
async fn call_carries_at_most_1000_appends() {
    let (writer, pusher) = start().await;
    for _ in 1..999 {
        assert_eq!(append(&pusher, "x").await, 200);
    }
    assert_eq!(calls(&writer).await, (1, 1));
    assert_eq!(append(&pusher, "x").await, 200);
    assert_eq!(calls(&writer).await, (1, 0));
}

#[tokio::test(start_paused = true)]
async fn append_above_16_kib_has_a_call_of_its_own() {
    let (writer, pusher) = start().await;
    let mut value = "x".repeat(16 << 10);
    while records(&[&value]).bytes().len() > 16 << 10 {
        value.pop();
    }
    assert_eq!(append(&pusher, &value).await, 200);
    assert_eq!(calls(&writer).await, (1, 1));
    value.push('x');
    assert_eq!(append(&pusher, &value).await, 200);
    assert_eq!(calls(&writer).await, (2, 1));
}

#[tokio::test(start_paused = true)]
async fn burst_leaves_64_idle_calls_and_surplus_ones_expire() {
    let (writer, pusher) = start().await;
    writer.change(|state| state.append_delay = TICK);
    // The open call would respond without the delay, so it has to expire first.
    sleep(IDLE_TIMEOUT + TICK).await;
    // An append with a condition has a session to itself.
    let request = post(
        "a",
        "Pyramid-Key: k\r\nPyramid-Unchanged-Since: 1:1:0\r\n",
        "x",
    );
    let conditional = async || exchange(&pusher, &request).await.0;
    assert_eq!(join_all((0..65).map(|_| conditional())).await, [200; 65]);
    assert_eq!(calls(&writer).await, (66, 64));
    for _ in 0..20 {
        sleep(TICK).await;
        assert_eq!(conditional().await, 200);
    }
    assert_eq!(calls(&writer).await, (66, 1));
}

#[tokio::test(start_paused = true)]
async fn call_is_closed_if_connections_need_its_memory() {
    let (writer, pusher) = start().await;
    let _idle = join_all((0..1_000).map(|_| send(&pusher, ""))).await;
    assert_eq!(append(&pusher, "x").await, 200);
    assert_eq!(calls(&writer).await, (1, 0));
}

#[tokio::test(start_paused = true)]
async fn refusal_is_neither_resent_nor_passed_on() {
    for (reason, status) in [(Reason::Denied, 403), (Reason::WrongOffset, 412)] {
        let (writer, pusher) = start().await;
        writer.change(|state| state.refuse_appends.push_back(refusal(reason)));
        assert_eq!(append(&pusher, "refused").await, status);
        assert_eq!(append(&pusher, "next").await, 200);
        assert_eq!(writer.values("a"), ["first", "next"]);
        assert_eq!(calls(&writer).await, (2, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn pod_beyond_the_limit_backs_off_and_returns_429() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    let full = refusal(Reason::ResourceExhausted).with_retry_after_ms(5_000);
    writer.change(|state| state.refuse_sessions = vec![full.clone(); 100].into());
    let pusher = TestPusher::start_with(&writer, config(&writer, &[])).await;
    let (status, text) = exchange(&pusher, &post("a", "", "x")).await;
    assert_eq!(
        (status, text.contains(&full.message)),
        (429, true),
        "{text}"
    );
    assert_eq!(calls(&writer).await.0, 6);
}

/// By default, HTTP/2 closes a connection after late frames for 1,024 dropped calls.
#[tokio::test(start_paused = true)]
async fn many_refusals_do_not_fail_an_append_in_flight() {
    let (writer, pusher) = start().await;
    // This stalls the call from the append after the next one.
    writer.change(|state| state.stalled_sessions = 1);
    assert_eq!(append(&pusher, "second").await, 200);
    let mut in_flight = send(&pusher, &post("a", "", "slow")).await;
    sleep(TICK).await;
    let refused = post(
        "a",
        "Pyramid-Cursor: c\r\nPyramid-Cursor-Base: 1\r\nPyramid-Cursor-Next: 2\r\n",
        "x",
    );
    for _ in 0..1_200 {
        assert_eq!(exchange(&pusher, &refused).await.0, 409);
    }
    writer.change(|state| state.stalled_sessions = 0);
    assert_eq!(response(&mut in_flight).await.0, 200);
    assert_eq!(writer.values("a"), ["first", "second", "slow"]);
}

#[tokio::test(start_paused = true)]
async fn call_of_a_client_that_disconnects_is_closed() {
    let (writer, pusher) = start().await;
    // This stalls the call from the append after the next one.
    writer.change(|state| state.stalled_sessions = 1);
    assert_eq!(append(&pusher, "second").await, 200);
    let abandoned = send(&pusher, &post("a", "", "abandoned")).await;
    sleep(TICK).await;
    drop(abandoned);
    assert_eq!(calls(&writer).await, (1, 0));
    assert_eq!(append(&pusher, "next").await, 200);
    assert_eq!(writer.values("a"), ["first", "second", "next"]);
}

#[tokio::test(start_paused = true)]
async fn http2_body_that_ends_with_a_reset_is_not_appended() {
    // A frame of a short payload, as in RFC 9113, section 4.1.
    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        let len = u8::try_from(payload.len()).unwrap();
        [&[0, 0, len, kind, flags, 0, 0, 0, stream], payload].concat()
    };
    // In HPACK: POST, http, and then the authority, the path and one header as literals.
    let head = b"\x83\x86\x01\x09localhost\x04\x15/v1/streams/a/records\0\x0fpyramid-version\x011";
    let settings = frame(4, 0, 0, b"");
    let headers = frame(1, 4, 1, head);
    let reset_without_error = frame(3, 0, 1, &[0; 4]);
    let end_stream = frame(0, 1, 1, b"");
    let (writer, pusher) = start().await;
    for (value, end) in [("whole", end_stream), ("cut", reset_without_error)] {
        let mut connection = send(&pusher, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
        for bytes in [&settings, &headers, &frame(0, 0, 1, value.as_bytes()), &end] {
            connection.write_all(bytes).await.unwrap();
            sleep(MILLISECOND).await;
        }
    }
    assert_eq!(append(&pusher, "next").await, 200);
    assert_eq!(writer.values("a"), ["first", "whole", "next"]);
}

#[tokio::test(start_paused = true)]
async fn append_reaches_a_recreated_stream() {
    let (writer, pusher) = start().await;
    writer.create("a");
    assert_eq!(append(&pusher, "new").await, 200);
    assert_eq!(writer.values("a"), ["new"]);
    assert_eq!(calls(&writer).await, (2, 0));
}

#[tokio::test(start_paused = true)]
async fn append_follows_a_new_leader() {
    let (old, pusher) = start().await;
    let new = FakeWriter::with_streams(&["a"]).await;
    old.change(|state| state.leader = Some(new.address.to_string()));
    assert_eq!(append(&pusher, "next").await, 200);
    assert_eq!([old.values("a"), new.values("a")], [["first"], ["next"]]);
}

#[tokio::test(start_paused = true)]
async fn connection_that_breaks_while_idle_fails_no_append() {
    let (writer, pusher) = start().await;
    writer.network.break_connections();
    sleep(TICK).await;
    assert_eq!(append(&pusher, "next").await, 200);
    assert_eq!(writer.values("a"), ["first", "next"]);
}

#[tokio::test(start_paused = true)]
async fn lost_response_is_unknown_unless_there_is_a_producer() {
    let producer = "Pyramid-Producer: 7:0\r\nPyramid-Sequence: 0\r\n";
    for (headers, expected_status, expected_text) in [
        ("", 500, r#""effect":"UNKNOWN"#),
        (producer, 200, r#""duplicate":true"#),
    ] {
        let (writer, pusher) = start().await;
        writer.change(|state| {
            state
                .streams
                .get_mut("a")
                .unwrap()
                .producers
                .insert(7, FakeProducer::default());
            state.lose_response_after = Some(1);
        });
        let (status, text) = exchange(&pusher, &post("a", headers, "once")).await;
        assert!(
            status == expected_status && text.contains(expected_text),
            "{text}"
        );
        sleep(TICK).await;
        assert_eq!(append(&pusher, "next").await, 200);
        assert_eq!(writer.values("a"), ["first", "once", "next"]);
    }
}

#[tokio::test(start_paused = true)]
async fn key_in_the_query_of_an_append_points_to_the_header() {
    let (writer, pusher) = start().await;
    let request = post("a", "", "x").replace("/records", "/records?key=ann");
    let (status, text) = exchange(&pusher, &request).await;
    assert!(
        status == 400 && text.contains("use the header Pyramid-Key"),
        "{text}"
    );
    assert_eq!(writer.values("a"), ["first"]);
}
