//! `pyramid dev`: starts, stops, crashes, pushes.
//!
//! `pyramid dev --object-store`: what is wrong with a store is said at the start.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sys::signal::Signal;
use pyramid_protocol::net::{self, TcpAccept};
use pyramid_protocol::pb::v1::consumer_server::{Consumer, ConsumerServer};
use pyramid_protocol::pb::v1::push_response::Answer;
use pyramid_protocol::pb::v1::{Accepted, PushRequest, PushResponse};
use pyramid_protocol::{Batch, Entropy, SeededEntropy};
use serde_json::Value;
use tonic::{Request, Response, Status};

use crate::harness::{DEADLINE, Dev, Lines, Running, command, run, text};

#[test]
fn what_was_acknowledged_outlives_kill_9() {
    let mut dev = Dev::start();
    dev.run(["stream", "create", "orders"]).ok();
    let cluster_id = dev.ready["cluster_id"].clone();
    let mut expected = String::new();
    for round in 0..3 {
        let lines: String = (0..2500).map(|n| format!("{round}-{n}\n")).collect();
        dev.run_with_input(["stream", "append", "orders"], lines.as_bytes()).ok();
        expected.push_str(&lines);
        assert_eq!(dev.signal(Signal::SIGKILL), None);
        dev.restart();
        assert_eq!(dev.ready["cluster_id"], cluster_id);
        assert_eq!(dev.run(["stream", "read", "orders"]).ok(), expected);
    }
}

#[test]
fn a_signal_ends_it_cleanly_and_the_next_one_goes_on() {
    let mut dev = Dev::start();
    dev.run(["stream", "create", "orders"]).ok();
    dev.run(["stream", "append", "orders", "tea"]).ok();
    for signal in [Signal::SIGTERM, Signal::SIGINT] {
        assert!(dev.data_dir().join("dev.json").exists());
        assert_eq!(dev.signal(signal), Some(0));
        assert!(!dev.data_dir().join("dev.json").exists());
        dev.restart();
        assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "tea\n");
    }
}

#[test]
fn what_is_stored_is_read_also_when_the_file_for_other_commands_cannot_be_written() {
    let mut dev = Dev::start();
    dev.run(["stream", "create", "orders"]).ok();
    dev.run(["stream", "append", "orders", "tea"]).ok();
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    std::fs::create_dir(dev.data_dir().join("dev.new")).unwrap();
    dev.restart();
    let writer = dev.ready["writer"].as_str().unwrap();
    let tls = dev.data_dir().join("tls");
    let read = ["stream", "read", "orders", "--writer", writer, "--tls", text(&tls)];
    assert_eq!(dev.run(read).ok(), "tea\n");
    let error = dev.run(["stream", "read", "orders"]).failed(1);
    assert!(error.contains("give --writer"), "{error}");
}

#[test]
fn a_clean_end_says_so() {
    let other = tempfile::tempdir().unwrap();
    let mut command = command();
    command.arg("dev").arg("--data-dir").arg(other.path());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    for port in ["--listen", "--admin-listen", "--local-listen"] {
        command.args([port, "127.0.0.1:0"]);
    }
    let mut child = command.spawn().unwrap();
    let lines = Lines::new(child.stdout.take().unwrap());
    assert_eq!(lines.next(), "Pyramid is ready.");
    let pid = nix::unistd::Pid::from_raw(child.id().try_into().unwrap());
    nix::sys::signal::kill(pid, Signal::SIGTERM).unwrap();
    let ended = child.wait_with_output().unwrap();
    let said = String::from_utf8(ended.stderr).unwrap();
    assert!(said.ends_with("stopped; everything acknowledged is on disk\n"), "{said}");
}

#[test]
fn a_first_start_that_fails_reports_the_cause() {
    let other = tempfile::tempdir().unwrap();
    std::fs::write(other.path().join("dev.lock"), "").unwrap();
    // The last file of a new directory cannot be written.
    std::fs::create_dir(other.path().join("identity.tmp")).unwrap();
    let mut dev = command();
    dev.arg("dev").arg("--data-dir").arg(other.path());
    for port in ["--listen", "--admin-listen", "--local-listen"] {
        dev.args([port, "127.0.0.1:0"]);
    }
    let error = run(&mut dev).failed(74);
    assert!(error.contains("open the data directory: write identity: "), "{error}");
}

