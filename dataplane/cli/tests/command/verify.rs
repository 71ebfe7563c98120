//! `pyramid verify` on what a `pyramid dev` has stored.
//!
//! `pyramid stream seal` and `pyramid chunk inspect`.
//!
//! `pyramid keys`, and what the keys open afterwards.

use std::fs;
use std::path::PathBuf;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::harness::{Dev, Ended, command, run, text};

/// A stream `orders` of three chunks with two records each, and the paths of the chunks.
fn three_chunks() -> (Dev, Vec<PathBuf>) {
    let dev = Dev::start();
    dev.run(["stream", "create", "orders"]).ok();
    for day in ["mon", "tue", "wed"] {
        dev.run(["stream", "append", "orders", &format!("{day}-1"), &format!("{day}-2")]).ok();
        dev.run(["stream", "seal", "orders", "--wait"]).ok();
    }
    let chunks = dev.objects("pyc");
    assert_eq!(chunks.len(), 3);
    (dev, chunks)
}

/// The report of a verification that ended with this code.
#[track_caller]
fn report(ended: &Ended, code: i32) -> Value {
    assert_eq!((ended.code, ended.stderr.as_str()), (Some(code), ""), "{ended:?}");
    serde_json::from_str(&ended.stdout).unwrap()
}

fn verify(dev: &Dev) -> Ended {
    dev.run(["verify", "--output", "json"])
}

/// Kinds and offsets of findings or notes.
fn seen(list: &Value) -> Vec<(Value, Value, Value)> {
    let one = |found: &Value| (found["kind"].clone(), found["from"].clone(), found["to"].clone());
    list.as_array().unwrap().iter().map(one).collect()
}

#[test]
fn what_a_dev_stored_is_clean_while_it_runs_and_when_it_is_stopped() {
    let (mut dev, chunks) = three_chunks();
    let found = report(&verify(&dev), 0);
    let stored: u64 = chunks.iter().map(|chunk| fs::metadata(chunk).unwrap().len()).sum();
    let stream = &found["streams"][0];
    let fields = ["name", "first_offset", "next_offset", "chunks", "records", "stored_bytes"];
    assert_eq!(
        fields.map(|field| stream[field].clone()),
        [json!("orders"), json!(0), json!(6), json!(3), json!(6), json!(stored)]
    );
    assert_eq!(
        [&found["clean"], &found["cluster_id"], &found["compared_with_writer"], &found["objects"]],
        [&json!(true), &dev.ready["cluster_id"], &json!(true), &json!(5)]
    );
    assert_eq!((&found["findings"], &found["notes"]), (&json!([]), &json!([])));

    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    let mut stopped = report(&verify(&dev), 0);
    assert_eq!(stopped["compared_with_writer"], json!(false));
    stopped["compared_with_writer"] = json!(true);
    stopped["streams"][0]["listed"] = json!(true);
    // `cluster.json` says whether the Writer runs.
    stopped["bytes"] = found["bytes"].clone();
    assert_eq!(stopped, found);
    let said = dev.run(["verify"]).ok();
    let rows: Vec<Vec<&str>> = said.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(rows[0], ["STREAM", "FIRST", "NEXT", "CHUNKS", "RECORDS", "STORED", "UNPACKED"]);
    assert_eq!(rows[1][..5], ["orders", "0", "6", "3", "6"]);
    assert!(said.contains("\nclean: every byte is what a Writer stored"), "{said}");
}

