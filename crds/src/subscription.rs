//! The [`Subscription`] resource, which delivers Streams to an application.
#![expect(
    unreachable_pub,
    reason = "KubeSchema copies the type and its visibility into a function"
)]
#![allow(clippy::doc_markdown, reason = "`kubectl explain` prints comments verbatim")]
#![expect(clippy::duplicated_attributes, reason = "every printcolumn repeats the same keys")]

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, LabelSelector};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The maximum length of a Subscription's name.
pub const NAME_LEN_MAX: usize = 63;
/// The maximum number of entries in [`SubscriptionStatus::streams`].
pub const STATUS_STREAMS_MAX: usize = 10;

/// The desired state of the Subscription.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[kube(
    group = "pyramid.dev",
    version = "v1alpha1",
    kind = "Subscription",
    namespaced,
    status = "SubscriptionStatus",
    derive = "PartialEq",
    shortname = "psub",
    category = "pyramid",
    doc = "A Subscription delivers the records of one or more Streams to an application. Add its \
           name to the pyramid.dev/subscriptions annotation of the application's Pods. The \
           operator then injects a pusher sidecar that calls the application with the records in \
           order.",
    printcolumn(
        name = "Mode",
        type_ = "string",
        json_path = ".spec.delivery.mode",
        description = "Whether records are delivered to all Pods or to one"
    ),
    printcolumn(
        name = "Streams",
        type_ = "integer",
        json_path = ".status.streamCount",
        description = "The number of selected Streams"
    ),
    printcolumn(
        name = "Lag",
        type_ = "integer",
        json_path = ".status.lagRecords",
        description = "The number of records that the application has not accepted yet"
    ),
    printcolumn(
        name = "Pushers",
        type_ = "integer",
        json_path = ".status.connectedPushers",
        description = "The number of Pods with a connected pusher"
    ),
    printcolumn(
        name = "Ready",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Ready')].status"
    ),
    printcolumn(
        name = "Reason",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Ready')].reason",
        priority = 1
    ),
    printcolumn(
        name = "Delivering",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Delivering')].reason",
        description = "The reason of the Delivering condition",
        priority = 1
    ),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.streams) || has(self.selector)")
        .message("at least one of streams and selector must be set")
)]
pub struct SubscriptionSpec {
    /// Selects between 1 and 64 Streams by name. All Streams of a Subscription must be bound to the
    /// same Writer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 64),
        extend(
            "x-kubernetes-list-type" = "map",
            "x-kubernetes-list-map-keys" = ["name", "namespace"]
        )
    )]
    pub streams: Option<Vec<StreamRef>>,
    /// Selects Streams in the Subscription's namespace by label, including Streams that are created
    /// later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<LabelSelector>,
    /// Where delivery starts in a Stream for which the application has no stored offset. Immutable.
    #[serde(default)]
    #[x_kube(validation = Rule::new("self == oldSelf").message("startFrom is immutable"))]
    pub start_from: StartFrom,
    /// Active or Paused. While the Subscription is paused, pushers stay connected but deliver no
    /// records.
    #[serde(default)]
    pub state: State,
    /// Configures how records are delivered to Pods.
    #[serde(default)]
    pub delivery: Delivery,
    /// The application endpoint to which records are pushed.
    #[serde(default)]
    pub target: Target,
    /// The service accounts in this namespace whose Pods may use the Subscription. Defaults to all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 16),
        inner(length(min = 1, max = 253), regex(pattern = "^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$")),
        extend("x-kubernetes-list-type" = "set")
    )]
    pub service_accounts: Option<Vec<String>>,
}

/// A reference to a Stream.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct StreamRef {
    /// The name of the Stream.
    #[schemars(length(min = 1, max = 63), regex(pattern = "^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$"))]
    pub name: String,
    /// The namespace of the Stream. Defaults to the Subscription's namespace. A Stream in another
    /// namespace must list the Subscription's service accounts in spec.subscribers.
    #[serde(default)]
    #[schemars(length(max = 63), regex(pattern = "^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$"))]
    pub namespace: String,
}

