//! [`TlsAccept`]: the server's side.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::fair_limit::{FairLimit, Permit};
use pyramid_protocol::net::{Accept, Accepted, BoxIo, Peer};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, sink};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::leaf;
use crate::tls::{self, Tls};
use crate::verifier::Reason;

/// What a server speaks with clients that show no certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocols {
    /// HTTP/2 only.
    Grpc,
    /// HTTP/2, or HTTP/1.1 with a client that asks for it or for nothing.
    Http,
}

/// Who may connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Clients {
    /// Who proves an identity of our trust domain.
    Proven,
    /// Anybody. A certificate is not asked for, and [`Peer::identity`] stays empty.
    Anybody(Protocols),
}

/// Handshakes under way at once, with refused clients that have not closed yet; one more ends the
/// oldest of the address that has most.
pub const HANDSHAKES_MAX: usize = 256;
/// A client that does not finish its handshake in this time is dropped.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A refused client has this long to read why, and to close the connection.
const GOODBYE_TIMEOUT: Duration = Duration::from_secs(1);
/// A refused client that sends more than this is cut off. Unit: bytes.
const GOODBYE_BYTES_MAX: u64 = 64 << 10;

/// Takes connections that another [`Accept`] takes, after a handshake that proves who the client
/// is: its [`Peer::identity`] is set, always; never if it was made by [`Tls::accept_anybody`].
///
/// Handshakes run side by side, so a silent client holds up nobody, and neither does a crowd of them:
/// one handshake more than [`HANDSHAKES_MAX`] ends the oldest of the address that has most. A handshake
/// that fails is no error of [`Accept::accept`]: it is counted and the next connection is taken.
pub struct TlsAccept<A> {
    tls: Tls,
    clients: Clients,
    inner: Arc<A>,
    limit: FairLimit,
    state: Mutex<State>,
}

struct State {
    handshakes: JoinSet<Option<Accepted>>,
    /// Waits for the next connection. Kept between calls, so that none is lost when a call of
    /// `accept` is given up.
    next: Option<Next>,
}

type Next = Pin<Box<dyn Future<Output = io::Result<Accepted>> + Send>>;

impl<A: fmt::Debug> fmt::Debug for TlsAccept<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsAccept").field("inner", &self.inner).finish_non_exhaustive()
    }
}

impl<A> TlsAccept<A> {
    pub(crate) fn new(tls: Tls, clients: Clients, inner: A) -> Self {
        let state = Mutex::new(State { handshakes: JoinSet::new(), next: None });
        Self { tls, clients, inner: Arc::new(inner), limit: FairLimit::new(HANDSHAKES_MAX), state }
    }

    /// What takes the connections below.
    pub fn inner(&self) -> &A {
        &self.inner
    }
}

#[async_trait::async_trait]
impl<A: Accept> Accept for TlsAccept<A> {
    /// # Cancel safety
    ///
    /// Safe: handshakes and the wait for the next connection outlive the call.
    async fn accept(&self) -> io::Result<Accepted> {
        let mut state = self.state.lock().await;
        let State { handshakes, next } = &mut *state;
        loop {
            // A handshake whose permit was revoked needs a moment to end; there is never more than one.
            let has_room = handshakes.len() <= HANDSHAKES_MAX;
            let waiting = next.get_or_insert_with(|| {
                let inner = Arc::clone(&self.inner);
                Box::pin(async move { inner.accept().await })
            });
            tokio::select! {
                biased;
                Some(done) = handshakes.join_next() => match done {
                    Ok(Some(accepted)) => return Ok(accepted),
                    Ok(None) => {}
                    Err(stopped) => {
                        if let Ok(panic) = stopped.try_into_panic() {
                            std::panic::resume_unwind(panic);
                        }
                    }
                },
                accepted = waiting, if has_room => {
                    *next = None;
                    let accepted = accepted?;
                    let permit = self.limit.grant(accepted.peer().source(), 1);
                    let handshake = handshake(self.tls.clone(), self.clients, accepted);
                    handshakes.spawn(unless_revoked(permit, self.tls.clone(), handshake));
                }
            }
        }
    }
}

/// Ends a handshake when another client needs its place.
async fn unless_revoked(
    mut permit: Permit,
    tls: Tls,
    handshake: impl Future<Output = Option<Accepted>>,
) -> Option<Accepted> {
    tokio::select! {
        biased;
        () = permit.revoked() => {
            tls.count_refusal(Reason::Crowded);
            None
        }
        accepted = handshake => accepted,
    }
}

async fn handshake(tls: Tls, clients: Clients, connection: Accepted) -> Option<Accepted> {
    let peer = connection.peer().address.clone();
    let acceptor = TlsAcceptor::from(tls.server_config(clients));
    let accepting = acceptor.accept(connection).into_fallible();
    let (reason, cause, connection) = match timeout(HANDSHAKE_TIMEOUT, accepting).await {
        Ok(Ok(stream)) => match proved(&stream, clients) {
            Ok(proved) => {
                tls.count_handshake();
                let peer = Peer { address: peer, ..proved };
                return Some(Accepted::new(Box::new(stream), peer));
            }
            Err(reason) => {
                let connection: BoxIo = Box::new(stream);
                (reason, String::new(), Some(connection))
            }
        },
        Ok(Err((error, connection))) => {
            let connection: BoxIo = Box::new(connection);
            (Reason::of(&error), tls::chain_text(&error), Some(connection))
        }
        Err(_elapsed) => (Reason::Timeout, String::new(), None),
    };
    tls.count_refusal(reason);
    // A line for each would let anybody fill the log; the counter is there for alerts.
    tracing::debug!(peer, reason = reason.as_str(), "connection refused: {cause}");
    if let Some(connection) = connection {
        say_goodbye(connection).await;
    }
    None
}

/// Closes a connection so that the client can read the alert that says why.
///
/// In TLS 1.3 a client without a certificate takes the handshake for done and sends its first request
/// before it reads. If the server closed the connection at once, that would fail with "broken pipe",
/// and the client would not get to the alert. So the server reads until the client closes.
async fn say_goodbye(mut connection: BoxIo) {
    let goodbye = async move {
        connection.shutdown().await?;
        copy(&mut connection.take(GOODBYE_BYTES_MAX), &mut sink()).await
    };
    // The client is refused, also if it does not close in time.
    drop(timeout(GOODBYE_TIMEOUT, goodbye).await);
}

/// Who the client is, without its address, if it has to prove that. The verifier has accepted its certificate
/// already.
fn proved<IO>(stream: &TlsStream<IO>, clients: Clients) -> Result<Peer, Reason> {
    let (_, session) = stream.get_ref();
    let is_http2 = session.alpn_protocol() == Some(tls::ALPN);
    match clients {
        Clients::Anybody(Protocols::Http) => return Ok(Peer::default()),
        Clients::Proven | Clients::Anybody(Protocols::Grpc) if !is_http2 => {
            return Err(Reason::Protocol);
        }
        Clients::Anybody(Protocols::Grpc) => return Ok(Peer::default()),
        Clients::Proven => {}
    }
    let leaf = session.peer_certificates().and_then(<[_]>::first).ok_or(Reason::NoCertificate)?;
    let leaf = leaf::read(leaf).map_err(|_unreadable| Reason::Identity)?;
    let namespace_uid = leaf.namespace_uid().map(Arc::from);
    Ok(Peer { identity: Some(leaf.identity), namespace_uid, ..Peer::default() })
}
