//! [`Database`]: the calls of the functions in `outbox.sql`, over one connection for all streams.
//!
//! Each call is one round trip and one transaction, and leaves no state in a pooler's session. A call
//! that takes a lock is also a single message, so a node that goes silent cannot have sent half of it.

use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::pb::v1::{Header, Record};
use pyramid_runtime::text::error_chain;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_postgres::SimpleQueryRow;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;

use crate::batch::{PendingBatch, Row, SentBatch};
use crate::connection::{self, Connection};
use crate::round::Successor;
use crate::status::{Backlog, NOT_INSTALLED, Problem};

/// The time after which the schema is looked up again, because a migration may have added a closer one.
const SCHEMA_TTL: Duration = Duration::from_secs(60);

/// Finds the installations, the one on the `search_path` first. Outside of that path, the function
/// of a stranger is ignored, because it would run with this role's privileges.
const FIND_SCHEMAS: &str = "\
    SELECT quote_ident(nspname) AS schema, pg_function_is_visible(p.oid) AS is_visible \
    FROM pg_catalog.pg_proc p \
    JOIN pg_catalog.pg_namespace n ON n.oid = pronamespace \
    JOIN pg_catalog.pg_roles r ON r.oid = proowner \
    JOIN pg_catalog.pg_database ON datname = current_database() \
    WHERE proname = 'pyramid_outbox_poll' \
    AND (pg_function_is_visible(p.oid) OR pg_has_role(proowner, 'USAGE') OR rolsuper OR proowner = datdba) \
    ORDER BY 2 DESC, 1 LIMIT 10";

/// Starts each message. The timeout ends a transaction whose client no longer takes its result.
const PREAMBLE: &str =
    "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL tcp_user_timeout = '10s';";

const INSTALL: &str =
    "apply the output of `pyramid sql postgresql`, unless a dump is still being loaded";

pub(crate) struct Database {
    session: Mutex<Session>,
}

struct Session {
    connection: Connection,
    /// The quoted name of the outbox's schema, and the time at which it was found.
    schema: Option<(String, Instant)>,
}

/// One stream's chain, and where it is sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Chain<'a> {
    /// The name as it is spelled in the table.
    pub(crate) stream: &'a str,
    /// The name that the Writer uses.
    pub(crate) qualified_stream: &'a str,
    pub(crate) cursor_name: &'a str,
}

/// What a poll has found for one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TableState {
    pub(crate) cursor_name: String,
    pub(crate) last_batch: Option<String>,
    pub(crate) has_waiting_rows: bool,
    /// Whether a batch is not known to be archived, or has passed its retention.
    pub(crate) needs_expiry: bool,
}

/// The result of a poll.
#[derive(Debug)]
pub(crate) struct Poll {
    /// The revision of Pyramid's SQL that is installed.
    pub(crate) revision: u32,
    pub(crate) streams: Vec<PolledStream>,
}

/// One row of a poll's result.
#[derive(Debug)]
pub(crate) struct PolledStream {
    pub(crate) stream: String,
    pub(crate) table: TableState,
    pub(crate) backlog: Option<Backlog>,
}

impl Database {
    pub(crate) fn new(connection: Connection) -> Self {
        let schema = None;
        Self {
            session: Mutex::new(Session { connection, schema }),
        }
    }

    /// Returns the state of `streams`, in their order. Each has the last known value of its cursor.
    /// With `with_backlog`, other streams that have waiting rows follow.
    pub(crate) async fn poll(
        &self,
        streams: &[(&str, Option<String>)],
        with_backlog: bool,
    ) -> Result<Poll, Problem> {
        let names = array(streams.iter().map(|(name, _)| Some(*name)));
        let cursors = array(streams.iter().map(|(_, cursor)| cursor.as_deref()));
        let mut session = self.session.lock().await;
        let schema = session.schema().await?;
        let statement = format!(
            "SELECT {schema}.pyramid_revision() AS revision, * \
             FROM {schema}.pyramid_outbox_poll({names}, {cursors}, {with_backlog})"
        );
        let rows = session.query(&statement).await?;
        let first = rows.first().ok_or_else(|| unexpected("revision"))?;
        Ok(Poll {
            revision: required(first, "revision")?,
            streams: rows.iter().map(parse_poll).collect::<Result<_, _>>()?,
        })
    }

