//! [`Sender`]: runs the rounds of one stream, and deletes its old rows.

mod scan;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use pyramid_client::{AppendSession, Client, ReadBudget, append};
use pyramid_protocol::StreamName;
use pyramid_protocol::limits::RECORD_BYTES_MAX;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_runtime::{Backoff, Budget, Reservation};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::batch::{PendingBatch, SentBatch, invalid_row, is_same_chain};
use crate::database::{Chain, Database, TableState};
use crate::expiry::ArchiveTracker;
use crate::poller::PollerLink;
use crate::round::{self, Action, CURSOR_UNKNOWN, Event, Outcome, Round};
use crate::sender::scan::Scan;
use crate::status::{Problem, ProblemLog, Status};

/// While a stream has a cursor with this name, no pusher sends to it or changes its rows.
const PAUSE_CURSOR: &str = "outbox-paused";

/// The age at which the stream's cursors are read again, which reveals a pause or a recovery.
const CURSORS_TTL: Duration = Duration::from_secs(1);
/// How long a sender that was overtaken leaves the work to the other one.
const OVERTAKEN_DELAY: Duration = Duration::from_secs(1);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// A small batch counts as this large, which limits the number of open append sessions.
const IN_FLIGHT_BYTES_MIN: usize = 128 << 10;
const EXPIRY_INTERVAL: Duration = Duration::from_secs(2);
/// A search that has read the stream in vain is repeated after this many times its duration.
const SEARCH_DELAY_FACTOR: u32 = 10;
const SEARCH_DELAY_MIN: Duration = Duration::from_secs(5);
const SEARCH_DELAY_MAX: Duration = Duration::from_secs(300);

/// The pusher, as the outbox uses it.
#[async_trait::async_trait]
pub trait Host: Send + Sync + 'static {
    /// Finds the Writer of a stream, whose name may lack the namespace.
    ///
    /// # Errors
    ///
    /// Fails if the stream or its Writer is not known yet.
    fn route(&self, stream: &str) -> Result<Route, Refusal>;

    /// Waits for the memory of an append with `len_bytes` of records. Returns `None` if it does not
    /// become free.
    async fn admit_append(&self, len_bytes: usize) -> Option<Reservation>;

    /// Returns the memory for reading a stream back.
    fn read_budget(&self) -> ReadBudget;
}

/// A stream and its Writer.
#[derive(Debug)]
pub struct Route {
    /// The name that the Writer uses for the stream.
    pub stream: String,
    /// The client of that Writer.
    pub client: Client,
}

/// What the senders of all streams share.
pub(crate) struct Shared {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) database: Database,
    /// The batches that are in memory.
    pub(crate) in_flight: Budget,
    pub(crate) status: Status,
    pub(crate) stop: CancellationToken,
}

pub(crate) struct Sender<'a> {
    shared: &'a Shared,
    stream: StreamName,
    poller: PollerLink,
    cursors: Option<Cursors>,
    /// The value of [`PAUSE_CURSOR`], and an epoch in which it was seen.
    pause: Option<(String, u64)>,
    /// The outcome of the last round, unless the last turn had none.
    last_outcome: Option<Outcome>,
    /// The session lasts only for consecutive batches, so an idle stream has no call open.
    session: Option<AppendSession>,
    may_read: bool,
    search_due_at: Instant,
    archive: ArchiveTracker,
    expiry_due_at: Instant,
    errors: ProblemLog,
    expiry_errors: ProblemLog,
    /// Whether the last logged state is a pause, or `None` if it is neither that nor sending.
    logged_pause: Option<bool>,
}

/// What the Writer has last returned.
struct Cursors {
    /// The name of the outbox's cursor, or `None` if the database could not be asked for it.
    name: Option<String>,
    value: String,
    is_paused: bool,
    read_at: Instant,
}

impl<'a> Sender<'a> {
    pub(crate) fn new(shared: &'a Shared, stream: StreamName, poller: PollerLink) -> Self {
        shared.status.set_sender(stream.as_str(), None, None);
        Self {
            shared,
            stream,
            poller,
            cursors: None,
            pause: None,
            last_outcome: None,
            session: None,
            may_read: false,
            search_due_at: Instant::now(),
            archive: ArchiveTracker::default(),
            expiry_due_at: Instant::now(),
            errors: ProblemLog::default(),
            expiry_errors: ProblemLog::default(),
            logged_pause: None,
        }
    }

