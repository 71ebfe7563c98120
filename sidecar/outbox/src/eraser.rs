//! [`Eraser`]: applies the erasures of one stream to its rows, also while sending is paused. See
//! `docs/decisions/0073-erasing-copies.md`.
//!
//! The sender's listings show the stream's newest erasure, and the polls show the database's
//! [`Ledger`]. If the two differ, the eraser runs a `check` and a `sweep`. The two run beside each other,
//! so that a long sweep keeps no check, and thus no row, waiting.

mod check;
mod gaps;
mod sweep;
mod verdict;
mod visit;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join;
use pyramid_protocol::outbox::ERASURE_WITNESS_TIME;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use self::visit::Visit;
use crate::duty::Role;
use crate::ledger::Ledger;
use crate::poller::{LastPoll, PollerLink, StreamPoll};
use crate::problem::{Problem, ProblemLog};
use crate::shared::Shared;
use crate::sighting::Sighting;
use crate::stream::History;

/// A standby does the work if no pusher has renewed its claim for this long.
const TAKEOVER_DELAY: Duration = Duration::from_secs(3);
/// The delay after an attempt that has failed, or has found nothing that it could do.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often the eraser looks whether a person has settled the doubtful rows.
const DOUBT_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Duty {
    Check,
    /// Also completes erasures, and corrects their acknowledgement.
    Sweep,
}

#[derive(Debug, Default)]
struct Observations {
    sighting: Option<Sighting>,
    history: History,
    /// When each erasure was last seen to be the newest one.
    newest_at: BTreeMap<String, Instant>,
    /// Why the check has failed, while the stream waits for it.
    failure: Option<Problem>,
}

impl Observations {
    fn is_due(&self, duty: Duty, ledger: &Ledger) -> bool {
        let History { target, epoch, .. } = &self.history;
        let is_known = |it: &&Sighting| !it.newest.is_empty() && !target.is_empty();
        let Some(sighting) = self.sighting.as_ref().filter(is_known) else {
            return false;
        };
        match duty {
            Duty::Check => ledger.needs_check(&sighting.newest, target, *epoch),
            Duty::Sweep => {
                let ack = ledger.new_ack(target, self.history.stream_id, &sighting.ack);
                ack.is_some() || (ledger.is_for(target) && ledger.completed != ledger.checked)
            }
        }
    }
}

/// A sender's side of its eraser.
#[derive(Clone)]
pub(crate) struct EraserLink(watch::Sender<Observations>);

impl EraserLink {
    /// Records a listing of the cursors, and the history if that was read too.
    pub(crate) fn observe(&self, sighting: &Sighting, history: Option<&History>) {
        self.0.send_if_modified(|it| {
            let last = it.sighting.as_ref();
            if last.is_some_and(|last| last.at >= sighting.at) {
                return false;
            }
            let is_new = last.is_none_or(|last| last.newest != sighting.newest);
            it.newest_at
                .retain(|_, at| at.elapsed() < ERASURE_WITNESS_TIME);
            it.newest_at.insert(sighting.newest.clone(), sighting.at);
            it.sighting = Some(sighting.clone());
            if let Some(history) = history {
                it.history.clone_from(history);
            }
            is_new
        });
    }

    pub(crate) fn failure(&self) -> Option<Problem> {
        self.0.borrow().failure.clone()
    }

    fn set_failure(&self, failure: Option<Problem>) {
        self.0.send_if_modified(|it| {
            it.failure = failure;
            false
        });
    }

    /// Returns whether all erasures after this one have only just been requested. That holds only once,
    /// because a second check of the same erasures is that of a database which has gone back.
    fn take_witness(&self, erasure: &str) -> bool {
        let mut seen_at = None;
        self.0.send_if_modified(|it| {
            seen_at = it.newest_at.remove(erasure);
            false
        });
        seen_at.is_some_and(|it| it.elapsed() < ERASURE_WITNESS_TIME)
    }
}

pub(crate) struct Eraser<'a> {
    shared: &'a Shared,
    stream: &'a str,
    poller: PollerLink,
    link: EraserLink,
}

impl<'a> Eraser<'a> {
    pub(crate) fn new(shared: &'a Shared, stream: &'a str, poller: PollerLink) -> Self {
        Self {
            shared,
            stream,
            poller,
            link: EraserLink(watch::Sender::default()),
        }
    }

    pub(crate) fn link(&self) -> EraserLink {
        self.link.clone()
    }

    /// Never returns.
    pub(crate) async fn run(self) {
        join(self.serve(Duty::Check), self.serve(Duty::Sweep)).await;
    }

