//! Implements `pyramid stream create`, `list`, `info`, `set-retention`, `seal`, `trim` and `remove`.

use std::time::Duration;

use anyhow::{Context, bail};
use pyramid_client::Client;
use pyramid_protocol::StreamName;
use pyramid_protocol::pb::v1::{self as pb, Reason};
use pyramid_runtime::{Clock as _, Entropy, SystemClock, SystemEntropy, duration, millis, size};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::erasures::{progress_json, progress_text};
use super::permissions::{PermissionArgs, update_stream};
use super::problems::{self, outbox_json};
use crate::admin::{CREATE_BATCH_LEN, create_request, grant_to_creator};
use crate::backend::{Backend, BackendArgs};
use crate::cluster;
use crate::connection::{AccessMethod, explain, explain_missing, get_stream};
use crate::exit::{ErrorList, UsageError};
use crate::output::{
    Output, escape_for_terminal, format_bytes, format_table, format_time, guard_pending_erasure,
    ignore_closed, known_time, pluralize, truncate_with_ellipsis, undo_hint,
};
use crate::preview::{Discard, retention_text};
use crate::records::offset::OffsetArg;

/// How long `seal --wait` waits for the next chunk to be uploaded.
const SHIP_TIMEOUT: Duration = Duration::from_secs(60);
const SHIP_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream create orders
  pyramid stream create invoices payments      # Create two streams
  pyramid stream create clicks --chunk-bytes 1MiB --chunk-age 1m
  pyramid stream create audit --append reports
  pyramid stream create visits --max-age 7d --max-bytes 10GiB

The creator of a stream can append to, read and manage it. With `pyramid dev`, applications that use
the pusher can also append and read. Use `pyramid stream grant` to add permissions later.

On a Kubernetes cluster, the command sets --max-age and --max-bytes once the Stream is ready. If the
Stream has reattached the records of an earlier Stream, the command sets no limit and fails. Then run
`pyramid stream set-retention`, which shows the records that a limit discards.")]
pub(super) struct CreateArgs {
    /// Stream names. Each is 1 to 512 bytes of UTF-8, without control characters and without
    /// leading or trailing spaces.
    #[arg(value_name = "STREAM", required = true)]
    names: Vec<StreamName>,

    /// Seal a chunk when it reaches this size (at most 64MiB). Default: the Writer's setting.
    #[arg(long, value_name = "SIZE", value_parser = size::within(1..=64 << 20))]
    chunk_bytes: Option<u64>,

    /// Seal a chunk when its oldest record reaches this age. Default: the Writer's setting. A
    /// longer age delays the deletion of trimmed records in all streams.
    #[arg(long, value_name = "DURATION",
        value_parser = duration::within(Duration::from_millis(1)..=Duration::MAX))]
    chunk_age: Option<Duration>,

    #[command(flatten)]
    retention: RetentionArgs,

    #[command(flatten)]
    permissions: PermissionArgs,

    /// Grant permissions only to the listed identities, not to the creator.
    #[arg(long, hide = true)]
    no_default_permissions: bool,

    /// Succeed if the stream already exists, and leave it unchanged.
    #[arg(long)]
    if_not_exists: bool,
}

