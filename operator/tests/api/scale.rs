//! Runs the operator with many Streams and prints how much time and memory it needs.
//! `make bench-operator STREAMS=100000` runs this test alone.
//!
//! The operator, the Writer, the API server and etcd are real. The test stands in for the
//! `StatefulSet` controller and the kubelet. The operator runs in its own mount namespace, where
//! `/etc/hosts` resolves the Writer's name.

mod grants;
mod large_objects;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use http::Request;
use http_body_util::BodyExt as _;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Secret};
use kube::ResourceExt as _;
use kube::api::{Patch, PatchParams};
use kube::client::Body;
use pyramid_crds::Writer;
use pyramid_crds::condition::{is_true, types};
use pyramid_e2e::metrics::{fetch_page, parse_samples};
use pyramid_e2e::process::{
    DEADLINE, Process, ProcessSpec, TestDir, free_port, log_line, program, wait_until,
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::test_env::{TestEnv, TestObject, install_crds};

/// The namespace of the operator and the Writer.
const SYSTEM_NAMESPACE: &str = "scale";
const WRITER_HOST: &str = "main-writer-0.main-writer-peers.scale.svc.cluster.local";
/// The operator always calls port 7402, so the Writer gets a loopback address of its own.
const WRITER_ADDRESS: &str = "127.0.74.2";
/// Resyncs are off, so that they hide no lost event and do not look like a relist.
const SETTINGS: &str = "{writerImage: 'writer:1', writerNamespaces: [scale], \
                        pusher: {image: 'pusher:1'}, \
                        waits: {leaseSeconds: 60, resyncSeconds: 86400}}";

/// Half of the Streams are in one namespace, and the others in namespaces of this size.
const SMALL_NAMESPACE_LEN: usize = 100;
/// The Stream of another tenant, whose access list keeps changing.
const OTHER_STREAM: &str = "/apis/pyramid.dev/v1/namespaces/bank/streams/payments";

/// The limits that docs/reference/limits.md and docs/reference/permissions.md state.
const REVOCATION_MAX: Duration = Duration::from_secs(60);
const BASE_BYTES: u64 = 128 << 20;
const OBJECT_BYTES: u64 = 8 << 10;

/// The interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

const READY_STREAMS: &[(&str, &str)] = &[("kind", "Stream"), ("type", "Ready"), ("status", "True")];
const READY_SUBSCRIPTIONS: &[(&str, &str)] = &[
    ("kind", "Subscription"),
    ("type", "Ready"),
    ("status", "True"),
];
const OBJECTS: &str = "pyramid_operator_object_conditions";
const RECONCILES: &str = "pyramid_operator_reconcile_total";
const OF_STREAMS: &[(&str, &str)] = &[("controller", "stream")];

#[expect(
    clippy::disallowed_methods,
    reason = "tests are configured through the environment"
)]
pub(crate) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// Returns a program from the directory `PYRAMID_PROGRAMS`, or from this build.
fn find_program(name: &str) -> PathBuf {
    variable("PYRAMID_PROGRAMS").map_or_else(
        || program(name).unwrap(),
        |directory| Path::new(&directory).join(name),
    )
}

struct Installation {
    env: TestEnv,
    directory: TestDir,
    ops_address: String,
}

impl Installation {
    fn path(&self, name: &str) -> String {
        self.directory.join(name).display().to_string()
    }

    fn start_operator(&self) -> Process {
        self.start_operator_with(SETTINGS)
    }

