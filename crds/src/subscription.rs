//! The [`Subscription`] resource, which delivers Streams to an application.
#![expect(
    unreachable_pub,
    reason = "KubeSchema copies the type and its visibility into a function"
)]
#![allow(
    clippy::doc_markdown,
    reason = "`kubectl explain` prints comments verbatim"
)]
#![expect(
    clippy::duplicated_attributes,
    reason = "every printcolumn repeats the same keys"
)]

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, LabelSelector, Time};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The maximum length of a Subscription's name.
pub const NAME_LEN_MAX: usize = 63;
/// The maximum number of entries in [`SubscriptionStatus::streams`], which has room for all shards
/// of a Stream.
pub const STATUS_STREAMS_MAX: usize = 64;
/// The maximum number of entries in [`SubscriptionSpec::skips`].
pub const SKIPS_MAX: usize = 100;
/// The maximum length of [`Skip::reason`], in bytes of UTF-8.
pub const SKIP_REASON_BYTES_MAX: usize = 256;
/// The maximum length of [`Skip::key`], in bytes after decoding.
pub const KEY_BYTES_MAX: usize = 2048;
/// The maximum total length of the keys in [`SubscriptionSpec::skips`] as they are written, in
/// bytes. The operator keeps all Subscriptions in memory.
pub const SKIP_KEYS_BYTES_MAX: usize = 32 << 10;
/// The maximum number of Streams of a Subscription, multiplied by [`Delivery::shards`].
pub const STREAMS_MAX: usize = 1024;
/// The largest value of [`OnReject::max_in_a_row`].
pub const PARKED_IN_A_ROW_MAX: i32 = 1000;
/// The default value of [`OnReject::max_in_a_row`].
pub const PARKED_IN_A_ROW_DEFAULT: i32 = 10;
/// The largest value of [`OnReject::after_seconds`], which is a week.
pub const PARK_AFTER_SECONDS_MAX: i32 = 604_800;
/// The largest stream id or epoch, which has 53 bits.
pub const ID_MAX: i64 = (1 << 53) - 1;

