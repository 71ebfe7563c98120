//! The archiver uploads the applied entries to the [`archive`], so that a loss of all
//! volumes costs only the last seconds.
//!
//! The leader starts a round at most once per interval, and only after a change. The log does not
//! record how far the archive reaches: each leader lists it, and continues at the first entry after
//! the newest snapshot that it lacks. That entry is still in the log, because nothing after a snapshot
//! is purged, and a snapshot waits for the archive. For the same reason, the view still knows its
//! outcomes.
//!
//! ```text
//! first   ████████████░░
//! parts               ███░░ ███░░         █ holds memory: it is built and uploaded
//!                      ███░░ ███░░        ░ is read back, and the owner file is read
//!                       ███░░
//! last                            ██░░
//! ```
//!
//! The first object of a round may take all the memory. It is usually the only one, and a large object
//! omits more records. The rest is cut into parts, which are uploaded concurrently.
//!
//! An object is *confirmed* once it and all earlier ones are stored, and a later read of the owner file
//! has shown no other owner. Only confirmed objects count as progress. Each object records how far
//! that had got, so a recovery can tell an unfinished upload from a missing object, and the late
//! objects of a fenced Writer from those of a running one. The last object of a round waits for the
//! others, and so confirms all of them.
//!
//! An idle leader archives a heartbeat, so that a stale copy of the bucket differs from a quiet one.

use std::collections::VecDeque;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::stream::{FuturesOrdered, StreamExt as _};
use parking_lot::Mutex;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{ArchiveIndex, SetTime};
use pyramid_protocol::{LogId, StreamId};
use pyramid_runtime::text::error_chain;
use pyramid_runtime::{Backoff, Entropy, millis};
use pyramid_state::State;
use pyramid_state::entry::{Entry, Op};
use pyramid_state::view::{ChunkCommit, View};
use pyramid_storage::object_names::ArchiveName;
use pyramid_storage::object_store::Condition;
use pyramid_storage::{DamagedError, Keks, NameKeys};
use pyramid_wal::{LogEntry, ReadError, Wal};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::TaskTracker;

use crate::log::appender::AppenderFailure;
use crate::metrics::Metrics;
use crate::objects::archive::offsets::NextOffsets;
use crate::objects::archive::window::HEARTBEAT_INTERVAL;
use crate::objects::archive::{self, ArchiveBuilder, EntryDigest};
use crate::objects::archive::{log_listing, window};
use crate::objects::context::archive_progress::Positions;
use crate::objects::context::error::{Error, within_timeout};
use crate::objects::context::handle::ShipperHandle;
use crate::objects::context::period::LeaderPeriod;
use crate::objects::ownership;
use crate::objects::settings::ShipperSettings;
use crate::objects::store::ChunkStore;
use crate::objects::store::retry::{LogLimiter, retry_delay};

/// How often the archiver checks for work.
const TICK_INTERVAL: Duration = Duration::from_millis(50);

/// The backoff between failed rounds.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// The maximum number of objects whose upload has begun, and that are not confirmed.
const UNCONFIRMED_OBJECTS_MAX: usize = 16;

/// A part takes at most the memory divided by this, and at most [`PART_BYTES_MAX`]. Smaller parts
/// would upload faster, but cost more requests.
const PART_DIVISOR: u64 = 4;
const PART_BYTES_MAX: u64 = 8 << 20;

/// The maximum bytes of entries that are read at a time.
const READ_BYTES_MAX: u64 = 1 << 20;

/// How much of an uploaded object is read back and compared, besides its length.
const READ_BACK_BYTES: usize = 4 << 10;

/// An upload is repeated after this time, plus a second for each [`UPLOAD_RATE_MIN`] bytes that may
/// share its link. Each timeout doubles both, so that a slow link still completes it.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(10);
const UPLOAD_RATE_MIN: u64 = 1 << 20;

