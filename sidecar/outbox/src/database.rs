//! [`Database`]: the calls of the outbox's SQL functions, over one connection for all streams.
//!
//! Each call is one round trip and one transaction, and leaves no state in a pooler's session. A
//! call that takes a lock is also a single message. A pusher whose node goes silent therefore
//! cannot leave the server waiting for the rest of a call while the lock is held. The frequent calls
//! of the senders are made in [groups](group), so that streams do not wait for each other.
//!
//! Each argument has the exact type of its parameter, so another role cannot create an overload
//! that matches a call better.

mod capture;
mod erase;
mod errors;
mod group;
mod quote;
mod reply;
mod requests;
mod review;
mod schema;
mod session;
mod statement;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join3;
use tokio::time::{Instant, sleep};
use tokio_postgres::SimpleQueryRow;
use tokio_postgres::types::Type;
use tokio_util::sync::CancellationToken;

pub(crate) use self::erase::{ErasureState, KeyedRow, Part, Removal};
use self::errors::unexpected;
use self::group::{Answers, Group, Queue, Request, limit_for_eraser};
use self::quote::{array, literal, marks, nullable};
pub(crate) use self::reply::{PolledStream, original_is_sending};
use self::reply::{Reply, flag, optional, parse_poll, parse_row, read_meter, required};
pub(crate) use self::requests::Found;
use self::requests::{Expire, NextBatch, batch_work};
pub(crate) use self::review::{CaptureVersion, Description, ReviewSession, Settlement};
use self::session::{Session, is_lock_timeout};
use crate::backfill::Step;
use crate::batch::{PendingBatch, Row, SentBatch};
use crate::budget::{Cost, TimeBudget, Work};
use crate::connection::{Connection, RENEWAL_INTERVAL};
use crate::duty::Role;
use crate::flush::Progress;
use crate::problem::Problem;
use crate::round::Successor;
use crate::status::CopyState;
use crate::watermark::Withholding;

/// For this long after a batch, the senders wait for rows inside the database. Then they follow polls,
/// which cost the database less, and leave a pooler's connection free.
const ACTIVE_TIME: Duration = Duration::from_secs(60);

/// A flush needs the connection, which a call keeps while it waits for rows. After a flush, others tend to
/// follow, so for `FLUSHING_TIME`, a call waits only for `FLUSHING_WAIT_MAX`.
const FLUSHING_TIME: Duration = Duration::from_secs(30);
const FLUSHING_WAIT_MAX: Duration = Duration::from_millis(15);

/// Returns a row while a session waits to drop this database, or to use it as a template.
const FIND_DROP: &str = "\
    SET LOCAL search_path = pg_catalog, pg_temp; \
    SELECT FROM pg_locks JOIN pg_database d ON classid = d.tableoid AND objid = d.oid \
    WHERE datname = current_database() AND mode IN ('AccessExclusiveLock', 'ShareLock')";

pub(crate) struct Database {
    session: tokio::sync::Mutex<Session>,
    budget: parking_lot::Mutex<TimeBudget>,
    batch_requests: Queue<NextBatch>,
    expiry_requests: Queue<Expire>,
    last_batch_at: parking_lot::Mutex<Option<Instant>>,
    last_flush_at: parking_lot::Mutex<Option<Instant>>,
    /// When an eraser will next need the connection, or has last needed it.
    eraser_expected_at: parking_lot::Mutex<Option<Instant>>,
}

/// One stream's chain of batches, and the stream to which the batches are sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Chain<'a> {
    /// The name as it is spelled in the table.
    pub(crate) stream: &'a str,
    /// The identity of the database, as the last poll has found it.
    pub(crate) database_id: &'a str,
    /// The stream that gets the rows, as `CLUSTER_ID/STREAM_ID`.
    pub(crate) target: &'a str,
    pub(crate) epoch: u64,
}

/// The result of a poll.
#[derive(Debug)]
pub(crate) struct Poll {
    /// The identity of the database, which only an empty outbox lacks.
    pub(crate) database_id: Option<String>,
    /// Only a poll with the backlog finds this out.
    pub(crate) copy: Option<CopyState>,
    /// The quoted name of the outbox's schema.
    pub(crate) schema: String,
    pub(crate) streams: Vec<PolledStream>,
}

/// The result of storing batches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreOutcome {
    /// How many of the batches the chain has now.
    pub(crate) known_count: usize,
    /// How many records of these batches have no row in the database.
    pub(crate) lost_count: u64,
}

