//! Tests pushes over HTTP and the limits of a push. `e2e/tests/http` tests the HTTP API with real clients.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use axum::http::header::{CONNECTION, LOCATION};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Json, Router};
use pyramid_client::fake_network::{ANY_PORT, listen};
use pyramid_client::fake_writer::{FakeWriter, SharedState};
use pyramid_protocol::pb::v1::PushState;
use pyramid_pusher::Config;
use pyramid_pusher::application::{PushLimits, Target};
use pyramid_runtime::net::{Accept, AcceptedConnection, BoxIo, PipeAccept, TcpAccept, TcpConnect};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{advance, timeout};

use crate::fake_application::FakeApplication;
use crate::{
    LONG_TIMEOUT, TestPusher, config, connect, start_all, wait_for_report, wait_for_state,
    writer_with_stream,
};

#[derive(Default)]
struct Database {
    position: Value,
    /// The values of each accepted push.
    pushes: Vec<Vec<String>>,
    /// If set, each push gets this status, a redirect to the same path, and no body.
    status: Option<StatusCode>,
}

impl Database {
    fn handle(&mut self, push: &Value) -> Response {
        if let Some(status) = self.status {
            return (status, [(LOCATION, "/push")]).into_response();
        }
        if self.position != push["base"] {
            return (
                StatusCode::CONFLICT,
                Json(json!({"position": self.position})),
            )
                .into_response();
        }
        let records = push["records"].as_array().unwrap().iter();
        self.pushes.push(
            records
                .map(|it| it["value"].as_str().unwrap().to_owned())
                .collect(),
        );
        self.position = push["next"].clone();
        (
            [(CONNECTION, "close")],
            Json(json!({"position": self.position})),
        )
            .into_response()
    }
}

/// Lets axum serve on the fake network.
pub(crate) struct PipeListener(pub(crate) PipeAccept);

impl axum::serve::Listener for PipeListener {
    type Io = AcceptedConnection;
    type Addr = ();

    async fn accept(&mut self) -> (AcceptedConnection, ()) {
        (self.0.accept().await.unwrap(), ())
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}

/// An HTTP/1.1 application that closes each connection, as simple servers do.
struct HttpApplication {
    target: Target,
    database: Arc<SharedState<Database>>,
    _server: JoinSet<io::Result<()>>,
}

impl HttpApplication {
    async fn start() -> Self {
        let (address, accept) = listen(ANY_PORT);
        let listener = PipeListener(accept);
        let target = format!("http://{address}/push").parse().unwrap();
        let database = Arc::<SharedState<Database>>::default();
        let shared = Arc::clone(&database);
        let handler = async move |Json(push): Json<Value>| shared.change(|it| it.handle(&push));
        let mut server = JoinSet::new();
        server.spawn(
            axum::serve(listener, Router::new().route("/push", post(handler))).into_future(),
        );
        Self {
            target,
            database,
            _server: server,
        }
    }

