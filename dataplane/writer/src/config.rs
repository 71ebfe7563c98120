//! Parses flags and environment variables into a validated [`Config`].

pub mod quota;

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args as ClapArgs, Parser};
use pyramid_protocol::checksum::crc32c;
use pyramid_runtime::{duration, size};
use pyramid_state::entry;
use pyramid_storage::object_store::{SettingsError, StoreOptions, StoreSettings};
use pyramid_storage::{ClusterId, ObjectNames};
use pyramid_telemetry::logs;

use self::quota::QuotaArg;
use crate::log::raft::RaftTiming;
use crate::memory::{MEMORY_BYTES_MIN, MemoryShares, memory_limit};
use crate::objects::archive;
use crate::objects::checkpoint::checkpointer::CHECKPOINT_BYTES;
use crate::objects::settings::{
    CHUNK_BYTES_MAX, CHUNK_MEMORY_FACTOR, IndexLimits, ShipperSettings,
};
use crate::pool::Quotas;

/// The minimum WAL budget. A smaller log would be full before the first stream is created.
const WAL_BYTES_MIN: u64 = 1 << 20;

/// The default size of a WAL segment.
pub const SEGMENT_BYTES: u64 = 64 << 20;

/// The default of the shortest election timeout.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);

// The ranges of the duration flags.
const ELECTION_TIMEOUTS: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(60);
const ARCHIVE_INTERVALS: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(600);
const URL_LIFETIMES: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(7 * 86_400);
const RECOVERY_WINDOWS: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(30 * 86_400);

/// The heading of the listen addresses in `--help`.
const NETWORK_HEADING: &str = "Network options";

/// The Writer accepts appends, makes them durable and ships chunks to the object store.
#[derive(Debug, Parser)]
#[command(name = "pyramid-writer", version)]
pub struct Args {
    /// Listen address for producers, pushers and the CLI. Port 0 picks a free port.
    #[arg(long, env = "PYRAMID_LISTEN", default_value = "127.0.0.1:7400", value_name = "ADDRESS",
        help_heading = NETWORK_HEADING)]
    pub listen: SocketAddr,

    /// Listen address of the Admin service, which the operator uses. Port 0 picks a free port.
    #[arg(long, env = "PYRAMID_ADMIN_LISTEN", default_value = "127.0.0.1:7402",
        value_name = "ADDRESS", help_heading = NETWORK_HEADING)]
    pub admin_listen: SocketAddr,

    /// Listen address for health probes and metrics (plain HTTP, no authentication). Port 0 picks a
    /// free port.
    #[arg(long, env = "PYRAMID_OPS_LISTEN", default_value = "127.0.0.1:7403",
        value_name = "ADDRESS", help_heading = NETWORK_HEADING)]
    pub ops_listen: SocketAddr,

    /// The settings of the replica.
    #[command(flatten)]
    pub replica: ReplicaArgs,

    /// The log level and format.
    #[command(flatten, next_help_heading = "Log options")]
    pub logs: logs::Args,
}

/// The settings of a replica, shared by all programs that start one.
#[derive(Clone, Debug, ClapArgs)]
pub struct ReplicaArgs {
    /// Directory for this replica's identity and write-ahead log. Only one process can use it at a
    /// time.
    #[arg(long, env = "PYRAMID_DATA_DIR", value_name = "DIR")]
    pub data_dir: PathBuf,

    /// Object store for chunks: `s3://BUCKET`, `gs://BUCKET`, `az://ACCOUNT/CONTAINER` or
    /// `file:DIR`.
    #[arg(long, env = "PYRAMID_OBJECT_STORE", value_name = "URL")]
    pub object_store: String,

    /// File or directory with the key-encryption keys. A file has one `id = 64 hexadecimal digits`
    /// entry per line, and the last key is active. A directory, such as a mounted Secret, has
    /// 32-byte files named `1`, `2` and so on, and the highest number is active.
    #[arg(long, env = "PYRAMID_KEK_FILE", value_name = "PATH")]
    pub kek_file: PathBuf,

    /// Rotate to a new key only after the operator has confirmed its backup.
    #[arg(long, env = "PYRAMID_CONFIRM_NEW_KEYS", hide = true)]
    pub confirm_new_keys: bool,

