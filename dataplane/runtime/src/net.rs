//! Connection handling, abstracted so that production can use TLS and simulations in-memory pipes.
//!
//! Components receive a [`Connect`] and an [`Accept`] and never open sockets themselves.

mod dial;

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::client::legacy::connect;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use pyramid_protocol::SpiffeId;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Sleep, sleep, timeout};
use tokio_stream::{Stream, StreamExt as _};
use tokio_util::sync::CancellationToken;
use tonic::codegen::http::{Extensions, Uri};
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint, Server};

pub use self::dial::{Dialer, Network};
use crate::environment::SystemEntropy;
use crate::fair_limit::{FairLimit, Permit};
use crate::open_files::{self, ClientKind};

/// A client's HTTP/2 stream window, large enough for one stream to saturate a fast local link.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// A client's HTTP/2 connection window. It is never the limit, so that a call that is not polled
/// cannot stop the others. A client with many reads bounds its memory with their `window_bytes`.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;
/// A server's HTTP/2 stream window, which bounds the unread data of a call. It is small because any
/// client can fill it and leave it full.
pub const SERVER_STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// A server's HTTP/2 connection window.
pub const SERVER_CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// The kernel's receive buffer for a connection of [`TcpAccept::with_small_buffers`].
pub const LOCAL_SOCKET_BUFFER_BYTES: usize = 128 << 10;
/// The unsent data above which [`http_server`] and [`TcpAccept::with_small_buffers`] accept no more.
const LOCAL_UNSENT_BYTES_MAX: u32 = 16 << 10;
/// The size of the request line and headers of HTTP/1.1. It leaves room for syntax, so that a
/// service can explain the refusal of headers that just exceed [`HEADER_LIST_BYTES_MAX`].
const HTTP1_HEAD_BYTES_MAX: usize = 20 << 10;
/// The idle time after which TCP probes a client, and the time between its probes.
const TCP_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// The time after which Linux closes a connection whose client neither answers probes nor takes data.
#[cfg(target_os = "linux")]
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(120);
/// The idle time after which a keep-alive ping is sent.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(3);
/// The same for a port with thousands of clients. Its pings only free what a lost client holds.
pub const CLIENT_PING_INTERVAL: Duration = Duration::from_secs(30);
/// The time to wait for a ping response, so a dead peer is detected after 10 s in total. Most of
/// that time is allowed for the response, because an overloaded or briefly paused peer is not dead.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(7);
/// The deadline for the whole connection setup, including TLS, which also has its own timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(9);

/// The maximum number of concurrent calls per connection. A pusher needs one call per stream, and a
/// subscription has up to 1,024 streams.
const CALLS_PER_CONNECTION_MAX: u32 = 4096;
/// The maximum size of a call's headers, which normally take a few hundred bytes. A call that
/// exceeds it is refused, and a connection that keeps sending headers is closed.
const HEADER_LIST_BYTES_MAX: u32 = 16 << 10;
/// The maximum number of calls per connection that were reset before they were accepted. A
/// connection that exceeds it only generates load and is closed.
const RESETS_PENDING_MAX: usize = 32;
/// The maximum number of calls with protocol errors before the connection is closed.
const PROTOCOL_ERRORS_MAX: usize = 256;
/// The connections that may wait to be accepted, if the kernel allows as many. All clients connect
/// at once after a failover, and a dropped attempt is repeated only after a second.
const LISTEN_BACKLOG: i32 = 4096;
/// The maximum number of connections of an [`incoming`] port.
const CONNECTIONS_MAX: usize = 4096;
/// The time within which a client of an [`incoming_limited`] port must send its first bytes.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay after a failed accept, for example when the process has run out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The lifetime of a connection. Limiting it forces clients to reauthenticate and spreads load to
/// newly added servers.
///
/// At `max`, the server sends `GOAWAY`: calls in flight continue, and new calls use a new
/// connection. At `max + grace`, remaining calls are aborted. Clients resume long-lived streams
/// where they left off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionAge {
    /// The age at which the server sends `GOAWAY`.
    pub max: Duration,
    /// The additional time that calls have to finish.
    pub grace: Duration,
}

impl ConnectionAge {
    /// Keeps connections open for as long as the client wants.
    pub const UNLIMITED: Self = Self {
        max: Duration::MAX,
        grace: Duration::ZERO,
    };
}

impl Default for ConnectionAge {
    fn default() -> Self {
        Self {
            max: Duration::from_secs(3600),
            grace: Duration::from_secs(300),
        }
    }
}

