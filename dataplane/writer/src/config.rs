//! Flags and environment → [`Config`], once.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args as ClapArgs, Parser};
use pyramid_storage::object_store::{S3Options, SettingsError, StoreSettings};
use pyramid_storage::{ClusterId, ObjectNames};
use pyramid_telemetry::logs;

use crate::log::raft::Timing;
use crate::memory::{MEMORY_BYTES_MIN, MemoryShares, memory_limit};
use crate::objects::checkpoint::keeper::CHECKPOINT_BYTES;
use crate::objects::shipper::{CHUNK_BYTES_MAX, CHUNK_MEMORY, Defaults};

/// Bytes in flight of one stream. Unit: bytes.
const STREAM_IN_FLIGHT_BYTES_MAX: usize = 64 << 20;

/// Least budget of the log: with less it is full before there is a stream. Unit: bytes.
const WAL_BYTES_MIN: u64 = 1 << 20;

/// The Writer: accepts appends, makes them durable, ships chunks to the object store.
#[derive(Debug, Parser)]
#[command(name = "pyramid-writer", version)]
pub struct Args {
    /// What makes up a replica.
    #[command(flatten)]
    pub replica: ReplicaArgs,

    /// Where producers, pushers and the command connect. Port 0: a free one, printed.
    #[arg(long, env = "PYRAMID_LISTEN", default_value = "127.0.0.1:7400", value_name = "ADDRESS")]
    pub listen: SocketAddr,

    /// Where the operator connects. Port 0: a free one, printed.
    #[arg(
        long,
        env = "PYRAMID_ADMIN_LISTEN",
        default_value = "127.0.0.1:7402",
        value_name = "ADDRESS"
    )]
    pub admin_listen: SocketAddr,

    /// Where health and metrics are served, over plain HTTP to anybody. Port 0: a free one, printed.
    #[arg(
        long,
        env = "PYRAMID_OPS_LISTEN",
        default_value = "127.0.0.1:7403",
        value_name = "ADDRESS"
    )]
    pub ops_listen: SocketAddr,

    /// What is logged, and how it looks.
    #[command(flatten)]
    pub logs: logs::Args,
}

/// What makes up a replica, whoever starts it.
#[derive(Clone, Debug, ClapArgs)]
pub struct ReplicaArgs {
    /// Directory of this replica: its identity and write-ahead log. One process at a time.
    #[arg(long, env = "PYRAMID_DATA_DIR", value_name = "DIR")]
    pub data_dir: PathBuf,

    /// Where chunks are kept: `file:DIR` or `s3://BUCKET`.
    #[arg(long, env = "PYRAMID_OBJECT_STORE", value_name = "URL")]
    pub object_store: String,

    /// More about the object store.
    #[command(flatten)]
    pub objects: ObjectArgs,

    /// Key-encryption keys: a file with one `id = 64 hexadecimal digits` per line, the last one
    /// wraps; or a directory, as a Secret is mounted, with files `1`, `2` and so on of 32 bytes each,
    /// the highest one wraps.
    #[arg(long, env = "PYRAMID_KEK_FILE", value_name = "PATH")]
    pub kek_file: PathBuf,

    /// Directory with `tls.key`, `tls.crt` and `ca.crt`, read again when they change. Without it
    /// there is no TLS, and only loopback addresses are served.
    #[arg(long, env = "PYRAMID_TLS", value_name = "DIR")]
    pub tls: Option<PathBuf>,

    /// Sizes and ages.
    #[command(flatten)]
    pub limits: LimitArgs,

    /// How long objects outlive what needed them.
    #[command(flatten)]
    pub waits: WaitArgs,

    /// Whose objects may be used.
    #[command(flatten)]
    pub claim: ClaimArgs,
}

