//! The settings of a pusher in a pod, which the injector writes into its container.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use pyramid_protocol::bootstrap::ContainerProbe;

use crate::application::{FixedHeaders, InvalidHeaders};
use crate::config::{DEFAULT_PUSHES_MAX, LOCAL_LISTEN, SUBSCRIPTIONS_MAX};
use crate::health::Readiness;
use crate::memory::memory_limit;
use crate::{config, graceful_stop, outbox};

/// The maximum number of streams in the `append` annotation.
const APPEND_STREAMS_MAX: usize = 64;
/// The maximum length of a Kubernetes object name.
const NAME_LEN_MAX: usize = 253;

/// The flags of `pyramid-pusher run`. The injector sets the environment variables, and the default
/// paths match its volume mounts.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    /// Directory where the ConfigMap pyramid-bootstrap is mounted. It is polled for changes.
    #[arg(long, default_value = "/etc/pyramid/bootstrap", value_name = "DIR")]
    bootstrap: PathBuf,

    /// Service account token for the issuer. It is reread for each certificate.
    #[arg(
        long,
        default_value = "/var/run/pyramid/token/token",
        value_name = "FILE"
    )]
    token: PathBuf,

    /// In-memory directory that stores the key, certificate and trust bundle.
    #[arg(long, default_value = "/var/run/pyramid/identity", value_name = "DIR")]
    identity_dir: PathBuf,

    /// Name of the pod.
    #[arg(long, env = "PYRAMID_POD_NAME")]
    pod_name: String,

    /// Namespace of the pod.
    #[arg(long, env = "PYRAMID_POD_NAMESPACE")]
    pod_namespace: String,

    /// UID of the pod. A client outside the pod must send it to read the metrics.
    #[arg(long, env = "PYRAMID_POD_UID", default_value = "")]
    pod_uid: String,

    /// Comma-separated names of Subscriptions in the pod's namespace.
    #[arg(long, env = "PYRAMID_SUBSCRIPTIONS", default_value = "")]
    subscriptions: String,

    /// Comma-separated streams that the application appends to (NAME or NAMESPACE/NAME), or *. The
    /// Writer enforces the permissions.
    #[arg(long, env = "PYRAMID_APPEND_STREAMS", default_value = "")]
    append_streams: String,

    /// Loopback address on which the pusher serves appends and reads for the application.
    #[arg(long, env = "PYRAMID_LOCAL_LISTEN", default_value = LOCAL_LISTEN, value_name = "ADDRESS")]
    local_listen: SocketAddr,

    /// Loopback address on which the pusher serves Kafka producers.
    #[arg(long, env = "PYRAMID_KAFKA", value_name = "ADDRESS")]
    kafka: Option<SocketAddr>,

    /// Address for health checks and metrics. The default covers the pod's IPv4 and IPv6 addresses.
    #[arg(
        long,
        env = "PYRAMID_OPS_LISTEN",
        default_value = "[::]:7411",
        value_name = "ADDRESS"
    )]
    ops_listen: SocketAddr,

    /// Termination grace period of the pod, in seconds.
    #[arg(long, env = "PYRAMID_GRACE_SECONDS", default_value_t = 30)]
    grace_seconds: u32,

    /// Whether the pod ends when its application exits, as the pod of a Job does.
    #[arg(long, env = "PYRAMID_RUNS_TO_COMPLETION")]
    runs_to_completion: bool,

    /// Condition under which the pod reports ready.
    #[arg(long, env = "PYRAMID_READINESS", default_value = "Handler")]
    readiness: Readiness,

    /// IP address of the pod, at which the probes of its containers are sent.
    #[arg(long, env = "PYRAMID_POD_IP", default_value = "127.0.0.1")]
    pod_ip: IpAddr,

    /// JSON list of the HTTP probes of the pod's containers.
    #[arg(long, env = "PYRAMID_CONTAINER_PROBES", default_value = "[]")]
    container_probes: String,

    /// Directory with one file for each header that is added to HTTP requests.
    #[arg(long, env = "PYRAMID_HEADERS_DIR", value_name = "DIR")]
    headers_dir: Option<PathBuf>,

    #[command(flatten)]
    outbox: outbox::Args,
}