/// The desired state of the Subscription.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[kube(
    group = "pyramid.dev",
    version = "v1",
    kind = "Subscription",
    namespaced,
    status = "SubscriptionStatus",
    derive = "PartialEq",
    shortname = "psub",
    category = "pyramid",
    doc = "A Subscription delivers the records of one or more Streams to an application. Add its \
           name to the pyramid.dev/subscriptions annotation of the application's Pod template. \
           The operator then injects a pusher sidecar that calls the application with the records \
           in order.",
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
        name = "Lag-Seconds",
        type_ = "integer",
        json_path = ".status.lagSeconds",
        description = "The age of the oldest record that the application has not accepted yet"
    ),
    printcolumn(
        name = "Delivering",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Delivering')].reason",
        description = "Delivering, Idle, or the reason why the application receives nothing"
    ),
    printcolumn(
        name = "Caught-Up",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='CaughtUp')].status"
    ),
    printcolumn(
        name = "Pushers",
        type_ = "integer",
        json_path = ".status.pusherCount",
        description = "The number of Pods with a connected pusher"
    ),
    printcolumn(
        name = "Unready-Pod",
        type_ = "string",
        json_path = ".status.unreadyPod",
        description = "A Pod whose handler has not passed its probe, which blocks a rollout"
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
        name = "Parked",
        type_ = "integer",
        json_path = ".status.parkedRecords",
        description = "The number of rejected records that have been parked",
        priority = 1
    ),
    printcolumn(
        name = "Age",
        type_ = "date",
        json_path = ".metadata.creationTimestamp"
    )
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.streams) || has(self.streamSelector)")
        .message("at least one of streams and streamSelector must be set"),
    validation = Rule::new(
        "!has(self.onReject) || !has(self.streams) || !self.streams.exists(s, \
         s.name == self.onReject.parkTo.name && \
         s.__namespace__ == self.onReject.parkTo.__namespace__)"
    )
    .message("onReject.parkTo must not be one of streams; park in a separate Stream"),
    validation = Rule::new(format!(
        "!has(self.streams) || self.streams.size() * self.delivery.shards <= {STREAMS_MAX}"
    ))
    .message("the number of streams times delivery.shards must be at most 1024"),
    validation = Rule::new(
        "!has(self.target.healthPath) || self.delivery.guarantee == 'AtLeastOnce'"
    )
    .message("target.healthPath needs delivery.guarantee AtLeastOnce; other handlers are probed with a push"),
    validation = Rule::new(
        "!has(self.onReject) || !has(self.onReject.afterSeconds) || \
         self.delivery.guarantee == 'AtLeastOnce'"
    )
    .message("onReject.afterSeconds needs delivery.guarantee AtLeastOnce; other handlers reject records themselves"),
    validation = Rule::new(
        "!has(self.delivery.batch) || !self.delivery.batch || \
         self.delivery.guarantee == 'AtLeastOnce'"
    )
    .message("delivery.batch needs delivery.guarantee AtLeastOnce; other handlers always get batches"),
    validation = Rule::new(
        "self.delivery.guarantee != 'AtLeastOnce' || \
         (self.delivery.mode == 'Exclusive' && self.target.protocol == 'HTTP')"
    )
    .message("delivery.guarantee AtLeastOnce needs delivery.mode Exclusive and target.protocol HTTP")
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
    /// later. It never selects the Stream in onReject.parkTo.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream_selector: Option<LabelSelector>,
    /// Where delivery starts in a Stream for which the application has no stored offset. With
    /// AtLeastOnce, a Subscription that is recreated within 7 days continues instead. Immutable.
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
    /// A Stream that sets spec.readers must list each of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 16),
        inner(length(min = 1, max = 253), regex(pattern = "^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$")),
        extend("x-kubernetes-list-type" = "set")
    )]
    pub service_accounts: Option<Vec<String>>,
    /// Up to 100 records, or ranges of them, that are never delivered. The command pyramid sub skip
    /// adds an entry, and pyramid sub unskip removes one. An entry for a Stream that is not
    /// selected has no effect. All keys together have at most 32 KiB.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    // The API server evaluates no rule if a list exceeds its maximum length. One more entry is
    // allowed here, so that the user sees the message of the rule.
    #[schemars(
        length(max = SKIPS_MAX + 1),
        extend(
            "x-kubernetes-list-type" = "map",
            "x-kubernetes-list-map-keys" = ["streamID", "epoch", "offset", "key"]
        )
    )]
    #[x_kube(
        validation = Rule::new(format!("self.size() <= {SKIPS_MAX}")).message(
            "a Subscription has at most 100 skips; remove one that is no longer needed with \
             pyramid sub unskip"
        ),
        validation = Rule::new(format!(
            "self.map(skip, size(bytes(skip.key))).sum() <= {SKIP_KEYS_BYTES_MAX}"
        ))
        .message(
            "the keys of all skips must have at most 32 KiB together; remove a skip that is no \
             longer needed with pyramid sub unskip"
        )
    )]
    pub skips: Vec<Skip>,
    /// Copies a record that the application rejects to another Stream, and continues after it. By
    /// default, a rejected record halts its Stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_reject: Option<OnReject>,
}

