//! [`Sender`]: runs the rounds of one stream, and deletes the stream's expired rows. Each pass of
//! the sender's loop is a *turn*, which runs at most one round.

mod append;
mod backfill;
mod scan;
mod target;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use pyramid_protocol::StreamName;
use pyramid_protocol::outbox::{REVIEW_NEEDED, ROWS_EXPIRED, cursor_name};
use pyramid_protocol::pb::v1::Reason;
use pyramid_runtime::Backoff;
use pyramid_telemetry::commands::Command;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::backfill::Pacer;
use crate::batch::{self, SentBatch, is_same_chain};
use crate::database::{Chain, original_is_sending};
use crate::duty::{Role, Scheduler, has_work};
use crate::eraser::EraserLink;
use crate::expiry::ArchiveTracker;
use crate::poller::{Activity, LastPoll, PollerLink, StreamPoll};
use crate::problem::{Problem, ProblemLog};
use crate::round::{self, Action, Event, Outcome, Round};
use crate::sender::scan::Scan;
pub(crate) use crate::sender::target::POSITION_TTL;
use crate::sender::target::{Position, Target};
use crate::shared::{Route, Shared};
use crate::stream::get_stream;

/// The longest time between two turns, so that a pause is seen even while polls are rare.
const TURN_INTERVAL_MAX: Duration = Duration::from_millis(2200);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// If a search of the stream has failed, the next search waits this many times its duration.
const SEARCH_DELAY_FACTOR: u32 = 10;
const SEARCH_DELAY_MIN: Duration = Duration::from_secs(5);
const SEARCH_DELAY_MAX: Duration = Duration::from_secs(300);
/// The shortest time between two log lines about a search.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// A new pusher must first wait for its certificate, a leader and the creation of a new stream. For
/// this long after the start, the sender does not log the errors that these waits cause.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The same period for a stream without a route. The kubelet takes up to 90 s to pass the route of
/// a new Stream to a running Pod.
const ROUTE_GRACE_PERIOD: Duration = Duration::from_secs(120);

/// If the database refuses to delete old rows for this long, the status shows that error. A shorter
/// failure can be a wait for a lock.
const EXPIRY_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// How a turn has ended, unless it has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TurnOutcome {
    Paused,
    /// The last poll has failed, which the poller reports. Or the database is a copy, and the Writer has
    /// not said yet whether its original is sending.
    NoDatabase,
    /// The stream has all rows.
    Idle,
    /// The stream lacks rows, which another pusher or a later turn sends.
    Waited,
    /// More expired rows are waiting to be deleted.
    Expiring,
    Round(Outcome),
}

/// The state of the sender that was last logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LoggedState {
    Nothing,
    Sending,
    Paused,
}

pub(crate) struct Sender<'a> {
    shared: &'a Shared,
    stream: StreamName,
    poller: PollerLink,
    eraser: EraserLink,
    target: Target,
    scheduler: Scheduler,
    pacer: Pacer,
    /// The error of the backfill's last step.
    backfill_failure: Option<Problem>,
    has_original: watch::Receiver<Option<(u32, bool)>>,
    /// Whether the Writer has confirmed the permissions since the last refusal.
    is_permitted: bool,
    /// The value of the cursor after the previous turn.
    last_cursor: Option<String>,
    search_due_at: Instant,
    archive: ArchiveTracker,
    logged_state: LoggedState,
    errors: ProblemLog,
    repeats: ProblemLog,
    expiry_errors: ProblemLog,
    /// The database's last refusal to delete old rows, and since when it has been refusing.
    expiry_failure: Option<(Problem, Instant)>,
}

/// The progress of a round that is searching the stream.
struct SearchProgress {
    /// Whether a poll during the search has named this pusher as the sender. If a later poll names
    /// another pusher, this search ends, and the other pusher continues alone.
    was_sender: bool,
    log_due_at: Instant,
    lost_count: u64,
}

