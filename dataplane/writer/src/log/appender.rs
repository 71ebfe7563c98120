//! The appender orders appends and commands, and proposes them to Raft.
//!
//! A single task packs queued work into entries, stamps and proposes them, and delivers the results
//! in order. It makes no decisions about outcomes. At most two entries with appends are proposed but
//! not yet flushed locally. The queue fills while they are in flight, and the next entry drains it.
//! This is the group commit; it uses no timer. Each command has an entry of its own, so many of those
//! may be unflushed and share a sync. The [`Backlog`] decides the order of the work that waits.
//!
//! While several tenants append, only one such entry is unflushed, and small appends get small entries
//! beside it. They thus wait for at most one large block of other tenants.
//!
//! Entries are numbered within a term, and the state machine accepts only the next number. An entry
//! that Raft dropped therefore cannot be overtaken by its successor. In that case the appender
//! drains all in-flight entries and continues from the applied state.
//!
//! After an append fails, the appender refuses all unproposed appends of the same session and
//! stream, so that a session never has gaps.
//!
//! When the leader's lease lapses, the entries in flight may still commit, or may stay undecided for
//! as long as a majority is unreachable. Clients learn at once that the outcome is unknown. The
//! leader's own tasks wait for the outcome until the term ends.

mod backlog;
mod fair_queue;

use std::collections::{BTreeSet, VecDeque};
use std::iter;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pyramid_protocol::LogId;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{Bootstrap, SetTime};
use pyramid_state::entry::{self, Append, Entry, Stamp};
use pyramid_state::view::View;
use pyramid_state::{AppendOutcome, ApplyResult, Ledger, Tenant};
use pyramid_wal::{self as wal, WalUsage};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use self::backlog::{Backlog, Capacity, SmallAppends};
use crate::log::admission::Permit;
use crate::log::log_time::LogTime;
use crate::log::raft::{Consensus, Proposal, ProposeError, RaftStatus};

/// The number of commands that may be queued. The callers of further ones wait.
const QUEUED_COMMANDS_MAX: usize = 16_384;

/// The age of the newest entry at which a graceful shutdown writes a time-only entry, because the
/// next leader resumes running time from the newest entry.
const SAVE_TIME_AT_STOP_AFTER: Duration = Duration::from_secs(60);

/// The delay before a command is retried while the log is full.
const LOG_FULL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The delay before a command that was not written is proposed again within its term.
const REPROPOSE_DELAY: Duration = Duration::from_millis(50);

/// The way back from the appender to a session. Every result is delivered through this type.
pub struct AppendReply {
    session: SessionStream,
    sender: oneshot::Sender<AppendResult>,
    /// The admission permit. It is released just before the result is sent, so that the client's
    /// next append is admitted.
    permit: Permit,
}

impl AppendReply {
    /// Creates the reply to an append that holds `permit`, and the receiver of its result.
    #[must_use]
    pub fn new(session: SessionStream, permit: Permit) -> (Self, oneshot::Receiver<AppendResult>) {
        let (sender, receiver) = oneshot::channel();
        (Self { session, sender, permit }, receiver)
    }

    fn send(self, result: AppendResult) {
        if !matches!(result, Ok(AppendOutcome::Appended(_) | AppendOutcome::Duplicate(_))) {
            self.session.mark_broken();
        }
        drop(self.permit);
        if self.sender.send(result).is_err() {
            // The session has closed. This does not affect the append.
            tracing::trace!("the session closed before its append completed");
        }
    }
}

/// The result of an append.
pub type AppendResult = Result<AppendOutcome, AppenderFailure>;

/// The reason why an append or command has no outcome from the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AppenderFailure {
    /// An earlier append of the same session and stream failed. The client must start a new
    /// session.
    #[error("an earlier append in this session was not written; start a new session")]
    SessionBroken,
    /// The entry was dropped before it was written. The client may retry in a new session.
    #[error("the log entry was dropped before it was written; start a new session and retry")]
    Dropped,
    /// This replica is not the leader. The client should try another replica.
    #[error("this replica is not the leader")]
    NotLeader,
    /// The entry may or may not have been written.
    #[error("leadership was lost while the append was in flight; it may have been written")]
    Unknown,
    /// The log has no space for the entry.
    #[error(
        "the write-ahead log is full and has no space for another segment; free space on the \
         volume of --data-dir, or raise --wal-bytes-max and restart"
    )]
    LogFull,
}

/// The reason why leadership was not transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// The caller should try the leader.
    #[error("this replica is not the leader")]
    NotLeader,
    /// The target is not a voter.
    #[error("there is no voter {node_id}")]
    UnknownReplica { node_id: u64 },
    /// This replica still leads. The caller may retry.
    #[error("no replica that could take over has caught up and reaches a majority")]
    NoSuccessor,
    /// This replica has given up leadership, and an election decides.
    #[error("replica {node_id} did not win the election")]
    NotElected { node_id: u64 },
}

/// A period in which this replica is the leader: a whole term ([`AppenderHandle::led_term`]), or the
/// part of it until the lease lapses ([`AppenderHandle::leadership`]). A fence ends both.
#[derive(Clone, Debug)]
pub struct Leadership {
    /// The Raft term.
    pub term: u64,
    /// The applied index at the start. It covers every entry that earlier leaders committed.
    pub applied_index: u64,
    /// The token that is cancelled when the period ends.
    pub ended: CancellationToken,
}

/// A request to transfer leadership to a node, and the channel for its result.
type TransferRequest = (u64, oneshot::Sender<Result<(), TransferError>>);

/// A failure flag that is shared by the appends of one session to one stream.
#[derive(Clone, Debug, Default)]
pub struct SessionStream(Arc<AtomicBool>);

