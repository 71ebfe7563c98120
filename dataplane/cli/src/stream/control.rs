//! `pyramid stream create`, `seal`, `trim` and `rm`.
//!
//! `pyramid stream ls` and `info`.
//!
//! `pyramid stream keep`: how long records are kept.

use std::time::Duration;

use anyhow::{Context, bail};
use pyramid_client::Client;
use pyramid_protocol::pb::v1::{self as pb, Reason};
use pyramid_protocol::{Entropy, StreamName, SystemEntropy};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::read::offset;
use super::rights::{Listed, redeclare};
use crate::admin::{Put, own_rights};
use crate::backend::{Place, Places};
use crate::cluster;
use crate::connection::{Remedy, explain, explain_missing};
use crate::output::{
    self, Format, Output, bytes, counted, format_time, shortened, table, unless_closed,
};

/// Streams that are declared in one call.
const CREATED_AT_ONCE: usize = 1_000;

/// How long `seal --wait` waits for the next chunk to reach the object store.
const SHIP_TIMEOUT: Duration = Duration::from_secs(60);
/// How often it looks.
const SHIP_LOOK: Duration = Duration::from_millis(50);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream create orders
  pyramid stream create invoices payments      two streams
  pyramid stream create clicks --chunk-bytes 1048576 --chunk-age-ms 60000
  pyramid stream create audit --append reports --no-own-rights
  pyramid stream create visits --max-age 7d --max-bytes 10GiB

Whoever creates a stream may append to it, read and manage it; `pyramid stream grant` gives rights to
others later. Under `pyramid dev` applications that use the pusher may append and read, too.")]
pub(super) struct CreateArgs {
    /// Their names, each 1 to 512 bytes of UTF-8 without control characters, and without a space at
    /// the start or end.
    #[arg(value_name = "STREAM", required = true)]
    names: Vec<StreamName>,

    /// Seal a chunk at this many bytes of records: 1 to 67108864 (64 MiB). Default: the Writer's.
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(1..=64 << 20))]
    chunk_bytes: Option<u64>,

    /// Seal a chunk when its oldest record is this old: 1 or more milliseconds. Default: the
    /// Writer's.
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u64).range(1..))]
    chunk_age_ms: Option<u64>,

    #[command(flatten)]
    retention: Retention,

    #[command(flatten)]
    rights: Listed,

    /// Only those that are named get rights.
    #[arg(long)]
    no_own_rights: bool,

    /// It is fine if there is a stream of this name; its settings and rights stay as they are.
    #[arg(long)]
    if_missing: bool,
}

pub(super) async fn create(
    args: CreateArgs,
    places: Places,
    output: &mut Output,
) -> anyhow::Result<()> {
    let CreateArgs {
        names,
        chunk_bytes,
        chunk_age_ms,
        retention,
        rights,
        no_own_rights,
        if_missing,
    } = args;
    let settings = pb::StreamSettings {
        chunk_bytes: chunk_bytes.unwrap_or(0),
        chunk_age_ms: chunk_age_ms.unwrap_or(0),
        retention_ms: retention.age_ms(),
        retention_bytes: retention.bytes(),
    };
    let target = match places.place()? {
        Place::Writer(target) => target,
        Place::Cluster(cluster) => {
            let has_settings = chunk_bytes.is_some() || chunk_age_ms.is_some() || no_own_rights;
            if has_settings || !rights.is_empty() {
                let all = names.iter().map(StreamName::as_str).collect::<Vec<_>>().join(" ");
                bail!(
                    "on a cluster a stream is created without rights and settings of its chunks; who \
                     may use it is in its object: `kubectl edit pstr {all}`"
                );
            }
            return create_objects(cluster, &names, &settings, if_missing, output).await;
        }
    };
    let mut admin = target.admin().await?;
    let mut rights = rights.resolve(&admin)?;
    if !no_own_rights {
        own_rights(&mut rights, admin.caller())?;
    }
    let declared = |name| {
        let uid = format!("pyramid-stream-create-{:016x}", SystemEntropy.u64());
        new(uid, name, settings, rights.clone())
    };
    let mut refusals = Vec::new();
    for names in names.chunks(CREATED_AT_ONCE) {
        let put = admin.put_streams(names.iter().map(declared).collect()).await;
        let put = put.context("create streams")?;
        for (name, put) in names.iter().zip(put) {
            let refusal = match put {
                Put::Done { info, created: _ } => {
                    let created = format!("created stream {name}");
                    unless_closed(output.say(&created, &to_json(&info)))?;
                    continue;
                }
                Put::Refused(refusal) => refusal,
            };
            if refusal.reason() != Reason::AlreadyExists {
                refusals.push(format!("create stream {name}: {}", refusal.message));
            } else if !if_missing {
                refusals.push(format!(
                    "stream {name} exists already; choose another name, or give --if-missing if \
                     it is fine"
                ));
            } else {
                let existing = admin.stream_config(name).await?.and_then(|found| found.stream);
                let info = existing.ok_or_else(|| explain_missing(name))?;
                let exists = format!("stream {name} exists already");
                unless_closed(output.say(&exists, &to_json(&info)))?;
            }
        }
    }
    all_done(&refusals)
}

