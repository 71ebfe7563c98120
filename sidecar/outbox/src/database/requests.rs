//! The two requests that the senders of all streams make together.

use tokio_postgres::SimpleQueryRow;

use super::errors::unexpected;
use super::group::{Group, Pending, Request};
use super::quote::array;
use super::reply::{flag, parse_line, parse_successor, required};
use crate::batch::{PendingBatch, Row};
use crate::budget::Work;
use crate::problem::Problem;
use crate::round::Successor;

/// Asks what follows a value of the cursor.
pub(super) struct NextBatch {
    pub(super) database_id: String,
    pub(super) target: String,
    pub(super) epoch: String,
    pub(super) cursor: String,
    pub(super) newest_erasure: String,
}

/// What follows a value of the cursor.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) successor: Successor,
    /// The rows of a small batch. [`Database::rows`] fetches those of a larger batch.
    pub(crate) rows: Option<Vec<Row>>,
}

impl Request for NextBatch {
    type Answer = Found;
    const FUNCTION: &'static str = "next_batches";

    fn arguments(group: &Group<Self>) -> String {
        let may_wait = |it: &Pending<Self>| it.waits_until.is_some().to_string();
        let may_wait: Vec<_> = group.requests.iter().map(may_wait).collect();
        format!(
            "{}, {}, {}, {}, {}, {}, ARRAY[{}], {}, {}",
            column(group, |it| &it.stream),
            column(group, |it| &it.request.database_id),
            column(group, |it| &it.request.target),
            column(group, |it| &it.request.epoch),
            column(group, |it| &it.request.cursor),
            column(group, |it| &it.request.newest_erasure),
            may_wait.join(", "),
            group.wait.as_millis(),
            group.step.as_millis()
        )
    }

    fn parse(
        &self,
        stream: &str,
        row: &SimpleQueryRow,
        schema: &str,
    ) -> Result<(Found, Work), Problem> {
        let successor = parse_successor(row, schema, stream, &self.target)?;
        let lines = row.try_get("records").map_err(|_| unexpected("records"))?;
        let rows = lines.map(|it| it.split('\n').map(parse_line).collect::<Option<Vec<_>>>());
        let rows = rows
            .map(|it| it.ok_or_else(|| unexpected("records")))
            .transpose()?;
        let mut work = Work::default();
        if let Successor::Batch(batch) = &successor {
            work = batch_work(batch);
            if rows.is_some() {
                work = work + batch_work(batch);
            }
        }
        Ok((Found { successor, rows }, work))
    }
}

/// Records that a batch is archived, and deletes some expired rows.
pub(super) struct Expire {
    pub(super) archived: String,
}

impl Request for Expire {
    /// Whether more rows are due.
    type Answer = bool;
    const FUNCTION: &'static str = "expire_streams";

    fn arguments(group: &Group<Self>) -> String {
        let streams = column(group, |it| &it.stream);
        format!("{streams}, {}", column(group, |it| &it.request.archived))
    }

    fn parse(&self, _: &str, row: &SimpleQueryRow, _: &str) -> Result<(bool, Work), Problem> {
        let work = Work {
            rows: required(row, "row_count")?,
            ..Work::default()
        };
        Ok((flag(row, "has_more")?, work))
    }
}

/// Returns an array with one text of each request.
fn column<R: Request>(group: &Group<R>, field: fn(&Pending<R>) -> &String) -> String {
    array(group.requests.iter().map(|it| Some(field(it).as_str())))
}

pub(super) fn batch_work(batch: &PendingBatch) -> Work {
    Work {
        batches: 1,
        rows: batch.row_count,
        bytes: batch.bytes,
    }
}