/// An upload is slow after this time, plus a second for each [`SLOW_UPLOAD_RATE`] bytes. That is a tenth
/// of the rate of one request to S3.
const SLOW_UPLOAD_AFTER: Duration = Duration::from_secs(2);
const SLOW_UPLOAD_RATE: u64 = 9_000_000;

/// How long a shutdown waits for the last entries to be archived, and how often it tries.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const STOP_ATTEMPTS_MAX: u32 = 3;

/// Archives during one term. Never returns.
pub(super) async fn run(handle: ShipperHandle, period: Arc<LeaderPeriod>, metrics: Arc<Metrics>) {
    let view = &*handle.view;
    let progress = &period.archive;
    let archiver = Archiver::new(&handle, &period, &metrics);
    let mut backoff = BACKOFF;
    let mut log_limiter = LogLimiter::new();
    let mut round_at = Instant::now();
    let mut list_at = Instant::now();
    loop {
        let Positions {
            next,
            required,
            urgent,
            ..
        } = progress.positions();
        archiver.find_recovery_point().await;
        let now = Instant::now();
        let drained = view.read(|state, _| state.drained_index());
        // A listing also finds the objects that the store has lost, which a drain must not rely on.
        let lists = drained >= next || now >= list_at;
        let is_due = now >= round_at && view.changed_index().max(required) >= next;
        if !(lists || is_due || urgent >= next || backoff.failures() > 0) {
            sleep(TICK_INTERVAL).await;
            continue;
        }
        let Err(error) = archiver.run_round(lists).await else {
            period.errors.lock().record_archive(None);
            backoff.reset();
            round_at = now + handle.defaults.archive_interval;
            list_at = if lists {
                now + handle.sweep_interval()
            } else {
                list_at
            };
            continue;
        };
        // The check of the store reports a failed claim, which may only be waiting for a challenge.
        if !matches!(
            error,
            Error::Ownership(_) | Error::Log(AppenderFailure::NotLeader)
        ) {
            metrics.archive_failures.inc();
            period
                .errors
                .lock()
                .record_archive(Some(error_chain(&error)));
            if log_limiter.admit(()) {
                tracing::warn!(
                    error = error_chain(&error),
                    "archiving the log failed; retrying (logged once a minute)"
                );
            }
        }
        // A long round makes so many requests that it may often fail without being stuck.
        if next.is_some() && progress.positions().next > next {
            backoff.reset();
        }
        sleep(retry_delay(
            &mut backoff,
            &*handle.parts.entropy,
            error.retry_after(),
        ))
        .await;
    }
}

/// Logs the time and has it archived whenever the archive has not grown for a while, during one
/// term. The entry also saves the running time for the next leader. Never returns.
///
/// This is a task of its own, because a stalled log must not hold up the archiver.
pub(super) async fn send_heartbeats(handle: ShipperHandle, period: Arc<LeaderPeriod>) {
    let progress = &period.archive;
    loop {
        let has_grown = timeout(HEARTBEAT_INTERVAL, progress.wait_for_next_object())
            .await
            .is_ok();
        // The reserve of a full log is for the commands that free space.
        if has_grown || handle.local_usage().refuses_appends() {
            continue;
        }
        let heartbeat = handle
            .parts
            .appender
            .command_within_term(Command::SetTime(SetTime {}));
        if let Ok((at, _)) = heartbeat.await {
            // Changes wait for the archive interval, even if that is longer.
            let is_idle = progress.recovery_point_ms(&handle.view).is_none();
            progress.require(at.index, is_idle);
        }
    }
}

