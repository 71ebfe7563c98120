//! Reads and stores the index pages of streams.
//!
//! Readers share a cache. Background tasks read past it, so that they notice a lost page and do not
//! evict what readers need.

use std::ops::Range;

use bytes::Bytes;
use pyramid_protocol::pb::stored::v1::{ChunkRef, ChunksReplaced, PageRef};
use pyramid_protocol::{Offset, StreamId};
use pyramid_runtime::Entropy;
use pyramid_state::{Extent as _, Stream};
use pyramid_storage::key_object::OpenError;
use pyramid_storage::keys::UnwrapError;
use pyramid_storage::object_store::{self, Condition, Listing, Object};
use pyramid_storage::{ObjectKey, ObjectNames, index_page};
use tokio::time::timeout;

use crate::objects::settings::PAGE_CHUNKS_MAX;
use crate::objects::store::ChunkStore;
use crate::objects::store::page_cache::CachedPage;
use crate::objects::store::retry::call_timeout;

/// How often a missing or damaged object is read, because a bit may be flipped in transit.
pub(crate) const READS_MAX: u32 = 4;

/// The reason why a part of an index cannot be read or stored.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The key file lacks the KEK that wraps the stream key.
    #[error("unwrap the stream key")]
    Key(#[source] UnwrapError),
    /// A request failed, and may be retried.
    #[error("access the object store")]
    Store(#[source] object_store::Error),
    /// The page can be rebuilt from its chunks.
    #[error("the index page {key} for offsets {} to {} is missing or damaged", offsets.start, offsets.end)]
    LostPage {
        /// The object key of the page.
        key: ObjectKey,
        /// The offsets of its chunks.
        offsets: Range<u64>,
    },
    /// The page is intact, so it must not be rebuilt.
    #[error("the index page {key} was written by a newer version; upgrade to that version")]
    Unsupported {
        /// The object key of the page.
        key: ObjectKey,
    },
}

/// A part of a stream's index that is small enough to handle at once.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Section {
    Page(PageRef),
    /// Consecutive chunks that are in no page. There is at least one.
    Chunks(Vec<ChunkRef>),
}

impl Section {
    pub(crate) fn offsets(&self) -> Range<u64> {
        match self {
            Self::Page(page) => page.offsets(),
            Self::Chunks(chunks) => {
                let ends = chunks.first().zip(chunks.last());
                ends.map_or(0..0, |(first, last)| first.base_offset..last.next_offset)
            }
        }
    }
}

/// Returns the sections of a stream that have any of these offsets, in offset order.
pub(crate) fn sections(stream: &Stream, offsets: Range<u64>) -> impl Iterator<Item = Section> {
    let from = Offset::new(offsets.start);
    let end = offsets.end;
    let pages = stream
        .pages
        .from(from)
        .take_while(move |page| page.base_offset < end);
    let mut chunks = stream
        .chunks
        .from(from)
        .take_while(move |chunk| chunk.base_offset < end);
    let unpaged = std::iter::from_fn(move || {
        let section: Vec<_> = chunks.by_ref().take(PAGE_CHUNKS_MAX).cloned().collect();
        (!section.is_empty()).then_some(Section::Chunks(section))
    });
    pages.cloned().map(Section::Page).chain(unpaged)
}

/// Returns the chunk that holds the record at `offset`, of `chunks` in offset order.
pub(crate) fn chunk_at(chunks: &[ChunkRef], offset: Offset) -> Option<&ChunkRef> {
    let chunk = chunks.get(chunks.partition_point(|chunk| chunk.next_offset <= offset.get()));
    chunk.filter(|chunk| chunk.base_offset <= offset.get())
}

/// The name of a chunk or an index page.
#[derive(Clone, Copy, Debug)]
pub(in crate::objects) struct StreamObject {
    pub(crate) stream_id: StreamId,
    /// The first offset of a chunk, or the last one of a page.
    pub(crate) offset: Offset,
    pub(crate) intent: u64,
    pub(crate) is_page: bool,
}

impl StreamObject {
    pub(crate) fn parse(names: &ObjectNames, key: &ObjectKey) -> Option<Self> {
        let chunk = names
            .parse_chunk(key)
            .map(|it| (it.stream_id, it.base_offset, it.intent));
        let page = || {
            names
                .parse_page(key)
                .map(|it| (it.stream_id, it.last_offset, it.intent))
        };
        let (stream_id, offset, intent) = chunk.or_else(page)?;
        Some(Self {
            stream_id,
            offset,
            intent,
            is_page: chunk.is_none(),
        })
    }
}

impl ChunkStore {
    /// Returns the chunks of a page for a reader.
    ///
    /// # Errors
    ///
    /// See [`Error`]. A lost page is reported to the cleaner, which rebuilds it.
    pub async fn cached_page(&self, stream: &Stream, page: &PageRef) -> Result<CachedPage, Error> {
        self.pages
            .get_or_fetch(stream.id, page, self.read_page(stream, page))
            .await
    }

