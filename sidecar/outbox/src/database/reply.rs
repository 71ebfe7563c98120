//! Reads the rows that the outbox's SQL functions return.

use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::pb::v1::{Backfill, Header, Record};
use pyramid_sql::REVISION;
use serde::de::DeserializeOwned;
use tokio_postgres::SimpleQueryRow;

use super::errors::{outdated, unexpected};
use super::statement;
use crate::backfill::{Capture, CaptureState};
use crate::batch::{PendingBatch, Row};
use crate::budget::Cost;
use crate::duty::{Role, TableState};
use crate::problem::Problem;
use crate::round::Successor;
use crate::status::Backlog;

const DESTINATION_CHANGED: &str = "DESTINATION_CHANGED";
const SECOND_DATABASE: &str = "SECOND_DATABASE";

/// The rows that a call has returned.
pub(super) struct Reply {
    pub(super) rows: Vec<SimpleQueryRow>,
    pub(super) schema: String,
    pub(super) cost: Cost,
}

impl Reply {
    pub(super) fn new(rows: Vec<SimpleQueryRow>, schema: String) -> Result<Self, Problem> {
        let meter = rows.first().and_then(|it| it.try_get("meter").ok()?);
        let cost = read_meter(meter, &schema)?;
        Ok(Self { rows, schema, cost })
    }

    pub(super) fn first(&self) -> Result<&SimpleQueryRow, Problem> {
        self.rows.first().ok_or_else(|| unexpected("meter"))
    }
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
    /// Only a poll with the backlog finds this out.
    pub(crate) capture: Option<Capture>,
}

/// Returns the cost in a result of `pyramid_outbox_meter`, which a call without rows lacks. The result
/// also has the revision, because a pooler can pass each call to another server.
pub(super) fn read_meter(meter: Option<&str>, schema: &str) -> Result<Cost, Problem> {
    let Some(meter) = meter else {
        return Ok(Cost::new(Duration::ZERO, None));
    };
    let mut fields = meter.split(' ');
    let revision = fields.next().and_then(|it| it.parse::<u32>().ok());
    let time = fields.next().and_then(|it| it.parse().ok());
    let pages = fields.next().and_then(|it| it.parse().ok());
    match revision.zip(time) {
        Some((revision, _)) if revision < REVISION => Err(outdated(schema, revision)),
        Some((_, time)) => Ok(Cost::new(Duration::from_micros(time), pages)),
        None => Err(unexpected("meter")),
    }
}

/// Returns the statement that lets this database send a stream's rows to `target`.
fn allow_call(schema: &str, stream: &str, target: &str) -> String {
    let [stream, target] = [stream, target].map(statement::literal);
    format!("SELECT {schema}.pyramid_outbox_allow({stream}, {target});")
}

fn detach_call(schema: &str) -> String {
    format!("SELECT {schema}.pyramid_outbox_detach();")
}

/// Returns the problem of a copy whose original still has a pusher.
pub(crate) fn original_is_sending(schema: &str) -> Problem {
    let message = "this database is a copy, and a pusher of its original is still running, so this \
         database sends nothing; to use both, run command 1 in the copy as the tables' owner, which \
         withholds its unsent rows; if the copy replaces the original, stop the original's pushers";
    Problem::new(SECOND_DATABASE, message).with_commands([detach_call(schema)])
}

fn rename_call(schema: &str, old_name: &str, new_name: &str) -> String {
    let [old_name, new_name] = [old_name, new_name].map(statement::literal);
    format!("SELECT {schema}.pyramid_outbox_rename({old_name}, {new_name});")
}

pub(super) fn parse_successor(
    row: &SimpleQueryRow,
    schema: &str,
    stream: &str,
    target: &str,
) -> Result<Successor, Problem> {
    let detach_or_allow = || [detach_call(schema), allow_call(schema, stream, target)];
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
        "erasing" => Ok(Successor::Erasing),
        "stopped" => Ok(Successor::Stopped),
        "other_identity" => Ok(Successor::OtherIdentity),
        "other_target" => Err(Problem::new(
            DESTINATION_CHANGED,
            "this outbox has sent to another stream, or to another Writer; if this database is a \
             copy, run command 1 as the tables' owner, which withholds its unsent rows; if it is the \
             original, and should send to this stream, run command 2",
        )
        .with_commands(detach_or_allow())),
        "other_stream" => Err(Problem::new(
            DESTINATION_CHANGED,
            format!(
                "the cursor belongs to the stream \"{}\"; if this stream replaces it, run command 1, \
                 and otherwise remove the cursor",
                text("other_stream")?
            ),
        )
        .with_commands([rename_call(schema, &text("other_stream")?, stream)])),
        "older_server" => Err(Problem::new(
            SECOND_DATABASE,
            "an older database with the same identity is also sending, so this database has \
             stopped; if it is a copy, run command 1 as the tables' owner, which withholds its unsent \
             rows; if it is the original or the new primary, stop the other database, and run \
             command 2",
        )
        .with_commands(detach_or_allow())),
        _ => Err(unexpected("outcome")),
    }
}

