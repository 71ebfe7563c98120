//! The path of an entry through openraft.
//!
//! [`Consensus::propose`] passes the entry in. openraft stores it in the WAL through [`LogStore`]
//! and replicates it. Once it is committed, [`StateMachine`] applies it to the [`View`] and sends the
//! result to its [`Proposal`].

use std::collections::Bound;
use std::fmt::Debug;
use std::io;
use std::ops::{RangeBounds, RangeInclusive};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use openraft::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use openraft::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::{EntryPayload, LogState, OptionalSend, Raft, RaftLogReader, RaftSnapshotBuilder};
use parking_lot::Mutex;
use pyramid_protocol::LogId;
use pyramid_state::ApplyResult;
use pyramid_state::entry::{self, Entry, Stamp};
use pyramid_state::view::View;
use pyramid_wal::{self as wal, ReadError, Wal, WriteThread};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::log::raft::Consensus;
use crate::log::raft::flush_time::FlushTime;
use crate::log::raft::install_step::{InstallRequest, InstallStep, run_step};
use crate::log::raft::types::{
    EntryOf, LogIdOf, Payload, SnapshotRef, StoredMembership, TypeConfig, VoteOf, from_wal, log_id,
    membership, stored_membership, to_wal, vote, wal_log_id, wal_vote,
};

/// openraft's handle to the node.
pub(super) type RaftNode = Raft<TypeConfig, StateMachine>;

/// The maximum bytes of entries that are read at a time for replication.
const SEND_BYTES_MAX: u64 = 1 << 20;

/// The maximum bytes of entries that are read at a time to be applied.
const APPLY_BYTES_MAX: u64 = 8 << 20;

/// Appends up to this size are written on the Raft thread, because the round trip to the WAL thread
/// takes as long as the disk write. For larger appends it is better to prepare the next entry
/// during the write.
const INLINE_BYTES_MAX: usize = 16 << 10;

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
    /// Waits until the entry is applied locally. The call may be cancelled, but must not be repeated
    /// once it has returned.
    ///
    /// # Errors
    ///
    /// Fails if this replica is not the leader or loses leadership.
    pub async fn applied(&mut self) -> Result<(LogId, Arc<ApplyResult>), ProposeError> {
        match (&mut self.0).await {
            Ok(Ok(written)) => Ok((wal_log_id(&written.log_id), written.data)),
            Ok(Err(ClientWriteError::ForwardToLeader(_))) => Err(ProposeError::NotProposed),
            // The channel closes without a result only when Raft stops.
            Ok(Err(_)) | Err(_) => Err(ProposeError::Unknown),
        }
    }
}

impl Consensus {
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
}

/// Implements openraft's log storage on the WAL.
///
/// It only converts entries. The WAL reports flushes in order, rejects gaps, and stops the replica
/// if the disk fails.
#[derive(Clone)]
pub(super) struct LogStore {
    wal: Arc<Wal>,
    flushed: watch::Sender<Stamp>,
    pub(super) shared: Arc<LogShared>,
    node_id: u64,
    /// Whether to treat the whole log as committed, for a replica that only serves reads.
    pub(super) commits_all: bool,
    /// Receives the error if an entry is too new for this program.
    pub(super) unsupported: Arc<OnceLock<entry::Error>>,
}

/// What the log and the rest of Raft know of each other.
#[derive(Default)]
pub(super) struct LogShared {
    /// Whether this replica is the only member. Any other leader must replicate during a flush.
    pub(super) is_single: AtomicBool,
    pub(super) flush_time: Mutex<FlushTime>,
    /// The index of the entry that was appended last, whether it is flushed or not.
    pub(super) appended: watch::Sender<u64>,
}

impl LogStore {
    /// Returns the store, and a watch on the stamp of the newest flushed appender entry.
    pub(super) fn new(wal: Wal, node_id: u64) -> (Self, watch::Receiver<Stamp>) {
        let (flushed, newest) = watch::channel(Stamp::default());
        let wal = Arc::new(wal);
        let shared = Arc::default();
        let unsupported = Arc::default();
        (
            Self {
                wal,
                flushed,
                shared,
                node_id,
                commits_all: false,
                unsupported,
            },
            newest,
        )
    }

    /// Reads the entries in `start..end`, or a prefix of about `bytes_max`.
    fn read(&self, start: u64, end: u64, bytes_max: u64) -> io::Result<Vec<EntryOf>> {
        // This blocks on the disk only during startup, when no request is waiting. Later entries are
        // applied from the cache.
        self.convert(self.wal.entries(start..end, Some(bytes_max))?)
    }

