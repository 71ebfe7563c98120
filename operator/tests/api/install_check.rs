//! Runs `pyramid install-check` against the chart and the operator's webhook, under real quotas,
//! `LimitRanges` and policies. A release owns objects of the whole cluster, so the test has its own
//! API server.

use std::fs::File;

use pyramid_e2e::cluster::ApiServer;
use pyramid_e2e::process::{
    CommandOutput, TestDir, capture_output, free_port, program, wait_until,
};
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use crate::test_env::{DEADLINE, connect};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const RELEASE: &str =
    "pyramid helm/pyramid --namespace pyramid-system --set defaultWriter.create=false";

struct Installation {
    server: ApiServer,
    dir: TestDir,
}

impl Installation {
    async fn try_run(&self, script: &str) -> CommandOutput {
        let programs = program("pyramid").unwrap().with_file_name("");
        let path = format!("PATH=\"{}:$PWD/.tools:$PATH\"", programs.display());
        let mut shell = Command::new("sh");
        shell
            .args(["-ec", &format!("{path}\n{script}")])
            .current_dir(ROOT)
            .env("KUBECONFIG", self.server.kubeconfig())
            .env("HOME", self.dir.join("."));
        capture_output(&mut shell, None).await.unwrap()
    }

    async fn run(&self, script: &str) {
        let output = self.try_run(script).await;
        assert!(output.success, "{script}: {output:?}");
    }

    /// Applies these objects in a namespace.
    async fn apply(&self, namespace: &str, items: &[Value]) {
        let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
        self.run(&format!(
            "kubectl apply -n {namespace} -f - <<'END'\n{list}\nEND"
        ))
        .await;
    }

    /// Creates a namespace with its service account and these objects.
    async fn create_namespace(&self, name: &str, items: &[Value]) {
        let namespace = object("v1", "Namespace", name, &json!({}));
        let account = json!({"apiVersion": "v1", "kind": "ServiceAccount",
            "metadata": {"name": "default"}});
        self.apply(name, &[&[namespace, account], items].concat())
            .await;
    }

    /// Installs the chart, and runs its operator on this machine.
    async fn install(&self) -> Child {
        let port = free_port().unwrap();
        self.run(&format!(
            r#"helm install {RELEASE} --create-namespace --no-hooks
            alias k='kubectl --namespace pyramid-system'
            k delete service pyramid-operator
            k create service externalname pyramid-operator --external-name localhost
            k patch mutatingwebhookconfiguration pyramid-sidecar-injector --type json -p \
              '[{{"op": "add", "path": "/webhooks/0/clientConfig/service/port", "value": {port}}}]'
            k patch deployment pyramid-operator --subresource status -p \
              '{{"status": {{"replicas": 2, "readyReplicas": 2, "availableReplicas": 2}}}}'
            k get configmap pyramid-operator -o 'jsonpath={{.data.settings\.yaml}}' >~/settings"#
        ))
        .await;
        let log = File::create(self.dir.join("operator.log")).unwrap();
        Command::new(env!("CARGO_BIN_EXE_pyramid-operator"))
            .env("KUBECONFIG", self.server.kubeconfig())
            .current_dir(self.dir.join("."))
            .args(["--pod-namespace=pyramid-system", "--pod-name=operator-0"])
            .arg(format!("--webhook-listen=127.0.0.1:{port}"))
            .args(["--issuer-listen=127.0.0.1:0", "--ops-listen=127.0.0.1:0"])
            .args(["--identity-dir=identity", "--settings=settings"])
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .kill_on_drop(true)
            .spawn()
            .unwrap()
    }

    /// Does what the quota controller would do.
    async fn enforce_quota(&self, namespace: &str, resource: &str, hard: &str, used: &str) {
        let status = json!({"status": {"hard": {resource: hard}, "used": {resource: used}}});
        self.run(&format!(
            "kubectl -n {namespace} create quota limits --hard={resource}={hard}
             kubectl -n {namespace} patch quota limits --subresource status -p '{status}'"
        ))
        .await;
    }

    /// Returns the flag with which the CLI acts as a service account.
    async fn login(&self, namespace: &str, account: &str) -> String {
        self.run(&format!(
            "token=$(kubectl -n {namespace} create token {account})
             cp $KUBECONFIG ~/{account} && export KUBECONFIG=~/{account}
             kubectl config set-credentials {account} --token=$token
             kubectl config set-context --current --user={account}"
        ))
        .await;
        format!("--kubeconfig ~/{account}")
    }

