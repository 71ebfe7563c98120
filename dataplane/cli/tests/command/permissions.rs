//! Tests of granting, revoking and enforcing stream permissions.

use std::process::Stdio;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::harness::{ChildGuard, DevProcess, OutputLines, path_str, run};

/// Returns the permission lists of a stream, with each identity shortened to its last segment.
fn permissions(dev: &DevProcess, stream: &str) -> Value {
    let output = dev
        .run(["stream", "permissions", stream, "--output", "json"])
        .json()
        .remove(0);
    let short = |list: &Value| {
        let names = list.as_array().unwrap().iter().map(|identity| {
            identity
                .as_str()
                .unwrap()
                .rsplit_once('/')
                .unwrap()
                .1
                .to_owned()
        });
        json!(names.collect::<Vec<_>>())
    };
    json!([
        short(&output["appenders"]),
        short(&output["readers"]),
        short(&output["managers"])
    ])
}

const NO_PERMISSIONS: [[&str; 0]; 3] = [[], [], []];

#[test]
fn creator_and_pusher_get_default_permissions() {
    let dev = DevProcess::start();
    dev.run(["stream", "create", "own"]).ok();
    assert_eq!(
        permissions(&dev, "own"),
        json!([["user", "pusher"], ["user", "pusher"], ["user"]])
    );
    let others = [
        "stream",
        "create",
        "others",
        "--no-default-permissions",
        "--append",
        "a",
    ];
    run(dev.command(others).args(["--read", "a", "--read", "b"])).ok();
    let empty: [&str; 0] = [];
    assert_eq!(
        permissions(&dev, "others"),
        json!([["a"], ["a", "b"], empty])
    );
    // An existing stream is left unchanged.
    dev.run(["stream", "create", "others", "--if-not-exists"])
        .ok();
    assert_eq!(
        permissions(&dev, "others"),
        json!([["a"], ["a", "b"], empty])
    );
}

#[test]
fn permissions_are_granted_and_revoked() {
    let dev = DevProcess::start();
    dev.run([
        "stream",
        "create",
        "orders",
        "--no-default-permissions",
        "--chunk-bytes",
        "4096",
    ])
    .ok();
    let output = dev.run(["stream", "permissions", "orders"]).ok();
    assert_eq!(
        output,
        "stream orders\n  append  <none>\n  read    <none>\n  manage  <none>\n  erase   <none>\n"
    );
    let spiffe_id = "spiffe://td/ns/shop/sa/web";
    let output = dev
        .run([
            "stream", "grant", "orders", "--append", spiffe_id, "--manage", "a",
        ])
        .ok();
    assert!(
        output.contains(&format!("\n  append  {spiffe_id}\n  read    <none>\n")),
        "{output}"
    );
    dev.run([
        "stream", "grant", "orders", "--append", "b", "--append", spiffe_id,
    ])
    .ok();
    assert_eq!(
        permissions(&dev, "orders"),
        json!([["web", "b"], [], ["a"]])
    );
    dev.run([
        "stream", "revoke", "orders", "--append", spiffe_id, "--manage", "a",
    ])
    .ok();
    assert_eq!(permissions(&dev, "orders"), json!([["b"], [], []]));
    // The settings are unchanged.
    let created = dev
        .run([
            "stream",
            "create",
            "orders",
            "--if-not-exists",
            "--output",
            "json",
        ])
        .json();
    dev.run(["stream", "grant", "orders", "--read", "user"])
        .ok();
    let info = dev
        .run(["stream", "info", "orders", "--output", "json"])
        .json();
    assert_eq!(
        created,
        [json!({"name": "orders", "stream_id": info[0]["stream_id"]})]
    );
    assert_eq!(info[0]["settings"]["chunk_bytes"], json!(4096));

    let error = dev.run(["stream", "grant", "orders"]).expect_failure(1);
    assert!(
        error.contains("--append, --read, --manage or --erase"),
        "{error}"
    );
    let error = dev
        .run(["stream", "grant", "orders", "--read", "https://a"])
        .expect_failure(1);
    assert!(
        error.contains("an identity must have the form spiffe://"),
        "{error}"
    );
    let error = dev
        .run(["stream", "grant", "missing", "--read", "a"])
        .expect_failure(1);
    assert!(error.contains("stream missing not found"), "{error}");
}

