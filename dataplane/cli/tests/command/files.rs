//! Tests what all commands do with files: `-`, encodings, limits, and Git.

use std::fs;
use std::process::Stdio;

use nix::sys::signal::Signal;

use crate::cursors::cursors;
use crate::harness::{
    CLOSED_ADDRESS, ChildGuard, CommandOutput, DevProcess, OutputLines, run, shell, wait_until,
};

/// Runs a script in the directory of `dev`. Git sees no setting and no repository of the developer.
fn sh(dev: &DevProcess, script: &str) -> CommandOutput {
    let mut shell = shell(script, dev.dir.path());
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("GIT_") || name == "XDG_CONFIG_HOME" {
            shell.env_remove(name);
        }
    }
    run(shell
        .env("GIT_CONFIG_NOSYSTEM", "1")
        .env("PYRAMID_DATA_DIR", dev.data_dir()))
}

#[track_caller]
fn assert_refused(dev: &DevProcess, script: &str, code: i32, expected: &str) {
    let error = sh(dev, script).expect_failure(code);
    assert!(error.contains(expected), "{script}: {error}");
}

/// Returns a text as Notepad and PowerShell may save it.
fn encodings(text: &str) -> [Vec<u8>; 5] {
    let crlf = text.replace('\n', "\r\n");
    let marked = format!("\u{feff}{crlf}");
    [
        crlf.into(),
        format!("\u{feff}{text}").into(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        marked.into(),
    ]
}

/// Writes each encoding of a text to the file `input` in turn, and yields its number.
fn each_encoding<'a>(dev: &'a DevProcess, text: &str) -> impl Iterator<Item = usize> + use<'a> {
    let encodings = encodings(text).into_iter().enumerate();
    encodings.map(move |(number, bytes)| {
        fs::write(dev.dir.path().join("input"), bytes).unwrap();
        number
    })
}

/// Seals `orders`, and returns the paths of its chunk and its key object.
fn ship(dev: &DevProcess) -> [String; 2] {
    dev.run(["stream", "seal", "orders"]).ok();
    ["chunk", "pyk"].map(|suffix| {
        let object = wait_until("the object", || dev.objects(suffix).pop());
        object.display().to_string()
    })
}

#[test]
fn lone_value_that_looks_like_the_input_needs_two_dashes() {
    let dev = DevProcess::start().with_orders(&[]);
    sh(&dev, "echo tea > orders.txt; mkdir milk").ok();
    for value in ["-", "/dev/stdin", "orders.txt"] {
        for flags in ["", "--cursor day --next 1", "--"] {
            let script = format!("echo tea | pyramid stream append orders {value} {flags}");
            assert_refused(&dev, &script, 2, &format!("`--file {value}`"));
        }
    }
    assert_eq!(cursors(&dev, "orders"), [""; 0]);
    for arguments in [
        "orders -- -",
        "-- orders orders.txt",
        "orders - a",
        "orders milk",
        "orders --file - < orders.txt",
    ] {
        sh(&dev, &format!("pyramid stream append {arguments}")).ok();
    }
    let records = dev.run(["stream", "read", "orders"]).ok();
    assert_eq!(records, "-\norders.txt\n-\na\nmilk\ntea\n");
}

#[test]
fn dash_is_standard_input() {
    let dev = DevProcess::start().with_orders(&["tea"]);
    let script = r#"echo '{"name":"day","value":"7"}' | pyramid stream cursor set orders --file -"#;
    sh(&dev, script).ok();
    assert_eq!(cursors(&dev, "orders"), ["day=7"]);

    let [chunk, key] = ship(&dev);
    for arguments in [
        format!("- --key-object {key} --kek-file data/kek < {chunk}"),
        format!("{chunk} --key-object - --kek-file data/kek < {key}"),
        format!("{chunk} --kek-file - < data/kek"),
    ] {
        let script = format!("pyramid chunk inspect --print-records {arguments}");
        assert_eq!(sh(&dev, &script).ok(), "tea\n");
    }
    let script = format!("pyramid chunk inspect - --kek-file - < {chunk}");
    assert_refused(&dev, &script, 1, "can be read only once");

    let test_app = format!("pyramid test-app {CLOSED_ADDRESS} --timeout 1s --file -");
    assert_refused(&dev, &test_app, 1, "there is no sample record");
    assert_refused(&dev, &format!("echo tea | {test_app}"), 1, "be reached");
}

