//! The archiver uploads the applied entries to the [`archive`], so that a loss of all
//! volumes costs only the last seconds.
//!
//! The leader starts a round at most once per interval, and only after a change. A round uploads
//! objects one after another until it has caught up. The log does not record how far the archive
//! reaches: each leader lists it, and continues at the first entry after the newest snapshot that it
//! lacks. That entry is still in the log, because nothing after a snapshot is purged, and a snapshot
//! waits for the archive.
//!
//! `cluster.json` is read after each upload. A Writer that a recovery has fenced therefore leaves at
//! most one late object, which a later recovery can tell from a second history.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::pb::stored::v1::ArchiveIndex;
use pyramid_runtime::text::error_chain;
use pyramid_runtime::{Backoff, Entropy, millis};
use pyramid_state::entry::{self, Entry};
use pyramid_state::view::{ChunkCommit, View, is_change};
use pyramid_storage::DamagedError;
use pyramid_storage::object_names::ArchiveName;
use pyramid_storage::object_store::Condition;
use pyramid_wal::{ReadError, Wal};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::log::appender::AppenderFailure;
use crate::metrics::Metrics;
use crate::objects::archive::{self, ArchiveBuilder};
use crate::objects::chunks::ChunkStore;
use crate::objects::error::{Error, within_timeout};
use crate::objects::ownership;
use crate::objects::retry::{LogLimiter, retry_delay};
use crate::objects::shipper::ShipperSettings;
use crate::objects::shipper::handle::{LeaderPeriod, ShipperHandle};

/// How often the archiver checks for work.
const TICK_INTERVAL: Duration = Duration::from_millis(50);

/// The backoff between failed rounds.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// The maximum bytes of entries that are read at a time.
const READ_BYTES_MAX: u64 = 1 << 20;

/// How much of an uploaded object is read back and compared, besides its length.
const READ_BACK_BYTES: usize = 4 << 10;

/// An upload is repeated after this time, plus a second for each [`UPLOAD_RATE_MIN`] bytes. Each
/// timeout doubles both, so that a slow link still completes it.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(10);
const UPLOAD_RATE_MIN: u64 = 1 << 20;

/// How long a shutdown waits for the last entries to be archived, and how often it tries.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const STOP_ATTEMPTS_MAX: u32 = 3;

/// How far the archive reaches, as one leader knows it.
#[derive(Debug, Default)]
pub(super) struct ArchiveProgress {
    positions: Mutex<Positions>,
    /// Signals that an object was archived.
    advanced: Notify,
}

#[derive(Clone, Copy, Debug, Default)]
struct Positions {
    /// The first entry that is not archived, or `None` before the first listing.
    next: Option<u64>,
    /// The log time of the first change that is not archived, once it has been read.
    since_ms: Option<u64>,
    /// The newest entry that a snapshot waits for.
    required: Option<u64>,
    /// The newest entry that should not wait for the interval.
    urgent: Option<u64>,
}

impl ArchiveProgress {
    /// Returns whether the entry at `index` is known to be archived.
    pub(super) fn covers(&self, index: u64) -> bool {
        self.positions.lock().next.is_some_and(|next| next > index)
    }

    /// Waits until the entry at `index` is archived. This method is cancel safe.
    pub(super) async fn wait_for(&self, index: u64) {
        loop {
            let advanced = self.advanced.notified();
            if self.covers(index) {
                return;
            }
            advanced.await;
        }
    }

    /// Asks for the entries up to `index`, even if none of them is a change.
    pub(super) fn require(&self, index: u64, is_urgent: bool) {
        let mut positions = self.positions.lock();
        positions.required = positions.required.max(Some(index));
        positions.urgent = positions.urgent.max(is_urgent.then_some(index));
    }

    /// Returns the log time of the oldest change that may not be archived, if there is one.
    pub(super) fn recovery_point_ms(&self, view: &View) -> Option<u64> {
        let Positions { next, since_ms, .. } = *self.positions.lock();
        let is_behind = view.changed_index() >= Some(next.unwrap_or_else(|| surely_archived(view)));
        is_behind.then(|| since_ms.unwrap_or_else(|| view.read(|state, _| state.time_ms())))
    }
}

/// Returns the index below which all entries were archived when the newest snapshot was published.
fn surely_archived(view: &View) -> u64 {
    view.snapshot().map_or(0, |snapshot| snapshot.complete_at + 1)
}

/// Archives during one period of leadership. Never returns.
pub(super) async fn run(handle: ShipperHandle, period: Arc<LeaderPeriod>, metrics: Arc<Metrics>) {
    let (view, progress) = (&*handle.view, &period.archive);
    let mut archiver = Archiver::new(&handle, &period, &metrics);
    let (mut backoff, mut log_limiter) = (BACKOFF, LogLimiter::new());
    let (mut round_at, mut list_at) = (Instant::now(), Instant::now());
    loop {
        let Positions { next, required, urgent, .. } = *progress.positions.lock();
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
            list_at = if lists { now + handle.sweep_interval() } else { list_at };
            continue;
        };
        // The check of the store reports a failed claim, which may only be waiting for a challenge.
        if !matches!(error, Error::Bucket(_) | Error::Log(AppenderFailure::NotLeader)) {
            metrics.archive_failures.inc();
            period.errors.lock().record_archive(Some(error_chain(&error)));
            if log_limiter.admit(()) {
                tracing::warn!(
                    error = error_chain(&error),
                    "archiving the log failed; retrying (logged once a minute)"
                );
            }
        }
        sleep(retry_delay(&mut backoff, &*handle.parts.entropy, error.retry_after())).await;
    }
}

