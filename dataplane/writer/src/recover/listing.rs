//! The newest snapshots and archive objects, which are listed further back only when needed.

use pyramid_storage::object_names::SnapshotName;

use super::types::Error;
use crate::objects::archive::ListedArchive;
use crate::objects::archive::log_listing::{self, END, LOOKBACK_OBJECTS_MIN, LogPosition, START};
use crate::objects::store::ChunkStore;

/// The names of the newest snapshots and archive objects.
pub(super) struct BucketListing {
    /// The snapshots and their lengths, oldest first.
    pub(super) snapshots: Vec<(SnapshotName, u64)>,
    pub(super) archive: Vec<ListedArchive>,
    /// The highest log index in the name of a chunk that was listed.
    pub(super) intent_max: u64,
    /// The positions from which the two lists are complete.
    snapshots_from: LogPosition,
    archive_from: LogPosition,
}

impl BucketListing {
    /// Lists the archive last, so that a running Writer has archived what the snapshots need.
    pub(super) async fn new(chunks: &ChunkStore) -> Result<Self, Error> {
        let mut listing = Self {
            snapshots: Vec::new(),
            archive: Vec::new(),
            intent_max: 0,
            snapshots_from: END,
            archive_from: END,
        };
        listing.add_older_snapshots(chunks).await?;
        let newest = listing
            .snapshots
            .last()
            .map_or(START, |(it, _)| (it.epoch, it.index));
        listing.add_archive_from(chunks, newest).await?;
        if listing.snapshots.is_empty() && listing.archive.is_empty() {
            let names = &chunks.names;
            let prefix = chunks.names.root_prefix();
            let page = chunks
                .store
                .list(&prefix, None)
                .await
                .map_err(Error::Store)?;
            if page.objects.iter().all(|it| it.key == names.cluster_file()) {
                return Err(Error::Empty { prefix });
            }
        }
        Ok(listing)
    }

    pub(super) fn has_all_snapshots(&self) -> bool {
        self.has_snapshots_from(START)
    }

    pub(super) fn has_snapshots_from(&self, position: LogPosition) -> bool {
        self.snapshots_from <= position
    }

    /// Extends the list of snapshots backwards by up to one page.
    pub(super) async fn add_older_snapshots(&mut self, chunks: &ChunkStore) -> Result<(), Error> {
        let listed = log_listing::snapshots_before(chunks, self.snapshots_from).await;
        let (older, from) = listed.map_err(Error::Store)?;
        self.snapshots.splice(..0, older);
        self.snapshots_from = from;
        Ok(())
    }

    /// Extends the list of archive objects backwards, so that it has the entries from `position` on.
    pub(super) async fn add_archive_from(
        &mut self,
        chunks: &ChunkStore,
        position: LogPosition,
    ) -> Result<(), Error> {
        let before = self
            .archive
            .partition_point(|it| (it.name.epoch, it.name.first) < position);
        if self.archive_from != START && before < LOOKBACK_OBJECTS_MIN {
            let from = log_listing::archive_start(chunks, position)
                .await
                .map_err(Error::Store)?;
            let from = from.min(self.archive_from);
            let older = log_listing::archive_in(chunks, from..self.archive_from).await;
            self.archive.splice(..0, older.map_err(Error::Store)?);
            self.archive_from = from;
        }
        Ok(())
    }

    /// Returns whether the archive has continued since it was listed.
    pub(super) async fn has_archive_grown(&self, chunks: &ChunkStore) -> Result<bool, Error> {
        let names = &chunks.names;
        let prefix = chunks.names.archive_prefix();
        let last = self.archive.last().map(|it| names.archive(&it.name));
        let page = chunks
            .store
            .list(&prefix, last.as_ref())
            .await
            .map_err(Error::Store)?;
        Ok(page
            .objects
            .iter()
            .any(|it| names.parse_archive(&it.key).is_some()))
    }

    /// Returns the newest epoch in the names.
    pub(super) fn epoch_max(&self) -> u32 {
        let snapshots = self.snapshots.iter().map(|(name, _)| name.epoch);
        snapshots
            .chain(self.archive.iter().map(|it| it.name.epoch))
            .max()
            .unwrap_or(0)
    }
}
