//! Tests of conditional appends and of `pyramid stream cursor`.

use serde_json::Value;

use crate::harness::{CommandOutput, DevProcess, run};

/// Runs `pyramid stream` with arguments that are separated by spaces.
pub(crate) fn stream(dev: &DevProcess, arguments: &str) -> CommandOutput {
    run(dev.command(["stream"]).args(arguments.split(' ')))
}

/// Returns the cursors of a stream as `NAME=VALUE`.
pub(crate) fn cursors(dev: &DevProcess, name: &str) -> Vec<String> {
    let listed = stream(dev, &format!("cursor ls {name} --output json")).json();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    listed
        .iter()
        .map(|it| format!("{}={}", text(&it["name"]), text(&it["value"])))
        .collect()
}

/// Returns the cursors of an imported stream, without those that name its origin.
pub(crate) fn imported_cursors(dev: &DevProcess, name: &str) -> Vec<String> {
    let mut all = cursors(dev, name);
    all.retain(|it| !it.starts_with("copy-of-"));
    all
}

#[track_caller]
pub(crate) fn assert_fails(dev: &DevProcess, arguments: &str, expected: &str) -> String {
    let error = stream(dev, arguments).expect_failure(1);
    assert!(error.contains(expected), "{error}");
    error
}

#[test]
fn changed_key_names_the_position_that_passes() {
    let dev = DevProcess::start().with_orders(&[]);
    let info = stream(&dev, "info orders --output json").json().remove(0);
    let at = |offset: u64| format!("--unchanged-since {}:0:{offset}", info["stream_id"]);
    stream(&dev, &format!("append orders tea --key ann {}", at(0))).ok();
    stream(&dev, &format!("append orders milk --key bob {}", at(0))).ok();
    assert_fails(
        &dev,
        &format!("append orders late --key ann {}", at(0)),
        &at(1),
    );
    stream(&dev, &format!("append orders coffee --key ann {}", at(1))).ok();
    assert_fails(
        &dev,
        &format!("append orders {}", at(3)),
        "the input is empty",
    );
    assert_eq!(stream(&dev, "read orders").ok(), "tea\nmilk\ncoffee\n");
    for flags in [
        "--producer p",
        "--cursor c --next 1",
        "--next 1",
        "--base 1",
    ] {
        stream(&dev, &format!("append orders tea {} {flags}", at(3))).expect_failure(2);
    }
}

#[test]
fn input_with_a_cursor_is_one_append() {
    let dev = DevProcess::start().with_orders(&[]);
    assert_fails(
        &dev,
        "append orders tea --cursor c --base 1 --next 2",
        "leave out --base",
    );
    let append = |input: &str| {
        let arguments = ["stream", "append", "orders", "--cursor", "c", "--next", "1"];
        dev.run_with_input(arguments, input.as_bytes())
    };
    let lines = "x\n".repeat(4096);
    for (input, expected) in [
        (format!("{lines}x\n"), "must fit into one append"),
        (
            format!("{}\n", "x".repeat(1 << 19)).repeat(4),
            "must fit into one append",
        ),
        (
            format!("{}\0\n", "x\n".repeat(2000)),
            "the input is not text",
        ),
    ] {
        let error = append(&input).expect_failure(1);
        assert!(error.contains(expected), "{error}");
    }
    assert!(
        append(&lines)
            .ok()
            .contains("first offset 0, next offset 4096")
    );
    assert_fails(
        &dev,
        "append orders tea --cursor c --next 1",
        "with --base=1\n",
    );
    let moved = stream(&dev, "append orders --cursor c --base 1 --next 2").ok();
    assert_eq!(moved, "appended 0 records to orders\n");
    assert_eq!(cursors(&dev, "orders"), ["c=2"]);
    for flags in [
        "--cursor c",
        "--next 3",
        "--base 2",
        "--cursor c --next 3 --producer p",
    ] {
        stream(&dev, &format!("append orders tea {flags}")).expect_failure(2);
    }
}

#[test]
fn cursors_are_set_handed_over_and_removed() {
    let dev = DevProcess::start().with_orders(&[]);
    assert_fails(&dev, "cursor ls absent", "pyramid stream create absent");
    assert_fails(
        &dev,
        "cursor set orders c --owner shop",
        "is new, so it needs a value",
    );
    stream(&dev, "cursor set orders c").expect_failure(2);
    assert_eq!(
        stream(&dev, "cursor set orders c 1 --owner shop").ok(),
        "set 1 cursor of orders\n"
    );
    let append = "append orders tea --cursor c --base 1 --next 2";
    let error = assert_fails(&dev, append, "/sa/shop");
    assert!(!error.contains("stream grant"), "{error}");
    stream(&dev, "cursor set orders c --owner=").ok();
    stream(&dev, append).ok();
    assert!(
        stream(&dev, "cursor ls orders")
            .ok()
            .contains("/sa/user  20")
    );

    assert_fails(&dev, "cursor set orders c 5", "pass --yes");
    for arguments in ["c 5 --yes", "c#0/2 6", "d 7"] {
        stream(&dev, &format!("cursor set orders {arguments}")).ok();
    }
    assert!(
        stream(&dev, "info orders")
            .ok()
            .contains("\ncursors       3\n")
    );
    assert_fails(&dev, "cursor rm orders c", "pass --yes");
    assert_eq!(cursors(&dev, "orders"), ["c=5", "c#0/2=6", "d=7"]);
    let removed = stream(&dev, "cursor rm orders c --yes --output json")
        .json()
        .remove(0);
    assert_eq!(removed["removed_cursor_count"], 2);
    assert_fails(&dev, "cursor rm orders c --yes", "nothing was removed");
    assert_eq!(cursors(&dev, "orders"), ["d=7"]);
    assert_eq!(
        stream(&dev, "cursor rm orders d --yes").ok(),
        "removed 1 cursor from orders; its value was \"7\"\n"
    );
}

#[test]
fn administrator_copies_several_pages_without_a_permission() {
    let dev = DevProcess::start();
    stream(&dev, "create copy --no-default-permissions --append shop").ok();
    let file = dev.dir.path().join("cursors.jsonl");
    let set = |lines: &str| {
        std::fs::write(&file, lines).unwrap();
        run(dev
            .command(["stream", "cursor", "set", "copy", "--file"])
            .arg(&file))
    };
    let line = |number: u32| format!("{{\"name\":\"{number:03}\",\"value\":\"1\"}}\n");
    assert!(set("").expect_failure(1).contains("it has no cursors"));
    let error = set(&(line(999) + r#"{"name":"a","value":""}"#)).expect_failure(1);
    assert!(error.ends_with("nothing was changed\n"), "{error}");
    assert_eq!(
        set(&(0..257).map(line).collect::<String>()).ok(),
        "set 257 cursors of copy\n"
    );
    let expected: Vec<_> = (0..257).map(|number| format!("{number:03}=1")).collect();
    assert_eq!(cursors(&dev, "copy"), expected);
}