impl SessionStream {
    /// Returns whether any of the appends has failed.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    fn mark_broken(&self) {
        self.0.store(true, Ordering::Release);
    }
}

/// Work in the appender's queue, and the way back for its result.
enum AppenderRequest {
    Append(Append, AppendReply),
    Command(Command, CommandReply),
}

/// The way back from the appender to the caller of a command.
struct CommandReply {
    sender: oneshot::Sender<CommandResult>,
    /// Whether the caller keeps waiting for a proposed command when the lease lapses.
    outlasts_lease: bool,
}

impl CommandReply {
    /// Returns the reply for a command whose result is not needed.
    fn ignored() -> Self {
        Self { sender: oneshot::channel().0, outlasts_lease: false }
    }

    fn send(self, result: CommandResult) {
        // The caller may have stopped waiting, which does not affect the command.
        drop(self.sender.send(result));
    }
}

impl AppenderRequest {
    /// Fails work that has not been proposed, and so is definitely not written.
    fn refuse(self, failure: AppenderFailure) {
        match self {
            Self::Append(_, reply) => reply.send(Err(failure)),
            Self::Command(_, reply) => reply.send(Err(failure)),
        }
    }
}

/// The result of a command.
pub type CommandResult = Result<(LogId, Arc<ApplyResult>), AppenderFailure>;

/// A cloneable handle for submitting work to the appender.
#[derive(Clone)]
pub struct AppenderHandle {
    /// Admission limits this queue. Both queues are closed once the appender has stopped.
    appends: mpsc::UnboundedSender<AppenderRequest>,
    commands: mpsc::Sender<AppenderRequest>,
    transfers: mpsc::Sender<TransferRequest>,
    time: watch::Receiver<Option<LogTime>>,
    leadership: watch::Receiver<Option<Leadership>>,
    led_term: watch::Receiver<Option<Leadership>>,
}

impl AppenderHandle {
    /// Queues an append. Its result, or its refusal, goes to `reply`.
    pub(crate) fn append(&self, append: Append, reply: AppendReply) {
        if let Err(closed) = self.appends.send(AppenderRequest::Append(append, reply)) {
            closed.0.refuse(AppenderFailure::NotLeader);
        }
    }

    /// Queues a command and waits for its result. Waits for capacity if the queue is full.
    ///
    /// # Errors
    ///
    /// Fails if the command has no outcome from the state machine.
    pub async fn command(&self, command: Command) -> CommandResult {
        self.submit(command, false).await
    }

    /// Runs a command of the leader's own tasks, and waits for its result even while the lease has
    /// lapsed. It fails with [`AppenderFailure::NotLeader`] only once the term has ended.
    pub(crate) async fn command_within_term(&self, command: Command) -> CommandResult {
        let term = self.led_term().ok_or(AppenderFailure::NotLeader)?;
        loop {
            self.wait_for_lease(&term).await?;
            match self.submit(command.clone(), true).await {
                Err(AppenderFailure::NotLeader | AppenderFailure::Dropped) => {
                    sleep(REPROPOSE_DELAY).await;
                }
                result => return result,
            }
        }
    }

    async fn submit(&self, command: Command, outlasts_lease: bool) -> CommandResult {
        let (sender, result) = oneshot::channel();
        let reply = CommandReply { sender, outlasts_lease };
        let queued = self.commands.send(AppenderRequest::Command(command, reply)).await;
        queued.map_err(|_| AppenderFailure::NotLeader)?;
        result.await.unwrap_or(Err(AppenderFailure::Unknown))
    }

    /// Runs a command within the term, and retries for as long as the log is full. This suits
    /// commands that reference an uploaded object, where starting over would upload it again.
    ///
    /// # Errors
    ///
    /// Returns any [`AppenderFailure`] except [`AppenderFailure::LogFull`].
    pub async fn command_retrying_when_full(&self, command: Command) -> CommandResult {
        loop {
            match self.command_within_term(command.clone()).await {
                Err(AppenderFailure::LogFull) => sleep(LOG_FULL_RETRY_DELAY).await,
                result => return result,
            }
        }
    }

    /// Returns the current log time, or `None` if this replica is not serving as leader.
    #[must_use]
    pub fn log_time_ms(&self) -> Option<u64> {
        self.time.borrow().map(|time| time.log_ms(Instant::now()))
    }

    /// Returns the current running time, by which all ages are measured, or `None` if this replica
    /// is not serving as leader.
    #[must_use]
    pub fn running_ms(&self) -> Option<u64> {
        self.time.borrow().map(|time| time.running_ms(Instant::now()))
    }

    /// Returns the current period of leadership, or `None` if this replica is not serving as
    /// leader.
    #[must_use]
    pub fn leadership(&self) -> Option<Leadership> {
        self.leadership.borrow().clone()
    }

    /// Waits until this replica serves as leader. Never completes once the appender has stopped.
    pub async fn wait_for_leadership(&self) -> Leadership {
        wait_for_some(self.leadership.clone()).await
    }

    /// Returns the current term if this replica has served as its leader, even while the lease has
    /// lapsed. Only a read barrier shows that there is no later term.
    pub(crate) fn led_term(&self) -> Option<Leadership> {
        self.led_term.borrow().clone()
    }

    /// Waits until there is a [`Self::led_term`]. Never completes once the appender has stopped.
    pub(crate) async fn wait_for_term(&self) -> Leadership {
        wait_for_some(self.led_term.clone()).await
    }

    /// Waits while the lease of the leader of `term` has lapsed. Fails once that term has ended.
    pub(crate) async fn wait_for_lease(&self, term: &Leadership) -> Result<(), AppenderFailure> {
        let serving = term.ended.run_until_cancelled(self.wait_for_leadership()).await;
        if serving.is_some() && !term.ended.is_cancelled() {
            Ok(())
        } else {
            Err(AppenderFailure::NotLeader)
        }
    }

