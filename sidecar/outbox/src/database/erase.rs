//! The calls in `erase.sql`. Each leaves half of the pusher's budget to the polls and the rounds.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::pb::v1::{Header, Record};
use serde_json::Value;
use tokio::time::{Instant, sleep};
use tokio_postgres::SimpleQueryRow;

use super::errors::unexpected;
use super::quote::{literal, marks};
use super::reply::{Reply, flag, json, optional, required};
use super::{Chain, Database};
use crate::budget::Work;
use crate::cause::Reason;
use crate::ledger::Ledger;
use crate::problem::Problem;

/// The result of `pyramid_outbox_describe_erasures`, which explains the fields.
#[derive(Debug)]
pub(crate) struct ErasureState {
    pub(crate) ledger: Ledger,
    pub(crate) is_own: bool,
    pub(crate) sent_number: Option<i64>,
    pub(crate) oldest_name: Option<String>,
    pub(crate) last_id: i64,
    pub(crate) first_lost_offset: Option<u64>,
    pub(crate) stray_names: Vec<String>,
    pub(crate) has_doubts: bool,
}

/// Where the rows of a listing are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Queued,
    Untracked,
    Batched,
}

/// A row without its content.
#[derive(Clone, Debug)]
pub(crate) struct KeyedRow {
    pub(crate) place: i64,
    pub(crate) mark: String,
    /// Why the row is withheld, if it is.
    pub(crate) reason: Option<Reason>,
    pub(crate) key: Bytes,
    pub(crate) is_deletion_event: bool,
}

/// The marks of the rows that an erasure takes out of the outbox.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Removal {
    pub(crate) deleted: Vec<String>,
    pub(crate) withheld: Vec<String>,
    /// The number of the first batch that has one of the withheld rows.
    pub(crate) first_cut: Option<i64>,
}

impl Database {
    pub(crate) async fn describe_erasures(
        &self,
        chain: Chain<'_>,
        cursor: &str,
    ) -> Result<ErasureState, Problem> {
        let [stream, id, target, cursor] =
            [chain.stream, chain.database_id, chain.target, cursor].map(literal);
        let arguments = format!("{stream}, {id}::pg_catalog.uuid, {target}, {cursor}");
        // A check can tell old rows from new ones only if this call comes soon, so it does not wait.
        let reply = self.call("describe_erasures", &arguments).await?;
        self.charge("describe_erasures", reply.cost, Work::default());
        let row = reply.first()?;
        Ok(ErasureState {
            ledger: json(row, "erasures")?,
            is_own: flag(row, "is_own")?,
            sent_number: optional(row, "sent_number")?,
            oldest_name: optional(row, "oldest_name")?,
            last_id: required(row, "last_id")?,
            first_lost_offset: optional(row, "first_lost_offset")?,
            stray_names: json(row, "stray_names")?,
            has_doubts: flag(row, "has_doubts")?,
        })
    }

    /// Changes fields of the ledger. Returns `false` unless the ledger has the `expected` fields.
    pub(crate) async fn note_erasures(
        &self,
        stream: &str,
        expected: &Value,
        changes: &Value,
    ) -> Result<bool, Problem> {
        let arguments = [literal(stream), jsonb(expected), jsonb(changes)].join(", ");
        let reply = self.call_sparingly("note_erasures", &arguments, 0).await?;
        flag(reply.first()?, "is_done")
    }

    /// Returns some rows between two places, both exclusive, from the highest place down. Also returns the
    /// place below which the listing continues, unless it is complete.
    pub(crate) async fn list_keys(
        &self,
        stream: &str,
        part: Part,
        places: &Range<i64>,
    ) -> Result<(Vec<KeyedRow>, Option<i64>), Problem> {
        /// The length of a full page of `pyramid_outbox_list_keys`.
        const PAGE_ROWS: usize = 400;
        let part = match part {
            Part::Queued => "queued",
            Part::Untracked => "untracked",
            Part::Batched => "batched",
        };
        let [low, high] = [places.start, places.end].map(|it| bigint(Some(it)));
        let arguments = [literal(stream), literal(part), low, high].join(", ");
        let reply = self.call_sparingly("list_keys", &arguments, 0).await?;
        let last = reply.rows.last().filter(|_| reply.rows.len() >= PAGE_ROWS);
        let next = last.map(|it| required(it, "place")).transpose()?;
        let rows = reply
            .rows
            .iter()
            .filter_map(|it| parse_keyed(it).transpose());
        Ok((rows.collect::<Result<_, _>>()?, next))
    }