#[test]
fn a_flipped_byte_is_damage_with_its_object_and_offsets() {
    let (mut dev, chunks) = three_chunks();
    let good = fs::read(&chunks[1]).unwrap();
    for stop in [false, true] {
        if stop {
            dev.signal(Signal::SIGTERM);
        }
        let mut bad = good.clone();
        *bad.last_mut().unwrap() ^= 1;
        fs::write(&chunks[1], bad).unwrap();
        let found = report(&verify(&dev), 1);
        assert_eq!(seen(&found["findings"]), [(json!("damaged"), json!(2), json!(4))]);
        let object = found["findings"][0]["object"].as_str().unwrap();
        assert_eq!(dev.data_dir().join("objects").join(object), chunks[1]);
        let ended = dev.run(["verify"]);
        assert_eq!((ended.code, ended.stderr.as_str()), (Some(1), ""));
        let named = format!("damaged: stream orders, offsets 2 to below 4, {object}\n");
        assert!(ended.stdout.contains(&named), "{}", ended.stdout);
        assert!(ended.stdout.ends_with("\nnot clean: 1 finding\n"), "{}", ended.stdout);
        fs::write(&chunks[1], &good).unwrap();
        report(&verify(&dev), 0);
    }
}

#[test]
fn damage_is_in_the_exit_code_also_if_nobody_reads_the_rest() {
    let (dev, chunks) = three_chunks();
    fs::remove_file(&chunks[0]).unwrap();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut verify = dev.command(["verify"]);
    assert_eq!(verify.stdout(writer).status().unwrap().code(), Some(1));
}

#[test]
fn a_removed_stream_is_told_from_those_that_are_there() {
    let (dev, _) = three_chunks();
    assert!(dev.run(["verify"]).ok().contains("\norders  "));
    dev.run(["stream", "rm", "orders", "--yes"]).ok();
    let said = dev.run(["verify"]).ok();
    assert!(said.contains("\norders (not listed)  "), "{said}");
    assert!(said.contains("\nnot listed: the Writer has removed the stream"), "{said}");
}

#[test]
fn a_removed_chunk_is_missing_and_the_last_one_is_missed_by_the_writer_alone() {
    let (mut dev, chunks) = three_chunks();
    let take = |chunk: usize| {
        let bytes = fs::read(&chunks[chunk]).unwrap();
        fs::remove_file(&chunks[chunk]).unwrap();
        bytes
    };
    let missing = |from: u64, to: u64| (json!("missing"), json!(from), json!(to));
    for (chunk, from, to) in [(0, 0, 2), (1, 2, 4), (2, 4, 6)] {
        let bytes = take(chunk);
        assert_eq!(seen(&report(&verify(&dev), 1)["findings"]), [missing(from, to)]);
        fs::write(&chunks[chunk], bytes).unwrap();
    }
    dev.signal(Signal::SIGTERM);
    let bytes = take(1);
    assert_eq!(seen(&report(&verify(&dev), 1)["findings"]), [missing(2, 4)]);
    fs::write(&chunks[1], bytes).unwrap();
    take(2);
    assert_eq!(report(&verify(&dev), 0)["streams"][0]["next_offset"], json!(4));
    take(0);
    let found = report(&verify(&dev), 0);
    assert_eq!(seen(&found["notes"]), [(json!("begins_later"), json!(0), json!(2))]);
}

#[test]
fn a_wrong_or_missing_key_file_is_named() {
    let (mut dev, _) = three_chunks();
    dev.signal(Signal::SIGTERM);
    let other = dev.folder.path().join("other-kek");
    let other = text(&other);
    let key = "0123456789abcdef".repeat(4);
    for (id, advice) in [("dev-1", "does not open it"), ("dev-2", "has no key \"dev-1\"")] {
        fs::write(other, format!("{id} = {key}\n")).unwrap();
        let verify = ["verify", "--kek-file", other, "--output", "json"];
        let found = report(&dev.run(verify), 1);
        let [finding] = &found["findings"].as_array().unwrap()[..] else { panic!("{found}") };
        assert_eq!(finding["kind"], json!("wrong_kek"));
        assert!(finding["advice"].as_str().unwrap().contains(advice), "{finding}");
    }
    let error = dev.run(["verify", "--kek-file", "missing"]).failed(1);
    assert!(error.starts_with("error: read the key file missing"), "{error}");
    fs::remove_file(dev.objects("pyk").remove(0)).unwrap();
    let found = report(&verify(&dev), 1);
    assert_eq!(seen(&found["findings"]), [(json!("missing_key"), json!(0), json!(null))]);
}

