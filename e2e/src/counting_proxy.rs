//! A TCP proxy that counts the bytes that the server sends.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// The size of the read buffer.
const BUFFER_BYTES: usize = 64 << 10;

/// Forwards connections until it is dropped.
#[derive(Debug)]
pub struct CountingProxy {
    address: SocketAddr,
    sent: Arc<AtomicU64>,
    _forwarding: JoinSet<()>,
}

impl CountingProxy {
    /// Starts a proxy for `server` on a free port.
    pub async fn start(server: SocketAddr) -> anyhow::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let sent = Arc::new(AtomicU64::new(0));
        let mut forwarding = JoinSet::new();
        forwarding.spawn(serve(listener, server, Arc::clone(&sent)));
        Ok(Self {
            address,
            sent,
            _forwarding: forwarding,
        })
    }

    /// Returns the listening address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the number of bytes that the server has sent.
    #[must_use]
    pub fn sent_by_server(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }
}

async fn serve(listener: TcpListener, server: SocketAddr, sent: Arc<AtomicU64>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let Ok((client, _)) = accepted else { return };
                connections.spawn(forward(client, server, Arc::clone(&sent)));
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

/// Forwards one connection in both directions and propagates shutdowns.
async fn forward(client: TcpStream, server: SocketAddr, sent: Arc<AtomicU64>) {
    let Ok(server) = TcpStream::connect(server).await else {
        return;
    };
    // A delay in the proxy would be attributed to the server.
    if client
        .set_nodelay(true)
        .and_then(|()| server.set_nodelay(true))
        .is_err()
    {
        return;
    }
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    let received = AtomicU64::new(0);
    tokio::join!(
        copy(from_client, to_server, &received),
        copy(from_server, to_client, &sent)
    );
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    count: &AtomicU64,
) {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let Ok(len @ 1..) = from.read(&mut buffer).await {
        let Some(read) = buffer.get(..len) else {
            return;
        };
        // Count before writing, so the peer never holds bytes that the counter lacks.
        count.fetch_add(u64::try_from(len).unwrap_or(u64::MAX), Ordering::Relaxed);
        if to.write_all(read).await.is_err() {
            return;
        }
    }
    // The other end may be gone already.
    drop(to.shutdown().await);
}