impl<'a> Sender<'a> {
    pub(crate) fn new(
        shared: &'a Shared,
        stream: StreamName,
        poller: PollerLink,
        eraser: EraserLink,
    ) -> Self {
        shared.status.add_sender(stream.as_str());
        Self {
            shared,
            has_original: shared.status.has_original(stream.as_str()),
            stream,
            poller,
            eraser,
            target: Target::default(),
            scheduler: Scheduler::new(Instant::now()),
            pacer: Pacer::new(Instant::now()),
            backfill_failure: None,
            is_permitted: false,
            last_cursor: None,
            search_due_at: Instant::now(),
            archive: ArchiveTracker::default(),
            logged_state: LoggedState::Nothing,
            errors: ProblemLog::default(),
            repeats: ProblemLog::default(),
            expiry_errors: ProblemLog::default(),
            expiry_failure: None,
        }
    }

    /// Sends forever. Once the pusher is stopping, the sender also sends rows that it would
    /// otherwise leave to other pushers.
    pub(crate) async fn run(mut self) {
        let shared = self.shared;
        let mut backoff = RETRY_BACKOFF;
        let hurried = self.poller.hurried();
        loop {
            let started_at = Instant::now();
            let is_stopping = shared.stop.is_cancelled();
            let route = shared.host.route(self.stream.as_str());
            let has_route = route.is_ok();
            let result = match route {
                Ok(route) => {
                    let result = self.turn(&route, is_stopping).boxed().await;
                    result.map_err(|it| offer_review(it, &route))
                }
                Err(refusal) => Err(refusal.into()),
            };
            self.report(&result, has_route);
            let failure = result.as_ref().err().map(|it| (it.clone(), started_at));
            let may_hurry = failure.is_some();
            shared
                .status
                .set_turn_failure(self.stream.as_str(), failure);
            self.target.close_idle_session();
            if result.is_ok() {
                backoff.reset();
            }
            let budget_delay = shared.database.budget_delay();
            let will_wait = !is_stopping && self.round_wait().is_some();
            self.poller.set_waiting(will_wait);
            let (delay, ends_at_poll) = match result {
                // Continue at once, even if another sender has overtaken this sender. The other
                // sender may be stopping too.
                Ok(TurnOutcome::Round(Outcome::Sent { .. } | Outcome::Overtaken))
                    if is_stopping =>
                {
                    continue;
                }
                Ok(
                    TurnOutcome::Round(Outcome::Sent { has_more: true }) | TurnOutcome::Expiring,
                ) => (budget_delay, false),
                Ok(_) if will_wait => (budget_delay, false),
                Ok(_) => (TURN_INTERVAL_MAX, true),
                Err(_) => (backoff.next_delay().max(budget_delay), false),
            };
            if delay.is_zero() {
                continue;
            }
            tokio::select! {
                biased;
                () = shared.stop.cancelled(), if !is_stopping => {}
                Ok(()) = self.poller.table.changed(), if ends_at_poll => {}
                Ok(()) = self.has_original.changed() => {}
                () = hurried.notified(), if may_hurry => sleep(budget_delay).await,
                () = sleep(delay) => {}
            }
        }
    }

    /// Returns for how long the next round may wait for rows, or `None` if rounds must follow polls.
    fn round_wait(&self) -> Option<Duration> {
        let is_polled = matches!(*self.poller.table.borrow(), LastPoll::Polled(_));
        let is_sending = is_polled && self.logged_state == LoggedState::Sending;
        let wait = self.scheduler.round_wait(self.role());
        let wait = wait.map(|it| self.pacer.limit_wait(it, Instant::now()));
        wait.filter(|_| is_sending && self.shared.database.is_active())
    }

