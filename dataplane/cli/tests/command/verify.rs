//! Tests of `pyramid verify`, `chunk inspect` and `keys` on the objects of a `pyramid dev`.

use std::fs;
use std::path::PathBuf;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::harness::{CommandOutput, DevProcess, command, path_str, run};

/// Returns a stream `orders` with three chunks of two records each, and the paths of the chunks.
fn dev_with_three_chunks() -> (DevProcess, Vec<PathBuf>) {
    let dev = DevProcess::start().with_orders(&[]);
    for day in ["mon", "tue", "wed"] {
        dev.run([
            "stream",
            "append",
            "orders",
            &format!("{day}-1"),
            &format!("{day}-2"),
        ])
        .ok();
        dev.run(["stream", "seal", "orders", "--wait"]).ok();
    }
    // A drain waits for the archive.
    dev.run(["drain"]).ok();
    let chunks = dev.objects("chunk");
    assert_eq!(chunks.len(), 3);
    (dev, chunks)
}

/// Asserts the exit code and parses the report.
#[track_caller]
fn report(outcome: &CommandOutput, code: i32) -> Value {
    assert_eq!(
        (outcome.code, outcome.stderr.as_str()),
        (Some(code), ""),
        "{outcome:?}"
    );
    serde_json::from_str(&outcome.stdout).unwrap()
}

fn verify(dev: &DevProcess) -> CommandOutput {
    dev.run(["verify", "--output", "json"])
}

#[test]
fn intact_store_is_clean_running_or_stopped() {
    let (mut dev, chunks) = dev_with_three_chunks();
    let stored: u64 = chunks
        .iter()
        .map(|chunk| fs::metadata(chunk).unwrap().len())
        .sum();
    for stop in [false, true] {
        if stop {
            assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
        }
        let found = report(&verify(&dev), 0);
        let fields = [
            "clean",
            "read_chunk_count",
            "read_bytes",
            "skipped_chunk_count",
            "findings",
            "notes",
        ];
        assert_eq!(
            fields.map(|field| found[field].clone()),
            [
                json!(true),
                json!(3),
                json!(stored),
                json!(0),
                json!([]),
                json!([])
            ]
        );
        assert_eq!(found["cluster_id"], dev.startup_info["cluster_id"]);
    }
    let output = dev.run(["verify"]).ok();
    assert!(
        output.contains("\n`pyramid export --until` reaches back to 2"),
        "{output}"
    );
    assert!(
        output.ends_with("\nclean: all chunks were read\n"),
        "{output}"
    );
}

#[test]
fn flipped_bit_is_reported_with_object_and_offsets() {
    let (dev, chunks) = dev_with_three_chunks();
    let mut bad = fs::read(&chunks[1]).unwrap();
    *bad.last_mut().unwrap() ^= 1;
    fs::write(&chunks[1], bad).unwrap();
    let found = report(&verify(&dev), 3);
    let object = found["findings"][0]["object"].as_str().unwrap();
    assert_eq!(dev.data_dir().join("objects").join(object), chunks[1]);
    let outcome = dev.run(["verify"]);
    assert_eq!((outcome.code, outcome.stderr.as_str()), (Some(3), ""));
    let named =
        format!("finding: {object} is missing or damaged, so offsets 2 to 4 (exclusive) of");
    assert!(outcome.stdout.contains(&named), "{}", outcome.stdout);
    assert!(
        outcome.stdout.contains(&format!(
            "{} so that",
            dev.offer("stream read orders --from 2")
        )),
        "{}",
        outcome.stdout
    );
    assert!(
        outcome.stdout.ends_with("\nnot clean: 1 finding\n"),
        "{}",
        outcome.stdout
    );
}

#[test]
fn damage_sets_the_exit_code_with_closed_stdout() {
    let (dev, chunks) = dev_with_three_chunks();
    fs::remove_file(&chunks[0]).unwrap();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut verify = dev.command(["verify"]);
    assert_eq!(verify.stdout(writer).status().unwrap().code(), Some(3));
}

