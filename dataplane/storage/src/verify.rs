//! Verifies all objects of a cluster offline, using only the KEKs.
//!
//! [`verify`] lists the objects, opens the key objects, reads every chunk completely and follows
//! each stream from chunk to chunk. It checks that headers match object keys, that MACs and tags
//! are valid, that frames decrypt and decompress, that batches match their checksums and counts,
//! that offsets are contiguous, that times never decrease, and that the digest chain is unbroken.
//! [`clusters()`] finds the cluster ids under a prefix.
//!
//! The bucket alone cannot show whether a stream's last chunks are missing, whether its first
//! chunks were trimmed or lost, or whether a whole stream is gone. A [`WriterView`] closes this
//! gap: every chunk that the Writer references must exist and have the expected head hash.
//!
//! Memory use is bounded. At most [`Options::parallel`] chunks are read concurrently, each holding
//! one 4 MiB piece and one frame. In addition, each stream takes a few hundred bytes, and so
//! does each chunk that is damaged, unreferenced or overlapping. A [`WriterView`] has 48 bytes per chunk.
//!
//! Verification deliberately repairs nothing. It reports bad objects and leaves the decision to the
//! user.

mod chain;
mod objects;
mod report;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use pyramid_protocol::{Offset, StreamId};
use tokio::task::JoinSet;

use self::objects::{
    CandidateChunk, FetchedKeyObject, KeyTable, StoreReader, StreamKeys, VerifyContext,
    check_chunk, check_page, check_sealed, unreadable_finding,
};
pub use self::{
    chain::{ExpectedStream, ReferencedChunk, WriterView},
    report::{
        Finding, FindingKind, LISTED_MAX, Note, NoteKind, OffsetSpan, Report, StreamLabel,
        StreamTotal,
    },
};
use crate::{
    archive_object,
    cluster_file::{self, ClusterFile},
    cluster_id::ClusterId,
    key_object::KEY_OBJECT_BYTES_MAX,
    keys::Keks,
    object_names::{ChunkName, ObjectNames, PageName},
    object_store::{self, ListedObject, ObjectKey, ObjectStore},
    sealed_object::ObjectIdentity,
    snapshot_object::{self, SnapshotId},
};

/// The default number of objects that are read concurrently.
pub const PARALLEL_DEFAULT: usize = 4;

/// The number of unreadable objects at which the store is assumed to be down and verification
/// aborts.
pub const UNREADABLE_MAX: u64 = 20;

/// The runs of a stream are folded whenever it has at least this many new candidates.
const FOLD_LEN_MIN: usize = if cfg!(test) { 2 } else { 4096 };

/// Options for [`verify`].
#[derive(Clone, Debug)]
pub struct Options {
    /// The number of objects to read concurrently. Zero is treated as 1.
    pub parallel: usize,
    /// The names of the streams to verify. If it is empty, all objects of the cluster are verified.
    pub streams: Vec<String>,
    /// The chunks that the Writer references. The view must be taken before verification starts.
    pub writer: Option<WriterView>,
}

impl Default for Options {
    fn default() -> Self {
        Self { parallel: PARALLEL_DEFAULT, streams: Vec::new(), writer: None }
    }
}

/// The progress of a verification.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VerifyProgress {
    /// The number of objects checked.
    pub objects: u64,
    /// The total size of the checked objects in bytes.
    pub bytes: u64,
}

/// An error that prevents verification from producing a report.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The listing failed, so the state of the objects is unknown.
    #[error("list the objects to verify")]
    Store(#[source] object_store::Error),
    /// Too many objects were unreadable. Check the store and verify again.
    #[error(
        "verification aborted after {UNREADABLE_MAX} unreadable objects, so the remaining \
         objects were not checked; last error: {reason}"
    )]
    Aborted { reason: String },
    /// No readable key object belongs to a stream with this name.
    #[error("no readable key object in this cluster belongs to stream {name:?}")]
    NoStream { name: String },
    /// The cluster has no objects, so the prefix or the cluster id is probably wrong.
    #[error("no objects found under {prefix}; check the prefix and the cluster id")]
    NoObjects { prefix: String },
}

