//! `pyramid sub skip`, `move` and `unskip`.
//!
//! What a command is about to do goes to standard error, and its result to standard output.

mod checks;

use std::io::{self, IsTerminal};
use std::ops::Range;

use anyhow::{anyhow, bail, ensure};
use bytes::Bytes;
use pyramid_protocol::limits::SKIP_REASON_BYTES_MAX;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{PositionToken, ShardCount, StreamName};
use serde_json::json;

use self::checks::{
    affected_cursors, check_move_target, divergence_warning, extent, find_skip, key_argument,
    key_mismatch, list_skips, move_consequence, move_end, overlaps, position_without_record,
    range_notice, shard_warning, skip_warning,
};
use super::client::SubscriptionClient;
use super::manage::next_steps;
use super::model::{Change, Skip, StreamProgress, Subscription, Summary, is_new_skip, token};
use super::moves::{MOVE_POLL_INTERVAL, MOVE_WAIT_MAX, unique_reason};
use super::record::{self, RecordLookup};
use super::status::STREAM_ROWS_MAX;
use crate::backend::BackendArgs;
use crate::exit::UsageError;
use crate::output::{
    Output, ask, confirm, escape_for_terminal, pluralize, print_notice, print_quotation,
};
use crate::records::key;
use crate::records::offset::OffsetArg;

/// The arguments that select a stream of a subscription.
#[derive(Debug, clap::Args)]
struct StreamArgs {
    /// Name of the subscription.
    #[arg(value_name = "NAME")]
    name: String,

    /// Name of the stream. On a cluster, its namespace defaults to that of the Subscription.
    #[arg(long, value_name = "STREAM")]
    stream: StreamName,
}

#[derive(Debug, clap::Args)]
struct ConfirmArgs {
    /// Why this is necessary, in up to 256 bytes. It is stored in the subscription. Default: ask on the
    /// terminal.
    #[arg(long, value_name = "TEXT", value_parser = parse_reason)]
    reason: Option<String>,

    /// Do not ask for confirmation. Required if standard input is not a terminal.
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid sub skip dev-orders --stream orders --offset 7 --reason 'unknown item'
  pyramid sub skip dev-orders --stream orders --offset 8 --reason 'ticket 4711' --yes
  pyramid sub skip dev-orders --stream orders --offset 9 --to 99 --reason 'bad batch' --yes
  pyramid sub skip dev-orders --stream orders --offset 99 --to 1250 --key a --reason bad --yes

The command shows the record, or both ends and the size of a range, and asks for confirmation.
The records stay in the stream, but no pusher of this subscription delivers them, not even good ones
inside a range, and not in a later replay. Only with --park are they copied to the parking stream.
The application receives a push without records instead, which moves its position past them.
It warns if another Pod or shard may have applied some of them already.

A subscription holds up to 100 skips. A range counts as one, and can replace others in a full list.
`pyramid sub status` lists them, and `pyramid sub unskip` removes one. On a cluster they are in
spec.skips; if you keep the Subscription in Git, copy them there.")]
pub(super) struct SkipArgs {
    #[command(flatten)]
    target: StreamArgs,

    /// Offset or position of the first record.
    #[arg(long, value_name = "OFFSET")]
    offset: OffsetArg,

    /// Offset or position at which the range ends (exclusive). Default: skip only one record.
    #[arg(long = "to", value_name = "OFFSET")]
    to_offset: Option<OffsetArg>,

    /// Skip only the records with this key, which is percent-encoded. Default: all records.
    #[arg(long, value_name = "KEY", value_parser = key::parse_flag)]
    key: Option<Bytes>,

    /// Copy each record to the subscription's parking stream first, so that it can be delivered
    /// later.
    #[arg(long)]
    park: bool,

    #[command(flatten)]
    confirm: ConfirmArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid sub move dev-orders --stream orders --from 4711:1:20 --to 4711:1:500 --reason trimmed
  pyramid sub move dev-orders --stream orders --from 4711:1:20 --through 90 --to 4711:1:500 \\
    --reason trimmed

Delivery halts if the stream lacks the application's position, because it was trimmed, recreated or
recovered with data loss, or if the next records are lost. `pyramid sub status` then prints this
command with both positions. After a recovery, `pyramid sub halted` moves many at once.
To move an at-least-once subscription back, or to replace its lost positions, use `pyramid sub replay`.

A move accepts that the application's data no longer matches the stream. If that is not acceptable,
rebuild the data instead. The move applies only while an application is halted at exactly --from,
or between --from and --through, and counts as one of the subscription's 100 skips. In a stream that
was imported from an export, each shard continues after the records that it has applied.

A move applies once, in the Pods that are running now. It never moves a backup that is restored
later. If a Pod starts later and halts, repeat the command. The command waits up to 60 s for delivery
to continue, and then removes the move. Otherwise, it prints how to remove the move.")]
pub(super) struct MoveArgs {
    #[command(flatten)]
    target: StreamArgs,

