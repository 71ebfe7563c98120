//! Settings from flags and `PYRAMID_` environment variables, read once at startup.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use pyramid_protocol::limits::SHARDS_MAX;
use pyramid_protocol::shard::is_subscription_name;
use pyramid_runtime::net::is_loopback;
use pyramid_runtime::{Entropy, SystemEntropy, duration};

use crate::application::{FixedHeaders, HealthCheck, InvalidHeaders, PushLimits, Target};
use crate::health::Readiness;
use crate::memory::memory_limit;
use crate::outbox;

/// The default number of concurrent pushes to one application. It covers all shards of a stream.
pub const DEFAULT_PUSHES_MAX: usize = SHARDS_MAX as usize;
/// The longest `--push-timeout`, which is also the longest that a subscription can set.
const PUSH_TIMEOUT_MAX: Duration = Duration::from_millis(u32::MAX as u64);
/// The maximum number of subscriptions per pod.
pub(crate) const SUBSCRIPTIONS_MAX: usize = 64;

/// The application's default port.
const APP_PORT: &str = "50051";
/// The default address of the `Local` service.
pub(crate) const LOCAL_LISTEN: &str = "127.0.0.1:7410";
/// The address for Kafka producers if `--kafka` has no value.
pub const KAFKA_LISTEN: &str = "127.0.0.1:9092";

// The headings in `--help`.
const NETWORK_HEADING: &str = "Network options";
const STORE_HEADING: &str = "Object store options";
const PUSH_HEADING: &str = "Push options";

/// The flags of `pyramid-pusher`.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    /// Comma-separated host:port addresses of the Writer's replicas.
    #[arg(
        long,
        env = "PYRAMID_WRITER",
        value_delimiter = ',',
        required = true,
        value_name = "ADDRESS"
    )]
    writer: Vec<String>,

    /// Comma-separated subscriptions of this pod. NAME pushes to port 50051 with gRPC, NAME=PORT to
    /// another port, and `NAME=http://127.0.0.1:PORT/PATH` over HTTP. Required without --outbox.
    #[arg(
        long,
        env = "PYRAMID_SUBSCRIPTIONS",
        value_delimiter = ',',
        required_unless_present = "outbox",
        value_name = "NAME"
    )]
    subscriptions: Vec<String>,

    /// Name that identifies this pusher within its subscriptions. Of several pushers with one name,
    /// the status shows only the newest. Defaults to a random name.
    #[arg(long, env = "PYRAMID_POD_NAME", value_name = "NAME")]
    pod_name: Option<String>,

    /// Loopback address on which the pusher serves appends and reads for the application. Port 0
    /// selects a free port.
    #[arg(long, env = "PYRAMID_LOCAL_LISTEN", default_value = LOCAL_LISTEN, value_name = "ADDRESS",
        help_heading = NETWORK_HEADING)]
    local_listen: SocketAddr,

    /// Preview: serve Kafka producers on 127.0.0.1:9092, or on this loopback address.
    #[arg(long, env = "PYRAMID_KAFKA", num_args = 0..=1, default_missing_value = KAFKA_LISTEN,
        value_name = "ADDRESS", help_heading = NETWORK_HEADING)]
    kafka: Option<SocketAddr>,

    /// Address for health checks and metrics, over plain HTTP without authentication. Port 0
    /// selects a free port.
    #[arg(long, env = "PYRAMID_OPS_LISTEN", default_value = "127.0.0.1:7411",
        value_name = "ADDRESS", help_heading = NETWORK_HEADING)]
    ops_listen: SocketAddr,

    /// Condition under which the pod reports ready.
    #[arg(
        long,
        env = "PYRAMID_READINESS",
        default_value = "Local",
        value_name = "CONDITION",
        hide = true
    )]
    readiness: Readiness,

    /// Directory to read chunks from if the Writer uses a `file:` object store.
    #[arg(long, env = "PYRAMID_STORE_DIR", value_name = "DIR", help_heading = STORE_HEADING)]
    store_dir: Option<PathBuf>,

    /// Directory with `tls.key`, `tls.crt` and `ca.crt`, reloaded when they change. Without it, the
    /// pusher connects without TLS, to loopback addresses only.
    #[arg(long, env = "PYRAMID_TLS", value_name = "DIR")]
    tls: Option<PathBuf>,

    /// PEM file with the CAs to trust for the object store. Defaults to the system's CAs.
    #[arg(long, env = "PYRAMID_STORE_CA", value_name = "FILE", help_heading = STORE_HEADING)]
    store_ca: Option<PathBuf>,

    /// Allow fetching chunks over plain HTTP, from an object store without TLS. Chunks are still
    /// encrypted and verified.
    #[arg(long, env = "PYRAMID_STORE_HTTP", help_heading = STORE_HEADING)]
    store_http: bool,

    /// Timeout for one push, unless the subscription sets one. If a single record keeps timing out,
    /// the timeout is increased, up to 5 minutes.
    #[arg(long, env = "PYRAMID_PUSH_TIMEOUT", default_value = "30s", value_name = "DURATION",
        value_parser = duration::within(Duration::from_millis(1)..=PUSH_TIMEOUT_MAX),
        help_heading = PUSH_HEADING)]
    push_timeout: Duration,

    /// Maximum number of records in one push. A push over HTTP never has more than 4096.
    #[arg(long, env = "PYRAMID_MAX_PUSH_RECORDS", value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..), help_heading = PUSH_HEADING)]
    max_push_records: Option<u32>,

    /// Maximum number of open requests of each subscription. Waiting for a turn is no timeout.
    #[arg(long, env = "PYRAMID_MAX_CONCURRENCY", value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..=i64::from(SHARDS_MAX)),
        help_heading = PUSH_HEADING)]
    max_concurrency: Option<u32>,

    /// Post many records in one request to an at-least-once endpoint, as JSON lines.
    #[arg(long, env = "PYRAMID_BATCH", help_heading = PUSH_HEADING)]
    batch: bool,

    /// Directory with one file for each header that is added to HTTP requests, such as
    /// Authorization or Host. It is read once, at the start.
    #[arg(long, env = "PYRAMID_HEADERS_DIR", value_name = "DIR", help_heading = PUSH_HEADING)]
    headers_dir: Option<PathBuf>,

    /// Path on which an at-least-once endpoint is probed with GET, such as /healthz. Without it, an
    /// open port counts as working.
    #[arg(long, env = "PYRAMID_HEALTH_PATH", value_name = "PATH", help_heading = PUSH_HEADING)]
    health_path: Option<String>,

    #[command(flatten)]
    outbox: outbox::Args,
}

