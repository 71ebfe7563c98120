//! Runs the CLI against a real API server without controllers, checking its requests and its error
//! messages. `make api-tools` installs the server.

mod data_path;
mod install_check;
mod socks;
mod subscriptions;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use http::Request;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, ServiceAccount};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config, ResourceExt};
use pyramid_crds::{Stream, Subscription, Writer, annotation, definition};
use pyramid_e2e::cluster::ApiServer;
use pyramid_e2e::process::wait_until;
use serde_json::{Value, json};
use tempfile::TempDir;

use self::data_path::DataPathFixture;
use crate::harness::{ChildGuard, CommandOutput, OutputLines, command, run};

/// The timeout is long because the API server creates its built-in objects at startup.
const TIMEOUT: Duration = Duration::from_secs(120);
const INSTALL_COMMAND: &str = concat!(
    "helm install pyramid oci://REGISTRY/charts/pyramid --version ",
    env!("CARGO_PKG_VERSION"),
    " --namespace pyramid-system --create-namespace"
);

/// A namespace on the API server that all tests in this file share.
struct TestCluster {
    client: Client,
    kubeconfig: PathBuf,
    namespace: &'static str,
    /// An empty home directory.
    home: TempDir,
}

impl TestCluster {
    async fn new(namespace: &'static str) -> Self {
        let kubeconfig = ApiServer::shared().await.unwrap().kubeconfig();
        let file = Kubeconfig::read_from(&kubeconfig).unwrap();
        let config = Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await;
        let client = Client::try_from(config.unwrap()).unwrap();
        // The server accepts requests before it has created the default roles.
        wait_until("the API server is ready", TIMEOUT, async || {
            let request = Request::get("/readyz").body(Vec::new())?;
            Ok(client
                .request_text(request)
                .await
                .is_ok_and(|body| body == "ok"))
        })
        .await
        .unwrap();
        let namespaces: Api<Namespace> = Api::all(client.clone());
        let object: Namespace =
            serde_json::from_value(json!({"metadata": {"name": namespace}})).unwrap();
        namespaces
            .create(&PostParams::default(), &object)
            .await
            .unwrap();
        Self {
            client,
            kubeconfig,
            namespace,
            home: tempfile::tempdir().unwrap(),
        }
    }

    /// Returns a command with a kubeconfig, for this namespace.
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = command();
        command
            .args(arguments)
            .args(["--namespace", self.namespace]);
        // Like kubectl, the CLI skips files that do not exist.
        let files = [self.home.path().join("missing"), self.kubeconfig.clone()];
        command.env("KUBECONFIG", std::env::join_paths(files).unwrap());
        command.env("HOME", self.home.path());
        command.env_remove("XDG_CACHE_HOME");
        command.current_dir(self.home.path());
        command
    }

    fn run(&self, arguments: &[&str]) -> CommandOutput {
        run(&mut self.command(arguments))
    }

    async fn install_crds(&self) {
        let definitions: Api<CustomResourceDefinition> = Api::all(self.client.clone());
        for definition in definition::all() {
            let object = serde_json::from_value(definition.object).unwrap();
            definitions
                .create(&PostParams::default(), &object)
                .await
                .unwrap();
        }
        let streams: Api<Stream> = Api::all(self.client.clone());
        let subscriptions: Api<Subscription> = Api::all(self.client.clone());
        let all = ListParams::default();
        let served =
            async || Ok(streams.list(&all).await.is_ok() && subscriptions.list(&all).await.is_ok());
        wait_until("the CRDs are served", TIMEOUT, served)
            .await
            .unwrap();
    }

    async fn create_service_account(&self, name: &str) {
        let accounts: Api<ServiceAccount> = Api::namespaced(self.client.clone(), self.namespace);
        let account = serde_json::from_value(json!({"metadata": {"name": name}})).unwrap();
        accounts
            .create(&PostParams::default(), &account)
            .await
            .unwrap();
    }

    /// Returns the flag that acts as a new user without permissions. A service account with a token
    /// represents the user.
    async fn user_flag(&self, name: &str) -> String {
        self.create_service_account(name).await;
        let request = json!({"metadata": {}, "spec": {"audiences": [], "expirationSeconds": 600}});
        let request = serde_json::from_value(request).unwrap();
        let accounts: Api<ServiceAccount> = Api::namespaced(self.client.clone(), self.namespace);
        let created = accounts
            .create_token_request(name, &PostParams::default(), &request)
            .await;
        let token = created.unwrap().status.unwrap().token;
        let kubeconfig = self.home.path().join(format!("{name}.kubeconfig"));
        std::fs::write(&kubeconfig, kubeconfig_with_token(&self.kubeconfig, &token)).unwrap();
        format!("--kubeconfig={}", kubeconfig.display())
    }

    /// Sets the status of a Stream as the operator would.
    async fn set_ready(&self, name: &str, status: &str, reason: &str, message: &str) {
        let streams: Api<Stream> = Api::namespaced(self.client.clone(), self.namespace);
        let exists = async || Ok(streams.get_opt(name).await?.is_some());
        wait_until("the Stream exists", TIMEOUT, exists)
            .await
            .unwrap();
        let generation = streams.get(name).await.unwrap().metadata.generation;
        let conditions = ["Ready", "Available", "Programmed"].map(|kind| {
            json!({
                "type": kind, "status": status, "reason": reason, "message": message,
                "observedGeneration": generation, "lastTransitionTime": "2030-01-01T00:00:00Z",
            })
        });
        let change = json!({"status": {"streamID": 7, "conditions": conditions}});
        let change = Patch::Merge(change);
        streams
            .patch_status(name, &PatchParams::default(), &change)
            .await
            .unwrap();
    }
}

