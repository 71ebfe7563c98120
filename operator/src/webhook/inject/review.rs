//! The webhook: an `AdmissionReview` of `admission.k8s.io/v1` in, one out.
//!
//! An answer is made from caches alone. It writes nothing, so a dry run is answered alike.
//!
//! The review is decoded field by field and not as kube's type: a pod of a later Kubernetes must get
//! through, and the patch goes out as the base64 text that the API describes.

mod values;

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
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, timeout};

use super::metrics::{Ended, InjectionMetrics};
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
        if !values::are_at_most(VALUES_MAX, object).map_err(Bad::Json)? {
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

#[cfg(test)]
mod tests;
