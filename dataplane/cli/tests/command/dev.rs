//! Tests of `pyramid dev`: startup, shutdown, crashes, pushes and the object store.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sys::signal::Signal;
use pyramid_protocol::Batch;
use pyramid_protocol::pb::v1::consumer_server::{Consumer, ConsumerServer};
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::pb::v1::{Accepted, Position, PushRequest, PushResponse, WrongOffset};
use pyramid_runtime::net::{self, TcpAccept};
use pyramid_runtime::{Entropy, SeededEntropy};
use serde_json::Value;
use tonic::{Request, Response, Status};

use crate::harness::{
    CLOSED_ADDRESS, ChildGuard, DEADLINE, DevProcess, OutputLines, command, dev_command, path_str,
    run,
};

#[test]
fn acknowledged_records_survive_sigkill() {
    let mut dev = DevProcess::start();
    dev.run(["stream", "create", "orders"]).ok();
    let cluster_id = dev.startup_info["cluster_id"].clone();
    let mut expected = String::new();
    for round in 0..3 {
        let lines: String = (0..2500).map(|n| format!("{round}-{n}\n")).collect();
        dev.run_with_input(["stream", "append", "orders"], lines.as_bytes())
            .ok();
        expected.push_str(&lines);
        assert_eq!(dev.signal(Signal::SIGKILL), None);
        dev.restart();
        assert_eq!(dev.startup_info["cluster_id"], cluster_id);
        assert_eq!(dev.run(["stream", "read", "orders"]).ok(), expected);
    }
}

#[test]
fn signal_stops_cleanly_and_restart_resumes() {
    let mut dev = DevProcess::start().with_orders(&["tea"]);
    for signal in [Signal::SIGTERM, Signal::SIGINT] {
        assert!(dev.data_dir().join("dev.json").exists());
        assert_eq!(dev.signal(signal), Some(0));
        assert!(!dev.data_dir().join("dev.json").exists());
        dev.restart();
        assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "tea\n");
    }
}

#[test]
fn data_is_readable_if_dev_json_cannot_be_written() {
    let mut dev = DevProcess::start().with_orders(&["tea"]);
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    std::fs::create_dir(dev.data_dir().join("dev.new")).unwrap();
    dev.restart();
    let writer = dev.startup_info["writer"].as_str().unwrap();
    let tls = dev.data_dir().join("tls");
    let read = [
        "stream",
        "read",
        "orders",
        "--writer",
        writer,
        "--tls",
        path_str(&tls),
    ];
    assert_eq!(dev.run(read).ok(), "tea\n");
    let error = dev.run(["stream", "read", "orders"]).expect_failure(1);
    assert!(error.contains("pass --writer"), "{error}");
}

#[test]
fn clean_shutdown_is_reported() {
    let other = tempfile::tempdir().unwrap();
    let mut command = dev_command(other.path());
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = OutputLines::new(child.stdout.take().unwrap());
    assert_eq!(lines.next(), "Pyramid is ready.");
    let pid = nix::unistd::Pid::from_raw(child.id().try_into().unwrap());
    nix::sys::signal::kill(pid, Signal::SIGTERM).unwrap();
    let outcome = child.wait_with_output().unwrap();
    let output = String::from_utf8(outcome.stderr).unwrap();
    assert!(
        output.ends_with("stopped; all acknowledged records are on disk\n"),
        "{output}"
    );
}

#[test]
fn failed_first_start_reports_the_cause() {
    let other = tempfile::tempdir().unwrap();
    std::fs::write(other.path().join("dev.lock"), "").unwrap();
    // Make the last write of the first start fail.
    std::fs::create_dir(other.path().join("identity.tmp")).unwrap();
    let error = run(&mut dev_command(other.path())).expect_failure(74);
    assert!(
        error.contains("open the data directory: write identity: "),
        "{error}"
    );
}

