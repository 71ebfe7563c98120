//! The owner file that a leader writes.
//!
//! Its last tag is from the active KEK, and is written before an object under that KEK is confirmed.
//! A replica that has this key thus knows that it can authenticate the newest objects of its epoch.

use pyramid_storage::NameKeys;
use pyramid_storage::owner_file::{Holder, OwnerFile};

use super::claim::{NO_FILE, RandomId};
use super::{BucketParts, Ownership};

impl BucketParts {
    /// Returns whether the last owner file shows that this replica has the newest key of its epoch.
    pub(super) fn has_newest_key(&self) -> bool {
        let file = self.findings.file.lock().clone();
        file.is_some_and(|it| self.is_own(&it) && it.is_last_key_in(&self.chunks.name_keys()))
    }
}

impl Ownership {
    /// Returns the contents of the owner file that name this process as the owner.
    pub(super) fn owner_file_as_holder(&self, incarnation: RandomId) -> OwnerFile {
        let BucketParts {
            view,
            chunks,
            claimant,
            ..
        } = &*self.parts;
        let epoch = self.parts.epoch();
        let confirmed = self.confirmed_file.lock().clone();
        let (mut predecessors, tags) = confirmed
            .map(|it| (it.predecessors, it.tags))
            .unwrap_or_default();
        // If the file was lost, only State still knows the predecessors.
        view.read(|state, _| predecessors.extend(state.lineage()));
        predecessors.remove(&epoch);
        let mut file = OwnerFile {
            cluster_id: chunks.names.cluster_id(),
            epoch,
            predecessors,
            tags,
            incarnation,
            holder: Holder {
                place: claimant.place,
                running: true,
                term: Some(self.leadership.term),
            },
            challenger: None,
            successor: None,
        };
        // A leader without the active KEK stores no object.
        if let Ok(keks) = view.read(|state, _| chunks.keks.active(state)) {
            file.sign(&NameKeys::new(&keks, file.cluster_id));
        }
        file
    }

    /// Returns `false` if a rotation has started since this leader wrote the file.
    pub(super) fn has_announced_key(&self) -> bool {
        let due = self.owner_file_as_holder(NO_FILE);
        let confirmed = self.confirmed_file.lock();
        confirmed
            .as_ref()
            .is_some_and(|it| it.tags.last() == due.tags.last())
    }
}
