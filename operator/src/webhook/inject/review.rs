//! The webhook: an `AdmissionReview` of `admission.k8s.io/v1` in, one out.
//!
//! An answer is made from caches alone. It writes nothing, so a dry run is answered alike.
//!
//! The review is decoded field by field and not as kube's type: a pod of a later Kubernetes must get
//! through, and the patch goes out as the base64 text that the API describes.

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
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use json_patch::Patch;
use k8s_openapi::ByteString;
use pyramid_protocol::fair_limit::FairLimit;
use pyramid_protocol::net::Peer;
use pyramid_telemetry::metrics::{Counters, Histogram, Key, Label, Registry, Unit};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, timeout};

use super::refusal::{Refusal, Why};
use super::{Injection, Outcome, Subscriptions, Template, inject};

const API_VERSION: &str = "admission.k8s.io/v1";
const KIND: &str = "AdmissionReview";
/// The API server takes requests of 3 MiB, and etcd keeps objects of 1.5 MiB; a pod of a few hundred
/// kilobytes is a very large one. So a longer review is of a pod that could hardly be stored. Unit:
/// bytes.
const BODY_LEN_MAX: usize = 3 << 20;
/// Values of a pod, at any depth. A large pod has a few thousand. Decoded, so many take 25 MiB at
/// most, besides their texts.
const VALUES_MAX: usize = 1 << 16;
/// Memory for all reviews that are not answered yet: sixteen of the longest ones, or more than an API
/// server has under way of usual ones. Unit: bytes.
const REVIEWS_LEN_MAX: usize = 16 * BODY_LEN_MAX;
/// Memory of a request without its body. Unit: bytes.
const REQUEST_LEN: usize = 16 << 10;
/// Reviews that are decoded at the same time. A very large one takes milliseconds of a core: however
/// many come, the other threads keep the lease and whatever else must be in time.
const DECODED_MAX: usize = 1;
/// The API server has its whole review ready when it calls.
const BODY_TIMEOUT: Duration = Duration::from_secs(2);
/// The API server cuts longer ones. Unit: bytes.
const WARNING_LEN_MAX: usize = 256;

/// What the webhook answers from. Clones share it.
#[derive(Clone)]
pub(crate) struct State(Arc<Inner>);

struct Inner {
    template: Template,
    subscriptions: Box<dyn Subscriptions>,
    metrics: InjectionMetrics,
    reviews: FairLimit,
    decoded: Semaphore,
}

impl State {
    /// `subscriptions` is a cache: it is asked in the middle of an answer.
    pub(crate) fn new(
        template: Template,
        subscriptions: impl Subscriptions + 'static,
        metrics: InjectionMetrics,
    ) -> Self {
        Self(Arc::new(Inner {
            template,
            subscriptions: Box::new(subscriptions),
            metrics,
            reviews: FairLimit::new(REVIEWS_LEN_MAX),
            decoded: Semaphore::new(DECODED_MAX),
        }))
    }
}

/// Serves `POST /inject`.
pub(crate) fn router(state: State) -> Router {
    Router::new().route("/inject", post(answer)).with_state(state)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Review<'a> {
    api_version: String,
    kind: String,
    #[serde(borrow)]
    request: Request<'a>,
}

/// What is not looked at is skipped, `oldObject` above all.
#[derive(Deserialize)]
struct Request<'a> {
    uid: String,
    operation: String,
    resource: Resource,
    #[serde(default)]
    namespace: String,
    /// Decoded only if somebody has to look into it.
    #[serde(borrow, default)]
    object: Option<&'a RawValue>,
}