/// A bidirectional byte stream.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

/// An open connection.
pub type BoxIo = Box<dyn Io>;

/// Opens connections.
#[tonic::async_trait]
pub trait Connect: Send + Sync + 'static {
    /// Connects to `address`, given as `host:port`.
    ///
    /// # Errors
    ///
    /// Returns the network error. The caller may retry.
    async fn connect(&self, address: &str) -> io::Result<BoxIo>;
}

/// Accepts connections.
#[tonic::async_trait]
pub trait Accept: Send + Sync + 'static {
    /// Waits for the next connection.
    ///
    /// # Errors
    ///
    /// Returns the network error. The caller should keep accepting.
    async fn accept(&self) -> io::Result<AcceptedConnection>;
}

#[tonic::async_trait]
impl Accept for Box<dyn Accept> {
    async fn accept(&self) -> io::Result<AcceptedConnection> {
        (**self).accept().await
    }
}

#[tonic::async_trait]
impl Accept for Arc<dyn Accept> {
    async fn accept(&self) -> io::Result<AcceptedConnection> {
        (**self).accept().await
    }
}

/// A connection with an attached value that is dropped when the connection is.
pub struct Connection<T> {
    io: BoxIo,
    attachment: T,
    local_address: Option<SocketAddr>,
    limits: Option<ConnectionLimits>,
    close_trigger: CloseTrigger,
}

/// An additional trigger for closing a connection, independent of its [`ConnectionLimits`].
enum CloseTrigger {
    Never,
    /// The connection closes when the future completes.
    OnSignal(Pin<Box<dyn Future<Output = ()> + Send>>),
    Triggered,
}

/// The limits on an accepted connection.
struct ConnectionLimits {
    /// Reads return EOF after this deadline.
    age: Pin<Box<Sleep>>,
    /// Reads return EOF after this deadline if the client has sent nothing yet.
    first_bytes_deadline: Option<Pin<Box<Sleep>>>,
    /// Both reads and writes fail once the permit is revoked. Otherwise a client that never reads
    /// its responses could keep the connection open.
    permit: Permit,
}

impl<T> Connection<T> {
    /// Attaches `attachment` to a connection.
    #[must_use]
    pub fn new(io: BoxIo, attachment: T) -> Self {
        Self {
            io,
            attachment,
            local_address: None,
            limits: None,
            close_trigger: CloseTrigger::Never,
        }
    }

    /// Aborts the connection when `ready` completes. The future is dropped with the connection at
    /// the latest.
    #[must_use]
    pub fn close_when(self, ready: impl Future<Output = ()> + Send + 'static) -> Self {
        Self {
            close_trigger: CloseTrigger::OnSignal(Box::pin(ready)),
            ..self
        }
    }

    fn check_open(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if let CloseTrigger::OnSignal(ready) = &mut self.close_trigger
            && ready.as_mut().poll(cx).is_ready()
        {
            self.close_trigger = CloseTrigger::Triggered;
        }
        let permit = self.limits.as_mut().map(|limits| &mut limits.permit);
        let is_revoked = permit.is_some_and(|permit| permit.poll_revoked(cx).is_ready());
        if is_revoked || matches!(self.close_trigger, CloseTrigger::Triggered) {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(())
    }
}

/// An accepted connection and its peer.
pub type AcceptedConnection = Connection<Peer>;

impl<T: fmt::Debug> fmt::Debug for Connection<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("attachment", &self.attachment)
            .finish_non_exhaustive()
    }
}

/// The remote end of a connection. Requests carry it as an extension.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// The remote address, for logging.
    pub address: String,
    /// The authenticated identity, or `None` without TLS.
    pub identity: Option<SpiffeId>,
    /// The uid of the identity's Kubernetes namespace, from its certificate. A namespace that is
    /// deleted and recreated gets a new uid and may have a different owner.
    pub namespace_uid: Option<Arc<str>>,
    /// The serial number of the peer's certificate, in lowercase hexadecimal.
    pub serial: Option<Arc<str>>,
}

impl Peer {
    /// Returns the IP address to use with a [`FairLimit`]. Peers without one share `0.0.0.0`.
    #[must_use]
    pub fn source(&self) -> IpAddr {
        let address = self.address.parse().map(|address: SocketAddr| address.ip());
        address.unwrap_or(Ipv4Addr::UNSPECIFIED.into())
    }