    /// Directory with `tls.key`, `tls.crt` and `ca.crt`, which are reloaded when they change.
    /// Without it, TLS is disabled and the Writer can only listen on loopback addresses.
    #[arg(long, env = "PYRAMID_TLS", value_name = "DIR")]
    pub tls: Option<PathBuf>,

    /// Identifier that the Admin service reports. The operator sets it to the UID of the Pod, which a
    /// remote client must then send to read the metrics.
    #[arg(long, env = "PYRAMID_INSTANCE_ID", value_name = "ID", hide = true)]
    pub instance_id: Option<String>,

    /// Further object store settings.
    #[command(flatten, next_help_heading = "Object store options")]
    pub objects: ObjectArgs,

    /// Size and age limits.
    #[command(flatten)]
    pub limits: LimitArgs,

    /// Delays before objects are deleted.
    #[command(flatten)]
    pub waits: DeletionArgs,

    /// Ownership of the objects.
    #[command(flatten)]
    pub claim: ClaimArgs,

    /// The connection to other replicas.
    #[command(flatten)]
    pub raft: RaftArgs,
}

/// The settings of a Writer that has several replicas.
#[derive(Clone, Copy, Debug, ClapArgs)]
#[command(next_help_heading = "Replication options")]
pub struct RaftArgs {
    /// Listen address for the other replicas, conventionally on port 7401. A Writer with a single
    /// replica does not need it.
    #[arg(long, env = "PYRAMID_RAFT_LISTEN", value_name = "ADDRESS")]
    pub raft_listen: Option<SocketAddr>,

    /// Raft election timeout (100ms to 1m). A failover takes three to four times as long. It should
    /// be at least 10 times the round-trip time between replicas, and longer than their slowest
    /// disk flush.
    #[arg(long, env = "PYRAMID_ELECTION_TIMEOUT", default_value = "500ms", value_name = "DURATION",
        value_parser = duration::within(ELECTION_TIMEOUTS))]
    pub election_timeout: Duration,
    /// Support the feature level that exists only in tests, as a newer version would.
    #[cfg(feature = "testing")]
    #[arg(long, hide = true)]
    pub test_feature_level: bool,
}

impl Default for RaftArgs {
    fn default() -> Self {
        Self {
            raft_listen: None,
            election_timeout: ELECTION_TIMEOUT,
            #[cfg(feature = "testing")]
            test_feature_level: false,
        }
    }
}

impl RaftArgs {
    fn feature_level_max(self) -> u32 {
        #[cfg(feature = "testing")]
        if self.test_feature_level {
            return entry::TEST_FEATURE_LEVEL;
        }
        entry::FEATURE_LEVEL_MAX
    }
}

/// The object store settings, shared by all programs that open one.
#[derive(Clone, Debug, Default, ClapArgs)]
pub struct ObjectArgs {
    /// Prefix for all object keys. A trailing slash is added automatically.
    #[arg(long, env = "PYRAMID_STORE_PREFIX", default_value = "", value_name = "PREFIX",
        value_parser = store_prefix)]
    pub store_prefix: String,

    /// Endpoint of the object store: `https://HOST[:PORT]`. For S3, it implies path-style
    /// addressing. Default: the service of AWS, Google or Azure.
    #[arg(long, env = "PYRAMID_STORE_ENDPOINT", value_name = "URL")]
    pub store_endpoint: Option<String>,

    /// Region of an S3 bucket. Default: `AWS_REGION` or the AWS profile. If neither is set, the
    /// region of the EC2 instance is used, or us-east-1 if --store-endpoint is set.
    #[arg(long, env = "PYRAMID_STORE_REGION", value_name = "REGION")]
    pub store_region: Option<String>,

    /// CA certificates (PEM) for verifying the object store. Default: the system trust store.
    #[arg(long, env = "PYRAMID_STORE_CA", value_name = "FILE")]
    pub store_ca: Option<PathBuf>,

    /// Directory with credential files, which are reloaded when they change: `accessKeyId`,
    /// `secretAccessKey` and optionally `sessionToken` for S3, `serviceAccountKey` for Google, or
    /// `accountKey` for Azure. Default: the identity of the Pod, machine or environment.
    #[arg(long, env = "PYRAMID_STORE_CREDENTIALS", value_name = "DIR")]
    pub store_credentials: Option<PathBuf>,
}

