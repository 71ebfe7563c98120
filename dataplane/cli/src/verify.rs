//! `pyramid verify`: is everything in the object store what was stored?
//!
//! Needs the objects and the key file, no Writer: a backup can be verified on any machine. With a
//! Writer it is also compared with what the Writer refers to.
//!
//! What a Writer refers to: of each stream the chunks, by the SHA-256 of their heads.
//!
//! A Writer tells it as the locations of a read. They hold keys of chunks, which are dropped here.
//!
//! A report for people and for programs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use pyramid_client::Client;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{Offset, StreamId};
use pyramid_storage::object_store::StoreSettings;
use pyramid_storage::verify::{
    self, Expected, Finding, Head, Kind, Note, NoteKind, Options, Report, Span, StreamLabel,
    WriterView,
};
use pyramid_storage::{ClusterId, Keks, ObjectNames, ObjectStore};
use pyramid_writer::config::ObjectArgs;
use serde_json::{Map, Value, json};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::connection;
use crate::dev_dir::{self, store};
use crate::output::{Format, Output, Progress, bytes, counted, remark, table, unless_closed};
use crate::signals::{Interrupt, Interrupted};

/// Something is damaged or missing.
const FOUND: u8 = 1;
/// The object store could not be read, so nothing is known about a part of it (`EX_IOERR`).
const UNREADABLE: u8 = 74;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid verify                               all that the `pyramid dev` of ./.pyramid has stored;
                                               it may run or be stopped
  pyramid verify --stream orders --output json
  pyramid verify --object-store file:backup/objects --kek-file kek
  pyramid verify --object-store s3://records --object-prefix eu --s3-region eu-central-1 \\
                 --kek-file kek --writer writer.example:7400 --tls tls

Every object is read from its first byte to its last, decrypted and followed from chunk to chunk.
Objects alone do not show whether the last chunks of a stream are gone; a Writer does.

Exit codes: 0 all is as it was stored; 1 something is damaged, missing or not known, or the command
failed; 2 the command line is wrong; 74 the object store could not be read.")]
pub(crate) struct Args {
    /// Where the objects are: `s3://BUCKET` or `file:DIR`. Default: in the data directory.
    #[arg(long, env = "PYRAMID_OBJECT_STORE", value_name = "URL")]
    object_store: Option<String>,

    #[command(flatten)]
    objects: ObjectArgs,

    /// The key file of the Writer. Default: that of the data directory, whose `pyramid dev` is then
    /// asked, too, if it runs.
    #[arg(long, env = "PYRAMID_KEK_FILE", value_name = "FILE")]
    kek_file: Option<PathBuf>,

    /// Which cluster, as 32 hexadecimal digits. Default: the one whose objects are there.
    #[arg(long, value_name = "ID")]
    cluster: Option<ClusterId>,

    /// Only this stream. May be given several times. Default: all, and whatever else lies there.
    #[arg(long = "stream", value_name = "NAME")]
    streams: Vec<String>,

    #[command(flatten)]
    connection: connection::Args,
}

/// The object store does not answer. Says nothing about what it holds.
#[derive(Debug, thiserror::Error)]
#[error("the object store could not be read; nothing is known about what it holds")]
pub(crate) struct Unreadable;

/// The exit code of a command that failed.
pub(crate) fn exit_code(error: &anyhow::Error) -> u8 {
    if error.is::<Unreadable>() { UNREADABLE } else { FOUND }
}

/// What is verified.
struct Subject {
    settings: StoreSettings,
    /// In front of all keys.
    prefix: String,
    keks: Keks,
    /// To be compared with, if there is a Writer.
    writer: Option<connection::Args>,
}