    /// Fetches and verifies a page, and returns its chunks that are not trimmed.
    pub(in crate::objects) async fn read_page(
        &self,
        stream: &Stream,
        page: &PageRef,
    ) -> Result<Vec<ChunkRef>, Error> {
        let stream_key = self.stream_key(stream).map_err(Error::Key)?;
        let key = self.names.page_of(stream.id, page);
        for _ in 0..READS_MAX {
            let bytes = self.get_bytes(&key, page.size.into()).await?;
            match index_page::open(&self.names, stream.id, page, &stream_key, &bytes) {
                Ok(chunks) => return Ok(chunks),
                Err(OpenError::Unsupported { .. }) => return Err(Error::Unsupported { key }),
                Err(_) => {}
            }
        }
        self.pages.suspect(stream.id, Offset::new(page.base_offset));
        Err(Error::LostPage {
            key,
            offsets: page.offsets(),
        })
    }

    pub(crate) async fn read_section(
        &self,
        stream: &Stream,
        section: &Section,
    ) -> Result<Vec<ChunkRef>, Error> {
        match section {
            Section::Page(page) => self.read_page(stream, page).await,
            Section::Chunks(chunks) => Ok(chunks.clone()),
        }
    }

    /// Returns the command that puts `chunks` in place of the part of the index with their offsets.
    /// With `is_page`, they are first stored as a page and read back. `intent` is the last applied
    /// log index.
    pub(crate) async fn replacement(
        &self,
        stream: &Stream,
        (chunks, is_page): (Vec<ChunkRef>, bool),
        intent: u64,
        entropy: &dyn Entropy,
    ) -> Result<ChunksReplaced, Error> {
        let stream_id = stream.id.get();
        let index_revision = stream.index_revision;
        let command = ChunksReplaced {
            stream_id,
            index_revision,
            intent,
            ..Default::default()
        };
        if !is_page {
            return Ok(ChunksReplaced { chunks, ..command });
        }
        let stream_key = self.stream_key(stream).map_err(Error::Key)?;
        let encrypted = index_page::encrypt(
            &self.names,
            stream.id,
            intent,
            &chunks,
            &stream_key,
            entropy,
        );
        let (bytes, page) = encrypted.expect("the chunks of a section fit in a page");
        let key = self.names.page_of(stream.id, &page);
        // The name is new, so a condition could only refuse a retry of this put.
        request(
            &key,
            page.size.into(),
            self.store.put(&key, bytes, Condition::None),
        )
        .await?;
        if self.read_page(stream, &page).await? != chunks {
            return Err(Error::LostPage {
                key,
                offsets: page.offsets(),
            });
        }
        Ok(ChunksReplaced {
            page: Some(page),
            ..command
        })
    }

    /// Returns the first `len` bytes of an object, or `None` if it does not exist.
    pub(crate) async fn get(&self, key: &ObjectKey, len: u64) -> Result<Option<Object>, Error> {
        match request(key, len, self.store.get(key, 0..len)).await {
            Err(Error::Store(object_store::Error::NotFound { .. })) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Works like [`Self::get`], but returns no bytes for an object that does not exist.
    pub(in crate::objects) async fn get_bytes(
        &self,
        key: &ObjectKey,
        len: u64,
    ) -> Result<Bytes, Error> {
        Ok(self
            .get(key, len)
            .await?
            .map(|object| object.bytes)
            .unwrap_or_default())
    }

    /// Works like [`Self::get_bytes`], but fails for an object that does not exist.
    pub(in crate::objects) async fn get_existing(
        &self,
        key: &ObjectKey,
        len: u64,
    ) -> Result<Bytes, Error> {
        Ok(request(key, len, self.store.get(key, 0..len)).await?.bytes)
    }

    /// Lists the first of a stream's chunks and pages whose keys sort after `after`.
    pub(in crate::objects) async fn list_after(
        &self,
        stream_id: StreamId,
        after: &ObjectKey,
    ) -> Result<Listing, Error> {
        request(
            after,
            0,
            self.store
                .list(&self.names.chunks_prefix(stream_id), Some(after)),
        )
        .await
    }
}

/// Applies the timeout for a request that transfers `len` bytes.
async fn request<T>(
    key: &ObjectKey,
    len: u64,
    call: impl Future<Output = Result<T, object_store::Error>>,
) -> Result<T, Error> {
    let timed_out = |_| {
        let key = key.to_string();
        let reason = "no response in time".to_owned();
        Err(object_store::Error::Unavailable {
            action: "access",
            key,
            reason,
            wait: None,
        })
    };
    timeout(call_timeout(len), call)
        .await
        .unwrap_or_else(timed_out)
        .map_err(Error::Store)
}
