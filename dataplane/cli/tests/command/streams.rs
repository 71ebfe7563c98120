//! Tests of `pyramid stream` in both output formats.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use nix::pty::openpty;
use nix::sys::signal::Signal;
use pyramid_protocol::limits::COMPRESSED_APPEND_BYTES_MIN;
use serde_json::{Value, json};

use crate::harness::{
    ChildGuard, DevProcess, OutputLines, path_str, run, wait_until, without_delay_notices,
};

fn strip_timestamps(mut records: Vec<Value>) -> Vec<Value> {
    for record in &mut records {
        let time_ms = record.as_object_mut().unwrap().remove("time_ms").unwrap();
        let next = record.as_object_mut().unwrap().remove("next").unwrap();
        let after = format!(":0:{}", record["offset"].as_u64().unwrap() + 1);
        assert!(next.as_str().unwrap().ends_with(&after), "{next}");
        assert!(time_ms.as_u64().unwrap() > 1_700_000_000_000, "{time_ms}");
    }
    records
}

#[test]
fn records_round_trip() {
    let dev = DevProcess::start().with_orders(&["tea", "two words"]);
    dev.run_with_input(
        ["stream", "append", "orders", "--format=binary"],
        b"line 1\n\nlast, \xff",
    )
    .ok();
    let file = dev.dir.path().join("orders.jsonl");
    std::fs::write(&file, "{\"n\":1}\n[2]\n").unwrap();
    let file = [
        "stream",
        "append",
        "orders",
        "--file",
        path_str(&file),
        "--format=jsonl",
        "--header",
        "a=b=c",
    ];
    dev.run(file).ok();

    let read = dev.command(["stream", "read", "orders"]).output().unwrap();
    assert_eq!(
        read.stdout,
        b"tea\ntwo words\nline 1\n\nlast, \xff\n{\"n\":1}\n[2]\n"
    );
    let headers = json!([{"name": "a", "value": "b=c"}]);
    let expected = [
        json!({"offset": 0, "value": "tea", "headers": []}),
        json!({"offset": 1, "value": "two words", "headers": []}),
        json!({"offset": 2, "value": "line 1", "headers": []}),
        json!({"offset": 3, "value": "", "headers": []}),
        json!({"offset": 4, "value_base64": "bGFzdCwg/w==", "headers": []}),
        json!({"offset": 5, "value": "{\"n\":1}", "headers": headers.clone()}),
        json!({"offset": 6, "value": "[2]", "headers": headers}),
    ];
    let read = dev
        .run(["stream", "read", "orders", "--output", "json"])
        .json();
    assert_eq!(strip_timestamps(read), expected);
}

#[test]
fn export_is_imported_faithfully_and_only_once() {
    let dev = DevProcess::start().with_orders(&["two\r\nlines", ""]);
    dev.run_with_input(
        [
            "stream",
            "append",
            "orders",
            "--format=binary",
            "--header=a=b",
        ],
        b"\0\xff",
    )
    .ok();
    dev.run([
        "stream",
        "append",
        "orders",
        "--key=\x01",
        "with a binary key",
    ])
    .ok();
    dev.run(["stream", "create", "copy"]).ok();
    let read = |stream| dev.run(["stream", "read", stream, "--output", "json"]);
    let exported = dev.run(["export", "orders"]).stdout;
    let import = ["stream", "append", "copy", "--import", "--producer", "copy"];
    // The first run is interrupted within the second record.
    let cut = exported.match_indices('\n').nth(1).unwrap().0 + 9;
    dev.run_with_input(import, &exported.as_bytes()[..cut])
        .expect_failure(1);
    for _ in 0..2 {
        dev.run_with_input(import, exported.as_bytes()).ok();
    }
    assert_eq!(
        strip_timestamps(read("copy").json()),
        strip_timestamps(read("orders").json())
    );
    let as_text = dev
        .command(["stream", "read", "copy"])
        .output()
        .unwrap()
        .stderr;
    assert!(as_text.starts_with(b"the record at offset 0 contains a newline"));
    assert!(String::from_utf8_lossy(&as_text).contains("`pyramid export`"));
    let error = dev
        .run_with_input(import, b"{\"item\":\"tea\"}\n")
        .expect_failure(1);
    assert!(error.contains("line 1 is not a record as "), "{error}");
}

