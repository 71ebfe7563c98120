//! A Writer with three replicas on simulated machines, and the tests of its replication.
//!
//! Use [`Cluster`] with `#[tokio::test(start_paused = true)]`. Replicas are numbered from 0, so
//! replica `n` has node id `n + 1` until it is replaced.

mod addresses;
mod budget;
mod clients;
mod copies;
mod defects;
mod install;
mod members;
mod objects;
mod raft;
mod restarts;
mod scrub;
mod stuck;
mod survivor;
mod upgrade;

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::{Index, IndexMut};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_membership::{MemberChange, NewReplica};
use pyramid_protocol::pb::v1 as pb;
use pyramid_runtime::net::{BoxIo, Connect, Dialer, Network, pipes};
use pyramid_runtime::text::error_chain;
use pyramid_wal::disk::sim::SimDisk;
use pyramid_writer::config::Config;
use pyramid_writer::log::raft::{RaftPort, RaftTiming};
use pyramid_writer::task::Task::{
    self, Archiver, Checkpointer, Cleaner, KeyRotation, Shipper, StoreMonitor,
};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, duplex, split};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::harness::{CLUSTER, Writer, eventually, read, wait_until};
use crate::machine::Machine;

/// The tasks that every [`Cluster`] needs. A learner becomes a voter only after the leader has
/// claimed the objects and recorded the active KEK.
pub(crate) const BASE_TASKS: &[Task] = &[StoreMonitor, KeyRotation];

/// [`BASE_TASKS`] and the shipper.
const SHIPPING_TASKS: &[Task] = &[StoreMonitor, KeyRotation, Shipper];

/// [`SHIPPING_TASKS`] and the tasks that publish snapshots and purge the log.
const SNAPSHOT_TASKS: &[Task] = &[StoreMonitor, KeyRotation, Shipper, Archiver, Checkpointer];

/// [`SNAPSHOT_TASKS`] and the cleaner, which deletes orphans and completes key rotations.
const CLEANUP_TASKS: &[Task] = &[
    StoreMonitor,
    KeyRotation,
    Shipper,
    Archiver,
    Checkpointer,
    Cleaner,
];

/// The numbers of the replicas.
pub(crate) const ALL_REPLICAS: [usize; 3] = [0, 1, 2];

/// The number that stands for the clients in [`SimNetwork::cut`].
pub(crate) const CLIENT: usize = usize::MAX;

/// The buffer size of each direction of a connection.
const PIPE_BYTES: usize = 1 << 16;

/// The time that a slow link takes for a full buffer.
const SLOW_LINK_DELAY: Duration = Duration::from_millis(250);

pub(crate) fn node_id(replica: usize) -> u64 {
    replica as u64 + 1
}

pub(crate) fn raft_address(replica: usize) -> String {
    format!("replica-{replica}:7401")
}

pub(crate) fn writer_address(replica: usize) -> String {
    format!("replica-{replica}:7400")
}

/// Returns the two replicas other than `replica`.
pub(crate) fn other_replicas(replica: usize) -> [usize; 2] {
    [(replica + 1) % 3, (replica + 2) % 3]
}

/// Three machines that share a network, an object store and a key file. Indexing returns a running
/// replica, whose `calls` and `admin` clients bypass the network.
pub(crate) struct Cluster {
    pub(crate) machines: [Machine; 3],
    /// The settings for the next start of each replica.
    pub(crate) configs: [Config; 3],
    pub(crate) network: Arc<SimNetwork>,
    /// The running replicas, each with a token that closes its connections.
    running: [Option<(Writer, CancellationToken)>; 3],
}

impl Cluster {
    /// Creates the machines without starting a replica. The timers are those of production.
    /// `tasks` must include [`BASE_TASKS`].
    pub(crate) fn new(tasks: &'static [Task], flags: &[&str]) -> Self {
        assert!(
            BASE_TASKS.iter().all(|it| tasks.contains(it)),
            "a cluster needs {BASE_TASKS:?}"
        );
        let first = Machine::new(tasks);
        let [second, third] = [(); 2].map(|()| {
            let other = Machine::with_store(tasks, &first.store);
            std::fs::copy(first.dir.path().join("kek"), other.dir.path().join("kek")).unwrap();
            other
        });
        let machines = [first, second, third];
        let timing = RaftTiming::new(Duration::from_millis(500));
        let configs = machines.each_ref().map(|it| Config {
            timing,
            ..it.dir.config(flags)
        });
        Self {
            machines,
            configs,
            network: Arc::default(),
            running: Default::default(),
        }
    }

