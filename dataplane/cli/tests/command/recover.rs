//! Tests that `pyramid recover` rebuilds a `pyramid dev` from its objects.

use std::path::Path;

use nix::sys::signal::Signal;
use pyramid_storage::object_names::ArchiveName;
use pyramid_storage::{Keks, NameKeys, ObjectNames};

use crate::cursors::{assert_fails, cursors, imported_cursors, stream};
use crate::harness::{CommandOutput, DevProcess, path_str, run, shell};

/// The commands on these pages are run verbatim.
const DRILL_DOC: &str = include_str!("../../../../docs/guides/recover-a-writer.md");
const RESTORE_DOC: &str = include_str!("../../../../docs/guides/restore-records.md");

/// The restore drill is run with the arguments in this manifest.
const CRON_JOB: &str = include_str!("../../../../docs/examples/restore-drill/cronjob.yaml");

/// Returns a stopped Writer whose stream has one shipped and one unshipped record.
fn stopped_dev() -> DevProcess {
    let mut dev = DevProcess::start().with_orders(&[]);
    dev.run(["stream", "append", "orders", "tea", "--producer", "p"])
        .ok();
    dev.run(["stream", "seal", "orders", "--wait"]).ok();
    dev.run(["stream", "append", "orders", "late"]).ok();
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    dev
}

/// Removes the log, as if its volume had been lost.
pub(crate) fn delete_log(data_dir: &Path) {
    std::fs::remove_file(data_dir.join("identity")).unwrap();
    std::fs::remove_dir_all(data_dir.join("wal")).unwrap();
    // A young Writer that was killed has no checkpoint.
    drop(std::fs::remove_dir_all(data_dir.join("checkpoint")));
}

#[test]
fn lost_log_is_rebuilt_from_the_objects() {
    let mut dev = stopped_dev();
    let error = dev.run(["recover"]).expect_failure(1);
    assert!(
        error.contains("the data directory already belongs to node 1"),
        "{error}"
    );
    delete_log(&dev.data_dir());
    let error = run(&mut dev.dev()).expect_failure(1);
    assert!(error.contains("`pyramid recover --data-dir"), "{error}");

    let planned = dev
        .run(["recover", "--dry-run", "--output", "json"])
        .json()
        .remove(0);
    assert_eq!(planned["recovered"], false);
    let recovered = dev.run(["recover", "--output", "json"]).json().remove(0);
    for (name, expected) in [("recovered", true), ("ended_at_drain", false)] {
        assert_eq!(recovered[name], expected, "{recovered}");
    }
    assert_eq!(recovered["streams"], planned["streams"]);
    let stream = &recovered["streams"][0];
    assert_eq!(
        (&stream["name"], &stream["next_offset"]),
        (&"orders".into(), &2.into())
    );
    let error = dev.run(["recover"]).expect_failure(1);
    assert!(
        error.contains("the data directory already belongs to node"),
        "{error}"
    );

    dev.restart();
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "tea\nlate\n");
    dev.run(["stream", "append", "orders", "coffee"]).ok();
    assert_eq!(
        dev.run(["stream", "read", "orders"]).ok(),
        "tea\nlate\ncoffee\n"
    );
}

/// Returns the exit code of `verify --after-recovery`, and the state of each step.
fn steps_left(dev: &DevProcess) -> (Option<i32>, String) {
    let output = dev.run(["verify", "--after-recovery", "--output", "json"]);
    let steps = output.stdout.lines().map(|line| {
        let step: serde_json::Value = serde_json::from_str(line).unwrap();
        format!("{}={}", step["subject"], step["state"]).replace('"', "")
    });
    (output.code, steps.collect::<Vec<_>>().join(" "))
}

