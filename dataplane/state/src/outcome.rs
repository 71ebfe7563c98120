//! The results of applying an entry: the outcomes of its appends or its command, and what changed.
//!
//! A refusal is an ordinary outcome: every replica computes the same one, and it changes nothing.
//! The services turn outcomes into responses.

use pyramid_protocol::{LogId, Offset, StreamId, StreamName};

/// The result of applying one entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApplyResult {
    /// The id of the entry.
    pub at: LogId,
    /// Whether the entry was voided, because its stamp has another term than the log or an earlier
    /// entry was dropped. Its appends or its command are then refused and may be resent.
    pub voided: bool,
    /// One outcome per append, in order. The list is empty unless the entry is a batch.
    pub outcomes: Vec<AppendOutcome>,
    /// The outcome of the command. It is set if and only if this is a control entry.
    pub control: Option<ControlOutcome>,
    /// The batches that this entry wrote, in order. The live index stores these.
    pub written: Vec<WrittenBatch>,
    /// The streams that grew, sorted by id and without duplicates. The view uses them to wake their
    /// readers.
    pub grown: Vec<StreamEndUpdate>,
    /// The change that the entry's command made, if any.
    pub change: Option<StateChange>,
}

impl ApplyResult {
    /// Checks that the entry's command, if it has one, was not refused.
    ///
    /// # Errors
    ///
    /// Returns the reason for the refusal.
    pub fn command_result(&self) -> Result<(), ControlRefusal> {
        match &self.control {
            Some(ControlOutcome::Refused(refused)) => Err(refused.clone()),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the positions of the appends that were duplicates or refused, in ascending order. A
    /// refused command has the position 0.
    pub fn without_effect(&self) -> impl Iterator<Item = usize> {
        let appends = self
            .outcomes
            .iter()
            .enumerate()
            .filter(|(_, it)| !it.took_effect());
        let command = matches!(self.control, Some(ControlOutcome::Refused(_))).then_some(0);
        appends.map(|(position, _)| position).chain(command)
    }
}

/// The outcome of one append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendOutcome {
    /// This entry wrote the append.
    Appended(AppendPosition),
    /// An earlier entry wrote the same records with the same sequence.
    Duplicate(AppendPosition),
    /// This entry did not write the append.
    Refused(AppendRefusal),
}

impl AppendOutcome {
    /// Returns whether this entry wrote the append.
    #[must_use]
    pub fn took_effect(&self) -> bool {
        matches!(self, Self::Appended(_))
    }
}

/// The position of a written append. Without records, both offsets are the end of the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendPosition {
    /// The offset of the first record.
    pub first: Offset,
    /// The offset after the last record.
    pub next: Offset,
    /// The epoch of both offsets, which is the current epoch.
    pub epoch: u64,
    /// The log time of the append, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

/// The reason why an append was not written. The variants are in the order of the checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendRefusal {
    /// The whole entry was voided, and the append may be resent. Maps to `DROPPED`.
    Voided,
    /// The stream was deleted after admission. Maps to `STREAM_RECREATED` if its name is in use
    /// again, and otherwise to `NOT_FOUND`.
    NoStream,
    /// The sequence was used too long ago to compare the records, so an earlier entry may or may not
    /// have written them. Maps to `OUT_OF_ORDER` with the effect `UNKNOWN`.
    TooOld {
        /// The sequence that is expected next.
        expected: u64,
    },
    /// The stream was closed or reopened since the session's first append. Maps to
    /// `DROPPED`.
    StaleRevision {
        /// The current revision.
        revision: u32,
    },
    /// The stream is closed. Maps to `CLOSED`.
    Closed,
    /// A recovery has ended the producer instance. Maps to `WRITER_RECOVERED`.
    Recovered,
    /// The Writer is drained for a move. Maps to `UNAVAILABLE`.
    Drained,
    /// The producer id or its instance was never issued. Maps to `UNKNOWN_PRODUCER`.
    UnknownProducer,
    /// A newer instance of the producer has taken over. Maps to `PRODUCER_FENCED`.
    Fenced {
        /// The current instance of the producer.
        instance: u32,
    },
    /// The sequence is not the producer's next one. Maps to `OUT_OF_ORDER`.
    OutOfOrder {
        /// The sequence that is expected next.
        expected: u64,
    },
    /// The producer has written other records with this sequence. Maps to `OUT_OF_ORDER`.
    RecordsMismatch {
        /// The sequence that is expected next.
        expected: u64,
    },
    /// The expectation is from another history. Maps to `EPOCH_UNKNOWN`.
    EpochUnknown {
        /// The current epoch.
        epoch: u64,
        /// The epoch of the expectation.
        expected: u64,
    },
    /// The expectation is from an older epoch and is above its safe offset. Maps to
    /// `EPOCH_CHANGED`.
    EpochChanged {
        /// The highest offset that is valid for that epoch.
        safe: Offset,
    },
    /// The stream does not end at the expected offset. Maps to `WRONG_OFFSET`.
    WrongOffset {
        /// The next offset of the stream.
        next: Offset,
    },
    /// The cursor cannot be moved.
    Cursor(CursorRefusal),
    /// An offset or a sequence would overflow. Maps to `INVALID`.
    Overflow,
}