    /// Sends until the pusher stops and nothing is left that can be sent.
    pub(crate) async fn run(mut self) {
        let shared = self.shared;
        let mut backoff = RETRY_BACKOFF;
        loop {
            let is_stopping = shared.stop.is_cancelled();
            let result = self.turn(is_stopping).boxed().await;
            self.report(&result);
            self.last_outcome = result.clone().ok().flatten();
            if result.is_ok() {
                backoff.reset();
            }
            if !matches!(self.last_outcome, Some(Outcome::Sent(_))) {
                self.session = None;
            }
            let (delay, ends_at_poll) = match result {
                Ok(Some(Outcome::Sent(_))) => continue,
                // The other sender may be stopping too.
                Ok(Some(Outcome::Overtaken)) if is_stopping => continue,
                Ok(_) | Err(_) if is_stopping => return,
                Ok(Some(Outcome::Overtaken)) => (OVERTAKEN_DELAY, false),
                Ok(Some(Outcome::Idle)) if self.has_overdue_expiry() => continue,
                Ok(Some(Outcome::Idle) | None) => (CURSORS_TTL, true),
                Err(_) => (backoff.next_delay(), false),
            };
            // A poll from before the end of this turn would only cause a needless round.
            if self.last_outcome.is_some() {
                self.poller.table.mark_unchanged();
            }
            tokio::select! {
                biased;
                () = shared.stop.cancelled() => {}
                Ok(()) = self.poller.table.changed(), if ends_at_poll => {}
                () = sleep(delay) => {}
            }
        }
    }

    /// Runs a round if there may be work, and deletes old rows if that is due. Returns `None` if the
    /// stream is paused or the last poll has failed.
    async fn turn(&mut self, is_stopping: bool) -> Result<Option<Outcome>, Problem> {
        let route = self.shared.host.route(self.stream.as_str())?;
        let table = self.poller.table.borrow_and_update().clone();
        let cursor_name = table.as_ref().map(|it| it.cursor_name.as_str());
        let cursor = self.recent_cursor(&route, cursor_name).await?;
        let Some((table, cursor)) = table.as_ref().zip(cursor) else {
            return Ok(None);
        };
        // Only a search reads, so a missing permission would otherwise show up during a failover.
        if !self.may_read {
            scan::check_permission(&route, self.shared.host.read_budget()).await?;
            self.may_read = true;
        }

        let has_work =
            round::has_work(&cursor, table.last_batch.as_deref(), table.has_waiting_rows);
        let result = match &self.last_outcome {
            Some(Outcome::Idle) if !has_work && !is_stopping => Ok(Some(Outcome::Idle)),
            Some(Outcome::Sent(_)) => self.round(&route, table, Some(cursor)).await,
            Some(Outcome::Idle | Outcome::Overtaken) | None => {
                self.round(&route, table, None).await
            }
        };
        // Old rows also expire while new ones cannot be sent.
        if result != Ok(None) && self.has_overdue_expiry() && !is_stopping {
            self.expire(&route, &table.cursor_name).await;
        }
        result
    }