#[test]
fn stale_copy_or_lost_chunk_or_lost_log_is_not_clean() {
    let (mut dev, chunks) = dev_with_three_chunks();
    dev.signal(Signal::SIGTERM);
    dev.run(["verify", "--max-staleness", "1d"]).ok();
    let stale = report(
        &dev.run(["verify", "--max-staleness", "0s", "--output", "json"]),
        3,
    );
    assert!(
        stale["findings"][0]["message"]
            .to_string()
            .contains("older than --max-staleness")
    );
    fs::remove_file(&chunks[2]).unwrap();
    assert_eq!(report(&verify(&dev), 3)["clean"], false);
    for object in [dev.objects("pys"), dev.objects("pya")].concat() {
        fs::remove_file(object).unwrap();
    }
    let error = verify(&dev).expect_failure(3);
    assert!(error.contains("the log cannot be restored"), "{error}");
}

#[test]
fn wrong_or_missing_key_file_is_reported() {
    let (mut dev, _) = dev_with_three_chunks();
    dev.signal(Signal::SIGTERM);
    let other = dev.dir.path().join("other-kek");
    let other = path_str(&other);
    let key = "0123456789abcdef".repeat(4);
    for (id, advice) in [
        ("dev-1", "restore the original key"),
        ("dev-2", "add that key"),
    ] {
        fs::write(other, format!("{id} = {key}\n")).unwrap();
        let error = dev.run(["verify", "--kek-file", other]).expect_failure(1);
        assert!(error.contains(advice), "{error}");
    }
    let error = dev
        .run(["verify", "--kek-file", "missing"])
        .expect_failure(1);
    assert!(
        error.starts_with("error: read the key file missing"),
        "{error}"
    );
}

#[test]
fn backup_is_verified_without_the_data_directory() {
    let (mut dev, _) = dev_with_three_chunks();
    dev.signal(Signal::SIGTERM);
    let data_dir = dev.data_dir();
    let copy = dev.dir.path().join("copy");
    fs::rename(data_dir.join("objects"), &copy).unwrap();
    // A backup contains only objects and may be read-only, so nothing must be created in it.
    let store_dir = copy.join(".pyramid-store");
    fs::remove_dir_all(&store_dir).unwrap();
    let error = verify(&dev).expect_failure(1);
    assert!(
        error.contains("contains no `pyramid dev` objects; pass --data-dir"),
        "{error}"
    );

    let url = format!("file:{}", path_str(&copy));
    let kek = data_dir.join("kek");
    let url = url.as_str();
    let kek = path_str(&kek);
    let on_copy = |more: &[&str]| {
        let mut command = command();
        command.args([
            "verify",
            "--output",
            "json",
            "--object-store",
            url,
            "--kek-file",
            kek,
        ]);
        run(command.args(more))
    };
    assert_eq!(
        report(&on_copy(&[]), 0)["streams"][0]["next_offset"],
        json!(6)
    );
    assert!(!store_dir.exists());
    let cluster = dev.startup_info["cluster_id"].as_str().unwrap();
    assert_eq!(
        report(&on_copy(&["--cluster-id", cluster, "--all"]), 0)["read_chunk_count"],
        3
    );
    let error = on_copy(&["--cluster-id", &cluster.replace(|_: char| true, "0")]).expect_failure(1);
    assert!(
        error.contains("there is nothing to recover below"),
        "{error}"
    );
    let error = on_copy(&["--store-prefix", "eu"]).expect_failure(1);
    assert!(
        error.contains("under eu/ contains no Pyramid objects"),
        "{error}"
    );
    let dir = copy.join("0".repeat(32));
    fs::create_dir_all(dir.join("o")).unwrap();
    fs::write(dir.join("o/0000000000000000.json"), "{}").unwrap();
    let error = on_copy(&[]).expect_failure(1);
    assert!(
        error.contains("several clusters; pass --cluster-id with one of 0000"),
        "{error}"
    );
    assert!(error.contains(cluster), "{error}");
    fs::write(copy.join(cluster).join("o/0000000000000000.json"), "{").unwrap();
    let error = on_copy(&["--cluster-id", cluster]).expect_failure(3);
    assert!(error.contains("restore it if it is damaged"), "{error}");
}