/// Archives what this replica has acknowledged in the last term that it led.
pub(crate) async fn finish(handle: &ShipperHandle, metrics: &Metrics) {
    let Some(period) = handle.latest_period() else {
        return;
    };
    if period.archive.recovery_point_ms(&handle.view).is_none() {
        return;
    }
    let archiver = Archiver {
        is_stopping: true,
        ..Archiver::new(handle, &period, metrics)
    };
    let attempts = async {
        for _ in 1..STOP_ATTEMPTS_MAX {
            if archiver.run_round(true).await.is_ok() {
                return Ok(());
            }
        }
        archiver.run_round(true).await
    };
    let finished = timeout(STOP_TIMEOUT, attempts).await;
    match finished.unwrap_or(Err(Error::Timeout)) {
        // The next leader has claimed the objects, and archives these entries.
        Ok(()) | Err(Error::Ownership(ownership::Error::Log(_))) => {}
        Err(error) => tracing::warn!(
            error = error_chain(&error),
            "the last entries are not archived; keep the volume until the Writer has run again"
        ),
    }
}

struct Archiver<'a> {
    handle: &'a ShipperHandle,
    period: &'a LeaderPeriod,
    metrics: &'a Metrics,
    uploader: ArchiveUploader,
    /// Whether the log accepts no more commands, so that the objects cannot be claimed again.
    is_stopping: bool,
}

impl<'a> Archiver<'a> {
    fn new(handle: &'a ShipperHandle, period: &'a LeaderPeriod, metrics: &'a Metrics) -> Self {
        let uploader = ArchiveUploader::new(
            handle.parts.wal.clone(),
            Arc::clone(&handle.view),
            handle.parts.chunks.clone(),
            Arc::clone(&handle.parts.entropy),
            handle.defaults,
        );
        let slow_uploads = period.archive.slow_uploads.clone();
        let uploader = ArchiveUploader {
            slow_uploads,
            ..uploader
        };
        Self {
            handle,
            period,
            metrics,
            uploader,
            is_stopping: false,
        }
    }

    /// Archives the entries that are applied now, if any of them is a change or is required.
    async fn run_round(&self, lists: bool) -> Result<(), Error> {
        let view = &*self.handle.view;
        let progress = &self.period.archive;
        self.check_owner(false).await?;
        let epoch = view.read(|state, _| state.epoch());
        if lists {
            let listed = self.uploader.first_missing().await?;
            progress.record_listing(listed);
        }
        progress.skip_before(view.snapshot().map_or(0, |snapshot| snapshot.index + 1));
        let Positions { next, required, .. } = progress.positions();
        if view.changed_index().max(required) < next {
            return Ok(());
        }
        // A later leader would take an object with entries of its own term for a rollback.
        let next = next.unwrap_or(0);
        let term = self.period.ownership.leadership.term;
        let end = progress.start_round(view);
        let own = self
            .handle
            .parts
            .wal
            .last_of_terms(next..=end.saturating_sub(1));
        let end = own
            .iter()
            .rfind(|id| id.term <= term)
            .map_or(next, |id| id.index + 1);
        self.find_recovery_point().await;
        Box::pin(self.upload_all(epoch, next..end)).await
    }

    /// Archives the entries of `range`, and records the progress in their order. An error cancels the
    /// later uploads, which may still arrive.
    async fn upload_all(&self, epoch: u64, range: Range<u64>) -> Result<(), Error> {
        let uploader = &self.uploader;
        let end = range.end;
        let mut unconfirmed = range.start;
        let mut unread = range.start;
        let bytes_max = uploader.settings.archive_bytes_max;
        let part_bytes_max = (bytes_max / PART_DIVISOR).min(PART_BYTES_MAX);
        let mut collecting = pin!(uploader.collect(range, bytes_max, Carryover::default()));
        let mut collected = None::<(CollectedObject, Carryover)>;
        let mut uploads = FuturesOrdered::new();
        while unconfirmed < end {
            let uploads_max = if unread < end {
                UNCONFIRMED_OBJECTS_MAX
            } else {
                1
            };
            if let Some((object, carryover)) = collected.take_if(|_| uploads.len() < uploads_max) {
                uploads.push_back(self.upload(epoch, object, unconfirmed));
                collecting.set(uploader.collect(unread..end, part_bytes_max, carryover));
            }
            tokio::select! {
                biased;
                Some(uploaded) = uploads.next() => {
                    unconfirmed = uploaded?;
                    let view = &*self.handle.view;
                    let wal = &self.handle.parts.wal;
                    self.period.archive.advance(unconfirmed, view, wal).await;
                }
                object = &mut collecting, if collected.is_none() && unread < end => {
                    let (object, carryover) = object?;
                    unread = object.next_index();
                    collected = Some((object, carryover));
                }
            }
        }
        Ok(())
    }

