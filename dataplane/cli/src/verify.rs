//! `pyramid verify`: checks the integrity of the object store.
//!
//! Verification needs only the objects and the key file, so a backup can be checked on any machine.
//! If a Writer is available, the objects are also compared with the chunks that it references.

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
    self, ExpectedStream, Finding, FindingKind, Note, NoteKind, OffsetSpan, Options,
    ReferencedChunk, Report, StreamLabel, WriterView,
};
use pyramid_storage::{ClusterId, Keks, ObjectNames, ObjectStore};
use pyramid_writer::config::ObjectArgs;
use serde_json::{Map, Value, json};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::connection;
use crate::dev_dir::{self, store};
use crate::output::{
    Output, ProgressIndicator, format_bytes, format_table, ignore_closed, pluralize, print_notice,
};
use crate::signals::{InterruptedError, ShutdownSignal};

/// The exit code for damaged or missing objects, and for other failures.
const EXIT_FAILED: u8 = 1;
/// The exit code for an object store that could not be read completely (`EX_IOERR`).
const EXIT_UNREADABLE: u8 = 74;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid verify                               # Verify ./.pyramid, running or stopped
  pyramid verify --stream orders --output json
  pyramid verify --object-store file:backup/objects --kek-file kek
  pyramid verify --object-store s3://records --object-prefix eu --s3-region eu-central-1 \\
                 --kek-file kek --writer writer.example:7400 --tls tls

Every object is read in full and decrypted, and each chunk is checked against its predecessor.
Missing chunks at the end of a stream can only be detected by comparing with a Writer. Records
that are not shipped yet are not checked.

Without --object-store, the object store flags that `pyramid dev` was last started with apply.

Exit codes:
  0   No problems were found
  1   Objects are damaged, missing or unknown, or the command failed
  2   Invalid usage
  74  The object store could not be read")]
pub(crate) struct Args {
    /// Object store to verify: `s3://BUCKET`, `gs://BUCKET`, `az://ACCOUNT/CONTAINER` or
    /// `file:DIR`. Default: the object store of the data
    /// directory.
    #[arg(long, env = "PYRAMID_OBJECT_STORE", value_name = "URL")]
    object_store: Option<String>,

    #[command(flatten)]
    objects: ObjectArgs,

    /// Key file of the Writer. If omitted, the key file in the data directory is used, and the
    /// objects are also compared with `pyramid dev` if it is running.
    #[arg(long, env = "PYRAMID_KEK_FILE", value_name = "FILE")]
    kek_file: Option<PathBuf>,

    /// Cluster id, as 32 hexadecimal digits. Default: the only cluster in the object store.
    #[arg(long, value_name = "ID")]
    cluster: Option<ClusterId>,

    /// Verify only this stream. Can be repeated. Default: all objects.
    #[arg(long = "stream", value_name = "NAME")]
    streams: Vec<String>,

    #[command(flatten)]
    connection: connection::Args,
}

/// The object store is unavailable. This implies nothing about the integrity of its contents.
#[derive(Debug, thiserror::Error)]
#[error("the object store could not be read, so its contents were not checked")]
pub(crate) struct StoreUnavailableError;

/// The object store can be read, but refuses a write.
#[derive(Debug, thiserror::Error)]
#[error("a recovery must write to the object store, but a write failed")]
pub(crate) struct StoreUnwritableError;

/// Returns the exit code for a failed command.
pub(crate) fn exit_code(error: &anyhow::Error) -> u8 {
    if error.is::<StoreUnavailableError>() || error.is::<StoreUnwritableError>() {
        EXIT_UNREADABLE
    } else {
        EXIT_FAILED
    }
}

/// The objects to verify and their keys.
struct VerifyTarget {
    settings: StoreSettings,
    /// The prefix of all object keys.
    prefix: String,
    keks: Keks,
    /// The Writer to compare with, if any.
    writer: Option<connection::Args>,
}

