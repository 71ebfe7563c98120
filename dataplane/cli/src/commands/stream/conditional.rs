//! `pyramid stream append --unchanged-since` and `--cursor`: sends the whole input as one append,
//! which is written only if its condition holds.

use anyhow::{Context, anyhow, ensure};
use clap::builder::NonEmptyStringValueParser;
use pyramid_client::{AppendSession, Client, append};
use pyramid_protocol::limits::{APPEND_BYTES_MAX, APPEND_RECORDS_MAX};
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{self as pb, Effect};
use pyramid_protocol::{PositionToken, Records, StreamName};
use pyramid_telemetry::commands::Command;

use super::batch::{AppendTotals, LineBatcher};
use crate::connection::{AccessMethod, explain_refusal};
use crate::output::shell_quote;

#[derive(Debug, clap::Args)]
#[group(skip)]
pub(super) struct ConditionArgs {
    /// Append only if no record with one of the input's keys lies at or after this position, such
    /// as the `next` of a record in JSON. Every record needs a key, and 16 different ones are allowed.
    /// It needs the permission to read.
    #[arg(long, value_name = "POSITION", conflicts_with_all = ["producer", "cursor"])]
    unchanged_since: Option<PositionToken>,

    /// Append only if this cursor has the value --base, and store --next in the same step.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new(),
        requires = "next", conflicts_with = "producer")]
    cursor: Option<String>,

    /// The value that the cursor must have. Default: the cursor must not exist.
    #[arg(long, value_name = "VALUE", requires = "cursor",
        conflicts_with_all = ["producer", "unchanged_since"])]
    base: Option<String>,

    /// The value to store in the cursor.
    #[arg(long, value_name = "VALUE", value_parser = NonEmptyStringValueParser::new(),
        requires = "cursor", conflicts_with_all = ["producer", "unchanged_since"])]
    next: Option<String>,
}

impl ConditionArgs {
    pub(super) fn is_set(&self) -> bool {
        self.unchanged_since.is_some() || self.cursor.is_some()
    }
}

/// Reads all of the input, and appends it completely or not at all.
pub(super) async fn append(
    condition: ConditionArgs,
    batches: &mut LineBatcher,
    client: Client,
    name: &StreamName,
    access: AccessMethod,
) -> anyhow::Result<AppendTotals> {
    let ConditionArgs {
        unchanged_since,
        cursor,
        base,
        next,
    } = condition;
    let records = read_all(batches)
        .await
        .context("no records were appended")?;
    ensure!(
        records.is_some() || cursor.is_some(),
        "the input is empty; nothing was appended"
    );
    let cursor = cursor.map(|name| pb::CursorUpdate {
        name,
        base: base.unwrap_or_default(),
        next: next.unwrap_or_default(),
        ..pb::CursorUpdate::default()
    });
    let request = pb::AppendRequest {
        stream: name.to_string(),
        records: records
            .as_ref()
            .map(|it| it.bytes().clone())
            .unwrap_or_default(),
        records_crc32c: records.as_ref().map(Records::crc32c),
        unchanged_since: unchanged_since.map(|token| token.0.into()),
        cursor,
        ..pb::AppendRequest::default()
    };
    let session = AppendSession::new(client, append::Options::default());
    let pending = session.append(request).await;
    let appended = pending
        .await
        .map_err(|refusal| explain(name, access, &refusal).context(format!("append to {name}")))?;
    let mut totals = AppendTotals::default();
    if let Some(records) = &records {
        totals.add(records, &appended);
    }
    Ok(totals)
}

/// Joins the batches, or returns `None` if the input is empty. Stops reading at the limits of an
/// append.
async fn read_all(batches: &mut LineBatcher) -> anyhow::Result<Option<Records>> {
    let mut bytes = Vec::new();
    let mut count = 0;
    while let Some(batch) = batches.next().await? {
        bytes.extend_from_slice(batch.records.bytes());
        count += batch.records.count();
        ensure!(
            count <= APPEND_RECORDS_MAX && bytes.len() <= APPEND_BYTES_MAX,
            "with --cursor or --unchanged-since, the input must fit into one append of \
             {APPEND_RECORDS_MAX} records and {APPEND_BYTES_MAX} bytes; split it"
        );
    }
    if count == 0 {
        return Ok(None);
    }
    Ok(Some(Records::check(bytes.into())?))
}

/// Converts a refusal into an error that says which flag to change.
fn explain(name: &StreamName, access: AccessMethod, refusal: &pb::Refusal) -> anyhow::Error {
    let message = &refusal.message;
    let tail = Command::new("stream tail", name.as_str());
    let list = Command::new("stream cursor ls", name.as_str());
    match (refusal.effect(), refusal.reason(), &refusal.detail) {
        (Effect::Unknown, ..) => anyhow!(
            "{message}; repeat this command unchanged, which writes the records at most once; if \
             it is then refused, check with {tail} whether they are written"
        ),
        (
            _,
            _,
            Some(Detail::WaitFor(pb::Position {
                stream_id,
                epoch,
                offset,
            })),
        ) => anyhow!(
            "a key may have changed, so nothing was appended; read its records, decide again, and \
             pass --unchanged-since {stream_id}:{epoch}:{offset} or a later position that you have \
             read up to"
        ),
        (_, _, Some(Detail::CursorValue(value))) if value.is_empty() => anyhow!(
            "the cursor does not exist, so nothing was appended; check its name with {list}, or \
             leave out --base to create it"
        ),
        (_, _, Some(Detail::CursorValue(value))) => anyhow!(
            "the cursor has another value, so nothing was appended; append only the input after \
             that value, with --base={}",
            shell_quote(value)
        ),
        _ => explain_refusal(name, access, refusal),
    }
}