    /// Starts and bootstraps three replicas, and creates the empty stream `a`.
    pub(crate) async fn with_stream_a(tasks: &'static [Task], flags: &[&str]) -> Self {
        let mut cluster = Self::new(tasks, flags);
        cluster.start_with_stream_a().await;
        cluster
    }

    /// Does the same as [`Cluster::with_stream_a`], for a test that changes `configs` first.
    pub(crate) async fn start_with_stream_a(&mut self) {
        for replica in ALL_REPLICAS {
            self.start(replica).await;
        }
        self.bootstrap().await.unwrap();
        let leader = self.leader().await;
        self[leader].put_stream("a").await;
    }

    pub(crate) async fn bootstrap(&self) -> Result<(), tonic::Status> {
        pyramid_membership::bootstrap(
            CLUSTER,
            &ALL_REPLICAS.map(|it| self.new_replica(it)),
            |_| {},
        )
        .await
        .map(drop)
    }

    fn new_replica(&self, replica: usize) -> NewReplica {
        let admin = self[replica].admin.clone().into();
        NewReplica {
            admin,
            raft_address: raft_address(replica),
            writer_address: writer_address(replica),
        }
    }

    /// Adds replicas and removes node ids, and returns the new voters or the refusal's message.
    pub(crate) async fn change(&self, add: &[usize], remove: &[u64]) -> Result<Vec<u64>, String> {
        let members = self
            .running
            .iter()
            .flatten()
            .map(|(writer, _)| writer.admin.clone().into())
            .collect();
        let add = add
            .iter()
            .map(|replica| self.new_replica(*replica))
            .collect();
        let changed = MemberChange {
            members,
            add,
            remove: remove.to_vec(),
        }
        .run(|_| {})
        .await;
        changed
            .map(|leader| leader.voters)
            .map_err(|status| status.message().to_owned())
    }

    /// Restarts a replica, which may be down, with an empty disk.
    pub(crate) async fn wipe(&mut self, replica: usize) {
        if self.running[replica].is_some() {
            self.power_off(replica).await;
        }
        self.machines[replica].disk = SimDisk::new();
        self.start(replica).await;
    }

    /// Returns the values of the stream `a` on the leader.
    pub(crate) async fn texts(&mut self) -> Vec<String> {
        let leader = self.leader().await;
        self[leader]
            .values("a", 0)
            .await
            .into_iter()
            .map(|(_, text)| text)
            .collect()
    }

    /// Returns why a replica refuses a read of the stream `a`, if it does.
    pub(crate) async fn read_refusal(&mut self, replica: usize) -> Option<String> {
        match self[replica].read(read("a", 0)).await.into_iter().next() {
            Some(pb::read_response::Item::Refused(refusal)) => Some(refusal.message),
            _ => None,
        }
    }

    /// Waits until what `replica` reports about itself or about a peer has this text.
    pub(crate) async fn wait_for_report(&self, replica: usize, text: &str) {
        wait_until(text, async || {
            format!("{:?}", self[replica].get_info().await).contains(text)
        })
        .await;
    }

    /// Starts a replica on its disk, and waits until it serves or is waiting for bootstrap.
    pub(crate) async fn start(&mut self, replica: usize) {
        self.start_at(replica, raft_address(replica)).await;
    }

    /// Does the same as [`Cluster::start`], with the Raft port at `raft_address`.
    pub(crate) async fn start_at(&mut self, replica: usize, raft_address: String) {
        let killed = CancellationToken::new();
        let (raft, accept) = pipes();
        let connect = self.connector(replica, killed.clone());
        let port = RaftPort {
            accept: Arc::new(accept),
            connect,
            identity: None,
        };
        let config = self.configs[replica].clone();
        let (writer, served, tenants) = self.machines[replica].spawn_with_port(config, Some(port));
        let raft = Arc::new(raft) as Arc<dyn Connect>;
        let writers = tenants.writer_connector();
        for (address, connect) in [(raft_address, raft), (writer_address(replica), writers)] {
            let listener = SimListener {
                replica,
                connect,
                killed: killed.clone(),
            };
            self.network.listeners.lock().insert(address, listener);
        }
        let writer = writer
            .wait_until_started(served)
            .await
            .expect("the replica starts");
        self.running[replica] = Some((writer, killed));
    }

    /// Kills a replica, like `kill -9`.
    pub(crate) async fn kill(&mut self, replica: usize) {
        let (writer, killed) = self.running[replica]
            .take()
            .expect("the replica is running");
        killed.cancel();
        self.machines[replica].kill(writer).await;
    }

    /// Cuts the power of a replica, which may have exited already. Unsynced writes are lost.
    pub(crate) async fn power_off(&mut self, replica: usize) {
        let (writer, killed) = self.running[replica]
            .take()
            .expect("the replica was started");
        killed.cancel();
        writer.running.abort();
        drop(writer.running.await);
        let machine = &mut self.machines[replica];
        machine.disk = machine.disk.after_power_cut(|_| false);
    }