    /// Position at which the application is halted.
    #[arg(long, value_name = "ID:EPOCH:OFFSET")]
    from: PositionToken,

    /// Also move the shards that are halted after --from, up to this offset (inclusive).
    #[arg(long, value_name = "OFFSET")]
    through: Option<OffsetArg>,

    /// Position at which it continues.
    #[arg(long, value_name = "ID:EPOCH:OFFSET")]
    to: PositionToken,

    #[command(flatten)]
    confirm: ConfirmArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid sub unskip dev-orders --stream orders --offset 9

An application that has passed the record does not go back. One that reaches it later, for example
in a replay, receives it.")]
pub(super) struct UnskipArgs {
    #[command(flatten)]
    target: StreamArgs,

    /// Offset or position at which the skip or the move starts.
    #[arg(long, value_name = "OFFSET")]
    offset: OffsetArg,

    /// Percent-encoded key of the skip, if it has one.
    #[arg(long, value_name = "KEY", value_parser = key::parse_flag)]
    key: Option<Bytes>,
}

pub(super) fn parse_reason(text: &str) -> Result<String, String> {
    if text.trim().is_empty() || text.len() > SKIP_REASON_BYTES_MAX {
        return Err(format!(
            "expected a reason of 1 to {SKIP_REASON_BYTES_MAX} bytes"
        ));
    }
    if text == "TEXT" {
        return Err("replace TEXT with the reason, which is kept for the audit".to_owned());
    }
    Ok(text.to_owned())
}

/// Returns the reason of the flag, or asks for one.
pub(super) async fn require_reason(flag: Option<String>) -> anyhow::Result<String> {
    if let Some(reason) = flag {
        return Ok(reason);
    }
    let advice = "nothing was changed; pass --reason, because standard input is not a terminal";
    ensure!(io::stdin().is_terminal(), UsageError(advice.to_owned()));
    let answer = ask("Reason, which is stored in the subscription:").await?;
    parse_reason(answer.trim()).map_err(|error| anyhow!("{error}; nothing was changed"))
}

/// One stream of a subscription, whose `streams` contains only the reports on that stream.
struct SubscribedStream {
    client: SubscriptionClient,
    subscription: Subscription,
    stream: StreamName,
}

impl SubscribedStream {
    async fn open(args: &StreamArgs, backend: BackendArgs) -> anyhow::Result<Self> {
        let mut client = SubscriptionClient::open(backend).await?;
        let name = client.resolve(&args.name);
        let stream: StreamName = name.qualify(args.stream.as_str()).parse()?;
        let mut subscription = client.get(&name, STREAM_ROWS_MAX).await?;
        subscription
            .streams
            .retain(|progress| progress.stream == stream.as_str());
        Ok(Self {
            client,
            subscription,
            stream,
        })
    }

    async fn ensure_subscribed(&mut self) -> anyhow::Result<()> {
        let Self {
            client,
            subscription,
            stream,
        } = self;
        let name = &subscription.summary.name;
        ensure!(
            client.has_stream(name, stream.as_str()).await?,
            name.lacks_stream(stream.as_str())
        );
        Ok(())
    }

    /// Shows the record at `offset` and returns its position, and its key if it can be read.
    async fn show_record(&self, offset: u64) -> anyhow::Result<(pb::Position, Option<Bytes>)> {
        let Self {
            client,
            subscription,
            stream,
        } = self;
        let name = &subscription.summary.name;
        let lookup = async {
            record::read_record(&client.stream_target(name, stream).await?, stream, offset).await
        };
        match lookup.await {
            Ok(RecordLookup::Found {
                at,
                time_ms,
                record,
            }) => {
                print_notice(&format!("record at offset {offset} of stream {stream}:"));
                record::describe(at, time_ms, &record)
                    .iter()
                    .for_each(|line| print_quotation(line));
                Ok((at, Some(record.key)))
            }
            Ok(RecordLookup::NotAppended { next_offset }) => bail!(
                "stream {stream} has no record at offset {offset}, because its next offset is \
                 {next_offset}; find the offset with {}",
                name.command("status")
            ),
            Ok(RecordLookup::Trimmed { first_offset }) => bail!(
                "the record at offset {offset} was trimmed, and stream {stream} starts at offset \
                 {first_offset}; if an application is halted before that, run the `pyramid sub \
                 move` that {} shows",
                name.command("status")
            ),
            Err(error) => {
                let cause = escape_for_terminal(&format!("{error:#}")).into_owned();
                let Some(at) = position_without_record(subscription, stream.as_str(), offset)
                else {
                    bail!(
                        "without reading the record, only the offset at which the application has \
                         rejected one can be skipped, and the read failed: {cause}"
                    );
                };
                print_notice(&format!("warning: the record cannot be shown: {cause}"));
                print_notice(&format!(
                    "using position {} from the subscription",
                    token(at)
                ));
                Ok((at, None))
            }
        }
    }

