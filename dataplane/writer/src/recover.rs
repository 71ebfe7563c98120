//! Recovers a Writer from its bucket.
//!
//! From only the objects and the key file, a recovery builds a data directory on which a Writer can
//! start. It loads the newest usable snapshot and applies the archive (`replay`), which yields the
//! State that the lost Writer had at one log index. As a last resort, it builds the streams from
//! their chunks alone (`rebuild`).
//!
//! [`Recovery::open`] does that in memory, compares the result with the chunks (`audit`), and goes
//! back to the newest complete point or to a requested time (`end`). It changes nothing, and lists only
//! the newest objects (`listing`). [`Recovery::run`] refuses to continue after a
//! [`Loss`] unless the administrator has accepted it. It fences the previous Writer, and checks
//! everything again. It then ships the records that only the archive holds (`ship`), starts a new
//! epoch (`epoch`), and stores the State as a snapshot and as the checkpoint of an empty log. The
//! identity file of the directory is written last, and no object is ever deleted. A recovery that is
//! killed at any point can therefore be run again. Of two concurrent recoveries, one fails with
//! [`Error::Superseded`].
//!
//! [`Recovery::verify`] checks a backup, and [`Recovery::export`] reads one stream. Both only read.
//!
//! A replica that has survived the loss of its majority continues with its own log, and so can a
//! single replica that was refused; see `survivor`.

mod archived;
mod audit;
mod chain;
mod earlier;
mod end;
mod epoch;
mod export;
mod fence;
mod fork;
mod limit;
mod listing;
mod rebuild;
mod replay;
mod report;
mod scan;
mod ship;
pub(crate) mod survivor;
mod types;
mod verify;
mod window_log;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use pyramid_protocol::pb::stored::v1::{ChunkRef, SnapshotDescriptor};
use pyramid_protocol::{LogId, StreamId};
use pyramid_runtime::{Entropy, Priority};
use pyramid_state::State;
use pyramid_state::view::StateImage;
use pyramid_storage::cluster_file::ClusterFile;
use pyramid_storage::object_store::RetryingStore;
use pyramid_wal::disk::Disk;
use pyramid_wal::{self as wal, WalIdentity};
use tokio::sync::watch;
use tokio::time::sleep;

use self::archived::ChunkId;
use self::epoch::NewEpoch;
use self::fence::Fencer;
use self::listing::BucketListing;
use self::replay::{Repair, Replay};
pub use self::report::{Loss, RecoveredStream, RecoveryReport, SkippedObject, UndoneChange};
use self::scan::{BucketScanner, GETS_MAX};
pub use self::types::{Error, Options, RecoveryPhase, RecoveryProgress, RecoverySource};
pub use self::verify::{Finding, Verification, VerifyOptions};
use crate::log::data_dir::{self, DataDir, DataDirState};
use crate::objects::checkpoint::snapshot;
use crate::objects::checkpoint::{Checkpoint, ImageReader};
use crate::objects::settings::PAGE_CHUNKS_MAX;
use crate::objects::store::ChunkStore;
use crate::objects::store::index::{Section, sections};
use crate::objects::store::keks::SharedKeks;
use crate::objects::store::page_cache::PageCache;

/// The number of attempts for each object store request, which spans about a minute.
const TRIES_MAX: u32 = 12;

/// How often the bucket is read before a loss counts, and the delay in between. A running Writer
/// replaces objects while they are read, and some stores return stale listings.
const SURVEYS_MAX: u32 = 3;
const SURVEY_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The number of attempts to store an object and read it back.
const STORE_ATTEMPTS_MAX: u32 = 5;

/// A bucket that has been read, and what it would yield.
pub struct Recovery {
    scanner: BucketScanner,
    fencer: Fencer,
    options: Options,
    buffer_bytes: u64,
    /// `cluster.json` as it was before the fence.
    file: Option<ClusterFile>,
    survey: BucketSurvey,
}

/// The result of reading the bucket once.
struct BucketSurvey {
    listing: BucketListing,
    replay: Replay,
    report: RecoveryReport,
}

impl Recovery {
    /// Reads the bucket. Changes nothing and challenges no Writer.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unreachable, has nothing to start from, or needs another key file.
    pub async fn open(
        source: RecoverySource,
        options: Options,
        progress: watch::Sender<RecoveryProgress>,
    ) -> Result<Self, Error> {
        Box::pin(Self::open_stream(source, options, None, progress)).await
    }

