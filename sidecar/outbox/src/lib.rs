//! Sends the rows of a PostgreSQL outbox to their streams, exactly once.
//!
//! The database groups the rows of each stream into a chain of batches, and the stream's cursor names
//! the last batch that it has. A sender asks the database for the batch after the cursor, and appends
//! it unless the cursor has moved. No sender leads or keeps state, so each can die at any moment.
//! See `docs/decisions/0051-the-outbox.md`.
//!
//! `round` and `expiry` decide without I/O, and `sender` carries that out for one stream. `poller`
//! notifies all senders when there is work. `database` calls the functions of [`SQL`].

#![warn(missing_docs)]

mod batch;
pub mod connection;
mod database;
mod expiry;
mod poller;
mod round;
mod sender;
mod status;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use pyramid_protocol::{SqlRevisions, StreamName};
use pyramid_runtime::Budget;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::connection::{Connection, Source};
use crate::database::Database;
use crate::poller::Poller;
pub use crate::sender::{Host, Route};
use crate::sender::{Sender, Shared};
pub use crate::status::{Backlog, Problem, Status, StreamStatus};

/// The part of `pyramid sql postgresql` that creates the outbox's tables and functions.
pub const SQL: &str = include_str!("outbox.sql");

/// The maximum number of streams that one pusher sends. Each poll asks about all of them.
pub const STREAMS_MAX: usize = 256;

/// The size of the batches that all streams have in memory, which leaves room for the Pod's own appends.
const IN_FLIGHT_BYTES_MAX: usize = 2 << 20;

/// How long a pusher that stops continues to send. Rows that remain wait for another Pod.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends the rows of `streams` until `stop` is cancelled, and then the remaining ones for up to two
/// seconds. Every error is reported in `status`, and retried.
pub fn run(
    host: Arc<dyn Host>,
    source: Source,
    sql_revisions: SqlRevisions,
    streams: Vec<StreamName>,
    status: Status,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    async move {
        let shared = Shared {
            host,
            database: Database::new(Connection::new(source)),
            in_flight: Budget::new(IN_FLIGHT_BYTES_MAX),
            status,
            stop,
        };
        let mut poller = Poller::new(&shared.database, &shared.status, sql_revisions);
        let senders: FuturesUnordered<_> = streams
            .into_iter()
            .map(|stream| {
                let link = poller.add(stream.clone());
                Sender::new(&shared, stream, link).run().boxed()
            })
            .collect();
        let timed_out = async {
            shared.stop.cancelled().await;
            sleep(STOP_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            () = timed_out => {}
            () = poller.run().boxed() => {}
            () = senders.collect::<()>() => {}
        }
    }
    .boxed()
}