#[test]
fn a_copy_of_the_objects_is_verified_without_the_data_directory() {
    let (mut dev, _) = three_chunks();
    dev.signal(Signal::SIGTERM);
    let data_dir = dev.data_dir();
    let copy = dev.folder.path().join("copy");
    fs::rename(data_dir.join("objects"), &copy).unwrap();
    // A copy of a bucket has objects alone. It may lie on a read-only volume, so nothing is made there.
    let own_folder = copy.join(".pyramid-store");
    fs::remove_dir_all(&own_folder).unwrap();
    let error = verify(&dev).failed(1);
    assert!(error.contains("has no objects of a `pyramid dev`; give --data-dir"), "{error}");

    let (url, kek) = (format!("file:{}", text(&copy)), data_dir.join("kek"));
    let (url, kek) = (url.as_str(), text(&kek));
    let on_copy = |more: &[&str]| {
        let mut command = command();
        command.args(["verify", "--output", "json", "--object-store", url, "--kek-file", kek]);
        run(command.args(more))
    };
    assert_eq!(report(&on_copy(&[]), 0)["streams"][0]["records"], json!(6));
    assert!(!own_folder.exists());
    let cluster = dev.ready["cluster_id"].as_str().unwrap();
    assert_eq!(report(&on_copy(&["--cluster", cluster, "--stream", "orders"]), 0)["objects"], 5);
    let error = on_copy(&["--stream", "clicks"]).failed(1);
    assert!(error.contains("is that of a stream \"clicks\""), "{error}");
    let error = on_copy(&["--cluster", &cluster.replace(|_: char| true, "0")]).failed(1);
    assert!(error.contains("there is no object of the cluster"), "{error}");
    let error = on_copy(&["--object-prefix", "eu"]).failed(1);
    assert!(error.contains("below eu/ has no objects of Pyramid"), "{error}");
    let folder = copy.join("0".repeat(32));
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join("cluster.json"), "{}").unwrap();
    let error = on_copy(&[]).failed(1);
    assert!(error.contains("several clusters; give --cluster with one of 0000"), "{error}");
    assert!(error.contains(cluster), "{error}");
}

#[test]
fn a_data_directory_whose_chunks_lie_elsewhere_says_where() {
    let mut dev = Dev::start();
    dev.signal(Signal::SIGTERM);
    fs::write(dev.data_dir().join("object-store"), "s3://orders below eu\n").unwrap();
    let error = verify(&dev).failed(1);
    let expected = "keeps its chunks in s3://orders below eu; give --object-store";
    assert!(error.contains(expected), "{error}");
}

#[test]
fn a_store_that_cannot_be_read_is_not_damage() {
    let (mut dev, chunks) = three_chunks();
    dev.signal(Signal::SIGTERM);
    // A directory where a file was is listed no more; a link to itself is, and cannot be read.
    fs::remove_file(&chunks[1]).unwrap();
    std::os::unix::fs::symlink(&chunks[1], &chunks[1]).unwrap();
    let ended = verify(&dev);
    assert_eq!(ended.code, Some(74), "{ended:?}");
    assert!(ended.stderr.contains("the object store could not be read"), "{ended:?}");
}

