//! Compares a leader's volume with the objects, to detect one that was rolled back or replaced.

use std::sync::atomic::Ordering;

use futures::future::try_join;
use pyramid_protocol::LogId;
use pyramid_storage::ObjectKey;
use pyramid_storage::key_object::OpenError;
use pyramid_wal::Wal;
use tokio::sync::oneshot;

use super::{BucketParts, Error, FILE_TIMEOUT, Ownership, StartupState, StopReason, with_timeout};
use crate::log::appender::AppenderFailure;
use crate::objects::archive::log_listing::{self, Directory, LogObjects, UnauthenticObject};
use crate::objects::archive::{ListedArchive, unauthentic};
use crate::objects::store::ChunkStore;
use crate::objects::store::retry::call_timeout;

/// A snapshot or an archive object of this replica's epoch.
pub(super) struct LogObject {
    pub(super) key: ObjectKey,
    /// The last entry that it covers.
    pub(super) last: LogId,
    /// This is `None` for a snapshot.
    pub(super) archive: Option<ListedArchive>,
    /// Why its name cannot be authenticated, although it may be genuine.
    missing_key: Option<OpenError>,
}

impl LogObject {
    /// Returns the conflict with a log that lacks this object.
    pub(super) fn conflict(&self, log_end: String) -> StopReason {
        let key = self.key.clone();
        let rolled_back = StopReason::RolledBack { key, log_end };
        self.missing_key
            .clone()
            .map_or(rolled_back, StopReason::MissingKey)
    }
}

/// How a log relates to the last entry of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// The log has the entry, or had it.
    Contained,
    /// The log may still receive the entry.
    Behind,
    /// The log has committed other entries, so it never will.
    Diverged,
}

/// Compares `entry` with a log that is applied up to `applied`. `own_term` is the term that the log
/// has at the index of `entry`, if it holds that index.
pub(crate) fn compare(entry: LogId, own_term: Option<u64>, applied: Option<LogId>) -> Comparison {
    let Some(applied) = applied else {
        return Comparison::Behind;
    };
    let is_applied = entry.index <= applied.index;
    if own_term.map_or(is_applied, |term| term == entry.term) {
        Comparison::Contained
    } else if is_applied || applied.term > entry.term {
        // Terms never fall within a log.
        Comparison::Diverged
    } else {
        Comparison::Behind
    }
}

/// Returns the term of the entry at `index`, if the log holds one.
pub(crate) fn term_at(wal: &Wal, index: u64) -> Option<u64> {
    let log = wal.log_state();
    let is_in_log = (log.first_index?..=log.last?.index).contains(&index);
    wal.last_of_terms(index..=index)
        .first()
        .filter(|_| is_in_log)
        .map(|entry| entry.term)
}

impl BucketParts {
    /// Lists the archive objects, and then the snapshots, after this replica's snapshot. That one
    /// waited for the archive, so an object that starts earlier ends before its publication.
    ///
    /// Of more than a page, only the newest are returned: a log that has their entries has all earlier
    /// ones too, and histories never join again after a fork.
    ///
    /// The listings must not overlap: an archive object is deleted only after a snapshot covers it,
    /// so this order finds at least one of the two.
    ///
    /// The objects of other epochs say nothing about this volume: an earlier log may have grown after its
    /// recovery, and replication may deliver any other. If one has succeeded this epoch, the call fences
    /// the replica and fails.
    pub(super) async fn objects_after_snapshot(&self) -> Result<Vec<LogObject>, Error> {
        let epoch = self.epoch();
        let snapshot = self.view.snapshot().filter(|it| it.epoch == epoch);
        let from = (epoch, snapshot.map_or(0, |it| it.index + 1));
        let listing = async {
            let mut objects = Vec::new();
            for directory in [Directory::Archive, Directory::Snapshots] {
                let listing = log_listing::newest(&self.chunks, directory, from);
                let listed = with_timeout(call_timeout(0), listing)
                    .await?
                    .map_err(Error::Compare)?;
                objects.extend(self.objects_to_compare(listed).await?);
            }
            Ok(objects)
        };
        let ((), objects) = Box::pin(try_join(self.check_for_successor(), listing)).await?;
        Ok(objects)
    }