impl ObjectArgs {
    /// Returns the settings of the store at `url`, and its key prefix.
    ///
    /// # Errors
    ///
    /// The error names the invalid flag.
    pub fn into_settings(self, url: &str) -> Result<(StoreSettings, String), SettingsError> {
        let Self {
            store_prefix,
            store_endpoint,
            store_region,
            store_ca,
            store_credentials,
        } = self;
        let options = StoreOptions {
            endpoint: store_endpoint,
            region: store_region,
            ca_file: store_ca,
            credentials_dir: store_credentials,
        };
        Ok((StoreSettings::parse(url, options)?, store_prefix))
    }
}

/// Parses a key prefix. Trailing slashes are ignored.
fn store_prefix(text: &str) -> Result<String, &'static str> {
    let prefix = text.trim_end_matches('/');
    // The validity of a prefix does not depend on the cluster id.
    let names = ObjectNames::new(prefix, ClusterId::new([0; ClusterId::LEN]));
    names.map(|_| prefix.to_owned()).map_err(|_| {
        "use up to 512 letters, digits, '.', '_' and '-', with single slashes between parts; a \
         part must not start with a dot"
    })
}

/// Parses the size of a WAL segment.
///
/// # Errors
///
/// The error states the rule that the size violates.
pub fn parse_segment_bytes(text: &str) -> Result<u64, String> {
    let bytes = size::within(16 << 20..=1 << 30)(text)?;
    if bytes.is_multiple_of(4096) {
        Ok(bytes)
    } else {
        Err("must be a multiple of 4096".into())
    }
}

/// Chunk thresholds, and the disk and memory limits of a replica.
#[derive(Clone, Debug, ClapArgs)]
#[command(next_help_heading = "Chunk, disk and memory options")]
pub struct LimitArgs {
    /// Seal a chunk when its records reach this size (at most 64MiB). The size is reduced
    /// automatically if the memory limit is less than 12 times this value plus 64 MiB.
    #[arg(long, env = "PYRAMID_CHUNK_BYTES", default_value_t = 8 << 20, value_name = "SIZE",
        value_parser = size::within(1..=CHUNK_BYTES_MAX))]
    pub chunk_bytes: u64,

    /// Seal a chunk when its oldest record reaches this age. A snapshot is started this often too,
    /// and trimmed chunks wait for two of them and for the recovery window.
    #[arg(long, env = "PYRAMID_CHUNK_AGE", default_value = "1h", value_name = "DURATION",
        value_parser = duration::within(Duration::from_millis(1)..=Duration::MAX))]
    pub chunk_age: Duration,

    /// Upload new log entries to the archive this often (100ms to 10m). A loss of all volumes costs
    /// about this much. A longer interval saves requests, and fewer records are uploaded twice.
    #[arg(long, env = "PYRAMID_ARCHIVE_INTERVAL", default_value = "2s", value_name = "DURATION",
        value_parser = duration::within(ARCHIVE_INTERVALS))]
    pub archive_interval: Duration,

    /// Maximum disk space for the write-ahead log (at least 1 MiB). One segment is reserved as a
    /// spare. Appends are throttled when the rest is 70% full, and refused when it is 90% full.
    /// The smallest value among the voters applies to all.
    /// Default: 60% of the volume, at most 32 GiB.
    #[arg(long, env = "PYRAMID_MAX_WAL_BYTES", value_name = "SIZE",
        value_parser = size::within(WAL_BYTES_MIN..=u64::MAX))]
    pub max_wal_bytes: Option<u64>,

    /// Size of a write-ahead log segment. Must be a multiple of 4096 between 16MiB and 1GiB. Cannot
    /// be changed for an existing data directory.
    #[arg(long, env = "PYRAMID_SEGMENT_BYTES", default_value_t = SEGMENT_BYTES, value_name = "SIZE",
        value_parser = parse_segment_bytes, hide = true)]
    pub segment_bytes: u64,

    /// Memory limit of this process, such as 512MiB or 2GB. Default: the cgroup limit, or else the
    /// machine's memory.
    #[arg(long, env = "PYRAMID_MAX_MEMORY_BYTES", value_name = "SIZE",
        value_parser = size::within(0..=u64::MAX))]
    pub max_memory_bytes: Option<u64>,

    /// Limits of each tenant, such as `rate=10MiB,share=25`: the appended bytes per second, and the
    /// percentage of each shared pool (1 to 90). Add `tenant=NAME` for an exception for one namespace
    /// or identity. Can be repeated, or separated by semicolons. Default: no rate, and 75% of what
    /// the other tenants leave.
    #[arg(long, env = "PYRAMID_QUOTA", value_name = "LIMITS", value_delimiter = ';',
        value_parser = quota::parse)]
    pub quota: Vec<QuotaArg>,

    /// The part of the memory limit that other components in the same process use.
    #[arg(skip)]
    pub other_memory_bytes: u64,
}

