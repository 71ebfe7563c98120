//! Stores the moves of many subscriptions, and removes each one once its application has continued.
//!
//! A subscription holds only 100 skips and moves, so its moves take turns in the free entries.

use std::time::Duration;

use pyramid_protocol::limits::SKIP_REASON_BYTES_MAX;
use pyramid_runtime::text::truncate;
use pyramid_runtime::{Entropy, SystemEntropy};
use tokio::time::{Instant, sleep};

use super::client::SubscriptionClient;
use super::model::{Change, Settings, Skip, Subscription, SubscriptionName};
use super::status::STREAM_ROWS_MAX;

/// How long a command waits for delivery to continue before it leaves its moves in place.
pub(super) const MOVE_WAIT_MAX: Duration = Duration::from_mins(1);

pub(super) const MOVE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the reason for the moves of one command. A pusher makes only a move that it has not seen
/// before, so a repeated command needs another reason.
pub(super) fn unique_reason(reason: &str) -> String {
    let mark = format!(" (move {:08x})", SystemEntropy.u64() >> 32);
    let kept = truncate(reason, SKIP_REASON_BYTES_MAX - mark.len());
    format!("{kept}{mark}")
}

/// How far a move has come.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MoveState {
    /// The move is not in the subscription. The text is the cause, once it has been tried.
    Pending(String),
    /// The move is in the subscription, and is not known to be finished.
    Stored,
    /// The application has continued, and the move was removed again.
    Finished,
}

/// The moves that take one subscription to its safe offsets.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct MovePlan {
    pub(super) name: SubscriptionName,
    pub(super) moves: Vec<(Skip, MoveState)>,
}

impl MovePlan {
    pub(super) fn new(subscription: &Subscription, reason: &str) -> Self {
        let divergences = subscription.divergences.iter();
        let moves = divergences.filter_map(|it| it.to_move(reason));
        Self {
            name: subscription.summary.name.clone(),
            moves: moves
                .map(|skip| (skip, MoveState::Pending(String::new())))
                .collect(),
        }
    }

    /// Returns the changes that `status` calls for, and records them as made.
    fn advance(&mut self, status: &Subscription) -> Vec<Change> {
        let target_epoch = |skip: &Skip| skip.resume_at.map(|to| to.epoch);
        let epoch = self.moves.first().and_then(|(skip, _)| target_epoch(skip));
        let mut finished = Vec::new();
        for (skip, state) in &mut self.moves {
            if *state == MoveState::Stored && status.is_move_confirmed(skip) {
                *state = MoveState::Finished;
                finished.push(skip.clone());
            }
        }
        // A stored move may be older than the halt, so a pending one replaces it.
        let mut pending = Vec::new();
        for (skip, state) in &self.moves {
            if matches!(state, MoveState::Pending(_)) {
                pending.push(skip.clone());
            }
        }
        // The moves of an earlier failover would take up the room, or contradict the new ones.
        let is_obsolete = |skip: &Skip| {
            target_epoch(skip).is_some_and(|it| Some(it) != epoch)
                || status.has_finished_move(skip)
                || finished.iter().any(|it| skip.covers(it))
                || pending.iter().any(|it| skip.covers(it))
        };
        let (obsolete, skips): (Vec<_>, _) = status.skips.iter().cloned().partition(is_obsolete);
        let mut changes: Vec<_> = obsolete.into_iter().map(Change::RemoveSkip).collect();
        let mut settings = Settings {
            skips,
            ..Settings::default()
        };
        for (skip, state) in &mut self.moves {
            let MoveState::Pending(cause) = state else {
                continue;
            };
            let change = Change::AddSkip(skip.clone());
            match change.apply(&self.name, &settings) {
                Ok(changed) => {
                    settings = changed.unwrap_or(settings);
                    changes.push(change);
                    *state = MoveState::Stored;
                }
                Err(error) => *cause = error.to_string(),
            }
        }
        changes
    }

    fn has_stored_move(&self) -> bool {
        self.moves.iter().any(|(_, it)| *it == MoveState::Stored)
    }

    /// Makes the next changes. Returns whether waiting can finish another move.
    async fn step(&mut self, client: &mut SubscriptionClient) -> anyhow::Result<bool> {
        let status = client.get(&self.name, STREAM_ROWS_MAX).await?;
        let mut next = self.clone();
        let changes = next.advance(&status);
        if !changes.is_empty() {
            client.update(&self.name, &Change::All(changes)).await?;
        }
        *self = next;
        let is_stopped = status.summary.paused || status.summary.pushers == Some(0);
        Ok(self.has_stored_move() && !is_stopped)
    }

    fn record_error(&mut self, error: &anyhow::Error) {
        for (_, state) in &mut self.moves {
            if let MoveState::Pending(cause) = state {
                *cause = format!("{error:#}");
            }
        }
    }

    fn finished_count(&self) -> usize {
        let states = self.moves.iter().map(|(_, state)| state);
        states.filter(|it| **it == MoveState::Finished).count()
    }
}