#[test]
fn soft_open_file_limit_is_raised() {
    let other = tempfile::tempdir().unwrap();
    let dev = dev_command(other.path());
    let mut limited = Command::new("sh");
    limited
        .args(["-c", "ulimit -Sn 64 && exec \"$0\" \"$@\""])
        .stdout(Stdio::piped());
    limited.arg(dev.get_program()).args(dev.get_args());
    for (name, value) in dev.get_envs() {
        match value {
            Some(value) => limited.env(name, value),
            None => limited.env_remove(name),
        };
    }
    let mut running = ChildGuard(limited.spawn().unwrap());
    let lines = OutputLines::new(running.0.stdout.take().unwrap());
    assert_eq!(lines.next(), "Pyramid is ready.");
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", running.0.id())).unwrap();
    let files = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max open files"))
        .unwrap();
    let files: Vec<&str> = files.split_whitespace().collect();
    assert!(files[0] == files[1] && files[0] != "64", "{limits}");
}

#[tokio::test]
async fn closed_stdout_does_not_stop_dev() {
    let other = tempfile::tempdir().unwrap();
    let mut running = ChildGuard(
        dev_command(other.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap(),
    );
    drop(running.0.stdout.take());
    let mut list = command();
    list.args(["stream", "ls", "--output", "json"])
        .env("PYRAMID_DATA_DIR", other.path());
    let ready = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(10));
        while !other.path().join("dev.json").exists() {
            ticks.tick().await;
        }
    };
    tokio::time::timeout(DEADLINE, ready).await.unwrap();
    // `pyramid dev` keeps serving after it has detected the closed pipe.
    for _ in 0..5 {
        assert_eq!(run(&mut list).ok(), "");
    }
    assert_eq!(running.0.try_wait().unwrap(), None);
}

#[test]
fn second_instance_on_the_same_directory_fails() {
    let dev = DevProcess::start();
    let error = run(&mut dev.dev()).expect_failure(1);
    let pid = &dev.startup_info["pid"];
    let writer = dev.startup_info["writer"].as_str().unwrap();
    assert!(
        error.contains(&format!("is in use by process {pid} at {writer}")),
        "{error}"
    );
    // The first instance is unaffected.
    assert_eq!(dev.run(["stream", "ls", "--output", "json"]).ok(), "");
}

#[test]
fn port_in_use_is_reported_with_its_flag() {
    let dev = DevProcess::start();
    let taken = dev.startup_info["writer"].as_str().unwrap();
    let other = tempfile::tempdir().unwrap();
    for flag in ["--listen", "--admin-listen", "--local-listen"] {
        let mut command = command();
        command.arg("dev").arg("--data-dir").arg(other.path());
        for port in ["--listen", "--admin-listen", "--local-listen"] {
            command.args([port, if port == flag { taken } else { "127.0.0.1:0" }]);
        }
        let error = run(&mut command).expect_failure(1);
        assert!(
            error.contains(flag) && error.contains("in use"),
            "{flag}: {error}"
        );
        assert!(
            error.ends_with("another port, or port 0 for a free one\n"),
            "{flag}: {error}"
        );
    }
}

/// Returns the anonymous memory of a process in bytes. Mapped code is excluded, because a debug
/// build has much more of it than a release build.
fn anonymous_bytes(pid: &Value) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .unwrap();
    let kib: u64 = line.split_whitespace().next().unwrap().parse().unwrap();
    kib * 1024
}