#[derive(Deserialize, PartialEq)]
struct Resource {
    #[serde(default)]
    group: String,
    version: String,
    resource: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Reviewed {
    api_version: &'static str,
    kind: &'static str,
    response: Answer,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Answer {
    uid: String,
    allowed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<Status>,
    #[serde(skip_serializing_if = "Option::is_none")]
    patch_type: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    patch: Option<ByteString>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct Status {
    status: &'static str,
    code: u16,
    reason: &'static str,
    message: String,
}

/// What was sent is no review of a pod, or of one that is too large.
#[derive(Debug, thiserror::Error)]
enum Bad {
    #[error("the review is longer than {} MiB; make the Pod smaller", BODY_LEN_MAX >> 20)]
    TooLong,
    #[error("the Pod has more than {VALUES_MAX} values; make it smaller")]
    TooManyValues,
    #[error("the review did not come within {} s", BODY_TIMEOUT.as_secs())]
    Slow,
    #[error("other reviews need the memory of this one; send it again")]
    Crowded,
    #[error("read the review")]
    Body(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("decode the review")]
    Json(#[source] serde_json::Error),
    #[error("{kind} of {api_version} is not reviewed here; send {KIND} of {API_VERSION}")]
    Kind { api_version: String, kind: String },
    #[error("{resource} are not reviewed here; send pods of v1")]
    Resource { resource: String },
}

impl Bad {
    fn code(&self) -> StatusCode {
        match self {
            Self::TooLong | Self::TooManyValues => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Slow => StatusCode::REQUEST_TIMEOUT,
            Self::Crowded => StatusCode::TOO_MANY_REQUESTS,
            Self::Body(_) | Self::Json(_) | Self::Kind { .. } | Self::Resource { .. } => {
                StatusCode::BAD_REQUEST
            }
        }
    }
}

/// Any client may call, so one that sends halves of reviews must not keep out the API server: above the
/// limit of memory the oldest review of the address that holds most is ended.
async fn answer(Extract(state): Extract<State>, request: HttpRequest) -> Response {
    let Inner { metrics, reviews, .. } = &*state.0;
    let source = Peer::source_of(request.extensions());
    let body = request.into_body();
    let announced = body.size_hint().upper().and_then(|len| usize::try_from(len).ok());
    let len = announced.map_or(BODY_LEN_MAX, |len| len.min(BODY_LEN_MAX));
    let mut permit = reviews.grant(source, REQUEST_LEN + len);
    let turn = permit.turn();
    let mut begun = Instant::now();
    let reviewed = tokio::select! {
        biased;
        () = permit.revoked() => Err(Bad::Crowded),
        reviewed = async {
            let body = read(body).await;
            begun = Instant::now();
            state.0.review(&body?, &turn).await
        } => reviewed,
    };
    let (ended, response) = reviewed.unwrap_or_else(|bad| {
        // A line at `warn` for each would let any client fill the log.
        tracing::debug!(error = &bad as &dyn std::error::Error, "a review cannot be answered");
        let (code, text) = (bad.code(), bad.to_string());
        if matches!(bad, Bad::Crowded) {
            // With this header the API server sends it again.
            (Ended::Crowded, (code, [(RETRY_AFTER, "1")], text).into_response())
        } else {
            (Ended::BadRequest, (code, text).into_response())
        }
    });
    metrics.ended(ended, begun.elapsed());
    response
}

async fn read(body: Body) -> Result<Bytes, Bad> {
    let read = timeout(BODY_TIMEOUT, Limited::new(body, BODY_LEN_MAX).collect()).await;
    match read.map_err(|_elapsed| Bad::Slow)? {
        Ok(read) => Ok(read.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(Bad::TooLong),
        Err(error) => Err(Bad::Body(error)),
    }
}

fn decode(body: &[u8]) -> Result<Request<'_>, Bad> {
    let Review { api_version, kind, request } = serde_json::from_slice(body).map_err(Bad::Json)?;
    if api_version != API_VERSION || kind != KIND {
        return Err(Bad::Kind { api_version, kind });
    }
    let Resource { group, version, resource } = &request.resource;
    if (group.as_str(), version.as_str(), resource.as_str()) != ("", "v1", "pods") {
        return Err(Bad::Resource { resource: resource.clone() });
    }
    Ok(request)
}

impl Request<'_> {
    fn pod(&self) -> Result<Value, Bad> {
        let Some(object) = self.object else { return Ok(Value::Null) };
        if !are_at_most(VALUES_MAX, object).map_err(Bad::Json)? {
            return Err(Bad::TooManyValues);
        }
        serde_json::from_str(object.get()).map_err(Bad::Json)
    }
}

impl Inner {
    /// Answers one review. Those of one address have one place in the queue, with `turn`: complete
    /// reviews of one client must not hold up the API server either.
    async fn review(&self, body: &[u8], turn: &Mutex<()>) -> Result<(Ended, Response), Bad> {
        let _turn = turn.lock().await;
        let _place = self.decoded.acquire().await.expect("it is never closed");
        let request = decode(body)?;
        if request.operation != "CREATE" {
            // Containers cannot be added to a pod that is there.
            return Ok((Ended::NotCreated, allowed(request.uid, None, Vec::new())));
        }
        let pod = request.pod()?;
        let decided = inject(&pod, &request.namespace, &*self.subscriptions, &self.template);
        let (decided, warnings) = match decided {
            Ok(Injection { outcome, warnings }) => (Ok(outcome), warnings),
            Err(refusal) => (Err(refusal), Vec::new()),
        };
        let ended = Ended::from(&decided);
        let response = match decided {
            Ok(Outcome::Injected(patch)) => allowed(request.uid, Some(&patch), warnings),
            Ok(Outcome::Present | Outcome::OptedOut | Outcome::NotAsked) => {
                allowed(request.uid, None, warnings)
            }
            Err(refusal) => refused(request.uid, refusal.to_string()),
        };
        Ok((ended, response))
    }
}

fn allowed(uid: String, patch: Option<&Patch>, warnings: Vec<String>) -> Response {
    let patch = patch.map(|patch| {
        ByteString(serde_json::to_vec(patch).expect("paths and values have a form in JSON"))
    });
    let warnings = warnings.into_iter().map(cut).collect();
    let patch_type = patch.as_ref().map(|_| "JSONPatch");
    send(Answer { uid, allowed: true, status: None, patch_type, patch, warnings })
}

fn refused(uid: String, message: String) -> Response {
    let status = Some(Status { status: "Failure", code: 422, reason: "Invalid", message });
    let warnings = Vec::new();
    send(Answer { uid, allowed: false, status, patch_type: None, patch: None, warnings })
}

fn send(response: Answer) -> Response {
    Json(Reviewed { api_version: API_VERSION, kind: KIND, response }).into_response()
}

/// Shortens a warning where the API server would.
fn cut(mut warning: String) -> String {
    if warning.len() > WARNING_LEN_MAX {
        let end = warning.floor_char_boundary(WARNING_LEN_MAX - '…'.len_utf8());
        warning.truncate(end);
        warning.push('…');
    }
    warning
}

// Counts the values of a JSON text before memory is given to them.
//
// Decoded, an object with one member takes about a hundred times as much memory as its seven
// characters. A limit of length alone would have to be far below what pods need.

/// Whether the text has at most `most` values; objects and lists count, and so does what is in them.
///
/// # Errors
///
/// It is nested too deep.
fn are_at_most(most: usize, text: &RawValue) -> Result<bool, serde_json::Error> {
    let mut left = Some(most);
    let mut decoder = serde_json::Deserializer::from_str(text.get());
    let counted = Count(&mut left).deserialize(&mut decoder);
    if left.is_none() { Ok(false) } else { counted.map(|()| true) }
}

/// How many more there may be; `None`: there were too many.
struct Count<'a>(&'a mut Option<usize>);

impl<'de> DeserializeSeed<'de> for Count<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, decoder: D) -> Result<(), D::Error> {
        *self.0 = self.0.and_then(|left| left.checked_sub(1));
        if self.0.is_none() {
            return Err(D::Error::custom("too many values"));
        }
        decoder.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Count<'_> {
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
        while list.next_element_seed(Count(&mut *self.0))?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        while object.next_key::<IgnoredAny>()?.is_some() {
            object.next_value_seed(Count(&mut *self.0))?;
        }
        Ok(())
    }
}