/// Carries out the plans until no move has finished for [`MOVE_WAIT_MAX`]. A subscription that fails
/// does not hold up the others.
pub(super) async fn run(client: &mut SubscriptionClient, plans: &mut [MovePlan]) {
    let mut open: Vec<_> = plans.iter_mut().filter(|it| !it.moves.is_empty()).collect();
    let mut idle_since = None;
    loop {
        for plan in std::mem::take(&mut open) {
            let finished = plan.finished_count();
            let stepped = Box::pin(plan.step(client)).await;
            let is_open = stepped.unwrap_or_else(|error| {
                plan.record_error(&error);
                plan.has_stored_move()
            });
            if plan.finished_count() > finished {
                idle_since = None;
            }
            open.extend(is_open.then_some(plan));
        }
        let idle = idle_since.get_or_insert_with(Instant::now).elapsed();
        if open.is_empty() || idle >= MOVE_WAIT_MAX {
            return;
        }
        sleep(MOVE_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
pub(super) mod tests {
    use pyramid_protocol::limits::SKIPS_MAX;
    use pyramid_protocol::pb::v1 as pb;

    use super::*;
    use crate::commands::sub::model::{Divergence, Summary};

    /// Returns a subscription that is at offset 9 of this many streams, whose safe offset is 5.
    pub(in crate::commands::sub) fn diverged(stream_count: u64) -> Subscription {
        let divergence = |stream_id| Divergence {
            stream: format!("s{stream_id:03}"),
            accepted: pb::Position {
                stream_id,
                epoch: 0,
                offset: 9,
            },
            safe_offset: Some(5),
            resume_epoch: Some(2),
        };
        Subscription {
            summary: Summary {
                pushers: Some(1),
                ..Summary::default()
            },
            divergences: (1..=stream_count).map(divergence).collect(),
            ..Subscription::default()
        }
    }

    fn step(plan: &mut MovePlan, status: &mut Subscription) {
        let old = Settings {
            skips: status.skips.clone(),
            ..Settings::default()
        };
        let new = Change::All(plan.advance(status)).apply(&plan.name, &old);
        status.skips = new.unwrap().unwrap_or(old).skips;
    }

    fn record_skips(count: usize) -> Vec<Skip> {
        let skip = |offset| {
            let mut skip = diverged(1).divergences[0].to_move("bad").unwrap();
            skip.at.offset = offset;
            skip.to_offset = None;
            skip.resume_at = None;
            skip
        };
        (100..).take(count).map(skip).collect()
    }

    #[test]
    fn moves_take_turns_in_the_free_entries() {
        let mut status = diverged(250);
        status.skips = record_skips(10);
        let mut plan = MovePlan::new(&status, "failover");
        for stored in [90, 90, 70, 0] {
            step(&mut plan, &mut status);
            assert_eq!(status.skips.len(), 10 + stored);
            status.divergences.drain(..stored);
        }
        assert_eq!(plan.finished_count(), 250);
        assert_eq!(status.skips, record_skips(10));
    }

    #[test]
    fn full_list_of_skips_is_reported() {
        for (count, fits) in [(SKIPS_MAX - 1, true), (SKIPS_MAX, false)] {
            let mut status = diverged(1);
            status.skips = record_skips(count);
            let mut plan = MovePlan::new(&status, "failover");
            step(&mut plan, &mut status);
            assert_eq!(plan.has_stored_move(), fits);
            let state = &plan.moves[0].1;
            assert!(fits || matches!(state, MoveState::Pending(it) if it.contains("100 skips")));
        }
    }

    #[test]
    fn moves_of_an_earlier_failover_give_way() {
        let mut status = diverged(100);
        let mut plan = MovePlan::new(&status, "second");
        let wanted: Vec<_> = plan.moves.iter().map(|(skip, _)| skip.clone()).collect();
        status.skips.clone_from(&wanted);
        for skip in &mut status.skips {
            skip.resume_at.as_mut().unwrap().epoch = 1;
        }
        step(&mut plan, &mut status);
        assert_eq!(status.skips, wanted);
    }

    #[test]
    fn repeated_move_replaces_the_stored_one() {
        let mut status = diverged(1);
        let long = "r".repeat(SKIP_REASON_BYTES_MAX);
        let unique = [unique_reason(&long), unique_reason(&long)];
        assert_ne!(unique[0], unique[1]);
        for reason in &unique {
            assert_eq!(reason.len(), SKIP_REASON_BYTES_MAX);
            step(&mut MovePlan::new(&status, reason), &mut status);
            let reasons: Vec<_> = status.skips.iter().map(|it| &it.reason).collect();
            assert_eq!(reasons, [reason]);
        }
    }

    #[test]
    fn missing_report_finishes_no_move() {
        let doubts: [fn(&mut Subscription); 4] = [
            |it| it.divergences = diverged(1).divergences,
            |it| it.summary.pushers = None,
            |it| it.summary.has_stale_stream = true,
            |it| it.divergences_omitted = 1,
        ];
        for add_doubt in doubts {
            let mut status = diverged(1);
            let mut plan = MovePlan::new(&status, "failover");
            step(&mut plan, &mut status);
            status.divergences.clear();
            add_doubt(&mut status);
            step(&mut plan, &mut status);
            assert_eq!(plan.moves[0].1, MoveState::Stored);
            assert_eq!(status.skips.len(), 1);
        }
    }
}
