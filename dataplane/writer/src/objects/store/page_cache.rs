//! [`PageCache`] holds the index pages that readers have used last.

use std::collections::BTreeSet;
use std::sync::Arc;

use lru::LruCache;
use parking_lot::Mutex;
use pyramid_protocol::pb::stored::v1::{ChunkRef, PageRef};
use pyramid_protocol::{Offset, StreamId};
use pyramid_state::REFERENCE_BYTES;
use tokio::sync::Semaphore;

/// The maximum number of pages that are fetched for readers at a time.
const FETCHES_MAX: usize = 4;

/// The maximum number of losses that wait for the cleaner. The sweep finds the others.
const SUSPECTS_MAX: usize = 100;

/// The pages that readers have used last, and the losses that they have met.
pub struct PageCache {
    pages: Mutex<CachedPages>,
    fetches: Semaphore,
    suspects: Mutex<BTreeSet<(StreamId, Offset)>>,
}

/// The chunks of a page.
pub(crate) type CachedPage = Arc<Vec<ChunkRef>>;

/// The stream, `r` and base offset of a page.
type PageId = (StreamId, u64, u64);

struct CachedPages {
    by_id: LruCache<PageId, CachedPage>,
    chunk_count: usize,
    chunk_count_max: usize,
}

impl CachedPages {
    /// Adds a page, and evicts others until the rest fits.
    fn insert(&mut self, id: PageId, page: CachedPage) {
        self.chunk_count += page.len();
        self.chunk_count -= self.by_id.put(id, page).map_or(0, |same| same.len());
        while self.chunk_count > self.chunk_count_max && self.by_id.len() > 1 {
            self.chunk_count -= self.by_id.pop_lru().map_or(0, |(_, oldest)| oldest.len());
        }
    }
}

impl PageCache {
    /// Creates a cache for as many pages as fit in `bytes_max`, and at least one.
    #[must_use]
    pub fn new(bytes_max: u64) -> Self {
        let chunk_count_max = usize::try_from(bytes_max).unwrap_or(0) / REFERENCE_BYTES;
        let pages = CachedPages {
            by_id: LruCache::unbounded(),
            chunk_count: 0,
            chunk_count_max,
        };
        Self {
            pages: Mutex::new(pages),
            fetches: Semaphore::new(FETCHES_MAX),
            suspects: Mutex::default(),
        }
    }

    /// Returns a page from the cache, or adds it with `fetch`.
    pub(super) async fn get_or_fetch<E>(
        &self,
        stream_id: StreamId,
        page: &PageRef,
        fetch: impl Future<Output = Result<Vec<ChunkRef>, E>>,
    ) -> Result<CachedPage, E> {
        let id = (stream_id, page.r, page.base_offset);
        let cached = || self.pages.lock().by_id.get(&id).cloned();
        if let Some(chunks) = cached() {
            return Ok(chunks);
        }
        // The semaphore is never closed.
        let _permit = self.fetches.acquire().await.ok();
        // Another reader may have fetched the page in the meantime.
        if let Some(chunks) = cached() {
            return Ok(chunks);
        }
        let mut chunks = fetch.await?;
        chunks.shrink_to_fit();
        let chunks = Arc::new(chunks);
        self.pages.lock().insert(id, Arc::clone(&chunks));
        Ok(chunks)
    }

    /// Asks the cleaner to check the page or chunk at `offset`, and to repair it if it is lost.
    pub(crate) fn suspect(&self, stream_id: StreamId, offset: Offset) {
        let mut suspects = self.suspects.lock();
        if suspects.len() < SUSPECTS_MAX {
            suspects.insert((stream_id, offset));
        }
    }

    pub(in crate::objects) fn take_suspects(&self) -> BTreeSet<(StreamId, Offset)> {
        std::mem::take(&mut self.suspects.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_is_bounded_by_the_chunks_in_its_pages() {
        let mut pages = PageCache::new(10 * REFERENCE_BYTES as u64)
            .pages
            .into_inner();
        let cached = [(1, 4), (2, 6), (2, 6), (3, 1), (4, 11)].map(|(r, len)| {
            let page = Arc::new(vec![ChunkRef::default(); len]);
            pages.insert((StreamId::new(1).unwrap(), r, 0), page);
            pages.chunk_count
        });
        assert_eq!(cached, [4, 10, 10, 7, 11]);
    }
}
