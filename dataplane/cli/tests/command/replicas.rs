//! Tests of `pyramid dev --replicas 3` and `pyramid replica`.

use std::io::Write;
use std::process::Stdio;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::harness::{ChildGuard, DevProcess, OutputLines, run, wait_until};

fn start() -> DevProcess {
    DevProcess::start_with(&["--replicas", "3", "--segment-bytes", "16777216"])
}

/// Waits until `count` replicas have the whole log, and returns them with the leader first.
pub(crate) fn wait_until_caught_up(dev: &DevProcess, count: usize) -> Vec<Value> {
    wait_until("the replicas to catch up", || {
        let listed = dev.run(["replica", "list", "--output", "json"]);
        let mut replicas = Some(listed).filter(|listed| listed.code == Some(0))?.json();
        replicas
            .retain(|it| it["lag_entries"] == 0 && it["pid"].is_u64() && it["role"] != "unknown");
        replicas.sort_by_key(|replica| replica["role"] != "leader");
        (replicas.len() == count && replicas[0]["role"] == "leader").then_some(replicas)
    })
}

fn admin_address(dev: &DevProcess, replica: &Value) -> String {
    let mut started = dev.startup_info["replicas"].as_array().unwrap().iter();
    let found = started
        .find(|it| it["writer"] == replica["address"])
        .unwrap();
    found["admin"].as_str().unwrap().to_owned()
}

fn pid(replica: &Value) -> Pid {
    Pid::from_raw(replica["pid"].as_i64().unwrap().try_into().unwrap())
}

/// Returns whether the process is gone or a zombie. Not every init process reaps orphans.
fn has_exited(replica: &Value) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid(replica)));
    !stat.is_ok_and(|stat| !stat.contains(") Z "))
}

#[test]
fn commands_continue_after_the_leader_is_killed() {
    let dev = start().with_orders(&[]);
    let spawn = |arguments: &[&str]| {
        let mut command = dev.command(arguments);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map(ChildGuard)
            .unwrap()
    };
    let mut tail = spawn(&["stream", "tail", "orders", "-f"]);
    let lines = OutputLines::new(tail.0.stdout.take().unwrap());
    let mut append = spawn(&["stream", "append", "orders", "--producer", "shop"]);
    let mut input = append.0.stdin.take().unwrap();
    writeln!(input, "tea").unwrap();
    assert_eq!(lines.next(), "tea");

    let leader = wait_until_caught_up(&dev, 3).remove(0);
    kill(pid(&leader), Signal::SIGKILL).unwrap();
    writeln!(input, "coffee").unwrap();
    assert_eq!(
        dev.run(["stream", "create", "refunds"]).ok(),
        "created stream refunds\n"
    );
    assert_eq!(lines.next(), "coffee");
    drop(input);
    assert!(append.0.wait().unwrap().success());
    assert_eq!(
        dev.run(["stream", "read", "orders"]).stdout,
        "tea\ncoffee\n"
    );

    // The killed replica is restarted, catches up, and can lead again.
    wait_until_caught_up(&dev, 3);
    let first = &dev.startup_info["replicas"][0];
    let admin = first["admin"].as_str().unwrap();
    let listed = dev
        .run(["replica", "list", "--admin", admin, "--output", "json"])
        .json();
    assert_eq!(
        listed[0]["address"], first["writer"],
        "a replica reports its own address"
    );
    // On a busy machine, a missed heartbeat can cause an election during or after the transfer.
    let restarted = wait_until("the restarted replica to lead", || {
        let transfer = dev.run(["replica", "transfer", "--to", &leader["id"].to_string()]);
        let current = wait_until_caught_up(&dev, 3).remove(0);
        (transfer.code == Some(0) && current["id"] == leader["id"]).then_some(current)
    });
    assert_eq!(restarted["address"], leader["address"]);
    assert_ne!(pid(&restarted), pid(&leader));
    dev.run(["stream", "seal", "orders", "--wait"]).ok();
    for command in [
        ["sub", "status"],
        ["keys", "status"],
        ["verify", "--output=json"],
    ] {
        dev.run(command).ok();
    }
}

