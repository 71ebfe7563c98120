//! openraft's state machine on [`View`]: decode, apply, answer.
//!
//! A snapshot is only the word that there is one in the object store: openraft learns how far it may
//! purge, and never carries its bytes.

use std::io;
use std::sync::Arc;

use futures::{Stream, TryStreamExt};
use openraft::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use pyramid_protocol::pb::stored::v1::SnapshotDescriptor;

use super::types::{
    LogIdOf, Payload, StoredMembership, TypeConfig, log_id, membership, stored_membership,
    wal_log_id,
};
use crate::log::wal;
use crate::state::entry::Entry;
use crate::state::view::View;

/// Where a published snapshot lies.
pub(crate) type Published = Arc<SnapshotDescriptor>;

pub(crate) struct StateMachine {
    view: Arc<View>,
}

impl StateMachine {
    pub(crate) fn new(view: Arc<View>) -> Self {
        Self { view }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Published;
    type SnapshotBuilder = Newest;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf>, StoredMembership)> {
        let (applied, stored) = self.view.read(|state, _| {
            (state.applied(), state.membership().map(|(at, m)| (at, (**m).clone())))
        });
        let membership = match stored {
            Some((at, stored)) => StoredMembership::new(
                Some(log_id(at)),
                membership(stored).map_err(io::Error::other)?,
            ),
            None => StoredMembership::default(),
        };
        Ok((applied.map(log_id), membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some((raft_entry, responder)) = entries.try_next().await? {
            let at = wal_log_id(&raft_entry.log_id);
            let entry = match raft_entry.payload {
                EntryPayload::Normal(Payload(bytes)) => {
                    Entry::decode(&bytes).map_err(|error| unknown_entry(at.index, &error))?
                }
                EntryPayload::Blank => Entry::Blank,
                EntryPayload::Membership(membership) => {
                    Entry::Membership(stored_membership(&membership))
                }
            };
            let applied = self.view.apply(at, &entry);
            if let Some(responder) = responder {
                responder.send(Arc::new(applied));
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<Newest> {
        self.view.snapshot().map(Newest)
    }

    async fn get_snapshot_builder(&mut self) -> Newest {
        // openraft calls only the one above.
        Newest(self.view.snapshot().unwrap_or_default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        _snapshot: Published,
    ) -> io::Result<()> {
        // A replica that begins with a snapshot has it in its checkpoint before Raft starts.
        Err(io::Error::other(format!("a snapshot up to {:?} came too late", meta.last_log_id)))
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<SnapshotOf<TypeConfig, Published>>> {
        self.view.snapshot().map(snapshot).transpose()
    }
}

fn snapshot(published: Published) -> io::Result<SnapshotOf<TypeConfig, Published>> {
    let stored = published.membership.clone().unwrap_or_default();
    let at = wal::LogId { term: published.membership_term, index: published.membership_index };
    let last_membership =
        StoredMembership::new(Some(log_id(at)), membership(stored).map_err(io::Error::other)?);
    let last = wal::LogId { term: published.term, index: published.index };
    let meta = SnapshotMetaOf::<TypeConfig> { last_log_id: Some(log_id(last)), last_membership };
    Ok(SnapshotOf::<TypeConfig, Published> { meta, snapshot: published })
}

/// Going on without the entry would make this replica differ from all others.
fn unknown_entry(index: u64, error: &crate::state::entry::Error) -> io::Error {
    io::Error::other(format!("log index {index}: {error}"))
}

/// Builds nothing: the newest published snapshot is the snapshot.
pub(crate) struct Newest(Published);

impl RaftSnapshotBuilder<TypeConfig> for Newest {
    type SnapshotData = Published;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, Published>> {
        snapshot(Arc::clone(&self.0))
    }
}
