//! Finds Pods with a pusher that were evicted or are restarting.
//!
//! Their replacements deliver for a while, so the Streams and Subscriptions look healthy.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};
use pyramid_crds::label::INJECTED;
use pyramid_runtime::{Clock as _, SystemClock};

use super::{CheckFinding, CheckStatus, PUSHER_CONTAINER};
use crate::cluster::Cluster;

pub(super) const CHECK_NAME: &str = "disruptions";

/// How long a disruption fails the check: three times the longest backoff of a crash loop.
const RECENT_MS: i64 = 15 * 60 * 1000;
/// The number of Pods per request.
const PAGE_LEN: u32 = 250;

/// Checks the Pods of this namespace, or else those of all namespaces. In the second case, restarts
/// of the applications themselves do not count, because they say nothing about the installation.
pub(super) async fn check(
    cluster: &Cluster,
    namespace: Option<&str>,
) -> kube::Result<Vec<CheckFinding>> {
    let api: Api<Pod> = match namespace {
        Some(namespace) => Api::namespaced(cluster.client.clone(), namespace),
        None => Api::all(cluster.client.clone()),
    };
    let now_ms = i64::try_from(SystemClock.wall_ms()).unwrap_or(i64::MAX);
    let mut params = ListParams::default().labels(INJECTED).limit(PAGE_LEN);
    let mut found = Vec::new();
    loop {
        let page = api.list(&params).await?;
        found.extend(page.iter().filter_map(|pod| disruption(pod, now_ms)));
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            break;
        }
    }
    found.retain(|it| namespace.is_some() || it.kind != DisruptionKind::ApplicationRestart);
    Ok(findings(found))
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DisruptionKind {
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

fn disruption(pod: &Pod, now_ms: i64) -> Option<Disruption> {
    let status = pod.status.as_ref()?;
    let (kind, cause) = eviction(status, now_ms).or_else(|| {
        let containers = status.init_container_statuses.iter().chain(&status.container_statuses);
        let is_active = pod.metadata.deletion_timestamp.is_none()
            && status.phase.as_deref() != Some("Succeeded");
        containers.flatten().filter_map(|it| restart(it, now_ms)).min().filter(|_| is_active)
    })?;
    Some(Disruption { kind, namespace: pod.namespace()?, pod: pod.name_any(), cause })
}

fn eviction(status: &PodStatus, now_ms: i64) -> Option<(DisruptionKind, String)> {
    if status.reason.as_deref() != Some("Evicted") {
        return None;
    }
    let conditions = status.conditions.iter().flatten();
    let time = conditions.filter_map(|it| it.last_transition_time.as_ref()).max();
    let kind = if is_recent(time.or(status.start_time.as_ref()), now_ms) {
        DisruptionKind::Eviction
    } else {
        DisruptionKind::OldEviction
    };
    Some((kind, status.message.as_deref().unwrap_or("cause unknown").trim().to_owned()))
}

fn restart(container: &ContainerStatus, now_ms: i64) -> Option<(DisruptionKind, String)> {
    let exit = container.last_state.as_ref()?.terminated.as_ref()?;
    let kind = match container.name.as_str() {
        PUSHER_CONTAINER => DisruptionKind::PusherRestart,
        _ => DisruptionKind::ApplicationRestart,
    };
    let reason = exit.reason.as_deref().unwrap_or("Unknown");
    let cause = format!("{} exited with {}, {reason}", container.name, exit.exit_code);
    is_recent(exit.finished_at.as_ref(), now_ms).then_some((kind, cause))
}

/// An unknown time counts as recent.
fn is_recent(time: Option<&Time>, now_ms: i64) -> bool {
    time.is_none_or(|time| time.0.as_millisecond() >= now_ms - RECENT_MS)
}

/// Returns one finding for each kind, however many Pods have it.
fn findings(disruptions: Vec<Disruption>) -> Vec<CheckFinding> {
    let mut by_kind = BTreeMap::new();
    for disruption in disruptions {
        by_kind.entry(disruption.kind).or_insert((disruption, 0_usize)).1 += 1;
    }
    let findings = by_kind.into_values().map(|(first, count)| {
        let Disruption { kind, namespace, pod, cause } = first;
        let (state, text) = match kind {
            DisruptionKind::Eviction => (CheckStatus::Failed, "Pods with a pusher were evicted"),
            DisruptionKind::PusherRestart => (CheckStatus::Failed, "pushers have restarted"),
            DisruptionKind::ApplicationRestart => {
                (CheckStatus::Failed, "applications with a pusher have restarted")
            }
            DisruptionKind::OldEviction => {
                (CheckStatus::Info, "Pods with a pusher were evicted some time ago")
            }
        };
        let more = if count > 1 { format!(" and {} more", count - 1) } else { String::new() };
        let message = format!("{text}: {namespace}/{pod} ({cause}){more}");
        let fix = Some(format!("kubectl describe pod {pod} --namespace {namespace}"));
        CheckFinding { check: CHECK_NAME, state, message, fix }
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
            disruption(&serde_json::from_value(pod).unwrap(), now_ms)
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
