//! Reads the zones of a Writer's nodes. It never lists all nodes, of which there may be thousands.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, PodSpec, Taint, Toleration};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};
use pyramid_runtime::text::error_chain;

use super::LiveSlot;
use crate::controllers::writer::children::ZONE_LABEL;
use crate::controllers::writer::error::Error;

/// The number of nodes in one response. The first one usually ends the search.
const NODE_PAGE_LEN: u32 = 20;

/// The zones that a Writer uses, and could use.
#[derive(Clone, Debug, Default)]
pub(crate) struct Zones {
    /// The zone of each node that has one and runs a replica.
    pub(crate) by_node: BTreeMap<String, String>,
    /// Whether a node in a zone without a replica accepts the Pods. It is only read if one zone
    /// has most of the Pods.
    pub(crate) has_unused: bool,
    /// Whether the nodes could not be read.
    pub(crate) is_unknown: bool,
}

/// Zones are only displayed, so a failure does not stop the reconciliation.
pub(super) async fn read(client: &Client, slots: &[LiveSlot]) -> Zones {
    try_read(client, slots).await.unwrap_or_else(|error| {
        tracing::warn!(
            error = error_chain(&error),
            "failed to read the zones of a Writer"
        );
        Zones {
            is_unknown: true,
            ..Zones::default()
        }
    })
}

async fn try_read(client: &Client, slots: &[LiveSlot]) -> Result<Zones, Error> {
    let pods: Vec<&PodSpec> = slots
        .iter()
        .filter_map(|it| it.pod.as_ref()?.spec.as_ref())
        .collect();
    let mut zones = Zones::default();
    let [first, _, _, ..] = pods[..] else {
        return Ok(zones);
    };
    let api = Api::<Node>::all(client.clone());
    let mut counts = BTreeMap::<String, usize>::new();
    for pod in &pods {
        let Some(node) = &pod.node_name else { continue };
        let params = ListParams::default().fields(&format!("metadata.name={node}"));
        let found = api
            .list_metadata(&params)
            .await
            .map_err(Error::kube("read the node"))?;
        if let Some(zone) = found
            .items
            .first()
            .and_then(|it| it.labels().get(ZONE_LABEL))
        {
            *counts.entry(zone.clone()).or_default() += 1;
            zones.by_node.insert(node.clone(), zone.clone());
        }
    }
    if counts.values().any(|count| 2 * count > pods.len()) {
        let used: Vec<&str> = counts.keys().map(String::as_str).collect();
        zones.has_unused = has_open_node(&api, first, &unused_zone_selector(first, &used)).await?;
    }
    Ok(zones)
}

/// Returns whether one of the nodes with these `labels` accepts `pod`.
async fn has_open_node(api: &Api<Node>, pod: &PodSpec, labels: &str) -> Result<bool, Error> {
    let mut page = ListParams::default().labels(labels).limit(NODE_PAGE_LEN);
    loop {
        let list = api.list(&page).await.map_err(Error::kube("list nodes"))?;
        if list.items.iter().any(|node| accepts(node, pod)) {
            return Ok(true);
        }
        match list.metadata.continue_.filter(|token| !token.is_empty()) {
            Some(token) => page = page.continue_token(&token),
            None => return Ok(false),
        }
    }
}

/// Returns whether `node` is not cordoned, and has no taint that keeps `pod` away.
fn accepts(node: &Node, pod: &PodSpec) -> bool {
    let Some(spec) = &node.spec else { return true };
    let is_harmless = |taint: &Taint| {
        taint.effect == "PreferNoSchedule"
            || pod
                .tolerations
                .iter()
                .flatten()
                .any(|it| tolerates(it, taint))
    };
    spec.unschedulable != Some(true) && spec.taints.iter().flatten().all(is_harmless)
}

fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let [key, effect, value, tainted] = [
        &toleration.key,
        &toleration.effect,
        &toleration.value,
        &taint.value,
    ]
    .map(|text| text.as_deref().unwrap_or_default());
    (key.is_empty() || key == taint.key)
        && (effect.is_empty() || effect == taint.effect)
        && (toleration.operator.as_deref() == Some("Exists") || value == tainted)
}

/// Selects the nodes that `pod` may run on, in other zones than the `used` ones.
fn unused_zone_selector(pod: &PodSpec, used: &[&str]) -> String {
    let mut terms = vec![
        ZONE_LABEL.to_owned(),
        format!("{ZONE_LABEL} notin ({})", used.join(",")),
    ];
    terms.extend(
        pod.node_selector
            .iter()
            .flatten()
            .map(|(key, value)| format!("{key}={value}")),
    );
    terms.join(",")
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use kube::client::Body;
    use serde_json::json;

    use super::*;
    use crate::controllers::writer::fixture::{Deployment, from};

    #[tokio::test(start_paused = true)]
    async fn failed_node_list_makes_the_zones_unknown() {
        let server = tower::service_fn(|_: http::Request<Body>| {
            let response = http::Response::builder()
                .status(403)
                .body(Body::empty())
                .unwrap();
            std::future::ready(Ok::<_, Infallible>(response))
        });
        let client = Client::new(server, "shop");
        let slots = Deployment::new(3).live.slots;
        assert!(Box::pin(read(&client, &slots)).await.is_unknown);
    }

    #[test]
    fn cordoned_or_tainted_node_offers_no_zone() {
        let tainted =
            |effect: &str| json!({"taints": [{"key": "a", "value": "b", "effect": effect}]});
        for (spec, toleration, expected) in [
            (json!({}), None, true),
            (json!({"unschedulable": true}), None, false),
            (tainted("PreferNoSchedule"), None, true),
            (tainted("NoSchedule"), None, false),
            (
                tainted("NoSchedule"),
                Some(json!({"operator": "Exists"})),
                true,
            ),
            (
                tainted("NoSchedule"),
                Some(json!({"key": "a", "value": "b"})),
                true,
            ),
            (
                tainted("NoSchedule"),
                Some(json!({"key": "a", "value": "c"})),
                false,
            ),
            (
                tainted("NoSchedule"),
                Some(json!({"key": "c", "operator": "Exists"})),
                false,
            ),
            (
                tainted("NoExecute"),
                Some(json!({"operator": "Exists", "effect": "NoSchedule"})),
                false,
            ),
        ] {
            let node = Node {
                spec: Some(from(spec)),
                ..Node::default()
            };
            let tolerations = toleration.map(|it| vec![from(it)]);
            let pod = PodSpec {
                tolerations,
                ..PodSpec::default()
            };
            assert_eq!(
                accepts(&node, &pod),
                expected,
                "{:?} {:?}",
                node.spec,
                pod.tolerations
            );
        }
    }

    #[test]
    fn unused_zone_must_match_the_node_selector() {
        let node_selector = Some([("disk".to_owned(), "nvme".to_owned())].into());
        let pod = PodSpec {
            node_selector,
            ..PodSpec::default()
        };
        assert_eq!(
            unused_zone_selector(&pod, &["a", "b"]),
            "topology.kubernetes.io/zone,topology.kubernetes.io/zone notin (a,b),disk=nvme"
        );
    }
}
