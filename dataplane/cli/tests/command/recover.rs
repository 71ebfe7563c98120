//! `pyramid recover`: a `pyramid dev` whose log is lost comes back from its objects.

use std::path::Path;
use std::process::Command;

use nix::sys::signal::Signal;

use crate::harness::{Dev, Ended, command, run, text};

/// The commands of this page are run word for word.
const PAGE: &str = include_str!("../../../../docs/disaster-recovery.md");

/// A stream with a record that was shipped and one that was not; the Writer has stopped.
fn stopped() -> Dev {
    let mut dev = Dev::start();
    dev.run(["stream", "create", "orders"]).ok();
    dev.run(["stream", "append", "orders", "tea"]).ok();
    dev.run(["stream", "seal", "orders", "--wait"]).ok();
    dev.run(["stream", "append", "orders", "late"]).ok();
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    dev
}

/// Removes the log, as the loss of a volume does that has nothing else.
fn lose_log(data_dir: &Path) {
    std::fs::remove_file(data_dir.join("identity")).unwrap();
    for folder in ["wal", "checkpoint"] {
        std::fs::remove_dir_all(data_dir.join(folder)).unwrap();
    }
}

#[test]
fn a_lost_log_is_built_again_from_the_objects() {
    let mut dev = stopped();
    let error = dev.run(["recover"]).failed(1);
    assert!(error.contains("the data directory already belongs to node 1"), "{error}");
    lose_log(&dev.data_dir());
    let error = run(&mut dev.dev()).failed(1);
    assert!(
        error.contains("bring back what was shipped with `pyramid recover --data-dir"),
        "{error}"
    );

    let planned = dev.run(["recover", "--dry-run", "--output", "json"]).json().remove(0);
    assert_eq!(planned["recovered"], false);
    let mut recovered = dev.run(["recover", "--output", "json"]).json().remove(0);
    for (name, expected) in [("recovered", true), ("complete", true)] {
        assert_eq!(recovered[name], expected, "{recovered}");
    }
    let next = recovered["next"].take();
    assert!(next.as_str().unwrap().starts_with("pyramid dev --data-dir "), "{next}");
    assert_eq!(recovered["streams"], planned["streams"]);
    let stream = &recovered["streams"][0];
    assert_eq!((&stream["name"], &stream["next_offset"]), (&"orders".into(), &1.into()));
    let error = dev.run(["recover"]).failed(1);
    assert!(error.contains("the data directory already belongs to node"), "{error}");

    dev.restart();
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "tea\n");
    dev.run(["stream", "append", "orders", "coffee"]).ok();
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "tea\ncoffee\n");
}

#[test]
fn another_directory_begins_with_a_copy_of_the_objects_and_the_key() {
    let dev = stopped();
    let mut other = Dev::start();
    assert_eq!(other.signal(Signal::SIGTERM), Some(0));
    std::fs::remove_dir_all(other.data_dir()).unwrap();
    let objects = format!("file:{}", text(&dev.data_dir().join("objects")));
    let key = dev.data_dir().join("kek");
    let wrong = other.folder.path().join("wrong");
    std::fs::write(&wrong, format!("dev-1 = {}\n", "7".repeat(64))).unwrap();
    let recover = |key: &Path| {
        let mut recover = other.command(["recover", "--object-store", &objects, "--kek"]);
        run(recover.arg(key))
    };
    let error = recover(&wrong).failed(1);
    assert!(error.contains("open the objects with this key file"), "{error}");
    assert!(!other.data_dir().join("kek").exists());
    let said = recover(&key);
    assert_eq!(said.code, Some(0), "{said:?}");
    assert!(said.stdout.contains("Start the Writer: pyramid dev --data-dir "), "{said:?}");

    // It remembers where its objects are, and its own user may read the streams.
    let error = run(&mut other.dev()).failed(1);
    assert!(error.contains("give --object-store as before"), "{error}");
    let mut other = other.with_flags(&["--object-store", &objects]);
    other.restart();
    assert_eq!(other.run(["stream", "read", "orders"]).ok(), "tea\n");
}

/// The commands between a heading and the next one, block by block.
fn blocks(heading: &str) -> Vec<String> {
    let section = PAGE.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    let blocks = section.split("```sh\n").skip(1);
    blocks.map(|block| block.split("```").next().unwrap().to_owned()).collect()
}

/// Runs commands as a person does who has this folder open.
fn shell(folder: &Path, commands: &str) -> Ended {
    let pyramid = command();
    let programs = Path::new(pyramid.get_program()).parent().unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-e", "-c", &format!("PATH={}:$PATH\n{commands}", text(programs))]);
    for (name, _) in pyramid.get_envs() {
        shell.env_remove(name);
    }
    run(shell.current_dir(folder).env("HOME", folder))
}

#[test]
fn the_commands_of_the_page_do_what_it_says() {
    let mut dev = Dev::start();
    let folder = dev.folder.path().to_owned();
    std::os::unix::fs::symlink("data", folder.join(".pyramid")).unwrap();
    let blocks = blocks("Recover a Writer");
    let [before, recover, after] = &blocks[..] else { panic!("three blocks") };
    shell(&folder, before).ok();
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    let said = shell(&folder, recover).ok();
    assert!(said.contains("would recover 1 stream of"), "{said}");
    assert!(said.ends_with("Start the Writer: pyramid dev\n"), "{said}");
    dev.restart();
    assert_eq!(shell(&folder, after).ok(), "tea\ncoffee\n");
}
