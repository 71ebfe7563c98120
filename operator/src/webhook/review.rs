//! The HTTP handler for `admission.k8s.io/v1` `AdmissionReview` requests.
//!
//! The handler only reads caches and has no side effects, so dry runs need no special treatment.
//!
//! The review is decoded field by field rather than with kube's type, because Pods from newer
//! Kubernetes versions must pass and the patch must be sent as the base64 string that the API
//! specifies.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::extract::{Request as HttpRequest, State as Extract};
use axum::http::StatusCode;
use axum::http::header::RETRY_AFTER;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Json, Router};
use http_body_util::LengthLimitError;
use json_patch::Patch;
use k8s_openapi::ByteString;
use pyramid_runtime::fair_limit::FairLimit;
use pyramid_runtime::net::Peer;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, timeout};

use super::inject::{InjectionOutcome, InjectionResult, PusherTemplate, inject};
use super::subscriptions::SubscriptionLookup;
use crate::metrics::{Metrics, ReviewOutcome};

const API_VERSION: &str = "admission.k8s.io/v1";
const KIND: &str = "AdmissionReview";
/// The size limit of a review in bytes. The API server accepts requests of 3 MiB and etcd stores
/// objects of 1.5 MiB, while even a very large Pod has only a few hundred kilobytes.
const BODY_LEN_MAX: usize = 3 << 20;
/// The limit of JSON values in a Pod, at any depth; a large Pod has a few thousand. This many
/// decoded values take at most 25 MiB, not counting string contents.
const JSON_VALUES_MAX: usize = 1 << 16;
/// The memory budget in bytes for all reviews in flight. It fits sixteen of the largest reviews, or
/// more typical ones than an API server sends concurrently.
const IN_FLIGHT_BYTES_MAX: usize = 16 * BODY_LEN_MAX;
/// The memory in bytes that is charged for a request in addition to its body.
const REQUEST_OVERHEAD_BYTES: usize = 16 << 10;
/// The number of reviews that are decoded concurrently. A very large one takes milliseconds of CPU,
/// and the other threads must stay free for time-critical work such as renewing the lease.
const DECODERS_MAX: usize = 1;
/// The timeout for the body. It is short because the API server sends the whole review immediately.
const BODY_TIMEOUT: Duration = Duration::from_secs(2);
/// The API server truncates warnings to this many bytes.
const WARNING_LEN_MAX: usize = 256;

/// The state of the handler. Clones share it.
#[derive(Clone)]
pub(crate) struct HandlerState(Arc<HandlerInner>);

struct HandlerInner {
    template: PusherTemplate,
    subscriptions: Box<dyn SubscriptionLookup>,
    metrics: Metrics,
    reviews: FairLimit,
    decoders: Semaphore,
}

impl HandlerState {
    /// Creates the state. `subscriptions` must be a cache, because it is queried during each
    /// request.
    pub(crate) fn new(
        template: PusherTemplate,
        subscriptions: impl SubscriptionLookup + 'static,
        metrics: Metrics,
    ) -> Self {
        Self(Arc::new(HandlerInner {
            template,
            subscriptions: Box::new(subscriptions),
            metrics,
            reviews: FairLimit::new(IN_FLIGHT_BYTES_MAX),
            decoders: Semaphore::new(DECODERS_MAX),
        }))
    }
}

/// Returns a router that serves `POST /inject`.
pub(crate) fn router(state: HandlerState) -> Router {
    Router::new()
        .route("/inject", post(handle_review))
        .with_state(state)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct AdmissionReview<'a> {
    api_version: String,
    kind: String,
    #[serde(borrow)]
    request: AdmissionRequest<'a>,
}

/// The request fields that the handler uses. All others are skipped, notably `oldObject`.
#[derive(Deserialize)]
struct AdmissionRequest<'a> {
    uid: String,
    operation: String,
    resource: GroupVersionResource,
    #[serde(default)]
    namespace: String,
    /// The Pod, which is only decoded when needed.
    #[serde(borrow, default)]
    object: Option<&'a RawValue>,
}

