//! Adds `spec.pod` of a Writer to the Pod template that the operator builds.
//! The CRD refuses the values that would be unsafe.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    EnvVar, EnvVarSource, PodSecurityContext, PodSpec, SecretKeySelector,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pyramid_crds::writer::pod::{PodSettings, SecuritySettings, Variable};
use pyramid_crds::writer::{Provider, WriterSpec};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::{ParentWriter, anti_affinity, label_selector};

/// The label that makes the webhook of AKS inject the workload identity.
const AZURE_IDENTITY_LABEL: &str = "azure.workload.identity/use";
/// The Pod annotation with a hash of the service account's annotations. Cloud providers read those
/// only when a Pod is created, so a change has to replace the Pods.
const ACCOUNT_CHECKSUM: &str = "checksum/service-account";

/// The labels that keep service meshes out. Writers have their own mutual TLS, and a strict proxy
/// would refuse the operator and every pusher outside its mesh. The chart's Pods have the same ones.
const NO_MESH_LABELS: &[(&str, &str)] = &[
    ("istio.io/dataplane-mode", "none"),
    ("kuma.io/sidecar-injection", "disabled"),
    ("sidecar.istio.io/inject", "false"),
];
/// The annotations that keep other meshes out.
const NO_MESH_ANNOTATIONS: &[(&str, &str)] = &[
    ("consul.hashicorp.com/connect-inject", "false"),
    ("linkerd.io/inject", "disabled"),
];

/// Returns the metadata of the Pods. The operator's `own_labels` take precedence.
pub(super) fn metadata(spec: &WriterSpec, own_labels: BTreeMap<String, String>) -> ObjectMeta {
    let PodSettings {
        labels,
        annotations,
        service_account_annotations,
        ..
    } = spec.pod.clone().unwrap_or_default();
    let mut annotations = with_defaults(annotations, NO_MESH_ANNOTATIONS);
    let mut labels = with_defaults(labels, NO_MESH_LABELS);
    labels.extend(own_labels);
    let storage = &spec.object_store;
    if storage.provider == Provider::Azure && storage.credentials_secret_ref.is_none() {
        labels.insert(AZURE_IDENTITY_LABEL.to_owned(), "true".to_owned());
    }
    if let Some(of_account) = service_account_annotations {
        let checksum = hex::encode(Sha256::digest(json!(of_account).to_string()));
        annotations.insert(ACCOUNT_CHECKSUM.to_owned(), checksum);
    }
    ObjectMeta {
        labels: Some(labels),
        annotations: Some(annotations),
        ..ObjectMeta::default()
    }
}

fn with_defaults(
    entries: Option<BTreeMap<String, String>>,
    defaults: &[(&str, &str)],
) -> BTreeMap<String, String> {
    let defaults = defaults
        .iter()
        .map(|&(key, value)| (key.to_owned(), value.to_owned()));
    defaults.chain(entries.unwrap_or_default()).collect()
}

/// Adds the Writer's settings to `pod`.
pub(super) fn apply(parent: ParentWriter<'_>, pod: &mut PodSpec) {
    let settings = parent.writer.spec.pod.clone().unwrap_or_default();
    apply_scheduling(parent.name, &settings, pod);
    let PodSettings {
        service_account_name,
        env,
        security_context,
        ..
    } = settings;
    if service_account_name.is_some() {
        pod.service_account_name = service_account_name;
    }
    if let Some(settings) = security_context {
        apply_security(settings, pod.security_context.get_or_insert_default());
    }
    // These come last, so that `$(NAME)` in a value of the operator cannot expand to one of them.
    if let Some(container) = pod.containers.first_mut() {
        container
            .env
            .get_or_insert_default()
            .extend(env.into_iter().map(variable));
    }
}

fn apply_scheduling(writer: &str, settings: &PodSettings, pod: &mut PodSpec) {
    pod.node_selector.clone_from(&settings.node_selector);
    pod.tolerations.clone_from(&settings.tolerations);
    pod.priority_class_name
        .clone_from(&settings.priority_class_name);
    let affinity = pod
        .affinity
        .insert(settings.affinity.clone().unwrap_or_default());
    let terms = affinity.pod_anti_affinity.get_or_insert_default();
    let preferred = &mut terms.preferred_during_scheduling_ignored_during_execution;
    preferred
        .get_or_insert_default()
        .push(anti_affinity(writer));
    if let Some(mut constraints) = settings.topology_spread_constraints.clone() {
        for constraint in &mut constraints {
            if constraint.label_selector.is_none() {
                let selector = label_selector(writer);
                // The API server refuses a Pod that names a label in both places.
                if let (Some(keys), Some(own)) =
                    (&mut constraint.match_label_keys, &selector.match_labels)
                {
                    keys.retain(|key| !own.contains_key(key));
                }
                constraint.label_selector = Some(selector);
            }
        }
        pod.topology_spread_constraints = Some(constraints);
    }
}

fn apply_security(settings: SecuritySettings, context: &mut PodSecurityContext) {
    let SecuritySettings {
        run_as_user,
        run_as_group,
        fs_group,
        supplemental_groups,
    } = settings;
    context.run_as_user = run_as_user.map(i64::from).or(context.run_as_user);
    context.run_as_group = run_as_group.map(i64::from).or(context.run_as_group);
    context.fs_group = fs_group.map(i64::from).or(context.fs_group);
    if let Some(groups) = supplemental_groups {
        context.supplemental_groups = Some(groups.into_iter().map(i64::from).collect());
    }
}

