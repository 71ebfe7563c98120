//! [`ReviewSession`]: the calls of `pyramid outbox review` and `repair`. Unlike a pusher's calls, several
//! of them can share a transaction, so only [`ReviewSession::connect`] opens a connection.

use pyramid_protocol::outbox::cursor_name;
use serde::Deserialize;
use tokio_postgres::SimpleQueryRow;

use super::capture::{bytea, parse_step, step_arguments};
use super::erase::parse_key;
use super::errors::unexpected;
use super::quote::{array, literal, marks};
use super::reply::{flag, optional, required};
use super::session::{PREAMBLE, Session};
use super::{Chain, store_arguments};
use crate::backfill::{CaptureState, Step};
use crate::batch::{self, SentBatch};
use crate::cause::Cause;
use crate::connection::{Connection, Source};
use crate::problem::Problem;
use crate::withheld::{Hash, Note, WithheldRow};

/// Starts a transaction that ends by itself if this process goes silent.
const BEGIN: &str = "BEGIN; SET LOCAL idle_in_transaction_session_timeout = '60s'";

/// The state of one stream in the database. A name is empty if the stream has no chain.
#[derive(Clone, Debug, Default)]
pub(crate) struct Description {
    /// The name as it is spelled in the table.
    pub(crate) stream: String,
    pub(crate) database_id: String,
    pub(crate) target: Option<String>,
    pub(crate) has_had_cursor: bool,
    pub(crate) oldest_name: String,
    pub(crate) archived_name: String,
    pub(crate) last_name: String,
    /// The last of the given batch names that the chain has.
    pub(crate) known_name: Option<String>,
    pub(crate) last_withheld_id: Option<u64>,
}

impl Description {
    pub(crate) fn cursor_name(&self) -> String {
        cursor_name(&self.database_id)
    }
}

/// The state of a capture, for a repair.
#[derive(Clone, Debug)]
pub(crate) struct CaptureVersion {
    pub(crate) state: CaptureState,
    pub(crate) cause: String,
    pub(crate) estimated_rows: u64,
    /// Changes with each event that can make the stream differ from the table.
    pub(crate) version: String,
}

/// What `pyramid_outbox_settle` does with rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Settlement {
    Drop,
    Note(Note),
    Return,
    Release,
    /// Releases rows whose keys are erased.
    Revive,
}

pub(crate) struct ReviewSession {
    session: Session,
    schema: String,
}

impl ReviewSession {
    pub(crate) fn new(source: Source) -> Self {
        Self {
            session: Session::new(Connection::new(source)),
            schema: String::new(),
        }
    }

    pub(crate) async fn connect(&mut self) -> Result<(), Problem> {
        self.schema = self.session.schema().await?;
        Ok(())
    }

    pub(crate) async fn begin(&mut self) -> Result<(), Problem> {
        self.connect().await?;
        self.execute(BEGIN).await
    }

    pub(crate) async fn commit(&mut self) -> Result<(), Problem> {
        self.execute("COMMIT").await
    }

    /// Keeps the pusher from forming a batch, until the commit or [`Self::let_go`].
    pub(crate) async fn hold(&mut self, stream: &str) -> Result<(), Problem> {
        self.execute("SAVEPOINT hold").await?;
        self.query(&format!(
            "SELECT {}.pyramid_outbox_hold({})",
            self.schema,
            literal(stream)
        ))
        .await
        .map(drop)
    }

    pub(crate) async fn let_go(&mut self) -> Result<(), Problem> {
        self.execute("ROLLBACK TO hold; RELEASE hold").await
    }

    /// Describes the stream that is sent to `target` or has one of these names, if the outbox knows it.
    pub(crate) async fn describe(
        &mut self,
        names: &[&str],
        target: &str,
        batch_names: &[&str],
    ) -> Result<Option<Description>, Problem> {
        let [names, batch_names] =
            [names, batch_names].map(|it| array(it.iter().copied().map(Some)));
        let arguments = format!("{names}, {}, {batch_names}", literal(target));
        let row = self.call_once("describe", &arguments).await?;
        let name = |column| optional::<String>(&row, column).map(Option::unwrap_or_default);
        let Some(stream) = optional(&row, "stream_name")? else {
            return Ok(None);
        };
        Ok(Some(Description {
            stream,
            database_id: name("database_id")?,
            target: optional(&row, "target")?,
            has_had_cursor: flag(&row, "has_had_cursor")?,
            oldest_name: name("oldest_name")?,
            archived_name: name("archived_name")?,
            last_name: name("last_name")?,
            known_name: optional(&row, "known_name")?,
            last_withheld_id: optional(&row, "last_withheld_id")?,
        }))
    }