/// How the object store is reached, for every program that opens one.
#[derive(Clone, Debug, Default, ClapArgs)]
pub struct ObjectArgs {
    /// Put in front of all object keys, with a slash behind it.
    #[arg(long, env = "PYRAMID_OBJECT_PREFIX", default_value = "", value_name = "PREFIX",
        value_parser = object_prefix)]
    pub object_prefix: String,

    /// Where the S3 server is, if it is not that of AWS: `https://HOST[:PORT]`. Buckets are then
    /// part of the path.
    #[arg(long, env = "PYRAMID_S3_ENDPOINT", value_name = "URL")]
    pub s3_endpoint: Option<String>,

    /// The bucket's region. Default: that of `AWS_REGION` or of the profile, else us-east-1 with
    /// --s3-endpoint, and without it that of this machine at AWS.
    #[arg(long, env = "PYRAMID_S3_REGION", value_name = "REGION")]
    pub s3_region: Option<String>,

    /// Authorities that the S3 server's certificate may come from, as PEM. Default: the machine's.
    #[arg(long, env = "PYRAMID_S3_CA", value_name = "FILE")]
    pub s3_ca: Option<PathBuf>,

    /// Directory with the files `accessKeyId`, `secretAccessKey` and, if there is one,
    /// `sessionToken`, read again when they change. Default: the credentials of the environment, as
    /// the AWS command takes them.
    #[arg(long, env = "PYRAMID_S3_CREDENTIALS", value_name = "DIR")]
    pub s3_credentials: Option<PathBuf>,
}

impl ObjectArgs {
    /// The store that `url` names, and the prefix of its keys.
    ///
    /// # Errors
    ///
    /// The flag that must be changed.
    pub fn into_settings(self, url: &str) -> Result<(StoreSettings, String), SettingsError> {
        let Self { object_prefix, s3_endpoint, s3_region, s3_ca, s3_credentials } = self;
        let options = S3Options {
            endpoint: s3_endpoint,
            region: s3_region,
            ca_file: s3_ca,
            credentials_dir: s3_credentials,
        };
        Ok((StoreSettings::parse(url, options)?, object_prefix))
    }
}

/// Reads a prefix, which may end with the slash that follows it in each key.
fn object_prefix(text: &str) -> Result<String, &'static str> {
    let prefix = text.trim_end_matches('/');
    // Whether it can be the start of a key does not depend on the cluster.
    let names = ObjectNames::new(prefix, ClusterId::new([0; ClusterId::LEN]));
    names.map(|_| prefix.to_owned()).map_err(|_| {
        "give up to 512 letters, digits, '.', '_' and '-', with single slashes between parts; a part \
         does not start with a dot"
    })
}

/// When chunks are cut, and how much log and memory a replica may use.
#[derive(Clone, Debug, ClapArgs)]
pub struct LimitArgs {
    /// Seal a chunk at this many bytes of records: 1 to 67108864. Chunks are smaller if the memory limit
    /// is below 12 times this size plus 64 MiB.
    #[arg(long, env = "PYRAMID_CHUNK_BYTES", default_value_t = 8 << 20, value_name = "BYTES",
        value_parser = clap::value_parser!(u64).range(1..=CHUNK_BYTES_MAX))]
    pub chunk_bytes: u64,

    /// Seal a chunk when its oldest record is this old.
    #[arg(long, env = "PYRAMID_CHUNK_AGE_MS", default_value_t = 600_000, value_name = "MS",
        value_parser = clap::value_parser!(u64).range(1..))]
    pub chunk_age_ms: u64,

    /// Budget of the write-ahead log, with a spare file. Above 70% of the rest appends are slowed
    /// down, above 90% refused. At least 1048576. Default: 60% of the volume, at most 32 GiB.
    #[arg(long, env = "PYRAMID_WAL_BYTES_MAX", value_name = "BYTES",
        value_parser = clap::value_parser!(u64).range(WAL_BYTES_MIN..))]
    pub wal_bytes_max: Option<u64>,

    /// Size of one file of the write-ahead log: 16777216 to 1073741824, a multiple of 4096. Fixed
    /// for the life of a data directory.
    #[arg(long, env = "PYRAMID_SEGMENT_BYTES", default_value_t = 64 << 20, value_name = "BYTES",
        value_parser = clap::value_parser!(u64).range(16 << 20..=1 << 30))]
    pub segment_bytes: u64,

    /// Memory that this process may take. A limit that is too small is refused with the smallest one
    /// that works. Default: the limit of its cgroup, else the machine's memory.
    #[arg(long, env = "PYRAMID_MEMORY_BYTES_MAX", value_name = "BYTES")]
    pub memory_bytes_max: Option<u64>,

    /// The part of it that other parts of the process take, not the Writer. Unit: bytes.
    #[arg(skip)]
    pub other_memory_bytes: u64,
}