#[test]
fn the_soft_limit_of_open_files_is_raised_to_the_hard_one() {
    let other = tempfile::tempdir().unwrap();
    let mut dev = command();
    dev.arg("dev").arg("--data-dir").arg(other.path());
    for port in ["--listen", "--admin-listen", "--local-listen"] {
        dev.args([port, "127.0.0.1:0"]);
    }
    let mut limited = Command::new("sh");
    limited.args(["-c", "ulimit -Sn 64 && exec \"$0\" \"$@\""]).stdout(Stdio::piped());
    limited.arg(dev.get_program()).args(dev.get_args());
    for (name, value) in dev.get_envs() {
        match value {
            Some(value) => limited.env(name, value),
            None => limited.env_remove(name),
        };
    }
    let mut running = Running(limited.spawn().unwrap());
    let lines = Lines::new(running.0.stdout.take().unwrap());
    assert_eq!(lines.next(), "Pyramid is ready.");
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", running.0.id())).unwrap();
    let files = limits.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap();
    let files: Vec<&str> = files.split_whitespace().collect();
    assert!(files[0] == files[1] && files[0] != "64", "{limits}");
}

#[tokio::test]
async fn nobody_has_to_read_what_it_says() {
    let other = tempfile::tempdir().unwrap();
    let mut command = command();
    command.arg("dev").arg("--data-dir").arg(other.path()).stdout(Stdio::piped());
    for port in ["--listen", "--admin-listen", "--local-listen"] {
        command.args([port, "127.0.0.1:0"]);
    }
    let mut running = Running(command.spawn().unwrap());
    drop(running.0.stdout.take());
    let mut list = command();
    list.args(["stream", "ls", "--output", "json"]).env("PYRAMID_DATA_DIR", other.path());
    let ready = async {
        let mut look = tokio::time::interval(Duration::from_millis(10));
        while !other.path().join("dev.json").exists() {
            look.tick().await;
        }
    };
    tokio::time::timeout(DEADLINE, ready).await.unwrap();
    // It answers also after it has found out that nobody reads.
    for _ in 0..5 {
        assert_eq!(run(&mut list).ok(), "");
    }
    assert_eq!(running.0.try_wait().unwrap(), None);
}

#[test]
fn a_second_one_on_the_same_directory_is_refused() {
    let dev = Dev::start();
    let error = run(&mut dev.dev()).failed(1);
    let (pid, writer) = (&dev.ready["pid"], dev.ready["writer"].as_str().unwrap());
    assert!(error.contains(&format!("is in use by process {pid} at {writer}")), "{error}");
    // The first one has noticed nothing.
    assert_eq!(dev.run(["stream", "ls", "--output", "json"]).ok(), "");
}

#[test]
fn a_port_that_is_taken_is_named() {
    let dev = Dev::start();
    let taken = dev.ready["writer"].as_str().unwrap();
    let other = tempfile::tempdir().unwrap();
    for flag in ["--listen", "--admin-listen", "--local-listen"] {
        let mut command = command();
        command.arg("dev").arg("--data-dir").arg(other.path());
        for port in ["--listen", "--admin-listen", "--local-listen"] {
            command.args([port, if port == flag { taken } else { "127.0.0.1:0" }]);
        }
        let error = run(&mut command).failed(1);
        assert!(error.contains(flag) && error.contains("in use"), "{flag}: {error}");
        assert!(error.ends_with("another port, or port 0 for a free one\n"), "{flag}: {error}");
    }
}

/// Memory that only this process uses. The pages of its program are no part of it: a debug build has many
/// more of them than a published program. Unit: bytes.
fn anonymous_bytes(pid: &Value) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    let kib: u64 = line.split_whitespace().next().unwrap().parse().unwrap();
    kib * 1024
}

