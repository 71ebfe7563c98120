//! The template for the injected pusher container and its volumes.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ResourceRequirements;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;
use pyramid_crds::annotation::OUTBOX_URL;
use pyramid_crds::quantity::Quantity;
use pyramid_protocol::bootstrap::{CONFIG_MAP, ISSUER_AUDIENCE};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::annotations::{InjectionRequest, OutboxRequest, ResourceOverride, SecretRef};
use super::refusal::{APPEND_PORT, InjectionRefusal, KAFKA_PORT, OPS_PORT, PUSHER_CONTAINER};
use crate::settings;

/// The URL at which the application reaches the pusher.
pub(super) const PUSHER_URL: &str = "http://127.0.0.1:7410";
/// The Kubernetes default for `terminationGracePeriodSeconds`.
pub(super) const DEFAULT_GRACE_SECONDS: u64 = 30;

const BOOTSTRAP_VOLUME: &str = "pyramid-bootstrap";
const TOKEN_VOLUME: &str = "pyramid-token";
const IDENTITY_VOLUME: &str = "pyramid-identity";
/// An empty volume that masks the path at which the Pod's API token would be mounted.
const NO_TOKEN_VOLUME: &str = "pyramid-no-token";
/// The Secret with request headers, if the Pod names one.
const HEADERS_VOLUME: &str = "pyramid-headers";
const HEADERS_DIR: &str = "/var/run/pyramid/headers";
/// The URL, the credentials and the CA of the outbox's database, if the Pod has an outbox.
const OUTBOX_VOLUME: &str = "pyramid-outbox";
const OUTBOX_DIR: &str = pyramid_protocol::outbox::POD_SECRET_DIRECTORY;
/// The names of the injected volumes.
pub(super) const VOLUMES: [&str; 6] = [
    BOOTSTRAP_VOLUME,
    TOKEN_VOLUME,
    IDENTITY_VOLUME,
    NO_TOKEN_VOLUME,
    HEADERS_VOLUME,
    OUTBOX_VOLUME,
];
/// The injected volumes that are local to the node. Their content is not needed after the Pod
/// exits.
pub(super) const LOCAL_VOLUMES: [&str; 2] = [IDENTITY_VOLUME, NO_TOKEN_VOLUME];

/// The user ID of the pusher image.
const PUSHER_UID: u32 = 65_532;

/// The lifetime of the token for the issuer. The kubelet renews it.
const TOKEN_LIFETIME_SECONDS: u64 = 3_600;

/// The chart's settings for all pushers.
#[derive(Clone, Debug)]
pub(crate) struct PusherTemplate {
    pusher: settings::PusherSettings,
    injected_by: String,
}

impl PusherTemplate {
    /// Creates the template. `version` is the operator's version.
    pub(crate) fn new(version: &str, pusher: settings::PusherSettings) -> Self {
        let mut template = Self {
            pusher,
            injected_by: String::new(),
        };
        let resources = template.pusher.resources.clone();
        let requested = InjectionRequest::default();
        let blank = template.build_container(&requested, DEFAULT_GRACE_SECONDS, &resources);
        let secrets = &template.pusher.image_pull_secrets;
        let all = json!({ "container": blank, "volumes": volumes(&requested), "secrets": secrets });
        let digest = Sha256::digest(all.to_string().as_bytes());
        let hash = hex::encode(digest.get(..4).unwrap_or_default());
        template.injected_by = format!("{version}/{hash}");
        template
    }

    /// Returns the operator's version and a hash of the parts that are the same in every Pod.
    pub(crate) fn injected_by(&self) -> &str {
        &self.injected_by
    }

    pub(super) fn image_pull_secrets(&self) -> impl Iterator<Item = &str> {
        self.pusher.image_pull_secrets.iter().map(String::as_str)
    }

    /// Builds the container for one Pod. If the Pod runs as root, the container sets its own user,
    /// because it would otherwise inherit root and the kubelet would refuse to start it.
    ///
    /// # Errors
    ///
    /// Fails if a resource request exceeds its limit.
    pub(super) fn container(
        &self,
        requested: &InjectionRequest,
        grace_seconds: u64,
        pod_runs_as_root: bool,
    ) -> Result<Value, InjectionRefusal> {
        let mut resources = self.pusher.resources.clone();
        apply_override(&mut resources, "cpu", &requested.cpu)?;
        apply_override(&mut resources, "memory", &requested.memory)?;
        let mut container = self.build_container(requested, grace_seconds, &resources);
        let security = container
            .get_mut("securityContext")
            .and_then(Value::as_object_mut);
        if let Some(security) = security.filter(|_| pod_runs_as_root) {
            security.insert("runAsUser".to_owned(), json!(PUSHER_UID));
        }
        Ok(container)
    }

