//! [`Database`]: the calls of the outbox's SQL functions, over one connection for all streams.
//!
//! Each call is one round trip and one transaction, and leaves no state in a pooler's session. A
//! call that takes a lock is also a single message. A pusher whose node goes silent therefore
//! cannot leave the server waiting for the rest of a call while the lock is held.
//!
//! Each argument has the exact type of its parameter, so another role cannot create an overload
//! that matches a call better.

mod schema;
mod statement;

use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::pb::v1::{Header, Record};
use pyramid_runtime::text::error_chain;
use pyramid_sql::REVISION;
use pyramid_telemetry::terminal::shell_quote;
use tokio::time::{Instant, sleep};
use tokio_postgres::SimpleQueryRow;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;

use crate::batch::{PendingBatch, Row, SentBatch};
use crate::budget::{TimeBudget, Work};
use crate::connection::{self, Connection, LoginId, RENEWAL_INTERVAL};
use crate::duty::{Role, TableState};
use crate::problem::{NOT_INSTALLED, Problem};
use crate::round::Successor;
use crate::status::Backlog;

/// The time after which the schema is looked up again, because a migration may have added an outbox.
const SCHEMA_TTL: Duration = Duration::from_secs(20);

/// The statement at the start of each message.
const PREAMBLE: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED;";

/// A column with the seconds since the server has received the message. Unlike a time from the
/// pusher's clock, it leaves out the network and the wait for the commit, which do not load the
/// database.
const ELAPSED: &str = "(SELECT pg_catalog.date_part('epoch'::pg_catalog.text, \
    pg_catalog.clock_timestamp() OPERATOR(pg_catalog.-) pg_catalog.statement_timestamp())) AS elapsed";

/// Returns a row while a session waits to drop this database, or to use it as a template.
const FIND_DROP: &str = "\
    SET LOCAL search_path = pg_catalog, pg_temp; \
    SELECT FROM pg_locks JOIN pg_database d ON classid = d.tableoid AND objid = d.oid \
    WHERE datname = current_database() AND mode IN ('AccessExclusiveLock', 'ShareLock')";

const INSTALL: &str =
    "apply the output of `pyramid sql postgresql`, unless a dump is still being loaded";

const DESTINATION_CHANGED: &str = "DESTINATION_CHANGED";
const SECOND_DATABASE: &str = "SECOND_DATABASE";
/// The SQLSTATE of `pyramid_outbox_refuse_identity`.
const IDENTITY_MISSING_CODE: &str = "PY001";

pub(crate) struct Database {
    session: tokio::sync::Mutex<Session>,
    budget: parking_lot::Mutex<TimeBudget>,
}

struct Session {
    connection: Connection,
    /// The quoted name of the schema that the last successful lookup has chosen.
    schema: String,
    /// The login and the time of that lookup, unless a call has failed since.
    lookup: Option<(LoginId, Instant)>,
    /// The outboxes in other schemas, which the same lookup has found.
    others: Vec<schema::Candidate>,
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
    pub(crate) streams: Vec<PolledStream>,
}

/// One row of a poll's result.
#[derive(Debug)]
pub(crate) struct PolledStream {
    pub(crate) stream: String,
    /// The pusher that the database names for the stream.
    pub(crate) sender: Option<String>,
    pub(crate) table: TableState,
    pub(crate) backlog: Option<Backlog>,
    pub(crate) warning: Option<Problem>,
}

/// The result of storing batches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreOutcome {
    /// How many of the batches the chain has now.
    pub(crate) known_count: usize,
    /// How many records of these batches have no row in the database.
    pub(crate) lost_count: u64,
}

/// The rows that a call has returned.
struct Reply {
    rows: Vec<SimpleQueryRow>,
    schema: String,
    /// The time that the call has taken in the database.
    time: Duration,
}

impl Reply {
    fn first(&self) -> Result<&SimpleQueryRow, Problem> {
        self.rows.first().ok_or_else(|| unexpected("elapsed"))
    }
}

impl Database {
    pub(crate) fn new(connection: Connection) -> Self {
        let session = Session {
            connection,
            schema: String::new(),
            lookup: None,
            others: Vec::new(),
        };
        Self {
            session: session.into(),
            budget: TimeBudget::new(Instant::now()).into(),
        }
    }

