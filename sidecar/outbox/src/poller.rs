//! [`Poller`]: asks the database about all streams in one query, and passes the result to their senders.
//!
//! The poller polls a stream often only if the database names this pusher as the stream's sender, and
//! the sender is not waiting for rows in the database. All polls stay within the pusher's budget of database time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::Config;
use crate::backfill::{Capture, CaptureState};
use crate::database::{Database, Poll, PolledStream};
use crate::duty::{Role, TableState};
use crate::problem::{Problem, ProblemLog};
use crate::shared::Shared;
use crate::status::{Backlog, CopyState, DatabaseBacklog, NamedSender, Status, StreamBacklog};

/// The interval of a sender's polls in a quiet outbox.
const IDLE_INTERVAL: Duration = Duration::from_millis(125);
/// The interval of the polls that cover all streams, and count their unsent rows.
const SENDER_BACKLOG_INTERVAL: Duration = Duration::from_secs(1);
const STANDBY_INTERVAL: Duration = Duration::from_secs(2);
/// The outboxes of other schemas are counted once in this many polls of the backlog.
const OTHER_OUTBOXES_FACTOR: u32 = 5;
/// Another pusher's claim no longer counts once the claim and the stream's last batch have not
/// changed for this long.
const CLAIM_STALL_MAX: Duration = Duration::from_secs(10);
/// The interval of a stopping pusher's polls is this part of the time since the stop, within limits.
const STOP_TIME_DIVISOR: u32 = 4;
const STOP_INTERVAL_MIN: Duration = Duration::from_millis(15);
const STOP_INTERVAL_MAX: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A network policy may admit a new Pod late, and the application may still have to migrate the
/// database. For this long after the start, a poller that has never succeeded logs no warning.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// A sender scans for rows below the bounds again after this time, or after `SCAN_INTERVAL_FACTOR`
/// times the duration of the last scan if that is longer.
const SCAN_INTERVAL_MIN: Duration = Duration::from_secs(60);
const SCAN_INTERVAL_FACTOR: u32 = 200;
/// A standby scans this many times less often.
const STANDBY_SCAN_FACTOR: u32 = 25;

/// How long the pusher still counts as throttled after a wait, so that a scrape of the metrics sees
/// the throttling.
const THROTTLED_TIME_MIN: Duration = Duration::from_secs(30);
const UNSERVED_REMEDY: &str = "add it to the outbox's streams, or correct the column stream of \
    its rows in pyramid_outbox";
const OTHER_OUTBOX_REMEDY: &str = "the rows are in the outbox of another schema; run a pusher \
    whose URL has schema=SCHEMA, and list the stream without the schema";

/// What the last poll of a stream has found.
#[derive(Clone, Debug)]
pub(crate) enum LastPoll {
    /// There was no poll yet, or the last poll has failed.
    Unknown,
    /// The outbox has no rows and no identity.
    Empty,
    Polled(Box<StreamPoll>),
}

#[derive(Clone, Debug)]
pub(crate) struct StreamPoll {
    pub(crate) database_id: String,
    pub(crate) copy: CopyState,
    pub(crate) schema: String,
    pub(crate) state: TableState,
    /// The start of the poll.
    pub(crate) at: Instant,
    /// A problem that does not stop this database from sending.
    pub(crate) warning: Option<Problem>,
    pub(crate) capture: Option<CaptureState>,
}

/// What a sender is doing, as far as the poller needs to know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    /// The sender is starting or paused, or its last turn has failed.
    Blocked,
    Ready,
    /// The sender is searching the stream. The cursor does not move during a search, so the poller
    /// renews the claim to show progress.
    Searching,
}

#[derive(Debug)]
struct SenderState {
    activity: Activity,
    /// The last known value of the cursor, from which the poll counts the unsent rows.
    cursor: Option<String>,
    is_waiting: bool,
    wants_claim: bool,
    wants_poll: bool,
}

/// A sender's side of the poller.
#[derive(Clone)]
pub(crate) struct PollerLink {
    /// Every poll of the stream counts as a change.
    pub(crate) table: watch::Receiver<LastPoll>,
    state: Arc<Mutex<SenderState>>,
    wake: Arc<Notify>,
    hurried: Arc<Notify>,
}

impl PollerLink {
    /// Asks for a poll of all streams now, and ends the delay of the poller or the sender after a failure.
    pub(crate) fn hurry(&self) {
        self.state.lock().wants_poll = true;
        self.wake.notify_one();
        self.hurried.notify_one();
    }