    /// Runs a round, from `cursor` if this sender has just moved it. Returns `None` after a pause.
    async fn round(
        &mut self,
        route: &Route,
        table: &TableState,
        cursor: Option<String>,
    ) -> Result<Option<Outcome>, Problem> {
        let shared = self.shared;
        let stream = self.stream.clone();
        let stream = stream.as_str();
        let cursor_name = table.cursor_name.as_str();
        let chain = Chain {
            stream,
            qualified_stream: &route.stream,
            cursor_name,
        };
        let started_at = Instant::now();
        let mut round = Round::new(started_at >= self.search_due_at);
        let mut action = cursor.map_or(Action::ReadCursor, |it| round.step(Event::Cursor(it)));
        let mut scan = Scan::new(route, cursor_name, shared.host.read_budget());
        let mut has_searched = false;
        let result = loop {
            // A search can take long, and must not ignore a pause.
            if has_searched
                && self
                    .recent_cursor(route, Some(cursor_name))
                    .await?
                    .is_none()
            {
                return Ok(None);
            }
            let event = match action {
                Action::ReadCursor => match self.read_cursor(route, Some(cursor_name)).await? {
                    Some(value) => Event::Cursor(value),
                    None => return Ok(None),
                },
                Action::FindSuccessor(cursor) => {
                    scan.close();
                    Event::Successor(shared.database.find_successor(chain, &cursor).await?)
                }
                Action::Append(cursor, batch) => self.append(route, chain, cursor, batch).await?,
                Action::MoveCursor(base, next) => {
                    self.move_cursor(route, chain, base, next, Bytes::new())
                        .await?
                }
                Action::Discard(name) => {
                    shared.database.discard(stream, &name).await?;
                    Event::Discarded
                }
                Action::FindChain(first) => {
                    let event = self.find_chain(route, cursor_name, first).await?;
                    has_searched |= event == Event::ChainFound;
                    event
                }
                Action::ReadOffsets => {
                    tracing::warn!(
                        stream,
                        "the database does not know the cursor, reading the stream"
                    );
                    has_searched = true;
                    let info = get_stream(route).await?;
                    Event::Offsets(info.first_offset..info.next_offset)
                }
                Action::ReadFrom(offset) => {
                    scan.open(offset)?;
                    scan.next().await?.map_or(Event::EndOfStream, Event::Batch)
                }
                Action::ReadBatch => scan.next().await?.map_or(Event::EndOfStream, Event::Batch),
                Action::Store(batch) => store(&shared.database, chain, batch).await?,
                Action::Finish(result) => break result,
            };
            action = round.step(event);
        };
        if has_searched && result.is_ok() {
            tracing::info!(stream, "the database matches the stream again");
        }
        if has_searched && result.as_ref().is_err_and(|it| it.reason == CURSOR_UNKNOWN) {
            let delay = started_at.elapsed() * SEARCH_DELAY_FACTOR;
            self.search_due_at = Instant::now() + delay.clamp(SEARCH_DELAY_MIN, SEARCH_DELAY_MAX);
        }
        result.map(Some)
    }

    /// Works like [`Self::read_cursor`], but uses the last result for up to [`CURSORS_TTL`].
    async fn recent_cursor(
        &mut self,
        route: &Route,
        name: Option<&str>,
    ) -> Result<Option<String>, Problem> {
        match &self.cursors {
            Some(it) if it.name.as_deref() == name && it.read_at.elapsed() < CURSORS_TTL => {
                Ok((!it.is_paused).then(|| it.value.clone()))
            }
            Some(_) | None => self.read_cursor(route, name).await,
        }
    }

    /// Returns the value of a cursor, which is empty if it is missing, or `None` during a pause.
    async fn read_cursor(
        &mut self,
        route: &Route,
        name: Option<&str>,
    ) -> Result<Option<String>, Problem> {
        self.cursors = None;
        let read_at = Instant::now();
        let listed = self.list_cursors(route).await?;
        let is_paused = self.pause.is_some();
        let own = listed.iter().find(|it| Some(it.name.as_str()) == name);
        let value = own.map(|it| it.value.clone()).unwrap_or_default();
        if !is_paused {
            round::check_other_cursors(&value, &listed)?;
        }
        if name.is_some() {
            self.poller.cursor.send_replace(Some(value.clone()));
        }
        self.cursors = Some(Cursors {
            name: name.map(str::to_owned),
            value: value.clone(),
            is_paused,
            read_at,
        });
        Ok((!is_paused).then_some(value))
    }

