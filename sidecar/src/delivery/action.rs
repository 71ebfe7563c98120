//! What the state machine and its worker exchange: [`Inputs`] and [`Event`]s go in, and [`Action`]s
//! and [`Effect`]s come out.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::origin::Origin;
use pyramid_protocol::pb::v1::{self as pb, Refusal};
use pyramid_protocol::{Offset, Position, StreamId};
use pyramid_runtime::Entropy;
use tokio::time::Instant;

use super::archive::{ArchiveGoal, ArchiveOutcome};
use super::halt::{Halt, HaltReason};
use super::resolver::ShardFault;
use super::settings::StreamSettings;
use super::shard_group::{Gate, RequestError};
use crate::application::negotiation::{ProtocolViolation, PushOutcome, PushSummary, StreamView};
use crate::application::{self, Oversized, PushFailure};
use crate::read::buffer::PushContent;
use crate::status::WaitCause;

/// A snapshot of everything outside a delivery that its decisions depend on.
pub(super) struct Inputs<'a> {
    pub(super) now: Instant,
    pub(super) entropy: &'a dyn Entropy,
    pub(super) settings: Arc<StreamSettings>,
    pub(super) signals: Signals,
    pub(super) has_lease: bool,
    pub(super) has_retry_slot: bool,
    /// Whether a response to any push of the subscription has proved that the handler is wrong.
    pub(super) mixes_connections: bool,
    /// Whether records of the last read may have been erased since.
    pub(super) is_read_outdated: bool,
    /// The stream id and epoch that all shards of the stream have entered.
    pub(super) open_gate: Option<(StreamId, u64)>,
    /// Whether a stream is waiting for memory to read into.
    pub(super) is_memory_contended: bool,
    /// The limits that the application and the free memory set for the next push.
    pub(super) push_records_max: u64,
    pub(super) push_bytes_max: usize,
}

/// Counts the incidents that concern several deliveries.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Signals {
    /// Lost connections to the application.
    pub(super) disconnects: u64,
    /// Requests to check all positions of the subscription.
    pub(super) mismatches: u64,
    /// Changes that may end a halt which the shards of a stream share.
    pub(super) group_progress: u64,
    /// Erasures in any stream of the subscription.
    pub(super) erasures: u64,
}

/// The one thing that a worker does at a time. A stop, a new configuration or a change of the lease
/// interrupts any action except [`Action::Send`] and [`Action::Park`].
#[derive(Debug)]
pub(super) enum Action {
    /// Waits for an interruption.
    Suspend,
    /// Waits before a retry.
    BackOff(Duration),
    /// Waits for records, a signal or the next position check.
    Wait {
        until: Option<Instant>,
        cause: WaitCause,
    },
    /// Starts a read at this position, which fills the delivery's buffer from then on.
    Read(Position),
    /// Reserves the memory for a push. If that takes time, the push is dropped and built again.
    Reserve(Push),
    /// Waits for a slot.
    Acquire(Slot),
    /// Sends a push. Only a skip of one of its records interrupts it.
    Send {
        request: pb::PushRequest,
        summary: PushSummary,
        timeout: Duration,
    },
    /// Appends the copy of a rejected record, and waits until it is durable.
    Park(Rejection, pb::AppendRequest),
    /// Waits for a limited time until a position is archived.
    AwaitArchive(ArchiveGoal),
    /// Fetches the leader's view of the stream.
    Fetch(Purpose),
    /// Lets the Writer judge the position of a halt again.
    Probe(Position),
    /// Finds the shard's position, and splits that of an ancestor if there is none yet.
    Resolve,
    /// Queries the position, to find out whether the application has stored what it has accepted.
    Verify,
    /// Checks that the position of the whole stream is still a split marker.
    CheckMarker,
    /// Takes all shards into the stream's current epoch.
    PassGate(StreamView),
    /// Queries the positions of all shards, for the message of a halt.
    Survey(Halt, StreamView),
}

impl Action {
    /// The wait of a halted delivery.
    pub(super) const IDLE: Self = Self::Wait {
        until: None,
        cause: WaitCause::Writer,
    };

    /// Returns the offsets of the records that are sent, if the action sends a push.
    pub(super) fn offsets_in_flight(&self) -> Option<Range<Offset>> {
        let Self::Send { summary, .. } = self else {
            return None;
        };
        Some(summary.span())
    }

    /// Returns whether the action holds a copy of records.
    pub(super) fn has_records(&self) -> bool {
        if let Self::Reserve(push) | Self::Acquire(Slot::Push(push)) = self {
            return push.content.records > 0;
        }
        matches!(self, Self::Park(..))
            || matches!(self, Self::Send { summary, .. } if summary.records() > 0)
    }