    /// Returns what [`Self::hurry`] notifies.
    pub(crate) fn hurried(&self) -> Arc<Notify> {
        Arc::clone(&self.hurried)
    }

    pub(crate) fn set_activity(&self, activity: Activity) {
        let mut state = self.state.lock();
        if state.activity != activity {
            self.wake.notify_one();
        }
        state.activity = activity;
    }

    pub(crate) fn set_cursor(&self, cursor: &str) {
        self.state.lock().cursor = Some(cursor.to_owned());
    }

    /// Sets whether the sender waits for rows in the database, and so needs no frequent polls.
    pub(crate) fn set_waiting(&self, is_waiting: bool) {
        let was_waiting = std::mem::replace(&mut self.state.lock().is_waiting, is_waiting);
        if was_waiting != is_waiting {
            self.wake.notify_one();
        }
    }

    /// Asks the poller to claim each stream whose sender is not blocked.
    pub(crate) fn claim(&self) {
        self.state.lock().wants_claim = true;
        self.wake.notify_one();
    }
}

struct Stream {
    name: String,
    table: watch::Sender<LastPoll>,
    state: Arc<Mutex<SenderState>>,
    role: Role,
    capture: Option<Capture>,
    needs_expiry: bool,
    is_stopped: bool,
    copy: CopyState,
    polled_at: Instant,
}

impl Stream {
    fn is_sending(&self) -> bool {
        self.role == Role::Sender && self.state.lock().activity != Activity::Blocked
    }

    /// Returns when this stream needs its next frequent poll, or `None` if the polls of the backlog
    /// are enough.
    fn due_at(&self) -> Option<Instant> {
        let is_waiting = self.state.lock().is_waiting;
        (self.is_sending() && !is_waiting).then(|| self.polled_at + IDLE_INTERVAL)
    }

    /// Passes the result of a poll that has started at `at` to the sender.
    fn publish(&mut self, own_name: &str, poll: &Poll, polled: &PolledStream, at: Instant) {
        self.polled_at = at;
        self.role = match &polled.sender {
            Some(sender) if sender != own_name => Role::Standby,
            Some(_) | None => Role::Sender,
        };
        // Only a poll with the backlog looks at the old rows.
        if polled.backlog.is_some() {
            self.capture.clone_from(&polled.capture);
            self.needs_expiry = polled.table.needs_expiry;
            self.is_stopped = polled.table.is_stopped;
        }
        self.copy = poll.copy.unwrap_or(self.copy);
        // Claim a stream that has no sender, unless the outbox has no identity. Such an outbox may
        // ignore the claim, and the poller would then repeat the claim without a pause.
        if polled.sender.is_none() && poll.database_id.is_some() {
            self.state.lock().wants_claim = true;
        }
        let Some(database_id) = poll.database_id.clone() else {
            self.table.send_replace(LastPoll::Empty);
            return;
        };
        self.table
            .send_replace(LastPoll::Polled(Box::new(StreamPoll {
                database_id,
                copy: self.copy,
                schema: poll.schema.clone(),
                state: TableState {
                    is_stopped: self.is_stopped,
                    role: self.role,
                    needs_expiry: self.needs_expiry,
                    ..polled.table.clone()
                },
                at,
                warning: (polled.warning.clone())
                    .or_else(|| self.capture.as_ref()?.problem.clone()),
                capture: self.capture.as_ref().map(|it| it.state),
            })));
    }
}

/// The last counts of the outboxes in other schemas.
#[derive(Default)]
struct OtherOutboxes {
    counted_at: Option<Instant>,
    streams: BTreeMap<String, StreamBacklog>,
    uncounted_place: Option<String>,
}

/// For each stream that this pusher does not send: the time of its claim and its last batch, and
/// since when both are unchanged.
#[derive(Default)]
struct OtherClaims(BTreeMap<String, ([Option<String>; 2], Instant)>);

impl OtherClaims {
    /// Returns whether another pusher sends the stream. A killed pusher leaves its claim behind, so
    /// a claim counts only while it is renewed or the stream gets new batches.
    fn track(&mut self, name: &str, polled: &PolledStream) -> NamedSender {
        let progress = [&polled.table.claimed_at, &polled.table.last_batch].map(Clone::clone);
        let since = match self.0.get(name) {
            Some((before, since)) if *before == progress => *since,
            Some(_) | None => Instant::now(),
        };
        self.0.insert(name.to_owned(), (progress, since));
        if polled.sender.is_some() && since.elapsed() < CLAIM_STALL_MAX {
            NamedSender::Other
        } else {
            NamedSender::None
        }
    }

