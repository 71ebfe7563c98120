//! The rules for a subscription's skips, retry token and parking stream.

use pyramid_protocol::limits::{
    KEY_BYTES_MAX, PARKED_IN_A_ROW_MAX, RETRY_TOKEN_BYTES_MAX, SKIP_REASON_BYTES_MAX, SKIPS_MAX,
};
use pyramid_protocol::pb::stored::v1::{self as stored, Skip, Subscription};
use pyramid_protocol::{Position, PositionToken, StreamName};

use super::data::State;
use super::stream::Stream;

/// Validates the skips, the retry token and the parking stream of a subscription.
///
/// # Errors
///
/// Returns a message for the user.
pub fn check_skips_and_parking(subscription: &Subscription) -> Result<(), String> {
    let Subscription {
        streams,
        skips,
        retry_token,
        parking,
        ..
    } = subscription;
    if skips.len() > SKIPS_MAX {
        return Err(format!(
            "the subscription has reached its limit of {SKIPS_MAX} skips; remove one that is no \
             longer needed with `pyramid sub unskip`"
        ));
    }
    let mut previous: Option<&Skip> = None;
    for skip in skips {
        let at = PositionToken(check_skip(skip).map_err(|error| format!("skips: {error}"))?);
        if previous
            .replace(skip)
            .is_some_and(|previous| previous.sort_key() >= skip.sort_key())
        {
            return Err(format!(
                "there is already a skip at position {at}; to replace it, first remove it with \
                 `pyramid sub unskip`"
            ));
        }
    }
    if retry_token.len() > RETRY_TOKEN_BYTES_MAX {
        return Err(format!(
            "retry_token: must be at most {RETRY_TOKEN_BYTES_MAX} bytes long"
        ));
    }
    let Some(stored::Parking {
        stream,
        in_a_row_max,
        after_ms,
    }) = parking
    else {
        return Ok(());
    };
    stream
        .parse::<StreamName>()
        .map_err(|error| format!("parking: {error}"))?;
    if streams.contains(stream) {
        return Err(format!(
            "the subscription cannot park records in its own stream {stream:?}; choose another one"
        ));
    }
    if !(1..=PARKED_IN_A_ROW_MAX).contains(in_a_row_max) {
        return Err(format!(
            "parking: max_in_a_row must be from 1 to {PARKED_IN_A_ROW_MAX}"
        ));
    }
    if *after_ms > 0 && !subscription.at_least_once {
        return Err("only an at-least-once subscription can park a record after a time".to_owned());
    }
    Ok(())
}

/// Validates a skip, and returns its position.
fn check_skip(skip: &Skip) -> Result<Position, String> {
    skip.stream
        .parse::<StreamName>()
        .map_err(|error| error.to_string())?;
    if skip.reason.len() > SKIP_REASON_BYTES_MAX {
        return Err(format!(
            "a reason must be at most {SKIP_REASON_BYTES_MAX} bytes long"
        ));
    }
    let position = |it: stored::Position| Position::try_from(it).map_err(|error| error.to_string());
    skip.resume_at.map(position).transpose()?;
    let at = skip.at.ok_or("a skip needs the position `at`")?;
    if skip.to_offset != 0 && skip.to_offset <= at.offset {
        return Err("to_offset must be after the offset of `at`".to_owned());
    }
    if skip.key.len() > KEY_BYTES_MAX || (!skip.key.is_empty() && skip.resume_at.is_some()) {
        return Err(format!(
            "a key must be at most {KEY_BYTES_MAX} bytes long, and a move has none"
        ));
    }
    position(at)
}