    /// Runs a round if there may be work, and deletes old rows if that is due.
    async fn turn(&mut self, route: &Route, is_stopping: bool) -> Result<TurnOutcome, Problem> {
        let table = self.poller.table.borrow_and_update().clone();
        if let LastPoll::Polled(polled) = &table {
            self.target
                .set_cursor_name(cursor_name(&polled.database_id));
        }
        let Position::At(cursor) = self.target.recent_position(route).await? else {
            return Ok(TurnOutcome::Paused);
        };
        if matches!(table, LastPoll::Unknown) {
            return Ok(TurnOutcome::NoDatabase);
        }
        // Check the permissions early. A missing permission would otherwise show up only with the
        // first row, or during a failover.
        if !self.is_permitted {
            self.target.check_permission(route).await?;
            scan::check_permission(route, self.shared.host.read_budget()).await?;
            self.is_permitted = true;
        }
        let LastPoll::Polled(polled) = table else {
            return Ok(TurnOutcome::Idle);
        };

        if !self.may_send(&polled).await? {
            return Ok(TurnOutcome::NoDatabase);
        }

        let has_stepped = !is_stopping && self.backfill(route, &polled, &cursor).await?;
        let has_work = has_work(&cursor, &polled.state);
        let mut result = Ok(if has_work {
            TurnOutcome::Waited
        } else {
            TurnOutcome::Idle
        });
        let is_due = self
            .scheduler
            .needs_round(&cursor, &polled.state, polled.at)
            || has_stepped
            || (is_stopping && has_work);
        let wait = self.round_wait().filter(|_| !is_due && !is_stopping);
        if is_due || wait.is_some() {
            match self.round(route, &polled, wait).await {
                // No row has come.
                Ok(TurnOutcome::Idle) => {}
                Ok(TurnOutcome::Round(outcome)) => {
                    self.scheduler.round_ended(outcome, Instant::now());
                    result = Ok(TurnOutcome::Round(outcome));
                }
                Ok(other) => return Ok(other),
                Err(problem) => {
                    self.scheduler.round_failed(cursor.clone());
                    result = Err(problem);
                }
            }
        }
        if polled.state.is_stopped && matches!(result, Ok(TurnOutcome::Idle)) {
            result = Err(round::stopped());
        }
        if !polled.state.needs_expiry {
            self.expiry_failure = None;
        }
        // Old rows must also expire while new rows cannot be sent.
        if self
            .scheduler
            .needs_expiry(&cursor, &polled.state, Instant::now())
            && !is_stopping
        {
            let has_more = self.expire(route).await;
            self.scheduler.expiry_ended(has_more, Instant::now());
            if has_more && matches!(result, Ok(TurnOutcome::Idle | TurnOutcome::Waited)) {
                return Ok(TurnOutcome::Expiring);
            }
        }
        result
    }

    /// Returns whether the database may send. A copy has the identity of its original, so it starts to
    /// send only if no pusher of the original is left, as after a move or a restore.
    async fn may_send(&mut self, polled: &StreamPoll) -> Result<bool, Problem> {
        let stream = self.stream.as_str();
        let copy = polled.copy;
        let answer = (*self.has_original.borrow_and_update()).filter(|(id, _)| *id == copy.id);
        // A Writer that names no erasure is too old to know of copies, and would never answer.
        let is_old_writer = (self.target.sighting()).is_some_and(|it| it.newest.is_empty());
        match answer.or(is_old_writer.then_some((copy.id, false))) {
            _ if !copy.is_new => Ok(true),
            Some((_, true)) => Err(original_is_sending(&polled.schema)),
            Some((_, false)) => {
                self.shared.database.adopt(stream, copy.id).await?;
                self.poller.hurry();
                Ok(true)
            }
            None => {
                self.shared.status.request_report(stream);
                Ok(false)
            }
        }
    }