    /// Pauses proposals until `node_id` has the whole log, and then asks it to start an election.
    pub(super) async fn transfer_leadership(&self, node_id: u64) -> Result<(), TransferError> {
        let (reply, result) = oneshot::channel();
        self.transfers.send((node_id, reply)).await.map_err(|_| TransferError::NotLeader)?;
        result.await.unwrap_or(Err(TransferError::NotLeader))
    }
}

async fn wait_for_some(mut leadership: watch::Receiver<Option<Leadership>>) -> Leadership {
    let current = leadership.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
    match current {
        Some(current) => current,
        None => std::future::pending().await,
    }
}

/// The appender task.
pub struct Appender {
    appends: mpsc::UnboundedReceiver<AppenderRequest>,
    commands: mpsc::Receiver<AppenderRequest>,
    transfers: mpsc::Receiver<TransferRequest>,
    cluster_id: [u8; 16],
    consensus: Consensus,
    view: Arc<View>,
    time: watch::Sender<Option<LogTime>>,
    leadership: watch::Sender<Option<Leadership>>,
    led_term: watch::Sender<Option<Leadership>>,
    /// The running time at which the lease last lapsed in this term. An idle log is far behind it.
    lapsed_ms: u64,
    flushed: watch::Receiver<Stamp>,
    status: watch::Receiver<RaftStatus>,
    progress: watch::Receiver<Option<LogId>>,
    gate: ProposalGate,
    /// The current term. It is set while this replica is the leader and has applied an entry of its
    /// own term.
    term: Option<LeaderTerm>,
    /// The proposed entries that have no result yet, oldest first.
    in_flight: VecDeque<InFlightEntry>,
    backlog: Backlog,
    /// The first work of the next entry, while it cannot be proposed yet.
    carried_over: Option<AppenderRequest>,
}

#[derive(Clone, Copy, Debug)]
struct LeaderTerm {
    term: u64,
    next_number: u64,
    /// The running time of the newest entry.
    saved_ms: u64,
    /// Whether Raft has dropped an entry. Later entries are void and must complete before the next
    /// proposal.
    draining: bool,
    /// Whether the cluster id is in the log. It must precede every other entry.
    is_bootstrapped: bool,
}

/// The result of proposing an entry.
type EntryResult = Result<(LogId, Arc<ApplyResult>), ProposeError>;

/// A proposed entry and its waiters. It has no client left if the lease has lapsed since.
struct InFlightEntry {
    proposal: Result<Proposal, ProposeError>,
    /// The replies to the entry's appends, in order.
    replies: Vec<AppendReply>,
    command_reply: Option<CommandReply>,
}

impl InFlightEntry {
    fn fail(&mut self, failure: AppenderFailure) {
        self.replies.drain(..).for_each(|reply| reply.send(Err(failure)));
        if let Some(reply) = self.command_reply.take() {
            reply.send(Err(failure));
        }
    }
}

impl Appender {
    /// Creates an appender and its handle. `space` reports the free space of the WAL.
    #[must_use]
    pub fn new(
        cluster_id: [u8; 16],
        consensus: Consensus,
        view: Arc<View>,
        space: watch::Receiver<wal::AvailableSpace>,
    ) -> (Self, AppenderHandle) {
        #[expect(clippy::disallowed_methods, reason = "each append holds an admission permit")]
        let (append_sender, appends) = mpsc::unbounded_channel();
        let (command_sender, commands) = mpsc::channel(QUEUED_COMMANDS_MAX);
        let (transfer_sender, transfers) = mpsc::channel(1);
        let (time, leadership) = (watch::Sender::new(None), watch::Sender::new(None));
        let led_term = watch::Sender::new(None);
        let handle = AppenderHandle {
            appends: append_sender,
            commands: command_sender,
            transfers: transfer_sender,
            time: time.subscribe(),
            leadership: leadership.subscribe(),
            led_term: led_term.subscribe(),
        };
        let appender = Self {
            appends,
            commands,
            transfers,
            cluster_id,
            flushed: consensus.flushed(),
            status: consensus.watch_status(),
            progress: view.progress(),
            gate: ProposalGate::new(space),
            consensus,
            view,
            time,
            leadership,
            led_term,
            lapsed_ms: 0,
            term: None,
            in_flight: VecDeque::new(),
            backlog: Backlog::new(),
            carried_over: None,
        };
        (appender, handle)
    }

