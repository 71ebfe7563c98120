//! Converts outcomes and errors into the responses and refusals that clients receive.

use pyramid_protocol::limits::{CURSORS_PER_STREAM_MAX, PRODUCERS_PER_STREAM_MAX};
use pyramid_protocol::outbox::{is_outbox_cursor, is_watermark};
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{self as pb, Effect, Reason, Refusal, append_response};
use pyramid_protocol::{SpiffeId, StreamId};
use pyramid_state::{AppendOutcome, AppendRefusal, ControlRefusal, CursorRefusal, Tenant};
use pyramid_telemetry::commands::Command;
use pyramid_wal::WalUsage;

use crate::log::appender::AppenderFailure;
use crate::log::raft::PeerStatus;

/// Wraps the result of an append in a response.
pub(crate) fn append_response(result: Result<pb::Appended, Refusal>) -> pb::AppendResponse {
    let result = match result {
        Ok(appended) => append_response::Result::Appended(appended),
        Err(refusal) => append_response::Result::Refused(refusal),
    };
    pb::AppendResponse {
        result: Some(result),
    }
}

/// Converts the outcome of an append.
pub(crate) fn append_result(
    outcome: AppendOutcome,
    stream_id: StreamId,
) -> Result<pb::Appended, Refusal> {
    let (written, duplicate) = match outcome {
        AppendOutcome::Appended(appended) => (appended, false),
        AppendOutcome::Duplicate(original) => (original, true),
        AppendOutcome::Refused(refused) => return Err(refusal(refused)),
    };
    Ok(pb::Appended {
        first_offset: Some(written.first.get()),
        next_offset: Some(written.next.get()),
        epoch: written.epoch,
        append_time_ms: written.time_ms,
        duplicate,
        stream_id: stream_id.get(),
    })
}

pub(crate) fn refusal(refused: AppendRefusal) -> Refusal {
    match refused {
        AppendRefusal::Voided => appender_refusal(AppenderFailure::Dropped),
        AppendRefusal::NoStream => Refusal::new(
            Reason::NotFound,
            "the stream was deleted while the append was in flight",
        ),
        AppendRefusal::TooOld { expected } => Refusal::unknown(
            Reason::OutOfOrder,
            format!(
                "this producer used the sequence too long ago to compare the records, so they may \
                 or may not be in the stream; its next sequence is {expected}"
            ),
        )
        .with_detail(Detail::ExpectedSequence(expected)),
        AppendRefusal::StaleRevision { .. } => Refusal::new(
            Reason::Dropped,
            "the stream was closed or reopened during this session; start a new session",
        ),
        AppendRefusal::Closed => stream_closed(),
        AppendRefusal::Recovered => Refusal::new(
            Reason::WriterRecovered,
            "the Writer was recovered, which ended this producer instance and may have lost its \
             last appends; call InitProducer, and continue at the sequence that it returns",
        ),
        AppendRefusal::Drained => Refusal::new(
            Reason::Unavailable,
            "the Writer is drained for a move; retry at the new Writer, or after `pyramid drain --undo`",
        ),
        AppendRefusal::UnknownProducer => Refusal::new(
            Reason::UnknownProducer,
            "unknown producer; it may have been removed or be from another history, so read the end \
             of the stream, then call InitProducer with allow_restart",
        ),
        AppendRefusal::Fenced { instance } => Refusal::new(
            Reason::ProducerFenced,
            format!("instance {instance} of this producer took over; stop the older one"),
        ),
        AppendRefusal::OutOfOrder { expected } => Refusal::new(
            Reason::OutOfOrder,
            format!(
                "the next sequence of this producer is {expected}; resend starting at that \
                 sequence"
            ),
        )
        .with_detail(Detail::ExpectedSequence(expected)),
        AppendRefusal::RecordsMismatch { expected } => Refusal::new(
            Reason::OutOfOrder,
            format!(
                "this producer has written other records with this sequence; its next sequence is \
                 {expected}"
            ),
        )
        .with_detail(Detail::ExpectedSequence(expected)),
        AppendRefusal::EpochUnknown { epoch, expected } => epoch_unknown(epoch, expected),
        AppendRefusal::EpochChanged { safe } => Refusal::new(
            Reason::EpochChanged,
            format!(
                "the Writer was recovered; the records of the older epoch are lost from offset \
                 {safe} on; read the end of the stream"
            ),
        )
        .with_detail(Detail::SafeOffset(safe.get())),
        AppendRefusal::WrongOffset { next } => Refusal::new(
            Reason::WrongOffset,
            format!(
                "the stream ends at {next}, not at the expected offset; read the new records \
                 before retrying"
            ),
        )
        .with_detail(Detail::NextOffset(next.get())),
        AppendRefusal::Cursor(refused) => cursor_refusal(refused),
        AppendRefusal::Overflow => {
            Refusal::new(Reason::Invalid, "the stream has run out of offsets")
        }
    }
}

