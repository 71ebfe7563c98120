//! Raft consensus. This is the only module that uses openraft.
//!
//! The rest of the Writer uses [`Consensus`] to propose entries, wait for read barriers and watch
//! leadership.
//!
//! | module | responsibility |
//! | --- | --- |
//! | [`types`] | openraft's types, and their conversions |
//! | [`store`] | proposing, storing and applying entries |
//! | [`wire`], [`peers`] | the messages between replicas, and what their headers reveal |
//! | [`client`], [`window`], [`service`] | the two sides of the transport |
//! | [`members`], [`reconfigure`] | voters and learners, and the entries that change them |
//! | [`address`] | the checks that keep a copy of a volume, or a replica that clients cannot reach, from leading |
//! | [`budget`] | the WAL budget that all voters can hold |
//! | [`install`], [`install_step`] | snapshot installation |
//! | [`status`] | roles, and the state of the peers |
//! | [`report`] | what a replica announces: faults, fences and hashes |
//!
//! openraft and its connections run on a dedicated single-threaded runtime, so that elections and
//! group commit never queue behind requests. Its randomness comes from a seed
//! ([`DeterministicRng`]), which is random in production.

mod address;
mod budget;
mod client;
mod flush_time;
mod install;
mod install_step;
pub(crate) mod members;
mod peers;
mod reconfigure;
mod report;
mod service;
mod status;
mod store;
#[cfg(test)]
mod suite;
mod thread;
mod types;
mod window;
mod wire;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{InitializeError, RaftError};
use openraft::rt::deterministic_rng::DeterministicRng;
use openraft::{Raft, ReadPolicy, SnapshotPolicy};
use openraft_rt_tokio::TokioRuntime;
use parking_lot::Mutex;
use pyramid_protocol::SpiffeId;
use pyramid_protocol::pb::stored::v1::{self as stored, Fence};
use pyramid_protocol::pb::v1::ReplicaReport;
use pyramid_runtime::net::{Accept, Connect};
use pyramid_runtime::{Clock, millis};
use pyramid_state::entry::{self, Stamp};
use pyramid_state::view::View;
use pyramid_wal::{Wal, WalIdentity, WalUsage};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use self::client::ClientFactory;
pub(crate) use self::client::health_service_name;
pub(crate) use self::flush_time::SLOW_FLUSH_MIN;
use self::install::Installer;
pub use self::install_step::{InstallRequest, InstallStep};
pub use self::members::Members;
use self::peers::{OutageLog, Peers};
pub(crate) use self::reconfigure::ChangeError;
pub(crate) use self::report::{Severity, severity};
use self::service::RaftService;
pub(crate) use self::service::serve_empty;
use self::status::LeaderProgress;
pub use self::status::{PeerStatus, RaftStatus, Role};
use self::store::{LogShared, LogStore, RaftNode, StateMachine};
pub use self::store::{Proposal, ProposeError};
pub(crate) use self::thread::RaftThread;
use self::types::wal_log_id;

/// The maximum number of entries that openraft appends to the log in one call.
const APPEND_ENTRIES_MAX: u64 = 4096;

/// The delays between calls to a peer that fails, in openraft's syntax. The longest one bounds how
/// late a restarted follower starts to catch up.
const PEER_BACKOFF: &str = "50ms 100ms ...400ms";

/// The Raft timers, with a resolution of 1 ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTiming {
    /// The interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// The lower bound of the randomized election timeout.
    pub election_min: Duration,
    /// The upper bound of the randomized election timeout.
    pub election_max: Duration,
}

impl RaftTiming {
    /// Derives the timers from the shortest election timeout.
    #[must_use]
    pub fn new(election_min: Duration) -> Self {
        Self {
            heartbeat: election_min / 5,
            election_min,
            election_max: election_min * 2,
        }
    }
}

