//! The [`Writer`] resource, a replicated log backed by a bucket.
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

pub mod pod;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ResourceRequirements;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use self::pod::PodSettings;

/// The maximum length of a Writer's name. It keeps all derived label values below 64 characters.
pub const NAME_LEN_MAX: usize = 40;
/// The pattern for Writer names. They prefix Service names, so they must start with a letter and
/// contain no dots.
pub const NAME_PATTERN: &str = "^[a-z]([-a-z0-9]*[a-z0-9])?$";
/// The name of the Writer that the chart creates for Streams without a `writerRef`.
pub const DEFAULT_NAME: &str = "default";

/// Returns the name of the Pod with this ordinal.
#[must_use]
pub fn pod_name(writer: &str, ordinal: usize) -> String {
    format!("{writer}-writer-{ordinal}")
}

/// Returns the ordinal in the name of a Writer's Pod.
#[must_use]
pub fn pod_ordinal(pod: &str) -> Option<usize> {
    pod.rsplit_once("-writer-")?.1.parse().ok()
}

/// The key of the CA bundle in the object store's CA ConfigMap.
pub const CA_KEY: &str = "ca.crt";

/// Expands to the CEL rule that a resource request does not exceed its limit.
macro_rules! request_within_limit_rule {
    ($resource:literal) => {
        concat!(
            "!has(self.requests) || !has(self.limits) || !('",
            $resource,
            "' in self.requests) || !('",
            $resource,
            "' in self.limits) || quantity(string(self.requests['",
            $resource,
            "'])).compareTo(quantity(string(self.limits['",
            $resource,
            "']))) <= 0"
        )
    };
}

/// Expands to the message of a rule that fixes the location of the data. These rules also apply
/// before the Writer is founded, because a status can be stale or absent.
macro_rules! location_message {
    ($rule:literal) => {
        concat!(
            $rule,
            "; if the Writer has never been ready, run ",
            "`kubectl delete pwr NAME --namespace NAMESPACE` and try again"
        )
    };
}

/// Rejects endpoints that point to a cloud metadata service, which hands out credentials to any
/// caller on the machine.
///
/// The rule covers link-local ranges and alternative spellings such as 0xa9fea9fe, which resolvers
/// accept too. The target of a DNS name can only be checked when connecting. It is a single
/// expression, because the API server limits the cost of rules.
const NO_METADATA_ENDPOINT_RULE: &str = concat!(
    "!self.matches('(?i)^[a-z]+://(",
    // These are the well-known addresses and names of metadata services.
    r"169[.]254[.][0-9.]*|0[.]0[.]0[.]0|100[.]100[.]100[.]200|168[.]63[.]129[.]16|192[.]0[.]0[.]192",
    r"|metadata[.]?|metadata[.]google[.]internal[.]?|instance-data[.]?",
    // These are numeric forms other than four decimal octets.
    r"|[0-9]+([.][0-9]+){0,2}[.]?|([0-9]+[.]){4}|([0-9]+[.])*0[0-9]+([.][0-9]+)*",
    r"|([^/:]*[.])?0x[0-9a-f]*[.]?",
    // These are the IPv6 equivalents, and addresses with a zone or an embedded IPv4 address.
    r"|\\[(fe[89ab][0-9a-f]:.*|fd00:ec2::254|fd20:ce::254|::|.*[.%].*|(0*:)*:?ffff:.*)\\]",
    ")(:[0-9]*)?/?$')"
);

/// Limits the size to that of the largest cloud volumes. A typo above it could not be undone,
/// because volumes never shrink.
const SIZE_LIMIT_RULE: &str =
    "!isQuantity(self) || quantity(self).compareTo(quantity('64Ti')) <= 0";

/// The Writer refuses to start with a chunk size above 64 MiB. The lower limit catches a forgotten
/// unit, which would cost one upload per batch.
const CHUNK_SIZE_RULE: &str = concat!(
    "!isQuantity(self) || (quantity(self).compareTo(quantity('64Ki')) >= 0",
    " && quantity(self).compareTo(quantity('64Mi')) <= 0)"
);

/// Without this rule, a request above its limit would only be rejected when the StatefulSet is
/// applied. Quantities may be written as numbers.
const MEMORY_REQUEST_RULE: &str = request_within_limit_rule!("memory");
/// The CPU equivalent of [`MEMORY_REQUEST_RULE`].
const CPU_REQUEST_RULE: &str = request_within_limit_rule!("cpu");