/// Verifies all objects of one cluster, starting with the key objects. `progress` is called after
/// each object.
///
/// # Errors
///
/// Fails if the store is unavailable or has no objects of the cluster. Problems with individual
/// objects are returned in the report.
pub async fn verify(
    store: Arc<dyn ObjectStore>,
    names: &ObjectNames,
    keks: &Keks,
    options: &Options,
    progress: &mut (dyn FnMut(VerifyProgress) + Send),
) -> Result<Report, Error> {
    let store = StoreReader::new(store);
    let mut recorder = ReportBuilder::new(names.cluster_id(), progress);
    let has_cluster_file = check_cluster_file(&store, names, &mut recorder).await?;
    let keys = read_keys(&store, names, keks, options, &mut recorder).await?;
    let wanted = selected_streams(&keys, options)?;
    for (stream_id, stream) in keys.iter() {
        if wanted.as_ref().is_none_or(|wanted| wanted.contains(&stream_id)) {
            recorder.add_key_objects(&keys.label(stream_id), stream);
        }
    }
    let context = Arc::new(VerifyContext { store, names: names.clone(), keks: keks.clone(), keys });
    let mut run = Verifier {
        context,
        options,
        recorder,
        tasks: JoinSet::new(),
        open: BTreeMap::new(),
        done: BTreeSet::new(),
    };
    match &wanted {
        None => run.verify_prefix(&names.root_prefix()).await?,
        Some(wanted) => {
            for stream_id in wanted {
                run.verify_prefix(&names.chunks_prefix(*stream_id)).await?;
            }
        }
    }
    run.finish(wanted.as_ref(), has_cluster_file).await
}

/// Verifies `cluster.json` and returns whether it exists.
async fn check_cluster_file(
    store: &StoreReader,
    names: &ObjectNames,
    recorder: &mut ReportBuilder<'_>,
) -> Result<bool, Error> {
    let key = names.cluster_file();
    let bytes = match store.get(&key, 0..cluster_file::BYTES_MAX).await {
        Ok(Some((bytes, total_len))) => {
            recorder.count_object(total_len);
            bytes
        }
        Ok(None) => {
            recorder.add_object_finding(&key, FindingKind::MissingClusterFile);
            return Ok(false);
        }
        Err(error) => {
            let problem = unreadable_finding(&error);
            recorder.count_unreadable(Some(&problem))?;
            recorder.add_object_finding(&key, problem);
            return Ok(true);
        }
    };
    match ClusterFile::decode(&bytes) {
        Some(file) if file.cluster_id == names.cluster_id() => {
            recorder.report.epoch = Some(file.epoch);
        }
        Some(_) => recorder.add_object_finding(&key, FindingKind::Foreign),
        None if ClusterFile::has_unknown_format(&bytes) => {
            recorder.add_object_finding(&key, FindingKind::UnknownVersion);
        }
        None => recorder.add_object_finding(&key, FindingKind::Damaged),
    }
    Ok(true)
}

/// Downloads all key objects concurrently and opens them.
async fn read_keys(
    store: &StoreReader,
    names: &ObjectNames,
    keks: &Keks,
    options: &Options,
    recorder: &mut ReportBuilder<'_>,
) -> Result<KeyTable, Error> {
    let mut objects = Vec::new();
    let mut tasks: JoinSet<Option<(FetchedKeyObject, u64)>> = JoinSet::new();
    let mut take = |read: Option<(FetchedKeyObject, u64)>, recorder: &mut ReportBuilder<'_>| {
        let Some((object, len)) = read else { return Ok(()) };
        recorder.count_object(len);
        recorder.count_unreadable(object.bytes.as_ref().err())?;
        objects.push(object);
        Ok(())
    };
    let mut pages = ListPaginator::new(names.all_key_objects_prefix());
    while let Some(ListedObject { key, len }) = pages.next(store).await? {
        // Unrecognised names are reported later, by the full listing.
        let Some(stream_id) = names.parse_key_object(&key) else { continue };
        if tasks.len() >= options.parallel.max(1)
            && let Some(read) = tasks.join_next().await
        {
            take(read.ok().flatten(), recorder)?;
        }
        let store = store.clone();
        tasks.spawn(async move {
            // Request one extra byte to detect an oversized object.
            let bytes = match store.get(&key, 0..KEY_OBJECT_BYTES_MAX + 1).await {
                Ok(Some((bytes, _))) => Ok(bytes),
                Ok(None) => return None,
                Err(error) => Err(unreadable_finding(&error)),
            };
            Some((FetchedKeyObject { key, stream_id, bytes }, len))
        });
    }
    while let Some(read) = tasks.join_next().await {
        take(read.ok().flatten(), recorder)?;
    }
    objects.sort_by(|a, b| a.key.cmp(&b.key));
    Ok(KeyTable::open(objects, names, keks))
}

