//! The positions that pushers have reported, as the log remembers them.
//!
//! They serve to show the lag, and to tell an emptied database from a new one. A subscription has at
//! most one per stream or shard, and its memory estimate includes them from the start, so that a report
//! never makes State grow.

use std::sync::Arc;

use pyramid_protocol::pb::stored::v1::{RememberedPosition, Subscription, SubscriptionPositions};
use pyramid_protocol::{Shard, ShardCount, StreamId};

use super::data::State;
use super::outcome::StateChange;

impl State {
    /// Returns the position that was last recorded for a shard of a subscription's stream.
    #[must_use]
    pub fn position(
        &self,
        subscription: &str,
        stream: StreamId,
        shard: Shard,
    ) -> Option<&RememberedPosition> {
        let positions = &self.positions.get(subscription)?.positions;
        let at = positions
            .binary_search_by_key(&(stream.get(), Some(shard)), sort_key)
            .ok()?;
        positions.get(at)
    }

    /// Returns whether any position is recorded for the subscription.
    #[must_use]
    pub fn has_positions(&self, subscription: &str) -> bool {
        self.positions.contains_key(subscription)
    }

    /// Records positions. The subscription or a stream may have been deleted since the proposal,
    /// or the number of shards raised, so what no longer applies is ignored.
    pub(super) fn remember_positions(&mut self, reported: &SubscriptionPositions) {
        let SubscriptionPositions {
            name,
            uid,
            positions,
        } = reported;
        let Some(subscription) = self.declared_by(name, uid) else {
            return;
        };
        let is_valid = |it: &&RememberedPosition| {
            it.accepted.is_some()
                && shard_of(it).map(Shard::count) == Some(subscription.shard_count())
                && self.lists_stream(subscription, it.stream_id)
        };
        let valid: Vec<RememberedPosition> = positions.iter().filter(is_valid).copied().collect();
        if valid.is_empty() {
            return;
        }
        let entry = Arc::make_mut(&mut self.positions)
            .entry(name.clone())
            .or_default();
        let entry = Arc::make_mut(entry);
        entry.name.clone_from(name);
        entry.uid.clone_from(uid);
        for position in valid {
            let replaced = match entry
                .positions
                .binary_search_by_key(&sort_key(&position), sort_key)
            {
                Ok(at) => at..at + 1,
                Err(at) => at..at,
            };
            entry.positions.splice(replaced, [position]);
        }
        entry.positions.shrink_to_fit();
    }

    /// Drops the positions that a change has left without their subscription, object or stream,
    /// and passes those of split shards on.
    pub(super) fn prune_positions(&mut self, change: &StateChange) {
        if let StateChange::Subscription { name } = change {
            self.revalidate_positions(name);
        } else if let StateChange::StreamDeleted { stream_id, .. } = change {
            let affected = self.positions.values().filter(|all| {
                all.positions
                    .binary_search_by_key(&stream_id.get(), |it| it.stream_id)
                    .is_ok()
            });
            for name in affected.map(|all| all.name.clone()).collect::<Vec<_>>() {
                self.revalidate_positions(&name);
            }
        }
    }

    fn revalidate_positions(&mut self, name: &str) {
        if self.has_positions(name)
            && let Some(before) = Arc::make_mut(&mut self.positions).remove(name)
            && let Some(count) = self.subscription(name).map(|it| it.shard_count())
        {
            let positions = before
                .positions
                .iter()
                .flat_map(|it| split(*it, count))
                .collect();
            let name = before.name.clone();
            let uid = before.uid.clone();
            self.remember_positions(&SubscriptionPositions {
                name,
                uid,
                positions,
            });
        }
    }

    fn declared_by(&self, name: &str, uid: &str) -> Option<&Arc<Subscription>> {
        self.subscription(name)
            .filter(|it| it.object.as_ref().is_some_and(|it| it.uid == uid))
    }

    fn lists_stream(&self, subscription: &Subscription, stream_id: u64) -> bool {
        self.existing_stream(stream_id).is_ok_and(|stream| {
            let name = stream.name.as_str();
            subscription
                .streams
                .binary_search_by(|it| it.as_str().cmp(name))
                .is_ok()
        })
    }
}

fn shard_of(position: &RememberedPosition) -> Option<Shard> {
    Shard::from_stored(position.shard).ok()
}

fn sort_key(position: &RememberedPosition) -> (u64, Option<Shard>) {
    (position.stream_id, shard_of(position))
}