#[test]
fn steps_after_a_recovery_stay_open_until_they_are_done() {
    let flags = ["--archive-interval", "10m", "--subscribe", "orders=1"];
    let mut old = DevProcess::start_with(&flags);
    old.run(["stream", "append", "orders", "tea", "--producer", "p"])
        .ok();
    old.run(["drain"]).ok();
    old.run(["drain", "--undo"]).ok();
    old.run(["stream", "append", "orders", "lost"]).ok();
    old.signal(Signal::SIGKILL);
    let new = old.dir.path().join("new");
    let objects = format!("file:{}", path_str(&old.data_dir().join("objects")));
    let key = old.data_dir().join("kek");
    let recover = ["recover", "--take-over", "--object-store", &objects];
    let paths = ["--data-dir", path_str(&new), "--kek-file", path_str(&key)];
    let printed = run(old.command(recover).args(paths)).ok();
    let flags = format!(
        "--data-dir {} --object-store {objects} --kek-file {}",
        new.display(),
        key.display()
    );
    let verify = format!("`pyramid verify --after-recovery {flags}`");
    assert!(printed.contains(&verify), "{printed}");
    let unknown = "consumers=UNKNOWN producers=OPEN old_writer=UNKNOWN abandoned_records=UNKNOWN";
    assert_eq!(steps_left(&old), (Some(3), unknown.to_owned()));

    let error = run(&mut old.dev()).expect_failure(86);
    assert!(error.contains("has handed in 1 record "), "{error}");
    let handed_in = "consumers=UNKNOWN producers=OPEN old_writer=DONE abandoned_records=OPEN";
    assert_eq!(steps_left(&old), (Some(3), handed_in.to_owned()));
    let printed = old.run(["verify", "--after-recovery"]).stdout;
    let export = old.offer("export orders --epoch 0 --from 1");
    assert!(printed.contains(&export), "{printed}");
}

#[test]
fn recovered_log_has_the_requested_segment_size() {
    let mut dev = stopped_dev();
    delete_log(&dev.data_dir());
    let output = dev.run(["recover", "--segment-bytes", "16MiB"]).ok();
    assert!(
        output.contains("\nA recovered Writer has one replica"),
        "{output}"
    );
    assert!(output.ends_with(" --segment-bytes 16777216\n"), "{output}");
    let error = run(&mut dev.dev()).expect_failure(78);
    assert!(
        error.ends_with("set --segment-bytes back to 16777216\n"),
        "{error}"
    );
    dev = dev.with_flags(&["--segment-bytes", "16MiB"]);
    dev.restart();
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "tea\nlate\n");
}

#[test]
fn recovery_into_a_new_directory_copies_the_key() {
    let dev = stopped_dev();
    let mut other = DevProcess::start();
    assert_eq!(other.signal(Signal::SIGTERM), Some(0));
    std::fs::remove_dir_all(other.data_dir()).unwrap();
    let objects = format!("file:{}", path_str(&dev.data_dir().join("objects")));
    let key = dev.data_dir().join("kek");
    let wrong = other.dir.path().join("wrong");
    std::fs::write(&wrong, format!("dev-1 = {}\n", "7".repeat(64))).unwrap();
    let recover = |key: &Path| {
        let mut recover = other.command(["recover", "--object-store", &objects, "--kek-file"]);
        run(recover.arg(key))
    };
    let error = recover(&wrong).expect_failure(1);
    assert!(
        error.contains("decrypt the objects with this key file"),
        "{error}"
    );
    assert!(!other.data_dir().join("kek").exists());
    let output = recover(&key);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert!(
        output.stdout.starts_with("copied the key file to "),
        "{output:?}"
    );
    assert!(
        output
            .stdout
            .contains("local Writer: pyramid dev --data-dir "),
        "{output:?}"
    );

    // The object store is recorded, and the new dev user can read the streams.
    let error = run(&mut other.dev()).expect_failure(1);
    assert!(error.contains("pass --object-store as before"), "{error}");
    let mut other = other.with_flags(&["--object-store", &objects]);
    other.restart();
    // The producer is known, although the user has another trust domain now.
    other
        .run(["stream", "append", "orders", "tea", "--producer", "p"])
        .ok();
    assert_eq!(other.run(["stream", "read", "orders"]).ok(), "tea\nlate\n");
}

