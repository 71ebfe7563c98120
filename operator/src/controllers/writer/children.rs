//! The children of a Writer, as they are applied: pure functions of the Writer and the settings.
//!
//! | child | name |
//! | --- | --- |
//! | `StatefulSet`, client Service, `ServiceAccount` | `<writer>-writer` |
//! | headless Service | `<writer>-writer-peers` |
//! | Secret with key and certificate | `<writer>-writer-tls` |
//! | Secret with the key-encryption key, without an owner | `<writer>-writer-kek` |
//! | volume claim, made by the `StatefulSet` | `data-<writer>-writer-0` |
//!
//! None has a time or its own history in it, so that applying one again changes nothing.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::apps::v1::{
    StatefulSet, StatefulSetPersistentVolumeClaimRetentionPolicy, StatefulSetSpec,
    StatefulSetUpdateStrategy,
};
use k8s_openapi::api::core::v1::{
    Capabilities, ConfigMapVolumeSource, Container, ContainerPort, EnvVar, HTTPGetAction,
    LocalObjectReference, PersistentVolumeClaim, PersistentVolumeClaimSpec, PodSecurityContext,
    PodSpec, PodTemplateSpec, Probe, ResourceRequirements, SeccompProfile, Secret,
    SecretVolumeSource, SecurityContext, Service, ServiceAccount, ServicePort, ServiceSpec,
    TopologySpreadConstraint, Volume as PodVolume, VolumeMount, VolumeResourceRequirements,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pyramid_crds::writer::{CA_KEY, ObjectStorage};
use pyramid_crds::{Writer, label};

use crate::settings::Settings;

/// Producers, pushers and the command.
pub(crate) const CLIENT_PORT: i32 = 7400;
/// The operator.
pub(crate) const ADMIN_PORT: i32 = 7402;
/// Health and metrics.
pub(crate) const OPS_PORT: i32 = 7403;

/// Bytes of a key-encryption key.
pub(crate) const KEK_BYTES: usize = 32;
/// Name of the first key in its Secret.
pub(crate) const FIRST_KEK: &str = "1";

/// Names of what belongs to one Writer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Names {
    writer: String,
}

impl Names {
    pub(crate) fn of(writer: &str) -> Self {
        Self { writer: writer.to_owned() }
    }

    /// `StatefulSet`, client Service, `ServiceAccount`.
    pub(crate) fn main(&self) -> String {
        format!("{}-writer", self.writer)
    }

    /// The headless Service.
    pub(crate) fn peers(&self) -> String {
        format!("{}-writer-peers", self.writer)
    }

    /// The Secret with key and certificate.
    pub(crate) fn tls(&self) -> String {
        format!("{}-writer-tls", self.writer)
    }

    /// The Secret with the key-encryption key that the operator makes.
    pub(crate) fn kek(&self) -> String {
        format!("{}-writer-kek", self.writer)
    }

    /// The only Pod so far.
    pub(crate) fn pod(&self) -> String {
        format!("{}-writer-0", self.writer)
    }

    /// The volume claim of that Pod.
    pub(crate) fn claim(&self) -> String {
        format!("data-{}-writer-0", self.writer)
    }
}

/// What selects the Pods of a Writer, and nothing else. It can never be changed.
pub(crate) fn selector(writer: &str) -> BTreeMap<String, String> {
    let labels = [(label::NAME, label::WRITER), (label::INSTANCE, writer)];
    labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into()
}

/// The selector as text, for the scale subresource.
pub(crate) fn selector_text(writer: &str) -> String {
    let labels = selector(writer);
    let terms: Vec<_> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    terms.join(",")
}

/// On each child itself; not on Pods.
pub(crate) fn labels(writer: &str) -> BTreeMap<String, String> {
    let more = [
        (label::COMPONENT, "writer"),
        (label::PART_OF, label::PYRAMID),
        (label::MANAGED_BY, label::OPERATOR),
        (label::APP_VERSION, env!("CARGO_PKG_VERSION")),
        (label::WRITER_NAME, writer),
    ];
    let mut labels = selector(writer);
    labels.extend(more.map(|(key, value)| (key.to_owned(), value.to_owned())));
    labels
}

