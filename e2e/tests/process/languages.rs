//! Runs `pyramid test-app` against the samples in Rust, Python and Go, and kills the producers in
//! Python and Go. `make databases-test` injects faults into the consumers.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, ensure};
use bytes::Bytes;
use pyramid_e2e::load::PROGRESS_TIMEOUT;
use pyramid_e2e::network;
use pyramid_e2e::process::{
    DEADLINE, Process, ProcessSpec, TestDir, capture_stdout, free_port, program, wait_until,
};
use pyramid_e2e::writer::CLUSTER_ID;
use pyramid_protocol::pb::v1::TransferLeadershipRequest;
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::replicas::cluster::{WRITER_PORT, addresses};
use crate::run::ORDERS;
use crate::test_env::{TestEnv, TestEnvOptions, application_spec};

/// The migration of the samples that use PostgreSQL.
const ORDERS_TABLE: &str = include_str!("../../../docs/examples/orders.sql");

/// Runs a command, writes its process id to the file `$0`, and starts it again after a SIGKILL.
const SUPERVISOR: &str = r#"while :; do
    setpriv --pdeathsig KILL "$@" &
    echo $! >"$0"
    wait $!
    [ $? = 137 ] || exit
done"#;

/// The number of lines that a producer appends, 100 at a time. Half of them fit into a pipe.
const LINES: usize = 2_000;

/// Returns the path of a program that `make examples` builds.
pub(crate) fn example(name: &str) -> anyhow::Result<String> {
    let path = format!("{}/../.tools/{name}", env!("CARGO_MANIFEST_DIR"));
    ensure!(
        Path::new(&path).is_file(),
        "{name} not found; build it with `make examples`"
    );
    Ok(path)
}

#[tokio::test]
async fn rust_consumer_passes_the_conformance_test() {
    for is_http in [false, true] {
        let dir = TestDir::new().unwrap();
        let database = dir.join("orders.db");
        let count = format!(
            "{} --print --database {} | wc -l",
            program("orders").unwrap().display(),
            database.display()
        );
        let instance = |port| {
            let (spec, target) = application_spec(port, is_http, &database, &dir)?;
            Ok((spec.args(["--reject", "junk"]), target))
        };
        let records = ["--record=tea", "--bad-record=junk"];
        run_test_app(instance, &records, &count, &dir)
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn postgresql_consumers_pass_the_conformance_test() {
    let dir = TestDir::new().unwrap();
    let server = Postgresql::start(&dir).await.unwrap();
    let mut pyramid = Command::new(program("pyramid").unwrap());
    pyramid.args(["sql", "postgresql"]);
    let functions = capture_stdout(&mut pyramid, None).await.unwrap();
    let mut psql = Command::new(server.programs.join("psql"));
    psql.args(["--no-psqlrc", "--set=ON_ERROR_STOP=1", &server.url]);
    capture_stdout(&mut psql, Some(&functions)).await.unwrap();
    server.query(ORDERS_TABLE).await.unwrap();
    let count = format!(
        "{} -XAtc 'SELECT count(*) FROM orders' {}",
        server.programs.join("psql").display(),
        server.url
    );

    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../docs/examples/orders-python/orders.py"
    );
    let python = vec![example("python/bin/python").unwrap(), script.to_owned()];
    let go = vec![example("orders-go").unwrap()];
    for command in [python, go] {
        let instance = |port: u16| {
            let spec = ProcessSpec::new("application", "env", "listening on ", &dir)
                .args([
                    format!("DATABASE_URL={}", server.url),
                    format!("PORT={port}"),
                ])
                .args(&command);
            Ok((spec, format!("127.0.0.1:{port}")))
        };
        run_test_app(instance, &["--record=tea", "--bad-record="], &count, &dir)
            .await
            .with_context(|| command.join(" "))
            .unwrap();
    }
    let bodies = "SELECT DISTINCT encode(body, 'escape') FROM orders";
    assert_eq!(server.query(bodies).await.unwrap(), "tea\n");
}

/// Runs `pyramid test-app` against two instances of an application, and fails unless it has checked
/// and passed every rule. `instance` returns the process for a port, and its target. `count` prints
/// the number of applied records.
async fn run_test_app(
    instance: impl Fn(u16) -> anyhow::Result<(ProcessSpec, String)>,
    record_flags: &[&str],
    count: &str,
    dir: &TestDir,
) -> anyhow::Result<()> {
    let pid_file = dir.join("application.pid").display().to_string();
    let (first, first_target) = instance(free_port()?)?;
    let supervised = first.through("sh", ["-c", SUPERVISOR, pid_file.as_str()]);
    let _first = supervised.start().await?;
    let (second, second_target) = instance(free_port()?)?;
    let _second = second.start().await?;

    let mut test = Command::new(program("pyramid")?);
    test.arg("test-app")
        .args([first_target, second_target])
        .args(record_flags)
        .args(["--count-command", count])
        .arg(format!("--restart=kill -KILL $(cat {pid_file})"));
    capture_stdout(&mut test, None).await?;
    Ok(())
}

#[tokio::test]
async fn python_producer_is_exactly_once_across_kills() {
    check_producer(&python_producer().unwrap()).await.unwrap();
}

fn python_producer() -> anyhow::Result<[String; 2]> {
    let program = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../docs/examples/orders-python/produce.py"
    );
    Ok([example("python/bin/python")?, program.to_owned()])
}

