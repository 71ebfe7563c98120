//! The report of what a recovery restores and what is lost.

use std::collections::BTreeMap;
use std::ops::Range;

use pyramid_protocol::{Offset, StreamId};
use pyramid_storage::ObjectKey;
use pyramid_storage::verify::{Expected, Head, WriterView};

use crate::state::{State, Stream};

/// The result of a recovery. Records that had not been shipped are lost with the volume, and the
/// bucket does not show how many there were.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The epoch of the recovered Writer. It signals to readers that records may have been lost.
    pub epoch: u32,
    /// The snapshot that the recovery started from, or `None` if no snapshot is readable.
    pub snapshot: Option<ObjectKey>,
    /// Newer snapshots that could not be read.
    pub unreadable_snapshots: Vec<UnreadableSnapshot>,
    /// The recovered streams, sorted by name.
    pub streams: Vec<RecoveredStream>,
    /// The streams that are entirely unreadable, sorted by id.
    pub lost_streams: Vec<LostStream>,
}

impl Report {
    /// Returns whether no shipped data is known to be missing from the bucket.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        is_whole(&self.streams, &self.lost_streams)
    }
}

pub(super) fn is_whole(streams: &[RecoveredStream], lost_streams: &[LostStream]) -> bool {
    lost_streams.is_empty() && streams.iter().all(|stream| stream.missing.is_empty())
}

/// A snapshot that could not be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreadableSnapshot {
    /// The key of the object.
    pub key: ObjectKey,
    /// The error message.
    pub reason: String,
}

/// A stream that was recovered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredStream {
    /// The id of the stream, which is unchanged.
    pub stream_id: StreamId,
    /// The name of the stream.
    pub name: String,
    /// The offset of the oldest record.
    pub first_offset: Offset,
    /// The offset that the next record will get.
    pub next_offset: Offset,
    /// The log time of the newest record, if any, in milliseconds since the Unix epoch.
    pub newest_ms: Option<u64>,
    /// The sorted offset ranges whose chunks are missing or damaged. Reading them fails.
    pub missing: Vec<Range<Offset>>,
    /// The stream reached at least this offset when the snapshot was taken. The records after
    /// `next_offset` had not been shipped.
    pub known_offset: Offset,
}

impl RecoveredStream {
    /// Describes the known losses, with one message per offset range.
    #[must_use]
    pub fn losses(&self) -> Vec<String> {
        let Self { next_offset, known_offset, missing, .. } = self;
        let missing = missing.iter().map(|Range { start, end }| {
            format!(
                "offsets {start} to below {end} are missing: restore their chunks from a copy of the bucket"
            )
        });
        let unshipped = (known_offset > next_offset).then(|| {
            format!("offsets {next_offset} to below {known_offset}, at least, had not been shipped")
        });
        missing.chain(unshipped).collect()
    }
}

/// A stream that could not be recovered. Its objects are left in place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostStream {
    /// The id of the stream.
    pub stream_id: StreamId,
    /// The name of the stream, if the snapshot has it.
    pub name: Option<String>,
}

/// Returns the chunks that the Writer will refer to, for verification.
pub(super) fn expected(state: &State) -> WriterView {
    let streams: BTreeMap<_, _> =
        state.streams().map(|stream| (stream.id, expected_of(stream))).collect();
    WriterView { streams }
}

fn expected_of(stream: &Stream) -> Expected {
    let heads = stream.chunks.iter().map(|chunk| Head {
        base_offset: Offset::new(chunk.base_offset),
        next_offset: Offset::new(chunk.next_offset),
        head_sha256: <[u8; 32]>::try_from(chunk.head_sha256.as_ref()).unwrap_or_default(),
    });
    Expected {
        name: stream.name.to_string(),
        first_offset: stream.first,
        shipped_offset: stream.shipped,
        heads: heads.collect(),
    }
}