#[test]
fn restore_drill_names_a_damaged_chunk() {
    let args = CRON_JOB
        .lines()
        .find_map(|line| line.trim().strip_prefix("args: "))
        .unwrap();
    let args: [&str; 3] = serde_json::from_str(args).unwrap();
    assert_eq!(args, ["verify", "--max-staleness", "30m"]);
    let dev = stopped_dev();
    dev.run(args).ok();

    let chunk = dev.objects("chunk").remove(0);
    let mut bytes = std::fs::read(&chunk).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&chunk, bytes).unwrap();
    // The head is intact, so only the drill finds the damage.
    dev.run(["recover", "--dry-run"]).ok();
    let outcome = dev.run(args);
    assert_eq!(outcome.code, Some(3), "{outcome:?}");
    let object = chunk.strip_prefix(dev.data_dir().join("objects")).unwrap();
    let is_finding = |line: &str| {
        line.starts_with(&format!(
            "finding: {} is missing or damaged",
            object.display()
        ))
    };
    assert!(outcome.stdout.lines().any(is_finding), "{outcome:?}");
}

/// Returns the shell blocks in a section of a page.
fn shell_blocks(page: &str, heading: &str) -> Vec<String> {
    let section = page
        .split("\n## ")
        .find(|section| section.starts_with(heading))
        .unwrap();
    let blocks = section.split("```sh\n").skip(1);
    blocks
        .map(|block| block.split("```").next().unwrap().to_owned())
        .collect()
}

/// Runs a script in `directory`, stopping at the first failure.
fn run_script(directory: &Path, script: &str) -> CommandOutput {
    run(&mut shell(&format!("set -e\n{script}"), directory))
}

#[test]
fn documented_recovery_commands_work() {
    let blocks = shell_blocks(DRILL_DOC, "Practice a recovery");
    let [before, recover, after] = &blocks[..] else {
        panic!("expected three blocks")
    };
    for replicas in ["1", "3"] {
        let mut dev = DevProcess::start_with(&["--replicas", replicas]).with_flags(&[]);
        let dir = dev.dir.path().to_owned();
        std::os::unix::fs::symlink("data", dir.join(".pyramid")).unwrap();
        run_script(&dir, before).ok();
        assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
        let output = run_script(&dir, recover).ok();
        assert!(output.contains("would recover 1 stream of"), "{output}");
        let data_dir = dir.canonicalize().unwrap().join(".pyramid");
        let start = format!("pyramid dev --data-dir {}", data_dir.display());
        assert!(
            output.ends_with(&format!("Or start a local Writer: {start}\n")),
            "{output}"
        );
        dev.restart();
        assert_eq!(
            run_script(&dir, after).ok(),
            "tea\ncoffee\nmilk\n",
            "{replicas} replicas"
        );
    }
}

#[test]
fn documented_commands_undo_a_removal_and_a_trim() {
    let blocks = shell_blocks(RESTORE_DOC, "Restore a stream to an earlier time");
    let [undo] = &blocks[..] else {
        panic!("expected one block")
    };
    for mistake in [
        &["rm", "orders", "--yes"][..],
        &["trim", "orders", "2", "--yes"][..],
    ] {
        let dev = DevProcess::start().with_orders(&["tea"]);
        let dir = dev.dir.path().to_owned();
        std::os::unix::fs::symlink("data", dir.join(".pyramid")).unwrap();
        dev.run(["stream", "seal", "orders", "--wait"]).ok();
        stream(&dev, "append orders coffee --cursor outbox --next 7").ok();
        // A drain waits for the archive.
        let archive = || {
            dev.run(["drain"]).ok();
            let plan = dev
                .run(["recover", "--dry-run", "--output", "json"])
                .json()
                .remove(0);
            dev.run(["drain", "--undo"]).ok();
            plan["log_time_ms"].to_string()
        };
        let time = archive();
        run(dev.command(["stream"]).args(mistake)).ok();
        archive();
        let owner = || std::fs::read(dev.objects("json").remove(0)).unwrap();
        let before = owner();
        dev.run(["export", "orders", "--until=-5m"])
            .expect_failure(2);
        let error = dev
            .run(["export", "orders", "--until", "1d"])
            .expect_failure(1);
        assert!(
            error.contains("; the earliest time that --until reaches is 2"),
            "{error}"
        );
        let outcome = run_script(&dir, &format!("TIME={time}\n{undo}"));
        assert_eq!(outcome.code, Some(0), "{outcome:?}");
        assert!(
            outcome
                .stderr
                .contains("exported offsets 0 to 2 (exclusive)"),
            "{outcome:?}"
        );
        assert_eq!(
            dev.run(["stream", "read", "orders-restored"]).ok(),
            "tea\ncoffee\n"
        );
        assert_eq!(imported_cursors(&dev, "orders-restored"), ["outbox=7"]);
        assert_eq!(owner(), before);
    }
}