impl StreamRef {
    /// Returns the Stream's namespace, which defaults to `own`.
    #[must_use]
    pub fn namespace_or<'a>(&'a self, own: &'a str) -> &'a str {
        if self.namespace.is_empty() { own } else { &self.namespace }
    }
}

/// The initial position of a Subscription.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StartFrom {
    /// Earliest starts at the oldest retained record. Latest starts at the end of the Stream as of
    /// the time when a pusher first queries the application.
    #[serde(default)]
    pub position: StartPosition,
}

/// A symbolic position in a Stream.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StartPosition {
    /// The oldest retained record.
    #[default]
    Earliest,
    /// The end of the Stream.
    Latest,
}

/// Whether delivery is enabled.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    /// Records are delivered.
    #[default]
    Active,
    /// Delivery is suspended.
    Paused,
}

/// Delivery settings.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Delivery {
    /// Broadcast delivers every record to every Pod. Use it when each Pod has its own database; it
    /// is also safe with a shared one. Exclusive delivers each Stream to one Pod at a time while
    /// the others stand by. Immutable.
    #[serde(default)]
    #[x_kube(validation = Rule::new("self == oldSelf").message("delivery.mode is immutable"))]
    pub mode: DeliveryMode,
    /// How long the application may take to handle one push, in seconds. After a timeout, the next
    /// push has half as many records. For a single record the timeout grows instead, up to 5
    /// minutes.
    #[serde(default = "default_ack_timeout")]
    #[schemars(range(min = 1, max = 3600))]
    pub ack_timeout_seconds: i32,
}

impl Default for Delivery {
    fn default() -> Self {
        Self { mode: DeliveryMode::default(), ack_timeout_seconds: default_ack_timeout() }
    }
}

fn default_ack_timeout() -> i32 {
    30
}

/// Determines which Pods receive a record.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeliveryMode {
    /// Every Pod receives every record.
    #[default]
    Broadcast,
    /// One Pod at a time receives the records of a Stream.
    Exclusive,
}

/// The application endpoint.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// The port on which the application listens on the Pod's loopback address. The Pod annotation
    /// pyramid.dev/app-port overrides it.
    #[serde(default = "default_port")]
    #[schemars(range(min = 1, max = 65535))]
    #[x_kube(
        validation = Rule::new("self != 7410 && self != 7411")
            .message("ports 7410 and 7411 are reserved for the pusher")
    )]
    pub port: i32,
}

impl Default for Target {
    fn default() -> Self {
        Self { port: default_port() }
    }
}

fn default_port() -> i32 {
    50051
}

/// The observed state of the Subscription.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct SubscriptionStatus {
    /// The generation of the spec that this status describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// The number of Streams that the Subscription currently selects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream_count: Option<i32>,
    /// The number of Pods with a connected pusher.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connected_pushers: Option<i32>,
    /// The number of records that the application has not accepted yet, summed over all Streams.
    /// For each Stream, the Pod with the largest lag counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_records: Option<i64>,
    /// The delivery state of up to ten Streams: halted ones first, then retrying ones, then those
    /// with the largest lag.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = 10),
        extend(
            "x-kubernetes-list-type" = "map",
            "x-kubernetes-list-map-keys" = ["name", "namespace"]
        )
    )]
    pub streams: Vec<StreamLag>,
    /// The current conditions of the Subscription. Known types are Ready, ResolvedRefs, Programmed,
    /// Delivering, Paused and Stalled.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = 16),
        extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"])
    )]
    pub conditions: Vec<Condition>,
}

/// The delivery state of one Stream.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct StreamLag {
    /// The name of the Stream.
    pub name: String,
    /// The namespace of the Stream.
    pub namespace: String,
    /// The offset of the next record that the application will accept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted_offset: Option<i64>,
    /// The number of records that the application has not accepted yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_records: Option<i64>,
    /// The Pod that reported this state. With Exclusive delivery, this Pod receives the records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub active_pod: Option<String>,
    /// The state of that Pod's pusher for this Stream, such as PUSHING, WAITING, RETRYING or
    /// HALTED_REJECTED.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    /// The reason why delivery is retrying or halted, and the affected record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}
