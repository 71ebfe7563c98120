//! Tests HTTP appends whose bodies are compressed, or are split into several appends.

use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;
use pyramid_client::fake_writer::{FakeWriter, FakeWriterState};
use pyramid_protocol::limits::{
    APPEND_BYTES_MAX, HEADERS_MAX, KEY_BYTES_MAX, MESSAGE_BYTES_MAX, RECORD_BYTES_MAX,
};
use pyramid_protocol::pb::v1::{Reason, Refusal};
use pyramid_runtime::net::BoxIo;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;

use crate::local_limits::{HEADERS, response, send};
use crate::{TestPusher, config};

const SPLIT: &str = "?split=true";
const LINES: &str = "Content-Type: application/x-ndjson\r\n";
const RECORDS: &str = "Content-Type: application/vnd.pyramid.records+jsonl\r\n";
const GZIP_LINES: &str = "Content-Type: application/x-ndjson\r\nContent-Encoding: gzip\r\n";

async fn start() -> (FakeWriter, TestPusher) {
    let writer = FakeWriter::with_streams(&["a"]).await;
    let pusher = TestPusher::start_with(&writer, config(&writer, &[])).await;
    (writer, pusher)
}

fn gzip(text: &str) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

fn head(query: &str, headers: &str, len: usize) -> String {
    format!("POST /v1/streams/a/records{query} {HEADERS}{headers}Content-Length: {len}\r\n\r\n")
}

/// Appends to stream `a`, and returns the status and the body of the response.
async fn post(pusher: &TestPusher, query: &str, headers: &str, body: &[u8]) -> (u16, Value) {
    let mut connection = send(pusher, &head(query, headers, body.len())).await;
    connection.write_all(body).await.unwrap();
    json_response(&mut connection).await
}

async fn json_response(connection: &mut BoxIo) -> (u16, Value) {
    let (status, text) = response(connection).await;
    let (_, json) = text.split_once("\r\n\r\n").unwrap();
    (status, serde_json::from_str(json).unwrap())
}

/// Returns lines of 99 bytes, so that the pieces of a body do not end with a line by chance.
fn numbered_lines(count: usize) -> Vec<String> {
    (0..count).map(|it| format!("\"{it:097}\"")).collect()
}

#[tokio::test(start_paused = true)]
async fn only_complete_gzip_is_appended() {
    let (writer, pusher) = start().await;
    let body = gzip("tea");
    for (encoding, body, expected) in [
        ("GZIP", &body[..], 200),
        ("identity", &b"jam"[..], 200),
        ("gzip", &body[..body.len() - 1], 400),
        ("gzip", &b"this is not compressed"[..], 400),
        ("br", &body[..], 415),
        ("gzip, gzip", &body[..], 415),
        ("identity\r\nContent-Encoding: gzip", &body[..], 415),
    ] {
        let headers = format!("Content-Encoding: {encoding}\r\n");
        let (status, json) = post(&pusher, "", &headers, body).await;
        assert_eq!(status, expected, "{encoding}: {json}");
    }
    assert_eq!(writer.values("a"), ["tea", "jam"]);
}

#[tokio::test(start_paused = true)]
async fn limit_applies_to_the_decompressed_body_or_line() {
    let (writer, pusher) = start().await;
    let blanks = gzip(&" ".repeat(MESSAGE_BYTES_MAX / 64 - 1)).repeat(64);
    for (query, end, expected) in [
        ("", format!("{:62}\n1", ""), 200),
        ("", format!("{:63}\n2", ""), 413),
        (SPLIT, format!("{:63}\n3", ""), 200),
        (SPLIT, format!("{:64}\n4", ""), 413),
    ] {
        let body = [blanks.clone(), gzip(&end)].concat();
        assert_eq!(post(&pusher, query, GZIP_LINES, &body).await.0, expected);
    }
    assert_eq!(writer.values("a"), ["1", "3"]);
}

#[tokio::test(start_paused = true)]
async fn refusal_names_the_missing_header_or_parameter() {
    let (_writer, pusher) = start().await;
    let small = gzip("1");
    let large = gzip(&" ".repeat(MESSAGE_BYTES_MAX / 64)).repeat(65);
    for (query, headers, body, advice) in [
        ("", LINES, &small, "Content-Encoding: gzip"),
        (SPLIT, LINES, &small, "Content-Encoding: gzip"),
        ("", GZIP_LINES, &large, SPLIT),
    ] {
        let (_, it) = post(&pusher, query, headers, body).await;
        assert!(it["detail"].as_str().unwrap().contains(advice), "{it}");
    }
}

#[tokio::test(start_paused = true)]
async fn split_body_is_appended_whole_and_in_order() {
    let lines = numbered_lines(5_000);
    let text = lines.join("\n");
    for (headers, body) in [(GZIP_LINES, gzip(&text)), (LINES, text.into_bytes())] {
        let (writer, pusher) = start().await;
        assert_eq!(post(&pusher, "", headers, &body).await.0, 413);
        let (status, it) = post(&pusher, SPLIT, headers, &body).await;
        assert_eq!(
            json!([
                status,
                it["first_offset"],
                it["next_offset"],
                it["record_count"]
            ]),
            json!([200, 0, 5_000, 5_000])
        );
        assert_eq!(writer.values("a"), lines);
    }
}

