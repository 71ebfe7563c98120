//! Commands against a real API server, which has no controllers: what they ask of it, and what they
//! say when something is missing. `make api-tools` builds it.

mod data_path;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use http::Request;
use k8s_openapi::api::core::v1::{Namespace, ServiceAccount};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config};
use pyramid_crds::{Stream, Subscription, definition};
use pyramid_e2e::cluster::ApiServer;
use pyramid_e2e::process::wait_until;
use serde_json::{Value, json};
use tempfile::TempDir;

use self::data_path::Way;
use crate::harness::{Ended, Lines, Running, command, run};

/// The API server fills itself at its start.
const SOON: Duration = Duration::from_secs(120);
const INSTALL: &str = "helm install pyramid helm/pyramid --namespace pyramid-system \
                       --create-namespace";

/// A namespace of the API server that all tests of this file share.
struct World {
    client: Client,
    kubeconfig: PathBuf,
    namespace: &'static str,
    /// Nothing of a home directory.
    home: TempDir,
}

impl World {
    async fn new(namespace: &'static str) -> Self {
        let kubeconfig = ApiServer::shared().await.unwrap().kubeconfig();
        let file = Kubeconfig::read_from(&kubeconfig).unwrap();
        let config = Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await;
        let client = Client::try_from(config.unwrap()).unwrap();
        // It serves before it has made the roles that everybody has.
        wait_until("the API server is ready", SOON, async || {
            let request = Request::get("/readyz").body(Vec::new())?;
            Ok(client.request_text(request).await.is_ok_and(|answer| answer == "ok"))
        })
        .await
        .unwrap();
        let namespaces: Api<Namespace> = Api::all(client.clone());
        let object: Namespace =
            serde_json::from_value(json!({"metadata": {"name": namespace}})).unwrap();
        namespaces.create(&PostParams::default(), &object).await.unwrap();
        Self { client, kubeconfig, namespace, home: tempfile::tempdir().unwrap() }
    }

    /// A command of somebody with a kubeconfig, in this namespace.
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = command();
        command.args(arguments).args(["--namespace", self.namespace]);
        // As kubectl, it leaves out files that are not there.
        let files = [self.home.path().join("missing"), self.kubeconfig.clone()];
        command.env("KUBECONFIG", std::env::join_paths(files).unwrap());
        command.env("HOME", self.home.path());
        command.env_remove("XDG_CACHE_HOME");
        command.current_dir(self.home.path());
        command
    }

    fn run(&self, arguments: &[&str]) -> Ended {
        run(&mut self.command(arguments))
    }

    async fn install_kinds(&self) {
        let definitions: Api<CustomResourceDefinition> = Api::all(self.client.clone());
        for definition in definition::all() {
            let object = serde_json::from_value(definition.object).unwrap();
            definitions.create(&PostParams::default(), &object).await.unwrap();
        }
        let streams: Api<Stream> = Api::all(self.client.clone());
        let subscriptions: Api<Subscription> = Api::all(self.client.clone());
        let all = ListParams::default();
        let served =
            async || Ok(streams.list(&all).await.is_ok() && subscriptions.list(&all).await.is_ok());
        wait_until("the kinds are served", SOON, served).await.unwrap();
    }

    async fn account(&self, name: &str) {
        let accounts: Api<ServiceAccount> = Api::namespaced(self.client.clone(), self.namespace);
        let account = serde_json::from_value(json!({"metadata": {"name": name}})).unwrap();
        accounts.create(&PostParams::default(), &account).await.unwrap();
    }

    /// Says of a Stream what the operator would.
    async fn set_ready(&self, name: &str, status: &str, reason: &str, message: &str) {
        let streams: Api<Stream> = Api::namespaced(self.client.clone(), self.namespace);
        let there = async || Ok(streams.get_opt(name).await?.is_some());
        wait_until("the Stream is there", SOON, there).await.unwrap();
        let change = json!({"status": {"streamID": "7", "conditions": [{
            "type": "Ready", "status": status, "reason": reason, "message": message,
            "observedGeneration": 1, "lastTransitionTime": "2030-01-01T00:00:00Z",
        }]}});
        let change = Patch::Merge(change);
        streams.patch_status(name, &PatchParams::default(), &change).await.unwrap();
    }
}

