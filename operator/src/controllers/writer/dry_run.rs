//! Asks the API server whether it would admit a Pod of a template.
//!
//! It accepts a `StatefulSet` whose Pods it refuses, for example because of a missing priority class,
//! a quota or a policy. Every replica that stops would then stay away.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaimVolumeSource, Pod, PodSpec, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::PostParams;
use kube::{Api, Resource as _};
use pyramid_crds::quantity::Quantity;

use super::children::{ChildNames, DATA_CLAIM};
use super::error::Error;

/// Returns the Pod that the `StatefulSet` controller would create for `ordinal`.
pub(super) fn pod(set: &StatefulSet, names: &ChildNames, ordinal: usize) -> Pod {
    let template = set.spec.clone().unwrap_or_default().template;
    let mut spec = template.spec.unwrap_or_default();
    let claim =
        PersistentVolumeClaimVolumeSource { claim_name: names.claim(ordinal), read_only: None };
    spec.volumes.get_or_insert_default().push(Volume {
        name: DATA_CLAIM.to_owned(),
        persistent_volume_claim: Some(claim),
        ..Volume::default()
    });
    // A policy may refuse Pods without a controller.
    let owner = set.owner_ref(&()).map(|owner| OwnerReference { controller: Some(true), ..owner });
    let metadata = ObjectMeta {
        name: Some(names.pod(ordinal)),
        owner_references: owner.map(|owner| vec![owner]),
        ..template.metadata.unwrap_or_default()
    };
    Pod { metadata, spec: Some(spec), status: None }
}

/// Returns the API server's message if it would refuse `pod` once the `current` one is gone.
pub(super) async fn refusal(
    api: &Api<Pod>,
    pod: &Pod,
    current: Option<&Pod>,
) -> Result<Option<String>, Error> {
    let params = PostParams { dry_run: true, field_manager: None };
    match api.create(&params, pod).await {
        Ok(_) => Ok(None),
        // The name is checked after admission.
        Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(None),
        // A webhook that is down yields 500, and blocks the `StatefulSet` controller too.
        Err(kube::Error::Api(status)) if !matches!(status.code, 409 | 429 | 501..) => {
            let specs = pod.spec.as_ref().zip(current.and_then(|pod| pod.spec.as_ref()));
            // A quota may cover only one priority class.
            let fits = specs
                .filter(|(new, old)| new.priority_class_name == old.priority_class_name)
                .and_then(|(_, old)| fits_in_place_of(old, &status.message));
            Ok((fits != Some(true)).then(|| status.message.clone()))
        }
        Err(error) => Err(Error::kube("create a Pod as a dry run")(error)),
    }
}

/// Returns whether a Pod that a quota has refused with `message` fits once `old` is gone, or `None`
/// for another refusal. Quotas are checked last, so nothing else has refused the Pod.
fn fits_in_place_of(old: &PodSpec, message: &str) -> Option<bool> {
    let (_, rest) = message.split_once("exceeded quota: ")?.1.split_once(", requested: ")?;
    let (requested, rest) = rest.split_once(", used: ")?;
    let (used, limited) = rest.split_once(", limited: ")?;
    for entry in requested.split(',') {
        let (resource, _) = entry.split_once('=')?;
        let amount = |list: &str| {
            list.split(',').find_map(|it| nanos(it.strip_prefix(resource)?.strip_prefix('=')?))
        };
        let needed = amount(used)?.saturating_add(amount(requested)?);
        if needed.saturating_sub(usage(old, resource)?) > amount(limited)? {
            return Some(false);
        }
    }
    Some(true)
}

/// Returns how much of a quota's resource a running Pod uses, in billionths.
fn usage(pod: &PodSpec, resource: &str) -> Option<u128> {
    if matches!(resource, "pods" | "count/pods") {
        return nanos("1");
    }
    let sidecars = pod.init_containers.iter().flatten().filter(|it| it.restart_policy.is_some());
    let amounts = pod.containers.iter().chain(sidecars).filter_map(|container| {
        let resources = container.resources.as_ref()?;
        let (amounts, name) = match resource.strip_prefix("limits.") {
            Some(name) => (&resources.limits, name),
            None => (&resources.requests, resource.trim_start_matches("requests.")),
        };
        nanos(&amounts.as_ref()?.get(name)?.0)
    });
    Some(amounts.fold(0, u128::saturating_add))
}

fn nanos(quantity: &str) -> Option<u128> {
    Quantity::parse(quantity).map(Quantity::nanos)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::fixture::from;
    use super::*;

    #[test]
    fn replaced_pod_frees_its_share_of_a_quota() {
        let resources = json!({"requests": {"cpu": "250m"}, "limits": {"memory": "1Gi"}});
        let old: PodSpec = from(json!({"containers": [{"name": "a", "resources": resources}]}));
        let fits = |cpu: &str, memory: &str| {
            let full = "limits.memory=3Gi,pods=3,requests.cpu=750m";
            let message = format!(
                "pods \"a\" is forbidden: exceeded quota: q, requested: \
                 limits.memory={memory},pods=1,requests.cpu={cpu}, used: {full}, limited: {full}"
            );
            fits_in_place_of(&old, &message)
        };
        assert_eq!(
            [fits("250m", "1Gi"), fits("251m", "1Gi"), fits("250m", "1025Mi")],
            [Some(true), Some(false), Some(false)]
        );
        assert_eq!(fits_in_place_of(&old, "failed quota: q: must specify limits.cpu"), None);
    }
}