/// Archives what this replica has acknowledged in its last period of leadership, which has ended.
pub(crate) async fn finish(handle: &ShipperHandle, metrics: &Metrics) {
    let Some(period) = handle.latest_period() else { return };
    if period.archive.recovery_point_ms(&handle.view).is_none() {
        return;
    }
    let mut archiver = Archiver { is_stopping: true, ..Archiver::new(handle, &period, metrics) };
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
        Ok(()) | Err(Error::Bucket(ownership::Error::Log(_))) => {}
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
        let uploader = ArchiveUploader {
            wal: handle.parts.wal.clone(),
            view: Arc::clone(&handle.view),
            chunks: handle.parts.chunks.clone(),
            entropy: Arc::clone(&handle.parts.entropy),
            settings: handle.defaults,
            timeouts: 0,
        };
        Self { handle, period, metrics, uploader, is_stopping: false }
    }

    /// Archives the entries that are applied now, if any of them is a change or is required.
    async fn run_round(&mut self, lists: bool) -> Result<(), Error> {
        let (view, progress) = (&*self.handle.view, &self.period.archive);
        self.check_owner(false).await?;
        let epoch = view.read(|state, _| state.epoch());
        if lists {
            let listed = self.uploader.first_missing(epoch).await?;
            let mut positions = progress.positions.lock();
            // An object that failed its check may be in the listing.
            let next = positions.next.map_or(listed, |next| next.min(listed));
            if positions.next.replace(next) != Some(next) {
                positions.since_ms = None;
            }
        }
        let Positions { next, required, .. } = *progress.positions.lock();
        if view.changed_index().max(required) < next {
            return Ok(());
        }
        // A later leader would take an object with entries of its own term for a rollback.
        let (mut next, term) = (next.unwrap_or(0), self.period.bucket.leadership.term);
        let end = view.read(|state, _| state.next_index());
        let own = self.handle.parts.wal.last_of_terms(next..=end.saturating_sub(1));
        let end = own.iter().rfind(|id| id.term <= term).map_or(next, |id| id.index + 1);
        while next < end {
            self.find_recovery_point().await;
            let (name, len_bytes) = self.uploader.upload(epoch, next..end).await?;
            self.metrics.archive_objects.inc();
            self.metrics.archive_bytes.inc_by(len_bytes);
            self.check_owner(true).await?;
            next = name.last + 1;
            let since_ms = self.first_change_ms(next).await;
            let mut positions = progress.positions.lock();
            (positions.next, positions.since_ms) = (Some(next), since_ms);
            progress.advanced.notify_waiters();
        }
        Ok(())
    }

    async fn check_owner(&self, is_after_upload: bool) -> Result<(), Error> {
        let bucket = &self.period.bucket;
        let checked = if self.is_stopping {
            bucket.check_after_leadership().await
        } else if is_after_upload {
            bucket.check().await
        } else {
            bucket.claim().await.map_err(Error::Bucket)?;
            bucket.check_if_expired().await
        };
        checked.map_err(Error::Bucket)
    }

    /// Records the time of the oldest change that is not archived, unless it is known.
    async fn find_recovery_point(&self) {
        let progress = &self.period.archive;
        let Positions { next, since_ms, .. } = *progress.positions.lock();
        if since_ms.is_none() {
            let next = next.unwrap_or_else(|| surely_archived(&self.handle.view));
            let since_ms = self.first_change_ms(next).await;
            progress.positions.lock().since_ms = since_ms;
        }
    }

    /// Returns the log time of the first change from `next` on, if there is one and it can be read.
    async fn first_change_ms(&self, next: u64) -> Option<u64> {
        let last = self.handle.view.changed_index().filter(|changed| *changed >= next)?;
        let wal = self.uploader.wal.clone();
        let reading = wal.threads().spawn_blocking(move || {
            (next..=last).find_map(|index| {
                let payload = wal.entries(index..index + 1, None).ok()?.pop()?.payload;
                let entry = Entry::decode_up_to(&payload, u32::MAX).ok()?;
                entry::stamp_of(&payload).filter(|_| is_change(&entry)).map(|it| it.time_ms)
            })
        });
        reading.await.ok().flatten()
    }
}

/// Turns applied entries into archive objects.
pub(super) struct ArchiveUploader {
    pub(super) wal: Wal,
    pub(super) view: Arc<View>,
    pub(super) chunks: ChunkStore,
    pub(super) entropy: Arc<dyn Entropy>,
    pub(super) settings: ShipperSettings,
    /// The number of uploads in a row that have timed out.
    pub(super) timeouts: u32,
}

