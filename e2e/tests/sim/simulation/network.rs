//! An in-memory network with latency, partitions and broken connections. The connections of a
//! process are closed when it dies.
//!
//! As with TCP, lost packets appear as a delay: the bytes arrive when the link works again, unless
//! the connection has been closed by then.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::SpiffeId;
use pyramid_runtime::net::{Accept, AcceptedConnection, BoxIo, Connect, Peer};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, duplex, split};
use tokio::sync::{self, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

/// The buffer size of a connection.
const PIPE_BYTES: usize = 64 << 10;

/// The largest packet that gets through while large packets are lost.
const SMALL_PACKET_BYTES_MAX: usize = 1_200;

/// The maximum number of connections that wait to be accepted.
const BACKLOG: usize = 64;

/// The owner of one end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Host {
    /// The Writer's replica on the machine with this index.
    Writer(usize),
    /// The pusher of this pod.
    Pusher(usize),
    /// The application of this pod.
    Application(usize),
    /// The appenders, readers and final checks.
    Clients,
}

/// The network that connects all components of a run.
#[derive(Clone)]
pub(super) struct SimNetwork(Arc<Mutex<NetworkState>>);

struct NetworkState {
    listeners: BTreeMap<String, (Host, mpsc::Sender<AcceptedConnection>)>,
    /// The addresses that are routed to the listener of another address.
    routes: BTreeMap<String, String>,
    links: watch::Sender<LinkFaults>,
    /// How often the process of each host has died.
    incarnations: BTreeMap<Host, u64>,
    open: Vec<SimConnection>,
    /// The tasks that relay bytes between the two ends of each connection.
    relays: JoinSet<()>,
    /// The number of connections that were ever opened.
    connection_count: u64,
    rng: StdRng,
    seed: u64,
    started: Instant,
    /// The maximum latency. The minimum is zero.
    latency_max: Duration,
    /// No bytes are delivered before this time.
    held_until: Instant,
}

struct SimConnection {
    /// The caller and the listener.
    ends: [Host; 2],
    /// The address that the caller dialled.
    address: String,
    relay: AbortHandle,
}

/// The links that deliver nothing.
#[derive(Default)]
struct LinkFaults {
    /// Pairs of sender and receiver.
    blocked: BTreeSet<[Host; 2]>,
    /// The hosts that neither send nor receive.
    paused: BTreeSet<Host>,
    /// The replicas whose large packets to other replicas are lost.
    small_only: BTreeSet<Host>,
}

impl LinkFaults {
    fn passes(&self, link: [Host; 2], len: usize) -> bool {
        let is_too_large = len > SMALL_PACKET_BYTES_MAX
            && self.small_only.contains(&link[0])
            && matches!(link[1], Host::Writer(_));
        !is_too_large
            && !self.blocked.contains(&link)
            && !link.iter().any(|it| self.paused.contains(it))
    }
}

impl NetworkState {
    fn close(&mut self, is_closed: impl Fn(&SimConnection) -> bool) {
        self.open
            .extract_if(.., |open| is_closed(open))
            .for_each(|closed| closed.relay.abort());
    }

    fn incarnation(&self, host: Host) -> u64 {
        self.incarnations.get(&host).copied().unwrap_or(0)
    }
}

impl SimNetwork {
    pub(super) fn new(seed: u64, latency_max: Duration) -> Self {
        Self(Arc::new(Mutex::new(NetworkState {
            listeners: BTreeMap::new(),
            routes: BTreeMap::new(),
            links: watch::Sender::default(),
            incarnations: BTreeMap::new(),
            open: Vec::new(),
            relays: JoinSet::new(),
            connection_count: 0,
            rng: StdRng::seed_from_u64(seed),
            seed,
            started: Instant::now(),
            latency_max,
            held_until: Instant::now(),
        })))
    }

    /// Returns a connector for the current process of `host`.
    pub(super) fn connector(&self, host: Host) -> Arc<dyn Connect> {
        self.connector_as(host, None)
    }

