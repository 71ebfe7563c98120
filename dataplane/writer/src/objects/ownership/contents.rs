//! Compares the entries in the archive with the log while the owner file cannot tell who wrote them.
//!
//! Two copies of a volume count the same indexes and terms, so the names of their objects look alike.
//! Histories never join again after a fork. It is therefore enough to compare the last entry of each
//! object that no matching one continues, which is usually only the newest.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use pyramid_storage::key_object::OpenError;
use pyramid_storage::{ObjectKey, archive_object, object_store};

use super::claim::FileOwner;
use super::{BucketParts, Error, with_timeout};
use crate::objects::archive::{self, ListedArchive};
use crate::objects::store::retry::call_timeout;

/// How often an object is read before it counts as damaged. A bit may be flipped in transit.
const READS_MAX: u32 = 2;

impl BucketParts {
    /// Returns an object of another history if the file is missing, outdated or unreadable. The log
    /// must have reached the end of all `objects`. Reads nothing once it has found none.
    pub(super) async fn find_fork(
        &self,
        mut objects: Vec<ListedArchive>,
    ) -> Result<Option<ObjectKey>, Error> {
        let file = self.findings.file.lock().clone();
        let names_owner =
            file.is_some_and(|file| self.owner_of(&file) != Some(FileOwner::Outdated));
        if names_owner || self.findings.has_compared_contents.load(Ordering::Relaxed) {
            return Ok(None);
        }
        objects.sort_by_key(|it| Reverse(it.name.last));
        let mut matching_starts = BTreeSet::new();
        for object in objects {
            let is_continued = matching_starts.contains(&object.name.last.saturating_add(1));
            let is_match = if is_continued {
                Some(true)
            } else {
                self.is_in_log(object).await?
            };
            if is_match == Some(false) {
                return Ok(Some(self.chunks.names.archive(&object.name)));
            }
            matching_starts.extend(is_match.map(|_| object.name.first));
        }
        self.findings
            .has_compared_contents
            .store(true, Ordering::Relaxed);
        Ok(None)
    }

    /// Returns whether the log has the last entry of an object, or `None` if either side is
    /// unreadable. Damage proves nothing, and must not refuse a healthy volume.
    async fn is_in_log(&self, object: ListedArchive) -> Result<Option<bool>, Error> {
        let key = self.chunks.names.archive(&object.name);
        let len = object.len.clamp(1, archive_object::OBJECT_BYTES_MAX);
        for _ in 0..READS_MAX {
            let reading = self.chunks.store.get(&key, 0..len);
            let bytes = match with_timeout(call_timeout(len), reading).await? {
                Ok(found) => found.bytes,
                Err(object_store::Error::NotFound { .. }) => Bytes::new(),
                Err(error) => return Err(Error::Compare(error)),
            };
            let mut archive = match archive::open(&self.chunks, object.name, bytes).await {
                Ok(archive) => archive,
                Err(OpenError::Unsupported { .. }) => return Err(Error::Unsupported { key }),
                Err(_) => continue,
            };
            let wal = self.wal.clone();
            let comparing = self.chunks.threads.spawn_blocking(move || {
                let last = archive.entries.pop()?;
                let own = wal
                    .entries(last.id.index..last.id.index + 1, None)
                    .ok()?
                    .pop()?;
                let own = archive::digest(own.id.term, &own.payload);
                Some(own == archive::digest(last.id.term, &last.head))
            });
            if let Ok(Some(is_match)) = comparing.await {
                return Ok(Some(is_match));
            }
        }
        tracing::warn!(%key, "skipping an archive object that cannot be compared with the log");
        Ok(None)
    }
}
