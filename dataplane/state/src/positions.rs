//! The positions that pushers have reported, as the log remembers them.
//!
//! They only serve to show the lag. A subscription has at most one per stream, and its memory
//! estimate includes them from the start, so that a report never makes State grow.

use std::sync::Arc;

use pyramid_protocol::StreamId;
use pyramid_protocol::pb::stored::v1::{RememberedPosition, Subscription, SubscriptionPositions};

use super::data::State;
use super::outcome::StateChange;

impl State {
    /// Returns the position that was last recorded for a stream of a subscription.
    #[must_use]
    pub fn position(&self, subscription: &str, stream: StreamId) -> Option<&RememberedPosition> {
        let positions = &self.positions.get(subscription)?.positions;
        positions.get(find(positions, stream.get()).ok()?)
    }

    /// Returns whether any position is recorded for the subscription.
    #[must_use]
    pub fn has_positions(&self, subscription: &str) -> bool {
        self.positions.contains_key(subscription)
    }

    /// Records positions. The subscription or a stream may have been deleted since the proposal, so
    /// what no longer applies is ignored.
    pub(super) fn remember_positions(&mut self, reported: &SubscriptionPositions) {
        let SubscriptionPositions { name, uid, positions } = reported;
        let Some(subscription) = self.declared_by(name, uid) else { return };
        let is_valid = |it: &&RememberedPosition| {
            it.accepted.is_some() && self.lists_stream(subscription, it.stream_id)
        };
        let valid: Vec<RememberedPosition> = positions.iter().filter(is_valid).copied().collect();
        if valid.is_empty() {
            return;
        }
        let entry = Arc::make_mut(&mut self.positions).entry(name.clone()).or_default();
        let entry = Arc::make_mut(entry);
        entry.name.clone_from(name);
        entry.uid.clone_from(uid);
        for position in valid {
            let replaced = match find(&entry.positions, position.stream_id) {
                Ok(at) => at..at + 1,
                Err(at) => at..at,
            };
            entry.positions.splice(replaced, [position]);
        }
    }

    /// Drops the positions that a change has left without their subscription, object or stream.
    pub(super) fn prune_positions(&mut self, change: &StateChange) {
        if let StateChange::Subscription { name } = change {
            self.revalidate_positions(name);
        } else if let StateChange::StreamDeleted { stream_id, .. } = change {
            let affected =
                self.positions.keys().filter(|name| self.position(name, *stream_id).is_some());
            for name in affected.cloned().collect::<Vec<_>>() {
                self.revalidate_positions(&name);
            }
        }
    }

    fn revalidate_positions(&mut self, name: &str) {
        if self.has_positions(name)
            && let Some(before) = Arc::make_mut(&mut self.positions).remove(name)
        {
            self.remember_positions(&before);
        }
    }

    fn declared_by(&self, name: &str, uid: &str) -> Option<&Arc<Subscription>> {
        self.subscription(name).filter(|it| it.object.as_ref().is_some_and(|it| it.uid == uid))
    }

    fn lists_stream(&self, subscription: &Subscription, stream_id: u64) -> bool {
        self.existing_stream(stream_id).is_ok_and(|stream| {
            let name = stream.name.as_str();
            subscription.streams.binary_search_by(|it| it.as_str().cmp(name)).is_ok()
        })
    }
}

fn find(positions: &[RememberedPosition], stream_id: u64) -> Result<usize, usize> {
    positions.binary_search_by_key(&stream_id, |it| it.stream_id)
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::stored::v1 as stored;
    use pyramid_protocol::pb::stored::v1::command::Command;
    use pyramid_protocol::pb::v1 as pb;

    use super::*;
    use crate::fixture::{ORDERS, TestLog, create, delete, id};

    const SECOND: u64 = 5;

    fn put(uid: &str, streams: &[&str]) -> Command {
        let subscription = Some(Subscription {
            object: Some(stored::ObjectRef { uid: uid.into(), ..Default::default() }),
            name: "s".into(),
            streams: streams.iter().map(|name| (*name).to_owned()).collect(),
            start_from: 1,
            mode: 1,
            ..Subscription::default()
        });
        Command::PutSubscription(stored::PutSubscription { subscription, expected: None })
    }

    fn remember(uid: &str, offset: u64) -> Command {
        let positions = [ORDERS, SECOND, 99].map(|stream_id| RememberedPosition {
            stream_id,
            accepted: Some(pb::Position { stream_id, epoch: 0, offset }),
            ..Default::default()
        });
        let (name, uid, positions) = ("s".into(), uid.into(), positions.into());
        let subscriptions = vec![SubscriptionPositions { name, uid, positions }];
        Command::RememberPositions(stored::RememberPositions { subscriptions })
    }

    #[test]
    fn positions_end_with_their_subscription_object_or_stream() {
        let mut log = TestLog::with_orders(3);
        log.command(create("second", SECOND));
        let remove = Command::DeleteSubscription(stored::DeleteSubscription { name: "s".into() });
        for (command, expected) in [
            (remember("a", 1), [None, None]),
            (put("a", &["orders"]), [None, None]),
            (remember("a", 1), [Some(1), None]),
            (remember("b", 2), [Some(1), None]),
            (put("a", &["orders", "second"]), [Some(1), None]),
            (remember("a", 2), [Some(2), Some(2)]),
            (put("a", &["second"]), [None, Some(2)]),
            (put("b", &["orders", "second"]), [None, None]),
            (remember("b", 3), [Some(3), Some(3)]),
            (delete(SECOND), [Some(3), None]),
            (remove, [None, None]),
        ] {
            let memory_bytes = log.state.memory_bytes();
            log.command(command.clone());
            let offset = |stream| Some(log.state.position("s", id(stream))?.accepted?.offset);
            assert_eq!([ORDERS, SECOND].map(offset), expected, "{command:?}");
            assert_eq!(log.state.has_positions("s"), expected != [None, None]);
            assert_eq!(State::decode(&log.state.encode()).as_ref(), Ok(&log.state));
            if matches!(command, Command::RememberPositions(_)) {
                assert_eq!(log.state.memory_bytes(), memory_bytes);
            }
        }
    }
}