/// The network between replicas.
#[derive(Clone)]
pub struct RaftPort {
    /// The listener of the `Raft` service.
    pub accept: Arc<dyn Accept>,
    /// Connects to the `Raft` service of other replicas.
    pub connect: Arc<dyn Connect>,
    /// The TLS identity that all replicas of the Writer share, or `None` without TLS.
    pub identity: Option<SpiffeId>,
}

/// The inputs of a Raft node.
pub(crate) struct RaftParts {
    pub(crate) identity: WalIdentity,
    /// Whether this replica founds the cluster, as its only voter, if its log is empty. Any other
    /// replica waits for a leader to send the first entry.
    pub(crate) is_founder: bool,
    /// Whether to apply the whole log and never campaign.
    pub(crate) is_read_only: bool,
    /// The first report to the other replicas. The monitor updates it once the member runs.
    pub(crate) report: ReplicaReport,
    /// The fence from before the restart.
    pub(crate) fence: Option<Fence>,
    /// The queue to the task that installs snapshots.
    pub(crate) installs: mpsc::Sender<InstallRequest>,
    /// A single replica does not need the port.
    pub(crate) port: Option<RaftPort>,
    pub(crate) wal: Wal,
    pub(crate) view: Arc<View>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) timing: RaftTiming,
    /// The seed of the election timeouts, which also identifies this process.
    pub(crate) seed: u64,
}

/// Raft could not be started, or has stopped. The process must exit.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The log has an entry that only a newer version can apply.
    #[error(transparent)]
    Unsupported(entry::Error),
    /// The disk has failed, or there is a bug.
    #[error("raft stopped: {0}")]
    Other(String),
}

/// A cloneable handle to the Raft node.
#[derive(Clone)]
pub struct Consensus {
    raft: RaftNode,
    flushed: watch::Receiver<Stamp>,
    shared: Arc<SharedStatus>,
}

/// The state that all clones of a [`Consensus`] share.
struct SharedStatus {
    peers: Arc<Peers>,
    timing: RaftTiming,
    clients: ClientFactory,
    log: Arc<LogShared>,
    unsupported: Arc<OnceLock<entry::Error>>,
    is_read_only: bool,
    status: watch::Sender<RaftStatus>,
    /// When the Raft thread last updated the status.
    status_updated_at: Mutex<Instant>,
    progress: Mutex<LeaderProgress>,
    /// The latest hashes of this replica's State, by log index.
    hashes: Mutex<BTreeMap<u64, Bytes>>,
    majority_usage: Mutex<Option<WalUsage>>,
    /// The term in which this replica started a leadership transfer, its target, and its start.
    transfer: Mutex<Option<(u64, u64, Instant)>>,
    leader_outage: Mutex<OutageLog>,
}

/// Initializes the lookup tables of openraft's histograms. This takes about as long as opening the
/// log, so the caller runs the two concurrently.
pub fn prepare() {
    drop(base2histogram::Histogram::<()>::new());
}