#[test]
fn rotation_completes_only_after_all_streams() {
    let dev = start().with_orders(&["tea"]);
    let admin = admin_address(&dev, &wait_until_caught_up(&dev, 3)[1]);
    let new_file = dev.data_dir().join("kek.new").display().to_string();
    dev.run(["keys", "create", &new_file]).ok();
    let installed = dev.run(["keys", "install", &new_file, "--admin", &admin]);
    assert_eq!(installed.code, Some(0), "{installed:?}");
    // A follower never reports a key as unused, so the command must find the leader.
    let ended = dev.run(["keys", "end-window", "--yes", "--admin", &admin]);
    assert_eq!(ended.code, Some(0), "{ended:?}");
    let keys = dev.run(["keys", "status", "--output", "json"]).json();
    assert_eq!(
        keys.iter()
            .map(|key| &key["stream_count"])
            .collect::<Vec<_>>(),
        [0, 1]
    );
}

#[test]
fn one_admin_address_is_enough_to_remove_its_replica() {
    let dev = start();
    let leader = wait_until_caught_up(&dev, 3).remove(0);
    let admin = admin_address(&dev, &leader);
    let listed = dev
        .run(["replica", "list", "--admin", &admin, "--output", "json"])
        .json();
    assert_eq!(
        listed.iter().filter(|it| it["role"] != "unknown").count(),
        3,
        "{listed:?}"
    );

    let removed = dev.run([
        "replica",
        "remove",
        &leader["id"].to_string(),
        "--admin",
        &admin,
    ]);
    assert_eq!(removed.code, Some(0), "{removed:?}");
    let created = dev.run(["stream", "create", "refunds", "--admin", &admin]);
    assert_eq!(created.ok(), "created stream refunds\n");
}

#[test]
fn replicas_stop_with_their_parent_and_restart() {
    let mut dev = start()
        .with_orders(&["tea"])
        .with_flags(&["--segment-bytes", "16777216"]);
    let writer = dev.startup_info["writer"].clone();
    for (signal, code) in [(Signal::SIGKILL, None), (Signal::SIGTERM, Some(0))] {
        let replicas = wait_until_caught_up(&dev, 3);
        assert_eq!(dev.signal(signal), code);
        if code.is_some() {
            assert!(replicas.iter().all(has_exited), "{replicas:?}");
        }
        wait_until("the replicas to exit", || {
            replicas.iter().all(has_exited).then_some(())
        });
        let error = run(dev.dev().args(["--replicas", "1"])).expect_failure(1);
        assert!(error.contains("was created with --replicas 3"), "{error}");
        dev.restart();
        assert_eq!(dev.startup_info["writer"], writer);
        assert_eq!(dev.run(["stream", "read", "orders"]).stdout, "tea\n");
    }
}

#[test]
fn damaged_replicas_are_not_restarted() {
    let mut dev = start().with_orders(&["tea"]);
    let data_dir = dev.data_dir();
    let damage = |id: u8| std::fs::write(data_dir.join(format!("replica-{id}/identity")), "?");
    wait_until_caught_up(&dev, 3);
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    damage(1).unwrap();
    dev.restart();
    assert_eq!(dev.run(["stream", "read", "orders"]).stdout, "tea\n");
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    damage(2).unwrap();
    let error = run(&mut dev.dev()).expect_failure(1);
    assert!(
        error.ends_with("2 of 3 replicas have failed, so there is no majority\n"),
        "{error}"
    );
    assert!(
        error.contains("replica 2 has damaged data and stays stopped"),
        "{error}"
    );
    assert!(
        !error.contains("restarting") && !error.contains("fix the cause"),
        "{error}"
    );
}