/// Delays before unreferenced objects are deleted.
#[derive(Clone, Copy, Debug, ClapArgs)]
#[command(next_help_heading = "Deletion options")]
pub struct DeletionArgs {
    /// Lifetime of the chunk URLs that are given to readers (1s to 1w). A chunk stays for at least
    /// twice as long after it is trimmed or deleted.
    #[arg(long, env = "PYRAMID_CHUNK_URL_LIFETIME", default_value = "5m", value_name = "DURATION",
        value_parser = duration::within(URL_LIFETIMES))]
    pub chunk_url_lifetime: Duration,

    /// How far back an export can read, and how far a copy of the bucket may lag (1s to 30d). A
    /// deleted stream or an old key leaves the object store after one to three such windows.
    #[arg(long, env = "PYRAMID_RECOVERY_WINDOW", default_value = "1h", value_name = "DURATION",
        value_parser = duration::within(RECOVERY_WINDOWS))]
    pub recovery_window: Duration,

    /// Minimum age at which orphaned objects, left over from failed uploads, are deleted. For the
    /// same time after a recovery, retention is off and no chunk is deleted.
    #[arg(long, env = "PYRAMID_ORPHAN_AGE", default_value = "1d", value_name = "DURATION",
        value_parser = duration::within(Duration::ZERO..=Duration::MAX), hide = true)]
    pub orphan_age: Duration,
}

/// Controls which objects a replica may claim.
#[derive(Clone, Copy, Debug, Default, ClapArgs)]
#[command(next_help_heading = "Recovery options")]
pub struct ClaimArgs {
    /// Write the owner file again if the object store has lost it. The Writer still refuses to start
    /// if the store has a snapshot or an archive object that this volume lacks, or if a Writer on a
    /// copy of the volume responds within 20 s. Start every replica once with this flag, and then
    /// remove it.
    #[arg(long, env = "PYRAMID_RESTORE_OWNER_FILE")]
    pub restore_owner_file: bool,
    /// Serve the records of this volume and nothing else, even if the replica is fenced or has no
    /// majority. It contacts no other replica and changes no object. The last records may never have
    /// been acknowledged.
    #[arg(long, env = "PYRAMID_READ_ONLY", conflicts_with = "restore_owner_file")]
    pub read_only: bool,
}