/// Starts Raft and its server on `thread`.
///
/// # Errors
///
/// Fails if the log cannot be read or the timings are inconsistent.
pub(crate) async fn start(thread: &RaftThread, parts: RaftParts) -> Result<Consensus, Error> {
    let RaftParts {
        identity,
        port,
        wal,
        view,
        timing,
        installs,
        is_read_only,
        ..
    } = parts;
    let config = config(timing, port.is_some())
        .validate()
        .map_err(other_error)?;
    // The monitor decides when this replica may campaign.
    let config = Arc::new(openraft::Config {
        enable_elect: false,
        ..config
    });
    let feature_level_max = parts.report.feature_level_max;
    let peers = Peers::new(
        &identity,
        parts.seed,
        parts.clock,
        wal.clone(),
        Arc::clone(&view),
    );
    let peers = Arc::new(peers);
    peers.update_report(|report| *report = parts.report);
    peers.set_fence(parts.fence);
    let connect = port.as_ref().map(|it| Arc::clone(&it.connect));
    let (mut log, flushed) = LogStore::new(wal.clone(), identity.node_id);
    log.commits_all = is_read_only;
    let appended = log.shared.appended.subscribe();
    let clients = ClientFactory::new(Arc::clone(&peers), appended, connect, thread);
    let shared = Arc::new(SharedStatus {
        peers: Arc::clone(&peers),
        timing,
        clients: clients.clone(),
        log: Arc::clone(&log.shared),
        unsupported: Arc::clone(&log.unsupported),
        is_read_only,
        status: watch::Sender::default(),
        status_updated_at: Mutex::new(Instant::now()),
        progress: Mutex::default(),
        hashes: Mutex::default(),
        majority_usage: Mutex::default(),
        transfer: Mutex::default(),
        leader_outage: Mutex::default(),
    });
    let unsupported = Arc::clone(&shared.unsupported);
    let machine = StateMachine {
        view,
        installs: installs.clone(),
        feature_level_max,
        unsupported,
    };
    let node = Raft::new(identity.node_id, config, clients, log, machine);
    let starting = async move {
        let raft = Box::pin(DeterministicRng::<TokioRuntime>::scope(parts.seed, node)).await;
        let raft = raft.map_err(|error| shared.error(&error))?;
        let consensus = Consensus {
            raft,
            flushed,
            shared,
        };
        consensus
            .initialize(parts.is_founder)
            .await
            .map(|()| consensus)
    };
    let consensus = thread.run(starting).await?;
    // These tasks stop with the thread.
    drop(thread.spawn(consensus.clone().monitor()));
    if let Some(RaftPort {
        accept, identity, ..
    }) = port
    {
        drop(thread.spawn(consensus.clone().ping_while_leaderless()));
        drop(thread.spawn(consensus.clone().keep_connections()));
        drop(thread.spawn(consensus.clone().confirm_address()));
        let installer = Installer {
            requests: installs,
            wal: wal.clone(),
            in_progress: Arc::default(),
        };
        let raft = consensus.raft.clone();
        let clients = consensus.shared.clients.clone();
        let service = RaftService {
            raft,
            peers,
            clients,
            wal,
            installer,
            feature_level_max,
            timing,
        };
        drop(thread.spawn(service::serve(service, accept, identity, thread.stopping())));
    }
    Ok(consensus)
}

fn config(timing: RaftTiming, has_peers: bool) -> openraft::Config {
    openraft::Config {
        cluster_name: "pyramid".to_owned(),
        heartbeat_interval: millis(timing.heartbeat),
        // An acknowledgement of entries also counts as a heartbeat response.
        heartbeat_min_interval: Some(millis(timing.heartbeat / 2)),
        election_timeout_min: millis(timing.election_min),
        election_timeout_max: millis(timing.election_max),
        enable_pre_vote: Some(true),
        // A restarted leader must win a new term: it may not know what it has acknowledged, and the
        // appender numbers its entries within a term.
        enable_leader_restore: Some(false),
        snapshot_policy: SnapshotPolicy::Never,
        // Purge only on request, because only the checkpointer knows which entries are safe to
        // purge.
        max_in_snapshot_log_to_keep: u64::MAX,
        max_append_entries: Some(APPEND_ENTRIES_MAX),
        quorum_loss_probe_interval: Some(millis(timing.election_max) * 2),
        // Send entries to followers before handling other messages.
        broadcast_submitted_on_append: Some(has_peers),
        backoff: PEER_BACKOFF.to_owned(),
        // Allow a follower's log to shrink. Otherwise a follower that was restored from a backup
        // would stop the leader.
        allow_log_reversion: Some(true),
        ..openraft::Config::default()
    }
}

fn other_error<E: std::fmt::Display>(error: E) -> Error {
    Error::Other(error.to_string())
}