    fn build_container(
        &self,
        requested: &InjectionRequest,
        grace_seconds: u64,
        resources: &ResourceRequirements,
    ) -> Value {
        let settings::PusherSettings {
            image,
            pull_policy,
            log_level,
            extra_env,
            resources: _,
            image_pull_secrets: _,
        } = &self.pusher;
        let mut env = env(requested, grace_seconds, log_level);
        env.extend(extra_env.iter().map(|variable| json!(variable)));
        json!({
            "name": PUSHER_CONTAINER,
            "image": image,
            "imagePullPolicy": pull_policy,
            "restartPolicy": "Always",
            "args": ["run"],
            "env": env,
            "ports": [{ "name": "pyramid-ops", "containerPort": OPS_PORT }],
            "startupProbe": {
                "httpGet": { "path": "/startupz", "port": OPS_PORT },
                "periodSeconds": 1,
                "timeoutSeconds": 3,
                "failureThreshold": 60,
            },
            "livenessProbe": {
                "httpGet": { "path": "/healthz", "port": OPS_PORT },
                "periodSeconds": 10,
                "timeoutSeconds": 5,
                "failureThreshold": 6,
            },
            "readinessProbe": {
                "httpGet": { "path": "/readyz", "port": OPS_PORT },
                "periodSeconds": 5,
                "timeoutSeconds": 3,
                "failureThreshold": 3,
            },
            "lifecycle": {
                "preStop": { "exec": { "command": ["/pyramid-pusher", "stop-pushes"] } },
            },
            "resources": resources,
            "securityContext": {
                "allowPrivilegeEscalation": false,
                "readOnlyRootFilesystem": true,
                "runAsNonRoot": true,
                "capabilities": { "drop": ["ALL"] },
                "seccompProfile": { "type": "RuntimeDefault" },
            },
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "volumeMounts": mounts(requested),
        })
    }
}

fn mounts(requested: &InjectionRequest) -> Vec<Value> {
    let read_only =
        |name: &str, path: &str| json!({ "name": name, "mountPath": path, "readOnly": true });
    let mut mounts = vec![
        read_only(BOOTSTRAP_VOLUME, "/etc/pyramid/bootstrap"),
        read_only(TOKEN_VOLUME, "/var/run/pyramid/token"),
        json!({ "name": IDENTITY_VOLUME, "mountPath": "/var/run/pyramid/identity" }),
        read_only(
            NO_TOKEN_VOLUME,
            "/var/run/secrets/kubernetes.io/serviceaccount",
        ),
    ];
    if requested.headers_secret.is_some() {
        mounts.push(read_only(HEADERS_VOLUME, HEADERS_DIR));
    }
    if requested.outbox.is_some() {
        mounts.push(read_only(OUTBOX_VOLUME, OUTBOX_DIR));
    }
    mounts
}

/// Returns the pusher's environment variables. Empty lists are omitted.
fn env(requested: &InjectionRequest, grace_seconds: u64, log_level: &str) -> Vec<Value> {
    let field = |name: &str, path: &str| {
        let source = json!({ "fieldRef": { "fieldPath": path } });
        json!({ "name": name, "valueFrom": source })
    };
    let fields = [
        field("PYRAMID_POD_NAME", "metadata.name"),
        field("PYRAMID_POD_NAMESPACE", "metadata.namespace"),
        field("PYRAMID_POD_UID", "metadata.uid"),
    ];
    let list = |names: &[String]| (!names.is_empty()).then(|| names.join(","));
    let outbox = requested.outbox.as_ref();
    let values = [
        ("PYRAMID_SUBSCRIPTIONS", list(&requested.subscriptions)),
        ("PYRAMID_APPEND_STREAMS", list(&requested.append)),
        (
            "PYRAMID_LOCAL_LISTEN",
            Some(format!("127.0.0.1:{APPEND_PORT}")),
        ),
        (
            "PYRAMID_KAFKA",
            requested.kafka.then(|| format!("127.0.0.1:{KAFKA_PORT}")),
        ),
        (
            "PYRAMID_HEADERS_DIR",
            requested
                .headers_secret
                .as_ref()
                .map(|_| HEADERS_DIR.to_owned()),
        ),
        ("PYRAMID_OUTBOX", outbox.map(|it| it.streams.join(","))),
        ("PYRAMID_OUTBOX_DIR", outbox.map(|_| OUTBOX_DIR.to_owned())),
        ("PYRAMID_OPS_LISTEN", Some(format!("[::]:{OPS_PORT}"))),
        ("PYRAMID_GRACE_SECONDS", Some(grace_seconds.to_string())),
        (
            "PYRAMID_READINESS",
            Some(requested.readiness.name().to_owned()),
        ),
        ("PYRAMID_LOG", Some(log_level.to_owned())),
    ];
    let values = values
        .into_iter()
        .filter_map(|(name, value)| value.map(|value| json!({ "name": name, "value": value })));
    fields.into_iter().chain(values).collect()
}