#[tokio::test]
async fn five_imports_and_six_readers_stay_within_the_smallest_memory_limit() {
    const MEMORY_BYTES: u64 = 256 << 20;
    /// Each import has three chunks.
    const LINES: usize = 24_000;
    const LINE_BYTES: usize = 1_000;
    let folder = tempfile::tempdir().unwrap();
    let mut small = command();
    small.arg("dev").arg("--data-dir").arg(folder.path().join("data"));
    let less = (MEMORY_BYTES - 1).to_string();
    let error = run(small.args(["--memory-bytes-max", &less])).failed(1);
    assert!(error.contains(&format!("{less}: give at least {MEMORY_BYTES}")), "{error}");

    let mut text_bytes = vec![0; LINES * LINE_BYTES];
    SeededEntropy::new(1).fill(&mut text_bytes);
    for line in text_bytes.chunks_mut(LINE_BYTES) {
        // Printable, and hard to compress.
        line.iter_mut().for_each(|byte| *byte = b'0' + *byte % 64);
        line[LINE_BYTES - 1] = b'\n';
    }
    let file = folder.path().join("lines");
    std::fs::write(&file, text_bytes).unwrap();

    let dev = Dev::start_with(&["--memory-bytes-max", &MEMORY_BYTES.to_string()]);
    let streams = ["a", "b", "c", "d", "e"];
    for stream in streams {
        dev.run(["stream", "create", stream]).ok();
    }
    let start =
        |arguments: &[&str]| Running(dev.command(arguments).stdout(Stdio::null()).spawn().unwrap());
    let readers = ["a", "b", "c", "d", "e", "a"];
    let _readers = readers.map(|stream| start(&["tail", "--follow", stream]));
    let import = |stream| start(&["stream", "append", stream, "--file", text(&file)]);
    let mut imports = streams.map(import);
    let (mut peak, mut look) = (0, tokio::time::interval(Duration::from_millis(10)));
    for import in &mut imports {
        let ended = loop {
            peak = peak.max(anonymous_bytes(&dev.ready["pid"]));
            if let Some(ended) = import.0.try_wait().unwrap() {
                break ended;
            }
            look.tick().await;
        };
        assert!(ended.success(), "{ended}");
    }
    assert!(peak <= MEMORY_BYTES, "{} MiB", peak >> 20);
}

#[test]
fn wrong_flags_are_refused() {
    let dev = Dev::start();
    for flags in [
        ["--subscribe", "orders"],
        ["--subscribe", "orders=0"],
        ["--listen", "here"],
        ["--chunk-bytes", "0"],
    ] {
        run(dev.dev().args(flags)).failed(2);
    }
    let twice = ["--subscribe", "orders=1", "--subscribe", "orders=2"];
    let error = run(dev.dev().args(twice)).failed(1);
    assert!(error.contains("twice"), "{error}");
}

/// Accepts all, and remembers the values.
struct Application(Arc<Mutex<Vec<String>>>);

#[tonic::async_trait]
impl Consumer for Application {
    async fn push(&self, request: Request<PushRequest>) -> Result<Response<PushResponse>, Status> {
        let push = request.into_inner();
        let mut values = self.0.lock().unwrap();
        for batch in push.batches {
            for record in Batch::decode(batch).unwrap().iter() {
                values.push(String::from_utf8(record.unwrap().1.value.to_vec()).unwrap());
            }
        }
        let answer = Some(Answer::Accepted(Accepted { next: push.next }));
        Ok(Response::new(PushResponse { answer }))
    }
}

#[tokio::test]
async fn subscribed_streams_are_created_and_pushed_to_their_applications() {
    let mut tasks = tokio::task::JoinSet::new();
    let mut applications = Vec::new();
    for _ in 0..2 {
        let accept = TcpAccept::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let port = accept.local_address().unwrap().port();
        let values = Arc::<Mutex<Vec<String>>>::default();
        let service = ConsumerServer::new(Application(Arc::clone(&values)));
        let server = net::server().add_service(service);
        tasks.spawn(server.serve_with_incoming(net::incoming(accept)));
        applications.push((port, values));
    }
    let subscribe = |stream: &str, application: usize| {
        format!("--subscribe={stream}={}", applications[application].0)
    };
    let (orders, clicks) = (subscribe("orders", 0), subscribe("clicks", 1));
    let dev = Dev::start_with(&[&orders, &clicks]);
    dev.run(["stream", "append", "orders", "tea", "coffee"]).ok();
    dev.run(["stream", "append", "clicks", "left"]).ok();
    let pushed = async {
        let mut look = tokio::time::interval(Duration::from_millis(10));
        loop {
            let values: Vec<_> =
                applications.iter().map(|(_, values)| values.lock().unwrap().clone()).collect();
            if values.iter().map(Vec::len).sum::<usize>() >= 3 {
                return values;
            }
            look.tick().await;
        }
    };
    let pushed = tokio::time::timeout(DEADLINE, pushed).await.unwrap();
    assert_eq!(pushed, [vec!["tea", "coffee"], vec!["left"]]);
}

