//! Encrypts batches into a chunk and builds the reference that the log stores for it.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use pyramid_protocol::compression::Frame as ZstdFrame;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::{Batch, Offset, StoredBatch, StoredRecords, StreamId};
use pyramid_runtime::Entropy;
use sha2::{Digest, Sha256};

use super::{
    decode::Chunk,
    format::{
        BATCH_LEN_MAX, ChunkHeader, DIGEST_LEN, DamagedError, DigestChain, Digests, ErasureOrigin,
        FRAMES_MAX, HEADER_LEN, KIND, PLAIN_BYTES_MAX, VERSION, encode_batch_start, field_len,
    },
};
use crate::{
    frame::{self, Decompressor, FrameBinding, FrameEncryptor, TAG_LEN},
    keys::{ChunkKey, StreamKey, WRAPPED_KEY_LEN},
    object_names::{ChunkName, ObjectNames},
    object_store::ObjectKey,
};

/// The metadata and the key that a chunk is encrypted with.
#[derive(Clone, Copy, Debug)]
pub struct ChunkIdentity<'a> {
    /// The naming scheme, which determines the cluster id and the object key.
    pub names: &'a ObjectNames,
    /// The epoch in which the chunk is encrypted.
    pub epoch: u64,
    pub stream_id: StreamId,
    /// The log index of the `Seal` command, or the last applied one for a merged chunk.
    pub intent: u64,
    /// 0 for a sealed range. A merged chunk has a higher generation than all of its sources.
    pub generation: u32,
    /// The stream key, whose newest generation protects the chunk.
    pub stream_key: &'a StreamKey,
    /// The stream's latest digest, or [`super::DIGEST_START`] for its first chunk.
    pub digest_before: [u8; DIGEST_LEN],
}

impl ChunkIdentity<'_> {
    /// Returns the stream's digest after the plain records of `batches`. Computing it separately
    /// allows the next chunk, which needs it, to be encrypted concurrently with this one.
    ///
    /// # Errors
    ///
    /// Fails if a batch is damaged.
    pub fn digest_after(&self, batches: &[StoredBatch]) -> Result<ContentDigest, EncryptError> {
        let mut chain = DigestChain::new(self.stream_key, self.digest_before);
        let mut after_frames = BTreeMap::new();
        let mut decompressor = Decompressor::default();
        for batch in batches {
            let Some(frame) = kept_frame(batch) else {
                chain.push(&verified(batch)?);
                continue;
            };
            // The fingerprint comes first, so a later change of the frame cannot go unnoticed.
            let fingerprint = chain.fingerprint(&batch.encode_fixed(), frame.bytes());
            push_frame(&mut chain, batch, frame, &mut decompressor).ok_or(
                EncryptError::DamagedBatch {
                    base_offset: batch.base_offset,
                },
            )?;
            after_frames.insert(fingerprint, chain.digest());
        }
        Ok(ContentDigest {
            digest: chain.digest(),
            after_frames,
        })
    }
}

/// The digest that the batches of a chunk lead to, and what [`EncryptedChunk::verify`] needs to
/// compute it again without decompressing their frames.
#[derive(Clone, Debug)]
pub struct ContentDigest {
    digest: [u8; DIGEST_LEN],
    /// The digest after each batch that keeps its frame, by its [`DigestChain::fingerprint`].
    after_frames: BTreeMap<[u8; DIGEST_LEN], [u8; DIGEST_LEN]>,
}

impl ContentDigest {
    /// Creates the value for batches that are not compressed, and whose digest is known.
    #[must_use]
    pub fn new(digest: [u8; DIGEST_LEN]) -> Self {
        Self {
            digest,
            after_frames: BTreeMap::new(),
        }
    }

    /// Returns the stream's digest after the batches.
    #[must_use]
    pub fn get(&self) -> [u8; DIGEST_LEN] {
        self.digest
    }

    /// Returns whether the content of the whole `object` leads from `chain` to this digest.
    fn matches(&self, mut chain: DigestChain, chunk: &Chunk, object: &[u8]) -> bool {
        let mut are_frames_known = true;
        let visited = chunk.visit_stored(object, |batch, frame| {
            let Some(frame) = frame else {
                chain.push(batch);
                return;
            };
            let fingerprint = chain.fingerprint(&batch.encode_fixed(), frame.bytes());
            match self.after_frames.get(&fingerprint) {
                Some(digest) => chain.skip_to(*digest),
                None => are_frames_known = false,
            }
        });
        visited.is_ok() && are_frames_known && chain.digest() == self.digest
    }
}