    /// Does the same for an outbox in another schema, whose cursor this pusher cannot read. An idle
    /// sender there would look like a killed sender until its batches are archived, so only waiting
    /// rows prove a stall.
    fn track_in_other_schema(&mut self, name: &str, polled: &PolledStream) -> NamedSender {
        if polled.sender.is_some() && !polled.table.has_waiting_rows {
            self.0.remove(name);
            return NamedSender::Other;
        }
        self.track(name, polled)
    }
}

pub(crate) struct Poller<'a> {
    database: &'a Database,
    status: &'a Status,
    stop: &'a CancellationToken,
    lets_database_be_dropped: bool,
    /// The name of this pusher in the database.
    name: String,
    streams: Vec<Stream>,
    wake: Arc<Notify>,
    started_at: Instant,
    database_id: Option<String>,
    /// The start of the last poll of all streams, unless a call has failed since.
    backlog_polled_at: Option<Instant>,
    /// The end and the duration of the last scan.
    last_scan: Option<(Instant, Duration)>,
    other_outboxes: OtherOutboxes,
    other_claims: OtherClaims,
    /// The log of the failures before the first successful poll. That poll sets it to `None`.
    startup_errors: Option<ProblemLog>,
    errors: ProblemLog,
    unserved: ProblemLog,
    throttling: ProblemLog,
}

impl<'a> Poller<'a> {
    /// Returns a poller, and a link for each stream of `config`.
    pub(crate) fn new(shared: &'a Shared, config: &Config) -> (Self, Vec<PollerLink>) {
        let wake = Arc::new(Notify::new());
        let connect = |name: String| {
            let state = Arc::new(Mutex::new(SenderState {
                activity: Activity::Blocked,
                cursor: None,
                is_waiting: false,
                // A new pusher claims its streams, because in a rollout the newest Pod stays the
                // longest.
                wants_claim: true,
                wants_poll: false,
            }));
            let (table, receiver) = watch::channel(LastPoll::Unknown);
            let link = PollerLink {
                table: receiver,
                state: Arc::clone(&state),
                wake: Arc::clone(&wake),
                hurried: Arc::default(),
            };
            let stream = Stream {
                name,
                table,
                state,
                role: Role::Standby,
                capture: None,
                needs_expiry: false,
                is_stopped: false,
                copy: CopyState::default(),
                polled_at: Instant::now(),
            };
            (stream, link)
        };
        let names = config.streams.iter().map(ToString::to_string);
        let (streams, links) = names.map(connect).unzip();
        let poller = Self {
            database: &shared.database,
            status: &shared.status,
            stop: &shared.stop,
            lets_database_be_dropped: config.lets_database_be_dropped,
            name: format!("{:016x}", shared.instance),
            streams,
            wake,
            started_at: Instant::now(),
            database_id: None,
            backlog_polled_at: None,
            last_scan: None,
            other_outboxes: OtherOutboxes::default(),
            other_claims: OtherClaims::default(),
            startup_errors: Some(ProblemLog::default()),
            errors: ProblemLog::default(),
            unserved: ProblemLog::default(),
            throttling: ProblemLog::default(),
        };
        (poller, links)
    }

    /// Polls forever. After the stop, the poller claims no stream, and each poll counts the unsent
    /// rows.
    pub(crate) async fn run(&mut self) {
        let stop = self.stop;
        while !stop.is_cancelled() {
            if let Err(problem) = self.poll().await {
                self.report_failure(problem);
                let delay = timeout(RETRY_DELAY, self.wait_until_hurried());
                stop.run_until_cancelled(delay).await;
            }
            stop.run_until_cancelled(self.wait()).await;
        }
        let stopped_at = Instant::now();
        self.other_outboxes.counted_at = None;
        loop {
            self.backlog_polled_at = None;
            if let Err(problem) = self.poll().await {
                self.report_failure(problem);
            }
            let interval = stopped_at.elapsed() / STOP_TIME_DIVISOR;
            sleep(interval.clamp(STOP_INTERVAL_MIN, STOP_INTERVAL_MAX)).await;
        }
    }

    /// Hands this pusher's streams to the other pushers.
    pub(crate) async fn release(&self) {
        let own = self.names(|stream, _| stream.role == Role::Sender);
        if !own.is_empty()
            && let Err(problem) = self.database.claim(&own, None, Some(&self.name)).await
        {
            tracing::debug!(error = problem.message, "cannot hand the outbox over");
        }
    }