fn variable(
    Variable {
        name,
        value,
        value_from,
    }: Variable,
) -> EnvVar {
    let value_from = value_from.map(|source| {
        let name = source.secret_key_ref.name;
        let key = source.secret_key_ref.key;
        let secret_key_ref = Some(SecretKeySelector {
            name,
            key,
            optional: None,
        });
        EnvVarSource {
            secret_key_ref,
            ..EnvVarSource::default()
        }
    });
    EnvVar {
        name,
        value,
        value_from,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::super::{VolumeSize, stateful_set};
    use super::*;
    use crate::controllers::writer::fixture::{from, parent, settings, writer};

    /// Returns the Pod template of a Writer with these changes to its spec.
    fn template(changes: &Value) -> Value {
        let mut writer = json!(writer());
        json_patch::merge(&mut writer["spec"], changes);
        let volume = VolumeSize {
            claim_size: "10Gi",
            claim_class: None,
            bytes: 10 << 30,
        };
        let set = stateful_set(parent(&from(writer)), &settings(), volume, 1, None);
        json!(set.spec.unwrap().template)
    }

    #[test]
    fn empty_settings_do_not_change_the_pod() {
        let empty = json!({"pod": {"securityContext": {}, "affinity": {}}});
        assert_eq!(template(&empty), template(&json!({})));
    }

    #[test]
    fn own_labels_take_precedence() {
        let labels = json!({"pod": {"labels": {"app.kubernetes.io/name": "pyramid-operator"}}});
        assert_eq!(template(&labels), template(&json!({})));
    }

    #[test]
    fn writer_can_opt_into_a_mesh() {
        let template = template(&json!({"pod": {"annotations": {"linkerd.io/inject": "enabled"}}}));
        assert_eq!(
            template["metadata"]["annotations"]["linkerd.io/inject"],
            "enabled"
        );
    }

    #[test]
    fn provider_selects_the_url_and_the_azure_label() {
        let secret = json!({"name": "keys"});
        for (storage, url, label) in [
            (json!({}), "s3://acme-events", None),
            (json!({"provider": "GCS"}), "gs://acme-events", None),
            (
                json!({"provider": "Azure", "account": "acme"}),
                "az://acme/acme-events",
                Some("true"),
            ),
            (
                json!({"provider": "Azure", "account": "acme", "credentialsSecretRef": secret}),
                "az://acme/acme-events",
                None,
            ),
        ] {
            let template = template(&json!({"objectStore": storage}));
            let env = template["spec"]["containers"][0]["env"].as_array().unwrap();
            assert!(
                env.contains(&json!({"name": "PYRAMID_OBJECT_STORE", "value": url})),
                "{url}"
            );
            assert_eq!(
                template["metadata"]["labels"][AZURE_IDENTITY_LABEL].as_str(),
                label
            );
        }
    }

    #[test]
    fn changed_account_annotation_replaces_the_pods() {
        let with = |role| template(&json!({"pod": {"serviceAccountAnnotations": {"role": role}}}));
        assert_eq!(with("a"), with("a"));
        assert_ne!(with("a"), with("b"));
    }

    #[test]
    fn settings_are_merged_with_the_defaults() {
        let term = json!({"weight": 1, "podAffinityTerm": {"topologyKey": "rack"}});
        let preferred = "preferredDuringSchedulingIgnoredDuringExecution";
        let mut spread =
            json!({"maxSkew": 1, "topologyKey": "rack", "whenUnsatisfiable": "DoNotSchedule"});
        let env = json!([
            {"name": "NO_PROXY", "value": ".svc"},
            {"name": "HTTPS_PROXY", "valueFrom": {"secretKeyRef": {"name": "proxy", "key": "url"}}},
        ]);
        let actual = template(&json!({
            "pod": {
                "labels": {"team": "a"},
                "annotations": {"restartedAt": "now"},
                "serviceAccountName": "events",
                "env": env,
                "securityContext": {"runAsUser": 1, "runAsGroup": 2, "supplementalGroups": [3]},
                "priorityClassName": "high",
                "affinity": {"podAntiAffinity": {preferred: [term]}},
                "topologySpreadConstraints": [spread],
            },
        }));
        let mut expected = template(&json!({}));
        spread["labelSelector"] = json!(label_selector("billing"));
        let additions = json!({
            "metadata": {"labels": {"team": "a"}, "annotations": {"restartedAt": "now"}},
            "spec": {
                "serviceAccountName": "events",
                "securityContext": {"runAsUser": 1, "runAsGroup": 2, "supplementalGroups": [3]},
                "priorityClassName": "high",
                "affinity": {"podAntiAffinity": {preferred: [term, anti_affinity("billing")]}},
                "topologySpreadConstraints": [spread],
            },
        });
        json_patch::merge(&mut expected, &additions);
        let variables = expected["spec"]["containers"][0]["env"]
            .as_array_mut()
            .unwrap();
        variables.extend(from::<Vec<Value>>(env));
        assert_eq!(actual, expected);
    }
}
