//! The server side of TLS connections.

mod queue;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use std::{fmt, io};

use pyramid_runtime::audit::{AuditLog, Event};
use pyramid_runtime::fair_limit::{FairLimit, Permit};
use pyramid_runtime::net::{Accept, AcceptedConnection, BoxIo, Peer};
use pyramid_runtime::open_files;
use pyramid_runtime::text::error_chain;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, sink};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use self::queue::AddressQueue;
use crate::leaf;
use crate::tls::{self, ClientPolicy, Protocols, Tls};
use crate::verifier::RefusalReason;

/// The limit of concurrent handshakes, including refused clients that have not closed yet.
pub const HANDSHAKES_MAX: usize = 256;
/// The limit of connections that wait for a handshake. They also take at most a quarter of the
/// clients' file descriptors.
const QUEUED_MAX: usize = 1024;
/// A connection that has waited for longer is closed, because its client could time out before the
/// handshake is complete.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time in which no handshake must have ended before a waiting connection evicts one.
const EVICTION_DELAY: Duration = Duration::from_millis(10);
/// The time that a client gets to complete its handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a refused client gets to read the alert and close the connection.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// A refused client that sends more than this is disconnected.
const LINGER_BYTES_MAX: u64 = 64 << 10;

/// Wraps an [`Accept`] with a TLS handshake. [`Peer::identity`] is always set for a listener from
/// [`Tls::accept`], and never for one from [`Tls::accept_anonymous`].
///
/// Handshakes run concurrently, so idle clients do not block others. Above [`HANDSHAKES_MAX`],
/// connections wait, because those of a failover would evict each other before any completes. Only
/// while no handshake ends is the oldest one of the IP address with the most handshakes evicted.
///
/// A failed handshake is counted and skipped rather than returned as an error of [`Accept::accept`].
pub struct TlsAccept<A> {
    tls: Tls,
    clients: ClientPolicy,
    inner: Arc<A>,
    limit: FairLimit,
    audit: Option<AuditLog>,
    state: Mutex<AcceptState>,
}

struct AcceptState {
    handshakes: JoinSet<Option<AcceptedConnection>>,
    /// The connections that wait for a handshake, and when they arrived.
    queue: AddressQueue<(Instant, AcceptedConnection)>,
    /// The time from which a waiting connection may evict a handshake.
    evict_at: Instant,
    /// The pending accept on the inner listener. It is kept between calls so that cancelling
    /// `accept` does not lose a connection.
    next: Option<PendingAccept>,
}

type PendingAccept = Pin<Box<dyn Future<Output = io::Result<AcceptedConnection>> + Send>>;

impl<A: fmt::Debug> fmt::Debug for TlsAccept<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsAccept")
            .field("inner", &self.inner)
            .finish_non_exhaustive()
    }
}

impl Tls {
    /// Wraps `inner` with mutual TLS.
    pub fn accept<A: Accept>(&self, inner: A) -> TlsAccept<A> {
        TlsAccept::new(self.clone(), ClientPolicy::Authenticated, inner)
    }

    /// Wraps `inner` with server-only TLS, for clients without a certificate. Any client
    /// authentication is up to the application protocol.
    pub fn accept_anonymous<A: Accept>(&self, inner: A, protocols: Protocols) -> TlsAccept<A> {
        TlsAccept::new(self.clone(), ClientPolicy::Anonymous(protocols), inner)
    }
}

impl<A> TlsAccept<A> {
    fn new(tls: Tls, clients: ClientPolicy, inner: A) -> Self {
        let state = Mutex::new(AcceptState {
            handshakes: JoinSet::new(),
            queue: AddressQueue::new(QUEUED_MAX.min(open_files::client_descriptors() / 4)),
            evict_at: Instant::now(),
            next: None,
        });
        Self {
            tls,
            clients,
            inner: Arc::new(inner),
            limit: FairLimit::new(HANDSHAKES_MAX),
            audit: None,
            state,
        }
    }

    /// Records the clients that are refused for their certificate in `audit`.
    #[must_use]
    pub fn with_audit(mut self, audit: AuditLog) -> Self {
        self.audit = Some(audit);
        self
    }

    /// Returns the underlying listener.
    pub fn inner(&self) -> &A {
        &self.inner
    }
}

#[async_trait::async_trait]
impl<A: Accept> Accept for TlsAccept<A> {
    /// # Cancel safety
    ///
    /// This method is cancel safe: the handshakes and the pending accept outlive the call.
    async fn accept(&self) -> io::Result<AcceptedConnection> {
        let mut state = self.state.lock().await;
        let AcceptState {
            handshakes,
            queue,
            evict_at,
            next,
        } = &mut *state;
        let mut drained = 0;
        loop {
            // The handshake above the limit evicts another, which takes a moment to finish.
            while handshakes.len() < HANDSHAKES_MAX + usize::from(Instant::now() >= *evict_at)
                && let Some((arrived_at, accepted)) = queue.pop()
            {
                if arrived_at.elapsed() > QUEUE_TIMEOUT {
                    self.tls.count_refusal(RefusalReason::Overloaded);
                    continue;
                }
                let permit = self.limit.grant(accepted.peer().source(), 1);
                let audit = self.audit.clone();
                let handshake = handshake(self.tls.clone(), self.clients, audit, accepted);
                handshakes.spawn(abort_on_revocation(permit, self.tls.clone(), handshake));
            }
            let needs_eviction = handshakes.len() == HANDSHAKES_MAX && !queue.is_empty();
            let waiting = next.get_or_insert_with(|| {
                let inner = Arc::clone(&self.inner);
                Box::pin(async move { inner.accept().await })
            });
            // The kernel's backlog is in order of arrival, so a flood would delay all addresses there.
            let mut arrived = None;
            if drained < QUEUED_MAX {
                arrived = poll_now(&mut *waiting).await;
            }
            if arrived.is_some() {
                drained += 1;
            } else {
                drained = 0;
                tokio::select! {
                    biased;
                    Some(done) = handshakes.join_next() => {
                        *evict_at = Instant::now() + EVICTION_DELAY;
                        match done {
                            Ok(Some(accepted)) => return Ok(accepted),
                            Ok(None) => {}
                            Err(stopped) => {
                                if let Ok(panic) = stopped.try_into_panic() {
                                    std::panic::resume_unwind(panic);
                                }
                            }
                        }
                    }
                    accepted = waiting => arrived = Some(accepted),
                    () = sleep_until(*evict_at), if needs_eviction => {}
                }
            }
            if let Some(accepted) = arrived {
                *next = None;
                let accepted = accepted?;
                if queue
                    .push(accepted.peer().source(), (Instant::now(), accepted))
                    .is_some()
                {
                    self.tls.count_refusal(RefusalReason::Overloaded);
                }
            }
        }
    }
}