    /// Runs until `shutdown`, then refuses queued work and waits for in-flight entries. `usage`
    /// tells how full the log is on a majority.
    pub async fn run(mut self, usage: impl Fn() -> WalUsage + Sync, shutdown: CancellationToken) {
        self.follow_leadership();
        let mut fences = self.consensus.watch_fences();
        loop {
            self.propose_queued(&usage).await;
            let capacity = self.capacity();
            let throttled_until = self.backlog.ready_at().filter(|_| capacity.appends);
            let needs_command = capacity.commands && self.backlog.needs_command();
            let is_elected = self.term.is_none() && self.consensus.leader_term().is_some();
            tokio::select! {
                biased;
                () = shutdown.cancelled() => break,
                // A fence ends the open calls.
                Ok(()) = fences.changed() => {
                    if self.consensus.fence().is_some() {
                        self.end_term();
                        self.refuse_queued();
                        self.follow_leadership();
                    }
                }
                result = oldest_result(&mut self.in_flight) => self.complete(result),
                // Wake-ups are expensive, so wait for a flush only when proposing is blocked.
                Ok(()) = self.flushed.changed(), if capacity != Capacity::ALL => {}
                Ok(()) = self.gate.log.changed(), if self.carried_over.is_some() => {}
                Ok(()) = self.status.changed() => self.follow_leadership(),
                Ok(()) = self.progress.changed(), if is_elected => self.follow_leadership(),
                Some((node_id, reply)) = self.transfers.recv() => {
                    let result = self.transfer_leadership(node_id).await;
                    // The caller may have stopped waiting.
                    reply.send(result).ok();
                }
                Some(work) = self.commands.recv(), if needs_command => self.backlog.push(work),
                work = self.appends.recv(), if capacity.takes_appends() => match work {
                    Some(work) => self.backlog.push(work),
                    None => break,
                },
                () = sleep_until_some(throttled_until) => {}
            }
        }
        if self.save_time() {
            self.propose_queued(&usage).await;
        }
        self.time.send_replace(None);
        self.appends.close();
        self.commands.close();
        self.refuse_queued();
        // Without a majority, the entries in flight never complete.
        let mut status = self.consensus.watch_status();
        let term = self.term.map(|term| term.term);
        tokio::select! {
            biased;
            () = self.drain() => {}
            _ = status.wait_for(|status| status.leader_term() != term || term.is_none()) => {}
        }
        self.end_term();
    }

    /// Waits until no entry is in flight.
    async fn drain(&mut self) {
        while !self.in_flight.is_empty() {
            let result = oldest_result(&mut self.in_flight).await;
            self.complete(result);
        }
    }

    /// Starts a transfer once the target has the whole log. Queued work waits until then, and is
    /// refused with the target's address afterwards, so no append has an unknown outcome.
    async fn transfer_leadership(&mut self, node_id: u64) -> Result<(), TransferError> {
        let term = self.term.ok_or(TransferError::NotLeader)?.term;
        let limit = self.consensus.timing().election_max;
        let caught_up = async {
            self.drain().await;
            self.consensus.caught_up(node_id).await;
        };
        timeout(limit, caught_up).await.map_err(|_| TransferError::NoSuccessor)?;
        tracing::info!(replica = node_id, "transferring leadership");
        self.consensus.start_transfer(term, node_id).await;
        self.follow_leadership();
        Ok(())
    }

    /// Returns which queued work the appender can process now. Without a term, it refuses all work.
    fn capacity(&self) -> Capacity {
        if self.carried_over.is_some() || self.term.is_some_and(|term| term.draining) {
            return Capacity::NONE;
        }
        self.term.map_or(Capacity::ALL, |_| self.gate.capacity(self.backlog.is_shared()))
    }

    /// Starts serving a term once one of its entries is applied locally, and stops while the lease
    /// has lapsed and when the term ends.
    fn follow_leadership(&mut self) {
        let status = self.consensus.status();
        let applied = *self.progress.borrow_and_update();
        let serving_term = status
            .leader_term()
            .filter(|term| applied.is_some_and(|applied| applied.term == *term));
        if let Some(LeaderTerm { term, .. }) = self.term {
            if serving_term == Some(term) {
                return;
            }
            tracing::info!(term, "this replica is no longer the leader");
            self.end_leadership();
        }
        let led_term = self.led_term.borrow().as_ref().map(|led| led.term);
        if led_term.is_some_and(|term| term != status.term) {
            self.end_term();
        }
        let Some((term, applied)) = serving_term.zip(applied) else { return };
        let (log_ms, running_ms) = self.view.read(|state, _| (state.time_ms(), state.running_ms()));
        let resumed_ms = running_ms.max(self.lapsed_ms);
        let time = LogTime::start(log_ms, resumed_ms, self.consensus.wall_ms(), Instant::now());
        self.resume(term, running_ms);
        self.time.send_replace(Some(time));
        let start =
            || Leadership { term, applied_index: applied.index, ended: CancellationToken::new() };
        if led_term != Some(term) {
            self.led_term.send_replace(Some(start()));
        }
        self.leadership.send_replace(Some(start()));
        tracing::info!(term, "this replica became the leader");
    }

    /// Continues a term from the applied state, as soon as no entry is in flight.
    fn resume(&mut self, term: u64, saved_ms: u64) {
        let (last_number, is_bootstrapped) =
            self.view.read(|state, _| (state.last_number(term), state.cluster_id().is_some()));
        let (next_number, draining) = (last_number + 1, !self.in_flight.is_empty());
        self.term = Some(LeaderTerm { term, next_number, saved_ms, draining, is_bootstrapped });
        self.gate.reset();
    }

    /// Ends the calls of clients, and stops the clocks.
    fn end_leadership(&mut self) {
        self.term = None;
        if let Some(time) = self.time.send_replace(None) {
            self.lapsed_ms = time.running_ms(Instant::now());
        }
        for entry in &mut self.in_flight {
            if !entry.command_reply.as_ref().is_some_and(|reply| reply.outlasts_lease) {
                entry.fail(AppenderFailure::Unknown);
            }
        }
        if let Some(leadership) = self.leadership.send_replace(None) {
            leadership.ended.cancel();
        }
    }

    /// Ends the leader's own work too.
    fn end_term(&mut self) {
        self.end_leadership();
        self.lapsed_ms = 0;
        if let Some(term) = self.led_term.send_replace(None) {
            term.ended.cancel();
        }
        self.in_flight.iter_mut().for_each(|entry| entry.fail(AppenderFailure::Unknown));
    }