// [`InjectionMetrics`]: what the webhook counts.

/// Clones share what they count.
#[derive(Clone, Debug, Default)]
pub(crate) struct InjectionMetrics {
    injections: Counters<Ended>,
    took: Histogram,
}

/// How one request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ended {
    /// A pusher was added. The API server may ask once more about the same pod, which is then
    /// [`Ended::Present`]; so pods are counted once.
    Injected,
    Present,
    OptedOut,
    NotAsked,
    /// Not the creation of a pod: let through as it is.
    NotCreated,
    Refused(Why),
    /// What was sent is no review of a pod.
    BadRequest,
    /// Other reviews needed the memory.
    Crowded,
}

impl From<&Result<Outcome, Refusal>> for Ended {
    fn from(decided: &Result<Outcome, Refusal>) -> Self {
        match decided {
            Ok(Outcome::Injected(_)) => Self::Injected,
            Ok(Outcome::Present) => Self::Present,
            Ok(Outcome::OptedOut) => Self::OptedOut,
            Ok(Outcome::NotAsked) => Self::NotAsked,
            Err(refusal) => Self::Refused(refusal.why()),
        }
    }
}

impl Ended {
    const OTHERS: [Self; 7] = [
        Self::Injected,
        Self::Present,
        Self::OptedOut,
        Self::NotAsked,
        Self::NotCreated,
        Self::BadRequest,
        Self::Crowded,
    ];
}

