//! The reserved names, ports and limits that a Pod must respect, and the refusals that explain
//! each violation to the user.

use pyramid_crds::annotation::{APPEND, OUTBOX, OUTBOX_SECRET, OUTBOX_URL, SUBSCRIPTIONS};

use crate::metrics::ReviewOutcome;

/// The name of the pusher container, which no other container may use.
pub(crate) const PUSHER_CONTAINER: &str = "pyramid-pusher";
/// The loopback port on which the application appends and reads.
pub(super) const APPEND_PORT: u64 = 7410;
/// The port for health probes and metrics, on the Pod's address.
pub(super) const OPS_PORT: u64 = 7411;
/// The loopback port for Kafka producers, which is reserved only in a Pod that requests it.
pub(super) const KAFKA_PORT: u64 = 9092;
/// The ports that no other container in the Pod may use.
pub(super) const RESERVED_PORTS: [u64; 2] = [APPEND_PORT, OPS_PORT];
/// The maximum number of Subscriptions per Pod.
pub(crate) const SUBSCRIPTIONS_MAX: usize = 16;
/// The maximum number of Streams in the append annotation. A Pod that needs more uses `*`.
pub(super) const APPEND_STREAMS_MAX: usize = 64;
/// The maximum number of Streams in the outbox annotation. The pusher has the same limit.
pub(super) const OUTBOX_STREAMS_MAX: usize = 256;