/// Resolves the requested stream names to ids. Returns `None` if all streams are selected.
fn selected_streams(
    keys: &KeyTable,
    options: &Options,
) -> Result<Option<BTreeSet<StreamId>>, Error> {
    if options.streams.is_empty() {
        return Ok(None);
    }
    let mut wanted = BTreeSet::new();
    for name in &options.streams {
        let stored = keys.iter().filter(|(_, stream)| stream.name.as_ref() == Some(name));
        let known = options.writer.iter().flat_map(|writer| &writer.streams);
        let known = known.filter(|(_, stream)| stream.name == *name).map(|(id, _)| *id);
        let found: Vec<_> = stored.map(|(id, _)| id).chain(known).collect();
        if found.is_empty() {
            return Err(Error::NoStream { name: name.clone() });
        }
        wanted.extend(found);
    }
    Ok(Some(wanted))
}

/// Iterates over a paginated listing.
struct ListPaginator {
    prefix: String,
    page: VecDeque<ListedObject>,
    after: Option<ObjectKey>,
    more: bool,
}

impl ListPaginator {
    fn new(prefix: String) -> Self {
        Self { prefix, page: VecDeque::new(), after: None, more: true }
    }

    async fn next(&mut self, store: &StoreReader) -> Result<Option<ListedObject>, Error> {
        while self.page.is_empty() && self.more {
            let listing = store.list(&self.prefix, self.after.as_ref()).await;
            let listing = listing.map_err(Error::Store)?;
            self.more = listing.more && !listing.objects.is_empty();
            self.page = listing.objects.into();
            self.after = self.page.back().map(|last| last.key.clone()).or(self.after.take());
        }
        Ok(self.page.pop_front())
    }
}

/// The result of one verification task.
enum TaskResult {
    Chunk(StreamId, Option<Box<CandidateChunk>>),
    Sealed(ObjectKey, Option<FindingKind>),
}

/// A stream whose chunks are being read.
#[derive(Default)]
struct PendingStream {
    candidates: Vec<CandidateChunk>,
    /// The number of candidates after their runs were last folded.
    folded_len: usize,
    outstanding: u64,
    /// Whether all chunks of the stream have been listed.
    is_listed: bool,
}

struct Verifier<'a, 'p> {
    context: Arc<VerifyContext>,
    options: &'a Options,
    recorder: ReportBuilder<'p>,
    tasks: JoinSet<(TaskResult, u64)>,
    open: BTreeMap<StreamId, PendingStream>,
    /// The streams whose chains have been checked.
    done: BTreeSet<StreamId>,
}

