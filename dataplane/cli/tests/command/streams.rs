//! `pyramid stream`: what goes in comes out, in both formats.
//!
//! What a person sees of long work.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Command, Stdio};

use nix::pty::{Winsize, openpty};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::harness::{Dev, Lines, Running, text};

/// A stream `orders` with these records.
fn dev_with(records: &[&str]) -> Dev {
    let dev = Dev::start();
    dev.run(["stream", "create", "orders"]).ok();
    if !records.is_empty() {
        let mut command = dev.command(["stream", "append", "orders"]);
        crate::harness::run(command.args(records)).ok();
    }
    dev
}

fn without_times(mut records: Vec<Value>) -> Vec<Value> {
    for record in &mut records {
        let time_ms = record.as_object_mut().unwrap().remove("time_ms").unwrap();
        assert!(time_ms.as_u64().unwrap() > 1_700_000_000_000, "{time_ms}");
    }
    records
}

#[test]
fn records_come_out_as_they_went_in() {
    let dev = dev_with(&["tea", "two words"]);
    dev.run_with_input(["stream", "append", "orders"], b"line 1\n\nlast, \xff").ok();
    let file = dev.folder.path().join("orders.jsonl");
    std::fs::write(&file, "{\"n\":1}\n[2]\n").unwrap();
    let file =
        ["stream", "append", "orders", "--file", text(&file), "--jsonl", "--header", "a=b=c"];
    dev.run(file).ok();

    let read = dev.command(["stream", "read", "orders"]).output().unwrap();
    assert_eq!(read.stdout, b"tea\ntwo words\nline 1\n\nlast, \xff\n{\"n\":1}\n[2]\n");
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
    let read = dev.run(["stream", "read", "orders", "--output", "json"]).json();
    assert_eq!(without_times(read), expected);
}

#[test]
fn an_append_says_where_it_went() {
    let dev = dev_with(&["tea"]);
    let said = dev.run(["stream", "append", "orders", "a", "b"]).ok();
    assert!(
        said.starts_with("appended 2 records (10 B) to orders, first offset 1, next offset 3"),
        "{said}"
    );
    let said = dev.run(["stream", "append", "orders", "c", "--output", "json"]).json();
    assert_eq!((&said[0]["first_offset"], &said[0]["next_offset"]), (&json!(3), &json!(4)));
    // Nothing is nothing, also from a file.
    let said = dev.run_with_input(["stream", "append", "orders"], b"").ok();
    assert_eq!(said, "appended 0 records to orders\n");
}

#[test]
fn a_read_begins_and_ends_where_it_is_told() {
    let dev = dev_with(&["0", "1", "2", "3", "4"]);
    let time_ms =
        dev.run(["stream", "info", "orders", "--output", "json"]).json()[0]["last_time_ms"]
            .to_string();
    // It ends within an append.
    dev.run(["stream", "create", "pairs"]).ok();
    for [one, other] in [["a", "b"], ["c", "d"]] {
        dev.run(["stream", "append", "pairs", one, other]).ok();
    }
    let cases: [(&[&str], &str); 10] = [
        (&["read", "pairs", "--max-records", "3"], "a b c"),
        (&["read", "orders"], "0 1 2 3 4"),
        (&["read", "orders", "--from", "3"], "3 4"),
        (&["read", "orders", "--from", "5"], ""),
        (&["read", "orders", "--from", "1", "--max-records", "2"], "1 2"),
        (&["read", "orders", "--last", "2"], "3 4"),
        (&["read", "orders", "--from-time", &time_ms], "0 1 2 3 4"),
        (&["read", "orders", "--from-time", "2100-01-01T00:00:00Z"], ""),
        (&["tail", "orders", "-n", "1"], "4"),
        (&["tail", "orders"], "0 1 2 3 4"),
    ];
    for (arguments, expected) in cases {
        let mut command = dev.command(["stream"]);
        let read = crate::harness::run(command.args(arguments)).ok();
        assert_eq!(read.lines().collect::<Vec<_>>().join(" "), expected, "{arguments:?}");
    }
}