/// Verifies, and says what was found. Returns the exit code.
///
/// # Errors
///
/// There is nothing to verify, or it cannot be read.
pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<u8> {
    let Args { object_store, objects, kek_file, cluster, streams, connection } = args;
    let subject = subject(object_store, objects, kek_file, connection)?;
    let (store, names) = open(&subject.settings, &subject.prefix, cluster).await?;
    let cluster = names.cluster_id();
    // First what the Writer refers to: all of it is stored already.
    let writer = match subject.writer {
        Some(connection) => Some(view(connection, cluster, &streams).await?),
        None => None,
    };
    let known = writer.as_ref().map(|writer| writer.streams.keys().copied().collect());
    let report = verify_all(store, &names, &subject.keks, streams, writer).await?;
    unless_closed(print_report(&report, known.as_ref(), output))?;
    Ok(code(&report))
}

/// The objects of one cluster, to be read. Without `cluster` there must be only one.
///
/// # Errors
///
/// There are none, or it is not known whose are meant.
pub(crate) async fn open(
    settings: &StoreSettings,
    prefix: &str,
    cluster: Option<ClusterId>,
) -> anyhow::Result<(Arc<dyn ObjectStore>, ObjectNames)> {
    if let StoreSettings::Directory(directory) = settings
        && !directory.is_dir()
    {
        bail!("there is no directory {}; look at --object-store", directory.display());
    }
    let store = settings.open_to_read().await;
    let store = store.map_err(anyhow::Error::from).context(Unreadable)?;
    let cluster = match cluster {
        Some(cluster) => cluster,
        None => only_cluster(Arc::clone(&store), prefix, settings).await?,
    };
    let names = ObjectNames::new(prefix, cluster).context("--object-prefix")?;
    Ok((store, names))
}

/// Verifies the chunks that a recovery would refer to, and says what was found. Returns the exit code. `now`
/// tells what the Writer refers to afterwards: a long verification misses what was trimmed while it ran.
///
/// # Errors
///
/// They cannot be read.
pub(crate) async fn of_recovery(
    store: Arc<dyn ObjectStore>,
    names: &ObjectNames,
    keks: &Keks,
    expected: WriterView,
    now: impl Future<Output = anyhow::Result<WriterView>>,
    output: &mut Output,
) -> anyhow::Result<u8> {
    let known = expected.streams.keys().copied().collect();
    let mut report = verify_all(store, names, keks, Vec::new(), Some(expected)).await?;
    if !report.is_clean() {
        let now = now.await?;
        let before = report.findings.len();
        report.findings.retain(|finding| !is_trimmed(finding, &now));
        let trimmed = u64::try_from(before - report.findings.len())?;
        report.finding_count = report.finding_count.saturating_sub(trimmed);
    }
    unless_closed(print_report(&report, Some(&known), output))?;
    Ok(code(&report))
}

/// Whether a finding is that the objects are gone which nothing refers to any more.
fn is_trimmed(finding: &Finding, now: &WriterView) -> bool {
    let Finding { kind: Kind::Missing, stream: Some(stream), offsets: Some(offsets), .. } = finding
    else {
        return false;
    };
    let expected = now.streams.get(&stream.id);
    expected.is_none_or(|expected| offsets.to.is_some_and(|to| to <= expected.first_offset))
}

fn code(report: &Report) -> u8 {
    let is_unreadable = |kind: &Kind| matches!(kind, Kind::Unreadable { .. });
    if report.is_clean() {
        0
    } else if report.findings.iter().all(|finding| is_unreadable(&finding.kind)) {
        UNREADABLE
    } else {
        FOUND
    }
}

fn subject(
    object_store: Option<String>,
    objects: ObjectArgs,
    kek_file: Option<PathBuf>,
    connection: connection::Args,
) -> anyhow::Result<Subject> {
    let data_dir = connection.data_dir().to_owned();
    let url = match object_store {
        Some(url) => url,
        None => format!("file:{}", objects_of(&data_dir)?.display()),
    };
    let (settings, prefix) = objects.into_settings(&url)?;
    // With a key file of its own it is a copy, and no business of a Writer that nobody has named.
    let is_asked =
        connection.names_a_writer() || (kek_file.is_none() && dev_dir::is_used(&data_dir)?);
    let keks = Keks::load(&kek_file.unwrap_or_else(|| data_dir.join("kek")))?;
    Ok(Subject { settings, prefix, keks, writer: is_asked.then_some(connection) })
}