    /// Returns the cause to report if the action takes too long.
    pub(super) fn wait_cause(&self) -> WaitCause {
        match self {
            Self::Wait { cause, .. } => *cause,
            Self::Reserve(_) | Self::Acquire(Slot::Retry | Slot::Push(_)) => WaitCause::PushSlot,
            Self::Send { .. }
            | Self::BackOff(_)
            | Self::Resolve
            | Self::Verify
            | Self::CheckMarker
            | Self::PassGate(_)
            | Self::Survey(..) => WaitCause::Application,
            Self::Suspend
            | Self::Read(_)
            | Self::Acquire(Slot::Park { .. })
            | Self::Park(..)
            | Self::AwaitArchive(_)
            | Self::Fetch(_)
            | Self::Probe(_) => WaitCause::Writer,
        }
    }
}

/// The result of an [`Action`]. It returns what the action has carried for the next decision.
#[derive(Debug)]
pub(super) enum Event {
    /// A request other than a push has failed, and can be retried.
    Failed(RequestError),
    Reserved(Push),
    Acquired(Slot),
    Pushed(FinishedPush),
    Parked(Rejection, Result<pb::Appended, Refusal>),
    Archived(ArchiveGoal, Result<ArchiveOutcome, String>),
    /// The origins are fetched only for a halt.
    Fetched(Purpose, StreamView, Vec<Origin>),
    Probed(Probe),
    Resolved(Result<Position, ShardFault>),
    Verified(Result<Option<Position>, RequestError>),
    MarkerChecked {
        is_missing: bool,
    },
    Gate(StreamView, Gate),
    /// The positions are empty if any of them is unknown.
    Surveyed(Halt, Vec<Position>),
}

/// A push that has not been sent yet.
#[derive(Debug)]
pub(super) struct Push {
    /// The position that the application last reported, or `None` in a first push.
    pub(super) base: Option<Position>,
    pub(super) content: PushContent,
}

/// A push with its result.
#[derive(Debug)]
pub(super) struct FinishedPush {
    pub(super) summary: PushSummary,
    pub(super) took: Duration,
    pub(super) result: Result<Result<pb::PushResponse, application::Error>, Oversized>,
}

/// One of the slots that the streams of a subscription share, and what it is needed for.
#[derive(Debug)]
pub(super) enum Slot {
    /// A turn among the streams whose last push timed out.
    Retry,
    Push(Push),
    Park {
        rejection: Rejection,
        record_bytes: usize,
    },
}

/// The decision that the application's next record is parked, or else halts the delivery.
#[derive(Debug)]
pub(super) struct Rejection {
    pub(super) at: Position,
    pub(super) reason: String,
    pub(super) cause: RejectionCause,
    /// The epoch that the copy names. If the record has an event id, the executor replaces it with
    /// the epoch in that id.
    pub(super) named_epoch: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RejectionCause {
    /// The application has rejected the record.
    Response,
    /// An endpoint has failed on it for too long. That may be an outage, so it never causes a halt.
    Timer,
    /// An administrator wants it parked, so the limit in a row does not apply.
    Skip,
}

impl Rejection {
    pub(super) fn new(at: Position, cause: RejectionCause, reason: String) -> Self {
        Self {
            at,
            reason,
            cause,
            named_epoch: at.epoch,
        }
    }
}

/// The decision that needs the leader's view of the stream.
#[derive(Debug)]
pub(super) enum Purpose {
    FirstPush,
    Gate,
    /// A read was refused. `halt` is set if the refusal alone proves it.
    RefusedRead {
        halt: Option<HaltReason>,
        message: String,
    },
    Review(HaltReason),
}

/// The result of [`Action::Probe`].
#[derive(Debug)]
pub(super) enum Probe {
    Readable,
    Refused(Refusal),
    TimedOut,
}

/// Something that the worker announces, counts or logs. None of these can wait or fail.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// All streams of the subscription must check their positions.
    CheckAll,
    /// What the shards know about each other's positions is outdated.
    ForgetOtherShards,
    /// The Writer needs the status without the usual delay.
    ReportNow,
    /// The application has reached the end of the stream.
    CaughtUp,
    Responded {
        outcome: PushOutcome,
        records: u64,
        took: Duration,
    },
    PushFailed(PushFailure),
    Violation(ProtocolViolation),
    /// The status has an error. Streams with the same `fault` log it only once.
    Retrying {
        fault: String,
    },
    /// The status has a new halt, which the other shards may share.
    Halted {
        is_shared: bool,
    },
    /// The application had no position, and has stored its first one.
    Started {
        at: Position,
        reason: &'static str,
    },
    /// The application has stored records, as far as is known.
    RecordsAccepted,
    /// The application has this position instead of the expected one.
    Mismatch(Option<Position>),
    /// The application has an earlier position than the one that it has accepted.
    WentBack {
        from: Position,
        to: Position,
    },
    Skipped {
        records: u64,
        before: Position,
    },
    Parked {
        at: Position,
        target: String,
        reason: String,
    },
    Moved {
        from: Position,
        to: Position,
    },
    BufferCorrupted(String),
}