    /// Runs a round. With `wait`, the round first waits for rows, and is idle if none come.
    async fn round(
        &mut self,
        route: &Route,
        polled: &StreamPoll,
        mut wait: Option<Duration>,
    ) -> Result<TurnOutcome, Problem> {
        let shared = self.shared;
        let stream = self.stream.clone();
        let stream = stream.as_str();
        let started_at = Instant::now();
        let Position::At(cursor) = self.target.position_to_send(route).await? else {
            return Ok(TurnOutcome::Paused);
        };
        // The eraser must not wait for the end of this round, which may wait for rows.
        self.inform_eraser();
        let mut round = Round::new(started_at >= self.search_due_at);
        let mut action = round.step(Event::Cursor(cursor));
        let cursor_name = cursor_name(&polled.database_id);
        let mut scan = Scan::new(route, &cursor_name, shared.host.read_budget());
        let mut search = None;
        let mut rows = None;
        let follows_poll = wait.is_none();
        let result = loop {
            let history = self.target.history();
            let chain = Chain {
                stream,
                database_id: &polled.database_id,
                target: &history.target,
                epoch: history.epoch,
            };
            if let Some(search) = &mut search
                && let Some(turn) = self.interrupt_search(route, search).await?
            {
                return Ok(turn);
            }
            let event = match action {
                Action::ReadCursor => match self.target.read_position(route).await? {
                    Position::At(value) => Event::Cursor(value),
                    Position::Paused => return Ok(TurnOutcome::Paused),
                },
                Action::FindSuccessor(cursor) => {
                    scan.close();
                    let erasure = self.target.sighting().map(|it| it.newest.clone());
                    let found =
                        (shared.database).find_successor(chain, cursor, erasure, wait.take());
                    let Some(found) = found.await? else {
                        return Ok(TurnOutcome::Idle);
                    };
                    rows = found.rows;
                    Event::Successor(found.successor)
                }
                Action::Append(cursor, batch) => {
                    self.append(route, polled, cursor, batch, rows.take())
                        .await?
                }
                Action::MoveCursor(base, next) => {
                    let moved =
                        self.target
                            .move_cursor(route, base, next, Bytes::new(), BTreeMap::new());
                    moved.await?
                }
                Action::Discard(name) => {
                    shared.database.discard(stream, &name).await?;
                    Event::Discarded
                }
                Action::FindChain(first) => {
                    search = Some(self.start_search("the cursor is missing"));
                    self.find_chain(route, &mut scan, first).await?
                }
                Action::ReadOffsets => {
                    search = Some(self.start_search("the database does not know the cursor"));
                    let info = get_stream(route).await?;
                    Event::Offsets(info.first_offset..info.next_offset)
                }
                Action::ReadFrom(offset) => {
                    scan.open(offset)?;
                    scan.next().await?.map_or(Event::EndOfStream, Event::Batch)
                }
                Action::ReadBatch => scan.next().await?.map_or(Event::EndOfStream, Event::Batch),
                Action::Store(cursor, batches) => {
                    self.store(chain, &cursor, &batches, search.as_mut())
                        .await?
                }
                Action::Finish(result) => break result,
            };
            action = round.step(event);
        };

        self.end_search(search, &result, started_at);
        // A wait can outlast another pusher's claim, which must then stay.
        if follows_poll && let Ok(Outcome::Sent { .. }) = result {
            self.take_over();
        }
        result.map(TurnOutcome::Round)
    }

    /// Passes the last listing of the cursors to the eraser.
    fn inform_eraser(&self) {
        if let Some(sighting) = self.target.sighting() {
            self.eraser.observe(sighting, self.target.recent_history());
        }
    }

    fn role(&self) -> Role {
        match &*self.poller.table.borrow() {
            LastPoll::Polled(polled) => polled.state.role,
            LastPoll::Unknown | LastPoll::Empty => Role::Sender,
        }
    }

    /// Claims the stream for this pusher, unless this pusher is already the stream's sender.
    fn take_over(&self) {
        if self.role() == Role::Standby {
            self.shared.database.set_role(Role::Sender);
            self.poller.claim();
        }
    }

    fn start_search(&self, cause: &str) -> SearchProgress {
        let stream = self.stream.as_str();
        tracing::warn!(stream, cause, "the outbox is reading the stream");
        self.poller.set_activity(Activity::Searching);
        self.take_over();
        SearchProgress {
            was_sender: false,
            log_due_at: Instant::now(),
            lost_count: 0,
        }
    }

    /// Logs the end of a round's search, if there was one, or delays the next search.
    fn end_search(
        &mut self,
        search: Option<SearchProgress>,
        result: &Result<Outcome, Problem>,
        started_at: Instant,
    ) {
        match (result, search) {
            (Ok(Outcome::Idle | Outcome::Sent { .. }), Some(search)) => {
                log_end_of_search(self.stream.as_str(), search.lost_count);
            }
            (Err(problem), Some(_)) if problem.reason == REVIEW_NEEDED => {
                let delay = started_at.elapsed() * SEARCH_DELAY_FACTOR;
                self.search_due_at =
                    Instant::now() + delay.clamp(SEARCH_DELAY_MIN, SEARCH_DELAY_MAX);
            }
            _ => {}
        }
    }

    /// Checks whether a search must end early, because the stream was paused or another pusher has
    /// taken over. If so, returns the outcome of the turn.
    async fn interrupt_search(
        &mut self,
        route: &Route,
        search: &mut SearchProgress,
    ) -> Result<Option<TurnOutcome>, Problem> {
        match self.role() {
            Role::Sender => search.was_sender = true,
            Role::Standby if search.was_sender => {
                return Ok(Some(TurnOutcome::Round(Outcome::Overtaken)));
            }
            Role::Standby => {}
        }
        let position = self.target.position_to_send(route).await?;
        Ok((position == Position::Paused).then_some(TurnOutcome::Paused))
    }