/// Whose children are built.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Parent<'a> {
    pub(crate) writer: &'a Writer,
    pub(crate) name: &'a str,
    pub(crate) namespace: &'a str,
}

impl Parent<'_> {
    pub(crate) fn names(&self) -> Names {
        Names::of(self.name)
    }

    fn metadata(&self, name: String, existing_uid: Option<&str>) -> ObjectMeta {
        ObjectMeta {
            name: Some(name),
            namespace: Some(self.namespace.to_owned()),
            // An apply creates what is absent. With a uid it changes only the object that was seen.
            uid: existing_uid.map(str::to_owned),
            labels: Some(labels(self.name)),
            owner_references: Some(vec![self.owner()]),
            ..ObjectMeta::default()
        }
    }

    /// The Writer, as its children name it.
    pub(crate) fn owner(&self) -> OwnerReference {
        use kube::Resource as _;
        OwnerReference {
            api_version: Writer::api_version(&()).into_owned(),
            kind: Writer::kind(&()).into_owned(),
            name: self.name.to_owned(),
            uid: self.writer.metadata.uid.clone().unwrap_or_default(),
            controller: Some(true),
            block_owner_deletion: Some(true),
        }
    }
}

/// The account under which the Pods run. It has no rights in the cluster; a cloud may give it some
/// at the object store, by annotations that are left alone.
pub(crate) fn service_account(parent: Parent<'_>, existing_uid: Option<&str>) -> ServiceAccount {
    ServiceAccount {
        metadata: parent.metadata(parent.names().main(), existing_uid),
        automount_service_account_token: Some(false),
        ..ServiceAccount::default()
    }
}