/// Returns the zstd frame of a batch, if its chunk stores that unchanged.
fn kept_frame(batch: &StoredBatch) -> Option<&ZstdFrame> {
    match &batch.records {
        StoredRecords::Compressed(frame) => frame.is_worth_keeping().then_some(frame),
        StoredRecords::Plain(_) => None,
    }
}

/// Adds a batch that keeps its `frame` to `chain`. Returns `None` if it is damaged.
///
/// The verification of the chunk relies on the result. So this uses the decoder of chunk readers,
/// and hashes the records both before and after it verifies their checksum.
fn push_frame(
    chain: &mut DigestChain,
    batch: &StoredBatch,
    frame: &ZstdFrame,
    decompressor: &mut Decompressor,
) -> Option<()> {
    let content_len = frame.content_len().try_into().ok()?;
    let plain = Batch {
        base_offset: batch.base_offset,
        append_time_ms: batch.append_time_ms,
        record_count: batch.record_count,
        records_crc32c: batch.records_crc32c,
        records: decompressor
            .decompress(frame.bytes(), content_len)
            .ok()?
            .into(),
    };
    let mut second = chain.clone();
    chain.push(&plain);
    plain.verify().ok()?;
    second.push(&plain);
    (chain.digest() == second.digest()).then_some(())
}

/// Returns a batch with plain records that match their checksum.
fn verified(batch: &StoredBatch) -> Result<Batch, EncryptError> {
    let plain = batch.to_plain().ok().filter(|plain| plain.verify().is_ok());
    plain.ok_or(EncryptError::DamagedBatch {
        base_offset: batch.base_offset,
    })
}

/// An error from [`encrypt`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncryptError {
    /// The range is empty.
    #[error("cannot encrypt a chunk without records")]
    Empty,
    /// The batches have a gap or an overlap, so they are not a range of one stream.
    #[error("expected a batch at offset {expected}, found offset {found}")]
    NotContiguous { expected: Offset, found: Offset },
    /// Log time decreases, so these cannot be the batches that were applied.
    #[error("the batch at offset {base_offset} has an earlier time than the previous batch")]
    NonMonotonicTime { base_offset: Offset },
    /// A batch fails its checksum or exceeds the append limit, so its source is corrupt.
    #[error("the batch at offset {base_offset} is damaged")]
    DamagedBatch { base_offset: Offset },
    /// The caller must split the range.
    #[error("the records to encrypt exceed {PLAIN_BYTES_MAX} bytes")]
    TooLarge,
}

/// An encrypted chunk in memory, together with the metadata that the log stores for it.
#[derive(Clone, Debug)]
pub struct EncryptedChunk {
    bytes: Bytes,
    key: ObjectKey,
    chunk_ref: stored::ChunkRef,
    digests: Digests,
    /// The digest that the batches lead to. Only an erasure makes it differ from `digests.after`.
    content_digest: ContentDigest,
}

/// Encrypts consecutive batches under a new random key and assigns a unique object key. This takes
/// about 3 ms per megabyte on the calling thread. Compressed batches keep their frames.
///
/// # Errors
///
/// Fails if the batches are not a valid range of one stream, or if the range is too large.
pub fn encrypt(
    identity: &ChunkIdentity<'_>,
    batches: impl IntoIterator<Item: Into<StoredBatch>>,
    entropy: &dyn Entropy,
) -> Result<EncryptedChunk, EncryptError> {
    let batches: Vec<StoredBatch> = batches.into_iter().map(Into::into).collect();
    encrypt_with_digest(
        identity,
        &batches,
        identity.digest_after(&batches)?,
        entropy,
    )
}

/// Works like [`encrypt`], but takes the result of [`ChunkIdentity::digest_after`].
/// [`EncryptedChunk::verify`] checks it against the content.
///
/// # Errors
///
/// Fails like [`encrypt`].
pub fn encrypt_with_digest(
    identity: &ChunkIdentity<'_>,
    batches: &[StoredBatch],
    digest_after: ContentDigest,
    entropy: &dyn Entropy,
) -> Result<EncryptedChunk, EncryptError> {
    build(identity, batches, digest_after, None, entropy)
}

