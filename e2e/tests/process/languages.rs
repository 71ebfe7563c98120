//! The sample application in other languages: what it answers, and what it stores when it is
//! killed under load. Beside it, the producer in the same languages.
//!
//! A PostgreSQL server for an application that stores there.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context, ensure};
use bytes::Bytes;
use pyramid_e2e::history::Fault;
use pyramid_e2e::load::PROGRESS_TIMEOUT;
use pyramid_e2e::process::{DEADLINE, Folder, Process, Recipe, free_port, wait_until};
use pyramid_protocol::net::{TcpConnect, channel};
use pyramid_protocol::pb::v1::consumer_client::ConsumerClient;
use pyramid_protocol::pb::v1::push_response::Answer;
use pyramid_protocol::pb::v1::{Accepted, Position, PushRequest, Record, WrongOffset};
use pyramid_protocol::{Batch, Offset, Records};
use rusqlite::Connection;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::kill::{ROUNDS_VARIABLE, kill};
use crate::run::{ORDERS, Run, Suite, count_of, least_of};
use crate::world::{Ground, World, application_recipe};

/// Kills of one application, unless the variable says otherwise.
const KILLS: u32 = 3;

/// At this one it has lost its database, too.
const KILL_WITH_LOSS: u32 = 1;

/// Lines that a producer appends, 100 at a time. Half of them fit into a pipe.
const LINES: usize = 2_000;

/// The largest id of a stream: not every language has such numbers by itself.
const STREAM_ID: u64 = (1 << 53) - 1;

fn python() -> anyhow::Result<Vec<String>> {
    let program = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples/orders-python/orders.py");
    Ok(vec![example("python/bin/python")?, program.to_owned()])
}

fn go() -> anyhow::Result<Vec<String>> {
    Ok(vec![example("orders-go")?])
}

/// What `make examples` has made.
pub(crate) fn example(name: &str) -> anyhow::Result<String> {
    let path = format!("{}/../.tools/{name}", env!("CARGO_MANIFEST_DIR"));
    ensure!(Path::new(&path).is_file(), "{name} is not there; make it with `make examples`");
    Ok(path)
}

#[tokio::test(flavor = "multi_thread")]
async fn in_python_each_record_takes_effect_once_through_kill_9() {
    judge("orders in Python", python().unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn in_go_each_record_takes_effect_once_through_kill_9() {
    judge("orders in Go", go().unwrap()).await;
}

async fn judge(name: &'static str, command: Vec<String>) {
    let kills = count_of(ROUNDS_VARIABLE, KILLS);
    let mut suite = Suite::new(name, least_of(kills, [Fault::KillApplication]));
    suite.ground.application = Some(command);
    let kill_all = async |run: &mut Run| {
        for number in 0..kills {
            run.under_load().await?;
            kill(run, Fault::KillApplication, number == KILL_WITH_LOSS).await?;
        }
        Ok(())
    };
    suite.judge(kill_all).await;
}

#[tokio::test]
async fn in_python_each_answer_is_that_of_the_protocol() {
    answers(&python().unwrap()).await.unwrap();
}

#[tokio::test]
async fn in_go_each_answer_is_that_of_the_protocol() {
    answers(&go().unwrap()).await.unwrap();
}

#[tokio::test]
async fn in_python_each_answer_is_the_same_with_postgresql() {
    answers_with_postgresql(&python().unwrap()).await.unwrap();
}

#[tokio::test]
async fn in_go_each_answer_is_the_same_with_postgresql() {
    answers_with_postgresql(&go().unwrap()).await.unwrap();
}

async fn answers_with_postgresql(command: &[String]) -> anyhow::Result<()> {
    let folder = Folder::new()?;
    let server = Postgresql::start(&folder).await?;
    compare_answers(command, Path::new(&server.url), &folder).await?;
    let query = "SELECT stream, \"offset\", encode(body, 'escape') FROM orders ORDER BY 2";
    let rows = server.query(query).await?;
    ensure!(rows == "orders|0|a\norders|1|\norders|2|c\norders|3|d\n", "{rows}");
    Ok(())
}

async fn answers(command: &[String]) -> anyhow::Result<()> {
    let folder = Folder::new()?;
    let database = folder.join("orders.db");
    compare_answers(command, &database, &folder).await?;
    let database = Connection::open(database)?;
    let mut query = database.prepare("SELECT stream, offset, body FROM orders ORDER BY offset")?;
    let rows = query.query_map([], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?)))?;
    let rows: Vec<(String, u64, Vec<u8>)> = rows.collect::<Result<_, _>>()?;
    let expected = [(0_u64, "a"), (1, ""), (2, "c"), (3, "d")]
        .map(|(offset, body)| ("orders".to_owned(), offset, body.as_bytes().to_vec()));
    ensure!(rows == expected, "{rows:?}");
    Ok(())
}