    /// Stores an object, and checks that no recovery can have missed it. Returns the next log index.
    async fn upload(
        &self,
        epoch: u64,
        object: CollectedObject,
        unconfirmed_index: u64,
    ) -> Result<u64, Error> {
        if !self.is_stopping {
            // This waits while the lease has lapsed.
            self.period
                .ownership
                .claim()
                .await
                .map_err(Error::Ownership)?;
        }
        let next = object.next_index();
        let len_bytes = self
            .uploader
            .store(epoch, object, unconfirmed_index)
            .await?;
        self.metrics.archive_objects.inc();
        self.metrics.archive_bytes.inc_by(len_bytes);
        self.check_owner(true).await?;
        Ok(next)
    }

    async fn check_owner(&self, is_after_upload: bool) -> Result<(), Error> {
        let ownership = &self.period.ownership;
        let checked = if self.is_stopping {
            ownership.check_after_leadership().await
        } else if is_after_upload {
            ownership.check().await
        } else {
            ownership.claim().await.map_err(Error::Ownership)?;
            ownership.check_if_expired().await
        };
        checked.map_err(Error::Ownership)
    }

    async fn find_recovery_point(&self) {
        self.period
            .archive
            .find_recovery_point(&self.handle.view, &self.handle.parts.wal)
            .await;
    }
}

/// Turns applied entries into archive objects.
pub(crate) struct ArchiveUploader {
    wal: Wal,
    view: Arc<View>,
    chunks: ChunkStore,
    entropy: Arc<dyn Entropy>,
    settings: ShipperSettings,
    /// The free bytes of the archive's memory.
    memory: Arc<Semaphore>,
    /// The free threads. They have the priority of appends, so they get only half of the cores.
    threads: Arc<Semaphore>,
    /// The offsets after the object that was collected last.
    offsets: Arc<Mutex<Option<NextOffsets>>>,
    /// The number of uploads in a row that have timed out.
    timeouts: AtomicU32,
    slow_uploads: TaskTracker,
}

/// The entries of one object, and the memory that it holds until it is uploaded.
struct CollectedObject {
    first: u64,
    last: LogId,
    /// The digest of the entry before the first, unless it must be read from the log.
    previous: Option<EntryDigest>,
    builder: ArchiveBuilder,
    memory: OwnedSemaphorePermit,
}

/// What one object leaves to the next, which would otherwise read it from the log again.
#[derive(Default)]
struct Carryover {
    /// The digest of the object's last entry.
    digest: Option<EntryDigest>,
    /// The rest of the object's last read.
    entries: VecDeque<LogEntry>,
}

impl CollectedObject {
    fn new(
        first: u64,
        previous: Option<EntryDigest>,
        builder: ArchiveBuilder,
        memory: OwnedSemaphorePermit,
    ) -> Result<Self, Error> {
        let last = builder
            .last()
            .ok_or(Error::Entries(ReadError::Moved { index: first }))?;
        Ok(Self {
            first,
            last,
            previous,
            builder,
            memory,
        })
    }

    fn next_index(&self) -> u64 {
        self.last.index + 1
    }
}

impl ArchiveUploader {
    pub(crate) fn new(
        wal: Wal,
        view: Arc<View>,
        chunks: ChunkStore,
        entropy: Arc<dyn Entropy>,
        settings: ShipperSettings,
    ) -> Self {
        let memory = Arc::new(Semaphore::new(permits(settings.archive_bytes_max) as usize));
        let threads = Arc::new(Semaphore::new(chunks.threads.cores().div_ceil(2)));
        let timeouts = AtomicU32::new(0);
        let slow_uploads = TaskTracker::new();
        Self {
            wal,
            view,
            chunks,
            entropy,
            settings,
            memory,
            threads,
            offsets: Arc::default(),
            timeouts,
            slow_uploads,
        }
    }

