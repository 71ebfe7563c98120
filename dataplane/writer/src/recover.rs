//! Recovers a Writer from its bucket.
//!
//! From only the objects and the key file, a recovery builds a data directory on which a Writer can
//! start. The recovery chooses one history (`history`), loads its newest usable snapshot, and
//! applies the archive (`replay`). The result is the State that the lost Writer had at one log
//! index. As a last resort, a recovery builds the streams from their chunks alone (`rebuild`).
//!
//! [`Recovery::open`] changes nothing, and lists only the newest objects (`listing`). It replays
//! the log in memory, and compares the result with the chunks (`audit`). If objects are missing, it
//! goes back to the newest consistent point (`end`).
//!
//! [`Recovery::run`] refuses to continue after a [`Loss`] unless the administrator has accepted the
//! loss. It fences the previous Writer, and checks everything again. It then ships the records that
//! only the archive holds (`ship`), starts a new epoch (`epoch`), and stores the State as a
//! snapshot and as the checkpoint of an empty log.
//!
//! The identity file of the directory is written last, and no object is ever deleted. A recovery
//! that is killed at any point can therefore be run again. Of two concurrent recoveries, one fails
//! with [`Error::Superseded`].
//!
//! [`Recovery::verify`] checks a backup. [`Recovery::export`] reads one stream, optionally as it
//! was at an earlier time. [`Salvage`] reads the records that a recovery has left out
//! (`abandoned`). None of the three writes to the bucket. If a replica of the replaced Writer
//! starts again, it uploads the abandoned records that only its volume has (`hand_in`).
//!
//! Recoveries and exports keep erased records erased, or warn that an erasure may be undone
//! (`erasures`).
//!
//! A replica that has survived the loss of its majority continues with its own log; see `survivor`.

mod abandoned;
mod aftermath;
mod archived;
mod audit;
mod chain;
mod drain;
mod earlier;
mod end;
mod epoch;
mod erasures;
mod export;
mod fence;
mod hand_in;
mod history;
mod limit;
mod listing;
mod outlines;
mod planted;
mod rebuild;
mod replay;
mod report;
mod salvage;
mod scan;
mod ship;
pub(crate) mod survivor;
mod types;
mod verify;
mod window_log;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use pyramid_protocol::pb::stored::v1::{ChunkRef, SnapshotDescriptor};
use pyramid_protocol::{DrainToken, LogId, StreamId};
use pyramid_runtime::text::error_chain;
use pyramid_runtime::{Entropy, Priority};
use pyramid_state::State;
use pyramid_state::view::StateImage;
use pyramid_wal::disk::Disk;
use pyramid_wal::{self as wal, WalIdentity};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

pub use self::aftermath::{Aftermath, ReplacedWriter};
use self::archived::ChunkId;
pub use self::drain::DrainError;
use self::epoch::NewEpoch;
use self::fence::Fencer;
pub use self::hand_in::HandIn;
use self::history::History;
use self::listing::BucketListing;
use self::replay::{RecoveredLog, Repair};
pub use self::report::{
    AbandonedEpoch, AbandonedRecords, Loss, RecoveredStream, RecoveryReport, SkippedObject,
    UndoneChange,
};
pub use self::salvage::Salvage;
use self::salvage::SalvagePlan;
use self::scan::{BucketScanner, GETS_MAX};
pub use self::types::{
    Error, ExportTarget, Options, RecoveryPhase, RecoveryProgress, RecoverySource,
};
pub use self::verify::{Finding, Verification, VerifyOptions};
use crate::log::data_dir::{self, DataDir, DataDirState};
use crate::objects::checkpoint::snapshot;
use crate::objects::checkpoint::{Checkpoint, ImageReader};
use crate::objects::owners::Owners;
use crate::objects::receipts::{self, HandInReceipt};
use crate::objects::settings::PAGE_CHUNKS_MAX;
use crate::objects::store::ChunkStore;
use crate::objects::store::index::{Section, sections};

/// How often the bucket is read before a loss counts, and the delay between the reads. One read can
/// show a false loss, because a running Writer replaces objects during the read, and some stores
/// return stale listings.
const SURVEYS_MAX: u32 = 3;
const SURVEY_RETRY_DELAY: Duration = Duration::from_secs(2);

