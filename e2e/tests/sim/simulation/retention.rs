//! A stream that keeps its records for seconds, and the true age of each record: for how long the
//! Writer has run since it was appended, whatever its wall clock says.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::ensure;
use pyramid_writer::state::State;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::admin::{self, LOOK_EVERY, VISITS, VISITS_MAX_AGE};
use super::machine::Machine;
use super::network::Network;

/// An append is given up after this time. Its record may have been written.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);

/// The log has whole milliseconds, which are rounded at each start of the Writer.
const ROUNDING: Duration = Duration::from_millis(50);

/// Length of a record's value. Unit: bytes.
const VALUE_BYTES: usize = 100;

/// The records that were acknowledged, by offset: when each was sent, and its offset. Clones share
/// them.
#[derive(Clone, Default)]
pub(super) struct Visits(Arc<Mutex<Vec<(Instant, u64)>>>);

impl Visits {
    fn records(&self) -> MutexGuard<'_, Vec<(Instant, u64)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Appends one record after the other until `stop`, while anything may be broken.
    pub(super) async fn append(
        self,
        network: Network,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let mut number = 0;
        while !stop.is_cancelled() {
            let sent = Instant::now();
            let append = admin::append(&network, VISITS, number..number + 1, VALUE_BYTES);
            if let Ok(Ok(next_offset)) = timeout(APPEND_TIMEOUT, append).await {
                self.records().push((sent, next_offset - 1));
            }
            number += 1;
            sleep(LOOK_EVERY).await;
        }
        Ok(())
    }

    /// Checks that no record is gone that is younger than the stream's max age.
    ///
    /// # Errors
    ///
    /// One is.
    pub(super) fn check_age(&self, state: &State, machine: &Machine) -> anyhow::Result<()> {
        let stream = state.streams().find(|stream| stream.name.as_str() == VISITS);
        let first_offset = stream.map_or(0, |stream| stream.first.get());
        let records = self.records();
        // All before it are older.
        let newest_gone = records.iter().rev().find(|(_, offset)| *offset < first_offset);
        let Some((sent, offset)) = newest_gone else { return Ok(()) };
        let age = machine.ran_since(*sent);
        ensure!(
            age + ROUNDING >= VISITS_MAX_AGE,
            "record {offset} of {VISITS} is gone after the Writer has run for {age:?}, and the \
             stream keeps records for {VISITS_MAX_AGE:?}"
        );
        Ok(())
    }

    /// Waits until every record is gone that is far older than the stream's max age.
    pub(super) async fn expire(&self, network: &Network) -> anyhow::Result<()> {
        let is_old = |sent: &Instant| sent.elapsed() >= 2 * VISITS_MAX_AGE;
        let newest_old = self.records().iter().rev().find(|(sent, _)| is_old(sent)).copied();
        let Some((_, offset)) = newest_old else { return Ok(()) };
        while admin::info_of_stream(network, VISITS).await?.first_offset <= offset {
            sleep(LOOK_EVERY).await;
        }
        Ok(())
    }
}