/// Polls a future once, even if the task has used up its budget.
async fn poll_now<T>(future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(unconstrained(future));
    match poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx))).await {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

/// Runs a handshake, and aborts it if its permit is revoked in favor of another client.
async fn abort_on_revocation(
    mut permit: Permit,
    tls: Tls,
    handshake: impl Future<Output = Option<AcceptedConnection>>,
) -> Option<AcceptedConnection> {
    tokio::select! {
        biased;
        () = permit.revoked() => {
            tls.count_refusal(RefusalReason::Overloaded);
            None
        }
        accepted = handshake => accepted,
    }
}

async fn handshake(
    tls: Tls,
    clients: ClientPolicy,
    audit: Option<AuditLog>,
    connection: AcceptedConnection,
) -> Option<AcceptedConnection> {
    let peer = connection.peer().address.clone();
    let acceptor = TlsAcceptor::from(tls.server_config(clients));
    let accepting = acceptor.accept(connection).into_fallible();
    let (reason, cause, connection) = match timeout(HANDSHAKE_TIMEOUT, accepting).await {
        Ok(Ok(stream)) => match authenticate(&stream, clients) {
            Ok(client) => {
                tls.count_handshake();
                let peer = Peer {
                    address: peer,
                    ..client
                };
                return Some(AcceptedConnection::new(Box::new(stream), peer));
            }
            Err(reason) => {
                let connection: BoxIo = Box::new(stream);
                (reason, String::new(), Some(connection))
            }
        },
        Ok(Err((error, connection))) => {
            let connection: BoxIo = Box::new(connection);
            (
                RefusalReason::of(&error),
                error_chain(&error),
                Some(connection),
            )
        }
        Err(_elapsed) => (RefusalReason::Timeout, String::new(), None),
    };
    tls.count_refusal(reason);
    // Refusals are logged at debug level, or any client could flood the log. Alerts use the
    // counter.
    tracing::debug!(
        peer,
        reason = reason.as_str(),
        "connection refused: {cause}"
    );
    if let Some(audit) = audit.filter(|_| reason.is_denial()) {
        let peer = Peer {
            address: peer,
            ..Peer::default()
        };
        audit.record(&peer, &Event::new("Handshake").denied(reason.as_str()));
    }
    if let Some(connection) = connection {
        close_gracefully(connection).await;
    }
    None
}

/// Closes a connection so that the client can still read the TLS alert.
///
/// In TLS 1.3, a client without a certificate considers the handshake complete and sends its first
/// request before reading. If the server closed immediately, that write would fail with "broken
/// pipe" and the client would never see the alert. The server therefore reads until the client
/// closes.
async fn close_gracefully(mut connection: BoxIo) {
    let linger = async move {
        connection.shutdown().await?;
        copy(&mut connection.take(LINGER_BYTES_MAX), &mut sink()).await
    };
    // The client is refused whether or not it closes in time.
    drop(timeout(LINGER_TIMEOUT, linger).await);
}

/// Checks the negotiated protocol and extracts the client's identity, if one is required. The
/// verifier has already accepted the certificate. The caller fills in the address.
fn authenticate<IO>(stream: &TlsStream<IO>, clients: ClientPolicy) -> Result<Peer, RefusalReason> {
    let (_, session) = stream.get_ref();
    let is_http2 = session.alpn_protocol() == Some(tls::ALPN);
    match clients {
        ClientPolicy::Anonymous(Protocols::Http) => return Ok(Peer::default()),
        ClientPolicy::Authenticated | ClientPolicy::Anonymous(Protocols::Grpc) if !is_http2 => {
            return Err(RefusalReason::Protocol);
        }
        ClientPolicy::Anonymous(Protocols::Grpc) => return Ok(Peer::default()),
        ClientPolicy::Authenticated => {}
    }
    let leaf = session
        .peer_certificates()
        .and_then(<[_]>::first)
        .ok_or(RefusalReason::NoCertificate)?;
    let leaf = leaf::read(leaf).map_err(|_unreadable| RefusalReason::Identity)?;
    let namespace_uid = leaf.namespace_uid().map(Arc::from);
    Ok(Peer {
        identity: Some(leaf.identity),
        namespace_uid,
        serial: Some(leaf.serial.into()),
        ..Peer::default()
    })
}