    /// Returns an offset in the stream and epoch of `at`. A position of an earlier epoch must have
    /// survived with the next `records` records.
    async fn resolve(
        &self,
        offset: OffsetArg,
        at: pb::Position,
        records: u64,
    ) -> anyhow::Result<u64> {
        if let Ok(offset) = offset.resolve(at.stream_id, at.epoch) {
            return Ok(offset);
        }
        let Self {
            client,
            subscription,
            stream,
        } = self;
        let target = client
            .stream_target(&subscription.summary.name, stream)
            .await?;
        let offset = offset
            .in_epoch(&target.client().await?, stream, at.epoch, records)
            .await;
        offset.resolve(at.stream_id, at.epoch)
    }

    /// Returns the end of a range that starts at `at`. It must not cover future records.
    async fn check_end(&self, at: pb::Position, to_offset: OffsetArg) -> anyhow::Result<u64> {
        let Self {
            client,
            subscription,
            stream,
        } = self;
        let end = self.resolve(to_offset, at, 0).await?;
        ensure!(
            end > at.offset,
            "--to is exclusive, so it must be above {}",
            at.offset
        );
        let name = &subscription.summary.name;
        let range =
            async { record::read_range(&client.stream_target(name, stream).await?, stream).await };
        let next_offset = match range.await {
            Ok(range) => range.next_offset,
            Err(error) => subscription
                .streams
                .iter()
                .find_map(|it| it.next_offset)
                .ok_or(error)?,
        };
        ensure!(
            end <= next_offset,
            "--to is beyond the end of stream {stream}, whose next offset is {next_offset}; \
             future records cannot be skipped, but rejected ones can be parked"
        );
        Ok(end)
    }

    /// Shows how many records of a range have the key. Fails if none has it, as after a typo.
    async fn show_matches(&self, offsets: Range<u64>, key: &[u8]) -> anyhow::Result<()> {
        let Self {
            client,
            subscription,
            stream,
        } = self;
        let count = async {
            let target = client
                .stream_target(&subscription.summary.name, stream)
                .await?;
            record::count_key(&target, stream, offsets, key).await
        };
        let key = key_argument(key);
        match count.await {
            Ok(0) => bail!("no record in the range has the key {key}, so nothing would be skipped"),
            Ok(count) => {
                print_notice(&format!(
                    "The range has {} with key {key}.",
                    pluralize(count, "record")
                ));
            }
            Err(error) => print_notice(&format!(
                "warning: the records with key {key} cannot be counted: {}",
                escape_for_terminal(&format!("{error:#}"))
            )),
        }
        Ok(())
    }

    /// Shows the records on both sides of the end of a range, so that a wrong end is noticed.
    async fn show_end(&self, first: u64, end: u64, has_key: bool) {
        let Self {
            client,
            subscription,
            stream,
        } = self;
        // The last record may have another key, and is then delivered.
        let last = if has_key {
            "last record of the range"
        } else {
            "last skipped record"
        };
        let sides = [(last, end - 1), ("first record after the range", end)];
        for (what, offset) in sides.into_iter().filter(|(_, offset)| *offset > first) {
            let lookup = async {
                let target = client
                    .stream_target(&subscription.summary.name, stream)
                    .await?;
                record::read_record(&target, stream, offset).await
            };
            match lookup.await {
                Ok(RecordLookup::Found {
                    at,
                    time_ms,
                    record,
                }) => {
                    print_notice(&format!("{what}, at offset {offset}:"));
                    record::describe(at, time_ms, &record)
                        .iter()
                        .for_each(|line| print_quotation(line));
                }
                Ok(RecordLookup::NotAppended { .. }) => {
                    print_notice("The range extends to the end of the stream.");
                }
                Ok(RecordLookup::Trimmed { .. }) | Err(_) => {
                    print_notice(&format!(
                        "warning: the {what}, at offset {offset}, cannot be read"
                    ));
                }
            }
        }
    }