    /// Shuts a replica down, like SIGTERM.
    pub(crate) async fn stop(&mut self, replica: usize) {
        let (writer, killed) = self.running[replica]
            .take()
            .expect("the replica is running");
        writer.stop().await;
        killed.cancel();
    }

    /// Replaces the Pod of a replica. The old IP address drops packets, and DNS keeps returning it
    /// until the new Pod starts with another one, after `downtime`.
    pub(crate) async fn replace_pod(&mut self, replica: usize, downtime: Duration) {
        let names = [raft_address(replica), writer_address(replica)];
        self.stop(replica).await;
        self.network
            .dns
            .lock()
            .owners
            .retain(|_, name| !names.contains(name));
        sleep(downtime).await;
        self.network
            .dns
            .lock()
            .records
            .retain(|name, _| !names.contains(name));
        self.start(replica).await;
    }

    /// Waits until a replica exits by itself, and returns its exit code and message.
    pub(crate) async fn failure_of(&mut self, replica: usize) -> (u8, String) {
        let (writer, killed) = self.running[replica]
            .take()
            .expect("the replica was started");
        let error = writer.wait_for_exit().await.unwrap_err();
        killed.cancel();
        (error.exit_code(), error_chain(&error))
    }

    /// Waits until any running replica serves as the leader, and returns it.
    pub(crate) async fn leader(&self) -> usize {
        let running: Vec<usize> = ALL_REPLICAS
            .into_iter()
            .filter(|it| self.running[*it].is_some())
            .collect();
        self.leader_among(&running).await
    }

    /// Waits until one of `replicas` serves as the leader, and returns it.
    pub(crate) async fn leader_among(&self, replicas: &[usize]) -> usize {
        let find = async || {
            for &replica in replicas {
                let info = self[replica].get_info().await;
                // The log time is set by the first entry of the first leader.
                if info.leader && info.log_time_ms > 0 && info.applied_index >= info.committed_index
                {
                    return Some(replica);
                }
            }
            None
        };
        eventually("an election", find).await
    }

    /// Waits until `replica` has applied everything that the leader has applied by now.
    pub(crate) async fn wait_until_caught_up(&self, replica: usize) {
        let applied = self[self.leader().await].get_info().await.applied_index;
        let has_applied = async || self[replica].get_info().await.applied_index >= applied;
        wait_until("catching up", has_applied).await;
    }

    /// Transfers leadership and returns the node id of the new leader.
    pub(crate) async fn transfer(&mut self, from: usize, to: u64) -> Result<u64, tonic::Status> {
        let request = pb::TransferLeadershipRequest {
            cluster_id: CLUSTER.to_vec().into(),
            to,
        };
        Ok(self[from]
            .admin
            .transfer_leadership(request)
            .await?
            .into_inner()
            .leader_id)
    }

    /// Returns a connector for clients, which resolves [`writer_address`] and [`raft_address`].
    pub(crate) fn client_connector(&self) -> Arc<dyn Connect> {
        self.connector(CLIENT, CancellationToken::new())
    }

    /// Returns the connector of a new process.
    fn connector(&self, number: usize, killed: CancellationToken) -> Arc<dyn Connect> {
        let host = SimHost {
            network: Arc::clone(&self.network),
            number,
            killed,
        };
        let dialer = Dialer::new(Arc::new(host));
        Arc::new(if number == CLIENT {
            dialer.with_backoff(Arc::new(pyramid_runtime::SeededEntropy::new(1)))
        } else {
            dialer
        })
    }
}

impl Index<usize> for Cluster {
    type Output = Writer;

    fn index(&self, replica: usize) -> &Writer {
        &self.running[replica]
            .as_ref()
            .expect("the replica is running")
            .0
    }
}

impl IndexMut<usize> for Cluster {
    fn index_mut(&mut self, replica: usize) -> &mut Writer {
        &mut self.running[replica]
            .as_mut()
            .expect("the replica is running")
            .0
    }
}

/// A set of links, each as sender and receiver.
type Links = BTreeSet<(usize, usize)>;

/// An in-memory network. A cut link holds back its bytes until it is healed, as TCP does.
#[derive(Default)]
pub(crate) struct SimNetwork {
    listeners: Mutex<BTreeMap<String, SimListener>>,
    dns: Mutex<SimDns>,
    cut_links: watch::Sender<Links>,
    /// The links that carry only one buffer per [`SLOW_LINK_DELAY`].
    slow_links: Arc<Mutex<Links>>,
    relays: Mutex<JoinSet<()>>,
}

