//! The appender proposes appends and commands to Raft, and delivers their results in order.
//!
//! It is a single task that follows the leadership, and does the I/O for the [`Scheduler`], which
//! decides what each entry contains.
//!
//! Entries are numbered within a term, and the state machine accepts only the next number. An entry
//! that Raft dropped therefore cannot be overtaken by its successor. In that case the appender
//! drains all in-flight entries and continues from the applied state.
//!
//! When the leader's lease lapses, the entries in flight may still commit, or may stay undecided for
//! as long as a majority is unreachable. Clients learn at once that the outcome is unknown. The
//! leader's own tasks wait for the outcome until the term ends.

mod conditions;
mod fair_queue;
mod gate;
mod scheduler;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{iter, mem};

use futures::future::{BoxFuture, TryFutureExt as _};
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{Bootstrap, SetTime};
use pyramid_protocol::{LogId, Position, PositionToken};
use pyramid_state::entry::{Append, FEATURE_LEVEL_MAX, Stamp};
use pyramid_state::view::View;
use pyramid_state::{AppendOutcome, ApplyResult};
use pyramid_wal::{self as wal, WalUsage};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

pub(crate) use self::conditions::Condition;
use self::conditions::ProposedAppend;
use self::gate::CapacityCheck;
pub(crate) use self::gate::{EntryClass, class_and_level};
use self::scheduler::{AppendReply, LogStatus, Scheduler, Step, WaitingAppend};
use crate::log::admission::Permit;
use crate::log::log_time::LogTime;
use crate::log::raft::{Consensus, Proposal, ProposeError, RaftStatus};
use crate::metrics::Metrics;

/// The number of commands that may be queued. The callers of further ones wait.
const QUEUED_COMMANDS_MAX: usize = 16_384;

/// The age of the newest entry at which a graceful shutdown writes a time-only entry, because the
/// next leader resumes running time from the newest entry.
const SAVE_TIME_AT_STOP_AFTER: Duration = Duration::from_secs(60);

/// The delay before a command is retried while the log is full.
const LOG_FULL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The delay before a command that was not written is proposed again within its term.
const REPROPOSE_DELAY: Duration = Duration::from_millis(50);

/// The way back from the appender to a session.
type AppendSender = oneshot::Sender<AppendResult>;

impl AppendReply<AppendSender> {
    /// Sends the result. The permit is released first, so that the client's next append is admitted.
    fn send(self, result: AppendResult) {
        if !matches!(
            result,
            Ok(AppendOutcome::Appended(_) | AppendOutcome::Duplicate(_))
        ) {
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
         volume of --data-dir, or raise --max-wal-bytes and restart"
    )]
    LogFull,
    /// The command needs a higher feature level than the cluster has. It was not written.
    #[error(
        "this operation needs feature level {required}, but the Writer is at level {level}; finish \
         the upgrade of all replicas, and raise the feature level"
    )]
    FeatureLevelTooLow { level: u32, required: u32 },
    /// A key of a conditional append may have changed. The client must decide again.
    #[error(
        "a key of this append may have changed since the given position; wait until you have seen \
         the stream up to {}, and decide again",
        PositionToken(*wait_for)
    )]
    KeyChanged {
        /// The position after the last applied record that may have one of the keys.
        wait_for: Position,
    },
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

    pub(crate) fn mark_broken(&self) {
        self.0.store(true, Ordering::Release);
    }
}

/// The way back from the appender to the caller of a command. The default has no caller.
#[derive(Default)]
struct CommandReply {
    sender: Option<oneshot::Sender<CommandResult>>,
    /// Whether the caller keeps waiting for a proposed command when the lease lapses.
    outlasts_lease: bool,
    /// The command's slot from admission.
    _slot: Option<OwnedSemaphorePermit>,
}

impl CommandReply {
    fn send(self, result: CommandResult) {
        // The caller may have stopped waiting, which does not affect the command.
        drop(self.sender.map(|sender| sender.send(result)));
    }
}