    /// Returns a connector whose connections have this identity, as if from a certificate.
    pub(super) fn connector_as(&self, host: Host, identity: Option<SpiffeId>) -> Arc<dyn Connect> {
        Arc::new(SimConnector {
            host,
            identity,
            incarnation: self.0.lock().incarnation(host),
            network: self.clone(),
        })
    }

    /// Listens on `address`, replacing any previous listener.
    pub(super) fn listen(&self, host: Host, address: &str) -> Box<dyn Accept> {
        let (sender, receiver) = mpsc::channel(BACKLOG);
        self.0
            .lock()
            .listeners
            .insert(address.to_owned(), (host, sender));
        Box::new(SimListener(sync::Mutex::new(receiver)))
    }

    /// Closes all listeners and connections of a host, as a crash would. Bytes in flight are lost,
    /// and remaining tasks of the process cannot reconnect.
    pub(super) fn close_host(&self, host: Host) {
        let mut inner = self.0.lock();
        inner.listeners.retain(|_, (at, _)| *at != host);
        *inner.incarnations.entry(host).or_default() += 1;
        inner.close(|connection| connection.ends.contains(&host));
    }

    /// Routes new connections for `address` to the listener of `target`.
    pub(super) fn route(&self, address: &str, target: &str) {
        self.0
            .lock()
            .routes
            .insert(address.to_owned(), target.to_owned());
    }

    /// Closes the connections that have reached `host` through `address`.
    pub(super) fn disconnect(&self, address: &str, host: Host) {
        self.0
            .lock()
            .close(|open| open.ends[1] == host && open.address == address);
    }

    /// Returns whether a connection has reached `host` through `address`.
    pub(super) fn is_connected(&self, address: &str, host: Host) -> bool {
        self.0
            .lock()
            .open
            .iter()
            .any(|open| open.ends[1] == host && open.address == address)
    }

    /// Drops the packets in one direction, until [`SimNetwork::heal`].
    pub(super) fn block(&self, from: Host, to: Host) {
        self.0
            .lock()
            .links
            .send_if_modified(|links| links.blocked.insert([from, to]));
    }

    /// Drops the packets in both directions, until [`SimNetwork::heal`].
    pub(super) fn partition(&self, one: Host, other: Host) {
        self.block(one, other);
        self.block(other, one);
    }

    /// Ends all packet loss.
    pub(super) fn heal(&self) {
        self.0
            .lock()
            .links
            .send_modify(|links| links.blocked.clear());
    }

    /// Stops or resumes all traffic of a host.
    pub(super) fn set_paused(&self, host: Host, is_paused: bool) {
        self.0
            .lock()
            .links
            .send_if_modified(|LinkFaults { paused, .. }| {
                if is_paused {
                    paused.insert(host)
                } else {
                    paused.remove(&host)
                }
            });
    }

    /// Starts or ends the loss of the large packets that a replica sends to the others.
    pub(super) fn set_small_only(&self, host: Host, is_limited: bool) {
        self.0
            .lock()
            .links
            .send_if_modified(|LinkFaults { small_only, .. }| {
                if is_limited {
                    small_only.insert(host)
                } else {
                    small_only.remove(&host)
                }
            });
    }

    /// Breaks a random connection. Returns `false` if there is none.
    pub(super) fn break_random_connection(&self) -> bool {
        let mut inner = self.0.lock();
        inner
            .open
            .retain(|connection| !connection.relay.is_finished());
        if inner.open.is_empty() {
            return false;
        }
        let chosen = inner.open.len();
        let chosen = inner.rng.random_range(0..chosen);
        inner.open.remove(chosen).relay.abort();
        true
    }

    /// Delays all traffic for a while. Nothing is lost unless a peer times out.
    pub(super) fn stall(&self, time: Duration) {
        self.0.lock().held_until = Instant::now() + time;
    }