#[test]
fn concurrent_grants_are_all_applied() {
    let dev = DevProcess::start();
    dev.run(["stream", "create", "orders", "--no-default-permissions"])
        .ok();
    let names: Vec<String> = (0..6).map(|n| format!("reader-{n}")).collect();
    let mut children: Vec<_> = names
        .iter()
        .map(|name| {
            let mut grant = dev.command(["stream", "grant", "orders", "--read", name]);
            grant.stdout(Stdio::null()).spawn().unwrap()
        })
        .collect();
    for child in &mut children {
        assert!(child.wait().unwrap().success());
    }
    let mut readers: Vec<String> =
        serde_json::from_value(permissions(&dev, "orders")[1].clone()).unwrap();
    readers.sort();
    assert_eq!(readers, names);
}

#[test]
fn pending_grants_are_applied_once() {
    let mut dev = DevProcess::start();
    dev.run(["stream", "create", "orders", "--no-default-permissions"])
        .ok();
    dev.run([
        "stream",
        "create",
        "clicks",
        "--no-default-permissions",
        "--read",
        "a",
    ])
    .ok();
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    dev.restart();
    assert_eq!(permissions(&dev, "orders"), json!(NO_PERMISSIONS));
    // A directory that has lost its trust domain gets new identities.
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    std::fs::remove_file(dev.data_dir().join("trust-domain")).unwrap();
    std::fs::remove_dir_all(dev.data_dir().join("tls")).unwrap();
    dev.restart();
    assert_eq!(
        permissions(&dev, "orders"),
        json!([["user", "pusher"], ["user", "pusher"], ["user"]])
    );
    let with_others = json!([["user", "pusher"], ["a", "user", "pusher"], ["user"]]);
    assert_eq!(permissions(&dev, "clicks"), with_others);
    let all = ["--append", "user", "--append", "pusher", "--manage", "user"];
    run(dev
        .command([
            "stream", "revoke", "orders", "--read", "user", "--read", "pusher",
        ])
        .args(all))
    .ok();
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    dev.restart();
    assert_eq!(permissions(&dev, "orders"), json!(NO_PERMISSIONS));
}

/// Returns a stream `orders` with the record `tea`, and the TLS directory of the identity
/// `reports`.
fn dev_with_reports() -> (DevProcess, String) {
    let dev = DevProcess::start().with_orders(&["tea"]);
    let reports = path_str(&dev.dir.path().join("reports")).to_owned();
    let issue = [
        "certificate",
        "issue",
        "--identity",
        "reports",
        "--out-dir",
        &reports,
    ];
    run(dev.command(issue).arg("--ca-dir").arg(dev.data_dir())).ok();
    (dev, reports)
}

#[test]
fn denied_stream_looks_like_a_missing_one() {
    let (dev, reports) = dev_with_reports();
    for arguments in [&["read"][..], &["append", "tea"], &["info"], &["trim", "1"]] {
        let error_for = |stream: &str| {
            let (name, rest) = arguments.split_first().unwrap();
            let mut command = dev.command(["stream", name, stream]);
            run(command.args(rest).args(["--tls", &reports])).expect_failure(1)
        };
        let denied = error_for("orders");
        let missing = error_for("missing");
        assert!(
            denied.starts_with("error: stream \"orders\" does not exist, or spiffe://dev-"),
            "{denied}"
        );
        assert_eq!(
            denied.replace("orders", "missing"),
            missing,
            "{arguments:?}"
        );
    }
    let listed = dev
        .run(["stream", "ls", "--tls", &reports, "--output", "json"])
        .ok();
    assert_eq!(listed, "");
}

