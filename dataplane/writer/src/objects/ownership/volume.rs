//! Compares a leader's volume with the objects, to detect one that was rolled back or replaced.

use std::sync::atomic::Ordering;

use pyramid_storage::ObjectKey;
use tokio::sync::oneshot;

use super::{BucketParts, Error, Ownership, StopReason, with_timeout};
use crate::log::appender::AppenderFailure;
use crate::objects::chunks::ChunkStore;
use crate::objects::retry::{ListPaginator, call_timeout};

impl Ownership {
    /// Compares the volume with the snapshots and the archive. Runs once per claim.
    pub(super) async fn compare_with_objects(&self) -> Result<(), Error> {
        let newer = self.newer_objects().await?;
        // The objects of a later leader are also newer than this log, without any rollback.
        self.read_barrier().await?;
        if let Some(newest) = newer.last().filter(|_| !self.parts.claimant.take_over) {
            let (key, log_end) = (newest.clone(), self.describe_log_end());
            return self.stop(StopReason::RolledBack { key, log_end }).await;
        }
        // These objects would block the next start, and a recovery would use them.
        for key in &newer {
            tracing::warn!(
                %key,
                "deleting an object that is newer than the log on this volume because of \
                 --take-over"
            );
            let deletion = self.parts.chunks.store.delete(key);
            with_timeout(call_timeout(0), deletion).await?.map_err(Error::Compare)?;
        }
        // After the first upload, objects may be newer than the log was at this startup.
        self.parts.findings.has_moved_on.store(true, Ordering::Relaxed);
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
        let ChunkStore { store, names, .. } = &self.parts.chunks;
        let log_end = (self.parts.view.read(|state, _| state.epoch()), self.log_end());
        let is_newer = |key: &ObjectKey| {
            let snapshot = names.parse_snapshot(key).map(|it| (it.epoch, it.index, it.term));
            let last = snapshot.or(names.parse_archive(key).map(|it| (it.epoch, it.last, it.term)));
            last.is_some_and(|(epoch, index, term)| {
                (epoch, Some(index)) > log_end || self.has_diverged_from(epoch, index, term)
            })
        };
        let mut newer = Vec::new();
        for prefix in [names.archive_prefix(), names.snapshots_prefix()] {
            let mut pages = ListPaginator::new(&**store, &prefix);
            while let Some(page) =
                with_timeout(call_timeout(0), pages.next()).await?.map_err(Error::Compare)?
            {
                newer.extend(page.into_iter().map(|object| object.key).filter(is_newer));
            }
        }
        Ok(newer)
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
    fn has_diverged_from(&self, epoch: u32, index: u64, term: u64) -> bool {
        let BucketParts { wal, consensus, .. } = &*self.parts;
        let is_in_log = wal.log_state().first_index.is_some_and(|first| first <= index);
        // The log of an earlier epoch may have grown after it was fenced.
        consensus.is_replicated()
            && epoch == self.parts.view.read(|state, _| state.epoch())
            && is_in_log
            && wal.last_of_terms(index..=index).iter().any(|entry| entry.term != term)
    }

    /// Describes where the log on this volume ended at startup.
    fn describe_log_end(&self) -> String {
        let epoch = self.parts.view.read(|state, _| state.epoch());
        self.log_end().map_or_else(
            || "the log was empty".to_owned(),
            |index| format!("the log ended at entry {index} of epoch {epoch}"),
        )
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