    /// Returns the arrival time of bytes that are sent now.
    ///
    /// The latency depends only on the seed, the direction and the time. h2 forgets an abandoned
    /// call after one second of real time and then responds to late frames, so a slow machine has
    /// more transfers. These must not change the latency of others.
    fn arrival_time(&self, direction: (u64, bool)) -> Instant {
        let inner = self.0.lock();
        let now = Instant::now();
        let mut hasher = DefaultHasher::new();
        (inner.seed, direction, now.duration_since(inner.started)).hash(&mut hasher);
        let latency_us = u64::try_from(inner.latency_max.as_micros()).unwrap_or(u64::MAX);
        let latency = Duration::from_micros(hasher.finish() % latency_us.saturating_add(1));
        (now + latency).max(inner.held_until)
    }

    /// Waits until a packet of `len` bytes gets from the first host to the second.
    async fn wait_open(&self, link: [Host; 2], len: usize) {
        let mut links = self.0.lock().links.subscribe();
        while !links.borrow_and_update().passes(link, len) {
            links
                .changed()
                .await
                .expect("the network keeps the sender alive");
        }
    }

    async fn relay(
        &self,
        direction: (u64, bool),
        link: [Host; 2],
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
    ) {
        let mut buffer = vec![0; PIPE_BYTES];
        while let Ok(len) = from.read(&mut buffer).await {
            let arrival = self.arrival_time(direction);
            if arrival > Instant::now() {
                sleep_until(arrival).await;
            }
            self.wait_open(link, len).await;
            let sent = buffer.get(..len).unwrap_or_default();
            if sent.is_empty() || to.write_all(sent).await.is_err() {
                break;
            }
        }
        // The other end may be gone as well.
        drop(to.shutdown().await);
    }
}

struct SimConnector {
    host: Host,
    identity: Option<SpiffeId>,
    /// The number of the host's processes that died before the caller's.
    incarnation: u64,
    network: SimNetwork,
}

#[tonic::async_trait]
impl Connect for SimConnector {
    async fn connect(&self, address: &str) -> io::Result<BoxIo> {
        let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
        let (at, listener) = {
            let inner = self.network.0.lock();
            let target = inner.routes.get(address).map_or(address, String::as_str);
            inner.listeners.get(target).cloned().ok_or_else(refused)?
        };
        let outward = [self.host, at];
        let back = [at, self.host];
        self.network.wait_open(outward, 0).await;
        self.network.wait_open(back, 0).await;
        if self.network.0.lock().incarnation(self.host) != self.incarnation {
            return Err(refused());
        }
        let (here, near) = duplex(PIPE_BYTES);
        let (far, there) = duplex(PIPE_BYTES);
        let number = {
            let network = self.network.clone();
            let mut inner = self.network.0.lock();
            while inner.relays.try_join_next().is_some() {}
            inner.connection_count += 1;
            let number = inner.connection_count;
            let relay = inner.relays.spawn(async move {
                let (near_read, near_write) = split(near);
                let (far_read, far_write) = split(far);
                tokio::join!(
                    network.relay((number, true), outward, near_read, far_write),
                    network.relay((number, false), back, far_read, near_write)
                );
            });
            inner.open.push(SimConnection {
                ends: outward,
                address: address.to_owned(),
                relay,
            });
            number
        };
        let peer = Peer {
            address: format!("connection {number}"),
            identity: self.identity.clone(),
            ..Peer::default()
        };
        let accepted = AcceptedConnection::new(Box::new(there), peer);
        listener.send(accepted).await.map_err(|_| refused())?;
        Ok(Box::new(here))
    }
}

struct SimListener(sync::Mutex<mpsc::Receiver<AcceptedConnection>>);

#[tonic::async_trait]
impl Accept for SimListener {
    async fn accept(&self) -> io::Result<AcceptedConnection> {
        match self.0.lock().await.recv().await {
            Some(accepted) => Ok(accepted),
            // Another listener has replaced this one.
            None => std::future::pending().await,
        }
    }
}