    /// Waits until the output has these texts, because admission reads from caches. The last line of
    /// the output is `exit CODE`.
    async fn expect(&self, flags: &str, texts: &[&str]) {
        let script = format!("pyramid install-check {flags} 2>&1 && echo exit 0 || echo exit $?");
        let mut printed = String::new();
        let matches = async || {
            printed = self.try_run(&script).await.stdout;
            Ok(texts.iter().all(|text| printed.contains(text)))
        };
        let waited = wait_until("the output is as expected", DEADLINE, matches).await;
        assert!(waited.is_ok(), "{flags}: expected {texts:?} in\n{printed}");
    }
}

fn object(version: &str, kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec})
}

fn template(annotations: &Value) -> Value {
    let amounts = json!({"cpu": "100m", "memory": "64Mi"});
    let container =
        json!({"name": "main", "image": "trusted/app", "resources": {"limits": amounts}});
    json!({
        "metadata": {"labels": {"app": "shop"}, "annotations": annotations},
        "spec": {"containers": [container]},
    })
}

fn workload(kind: &str, name: &str, annotations: &Value) -> Value {
    let selector = json!({"matchLabels": {"app": "shop"}});
    let spec = json!({"selector": selector, "template": template(annotations)});
    object("apps/v1", kind, name, &spec)
}

#[tokio::test]
async fn check_passes_only_if_a_pod_with_a_pusher_can_start() {
    let server = ApiServer::start(&[]).await.unwrap();
    connect(&server).await;
    let dir = TestDir::new().unwrap();
    let cluster = Installation { server, dir };
    let _operator = cluster.install().await;
    cluster.create_namespace("plain", &[]).await;
    let notice = "no check failed, but these were skipped: issuer\nexit 0";
    let passes = ["ok      webhook", "has no PrometheusRule CRD", notice];
    cluster.expect("-n plain", &passes).await;

    check_quotas(&cluster).await;
    check_limit_range(&cluster).await;
    check_policy(&cluster).await;
    check_jobs(&cluster).await;
    check_alerts(&cluster).await;
}

async fn check_quotas(cluster: &Installation) {
    cluster.create_namespace("quota", &[]).await;
    cluster.enforce_quota("quota", "limits.cpu", "4", "0").await;
    let refused = [
        "FAILED  webhook        a test Pod is refused because of its pusher",
        "must specify limits.cpu for: pyramid-pusher; set the annotation",
        "--set pusher.resources.limits.cpu=500m",
        "exit 3",
    ];
    cluster.expect("-n quota", &refused).await;

    // The remedy for one workload counts, although a test Pod is still refused.
    let mut annotations =
        json!({"pyramid.dev/append": "orders", "pyramid.dev/pusher-cpu-limit": "1"});
    let mut set = workload("StatefulSet", "fits", &annotations);
    let claim =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": 1}}});
    set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": claim}]);
    set["spec"]["template"]["spec"]["containers"][0]["volumeMounts"] =
        json!([{"name": "data", "mountPath": "/data"}]);
    cluster.apply("quota", &[set]).await;
    let passes = ["admits a new Pod of StatefulSet fits\n", "exit 0"];
    cluster.expect("-n quota", &passes).await;

    annotations["pyramid.dev/pusher-cpu-limit"] = json!("4");
    let large = workload("Deployment", "large", &annotations);
    annotations["pyramid.dev/pusher-cpu-limit"] = json!("much");
    let invalid = workload("DaemonSet", "invalid", &annotations);
    cluster.apply("quota", &[large, invalid]).await;
    let refused = [
        "FAILED  webhook        a new Pod of Deployment large does not fit into a quota",
        "FAILED  webhook        a new Pod of DaemonSet invalid is refused: ",
        "exit 3",
    ];
    cluster.expect("-n quota", &refused).await;
}

/// The minimum also refuses the container of the first test Pod.
async fn check_limit_range(cluster: &Installation) {
    let limits = json!({"limits": [{"type": "Container", "min": {"cpu": "50m"}}]});
    let range = object("v1", "LimitRange", "minimum", &limits);
    cluster.create_namespace("range", &[range]).await;
    let refused = ["because of its pusher", "but request is 20m", "exit 3"];
    cluster.expect("-n range", &refused).await;
}

