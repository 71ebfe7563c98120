//! Tests that `pyramid bench` produces results and cleans up.

use std::process::Stdio;

use serde_json::{Value, json};

use crate::harness::{ChildGuard, DevProcess, command, run, wait_until};

fn run_bench(dev: &DevProcess, arguments: &[&str]) -> Value {
    let result = run(dev.command(["bench", "--output", "json"]).args(arguments))
        .json()
        .remove(0);
    assert_eq!(dev.run(["stream", "ls", "--output", "json"]).ok(), "");
    result
}

#[track_caller]
fn assert_positive(value: &Value) {
    assert!(value.as_f64().unwrap() > 0.0, "{value}");
}

#[test]
fn benchmark_uses_temporary_streams() {
    let dev = DevProcess::start();
    let append = [
        "append",
        "--clients",
        "2",
        "--appends",
        "21",
        "--records",
        "10",
    ];
    let appended = run_bench(
        &dev,
        &[&append[..], &["--streams", "3", "--rate", "100"]].concat(),
    );
    assert!(
        appended["seconds"].as_f64().unwrap() >= 0.2,
        "the rate is limited: {appended}"
    );
    assert_eq!(
        (&appended["append_count"], &appended["refusals"]),
        (&json!(21), &json!({}))
    );
    assert_positive(&appended["rate"]["records_per_second"]);
    assert_positive(&appended["latency_ms"]["p50"]);
}

#[test]
fn interrupted_benchmark_removes_its_stream() {
    let dev = DevProcess::start();
    let mut bench = dev.command(["bench", "append", "--seconds", "3600"]);
    let bench = ChildGuard(bench.stderr(Stdio::piped()).spawn().unwrap());
    wait_until("the stream", || {
        dev.run(["stream", "ls", "--output", "json"]).json().pop()
    });
    assert_eq!(
        bench.interrupt(),
        (Some(130), "error: interrupted\n".to_owned())
    );
    assert_eq!(dev.run(["stream", "ls", "--output", "json"]).ok(), "");
}

#[test]
fn benchmark_through_a_pusher_is_rejected() {
    let arguments = ["bench", "append", "--pusher", "http://127.0.0.1:7410"];
    let error = run(command().args(arguments)).expect_failure(1);
    assert!(error.contains("cannot run through a pusher"), "{error}");
}

#[test]
fn oversized_append_is_rejected() {
    let dev = DevProcess::start();
    let error = dev
        .run(["bench", "append", "--record-bytes", "100000"])
        .expect_failure(1);
    assert!(error.contains("invalid append size"), "{error}");
}