/// With `erased_by`, `digest_after` is that of the original records.
pub(super) fn build(
    identity: &ChunkIdentity<'_>,
    batches: &[StoredBatch],
    digest_after: ContentDigest,
    erased_by: Option<ErasureOrigin>,
    entropy: &dyn Entropy,
) -> Result<EncryptedChunk, EncryptError> {
    let digests = Digests {
        before: identity.digest_before,
        after: digest_after.get(),
    };
    let content_digest = if erased_by.is_some() {
        identity.digest_after(batches)?
    } else {
        digest_after
    };
    let header = partial_header(identity, batches)?;
    let plain_len = usize::try_from(header.plain_bytes).map_err(|_| EncryptError::TooLarge)?;
    let frames: Vec<&[StoredBatch]> = frames(batches).collect();
    let frame_count = u32::try_from(frames.len()).map_err(|_| EncryptError::TooLarge)?;
    if frame_count > FRAMES_MAX {
        return Err(EncryptError::TooLarge);
    }
    let head_len = frame::head_len(HEADER_LEN, frame_count).ok_or(EncryptError::TooLarge)?;

    let chunk_key = ChunkKey::random(entropy);
    let keys = chunk_key.frame_keys(KIND);
    let context = header.frame_context();
    let binding = FrameBinding {
        number: 0,
        context: &context,
        keys: &keys,
    };
    let object = frame::reserve(head_len, frames.len(), plain_len);
    let mut encryptor = FrameEncryptor::new(binding, entropy, object);
    let mut buffer = Vec::new();
    for batches in frames {
        encryptor.push(&encode_frame(batches, &mut buffer)?);
    }
    let (rows, mut object) = encryptor.finish();

    let header = ChunkHeader {
        frame_count,
        total_len: u64::try_from(object.len()).map_err(|_| EncryptError::TooLarge)?,
        wrapped_key: identity.stream_key.wrap(&chunk_key),
        masked_digests: digests.mask(&chunk_key),
        erased_by,
        ..header
    };
    let head = header.encode_head(&rows, identity.stream_key, &keys);
    frame::put_head(&head, &mut object);
    let long_suffix = identity.names.uses_long_suffix();
    let chunk_ref = chunk_ref(&header, &head, entropy.u64(), long_suffix)?;
    Ok(EncryptedChunk {
        bytes: object.into(),
        key: identity.names.chunk_of(header.stream_id, &chunk_ref),
        chunk_ref,
        digests,
        content_digest,
    })
}

/// Builds the header fields that are known without reading any record. The others are zero.
fn partial_header(
    identity: &ChunkIdentity<'_>,
    batches: &[StoredBatch],
) -> Result<ChunkHeader, EncryptError> {
    let first = batches.first().ok_or(EncryptError::Empty)?;
    let mut next_offset = first.base_offset;
    let mut last_time_ms = first.append_time_ms;
    let mut plain_bytes = 0;
    for batch in batches {
        let base_offset = batch.base_offset;
        let end = base_offset.advance(u64::from(batch.record_count));
        let is_valid = batch.record_count > 0 && batch.plain_len() <= BATCH_LEN_MAX;
        let Some(end) = end.filter(|_| is_valid) else {
            return Err(EncryptError::DamagedBatch { base_offset });
        };
        if base_offset != next_offset {
            return Err(EncryptError::NotContiguous {
                expected: next_offset,
                found: base_offset,
            });
        }
        if batch.append_time_ms < last_time_ms {
            return Err(EncryptError::NonMonotonicTime { base_offset });
        }
        next_offset = end;
        last_time_ms = batch.append_time_ms;
        plain_bytes += u64::try_from(field_len(batch)).map_err(|_| EncryptError::TooLarge)?;
        if plain_bytes > PLAIN_BYTES_MAX {
            return Err(EncryptError::TooLarge);
        }
    }
    Ok(ChunkHeader {
        version: VERSION,
        cluster_id: identity.names.cluster_id(),
        epoch: identity.epoch,
        key_generation: identity.stream_key.generation(),
        stream_id: identity.stream_id,
        base_offset: first.base_offset,
        next_offset,
        batch_count: u32::try_from(batches.len()).map_err(|_| EncryptError::TooLarge)?,
        frame_count: 0,
        intent: identity.intent,
        generation: identity.generation,
        erased_by: None,
        first_time_ms: first.append_time_ms,
        last_time_ms,
        plain_bytes,
        total_len: 0,
        wrapped_key: [0; WRAPPED_KEY_LEN],
        masked_digests: Digests::default(),
        writer_mac: [0; TAG_LEN],
    })
}