#[tokio::test]
async fn load_stays_within_the_smallest_memory_limit() {
    const MEMORY_BYTES: u64 = 256 << 20;
    /// The number of lines per import, which fills three chunks.
    const LINES: usize = 24_000;
    const LINE_BYTES: usize = 1_000;
    let dir = tempfile::tempdir().unwrap();
    let mut small = command();
    small
        .arg("dev")
        .arg("--data-dir")
        .arg(dir.path().join("data"));
    let less = (MEMORY_BYTES - 1).to_string();
    let error = run(small.args(["--max-memory-bytes", &less])).expect_failure(1);
    assert!(
        error.contains(&format!("{less}: must be at least {MEMORY_BYTES}")),
        "{error}"
    );

    let mut text_bytes = vec![0; LINES * LINE_BYTES];
    SeededEntropy::new(1).fill(&mut text_bytes);
    for line in text_bytes.chunks_mut(LINE_BYTES) {
        // Make the data printable but hard to compress.
        line.iter_mut().for_each(|byte| *byte = b'0' + *byte % 64);
        line[LINE_BYTES - 1] = b'\n';
    }
    let file = dir.path().join("lines");
    std::fs::write(&file, text_bytes).unwrap();

    let dev =
        DevProcess::start_on_many_cores(&["--max-memory-bytes", &MEMORY_BYTES.to_string()]).await;
    let streams = ["a", "b", "c", "d", "e"];
    for stream in streams {
        dev.run(["stream", "create", stream]).ok();
    }
    let start = |arguments: &[&str]| {
        ChildGuard(
            dev.command(arguments)
                .stdout(Stdio::null())
                .spawn()
                .unwrap(),
        )
    };
    let readers = ["a", "b", "c", "d", "e", "a"];
    let _readers = readers.map(|stream| start(&["stream", "tail", "--follow", stream]));
    let import = |stream| start(&["stream", "append", stream, "--file", path_str(&file)]);
    let mut imports = streams.map(import);
    let mut peak = 0;
    let mut ticks = tokio::time::interval(Duration::from_millis(10));
    for import in &mut imports {
        let outcome = loop {
            peak = peak.max(anonymous_bytes(&dev.startup_info["pid"]));
            if let Some(outcome) = import.0.try_wait().unwrap() {
                break outcome;
            }
            ticks.tick().await;
        };
        assert!(outcome.success(), "{outcome}");
    }
    assert!(peak <= MEMORY_BYTES, "{} MiB", peak >> 20);
}