    /// Returns the first entry after the newest snapshot that the archive of this history lacks.
    pub(crate) async fn first_missing(&self) -> Result<u64, Error> {
        let snapshot = self.view.snapshot();
        let (oldest, next) = snapshot.map_or((0, 0), |it| (it.epoch, it.index + 1));
        // The object that reaches the snapshot may continue after it. It starts after the snapshot
        // before, which had waited for the archive.
        let earlier = self.view.read(|state, _| window::recovery_starts(state));
        let earlier = earlier
            .iter()
            .rfind(|it| it.epoch == oldest && it.index + 1 < next);
        let first = earlier.map_or(0, |it| it.index);
        let lineage: Vec<_> = self.view.read(|state, _| state.lineage().collect());
        let listing = log_listing::archive_of(&self.chunks, &lineage, (oldest, first));
        let listed = within_timeout(0, listing).await?.map_err(Error::Store)?;
        let next = archive::first_missing(&listed, 0..u64::MAX, next);
        Ok(next.min(self.view.read(|state, _| state.next_index())))
    }

    /// Archives the entries of `range`, and then the `later` ones, which the log does not have yet.
    /// These must directly follow the last applied entry.
    ///
    /// It uploads one object at a time, because a gap at the start of an epoch would stop a recovery.
    pub(crate) async fn start_epoch(
        &self,
        epoch: u64,
        mut range: Range<u64>,
        later: &[LogEntry],
    ) -> Result<(), Error> {
        let bytes_max = self.settings.archive_bytes_max;
        let mut carryover = Carryover::default();
        while !range.is_empty() {
            let first = range.start;
            let (object, rest) = self.collect(range.clone(), bytes_max, carryover).await?;
            range.start = object.next_index();
            carryover = rest;
            self.store(epoch, object, first).await?;
        }
        let mut builder = ArchiveBuilder::default();
        self.push_unapplied(&mut builder, later)?;
        let memory = acquire(&self.memory, bytes_max).await;
        let object = CollectedObject::new(range.end, carryover.digest, builder, memory)?;
        self.store(epoch, object, range.end).await.map(drop)
    }

    /// Archives the entries of `range` after `successor` has replaced `epoch`, one object at a time.
    /// The objects confirm nothing, and follow the successor's key rotations and deleted streams.
    pub(crate) async fn hand_in(
        &self,
        epoch: u64,
        mut range: Range<u64>,
        uncommitted_term: Option<u64>,
        successor: &State,
    ) -> Result<(), Error> {
        let bytes_max = self.settings.archive_bytes_max;
        let mut carryover = Carryover::default();
        while !range.is_empty() {
            let (mut object, rest) = self.collect(range.clone(), bytes_max, carryover).await?;
            range.start = object.next_index();
            carryover = rest;
            for stream_id in object.builder.stream_ids() {
                if successor.abandoned_from(epoch, stream_id).is_none() {
                    object.builder.omit(ChunkCommit {
                        stream_id,
                        live_from: None,
                    });
                }
            }
            let index = ArchiveIndex {
                epoch,
                uncommitted_term,
                ..ArchiveIndex::default()
            };
            let keks = self.chunks.keks.active(successor).map_err(Error::Key)?;
            self.store_with(index, keks, object).await?;
        }
        Ok(())
    }

    /// Adds entries with the outcomes that they will have.
    fn push_unapplied(
        &self,
        builder: &mut ArchiveBuilder,
        entries: &[LogEntry],
    ) -> Result<(), Error> {
        let mut state = self.view.read(|state, _| state.clone());
        for entry in entries {
            let decoded = Entry::decode_up_to(&entry.payload, u32::MAX).map_err(Error::Entry)?;
            let applied = state.apply(entry.id, &decoded);
            let without_effect: Vec<_> = applied.without_effect().collect();
            builder
                .push(entry, &without_effect, u64::MAX)
                .map_err(Error::Entry)?;
        }
        Ok(())
    }