    /// Proposes entries until the queue is empty or the next entry must wait. An entry holds as many
    /// queued appends as fit, or a single command.
    async fn propose_queued(&mut self, usage: &(impl Fn() -> WalUsage + Sync)) {
        if self.term.is_none() {
            self.refuse_queued();
        }
        while let Some(term) = self.term
            && let Some(stamp) = self.next_stamp(&term)
        {
            let mut command = (!term.is_bootstrapped).then(|| self.bootstrap());
            if command.is_none() && !self.has_work() {
                return;
            }
            let usage = usage();
            let (mut appends, mut replies, mut data_len) = (Vec::new(), Vec::new(), 0);
            self.receive_work();
            let capacity = self.gate.capacity(self.backlog.is_shared());
            while command.is_none()
                && let Some(work) = self.next_work(capacity, appends.len(), data_len, usage)
            {
                match (self.fits(&work, appends.len(), data_len), work) {
                    (_, AppenderRequest::Append(_, reply)) if reply.session.is_broken() => {
                        reply.send(Err(AppenderFailure::SessionBroken));
                    }
                    // The log has filled while the append waited.
                    (_, AppenderRequest::Append(_, reply)) if usage.is_over_budget() => {
                        reply.send(Err(AppenderFailure::LogFull));
                    }
                    (CapacityCheck::Fits, AppenderRequest::Append(append, reply)) => {
                        if !self.backlog.charge(&reply.permit, appends.is_empty(), usage) {
                            reply.send(Err(AppenderFailure::LogFull));
                            continue;
                        }
                        data_len += append.records.bytes().len();
                        appends.push(append);
                        replies.push(reply);
                    }
                    (CapacityCheck::Fits, AppenderRequest::Command(queued, reply)) => {
                        command = Some((queued, reply));
                    }
                    (CapacityCheck::FitsLater, AppenderRequest::Append(append, reply))
                        if !appends.is_empty() =>
                    {
                        self.backlog.put_back(append, reply);
                        break;
                    }
                    (CapacityCheck::FitsLater, work) => {
                        self.carried_over = Some(work);
                        break;
                    }
                    (CapacityCheck::LogFull, work) => work.refuse(AppenderFailure::LogFull),
                }
            }
            let (payload, command_reply) = match command {
                Some((command, reply)) => (Entry::Control { stamp, command }.encode(), Some(reply)),
                None if appends.is_empty() => return,
                None => (entry::encode_appends(stamp, appends), None),
            };
            if command_reply.is_some() {
                self.gate.record_command(stamp.number, payload.len());
            } else {
                let tenants = replies.iter().map(|reply| &reply.permit.tenant);
                self.gate.record_appends(stamp.number, payload.len(), capacity, tenants);
            }
            let (next_number, saved_ms) = (stamp.number + 1, stamp.running_ms);
            self.term = Some(LeaderTerm { next_number, saved_ms, is_bootstrapped: true, ..term });
            let proposal = self.consensus.propose(payload).await;
            self.in_flight.push_back(InFlightEntry { proposal, replies, command_reply });
        }
    }

    /// Returns the stamp of the next entry, or `None` if it must wait for the entries in flight.
    fn next_stamp(&mut self, term: &LeaderTerm) -> Option<Stamp> {
        let flushed = *self.flushed.borrow();
        if flushed.term == term.term && flushed.number < term.next_number {
            self.gate.flushed(flushed.number);
        }
        if term.draining {
            return None;
        }
        let now = Instant::now();
        let time = self.resync_clock(now)?;
        let (time_ms, running_ms) = (time.log_ms(now), time.running_ms(now));
        Some(Stamp { term: term.term, number: term.next_number, time_ms, running_ms })
    }

    /// Builds the command that records the cluster id.
    fn bootstrap(&self) -> (Command, CommandReply) {
        let command = Command::Bootstrap(Bootstrap { cluster_id: self.cluster_id.to_vec().into() });
        // If the entry is dropped, it is built again.
        (command, CommandReply::ignored())
    }

    /// Returns the leader's clock, after resynchronizing it with the wall clock if that is due. The
    /// handles observe the same clock.
    fn resync_clock(&self, now: Instant) -> Option<LogTime> {
        let before = (*self.time.borrow())?;
        let time = before.resync(now, || self.consensus.wall_ms());
        if time != before {
            self.time.send_replace(Some(time));
        }
        Some(time)
    }

    /// Schedules a time-only entry ahead of queued work if the newest entry is old and
    /// the log has space for appends. Returns whether it was scheduled.
    fn save_time(&mut self) -> bool {
        let (Some(term), Some(time)) = (self.term, *self.time.borrow()) else { return false };
        let unsaved_ms = time.running_ms(Instant::now()).saturating_sub(term.saved_ms);
        let is_due = Duration::from_millis(unsaved_ms) >= SAVE_TIME_AT_STOP_AFTER
            && self.carried_over.is_none()
            && self.gate.fits_append(0) == CapacityCheck::Fits;
        if is_due {
            let reply = CommandReply::ignored();
            self.carried_over = Some(AppenderRequest::Command(Command::SetTime(SetTime {}), reply));
        }
        is_due
    }

    /// Returns whether any work waits for which the gate has capacity.
    fn has_work(&self) -> bool {
        let capacity = self.gate.capacity(self.backlog.is_shared());
        self.carried_over.is_some()
            || (capacity.takes_appends()
                && (self.backlog.has_appends() || !self.appends.is_empty()))
            || (capacity.commands && !(self.backlog.needs_command() && self.commands.is_empty()))
    }

    fn receive_work(&mut self) {
        while let Ok(work) = self.appends.try_recv() {
            self.backlog.push(work);
        }
        if self.backlog.needs_command()
            && let Ok(work) = self.commands.try_recv()
        {
            self.backlog.push(work);
        }
    }