/// The objects of a `pyramid dev`, whether it runs or not.
pub(crate) fn objects_of(data_dir: &Path) -> anyhow::Result<PathBuf> {
    if let Some(elsewhere) = store::elsewhere(data_dir)? {
        bail!(
            "{} keeps its chunks in {elsewhere}; give --object-store and the flags of S3 as to \
             `pyramid dev`",
            data_dir.display()
        );
    }
    let objects = data_dir.join("objects");
    if !objects.is_dir() {
        bail!(
            "{} has no objects of a `pyramid dev`; give --data-dir, or --object-store and \
             --kek-file",
            data_dir.display()
        );
    }
    Ok(objects)
}

async fn only_cluster(
    store: Arc<dyn ObjectStore>,
    prefix: &str,
    settings: &StoreSettings,
) -> anyhow::Result<ClusterId> {
    let found = verify::clusters(store, prefix).await.map_err(explain)?;
    let with_file = || found.iter().filter(|cluster| cluster.has_cluster_file);
    let place = if prefix.is_empty() {
        settings.to_string()
    } else {
        format!("{settings} below {prefix}/")
    };
    match (with_file().count(), &found[..]) {
        (1, _) => with_file().map(|cluster| cluster.id).next().context("one is there"),
        (0, [lost]) => Ok(lost.id),
        (_, []) => Err(anyhow!(
            "{place} has no objects of Pyramid; look at --object-store and --object-prefix"
        )),
        (_, several) => {
            let ids: Vec<_> = several.iter().map(|cluster| cluster.id.to_string()).collect();
            Err(anyhow!(
                "{place} has objects of several clusters; give --cluster with one of {}",
                ids.join(", ")
            ))
        }
    }
}

async fn verify_all(
    store: Arc<dyn ObjectStore>,
    names: &ObjectNames,
    keks: &Keks,
    streams: Vec<String>,
    writer: Option<WriterView>,
) -> anyhow::Result<Report> {
    let progress = Progress::bytes();
    let mut total = JoinSet::new();
    if !progress.is_hidden() && streams.is_empty() {
        let (store, prefix) = (Arc::clone(&store), names.root_prefix());
        let progress = progress.clone();
        total.spawn(async move {
            // Without it nobody is told how long it takes, and that is all.
            if let Ok(total) = stored_bytes(&*store, &prefix).await {
                progress.bytes_total(total);
            }
        });
    }
    let options = Options { streams, writer, ..Options::default() };
    let mut tell = |done: verify::Progress| progress.set(done.bytes);
    let interrupt = Interrupt::listen()?;
    tokio::select! {
        biased;
        () = interrupt.asked() => Err(Interrupted.into()),
        verified = verify::verify(store, names, keks, &options, &mut tell) => {
            verified.map_err(explain)
        }
    }
}

/// The length of all objects together.
async fn stored_bytes(
    store: &dyn ObjectStore,
    prefix: &str,
) -> Result<u64, pyramid_storage::object_store::Error> {
    let mut total = 0;
    let mut after = None;
    loop {
        let page = store.list(prefix, after.as_ref()).await?;
        total += page.objects.iter().map(|object| object.len).sum::<u64>();
        match page.objects.into_iter().next_back() {
            Some(last) if page.more => after = Some(last.key),
            _ => return Ok(total),
        }
    }
}

fn explain(error: verify::Error) -> anyhow::Error {
    match error {
        verify::Error::Store(_) | verify::Error::GaveUp { .. } => {
            anyhow::Error::from(error).context(Unreadable)
        }
        verify::Error::NoStream { .. } | verify::Error::NothingThere { .. } => error.into(),
    }
}

/// Streams of one page.
const PAGE_LEN: u32 = 1000;
/// Reads of one stream that may end without a chunk before the Writer is given up.
const TRIES_MAX: u32 = 5;
/// At least this long between two of them.
const WAIT_MIN: Duration = Duration::from_millis(200);
/// How long the next item of a read may take.
const ITEM_TIMEOUT: Duration = Duration::from_secs(10);

