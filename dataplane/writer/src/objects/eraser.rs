//! The eraser removes the bytes of erased records, which reads already hide.
//!
//! A pass serves all earlier requests of a stream. It [`scan`]s the index and rewrites the affected
//! chunks, and waits until every older copy of the log is gone. To [`complete`], it deletes the other
//! chunks that have the records. That comes last, because a repair can upload one from the log.
//! The next pass scans during that wait, so that readers soon get locations again.
//!
//! The streams take turns with one bounded step each, which [`plan`] chooses. The log records the
//! progress of the scan, so a new leader repeats only the final listing.
//! See `docs/decisions/0065-erasure.md`.

mod complete;
mod plan;
mod scan;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use parking_lot::Mutex;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{DropErasureRules, StartErasurePass};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Offset, StreamId};
use pyramid_runtime::Backoff;
use pyramid_runtime::text::error_chain;
use pyramid_state::{ControlRefusal, Erasures, Stream};
use pyramid_storage::ObjectKey;
use tokio::time::{Instant, sleep};

use self::plan::{Observation, STEP_CHUNKS_MAX, Step};
use crate::objects::chunks::shipper::upload::ChunkUploader;
use crate::objects::cleanup::cleaner::ObjectDeleter;
use crate::objects::cleanup::overdue;
use crate::objects::context::erasure_status::ErasureStatus;
use crate::objects::context::error::Error;
use crate::objects::context::handle::ShipperHandle;
use crate::objects::store::index;
use crate::objects::store::retry::LogLimiter;

/// How often a waiting stream is visited.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// The backoff between the failed steps of a stream.
const BACKOFF: Backoff = Backoff::new(ROUND_INTERVAL, Duration::from_secs(30));

/// The number of concurrent steps. Each keeps the memory of one chunk from the shipper.
const CONCURRENT_STREAMS: usize = 2;

/// After this time without a complete round of the pruner, the status names the object store.
const PRUNING_STUCK_AFTER: Duration = Duration::from_secs(300);

struct Eraser {
    uploader: Arc<ChunkUploader>,
    deleter: Arc<ObjectDeleter>,
    log_limiter: Mutex<LogLimiter>,
}

/// What the eraser remembers about a stream between two steps.
struct StreamWork {
    due_at: Instant,
    backoff: Backoff,
    /// The number of chunks that the next step of the scan reads at most.
    chunks_max: usize,
    /// The revision of the pass whose listing has started, and the last key that it has checked.
    listed: Option<(u64, ObjectKey)>,
    /// Whether the last step was a part of that listing.
    was_completing: bool,
}

/// The reason why a step could not finish.
#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error("{0}")]
    Blocked(ErasureStatus),
    #[error(transparent)]
    Failed(#[from] Error),
}

impl From<index::Error> for StepError {
    fn from(error: index::Error) -> Self {
        Self::Failed(error.into())
    }
}

impl StepError {
    fn status(&self) -> ErasureStatus {
        match self {
            Self::Blocked(status) => status.clone(),
            Self::Failed(Error::Store(_) | Error::Timeout | Error::Ownership(_)) => {
                ErasureStatus::StoreFailing
            }
            Self::Failed(_) => ErasureStatus::Failing,
        }
    }

    fn retry_after(&self) -> Duration {
        match self {
            Self::Blocked(_) => Duration::ZERO,
            Self::Failed(error) => error.retry_after(),
        }
    }
}

/// Erases during one term. Never returns.
pub(super) async fn run(uploader: Arc<ChunkUploader>, deleter: Arc<ObjectDeleter>) {
    let eraser = Eraser {
        uploader,
        deleter,
        log_limiter: Mutex::new(LogLimiter::new()),
    };
    let ChunkUploader { handle, period, .. } = &*eraser.uploader;
    let hold_end_ms = handle
        .view
        .read(|state, _| overdue::hold_end_ms(state, &handle.defaults));
    period.hold_end_ms.get_or_init(|| hold_end_ms);
    let mut streams: BTreeMap<StreamId, StreamWork> = BTreeMap::new();
    loop {
        let ids: Vec<_> = handle
            .view
            .read(|state, _| state.erasing_streams().map(|it| it.id).collect());
        let now = Instant::now();
        streams.retain(|id, _| ids.binary_search(id).is_ok());
        period
            .erasures
            .lock()
            .retain(|id, _| streams.contains_key(id));
        for id in ids {
            streams.entry(id).or_insert(StreamWork {
                due_at: now,
                backoff: BACKOFF,
                chunks_max: STEP_CHUNKS_MAX,
                listed: None,
                was_completing: false,
            });
        }
        let visits: Vec<_> = streams
            .iter_mut()
            .filter(|(_, work)| work.due_at <= now)
            .map(|(id, work)| eraser.visit(*id, work))
            .collect();
        if visits.is_empty() {
            sleep(ROUND_INTERVAL).await;
        }
        stream::iter(visits)
            .buffer_unordered(CONCURRENT_STREAMS)
            .collect::<()>()
            .await;
    }
}