    fn start_operator_with(&self, settings: &str) -> Process {
        fs::write(self.path("settings.yaml"), settings).unwrap();
        fs::write(
            self.path("hosts"),
            format!("{WRITER_ADDRESS} {WRITER_HOST}\n"),
        )
        .unwrap();
        let script = r#"mount --bind "$0" /etc/hosts && exec "$@""#;
        ProcessSpec::new(
            "operator",
            find_program("pyramid-operator"),
            "",
            &self.directory,
        )
        .args([
            "--pod-namespace",
            SYSTEM_NAMESPACE,
            "--pod-name=operator-0",
            "--ops-listen",
            &self.ops_address,
        ])
        .args([
            "--webhook-listen=127.0.0.1:0",
            "--issuer-listen=127.0.0.1:0",
        ])
        .args([
            "--identity-dir",
            &self.path("identity"),
            "--settings",
            &self.path("settings.yaml"),
        ])
        .through(
            "env",
            [format!(
                "KUBECONFIG={}",
                self.env.server.kubeconfig().display()
            )],
        )
        .through(
            "unshare",
            [
                "--map-root-user",
                "--mount",
                "sh",
                "-c",
                script,
                &self.path("hosts"),
            ],
        )
        .spawn()
        .unwrap()
    }

    /// Creates the default Writer, and runs it as its Pod would.
    async fn start_writer(&self) -> Process {
        let writer = json!({
            "metadata": {"name": "main", "annotations": {"pyramid.dev/is-default-writer": "true"}},
            "spec": {
                "replicas": 1,
                "objectStore": {"bucket": "events"},
                "allowedStreams": {"from": "All"},
            },
        });
        self.post(
            &collection(SYSTEM_NAMESPACE, "writers"),
            &typed("Writer", writer),
        )
        .await;
        let set: StatefulSet = self.wait_for_object("main-writer").await;
        for name in ["tls", "kek"] {
            let secret: Secret = self.wait_for_object(&format!("main-writer-{name}")).await;
            fs::create_dir(self.path(name)).unwrap();
            for (file, content) in secret.data.unwrap() {
                fs::write(self.directory.join(name).join(file), content.0).unwrap();
            }
        }
        let process = self.run_writer().await;
        self.report_running(&set).await;
        let is_ready = async || {
            let status = self
                .env
                .get::<Writer>("main")
                .await
                .and_then(|writer| writer.status);
            Ok(status.is_some_and(|status| is_true(&status.conditions, types::READY)))
        };
        wait_until("the Writer is ready", DEADLINE, is_ready)
            .await
            .unwrap();
        process
    }

    async fn run_writer(&self) -> Process {
        let arguments = [
            format!("--data-dir={}", self.path("data")),
            format!("--tls={}", self.path("tls")),
            format!("--kek-file={}", self.path("kek")),
            format!("--object-store=file:{}", self.path("objects")),
            format!("--admin-listen={WRITER_ADDRESS}:7402"),
            "--listen=127.0.0.1:0".to_owned(),
            "--ops-listen=127.0.0.1:0".to_owned(),
            format!("--max-memory-bytes={}", 4_u64 << 30),
        ];
        let spec = ProcessSpec::new(
            "writer",
            find_program("pyramid-writer"),
            "ready ",
            &self.directory,
        );
        spec.args(arguments).start().await.unwrap()
    }

