//! Checks retention against the true age of each record: how long the Writer has run since the
//! append, regardless of its wall clock.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use parking_lot::Mutex;
use pyramid_state::State;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::admin::{self, POLL_INTERVAL, RETENTION_MAX_AGE, RETENTION_STREAM};
use super::network::SimNetwork;
use super::replicas::SimReplicaSet;

/// The timeout of an append, whose record may still have been written.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);

/// The tolerance for the log's millisecond timestamps, which are rounded at each Writer start.
const ROUNDING_TOLERANCE: Duration = Duration::from_millis(50);

/// The length of a record's value.
const VALUE_BYTES: usize = 100;

/// A shared list of the send time and offset of each acknowledged record, in offset order.
#[derive(Clone, Default)]
pub(super) struct RetentionTracker(Arc<Mutex<Vec<(Instant, u64)>>>);

impl RetentionTracker {
    /// Appends one record at a time until `stop`, tolerating faults.
    pub(super) async fn append(
        self,
        network: SimNetwork,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let mut number = 0;
        while !stop.is_cancelled() {
            let sent = Instant::now();
            let append = admin::append(&network, RETENTION_STREAM, number..number + 1, VALUE_BYTES);
            if let Ok(Ok(next_offset)) = timeout(APPEND_TIMEOUT, append).await {
                self.0.lock().push((sent, next_offset - 1));
            }
            number += 1;
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Checks that no record younger than the stream's maximum age has been trimmed.
    pub(super) fn check_age(&self, state: &State, writer: &SimReplicaSet) -> anyhow::Result<()> {
        let stream = state
            .streams()
            .find(|stream| stream.name.as_str() == RETENTION_STREAM);
        let first_offset = stream.map_or(0, |stream| stream.first.get());
        let records = self.0.lock();
        // All records before this one are older.
        let newest_gone = records
            .iter()
            .rev()
            .find(|(_, offset)| *offset < first_offset);
        let Some((sent, offset)) = newest_gone else {
            return Ok(());
        };
        let age = writer.uptime_since(*sent);
        ensure!(
            age + ROUNDING_TOLERANCE >= RETENTION_MAX_AGE,
            "record {offset} of {RETENTION_STREAM} was trimmed after the Writer ran for {age:?}, but the \
             retention is {RETENTION_MAX_AGE:?}"
        );
        Ok(())
    }

    /// Waits until all records far older than the stream's maximum age have been trimmed.
    pub(super) async fn expire(&self, network: &SimNetwork) -> anyhow::Result<()> {
        let is_old = |sent: &Instant| sent.elapsed() >= 2 * RETENTION_MAX_AGE;
        let newest_old = self
            .0
            .lock()
            .iter()
            .rev()
            .find(|(sent, _)| is_old(sent))
            .copied();
        let Some((_, offset)) = newest_old else {
            return Ok(());
        };
        while admin::stream_info(network, RETENTION_STREAM)
            .await?
            .first_offset
            <= offset
        {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
