//! `pyramid sub apply`, `scale`, `remove`, `pause`, `resume` and `retry`.

use std::time::Duration;

use anyhow::ensure;
use pyramid_protocol::limits::{
    PARKED_IN_A_ROW_MAX, SHARDS_MAX, SUBSCRIPTION_STREAMS_MAX, UNUSED_POSITIONS_RETENTION_MS,
};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{ShardCount, StreamName};
use pyramid_runtime::{Clock, SystemClock, duration};
use serde_json::json;

use super::client::SubscriptionClient;
use super::model::{Change, StreamProgress, Summary, is_raise};
use super::status::STREAM_ROWS_MAX;
use super::writer;
use crate::admin::{AdminConnection, CallerIdentity};
use crate::backend::BackendArgs;
use crate::certificates::IdentityArg;
use crate::output::{Output, confirm, format_time, pluralize, print_notice};

const POSITIONS_RETENTION_DAYS: u64 = UNUSED_POSITIONS_RETENTION_MS / 86_400_000;
/// The longest `--park-after`, as in a Subscription object.
const PARK_AFTER_MAX: Duration = Duration::from_secs(7 * 86_400);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid sub apply billing --stream orders --attach spiffe://example.org/ns/shop/sa/billing
  pyramid sub apply billing --stream orders --attach billing --park-to billing-parked
  pyramid sub apply billing --stream orders --attach billing --mode Exclusive --shards 8
  pyramid sub apply mailer --stream orders --attach mailer --at-least-once

With that identity, `pyramid-pusher --subscriptions billing` can then push the streams that it may
read; allow that with `pyramid stream grant --read`. Repeating the command replaces these settings,
and keeps the skips, a pause and the applications' positions.

The stream for --park-to must exist in the namespace of the pushed streams, allow the pusher to
append, and have no readers that they lack. Otherwise a rejected record halts its stream.")]
pub(super) struct ApplyArgs {
    /// Name of the subscription.
    name: String,

    /// Stream to push. Repeat the flag for several streams.
    #[arg(long = "stream", required = true, value_name = "STREAM")]
    streams: Vec<StreamName>,

    /// Identity in the certificate of a pusher that may attach. Repeat the flag for several
    /// identities. Required with TLS.
    #[arg(long, value_name = "IDENTITY")]
    attach: Vec<IdentityArg>,

    /// Which of the attached pushers receive a record.
    #[arg(long, value_enum, default_value_t = DeliveryMode::Broadcast, value_name = "MODE",
        default_value_if("at_least_once", "true", "Exclusive"))]
    mode: DeliveryMode,

    /// Divide each stream by key into 1, 2, 4, ... 64 shards, which are pushed in parallel. The
    /// number is never lowered. Default: 1, or the current number.
    #[arg(long, value_name = "N", value_parser = parse_shards)]
    shards: Option<ShardCount>,

    /// Where an application starts that has no position.
    #[arg(long, value_enum, default_value_t = StartFrom::Earliest, value_name = "START")]
    start_from: StartFrom,

    /// Push only archived records, so that a recovery from the Writer's bucket halts no stream. This
    /// adds about one archive interval of latency. A recovery still loses acknowledged appends that
    /// were not archived, unless their producer resends them.
    #[arg(long)]
    archived_only: bool,

    /// Post each record to an HTTP endpoint as a CloudEvent, which a status of 2xx acknowledges, and
    /// store the position in the Writer. It implies --mode Exclusive, and cannot be changed later.
    #[arg(long)]
    at_least_once: bool,

    #[command(flatten)]
    parking: ParkingArgs,
}

/// The values of `--mode`, which are spelled as in a Subscription object.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
#[value(rename_all = "PascalCase")]
enum DeliveryMode {
    /// Every pusher receives every record.
    Broadcast,
    /// Each stream or shard goes to one pusher at a time.
    Exclusive,
}

/// The values of `--start-from`, which are spelled as in a Subscription object.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
#[value(rename_all = "PascalCase")]
enum StartFrom {
    /// At the oldest record of each stream.
    Earliest,
    /// At the current end of each stream. In Broadcast mode, at its end when each pusher first runs.
    Latest,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid sub scale dev-orders --shards 8

Each stream is divided by key into shards. They are pushed in parallel, each in order, and spread
over the Pods of an Exclusive subscription. This also works while delivery runs, and on a backlog.

The number is never lowered, so check the handler with `pyramid test-app` first. On a cluster, this
sets spec.delivery.shards; if you keep the Subscription in Git, copy it there.")]
pub(super) struct ScaleArgs {
    /// Name of the subscription.
    name: String,

    /// New number of shards: 2, 4, 8, 16, 32 or 64.
    #[arg(long, value_name = "N", value_parser = parse_shards)]
    shards: ShardCount,

