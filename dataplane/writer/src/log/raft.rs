//! Raft consensus. This is the only module that uses openraft.
//!
//! The rest of the Writer uses [`Consensus`] to propose entries, wait for read barriers and watch
//! leadership. The remaining types adapt the WAL and the [`View`] to openraft's traits.
//!
//! openraft runs on a dedicated single-threaded runtime, so that elections and group commit never
//! queue behind requests. Its randomness comes from a seed ([`DeterministicRng`]), which is random
//! in production.

#[cfg(test)]
mod suite;
mod types;

use std::collections::{BTreeMap, BTreeSet, Bound};
use std::fmt::Debug;
use std::io;
use std::ops::{RangeBounds, RangeInclusive};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use openraft::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::async_runtime::WatchReceiver;
use openraft::entry::RaftEntry;
use openraft::errors::{
    ClientWriteError, InitializeError, RPCError, RaftError, ReplicationClosed, StreamingError,
    Unreachable,
};
use openraft::impls::ProgressResponder;
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::rt::deterministic_rng::DeterministicRng;
use openraft::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::{
    EntryPayload, LogState, OptionalSend, Raft, RaftLogReader, RaftSnapshotBuilder, ReadPolicy,
    ServerState, SnapshotPolicy,
};
use openraft_rt_tokio::TokioRuntime;
use parking_lot::Mutex;
use pyramid_protocol::pb::stored::v1::{Membership, SnapshotDescriptor};
use pyramid_protocol::{Canary, Entropy, Threads, millis};
use tokio::runtime::{Builder, Handle};
use tokio::sync::{oneshot, watch};
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

use self::types::{
    EntryOf, LogIdOf, Node, Payload, StoredMembership, TypeConfig, VoteOf, log_id, membership,
    stored_membership, vote, wal_log_id, wal_vote,
};
use crate::log::wal::{self, LogId, Wal, WriteThread};
use crate::state::ApplyResult;
use crate::state::entry::{self, Entry, Stamp};
use crate::state::view::View;

/// The maximum number of entries that openraft appends to the log in one call.
const APPEND_ENTRIES_MAX: u64 = 4096;

/// The Raft timers, with a resolution of 1 ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// The lower bound of the randomized election timeout.
    pub election_min: Duration,
    /// The upper bound of the randomized election timeout.
    pub election_max: Duration,
}

/// Raft could not be started. The process must exit.
#[derive(Debug, thiserror::Error)]
#[error("start raft: {0}")]
pub struct StartError(String);

/// The reason why a proposal was not applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The entry is not in any log and never will be.
    #[error("this replica is not the leader")]
    NotProposed,
    /// The entry was in the log, and may or may not be applied.
    #[error("leadership was lost while the entry was in flight")]
    Unknown,
}

/// A proposal that is in flight.
pub struct Proposal(
    openraft::alias::OneshotReceiverOf<TypeConfig, openraft::raft::ClientWriteResult<TypeConfig>>,
);

impl Proposal {
    /// Waits until the entry is applied locally.
    ///
    /// # Errors
    ///
    /// Fails if this replica is not the leader or loses leadership.
    pub async fn applied(self) -> Result<(LogId, Arc<ApplyResult>), ProposeError> {
        match self.0.await {
            Ok(Ok(written)) => Ok((wal_log_id(&written.log_id), written.data)),
            Ok(Err(ClientWriteError::ForwardToLeader(_))) => Err(ProposeError::NotProposed),
            // The channel closes without a result only when Raft stops.
            Ok(Err(_)) | Err(_) => Err(ProposeError::Unknown),
        }
    }
}

/// A cloneable handle to the Raft node.
#[derive(Clone)]
pub struct Consensus {
    raft: Raft<TypeConfig, StateMachine>,
    flushed: watch::Receiver<Stamp>,
    node_id: u64,
}

/// Initializes the lookup tables of openraft's histograms. This takes about as long as opening the
/// log, so the caller runs the two concurrently.
pub fn prepare() {
    drop(base2histogram::Histogram::<()>::new());
}