/// A record, or a range of records, that is never delivered. After a recovery, the same offset can
/// hold another record, so the stream id and the epoch are required too.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!has(self.toOffset) || self.toOffset > self.offset")
        .message("toOffset must be greater than offset"),
    validation = Rule::new("!has(self.resumeAt) || !has(self.key) || self.key == ''")
        .message("key cannot be combined with resumeAt")
)]
pub struct Skip {
    /// The name of the Stream.
    #[schemars(
        length(min = 1, max = 63),
        regex(pattern = "^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$")
    )]
    pub stream: String,
    /// The namespace of the Stream. Defaults to the Subscription's namespace.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(
        length(max = 63),
        regex(pattern = "^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$")
    )]
    pub namespace: String,
    /// The stream id of the application's position, as in status.streams.
    #[serde(rename = "streamID")]
    #[schemars(range(min = 1, max = ID_MAX))]
    pub stream_id: i64,
    /// The epoch of the application's position, as in status.streams.
    #[schemars(range(min = 0, max = ID_MAX))]
    pub epoch: i64,
    /// The offset of the first record.
    #[schemars(range(min = 0))]
    pub offset: i64,
    /// The offset after the last record. By default, only one record is skipped. Offsets beyond the
    /// end of the Stream skip records that are appended later. With resumeAt, every shard that is
    /// halted from offset up to this one, exclusive, is moved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub to_offset: Option<i64>,
    /// If not empty, only the records with this key are skipped. It is percent-encoded: write % as
    /// %25, a backslash as %5C, and any byte as in %00%C8. It has at most 2048 bytes after
    /// decoding.
    #[serde(default)]
    #[schemars(
        length(max = 3 * KEY_BYTES_MAX),
        regex(pattern = r"^([^%\\]|%[0-9A-Fa-f]{2})*$")
    )]
    #[x_kube(
        validation = Rule::new(format!(
            "size(bytes(self)) - 2 * (size(self.split('%')) - 1) <= {KEY_BYTES_MAX}"
        ))
        .message("the key of a skip must have at most 2048 bytes")
    )]
    pub key: String,
    /// If true, each record is first copied to the Stream in onReject.parkTo.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub park: bool,
    /// Why the record is skipped, in at most 256 bytes.
    #[schemars(length(min = 1, max = SKIP_REASON_BYTES_MAX))]
    #[x_kube(
        validation = Rule::new(format!("size(bytes(self)) <= {SKIP_REASON_BYTES_MAX}"))
            .message("the reason of a skip must have at most 256 bytes")
    )]
    pub reason: String,
    /// If set, the entry names no record. Instead, an application that is halted at this entry's
    /// position, because the Stream does not contain it, continues at resumeAt. The command pyramid
    /// sub move adds such an entry, and removes it once the Stream is delivered again. The entry
    /// applies once, in the Pods that are running when it is added or its reason is changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resume_at: Option<ResumeAt>,
}

impl Skip {
    /// Returns the Stream's namespace, which defaults to `own`.
    #[must_use]
    pub fn namespace_or<'a>(&'a self, own: &'a str) -> &'a str {
        if self.namespace.is_empty() {
            own
        } else {
            &self.namespace
        }
    }
}

/// The position at which a halted application continues.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct ResumeAt {
    /// The current id of the stream.
    #[serde(rename = "streamID")]
    #[schemars(range(min = 1, max = ID_MAX))]
    pub stream_id: i64,
    /// The current epoch of the stream.
    #[schemars(range(min = 0, max = ID_MAX))]
    pub epoch: i64,
    /// The offset of the next record to deliver.
    #[schemars(range(min = 0))]
    pub offset: i64,
}

/// Settings for parking rejected records.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct OnReject {
    /// The Stream that receives the copies. It must be in the namespace and the Writer of the
    /// record's Stream, must allow the Pods to append, and must have no reader that the record's
    /// Stream does not allow. Otherwise a rejected record halts its Stream.
    pub park_to: StreamRef,
    /// A rejected record halts its Stream if this many records were parked since the application
    /// last accepted one. Each shard counts, and halts, separately.
    #[serde(default = "default_max_in_a_row")]
    #[schemars(range(min = 1, max = PARKED_IN_A_ROW_MAX))]
    pub max_in_a_row: i32,
    /// With AtLeastOnce, a record is also parked once the endpoint has failed on it for this many
    /// seconds. Timeouts, broken connections, a Retry-After and the statuses 401, 403, 408, 429, 502,
    /// 503 and 504 never count. After maxInARow, the record is retried instead. By default, only the
    /// status 422 parks a record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = PARK_AFTER_SECONDS_MAX))]
    pub after_seconds: Option<i32>,
}

