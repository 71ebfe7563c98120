//! The events that show what the runs have covered.

use std::collections::BTreeSet;

/// What the runs must have gone through to prove anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RegionEvent {
    /// A recovery from the shared bucket has halted a live consumer, and so none of the others.
    OnlyLiveConsumersHalted,
    /// A recovery from the shared bucket has lost outputs of the relay.
    LostRelayOutput,
    /// A recovery from the shared bucket has lost the copy of a parked record.
    LostParkedCopy,
    /// A consumer has started at the end of a stream whose last records were then lost.
    StartBeforeLoss,
    /// A lagging copy has halted an archived-only consumer.
    ArchivedConsumerHalted,
    /// A consumer was halted in a sibling's epoch, at an offset that the stream has.
    HaltedInSibling,
    /// A recovery has ended before an object that had overtaken another.
    ReorderedCopy,
    /// A recovery was killed after its fence, and run again.
    InterruptedRecovery,
    /// The old Writer has acknowledged appends after a recovery had chosen its end.
    AppendToOldWriter,
    /// An archive object of an old Writer has arrived after the recovery, directly or as a copy.
    LateUpload,
    ReplicatedLateUpload,
    /// The Writer has restarted beside the objects of a sibling with a higher epoch.
    HigherSibling,
    /// The copy lacked the drain when the recovery of a planned move started.
    AwaitedDrain,
    /// The clocks of a new Writer were behind the log time of the old one.
    ClocksBehind,
    /// Lost records were read from the bucket.
    Salvage,
    /// A fenced replica has handed in records.
    HandIn,
    /// An acknowledged erasure has stayed in effect after a recovery.
    InheritedErasure,
    /// A recovery has undone an acknowledged erasure that its copy of the bucket lacked.
    ErasureMissingInCopy,
    /// A record is readable although a sibling has erased it.
    ErasureInSibling,
    /// A consumer lacks a record because it was erased.
    ErasedBeforeDelivery,
    /// A recovery has restored streams whose keys were rotated.
    RecoveredRotation,
    /// A recovery has ended before the last rotation was finished.
    InterruptedRotation,
    /// A leaked key was tried on a chunk from after its rotation.
    ProtectedChunk,
    /// All erasures have completed, and the Writer has restarted without its older keys.
    RemovedKeys,
    /// The endpoint has received a record again after its 2xx.
    RepeatedEvent,
    /// The endpoint has received a lost record, and another one from the same offset.
    ReusedEventOffset,
}

impl RegionEvent {
    pub(crate) const ALL: [Self; 26] = [
        Self::OnlyLiveConsumersHalted,
        Self::LostRelayOutput,
        Self::LostParkedCopy,
        Self::StartBeforeLoss,
        Self::ArchivedConsumerHalted,
        Self::HaltedInSibling,
        Self::ReorderedCopy,
        Self::InterruptedRecovery,
        Self::AppendToOldWriter,
        Self::LateUpload,
        Self::ReplicatedLateUpload,
        Self::HigherSibling,
        Self::AwaitedDrain,
        Self::ClocksBehind,
        Self::Salvage,
        Self::HandIn,
        Self::InheritedErasure,
        Self::ErasureMissingInCopy,
        Self::ErasureInSibling,
        Self::ErasedBeforeDelivery,
        Self::RecoveredRotation,
        Self::InterruptedRotation,
        Self::ProtectedChunk,
        Self::RemovedKeys,
        Self::RepeatedEvent,
        Self::ReusedEventOffset,
    ];
}

pub(crate) type RegionEvents = BTreeSet<RegionEvent>;