fn cursor_refusal(refused: CursorRefusal) -> Refusal {
    match refused {
        CursorRefusal::Invalid => bad_request("the cursor update is malformed"),
        // The session reports the details instead, unless the conflict has ended.
        CursorRefusal::OtherOwner | CursorRefusal::WrongValue | CursorRefusal::Lost => {
            Refusal::new(
                Reason::Dropped,
                "the cursor changed while the append was in flight; start a new session and retry",
            )
        }
        CursorRefusal::TooMany => Refusal::new(
            Reason::TooManyCursors,
            format!(
                "the stream would exceed its limit of {CURSORS_PER_STREAM_MAX} cursors; have \
                 their owners or one of its managers remove unused ones with `pyramid stream cursor rm`"
            ),
        ),
    }
}

/// Returns the refusal for a cursor whose stored `value` is not the expected one.
pub(crate) fn wrong_cursor(name: &str, value: &str) -> Refusal {
    let message = if value.is_empty() {
        format!("cursor {name:?} does not exist; start with an empty base")
    } else {
        format!("cursor {name:?} is at {value:?}, not at the expected value; continue from there")
    };
    Refusal::new(Reason::WrongCursor, message).with_detail(Detail::CursorValue(value.to_owned()))
}

/// Returns the refusal for a new cursor in a stream that has lost its cursors.
pub(crate) fn cursors_lost(stream: &str, name: &str) -> Refusal {
    let set = Command::new("stream cursor set", stream).operand(name);
    let allow = Command::new("stream cursor allow-new", stream);
    Refusal::new(
        Reason::CursorsLost,
        format!(
            "the stream lost its cursors in a recovery, so starting again could repeat records; \
             as one of its managers, add the cursor's value to {set}; use {allow} only after all \
             lost cursors are set"
        ),
    )
}

/// Returns the refusal for a cursor that `identity` does not own.
pub(crate) fn cursor_denied(stream: &str, name: &str, owner: &str, identity: &str) -> Refusal {
    let give = |owner| {
        let set = Command::new("stream cursor set", stream).operand(name);
        set.option("--owner", owner)
    };
    let remedy = if is_outbox_cursor(name) {
        // The stream's namespace cannot name an owner of another tenant. Any appender can move a
        // cursor without an owner, so only the outbox of a guest gets that remedy.
        let tenant = Tenant::of_identity(identity.parse::<SpiffeId>().ok().as_ref());
        let is_guest = tenant != Tenant::of_object(stream);
        let give = give(if is_guest { "" } else { identity });
        let remove = Command::new("stream cursor rm", stream).operand(name);
        // Without its watermark, a handler would publish its history again.
        let choice = if is_watermark(name) {
            " if this outbox continues the work of the owner's subscription".to_owned()
        } else {
            format!(" if the owner has sent this outbox before, and otherwise {remove}")
        };
        format!(
            "have an appender of the stream's own namespace, or one of the stream's managers, run \
             {give}{choice}"
        )
    } else {
        let give = give(identity);
        format!("use another name, or have one of the stream's managers run {give}")
    };
    let message = format!("cursor {name:?} belongs to {owner}; {remedy}");
    Refusal::new(Reason::Denied, message)
}

/// Returns the refusal for a position from another history. It is permanent, because a leader knows
/// all ancestors of its epoch.
pub(crate) fn epoch_unknown(epoch: u64, requested: u64) -> Refusal {
    Refusal::new(
        Reason::EpochUnknown,
        format!(
            "the request has epoch {requested}, but this Writer is in epoch {epoch}, which does not \
             descend from it; send a position that was read from this Writer, or connect to the \
             recovered Writer if this one was replaced"
        ),
    )
}