impl Database {
    pub(crate) fn new(connection: Connection) -> Self {
        Self {
            session: Session::new(connection).into(),
            budget: TimeBudget::new(Instant::now()).into(),
            batch_requests: Queue::default(),
            expiry_requests: Queue::default(),
            last_batch_at: None.into(),
            last_flush_at: None.into(),
            eraser_expected_at: None.into(),
        }
    }

    pub(crate) fn set_role(&self, role: Role) {
        self.budget.lock().set_role(role, Instant::now());
    }

    /// Returns how long the next poll or round must wait.
    pub(crate) fn budget_delay(&self) -> Duration {
        self.budget.lock().delay(Instant::now())
    }

    /// Returns whether any stream has had a batch lately.
    pub(crate) fn is_active(&self) -> bool {
        self.quiet_time() < ACTIVE_TIME
    }

    /// Keeps the waits for rows short for a while.
    pub(crate) fn expect_flushes(&self) {
        *self.last_flush_at.lock() = Some(Instant::now());
    }

    /// Ends the waits for rows in time for an eraser's call that follows after `delay`.
    pub(crate) fn expect_eraser(&self, delay: Duration) {
        *self.eraser_expected_at.lock() = Some(Instant::now() + delay);
    }

    fn quiet_time(&self) -> Duration {
        let last_batch_at = *self.last_batch_at.lock();
        last_batch_at.map_or(ACTIVE_TIME, |it| it.elapsed())
    }

    /// Makes the senders' calls, and keeps the connection current. Never returns. After `stop`, no
    /// call waits for rows.
    pub(crate) async fn run(&self, stop: &CancellationToken) {
        let batches = self.serve(&self.batch_requests, stop);
        let expiry = self.serve(&self.expiry_requests, stop);
        join3(
            batches.boxed(),
            expiry.boxed(),
            self.renew_connection().boxed(),
        )
        .await;
    }

    /// Logs in again periodically, and so follows the URL to another server. That does not depend on
    /// calls, which a throttled pusher makes rarely.
    async fn renew_connection(&self) {
        loop {
            sleep(RENEWAL_INTERVAL).await;
            let login = self.session.lock().await.connection.start_renewal();
            if let Some(login) = login {
                let renewal = login.await;
                let mut session = self.session.lock().await;
                session.connection.finish_renewal(renewal).await;
            }
        }
    }

    /// Returns the state of `streams`, in the given order. Each element of `streams` is a name and
    /// the last known value of that stream's cursor. With `with_backlog`, the result continues with
    /// the other streams that have unsent or lost rows.
    pub(crate) async fn poll(
        &self,
        streams: &[(&str, Option<String>)],
        with_backlog: bool,
    ) -> Result<Poll, Problem> {
        let names = array(streams.iter().map(|(name, _)| Some(*name)));
        let cursors = array(streams.iter().map(|(_, cursor)| cursor.as_deref()));
        let arguments = format!("{names}, {cursors}, {with_backlog}");
        let reply = self.call("poll", &arguments).await?;
        let kind = if with_backlog { "backlog" } else { "poll" };
        self.charge(kind, reply.cost, Work::default());
        let first = reply.first()?;
        let is_new = flag(first, "is_new_copy")?;
        let streams = reply.rows.iter().map(|it| parse_poll(it, &reply.schema));
        Ok(Poll {
            database_id: optional(first, "database_id")?,
            copy: optional(first, "copy_id")?.map(|id| CopyState { id, is_new }),
            schema: reply.schema.clone(),
            streams: streams.collect::<Result<_, _>>()?,
        })
    }

    /// Returns how far a stream with this cursor is sent. `goal` is the name of a batch.
    pub(crate) async fn progress(
        &self,
        stream: &str,
        cursor: &str,
        goal: Option<&str>,
    ) -> Result<Progress, Problem> {
        let arguments = [literal(stream), literal(cursor), nullable(goal)].join(", ");
        let reply = self.call("progress", &arguments).await?;
        self.charge("progress", reply.cost, Work::default());
        let row = reply.first()?;
        let first_id = optional(row, "first_waiting_id")?;
        let waiting_ids = first_id.zip(optional(row, "last_waiting_id")?);
        Ok(Progress {
            database_id: optional(row, "database_id")?,
            waiting_ids: waiting_ids.map(|(first, last)| first..=last),
            last_batch: optional(row, "last_batch")?.zip(optional(row, "last_number")?),
            cursor_number: optional(row, "cursor_number")?,
            goal_number: optional(row, "goal_number")?,
            capture: optional(row, "capture_state")?,
        })
    }