/// Asks for all streams, or those of these names.
async fn view(
    connection: connection::Args,
    cluster_id: ClusterId,
    names: &[String],
) -> anyhow::Result<WriterView> {
    let client = connection.client().await?;
    let mut streams = BTreeMap::new();
    let mut after = String::new();
    loop {
        let request = pb::ListStreamsRequest { after, prefix: String::new(), limit: PAGE_LEN };
        let page = client.list_streams(request).await?;
        for info in &page.streams {
            if !names.is_empty() && !names.contains(&info.name) {
                continue;
            }
            let Some(stream_id) = StreamId::new(info.stream_id) else { continue };
            if let Some(expected) = expected(&client, info, cluster_id).await? {
                streams.insert(stream_id, expected);
            }
        }
        after = match page.streams.last() {
            Some(last) if page.more => last.name.clone(),
            Some(_) | None => return Ok(WriterView { streams }),
        };
    }
}

/// `None`: the stream was deleted meanwhile, or may not be read; it is verified by itself.
async fn expected(
    client: &Client,
    info: &pb::StreamInfo,
    cluster_id: ClusterId,
) -> anyhow::Result<Option<Expected>> {
    let mut first = info.first_offset;
    let mut heads: Vec<Head> = Vec::new();
    let mut failures = 0;
    loop {
        let from = heads.last().map_or(first, |head| head.next_offset.get());
        if from >= info.shipped_offset {
            break;
        }
        let before = heads.len();
        let Err(refusal) = read(client, info, from, cluster_id, &mut heads).await? else {
            // It has ended, after as many locations as it gives at once.
            failures = if heads.len() == before { failures + 1 } else { 0 };
            if failures == TRIES_MAX {
                bail!("the Writer does not tell where the chunks of {} are", info.name);
            }
            continue;
        };
        match (refusal.reason(), &refusal.detail) {
            (Reason::Trimmed, Some(Detail::FirstOffset(trimmed))) if *trimmed > from => {
                first = *trimmed;
                heads.clear();
            }
            (Reason::NotFound | Reason::StreamRecreated, _) => return Ok(None),
            (Reason::Denied, _) => {
                remark(&format!(
                    "{} is verified without the Writer, which does not let this identity read it",
                    info.name
                ));
                return Ok(None);
            }
            _ if refusal.retry && failures < TRIES_MAX => {
                failures += 1;
                let wait = Duration::from_millis(refusal.retry_after_ms.into());
                sleep(wait.max(WAIT_MIN)).await;
            }
            _ => bail!("ask the Writer for the chunks of {}: {}", info.name, refusal.message),
        }
    }
    Ok(Some(Expected {
        name: info.name.clone(),
        first_offset: Offset::new(first),
        shipped_offset: Offset::new(info.shipped_offset.max(first)),
        heads,
    }))
}

/// One read from `from` on: takes the locations it gives. The inner error is the Writer's refusal.
async fn read(
    client: &Client,
    info: &pb::StreamInfo,
    from: u64,
    cluster_id: ClusterId,
    heads: &mut Vec<Head>,
) -> anyhow::Result<Result<(), Refusal>> {
    let request = pb::ReadRequest {
        stream: info.name.clone(),
        stream_id: Some(info.stream_id),
        start: Some(pb::read_request::Start::Offset(from)),
        want_locations: true,
        ..pb::ReadRequest::default()
    };
    let writer = client.writer();
    let refused = |refusal: Refusal| {
        writer.failed(&refusal);
        Ok(Err(refusal))
    };
    let late = || Refusal::unknown(Reason::Unavailable, "no answer in time");
    let mut calls = writer.calls();
    let mut items = match timeout(ITEM_TIMEOUT, calls.read(request)).await {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status)) => return refused(Refusal::from_status(&status)),
        Err(_elapsed) => return refused(late()),
    };
    loop {
        let item = match timeout(ITEM_TIMEOUT, items.message()).await {
            Ok(Ok(Some(response))) => response.item,
            Ok(Ok(None)) => return Ok(Ok(())),
            Ok(Err(status)) => return refused(Refusal::from_status(&status)),
            Err(_elapsed) => return refused(late()),
        };
        match item {
            Some(Item::Chunk(location)) => {
                let head = head(&location, info, cluster_id)?;
                if !follows(heads.last(), from, &head) {
                    let expected = heads.last().map_or(from, |last| last.next_offset.get());
                    bail!(
                        "the Writer tells of {} a chunk from {} to {} where {expected} comes next; \
                         that is a fault of the Writer",
                        info.name,
                        head.base_offset.get(),
                        head.next_offset.get()
                    );
                }
                heads.push(head);
            }
            Some(Item::Start(_)) => {}
            Some(Item::Refused(refusal)) => return refused(refusal),
            // What is not in a chunk is not in the object store.
            Some(Item::Moved(_) | Item::Batches(_) | Item::CaughtUp(_)) | None => {
                return Ok(Ok(()));
            }
        }
    }
}