pub(crate) fn appender_refusal(failure: AppenderFailure) -> Refusal {
    let message = failure.to_string();
    match failure {
        AppenderFailure::SessionBroken => Refusal::new(Reason::SessionBroken, message),
        AppenderFailure::Dropped => Refusal::new(Reason::Dropped, message),
        AppenderFailure::NotLeader => Refusal::new(Reason::NotLeader, message)
            .with_detail(Detail::LeaderAddress(String::new())),
        AppenderFailure::Unknown => Refusal::unknown(Reason::Unavailable, message),
        // The previous version, which lacks the operation, returns this reason too.
        AppenderFailure::FeatureLevelTooLow { .. } => Refusal::new(Reason::Unimplemented, message),
        AppenderFailure::KeyChanged { wait_for } => {
            Refusal::new(Reason::KeyChanged, message).with_detail(Detail::WaitFor(wait_for.into()))
        }
        AppenderFailure::LogFull => {
            Refusal::new(Reason::WalFull, message).with_retry_after_ms(WAL_RETRY_AFTER_MS)
        }
    }
}

pub(crate) fn redirect(address: String) -> Refusal {
    let message = format!("this replica is not the leader; retry at {address}");
    Refusal::new(Reason::NotLeader, message).with_detail(Detail::LeaderAddress(address))
}

/// Returns the refusal of the replica `node_id`, which knows no leader, with the voters that cannot
/// acknowledge.
pub(crate) fn no_leader(node_id: u64, problems: &[(&PeerStatus, &str)]) -> Refusal {
    let name = |peer: &PeerStatus| format!("replica {} ({})", peer.node_id, peer.writer_address);
    let mut silent = Vec::new();
    let mut others = Vec::new();
    for (peer, problem) in problems {
        if *problem == PeerStatus::SILENT {
            silent.push(name(peer));
        } else {
            others.push(format!(", and {} {problem}", name(peer)));
        }
    }
    let silent = if silent.is_empty() {
        String::new()
    } else {
        format!(" and has not heard from {}", silent.join(" or "))
    };
    let message = if problems.is_empty() {
        format!("replica {node_id} is waiting for a leader to take over; retry")
    } else {
        format!(
            "replica {node_id} has no leader{silent}{}; a majority of the replicas must be running \
             and connected",
            others.concat()
        )
    };
    Refusal::new(Reason::NotLeader, message).with_detail(Detail::LeaderAddress(String::new()))
}

/// Adapts a `NOT_LEADER` refusal to an entry that was in flight when leadership ended.
pub(crate) fn with_unknown_effect(not_leader: Refusal) -> Refusal {
    let message = format!("{}; {}", AppenderFailure::Unknown, not_leader.message);
    Refusal {
        effect: Effect::Unknown.into(),
        message,
        ..not_leader
    }
}

pub(crate) fn stream_closed() -> Refusal {
    Refusal::new(
        Reason::Closed,
        "the stream is closed for appends, usually because its Stream object was deleted; \
         recreate the object, or append to another stream",
    )
}

/// How long a producer should wait before it retries while the log is full.
const WAL_RETRY_AFTER_MS: u32 = 1_000;

pub(crate) fn wal_full(usage: WalUsage) -> Refusal {
    let WalUsage {
        used_bytes,
        max_bytes,
        is_disk_full,
        ..
    } = usage;
    let message = if is_disk_full {
        "the disk of the write-ahead log has no space for another segment, so appends and new \
         objects are refused; free space on the volume of --data-dir"
            .to_owned()
    } else {
        format!(
            "the write-ahead log uses {used_bytes} of {max_bytes} bytes, so appends and new \
             objects are refused until more records are shipped; check the Writer's log for \
             upload errors, or raise --max-wal-bytes and restart"
        )
    };
    Refusal::new(Reason::WalFull, message).with_retry_after_ms(WAL_RETRY_AFTER_MS)
}

pub(crate) fn shutting_down() -> Refusal {
    Refusal::new(Reason::Unavailable, "the Writer is shutting down; retry")
}

pub(crate) fn stream_recreated(name: &str, id: u64) -> Refusal {
    Refusal::new(
        Reason::StreamRecreated,
        format!(
            "stream {name:?} was recreated and now has id {id}; read it from the start, and use \
             only positions with that id"
        ),
    )
    .with_detail(Detail::NewStreamId(id))
}

pub(crate) fn bad_request(message: impl Into<String>) -> Refusal {
    Refusal::new(Reason::Invalid, message)
}