    pub(crate) fn set_role(&self, role: Role) {
        self.budget.lock().set_role(role, Instant::now());
    }

    /// Returns how long the next poll or round must wait.
    pub(crate) fn budget_delay(&self) -> Duration {
        self.budget.lock().delay(Instant::now())
    }

    /// Logs in again periodically, and so follows the URL to another server. That does not depend on
    /// calls, which a throttled pusher makes rarely. Never returns.
    pub(crate) async fn renew_connection(&self) {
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
        self.charge(kind, reply.time, Work::default());
        let first = reply.first()?;
        let streams = reply.rows.iter().map(|it| parse_poll(it, &reply.schema));
        Ok(Poll {
            database_id: optional(first, "database_id")?,
            streams: streams.collect::<Result<_, _>>()?,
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
                // The join yields a row with the time even if no stream has anything to report.
                let statement = format!(
                    "SELECT *, {ELAPSED} FROM (SELECT) AS one LEFT JOIN {schema}.pyramid_outbox_poll(\
                     '{{}}'::pg_catalog.text[], '{{}}'::pg_catalog.text[], true) ON true"
                );
                let rows = session.query(&statement).await.unwrap_or_default();
                let seconds = rows.last().and_then(|it| required(it, "elapsed").ok());
                self.charge("other_outbox", duration(seconds), Work::default());
                let has_stream = |it: &&SimpleQueryRow| matches!(it.try_get("stream"), Ok(Some(_)));
                let parsed = rows
                    .iter()
                    .filter(has_stream)
                    .map(|it| parse_poll(it, schema));
                streams = seconds.and(parsed.collect::<Result<_, _>>().ok());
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
        self.charge("claim", reply.time, Work::default());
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

    /// Returns what follows `cursor`, and forms a batch if rows are waiting.
    ///
    /// This is the only source of batches to send. The call always writes, also if the batch exists
    /// already. So once it has succeeded, the batch and its rows are as durable as its own commit.
    pub(crate) async fn find_successor(
        &self,
        chain: Chain<'_>,
        cursor: &str,
    ) -> Result<Successor, Problem> {
        let arguments = format!("{}, {}", chain.arguments(), literal(cursor));
        let reply = self.call("next_batch", &arguments).await?;
        let successor = parse_successor(reply.first()?, &reply.schema, chain);
        let work = match &successor {
            Ok(Successor::Batch(batch)) => batch_work(batch),
            Ok(_) | Err(_) => Work::default(),
        };
        self.charge("next_batch", reply.time, work);
        successor
    }

    /// Returns the rows of a batch, or no rows if the batch has been replaced or has grown.
    pub(crate) async fn rows(
        &self,
        stream: &str,
        batch: &PendingBatch,
    ) -> Result<Vec<Row>, Problem> {
        let mut session = self.session.lock().await;
        let schema = session.schema().await?;
        let sql = format!("SELECT *, {ELAPSED} FROM {schema}.pyramid_outbox_records($1, $2, $3)");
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
        let seconds = rows.first().and_then(|it| it.try_get("elapsed").ok());
        self.charge("records", duration(seconds), batch_work(batch));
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
        let arguments = format!("{chain}, {cursor}, {json}::pg_catalog.jsonb");
        let reply = self.call("store_batches", &arguments).await?;
        let work = Work {
            batches: batches.len(),
            rows: batches.iter().map(|it| it.marks.len()).sum(),
            bytes: 0,
        };
        self.charge("store_batches", reply.time, work);
        Ok(StoreOutcome {
            known_count: required(reply.first()?, "known_count")?,
            lost_count: required(reply.first()?, "lost_count")?,
        })
    }

    /// Removes a batch and all later batches, whose rows then wait again.
    pub(crate) async fn discard(&self, stream: &str, batch: &str) -> Result<(), Problem> {
        let arguments = format!("{}, {}", literal(stream), literal(batch));
        let reply = self.call("discard", &arguments).await?;
        self.charge("discard", reply.time, Work::default());
        Ok(())
    }

    /// Records that a batch is archived, and deletes some expired rows. Returns whether more are
    /// due.
    pub(crate) async fn expire(&self, stream: &str, archived: &str) -> Result<bool, Problem> {
        let arguments = format!("{}, {}", literal(stream), literal(archived));
        let reply = self.call("expire", &arguments).await?;
        let work = Work {
            rows: required(reply.first()?, "row_count")?,
            ..Work::default()
        };
        self.charge("expire", reply.time, work);
        flag(reply.first()?, "has_more")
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

    /// Calls `pyramid_outbox_FUNCTION`. Each result is checked for its revision, because a pooler can
    /// pass each call to another server.
    async fn call(&self, function: &'static str, arguments: &str) -> Result<Reply, Problem> {
        let mut session = self.session.lock().await;
        let schema = session.schema().await?;
        let statement = format!(
            "SELECT *, (SELECT {schema}.pyramid_revision()) AS revision, {ELAPSED} \
             FROM {schema}.pyramid_outbox_{function}({arguments})"
        );
        let started_at = Instant::now();
        match session.query(&statement).await {
            Ok(rows) => {
                let revision = rows.first().map(|it| required::<u32>(it, "revision"));
                if let Some(revision) = revision.transpose()?.filter(|it| *it < REVISION) {
                    return Err(outdated(&schema, revision));
                }
                let seconds = rows.first().map(|it| required(it, "elapsed"));
                let time = duration(seconds.transpose()?);
                Ok(Reply { rows, schema, time })
            }
            Err(error) => {
                // A failed statement has still loaded the server, for example until a timeout.
                if error.as_db_error().is_some() && !is_lock_timeout(&error) {
                    self.charge(function, started_at.elapsed(), Work::default());
                }
                Err(session.handle_error(&error))
            }
        }
    }

    fn charge(&self, kind: &'static str, time: Duration, work: Work) {
        self.budget.lock().charge(kind, time, work, Instant::now());
    }
}

impl Session {
    async fn query(&mut self, statement: &str) -> Result<Vec<SimpleQueryRow>, connection::Error> {
        let sql = format!("{PREAMBLE} {statement}");
        let mut result = self.connection.simple_query(&sql).await;
        // The functions have a short lock timeout, so that they lose a deadlock with a TRUNCATE.
        // Retry such a timeout twice.
        for _ in 0..2 {
            if result.as_ref().is_err_and(is_lock_timeout) {
                result = self.connection.simple_query(&sql).await;
            }
        }
        result
    }

    async fn ensure_open(&mut self) -> Result<LoginId, Problem> {
        let login = self.connection.ensure_open().await;
        login.map_err(|error| self.handle_error(&error))
    }

    /// Connects if necessary, and returns the outbox's schema for the next call.
    async fn schema(&mut self) -> Result<String, Problem> {
        let login = self.ensure_open().await?;
        let is_current = |(id, at): (_, Instant)| id == login && at.elapsed() < SCHEMA_TTL;
        if self.lookup.is_some_and(is_current) {
            return Ok(self.schema.clone());
        }
        let named = self.connection.named_schemas().to_vec();
        let result = self.query(&schema::find_query(&named)).await;
        let rows = result.map_err(|error| self.handle_error(&error))?;
        let candidates: Result<Vec<_>, _> = rows.iter().map(schema::Candidate::parse).collect();
        self.others = candidates?;
        let schema = match named.as_slice() {
            [] => schema::choose(&self.others)?,
            named => schema::choose_named(&self.others, named)?,
        };
        self.others.retain(|it| it.schema() != schema);
        if schema != self.schema {
            tracing::info!(%schema, "using the outbox of this schema");
            self.schema.clone_from(&schema);
        }
        self.lookup = Some((login, Instant::now()));
        Ok(schema)
    }

    /// Converts an error to a [`Problem`]. Also forgets the schema, because the next call may reach
    /// another server.
    fn handle_error(&mut self, error: &connection::Error) -> Problem {
        self.lookup = None;
        let missing = [
            SqlState::UNDEFINED_FUNCTION,
            SqlState::UNDEFINED_TABLE,
            SqlState::UNDEFINED_COLUMN,
            SqlState::UNDEFINED_OBJECT,
            SqlState::INVALID_SCHEMA_NAME,
        ];
        let problem = match error.as_db_error() {
            Some(error) if error.code().code() == IDENTITY_MISSING_CODE => {
                Problem::new("IDENTITY_MISSING", error.message())
            }
            Some(error) if *error.code() == SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE => {
                not_installed(&format!("{}; {INSTALL}", error.message()))
            }
            Some(error) if missing.contains(error.code()) => {
                let cause = error.message();
                not_installed(&format!("the outbox is incomplete: {cause}; {INSTALL}"))
            }
            Some(_) | None => Problem::new("DATABASE", error_chain(error)),
        };
        // Only a RAISE advises statements. Other errors can quote a row.
        match error.as_db_error() {
            Some(error) if error.routine() == Some("exec_stmt_raise") => {
                let start = problem.message.find(error.message()).unwrap_or_default();
                let found = statement::find(error.message()).into_iter();
                let found = found.map(|(at, text)| (start + at.start..start + at.end, text));
                problem.extract_commands(found.collect())
            }
            Some(_) | None => problem,
        }
    }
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

fn is_lock_timeout(error: &connection::Error) -> bool {
    let error = error.as_db_error();
    error.is_some_and(|it| *it.code() == SqlState::LOCK_NOT_AVAILABLE)
}

fn duration(seconds: Option<f64>) -> Duration {
    // The server's clock can go back.
    Duration::try_from_secs_f64(seconds.unwrap_or_default()).unwrap_or_default()
}

fn batch_work(batch: &PendingBatch) -> Work {
    Work {
        batches: 1,
        rows: batch.row_count,
        bytes: batch.bytes,
    }
}

/// Returns the statement that lets this database send a stream's rows to `target`.
fn allow_call(schema: &str, stream: &str, target: &str) -> String {
    let [stream, target] = [stream, target].map(statement::literal);
    format!("SELECT {schema}.pyramid_outbox_allow({stream}, {target});")
}

/// Returns the problem of an outbox whose SQL has the older revision `installed`.
fn outdated(schema: &str, installed: u32) -> Problem {
    let select_schema = format!("SET LOCAL search_path = {schema}");
    not_installed(&format!(
        "the database has revision {installed} of Pyramid's SQL, but this pusher needs revision \
         {REVISION}; with the CLI of version {}, run command 1, or see \
         docs/guides/upgrade.md#upgrade-the-sql",
        env!("CARGO_PKG_VERSION")
    ))
    .with_commands([format!(
        "pyramid sql postgresql | psql --set ON_ERROR_STOP=1 --single-transaction --command {} \
         --file - \"$DATABASE_URL\"",
        shell_quote(&select_schema)
    )])
}

fn parse_successor(
    row: &SimpleQueryRow,
    schema: &str,
    chain: Chain<'_>,
) -> Result<Successor, Problem> {
    let detach_or_allow = || {
        let detach = format!("SELECT {schema}.pyramid_outbox_detach();");
        [detach, allow_call(schema, chain.stream, chain.target)]
    };
    let text = |column| required::<String>(row, column);
    match text("outcome")?.as_str() {
        "batch" => Ok(Successor::Batch(PendingBatch {
            name: text("batch_name")?,
            base: text("base_name")?,
            row_count: required(row, "row_count")?,
            bytes: required(row, "bytes")?,
            first_mark: text("first_mark")?,
            has_more: flag(row, "has_more")?,
        })),
        "nothing" => Ok(Successor::Nothing),
        "changed" => Ok(Successor::Changed {
            name: text("batch_name")?,
            base: text("base_name")?,
        }),
        "unknown_cursor" => Ok(Successor::UnknownCursor {
            oldest: required(row, "oldest_number")?,
            last: required(row, "last_number")?,
        }),
        "vanished" => Ok(Successor::CursorVanished {
            first: text("base_name")?,
        }),
        "other_identity" => Ok(Successor::OtherIdentity),
        "other_target" => Err(Problem::new(
            DESTINATION_CHANGED,
            "this outbox has sent to another stream, or to another Writer; if this database is a \
             copy, run command 1 as the tables' owner, which deletes its unsent rows; if it is the \
             original, and should send to this stream, run command 2",
        )
        .with_commands(detach_or_allow())),
        "other_stream" => Err(Problem::new(
            DESTINATION_CHANGED,
            format!(
                "the cursor belongs to the stream \"{}\"; if this stream replaces it, rename it in \
                 pyramid_outbox_batches and then in pyramid_outbox, and otherwise remove the cursor",
                text("other_stream")?
            ),
        )),
        "older_server" => Err(Problem::new(
            SECOND_DATABASE,
            "an older database with the same identity is also sending, so this database has \
             stopped; if it is a copy, run command 1 as the tables' owner, which deletes its unsent \
             rows; if it is the original or the new primary, stop the other database, and run \
             command 2",
        )
        .with_commands(detach_or_allow())),
        _ => Err(unexpected("outcome")),
    }
}

fn not_installed(message: &str) -> Problem {
    Problem::new(NOT_INSTALLED, message)
}

fn unexpected(column: &str) -> Problem {
    not_installed(&format!(
        "the outbox has returned an unexpected column {column}; {INSTALL}"
    ))
}

/// Quotes text as an escape string, which has the same meaning whatever the value of
/// `standard_conforming_strings` is.
fn literal(text: &str) -> String {
    let escaped = text.replace('\\', "\\\\").replace('\'', "''");
    format!("E'{escaped}'::pg_catalog.text")
}

fn nullable(text: Option<&str>) -> String {
    text.map_or_else(|| "NULL::pg_catalog.text".to_owned(), literal)
}

fn array<'a>(items: impl Iterator<Item = Option<&'a str>>) -> String {
    let items: Vec<_> = items.map(nullable).collect();
    format!("ARRAY[{}]", items.join(", "))
}

fn optional<T: FromStr>(row: &SimpleQueryRow, column: &str) -> Result<Option<T>, Problem> {
    let text = row.try_get(column).map_err(|_| unexpected(column))?;
    text.map(str::parse)
        .transpose()
        .map_err(|_| unexpected(column))
}

fn required<T: FromStr>(row: &SimpleQueryRow, column: &str) -> Result<T, Problem> {
    optional(row, column)?.ok_or_else(|| unexpected(column))
}

fn flag(row: &SimpleQueryRow, column: &str) -> Result<bool, Problem> {
    Ok(optional::<char>(row, column)? == Some('t'))
}

fn parse_poll(row: &SimpleQueryRow, schema: &str) -> Result<PolledStream, Problem> {
    let stream: String = required(row, "stream")?;
    let backlog = match optional(row, "unsent_rows")? {
        Some(rows) => Some(Backlog {
            rows,
            oldest_age: Duration::from_millis(required(row, "oldest_age_ms")?),
            lost_transactions: required(row, "lost_rows")?,
        }),
        None => None,
    };
    let warning = match optional::<String>(row, "other_server")?.as_deref() {
        Some("newer") => {
            let allow = allow_call(schema, &stream, &required::<String>(row, "target")?);
            let message = "a newer database with the same identity has also sent records, which \
                 pyramid_outbox_lost lists; this database continues to send; detach the copy, or \
                 shut this database down if it is an old primary; to end this report, run command 1";
            Some(Problem::new(SECOND_DATABASE, message).with_commands([allow]))
        }
        Some(_) | None => None,
    };
    Ok(PolledStream {
        stream,
        sender: optional(row, "sender")?,
        table: TableState {
            role: Role::default(),
            claimed_at: optional(row, "claimed_at")?,
            last_batch: optional(row, "last_batch")?,
            is_at_start: flag(row, "is_at_start")?,
            has_waiting_rows: flag(row, "has_waiting")?,
            needs_bound: flag(row, "needs_bound")?,
            needs_expiry: flag(row, "needs_expiry")?,
        },
        backlog,
        warning,
    })
}

fn parse_row(row: &tokio_postgres::Row) -> Result<Row, tokio_postgres::Error> {
    let names: Option<Vec<String>> = row.try_get("header_names")?;
    let values: Option<Vec<String>> = row.try_get("header_values")?;
    let headers = names
        .into_iter()
        .flatten()
        .zip(values.into_iter().flatten())
        .map(|(name, value)| Header {
            name,
            value: value.into(),
        });
    Ok(Row {
        mark: row.try_get("mark")?,
        time_ms: row.try_get("time_ms")?,
        record: Record {
            key: Bytes::copy_from_slice(row.try_get("key")?),
            value: Bytes::copy_from_slice(row.try_get("value")?),
            headers: headers.collect(),
            erased: false,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_and_backslashes_cannot_end_a_literal() {
        assert_eq!(
            array([Some(r"a\'b"), None].into_iter()),
            r"ARRAY[E'a\\''b'::pg_catalog.text, NULL::pg_catalog.text]"
        );
    }
}