#[test]
fn dash_is_refused_where_a_path_is_needed() {
    let dev = DevProcess::start();
    for (arguments, reason) in [
        ("keys create -", "keys are not printed"),
        ("keys install new --kek-file -", "needed more than once"),
        ("stream read orders --store-ca -", "needed more than once"),
        ("stream ls --kubeconfig -", "needed more than once"),
        ("dev --data-dir -", "a directory cannot be"),
        ("dev --outbox a --outbox-dir -", "a directory cannot be"),
        ("certificate init --ca-dir -", "a directory cannot be"),
    ] {
        assert_refused(&dev, &format!("pyramid {arguments}"), 2, reason);
    }
    assert!(!dev.dir.path().join("-").exists());
}

#[test]
fn recovery_keeps_a_key_from_a_pipe() {
    let mut dev = DevProcess::start().with_orders(&["tea"]);
    dev.run(["drain"]).ok();
    dev.signal(Signal::SIGTERM);
    let key = fs::read_to_string(dev.data_dir().join("kek")).unwrap();
    let script = "(printf '\\357\\273\\277'; cat data/kek) | pyramid recover --take-over \
                  --object-store file:data/objects --data-dir new --kek-file /dev/stdin";
    let recovered = sh(&dev, script);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    assert_eq!(sh(&dev, "cat new/kek").ok(), key);
}

#[test]
fn json_lines_and_exports_are_decoded() {
    let dev = DevProcess::start().with_orders(&[]);
    let line = "{\"city\":\"Zürich\"}\n";
    for _ in each_encoding(&dev, line) {
        let append = "pyramid stream append orders --key-field city";
        sh(&dev, &format!("{append} --file input; {append} < input")).ok();
    }
    let read = |name: &str| dev.run(["stream", "read", name, "--key", "Zürich"]).ok();
    assert_eq!(read("orders"), line.repeat(10));

    for number in each_encoding(&dev, &dev.run(["export", "orders"]).stdout) {
        let name = format!("copy-{number}");
        let import = format!("pyramid stream append {name} --import --producer a --file input");
        sh(&dev, &format!("pyramid stream create {name}; {import}")).ok();
        assert_eq!(read(&name), line.repeat(10));
    }
}

#[test]
fn plain_values_keep_their_bytes() {
    let dev = DevProcess::start().with_orders(&[]);
    let codes: Vec<_> = each_encoding(&dev, "tea\n")
        .map(|_| {
            let appended = sh(&dev, "pyramid stream append orders --file input");
            let advice = ["`dos2unix`", "UTF-16 with `iconv`"];
            let is_explained = advice.iter().any(|it| appended.stderr.contains(it));
            assert!(is_explained, "{appended:?}");
            appended.code.unwrap()
        })
        .collect();
    assert_eq!(codes, [0, 0, 1, 1, 0]);
    let records = dev.run(["stream", "read", "orders"]).ok();
    assert_eq!(records, "tea\r\n\u{feff}tea\n\u{feff}tea\r\n");
}

#[test]
fn cursors_are_decoded() {
    let dev = DevProcess::start().with_orders(&[]);
    for _ in each_encoding(&dev, "{\"name\":\"day\",\"value\":\"7\"}\n") {
        sh(&dev, "pyramid stream cursor set orders --file input").ok();
        assert_eq!(cursors(&dev, "orders"), ["day=7"]);
        sh(&dev, "pyramid stream cursor rm orders day --yes").ok();
    }
}

#[test]
fn keys_and_positions_of_an_erasure_are_decoded() {
    let dev = DevProcess::start().with_orders(&[]);
    let erase = |flag: &str| {
        let script =
            format!("pyramid stream erase orders --reason test --yes --output json {flag}");
        let erased = sh(&dev, &script);
        assert_eq!(erased.code, Some(0), "{erased:?}");
        let result: serde_json::Value = serde_json::from_str(&erased.stdout).unwrap();
        result["matching_records"].clone()
    };
    for _ in each_encoding(&dev, "zoë\nann\n") {
        let append = "pyramid stream append orders tea --key";
        sh(&dev, &format!("{append} zoë; {append} ann")).ok();
        assert_eq!(erase("--file input"), 2);
    }
    for number in 0..encodings("").len() {
        let script = "pyramid stream append orders tea > /dev/null; \
                      pyramid stream tail orders --last 1 --output json";
        let found = &encodings(&sh(&dev, script).ok())[number];
        fs::write(dev.dir.path().join("input"), found).unwrap();
        assert_eq!(erase("--positions - < input"), 1);
    }
}