fn default_max_in_a_row() -> i32 {
    PARKED_IN_A_ROW_DEFAULT
}

/// A reference to a Stream.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct StreamRef {
    /// The name of the Stream.
    #[schemars(
        length(min = 1, max = 63),
        regex(pattern = "^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$")
    )]
    pub name: String,
    /// The namespace of the Stream. Defaults to the Subscription's namespace. A Stream in another
    /// namespace must list the Subscription's service accounts in spec.readers.
    #[serde(default)]
    #[schemars(
        length(max = 63),
        regex(pattern = "^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$")
    )]
    pub namespace: String,
}

impl StreamRef {
    /// Returns the Stream's namespace, which defaults to `own`.
    #[must_use]
    pub fn namespace_or<'a>(&'a self, own: &'a str) -> &'a str {
        if self.namespace.is_empty() {
            own
        } else {
            &self.namespace
        }
    }
}

/// The initial position of a Subscription.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StartFrom {
    /// Earliest starts at the oldest retained record. Latest starts where the Stream ended when this
    /// Subscription first listed it, however late the first Pod comes, and at offset 0 in a Stream that
    /// is created once this spec is Ready. In Broadcast mode, each Pod's database instead starts where
    /// the Stream ends when that Pod first runs. With delivery.archivedOnly, the end is that of the
    /// archived records.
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
    /// is also safe with a shared one. Exclusive delivers each Stream, or each of its shards, to
    /// one Pod at a time while the others stand by. Immutable.
    #[serde(default)]
    #[x_kube(validation = Rule::new("self == oldSelf").message("delivery.mode is immutable"))]
    pub mode: DeliveryMode,
    /// With ExactlyOnce, the application stores its position in its own database. With AtLeastOnce,
    /// Pyramid stores it, and posts each record as a CloudEvent, which a status of 2xx acknowledges.
    /// AtLeastOnce needs the mode Exclusive and target.protocol HTTP. Immutable.
    #[serde(default)]
    #[x_kube(validation = Rule::new("self == oldSelf").message("delivery.guarantee is immutable"))]
    pub guarantee: Guarantee,
    /// Divides the records of each Stream by key into this many shards, which are delivered in
    /// parallel, each in order. One of 1, 2, 4, 8, 16, 32 and 64. It can be raised at any time, but
    /// never lowered. Multiplied by the number of Streams, it must be at most 1024.
    #[serde(default = "default_shards")]
    #[x_kube(
        validation = Rule::new("self in [1, 2, 4, 8, 16, 32, 64]")
            .message("delivery.shards must be 1, 2, 4, 8, 16, 32 or 64"),
        validation = Rule::new("self >= oldSelf")
            .message("delivery.shards cannot be lowered; run fewer Pods")
    )]
    pub shards: i32,
    /// Delivers a record only once it is archived in the object store, so that a recovery from that
    /// bucket never halts the Subscription. This adds about one archive interval of latency, and
    /// delivery waits while the store is down. A recovery still loses acknowledged appends that
    /// were not archived, unless an outbox, a relay or an import resends them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub archived_only: bool,
    /// How long the application may take to handle one push, in seconds. After a timeout, the next
    /// push has half as many records. For a single record the timeout grows instead, up to 5
    /// minutes. With AtLeastOnce, it applies to each request.
    #[serde(default = "default_push_timeout")]
    #[schemars(range(min = 1, max = 3600))]
    pub push_timeout_seconds: i32,
    /// The maximum number of records in one push. A push over HTTP never has more than 4096. With
    /// AtLeastOnce, it is the number of records per shard that a crash can repeat, which is at most
    /// 100 without delivery.batch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1_000_000))]
    pub max_push_records: Option<i32>,
    /// The maximum size of the records in one push, in bytes, without the overhead of JSON. A
    /// larger record is pushed alone. Defaults to 3 MiB for GRPC and 1 MiB for HTTP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 3_145_728))]
    pub max_push_bytes: Option<i32>,
    /// The maximum number of requests that this Subscription has open at one Pod, besides probes.
    /// Set it to the number of the application's workers. Waiting for a turn is no timeout. Defaults
    /// to 64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 64))]
    pub max_concurrency: Option<i32>,
    /// With AtLeastOnce, posts many records in one request, as JSON lines. A request has the records
    /// that are there, and never waits for more. A crash can repeat one request per shard.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub batch: bool,
}