    /// Returns what follows `cursor`, and forms a batch if rows are waiting.
    pub(crate) async fn find_successor(
        &self,
        chain: Chain<'_>,
        cursor: &str,
    ) -> Result<Successor, Problem> {
        let call = format!(
            "pyramid_outbox_next_batch({}, {})",
            chain.arguments(),
            literal(cursor)
        );
        let rows = self.call(&call).await?;
        let row = rows.first().ok_or_else(|| unexpected("base_name"))?;
        if let Some(destination) = optional(row, "other_destination")? {
            return Ok(Successor::OtherDestination(destination));
        }
        if let Some(stream) = optional(row, "other_stream")? {
            return Ok(Successor::OtherStream(stream));
        }
        let Some(base) = optional(row, "base_name")? else {
            let oldest = required(row, "oldest_number")?;
            return Ok(Successor::UnknownCursor { oldest });
        };
        if flag(row, "was_sent")? {
            return Ok(Successor::CursorVanished { first: base });
        }
        let Some(name) = optional(row, "batch_name")? else {
            return Ok(Successor::Nothing);
        };
        if flag(row, "is_changed")? {
            return Ok(Successor::Changed { name, base });
        }
        Ok(Successor::Batch(PendingBatch {
            name,
            base,
            row_count: required(row, "row_count")?,
            // The application may have deleted all rows since they were selected.
            bytes: optional(row, "bytes")?.unwrap_or_default(),
            first_mark: optional(row, "first_mark")?.unwrap_or_default(),
        }))
    }

    /// Returns the rows of a batch, or none if it has been replaced or has grown.
    pub(crate) async fn rows(
        &self,
        stream: &str,
        batch: &PendingBatch,
    ) -> Result<Vec<Row>, Problem> {
        let mut session = self.session.lock().await;
        let schema = session.schema().await?;
        let sql = format!("SELECT * FROM {schema}.pyramid_outbox_records($1, $2, $3)");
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
        let rows = result.map_err(|error| session.fail(&error))?;
        let rows: Result<_, _> = rows.into_iter().map(|row| parse_row(&row)).collect();
        rows.map_err(|_| unexpected("of a record"))
    }

    /// Stores a batch of the stream if its base is known. Returns the marks that have no row.
    pub(crate) async fn store(
        &self,
        chain: Chain<'_>,
        batch: &SentBatch,
    ) -> Result<Vec<String>, Problem> {
        let call = format!(
            "pyramid_outbox_store_batch({}, {}, {}, {}::uuid[]) AS mark",
            chain.arguments(),
            literal(&batch.base),
            literal(&batch.name),
            array(batch.marks.iter().map(|it| Some(it.as_str())))
        );
        let rows = self.call(&call).await?;
        rows.iter().map(|row| required(row, "mark")).collect()
    }

    /// Removes a batch and all later ones, whose rows then wait again.
    pub(crate) async fn discard(&self, stream: &str, batch: &str) -> Result<(), Problem> {
        let call = format!(
            "pyramid_outbox_discard({}, {})",
            literal(stream),
            literal(batch)
        );
        self.call(&call).await.map(drop)
    }

    /// Notes that a batch is archived, and deletes some old rows. Returns whether more are due.
    pub(crate) async fn expire(&self, stream: &str, archived: &str) -> Result<bool, Problem> {
        let call = format!(
            "pyramid_outbox_expire({}, {}) AS has_more",
            literal(stream),
            literal(archived)
        );
        let rows = self.call(&call).await?;
        rows.first().map_or(Ok(false), |row| flag(row, "has_more"))
    }

    async fn call(&self, call: &str) -> Result<Vec<SimpleQueryRow>, Problem> {
        let mut session = self.session.lock().await;
        let schema = session.schema().await?;
        session
            .query(&format!("SELECT * FROM {schema}.{call}"))
            .await
    }
}

impl Session {
    async fn query(&mut self, statement: &str) -> Result<Vec<SimpleQueryRow>, Problem> {
        let sql = format!("{PREAMBLE} {statement}");
        let result = self.connection.simple_query(&sql).await;
        result.map_err(|error| self.fail(&error))
    }