/// CRDs are cluster-scoped, so a single test covers the cluster before and after installing them.
#[tokio::test(flavor = "multi_thread")]
async fn streams_are_managed_as_kubernetes_objects() {
    let cluster = TestCluster::new("shop").await;
    for arguments in [
        &["stream", "ls"][..],
        &["stream", "create", "orders"],
        &["stream", "tail", "orders"],
        &["sub", "status"],
    ] {
        let error = cluster.run(arguments).expect_failure(1);
        let prefix = format!(
            "error: Pyramid is not installed in this cluster; install it with `{INSTALL_COMMAND} "
        );
        assert!(error.starts_with(&prefix), "{arguments:?}: {error}");
    }
    let checked = cluster.run(&["install-check", "--output", "json"]);
    assert_eq!(
        (checked.code, &*checked.stderr),
        (Some(3), "error: 1 of the checks failed; see above\n")
    );
    let finding: Value = serde_json::from_str(&checked.stdout).unwrap();
    assert_eq!(
        (&finding["check"], &finding["state"]),
        (&json!("crds"), &json!("failed"))
    );
    assert!(
        finding["fix"]
            .as_str()
            .unwrap()
            .starts_with(INSTALL_COMMAND),
        "{finding}"
    );

    cluster.install_crds().await;
    check_stream_commands(&cluster).await;
    check_retention(&cluster).await;
    check_reattached_records_are_kept(&cluster).await;
    // Even a dry-run Pod needs its service account.
    cluster.create_service_account("default").await;
    install_check(&cluster);
    check_data_path(&cluster).await;
    remove_stream(&cluster);
    check_keys(&cluster).await;
}