/// How long objects outlive what needed them.
#[derive(Clone, Copy, Debug, ClapArgs)]
pub struct WaitArgs {
    /// How long the URL of a chunk works that is given to a reader: 1 to 604800 seconds.
    #[arg(long, env = "PYRAMID_URL_LIFE_SECONDS", default_value_t = 300, value_name = "SECONDS",
        value_parser = clap::value_parser!(u64).range(1..=604_800))]
    pub url_life_seconds: u64,

    /// How long the objects of a deleted stream, and trimmed chunks, stay in the object store: at
    /// least twice the life of a URL, which is the default.
    #[arg(long, env = "PYRAMID_DELETE_WAIT_SECONDS", value_name = "SECONDS")]
    pub delete_wait_seconds: Option<u64>,

    /// How long an object that no record needs stays in the object store, if an upload that failed
    /// has left it there.
    #[arg(
        long,
        env = "PYRAMID_ORPHAN_AGE_SECONDS",
        default_value_t = 86_400,
        value_name = "SECONDS"
    )]
    pub orphan_age_seconds: u64,
}

/// Whose objects a replica may use.
#[derive(Clone, Copy, Debug, Default, ClapArgs)]
pub struct ClaimArgs {
    /// Use the objects although they belong to another Writer, which then stops, or are a copy.
    /// Records that are missing on this volume are given up. For one start: leave it out afterwards.
    #[arg(long, env = "PYRAMID_TAKE_OVER")]
    pub take_over: bool,
}

/// A replica's settings, checked.
#[derive(Clone, Debug)]
pub struct Config {
    /// Its directory.
    pub data_dir: PathBuf,
    /// What holds the objects.
    pub object_store: StoreSettings,
    /// In front of all object keys.
    pub object_prefix: String,
    /// Whether the objects are used although they belong to another Writer, or to none.
    pub take_over: bool,
    /// The file with the KEKs.
    pub kek_file: PathBuf,
    /// Key, certificate and trust bundle; `None`: no TLS, loopback only.
    pub tls: Option<PathBuf>,
    /// When streams are cut.
    pub chunks: Defaults,
    /// How long a URL given to a reader works.
    pub url_life: Duration,
    /// Budget of the log; `None`: a part of the volume. Unit: bytes.
    pub wal_bytes_max: Option<u64>,
    /// Size of a file of the log. Unit: bytes.
    pub segment_bytes: u64,
    /// A checkpoint is written after so much log. Unit: bytes.
    pub checkpoint_bytes: u64,
    /// Payloads kept in memory for readers. Unit: bytes.
    pub cache_bytes_max: u64,
    /// Bytes in flight, of all and of one stream.
    pub admission: crate::log::admission::Limits,
    /// How the memory limit is divided.
    pub memory: MemoryShares,
    /// Elections.
    pub timing: Timing,
}