#[tokio::test]
async fn go_producer_is_exactly_once_across_kills() {
    check_producer(&[example("orders-go-produce").unwrap()])
        .await
        .unwrap();
}

/// Kills a producer that appends through the pusher. A second producer of the same name continues
/// directly at the Writer with the pusher's certificate, and then the Writer is killed.
async fn check_producer(command: &[String]) -> anyhow::Result<()> {
    let mut env = TestEnv::bootstrap(TestEnvOptions::default(), &[ORDERS]).await?;
    env.subscribe(ORDERS, &[ORDERS]).await?;
    let lines: Vec<String> = (0..LINES)
        .map(|number| format!("order {number}\n"))
        .collect();
    let (first, second) = lines.split_at(LINES / 2);
    let first_len = u64::try_from(first.len())?;

    let pusher = format!("127.0.0.1:{}", env.ports.local);
    let mut producer = start_producer(command, &["--address", pusher.as_str()], &env.dir)?;
    // The pipe stays open, so the producer waits for more lines until it is killed.
    let mut input = producer
        .stdin
        .take()
        .context("standard input is not piped")?;
    input.write_all(first.concat().as_bytes()).await?;
    wait_for_end(&env, 1).await?;
    producer.kill().await?;

    let writer = format!("127.0.0.1:{}", env.ports.writer);
    let certificate = env.identities.pusher.display().to_string();
    let flags = ["--address", writer.as_str(), "--tls", certificate.as_str()];
    let mut producer = start_producer(command, &flags, &env.dir)?;
    let mut input = producer
        .stdin
        .take()
        .context("standard input is not piped")?;
    input.write_all(first.concat().as_bytes()).await?;
    wait_for_end(&env, first_len).await?;
    env.running
        .writer
        .take()
        .context("the Writer is not running")?
        .kill()
        .await?;
    input.write_all(second.concat().as_bytes()).await?;
    env.start_writer().await?;
    drop(input);
    let status = timeout(DEADLINE, producer.wait())
        .await
        .context("the producer did not exit")??;
    ensure!(status.success(), "the producer: {status}");
    check_table(&env, &lines).await
}

