//! Divides the records of a stream by key, and names the position of each part.

use std::fmt;

use bytes::Buf;
use sha2::{Digest, Sha256};

use crate::limits::{NAME_BYTES_MAX, SHARDS_MAX};
use crate::pb::stored::v1::Subscription;
use crate::pb::v1 as pb;
use crate::{Offset, Position, StreamName};

/// The offset of a split marker is this number plus the number of shards. No stream reaches it, and
/// it fits the numbers of JavaScript and SQL.
const SPLIT_MARKER_OFFSET: u64 = 9_007_199_254_740_000;

/// The first 8 bytes of a key's SHA-256, as a little-endian number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyHash(u64);

impl KeyHash {
    /// Hashes `key`. A record without a key has the empty one.
    #[must_use]
    pub fn of(key: &[u8]) -> Self {
        let digest: [u8; 32] = Sha256::digest(key).into();
        Self(digest.as_slice().get_u64_le())
    }
}

/// A number of shards: a power of two, up to [`SHARDS_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardCount(u32);

/// A number is not a [`ShardCount`], or an index is not below it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The number is not a power of two, or is too large.
    #[error("the number of shards must be a power of two up to {SHARDS_MAX}, not {0}")]
    Count(u32),
    /// The index is too large.
    #[error("shard {index} does not exist, because there are {count} shards")]
    Index {
        /// The index of the shard.
        index: u32,
        /// The number of shards.
        count: u32,
    },
}

impl ShardCount {
    /// The number of a stream that is not divided.
    pub const ONE: Self = Self(1);

    /// Validates `count`. 0, the value of an unset field, means 1.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Count`].
    pub fn new(count: u32) -> Result<Self, Error> {
        match count {
            0 => Ok(Self::ONE),
            1..=SHARDS_MAX if count.is_power_of_two() => Ok(Self(count)),
            _ => Err(Error::Count(count)),
        }
    }

    /// Returns the number, which is at least 1.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0
    }

    /// Returns all shards, in the order of their indexes.
    pub fn shards(self) -> impl Iterator<Item = Shard> {
        Shard::WHOLE.split(self)
    }

    /// Returns the shard that receives the records with this hash.
    #[must_use]
    pub fn shard_of(self, hash: KeyHash) -> Shard {
        let [lowest, ..] = hash.0.to_le_bytes();
        Shard {
            count: self,
            index: u32::from(lowest) % self.0,
        }
    }

    /// Returns the value that replaces `position` when it is split for this number of shards.
    #[must_use]
    pub fn split_marker(self, position: Position) -> Position {
        Position {
            offset: Offset::new(SPLIT_MARKER_OFFSET + u64::from(self.0)),
            ..position
        }
    }

    /// Returns the number of shards for which `position` was split, or `None` if it is not a
    /// marker.
    #[must_use]
    pub fn of_split_marker(position: Position) -> Option<Self> {
        let count = u32::try_from(position.offset.get().checked_sub(SPLIT_MARKER_OFFSET)?).ok()?;
        Self::new(count).ok().filter(|count| *count > Self::ONE)
    }
}

impl fmt::Display for ShardCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The records of a stream whose [`KeyHash`], modulo the number of shards, equals the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Shard {
    count: ShardCount,
    index: u32,
}

impl Shard {
    /// The only shard of a stream that is not divided.
    pub const WHOLE: Self = Self {
        count: ShardCount::ONE,
        index: 0,
    };

    /// Returns shard `index` of `count`.
    ///
    /// # Errors
    ///
    /// Fails if the number is invalid, or the index is not below it.
    pub fn new(index: u32, count: u32) -> Result<Self, Error> {
        let count = ShardCount::new(count)?;
        if index >= count.0 {
            return Err(Error::Index {
                index,
                count: count.0,
            });
        }
        Ok(Self { count, index })
    }

    /// Validates a field of a message. An unset one is [`Shard::WHOLE`].
    ///
    /// # Errors
    ///
    /// Fails like [`Shard::new`].
    pub fn from_field(field: Option<pb::Shard>) -> Result<Self, Error> {
        field.map_or(Ok(Self::WHOLE), |shard| Self::new(shard.index, shard.count))
    }

    /// Returns the field of a message, which is unset for [`Shard::WHOLE`].
    #[must_use]
    pub fn to_field(self) -> Option<pb::Shard> {
        (self != Self::WHOLE).then_some(pb::Shard {
            index: self.index,
            count: self.count.0,
        })
    }

