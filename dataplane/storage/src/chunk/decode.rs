//! Authenticates a chunk and decodes its frames into batches. This module does no I/O.

use std::ops::Range;

use bytes::Bytes;
use pyramid_protocol::{
    Batch, Offset, StreamId,
    compression::Frame as ZstdFrame,
    pb::{stored::v1 as stored, v1 as pb},
};
use sha2::{Digest, Sha256};

use super::format::{
    ChunkHeader, DamagedError, Frame, HEADER_LEN, decode_batches, split_off_batch_start,
    table_frames,
};
use crate::{
    cluster_id::ClusterId,
    frame::{self, CorruptError, Decompressor, FrameBinding, FrameRow, FrameTable},
    keys::{FrameKeys, StreamKey},
    object_names::ObjectNames,
};

/// A chunk with an authenticated head. Its frames can be opened individually, in any order.
#[derive(Clone, Debug)]
pub struct Chunk {
    object: String,
    header: ChunkHeader,
    pub(crate) table: FrameTable,
    keys: FrameKeys,
    context: Vec<u8>,
}

/// The values from a location or reference that the chunk's head must match.
struct ExpectedHead<'a> {
    version: u32,
    cluster_id: ClusterId,
    stream_id: u64,
    base_offset: u64,
    next_offset: u64,
    generation: u32,
    total_len: u64,
    head_len: u32,
    head_sha256: &'a [u8],
}

impl Chunk {
    /// Opens the head of the chunk at `location`. `head` must hold at least the first `head_len`
    /// bytes.
    ///
    /// # Errors
    ///
    /// Fails if the head does not match the location.
    pub fn open_location(location: &pb::ChunkLocation, head: &[u8]) -> Result<Self, DamagedError> {
        let object = strip_url_query(&location.url);
        Self::try_open_location(object, location, head).map_err(DamagedError::for_object(object))
    }

    fn try_open_location(
        object: &str,
        location: &pb::ChunkLocation,
        head: &[u8],
    ) -> Result<Self, CorruptError> {
        let expected = ExpectedHead {
            version: location.version,
            cluster_id: ClusterId::from_slice(&location.cluster_id).ok_or(CorruptError)?,
            stream_id: location.stream_id,
            base_offset: location.base_offset,
            next_offset: location.next_offset,
            generation: location.generation,
            total_len: location.total_len,
            head_len: location.head_len,
            head_sha256: &location.head_sha256,
        };
        let head = expected.check_hash(head)?;
        let header = expected.check_header(ChunkHeader::decode(head)?)?;
        let keys = FrameKeys::from_slices(&location.encryption_key, &location.mac_key)
            .ok_or(CorruptError)?;
        Self::authenticate(object, header, head, keys)
    }

    /// Opens the head of a chunk that the Writer's state references. `head` must hold at least the
    /// first `head_len` bytes.
    ///
    /// # Errors
    ///
    /// Fails if the head does not match the reference.
    pub fn open_ref(
        names: &ObjectNames,
        stream_id: StreamId,
        chunk: &stored::ChunkRef,
        stream_key: &StreamKey,
        head: &[u8],
    ) -> Result<Self, DamagedError> {
        let object = names.chunk_of(stream_id, chunk);
        let open = || {
            let expected = ExpectedHead {
                version: chunk.version,
                cluster_id: names.cluster_id(),
                stream_id: stream_id.get(),
                base_offset: chunk.base_offset,
                next_offset: chunk.next_offset,
                generation: chunk.generation,
                total_len: chunk.total_len,
                head_len: chunk.head_len,
                head_sha256: &chunk.head_sha256,
            };
            let head = expected.check_hash(head)?;
            let header = expected.check_header(ChunkHeader::decode(head)?)?;
            let matches_name = header.epoch == chunk.epoch
                && header.key_generation == chunk.key_generation
                && header.intent == chunk.intent
                && header.first_time_ms == chunk.first_time_ms
                && header.last_time_ms == chunk.last_time_ms
                && header.plain_bytes == chunk.plain_bytes
                && chunk.wrapped_key == header.wrapped_key.as_slice();
            if !matches_name {
                return Err(CorruptError);
            }
            let keys = header.unlock(head, stream_key)?;
            Self::authenticate(object.as_str(), header, head, keys)
        };
        open().map_err(DamagedError::for_object(object.as_str()))
    }

    /// Opens the head at the start of `bytes` without a reference. This is for `chunk inspect` and
    /// recovery, which must check for themselves that the header is the expected one.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are not a chunk, or if no holder of this stream key has encrypted it.
    pub fn open(object: &str, stream_key: &StreamKey, bytes: &[u8]) -> Result<Self, DamagedError> {
        let open = || {
            let header = ChunkHeader::decode(bytes)?;
            let head_len = frame::head_len(HEADER_LEN, header.frame_count).ok_or(CorruptError)?;
            let head = bytes.get(..head_len).ok_or(CorruptError)?;
            let keys = header.unlock(head, stream_key)?;
            Self::authenticate(object, header, head, keys)
        };
        open().map_err(DamagedError::for_object(object))
    }