/// Splits batches into frames of at most [`frame::TARGET_LEN`] bytes, with at least one batch each.
fn frames(batches: &[StoredBatch]) -> impl Iterator<Item = &[StoredBatch]> {
    let mut len = 0;
    batches.chunk_by(move |batch, next| {
        len += field_len(batch);
        let fits = len + field_len(next) <= frame::TARGET_LEN;
        if !fits {
            len = 0;
        }
        fits
    })
}

/// Copies the batches of a frame into `buffer`, because zstd needs contiguous input. Records that are
/// already compressed stay where they are.
fn encode_frame<'a>(
    batches: &'a [StoredBatch],
    buffer: &'a mut Vec<u8>,
) -> Result<frame::PlainFrame<'a>, EncryptError> {
    let first = batches.first().ok_or(EncryptError::Empty)?;
    let mut inserts = Vec::new();
    buffer.clear();
    for batch in batches {
        encode_batch_start(batch, buffer);
        match kept_frame(batch) {
            Some(frame) => inserts.push((buffer.len(), frame)),
            None => buffer.extend_from_slice(&verified(batch)?.records),
        }
    }
    Ok(frame::PlainFrame {
        first_offset: first.base_offset.get(),
        first_time_ms: first.append_time_ms,
        batch_count: u32::try_from(batches.len()).map_err(|_| EncryptError::TooLarge)?,
        bytes: buffer,
        inserts,
    })
}

/// Builds the reference that the Writer's state stores for the chunk with this head.
pub(super) fn chunk_ref(
    header: &ChunkHeader,
    head: &[u8],
    r: u64,
    long_suffix: bool,
) -> Result<stored::ChunkRef, EncryptError> {
    Ok(stored::ChunkRef {
        base_offset: header.base_offset.get(),
        next_offset: header.next_offset.get(),
        first_time_ms: header.first_time_ms,
        last_time_ms: header.last_time_ms,
        intent: header.intent,
        r,
        total_len: header.total_len,
        head_len: u32::try_from(head.len()).map_err(|_| EncryptError::TooLarge)?,
        head_sha256: Sha256::digest(head).to_vec().into(),
        wrapped_key: header.wrapped_key.to_vec().into(),
        generation: header.generation,
        plain_bytes: header.plain_bytes,
        epoch: header.epoch,
        key_generation: header.key_generation,
        sealed_running_ms: 0,
        version: header.version.into(),
        long_suffix,
    })
}

impl EncryptedChunk {
    /// Returns the bytes to upload.
    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the object key to upload to.
    #[must_use]
    pub fn key(&self) -> &ObjectKey {
        &self.key
    }

    /// Returns the reference to store in the Writer's state.
    #[must_use]
    pub fn chunk_ref(&self) -> &stored::ChunkRef {
        &self.chunk_ref
    }

    /// Returns the stream's digest before this chunk.
    #[must_use]
    pub fn digest_before(&self) -> [u8; DIGEST_LEN] {
        self.digests.before
    }

    /// Returns the stream's digest after this chunk.
    #[must_use]
    pub fn digest_after(&self) -> [u8; DIGEST_LEN] {
        self.digests.after
    }

    /// Returns the length in bytes of the head (header, table and MAC), which is read back after
    /// the upload.
    #[must_use]
    pub fn head_len(&self) -> u64 {
        u64::from(self.chunk_ref.head_len)
    }

    /// Opens the chunk as a reader would, and compares the digest of its content with the digest of
    /// the original batches. This runs before every upload, so that a memory error or a codec bug
    /// cannot corrupt the only copy.
    ///
    /// The zstd frame of an append is not decompressed again. It must be the one that
    /// [`ChunkIdentity::digest_after`] has decompressed, with the same fixed fields and in the same
    /// place.
    ///
    /// # Errors
    ///
    /// Fails if the chunk cannot be opened or its content differs. The caller should encrypt the
    /// range again.
    pub fn verify(&self, identity: &ChunkIdentity<'_>) -> Result<(), DamagedError> {
        let ChunkIdentity {
            names,
            stream_id,
            stream_key,
            ..
        } = identity;
        let chunk = Chunk::open_ref(names, *stream_id, &self.chunk_ref, stream_key, &self.bytes)?;
        let chain = DigestChain::new(stream_key, self.digests.before);
        if chunk.header().digests(stream_key) == Some(self.digests)
            && self.content_digest.matches(chain, &chunk, &self.bytes)
        {
            Ok(())
        } else {
            Err(DamagedError::new(self.key.as_str()))
        }
    }

