//! The settings of a Writer's Pods. They are the subset of a Pod spec that cannot violate the
//! restricted Pod Security Standard or override what the operator sets.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Affinity, Toleration, TopologySpreadConstraint};
use kube::KubeSchema;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

/// The maximum number of labels, of annotations, of variables and of supplemental groups.
pub const ENTRIES_MAX: usize = 16;
/// The maximum length of the value of an annotation or a variable, in characters.
pub const VALUE_LEN_MAX: usize = 2048;

/// Selectors and the rollout depend on these labels.
const LABELS_RULE: &str = concat!(
    "self.all(key, !key.matches('^(pyramid[.]dev/|(statefulset|apps)[.]kubernetes[.]io/",
    "|(app[.]kubernetes[.]io/(name|instance|part-of|managed-by)|controller-revision-hash)$)'))"
);
/// These annotations would inject a pusher, which has a token for the issuer, or select an AppArmor
/// or seccomp profile.
const ANNOTATIONS_RULE: &str = concat!(
    "self.all(key, !key.matches(",
    "'^(pyramid[.]dev|[^/]*security[.](alpha|beta)[.]kubernetes[.]io)/'))"
);
/// The Writer's own variables include some for emergencies, such as `PYRAMID_READ_ONLY`. The AWS
/// variables would add an endpoint, which `objectStore` forbids.
const VARIABLE_RULE: &str =
    "self == 'PYRAMID_LOG' || !self.matches('^(PYRAMID_|AWS_ENDPOINT_URL(_S3)?$)')";

/// Settings for the Pods of a Writer.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!has(self.serviceAccountName) || !has(self.serviceAccountAnnotations)")
        .message("pod.serviceAccountAnnotations cannot be combined with pod.serviceAccountName; annotate that service account yourself")
)]
pub struct PodSettings {
    /// Additional labels. Those that the operator or Kubernetes sets are refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "labels")]
    pub labels: Option<BTreeMap<String, String>>,
    /// Additional annotations. Those of pyramid.dev, AppArmor and seccomp are refused. Change any
    /// annotation for a rolling restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "annotations")]
    pub annotations: Option<BTreeMap<String, String>>,
    /// An existing service account to use instead of "NAME-writer", which the operator creates. It
    /// must have the label pyramid.dev/allow-writers=true, and must not be the operator's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 253),
        regex(pattern = "^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$")
    )]
    pub service_account_name: Option<String>,
    /// Annotations for the service account "NAME-writer", such as eks.amazonaws.com/role-arn.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "annotations")]
    pub service_account_annotations: Option<BTreeMap<String, String>>,
    /// Additional environment variables, such as HTTPS_PROXY.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = ENTRIES_MAX),
        extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"])
    )]
    pub env: Vec<Variable>,
    /// The user and groups of the Pods. Each field overrides that of the chart value
    /// writer.podSecurityContext.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub security_context: Option<SecuritySettings>,
    /// The labels that a node must have to run a replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("maxProperties" = 32))]
    pub node_selector: Option<BTreeMap<String, String>>,
    /// The tolerations of the replica Pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32), extend("x-kubernetes-list-type" = "atomic"))]
    pub tolerations: Option<Vec<Toleration>>,
    /// The PriorityClass of the replica Pods. It must exist, and must not be a system class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 253),
        regex(pattern = "^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$")
    )]
    #[x_kube(validation = Rule::new("!self.startsWith('system-')")
        .message("pod.priorityClassName must not be a system class, which could preempt the cluster's own Pods; create a PriorityClass"))]
    pub priority_class_name: Option<String>,
    /// The affinity of the replica Pods, in addition to a preference for nodes without another
    /// replica. Pod affinity and anti-affinity apply only to Pods in the Writer's namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,
    /// Replaces the default constraints, which spread replicas over zones and nodes where possible.
    /// A constraint without a labelSelector selects the Writer's Pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topology_spread_constraints: Option<Vec<TopologySpreadConstraint>>,
}

/// An environment variable.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!has(self.value) || !has(self.valueFrom)")
        .message("a variable in pod.env cannot have both value and valueFrom")
)]
pub struct Variable {
    /// The name of the variable. Of the Writer's own variables, only PYRAMID_LOG is allowed.
    #[schemars(
        length(min = 1, max = 128),
        regex(pattern = "^[A-Za-z_][A-Za-z0-9_]*$")
    )]
    #[x_kube(validation = Rule::new(VARIABLE_RULE)
        .message("pod.env must not set AWS_ENDPOINT_URL, AWS_ENDPOINT_URL_S3 or a PYRAMID_ variable other than PYRAMID_LOG; use the fields of the Writer"))]
    pub name: String,
    /// The value of the variable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = VALUE_LEN_MAX))]
    pub value: Option<String>,
    /// The source of the value, which is read when the container starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_from: Option<VariableSource>,
}

/// The source of a variable's value.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct VariableSource {
    /// A key of a Secret in the Writer's namespace.
    pub secret_key_ref: SecretKeyRef,
}

/// A reference to one key of a Secret.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SecretKeyRef {
    /// The name of the Secret.
    #[schemars(
        length(min = 1, max = 253),
        regex(pattern = "^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$")
    )]
    pub name: String,
    /// The key in the Secret.
    #[schemars(length(min = 1, max = 253), regex(pattern = "^[A-Za-z0-9._-]+$"))]
    pub key: String,
}

/// The configurable fields of a Pod's security context. No ID may be that of root.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct SecuritySettings {
    /// The user ID of the process. Defaults to that of the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub run_as_user: Option<i32>,
    /// The primary group ID of the process. Defaults to that of the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub run_as_group: Option<i32>,
    /// The group that owns the volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub fs_group: Option<i32>,
    /// Additional group IDs of the process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(max = ENTRIES_MAX),
        inner(range(min = 1)),
        extend("x-kubernetes-list-type" = "atomic")
    )]
    pub supplemental_groups: Option<Vec<i32>>,
}

fn labels(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "maxProperties": ENTRIES_MAX,
        "additionalProperties": {
            "type": "string",
            "maxLength": 63,
            "pattern": "^([A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?)?$"
        },
        "x-kubernetes-validations": [{
            "rule": LABELS_RULE,
            "message": "pod.labels must not contain labels that Pyramid or Kubernetes sets, such as \
                        app.kubernetes.io/name and pyramid.dev/writer"
        }]
    })
}

fn annotations(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "maxProperties": ENTRIES_MAX,
        "additionalProperties": {"type": "string", "maxLength": VALUE_LEN_MAX},
        "x-kubernetes-validations": [{
            "rule": ANNOTATIONS_RULE,
            "message": "annotations of pyramid.dev, AppArmor and seccomp are not allowed here"
        }]
    })
}