/// Whether a chunk comes next. One that does not would be asked for without end.
fn follows(last: Option<&Head>, from: u64, head: &Head) -> bool {
    let (base, next) = (head.base_offset.get(), head.next_offset.get());
    match last {
        Some(last) => base == last.next_offset.get() && base < next,
        // The stream was trimmed in the middle of it.
        None => base <= from && from < next,
    }
}

fn head(
    location: &pb::ChunkLocation,
    info: &pb::StreamInfo,
    cluster_id: ClusterId,
) -> anyhow::Result<Head> {
    let found = ClusterId::from_slice(&location.cluster_id);
    if found != Some(cluster_id) {
        let found = found.map_or_else(|| "another one".to_owned(), |found| found.to_string());
        bail!(
            "the Writer is that of the cluster {found}, and the objects are those of {cluster_id}; \
             look at --writer and --cluster"
        );
    }
    let head_sha256 = location.head_sha256.as_ref().try_into();
    let head_sha256 = head_sha256
        .map_err(|_length| anyhow!("the Writer names a chunk of {} without its hash", info.name))?;
    Ok(Head {
        base_offset: Offset::new(location.base_offset),
        next_offset: Offset::new(location.next_offset),
        head_sha256,
    })
}

/// Behind the name of a stream that the Writer does not list.
const NOT_LISTED: &str = " (not listed)";

/// Findings, and notes, that text shows. JSON has all.
const SHOWN_MAX: usize = 100;

/// Prints it. `known` are the streams of the Writer that it was compared with.
fn print_report(
    report: &Report,
    known: Option<&BTreeSet<StreamId>>,
    output: &mut Output,
) -> anyhow::Result<()> {
    match output.format() {
        Format::Json => output.json(&to_json(report, known))?,
        Format::Text => {
            for line in to_text(report, known) {
                output.line(line)?;
            }
        }
    }
    output.flush()
}

fn to_text(report: &Report, known: Option<&BTreeSet<StreamId>>) -> Vec<String> {
    let rows: Vec<Vec<String>> = report
        .streams
        .iter()
        .map(|stream| {
            let name = stream.name.clone();
            let mut name = name.unwrap_or_else(|| format!("id {}", stream.stream_id));
            if known.is_some_and(|known| !known.contains(&stream.stream_id)) {
                name.push_str(NOT_LISTED);
            }
            vec![
                name,
                stream.first_offset.to_string(),
                stream.next_offset.to_string(),
                stream.chunks.to_string(),
                stream.records.to_string(),
                bytes(stream.stored_bytes),
                bytes(stream.plain_bytes),
            ]
        })
        .collect();
    let heading = ["STREAM", "FIRST", "NEXT", "CHUNKS", "RECORDS", "STORED", "UNPACKED"];
    let mut lines = table(1, &heading, &rows);
    if rows.iter().flatten().any(|cell| cell.ends_with(NOT_LISTED)) {
        lines.push(
            "not listed: the Writer has removed the stream, and its objects go soon; or this identity \
             may not use it"
                .to_owned(),
        );
    }
    lines.push(String::new());
    for finding in report.findings.iter().take(SHOWN_MAX) {
        lines.push(format!("{}: {}", finding.kind.word(), concerns(finding)));
        lines.push(format!("  {}", advice(&finding.kind)));
    }
    lines.extend(more(report.finding_count, "finding"));
    for note in report.notes.iter().take(SHOWN_MAX) {
        lines.push(format!("note: {}", note_text(note)));
    }
    lines.extend(more(report.note_count, "note"));
    if report.finding_count + report.note_count > 0 {
        lines.push(String::new());
    }
    let objects = counted(report.objects, "object");
    lines.push(format!("{objects}, {}, of the cluster {}", bytes(report.bytes), report.cluster_id));
    lines.push(match (report.is_clean(), known.is_some()) {
        (true, true) => {
            "clean: every byte is what the Writer stored, and all that it refers to is there"
                .to_owned()
        }
        (true, false) => "clean: every byte is what a Writer stored; without one it is not known \
                          whether the ends of streams are there"
            .to_owned(),
        (false, _) => format!("not clean: {}", counted(report.finding_count, "finding")),
    });
    lines
}