fn too_many_producers() -> Refusal {
    let message = format!(
        "the stream has reached its limit of {PRODUCERS_PER_STREAM_MAX} producers, and none has \
         been idle for a day (15 minutes for temporary ones); reuse a producer name, or append \
         without a producer"
    );
    Refusal::new(Reason::TooManyProducers, message)
}

/// Converts the state machine's reason for rejecting a command.
pub(crate) fn control_refusal(refused: &ControlRefusal) -> Refusal {
    match refused {
        ControlRefusal::Voided => appender_refusal(AppenderFailure::Dropped),
        ControlRefusal::Invalid { what } => bad_request(*what),
        ControlRefusal::NotBootstrapped => Refusal::new(
            Reason::Unavailable,
            "the cluster is not bootstrapped yet; retry",
        ),
        ControlRefusal::ClusterMismatch => Refusal::new(
            Reason::WrongCluster,
            "this replica belongs to another cluster",
        ),
        ControlRefusal::NotFound => Refusal::new(
            Reason::NotFound,
            "no stream or subscription has this name or id",
        ),
        ControlRefusal::NameTaken { stream_id } => Refusal::new(
            Reason::AlreadyExists,
            format!("a stream with this name already exists, with id {stream_id}"),
        ),
        ControlRefusal::IdUsed => {
            Refusal::new(Reason::Dropped, "the generated id is already in use; retry")
        }
        ControlRefusal::KekMismatch => Refusal::new(
            Reason::Dropped,
            "the key-encryption key has just changed; retry",
        ),
        ControlRefusal::StaleGeneration { generation } => Refusal::new(
            Reason::AlreadyExists,
            format!(
                "generation {generation} of this object is already stored; send a newer \
                 generation"
            ),
        ),
        ControlRefusal::DeclarationChanged => Refusal::new(
            Reason::AlreadyExists,
            "another client has changed the declaration since it was read; read it again",
        ),
        ControlRefusal::BeyondNext { next } => Refusal::new(
            Reason::AheadOfStream,
            format!("the offset is beyond the end of the stream, which ends at {next}"),
        )
        .with_detail(Detail::NextOffset(next.get())),
        ControlRefusal::UnknownProducer => Refusal::new(
            Reason::UnknownProducer,
            "this producer was removed or lost; read the end of the stream to see what was \
             written, then call InitProducer with allow_restart instead of an id to resume",
        ),
        ControlRefusal::ProducerReplaced => Refusal::new(
            Reason::ProducerFenced,
            "a higher generation of this producer took over; stop the older one",
        ),
        ControlRefusal::TooManyProducers => too_many_producers(),
        ControlRefusal::NoCursor => Refusal::new(
            Reason::NotFound,
            "the cursor does not exist; give a value to create it",
        ),
        ControlRefusal::TooManyCursors => cursor_refusal(CursorRefusal::TooMany),
        ControlRefusal::TooManyErasures => Refusal::new(
            Reason::ResourceExhausted,
            "the stream has too many pending erasures; wait until some are complete, and put \
             several keys into one request",
        ),
        ControlRefusal::WrongPosition => Refusal::new(
            Reason::WrongCursor,
            "the position or its stream has changed since it was read; read it again",
        ),
        ControlRefusal::PositionsLost => Refusal::new(
            Reason::CursorsLost,
            "the stream lost the positions of its subscriptions in a recovery; choose the start with \
             `pyramid sub replay` and --from or --since",
        ),
        ControlRefusal::Drained => refusal(AppendRefusal::Drained),
        ControlRefusal::FeatureLevelDowngrade { level } => Refusal::new(
            Reason::Invalid,
            format!("the feature level is already {level} and cannot be lowered"),
        ),
        ControlRefusal::Overflow => bad_request("a stream counter has reached its maximum value"),
        // Only the shipper's commands can get these refusals, and it handles them itself.
        ControlRefusal::NotContiguous { .. }
        | ControlRefusal::KeyNotStored
        | ControlRefusal::KeyGenerationMismatch
        | ControlRefusal::IntentClosed
        | ControlRefusal::RangeMismatch
        | ControlRefusal::PreviousChunkMissing { .. }
        | ControlRefusal::DigestMismatch
        | ControlRefusal::IndexChanged
        | ControlRefusal::StreamExists
        | ControlRefusal::StaleSnapshot { .. }
        | ControlRefusal::IncarnationMismatch => Refusal::new(
            Reason::Internal,
            format!("the command was refused: {refused:?}"),
        ),
    }
}
