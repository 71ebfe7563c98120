//! An in-memory network with latency and broken connections. The connections of a process are
//! closed when it dies.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::net::{Accept, AcceptedConnection, BoxIo, Connect, Peer};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex, split};
use tokio::sync::{self, mpsc};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

/// The buffer size of a connection.
const PIPE_BYTES: usize = 64 << 10;

/// The maximum number of connections that wait to be accepted.
const BACKLOG: usize = 64;

/// The owner of one end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Host {
    Writer,
    /// The pusher of this pod.
    Pusher(usize),
    Application,
    /// The appenders, readers and final checks.
    Clients,
}

/// The network that connects all components of a run.
#[derive(Clone)]
pub(super) struct Network(Arc<Mutex<NetworkState>>);

struct NetworkState {
    listeners: BTreeMap<String, (Host, mpsc::Sender<DuplexStream>)>,
    open: Vec<Connection>,
    /// The tasks that relay bytes between the two ends of each connection.
    relays: JoinSet<()>,
    /// The number of connections that were ever opened.
    opened: u64,
    rng: StdRng,
    seed: u64,
    started: Instant,
    /// The maximum latency. The minimum is zero.
    latency_max: Duration,
    /// No bytes are delivered before this time.
    held_until: Instant,
}

struct Connection {
    ends: [Host; 2],
    relay: AbortHandle,
}

impl Network {
    pub(super) fn new(seed: u64, latency_max: Duration) -> Self {
        Self(Arc::new(Mutex::new(NetworkState {
            listeners: BTreeMap::new(),
            open: Vec::new(),
            relays: JoinSet::new(),
            opened: 0,
            rng: StdRng::seed_from_u64(seed),
            seed,
            started: Instant::now(),
            latency_max,
            held_until: Instant::now(),
        })))
    }

    /// Returns a connector for `host`.
    pub(super) fn from(&self, host: Host) -> Arc<dyn Connect> {
        Arc::new(Caller { host, network: self.clone() })
    }

    /// Listens on `address`, replacing any previous listener.
    pub(super) fn listen(&self, host: Host, address: &str) -> Box<dyn Accept> {
        let (sender, receiver) = mpsc::channel(BACKLOG);
        self.0.lock().listeners.insert(address.to_owned(), (host, sender));
        Box::new(Listener(sync::Mutex::new(receiver)))
    }

    /// Closes all listeners and connections of a host, as its death would. Bytes in flight are
    /// lost.
    pub(super) fn cut_off(&self, host: Host) {
        let mut inner = self.0.lock();
        inner.listeners.retain(|_, (at, _)| *at != host);
        inner.open.retain(|connection| {
            let is_cut = connection.ends.contains(&host);
            if is_cut {
                connection.relay.abort();
            }
            !is_cut
        });
    }

    /// Breaks a random connection. Returns `false` if there is none.
    pub(super) fn cut_one(&self) -> bool {
        let mut inner = self.0.lock();
        inner.open.retain(|connection| !connection.relay.is_finished());
        if inner.open.is_empty() {
            return false;
        }
        let chosen = inner.open.len();
        let chosen = inner.rng.random_range(0..chosen);
        inner.open.remove(chosen).relay.abort();
        true
    }

    /// Delays all traffic for a while. Nothing is lost unless a peer times out.
    pub(super) fn hold(&self, time: Duration) {
        self.0.lock().held_until = Instant::now() + time;
    }

    /// Returns the arrival time of bytes that are sent now.
    ///
    /// The latency depends only on the seed, the direction and the time. h2 forgets an abandoned
    /// call after one second of real time and then responds to late frames, so a slow machine has
    /// more transfers. These must not change the latency of others.
    fn arrival(&self, direction: (u64, bool)) -> Instant {
        let (inner, now) = (self.0.lock(), Instant::now());
        let mut hasher = DefaultHasher::new();
        (inner.seed, direction, now.duration_since(inner.started)).hash(&mut hasher);
        let latency_us = u64::try_from(inner.latency_max.as_micros()).unwrap_or(u64::MAX);
        let latency = Duration::from_micros(hasher.finish() % latency_us.saturating_add(1));
        (now + latency).max(inner.held_until)
    }

    async fn relay(
        &self,
        direction: (u64, bool),
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
    ) {
        let mut buffer = vec![0; PIPE_BYTES];
        while let Ok(len) = from.read(&mut buffer).await {
            let arrival = self.arrival(direction);
            if arrival > Instant::now() {
                sleep_until(arrival).await;
            }
            let sent = buffer.get(..len).unwrap_or_default();
            if sent.is_empty() || to.write_all(sent).await.is_err() {
                break;
            }
        }
        // The other end may be gone as well.
        drop(to.shutdown().await);
    }
}

struct Caller {
    host: Host,
    network: Network,
}

#[tonic::async_trait]
impl Connect for Caller {
    async fn connect(&self, address: &str) -> io::Result<BoxIo> {
        let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
        let (at, listener) = {
            let inner = self.network.0.lock();
            inner.listeners.get(address).cloned().ok_or_else(refused)?
        };
        let (here, near) = duplex(PIPE_BYTES);
        let (far, there) = duplex(PIPE_BYTES);
        {
            let network = self.network.clone();
            let mut inner = self.network.0.lock();
            while inner.relays.try_join_next().is_some() {}
            inner.opened += 1;
            let number = inner.opened;
            let relay = inner.relays.spawn(async move {
                let ((near_read, near_write), (far_read, far_write)) = (split(near), split(far));
                tokio::join!(
                    network.relay((number, true), near_read, far_write),
                    network.relay((number, false), far_read, near_write)
                );
            });
            inner.open.push(Connection { ends: [self.host, at], relay });
        }
        listener.send(there).await.map_err(|_| refused())?;
        Ok(Box::new(here))
    }
}

struct Listener(sync::Mutex<mpsc::Receiver<DuplexStream>>);

#[tonic::async_trait]
impl Accept for Listener {
    async fn accept(&self) -> io::Result<AcceptedConnection> {
        match self.0.lock().await.recv().await {
            Some(io) => {
                let peer = Peer { address: "in memory".to_owned(), ..Peer::default() };
                Ok(AcceptedConnection::new(Box::new(io), peer))
            }
            // Another listener has replaced this one.
            None => std::future::pending().await,
        }
    }
}