impl Default for Delivery {
    fn default() -> Self {
        Self {
            mode: DeliveryMode::default(),
            guarantee: Guarantee::default(),
            shards: default_shards(),
            archived_only: false,
            push_timeout_seconds: default_push_timeout(),
            max_push_records: None,
            max_push_bytes: None,
            max_concurrency: None,
            batch: false,
        }
    }
}

fn default_shards() -> i32 {
    1
}

fn default_push_timeout() -> i32 {
    30
}

/// Determines which Pods receive a record.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeliveryMode {
    /// Every Pod receives every record.
    #[default]
    Broadcast,
    /// One Pod at a time receives the records of a Stream or shard.
    Exclusive,
}

/// Determines who stores the position, and therefore whether a record can take effect twice.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Guarantee {
    /// The application stores the position together with the effects of the records.
    #[default]
    ExactlyOnce,
    /// The Writer stores the position after the application has acknowledged the records.
    AtLeastOnce,
}

/// The application endpoint.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[x_kube(
    validation = Rule::new("!has(self.path) || self.protocol == 'HTTP'")
        .message("target.path needs target.protocol HTTP")
)]
#[serde(rename_all = "camelCase")]
pub struct Target {
    /// The port on which the application listens on the Pod's loopback address.
    #[serde(default = "default_port")]
    #[schemars(range(min = 1, max = 65535))]
    #[x_kube(
        validation = Rule::new("self != 7410 && self != 7411")
            .message("ports 7410 and 7411 are reserved for the pusher")
    )]
    pub port: i32,
    /// GRPC calls the service pyramid.v1.Consumer, and HTTP posts JSON, or CloudEvents with
    /// AtLeastOnce. Use a port that listens only on loopback, because anyone who reaches the handler
    /// can forge records.
    #[serde(default)]
    pub protocol: Protocol,
    /// The path of the HTTP handler, which may have a query. Defaults to /.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 512),
        regex(pattern = "^/[A-Za-z0-9/._~-]*([?][A-Za-z0-9/._~%&=+-]+)?$")
    )]
    pub path: Option<String>,
    /// With AtLeastOnce, the path on this port that is probed with GET. A status from 200 to 399
    /// means that the endpoint works. Defaults to the httpGet probe of its container. Without
    /// either, an open port counts as working.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 128), regex(pattern = "^/[A-Za-z0-9/._~-]*$"))]
    pub health_path: Option<String>,
}

impl Target {
    /// Returns the path of the HTTP handler, or `None` for gRPC.
    #[must_use]
    pub fn http_path(&self) -> Option<&str> {
        (self.protocol == Protocol::Http).then(|| self.path.as_deref().unwrap_or("/"))
    }
}

/// The protocol of pushes.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "UPPERCASE")]
pub enum Protocol {
    /// The gRPC service pyramid.v1.Consumer.
    #[default]
    Grpc,
    /// JSON or CloudEvents over HTTP/1.1.
    Http,
}