#[test]
fn keys_are_appended_and_select_records() {
    let dev = DevProcess::start().with_orders(&["none"]);
    dev.run(["stream", "append", "orders", "--key=17", "tea", "jam"])
        .ok();
    let by_field = ["stream", "append", "orders", "--key-field=c.id"];
    dev.run_with_input(
        by_field,
        b"{\"c\":{\"id\":17}}\n\n{\"c\":{\"id\":\"170\"}}\n",
    )
    .ok();
    let error = dev.run_with_input(by_field, b"{}\n").expect_failure(1);
    assert!(
        error.contains("line 1 has no valid key in the field \"c.id\""),
        "{error}"
    );
    dev.run(["stream", "append", "orders", "--key=", "tea"])
        .expect_failure(2);

    let read = dev
        .run(["stream", "read", "orders", "--output=json"])
        .json();
    let keys: Vec<_> = read.iter().map(|record| record["key"].as_str()).collect();
    assert_eq!(
        keys,
        [None, Some("17"), Some("17"), Some("17"), Some("170")]
    );
    assert_eq!(
        dev.run(["stream", "read", "orders", "--key="]).ok(),
        "none\n"
    );
    let last = dev
        .run(["stream", "tail", "orders", "--key=17", "--last=2"])
        .ok();
    assert_eq!(last, "jam\n{\"c\":{\"id\":17}}\n");
    assert_eq!(
        dev.run(["stream", "read", "orders", "--key=17", "--header=a"])
            .ok(),
        ""
    );
}

#[test]
fn append_reports_its_offsets() {
    let dev = DevProcess::start().with_orders(&["tea"]);
    let output = dev.run(["stream", "append", "orders", "a", "b"]).ok();
    assert!(
        output.starts_with("appended 2 records (10 B) to orders, first offset 1, next offset 3"),
        "{output}"
    );
    let output = dev
        .run(["stream", "append", "orders", "c", "--output", "json"])
        .json();
    assert_eq!(
        (&output[0]["first_offset"], &output[0]["next_offset"]),
        (&json!(3), &json!(4))
    );
    // Empty input appends nothing.
    let output = dev.run_with_input(["stream", "append", "orders"], b"").ok();
    assert_eq!(output, "appended 0 records to orders\n");
}

#[test]
fn stream_without_records_has_no_last_time() {
    let dev = DevProcess::start();
    dev.run(["stream", "create", "empty"]).ok();
    let info = dev
        .run(["stream", "info", "empty", "--output", "json"])
        .json()
        .remove(0);
    assert_eq!(info.get("last_time_ms"), Some(&Value::Null));
}

#[test]
fn read_flags_select_the_range() {
    let dev = DevProcess::start().with_orders(&["0", "1", "2", "3", "4"]);
    let time_ms = dev
        .run(["stream", "info", "orders", "--output", "json"])
        .json()[0]["last_time_ms"]
        .to_string();
    // `--limit` can stop in the middle of an append.
    dev.run(["stream", "create", "pairs"]).ok();
    for [one, other] in [["a", "b"], ["c", "d"]] {
        dev.run(["stream", "append", "pairs", one, other]).ok();
    }
    let cases: [(&[&str], &str); 20] = [
        (&["read", "pairs", "--limit", "3"], "a b c"),
        (&["read", "orders"], "0 1 2 3 4"),
        (&["read", "orders", "--from", "3"], "3 4"),
        (&["read", "orders", "--from", "5"], ""),
        (&["read", "orders", "--from", "1", "--limit", "2"], "1 2"),
        (&["read", "orders", "--last", "2"], "3 4"),
        (&["read", "orders", "--since", &time_ms], "0 1 2 3 4"),
        (&["tail", "orders", "--last", "1"], "4"),
        (&["tail", "orders"], "0 1 2 3 4"),
        (&["read", "orders", "--since", "1d"], "0 1 2 3 4"),
        (&["read", "orders", "--since=+1d", "-f", "--to=5"], ""),
        (&["read", "orders", "--until", "1d"], ""),
        (&["read", "orders", "--until", &time_ms], ""),
        (
            &["tail", "orders", "--until=+1d", "-f", "--to=5"],
            "0 1 2 3 4",
        ),
        (&["read", "orders", "--from", "1", "--to", "3"], "1 2"),
        (&["read", "orders", "--from", "3", "--to", "3"], ""),
        (&["read", "orders", "--to", "99"], "0 1 2 3 4"),
        (&["read", "orders", "--to", "5", "--follow"], "0 1 2 3 4"),
        (&["tail", "orders", "--last", "2", "--to", "3"], "1 2"),
        (&["tail", "orders", "--until", &time_ms], ""),
    ];
    for (arguments, expected) in cases {
        let mut command = dev.command(["stream"]);
        let read = run(command.args(arguments)).ok();
        assert_eq!(
            read.lines().collect::<Vec<_>>().join(" "),
            expected,
            "{arguments:?}"
        );
    }
}