    /// Creates the bound PersistentVolumeClaim and the running Pod of the `StatefulSet`.
    async fn report_running(&self, set: &StatefulSet) {
        let size = json!({"storage": "10Gi"});
        let claim = json!({
            "metadata": {"name": "data-main-writer-0"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": size}},
        });
        let claim: PersistentVolumeClaim = self.env.create(claim).await;
        self.set_status(&claim, json!({"phase": "Bound"})).await;
        let owner = json!({
            "apiVersion": "apps/v1", "kind": "StatefulSet", "name": "main-writer",
            "uid": set.uid(), "controller": true,
        });
        let pod = json!({
            "metadata": {
                "name": "main-writer-0",
                "labels": {"controller-revision-hash": "1"},
                "ownerReferences": [owner],
            },
            "spec": {
                "serviceAccountName": "main-writer",
                "containers": [{"name": "writer", "image": "writer:1"}],
            },
        });
        let pod: Pod = self.env.create(pod).await;
        let status = json!({
            "podIP": WRITER_ADDRESS,
            "conditions": [{"type": "Ready", "status": "True"}],
            "containerStatuses": [{"name": "writer", "state": {"running": {}}}],
        });
        self.set_status(&pod, status).await;
        let status = json!({"observedGeneration": 1, "updateRevision": "1", "replicas": 1});
        self.set_status(set, status).await;
    }

    async fn wait_for_object<K: TestObject>(&self, name: &str) -> K {
        let exists = async || Ok(self.env.get::<K>(name).await.is_some());
        wait_until(&format!("{name} exists"), DEADLINE, exists)
            .await
            .unwrap();
        self.env.get(name).await.unwrap()
    }

    async fn set_status<K: TestObject>(&self, object: &K, status: Value) {
        let api = self.env.api::<K>();
        let patch = Patch::Merge(json!({"status": status}));
        api.patch_status(&object.name_any(), &PatchParams::default(), &patch)
            .await
            .unwrap();
    }

    async fn post(&self, path: &str, object: &Value) {
        let request = Request::post(path).header("content-type", "application/json");
        let request = request.body(object.to_string().into_bytes()).unwrap();
        self.env.client.request_text(request).await.unwrap();
    }

    async fn patch(&self, path: &str, patch: &Value) -> Value {
        let request = Request::patch(path).header("content-type", "application/json-patch+json");
        let request = request.body(patch.to_string().into_bytes()).unwrap();
        self.env.client.request(request).await.unwrap()
    }

    async fn create_namespace(&self, name: &str) {
        self.post("/api/v1/namespaces", &json!({"metadata": {"name": name}}))
            .await;
    }

    /// Creates a namespace with Streams. The first Stream names no Writer, is shared with another
    /// namespace, and has a Subscription that selects it.
    async fn create_tenant(&self, namespace: &str, streams: usize) {
        self.create_namespace(namespace).await;
        let subscription = json!({
            "metadata": {"name": "projector"},
            "spec": {"streamSelector": {"matchLabels": {"app": "orders-0"}}},
        });
        let subscription = typed("Subscription", subscription);
        self.post(&collection(namespace, "subscriptions"), &subscription)
            .await;
        let create = |number| async move {
            let spec = match number {
                0 => json!({"readers": [
                    {"serviceAccount": "*"},
                    {"namespace": "bank", "serviceAccount": "*"},
                ]}),
                _ => json!({"writerRef": {"namespace": SYSTEM_NAMESPACE, "name": "main"}}),
            };
            let name = format!("orders-{number}");
            let stream = json!({"metadata": {"name": name, "labels": {"app": name}}, "spec": spec});
            self.post(&collection(namespace, "streams"), &typed("Stream", stream))
                .await;
        };
        stream::iter(0..streams)
            .for_each_concurrent(32, create)
            .await;
    }

    /// Replaces the readers of [`OTHER_STREAM`], and returns how long it takes until the Writer has
    /// applied the change.
    async fn revoke(&self) -> Duration {
        let start = Instant::now();
        let account = format!("reader-{}", jiff::Timestamp::now().as_microsecond());
        let readers = json!([{"serviceAccount": account}]);
        let patch = json!([{"op": "add", "path": "/spec/readers", "value": readers}]);
        let generation = self.patch(OTHER_STREAM, &patch).await["metadata"]["generation"].as_i64();
        let is_applied = async || {
            let request = Request::get(OTHER_STREAM).body(Vec::new())?;
            let stream: Value = self.env.client.request(request).await?;
            let mut conditions = stream["status"]["conditions"]
                .as_array()
                .into_iter()
                .flatten();
            Ok(conditions.any(|it| {
                it["type"] == "Programmed"
                    && it["status"] == "True"
                    && it["observedGeneration"].as_i64() >= generation
            }))
        };
        wait_until("the change is applied", DEADLINE, is_applied)
            .await
            .unwrap();
        start.elapsed()
    }

    /// Changes the CRD, which makes the API server close all watches on Streams and discard their
    /// history. A watch can only be resumed if a Stream is written in the meantime.
    async fn expire_stream_watches(&self) {
        let watch = Request::get(format!("{}?watch=true", collection("bank", "streams")));
        let watch = self
            .env
            .client
            .send(watch.body(Body::empty()).unwrap())
            .await
            .unwrap();
        let crd = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/streams.pyramid.dev";
        let path = "/spec/versions/0/schema/openAPIV3Schema/description";
        self.patch(
            crd,
            &json!([{"op": "add", "path": path, "value": "Changed"}]),
        )
        .await;
        watch.into_body().collect_bytes().await.unwrap();
        // Any write makes the new history start after the last event of the closed watches.
        self.create_namespace("after-expiry").await;
    }

    /// Waits until the API server has reloaded its own cache, and so serves watches on Streams again.
    async fn wait_for_stream_watches(&self) {
        let is_served = async || {
            let watch = Request::get(format!("{}?watch=true", collection("bank", "streams")));
            let Ok(watch) = self.env.client.send(watch.body(Body::empty())?).await else {
                return Ok(false);
            };
            let first = watch.into_body().frame().await.transpose()?;
            let event = first.and_then(|frame| frame.into_data().ok());
            Ok(event.is_some_and(|event| event.starts_with(br#"{"type":"ADDED""#)))
        };
        wait_until("the API server serves watches", DEADLINE, is_served)
            .await
            .unwrap();
    }

    /// Sums the series of one of the operator's metrics that have these labels.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "these are counts"
    )]
    async fn metric(&self, name: &str, labels: &[(&str, &str)]) -> usize {
        let page = fetch_page(&self.ops_address, "/metrics")
            .await
            .unwrap_or_default();
        let found = parse_samples(&page).filter(|sample| {
            sample.name == name
                && labels
                    .iter()
                    .all(|(key, value)| sample.label(key) == Some(value))
        });
        found.map(|sample| sample.value as usize).sum()
    }

    /// Waits until a metric reaches `goal`, while another tenant keeps revoking access. Returns the
    /// duration of the slowest revocation.
    async fn wait_for_metric(&self, name: &str, labels: &[(&str, &str)], goal: usize) -> Duration {
        let start = Instant::now();
        let mut slowest = Duration::ZERO;
        let mut last = 0;
        let mut progress_at = start;
        let mut logged_at = start;
        loop {
            slowest = slowest.max(self.revoke().await);
            let value = self.metric(name, labels).await;
            if value >= goal {
                return slowest;
            }
            if logged_at.elapsed() >= PROGRESS_INTERVAL {
                logged_at = Instant::now();
                log_line(&format!(
                    "  {:.0?}: {name} is {value} of {goal}, slowest revocation {slowest:.1?}",
                    start.elapsed()
                ));
            }
            // The revocations cause a few reconciliations themselves.
            if value > last + goal / 100 {
                last = value;
                progress_at = Instant::now();
            }
            assert!(
                progress_at.elapsed() < DEADLINE,
                "{name} is stuck at {value} of {goal}"
            );
            sleep(Duration::from_secs(5)).await;
        }
    }

    /// Waits until no Stream is being reconciled, and returns the number of reconciliations so far.
    async fn wait_until_idle(&self) -> usize {
        let mut count = self.metric(RECONCILES, OF_STREAMS).await;
        let is_idle = async || {
            sleep(Duration::from_secs(2)).await;
            let before = std::mem::replace(&mut count, self.metric(RECONCILES, OF_STREAMS).await);
            Ok(count > 0 && count == before)
        };
        wait_until("the operator is idle", DEADLINE, is_idle)
            .await
            .unwrap();
        count
    }
}

fn collection(namespace: &str, plural: &str) -> String {
    format!("/apis/pyramid.dev/v1/namespaces/{namespace}/{plural}")
}

fn typed(kind: &str, mut object: Value) -> Value {
    object["apiVersion"] = json!("pyramid.dev/v1");
    object["kind"] = json!(kind);
    object
}

/// Prints the figures of a phase and returns the operator's peak memory.
fn report(phase: &str, start: Instant, slowest: Duration, operator: &Process) -> u64 {
    let [now, peak] = ["VmRSS", "VmHWM"].map(|field| operator.memory_bytes(field).unwrap());
    log_line(&format!(
        "{phase}: {:.0?}, slowest revocation {slowest:.1?}, operator memory {} MiB, peak {} MiB",
        start.elapsed(),
        now >> 20,
        peak >> 20
    ));
    peak
}

fn memory_bytes_max(objects: usize) -> u64 {
    BASE_BYTES + OBJECT_BYTES * u64::try_from(objects).unwrap()
}

#[tokio::test]
#[ignore = "takes minutes and needs the API server for itself; run `make bench-operator`"]
async fn many_streams_become_ready_and_delay_no_other_tenant() {
    let streams: usize = variable("PYRAMID_STREAMS").map_or(2_000, |text| text.parse().unwrap());
    let small = streams / 2 / SMALL_NAMESPACE_LEN;
    let objects = streams + small + 1;
    let cluster = Installation {
        env: TestEnv::new(SYSTEM_NAMESPACE).await,
        directory: TestDir::new().unwrap(),
        ops_address: format!("127.0.0.1:{}", free_port().unwrap()),
    };
    install_crds(&cluster.env.client).await;
    let start = Instant::now();
    let operator = cluster.start_operator();
    let _writer = cluster.start_writer().await;
    cluster.create_namespace("bank").await;
    let other = typed("Stream", json!({"metadata": {"name": "payments"}}));
    cluster.post(&collection("bank", "streams"), &other).await;
    let peak = report("one Stream", start, cluster.revoke().await, &operator);
    assert!(peak <= memory_bytes_max(1));

    let start = Instant::now();
    let create = async {
        cluster
            .create_tenant("large", streams - small * SMALL_NAMESPACE_LEN)
            .await;
        for number in 0..small {
            cluster
                .create_tenant(&format!("small-{number}"), SMALL_NAMESPACE_LEN)
                .await;
        }
    };
    let ready = cluster.wait_for_metric(OBJECTS, READY_STREAMS, streams + 1);
    let ((), revocation) = tokio::join!(create, ready);
    cluster
        .wait_for_metric(OBJECTS, READY_SUBSCRIPTIONS, small + 1)
        .await;
    report(
        &format!("{streams} Streams ready"),
        start,
        revocation,
        &operator,
    );

    // During a relist, the operator holds two copies of each Stream.
    let before = cluster.wait_until_idle().await;
    operator.pause().await.unwrap();
    cluster.expire_stream_watches().await;
    operator.resume().unwrap();
    let start = Instant::now();
    cluster.wait_for_stream_watches().await;
    log_line(&format!(
        "the API server served no watch for {:.0?}",
        start.elapsed()
    ));
    let start = Instant::now();
    let in_relist = cluster
        .wait_for_metric(RECONCILES, OF_STREAMS, before + streams)
        .await;
    let first_peak = report("relist", start, in_relist, &operator);

    assert!(operator.terminate(DEADLINE).await.unwrap().success());
    let start = Instant::now();
    let operator = cluster.start_operator();
    let in_restart = cluster
        .wait_for_metric(RECONCILES, OF_STREAMS, streams)
        .await;
    // Reconciliations that had to wait for the Writer's listing are repeated afterwards.
    cluster.wait_until_idle().await;
    let second_peak = report("restart", start, in_restart, &operator);

    // The limits are checked last, so that a long run prints the figures of all phases.
    let slowest = revocation.max(in_relist).max(in_restart);
    assert!(slowest < REVOCATION_MAX, "{slowest:?}");
    let peak = first_peak.max(second_peak);
    assert!(peak <= memory_bytes_max(objects), "{peak} bytes");
    // A failed reconciliation would have made its Stream unready.
    let failed = [("controller", "stream"), ("result", "error")];
    assert_eq!(cluster.metric(RECONCILES, &failed).await, 0);
    assert_eq!(cluster.metric(OBJECTS, READY_STREAMS).await, streams + 1);
}