    /// Returns each other schema that has an outbox, with the streams that have unsent or lost
    /// rows. The streams are `None` if the pusher may not run that outbox's functions, or if the
    /// poll fails.
    pub(crate) async fn poll_other_outboxes(&self) -> Vec<(String, Option<Vec<PolledStream>>)> {
        let mut session = self.session.lock().await;
        let mut found = Vec::new();
        for (place, other) in session.others.clone().into_iter().enumerate() {
            let schema = other.schema();
            let mut streams = None;
            if other.is_own() && place < schema::OTHERS_MAX {
                // The join yields a row with the meter even if no stream has anything to report.
                let source = format!(
                    "(SELECT) AS one LEFT JOIN {schema}.pyramid_outbox_poll(\
                     '{{}}'::pg_catalog.text[], '{{}}'::pg_catalog.text[], true) ON true"
                );
                let rows = session.query(&metered(schema, &source)).await;
                let reply = rows
                    .ok()
                    .and_then(|it| Reply::new(it, schema.to_owned()).ok());
                streams = reply.and_then(|reply| {
                    self.charge("other_outbox", reply.cost, Work::default());
                    let has_stream =
                        |it: &&SimpleQueryRow| matches!(it.try_get("stream"), Ok(Some(_)));
                    let rows = reply.rows.iter().filter(has_stream);
                    rows.map(|it| parse_poll(it, schema).ok()).collect()
                });
            }
            found.push((schema.to_owned(), streams));
        }
        found
    }

    /// Makes `new` the pusher that polls the streams often. If `old` is set, only the streams that
    /// `old` has claimed are changed.
    pub(crate) async fn claim(
        &self,
        streams: &[&str],
        new: Option<&str>,
        old: Option<&str>,
    ) -> Result<(), Problem> {
        let names = array(streams.iter().copied().map(Some));
        let arguments = format!("{names}, {}, {}", nullable(new), nullable(old));
        let reply = self.call("claim", &arguments).await?;
        self.charge("claim", reply.cost, Work::default());
        Ok(())
    }

    /// Finds queued rows below the bounds of the scans, and lowers the bounds so that these rows
    /// are sent. Returns the streams that had such rows, with the number of rows. The call is not
    /// charged to the budget, so the caller must limit how often it scans.
    pub(crate) async fn scan(&self, streams: &[&str]) -> Result<Vec<(String, u64)>, Problem> {
        let names = array(streams.iter().copied().map(Some));
        let mut found = Vec::new();
        for row in self.call("scan", &names).await?.rows {
            found.push((required(&row, "stream_name")?, required(&row, "row_count")?));
        }
        found.retain(|(_, count)| *count > 0);
        Ok(found)
    }

    /// Returns what follows `cursor`, and forms a batch if rows are waiting. With `wait`, the call
    /// first waits for a row, and returns `None` if none has come in about that time.
    ///
    /// This is the only source of batches to send. The call always writes, also if the batch exists
    /// already. So once it has succeeded, the batch and its rows are as durable as its own commit.
    pub(crate) async fn find_successor(
        &self,
        chain: Chain<'_>,
        cursor: String,
        newest_erasure: Option<String>,
        wait: Option<Duration>,
    ) -> Result<Option<Found>, Problem> {
        let request = NextBatch {
            database_id: chain.database_id.to_owned(),
            target: chain.target.to_owned(),
            epoch: chain.epoch.to_string(),
            cursor,
            newest_erasure: newest_erasure.unwrap_or_default(),
        };
        let found = self.batch_requests.ask(chain.stream, request, wait).await?;
        if let Some(Successor::Batch(_)) = found.as_ref().map(|it| &it.successor) {
            *self.last_batch_at.lock() = Some(Instant::now());
        }
        Ok(found)
    }

    /// Returns the rows of a batch, or no rows if the batch has been replaced or has grown.
    pub(crate) async fn rows(
        &self,
        stream: &str,
        batch: &PendingBatch,
    ) -> Result<Vec<Row>, Problem> {
        let mut session = self.session.lock().await;
        let schema = session.schema().await?;
        let sql = metered(
            &schema,
            &format!("{schema}.pyramid_outbox_records($1, $2, $3)"),
        );
        let bytes_max = i64::try_from(batch.bytes).unwrap_or(i64::MAX);
        let result = session
            .connection
            .query_typed(
                &sql,
                &[
                    (&stream, Type::TEXT),
                    (&batch.name, Type::TEXT),
                    (&bytes_max, Type::INT8),
                ],
            )
            .await;
        let rows = result.map_err(|error| session.handle_error(&error))?;
        let meter = rows.first().and_then(|it| it.try_get("meter").ok());
        self.charge("records", read_meter(meter, &schema)?, batch_work(batch));
        let rows: Result<_, _> = rows.iter().map(parse_row).collect();
        rows.map_err(|_| unexpected("of a record"))
    }