/// The validated settings of a pusher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The `host:port` of at least one Writer replica.
    pub writers: Vec<String>,
    /// The subscriptions to push, with their applications.
    pub subscriptions: Vec<Subscription>,
    /// The name that identifies this pusher within its subscriptions.
    pub pod: String,
    /// The address of the `Local` service, or `None` to disable it.
    pub local: Option<SocketAddr>,
    /// The address for Kafka producers, or `None` to disable it.
    pub kafka: Option<SocketAddr>,
    /// The outboxes to send. The flags name at most one.
    pub outboxes: Vec<outbox::Config>,
    /// The address for health checks and metrics, or `None` to disable them.
    pub ops: Option<SocketAddr>,
    /// The condition under which the pod reports ready.
    pub readiness: Readiness,
    /// The only directory under which `file:` chunk locations may be opened.
    pub store_dir: Option<PathBuf>,
    /// The directory with the key, certificate and trust bundle, or `None` to disable TLS.
    pub tls: Option<PathBuf>,
    /// A file with the CAs to trust when fetching chunks.
    pub object_store_ca: Option<PathBuf>,
    /// Whether chunks may be fetched over plain HTTP.
    pub object_store_http: bool,
    /// The maximum number of concurrent pushes to one application, at least 1.
    pub pushes_max: usize,
    /// The memory limit, from which all budgets are sized.
    pub memory_bytes: usize,
    /// The timeouts and intervals.
    pub timing: Timing,
}

/// A subscription and the application that receives it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subscription {
    /// The name of the subscription.
    pub name: String,
    /// Where and how the application receives pushes.
    pub application: Target,
}

/// Timeouts and intervals, which tests can shorten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The timeout for one push, unless the subscription sets one.
    pub push_timeout: Duration,
    /// The idle time after which the application's position is checked.
    pub idle_check: Duration,
    /// The interval between position checks while a stream is halted.
    pub halt_check: Duration,
    /// The minimum time between two such checks within a subscription, across its streams.
    pub check_gap: Duration,
    /// The interval at which one idle stream of a subscription checks its position ahead of time.
    pub sample_check: Duration,
    /// How long a unary call to the Writer is retried.
    pub call_timeout: Duration,
    /// How long a graceful stop waits for an in-flight push, and how long the outbox sends after a stop.
    pub graceful_stop: Duration,
}

