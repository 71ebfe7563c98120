//! Installs and upgrades the chart with Helm 3 and 4, and with imitations of AKS, GKE and
//! `OpenShift`. A release owns objects of the whole cluster, so each test has its own API server.

use k8s_openapi::api::batch::v1::Job;
use kube::api::{Patch, PatchParams};
use pyramid_e2e::cluster::ApiServer;
use pyramid_e2e::process::{TestDir, wait_until};
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::task::JoinSet;

use crate::program::OperatorProcess;
use crate::test_env::{DEADLINE, connect};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const NAMESPACE: &str = "default";
/// The directories with each version of `helm`.
const HELM_3: &str = ".tools/helm3";
const HELM_4: &str = ".tools";
const UPGRADE: &str = "helm upgrade --install pyramid helm/pyramid -f helm/pyramid/ci/minimal.yaml";
/// The resources that the installation guide gives for GKE Autopilot.
const AUTOPILOT_RESOURCES: &str =
    r#"{"requests": {"cpu": "500m", "memory": "512Mi"}, "limits": {"memory": "1Gi"}}"#;
/// Leaves a CRD as an earlier release would have installed it.
const OUTDATE_CRD: &str = r#"kubectl patch crd streams.pyramid.dev --type=json \
    -p '[{"op": "remove", "path": "/spec/versions/0/additionalPrinterColumns"}]'"#;

struct Cloud {
    server: ApiServer,
    helm: &'static str,
    home: tempfile::TempDir,
    _job_controller: JoinSet<()>,
}

impl Cloud {
    async fn start(helm: &'static str) -> Self {
        let admission =
            format!("--admission-control-config-file={ROOT}/operator/tests/clouds/admission.yaml");
        let server = ApiServer::start(&[admission]).await.unwrap();
        let mut job_controller = JoinSet::new();
        job_controller.spawn(complete_release_checks(connect(&server).await));
        Self {
            server,
            helm,
            home: tempfile::tempdir().unwrap(),
            _job_controller: job_controller,
        }
    }

    /// Runs a shell command, and returns its output or its error message.
    async fn try_run(&self, command: &str) -> Result<String, String> {
        let output = Command::new("sh")
            .args([
                "-ec",
                &format!("PATH=\"$PWD/{}:$PWD/.tools:$PATH\"; {command}", self.helm),
            ])
            .current_dir(ROOT)
            .env("KUBECONFIG", self.server.kubeconfig())
            .env("HOME", self.home.path())
            .output()
            .await
            .unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if output.status.success() {
            Ok(text(output.stdout))
        } else {
            Err(text(output.stderr))
        }
    }

    async fn run(&self, command: &str) -> String {
        self.try_run(command)
            .await
            .unwrap_or_else(|error| panic!("{command}: {error}"))
    }

    /// Repeats a command until the API server's caches let it succeed.
    async fn retry(&self, command: &str) -> String {
        let mut last = Err(String::new());
        let succeeds = async || {
            last = self.try_run(command).await;
            Ok(last.is_ok())
        };
        let waited = wait_until(command, DEADLINE, succeeds).await;
        last.unwrap_or_else(|error| panic!("{waited:?}: {error}"))
    }

    async fn get(&self, object: &str) -> Value {
        serde_json::from_str(&self.retry(&format!("kubectl get {object} -o json")).await).unwrap()
    }

    /// Expects `command` to fail, runs the command that its error quotes, and tries again.
    async fn follow_advice(&self, command: &str) {
        let error = self.try_run(command).await.unwrap_err();
        let advice = error
            .split('`')
            .nth(1)
            .unwrap_or_else(|| panic!("no advice in {error}"));
        let advice = advice
            .replace("CHART", "helm/pyramid")
            .replace("NAMESPACE", NAMESPACE);
        self.run(&advice.replace("NAME", "default")).await;
        self.run(command).await;
    }