impl<'a> Verifier<'a, '_> {
    async fn verify_prefix(&mut self, prefix: &str) -> Result<(), Error> {
        let mut pages = ListPaginator::new(prefix.to_owned());
        let mut current = None;
        while let Some(listed) = pages.next(&self.context.store).await? {
            let names = &self.context.names;
            if let Some(name) = names.parse_chunk(&listed.key) {
                // The chunks of one stream are adjacent in the listing.
                if current != Some(name.stream_id) {
                    self.mark_listed(current.replace(name.stream_id));
                }
                self.chunk(listed, name).await?;
            } else if let Some(name) = names.parse_page(&listed.key) {
                self.page(listed, name).await?;
            } else if let Some(name) = names.parse_snapshot(&listed.key) {
                let id = SnapshotId { index: name.index, term: name.term };
                self.sealed(listed, snapshot_object::identity(names.cluster_id(), id)).await?;
            } else if let Some(name) = names.parse_archive(&listed.key) {
                self.sealed(listed, archive_object::identity(names.cluster_id(), &name)).await?;
            } else if names.parse_key_object(&listed.key).is_none()
                && listed.key != names.cluster_file()
            {
                self.recorder.count_object(listed.len);
                self.recorder.add_object_finding(&listed.key, FindingKind::Foreign);
            }
        }
        self.mark_listed(current);
        Ok(())
    }

    async fn chunk(&mut self, listed: ListedObject, name: ChunkName) -> Result<(), Error> {
        let ListedObject { key, len } = listed;
        let stream_id = name.stream_id;
        if self.context.keys.of(stream_id).is_empty() {
            // The chunk cannot be opened without a key. This is reported once per stream.
            self.recorder.count_object(len);
            let problem = Some(FindingKind::MissingKey);
            let lost = CandidateChunk { key, name, info: None, problem, claimed_next: None };
            let open = self.open.entry(stream_id).or_default();
            if open.candidates.is_empty() {
                open.candidates.push(lost);
            }
            return Ok(());
        }
        self.fold_if_due(stream_id).await?;
        self.wait_for_slot().await?;
        self.open.entry(stream_id).or_default().outstanding += 1;
        let context = Arc::clone(&self.context);
        self.tasks.spawn(async move {
            let candidate = check_chunk(&context, key, name).await.map(Box::new);
            (TaskResult::Chunk(stream_id, candidate), len)
        });
        Ok(())
    }

    /// Frees the memory of the good chunks of a long stream.
    async fn fold_if_due(&mut self, stream_id: StreamId) -> Result<(), Error> {
        let is_due = |it: &PendingStream| it.candidates.len() >= 2 * it.folded_len + FOLD_LEN_MIN;
        if !self.open.get(&stream_id).is_some_and(is_due) {
            return Ok(());
        }
        while !self.tasks.is_empty() {
            self.join_next_task().await?;
        }
        let (expected, open) =
            (self.expected_stream(stream_id), self.open.entry(stream_id).or_default());
        open.candidates = chain::fold_runs(std::mem::take(&mut open.candidates), expected);
        open.folded_len = open.candidates.len();
        Ok(())
    }

    async fn page(&mut self, listed: ListedObject, name: PageName) -> Result<(), Error> {
        let ListedObject { key, len } = listed;
        self.wait_for_slot().await?;
        let context = Arc::clone(&self.context);
        self.tasks.spawn(async move {
            let problem = check_page(&context, &key, name).await;
            (TaskResult::Sealed(key, problem), len)
        });
        Ok(())
    }

    async fn sealed(&mut self, listed: ListedObject, name: ObjectIdentity) -> Result<(), Error> {
        let ListedObject { key, len } = listed;
        self.wait_for_slot().await?;
        let context = Arc::clone(&self.context);
        self.tasks.spawn(async move {
            let problem = check_sealed(&context.store, &context.keks, &key, name).await;
            (TaskResult::Sealed(key, problem), len)
        });
        Ok(())
    }

    /// Waits until the concurrency limit allows another task.
    async fn wait_for_slot(&mut self) -> Result<(), Error> {
        while self.tasks.len() >= self.options.parallel.max(1) {
            self.join_next_task().await?;
        }
        Ok(())
    }

    async fn join_next_task(&mut self) -> Result<(), Error> {
        let Some(checked) = self.tasks.join_next().await else { return Ok(()) };
        // A task fails only if it panics or the runtime shuts down.
        let (checked, len) = checked.map_err(|lost| Error::Aborted { reason: lost.to_string() })?;
        self.recorder.count_object(len);
        match checked {
            TaskResult::Sealed(key, problem) => {
                self.recorder.count_unreadable(problem.as_ref())?;
                if let Some(problem) = problem {
                    self.recorder.add_object_finding(&key, problem);
                }
            }
            TaskResult::Chunk(stream_id, candidate) => {
                let problem = candidate.as_ref().and_then(|found| found.problem.as_ref());
                self.recorder.count_unreadable(problem)?;
                let open = self.open.entry(stream_id).or_default();
                open.outstanding -= 1;
                open.candidates.extend(candidate.map(|candidate| *candidate));
                self.check_chain_if_complete(stream_id);
            }
        }
        Ok(())
    }

    fn mark_listed(&mut self, stream_id: Option<StreamId>) {
        let Some(stream_id) = stream_id else { return };
        self.open.entry(stream_id).or_default().is_listed = true;
        self.check_chain_if_complete(stream_id);
    }

    fn check_chain_if_complete(&mut self, stream_id: StreamId) {
        let is_read =
            self.open.get(&stream_id).is_some_and(|open| open.is_listed && open.outstanding == 0);
        if is_read && let Some(open) = self.open.remove(&stream_id) {
            self.check_chain(stream_id, open.candidates);
        }
    }

    fn check_chain(&mut self, stream_id: StreamId, candidates: Vec<CandidateChunk>) {
        self.done.insert(stream_id);
        let expected = self.expected_stream(stream_id);
        let mut label = self.context.keys.label(stream_id);
        if label.name.is_none() {
            label.name = expected.map(|expected| expected.name.clone());
        }
        if self.context.keys.of(stream_id).is_empty() && !candidates.is_empty() {
            self.report_missing_key(&label, &candidates, expected);
            return;
        }
        let outcome = chain::chain(&label, candidates, expected);
        outcome.findings.into_iter().for_each(|finding| self.recorder.add_finding(finding));
        outcome.notes.into_iter().for_each(|note| self.recorder.note(note));
        self.recorder.report.streams.push(outcome.total);
    }

    fn expected_stream(&self, stream_id: StreamId) -> Option<&'a ExpectedStream> {
        self.options.writer.as_ref()?.streams.get(&stream_id)
    }

    /// Reports a stream that has chunks but no usable key.
    fn report_missing_key(
        &mut self,
        label: &StreamLabel,
        candidates: &[CandidateChunk],
        expected: Option<&ExpectedStream>,
    ) {
        if self.context.keys.has_key_object(label.id) {
            // The key object has already been reported.
            return;
        }
        let from = candidates.first().map_or(Offset::START, |first| first.name.base_offset);
        let (stream, offsets) = (Some(label.clone()), Some(OffsetSpan { from, to: None }));
        let object = None;
        if self.options.writer.is_some() && expected.is_none() {
            let kind = NoteKind::DeletedStream;
            self.recorder.note(Note { kind, object, stream, offsets });
        } else {
            self.recorder.add_finding(Finding {
                kind: FindingKind::MissingKey,
                object,
                stream,
                offsets,
            });
        }
    }

    async fn finish(
        mut self,
        wanted: Option<&BTreeSet<StreamId>>,
        has_cluster_file: bool,
    ) -> Result<Report, Error> {
        while !self.tasks.is_empty() {
            self.join_next_task().await?;
        }
        // Streams without any chunk must be checked too, because all their chunks could be missing.
        let known: BTreeSet<StreamId> = self.context.keys.iter().map(|(id, _)| id).collect();
        let of_writer = self.options.writer.iter().flat_map(|writer| writer.streams.keys());
        let all: BTreeSet<StreamId> = known.iter().chain(of_writer).copied().collect();
        for stream_id in all {
            if self.done.contains(&stream_id)
                || wanted.is_some_and(|wanted| !wanted.contains(&stream_id))
            {
                continue;
            }
            let has_shipped = self
                .expected_stream(stream_id)
                .is_some_and(|expected| expected.first_offset < expected.shipped_offset);
            if known.contains(&stream_id) || has_shipped {
                self.check_chain(stream_id, Vec::new());
            }
        }
        let ReportBuilder { mut report, .. } = self.recorder;
        if report.objects == 0 && !has_cluster_file {
            let prefix = self.context.names.root_prefix();
            return Err(Error::NoObjects { prefix });
        }
        sort(&mut report);
        Ok(report)
    }
}