pub(super) async fn create(
    args: CreateArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let CreateArgs {
        names,
        chunk_bytes,
        chunk_age,
        retention,
        permissions,
        no_default_permissions,
        if_not_exists,
    } = args;
    let settings = pb::StreamSettings {
        chunk_bytes: chunk_bytes.unwrap_or(0),
        chunk_age_ms: chunk_age.map_or(0, millis),
        retention_ms: retention.age_ms(),
        retention_bytes: retention.bytes(),
    };
    let target = match backend.resolve()? {
        Backend::Writer(target) => target,
        Backend::Cluster(cluster) => {
            let has_settings =
                chunk_bytes.is_some() || chunk_age.is_some() || no_default_permissions;
            if has_settings || !permissions.is_empty() {
                let all = names
                    .iter()
                    .map(StreamName::as_str)
                    .collect::<Vec<_>>()
                    .join(" ");
                bail!(
                    "permissions and chunk settings cannot be set by flags on a Kubernetes \
                     cluster; create the stream without them, then run `kubectl edit pstr {all}`"
                );
            }
            return create_objects(cluster, &names, &settings, if_not_exists, output).await;
        }
    };
    let mut admin = target.admin().await?;
    let mut permissions = permissions.resolve(&admin)?;
    if !no_default_permissions {
        grant_to_creator(&mut permissions, admin.caller())?;
    }
    let request_for = |name| {
        let uid = format!("pyramid-stream-create-{:016x}", SystemEntropy.u64());
        create_request(uid, name, settings, permissions.clone())
    };
    let mut refusals = Vec::new();
    for names in names.chunks(CREATE_BATCH_LEN) {
        let put = admin
            .put_streams(names.iter().map(request_for).collect())
            .await;
        let put = put.context("create streams")?;
        for (name, put) in names.iter().zip(put) {
            let refusal = match put {
                Ok(declared) => {
                    let created = format!("created stream {name}");
                    ignore_closed(output.print(&created, &created_json(&declared.stream)))?;
                    continue;
                }
                Err(refusal) => refusal,
            };
            if refusal.reason() != Reason::AlreadyExists {
                refusals.push(format!("create stream {name}: {}", refusal.message));
            } else if !if_not_exists {
                refusals.push(format!(
                    "stream {name} already exists; choose another name, or pass --if-not-exists to \
                     keep the existing stream"
                ));
            } else {
                let found = admin
                    .stream_config(name)
                    .await?
                    .and_then(|found| found.stream);
                let info = found.ok_or_else(|| explain_missing(name))?;
                let exists = format!("stream {name} already exists");
                ignore_closed(output.print(&exists, &created_json(&info)))?;
            }
        }
    }
    ErrorList::check(refusals)
}

/// Returns the fields that are also known on a cluster.
fn created_json(info: &pb::StreamInfo) -> Value {
    json!({ "name": info.name, "stream_id": info.stream_id })
}