fn more(count: u64, what: &str) -> Option<String> {
    let hidden = count.checked_sub(u64::try_from(SHOWN_MAX).ok()?).filter(|hidden| *hidden > 0)?;
    Some(format!("and {}; --output json shows them", counted(hidden, &format!("more {what}"))))
}

/// What a finding is about: stream, offsets, object.
fn concerns(finding: &Finding) -> String {
    place(finding.stream.as_ref(), finding.offsets, finding.object.as_deref())
}

fn place(stream: Option<&StreamLabel>, offsets: Option<Span>, object: Option<&str>) -> String {
    let mut parts = Vec::new();
    if let Some(stream) = stream {
        parts.push(match &stream.name {
            Some(name) => format!("stream {name}"),
            None => format!("stream id {}", stream.id),
        });
    }
    match offsets {
        Some(Span { from, to: Some(to) }) => parts.push(format!("offsets {from} to below {to}")),
        Some(Span { from, to: None }) => parts.push(format!("offsets from {from} on")),
        None => {}
    }
    parts.extend(object.map(ToOwned::to_owned));
    parts.join(", ")
}

/// What it means, and what to do.
fn advice(kind: &Kind) -> String {
    let restore = "restore it from an older version or a copy of the bucket";
    match kind {
        Kind::Damaged => format!("it is not what was stored; {restore}"),
        Kind::Misplaced => {
            format!("it is a whole object, but not the one that this name belongs to; {restore}")
        }
        Kind::Missing => {
            "no object holds these offsets; restore the objects from an older version \
                          or a copy of the bucket"
                .to_owned()
        }
        Kind::BrokenChain => {
            "it does not follow the chunk before it: one of the two is of another \
                              history; restore the right one from a copy of the bucket"
                .to_owned()
        }
        Kind::MissingKey => {
            "the stream's key object k/<stream id>-*.pyk is gone, and nothing opens \
                             its chunks without it; restore it from a copy of the bucket"
                .to_owned()
        }
        Kind::WrongKek { kek_id, is_known: true } => format!(
            "the key {kek_id:?} of the key file does not open it; give --kek-file with the key \
             file of this Writer"
        ),
        Kind::WrongKek { kek_id, is_known: false } => format!(
            "the key file has no key {kek_id:?}; give --kek-file with a key file that has it"
        ),
        Kind::MissingClusterFile => {
            "the cluster's own file is gone, and a Writer stops without it; \
                                     restore it from a copy of the bucket"
                .to_owned()
        }
        Kind::Foreign => {
            "it is not an object of this cluster; find out who puts it there".to_owned()
        }
        Kind::UnknownVersion => "this build does not know its version: verify with the build of \
                                 the Writer; if that is this one, the object is damaged"
            .to_owned(),
        Kind::Unreadable { reason } => format!("it could not be read: {reason}"),
    }
}