    /// Returns the Pod templates of the operator, the hooks and the default Writer.
    async fn pods(&self) -> Vec<Value> {
        let settings = self.get("configmap/pyramid-operator").await;
        let settings = settings["data"]["settings.yaml"].as_str().unwrap();
        let directory = TestDir::new().unwrap();
        let _operator = OperatorProcess {
            namespace: NAMESPACE,
            kubeconfig: &self.server.kubeconfig(),
            // This lease is long enough for a busy machine.
            settings: &settings.replace("waits:\n", "waits:\n  leaseSeconds: 140\n"),
            ops_port: 0,
        }
        .start(&directory);
        let mut writer = self.get("statefulset/default-writer").await["spec"]["template"].take();
        writer["spec"]["volumes"]
            .as_array_mut()
            .unwrap()
            .push(json!({"name": "data"}));
        let operator = self.get("deployment/pyramid-operator").await["spec"]["template"].take();
        let hooks = self.run("helm get hooks pyramid").await;
        let mut pods = vec![operator, writer];
        for document in hooks.split("---\n") {
            let parse = || serde_saphyr::from_str::<Value>(document).unwrap();
            if document.contains("\nkind: Job\n") {
                pods.push(parse()["spec"]["template"].take());
            } else if document.contains("\nkind: Pod\n") {
                pods.push(parse());
            }
        }
        assert_eq!(pods.len(), 5);
        pods
    }

    /// Makes the edit that AKS makes to every webhook that has not opted out.
    async fn enforce_admissions(&self) {
        let webhook = "mutatingwebhookconfiguration/pyramid-sidecar-injector";
        let object = self.get(webhook).await;
        if object["metadata"]["annotations"]["admissions.enforcer/disabled"] != "true" {
            let patch = json!([{
                "op": "add", "path": "/webhooks/0/namespaceSelector/matchExpressions/-",
                "value": {"key": "control-plane", "operator": "NotIn", "values": ["true"]},
            }]);
            let flags = "--field-manager=admissionsenforcer --type=json";
            self.run(&format!("kubectl patch {webhook} {flags} -p '{patch}'"))
                .await;
        }
    }
}

/// Reports each Job of the chart's hooks as complete, because no Pod runs here.
async fn complete_release_checks(client: kube::Client) {
    let jobs = kube::Api::<Job>::namespaced(client, NAMESPACE);
    let time = "2030-01-01T00:00:00Z";
    let conditions =
        ["SuccessCriteriaMet", "Complete"].map(|name| json!({"type": name, "status": "True"}));
    let status = json!({"startTime": time, "completionTime": time, "conditions": conditions});
    let patch = Patch::Merge(json!({"status": status}));
    loop {
        for name in ["pyramid-pusher-image-check", "pyramid-release-check"] {
            // Most of the time, there is no Job.
            drop(
                jobs.patch_status(name, &PatchParams::default(), &patch)
                    .await,
            );
        }
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    }
}

#[tokio::test]
async fn chart_works_on_aks_gke_and_openshift() {
    let cloud = Cloud::start(HELM_4).await;
    cloud
        .run("kubectl apply -f operator/tests/clouds/platforms.yaml")
        .await;
    cloud
        .run("kubectl create sa default; kubectl create sa pyramid-self-test")
        .await;
    cloud.retry("kubectl get securitycontextconstraints").await;
    cloud
        .retry("kubectl run x --image=x --dry-run=server 2>&1 | grep platforms")
        .await;
    let upgrade = format!(
        "{UPGRADE} --set operator.priorityClassName=system-cluster-critical \
         --set-json 'defaultWriter.spec.resources={AUTOPILOT_RESOURCES}'"
    );
    cloud.retry(&upgrade).await;

    for mut pod in cloud.pods().await {
        let header = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "x"}});
        json_patch::merge(&mut pod, &header);
        cloud
            .retry(&format!(
                "kubectl create --dry-run=server -f - <<'END'\n{pod}\nEND"
            ))
            .await;
    }

    for command in [upgrade.as_str(), "helm rollback pyramid"] {
        cloud.enforce_admissions().await;
        cloud.run(command).await;
    }
    assert!(
        cloud
            .run("helm get hooks pyramid --revision 2")
            .await
            .contains("streams.pyramid.dev")
    );
}