#[derive(Deserialize, PartialEq)]
struct GroupVersionResource {
    #[serde(default)]
    group: String,
    version: String,
    resource: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ReviewResponse {
    api_version: &'static str,
    kind: &'static str,
    response: AdmissionResponse,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct AdmissionResponse {
    uid: String,
    allowed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<AdmissionStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    patch_type: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    patch: Option<ByteString>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct AdmissionStatus {
    status: &'static str,
    code: u16,
    reason: &'static str,
    message: String,
}

/// The request is not a valid Pod review, or exceeds a limit.
#[derive(Debug, thiserror::Error)]
enum ReviewError {
    #[error("the admission review is larger than {} MiB; make the Pod smaller", BODY_LEN_MAX >> 20)]
    TooLong,
    #[error("the Pod has more than {JSON_VALUES_MAX} JSON values; make the Pod smaller")]
    TooManyValues,
    #[error("the admission review was not received within {} s", BODY_TIMEOUT.as_secs())]
    Timeout,
    #[error("the webhook is overloaded; retry the request")]
    Overloaded,
    #[error("read the admission review")]
    Body(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("decode the admission review")]
    Json(#[source] serde_json::Error),
    #[error("{kind} of {api_version} is not supported; expected {KIND} of {API_VERSION}")]
    Kind { api_version: String, kind: String },
    #[error("{resource} are not supported; expected v1 pods")]
    Resource { resource: String },
}

impl ReviewError {
    fn code(&self) -> StatusCode {
        match self {
            Self::TooLong | Self::TooManyValues => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Timeout => StatusCode::REQUEST_TIMEOUT,
            Self::Overloaded => StatusCode::TOO_MANY_REQUESTS,
            Self::Body(_) | Self::Json(_) | Self::Kind { .. } | Self::Resource { .. } => {
                StatusCode::BAD_REQUEST
            }
        }
    }
}

/// Handles one review. Any client can connect, so incomplete requests must not lock out the API
/// server: above the memory budget, the oldest review of the address that uses the most is evicted.
async fn handle_review(Extract(state): Extract<HandlerState>, request: HttpRequest) -> Response {
    let HandlerInner {
        metrics, reviews, ..
    } = &*state.0;
    let source = Peer::source_of(request.extensions());
    let body = request.into_body();
    let announced = body
        .size_hint()
        .upper()
        .and_then(|len| usize::try_from(len).ok());
    let len = announced.map_or(BODY_LEN_MAX, |len| len.min(BODY_LEN_MAX));
    let mut permit = reviews.grant(source, REQUEST_OVERHEAD_BYTES + len);
    let turn = permit.turn();
    let mut started = Instant::now();
    let reviewed = tokio::select! {
        biased;
        () = permit.revoked() => Err(ReviewError::Overloaded),
        reviewed = async {
            let body = read(body).await;
            started = Instant::now();
            state.0.review(&body?, &turn).await
        } => reviewed,
    };
    let (outcome, response) = reviewed.unwrap_or_else(|error| {
        // Logging this at `warn` would let any client flood the log.
        tracing::debug!(
            error = &error as &dyn std::error::Error,
            "admission review failed"
        );
        let code = error.code();
        let text = error.to_string();
        if matches!(error, ReviewError::Overloaded) {
            // This header makes the API server retry.
            (
                ReviewOutcome::Overloaded,
                (code, [(RETRY_AFTER, "1")], text).into_response(),
            )
        } else {
            (ReviewOutcome::BadRequest, (code, text).into_response())
        }
    });
    metrics.injections.inc(outcome);
    metrics.injection_duration.observe(started.elapsed());
    response
}

async fn read(body: Body) -> Result<Bytes, ReviewError> {
    let read = timeout(BODY_TIMEOUT, crate::request_body::read(body, BODY_LEN_MAX)).await;
    match read.map_err(|_elapsed| ReviewError::Timeout)? {
        Ok(read) => Ok(read),
        Err(error) if error.is::<LengthLimitError>() => Err(ReviewError::TooLong),
        Err(error) => Err(ReviewError::Body(error)),
    }
}

fn decode(body: &[u8]) -> Result<AdmissionRequest<'_>, ReviewError> {
    let AdmissionReview {
        api_version,
        kind,
        request,
    } = serde_json::from_slice(body).map_err(ReviewError::Json)?;
    if api_version != API_VERSION || kind != KIND {
        return Err(ReviewError::Kind { api_version, kind });
    }
    let GroupVersionResource {
        group,
        version,
        resource,
    } = &request.resource;
    if (group.as_str(), version.as_str(), resource.as_str()) != ("", "v1", "pods") {
        return Err(ReviewError::Resource {
            resource: resource.clone(),
        });
    }
    Ok(request)
}

impl AdmissionRequest<'_> {
    fn pod(&self) -> Result<Value, ReviewError> {
        let Some(object) = self.object else {
            return Ok(Value::Null);
        };
        if !has_at_most_values(JSON_VALUES_MAX, object).map_err(ReviewError::Json)? {
            return Err(ReviewError::TooManyValues);
        }
        serde_json::from_str(object.get()).map_err(ReviewError::Json)
    }
}

impl HandlerInner {
    /// Processes one review. `turn` limits each address to one slot in the decoding queue, so that
    /// one client's complete reviews cannot delay the API server either.
    async fn review(
        &self,
        body: &[u8],
        turn: &Mutex<()>,
    ) -> Result<(ReviewOutcome, Response), ReviewError> {
        let _turn = turn.lock().await;
        let _slot = self
            .decoders
            .acquire()
            .await
            .expect("the semaphore is never closed");
        let request = decode(body)?;
        if request.operation != "CREATE" {
            // Containers cannot be added to an existing Pod.
            return Ok((
                ReviewOutcome::NotCreated,
                allow_response(request.uid, None, Vec::new()),
            ));
        }
        let pod = request.pod()?;
        let injection = inject(
            &pod,
            &request.namespace,
            &*self.subscriptions,
            &self.template,
        );
        let InjectionResult { outcome, warnings } = match injection {
            Ok(injection) => injection,
            Err(refusal) => {
                return Ok((
                    refusal.outcome(),
                    deny_response(request.uid, refusal.to_string()),
                ));
            }
        };
        let (outcome, patch) = match outcome {
            InjectionOutcome::Injected(patch) => (ReviewOutcome::Injected, Some(patch)),
            InjectionOutcome::Present => (ReviewOutcome::Present, None),
            InjectionOutcome::OptedOut => (ReviewOutcome::OptedOut, None),
            InjectionOutcome::NotRequested => (ReviewOutcome::NotRequested, None),
        };
        Ok((
            outcome,
            allow_response(request.uid, patch.as_ref(), warnings),
        ))
    }
}

fn allow_response(uid: String, patch: Option<&Patch>, warnings: Vec<String>) -> Response {
    let patch = patch.map(|patch| {
        ByteString(serde_json::to_vec(patch).expect("a JSON patch always serializes"))
    });
    let warnings = warnings.into_iter().map(truncate_warning).collect();
    let patch_type = patch.as_ref().map(|_| "JSONPatch");
    send(AdmissionResponse {
        uid,
        allowed: true,
        status: None,
        patch_type,
        patch,
        warnings,
    })
}

fn deny_response(uid: String, message: String) -> Response {
    let status = Some(AdmissionStatus {
        status: "Failure",
        code: 422,
        reason: "Invalid",
        message,
    });
    let warnings = Vec::new();
    send(AdmissionResponse {
        uid,
        allowed: false,
        status,
        patch_type: None,
        patch: None,
        warnings,
    })
}

fn send(response: AdmissionResponse) -> Response {
    Json(ReviewResponse {
        api_version: API_VERSION,
        kind: KIND,
        response,
    })
    .into_response()
}

/// Truncates a warning to the length that the API server allows.
fn truncate_warning(mut warning: String) -> String {
    if warning.len() > WARNING_LEN_MAX {
        let end = warning.floor_char_boundary(WARNING_LEN_MAX - '…'.len_utf8());
        warning.truncate(end);
        warning.push('…');
    }
    warning
}

/// Returns whether the JSON text has at most `max` values, counting containers and their elements.
///
/// This runs before decoding, because a decoded object with one member takes about a hundred times
/// as much memory as its seven characters. A length limit alone would have to be far below what
/// Pods need.
///
/// # Errors
///
/// Fails if the text is nested too deeply.
fn has_at_most_values(max: usize, text: &RawValue) -> Result<bool, serde_json::Error> {
    let mut remaining = Some(max);
    let mut decoder = serde_json::Deserializer::from_str(text.get());
    let counted = ValueCounter(&mut remaining).deserialize(&mut decoder);
    if remaining.is_none() {
        Ok(false)
    } else {
        counted.map(|()| true)
    }
}

/// A visitor that counts down the remaining values. `None` means that the limit was exceeded.
struct ValueCounter<'a>(&'a mut Option<usize>);

impl<'de> DeserializeSeed<'de> for ValueCounter<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, decoder: D) -> Result<(), D::Error> {
        *self.0 = self.0.and_then(|remaining| remaining.checked_sub(1));
        if self.0.is_none() {
            return Err(D::Error::custom("too many values"));
        }
        decoder.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueCounter<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E: Error>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E: Error>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E: Error>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E: Error>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E: Error>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while list
            .next_element_seed(ValueCounter(&mut *self.0))?
            .is_some()
        {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        while object.next_key::<IgnoredAny>()?.is_some() {
            object.next_value_seed(ValueCounter(&mut *self.0))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;
    use axum::http;
    use serde_json::json;
    use tower::ServiceExt;

    use super::*;
    use crate::settings::Settings;
    use crate::webhook::subscriptions::SubscriptionAccess;

    /// An empty Subscription cache.
    struct NoSubscriptions;

    impl SubscriptionLookup for NoSubscriptions {
        fn access(&self, _: &str, _: &str, _: &str) -> SubscriptionAccess {
            SubscriptionAccess::Missing
        }
    }

    fn state() -> HandlerState {
        let pusher = Settings::for_tests().pusher;
        HandlerState::new(
            PusherTemplate::new("0.1.0", pusher),
            NoSubscriptions,
            Metrics::default(),
        )
    }

    fn pod(annotations: &Value) -> Value {
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": { "generateName": "projector-", "annotations": annotations },
            "spec": { "containers": [{ "name": "app" }] },
        })
    }

