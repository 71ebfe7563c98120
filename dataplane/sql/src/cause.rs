//! [`PushCause`]: what a ticket says about its push, for the rows that the handler publishes.

use serde::{Deserialize, Serialize};

/// The part of a row's cause that the pusher provides. The SQL copies it into each row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushCause {
    /// The offset of the push's first record.
    pub start: u64,
    /// The offset after its last record.
    pub end: u64,
    /// Whether several databases may get the same records.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_broadcast: bool,
    /// How the offsets of earlier streams and epochs relate to those of the push.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<Link>,
}

/// Says that the stream of a push starts with `count` records of another stream or epoch, from
/// `first_offset` on, and has none of its other records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The id of the other stream, which is the same after a recovery.
    pub stream_id: u64,
    /// The other epoch.
    pub epoch: u64,
    /// The first offset of the shared records in the other stream.
    pub first_offset: u64,
    /// The number of shared records, which is 0 for a stream that was created again.
    pub count: u64,
}

impl Link {
    /// Returns the offset that follows the records that were before `offset` in the other stream.
    #[must_use]
    pub fn translate(self, offset: u64) -> u64 {
        offset.saturating_sub(self.first_offset).min(self.count)
    }
}
