//! The API server must accept the example manifests of the documentation.

use std::fs;

use http::Request;
use k8s_openapi::api::core::v1::{Namespace, Pod, ServiceAccount};
use kube::Api;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::{Value, json};

use crate::test_env::{TestEnv, install_crds};

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples");

/// Returns the API path and plural of a kind, or `None` if another project defines it.
fn resource(kind: &str) -> Option<(&'static str, &'static str)> {
    match kind {
        "ConfigMap" => Some(("api/v1", "configmaps")),
        "Deployment" => Some(("apis/apps/v1", "deployments")),
        "Ingress" => Some(("apis/networking.k8s.io/v1", "ingresses")),
        "NetworkPolicy" => Some(("apis/networking.k8s.io/v1", "networkpolicies")),
        "Service" => Some(("api/v1", "services")),
        "ServiceAccount" => Some(("api/v1", "serviceaccounts")),
        "Writer" => Some(("apis/pyramid.dev/v1", "writers")),
        "ExternalSecret" | "Kustomization" => None,
        _ => panic!("add the kind {kind} to this test"),
    }
}

#[tokio::test]
async fn example_manifests_are_accepted() {
    let env = TestEnv::new("examples").await;
    install_crds(&env.client).await;
    let directories = [
        "default-deny",
        "external-secrets",
        "gitops",
        "outside-producers",
    ];
    let files = directories
        .iter()
        .flat_map(|name| fs::read_dir(format!("{EXAMPLES}/{name}")).unwrap());
    let files = files.map(|entry| entry.unwrap().path());
    let mut accepted = 0;
    for file in files.filter(|file| file.extension().is_some_and(|it| it == "yaml")) {
        for document in fs::read_to_string(&file).unwrap().split("\n---\n") {
            let mut object: Value = serde_saphyr::from_str(document).unwrap();
            let Some((api, plural)) = resource(object["kind"].as_str().unwrap()) else {
                continue;
            };
            object["metadata"]["namespace"] = env.namespace.clone().into();
            let path = format!("/{api}/namespaces/{}/{plural}", env.namespace);
            let request = Request::post(format!("{path}?dryRun=All&fieldValidation=Strict"))
                .header("content-type", "application/json")
                .body(object.to_string().into_bytes());
            let response = env.client.request_text(request.unwrap()).await;
            assert!(response.is_ok(), "{}: {response:?}", file.display());
            accepted += 1;
        }
    }
    assert_eq!(accepted, 9);
}

#[tokio::test]
async fn pod_of_the_example_proxy_is_restricted() {
    let env = TestEnv::new("example-proxy").await;
    let enforce =
        json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}});
    Api::<Namespace>::all(env.client.clone())
        .patch(
            &env.namespace,
            &PatchParams::default(),
            &Patch::Merge(enforce),
        )
        .await
        .unwrap();
    let manifest = fs::read_to_string(format!("{EXAMPLES}/outside-producers/proxy.yaml")).unwrap();
    let objects: Vec<Value> = manifest
        .split("\n---\n")
        .map(|it| serde_saphyr::from_str(it).unwrap())
        .collect();
    let find = |kind: &str| objects.iter().find(|it| it["kind"] == kind).unwrap();
    env.create::<ServiceAccount>(find("ServiceAccount").clone())
        .await;

    // No webhook runs here, so the Pod has no annotation. The cluster suite checks that an injected
    // pusher is restricted too.
    let spec = &find("Deployment")["spec"]["template"]["spec"];
    let mut pod = json!({"metadata": {"name": "proxy"}, "spec": spec});
    let pods = env.api::<Pod>();
    let dry_run = PostParams {
        dry_run: true,
        field_manager: None,
    };
    let create = async |pod: Value| {
        pods.create(&dry_run, &serde_json::from_value(pod).unwrap())
            .await
    };
    create(pod.clone()).await.unwrap();
    pod["spec"]["securityContext"]["runAsUser"] = json!(0);
    let error = create(pod).await.unwrap_err().to_string();
    assert!(error.contains("violates PodSecurity"), "{error}");
}