    /// Stores each batch whose base the database knows. The caller must have read `cursor` after
    /// this server reported an unknown cursor, which proves that the server was running at the
    /// read.
    pub(crate) async fn store(
        &self,
        chain: Chain<'_>,
        cursor: &str,
        batches: &[SentBatch],
    ) -> Result<StoreOutcome, Problem> {
        let arguments = store_arguments(chain, cursor, batches);
        let reply = self.call("store_batches", &arguments).await?;
        let work = Work {
            batches: batches.len(),
            rows: batches.iter().map(|it| it.marks.len()).sum(),
            bytes: 0,
        };
        self.charge("store_batches", reply.cost, work);
        Ok(StoreOutcome {
            known_count: required(reply.first()?, "known_count")?,
            lost_count: required(reply.first()?, "lost_count")?,
        })
    }

    /// Removes a batch and all later batches, whose rows then wait again.
    pub(crate) async fn discard(&self, stream: &str, batch: &str) -> Result<(), Problem> {
        let arguments = format!("{}, {}", literal(stream), literal(batch));
        let reply = self.call("discard", &arguments).await?;
        self.charge("discard", reply.cost, Work::default());
        Ok(())
    }

    /// Takes a step of a captured table's backfill, if the stream has all batches.
    pub(crate) async fn backfill(&self, chain: Chain<'_>, cursor: &str) -> Result<Step, Problem> {
        let arguments = format!(
            "{}, {}",
            chain.arguments(),
            capture::step_arguments(cursor, None)
        );
        let reply = self.call("backfill", &arguments).await?;
        let step = capture::parse_step(reply.first()?)?;
        let work = Work {
            batches: step.last_number.is_some().into(),
            rows: step.row_count,
            bytes: step.bytes,
        };
        self.charge("backfill", reply.cost, work);
        Ok(step)
    }

    /// Allows a new copy to send.
    pub(crate) async fn adopt(&self, stream: &str, copy_id: u32) -> Result<(), Problem> {
        let reply = self
            .call("adopt", &format!("{}, {copy_id}", literal(stream)))
            .await?;
        self.charge("adopt", reply.cost, Work::default());
        Ok(())
    }

    /// Takes rows out of a batch that the stream lacks.
    pub(crate) async fn withhold(
        &self,
        stream: &str,
        batch: &PendingBatch,
        rows: &[Row],
        withholding: &Withholding,
    ) -> Result<(), Problem> {
        let mark = |index: usize| rows.get(index).map(|it| it.mark.as_str());
        let arguments = format!(
            "{}, {}, {}, {}::pg_catalog.uuid, {}",
            literal(stream),
            literal(&batch.name),
            marks(withholding.repeats.iter().copied().filter_map(mark)),
            nullable(withholding.first_left.and_then(mark)),
            withholding.is_unsure
        );
        let reply = self.call("withhold", &arguments).await?;
        self.charge("withhold", reply.cost, batch_work(batch));
        Ok(())
    }

    /// Records that a batch is archived, and deletes some expired rows. Returns whether more are
    /// due.
    pub(crate) async fn expire(&self, stream: &str, archived: String) -> Result<bool, Problem> {
        let has_more = self.expiry_requests.ask(stream, Expire { archived }, None);
        has_more.await?.ok_or_else(|| unexpected("place"))
    }

    /// Disconnects if another session is waiting to drop or copy this database. `DROP DATABASE`
    /// waits five seconds for other connections to close, and then fails.
    pub(crate) async fn close_if_dropped(&self) -> Result<(), Problem> {
        let mut session = self.session.lock().await;
        session.ensure_open().await?;
        let result = session.query(FIND_DROP).await;
        if !result
            .map_err(|error| session.handle_error(&error))?
            .is_empty()
        {
            session.connection.close().await;
        }
        Ok(())
    }

