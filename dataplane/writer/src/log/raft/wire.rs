//! Conversions between openraft's messages and those of `raft.proto`.

use std::fmt::Display;

use bytes::Bytes;
use openraft::raft::{
    AppendEntriesRequest, StreamAppendError, StreamAppendResult, VoteRequest, VoteResponse,
};
use pyramid_protocol::LogId;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::append_entries_response::Result as WireResult;
use pyramid_state::entry::{Entry, EntryKind};
use pyramid_wal as wal;
use tonic::Status;

use crate::log::raft::types::{self, LogIdOf, TypeConfig, VoteOf, from_wal, to_wal};

/// The maximum size of a message. It fits the largest log entry.
pub(super) const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// Payloads below this size are copied when they are received. In the entry cache, they would
/// otherwise keep a much larger receive buffer alive.
const COPIED_BYTES_MAX: usize = 16 << 10;

pub(super) fn encode_log_id(id: &LogIdOf) -> pb::LogId {
    let LogId { term, index } = types::wal_log_id(id);
    pb::LogId { term, index }
}

pub(super) fn decode_log_id(pb::LogId { term, index }: pb::LogId) -> LogIdOf {
    types::log_id(LogId { term, index })
}

pub(super) fn encode_vote(vote: &VoteOf) -> pb::RaftVote {
    let wal::Vote {
        term,
        node_id,
        committed,
    } = types::wal_vote(vote);
    pb::RaftVote {
        term,
        node_id,
        committed,
    }
}

pub(super) fn decode_vote(vote: Option<pb::RaftVote>) -> Result<VoteOf, Status> {
    let pb::RaftVote {
        term,
        node_id,
        committed,
    } = vote.ok_or_else(|| Status::invalid_argument("the message has no vote"))?;
    Ok(types::vote(wal::Vote {
        term,
        node_id,
        committed,
    }))
}

pub(super) fn encode_append(
    header: pb::RaftHeader,
    request: AppendEntriesRequest<TypeConfig>,
    needed_from: u64,
) -> pb::AppendEntriesRequest {
    let entries = request
        .entries
        .into_iter()
        .map(to_wal)
        .map(|entry| pb::RaftEntry {
            id: Some(pb::LogId {
                term: entry.id.term,
                index: entry.id.index,
            }),
            payload: entry.payload,
        });
    pb::AppendEntriesRequest {
        header: Some(header),
        vote: Some(encode_vote(&request.vote)),
        prev: request.prev_log_id.as_ref().map(encode_log_id),
        entries: entries.collect(),
        committed: request.leader_commit.as_ref().map(encode_log_id),
        needed_from,
    }
}

/// Decodes a request whose entries continue `prev` without a gap. openraft does not check that, and
/// a gap would stop the log. A command that this program cannot apply is refused too, because it
/// would otherwise help to commit it and then fail at every start.
pub(super) fn decode_append(
    request: pb::AppendEntriesRequest,
    feature_level_max: u32,
) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
    let first = request.prev.map_or(0, |prev| prev.index.saturating_add(1));
    let entries = request
        .entries
        .into_iter()
        .zip(first..=u64::MAX)
        .map(|(entry, index)| {
            let pb::RaftEntry { id, mut payload } = entry;
            let Some(pb::LogId { term, .. }) = id.filter(|id| id.index == index) else {
                return Err(Status::invalid_argument(format!(
                    "log index {index} is missing"
                )));
            };
            if payload.len() < COPIED_BYTES_MAX {
                payload = Bytes::copy_from_slice(&payload);
            }
            let invalid = |error: &dyn Display| {
                Status::invalid_argument(format!("log index {index}: {error}"))
            };
            if EntryKind::of(&payload) == Ok(EntryKind::Control) {
                Entry::decode_up_to(&payload, feature_level_max)
                    .map_err(|error| invalid(&error))?;
            }
            from_wal(wal::LogEntry {
                id: LogId { term, index },
                payload,
            })
            .map_err(|error| invalid(&error))
        });
    Ok(AppendEntriesRequest {
        vote: decode_vote(request.vote)?,
        prev_log_id: request.prev.map(decode_log_id),
        entries: entries.collect::<Result<_, _>>()?,
        leader_commit: request.committed.map(decode_log_id),
    })
}