    /// Returns the [`Peer::source`] of the request with these extensions.
    #[must_use]
    pub fn source_of(request: &Extensions) -> IpAddr {
        request
            .get()
            .map_or(Ipv4Addr::UNSPECIFIED.into(), Self::source)
    }
}

impl AcceptedConnection {
    /// Returns the remote end of the connection.
    #[must_use]
    pub fn peer(&self) -> &Peer {
        &self.attachment
    }

    /// Returns the address at which the peer has reached a [`TcpAccept`].
    #[must_use]
    pub fn local_address(&self) -> Option<SocketAddr> {
        self.local_address
    }
}

impl Connected for AcceptedConnection {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.attachment.clone()
    }
}

impl<T> connect::Connection for Connection<T> {
    fn connected(&self) -> connect::Connected {
        connect::Connected::new()
    }
}

impl<T: Unpin> AsyncRead for Connection<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_open(cx)?;
        // Report EOF, so that the layer above shuts down cleanly.
        if self
            .limits
            .as_mut()
            .is_some_and(|limits| limits.age.as_mut().poll(cx).is_ready())
        {
            return Poll::Ready(Ok(()));
        }
        let read = Pin::new(&mut self.io).poll_read(cx, buf);
        if let Some(ConnectionLimits {
            first_bytes_deadline,
            ..
        }) = &mut self.limits
        {
            if read.is_ready() {
                *first_bytes_deadline = None;
            } else if first_bytes_deadline
                .as_mut()
                .is_some_and(|limits| limits.as_mut().poll(cx).is_ready())
            {
                return Poll::Ready(Ok(()));
            }
        }
        read
    }
}

impl<T: Unpin> AsyncWrite for Connection<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_open(cx)?;
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_open(cx)?;
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_open(cx)?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_open(cx)?;
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}

/// Opens plain TCP connections through a [`Dialer`] that the whole process shares.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpConnect;

#[tonic::async_trait]
impl Connect for TcpConnect {
    async fn connect(&self, address: &str) -> io::Result<BoxIo> {
        static DIALER: LazyLock<Dialer> = LazyLock::new(|| {
            Dialer::new(Arc::new(SystemNetwork)).with_backoff(Arc::new(SystemEntropy))
        });
        DIALER.connect(address).await
    }
}

/// The resolver and the sockets of the operating system.
#[derive(Clone, Copy, Debug)]
pub struct SystemNetwork;

#[tonic::async_trait]
impl Network for SystemNetwork {
    async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        Ok(lookup_host(name).await?.collect())
    }

    async fn open(&self, address: SocketAddr) -> io::Result<BoxIo> {
        let stream = TcpStream::connect(address).await?;
        // Small messages must not wait for more data.
        stream.set_nodelay(true)?;
        Ok(Box::new(stream))
    }
}

/// A plain TCP listener that refuses connections when the process is short of file descriptors.
#[derive(Debug)]
pub struct TcpAccept {
    listener: TcpListener,
    clients: ClientKind,
    has_small_buffers: bool,
    is_for_other_runtime: bool,
}

impl TcpAccept {
    /// Binds to `address`. Port 0 selects a free port. `[::]` listens on all addresses, including
    /// IPv4, and also works on hosts without IPv6.
    ///
    /// # Errors
    ///
    /// Fails if the address is in use or is not local.
    pub async fn bind(address: SocketAddr) -> io::Result<Self> {
        let bound = match TcpListener::bind(address).await {
            Err(error)
                if address.ip() == Ipv6Addr::UNSPECIFIED
                    && error.kind() != io::ErrorKind::AddrInUse =>
            {
                TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await
            }
            bound => bound,
        };
        let listener = bound?;
        SockRef::from(&listener).listen(LISTEN_BACKLOG)?;
        Ok(Self {
            listener,
            clients: ClientKind::Any,
            has_small_buffers: false,
            is_for_other_runtime: false,
        })
    }

    /// Reserves extra capacity for this listener, so that it works when clients are refused.
    #[must_use]
    pub fn for_probes(self) -> Self {
        Self {
            clients: ClientKind::Probes,
            ..self
        }
    }

    /// Keeps the kernel's buffers from growing to megabytes per connection, because they count
    /// towards the memory limit of a container. This suits only loopback, which has no latency.
    #[must_use]
    pub fn with_small_buffers(self) -> Self {
        Self {
            has_small_buffers: true,
            ..self
        }
    }

    /// Lets another runtime accept connections even while the one that bound the port is stuck.
    #[must_use]
    pub fn for_other_runtime(mut self) -> Self {
        self.is_for_other_runtime = true;
        self
    }