#[tokio::test]
async fn release_of_helm_3_can_be_upgraded_and_corrected() {
    let mut cloud = Cloud::start(HELM_3).await;
    assert!(
        cloud.run("helm version --short").await.starts_with("v3."),
        "run `make api-tools`"
    );
    cloud.retry(UPGRADE).await;
    for (helm, correction) in [
        (HELM_3, "bucket=other"),
        (HELM_4, "endpoint=https://s3.example"),
    ] {
        cloud.helm = helm;
        let upgrade = format!("{UPGRADE} --set defaultWriter.spec.objectStore.{correction}");
        cloud.follow_advice(&upgrade).await;
        let (field, value) = correction.split_once('=').unwrap();
        assert_eq!(
            cloud.get("pwr/default").await["spec"]["objectStore"][field],
            value
        );
        cloud.run(OUTDATE_CRD).await;
        cloud.follow_advice(&upgrade).await;
    }
}

/// Returns a workload with an annotation in the metadata at each of the JSON pointers in `places`.
fn workload(kind: &str, places: &[&str]) -> Value {
    let labels = json!({"app": "x"});
    let pod = json!({"containers": [{"name": "x", "image": "x"}]});
    let mut spec = json!({"template": {"metadata": {"labels": labels}, "spec": pod}});
    let version = if kind.ends_with("Job") {
        spec["template"]["spec"]["restartPolicy"] = json!("Never");
        "batch/v1"
    } else {
        spec["selector"] = json!({"matchLabels": labels});
        "apps/v1"
    };
    if kind == "CronJob" {
        spec = json!({"schedule": "@daily", "jobTemplate": {"spec": spec}});
    }
    let metadata = json!({"name": "x", "annotations": {"team": "shop"}});
    let mut object =
        json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec});
    for place in places {
        let annotations = &mut object.pointer_mut(place).unwrap()["metadata"]["annotations"];
        annotations["pyramid.dev/subscriptions"] = json!("mailer");
    }
    object
}

#[tokio::test]
async fn list_that_shuts_out_the_own_namespace_gets_a_warning() {
    let cloud = Cloud::start(HELM_4).await;
    cloud
        .retry(
            "kubectl apply --server-side -f helm/pyramid/crds
             helm template helm/pyramid -f helm/pyramid/ci/minimal.yaml \
             -s templates/accesspolicy.yaml | kubectl apply -f -",
        )
        .await;
    let apply = |spec: &str, flag: &str| {
        format!(
            "echo 'apiVersion: pyramid.dev/v1\nkind: Stream\nmetadata: {{name: x}}\n{spec}' |
             kubectl apply --server-side {flag} -f - 2>&1"
        )
    };
    let guest = "{namespace: guest, serviceAccount: a}";
    let only_guests = format!("spec: {{readers: [{guest}], appenders: [{guest}]}}");
    // This also waits until the policy is in effect.
    let create = apply(&only_guests, "--dry-run=server");
    cloud
        .retry(&format!(
            "{create} | grep 'in spec.appenders or spec.readers; a list replaces'"
        ))
        .await;
    for (spec, warning) in [
        (String::new(), None),
        (
            format!("spec: {{readers: [{guest}, {{serviceAccount: a}}]}}"),
            None,
        ),
        (
            "spec: {readers: [{namespace: default, serviceAccount: a}]}".to_owned(),
            None,
        ),
        (format!("spec: {{readers: [], managers: [{guest}]}}"), None),
        (
            format!("spec: {{readers: [{guest}]}}"),
            Some("is in spec.readers;"),
        ),
        // Only the list that changes is named.
        (only_guests.clone(), Some("is in spec.appenders;")),
        (only_guests.replace("t: a", "t: b"), None),
    ] {
        let output = cloud.run(&apply(&spec, "")).await;
        assert_eq!(
            output.contains("Warning"),
            warning.is_some(),
            "{spec}: {output}"
        );
        assert!(
            output.contains(warning.unwrap_or_default()),
            "{spec}: {output}"
        );
    }
}