impl SharedStatus {
    /// Converts the error with which openraft has stopped.
    fn error(&self, error: &impl std::fmt::Display) -> Error {
        self.unsupported
            .get()
            .cloned()
            .map_or_else(|| other_error(error), Error::Unsupported)
    }
}

impl Consensus {
    /// Writes the first membership if this replica founds the cluster, and loads the members.
    async fn initialize(&self, is_founder: bool) -> Result<(), Error> {
        let raft = &self.raft;
        let own = &self.shared.peers.own;
        let node = stored::Node {
            id: own.node_id,
            disk_id: own.disk_id.clone(),
            ..Default::default()
        };
        let is_new = is_founder
            && match raft.initialize(types::nodes(vec![node])).await {
                Ok(()) => true,
                Err(RaftError::APIError(InitializeError::NotAllowed(_))) => false,
                Err(error) => return Err(self.shared.error(&error)),
            };
        let stored = raft.with_raft_state(|state| Arc::clone(state.membership_state.effective()));
        let stored = stored.await.map_err(|error| self.shared.error(&error))?;
        self.set_members(&stored);
        // The only voter need not wait for the election timeout.
        let is_only_voter = self.members().is_quorum(|id| id == own.node_id);
        if is_only_voter && !is_new && !self.shared.is_read_only && !self.shared.peers.is_barred() {
            raft.trigger()
                .elect(true)
                .await
                .map_err(|error| self.shared.error(&error))?;
        }
        Ok(())
    }

    /// Returns the node id of this replica.
    #[must_use]
    pub fn node_id(&self) -> u64 {
        self.shared.peers.own.node_id
    }

    /// Watches the stamp of the newest appender entry that is flushed locally.
    #[must_use]
    pub fn flushed(&self) -> watch::Receiver<Stamp> {
        self.flushed.clone()
    }

    /// Watches the role of this replica and its knowledge of the leader.
    #[must_use]
    pub fn watch_status(&self) -> watch::Receiver<RaftStatus> {
        self.shared.status.subscribe()
    }

    /// Returns the Raft timers.
    #[must_use]
    pub fn timing(&self) -> RaftTiming {
        self.shared.timing
    }

    /// Confirms that this replica is still the leader and has applied all entries that were
    /// committed before the call.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NotProposed`] if this replica is not the leader, or as soon as it
    /// loses leadership or its majority.
    pub async fn read_barrier(&self) -> Result<(), ProposeError> {
        let mut status = self.watch_status();
        let term = self.leader_term();
        // openraft limits its wait for a quorum, but not the wait for the commit that follows.
        let deposed = status.wait_for(|status| term.is_none() || status.leader_term() != term);
        tokio::select! {
            biased;
            _ = deposed, if self.is_replicated() => Err(ProposeError::NotProposed),
            confirmed = self.raft.ensure_linearizable(ReadPolicy::ReadIndex) => {
                confirmed.map(drop).map_err(|_| ProposeError::NotProposed)
            }
        }
    }

    /// Keeps the connections to the other voters open, so that an election needs no new ones, and
    /// so no DNS. Never returns.
    async fn keep_connections(self) {
        let interval = self.shared.timing.election_max;
        loop {
            self.shared.clients.reach_voters(interval).await;
            sleep(interval).await;
        }
    }

    /// Returns the voters that a follower could ask for their votes now, including itself. There
    /// are none if it would not receive a transfer, or would refuse it.
    pub(crate) async fn voters_reached_by(&self, node_id: u64) -> Vec<u64> {
        let members = self.members();
        let Some(node) = members.nodes.get(&node_id) else {
            return Vec::new();
        };
        let limit = self.shared.timing.election_max;
        self.shared
            .clients
            .check_successor(node, limit)
            .await
            .unwrap_or_else(|error| {
                tracing::warn!(replica = node_id, error, "a follower cannot take over");
                Vec::new()
            })
    }

