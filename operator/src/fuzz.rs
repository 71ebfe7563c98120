//! Decoders that see foreign bytes, as functions that break if the bytes can break them.
//!
//! `make fuzz` looks for such bytes. The test here runs each function over what is kept in
//! `tests/corpus`, so that what was found stays found.

use std::sync::LazyLock;

use axum::Router;
use axum::body::{Body, to_bytes};
use http::{Request, StatusCode};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::ResourceRequirements;
use pyramid_crds::annotation;
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};
use tower::ServiceExt as _;

use crate::settings::Pusher;
use crate::webhook::inject::{InjectionMetrics, Standing, State, Subscriptions, Template, router};

/// Takes any bytes. Panics if they break something.
pub type Target = fn(&[u8]);

/// All of this crate, by the names of their folders.
pub const TARGETS: [(&str, Target); 2] = [("review", review), ("annotations", annotations)];

/// What an annotation can say about injection, in the order of the lines.
const ANNOTATIONS: [&str; 9] = [
    annotation::SUBSCRIPTIONS,
    annotation::APPEND,
    annotation::INJECT,
    annotation::APP_PORT,
    annotation::READINESS,
    annotation::PUSHER_CPU_REQUEST,
    annotation::PUSHER_CPU_LIMIT,
    annotation::PUSHER_MEMORY_REQUEST,
    annotation::PUSHER_MEMORY_LIMIT,
];

/// A namespace in which one Subscription is known.
struct Orders;

impl Subscriptions for Orders {
    fn standing(&self, _namespace: &str, name: &str, account: &str) -> Standing {
        match (name, account) {
            ("orders", "default") => Standing::Allows,
            ("orders", _) => Standing::Refuses,
            (_, _) => Standing::Missing,
        }
    }
}

static WEBHOOK: LazyLock<(Runtime, Router)> = LazyLock::new(|| {
    let pusher = Pusher {
        image: "example.invalid/pyramid-pusher:0.1.0".to_owned(),
        pull_policy: "IfNotPresent".to_owned(),
        log_level: "info".to_owned(),
        resources: ResourceRequirements::default(),
        image_pull_secrets: vec!["registry".to_owned()],
    };
    let state = State::new(Template::new("0.1.0", pusher), Orders, InjectionMetrics::default());
    let runtime = Builder::new_current_thread().enable_time().build();
    (runtime.expect("a runtime on this thread"), router(state))
});

/// Any body as what the API server asks the webhook.
fn review(bytes: &[u8]) {
    let Some(patch) = asked(bytes.to_vec()) else { return };
    // What the webhook skips may be anything.
    let Ok(mut review) = serde_json::from_slice::<Value>(bytes) else { return };
    let pod = review.pointer_mut("/request/object").expect("a pod is patched");
    json_patch::patch(pod, &patch).expect("a patch fits the pod that it was made for");
    let again = serde_json::to_vec(&review).expect("it was JSON before");
    assert_eq!(asked(again), None, "a pod gets two pushers");
}

/// Annotations of a plain pod, one a line in a fixed order; an empty line is one that is not there.
fn annotations(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else { return };
    let lines = ANNOTATIONS.iter().zip(text.split('\n'));
    let given = lines.filter(|(_, line)| !line.is_empty());
    let given: serde_json::Map<_, _> =
        given.map(|(name, line)| ((*name).to_owned(), line.into())).collect();
    let pod = json!({
        "metadata": { "annotations": given },
        "spec": { "containers": [{ "name": "app" }] },
    });
    let asked = json!({
        "apiVersion": "admission.k8s.io/v1",
        "kind": "AdmissionReview",
        "request": {
            "uid": "1",
            "operation": "CREATE",
            "resource": { "version": "v1", "resource": "pods" },
            "namespace": "shop",
            "object": pod,
        },
    });
    review(&serde_json::to_vec(&asked).expect("it is JSON"));
}

/// What the webhook adds; `None`: nothing, for whatever reason.
fn asked(body: Vec<u8>) -> Option<json_patch::Patch> {
    let (runtime, router) = &*WEBHOOK;
    let request = Request::post("/inject").body(Body::from(body)).expect("it is a request");
    let answer = runtime.block_on(async {
        let response = router.clone().oneshot(request).await.unwrap_or_else(|never| match never {});
        let is_review = response.status() == StatusCode::OK;
        let body = to_bytes(response.into_body(), usize::MAX).await.expect("it is in memory");
        is_review.then_some(body)
    });
    let mut answer: Value = serde_json::from_slice(&answer?).expect("an answer is JSON");
    let patch = answer.pointer_mut("/response/patch")?.take();
    let patch: ByteString = serde_json::from_value(patch).expect("a patch is base64");
    Some(serde_json::from_slice(&patch.0).expect("a patch is JSON"))
}

pyramid_protocol::fuzz_corpus_test!();