    async fn store(
        &self,
        chain: Chain<'_>,
        cursor: &str,
        batches: &[SentBatch],
        search: Option<&mut SearchProgress>,
    ) -> Result<Event, Problem> {
        let database = &self.shared.database;
        sleep(database.budget_delay()).await;
        let stored = database.store(chain, cursor, batches).await?;
        self.shared.status.record_advance(chain.stream);
        if let Some(search) = search {
            search.lost_count += stored.lost_count;
            if Instant::now() >= search.log_due_at {
                search.log_due_at = Instant::now() + PROGRESS_INTERVAL;
                tracing::info!(
                    stream = chain.stream,
                    batch = batches.last().and_then(|it| batch::number(&it.name)),
                    last_batch = batch::number(cursor),
                    "the database is catching up with the stream"
                );
            }
        }
        let known_count = stored.known_count;
        Ok(Event::Stored { known_count })
    }

    /// Looks for records of the chain that starts with `first`, unless the cursor exists by now.
    async fn find_chain(
        &mut self,
        route: &Route,
        scan: &mut Scan<'_>,
        first: String,
    ) -> Result<Event, Problem> {
        let missing = Position::At(String::new());
        if self.target.read_position(route).await? != missing {
            return Ok(Event::Overtaken);
        }
        let info = get_stream(route).await?;
        // The stream has lost its cursors, so skip the search. The Writer will refuse to create the
        // cursor, and its refusal explains why.
        if info.has_lost_cursors {
            return Ok(Event::ChainNotFound(first));
        }
        // The trimmed records may have been the chain's.
        let mut is_found = info.first_offset > 0;
        scan.open(info.first_offset)?;
        while !is_found && let Some(batch) = scan.next().await? {
            is_found = is_same_chain(&batch.name, &first);
        }
        scan.close();
        if self.target.read_position(route).await? != missing {
            return Ok(Event::Overtaken);
        }
        Ok(if is_found {
            Event::ChainFound
        } else {
            Event::ChainNotFound(first)
        })
    }

    /// Deletes some expired rows, and returns whether more are due. A failure does not keep new
    /// rows from being sent.
    async fn expire(&mut self, route: &Route) -> bool {
        let since = self.expiry_failure.take().map(|(_, since)| since);
        self.try_expire(route).await.unwrap_or_else(|problem| {
            if self.expiry_errors.admit(problem.reason) {
                tracing::warn!(
                    stream = self.stream.as_str(),
                    error = problem.message.as_str(),
                    "cannot delete old rows of the outbox"
                );
                problem.warn_of_commands(Some(self.stream.as_str()));
            }
            if problem.reason == "DATABASE" {
                self.expiry_failure = Some((problem, since.unwrap_or_else(Instant::now)));
            }
            false
        })
    }

    async fn try_expire(&mut self, route: &Route) -> Result<bool, Problem> {
        let mut info = get_stream(route).await?;
        if !self.archive.has_goal(&info) {
            let Position::At(cursor) = self.target.read_position(route).await? else {
                return Ok(false);
            };
            let after = get_stream(route).await?;
            self.archive.set_goal(&info, cursor, &after);
            info = after;
        }
        let Some(archived) = self.archive.archived(&info) else {
            return Ok(false);
        };
        let database = &self.shared.database;
        let has_more = database
            .expire(self.stream.as_str(), archived.to_owned())
            .await?;
        if !has_more {
            self.archive.clear();
        }
        Ok(has_more)
    }