    /// Returns the role that selects the budget. A blocked sender keeps its role here, so that it
    /// has the budget to resume quickly.
    fn budget_role(&self) -> Role {
        let is_named = self.streams.iter().any(|it| it.role == Role::Sender);
        if is_named {
            Role::Sender
        } else {
            Role::Standby
        }
    }

    /// Returns the role that selects the intervals of the polls. A blocked sender counts as a
    /// standby.
    fn polling_role(&self) -> Role {
        let is_sender = self.streams.iter().any(Stream::is_sending);
        if is_sender {
            Role::Sender
        } else {
            Role::Standby
        }
    }

    fn names(&self, filter: impl Fn(&Stream, &SenderState) -> bool) -> Vec<&str> {
        let streams = self.streams.iter();
        let chosen = streams.filter(|it| filter(it, &it.state.lock()));
        chosen.map(|it| it.name.as_str()).collect()
    }

    fn wants_claim(&self) -> bool {
        let wanted = self.names(|_, it| it.wants_claim && it.activity != Activity::Blocked);
        !wanted.is_empty()
    }

    fn wants_poll(&self) -> bool {
        self.streams.iter().any(|it| it.state.lock().wants_poll)
    }

    async fn wait_until_hurried(&self) {
        while !self.wants_poll() {
            self.wake.notified().await;
        }
    }

    fn backlog_interval(&self) -> Duration {
        match self.polling_role() {
            Role::Sender => SENDER_BACKLOG_INTERVAL,
            Role::Standby => STANDBY_INTERVAL,
        }
    }

    fn backlog_due_at(&self) -> Instant {
        self.backlog_polled_at
            .map_or(self.started_at, |it| it + self.backlog_interval())
    }

    /// Waits until a poll is due, and the budget allows it.
    async fn wait(&mut self) {
        while !self.wants_claim() && !self.wants_poll() {
            let streams = self.streams.iter().filter_map(Stream::due_at);
            let due_at = streams.fold(self.backlog_due_at(), Instant::min);
            tokio::select! {
                () = sleep_until(due_at) => break,
                () = self.wake.notified() => {}
            }
        }
        let delay = self.database.budget_delay();
        if delay > IDLE_INTERVAL {
            self.report_throttling(delay);
        }
        // If a standby wants to take over, end the wait. The standby then has a sender's larger
        // budget.
        let waited = sleep(delay);
        let claimed = async {
            while self.budget_role() == Role::Sender || !self.wants_claim() {
                self.wake.notified().await;
            }
        };
        tokio::select! {
            () = waited, if !delay.is_zero() => {}
            () = claimed, if !delay.is_zero() => {}
            else => {}
        }
    }

    async fn poll(&mut self) -> Result<(), Problem> {
        let mut with_backlog = self.backlog_due_at() <= Instant::now();
        for stream in &self.streams {
            with_backlog |= std::mem::take(&mut stream.state.lock().wants_poll);
        }
        // Claim only after a successful poll, so that an older revision of the SQL gets no write.
        if self.backlog_polled_at.is_some() {
            with_backlog |= self.claim(with_backlog).await?;
        }

        let started_at = Instant::now();
        // Streams that are nearly due share the poll.
        let horizon = started_at + IDLE_INTERVAL / 2;
        let is_due = |it: &Stream| with_backlog || it.due_at().is_some_and(|at| at < horizon);
        let due: Vec<_> = self.streams.iter().map(is_due).collect();
        let other_cursors = with_backlog.then(|| self.status.other_cursors());
        let other_cursors = other_cursors.unwrap_or_default();
        let others = other_cursors.iter();
        let arguments: Vec<_> = (self.streams.iter().zip(&due))
            .filter(|(_, is_due)| **is_due)
            .map(|(it, _)| (it.name.as_str(), it.state.lock().cursor.clone()))
            .chain(others.map(|(stream, cursor)| (stream.as_str(), Some(cursor.clone()))))
            .collect();
        if arguments.is_empty() {
            return Ok(());
        }
        let poll = self.database.poll(&arguments, with_backlog).await?;
        self.check_identity(&poll);
        let streams = (self.streams.iter_mut().zip(due)).filter(|(_, is_due)| *is_due);
        for ((stream, _), polled) in streams.zip(&poll.streams) {
            stream.publish(&self.name, &poll, polled, started_at);
        }
        self.database.set_role(self.budget_role());

        if with_backlog {
            self.backlog_polled_at = Some(started_at);
            self.count_other_outboxes().await;
            self.report_backlog(poll, &other_cursors, started_at);
            self.scan().await?;
            if self.lets_database_be_dropped {
                self.database.close_if_dropped().await?;
            }
        }
        Ok(())
    }