    /// Do not ask for confirmation. Required if standard input is not a terminal.
    #[arg(long)]
    yes: bool,
}

fn parse_shards(text: &str) -> Result<ShardCount, String> {
    let count = text.parse::<u32>().ok().filter(|count| *count > 0);
    count
        .and_then(|count| ShardCount::new(count).ok())
        .ok_or_else(|| format!("expected a power of two from 1 to {SHARDS_MAX}"))
}

/// The flags that park rejected records.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ParkingArgs {
    /// Append records that the application rejects to this stream, and continue without them.
    /// Default: halt at a rejected record.
    #[arg(long, value_name = "STREAM")]
    park_to: Option<StreamName>,

    /// Park at most this many records in a row, up to 1000. The next rejection halts its stream.
    #[arg(long, value_name = "N", default_value_t = 10, requires = "park_to",
        value_parser = clap::value_parser!(u32).range(1..=i64::from(PARKED_IN_A_ROW_MAX)))]
    park_max_in_a_row: u32,

    /// Also park a record once an at-least-once endpoint has failed on it for this long, such as 5m.
    /// Timeouts, broken connections, 401, 403, 408, 429 and 502 to 504 never count.
    #[arg(long, value_name = "DURATION", requires_all = ["park_to", "at_least_once"],
        value_parser = duration::within(Duration::from_secs(1)..=PARK_AFTER_MAX))]
    park_after: Option<Duration>,
}

impl ParkingArgs {
    pub(crate) fn to_request(&self) -> Option<pb::Parking> {
        let stream = self.park_to.as_ref()?.to_string();
        let after_ms = self.park_after.unwrap_or_default().as_millis();
        Some(pb::Parking {
            stream,
            max_in_a_row: self.park_max_in_a_row,
            after_ms: after_ms.try_into().unwrap_or(u32::MAX),
        })
    }
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid sub remove billing

Its pushers stop pushing, and its skips are deleted. The streams and the applications' positions
are not affected. On a cluster, this deletes the Subscription object.

The positions of an at-least-once subscription stay for 7 days, and a new one of its name continues
at them.")]
pub(super) struct RemoveArgs {
    /// Name of the subscription.
    name: String,