/// Goes through the table of `docs/push-protocol.md`, and leaves four records in the database.
async fn compare_answers(
    command: &[String],
    database: &Path,
    folder: &Folder,
) -> anyhow::Result<()> {
    let port = free_port()?;
    let recipe = application_recipe(command, port, database, folder)?;
    let application = recipe.start().await?;
    let mut client =
        ConsumerClient::new(channel(Arc::new(TcpConnect), &format!("127.0.0.1:{port}"))?);

    let three = push("orders", Some(at(0)), &[batch(0, &["a", ""]), batch(2, &["c"])], at(3));
    let here = wrong_offset(Some(at(3)));
    let other_epoch = Position { epoch: 2, ..at(3) };
    let other_stream = Position { stream_id: 7, ..at(3) };
    let cases = [
        ("records before any position", three.clone(), wrong_offset(None)),
        ("the first question", push("orders", None, &[], at(0)), accepted(at(0))),
        ("records", three.clone(), accepted(at(3))),
        ("the same records", three.clone(), here.clone()),
        ("the question of a new pusher", push("orders", None, &[], at(0)), here.clone()),
        ("a question", push("orders", Some(at(3)), &[], at(3)), accepted(at(3))),
        ("another epoch", push("orders", Some(other_epoch), &[], other_epoch), here.clone()),
        ("another stream", push("orders", Some(other_stream), &[], other_stream), here.clone()),
        ("a second name", push("returns", None, &[], at(5)), accepted(at(5))),
    ];
    for (what, push, expected) in cases {
        let answer = client.push(push).await.context(what)?.into_inner().answer;
        ensure!(answer.as_ref() == Some(&expected), "{what}: {answer:?}");
    }

    // Two at once, as after a timeout: one of them takes effect.
    let fourth = push("orders", Some(at(3)), &[batch(3, &["d"])], at(4));
    let mut other = client.clone();
    let (one, two) = tokio::join!(client.push(fourth.clone()), other.push(fourth.clone()));
    let answers = [one?.into_inner().answer, two?.into_inner().answer];
    let here = wrong_offset(Some(at(4)));
    let is_once = answers.contains(&Some(accepted(at(4)))) && answers.contains(&Some(here.clone()));
    ensure!(is_once, "two pushes at once: {answers:?}");

    // As if the answer had been lost.
    application.kill().await?;
    let _application = recipe.start().await?;
    let answer = client.push(fourth).await?.into_inner().answer;
    ensure!(answer == Some(here), "the same records after a kill: {answer:?}");
    Ok(())
}

#[tokio::test]
async fn in_python_each_line_is_appended_once_through_kill_9() {
    let program = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples/orders-python/produce.py");
    let command = [example("python/bin/python").unwrap(), program.to_owned()];
    produces(&command).await.unwrap();
}

#[tokio::test]
async fn in_go_each_line_is_appended_once_through_kill_9() {
    produces(&[example("orders-go-produce").unwrap()]).await.unwrap();
}

/// Kills a producer that appends through the pusher. Another one of the same name continues at the
/// Writer, with the certificate of the pusher, and then the Writer is killed.
async fn produces(command: &[String]) -> anyhow::Result<()> {
    let mut world = World::found(Ground::default(), &[ORDERS]).await?;
    world.subscribe(ORDERS, &[ORDERS]).await?;
    let lines: Vec<String> = (0..LINES).map(|number| format!("order {number}\n")).collect();
    let (first, second) = lines.split_at(LINES / 2);
    let (first_len, len) = (u64::try_from(first.len())?, u64::try_from(LINES)?);

    let pusher = format!("127.0.0.1:{}", world.ports.local);
    let mut producer = start_producer(command, &["--address", pusher.as_str()], &world.folder)?;
    // It stays open: the producer waits for more lines until it is killed.
    let mut input = producer.stdin.take().context("standard input is a pipe")?;
    input.write_all(first.concat().as_bytes()).await?;
    wait_for_end(&world, 1).await?;
    producer.kill().await?;

    let writer = format!("127.0.0.1:{}", world.ports.writer);
    let certificate = world.identities.pusher.display().to_string();
    let flags = ["--address", writer.as_str(), "--tls", certificate.as_str()];
    let mut producer = start_producer(command, &flags, &world.folder)?;
    let mut input = producer.stdin.take().context("standard input is a pipe")?;
    input.write_all(first.concat().as_bytes()).await?;
    wait_for_end(&world, first_len).await?;
    world.running.writer.take().context("the Writer runs")?.kill().await?;
    input.write_all(second.concat().as_bytes()).await?;
    world.start_writer().await?;
    drop(input);
    let status =
        timeout(DEADLINE, producer.wait()).await.context("the producer does not end")??;
    ensure!(status.success(), "the producer: {status}");

    wait_until("everything is pushed", PROGRESS_TIMEOUT, async || {
        Ok(world.position(ORDERS)? >= Some(len))
    })
    .await?;
    let (rows, _) = world.table(ORDERS)?;
    let lines = lines.iter().map(|line| line.trim_end().as_bytes().to_vec());
    let expected: Vec<(u64, Vec<u8>)> = (0..).zip(lines).collect();
    // Not with assert_eq, which would print all of them.
    ensure!(rows == expected, "{} rows of {LINES} lines", rows.len());
    Ok(())
}

