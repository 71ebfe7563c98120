//! Tests of the CLI behind a pusher, as in a pod.

use serde_json::{Value, json};

use crate::harness::{CLOSED_ADDRESS, CommandOutput, DevProcess, command, run};

#[test]
fn appends_and_reads_go_through_the_pusher() {
    let dev = DevProcess::start().with_orders(&[]);
    let endpoint = format!("http://{}", dev.startup_info["local"].as_str().unwrap());
    // Use an empty working directory, so that only the endpoint leads to the Writer.
    let elsewhere = tempfile::tempdir().unwrap();
    let via_pusher = |arguments: &[&str]| -> CommandOutput {
        let mut command = command();
        command
            .args(["--output", "json"])
            .args(arguments)
            .current_dir(elsewhere.path());
        run(command.env("PYRAMID_PUSHER", &endpoint))
    };
    let appended = via_pusher(&["stream", "append", "orders", "tea", "coffee"]).json();
    let written = |n: usize| {
        let part = &appended[n];
        json!([
            part["record_count"],
            part["first_offset"],
            part["next_offset"]
        ])
    };
    assert_eq!(written(0), json!([2, 0, 2]));
    let once = ["stream", "append", "orders", "milk", "--producer", "p"];
    for skipped in [0, 1] {
        assert_eq!(
            via_pusher(&once).json()[0]["duplicate_count"],
            json!(skipped)
        );
    }
    let values = |read: CommandOutput| -> Vec<String> {
        let value = |record: &Value| record["value"].as_str().unwrap().to_owned();
        read.json().iter().map(value).collect()
    };
    assert_eq!(
        values(via_pusher(&["stream", "read", "orders"])),
        ["tea", "coffee", "milk"]
    );
    assert_eq!(
        values(via_pusher(&["stream", "tail", "orders", "--last", "1"])),
        ["milk"]
    );
    assert_eq!(
        via_pusher(&["stream", "info", "orders"]).json()[0]["next_offset"],
        json!(3)
    );

    // Commands that cannot run in a pod suggest an alternative in their error.
    let create = via_pusher(&["stream", "create", "other"]).expect_failure(1);
    assert!(create.contains("kubectl get streams"), "{create}");
    let list = via_pusher(&["stream", "ls"]).expect_failure(1);
    let expected = "a pusher only forwards appends and reads (CLI: append, read, tail, info)";
    assert!(list.contains(expected), "{list}");
    let unknown = via_pusher(&["stream", "append", "other", "tea"]).expect_failure(1);
    assert!(!unknown.contains("pyramid stream"), "{unknown}");
}

#[test]
fn missing_pusher_suggests_the_annotation() {
    let mut append = command();
    append.args([
        "stream",
        "append",
        "orders",
        "tea",
        "--pusher",
        &format!("http://{CLOSED_ADDRESS}"),
    ]);
    let expected = format!(
        "error: connect to this pod's pusher: cannot connect to {CLOSED_ADDRESS}: Connection \
         refused (os error 111); add the annotation pyramid.dev/append or \
         pyramid.dev/subscriptions to the Pod (init containers must run after the pusher)\n"
    );
    assert_eq!(run(&mut append).expect_failure(1), expected);
}
