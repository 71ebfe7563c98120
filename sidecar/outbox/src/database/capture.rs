//! The arguments and the result of `pyramid_outbox_backfill`.

use tokio_postgres::SimpleQueryRow;

use super::quote::literal;
use super::reply::{optional, required};
use crate::backfill::Step;
use crate::problem::Problem;

/// Returns the arguments of `pyramid_outbox_backfill` that follow those of the chain.
pub(super) fn step_arguments(cursor: &str, keys: Option<&[Vec<u8>]>) -> String {
    let keys = keys.map_or_else(
        || "NULL".to_owned(),
        |keys| {
            let keys: Vec<_> = keys.iter().map(|it| bytea(it)).collect();
            format!("ARRAY[{}]", keys.join(", "))
        },
    );
    format!("{}, {keys}::pg_catalog.bytea[]", literal(cursor))
}

pub(super) fn bytea(bytes: &[u8]) -> String {
    format!("E'\\\\x{}'::pg_catalog.bytea", hex::encode(bytes))
}

pub(super) fn parse_step(row: &SimpleQueryRow) -> Result<Step, Problem> {
    Ok(Step {
        last_number: optional(row, "last_number")?,
        row_count: required(row, "row_count")?,
        bytes: required(row, "bytes")?,
        share: required(row, "share")?,
    })
}
