//! Runs the commands of the guide for replicas without Kubernetes verbatim, as one script, and
//! makes mistakes with them.

use std::fs::{self, File};
use std::process::Stdio;
use std::time::Duration;

use pyramid_e2e::network;
use pyramid_e2e::process::{TestDir, program};
use tokio::process::Command;
use tokio::time::timeout;

const GUIDE: &str = include_str!("../../../docs/guides/run-without-kubernetes.md");

const SCRIPT_TIMEOUT: Duration = Duration::from_secs(300);

/// Keeps the files in memory, because the script does not retry if a slow disk costs an election.
const PRELUDE: &str = "mount -t tmpfs none $PWD && cd $PWD\ntrap 'tail -n 30 *.log >&2' ERR\n";

/// Continues after the first three blocks of the guide, which leave three replicas and a stream.
const MISTAKES: &str = r#"
fails() { local text=$1; shift; if "$@" 2>error; then false; fi; cat error >&2; grep -q "$text" error; }

fails 'Connection refused (os error 111)$' pyramid replica set-address 3 127.0.0.3:1
[ $(grep -o 'Connection refused' error | wc -l) = 1 ]
start 4; start 5
fails 'no Writer service' pyramid replica set-address 3 127.0.0.3:7402 --raft 127.0.0.3:7401
fails 'another replica' pyramid replica set-address 3 127.0.0.4:7400 --raft 127.0.0.3:7401
fails 'another replica' pyramid replica add 127.0.0.1:7400 --raft 127.0.0.4:7401 --new-admin 127.0.0.4:7402

# With a wrong Raft address, the command waits between assigning the id and adding the learner.
interrupt_add() {
    : >progress
    pyramid replica add 127.0.0.$1:7400 --raft 127.0.0.$1:1 2>progress &
    until grep -q 'created the log' progress; do sleep 0.1; done
    kill -9 $!
}
interrupt_add 4
interrupt_add 5
pyramid replica add 127.0.0.5:7400
fails 'with a new data directory' pyramid replica add 127.0.0.4:7400
PYRAMID_WRITER+=,127.0.0.5:7400 PYRAMID_ADMIN+=,127.0.0.5:7402
pyramid replica list --admin 127.0.0.4:7402,$PYRAMID_ADMIN >list
grep '^127.0.0.4:7402 did not finish joining' list
grep -E '^4 +127.0.0.5:7400 +(follower|leader)' list

# Two of four voters survive, and replica 2 has the longer log.
stop 3
pyramid stream append orders coffee
stop 2; stop 5; stop 1; start 2; start 3
until pyramid replica list | grep 'pyramid replica continue-from'; do sleep 0.1; done
pyramid replica continue-from | grep 'replica 2 is the most advanced'
fails 'replica 2 has a longer log' pyramid replica continue-from 3
fails 'has no leader' pyramid stream read orders >history
[ ! -s history ]
"#;

/// Returns the shell blocks of a page.
pub(crate) fn blocks(page: &str) -> impl Iterator<Item = &str> {
    page.split("```sh\n")
        .skip(1)
        .filter_map(|rest| rest.split("```").next())
}

/// Runs a script, which must succeed, and returns its standard output.
pub(crate) async fn run_script(script: &str) -> String {
    let programs = program("pyramid").unwrap().with_file_name("");
    let script = format!("PATH={}:$PATH\n{PRELUDE}{script}", programs.display());
    let dir = TestDir::new().unwrap();
    // The processes of the script end with its namespace.
    let mut shell = Command::new("unshare");
    shell.args([
        "--pid",
        "--kill-child",
        "--mount-proc",
        "bash",
        "-euxc",
        &script,
    ]);
    shell
        .current_dir(dir.join(""))
        .env("PYRAMID_SEGMENT_BYTES", "16MiB")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    // Files show how far the script got if it hangs.
    let files = ["stdout", "stderr"].map(|name| dir.join(name));
    shell
        .stdout(File::create(&files[0]).unwrap())
        .stderr(File::create(&files[1]).unwrap());
    let status = timeout(SCRIPT_TIMEOUT, shell.status()).await;
    let [stdout, stderr] = files.map(|file| fs::read_to_string(file).unwrap());
    assert!(
        matches!(&status, Ok(Ok(status)) if status.success()),
        "{status:?}: {stderr}"
    );
    stdout
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_commands_explain_mistakes_and_interruptions() {
    if network::isolate().await.unwrap() {
        run_script(&blocks(GUIDE).take(3).chain([MISTAKES]).collect::<String>()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replication_guide_works_as_documented() {
    if !network::isolate().await.unwrap() {
        return;
    }
    let stdout = run_script(&blocks(GUIDE).collect::<String>()).await;
    assert_eq!(stdout.matches("has 3 replicas").count(), 4, "{stdout}");
    for expected in [
        "has 5 replicas",
        "replica 1 is the only voter of epoch 1",
        "\ntea\n",
    ] {
        assert!(
            stdout.contains(expected),
            "{expected:?} is missing from {stdout}"
        );
    }
}