    /// Do not ask for confirmation if the subscription has skips.
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid sub pause dev-orders

Pushers stay attached, and a push that is under way may still complete. Producers and retention
continue, so watch the lag with `pyramid sub ls`. On a cluster, this sets spec.state.

A pause is not enough to change the application's database; follow docs/guides/change-a-database.md.")]
pub(super) struct PauseArgs {
    /// Name of the subscription.
    pub(super) name: String,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid sub resume dev-orders

Each application continues at its stored position.")]
pub(super) struct ResumeArgs {
    /// Name of the subscription.
    pub(super) name: String,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid sub retry dev-orders

Run this after you have fixed the cause of a rejection. No Pod is restarted, and if the application
rejects the record again, its stream halts again. A subscription that parks records starts to count
those in a row again. On a cluster, this changes the annotation pyramid.dev/retry.")]
pub(super) struct RetryArgs {
    /// Name of the subscription.
    name: String,
}

pub(super) async fn apply(
    args: ApplyArgs,
    mut admin: AdminConnection,
    output: &mut Output,
) -> anyhow::Result<()> {
    let ApplyArgs {
        name,
        streams,
        attach,
        mode,
        shards,
        start_from,
        archived_only,
        at_least_once,
        parking,
    } = args;
    ensure!(
        !at_least_once || matches!(mode, DeliveryMode::Exclusive),
        "--at-least-once needs --mode Exclusive"
    );
    ensure!(
        !attach.is_empty() || *admin.caller() == CallerIdentity::Anonymous,
        "no pusher could attach; pass --attach with the identity in its certificate"
    );
    let resolve = |it| Ok(admin.resolve_identity(it)?.as_str().to_owned());
    let service_accounts = attach.iter().map(resolve).collect::<anyhow::Result<_>>()?;
    let mode = match mode {
        DeliveryMode::Broadcast => pb::DeliveryMode::Broadcast,
        DeliveryMode::Exclusive => pb::DeliveryMode::Exclusive,
    };
    let start_from = match start_from {
        StartFrom::Earliest => pb::StartFrom::Earliest,
        StartFrom::Latest => pb::StartFrom::Latest,
    };
    let wanted = pb::PutSubscription {
        object: Some(pb::ObjectRef {
            uid: name.clone(),
            ..Default::default()
        }),
        name: name.clone(),
        streams: streams.iter().map(StreamName::to_string).collect(),
        start_from: start_from.into(),
        mode: mode.into(),
        archived_only,
        at_least_once,
        service_accounts,
        parking: parking.to_request(),
        shards: shards.map_or(0, ShardCount::get),
        ..pb::PutSubscription::default()
    };
    let is_new = writer::declare(&mut admin, &wanted).await?;
    let verb = if is_new { "created" } else { "updated" };
    output.print(
        &format!("{verb} subscription {name}"),
        &json!({ "name": name, "created": is_new }),
    )
}

pub(super) async fn scale(
    args: ScaleArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let mut client = SubscriptionClient::open(backend).await?;
    let name = client.resolve(&args.name);
    let shards = args.shards.get();
    let subscription = client.get(&name, 1).await?;
    let summary = subscription.summary;
    if is_raise(&name, summary.shards, shards)? {
        check_total(&summary, shards)?;
        if !args.yes {
            print_notice(if subscription.at_least_once {
                "The number of shards can never be lowered again. The endpoint gets more requests \
                 at once, and the raise can repeat as many records as a crash."
            } else {
                "The number of shards can never be lowered again. Check the handler with `pyramid \
                 test-app` first: if it ignores `cursor` or `positions`, delivery halts until it \
                 is fixed."
            });
            confirm(&format!("Raise subscription {name} to {shards} shards?")).await?;
        }
    }
    let changed = client.update(&name, &Change::RaiseShards(shards)).await?;
    let count = pluralize(shards.into(), "shard");
    let lines = if changed {
        vec![
            format!("raised subscription {name} to {count}"),
            next_steps(&summary),
        ]
    } else {
        vec![format!("subscription {name} already has {count}")]
    };
    output.advise(
        lines,
        [name.to_json(&json!({ "changed": changed, "shard_count": shards }))],
    )
}

/// The API server cannot check this limit for a selector, and would not let the raise be undone.
fn check_total(summary: &Summary, shards: u32) -> anyhow::Result<()> {
    let streams = summary.stream_count.unwrap_or(0);
    ensure!(
        streams.saturating_mul(shards.into()) <= SUBSCRIPTION_STREAMS_MAX as u64,
        "{streams} streams with {shards} shards each exceed the limit of \
         {SUBSCRIPTION_STREAMS_MAX} shards in total; use several subscriptions"
    );
    Ok(())
}

pub(super) async fn remove(
    args: RemoveArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let mut client = SubscriptionClient::open(backend).await?;
    let name = client.resolve(&args.name);
    let skips = if args.yes {
        0
    } else {
        client.get(&name, 1).await?.skips.len() as u64
    };
    if skips > 0 {
        let skips = pluralize(skips, "skip");
        print_notice(&format!(
            "This deletes {skips}, so a later replay delivers those records."
        ));
        confirm(&format!("Remove subscription {name}?")).await?;
    }
    let removed = client.remove(&name).await?;
    let skips = removed.skip_count;
    let more = match skips {
        0 => String::new(),
        _ => format!(" and its {}", pluralize(skips as u64, "skip")),
    };
    let json = name.to_json(&json!({ "removed_skip_count": skips }));
    let mut lines = vec![format!("removed subscription {name}{more}")];
    if removed.at_least_once {
        lines.push(format!(
            "Its positions stay for {POSITIONS_RETENTION_DAYS} days, and a new at-least-once \
             subscription of this name continues at them."
        ));
    }
    output.advise(lines, [json])
}

pub(super) async fn set_paused(
    name: &str,
    paused: bool,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let mut client = SubscriptionClient::open(backend).await?;
    let name = client.resolve(name);
    let changed = client.update(&name, &Change::SetPaused(paused)).await?;
    let text = match (paused, changed) {
        (true, true) => {
            format!(
                "paused subscription {name}; continue with {}",
                name.command("resume")
            )
        }
        (true, false) => format!("subscription {name} is already paused"),
        (false, true) => format!("resumed subscription {name}"),
        (false, false) => format!("subscription {name} is not paused"),
    };
    output.advise(
        [text],
        [name.to_json(&json!({ "changed": changed, "paused": paused }))],
    )
}

pub(super) async fn retry(
    args: RetryArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let mut client = SubscriptionClient::open(backend).await?;
    let name = client.resolve(&args.name);
    let subscription = client.get(&name, STREAM_ROWS_MAX).await?;
    if subscription.streams.iter().any(StreamProgress::needs_move) {
        print_notice(&format!(
            "warning: a stream lacks the position of the application, which a retry does not fix; \
             {} shows the command that does",
            name.command("status")
        ));
    }
    let token = format_time(SystemClock.wall_ms());
    client
        .update(
            &name,
            &Change::Retry {
                token: token.clone(),
            },
        )
        .await?;
    let lines = [
        format!("requested a retry of subscription {name}"),
        "Its pushers deliver rejected records again, and end their backoffs.".to_owned(),
        next_steps(&subscription.summary),
    ];
    output.advise(lines, [name.to_json(&json!({ "retry_token": token }))])
}

/// Returns what a change is still waiting for, and how to watch its effect.
pub(super) fn next_steps(summary: &Summary) -> String {
    let name = &summary.name;
    let obstacle = if summary.paused {
        format!("Nothing happens until you run {}. ", name.command("resume"))
    } else if summary.pushers == Some(0) {
        "Nothing happens until a pusher is attached. ".to_owned()
    } else {
        String::new()
    };
    format!(
        "{obstacle}Watch the progress with {}.",
        name.command("status")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_are_limited_alone_and_in_total() {
        let valid = ["0", "1", "3", "64", "128"].map(|text| parse_shards(text).is_ok());
        assert_eq!(valid, [false, true, false, true, false]);
        let with = |count| Summary {
            stream_count: Some(count),
            ..Summary::default()
        };
        assert_eq!(
            [16, 17].map(|count| check_total(&with(count), 64).is_ok()),
            [true, false]
        );
    }
}