#[test]
fn wrong_arguments_are_refused() {
    for arguments in [&["--cluster", "abc"][..], &["--stream"]] {
        run(command().arg("verify").args(arguments)).failed(2);
    }
    let folder = tempfile::tempdir().unwrap();
    let kek = folder.path().join("kek");
    fs::write(&kek, format!("k = {}\n", "0f".repeat(32))).unwrap();
    let missing = format!("file:{}/missing", folder.path().display());
    for (flags, expected) in [
        (&["--object-store", "ftp://x"][..], "give file:DIR"),
        (&["--object-store", &missing], "look at --object-store"),
        (&["--object-store", &missing, "--s3-region", "eu"], "--s3-region is for s3://BUCKET only"),
    ] {
        let mut command = command();
        let error = run(command.args(["verify", "--kek-file", text(&kek)]).args(flags)).failed(1);
        assert!(error.contains(expected), "{error}");
    }
    assert!(!folder.path().join("missing").exists(), "a verification makes nothing");
}

/// A stream `orders` of which all is in one chunk, and the path of that chunk.
fn sealed() -> (Dev, PathBuf) {
    let dev = Dev::start();
    dev.run(["stream", "create", "orders"]).ok();
    dev.run(["stream", "append", "orders", "jasmine tea", "coffee"]).ok();
    let said = dev.run(["stream", "seal", "orders", "--wait"]).ok();
    assert_eq!(said, "all of orders below offset 2 is sealed and in the object store\n");
    let chunks = dev.objects("pyc");
    assert_eq!(chunks.len(), 1);
    let chunk = chunks[0].clone();
    (dev, chunk)
}

#[test]
fn sealed_records_are_in_the_object_store_and_still_read() {
    let (dev, chunk) = sealed();
    let info = dev.run(["stream", "info", "orders", "--output", "json"]).json().remove(0);
    let length = fs::metadata(&chunk).unwrap().len();
    assert_eq!(
        [&info["chunk_count"], &info["chunk_bytes"], &info["live_bytes"], &info["shipped_offset"]],
        [&json!(1), &json!(length), &json!(0), &json!(2)]
    );
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "jasmine tea\ncoffee\n");
    let bytes = fs::read(&chunk).unwrap();
    assert!(!bytes.windows(11).any(|window| window == b"jasmine tea"));
    assert_eq!(
        dev.run(["stream", "seal", "orders", "--output", "json"]).json(),
        [json!({"stream": "orders", "sealed_offset": 2})]
    );
}

#[test]
fn a_chunk_shows_its_header_without_keys_and_everything_with_them() {
    let (dev, chunk) = sealed();
    let chunk = text(&chunk);
    let kek = dev.data_dir().join("kek");
    let kek = text(&kek);
    let without = dev.run(["chunk", "inspect", chunk, "--output", "json"]).json().remove(0);
    let with = ["chunk", "inspect", chunk, "--kek-file", kek, "--output", "json"];
    let with = dev.run(with).json().remove(0);
    let seen = |inspected: &Value| {
        let fields = ["cluster_id", "base_offset", "next_offset", "verified", "stream"];
        fields.map(|name| inspected[name].clone())
    };
    let cluster_id = dev.ready["cluster_id"].clone();
    let expected = [cluster_id.clone(), json!(0), json!(2), json!(false), json!(null)];
    assert_eq!(seen(&without), expected);
    assert_eq!(seen(&with), [cluster_id, json!(0), json!(2), json!(true), json!("orders")]);
    assert_eq!(with["record_count"], json!(2));

    let records = dev.run(["chunk", "inspect", chunk, "--kek-file", kek, "--records"]).ok();
    assert_eq!(records, "jasmine tea\ncoffee\n");
    let key_object = dev.objects("pyk").remove(0);
    let named = ["chunk", "inspect", chunk, "--kek-file", kek, "--key-object", text(&key_object)];
    let said = dev.run(named).ok();
    assert!(said.contains("Verified: 2 records in 1 batch of the stream \"orders\""), "{said}");
}

