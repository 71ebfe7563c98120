//! [`Session`]: the connection, and the schema in which it finds the outbox.

use std::time::Duration;

use pyramid_runtime::text::error_chain;
use pyramid_sql::REVISION;
use tokio::time::Instant;
use tokio_postgres::SimpleQueryRow;
use tokio_postgres::error::SqlState;

use super::errors::{INSTALL, not_installed, outdated, renamed};
use super::{schema, statement};
use crate::connection::{self, Connection, LoginId};
use crate::problem::Problem;

/// The time after which the schema is looked up again, because a migration may have added an outbox.
const SCHEMA_TTL: Duration = Duration::from_secs(20);

/// The statement at the start of each message.
pub(super) const PREAMBLE: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED;";

/// The SQLSTATE of `pyramid_outbox_refuse_identity`.
const IDENTITY_MISSING_CODE: &str = "PY001";

pub(super) struct Session {
    pub(super) connection: Connection,
    /// The quoted name of the schema that the last successful lookup has chosen.
    schema: String,
    /// The login and the time of that lookup, unless a call has failed since.
    lookup: Option<(LoginId, Instant)>,
    /// The outboxes in other schemas, which the same lookup has found.
    pub(super) others: Vec<schema::Candidate>,
}

impl Session {
    pub(super) fn new(connection: Connection) -> Self {
        Self {
            connection,
            schema: String::new(),
            lookup: None,
            others: Vec::new(),
        }
    }

    pub(super) async fn query(
        &mut self,
        statement: &str,
    ) -> Result<Vec<SimpleQueryRow>, connection::Error> {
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

    pub(super) async fn ensure_open(&mut self) -> Result<LoginId, Problem> {
        let login = self.connection.ensure_open().await;
        login.map_err(|error| self.handle_error(&error))
    }

    /// Connects if necessary, and returns the outbox's schema for the next call.
    pub(super) async fn schema(&mut self) -> Result<String, Problem> {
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
        let chosen = self.others.iter().find(|it| it.schema() == schema);
        if let Some(revision) = chosen
            .and_then(|it| it.revision)
            .filter(|it| *it < REVISION)
        {
            return Err(outdated(&schema, revision));
        }
        if chosen.is_some_and(|it| it.is_renamed) {
            return Err(renamed(&schema));
        }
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
    pub(super) fn handle_error(&mut self, error: &connection::Error) -> Problem {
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
            Some(_) | None => Problem::of_database(error.cause(), error_chain(error)),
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

pub(super) fn is_lock_timeout(error: &connection::Error) -> bool {
    let error = error.as_db_error();
    error.is_some_and(|it| *it.code() == SqlState::LOCK_NOT_AVAILABLE)
}
