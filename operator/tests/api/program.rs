//! The operator itself, as a process.

use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;

use http::Request;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::Api;
use kube::api::{Patch, PatchParams};
use pyramid_e2e::process::{TestDir, wait_until};
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use crate::authority::WEBHOOK;
use crate::world::{SOON, World, install_kinds};

/// How it is started. It ends when the returned process is dropped.
pub(crate) struct Operator<'a> {
    pub(crate) namespace: &'a str,
    /// The way to the API server.
    pub(crate) kubeconfig: &'a Path,
    /// YAML.
    pub(crate) settings: &'a str,
    /// Port for health and metrics; 0: any.
    pub(crate) ops_port: u16,
}

impl Operator<'_> {
    pub(crate) fn start(&self, folder: &TestDir) -> Child {
        let settings = folder.join("settings.yaml");
        fs::write(&settings, self.settings).unwrap();
        let log = File::create(folder.join("operator.log")).unwrap();
        Command::new(env!("CARGO_BIN_EXE_pyramid-operator"))
            .env("KUBECONFIG", self.kubeconfig)
            .args(["--namespace", self.namespace, "--pod", "operator-0"])
            .args(["--webhook-listen", "127.0.0.1:0", "--issuer-listen", "127.0.0.1:0"])
            .arg(format!("--ops-listen=127.0.0.1:{}", self.ops_port))
            .arg("--identity")
            .arg(folder.join("identity"))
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

// Objects that the API server takes and the operator cannot read, as it is with definitions that are
// newer than the operator.

/// The lease is so long that a busy machine does not lose it.
const SETTINGS: &str = "{writerImage: 'writer:1', writerNamespaces: ['*'], \
                        pusher: {image: 'pusher:1'}, waits: {leaseSeconds: 140}}";

/// Has the API server take one more word at this place of a kind's spec.
async fn allow(world: &World, kinds: &str, field: &str) {
    let spec = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties";
    let path = format!("{spec}/{field}/enum/-");
    let patch = json!([{"op": "add", "path": path, "value": "Later"}]);
    let patch = Patch::<Value>::Json(serde_json::from_value(patch).unwrap());
    let definitions: Api<CustomResourceDefinition> = Api::all(world.client.clone());
    let name = format!("{kinds}.pyramid.dev");
    definitions.patch(&name, &PatchParams::default(), &patch).await.unwrap();
}

/// What the API server answers, if it does not refuse.
async fn ask(world: &World, request: Request<Vec<u8>>) -> Option<Value> {
    world.client.request(request).await.ok()
}

fn path(world: &World, kinds: &str) -> String {
    format!("/apis/pyramid.dev/v1alpha1/namespaces/{}/{kinds}", world.namespace)
}

/// The conditions of the object `later`.
async fn conditions(world: &World, kinds: &str) -> Vec<Value> {
    let request = Request::get(format!("{}/later", path(world, kinds))).body(Vec::new()).unwrap();
    let object = ask(world, request).await.unwrap_or_default();
    object["status"]["conditions"].as_array().cloned().unwrap_or_default()
}

#[tokio::test]
async fn an_object_that_the_operator_cannot_read_says_so() {
    let _alone = WEBHOOK.write().await;
    let world = World::new("unreadable").await;
    install_kinds(&world.client).await;
    let streams = json!([{"name": "orders"}]);
    let storage = json!({"bucket": "events"});
    let objects = [
        ("Stream", "streams", "deletionPolicy", json!({"deletionPolicy": "Later"})),
        ("Subscription", "subscriptions", "state", json!({"streams": streams, "state": "Later"})),
        (
            "Writer",
            "writers",
            "storage/properties/whenDeleted",
            json!({"objectStorage": storage, "storage": {"whenDeleted": "Later"}}),
        ),
    ];
    for (kind, kinds, field, spec) in &objects {
        allow(&world, kinds, field).await;
        let object = json!({
            "apiVersion": "pyramid.dev/v1alpha1",
            "kind": kind,
            "metadata": {"name": "later"},
            "spec": spec,
        });
        // The server goes by a definition a moment after it was changed.
        let is_taken = async || {
            let request =
                Request::post(path(&world, kinds)).header("content-type", "application/json");
            Ok(ask(&world, request.body(object.to_string().into_bytes())?).await.is_some())
        };
        wait_until(&format!("the {kind} is taken"), SOON, is_taken).await.unwrap();
    }

    let folder = TestDir::new().unwrap();
    let kubeconfig = world.server.kubeconfig();
    let operator = Operator {
        namespace: &world.namespace,
        kubeconfig: &kubeconfig,
        settings: SETTINGS,
        ops_port: 0,
    };
    let _operator = operator.start(&folder);
    for (kind, kinds, _, _) in &objects {
        let is_told = async || {
            let conditions = conditions(&world, kinds).await;
            let ready = conditions.iter().find(|one| one["type"] == "Ready");
            Ok(ready.is_some_and(|ready| {
                let message = ready["message"].as_str().unwrap_or_default();
                ready["status"] == "False"
                    && ready["reason"] == "InvalidSpec"
                    && message.contains("Invalid spec")
                    && message.contains("Later")
            }))
        };
        wait_until(&format!("the {kind} says that it cannot be read"), SOON, is_told)
            .await
            .unwrap();
    }

    repair(&world).await;
}

/// Gives the objects values that the operator knows. Their status follows.
async fn repair(world: &World) {
    for (kinds, spec) in [
        ("streams", json!({"deletionPolicy": "Retain"})),
        ("subscriptions", json!({"state": "Active"})),
        ("writers", json!({"storage": {"whenDeleted": "Retain"}})),
    ] {
        let request = Request::patch(format!("{}/later", path(world, kinds)))
            .header("content-type", "application/merge-patch+json")
            .body(json!({"spec": spec}).to_string().into_bytes())
            .unwrap();
        world.client.request::<Value>(request).await.unwrap();
        let is_taken_back = async || {
            let conditions = conditions(world, kinds).await;
            Ok(!conditions.is_empty()
                && conditions.iter().all(|one| one["reason"] != "InvalidSpec"))
        };
        wait_until(&format!("nothing of it is left in {kinds}"), SOON, is_taken_back)
            .await
            .unwrap();
    }
}