pub(super) fn optional<T: FromStr>(
    row: &SimpleQueryRow,
    column: &str,
) -> Result<Option<T>, Problem> {
    let text = row.try_get(column).map_err(|_| unexpected(column))?;
    text.map(str::parse)
        .transpose()
        .map_err(|_| unexpected(column))
}

pub(super) fn required<T: FromStr>(row: &SimpleQueryRow, column: &str) -> Result<T, Problem> {
    optional(row, column)?.ok_or_else(|| unexpected(column))
}

pub(super) fn flag(row: &SimpleQueryRow, column: &str) -> Result<bool, Problem> {
    Ok(optional::<char>(row, column)? == Some('t'))
}

/// Parses a column with JSON. NULL is the default value.
pub(super) fn json<T: DeserializeOwned + Default>(
    row: &SimpleQueryRow,
    column: &str,
) -> Result<T, Problem> {
    let text = row.try_get(column).map_err(|_| unexpected(column))?;
    let parsed = text.map_or_else(|| Ok(T::default()), serde_json::from_str);
    parsed.map_err(|_| unexpected(column))
}

pub(super) fn parse_poll(row: &SimpleQueryRow, schema: &str) -> Result<PolledStream, Problem> {
    let stream: String = required(row, "stream")?;
    let backlog = match optional(row, "unsent_rows")? {
        Some(rows) => Some(Backlog {
            rows,
            oldest_age: Duration::from_millis(required(row, "oldest_age_ms")?),
            lost_transactions: required(row, "lost_rows")?,
            withheld_rows: required(row, "withheld_rows")?,
            backfill: parse_backfill(row)?,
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
        capture: parse_capture(row, &stream)?,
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
            is_stopped: flag(row, "is_stopped")?,
            erasures: json(row, "erasures").unwrap_or_default(),
        },
        backlog,
        warning,
    })
}

/// Returns the progress in a row of a poll, if the backfill has rows left.
fn parse_backfill(row: &SimpleQueryRow) -> Result<Option<Backfill>, Problem> {
    let is_paused = match optional(row, "capture_state")? {
        None | Some(CaptureState::Live | CaptureState::NeedsRepair | CaptureState::Broken) => {
            return Ok(None);
        }
        Some(CaptureState::Backfilling | CaptureState::Stuck) => false,
        Some(CaptureState::Paused) => true,
    };
    Ok(Some(Backfill {
        rows: required(row, "backfilled_rows")?,
        estimated_rows: required(row, "estimated_rows")?,
        is_paused,
    }))
}

fn parse_capture(row: &SimpleQueryRow, stream: &str) -> Result<Option<Capture>, Problem> {
    let cause: String = optional(row, "capture_problem")?.unwrap_or_default();
    let state: Option<CaptureState> = optional(row, "capture_state")?;
    Ok(state.map(|state| Capture {
        state,
        problem: state.problem(stream, &cause),
    }))
}

pub(super) fn parse_row(row: &tokio_postgres::Row) -> Result<Row, tokio_postgres::Error> {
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
        cause: row.try_get("cause")?,
        record: Record {
            key: Bytes::copy_from_slice(row.try_get("key")?),
            value: Bytes::copy_from_slice(row.try_get("value")?),
            headers: headers.collect(),
            erased: false,
        },
    })
}

/// Parses a line of the column `records` of `pyramid_outbox_next_batches`.
pub(super) fn parse_line(line: &str) -> Option<Row> {
    let mut fields = line.split(' ');
    let mark = fields.next()?.to_owned();
    let time_ms = fields.next()?.parse().ok()?;
    let mut fields = fields.map(|it| hex::decode(it).ok());
    let cause = String::from_utf8(fields.next()??).ok()?;
    let mut record = Record {
        key: fields.next()??.into(),
        value: fields.next()??.into(),
        ..Record::default()
    };
    while let Some(name) = fields.next() {
        record.headers.push(Header {
            name: String::from_utf8(name?).ok()?,
            value: fields.next()??.into(),
        });
    }
    Some(Row {
        mark,
        time_ms,
        record,
        cause: Some(cause).filter(|it| !it.is_empty()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_may_have_empty_fields() {
        let row = parse_line("mark -5   00ff c3a9 ").unwrap();
        let header = Header {
            name: "é".to_owned(),
            value: Bytes::new(),
        };
        let record = Record {
            value: Bytes::from_static(&[0, 255]),
            headers: vec![header],
            ..Record::default()
        };
        assert_eq!(
            (row.mark.as_str(), row.time_ms, row.record),
            ("mark", -5, record)
        );
        for line in [
            "",
            "mark 5  61",
            "mark 5  61 6",
            "mark 5  61 62 63",
            "mark 5  61 62 ff 63",
        ] {
            assert!(parse_line(line).is_none(), "{line}");
        }
    }
}