/// The kinds belong to the whole server, so this is one test: first without them, then with them.
#[tokio::test(flavor = "multi_thread")]
async fn streams_are_objects_and_what_is_missing_is_told_with_the_command_that_mends_it() {
    let world = World::new("shop").await;
    for arguments in [
        &["stream", "ls"][..],
        &["stream", "create", "orders"],
        &["tail", "orders"],
        &["sub", "status"],
    ] {
        let error = world.run(arguments).failed(1);
        let begin = format!("error: this cluster has no Pyramid; install it with `{INSTALL} ");
        assert!(error.starts_with(&begin), "{arguments:?}: {error}");
    }
    let checked = world.run(&["install-check", "--output", "json"]);
    assert_eq!((checked.code, &*checked.stderr), (Some(1), "error: broken: 1; see above\n"));
    let finding: Value = serde_json::from_str(&checked.stdout).unwrap();
    assert_eq!((&finding["check"], &finding["state"]), (&json!("kinds"), &json!("broken")));
    assert!(finding["mend"].as_str().unwrap().starts_with(INSTALL), "{finding}");

    world.install_kinds().await;
    streams(&world).await;
    retention(&world).await;
    // Without it there is no Pod, not even on trial.
    world.account("default").await;
    checked_parts(&world);
    records(&world).await;
    subscriptions(&world).await;
    removed(&world);
}

async fn streams(world: &World) {
    let none = world.run(&["stream", "ls"]);
    assert_eq!((none.code, &*none.stderr), (Some(0), "namespace shop has no streams\n"));
    let error = world.run(&["stream", "append", "orders", "tea"]).failed(1);
    assert_eq!(
        error,
        "error: there is no stream orders in namespace shop; create it with `pyramid stream create \
         orders`, or see `pyramid stream ls`\n"
    );

    let create = ["stream", "create", "orders", "--max-age", "90m", "--output", "json"];
    let mut create = world.command(&create);
    let mut created = create.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let remarks = Lines::new(created.stderr.take().unwrap());
    let waits = "shop/orders is there, but not ready yet: Pending: waiting for the operator";
    assert_eq!(remarks.next(), waits);
    world.set_ready("orders", "True", "Ready", "").await;
    let created = Ended::from(created.wait_with_output().unwrap()).json();
    assert_eq!(created, [json!({"name": "shop/orders", "stream_id": 7})]);
    let error = world.run(&["stream", "create", "orders"]).failed(1);
    assert!(error.starts_with("error: the stream shop/orders exists already; "), "{error}");
    world.run(&["stream", "create", "orders", "--if-missing"]).ok();
    let error = world.run(&["stream", "create", "other", "--chunk-bytes", "1"]).failed(1);
    assert!(error.contains("`kubectl edit pstr other`"), "{error}");

    // A full name says its namespace itself.
    let mut elsewhere = world.command(&["stream", "create", "shop/orders", "--if-missing"]);
    elsewhere.args(["--context", "no-such"]);
    let error = run(&mut elsewhere).failed(1);
    assert!(
        error.contains("give --context with a name of `kubectl config get-contexts`"),
        "{error}"
    );

    let no_bucket = "the default Writer has no bucket";
    world.set_ready("orders", "False", "NoObjectStorage", no_bucket).await;
    let error = world.run(&["stream", "read", "orders"]).failed(1);
    assert_eq!(
        error,
        "error: the stream shop/orders is not ready: NoObjectStorage: the default Writer has no \
         bucket; `pyramid install-check` looks for the cause\n"
    );
    let expected = "shop/orders is not ready: NoObjectStorage: the default Writer has no bucket\n";
    for prefix in ["", "or", "shop/or"] {
        let listed = world.run(&["stream", "ls", "--prefix", prefix]);
        assert_eq!((listed.code, &*listed.stderr), (Some(0), expected), "{prefix:?}");
    }
}