    /// Returns the next work for an entry that has `op_count` appends with `data_len` bytes so far.
    fn next_work(
        &mut self,
        mut capacity: Capacity,
        op_count: usize,
        data_len: usize,
        usage: WalUsage,
    ) -> Option<AppenderRequest> {
        self.receive_work();
        // A command needs an entry of its own.
        capacity.commands &= op_count == 0;
        let bytes_max = SMALL_ENTRY_BYTES.saturating_sub(entry::batch_len(op_count, data_len));
        let small = SmallAppends { bytes_max, unflushed: &self.gate.tenants };
        self.carried_over.take().or_else(|| self.backlog.pop(capacity, small, usage))
    }

    fn refuse_queued(&mut self) {
        let waiting = iter::from_fn(|| self.backlog.pop_any());
        let queued =
            iter::from_fn(|| self.appends.try_recv().or_else(|_| self.commands.try_recv()).ok());
        for work in self.carried_over.take().into_iter().chain(waiting).chain(queued) {
            work.refuse(AppenderFailure::NotLeader);
        }
    }

    /// Checks whether `work` fits in the log, and in an entry that already has `op_count` appends
    /// with `data_len` bytes of records.
    fn fits(&self, work: &AppenderRequest, op_count: usize, data_len: usize) -> CapacityCheck {
        let (in_log, fits_entry) = match work {
            AppenderRequest::Append(append, _) => {
                let data_len = data_len + append.records.bytes().len();
                let in_log = self.gate.fits_append(entry::batch_len(op_count, data_len));
                (in_log, entry::fits_one_entry(op_count + 1, data_len))
            }
            // The appends that a drain refuses must break their sessions before it is undone.
            // Otherwise their successors would be written after a gap.
            AppenderRequest::Command(Command::SetDrained(_), _) if !self.in_flight.is_empty() => {
                return CapacityCheck::FitsLater;
            }
            AppenderRequest::Command(command, _) => {
                (self.gate.fits_command(command), op_count == 0)
            }
        };
        if in_log == CapacityCheck::Fits && !fits_entry { CapacityCheck::FitsLater } else { in_log }
    }

    /// Delivers the result of the oldest entry in flight to its waiters.
    fn complete(&mut self, result: EntryResult) {
        let Some(mut entry) = self.in_flight.pop_front() else { return };
        if let Some(term) = &mut self.term {
            let is_accepted = result.as_ref().is_ok_and(|(_, applied)| !applied.voided);
            term.draining |= !is_accepted;
        }
        match result {
            Ok((_, applied)) if applied.voided => entry.fail(AppenderFailure::Dropped),
            Ok((at, applied)) => {
                assert!(
                    entry.replies.is_empty() || entry.replies.len() == applied.outcomes.len(),
                    "each append must have an outcome"
                );
                for (reply, outcome) in entry.replies.into_iter().zip(&applied.outcomes) {
                    reply.send(Ok(*outcome));
                }
                if let Some(reply) = entry.command_reply {
                    reply.send(Ok((at, applied)));
                }
            }
            Err(ProposeError::NotProposed) => entry.fail(AppenderFailure::NotLeader),
            Err(ProposeError::Unknown) => entry.fail(AppenderFailure::Unknown),
        }
        if let Some(term) = self.term.filter(|term| term.draining && self.in_flight.is_empty()) {
            self.resume(term.term, term.saved_ms);
        }
    }
}

/// Waits until the oldest entry in flight is applied or dropped. Never completes if there is none.
///
/// # Cancel safety
///
/// No result is lost if the future is dropped.
async fn oldest_result(in_flight: &mut VecDeque<InFlightEntry>) -> EntryResult {
    match in_flight.front_mut().map(|entry| &mut entry.proposal) {
        Some(Ok(proposal)) => proposal.applied().await,
        Some(Err(error)) => Err(error.clone()),
        None => std::future::pending().await,
    }
}

/// Never completes without a deadline.
async fn sleep_until_some(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// The maximum number of unflushed entries with appends: one being flushed and one ready.
const UNFLUSHED_APPENDS_MAX: usize = 2;

/// The size of an entry with which small appends pass the appends that wait.
const SMALL_ENTRY_BYTES: usize = 64 << 10;

/// Small appends no longer pass while their unflushed entries count for this many bytes.
const UNFLUSHED_SMALL_BYTES_MAX: u64 = 256 << 10;

/// Commands wait while the unflushed ones count for this many bytes, which is about 250 small ones.
/// They thus delay an append no more than one full entry does.
const UNFLUSHED_COMMAND_BYTES_MAX: u64 = 1 << 20;

/// The bytes that an unflushed command or small entry counts for in addition to its length, because it
/// may get a block of the log to itself.
const PADDING_BYTES: u64 = 4096;

/// The effect of an entry on log space, which determines how much of the reserve it may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryClass {
    /// The entry adds data: an append, or a new stream, producer or subscription.
    AddsData,
    /// The entry frees space in an object store on the same volume, but never in the log. Repeated
    /// trims must leave space for the entries that ship chunks.
    Trim,
    /// The entry frees space only after further entries have been written.
    Seal,
    FreesSpace,
    /// The entry bootstraps the cluster and must always be accepted.
    Bootstrap,
}