/// Verifies the objects, prints the report and returns the exit code.
pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<u8> {
    let Args { object_store, objects, kek_file, cluster, streams, connection } = args;
    let source = verify_target(object_store, objects, kek_file, connection)?;
    let (store, names) = open(&source.settings, &source.prefix, cluster).await?;
    let cluster = names.cluster_id();
    // Query the Writer first, so that every chunk it references has already been uploaded.
    let client = match source.writer {
        Some(connection) => Some(connection.target()?.client().await?),
        None => None,
    };
    let (writer, unshipped) = match &client {
        Some(client) => Some(writer_view(client, cluster, &streams).await?).unzip(),
        None => (None, None),
    };
    let listed = writer.as_ref().map(|writer| writer.streams.keys().copied().collect());
    let options = Options { streams, writer, ..Options::default() };
    let mut report = verify_all(store, &names, &source.keks, &options).await?;
    if let Some(client) = &client {
        let now = async {
            let (mut now, _) = writer_view(client, cluster, &options.streams).await?;
            // A stream is also absent if its permission was revoked, which proves no deletion.
            for (id, earlier) in options.writer.iter().flat_map(|view| &view.streams) {
                now.streams.entry(*id).or_insert_with(|| earlier.clone());
            }
            Ok(now)
        };
        remove_outdated(&mut report, &options, now).await;
    }
    ignore_closed(print_report(&report, listed.as_ref(), unshipped, output))?;
    Ok(report_exit_code(&report))
}

/// Opens a cluster's objects for reading. Without `cluster`, the store must contain exactly one.
pub(crate) async fn open(
    settings: &StoreSettings,
    prefix: &str,
    cluster: Option<ClusterId>,
) -> anyhow::Result<(Arc<dyn ObjectStore>, ObjectNames)> {
    if let StoreSettings::Directory(directory) = settings
        && !directory.is_dir()
    {
        bail!("directory {} does not exist; check --object-store", directory.display());
    }
    let store = settings.open_to_read().await;
    let store = store.map_err(anyhow::Error::from).context(StoreUnavailableError)?;
    let cluster = match cluster {
        Some(cluster) => cluster,
        None => find_sole_cluster(Arc::clone(&store), prefix, settings).await?,
    };
    let names = ObjectNames::new(prefix, cluster).context("--object-prefix")?;
    Ok((store, names))
}

/// Verifies the chunks that a recovery would use, prints the report and returns the exit code.
/// `now` yields a fresh view, for [`remove_outdated`].
pub(crate) async fn verify_recovery(
    store: Arc<dyn ObjectStore>,
    names: &ObjectNames,
    keks: &Keks,
    expected: WriterView,
    now: impl Future<Output = anyhow::Result<WriterView>>,
    output: &mut Output,
) -> anyhow::Result<u8> {
    let listed = expected.streams.keys().copied().collect();
    let options = Options { writer: Some(expected), ..Options::default() };
    let mut report = verify_all(store, names, keks, &options).await?;
    remove_outdated(&mut report, &options, now).await;
    ignore_closed(print_report(&report, Some(&listed), None, output))?;
    Ok(report_exit_code(&report))
}

/// Removes the findings about chunks that a running Writer has deleted during the verification.
/// `now` yields a fresh view. If that fails, all findings stay.
async fn remove_outdated(
    report: &mut Report,
    options: &Options,
    now: impl Future<Output = anyhow::Result<WriterView>>,
) {
    let has_missing = report.findings.iter().any(|it| it.kind == FindingKind::Missing);
    let Some(earlier) = options.writer.as_ref().filter(|_| has_missing) else { return };
    let now = match now.await {
        Ok(now) => now,
        Err(error) => {
            return print_notice(&format!(
                "missing chunks may only have been trimmed or merged during the verification, \
                 which could not be checked: {error:#}"
            ));
        }
    };
    let outdated = report.findings.extract_if(.., |it| earlier.is_outdated(it, &now)).count();
    report.finding_count = report.finding_count.saturating_sub(outdated as u64);
    if outdated > 0 {
        print_notice(&format!(
            "{outdated} ranges were trimmed, merged or deleted during the verification; the next \
             run checks the merged ones"
        ));
    }
}

fn report_exit_code(report: &Report) -> u8 {
    let is_unreadable = |kind: &FindingKind| matches!(kind, FindingKind::Unreadable { .. });
    // Findings beyond the limit of the list can be of any kind.
    let is_complete = report.findings.len() as u64 == report.finding_count;
    if report.is_clean() {
        0
    } else if is_complete && report.findings.iter().all(|finding| is_unreadable(&finding.kind)) {
        EXIT_UNREADABLE
    } else {
        EXIT_FAILED
    }
}