fn start_producer(command: &[String], flags: &[&str], folder: &Folder) -> anyhow::Result<Child> {
    let (program, arguments) = command.split_first().context("a command has a program")?;
    let log = File::options().create(true).append(true).open(folder.join("producer.log"))?;
    let mut command = Command::new(program);
    command.args(arguments).args(flags).args(["--producer", "day-7", ORDERS]);
    command.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log).kill_on_drop(true);
    command.spawn().with_context(|| format!("start {program}"))
}

/// Waits until the stream has so many records.
async fn wait_for_end(world: &World, len: u64) -> anyhow::Result<()> {
    wait_until("the producer appends", PROGRESS_TIMEOUT, async || {
        Ok(world.stream(ORDERS).await?.next_offset >= len)
    })
    .await
}

fn at(offset: u64) -> Position {
    Position { stream_id: STREAM_ID, epoch: 1, offset }
}

fn batch(base: u64, bodies: &[&str]) -> Bytes {
    let records: Vec<Record> = bodies
        .iter()
        .map(|body| Record { value: Bytes::copy_from_slice(body.as_bytes()), headers: vec![] })
        .collect();
    let records = Records::encode(&records).expect("they are small");
    Batch::new(Offset::new(base), 1, &records).encode()
}

fn push(stream: &str, base: Option<Position>, batches: &[Bytes], next: Position) -> PushRequest {
    PushRequest {
        subscription: "till".into(),
        stream: stream.into(),
        base,
        batches: batches.to_vec(),
        next: Some(next),
        stream_next_offset: next.offset,
    }
}

fn accepted(next: Position) -> Answer {
    Answer::Accepted(Accepted { next: Some(next) })
}

fn wrong_offset(stored: Option<Position>) -> Answer {
    Answer::WrongOffset(WrongOffset { stored })
}

/// Debian installs each version in a folder of its own.
const VERSIONS: &str = "/usr/lib/postgresql";

/// The server refuses to run as root: this is `nobody`.
const USER: u32 = 65_534;
const AS_USER: [&str; 4] = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];

/// A server with an empty database, which is killed when this is dropped.
pub(crate) struct Postgresql {
    /// Names the database.
    pub(crate) url: String,
    programs: PathBuf,
    _server: Process,
}

impl Postgresql {
    /// Starts it, with its data in this folder.
    pub(crate) async fn start(folder: &Folder) -> anyhow::Result<Self> {
        let (programs, port) = (programs()?, free_port()?);
        let data = folder.join("postgresql");
        fs::create_dir(&data)?;
        chown(&data, Some(USER), Some(USER))?;
        // The folder belongs to root, and the server must reach its data below it.
        fs::set_permissions(folder.join(""), Permissions::from_mode(0o711))?;

        let (program, first) = AS_USER.split_first().context("a command has a program")?;
        let mut initdb = Command::new(program);
        initdb.args(first).arg(programs.join("initdb")).current_dir("/");
        initdb.args(["--auth=trust", "--username=orders", "--no-locale", "--no-sync", "--pgdata"]);
        output(initdb.arg(&data)).await?;

        let server = programs.join("postgres").display().to_string();
        let (data, port_flag) = (data.display().to_string(), port.to_string());
        // The server logs to standard error, and a recipe waits for a line of standard output.
        let shell = ["-c", "cd / && exec \"$@\" 2>&1", "sh"];
        let flags = [
            server.as_str(),
            "-D",
            data.as_str(),
            "-p",
            port_flag.as_str(),
            "-F",
            "-c",
            "listen_addresses=127.0.0.1",
            "-c",
            "unix_socket_directories=",
            "-c",
            "log_line_prefix=",
        ];
        let arguments = shell.into_iter().chain(AS_USER).chain(flags).map(str::to_owned);
        let recipe = Recipe {
            name: "postgresql".to_owned(),
            program: "/bin/sh".into(),
            arguments: arguments.collect(),
            ready: "LOG:  database system is ready".to_owned(),
            log: folder.join("postgresql.log"),
        };
        let url = format!("postgresql://orders@127.0.0.1:{port}/postgres");
        Ok(Self { url, programs, _server: recipe.start().await? })
    }

    /// The rows of a query, one a line, with `|` between the columns.
    pub(crate) async fn query(&self, sql: &str) -> anyhow::Result<String> {
        let mut psql = Command::new(self.programs.join("psql"));
        psql.args(["--no-psqlrc", "--no-align", "--tuples-only", "--command", sql]);
        psql.arg(&self.url);
        output(&mut psql).await
    }
}

/// The folder with the programs of one of the installed versions.
fn programs() -> anyhow::Result<PathBuf> {
    let versions = fs::read_dir(VERSIONS).into_iter().flatten().flatten();
    let mut programs = versions.map(|version| version.path().join("bin"));
    let programs = programs.find(|programs| programs.join("initdb").is_file());
    programs.context("PostgreSQL is missing; on Debian: apt-get install postgresql")
}

/// What a program prints.
async fn output(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output().await.with_context(|| format!("start {command:?}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {}\n{errors}", output.status);
    Ok(String::from_utf8(output.stdout)?)
}
