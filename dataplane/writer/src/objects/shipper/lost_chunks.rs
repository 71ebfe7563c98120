//! Finds committed chunks that the object store has lost.
//!
//! A sweep lists all chunks for another reason, so it only counts those that State names. Where some of a
//! stream were not listed, the chunks of that stream are listed again and compared one by one.

use std::collections::{HashMap, HashSet};

use pyramid_protocol::pb::stored::v1::ChunkRef;
use pyramid_protocol::{Offset, StreamId};
use pyramid_storage::ObjectKey;
use pyramid_storage::object_names::ChunkName;
use tokio::time::Instant;

use super::cleaner::Cleaner;
use super::delete::Error;
use super::trouble::TELL_AGAIN_AFTER;
use crate::state::State;

/// Lost chunks that one sweep logs.
const LOGGED_MAX: usize = 10;

/// Counts, per stream, the committed chunks that a sweep has not listed yet.
///
/// A sweep lists all chunks anyway, so counting them is a cheap test for lost chunks. Only streams
/// with a shortfall are listed again and compared chunk by chunk.
pub(super) struct Unlisted(HashMap<StreamId, Committed>);

/// The chunks of one stream that were committed before the sweep. A later chunk may belong on a
/// page that was listed before its upload.
struct Committed {
    upto: Offset,
    count: usize,
}

impl Unlisted {
    pub(super) fn new(state: &State) -> Self {
        let streams = state.streams().filter(|stream| !stream.chunks.is_empty());
        let committed = streams.map(|stream| {
            (stream.id, Committed { upto: stream.shipped, count: stream.chunks.len() })
        });
        Self(committed.collect())
    }

    /// Counts a chunk that was listed.
    pub(super) fn listed(&mut self, state: &State, chunk: &ChunkName) {
        let ChunkName { stream_id, base_offset, intent, r } = *chunk;
        if let Some(committed) = self.0.get_mut(&stream_id)
            && base_offset < committed.upto
            && let Some(stream) = state.stream(stream_id)
            && stream.has_chunk(base_offset, intent, r)
        {
            committed.count = committed.count.saturating_sub(1);
        }
    }

    /// Returns the streams with unlisted chunks. These may just have been trimmed during the sweep.
    fn streams(&self) -> impl Iterator<Item = StreamId> {
        self.0.iter().filter(|(_, committed)| committed.count > 0).map(|(id, _)| *id)
    }
}

impl Cleaner {
    /// Counts the committed chunks that the object store has lost, and logs them.
    pub(super) async fn report_lost_chunks(&mut self, unlisted: &Unlisted) -> Result<(), Error> {
        let streams: Vec<StreamId> = unlisted.streams().collect();
        if !streams.is_empty() {
            // Do not report losses if this is simply the wrong store.
            self.deleter.check_bucket().await?;
        }
        let mut lost = Vec::new();
        for stream_id in streams {
            let chunks = self.lost_chunks(stream_id).await?;
            lost.extend(chunks.into_iter().map(|chunk| (stream_id, chunk)));
        }
        self.deleter.metrics.chunks_lost.set(i64::try_from(lost.len()).unwrap_or(i64::MAX));
        if lost.is_empty() || self.logged_lost.is_some_and(|at| at.elapsed() < TELL_AGAIN_AFTER) {
            return Ok(());
        }
        self.logged_lost = Some(Instant::now());
        for (stream_id, chunk) in lost.iter().take(LOGGED_MAX) {
            tracing::error!(
                stream = self.stream_name(*stream_id),
                first_offset = chunk.base_offset,
                next_offset = chunk.next_offset,
                object = %self.deleter.chunks().names.chunk_of(*stream_id, chunk),
                lost_chunks = lost.len(),
                "the object store has lost a chunk, and its records cannot be read: restore the \
                 object, and check what else deletes objects there"
            );
        }
        Ok(())
    }

    /// Returns the committed chunks of a stream that are missing from the object store.
    async fn lost_chunks(&self, stream_id: StreamId) -> Result<Vec<ChunkRef>, Error> {
        let find = || self.handle.view.read(|state, _| state.stream(stream_id).cloned());
        let Some(before) = find() else { return Ok(Vec::new()) };
        let names = &self.deleter.chunks().names;
        let listed = self.deleter.list_all(&names.chunks_prefix(stream_id)).await?;
        let listed: HashSet<ObjectKey> = listed.into_iter().collect();
        // Chunks that were trimmed during the listing may already be deleted.
        let Some(stream) = find() else { return Ok(Vec::new()) };
        let lost = before.chunks.iter().filter(|chunk| {
            let base_offset = Offset::new(chunk.base_offset);
            !listed.contains(&names.chunk_of(stream_id, chunk))
                && stream.has_chunk(base_offset, chunk.intent, chunk.r)
        });
        Ok(lost.cloned().collect())
    }
}