pub(super) fn encode_append_result(result: &StreamAppendResult<TypeConfig>) -> Option<WireResult> {
    match result {
        Ok(matched) => matched.as_ref().map(encode_log_id).map(WireResult::Matched),
        Err(StreamAppendError::Conflict(id)) => Some(WireResult::Conflict(encode_log_id(id))),
        Err(StreamAppendError::HigherVote(vote)) => Some(WireResult::HigherVote(encode_vote(vote))),
    }
}

pub(super) fn decode_append_result(
    result: Option<WireResult>,
) -> Result<StreamAppendResult<TypeConfig>, Status> {
    Ok(match result {
        None => Ok(None),
        Some(WireResult::Matched(id)) => Ok(Some(decode_log_id(id))),
        Some(WireResult::Conflict(id)) => Err(StreamAppendError::Conflict(decode_log_id(id))),
        Some(WireResult::HigherVote(vote)) => {
            Err(StreamAppendError::HigherVote(decode_vote(Some(vote))?))
        }
    })
}

/// The padding of a vote request, which exceeds the 9,000 bytes of a jumbo frame.
const VOTE_PADDING: &[u8] = &[0; 10 << 10];

pub(super) fn encode_vote_request(
    header: pb::RaftHeader,
    request: &VoteRequest<TypeConfig>,
) -> pb::VoteRequest {
    pb::VoteRequest {
        header: Some(header),
        vote: Some(encode_vote(&request.vote)),
        last_log: request.last_log_id.as_ref().map(encode_log_id),
        leadership_transfer: request.leadership_transfer,
        padding: VOTE_PADDING.into(),
    }
}

pub(super) fn decode_vote_request(
    request: &pb::VoteRequest,
) -> Result<VoteRequest<TypeConfig>, Status> {
    Ok(VoteRequest {
        vote: decode_vote(request.vote)?,
        last_log_id: request.last_log.map(decode_log_id),
        leadership_transfer: request.leadership_transfer,
    })
}

pub(super) fn encode_vote_response(
    header: pb::RaftHeader,
    response: &VoteResponse<TypeConfig>,
) -> pb::VoteResponse {
    pb::VoteResponse {
        header: Some(header),
        vote: Some(encode_vote(&response.vote)),
        granted: response.vote_granted,
        last_log: response.last_log_id.as_ref().map(encode_log_id),
    }
}

pub(super) fn decode_vote_response(
    response: &pb::VoteResponse,
) -> Result<VoteResponse<TypeConfig>, Status> {
    let last_log = response.last_log.map(decode_log_id);
    Ok(VoteResponse::new(
        decode_vote(response.vote)?,
        last_log,
        response.granted,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_append(
        request: pb::AppendEntriesRequest,
    ) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
        super::decode_append(request, 1)
    }
    use pyramid_state::entry::Entry;

    fn request(prev: Option<u64>, indexes: &[u64]) -> pb::AppendEntriesRequest {
        let id = |index| pb::LogId { term: 2, index };
        let entry = |index: &u64| pb::RaftEntry {
            id: Some(id(*index)),
            payload: Entry::Blank.encode(),
        };
        pb::AppendEntriesRequest {
            header: Some(pb::RaftHeader::default()),
            vote: Some(pb::RaftVote {
                term: 2,
                node_id: 1,
                committed: true,
            }),
            prev: prev.map(id),
            entries: indexes.iter().map(entry).collect(),
            committed: prev.map(id),
            needed_from: 3,
        }
    }

    #[test]
    fn append_request_survives_a_round_trip() {
        for sent in [
            request(None, &[]),
            request(None, &[0, 1]),
            request(Some(4), &[5, 6]),
        ] {
            let decoded = decode_append(sent.clone()).unwrap();
            assert_eq!(encode_append(pb::RaftHeader::default(), decoded, 3), sent);
        }
    }

    /// This is a regression test for openraft #1795, in which a leader sent entries without their
    /// `prev` and corrupted its followers.
    #[test]
    fn entries_that_do_not_continue_prev_are_refused() {
        let gaps = [
            request(None, &[5]),
            request(Some(4), &[6]),
            request(Some(4), &[5, 7]),
        ];
        let messages = gaps.map(|gap| decode_append(gap).unwrap_err().message().to_owned());
        let missing = [0, 5, 6].map(|index| format!("log index {index} is missing"));
        assert_eq!(messages, missing);
    }
}
