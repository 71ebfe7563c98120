//! Tests of what commands write to a pseudo-terminal.

use std::fs::File;
use std::io::Read;
use std::process::{Command, Stdio};

use nix::pty::{Winsize, openpty};
use serde_json::Value;

use crate::harness::{DevProcess, path_str, run};

/// The output streams that are connected to the terminal.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnTerminal {
    Stdout,
    Stderr,
    Both,
}

/// Returns the exit code and the text on the terminal, whose line endings are converted back.
fn run_on_terminal(mut command: Command, streams: OnTerminal) -> (Option<i32>, String) {
    let size = Winsize {
        ws_row: 24,
        ws_col: 120,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    let terminal = openpty(Some(&size), None).unwrap();
    // Unlike the originals, the copies are not inherited by the processes of other tests, which
    // would keep the terminal open.
    let [master, slave] = [terminal.master, terminal.slave].map(|fd| fd.try_clone().unwrap());
    let connect = |is_connected| match is_connected {
        true => slave.try_clone().unwrap().into(),
        false => Stdio::null(),
    };
    command.stdout(connect(streams != OnTerminal::Stderr));
    command.stderr(connect(streams != OnTerminal::Stdout));
    let mut child = command.env("TERM", "xterm").spawn().unwrap();
    // The `Command` also holds the terminal open.
    drop((command, slave));
    let mut output = Vec::new();
    // A pseudo-terminal reports an error instead of EOF when its last writer closes.
    drop(File::from(master).read_to_end(&mut output));
    (
        child.wait().unwrap().code(),
        String::from_utf8(output).unwrap().replace("\r\n", "\n"),
    )
}

#[test]
fn records_are_escaped_only_on_a_terminal() {
    const HOSTILE: &str = "\u{1b}[2J\u{7f}\u{9b}\u{202e}\r\nforged ☕";
    const ESCAPED: &str = r"\u001b[2J\u007f\u009b\u202e\r\nforged ☕";
    let dev = DevProcess::start().with_orders(&[]);
    dev.run([
        "stream",
        "append",
        "orders",
        HOSTILE,
        "--header",
        &format!("{HOSTILE}={HOSTILE}"),
    ])
    .ok();
    dev.run_with_input(
        ["stream", "append", "orders", "--format=binary"],
        b"\x9b2J\xff",
    )
    .ok();
    dev.run(["stream", "seal", "orders", "--wait"]).ok();
    let chunk = dev.objects("chunk").remove(0);
    let kek = dev.data_dir().join("kek");
    let inspect = [
        "chunk",
        "inspect",
        path_str(&chunk),
        "--kek-file",
        path_str(&kek),
        "--print-records",
    ];
    for arguments in [
        &["stream", "read", "orders"][..],
        &["stream", "tail", "orders"],
        &inspect,
    ] {
        let shown = run_on_terminal(dev.command(arguments), OnTerminal::Stdout);
        assert_eq!(
            shown,
            (Some(0), format!("{ESCAPED}\n\\x9b2J\\xff\n")),
            "{arguments:?}"
        );
        let piped = dev.command(arguments).output().unwrap().stdout;
        assert_eq!(
            piped,
            [HOSTILE.as_bytes(), b"\n\x9b2J\xff\n"].concat(),
            "{arguments:?}"
        );
    }

    let json = ["stream", "read", "orders", "--output", "json"];
    let (_, shown) = run_on_terminal(dev.command(json), OnTerminal::Stdout);
    // The text is in the name of the header. Values with control characters are Base64.
    assert_eq!(shown.matches(ESCAPED).count(), 1, "{shown:?}");
    let parsed: Vec<Value> = shown
        .lines()
        .map(|it| serde_json::from_str(it).unwrap())
        .collect();
    assert_eq!(parsed, dev.run(json).json());
}

#[test]
fn names_and_errors_are_escaped_on_a_terminal() {
    // A stream name cannot have control characters, but it can reverse the text after it.
    const NAME: &str = "a\u{202e}b";
    let dev = DevProcess::start();
    let cases: [(&[&str], i32, usize); 6] = [
        (&["stream", "create", NAME, "other"], 0, 2),
        (&["stream", "create", NAME, "other"], 1, 2),
        (&["stream", "ls"], 0, 3),
        (&["stream", "ls", "--output", "json"], 0, 2),
        (&["stream", "info", NAME], 0, 15),
        (
            &["chunk", "inspect", "a\u{202e}b\u{1b}[2J\nerror: forged"],
            1,
            1,
        ),
    ];
    for (arguments, expected_code, line_count) in cases {
        let (code, shown) = run_on_terminal(dev.command(arguments), OnTerminal::Both);
        assert_eq!(
            (code, shown.lines().count()),
            (Some(expected_code), line_count),
            "{shown:?}"
        );
        assert!(shown.contains(r"a\u202eb"), "{shown:?}");
        assert!(!shown.contains(['\u{202e}', '\u{1b}']), "{shown:?}");
    }
    assert!(dev.run(["stream", "ls"]).ok().contains(NAME));
}

#[test]
fn line_breaks_of_the_cli_itself_are_not_escaped() {
    let dev = DevProcess::start().with_orders(&["tea"]);
    dev.run(["stream", "grant", "orders", "--read", "reports"])
        .ok();
    dev.run(["stream", "seal", "orders", "--wait"]).ok();
    let chunk = dev.objects("chunk").remove(0);
    let kek = dev.data_dir().join("kek");
    for arguments in [
        &["stream", "permissions", "orders"][..],
        &["chunk", "inspect", path_str(&chunk)],
        &[
            "chunk",
            "inspect",
            path_str(&chunk),
            "--kek-file",
            path_str(&kek),
        ],
        &["replica", "list"],
        &["completion", "bash"],
    ] {
        let (code, shown) = run_on_terminal(dev.command(arguments), OnTerminal::Stdout);
        let piped = run(&mut dev.command(arguments)).ok();
        assert_eq!(
            (code, shown.lines().count()),
            (Some(0), piped.lines().count()),
            "{shown}"
        );
    }
}

#[test]
fn long_scan_shows_progress_until_a_record_matches() {
    let dev = DevProcess::start().with_orders(&[]);
    dev.run_with_input(
        ["stream", "append", "orders"],
        "x\n".repeat(10_001).as_bytes(),
    )
    .ok();
    dev.run([
        "stream", "append", "orders", "found", "--header", "wanted=1",
    ])
    .ok();
    let read = |from| {
        let arguments = [
            "stream", "read", "orders", "--header", "wanted", "--from", from,
        ];
        run_on_terminal(dev.command(arguments), OnTerminal::Both).1
    };
    // The bar appears after 10,000 records, and is erased before the record is printed.
    let shown = read("1");
    assert!(
        shown.contains(" records, ") && shown.ends_with("\u{1b}[2Kfound\n"),
        "{shown:?}"
    );
    assert_eq!(read("2"), "found\n");
}

#[test]
fn progress_bar_shows_total_and_time_left() {
    const LINES: usize = 16_000;
    let dev = DevProcess::start().with_orders(&[]);
    let file = dev.dir.path().join("orders.txt");
    std::fs::write(&file, format!("{}\n", "x".repeat(1023)).repeat(LINES)).unwrap();
    let append = ["stream", "append", "orders", "--file", path_str(&file)];
    let bench = ["bench", "append", "--appends", "200"];
    for (arguments, total) in [
        (&append[..], " of 15.62 MiB, "),
        (&bench, " of 20,000 records, "),
    ] {
        let (code, shown) = run_on_terminal(dev.command(arguments), OnTerminal::Stderr);
        assert!(
            code == Some(0) && shown.contains(total) && shown.contains(" left"),
            "{shown:?}"
        );
    }
}