    /// Returns the index, which is below the number of shards.
    #[must_use]
    pub const fn index(self) -> u32 {
        self.index
    }

    /// Returns the number of shards of the stream.
    #[must_use]
    pub const fn count(self) -> ShardCount {
        self.count
    }

    /// Returns whether the records with this hash belong to the shard.
    #[must_use]
    pub fn contains(self, hash: KeyHash) -> bool {
        self.count.shard_of(hash) == self
    }

    /// Returns the shards that divide this one's records if the stream has `count` shards, which
    /// must be at least its own number.
    pub fn split(self, count: ShardCount) -> impl Iterator<Item = Self> {
        let shards = (0..count.0).map(move |index| Self { count, index });
        shards.filter(move |shard| shard.ancestor(self.count) == self)
    }

    /// Returns the shard that has this one's records if the stream has only `count` shards. A higher
    /// number than its own gives the shard itself.
    #[must_use]
    pub fn ancestor(self, count: ShardCount) -> Self {
        let count = count.min(self.count);
        Self {
            count,
            index: self.index % count.0,
        }
    }
}

impl fmt::Display for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.index, self.count)
    }
}

/// Names one position within a subscription: `orders` for a whole stream, and `orders#5/32` for a
/// shard. An application stores it under its [`position_name`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Cursor {
    /// The stream.
    pub stream: StreamName,
    /// The part of its records.
    pub shard: Shard,
}

impl From<StreamName> for Cursor {
    fn from(stream: StreamName) -> Self {
        Self {
            stream,
            shard: Shard::WHOLE,
        }
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&cursor_name(self.stream.as_str(), self.shard.to_field()))
    }
}

/// Returns the name of a [`Cursor`] from the fields of a message.
#[must_use]
pub fn cursor_name(stream: &str, shard: Option<pb::Shard>) -> String {
    match shard {
        Some(pb::Shard { index, count }) => format!("{stream}#{index}/{count}"),
        None => stream.to_owned(),
    }
}

/// Reverses [`cursor_name`]. Returns `None` if the shard is invalid.
#[must_use]
pub fn split_cursor_name(cursor: &str) -> Option<(&str, Shard)> {
    let Some((stream, shard)) = cursor.split_once('#') else {
        return Some((cursor, Shard::WHOLE));
    };
    let (index, count) = shard.split_once('/')?;
    let shard = Shard::new(index.parse().ok()?, count.parse().ok()?).ok()?;
    Some((stream, shard))
}

/// Returns the `cursor` of a push, under which an application stores a position, such as
/// `shop/billing:shop/orders#5/32`.
///
/// No two positions have the same name, because a [subscription's name](is_subscription_name) has no
/// colon, and a [`StreamName`] has no `#`.
#[must_use]
pub fn position_name(subscription: &str, stream: &str, shard: Option<pb::Shard>) -> String {
    format!("{subscription}:{}", cursor_name(stream, shard))
}

/// Returns whether a subscription may have this name, which starts each [`position_name`].
#[must_use]
pub fn is_subscription_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && !name.contains(|it: char| it == ':' || it.is_control())
}

impl Subscription {
    /// Returns the number of shards of each stream. A Writer stores no invalid number.
    #[must_use]
    pub fn shard_count(&self) -> ShardCount {
        ShardCount::new(self.shards).unwrap_or(ShardCount::ONE)
    }

    /// Returns the number of [`Self::cursors`].
    #[must_use]
    pub fn cursor_count(&self) -> usize {
        self.streams.len() * self.shard_count().get() as usize
    }

    /// Returns the place of a stream among the subscription's streams, which are sorted.
    #[must_use]
    pub fn stream_index(&self, stream: &str) -> Option<usize> {
        self.streams
            .binary_search_by(|it| it.as_str().cmp(stream))
            .ok()
    }

    /// Returns the place of a shard among [`Self::cursors`], if it is one of them.
    #[must_use]
    pub fn cursor_index(&self, stream: &str, field: Option<pb::Shard>) -> Option<usize> {
        let count = self.shard_count();
        let shard = Shard::from_field(field).ok()?;
        let index = self.stream_index(stream)? * count.get() as usize + shard.index() as usize;
        (shard.count() == count && shard.to_field() == field).then_some(index)
    }