/// Applies the Pod's override for one resource. As for any container, a limit without a request
/// also sets the request, so setting both limits keeps a Pod `Guaranteed`.
fn apply_override(
    resources: &mut ResourceRequirements,
    resource: &'static str,
    amounts: &ResourceOverride,
) -> Result<(), InjectionRefusal> {
    let put = |amounts: &mut Option<BTreeMap<String, Text>>, value: &Option<String>| {
        if let Some(value) = value {
            let amounts = amounts.get_or_insert_default();
            amounts.insert(resource.to_owned(), Text(value.clone()));
        }
    };
    put(&mut resources.limits, &amounts.limit);
    put(
        &mut resources.requests,
        amounts
            .request
            .as_ref()
            .map_or(&amounts.limit, |_| &amounts.request),
    );
    let text = |amounts: &Option<BTreeMap<String, Text>>| {
        amounts.as_ref()?.get(resource).map(|text| text.0.clone())
    };
    let (Some(request), Some(limit)) = (text(&resources.requests), text(&resources.limits)) else {
        return Ok(());
    };
    // The chart's values may not parse. In that case the API server reports the error.
    match (Quantity::parse(&request), Quantity::parse(&limit)) {
        (Some(parsed_request), Some(parsed_limit)) if parsed_request > parsed_limit => {
            Err(InjectionRefusal::RequestAboveLimit {
                resource,
                request,
                limit,
            })
        }
        (_, _) => Ok(()),
    }
}

/// Returns the volumes that the pusher mounts.
pub(super) fn volumes(requested: &InjectionRequest) -> Vec<Value> {
    let mut volumes = vec![
        json!({
            "name": BOOTSTRAP_VOLUME,
            // The Pod may start before the operator has created the ConfigMap.
            "configMap": { "name": CONFIG_MAP, "optional": true },
        }),
        json!({
            "name": TOKEN_VOLUME,
            "projected": {
                "sources": [{
                    "serviceAccountToken": {
                        "audience": ISSUER_AUDIENCE,
                        "expirationSeconds": TOKEN_LIFETIME_SECONDS,
                        "path": "token",
                    },
                }],
            },
        }),
        json!({
            "name": IDENTITY_VOLUME,
            // Private keys must never be written to disk.
            "emptyDir": { "medium": "Memory", "sizeLimit": "1Mi" },
        }),
        // The mount is read-only. A size limit could only evict the Pod, because even an empty
        // directory takes space on most file systems.
        json!({ "name": NO_TOKEN_VOLUME, "emptyDir": {} }),
    ];
    // The kubelet reads the Secret, so the operator needs no right to it.
    if let Some(name) = &requested.headers_secret {
        volumes.push(json!({ "name": HEADERS_VOLUME, "secret": { "secretName": name } }));
    }
    volumes.extend(requested.outbox.as_ref().map(outbox_volume));
    volumes
}

/// Projects only the keys that the pusher reads, because a Secret can also have a superuser's
/// password or a CA's private key. The pusher's files have fixed names, whichever keys they come from.
///
/// A missing Secret or key does not keep the application from starting, and the kubelet adds it
/// later. The files keep the default mode, since the pusher cannot rely on an `fsGroup`.
fn outbox_volume(outbox: &OutboxRequest) -> Value {
    let source = |secret: &SecretRef, file: &str| {
        let key = secret.key.as_deref().unwrap_or(file);
        let items = json!([{ "key": key, "path": file }]);
        json!({ "secret": { "name": secret.name, "items": items, "optional": true } })
    };
    let mut sources = Vec::new();
    if outbox.has_url_annotation {
        let field = json!({ "fieldPath": format!("metadata.annotations['{OUTBOX_URL}']") });
        let items = json!([{ "path": "uri", "fieldRef": field }]);
        sources.push(json!({ "downwardAPI": { "items": items } }));
        // A password under another key may belong to another user than the Secret's `username`.
        if outbox.secret.key.is_none() {
            sources.push(source(&outbox.secret, "username"));
        }
        sources.push(source(&outbox.secret, "password"));
    } else {
        sources.push(source(&outbox.secret, "uri"));
    }
    sources.push(source(&outbox.ca_secret, "ca.crt"));
    json!({ "name": OUTBOX_VOLUME, "projected": { "sources": sources } })
}