    /// Adds the skip after printing `notices` and asking `question`. Returns whether it is new.
    async fn add(
        &mut self,
        skip: &Skip,
        notices: &[String],
        question: Option<&str>,
    ) -> anyhow::Result<bool> {
        let name = &self.subscription.summary.name;
        if !is_new_skip(name, &self.subscription.skips, skip)? {
            return Ok(false);
        }
        notices.iter().for_each(|notice| print_notice(notice));
        if let Some(question) = question {
            confirm(question).await?;
        }
        self.client
            .update(name, &Change::AddSkip(skip.clone()))
            .await
    }

    /// Removes a move once it has ended a halt. Returns whether it was removed.
    async fn finish_move(&mut self, skip: &Skip) -> bool {
        let Self {
            client,
            subscription,
            ..
        } = self;
        // Without a halt that can be seen to end, a stale status would look like success.
        if !subscription.summary.is_active()
            || !subscription.streams.iter().any(StreamProgress::needs_move)
        {
            return false;
        }
        let name = &subscription.summary.name;
        print_notice(&format!(
            "The move is stored. Waiting up to {} s for delivery to continue; if you interrupt \
             this, remove the move later with {}.",
            MOVE_WAIT_MAX.as_secs(),
            skip.unskip_command(name)
        ));
        if !wait_for_move(skip, async || {
            Box::pin(client.get(name, STREAM_ROWS_MAX)).await
        })
        .await
        {
            return false;
        }
        let removed = client.update(name, &Change::RemoveSkip(skip.clone())).await;
        if let Err(error) = &removed {
            let cause = escape_for_terminal(&format!("{error:#}")).into_owned();
            print_notice(&format!("warning: the move cannot be removed: {cause}"));
        }
        removed.is_ok()
    }
}

/// Polls the status until the move is finished. Returns `false` after [`MOVE_WAIT_MAX`].
async fn wait_for_move(
    skip: &Skip,
    mut status: impl AsyncFnMut() -> anyhow::Result<Subscription>,
) -> bool {
    let poll = async {
        while !status().await.is_ok_and(|it| it.has_finished_move(skip)) {
            tokio::time::sleep(MOVE_POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(MOVE_WAIT_MAX, poll).await.is_ok()
}

pub(super) async fn skip(
    args: SkipArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let SkipArgs {
        target,
        offset,
        to_offset,
        key,
        park,
        confirm: ConfirmArgs { reason, yes },
    } = args;
    let mut target = SubscribedStream::open(&target, backend).await?;
    target.ensure_subscribed().await?;
    ensure!(
        !park || target.subscription.park_to.is_some(),
        "--park needs a parking stream; set spec.onReject.parkTo, or pass --park-to to \
         `pyramid sub apply` or `pyramid dev`"
    );
    let (at, first_key) = target.show_record(offset.get()).await?;
    target.resolve(offset, at, 1).await?;
    let to_offset = match to_offset {
        Some(to_offset) => Some(target.check_end(at, to_offset).await?),
        None => None,
    };
    let mismatch = key_mismatch(at.offset, first_key.as_deref(), key.as_deref());
    if let Some(end) = to_offset {
        target.show_end(at.offset, end, key.is_some()).await;
        if let Some(mismatch) = &mismatch {
            print_notice(&format!("warning: {mismatch}, so it is not skipped"));
        }
        if let Some(key) = &key {
            Box::pin(target.show_matches(at.offset..end, key)).await?;
        }
    } else if let Some(mismatch) = &mismatch {
        bail!("{mismatch}, so nothing would be skipped; pass --to for a range");
    }
    let Subscription {
        summary,
        streams,
        skips,
        ..
    } = &target.subscription;
    let name = summary.name.clone();
    let stream = target.stream.to_string();
    let only_key = key.clone().or(first_key.filter(|_| to_offset.is_none()));
    let cursors = affected_cursors(
        &stream,
        ShardCount::new(summary.shards)?,
        only_key.as_deref(),
    );
    let reports: Vec<_> = streams
        .iter()
        .filter(|it| cursors.contains(&it.cursor))
        .cloned()
        .collect();
    let key = key.unwrap_or_default();
    let skip = Skip {
        stream: stream.clone(),
        at,
        to_offset,
        key,
        park,
        resume_at: None,
        reason: require_reason(reason).await?,
    };
    let is_sharded_range = summary.shards > 1 && to_offset.is_some();
    let notices = [
        to_offset.map(|_| range_notice(&skip, skips)),
        // With another key, the reports may be those of another shard than the record's.
        skip_warning(&reports, &skip).filter(|_| mismatch.is_none()),
        divergence_warning(&reports, &skip),
        shard_warning(&reports, &cursors, at.offset).filter(|_| is_sharded_range),
    ];
    let notices: Vec<_> = notices.into_iter().flatten().collect();
    let offsets = extent(&skip);
    let verb = if park {
        "Park, and never deliver,"
    } else {
        "Never deliver"
    };
    let question = format!("{verb} {offsets} to subscription {name}?");
    let changed = target
        .add(&skip, &notices, (!yes).then_some(&question))
        .await?;
    let done = describe_result(&skip, &target.subscription, changed);
    let text = format!("{done}\n{}", next_steps(&target.subscription.summary));
    let json = name.to_json(&json!({ "changed": changed, "skip": skip.to_json() }));
    output.advise(text.lines(), [json])
}

/// Returns what a skip does, or that it has not `changed` the subscription.
fn describe_result(skip: &Skip, subscription: &Subscription, changed: bool) -> String {
    let name = &subscription.summary.name;
    let records = format!("{} of stream {}", extent(skip), skip.stream);
    if !changed {
        return format!("everything at {records} is already skipped in subscription {name}");
    }
    let rest = if skip.key.is_empty() {
        format!("then the records from offset {}", skip.end())
    } else {
        "the records with other keys as usual".to_owned()
    };
    let push = if subscription.at_least_once {
        "no request"
    } else {
        "a push without records"
    };
    let parking = subscription.park_to.as_ref().filter(|_| skip.park);
    let parking =
        parking.map(|to| format!(" A pusher copies each record to {to} when it gets there."));
    format!(
        "skipped {records} in subscription {name}\nAn application gets {push} there, and {rest}.{}",
        parking.unwrap_or_default()
    )
}

pub(super) async fn move_position(
    args: MoveArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let MoveArgs {
        target,
        from,
        through,
        to,
        confirm: ConfirmArgs { reason, yes },
    } = args;
    ensure!(from != to, "--from and --to are the same position");
    let mut target = SubscribedStream::open(&target, backend).await?;
    target.ensure_subscribed().await?;
    let SubscribedStream {
        client,
        subscription,
        stream,
    } = &target;
    let name = subscription.summary.name.clone();
    let at = from.0.into();
    let resume_at = to.0.into();
    let skip = Skip {
        stream: stream.to_string(),
        at,
        to_offset: through.map(|through| move_end(at, through)).transpose()?,
        key: Bytes::new(),
        park: false,
        resume_at: Some(resume_at),
        reason: unique_reason(&require_reason(reason).await?),
    };
    let mut notices = vec![move_consequence(at, resume_at)];
    notices.extend(through.map(|through| {
        format!(
            "Shards that are halted later, up to offset {}, continue there too.",
            through.get()
        )
    }));
    // A stored move may be older than the halt, or have an outdated target, so this one replaces it.
    let stored = subscription.skips.iter().cloned();
    let (replaced, kept): (Vec<_>, Vec<_>) =
        stored.partition(|it| it.covers(&skip) || it.contradicts(&skip));
    is_new_skip(&name, &kept, &skip)?;
    let range =
        async { record::read_range(&client.stream_target(&name, stream).await?, stream).await };
    match range.await {
        Ok(range) => check_move_target(range, resume_at)?,
        Err(error) => notices.push(format!(
            "warning: --to cannot be checked against the stream: {}",
            escape_for_terminal(&format!("{error:#}"))
        )),
    }
    let mut halted = subscription.streams.iter().filter(|it| it.needs_move());
    if !halted.any(|it| {
        it.accepted()
            .is_some_and(|position| skip.contains(position))
    }) {
        notices.push(format!(
            "warning: no application is reported as halted at {from} by a position that the stream \
             lacks; the move has an effect only if a running Pod is there"
        ));
    }
    let positions = format!("{} to {to} in stream {stream}", skip.origin());
    let question = format!("Move subscription {name} {positions}?");
    notices.iter().for_each(|notice| print_notice(notice));
    if !yes {
        confirm(&question).await?;
    }
    let changes = replaced.into_iter().map(Change::RemoveSkip);
    let change = Change::All(changes.chain([Change::AddSkip(skip.clone())]).collect());
    let changed = target.client.update(&name, &change).await?;
    let removed = Box::pin(target.finish_move(&skip)).await;
    let text = describe_move(&target.subscription.summary, &skip, &positions, removed);
    let json = json!({ "changed": changed, "removed": removed, "skip": skip.to_json() });
    output.advise(text.lines(), [name.to_json(&json)])
}

/// Returns the result of a move, and what is left to do.
fn describe_move(summary: &Summary, skip: &Skip, positions: &str, is_removed: bool) -> String {
    let name = &summary.name;
    if is_removed {
        return format!(
            "moved subscription {name} {positions}\nDelivery continues, so the move was removed. \
             If a Pod that was away halts there, run this command again."
        );
    }
    format!(
        "subscription {name} has the move {positions}, but it is not known to be finished\n{}\nIf a \
         Pod starts later and halts there, run this command again. Once the stream is delivered \
         again, remove the move with {}.",
        next_steps(summary),
        skip.unskip_command(name)
    )
}

pub(super) async fn unskip(
    args: UnskipArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let UnskipArgs {
        target,
        offset,
        key,
    } = args;
    let SubscribedStream {
        mut client,
        subscription,
        stream,
    } = SubscribedStream::open(&target, backend).await?;
    let inside = offset.get()..offset.get().saturating_add(1);
    if !subscription.skips.iter().any(|it| offset.matches(it.at))
        && let Some(skips) = list_skips(&subscription.skips, &inside, |it| {
            it.stream == stream.as_str()
        })
    {
        bail!(
            "no skip starts there, but these contain the offset: {skips}; pass one's position, and \
             --key if it has one"
        );
    }
    let key = key.unwrap_or_default();
    let skip = find_skip(&subscription, stream.as_str(), &key, |at| {
        offset.matches(at)
    })?;
    let name = &subscription.summary.name;
    let changed = client
        .update(name, &Change::RemoveSkip(skip.clone()))
        .await?;
    // A record that survived a recovery can be skipped in both epochs.
    let is_twin = |it: &&Skip| {
        it.at != skip.at
            && it.key == skip.key
            && pb::Position {
                epoch: skip.at.epoch,
                ..it.at
            } == skip.at
    };
    let effect = match (
        subscription.skips.iter().find(is_twin),
        overlaps(&subscription.skips, skip),
    ) {
        (_, Some(others)) => format!("these skips overlap it, and still apply: {others}"),
        (Some(twin), None) => {
            format!("the skip at {} may name the same record", token(twin.at))
        }
        (None, None) if skip.to_offset.is_some() && skip.resume_at.is_none() => {
            format!(
                "an application that reaches them now gets all records at {}",
                extent(skip)
            )
        }
        (None, None) => {
            "it no longer applies to an application that reaches that position".to_owned()
        }
    };
    let at = token(skip.at);
    let text =
        format!("removed the skip at {at} of stream {stream} from subscription {name}; {effect}");
    output.print(
        &text,
        &name.to_json(&json!({ "changed": changed, "skip": skip.to_json() })),
    )
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::v1::PushState;

    use super::*;
    use crate::commands::sub::model::tests::{at, progress, skip};

    #[test]
    fn reason_has_a_length_limit() {
        let is_valid = |len| parse_reason(&"x".repeat(len)).is_ok();
        let lens = [0, 1, SKIP_REASON_BYTES_MAX, SKIP_REASON_BYTES_MAX + 1];
        assert_eq!(lens.map(is_valid), [false, true, true, false]);
    }

    #[test]
    fn placeholder_is_not_a_reason() {
        assert_eq!(
            ["TEXT", "bad TEXT"].map(|it| parse_reason(it).is_ok()),
            [false, true]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn wait_for_a_move_outlasts_errors_but_has_a_limit() {
        let moved = Skip {
            resume_at: Some(at(9)),
            ..skip(4)
        };
        let finished = Subscription {
            summary: Summary {
                pushers: Some(1),
                ..Summary::default()
            },
            streams: vec![progress(PushState::Waiting, 9)],
            ..Subscription::default()
        };
        for (seconds, expected) in [(59, true), (61, false)] {
            let start = tokio::time::Instant::now();
            let status = async || -> anyhow::Result<Subscription> {
                ensure!(
                    start.elapsed().as_secs() >= seconds,
                    "the Writer is unavailable"
                );
                Ok(finished.clone())
            };
            assert_eq!(wait_for_move(&moved, status).await, expected);
        }
    }
}