    async fn schema(&mut self) -> Result<String, Problem> {
        if let Some((schema, found_at)) = &self.schema
            && found_at.elapsed() < SCHEMA_TTL
        {
            return Ok(schema.clone());
        }
        let mut candidates = Vec::new();
        for row in self.query(FIND_SCHEMAS).await? {
            candidates.push((required(&row, "schema")?, flag(&row, "is_visible")?));
        }
        let schema = choose_schema(&candidates)?;
        self.schema = Some((schema.clone(), Instant::now()));
        Ok(schema)
    }

    /// Classifies an error. The next call may reach another server, so it looks for the schema again.
    fn fail(&mut self, error: &connection::Error) -> Problem {
        self.schema = None;
        let missing = [
            SqlState::UNDEFINED_FUNCTION,
            SqlState::UNDEFINED_TABLE,
            SqlState::UNDEFINED_COLUMN,
            SqlState::INVALID_SCHEMA_NAME,
        ];
        match error.as_db_error() {
            Some(error) if *error.code() == SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE => {
                not_installed(&format!("{}; {INSTALL}", error.message()))
            }
            Some(error) if missing.contains(error.code()) => {
                let cause = error.message();
                not_installed(&format!("the outbox is incomplete: {cause}; {INSTALL}"))
            }
            Some(_) | None => Problem::new("DATABASE", error_chain(error)),
        }
    }
}

impl Chain<'_> {
    /// Returns the arguments for the stream and the destination.
    fn arguments(self) -> String {
        let destination = format!("{} {}", self.qualified_stream, self.cursor_name);
        format!("{}, {}", literal(self.stream), literal(&destination))
    }
}

/// Chooses among the schemas that have an outbox, of which only the first can be on the `search_path`.
fn choose_schema(candidates: &[(String, bool)]) -> Result<String, Problem> {
    match candidates {
        [] => Err(not_installed(&format!(
            "the outbox is not installed, or belongs to another role and is not on the \
             search_path; {INSTALL}"
        ))),
        [(schema, _)] | [(schema, true), ..] => Ok(schema.clone()),
        several => {
            let names: Vec<_> = several.iter().map(|(name, _)| name.as_str()).collect();
            Err(not_installed(&format!(
                "several schemas have an outbox: {}; choose one with ALTER ROLE ... SET search_path",
                names.join(", ")
            )))
        }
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

/// Quotes text in the form that means the same with any `standard_conforming_strings`.
fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

fn array<'a>(items: impl Iterator<Item = Option<&'a str>>) -> String {
    let items: Vec<_> = items
        .map(|it| it.map_or_else(|| "NULL".to_owned(), literal))
        .collect();
    format!("ARRAY[{}]::text[]", items.join(", "))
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

fn parse_poll(row: &SimpleQueryRow) -> Result<PolledStream, Problem> {
    let rows: Option<u64> = optional(row, "unsent_rows")?;
    let oldest_age = optional(row, "oldest_age_ms")?.map(Duration::from_millis);
    Ok(PolledStream {
        stream: required(row, "stream")?,
        table: TableState {
            cursor_name: required(row, "cursor_name")?,
            last_batch: optional(row, "last_batch")?,
            has_waiting_rows: flag(row, "has_waiting")?,
            needs_expiry: flag(row, "needs_expiry")?,
        },
        backlog: rows
            .zip(oldest_age)
            .map(|(rows, oldest_age)| Backlog { rows, oldest_age }),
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
            r"ARRAY[E'a\\''b', NULL]::text[]"
        );
    }

    #[test]
    fn schema_is_on_the_search_path_or_the_only_one() {
        let choose = |candidates: &[(&str, bool)]| {
            let owned = candidates.iter().map(|it| (it.0.to_owned(), it.1));
            choose_schema(&owned.collect::<Vec<_>>()).ok()
        };
        assert_eq!(choose(&[]), None);
        assert_eq!(choose(&[("a", false)]).as_deref(), Some("a"));
        assert_eq!(choose(&[("b", true), ("a", false)]).as_deref(), Some("b"));
        assert_eq!(choose(&[("a", false), ("b", false)]), None);
    }
}
