//! The [`Stream`] resource, an ordered log of records.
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

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::quantity;
use crate::writer::DeletionPolicy;

/// The maximum length of a Stream's name.
pub const NAME_LEN_MAX: usize = 63;
/// The [`Account::service_account`] that matches every account in the namespace.
pub const ANY_ACCOUNT: &str = "*";

/// The desired state of the Stream.
#[derive(
    CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq,
)]
#[kube(
    group = "pyramid.dev",
    version = "v1",
    kind = "Stream",
    namespaced,
    status = "StreamStatus",
    derive = "PartialEq",
    shortname = "pstr",
    category = "pyramid",
    doc = "A Stream is an ordered log of records with consecutive offsets starting at 0. The spec \
           is optional: by default the Stream is bound to the default Writer, and all service \
           accounts in its namespace may append and read. Clients address it as \
           \"NAMESPACE/NAME\".",
    selectable = ".spec.writerRef.name",
    printcolumn(
        name = "Writer",
        type_ = "string",
        json_path = ".spec.writerRef.name",
        description = "The Writer that stores the Stream"
    ),
    printcolumn(
        name = "Next",
        type_ = "integer",
        json_path = ".status.nextOffset",
        description = "The offset of the next record"
    ),
    printcolumn(
        name = "Bytes",
        type_ = "integer",
        json_path = ".status.sizeBytes",
        description = "The total size of the retained records"
    ),
    printcolumn(
        name = "Ready",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Ready')].status"
    ),
    printcolumn(
        name = "Available",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Available')].status",
        description = "Whether the Writer accepts appends to the Stream"
    ),
    printcolumn(
        name = "Outbox",
        type_ = "string",
        json_path = ".status.outbox",
        description = "The state of the worst outbox that publishes to the Stream"
    ),
    printcolumn(
        name = "Reason",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Available')].reason",
        priority = 1
    ),
    printcolumn(
        name = "Recovery-Point",
        type_ = "date",
        json_path = ".status.recoveryPointTime",
        description = "The age of the oldest record that is not archived in the bucket yet",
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
    validation = Rule::new("!has(oldSelf.writerRef) || (has(self.writerRef) && self.writerRef == oldSelf.writerRef)")
        .message("writerRef cannot be changed once set")
        .field_path(".writerRef")
)]
pub struct StreamSpec {
    /// The Writer that stores the Stream. If unset, the operator binds the Stream to the Writer that
    /// has the records of a previous Stream with this name, or else to the default Writer. Immutable
    /// once set, so use "kubectl apply" rather than "kubectl replace".
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writer_ref: Option<WriterRef>,
    /// The service accounts that may append. Defaults to all service accounts in the Stream's
    /// namespace. A list replaces that default, and the entry {serviceAccount: "*"} keeps it. An empty
    /// list denies all appends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(max = 32),
        extend(
            "x-kubernetes-list-type" = "map",
            "x-kubernetes-list-map-keys" = ["namespace", "serviceAccount"]
        )
    )]
    pub appenders: Option<Vec<Account>>,
    /// The service accounts that may read. Defaults to all service accounts in the Stream's
    /// namespace. A list replaces that default, and the entry {serviceAccount: "*"} keeps it. An empty
    /// list allows none. Pods that use a Subscription, send an outbox, or append with a condition on
    /// keys, need this permission too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(max = 32),
        extend(
            "x-kubernetes-list-type" = "map",
            "x-kubernetes-list-map-keys" = ["namespace", "serviceAccount"]
        )
    )]
    pub readers: Option<Vec<Account>>,
    /// The service accounts that may trim records, seal chunks, and change producers and cursors.
    /// Defaults to none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(max = 32),
        extend(
            "x-kubernetes-list-type" = "map",
            "x-kubernetes-list-map-keys" = ["namespace", "serviceAccount"]
        )
    )]
    pub managers: Option<Vec<Account>>,
    /// The service accounts that may erase records, which cannot be undone. Defaults to none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(max = 32),
        extend(
            "x-kubernetes-list-type" = "map",
            "x-kubernetes-list-map-keys" = ["namespace", "serviceAccount"]
        )
    )]
    pub erasers: Option<Vec<Account>>,
    /// Limits how long records are kept. If unset, records are kept forever. Records are deleted
    /// oldest first in chunks of a few megabytes, so slightly more data than configured may be
    /// retained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention: Option<Retention>,
    /// Determines what happens to the records when the Stream is deleted. Retain keeps them and
    /// closes the stream for appends; a new Stream with the same name adopts them. Delete erases
    /// them from the Writer and the bucket after the recovery window.
    #[serde(default)]
    pub deletion_policy: DeletionPolicy,
}