/// Where producers come in: replicas that are ready.
pub(crate) fn client_service(parent: Parent<'_>, existing_uid: Option<&str>) -> Service {
    Service {
        metadata: parent.metadata(parent.names().main(), existing_uid),
        spec: Some(ServiceSpec {
            selector: Some(selector(parent.name)),
            ports: Some(vec![port("client", CLIENT_PORT)]),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
}

/// The names of the replicas, also of those that are not ready: the operator must reach them.
pub(crate) fn peers_service(parent: Parent<'_>, existing_uid: Option<&str>) -> Service {
    Service {
        metadata: parent.metadata(parent.names().peers(), existing_uid),
        spec: Some(ServiceSpec {
            cluster_ip: Some("None".to_owned()),
            publish_not_ready_addresses: Some(true),
            selector: Some(selector(parent.name)),
            ports: Some(vec![port("client", CLIENT_PORT), port("admin", ADMIN_PORT)]),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
}

fn port(name: &str, port: i32) -> ServicePort {
    ServicePort {
        name: Some(name.to_owned()),
        port,
        protocol: Some("TCP".to_owned()),
        ..ServicePort::default()
    }
}

/// The Secret with a new key-encryption key. It has no owner: without it all that is in the bucket
/// is lost, so it must outlive the Writer.
pub(crate) fn kek_secret(parent: Parent<'_>, kek: [u8; KEK_BYTES]) -> Secret {
    Secret {
        metadata: ObjectMeta {
            name: Some(parent.names().kek()),
            namespace: Some(parent.namespace.to_owned()),
            labels: Some(labels(parent.name)),
            ..ObjectMeta::default()
        },
        type_: Some("Opaque".to_owned()),
        data: Some([(FIRST_KEK.to_owned(), ByteString(kek.to_vec()))].into()),
        ..Secret::default()
    }
}

/// The Secret of the certificate, which says itself what it holds, with our labels and owner.
pub(crate) fn tls_secret(parent: Parent<'_>, secret: Secret) -> Secret {
    let uid = secret.metadata.uid.clone();
    Secret { metadata: parent.metadata(parent.names().tls(), uid.as_deref()), ..secret }
}

/// Read by the owner and its group, which is the Pod's.
const SECRET_MODE: i32 = 0o440;

const DATA: &str = "/var/lib/pyramid";
const TLS: &str = "/etc/pyramid/tls";
const KEK: &str = "/etc/pyramid/kek";
const S3: &str = "/etc/pyramid/s3";
const S3_CA: &str = "/etc/pyramid/s3-ca";

/// Name of the claim template, and so the beginning of the claim's.
const DATA_CLAIM: &str = "data";

/// A log of this size is replayed in minutes. Unit: bytes.
const WAL_BYTES_MAX: u64 = 32 << 30;
/// The log may fill this many hundredths of its volume.
const WAL_PERCENT: u64 = 60;

/// The volume of each replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Volume<'a> {
    /// Of the claim template. It can never be changed: the one of a `StatefulSet` that exists.
    pub(crate) claim_size: &'a str,
    /// What there is room for now. Unit: bytes.
    pub(crate) bytes: u64,
}

/// The `StatefulSet`. `replicas` is always in it: an apply without it would make it one.
pub(crate) fn stateful_set(
    parent: Parent<'_>,
    settings: &Settings,
    volume: Volume<'_>,
    replicas: i32,
    existing_uid: Option<&str>,
) -> StatefulSet {
    let names = parent.names();
    let retain = || Some("Retain".to_owned());
    StatefulSet {
        metadata: parent.metadata(names.main(), existing_uid),
        spec: Some(StatefulSetSpec {
            replicas: Some(replicas),
            service_name: Some(names.peers()),
            // All at once: a restart of all replicas needs a majority of them.
            pod_management_policy: Some("Parallel".to_owned()),
            // The operator decides when a Pod goes.
            update_strategy: Some(StatefulSetUpdateStrategy {
                type_: Some("OnDelete".to_owned()),
                ..StatefulSetUpdateStrategy::default()
            }),
            // A mistaken `kubectl scale` must not delete volumes.
            persistent_volume_claim_retention_policy: Some(
                StatefulSetPersistentVolumeClaimRetentionPolicy {
                    when_deleted: retain(),
                    when_scaled: retain(),
                },
            ),
            selector: LabelSelector {
                match_labels: Some(selector(parent.name)),
                ..LabelSelector::default()
            },
            template: PodTemplateSpec {
                metadata: Some(ObjectMeta {
                    labels: Some(pod_labels(parent.name)),
                    ..ObjectMeta::default()
                }),
                spec: Some(pod(parent, settings, volume.bytes)),
            },
            volume_claim_templates: Some(vec![claim(parent, volume.claim_size)]),
            ..StatefulSetSpec::default()
        }),
        ..StatefulSet::default()
    }
}

/// Without the version, or every release would restart every Pod.
fn pod_labels(writer: &str) -> BTreeMap<String, String> {
    let more = [(label::PART_OF, label::PYRAMID), (label::WRITER_NAME, writer)];
    let mut labels = selector(writer);
    labels.extend(more.map(|(key, value)| (key.to_owned(), value.to_owned())));
    labels
}

fn claim(parent: Parent<'_>, size: &str) -> PersistentVolumeClaim {
    let requests = [("storage".to_owned(), Quantity(size.to_owned()))].into();
    PersistentVolumeClaim {
        metadata: ObjectMeta { name: Some(DATA_CLAIM.to_owned()), ..ObjectMeta::default() },
        spec: Some(PersistentVolumeClaimSpec {
            access_modes: Some(vec!["ReadWriteOnce".to_owned()]),
            storage_class_name: parent.writer.spec.storage.storage_class_name.clone(),
            resources: Some(VolumeResourceRequirements {
                requests: Some(requests),
                ..VolumeResourceRequirements::default()
            }),
            ..PersistentVolumeClaimSpec::default()
        }),
        ..PersistentVolumeClaim::default()
    }
}

fn pod(parent: Parent<'_>, settings: &Settings, volume_bytes: u64) -> PodSpec {
    let spec = &parent.writer.spec;
    let scheduling = spec.scheduling.clone().unwrap_or_default();
    let pull_secrets: Vec<_> = settings
        .image_pull_secrets
        .iter()
        .map(|name| LocalObjectReference { name: name.clone() })
        .collect();
    PodSpec {
        service_account_name: Some(parent.names().main()),
        automount_service_account_token: Some(false),
        // A Service of an unlucky name would set one of the Writer's variables.
        enable_service_links: Some(false),
        termination_grace_period_seconds: Some(60),
        image_pull_secrets: (!pull_secrets.is_empty()).then_some(pull_secrets),
        security_context: Some(PodSecurityContext {
            run_as_non_root: Some(true),
            seccomp_profile: Some(SeccompProfile {
                type_: "RuntimeDefault".to_owned(),
                ..SeccompProfile::default()
            }),
            ..settings.writer_security_context.clone()
        }),
        node_selector: scheduling.node_selector,
        tolerations: scheduling.tolerations,
        topology_spread_constraints: Some(
            ["topology.kubernetes.io/zone", "kubernetes.io/hostname"]
                .map(|key| with_jitter(parent.name, key))
                .into(),
        ),
        containers: vec![container(parent, settings, volume_bytes)],
        volumes: Some(volumes(parent)),
        ..PodSpec::default()
    }
}

/// Soft: a cluster of one node must do for a start.
fn with_jitter(writer: &str, topology_key: &str) -> TopologySpreadConstraint {
    TopologySpreadConstraint {
        max_skew: 1,
        topology_key: topology_key.to_owned(),
        when_unsatisfiable: "ScheduleAnyway".to_owned(),
        label_selector: Some(LabelSelector {
            match_labels: Some(selector(writer)),
            ..LabelSelector::default()
        }),
        ..TopologySpreadConstraint::default()
    }
}

fn container(parent: Parent<'_>, settings: &Settings, volume_bytes: u64) -> Container {
    let spec = &parent.writer.spec;
    let resources = spec.resources.clone().map_or_else(default_resources, Into::into);
    Container {
        name: "writer".to_owned(),
        image: Some(image(parent, settings).to_owned()),
        image_pull_policy: Some(settings.writer_pull_policy.clone()),
        env: Some(environment(parent, settings, volume_bytes)),
        ports: Some(
            [("client", CLIENT_PORT), ("admin", ADMIN_PORT), ("ops", OPS_PORT)]
                .map(|(name, container_port)| ContainerPort {
                    name: Some(name.to_owned()),
                    container_port,
                    protocol: Some("TCP".to_owned()),
                    ..ContainerPort::default()
                })
                .into(),
        ),
        // An hour: a long log is replayed in it. A Writer that hangs is found later by liveness.
        startup_probe: Some(probe("/startupz", 5, 3, 720)),
        liveness_probe: Some(probe("/healthz", 10, 5, 6)),
        readiness_probe: Some(probe("/readyz", 5, 3, 3)),
        resources: Some(resources),
        security_context: Some(SecurityContext {
            allow_privilege_escalation: Some(false),
            read_only_root_filesystem: Some(true),
            capabilities: Some(Capabilities {
                drop: Some(vec!["ALL".to_owned()]),
                ..Capabilities::default()
            }),
            ..SecurityContext::default()
        }),
        termination_message_policy: Some("FallbackToLogsOnError".to_owned()),
        volume_mounts: Some(mounts(&spec.object_storage)),
        ..Container::default()
    }
}

/// The image of a Writer: its own, or the one that belongs to the operator.
pub(crate) fn image<'a>(parent: Parent<'a>, settings: &'a Settings) -> &'a str {
    parent.writer.spec.image.as_deref().unwrap_or(&settings.writer_image)
}

fn default_resources() -> ResourceRequirements {
    let quantities = |of: &[(&str, &str)]| {
        let of = of.iter().map(|(name, text)| ((*name).to_owned(), Quantity((*text).to_owned())));
        Some(of.collect())
    };
    ResourceRequirements {
        requests: quantities(&[("cpu", "250m"), ("memory", "512Mi")]),
        limits: quantities(&[("memory", "1Gi")]),
        claims: None,
    }
}

fn probe(path: &str, period_seconds: i32, timeout_seconds: i32, failure_threshold: i32) -> Probe {
    Probe {
        http_get: Some(HTTPGetAction {
            path: Some(path.to_owned()),
            port: IntOrString::String("ops".to_owned()),
            scheme: Some("HTTP".to_owned()),
            ..HTTPGetAction::default()
        }),
        period_seconds: Some(period_seconds),
        timeout_seconds: Some(timeout_seconds),
        failure_threshold: Some(failure_threshold),
        ..Probe::default()
    }
}

/// The settings of the Writer. They are variables, because an image of an earlier version ignores
/// those that it does not know. It would refuse such a flag, and so would each Writer with an image of
/// its own after an update of the operator.
fn environment(parent: Parent<'_>, settings: &Settings, volume_bytes: u64) -> Vec<EnvVar> {
    let ObjectStorage {
        bucket,
        prefix,
        region,
        endpoint,
        credentials_secret_ref,
        ca_config_map_ref,
    } = &parent.writer.spec.object_storage;
    let prefix = prefix.clone().unwrap_or_else(|| format!("{}/{}", parent.namespace, parent.name));
    let wal_bytes = (volume_bytes / 100 * WAL_PERCENT).min(WAL_BYTES_MAX);
    let url_life_seconds = settings.waits.chunk_url_seconds;
    let variables = [
        ("DATA_DIR", Some(DATA.to_owned())),
        ("LISTEN", Some(format!("[::]:{CLIENT_PORT}"))),
        ("ADMIN_LISTEN", Some(format!("[::]:{ADMIN_PORT}"))),
        ("OPS_LISTEN", Some(format!("[::]:{OPS_PORT}"))),
        ("TLS", Some(TLS.to_owned())),
        ("KEK_FILE", Some(KEK.to_owned())),
        ("OBJECT_STORE", Some(format!("s3://{bucket}"))),
        ("OBJECT_PREFIX", Some(prefix)),
        ("S3_ENDPOINT", endpoint.clone()),
        ("S3_REGION", region.clone()),
        ("S3_CREDENTIALS", credentials_secret_ref.as_ref().map(|_| S3.to_owned())),
        ("S3_CA", ca_config_map_ref.as_ref().map(|_| format!("{S3_CA}/{CA_KEY}"))),
        ("WAL_BYTES_MAX", Some(wal_bytes.to_string())),
        ("URL_LIFE_SECONDS", Some(url_life_seconds.to_string())),
        ("LOG_FORMAT", Some("json".to_owned())),
    ];
    let variables = variables.into_iter().filter(|(_, value)| value.is_some());
    variables
        .map(|(name, value)| EnvVar { name: format!("PYRAMID_{name}"), value, ..EnvVar::default() })
        .collect()
}

fn mounts(objects: &ObjectStorage) -> Vec<VolumeMount> {
    let mount = |name: &str, path: &str, is_read_only: bool| VolumeMount {
        name: name.to_owned(),
        mount_path: path.to_owned(),
        read_only: is_read_only.then_some(true),
        ..VolumeMount::default()
    };
    // Whole directories: what is mounted with `subPath` is never updated.
    let mut mounts =
        vec![mount(DATA_CLAIM, DATA, false), mount("tls", TLS, true), mount("kek", KEK, true)];
    mounts.extend(objects.credentials_secret_ref.iter().map(|_| mount("s3", S3, true)));
    mounts.extend(objects.ca_config_map_ref.iter().map(|_| mount("s3-ca", S3_CA, true)));
    mounts
}

fn volumes(parent: Parent<'_>) -> Vec<PodVolume> {
    let spec = &parent.writer.spec;
    let secret = |name: &str, secret: &str| PodVolume {
        name: name.to_owned(),
        secret: Some(SecretVolumeSource {
            secret_name: Some(secret.to_owned()),
            default_mode: Some(SECRET_MODE),
            ..SecretVolumeSource::default()
        }),
        ..PodVolume::default()
    };
    let names = parent.names();
    let kek = spec.encryption.as_ref().map(|encryption| encryption.key_secret_ref.name.clone());
    let mut volumes =
        vec![secret("tls", &names.tls()), secret("kek", &kek.unwrap_or_else(|| names.kek()))];
    if let Some(reference) = &spec.object_storage.credentials_secret_ref {
        volumes.push(secret("s3", &reference.name));
    }
    if let Some(reference) = &spec.object_storage.ca_config_map_ref {
        volumes.push(PodVolume {
            name: "s3-ca".to_owned(),
            config_map: Some(ConfigMapVolumeSource {
                name: reference.name.clone(),
                default_mode: Some(SECRET_MODE),
                ..ConfigMapVolumeSource::default()
            }),
            ..PodVolume::default()
        });
    }
    volumes
}

#[cfg(test)]
mod tests {
    use pyramid_crds::writer::{Encryption, LocalRef, Resources, Scheduling};
    use serde_json::{Value, json};

    use super::super::fixture::{from, parent, settings, writer};
    use super::*;

    const GIB: u64 = 1 << 30;

    fn golden(text: &str) -> Value {
        serde_saphyr::from_str(text).unwrap()
    }

    fn value<T: serde::Serialize>(object: &T) -> Value {
        serde_json::to_value(object).unwrap()
    }

    fn build(writer: &Writer, settings: &Settings) -> Value {
        let volume = Volume { claim_size: "10Gi", bytes: 10 * GIB };
        value(&stateful_set(parent(writer), settings, volume, 1, None))
    }

    #[test]
    fn the_stateful_set_of_a_plain_writer() {
        let expected = golden(include_str!("../../../tests/golden/writer_plain.yaml"));
        assert_eq!(build(&writer(), &settings()), expected);
    }

    #[test]
    fn the_stateful_set_of_a_writer_with_everything() {
        let mut writer = writer();
        let reference = |name: &str| LocalRef { name: name.to_owned() };
        let spec = &mut writer.spec;
        spec.image = Some("example.com/writer:2".to_owned());
        spec.storage.storage_class_name = Some("fast".to_owned());
        spec.object_storage.prefix = Some("events".to_owned());
        spec.object_storage.region = Some("eu-north-1".to_owned());
        spec.object_storage.endpoint = Some("https://s3.example.com".to_owned());
        spec.object_storage.credentials_secret_ref = Some(reference("acme-s3"));
        spec.object_storage.ca_config_map_ref = Some(reference("acme-ca"));
        spec.encryption = Some(Encryption { key_secret_ref: reference("acme-key") });
        spec.scheduling = Some(from::<Scheduling>(json!({
            "nodeSelector": {"disk": "fast"},
            "tolerations": [{"key": "only", "operator": "Exists"}],
        })));
        spec.resources = Some(from::<Resources>(json!({"limits": {"memory": "4Gi"}})));
        let settings = Settings {
            writer_pull_policy: "Never".to_owned(),
            image_pull_secrets: vec!["registry".to_owned()],
            ..settings()
        };
        let volume = Volume { claim_size: "5Gi", bytes: 100 * GIB };
        let set = stateful_set(parent(&writer), &settings, volume, 1, Some("s1"));
        let expected = golden(include_str!("../../../tests/golden/writer_full.yaml"));
        assert_eq!(value(&set), expected);
    }

    /// `OpenShift` refuses a Pod that names the group of its volumes.
    #[test]
    fn a_pod_names_no_group_if_the_settings_have_none() {
        let mut settings = settings();
        settings.writer_security_context.fs_group = None;
        settings.writer_security_context.fs_group_change_policy = None;
        let set = build(&writer(), &settings);
        let expected = json!({"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}});
        assert_eq!(set["spec"]["template"]["spec"]["securityContext"], expected);
    }

    #[test]
    fn the_other_children() {
        let writer = writer();
        let parent = parent(&writer);
        let children = json!([
            value(&service_account(parent, None)),
            value(&client_service(parent, Some("u1"))),
            value(&peers_service(parent, None)),
        ]);
        let expected = golden(include_str!("../../../tests/golden/writer_others.yaml"));
        assert_eq!(children, expected);
    }

    /// Of two visits at different times to a Writer with another history, only the spec tells.
    #[test]
    fn what_is_applied_has_no_time_and_no_history_in_it() {
        let young = writer();
        let mut old = writer();
        old.metadata.generation = Some(99);
        old.metadata.resource_version = Some("12345".to_owned());
        old.metadata.creation_timestamp = Some(from(json!("2020-01-01T00:00:00Z")));
        old.metadata.annotations = Some([("pyramid.dev/any".to_owned(), "1".to_owned())].into());
        old.status = None;
        assert_eq!(build(&old, &settings()), build(&young, &settings()));
        let mut other = writer();
        other.spec.image = Some("another".to_owned());
        assert_ne!(build(&other, &settings()), build(&young, &settings()));
    }

    /// A Writer with an image of its own keeps it when the operator is updated.
    #[test]
    fn an_earlier_image_is_given_no_flag_that_it_could_refuse() {
        let set = build(&writer(), &settings());
        assert_eq!(set["spec"]["template"]["spec"]["containers"][0]["args"], Value::Null);
    }

    #[test]
    fn the_log_takes_sixty_hundredths_of_the_volume_and_at_most_32_gib() {
        let wal = |bytes: u64| {
            let writer = writer();
            let volume = Volume { claim_size: "10Gi", bytes };
            let set = value(&stateful_set(parent(&writer), &settings(), volume, 1, None));
            let container = &set["spec"]["template"]["spec"]["containers"][0];
            let mut variables = container["env"].as_array().unwrap().iter();
            let bytes =
                variables.find(|variable| variable["name"] == "PYRAMID_WAL_BYTES_MAX").unwrap();
            bytes["value"].as_str().unwrap().parse::<u64>().unwrap()
        };
        assert_eq!(wal(1000), 600);
        assert_eq!(wal(10 * GIB), 6_442_450_920);
        let most = 32 * GIB;
        assert!(wal(53 * GIB) < most);
        assert_eq!(wal(54 * GIB), most);
    }

    #[test]
    fn the_key_has_no_owner_and_the_certificate_has() {
        let writer = writer();
        let kek = kek_secret(parent(&writer), [7; KEK_BYTES]);
        assert_eq!(kek.metadata.owner_references, None);
        assert_eq!(kek.metadata.name.as_deref(), Some("billing-writer-kek"));
        let data = kek.data.unwrap();
        assert_eq!(
            data.into_iter().collect::<Vec<_>>(),
            [("1".to_owned(), ByteString(vec![7; 32]))]
        );

        let mut issued = Secret::default();
        issued.metadata.name = Some("billing-writer-tls".to_owned());
        issued.metadata.uid = Some("t1".to_owned());
        let tls = tls_secret(parent(&writer), issued);
        assert_eq!(tls.metadata.uid.as_deref(), Some("t1"));
        let owners = tls.metadata.owner_references.unwrap();
        assert_eq!((owners.len(), &*owners[0].uid, owners[0].controller), (1, "w1", Some(true)));
    }

    #[test]
    fn labels_of_the_longest_writer_are_short_enough() {
        let longest = "w".repeat(pyramid_crds::writer::NAME_LEN_MAX);
        let names = Names::of(&longest);
        // Of a Pod: the name of the StatefulSet, and a hash of ten characters.
        let longest_label = [names.peers(), format!("{}-0123456789", names.main()), names.pod()]
            .iter()
            .map(String::len)
            .max();
        assert!(longest_label < Some(64), "{longest_label:?}");
    }
}
