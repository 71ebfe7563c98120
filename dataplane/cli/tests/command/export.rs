//! Tests that an import restores a whole export with its cursors, and refuses a part of one.

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::cursors::{cursors, imported_cursors, stream};
use crate::harness::{CommandOutput, DevProcess, command, path_str, run};

const IMPORT: [&str; 5] = ["stream", "append", "copy", "--import", "--producer=p"];

/// Returns a Writer whose stream `orders` has three records and a cursor, and whose `copy` is empty.
fn dev_with_cursor() -> DevProcess {
    let dev = DevProcess::start().with_orders(&["tea", "milk"]);
    stream(
        &dev,
        "append orders rice --key %00%C8 --cursor source --next 3",
    )
    .ok();
    stream(&dev, "create copy").ok();
    dev
}

#[track_caller]
fn exported(output: CommandOutput) -> String {
    assert_eq!(output.code, Some(0), "{output:?}");
    output.stdout
}

#[test]
fn truncated_export_fails_and_its_import_resumes() {
    let dev = dev_with_cursor();
    dev.run(["drain"]).ok();
    dev.run(["drain", "--undo"]).ok();
    let export = exported(dev.run(["export", "orders", "--from-bucket"]));
    assert_eq!(exported(dev.run(["export", "orders"])), export);
    let ends: Vec<_> = export.match_indices('\n').map(|(at, _)| at + 1).collect();
    let file = dev.dir.path().join("orders.jsonl");
    for (len, expected, copied) in [
        (0, "the input is empty", ""),
        (5, "line 1 is not JSON", ""),
        (ends[1] + 5, "the export is truncated or damaged", "tea\n"),
        (ends[2], "truncated after line 3", "tea\nmilk\n"),
        (ends[4], "truncated after line 5", "tea\nmilk\nrice\n"),
    ] {
        let part = &export.as_bytes()[..len];
        std::fs::write(&file, part).unwrap();
        // This producer would add its records a second time.
        let from_file = format!(
            "append copy --import --producer=file --file={}",
            path_str(&file)
        );
        for outcome in [stream(&dev, &from_file), dev.run_with_input(IMPORT, part)] {
            let error = outcome.expect_failure(1);
            assert!(error.contains(expected), "{error}");
        }
        assert_eq!(stream(&dev, "read copy").ok(), copied);
        assert!(cursors(&dev, "copy").is_empty());
    }
    let error = dev
        .run(["stream", "append", "copy", "--import"])
        .expect_failure(2);
    assert!(error.contains("--producer <NAME>"), "{error}");
    for _ in 0..2 {
        dev.run_with_input(IMPORT, export.as_bytes()).ok();
        assert_eq!(stream(&dev, "read copy").ok(), "tea\nmilk\nrice\n");
        assert_eq!(imported_cursors(&dev, "copy"), ["source=3"]);
    }
    assert_eq!(stream(&dev, "read copy --key %00%c8").ok(), "rice\n");
}

#[test]
fn only_a_flag_selects_the_bucket() {
    let mut dev = dev_with_cursor();
    dev.run(["drain"]).ok();
    let export = exported(dev.run(["export", "orders"]));
    let mut with_variable = dev.command(["export", "orders"]);
    with_variable.env("PYRAMID_OBJECT_STORE", "file:absent");
    assert_eq!(exported(run(&mut with_variable)), export);
    let unreadable = dev.run(["export", "orders", "--object-store=file:absent"]);
    unreadable.expect_failure(74);
    for (flag, expected) in [
        ("--namespace=shop", "leave out --namespace"),
        ("--writer=a:1", "leave out --writer"),
        ("--from=1", "--from needs --epoch"),
    ] {
        let error = dev
            .run(["export", "orders", "--from-bucket", flag])
            .expect_failure(2);
        assert!(error.contains(expected), "{error}");
    }

    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    let error = dev.run(["export", "orders"]).expect_failure(1);
    assert!(error.contains("pass --from-bucket"), "{error}");
    assert_eq!(
        exported(dev.run(["export", "orders", "--from-bucket"])),
        export
    );
}

#[test]
fn output_of_a_read_is_not_imported() {
    let dev = dev_with_cursor();
    let read = stream(&dev, "read orders --output json").ok();
    let error = dev
        .run_with_input(IMPORT, read.as_bytes())
        .expect_failure(1);
    assert!(
        error.contains("whole output of `pyramid export`"),
        "{error}"
    );
    assert_eq!(stream(&dev, "read copy").ok(), "");
}

