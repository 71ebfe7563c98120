//! [`WithheldRow`]: what the database gives a review, and what the review stores in it.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::cause::{Cause, Reason};

/// A SHA-256 hash.
pub(crate) type Hash = [u8; 32];

/// A withheld row, as far as a review needs it.
#[derive(Clone, Debug)]
pub(crate) struct WithheldRow {
    pub(crate) id: u64,
    pub(crate) mark: u128,
    pub(crate) reason: Reason,
    pub(crate) cause: Option<Cause>,
    pub(crate) note: Option<Note>,
    pub(crate) time_ms: i64,
    /// The key, and whether the row is a deletion event.
    pub(crate) key: (Bytes, bool),
    /// Whether an erasure has selected such records, or may have selected the row's record by its offset.
    pub(crate) may_be_erased: bool,
    pub(crate) key_hash: Hash,
    pub(crate) value_hash: Hash,
    pub(crate) headers: BTreeMap<String, String>,
}

/// How a withheld row compares with the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Finding {
    /// The stream has the same record. The row is dropped.
    Identical,
    /// The handler has gone back once more, and a later row stands for this one. The row is dropped.
    Superseded,
    /// For the same input and key, the stream has a record with other content.
    Different,
    /// The stream has no record for the row.
    New,
    /// A record for the row may be erased, trimmed or lost, or may be one whose input is uncertain.
    Unknown,
    /// The row's key is erased, and the row may be or repeat an erased record.
    Erased,
    /// The row only waits behind one that has stopped the stream.
    Behind,
    /// The row is to be published again. It is released.
    Again,
}

/// What a review stores in a row that it leaves withheld. The rows that the review drops have taken
/// their records, so a later review must not pair the remaining rows with those records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Note {
    pub(crate) finding: Finding,
    pub(crate) is_overtaken: bool,
    /// The end of the stream at the comparison.
    pub(crate) offset: u64,
}