    /// Returns each shard of each stream, in the order of an assignment.
    pub fn cursors(&self) -> impl Iterator<Item = (&str, Shard)> {
        let count = self.shard_count();
        self.streams
            .iter()
            .flat_map(move |it| count.shards().map(move |shard| (it.as_str(), shard)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::StreamId;
    use crate::limits::{PROBE_OFFSET, STREAM_NAME_BYTES_MAX};

    fn count(count: u32) -> ShardCount {
        ShardCount::new(count).unwrap()
    }

    #[test]
    fn hash_matches_the_published_vectors() {
        for (key, hash, index) in [
            ("", 0x141c_fc98_42c4_b0e3, 3),
            ("a", 0xcabd_1bca_1281_97ca, 10),
            ("customer-17", 0x83bb_a81d_ab1a_2fdb, 27),
            ("Zürich", 0x35b6_ca06_5e68_5142, 2),
        ] {
            assert_eq!(KeyHash::of(key.as_bytes()), KeyHash(hash));
            assert_eq!(count(32).shard_of(KeyHash(hash)).index(), index);
        }
    }

    #[test]
    fn count_is_a_power_of_two_up_to_the_limit() {
        let valid: Vec<u32> = (1..=256).filter(|n| ShardCount::new(*n).is_ok()).collect();
        assert_eq!(valid, [1, 2, 4, 8, 16, 32, SHARDS_MAX]);
        assert_eq!(Shard::new(4, 4), Err(Error::Index { index: 4, count: 4 }));
    }

    #[test]
    fn only_markers_are_read_as_markers() {
        let stream_id = StreamId::new(7).unwrap();
        let at = |offset| Position {
            stream_id,
            epoch: 1,
            offset: Offset::new(offset),
        };
        assert_eq!(count(32).split_marker(at(5)), at(9_007_199_254_740_032));
        assert_eq!(
            ShardCount::of_split_marker(count(64).split_marker(at(5))),
            Some(count(64))
        );
        for offset in [
            0,
            32,
            SPLIT_MARKER_OFFSET,
            SPLIT_MARKER_OFFSET + 1,
            PROBE_OFFSET,
            u64::MAX,
        ] {
            assert_eq!(ShardCount::of_split_marker(at(offset)), None);
        }
    }

    #[test]
    fn whole_stream_is_named_like_the_stream() {
        let whole = Cursor::from("shop/orders".parse::<StreamName>().unwrap());
        assert_eq!(whole.to_string(), "shop/orders");
        let shard = Cursor {
            shard: Shard::new(5, 32).unwrap(),
            ..whole
        };
        assert_eq!(shard.to_string(), "shop/orders#5/32");
    }

    #[test]
    fn position_is_named_after_its_subscription() {
        let name = |shard: Shard| position_name("shop/billing", "shop/orders", shard.to_field());
        assert_eq!(name(Shard::WHOLE), "shop/billing:shop/orders");
        assert_eq!(
            name(Shard::new(5, 32).unwrap()),
            "shop/billing:shop/orders#5/32"
        );
    }

    #[test]
    fn longest_position_name_fits_the_cursor_of_a_relay() {
        let name = position_name(
            &"s".repeat(NAME_BYTES_MAX),
            &"a".repeat(STREAM_NAME_BYTES_MAX),
            Shard::new(SHARDS_MAX - 1, SHARDS_MAX).unwrap().to_field(),
        );
        // Applications size their columns by this documented number.
        assert_eq!(name.len(), 775);
        assert_eq!(crate::cursor::validate_name(&name), Ok(()));
    }

    #[test]
    fn subscription_name_cannot_contain_the_separator() {
        let longest = "s".repeat(NAME_BYTES_MAX);
        for name in ["s", "shop/billing.v2", &longest] {
            assert!(is_subscription_name(name), "{name:?}");
        }
        for name in ["", "a:b", "a\0b", &format!("{longest}s")] {
            assert!(!is_subscription_name(name), "{name:?}");
        }
    }

    proptest! {
        #[test]
        fn split_gives_each_key_to_one_child(hash: u64, few in 0..=3_u32, more in 0..=3_u32) {
            let hash = KeyHash(hash);
            let many = count(1 << (few + more));
            let few = count(1 << few);
            let children = few.shard_of(hash).split(many);
            let owners: Vec<Shard> = children.filter(|child| child.contains(hash)).collect();
            prop_assert_eq!(owners, [many.shard_of(hash)]);
            prop_assert_eq!(u64::from(many.shard_of(hash).index()), hash.0 % u64::from(many.get()));
        }
    }
}