#[test]
fn future_time_exports_nothing() {
    let dev = stopped_dev();
    for (until, expected) in [
        (
            "--until=2100-01-01T00:00:00Z",
            "in the future; check its time zone",
        ),
        ("--until=+5s", "an age without a sign"),
    ] {
        let error = dev.run(["export", "orders", until]).expect_failure(2);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn drained_writer_is_moved_without_loss() {
    let flags = ["--archive-interval", "10m"];
    let mut dev = DevProcess::start_with(&flags).with_orders(&["tea"]);
    let printed = dev.run(["drain"]).ok();
    let undone = printed.split_once("\ndrain token: ").unwrap().1.trim();
    dev.run(["drain", "--undo"]).ok();
    dev.run(["stream", "append", "orders", "coffee"]).ok();
    let drained = dev.run(["drain", "--output", "json"]).json().remove(0);
    let token = drained["drain_token"].as_str().unwrap();
    dev.signal(Signal::SIGKILL);
    delete_log(&dev.data_dir());
    let error = dev
        .run(["recover", "--drain-token", undone])
        .expect_failure(1);
    assert!(error.contains("the drain was undone"), "{error}");
    let last = dev.objects("pya").pop().unwrap();
    let hidden = dev.dir.path().join("hidden");
    std::fs::rename(&last, &hidden).unwrap();
    let planned = dev.run(["recover", "--drain-token", token, "--dry-run"]);
    assert_eq!(planned.code, Some(3), "{planned:?}");
    std::fs::rename(&hidden, &last).unwrap();
    let printed = dev.run(["recover", "--drain-token", token]).ok();
    assert!(printed.contains("\nIt ends at a drain"), "{printed}");
    dev.restart();
    dev.run(["stream", "append", "orders", "milk"]).ok();
    assert_eq!(
        dev.run(["stream", "read", "orders"]).ok(),
        "tea\ncoffee\nmilk\n"
    );
    let done = "consumers=DONE producers=DONE old_writer=DONE abandoned_records=DONE";
    assert_eq!(steps_left(&dev), (Some(0), done.to_owned()));
}

#[test]
fn missing_chunk_leaves_no_hole() {
    // No archive object is uploaded between the append and the commit of its chunk.
    let mut dev = DevProcess::start_with(&["--archive-interval", "10m"]).with_orders(&[]);
    dev.run(["drain"]).ok();
    dev.run(["drain", "--undo"]).ok();
    dev.run(["stream", "append", "orders", "tea"]).ok();
    dev.run(["stream", "seal", "orders", "--wait"]).ok();
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    delete_log(&dev.data_dir());
    std::fs::remove_file(dev.objects("chunk").remove(0)).unwrap();
    let advice = "wait until the copy of the bucket is complete";
    assert!(dev.run(["recover", "--dry-run"]).ok().contains(advice));
    let output = dev.run(["recover"]).ok();
    assert!(!output.contains(advice), "{output}");
    for expected in [
        ".chunk is missing or damaged, so the recovery ends before it\n",
        &format!(
            "\norders: offsets 0 to 1 (exclusive) are left out: {}",
            dev.offer("export orders --epoch 0 --from 0")
        ),
        "\nThe recovery ends at ",
    ] {
        assert!(output.contains(expected), "{output}");
    }
}

#[test]
fn left_out_records_are_salvaged_without_their_cursors() {
    let mut dev = DevProcess::start_with(&[]).with_orders(&[]);
    let archive = |append: &str| {
        stream(&dev, append).ok();
        dev.run(["drain"]).ok();
        let objects = dev.objects("pya");
        dev.run(["drain", "--undo"]).ok();
        objects
    };
    let copied = archive("append orders tea --cursor relay --next 1");
    archive("append orders lost --cursor relay --base 1 --next 2");
    dev.signal(Signal::SIGKILL);
    delete_log(&dev.data_dir());
    let mut late = Vec::new();
    for path in dev
        .objects("pya")
        .into_iter()
        .filter(|it| !copied.contains(it))
    {
        let bytes = std::fs::read(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        late.push((path, bytes));
    }
    let report = dev
        .run(["recover", "--take-over", "--output", "json"])
        .json()
        .remove(0);
    for (path, bytes) in late {
        std::fs::write(path, bytes).unwrap();
    }
    dev.restart();
    // Until these records are discarded, another recovery would ask which history to follow.
    let verified = dev.run(["verify", "--output", "json"]);
    assert_eq!(verified.code, Some(3), "{verified:?}");
    let verified: serde_json::Value = serde_json::from_str(&verified.stdout).unwrap();
    let findings = verified["findings"].as_array().unwrap();
    let advice = "export them and run `pyramid discard 0`";
    assert!(
        matches!(&findings[..], [only] if only.to_string().contains(advice)),
        "{findings:?}"
    );
    let export = ["export", "orders", "--epoch", "0", "--from", "1"];
    assert_eq!(
        verified["abandoned"][0]["streams"][0]["command"],
        format!("pyramid {}", export.join(" "))
    );
    let file = dev.dir.path().join("lost.jsonl");
    std::fs::write(&file, dev.run(export).stdout).unwrap();
    stream(
        &dev,
        &format!(
            "append orders --import --producer salvage-0-1 --file {}",
            file.display()
        ),
    )
    .ok();
    stream(&dev, "append orders milk --cursor relay --base 1 --next 3").ok();
    assert_eq!(stream(&dev, "read orders").ok(), "tea\nlost\nmilk\n");

    let error = dev
        .run(["discard", &report["epoch"].to_string(), "--yes"])
        .expect_failure(1);
    assert!(
        error.contains("the Writer is running in that epoch"),
        "{error}"
    );
    dev.run(["discard", "0", "--yes"]).ok();
    dev.run(["drain"]).ok();
    assert!(dev.run(["verify"]).ok().contains("epoch 0 is discarded"));
}

#[test]
fn missing_owner_file_fails_the_recovery() {
    let dev = stopped_dev();
    delete_log(&dev.data_dir());
    std::fs::remove_file(dev.objects("json").remove(0)).unwrap();
    let cluster = dev.startup_info["cluster_id"].as_str().unwrap();
    let error = dev
        .run(["recover", "--cluster-id", cluster])
        .expect_failure(3);
    assert!(error.contains("recover with --take-over"), "{error}");
}

#[test]
fn damaged_archive_fails_the_dry_run_and_the_recovery() {
    let dev = stopped_dev();
    delete_log(&dev.data_dir());
    let name = dev.objects("pya").pop().unwrap();
    let root = name.ancestors().nth(2).unwrap();
    let cluster_id = root.file_name().unwrap().to_str().unwrap().parse().unwrap();
    let keks = Keks::load(&dev.data_dir().join("kek")).unwrap();
    let later = ArchiveName {
        epoch: 0,
        first: 900,
        last: 900,
        term: 1,
        r: 0,
    };
    let later = NameKeys::new(&keks, cluster_id).sign_archive(later);
    let later = ObjectNames::new("", cluster_id).unwrap().archive(&later);
    std::fs::write(root.parent().unwrap().join(later.as_str()), "damaged").unwrap();
    let owner = || std::fs::read(dev.objects("json").remove(0)).unwrap();
    let before = owner();
    for outcome in [dev.run(["recover", "--dry-run"]), dev.run(["recover"])] {
        assert_eq!(outcome.code, Some(3), "{outcome:?}");
        assert!(
            outcome
                .stdout
                .contains("may hold later records, but cannot be used")
        );
        assert!(outcome.stderr.contains("--allow-loss"), "{outcome:?}");
    }
    assert_eq!(owner(), before);
    let report = dev
        .run(["recover", "--allow-loss", "--output", "json"])
        .json()
        .remove(0);
    assert_eq!(report["recovered"], true);
    assert!(!report["losses"].as_array().unwrap().is_empty());
}

/// Follows the advice for a stream that was rebuilt from its chunks.
fn check_lost_cursors(dev: &DevProcess) {
    let create = "append orders --cursor new --next 1";
    assert_fails(dev, create, "pyramid stream cursor allow-new");
    assert!(
        stream(dev, "info orders")
            .ok()
            .contains("\nwarning       cursors were lost")
    );
    assert!(
        stream(dev, "cursor ls orders")
            .stderr
            .contains("orders has lost its cursors")
    );
    stream(dev, "cursor set orders outbox 7").ok();
    stream(dev, "append orders --cursor outbox --base 7 --next 8").ok();
    assert_fails(dev, "cursor allow-new orders", "pass --yes");
    stream(dev, "cursor allow-new orders --yes").ok();
    stream(dev, create).ok();
    assert_eq!(cursors(dev, "orders"), ["new=1", "outbox=8"]);
}

#[test]
fn gap_of_a_recovery_fails_a_drain() {
    let mut dev = DevProcess::start().with_orders(&["tea"]);
    dev.run(["stream", "seal", "orders", "--wait"]).ok();
    dev.run(["stream", "append", "orders", "coffee"]).ok();
    dev.run(["stream", "seal", "orders", "--wait"]).ok();
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    delete_log(&dev.data_dir());
    let oldest = dev.objects("chunk").into_iter().min();
    for path in dev.objects("pya").into_iter().chain(oldest) {
        std::fs::remove_file(path).unwrap();
    }
    let report = dev.run(["recover", "--from-chunks", "--allow-loss"]).ok();
    assert!(report.contains("\nCursors are lost too"), "{report}");
    dev.restart();
    check_lost_cursors(&dev);
    let error = dev.run(["drain"]).expect_failure(1);
    assert!(
        error.contains("offsets 0 to 1 (exclusive) of orders"),
        "{error}"
    );

    let error = dev
        .run(["stream", "accept-loss", "orders"])
        .expect_failure(1);
    assert!(error.contains("nothing was changed; pass --yes"), "{error}");
    let accept = ["stream", "accept-loss", "orders", "--yes"];
    assert_eq!(
        dev.run(accept).ok(),
        "accepted that orders has lost 1 record in total, the first at offset 0\n"
    );
    let again = dev.run(accept).ok();
    assert!(
        again.starts_with("orders has no known loss to accept. "),
        "{again}"
    );
    assert!(
        again.contains(&dev.offer("stream read orders --from N")),
        "{again}"
    );
    assert!(dev.run(["drain"]).ok().starts_with("drained: "));

    let info = dev.run(["stream", "info", "orders"]).ok();
    assert!(info.ends_with("\naccepted loss 1 record\n"), "{info}");
    let note = "orders: the loss of offsets 0 to 1 (exclusive) is accepted\n";
    let planned = dev.run(["recover", "--dry-run"]).ok();
    assert!(planned.contains(note), "{planned}");
    let verified = dev.run(["verify", "--all"]).ok();
    assert!(verified.contains(&format!("note: {note}")), "{verified}");
    assert!(
        verified.ends_with(", except for an accepted loss of 1 record\n"),
        "{verified}"
    );
}