    /// Claims the streams if a sender has asked for that. Otherwise, if `may_renew` is set, renews
    /// the claims of searching senders. Returns whether the roles may have changed.
    async fn claim(&self, may_renew: bool) -> Result<bool, Problem> {
        let name = Some(self.name.as_str());
        if self.wants_claim() {
            let unblocked = self.names(|_, it| it.activity != Activity::Blocked);
            let clear_request = |stream: &Stream| {
                let mut state = stream.state.lock();
                state.wants_claim &= state.activity == Activity::Blocked;
            };
            self.streams.iter().for_each(clear_request);
            self.database.claim(&unblocked, name, None).await?;
            return Ok(true);
        }
        let searching = self.names(|_, it| it.activity == Activity::Searching);
        if may_renew && !searching.is_empty() {
            self.database.claim(&searching, name, name).await?;
        }
        Ok(false)
    }

    fn check_identity(&mut self, poll: &Poll) {
        if poll.database_id == self.database_id {
            return;
        }
        if let Some(old_identity) = self.database_id.take() {
            tracing::warn!(
                old_identity,
                "the outbox was emptied or replaced, which destroys its unsent rows; new rows are \
                 sent under a new identity"
            );
        }
        self.database_id.clone_from(&poll.database_id);
        if self.database_id.is_none() {
            // The outbox is empty and has no identity, as after a new migration. A claim draws the
            // identity.
            for stream in &self.streams {
                stream.state.lock().wants_claim = true;
            }
        }
    }

    /// Looks for rows below the bounds if that is due.
    async fn scan(&mut self) -> Result<(), Problem> {
        let is_due = match (self.last_scan, self.polling_role()) {
            (None, role) => role == Role::Sender,
            (Some((ended_at, time)), role) => {
                let interval = SCAN_INTERVAL_MIN.max(time * SCAN_INTERVAL_FACTOR);
                let factor = match role {
                    Role::Sender => 1,
                    Role::Standby => STANDBY_SCAN_FACTOR,
                };
                ended_at.elapsed() >= interval * factor
            }
        };
        let unblocked = self.names(|_, it| it.activity != Activity::Blocked);
        if !is_due || unblocked.is_empty() {
            return Ok(());
        }
        let started_at = Instant::now();
        let result = self.database.scan(&unblocked).await;
        self.last_scan = Some((Instant::now(), started_at.elapsed()));
        for (stream, rows) in result? {
            tracing::warn!(
                stream,
                rows,
                "rows waited below the bound of the outbox's scans, and are sent late"
            );
        }
        Ok(())
    }