/// A setting cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// There is no such object store.
    #[error(transparent)]
    ObjectStore(#[from] SettingsError),
    /// Readers still use what would be deleted.
    #[error(
        "--delete-wait-seconds {wait_seconds}: give at least twice --url-life-seconds, which is \
         {url_life_seconds}"
    )]
    DeleteWait {
        /// What was given.
        wait_seconds: u64,
        /// How long a URL works.
        url_life_seconds: u64,
    },
    /// The given limit is too small.
    #[error("--memory-bytes-max {bytes}: give at least {bytes_min}")]
    MemoryFlag {
        /// What was given.
        bytes: u64,
        /// What works.
        bytes_min: u64,
    },
    /// The process may not take enough memory.
    #[error(
        "this process may take {bytes} bytes of memory and needs at least {bytes_min}: raise the memory \
         limit of its container or cgroup, or use a larger machine"
    )]
    MemoryLimit {
        /// The limit of the cgroup, or the memory of the machine.
        bytes: u64,
        /// What works.
        bytes_min: u64,
    },
    /// Segments lie on block borders.
    #[error("--segment-bytes {bytes}: give a multiple of 4096")]
    SegmentBytes {
        /// What was given.
        bytes: u64,
    },
}

impl ReplicaArgs {
    /// Checks what clap cannot.
    ///
    /// # Errors
    ///
    /// The flag that must be changed.
    pub fn into_config(self) -> Result<Config, Error> {
        let Self { data_dir, object_store, objects, kek_file, tls, limits, waits, claim } = self;
        let WaitArgs { url_life_seconds, delete_wait_seconds, orphan_age_seconds } = waits;
        let wait_seconds_min = 2 * url_life_seconds;
        let wait_seconds = delete_wait_seconds.unwrap_or(wait_seconds_min);
        if wait_seconds < wait_seconds_min {
            return Err(Error::DeleteWait { wait_seconds, url_life_seconds });
        }
        let memory = limits.memory()?;
        let LimitArgs { chunk_bytes, chunk_age_ms, wal_bytes_max, segment_bytes, .. } = limits;
        let (object_store, object_prefix) = objects.into_settings(&object_store)?;
        if segment_bytes % 4096 != 0 {
            return Err(Error::SegmentBytes { bytes: segment_bytes });
        }
        let process_bytes_max = to_usize(memory.in_flight);
        Ok(Config {
            data_dir,
            object_store,
            object_prefix,
            take_over: claim.take_over,
            kek_file,
            tls,
            chunks: Defaults {
                chunk_bytes,
                chunk_bytes_max: chunk_bytes_max(memory.uploads, chunk_bytes),
                chunk_age: Duration::from_millis(chunk_age_ms),
                chunk_memory_bytes_max: memory.uploads,
                delete_wait: Duration::from_secs(wait_seconds),
                orphan_age: Duration::from_secs(orphan_age_seconds),
                live_index_bytes_max: memory.live_index,
            },
            url_life: Duration::from_secs(url_life_seconds),
            wal_bytes_max,
            segment_bytes,
            checkpoint_bytes: CHECKPOINT_BYTES,
            cache_bytes_max: memory.cache,
            admission: crate::log::admission::Limits {
                process_bytes_max,
                stream_bytes_max: process_bytes_max.min(STREAM_IN_FLIGHT_BYTES_MAX),
            },
            memory,
            timing: Timing {
                heartbeat: Duration::from_millis(100),
                election_min: Duration::from_millis(500),
                election_max: Duration::from_millis(1_000),
            },
        })
    }
}