/// Returns the positions that replace `parent` if its stream has `count` shards. Only the first one
/// keeps the total of parked records, so that their sum stays the same.
fn split(
    parent: RememberedPosition,
    count: ShardCount,
) -> impl Iterator<Item = RememberedPosition> {
    let children = shard_of(&parent)
        .into_iter()
        .flat_map(move |shard| shard.split(count));
    children
        .enumerate()
        .map(move |(number, shard)| RememberedPosition {
            shard: shard.to_stored(),
            parked_records: if number == 0 {
                parent.parked_records
            } else {
                0
            },
            ..parent
        })
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::stored::v1 as stored;
    use pyramid_protocol::pb::stored::v1::command::Command;

    use super::*;
    use crate::ControlRefusal;
    use crate::fixture::{ORDERS, TestLog, create, delete, id};

    const SECOND: u64 = 5;

    fn put(uid: &str, streams: &[&str]) -> Command {
        let subscription = Some(Subscription {
            object: Some(stored::ObjectRef {
                uid: uid.into(),
                ..Default::default()
            }),
            name: "s".into(),
            streams: streams.iter().map(|name| (*name).to_owned()).collect(),
            start_from: 1,
            mode: 1,
            ..Subscription::default()
        });
        Command::PutSubscription(stored::PutSubscription {
            archived_ends: Vec::new(),
            subscription,
            expected: None,
        })
    }

    fn remember(uid: &str, offset: u64) -> Command {
        let positions = [ORDERS, SECOND, 99].map(|stream_id| RememberedPosition {
            stream_id,
            accepted: Some(stored::Position {
                stream_id,
                epoch: 0,
                offset,
            }),
            ..Default::default()
        });
        let name = "s".into();
        let uid = uid.into();
        let positions = positions.into();
        let subscriptions = vec![SubscriptionPositions {
            name,
            uid,
            positions,
        }];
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
            let offset = |stream| {
                Some(
                    log.state
                        .position("s", id(stream), Shard::WHOLE)?
                        .accepted?
                        .offset,
                )
            };
            assert_eq!([ORDERS, SECOND].map(offset), expected, "{command:?}");
            assert_eq!(log.state.has_positions("s"), expected != [None, None]);
            assert_eq!(State::decode(&log.state.encode()).as_ref(), Ok(&log.state));
            if matches!(command, Command::RememberPositions(_)) {
                assert_eq!(log.state.memory_bytes(), memory_bytes);
            }
        }
    }

    fn put_shards(uid: &str, shards: u32) -> Command {
        let mut command = put(uid, &["orders"]);
        let Command::PutSubscription(it) = &mut command else {
            panic!("not a subscription")
        };
        it.subscription.as_mut().unwrap().shards = shards;
        command
    }

    fn remember_shard(index: u32, count: u32, offset: u64, parked_records: u64) -> Command {
        let positions = vec![RememberedPosition {
            stream_id: ORDERS,
            shard: Shard::new(index, count).unwrap().to_stored(),
            accepted: Some(stored::Position {
                stream_id: ORDERS,
                epoch: 0,
                offset,
            }),
            parked_records,
            ..Default::default()
        }];
        let subscriptions = vec![SubscriptionPositions {
            name: "s".into(),
            uid: "a".into(),
            positions,
        }];
        Command::RememberPositions(stored::RememberPositions { subscriptions })
    }

    #[test]
    fn shards_inherit_the_position_and_one_the_parked_total() {
        let mut log = TestLog::with_orders(9);
        log.command(put_shards("a", 0));
        for (command, expected) in [
            (remember_shard(0, 1, 3, 7), &[(3, 7)][..]),
            (put_shards("a", 2), &[(3, 7), (3, 0)]),
            (remember_shard(0, 1, 4, 8), &[(3, 7), (3, 0)]),
            (remember_shard(1, 4, 4, 8), &[(3, 7), (3, 0)]),
            (remember_shard(1, 2, 5, 2), &[(3, 7), (5, 2)]),
            (put_shards("a", 4), &[(3, 7), (5, 2), (3, 0), (5, 0)]),
            (delete(ORDERS), &[]),
        ] {
            log.command(command.clone());
            let shards = log.state.subscription("s").unwrap().shard_count().shards();
            let found = shards.filter_map(|shard| log.state.position("s", id(ORDERS), shard));
            let found = found.map(|it| (it.accepted.unwrap().offset, it.parked_records));
            assert_eq!(found.collect::<Vec<_>>(), expected, "{command:?}");
            assert_eq!(State::decode(&log.state.encode()).as_ref(), Ok(&log.state));
        }
    }

    #[test]
    fn only_another_object_may_have_fewer_shards() {
        let mut log = TestLog::with_orders(0);
        log.command(put_shards("a", 4));
        let what = "the number of shards cannot be lowered; run fewer Pods";
        for shards in [0, 2] {
            assert_eq!(
                log.apply_refused(put_shards("a", shards)),
                ControlRefusal::Invalid { what }
            );
        }
        log.command(put_shards("b", 2));
        assert_eq!(log.state.subscription("s").unwrap().shards, 2);
    }
}
