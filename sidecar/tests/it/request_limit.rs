//! Tests an HTTP application that limits the size of a request, as Express does.

use std::io;
use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Json, Router};
use bytes::Bytes;
use pyramid_client::fake_network::{ANY_PORT, listen};
use pyramid_client::fake_writer::{FakeWriter, SharedState};
use pyramid_protocol::pb::v1::PushState;
use pyramid_pusher::application::Target;
use serde_json::{Map, Value, json};
use tokio::task::JoinSet;

use crate::http::{PipeListener, start_pusher};
use crate::wait_for_state;

const REQUEST_BYTES_MAX: usize = 100_000;

#[derive(Default)]
struct Counts {
    records: usize,
    refusals: usize,
    positions: Map<String, Value>,
}

impl Counts {
    fn handle(&mut self, body: &[u8], refusal: StatusCode) -> Response {
        if body.len() > REQUEST_BYTES_MAX {
            self.refusals += 1;
            return refusal.into_response();
        }
        let push: Value = serde_json::from_slice(body).unwrap();
        let stored = self.positions.get(push["cursor"].as_str().unwrap());
        if stored.unwrap_or(&Value::Null) != &push["base"] {
            return (StatusCode::CONFLICT, Json(json!({"position": stored}))).into_response();
        }
        self.positions
            .extend(push["positions"].as_object().unwrap().clone());
        self.records += push["records"].as_array().unwrap().len();
        Json(json!({"position": push["next"]})).into_response()
    }
}

/// Starts an application that responds with `refusal` to a large request.
fn serve(refusal: StatusCode) -> (Target, Arc<SharedState<Counts>>, JoinSet<io::Result<()>>) {
    let (address, accept) = listen(ANY_PORT);
    let counts = Arc::<SharedState<Counts>>::default();
    let shared = Arc::clone(&counts);
    let handler = async move |body: Bytes| shared.change(|it| it.handle(&body, refusal));
    let router = Router::new().route("/", post(handler));
    let mut server = JoinSet::new();
    server.spawn(axum::serve(PipeListener(accept), router).into_future());
    (
        format!("http://{address}/").parse().unwrap(),
        counts,
        server,
    )
}

#[tokio::test(start_paused = true)]
async fn many_streams_cause_few_refusals() {
    let names: Vec<_> = (0..20).map(|number| format!("stream-{number}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    for refusal in [
        StatusCode::PAYLOAD_TOO_LARGE,
        StatusCode::INTERNAL_SERVER_ERROR,
    ] {
        let writer = FakeWriter::with_streams(&names).await;
        for (number, name) in names.iter().enumerate() {
            // As JSON, 256 records have between 170 and 300 kB.
            writer.append(name, &vec!["x".repeat(600 + 25 * number); 300]);
        }
        writer.assign("s", &names);
        let (target, counts, _server) = serve(refusal);
        let _pusher = start_pusher(&writer, target).await;
        counts
            .wait_for("all records", |it| it.records == 300 * names.len())
            .await;
        let refusals = counts.lock().refusals;
        assert!((1..=2).contains(&refusals), "{refusals} times {refusal}");
    }
}

#[tokio::test(start_paused = true)]
async fn record_that_is_too_large_is_isolated_and_explained() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    writer.append(
        "a",
        &["before", "x".repeat(REQUEST_BYTES_MAX).as_str(), "after"],
    );
    writer.assign("s", &["a"]);
    let (target, counts, _server) = serve(StatusCode::PAYLOAD_TOO_LARGE);
    let _pusher = start_pusher(&writer, target).await;
    // The refusal of all three records is no failure, so this is the first one.
    let message = wait_for_state(&writer, "a", PushState::Retrying).await;
    assert!(message.starts_with("record at offset 1: "), "{message}");
    assert!(
        message.contains("raise the application's limit"),
        "{message}"
    );
    assert!(message.contains("pyramid sub skip"), "{message}");
    assert_eq!(counts.lock().records, 1);
}