impl Stream {
    /// Returns the skips that a pusher applies to this stream of `state`.
    pub fn assigned_skips(&self, skips: &[Skip], state: &State) -> Vec<Skip> {
        let epoch = state.epoch();
        let mut assigned = Vec::new();
        for skip in skips
            .iter()
            .filter(|skip| skip.stream == self.name.as_str())
        {
            let Some(at) = skip.at else { continue };
            if let Some(resume_at) = skip.resume_at {
                // A move names a position that this stream does not contain, possibly with another
                // id or from another history.
                assigned.push(Skip {
                    // A pusher tells a repeated move from the earlier one by its reason.
                    reason: skip.reason.clone(),
                    ..self.assigned_move(at, skip.to_offset, resume_at, state)
                });
            } else if self.can_contain_record(at, state) {
                // The rest of the range may hold new records.
                let safe = self
                    .safe_since(at.epoch)
                    .map_or(u64::MAX, |safe| safe.get());
                let range_at = |at| Skip {
                    at: Some(at),
                    to_offset: skip.to_offset.min(safe),
                    key: skip.key.clone(),
                    park: skip.park,
                    ..Skip::default()
                };
                assigned.extend([at, stored::Position { epoch, ..at }].map(range_at));
            }
        }
        assigned.sort_by_key(|skip| (skip.sort_key(), skip.resume_at.is_some(), skip.to_offset));
        assigned.dedup();
        assigned
    }

    /// Returns a move without the parts of its range in which it would lose or repeat records.
    fn assigned_move(
        &self,
        mut at: stored::Position,
        mut to_offset: u64,
        to: stored::Position,
        state: &State,
    ) -> Skip {
        // After a recovery, the shards up to the safe offset only wait for those that are past it.
        if at.stream_id == self.id.get()
            && state.descends_from(at.epoch)
            && let Some(safe) = self.safe_since(at.epoch)
            && safe.get() < to_offset.saturating_sub(1)
            && (at.stream_id, at.epoch) != (to.stream_id, to.epoch)
        {
            at.offset = at.offset.max(safe.get() + 1);
        }
        // A move forward never takes a shard back that halts beyond its target.
        if (at.stream_id, at.epoch) == (to.stream_id, to.epoch) && at.offset < to.offset {
            to_offset = to_offset.min(to.offset);
        }
        Skip {
            at: Some(at),
            to_offset,
            resume_at: Some(to),
            ..Skip::default()
        }
    }