    /// Compares the length and head that were read back from the store with the uploaded chunk.
    ///
    /// # Errors
    ///
    /// Fails if either differs.
    pub fn verify_read_back(&self, head: &[u8], total_len: u64) -> Result<(), DamagedError> {
        let head_len = usize::try_from(self.chunk_ref.head_len).unwrap_or(usize::MAX);
        if total_len == self.chunk_ref.total_len && self.bytes.get(..head_len) == Some(head) {
            Ok(())
        } else {
            Err(DamagedError::new(self.key.as_str()))
        }
    }
}

/// Returns the head length in bytes of the chunk that starts with `bytes`, or `None` if the header
/// is invalid.
#[must_use]
pub fn head_len(bytes: &[u8]) -> Option<u64> {
    let header = ChunkHeader::decode(bytes).ok()?;
    u64::try_from(frame::head_len(HEADER_LEN, header.frame_count)?).ok()
}

/// Builds a placeholder reference for a lost range, so that the recovered stream has no gap. It
/// names an object that never existed, so readers get the same error as for a deleted object.
#[must_use]
pub fn lost(
    range: &Range<Offset>,
    epoch: u64,
    time_ms: u64,
    stream_key: &StreamKey,
    entropy: &dyn Entropy,
) -> stored::ChunkRef {
    let head_len = frame::head_len(HEADER_LEN, 1).and_then(|len| u32::try_from(len).ok());
    let head_len = head_len.unwrap_or_default();
    stored::ChunkRef {
        base_offset: range.start.get(),
        next_offset: range.end.get(),
        first_time_ms: time_ms,
        last_time_ms: time_ms,
        intent: 0,
        r: entropy.u64(),
        total_len: head_len.into(),
        head_len,
        head_sha256: vec![0_u8; 32].into(),
        wrapped_key: stream_key.wrap(&ChunkKey::random(entropy)).to_vec().into(),
        generation: 0,
        plain_bytes: 0,
        epoch,
        key_generation: stream_key.generation(),
        sealed_running_ms: 0,
        version: 0,
        long_suffix: false,
    }
}

/// Returns whether a reference is a placeholder from [`lost`].
#[must_use]
pub fn is_placeholder(chunk: &stored::ChunkRef) -> bool {
    chunk.plain_bytes == 0
}

impl Chunk {
    /// Returns the digests in the header, if the records in the whole `object` lead from the first
    /// one to the second. In a chunk with erasures, they only have to match the head.
    #[must_use]
    pub fn verify_content(&self, stream_key: &StreamKey, object: &Bytes) -> Option<Digests> {
        let digests = self.header().digests(stream_key)?;
        let mut digest = DigestChain::new(stream_key, digests.before);
        for batches in self.open_frames(object).ok()? {
            batches.ok()?.iter().for_each(|batch| digest.push(batch));
        }
        (digest.digest() == digests.after || self.header().erased_by.is_some()).then_some(digests)
    }