#[test]
fn tail_follows() {
    let dev = dev_with(&["a", "b"]);
    let mut command = dev.command(["stream", "tail", "orders", "-n", "1", "-f"]);
    let mut tail = Running(command.stdout(Stdio::piped()).spawn().unwrap());
    let lines = Lines::new(tail.0.stdout.take().unwrap());
    assert_eq!(lines.next(), "b");
    for record in ["c", "d"] {
        dev.run(["stream", "append", "orders", record]).ok();
        assert_eq!(lines.next(), record);
    }
}

#[test]
fn lines_are_appended_as_they_come() {
    let dev = dev_with(&[]);
    let mut tail = dev.command(["stream", "tail", "orders", "-f"]);
    let mut tail = Running(tail.stdout(Stdio::piped()).spawn().unwrap());
    let lines = Lines::new(tail.0.stdout.take().unwrap());
    let mut append = dev.command(["stream", "append", "orders"]);
    let append = append.stdin(Stdio::piped()).stdout(Stdio::null());
    let mut append = Running(append.spawn().unwrap());
    let mut input = append.0.stdin.take().unwrap();
    // The second line is written only when the first one has come back.
    for line in ["first", "second"] {
        writeln!(input, "{line}").unwrap();
        assert_eq!(lines.next(), line);
    }
    drop(input);
    assert!(append.0.wait().unwrap().success());
}

#[test]
fn who_follows_a_quiet_stream_ends_when_nobody_reads_any_more() {
    let dev = dev_with(&["tea"]);
    let mut tail = dev.command(["tail", "orders", "-f"]);
    let mut tail = Running(tail.stdout(Stdio::piped()).spawn().unwrap());
    // As `grep -m1` does.
    let mut line = String::new();
    BufReader::new(tail.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert_eq!((line.as_str(), tail.0.wait().unwrap().code()), ("tea\n", Some(0)));
}

#[test]
fn an_append_that_is_interrupted_says_what_is_written() {
    let dev = dev_with(&[]);
    let mut tail = dev.command(["stream", "tail", "orders", "-f"]);
    let mut tail = Running(tail.stdout(Stdio::piped()).spawn().unwrap());
    let lines = Lines::new(tail.0.stdout.take().unwrap());
    let mut append = dev.command(["stream", "append", "orders"]);
    let append = append.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut append = Running(append.spawn().unwrap());
    writeln!(append.0.stdin.as_mut().unwrap(), "tea").unwrap();
    assert_eq!(lines.next(), "tea");
    let expected = "error: 1 record written, orders has reached offset 1; nothing behind was sent: \
                    interrupted\n";
    assert_eq!(append.interrupt(), (Some(130), expected.to_owned()));
    // A follower has no other end.
    assert_eq!(tail.interrupt().0, Some(0));
}

#[test]
fn a_read_that_does_not_follow_ends_though_the_stream_goes_on() {
    let dev = dev_with(&["first"]);
    let mut append = dev.command(["stream", "append", "orders"]);
    let append = append.stdin(Stdio::piped()).stdout(Stdio::null());
    let mut append = Running(append.spawn().unwrap());
    let mut input = append.0.stdin.take().unwrap();
    let writing = std::thread::spawn(move || while writeln!(input, "more").is_ok() {});
    for _ in 0..10 {
        let last = dev.run(["stream", "tail", "orders", "-n", "1"]).ok();
        assert_eq!(last.lines().count(), 1, "{last}");
    }
    drop(append);
    writing.join().unwrap();
}

#[test]
fn an_append_that_is_interrupted_while_the_writer_is_silent_says_what_it_waits_for() {
    let dev = dev_with(&[]);
    let mut append = dev.command(["stream", "append", "orders"]);
    let append = append.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut append = Running(append.spawn().unwrap());
    writeln!(append.0.stdin.as_mut().unwrap(), "tea").unwrap();
    while dev.run(["stream", "read", "orders"]).stdout != "tea\n" {}
    dev.send(Signal::SIGSTOP);
    let io = format!("/proc/{}/io", append.0.id());
    let written_bytes = || {
        let io = std::fs::read_to_string(&io).unwrap();
        let count = io.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap();
        count.parse::<usize>().unwrap()
    };
    let (line, before) = ("m".repeat(100_000), written_bytes());
    writeln!(append.0.stdin.as_mut().unwrap(), "{line}").unwrap();
    // Then it is on its way.
    while written_bytes() < before + line.len() {}
    let said = Lines::new(append.0.stderr.take().unwrap());
    append.send(Signal::SIGINT);
    let waits = said.next();
    assert_eq!(waits, "waiting for the answer to 1 record; Ctrl-C again ends at once");
    assert_eq!(append.interrupt().0, Some(130));
    dev.send(Signal::SIGCONT);
}

#[test]
fn an_input_with_a_producer_is_written_once_however_often_it_is_appended() {
    let dev = dev_with(&[]);
    let append = ["stream", "append", "orders", "--producer", "day-1", "--output", "json"];
    let counts = |input: &[u8]| {
        let said = dev.run_with_input(append, input).json().remove(0);
        (said["records"].as_u64().unwrap(), said["skipped"].as_u64().unwrap())
    };
    assert_eq!(counts(b"a\nb\n"), (2, 0));
    assert_eq!(counts(b"a\nb\n"), (0, 2));
    assert_eq!(counts(b"a\nb\nc\n"), (1, 2));
    // Another program is still writing the last line.
    let said = dev.run_with_input(append, b"a\nb\nc\nhal").json().remove(0);
    assert_eq!((&said["records"], &said["unfinished_line"]), (&json!(0), &json!(4)));
    let error = dev.run_with_input(append, b"a\nb\n").failed(1);
    assert!(error.contains("has already written 3 records"), "{error}");
    // Another input is not taken for the same one, also if it begins and goes on alike.
    for other in [&b"x\ny\nz\n!\n"[..], b"a\nB\nc\nd\n"] {
        let error = dev.run_with_input(append, other).failed(1);
        assert!(error.contains("written 3 records, and this input begins with others"), "{error}");
    }
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "a\nb\nc\n");
}