#[test]
fn a_changed_chunk_is_noticed_and_nothing_of_it_is_printed() {
    let (dev, chunk) = sealed();
    let kek = dev.data_dir().join("kek");
    let inspect = ["chunk", "inspect", text(&chunk), "--kek-file", text(&kek), "--records"];
    let good = fs::read(&chunk).unwrap();
    for place in [0, 60, 230, good.len() - 1] {
        let mut bad = good.clone();
        bad[place] ^= 1;
        fs::write(&chunk, bad).unwrap();
        let error = dev.run(inspect).failed(1);
        assert!(error.contains("damaged"), "{place}: {error}");
    }
    let cut = &good[..good.len() - 1];
    fs::write(&chunk, cut).unwrap();
    let expected = format!("says {} bytes, the file has {}; its end is", good.len(), cut.len());
    for inspect in [&inspect[..], &inspect[..3]] {
        let error = run(&mut dev.command(inspect)).failed(1);
        assert!(error.contains(&expected), "{error}");
    }
    fs::write(&chunk, &good).unwrap();
    dev.run(inspect).ok();
}

#[test]
fn missing_keys_are_named() {
    let (dev, chunk) = sealed();
    let other = dev.folder.path().join("other-kek");
    let key = "0123456789abcdef".repeat(4);
    fs::write(&other, format!("dev-1 = {key}\n")).unwrap();
    let error = dev.run(["chunk", "inspect", text(&chunk), "--kek-file", text(&other)]).failed(1);
    assert!(error.contains("does not open the stream's key"), "{error}");
    assert!(error.contains("the key file is that of another Writer"), "{error}");

    let alone = dev.folder.path().join("chunk.pyc");
    fs::copy(&chunk, &alone).unwrap();
    let kek = dev.data_dir().join("kek");
    let error = dev.run(["chunk", "inspect", text(&alone), "--kek-file", text(&kek)]).failed(1);
    assert!(error.contains("give --key-object"), "{error}");
    dev.run(["chunk", "inspect", text(&alone), "--records"]).failed(2);
    let error = dev.run(["chunk", "inspect", text(&kek)]).failed(1);
    assert!(error.contains("is no chunk"), "{error}");
}

#[test]
fn after_a_rotation_the_older_key_opens_nothing() {
    let dev = Dev::start();
    dev.run(["stream", "create", "orders"]).ok();
    dev.run(["stream", "append", "orders", "tea"]).ok();
    dev.run(["stream", "seal", "orders", "--wait"]).ok();
    let kek_file = dev.data_dir().join("kek");
    let before = fs::read_to_string(&kek_file).unwrap();

    // On a slow machine it also tells what it waits for.
    let rotated = dev.run(["keys", "rotate"]);
    assert_eq!(rotated.code, Some(0), "{rotated:?}");
    assert!(rotated.stderr.lines().all(|line| line.starts_with("the key ")), "{rotated:?}");
    let said = rotated.stdout;
    assert!(said.ends_with("and the older keys open nothing there any more\n"), "{said}");
    let status = dev.run(["keys", "status", "--output", "json"]).json();
    assert_eq!(status.len(), 2);
    assert_eq!((&status[0]["use"], &status[0]["stream_count"]), (&"unused".into(), &0.into()));
    assert_eq!((&status[1]["use"], &status[1]["stream_count"]), (&"wraps".into(), &1.into()));
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "tea\n");

    // Each key alone, on all that lies in the object store.
    let both = fs::read_to_string(&kek_file).unwrap();
    let (old, new) = (dev.data_dir().join("old"), dev.data_dir().join("new"));
    fs::write(&old, &before).unwrap();
    fs::write(&new, both.lines().last().unwrap()).unwrap();
    let store = format!("file:{}", dev.data_dir().join("objects").display());
    let verify = |keys| {
        let flags =
            ["verify", "--object-store", &store, "--kek-file", text(keys), "--output", "json"];
        run(command().args(flags))
    };
    assert_eq!(verify(&new).json()[0]["clean"], true);
    let report: Value = serde_json::from_str(&verify(&old).stdout).unwrap();
    assert_eq!((&report["clean"], &report["streams"]), (&false.into(), &json!([])));
}
