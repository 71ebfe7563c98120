//! Tests of the CLI behind a pusher, as in a pod, and of `pyramid sub`.

use std::net::TcpListener;

use serde_json::{Value, json};
use tokio::time::{interval, timeout};

use crate::harness::{CommandOutput, DEADLINE, DevProcess, command, run};

#[test]
fn appends_and_reads_go_through_the_pusher() {
    let dev = DevProcess::start().with_orders(&[]);
    let endpoint = format!("http://{}", dev.startup_info["local"].as_str().unwrap());
    // Use an empty working directory, so that only the endpoint leads to the Writer.
    let elsewhere = tempfile::tempdir().unwrap();
    let via_pusher = |arguments: &[&str]| -> CommandOutput {
        let mut command = command();
        command.args(["--output", "json"]).args(arguments).current_dir(elsewhere.path());
        run(command.env("PYRAMID_APPEND_ENDPOINT", &endpoint))
    };
    let appended = via_pusher(&["stream", "append", "orders", "tea", "coffee"]).json();
    let written = |n: usize| {
        let part = &appended[n];
        json!([part["records"], part["first_offset"], part["next_offset"]])
    };
    assert_eq!(written(0), json!([2, 0, 2]));
    let once = ["stream", "append", "orders", "milk", "--producer", "p"];
    for skipped in [0, 1] {
        assert_eq!(via_pusher(&once).json()[0]["skipped"], json!(skipped));
    }
    let values = |read: CommandOutput| -> Vec<String> {
        let value = |record: &Value| record["value"].as_str().unwrap().to_owned();
        read.json().iter().map(value).collect()
    };
    assert_eq!(values(via_pusher(&["stream", "read", "orders"])), ["tea", "coffee", "milk"]);
    assert_eq!(values(via_pusher(&["stream", "tail", "orders", "-n", "1"])), ["milk"]);
    assert_eq!(via_pusher(&["stream", "info", "orders"]).json()[0]["next_offset"], json!(3));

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
    // The port was free a moment ago, so nothing is listening on it.
    let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mut append = command();
    append.args(["stream", "append", "orders", "tea", "--pusher", &format!("http://{free}")]);
    let expected = format!(
        "error: connect to this pod's pusher: cannot connect to {free}: Connection refused (os \
         error 111); add the annotation pyramid.dev/append or pyramid.dev/subscriptions to the Pod \
         (init containers must run after the pusher)\n"
    );
    assert_eq!(run(&mut append).expect_failure(1), expected);
}

#[tokio::test]
async fn status_shows_an_unreachable_application() {
    let dev = DevProcess::start_with(&["--subscribe", "orders=1"]);
    dev.run(["stream", "append", "orders", "tea", "coffee"]).ok();
    let status = || dev.run(["sub", "status", "dev-orders", "--output", "json"]).json().remove(0);
    let retries = async {
        let mut ticks = interval(std::time::Duration::from_millis(50));
        loop {
            ticks.tick().await;
            let mut status = status();
            // The pusher may not have attached yet.
            if let Some(stream) = status.pointer_mut("/pushers/0/streams/0")
                && stream["state"] == "RETRYING"
            {
                return stream.take();
            }
        }
    };
    let mut stream: Value = timeout(DEADLINE, retries).await.unwrap();
    let message = stream.as_object_mut().unwrap().remove("message").unwrap();
    assert!(message.as_str().unwrap().contains("127.0.0.1:1"), "{message}");
    let seconds = stream.as_object_mut().unwrap().remove("retrying_seconds").unwrap();
    assert!(seconds.is_u64(), "{seconds}");
    let expected = json!({
        "stream": "orders", "state": "RETRYING", "accepted_offset": null, "next_offset": 2,
        "lag": null, "push_records": 0,
    });
    assert_eq!(stream, expected);
    let text = dev.run(["sub", "status"]).ok();
    assert!(
        text.contains("\ndev-orders    dev     orders  RETRYING         -     2    -"),
        "{text}"
    );

    let error = dev.run(["sub", "status", "orders"]).expect_failure(1);
    assert_eq!(
        error,
        "error: subscription orders not found; list subscriptions with `pyramid sub status`\n"
    );
}

#[test]
fn removed_subscription_is_gone_and_its_stream_stays() {
    let dev = DevProcess::start().with_orders(&["tea"]);
    dev.run(["sub", "create", "billing", "--stream", "orders", "--allow", "billing"]).ok();
    assert_eq!(dev.run(["sub", "remove", "billing"]).ok(), "removed subscription billing\n");
    let error = dev.run(["sub", "remove", "billing"]).expect_failure(1);
    assert!(error.starts_with("error: subscription billing not found"), "{error}");
    assert!(dev.run(["stream", "list"]).ok().contains("\norders "));
}