fn verify_target(
    object_store: Option<String>,
    objects: ObjectArgs,
    kek_file: Option<PathBuf>,
    connection: connection::Args,
) -> anyhow::Result<VerifyTarget> {
    let data_dir = connection.data_dir().to_owned();
    let (object_store, objects) = store::merge_recorded_flags(&data_dir, object_store, objects)?;
    let url = match object_store {
        Some(url) => url,
        None => format!("file:{}", objects_dir(&data_dir)?.display()),
    };
    let (settings, prefix) = objects.into_settings(&url)?;
    // An explicit key file suggests a backup, so query a Writer only if one was specified.
    let compare_with_writer =
        connection.has_writer_flag() || (kek_file.is_none() && dev_dir::is_locked(&data_dir)?);
    let keks = Keks::load(&kek_file.unwrap_or_else(|| data_dir.join("kek")))?;
    Ok(VerifyTarget { settings, prefix, keks, writer: compare_with_writer.then_some(connection) })
}

/// Returns the object directory of a `pyramid dev`, which does not have to be running.
pub(crate) fn objects_dir(data_dir: &Path) -> anyhow::Result<PathBuf> {
    let objects = data_dir.join("objects");
    if !objects.is_dir() {
        bail!(
            "{} contains no `pyramid dev` objects; pass --data-dir, or --object-store and \
             --kek-file",
            data_dir.display()
        );
    }
    Ok(objects)
}

async fn find_sole_cluster(
    store: Arc<dyn ObjectStore>,
    prefix: &str,
    settings: &StoreSettings,
) -> anyhow::Result<ClusterId> {
    let found = verify::clusters(store, prefix).await.map_err(explain_error)?;
    let with_file = || found.iter().filter(|cluster| cluster.has_cluster_file);
    let location = if prefix.is_empty() {
        settings.to_string()
    } else {
        format!("{settings} under {prefix}/")
    };
    match (with_file().count(), &found[..]) {
        (1, _) => with_file().map(|cluster| cluster.id).next().context("no cluster found"),
        (0, [orphan]) => Ok(orphan.id),
        (_, []) => Err(anyhow!(
            "{location} contains no Pyramid objects; check --object-store and --object-prefix"
        )),
        (_, several) => {
            let ids: Vec<_> = several.iter().map(|cluster| cluster.id.to_string()).collect();
            Err(anyhow!(
                "{location} contains several clusters; pass --cluster with one of {}",
                ids.join(", ")
            ))
        }
    }
}

async fn verify_all(
    store: Arc<dyn ObjectStore>,
    names: &ObjectNames,
    keks: &Keks,
    options: &Options,
) -> anyhow::Result<Report> {
    let progress = ProgressIndicator::bytes();
    let mut total = JoinSet::new();
    if !progress.is_hidden() && options.streams.is_empty() {
        let (store, prefix) = (Arc::clone(&store), names.root_prefix());
        let progress = progress.clone();
        total.spawn(async move {
            // A failure only means that the progress bar has no total.
            if let Ok(total) = stored_bytes(&*store, &prefix).await {
                progress.bytes_total(total);
            }
        });
    }
    let mut on_progress = |done: verify::VerifyProgress| progress.set(done.bytes);
    let interrupt = ShutdownSignal::listen()?;
    tokio::select! {
        biased;
        () = interrupt.wait() => Err(InterruptedError.into()),
        verified = verify::verify(store, names, keks, options, &mut on_progress) => {
            verified.map_err(explain_error)
        }
    }
}

/// Returns the total size of all objects under the prefix.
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

fn explain_error(error: verify::Error) -> anyhow::Error {
    match error {
        verify::Error::Store(_) | verify::Error::Aborted { .. } => {
            anyhow::Error::from(error).context(StoreUnavailableError)
        }
        verify::Error::NoStream { .. } | verify::Error::NoObjects { .. } => error.into(),
    }
}

/// The number of streams per page of a listing.
const PAGE_LEN: u32 = 1000;
/// The number of consecutive reads without progress after which a stream fails.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_DELAY_MIN: Duration = Duration::from_millis(200);
/// The timeout for each item of a read.
const ITEM_TIMEOUT: Duration = Duration::from_secs(10);