    async fn next_stream(&self) -> io::Result<(TcpStream, SocketAddr)> {
        if !self.is_for_other_runtime {
            return self.listener.accept().await;
        }
        // A socket gets its events from the runtime on which it was registered.
        let copy = SockRef::from(&self.listener).try_clone()?;
        TcpListener::from_std(copy.into())?.accept().await
    }

    fn configure(&self, stream: &TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let socket = SockRef::from(stream);
        let keep_alive = TcpKeepalive::new().with_time(TCP_KEEP_ALIVE_INTERVAL);
        socket.set_tcp_keepalive(&keep_alive.with_interval(TCP_KEEP_ALIVE_INTERVAL))?;
        if self.has_small_buffers {
            // Linux doubles the value.
            socket.set_recv_buffer_size(LOCAL_SOCKET_BUFFER_BYTES / 2)?;
        }
        // Some sandboxes lack these options, and connections work without them.
        #[cfg(target_os = "linux")]
        {
            drop(socket.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT)));
            if self.has_small_buffers {
                drop(socket.set_tcp_notsent_lowat(LOCAL_UNSENT_BYTES_MAX));
            }
        }
        Ok(())
    }

    /// Returns the bound address.
    ///
    /// # Errors
    ///
    /// Returns the operating system's error.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

#[tonic::async_trait]
impl Accept for TcpAccept {
    async fn accept(&self) -> io::Result<AcceptedConnection> {
        let accepted = self.next_stream().await.and_then(|(stream, address)| {
            open_files::check(stream.as_raw_fd(), self.clients)?;
            Ok((stream, address))
        });
        let (stream, address) = accepted.inspect_err(open_files::log_refused)?;
        self.configure(&stream)?;
        // A dual-stack listener reports IPv4 peers as IPv4-mapped IPv6 addresses.
        let canonical = |it: SocketAddr| SocketAddr::new(it.ip().to_canonical(), it.port());
        let peer = Peer {
            address: canonical(address).to_string(),
            ..Peer::default()
        };
        Ok(Connection {
            local_address: stream.local_addr().ok().map(canonical),
            ..Connection::new(Box::new(stream), peer)
        })
    }
}

/// Creates both sides of an in-memory port. Unlike sockets, its connections suit tests with a paused
/// clock, which then advances only while no data is in flight.
#[must_use]
pub fn pipes() -> (PipeConnect, PipeAccept) {
    let (port, backlog) = mpsc::channel(16);
    (
        PipeConnect {
            port,
            identity: None,
        },
        PipeAccept(backlog.into()),
    )
}

/// Opens in-memory connections to a [`PipeAccept`], regardless of the address.
#[derive(Clone)]
pub struct PipeConnect {
    port: mpsc::Sender<AcceptedConnection>,
    /// The identity that the server sees.
    pub identity: Option<SpiffeId>,
}

impl PipeConnect {
    /// Opens a connection that buffers `bytes` in each direction.
    ///
    /// # Errors
    ///
    /// Fails if the [`PipeAccept`] was dropped.
    pub async fn open(&self, bytes: usize) -> io::Result<DuplexStream> {
        let (client, server) = tokio::io::duplex(bytes);
        let peer = Peer {
            identity: self.identity.clone(),
            ..Peer::default()
        };
        let sent = self
            .port
            .send(AcceptedConnection::new(Box::new(server), peer))
            .await;
        sent.map(|()| client)
            .map_err(|_| io::ErrorKind::ConnectionRefused.into())
    }
}

#[tonic::async_trait]
impl Connect for PipeConnect {
    async fn connect(&self, _address: &str) -> io::Result<BoxIo> {
        Ok(Box::new(self.open(1 << 16).await?))
    }
}

/// Accepts in-memory connections. It fails once every [`PipeConnect`] has been dropped.
pub struct PipeAccept(tokio::sync::Mutex<mpsc::Receiver<AcceptedConnection>>);