async fn check_stream_commands(cluster: &TestCluster) {
    let none = cluster.run(&["stream", "ls"]);
    assert_eq!(
        (none.code, &*none.stderr),
        (Some(0), "no streams found in namespace shop\n")
    );
    let error = cluster
        .run(&["stream", "append", "orders", "tea"])
        .expect_failure(1);
    assert_eq!(
        error,
        "error: stream orders not found in namespace shop; create it with `pyramid stream create \
         orders --namespace shop --context pyramid`, or list streams with `pyramid stream ls \
         --namespace shop --context pyramid`\n"
    );

    let create = [
        "stream",
        "create",
        "orders",
        "--max-age",
        "90m",
        "--output",
        "json",
    ];
    let mut create = cluster.command(&create);
    let mut created = create
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let notices = OutputLines::new(created.stderr.take().unwrap());
    let notice = "waiting for shop/orders to become ready: Pending: Waiting for the operator";
    assert_eq!(notices.next(), notice);
    cluster.set_ready("orders", "True", "Ready", "").await;
    let created = CommandOutput::from(created.wait_with_output().unwrap()).json();
    assert_eq!(created, [json!({"name": "shop/orders", "stream_id": 7})]);
    cluster.set_ready("orders", "True", "Ready", "").await;
    let error = cluster
        .run(&["stream", "create", "orders"])
        .expect_failure(1);
    assert!(
        error.starts_with("error: stream shop/orders already exists; "),
        "{error}"
    );
    cluster
        .run(&["stream", "create", "orders", "--if-not-exists"])
        .ok();
    let error = cluster
        .run(&["stream", "create", "other", "--chunk-bytes", "1"])
        .expect_failure(1);
    assert!(
        error.contains("`kubectl edit pstr other --namespace shop`"),
        "{error}"
    );

    // An unknown context is reported, even for a qualified stream name.
    let mut other_context =
        cluster.command(&["stream", "create", "shop/orders", "--if-not-exists"]);
    other_context.args(["--context", "no-such"]);
    let error = run(&mut other_context).expect_failure(1);
    assert!(
        error.contains("pass --context with a name from `kubectl config get-contexts`"),
        "{error}"
    );

    let no_writer = "there is no default Writer";
    cluster
        .set_ready("orders", "False", "NoDefaultWriter", no_writer)
        .await;
    let error = cluster.run(&["stream", "read", "orders"]).expect_failure(1);
    assert_eq!(
        error,
        "error: stream shop/orders is not ready: NoDefaultWriter: there is no default \
         Writer; run `pyramid install-check --namespace shop --context pyramid` to diagnose\n"
    );
    let expected = "shop/orders is not ready: NoDefaultWriter: there is no default Writer\n";
    for prefix in ["", "or", "shop/or"] {
        let listed = cluster.run(&["stream", "ls", "--prefix", prefix]);
        assert_eq!(
            (listed.code, &*listed.stderr),
            (Some(0), expected),
            "{prefix:?}"
        );
    }
}

/// Retention is stored in the Stream object.
async fn check_retention(cluster: &TestCluster) {
    let objects: Api<Stream> = Api::namespaced(cluster.client.clone(), cluster.namespace);
    let stored = async || {
        let retention = objects.get("orders").await.unwrap().spec.retention;
        serde_json::to_value(retention).unwrap()
    };
    assert_eq!(stored().await, json!({"maxAgeSeconds": 5400}));
    // The Stream has no Writer to ask.
    let preview = cluster.run(&["stream", "set-retention", "orders", "--max-age", "1h"]);
    let expected = "the retention changes from [90m] to [1h]\nwarning: the effect on the records";
    assert!(preview.stderr.starts_with(expected), "{preview:?}");
    let both = [
        "stream",
        "set-retention",
        "--yes",
        "orders",
        "--max-age",
        "7d",
        "--max-bytes",
        "10GiB",
    ];
    let printed = cluster.run(&both).ok();
    assert_eq!(
        printed,
        "set retention of shop/orders to 1w, at most 10.0 GiB\n"
    );
    assert_eq!(
        stored().await,
        json!({"maxAgeSeconds": 604_800, "maxBytes": "10Gi"})
    );
    cluster
        .run(&[
            "stream",
            "set-retention",
            "--yes",
            "orders",
            "--max-age",
            "1h",
        ])
        .ok();
    assert_eq!(stored().await, json!({"maxAgeSeconds": 3600}));
    let error = cluster
        .run(&[
            "stream",
            "set-retention",
            "--yes",
            "orders",
            "--max-age",
            "59s",
        ])
        .expect_failure(1);
    assert!(error.contains("maxAgeSeconds"), "{error}");
    cluster
        .run(&["stream", "set-retention", "--yes", "orders", "--forever"])
        .ok();
    assert_eq!(stored().await, Value::Null);
    let error = cluster
        .run(&["stream", "set-retention", "--yes", "other", "--forever"])
        .expect_failure(1);
    assert!(
        error.starts_with("error: stream other not found in namespace shop; "),
        "{error}"
    );
}