/// While a recovery waits for a drain, each pause lasts a tenth of the time that it has waited so
/// far, but at most this long.
const DRAIN_POLL_INTERVAL_MAX: Duration = Duration::from_mins(1);

/// The number of attempts to store an object and read it back.
const STORE_ATTEMPTS_MAX: u32 = 5;

/// A planned recovery: the bucket has been read, and the State that it would restore is in memory.
pub struct Recovery {
    scanner: Arc<BucketScanner>,
    fencer: Fencer,
    options: Options,
    buffer_bytes: u64,
    history: History,
    survey: BucketSurvey,
    /// For an export, the stream's records that follow a gap in the archive.
    after_gap: Option<SalvagePlan>,
}

/// The result of reading the bucket once.
struct BucketSurvey {
    listing: BucketListing,
    /// The replay up to the end of the archive, if the next survey can continue from there.
    newest: Option<RecoveredLog>,
    replay: RecoveredLog,
    report: RecoveryReport,
}

impl Recovery {
    /// Reads the bucket. Changes nothing and challenges no Writer.
    ///
    /// With a drain token, the recovery waits without a time limit for the objects that may still
    /// arrive, unless [`Options::allow_loss`] is set.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unreachable, has nothing to start from, or needs another key file.
    pub fn open(
        source: RecoverySource,
        options: Options,
        progress: watch::Sender<RecoveryProgress>,
    ) -> BoxFuture<'static, Result<Self, Error>> {
        Box::pin(async move {
            // All attempts share the scanner, so that none repeats a download.
            let scanner = new_scanner(&source, options, progress.clone());
            let open = || Box::pin(Self::read(&source, Arc::clone(&scanner), options, None));
            let mut opened = open().await;
            let may_wait = options.drain.is_some() && !options.allow_loss;
            let started = Instant::now();
            while may_wait && let Some(cause) = drain_wait_reason(opened.as_ref()) {
                progress.send_modify(|progress| progress.wait_reason = Some(cause));
                sleep((started.elapsed() / 10).clamp(SURVEY_RETRY_DELAY, DRAIN_POLL_INTERVAL_MAX))
                    .await;
                opened = match opened {
                    Ok(mut recovery) => recovery.refresh().await.map(|()| recovery),
                    Err(_) => open().await,
                };
            }
            progress.send_modify(|progress| progress.wait_reason = None);
            opened
        })
    }

    /// Like [`Self::open`], but never waits. If `only` names a stream, the chunks of all other
    /// streams are neither checked nor reported, so use the result only to [`Self::export`] that
    /// stream.
    ///
    /// # Errors
    ///
    /// See [`Self::open`].
    pub fn open_stream(
        source: RecoverySource,
        options: Options,
        only: Option<ExportTarget<'_>>,
        progress: watch::Sender<RecoveryProgress>,
    ) -> BoxFuture<'_, Result<Self, Error>> {
        Box::pin(async move {
            let scanner = new_scanner(&source, options, progress);
            Box::pin(Self::read(&source, scanner, options, only)).await
        })
    }

    async fn read(
        source: &RecoverySource,
        scanner: Arc<BucketScanner>,
        options: Options,
        only: Option<ExportTarget<'_>>,
    ) -> Result<Self, Error> {
        let entropy = Arc::clone(&source.entropy);
        let buffer_bytes = source.buffer_bytes;
        let fencer = Fencer {
            chunks: scanner.chunks.clone(),
            entropy,
            epoch_floor: options.declared_epoch.unwrap_or(0),
        };
        let history = read_history(&scanner, options).await?;
        let owners = &history.owners;
        // If no object authenticates, check the key file now. With the wrong key file, the search
        // for a snapshot would list the whole bucket.
        if !options.from_chunks && !owners.epochs().iter().any(|it| owners.has_objects(*it)) {
            Box::pin(planted::check_keys(
                &scanner.chunks,
                &owners.unauthentic_objects,
            ))
            .await?;
        }
        let survey = survey(&scanner, &fencer, options, only, &history, None).await?;
        if history.owners.is_file_lost(history.epoch) && !options.take_over {
            return Err(Error::NoOwnerFile {
                key: scanner.chunks.names.owner_file(history.epoch),
            });
        }
        let mut recovery = Self {
            scanner,
            fencer,
            options,
            buffer_bytes,
            history,
            survey,
            after_gap: None,
        };
        if let Some(target) = only {
            Box::pin(recovery.continue_after_gap(target)).await?;
        }
        Ok(recovery)
    }

    /// Reads the bucket again, and downloads only the archive objects that have arrived since.
    async fn refresh(&mut self) -> Result<(), Error> {
        let history = read_history(&self.scanner, self.options).await?;
        self.survey_again(history).await
    }

    async fn survey_again(&mut self, history: History) -> Result<(), Error> {
        let earlier = self.survey.newest.take();
        let earlier = earlier.filter(|_| history.epoch == self.history.epoch);
        let survey = survey(
            &self.scanner,
            &self.fencer,
            self.options,
            None,
            &history,
            earlier,
        );
        self.survey = Box::pin(survey).await?;
        self.history = history;
        Ok(())
    }

    /// Returns what a recovery would restore.
    #[must_use]
    pub fn report(&self) -> &RecoveryReport {
        &self.survey.report
    }

    /// Returns the State of the lost Writer at the end of the recovery.
    #[must_use]
    pub fn state(&self) -> &State {
        self.survey.replay.state()
    }

    /// Checks that the recovery reaches the requested drain, and loses nothing without permission.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Drain`] or [`Error::Loss`].
    pub fn check(&self) -> Result<(), Error> {
        if let Some(token) = self.options.drain {
            drain::check_end(token, self.state(), self.report())?;
            if !self.options.allow_loss {
                drain::check_objects(self.report())?;
            }
        }
        self.check_losses()
    }

    /// Like [`Self::check`], but accepts an unfinished upload after the drain, because the fence
    /// may have interrupted that upload.
    fn check_after_fence(&self) -> Result<(), Error> {
        if let Some(token) = self.options.drain {
            match drain::check_end(token, self.state(), self.report()) {
                Err(DrainError::Undone) => return Err(DrainError::UndoneAtFence.into()),
                checked => checked?,
            }
        }
        self.check_losses()
    }

    fn check_losses(&self) -> Result<(), Error> {
        if self.report().has_no_known_loss() || self.options.allow_loss {
            return Ok(());
        }
        Err(Error::Loss(Box::new(self.report().clone())))
    }

    /// Fences the previous Writer and initializes the empty `directory` for a new one.
    ///
    /// # Errors
    ///
    /// See [`Error`]. After an error the directory is still empty, and the recovery can be retried.
    pub fn run<'a>(
        mut self,
        directory: &'a mut DataDir,
        wal: &'a wal::Config,
    ) -> BoxFuture<'a, Result<RecoveryReport, Error>> {
        Box::pin(async move {
            if let DataDirState::Member(WalIdentity { node_id, .. }) = directory.contents() {
                return Err(Error::DataDir(data_dir::Error::NodeMismatch { node_id }));
            }
            data_dir::check_free_space(directory.disk().volume().ok(), wal)
                .map_err(Error::DataDir)?;
            self.check()?;
            self.scanner.start_phase(RecoveryPhase::Claiming, 0);
            let History { owners, epoch, .. } = &self.history;
            // A drain token proves that the Writer of the token's epoch loses nothing by the fence,
            // so that Writer gets no challenge. The token proves nothing about the Writers of other
            // epochs.
            let drained = self.options.drain.map(|token| token.epoch);
            let take_over = self.options.take_over;
            let fence = self.fencer.fence(owners, *epoch, take_over, drained);
            let fence = fence.await?;
            self.history.is_final_choice = true;
            // Read the bucket again. The old Writer confirms an object only if it finds no fence
            // after storing the object. A listing after the fence therefore has every object that
            // the old Writer will ever confirm.
            self.survey_again(self.history.clone()).await?;
            self.survey.newest = None;
            self.scanner.outlines.lock().resize(0);
            let scanner = &self.scanner;
            let fencer = &self.fencer;
            let options = self.options;
            // Check the fence before the losses. If a later recovery has taken over, its objects
            // would show up as losses, and the error would hide the takeover.
            fencer.check(&fence).await?;
            self.check_after_fence()?;

            let BucketSurvey {
                listing,
                mut replay,
                report,
                ..
            } = self.survey;
            let chunks = &scanner.chunks.at_level(replay.state().feature_level());
            let entropy = &fencer.entropy;
            let epoch = NewEpoch::new(replay.state(), &listing, fence, chunks, &**entropy);
            let shipped = ship::run(scanner, entropy, &replay, &epoch, self.buffer_bytes).await?;
            repair(chunks, &mut replay, shipped.rebuilt, epoch.at, &**entropy).await?;
            report
                .streams
                .iter()
                .for_each(|it| replay.state_mut().add_losses(it.stream_id, &it.missing));
            if options.from_chunks && replay.state().unpaged_chunk_count() > PAGE_CHUNKS_MAX {
                store_pages(scanner, replay.state_mut(), epoch.at, &**entropy).await?;
            }
            let state = epoch.start(
                replay.state(),
                shipped.streams,
                chunks,
                options.release_streams && options.declared_epoch != Some(replay.state().epoch()),
            )?;
            scanner.start_phase(RecoveryPhase::Writing, 0);
            fencer.check(&fence).await?;
            if let Some(token) = options.drain {
                let storing = receipts::store(chunks, drain_receipt(token), &state);
                storing.await.map_err(Error::Upload)?;
            }
            let identity = epoch.identity;
            let checkpoint = store(chunks, entropy, state).await?;
            let write = |disk: &dyn Disk| checkpoint.write(disk, &identity.cluster_id);
            directory
                .restore(&identity, checkpoint.base.covers, wal, write)
                .map_err(Error::DataDir)?;
            // Check the fence as late as possible. If another recovery has taken over by now, this
            // directory must not get an identity.
            fencer.check(&fence).await?;
            directory.write_identity(identity).map_err(Error::DataDir)?;
            Ok(RecoveryReport {
                epoch: fence.epoch,
                ..report
            })
        })
    }
}