/// How long records are kept is a part of the object.
async fn retention(world: &World) {
    let objects: Api<Stream> = Api::namespaced(world.client.clone(), world.namespace);
    let declared = async || {
        let retention = objects.get("orders").await.unwrap().spec.retention;
        serde_json::to_value(retention).unwrap()
    };
    assert_eq!(declared().await, json!({"maxAgeSeconds": 5400}));
    let both = ["stream", "keep", "orders", "--max-age", "7d", "--max-bytes", "10GiB"];
    let kept = world.run(&both).ok();
    assert_eq!(kept, "records of shop/orders are kept for 1w, up to 10.0 GiB\n");
    assert_eq!(declared().await, json!({"maxAgeSeconds": 604_800, "maxBytes": "10Gi"}));
    world.run(&["stream", "keep", "orders", "--max-age", "1h"]).ok();
    assert_eq!(declared().await, json!({"maxAgeSeconds": 3600}));
    let error = world.run(&["stream", "keep", "orders", "--max-age", "59s"]).failed(1);
    assert!(error.contains("maxAgeSeconds"), "{error}");
    world.run(&["stream", "keep", "orders", "--forever"]).ok();
    assert_eq!(declared().await, Value::Null);
    let error = world.run(&["stream", "keep", "other", "--forever"]).failed(1);
    assert!(error.starts_with("error: there is no stream other in namespace shop; "), "{error}");
}

/// There is a stream without a bucket, no operator, and somebody who may do everything.
fn checked_parts(world: &World) {
    let checked = world.run(&["install-check", "--output", "json"]);
    assert_eq!((checked.code, &*checked.stderr), (Some(1), "error: broken: 3; see above\n"));
    let findings: Vec<Value> =
        checked.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let states: Vec<String> = findings
        .iter()
        .map(|one| format!("{} {}", one["check"].as_str().unwrap(), one["state"].as_str().unwrap()))
        .collect();
    let expected = [
        "kinds ok",
        "operator broken",
        "webhook broken",
        "rights ok",
        "issuer note",
        "writer note",
        "streams broken",
    ];
    assert_eq!(states, expected, "{findings:#?}");
    let mend = findings.last().unwrap()["mend"].as_str().unwrap();
    assert!(mend.ends_with("--set defaultWriter.spec.objectStorage.bucket=BUCKET"), "{mend}");
}

/// What the operator says of them is shown as a Writer alone would.
async fn subscriptions(world: &World) {
    let none = world.run(&["sub", "status"]);
    assert_eq!((none.code, &*none.stderr), (Some(0), "namespace shop has no subscriptions\n"));
    let subscriptions: Api<Subscription> = Api::namespaced(world.client.clone(), world.namespace);
    let object =
        json!({"metadata": {"name": "projector"}, "spec": {"streams": [{"name": "orders"}]}});
    let object = serde_json::from_value(object).unwrap();
    subscriptions.create(&PostParams::default(), &object).await.unwrap();
    let place = json!({"name": "orders", "namespace": "shop", "acceptedOffset": 1, "lagRecords": 2,
        "activePod": "web-0", "state": "RETRYING", "message": "record at offset 1: no such item"});
    let change = Patch::Merge(json!({"status": {"streams": [place], "conditions": [{
        "type": "Delivering", "status": "True", "reason": "Delivering", "message": "",
        "lastTransitionTime": "2030-01-01T00:00:00Z",
    }]}}));
    subscriptions.patch_status("projector", &PatchParams::default(), &change).await.unwrap();
    let status = world.run(&["sub", "status", "projector", "--output", "json"]).json();
    let expected = json!({
        "stream": "shop/orders", "state": "RETRYING", "accepted_offset": 1, "next_offset": 3,
        "lag": 2, "message": "record at offset 1: no such item", "retrying_seconds": null,
        "push_records": null,
    });
    assert_eq!(status[0]["pushers"][0]["streams"], json!([expected]));
    let error = world.run(&["sub", "status", "other"]).failed(1);
    assert_eq!(error, "error: there is no subscription other; `pyramid sub status` shows all\n");
}

fn removed(world: &World) {
    let removed = world.run(&["stream", "rm", "orders", "--yes"]).ok();
    assert!(
        removed.starts_with("removed stream shop/orders; as its deletionPolicy is Retain, its ")
    );
    let error = world.run(&["stream", "rm", "orders", "--yes"]).failed(1);
    assert!(error.starts_with("error: there is no stream orders in namespace shop; "), "{error}");
}