impl EntryClass {
    pub(crate) fn of(command: &Command) -> Self {
        match command {
            Command::Bootstrap(_) => Self::Bootstrap,
            Command::Seal(_) => Self::Seal,
            Command::DeleteStream(_)
            | Command::SetClosed(_)
            | Command::ChunkCommitted(_)
            | Command::SealAbandoned(_)
            | Command::StreamKeyStored(_)
            | Command::StreamObjectsDeleted(_)
            | Command::GarbageDeleted(_)
            | Command::UseKek(_)
            | Command::RotateStreamKey(_)
            | Command::KeyObjectDeleted(_)
            | Command::SnapshotPublished(_)
            | Command::EndRecoveryWindow(_)
            | Command::SetWindowBase(_)
            | Command::DeleteSubscription(_)
            | Command::SetFeatureLevel(_)
            | Command::SetIncarnation(_)
            | Command::StartEpoch(_)
            | Command::SetDrained(_)
            | Command::SetWalBudgets(_)
            | Command::SetTime(_) => Self::FreesSpace,
            Command::Trim(_)
            | Command::Retain(_)
            | Command::PageTrimmed(_)
            | Command::ChunksReplaced(_)
            | Command::LossesChecked(_)
            | Command::AcceptLoss(_)
            | Command::RemoveProducers(_)
            | Command::SweepAdvanced(_) => Self::Trim,
            Command::CreateStream(_)
            | Command::PutStream(_)
            | Command::InitProducer(_)
            | Command::RememberPositions(_)
            | Command::PutSubscription(_) => Self::AddsData,
        }
    }

    /// Returns how many sixteenths of the reserve an entry of this class must leave unused.
    fn reserved_sixteenths(self) -> u64 {
        match self {
            Self::AddsData => 16,
            Self::Trim => 15,
            Self::Seal => 13,
            Self::FreesSpace => 4,
            Self::Bootstrap => 0,
        }
    }
}

/// Decides whether the next entry may be proposed, based on the unflushed entries and the free
/// space in the log's existing files.
///
/// Raft cannot withdraw an entry, and one that waits for a file blocks all later ones, including
/// those that would free space. The appender therefore never proposes an entry that might wait
/// forever. It also leaves space for the vote of the next startup, without which the replica could
/// not even serve reads.
struct ProposalGate {
    log: watch::Receiver<wal::AvailableSpace>,
    appends: UnflushedEntries,
    small_appends: UnflushedEntries,
    commands: UnflushedEntries,
    /// The number of unflushed entries in which each tenant has appends.
    tenants: Ledger,
    /// The entry numbers for `tenants`, oldest first.
    tenant_entries: VecDeque<(u64, Tenant)>,
}

/// The entries of one kind that may be unflushed.
#[derive(Default)]
struct UnflushedEntries {
    /// The number and the bytes of each entry, oldest first.
    entries: VecDeque<(u64, u64)>,
    /// The bytes of all entries.
    bytes: u64,
}

impl UnflushedEntries {
    fn push(&mut self, number: u64, bytes: u64) {
        self.entries.push_back((number, bytes));
        self.bytes += bytes;
    }

    fn remove_upto(&mut self, upto: u64) {
        while let Some((_, bytes)) = self.entries.pop_front_if(|(number, _)| *number <= upto) {
            self.bytes -= bytes;
        }
    }
}

/// Whether work fits in the log.
#[derive(Debug, PartialEq, Eq)]
enum CapacityCheck {
    Fits,
    /// The work may fit in the next entry, after a flush, or once the next segment has been created.
    FitsLater,
    /// The work does not fit until space is freed.
    LogFull,
}

impl ProposalGate {
    fn new(log: watch::Receiver<wal::AvailableSpace>) -> Self {
        Self {
            log,
            appends: UnflushedEntries::default(),
            small_appends: UnflushedEntries::default(),
            commands: UnflushedEntries::default(),
            tenants: Ledger::default(),
            tenant_entries: VecDeque::new(),
        }
    }