fn note_text(note: &Note) -> String {
    let Note { kind, object, stream, offsets } = note;
    let place = place(stream.as_ref(), *offsets, object.as_deref());
    match kind {
        NoteKind::Extra => format!("{place}: good, and not needed"),
        NoteKind::BadExtra { problem } => {
            format!(
                "{place}: {}, and not needed, since another object stands for it",
                problem.word()
            )
        }
        NoteKind::BeginsLater => {
            format!("{place}: not there; that is right if they were trimmed")
        }
        NoteKind::DeletedStream => {
            format!("{place}: chunks without a key, of a stream that the Writer does not have")
        }
    }
}

fn to_json(report: &Report, known: Option<&BTreeSet<StreamId>>) -> Value {
    let streams = report.streams.iter().map(|stream| {
        json!({
            "name": stream.name,
            "stream_id": stream.stream_id.get(),
            "listed": known.map(|known| known.contains(&stream.stream_id)),
            "first_offset": stream.first_offset.get(),
            "next_offset": stream.next_offset.get(),
            "chunks": stream.chunks,
            "records": stream.records,
            "stored_bytes": stream.stored_bytes,
            "plain_bytes": stream.plain_bytes,
        })
    });
    let findings = report.findings.iter().map(|finding| {
        let Finding { kind, object, stream, offsets } = finding;
        let mut json = concerned(kind.word(), stream.as_ref(), *offsets, object.as_ref());
        json.insert("advice".to_owned(), advice(kind).into());
        Value::Object(json)
    });
    let notes = report.notes.iter().map(|note| {
        let Note { kind, object, stream, offsets } = note;
        let mut json = concerned(kind.word(), stream.as_ref(), *offsets, object.as_ref());
        if let NoteKind::BadExtra { problem } = kind {
            json.insert("problem".to_owned(), problem.word().into());
        }
        Value::Object(json)
    });
    json!({
        "clean": report.is_clean(),
        "cluster_id": report.cluster_id.to_string(),
        "epoch": report.epoch,
        "compared_with_writer": known.is_some(),
        "objects": report.objects,
        "bytes": report.bytes,
        "streams": streams.collect::<Vec<_>>(),
        "finding_count": report.finding_count,
        "findings": findings.collect::<Vec<_>>(),
        "note_count": report.note_count,
        "notes": notes.collect::<Vec<_>>(),
    })
}

fn concerned(
    kind: &str,
    stream: Option<&StreamLabel>,
    offsets: Option<Span>,
    object: Option<&String>,
) -> Map<String, Value> {
    let mut json = Map::new();
    json.insert("kind".to_owned(), kind.into());
    json.insert("object".to_owned(), object.cloned().into());
    json.insert("stream".to_owned(), stream.and_then(|stream| stream.name.clone()).into());
    json.insert("stream_id".to_owned(), stream.map(|stream| stream.id.get()).into());
    json.insert("from".to_owned(), offsets.map(|span| span.from.get()).into());
    json.insert("to".to_owned(), offsets.and_then(|span| span.to).map(|to| to.get()).into());
    json
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(base: u64, next: u64) -> Head {
        Head {
            base_offset: Offset::new(base),
            next_offset: Offset::new(next),
            head_sha256: [0; 32],
        }
    }

    #[test]
    fn a_chunk_begins_where_the_last_one_ended_and_is_not_empty() {
        let last = chunk(3, 7);
        assert!(follows(Some(&last), 3, &chunk(7, 8)));
        for (base, next) in [(7, 7), (7, 6), (6, 8), (8, 9), (3, 7)] {
            assert!(!follows(Some(&last), 3, &chunk(base, next)), "{base} to {next}");
        }
    }

    #[test]
    fn the_first_chunk_holds_where_the_read_begins() {
        for (base, next) in [(5, 6), (0, 6), (5, 9)] {
            assert!(follows(None, 5, &chunk(base, next)), "{base} to {next}");
        }
        for (base, next) in [(0, 5), (5, 5), (6, 9), (6, 5)] {
            assert!(!follows(None, 5, &chunk(base, next)), "{base} to {next}");
        }
    }
}
