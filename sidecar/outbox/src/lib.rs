//! Sends the rows of a PostgreSQL outbox to their streams, exactly once.
//!
//! The database groups the rows of each stream into a chain of batches. A cursor in the stream
//! names the last batch that the stream has. A sender asks the database for the batch after the
//! cursor, and appends that batch unless the cursor has moved. Sending thus needs no leader and no
//! state in the pusher, so each pusher can die at any moment. To spare the database, one pusher
//! polls often, and the other pushers stand by. See `docs/decisions/0051-the-outbox.md`.
//!
//! `duty`, `round`, `cursors`, `expiry`, `flush`, `budget` and `stop` make decisions without I/O, and
//! `sender` carries the decisions out for one stream. `poller` passes the state of the database to
//! all senders, `reporter` sends the outbox's status to the Writer, and `flusher` confirms on request
//! that rows are sent. `database` calls the functions that the crate `pyramid-sql` installs.
//!
//! A row that a handler publishes has a `cause`. From the `watermark` of its input, the sender sees
//! whether the handler has published the row before, and then withholds it for a [`review`].
//!
//! `eraser` applies the erasures of a stream to its rows.
//! Triggers publish the changes of a captured table, and `backfill` paces the publishing of its old rows.

#![warn(missing_docs)]

mod backfill;
mod batch;
mod budget;
mod cause;
pub mod connection;
mod cursors;
mod database;
mod duty;
mod eraser;
mod expiry;
mod flush;
mod flusher;
mod ledger;
mod poller;
mod problem;
mod records;
mod reporter;
pub mod review;
mod round;
mod sender;
mod shared;
mod sighting;
mod status;
mod stop;
mod stream;
mod watermark;
mod withheld;

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join, join5};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use pyramid_protocol::StreamName;
use pyramid_runtime::Budget;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

pub use crate::batch::{is_own_record, stable_id};
pub use crate::cause::Lineage;
use crate::connection::{Connection, Source};
use crate::database::Database;
use crate::eraser::Eraser;
use crate::poller::Poller;
pub use crate::problem::Problem;
use crate::reporter::Reporter;
use crate::sender::Sender;
use crate::shared::Shared;
pub use crate::shared::{Host, Route};
use crate::status::SenderProgress;
pub use crate::status::{Backlog, Status, StreamStatus};
pub use crate::watermark::{Watermark, Watermarks};

/// The maximum number of streams that one pusher sends.
pub const STREAMS_MAX: usize = 256;

/// The total size of the batches that all senders may have in memory. The limit leaves room for the
/// Pod's own appends.
const IN_FLIGHT_BYTES_MAX: usize = 2 << 20;

/// How often a stopping pusher checks whether it may exit, and how often it logs the unsent rows.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(10);
const STOP_LOG_INTERVAL: Duration = Duration::from_secs(2);
/// The least time for sending after the stop, even if the application has used up the grace period.
const STOP_TIME_MIN: Duration = Duration::from_secs(1);
/// The time for the last report, and for handing the streams to other Pods.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// The validated settings of an outbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// From 1 to [`STREAMS_MAX`] different streams, spelled as in the database.
    pub streams: Vec<StreamName>,
    /// The database.
    pub source: Source,
    /// Whether the pusher disconnects when a session drops or copies the database, as tests do. Only
    /// `pyramid dev` sets this.
    pub lets_database_be_dropped: bool,
}

/// The time that a Pod has to stop.
#[derive(Clone, Debug)]
pub struct GracePeriod {
    /// Is cancelled when the Pod starts to terminate, and at the latest when the pusher must stop.
    pub start: CancellationToken,
    /// How long the outbox may send after `start` is cancelled.
    pub duration: Duration,
    /// Whether no other Pod replaces this Pod, as with a Job. The outbox then retries for the whole
    /// `duration`. Other Pods give up earlier, so that a fault does not slow their rollout down.
    pub is_last_chance: bool,
}

/// Sends the rows of the streams until `stop` is cancelled. The outbox then sends the rows that are
/// waiting at that moment, for as long as `grace` allows. Every error is reported in `status` and to
/// the Writer, and the failed step is retried.
pub fn run(
    host: Arc<dyn Host>,
    config: Config,
    status: Status,
    stop: CancellationToken,
    grace: GracePeriod,
) -> BoxFuture<'static, ()> {
    async move {
        let shared = Shared {
            host,
            database: Database::new(Connection::new(config.source.clone())),
            in_flight: Budget::new(IN_FLIGHT_BYTES_MAX),
            status,
            stop,
            instance: RandomState::new().hash_one(0),
            started_at: Instant::now(),
        };
        let (mut poller, links) = Poller::new(&shared, &config);
        let senders: FuturesUnordered<_> = config
            .streams
            .iter()
            .zip(links.clone())
            .flat_map(|(stream, link)| {
                let eraser = Eraser::new(&shared, stream.as_str(), link.clone());
                let sender = Sender::new(&shared, stream.clone(), link, eraser.link());
                [sender.run().boxed(), eraser.run().boxed()]
            })
            .collect();
        let reporter = Reporter::new(&shared, &config);
        let work = join5(
            poller.run().boxed(),
            senders.collect::<()>(),
            reporter.report_own_streams().boxed(),
            join(
                reporter.watch_other_streams().boxed(),
                flusher::run(&shared, &config.streams, links).boxed(),
            ),
            shared.database.run(&shared.stop).boxed(),
        );
        tokio::select! {
            biased;
            () = wait_until_stopped(&shared, grace) => {}
            _ = work => {}
        }
        shared.status.set_stopping();
        poller.log_unserved();
        let handover = join(poller.release(), reporter.report_stop()).boxed();
        // If the handover fails, another pusher still takes over a few seconds later.
        timeout(HANDOVER_TIMEOUT, handover).await.ok();
    }
    .boxed()
}

/// Waits for the stop, and then until the pusher may exit. Logs the rows that stay unsent.
async fn wait_until_stopped(shared: &Shared, grace: GracePeriod) {
    grace.start.cancelled().await;
    let deadline = Instant::now() + grace.duration;
    shared.stop.cancelled().await;
    let stopped_at = Instant::now();
    let deadline = deadline.max(stopped_at + STOP_TIME_MIN);
    let mut logged_at = stopped_at;
    loop {
        let now = Instant::now();
        let mut remaining = shared.status.progress();
        remaining.retain(|it| !it.is_finished(stopped_at));
        let is_worth_waiting =
            |it: &SenderProgress| grace.is_last_chance || it.may_advance(stopped_at, now);
        let is_over = now >= deadline || !remaining.iter().any(is_worth_waiting);
        // The kubelet may kill the pusher before its timeout, so the log must be current.
        if is_over || now >= logged_at + STOP_LOG_INTERVAL {
            logged_at = now;
            remaining.iter().for_each(|it| it.log(is_over));
        }
        if is_over {
            return;
        }
        sleep(STOP_CHECK_INTERVAL).await;
    }
}