/// The desired state of the Writer.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[kube(
    group = "pyramid.dev",
    version = "v1",
    kind = "Writer",
    namespaced,
    status = "WriterStatus",
    derive = "PartialEq",
    shortname = "pwr",
    category = "pyramid",
    doc = "A Writer stores Streams. It persists records on its volumes and ships them to a \
           bucket, compressed and encrypted. One Writer serves many Streams. You rarely need to \
           create one, because the chart creates a default Writer for Streams without a \
           writerRef.",
    scale(
        spec_replicas_path = ".spec.replicas",
        status_replicas_path = ".status.replicas",
        label_selector_path = ".status.selector"
    ),
    printcolumn(
        name = "Replicas",
        type_ = "integer",
        json_path = ".spec.replicas",
        description = "The desired number of replicas"
    ),
    printcolumn(
        name = "Up",
        type_ = "integer",
        json_path = ".status.readyReplicas",
        description = "The number of healthy replicas"
    ),
    printcolumn(
        name = "Leader",
        type_ = "string",
        json_path = ".status.leader",
        description = "The Pod that accepts appends"
    ),
    printcolumn(
        name = "Streams",
        type_ = "integer",
        json_path = ".status.streamCount",
        description = "The number of bound Streams"
    ),
    printcolumn(
        name = "Ready",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Ready')].status"
    ),
    printcolumn(
        name = "Degraded",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Degraded')].status"
    ),
    printcolumn(
        name = "Bucket-Ready",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='ObjectStoreReady')].status"
    ),
    printcolumn(
        name = "Reason",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Ready')].reason",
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
pub struct WriterSpec {
    /// The number of replicas that store the log: 1, 3 or 5. With 3, appends continue while one
    /// replica is down, and with 5 while two are. It can be changed while the Writer serves.
    #[serde(default = "default_replicas")]
    #[x_kube(validation = Rule::new("self in [1, 3, 5]").message("replicas must be 1, 3 or 5"))]
    pub replicas: i32,
    /// The container image of the Writer. Defaults to the image that matches the operator's
    /// version. Set it only to test a custom build.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 512))]
    #[x_kube(validation = Rule::new("self.matches('^[a-zA-Z0-9][a-zA-Z0-9._:/@-]*$')")
        .message("image must be a reference such as registry.example.com/pyramid-writer:0.1.0"))]
    pub image: Option<String>,
    /// Configures the volume of each replica, which stores records until they are shipped to the
    /// bucket.
    #[serde(default)]
    pub storage: Storage,
    /// The bucket to which sealed chunks of the log are shipped.
    pub object_store: ObjectStore,
    /// Determines when the records of a Stream are sealed into a chunk and shipped to the bucket.
    /// A change restarts the replicas, one at a time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chunks: Option<ChunkLimits>,
    /// The key that encrypts all data in the bucket. If unset, the operator generates one and
    /// stores it in the Secret "NAME-writer-kek". Back up this key: the bucket cannot be decrypted
    /// without it. You can switch to another Secret that has the same keys, which restarts the
    /// replicas one at a time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
    /// Controls which Streams may bind to this Writer.
    #[serde(default)]
    pub allowed_streams: AllowedStreams,
    /// Limits what each namespace may use. Without quotas, there is no rate, and a namespace may use
    /// 75% of what the others leave of each shared pool. A change restarts the replicas, one at a
    /// time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quotas: Option<Quotas>,
    /// The labels, annotations, service account, environment, user and placement of the Pods. A
    /// change restarts the replicas, one at a time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<PodSettings>,
    /// The compute resources of each replica. Defaults to requests of 250m CPU and 512Mi memory,
    /// and a memory limit of 1Gi. The memory limit must be at least 192Mi and determines the size
    /// of the Writer's caches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,
}

fn default_replicas() -> i32 {
    3
}