#[test]
fn future_time_needs_follow() {
    let dev = DevProcess::start().with_orders(&["tea"]);
    for flag in ["--since", "--until"] {
        let error = dev
            .run(["stream", "read", "orders", flag, "+1d"])
            .expect_failure(2);
        assert!(
            error.contains("in the future; check its time zone"),
            "{error}"
        );
    }
}

#[test]
fn headers_are_filtered_before_records_are_counted() {
    let dev = DevProcess::start().with_orders(&[]);
    // The matches are at offsets 0, 1, 1502, 1503, 3004 and 3005, so that a search for the last
    // ones needs several ranges.
    for (one, other, shop) in [
        ("a", "b", "shop=1"),
        ("c", "d", "shop=2"),
        ("e", "f", "shop=1"),
    ] {
        dev.run([
            "stream", "append", "orders", one, other, "--header", shop, "--header", "paid=",
        ])
        .ok();
        dev.run_with_input(
            ["stream", "append", "orders"],
            "x\n".repeat(1500).as_bytes(),
        )
        .ok();
    }
    let assert_prints = |arguments: &str, expected: &str| {
        let read = run(dev.command(["stream"]).args(arguments.split(' '))).ok();
        assert_eq!(
            read.lines().collect::<Vec<_>>().join(" "),
            expected,
            "{arguments}"
        );
    };
    assert_prints("read orders --header shop", "a b c d e f");
    assert_prints("read orders --header shop=2 --header paid", "c d");
    assert_prints("read orders --header shop=2 --header other", "");
    assert_prints("read orders --header shop=1 --limit 3", "a b e");
    assert_prints("read orders --header shop=1 --last 3", "b e f");
    assert_prints("read orders --header shop --last 3 --limit 2", "d e");
    assert_prints("tail orders --header shop --last 2 --to 1503", "b c");
    assert_prints("tail orders --header shop --last 0", "");
    assert_prints("tail orders --header other", "");
    dev.run(["stream", "seal", "orders", "--wait"]).ok();
    dev.run(["stream", "trim", "orders", "1", "--yes"]).ok();
    assert_prints("tail orders --header shop", "b c d e f");
    assert_prints("tail orders --header shop --to 0", "");
}

#[test]
fn follow_stops_at_the_end() {
    let dev = DevProcess::start().with_orders(&["a"]);
    dev.run(["stream", "append", "orders", "b", "--header", "shop=1"])
        .ok();
    let mut tail = dev.command([
        "stream", "tail", "orders", "-f", "--header", "shop", "--to", "4",
    ]);
    let mut tail = ChildGuard(tail.stdout(Stdio::piped()).spawn().unwrap());
    let mut stdout = BufReader::new(tail.0.stdout.take().unwrap());
    let mut printed = String::new();
    stdout.read_line(&mut printed).unwrap();
    dev.run(["stream", "append", "orders", "c"]).ok();
    dev.run(["stream", "append", "orders", "d", "e", "--header", "shop=1"])
        .ok();
    assert!(wait_until("the end", || tail.0.try_wait().unwrap()).success());
    printed.extend(stdout.lines().map(Result::unwrap));
    assert_eq!(printed, "b\nd");
    // No later record arrives, so the clock ends this read.
    let read = dev
        .run(["stream", "read", "orders", "-f", "--until", "+1ms"])
        .ok();
    assert_eq!(read, "a\nb\nc\nd\ne\n");
}

#[test]
fn tail_follows() {
    let dev = DevProcess::start().with_orders(&["a", "b"]);
    let mut command = dev.command(["stream", "tail", "orders", "--last", "1", "-f"]);
    let mut tail = ChildGuard(command.stdout(Stdio::piped()).spawn().unwrap());
    let lines = OutputLines::new(tail.0.stdout.take().unwrap());
    assert_eq!(lines.next(), "b");
    for record in ["c", "d"] {
        dev.run(["stream", "append", "orders", record]).ok();
        assert_eq!(lines.next(), record);
    }
}