#[test]
fn key_files_are_decoded() {
    let dev = DevProcess::start().with_orders(&["tea"]);
    let [chunk, _] = ship(&dev);
    let kek_file = dev.data_dir().join("kek");
    for _ in each_encoding(&dev, &fs::read_to_string(&kek_file).unwrap()) {
        let script = format!("pyramid chunk inspect {chunk} --print-records --kek-file input");
        assert_eq!(sh(&dev, &script).ok(), "tea\n");
        let copied = sh(
            &dev,
            "rm -f new; pyramid keys create new --kek-file input >&2; cat new",
        );
        assert!(copied.stdout.starts_with("# Pyramid key"), "{copied:?}");
    }
    // The Writer gets the new key as UTF-8.
    let new = sh(&dev, "cat new").ok();
    let [_, _, utf16, ..] = encodings(&new.replace('\r', ""));
    let installed = dev.run_with_input(["keys", "install", "-"], &utf16);
    assert_eq!(installed.code, Some(0), "{installed:?}");
    let stored = fs::read_to_string(kek_file).unwrap();
    assert!(stored.lines().eq(new.lines()));
}

#[test]
fn writer_and_clients_decode_their_keys_and_certificates() {
    let mut dev = DevProcess::start().with_orders(&["tea"]);
    let kek_file = dev.data_dir().join("kek");
    let copy = dev.dir.path().join("user");
    fs::create_dir(&copy).unwrap();
    let keys = encodings(&fs::read_to_string(&kek_file).unwrap());
    for (number, key) in keys.into_iter().enumerate() {
        dev.signal(Signal::SIGINT);
        fs::write(&kek_file, key).unwrap();
        dev.restart();
        for name in ["tls.key", "tls.crt", "ca.crt"] {
            let text = fs::read_to_string(dev.data_dir().join("tls/user").join(name)).unwrap();
            fs::write(copy.join(name), &encodings(&text)[number]).unwrap();
        }
        let read = sh(&dev, "pyramid stream read orders --tls user");
        assert_eq!(read.ok(), "tea\n", "{number}");
    }
}

#[test]
fn kubeconfigs_are_decoded() {
    let dev = DevProcess::start();
    for _ in each_encoding(&dev, "current-context: zoë\nkind: Config\n") {
        for file in ["input", "/dev/stdin"] {
            let list = format!("pyramid stream ls --kubeconfig {file}");
            let script = format!("unset PYRAMID_DATA_DIR; cat input | {list}");
            assert_refused(&dev, &script, 1, "context: zoë; pass --context");
        }
    }
}

#[test]
fn manifests_are_decoded() {
    let directory = tempfile::tempdir().unwrap();
    for number in 0..encodings("").len() {
        let manifest = format!(
            "apiVersion: pyramid.dev/v1\nkind: Stream\nmetadata:\n  name: s{number}\nspec: {{}}\n"
        );
        let path = directory.path().join(format!("{number}.yaml"));
        fs::write(path, &encodings(&manifest)[number]).unwrap();
    }
    let dev = DevProcess::start_with(&["-f", directory.path().to_str().unwrap()]);
    let streams = dev.run(["stream", "ls", "--output", "json"]).json();
    let names: Vec<_> = streams
        .iter()
        .map(|it| it["name"].as_str().unwrap())
        .collect();
    assert_eq!(names, ["s0", "s1", "s2", "s3", "s4"]);
}

#[test]
#[cfg(target_os = "linux")]
fn endless_input_is_refused_within_little_memory() {
    let dev = DevProcess::start().with_orders(&["tea"]);
    let [chunk, _] = ship(&dev);
    let link =
        "mkdir endless; for f in tls.key tls.crt ca.crt; do ln -s /dev/zero endless/$f; done";
    sh(&dev, link).ok();
    let one_line = "tr '\\0' x < /dev/zero";
    let long_lines = format!("yes {}", "k".repeat(1000));
    let cursor = format!(
        r#"{{"export":"cursor","name":"a","value":"{}"}}"#,
        "7".repeat(100_000)
    );
    let endless_export = format!(r#"(echo '{{"export":"start","stream":"a"}}'; yes '{cursor}')"#);
    let endless_chunk = format!("cat {chunk} /dev/zero");
    let erase = "stream erase orders --reason test --yes";
    let text_limit = "limit of 67108864 bytes";
    let key_limit = "limit of 65536 bytes";
    let cases: [(&str, &str, &str); 19] = [
        (one_line, "stream append orders", "too long"),
        (one_line, "stream append orders --format jsonl", "too long"),
        (
            &endless_export,
            "stream append orders --import --producer a",
            text_limit,
        ),
        (one_line, "test-app 1 --file -", "too long"),
        (&long_lines, &format!("{erase} --file -"), text_limit),
        (
            "yes a | head -n 1000001",
            &format!("{erase} --file -"),
            "limit of 1000000 lines",
        ),
        (
            one_line,
            &format!("{erase} --positions -"),
            "limit of 8388608 bytes",
        ),
        (
            "yes ''",
            &format!("{erase} --positions -"),
            "limit of 1000000 lines",
        ),
        (&long_lines, "stream cursor set orders --file -", text_limit),
        (&long_lines, "dev --data-dir other -f -", text_limit),
        (&long_lines, "stream ls --kubeconfig /dev/stdin", text_limit),
        (one_line, "chunk inspect -", "is not a chunk"),
        (
            &endless_chunk,
            "chunk inspect -",
            "limit of 285212672 bytes",
        ),
        (
            one_line,
            &format!("chunk inspect {chunk} --kek-file data/kek --key-object -"),
            "limit of 131072 bytes",
        ),
        (one_line, "verify --kek-file -", key_limit),
        (one_line, "keys create new --kek-file /dev/stdin", key_limit),
        (one_line, "keys install -", key_limit),
        (
            one_line,
            "stream ls --tls endless",
            "limit of 1048576 bytes",
        ),
        (
            one_line,
            "dev --data-dir other --object-store s3://orders --store-endpoint https://127.0.0.1:1 \
             --store-ca /dev/stdin --listen 127.0.0.1:0 --admin-listen 127.0.0.1:0",
            "limit of 4194304 bytes",
        ),
    ];
    for (input, arguments, expected) in cases {
        // A cluster cannot be combined with a data directory.
        let unset = if arguments.contains("--kubeconfig") {
            "unset PYRAMID_DATA_DIR;"
        } else {
            ""
        };
        let script = format!("ulimit -d 786432; {unset} {input} | pyramid {arguments}");
        let is_setting = arguments.contains("--store-ca");
        let error = sh(&dev, &script).expect_failure(if is_setting { 78 } else { 1 });
        assert!(error.contains(expected), "{arguments}: {error}");
    }
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "tea\n");
}