    /// Waits for `bytes_max` of memory, and fills it with the first entries of `range`.
    async fn collect(
        &self,
        range: Range<u64>,
        bytes_max: u64,
        carryover: Carryover,
    ) -> Result<(CollectedObject, Carryover), Error> {
        let Carryover {
            digest: previous,
            entries,
        } = carryover;
        let wal = self.wal.clone();
        let view = Arc::clone(&self.view);
        let offsets = Arc::clone(&self.offsets);
        let first = range.start;
        let memory = acquire(&self.memory, bytes_max).await;
        // The work continues if this call is cancelled, so it holds the memory.
        let reading = move || {
            let known = offsets.lock().take();
            let read = offsets_before(&wal, &view, first, known).and_then(|mut next| {
                let (mut builder, carryover) =
                    read_entries(&wal, &view, range, bytes_max, entries)?;
                builder.assign_offsets(&mut next);
                *offsets.lock() = Some(next);
                Ok((builder, carryover))
            });
            (read, memory)
        };
        let (read, mut memory) = self.compute(reading).await;
        let (builder, carryover) = read?;
        // A single entry may be larger than a part.
        let len_bytes = builder.len_bytes().min(self.settings.archive_bytes_max);
        memory.merge(acquire(&self.memory, len_bytes.saturating_sub(bytes_max)).await);
        Ok((
            CollectedObject::new(first, previous, builder, memory)?,
            carryover,
        ))
    }

    /// Encrypts and stores an object. Returns its length.
    async fn store(
        &self,
        epoch: u64,
        object: CollectedObject,
        unconfirmed_index: u64,
    ) -> Result<u64, Error> {
        // State is read after the entries, so no object uses a KEK that one of them retires.
        let keks = self
            .view
            .read(|state, _| self.chunks.keks.active(state))
            .map_err(Error::Key)?;
        let index = ArchiveIndex {
            epoch,
            unconfirmed_index,
            ..ArchiveIndex::default()
        };
        self.store_with(index, keks, object).await
    }

    /// Like [`Self::store`]. `index` provides the fields that do not come from the log.
    async fn store_with(
        &self,
        index: ArchiveIndex,
        keks: Keks,
        CollectedObject {
            first,
            last,
            previous,
            builder,
            memory,
        }: CollectedObject,
    ) -> Result<u64, Error> {
        let r = self.entropy.u64();
        let name = ArchiveName {
            epoch: index.epoch,
            first,
            last: last.index,
            term: last.term,
            r,
        };
        let cluster_id = self.chunks.names.cluster_id();
        let name = NameKeys::new(&keks, cluster_id).sign_archive(name);
        let entropy = Arc::clone(&self.entropy);
        let wal = self.wal.clone();
        let interval_ms = millis(self.settings.archive_interval);
        let encrypt = move || {
            let previous = previous.or_else(|| {
                // The entry before the first one may have been purged.
                let before = wal
                    .entries(first.saturating_sub(1)..first, None)
                    .ok()?
                    .pop()?;
                Some(archive::digest(before.id.term, &before.payload))
            });
            let previous_digest = previous.map(Vec::from).unwrap_or_default().into();
            let index = ArchiveIndex {
                previous_digest,
                interval_ms,
                ..index
            };
            (
                builder
                    .finish(index)
                    .encrypt(cluster_id, &name, &keks, &*entropy),
                memory,
            )
        };
        let (bytes, memory) = self.compute(encrypt).await;
        let bytes = bytes.expect("an object is far below its size limit");

        let store = &self.chunks.store;
        let key = &self.chunks.names.archive(&name);
        let len = bytes.len() as u64;
        // A slice would keep the whole object in memory.
        let front = bytes.slice(..bytes.len().min(READ_BACK_BYTES)).to_vec();
        let is_part = (memory.num_permits() as u64) < self.settings.archive_bytes_max;
        let link_bytes = if is_part {
            self.settings.archive_bytes_max
        } else {
            len
        };
        let front_len = front.len() as u64;
        // The name is new, so a condition could only refuse a retry of this put.
        let storing = async move {
            store.put(key, bytes, Condition::None).await?;
            drop(memory);
            store.get(key, 0..front_len).await
        };
        let limit = UPLOAD_TIMEOUT + Duration::from_secs(link_bytes / UPLOAD_RATE_MIN);
        let timeouts = self.timeouts.load(Ordering::Relaxed);
        let storing = track_if_slow(&self.slow_uploads, len, storing);
        let stored = timeout(limit * (1 << timeouts.min(10)), storing).await;
        self.timeouts.store(
            if stored.is_err() { timeouts + 1 } else { 0 },
            Ordering::Relaxed,
        );
        let stored = stored.map_err(|_| Error::Timeout)?.map_err(Error::Store)?;
        if stored.total_len != len || stored.bytes != front {
            return Err(Error::Damaged(DamagedError {
                object: key.to_string(),
            }));
        }
        Ok(len)
    }

