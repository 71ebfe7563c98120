//! Fuzz targets for the decoders that handle untrusted input.
//!
//! `make fuzz` runs them. A unit test replays `tests/corpus` to catch regressions.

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

use crate::metrics::Metrics;
use crate::settings::PusherSettings;
use crate::webhook::inject::PusherTemplate;
use crate::webhook::review::{HandlerState, router};
use crate::webhook::subscriptions::{SubscriptionAccess, SubscriptionLookup};

/// A fuzz target. It accepts arbitrary bytes and panics if an invariant is violated.
pub type FuzzTarget = fn(&[u8]);

/// The fuzz targets of this crate, named after their corpus directories.
pub const TARGETS: [(&str, FuzzTarget); 2] = [("review", review), ("annotations", annotations)];

/// The injection annotations, in the order of the input lines.
const ANNOTATIONS: [&str; 12] = [
    annotation::SUBSCRIPTIONS,
    annotation::APPEND,
    annotation::INJECT,
    annotation::READINESS,
    annotation::PUSHER_CPU_REQUEST,
    annotation::PUSHER_CPU_LIMIT,
    annotation::PUSHER_MEMORY_REQUEST,
    annotation::PUSHER_MEMORY_LIMIT,
    annotation::KAFKA,
    annotation::OUTBOX,
    annotation::OUTBOX_SECRET,
    annotation::OUTBOX_URL,
];

/// A cache that contains only the Subscription `orders`.
struct FakeSubscriptions;

impl SubscriptionLookup for FakeSubscriptions {
    fn access(&self, _namespace: &str, name: &str, account: &str) -> SubscriptionAccess {
        match (name, account) {
            ("orders", "default") => SubscriptionAccess::Allowed,
            ("orders", _) => SubscriptionAccess::Denied,
            (_, _) => SubscriptionAccess::Missing,
        }
    }
}

static WEBHOOK: LazyLock<(Runtime, Router)> = LazyLock::new(|| {
    let pusher = PusherSettings {
        image: "example.invalid/pyramid-pusher:0.1.0".to_owned(),
        pull_policy: "IfNotPresent".to_owned(),
        log_level: "info".to_owned(),
        extra_env: Vec::new(),
        resources: ResourceRequirements::default(),
        image_pull_secrets: vec!["registry".to_owned()],
    };
    let state = HandlerState::new(
        PusherTemplate::new("0.1.0", pusher),
        FakeSubscriptions,
        Metrics::default(),
    );
    let runtime = Builder::new_current_thread().enable_time().build();
    (runtime.expect("the runtime should start"), router(state))
});

/// Sends the input to the webhook as a request body.
fn review(bytes: &[u8]) {
    let Some(patch) = patch_for(bytes.to_vec()) else {
        return;
    };
    // Fields that the webhook skips may not parse.
    let Ok(mut review) = serde_json::from_slice::<Value>(bytes) else {
        return;
    };
    let pod = review
        .pointer_mut("/request/object")
        .expect("a patched review has a Pod");
    json_patch::patch(pod, &patch).expect("the patch should apply to its Pod");
    let again = serde_json::to_vec(&review).expect("a JSON value serializes");
    assert_eq!(patch_for(again), None, "the Pod was injected twice");
}

/// Reviews a simple Pod with one annotation value per input line. An empty line omits the
/// annotation.
fn annotations(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else {
        return;
    };
    let lines = ANNOTATIONS.iter().zip(text.split('\n'));
    let given = lines.filter(|(_, line)| !line.is_empty());
    let given: serde_json::Map<_, _> = given
        .map(|(name, line)| ((*name).to_owned(), line.into()))
        .collect();
    let pod = json!({
        "metadata": { "annotations": given },
        "spec": { "containers": [{ "name": "app" }] },
    });
    let request = json!({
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
    review(&serde_json::to_vec(&request).expect("a JSON value serializes"));
}

/// Returns the webhook's patch, or `None` if it returned none.
fn patch_for(body: Vec<u8>) -> Option<json_patch::Patch> {
    let (runtime, router) = &*WEBHOOK;
    let request = Request::post("/inject")
        .body(Body::from(body))
        .expect("the request is valid");
    let reply = runtime.block_on(async {
        let response = router
            .clone()
            .oneshot(request)
            .await
            .unwrap_or_else(|never| match never {});
        let is_review = response.status() == StatusCode::OK;
        let body = to_bytes(response.into_body(), usize::MAX)
            .await
            .expect("the body is in memory");
        is_review.then_some(body)
    });
    let mut reply: Value = serde_json::from_slice(&reply?).expect("the response is JSON");
    let patch = reply.pointer_mut("/response/patch")?.take();
    let patch: ByteString = serde_json::from_value(patch).expect("a patch is base64");
    Some(serde_json::from_slice(&patch.0).expect("a patch is JSON"))
}

pyramid_protocol::fuzz_corpus_test!();