#[test]
fn invalid_flags_are_rejected() {
    let dev = DevProcess::start();
    for flags in [
        ["--subscribe", "orders"],
        ["--subscribe", "orders=0"],
        ["--listen", "here"],
        ["--chunk-bytes", "0"],
    ] {
        run(dev.dev().args(flags)).expect_failure(2);
    }
    for (flags, expected) in [
        (
            ["--subscribe=orders=1", "--subscribe=orders=2"],
            "two subscriptions are named",
        ),
        (
            ["--subscribe=a:orders=1", "--subscribe=b:orders=1"],
            "both push stream orders to 127.0.0.1:1",
        ),
        (["--local-listen", "0.0.0.0:0"], "pass --expose"),
        (["--kafka", "0.0.0.0:0"], "pass --expose"),
        (
            ["--expose", "--admin-listen=0.0.0.0:0"],
            "must stay on loopback",
        ),
    ] {
        let error = run(dev.dev().args(flags)).expect_failure(1);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn outbox_creates_its_streams_without_a_database() {
    let url = format!("--outbox-url=postgresql://app@{CLOSED_ADDRESS}/shop");
    let mut dev = DevProcess::start_with(&["--outbox=orders,payments", &url]);
    for stream in ["orders", "payments"] {
        dev.run_with_input(["stream", "append", stream], b"tea\n")
            .ok();
    }
    assert_eq!(dev.signal(Signal::SIGINT), Some(0));
}

#[test]
fn banner_and_log_name_each_outbox_without_its_password() {
    let directory = tempfile::tempdir().unwrap();
    let mut command = dev_command(directory.path());
    for database in ["shop", "billing"] {
        let url = format!("postgresql://app:hunter2@{CLOSED_ADDRESS}/{database}");
        command.args(["--outbox", "orders", "--outbox-url", &url]);
    }
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut dev = ChildGuard(command.spawn().unwrap());
    let banner = OutputLines::new(dev.0.stdout.take().unwrap());
    let mut rows = std::iter::repeat_with(|| banner.next()).filter(|it| it.contains("Outbox"));
    let mut unlogged = Vec::new();
    for database in ["shop", "billing"] {
        let name = format!("app@{CLOSED_ADDRESS}/{database}");
        assert_eq!(rows.next().unwrap(), format!("  Outbox  {name} → orders"));
        unlogged.push(format!(" outbox=\"{name}\""));
    }
    let log = OutputLines::new(dev.0.stderr.take().unwrap());
    while !unlogged.is_empty() {
        let line = log.next();
        assert!(!line.contains("hunter2"), "{line}");
        unlogged.retain(|field| !line.ends_with(field));
    }
}

#[test]
fn variable_is_not_paired_with_one_of_several_databases() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("postgresql://app:hunter2@{CLOSED_ADDRESS}/shop");
    for (variable, value, flags) in [
        ("PYRAMID_OUTBOX", "a", "--outbox-dir=x --outbox-dir=y"),
        ("PYRAMID_OUTBOX_URL", &url, "--outbox=a --outbox-dir=x"),
    ] {
        let mut dev = command();
        dev.current_dir(&directory).env(variable, value);
        let refused = run(dev.arg("dev").args(flags.split(' ')));
        assert_eq!(refused.code, Some(2), "{refused:?}");
        assert!(
            refused.stderr.contains("describe one database"),
            "{refused:?}"
        );
        assert!(!refused.stderr.contains("hunter2"), "{refused:?}");
    }
    assert_eq!(directory.path().read_dir().unwrap().count(), 0);
}

#[test]
fn help_does_not_print_the_outbox_url() {
    let url = "postgresql://app:hunter2@db/shop";
    let help = run(command()
        .args(["dev", "--help"])
        .env("PYRAMID_OUTBOX_URL", url))
    .ok();
    assert!(help.contains("PYRAMID_OUTBOX_URL"), "{help}");
    assert!(!help.contains("hunter2"), "{help}");
}

#[derive(Default)]
struct RecordingApplication {
    values: Arc<Mutex<Vec<String>>>,
    /// The position of each cursor. Without them, the application accepts every push.
    positions: Option<Mutex<BTreeMap<String, Position>>>,
}

#[tonic::async_trait]
impl Consumer for RecordingApplication {
    async fn push(&self, request: Request<PushRequest>) -> Result<Response<PushResponse>, Status> {
        let push = request.into_inner();
        let mut values = self.values.lock().unwrap();
        if let Some(positions) = &self.positions {
            let mut positions = positions.lock().unwrap();
            let stored = positions.get(&push.cursor).copied();
            if stored != push.base {
                let result = Some(PushResult::WrongOffset(WrongOffset { stored }));
                return Ok(Response::new(PushResponse { result }));
            }
            positions.extend(push.positions);
        }
        for batch in push.batches {
            for record in Batch::decode(batch).unwrap().iter() {
                values.push(String::from_utf8(record.unwrap().1.value.to_vec()).unwrap());
            }
        }
        let result = Some(PushResult::Accepted(Accepted { next: push.next }));
        Ok(Response::new(PushResponse { result }))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_handler_without_a_position_fails_test_app() {
    let accept = TcpAccept::bind("127.0.0.1:0".parse().unwrap())
        .await
        .unwrap();
    let port = accept.local_address().unwrap().port().to_string();
    let service = ConsumerServer::new(RecordingApplication::default());
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(
        net::server()
            .add_service(service)
            .serve_with_incoming(net::incoming(accept)),
    );
    let report = run(command().args(["test-app", &port, "--record", "tea"]));
    assert_eq!(report.code, Some(3), "{report:?}");
    assert!(
        report
            .stdout
            .contains("FAIL         A repeated push has no effect\n"),
        "{report:?}"
    );
    assert!(!report.stdout.contains("web page"), "{report:?}");
}

#[tokio::test]
async fn subscribed_streams_are_created_and_pushed() {
    let mut tasks = tokio::task::JoinSet::new();
    let mut applications = Vec::new();
    for _ in 0..2 {
        let accept = TcpAccept::bind("127.0.0.1:0".parse().unwrap())
            .await
            .unwrap();
        let port = accept.local_address().unwrap().port();
        let values = Arc::<Mutex<Vec<String>>>::default();
        let service = ConsumerServer::new(RecordingApplication {
            values: Arc::clone(&values),
            positions: Some(Mutex::default()),
        });
        let server = net::server().add_service(service);
        tasks.spawn(server.serve_with_incoming(net::incoming(accept)));
        applications.push((port, values));
    }
    let subscribe = |stream: &str, application: usize| {
        format!("--subscribe={stream}={}", applications[application].0)
    };
    let orders = subscribe("orders", 0);
    let clicks = subscribe("clicks", 1);
    let dev = DevProcess::start_with(&[&orders, &clicks]);
    dev.run(["stream", "append", "orders", "tea", "coffee"])
        .ok();
    dev.run(["stream", "append", "clicks", "left"]).ok();
    let pushed = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(10));
        loop {
            let values: Vec<_> = applications
                .iter()
                .map(|(_, values)| values.lock().unwrap().clone())
                .collect();
            if values.iter().map(Vec::len).sum::<usize>() >= 3 {
                return values;
            }
            ticks.tick().await;
        }
    };
    let pushed = tokio::time::timeout(DEADLINE, pushed).await.unwrap();
    assert_eq!(pushed, [vec!["tea", "coffee"], vec!["left"]]);
}

/// Returns `pyramid dev` with a bucket at this endpoint.
fn dev_with_endpoint(dir: &Path, endpoint: &str) -> Command {
    let credentials = dir.join("credentials");
    std::fs::create_dir_all(&credentials).unwrap();
    std::fs::write(credentials.join("accessKeyId"), "a").unwrap();
    std::fs::write(credentials.join("secretAccessKey"), "b").unwrap();
    let mut command = dev_command(&dir.join("data"));
    command.args([
        "--object-store",
        "s3://orders",
        "--store-endpoint",
        endpoint,
    ]);
    command.args(["--store-credentials", path_str(&credentials)]);
    command
}

#[test]
fn refusing_store_fails_startup() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let body = "<?xml version=\"1.0\"?><Error><Code>NoSuchBucket</Code>\
                    <Message>The specified bucket does not exist</Message></Error>";
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            drop(stream.read(&mut [0; 4096]));
            let length = body.len();
            let head = format!(
                "HTTP/1.1 404 Not Found\r\nContent-Type: application/xml\r\nContent-Length: \
                 {length}\r\nConnection: close\r\n\r\n"
            );
            drop(
                stream
                    .write_all(head.as_bytes())
                    .and_then(|()| stream.write_all(body.as_bytes())),
            );
            // Closing a connection with unread data would reset it.
            drop(stream.shutdown(Shutdown::Write));
            drop(stream.read_to_end(&mut Vec::new()));
        }
    });
    let dir = tempfile::tempdir().unwrap();
    let error = run(&mut dev_with_endpoint(dir.path(), &endpoint)).expect_failure(1);
    assert!(
        error.starts_with("error: --object-store s3://orders at http://127.0.0.1:"),
        "{error}"
    );
    assert!(error.contains("bucket"), "{error}");
    // The rejected store is not recorded.
    assert!(!dir.path().join("data/object-store").exists());
}