    /// Returns some of the withheld rows below an id, from the last one backwards.
    pub(crate) async fn list(
        &mut self,
        stream: &str,
        below_id: u64,
    ) -> Result<Vec<WithheldRow>, Problem> {
        let arguments = format!("{}, {below_id}::pg_catalog.int8", literal(stream));
        let rows = self.call("list_withheld", &arguments).await?;
        rows.iter().map(parse_withheld).collect()
    }

    /// Withholds all waiting rows to which the reason `unsure` or `doubtful` applies.
    pub(crate) async fn withhold_waiting(
        &mut self,
        stream: &str,
        reason: &str,
    ) -> Result<(), Problem> {
        let arguments = format!("{}, {}", literal(stream), literal(reason));
        loop {
            let row = self.call_once("withhold_waiting", &arguments).await?;
            if required::<usize>(&row, "pyramid_outbox_withhold_waiting")? < batch::ROWS_MAX {
                return Ok(());
            }
        }
    }

    pub(crate) async fn settle(
        &mut self,
        stream: &str,
        rows: &[u128],
        settlement: Settlement,
    ) -> Result<(), Problem> {
        let (action, note) = match settlement {
            Settlement::Drop => ("drop", None),
            Settlement::Note(note) => ("note", Some(note)),
            Settlement::Return => ("return", None),
            Settlement::Release => ("release", None),
            Settlement::Revive => ("revive", None),
        };
        let note = literal(&serde_json::json!(note).to_string());
        let row_count = rows.len();
        let rows = marks(rows.iter().copied().map(batch::format_mark));
        let stream = literal(stream);
        let action = literal(action);
        let arguments = format!("{stream}, {rows}, {action}, {note}::pg_catalog.jsonb");
        let row = self.call_once("settle", &arguments).await?;
        // An erasure has deleted a row that was to be sent, or has withheld it again.
        let is_release = matches!(settlement, Settlement::Release | Settlement::Revive);
        if is_release && required::<usize>(&row, "pyramid_outbox_settle")? < row_count {
            return Err(Problem::changed_during_review());
        }
        Ok(())
    }

    /// Returns those of the marks whose rows the outbox has.
    pub(crate) async fn find_marks(&mut self, wanted: &[u128]) -> Result<Vec<u128>, Problem> {
        let wanted = marks(wanted.iter().copied().map(batch::format_mark));
        let parse = |row| {
            let mark = batch::parse_mark(&required::<String>(row, "row_mark")?);
            mark.ok_or_else(|| unexpected("row_mark"))
        };
        let rows = self.call("find_marks", &wanted).await?;
        rows.iter().map(parse).collect()
    }

    /// Stores batches after their bases, and returns how many of their records have no row. The stream
    /// keeps `cursor` until the review replaces it, so the database must not take it for a second database's.
    pub(crate) async fn store(
        &mut self,
        chain: Chain<'_>,
        cursor: &str,
        batches: &[SentBatch],
    ) -> Result<u64, Problem> {
        let Some(last) = batches.last() else {
            return Ok(0);
        };
        let cursor = batch::number(cursor).map_or(last.name.as_str(), |_| cursor);
        let arguments = store_arguments(chain, cursor, batches);
        let row = self.call_once("store_batches", &arguments).await?;
        if required::<usize>(&row, "known_count")? < batches.len() {
            return Err(Problem::changed_during_review());
        }
        required(&row, "lost_count")
    }

    /// Describes the capture of a stream, if it has one.
    pub(crate) async fn capture_version(
        &mut self,
        stream: &str,
    ) -> Result<Option<CaptureVersion>, Problem> {
        let row = self.call_once("capture_version", &literal(stream)).await?;
        let Some(state) = optional(&row, "state")? else {
            return Ok(None);
        };
        Ok(Some(CaptureVersion {
            state,
            cause: optional(&row, "problem")?.unwrap_or_default(),
            estimated_rows: required(&row, "estimated_rows")?,
            version: required(&row, "version")?,
        }))
    }

