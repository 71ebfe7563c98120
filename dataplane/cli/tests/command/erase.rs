//! Tests `pyramid stream erase`, and how other commands treat erased records.

use serde_json::{Value, json};

use crate::cursors::stream;
use crate::harness::{DevProcess, path_str};

/// Returns the key, the value and the flag `erased` of each record.
fn records(dev: &DevProcess, name: &str) -> Vec<Value> {
    let read = stream(dev, &format!("read {name} --output json")).json();
    read.iter()
        .map(|it| json!([it["key"], it["value"], it["erased"]]))
        .collect()
}

#[test]
fn erased_records_stay_placeholders_in_a_copy() {
    let dev = DevProcess::start().with_orders(&["tea", "secret", "milk"]);
    stream(&dev, "append orders rice --key ann").ok();
    stream(
        &dev,
        "erase orders --key ann --offset 1..2 --reason r --yes",
    )
    .ok();
    stream(&dev, "append orders salt --key ann").ok();
    let expected = [
        json!([null, "tea", null]),
        json!([null, "", true]),
        json!([null, "milk", null]),
        json!([null, "", true]),
        json!(["ann", "salt", null]),
    ];
    assert_eq!(records(&dev, "orders"), expected);
    let text = stream(&dev, "read orders");
    assert_eq!(text.stdout, "tea\nmilk\nsalt\n");
    assert_eq!(text.stderr.matches("is erased").count(), 1, "{text:?}");
    assert_eq!(stream(&dev, "read orders --key=").ok(), "tea\nmilk\n");

    let export = stream(&dev, "export orders").stdout;
    stream(&dev, "create copy").ok();
    let import = ["stream", "append", "copy", "--import", "--producer=p"];
    // The second import must recognize the placeholders as written.
    for _ in 0..2 {
        dev.run_with_input(import, export.as_bytes()).ok();
        assert_eq!(records(&dev, "copy"), expected);
    }
}

#[test]
fn file_of_keys_is_split_and_reported_as_pending() {
    let dev = DevProcess::start().with_orders(&[]);
    let keys: Vec<_> = (0..=500).map(|it| format!("person-{it:03}")).collect();
    for key in [&keys[0], &keys[500]] {
        stream(&dev, &format!("append orders tea --key {key}")).ok();
    }
    let file = dev.dir.path().join("keys.txt");
    std::fs::write(&file, keys.join("\r\n")).unwrap();
    let erase = format!(
        "erase orders --file {} --reason ticket --yes --output json",
        path_str(&file)
    );
    // Only the second request would have this key.
    let revealing = erase.replace("ticket --yes --output json", "person-500 --yes");
    let error = stream(&dev, &revealing).expect_failure(1);
    assert!(error.contains("nothing was erased"), "{error}");
    let erased = stream(&dev, &erase).json();
    assert_eq!(records(&dev, "orders"), vec![json!([null, "", true]); 2]);

    // A removal would drop the erasures.
    for (command, expected) in [
        ("rm orders --yes", "nothing was changed: an erasure in"),
        ("rm orders", "warning: an erasure in orders is pending"),
    ] {
        let refused = stream(&dev, command);
        assert_eq!(refused.code, Some(1), "{refused:?}");
        assert!(refused.stderr.contains(expected), "{refused:?}");
    }

    let receipts = stream(&dev, "erasures orders --output json").json();
    assert_eq!(
        erased[0]["ids"],
        json!([receipts[0]["id"], receipts[1]["id"]])
    );
    assert_eq!(receipts[0]["reason"], "ticket");
    assert_eq!(receipts[0].get("completed_time_ms"), Some(&Value::Null));
    for command in ["erasures orders", "info orders"] {
        let text = stream(&dev, command).ok();
        assert!(text.contains("2 requests pending"), "{text}");
    }
}

#[test]
fn refused_erasure_changes_nothing() {
    let dev = DevProcess::start().with_orders(&["tea"]);
    for (flags, code, expected) in [
        ("--yes", 2, "--file"),
        ("--key= --yes", 2, "the key is empty"),
        ("--offset 0", 1, "pass --yes to confirm"),
        ("--offset 0..2 --yes", 1, "no record at offset 1"),
        ("--offset 4711:1:0 --yes", 1, "not in the current stream"),
    ] {
        let error = stream(&dev, &format!("erase orders --reason r {flags}")).expect_failure(code);
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(stream(&dev, "read orders").ok(), "tea\n");
    assert_eq!(stream(&dev, "erasures orders --output json").ok(), "");
}
