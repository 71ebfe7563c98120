//! A test server with configurable probe results, and a raw HTTP client.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use pyramid_runtime::net::{PipeConnect, pipes};
use pyramid_telemetry::health::{Health, ProbeResult};
use pyramid_telemetry::metrics::{Counter, Registry};
use pyramid_telemetry::ops;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Fails a test that hangs.
const DEADLINE: Duration = Duration::from_secs(120);

pub(crate) struct Server {
    connections: PipeConnect,
    pub(crate) counter: Counter,
    health: FakeHealth,
    shutdown: CancellationToken,
    task: JoinSet<()>,
}

/// The failure reasons of the startup, liveness and readiness probes.
#[derive(Clone, Default)]
pub(crate) struct FakeHealth(Arc<Mutex<[Option<&'static str>; 3]>>);

impl FakeHealth {
    fn result(&self, probe: usize) -> ProbeResult {
        self.0.lock().unwrap()[probe].map_or(Ok(()), |why| Err(why.to_owned()))
    }
}

impl Health for FakeHealth {
    fn started(&self) -> ProbeResult {
        self.result(0)
    }

    fn alive(&self) -> ProbeResult {
        self.result(1)
    }

    fn ready(&self) -> ProbeResult {
        self.result(2)
    }
}

impl Server {
    pub(crate) fn start() -> Self {
        let (connections, accept) = pipes();
        let mut registry = Registry::with_prefix("p");
        let counter = Counter::default();
        registry.register("turns", "Turns taken", counter.clone());
        let health = FakeHealth::default();
        let shutdown = CancellationToken::new();
        let mut task = JoinSet::new();
        task.spawn(ops::serve(
            accept,
            Arc::new(health.clone()),
            registry,
            ops::MetricsAccess::default(),
            shutdown.clone(),
        ));
        Self {
            connections,
            counter,
            health,
            shutdown,
            task,
        }
    }

    pub(crate) fn set_failures(
        &self,
        started: FailureReason,
        alive: FailureReason,
        ready: FailureReason,
    ) {
        *self.health.0.lock().unwrap() = [started, alive, ready];
    }

    pub(crate) async fn get(&self, path: &str) -> (u16, String) {
        let response = self
            .send(format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n").as_bytes())
            .await;
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head[9..12].parse().unwrap(), body.to_owned())
    }

    /// Sends raw bytes and reads until the connection is closed.
    pub(crate) async fn send(&self, bytes: &[u8]) -> String {
        let mut connection = self.connect().await;
        connection.write_all(bytes).await.unwrap();
        read(&mut connection).await
    }

    pub(crate) async fn connect(&self) -> DuplexStream {
        self.connections.open(1 << 16).await.unwrap()
    }

    pub(crate) async fn stop(mut self) {
        self.shutdown.cancel();
        timeout(DEADLINE, self.task.join_next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
    }
}

pub(crate) type FailureReason = Option<&'static str>;

/// Reads until the connection is closed.
pub(crate) async fn read(connection: &mut DuplexStream) -> String {
    let mut bytes = Vec::new();
    timeout(DEADLINE, connection.read_to_end(&mut bytes))
        .await
        .expect("the connection closes before the deadline")
        .unwrap();
    String::from_utf8(bytes).unwrap()
}