async fn check_reattached_records_are_kept(cluster: &TestCluster) {
    let objects: Api<Stream> = Api::namespaced(cluster.client.clone(), cluster.namespace);
    let create = |age| cluster.command(&["stream", "create", "old", "--max-age", age]);
    let error = run(&mut create("59s")).expect_failure(1);
    assert!(error.contains("maxAgeSeconds"), "{error}");
    assert!(objects.get_opt("old").await.unwrap().is_none());

    let created = create("1h").stderr(Stdio::piped()).spawn().unwrap();
    cluster.set_ready("old", "True", "Reattached", "").await;
    let error = CommandOutput::from(created.wait_with_output().unwrap()).stderr;
    assert!(
        error.contains("`pyramid stream set-retention old --namespace shop --context pyramid`"),
        "{error}"
    );
    assert_eq!(objects.get("old").await.unwrap().spec.retention, None);
    cluster.run(&["stream", "rm", "old", "--yes"]).ok();
}

/// Runs `install-check` as an administrator, with no operator and a stream that has no Writer.
fn install_check(cluster: &TestCluster) {
    let checked = cluster.run(&["install-check", "--output", "json"]);
    assert_eq!(
        (checked.code, &*checked.stderr),
        (Some(3), "error: 3 of the checks failed; see above\n")
    );
    let findings: Vec<Value> = checked
        .stdout
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let states: Vec<String> = findings
        .iter()
        .map(|one| {
            format!(
                "{} {}",
                one["check"].as_str().unwrap(),
                one["state"].as_str().unwrap()
            )
        })
        .collect();
    let expected = "crds ok, operator failed, webhook failed, rbac ok, issuer skipped, \
                    writer info, alerts info, streams failed";
    assert_eq!(states.join(", "), expected, "{findings:#?}");
    let fix = findings.last().unwrap()["fix"].as_str().unwrap();
    assert!(
        fix.ends_with("--set defaultWriter.spec.objectStore.bucket=BUCKET --kube-context pyramid"),
        "{fix}"
    );
}

fn remove_stream(cluster: &TestCluster) {
    let error = cluster.run(&["stream", "rm", "orders"]).expect_failure(1);
    assert!(
        error.contains("nothing was changed; pass --yes to confirm"),
        "{error}"
    );
    let printed = cluster.run(&["stream", "rm", "orders", "--yes"]).ok();
    assert!(printed.starts_with("removed stream shop/orders (deletionPolicy Retain): the Writer "));
    let error = cluster
        .run(&["stream", "rm", "orders", "--yes"])
        .expect_failure(1);
    assert!(
        error.starts_with("error: stream orders not found in namespace shop; "),
        "{error}"
    );
}

/// The keys come from the Writer's status, and the window is ended through an annotation.
async fn check_keys(cluster: &TestCluster) {
    let object = json!({"metadata": {"name": "own"}, "spec": {"objectStore": {"bucket": "abc"}}});
    data_path::create::<Writer>(cluster, cluster.namespace, object).await;
    let error = cluster.run(&["keys", "status"]).expect_failure(1);
    assert_eq!(
        error,
        "error: the Writer has no leader; see `pyramid replica list --namespace shop --context pyramid`\n"
    );

    let writers: Api<Writer> = Api::namespaced(cluster.client.clone(), cluster.namespace);
    let report = async |token: &str, epoch: u64, until: Option<&str>| {
        let keys = json!([
            {"id": "1", "active": false, "unused": until.is_none(), "streamCount": 0, "neededUntilTime": until},
            {"id": "2", "active": true, "unused": false, "streamCount": 3},
        ]);
        let status =
            json!({"status": {"epoch": epoch, "recoveryWindowToken": token, "keys": keys}});
        writers
            .patch_status("own", &PatchParams::default(), &Patch::Merge(status))
            .await
            .unwrap();
    };
    report("first", 0, Some("2030-01-01T00:00:00Z")).await;
    let printed = cluster.run(&["keys", "status"]).ok();
    let note = "key 1 is needed until about 2030-01-01T00:00:00.000Z\n";
    assert!(
        printed.contains("retiring") && printed.ends_with(note),
        "{printed}"
    );

    // Runs the command, and changes the status as the operator would once `token` is requested.
    let end_window = async |token: &str, next_token: &str, epoch: u64| {
        let mut command = cluster.command(&["keys", "end-window", "shop/own", "--yes"]);
        let child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let is_requested = async || {
            let writer = writers.get("own").await?;
            Ok(writer
                .annotations()
                .get(annotation::END_RECOVERY_WINDOW)
                .is_some_and(|it| it == token))
        };
        wait_until("the end is requested", TIMEOUT, is_requested)
            .await
            .unwrap();
        report(next_token, epoch, None).await;
        CommandOutput::from(child.wait_with_output().unwrap())
    };
    let ended = end_window("first", "second", 0).await;
    let expected = "ended the recovery window; key 1 is unused; key 2 stays in use\n";
    assert_eq!(
        (ended.code, &*ended.stdout),
        (Some(0), expected),
        "{ended:?}"
    );
    let error = cluster
        .run(&["keys", "end-window", "shop/own", "--yes"])
        .expect_failure(1);
    assert!(error.starts_with("error: no key is retiring"), "{error}");
    report("second", 0, Some("2030-01-01T00:00:00Z")).await;
    let cancelled = end_window("second", "third", 1).await;
    assert_eq!(cancelled.code, Some(1));
    assert!(
        cancelled.stderr.ends_with("which cancels the request\n"),
        "{cancelled:?}"
    );
}