/// Creates the streams as Stream objects on a cluster.
async fn create_objects(
    cluster: cluster::Args,
    names: &[StreamName],
    settings: &pb::StreamSettings,
    if_not_exists: bool,
    output: &mut Output,
) -> anyhow::Result<()> {
    let cluster = cluster.open().await?;
    let mut refusals = Vec::new();
    for name in names {
        let created = cluster
            .create_stream(name, settings, if_not_exists, output)
            .await;
        if let Err(error) = ignore_closed(created) {
            refusals.push(format!("{error:#}"));
        }
    }
    ErrorList::check(refusals)
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream seal orders --wait")]
pub(super) struct SealArgs {
    /// The name of the stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,

    /// Wait until the chunks are uploaded to the object store.
    #[arg(long)]
    wait: bool,
}

pub(super) async fn seal(
    args: SealArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let SealArgs { name, wait } = args;
    let (target, name) = backend.resolve_stream(name).await?;
    let access = target.access();
    let client = target.client().await?;
    let sealed = seal_stream(&client, &name, access, wait).await?;
    let text = if wait {
        format!("sealed and uploaded {name} up to offset {sealed}")
    } else {
        format!("sealed {name} up to offset {sealed}")
    };
    output.print(
        &text,
        &json!({ "stream": name.as_str(), "sealed_offset": sealed }),
    )
}

/// Seals the open chunk and, with `wait`, waits until it is uploaded. Returns the sealed offset.
async fn seal_stream(
    client: &Client,
    name: &StreamName,
    access: AccessMethod,
    wait: bool,
) -> anyhow::Result<u64> {
    let stream_id = get_stream(client, name, access).await?.stream_id;
    let request = pb::SealRequest {
        stream: name.to_string(),
        stream_id: Some(stream_id),
    };
    let sealed = client
        .seal(request)
        .await
        .map_err(|error| explain(name, access, error))?;
    let sealed = sealed.sealed_offset;
    if !wait {
        return Ok(sealed);
    }
    let mut shipped = None;
    let mut deadline = Instant::now() + SHIP_TIMEOUT;
    loop {
        let info = get_stream(client, name, access).await?;
        if info.stream_id != stream_id || info.shipped_offset >= sealed {
            return Ok(sealed);
        }
        if shipped.replace(info.shipped_offset) < Some(info.shipped_offset) {
            deadline = Instant::now() + SHIP_TIMEOUT;
        }
        if Instant::now() >= deadline {
            bail!(
                "sealed {name} up to offset {sealed}, but the upload is stuck at offset {}; the \
                 Writer keeps retrying, so check its log for the cause",
                info.shipped_offset
            );
        }
        sleep(SHIP_POLL_INTERVAL).await;
    }
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream trim orders 1000              # Discard records 0 to 999

Only `pyramid export --until` gets the records back, within the recovery window of an hour by default. By
default, they leave the object store within about three to six hours. A partly trimmed chunk stays
unless it is a merged one. To remove its trimmed records too, use `pyramid stream erase`.")]
pub(super) struct TrimArgs {
    /// The name of the stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,

    /// Offset or position of the oldest record to keep.
    #[arg(value_name = "OFFSET", allow_negative_numbers = true)]
    first_offset: OffsetArg,

    /// Trim without asking for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(super) async fn trim(
    args: TrimArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let TrimArgs {
        name,
        first_offset,
        yes,
    } = args;
    let (target, name) = backend.resolve_stream(name).await?;
    let access = target.access();
    let client = target.client().await?;
    let info = get_stream(&client, &name, access).await?;
    let first_offset = first_offset.in_epoch(&client, &name, info.epoch, 0).await;
    let first_offset = first_offset.resolve(info.stream_id, info.epoch)?;
    if !yes {
        let question = format!("Trim {name} to offset {first_offset}?");
        let discard = Discard::Before(first_offset);
        discard.confirm(&target, &name, &question).await?;
    }
    let stream_id = info.stream_id;
    let request = pb::TrimRequest {
        stream: name.to_string(),
        stream_id: Some(stream_id),
        first_offset,
    };
    let trimmed = client
        .trim(request)
        .await
        .map_err(|error| explain(&name, access, error))?;
    let first_offset = trimmed.first_offset;
    output.print(
        &format!(
            "trimmed {name} to offset {first_offset}; older records are no longer readable, and \
             chunks that contain only older records will be deleted after the recovery window. {}",
            undo_hint(name.as_str())
        ),
        &json!({ "stream": name.as_str(), "first_offset": first_offset }),
    )
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream remove orders

Only `pyramid export --until` gets the records back, within the recovery window of an hour by default. They
leave the object store and the Writer's volumes within about three such windows. On a Kubernetes
cluster, the deletionPolicy of the Stream object decides whether the records are deleted. By default,
they are retained. To show what a deletion discards, the command reads the stream as --service-account.")]
pub(super) struct RemoveArgs {
    /// The name of the stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,

    /// Remove the stream without asking for confirmation, unless that would drop a pending erasure.
    #[arg(long)]
    yes: bool,
}

pub(super) async fn remove(
    args: RemoveArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let RemoveArgs { name, yes } = args;
    let target = match backend.resolve()? {
        Backend::Writer(target) => target,
        Backend::Cluster(cluster) => {
            return cluster
                .open()
                .await?
                .remove_stream(&name, yes, output)
                .await;
        }
    };
    let mut admin = target.admin().await?;
    let found = admin
        .stream_config(&name)
        .await?
        .and_then(|found| found.stream);
    let pb::StreamInfo {
        stream_id,
        next_offset,
        erasure,
        ..
    } = found.ok_or_else(|| explain_missing(&name))?;
    if erasure.is_some() {
        guard_pending_erasure(name.as_str(), yes)?;
    }
    if !yes {
        let question = format!("Remove {name} and its records?");
        Discard::All.confirm(&target, &name, &question).await?;
    }
    let remaining = admin.delete_stream(&name, stream_id).await?;
    let json = json!({
        "stream": name.as_str(),
        "stream_id": stream_id,
        "remaining_object_count": remaining,
        "deletion_policy": null,
    });
    let objects = match remaining {
        0 => "the stream has no objects in the object store".to_owned(),
        _ => format!(
            "its {} will be deleted from the object store after the recovery window",
            pluralize(remaining, "object")
        ),
    };
    let mut sentences = vec![format!(
        "removed stream {name}; its records are no longer readable, and {objects}"
    )];
    // Records that are in no chunk yet are in the archive.
    if next_offset > 0 {
        sentences.push(undo_hint(name.as_str()));
    }
    if remaining > 0 && !target.has_object_directory() {
        let note = "A versioned bucket keeps old versions until a lifecycle rule deletes them";
        sentences.push(note.to_owned());
    }
    output.print(&sentences.join(". "), &json)
}

/// Longer names are truncated in the table, so that the other columns stay visible.
const NAME_CHARS_MAX: usize = 60;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream list                          # Long names are truncated, except in JSON
  pyramid stream list -A                       # On a cluster, list the streams of all namespaces
  pyramid stream list --prefix orders --output json | jq .next_offset")]
pub(super) struct ListArgs {
    /// List only streams whose names start with this prefix.
    #[arg(long, default_value = "", value_name = "TEXT")]
    prefix: String,

    /// List the streams of all namespaces. A single Writer always lists all streams.
    #[arg(short = 'A', long)]
    all_namespaces: bool,
}

pub(super) async fn list(
    args: ListArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let ListArgs {
        prefix,
        all_namespaces,
    } = args;
    let (streams, errors) = match backend.resolve()? {
        Backend::Writer(target) => (target.list_streams(&prefix).await?, Vec::new()),
        Backend::Cluster(cluster) if all_namespaces => {
            cluster.open().await?.list_all_streams(&prefix).await?
        }
        Backend::Cluster(cluster) => (
            cluster.open().await?.list_streams(&prefix).await?,
            Vec::new(),
        ),
    };
    let heading = ["NAME", "FIRST", "NEXT", "CHUNKS", "SHIPPED", "UNSHIPPED"];
    let rows: Vec<_> = streams.iter().map(table_row).collect();
    output.print_all(
        format_table(1, &heading, &rows),
        streams.iter().map(to_json),
    )?;
    ErrorList::check(errors)
}

fn table_row(info: &pb::StreamInfo) -> Vec<String> {
    let closed = if info.closed { " (closed)" } else { "" };
    vec![
        format!(
            "{}{closed}",
            truncate_with_ellipsis(&info.name, NAME_CHARS_MAX)
        ),
        info.first_offset.to_string(),
        info.next_offset.to_string(),
        info.chunk_count.to_string(),
        format_bytes(info.shipped_bytes),
        format_bytes(info.unshipped_bytes),
    ]
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream info orders
  pyramid stream info orders --output json | jq .outboxes

Each database that publishes to the stream has a line `outbox`, with its errors and its waiting rows.")]
pub(super) struct InfoArgs {
    /// The name of the stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,
}

pub(super) async fn info(
    args: InfoArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let InfoArgs { name } = args;
    let (target, name) = backend.resolve_stream(name).await?;
    let info = get_stream(&target.client().await?, &name, target.access()).await?;
    output.advise(to_text(&info), [to_json(&info)])
}

fn to_text(info: &pb::StreamInfo) -> Vec<String> {
    let settings = info.settings.unwrap_or_default();
    let or_default = |value: u64, text: String| match value {
        0 => "Writer default".to_owned(),
        _ => text,
    };
    let last = match info.last_time_ms {
        0 => "never".to_owned(),
        time_ms => format_time(time_ms),
    };
    let rows = [
        ("name", info.name.clone()),
        ("id", info.stream_id.to_string()),
        (
            "state",
            if info.closed {
                "closed for appends"
            } else {
                "open"
            }
            .to_owned(),
        ),
        ("epoch", info.epoch.to_string()),
        ("first offset", info.first_offset.to_string()),
        ("next offset", info.next_offset.to_string()),
        ("last append", last),
        ("producers", info.producer_count.to_string()),
        ("cursors", info.cursor_count.to_string()),
        ("shipped", format!("up to offset {}", info.shipped_offset)),
        (
            "chunks",
            format!("{}, {}", info.chunk_count, format_bytes(info.shipped_bytes)),
        ),
        ("unshipped", format_bytes(info.unshipped_bytes)),
        (
            "chunk size",
            or_default(settings.chunk_bytes, format_bytes(settings.chunk_bytes)),
        ),
        (
            "chunk age",
            or_default(
                settings.chunk_age_ms,
                format!("{} ms", settings.chunk_age_ms),
            ),
        ),
        ("retention", retention_text(&settings)),
    ];
    let lost = super::loss::describe(info).map(|text| ("lost", text));
    let accepted = (info.accepted_lost_records > 0).then(|| {
        (
            "accepted loss",
            pluralize(info.accepted_lost_records, "record"),
        )
    });
    let erasure = info
        .erasure
        .as_ref()
        .map(|it| ("erasure", progress_text(it)));
    let problems = problems::find(info, SystemClock.wall_ms());
    let advice = problems.into_iter().map(|it| ("warning", it.advice));
    rows.into_iter()
        .chain(lost)
        .chain(accepted)
        .chain(erasure)
        .chain(outbox_rows(info))
        .chain(advice)
        .filter(|(_, value)| !value.is_empty())
        .map(|(name, value)| format!("{name:<14}{}", escape_for_terminal(&value)))
        .collect()
}

fn outbox_rows(info: &pb::StreamInfo) -> Vec<(&'static str, String)> {
    let mut rows = Vec::new();
    for outbox in &info.outboxes {
        let source = match (outbox.pod.as_str(), outbox.cursor.as_str()) {
            ("", "") => String::new(),
            ("", cursor) => format!(" ({cursor})"),
            (pod, _) => format!(" (Pod {pod})"),
        };
        rows.push(("outbox", format!("{}{source}", outbox.summary)));
        rows.push(("", outbox.message.clone()));
    }
    if info.outboxes_omitted > 0 {
        rows.push(("outbox", format!("{} more", info.outboxes_omitted)));
    }
    rows
}

pub(crate) fn to_json(info: &pb::StreamInfo) -> Value {
    let settings = info.settings.unwrap_or_default();
    json!({
        "name": info.name,
        "stream_id": info.stream_id,
        "epoch": info.epoch,
        "first_offset": info.first_offset,
        "next_offset": info.next_offset,
        "shipped_offset": info.shipped_offset,
        "closed": info.closed,
        "last_time_ms": known_time(info.last_time_ms),
        "producer_count": info.producer_count,
        "cursor_count": info.cursor_count,
        "has_lost_cursors": info.has_lost_cursors,
        "chunk_count": info.chunk_count,
        "shipped_bytes": info.shipped_bytes,
        "unshipped_bytes": info.unshipped_bytes,
        "lost_records": info.lost_records,
        "accepted_lost_records": info.accepted_lost_records,
        "erasure": info.erasure.as_ref().map(progress_json),
        "outboxes": info.outboxes.iter().map(outbox_json).collect::<Vec<_>>(),
        "omitted_outbox_count": info.outboxes_omitted,
        "settings": {
            "chunk_bytes": settings.chunk_bytes,
            "chunk_age_ms": settings.chunk_age_ms,
            "retention_ms": settings.retention_ms,
            "retention_bytes": settings.retention_bytes,
        },
    })
}

/// The flags that limit retention.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
#[group(skip)]
pub(super) struct RetentionArgs {
    /// Maximum age of records, such as 7d or 12h (at least 1s). Older records are trimmed.
    /// Time during which the Writer is stopped does not count. Default: unlimited.
    #[arg(long, value_name = "DURATION",
        value_parser = duration::within(Duration::from_secs(1)..=Duration::MAX))]
    max_age: Option<Duration>,

    /// Maximum size of the stream in the object store, such as 10GiB or 500MB. The oldest records
    /// are trimmed first. Default: unlimited.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    max_bytes: Option<u64>,
}

impl RetentionArgs {
    /// Returns the age limit in milliseconds, or 0 for unlimited.
    pub(super) fn age_ms(&self) -> u64 {
        self.max_age.map_or(0, millis)
    }

    /// Returns the size limit, or 0 for unlimited.
    pub(super) fn bytes(&self) -> u64 {
        self.max_bytes.unwrap_or(0)
    }
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream set-retention orders --max-age 7d
  pyramid stream set-retention orders --max-age 7d --max-bytes 10GiB  # Whichever comes first
  pyramid stream set-retention orders --forever --yes

The command replaces both limits. Without --yes, it first shows the records that this discards, and
the subscriptions that have not read them. On a Kubernetes cluster, it reads that as --service-account,
which must be among the readers or managers of the Stream.

Records are trimmed in whole chunks, oldest first, so slightly more than the limit may be
retained. Trimming is final after the recovery window. On a Kubernetes cluster, this command sets
spec.retention of the Stream object, and the limits must be at least 60 seconds and 1 MiB.")]
pub(super) struct SetRetentionArgs {
    /// The name of the stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,

    #[command(flatten)]
    retention: RetentionArgs,

    /// Retain all records indefinitely.
    #[arg(long, conflicts_with_all = ["max_age", "max_bytes"])]
    forever: bool,

    /// Change the retention without showing its effect and asking for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(super) async fn set_retention(
    args: SetRetentionArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let SetRetentionArgs {
        name,
        retention,
        forever,
        yes,
    } = args;
    let is_limited = retention.max_age.is_some() || retention.max_bytes.is_some();
    if !is_limited && !forever {
        let advice = "specify --max-age, --max-bytes or both, or --forever";
        bail!(UsageError(format!(
            "no retention limit was given; {advice}"
        )));
    }
    let change = |settings: &mut pb::StreamSettings| {
        settings.retention_ms = retention.age_ms();
        settings.retention_bytes = retention.bytes();
    };
    let mut settings = pb::StreamSettings::default();
    change(&mut settings);
    let discard = Discard::Retention(settings);
    let question = format!(
        "Set the retention of {name} to {}?",
        retention_text(&settings)
    );
    let name = match backend.resolve()? {
        Backend::Writer(target) => {
            let mut admin = target.admin().await?;
            if !yes {
                discard.confirm(&target, &name, &question).await?;
            }
            update_stream(&mut admin, &name, |settings, _| change(settings)).await?;
            name.to_string()
        }
        Backend::Cluster(cluster) => {
            let cluster = cluster.open().await?;
            if !yes {
                cluster.confirm_discard(&name, discard, &question).await?;
            }
            cluster.set_retention(&name, &settings).await?
        }
    };
    output.print(
        &format!("set retention of {name} to {}", retention_text(&settings)),
        &json!({
            "stream": name,
            "retention_ms": settings.retention_ms,
            "retention_bytes": settings.retention_bytes,
        }),
    )
}

/// Requires a unit, because a forgotten one would trim almost the whole stream.
fn parse_size(text: &str) -> Result<u64, String> {
    size::parse(text)
        .filter(|bytes| *bytes > 0 && text.ends_with(char::is_alphabetic))
        .ok_or_else(|| "expected a positive number with a unit, such as 10GiB or 500MB".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_size_is_positive_and_has_a_unit() {
        assert_eq!(["3MiB", "3Mi"].map(parse_size), [Ok(3 << 20), Ok(3 << 20)]);
        for bad in ["7", "0MB", "7d"] {
            assert!(parse_size(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn retention_is_formatted_with_units() {
        let text = |retention_ms, retention_bytes| {
            retention_text(&pb::StreamSettings {
                retention_ms,
                retention_bytes,
                ..Default::default()
            })
        };
        assert_eq!(text(0, 0), "unlimited");
        assert_eq!(text(604_800_000, 0), "1w");
        assert_eq!(text(90_000, 10 << 30), "90s, at most 10.0 GiB");
        assert_eq!(text(0, 1), "at most 1 B");
        assert_eq!(text(1, 0), "1ms");
    }
}