/// Accumulates a report and counts store failures.
struct ReportBuilder<'p> {
    report: Report,
    /// The number of objects that could not be read.
    unreadable: u64,
    progress: &'p mut (dyn FnMut(VerifyProgress) + Send),
}

impl<'p> ReportBuilder<'p> {
    fn new(cluster_id: ClusterId, progress: &'p mut (dyn FnMut(VerifyProgress) + Send)) -> Self {
        let report = Report {
            cluster_id,
            epoch: None,
            streams: Vec::new(),
            objects: 0,
            bytes: 0,
            findings: Vec::new(),
            finding_count: 0,
            notes: Vec::new(),
            note_count: 0,
        };
        Self { report, unreadable: 0, progress }
    }

    fn count_object(&mut self, len: u64) {
        let report = &mut self.report;
        report.objects += 1;
        report.bytes = report.bytes.saturating_add(len);
        (self.progress)(VerifyProgress { objects: report.objects, bytes: report.bytes });
    }

    /// Counts an unreadable object, and fails once there are so many that the store itself must be
    /// down.
    fn count_unreadable(&mut self, problem: Option<&FindingKind>) -> Result<(), Error> {
        if let Some(FindingKind::Unreadable { reason }) = problem {
            self.unreadable += 1;
            if self.unreadable >= UNREADABLE_MAX {
                return Err(Error::Aborted { reason: reason.clone() });
            }
        }
        Ok(())
    }

    fn add_finding(&mut self, finding: Finding) {
        self.report.finding_count += 1;
        if self.report.findings.len() < LISTED_MAX {
            self.report.findings.push(finding);
        }
    }

    fn add_object_finding(&mut self, key: &ObjectKey, kind: FindingKind) {
        self.add_finding(Finding {
            kind,
            object: Some(key.to_string()),
            stream: None,
            offsets: None,
        });
    }

