//! The openraft type configuration, and conversions to and from the Writer's own types. openraft's
//! types are never written to disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::rt::deterministic_rng::DeterministicRng;
use openraft::vote::RaftLeaderId;
use openraft_rt_tokio::TokioRuntime;
use pyramid_protocol::LogId;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_state::ApplyResult;
use pyramid_state::entry::{self, Entry};
use pyramid_wal as wal;

openraft::declare_raft_types!(
    /// The type configuration for both production and simulation, with seeded randomness.
    pub(crate) TypeConfig:
        D = Payload,
        R = Arc<ApplyResult>,
        NodeId = u64,
        Node = Node,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
        AsyncRuntime = DeterministicRng<TokioRuntime>,
);

pub(crate) type LogIdOf = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type VoteOf = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type EntryOf = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, Node>;

/// The descriptor of a published snapshot.
pub(crate) type SnapshotRef = Arc<stored::SnapshotDescriptor>;

/// An encoded BATCH or CONTROL entry, exactly as it is stored in the log.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Payload(pub(crate) Bytes);

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Payload({} bytes)", self.0.len())
    }
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The addresses of a replica and the id of the disk that it must have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Node {
    pub(crate) raft_address: String,
    pub(crate) writer_address: String,
    pub(crate) disk_id: Bytes,
}

pub(crate) fn log_id(id: LogId) -> LogIdOf {
    LogIdOf::new_term_index(id.term, id.index)
}

pub(crate) fn wal_log_id(id: &LogIdOf) -> LogId {
    LogId {
        term: **id.committed_leader_id(),
        index: id.index(),
    }
}

pub(crate) fn vote(vote: wal::Vote) -> VoteOf {
    if vote.committed {
        VoteOf::new_committed(vote.term, vote.node_id)
    } else {
        VoteOf::new(vote.term, vote.node_id)
    }
}

pub(crate) fn wal_vote(vote: &VoteOf) -> wal::Vote {
    let leader = vote.leader_id();
    wal::Vote {
        term: leader.term(),
        node_id: *leader.node_id(),
        committed: vote.is_committed(),
    }
}

pub(crate) fn membership(stored: stored::Membership) -> Result<Membership, String> {
    let configurations: Vec<BTreeSet<u64>> = stored
        .configurations
        .into_iter()
        .map(|voters| voters.node_ids.into_iter().collect())
        .collect();
    Membership::new(configurations, nodes(stored.nodes)).map_err(|error| error.to_string())
}

pub(crate) fn nodes(stored: Vec<stored::Node>) -> BTreeMap<u64, Node> {
    let node = |stored::Node {
                    id,
                    raft_address,
                    writer_address,
                    disk_id,
                }| {
        (
            id,
            Node {
                raft_address,
                writer_address,
                disk_id,
            },
        )
    };
    stored.into_iter().map(node).collect()
}

pub(crate) fn stored_membership(membership: &Membership) -> stored::Membership {
    stored::Membership {
        configurations: membership
            .get_joint_config()
            .iter()
            .map(|voters| stored::Voters {
                node_ids: voters.iter().copied().collect(),
            })
            .collect(),
        nodes: membership
            .nodes()
            .map(|(id, node)| stored::Node {
                id: *id,
                raft_address: node.raft_address.clone(),
                writer_address: node.writer_address.clone(),
                disk_id: node.disk_id.clone(),
            })
            .collect(),
    }
}

pub(crate) fn from_wal(stored: wal::LogEntry) -> io::Result<EntryOf> {
    let payload = match entry::EntryKind::of(&stored.payload).map_err(io::Error::other)? {
        entry::EntryKind::Batch | entry::EntryKind::Control => {
            EntryPayload::Normal(Payload(stored.payload))
        }
        entry::EntryKind::Blank => EntryPayload::Blank,
        entry::EntryKind::Membership => {
            match Entry::decode(&stored.payload).map_err(io::Error::other)? {
                Entry::Membership(stored) => {
                    EntryPayload::Membership(membership(stored).map_err(io::Error::other)?)
                }
                Entry::Batch { .. } | Entry::Control { .. } | Entry::Blank => {
                    return Err(io::Error::other(
                        "a MEMBERSHIP log entry does not contain a membership",
                    ));
                }
            }
        }
    };
    Ok(EntryOf::new(log_id(stored.id), payload))
}

pub(crate) fn to_wal(entry: EntryOf) -> wal::LogEntry {
    let id = wal_log_id(&entry.log_id);
    let payload = match entry.payload {
        EntryPayload::Normal(Payload(bytes)) => bytes,
        EntryPayload::Blank => Entry::Blank.encode(),
        EntryPayload::Membership(membership) => {
            Entry::Membership(stored_membership(&membership)).encode()
        }
    };
    wal::LogEntry { id, payload }
}
