//! Makes a stream agree with its captured table, as after a restore of the database.
//!
//! The comparison only selects keys. The database then publishes what the table has for each key at that
//! moment, in order with the live changes, so the application can keep writing during a repair.

use std::time::Duration;

use pyramid_protocol::outbox::{CAPTURE_BROKEN, PAUSE_CURSOR, REPAIR_NEEDED};
use tokio::time::{Instant, sleep};

use super::differences::{Comparison, Difference, Differences, Gaps};
use super::{POLL_INTERVAL, Review};
use crate::backfill::CaptureState;
use crate::batch::{self, OwnHeaders, ROWS_MAX};
use crate::database::{CaptureVersion, Chain};
use crate::ledger::number_of;
use crate::problem::Problem;
use crate::stream::{History, get_stream};

/// A repair fails if the pusher sends nothing for this long.
const STALL_TIME_MAX: Duration = Duration::from_secs(90);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);

impl Review<'_> {
    /// Compares the captured table with the records that this outbox has sent.
    ///
    /// # Errors
    ///
    /// Fails if the stream has no working capture, or if no pusher is sending.
    pub async fn compare_table(&mut self) -> Result<Differences, Problem> {
        self.capture_version().await?;
        // Only a database that has caught up with the stream knows all commits that it has lost.
        self.flush().await?;
        let capture = self.capture_version().await?;
        let stream = self.stream;
        let live_offset = get_stream(stream.route).await?.next_offset;
        let mut comparison = Comparison::new()?;
        let total = Some(capture.estimated_rows).filter(|it| *it > 0);
        stream.progress.start("reading the table", total);
        let mut after_key: Option<Vec<u8>> = None;
        loop {
            let page = (self.database).capture_page(&self.chain.stream, after_key.as_deref());
            let mut rows = page.await?;
            for (key, value_hash) in &rows {
                comparison.add_row(key, *value_hash);
            }
            stream.progress.advance(rows.len() as u64);
            after_key = rows.pop().map(|(key, _)| key);
            if after_key.is_none() {
                break;
            }
        }

        // Otherwise, each new row would look like one that the stream has lost.
        self.flush().await?;
        let info = get_stream(stream.route).await?;
        let offsets = info.first_offset..info.next_offset;
        let page = stream.route.client.list_cursor_pages(&stream.route.stream);
        let mut gaps = Gaps {
            is_trimmed: offsets.start > 0,
            // A trim removes the placeholders, and an import brings them without their erasure.
            has_erased_records: number_of(&page.await?.newest_erasure) > 0,
            has_other_records: false,
        };
        let cursor_name = self.chain.cursor_name();
        let total = offsets.end - offsets.start;
        stream.progress.start("reading the stream", Some(total));
        let reading = stream.read(offsets, |offset, record| {
            gaps.has_erased_records |= record.erased;
            let is_own = OwnHeaders::of(record).batch_of(&cursor_name).is_some();
            gaps.has_other_records |= !is_own && !record.erased;
            if is_own && !record.erased && !record.key.is_empty() {
                comparison.add_record(offset, &record.key, &record.value);
            }
        });
        reading.await?;
        Ok(comparison.finish(gaps, live_offset, capture.version)?)
    }

    /// Publishes the keys that differ, and waits until the stream has them. Returns whether that has
    /// ended the capture's error, which stays while rows that may be erased are left out.
    ///
    /// # Errors
    ///
    /// After a failure, some of the keys may be published.
    pub async fn repair(
        &mut self,
        differences: &mut Differences,
        includes_erased: bool,
    ) -> Result<bool, Problem> {
        let is_complete = includes_erased || differences.count(Difference::MaybeErased) == 0;
        let version = differences.version.clone();
        self.stream.progress.start("publishing", None);
        let mut keys = differences.keys(|it| includes_erased || it != Difference::MaybeErased)?;
        loop {
            let group: Vec<_> = keys.by_ref().take(ROWS_MAX).collect::<Result<_, _>>()?;
            if group.is_empty() {
                break;
            }
            self.publish(&group).await?;
            self.stream.progress.advance(group.len() as u64);
        }
        self.flush().await?;
        if History::new(&get_stream(self.stream.route).await?) != self.history {
            return Err(changed_during_repair());
        }
        if is_complete {
            let settling = self.database.settle_capture(&self.chain.stream, &version);
            if !settling.await? {
                return Err(changed_during_repair());
            }
        }
        Ok(is_complete)
    }

    async fn capture_version(&mut self) -> Result<CaptureVersion, Problem> {
        self.database.connect().await?;
        let stream = self.chain.stream.as_str();
        let Some(capture) = self.database.capture_version(stream).await? else {
            let message = "this database captures no table for the stream; pyramid_captures() lists its captures";
            return Err(Problem::new(CAPTURE_BROKEN, message));
        };
        match capture.state.problem(stream, &capture.cause) {
            Some(problem) if capture.state == CaptureState::Broken => Err(problem),
            Some(_) | None => Ok(capture),
        }
    }

    /// Waits until the stream has all changes that are committed now.
    async fn flush(&mut self) -> Result<(), Problem> {
        let last_number = self.publish(&[]).await?;
        let deadline = Instant::now() + STALL_TIME_MAX;
        loop {
            let cursor = self.refresh().await?;
            let sent = if cursor.is_empty() {
                &self.chain.archived_name
            } else {
                &cursor
            };
            if batch::number(sent) >= Some(last_number) {
                return Ok(());
            }
            wait_until(deadline).await?;
        }
    }

    /// Puts the waiting changes and then these keys into batches. Returns the last batch's number.
    async fn publish(&mut self, mut keys: &[Vec<u8>]) -> Result<u64, Problem> {
        let mut deadline = Instant::now() + STALL_TIME_MAX;
        loop {
            self.database.connect().await?;
            let cursor = self.refresh().await?;
            if self.cursors.iter().any(|it| it.name == PAUSE_CURSOR) {
                let message = "sending to the stream is paused; resume it, and repeat the command";
                return Err(Problem::new(REPAIR_NEEDED, message));
            }
            let chain = Chain {
                stream: &self.chain.stream,
                database_id: &self.chain.database_id,
                target: &self.history.target,
                epoch: self.history.epoch,
            };
            let step = self.database.publish_keys(chain, &cursor, keys).await?;
            keys = keys.get(step.row_count..).unwrap_or_default();
            match step.last_number {
                Some(number) if keys.is_empty() => return Ok(number),
                Some(_) => deadline = Instant::now() + STALL_TIME_MAX,
                None => wait_until(deadline).await?,
            }
        }
    }
}

/// Sleeps until the next attempt, or fails after the deadline.
async fn wait_until(deadline: Instant) -> Result<(), Problem> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() {
        let message = "the outbox is not sending; start its pusher, or first fix the error that \
             `pyramid stream info` shows, and repeat the command";
        return Err(Problem::new(REPAIR_NEEDED, message));
    }
    // A running pusher needs only milliseconds.
    let waited = STALL_TIME_MAX.saturating_sub(left);
    sleep((waited / 4).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL)).await;
    Ok(())
}

fn changed_during_repair() -> Problem {
    let message = "the capture or the stream has changed during the repair; repeat the command";
    Problem::new(REPAIR_NEEDED, message)
}