    /// Returns whether the offset of `at` still names the same record. The safe offset is a valid
    /// position, but the record there was lost, and another one may have replaced it.
    fn can_contain_record(&self, at: stored::Position, state: &State) -> bool {
        at.stream_id == self.id.get()
            && state.descends_from(at.epoch)
            && self
                .safe_since(at.epoch)
                .is_none_or(|safe| at.offset < safe.get())
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::stored::v1::SafeOffset;

    use super::*;
    use crate::fixture::{ORDERS, TestLog, epoch, set_epochs};

    fn position(stream_id: u64, epoch: u64, offset: u64) -> stored::Position {
        stored::Position {
            stream_id,
            epoch,
            offset,
        }
    }

    fn skip(at: stored::Position) -> Skip {
        Skip {
            stream: "orders".into(),
            at: Some(at),
            reason: "bad".into(),
            ..Skip::default()
        }
    }

    /// Returns the assigned skips in epoch 2. Recoveries have kept 5 and then 8 records.
    fn assigned(skips: &[Skip]) -> Vec<Skip> {
        let log = TestLog::with_orders(10).recovered(|image| {
            set_epochs(image, &[1, 2]);
            image.streams[0].safe_offsets = vec![
                SafeOffset {
                    epoch: 1,
                    offset: 5,
                },
                SafeOffset {
                    epoch: 2,
                    offset: 8,
                },
            ];
        });
        log.orders().assigned_skips(skips, &log.state)
    }

    #[test]
    fn skip_applies_only_while_it_names_the_same_record() {
        for (epoch, offset, epochs) in [
            (0, 4, &[0, 2][..]),
            (0, 5, &[]),
            (0, 7, &[]),
            (1, 7, &[1, 2]),
            (1, 8, &[]),
            (2, 9, &[2]),
            (3, 0, &[]),
        ] {
            let at = |epoch| position(ORDERS, epoch, offset);
            let expected = epochs.iter().map(|it| Skip {
                at: Some(at(*it)),
                ..Skip::default()
            });
            let expected: Vec<_> = expected.collect();
            assert_eq!(assigned(&[skip(at(epoch))]), expected, "{epoch}:{offset}");
        }
        assert_eq!(assigned(&[skip(position(ORDERS + 1, 2, 0))]), []);
        assert_eq!(
            assigned(&[Skip {
                stream: "other".into(),
                ..skip(position(ORDERS, 2, 0))
            }]),
            []
        );
    }

    #[test]
    fn another_history_is_only_the_source_of_a_move() {
        let mut log = TestLog::with_orders(5);
        log.start_epoch(epoch(2));
        for sibling in [epoch(1), epoch(2) - 1, epoch(2) + 1, epoch(3)] {
            let at = position(ORDERS, sibling, 2);
            let assigned = |skip| log.orders().assigned_skips(&[skip], &log.state);
            assert_eq!(assigned(skip(at)), [], "{sibling}");
            // The safe offset 5 does not apply, so no shard is spared.
            let moved = Skip {
                at: Some(at),
                to_offset: 9,
                resume_at: Some(position(ORDERS, epoch(2), 0)),
                ..Skip::default()
            };
            let declared = Skip {
                stream: "orders".into(),
                ..moved.clone()
            };
            assert_eq!(assigned(declared), [moved], "{sibling}");
        }
    }

    #[test]
    fn record_that_is_skipped_in_two_epochs_is_listed_once_per_epoch() {
        let skips = [0, 2].map(|epoch| skip(position(ORDERS, epoch, 1)));
        let positions: Vec<_> = assigned(&skips).iter().map(|skip| skip.at).collect();
        assert_eq!(positions, skips.map(|skip| skip.at));
    }

    #[test]
    fn range_ends_before_the_first_lost_record() {
        for (epoch, to_offset, expected) in [(0, 5, 5), (0, 6, 5), (1, 9, 8), (2, 9, 9)] {
            let range = Skip {
                to_offset,
                ..skip(position(ORDERS, epoch, 3))
            };
            let mut ends: Vec<_> = assigned(&[range]).iter().map(|it| it.to_offset).collect();
            ends.dedup();
            assert_eq!(ends, [expected], "{epoch}:3 to {to_offset}");
        }
    }

    #[test]
    fn move_keeps_its_exact_position() {
        let resume_at = Some(position(ORDERS, 2, 5));
        for at in [
            position(ORDERS + 1, 0, 3),
            position(ORDERS, 0, 9),
            position(ORDERS, 0, 1),
        ] {
            let expected = Skip {
                at: Some(at),
                resume_at,
                reason: skip(at).reason,
                ..Skip::default()
            };
            assert_eq!(
                assigned(&[Skip {
                    resume_at,
                    ..skip(at)
                }]),
                [expected]
            );
        }
    }

    #[test]
    fn skips_of_different_keys_stay_apart() {
        let at = position(ORDERS, 2, 1);
        let skips = ["a", "b"].map(|key| Skip {
            key: key.into(),
            ..skip(at)
        });
        let keys: Vec<_> = assigned(&skips).into_iter().map(|skip| skip.key).collect();
        assert_eq!(keys, ["a", "b"]);
    }

    #[test]
    fn ranged_move_spares_shards_that_can_continue() {
        let to = position(ORDERS, 2, 5);
        for (stream_id, epoch, range, expected) in [
            (ORDERS, 0, 6..9, 6..9),
            (ORDERS, 0, 2..7, 6..7),
            // None of these is past the safe offset, so the move is about trimmed records.
            (ORDERS, 0, 2..6, 2..6),
            (ORDERS + 1, 0, 2..9, 2..9),
            (ORDERS, 2, 2..9, 2..5),
            (ORDERS, 2, 11..20, 11..20),
        ] {
            let of = |range: &std::ops::Range<u64>| Skip {
                at: Some(position(stream_id, epoch, range.start)),
                to_offset: range.end,
                resume_at: Some(to),
                ..Skip::default()
            };
            let declared = Skip {
                stream: "orders".into(),
                ..of(&range)
            };
            assert_eq!(assigned(&[declared]), [of(&expected)], "{epoch}: {range:?}");
        }
    }

    #[test]
    fn skips_retry_token_and_parking_are_limited() {
        let skips = (0..SKIPS_MAX as u64).map(|offset| Skip {
            reason: "r".repeat(SKIP_REASON_BYTES_MAX),
            ..skip(position(ORDERS, 0, offset))
        });
        let largest = Subscription {
            streams: vec!["orders".into()],
            skips: skips.collect(),
            retry_token: "t".repeat(RETRY_TOKEN_BYTES_MAX),
            parking: Some(stored::Parking {
                stream: "p".into(),
                in_a_row_max: PARKED_IN_A_ROW_MAX,
                after_ms: 0,
            }),
            ..Subscription::default()
        };
        let check = |change: fn(&mut Subscription)| {
            let mut subscription = largest.clone();
            change(&mut subscription);
            check_skips_and_parking(&subscription)
        };
        let refused = |change: fn(&mut Subscription), expected: &str| {
            let error = check(change).unwrap_err();
            assert!(error.contains(expected), "{error}");
        };
        assert_eq!(check(|_| {}), Ok(()));
        assert_eq!(
            check(|it| it.parking.as_mut().unwrap().in_a_row_max = 1),
            Ok(())
        );
        refused(
            |it| it.skips.push(skip(position(ORDERS, 1, 0))),
            "limit of 100 skips",
        );
        refused(
            |it| it.skips[1].at = it.skips[0].at,
            "already a skip at position",
        );
        refused(
            |it| it.parking.as_mut().unwrap().after_ms = 1,
            "only an at-least-once",
        );
        refused(|it| it.skips[0].reason.push('r'), "at most 256 bytes");
        refused(|it| it.skips[0].stream.clear(), "must not be empty");
        refused(|it| it.skips[0].at = None, "needs the position");
        refused(
            |it| it.skips[0].at = Some(position(0, 0, 0)),
            "invalid stream id",
        );
        refused(
            |it| it.skips[0].resume_at = Some(position(0, 0, 0)),
            "invalid stream id",
        );
        assert_eq!(check(|it| it.skips[5].to_offset = 6), Ok(()));
        refused(|it| it.skips[5].to_offset = 5, "must be after the offset");
        assert_eq!(
            check(|it| {
                it.skips[5].to_offset = 6;
                it.skips[5].resume_at = it.skips[9].at;
            }),
            Ok(())
        );
        assert_eq!(
            check(|it| it.skips[0].key = vec![0; KEY_BYTES_MAX].into()),
            Ok(())
        );
        refused(
            |it| it.skips[0].key = vec![0; KEY_BYTES_MAX + 1].into(),
            "a key must be at most",
        );
        assert_eq!(
            check(|it| {
                it.skips[1].at = it.skips[0].at;
                it.skips[1].key = "k".into();
            }),
            Ok(())
        );
        refused(
            |it| {
                it.skips[5].key = "k".into();
                it.skips[5].resume_at = it.skips[9].at;
            },
            "a move has none",
        );
        refused(|it| it.retry_token.push('t'), "at most 64 bytes");
        refused(
            |it| it.parking.as_mut().unwrap().stream.clear(),
            "must not be empty",
        );
        refused(
            |it| it.parking.as_mut().unwrap().stream = "orders".into(),
            "its own stream",
        );
        refused(
            |it| it.parking.as_mut().unwrap().in_a_row_max = 0,
            "from 1 to 1000",
        );
        refused(
            |it| it.parking.as_mut().unwrap().in_a_row_max += 1,
            "from 1 to 1000",
        );
    }
}
