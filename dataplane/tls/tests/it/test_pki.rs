//! The test fixture: a CA, TLS directories, and a server that greets clients with their identity.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use pyramid_protocol::SpiffeId;
use pyramid_runtime::Clock;
use pyramid_runtime::net::{Accept, BoxIo, Connect, TcpAccept, TcpConnect};
use pyramid_tls::authority::{Authority, LeafUsage, Request};
use pyramid_tls::{ConnectError, RefusalReason, Tls, write_directory};
use tempfile::TempDir;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader,
};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{interval, pause, resume, timeout};

pub(crate) const TRUST_DOMAIN: &str = "test.local";
pub(crate) const HOUR: Duration = Duration::from_secs(3600);
pub(crate) const DAY: Duration = Duration::from_secs(86_400);
/// The deadline for all waits, which is generous enough for a busy machine.
const DEADLINE: Duration = Duration::from_secs(120);

/// A clock that only advances manually.
#[derive(Debug)]
pub(crate) struct TestClock(AtomicU64);

impl TestClock {
    pub(crate) fn at(ms: u64) -> Arc<Self> {
        Arc::new(Self(AtomicU64::new(ms)))
    }

    pub(crate) fn advance(&self, by: Duration) {
        self.0
            .fetch_add(u64::try_from(by.as_millis()).unwrap(), Ordering::Relaxed);
    }
}

