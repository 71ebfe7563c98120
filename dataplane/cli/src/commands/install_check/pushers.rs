//! Lists the running pushers of the namespace, so that other checks can compare them with the status
//! of Streams and Subscriptions.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt as _;
use kube::api::ListParams;
use pyramid_crds::annotation::OUTBOX;
use pyramid_crds::label::INJECTED;
use pyramid_runtime::{Clock as _, SystemClock};

use super::PUSHER_CONTAINER;
use super::disruptions::for_each;
use crate::cluster::Cluster;

/// How long an application may take to start, and a pusher to get the route of a new Stream.
const SETTLING_MS: u64 = 2 * 60 * 1000;

/// A pusher that is running, in a Pod that is not being deleted.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RunningPusher {
    pub(super) pod: String,
    /// Whether the pusher has had enough time to start.
    pub(super) is_settled: bool,
    /// The streams of its outbox, as `NAMESPACE/NAME`.
    pub(super) outbox_streams: Vec<String>,
}

pub(super) async fn list(cluster: &Cluster) -> kube::Result<Vec<RunningPusher>> {
    let now_ms = SystemClock.wall_ms();
    let mut pushers = Vec::new();
    let injected = ListParams::default().labels(INJECTED);
    for_each(cluster, Some(&cluster.namespace), injected, |pod: Pod| {
        pushers.extend(running_pusher(&pod, now_ms));
    })
    .await?;
    Ok(pushers)
}

/// Returns whether a start at `since` should be complete by now.
pub(super) fn is_settled(since: &Time, now_ms: u64) -> bool {
    let since_ms = u64::try_from(since.0.as_millisecond()).unwrap_or(0);
    now_ms.saturating_sub(since_ms) >= SETTLING_MS
}

/// Returns the streams in the annotation [`OUTBOX`] of a Pod in `namespace`, as `NAMESPACE/NAME`.
pub(super) fn outbox_streams(namespace: &str, listed: &str) -> Vec<String> {
    let qualify = |name: &str| {
        if name.contains('/') {
            name.to_owned()
        } else {
            format!("{namespace}/{name}")
        }
    };
    let names = listed.split(',').map(str::trim).filter(|it| !it.is_empty());
    names.map(qualify).collect()
}

fn running_pusher(pod: &Pod, now_ms: u64) -> Option<RunningPusher> {
    let containers = pod.status.as_ref()?.init_container_statuses.as_ref()?;
    let pusher = containers.iter().find(|it| it.name == PUSHER_CONTAINER)?;
    let running = pusher.state.as_ref()?.running.as_ref()?;
    let namespace = pod.namespace()?;
    let listed = pod.annotations().get(OUTBOX).map_or("", String::as_str);
    let pusher = RunningPusher {
        pod: pod.name_any(),
        is_settled: is_settled(running.started_at.as_ref()?, now_ms),
        outbox_streams: outbox_streams(&namespace, listed),
    };
    pod.metadata.deletion_timestamp.is_none().then_some(pusher)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const EPOCH: &str = "1970-01-01T00:00:00Z";

    fn pod(state: &Value, deleted_at: Option<&str>) -> Pod {
        serde_json::from_value(json!({
            "metadata": {
                "namespace": "shop", "name": "checkout", "deletionTimestamp": deleted_at,
                "annotations": {OUTBOX: "orders, web/visits"},
            },
            "status": {"initContainerStatuses": [{"name": PUSHER_CONTAINER, "state": state}]},
        }))
        .unwrap()
    }

    #[test]
    fn running_pusher_is_settled_after_two_minutes() {
        let running = json!({"running": {"startedAt": EPOCH}});
        for (now_ms, is_settled) in [(SETTLING_MS - 1, false), (SETTLING_MS, true)] {
            let expected = RunningPusher {
                pod: "checkout".to_owned(),
                is_settled,
                outbox_streams: vec!["shop/orders".to_owned(), "web/visits".to_owned()],
            };
            assert_eq!(running_pusher(&pod(&running, None), now_ms), Some(expected));
        }
        assert_eq!(running_pusher(&pod(&running, Some(EPOCH)), 0), None);
        let exited = json!({"terminated": {"exitCode": 0}});
        assert_eq!(running_pusher(&pod(&exited, None), 0), None);
    }
}