/// Checks that the application receives exactly these lines.
async fn check_table(env: &TestEnv, lines: &[String]) -> anyhow::Result<()> {
    let len = u64::try_from(lines.len())?;
    wait_until("everything is pushed", PROGRESS_TIMEOUT, async || {
        Ok(env.position(ORDERS)? >= Some(len))
    })
    .await?;
    let (rows, _) = env.table(ORDERS)?;
    let lines = lines.iter().map(|line| line.trim_end().as_bytes().to_vec());
    let expected: Vec<(u64, Vec<u8>)> = (0..).zip(lines).collect();
    // `assert_eq` would print every row.
    ensure!(rows == expected, "{} rows of {LINES} lines", rows.len());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn go_producer_follows_the_leader_and_python_stops() {
    if network::isolate().await.unwrap() {
        Box::pin(check_producers_with_replicas()).await.unwrap();
    }
}

async fn check_producers_with_replicas() -> anyhow::Result<()> {
    let disk_bytes = Some(256 << 20);
    let options = TestEnvOptions {
        disk_bytes,
        is_replicated: true,
        ..TestEnvOptions::default()
    };
    let mut env = TestEnv::bootstrap(options, &[ORDERS]).await?;
    env.subscribe(ORDERS, &[ORDERS]).await?;
    let mut cluster = env.cluster.take().context("the Writer has one replica")?;
    let certificate = env.identities.pusher.display().to_string();
    let lines: Vec<String> = (0..LINES)
        .map(|number| format!("order {number}\n"))
        .collect();

    let flags = [
        "--address",
        &addresses(WRITER_PORT).join(","),
        "--tls",
        &certificate,
    ];
    let mut producer = start_producer(&[example("orders-go-produce")?], &flags, &env.dir)?;
    let mut input = producer
        .stdin
        .take()
        .context("standard input is not piped")?;
    let mut written = 0;
    for (step, part) in lines.chunks(LINES / 4).enumerate() {
        match step {
            1 => {
                let cluster_id = Bytes::copy_from_slice(&CLUSTER_ID);
                let request = TransferLeadershipRequest { cluster_id, to: 0 };
                let transfer = async |mut admin: AdminClient<_>| {
                    admin.transfer_leadership(request.clone()).await
                };
                env.api.call_admin(transfer).await?;
            }
            2 => {
                let leader = cluster.leader().await?;
                cluster.take(leader)?.kill().await?;
            }
            3 => cluster.start_stopped_replicas().await?,
            _ => {}
        }
        input.write_all(part.concat().as_bytes()).await?;
        written += u64::try_from(part.len())?;
        wait_for_end(&env, written).await?;
    }
    drop(input);
    let status = timeout(DEADLINE, producer.wait())
        .await
        .context("Go did not exit")??;
    ensure!(status.success(), "the Go producer: {status}");
    check_table(&env, &lines).await?;

    // The input is empty, so the program succeeds if an election has made this replica the leader.
    wait_until("Python stops at a follower", PROGRESS_TIMEOUT, async || {
        let [follower, _] = cluster.leader().await?.others();
        let flags = [
            "--address",
            &format!("{}:{WRITER_PORT}", follower.ip()),
            "--tls",
            &certificate,
        ];
        let mut producer = start_producer(&python_producer()?, &flags, &env.dir)?;
        Ok(!timeout(DEADLINE, producer.wait())
            .await
            .context("Python did not exit")??
            .success())
    })
    .await?;
    let log = fs::read_to_string(env.dir.join("producer.log"))?;
    ensure!(log.contains("this program does not follow it"), "{log}");
    Ok(())
}

fn start_producer(command: &[String], flags: &[&str], dir: &TestDir) -> anyhow::Result<Child> {
    let (program, arguments) = command.split_first().context("the command is empty")?;
    let log = File::options()
        .create(true)
        .append(true)
        .open(dir.join("producer.log"))?;
    let mut command = Command::new(program);
    command
        .args(arguments)
        .args(flags)
        .args(["--producer", "day-7", ORDERS]);
    command
        .stdin(Stdio::piped())
        .stdout(log.try_clone()?)
        .stderr(log)
        .kill_on_drop(true);
    command.spawn().with_context(|| format!("start {program}"))
}

/// Waits until the stream has at least `len` records.
async fn wait_for_end(env: &TestEnv, len: u64) -> anyhow::Result<()> {
    wait_until("the producer appends", PROGRESS_TIMEOUT, async || {
        Ok(env.api.stream(ORDERS).await?.next_offset >= len)
    })
    .await
}

/// Debian installs each PostgreSQL version in its own subdirectory.
const POSTGRESQL_DIR: &str = "/usr/lib/postgresql";

/// The uid of the unprivileged system user, because the server refuses to run as root.
const POSTGRESQL_UID: u32 = 65_534;
const DROP_PRIVILEGES: [&str; 4] = [
    "setpriv",
    "--reuid=65534",
    "--regid=65534",
    "--clear-groups",
];

/// A PostgreSQL server with an empty database, which is killed when it is dropped.
pub(crate) struct Postgresql {
    /// The connection URL.
    pub(crate) url: String,
    programs: PathBuf,
    _server: Process,
}

impl Postgresql {
    /// Starts a server with its data in this directory.
    pub(crate) async fn start(dir: &TestDir) -> anyhow::Result<Self> {
        let programs = programs()?;
        let port = free_port()?;
        let data = dir.join("postgresql");
        fs::create_dir(&data)?;
        chown(&data, Some(POSTGRESQL_UID), Some(POSTGRESQL_UID))?;
        // The directory belongs to root, but the server must be able to traverse it.
        fs::set_permissions(dir.join(""), Permissions::from_mode(0o711))?;

        let (program, first) = DROP_PRIVILEGES
            .split_first()
            .context("the command is empty")?;
        let mut initdb = Command::new(program);
        initdb
            .args(first)
            .arg(programs.join("initdb"))
            .current_dir("/");
        initdb.args([
            "--auth=trust",
            "--username=orders",
            "--no-locale",
            "--encoding=UTF8",
            "--no-sync",
            "--pgdata",
        ]);
        capture_stdout(initdb.arg(&data), None).await?;

        let server = programs.join("postgres").display().to_string();
        // The server logs to standard error, but readiness is detected on standard output.
        let script = format!(
            "cd / && exec \"$@\" -p {port} -F -c listen_addresses=127.0.0.1 \
             -c unix_socket_directories= -c log_line_prefix= 2>&1"
        );
        let data = data.display().to_string();
        let spec = ProcessSpec::new(
            "postgresql",
            "/bin/sh",
            "LOG:  database system is ready",
            dir,
        );
        let spec = spec
            .args(["-c", &script, "sh"])
            .args(DROP_PRIVILEGES)
            .args([server.as_str(), "-D", &data]);
        let url = format!("postgresql://orders@127.0.0.1:{port}/postgres");
        Ok(Self {
            url,
            programs,
            _server: spec.start().await?,
        })
    }

    /// Runs a query and returns one row per line, with `|` between the columns.
    pub(crate) async fn query(&self, sql: &str) -> anyhow::Result<String> {
        let mut psql = Command::new(self.programs.join("psql"));
        psql.args([
            "--no-psqlrc",
            "--no-align",
            "--tuples-only",
            "--command",
            sql,
        ]);
        psql.arg(&self.url);
        capture_stdout(&mut psql, None).await
    }
}

/// Returns the binary directory of an installed PostgreSQL version.
fn programs() -> anyhow::Result<PathBuf> {
    let versions = fs::read_dir(POSTGRESQL_DIR).into_iter().flatten().flatten();
    let mut programs = versions.map(|version| version.path().join("bin"));
    let programs = programs.find(|programs| programs.join("initdb").is_file());
    programs.context("PostgreSQL is missing; on Debian: apt-get install postgresql")
}