/// The whole way: a token, a certificate for it, and ports that the API server forwards.
async fn records(world: &World) {
    world.set_ready("orders", "True", "Ready", "").await;
    let _way = Way::open(world).await;
    // The Writer looks for its new certificate every few seconds.
    let append = || world.run(&["stream", "append", "orders", "tea", "coffee"]);
    let mut appended = append();
    let takes = async || {
        if appended.code != Some(0) {
            appended = append();
        }
        Ok(appended.code == Some(0))
    };
    let outcome = wait_until("the Writer takes records", SOON, takes).await;
    assert!(outcome.is_ok(), "{appended:?}");
    assert!(appended.stdout.starts_with("appended 2 records "), "{appended:?}");
    assert_eq!(world.run(&["stream", "read", "shop/orders"]).ok(), "tea\ncoffee\n");
    let listed = world.run(&["stream", "ls", "--output", "json"]).json();
    assert_eq!((&listed[0]["name"], &listed[0]["next_offset"]), (&json!("shop/orders"), &json!(2)));
    let error = world.run(&["stream", "append", "other", "tea"]).failed(1);
    assert!(error.starts_with("error: there is no stream other in namespace shop; "), "{error}");

    let mut follow = world.command(&["tail", "orders", "-n", "1", "-f"]);
    let mut following = follow.stdout(Stdio::piped()).spawn().map(Running).unwrap();
    let lines = Lines::new(following.0.stdout.take().unwrap());
    assert_eq!(lines.next(), "coffee");
    world.run(&["stream", "append", "orders", "milk"]).ok();
    assert_eq!(lines.next(), "milk");
    assert_eq!(following.interrupt().0, Some(0));

    let checked = world.run(&["install-check"]);
    assert!(checked.stdout.contains("ok      issuer    it gives certificates\n"), "{checked:?}");
    let key = data_path::key(&world.home.path().join(".cache"));
    assert_eq!(std::fs::metadata(key).unwrap().permissions().mode() & 0o777, 0o600);
    let error = world.run(&["stream", "info", "orders", "--service-account", "web"]).failed(1);
    assert!(error.contains("no service account web in namespace shop; choose another"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_right_is_told_with_the_command_that_gives_it() {
    let world = World::new("rights").await;
    // An account without any right, as a person with a token.
    world.account("alice").await;
    let request = json!({"metadata": {}, "spec": {"audiences": [], "expirationSeconds": 600}});
    let request = serde_json::from_value(request).unwrap();
    let accounts: Api<ServiceAccount> = Api::namespaced(world.client.clone(), world.namespace);
    let given = accounts.create_token_request("alice", &PostParams::default(), &request).await;
    let token = given.unwrap().status.unwrap().token;
    let kubeconfig = world.home.path().join("alice.kubeconfig");
    std::fs::write(&kubeconfig, with_token(&world.kubeconfig, &token)).unwrap();

    let flag = format!("--kubeconfig={}", kubeconfig.display());
    let error = world.run(&["stream", "append", "orders", "tea", &flag]).failed(1);
    let user = "system:serviceaccount:rights:alice";
    let command = format!(
        "`kubectl create rolebinding 'pyramid-use:{user}' --namespace rights \
         --clusterrole=pyramid-use --user='{user}'`"
    );
    assert!(error.contains("cannot get resource \"configmaps\""), "{error}");
    assert!(error.ends_with(&format!("; an administrator gives the right with {command}\n")));
}

/// The kubeconfig with a token in the place of its certificate.
fn with_token(kubeconfig: &Path, token: &str) -> String {
    let mut file: Value =
        serde_json::from_str(&std::fs::read_to_string(kubeconfig).unwrap()).unwrap();
    file["users"][0]["user"] = json!({"token": token});
    file.to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_writer_that_is_named_is_no_cluster() {
    let world = World::new("named").await;
    let error = world.run(&["stream", "ls", "--writer", "127.0.0.1:1"]).failed(1);
    assert!(error.starts_with("error: --writer and --data-dir name one Writer; "), "{error}");
    // Without a flag of a cluster the kubeconfig does not count.
    let mut named = command();
    named.args(["stream", "ls", "--writer", "127.0.0.1:1"]).env("KUBECONFIG", &world.kubeconfig);
    let error = run(named.current_dir(world.home.path())).failed(1);
    assert!(error.starts_with("error: nothing answers at 127.0.0.1:1: "), "{error}");
}
