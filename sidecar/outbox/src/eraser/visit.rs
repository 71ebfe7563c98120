//! [`Visit`]: the state of a stream and of its rows at the start of a duty, and the steps that all
//! duties share.

use std::ops::Range;
use std::time::Duration;

use pyramid_protocol::outbox::{ErasureAck, cursor_name, erasure_cursor_name};
use pyramid_protocol::pb::v1::{self as pb, Reason};
use serde_json::Value;
use tokio::time::Instant;

use crate::database::{Chain, ErasureState, KeyedRow, Part, Removal};
use crate::duty::Role;
use crate::ledger::number_of;
use crate::problem::Problem;
use crate::shared::{Route, Shared};
use crate::sighting::Sighting;
use crate::stream::{History, cursor_update, erased_keys, get_stream, new_session};
use crate::{cursors, round};

/// How often a working pusher renews its claim, which keeps the standbys from doing the same work.
const CLAIM_INTERVAL: Duration = Duration::from_secs(1);

/// The places of one batch's rows start after a multiple of this number.
pub(super) const BATCH_PLACES: i64 = 1024;

pub(super) struct Visit<'a> {
    pub(super) shared: &'a Shared,
    /// The name as it is spelled in the table.
    pub(super) stream: &'a str,
    pub(super) route: Route,
    pub(super) database_id: String,
    pub(super) history: History,
    pub(super) sighting: Sighting,
    /// The database, as of a moment after the sighting.
    pub(super) state: ErasureState,
    claimed_at: Option<Instant>,
    deleted_rows: usize,
    withheld_rows: usize,
}

impl<'a> Visit<'a> {
    pub(super) async fn start(
        shared: &'a Shared,
        stream: &'a str,
        database_id: &str,
    ) -> Result<Self, Problem> {
        let route = shared.host.route(stream)?;
        let history = History::new(&get_stream(&route).await?);
        let started_at = Instant::now();
        let page = route.client.list_cursor_pages(&route.stream).await?;
        let cursor_name = cursor_name(database_id);
        let cursor = cursors::value_of(&page.cursors, &cursor_name);
        let chain = Chain {
            stream,
            database_id,
            target: &history.target,
            epoch: history.epoch,
        };
        let describing = (shared.database).describe_erasures(chain, round::base_of(&cursor));
        let state = describing.await?;
        Ok(Self {
            shared,
            stream,
            route,
            database_id: database_id.to_owned(),
            history,
            sighting: Sighting::new(&page, &cursor_name, started_at),
            state,
            claimed_at: None,
            deleted_rows: 0,
            withheld_rows: 0,
        })
    }

    /// Returns whether the database is known to be complete, and speaks for its identity. If a paused
    /// database has gone back, its dump may be half loaded, so only a new erasure touches it.
    fn is_trusted(&self) -> bool {
        let newest = self.sighting.newest.as_str();
        let ack = ErasureAck::parse(&self.sighting.ack);
        let has_gone_back = ack.is_some_and(|it| it.checked == newest)
            && number_of(self.state.ledger.checked()) < number_of(newest);
        self.state.is_own && !(self.sighting.is_paused && has_gone_back)
    }

    /// Returns whether it is also known which rows are sent.
    pub(super) fn may_erase(&self) -> bool {
        self.is_trusted() && self.state.sent_number.is_some()
    }

    pub(super) fn needs_check(&self) -> bool {
        let History { target, epoch, .. } = &self.history;
        (self.state.ledger).needs_check(&self.sighting.newest, target, *epoch)
    }

    pub(super) fn needs_sweep(&self) -> bool {
        let ledger = &self.state.ledger;
        ledger.is_for(&self.history.target)
            && ledger.checked_in(self.history.epoch) != ledger.swept()
    }

    /// Returns whether the ledger is ahead of the sighting because another pusher was faster, and not
    /// because a recovery has lost erasures.
    pub(super) async fn is_outdated(&self) -> Result<bool, Problem> {
        let newest = &self.sighting.newest;
        if number_of(self.state.ledger.checked()) <= number_of(newest) {
            return Ok(false);
        }
        let page = self.route.client.list_cursor_pages(&self.route.stream);
        Ok(page.await?.newest_erasure != *newest)
    }