    /// Answers the requests of a queue forever, with one call for all that are pending.
    async fn serve<R: Request>(&self, queue: &Queue<R>, stop: &CancellationToken) {
        let may_wait = || !stop.is_cancelled() && self.budget_delay().is_zero();
        loop {
            queue.wait_for_requests().await;
            let mut session = self.session.lock().await;
            let mut group = queue.take(may_wait(), self.quiet_time());
            if (self.last_flush_at.lock()).is_some_and(|it| it.elapsed() < FLUSHING_TIME) {
                group.wait = group.wait.min(FLUSHING_WAIT_MAX);
            }
            if let Some(expected_at) = *self.eraser_expected_at.lock() {
                group.wait = limit_for_eraser(group.wait, expected_at, Instant::now());
            }
            match self.call_group(&mut session, &group).await {
                // The server has refused the call. One stream may be the cause, and must not stop the others.
                Err(_) if group.requests.len() > 1 && session.connection.is_open() => {
                    for single in group.split() {
                        let answers = self.call_group(&mut session, &single).await;
                        queue.finish(single, answers, false);
                    }
                }
                answers => queue.finish(group, answers, may_wait()),
            }
        }
    }

    async fn call_group<R: Request>(
        &self,
        session: &mut Session,
        group: &Group<R>,
    ) -> Result<Answers<R>, Problem> {
        let arguments = R::arguments(group);
        let reply = self
            .call_in(session, R::FUNCTION, &arguments, group.wait)
            .await?;
        let (last, rows) = reply.rows.split_last().ok_or_else(|| unexpected("place"))?;
        let mut answers = Answers::<R> {
            by_index: BTreeMap::new(),
            is_cut_short: flag(last, "has_more")?,
        };
        let mut work = Work::default();
        for row in rows {
            let index = required::<usize>(row, "place")?.wrapping_sub(1);
            let asked = group
                .requests
                .get(index)
                .ok_or_else(|| unexpected("place"))?;
            let answer = asked.request.parse(&asked.stream, row, &reply.schema);
            work = work
                + answer
                    .as_ref()
                    .map_or_else(|_| Work::default(), |(_, it)| *it);
            answers.by_index.insert(index, answer.map(|(it, _)| it));
        }
        self.charge(R::FUNCTION, reply.cost, work);
        Ok(answers)
    }

    /// Calls `pyramid_outbox_FUNCTION`.
    async fn call(&self, function: &'static str, arguments: &str) -> Result<Reply, Problem> {
        let mut session = self.session.lock().await;
        self.call_in(&mut session, function, arguments, Duration::ZERO)
            .await
    }

    /// Makes a call that sleeps for up to `wait`.
    async fn call_in(
        &self,
        session: &mut Session,
        function: &'static str,
        arguments: &str,
        wait: Duration,
    ) -> Result<Reply, Problem> {
        let schema = session.schema().await?;
        let source = format!("{schema}.pyramid_outbox_{function}({arguments})");
        let started_at = Instant::now();
        match session.query(&metered(&schema, &source)).await {
            Ok(rows) => Reply::new(rows, schema),
            Err(error) => {
                // A failed statement has still loaded the server, for example until a timeout.
                if error.as_db_error().is_some() && !is_lock_timeout(&error) {
                    let cost = Cost::new(started_at.elapsed().saturating_sub(wait), None);
                    self.charge(function, cost, Work::default());
                }
                Err(session.handle_error(&error))
            }
        }
    }

    fn charge(&self, kind: &'static str, cost: Cost, work: Work) {
        self.budget.lock().charge(kind, cost, work, Instant::now());
    }
}

fn store_arguments(chain: Chain<'_>, cursor: &str, batches: &[SentBatch]) -> String {
    // The decoder has checked that no part needs an escape.
    let object = |it: &SentBatch| {
        let marks = it.marks.join(",");
        format!(
            r#"{{"name":"{}","base":"{}","marks":"{{{marks}}}","first_offset":{}}}"#,
            it.name, it.base, it.first_offset
        )
    };
    let objects: Vec<_> = batches.iter().map(object).collect();
    let json = literal(&format!("[{}]", objects.join(",")));
    let chain = chain.arguments();
    let cursor = literal(cursor);
    format!("{chain}, {cursor}, {json}::pg_catalog.jsonb")
}

/// Returns the query for the rows of `source`, each with the column that [`read_meter`] reads.
fn metered(schema: &str, source: &str) -> String {
    format!("SELECT *, (SELECT {schema}.pyramid_outbox_meter()) AS meter FROM {source}")
}

impl Chain<'_> {
    /// Returns the arguments for the stream, the identity and the target.
    fn arguments(self) -> String {
        format!(
            "{}, {}::pg_catalog.uuid, {}, {}::pg_catalog.numeric",
            literal(self.stream),
            literal(self.database_id),
            literal(self.target),
            self.epoch
        )
    }
}