/// Volume settings.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Storage {
    /// The size of each volume, from 1Gi to 64Ti. It can be increased if the StorageClass allows
    /// expansion. After a decrease, existing volumes keep their size.
    #[serde(default = "default_size")]
    #[schemars(length(min = 1, max = 32))]
    #[x_kube(
        validation = Rule::new("isQuantity(self) && quantity(self).compareTo(quantity('1Gi')) >= 0")
            .message("storage.size must be a quantity of at least 1Gi"),
        validation = Rule::new(SIZE_LIMIT_RULE).message("storage.size must be at most 64Ti")
    )]
    pub size: String,
    /// The StorageClass of the volumes. Defaults to the cluster's default class. Naming another
    /// class replaces the volumes one at a time, which needs at least 3 replicas. Volumes store
    /// records unencrypted, so choose an encrypting class if you need encryption at rest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 253),
        regex(pattern = "^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$")
    )]
    pub storage_class_name: Option<String>,
    /// Determines what happens to the volumes when the Writer is deleted. Retain keeps them, and a
    /// new Writer with the same name adopts them. Delete removes them once no Stream is bound to
    /// the Writer.
    #[serde(default)]
    pub deletion_policy: DeletionPolicy,
}

impl Default for Storage {
    fn default() -> Self {
        Self {
            size: default_size(),
            storage_class_name: None,
            deletion_policy: DeletionPolicy::default(),
        }
    }
}

fn default_size() -> String {
    "10Gi".to_owned()
}

/// Determines what happens to an object's data when the object is deleted.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeletionPolicy {
    /// The data is kept.
    #[default]
    Retain,
    /// The data is deleted with the object.
    Delete,
}

/// The API of an object store.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Provider {
    /// Amazon S3 or a compatible store.
    #[default]
    S3,
    /// Google Cloud Storage.
    #[serde(rename = "GCS")]
    Gcs,
    /// Azure Blob Storage.
    Azure,
}

impl Provider {
    /// Returns the keys that the credentials Secret must have.
    #[must_use]
    pub fn credential_keys(self) -> &'static [&'static str] {
        match self {
            Self::S3 => &["accessKeyId", "secretAccessKey"],
            Self::Gcs => &["serviceAccountKey"],
            Self::Azure => &["accountKey"],
        }
    }
}

/// The location of a bucket and the credentials for it.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.bucket == oldSelf.bucket")
        .message(location_message!("objectStore.bucket is immutable")).field_path(".bucket"),
    validation = Rule::new("has(self.prefix) == has(oldSelf.prefix) && (!has(self.prefix) || self.prefix == oldSelf.prefix)")
        .message(location_message!("objectStore.prefix cannot be added, changed or removed")).field_path(".prefix"),
    validation = Rule::new("has(self.endpoint) == has(oldSelf.endpoint)")
        .message(location_message!("objectStore.endpoint cannot be added or removed")).field_path(".endpoint"),
    validation = Rule::new("self.provider == oldSelf.provider")
        .message(location_message!("objectStore.provider is immutable")).field_path(".provider"),
    validation = Rule::new("has(self.account) == (self.provider == 'Azure')")
        .message("objectStore.account is required for the provider Azure, and not allowed for others").field_path(".account"),
    validation = Rule::new("!has(self.region) || self.provider == 'S3'")
        .message("objectStore.region applies only to the provider S3").field_path(".region"),
    validation = Rule::new("!self.bucket.contains('_') || self.provider == 'GCS'")
        .message("objectStore.bucket may contain underscores only with the provider GCS").field_path(".bucket"),
    validation = Rule::new("self.provider != 'Azure' || !self.bucket.matches('[.]|--')")
        .message("objectStore.bucket is an Azure container, and must not contain dots or consecutive hyphens").field_path(".bucket")
)]
pub struct ObjectStore {
    /// S3 for Amazon S3 and compatible stores, GCS for Google Cloud Storage, or Azure for Azure
    /// Blob Storage. Immutable.
    #[serde(default)]
    pub provider: Provider,
    /// The Azure storage account. Required for Azure, and not allowed otherwise. Immutable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 3, max = 24), regex(pattern = "^[a-z0-9]+$"))]
    #[x_kube(validation = Rule::new("self == oldSelf").message(location_message!("objectStore.account is immutable")))]
    pub account: Option<String>,
    /// The name of an existing bucket, or of a container on Azure. Immutable.
    #[schemars(
        length(min = 3, max = 63),
        regex(pattern = "^[a-z0-9][a-z0-9._-]*[a-z0-9]$")
    )]
    #[x_kube(validation = Rule::new("!self.contains('..') && !isIP(self)")
        .message("objectStore.bucket must not contain consecutive dots or be an IP address"))]
    pub bucket: String,
    /// The key prefix for all objects. Defaults to "NAMESPACE/NAME". Immutable. The objects of a
    /// previous Writer below it keep a new one from being founded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 256),
        regex(pattern = "^[A-Za-z0-9_-][A-Za-z0-9._-]*(/[A-Za-z0-9_-][A-Za-z0-9._-]*)*/?$")
    )]
    pub prefix: Option<String>,
    /// How often new log entries are uploaded to the bucket, in seconds. A loss of all volumes costs
    /// about this much. A longer interval saves requests and uploaded bytes. Defaults to 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 600))]
    pub archive_interval_seconds: Option<i32>,
    /// How far back an export can read, and how far a copy of the bucket may lag, in seconds. Deleted
    /// Streams and old keys leave the bucket after one to three such windows. Defaults to 3600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 2_592_000))]
    pub recovery_window_seconds: Option<i32>,
    /// The region of an S3 bucket, such as "eu-north-1". Defaults to the region configured in the
    /// environment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 64))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9-]+$')")
        .message("objectStore.region must consist of lowercase letters, digits and '-', such as eu-north-1"))]
    pub region: Option<String>,
    /// The URL of the object store, consisting of http or https, a host and an optional port.
    /// Defaults to the provider's public service. It can be changed after creation, but not added
    /// or removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 512))]
    #[x_kube(
        validation = Rule::new("isURL(self) && url(self).getScheme() in ['https', 'http']")
            .message("objectStore.endpoint must be an http or https URL"),
        validation = Rule::new("!isURL(self) || self.matches('^[a-zA-Z]+://[^/?#@]+/?$')")
            .message("objectStore.endpoint must contain only a scheme, host and port, such as https://s3.example.com:9000; put credentials in a Secret"),
        validation = Rule::new(NO_METADATA_ENDPOINT_RULE)
            .message("objectStore.endpoint must not point to an instance metadata service, such as 169.254.169.254; use the address of an object store")
    )]
    pub endpoint: Option<String>,
    /// A Secret in the Writer's namespace. For S3 it has the keys "accessKeyId", "secretAccessKey"
    /// and, for temporary credentials, "sessionToken". For GCS it has "serviceAccountKey", a JSON
    /// key, and for Azure "accountKey". If unset, the Writer uses the identity of its service
    /// account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<LocalRef>,
    /// A ConfigMap in the Writer's namespace whose key "ca.crt" holds the CA certificates for the
    /// object store. Defaults to the public root CAs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_config_map_ref: Option<LocalRef>,
}