    /// Converts entries for openraft, which passes on only the text of an error.
    fn convert(&self, entries: Vec<wal::LogEntry>) -> io::Result<Vec<EntryOf>> {
        let converted: io::Result<Vec<EntryOf>> = entries.into_iter().map(from_wal).collect();
        converted.inspect_err(|error| {
            let cause = error
                .get_ref()
                .and_then(|it| it.downcast_ref::<entry::Error>());
            if let Some(cause) = cause.filter(|it| it.is_from_newer_version()) {
                self.unsupported.get_or_init(|| cause.clone());
            }
        })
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
                Ok(Some((
                    futures::stream::iter(page.into_iter().map(Ok)),
                    next,
                )))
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
        let first = wal_log_id(range.start());
        let last = wal_log_id(range.end());
        // The default implementation searches the entries, but the WAL already knows the terms.
        Ok(self
            .wal
            .last_of_terms(first.index..=last.index)
            .into_iter()
            .map(log_id)
            .collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<EntryOf>> {
        let wal = Arc::clone(&self.wal);
        let read = move || wal.entries(start..end, Some(SEND_BYTES_MAX));
        // A follower that catches up reads from the disk, which must not delay heartbeats.
        let entries = match self.wal.cached(start) {
            Some(_) => read(),
            None => self
                .wal
                .threads()
                .spawn_blocking(read)
                .await
                .map_err(io::Error::other)?,
        };
        match entries {
            // The entries were purged during the read, and this replication is ending.
            Err(ReadError::Moved { .. }) => Ok(Vec::new()),
            entries => self.convert(entries?),
        }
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
        // Each reader has its own resume point.
        Self {
            wal: Arc::new(Wal::clone(&self.wal)),
            ..self.clone()
        }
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
        let state = self.wal.log_state();
        Ok(if self.commits_all {
            state.last
        } else {
            state.committed
        }
        .map(log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<wal::LogEntry> = entries.into_iter().map(to_wal).collect();
        // The receivers run on this thread, and so only after openraft has recorded the append.
        if let Some(last) = entries.last() {
            self.shared.appended.send_replace(last.id.index);
        }
        let stamp = entries
            .iter()
            .rev()
            .find_map(|entry| entry::stamp_of(&entry.payload));
        let newest = self.flushed.clone();
        let shared = Arc::clone(&self.shared);
        let started = Instant::now();
        let on_flushed: wal::Callback = Box::new(move |result| {
            shared.flush_time.lock().record(started, Instant::now());
            if let (Ok(()), Some(stamp)) = (&result, stamp) {
                newest.send_replace(stamp);
            }
            callback.io_completed(result);
        });
        let bytes: usize = entries.iter().map(|entry| entry.payload.len()).sum();
        let is_following = || {
            self.wal
                .log_state()
                .vote
                .is_some_and(|it| it.node_id != self.node_id)
        };
        let is_inline = bytes <= INLINE_BYTES_MAX
            && (self.shared.is_single.load(Ordering::Relaxed) || is_following());
        let write_on = if is_inline {
            WriteThread::Caller
        } else {
            WriteThread::WalThread
        };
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
        let committed = self
            .wal
            .log_state()
            .committed
            .map_or(0, |committed| committed.index);
        let purged = wal::PurgeMark {
            upto,
            complete_at: committed.max(upto.index),
        };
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
    flushed
        .await
        .unwrap_or_else(|_| Err(io::Error::other("the write-ahead log has stopped")))
}

/// Applies committed entries to the [`View`].
///
/// A snapshot is only a reference to an object in the object store. openraft uses it to learn how
/// far it may purge, and never transfers its contents.
pub(super) struct StateMachine {
    pub(super) view: Arc<View>,
    pub(super) installs: mpsc::Sender<InstallRequest>,
    pub(super) feature_level_max: u32,
    /// Receives the error if an entry is too new for this program.
    pub(super) unsupported: Arc<OnceLock<entry::Error>>,
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotRef;
    type SnapshotBuilder = PublishedSnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf>, StoredMembership)> {
        let (applied, stored) = self.view.read(|state, _| {
            (
                state.applied(),
                state.membership().map(|(at, m)| (at, (**m).clone())),
            )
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
                EntryPayload::Normal(Payload(bytes)) => {
                    Entry::decode_up_to(&bytes, self.feature_level_max).map_err(|error| {
                        if error.is_from_newer_version() {
                            self.unsupported.get_or_init(|| error.clone());
                        }
                        io::Error::other(format!("log index {}: {error}", at.index))
                    })?
                }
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
        _meta: &SnapshotMetaOf<TypeConfig>,
        _snapshot: SnapshotRef,
    ) -> io::Result<()> {
        run_step(&self.installs, InstallStep::Commit)
            .await
            .map_err(io::Error::other)
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<SnapshotOf<TypeConfig, SnapshotRef>>> {
        self.view.snapshot().map(snapshot).transpose()
    }
}

pub(super) fn snapshot(published: SnapshotRef) -> io::Result<SnapshotOf<TypeConfig, SnapshotRef>> {
    let stored = published.membership.clone().unwrap_or_default();
    let at = LogId {
        term: published.membership_term,
        index: published.membership_index,
    };
    let last_membership = StoredMembership::new(
        Some(log_id(at)),
        membership(stored).map_err(io::Error::other)?,
    );
    let last = LogId {
        term: published.term,
        index: published.index,
    };
    let meta = SnapshotMetaOf::<TypeConfig> {
        last_log_id: Some(log_id(last)),
        last_membership,
    };
    Ok(SnapshotOf::<TypeConfig, SnapshotRef> {
        meta,
        snapshot: published,
    })
}

/// A snapshot builder that returns the newest published snapshot instead of building one.
pub(super) struct PublishedSnapshotBuilder(SnapshotRef);

impl RaftSnapshotBuilder<TypeConfig> for PublishedSnapshotBuilder {
    type SnapshotData = SnapshotRef;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, SnapshotRef>> {
        snapshot(Arc::clone(&self.0))
    }
}