    /// Returns the authentic objects, and the newest one that an outdated key file would hide.
    async fn objects_to_compare(&self, listed: LogObjects) -> Result<Vec<LogObject>, Error> {
        let names = &self.chunks.names;
        let mut objects = Vec::new();
        if let Some(newest) = listed.unauthentic.last() {
            tracing::warn!(
                key = %newest.key,
                "the name of an object does not authenticate; run `pyramid verify --all`"
            );
            if !self.has_newest_key() {
                let found = self.find_missing_key(&listed.unauthentic).await?;
                objects.extend(found.map(|(it, error)| LogObject {
                    key: it.key,
                    last: it.last,
                    archive: None,
                    missing_key: Some(error),
                }));
            }
        }
        objects.extend(listed.archive.into_iter().map(|it| LogObject {
            key: names.archive(&it.name),
            last: LogId {
                term: it.name.term,
                index: it.name.last,
            },
            archive: Some(it),
            missing_key: None,
        }));
        objects.extend(listed.snapshots.into_iter().map(|(it, _)| LogObject {
            key: names.snapshot(it.epoch, it.index, it.term, it.r),
            last: LogId {
                term: it.term,
                index: it.index,
            },
            archive: None,
            missing_key: None,
        }));
        Ok(objects)
    }

    pub(super) async fn find_missing_key(
        &self,
        objects: &[UnauthenticObject],
    ) -> Result<Option<(UnauthenticObject, OpenError)>, Error> {
        let state = self.view.read(|state, _| state.clone());
        let finding = unauthentic::find_missing_key(&self.chunks, &state, objects);
        with_timeout(call_timeout(0), finding)
            .await?
            .map_err(Error::Compare)
    }

    /// Describes a log whose last entry has this index.
    pub(super) fn describe_log_end(&self, index: Option<u64>) -> String {
        let epoch = self.epoch();
        index.map_or_else(
            || "the log was empty".to_owned(),
            |index| format!("the log ended at entry {index} of epoch {epoch}"),
        )
    }
}

impl Ownership {
    /// Fences the Writer if the log lacks an object.
    pub(super) async fn check_for_rollback(&self) -> Result<(), Error> {
        let lacking = self.find_lacking_object().await?;
        // The objects of a later leader are also newer than this log, without any rollback.
        self.read_barrier().await?;
        match lacking {
            Some(why) => self.stop(why).await,
            None => Ok(()),
        }
    }

    /// Fences the Writer if the log lacks an object, although the owner file cannot be read. A store
    /// that fails the comparison too is no error here.
    pub(super) async fn compare_without_file(&self) -> Result<(), Error> {
        let is_done = &self.parts.findings.has_compared_without_file;
        if is_done.load(Ordering::Relaxed) || self.parts.is_verified() {
            return Ok(());
        }
        match with_timeout(FILE_TIMEOUT, self.find_lacking_object()).await {
            // If a claim has completed during the search, this leader may have uploaded the object
            // itself.
            Ok(Ok(Some(why))) if !self.parts.is_verified() => return self.stop(why).await,
            Ok(Ok(_)) => is_done.store(true, Ordering::Relaxed),
            Ok(Err(error @ Error::Fenced(_))) => return Err(error),
            Ok(Err(_)) | Err(_) => {}
        }
        Ok(())
    }

    /// Compares the volume with the snapshots and the archive. Runs once per claim.
    pub(super) async fn compare_with_objects(&self) -> Result<(), Error> {
        self.check_for_rollback().await?;
        // From now on this leader uploads objects, which are newer than its log was at startup.
        // Later comparisons must not take them for a rollback.
        self.parts
            .findings
            .has_moved_on
            .store(true, Ordering::Relaxed);
        self.parts.set_startup_state(StartupState::Verified);
        let (done, flushed) = oneshot::channel();
        let on_flushed = Box::new(move |result: std::io::Result<()>| {
            // The caller may have been cancelled.
            done.send(result.is_ok()).ok();
        });
        let stopped = || Error::Log(AppenderFailure::Unknown);
        self.parts
            .wal
            .mark_verified(on_flushed)
            .map_err(|_| stopped())?;
        if flushed.await.unwrap_or(false) {
            Ok(())
        } else {
            Err(stopped())
        }
    }

