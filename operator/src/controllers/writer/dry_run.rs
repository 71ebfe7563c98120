//! Asks the API server whether it would admit a Pod of a template.
//!
//! It accepts a `StatefulSet` whose Pods it refuses, for example because of a missing priority class,
//! a quota or a policy. Every replica that stops would then stay away.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Container, PersistentVolumeClaimVolumeSource, Pod, Volume};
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
    let claim = PersistentVolumeClaimVolumeSource {
        claim_name: names.claim(ordinal),
        read_only: None,
    };
    spec.volumes.get_or_insert_default().push(Volume {
        name: DATA_CLAIM.to_owned(),
        persistent_volume_claim: Some(claim),
        ..Volume::default()
    });
    // A policy may refuse Pods without a controller.
    let owner = set.owner_ref(&()).map(|owner| OwnerReference {
        controller: Some(true),
        ..owner
    });
    let metadata = ObjectMeta {
        name: Some(names.pod(ordinal)),
        owner_references: owner.map(|owner| vec![owner]),
        ..template.metadata.unwrap_or_default()
    };
    Pod {
        metadata,
        spec: Some(spec),
        status: None,
    }
}

/// Returns the API server's message if it might refuse `pod` once the `current` one is gone.
pub(super) async fn refusal(
    api: &Api<Pod>,
    pod: &Pod,
    current: Option<&Pod>,
) -> Result<Option<String>, Error> {
    let params = PostParams {
        dry_run: true,
        field_manager: None,
    };
    match api.create(&params, pod).await {
        Ok(_) => Ok(None),
        // The name is checked after admission.
        Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(None),
        // A webhook that is down yields 500, and blocks the `StatefulSet` controller too.
        Err(kube::Error::Api(status)) if !matches!(status.code, 409 | 429 | 501..) => {
            Ok(remaining_refusal(&status.message, pod, current))
        }
        Err(error) => Err(Error::kube("create a Pod as a dry run")(error)),
    }
}

/// Returns the refusal of `new`, unless it only lacks the share of a quota that `old` will free.
/// Quotas are checked last, so nothing else has refused such a Pod.
fn remaining_refusal(message: &str, new: &Pod, old: Option<&Pod>) -> Option<String> {
    let Some(old) = old.filter(|_| message.contains("exceeded quota: ")) else {
        return Some(message.to_owned());
    };
    let fits = is_quota_kept(message) == Some(true) && fits_in_place_of(new, old);
    (!fits).then(|| format!("{message}; make room for one more Pod until the update is done"))
}

/// Returns whether the quota in `message` allows what is already in use. It may have been lowered.
fn is_quota_kept(message: &str) -> Option<bool> {
    let (used, limited) = message
        .split_once(", used: ")?
        .1
        .split_once(", limited: ")?;
    // Both lists have the same resources in the same order.
    let amount = |entry: &str| Quantity::parse(entry.split_once('=')?.1);
    let mut pairs = used.split(',').zip(limited.split(','));
    Some(pairs.all(|(used, limit)| at_most(amount(used), amount(limit))))
}

/// Returns whether `new` counts against the same quotas as `old`, and uses no more of any. The API
/// server names only the first exceeded quota, so the room in the others is unknown.
fn fits_in_place_of(new: &Pod, old: &Pod) -> bool {
    let phase = old
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    let has_share = !matches!(phase, Some("Failed" | "Succeeded"));
    let (Some(new), Some(old)) = (&new.spec, &old.spec) else {
        return false;
    };
    let fits = |container: &Container| {
        let Some(before) = old.containers.iter().find(|it| it.name == container.name) else {
            return false;
        };
        let wanted = amounts(container);
        let held = amounts(before);
        // An omitted amount may get any default from a `LimitRange`.
        wanted.keys().eq(held.keys())
            && wanted
                .values()
                .zip(held.values())
                .all(|(wanted, held)| at_most(*wanted, *held))
    };
    // The scope of a quota may depend on the priority class and the affinity.
    has_share
        && new.priority_class_name == old.priority_class_name
        && new.affinity == old.affinity
        && new.containers.iter().all(fits)
}

/// Returns the requests and limits of a container. A request defaults to the limit.
fn amounts(container: &Container) -> BTreeMap<String, Option<Quantity>> {
    let resources = container.resources.clone().unwrap_or_default();
    let limits = resources.limits.unwrap_or_default();
    let requests = resources.requests.unwrap_or_default();
    let mut amounts = BTreeMap::new();
    for (kind, list) in [
        ("limits", &limits),
        ("requests", &limits),
        ("requests", &requests),
    ] {
        for (name, amount) in list {
            amounts.insert(format!("{kind}.{name}"), Quantity::parse(&amount.0));
        }
    }
    amounts
}

/// Returns `false` if either amount is unreadable.
fn at_most(amount: Option<Quantity>, limit: Option<Quantity>) -> bool {
    amount
        .zip(limit)
        .is_some_and(|(amount, limit)| amount <= limit)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::fixture::from;
    use super::*;

    const FULL: &str = "exceeded quota: q, requested: pods=1, used: pods=3, limited: pods=3";

    fn with_memory(request: Option<&str>, limit: &str) -> Value {
        let requests = request.map(|memory| json!({"memory": memory}));
        let resources = json!({"requests": requests, "limits": {"memory": limit}});
        json!({"spec": {"containers": [{"name": "a", "resources": resources}]}})
    }

    #[test]
    fn full_quota_admits_only_a_pod_that_uses_no_more() {
        let same = with_memory(Some("64Mi"), "1Gi");
        let old: Pod = from(same.clone());
        let mut other_class = same.clone();
        other_class["spec"]["priorityClassName"] = json!("high");
        for (new, fits) in [
            (same, true),
            (with_memory(Some("63Mi"), "1024Mi"), true),
            (with_memory(Some("65Mi"), "1Gi"), false),
            (with_memory(Some("64Mi"), "1025Mi"), false),
            (with_memory(None, "1Gi"), false),
            (json!({"spec": {"containers": [{"name": "a"}]}}), false),
            (other_class, false),
        ] {
            let refusal = remaining_refusal(FULL, &from(new.clone()), Some(&old));
            assert_eq!(refusal.is_none(), fits, "{new}");
        }
    }

    #[test]
    fn refusal_remains_if_the_old_pod_frees_too_little() {
        let pod: Pod = from(with_memory(None, "1Gi"));
        let failed = Pod {
            status: Some(from(json!({"phase": "Failed"}))),
            ..pod.clone()
        };
        for (message, old) in [
            (FULL, None),
            (FULL, Some(&failed)),
            (
                "exceeded quota: q, requested: pods=1, used: pods=3, limited: pods=2",
                Some(&pod),
            ),
            ("failed quota: q: must specify limits.cpu", Some(&pod)),
        ] {
            assert!(
                remaining_refusal(message, &pod, old)
                    .unwrap()
                    .starts_with(message)
            );
        }
    }
}