/// Starts Raft. All of openraft's tasks run on the calling runtime.
///
/// # Errors
///
/// Fails if the log cannot be read or the timings are inconsistent.
pub async fn start(
    node_id: u64,
    wal: Wal,
    view: Arc<View>,
    timing: Timing,
    entropy: &dyn Entropy,
) -> Result<Consensus, StartError> {
    let config = openraft::Config {
        cluster_name: "pyramid".to_owned(),
        heartbeat_interval: millis(timing.heartbeat),
        election_timeout_min: millis(timing.election_min),
        election_timeout_max: millis(timing.election_max),
        enable_pre_vote: Some(true),
        // A restarted leader must win a new term: it may not know what it has acknowledged, and the
        // appender numbers its entries within a term.
        enable_leader_restore: Some(false),
        snapshot_policy: SnapshotPolicy::Never,
        // Purge only on request, because the checkpointer knows how far it is safe.
        max_in_snapshot_log_to_keep: u64::MAX,
        max_append_entries: Some(APPEND_ENTRIES_MAX),
        quorum_loss_probe_interval: Some(millis(timing.election_max) * 2),
        ..openraft::Config::default()
    };
    let config = config.validate().map_err(|error| StartError(error.to_string()))?;
    let voters = view.read(|state, _| state.membership().map_or(0, |(_, known)| voters(known)));
    let (log, flushed) = LogStore::new(wal, voters);
    let machine = StateMachine { view };
    let raft = DeterministicRng::<TokioRuntime>::scope(
        entropy.u64(),
        Raft::new(node_id, Arc::new(config), NoPeers, log, machine),
    )
    .await
    .map_err(|error| StartError(error.to_string()))?;
    Ok(Consensus { raft, flushed, node_id })
}

fn voters(membership: &Membership) -> usize {
    let configurations = membership.configurations.iter();
    configurations.flat_map(|voters| &voters.node_ids).collect::<BTreeSet<_>>().len()
}

impl Consensus {
    /// Makes this replica the only voter of a new cluster. If the cluster already has voters, it
    /// starts an election without waiting for the timeout; voters that have a leader reject the
    /// pre-vote.
    ///
    /// # Errors
    ///
    /// Fails if Raft has stopped.
    pub async fn bootstrap(&self, host: String, disk_id: Bytes) -> Result<(), StartError> {
        let members = BTreeMap::from([(self.node_id, Node { host, disk_id })]);
        match self.raft.initialize(members).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {
                let triggered = self.raft.trigger().elect(true).await;
                triggered.map_err(|error| StartError(error.to_string()))
            }
            Err(error) => Err(StartError(error.to_string())),
        }
    }

    /// Proposes an encoded entry, which is ordered after all earlier proposals.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NotProposed`] if Raft has stopped.
    pub async fn propose(&self, payload: Bytes) -> Result<Proposal, ProposeError> {
        let (responder, result) = ProgressResponder::complete_only();
        self.raft
            .client_write_ff(Payload(payload), Some(responder))
            .await
            .map_err(|_| ProposeError::NotProposed)?;
        Ok(Proposal(result))
    }

    /// Watches the stamp of the newest appender entry that is flushed locally.
    #[must_use]
    pub fn flushed(&self) -> watch::Receiver<Stamp> {
        self.flushed.clone()
    }

    /// Returns the current term if this replica is the leader.
    #[must_use]
    pub fn leader_term(&self) -> Option<u64> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        (metrics.state == ServerState::Leader).then(|| wal_vote(&metrics.vote).term)
    }

    /// Returns the node id of the leader, if it is known.
    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        self.raft.server_metrics().borrow_watched().current_leader
    }

    /// Returns the newest term that this replica has seen.
    #[must_use]
    pub fn term(&self) -> u64 {
        wal_vote(&self.raft.server_metrics().borrow_watched().vote).term
    }

    /// Returns the commit index known to this replica.
    #[must_use]
    pub fn committed(&self) -> Option<u64> {
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        metrics.cluster_committed.as_ref().map(|committed| wal_log_id(committed).index)
    }

    /// Waits until leadership may have changed. Returns `false` once Raft has stopped.
    pub async fn leadership_changed(&self, watch: &mut LeadershipWatch) -> bool {
        watch.0.changed().await.is_ok()
    }

    /// Returns a watch for use with [`Consensus::leadership_changed`].
    #[must_use]
    pub fn watch_leadership(&self) -> LeadershipWatch {
        LeadershipWatch(self.raft.server_metrics())
    }

    /// Confirms that this replica is still the leader and has applied all entries that were
    /// committed before the call.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NotProposed`] if this replica is not the leader.
    pub async fn read_barrier(&self) -> Result<(), ProposeError> {
        self.raft
            .ensure_linearizable(ReadPolicy::ReadIndex)
            .await
            .map(|_| ())
            .map_err(|_| ProposeError::NotProposed)
    }

    /// Requests a purge of the entries up to `upto`, which a published snapshot must cover. The
    /// purge is asynchronous and may require a later call.
    pub async fn purge(&self, upto: u64) {
        let known = {
            let metrics = self.raft.data_metrics();
            let metrics = metrics.borrow_watched();
            metrics.snapshot.as_ref().map(|snapshot| wal_log_id(snapshot).index)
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
    pub async fn shutdown(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "raft did not stop cleanly");
        }
    }

    /// Waits until Raft stops on its own, after a disk failure or an entry that cannot be applied,
    /// and returns the reason.
    pub async fn stopped(&self) -> String {
        // The full metrics contain the reason, but change with every entry and would cause a
        // wake-up each time. The server metrics change only with leadership, and close with Raft.
        let mut leadership = self.watch_leadership();
        while self.leadership_changed(&mut leadership).await {}
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .running_state
            .as_ref()
            .err()
            .map_or("raft has stopped".to_owned(), ToString::to_string)
    }
}