#[test]
fn object_store_is_taken_from_the_data_directory() {
    let elsewhere = tempfile::tempdir().unwrap();
    let url = format!("file:{}", path_str(elsewhere.path()));
    let flags = ["--object-store", &url, "--store-prefix", "eu"];
    let mut dev = DevProcess::start_with(&flags).with_orders(&["tea"]);
    dev.run(["stream", "seal", "orders", "--wait"]).ok();
    dev.signal(Signal::SIGTERM);
    assert_eq!(report(&verify(&dev), 0)["streams"][0]["next_offset"], 1);
    let plan = dev.run(["recover", "--dry-run", "--output", "json"]);
    assert_eq!(report(&plan, 0)["streams"][0]["next_offset"], 1);
}

#[test]
fn unreadable_store_is_not_reported_as_damage() {
    let (mut dev, chunks) = dev_with_three_chunks();
    dev.signal(Signal::SIGTERM);
    // A directory would not be listed, but a symlink loop is listed and cannot be read.
    fs::remove_file(&chunks[1]).unwrap();
    std::os::unix::fs::symlink(&chunks[1], &chunks[1]).unwrap();
    let outcome = verify(&dev);
    assert_eq!(outcome.code, Some(74), "{outcome:?}");
    assert!(
        outcome
            .stderr
            .contains("the object store could not be read"),
        "{outcome:?}"
    );
}

#[test]
fn missing_directory_is_an_unreadable_store() {
    let dir = tempfile::tempdir().unwrap();
    let kek = dir.path().join("kek");
    let missing = dir.path().join("missing");
    fs::write(&kek, format!("k = {}\n", "0f".repeat(32))).unwrap();
    let url = format!("file:{}", path_str(&missing));
    let data_dir = dir.path().join("data");
    for name in ["verify", "recover"] {
        let mut command = command();
        command.args([name, "--object-store", &url, "--kek-file", path_str(&kek)]);
        let error = run(command.args(["--data-dir", path_str(&data_dir)])).expect_failure(74);
        assert!(
            error.contains("does not exist; check --object-store"),
            "{error}"
        );
        assert!(!missing.exists(), "{name} must not create the directory");
    }
}

#[test]
fn invalid_arguments_are_rejected() {
    for arguments in [
        &["--cluster-id", "abc"][..],
        &["--max-staleness", "soon"][..],
    ] {
        run(command().arg("verify").args(arguments)).expect_failure(2);
    }
    let dir = tempfile::tempdir().unwrap();
    let kek = dir.path().join("kek");
    fs::write(&kek, format!("k = {}\n", "0f".repeat(32))).unwrap();
    let missing = format!("file:{}/missing", dir.path().display());
    for (flags, expected) in [
        (
            &["--object-store", "ftp://x"][..],
            "az://ACCOUNT/CONTAINER or file:DIR",
        ),
        (
            &["--object-store", &missing, "--store-region", "eu"],
            "--store-region applies only to s3://BUCKET",
        ),
    ] {
        let mut command = command();
        let error = run(command
            .args(["verify", "--kek-file", path_str(&kek)])
            .args(flags))
        .expect_failure(1);
        assert!(error.contains(expected), "{error}");
    }
    assert!(
        !dir.path().join("missing").exists(),
        "verify must not create files"
    );
}

/// Returns a stream `orders` whose records are all in one chunk, and the path of that chunk.
fn dev_with_one_chunk() -> (DevProcess, PathBuf) {
    let dev = DevProcess::start().with_orders(&["jasmine tea", "coffee"]);
    let output = dev.run(["stream", "seal", "orders", "--wait"]).ok();
    assert_eq!(output, "sealed and uploaded orders up to offset 2\n");
    let chunks = dev.objects("chunk");
    assert_eq!(chunks.len(), 1);
    let chunk = chunks[0].clone();
    (dev, chunk)
}