#[test]
fn several_replicas_cannot_be_read_only() {
    let dir = tempfile::tempdir().unwrap();
    let mut start = dev_command(&dir.path().join("data"));
    start.args(["--replicas", "3", "--read-only"]);
    let error = run(&mut start).expect_failure(1);
    assert!(
        error.contains("only one replica; run `pyramid recover`"),
        "{error}"
    );
}

#[test]
fn new_directory_needs_to_see_an_unused_prefix() {
    let first = DevProcess::start().with_orders(&["tea"]);
    first.run(["stream", "seal", "orders", "--wait"]).ok();
    let objects = format!("file:{}", path_str(&first.data_dir().join("objects")));
    for replicas in ["1", "3"] {
        let dir = tempfile::tempdir().unwrap();
        let mut second = dev_command(&dir.path().join("data"));
        second.args(["--object-store", &objects, "--replicas", replicas]);
        let error = run(&mut second).expect_failure(1);
        assert!(error.contains("already holds cluster") && error.contains("`pyramid recover`"));
        assert!(
            !dir.path().join("data/object-store").exists(),
            "another prefix can be chosen"
        );
        assert!(
            !dir.path().join("data/kek").exists(),
            "a recovery can install its key"
        );
    }
    DevProcess::start_with(&["--object-store", &objects, "--store-prefix", "afresh"])
        .with_orders(&[]);

    let dir = tempfile::tempdir().unwrap();
    let mut start = dev_with_endpoint(dir.path(), &format!("http://{CLOSED_ADDRESS}"));
    let error = run(&mut start).expect_failure(1);
    assert!(
        error.contains("a new cluster is founded only once"),
        "{error}"
    );
}

