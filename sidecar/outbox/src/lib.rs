//! Sends the rows of a PostgreSQL outbox to their streams, exactly once.
//!
//! The database groups the rows of each stream into a chain of batches, and the stream's cursor names
//! the last batch that it has. A sender asks the database for the batch after the cursor, and appends
//! it unless the cursor has moved. That needs no leader and no state, so each pusher can die at any
//! moment. To spare the database, one pusher polls often, and the others stand by.
//! See `docs/decisions/0051-the-outbox.md`.
//!
//! `duty`, `round`, `cursors`, `expiry` and `budget` decide without I/O, and `sender` carries that out
//! for one stream. `poller` tells all senders what the database has. `database` calls the functions of
//! [`SQL`].

#![warn(missing_docs)]

mod batch;
mod budget;
pub mod connection;
mod cursors;
mod database;
mod duty;
mod expiry;
mod poller;
mod round;
mod sender;
mod status;

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use pyramid_protocol::{SqlRevisions, StreamName};
use pyramid_runtime::Budget;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

pub use crate::batch::is_own_record;
use crate::connection::{Connection, Source};
pub use crate::cursors::is_own_cursor;
use crate::database::Database;
use crate::poller::Poller;
pub use crate::sender::{Host, Route};
use crate::sender::{Sender, Shared};
pub use crate::status::{Backlog, Problem, Status, StreamStatus};

/// The part of `pyramid sql postgresql` that creates the outbox's tables and functions. The migration
/// replaces `@schema@` with the name of its schema.
pub const SQL: &str = concat!(
    include_str!("sql/tables.sql"),
    include_str!("sql/publish.sql"),
    include_str!("sql/send.sql"),
);

/// The maximum number of streams that one pusher sends.
pub const STREAMS_MAX: usize = 256;

/// The size of the batches that all streams have in memory, which leaves room for the Pod's own appends.
const IN_FLIGHT_BYTES_MAX: usize = 2 << 20;

/// How long a pusher that stops continues to send. Rows that remain wait for another Pod.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The validated settings of an outbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// From 1 to [`STREAMS_MAX`] different streams, spelled as in the database.
    pub streams: Vec<StreamName>,
    /// The database.
    pub source: Source,
    /// The revisions of Pyramid's SQL that the pusher expects in the database.
    pub sql_revisions: SqlRevisions,
    /// Whether the pusher disconnects when a session drops or copies the database, as tests do.
    pub lets_database_be_dropped: bool,
}

/// Sends the rows of the streams until `stop` is cancelled, and then the remaining rows for up to two
/// seconds. Every error is reported in `status`, and retried.
pub fn run(
    host: Arc<dyn Host>,
    config: Config,
    status: Status,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    async move {
        let shared = Shared {
            host,
            database: Database::new(Connection::new(config.source.clone())),
            in_flight: Budget::new(IN_FLIGHT_BYTES_MAX),
            status,
            stop,
        };
        let (poller, links) = Poller::new(&shared.database, &shared.status, &config);
        let senders: FuturesUnordered<_> = config
            .streams
            .iter()
            .zip(links)
            .map(|(stream, link)| Sender::new(&shared, stream.clone(), link).run().boxed())
            .collect();
        let timed_out = async {
            shared.stop.cancelled().await;
            sleep(STOP_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            () = timed_out => {}
            _ = join(poller.run(&shared.stop).boxed(), senders.collect::<()>()) => {}
        }
    }
    .boxed()
}