impl Eraser {
    /// Takes one step, and schedules the next one.
    async fn visit(&self, id: StreamId, work: &mut StreamWork) {
        let pause = match Box::pin(self.take_step(id, work)).await {
            Ok(pause) => {
                work.backoff.reset();
                pause
            }
            Err(StepError::Failed(Error::Refused(
                ControlRefusal::IndexChanged | ControlRefusal::NotFound,
            ))) => {
                // A shorter step is less likely to be overtaken by a snapshot or a merge.
                work.chunks_max = work.chunks_max.div_ceil(2);
                ROUND_INTERVAL
            }
            Err(error) => {
                self.set_status(id, error.status());
                if self.log_limiter.lock().admit(()) {
                    tracing::warn!(
                        stream = %id,
                        error = error_chain(&error),
                        "an erasure cannot continue; retrying (logged once a minute)"
                    );
                }
                work.backoff.next_delay().max(error.retry_after())
            }
        };
        work.due_at = Instant::now() + pause;
    }

    /// Returns the pause before the stream's next step.
    async fn take_step(&self, id: StreamId, work: &mut StreamWork) -> Result<Duration, StepError> {
        let handle = &self.uploader.handle;
        let found = self.current(id).and_then(|stream| {
            let erasures = stream.erasures.clone()?;
            let observed = self.observe(&erasures, work.was_completing)?;
            // The chunks of that history may have arrived after the listing had passed them.
            work.listed
                .take_if(|_| observed.has_abandoned == Some(true));
            let step = plan::next_step(&stream, &observed, &handle.defaults)?;
            Some((stream, erasures, step))
        });
        let Some((stream, erasures, step)) = found else {
            return Ok(ROUND_INTERVAL);
        };
        // The cause of a failure stays visible during the retry.
        if work.backoff.failures() == 0 {
            self.set_status(id, step.status());
        }
        work.was_completing = step == Step::Complete;
        let stream_id = id.get();
        match step {
            Step::Wait(_) => return Ok(ROUND_INTERVAL),
            Step::DropRules => {
                let command = Command::DropErasureRules(DropErasureRules { stream_id });
                self.uploader.command(command).await?;
            }
            Step::Start => {
                let command = Command::StartErasurePass(StartErasurePass { stream_id });
                self.uploader.command(command).await?;
            }
            Step::Ship(end) => {
                handle.seal_all([(id, Offset::new(end))]).await;
                return Ok(ROUND_INTERVAL);
            }
            Step::Scan(offsets) => {
                self.scan(&stream, &erasures, offsets, work.chunks_max)
                    .await?;
                work.chunks_max = (work.chunks_max + 1).min(STEP_CHUNKS_MAX);
            }
            Step::Complete => self.complete(id, &erasures, &mut work.listed).await?,
        }
        Ok(Duration::ZERO)
    }

    /// Returns `None` while the lease has lapsed.
    fn observe(&self, erasures: &Erasures, was_completing: bool) -> Option<Observation> {
        let ChunkUploader {
            handle,
            period,
            wal,
            ..
        } = &*self.uploader;
        let consensus = &handle.parts.consensus;
        let scanned_index = erasures.scanned.first().map(|it| it.scanned_index);
        let storing = scanned_index.map_or_else(Vec::new, |index| consensus.members_storing(index));
        let mut peers = consensus.peers().into_iter();
        let absent = peers.find(|it| !it.is_reachable && storing.contains(&it.node_id));
        let abandoned = *period.abandoned.lock();
        // The final listing finds abandoned chunks itself, so it need not wait for a whole sweep.
        let has_abandoned = match handle.view.read(|state, _| state.epoch()) {
            0 => Some(false),
            _ => abandoned.log.map(|_| abandoned.are_found()),
        };
        Some(Observation {
            running_ms: handle.appender.running_ms()?,
            is_drained: handle.view.read(|state, _| state.drained_index().is_some()),
            is_log_full: handle.usage(wal).refuses_appends(),
            is_on_hold: handle.is_on_hold(),
            has_abandoned,
            barrier: period.snapshots.barrier(),
            storing_member: storing.first().copied(),
            absent_member: absent.map(|it| it.node_id),
            was_completing,
        })
    }

    fn current(&self, id: StreamId) -> Option<Arc<Stream>> {
        self.uploader
            .handle
            .view
            .read(|state, _| state.stream(id).cloned())
    }

    fn set_status(&self, id: StreamId, status: ErasureStatus) {
        self.uploader.period.erasures.lock().insert(id, status);
    }
}

impl ShipperHandle {
    /// Returns the progress of a stream's erasures, if any is under way. It does not read the view, so
    /// the caller may hold its lock.
    pub(crate) fn erasure_progress(&self, stream: &Stream) -> Option<pb::ErasureProgress> {
        let erasures = stream.erasures.as_ref().filter(|_| stream.is_erasing())?;
        let period = self.latest_period().filter(|it| !it.ended().is_cancelled());
        let status = period.as_ref().and_then(|period| {
            let pruning_since = *period.pruning_since.lock();
            let is_stuck = pruning_since.is_some_and(|it| it.elapsed() >= PRUNING_STUCK_AFTER);
            if is_stuck || period.errors.lock().is_store_failing() {
                return Some(ErasureStatus::StoreFailing);
            }
            period.erasures.lock().get(&stream.id).cloned()
        });
        let hold_end_ms = period.and_then(|it| it.hold_end_ms.get().copied());
        let times = hold_end_ms.zip(self.appender.running_ms());
        Some(pb::ErasureProgress {
            pending_count: erasures.pending_count() as u64,
            unscanned_records: erasures.unscanned_count(),
            message: status.unwrap_or(ErasureStatus::Unknown).to_string(),
            overdue: times.is_some_and(|(hold_end_ms, running_ms)| {
                overdue::is_erasure_overdue(stream, &self.defaults, hold_end_ms, running_ms)
            }),
        })
    }
}