/// Retention limits. If both are set, records are deleted as soon as either is reached.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.maxAgeSeconds) || has(self.maxBytes)")
        .message("retention must set maxAgeSeconds or maxBytes; omit it to keep records forever")
)]
pub struct Retention {
    /// The maximum age of a record in seconds, for example 604800 for one week. Only time during
    /// which the Writer is running counts. Must be at least 60.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 60))]
    pub max_age_seconds: Option<i64>,
    /// The maximum size of the Stream in the bucket, for example 10Gi. The oldest records are
    /// deleted once newer ones take up this much space. Must be at least 1Mi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 32),
        regex(pattern = "^[0-9]+([.][0-9]+)?([kMGTPE]|[KMGTPE]i)?$")
    )]
    #[x_kube(validation = Rule::new("!isQuantity(self) || quantity(self).compareTo(quantity('1Mi')) >= 0")
        .message("retention.maxBytes must be at least 1Mi"))]
    pub max_bytes: Option<String>,
}

impl Retention {
    /// Returns the age limit in milliseconds, or 0 for unlimited.
    #[must_use]
    pub fn age_ms(&self) -> u64 {
        let seconds = self.max_age_seconds.and_then(|it| u64::try_from(it).ok());
        seconds.unwrap_or_default().saturating_mul(1_000)
    }

    /// Returns the size limit, or 0 for unlimited.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        // The schema only admits valid sizes, so a failure means an overflow and thus no limit.
        let size = self.max_bytes.as_deref();
        size.map_or(0, |it| quantity::bytes(it).unwrap_or(u64::MAX))
    }
}

/// A reference to a Writer.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct WriterRef {
    /// The name of the Writer.
    #[schemars(
        length(min = 1, max = 63),
        regex(pattern = "^[a-z]([a-z0-9-]*[a-z0-9])?$")
    )]
    pub name: String,
    /// The namespace of the Writer. Defaults to the Stream's namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 63),
        regex(pattern = "^[a-z0-9]([a-z0-9-]*[a-z0-9])?$")
    )]
    pub namespace: Option<String>,
}

/// A reference to a service account.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Account {
    /// The namespace of the service account. Defaults to the Stream's namespace.
    #[serde(default)]
    #[schemars(
        length(max = 63),
        regex(pattern = "^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$")
    )]
    pub namespace: String,
    /// The name of the service account, or "*" for all service accounts in the namespace.
    #[schemars(
        length(min = 1, max = 253),
        regex(pattern = "^([*]|[a-z0-9]([a-z0-9.-]*[a-z0-9])?)$")
    )]
    pub service_account: String,
}

impl Account {
    /// Returns the account's namespace, which defaults to `own`.
    #[must_use]
    pub fn namespace_or<'a>(&'a self, own: &'a str) -> &'a str {
        if self.namespace.is_empty() {
            own
        } else {
            &self.namespace
        }
    }
}

/// The observed state of the Stream.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct StreamStatus {
    /// The generation of the spec that this status describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// The ID that the Writer assigned to the stream. It distinguishes streams that have had the
    /// same name.
    #[serde(default, rename = "streamID", skip_serializing_if = "Option::is_none")]
    pub stream_id: Option<i64>,
    /// The offset of the oldest retained record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_offset: Option<i64>,
    /// The offset that the next appended record will receive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_offset: Option<i64>,
    /// The total size of the retained records in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<i64>,
    /// All records appended before this time are archived in the bucket. Unset unless the archive
    /// is over a minute late.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_point_time: Option<Time>,
    /// The state of the erasures that are under way. It can lag, so only "pyramid stream
    /// erasures" proves that one is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub erasure: Option<ErasureStatus>,
    /// A few words on the worst outbox that publishes to the Stream. The condition OutboxSending
    /// explains them. Absent without an outbox.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outbox: Option<String>,
    /// The current conditions of the Stream. Known types are Ready, Accepted, Programmed, Available,
    /// OutboxSending, Deleting and Stalled.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = 16),
        extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"])
    )]
    pub conditions: Vec<Condition>,
}

/// The work that remains before no byte of the erased records is stored.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct ErasureStatus {
    /// What the erasure does or waits for, and what to do about it.
    pub message: String,
    /// Whether the erasure has taken longer than the documented bound.
    pub overdue: bool,
}
