//! The API server must accept the example manifests of the documentation.

use std::fs;

use http::Request;
use serde_json::Value;

use crate::test_env::{TestEnv, install_crds};

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples");

/// Returns the API path and plural of a kind, or `None` if another project defines it.
fn resource(kind: &str) -> Option<(&'static str, &'static str)> {
    match kind {
        "ConfigMap" => Some(("api/v1", "configmaps")),
        "NetworkPolicy" => Some(("apis/networking.k8s.io/v1", "networkpolicies")),
        "Writer" => Some(("apis/pyramid.dev/v1alpha1", "writers")),
        "ExternalSecret" | "Kustomization" => None,
        _ => panic!("add the kind {kind} to this test"),
    }
}

#[tokio::test]
async fn example_manifests_are_accepted() {
    let env = TestEnv::new("examples").await;
    install_crds(&env.client).await;
    let directories = ["default-deny", "external-secrets", "gitops"];
    let files =
        directories.iter().flat_map(|name| fs::read_dir(format!("{EXAMPLES}/{name}")).unwrap());
    let files = files.map(|entry| entry.unwrap().path());
    let mut accepted = 0;
    for file in files.filter(|file| file.extension().is_some_and(|it| it == "yaml")) {
        for document in fs::read_to_string(&file).unwrap().split("\n---\n") {
            let mut object: Value = serde_saphyr::from_str(document).unwrap();
            let Some((api, plural)) = resource(object["kind"].as_str().unwrap()) else { continue };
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
    assert_eq!(accepted, 4);
}
