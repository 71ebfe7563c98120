//! Implements `pyramid outbox check-export`, which finds the transactions that only a salvage still has.

use std::collections::BTreeSet;
use std::io::{BufReader, Read, Seek as _, Write as _};

use anyhow::{Context as _, ensure};
use pyramid_outbox::Route;
use pyramid_outbox::review::{Review, mark_of};
use pyramid_protocol::StreamName;
use pyramid_protocol::json::JsonRecord;
use pyramid_runtime::input;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::database::{DatabaseArgs, Steps, explain};
use crate::backend::Backend;
use crate::connection::{ChunkArgs, get_stream};
use crate::exit::ProblemsError;
use crate::files::{self, InputFile};
use crate::output::{Output, pluralize, print_notice};
use crate::records::input::RECORD_LINE_LEN_MAX;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid outbox check-export invoices --file lost.jsonl

The file is an export of records that a recovery has abandoned. An outbox resends such a record if
its database still has the row. The command prints the other records as JSON lines, and then exits
with 3. If several databases publish to the stream, pass each one's output to the next.")]
pub(super) struct Args {
    /// The stream to which the outbox sends.
    #[arg(value_name = "STREAM")]
    stream: StreamName,

    /// The output of `pyramid export`, or of this command. `-` is standard input.
    #[arg(long, value_name = "FILE")]
    file: InputFile,

    #[command(flatten)]
    database: DatabaseArgs,

    #[command(flatten)]
    chunks: ChunkArgs,
}

/// The fields that tell a record from a marker of the export.
#[derive(Deserialize)]
struct Line {
    export: Option<IgnoredAny>,
    offset: Option<u64>,
    first_offset: Option<u64>,
}

pub(super) async fn run(args: Args, backend: Backend, output: &mut Output) -> anyhow::Result<()> {
    let (target, stream) = backend.resolve_stream(args.stream.clone()).await?;
    let client = target.client().await?;
    get_stream(&client, &stream, target.access()).await?;
    let sources = args.database.sources(&target, &args.stream)?;

    // The input may be a pipe, and larger than the memory.
    let mut spool = tempfile::tempfile().context("create a temporary file")?;
    let mut marks = BTreeSet::new();
    let first_offset = args.file.read_with(|file| {
        visit_marked(file, |mark, line| {
            marks.insert(mark);
            writeln!(spool, "{line}").context("write a temporary file")
        })
    })?;
    let total = pluralize(marks.len() as u64, "record");

    let fetcher = target.fetcher(args.chunks)?;
    let route = Route {
        stream: stream.to_string(),
        client,
    };
    let steps = Steps::default();
    let mut is_checked = false;
    for sources in sources {
        for source in sources.into_iter().filter(move |_| !is_checked) {
            let name = source.name();
            let review = Box::pin(Review::open(source, &route, &fetcher, &steps)).await;
            let review = review.map_err(explain);
            if let Some(mut review) = review.with_context(|| format!("open {name}"))? {
                let removing = review.remove_known_marks(&mut marks, first_offset);
                Box::pin(removing).await.map_err(explain)?;
                is_checked = true;
            }
        }
    }
    ensure!(
        is_checked,
        "that database has no outbox for {stream}; check PYRAMID_OUTBOX_URL"
    );
    if marks.is_empty() {
        print_notice(&format!("checked {total} of an outbox; none is missing"));
        return Ok(());
    }
    spool.rewind()?;
    visit_marked(spool, |mark, line| match marks.contains(&mark) {
        true => output.line(line),
        false => Ok(()),
    })?;
    output.flush()?;
    let count = marks.len();
    let message =
        format!("neither the stream nor the database has {count} of the outbox's {total}");
    Err(ProblemsError(message).into())
}

/// Passes each record that an outbox has sent to `visit`, with its mark. Returns the export's first offset,
/// or 0 if the input is only a part of an export. No error quotes a line.
fn visit_marked(
    file: impl Read,
    mut visit: impl FnMut(u128, &str) -> anyhow::Result<()>,
) -> anyhow::Result<u64> {
    let mut lines = BufReader::new(input::decode(file));
    let mut first_offset = None;
    let mut has_markers = false;
    for number in 1_u64.. {
        let line = files::read_line(&mut lines, RECORD_LINE_LEN_MAX + 1)?;
        if line.is_empty() {
            break;
        }
        let invalid = || format!("line {number} is not from `pyramid export`");
        let line = str::from_utf8(&line).ok().with_context(invalid)?.trim();
        if line.is_empty() {
            continue;
        }
        let fields: Line = serde_json::from_str(line).ok().with_context(invalid)?;
        if fields.export.is_some() {
            has_markers = true;
            first_offset = fields.first_offset;
            continue;
        }
        let record = fields
            .offset
            .and_then(|_| JsonRecord::parse(line.as_bytes()).ok());
        if let Some(mark) = mark_of(&record.with_context(invalid)?) {
            visit(mark, line)?;
        }
    }
    ensure!(
        first_offset.is_some() || !has_markers,
        "the export is truncated; copy or export it again"
    );
    Ok(first_offset.unwrap_or_default())
}