/// Covers the whole data path: token, certificate and port forwarding.
async fn check_data_path(cluster: &TestCluster) {
    cluster.set_ready("orders", "True", "Ready", "").await;
    let fixture = DataPathFixture::open(cluster).await;
    // The Writer reloads its certificate every few seconds.
    let append = || cluster.run(&["stream", "append", "orders", "tea", "coffee"]);
    let mut appended = append();
    let accepts = async || {
        if appended.code != Some(0) {
            appended = append();
        }
        Ok(appended.code == Some(0))
    };
    let outcome = wait_until("the Writer accepts records", TIMEOUT, accepts).await;
    assert!(outcome.is_ok(), "{appended:?}");
    assert!(
        appended.stdout.starts_with("appended 2 records "),
        "{appended:?}"
    );
    assert_eq!(
        cluster.run(&["stream", "read", "shop/orders"]).ok(),
        "tea\ncoffee\n"
    );
    let listed = cluster.run(&["stream", "ls", "--output", "json"]).json();
    assert_eq!(
        (&listed[0]["name"], &listed[0]["next_offset"]),
        (&json!("shop/orders"), &json!(2))
    );
    let error = cluster
        .run(&["stream", "append", "other", "tea"])
        .expect_failure(1);
    assert!(
        error.starts_with("error: stream other not found in namespace shop; "),
        "{error}"
    );

    let preview = cluster.run(&["stream", "set-retention", "orders", "--max-age", "1h"]);
    let expected = "the retention changes from [unlimited] to [1h]\nthis discards about 0 of 2 \
                    records, which expire within a minute\n";
    assert!(preview.stderr.starts_with(expected), "{preview:?}");
    let error = cluster
        .run(&["stream", "set-retention", "orders", "--max-age", "59s"])
        .expect_failure(1);
    assert!(
        error.starts_with("error: ") && error.contains("60"),
        "{error}"
    );

    let mut follow = cluster.command(&["stream", "tail", "orders", "--last", "1", "-f"]);
    let mut following = follow
        .stdout(Stdio::piped())
        .spawn()
        .map(ChildGuard)
        .unwrap();
    let lines = OutputLines::new(following.0.stdout.take().unwrap());
    assert_eq!(lines.next(), "coffee");
    cluster.run(&["stream", "append", "orders", "milk"]).ok();
    assert_eq!(lines.next(), "milk");
    assert_eq!(following.interrupt().0, Some(0));

    socks::check(cluster).await;
    check_all_namespaces(cluster).await;

    let checked = cluster.run(&["install-check"]);
    assert!(
        checked
            .stdout
            .contains("ok      issuer         certificates are issued\n"),
        "{checked:?}"
    );
    let key = data_path::cached_key_path(&cluster.home.path().join(".cache"));
    assert_eq!(
        std::fs::metadata(key).unwrap().permissions().mode() & 0o777,
        0o600
    );
    let error = cluster
        .run(&["stream", "info", "orders", "--service-account", "web"])
        .expect_failure(1);
    assert!(
        error.contains("service account web not found in namespace shop; choose"),
        "{error}"
    );
    subscriptions::check(cluster).await;
    Box::pin(install_check::check(&fixture)).await;
}