/// The result of a command.
pub type CommandResult = Result<(LogId, Arc<ApplyResult>), AppenderFailure>;

/// A cloneable handle for submitting work to the appender.
#[derive(Clone)]
pub struct AppenderHandle {
    /// Admission limits this queue. Both queues are closed once the appender has stopped.
    appends: mpsc::UnboundedSender<WaitingAppend<AppendSender>>,
    commands: mpsc::Sender<(Command, CommandReply)>,
    transfers: mpsc::Sender<TransferRequest>,
    time: watch::Receiver<Option<LogTime>>,
    leadership: watch::Receiver<Option<Leadership>>,
    led_term: watch::Receiver<Option<Leadership>>,
}

impl AppenderHandle {
    /// Queues an append at once, and returns its future result. Later appends may overtake one with
    /// a `condition`, so its session must hold back those to the same stream.
    pub(crate) fn append(
        &self,
        append: Append,
        condition: Option<Condition>,
        session: SessionStream,
        permit: Permit,
    ) -> BoxFuture<'static, AppendResult> {
        let (sender, result) = oneshot::channel();
        let waiting = WaitingAppend {
            append,
            condition: condition.map(Box::new),
            reply: AppendReply {
                session,
                permit,
                sender,
            },
        };
        if let Err(closed) = self.appends.send(waiting) {
            closed.0.reply.send(Err(AppenderFailure::NotLeader));
        }
        // The appender drops a reply channel only when the process is exiting.
        Box::pin(result.unwrap_or_else(|_| Err(AppenderFailure::Unknown)))
    }

    /// Queues a command and waits for its result. Waits for capacity if the queue is full.
    ///
    /// # Errors
    ///
    /// Fails if the command has no outcome from the state machine.
    pub async fn command(&self, command: Command) -> CommandResult {
        self.submit(command, false, None).await
    }

    /// Works like [`Self::command`], and holds `slot` until the command has a result, even if the
    /// caller stops waiting.
    pub(crate) async fn command_in_slot(
        &self,
        command: Command,
        slot: Option<OwnedSemaphorePermit>,
    ) -> CommandResult {
        self.submit(command, false, slot).await
    }

    /// Runs a command of the leader's own tasks, and waits for its result even while the lease has
    /// lapsed. It fails with [`AppenderFailure::NotLeader`] only once the term has ended.
    pub(crate) async fn command_within_term(&self, command: Command) -> CommandResult {
        let term = self.led_term().ok_or(AppenderFailure::NotLeader)?;
        loop {
            self.wait_for_lease(&term).await?;
            match self.submit(command.clone(), true, None).await {
                Err(AppenderFailure::NotLeader | AppenderFailure::Dropped) => {
                    sleep(REPROPOSE_DELAY).await;
                }
                result => return result,
            }
        }
    }

    async fn submit(
        &self,
        command: Command,
        outlasts_lease: bool,
        slot: Option<OwnedSemaphorePermit>,
    ) -> CommandResult {
        let (sender, result) = oneshot::channel();
        let reply = CommandReply {
            sender: Some(sender),
            outlasts_lease,
            _slot: slot,
        };
        let queued = self.commands.send((command, reply)).await;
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
        self.time
            .borrow()
            .map(|time| time.running_ms(Instant::now()))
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
        let serving = term
            .ended
            .run_until_cancelled(self.wait_for_leadership())
            .await;
        if serving.is_some() && !term.ended.is_cancelled() {
            Ok(())
        } else {
            Err(AppenderFailure::NotLeader)
        }
    }

    /// Pauses proposals until `node_id` has the whole log, and then asks it to start an election.
    pub(super) async fn transfer_leadership(&self, node_id: u64) -> Result<(), TransferError> {
        let (reply, result) = oneshot::channel();
        self.transfers
            .send((node_id, reply))
            .await
            .map_err(|_| TransferError::NotLeader)?;
        result.await.unwrap_or(Err(TransferError::NotLeader))
    }
}

