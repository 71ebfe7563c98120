//! Implements `pyramid outbox repair`, which makes a stream agree with its captured table.

use anyhow::{Context as _, bail};
use pyramid_outbox::Route;
use pyramid_outbox::review::{Difference, Differences, Review};
use pyramid_protocol::StreamName;
use pyramid_telemetry::commands::Command;
use pyramid_telemetry::terminal::escape;
use serde_json::json;

use super::database::{DatabaseArgs, Steps, explain};
use crate::backend::Backend;
use crate::connection::{ChunkArgs, get_stream};
use crate::exit::ProblemsError;
use crate::output::{Output, confirm, format_table, pluralize, print_notice};

/// The number of keys that are shown of the rows that may be erased.
const SHOWN_KEYS_MAX: usize = 20;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid outbox repair payments            # Show the differences, and ask
  pyramid outbox repair payments --dry-run  # Only check that the stream has the table's rows

The command connects to the table's database, and needs a running pusher. Your application can keep
writing. It exits with 3 if differences remain. You can interrupt it, and repeat it.")]
pub(super) struct Args {
    /// The stream of the capture.
    #[arg(value_name = "STREAM")]
    stream: StreamName,

    #[command(flatten)]
    database: DatabaseArgs,

    /// Also publish rows whose content may have been erased from the stream. First delete the erased
    /// persons from the table.
    #[arg(long)]
    include_erased: bool,

    /// Only show the differences.
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,

    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,

    #[command(flatten)]
    chunks: ChunkArgs,
}

pub(super) async fn run(args: Args, backend: Backend, output: &mut Output) -> anyhow::Result<()> {
    let (target, stream) = backend.resolve_stream(args.stream.clone()).await?;
    let client = target.client().await?;
    get_stream(&client, &stream, target.access()).await?;
    let sources = args.database.sources(&target, &args.stream)?;
    let fetcher = target.fetcher(args.chunks.clone())?;
    let route = Route {
        stream: stream.to_string(),
        client,
    };
    let steps = Steps::default();
    for source in sources.into_iter().flatten() {
        let name = source.name();
        let review = Box::pin(Review::open(source, &route, &fetcher, &steps)).await;
        let review = review.map_err(explain);
        if let Some(review) = review.with_context(|| format!("open {name}"))? {
            return Box::pin(repair(review, &name, &stream, &args, &steps, output)).await;
        }
    }
    bail!("that database has never had a pusher for {stream}; check PYRAMID_OUTBOX_URL")
}

async fn repair(
    mut review: Review<'_>,
    database: &str,
    stream: &StreamName,
    args: &Args,
    steps: &Steps,
    output: &mut Output,
) -> anyhow::Result<()> {
    let compared = Box::pin(review.compare_table()).await;
    steps.clear();
    let mut differences = compared.map_err(explain)?;
    print_differences(output, database, &mut differences)?;
    if differences.may_lack_keys {
        print_notice(&format!(
            "warning: {stream} is trimmed, or has records of another database; consumers keep the \
             keys that only those records had, even if the table lacks them"
        ));
    }
    let erased = differences.count(Difference::MaybeErased);
    let held = if args.include_erased { 0 } else { erased };
    let all =
        differences.count(Difference::Changed) + differences.count(Difference::Deleted) + erased;
    let records = pluralize(all - held, "record");
    if args.dry_run && all > 0 {
        let keys = pluralize(all, "key");
        return Err(ProblemsError(format!("{stream} differs from its table in {keys}")).into());
    } else if args.dry_run {
        return Ok(());
    } else if all > held && !args.yes {
        confirm(&format!("Publish {records} to {stream}?")).await?;
    }

    let repaired = Box::pin(review.repair(&mut differences, args.include_erased)).await;
    steps.clear();
    let is_complete = repaired.map_err(explain)?;
    let text = match is_complete && !differences.may_lack_keys {
        true => format!("Published {records}. The stream agrees with the table."),
        false => format!("Published {records}."),
    };
    let json = json!({
        "database": database, "step": "repaired", "published_rows": all - held, "is_complete": is_complete,
    });
    output.print(&text, &json)?;
    if is_complete {
        return Ok(());
    }
    let command = Command::new("outbox repair", stream.as_str()).flag("--include-erased");
    let message = format!(
        "left out {} that may have been erased from {stream}; delete the erased persons from the \
         table again, and then run {command}",
        pluralize(held, "row")
    );
    Err(ProblemsError(message).into())
}

fn print_differences(
    output: &mut Output,
    database: &str,
    differences: &mut Differences,
) -> anyhow::Result<()> {
    let changed = differences.count(Difference::Changed);
    let deleted = differences.count(Difference::Deleted);
    let erased = differences.count(Difference::MaybeErased);
    let keys = differences.keys(|it| it == Difference::MaybeErased)?;
    let keys = keys.take(SHOWN_KEYS_MAX);
    let keys = keys.map(|key| key.map(|it| escape(&it).into_owned()));
    let keys: Vec<_> = keys.collect::<Result<_, _>>()?;
    let rows = [
        ("changed", changed, "the stream lacks the table's row"),
        ("deleted", deleted, "the table has no such row"),
        (
            "maybe erased",
            erased,
            "the stream lacks the table's row, and may have erased it",
        ),
    ];
    let rows = rows
        .map(|(name, count, meaning)| vec![name.to_owned(), meaning.to_owned(), count.to_string()]);
    let mut lines = format_table(2, &["DIFFERENCE", "MEANING", "KEYS"], &rows);
    lines.extend(keys.iter().map(|it| format!("maybe erased: {it}")));
    let json = json!({
        "database": database, "step": "differences", "changed_rows": changed, "deleted_rows": deleted,
        "maybe_erased_rows": erased, "maybe_erased_keys": keys,
    });
    output.print_all(lines, [json])
}