#[tokio::test(start_paused = true)]
async fn bad_line_is_named_and_all_before_it_are_written() {
    let value = |len| json!({"value": "x".repeat(len)}).to_string();
    let header = json!({"name": "h", "value": ""});
    for (bad_line, expected_status) in [
        ("tea".to_owned(), 400),
        (
            json!({"value": "", "key": "k".repeat(KEY_BYTES_MAX + 1)}).to_string(),
            400,
        ),
        (
            json!({"value": "", "headers": vec![header; HEADERS_MAX + 1]}).to_string(),
            400,
        ),
        (
            json!({"value": "", "headers": [{"name": "", "value": ""}]}).to_string(),
            400,
        ),
        (json!({"value": "x", "erased": true}).to_string(), 400),
        (value(RECORD_BYTES_MAX), 413),
        (value(APPEND_BYTES_MAX), 413),
        (value(MESSAGE_BYTES_MAX), 413),
    ] {
        let good_lines = format!("{}\r\n\n", value(100)).repeat(2_000);
        let text = format!("{good_lines}{bad_line}\n{}", value(1));
        for (encoding, body) in [("gzip", gzip(&text)), ("identity", text.into_bytes())] {
            let (writer, pusher) = start().await;
            let headers = format!("{RECORDS}Content-Encoding: {encoding}\r\n");
            let (status, it) = post(&pusher, SPLIT, &headers, &body).await;
            assert_eq!(
                json!([
                    status,
                    it["effect"],
                    it["retry"],
                    it["record_count"],
                    it["next_line"]
                ]),
                json!([expected_status, "UNKNOWN", false, 2_000, 4_001])
            );
            let (_, cause) = it["detail"].as_str().unwrap().split_once(": ").unwrap();
            assert!(cause.contains("line 4001"), "{it}");
            assert_eq!(writer.values("a").len(), 2_000);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unsplit_body_names_its_bad_line_too() {
    let (writer, pusher) = start().await;
    let body = format!("1\n\n\"{}\"", "x".repeat(RECORD_BYTES_MAX));
    let (status, it) = post(&pusher, "", LINES, body.as_bytes()).await;
    let detail = it["detail"].as_str().unwrap();
    assert!(status == 413 && detail.starts_with("line 3 is "), "{it}");
    assert!(writer.values("a").is_empty());
}

#[tokio::test(start_paused = true)]
async fn truncated_gzip_continues_from_next_line() {
    let (writer, pusher) = start().await;
    let lines = numbered_lines(5_000);
    let text = lines.join("\n\n");
    let body = gzip(&text);
    let (status, it) = post(&pusher, SPLIT, GZIP_LINES, &body[..body.len() - 1]).await;
    assert_eq!(status, 400);
    let next_line = usize::try_from(it["next_line"].as_u64().unwrap()).unwrap();
    let rest: String = text.split_inclusive('\n').skip(next_line - 1).collect();
    assert_eq!(post(&pusher, SPLIT, LINES, rest.as_bytes()).await.0, 200);
    assert_eq!(writer.values("a"), lines);
}

#[tokio::test(start_paused = true)]
async fn failed_append_has_a_next_line_only_if_certain() {
    for (refusal, expected, detail) in [
        (
            Refusal::new(Reason::Closed, "closed"),
            json!([409, 1_967, 1_968]),
            "all lines before line 1968 were written",
        ),
        (
            Refusal::unknown(Reason::Internal, "failed"),
            json!([500, 1_967, null]),
            "lines 1968 to 1970 may have been written",
        ),
    ] {
        let (writer, pusher) = start().await;
        // The first piece ends with the line that reaches 192 KiB.
        let piece = numbered_lines(1_967).join("\n") + "\n";
        let rest = "1\n\n2";
        let request = head(SPLIT, LINES, piece.len() + rest.len()) + &piece;
        let mut connection = send(&pusher, &request).await;
        let has_piece = |state: &FakeWriterState| state.streams["a"].next() == 1_967;
        writer.wait_for("the first piece", has_piece).await;
        writer.change(|state| state.refuse_appends.push_back(refusal));
        connection.write_all(rest.as_bytes()).await.unwrap();
        let (status, it) = json_response(&mut connection).await;
        assert_eq!(
            json!([status, it["record_count"], it["next_line"]]),
            expected
        );
        assert!(it["detail"].as_str().unwrap().starts_with(detail), "{it}");
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_split_writes_no_part_of_a_line() {
    let (writer, pusher) = start().await;
    let lines = numbered_lines(1_967);
    let request = format!("{}{}\n12", head(SPLIT, LINES, 1 << 30), lines.join("\n"));
    let (status, text) = response(&mut send(&pusher, &request).await).await;
    assert!(status == 500 && !text.contains("retry-after"), "{text}");
    assert!(text.contains(r#""next_line":1968"#), "{text}");
    assert_eq!(writer.values("a"), lines);
}

#[tokio::test(start_paused = true)]
async fn split_needs_lines_and_takes_no_condition() {
    let (writer, pusher) = start().await;
    for option in [
        "If-Match: 1:0:0",
        "Pyramid-Key: k\r\nPyramid-Unchanged-Since: 1:0:0",
        "Pyramid-Cursor: c\r\nPyramid-Cursor-Next: 1",
        "Pyramid-Producer: 1:1\r\nPyramid-Sequence: 0",
    ] {
        let headers = format!("{LINES}{option}\r\n");
        assert_eq!(post(&pusher, SPLIT, &headers, b"1").await.0, 400);
    }
    assert_eq!(post(&pusher, SPLIT, "", b"1").await.0, 415);
    let (status, empty) = post(&pusher, SPLIT, LINES, b"\n").await;
    assert_eq!(json!([status, empty["record_count"]]), json!([200, 0]));
    assert!(writer.values("a").is_empty());
}