#[test]
fn sealed_records_are_uploaded_and_readable() {
    let (dev, chunk) = dev_with_one_chunk();
    let info = dev
        .run(["stream", "info", "orders", "--output", "json"])
        .json()
        .remove(0);
    let length = fs::metadata(&chunk).unwrap().len();
    assert_eq!(
        [
            &info["chunk_count"],
            &info["shipped_bytes"],
            &info["unshipped_bytes"],
            &info["shipped_offset"]
        ],
        [&json!(1), &json!(length), &json!(0), &json!(2)]
    );
    assert_eq!(
        dev.run(["stream", "read", "orders"]).ok(),
        "jasmine tea\ncoffee\n"
    );
    let bytes = fs::read(&chunk).unwrap();
    assert!(!bytes.windows(11).any(|window| window == b"jasmine tea"));
    assert_eq!(
        dev.run(["stream", "seal", "orders", "--output", "json"])
            .json(),
        [json!({"stream": "orders", "sealed_offset": 2})]
    );
}

#[test]
fn inspect_verifies_a_chunk_only_with_keys() {
    let (dev, chunk) = dev_with_one_chunk();
    let chunk = path_str(&chunk);
    let kek = dev.data_dir().join("kek");
    let kek = path_str(&kek);
    let without = dev
        .run(["chunk", "inspect", chunk, "--output", "json"])
        .json()
        .remove(0);
    let with = [
        "chunk",
        "inspect",
        chunk,
        "--kek-file",
        kek,
        "--output",
        "json",
    ];
    let with = dev.run(with).json().remove(0);
    let summary = |inspected: &Value| {
        let fields = [
            "cluster_id",
            "base_offset",
            "next_offset",
            "verified",
            "stream",
        ];
        fields.map(|name| inspected[name].clone())
    };
    let cluster_id = dev.startup_info["cluster_id"].clone();
    let expected = [
        cluster_id.clone(),
        json!(0),
        json!(2),
        json!(false),
        json!(null),
    ];
    assert_eq!(summary(&without), expected);
    assert_eq!(
        summary(&with),
        [cluster_id, json!(0), json!(2), json!(true), json!("orders")]
    );
    assert_eq!(with["record_count"], json!(2));

    let records = dev
        .run([
            "chunk",
            "inspect",
            chunk,
            "--kek-file",
            kek,
            "--print-records",
        ])
        .ok();
    assert_eq!(records, "jasmine tea\ncoffee\n");
    let key_object = dev.objects("pyk").remove(0);
    let named = [
        "chunk",
        "inspect",
        chunk,
        "--kek-file",
        kek,
        "--key-object",
        path_str(&key_object),
    ];
    let output = dev.run(named).ok();
    assert!(
        output.contains("Verified: 2 records in 1 batch of stream \"orders\""),
        "{output}"
    );
}

#[test]
fn inspect_prints_nothing_from_a_damaged_chunk() {
    let (dev, chunk) = dev_with_one_chunk();
    let kek = dev.data_dir().join("kek");
    let inspect = [
        "chunk",
        "inspect",
        path_str(&chunk),
        "--kek-file",
        path_str(&kek),
        "--print-records",
    ];
    let good = fs::read(&chunk).unwrap();
    for index in [0, 60, 230, 262, good.len() - 1] {
        let mut bad = good.clone();
        bad[index] ^= 1;
        fs::write(&chunk, bad).unwrap();
        let error = dev.run(inspect).expect_failure(1);
        assert!(error.contains("damaged"), "{index}: {error}");
    }
    let cut = &good[..good.len() - 1];
    fs::write(&chunk, cut).unwrap();
    let expected = format!(
        "specifies {} bytes, but the file has {}; the file is",
        good.len(),
        cut.len()
    );
    for inspect in [&inspect[..], &inspect[..3]] {
        let error = run(&mut dev.command(inspect)).expect_failure(1);
        assert!(error.contains(&expected), "{error}");
    }
    fs::write(&chunk, &good).unwrap();
    dev.run(inspect).ok();
}