/// Queries the Writer for the chunks of the named streams, or of all streams if `names` is empty.
/// Also returns the number of their records that are not shipped yet.
///
/// The Writer returns the chunks as the locations of a read. Only the SHA-256 of each chunk's head
/// is kept, and the chunk keys are discarded.
async fn writer_view(
    client: &Client,
    cluster_id: ClusterId,
    names: &[String],
) -> anyhow::Result<(WriterView, u64)> {
    let (mut streams, mut unshipped) = (BTreeMap::new(), 0);
    let mut after = String::new();
    loop {
        let request = pb::ListStreamsRequest { after, prefix: String::new(), limit: PAGE_LEN };
        let page = client.list_streams(request).await?;
        for info in &page.streams {
            if !names.is_empty() && !names.contains(&info.name) {
                continue;
            }
            let Some(stream_id) = StreamId::new(info.stream_id) else { continue };
            unshipped +=
                info.next_offset.saturating_sub(info.shipped_offset.max(info.first_offset));
            if let Some(expected) = expected_chunks(client, info, cluster_id).await? {
                streams.insert(stream_id, expected);
            }
        }
        after = match page.streams.last() {
            Some(last) if page.more => last.name.clone(),
            Some(_) | None => return Ok((WriterView { streams }, unshipped)),
        };
    }
}

/// Returns the chunks of a stream, or `None` if it was deleted or the caller may not read it. Such
/// a stream is verified without the Writer.
async fn expected_chunks(
    client: &Client,
    info: &pb::StreamInfo,
    cluster_id: ClusterId,
) -> anyhow::Result<Option<ExpectedStream>> {
    let mut first = info.first_offset;
    let mut heads: Vec<ReferencedChunk> = Vec::new();
    let (mut failures, mut after_lost_page) = (0, 0);
    loop {
        let from = heads.last().map_or(first, |head| head.next_offset.get()).max(after_lost_page);
        if from >= info.shipped_offset {
            break;
        }
        let before = heads.len();
        let Err(refusal) = read_locations(client, info, from, cluster_id, &mut heads).await? else {
            // The read ended, because the Writer limits the number of locations per read.
            failures = if heads.len() == before { failures + 1 } else { 0 };
            if failures == ATTEMPTS_MAX {
                bail!("the Writer returned no chunk locations for {}", info.name);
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
                print_notice(&format!(
                    "verifying {} without the Writer, because this identity is not allowed to read \
                     the stream",
                    info.name
                ));
                return Ok(None);
            }
            _ if refusal.retry && failures < ATTEMPTS_MAX => {
                failures += 1;
                let wait = Duration::from_millis(refusal.retry_after_ms.into());
                sleep(wait.max(RETRY_DELAY_MIN)).await;
            }
            // The range has no expected chunks, so it is reported as missing.
            (Reason::Unavailable, Some(Detail::NextOffset(next))) if *next > from => {
                print_notice(&format!("{}: {}", info.name, refusal.message));
                (failures, after_lost_page) = (0, *next);
            }
            _ => bail!("query the Writer for the chunks of {}: {}", info.name, refusal.message),
        }
    }
    Ok(Some(ExpectedStream {
        name: info.name.clone(),
        first_offset: Offset::new(first),
        shipped_offset: Offset::new(info.shipped_offset.max(first)),
        heads,
    }))
}