/// The reason why a Pod is refused. The text is returned to the client that creates the Pod.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InjectionRefusal {
    /// With host networking, the pusher's loopback port would be open to the whole node.
    #[error(
        "the pod uses the host network, where any process on the node could append through the \
         pusher; set hostNetwork to false, or remove the pod's pyramid.dev annotations"
    )]
    HostNetwork,
    /// The pusher image only exists for Linux.
    #[error(
        "the pusher only runs on Linux, but the pod requires Windows; run it on Linux, or remove \
         the pod's pyramid.dev annotations"
    )]
    Windows,
    /// A container declares one of the pusher's ports.
    #[error(
        "container {container:?} uses port {port}, which the pusher reserves; use a different port"
    )]
    Port { container: String, port: u64 },
    /// Another container uses the pusher's name.
    #[error("container {PUSHER_CONTAINER:?} was not injected by the operator; rename it")]
    ContainerName,
    /// A volume has the same name as an injected one.
    #[error("volume {name:?} conflicts with an injected volume; rename it")]
    VolumeName { name: &'static str },
    /// A container mounts one of the pusher's volumes. These are not a stable interface, and an
    /// application that wrote to them would break the pusher.
    #[error(
        "container {container:?} mounts volume {name:?}, which is reserved for the pusher; remove \
         the mount"
    )]
    Mount {
        container: String,
        name: &'static str,
    },
    /// An annotation has an invalid value.
    #[error("annotation {annotation} is {value:?}; {hint}")]
    Annotation {
        annotation: &'static str,
        /// The value or its invalid part, truncated if it is long.
        value: String,
        hint: &'static str,
    },
    /// A list contains an invalid name.
    #[error("annotation {annotation} contains the name {name:?}, which {problem}; {hint}")]
    Name {
        annotation: &'static str,
        /// The name, truncated if it is long.
        name: String,
        problem: &'static str,
        hint: &'static str,
    },
    /// A list contains an empty element.
    #[error("annotation {annotation} has an empty list element; remove the extra comma, or {hint}")]
    EmptyName {
        annotation: &'static str,
        hint: &'static str,
    },
    /// The Pod lists too many Subscriptions.
    #[error(
        "annotation {SUBSCRIPTIONS} lists {count} Subscriptions, but the limit is \
         {SUBSCRIPTIONS_MAX}; merge some of them, since one Subscription can have several streams"
    )]
    TooManySubscriptions { count: usize },
    /// The Pod lists too many Streams to append to.
    #[error(
        "annotation {APPEND} lists {count} Streams, but the limit is {APPEND_STREAMS_MAX}; use \"*\" for \
         all Streams that the pod's service account may append to"
    )]
    TooManyAppends { count: usize },
    /// The Pod lists too many Streams for its outbox.
    #[error(
        "annotation {OUTBOX} lists {count} Streams, but the limit is {OUTBOX_STREAMS_MAX}; let \
         another workload send the others"
    )]
    TooManyOutboxStreams { count: usize },
    /// An annotation of the outbox may contain a password.
    #[error(
        "annotation {annotation} looks like a connection URL, which belongs in a Secret; {hint}"
    )]
    ConnectionString {
        annotation: &'static str,
        hint: &'static str,
    },
    /// The outbox's URL has another form. It may contain a password, so it is not quoted.
    #[error(
        "annotation {OUTBOX_URL} is not a PostgreSQL URL; use postgresql://USER@HOST:PORT/DATABASE, \
         without a password"
    )]
    InvalidUrl,
    /// Every user who may list Pods can read their annotations.
    #[error(
        "annotation {OUTBOX_URL} has a password, which everyone who can read the workload can see; \
         change that password, and keep it only in the Secret of {OUTBOX_SECRET}"
    )]
    PasswordInUrl,
    /// The `@` may belong to a parameter or follow a password, so the URL is not quoted.
    #[error(
        "annotation {OUTBOX_URL} has an @ after the host; write it as %40, or, if it follows a \
         password, change that password and keep it only in the Secret of {OUTBOX_SECRET}"
    )]
    AtSignAfterHost,
    /// The outbox has no database.
    #[error(
        "annotation {OUTBOX} needs {OUTBOX_SECRET}; add it with the name of the Secret that has \
         the database's URL or password"
    )]
    OutboxWithoutSecret,
    /// The outbox has no Streams, so its rows would never be sent.
    #[error(
        "annotation {annotation} needs {OUTBOX}; add it with the Streams that the application \
         publishes to, or remove {annotation}"
    )]
    DatabaseWithoutOutbox { annotation: &'static str },
    /// The annotations are present but empty.
    #[error(
        "{SUBSCRIPTIONS} and {APPEND} are empty; list a Subscription or a Stream, or remove the \
         annotations"
    )]
    EmptyAnnotations,
    /// A request exceeds its limit, after annotations and chart defaults are combined.
    #[error(
        "the pusher's {resource} request {request} is above its limit {limit}; raise \
         pyramid.dev/pusher-{resource}-limit or lower pyramid.dev/pusher-{resource}-request"
    )]
    RequestAboveLimit {
        /// The name of the resource, either `cpu` or `memory`.
        resource: &'static str,
        request: String,
        limit: String,
    },
    /// The object is not a Pod. The API server never sends this.
    #[error("{path:?} of the pod is not {expected}; expected a v1 Pod")]
    Malformed {
        /// The path of the field, or an empty string for the Pod itself.
        path: String,
        /// The expected JSON type.
        expected: &'static str,
    },
}

impl InjectionRefusal {
    /// Returns the outcome to record in the metrics.
    pub(crate) fn outcome(&self) -> ReviewOutcome {
        match self {
            Self::HostNetwork => ReviewOutcome::HostNetwork,
            Self::Windows => ReviewOutcome::Windows,
            Self::Port { .. } => ReviewOutcome::Port,
            Self::ContainerName | Self::VolumeName { .. } => ReviewOutcome::Name,
            Self::Mount { .. } => ReviewOutcome::Mount,
            Self::Annotation { .. }
            | Self::Name { .. }
            | Self::EmptyName { .. }
            | Self::ConnectionString { .. }
            | Self::OutboxWithoutSecret
            | Self::InvalidUrl
            | Self::PasswordInUrl
            | Self::AtSignAfterHost
            | Self::DatabaseWithoutOutbox { .. } => ReviewOutcome::Annotation,
            Self::TooManySubscriptions { .. }
            | Self::TooManyAppends { .. }
            | Self::TooManyOutboxStreams { .. } => ReviewOutcome::TooMany,
            Self::EmptyAnnotations => ReviewOutcome::EmptyAnnotations,
            Self::RequestAboveLimit { .. } => ReviewOutcome::Resources,
            Self::Malformed { .. } => ReviewOutcome::Malformed,
        }
    }
}