    /// Wraps a Pod in a review, as the API server would.
    fn admission_review(pod: &Value) -> Value {
        json!({
            "kind": "AdmissionReview",
            "apiVersion": "admission.k8s.io/v1",
            "request": {
                "uid": "0c9a8d74",
                "kind": { "group": "", "version": "v1", "kind": "Pod" },
                "resource": { "group": "", "version": "v1", "resource": "pods" },
                "requestKind": { "group": "", "version": "v1", "kind": "Pod" },
                "requestResource": { "group": "", "version": "v1", "resource": "pods" },
                "namespace": "shop",
                "operation": "CREATE",
                "userInfo": { "username": "system:admin", "groups": ["system:authenticated"] },
                "object": pod,
                "oldObject": null,
                "dryRun": false,
                "options": { "kind": "CreateOptions", "apiVersion": "meta.k8s.io/v1" },
            },
        })
    }

    async fn send_to(state: &HandlerState, body: Vec<u8>) -> (StatusCode, Vec<u8>) {
        let request = http::Request::post("/inject")
            .header("content-type", "application/json")
            .body(Body::from(body))
            .unwrap();
        let response = router(state.clone()).oneshot(request).await.unwrap();
        let status = response.status();
        (
            status,
            to_bytes(response.into_body(), usize::MAX)
                .await
                .unwrap()
                .to_vec(),
        )
    }