/// Performs one read from `from` and collects its locations. The inner error is a refusal.
async fn read_locations(
    client: &Client,
    info: &pb::StreamInfo,
    from: u64,
    cluster_id: ClusterId,
    heads: &mut Vec<ReferencedChunk>,
) -> anyhow::Result<Result<(), Refusal>> {
    let request = pb::ReadRequest {
        stream: info.name.clone(),
        stream_id: Some(info.stream_id),
        start: Some(pb::read_request::Start::Offset(from)),
        want_locations: true,
        ..pb::ReadRequest::default()
    };
    let writer = client.writer();
    let fail = |refusal: Refusal| {
        writer.report_failure(&refusal);
        Ok(Err(refusal))
    };
    let timed_out = || Refusal::unknown(Reason::Unavailable, "timed out");
    let mut calls = writer.grpc_client();
    let mut items = match timeout(ITEM_TIMEOUT, calls.read(request)).await {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status)) => return fail(Refusal::from_status(&status)),
        Err(_elapsed) => return fail(timed_out()),
    };
    loop {
        let item = match timeout(ITEM_TIMEOUT, items.message()).await {
            Ok(Ok(Some(response))) => response.item,
            Ok(Ok(None)) => return Ok(Ok(())),
            Ok(Err(status)) => return fail(Refusal::from_status(&status)),
            Err(_elapsed) => return fail(timed_out()),
        };
        match item {
            Some(Item::Chunk(location)) => {
                let head = referenced_chunk(&location, info, cluster_id)?;
                // A merge may have replaced the chunks of earlier locations.
                if location.generation > 0 {
                    heads.truncate(heads.partition_point(|it| it.base_offset < head.base_offset));
                }
                // The read may have started after a lost page.
                let last = heads.last().filter(|last| last.next_offset.get() >= from);
                if !is_contiguous(last, from, &head) {
                    let expected = last.map_or(from, |last| last.next_offset.get());
                    bail!(
                        "the Writer returned a chunk of {} from {} to {}, but offset {expected} \
                         was expected; this is a bug in the Writer",
                        info.name,
                        head.base_offset.get(),
                        head.next_offset.get()
                    );
                }
                heads.push(head);
            }
            Some(Item::Start(_)) => {}
            Some(Item::Refused(refusal)) => return fail(refusal),
            // The remaining records are not in the object store yet.
            Some(Item::Moved(_) | Item::Batches(_) | Item::CaughtUp(_)) | None => {
                return Ok(Ok(()));
            }
        }
    }
}

/// Returns whether `head` continues the sequence. Without this check, a bad chunk would be
/// requested forever.
fn is_contiguous(last: Option<&ReferencedChunk>, from: u64, head: &ReferencedChunk) -> bool {
    let (base, next) = (head.base_offset.get(), head.next_offset.get());
    match last {
        Some(last) => base == last.next_offset.get() && base < next,
        // A trim may have left the first offset in the middle of the chunk.
        None => base <= from && from < next,
    }
}

fn referenced_chunk(
    location: &pb::ChunkLocation,
    info: &pb::StreamInfo,
    cluster_id: ClusterId,
) -> anyhow::Result<ReferencedChunk> {
    let found = ClusterId::from_slice(&location.cluster_id);
    if found != Some(cluster_id) {
        let found = found.map_or_else(|| "unknown".to_owned(), |found| found.to_string());
        bail!(
            "the Writer belongs to cluster {found}, but the objects belong to {cluster_id}; check \
             --writer and --cluster"
        );
    }
    let head_sha256 = location.head_sha256.as_ref().try_into();
    let head_sha256 = head_sha256.map_err(|_length| {
        anyhow!("the Writer returned a chunk of {} without a hash", info.name)
    })?;
    Ok(ReferencedChunk {
        base_offset: Offset::new(location.base_offset),
        next_offset: Offset::new(location.next_offset),
        head_sha256,
    })
}

/// The suffix for streams that the Writer does not list.
const UNLISTED_SUFFIX: &str = " (not listed)";

/// The maximum number of findings, and of notes, in text output. JSON output has up to
/// [`verify::LISTED_MAX`].
const PRINTED_FINDINGS_MAX: usize = 100;

/// Prints the report. If a Writer was queried, `listed` holds its streams, and `unshipped` the
/// number of records that are only in its log.
fn print_report(
    report: &Report,
    listed: Option<&BTreeSet<StreamId>>,
    unshipped: Option<u64>,
    output: &mut Output,
) -> anyhow::Result<()> {
    output.print_all(to_text(report, listed, unshipped), [to_json(report, listed, unshipped)])
}