#[test]
fn lines_are_appended_as_they_arrive() {
    let dev = DevProcess::start().with_orders(&[]);
    let mut tail = dev.command(["stream", "tail", "orders", "-f"]);
    let mut tail = ChildGuard(tail.stdout(Stdio::piped()).spawn().unwrap());
    let lines = OutputLines::new(tail.0.stdout.take().unwrap());
    let mut append = dev.command(["stream", "append", "orders"]);
    let append = append.stdin(Stdio::piped()).stdout(Stdio::null());
    let mut append = ChildGuard(append.spawn().unwrap());
    let mut input = append.0.stdin.take().unwrap();
    // The second line is only written after the first one has been read back.
    for line in ["first", "second"] {
        writeln!(input, "{line}").unwrap();
        assert_eq!(lines.next(), line);
    }
    drop(input);
    assert!(append.0.wait().unwrap().success());
}

#[test]
fn tail_exits_when_its_output_is_closed() {
    let dev = DevProcess::start().with_orders(&["tea"]);
    let mut tail = dev.command(["stream", "tail", "orders", "-f"]);
    let mut tail = ChildGuard(tail.stdout(Stdio::piped()).spawn().unwrap());
    // Read one line and close the pipe, like `grep -m1`.
    let mut line = String::new();
    BufReader::new(tail.0.stdout.take().unwrap())
        .read_line(&mut line)
        .unwrap();
    assert_eq!(
        (line.as_str(), tail.0.wait().unwrap().code()),
        ("tea\n", Some(0))
    );
}

#[test]
fn interrupted_append_reports_its_progress() {
    let dev = DevProcess::start().with_orders(&[]);
    let mut tail = dev.command(["stream", "tail", "orders", "-f"]);
    let mut tail = ChildGuard(tail.stdout(Stdio::piped()).spawn().unwrap());
    let lines = OutputLines::new(tail.0.stdout.take().unwrap());
    let mut append = dev.command(["stream", "append", "orders"]);
    let append = append
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut append = ChildGuard(append.spawn().unwrap());
    writeln!(append.0.stdin.as_mut().unwrap(), "tea").unwrap();
    assert_eq!(lines.next(), "tea");
    let expected = "error: stopped after appending 1 record to orders (up to line 1, next offset \
                    1): interrupted\n";
    let (code, stderr) = append.interrupt();
    assert_eq!(
        (code, without_delay_notices(&stderr)),
        (Some(130), expected.to_owned())
    );
    // Ctrl-C is the normal way to stop following.
    assert_eq!(tail.interrupt().0, Some(0));
}

#[test]
fn read_without_follow_ends_on_a_busy_stream() {
    let dev = DevProcess::start().with_orders(&["first"]);
    let mut append = dev.command(["stream", "append", "orders"]);
    let append = append.stdin(Stdio::piped()).stdout(Stdio::null());
    let mut append = ChildGuard(append.spawn().unwrap());
    let mut input = append.0.stdin.take().unwrap();
    let writing = std::thread::spawn(move || while writeln!(input, "more").is_ok() {});
    for _ in 0..10 {
        let last = dev.run(["stream", "tail", "orders", "--last", "1"]).ok();
        assert_eq!(last.lines().count(), 1, "{last}");
    }
    drop(append);
    writing.join().unwrap();
}

#[test]
fn interrupted_append_reports_pending_records() {
    let dev = DevProcess::start().with_orders(&[]);
    let mut append = dev.command(["stream", "append", "orders"]);
    let append = append
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut append = ChildGuard(append.spawn().unwrap());
    writeln!(append.0.stdin.as_mut().unwrap(), "tea").unwrap();
    let is_written = || dev.run(["stream", "read", "orders"]).stdout == "tea\n";
    wait_until("the first record", || is_written().then_some(()));
    dev.send(Signal::SIGSTOP);
    let io = format!("/proc/{}/io", append.0.id());
    let written_bytes = || {
        let io = std::fs::read_to_string(&io).unwrap();
        let count = io
            .lines()
            .find_map(|line| line.strip_prefix("wchar: "))
            .unwrap();
        count.parse::<usize>().unwrap()
    };
    // This line is just too short to be compressed, so all of its bytes are sent.
    let line = "m".repeat(COMPRESSED_APPEND_BYTES_MIN - 100);
    let before = written_bytes();
    writeln!(append.0.stdin.as_mut().unwrap(), "{line}").unwrap();
    wait_until("the append to be sent", || {
        (written_bytes() >= before + line.len()).then_some(())
    });
    let output = OutputLines::new(append.0.stderr.take().unwrap());
    append.send(Signal::SIGINT);
    let notice = output.next();
    assert_eq!(
        notice,
        "waiting for 1 record to be acknowledged; press Ctrl-C again to exit immediately"
    );
    assert_eq!(append.interrupt().0, Some(130));
    dev.send(Signal::SIGCONT);
}