async fn wait_for_some(mut leadership: watch::Receiver<Option<Leadership>>) -> Leadership {
    let current = leadership
        .wait_for(Option::is_some)
        .await
        .ok()
        .and_then(|it| it.clone());
    match current {
        Some(current) => current,
        None => std::future::pending().await,
    }
}

/// The appender task.
pub struct Appender {
    appends: mpsc::UnboundedReceiver<WaitingAppend<AppendSender>>,
    commands: mpsc::Receiver<(Command, CommandReply)>,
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
    space: watch::Receiver<wal::AvailableSpace>,
    /// The current term. It is set while this replica is the leader and has applied an entry of its
    /// own term.
    term: Option<LeaderTerm>,
    /// The proposed entries that have no result yet, oldest first.
    in_flight: VecDeque<InFlightEntry>,
    scheduler: Scheduler<AppendSender, CommandReply>,
    metrics: Arc<Metrics>,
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
    replies: Vec<(ProposedAppend, AppendReply<AppendSender>)>,
    command_reply: CommandReply,
}

impl InFlightEntry {
    fn fail(&mut self, failure: AppenderFailure) {
        self.replies
            .drain(..)
            .for_each(|(_, reply)| reply.send(Err(failure)));
        mem::take(&mut self.command_reply).send(Err(failure));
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
        metrics: Arc<Metrics>,
    ) -> (Self, AppenderHandle) {
        #[expect(
            clippy::disallowed_methods,
            reason = "each append holds an admission permit"
        )]
        let (append_sender, appends) = mpsc::unbounded_channel();
        let (command_sender, commands) = mpsc::channel(QUEUED_COMMANDS_MAX);
        let (transfer_sender, transfers) = mpsc::channel(1);
        let time = watch::Sender::new(None);
        let leadership = watch::Sender::new(None);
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
            space,
            consensus,
            view,
            time,
            leadership,
            led_term,
            lapsed_ms: 0,
            term: None,
            in_flight: VecDeque::new(),
            scheduler: Scheduler::new(),
            metrics,
        };
        (appender, handle)
    }

    /// Runs until `shutdown`, then refuses queued work and waits for in-flight entries. `usage`
    /// tells how full the log is on a majority.
    pub async fn run(mut self, usage: impl Fn() -> WalUsage + Sync, shutdown: CancellationToken) {
        self.follow_leadership();
        let mut fences = self.consensus.watch_fences();
        loop {
            let ready_at = self.propose_queued(&usage).await;
            let has_work = self.scheduler.has_work();
            let now = Instant::now();
            let lane = self.scheduler.append_lane(now, !self.in_flight.is_empty());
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
                Ok(()) = self.flushed.changed(), if has_work || lane.is_none() => {}
                Ok(()) = self.space.changed(), if has_work => {}
                Ok(()) = self.status.changed() => self.follow_leadership(),
                Ok(()) = self.progress.changed(), if is_elected => self.follow_leadership(),
                Some((node_id, reply)) = self.transfers.recv() => {
                    let result = self.transfer_leadership(node_id).await;
                    // The caller may have stopped waiting.
                    reply.send(result).ok();
                }
                Some((command, reply)) = self.commands.recv(), if self.scheduler.needs_command() => {
                    self.scheduler.push_command(command, reply);
                }
                waiting = self.appends.recv(), if lane.is_some() => match waiting {
                    Some(waiting) => self.scheduler.push_append(waiting, Instant::now()),
                    None => break,
                },
                () = sleep_until(ready_at.unwrap_or(now)), if ready_at.is_some() => {}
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
        timeout(limit, caught_up)
            .await
            .map_err(|_| TransferError::NoSuccessor)?;
        tracing::info!(replica = node_id, "transferring leadership");
        self.consensus.start_transfer(term, node_id).await;
        self.follow_leadership();
        Ok(())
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
        let Some((term, applied)) = serving_term.zip(applied) else {
            return;
        };
        let (log_ms, running_ms) = self
            .view
            .read(|state, _| (state.time_ms(), state.running_ms()));
        let resumed_ms = running_ms.max(self.lapsed_ms);
        let time = LogTime::start(log_ms, resumed_ms, self.consensus.wall_ms(), Instant::now());
        self.resume(term, running_ms);
        self.time.send_replace(Some(time));
        let start = || Leadership {
            term,
            applied_index: applied.index,
            ended: CancellationToken::new(),
        };
        if led_term != Some(term) {
            self.led_term.send_replace(Some(start()));
        }
        self.leadership.send_replace(Some(start()));
        tracing::info!(term, "this replica became the leader");
    }

    /// Continues a term from the applied state, as soon as no entry is in flight.
    fn resume(&mut self, term: u64, saved_ms: u64) {
        let (last_number, is_bootstrapped) = self
            .view
            .read(|state, _| (state.last_number(term), state.cluster_id().is_some()));
        self.term = Some(LeaderTerm {
            term,
            next_number: last_number + 1,
            saved_ms,
            draining: !self.in_flight.is_empty(),
            is_bootstrapped,
        });
        self.scheduler.reset();
    }

    /// Ends the calls of clients, and stops the clocks.
    fn end_leadership(&mut self) {
        self.term = None;
        self.scheduler.reset();
        if let Some(time) = self.time.send_replace(None) {
            self.lapsed_ms = time.running_ms(Instant::now());
        }
        for entry in &mut self.in_flight {
            if !entry.command_reply.outlasts_lease {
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
        self.in_flight
            .iter_mut()
            .for_each(|entry| entry.fail(AppenderFailure::Unknown));
    }

    /// Proposes entries until the scheduler waits. Returns the time that it waits for, if any.
    async fn propose_queued(&mut self, usage: &(impl Fn() -> WalUsage + Sync)) -> Option<Instant> {
        while let Some(term) = self.term {
            let now = Instant::now();
            let stamp = self.next_stamp(&term, now)?;
            self.receive_work(now);
            let step = if !term.is_bootstrapped {
                // If the entry is dropped, it is built again.
                let command = Command::Bootstrap(Bootstrap {
                    cluster_id: self.cluster_id.to_vec().into(),
                    // A new cluster has no older member, and no version to roll back to. Only tests
                    // announce another level than the newest real one.
                    feature_level: FEATURE_LEVEL_MAX.min(self.consensus.report().feature_level_max),
                });
                self.scheduler
                    .command_entry(stamp, command, CommandReply::default())
            } else if self.scheduler.has_work() {
                self.next_step(stamp, usage(), now)
            } else {
                return None;
            };
            let (payload, replies, command_reply) = match step {
                Step::Appends(payload, replies) => (payload, replies, CommandReply::default()),
                Step::Command(payload, reply) => (payload, Vec::new(), reply),
                Step::RefuseCommand(reply, failure) => {
                    reply.send(Err(failure));
                    continue;
                }
                Step::Wait => return self.scheduler.ready_at(now),
            };
            self.term = Some(LeaderTerm {
                next_number: stamp.number + 1,
                saved_ms: stamp.running_ms,
                is_bootstrapped: true,
                ..term
            });
            let proposal = self.consensus.propose(payload).await;
            self.in_flight.push_back(InFlightEntry {
                proposal,
                replies,
                command_reply,
            });
        }
        self.refuse_queued();
        None
    }

    /// Asks the scheduler for a decision, and replies to the appends that it refuses.
    fn next_step(
        &mut self,
        stamp: Stamp,
        usage: WalUsage,
        now: Instant,
    ) -> Step<AppendSender, CommandReply> {
        let view = &self.view;
        let space = *self.space.borrow_and_update();
        let decision = self.scheduler.next_entry(&LogStatus {
            now,
            stamp,
            usage,
            space,
            has_entries_in_flight: !self.in_flight.is_empty(),
            feature_level: view.read(|state, _| state.feature_level()),
            stream_end: &|id| view.read(|state, _| state.stream(id).map(|it| it.next)),
        });
        for result in decision.checks {
            self.metrics.key_condition_checks.inc(result);
        }
        for (reply, failure) in decision.refused {
            reply.send(Err(failure));
        }
        decision.step
    }

    /// Returns the stamp of the next entry, or `None` if it must wait for the entries in flight.
    fn next_stamp(&mut self, term: &LeaderTerm, now: Instant) -> Option<Stamp> {
        let flushed = *self.flushed.borrow();
        if flushed.term == term.term && flushed.number < term.next_number {
            self.scheduler.gate.flushed(flushed.number);
        }
        if term.draining {
            return None;
        }
        let before = (*self.time.borrow())?;
        let time = before.resync(now, || self.consensus.wall_ms());
        if time != before {
            self.time.send_replace(Some(time));
        }
        Some(Stamp {
            term: term.term,
            number: term.next_number,
            time_ms: time.log_ms(now),
            running_ms: time.running_ms(now),
        })
    }

    /// Returns whether an entry should save the time, because the newest one is old and the log has
    /// space for appends. Queues a time-only command then, unless another command waits.
    fn save_time(&mut self) -> bool {
        let (Some(term), Some(time)) = (self.term, *self.time.borrow()) else {
            return false;
        };
        let unsaved_ms = time
            .running_ms(Instant::now())
            .saturating_sub(term.saved_ms);
        let space = *self.space.borrow();
        let is_due = Duration::from_millis(unsaved_ms) >= SAVE_TIME_AT_STOP_AFTER
            && self.scheduler.gate.fits(EntryClass::AddsData, 0, space) == CapacityCheck::Fits;
        if is_due && self.scheduler.needs_command() {
            self.scheduler
                .push_command(Command::SetTime(SetTime {}), CommandReply::default());
        }
        is_due
    }

    fn receive_work(&mut self, now: Instant) {
        while let Ok(waiting) = self.appends.try_recv() {
            self.scheduler.push_append(waiting, now);
        }
        if self.scheduler.needs_command()
            && let Ok((command, reply)) = self.commands.try_recv()
        {
            self.scheduler.push_command(command, reply);
        }
    }

    /// Fails all work that has not been proposed, and so is definitely not written.
    fn refuse_queued(&mut self) {
        let (mut appends, command) = self.scheduler.take_all();
        appends.extend(iter::from_fn(|| self.appends.try_recv().ok()));
        for waiting in appends {
            waiting.reply.send(Err(AppenderFailure::NotLeader));
        }
        let commands = iter::from_fn(|| self.commands.try_recv().ok());
        for (_, reply) in command.into_iter().chain(commands) {
            reply.send(Err(AppenderFailure::NotLeader));
        }
    }

    /// Delivers the result of the oldest entry in flight to its waiters.
    fn complete(&mut self, result: EntryResult) {
        let Some(mut entry) = self.in_flight.pop_front() else {
            return;
        };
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
                for ((proposed, reply), outcome) in entry.replies.into_iter().zip(&applied.outcomes)
                {
                    self.scheduler.complete(proposed, outcome);
                    reply.send(Ok(*outcome));
                }
                self.scheduler
                    .expire_keys(applied.change.as_ref(), Instant::now());
                entry.command_reply.send(Ok((at, applied)));
            }
            Err(ProposeError::NotProposed) => entry.fail(AppenderFailure::NotLeader),
            Err(ProposeError::Unknown) => entry.fail(AppenderFailure::Unknown),
        }
        if let Some(term) = self
            .term
            .filter(|term| term.draining && self.in_flight.is_empty())
        {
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