/// The reason why a cursor was not moved. The variants are in the order of the checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CursorRefusal {
    /// The move is malformed, which admission should have noticed. Maps to `INVALID`.
    Invalid,
    /// Another identity owns one of the cursors. Maps to `DENIED`.
    OtherOwner,
    /// The cursor does not have the expected value. Maps to `WRONG_CURSOR`.
    WrongValue,
    /// The cursor does not exist, but may have been lost. Maps to `CURSORS_LOST`.
    Lost,
    /// The new cursors would exceed the stream's limit. Maps to `TOO_MANY_CURSORS`.
    TooMany,
}

/// A batch that was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrittenBatch {
    /// The id of the stream.
    pub stream_id: StreamId,
    /// The index of the append within its entry.
    pub op: u32,
    /// The offset of the first record.
    pub base: Offset,
    /// The number of records, which is at least 1.
    pub record_count: u32,
    /// The length of the encoded records.
    pub len_bytes: u32,
    /// The log time of the append, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

/// A stream that grew.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamEndUpdate {
    /// The id of the stream.
    pub stream_id: StreamId,
    /// The new next offset.
    pub next: Offset,
}

/// A change that a command made, for notifying watchers. Refused commands and no-ops produce none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateChange {
    /// A stream was created.
    StreamCreated {
        /// The id of the stream.
        stream_id: StreamId,
        /// The name of the stream.
        name: StreamName,
    },
    /// A stream was deleted, with its key, open seals and live batches.
    StreamDeleted {
        /// The id of the stream.
        stream_id: StreamId,
        /// The name, which may now be reused.
        name: StreamName,
    },
    /// The settings, permissions or closed flag of a stream changed, or a subscription replays it.
    StreamChanged {
        /// The id of the stream.
        stream_id: StreamId,
    },
    /// The first offset advanced. This is frequent for streams with a retention limit.
    Trimmed {
        /// The id of the stream.
        stream_id: StreamId,
    },
    /// The stream's key object was stored, so its chunks may be committed.
    KeyStored {
        /// The id of the stream.
        stream_id: StreamId,
    },
    /// A range was sealed.
    Sealed {
        /// The id of the stream.
        stream_id: StreamId,
        /// The log index of the seal.
        intent: u64,
        /// The new sealed offset.
        next: Offset,
    },
    /// A chunk was committed, so its batches are no longer live.
    Shipped {
        /// The id of the stream.
        stream_id: StreamId,
        /// The new shipped offset.
        next: Offset,
    },
    /// Objects of a stream were deleted. For a deleted stream, this means all of them.
    ObjectsDeleted {
        /// The id of the stream.
        stream_id: StreamId,
    },
    /// A subscription was created, updated or deleted.
    Subscription {
        /// The name of the subscription.
        name: String,
    },
    /// The cluster id or the feature level changed.
    Cluster,
}

/// The outcome of a command. A command that finds its change already made also succeeds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ControlOutcome {
    /// The cluster is bootstrapped with the given id.
    Bootstrapped,
    /// The stream was created.
    Created,
    /// The stream was updated.
    StreamPut,
    /// The stream was deleted.
    Deleted,
    /// The stream was closed or reopened.
    ClosedSet {
        /// The current revision.
        revision: u32,
    },
    /// The stream was trimmed.
    Trimmed {
        /// The current first offset, which may be above the requested one.
        first: Offset,
    },
    /// The range was sealed.
    Sealed {
        /// The log index of this entry.
        intent: u64,
    },
    /// The chunk was committed, or a part of the index was replaced.
    Committed,
    /// The stream has a key object.
    KeyStored {
        /// The key object in effect, which is the first one that was committed.
        r: u64,
    },
    /// The given KEK is the active one.
    KekActivated,
    /// The stream key has a new generation.
    KeyRotated,
    /// The deletion of chunks, a key object, or all objects of a stream was recorded, or the
    /// progress of the sweep.
    ObjectsDeleted,
    /// The snapshot was recorded as the newest one.
    SnapshotPublished,
    /// The producer was created or taken over.
    ProducerReady(ProducerInstance),
    /// The producers that matched the command were removed.
    ProducersRemoved {
        /// Their number.
        count: u64,
    },
    /// The cursors were changed as requested.
    CursorsChanged {
        /// The number of cursors that were set or removed.
        count: u64,
    },
    /// The subscription was created or updated.
    SubscriptionPut,
    /// The subscription was deleted.
    SubscriptionDeleted,
    /// The positions that still apply were recorded.
    PositionsRemembered,
    /// The position of an at-least-once subscription was advanced.
    PositionStored,
    /// No shard of the subscription is after the requested position.
    Replayed {
        /// The number of shards whose position has changed.
        moved_shards: u32,
    },
    /// The WAL budgets of the voters were recorded.
    WalBudgetsSet,
    /// The feature level was set.
    FeatureLevelSet,
    /// The new epoch has started.
    EpochStarted,
    /// Appends are stopped or accepted, as requested.
    DrainedSet,
    /// The recovery window was ended.
    WindowEnded,
    /// The abandoned records of an epoch were given up.
    EpochDiscarded,
    /// The base of the recovery window was recorded.
    WindowBaseSet,
    /// The known losses of the stream were updated.
    LossesRecorded {
        /// The number of lost records whose loss is not accepted.
        lost_records: u64,
    },
    /// The erasure is in effect.
    Erased {
        /// The id of its receipt, which is the log index of this entry.
        id: u64,
    },
    /// An erasure pass has started, advanced or ended.
    ErasureAdvanced,
    /// The incarnation was set.
    IncarnationSet,
    /// The clocks were advanced.
    TimeSet {
        /// The current log time, in milliseconds since the Unix epoch.
        time_ms: u64,
    },
    /// The command was refused and changed nothing.
    Refused(ControlRefusal),
}