/// The validated settings of a replica.
#[derive(Clone, Debug)]
pub struct Config {
    /// The data directory.
    pub data_dir: PathBuf,
    /// The object store that holds chunks and snapshots.
    pub object_store: StoreSettings,
    /// The prefix of all object keys.
    pub store_prefix: String,
    /// Whether to write the owner file again if it is missing.
    pub restore_owner_file: bool,
    /// The identifier that `GetInfo` reports, or an empty string.
    pub instance_id: String,
    /// Whether to serve only reads, from this volume alone.
    pub read_only: bool,
    /// The newest feature level that this process supports.
    pub feature_level_max: u32,
    /// The file or directory that holds the KEKs.
    pub kek_file: PathBuf,
    /// Whether a rotation waits for the Admin call `ConfirmKek`.
    pub confirm_new_keys: bool,
    /// The directory with key, certificate and trust bundle. Without it, only loopback is served.
    pub tls: Option<PathBuf>,
    /// The settings for sealing, uploading and deleting chunks.
    pub chunks: ShipperSettings,
    /// The lifetime of a chunk URL.
    pub url_lifetime: Duration,
    /// The WAL budget, or `None` to derive it from the size of the volume.
    pub wal_bytes_max: Option<u64>,
    /// The size of a WAL segment.
    pub segment_bytes: u64,
    /// The amount of log after which a checkpoint is written.
    pub checkpoint_bytes: u64,
    /// The size of the entry cache that serves readers.
    pub cache_bytes_max: u64,
    /// The division of the memory limit.
    pub memory: MemoryShares,
    /// The limits of the tenants.
    pub quotas: Quotas,
    /// The Raft heartbeat interval and election timeouts.
    pub timing: RaftTiming,
    /// The listen address for the other replicas.
    pub raft_listen: Option<SocketAddr>,
}

/// An invalid setting.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The object store settings are invalid.
    #[error(transparent)]
    ObjectStore(#[from] SettingsError),
    /// The memory limit given by the flag is too small.
    #[error("--max-memory-bytes {bytes}: must be at least {bytes_min}")]
    MemoryFlag { bytes: u64, bytes_min: u64 },
    /// The memory limit of the cgroup, or the machine's memory, is too small.
    #[error(
        "this process is limited to {bytes} bytes of memory but needs at least {bytes_min}; raise \
         the memory limit of its container or cgroup, or use a larger machine"
    )]
    MemoryLimit { bytes: u64, bytes_min: u64 },
}

impl ReplicaArgs {
    /// Performs the validation that clap cannot, and builds the configuration.
    ///
    /// # Errors
    ///
    /// The error names the invalid flag.
    pub fn into_config(self) -> Result<Config, Error> {
        let Self {
            data_dir,
            object_store,
            objects,
            kek_file,
            confirm_new_keys,
            tls,
            instance_id,
            limits,
            waits,
            claim,
            raft,
        } = self;
        let DeletionArgs {
            chunk_url_lifetime,
            recovery_window,
            orphan_age,
        } = waits;
        let memory = limits.memory()?;
        let LimitArgs {
            chunk_bytes,
            chunk_age,
            max_wal_bytes,
            segment_bytes,
            ..
        } = limits;
        let (object_store, store_prefix) = objects.into_settings(&object_store)?;
        Ok(Config {
            data_dir,
            object_store,
            store_prefix,
            restore_owner_file: claim.restore_owner_file,
            instance_id: instance_id.unwrap_or_default(),
            read_only: claim.read_only,
            feature_level_max: raft.feature_level_max(),
            kek_file,
            confirm_new_keys,
            tls,
            chunks: ShipperSettings {
                chunk_bytes,
                chunk_bytes_max: chunk_bytes_max(memory.uploads, chunk_bytes),
                chunk_age,
                chunk_memory_bytes_max: memory.uploads,
                delete_wait: 2 * chunk_url_lifetime,
                recovery_window,
                orphan_age,
                archive_interval: limits.archive_interval,
                archive_bytes_max: memory.archive.min(archive::OBJECT_BYTES_MAX),
                live_index_bytes_max: memory.live_index,
                index: IndexLimits::new(memory.unpaged_bytes_max()),
            },
            url_lifetime: chunk_url_lifetime,
            wal_bytes_max: max_wal_bytes,
            segment_bytes,
            checkpoint_bytes: CHECKPOINT_BYTES,
            cache_bytes_max: memory.cache,
            memory,
            quotas: limits.quota.into_iter().collect(),
            timing: RaftTiming::new(raft.election_timeout),
            raft_listen: raft.raft_listen,
        })
    }
}