#[test]
fn repeated_append_with_a_producer_is_idempotent() {
    let dev = DevProcess::start().with_orders(&[]);
    let append = [
        "stream",
        "append",
        "orders",
        "--producer",
        "day-1",
        "--output",
        "json",
    ];
    let counts = |input: &[u8]| {
        let output = dev.run_with_input(append, input).json().remove(0);
        (
            output["record_count"].as_u64().unwrap(),
            output["duplicate_count"].as_u64().unwrap(),
        )
    };
    assert_eq!(counts(b"a\nb\n"), (2, 0));
    assert_eq!(counts(b"a\nb\n"), (0, 2));
    assert_eq!(counts(b"a\nb\nc\n"), (1, 2));
    // The last line is still being written by another program.
    let output = dev.run_with_input(append, b"a\nb\nc\nhal").json().remove(0);
    assert_eq!(
        (&output["record_count"], &output["unfinished_line"]),
        (&json!(0), &json!(4))
    );
    let error = dev.run_with_input(append, b"a\nb\n").expect_failure(1);
    assert!(error.contains("has already written 3 records"), "{error}");
    // A different input is rejected, even if it differs only in the middle.
    for other in [&b"x\ny\nz\n!\n"[..], b"a\nB\nc\nd\n"] {
        let error = dev.run_with_input(append, other).expect_failure(1);
        assert!(
            error.contains("written 3 records, but the input starts with different"),
            "{error}"
        );
    }
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "a\nb\nc\n");
}

#[test]
fn repeated_append_with_a_removed_producer_fails() {
    let dev = DevProcess::start().with_orders(&[]);
    let append = |name| dev.run(["stream", "append", "orders", "tea", "--producer", name]);
    let remove = |which| {
        dev.run(["stream", "producer", "remove", "orders", which, "--yes"])
            .ok()
    };
    for name in ["day-1", "day-2", "day-3"] {
        append(name).ok();
    }
    assert_eq!(remove("day-1"), "removed 1 producer from orders\n");
    let error = dev
        .run(["stream", "producer", "remove", "orders", "day-1", "--yes"])
        .expect_failure(1);
    assert!(
        error.contains("orders has no producer \"day-1\"; nothing was removed"),
        "{error}"
    );
    let of_other = [
        "stream", "producer", "remove", "orders", "--all", "--owner", "app", "--yes",
    ];
    let error = dev.run(of_other).expect_failure(1);
    assert!(
        error.contains("orders has no producer of app; nothing was removed"),
        "{error}"
    );
    let info = dev.run(["stream", "info", "orders"]).ok();
    assert!(info.contains("\nproducers     2\n"), "{info}");
    let error = append("day-1").expect_failure(1);
    assert!(
        error.contains("the Writer has removed this producer"),
        "{error}"
    );
    assert_eq!(remove("--all"), "removed 2 producers from orders\n");
    assert_eq!(remove("--all"), "removed 0 producers from orders\n");
    assert_eq!(
        dev.run(["stream", "read", "orders"]).ok(),
        "tea\ntea\ntea\n"
    );
}