    /// Waits until the follower has flushed the leader's whole log. Never returns if Raft stops.
    pub(crate) async fn caught_up(&self, node_id: u64) {
        let mut metrics = self.raft.data_metrics();
        loop {
            let is_caught_up = {
                let metrics = metrics.borrow_watched();
                let matched = metrics
                    .replication
                    .as_ref()
                    .and_then(|all| all.get(&node_id));
                matched == Some(&metrics.last_log)
            };
            if is_caught_up {
                return;
            }
            if metrics.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Gives up the leadership of `term` and asks a follower to start an election. If that follower
    /// does not, another one can be asked. Otherwise an ordinary election follows.
    pub(crate) async fn start_transfer(&self, term: u64, node_id: u64) {
        if self.elected_term() != Some(term) {
            return;
        }
        *self.shared.transfer.lock() = Some((term, node_id, Instant::now()));
        self.update_status();
        if let Err(error) = self.raft.trigger().transfer_leader(node_id).await {
            tracing::debug!(%error, "skipping the leadership transfer because raft has stopped");
        }
    }

    /// Waits for a term after `term`, for the shortest election timeout at most. Returns whether one
    /// has started.
    pub(crate) async fn wait_for_next_term(&self, term: u64) -> bool {
        let mut status = self.watch_status();
        let ended = status.wait_for(|status| status.term > term);
        let has_ended = timeout(self.shared.timing.election_min, ended)
            .await
            .is_ok();
        // The status shows a term only once this replica's disk has stored it.
        let led = self
            .shared
            .peers
            .last_leader()
            .and_then(|leader| leader.led);
        has_ended || led.is_some_and(|(led_term, _)| led_term > term)
    }

    /// Waits for the leader of a term after `term`, for twice the longest election timeout at most.
    pub(crate) async fn next_leader(&self, term: u64) -> Option<u64> {
        let mut status = self.watch_status();
        let elected = status.wait_for(|status| status.term > term && status.leader.is_some());
        timeout(self.shared.timing.election_max * 2, elected)
            .await
            .ok()?
            .ok()?
            .leader
    }

    /// Requests a purge of the entries up to `upto`, which a published snapshot must cover. The
    /// purge is asynchronous and may require a later call.
    pub async fn purge(&self, upto: u64) {
        self.shared.peers.set_purge_upto(upto);
        let known = {
            let metrics = self.raft.data_metrics();
            let metrics = metrics.borrow_watched();
            metrics
                .snapshot
                .as_ref()
                .map(|snapshot| wal_log_id(snapshot).index)
        };
        let trigger = self.raft.trigger();
        let triggered = if known.is_some_and(|known| known >= upto) {
            trigger.purge_log(upto).await
        } else {
            // openraft must learn of the snapshot before it can purge.
            trigger.snapshot().await
        };
        if let Err(error) = triggered {
            tracing::debug!(%error, "skipping the log purge because raft has stopped");
        }
    }

    /// Stops Raft and waits for its tasks.
    #[expect(
        clippy::disallowed_methods,
        reason = "the task ends with the Raft thread"
    )]
    pub async fn shutdown(&self) {
        // If this future of openraft is dropped, every later call panics, so it gets its own task.
        let raft = self.raft.clone();
        if let Ok(Err(error)) = tokio::spawn(async move { raft.shutdown().await }).await {
            tracing::warn!(%error, "raft did not stop cleanly");
        }
    }

    /// Waits until Raft stops on its own, after a disk failure or an entry that cannot be applied,
    /// and returns the reason.
    pub async fn stopped(&self) -> Error {
        // The full metrics contain the reason, but change with every entry and would cause a
        // wake-up each time. The server metrics change only with leadership, and close with Raft.
        let mut server = self.raft.server_metrics();
        while server.changed().await.is_ok() {}
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        match &metrics.running_state {
            Ok(()) => other_error("no reason is known"),
            Err(error) => self.shared.error(error),
        }
    }
}