    /// Lists the stream's cursors, and updates `self.pause`. A pause that a recovery of the Writer has
    /// lost is set again, so that only an administrator ends it.
    async fn list_cursors(&mut self, route: &Route) -> Result<Vec<pb::Cursor>, Problem> {
        let epoch_before = if self.pause.is_some() {
            Some(get_stream(route).await?.epoch)
        } else {
            None
        };
        let listed = route.client.list_cursors(&route.stream).await?;
        let pause = listed.iter().find(|it| it.name == PAUSE_CURSOR);
        if pause.is_none() && self.pause.is_none() {
            return Ok(listed);
        }
        let epoch = get_stream(route).await?.epoch;
        self.pause = match (pause, self.pause.clone()) {
            (Some(pause), _) => Some((pause.value.clone(), epoch_before.unwrap_or(epoch))),
            (None, Some((value, seen_in))) if seen_in != epoch => {
                let update = cursor_update(PAUSE_CURSOR, String::new(), value.clone());
                let session = new_session(route);
                let is_set = append_if(&session, route, update, Bytes::new()).await?;
                Some((value, if is_set { epoch } else { seen_in }))
            }
            (None, _) => None,
        };
        Ok(listed)
    }

    async fn append(
        &mut self,
        route: &Route,
        chain: Chain<'_>,
        cursor: String,
        batch: PendingBatch,
    ) -> Result<Event, Problem> {
        let shared = self.shared;
        if batch.row_count == 1 && batch.bytes > RECORD_BYTES_MAX {
            let bytes = batch.bytes;
            let cause = format!("it has {bytes} bytes, but the limit is {RECORD_BYTES_MAX}");
            return Err(invalid_row(&batch.first_mark, cause));
        }
        // A row has grown since the batch was formed, so the next round forms another one.
        if batch.bytes > RECORD_BYTES_MAX {
            return Ok(Event::Overtaken);
        }
        let _in_flight = shared
            .in_flight
            .reserve(batch.encoded_len_max().max(IN_FLIGHT_BYTES_MIN))
            .await;
        let memory = shared.host.admit_append(batch.encoded_len_max()).await;
        let _memory = memory.ok_or_else(|| {
            let message = "the pusher is short of memory; raise its limit if this persists";
            Refusal::new(Reason::ResourceExhausted, message)
        })?;
        let rows = shared.database.rows(chain.stream, &batch).await?;
        if rows.is_empty() || rows.len() != batch.row_count {
            return Ok(Event::Overtaken);
        }
        let records = batch.encode(chain.cursor_name, rows)?;
        self.move_cursor(route, chain, cursor, batch.name, records)
            .await
    }

    async fn move_cursor(
        &mut self,
        route: &Route,
        chain: Chain<'_>,
        base: String,
        next: String,
        records: Bytes,
    ) -> Result<Event, Problem> {
        let update = cursor_update(chain.cursor_name, base, next.clone());
        let session = self.session.get_or_insert_with(|| new_session(route));
        if !append_if(session, route, update, records).await? {
            return Ok(Event::Overtaken);
        }
        if let Some(cursors) = &mut self.cursors {
            cursors.value.clone_from(&next);
        }
        self.poller.cursor.send_replace(Some(next.clone()));
        Ok(Event::Appended(next))
    }

    /// Looks for records of the chain that starts with `first`, unless the cursor exists by now.
    async fn find_chain(
        &mut self,
        route: &Route,
        cursor_name: &str,
        first: String,
    ) -> Result<Event, Problem> {
        let missing = Some(String::new());
        if self.read_cursor(route, Some(cursor_name)).await? != missing {
            return Ok(Event::Overtaken);
        }
        let info = get_stream(route).await?;
        // The Writer then refuses to create the cursor, and explains why.
        if info.has_lost_cursors {
            return Ok(Event::ChainNotFound(first));
        }
        let mut scan = Scan::new(route, cursor_name, self.shared.host.read_budget());
        scan.open(info.first_offset)?;
        let mut is_found = false;
        while !is_found && let Some(batch) = scan.next().await? {
            is_found = is_same_chain(&batch.name, &first);
        }
        scan.close();
        if self.read_cursor(route, Some(cursor_name)).await? != missing {
            return Ok(Event::Overtaken);
        }
        Ok(if is_found {
            Event::ChainFound
        } else {
            Event::ChainNotFound(first)
        })
    }

    fn has_overdue_expiry(&self) -> bool {
        let table = self.poller.table.borrow();
        table.as_ref().is_some_and(|it| it.needs_expiry) && Instant::now() >= self.expiry_due_at
    }