impl ArchiveUploader {
    /// Returns the first entry after the newest snapshot that the archive lacks in `epoch`.
    pub(super) async fn first_missing(&self, epoch: u32) -> Result<u64, Error> {
        let snapshot = self.view.snapshot();
        let (oldest, next) = snapshot.map_or((0, 0), |it| (it.epoch, it.index + 1));
        let listed = within_timeout(0, archive::list(&self.chunks)).await?.map_err(Error::Store)?;
        let next = archive::first_missing(&listed, oldest..epoch.saturating_add(1), next);
        Ok(next.min(self.view.read(|state, _| state.next_index())))
    }

    /// Uploads one object with the first entries of `range`. Returns its name and its length.
    pub(super) async fn upload(
        &mut self,
        epoch: u32,
        range: Range<u64>,
    ) -> Result<(ArchiveName, u64), Error> {
        let (wal, view, first) = (self.wal.clone(), Arc::clone(&self.view), range.start);
        let bytes_max = self.settings.archive_bytes_max;
        let builder = self.compute(move || collect(&wal, &view, range, bytes_max)).await?;
        self.store(epoch, first, builder).await
    }

    /// Seals and stores the entries from `first` on.
    pub(super) async fn store(
        &mut self,
        epoch: u32,
        first: u64,
        builder: ArchiveBuilder,
    ) -> Result<(ArchiveName, u64), Error> {
        let last = builder.last().ok_or(Error::Entries(ReadError::Moved { index: first }))?;
        let r = self.entropy.u64();
        let name = ArchiveName { epoch, first, last: last.index, term: last.term, r };
        // State is read after the entries, so no object uses a KEK that one of them retires.
        let keks = self.view.read(|state, _| self.chunks.keks.active(state)).map_err(Error::Key)?;
        let (cluster_id, entropy) = (self.chunks.names.cluster_id(), Arc::clone(&self.entropy));
        let (wal, interval_ms) = (self.wal.clone(), millis(self.settings.archive_interval));
        let seal = move || {
            // The entry before the first one may have been purged.
            let before = wal.entries(first.saturating_sub(1)..first, None).unwrap_or_default();
            let previous =
                before.last().map(|it| archive::digest(it.id.term, &it.payload).to_vec());
            let previous_digest = previous.unwrap_or_default().into();
            let index = ArchiveIndex { epoch, previous_digest, interval_ms, ..Default::default() };
            builder.finish(index).seal(cluster_id, &name, &keks, &*entropy)
        };
        let bytes = self.compute(seal).await.expect("an object is far below its size limit");

        let (store, key, len) =
            (&self.chunks.store, self.chunks.names.archive(&name), bytes.len() as u64);
        let front = bytes.slice(..bytes.len().min(READ_BACK_BYTES));
        // The name is new, so a condition could only refuse a retry of this put.
        let storing = async {
            store.put(&key, bytes, Condition::None).await?;
            store.get(&key, 0..front.len() as u64).await
        };
        let limit = UPLOAD_TIMEOUT + Duration::from_secs(len / UPLOAD_RATE_MIN);
        let stored = timeout(limit * (1 << self.timeouts.min(10)), storing).await;
        self.timeouts = if stored.is_err() { self.timeouts + 1 } else { 0 };
        let stored = stored.map_err(|_| Error::Timeout)?.map_err(Error::Store)?;
        if stored.total_len != len || stored.bytes != front {
            return Err(Error::Damaged(DamagedError { object: key.to_string() }));
        }
        Ok((name, len))
    }

    /// Runs `work` on a thread that no chunk can be waiting for.
    async fn compute<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        match self.chunks.threads.spawn_blocking(work).await {
            Ok(done) => done,
            // A blocking task is cancelled only when the process is exiting.
            Err(_) => std::future::pending().await,
        }
    }
}

/// Reads entries until the range ends or the object is full. This call blocks.
fn collect(
    wal: &Wal,
    view: &View,
    mut range: Range<u64>,
    bytes_max: u64,
) -> Result<ArchiveBuilder, Error> {
    let mut builder = ArchiveBuilder::default();
    while !range.is_empty() && builder.len_bytes() < bytes_max {
        let entries = wal.entries(range.clone(), Some(READ_BYTES_MAX)).map_err(Error::Entries)?;
        if entries.first().is_none_or(|entry| entry.id.index != range.start) {
            return Err(Error::Entries(ReadError::Moved { index: range.start }));
        }
        for entry in entries {
            builder.push(&entry).map_err(Error::Entry)?;
            view.chunk_commit(entry.id.index).into_iter().for_each(|commit| builder.omit(commit));
            range.start += 1;
            if builder.len_bytes() >= bytes_max {
                break;
            }
        }
    }
    let state = view.read(|state, _| state.clone());
    for stream_id in builder.stream_ids() {
        let deleted_at = state.deleting(stream_id).map_or(0, |deleting| deleting.index);
        if state.stream(stream_id).is_none() && deleted_at < range.start {
            builder.omit(ChunkCommit { stream_id, live_from: None });
        }
    }
    Ok(builder)
}