    /// Looks for an archive object or a snapshot that the log on this volume cannot have produced.
    async fn find_lacking_object(&self) -> Result<Option<StopReason>, Error> {
        let BucketParts { wal, consensus, .. } = &*self.parts;
        let end = self.log_end();
        let applied = end.map(|index| LogId {
            term: self.leadership.term,
            index,
        });
        let objects = self.parts.objects_after_snapshot().await?;
        let newer = objects.iter().rfind(|it| {
            // Replicas that were rolled back may have grown past an object under a leader that
            // could not reach the store. Entries after `end` prove nothing.
            let has_term = consensus.is_replicated() && Some(it.last.index) <= end;
            let own_term = term_at(wal, it.last.index).filter(|_| has_term);
            compare(it.last, own_term, applied) != Comparison::Contained
        });
        if let Some(newer) = newer {
            return Ok(Some(newer.conflict(self.parts.describe_log_end(end))));
        }
        let archive = objects.iter().filter_map(|it| it.archive).collect();
        Ok(self
            .parts
            .find_fork(archive)
            .await?
            .map(|key| StopReason::Forked { key }))
    }

    /// Returns the index that no object exceeded when this leader started. A single replica uses
    /// the end of its log at startup. A former follower cannot, because both its log and the
    /// objects have grown since then.
    fn log_end(&self) -> Option<u64> {
        if self.parts.consensus.is_replicated()
            || self.parts.findings.has_moved_on.load(Ordering::Relaxed)
        {
            Some(self.leadership.applied_index)
        } else {
            self.parts.claimant.opened_at
        }
    }

    /// Prevents a log without objects from taking over the objects of a missing volume.
    pub(super) async fn check_volume(&self) -> Result<(), Error> {
        let ChunkStore { store, names, .. } = &self.parts.chunks;
        let prefix = names.root_prefix();
        let listing = store.list(&prefix, None);
        let page = with_timeout(call_timeout(0), listing)
            .await?
            .map_err(Error::Compare)?;
        let is_known = |key: &ObjectKey| {
            let chunk_stream = names.parse_chunk(key).map(|chunk| chunk.stream_id);
            // An upload attempt that crashed before its commit leaves such an object.
            let stream_id = chunk_stream.or_else(|| names.parse_key_object(key));
            stream_id.is_some_and(|id| self.parts.view.read(|state, _| state.is_id_used(id)))
        };
        let mut keys = page.objects.into_iter().map(|object| object.key);
        match keys.find(|key| *key != names.owner_file(0) && !is_known(key)) {
            Some(key) => self.stop(StopReason::OtherVolume { key }).await,
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Comparison::{Behind, Contained, Diverged};
    use super::*;

    #[test]
    fn only_committed_entries_prove_a_rollback() {
        let cases = [
            // The entry is in the log, or was purged.
            (Some(3), (3, 9), Contained),
            (Some(3), (4, 11), Contained),
            (None, (3, 10), Contained),
            // The leader will send it, and may replace an uncommitted entry.
            (None, (3, 9), Behind),
            (Some(2), (2, 9), Behind),
            (Some(4), (3, 9), Behind),
            // A later leader did not have it.
            (None, (4, 9), Diverged),
            (Some(4), (4, 10), Diverged),
            (Some(2), (2, 10), Diverged),
        ];
        for (own_term, (term, index), expected) in cases {
            let entry = LogId { term: 3, index: 10 };
            let applied = LogId { term, index };
            assert_eq!(
                compare(entry, own_term, Some(applied)),
                expected,
                "{own_term:?}, {applied:?}"
            );
        }
    }
}
