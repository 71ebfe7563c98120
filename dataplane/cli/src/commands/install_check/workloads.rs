//! Lists the workloads of the namespace, with the Pods that they create.

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use kube::api::{DynamicObject, ListParams};
use pyramid_crds::annotation::{FALSE, INJECT, PUSHER_REQUESTS};
use pyramid_crds::label::INJECTED;
use serde_json::{Value, json};

use super::disruptions::for_each_in;
use crate::cluster::Cluster;

/// How long the Pods of a workload run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lifetime {
    /// A controller keeps at least one Pod running.
    Lasting,
    /// The workload is scaled to zero.
    Stopped,
    /// The Pods exit when their work is done.
    Job,
}

#[derive(Debug)]
pub(super) struct Workload {
    /// The kind and the name, such as `Deployment checkout`.
    pub(super) name: String,
    pub(super) lifetime: Lifetime,
    /// The metadata of its Pods.
    pub(super) metadata: Value,
    /// The spec of its next Pod. A finished Job has none, and that of another controller is unknown.
    pub(super) spec: Option<Value>,
}

impl Workload {
    /// Returns an annotation of its Pods.
    pub(super) fn annotation(&self, name: &str) -> Option<&str> {
        let value = self.metadata.get("annotations")?.get(name)?;
        value.as_str().map(str::trim)
    }

    pub(super) fn opts_out(&self) -> bool {
        self.annotation(INJECT) == Some(FALSE)
    }

    pub(super) fn requests_pusher(&self) -> bool {
        let is_set = |name: &&str| self.annotation(name).is_some();
        PUSHER_REQUESTS.iter().any(is_set) && !self.opts_out()
    }
}

pub(super) async fn list(cluster: &Cluster) -> kube::Result<Vec<Workload>> {
    let namespace = &cluster.namespace;
    let mut workloads = Vec::new();
    for (kind, api) in [
        ("Deployment", cluster.untyped_api::<Deployment>(namespace)),
        ("StatefulSet", cluster.untyped_api::<StatefulSet>(namespace)),
        ("DaemonSet", cluster.untyped_api::<DaemonSet>(namespace)),
        ("CronJob", cluster.untyped_api::<CronJob>(namespace)),
        ("Job", cluster.untyped_api::<Job>(namespace)),
    ] {
        let visit = |object| workloads.extend(from_template(kind, &object));
        for_each_in(&api, ListParams::default(), visit).await?;
    }
    // Only its Pods show the workload of another controller, such as Argo Rollouts.
    let pods = cluster.untyped_api::<Pod>(namespace);
    let running = ListParams::default()
        .labels(INJECTED)
        .fields("spec.restartPolicy=Always,status.phase=Running");
    for_each_in(&pods, running, |pod| workloads.extend(from_pod(&pod))).await?;
    Ok(workloads)
}

fn from_template(kind: &str, object: &DynamicObject) -> Option<Workload> {
    let owners = object.owner_references();
    if object.metadata.deletion_timestamp.is_some() || owners.iter().any(|it| it.kind == "CronJob")
    {
        return None;
    }
    let at = |path| object.data.pointer(path);
    let items = |path| at(path).and_then(Value::as_array).into_iter().flatten();
    let template = at("/spec/template").or_else(|| at("/spec/jobTemplate/spec/template"))?;
    let replicas = at("/spec/replicas").or_else(|| at("/status/desiredNumberScheduled"));
    let lifetime = match (kind, replicas.and_then(Value::as_u64)) {
        ("Job" | "CronJob", _) => Lifetime::Job,
        (_, Some(0)) => Lifetime::Stopped,
        _ => Lifetime::Lasting,
    };
    let is_finished = items("/status/conditions").any(|it| {
        let field = |name| it.get(name).and_then(Value::as_str);
        matches!(field("type"), Some("Complete" | "Failed")) && field("status") == Some("True")
    });

    // A StatefulSet adds a volume for each claim, without which the mounts are invalid.
    let mut spec = template.get("spec")?.as_object()?.clone();
    for name in items("/spec/volumeClaimTemplates").filter_map(|it| it.pointer("/metadata/name")) {
        let volumes = spec.entry("volumes").or_insert(json!([])).as_array_mut()?;
        volumes.retain(|it| it.get("name") != Some(name));
        volumes.push(json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
    }
    Some(Workload {
        name: format!("{kind} {}", object.name_any()),
        lifetime,
        metadata: template.get("metadata").cloned().unwrap_or_default(),
        spec: (!is_finished).then_some(Value::Object(spec)),
    })
}

/// Ignores a Pod that nothing would replace.
fn from_pod(pod: &DynamicObject) -> Option<Workload> {
    let mut owners = pod.owner_references().iter();
    let owner = owners.find(|it| it.controller == Some(true))?;
    pod.metadata.deletion_timestamp.is_none().then(|| Workload {
        name: format!("{} {}", owner.kind, owner.name),
        lifetime: Lifetime::Lasting,
        metadata: json!({"annotations": pod.annotations()}),
        spec: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(metadata: &Value, spec: &Value, status: &Value) -> DynamicObject {
        serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": status}))
            .unwrap()
    }

    fn owned_by(kind: &str) -> Value {
        let owner =
            json!({"apiVersion": "v1", "kind": kind, "name": "a", "uid": "1", "controller": true});
        json!({"name": "a-1", "ownerReferences": [owner]})
    }

    #[test]
    fn lifetime_follows_the_kind_and_the_replicas() {
        let template = json!({"spec": {}});
        let plain = json!({"template": template});
        let scaled = |replicas: u8| json!({"replicas": replicas, "template": template});
        let nodes = |count: u8| json!({"desiredNumberScheduled": count});
        let done = json!({"conditions": [{"type": "Complete", "status": "True"}]});
        let cron = json!({"jobTemplate": {"spec": plain}});
        for (kind, spec, status, expected) in [
            (
                "Deployment",
                scaled(1),
                json!({}),
                (Lifetime::Lasting, true),
            ),
            (
                "Deployment",
                scaled(0),
                json!({}),
                (Lifetime::Stopped, true),
            ),
            (
                "DaemonSet",
                plain.clone(),
                nodes(2),
                (Lifetime::Lasting, true),
            ),
            (
                "DaemonSet",
                plain.clone(),
                nodes(0),
                (Lifetime::Stopped, true),
            ),
            ("CronJob", cron, json!({}), (Lifetime::Job, true)),
            ("Job", plain.clone(), done, (Lifetime::Job, false)),
        ] {
            let found = from_template(kind, &object(&json!({}), &spec, &status)).unwrap();
            assert_eq!((found.lifetime, found.spec.is_some()), expected, "{kind}");
        }
        let run = object(&owned_by("CronJob"), &plain, &json!({}));
        assert!(from_template("Job", &run).is_none());
    }

    #[test]
    fn pod_lasts_only_with_a_controller() {
        let name =
            |metadata| from_pod(&object(&metadata, &json!({}), &json!({}))).map(|it| it.name);
        assert_eq!(name(owned_by("CloneSet")).as_deref(), Some("CloneSet a"));
        assert_eq!(name(json!({"name": "bare"})), None);
    }
}