    /// Runs `work` on a thread that no chunk can be waiting for.
    async fn compute<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let thread = acquire(&self.threads, 1).await;
        let work = move || {
            let _thread = thread;
            work()
        };
        match self.chunks.threads.spawn_blocking(work).await {
            Ok(done) => done,
            // A blocking task is cancelled only when the process is exiting.
            Err(_) => std::future::pending().await,
        }
    }
}

/// Awaits an upload of `len` bytes. Once it is slow, it is among the `slow_uploads` until it ends.
async fn track_if_slow<T>(
    slow_uploads: &TaskTracker,
    len: u64,
    upload: impl Future<Output = T>,
) -> T {
    let limit = SLOW_UPLOAD_AFTER + Duration::from_millis(len * 1_000 / SLOW_UPLOAD_RATE);
    let mut upload = pin!(upload);
    if let Ok(done) = timeout(limit, upload.as_mut()).await {
        return done;
    }
    let _token = slow_uploads.token();
    upload.await
}

fn permits(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

async fn acquire(semaphore: &Arc<Semaphore>, count: u64) -> OwnedSemaphorePermit {
    let acquired = Arc::clone(semaphore)
        .acquire_many_owned(permits(count))
        .await;
    acquired.expect("the semaphore is never closed")
}

/// Reads entries until the range ends or the object is full. `entries` are the first ones of the
/// range, which are already read. This call blocks.
fn read_entries(
    wal: &Wal,
    view: &View,
    mut range: Range<u64>,
    bytes_max: u64,
    mut entries: VecDeque<LogEntry>,
) -> Result<(ArchiveBuilder, Carryover), Error> {
    let mut builder = ArchiveBuilder::default();
    while !range.is_empty() {
        if entries.is_empty() {
            let read = wal.entries(range.clone(), Some(READ_BYTES_MAX));
            entries.extend(read.map_err(Error::Entries)?);
        }
        let Some(entry) = entries
            .front()
            .filter(|entry| entry.id.index == range.start)
        else {
            return Err(Error::Entries(ReadError::Moved { index: range.start }));
        };
        let Some(without_effect) = view.without_effect(range.start) else {
            return Err(Error::OutcomesUnknown { index: range.start });
        };
        if !builder
            .push(entry, &without_effect, bytes_max)
            .map_err(Error::Entry)?
        {
            break;
        }
        view.chunk_commit(range.start)
            .into_iter()
            .for_each(|commit| builder.omit(commit));
        entries.pop_front();
        range.start += 1;
    }
    let state = view.read(|state, _| state.clone());
    for stream_id in builder.stream_ids() {
        let deleted_at = state
            .deleting(stream_id)
            .map_or(0, |deleting| deleting.index);
        if state.stream(stream_id).is_none() && deleted_at < range.start {
            builder.omit(ChunkCommit {
                stream_id,
                live_from: None,
            });
        }
    }
    let carryover = Carryover {
        digest: builder.last_digest(),
        entries,
    };
    Ok((builder, carryover))
}

/// Returns the offsets before the applied entry at `first`. It counts back from the `known` ones, or
/// else from State. This call blocks.
fn offsets_before(
    wal: &Wal,
    view: &View,
    first: u64,
    known: Option<NextOffsets>,
) -> Result<NextOffsets, Error> {
    let mut offsets = known
        .filter(|it| it.index >= first && !it.is_oversized())
        .unwrap_or_else(|| NextOffsets::of(&view.read(|state, _| state.clone())));
    visit_appends(wal, view, first..offsets.index, |_, op| {
        offsets.rewind(op.stream_id, op.record_count.into());
    })?;
    offsets.index = first;
    Ok(offsets)
}

/// An append that has taken effect.
#[derive(Clone, Copy)]
pub(crate) struct LoggedAppend {
    pub(crate) index: u64,
    pub(crate) stream_id: StreamId,
    pub(crate) record_count: u32,
    /// The offset after its last record.
    pub(crate) next_offset: u64,
}

/// Returns the appends to existing streams from the applied entry at `first` on. No entry may be
/// applied during this call, which blocks.
pub(crate) fn appends_from(wal: &Wal, view: &View, first: u64) -> Result<Vec<LoggedAppend>, Error> {
    let state = view.read(|state, _| state.clone());
    let mut offsets = offsets_before(wal, view, first, None)?;
    let mut appends = Vec::new();
    visit_appends(wal, view, first..state.next_index(), |index, op| {
        let count = u64::from(op.record_count);
        let next_offset = offsets.advance(op.stream_id, count) + count;
        appends.extend(state.stream(op.stream_id).map(|_| LoggedAppend {
            index,
            stream_id: op.stream_id,
            record_count: op.record_count,
            next_offset,
        }));
    })?;
    Ok(appends)
}

/// Passes each append of `range` that has taken effect to `visit`, with its log index.
fn visit_appends(
    wal: &Wal,
    view: &View,
    range: Range<u64>,
    mut visit: impl FnMut(u64, &Op),
) -> Result<(), Error> {
    let mut index = range.start;
    while index < range.end {
        let entries = wal
            .entries(index..range.end, Some(READ_BYTES_MAX))
            .map_err(Error::Entries)?;
        if entries.first().is_none_or(|it| it.id.index != index) {
            return Err(Error::Entries(ReadError::Moved { index }));
        }
        for entry in entries {
            let without_effect = view
                .without_effect(index)
                .ok_or(Error::OutcomesUnknown { index })?;
            let decoded = Entry::decode_up_to(&entry.payload, u32::MAX).map_err(Error::Entry)?;
            if let Entry::Batch { ops, .. } = decoded {
                let ops = ops.iter().enumerate();
                ops.filter(|(position, _)| without_effect.binary_search(position).is_err())
                    .for_each(|(_, op)| visit(index, op));
            }
            index += 1;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn upload_is_slow_after_two_seconds_and_one_per_9_mb() {
        let slow_uploads = TaskTracker::new();
        for (len, upload_ms, expected) in [
            (0, 1_999, 0),
            (0, 2_001, 1),
            (18_000_000, 3_999, 0),
            (18_000_000, 4_001, 1),
        ] {
            let upload = async {
                sleep(Duration::from_millis(upload_ms)).await;
                slow_uploads.len()
            };
            let at_its_end = track_if_slow(&slow_uploads, len, upload).await;
            assert_eq!(
                (at_its_end, slow_uploads.len()),
                (expected, 0),
                "{upload_ms} ms"
            );
        }
    }
}