#[test]
fn streams_are_listed_with_what_they_hold() {
    let dev = dev_with(&["tea"]);
    let create = ["stream", "create", "clicks", "--chunk-bytes", "65536", "--chunk-age-ms", "9000"];
    dev.run(create).ok();
    let listed = dev.run(["stream", "ls"]).ok();
    let rows: Vec<Vec<&str>> =
        listed.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(rows[0][..4], ["NAME", "FIRST", "NEXT", "CHUNKS"]);
    assert_eq!(rows[1][..4], ["clicks", "0", "0", "0"]);
    assert_eq!(rows[2][..4], ["orders", "0", "1", "0"]);
    let listed = dev.run(["stream", "ls", "--prefix", "c", "--output", "json"]).json();
    let clicks = dev.run(["stream", "info", "clicks", "--output", "json"]).json();
    assert_eq!(listed, clicks);
    assert_eq!(
        clicks[0]["settings"],
        json!({
            "chunk_bytes": 65536, "chunk_age_ms": 9000, "retention_ms": 0, "retention_bytes": 0,
        })
    );
    let text = dev.run(["stream", "info", "clicks"]).ok();
    assert!(text.contains("chunk size    64.0 KiB\n"), "{text}");
    assert!(text.ends_with("kept          for ever\n"), "{text}");
}