    /// Reports the outcome of a turn to the poller, the status and the log.
    fn report(&mut self, result: &Result<TurnOutcome, Problem>, has_route: bool) {
        let stream = self.stream.as_str();
        let cursor = self.target.last_value();
        let has_advanced = (cursor.zip(self.last_cursor.as_deref())).is_some_and(|(a, b)| a != b);
        let (state, activity) = match result {
            Ok(TurnOutcome::Paused) => (LoggedState::Paused, Activity::Blocked),
            Ok(TurnOutcome::NoDatabase) | Err(_) => (LoggedState::Nothing, Activity::Blocked),
            Ok(TurnOutcome::Idle | TurnOutcome::Round(Outcome::Idle | Outcome::Sent { .. })) => {
                (LoggedState::Sending, Activity::Ready)
            }
            Ok(_) if has_advanced => (LoggedState::Sending, Activity::Ready),
            // Keep the logged state, because sending the waiting rows may still fail.
            Ok(
                TurnOutcome::Waited
                | TurnOutcome::Expiring
                | TurnOutcome::Round(Outcome::Overtaken),
            ) => (self.logged_state, Activity::Ready),
        };
        self.inform_eraser();
        if let Some(cursor) = cursor {
            self.poller.set_cursor(cursor);
            self.last_cursor = Some(cursor.to_owned());
        }
        if has_advanced {
            self.shared.status.record_advance(stream);
        }
        let refusals = [Reason::Denied, Reason::NotFound].map(|it| it.as_str_name());
        self.is_permitted &= !result
            .as_ref()
            .is_err_and(|it| refusals.contains(&it.reason));
        self.poller.set_activity(activity);

        let warning = match &*self.poller.table.borrow() {
            LastPoll::Polled(polled) => polled.warning.clone(),
            LastPoll::Unknown | LastPoll::Empty => None,
        };
        let warning = warning.or_else(|| self.backfill_failure.clone());
        let uptime = self.shared.started_at.elapsed();
        match (result, &warning) {
            (Err(it), _) if is_part_of_start(it, has_route, uptime) => {}
            (Err(problem), _) => self.errors.warn(Some(stream), problem),
            (Ok(_), Some(problem)) => self.errors.warn_while_sending(stream, problem),
            (Ok(_), None) => self.errors.clear(),
        }
        let is_paused = self.target.is_paused();
        let expiry_error = (self.expiry_failure.clone())
            .filter(|(_, since)| since.elapsed() >= EXPIRY_GRACE_PERIOD)
            .map(|(problem, _)| problem);
        let error = result.clone().err().or(warning).or(expiry_error);
        let error = error.or_else(|| self.eraser.failure());
        self.shared
            .status
            .set_sender_status(stream, is_paused, error);

        match state {
            _ if state == self.logged_state => {}
            LoggedState::Paused => tracing::info!(stream, "the outbox is paused"),
            LoggedState::Sending => tracing::info!(stream, "the outbox is sending"),
            LoggedState::Nothing => {}
        }
        self.logged_state = state;
    }
}

fn review_command(route: &Route) -> String {
    Command::new("outbox review", &route.stream).line()
}

/// Adds the command to a problem that a review solves.
fn offer_review(problem: Problem, route: &Route) -> Problem {
    let has_remedy = [REVIEW_NEEDED, ROWS_EXPIRED].contains(&problem.reason);
    problem.with_commands(has_remedy.then(|| review_command(route)))
}

/// Returns whether a normal start can have this problem, so that the problem needs no warning yet.
fn is_part_of_start(problem: &Problem, has_route: bool, uptime: Duration) -> bool {
    let grace_period = if has_route {
        STARTUP_GRACE_PERIOD
    } else {
        ROUTE_GRACE_PERIOD
    };
    let is_new_stream = problem.reason == Reason::NotFound.as_str_name();
    uptime < grace_period && (problem.is_transient() || is_new_stream)
}

fn log_end_of_search(stream: &str, lost_count: u64) {
    tracing::info!(stream, "the database matches the stream again");
    if lost_count > 0 {
        tracing::warn!(
            stream,
            records = lost_count,
            guide = "docs/guides/fix-the-outbox.md#deal-with-lost-transactions",
            "the database has lost the transactions of records, which pyramid_outbox_lost lists"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_outbox_waits_quietly_for_its_route() {
        for (reason, has_route, seconds, is_quiet) in [
            ("NOT_FOUND", false, 119, true),
            ("NOT_FOUND", false, 120, false),
            ("NOT_FOUND", true, 9, true),
            ("NOT_FOUND", true, 10, false),
            ("UNAVAILABLE", true, 9, true),
            ("DENIED", true, 0, false),
        ] {
            let uptime = Duration::from_secs(seconds);
            let found = is_part_of_start(&Problem::new(reason, ""), has_route, uptime);
            assert_eq!(found, is_quiet, "{reason} after {seconds} s");
        }
    }
}
