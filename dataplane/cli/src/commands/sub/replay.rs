//! `pyramid sub replay`: moves the positions of an at-least-once subscription back.

use anyhow::{Context, bail, ensure};
use pyramid_client::read::Start;
use pyramid_protocol::StreamName;
use pyramid_protocol::pb::v1 as pb;
use serde_json::json;

use super::client::SubscriptionClient;
use super::manage::next_steps;
use super::model::{SubscriptionName, token};
use super::record::{self, StreamRange};
use crate::backend::BackendArgs;
use crate::connection::WriterTarget;
use crate::output::{Output, confirm, parse_time, pluralize, print_notice};
use crate::records::offset::OffsetArg;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid sub replay mailer --since 15m
  pyramid sub replay mailer --stream orders --from 1000 --yes

The endpoint gets the records from there on again, with the same event ids. Skips still apply. This
needs no pause and no running Pod.

A shard that has not come that far stays where it is. After a rebuild from chunks, and in a
recreated stream, this chooses the start, so the records before it are not delivered.

On a cluster, this connects to the Writer as a service account that may use the Subscription: the
one in --service-account, or `default`, or else the first of spec.serviceAccounts.")]
pub(super) struct ReplayArgs {
    /// Name of the subscription.
    name: String,

    /// Replay only this stream. Required with --from if the subscription has several.
    #[arg(long, value_name = "STREAM")]
    stream: Option<StreamName>,

    #[command(flatten)]
    start: StartArgs,

    /// Do not ask for confirmation. Required if standard input is not a terminal.
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct StartArgs {
    /// Start at this offset or position.
    #[arg(long = "from", value_name = "OFFSET")]
    from_offset: Option<OffsetArg>,

    /// Start at the first record appended at or after this time. Accepts an age such as 15m, 1h30m
    /// or 2d, an RFC 3339 timestamp, or milliseconds since the Unix epoch.
    #[arg(long = "since", value_name = "TIME", value_parser = parse_time, allow_hyphen_values = true)]
    from_time: Option<u64>,
}

impl StartArgs {
    /// Returns the position at which the replay of a stream starts, and shows what it covers.
    async fn resolve(
        &self,
        target: &WriterTarget,
        stream: &StreamName,
    ) -> anyhow::Result<pb::Position> {
        let start = self.from_time.map_or(Start::LastRecords(0), Start::TimeMs);
        let (range, mut offset) = record::locate(target, stream, start).await?;
        let StreamRange { first, next_offset } = range;
        if let Some(wanted) = self.from_offset {
            let client = target.client().await?;
            let wanted = wanted.in_epoch(&client, stream, first.epoch, 0).await;
            offset = wanted.resolve(first.stream_id, first.epoch)?;
            ensure!(
                (first.offset..=next_offset).contains(&offset),
                "--from must be from {} to {next_offset}",
                first.offset
            );
        } else if offset == first.offset && offset > 0 {
            print_notice(&format!(
                "warning: stream {stream} is trimmed before offset {offset}, so records since that \
                 time may be missing"
            ));
        }
        let records = pluralize(next_offset.saturating_sub(offset), "record");
        print_notice(&format!(
            "Stream {stream} has {records} from offset {offset}."
        ));
        Ok(pb::Position { offset, ..first })
    }
}

pub(super) async fn run(
    args: ReplayArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let mut client = SubscriptionClient::open(backend).await?;
    let name = client.resolve(&args.name);
    let subscription = client.get(&name, 1).await?;
    ensure!(
        subscription.at_least_once,
        "subscription {name} delivers exactly once, so its position is in the application's \
         database; to move it back, follow docs/guides/change-a-database.md"
    );
    let streams = choose_streams(&args, &name, client.streams(&name).await?)?;
    let Some(first) = streams.first() else {
        bail!(
            "subscription {name} has no streams; see {}",
            name.command("status")
        );
    };
    // All streams of a subscription are on the same Writer.
    let target = Box::pin(client.consumer_target(&name, first)).await?;
    let mut starts = Vec::new();
    for stream in &streams {
        let start = Box::pin(args.start.resolve(&target, stream)).await;
        starts.push(start.with_context(|| format!("find the start in stream {stream}"))?);
    }
    if !args.yes {
        confirm(&format!("Deliver them again to subscription {name}?")).await?;
    }
    // Each result is printed at once, so that a failure shows which streams are done.
    for (stream, from) in streams.iter().zip(starts) {
        let request = pb::ReplayRequest {
            subscription: name.full_name(),
            stream: stream.to_string(),
            from: Some(from),
        };
        let moved = Box::pin(client.replay(&target, request)).await;
        let moved = moved.with_context(|| format!("replay stream {stream}"))?;
        let json = json!({
            "stream": stream.as_str(), "position": token(from), "moved_shard_count": moved,
        });
        output.print(&describe(stream, from.offset, moved), &name.to_json(&json))?;
    }
    print_notice(&next_steps(&subscription.summary));
    Ok(())
}

/// Returns those of the subscription's `streams` that the arguments select.
fn choose_streams(
    args: &ReplayArgs,
    name: &SubscriptionName,
    mut streams: Vec<String>,
) -> anyhow::Result<Vec<StreamName>> {
    if let Some(stream) = &args.stream {
        let stream = name.qualify(stream.as_str());
        streams.retain(|it| *it == stream);
        ensure!(!streams.is_empty(), name.lacks_stream(&stream));
    }
    ensure!(
        args.start.from_offset.is_none() || streams.len() <= 1,
        "subscription {name} has several streams; pass --stream, or --since for all of them"
    );
    streams.iter().map(|it| Ok(it.parse()?)).collect()
}

fn describe(stream: &StreamName, offset: u64, moved_shards: u32) -> String {
    if moved_shards == 0 {
        return format!(
            "nothing moved in stream {stream}, because no shard is past offset {offset}; to go \
             forward, use `pyramid sub skip`, or `pyramid sub move` after a trim"
        );
    }
    let shards = pluralize(moved_shards.into(), "shard");
    format!("moved {shards} of stream {stream} to offset {offset}")
}