/// `pyramid dev` on a bucket at this endpoint.
fn dev_at(folder: &Path, endpoint: &str) -> Command {
    let credentials = folder.join("credentials");
    std::fs::create_dir_all(&credentials).unwrap();
    std::fs::write(credentials.join("accessKeyId"), "a").unwrap();
    std::fs::write(credentials.join("secretAccessKey"), "b").unwrap();
    let mut command = command();
    command.args(["dev", "--object-store", "s3://orders", "--s3-endpoint", endpoint]);
    command.args(["--s3-credentials", text(&credentials), "--data-dir"]).arg(folder.join("data"));
    for port in ["--listen", "--admin-listen", "--local-listen"] {
        command.args([port, "127.0.0.1:0"]);
    }
    command
}

#[test]
fn a_store_that_refuses_ends_the_start_with_its_flag() {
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
                stream.write_all(head.as_bytes()).and_then(|()| stream.write_all(body.as_bytes())),
            );
        }
    });
    let folder = tempfile::tempdir().unwrap();
    let error = run(&mut dev_at(folder.path(), &endpoint)).failed(1);
    assert!(error.starts_with("error: --object-store s3://orders at http://127.0.0.1:"), "{error}");
    assert!(error.contains("bucket"), "{error}");
    // It was the wrong one, and is not remembered.
    assert!(!folder.path().join("data/object-store").exists());
}

#[test]
fn a_store_that_cannot_be_reached_is_said_and_appends_go_on() {
    let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let folder = tempfile::tempdir().unwrap();
    let mut command = dev_at(folder.path(), &format!("http://{free}"));
    let mut dev = Running(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
    let lines = Lines::new(dev.0.stdout.take().unwrap());
    assert_eq!(lines.next(), "Pyramid is ready.");
    let mut said = String::new();
    for arguments in [&["create", "orders"][..], &["append", "orders", "tea"], &["read", "orders"]]
    {
        let mut command = command();
        command.arg("stream").args(arguments).env("PYRAMID_DATA_DIR", folder.path().join("data"));
        said = run(&mut command).ok();
    }
    assert_eq!(said, "tea\n");
    drop(dev.0.kill());
    let mut error = String::new();
    dev.0.stderr.take().unwrap().read_to_string(&mut error).unwrap();
    assert!(error.contains("--object-store s3://orders at http://127.0.0.1:"), "{error}");
    assert!(error.contains("cannot be reached"), "{error}");
}

#[test]
fn a_data_directory_stays_with_its_store() {
    let mut dev = Dev::start();
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    let error = run(dev.dev().args(["--object-store", "s3://orders"])).failed(1);
    assert!(error.contains("keeps its chunks in file:objects"), "{error}");
    dev.restart();
}

#[test]
fn a_bucket_that_cannot_be_is_refused_before_anything_is_asked() {
    let folder = tempfile::tempdir().unwrap();
    for (flags, expected) in [
        (&["--object-store", "s3://No"][..], "--object-store s3://No"),
        (&["--object-store", "s3://orders", "--s3-endpoint", "orders"], "--s3-endpoint orders"),
        (&["--object-store", "ftp://orders"], "give file:DIR"),
        (&["--s3-region", "eu-west-1"], "--s3-region is for s3://BUCKET only"),
    ] {
        let mut dev = command();
        dev.args(["dev", "--data-dir"]).arg(folder.path().join("data")).args(flags);
        let error = run(&mut dev).failed(1);
        assert!(error.contains(expected), "{error}");
    }
}
