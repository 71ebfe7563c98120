//! Appends one batch. Every batch passes here, however it was formed, so this is where repeats are
//! withheld.

use std::collections::BTreeMap;

use pyramid_protocol::limits::RECORD_BYTES_MAX;
use pyramid_protocol::pb::v1::{Reason, Refusal};
use pyramid_telemetry::log_commands;
use tracing::Level;

use super::target::Position;
use super::{Sender, review_command};
use crate::batch::{PendingBatch, Row, invalid_row};
use crate::cause::Cause;
use crate::poller::StreamPoll;
use crate::problem::Problem;
use crate::round::Event;
use crate::shared::Route;
use crate::watermark::Judgement;

/// A small batch counts as this large, which limits the number of open append sessions.
const IN_FLIGHT_BYTES_MIN: usize = 128 << 10;
/// A sender that must wait for its turn to append drops the rows of a batch above this size, and
/// fetches them again.
const IDLE_ROWS_BYTES_MAX: usize = 4 << 10;

impl Sender<'_> {
    /// Appends a batch, unless rows must be withheld. `rows` has its rows, if they are fetched already.
    pub(super) async fn append(
        &mut self,
        route: &Route,
        polled: &StreamPoll,
        cursor: String,
        batch: PendingBatch,
        mut rows: Option<Vec<Row>>,
    ) -> Result<Event, Problem> {
        let shared = self.shared;
        if batch.row_count == 1 && batch.bytes > RECORD_BYTES_MAX {
            let bytes = batch.bytes;
            let cause = format!("it has {bytes} bytes, but the limit is {RECORD_BYTES_MAX}");
            return Err(invalid_row(&batch.first_mark, cause));
        }
        // A row has grown since the batch was formed. The next round forms a new batch.
        if batch.bytes > RECORD_BYTES_MAX {
            return Ok(Event::Overtaken);
        }
        let in_flight_bytes = batch.encoded_len_max().max(IN_FLIGHT_BYTES_MIN);
        if shared.in_flight.free() < in_flight_bytes
            && batch.encoded_len_max() > IDLE_ROWS_BYTES_MAX
        {
            rows = None;
        }
        let _in_flight = shared.in_flight.reserve(in_flight_bytes).await;
        let memory = shared.host.admit_append(batch.encoded_len_max()).await;
        let _memory = memory.ok_or_else(|| {
            let message = "the pusher is short of memory; raise its limit if this persists";
            Refusal::new(Reason::ResourceExhausted, message)
        })?;
        let mut rows = match rows {
            Some(rows) => rows,
            None => shared.database.rows(self.stream.as_str(), &batch).await?,
        };
        if rows.is_empty() || rows.len() != batch.row_count {
            return Ok(Event::Overtaken);
        }
        let causes: Vec<_> = rows
            .iter_mut()
            .map(Row::take_cause)
            .collect::<Result<_, _>>()?;
        let judgement = self.judge(route, &polled.database_id, &cursor, &causes);
        match judgement.await? {
            None => Ok(Event::Overtaken),
            Some(Judgement::Send(watermarks)) => {
                let records = batch.encode(self.target.cursor_name(), rows)?;
                (self
                    .target
                    .move_cursor(route, cursor, batch.name, records, watermarks))
                .await
            }
            Some(Judgement::Withhold(withholding)) => {
                let stream = self.stream.as_str();
                (shared
                    .database
                    .withhold(stream, &batch, &rows, &withholding))
                .await?;
                shared.status.record_advance(stream);
                if !withholding.repeats.is_empty() && self.repeats.admit("repeats") {
                    let command = review_command(route);
                    tracing::warn!(
                        stream,
                        guide = "docs/guides/fix-the-outbox.md#review-withheld-rows",
                        "a handler has published rows a second time, which the outbox withholds"
                    );
                    log_commands!(Level::WARN, [command], stream);
                }
                Ok(Event::Withheld)
            }
        }
    }

    /// Judges the rows of the batch after `cursor`. Returns `None` if the cursor has moved.
    async fn judge(
        &mut self,
        route: &Route,
        identity: &str,
        cursor: &str,
        causes: &[Option<Cause>],
    ) -> Result<Option<Judgement>, Problem> {
        if causes.iter().all(Option::is_none) {
            return Ok(Some(Judgement::Send(BTreeMap::new())));
        }
        let expected = Position::At(cursor.to_owned());
        // A review relies on this listing being recent when it removes a watermark.
        if self.target.position_to_send(route).await? != expected {
            return Ok(None);
        }
        let judgement = self.target.watermarks().judge(identity, causes);
        if matches!(judgement, Judgement::Send(_)) {
            return Ok(Some(judgement));
        }
        // The cursor guards an append against stale watermarks, but nothing guards the database. A second
        // listing with the same cursor and watermarks shows that both belong together.
        let watermarks = self.target.watermarks().clone();
        let position = self.target.read_position(route).await?;
        Ok((position == expected && *self.target.watermarks() == watermarks).then_some(judgement))
    }
}