/// A namespace that cannot be listed is reported, and does not hide the others.
async fn check_all_namespaces(shop: &TestCluster) {
    let bank = TestCluster::new("bank").await;
    let stream = serde_json::from_value(json!({"metadata": {"name": "loans"}, "spec": {}}));
    let streams: Api<Stream> = Api::namespaced(bank.client.clone(), bank.namespace);
    streams
        .create(&PostParams::default(), &stream.unwrap())
        .await
        .unwrap();
    let list = |prefix| {
        let arguments = ["stream", "ls", "-A", "--prefix", prefix, "--output", "json"];
        // The certificate of `shop` is cached in its home directory.
        let listed = run(bank.command(&arguments).env("HOME", shop.home.path()));
        let name = |line| serde_json::from_str::<Value>(line).unwrap()["name"].to_string();
        (
            listed.code,
            listed.stdout.lines().map(name).collect::<String>(),
            listed.stderr,
        )
    };
    let orders = || "\"shop/orders\"".to_owned();
    let pending = "bank/loans is not ready: Pending: Waiting for the operator\n";
    assert_eq!(list(""), (Some(0), orders(), pending.to_owned()));
    assert_eq!(list("bank/"), (Some(0), String::new(), pending.to_owned()));

    let maps: Api<ConfigMap> = Api::namespaced(bank.client.clone(), bank.namespace);
    let broken = json!({"metadata": {"name": "pyramid-bootstrap"}, "data": {"other": ""}});
    maps.create(
        &PostParams::default(),
        &serde_json::from_value(broken).unwrap(),
    )
    .await
    .unwrap();
    let (code, names, error) = list("");
    assert_eq!((code, names), (Some(1), orders()));
    assert!(
        error.starts_with("error: list namespace bank: ConfigMap "),
        "{error}"
    );
    assert_eq!(list("or"), (Some(0), orders(), String::new()));
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_role_is_reported_with_a_grant_command() {
    let cluster = TestCluster::new("rbac").await;
    let flag = cluster.user_flag("alice").await;
    let error = cluster
        .run(&["stream", "append", "orders", "tea", &flag])
        .expect_failure(1);
    let user = "system:serviceaccount:rbac:alice";
    let command = format!(
        "`kubectl create rolebinding 'pyramid-use:{user}' --namespace rbac \
         --clusterrole=pyramid-use --user='{user}'`"
    );
    assert!(
        error.contains("cannot get resource \"configmaps\""),
        "{error}"
    );
    assert!(error.ends_with(&format!(
        "; an administrator can grant access with {command}\n"
    )));

    let error = cluster
        .run(&["stream", "ls", "-A", &flag])
        .expect_failure(1);
    let command = format!(
        "`kubectl create clusterrolebinding 'pyramid-view:{user}' --clusterrole=pyramid-view \
         --user='{user}'`\n"
    );
    assert!(error.ends_with(&command), "{error}");
}

/// Returns the kubeconfig with its client certificate replaced by a token.
fn kubeconfig_with_token(kubeconfig: &Path, token: &str) -> String {
    let mut file: Value =
        serde_json::from_str(&std::fs::read_to_string(kubeconfig).unwrap()).unwrap();
    file["users"][0]["user"] = json!({"token": token});
    file.to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn writer_flag_excludes_the_cluster() {
    let cluster = TestCluster::new("named").await;
    let error = cluster
        .run(&["stream", "ls", "--writer", "127.0.0.1:1"])
        .expect_failure(1);
    assert!(
        error.starts_with("error: --writer and --data-dir (or "),
        "{error}"
    );
    // Without a cluster flag, the kubeconfig is ignored.
    let mut named = command();
    named
        .args(["stream", "ls", "--writer", "127.0.0.1:1"])
        .env("KUBECONFIG", &cluster.kubeconfig);
    let error = run(named.current_dir(cluster.home.path())).expect_failure(1);
    assert!(
        error.starts_with("error: cannot connect to 127.0.0.1:1: "),
        "{error}"
    );
}