    /// Like [`Self::open`], but if `only` names a stream, the chunks of all others are neither
    /// checked nor reported. The result is then only fit to [`Self::export`] that stream.
    ///
    /// # Errors
    ///
    /// See [`Self::open`].
    pub async fn open_stream(
        source: RecoverySource,
        options: Options,
        only: Option<&str>,
        progress: watch::Sender<RecoveryProgress>,
    ) -> Result<Self, Error> {
        let RecoverySource {
            store,
            names,
            keks,
            entropy,
            threads,
            buffer_bytes,
        } = source;
        let chunks = ChunkStore {
            store: Arc::new(RetryingStore::new(store, TRIES_MAX)),
            names,
            keks: SharedKeks::new(keks),
            url_lifetime: Duration::ZERO,
            pages: Arc::new(PageCache::new(0)),
            threads,
        };
        let scanner = BucketScanner::new(chunks.clone(), progress);
        let fencer = Fencer { chunks, entropy };
        let file = fencer.read_file().await?.map(|(file, _)| file);
        let survey = survey(&scanner, &fencer, options, only, file.as_ref(), None).await?;
        if file.is_none() && !options.take_over {
            return Err(Error::NoClusterFile {
                key: scanner.chunks.names.cluster_file(),
            });
        }
        Ok(Self {
            scanner,
            fencer,
            options,
            buffer_bytes,
            file,
            survey,
        })
    }

    /// Returns what a recovery would restore.
    #[must_use]
    pub fn report(&self) -> &RecoveryReport {
        &self.survey.report
    }

    /// Returns the State of the lost Writer at the end of the recovery.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.survey.replay.state
    }

    /// Checks that the administrator has asked for what the bucket would yield.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Loss`].
    pub fn check(&self) -> Result<(), Error> {
        if self.report().is_complete() || self.options.allow_loss {
            return Ok(());
        }
        Err(Error::Loss(Box::new(self.report().clone())))
    }

    /// Fences the previous Writer and initializes the empty `directory` for a new one.
    ///
    /// # Errors
    ///
    /// See [`Error`]. After an error the directory is still empty, and the recovery can be retried.
    pub async fn run(
        mut self,
        directory: &mut DataDir,
        wal: &wal::Config,
    ) -> Result<RecoveryReport, Error> {
        if let DataDirState::Member(WalIdentity { node_id, .. }) = directory.contents() {
            return Err(Error::DataDir(data_dir::Error::NodeMismatch { node_id }));
        }
        data_dir::check_free_space(directory.disk().volume().ok(), wal).map_err(Error::DataDir)?;
        self.check()?;
        self.scanner.start(RecoveryPhase::Claiming, 0);
        let place = self.fencer.generate();
        let epoch_max = self.report().epoch - 1;
        let fence = self
            .fencer
            .fence(place, epoch_max, self.options.take_over)
            .await?;
        let scanner = &self.scanner;
        let fencer = &self.fencer;
        let options = self.options;
        let report = &self.survey.report;
        let is_newest =
            report.is_complete() && report.tail.is_empty() && options.until_ms.is_none();
        let earlier = Some(self.survey.replay).filter(|_| is_newest);
        self.survey = survey(scanner, fencer, options, None, self.file.as_ref(), earlier).await?;
        // The objects of a later recovery would contradict this epoch, so report the takeover first.
        fencer.check(&fence).await?;
        self.check()?;

        let BucketSurvey {
            listing,
            mut replay,
            report,
        } = self.survey;
        let chunks = &scanner.chunks;
        let entropy = &fencer.entropy;
        let epoch = NewEpoch::new(&replay.state, &listing, fence, chunks, &**entropy);
        let shipped = ship::run(scanner, entropy, &replay, &epoch, self.buffer_bytes).await?;
        repair(chunks, &mut replay, shipped.rebuilt, epoch.at, &**entropy).await?;
        report
            .streams
            .iter()
            .for_each(|it| replay.state.add_losses(it.stream_id, &it.missing));
        if options.from_chunks && replay.state.unpaged_chunk_count() > PAGE_CHUNKS_MAX {
            store_pages(scanner, &mut replay.state, epoch.at, &**entropy).await?;
        }
        let state = epoch.start(
            &replay.state,
            shipped.streams,
            chunks,
            &report,
            options.release_streams,
        )?;
        scanner.start(RecoveryPhase::Writing, 0);
        fencer.check(&fence).await?;
        let identity = epoch.identity;
        let checkpoint = store(chunks, entropy, state).await?;
        let write = |disk: &dyn Disk| checkpoint.write(disk, &identity.cluster_id);
        directory
            .restore(&identity, checkpoint.base.covers, wal, write)
            .map_err(Error::DataDir)?;
        // Check as late as possible, so that a recovery that has taken over since then wins.
        fencer.check(&fence).await?;
        directory.write_identity(identity).map_err(Error::DataDir)?;
        Ok(RecoveryReport {
            epoch: fence.epoch,
            ..report
        })
    }
}

