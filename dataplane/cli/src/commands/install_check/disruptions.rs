//! Finds Pods with a pusher that were evicted or are restarting, or whose pusher does not start.
//!
//! Other Pods deliver for a while, so the Streams and Subscriptions look healthy.

use std::collections::BTreeMap;
use std::fmt::Debug;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{ContainerStatus, Event, Pod, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::ListParams;
use kube::{Api, Resource, ResourceExt as _};
use pyramid_crds::label::INJECTED;
use pyramid_runtime::{Clock as _, SystemClock};
use serde::de::DeserializeOwned;

use super::{CheckFinding, CheckStatus, PUSHER_CONTAINER};
use crate::cluster::Cluster;

pub(super) const CHECK_NAME: &str = "disruptions";

/// How long a disruption fails the check: three times the longest backoff of a crash loop.
const RECENT_MS: i64 = 15 * 60 * 1000;
/// How long a Pod may take to be scheduled, and to start its pusher.
const START_MS_MAX: i64 = 2 * 60 * 1000;
/// The number of Pods without a running pusher that get a finding each.
const NAMED_PODS_MAX: usize = 50;
/// The number of objects per request.
const PAGE_LEN: u32 = 250;

/// Checks the Pods of this namespace, or else those of all namespaces. In the second case, restarts
/// of the applications themselves do not count, because they say nothing about the installation.
pub(super) async fn check(
    cluster: &Cluster,
    namespace: Option<&str>,
) -> kube::Result<Vec<CheckFinding>> {
    // An evicted Pod that exits with 0 can end as `Succeeded`, and a StatefulSet replaces its Pod
    // under the same name. Only an event shows the eviction then.
    let mut evictions = BTreeMap::new();
    let evicted = ListParams::default().fields("involvedObject.kind=Pod,reason=Evicted");
    for_each(cluster, namespace, evicted, |event: Event| {
        let pod = (event.namespace(), event.involved_object.name.clone());
        let latest: &mut Event = evictions.entry(pod).or_default();
        if event.last_timestamp >= latest.last_timestamp {
            *latest = event;
        }
    })
    .await?;

    let now_ms = i64::try_from(SystemClock.wall_ms()).unwrap_or(i64::MAX);
    let mut found = Vec::new();
    let injected = ListParams::default().labels(INJECTED);
    for_each(cluster, namespace, injected, |pod: Pod| {
        let event = evictions.get(&(pod.namespace(), pod.metadata.name.clone()));
        found.extend(disruption(&pod, event, now_ms));
    })
    .await?;
    found.retain(|it| namespace.is_some() || it.kind != DisruptionKind::ApplicationRestart);
    Ok(findings(found))
}

/// Visits the objects of this namespace, or else those of all namespaces.
pub(super) async fn for_each<K>(
    cluster: &Cluster,
    namespace: Option<&str>,
    params: ListParams,
    visit: impl FnMut(K),
) -> kube::Result<()>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
        + Clone
        + Debug
        + DeserializeOwned,
{
    let api: Api<K> = match namespace {
        Some(namespace) => Api::namespaced(cluster.client.clone(), namespace),
        None => Api::all(cluster.client.clone()),
    };
    for_each_in(&api, params, visit).await
}

/// Lists objects page by page, so that a large cluster needs little memory.
pub(super) async fn for_each_in<K: Clone + Debug + DeserializeOwned>(
    api: &Api<K>,
    params: ListParams,
    mut visit: impl FnMut(K),
) -> kube::Result<()> {
    let mut params = params.limit(PAGE_LEN);
    loop {
        let page = api.list(&params).await?;
        page.items.into_iter().for_each(&mut visit);
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(());
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DisruptionKind {
    PusherNotRunning,
    Eviction,
    PusherRestart,
    ApplicationRestart,
    /// Kubernetes keeps an evicted Pod until it is deleted.
    OldEviction,
}

struct Disruption {
    kind: DisruptionKind,
    namespace: String,
    pod: String,
    cause: String,
}

/// Returns the most severe disruption of a Pod. `event` is the latest eviction under its name.
fn disruption(pod: &Pod, event: Option<&Event>, now_ms: i64) -> Option<Disruption> {
    let status = pod.status.as_ref()?;
    let has_ended = pod.metadata.deletion_timestamp.is_some()
        || status.phase.as_deref() == Some("Succeeded")
        || status.reason.as_deref() == Some("Evicted");
    let containers = status
        .init_container_statuses
        .iter()
        .chain(&status.container_statuses);
    let restarts = containers
        .flatten()
        .filter(|_| !has_ended)
        .filter_map(|it| restart(it, now_ms));
    let is_failed = status.phase.as_deref() == Some("Failed");
    let blocked = blocked_start(pod, status, now_ms).filter(|_| !has_ended && !is_failed);
    let blocked = blocked.map(|cause| (DisruptionKind::PusherNotRunning, cause));
    let found = restarts.chain(eviction(status, event, now_ms));
    let (kind, cause) = found.chain(blocked).min()?;
    Some(Disruption {
        kind,
        namespace: pod.namespace()?,
        pod: pod.name_any(),
        cause,
    })
}

/// Returns why the pusher, and so the application, does not start.
fn blocked_start(pod: &Pod, status: &PodStatus, now_ms: i64) -> Option<String> {
    let mut containers = status.init_container_statuses.iter().flatten();
    let pusher = containers.find(|it| it.name == PUSHER_CONTAINER);
    let waiting = match pusher {
        // A pusher that has run before counts as restarting.
        Some(it) if it.restart_count > 0 => return None,
        Some(it) => Some(it.state.as_ref()?.waiting.as_ref()?),
        None => None,
    };
    let reason = waiting.and_then(|it| it.reason.as_deref());
    if let Some(reason) = reason.filter(|it| !["PodInitializing", "ContainerCreating"].contains(it))
    {
        let image = pusher.map_or("", |it| &it.image);
        return Some(format!("{reason}, image {image}"));
    }
    let created_ms = pod.metadata.creation_timestamp.as_ref()?.0.as_millisecond();
    let is_pending = status.phase.as_deref() == Some("Pending");
    let cause = reason.unwrap_or("not scheduled").to_owned();
    (is_pending && now_ms - created_ms >= START_MS_MAX).then_some(cause)
}

fn eviction(
    status: &PodStatus,
    event: Option<&Event>,
    now_ms: i64,
) -> Option<(DisruptionKind, String)> {
    let (time, message) = if status.reason.as_deref() == Some("Evicted") {
        let conditions = status.conditions.iter().flatten();
        let time = conditions
            .filter_map(|it| it.last_transition_time.as_ref())
            .max();
        (time.or(status.start_time.as_ref()), &status.message)
    } else {
        event.map(|event| (event.last_timestamp.as_ref(), &event.message))?
    };
    let kind = if is_recent(time, now_ms) {
        DisruptionKind::Eviction
    } else {
        DisruptionKind::OldEviction
    };
    Some((
        kind,
        message
            .as_deref()
            .unwrap_or("cause unknown")
            .trim()
            .to_owned(),
    ))
}

fn restart(container: &ContainerStatus, now_ms: i64) -> Option<(DisruptionKind, String)> {
    let exit = container.last_state.as_ref()?.terminated.as_ref()?;
    let kind = match container.name.as_str() {
        PUSHER_CONTAINER => DisruptionKind::PusherRestart,
        _ => DisruptionKind::ApplicationRestart,
    };
    let reason = exit.reason.as_deref().unwrap_or("Unknown");
    let cause = format!(
        "{} exited with {}, {reason}",
        container.name, exit.exit_code
    );
    is_recent(exit.finished_at.as_ref(), now_ms).then_some((kind, cause))
}

/// An unknown time counts as recent.
fn is_recent(time: Option<&Time>, now_ms: i64) -> bool {
    time.is_none_or(|time| time.0.as_millisecond() >= now_ms - RECENT_MS)
}

/// Returns a finding for each Pod whose pusher is not running, because a Pod with a wrong image must be
/// deleted. Each other kind gets one finding, however many Pods have it.
fn findings(disruptions: Vec<Disruption>) -> Vec<CheckFinding> {
    let mut by_kind = BTreeMap::new();
    let mut blocked_count = 0;
    for disruption in disruptions {
        let is_blocked = disruption.kind == DisruptionKind::PusherNotRunning;
        blocked_count += usize::from(is_blocked && blocked_count < NAMED_PODS_MAX);
        by_kind
            .entry((disruption.kind, if is_blocked { blocked_count } else { 0 }))
            .or_insert((disruption, 0_usize))
            .1 += 1;
    }
    let findings = by_kind.into_values().map(|(first, count)| {
        let Disruption {
            kind,
            namespace,
            pod,
            cause,
        } = first;
        let (state, text) = match kind {
            DisruptionKind::PusherNotRunning => (CheckStatus::Failed, "the pusher is not running"),
            DisruptionKind::Eviction => (CheckStatus::Failed, "Pods with a pusher were evicted"),
            DisruptionKind::PusherRestart => (CheckStatus::Failed, "pushers have restarted"),
            DisruptionKind::ApplicationRestart => (
                CheckStatus::Failed,
                "applications with a pusher have restarted",
            ),
            DisruptionKind::OldEviction => (
                CheckStatus::Info,
                "Pods with a pusher were evicted some time ago",
            ),
        };
        let more = if count > 1 {
            format!(" and {} more", count - 1)
        } else {
            String::new()
        };
        let message = format!("{text}: {namespace}/{pod} ({cause}){more}");
        let fix = Some(format!(
            "kubectl describe pod {pod} --namespace {namespace}"
        ));
        CheckFinding {
            check: CHECK_NAME,
            state,
            message,
            fix,
        }
    });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const TIME: &str = "1970-01-01T00:00:00Z";

    fn report(statuses: &[&Value], now_ms: i64) -> Vec<String> {
        let found = statuses.iter().filter_map(|status| {
            let pod = json!({"metadata": {"namespace": "shop", "name": "app"}, "status": status});
            disruption(&serde_json::from_value(pod).unwrap(), None, now_ms)
        });
        findings(found.collect())
            .iter()
            .map(|it| format!("{:?} {}", it.state, it.message))
            .collect()
    }

    #[test]
    fn evictions_and_restarts_fail_while_they_are_recent() {
        let ready = json!({"type": "Ready", "status": "False", "lastTransitionTime": TIME});
        let evicted = json!({"reason": "Evicted", "message": "No disk. ", "conditions": [ready]});
        let exit =
            json!({"terminated": {"exitCode": 137, "reason": "OOMKilled", "finishedAt": TIME}});
        let pusher =
            json!({"initContainerStatuses": [{"name": PUSHER_CONTAINER, "lastState": exit}]});
        let application = json!({"containerStatuses": [{"name": "main", "lastState": exit}]});
        let healthy = json!({"containerStatuses": [{"name": "main", "lastState": {}}]});
        let all = [&healthy, &evicted, &pusher, &application, &evicted];
        let recent = [
            "Failed Pods with a pusher were evicted: shop/app (No disk.) and 1 more",
            "Failed pushers have restarted: shop/app (pyramid-pusher exited with 137, OOMKilled)",
            "Failed applications with a pusher have restarted: shop/app (main exited with 137, OOMKilled)",
        ];
        assert_eq!(report(&all, RECENT_MS), recent);
        let old =
            "Info Pods with a pusher were evicted some time ago: shop/app (No disk.) and 1 more";
        assert_eq!(report(&all, RECENT_MS + 1), [old]);
    }
}