impl Default for Target {
    fn default() -> Self {
        Self {
            port: default_port(),
            protocol: Protocol::default(),
            path: None,
            health_path: None,
        }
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
    pub pusher_count: Option<i32>,
    /// A Pod that is not ready because its handler has not passed a probe, and why. Such a Pod blocks
    /// a rollout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe_error: Option<String>,
    /// The name of that Pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unready_pod: Option<String>,
    /// A Pod whose appends are failing, and why.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub append_error: Option<String>,
    /// What works but should be changed, and how: a parking stream that another Subscription shares.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The number of records that the application has not accepted yet, summed over all Streams.
    /// For each Stream, the Pod and the shard with the largest lag count. Without a pusher, the last
    /// reported position counts. Absent if it is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_records: Option<i64>,
    /// The age of the oldest of these records in seconds, or 0 if there is none. While nothing else
    /// changes, it is updated only when it has grown by a quarter. Absent if it is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_seconds: Option<i64>,
    /// The number of rejected records that have been parked. A record that a replay parks again
    /// counts again. Absent if it is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parked_records: Option<i64>,
    /// When the last of these records was parked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_parked_time: Option<Time>,
    /// The delivery state of the worst Streams or shards: halted ones first, then retrying ones,
    /// then those with an unknown lag, then those with the largest lag. It has up to ten entries, or
    /// as many as delivery.shards. Only the first ten have a message.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), extend("x-kubernetes-list-type" = "atomic"))]
    pub streams: Vec<StreamLag>,
    /// Up to 64 Streams in which the application has applied records that a recovery has lost. The
    /// command pyramid sub halted lists and moves them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), extend("x-kubernetes-list-type" = "atomic"))]
    pub divergences: Vec<Divergence>,
    /// The number of entries that did not fit in divergences. Absent if all did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub divergences_omitted: Option<i64>,
    /// The current conditions of the Subscription. Known types are Ready, ResolvedRefs, Programmed,
    /// Delivering, CaughtUp, ParkingReady and Stalled.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = 16),
        extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"])
    )]
    pub conditions: Vec<Condition>,
}

/// The positions of one epoch that a Stream does not contain, of all shards and Pods together.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Divergence {
    /// The name of the Stream.
    pub name: String,
    /// The namespace of the Stream.
    pub namespace: String,
    /// The stream id of the positions.
    #[serde(rename = "streamID")]
    pub stream_id: i64,
    /// The epoch of the positions.
    pub epoch: i64,
    /// The offset of the furthest position.
    pub accepted_offset: i64,
    /// The offset of the first record that was applied and then lost. Absent if it is unknown, because
    /// the Writer does not descend from that epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub safe_offset: Option<i64>,
    /// The current epoch, in which the application can continue at safeOffset. Absent if that offset
    /// is unknown or trimmed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resume_epoch: Option<i64>,
}

/// The delivery state of one Stream or shard.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct StreamLag {
    /// The name of the Stream.
    pub name: String,
    /// The namespace of the Stream.
    pub namespace: String,
    /// The shard, as its index and the number of shards, such as 5/32. Absent without shards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<String>,
    /// The stream id of the application's position.
    #[serde(default, rename = "streamID", skip_serializing_if = "Option::is_none")]
    pub stream_id: Option<i64>,
    /// The epoch of the application's position.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<i64>,
    /// The offset of the next record that the application will accept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted_offset: Option<i64>,
    /// The accepted offset of the Pod that has come furthest, if that is another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub furthest_offset: Option<i64>,
    /// True if the application returns an error for the record at acceptedOffset, or times out on
    /// it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub record_fails: Option<bool>,
    /// The number of records that the application has not accepted yet. For a shard, it counts all
    /// records of the Stream after its position.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_records: Option<i64>,
    /// The age of the oldest of these records in seconds, or 0 if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_seconds: Option<i64>,
    /// The Pod that reported this state. With Exclusive delivery, this Pod receives the records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
    /// The state of that Pod's pusher for this Stream, such as PUSHING, WAITING, RETRYING or
    /// HALTED_REJECTED. Absent if no connected pusher reports the Stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    /// The reason why delivery is retrying or halted, and the affected record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}