impl Clock for TestClock {
    fn wall_ms(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The time 2026-08-01T00:00:00Z, in milliseconds since the Unix epoch.
pub(crate) const NOW_MS: u64 = 1_785_542_400_000;

/// A CA and a temporary directory for TLS directories.
pub(crate) struct TestPki {
    pub(crate) clock: Arc<TestClock>,
    pub(crate) authority: Authority,
    temp_dir: TempDir,
}

impl TestPki {
    pub(crate) fn new() -> Self {
        let clock = TestClock::at(NOW_MS);
        let authority = authority(&clock);
        Self {
            clock,
            authority,
            temp_dir: TempDir::new().unwrap(),
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.temp_dir.path().join(name)
    }

    /// Writes a TLS directory that trusts this CA.
    pub(crate) fn write(&self, name: &str, request: &Request) -> PathBuf {
        self.write_with(name, request, self.authority.bundle_pem())
    }

    pub(crate) fn write_with(&self, name: &str, request: &Request, bundle: &str) -> PathBuf {
        let issued = self.authority.issue(request, &*self.clock).unwrap();
        write_directory(&self.path(name), &issued, bundle).unwrap();
        self.path(name)
    }

    pub(crate) fn open(&self, name: &str, request: &Request) -> Tls {
        Tls::open(&self.write(name, request), self.clock.clone()).unwrap()
    }

    /// Returns the TLS state of a Writer at `localhost` and 127.0.0.1.
    pub(crate) fn writer(&self) -> Tls {
        self.open("writer", &writer_request())
    }

    /// Returns the TLS state of a client.
    pub(crate) fn user(&self) -> Tls {
        self.open("user", &user_request())
    }
}

pub(crate) fn authority(clock: &TestClock) -> Authority {
    Authority::generate(TRUST_DOMAIN, 100 * DAY, clock).unwrap()
}

pub(crate) fn writer_id() -> SpiffeId {
    SpiffeId::writer(TRUST_DOMAIN, "shop", "main").unwrap()
}

pub(crate) fn user_id() -> SpiffeId {
    SpiffeId::service_account(TRUST_DOMAIN, "shop", "user").unwrap()
}

pub(crate) fn writer_request() -> Request {
    Request {
        identity: writer_id(),
        usage: LeafUsage::ServerAndClient,
        dns_names: vec!["localhost".to_owned()],
        ip_addresses: vec![IpAddr::V4(Ipv4Addr::LOCALHOST)],
        lifetime: 12 * HOUR,
    }
}

pub(crate) fn user_request() -> Request {
    Request {
        identity: user_id(),
        usage: LeafUsage::Client,
        dns_names: Vec::new(),
        ip_addresses: Vec::new(),
        lifetime: 12 * HOUR,
    }
}

/// A server that sends each client its identity and then echoes. It stops when dropped.
pub(crate) struct EchoServer {
    pub(crate) address: SocketAddr,
    pub(crate) tls: Tls,
    _serving: JoinSet<()>,
}

impl EchoServer {
    pub(crate) async fn start(tls: &Tls) -> Self {
        Self::start_with(tls, |tcp| tls.accept(tcp)).await
    }

    pub(crate) async fn start_with<A: Accept>(
        tls: &Tls,
        wrap: impl FnOnce(TcpAccept) -> A,
    ) -> Self {
        let tcp = TcpAccept::bind((Ipv4Addr::LOCALHOST, 0).into())
            .await
            .unwrap();
        let address = tcp.local_address().unwrap();
        let mut serving = JoinSet::new();
        serving.spawn(greet(wrap(tcp)));
        Self {
            address,
            tls: tls.clone(),
            _serving: serving,
        }
    }

    /// Waits until the refusal counters equal `expected`.
    pub(crate) async fn refused(&self, expected: &[(RefusalReason, u64)]) {
        let refused = || refused(&self.tls);
        eventually(
            || refused() == expected,
            || format!("{:?}, not {expected:?}", refused()),
        )
        .await;
    }
}

/// Returns the refusal counters that are not zero.
pub(crate) fn refused(tls: &Tls) -> Vec<(RefusalReason, u64)> {
    tls.status()
        .refused
        .into_iter()
        .filter(|(_, count)| *count > 0)
        .collect()
}

pub(crate) async fn greet(accept: impl Accept) {
    let mut connections = JoinSet::new();
    loop {
        let mut connection = accept.accept().await.unwrap();
        connections.spawn(async move {
            let identity = connection.peer().identity.clone();
            let name = identity.map_or_else(|| "anonymous".to_owned(), |id| id.to_string());
            let greeting = format!("{name}\n");
            if connection.write_all(greeting.as_bytes()).await.is_err() {
                return;
            }
            let mut bytes = [0; 64];
            while let Ok(read @ 1..) = connection.read(&mut bytes).await {
                if connection.write_all(&bytes[..read]).await.is_err() {
                    return;
                }
            }
        });
    }
}

/// A connector that routes every address to one server.
struct FixedTarget(SocketAddr);

#[async_trait::async_trait]
impl Connect for FixedTarget {
    async fn connect(&self, _address: &str) -> io::Result<BoxIo> {
        TcpConnect.connect(&self.0.to_string()).await
    }
}

/// Connects `client` to `server` under the name `host`.
pub(crate) async fn open_at(client: &Tls, host: &str, server: SocketAddr) -> io::Result<BoxIo> {
    let connect = client.connect(Arc::new(FixedTarget(server)));
    let address = format!("{host}:{}", server.port());
    with_paused_clock(connect.connect(&address)).await
}

pub(crate) async fn open(client: &Tls, server: &EchoServer) -> io::Result<BoxIo> {
    open_at(client, "localhost", server.address).await
}

/// Returns the identity that the server sees for `client`.
pub(crate) async fn identity_seen_by_server(client: &Tls, server: &EchoServer) -> String {
    read_greeting(open(client, server).await.unwrap())
        .await
        .unwrap()
}

/// Extracts the error of a connection attempt that must have failed.
pub(crate) fn connect_error(result: io::Result<BoxIo>) -> ConnectError {
    let error = result
        .err()
        .expect("the connection should have been refused");
    let error = error.into_inner().expect("the error has a cause");
    *error
        .downcast::<ConnectError>()
        .expect("the cause is a TLS error")
}

/// Reads the first line from the server.
pub(crate) async fn read_greeting(io: impl AsyncRead + Unpin) -> io::Result<String> {
    let mut line = String::new();
    with_deadline(BufReader::new(io).read_line(&mut line)).await?;
    if line.ends_with('\n') {
        Ok(line.trim_end().to_owned())
    } else {
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

/// Returns whether the connection echoes. The greeting must have been read already.
pub(crate) async fn connection_echoes(io: &mut BoxIo) -> bool {
    let mut back = [0; 4];
    with_deadline(async {
        io.write_all(b"ping").await.is_ok()
            && io.flush().await.is_ok()
            && io.read_exact(&mut back).await.is_ok()
    })
    .await
        && back == *b"ping"
}

async fn with_deadline<T>(work: impl Future<Output = T>) -> T {
    timeout(DEADLINE, work).await.expect("timed out")
}

/// Pauses the tokio clock during `work`, so that a busy machine cannot cause a handshake timeout.
pub(crate) async fn with_paused_clock<T>(work: impl Future<Output = T>) -> T {
    // A paused clock auto-advances when all tasks are idle, but not while a blocking task runs.
    // This task exits with the work, or at the deadline, which lets pending timeouts fire.
    let (running, finished) = mpsc::channel::<()>();
    let blocking = spawn_blocking(move || finished.recv_timeout(DEADLINE));
    pause();
    let result = work.await;
    resume();
    drop(running);
    // The result only confirms that the work has finished.
    drop(blocking.await);
    result
}

/// Waits until `condition` holds.
pub(crate) async fn eventually(mut condition: impl FnMut() -> bool, what: impl Fn() -> String) {
    let mut ticks = interval(Duration::from_millis(5));
    let polling = async {
        while !condition() {
            ticks.tick().await;
        }
    };
    assert!(
        timeout(DEADLINE, polling).await.is_ok(),
        "timed out waiting for {}",
        what()
    );
}
