//! Derives Kubernetes events from the difference between two statuses.

use kube::runtime::events::EventType;
use pyramid_crds::condition::ConditionStatus::{False, True};
use pyramid_crds::condition::{find, types};
use pyramid_crds::writer::{Member, RecoverySummary, Role, WriterStatus};

use super::UNKNOWN_ID;

/// A Kubernetes event for a status change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StatusEvent {
    pub(crate) type_: EventType,
    pub(crate) reason: String,
    pub(crate) note: String,
}

fn event(type_: EventType, reason: &str, note: String) -> StatusEvent {
    StatusEvent {
        type_,
        reason: reason.to_owned(),
        note,
    }
}

/// Returns the events for changed conditions, members and leaders, and for a finished recovery.
pub(crate) fn status_events(before: &WriterStatus, after: &WriterStatus) -> Vec<StatusEvent> {
    let mut events = condition_events(before, after);
    if !before.members.is_empty() && before.members.iter().all(|it| it.id != UNKNOWN_ID) {
        events.extend(member_events(before, after));
    }
    if let Some(RecoverySummary {
        ended_at_drain,
        stream_count,
        streams,
    }) = after
        .recovery
        .as_ref()
        .filter(|_| before.recovery != after.recovery)
    {
        let losses = streams
            .iter()
            .filter(|stream| stream.loss.is_some())
            .count();
        let type_ = if losses == 0 {
            EventType::Normal
        } else {
            EventType::Warning
        };
        let end = if *ended_at_drain {
            "It ended at a drain"
        } else {
            "It did not end at a drain, so the last appends may be lost"
        };
        let note = format!(
            "Recovered {stream_count} streams, with {losses} known losses; see status.recovery for \
             their ranges, and `pyramid verify --after-recovery` for what is left to do. {end}"
        );
        events.push(event(type_, "Recovered", note));
    }
    events
}

fn condition_events(before: &WriterStatus, after: &WriterStatus) -> Vec<StatusEvent> {
    let reported = [
        (types::STALLED, True, EventType::Warning),
        (types::READY, True, EventType::Normal),
        (types::DEGRADED, True, EventType::Warning),
        (types::DEGRADED, False, EventType::Normal),
        (types::REPLICAS_SPREAD, False, EventType::Warning),
        (types::NEAR_POD_LIMIT, True, EventType::Warning),
        (types::KEY_BACKED_UP, False, EventType::Warning),
    ];
    // Every Writer is degraded while it is founded.
    let reported = reported
        .into_iter()
        .filter(|it| it.0 != types::DEGRADED || !before.members.is_empty());
    let changes = reported.filter_map(|(r#type, status, type_)| {
        let now = find(&after.conditions, r#type).filter(|it| it.status == status.as_str())?;
        let old = find(&before.conditions, r#type);
        let is_same = old.is_some_and(|old| old.status == now.status && old.reason == now.reason);
        (!is_same).then(|| event(type_, &now.reason, now.message.clone()))
    });
    changes.collect()
}

fn member_events<'a>(
    before: &'a WriterStatus,
    after: &'a WriterStatus,
) -> impl Iterator<Item = StatusEvent> {
    let votes = |member: &Member| member.role != Role::Learner;
    let only_in = move |one: &'a WriterStatus, other: &'a WriterStatus| {
        let is_shared = move |voter: &Member| {
            other
                .members
                .iter()
                .any(|it| it.id == voter.id && votes(it))
        };
        one.members
            .iter()
            .filter(move |member| votes(member) && !is_shared(member))
    };
    let added = only_in(after, before).map(|Member { name, .. }| {
        event(
            EventType::Normal,
            "VoterAdded",
            format!("The volume of {name} became a voter"),
        )
    });
    let removed = only_in(before, after).map(|Member { name, .. }| {
        event(
            EventType::Normal,
            "VoterRemoved",
            format!("Removed the former voter of {name}"),
        )
    });
    let elected = after
        .leader
        .iter()
        .filter(|_| after.leader != before.leader)
        .map(|name| {
            event(
                EventType::Normal,
                "LeaderChanged",
                format!("{name} is the leader"),
            )
        });
    added.chain(removed).chain(elected)
}