/// The state from which an initialized producer continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerInstance {
    /// The producer id.
    pub id: u64,
    /// The new instance, which fences all older ones.
    pub instance: u32,
    /// The sequence that the producer's next append must have.
    pub next_sequence: u64,
    /// Whether the name was already known.
    pub known: bool,
    /// The CRC-32C over all records that the producer has ever written.
    pub written_crc32c: u32,
}

/// The reason why a command was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ControlRefusal {
    /// The whole entry was voided. Send the command again.
    Voided,
    /// The command is malformed. Its proposer has a bug or did not validate user input.
    Invalid {
        /// The invalid part of the command.
        what: &'static str,
    },
    /// The cluster has not been bootstrapped.
    NotBootstrapped,
    /// `Bootstrap`: the cluster already has a different id.
    ClusterMismatch,
    /// No stream has this id, or no subscription has this name.
    NotFound,
    /// `CreateStream`: the name is in use.
    NameTaken {
        /// The stream with this name.
        stream_id: StreamId,
    },
    /// `CreateStream`, `InitProducer`: the id was used before. Generate another one.
    IdUsed,
    /// `CreateStream`: the stream key is not wrapped by the active KEK. Wrap it again.
    KekMismatch,
    /// `PutStream`, `PutSubscription`: a newer generation of the same object was put before.
    StaleGeneration {
        /// The stored generation.
        generation: u64,
    },
    /// `PutStream`, `PutSubscription`: an unexpected object or generation has declared it. Reread it.
    DeclarationChanged,
    /// `Trim`, `Seal`: the offset is beyond the end of the stream.
    BeyondNext {
        /// The next offset of the stream.
        next: Offset,
    },
    /// `Seal`: the range does not start where the previous one ends.
    NotContiguous {
        /// The offset at which the next seal must start.
        sealed: Offset,
    },
    /// `ChunkCommitted`: the stream's key object is not stored yet. Store it first.
    KeyNotStored,
    /// The stream key was rotated since the command was built. Start again with the current key.
    KeyGenerationMismatch,
    /// `ChunkCommitted`: the intent is unknown or already committed. Discard the chunk.
    IntentClosed,
    /// `ChunkCommitted`: the chunk does not match the range of its seal. Rebuild it.
    RangeMismatch,
    /// `ChunkCommitted`: the previous chunk is not committed yet. Wait for it.
    PreviousChunkMissing {
        /// The shipped offset of the stream.
        shipped: Offset,
    },
    /// `ChunkCommitted`: the chunk does not continue the stream digest. Rebuild it.
    DigestMismatch,
    /// `ChunksReplaced`, `PageTrimmed` and the steps of an erasure pass: a trim, a snapshot or
    /// another change came first. Start again.
    IndexChanged,
    /// `StreamObjectsDeleted`: the stream still exists, so its objects must be kept.
    StreamExists,
    /// `SnapshotPublished`: a snapshot at least as new was already published. Discard this one.
    StaleSnapshot {
        /// The index of the newest snapshot.
        newest: u64,
    },
    /// `InitProducer`: the producer that had this name or id was removed or lost.
    UnknownProducer,
    /// `InitProducer`: a higher generation of this temporary name exists.
    ProducerReplaced,
    /// `InitProducer`: the stream is at its producer limit, and none is idle enough to evict.
    TooManyProducers,
    /// `ChangeCursors`: the cursor does not exist, and the command has no value for it.
    NoCursor,
    /// `ChangeCursors`: the stream is at its cursor limit.
    TooManyCursors,
    /// `Erase`: the stream is at its limit of pending erasures.
    TooManyErasures,
    /// `StorePosition`, `Replay`: the position, shards, replay index, stream id or epoch has changed.
    WrongPosition,
    /// `StorePosition`: there is no position, but one may have been lost.
    PositionsLost,
    /// `StorePosition`, `Replay`: the Writer is drained for a move.
    Drained,
    /// `SetFeatureLevel`: the level is already higher.
    FeatureLevelDowngrade {
        /// The current level.
        level: u32,
    },
    /// `SetIncarnation`: the incarnation does not follow the current one. Reread both.
    IncarnationMismatch,
    /// A counter would overflow.
    Overflow,
}