/// Reads the bucket until nothing seems lost, or [`SURVEYS_MAX`] times. The first attempt continues
/// the `earlier` replay.
async fn survey(
    scanner: &BucketScanner,
    fencer: &Fencer,
    options: Options,
    only: Option<&str>,
    file: Option<&ClusterFile>,
    mut earlier: Option<Replay>,
) -> Result<BucketSurvey, Error> {
    let mut attempts = 1;
    loop {
        scanner.start(RecoveryPhase::Listing, 0);
        let mut listing = BucketListing::new(&scanner.chunks).await?;
        let entropy = &*fencer.entropy;
        let found = if options.from_chunks {
            rebuild::run(scanner, &mut listing, entropy).await
        } else {
            match Box::pin(replay::run(scanner, &mut listing, file, earlier.take())).await {
                Ok(newest) => {
                    let until_ms = options.until_ms;
                    Box::pin(end::choose(
                        scanner,
                        &mut listing,
                        newest,
                        until_ms,
                        only,
                        entropy,
                    ))
                    .await
                }
                Err(error) => Err(error),
            }
        };
        let is_last = attempts == SURVEYS_MAX;
        // Another attempt cannot avoid what the administrator has asked for.
        let is_requested = |loss: &Loss| matches!(loss, Loss::GoesBack { .. });
        match found {
            Ok((replay, mut report)) if is_last || report.losses.iter().all(is_requested) => {
                let epoch_max = listing.epoch_max().max(replay.state.epoch());
                report.epoch = fencer.successor(file, epoch_max).epoch;
                return Ok(BucketSurvey {
                    listing,
                    replay,
                    report,
                });
            }
            Err(error) if is_last || !matches!(error, Error::NoLog { .. }) => return Err(error),
            Ok(_) | Err(_) => attempts += 1,
        }
        sleep(SURVEY_RETRY_DELAY).await;
    }
}

/// Applies the repairs with the `rebuilt` chunks to the State, as if they were the entry `at`.
async fn repair(
    store: &ChunkStore,
    replay: &mut Replay,
    mut rebuilt: BTreeMap<ChunkId, Vec<ChunkRef>>,
    at: LogId,
    entropy: &dyn Entropy,
) -> Result<(), Error> {
    for Repair {
        stream_id,
        chunks: found,
        is_page,
        ..
    } in std::mem::take(&mut replay.repairs)
    {
        let Some(stream) = replay.state.stream(stream_id) else {
            continue;
        };
        let mut chunks = Vec::new();
        for chunk in found {
            let id = (stream_id, chunk.base_offset);
            chunks.extend(rebuilt.remove(&id).unwrap_or_else(|| vec![chunk]));
        }
        let command =
            retry(|| store.replacement(stream, (chunks.clone(), is_page), at.index, entropy))
                .await?;
        replay
            .state
            .chunks_replaced(at, &command)
            .expect("the section is from this State");
    }
    Ok(())
}

/// Moves all references to chunks into pages, as if that were the entry `at`, so that a Writer
/// can start in its usual memory.
async fn store_pages(
    scanner: &BucketScanner,
    state: &mut State,
    at: LogId,
    entropy: &dyn Entropy,
) -> Result<(), Error> {
    let streams: Vec<_> = state.streams().cloned().collect();
    let pages = streams
        .iter()
        .map(|stream| stream.chunks.len().div_ceil(PAGE_CHUNKS_MAX));
    scanner.start(RecoveryPhase::Writing, pages.sum());
    let mut puts = Vec::new();
    for stream in &streams {
        for section in sections(stream, 0..u64::MAX) {
            let Section::Chunks(chunks) = section else {
                continue;
            };
            let put = move || (chunks.clone(), true);
            puts.push(retry(move || {
                scanner.chunks.replacement(stream, put(), at.index, entropy)
            }));
        }
    }
    let mut commands = stream::iter(puts).buffered(GETS_MAX);
    while let Some(mut command) = commands.try_next().await? {
        let stream = StreamId::new(command.stream_id).and_then(|id| state.stream(id));
        // The earlier pages of the stream have changed its revision, but not these chunks.
        command.index_revision = stream.map_or(0, |stream| stream.index_revision);
        state
            .chunks_replaced(at, &command)
            .expect("the section is from this State");
        scanner.count_step();
    }
    Ok(())
}

/// Stores the State as a snapshot, so that the new log needs no earlier entries.
async fn store(
    chunks: &ChunkStore,
    entropy: &Arc<dyn Entropy>,
    state: State,
) -> Result<Checkpoint, Error> {
    let covers = state.applied().unwrap_or(LogId { term: 0, index: 0 });
    let store = || {
        snapshot::store(
            chunks,
            entropy,
            ImageReader::of(&state),
            covers.index,
            Priority::Normal,
            None,
        )
    };
    let snapshot: Option<SnapshotDescriptor> = retry(store).await.map_err(Error::Snapshot)?;
    let image = StateImage {
        state,
        snapshot: snapshot.map(Arc::new),
        changed_index: Some(covers.index),
        ..StateImage::default()
    };
    Ok(Checkpoint {
        image,
        base: wal::CheckpointBase {
            covers,
            flushed_lsn: 0,
            terms: Vec::new(),
        },
    })
}

/// Repeats an upload up to [`STORE_ATTEMPTS_MAX`] times, because a bit may be flipped in transit.
async fn retry<T, E, F: Future<Output = Result<T, E>>>(attempt: impl Fn() -> F) -> Result<T, E> {
    for _ in 1..STORE_ATTEMPTS_MAX {
        if let Ok(done) = attempt().await {
            return Ok(done);
        }
    }
    attempt().await
}