impl Config {
    /// Returns the settings with which a Writer would behave differently depending on its leader, as
    /// command-line flags. A difference is safe, so each can be changed one replica at a time.
    pub(crate) fn shared_settings(&self) -> Vec<String> {
        let ShipperSettings {
            chunk_bytes,
            chunk_age,
            recovery_window,
            orphan_age,
            ..
        } = self.chunks;
        vec![
            format!("--chunk-bytes={chunk_bytes}"),
            format!("--chunk-age={}", duration::format(chunk_age)),
            format!(
                "--archive-interval={}",
                duration::format(self.chunks.archive_interval)
            ),
            format!(
                "--chunk-url-lifetime={}",
                duration::format(self.url_lifetime)
            ),
            format!("--recovery-window={}", duration::format(recovery_window)),
            format!("--orphan-age={}", duration::format(orphan_age)),
            format!(
                "--election-timeout={}",
                duration::format(self.timing.election_min)
            ),
            // The list can be long, and replicas exchange their settings often.
            format!(
                "--quota (checksum {:08x})",
                crc32c(format!("{:?}", self.quotas).as_bytes())
            ),
        ]
    }
}

impl LimitArgs {
    /// Divides the memory that is available to the Writer into shares.
    fn memory(&self) -> Result<MemoryShares, Error> {
        let bytes_min = MEMORY_BYTES_MIN + self.other_memory_bytes;
        let bytes = match self.max_memory_bytes {
            Some(bytes) if bytes < bytes_min => return Err(Error::MemoryFlag { bytes, bytes_min }),
            Some(bytes) => bytes,
            None => memory_limit(),
        };
        if bytes < bytes_min {
            return Err(Error::MemoryLimit { bytes, bytes_min });
        }
        Ok(MemoryShares::of(bytes - self.other_memory_bytes))
    }
}