#[test]
fn inspect_reports_missing_keys() {
    let (dev, chunk) = dev_with_one_chunk();
    let other = dev.dir.path().join("other-kek");
    let key = "0123456789abcdef".repeat(4);
    fs::write(&other, format!("dev-1 = {key}\n")).unwrap();
    let error = dev
        .run([
            "chunk",
            "inspect",
            path_str(&chunk),
            "--kek-file",
            path_str(&other),
        ])
        .expect_failure(1);
    assert!(error.contains("cannot decrypt the stream key"), "{error}");
    assert!(error.contains("restore the original key file"), "{error}");

    let copy = dev.dir.path().join("copy.chunk");
    fs::copy(&chunk, &copy).unwrap();
    let kek = dev.data_dir().join("kek");
    let error = dev
        .run([
            "chunk",
            "inspect",
            path_str(&copy),
            "--kek-file",
            path_str(&kek),
        ])
        .expect_failure(1);
    assert!(error.contains("pass it with --key-object"), "{error}");
    dev.run(["chunk", "inspect", path_str(&copy), "--print-records"])
        .expect_failure(2);
    let error = dev
        .run(["chunk", "inspect", path_str(&kek)])
        .expect_failure(1);
    assert!(error.contains("is not a chunk"), "{error}");
}

#[test]
fn old_key_decrypts_nothing_after_a_rotation() {
    let dev = DevProcess::start().with_orders(&["tea"]);
    dev.run(["stream", "seal", "orders", "--wait"]).ok();
    let kek_file = dev.data_dir().join("kek");
    let before = fs::read_to_string(&kek_file).unwrap();

    let new_file = dev.data_dir().join("kek.new");
    dev.run(["keys", "create", path_str(&new_file)]).ok();
    assert_eq!(fs::read_to_string(&kek_file).unwrap(), before);
    // On a slow machine, these commands also print progress notices.
    let installed = dev.run(["keys", "install", path_str(&new_file)]);
    assert_eq!(installed.code, Some(0), "{installed:?}");
    assert!(
        installed.stdout.contains(" is needed until about "),
        "{installed:?}"
    );
    assert!(
        dev.run(["keys", "status"])
            .ok()
            .contains(" is needed until about ")
    );
    let ended = dev.run(["keys", "end-window", "--yes"]);
    assert_eq!(ended.code, Some(0), "{ended:?}");
    let status = dev.run(["keys", "status", "--output", "json"]).json();
    let active = status[1]["id"].as_str().unwrap();
    let expected = format!(" is unused; key {active} stays in use\n");
    assert!(ended.stdout.ends_with(&expected), "{ended:?}");
    assert_eq!(status.len(), 2);
    assert_eq!(
        (&status[0]["state"], &status[0]["stream_count"]),
        (&"unused".into(), &0.into())
    );
    assert_eq!(
        (&status[1]["state"], &status[1]["stream_count"]),
        (&"active".into(), &1.into())
    );
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "tea\n");

    // Verify the object store with each key on its own.
    let both = fs::read_to_string(&kek_file).unwrap();
    let old = dev.data_dir().join("old");
    let new = dev.data_dir().join("new");
    fs::write(&old, &before).unwrap();
    fs::write(&new, both.lines().last().unwrap()).unwrap();
    let store = format!("file:{}", dev.data_dir().join("objects").display());
    let verify = |keys| {
        let flags = [
            "verify",
            "--object-store",
            &store,
            "--kek-file",
            path_str(keys),
            "--output",
            "json",
        ];
        run(command().args(flags))
    };
    assert_eq!(verify(&new).json()[0]["clean"], true);
    assert_eq!(verify(&old).code, Some(1));
}