#[test]
fn import_replaces_a_cursor_only_on_request() {
    let dev = dev_with_cursor();
    let first = exported(dev.run(["export", "orders"]));
    dev.run_with_input(IMPORT, first.as_bytes()).ok();
    stream(&dev, "append orders jam --cursor source --base 3 --next 4").ok();
    dev.run(["export", "orders", "--from=5"]).expect_failure(1);
    let empty = exported(dev.run(["export", "orders", "--from=4"]));
    assert_eq!(empty.lines().count(), 3, "{empty}");
    let later = exported(dev.run(["export", "orders", "--from=3"]));
    let replace = [
        "stream",
        "append",
        "copy",
        "--import",
        "--producer=later",
        "--replace-cursors",
    ];
    dev.run_with_input(replace, later.as_bytes()).ok();

    let error = dev
        .run_with_input(IMPORT, first.as_bytes())
        .expect_failure(1);
    assert!(error.contains("would change source from 4 to 3"), "{error}");
    assert_eq!(imported_cursors(&dev, "copy"), ["source=4"]);
    assert_eq!(stream(&dev, "read copy").ok(), "tea\nmilk\nrice\njam\n");
}

#[test]
fn export_and_import_name_an_allowed_gap() {
    let mut dev = DevProcess::start().with_orders(&[]);
    for value in ["tea", "milk", "rice"] {
        dev.run(["stream", "append", "orders", value]).ok();
        stream(&dev, "seal orders --wait").ok();
    }
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    std::fs::remove_file(&dev.objects("chunk")[1]).unwrap();
    let refused = dev.run(["export", "orders", "--from-chunks"]);
    assert_eq!(refused.code, Some(3), "{refused:?}");
    let export = exported(dev.run(["export", "orders", "--from-chunks", "--allow-loss"]));
    let gap: Value = serde_json::from_str(export.lines().nth(2).unwrap()).unwrap();
    assert_eq!(
        gap,
        json!({"export": "gap", "from_offset": 1, "to_offset": 2})
    );

    let dev = DevProcess::start();
    stream(&dev, "create copy").ok();
    dev.run_with_input(IMPORT, refused.stdout.as_bytes())
        .expect_failure(1);
    let imported = dev.run_with_input(IMPORT, export.as_bytes());
    assert_eq!(imported.code, Some(0), "{imported:?}");
    for warning in [
        "lacks offsets 1 to 2 (exclusive)",
        "had lost cursors",
        "is from chunks",
    ] {
        assert!(imported.stderr.contains(warning), "{imported:?}");
    }
    assert_eq!(stream(&dev, "read copy").ok(), "tea\nrice\n");
}

#[test]
fn cursors_of_a_file_are_checked_before_its_records_are_appended() {
    let dev = dev_with_cursor();
    let file = dev.dir.path().join("orders.jsonl");
    std::fs::write(&file, exported(dev.run(["export", "orders"]))).unwrap();
    stream(&dev, "append copy jam --cursor source --next 9").ok();
    let import = format!(
        "append copy --import --producer=p --file={}",
        path_str(&file)
    );
    let error = stream(&dev, &import).expect_failure(1);
    assert!(error.contains("would change source from 9 to 3"), "{error}");
    let error = via_pusher(&dev, &format!("stream {import}")).expect_failure(1);
    assert!(error.contains("a pusher cannot set cursors"), "{error}");
    assert_eq!(stream(&dev, "read copy").ok(), "jam\n");
}

/// Runs a command as in a Pod.
fn via_pusher(dev: &DevProcess, arguments: &str) -> CommandOutput {
    let endpoint = format!("http://{}", dev.startup_info["local"].as_str().unwrap());
    let elsewhere = tempfile::tempdir().unwrap();
    run(command()
        .args(arguments.split(' '))
        .current_dir(elsewhere.path())
        .env("PYRAMID_PUSHER", endpoint))
}

#[test]
fn refused_export_prints_no_start_line() {
    let dev = dev_with_cursor();
    let error = via_pusher(&dev, "export orders").expect_failure(1);
    assert!(error.contains("which a pusher cannot list"), "{error}");
    dev.run(["drain"]).ok();
    let error = dev
        .run(["export", "absent", "--from-bucket"])
        .expect_failure(1);
    assert!(error.contains("absent"), "{error}");
}

#[test]
fn export_is_not_appended_as_plain_lines() {
    let dev = dev_with_cursor();
    let export = exported(dev.run(["export", "orders"]));
    for flag in ["--format=jsonl", "--producer=p"] {
        let error = dev
            .run_with_input(["stream", "append", "copy", flag], export.as_bytes())
            .expect_failure(1);
        assert!(error.contains("append it with --import"), "{error}");
    }
    assert_eq!(stream(&dev, "read copy").ok(), "");
}

#[test]
fn different_export_after_a_cut_is_refused() {
    let dev = dev_with_cursor();
    let export = exported(dev.run(["export", "orders"]));
    let cut: String = export.split_inclusive('\n').take(3).collect();
    dev.run_with_input(IMPORT, cut.as_bytes()).expect_failure(1);
    for offset in [1, 2] {
        let other = exported(dev.run(["export", "orders", &format!("--from={offset}")]));
        let error = dev
            .run_with_input(IMPORT, other.as_bytes())
            .expect_failure(1);
        assert!(error.contains("only the remaining records"), "{error}");
    }
}