/// A drained Writer has archived all its records, so one receipt stands for all its replicas.
fn drain_receipt(token: DrainToken) -> HandInReceipt {
    HandInReceipt {
        epoch: token.epoch,
        node_id: 0,
        members_index: u64::MAX,
        voter_count: 1,
        changed_index: token.index,
        record_count: 0,
    }
}

fn new_scanner(
    source: &RecoverySource,
    options: Options,
    progress: watch::Sender<RecoveryProgress>,
) -> Arc<BucketScanner> {
    let mut scanner = BucketScanner::of_source(source.clone(), progress);
    scanner.checks_all_chunks = options.drain.is_some();
    Arc::new(scanner)
}

async fn read_history(scanner: &BucketScanner, options: Options) -> Result<History, Error> {
    let owners = if options.epoch.is_some() {
        Box::pin(Owners::read(&scanner.chunks)).await
    } else {
        Box::pin(Owners::read_recent(&scanner.chunks)).await
    };
    let owners = owners.map_err(Error::OwnerFile)?;
    let Some(token) = options.drain else {
        return History::choose(owners, options.epoch);
    };
    if options.from_chunks || options.epoch.is_some() {
        return Err(DrainError::Conflict.into());
    }
    if !token.is_from(scanner.chunks.names.cluster_id().as_bytes()) {
        return Err(DrainError::Foreign.into());
    }
    let head = drain::find_head(token, &owners)?;
    History::choose(owners, Some(head))
}