impl ObjectStore {
    /// Returns the location in the form that the Writer takes, such as `gs://BUCKET`.
    #[must_use]
    pub fn url(&self) -> String {
        let account = self.account.as_deref().unwrap_or_default();
        let bucket = &self.bucket;
        match self.provider {
            Provider::S3 => format!("s3://{bucket}"),
            Provider::Gcs => format!("gs://{bucket}"),
            Provider::Azure => format!("az://{account}/{bucket}"),
        }
    }
}

/// The limits of a chunk. It is sealed as soon as either is reached.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct ChunkLimits {
    /// The size of the records at which a chunk is sealed, from 64Ki to 64Mi. Defaults to 8Mi. The
    /// Writer reduces it if its memory limit is less than 12 times this size plus 64Mi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 32),
        regex(pattern = "^[0-9]+([.][0-9]+)?([kMGTPE]|[KMGTPE]i)?$")
    )]
    #[x_kube(validation = Rule::new(CHUNK_SIZE_RULE).message("chunks.maxBytes must be from 64Ki to 64Mi"))]
    pub max_bytes: Option<String>,
    /// The age of the oldest record at which a chunk is sealed, in seconds. It also sets how often
    /// snapshots are published. A shorter age removes trimmed chunks from the bucket sooner, but
    /// costs more requests. Defaults to 3600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 86_400))]
    pub max_age_seconds: Option<i32>,
}

/// The limits of the namespaces that use a Writer.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Quotas {
    /// The limits of each namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default: Option<Quota>,
    /// The exceptions. A limit that an exception does not set has its default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(max = 256),
        extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"])
    )]
    pub namespaces: Option<Vec<NamespaceQuota>>,
}

/// The limits of one namespace.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NamespaceQuota {
    /// The name of the namespace.
    #[schemars(
        length(min = 1, max = 63),
        regex(pattern = "^[a-z0-9]([a-z0-9-]*[a-z0-9])?$")
    )]
    pub name: String,
    /// The limits of the namespace.
    #[serde(flatten)]
    pub quota: Quota,
}