impl Timing {
    /// The documented defaults.
    pub const DEFAULT: Self = Self {
        push_timeout: Duration::from_secs(30),
        idle_check: Duration::from_secs(30),
        halt_check: Duration::from_secs(5),
        check_gap: Duration::from_millis(500),
        sample_check: Duration::from_secs(2),
        call_timeout: Duration::from_secs(10),
        graceful_stop: Duration::from_secs(25),
    };
}

/// An invalid setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A subscription has an invalid name or port.
    #[error(
        "invalid subscription {text:?}; expected NAME, NAME=PORT or \
         NAME=http://127.0.0.1:PORT/PATH, with a name of 1 to 256 bytes that has no colon or \
         control character"
    )]
    Subscription { text: String },
    /// The health path is invalid.
    #[error("invalid --health-path {path:?}; expected a path such as /healthz")]
    HealthPath { path: String },
    /// The request headers are invalid.
    #[error(transparent)]
    Headers(#[from] InvalidHeaders),
    /// The outbox's streams are invalid.
    #[error(transparent)]
    Outbox(#[from] outbox::Error),
    /// A subscription is listed twice, so two tasks would push the same streams.
    #[error("duplicate subscription {name:?}")]
    Duplicate { name: String },
    /// There are too many subscriptions.
    #[error("too many subscriptions: {given}, but the limit per pod is {SUBSCRIPTIONS_MAX}")]
    TooMany { given: usize },
}

impl TryFrom<Args> for Config {
    type Error = Error;

    fn try_from(args: Args) -> Result<Self, Error> {
        let texts = args.subscriptions;
        if texts.len() > SUBSCRIPTIONS_MAX {
            return Err(Error::TooMany { given: texts.len() });
        }
        let limits = PushLimits {
            push_records_max: args.max_push_records,
            push_bytes_max: None,
            concurrency_max: args.max_concurrency,
        };
        let headers = args.headers_dir.as_deref().map(FixedHeaders::read);
        let headers = headers.transpose()?.unwrap_or_default();
        let outboxes = args.outbox.to_config()?.into_iter().collect();
        let mut subscriptions: Vec<Subscription> = Vec::new();
        for text in texts {
            let mut subscription = parse_subscription(&text, limits)
                .ok_or_else(|| Error::Subscription { text: text.clone() })?;
            let target = &mut subscription.application;
            target.headers = headers.clone();
            target.batch = args.batch;
            if let Some(path) = &args.health_path {
                let check = HealthCheck::new(&target.address, path, &[])
                    .ok_or_else(|| Error::HealthPath { path: path.clone() })?;
                target.health_check = Some(check);
            }
            if subscriptions
                .iter()
                .any(|other| other.name == subscription.name)
            {
                return Err(Error::Duplicate {
                    name: subscription.name,
                });
            }
            subscriptions.push(subscription);
        }
        Ok(Self {
            writers: args.writer,
            subscriptions,
            pod: args.pod_name.unwrap_or_else(random_pod_name),
            local: Some(args.local_listen),
            kafka: args.kafka,
            outboxes,
            ops: Some(args.ops_listen),
            readiness: args.readiness,
            store_dir: args.store_dir,
            tls: args.tls,
            object_store_ca: args.store_ca,
            object_store_http: args.store_http,
            pushes_max: DEFAULT_PUSHES_MAX,
            memory_bytes: memory_limit(),
            timing: Timing {
                push_timeout: args.push_timeout,
                ..Timing::DEFAULT
            },
        })
    }
}

fn random_pod_name() -> String {
    let mut random = [0; 4];
    SystemEntropy.fill(&mut random);
    format!("pusher-{:08x}", u32::from_le_bytes(random))
}

fn parse_subscription(text: &str, limits: PushLimits) -> Option<Subscription> {
    let (name, target) = Target::split_name(text).unwrap_or((text, APP_PORT));
    let application = Target {
        limits,
        ..target.parse().ok()?
    };
    // Pushes have no TLS, so records must not leave this machine.
    (is_subscription_name(name) && is_loopback(&application.address)).then(|| Subscription {
        name: name.to_owned(),
        application,
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use pyramid_protocol::limits::NAME_BYTES_MAX;

    use super::*;

    #[derive(Debug, clap::Parser)]
    struct Command {
        #[command(flatten)]
        args: Args,
    }

    fn config(subscriptions: &str) -> Result<Config, Error> {
        let flags = [
            "pusher",
            "--writer",
            "a:1,b:2",
            "--pod-name=pusher",
            "--subscriptions",
            subscriptions,
        ];
        Config::try_from(Command::try_parse_from(flags).unwrap().args)
    }

    #[test]
    fn flags_become_settings() {
        let expected = Config {
            writers: vec!["a:1".to_owned(), "b:2".to_owned()],
            subscriptions: vec![
                Subscription {
                    name: "x".to_owned(),
                    application: "50051".parse().unwrap(),
                },
                Subscription {
                    name: "y=z".to_owned(),
                    application: "7".parse().unwrap(),
                },
            ],
            pod: "pusher".to_owned(),
            local: Some("127.0.0.1:7410".parse().unwrap()),
            kafka: None,
            outboxes: Vec::new(),
            ops: Some("127.0.0.1:7411".parse().unwrap()),
            readiness: Readiness::Local,
            store_dir: None,
            tls: None,
            object_store_ca: None,
            object_store_http: false,
            pushes_max: DEFAULT_PUSHES_MAX,
            memory_bytes: memory_limit(),
            timing: Timing::DEFAULT,
        };
        assert_eq!(config("x,y=z=7"), Ok(expected));
    }

    #[test]
    fn kafka_flag_takes_an_optional_address() {
        for (flag, expected) in [
            ("--kafka", "127.0.0.1:9092"),
            ("--kafka=[::1]:7", "[::1]:7"),
        ] {
            let flags = ["pusher", flag, "--writer=a:1", "--subscriptions=x"];
            let args = Command::try_parse_from(flags).unwrap().args;
            assert_eq!(
                Config::try_from(args).unwrap().kafka,
                Some(expected.parse().unwrap())
            );
        }
    }

    #[test]
    fn readiness_is_chosen_by_its_name() {
        let flags = |readiness| {
            [
                "pusher",
                "--writer",
                "a:1",
                "--subscriptions",
                "x",
                "--readiness",
                readiness,
            ]
        };
        let named = [
            ("Local", Readiness::Local),
            ("Handler", Readiness::Handler),
            ("Connected", Readiness::Connected),
            ("CaughtUp", Readiness::CaughtUp),
        ];
        for (name, expected) in named {
            let args = Command::try_parse_from(flags(name)).unwrap().args;
            assert_eq!(Config::try_from(args).unwrap().readiness, expected);
        }
        assert!(Command::try_parse_from(flags("Ready")).is_err());
    }

    #[test]
    fn subscriptions_have_a_name_and_a_port() {
        for text in [
            "=1",
            "x:y=1",
            "x\ty=1",
            "x=0",
            "x=65536",
            "x=",
            "x=http://10.0.0.1:1",
            &"n".repeat(NAME_BYTES_MAX + 1),
        ] {
            assert_eq!(
                config(text),
                Err(Error::Subscription {
                    text: text.to_owned()
                })
            );
        }
        assert!(config(&"n".repeat(NAME_BYTES_MAX)).is_ok());
        let with_query = &config("y=z=http://127.0.0.1:1/?a=b").unwrap().subscriptions[0];
        assert_eq!(with_query.name, "y=z");
        assert_eq!(with_query.application.http_path.as_deref(), Some("/?a=b"));
        assert_eq!(
            config("x=1,x=2"),
            Err(Error::Duplicate {
                name: "x".to_owned()
            })
        );
    }

    #[test]
    fn push_timeout_must_be_in_range() {
        for (flag, is_valid) in [
            ("--push-timeout=30000", false),
            ("--push-timeout=0s", false),
            ("--push-timeout=1ms", true),
            ("--push-timeout=4294967295ms", true),
            ("--push-timeout=4294967296ms", false),
        ] {
            let flags = ["pusher", "--writer", "a:1", "--subscriptions", "x", flag];
            assert_eq!(Command::try_parse_from(flags).is_ok(), is_valid, "{flag}");
        }
    }

    #[test]
    fn pod_has_at_most_64_subscriptions() {
        let names = |count: usize| {
            (0..count)
                .map(|n| n.to_string())
                .collect::<Vec<_>>()
                .join(",")
        };
        assert!(config(&names(SUBSCRIPTIONS_MAX)).is_ok());
        let given = SUBSCRIPTIONS_MAX + 1;
        assert_eq!(config(&names(given)), Err(Error::TooMany { given }));
    }
}
