//! Compares a leader's volume with the objects, to detect one that was rolled back or replaced.

use std::sync::atomic::Ordering;

use pyramid_protocol::LogId;
use pyramid_storage::ObjectKey;
use pyramid_storage::object_names::ArchiveName;
use tokio::sync::oneshot;

use super::{BucketParts, Error, Ownership, StopReason, with_timeout};
use crate::log::appender::AppenderFailure;
use crate::objects::chunks::ChunkStore;
use crate::objects::retry::{ListPaginator, call_timeout};

/// A snapshot or an archive object.
pub(super) struct LogObject {
    pub(super) key: ObjectKey,
    pub(super) epoch: u32,
    /// The last entry that it covers.
    pub(super) last: LogId,
}

impl BucketParts {
    /// Lists the archive objects, and then the snapshots, after this replica's snapshot. That one
    /// waited for the archive, so an object that starts earlier ends before its publication.
    ///
    /// The listings must not overlap: an archive object is deleted only after a snapshot covers it,
    /// so this order finds at least one of the two.
    pub(super) async fn objects_after_snapshot(&self) -> Result<Vec<LogObject>, Error> {
        let ChunkStore { store, names, .. } = &self.chunks;
        let starts = self.view.snapshot().map(|own| {
            let (epoch, first, max) = (own.epoch, own.index, u64::MAX);
            let archive = ArchiveName { epoch, first, last: max, term: max, r: max };
            (names.archive(&archive), names.snapshot(epoch, first, max, max))
        });
        let (archive, snapshot) = starts.unzip();
        let parse = |key: ObjectKey| {
            let snapshot = names.parse_snapshot(&key).map(|it| (it.epoch, it.index, it.term));
            let archive = names.parse_archive(&key).map(|it| (it.epoch, it.last, it.term));
            let (epoch, index, term) = snapshot.or(archive)?;
            Some(LogObject { key, epoch, last: LogId { term, index } })
        };
        let mut objects = Vec::new();
        for (prefix, after) in
            [(names.archive_prefix(), archive), (names.snapshots_prefix(), snapshot)]
        {
            let mut pages = ListPaginator::new(&**store, &prefix).starting_after(after);
            while let Some(page) =
                with_timeout(call_timeout(0), pages.next()).await?.map_err(Error::Compare)?
            {
                objects.extend(page.into_iter().map(|object| object.key).filter_map(parse));
            }
        }
        Ok(objects)
    }

    /// Returns the term of the entry at `index`, if the log holds one.
    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        let log = self.wal.log_state();
        let is_in_log = (log.first_index?..=log.last?.index).contains(&index);
        self.wal.last_of_terms(index..=index).first().filter(|_| is_in_log).map(|entry| entry.term)
    }

    /// Describes a log whose last entry has this index.
    pub(super) fn describe_log_end(&self, index: Option<u64>) -> String {
        let epoch = self.view.read(|state, _| state.epoch());
        index.map_or_else(
            || "the log was empty".to_owned(),
            |index| format!("the log ended at entry {index} of epoch {epoch}"),
        )
    }
}

impl Ownership {
    /// Fences the Writer if the log lacks an object.
    pub(super) async fn check_for_rollback(&self) -> Result<(), Error> {
        let newer = self.newer_objects().await?;
        // The objects of a later leader are also newer than this log, without any rollback.
        self.read_barrier().await?;
        if let Some(newest) = newer.last() {
            let (key, log_end) = (newest.clone(), self.parts.describe_log_end(self.log_end()));
            return self.stop(StopReason::RolledBack { key, log_end }).await;
        }
        Ok(())
    }

    /// Compares the volume with the snapshots and the archive. Runs once per claim.
    pub(super) async fn compare_with_objects(&self) -> Result<(), Error> {
        self.check_for_rollback().await?;
        // After the first upload, objects may be newer than the log was at this startup.
        self.parts.findings.has_moved_on.store(true, Ordering::Relaxed);
        self.parts.findings.is_verified.store(true, Ordering::Relaxed);
        let (done, flushed) = oneshot::channel();
        let on_flushed = Box::new(move |result: std::io::Result<()>| {
            // The caller may have been cancelled.
            done.send(result.is_ok()).ok();
        });
        let stopped = || Error::Log(AppenderFailure::Unknown);
        self.parts.wal.mark_verified(on_flushed).map_err(|_| stopped())?;
        if flushed.await.unwrap_or(false) { Ok(()) } else { Err(stopped()) }
    }

    /// Returns the archive objects and snapshots that the log on this volume cannot have produced.
    async fn newer_objects(&self) -> Result<Vec<ObjectKey>, Error> {
        let log_end = (self.parts.view.read(|state, _| state.epoch()), self.log_end());
        let objects = self.parts.objects_after_snapshot().await?.into_iter();
        let newer = objects
            .filter(|it| (it.epoch, Some(it.last.index)) > log_end || self.has_diverged_from(it));
        Ok(newer.map(|object| object.key).collect())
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

    /// Returns whether a replicated log has another entry than the last one of an object. Replicas
    /// that were rolled back may have grown past it under a leader that could not reach the store.
    fn has_diverged_from(&self, LogObject { epoch, last, .. }: &LogObject) -> bool {
        // The log of an earlier epoch may have grown after it was fenced.
        self.parts.consensus.is_replicated()
            && *epoch == self.parts.view.read(|state, _| state.epoch())
            && self.parts.term_at(last.index).is_some_and(|term| term != last.term)
    }

    /// Prevents a log without objects from taking over the objects of a missing volume.
    pub(super) async fn check_volume(&self) -> Result<(), Error> {
        let ChunkStore { store, names, .. } = &self.parts.chunks;
        let prefix = names.root_prefix();
        let listing = store.list(&prefix, None);
        let page = with_timeout(call_timeout(0), listing).await?.map_err(Error::Compare)?;
        let is_known = |key: &ObjectKey| {
            let chunk_stream = names.parse_chunk(key).map(|chunk| chunk.stream_id);
            // An upload attempt that crashed before its commit leaves such an object.
            let stream_id = chunk_stream.or_else(|| names.parse_key_object(key));
            stream_id.is_some_and(|id| self.parts.view.read(|state, _| state.is_id_used(id)))
        };
        let mut keys = page.objects.into_iter().map(|object| object.key);
        match keys.find(|key| *key != names.cluster_file() && !is_known(key)) {
            Some(key) => self.stop(StopReason::OtherVolume { key }).await,
            None => Ok(()),
        }
    }
}
