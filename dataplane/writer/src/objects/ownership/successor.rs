//! Looks for an epoch that has succeeded this one in another bucket.
//!
//! A recovery from this bucket changes the owner file that this Writer reads all the time. After a
//! recovery from a copy, replication may lose that change to a later write of this Writer. The file of
//! the new epoch arrives anyway, and lists all its predecessors.
//!
//! An epoch that does not list this one is ignored, whatever its number.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pyramid_runtime::text::error_chain;
use pyramid_storage::{object_store, owner_file};
use sha2::{Digest as _, Sha256};
use tokio::time::sleep;

use super::{BucketParts, Error, Ownership, StopReason, with_timeout};
use crate::objects::owners::{Owners, may_succeed, read_confirmed};
use crate::objects::store::retry::call_timeout;

/// How often a replica lists the owner files. A listing costs as much as a dozen reads, and
/// replication takes about this long anyway.
const SUCCESSOR_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the place with which a survivor marks its fence, so that it can repeat an interrupted
/// attempt.
pub(crate) fn survivor_place(disk_id: &[u8; 16]) -> [u8; 32] {
    Sha256::digest([b"survivor".as_slice(), disk_id].concat()).into()
}

impl BucketParts {
    /// Returns whether the last owner file is from an attempt to continue from this replica.
    pub(crate) fn has_fenced_itself(&self) -> bool {
        let place = survivor_place(&self.claimant.disk_id);
        let holder = self.findings.file.lock().as_ref().map(|file| file.holder);
        holder.is_some_and(|it| it.place == place)
            && !self.findings.has_successor.load(Ordering::Relaxed)
    }

    /// Returns the number of owner files that were planted, or are from a successor with other keys.
    pub(crate) fn unauthentic_owner_files(&self) -> u64 {
        self.findings.unauthentic_files.load(Ordering::Relaxed)
    }

    /// Fences this replica once the file of a successor arrives. Never returns.
    pub(crate) async fn watch_for_successor(self: Arc<Self>) {
        loop {
            sleep(SUCCESSOR_INTERVAL).await;
            match self.check_for_successor().await {
                Ok(()) | Err(Error::Fenced(_)) => {}
                Err(error) => tracing::warn!(
                    error = error_chain(&error),
                    "looking for a recovery in another region failed; retrying"
                ),
            }
        }
    }

    /// Fences this replica and fails if an owner file lists its epoch as a predecessor. That needs no
    /// read barrier, because it applies to every leader of the epoch.
    pub(super) async fn check_for_successor(&self) -> Result<(), Error> {
        let Some((own, _)) = self.expected() else {
            return Ok(());
        };
        let found = with_timeout(call_timeout(0), self.find_successor(own)).await?;
        let Some(epoch) = found? else {
            return Ok(());
        };
        self.findings.has_successor.store(true, Ordering::Relaxed);
        let why = StopReason::Recovered { epoch };
        self.fence(why.clone());
        Err(Error::Fenced(why))
    }

    async fn find_successor(&self, own: u64) -> Result<Option<u64>, Error> {
        let listed = owner_file::list(&*self.chunks.store, &self.chunks.names).await;
        let mut epochs = listed.map_err(Error::Compare)?;
        epochs.retain(|epoch| may_succeed(*epoch, own));
        let own_attempt = survivor_place(&self.claimant.disk_id);
        let keys = self.chunks.name_keys();
        let mut unauthentic = 0;
        for epoch in epochs {
            let predecessors = match read_confirmed(&self.chunks, epoch).await {
                Ok(Some((file, _))) if file.holder.place != own_attempt => {
                    file.is_authentic(&keys).then_some(file.predecessors)
                }
                Err(owner_file::Error::Unsupported { content, .. }) => {
                    owner_file::predecessors_in(&content, epoch, &keys)
                }
                // The file of another Writer that this one cannot read proves nothing.
                Ok(_)
                | Err(
                    owner_file::Error::InvalidFile { .. }
                    | owner_file::Error::Store(object_store::Error::Refused { .. }),
                ) => continue,
                Err(owner_file::Error::Store(error)) => return Err(Error::Compare(error)),
            };
            let Some(predecessors) = predecessors else {
                tracing::error!(
                    key = %self.chunks.names.owner_file(epoch),
                    "ignoring an owner file that does not authenticate; if this Writer was recovered \
                     with other keys, stop it, and otherwise move the file away"
                );
                unauthentic += 1;
                continue;
            };
            if predecessors.contains(&own) {
                return Ok(Some(epoch));
            }
        }
        self.findings
            .unauthentic_files
            .store(unauthentic, Ordering::Relaxed);
        Ok(None)
    }
}

impl Ownership {
    /// Fences a Writer whose own file is missing if a later epoch may have succeeded it. That includes
    /// one that only its objects show, because all owner files may have been lost.
    pub(super) async fn check_for_unrecorded_successor(&self) -> Result<(), Error> {
        let own = self.parts.epoch();
        let reading = Box::pin(Owners::read(&self.parts.chunks));
        let owners = with_timeout(call_timeout(0), reading)
            .await?
            .map_err(Error::OwnerFile)?;
        let is_successor = |epoch: u64| {
            let is_possible = |it: BTreeSet<u64>| it.contains(&own);
            may_succeed(epoch, own) && owners.recorded_predecessors(epoch).is_none_or(is_possible)
        };
        let successor = owners
            .epochs()
            .into_iter()
            .find(|it| owners.has_objects(*it) && is_successor(*it));
        if let Some(epoch) = successor {
            return self.stop(StopReason::Recovered { epoch }).await;
        }
        let mut unproven = owners.unauthentic_objects.clone();
        unproven.retain(|it| is_successor(it.epoch));
        match Box::pin(self.parts.find_missing_key(&unproven)).await? {
            Some((_, error)) => self.stop(StopReason::MissingKey(error)).await,
            None => Ok(()),
        }
    }
}