/// The validated settings of a pusher in a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The pod's name, which identifies this pusher within its subscriptions.
    pub pod_name: String,
    /// The pod's namespace, which is the default for unqualified names.
    pub namespace: String,
    /// The pod's uid.
    pub pod_uid: String,
    /// The unqualified names of the subscriptions. The list may be empty.
    pub subscriptions: Vec<String>,
    /// The streams that the application intends to append to, as written in the annotation.
    pub append: Vec<String>,
    /// The address of the `Local` service.
    pub local: SocketAddr,
    /// The address for Kafka producers, or `None` to disable it.
    pub kafka: Option<SocketAddr>,
    /// The outbox to send, or `None` to disable it.
    pub outbox: Option<outbox::Config>,
    /// Whether the pod ends when its application exits.
    pub runs_to_completion: bool,
    /// The address for health checks and metrics.
    pub ops: SocketAddr,
    /// The condition under which the pod reports ready.
    pub readiness: Readiness,
    /// The pod's IP address.
    pub pod_ip: IpAddr,
    /// The default health checks of at-least-once endpoints.
    pub container_probes: Vec<ContainerProbe>,
    /// The headers of each request to an HTTP application.
    pub headers: FixedHeaders,
    /// The directory with the bootstrap configuration.
    pub bootstrap: PathBuf,
    /// The path of the service account token.
    pub token: PathBuf,
    /// The TLS directory.
    pub identity: PathBuf,
    /// The maximum number of concurrent pushes to one application, at least 1.
    pub pushes_max: usize,
    /// The memory limit, from which all budgets are sized.
    pub memory_bytes: usize,
    /// The timeouts and intervals for pushing.
    pub timing: config::Timing,
    /// The intervals for configuration and certificate updates.
    pub pod_timing: Timing,
}

/// The intervals for configuration and certificate updates, which tests can shorten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The interval at which files are polled.
    pub poll: Duration,
    /// The initial backoff after a failed certificate request. It doubles with each failure.
    pub issue_retry: Duration,
    /// The maximum backoff after a failed certificate request.
    pub issue_retry_max: Duration,
    /// The window after a trust bundle change within which a new certificate is requested.
    pub spread: Duration,
}

impl Timing {
    /// The documented defaults.
    pub const DEFAULT: Self = Self {
        poll: Duration::from_secs(2),
        issue_retry: Duration::from_secs(1),
        issue_retry_max: Duration::from_secs(30),
        spread: Duration::from_secs(60),
    };
}

/// An invalid setting, usually from one of the pod's annotations.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A subscription name is invalid.
    #[error(
        "invalid Subscription name {text:?}; expected comma-separated names in the pod's \
         namespace"
    )]
    Subscription { text: String },
    /// A stream name is invalid.
    #[error("invalid stream {text:?}; expected comma-separated NAME or NAMESPACE/NAME, or *")]
    Append { text: String },
    /// A name is listed twice.
    #[error("duplicate name {name:?}")]
    Duplicate { name: String },
    /// A list has too many names.
    #[error("too many names: {given}, but the limit per pod is {max}")]
    TooMany { given: usize, max: usize },
    /// The pod's name or namespace is invalid. The injector sets both.
    #[error("PYRAMID_POD_NAME and PYRAMID_POD_NAMESPACE must be valid names, not {text:?}")]
    Pod { text: String },
    /// The `Local` service has no authentication, so other pods must not reach it.
    #[error("--local-listen {address} is not a loopback address")]
    NotLoopback { address: SocketAddr },
    /// The list of probes is invalid. The injector sets it.
    #[error("invalid PYRAMID_CONTAINER_PROBES: {error}")]
    ContainerProbes { error: String },
    /// The Secret with the request headers is invalid.
    #[error("{0}; fix the Secret in the annotation pyramid.dev/headers-secret")]
    Headers(InvalidHeaders),
    /// The outbox's streams are invalid.
    #[error(transparent)]
    Outbox(#[from] outbox::Error),
}