/// The same on a cluster.
async fn create_objects(
    cluster: cluster::Args,
    names: &[StreamName],
    settings: &pb::StreamSettings,
    if_missing: bool,
    output: &mut Output,
) -> anyhow::Result<()> {
    let cluster = cluster.open().await?;
    let mut refusals = Vec::new();
    for name in names {
        let created = cluster.create_stream(name, settings, if_missing, output).await;
        if let Err(error) = unless_closed(created) {
            refusals.push(format!("{error:#}"));
        }
    }
    all_done(&refusals)
}

fn all_done(refusals: &[String]) -> anyhow::Result<()> {
    if refusals.is_empty() { Ok(()) } else { bail!("{}", refusals.join("\n")) }
}

/// The stream of this name, which must exist.
pub(super) async fn existing(
    client: &Client,
    name: &StreamName,
    remedy: Remedy,
) -> anyhow::Result<pb::StreamInfo> {
    let request = pb::GetStreamRequest { stream: name.to_string(), min_next_offset: None };
    client.get_stream(request).await.map_err(|error| explain(name, remedy, error))
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  pyramid stream seal orders --wait")]
pub(super) struct SealArgs {
    /// Which stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,

    /// Wait until the chunks are in the object store.
    #[arg(long)]
    wait: bool,
}

pub(super) async fn seal(
    args: SealArgs,
    places: Places,
    output: &mut Output,
) -> anyhow::Result<()> {
    let SealArgs { name, wait } = args;
    let (target, name) = places.target_of(name).await?;
    let (remedy, client) = (target.remedy(), target.client().await?);
    let sealed = cut(&client, &name, remedy, wait).await?;
    let text = if wait {
        format!("all of {name} below offset {sealed} is sealed and in the object store")
    } else {
        format!("sealed all of {name} below offset {sealed}")
    };
    output.say(&text, &json!({ "stream": name.as_str(), "sealed_offset": sealed }))
}

/// Cuts what is in no chunk into one and, if asked, waits until it is in the object store. Returns
/// the offset below which all is sealed.
pub(crate) async fn cut(
    client: &Client,
    name: &StreamName,
    remedy: Remedy,
    wait: bool,
) -> anyhow::Result<u64> {
    let stream_id = existing(client, name, remedy).await?.stream_id;
    let request = pb::SealRequest { stream: name.to_string(), stream_id: Some(stream_id) };
    let sealed = client.seal(request).await.map_err(|error| explain(name, remedy, error))?;
    let sealed = sealed.sealed_offset;
    if !wait {
        return Ok(sealed);
    }
    let (mut shipped, mut deadline) = (None, Instant::now() + SHIP_TIMEOUT);
    loop {
        let info = existing(client, name, remedy).await?;
        if info.stream_id != stream_id || info.shipped_offset >= sealed {
            return Ok(sealed);
        }
        if shipped.replace(info.shipped_offset) < Some(info.shipped_offset) {
            deadline = Instant::now() + SHIP_TIMEOUT;
        }
        if Instant::now() >= deadline {
            bail!(
                "all of {name} below offset {sealed} is sealed, but only what is below {} has \
                 reached the object store; the Writer goes on trying, see its log",
                info.shipped_offset
            );
        }
        sleep(SHIP_LOOK).await;
    }
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  pyramid stream trim orders 1000              records 0 to 999 are no longer read

Trimmed records can no longer be read, and this cannot be taken back. Chunks that hold nothing else
leave the object store as soon as no reader can have a URL of them any more (--delete-wait-seconds of
the Writer), and no snapshot is from before.")]
pub(super) struct TrimArgs {
    /// Which stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,

    /// The oldest record that stays.
    #[arg(value_name = "OFFSET", value_parser = offset, allow_negative_numbers = true)]
    first_offset: u64,
}

pub(super) async fn trim(
    args: TrimArgs,
    places: Places,
    output: &mut Output,
) -> anyhow::Result<()> {
    let TrimArgs { name, first_offset } = args;
    let (target, name) = places.target_of(name).await?;
    let (remedy, client) = (target.remedy(), target.client().await?);
    let stream_id = existing(&client, &name, remedy).await?.stream_id;
    let request =
        pb::TrimRequest { stream: name.to_string(), stream_id: Some(stream_id), first_offset };
    let trimmed = client.trim(request).await.map_err(|error| explain(&name, remedy, error))?;
    let first_offset = trimmed.first_offset;
    output.say(
        &format!(
            "stream {name} now begins at offset {first_offset}; older records can no longer be read, and \
             a chunk leaves the object store once all of its records are older"
        ),
        &json!({ "stream": name.as_str(), "first_offset": first_offset }),
    )
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  pyramid stream rm orders --yes

The records can no longer be read through the Writer, and this cannot be taken back. The Writer also
deletes their encrypted chunks, and the key object that opens them, from the object store: as soon as
no reader can have a URL of them any more (--delete-wait-seconds of the Writer). On a cluster the
deletionPolicy of the Stream object decides, and by default keeps the records.")]
pub(super) struct RemoveArgs {
    /// Which stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,

    /// Yes, nobody shall read its records through the Writer again.
    #[arg(long, required = true)]
    yes: bool,
}

pub(super) async fn remove(
    args: RemoveArgs,
    places: Places,
    output: &mut Output,
) -> anyhow::Result<()> {
    // Without it the command line is refused.
    let RemoveArgs { name, yes: _ } = args;
    let target = match places.place()? {
        Place::Writer(target) => target,
        Place::Cluster(cluster) => {
            return cluster.open().await?.remove_stream(&name, output).await;
        }
    };
    let mut admin = target.admin().await?;
    let found = admin.stream_config(&name).await?.and_then(|found| found.stream);
    let stream_id = found.ok_or_else(|| explain_missing(&name))?.stream_id;
    let left = admin.delete_stream(&name, stream_id).await?;
    let json = json!({ "removed": name.as_str(), "stream_id": stream_id, "objects_left": left });
    let mut objects = "it has no objects in the object store".to_owned();
    if left > 0 {
        objects = format!(
            "what it has in the object store ({}) is deleted as soon as no reader needs it",
            counted(left, "object")
        );
        if !target.has_object_directory() {
            objects.push_str(
                ". A bucket with versioning keeps old versions until one of its lifecycle rules \
                 deletes them",
            );
        }
    }
    output.say(
        &format!(
            "removed stream {name}; its records can no longer be read through the Writer, {objects}"
        ),
        &json,
    )
}

/// How much of a name the table shows, so that the numbers stay in sight. Unit: characters.
const NAME_CHARS_MAX: usize = 60;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream ls                            long names are cut; --output json has all of them
  pyramid stream ls --prefix orders --output json | jq .next_offset")]
pub(super) struct ListArgs {
    /// Only streams whose names begin so.
    #[arg(long, default_value = "", value_name = "TEXT")]
    prefix: String,
}

pub(super) async fn list(
    args: ListArgs,
    places: Places,
    output: &mut Output,
) -> anyhow::Result<()> {
    let ListArgs { prefix } = args;
    let streams = match places.place()? {
        Place::Writer(target) => target.list_streams(&prefix).await?,
        Place::Cluster(cluster) => cluster.open().await?.list_streams(&prefix).await?,
    };
    match output.format() {
        Format::Json => streams.iter().try_for_each(|info| output.json(&to_json(info)))?,
        Format::Text => {
            let heading = ["NAME", "FIRST", "NEXT", "CHUNKS", "IN CHUNKS", "LIVE"];
            let rows: Vec<_> = streams.iter().map(row).collect();
            table(1, &heading, &rows).iter().try_for_each(|line| output.line(line))?;
        }
    }
    output.flush()
}

fn row(info: &pb::StreamInfo) -> Vec<String> {
    let closed = if info.closed { " (closed)" } else { "" };
    vec![
        format!("{}{closed}", shortened(&info.name, NAME_CHARS_MAX)),
        info.first_offset.to_string(),
        info.next_offset.to_string(),
        info.chunk_count.to_string(),
        bytes(info.chunk_bytes),
        bytes(info.live_bytes),
    ]
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  pyramid stream info orders")]
pub(super) struct InfoArgs {
    /// Which stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,
}

/// One stream.
pub(super) async fn info(
    args: InfoArgs,
    places: Places,
    output: &mut Output,
) -> anyhow::Result<()> {
    let InfoArgs { name } = args;
    let (target, name) = places.target_of(name).await?;
    let info = existing(&target.client().await?, &name, target.remedy()).await?;
    output.say(&to_text(&info), &to_json(&info))
}

fn to_text(info: &pb::StreamInfo) -> String {
    let settings = info.settings.unwrap_or_default();
    let or_default = |value: u64, text: String| match value {
        0 => "the Writer's default".to_owned(),
        _ => text,
    };
    let last = match info.last_time_ms {
        0 => "never".to_owned(),
        time_ms => format_time(time_ms),
    };
    let rows = [
        ("name", info.name.clone()),
        ("id", info.stream_id.to_string()),
        ("state", if info.closed { "closed for appends" } else { "open" }.to_owned()),
        ("epoch", info.epoch.to_string()),
        ("first offset", info.first_offset.to_string()),
        ("next offset", info.next_offset.to_string()),
        ("last append", last),
        ("in chunks", format!("all below offset {}", info.shipped_offset)),
        ("chunks", format!("{}, {}", info.chunk_count, bytes(info.chunk_bytes))),
        ("live", bytes(info.live_bytes)),
        ("chunk size", or_default(settings.chunk_bytes, bytes(settings.chunk_bytes))),
        ("chunk age", or_default(settings.chunk_age_ms, format!("{} ms", settings.chunk_age_ms))),
        ("kept", retention_text(&settings)),
    ];
    let lines = rows.iter().map(|(name, value)| format!("{name:<14}{value}"));
    lines.collect::<Vec<_>>().join("\n")
}

/// All that is known of a stream.
pub(super) fn to_json(info: &pb::StreamInfo) -> Value {
    let settings = info.settings.unwrap_or_default();
    json!({
        "name": info.name,
        "stream_id": info.stream_id,
        "epoch": info.epoch,
        "first_offset": info.first_offset,
        "next_offset": info.next_offset,
        "shipped_offset": info.shipped_offset,
        "closed": info.closed,
        "last_time_ms": info.last_time_ms,
        "chunk_count": info.chunk_count,
        "chunk_bytes": info.chunk_bytes,
        "live_bytes": info.live_bytes,
        "settings": {
            "chunk_bytes": settings.chunk_bytes,
            "chunk_age_ms": settings.chunk_age_ms,
            "retention_ms": settings.retention_ms,
            "retention_bytes": settings.retention_bytes,
        },
    })
}

/// Units of time and of size, with what they stand for: milliseconds and bytes.
const AGES: [(&str, u64); 5] =
    [("w", 604_800_000), ("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000)];
const SIZES: [(&str, u64); 8] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("kB", 1_000),
];

/// How long records are kept.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
#[group(skip)]
pub(super) struct Retention {
    /// Trim records that are older: a number with w, d, h, m or s. Only time in which the Writer runs
    /// counts. Default: never.
    #[arg(long, value_name = "AGE", value_parser = age)]
    max_age: Option<u64>,

    /// Trim the oldest records when those behind them take this much room in the object store: a
    /// number with KiB, MiB, GiB, TiB, kB, MB, GB or TB. Default: never.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    max_bytes: Option<u64>,
}

impl Retention {
    /// Unit: milliseconds; 0: for ever.
    pub(super) fn age_ms(&self) -> u64 {
        self.max_age.unwrap_or(0)
    }

    /// 0: any number.
    pub(super) fn bytes(&self) -> u64 {
        self.max_bytes.unwrap_or(0)
    }
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream keep orders --max-age 7d
  pyramid stream keep orders --max-age 7d --max-bytes 10GiB      what is reached first counts
  pyramid stream keep orders --forever

Records go in whole chunks, the oldest first, so a little more is kept than is said here. What is gone
does not come back. On a cluster this is spec.retention of the Stream object, with 60 seconds and 1 MiB
as the least.")]
pub(super) struct KeepArgs {
    /// Which stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,

    #[command(flatten)]
    retention: Retention,

    /// Trim nothing any more.
    #[arg(long, conflicts_with_all = ["max_age", "max_bytes"])]
    forever: bool,
}

pub(super) async fn keep(
    args: KeepArgs,
    places: Places,
    output: &mut Output,
) -> anyhow::Result<()> {
    let KeepArgs { name, retention, forever } = args;
    let is_limited = retention.max_age.is_some() || retention.max_bytes.is_some();
    if !is_limited && !forever {
        bail!("say how long: --max-age, --max-bytes or both, or --forever");
    }
    let change = |settings: &mut pb::StreamSettings| {
        settings.retention_ms = retention.age_ms();
        settings.retention_bytes = retention.bytes();
    };
    let (name, settings) = match places.place()? {
        Place::Writer(target) => {
            let mut admin = target.admin().await?;
            let declared = redeclare(&mut admin, &name, |settings, _| change(settings)).await?;
            (name.to_string(), declared.0)
        }
        Place::Cluster(cluster) => {
            let mut settings = pb::StreamSettings::default();
            change(&mut settings);
            (cluster.open().await?.set_retention(&name, &settings).await?, settings)
        }
    };
    output.say(
        &format!("records of {name} are kept {}", retention_text(&settings)),
        &json!({
            "stream": name,
            "retention_ms": settings.retention_ms,
            "retention_bytes": settings.retention_bytes,
        }),
    )
}

/// Reads on behind "kept".
pub(super) fn retention_text(settings: &pb::StreamSettings) -> String {
    let age =
        (settings.retention_ms > 0).then(|| format!("for {}", age_text(settings.retention_ms)));
    let size = (settings.retention_bytes > 0)
        .then(|| format!("up to {}", bytes(settings.retention_bytes)));
    match (age, size) {
        (None, None) => "for ever".to_owned(),
        (Some(one), None) | (None, Some(one)) => one,
        (Some(age), Some(size)) => format!("{age}, {size}"),
    }
}

/// In the largest unit that gives a whole number.
fn age_text(age_ms: u64) -> String {
    let whole = AGES.iter().find(|(_, ms)| age_ms.is_multiple_of(*ms));
    whole.map_or_else(|| format!("{age_ms} ms"), |(unit, ms)| format!("{}{unit}", age_ms / ms))
}

fn age(text: &str) -> Result<u64, String> {
    scaled(text, &AGES)
        .ok_or_else(|| "give a number from 1 on with a unit, as in 7d or 12h".to_owned())
}

fn size(text: &str) -> Result<u64, String> {
    scaled(text, &SIZES)
        .ok_or_else(|| "give a number from 1 on with a unit, as in 10GiB or 500MB".to_owned())
}

fn scaled(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let (number, one) =
        units.iter().find_map(|(unit, one)| Some((text.strip_suffix(unit)?, *one)))?;
    let number: u64 = number.trim_end().parse().ok()?;
    number.checked_mul(one).filter(|all| *all > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_and_sizes_are_numbers_with_a_unit() {
        let ages = ["90s", "5m", "12h", "7d", "2 w"].map(|text| age(text).unwrap());
        assert_eq!(ages, [90_000, 300_000, 43_200_000, 604_800_000, 1_209_600_000]);
        let sizes = ["1KiB", "3MiB", "2GiB", "1TiB", "5kB", "5MB", "5GB", "5TB"];
        let sizes = sizes.map(|text| size(text).unwrap());
        let thousand = |power| 5 * 1_000_u64.pow(power);
        let decimal = [1, 2, 3, 4].map(thousand);
        assert_eq!(sizes[..4], [1 << 10, 3 << 20, 2 << 30, 1 << 40]);
        assert_eq!(sizes[4..], decimal);
        for bad in ["", "7", "d", "0d", "-1d", "1.5h", "7days", "99999999999999999999d"] {
            assert!(age(bad).is_err() && size(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn what_is_kept_is_said_as_it_was_given() {
        let text = |retention_ms, retention_bytes| {
            retention_text(&pb::StreamSettings {
                retention_ms,
                retention_bytes,
                ..Default::default()
            })
        };
        assert_eq!(text(0, 0), "for ever");
        assert_eq!(text(604_800_000, 0), "for 1w");
        assert_eq!(text(90_000, 10 << 30), "for 90s, up to 10.0 GiB");
        assert_eq!(text(0, 1), "up to 1 B");
        assert_eq!(text(1, 0), "for 1 ms");
    }
}