    /// Waits for all records of stream `a`, and returns the number of records in each push.
    async fn wait_for_all(&self, writer: &FakeWriter) -> Vec<usize> {
        let values = writer.values("a");
        self.database
            .wait_for("all records", |it| it.pushes.concat() == values)
            .await;
        self.database.lock().pushes.iter().map(Vec::len).collect()
    }
}

pub(crate) fn config_for(writer: &FakeWriter, application: Target) -> Config {
    let mut config = config(writer, &[]);
    config.subscriptions = vec![crate::Subscription {
        name: "s".to_owned(),
        application,
    }];
    config.timing.idle_check = LONG_TIMEOUT;
    config
}

pub(crate) async fn start_pusher(writer: &FakeWriter, application: Target) -> TestPusher {
    TestPusher::start_with(writer, config_for(writer, application)).await
}

async fn start_pusher_over_tcp(writer: &FakeWriter, application: Target) -> TestPusher {
    let config = config_for(writer, application);
    TestPusher::start_with_transport(writer, config, Arc::new(TcpConnect)).await
}

#[tokio::test(start_paused = true)]
async fn closed_connections_cause_no_position_checks() {
    let writer = writer_with_stream().await;
    let application = HttpApplication::start().await;
    let _pusher = start_pusher(&writer, application.target.clone()).await;
    application.wait_for_all(&writer).await;
    writer.append("a", &["more"]);
    let sizes = application.wait_for_all(&writer).await;
    assert_eq!(
        sizes.iter().filter(|size| **size == 0).count(),
        1,
        "{sizes:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn skip_is_suggested_if_a_record_breaks_the_connection() {
    let writer = writer_with_stream().await;
    let (address, accept) = listen(ANY_PORT);
    let handler = async |Json(push): Json<Value>| {
        // The panic ends the task of the connection, which closes it.
        assert_eq!(push["records"], json!([]), "the handler throws");
        // No record is ever stored, so the position stays at the start.
        let start = "1:1:0";
        let status = if push["base"] == start {
            StatusCode::OK
        } else {
            StatusCode::CONFLICT
        };
        (status, Json(json!({"position": start})))
    };
    let router = Router::new().route("/", post(handler));
    let mut server = JoinSet::new();
    server.spawn(axum::serve(PipeListener(accept), router).into_future());
    let _pusher = start_pusher(&writer, format!("http://{address}/").parse().unwrap()).await;
    let message = wait_for_report(&writer, "a", "the record", |it| it.record_fails)
        .await
        .message;
    assert!(message.contains("closed the connection"), "{message}");
    assert!(
        message.ends_with("--offset 0`, with --to for a range"),
        "{message}"
    );
}

#[tokio::test(start_paused = true)]
async fn bare_200_and_redirects_acknowledge_nothing() {
    let writer = writer_with_stream().await;
    let application = HttpApplication::start().await;
    let _pusher = start_pusher(&writer, application.target.clone()).await;
    application.wait_for_all(&writer).await;
    for (status, advice) in [
        (StatusCode::OK, "this acknowledges nothing"),
        (StatusCode::TEMPORARY_REDIRECT, "follows no redirect"),
    ] {
        application.database.change(|it| it.status = Some(status));
        writer.append("a", &["more"]);
        let report = wait_for_report(&writer, "a", advice, |it| it.message.contains(advice)).await;
        assert_eq!(report.accepted.unwrap().offset, 40);
    }
    application.database.change(|it| it.status = None);
    application.wait_for_all(&writer).await;
}

#[tokio::test(start_paused = true)]
async fn pushes_stay_within_their_limits() {
    // A record of 100 bytes counts as 104, and a batch as 34 more.
    for (push_records_max, push_bytes_max, expected) in [
        (Some(3), None, 3),
        (None, Some(242), 2),
        (None, Some(241), 1),
        (None, Some(1), 1),
    ] {
        let writer = FakeWriter::with_streams(&["a"]).await;
        let application = HttpApplication::start().await;
        writer.assign("s", &["a"]);
        writer.append("a", &vec!["x".repeat(100); 12]);
        let limits = PushLimits {
            push_records_max,
            push_bytes_max,
            concurrency_max: None,
        };
        let _pusher = start_pusher(
            &writer,
            Target {
                limits,
                ..application.target.clone()
            },
        )
        .await;
        assert_eq!(
            application.wait_for_all(&writer).await.into_iter().max(),
            Some(expected)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn push_over_http_has_at_most_4096_records() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    let application = HttpApplication::start().await;
    writer.assign("s", &["a"]);
    let _pusher = start_pusher(&writer, application.target.clone()).await;
    // The size doubles from 256, and would reach 8,192 with these records.
    for _ in 0..8 {
        writer.append("a", &[""; 4096]);
    }
    assert_eq!(
        application.wait_for_all(&writer).await.into_iter().max(),
        Some(4096)
    );
}

/// Uses real sockets, because the error depends on how they order writes, reads and the close.
#[tokio::test]
async fn wrong_protocol_is_named() {
    let writer = writer_with_stream().await;
    let accept = TcpAccept::bind("127.0.0.1:0".parse().unwrap())
        .await
        .unwrap();
    let address = accept.local_address().unwrap();
    let _grpc = FakeApplication::start_on(accept, address);
    let pusher = start_pusher_over_tcp(&writer, format!("http://{address}").parse().unwrap()).await;
    wait_for_report(&writer, "a", "HTTP", |it| {
        it.message.contains("not speak HTTP/1.1")
    })
    .await;
    pusher.stop().await;

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = Target::grpc(listener.local_addr().unwrap().to_string());
    let _pusher = start_pusher_over_tcp(&writer, target).await;
    let refuse_all = async {
        loop {
            let mut connection = listener.accept().await.unwrap().0;
            drop(
                connection
                    .write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")
                    .await,
            );
            drop(connection.read_to_end(&mut Vec::new()).await);
        }
    };
    tokio::select! {
        () = refuse_all => {}
        _ = wait_for_report(&writer, "a", "gRPC", |it| it.message.contains("not speak gRPC")) => {}
    }
}

/// Sends a request to the local port, and returns the first line of the response.
async fn status_line(connection: &mut BoxIo, request: &str) -> String {
    connection.write_all(request.as_bytes()).await.unwrap();
    let mut line = [0; "HTTP/1.1 200".len()];
    connection.read_exact(&mut line).await.unwrap();
    String::from_utf8_lossy(&line).into_owned()
}

#[tokio::test(start_paused = true)]
async fn web_page_cannot_reach_the_grpc_methods() {
    let (writer, application, pusher) = start_all().await;
    let request = "POST /pyramid.v1.Local/StopPushes HTTP/1.1\r\nHost: localhost\r\n\
                   Content-Type: application/grpc\r\nContent-Length: 5\r\n\r\n\0\0\0\0\0";
    let mut connection = connect(pusher.local).await;
    assert_eq!(status_line(&mut connection, request).await, "HTTP/1.1 403");
    writer.append("a", &["still delivered"]);
    application.wait_for_values("a", &writer.values("a")).await;
    wait_for_state(&writer, "a", PushState::Waiting).await;
}

#[tokio::test(start_paused = true)]
async fn body_that_does_not_arrive_times_out() {
    let (_writer, _application, pusher) = start_all().await;
    let request = "POST /v1/streams/a/records HTTP/1.1\r\nHost: localhost\r\nPyramid-Version: 1\r\n\
                   Expect: 100-continue\r\nContent-Length: 5\r\n\r\n";
    let mut connection = connect(pusher.local).await;
    assert_eq!(status_line(&mut connection, request).await, "HTTP/1.1 100");
    connection
        .read_exact(&mut [0; " Continue\r\n\r\n".len()])
        .await
        .unwrap();
    let response = timeout(Duration::from_secs(31), status_line(&mut connection, "")).await;
    assert_eq!(response.unwrap(), "HTTP/1.1 408");
}

#[tokio::test(start_paused = true)]
async fn idle_connection_stays_open_for_a_day() {
    let (_writer, _application, pusher) = start_all().await;
    let request = "HEAD / HTTP/1.1\r\nHost: localhost\r\nPyramid-Version: 1\r\n\r\n";
    let mut connection = connect(pusher.local).await;
    assert_eq!(status_line(&mut connection, request).await, "HTTP/1.1 404");
    rest_of_head(&mut connection).await;
    advance(Duration::from_secs(24 * 3600)).await;
    assert_eq!(status_line(&mut connection, request).await, "HTTP/1.1 404");
}

/// Reads what follows the status code, up to the body.
async fn rest_of_head(connection: &mut BoxIo) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(connection.read_u8().await.unwrap());
    }
    String::from_utf8(head).unwrap()
}

#[tokio::test(start_paused = true)]
async fn refusal_before_the_body_announces_the_close() {
    let (_writer, _application, pusher) = start_all().await;
    let append = "POST /v1/streams/a/records HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n";
    let cases = [
        ("\r\n", "HTTP/1.1 403", true),
        (
            "Pyramid-Version: 1\r\nIf-Match: *\r\n\r\n",
            "HTTP/1.1 400",
            true,
        ),
        (
            "Pyramid-Version: 1\r\nContent-Type: application/x-ndjson\r\n\r\n{",
            "HTTP/1.1 400",
            false,
        ),
        ("Pyramid-Version: 1\r\n\r\nx", "HTTP/1.1 200", false),
    ];
    for (rest, status, closes) in cases {
        let mut connection = connect(pusher.local).await;
        assert_eq!(
            status_line(&mut connection, &format!("{append}{rest}")).await,
            status
        );
        let head = rest_of_head(&mut connection).await;
        assert_eq!(head.contains("connection: close"), closes, "{rest}: {head}");
    }
}