/// Tracks the last observed leadership state.
pub struct LeadershipWatch(
    openraft::alias::WatchReceiverOf<TypeConfig, openraft::metrics::RaftServerMetrics<TypeConfig>>,
);

/// The maximum bytes of entries that are read at a time for replication.
const SEND_BYTES_MAX: u64 = 4 << 20;

/// The maximum bytes of entries that are read at a time to be applied.
const APPLY_BYTES_MAX: u64 = 8 << 20;

/// Appends up to this size are written on the Raft thread, because the round trip to the WAL thread
/// takes as long as the disk write. For larger appends it is better to prepare the next entry
/// during the write.
const INLINE_BYTES_MAX: usize = 16 << 10;

/// Implements openraft's log storage on the WAL.
///
/// It only converts entries. The WAL reports flushes in order, rejects gaps, and stops the replica
/// if the disk fails.
#[derive(Clone)]
struct LogStore {
    wal: Wal,
    flushed: watch::Sender<Stamp>,
    /// The number of voters in the newest membership. With several voters, replication must proceed
    /// during the flush.
    voters: usize,
}

impl LogStore {
    /// Returns the store, and a watch on the stamp of the newest flushed appender entry.
    fn new(wal: Wal, voters: usize) -> (Self, watch::Receiver<Stamp>) {
        let (flushed, newest) = watch::channel(Stamp::default());
        (Self { wal, flushed, voters }, newest)
    }

    /// Reads the entries in `start..end`, or a prefix of about `bytes_max`.
    fn read(&self, start: u64, end: u64, bytes_max: u64) -> io::Result<Vec<EntryOf>> {
        // This blocks on the disk only during startup, when no request is waiting. Later reads hit
        // the cache.
        self.wal.entries(start..end, Some(bytes_max))?.into_iter().map(from_wal).collect()
    }

    fn bounds(&self, range: &impl RangeBounds<u64>) -> (u64, u64) {
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index.saturating_add(1),
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        let state = self.wal.log_state();
        let first = state.purged.map_or(0, |purged| purged.upto.index + 1);
        let after_last = state.last.map_or(first, |last| last.index + 1);
        (start.max(first), end.min(after_last))
    }
}