    fn note(&mut self, note: Note) {
        self.report.note_count += 1;
        if self.report.notes.len() < LISTED_MAX {
            self.report.notes.push(note);
        }
    }

    /// Records the findings and notes for the key objects of one stream.
    fn add_key_objects(&mut self, label: &StreamLabel, keys: &StreamKeys) {
        let note = |object: &ObjectKey, kind| Note {
            kind,
            object: Some(object.to_string()),
            stream: Some(label.clone()),
            offsets: None,
        };
        for (key, problem) in &keys.bad {
            // The stream is readable as long as one of its key objects is valid.
            if keys.has_usable_key() {
                self.note(note(key, NoteKind::BadExtra { problem: problem.clone() }));
            } else {
                let (object, stream) = (Some(key.to_string()), Some(label.clone()));
                self.add_finding(Finding { kind: problem.clone(), object, stream, offsets: None });
            }
        }
        for key in &keys.extra {
            self.note(note(key, NoteKind::Extra));
        }
    }
}

/// Sorts a report by stream and offset. Entries were added in the order in which reads completed.
fn sort(report: &mut Report) {
    report.streams.sort_by_key(|stream| stream.stream_id);
    report.findings.sort_by(|a, b| {
        sort_key(&a.stream, a.offsets, &a.object).cmp(&sort_key(&b.stream, b.offsets, &b.object))
    });
    report.notes.sort_by(|a, b| {
        sort_key(&a.stream, a.offsets, &a.object).cmp(&sort_key(&b.stream, b.offsets, &b.object))
    });
}

type SortKey<'a> = (Option<StreamId>, Option<Offset>, Option<&'a str>);

/// Returns the sort key of a finding or note.
fn sort_key<'a>(
    stream: &Option<StreamLabel>,
    offsets: Option<OffsetSpan>,
    object: &'a Option<String>,
) -> SortKey<'a> {
    (stream.as_ref().map(|stream| stream.id), offsets.map(|span| span.from), object.as_deref())
}

/// The maximum number of clusters that [`clusters()`] returns.
pub const CLUSTERS_MAX: usize = 1000;

/// A cluster that has objects in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cluster {
    pub id: ClusterId,
    /// Whether `cluster.json` exists. A cluster without it may be abandoned or damaged.
    pub has_cluster_file: bool,
}

/// Lists up to [`CLUSTERS_MAX`] clusters that have objects under `prefix`, sorted by id.
///
/// # Errors
///
/// Returns [`Error::Store`] if a request fails.
pub async fn clusters(store: Arc<dyn ObjectStore>, prefix: &str) -> Result<Vec<Cluster>, Error> {
    let store = StoreReader::new(store);
    let dir = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
    let mut found = Vec::<Cluster>::new();
    let mut after: Option<ObjectKey> = None;
    while found.len() < CLUSTERS_MAX {
        let listing = store.list(&dir, after.as_ref()).await.map_err(Error::Store)?;
        let Some(last) = listing.objects.last() else { break };
        for object in &listing.objects {
            let (segment, is_dir) = first_segment(&dir, &object.key);
            if is_dir
                && let Ok(id) = segment.parse::<ClusterId>()
                && found.last().is_none_or(|previous| previous.id != id)
            {
                let has_cluster_file = has_cluster_file(&store, prefix, id).await?;
                found.push(Cluster { id, has_cluster_file });
            }
        }
        // Skip the rest of the last directory: '0' sorts right after '/'.
        let (segment, is_dir) = first_segment(&dir, &last.key);
        let skip_to = if is_dir { format!("{dir}{segment}0").parse().ok() } else { None };
        after = Some(skip_to.unwrap_or_else(|| last.key.clone()));
    }
    found.truncate(CLUSTERS_MAX);
    Ok(found)
}

/// Returns the first segment after the prefix, and whether more segments follow.
fn first_segment<'k>(dir: &str, key: &'k ObjectKey) -> (&'k str, bool) {
    let rest = key.as_str().strip_prefix(dir).unwrap_or_default();
    rest.split_once('/').map_or((rest, false), |(segment, _)| (segment, true))
}

async fn has_cluster_file(store: &StoreReader, prefix: &str, id: ClusterId) -> Result<bool, Error> {
    let Ok(names) = ObjectNames::new(prefix, id) else { return Ok(false) };
    let found = store.get(&names.cluster_file(), 0..1).await.map_err(Error::Store)?;
    Ok(found.is_some())
}