#[tonic::async_trait]
impl Accept for PipeAccept {
    async fn accept(&self) -> io::Result<AcceptedConnection> {
        self.0
            .lock()
            .await
            .recv()
            .await
            .ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

/// Returns whether `address` (`host:port`) is guaranteed to be local. Host names other than
/// `localhost` are not trusted, regardless of what they currently resolve to.
#[must_use]
pub fn is_loopback(address: &str) -> bool {
    let Some((host, _port)) = address.rsplit_once(':') else {
        return false;
    };
    let bare = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
        .unwrap_or(host);
    host == "localhost" || bare.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Creates a channel to `address` that connects on first use and reconnects automatically.
///
/// # Errors
///
/// Fails if the address is not a valid `host:port`.
pub fn channel(
    connect: Arc<dyn Connect>,
    address: &str,
) -> Result<Channel, tonic::transport::Error> {
    channel_with_pings(connect, address, KEEP_ALIVE_INTERVAL)
}

/// Works like [`channel`], but sends a keep-alive ping after this much idle time.
///
/// # Errors
///
/// Fails if the address is not a valid `host:port`.
pub fn channel_with_pings(
    connect: Arc<dyn Connect>,
    address: &str,
    interval: Duration,
) -> Result<Channel, tonic::transport::Error> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keep_alive_interval(interval)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .connect_timeout(CONNECT_TIMEOUT);
    let address: Arc<str> = address.into();
    let connector = tower::service_fn(move |_: Uri| {
        let connect = Arc::clone(&connect);
        let address = Arc::clone(&address);
        async move { connect.connect(&address).await.map(TokioIo::new) }
    });
    Ok(endpoint.connect_with_connector_lazy(connector))
}

/// Creates a server with the settings shared by all Pyramid ports.
#[must_use]
pub fn server() -> Server {
    server_with_age(ConnectionAge::default())
}

/// Works like [`server`], but with a custom connection lifetime. Use it with [`incoming_with_age`].
#[must_use]
pub fn server_with_age(age: ConnectionAge) -> Server {
    Server::builder()
        // Setting tonic's grace period would abort connections without sending GOAWAY first.
        .max_connection_age(age.max)
        .initial_stream_window_size(SERVER_STREAM_WINDOW_BYTES)
        .initial_connection_window_size(SERVER_CONNECTION_WINDOW_BYTES)
        .http2_keepalive_interval(Some(KEEP_ALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEP_ALIVE_TIMEOUT))
        .max_concurrent_streams(CALLS_PER_CONNECTION_MAX)
        .http2_max_header_list_size(HEADER_LIST_BYTES_MAX)
        .http2_max_pending_accept_reset_streams(Some(RESETS_PENDING_MAX))
        .http2_max_local_error_reset_streams(Some(PROTOCOL_ERRORS_MAX))
}

/// Creates a server for HTTP/1.1 and HTTP/2 with small buffers, for many clients on loopback. Unlike
/// tonic's server, it never closes an idle HTTP/1.1 connection.
///
/// The connection window covers the windows of all calls, so stalled calls cannot block others. The
/// service must therefore limit the number of calls whose bodies it does not read.
#[must_use]
pub fn http_server(stream_window_bytes: u32) -> auto::Builder<TokioExecutor> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().max_buf_size(HTTP1_HEAD_BYTES_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .initial_stream_window_size(stream_window_bytes)
        .initial_connection_window_size(CALLS_PER_CONNECTION_MAX * stream_window_bytes)
        .max_send_buf_size(LOCAL_UNSENT_BYTES_MAX as usize)
        .keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .max_concurrent_streams(CALLS_PER_CONNECTION_MAX)
        .max_header_list_size(HEADER_LIST_BYTES_MAX)
        .max_pending_accept_reset_streams(RESETS_PENDING_MAX)
        // Late data of a refused call counts as an error, which must not end the other calls.
        .max_local_error_reset_streams(None);
    builder
}

/// Runs `serve` as a task for each connection. After `shutdown`, it accepts no more, and aborts the
/// tasks that do not finish within `drain_timeout`.
pub async fn serve_connections<C, F: Future<Output = ()> + Send + 'static>(
    incoming: impl Stream<Item = io::Result<C>>,
    shutdown: &CancellationToken,
    drain_timeout: Duration,
    serve: impl Fn(C) -> F,
) {
    let mut incoming = Box::pin(incoming);
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            // Reap finished connections. Their result does not matter.
            Some(_result) = connections.join_next() => {}
            Some(accepted) = incoming.next() => match accepted {
                Ok(connection) => drop(connections.spawn(serve(connection))),
                Err(error) => tracing::debug!(%error, "accepting a connection failed"),
            },
        }
    }
    // Close the port, so that new clients fail instead of waiting.
    drop(incoming);
    let drained = async { while connections.join_next().await.is_some() {} };
    if timeout(drain_timeout, drained).await.is_err() {
        connections.shutdown().await;
    }
}