/// The limits of a namespace.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Quota {
    /// The size of the records that all Pods of the namespace may append per second, as a whole number
    /// with the unit Ki, Mi or Gi. Faster producers wait. Defaults to no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 3, max = 8), regex(pattern = "^[1-9][0-9]*[KMG]i$"))]
    pub bytes_per_second: Option<String>,
    /// The percentage of each shared pool that the namespace may use: connections, calls, reads,
    /// responses, appends in flight, metadata, and the end of a filling log. Defaults to 75.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 90))]
    pub share_percent: Option<i32>,
}

/// A reference to an object in the same namespace.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct LocalRef {
    /// The name of the referenced object.
    #[schemars(
        length(min = 1, max = 253),
        regex(pattern = "^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$")
    )]
    pub name: String,
}

/// The source of the key-encryption key.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Encryption {
    /// A Secret in the Writer's namespace that maps key numbers ("1", "2", ...) to 32-byte keys.
    /// All are used for decryption. A higher number takes over encryption once the annotation
    /// pyramid.dev/backed-up-keys names its fingerprint.
    pub key_secret_ref: LocalRef,
}

/// Restricts the Streams that may bind to a Writer.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct AllowedStreams {
    /// Same allows only Streams in the Writer's namespace. All allows Streams in any namespace.
    #[serde(default)]
    pub from: AllowedFrom,
}

/// The namespaces from which Streams may bind.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AllowedFrom {
    /// Only the Writer's namespace.
    #[default]
    Same,
    /// All namespaces.
    All,
}

/// The compute resources of a container.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[x_kube(
    validation = Rule::new(MEMORY_REQUEST_RULE)
        .message("resources.requests.memory must not exceed resources.limits.memory"),
    validation = Rule::new(CPU_REQUEST_RULE)
        .message("resources.requests.cpu must not exceed resources.limits.cpu")
)]
pub struct Resources {
    /// The minimum amount of each resource that a replica requires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "quantities")]
    pub requests: Option<BTreeMap<String, Quantity>>,
    /// The maximum amount of each resource that a replica may use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "quantities")]
    pub limits: Option<BTreeMap<String, Quantity>>,
}

impl From<Resources> for ResourceRequirements {
    fn from(resources: Resources) -> Self {
        Self {
            requests: resources.requests,
            limits: resources.limits,
            claims: None,
        }
    }
}

/// Returns the schema for a map of quantities, so that invalid ones are rejected before they reach
/// the StatefulSet.
fn quantities(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "maxProperties": 16,
        "additionalProperties": {
            "anyOf": [{"type": "integer"}, {"type": "string"}],
            "maxLength": 32,
            "pattern": r"^([0-9]+(\.[0-9]*)?|\.[0-9]+)(([KMGTPE]i)|[numkMGTPE]|([eE][+-]?[0-9]+))?$",
            "x-kubernetes-int-or-string": true
        }
    })
}

/// The observed state of the Writer.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct WriterStatus {
    /// The generation of the spec that this status describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// The number of existing replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<i32>,
    /// The number of healthy replicas, which vote and acknowledge appends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_replicas: Option<i32>,
    /// The label selector of the Pods, used by the scale subresource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    /// The name of the Pod that currently accepts appends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,
    /// The number of Streams bound to the Writer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream_count: Option<i32>,
    /// The identity of the Writer's data, as 32 hexadecimal digits. It never changes once the Writer
    /// has been bootstrapped or recovered.
    #[serde(default, rename = "clusterID", skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// The epoch of the log, which names its history. Each recovery starts a new one. Unset until
    /// the Writer has been bootstrapped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<i64>,
    /// The members of the Raft cluster. Empty until the Writer has first reached its number of
    /// replicas. While a volume is being replaced, its old and its new member have the same name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = 16),
        extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name", "id"])
    )]
    pub members: Vec<Member>,
    /// The current period without a leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outage: Option<Outage>,
    /// The feature level, which selects the formats that the replicas write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feature_level: Option<i64>,
    /// When the operator will raise the feature level. The previous image can be restored until
    /// then. Unset if the replicas support no higher level.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feature_level_raise_time: Option<Time>,
    /// The chart values that this status describes, as the annotation "checksum/settings" of the
    /// operator's Pods. An upgrade can change them without a new generation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_settings: Option<String>,
    /// All records appended before this time are archived in the bucket. Later records would be lost
    /// with the volumes. Unset unless the archive is over a minute late.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_point_time: Option<Time>,
    /// The result of the most recent recovery, from the bucket or from a surviving replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<RecoverySummary>,
    /// The 16 newest keys, oldest first. Empty without a leader.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), extend("x-kubernetes-list-type" = "atomic"))]
    pub keys: Vec<KeyStatus>,
    /// The namespaces that use about half of their share of the connections, calls, attachments,
    /// reads, metadata or WAL, or more. Empty without a leader.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), extend("x-kubernetes-list-type" = "atomic"))]
    pub tenants: Vec<TenantStatus>,
    /// The value for the annotation pyramid.dev/end-recovery-window. It works once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_window_token: Option<String>,
    /// The token with which a recovery checks a planned move: append ",drain=" and this value to the
    /// annotation pyramid.dev/recover of the new Writer. Unset until the drain is archived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_token: Option<String>,
    /// The current conditions of the Writer. Known types are Ready, Degraded, Progressing,
    /// StorageReady, ObjectStoreReady, ReplicasSpread, KeyBackedUp, NearPodLimit, Drained, Paused,
    /// Deleting and Stalled.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = 16),
        extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"])
    )]
    pub conditions: Vec<Condition>,
}