    fn authenticate(
        object: &str,
        header: ChunkHeader,
        head: &[u8],
        keys: FrameKeys,
    ) -> Result<Self, CorruptError> {
        if Some(head.len()) != frame::head_len(HEADER_LEN, header.frame_count) {
            return Err(CorruptError);
        }
        frame::verify_head(head, &keys)?;
        let table = header.table(head)?;
        if !table_matches_header(&header, table.rows()) {
            return Err(CorruptError);
        }
        let context = header.frame_context();
        Ok(Self {
            object: object.to_owned(),
            header,
            table,
            keys,
            context,
        })
    }

    /// The object key, or the URL without its signature.
    #[must_use]
    pub fn object(&self) -> &str {
        &self.object
    }

    /// Returns the authenticated header.
    #[must_use]
    pub fn header(&self) -> &ChunkHeader {
        &self.header
    }

    /// Returns the number of frames, which is at least 1.
    #[must_use]
    pub fn frame_count(&self) -> usize {
        self.table.rows().len()
    }

    /// Iterates over the frames in order.
    pub fn frames(&self) -> impl Iterator<Item = Frame> {
        table_frames(&self.table)
    }

    /// Returns the byte range of a frame's ciphertext, or `None` if the frame does not exist.
    #[must_use]
    pub fn frame_range(&self, frame: usize) -> Option<Range<u64>> {
        self.table.range(frame)
    }

    /// Returns the frame that contains `offset`, or `None` if the offset is outside the chunk.
    #[must_use]
    pub fn frame_of_offset(&self, offset: Offset) -> Option<usize> {
        if offset < self.header.base_offset || offset >= self.header.next_offset {
            return None;
        }
        let after = self
            .table
            .rows()
            .partition_point(|row| row.first_offset <= offset.get());
        after.checked_sub(1)
    }

    /// Returns the frame at which to start searching for the first batch at or after `time_ms`, or
    /// `None` if all batches are older. That batch may turn out to be the first of the next frame.
    #[must_use]
    pub fn frame_of_time(&self, time_ms: u64) -> Option<usize> {
        if time_ms > self.header.last_time_ms {
            return None;
        }
        let after = self
            .table
            .rows()
            .partition_point(|row| row.first_time_ms < time_ms);
        Some(after.saturating_sub(1))
    }

    /// Authenticates, decrypts and decompresses one frame, and returns its consecutive, checksummed
    /// batches. `ciphertext` must be exactly the bytes in [`Chunk::frame_range`].
    ///
    /// # Errors
    ///
    /// Fails if the frame does not match the head.
    pub fn open_frame(&self, frame: usize, ciphertext: &[u8]) -> Result<Vec<Batch>, DamagedError> {
        self.try_open_frame(frame, ciphertext, &mut Decompressor::default())
            .map_err(DamagedError::for_object(&self.object))
    }

    /// Returns all batches. `bytes` must be exactly the whole chunk.
    ///
    /// # Errors
    ///
    /// Fails if a frame or the total length does not match the head.
    pub fn open_all(&self, bytes: &[u8]) -> Result<Vec<Batch>, DamagedError> {
        let mut all = Vec::new();
        for batches in self.open_frames(bytes)? {
            all.extend(batches?);
        }
        Ok(all)
    }

    /// Iterates over the batches of each frame, so that only one frame is in memory at a time.
    /// `bytes` must be exactly the whole chunk.
    pub(super) fn open_frames(
        &self,
        bytes: &[u8],
    ) -> Result<impl Iterator<Item = Result<Vec<Batch>, DamagedError>>, DamagedError> {
        if u64::try_from(bytes.len()) != Ok(self.header.total_len) {
            return Err(DamagedError::new(&self.object));
        }
        let mut decompressor = Decompressor::default();
        Ok((0..self.frame_count()).map(move |frame| {
            let ciphertext = self.table.ciphertext(frame, bytes).ok_or(CorruptError);
            ciphertext
                .and_then(|ciphertext| self.try_open_frame(frame, ciphertext, &mut decompressor))
                .map_err(DamagedError::for_object(&self.object))
        }))
    }

    fn try_open_frame(
        &self,
        frame: usize,
        ciphertext: &[u8],
        decompressor: &mut Decompressor,
    ) -> Result<Vec<Batch>, CorruptError> {
        let row = self.table.row(frame).ok_or(CorruptError)?;
        let plain = frame::open(row, &self.binding(frame)?, ciphertext, decompressor)?;
        let batches = decode_batches(plain.into())?;
        if self.batches_match_row(frame, row, &batches) {
            Ok(batches)
        } else {
            Err(CorruptError)
        }
    }