fn to_text(
    report: &Report,
    listed: Option<&BTreeSet<StreamId>>,
    unshipped: Option<u64>,
) -> Vec<String> {
    let rows: Vec<Vec<String>> = report
        .streams
        .iter()
        .map(|stream| {
            let name = stream.name.clone();
            let mut name = name.unwrap_or_else(|| format!("id {}", stream.stream_id));
            if listed.is_some_and(|listed| !listed.contains(&stream.stream_id)) {
                name.push_str(UNLISTED_SUFFIX);
            }
            vec![
                name,
                stream.first_offset.to_string(),
                stream.next_offset.to_string(),
                stream.chunks.to_string(),
                stream.records.to_string(),
                format_bytes(stream.stored_bytes),
                format_bytes(stream.plain_bytes),
            ]
        })
        .collect();
    let heading = ["STREAM", "FIRST", "NEXT", "CHUNKS", "RECORDS", "STORED", "UNCOMPRESSED"];
    let mut lines = format_table(1, &heading, &rows);
    if rows.iter().flatten().any(|cell| cell.ends_with(UNLISTED_SUFFIX)) {
        lines.push(
            "not listed: the stream was removed and its objects will be deleted soon, or this \
             identity has no access to the stream"
                .to_owned(),
        );
    }
    lines.push(String::new());
    for finding in report.findings.iter().take(PRINTED_FINDINGS_MAX) {
        lines.push(format!("{}: {}", finding.kind.as_str(), describe_finding(finding)));
        lines.push(format!("  {}", remediation(&finding.kind)));
    }
    let printed = report.findings.len().min(PRINTED_FINDINGS_MAX);
    lines.extend(overflow_line(printed, report.findings.len(), report.finding_count, "finding"));
    lines.extend(note_lines(report));
    if report.finding_count + report.note_count > 0 {
        lines.push(String::new());
    }
    let objects = pluralize(report.objects, "object");
    lines.push(format!(
        "{objects}, {}, in cluster {}",
        format_bytes(report.bytes),
        report.cluster_id
    ));
    lines.extend(unshipped_line(unshipped));
    lines.push(match (report.is_clean(), listed.is_some()) {
        (true, true) => {
            "clean: all objects are intact, and every chunk that the Writer references exists"
                .to_owned()
        }
        (true, false) => {
            "clean: all objects are intact; missing chunks at the end of a stream cannot be \
             detected without a Writer"
                .to_owned()
        }
        (false, _) => format!("not clean: {}", pluralize(report.finding_count, "finding")),
    });
    lines
}

/// Prints the redundant objects of a stream as one line, because each merge and trim leaves many.
fn note_lines(report: &Report) -> Vec<String> {
    let is_alike = |a: &Note, b: &Note| {
        a.kind == NoteKind::Extra && (&a.kind, &a.stream) == (&b.kind, &b.stream)
    };
    let mut groups: Vec<_> = report.notes.chunk_by(is_alike).collect();
    // Every trimmed stream has a note, and these must not displace the notes about bad objects.
    let is_bad = |note: &Note| matches!(note.kind, NoteKind::BadExtra { .. });
    groups.sort_by_key(|alike| !alike.first().is_some_and(is_bad));
    let (mut lines, mut printed) = (Vec::new(), 0);
    for alike in groups.into_iter().take(PRINTED_FINDINGS_MAX) {
        let Some((first, others)) = alike.split_first() else { continue };
        printed += alike.len();
        let text = if others.is_empty() {
            note_text(first)
        } else {
            format!(
                "{}: {} objects are intact, but outside the stream's chain, as after a merge or a \
                 trim; do not delete them, because the Writer does that itself",
                describe_location(first.stream.as_ref(), None, None),
                alike.len()
            )
        };
        lines.push(format!("note: {text}"));
    }
    lines.extend(overflow_line(printed, report.notes.len(), report.note_count, "note"));
    lines
}

fn unshipped_line(unshipped: Option<u64>) -> Option<String> {
    match unshipped {
        Some(0) => None,
        Some(count) => Some(format!(
            "not checked: {} that the Writer has not shipped yet; see `pyramid stream seal --help`",
            pluralize(count, "record")
        )),
        None => Some("not checked: any records that the Writer has not shipped yet".to_owned()),
    }
}

/// Describes the entries that were not printed. `listed` of the `total` are in the report.
fn overflow_line(printed: usize, listed: usize, total: u64, noun: &str) -> Option<String> {
    let hidden = total.saturating_sub(printed as u64);
    let more = pluralize(hidden, &format!("more {noun}"));
    let advice = if listed as u64 == total {
        "use --output json to see all"
    } else {
        "the report is full, so verify fewer streams with --stream"
    };
    (hidden > 0).then(|| format!("and {more}; {advice}"))
}

