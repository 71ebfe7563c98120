//! `install-check --wait --round-trip`, with the test in the role of the operator.

use std::process::{Child, Stdio};

use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Event, Pod, Secret};
use kube::Api;
use kube::api::{Patch, PatchParams, PostParams};
use pyramid_crds::{Stream, Writer};
use serde_json::json;

use super::TestCluster;
use super::data_path::{DataPathFixture, create};
use crate::harness::{CommandOutput, OutputLines};

const STREAM: &str = "pyramid-install-check";

pub(super) async fn check(fixture: &DataPathFixture) {
    let cluster = TestCluster::new("checked").await;
    cluster.create_service_account("default").await;
    fixture.serve(&cluster, STREAM).await;
    install_operator(&cluster).await;
    let object = json!({"metadata": {"name": "own"}, "spec": {"objectStore": {"bucket": "abc"}}});
    create::<Writer>(&cluster, cluster.namespace, object).await;
    let start = || {
        let mut command = cluster.command(&["install-check", "--wait=10m", "--round-trip"]);
        command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    };
    let finish = |child: Child| CommandOutput::from(child.wait_with_output().unwrap());

    // The status of the previous operator does not count, and a stall ends the wait.
    report(&cluster, "old", "Stable").await;
    let timed_out = cluster.run(&["install-check", "--wait=0s"]);
    assert_eq!(timed_out.code, Some(3), "{timed_out:?}");
    let mut waiting = start();
    let notices = OutputLines::new(waiting.stderr.take().unwrap());
    assert_eq!(
        notices.next(),
        "waiting: checked/own: the operator has not seen the latest change"
    );
    report(&cluster, "new", "Stalled").await;
    let stalled = finish(waiting);
    assert_eq!(stalled.code, Some(3), "{stalled:?}");
    assert!(
        stalled
            .stdout
            .contains("FAILED  update         checked/own: Stalled\n"),
        "{stalled:?}"
    );
    assert!(
        stalled.stdout.ends_with(" another check failed\n"),
        "{stalled:?}"
    );

    report(&cluster, "new", "Stable").await;
    let running = start();
    cluster.set_ready(STREAM, "True", "Ready", "").await;
    let passed = finish(running);
    assert_eq!(passed.code, Some(0), "{passed:?}");
    assert!(
        passed
            .stdout
            .ends_with(" appended and read in namespace checked\n"),
        "{passed:?}"
    );
    let streams: Api<Stream> = Api::namespaced(cluster.client.clone(), cluster.namespace);
    assert!(streams.get_opt(STREAM).await.unwrap().is_none());

    // No pusher is injected here, which is only a failure where one is required.
    let required = cluster.run(&["install-check", "--injected-namespace=checked"]);
    assert!(required.stdout.contains("FAILED  webhook "), "{required:?}");

    // The running operators hide a refused root from all other checks.
    let annotations = json!({"pyramid.dev/root-status": "Refused: why."});
    let root = json!({"metadata": {"name": "pyramid-ca", "annotations": annotations}});
    create::<Secret>(&cluster, "pyramid-system", root).await;
    let refused = cluster.run(&["install-check"]);
    assert_eq!(refused.code, Some(3), "{refused:?}");
    assert!(
        refused
            .stdout
            .contains("FAILED  root           Refused: why.\n"),
        "{refused:?}"
    );

    check_evicted_pod(cluster).await;
}

/// The Pod is found from its own namespace and from the operator's, although its status does not
/// show the eviction.
async fn check_evicted_pod(mut cluster: TestCluster) {
    let pod = json!({
        "metadata": {"name": "app", "labels": {"pyramid.dev/injected": "true"}},
        "spec": {"containers": [{"name": "main", "image": "none"}]},
    });
    create::<Pod>(&cluster, cluster.namespace, pod).await;
    for name in ["app", "without-pusher"] {
        let event = json!({
            "metadata": {"name": name},
            "involvedObject": {"kind": "Pod", "namespace": cluster.namespace, "name": name},
            "reason": "Evicted",
            "message": "why",
        });
        create::<Event>(&cluster, cluster.namespace, event).await;
    }
    for namespace in [cluster.namespace, "pyramid-system"] {
        cluster.namespace = namespace;
        let output = cluster.run(&["install-check"]);
        let line = "FAILED  disruptions    Pods with a pusher were evicted: checked/app (why)\n";
        assert!(output.stdout.contains(line), "{output:?}");
    }
}

/// Creates a ready operator with the chart values `new`, and a webhook that matches no Pod.
async fn install_operator(cluster: &TestCluster) {
    let labels = json!({"app": "operator"});
    let template = json!({
        "metadata": {"labels": labels, "annotations": {"checksum/settings": "new"}},
        "spec": {"containers": [{"name": "operator", "image": "none"}]},
    });
    let spec = json!({"selector": {"matchLabels": labels}, "template": template});
    let deployment = json!({"metadata": {"name": "pyramid-operator"}, "spec": spec});
    create::<Deployment>(cluster, "pyramid-system", deployment).await;
    let ready = json!({"status": {"replicas": 1, "readyReplicas": 1, "availableReplicas": 1}});
    let deployments: Api<Deployment> = Api::namespaced(cluster.client.clone(), "pyramid-system");
    let ready = Patch::Merge(ready);
    deployments
        .patch_status("pyramid-operator", &PatchParams::default(), &ready)
        .await
        .unwrap();
    let webhook = json!({"metadata": {"name": "pyramid-sidecar-injector"}});
    let webhooks: Api<MutatingWebhookConfiguration> = Api::all(cluster.client.clone());
    let webhook = serde_json::from_value(webhook).unwrap();
    webhooks
        .create(&PostParams::default(), &webhook)
        .await
        .unwrap();
}

/// Sets the status of a Writer that is not progressing, for this reason.
async fn report(cluster: &TestCluster, settings: &str, reason: &str) {
    let condition = json!({
        "type": "Progressing", "status": "False", "reason": reason, "message": "",
        "observedGeneration": 1, "lastTransitionTime": "2030-01-01T00:00:00Z",
    });
    let status =
        json!({"observedGeneration": 1, "observedSettings": settings, "conditions": [condition]});
    let change = Patch::Merge(json!({ "status": status }));
    let writers: Api<Writer> = Api::namespaced(cluster.client.clone(), cluster.namespace);
    writers
        .patch_status("own", &PatchParams::default(), &change)
        .await
        .unwrap();
}
