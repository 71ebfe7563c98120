//! `pyramid bench`: it measures, and leaves nothing behind.

use std::process::Stdio;

use serde_json::{Value, json};

use crate::harness::{Dev, Running, command, run};

fn measured(dev: &Dev, arguments: &[&str]) -> Value {
    let measured = run(dev.command(["bench", "--output", "json"]).args(arguments)).json().remove(0);
    assert_eq!(dev.run(["stream", "ls", "--output", "json"]).ok(), "");
    assert_eq!(dev.run(["sub", "status", "--output", "json"]).ok(), "");
    measured
}

/// That it is a number above zero.
#[track_caller]
fn assert_counts(value: &Value) {
    assert!(value.as_f64().unwrap() > 0.0, "{value}");
}

#[test]
fn each_way_of_a_record_is_measured_on_a_stream_of_its_own() {
    let dev = Dev::start();
    let append = ["append", "--producers", "2", "--appends", "21", "--records", "10"];
    let appended = measured(&dev, &append);
    assert_eq!((&appended["appends"], &appended["refusals"]), (&json!(21), &json!({})));
    assert_counts(&appended["rate"]["records_per_second"]);
    assert_counts(&appended["latency_ms"]["p50"]);

    let read = ["read", "--megabytes", "1", "--record-bytes", "1000", "--readers", "2"];
    let read = measured(&dev, &read);
    assert_eq!((&read["records"], &read["readers"]), (&json!(1000), &json!(2)));
    for from in ["from_writer", "from_chunks"] {
        assert_counts(&read[from]["megabytes_per_second"]);
    }

    let pushed = measured(&dev, &["push", "--rate", "200", "--seconds", "1"]);
    assert_eq!(pushed["records"], json!(200));
    for name in ["acknowledged_ms", "pushed_ms"] {
        assert_counts(&pushed[name]["p50"]);
    }
}

#[test]
fn a_machine_is_measured_without_a_writer() {
    let folder = tempfile::tempdir().unwrap();
    let measure = |dir: &std::path::Path| {
        run(command().args(["bench", "machine", "--output", "json", "--dir"]).arg(dir))
    };
    let measured = measure(folder.path()).json().remove(0);
    assert_counts(&measured["synced_write_ms"]["p50"]);
    assert_counts(&measured["round_trip_ms"]["p50"]);
    assert_counts(&measured["chunks_made_megabytes_per_second"]);
    assert_counts(&measured["chunks_opened_megabytes_per_second"]);
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
    let error = measure(&folder.path().join("missing")).failed(1);
    assert!(error.contains("missing: No such file or directory"), "{error}");
}

#[test]
fn a_measurement_that_is_interrupted_removes_its_stream() {
    let dev = Dev::start();
    let mut bench = dev.command(["bench", "append", "--seconds", "3600"]);
    let bench = Running(bench.stderr(Stdio::piped()).spawn().unwrap());
    while dev.run(["stream", "ls", "--output", "json"]).ok().is_empty() {}
    assert_eq!(bench.interrupt(), (Some(130), "error: interrupted\n".to_owned()));
    assert_eq!(dev.run(["stream", "ls", "--output", "json"]).ok(), "");
}

#[test]
fn an_append_that_cannot_be_is_explained() {
    let dev = Dev::start();
    let error = dev.run(["bench", "append", "--record-bytes", "100000"]).failed(1);
    assert!(error.contains("an append cannot be like this"), "{error}");
}