    /// Rebuilds the log's reference to this chunk during recovery. `head` must start with the bytes
    /// that the chunk was opened with, and `name` is that of its object. Returns `None` if
    /// `head` is too short.
    #[must_use]
    pub fn to_ref(&self, head: &[u8], name: &ChunkName) -> Option<stored::ChunkRef> {
        let head_len = usize::try_from(self.frame_range(0)?.start).ok()?;
        let head = head.get(..head_len)?;
        chunk_ref(self.header(), head, name.r, name.long_suffix).ok()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message;
    use pyramid_protocol::pb::v1 as pb;

    use super::*;
    use crate::chunk::{
        Chunk, DIGEST_START, DigestChain, HEADER_LEN,
        fixture::{TestStream, batch, encode_plaintext, run, stored},
        outline,
    };

    #[test]
    fn verify_detects_any_flipped_bit() {
        let stream = TestStream::new(1);
        let encrypted = stream.encrypt(&[
            batch(7, 1_000, &["first", "second"]),
            batch(9, 1_001, &["third"]),
        ]);
        encrypted.verify(&stream.identity()).unwrap();
        for at in 0..encrypted.bytes.len() {
            let mut bytes = encrypted.bytes.to_vec();
            bytes[at] ^= 1;
            let flipped = EncryptedChunk {
                bytes: bytes.into(),
                ..encrypted.clone()
            };
            assert!(flipped.verify(&stream.identity()).is_err(), "byte {at}");
        }
    }

    #[test]
    fn verify_detects_wrong_content_under_valid_macs() {
        let stream = TestStream::new(1);
        let right = batch(7, 1_000, &["right"]);
        let wrong = batch(7, 1_000, &["wrong"]);
        let identity = stream.identity();
        let digest_after = identity.digest_after(&[(&right).into()]).unwrap();
        let verified = |batch: Batch| {
            let encrypted = encrypt_with_digest(
                &identity,
                &[batch.into()],
                digest_after.clone(),
                &stream.entropy,
            );
            let encrypted = encrypted.unwrap();
            let chunk = Chunk::open("chunk", &stream.key, &encrypted.bytes).unwrap();
            assert!(chunk.open_all(&encrypted.bytes).is_ok());
            encrypted.verify(&identity).is_ok()
        };
        assert_eq!([verified(right), verified(wrong)], [true, false]);
    }

    #[test]
    fn verify_compares_a_chunk_with_erasures_with_its_input() {
        let stream = TestStream::new(1);
        let identity = stream.identity();
        let [right, mut wrong] = ["right", "wrong"].map(|value| {
            let batches = stored(&[batch(7, 1_000, &[value])]);
            build(
                &identity,
                &batches,
                ContentDigest::new([1; DIGEST_LEN]),
                Some(ErasureOrigin::default()),
                &stream.entropy,
            )
            .unwrap()
        });
        wrong.content_digest = right.content_digest.clone();
        assert_eq!(
            [right, wrong].map(|it| it.verify(&identity).is_ok()),
            [true, false]
        );
    }

    #[test]
    fn reference_is_rebuilt_from_chunk_head() {
        let stream = TestStream::new(1);
        let encrypted = stream.encrypt(&[
            batch(7, 1_000, &["first", "second"]),
            batch(9, 1_001, &["3"]),
        ]);
        let head_len = head_len(encrypted.bytes()).unwrap();
        assert_eq!(head_len, encrypted.head_len());
        let head = encrypted
            .bytes()
            .slice(..usize::try_from(head_len).unwrap());
        let chunk = Chunk::open("chunk", &stream.key, &head).unwrap();
        let known = encrypted.chunk_ref();
        let name = ChunkName::of(chunk.header().stream_id, known);
        assert_eq!(chunk.to_ref(&head, &name).as_ref(), Some(known));
        assert_eq!(chunk.to_ref(&head[1..], &name), None);
    }

    #[test]
    fn lost_chunk_placeholder_has_valid_key() {
        let stream = TestStream::new(1);
        let range = Offset::new(3)..Offset::new(9);
        let lost = lost(&range, 2, 1_000, &stream.key, &stream.entropy);
        assert!(
            stream
                .key
                .unwrap(lost.key_generation, &lost.wrapped_key)
                .is_some()
        );
        assert_eq!((lost.base_offset, lost.next_offset, lost.epoch), (3, 9, 2));
    }

    fn open(stream: &TestStream, bytes: &[u8]) -> Chunk {
        Chunk::open("chunk", &stream.key, bytes).unwrap()
    }

    #[test]
    fn header_and_reference_describe_the_batches() {
        let stream = TestStream::new(1);
        let batches = run(100, 50, 20_000);
        let encrypted = stream.encrypt(&batches);
        let header = open(&stream, encrypted.bytes()).header().clone();
        let chunk_ref = encrypted.chunk_ref();

        assert_eq!(header.cluster_id, stream.names.cluster_id());
        assert_eq!((header.epoch, header.intent, header.generation), (3, 5, 0));
        assert_eq!(
            (header.base_offset, header.next_offset),
            (Offset::new(100), Offset::new(200))
        );
        assert_eq!((header.first_time_ms, header.last_time_ms), (1_000, 1_490));
        assert_eq!(header.batch_count, 50);
        assert_eq!(
            header.total_len,
            u64::try_from(encrypted.bytes().len()).unwrap()
        );
        assert_eq!(header.digests(&stream.key), Some(encrypted.digests));

        assert_eq!((chunk_ref.base_offset, chunk_ref.next_offset), (100, 200));
        assert_eq!(
            (chunk_ref.epoch, chunk_ref.intent, chunk_ref.generation),
            (3, 5, 0)
        );
        assert_eq!(chunk_ref.total_len, header.total_len);
        assert_eq!(chunk_ref.plain_bytes, header.plain_bytes);
        assert_eq!(
            chunk_ref.wrapped_key,
            Bytes::copy_from_slice(&header.wrapped_key)
        );
        assert_eq!(
            *encrypted.key(),
            stream
                .names
                .chunk_of(stream.identity().stream_id, chunk_ref),
            "the key must include the attempt's random number"
        );
        assert!(
            encrypted
                .key()
                .as_str()
                .ends_with(&format!("-{:016x}.pyc", chunk_ref.r))
        );
    }

    #[test]
    fn frames_hold_about_256_kib_of_whole_batches() {
        let stream = TestStream::new(1);
        let mut batches = run(0, 60, 20_000);
        batches.push(batch(120, 9_000, &[vec![1; 1_000_000], vec![2; 1_000_000]]));
        batches.extend([
            batch(122, 9_001, &["small"]),
            batch(123, 9_001, &["smaller"]),
        ]);
        let encrypted = stream.encrypt(&batches);
        let chunk = open(&stream, encrypted.bytes());

        let frames: Vec<_> = chunk.frames().collect();
        assert!(frames.len() > 10);
        for (number, frame) in frames.iter().enumerate() {
            let ciphertext = chunk.table.ciphertext(number, encrypted.bytes()).unwrap();
            let opened = chunk.open_frame(number, ciphertext).unwrap();
            assert_eq!(opened[0].base_offset, frame.first_offset);
            assert_eq!(opened[0].append_time_ms, frame.first_time_ms);
            assert_eq!(opened.len(), usize::try_from(frame.batch_count).unwrap());
            let plain_len: usize = stored(&opened).iter().map(field_len).sum();
            assert_eq!(plain_len, usize::try_from(frame.plain_len).unwrap());
            assert!(
                plain_len <= 256 << 10 || opened.len() == 1,
                "frame {number}: {plain_len}"
            );
        }
        let last = frames.last().unwrap();
        assert_eq!((last.first_offset, last.batch_count), (Offset::new(122), 2));
        assert_eq!(outline("chunk", encrypted.bytes()).unwrap().frames, frames);
    }

    #[test]
    fn content_is_protobuf_and_digest_chains_over_it() {
        let stream = TestStream::new(1);
        let batches = run(0, 20, 30_000);
        let encrypted = stream.encrypt(&batches);
        let opened = open(&stream, encrypted.bytes())
            .open_all(encrypted.bytes())
            .unwrap();
        let plain = encode_plaintext(&opened);
        let mut digest = DigestChain::new(&stream.key, DIGEST_START);
        opened.iter().for_each(|batch| digest.push(batch));
        let encoded: Vec<_> = batches.iter().map(Batch::encode).collect();
        assert_eq!(
            pb::ChunkContent::decode(plain.as_slice()).unwrap().batches,
            encoded
        );
        assert_eq!(encrypted.digest_after(), digest.digest());

        let (first, second) = batches.split_at(7);
        let first = stream.encrypt(first);
        let identity = ChunkIdentity {
            digest_before: first.digest_after(),
            ..stream.identity()
        };
        assert_eq!(
            identity.digest_after(&stored(second)).unwrap().get(),
            encrypted.digest_after(),
            "chunk boundaries must not affect the digest"
        );
    }

    #[test]
    fn ivs_and_chunk_keys_are_unique() {
        let stream = TestStream::new(1);
        let batches = run(0, 40, 30_000);
        let chunks = [stream.encrypt(&batches), stream.encrypt(&batches)];
        let mut ivs: Vec<_> = chunks
            .iter()
            .flat_map(|encrypted| {
                let frames = open(&stream, encrypted.bytes()).frame_count();
                (0..frames).map(|frame| {
                    let at = HEADER_LEN + 80 * frame + 32;
                    encrypted.bytes().slice(at..at + 16)
                })
            })
            .collect();
        let count = ivs.len();
        ivs.sort();
        ivs.dedup();
        assert_eq!(ivs.len(), count);
        assert_ne!(
            chunks[0].chunk_ref().wrapped_key,
            chunks[1].chunk_ref().wrapped_key
        );
        assert_ne!(chunks[0].key(), chunks[1].key());
    }

    #[test]
    fn read_back_detects_a_changed_head() {
        let encrypted = TestStream::new(1).encrypt(&run(0, 10, 100));
        let head_len = usize::try_from(encrypted.head_len()).unwrap();
        let head = encrypted.bytes().slice(..head_len);
        let total_len = encrypted.chunk_ref().total_len;
        encrypted.verify_read_back(&head, total_len).unwrap();
        assert!(encrypted.verify_read_back(&head, total_len - 1).is_err());
        assert!(encrypted.verify_read_back(&head[1..], total_len).is_err());
        let mut changed = head.to_vec();
        changed[head_len - 1] ^= 1;
        assert!(encrypted.verify_read_back(&changed, total_len).is_err());
    }

    #[test]
    fn encrypt_rejects_invalid_ranges() {
        let stream = TestStream::new(1);
        let encrypted = |batches: Vec<Batch>| {
            let encrypted = encrypt(&stream.identity(), &batches, &stream.entropy);
            encrypted.map(|encrypted| encrypted.bytes().len())
        };
        assert_eq!(encrypted(Vec::new()), Err(EncryptError::Empty));
        let offset = Offset::new;
        for (found, expected) in [(1, 2), (3, 2), (0, 2)] {
            assert_eq!(
                encrypted(vec![batch(0, 5, &["a", "b"]), batch(found, 5, &["c"])]),
                Err(EncryptError::NotContiguous {
                    expected: offset(expected),
                    found: offset(found)
                })
            );
        }
        let older = batch(0, 5, &["a"]);
        let younger = batch(1, 4, &["b"]);
        assert_eq!(
            encrypted(vec![older, younger]),
            Err(EncryptError::NonMonotonicTime {
                base_offset: offset(1)
            })
        );
        let good = batch(0, 5, &["a"]);
        let at_the_end = Batch {
            base_offset: offset(u64::MAX),
            ..good.clone()
        };
        for damaged in [
            Batch {
                records_crc32c: good.records_crc32c ^ 1,
                ..good.clone()
            },
            Batch {
                records: Bytes::from_static(b"\x2a\x03\x0a\x01b"),
                ..good.clone()
            },
            Batch {
                record_count: 0,
                ..good.clone()
            },
            at_the_end,
        ] {
            let base_offset = damaged.base_offset;
            assert_eq!(
                encrypted(vec![damaged]),
                Err(EncryptError::DamagedBatch { base_offset })
            );
        }
    }

    #[test]
    fn offsets_and_times_map_to_frames() {
        let stream = TestStream::new(1);
        let batches = run(100, 60, 20_000);
        let encrypted = stream.encrypt(&batches);
        let chunk = open(&stream, encrypted.bytes());
        let frames: Vec<_> = chunk.frames().collect();
        let end = frames.len() - 1;

        assert_eq!(chunk.frame_of_offset(Offset::new(99)), None);
        assert_eq!(chunk.frame_of_offset(Offset::new(220)), None);
        assert_eq!(chunk.frame_of_offset(Offset::new(219)), Some(end));
        for (number, frame) in frames.iter().enumerate() {
            let first = frame.first_offset.get();
            assert_eq!(chunk.frame_of_offset(Offset::new(first)), Some(number));
            assert_eq!(chunk.frame_of_offset(Offset::new(first + 1)), Some(number));
            // The previous frame may end with a batch that has the same time.
            let before = number.saturating_sub(1);
            assert_eq!(chunk.frame_of_time(frame.first_time_ms), Some(before));
            assert_eq!(chunk.frame_of_time(frame.first_time_ms + 1), Some(number));
        }
        assert_eq!(chunk.frame_of_time(0), Some(0));
        assert_eq!(chunk.frame_of_time(1_590), Some(end));
        assert_eq!(chunk.frame_of_time(1_591), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn any_batches_round_trip(
            base in 0..u64::MAX / 2,
            appends in prop::collection::vec(
                (0_u64..5, prop::collection::vec(0_usize..3000, 1..40)),
                1..40,
            ),
            seed: u64,
        ) {
            let stream = TestStream::new(seed);
            let mut batches = Vec::new();
            let mut next = base;
            let mut time = 0;
            for (pause, lengths) in &appends {
                time += pause;
                let values: Vec<_> = lengths.iter().map(|&len| {
                    let mut value = vec![0; len];
                    // Make half of the value incompressible.
                    stream.entropy.fill(&mut value[..len / 2]);
                    value
                }).collect();
                batches.push(batch(next, time, &values));
                next = batches.last().unwrap().next_offset().get();
            }
            let encrypted = stream.encrypt(&batches);
            encrypted.verify(&stream.identity()).unwrap();
            prop_assert_eq!(open(&stream, encrypted.bytes()).open_all(encrypted.bytes()), Ok(batches));
        }

        #[test]
        fn arbitrary_bytes_are_rejected(bytes: Vec<u8>, header in any::<bool>()) {
            let stream = TestStream::new(1);
            let bytes = if header { [b"PYRCHNK1\x01\0\0\x01\0\0\0\0".to_vec(), bytes].concat() } else { bytes };
            prop_assert!(Chunk::open("chunk", &stream.key, &bytes).is_err());
            prop_assert!(outline("chunk", &bytes).is_err());
        }
    }
}