/// How much of its share of one pool a namespace uses.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "camelCase")]
pub struct TenantStatus {
    /// The namespace.
    pub name: String,
    /// The pool: connections, calls, attachments, reads, metadata or wal.
    pub pool: String,
    /// The part of the share that is in use, to within 10 percentage points.
    pub used_percent: i64,
}

/// A key-encryption key.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct KeyStatus {
    /// The number of the key in the Secret.
    pub id: String,
    /// Whether the key protects new records.
    pub active: bool,
    /// Whether the key is retired, and no object in the bucket needs it.
    pub unused: bool,
    /// The number of streams whose key it wraps.
    pub stream_count: i64,
    /// Why the newest key is not active yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// When a retired key should be unused, to within five minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub needed_until_time: Option<Time>,
}

/// The result of a recovery.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct RecoverySummary {
    /// Whether a recovery from the bucket has ended at a drain. Otherwise, the old Writer may have
    /// acknowledged later appends, which are lost.
    #[serde(default)]
    pub ended_at_drain: bool,
    /// The number of recovered streams.
    pub stream_count: i32,
    /// Up to 100 recovered streams: those with data loss first, then by name. The Writer's log
    /// lists all of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 100), extend("x-kubernetes-list-type" = "atomic"))]
    pub streams: Vec<RecoveredStream>,
}

/// A recovered stream.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct RecoveredStream {
    /// The name of the stream, as "NAMESPACE/NAME", or "*" for a loss that concerns all streams.
    pub name: String,
    /// The offset after the newest recovered record.
    pub next_offset: i64,
    /// The time of the newest recovered record. Later records were not archived and are lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest_time: Option<Time>,
    /// A description of the known data loss. Unset if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss: Option<String>,
}

/// A member of the Raft cluster.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Member {
    /// The name of the member's Pod.
    pub name: String,
    /// The member's decimal node ID, which is never reused.
    pub id: String,
    /// The UID of the PersistentVolumeClaim that holds the member's data.
    #[serde(default, rename = "volumeUID", skip_serializing_if = "Option::is_none")]
    pub volume_uid: Option<String>,
    /// Leader, Follower or Learner. A learner is catching up and does not vote yet. A later version
    /// may add roles.
    #[serde(default)]
    #[schemars(with = "String")]
    pub role: Role,
    /// The node on which the Pod runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_name: Option<String>,
    /// The container image of the Pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// The number of committed log entries that the member lacks, rounded down to one significant
    /// digit. Unset if it is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_entries: Option<i64>,
    /// Why the member is not healthy. Unset if it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

/// The role of a member.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// The member accepts appends.
    Leader,
    /// The member votes and stores the log.
    #[default]
    Follower,
    /// The member receives the log, but does not vote yet.
    Learner,
    /// A role that a later version has written. It must not make the whole Writer unreadable.
    #[serde(other)]
    Unknown,
}

/// A period in which a Writer has no leader.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Outage {
    /// When the operator first found no leader.
    pub start_time: Time,
    /// The value that approves a way out in the annotations pyramid.dev/recover,
    /// pyramid.dev/continue-from and pyramid.dev/start-empty. It changes after each use.
    pub token: String,
    /// Why the last recovery from the bucket failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_error: Option<String>,
}
