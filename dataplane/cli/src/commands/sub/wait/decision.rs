//! [`Wait`]: decides when a subscription has applied everything that was committed before the wait. This
//! module performs no I/O.
//!
//! Each stream has two stages. Its sources must first confirm that the stream has their rows. The end
//! of the stream then becomes the goal, which later records do not move, and which the subscription must
//! reach. A position counts only if the application has returned it during the wait, because its database
//! may have been restored or replayed just before.

use std::collections::BTreeMap;
use std::time::Duration;

use pyramid_protocol::pb::v1::{self as pb, FlushState, PushState};
use pyramid_protocol::shard::cursor_name;

use crate::commands::sub::model::SubscriptionName;
use crate::output::pluralize;

/// Until then, a halt may be one that a retry or a skip has just ended. A pusher reports a change within
/// 200 ms.
const HALT_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct Wait {
    /// The generation and the streams that the Writer must know. On a cluster, it follows the objects.
    generation: u64,
    streams: Vec<String>,
    goals: BTreeMap<String, pb::Position>,
}

#[derive(Debug, PartialEq)]
pub(super) enum Step {
    Applied,
    Waiting(Obstacle),
    Failed(Obstacle),
}

/// Why not everything is applied.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Obstacle {
    Paused,
    /// The Writer lacks the latest change of the Subscription object.
    NotReady,
    InStream(String, Box<StreamObstacle>),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum StreamObstacle {
    Missing,
    /// The goal is of an earlier stream with this name, or of an earlier epoch.
    HistoryChanged,
    NewLeader,
    OutboxStopped(pb::OutboxStatus),
    OutboxUnsupported(pb::OutboxStatus),
    OutboxPending(pb::OutboxStatus),
    Halted(pb::StreamReport),
    Behind {
        /// This is `None` if a position is unknown, and 0 if one is not confirmed.
        records: Option<u64>,
        report: pb::StreamReport,
        pod: String,
        has_pusher: bool,
        is_archived_only: bool,
    },
}

impl Wait {
    pub(super) fn new(generation: u64, streams: Vec<String>) -> Self {
        Self {
            generation,
            streams,
            goals: BTreeMap::new(),
        }
    }

    /// Returns the position to which each stream must be applied, as far as that is known.
    pub(super) fn goals(&self) -> &BTreeMap<String, pb::Position> {
        &self.goals
    }

    /// Takes the response to a request that was sent `elapsed` after the start.
    pub(super) fn step(&mut self, response: &pb::CheckAppliedResponse, elapsed: Duration) -> Step {
        // The Writer's streams are sorted.
        let has_stream = |name: &String| {
            (response
                .streams
                .binary_search_by_key(&name, |it| &it.stream))
            .is_ok()
        };
        if response.generation < self.generation || !self.streams.iter().all(has_stream) {
            return Step::Waiting(Obstacle::NotReady);
        }
        // Later changes of the subscription are not owed.
        self.streams.clear();
        if response.paused {
            return Step::Failed(Obstacle::Paused);
        }
        let mut step = Step::Applied;
        for stream in &response.streams {
            let Err(cause) = self.check(response, stream) else {
                continue;
            };
            let is_final = match cause {
                StreamObstacle::Missing
                | StreamObstacle::HistoryChanged
                | StreamObstacle::OutboxStopped(_)
                | StreamObstacle::OutboxUnsupported(_) => true,
                StreamObstacle::Halted(_) => elapsed >= HALT_DELAY,
                StreamObstacle::NewLeader
                | StreamObstacle::OutboxPending(_)
                | StreamObstacle::Behind { .. } => false,
            };
            let obstacle = Obstacle::InStream(stream.stream.clone(), cause.into());
            if is_final {
                return Step::Failed(obstacle);
            } else if step == Step::Applied {
                step = Step::Waiting(obstacle);
            }
        }
        step
    }