#[test]
fn ls_and_info_show_offsets_and_settings() {
    let dev = DevProcess::start().with_orders(&["tea"]);
    let create = [
        "stream",
        "create",
        "clicks",
        "--chunk-bytes",
        "65536",
        "--chunk-age",
        "9s",
    ];
    dev.run(create).ok();
    let listed = dev.run(["stream", "ls"]).ok();
    let rows: Vec<Vec<&str>> = listed
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    assert_eq!(rows[0][..4], ["NAME", "FIRST", "NEXT", "CHUNKS"]);
    assert_eq!(rows[1][..4], ["clicks", "0", "0", "0"]);
    assert_eq!(rows[2][..4], ["orders", "0", "1", "0"]);
    let listed = dev
        .run(["stream", "ls", "--prefix", "c", "--output", "json"])
        .json();
    let clicks = dev
        .run(["stream", "info", "clicks", "--output", "json"])
        .json();
    assert_eq!(listed, clicks);
    assert_eq!(
        clicks[0]["settings"],
        json!({
            "chunk_bytes": 65536, "chunk_age_ms": 9000, "retention_ms": 0, "retention_bytes": 0,
        })
    );
    let text = dev.run(["stream", "info", "clicks"]).ok();
    assert!(text.contains("chunk size    64.0 KiB\n"), "{text}");
    assert!(text.ends_with("retention     unlimited\n"), "{text}");
}

#[test]
fn retention_is_set_and_cleared() {
    let dev = DevProcess::start().with_orders(&["a"]);
    let error = dev
        .run(["stream", "set-retention", "orders"])
        .expect_failure(2);
    assert!(
        error.contains("specify --max-age, --max-bytes or both, or --forever"),
        "{error}"
    );
    let printed = dev
        .run([
            "stream",
            "set-retention",
            "orders",
            "--max-age",
            "7d",
            "--yes",
        ])
        .ok();
    assert_eq!(printed, "set retention of orders to 1w\n");
    dev.run([
        "stream",
        "create",
        "clicks",
        "--max-age",
        "90s",
        "--max-bytes",
        "10GiB",
    ])
    .ok();
    let settings = |stream| {
        dev.run(["stream", "info", stream, "--output", "json"])
            .json()[0]["settings"]
            .clone()
    };
    assert_eq!(settings("orders")["retention_ms"], 604_800_000);
    assert_eq!(settings("clicks")["retention_ms"], 90_000);
    assert_eq!(settings("clicks")["retention_bytes"], 10_u64 << 30);
    dev.run(["stream", "set-retention", "orders", "--forever", "--yes"])
        .ok();
    assert_eq!(settings("orders")["retention_ms"], 0);
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "a\n");
}

#[test]
fn discard_is_shown_with_its_unread_records_and_needs_a_yes() {
    const SOON: &str = ", which expire within a minute";
    let dev = DevProcess::start().with_orders(&["a", "b", "c"]);
    let run = |line: &str| run(&mut dev.command(line.split(' ')));
    run("stream grant orders --read a").ok();
    run("sub apply mailer --stream orders --attach a").ok();
    run("sub apply late --stream orders --attach a --mode Exclusive --start-from Latest").ok();
    run("stream seal orders --wait").ok();
    run("stream append orders d").ok();
    let unread = |name, count| {
        format!("warning: subscription {name} (no pusher) has not read {count} of them\n")
    };
    let stopped = |name, count| {
        format!(
            "warning: subscription {name} (no pusher) has {count} to read, which may expire first\n"
        )
    };
    let both = unread("late", 1) + &unread("mailer", 4);
    let change =
        |to| format!("the retention changes from [unlimited] to [{to}]\nthis discards about");
    for (line, effect) in [
        (
            "trim orders 2",
            format!(
                "this discards 2 of 4 records (offsets 0 to 1)\n{}",
                unread("mailer", 2)
            ),
        ),
        (
            "remove orders",
            format!("this discards 4 of 4 records (offsets 0 to 3)\n{both}"),
        ),
        (
            "set-retention orders --max-age 1s",
            format!(
                "{} 4 of 4 records (offsets 0 to 3){SOON}\n{both}",
                change("1s")
            ),
        ),
        (
            "set-retention orders --max-age 1h",
            format!(
                "{} 0 of 4 records{SOON}\n{}{}",
                change("1h"),
                stopped("late", "1 record"),
                stopped("mailer", "4 records")
            ),
        ),
    ] {
        let refused = run(&format!("stream {line}"));
        let expected = effect + "error: nothing was changed; pass --yes";
        assert!(refused.stderr.starts_with(&expected), "{line}: {refused:?}");
    }
    assert_eq!(run("stream read orders").ok(), "a\nb\nc\nd\n");

    // A size limit keeps the newest chunk, which exceeds it even when it is compressed.
    let noise = (1..500_u64).map(|it| it.wrapping_pow(23).to_string());
    run(&format!(
        "stream append orders {}",
        noise.collect::<String>()
    ))
    .ok();
    run("stream seal orders --wait").ok();
    let refused = run("stream set-retention orders --max-bytes 1KiB");
    let expected = format!(
        "{} 3 of 5 records (offsets 0 to 2){SOON}\n{}{}error: nothing was changed",
        change("at most 1.0 KiB"),
        unread("mailer", 3),
        stopped("late", "2 records")
    );
    assert!(refused.stderr.starts_with(&expected), "{refused:?}");
}

