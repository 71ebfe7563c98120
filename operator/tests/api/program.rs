//! Tests that run the operator as a process, with objects that it cannot deserialize. This happens
//! when the CRDs are newer than the operator, or when a tenant forges metadata.

use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;

use http::Request;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::Api;
use kube::api::{DeleteParams, DynamicObject, Patch, PatchParams};
use pyramid_crds::{Stream, sanitize};
use pyramid_e2e::process::{TestDir, wait_until};
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use crate::authority::WEBHOOK_LOCK;
use crate::test_env::{DEADLINE, TestEnv, install_crds};

/// The launch configuration of an operator process. Dropping the returned child kills it.
pub(crate) struct OperatorProcess<'a> {
    pub(crate) namespace: &'a str,
    /// The kubeconfig for the API server.
    pub(crate) kubeconfig: &'a Path,
    /// The settings in YAML.
    pub(crate) settings: &'a str,
    /// The port for health probes and metrics, or 0 for any.
    pub(crate) ops_port: u16,
}

impl OperatorProcess<'_> {
    pub(crate) fn start(&self, directory: &TestDir) -> Child {
        let settings = directory.join("settings.yaml");
        fs::write(&settings, self.settings).unwrap();
        let log = File::create(directory.join("operator.log")).unwrap();
        Command::new(env!("CARGO_BIN_EXE_pyramid-operator"))
            .env("KUBECONFIG", self.kubeconfig)
            .args([
                "--pod-namespace",
                self.namespace,
                "--pod-name",
                "operator-0",
            ])
            .args([
                "--webhook-listen",
                "127.0.0.1:0",
                "--issuer-listen",
                "127.0.0.1:0",
            ])
            .arg(format!("--ops-listen=127.0.0.1:{}", self.ops_port))
            .arg("--identity-dir")
            .arg(directory.join("identity"))
            .arg("--settings")
            .arg(settings)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .kill_on_drop(true)
            .spawn()
            .unwrap()
    }
}

/// The lease is long enough to survive a busy machine.
const SETTINGS: &str = "{writerImage: 'writer:1', writerNamespaces: ['*'], \
                        pusher: {image: 'pusher:1'}, waits: {leaseSeconds: 140}}";

/// Adds the value `Later` to an enum field in the spec of a CRD.
async fn extend_crd_enum(env: &TestEnv, plural: &str, field: &str) {
    let spec = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties";
    let path = format!("{spec}/{field}/enum/-");
    let patch = json!([{"op": "add", "path": path, "value": "Later"}]);
    let patch = Patch::<Value>::Json(serde_json::from_value(patch).unwrap());
    let definitions: Api<CustomResourceDefinition> = Api::all(env.client.clone());
    let name = format!("{plural}.pyramid.dev");
    definitions
        .patch(&name, &PatchParams::default(), &patch)
        .await
        .unwrap();
}

/// Returns the API server's response, or `None` if the request fails.
async fn send(env: &TestEnv, request: Request<Vec<u8>>) -> Option<Value> {
    env.client.request(request).await.ok()
}

fn path(env: &TestEnv, plural: &str) -> String {
    format!("/apis/pyramid.dev/v1/namespaces/{}/{plural}", env.namespace)
}

/// Returns the conditions of the object `later`.
async fn conditions(env: &TestEnv, plural: &str) -> Vec<Value> {
    let request = Request::get(format!("{}/later", path(env, plural)))
        .body(Vec::new())
        .unwrap();
    let object = send(env, request).await.unwrap_or_default();
    object["status"]["conditions"]
        .as_array()
        .cloned()
        .unwrap_or_default()
}