    async fn serve(&self, duty: Duty) {
        let mut errors = ProblemLog::default();
        loop {
            let polled = self.wait_until_due(duty).await;
            let ledger = &polled.state.erasures;
            let result = match duty {
                Duty::Check => self.check(&polled.database_id).boxed().await,
                Duty::Sweep => self.sweep(&polled.database_id).boxed().await,
            };
            if duty == Duty::Check {
                self.link.set_failure(result.clone().err());
            }
            match result {
                Ok(true) => continue,
                Ok(false) if duty == Duty::Sweep && ledger.swept == ledger.checked => {
                    let has_changed = |it: &LastPoll| !matches!(it, LastPoll::Polled(it) if it.state.erasures == *ledger);
                    let mut table = self.poller.table.clone();
                    drop(timeout(DOUBT_INTERVAL, table.wait_for(has_changed)).await);
                    continue;
                }
                Err(problem) if !problem.is_transient() && errors.admit(problem.reason) => {
                    tracing::warn!(
                        stream = self.stream,
                        error = problem.message.as_str(),
                        "cannot apply an erasure to the outbox"
                    );
                    problem.warn_of_commands(Some(self.stream));
                }
                Ok(false) | Err(_) => {}
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Waits until there may be work that no other pusher is doing.
    async fn wait_until_due(&self, duty: Duty) -> StreamPoll {
        let mut table = self.poller.table.clone();
        let mut observations = self.link.0.subscribe();
        let mut stall: Option<(Option<String>, Instant)> = None;
        loop {
            let due = match &*table.borrow_and_update() {
                LastPoll::Polled(polled) if !polled.copy.is_new => {
                    let observed = observations.borrow_and_update();
                    let is_due = observed.is_due(duty, &polled.state.erasures);
                    is_due.then(|| polled.clone())
                }
                LastPoll::Polled(_) | LastPoll::Unknown | LastPoll::Empty => None,
            };
            let claimed_at = due.as_ref().map(|it| &it.state.claimed_at);
            stall.take_if(|(before, _)| claimed_at != Some(&*before));
            if let Some(polled) = due {
                let now = (polled.state.claimed_at.clone(), Instant::now());
                let (_, since) = stall.get_or_insert(now);
                if polled.state.role == Role::Sender || since.elapsed() >= TAKEOVER_DELAY {
                    return *polled;
                }
            } else if duty == Duty::Check {
                self.link.set_failure(None);
            }
            tokio::select! {
                _ = table.changed() => {}
                _ = observations.changed() => {}
            }
        }
    }

    async fn visit(&self, database_id: &str) -> Result<Visit<'a>, Problem> {
        let visit = Visit::start(self.shared, self.stream, database_id).await?;
        self.link.observe(&visit.sighting, Some(&visit.history));
        Ok(visit)
    }

    /// Checks the unsent rows if that is needed and possible, and returns whether it was.
    async fn check(&self, database_id: &str) -> Result<bool, Problem> {
        let mut visit = self.visit(database_id).await?;
        if !visit.may_erase() || !visit.needs_check() || visit.is_outdated().await? {
            return Ok(false);
        }
        let is_done = check::run(&mut visit, |it| self.link.take_witness(it)).await?;
        self.poller.hurry();
        // The stream no longer waits, and the other duty repeats an acknowledgement that has failed.
        self.settle(database_id).await.ok();
        Ok(is_done)
    }

    /// Sweeps the sent rows if that is needed and possible, and returns whether it was.
    async fn sweep(&self, database_id: &str) -> Result<bool, Problem> {
        let mut visit = self.visit(database_id).await?;
        if !visit.may_erase() || !visit.needs_sweep() {
            self.settle_with(visit).await?;
            return Ok(false);
        }
        let is_done = sweep::run(&mut visit).await?;
        self.settle(database_id).await?;
        Ok(is_done)
    }

    async fn settle(&self, database_id: &str) -> Result<(), Problem> {
        self.settle_with(self.visit(database_id).await?).await
    }

    /// Completes the swept erasures unless a row is in doubt, and reports the ledger to the Writer.
    async fn settle_with(&self, mut visit: Visit<'_>) -> Result<(), Problem> {
        let ledger = &visit.state.ledger;
        if visit.may_erase() && ledger.completed != ledger.swept && !visit.state.has_doubts {
            let swept = ledger.swept.clone();
            let expected = json!({ "checked": ledger.checked, "swept": swept });
            let has_ranges = ledger.has_ranges && ledger.checked != swept;
            let changes = json!({ "completed": swept, "has_ranges": has_ranges });
            if visit.note(&expected, &changes).await? {
                visit.state.ledger.completed = swept;
            }
        }
        visit.acknowledge().await
    }
}