impl TryFrom<Args> for Config {
    type Error = Error;

    fn try_from(args: Args) -> Result<Self, Error> {
        for text in [&args.pod_name, &args.pod_namespace] {
            if !is_object_name(text) {
                return Err(Error::Pod { text: text.clone() });
            }
        }
        if !args.local_listen.ip().is_loopback() {
            return Err(Error::NotLoopback {
                address: args.local_listen,
            });
        }
        let subscriptions = parse_name_list(&args.subscriptions, SUBSCRIPTIONS_MAX)?;
        if let Some(text) = subscriptions.iter().find(|name| !is_object_name(name)) {
            return Err(Error::Subscription { text: text.clone() });
        }
        let append = parse_name_list(&args.append_streams, APPEND_STREAMS_MAX)?;
        if let Some(text) = append.iter().find(|stream| !is_stream_name(stream)) {
            return Err(Error::Append { text: text.clone() });
        }
        let container_probes = serde_json::from_str(&args.container_probes).map_err(|error| {
            let error = error.to_string();
            Error::ContainerProbes { error }
        })?;
        let headers = args.headers_dir.as_deref().map(FixedHeaders::read);
        let headers = headers.transpose().map_err(Error::Headers)?;
        let grace = Duration::from_secs(args.grace_seconds.into());
        let timing = config::Timing {
            graceful_stop: graceful_stop::push_wait_at_stop(grace),
            ..config::Timing::DEFAULT
        };
        Ok(Self {
            pod_name: args.pod_name,
            namespace: args.pod_namespace,
            pod_uid: args.pod_uid,
            subscriptions,
            append,
            local: args.local_listen,
            kafka: args.kafka,
            outbox: args.outbox.to_config()?,
            runs_to_completion: args.runs_to_completion,
            ops: args.ops_listen,
            readiness: args.readiness,
            pod_ip: args.pod_ip,
            container_probes,
            headers: headers.unwrap_or_default(),
            bootstrap: args.bootstrap,
            token: args.token,
            identity: args.identity_dir,
            pushes_max: DEFAULT_PUSHES_MAX,
            memory_bytes: memory_limit(),
            timing,
            pod_timing: Timing::DEFAULT,
        })
    }
}

/// Splits a comma-separated list of unique names. Blank input yields an empty list.
fn parse_name_list(text: &str, max: usize) -> Result<Vec<String>, Error> {
    if text.trim().is_empty() {
        return Ok(Vec::new());
    }
    let names: Vec<String> = text.split(',').map(|name| name.trim().to_owned()).collect();
    if names.len() > max {
        return Err(Error::TooMany {
            given: names.len(),
            max,
        });
    }
    for (at, name) in names.iter().enumerate() {
        if names.iter().take(at).any(|before| before == name) {
            return Err(Error::Duplicate { name: name.clone() });
        }
    }
    Ok(names)
}

/// Returns whether the text looks like a Kubernetes object name. Existence is checked later.
fn is_object_name(text: &str) -> bool {
    let is_part = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-' || c == '.';
    (1..=NAME_LEN_MAX).contains(&text.len()) && text.chars().all(is_part)
}

