//! The configuration of a read.

use std::time::Duration;

use pyramid_protocol::{Offset, Position, StreamId, StreamName};
use pyramid_storage::Fetcher;

use crate::budget::ReadBudget;

/// Where a read starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// Starts at this offset.
    Offset(Offset),
    /// Starts at the first batch appended at or after this log time (Unix milliseconds).
    TimeMs(u64),
    /// Starts this many records before the end, or at the first record if there are fewer.
    LastRecords(u64),
}

/// The configuration of a [`Reader`](super::Reader).
#[derive(Clone, Debug)]
pub struct Options {
    /// The stream to read.
    pub stream: StreamName,
    /// If set, the read fails with `STREAM_RECREATED` unless the stream has this id.
    pub stream_id: Option<StreamId>,
    /// The epoch of the start offset. Above its safe offset, the read fails with `EPOCH_CHANGED`.
    pub epoch: Option<u64>,
    /// Where to start.
    pub start: Start,
    /// Whether to keep reading newly appended records after catching up.
    pub follow: bool,
    /// Whether to read only archived records, which a recovery from the Writer's bucket keeps.
    pub archived_only: bool,
    /// The record limit, or 0 for none. The reader returns at least one batch, then whole batches
    /// up to the limit.
    pub max_records: u64,
    /// The limit on the encoded size of the batches, or 0 for none. It applies like `max_records`.
    pub max_bytes: u64,
    /// Fetches chunks from the object store. The Writer reads them for this reader if there is none,
    /// if it has failed in the last five minutes, or if this build cannot decode their version.
    pub fetcher: Option<Fetcher>,
    /// The memory limit, which readers may share. Batches count against it from before
    /// the Writer sends them until they are dropped. There is none by default.
    pub budget: ReadBudget,
    /// Fails with [`Error::NoAnswer`](super::Error::NoAnswer) after this long without
    /// progress. `None` retries forever.
    pub give_up_after: Option<Duration>,
}

impl Options {
    /// Returns options for reading `stream` through the Writer, from `start` to its current end.
    #[must_use]
    pub fn new(stream: StreamName, start: Start) -> Self {
        Self {
            stream,
            stream_id: None,
            epoch: None,
            start,
            follow: false,
            archived_only: false,
            max_records: 0,
            max_bytes: 0,
            fetcher: None,
            budget: ReadBudget::unlimited(),
            give_up_after: None,
        }
    }

    /// Returns options for resuming at `position`, pinned to its stream id and epoch.
    #[must_use]
    pub fn from_position(stream: StreamName, position: Position) -> Self {
        Self {
            stream_id: Some(position.stream_id),
            epoch: Some(position.epoch),
            ..Self::new(stream, Start::Offset(position.offset))
        }
    }
}