    #[expect(clippy::result_large_err, reason = "the caller boxes it")]
    fn check(
        &mut self,
        response: &pb::CheckAppliedResponse,
        stream: &pb::AppliedStream,
    ) -> Result<(), StreamObstacle> {
        let end = stream.end.ok_or(StreamObstacle::Missing)?;
        let report = stream.report.clone().unwrap_or_default();
        let is_halted = report.state().name().starts_with("HALTED");
        let unless_halted = |cause| {
            if is_halted {
                StreamObstacle::Halted(report.clone())
            } else {
                cause
            }
        };
        let goal = if let Some(goal) = self.goals.get(&stream.stream) {
            *goal
        } else {
            let outbox = || stream.outbox.clone().unwrap_or_default();
            match stream.flush() {
                FlushState::Stopped => return Err(StreamObstacle::OutboxStopped(outbox())),
                FlushState::Unsupported => return Err(StreamObstacle::OutboxUnsupported(outbox())),
                FlushState::Pending | FlushState::Unspecified => {
                    return Err(unless_halted(StreamObstacle::OutboxPending(outbox())));
                }
                FlushState::Done if stream.may_lack_reports => {
                    return Err(unless_halted(StreamObstacle::NewLeader));
                }
                FlushState::Done => *self.goals.entry(stream.stream.clone()).or_insert(end),
            }
        };
        if (goal.stream_id, goal.epoch) != (end.stream_id, end.epoch) {
            return Err(StreamObstacle::HistoryChanged);
        }
        // A Pod that is behind may have yet to attach.
        if stream.may_lack_reports {
            return Err(unless_halted(StreamObstacle::NewLeader));
        }
        match (stream.applied_offset).map(|it| goal.offset.saturating_sub(it)) {
            Some(0) if stream.is_confirmed => Ok(()),
            records => Err(unless_halted(StreamObstacle::Behind {
                records,
                report: report.clone(),
                pod: stream.pod.clone(),
                has_pusher: response.pusher_count > 0,
                is_archived_only: response.archived_only,
            })),
        }
    }
}

/// Raises the Writer's positions to those in the `status` of a pusher, if that is the only pusher. The
/// status must be newer than the response, so that it is confirmed if the response is.
pub(super) fn advance(
    response: &mut pb::CheckAppliedResponse,
    subscription: &str,
    status: &pb::StatusResponse,
) {
    // The Writer has the positions of an at-least-once subscription first.
    if response.pusher_count != 1 || response.at_least_once || !status.connected {
        return;
    }
    for stream in &mut response.streams {
        let (Some(end), Some(reported)) = (stream.end, stream.applied_offset) else {
            continue;
        };
        let shards = status.streams.iter();
        let shards =
            shards.filter(|it| it.subscription == subscription && it.stream == stream.stream);
        let offsets = shards.map(|it| {
            let is_delivering = matches!(it.state(), PushState::Pushing | PushState::Waiting);
            let has_shards = it.shard.map_or(1, |it| it.count) == response.shards;
            let accepted = it.accepted.filter(|_| is_delivering && has_shards)?;
            let is_same = (accepted.stream_id, accepted.epoch) == (end.stream_id, end.epoch);
            is_same.then_some(accepted.offset)
        });
        let offsets: Vec<_> = offsets.flatten().collect();
        if u32::try_from(offsets.len()) == Ok(response.shards) {
            stream.applied_offset = offsets.into_iter().min().max(Some(reported));
        }
    }
}

impl Obstacle {
    /// Returns the `result` in the JSON output of a wait that this obstacle has ended.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Paused => "PAUSED",
            Self::NotReady => "TIMEOUT",
            Self::InStream(_, cause) => match **cause {
                StreamObstacle::Missing => "STREAM_NOT_FOUND",
                StreamObstacle::HistoryChanged => "STREAM_CHANGED",
                StreamObstacle::OutboxStopped(_) => "OUTBOX_STOPPED",
                StreamObstacle::OutboxUnsupported(_) => "PUSHER_TOO_OLD",
                StreamObstacle::Halted(_) => "HALTED",
                StreamObstacle::NewLeader
                | StreamObstacle::OutboxPending(_)
                | StreamObstacle::Behind { .. } => "TIMEOUT",
            },
        }
    }

    pub(super) fn stream(&self) -> Option<&str> {
        match self {
            Self::Paused | Self::NotReady => None,
            Self::InStream(stream, _) => Some(stream),
        }
    }

    pub(super) fn outbox(&self) -> Option<&pb::OutboxStatus> {
        let Self::InStream(_, cause) = self else {
            return None;
        };
        match &**cause {
            StreamObstacle::OutboxStopped(it)
            | StreamObstacle::OutboxUnsupported(it)
            | StreamObstacle::OutboxPending(it) => Some(it),
            StreamObstacle::Missing
            | StreamObstacle::HistoryChanged
            | StreamObstacle::NewLeader
            | StreamObstacle::Halted(_)
            | StreamObstacle::Behind { .. } => None,
        }
    }

    pub(super) fn text(&self, name: &SubscriptionName) -> String {
        match self {
            Self::Paused => format!("it is paused; continue with {}", name.command("resume")),
            Self::NotReady => format!(
                "the operator has not applied its latest change; see {}",
                name.command("status")
            ),
            Self::InStream(stream, cause) => cause.text(stream, name),
        }
    }
}