/// Returns an endless stream of connections for `serve_with_incoming`. An error affects only one
/// connection.
pub fn incoming(accept: impl Accept) -> impl Stream<Item = io::Result<AcceptedConnection>> {
    incoming_with_age(accept, ConnectionAge::default())
}

/// Works like [`incoming`], but with a custom connection lifetime.
pub fn incoming_with_age(
    accept: impl Accept,
    age: ConnectionAge,
) -> impl Stream<Item = io::Result<AcceptedConnection>> {
    AcceptStream::new(
        accept,
        FairLimit::new(CONNECTIONS_MAX),
        age,
        EvictionPolicy::FairShare,
    )
}

/// Works like [`incoming`], for a server that limits the number and the age of its connections itself.
pub fn incoming_unlimited(
    accept: impl Accept,
) -> impl Stream<Item = io::Result<AcceptedConnection>> {
    AcceptStream::new(
        accept,
        FairLimit::new(usize::MAX),
        ConnectionAge::UNLIMITED,
        EvictionPolicy::FairShare,
    )
}

/// Works like [`incoming_with_age`], but with a custom connection limit, for clients that send
/// occasional requests. A new client is always admitted, no matter how many addresses hold the
/// other connections. A client that sends nothing within 5 s is disconnected.
pub fn incoming_limited(
    accept: impl Accept,
    age: ConnectionAge,
    connections_max: usize,
) -> impl Stream<Item = io::Result<AcceptedConnection>> {
    AcceptStream::new(
        accept,
        FairLimit::new(connections_max),
        age,
        EvictionPolicy::AlwaysAdmit,
    )
}

/// Selects the connection to drop when a port is at its limit.
#[derive(Clone, Copy, Debug)]
enum EvictionPolicy {
    /// Evicts the oldest connection of the IP address with the most connections, but refuses the
    /// new connection if its address has as many. This suits connections that are expensive to
    /// reopen.
    FairShare,
    /// Always evicts the oldest connection of the IP address with the most connections.
    AlwaysAdmit,
}

async fn next(
    accept: Arc<impl Accept>,
    limit: FairLimit,
    age: ConnectionAge,
    admission: EvictionPolicy,
) -> io::Result<AcceptedConnection> {
    match accept.accept().await {
        Ok(Connection {
            io,
            attachment: peer,
            local_address,
            close_trigger,
            ..
        }) => {
            let (permit, first_bytes_deadline) = match admission {
                EvictionPolicy::FairShare => (limit.try_grant(peer.source()), None),
                EvictionPolicy::AlwaysAdmit => {
                    let first_bytes_deadline = Box::pin(sleep(FIRST_BYTES_TIMEOUT));
                    (
                        Some(limit.grant(peer.source(), 1)),
                        Some(first_bytes_deadline),
                    )
                }
            };
            let Some(permit) = permit else {
                let text = "too many connections from this address";
                return Err(io::Error::new(io::ErrorKind::QuotaExceeded, text));
            };
            let age = Box::pin(sleep(age.max + age.grace));
            let limits = Some(ConnectionLimits {
                age,
                first_bytes_deadline,
                permit,
            });
            Ok(Connection {
                io,
                attachment: peer,
                local_address,
                limits,
                close_trigger,
            })
        }
        Err(error) => {
            sleep(ACCEPT_BACKOFF).await;
            Err(error)
        }
    }
}

struct AcceptStream<A> {
    accept: Arc<A>,
    limit: FairLimit,
    age: ConnectionAge,
    admission: EvictionPolicy,
    next: Pin<Box<dyn Future<Output = io::Result<AcceptedConnection>> + Send>>,
}

impl<A: Accept> AcceptStream<A> {
    fn new(accept: A, limit: FairLimit, age: ConnectionAge, admission: EvictionPolicy) -> Self {
        let accept = Arc::new(accept);
        let next = Box::pin(next(Arc::clone(&accept), limit.clone(), age, admission));
        Self {
            accept,
            limit,
            age,
            admission,
            next,
        }
    }
}

impl<A: Accept> Stream for AcceptStream<A> {
    type Item = io::Result<AcceptedConnection>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let accepted = std::task::ready!(self.next.as_mut().poll(cx));
        let accept = Arc::clone(&self.accept);
        let limit = self.limit.clone();
        self.next = Box::pin(next(accept, limit, self.age, self.admission));
        Poll::Ready(Some(accepted))
    }
}

#[cfg(test)]
mod tests;