fn from_wal(stored: wal::LogEntry) -> io::Result<EntryOf> {
    let payload = match entry::EntryKind::of(&stored.payload).map_err(io::Error::other)? {
        entry::EntryKind::Batch | entry::EntryKind::Control => {
            EntryPayload::Normal(Payload(stored.payload))
        }
        entry::EntryKind::Blank => EntryPayload::Blank,
        entry::EntryKind::Membership => {
            match Entry::decode(&stored.payload).map_err(io::Error::other)? {
                Entry::Membership(stored) => {
                    EntryPayload::Membership(membership(stored).map_err(io::Error::other)?)
                }
                Entry::Batch { .. } | Entry::Control { .. } | Entry::Blank => {
                    return Err(io::Error::other(
                        "a MEMBERSHIP log entry does not contain a membership",
                    ));
                }
            }
        }
    };
    Ok(EntryOf::new(log_id(stored.id), payload))
}

fn to_wal(entry: EntryOf) -> wal::LogEntry {
    let id = wal_log_id(&entry.log_id);
    let payload = match entry.payload {
        EntryPayload::Normal(Payload(bytes)) => bytes,
        EntryPayload::Blank => Entry::Blank.encode(),
        EntryPayload::Membership(membership) => {
            Entry::Membership(stored_membership(&membership)).encode()
        }
    };
    wal::LogEntry { id, payload }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<EntryOf>> {
        self.entries_stream(range).await.try_collect().await
    }

    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<EntryOf>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = self.bounds(&range);
        let log = self.clone();
        let pages = futures::stream::try_unfold(start, move |start| {
            let log = log.clone();
            async move {
                if start >= end {
                    return Ok(None);
                }
                let page = log.read(start, end, APPLY_BYTES_MAX)?;
                let Some(last) = page.last() else {
                    return Err(io::Error::other(format!("log index {start} is missing")));
                };
                let next = last.log_id.index() + 1;
                Ok(Some((futures::stream::iter(page.into_iter().map(Ok)), next)))
            }
        });
        Box::pin(pages.try_flatten())
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf>> {
        Ok(self.wal.log_state().vote.map(vote))
    }

    async fn get_key_log_ids(
        &mut self,
        range: RangeInclusive<LogIdOf>,
    ) -> io::Result<Vec<LogIdOf>> {
        let (first, last) = (wal_log_id(range.start()), wal_log_id(range.end()));
        // The default implementation searches the entries, but the WAL already knows the terms.
        Ok(self.wal.last_of_terms(first.index..=last.index).into_iter().map(log_id).collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<EntryOf>> {
        self.read(start, end, SEND_BYTES_MAX)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let state = self.wal.log_state();
        Ok(LogState {
            last_purged_log_id: state.purged.map(|purged| log_id(purged.upto)),
            last_log_id: state.last.map(log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf) -> io::Result<()> {
        until_flushed(|on_flushed| self.wal.save_vote(wal_vote(vote), on_flushed)).await
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf>) -> io::Result<()> {
        if let Some(committed) = committed {
            self.wal.save_committed(wal_log_id(&committed))?;
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf>> {
        Ok(self.wal.log_state().committed.map(log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let count_voters = |entry: &EntryOf| {
            if let EntryPayload::Membership(membership) = &entry.payload {
                self.voters = membership.voter_ids().count();
            }
        };
        let entries: Vec<wal::LogEntry> =
            entries.into_iter().inspect(count_voters).map(to_wal).collect();
        let stamp = entries.iter().rev().find_map(|entry| entry::stamp_of(&entry.payload));
        let newest = self.flushed.clone();
        let on_flushed: wal::Callback = Box::new(move |result| {
            if let (Ok(()), Some(stamp)) = (&result, stamp) {
                newest.send_replace(stamp);
            }
            callback.io_completed(result);
        });
        // This is a deliberate bug for `make canaries`: it acknowledges entries before the flush.
        if Canary::AcknowledgesBeforeFlush.is_planted() {
            self.wal.append(entries, Box::new(drop))?;
            on_flushed(Ok(()));
            return Ok(());
        }
        let bytes: usize = entries.iter().map(|entry| entry.payload.len()).sum();
        let is_inline = self.voters <= 1 && bytes <= INLINE_BYTES_MAX;
        let write_on = if is_inline { WriteThread::Caller } else { WriteThread::WalThread };
        Ok(self.wal.append_on(write_on, entries, on_flushed)?)
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf>) -> io::Result<()> {
        let last = last.as_ref().map(wal_log_id);
        until_flushed(|on_flushed| self.wal.truncate_after(last, on_flushed)).await
    }

    async fn purge(&mut self, upto: LogIdOf) -> io::Result<()> {
        let upto = wal_log_id(&upto);
        // The entry that published the snapshot is committed, and everything up to `upto` was
        // shipped before it.
        let committed = self.wal.log_state().committed.map_or(0, |committed| committed.index);
        let purged = wal::PurgeMark { upto, complete_at: committed.max(upto.index) };
        // Do not wait for the flush: Raft is blocked until this returns, and a full disk can delay
        // the mark indefinitely. If the mark is lost, a restart merely finds extra entries.
        self.wal.purge(purged, Box::new(drop))?;
        Ok(())
    }
}

/// Submits a request to the WAL and waits until it is durable.
async fn until_flushed(
    request: impl FnOnce(wal::Callback) -> Result<(), wal::Error>,
) -> io::Result<()> {
    let (done, flushed) = oneshot::channel();
    // The receiver is dropped only when Raft has stopped.
    request(Box::new(move |result| drop(done.send(result))))?;
    flushed.await.unwrap_or_else(|_| Err(io::Error::other("the write-ahead log has stopped")))
}

/// The descriptor of a published snapshot.
type SnapshotRef = Arc<SnapshotDescriptor>;

/// Applies committed entries to the [`View`].
///
/// A snapshot is only a reference to an object in the object store. openraft uses it to learn how
/// far it may purge, and never transfers its contents.
struct StateMachine {
    view: Arc<View>,
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotRef;
    type SnapshotBuilder = PublishedSnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf>, StoredMembership)> {
        let (applied, stored) = self.view.read(|state, _| {
            (state.applied(), state.membership().map(|(at, m)| (at, (**m).clone())))
        });
        let membership = match stored {
            Some((at, stored)) => StoredMembership::new(
                Some(log_id(at)),
                membership(stored).map_err(io::Error::other)?,
            ),
            None => StoredMembership::default(),
        };
        Ok((applied.map(log_id), membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some((raft_entry, responder)) = entries.try_next().await? {
            let at = wal_log_id(&raft_entry.log_id);
            let entry = match raft_entry.payload {
                // Skipping an undecodable entry would make this replica diverge from the others.
                EntryPayload::Normal(Payload(bytes)) => Entry::decode(&bytes).map_err(|error| {
                    io::Error::other(format!("log index {}: {error}", at.index))
                })?,
                EntryPayload::Blank => Entry::Blank,
                EntryPayload::Membership(membership) => {
                    Entry::Membership(stored_membership(&membership))
                }
            };
            let applied = self.view.apply(at, &entry);
            if let Some(responder) = responder {
                responder.send(Arc::new(applied));
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(
        &mut self,
        _force: bool,
    ) -> Option<PublishedSnapshotBuilder> {
        self.view.snapshot().map(PublishedSnapshotBuilder)
    }

    async fn get_snapshot_builder(&mut self) -> PublishedSnapshotBuilder {
        // openraft only calls `try_create_snapshot_builder`.
        PublishedSnapshotBuilder(self.view.snapshot().unwrap_or_default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        _snapshot: SnapshotRef,
    ) -> io::Result<()> {
        // A replica that starts from a snapshot loads it as a checkpoint before Raft starts.
        Err(io::Error::other(format!(
            "cannot install the snapshot up to {:?} after startup",
            meta.last_log_id
        )))
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<SnapshotOf<TypeConfig, SnapshotRef>>> {
        self.view.snapshot().map(snapshot).transpose()
    }
}

fn snapshot(published: SnapshotRef) -> io::Result<SnapshotOf<TypeConfig, SnapshotRef>> {
    let stored = published.membership.clone().unwrap_or_default();
    let at = LogId { term: published.membership_term, index: published.membership_index };
    let last_membership =
        StoredMembership::new(Some(log_id(at)), membership(stored).map_err(io::Error::other)?);
    let last = LogId { term: published.term, index: published.index };
    let meta = SnapshotMetaOf::<TypeConfig> { last_log_id: Some(log_id(last)), last_membership };
    Ok(SnapshotOf::<TypeConfig, SnapshotRef> { meta, snapshot: published })
}

/// A snapshot builder that returns the newest published snapshot instead of building one.
struct PublishedSnapshotBuilder(SnapshotRef);

impl RaftSnapshotBuilder<TypeConfig> for PublishedSnapshotBuilder {
    type SnapshotData = SnapshotRef;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, SnapshotRef>> {
        snapshot(Arc::clone(&self.0))
    }
}

/// The network of a single-replica cluster. Every peer is unreachable, so openraft backs off and
/// never counts a peer's vote.
#[derive(Clone, Copy, Debug)]
struct NoPeers;

impl RaftNetworkFactory<TypeConfig> for NoPeers {
    type Network = Self;

    async fn new_client(&mut self, _target: u64, _node: &Node) -> Self {
        Self
    }
}

fn unreachable() -> Unreachable<TypeConfig> {
    Unreachable::from_string("cannot reach a peer because this Writer has only one replica")
}

impl RaftNetworkV2<TypeConfig> for NoPeers {
    type SnapshotData = SnapshotRef;

    async fn append_entries(
        &mut self,
        _rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        Err(RPCError::Unreachable(unreachable()))
    }

    async fn vote(
        &mut self,
        _rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        Err(RPCError::Unreachable(unreachable()))
    }

    async fn pre_vote(
        &mut self,
        _rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        // The default implementation grants every pre-vote, even for an unreachable peer.
        Err(RPCError::Unreachable(unreachable()))
    }

    async fn full_snapshot(
        &mut self,
        _vote: VoteOf,
        _snapshot: SnapshotOf<TypeConfig, SnapshotRef>,
        _cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        Err(StreamingError::Unreachable(unreachable()))
    }
}

/// The thread that runs Raft and the appender. It exits on [`RaftThread::stop`] or on drop.
pub(crate) struct RaftThread {
    runtime: Handle,
    stop: CancellationToken,
    /// This is `None` in a simulation, where the tasks run on the caller's runtime.
    thread: Option<JoinHandle<()>>,
    tasks: Mutex<Vec<AbortHandle>>,
}

impl RaftThread {
    /// Starts the thread.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot create a thread.
    pub(crate) fn start(threads: Threads) -> io::Result<Self> {
        let tasks = Mutex::default();
        if threads == Threads::One {
            let (runtime, stop) = (Handle::current(), CancellationToken::new());
            return Ok(Self { runtime, stop, thread: None, tasks });
        }
        // The runtime needs no I/O driver. Without one, a wake-up is a futex call, or free while
        // the thread is running; with one, every wake-up would be a write to the poller.
        let runtime = Builder::new_current_thread().enable_time().build()?;
        let handle = runtime.handle().clone();
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let thread = thread::Builder::new()
            .name("raft".to_owned())
            .spawn(move || runtime.block_on(stopped.cancelled()))?;
        Ok(Self { runtime: handle, stop, thread: Some(thread), tasks })
    }

    /// Spawns a task on the thread.
    pub(crate) fn spawn<F>(&self, task: F) -> tokio::task::JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let task = self.runtime.spawn(task);
        self.tasks.lock().push(task.abort_handle());
        task
    }

    /// Runs a task on the thread and waits for its result.
    ///
    /// # Panics
    ///
    /// Panics if the task panics.
    pub(crate) async fn run<F>(&self, task: F) -> F::Output
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.spawn(task).await.expect("the task must not panic or be cancelled")
    }

    /// Aborts the remaining tasks and joins the thread.
    pub(crate) fn stop(&mut self) {
        self.stop.cancel();
        for task in self.tasks.lock().drain(..) {
            task.abort();
        }
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the raft thread panicked");
        }
    }
}

impl Drop for RaftThread {
    fn drop(&mut self) {
        self.stop();
    }
}
