//! A TCP proxy that counts the bytes in each direction.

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
    counts: Arc<ByteCounts>,
    _forwarding: JoinSet<()>,
}

#[derive(Debug, Default)]
struct ByteCounts {
    to_server: AtomicU64,
    from_server: AtomicU64,
}

impl CountingProxy {
    /// Starts a proxy for `server` on a free port.
    pub async fn start(server: SocketAddr) -> anyhow::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let (address, counts) = (listener.local_addr()?, Arc::new(ByteCounts::default()));
        let mut forwarding = JoinSet::new();
        forwarding.spawn(serve(listener, server, Arc::clone(&counts)));
        Ok(Self { address, counts, _forwarding: forwarding })
    }

    /// Returns the listening address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the number of bytes that clients have sent.
    #[must_use]
    pub fn sent_by_clients(&self) -> u64 {
        self.counts.to_server.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes that the server has sent.
    #[must_use]
    pub fn sent_by_server(&self) -> u64 {
        self.counts.from_server.load(Ordering::Relaxed)
    }
}

async fn serve(listener: TcpListener, server: SocketAddr, counts: Arc<ByteCounts>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let Ok((client, _)) = accepted else { return };
                connections.spawn(forward(client, server, Arc::clone(&counts)));
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

/// Forwards one connection in both directions and propagates shutdowns.
async fn forward(client: TcpStream, server: SocketAddr, counts: Arc<ByteCounts>) {
    let Ok(server) = TcpStream::connect(server).await else { return };
    // A delay in the proxy would be attributed to the server.
    if client.set_nodelay(true).and_then(|()| server.set_nodelay(true)).is_err() {
        return;
    }
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    tokio::join!(
        copy(from_client, to_server, &counts.to_server),
        copy(from_server, to_client, &counts.from_server),
    );
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    count: &AtomicU64,
) {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let Ok(len @ 1..) = from.read(&mut buffer).await {
        let Some(read) = buffer.get(..len) else { return };
        // Count before writing, so the peer never holds bytes that the counter lacks.
        count.fetch_add(u64::try_from(len).unwrap_or(u64::MAX), Ordering::Relaxed);
        if to.write_all(read).await.is_err() {
            return;
        }
    }
    // The other end may be gone already.
    drop(to.shutdown().await);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn bytes_are_counted_in_each_direction() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let proxy = CountingProxy::start(listener.local_addr().unwrap()).await.unwrap();
        let mut client = TcpStream::connect(proxy.address()).await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        client.write_all(b"question").await.unwrap();
        client.shutdown().await.unwrap();
        let mut request = String::new();
        server.read_to_string(&mut request).await.unwrap();
        server.write_all(b"a response").await.unwrap();
        drop(server);
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert_eq!((request.as_str(), response.as_str()), ("question", "a response"));
        assert_eq!((proxy.sent_by_clients(), proxy.sent_by_server()), (8, 10));
    }
}