/// Formats the stream, offsets and object of a finding.
fn describe_finding(finding: &Finding) -> String {
    describe_location(finding.stream.as_ref(), finding.offsets, finding.object.as_deref())
}

fn describe_location(
    stream: Option<&StreamLabel>,
    offsets: Option<OffsetSpan>,
    object: Option<&str>,
) -> String {
    let mut parts = Vec::new();
    if let Some(stream) = stream {
        parts.push(match &stream.name {
            Some(name) => format!("stream {name}"),
            None => format!("stream id {}", stream.id),
        });
    }
    match offsets {
        Some(OffsetSpan { from, to: Some(to) }) => {
            parts.push(format!("offsets {from} to {to} (exclusive)"));
        }
        Some(OffsetSpan { from, to: None }) => parts.push(format!("offsets {from} and later")),
        None => {}
    }
    parts.extend(object.map(ToOwned::to_owned));
    parts.join(", ")
}

/// Explains a finding and how to fix it.
fn remediation(kind: &FindingKind) -> String {
    let restore = "restore the object from an older version or a backup of the bucket";
    match kind {
        FindingKind::Damaged => format!("the object is corrupted; {restore}"),
        FindingKind::Misplaced => {
            format!("the object is intact, but stored under the wrong name; {restore}")
        }
        FindingKind::Missing => {
            "no object contains these offsets; restore the objects from an older version or a \
             backup of the bucket"
                .to_owned()
        }
        FindingKind::BrokenChain => {
            "the chunk does not continue the previous one, so one of them is from a different \
             history; restore the correct chunk from a backup of the bucket"
                .to_owned()
        }
        FindingKind::MissingKey => {
            "the stream's key object k/<stream id>-*.pyk is missing or outdated, so its chunks cannot \
             be decrypted; restore the newest one from a backup of the bucket, and use the newest \
             key file"
                .to_owned()
        }
        FindingKind::WrongKek { kek_id, is_known: true } => format!(
            "key {kek_id:?} in the key file cannot decrypt the object; pass this Writer's key \
             file with --kek-file"
        ),
        FindingKind::WrongKek { kek_id, is_known: false } => {
            format!(
                "the key file has no key {kek_id:?}; use --kek-file to pass a key file that \
                 contains it"
            )
        }
        FindingKind::MissingClusterFile => {
            "the cluster file is missing, and a Writer archives nothing without it; start every \
             replica once with --restore-cluster-file"
                .to_owned()
        }
        FindingKind::Foreign => {
            "the object does not belong to this cluster; find out which program wrote the object"
                .to_owned()
        }
        FindingKind::UnknownVersion => {
            "the object is damaged or has an unknown format version; run the same version of \
             pyramid as the Writer"
                .to_owned()
        }
        FindingKind::Unreadable { reason } => format!("the object could not be read: {reason}"),
    }
}

fn note_text(note: &Note) -> String {
    let Note { kind, object, stream, offsets } = note;
    let location = describe_location(stream.as_ref(), *offsets, object.as_deref());
    match kind {
        NoteKind::Extra => format!(
            "{location}: intact, but outside the stream's chain; do not delete it, because the Writer may reference \
             this copy, and deletes orphaned objects itself"
        ),
        NoteKind::BadExtra { problem } => {
            format!(
                "{location}: {}, but not referenced; this is harmless if another object has its \
                 content, or if verify reports no finding while the Writer runs",
                problem.as_str()
            )
        }
        NoteKind::StartsLater => {
            format!(
                "{location}: not in the object store, which is expected if these offsets were \
                 trimmed"
            )
        }
        NoteKind::DeletedStream => {
            format!("{location}: chunks without a key, from a stream that the Writer no longer has")
        }
    }
}