#[tokio::test]
async fn undecodable_object_is_reported_in_its_status() {
    let _exclusive = WEBHOOK_LOCK.write().await;
    let env = TestEnv::new("unreadable").await;
    install_crds(&env.client).await;
    let streams = json!([{"name": "orders"}]);
    let storage = json!({"bucket": "events"});
    let objects = [
        (
            "Stream",
            "streams",
            "deletionPolicy",
            json!({"deletionPolicy": "Later"}),
        ),
        (
            "Subscription",
            "subscriptions",
            "state",
            json!({"streams": streams, "state": "Later"}),
        ),
        (
            "Writer",
            "writers",
            "storage/properties/deletionPolicy",
            json!({"objectStore": storage, "storage": {"deletionPolicy": "Later"}}),
        ),
    ];
    for (kind, plural, field, spec) in &objects {
        extend_crd_enum(&env, plural, field).await;
        let object = json!({
            "apiVersion": "pyramid.dev/v1",
            "kind": kind,
            "metadata": {"name": "later"},
            "spec": spec,
        });
        // The API server applies a changed CRD with a short delay.
        let is_accepted = async || {
            let request =
                Request::post(path(&env, plural)).header("content-type", "application/json");
            Ok(send(&env, request.body(object.to_string().into_bytes())?)
                .await
                .is_some())
        };
        wait_until(&format!("the {kind} is accepted"), DEADLINE, is_accepted)
            .await
            .unwrap();
    }

    let directory = TestDir::new().unwrap();
    let kubeconfig = env.server.kubeconfig();
    let operator = OperatorProcess {
        namespace: &env.namespace,
        kubeconfig: &kubeconfig,
        settings: SETTINGS,
        ops_port: 0,
    };
    let _operator = operator.start(&directory);
    for (kind, plural, _, _) in &objects {
        let is_reported = async || {
            let conditions = conditions(&env, plural).await;
            let ready = conditions.iter().find(|one| one["type"] == "Ready");
            Ok(ready.is_some_and(|ready| {
                let message = ready["message"].as_str().unwrap_or_default();
                ready["status"] == "False"
                    && ready["reason"] == "InvalidSpec"
                    && message.contains("Invalid spec")
                    && message.contains("Later")
            }))
        };
        wait_until(
            &format!("the {kind} reports InvalidSpec"),
            DEADLINE,
            is_reported,
        )
        .await
        .unwrap();
    }

    repair(&env).await;

    // The operator has also created a root and its own certificate, which no request has asked for.
    let log = fs::read_to_string(directory.join("operator.log")).unwrap();
    for action in ["GenerateRoot", "IssueCertificate"] {
        let fields = format!(r#""action":"{action}","result":"ok""#);
        assert!(log.contains(&fields), "{action} is not audited: {log}");
    }
}

/// Sets values that the operator understands, and waits for the status to recover.
async fn repair(env: &TestEnv) {
    for (plural, spec) in [
        ("streams", json!({"deletionPolicy": "Retain"})),
        ("subscriptions", json!({"state": "Active"})),
        ("writers", json!({"storage": {"deletionPolicy": "Retain"}})),
    ] {
        let request = Request::patch(format!("{}/later", path(env, plural)))
            .header("content-type", "application/merge-patch+json")
            .body(json!({"spec": spec}).to_string().into_bytes())
            .unwrap();
        env.client.request::<Value>(request).await.unwrap();
        let is_cleared = async || {
            let conditions = conditions(env, plural).await;
            Ok(!conditions.is_empty()
                && conditions.iter().all(|one| one["reason"] != "InvalidSpec"))
        };
        wait_until(
            &format!("InvalidSpec is cleared on {plural}"),
            DEADLINE,
            is_cleared,
        )
        .await
        .unwrap();
    }
}

/// Creates an object, and gives it managed fields that the Rust types reject.
async fn create_with_managed_fields(
    env: &TestEnv,
    collection: &str,
    object: &Value,
    entry: &Value,
) {
    let create = Request::post(collection).header("content-type", "application/json");
    send(env, create.body(object.to_string().into_bytes()).unwrap())
        .await
        .unwrap();
    let mut full_entry = json!({
        "manager": "tenant",
        "operation": "Update",
        "apiVersion": object["apiVersion"],
        "fieldsType": "FieldsV1",
        "fieldsV1": {"f:x": {}},
    });
    json_patch::merge(&mut full_entry, entry);
    let name = object["metadata"]["name"].as_str().unwrap();
    let patch = Request::patch(format!("{collection}/{name}"))
        .header("content-type", "application/merge-patch+json")
        .body(
            json!({"metadata": {"managedFields": [full_entry]}})
                .to_string()
                .into_bytes(),
        )
        .unwrap();
    let stored = env.client.request_text(patch).await.unwrap();
    assert!(
        serde_json::from_str::<DynamicObject>(&stored).is_err(),
        "{stored}"
    );
}

#[tokio::test]
async fn undecodable_metadata_stops_no_controller() {
    let _exclusive = WEBHOOK_LOCK.write().await;
    let env = TestEnv::new("managed-fields").await;
    install_crds(&env.client).await;
    let late = json!({"time": "9999-12-31T23:59:59Z"});
    let deep = json!({"fieldsV1": (0..200).fold(json!({}), |inner, _| json!({"f:x": inner}))});
    let stream = |name: &str| {
        let metadata = json!({"name": name});
        json!({"apiVersion": "pyramid.dev/v1", "kind": "Stream", "metadata": metadata, "spec": {}})
    };
    let map = json!({"apiVersion": "v1", "metadata": {"name": "pyramid-bootstrap"}});
    let maps = format!("/api/v1/namespaces/{}/configmaps", env.namespace);
    create_with_managed_fields(&env, &maps, &map, &deep).await;
    create_with_managed_fields(&env, &path(&env, "streams"), &stream("listed"), &late).await;
    let other = TestEnv::new("deletion-time").await;
    let metadata = json!({"name": "pyramid-bootstrap", "deletionTimestamp": late["time"]});
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
    Api::<ConfigMap>::namespaced(sanitize::responses(other.client), &other.namespace)
        .patch(
            "pyramid-bootstrap",
            &PatchParams::apply("tenant"),
            &Patch::Apply(map),
        )
        .await
        .unwrap();

    let directory = TestDir::new().unwrap();
    let kubeconfig = env.server.kubeconfig();
    let operator = OperatorProcess {
        namespace: &env.namespace,
        kubeconfig: &kubeconfig,
        settings: SETTINGS,
        ops_port: 0,
    };
    let _operator = operator.start(&directory);
    let api = Api::<Stream>::namespaced(sanitize::responses(env.client.clone()), &env.namespace);
    let wait_for_generation = async |name: &str, generation: i64| {
        let is_observed = async || {
            let status = api.get(name).await?.status;
            Ok(status.and_then(|status| status.observed_generation) == Some(generation))
        };
        wait_until("the Stream is reconciled", DEADLINE, is_observed)
            .await
            .unwrap();
    };
    wait_for_generation("listed", 1).await;

    create_with_managed_fields(&env, &path(&env, "streams"), &stream("watched"), &deep).await;
    let revoke = Patch::Merge(json!({"spec": {"readers": []}}));
    for name in ["listed", "watched"] {
        api.patch(name, &PatchParams::default(), &revoke)
            .await
            .unwrap();
        wait_for_generation(name, 2).await;
        api.delete(name, &DeleteParams::default()).await.unwrap();
    }
}