/// Returns the files that `git add .` would take.
fn unignored(dev: &DevProcess) -> Vec<String> {
    let listed = sh(dev, "git ls-files --others --exclude-standard").ok();
    listed.lines().map(str::to_owned).collect()
}

/// Starts another `pyramid dev` in the directory of `dev`, and waits until it is ready.
fn start_other(dev: &DevProcess, flags: &str) -> ChildGuard {
    let ports = "--listen 127.0.0.1:0 --admin-listen 127.0.0.1:0 --local-listen 127.0.0.1:0";
    let mut command = shell(&format!("exec pyramid dev {ports} {flags}"), dev.dir.path());
    let mut other = ChildGuard(command.stdout(Stdio::piped()).spawn().unwrap());
    let lines = OutputLines::new(other.0.stdout.take().unwrap());
    assert_eq!(lines.next(), "Pyramid is ready.");
    other
}

#[test]
fn new_directories_ignore_themselves_in_git() {
    let dev = DevProcess::start().with_orders(&["tea"]);
    ship(&dev);
    let script = "git init -q 2> /dev/null && touch mine && pyramid certificate init --ca-dir a/pki && \
                  pyramid certificate issue --ca-dir a/pki --identity app --out-dir a/tls && touch a/mine";
    sh(&dev, script).ok();
    let _other = start_other(&dev, "--data-dir other --object-store file:store");
    assert_eq!(unignored(&dev), ["a/mine", "mine"]);
}

#[test]
fn existing_directories_ignore_only_the_files_of_pyramid() {
    let mut dev = DevProcess::start().with_orders(&["tea"]);
    ship(&dev);
    dev.signal(Signal::SIGTERM);
    let issue = "pyramid certificate issue --ca-dir data --identity app --out-dir tls";
    let script = format!(
        "git init -q 2> /dev/null && {issue} && rm data/.gitignore && printf '*.tmp' > tls/.gitignore && \
         mkdir .pyramid store && touch data/mine tls/mine tls/a.tmp store/mine && {issue} && {issue}"
    );
    sh(&dev, &script).ok();
    dev.restart();
    let _other = start_other(&dev, "--object-store file:store --store-prefix eu/1");
    let expected =
        ["data", "store", "tls"].map(|it| [format!("{it}/.gitignore"), format!("{it}/mine")]);
    assert_eq!(unignored(&dev), expected.concat());
    assert_eq!(sh(&dev, "grep -c tls.key tls/.gitignore").ok(), "1\n");
}

#[test]
fn new_key_file_is_excluded_from_git() {
    let dev = DevProcess::start();
    let script = "git init -q 2> /dev/null && mkdir 'a b' && touch kek1 'a b/kek1' 'a b/mine'";
    sh(&dev, script).ok();
    let created = sh(&dev, "pyramid keys create 'a b/kek[1]'");
    assert!(created.stderr.contains(".git/info/exclude"), "{created:?}");
    // An ignored file needs no notice, and an existing one is not hidden.
    sh(&dev, "pyramid keys create data/new").ok();
    assert_refused(&dev, "pyramid keys create 'a b/mine'", 1, "exists");
    assert_eq!(unignored(&dev), ["a b/kek1", "a b/mine", "kek1"]);
}
