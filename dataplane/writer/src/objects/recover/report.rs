//! What a recovery brings back, and what it does not.

use std::collections::BTreeMap;
use std::ops::Range;

use pyramid_protocol::{Offset, StreamId};
use pyramid_storage::ObjectKey;
use pyramid_storage::verify::{Expected, Head, WriterView};

use crate::state::{State, Stream};

/// What is brought back. Records that were appended after the newest one of a stream, and had not been shipped,
/// are lost with the volume; nothing in the bucket tells how many there were.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// That of the Writer that begins with the result. Readers learn from it that records may be lost.
    pub epoch: u32,
    /// The snapshot that the recovery began with; `None`: there is none that opens.
    pub snapshot: Option<ObjectKey>,
    /// Newer snapshots that do not open.
    pub unreadable_snapshots: Vec<UnreadableSnapshot>,
    /// By name.
    pub streams: Vec<RecoveredStream>,
    /// Streams of which nothing can be read, by id.
    pub lost_streams: Vec<LostStream>,
}

impl Report {
    /// Whether the bucket still has all that was shipped, as far as it tells.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        is_whole(&self.streams, &self.lost_streams)
    }
}

pub(super) fn is_whole(streams: &[RecoveredStream], lost_streams: &[LostStream]) -> bool {
    lost_streams.is_empty() && streams.iter().all(|stream| stream.missing.is_empty())
}

/// A snapshot that does not open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreadableSnapshot {
    /// The object.
    pub key: ObjectKey,
    /// Why.
    pub reason: String,
}

/// A stream that is brought back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredStream {
    /// Its id, which stays.
    pub stream_id: StreamId,
    /// Its name.
    pub name: String,
    /// Oldest record.
    pub first_offset: Offset,
    /// Where it ends now, and the next record goes.
    pub next_offset: Offset,
    /// Log time of the newest record; `None`: there is no record. Unit: milliseconds since 1970 UTC.
    pub newest_ms: Option<u64>,
    /// Ranges between these offsets whose chunks are missing or damaged, by offset. Readers get an error there.
    pub missing: Vec<Range<Offset>>,
    /// The stream had records up to here at least, when the snapshot was taken. Those behind
    /// `next_offset` had not been shipped.
    pub known_offset: Offset,
}

impl RecoveredStream {
    /// What of it is known to be lost, for people. Each entry is about one range of offsets.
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

/// A stream that is not brought back. Its objects stay where they are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostStream {
    /// Its id.
    pub stream_id: StreamId,
    /// Its name, if the snapshot has it.
    pub name: Option<String>,
}

/// The chunks that the Writer will refer to, for a verification.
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