/// A policy for images refuses the made-up Pod, which says nothing about the pusher.
async fn check_policy(cluster: &Installation) {
    let version = "admissionregistration.k8s.io/v1";
    let policy = |containers: &str| {
        let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"],
            "resources": ["pods"]});
        let expression = format!("({containers}).all(c, c.image.startsWith('trusted/'))");
        let spec = json!({
            "matchConstraints": {"resourceRules": [rule]},
            "validations": [{"expression": expression, "message": "untrusted image"}],
        });
        object(version, "ValidatingAdmissionPolicy", "images", &spec)
    };
    let selector = json!({"matchLabels": {"kubernetes.io/metadata.name": "policy"}});
    let binding = json!({"policyName": "images", "validationActions": ["Deny"],
        "matchResources": {"namespaceSelector": selector}});
    let binding = object(
        version,
        "ValidatingAdmissionPolicyBinding",
        "images",
        &binding,
    );
    let objects = [policy("object.spec.containers"), binding];
    cluster.create_namespace("policy", &objects).await;
    let unknown = [
        "skipped webhook        a test Pod cannot be created, even without a pusher",
        "it is unknown whether a Pod with a pusher can start",
        "exit 1",
    ];
    cluster.expect("-n policy", &unknown).await;

    let web = workload("Deployment", "web", &json!({}));
    cluster.apply("policy", &[web]).await;
    cluster
        .expect("-n policy", &["ok      webhook", "exit 0"])
        .await;

    let all = policy("object.spec.containers + object.spec.?initContainers.orValue([])");
    cluster.apply("policy", &[all]).await;
    let refused = ["because of its pusher", "untrusted image", "exit 3"];
    cluster.expect("-n policy", &refused).await;
}

async fn check_jobs(cluster: &Installation) {
    let outbox = json!({"pyramid.dev/outbox": "orders", "pyramid.dev/outbox-secret": "db"});
    let mut pod = template(&outbox);
    pod["spec"]["restartPolicy"] = json!("Never");
    let spec = json!({"schedule": "@daily", "jobTemplate": {"spec": {"template": pod}}});
    let job = object("batch/v1", "CronJob", "import", &spec);
    cluster.create_namespace("jobs", &[job]).await;
    let unsent = [
        "FAILED  senders        CronJob import has an outbox for jobs/orders, which no lasting",
        "docs/examples/outbox-sender/",
        "exit 3",
    ];
    cluster.expect("-n jobs", &unsent).await;

    // This user may do everything that the CLI needs, but cannot see the CronJob.
    cluster
        .run(
            "kubectl -n jobs create role pods --verb=create,list --resource=pods
             kubectl -n jobs create rolebinding pods --role=pods --serviceaccount=jobs:default
             for role in pyramid-use pyramid-connect; do
               kubectl create clusterrolebinding $role --clusterrole=$role \
                 --serviceaccount=jobs:default
             done",
        )
        .await;
    let user = cluster.login("jobs", "default").await;
    let unknown = ["ok      webhook", "skipped senders", "exit 1"];
    cluster.expect(&format!("-n jobs {user}"), &unknown).await;

    let sender = workload("Deployment", "sender", &outbox);
    cluster.apply("jobs", &[sender]).await;
    cluster
        .expect("-n jobs", &["ok      senders", "exit 0"])
        .await;
}

/// Runs with the permissions of `helm test`.
async fn check_alerts(cluster: &Installation) {
    let definitions = ["PrometheusRule", "PodMonitor"].map(|kind| {
        let plural = format!("{}s", kind.to_lowercase());
        let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        let spec = json!({
            "group": "monitoring.coreos.com", "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": schema}}],
        });
        let name = format!("{plural}.monitoring.coreos.com");
        object(
            "apiextensions.k8s.io/v1",
            "CustomResourceDefinition",
            &name,
            &spec,
        )
    });
    cluster.apply("default", &definitions).await;
    let apply = |flags: &str| format!("helm template {RELEASE} {flags} | kubectl apply -f -");
    let test = "--set selfTest.namespace=plain -s templates/tests/self-test.yaml";
    cluster.run(&apply(test)).await;
    let user = cluster.login("pyramid-system", "pyramid-self-test").await;
    let flags = format!("-n pyramid-system --injected-namespace=plain {user}");
    let values = "--set monitoring.rules.enabled=true,monitoring.podMonitor.enabled=true";
    let missing = ["ok      webhook", "info    alerts", values];
    cluster.expect(&flags, &missing).await;

    let monitoring = "-s templates/prometheusrule.yaml -s templates/podmonitor.yaml";
    cluster.run(&apply(&format!("{values} {monitoring}"))).await;
    cluster.expect(&flags, &["ok      alerts"]).await;
}