    /// Checks the whole `object` like [`Chunk::open_all`], but does not decompress the zstd frames
    /// that it has kept from appends. `visit` gets such a batch without records, and with its frame.
    pub(super) fn visit_stored(
        &self,
        object: &[u8],
        mut visit: impl FnMut(&Batch, Option<&ZstdFrame>),
    ) -> Result<(), CorruptError> {
        if u64::try_from(object.len()) != Ok(self.header.total_len) {
            return Err(CorruptError);
        }
        let mut decompressor = Decompressor::default();
        for (frame, row) in self.table.rows().iter().enumerate() {
            let ciphertext = self.table.ciphertext(frame, object).ok_or(CorruptError)?;
            let parts =
                frame::open_parts(row, &self.binding(frame)?, ciphertext, &mut decompressor)?;
            let mut batches = Vec::new();
            for (plain, insert) in parts {
                let mut content = Bytes::from(plain);
                let last = insert
                    .as_ref()
                    .map(|it| split_off_batch_start(&mut content, it.content_len()))
                    .transpose()?;
                let whole = decode_batches(content)?;
                whole.iter().for_each(|batch| visit(batch, None));
                batches.extend(whole);
                if let Some(last) = last {
                    visit(&last, insert.as_ref());
                    batches.push(last);
                }
            }
            if !self.batches_match_row(frame, row, &batches) {
                return Err(CorruptError);
            }
        }
        Ok(())
    }

    fn binding(&self, frame: usize) -> Result<FrameBinding<'_>, CorruptError> {
        Ok(FrameBinding {
            number: u32::try_from(frame).map_err(|_| CorruptError)?,
            context: &self.context,
            keys: &self.keys,
        })
    }

    /// Returns whether the batches of a frame are consistent with its row and the next row.
    fn batches_match_row(&self, frame: usize, row: &FrameRow, batches: &[Batch]) -> bool {
        let next_row = frame.checked_add(1).and_then(|next| self.table.row(next));
        let (next_offset, last_time_is_valid) = match next_row {
            Some(next) => (
                next.first_offset,
                batches
                    .last()
                    .is_some_and(|last| last.append_time_ms <= next.first_time_ms),
            ),
            None => (
                self.header.next_offset.get(),
                batches
                    .last()
                    .is_some_and(|last| last.append_time_ms == self.header.last_time_ms),
            ),
        };
        let mut expected = Offset::new(row.first_offset);
        let contiguous = batches.iter().all(|batch| {
            let follows = batch.base_offset == expected;
            expected = batch.next_offset();
            follows
        });
        contiguous
            && expected.get() == next_offset
            && last_time_is_valid
            && u32::try_from(batches.len()) == Ok(row.batch_count)
            && batches
                .first()
                .is_some_and(|first| first.append_time_ms == row.first_time_ms)
            && batches.is_sorted_by_key(|batch| batch.append_time_ms)
    }
}

impl ExpectedHead<'_> {
    /// Returns the head at the start of `bytes` if its SHA-256 matches.
    fn check_hash<'b>(&self, bytes: &'b [u8]) -> Result<&'b [u8], CorruptError> {
        let head = bytes
            .get(..usize::try_from(self.head_len).map_err(|_| CorruptError)?)
            .ok_or(CorruptError)?;
        if Sha256::digest(head).as_slice() == self.head_sha256 {
            Ok(head)
        } else {
            Err(CorruptError)
        }
    }

    fn check_header(&self, header: ChunkHeader) -> Result<ChunkHeader, CorruptError> {
        let matches_name = u32::from(header.version) == self.version
            && header.cluster_id == self.cluster_id
            && header.stream_id.get() == self.stream_id
            && header.base_offset.get() == self.base_offset
            && header.next_offset.get() == self.next_offset
            && header.generation == self.generation
            && header.total_len == self.total_len;
        if matches_name {
            Ok(header)
        } else {
            Err(CorruptError)
        }
    }
}

/// Returns whether the header and the table are consistent. Both are already authenticated, so a
/// mismatch indicates a bug in the encoder, and the chunk must not be read.
fn table_matches_header(header: &ChunkHeader, rows: &[FrameRow]) -> bool {
    let batch_count: u64 = rows.iter().map(|row| u64::from(row.batch_count)).sum();
    let starts = rows.first().is_some_and(|first| {
        first.first_offset == header.base_offset.get()
            && first.first_time_ms == header.first_time_ms
    });
    let ends = rows.last().is_some_and(|last| {
        last.first_offset < header.next_offset.get() && last.first_time_ms <= header.last_time_ms
    });
    starts
        && ends
        && batch_count == u64::from(header.batch_count)
        && rows.iter().all(|row| row.batch_count > 0)
        && rows.is_sorted_by(|a, b| a.first_offset < b.first_offset)
        && rows.is_sorted_by_key(|row| row.first_time_ms)
}

/// Strips the query and fragment from a URL. The query of a presigned URL is a secret.
pub(super) fn strip_url_query(url: &str) -> &str {
    url.split(['?', '#']).next().unwrap_or(url)
}