impl LimitArgs {
    /// Divides the memory that is left for the Writer.
    fn memory(&self) -> Result<MemoryShares, Error> {
        let bytes_min = MEMORY_BYTES_MIN + self.other_memory_bytes;
        let bytes = match self.memory_bytes_max {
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

/// The largest chunk of any stream. Two of them can be built in `memory_bytes` at the same time, unless
/// chunks of the usual size need more.
fn chunk_bytes_max(memory_bytes: u64, chunk_bytes: u64) -> u64 {
    let fits_alone = memory_bytes / CHUNK_MEMORY;
    (fits_alone / 2).max(fits_alone.min(chunk_bytes)).min(CHUNK_BYTES_MAX)
}

fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(flags: &[&str]) -> Result<Config, Error> {
        let line = ["pyramid-writer", "--data-dir=d", "--object-store=file:o", "--kek-file=k"];
        Args::parse_from(line.iter().chain(flags)).replica.into_config()
    }

    #[test]
    fn objects_stay_for_at_least_two_lives_of_a_url() {
        let waits = |flags: &[&str]| {
            let config = config(flags).map_err(|error| error.to_string())?;
            Ok((config.url_life.as_secs(), config.chunks.delete_wait.as_secs()))
        };
        assert_eq!(waits(&[]), Ok((300, 600)));
        assert_eq!(waits(&["--url-life-seconds=3"]), Ok((3, 6)));
        assert_eq!(waits(&["--url-life-seconds=3", "--delete-wait-seconds=6"]), Ok((3, 6)));
        let text = "--delete-wait-seconds 5: give at least twice --url-life-seconds, which is 3";
        let short = waits(&["--url-life-seconds=3", "--delete-wait-seconds=5"]);
        assert_eq!(short, Err(text.to_owned()));
    }

    #[test]
    fn an_object_prefix_may_end_with_its_slash() {
        let prefix = |given: &str| {
            let flag = format!("--object-prefix={given}");
            let line = ["w", "--data-dir=d", "--object-store=file:o", "--kek-file=k", &flag];
            let args = Args::try_parse_from(line).map_err(|error| error.to_string())?;
            Ok::<_, String>(args.replica.into_config().unwrap().object_prefix)
        };
        for (given, expected) in [("", ""), ("pre", "pre"), ("pre/", "pre"), ("a/b/", "a/b")] {
            assert_eq!(prefix(given), Ok(expected.to_owned()), "{given}");
        }
        for given in ["/pre", "a//b", "../a", "a b"] {
            let error = prefix(given).unwrap_err();
            let expected =
                format!("'{given}' for '--object-prefix <PREFIX>': give up to 512 letters");
            assert!(error.contains(&expected), "{error}");
        }
    }

    #[test]
    fn a_budget_in_which_no_stream_has_room_is_refused() {
        let is_taken = |flag: &str| {
            let line = ["w", "--data-dir=d", "--object-store=file:o", "--kek-file=k", flag];
            Args::try_parse_from(line).is_ok()
        };
        assert!(is_taken("--wal-bytes-max=1048576") && !is_taken("--wal-bytes-max=1048575"));
    }

    #[test]
    fn the_largest_chunk_fits_in_the_memory_for_chunks() {
        let largest_mib = |memory_mib: u64, chunk_mib: u64| {
            chunk_bytes_max(memory_mib << 20, chunk_mib << 20) >> 20
        };
        assert_eq!(largest_mib(32, 8), 8);
        assert_eq!(largest_mib(60, 8), 10);
        assert_eq!(largest_mib(1 << 20, 8), 64);
        assert_eq!(largest_mib(30, 64), 10, "smaller than the setting");
    }

    #[test]
    fn a_memory_limit_that_is_too_small_is_refused_with_the_smallest_that_works() {
        let limits = |bytes: u64| {
            let flag = format!("--memory-bytes-max={bytes}");
            let line = ["w", "--data-dir=d", "--object-store=file:o", "--kek-file=k", &flag];
            Args::parse_from(line).replica.limits
        };
        let error = limits(128 << 20).memory().unwrap_err();
        assert_eq!(error.to_string(), "--memory-bytes-max 134217728: give at least 201326592");
        assert!(limits(MEMORY_BYTES_MIN).memory().is_ok());
        let shared = LimitArgs { other_memory_bytes: 1 << 20, ..limits(MEMORY_BYTES_MIN) };
        assert!(shared.memory().is_err(), "another part of the process needs some of it");
    }
}
