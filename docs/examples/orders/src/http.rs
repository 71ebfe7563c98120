//! The flag `--http`, which serves the same handler over HTTP.

use axum::extract::{DefaultBodyLimit, State};
use axum::http::header::ORIGIN;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use axum::{Json, Router};
use pyramid_protocol::PositionToken;
use pyramid_protocol::json::JsonPush;
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::pb::v1::{self as pb, Accepted, Rejected, WrongOffset};
use serde_json::{Value, json};

use crate::service::ConsumerService;

pub(crate) fn router(service: ConsumerService) -> Router {
    // The pusher limits the size of a push.
    Router::new()
        .route("/", post(push))
        .layer(DefaultBodyLimit::disable())
        .with_state(service)
}

async fn push(
    State(service): State<ConsumerService>,
    headers: HeaderMap,
    Json(push): Json<JsonPush>,
) -> (StatusCode, Json<Value>) {
    // Browsers send this header with every POST, and the pusher never does.
    if headers.contains_key(ORIGIN) {
        return (
            StatusCode::FORBIDDEN,
            Json(json!({ "error": "web pages may not push" })),
        );
    }
    let stored = |at: Option<pb::Position>| json!({ "position": at.and_then(|at| at.try_into().ok()).map(PositionToken) });
    let result = async { service.handle(push.try_into()?).await };
    let (status, body) = match result.await {
        Ok(PushResult::Accepted(Accepted { next })) => (StatusCode::OK, stored(next)),
        Ok(PushResult::WrongOffset(WrongOffset { stored: at })) => {
            (StatusCode::CONFLICT, stored(at))
        }
        Ok(PushResult::Rejected(Rejected { offset, reason })) => (
            StatusCode::UNPROCESSABLE_ENTITY,
            json!({ "offset": offset, "reason": reason }),
        ),
        Ok(PushResult::NotReady(_)) => (StatusCode::SERVICE_UNAVAILABLE, json!({})),
        Ok(PushResult::SqlResponse(text)) => (StatusCode::OK, json!(text)),
        Err(error) => (
            StatusCode::INTERNAL_SERVER_ERROR,
            json!({ "error": format!("{error:#}") }),
        ),
    };
    (status, Json(body))
}