    /// Returns the place of a mark in the chain. `number` is that of the batch which probably has it.
    pub(crate) async fn locate(
        &self,
        stream: &str,
        number: i64,
        mark: &str,
    ) -> Result<Option<i64>, Problem> {
        let arguments = [literal(stream), bigint(Some(number)), literal(mark)].join(", ");
        let arguments = format!("{arguments}::pg_catalog.uuid");
        let reply = self.call_sparingly("locate", &arguments, 0).await?;
        optional(reply.first()?, "place")
    }

    /// Removes rows that have the name `row_stream`. Returns `false` unless the ledger of `stream` has the
    /// `expected` fields.
    pub(crate) async fn erase_rows(
        &self,
        stream: &str,
        expected: &Value,
        row_stream: &str,
        removal: &Removal,
    ) -> Result<bool, Problem> {
        let arguments = [
            literal(stream),
            jsonb(expected),
            literal(row_stream),
            marks(removal.deleted.iter().map(String::as_str)),
            marks(removal.withheld.iter().map(String::as_str)),
            bigint(removal.first_cut),
        ];
        let row_count = removal.deleted.len() + removal.withheld.len();
        let arguments = arguments.join(", ");
        let reply = self.call_sparingly("erase_rows", &arguments, row_count);
        flag(reply.await?.first()?, "is_done")
    }

    /// Takes the records at these offsets off the list of lost transactions.
    pub(crate) async fn erase_lost(
        &self,
        stream: &str,
        offsets: &Range<u64>,
    ) -> Result<(), Problem> {
        let [first, next] = [offsets.start, offsets.end].map(|it| bigint(it.try_into().ok()));
        let arguments = [literal(stream), first, next].join(", ");
        let reply = self.call_sparingly("erase_lost", &arguments, 0);
        reply.await.map(drop)
    }

    /// Makes a call that changes `row_count` rows, once the budget has room to spare.
    async fn call_sparingly(
        &self,
        function: &'static str,
        arguments: &str,
        row_count: usize,
    ) -> Result<Reply, Problem> {
        let delay = self.budget.lock().spare_delay(Instant::now());
        self.expect_eraser(delay);
        sleep(delay).await;
        let reply = self.call(function, arguments).await?;
        self.expect_eraser(Duration::ZERO);
        let work = Work {
            rows: row_count.max(reply.rows.len()),
            ..Work::default()
        };
        self.charge(function, reply.cost, work);
        Ok(reply)
    }
}

fn jsonb(value: &Value) -> String {
    format!("{}::pg_catalog.jsonb", literal(&value.to_string()))
}

fn bigint(number: Option<i64>) -> String {
    let text = number.map_or_else(|| "NULL".to_owned(), |it| format!("'{it}'"));
    format!("{text}::pg_catalog.int8")
}

/// Returns a row's key, and whether the row is a deletion event. Returns `None` if the row is deleted.
pub(super) fn parse_key(row: &SimpleQueryRow) -> Result<Option<(Bytes, bool)>, Problem> {
    let Some(key) = optional::<String>(row, "key_hex")? else {
        return Ok(None);
    };
    let key = Bytes::from(hex::decode(key).map_err(|_| unexpected("key_hex"))?);
    let is_event = |names: Vec<String>| {
        let header = |name| Header {
            name,
            ..Header::default()
        };
        let record = Record {
            key: key.clone(),
            headers: names.into_iter().map(header).collect(),
            ..Record::default()
        };
        record.is_deletion_event()
    };
    let is_event = json::<Option<Vec<String>>>(row, "event_headers")?.is_some_and(is_event);
    Ok(Some((key, is_event)))
}

fn parse_keyed(row: &SimpleQueryRow) -> Result<Option<KeyedRow>, Problem> {
    let Some((key, is_deletion_event)) = parse_key(row)? else {
        return Ok(None);
    };
    let reason = optional::<String>(row, "reason")?.map(|it| serde_json::from_value(it.into()));
    Ok(Some(KeyedRow {
        place: required(row, "place")?,
        mark: required(row, "row_mark")?,
        reason: reason.transpose().map_err(|_| unexpected("reason"))?,
        key,
        is_deletion_event,
    }))
}