    fn report_throttling(&mut self, delay: Duration) {
        let until = Instant::now() + delay + THROTTLED_TIME_MIN;
        self.status.set_throttled_until(until);
        if self.throttling.admit("throttled") {
            tracing::warn!(
                delay_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX),
                guide = "docs/guides/outbox.md#the-load-on-your-database",
                "the outbox polls less often, because its queries are expensive"
            );
        }
    }

    /// Counts the rows of the outboxes that this pusher does not send, if that is due.
    async fn count_other_outboxes(&mut self) {
        let interval = self.backlog_interval() * OTHER_OUTBOXES_FACTOR;
        let counted_at = self.other_outboxes.counted_at;
        if counted_at.is_some_and(|it| it.elapsed() < interval) {
            return;
        }
        let mut found = OtherOutboxes {
            counted_at: Some(Instant::now()),
            ..OtherOutboxes::default()
        };
        for (schema, streams) in self.database.poll_other_outboxes().await {
            let mut is_counted = streams.is_some();
            for polled in streams.into_iter().flatten() {
                let name = format!("{schema}.{}", polled.stream);
                let sender = self.other_claims.track_in_other_schema(&name, &polled);
                let counted = stream_backlog(&polled, sender, false);
                is_counted &= !has_uncounted_late_rows(&polled, counted);
                found.streams.insert(name, counted);
            }
            if !is_counted {
                let place = format!("schema {schema}");
                found.uncounted_place.get_or_insert(place);
            }
        }
        self.other_outboxes = found;
    }

    fn report_backlog(
        &mut self,
        poll: Poll,
        other_cursors: &BTreeMap<String, String>,
        at: Instant,
    ) {
        self.startup_errors = None;
        self.errors.clear();
        let mut streams = BTreeMap::new();
        let mut uncounted_place = self.other_outboxes.uncounted_place.clone();
        for (place, polled) in poll.streams.into_iter().enumerate() {
            let is_own = place < self.streams.len();
            let sender = match &polled.sender {
                _ if !is_own => self.other_claims.track(&polled.stream, &polled),
                Some(name) if *name == self.name => NamedSender::This,
                Some(_) => NamedSender::Other,
                None => NamedSender::None,
            };
            // If another pusher has taken the stream over, the cursor that this pusher has read is
            // outdated.
            let has_cursor =
                sender == NamedSender::None && other_cursors.contains_key(&polled.stream);
            let counted = stream_backlog(&polled, sender, is_own || has_cursor);
            if has_uncounted_late_rows(&polled, counted) {
                uncounted_place.get_or_insert(format!("stream {}", polled.stream));
            }
            streams.insert(polled.stream, counted);
        }
        let other_outboxes = self.other_outboxes.streams.clone();
        self.other_claims
            .0
            .retain(|name, _| streams.contains_key(name) || other_outboxes.contains_key(name));
        self.status.set_poll_result(Ok(DatabaseBacklog {
            at,
            database_id: poll.database_id,
            copy: poll.copy.unwrap_or_default(),
            streams,
            other_outboxes,
            uncounted_place,
        }));

        if self.status.unserved_streams().is_empty() || !self.unserved.admit("unserved") {
            return;
        }
        self.log_unserved();
    }

    pub(crate) fn log_unserved(&self) {
        for stream in self.status.unserved_streams() {
            let remedy = if self.other_outboxes.streams.contains_key(&stream) {
                OTHER_OUTBOX_REMEDY
            } else {
                UNSERVED_REMEDY
            };
            tracing::warn!(
                stream,
                remedy,
                guide = "docs/guides/fix-the-outbox.md#rows-for-another-stream",
                "rows wait for a stream that this outbox does not send"
            );
        }
    }

    fn report_failure(&mut self, problem: Problem) {
        self.backlog_polled_at = None;
        match &mut self.startup_errors {
            Some(log) if self.started_at.elapsed() < STARTUP_GRACE_PERIOD => log.info(&problem),
            Some(_) | None => self.errors.warn(None, &problem),
        }
        self.status.set_poll_result(Err(problem));
        for stream in &self.streams {
            stream.table.send_replace(LastPoll::Unknown);
        }
    }
}

/// Returns the backlog of a stream. Without the stream's cursor, the poll counts every batch that
/// is not known to be archived, although the batch may have been sent. The backlog then counts as
/// unknown, unless rows are certainly waiting, lost or withheld.
fn stream_backlog(polled: &PolledStream, sender: NamedSender, has_cursor: bool) -> StreamBacklog {
    let has_losses = polled.backlog.is_some_and(Backlog::needs_attention);
    let is_known = has_cursor || polled.table.has_waiting_rows || has_losses;
    let backlog = polled.backlog.filter(|_| is_known);
    StreamBacklog { backlog, sender }
}

/// Returns whether a stream without a sender may have late rows, although its backlog is unknown.
fn has_uncounted_late_rows(polled: &PolledStream, counted: StreamBacklog) -> bool {
    let is_late = polled.backlog.is_some_and(|it| it.to_report().is_late());
    is_late && counted.backlog.is_none() && counted.sender == NamedSender::None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sender_of_another_outbox_stalls_only_if_rows_wait() {
        let mut claims = OtherClaims::default();
        for (sender, has_waiting_rows, expected) in [
            (Some("pod"), false, NamedSender::Other),
            (Some("pod"), false, NamedSender::Other),
            (Some("pod"), true, NamedSender::Other),
            (Some("pod"), true, NamedSender::None),
            (None, false, NamedSender::None),
        ] {
            let polled = PolledStream {
                stream: "orders".to_owned(),
                sender: sender.map(str::to_owned),
                table: TableState {
                    has_waiting_rows,
                    ..TableState::default()
                },
                backlog: None,
                warning: None,
                capture: None,
            };
            let found = claims.track_in_other_schema("tenant.orders", &polled);
            assert_eq!(found, expected);
            tokio::time::advance(CLAIM_STALL_MAX).await;
        }
    }
}