    async fn response_to(state: &HandlerState, review: &Value) -> Value {
        let (status, body) = send_to(state, serde_json::to_vec(review).unwrap()).await;
        assert_eq!(status, StatusCode::OK);
        let mut body: Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(body["apiVersion"], "admission.k8s.io/v1");
        assert_eq!(body["kind"], "AdmissionReview");
        body["response"].take()
    }

    #[tokio::test(start_paused = true)]
    async fn annotated_pod_gets_base64_patch_and_warning() {
        let state = state();
        let pod = pod(&json!({ "pyramid.dev/subscriptions": "orders" }));
        let mut response = response_to(&state, &admission_review(&pod)).await;
        let patch: ByteString = serde_json::from_value(response["patch"].take()).unwrap();
        let patch: Patch = serde_json::from_slice(&patch.0).unwrap();
        let expected = json!({
            "uid": "0c9a8d74",
            "allowed": true,
            "patchType": "JSONPatch",
            "patch": null,
            "warnings": ["Subscription shop/orders does not exist; the pusher will wait until \
                          it is created"],
        });
        assert_eq!(response, expected);
        let decided = inject(&pod, "shop", &NoSubscriptions, &state.0.template).unwrap();
        assert_eq!(decided.outcome, InjectionOutcome::Injected(patch));
        assert_eq!(state.0.metrics.injections.get(ReviewOutcome::Injected), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn dry_run_gets_the_same_response() {
        let state = state();
        let mut review = admission_review(&pod(&json!({ "pyramid.dev/append": "*" })));
        let regular = response_to(&state, &review).await;
        review["request"]["dryRun"] = json!(true);
        assert_eq!(response_to(&state, &review).await, regular);
        assert!(regular["patch"].is_string());
    }

    #[tokio::test(start_paused = true)]
    async fn refused_pod_gets_422_with_message() {
        let state = state();
        let pod = pod(&json!({ "pyramid.dev/append": "*", "pyramid.dev/readiness": "yes" }));
        let expected = json!({
            "uid": "0c9a8d74",
            "allowed": false,
            "status": {
                "status": "Failure",
                "code": 422,
                "reason": "Invalid",
                "message": "annotation pyramid.dev/readiness is \"yes\"; use Local, Handler, Connected or \
                    CaughtUp",
            },
        });
        assert_eq!(response_to(&state, &admission_review(&pod)).await, expected);
        assert_eq!(state.0.metrics.injections.get(ReviewOutcome::Annotation), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn irrelevant_review_is_allowed_unchanged() {
        let annotations = json!({ "pyramid.dev/append": "*" });
        let opted_out = json!({ "pyramid.dev/append": "*", "pyramid.dev/inject": "false" });
        let mut update = admission_review(&pod(&annotations));
        update["request"]["operation"] = json!("UPDATE");
        for (review, outcome) in [
            (
                admission_review(&pod(&json!({}))),
                ReviewOutcome::NotRequested,
            ),
            (admission_review(&pod(&opted_out)), ReviewOutcome::OptedOut),
            (update, ReviewOutcome::NotCreated),
        ] {
            let state = state();
            let expected = json!({ "uid": "0c9a8d74", "allowed": true });
            assert_eq!(response_to(&state, &review).await, expected);
            assert_eq!(state.0.metrics.injections.get(outcome), 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn invalid_review_gets_400() {
        let good = admission_review(&pod(&json!({})));
        let changed = |pointer: &str, value: Value| {
            let mut review = good.clone();
            *review.pointer_mut(pointer).unwrap() = value;
            serde_json::to_vec(&review).unwrap()
        };
        let deep = "[".repeat(100_000).into_bytes();
        let cases = [
            (Vec::new(), "decode the admission review"),
            (b"{}".to_vec(), "decode the admission review"),
            (deep, "decode the admission review"),
            (
                changed("/request", json!(null)),
                "decode the admission review",
            ),
            (
                changed("/kind", json!("Pod")),
                "Pod of admission.k8s.io/v1 is not supported; expected AdmissionReview of \
                 admission.k8s.io/v1",
            ),
            (
                changed("/apiVersion", json!("admission.k8s.io/v1beta1")),
                "AdmissionReview of admission.k8s.io/v1beta1 is not supported; expected \
                 AdmissionReview of admission.k8s.io/v1",
            ),
            (
                changed("/request/resource/resource", json!("services")),
                "services are not supported; expected v1 pods",
            ),
        ];
        let state = state();
        for (body, expected) in &cases {
            let (status, text) = send_to(&state, body.clone()).await;
            assert_eq!(
                (status, String::from_utf8(text).unwrap().as_str()),
                (StatusCode::BAD_REQUEST, *expected)
            );
        }
        assert_eq!(state.0.metrics.injections.get(ReviewOutcome::BadRequest), 7);
        assert_eq!(
            send_to(&state, serde_json::to_vec(&good).unwrap()).await.0,
            StatusCode::OK
        );
    }

    #[tokio::test(start_paused = true)]
    async fn review_size_is_limited_to_3_mib() {
        let state = state();
        let mut body = serde_json::to_vec(&admission_review(&pod(&json!({})))).unwrap();
        body.resize(3 << 20, b' ');
        assert_eq!(send_to(&state, body.clone()).await.0, StatusCode::OK);
        body.push(b' ');
        let (status, text) = send_to(&state, body).await;
        assert_eq!(status, StatusCode::PAYLOAD_TOO_LARGE);
        let text = String::from_utf8(text).unwrap();
        assert_eq!(
            text,
            "the admission review is larger than 3 MiB; make the Pod smaller"
        );
        assert_eq!(state.0.metrics.injections.get(ReviewOutcome::BadRequest), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn pod_is_limited_to_65536_values() {
        let state = state();
        // The values are the Pod itself, two strings, the metadata with two members, and the spec
        // with its list, container and name.
        let others = 10;
        let with = |values: usize| {
            let mut pod = pod(&json!({}));
            pod["spec"]["more"] = json!(vec![0; values - others - 1]);
            admission_review(&pod)
        };
        let response = response_to(&state, &with(1 << 16)).await;
        assert_eq!(response, json!({ "uid": "0c9a8d74", "allowed": true }));
        let body = serde_json::to_vec(&with((1 << 16) + 1)).unwrap();
        let (status, text) = send_to(&state, body).await;
        assert_eq!(status, StatusCode::PAYLOAD_TOO_LARGE);
        let text = String::from_utf8(text).unwrap();
        assert_eq!(
            text,
            "the Pod has more than 65536 JSON values; make the Pod smaller"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn update_is_not_decoded() {
        let state = state();
        let mut review = admission_review(&json!([[[1, 2, 3]]]));
        review["request"]["oldObject"] = json!(vec![json!({ "a": 0 }); 1 << 16]);
        assert_eq!(response_to(&state, &review).await["status"]["code"], 422);
        review["request"]["operation"] = json!("UPDATE");
        let expected = json!({ "uid": "0c9a8d74", "allowed": true });
        assert_eq!(response_to(&state, &review).await, expected);
    }

    fn post_from(
        state: &HandlerState,
        address: &str,
        body: Body,
    ) -> impl Future<Output = Response> + use<> {
        let peer = Peer {
            address: address.to_owned(),
            ..Peer::default()
        };
        let request = http::Request::post("/inject")
            .extension(peer)
            .body(body)
            .unwrap();
        let response = router(state.clone()).oneshot(request);
        async { response.await.unwrap() }
    }

    #[tokio::test(start_paused = true)]
    async fn incomplete_reviews_do_not_block_other_clients() {
        let good = serde_json::to_vec(&admission_review(&pod(&json!({})))).unwrap();
        let state = state();
        let mut flood = tokio::task::JoinSet::new();
        for _ in 0..200 {
            let stalled = futures::stream::pending::<Result<Bytes, std::io::Error>>();
            let response = post_from(&state, "10.0.0.2:1", Body::from_stream(stalled));
            flood.spawn(async {
                let response = response.await;
                (
                    response.status(),
                    response.headers().contains_key(RETRY_AFTER),
                )
            });
            tokio::task::yield_now().await;
        }
        let start = Instant::now();
        for address in ["10.0.0.1:1", "10.0.0.2:2"] {
            let response = post_from(&state, address, good.clone().into()).await;
            assert_eq!(response.status(), StatusCode::OK, "{address}");
        }
        assert_eq!(start.elapsed(), Duration::ZERO);
        // Fifteen reviews of unknown length fit in the budget. The older ones were evicted
        // immediately.
        let outcome = flood.join_all().await;
        let count = |end| outcome.iter().filter(|outcome| **outcome == end).count();
        let overloaded = count((StatusCode::TOO_MANY_REQUESTS, true));
        assert_eq!(
            (overloaded, count((StatusCode::REQUEST_TIMEOUT, false))),
            (185, 15)
        );
        assert_eq!(
            state.0.metrics.injections.get(ReviewOutcome::Overloaded),
            185
        );
    }

    #[tokio::test(start_paused = true)]
    async fn each_client_gets_one_slot_in_the_queue() {
        let good = serde_json::to_vec(&admission_review(&pod(&json!({})))).unwrap();
        let state = state();
        let busy = state.0.decoders.acquire().await.unwrap();
        let order = Arc::new(std::sync::Mutex::new(Vec::new()));
        let mut reviews = tokio::task::JoinSet::new();
        for address in ["10.0.0.2:1", "10.0.0.2:2", "10.0.0.2:3", "10.0.0.1:1"] {
            let response = post_from(&state, address, good.clone().into());
            let order = Arc::clone(&order);
            reviews.spawn(async move {
                assert_eq!(response.await.status(), StatusCode::OK);
                order.lock().unwrap().push(address);
            });
            tokio::task::yield_now().await;
        }
        drop(busy);
        reviews.join_all().await;
        let expected = ["10.0.0.2:1", "10.0.0.1:1", "10.0.0.2:2", "10.0.0.2:3"];
        assert_eq!(*order.lock().unwrap(), expected);
    }

    #[test]
    fn warning_is_truncated_to_the_api_server_limit() {
        let fits = "ä".repeat(128);
        assert_eq!(truncate_warning(fits.clone()), fits);
        let long = truncate_warning(format!("{fits}b"));
        assert_eq!(long, format!("{}…", "ä".repeat(126)));
        assert!(long.len() <= WARNING_LEN_MAX);
    }

    fn fits_limit(max: usize, text: &str) -> Result<bool, String> {
        let text: &RawValue = serde_json::from_str(text).unwrap();
        has_at_most_values(max, text).map_err(|error| error.to_string())
    }

    #[test]
    fn each_value_is_counted_once() {
        for (text, values) in [
            ("null", 1),
            ("[]", 1),
            ("{}", 1),
            (r#""[1,2,3]""#, 1),
            ("[1, -1, 1.5, true]", 5),
            (r#"{"a": {"b": "c"}, "d": [null, {}]}"#, 6),
        ] {
            assert_eq!(fits_limit(values, text), Ok(true), "{text}");
            assert_eq!(fits_limit(values - 1, text), Ok(false), "{text}");
        }
    }

    #[test]
    fn deep_nesting_is_an_error() {
        let nested = |depth: usize| format!("{}{}", "[".repeat(depth), "]".repeat(depth));
        assert_eq!(fits_limit(1_000, &nested(127)), Ok(true));
        let error = fits_limit(1_000, &nested(128)).unwrap_err();
        assert!(error.contains("recursion limit"), "{error}");
    }
}