#[test]
fn a_stream_says_how_long_it_keeps_records() {
    let dev = dev_with(&["a"]);
    let error = dev.run(["stream", "keep", "orders"]).failed(1);
    assert!(
        error.contains("say how long: --max-age, --max-bytes or both, or --forever"),
        "{error}"
    );
    let kept = dev.run(["stream", "keep", "orders", "--max-age", "7d"]).ok();
    assert_eq!(kept, "records of orders are kept for 1w\n");
    dev.run(["stream", "create", "clicks", "--max-age", "90s", "--max-bytes", "10GiB"]).ok();
    let settings = |stream| {
        dev.run(["stream", "info", stream, "--output", "json"]).json()[0]["settings"].clone()
    };
    assert_eq!(settings("orders")["retention_ms"], 604_800_000);
    assert_eq!(settings("clicks")["retention_ms"], 90_000);
    assert_eq!(settings("clicks")["retention_bytes"], 10_u64 << 30);
    dev.run(["stream", "keep", "orders", "--forever"]).ok();
    assert_eq!(settings("orders")["retention_ms"], 0);
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "a\n");
}

#[test]
fn a_stream_is_trimmed_and_removed() {
    let dev = dev_with(&["a", "b", "c"]);
    let trimmed = dev.run(["stream", "trim", "orders", "2"]).ok();
    assert!(trimmed.starts_with("stream orders now begins at offset 2; older "), "{trimmed}");
    assert!(trimmed.ends_with("once all of its records are older\n"), "{trimmed}");
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "c\n");
    let error = dev.run(["stream", "read", "orders", "--from", "1"]).failed(1);
    assert!(error.contains("read on with --from 2"), "{error}");

    dev.run(["stream", "rm", "orders"]).failed(2);
    let removed = dev.run(["stream", "rm", "orders", "--yes"]).ok();
    assert!(removed.contains("it has no objects in the object store"), "{removed}");
    assert_eq!(dev.run(["stream", "ls", "--output", "json"]).ok(), "");
    dev.run(["stream", "create", "orders"]).ok();
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "");
}

#[test]
fn a_reader_that_has_seen_enough_is_no_failure() {
    let dev = dev_with(&[]);
    // More than any pipe holds.
    let lines = "0123456789abcdef\n".repeat(50_000);
    dev.run_with_input(["stream", "append", "orders"], lines.as_bytes()).ok();
    let mut command = dev.command(["stream", "read", "orders"]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    drop(child.stdout.take());
    let ended = child.wait_with_output().unwrap();
    assert_eq!((ended.status.code(), ended.stderr), (Some(0), Vec::new()));
}

/// What the command writes to its standard error, which is a terminal.
fn on_a_terminal(mut command: Command) -> String {
    let size = Winsize { ws_row: 24, ws_col: 120, ws_xpixel: 0, ws_ypixel: 0 };
    let terminal = openpty(Some(&size), None).unwrap();
    command.env("TERM", "xterm").stdout(Stdio::null()).stderr(terminal.slave);
    let mut child = command.spawn().unwrap();
    // It holds the terminal, too.
    drop(command);
    let mut said = Vec::new();
    // The end of the last one who writes there is told as an error.
    drop(File::from(terminal.master).read_to_end(&mut said));
    assert!(child.wait().unwrap().success());
    String::from_utf8_lossy(&said).into_owned()
}

#[test]
fn long_work_shows_its_rate_and_how_long_it_still_takes() {
    const LINES: usize = 16_000;
    let dev = Dev::start();
    dev.run(["stream", "create", "orders"]).ok();
    let file = dev.folder.path().join("orders.txt");
    std::fs::write(&file, format!("{}\n", "x".repeat(1023)).repeat(LINES)).unwrap();
    let append = ["stream", "append", "orders", "--file", text(&file)];
    let said = on_a_terminal(dev.command(append));
    assert!(said.contains(" of 15.62 MiB, ") && said.contains(" left"), "{said:?}");
    let said = on_a_terminal(dev.command(["bench", "append", "--appends", "200"]));
    assert!(said.contains(" of 20,000 records, ") && said.contains(" left"), "{said:?}");
}