#[tokio::test]
async fn annotation_outside_the_pod_template_gets_a_warning() {
    const WARNING: &str = "only work on the Pod template";
    let cloud = Cloud::start(HELM_4).await;
    cloud
        .retry(
            "helm template helm/pyramid -f helm/pyramid/ci/minimal.yaml -n pyramid-system \
             -s templates/annotationpolicy.yaml | kubectl apply -f -",
        )
        .await;
    let plain = workload("Deployment", &[]);
    cloud
        .run(&format!("echo '{plain}' | kubectl create -f -"))
        .await;
    // This also waits until the policy is in effect.
    let annotate = "kubectl annotate deploy/x pyramid.dev/append=orders --dry-run=server";
    cloud
        .retry(&format!("{annotate} 2>&1 | grep '{WARNING}'"))
        .await;
    cloud.run("kubectl delete deploy/x").await;

    let check = async |object: Value, is_warned: bool| {
        let create = format!("echo '{object}' | kubectl create --dry-run=server -f - 2>&1");
        let output = cloud.run(&create).await;
        assert_eq!(output.contains(WARNING), is_warned, "{object}: {output}");
        assert_eq!(output.contains("Warning"), is_warned, "{object}: {output}");
    };
    for kind in [
        "Deployment",
        "StatefulSet",
        "DaemonSet",
        "ReplicaSet",
        "Job",
    ] {
        check(workload(kind, &[""]), true).await;
        check(workload(kind, &["/spec/template"]), false).await;
    }
    check(workload("Deployment", &["", "/spec/template"]), false).await;
    for (place, is_warned) in [
        ("", true),
        ("/spec/jobTemplate", true),
        ("/spec/jobTemplate/spec/template", false),
    ] {
        check(workload("CronJob", &[place]), is_warned).await;
    }
    let mut owned = workload("ReplicaSet", &[""]);
    owned["metadata"]["ownerReferences"] = json!([
        {"apiVersion": "apps/v1", "kind": "Deployment", "name": "x", "uid": "u", "controller": true}
    ]);
    check(owned, false).await;

    let mut misspelt = workload("Deployment", &[]);
    misspelt["spec"]["template"]["metadata"]["annotations"] =
        json!({"pyramid.dev/subscription": "mailer"});
    let create = format!("echo '{misspelt}' | kubectl create --dry-run=server -f - 2>&1");
    let output = cloud.run(&create).await;
    assert!(output.contains("but gets no pusher"), "{output}");

    for (url, has_password, has_late_at_sign) in [
        ("postgresql://app@db:5432/shop?sslpassword=", false, false),
        ("postgresql://app:hunter2@db/shop", true, false),
        ("postgresql://db/shop?password=hunter2", true, false),
        ("postgresql://db/shop?sslpassword=hunter2", true, false),
        ("postgresql://db:5432/shop?user=a@b", false, true),
    ] {
        let mut object = workload("Deployment", &[]);
        object["spec"]["template"]["metadata"]["annotations"] =
            json!({"pyramid.dev/outbox": "orders", "pyramid.dev/outbox-url": url});
        let create = format!("echo '{object}' | kubectl create --dry-run=server -f - 2>&1");
        let output = cloud.run(&create).await;
        let is_warned = has_password || has_late_at_sign;
        assert_eq!(output.contains("has a password"), has_password, "{output}");
        assert_eq!(output.contains("as %40"), has_late_at_sign, "{output}");
        assert_eq!(output.contains("Warning"), is_warned, "{output}");
        assert!(!output.contains("hunter2"), "{output}");
    }
}