/// Returns the maximum chunk size of any stream. Two such chunks can be built concurrently in
/// `memory_bytes`, unless the default chunk size needs more than half.
fn chunk_bytes_max(memory_bytes: u64, chunk_bytes: u64) -> u64 {
    let fits_alone = memory_bytes / CHUNK_MEMORY_FACTOR;
    (fits_alone / 2)
        .max(fits_alone.min(chunk_bytes))
        .min(CHUNK_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(flags: &[&str]) -> Result<ReplicaArgs, String> {
        let line = [
            "pyramid-writer",
            "--data-dir=d",
            "--object-store=file:o",
            "--kek-file=k",
        ];
        let args = Args::try_parse_from(line.iter().chain(flags));
        args.map(|args| args.replica)
            .map_err(|error| error.to_string())
    }

    fn config(flags: &[&str]) -> Result<Config, String> {
        parse(flags)?
            .into_config()
            .map_err(|error| error.to_string())
    }

    #[test]
    fn delete_wait_is_twice_the_url_lifetime() {
        let wait = |flags: &[&str]| config(flags).unwrap().chunks.delete_wait.as_secs();
        assert_eq!([wait(&[]), wait(&["--chunk-url-lifetime=3s"])], [600, 6]);
    }

    #[test]
    fn durations_have_their_documented_defaults() {
        let ReplicaArgs {
            limits,
            waits,
            raft,
            ..
        } = parse(&[]).unwrap();
        assert_eq!(raft.election_timeout, RaftArgs::default().election_timeout);
        let DeletionArgs {
            chunk_url_lifetime,
            recovery_window,
            orphan_age,
        } = waits;
        let defaults = [
            limits.chunk_age,
            limits.archive_interval,
            chunk_url_lifetime,
            recovery_window,
            orphan_age,
        ];
        assert_eq!(
            defaults,
            [3_600, 2, 300, 3_600, 86_400].map(Duration::from_secs)
        );
    }

    #[test]
    fn durations_have_a_unit_and_a_range() {
        let cases: [(&str, &[&str], &[&str]); 6] = [
            (
                "election-timeout",
                &["100ms", "1m"],
                &["500", "99ms", "1m1ms"],
            ),
            ("chunk-age", &["1ms", "9999w"], &["1000", "0s"]),
            (
                "archive-interval",
                &["100ms", "10m"],
                &["2000", "99ms", "10m1ms"],
            ),
            (
                "chunk-url-lifetime",
                &["1s", "1w"],
                &["300", "999ms", "1w1ms"],
            ),
            (
                "recovery-window",
                &["1s", "30d"],
                &["3600", "999ms", "30d1ms"],
            ),
            ("orphan-age", &["0s", "9999w"], &["86400"]),
        ];
        for (flag, valid, invalid) in cases {
            let is_valid = |value: &&str| parse(&[&format!("--{flag}={value}")]).is_ok();
            assert!(valid.iter().all(is_valid), "{flag}");
            assert!(!invalid.iter().any(is_valid), "{flag}");
        }
    }

    #[test]
    fn store_prefix_is_validated_and_may_end_with_a_slash() {
        let prefix = |given: &str| {
            config(&[&format!("--store-prefix={given}")]).map(|config| config.store_prefix)
        };
        for (given, expected) in [("", ""), ("pre", "pre"), ("pre/", "pre"), ("a/b/", "a/b")] {
            assert_eq!(prefix(given), Ok(expected.to_owned()), "{given}");
        }
        for given in ["/pre", "a//b", "../a", "a b"] {
            let error = prefix(given).unwrap_err();
            let expected =
                format!("'{given}' for '--store-prefix <PREFIX>': use up to 512 letters");
            assert!(error.contains(&expected), "{error}");
        }
    }

    #[test]
    fn size_flags_accept_units() {
        let sizes = ["--chunk-bytes=1MB", "--segment-bytes=16MiB"];
        let limits = ["--max-wal-bytes=1GiB", "--max-memory-bytes=512MiB"];
        let LimitArgs {
            chunk_bytes,
            segment_bytes,
            max_wal_bytes,
            max_memory_bytes,
            ..
        } = parse(&[sizes, limits].concat()).unwrap().limits;
        assert_eq!((chunk_bytes, segment_bytes), (1_000_000, 16 << 20));
        assert_eq!(
            (max_wal_bytes, max_memory_bytes),
            (Some(1 << 30), Some(512 << 20))
        );
        let error = parse(&["--segment-bytes=20MB"]).unwrap_err();
        assert!(error.contains("must be a multiple of 4096"), "{error}");
    }

    #[test]
    fn quotas_are_repeated_or_separated_by_semicolons() {
        let repeated = config(&["--quota=share=10", "--quota=tenant=a,share=20"]).unwrap();
        let separated = config(&["--quota=share=10;tenant=a,share=20"]).unwrap();
        assert_eq!(repeated.quotas, separated.quotas);
        let share = |name| {
            repeated
                .quotas
                .of(&pyramid_state::Tenant::named(name))
                .share_percent
        };
        assert_eq!(["a", "b"].map(share), [Some(20), Some(10)]);
        assert_ne!(
            repeated.shared_settings(),
            config(&[]).unwrap().shared_settings()
        );
    }

    #[test]
    fn wal_budget_below_the_minimum_is_refused() {
        assert!(parse(&["--max-wal-bytes=1048576"]).is_ok());
        assert!(parse(&["--max-wal-bytes=1048575"]).is_err());
    }

    #[test]
    fn largest_chunk_fits_in_the_upload_memory() {
        let largest_mib = |memory_mib: u64, chunk_mib: u64| {
            chunk_bytes_max(memory_mib << 20, chunk_mib << 20) >> 20
        };
        assert_eq!(largest_mib(32, 8), 8);
        assert_eq!(largest_mib(60, 8), 10);
        assert_eq!(largest_mib(1 << 20, 8), 64);
        assert_eq!(
            largest_mib(30, 64),
            10,
            "the memory must cap the configured size"
        );
    }

    #[test]
    fn too_small_memory_limit_reports_the_minimum() {
        let limits = |bytes: u64| {
            parse(&[&format!("--max-memory-bytes={bytes}")])
                .unwrap()
                .limits
        };
        let error = limits(128 << 20).memory().unwrap_err();
        assert_eq!(
            error.to_string(),
            "--max-memory-bytes 134217728: must be at least 201326592"
        );
        assert!(limits(MEMORY_BYTES_MIN).memory().is_ok());
        let shared = LimitArgs {
            other_memory_bytes: 1 << 20,
            ..limits(MEMORY_BYTES_MIN)
        };
        assert!(
            shared.memory().is_err(),
            "the memory of other components must be subtracted"
        );
    }
}
