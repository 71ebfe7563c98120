//! Measures the operator's memory while one tenant creates the largest objects that it can.

use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use pyramid_crds::Writer;
use pyramid_crds::condition::{find, reasons, types};
use pyramid_e2e::process::{DEADLINE, TestDir, free_port, wait_until};
use serde_json::json;
use tokio::time::Instant;

use super::{Installation, OBJECTS, SYSTEM_NAMESPACE, collection, report, typed};
use crate::test_env::{TestEnv, install_crds};

const WRITERS: usize = 200;
/// Each Writer has two such annotations. The API server allows 256 KiB in all.
const ANNOTATION_BYTES: usize = 125_000;
const CA_BUNDLE_BYTES: usize = 900_000;
/// The number of other namespaces that the tenant's Stream names.
const VICTIMS: usize = 20;
/// The allowed growth of the peak, which includes the list pages in flight. One copy of the Writers
/// takes 48 MiB.
const GROWTH_BYTES_MAX: u64 = 32 << 20;

const STALLED_WRITERS: &[(&str, &str)] =
    &[("kind", "Writer"), ("type", "Stalled"), ("status", "True")];

impl Installation {
    /// Creates Writers where they may not run, which the role `admin` allows. The operator reads one
    /// of their two annotations.
    async fn create_large_writers(&self) {
        self.create_namespace("tenant").await;
        let text = "1234,".repeat(ANNOTATION_BYTES / 5);
        for number in 0..WRITERS {
            let annotations = json!({"note": text, "pyramid.dev/erase-streams": text});
            let writer = json!({
                "metadata": {"name": format!("large-{number}"), "annotations": annotations},
                "spec": {"objectStore": {"bucket": "events"}},
            });
            self.post(&collection("tenant", "writers"), &typed("Writer", writer))
                .await;
        }
    }

    /// Shares a Stream whose Writer has a large CA bundle. Returns the size of the largest
    /// `pyramid-bootstrap` in the other namespaces.
    async fn share_large_ca_bundle(&self) -> usize {
        let data = json!({"ca.crt": "x".repeat(CA_BUNDLE_BYTES)});
        self.env
            .create::<ConfigMap>(json!({"metadata": {"name": "ca"}, "data": data}))
            .await;
        let storage = json!({"bucket": "events", "caConfigMapRef": {"name": "ca"}});
        let writer = json!({"metadata": {"name": "bundle"}, "spec": {"objectStore": storage}});
        self.post(
            &collection(SYSTEM_NAMESPACE, "writers"),
            &typed("Writer", writer),
        )
        .await;
        let victims: Vec<_> = (0..VICTIMS)
            .map(|number| format!("victim-{number}"))
            .collect();
        let mut readers = Vec::new();
        for namespace in &victims {
            self.create_namespace(namespace).await;
            readers.push(json!({"namespace": namespace, "serviceAccount": "*"}));
        }
        let spec = json!({"writerRef": {"name": "bundle"}, "readers": readers});
        let stream = typed(
            "Stream",
            json!({"metadata": {"name": "shared"}, "spec": spec}),
        );
        self.post(&collection(SYSTEM_NAMESPACE, "streams"), &stream)
            .await;
        let mut largest = 0;
        for namespace in &victims {
            let api = Api::<ConfigMap>::namespaced(self.env.client.clone(), namespace);
            let lists_writer = async || {
                let text = json!(api.get_opt("pyramid-bootstrap").await?.map(|it| it.data));
                let text = text.to_string();
                largest = largest.max(text.len());
                Ok(text.contains("bundle-writer-0"))
            };
            wait_until("the namespace lists the Writer", DEADLINE, lists_writer)
                .await
                .unwrap();
        }
        largest
    }

    async fn wait_for_ca_bundle_report(&self) {
        let is_reported = async || {
            let status = self
                .env
                .get::<Writer>("bundle")
                .await
                .and_then(|writer| writer.status);
            let conditions = status.map(|status| status.conditions).unwrap_or_default();
            Ok(
                find(&conditions, types::OBJECT_STORE_READY).is_some_and(|it| {
                    it.reason == reasons::INPUT_MISSING && it.message.ends_with("of at most 16 KiB")
                }),
            )
        };
        wait_until("the Writer reports its CA bundle", DEADLINE, is_reported)
            .await
            .unwrap();
    }

    /// Waits until the Writer controller has reconciled this many times.
    async fn wait_for_writer_reconciles(&self, goal: usize) -> Duration {
        self.wait_for_metric(super::RECONCILES, &[("controller", "writer")], goal)
            .await
    }
}

#[tokio::test]
#[ignore = "needs the API server for itself; run `make bench-operator`"]
async fn large_objects_do_not_exhaust_the_operator() {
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
    let peak_max =
        report("one Stream", start, cluster.revoke().await, &operator) + GROWTH_BYTES_MAX;

    let start = Instant::now();
    let largest = cluster.share_large_ca_bundle().await;
    cluster.wait_for_ca_bundle_report().await;
    let phase = format!("large CA bundle, {largest} bytes in each of {VICTIMS} namespaces");
    report(&phase, start, cluster.revoke().await, &operator);

    let start = Instant::now();
    cluster.create_large_writers().await;
    let slowest = cluster
        .wait_for_metric(OBJECTS, STALLED_WRITERS, WRITERS)
        .await;
    let first_peak = report(
        &format!("{WRITERS} large Writers"),
        start,
        slowest,
        &operator,
    );

    assert!(operator.terminate(DEADLINE).await.unwrap().success());
    let start = Instant::now();
    let operator = cluster.start_operator();
    let slowest = cluster.wait_for_writer_reconciles(WRITERS).await;
    let second_peak = report("restart", start, slowest, &operator);

    assert!(largest < 8 << 10, "{largest} bytes");
    assert!(
        first_peak.max(second_peak) <= peak_max,
        "{first_peak} and {second_peak} bytes"
    );
}