fn is_stream_name(text: &str) -> bool {
    text == "*"
        || text.split_once('/').map_or(is_object_name(text), |(a, b)| {
            is_object_name(a) && is_object_name(b)
        })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, clap::Parser)]
    struct Command {
        #[command(flatten)]
        args: Args,
    }

    const POD_ARGS: [&str; 5] = ["run", "--pod-name", "p-0", "--pod-namespace", "shop"];

    fn config(flags: &[&str]) -> Result<Config, Error> {
        let flags = [&POD_ARGS[..], flags].concat();
        Config::try_from(Command::try_parse_from(flags).unwrap().args)
    }

    #[test]
    fn pod_needs_only_its_name() {
        let expected = Config {
            pod_name: "p-0".to_owned(),
            namespace: "shop".to_owned(),
            pod_uid: String::new(),
            subscriptions: vec![],
            append: vec![],
            local: "127.0.0.1:7410".parse().unwrap(),
            kafka: None,
            outbox: None,
            runs_to_completion: false,
            ops: "[::]:7411".parse().unwrap(),
            readiness: Readiness::Handler,
            pod_ip: [127, 0, 0, 1].into(),
            container_probes: Vec::new(),
            headers: FixedHeaders::default(),
            bootstrap: "/etc/pyramid/bootstrap".into(),
            token: "/var/run/pyramid/token/token".into(),
            identity: "/var/run/pyramid/identity".into(),
            pushes_max: DEFAULT_PUSHES_MAX,
            memory_bytes: memory_limit(),
            timing: config::Timing::DEFAULT,
            pod_timing: Timing::DEFAULT,
        };
        assert_eq!(config(&[]), Ok(expected.clone()));
        let flags = [
            "--subscriptions",
            "a, b",
            "--append-streams",
            "orders,other/orders",
        ];
        let more = ["--grace-seconds", "60", "--readiness", "CaughtUp"];
        let given = Config {
            subscriptions: vec!["a".to_owned(), "b".to_owned()],
            append: vec!["orders".to_owned(), "other/orders".to_owned()],
            readiness: Readiness::CaughtUp,
            timing: config::Timing {
                graceful_stop: Duration::from_secs(55),
                ..config::Timing::DEFAULT
            },
            ..expected
        };
        assert_eq!(config(&[&flags[..], &more[..]].concat()), Ok(given));
    }

    #[test]
    fn local_service_stays_on_loopback() {
        let address = "0.0.0.0:7410".parse().unwrap();
        assert_eq!(
            config(&["--local-listen=0.0.0.0:7410"]),
            Err(Error::NotLoopback { address })
        );
    }

    #[test]
    fn names_are_validated() {
        let long = "n".repeat(NAME_LEN_MAX + 1);
        for text in ["A", "a/b", "a,,b", "*", &long] {
            let wrong = text
                .split(',')
                .find(|name| !is_object_name(name))
                .unwrap()
                .to_owned();
            let error = Err(Error::Subscription { text: wrong });
            assert_eq!(config(&["--subscriptions", text]), error);
        }
        assert!(config(&["--subscriptions", &long[1..]]).is_ok());
        for text in ["a/b/c", "/b", "a/", "A", "a/*"] {
            let error = Err(Error::Append {
                text: text.to_owned(),
            });
            assert_eq!(config(&["--append-streams", text]), error);
        }
        assert_eq!(config(&["--append-streams", "*"]).unwrap().append, ["*"]);
        let twice = Err(Error::Duplicate {
            name: "a".to_owned(),
        });
        assert_eq!(config(&["--subscriptions", "a,b,a"]), twice);
    }

    #[test]
    fn pod_has_at_most_64_subscriptions_and_streams() {
        let names = |count: usize| {
            (0..count)
                .map(|n| n.to_string())
                .collect::<Vec<_>>()
                .join(",")
        };
        for (flag, max) in [
            ("--subscriptions", SUBSCRIPTIONS_MAX),
            ("--append-streams", APPEND_STREAMS_MAX),
        ] {
            assert!(config(&[flag, &names(max)]).is_ok());
            let error = Err(Error::TooMany {
                given: max + 1,
                max,
            });
            assert_eq!(config(&[flag, &names(max + 1)]), error);
        }
    }
}