    /// Deletes some old rows. A failure is only logged, because it need not stop new ones.
    async fn expire(&mut self, route: &Route, cursor_name: &str) {
        let result = self.try_expire(route, cursor_name).await;
        if result != Ok(true) {
            self.expiry_due_at = Instant::now() + EXPIRY_INTERVAL;
        }
        if let Err(problem) = result
            && self.expiry_errors.admit(problem.reason)
        {
            tracing::warn!(
                stream = self.stream.as_str(),
                error = problem.message.as_str(),
                "cannot delete old rows of the outbox"
            );
        }
    }

    /// Returns whether more rows are due.
    async fn try_expire(&mut self, route: &Route, cursor_name: &str) -> Result<bool, Problem> {
        let mut info = get_stream(route).await?;
        if !self.archive.has_goal(&info) {
            let Some(cursor) = self.read_cursor(route, Some(cursor_name)).await? else {
                return Ok(false);
            };
            let after = get_stream(route).await?;
            self.archive.set_goal(&info, cursor, &after);
            info = after;
        }
        let Some(archived) = self.archive.archived(&info) else {
            return Ok(false);
        };
        let database = &self.shared.database;
        let has_more = database.expire(self.stream.as_str(), archived).await?;
        if !has_more {
            self.archive.clear();
        }
        Ok(has_more)
    }

    fn report(&mut self, result: &Result<Option<Outcome>, Problem>) {
        let stream = self.stream.as_str();
        let is_paused = self.cursors.as_ref().map(|it| it.is_paused);
        let error = result.as_ref().err();
        self.shared
            .status
            .set_sender(stream, is_paused, error.cloned());
        let state = match result {
            Ok(Some(_)) => Some(false),
            Ok(None) => is_paused.filter(|it| *it),
            Err(_) => None,
        };
        match error {
            Some(problem) => self.errors.warn(Some(stream), problem),
            None => self.errors.clear(),
        }
        match state {
            Some(true) if state != self.logged_pause => {
                tracing::info!(stream, "the outbox is paused");
            }
            Some(false) if state != self.logged_pause => {
                tracing::info!(stream, "the outbox is sending");
            }
            Some(_) | None => {}
        }
        self.logged_pause = state;
    }
}

fn new_session(route: &Route) -> AppendSession {
    let options = append::Options {
        in_flight_max: 1,
        // A refused batch waits in the database, where it takes no memory from other streams.
        resend: false,
        ..append::Options::default()
    };
    AppendSession::new(route.client.clone(), options)
}

fn cursor_update(name: &str, base: String, next: String) -> pb::CursorUpdate {
    pb::CursorUpdate {
        name: name.to_owned(),
        base,
        next,
        ..pb::CursorUpdate::default()
    }
}

/// Appends the records, if any, and moves the cursor. Returns `false` if it has another value.
async fn append_if(
    session: &AppendSession,
    route: &Route,
    update: pb::CursorUpdate,
    records: Bytes,
) -> Result<bool, Problem> {
    let request = pb::AppendRequest {
        stream: route.stream.clone(),
        records,
        cursor: Some(update),
        ..pb::AppendRequest::default()
    };
    match session.append(request).await.await {
        Ok(_) => Ok(true),
        Err(refusal) if matches!(refusal.reason(), Reason::WrongCursor | Reason::Dropped) => {
            Ok(false)
        }
        // If the effect is unknown, the next round learns it from the cursor.
        Err(refusal) => Err(refusal.into()),
    }
}

async fn get_stream(route: &Route) -> Result<pb::StreamInfo, Problem> {
    let stream = route.stream.clone();
    let info = route.client.get_stream(pb::GetStreamRequest { stream });
    Ok(info.await?)
}

async fn store(database: &Database, chain: Chain<'_>, batch: SentBatch) -> Result<Event, Problem> {
    for mark in database.store(chain, &batch).await? {
        tracing::warn!(
            stream = chain.stream,
            mark = mark.as_str(),
            "the database has lost the transaction of a record"
        );
    }
    Ok(Event::Stored(batch.name))
}