    /// Returns the keys of a captured table's next rows, each with the hash of its value.
    pub(crate) async fn capture_page(
        &mut self,
        stream: &str,
        after_key: Option<&[u8]>,
    ) -> Result<Vec<(Vec<u8>, Hash)>, Problem> {
        let after_key = after_key.map_or_else(|| "NULL::pg_catalog.bytea".to_owned(), bytea);
        let arguments = format!("{}, {after_key}", literal(stream));
        let rows = self.call("capture_page", &arguments).await?;
        let parse = |row: &SimpleQueryRow| {
            let bytes = |column| hex::decode(row.try_get(column).ok()??).ok();
            Some((bytes("key")?, Hash::try_from(bytes("value_hash")?).ok()?))
        };
        let rows: Option<_> = rows.iter().map(parse).collect();
        rows.ok_or_else(|| unexpected("key"))
    }

    /// Puts the waiting changes into a batch, and the current state of the first keys into the next one.
    pub(crate) async fn publish_keys(
        &mut self,
        chain: Chain<'_>,
        cursor: &str,
        keys: &[Vec<u8>],
    ) -> Result<Step, Problem> {
        let arguments = format!(
            "{}, {}",
            chain.arguments(),
            step_arguments(cursor, Some(keys))
        );
        parse_step(&self.call_once("backfill", &arguments).await?)
    }

    /// Ends the error of a capture. Returns `false` if the capture no longer has this version.
    pub(crate) async fn settle_capture(
        &mut self,
        stream: &str,
        version: &str,
    ) -> Result<bool, Problem> {
        let arguments = format!("{}, {}", literal(stream), literal(version));
        flag(
            &self.call_once("capture_settle", &arguments).await?,
            "is_settled",
        )
    }

    async fn call_once(
        &mut self,
        function: &str,
        arguments: &str,
    ) -> Result<SimpleQueryRow, Problem> {
        let row = self.call(function, arguments).await?.pop();
        row.ok_or_else(|| unexpected(function))
    }

    async fn call(
        &mut self,
        function: &str,
        arguments: &str,
    ) -> Result<Vec<SimpleQueryRow>, Problem> {
        let schema = &self.schema;
        let sql =
            format!("{PREAMBLE} SELECT * FROM {schema}.pyramid_outbox_{function}({arguments})");
        self.query(&sql).await
    }

    async fn execute(&mut self, statements: &str) -> Result<(), Problem> {
        let preamble = if statements == BEGIN { PREAMBLE } else { "" };
        self.query(&format!("{preamble}{statements}"))
            .await
            .map(drop)
    }

    async fn query(&mut self, sql: &str) -> Result<Vec<SimpleQueryRow>, Problem> {
        let result = self.session.connection.simple_query(sql).await;
        result.map_err(|error| self.session.handle_error(&error))
    }
}

fn parse_withheld(row: &SimpleQueryRow) -> Result<WithheldRow, Problem> {
    #[derive(Deserialize)]
    struct Noted {
        note: Option<Note>,
    }
    let text = |column| required::<String>(row, column);
    let hash = |column| {
        let mut hash = Hash::default();
        let decoded = hex::decode_to_slice(text(column)?, &mut hash);
        decoded.map(|()| hash).map_err(|_| unexpected(column))
    };
    let cause = optional::<String>(row, "row_cause")?;
    let noted = cause
        .as_deref()
        .and_then(|it| serde_json::from_str::<Noted>(it).ok());
    let headers = optional::<String>(row, "row_headers")?;
    Ok(WithheldRow {
        id: required(row, "row_id")?,
        mark: batch::parse_mark(&text("row_mark")?).ok_or_else(|| unexpected("row_mark"))?,
        reason: serde_json::from_value(text("reason")?.into()).map_err(|_| unexpected("reason"))?,
        cause: cause.as_deref().and_then(Cause::from_column),
        note: noted.and_then(|it| it.note),
        time_ms: required(row, "time_ms")?,
        key: parse_key(row)?.unwrap_or_default(),
        may_be_erased: false,
        key_hash: hash("key_hash")?,
        value_hash: hash("value_hash")?,
        headers: headers
            .and_then(|it| serde_json::from_str(&it).ok())
            .unwrap_or_default(),
    })
}