    /// Records that an entry with appends of `tenants` was proposed within `capacity`.
    fn record_appends<'a>(
        &mut self,
        number: u64,
        len_bytes: usize,
        capacity: Capacity,
        tenants: impl Iterator<Item = &'a Tenant>,
    ) {
        if capacity.small_appends && len_bytes <= SMALL_ENTRY_BYTES {
            self.small_appends.push(number, len_bytes as u64 + PADDING_BYTES);
        } else {
            self.appends.push(number, len_bytes as u64);
        }
        for tenant in tenants.collect::<BTreeSet<_>>() {
            self.tenants.add(tenant, 1);
            self.tenant_entries.push_back((number, tenant.clone()));
        }
    }

    /// Records that an entry with a command was proposed.
    fn record_command(&mut self, number: u64, len_bytes: usize) {
        self.commands.push(number, len_bytes as u64 + PADDING_BYTES);
    }

    /// Records that all entries up to number `upto` are flushed.
    fn flushed(&mut self, upto: u64) {
        self.appends.remove_upto(upto);
        self.small_appends.remove_upto(upto);
        self.commands.remove_upto(upto);
        while let Some((_, tenant)) = self.tenant_entries.pop_front_if(|(at, _)| *at <= upto) {
            self.tenants.remove(&tenant, 1);
        }
    }

    /// Forgets all unflushed entries, because entry numbers may restart.
    fn reset(&mut self) {
        self.flushed(u64::MAX);
    }

    /// Returns of which kinds another entry may be in flight. `is_shared` tells whether several tenants
    /// append.
    fn capacity(&self, is_shared: bool) -> Capacity {
        let entries_max = if is_shared { 1 } else { UNFLUSHED_APPENDS_MAX };
        let appends = self.appends.entries.len() < entries_max;
        let has_small_space = self.small_appends.bytes < UNFLUSHED_SMALL_BYTES_MAX;
        Capacity {
            appends,
            small_appends: is_shared && !appends && has_small_space,
            commands: self.commands.bytes < UNFLUSHED_COMMAND_BYTES_MAX,
        }
    }

    fn fits_append(&self, len_bytes: usize) -> CapacityCheck {
        self.fits(EntryClass::AddsData, len_bytes)
    }

    fn fits_command(&self, command: &Command) -> CapacityCheck {
        let class = EntryClass::of(command);
        if class == EntryClass::Bootstrap {
            CapacityCheck::Fits
        } else {
            self.fits(class, command.encoded_len())
        }
    }

    fn fits(&self, class: EntryClass, len_bytes: usize) -> CapacityCheck {
        let log = *self.log.borrow();
        let reserved_bytes = log.reserve_bytes / 16 * class.reserved_sixteenths();
        let bytes = if class == EntryClass::AddsData { log.append_bytes } else { log.bytes };
        let unflushed = self.appends.bytes + self.small_appends.bytes + self.commands.bytes;
        if unflushed + len_bytes as u64 + reserved_bytes <= bytes {
            CapacityCheck::Fits
        } else if log.is_exhausted && unflushed == 0 {
            CapacityCheck::LogFull
        } else {
            CapacityCheck::FitsLater
        }
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::stored::v1 as stored;

    use super::*;

    fn log(bytes: u64, is_exhausted: bool) -> wal::AvailableSpace {
        wal::AvailableSpace { bytes, append_bytes: bytes, reserve_bytes: 80, is_exhausted }
    }

    #[test]
    fn append_waits_for_flushes_and_pending_segments() {
        let (files, receiver) = watch::channel(log(180, true));
        let mut gate = ProposalGate::new(receiver);
        let fits = |gate: &ProposalGate, len: [usize; 2]| len.map(|len| gate.fits_append(len));
        assert_eq!(fits(&gate, [100, 101]), [CapacityCheck::Fits, CapacityCheck::LogFull]);
        gate.record_appends(7, 60, Capacity::ALL, iter::empty());
        assert_eq!(fits(&gate, [40, 41]), [CapacityCheck::Fits, CapacityCheck::FitsLater]);
        gate.record_appends(8, 10, Capacity::ALL, iter::empty());
        assert_eq!(gate.capacity(false), Capacity { appends: false, ..Capacity::ALL });
        assert_eq!(fits(&gate, [30, 31]), [CapacityCheck::Fits, CapacityCheck::FitsLater]);
        gate.flushed(7);
        assert_eq!(fits(&gate, [90, 91]), [CapacityCheck::Fits, CapacityCheck::FitsLater]);
        gate.flushed(8);
        files.send_replace(log(120, false));
        assert_eq!(fits(&gate, [40, 41]), [CapacityCheck::Fits, CapacityCheck::FitsLater]);
        files.send_replace(log(120, true));
        assert_eq!(fits(&gate, [40, 41]), [CapacityCheck::Fits, CapacityCheck::LogFull]);
    }

    #[test]
    fn unflushed_commands_are_limited_by_bytes_and_hold_up_no_append() {
        let (_files, receiver) = watch::channel(log(UNFLUSHED_COMMAND_BYTES_MAX + 180, true));
        let mut gate = ProposalGate::new(receiver);
        (1..256).for_each(|number| gate.record_command(number, 0));
        assert_eq!(gate.capacity(false), Capacity::ALL);
        gate.record_command(256, 0);
        assert_eq!(gate.capacity(false), Capacity { commands: false, ..Capacity::ALL });
        let fits = [100, 101].map(|len| gate.fits_append(len));
        assert_eq!(fits, [CapacityCheck::Fits, CapacityCheck::FitsLater]);
        gate.flushed(256);
        gate.record_command(257, (1 << 20) - 4097);
        assert_eq!(gate.capacity(false), Capacity::ALL);
        gate.reset();
        gate.record_command(1, (1 << 20) - 4096);
        assert!(!gate.capacity(false).commands);
    }

    #[test]
    fn shared_log_takes_one_large_entry_and_small_ones_beside_it() {
        let (_files, receiver) = watch::channel(log(0, true));
        let (mut gate, tenant) = (ProposalGate::new(receiver), Tenant::named("a"));
        let mut record = |number, len_bytes| {
            gate.record_appends(number, len_bytes, gate.capacity(true), [&tenant; 2].into_iter());
            gate.capacity(true)
        };
        let only_small = Capacity { appends: false, small_appends: true, commands: true };
        assert_eq!(record(1, 1 << 20), only_small);
        assert!((2..65).all(|number| record(number, 0) == only_small));
        assert!(!record(65, 0).takes_appends());
        gate.flushed(1);
        assert_eq!((gate.capacity(true), gate.tenants.get(&tenant)), (Capacity::ALL, 64));
    }

    #[test]
    fn entries_that_free_space_use_most_of_the_reserve() {
        let (files, receiver) = watch::channel(log(0, true));
        let gate = ProposalGate::new(receiver);
        let commands = [
            Command::InitProducer(stored::InitProducer::default()),
            Command::Trim(stored::Trim::default()),
            Command::Seal(stored::Seal::default()),
            Command::ChunkCommitted(stored::ChunkCommitted::default()),
            Command::Bootstrap(Bootstrap::default()),
        ];
        let reserve_left = commands.map(|command| {
            let least = (0..=100).find(|bytes| {
                files.send_replace(log(*bytes, true));
                gate.fits_command(&command) == CapacityCheck::Fits
            });
            least.unwrap().saturating_sub(command.encoded_len() as u64)
        });
        assert_eq!(reserve_left, [80, 75, 65, 20, 0]);
    }

    #[test]
    fn appends_leave_a_spare_for_commands() {
        let (_files, receiver) =
            watch::channel(wal::AvailableSpace { append_bytes: 90, ..log(200, true) });
        let gate = ProposalGate::new(receiver);
        assert_eq!(
            [10, 11].map(|len| gate.fits_append(len)),
            [CapacityCheck::Fits, CapacityCheck::LogFull]
        );
        assert_eq!(gate.fits_command(&Command::Trim(stored::Trim::default())), CapacityCheck::Fits);
    }
}