impl Key for Ended {
    fn all() -> Vec<Self> {
        Self::OTHERS.into_iter().chain(Why::ALL.iter().map(|why| Self::Refused(*why))).collect()
    }

    fn index(self) -> Option<usize> {
        match self {
            Self::Injected => Some(0),
            Self::Present => Some(1),
            Self::OptedOut => Some(2),
            Self::NotAsked => Some(3),
            Self::NotCreated => Some(4),
            Self::BadRequest => Some(5),
            Self::Crowded => Some(6),
            Self::Refused(why) => Some(Self::OTHERS.len() + Key::index(why)?),
        }
    }

    fn labels(self) -> Vec<(&'static str, &'static str)> {
        let (result, reason) = match self {
            Self::Injected => ("injected", ""),
            Self::Present => ("unchanged", "present"),
            Self::OptedOut => ("unchanged", "opted_out"),
            Self::NotAsked => ("unchanged", "not_asked"),
            Self::NotCreated => ("unchanged", "not_created"),
            Self::Refused(why) => ("refused", why.text()),
            Self::BadRequest => ("failed", "bad_request"),
            Self::Crowded => ("failed", "crowded"),
        };
        vec![("result", result), ("reason", reason)]
    }
}

impl InjectionMetrics {
    /// Adds all to a registry with the prefix `pyramid`.
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "injections",
            "Pods that the webhook was asked about, by result and reason",
            self.injections.clone(),
        );
        registry.register_with_unit(
            "injection",
            "Time that the webhook took for one answer",
            Unit::Seconds,
            self.took.clone(),
        );
    }

    pub(super) fn ended(&self, ended: Ended, took: Duration) {
        self.injections.inc(ended);
        self.took.observe(took);
    }

    #[cfg(test)]
    pub(super) fn count(&self, ended: Ended) -> u64 {
        self.injections.get(ended)
    }
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;
    use axum::http;
    use pyramid_telemetry::metrics::text;
    use serde_json::json;
    use tower::ServiceExt;

    use super::*;
    use crate::settings;
    use crate::webhook::inject::Standing;
    use crate::webhook::inject::refusal::Why;

    /// No Subscription exists.
    struct Nothing;

    impl Subscriptions for Nothing {
        fn standing(&self, _: &str, _: &str, _: &str) -> Standing {
            Standing::Missing
        }
    }

    fn state() -> State {
        let pusher = settings::Pusher {
            image: "example.invalid/pyramid-pusher:0.1.0".to_owned(),
            pull_policy: "IfNotPresent".to_owned(),
            log_level: "info".to_owned(),
            resources: k8s_openapi::api::core::v1::ResourceRequirements::default(),
            image_pull_secrets: Vec::new(),
        };
        State::new(Template::new("0.1.0", pusher), Nothing, InjectionMetrics::default())
    }

    fn pod(annotations: &Value) -> Value {
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": { "generateName": "projector-", "annotations": annotations },
            "spec": { "containers": [{ "name": "app" }] },
        })
    }

    /// A review as an API server sends it.
    fn asked(pod: &Value) -> Value {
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

    async fn send_to(state: &State, body: Vec<u8>) -> (StatusCode, Vec<u8>) {
        let request = http::Request::post("/inject")
            .header("content-type", "application/json")
            .body(Body::from(body))
            .unwrap();
        let response = router(state.clone()).oneshot(request).await.unwrap();
        let status = response.status();
        (status, to_bytes(response.into_body(), usize::MAX).await.unwrap().to_vec())
    }

    /// The `response` to a review.
    async fn answer_to(state: &State, review: &Value) -> Value {
        let (status, body) = send_to(state, serde_json::to_vec(review).unwrap()).await;
        assert_eq!(status, StatusCode::OK);
        let mut body: Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(body["apiVersion"], "admission.k8s.io/v1");
        assert_eq!(body["kind"], "AdmissionReview");
        body["response"].take()
    }

    #[tokio::test]
    async fn a_pod_that_asks_gets_a_patch_in_base64_and_a_warning() {
        let state = state();
        let pod = pod(&json!({ "pyramid.dev/subscriptions": "orders" }));
        let mut answer = answer_to(&state, &asked(&pod)).await;
        let patch: ByteString = serde_json::from_value(answer["patch"].take()).unwrap();
        let patch: Patch = serde_json::from_slice(&patch.0).unwrap();
        let expected = json!({
            "uid": "0c9a8d74",
            "allowed": true,
            "patchType": "JSONPatch",
            "patch": null,
            "warnings": ["Subscription shop/orders does not exist; the pusher waits for it"],
        });
        assert_eq!(answer, expected);
        let decided = inject(&pod, "shop", &Nothing, &state.0.template).unwrap();
        assert_eq!(decided.outcome, Outcome::Injected(patch));
        assert_eq!(state.0.metrics.count(Ended::Injected), 1);
    }

    #[tokio::test]
    async fn a_dry_run_is_answered_alike() {
        let state = state();
        let mut review = asked(&pod(&json!({ "pyramid.dev/append": "*" })));
        let wet = answer_to(&state, &review).await;
        review["request"]["dryRun"] = json!(true);
        assert_eq!(answer_to(&state, &review).await, wet);
        assert!(wet["patch"].is_string());
    }

    #[tokio::test]
    async fn a_pod_that_is_refused_gets_code_422_and_the_text() {
        let state = state();
        let pod = pod(&json!({ "pyramid.dev/append": "*", "pyramid.dev/readiness": "yes" }));
        let expected = json!({
            "uid": "0c9a8d74",
            "allowed": false,
            "status": {
                "status": "Failure",
                "code": 422,
                "reason": "Invalid",
                "message": "annotation pyramid.dev/readiness is \"yes\"; give Local, Connected or \
                            CaughtUp",
            },
        });
        assert_eq!(answer_to(&state, &asked(&pod)).await, expected);
        assert_eq!(state.0.metrics.count(Ended::Refused(Why::Annotation)), 1);
    }

    #[tokio::test]
    async fn what_needs_nothing_is_let_through_as_it_is() {
        let asks = json!({ "pyramid.dev/append": "*" });
        let opted_out = json!({ "pyramid.dev/append": "*", "pyramid.dev/inject": "false" });
        let mut update = asked(&pod(&asks));
        update["request"]["operation"] = json!("UPDATE");
        for (review, ended) in [
            (asked(&pod(&json!({}))), Ended::NotAsked),
            (asked(&pod(&opted_out)), Ended::OptedOut),
            (update, Ended::NotCreated),
        ] {
            let state = state();
            let expected = json!({ "uid": "0c9a8d74", "allowed": true });
            assert_eq!(answer_to(&state, &review).await, expected);
            assert_eq!(state.0.metrics.count(ended), 1);
        }
    }

    #[tokio::test]
    async fn a_bad_review_is_answered_with_400() {
        let good = asked(&pod(&json!({})));
        let changed = |pointer: &str, value: Value| {
            let mut review = good.clone();
            *review.pointer_mut(pointer).unwrap() = value;
            serde_json::to_vec(&review).unwrap()
        };
        let deep = "[".repeat(100_000).into_bytes();
        let cases = [
            (Vec::new(), "decode the review"),
            (b"{}".to_vec(), "decode the review"),
            (deep, "decode the review"),
            (changed("/request", json!(null)), "decode the review"),
            (
                changed("/kind", json!("Pod")),
                "Pod of admission.k8s.io/v1 is not reviewed here; send AdmissionReview of \
                 admission.k8s.io/v1",
            ),
            (
                changed("/apiVersion", json!("admission.k8s.io/v1beta1")),
                "AdmissionReview of admission.k8s.io/v1beta1 is not reviewed here; send \
                 AdmissionReview of admission.k8s.io/v1",
            ),
            (
                changed("/request/resource/resource", json!("services")),
                "services are not reviewed here; send pods of v1",
            ),
        ];
        let state = state();
        for (body, text) in &cases {
            let (status, said) = send_to(&state, body.clone()).await;
            assert_eq!(
                (status, String::from_utf8(said).unwrap().as_str()),
                (StatusCode::BAD_REQUEST, *text)
            );
        }
        assert_eq!(state.0.metrics.count(Ended::BadRequest), 7);
        assert_eq!(send_to(&state, serde_json::to_vec(&good).unwrap()).await.0, StatusCode::OK);
    }

    #[tokio::test]
    async fn a_review_of_3_mib_is_read_and_a_longer_one_is_told_so() {
        let state = state();
        let mut body = serde_json::to_vec(&asked(&pod(&json!({})))).unwrap();
        body.resize(3 << 20, b' ');
        assert_eq!(send_to(&state, body.clone()).await.0, StatusCode::OK);
        body.push(b' ');
        let (status, said) = send_to(&state, body).await;
        assert_eq!(status, StatusCode::PAYLOAD_TOO_LARGE);
        let said = String::from_utf8(said).unwrap();
        assert_eq!(said, "the review is longer than 3 MiB; make the Pod smaller");
        assert_eq!(state.0.metrics.count(Ended::BadRequest), 1);
    }

    #[tokio::test]
    async fn a_pod_of_65536_values_is_read_and_one_of_more_is_told_so() {
        let state = state();
        // The pod, its two texts, metadata with two, spec with a list, a container and its name.
        let others = 10;
        let with = |values: usize| {
            let mut pod = pod(&json!({}));
            pod["spec"]["more"] = json!(vec![0; values - others - 1]);
            asked(&pod)
        };
        let answer = answer_to(&state, &with(1 << 16)).await;
        assert_eq!(answer, json!({ "uid": "0c9a8d74", "allowed": true }));
        let body = serde_json::to_vec(&with((1 << 16) + 1)).unwrap();
        let (status, said) = send_to(&state, body).await;
        assert_eq!(status, StatusCode::PAYLOAD_TOO_LARGE);
        let said = String::from_utf8(said).unwrap();
        assert_eq!(said, "the Pod has more than 65536 values; make it smaller");
    }

    #[tokio::test]
    async fn what_an_update_holds_is_not_looked_into() {
        let state = state();
        let mut review = asked(&json!([[[1, 2, 3]]]));
        review["request"]["oldObject"] = json!(vec![json!({ "a": 0 }); 1 << 16]);
        assert_eq!(answer_to(&state, &review).await["status"]["code"], 422);
        review["request"]["operation"] = json!("UPDATE");
        let expected = json!({ "uid": "0c9a8d74", "allowed": true });
        assert_eq!(answer_to(&state, &review).await, expected);
    }

    /// The answer to what a client with this address posts.
    fn post_from(
        state: &State,
        address: &str,
        body: Body,
    ) -> impl Future<Output = Response> + use<> {
        let peer = Peer { address: address.to_owned(), ..Peer::default() };
        let request = http::Request::post("/inject").extension(peer).body(body).unwrap();
        let answer = router(state.clone()).oneshot(request);
        async { answer.await.unwrap() }
    }

    #[tokio::test(start_paused = true)]
    async fn half_sent_reviews_of_one_client_hold_up_no_others() {
        let good = serde_json::to_vec(&asked(&pod(&json!({})))).unwrap();
        let state = state();
        let mut flood = tokio::task::JoinSet::new();
        for _ in 0..200 {
            let half = futures::stream::pending::<Result<Bytes, std::io::Error>>();
            let answer = post_from(&state, "10.0.0.2:1", Body::from_stream(half));
            flood.spawn(async {
                let answer = answer.await;
                (answer.status(), answer.headers().contains_key(RETRY_AFTER))
            });
            tokio::task::yield_now().await;
        }
        let start = Instant::now();
        for address in ["10.0.0.1:1", "10.0.0.2:2"] {
            let answer = post_from(&state, address, good.clone().into()).await;
            assert_eq!(answer.status(), StatusCode::OK, "{address}");
        }
        assert_eq!(start.elapsed(), Duration::ZERO);
        // Fifteen may be of any length; the older ones made room for them at once.
        let ended = flood.join_all().await;
        let count = |end| ended.iter().filter(|ended| **ended == end).count();
        let crowded = count((StatusCode::TOO_MANY_REQUESTS, true));
        assert_eq!((crowded, count((StatusCode::REQUEST_TIMEOUT, false))), (185, 15));
        assert_eq!(state.0.metrics.count(Ended::Crowded), 185);
    }

    #[tokio::test]
    async fn complete_reviews_of_one_client_have_one_place_in_the_queue() {
        let good = serde_json::to_vec(&asked(&pod(&json!({})))).unwrap();
        let state = state();
        let busy = state.0.decoded.acquire().await.unwrap();
        let order = Arc::new(std::sync::Mutex::new(Vec::new()));
        let mut reviews = tokio::task::JoinSet::new();
        for address in ["10.0.0.2:1", "10.0.0.2:2", "10.0.0.2:3", "10.0.0.1:1"] {
            let answer = post_from(&state, address, good.clone().into());
            let order = Arc::clone(&order);
            reviews.spawn(async move {
                assert_eq!(answer.await.status(), StatusCode::OK);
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
    fn a_warning_is_cut_where_the_api_server_would() {
        let fits = "ä".repeat(128);
        assert_eq!(cut(fits.clone()), fits);
        let long = cut(format!("{fits}b"));
        assert_eq!(long, format!("{}…", "ä".repeat(126)));
        assert!(long.len() <= WARNING_LEN_MAX);
    }

    fn are(most: usize, text: &str) -> Result<bool, String> {
        let text: &RawValue = serde_json::from_str(text).unwrap();
        are_at_most(most, text).map_err(|error| error.to_string())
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
            assert_eq!(are(values, text), Ok(true), "{text}");
            assert_eq!(are(values - 1, text), Ok(false), "{text}");
        }
    }

    #[test]
    fn what_is_nested_too_deep_is_told() {
        let nested = |depth: usize| format!("{}{}", "[".repeat(depth), "]".repeat(depth));
        assert_eq!(are(1_000, &nested(127)), Ok(true));
        let error = are(1_000, &nested(128)).unwrap_err();
        assert!(error.contains("recursion limit"), "{error}");
    }

    #[test]
    fn each_end_has_its_own_place() {
        for (place, ended) in Ended::all().into_iter().enumerate() {
            assert_eq!(ended.index(), Some(place), "{ended:?}");
        }
    }

    #[test]
    fn an_injection_is_counted_and_timed() {
        let metrics = InjectionMetrics::default();
        let mut registry = Registry::with_prefix("pyramid");
        metrics.register(&mut registry);
        metrics.ended(Ended::Refused(Why::Port), Duration::from_millis(2));
        let text = text(&registry);
        for line in [
            r#"pyramid_injections_total{result="refused",reason="port"} 1"#,
            r#"pyramid_injections_total{result="injected",reason=""} 0"#,
            r#"pyramid_injection_seconds_bucket{le="0.0025"} 1"#,
            r#"pyramid_injection_seconds_bucket{le="0.001"} 0"#,
        ] {
            assert!(text.lines().any(|shown| shown == line), "{line} in\n{text}");
        }
    }
}