#[test]
fn unreachable_store_only_warns_a_founded_writer() {
    let mut founded = DevProcess::start();
    assert_eq!(founded.signal(Signal::SIGTERM), Some(0));
    std::fs::remove_file(founded.data_dir().join("object-store")).unwrap();
    let dir = &founded.dir;
    let mut start = dev_with_endpoint(dir.path(), &format!("http://{CLOSED_ADDRESS}"));
    let mut dev = ChildGuard(
        start
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap(),
    );
    let lines = OutputLines::new(dev.0.stdout.take().unwrap());
    assert_eq!(lines.next(), "Pyramid is ready.");
    let mut output = String::new();
    for arguments in [
        &["create", "orders"][..],
        &["append", "orders", "tea"],
        &["read", "orders"],
    ] {
        let mut command = command();
        command
            .arg("stream")
            .args(arguments)
            .env("PYRAMID_DATA_DIR", dir.path().join("data"));
        output = run(&mut command).ok();
    }
    assert_eq!(output, "tea\n");
    drop(dev.0.kill());
    let mut error = String::new();
    dev.0
        .stderr
        .take()
        .unwrap()
        .read_to_string(&mut error)
        .unwrap();
    assert!(
        error.contains("--object-store s3://orders at http://127.0.0.1:"),
        "{error}"
    );
    assert!(error.contains("is unreachable"), "{error}");
}

#[test]
fn torn_tail_is_logged_as_a_warning() {
    let mut dev = DevProcess::start_with(&["--segment-bytes", "16MiB"]);
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    let path = dev.data_dir().join("wal/0000000000000000.wal");
    let mut segment = std::fs::read(&path).unwrap();
    let used = segment.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    segment[used.next_multiple_of(4096)] = 1;
    std::fs::write(&path, segment).unwrap();

    let started = dev
        .dev()
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut running = ChildGuard(started.unwrap());
    drop(OutputLines::new(running.0.stdout.take().unwrap()).next());
    drop(running.0.kill());
    let mut log = String::new();
    running
        .0
        .stderr
        .take()
        .unwrap()
        .read_to_string(&mut log)
        .unwrap();
    let is_warning = |line: &str| line.contains("WARN") && line.contains("an incomplete write");
    assert!(log.lines().any(is_warning), "{log}");
}

#[test]
fn changing_the_object_store_fails_startup() {
    let mut dev = DevProcess::start();
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    let error = run(dev.dev().args(["--object-store", "s3://orders"])).expect_failure(1);
    assert!(
        error.contains("stores its chunks in file:objects"),
        "{error}"
    );
    dev.restart();
}

#[test]
fn invalid_store_flags_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    for (flags, expected) in [
        (&["--object-store", "s3://No"][..], "--object-store s3://No"),
        (
            &[
                "--object-store",
                "s3://orders",
                "--store-endpoint",
                "orders",
            ],
            "--store-endpoint orders",
        ),
        (
            &["--object-store", "ftp://orders"],
            "az://ACCOUNT/CONTAINER or file:DIR",
        ),
        (
            &["--store-region", "eu-west-1"],
            "--store-region applies only to s3://BUCKET",
        ),
    ] {
        let mut dev = command();
        dev.args(["dev", "--data-dir"])
            .arg(dir.path().join("data"))
            .args(flags);
        let error = run(&mut dev).expect_failure(1);
        assert!(error.contains(expected), "{error}");
    }
}