#[test]
fn stream_is_trimmed_and_removed() {
    let dev = DevProcess::start().with_orders(&["a", "b", "c"]);
    let error = dev.run(["stream", "trim", "orders", "2"]).expect_failure(1);
    assert!(
        error.contains("nothing was changed; pass --yes to confirm"),
        "{error}"
    );
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "a\nb\nc\n");
    let trimmed = dev.run(["stream", "trim", "orders", "2", "--yes"]).ok();
    assert!(
        trimmed.starts_with("trimmed orders to offset 2; older "),
        "{trimmed}"
    );
    let undo = format!(
        "will be deleted after the recovery window. Within the recovery window, {} gets the records \
         back\n",
        dev.offer("export orders --until TIME")
    );
    assert!(trimmed.ends_with(&undo), "{trimmed}");
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "c\n");
    let error = dev
        .run(["stream", "read", "orders", "--from", "1"])
        .expect_failure(1);
    assert!(error.contains("resume with --from 2"), "{error}");

    let error = dev.run(["stream", "rm", "orders"]).expect_failure(1);
    assert!(
        error.contains("nothing was changed; pass --yes to confirm"),
        "{error}"
    );
    let remove = |answer: &str| {
        let terminal = openpty(None, None).unwrap();
        let mut keyboard = File::from(terminal.master);
        writeln!(keyboard, "{answer}").unwrap();
        run(dev
            .command(["stream", "rm", "orders"])
            .stdin(terminal.slave))
    };
    let error = remove("n").expect_failure(1);
    assert!(
        error.starts_with(
            "this discards 1 of 1 record (offsets 2 to 2)\nRemove orders and its records? [y/N] "
        ),
        "{error}"
    );
    let removed = remove("y").stdout;
    assert!(
        removed.contains("from the object store after the recovery window"),
        "{removed}"
    );
    assert!(
        removed.ends_with(&format!(
            "{} gets the records back\n",
            dev.offer("export orders --until TIME")
        )),
        "{removed}"
    );
    assert_eq!(dev.run(["stream", "ls", "--output", "json"]).ok(), "");
    dev.run(["stream", "create", "orders"]).ok();
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "");
    let removed = dev.run(["stream", "rm", "orders", "--yes"]).ok();
    assert!(
        removed.contains("the stream has no objects in the object store"),
        "{removed}"
    );
}

#[test]
fn closed_output_pipe_is_not_a_failure() {
    let dev = DevProcess::start().with_orders(&[]);
    // The output must exceed the pipe buffer.
    let lines = "0123456789abcdef\n".repeat(50_000);
    dev.run_with_input(["stream", "append", "orders"], lines.as_bytes())
        .ok();
    let mut command = dev.command(["stream", "read", "orders"]);
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let outcome = child.wait_with_output().unwrap();
    assert_eq!(
        (outcome.status.code(), outcome.stderr),
        (Some(0), Vec::new())
    );
}

#[test]
fn printed_position_is_accepted_as_an_offset() {
    let dev = DevProcess::start().with_orders(&["a", "b", "c", "d"]);
    let records = dev
        .run(["stream", "read", "orders", "--output", "json"])
        .json();
    let [second, fourth] = [0, 2].map(|index| records[index]["next"].as_str().unwrap());
    let range = ["stream", "read", "orders", "--from", second, "--to", fourth];
    assert_eq!(dev.run(range).ok(), "b\nc\n");

    let (id, rest) = second.split_once(':').unwrap();
    let other = format!("{}:{rest}", if id == "1" { 2 } else { 1 });
    for flag in ["--from", "--to"] {
        dev.run(["stream", "read", "orders", flag, &other])
            .expect_failure(1);
    }
    let error = dev
        .run(["stream", "trim", "orders", &other, "--yes"])
        .expect_failure(1);
    assert!(
        error.contains(&format!("check the record at {second},")),
        "{error}"
    );
    dev.run(["stream", "trim", "orders", fourth, "--yes"]).ok();
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "d\n");
}