impl StreamObstacle {
    fn text(&self, stream: &str, name: &SubscriptionName) -> String {
        let describe = |it: &pb::OutboxStatus| match it.message.as_str() {
            "" => it.summary.clone(),
            message => format!("{}. {message}", it.summary),
        };
        match self {
            Self::Missing => {
                format!("stream {stream} does not exist, or the subscription may not read it")
            }
            Self::HistoryChanged => {
                format!(
                    "stream {stream} was recreated, or its Writer was recovered, during the wait"
                )
            }
            Self::NewLeader => {
                "the Writer's leader has just started, and gives pushers 7 s to report".to_owned()
            }
            Self::OutboxStopped(it) => {
                format!("an outbox of stream {stream} has stopped: {}", describe(it))
            }
            Self::OutboxUnsupported(it) => format!(
                "the pusher {} sends an outbox of stream {stream}, but is too old to confirm that it \
                 has sent its rows; upgrade it, as docs/guides/upgrade.md describes",
                it.pod
            ),
            Self::OutboxPending(it) => format!(
                "an outbox of stream {stream} has not confirmed that its rows are sent; its last state \
                 is {}",
                describe(it)
            ),
            Self::Halted(report) => {
                let cursor = cursor_name(stream, report.shard);
                format!("it is halted in {cursor}: {}", report.message)
            }
            Self::Behind {
                records,
                report,
                pod,
                has_pusher,
                is_archived_only,
            } => {
                let lag = match *records {
                    None => format!("a position in stream {stream} is unknown"),
                    Some(0) => {
                        format!("the application has not confirmed its position in stream {stream}")
                    }
                    Some(count) => {
                        let records = pluralize(count, "record");
                        format!("it is {records} behind in stream {stream}")
                    }
                };
                let cause = match report.message.as_str() {
                    _ if !has_pusher => ", and no pusher is attached".to_owned(),
                    "" if *is_archived_only => ", and gets only archived records".to_owned(),
                    "" => String::new(),
                    message => format!(" (pusher {pod}: {message})"),
                };
                format!("{lag}{cause}; see {}", name.command("status"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::sub::model::tests::at;

    fn orders(flush: FlushState, end: u64, applied: u64) -> pb::AppliedStream {
        pb::AppliedStream {
            stream: "orders".to_owned(),
            end: Some(at(end)),
            flush: flush.into(),
            applied_offset: Some(applied),
            is_confirmed: true,
            ..Default::default()
        }
    }

    fn done(end: u64, applied: u64) -> pb::AppliedStream {
        orders(FlushState::Done, end, applied)
    }

    fn response(streams: &[pb::AppliedStream]) -> pb::CheckAppliedResponse {
        pb::CheckAppliedResponse {
            generation: 1,
            pusher_count: 1,
            shards: 1,
            streams: streams.to_vec(),
            ..Default::default()
        }
    }

    fn result(step: Step) -> &'static str {
        match step {
            Step::Applied => "applied",
            Step::Waiting(_) => "waiting",
            Step::Failed(it) => it.name(),
        }
    }

    /// Returns the result after each response, all of which are for the time `elapsed`.
    fn results(elapsed: Duration, responses: &[pb::AppliedStream]) -> Vec<&'static str> {
        let mut wait = Wait::new(1, vec!["orders".to_owned()]);
        let step = |it| result(wait.step(&response(std::slice::from_ref(it)), elapsed));
        responses.iter().map(step).collect()
    }

    #[test]
    fn goal_is_the_end_at_the_flush() {
        let pending = orders(FlushState::Pending, 5, 5);
        // After a change of leader, the outboxes are asked again.
        let later = orders(FlushState::Pending, 99, 8);
        assert_eq!(
            results(Duration::ZERO, &[pending, done(8, 5), done(50, 7), later]),
            ["waiting", "waiting", "waiting", "applied"]
        );
    }

    #[test]
    fn new_leader_proves_neither_the_goal_nor_the_position() {
        let new = |it| pb::AppliedStream {
            may_lack_reports: true,
            ..it
        };
        let responses = [new(done(5, 5)), done(8, 5), new(done(8, 8)), done(9, 8)];
        assert_eq!(
            results(Duration::ZERO, &responses),
            ["waiting", "waiting", "waiting", "applied"]
        );
    }

    #[test]
    fn unknown_position_is_not_applied() {
        let unknown = pb::AppliedStream {
            applied_offset: None,
            ..done(0, 0)
        };
        assert_eq!(results(Duration::MAX, &[unknown]), ["waiting"]);
    }

    #[test]
    fn position_from_before_the_wait_does_not_count() {
        let restored = pb::AppliedStream {
            is_confirmed: false,
            ..done(8, 8)
        };
        assert_eq!(
            results(Duration::MAX, &[restored, done(8, 3), done(8, 8)]),
            ["waiting", "waiting", "applied"]
        );
    }

    #[test]
    fn halt_that_a_command_may_have_ended_counts_later() {
        let mut halted = done(8, 5);
        (halted.report.get_or_insert_default()).set_state(PushState::HaltedRejected);
        let streams = [halted];
        assert_eq!(results(HALT_DELAY / 2, &streams), ["waiting"]);
        assert_eq!(results(HALT_DELAY, &streams), ["HALTED"]);
    }

    #[test]
    fn position_of_another_history_does_not_count() {
        let mut recovered = done(9, 9);
        recovered.end.as_mut().unwrap().epoch += 1;
        assert_eq!(
            results(Duration::ZERO, &[done(8, 5), recovered]),
            ["waiting", "STREAM_CHANGED"]
        );
    }

    #[test]
    fn failure_in_any_stream_ends_the_wait() {
        let behind = pb::AppliedStream {
            stream: "a".to_owned(),
            ..done(8, 5)
        };
        let missing = pb::AppliedStream {
            end: None,
            ..done(0, 0)
        };
        for (stream, expected) in [
            (done(5, 5), "waiting"),
            (orders(FlushState::Stopped, 5, 5), "OUTBOX_STOPPED"),
            (orders(FlushState::Unsupported, 5, 5), "PUSHER_TOO_OLD"),
            (missing, "STREAM_NOT_FOUND"),
        ] {
            let response = response(&[behind.clone(), stream]);
            let step = Wait::new(1, Vec::new()).step(&response, Duration::ZERO);
            assert_eq!(result(step), expected);
        }
    }

    #[test]
    fn writer_must_have_the_latest_declaration() {
        let paused = pb::CheckAppliedResponse {
            paused: true,
            ..response(&[done(5, 5)])
        };
        for (generation, stream, expected) in [
            (1, "orders", "PAUSED"),
            (2, "orders", "waiting"),
            (1, "selected", "waiting"),
        ] {
            let step = Wait::new(generation, vec![stream.to_owned()]).step(&paused, Duration::ZERO);
            assert_eq!(result(step), expected);
        }
    }

    #[test]
    fn only_pusher_advances_to_its_slowest_shard() {
        let shard = |(index, offset)| pb::StreamStatus {
            subscription: "billing".to_owned(),
            stream: "orders".to_owned(),
            shard: Some(pb::Shard { index, count: 2 }),
            accepted: Some(at(offset)),
            state: PushState::Waiting.into(),
            ..Default::default()
        };
        for (pusher_count, offsets, expected) in
            [(1, &[9, 7][..], 7), (1, &[9], 5), (2, &[9, 7], 5)]
        {
            let mut response = pb::CheckAppliedResponse {
                pusher_count,
                shards: 2,
                ..response(&[done(9, 5)])
            };
            let status = pb::StatusResponse {
                connected: true,
                streams: (0..).zip(offsets.iter().copied()).map(shard).collect(),
            };
            advance(&mut response, "billing", &status);
            assert_eq!(response.streams[0].applied_offset, Some(expected));
        }
    }
}