/// The names of a [`SimNetwork`]. A name without a record gets a new address when it is looked up.
#[derive(Default)]
struct SimDns {
    records: BTreeMap<String, SocketAddr>,
    /// The name that each address belongs to. Other addresses drop packets.
    owners: BTreeMap<SocketAddr, String>,
    last_port: u16,
    is_down: bool,
}

impl SimDns {
    fn look_up(&mut self, name: &str) -> Option<SocketAddr> {
        if !self.records.contains_key(name) {
            self.last_port += 1;
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.last_port));
            self.records.insert(name.to_owned(), address);
            self.owners.insert(address, name.to_owned());
        }
        self.records.get(name).copied().filter(|_| !self.is_down)
    }
}

#[derive(Clone)]
struct SimListener {
    replica: usize,
    connect: Arc<dyn Connect>,
    killed: CancellationToken,
}

impl SimNetwork {
    /// Cuts both directions between two hosts.
    pub(crate) fn cut(&self, one: usize, other: usize) {
        self.cut_links
            .send_modify(|cut_links| cut_links.extend([(one, other), (other, one)]));
    }

    /// Cuts a replica off from the other replicas, but not from clients or the object store.
    pub(crate) fn isolate(&self, replica: usize) {
        other_replicas(replica)
            .into_iter()
            .for_each(|other| self.cut(replica, other));
    }

    /// Limits the bandwidth from one host to another. Small messages are not delayed.
    pub(crate) fn slow_down(&self, from: usize, to: usize) {
        self.slow_links.lock().insert((from, to));
    }

    pub(crate) fn heal(&self) {
        self.cut_links.send_modify(BTreeSet::clear);
    }

    /// Leaves all later lookups without a response.
    pub(crate) fn stop_dns(&self) {
        self.dns.lock().is_down = true;
    }

    /// Closes all open connections.
    pub(crate) fn break_connections(&self) {
        self.relays.lock().abort_all();
    }

    /// Makes the address `from` lead to the process that listens on `to`.
    pub(crate) fn misroute(&self, from: &str, to: &str) {
        let mut listeners = self.listeners.lock();
        let listener = listeners[to].clone();
        listeners.insert(from.to_owned(), listener);
    }
}

/// One process on the network.
struct SimHost {
    network: Arc<SimNetwork>,
    number: usize,
    killed: CancellationToken,
}

#[tonic::async_trait]
impl Network for SimHost {
    async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let address = self.network.dns.lock().look_up(name);
        let Some(address) = address else {
            return pending().await;
        };
        Ok(vec![address])
    }

    async fn open(&self, address: SocketAddr) -> io::Result<BoxIo> {
        let name = self.network.dns.lock().owners.get(&address).cloned();
        let Some(name) = name else {
            return pending().await;
        };
        let listener = self.network.listeners.lock().get(&name).cloned();
        let listener =
            listener.filter(|it| !it.killed.is_cancelled() && !self.killed.is_cancelled());
        let SimListener {
            replica,
            connect,
            killed,
        } = listener.ok_or(io::ErrorKind::ConnectionRefused)?;
        let (server_reader, server_writer) = split(connect.connect(&name).await?);
        let (client, relay) = duplex(PIPE_BYTES);
        let (client_reader, client_writer) = split(relay);
        let state = || {
            (
                self.network.cut_links.subscribe(),
                Arc::clone(&self.network.slow_links),
            )
        };
        let up = forward(
            client_reader,
            server_writer,
            state(),
            (self.number, replica),
        );
        let down = forward(
            server_reader,
            client_writer,
            state(),
            (replica, self.number),
        );
        let own_death = self.killed.clone();
        self.network.relays.lock().spawn(async move {
            tokio::select! {
                biased;
                () = killed.cancelled() => {}
                () = own_death.cancelled() => {}
                _ = up => {}
                _ = down => {}
            }
        });
        Ok(Box::new(client))
    }
}

/// Copies one direction of a connection while its link is not cut.
async fn forward(
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
    (mut cut_links, slow_links): (watch::Receiver<Links>, Arc<Mutex<Links>>),
    link: (usize, usize),
) -> io::Result<()> {
    let mut buffer = vec![0; PIPE_BYTES];
    loop {
        let len = reader.read(&mut buffer).await?;
        cut_links
            .wait_for(|cut_links| !cut_links.contains(&link))
            .await
            .map(drop)
            .map_err(io::Error::other)?;
        if len == 0 {
            return Ok(());
        }
        if len > 1 << 10 && slow_links.lock().contains(&link) {
            sleep(SLOW_LINK_DELAY * len as u32 / PIPE_BYTES as u32).await;
        }
        writer.write_all(&buffer[..len]).await?;
    }
}