/// Returns what the bucket still lacks of a drain, or `None` if nothing is missing or waiting
/// cannot help. Waiting helps if the bucket is a copy that may still receive the objects.
fn drain_wait_reason(opened: Result<&Recovery, &Error>) -> Option<String> {
    let describe = |error: &Error| error.may_be_replication_lag().then(|| error_chain(error));
    match opened {
        Ok(recovery) if drain::needs_intervention(recovery.report()) => None,
        Ok(recovery) => describe(&recovery.check().err()?),
        Err(error) => describe(error),
    }
}

/// Reads the bucket until nothing seems lost, at most [`SURVEYS_MAX`] times. Each attempt continues
/// the `earlier` replay if there is one.
async fn survey(
    scanner: &BucketScanner,
    fencer: &Fencer,
    options: Options,
    target: Option<ExportTarget<'_>>,
    history: &History,
    mut earlier: Option<RecoveredLog>,
) -> Result<BucketSurvey, Error> {
    let only = target.map(|it| it.name);
    let mut attempts = 1;
    loop {
        scanner.start_phase(RecoveryPhase::Listing, 0);
        let mut listing = BucketListing::new(&scanner.chunks, history).await?;
        let entropy = &*fencer.entropy;
        let found = if options.from_chunks {
            rebuild::run(scanner, &mut listing, entropy).await
        } else {
            match Box::pin(replay::run(scanner, &mut listing, earlier.take())).await {
                Ok((newest, report)) => {
                    // The next attempt continues this replay only if the replay had no losses.
                    // Otherwise that attempt would start after the causes of the losses, and not
                    // report them.
                    earlier = report.losses.is_empty().then(|| newest.clone());
                    Box::pin(end::choose(
                        scanner,
                        &mut listing,
                        (newest, report),
                        target,
                        entropy,
                    ))
                    .await
                }
                Err(error) => Err(error),
            }
        };
        let is_last = attempts == SURVEYS_MAX;
        match found {
            Ok((replay, mut report)) if is_last || report.has_no_known_loss() => {
                report.epoch = replay.state().epoch();
                let conflict = find_history_conflict(scanner, history, replay.state());
                let conflict = Box::pin(conflict).await?;
                report.losses.splice(..0, conflict);
                if !options.from_chunks {
                    let others =
                        erasures::other_epoch_warnings(scanner, history, replay.state(), only);
                    report.warnings.extend(Box::pin(others).await?);
                }
                if only.is_none() {
                    let unused = std::mem::take(&mut listing.unused_chunks);
                    report.abandoned =
                        Box::pin(abandoned::find(scanner, replay.state(), unused)).await?;
                }
                report.ends_at_drain = drain::is_at_drain(replay.state(), &report);
                return Ok(BucketSurvey {
                    listing,
                    newest: earlier,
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

/// Returns a loss if the applications may have used another history than the history of `state`.
async fn find_history_conflict(
    scanner: &BucketScanner,
    history: &History,
    state: &State,
) -> Result<Option<Loss>, Error> {
    if history.is_final_choice {
        return Ok(history.abandoned_successor());
    }
    let epoch = history.epoch;
    let ancestor = replay::continued_ancestor(scanner, state).await?;
    Ok(ancestor.map(|ancestor| Loss::ContinuedAncestor { ancestor, epoch }))
}

/// Applies the repairs of `replay` to its State, with the `rebuilt` chunks in place of the lost
/// chunks. The repairs count as the log entry `at`.
async fn repair(
    store: &ChunkStore,
    replay: &mut RecoveredLog,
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
        let Some(stream) = replay.state().stream(stream_id) else {
            continue;
        };
        let mut chunks = Vec::new();
        for chunk in found {
            let id = (stream_id, chunk.base_offset);
            chunks.extend(rebuilt.remove(&id).unwrap_or_else(|| vec![chunk]));
        }
        let mut command =
            retry(|| store.replacement(stream, (chunks.clone(), is_page), at.index, entropy))
                .await?;
        // The rebuilt chunks may contain records that were erased later, so State must schedule
        // them for another scan.
        command.is_repair = true;
        replay
            .state_mut()
            .chunks_replaced(at, &command)
            .expect("the section is from this State");
    }
    Ok(())
}

/// Moves all references to chunks from State into pages, so that a Writer can start in its usual
/// memory. The change counts as the log entry `at`.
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
    scanner.start_phase(RecoveryPhase::Writing, pages.sum());
    let store = &scanner.chunks.at_level(state.feature_level());
    let mut puts = Vec::new();
    for stream in &streams {
        for section in sections(stream, 0..u64::MAX) {
            let Section::Chunks(chunks) = section else {
                continue;
            };
            let put = move || (chunks.clone(), true);
            puts.push(retry(move || {
                store.replacement(stream, put(), at.index, entropy)
            }));
        }
    }
    let mut commands = stream::iter(puts).buffered(GETS_MAX);
    while let Some(mut command) = commands.try_next().await? {
        let stream = StreamId::new(command.stream_id).and_then(|id| state.stream(id));
        // Applying the stream's earlier pages has raised its revision since this command was built,
        // but has not changed the command's chunks.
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
