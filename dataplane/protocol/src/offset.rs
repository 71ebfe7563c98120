//! [`Offset`], [`StreamId`] and [`Position`]: the types that address records.

use std::fmt;

use crate::limits::ID_MAX;
use crate::pb::v1 as pb;

/// A position between two records of one stream, counted in records from the start.
///
/// `Offset(0)` is before the first record, and `Offset(n)` is after `n` records. An offset
/// identifies a gap rather than a record, so an empty stream has one valid offset, and the range
/// from `a` to `b` always contains `b - a` records.
///
/// Offsets of different streams must not be compared. The type does not enforce this.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Offset(u64);

impl Offset {
    /// The offset before the first record.
    pub const START: Self = Self(0);

    /// Returns the offset after `records` records.
    #[must_use]
    pub const fn new(records: u64) -> Self {
        Self(records)
    }

    /// Returns the number of records before this offset.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Advances by `records`, or returns `None` on overflow.
    #[must_use]
    pub fn advance(self, records: u64) -> Option<Self> {
        self.0.checked_add(records).map(Self)
    }
}

impl fmt::Display for Offset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// Identifies one incarnation of a stream. Ids are from 1 to 2^53 - 1, and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(u64);

impl StreamId {
    /// The lowest id.
    pub const MIN: Self = Self(1);

    /// Returns `None` unless `id` is between 1 and 2^53 - 1.
    #[must_use]
    pub fn new(id: u64) -> Option<Self> {
        (1..=ID_MAX).contains(&id).then_some(Self(id))
    }

    /// Returns the id as a number.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// An offset qualified by stream id and epoch. This is what an application stores.
///
/// Positions are compared as a whole, because an offset alone is meaningless after the stream was
/// recreated or its Writer was recovered with data loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Position {
    /// The id of the stream.
    pub stream_id: StreamId,
    /// The [epoch](crate::epoch), which names the history that the offset belongs to.
    pub epoch: u64,
    /// The offset within that history.
    pub offset: Offset,
}

/// A message contains a stream id that is out of range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid stream id {stream_id}: must be between 1 and 2^53 - 1")]
pub struct InvalidStreamId {
    /// The invalid value.
    pub stream_id: u64,
}

impl TryFrom<pb::Position> for Position {
    type Error = InvalidStreamId;

    fn try_from(message: pb::Position) -> Result<Self, InvalidStreamId> {
        let pb::Position {
            stream_id,
            epoch,
            offset,
        } = message;
        let stream_id = StreamId::new(stream_id).ok_or(InvalidStreamId { stream_id })?;
        Ok(Self {
            stream_id,
            epoch,
            offset: Offset::new(offset),
        })
    }
}

impl From<Position> for pb::Position {
    fn from(position: Position) -> Self {
        let Position {
            stream_id,
            epoch,
            offset,
        } = position;
        Self {
            stream_id: stream_id.get(),
            epoch,
            offset: offset.get(),
        }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} (stream {}, epoch {})",
            self.offset, self.stream_id, self.epoch
        )
    }
}

/// A position as one word, `STREAM_ID:EPOCH:OFFSET`, for command lines, headers and JSON. Each
/// position has exactly one such form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PositionToken(pub Position);

/// A text is not a [`PositionToken`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a position of the form STREAM_ID:EPOCH:OFFSET, such as 4711:1:20")]
pub struct InvalidPositionToken;

impl fmt::Display for PositionToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Position {
            stream_id,
            epoch,
            offset,
        } = self.0;
        write!(f, "{stream_id}:{epoch}:{offset}")
    }
}

impl std::str::FromStr for PositionToken {
    type Err = InvalidPositionToken;

    fn from_str(text: &str) -> Result<Self, InvalidPositionToken> {
        let parse = || {
            let mut numbers = text.split(':');
            let stream_id = StreamId::new(numbers.next()?.parse().ok()?)?;
            let epoch = numbers.next()?.parse().ok()?;
            let offset = Offset::new(numbers.next()?.parse().ok()?);
            Some(Self(Position {
                stream_id,
                epoch,
                offset,
            }))
        };
        parse()
            .filter(|token| token.to_string() == text)
            .ok_or(InvalidPositionToken)
    }
}

impl serde::Serialize for PositionToken {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> serde::Deserialize<'de> for PositionToken {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_token_has_one_form() {
        let position = Position {
            stream_id: StreamId::new(7).unwrap(),
            epoch: 2,
            offset: Offset::new(0),
        };
        assert_eq!("7:2:0".parse(), Ok(PositionToken(position)));
        for text in [
            "", "7:2", "7:2:0:", "07:2:0", "+7:2:0", "0:2:0", "7:2:-1", "7:2:0 ",
        ] {
            assert_eq!(
                text.parse::<PositionToken>(),
                Err(InvalidPositionToken),
                "{text}"
            );
        }
    }

    #[test]
    fn stream_ids_fit_53_bits_and_are_not_zero() {
        assert_eq!(StreamId::new(0), None);
        assert_eq!(StreamId::new(1).map(StreamId::get), Some(1));
        assert_eq!(
            StreamId::new((1 << 53) - 1).map(StreamId::get),
            Some((1 << 53) - 1)
        );
        assert_eq!(StreamId::new(1 << 53), None);
    }

    #[test]
    fn offsets_do_not_wrap() {
        assert_eq!(
            Offset::new(u64::MAX - 1).advance(1),
            Some(Offset::new(u64::MAX))
        );
        assert_eq!(Offset::new(u64::MAX).advance(1), None);
    }

    #[test]
    fn position_round_trips() {
        let position = Position {
            stream_id: StreamId::new(7).unwrap(),
            epoch: 2,
            offset: Offset::new(9),
        };
        assert_eq!(
            Position::try_from(pb::Position::from(position)),
            Ok(position)
        );
        assert_eq!(
            Position::try_from(pb::Position::default()),
            Err(InvalidStreamId { stream_id: 0 })
        );
    }
}