    /// Returns the place after the rows of the last batch that the stream has.
    pub(super) fn sent_end(&self) -> i64 {
        (self.state.sent_number.unwrap_or_default() + 1).saturating_mul(BATCH_PLACES)
    }

    /// Claims the stream, which also gives this pusher a sender's budget, or renews that claim.
    pub(super) async fn keep_claim(&mut self) -> Result<(), Problem> {
        if self
            .claimed_at
            .is_none_or(|it| it.elapsed() >= CLAIM_INTERVAL)
        {
            let database = &self.shared.database;
            let name = format!("{:016x}", self.shared.instance);
            let old = self.claimed_at.map(|_| name.as_str());
            database.expect_eraser(Duration::ZERO);
            database.claim(&[self.stream], Some(&name), old).await?;
            if old.is_none() {
                database.set_role(Role::Sender);
            }
            self.claimed_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Changes the ledger. Returns `false` unless the ledger has the `expected` fields.
    pub(super) async fn note(&self, expected: &Value, changes: &Value) -> Result<bool, Problem> {
        let database = &self.shared.database;
        database.note_erasures(self.stream, expected, changes).await
    }

    /// Returns the next rows with this name, and removes their places from `places`.
    pub(super) async fn next_rows(
        &mut self,
        name: &str,
        part: Part,
        places: &mut Range<i64>,
    ) -> Result<Vec<KeyedRow>, Problem> {
        self.keep_claim().await?;
        let (rows, next) = self.shared.database.list_keys(name, part, places).await?;
        places.end = next.unwrap_or(places.start);
        Ok(rows)
    }

    /// Returns for each row whether an erasure after `after` has named its key.
    pub(super) async fn are_erased(
        &self,
        after: &str,
        rows: &[KeyedRow],
    ) -> Result<Vec<bool>, Problem> {
        let keys = rows.iter().map(|it| (it.key.clone(), it.is_deletion_event));
        erased_keys(&self.route, after, &keys.collect::<Vec<_>>()).await
    }

    /// Removes rows with this name. Returns `false` unless the ledger has the `expected` fields.
    pub(super) async fn remove(
        &mut self,
        expected: &Value,
        name: &str,
        removal: &Removal,
    ) -> Result<bool, Problem> {
        if *removal == Removal::default() {
            return Ok(true);
        }
        let erasing = (self.shared.database).erase_rows(self.stream, expected, name, removal);
        let is_done = erasing.await?;
        if is_done {
            self.deleted_rows += removal.deleted.len();
            self.withheld_rows += removal.withheld.len();
        }
        Ok(is_done)
    }

    pub(super) fn log_removals(&self) {
        let stream = self.stream;
        if self.deleted_rows > 0 {
            let rows = self.deleted_rows;
            tracing::info!(stream, rows, "an erasure has deleted rows of the outbox");
        }
        if self.withheld_rows > 0 {
            tracing::warn!(
                stream,
                rows = self.withheld_rows,
                guide = "docs/guides/erase-records.md#if-a-place-is-pending",
                "the outbox withholds rows with erased keys"
            );
        }
    }

    /// Stores the ledger in a cursor, from which the Writer completes the receipts.
    pub(super) async fn acknowledge(&self) -> Result<(), Problem> {
        let stored = &self.sighting.ack;
        let stream_id = self.history.stream_id;
        let ack = (self.state.ledger).new_ack(&self.history.target, stream_id, stored);
        let Some(ack) = ack.filter(|_| self.is_trusted()) else {
            return Ok(());
        };
        let name = erasure_cursor_name(&self.database_id);
        let request = pb::AppendRequest {
            stream: self.route.stream.clone(),
            stream_id: Some(stream_id),
            cursor: Some(cursor_update(&name, stored.clone(), ack)),
            ..pb::AppendRequest::default()
        };
        let session = new_session(&self.route);
        match session.append(request).await.await {
            Err(refusal) if refusal.reason() != Reason::WrongCursor => Err(refusal.into()),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}