#[test]
fn grant_applies_immediately_to_one_permission() {
    let (dev, reports) = dev_with_reports();
    dev.run(["stream", "grant", "orders", "--read", "reports"])
        .ok();
    assert_eq!(
        dev.run(["stream", "read", "orders", "--tls", &reports])
            .ok(),
        "tea\n"
    );
    let append = ["stream", "append", "orders", "coffee", "--tls", &reports];
    let error = dev.run(append).expect_failure(1);
    let (identity, _) = error.split_once(" lacks the append permission").unwrap();
    let (_, identity) = identity.rsplit_once(' ').unwrap();
    let grant = dev.offer(&format!("stream grant orders --append {identity}"));
    assert!(error.contains(&grant), "{error}");
    let mut erase = dev.command(["stream", "erase", "orders", "--offset=0", "--yes"]);
    let error = run(erase.args(["--reason=test", "--tls", &reports])).expect_failure(1);
    let grant = dev.offer(&format!("stream grant orders --erase {identity}"));
    assert!(error.contains(&grant), "{error}");
    dev.run(["stream", "grant", "orders", "--append", "reports"])
        .ok();
    dev.run(append).ok();
    dev.run(["stream", "revoke", "orders", "--append", "reports"])
        .ok();
    dev.run(append).expect_failure(1);
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "tea\ncoffee\n");
}

#[test]
fn revoke_terminates_a_following_read() {
    let (dev, reports) = dev_with_reports();
    dev.run(["stream", "grant", "orders", "--read", "reports"])
        .ok();
    let mut tail = dev.command(["stream", "tail", "orders", "-f", "--tls", &reports]);
    let mut tail = ChildGuard(
        tail.stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap(),
    );
    let lines = OutputLines::new(tail.0.stdout.take().unwrap());
    assert_eq!(lines.next(), "tea");
    dev.run(["stream", "revoke", "orders", "--read", "reports"])
        .ok();
    assert_eq!(tail.0.wait().unwrap().code(), Some(1));
}

#[test]
fn admin_service_requires_the_operator_identity() {
    let (dev, reports) = dev_with_reports();
    for arguments in [
        &["create", "clicks"][..],
        &["rm", "orders", "--yes"],
        &["permissions", "orders"],
    ] {
        let mut command = dev.command(["stream"]);
        let error = run(command.args(arguments).args(["--tls", &reports])).expect_failure(1);
        assert!(
            error.contains("pass --tls with an operator certificate"),
            "{error}"
        );
    }
    dev.run(["stream", "permissions", "orders"]).ok();
}

#[test]
fn subscription_grants_no_read_and_names_the_grant() {
    let dev = DevProcess::start().with_orders(&["tea"]);
    let before = permissions(&dev, "orders");
    let apply = ["sub", "apply", "s", "--stream=orders", "--attach=reports"];
    let warned = dev.run(apply);
    assert_eq!(warned.code, Some(0), "{warned:?}");
    assert_eq!(permissions(&dev, "orders"), before);
    let (_, advice) = warned.stderr.split_once("allow it with `pyramid ").unwrap();
    let (grant, _) = advice.split_once('`').unwrap();
    run(&mut dev.command(grant.split(' '))).ok();
    dev.run(apply).ok();
}

#[test]
fn revocation_fails_while_a_wildcard_covers_the_identity() {
    let dev = DevProcess::start().with_orders(&["tea"]);
    let change = |verb: &str, account: &str| {
        let flag = format!("--read=spiffe://td/ns/shop/sa/{account}");
        dev.run(["stream", verb, "orders", &flag])
    };
    change("grant", "*").ok();
    change("grant", "web").ok();
    let refused = change("revoke", "web");
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(refused.stderr.contains("can still read"), "{refused:?}");
    change("revoke", "*").ok();
    let repeated = change("revoke", "web");
    assert_eq!(repeated.code, Some(0), "{repeated:?}");
    let warning = "sa/web had no read permission to revoke";
    assert!(repeated.stderr.contains(warning), "{repeated:?}");
}
