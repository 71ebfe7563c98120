//! Checks that malicious clients can neither block other clients nor hold resources.

use std::sync::Arc;
use std::time::Duration;

use pyramid_runtime::net::{PipeConnect, pipes};
use pyramid_telemetry::metrics::Registry;
use pyramid_telemetry::ops;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::server::{FakeHealth, Server, read};

#[tokio::test(start_paused = true)]
async fn random_bytes_close_only_their_own_connection() {
    let server = Server::start();
    let mut random = StdRng::seed_from_u64(7);
    for round in 0..200 {
        let mut bytes = vec![0; 1 + round * 7];
        random.fill_bytes(&mut bytes);
        // Half of the inputs start like a valid request.
        let request = b"GET /healthz HTTP/1.1\r\nx: ";
        let bytes = if round % 2 == 0 {
            bytes
        } else {
            [&request[..], &bytes].concat()
        };
        let mut connection = server.connect().await;
        // The server may close the connection before the write completes.
        connection.write_all(&bytes).await.ok();
        connection.shutdown().await.ok();
        let response = read(&mut connection).await;
        assert!(
            response.is_empty() || response.starts_with("HTTP/1.1 4"),
            "{round}: {response}"
        );
    }
    assert_eq!(server.get("/healthz").await, (200, "ok\n".to_owned()));
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn oversized_request_head_is_rejected() {
    let server = Server::start();
    let request = |filler: usize| {
        format!(
            "GET /healthz HTTP/1.1\r\nhost: x\r\nx: {}\r\n\r\n",
            "y".repeat(filler)
        )
    };
    let response = server
        .send(request(ops::HEAD_BYTES_MAX / 2).as_bytes())
        .await;
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    let mut connection = server.connect().await;
    // The server closes the connection during the write.
    connection
        .write_all(request(4 * ops::HEAD_BYTES_MAX).as_bytes())
        .await
        .ok();
    let response = read(&mut connection).await;
    assert!(!response.starts_with("HTTP/1.1 200 "), "{response}");
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn request_body_is_not_awaited() {
    let server = Server::start();
    let endless = b"GET /healthz HTTP/1.1\r\nhost: x\r\ncontent-length: 1000000000\r\n\r\nxyz";
    assert!(server.send(endless).await.starts_with("HTTP/1.1 200 "));
    server.stop().await;
}

/// Starts a server on an in-memory port. It stops when the task set is dropped.
fn serve(registry: Registry) -> (PipeConnect, JoinSet<()>) {
    let (connections, accept) = pipes();
    let mut server = JoinSet::new();
    let health = Arc::new(FakeHealth::default());
    server.spawn(ops::serve(
        accept,
        health,
        registry,
        ops::MetricsAccess::default(),
        CancellationToken::new(),
    ));
    (connections, server)
}

/// Connects a client and sends `sent`.
async fn connect(connections: &PipeConnect, sent: &[u8]) -> DuplexStream {
    let mut client = connections.open(1_000).await.unwrap();
    client.write_all(sent).await.unwrap();
    client
}

/// Reads until the connection is closed.
async fn read_response(client: &mut DuplexStream) -> String {
    let mut text = String::new();
    client.read_to_string(&mut text).await.unwrap();
    text
}

#[tokio::test(start_paused = true)]
async fn idle_connections_do_not_block_probes() {
    let (connections, _server) = serve(Registry::default());
    let start = Instant::now();
    let mut idle = Vec::new();
    for _ in 0..ops::CONNECTIONS_MAX + 50 {
        idle.push(connect(&connections, b"GET /healthz HTTP/1.1\r\n").await);
    }
    let mut probe = connect(&connections, b"GET /healthz HTTP/1.1\r\nhost: x\r\n\r\n").await;
    assert!(read_response(&mut probe).await.starts_with("HTTP/1.1 200 "));
    // The oldest connections were evicted, and the newest one still gets its response.
    let mut newest = idle.pop().unwrap();
    newest.write_all(b"host: x\r\n\r\n").await.unwrap();
    assert!(
        read_response(&mut newest)
            .await
            .starts_with("HTTP/1.1 200 ")
    );
    for oldest in &mut idle[..50] {
        assert_eq!(read_response(oldest).await, "");
    }
    assert_eq!(
        start.elapsed(),
        Duration::ZERO,
        "connections must be evicted, not timed out"
    );
}

/// Sends `sent` through a pipe of `pipe_bytes`, reads the response very slowly, and returns how
/// long the server kept the connection open.
async fn connection_lifetime(sent: &[u8], pipe_bytes: usize) -> Duration {
    let mut registry = Registry::default();
    for number in 0..100 {
        let counter = pyramid_telemetry::metrics::Counter::<u64>::default();
        registry.register(format!("counter_{number}"), "One of many", counter);
    }
    let (connections, _server) = serve(registry);
    let started = Instant::now();
    let mut client = connections.open(pipe_bytes).await.unwrap();
    client.write_all(sent).await.unwrap();
    // The pipe breaks when the server drops its side.
    let ended = async {
        while client.write_all(b"").await.is_ok() && !read_byte_or_eof(&mut client).await {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(Duration::from_secs(600), ended)
        .await
        .expect("the connection closes before the deadline");
    started.elapsed()
}

/// Reads one byte and returns whether the connection is closed.
async fn read_byte_or_eof(client: &mut DuplexStream) -> bool {
    let mut byte = [0; 1];
    match timeout(Duration::from_millis(1), client.read(&mut byte)).await {
        Ok(read) => read.is_err() || read.is_ok_and(|bytes| bytes == 0),
        Err(_elapsed) => false,
    }
}

#[tokio::test(start_paused = true)]
async fn incomplete_request_times_out() {
    let took = connection_lifetime(b"GET /healthz HT", 1_000).await;
    assert!(
        (ops::HEAD_TIMEOUT..ops::HEAD_TIMEOUT * 2).contains(&took),
        "{took:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn slow_reader_times_out() {
    let request = b"GET /metrics HTTP/1.1\r\nhost: x\r\n\r\n";
    let took = connection_lifetime(request, 64).await;
    let limit = ops::CONNECTION_TIMEOUT;
    // The client still has to drain the pipe after the timeout.
    assert!(
        (limit..limit + Duration::from_secs(10)).contains(&took),
        "{took:?}"
    );
    // The same client finishes in time if the response is short.
    let took = connection_lifetime(b"GET /healthz HTTP/1.1\r\nhost: x\r\n\r\n", 64).await;
    assert!(took < limit, "{took:?}");
}