fn to_json(report: &Report, listed: Option<&BTreeSet<StreamId>>, unshipped: Option<u64>) -> Value {
    let streams = report.streams.iter().map(|stream| {
        json!({
            "name": stream.name,
            "stream_id": stream.stream_id.get(),
            "listed": listed.map(|listed| listed.contains(&stream.stream_id)),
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
        let mut json = finding_json(kind.as_str(), stream.as_ref(), *offsets, object.as_ref());
        json.insert("advice".to_owned(), remediation(kind).into());
        Value::Object(json)
    });
    let notes = report.notes.iter().map(|note| {
        let Note { kind, object, stream, offsets } = note;
        let mut json = finding_json(kind.as_str(), stream.as_ref(), *offsets, object.as_ref());
        if let NoteKind::BadExtra { problem } = kind {
            json.insert("problem".to_owned(), problem.as_str().into());
        }
        Value::Object(json)
    });
    json!({
        "clean": report.is_clean(),
        "cluster_id": report.cluster_id.to_string(),
        "epoch": report.epoch,
        "compared_with_writer": listed.is_some(),
        "unshipped_records": unshipped,
        "objects": report.objects,
        "bytes": report.bytes,
        "streams": streams.collect::<Vec<_>>(),
        "finding_count": report.finding_count,
        "findings": findings.collect::<Vec<_>>(),
        "note_count": report.note_count,
        "notes": notes.collect::<Vec<_>>(),
    })
}

fn finding_json(
    kind: &str,
    stream: Option<&StreamLabel>,
    offsets: Option<OffsetSpan>,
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

    fn chunk(base: u64, next: u64) -> ReferencedChunk {
        ReferencedChunk {
            base_offset: Offset::new(base),
            next_offset: Offset::new(next),
            head_sha256: [0; 32],
        }
    }

    fn empty_report() -> Report {
        Report {
            cluster_id: ClusterId::from_slice(&[1; 16]).unwrap(),
            epoch: Some(1),
            streams: Vec::new(),
            objects: 0,
            bytes: 0,
            findings: Vec::new(),
            finding_count: 0,
            notes: Vec::new(),
            note_count: 0,
        }
    }

    /// Such a report remains if the listed findings were about chunks that have been trimmed.
    #[test]
    fn unlisted_findings_are_not_taken_for_an_outage() {
        let kind = FindingKind::Unreadable { reason: "timeout".to_owned() };
        let findings = vec![Finding { kind, object: None, stream: None, offsets: None }];
        let complete = Report { findings, finding_count: 1, ..empty_report() };
        assert_eq!(report_exit_code(&complete), EXIT_UNREADABLE);
        let cut = Report { finding_count: 2, ..complete };
        assert_eq!(report_exit_code(&cut), EXIT_FAILED);
        let more = "and 1 more finding; the report is full, so verify fewer streams with --stream";
        assert!(to_text(&cut, None, None).iter().any(|line| line == more));
    }

    #[test]
    fn harmless_notes_do_not_hide_a_bad_object() {
        let note = |kind| Note { kind, object: None, stream: None, offsets: None };
        let bad = note(NoteKind::BadExtra { problem: FindingKind::Damaged });
        let mut notes = vec![note(NoteKind::StartsLater); PRINTED_FINDINGS_MAX];
        notes.push(bad.clone());
        let lines = note_lines(&Report { note_count: notes.len() as u64, notes, ..empty_report() });
        assert_eq!(lines[0], format!("note: {}", note_text(&bad)));
        assert_eq!(
            lines[PRINTED_FINDINGS_MAX..],
            ["and 1 more note; use --output json to see all"]
        );
    }

    #[test]
    fn next_chunk_must_be_contiguous_and_non_empty() {
        let last = chunk(3, 7);
        assert!(is_contiguous(Some(&last), 3, &chunk(7, 8)));
        for (base, next) in [(7, 7), (7, 6), (6, 8), (8, 9), (3, 7)] {
            assert!(!is_contiguous(Some(&last), 3, &chunk(base, next)), "{base} to {next}");
        }
    }

    #[test]
    fn first_chunk_must_contain_the_start_offset() {
        for (base, next) in [(5, 6), (0, 6), (5, 9)] {
            assert!(is_contiguous(None, 5, &chunk(base, next)), "{base} to {next}");
        }
        for (base, next) in [(0, 5), (5, 5), (6, 9), (6, 5)] {
            assert!(!is_contiguous(None, 5, &chunk(base, next)), "{base} to {next}");
        }
    }
}
