//! The chunk format: the header, the frame plaintext and the digest chain.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use pyramid_protocol::{
    Batch, Offset, StoredBatch, StreamId, batch::FIXED_LEN, limits::APPEND_BYTES_MAX,
};

use crate::{
    cluster_id::ClusterId,
    frame::{self, CorruptError, FrameRow, FrameTable, Mac, TAG_LEN, TableBounds},
    keys::{ChunkKey, FrameKeys, StreamKey, WRAPPED_KEY_LEN},
};

/// The maximum plaintext size of a chunk in bytes. The default chunk size is 8 MiB.
pub const PLAIN_BYTES_MAX: u64 = 256 << 20;

/// The maximum number of frames in a chunk. Two adjacent frames together always exceed the target
/// frame size, so a chunk of [`PLAIN_BYTES_MAX`] has little more than 2,048 frames.
pub const FRAMES_MAX: u32 = 4096;

/// The object kind in the labels from which frame keys are derived.
pub(super) const KIND: &str = "chunk";

/// The length of a chunk header in bytes.
pub const HEADER_LEN: usize = 272;

/// The length in bytes of the longest head (header, table and MAC), which has [`FRAMES_MAX`] rows.
pub const HEAD_LEN_MAX: usize = HEADER_LEN + FRAMES_MAX as usize * frame::ROW_LEN + TAG_LEN;

/// The chunk versions that this build decodes. A reader sends them as `chunk_versions`, and gets all
/// other chunks through the Writer. Another codec or cipher therefore needs another version too.
pub const READABLE_VERSIONS: &[u32] = &[1];

/// The newest chunk version that this build writes.
pub const VERSION: u16 = 1;

const MAGIC: &[u8; 8] = b"PYRCHNK1";
const CODEC_ZSTD: u8 = 1;
const CIPHER_AES_256_CBC_BLAKE3: u8 = 1;
const FLAG_ERASED: u16 = 1;

/// The header of a chunk.
///
/// ```text
///   0  8 "PYRCHNK1"    8  2 version     10 2 header_len   12 4 key generation
///  16 16 cluster id   32  8 epoch
///  40  8 stream id    48  8 base_offset 56 8 next_offset
///  64  4 batch_count  68  4 frame_count 72 8 intent
///  80  4 generation   84  1 codec (1 zstd)   85 1 cipher (1 AES-256-CBC + BLAKE3)   86 2 flags
///  88  8 first_time_ms   96 8 last_time_ms   104 8 plain_bytes   112 8 total_len
/// 120 40 wrapped chunk key
/// 160 32 digest before  192 32 digest after, both encrypted
/// 224  8 erasure epoch  232  8 erasure index, both 0 without bit 0 of the flags
/// 240 32 writer MAC = BLAKE3(writer key, the 240 bytes before it ‖ table)
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkHeader {
    /// The version of the format, which is one of [`READABLE_VERSIONS`].
    pub version: u16,
    pub cluster_id: ClusterId,
    /// The epoch in which the chunk is encrypted.
    pub epoch: u64,
    /// The generation of the stream key that protects the chunk, from 1.
    pub key_generation: u32,
    pub stream_id: StreamId,
    /// The offset of the first record.
    pub base_offset: Offset,
    /// The offset after the last record. It is greater than `base_offset`.
    pub next_offset: Offset,
    pub batch_count: u32,
    /// The number of frames, from 1 to [`FRAMES_MAX`].
    pub frame_count: u32,
    /// The log index of the `Seal` command.
    pub intent: u64,
    /// The generation of the chunk: 0 for a sealed range, and higher for a merged or rewritten chunk.
    pub generation: u32,
    /// Set if an erasure has changed this chunk or one of its sources, which is bit 0 of the flags.
    /// The digests are those of the original records, so they only link the chunk to its neighbours.
    pub erased_by: Option<ErasureOrigin>,
    /// The log time of the first batch, in milliseconds since the Unix epoch.
    pub first_time_ms: u64,
    /// The log time of the last batch. It is at least `first_time_ms`.
    pub last_time_ms: u64,
    /// The size of the decrypted and decompressed content in bytes.
    pub plain_bytes: u64,
    /// The size of the whole object in bytes.
    pub total_len: u64,
    /// The chunk key, wrapped by the stream key.
    pub wrapped_key: [u8; WRAPPED_KEY_LEN],
    /// The digests, encrypted with the chunk key. A leaked generation of the stream key includes
    /// the digest key, and could otherwise confirm a guess of a later record.
    pub(crate) masked_digests: Digests,
    /// The proof that a Writer has built the chunk. [`Self::encode_head`] computes it.
    pub(crate) writer_mac: [u8; TAG_LEN],
}

/// The history that has erased records from a chunk. Any other history may still need those records.
///
/// Origins rise along one history, and a history that includes one includes the earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ErasureOrigin {
    /// The epoch that has rewritten the chunk.
    pub epoch: u64,
    /// The log index of the stream's newest erasure at that time.
    pub index: u64,
}

/// The stream's digests at both ends of a chunk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digests {
    /// The digest before the first batch.
    pub before: [u8; DIGEST_LEN],
    /// The digest after the last batch.
    pub after: [u8; DIGEST_LEN],
}

impl Digests {
    /// Encrypts or decrypts both digests.
    pub(crate) fn mask(self, key: &ChunkKey) -> Self {
        Self {
            before: key.mask_digest("before", self.before),
            after: key.mask_digest("after", self.after),
        }
    }
}

impl ChunkHeader {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEADER_LEN);
        bytes.put_slice(MAGIC);
        bytes.put_u16_le(self.version);
        bytes.put_u16_le(u16::try_from(HEADER_LEN).expect("the length fits 16 bits"));
        bytes.put_u32_le(self.key_generation);
        bytes.put_slice(self.cluster_id.as_bytes());
        bytes.put_u64_le(self.epoch);
        bytes.put_u64_le(self.stream_id.get());
        bytes.put_u64_le(self.base_offset.get());
        bytes.put_u64_le(self.next_offset.get());
        bytes.put_u32_le(self.batch_count);
        bytes.put_u32_le(self.frame_count);
        bytes.put_u64_le(self.intent);
        bytes.put_u32_le(self.generation);
        bytes.put_u8(CODEC_ZSTD);
        bytes.put_u8(CIPHER_AES_256_CBC_BLAKE3);
        bytes.put_u16_le(self.erased_by.map_or(0, |_| FLAG_ERASED));
        bytes.put_u64_le(self.first_time_ms);
        bytes.put_u64_le(self.last_time_ms);
        bytes.put_u64_le(self.plain_bytes);
        bytes.put_u64_le(self.total_len);
        bytes.put_slice(&self.wrapped_key);
        bytes.put_slice(&self.masked_digests.before);
        bytes.put_slice(&self.masked_digests.after);
        let origin = self.erased_by.unwrap_or_default();
        bytes.put_u64_le(origin.epoch);
        bytes.put_u64_le(origin.index);
        bytes.put_slice(&self.writer_mac);
        bytes
    }

    /// Returns the header at the start of `bytes`, if it is valid. It is not authenticated.
    #[must_use]
    pub fn peek(bytes: &[u8]) -> Option<Self> {
        Self::decode(bytes).ok()
    }

    /// Decodes the first [`HEADER_LEN`] bytes. The result is range-checked, but not yet authenticated.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, CorruptError> {
        let mut rest = bytes.get(..HEADER_LEN).ok_or(CorruptError)?;
        let magic = take::<8>(&mut rest)?;
        let version = rest.get_u16_le();
        let known = magic == *MAGIC
            && READABLE_VERSIONS.contains(&u32::from(version))
            && usize::from(rest.get_u16_le()) == HEADER_LEN;
        if !known {
            return Err(CorruptError);
        }
        let key_generation = rest.get_u32_le();
        let cluster_id = ClusterId::new(take(&mut rest)?);
        let epoch = rest.get_u64_le();
        let stream_id = StreamId::new(rest.get_u64_le()).ok_or(CorruptError)?;
        let base_offset = Offset::new(rest.get_u64_le());
        let next_offset = Offset::new(rest.get_u64_le());
        let batch_count = rest.get_u32_le();
        let frame_count = rest.get_u32_le();
        let intent = rest.get_u64_le();
        let generation = rest.get_u32_le();
        let codec = rest.get_u8();
        let cipher = rest.get_u8();
        let flags = rest.get_u16_le();
        let header = Self {
            version,
            cluster_id,
            epoch,
            key_generation,
            stream_id,
            base_offset,
            next_offset,
            batch_count,
            frame_count,
            intent,
            generation,
            first_time_ms: rest.get_u64_le(),
            last_time_ms: rest.get_u64_le(),
            plain_bytes: rest.get_u64_le(),
            total_len: rest.get_u64_le(),
            wrapped_key: take(&mut rest)?,
            masked_digests: Digests {
                before: take(&mut rest)?,
                after: take(&mut rest)?,
            },
            erased_by: take_origin(&mut rest, flags)?,
            writer_mac: take(&mut rest)?,
        };
        let known =
            codec == CODEC_ZSTD && cipher == CIPHER_AES_256_CBC_BLAKE3 && flags & !FLAG_ERASED == 0;
        if known && header.is_valid() {
            Ok(header)
        } else {
            Err(CorruptError)
        }
    }

    fn is_valid(&self) -> bool {
        self.key_generation > 0
            && self.base_offset < self.next_offset
            && (1..=FRAMES_MAX).contains(&self.frame_count)
            && self.frame_count <= self.batch_count
            && u64::from(self.batch_count) <= self.next_offset.get() - self.base_offset.get()
            && self.first_time_ms <= self.last_time_ms
            && self.plain_bytes <= PLAIN_BYTES_MAX
    }

    /// Decrypts the digests. Returns `None` if `stream_key` does not open the chunk.
    #[must_use]
    pub fn digests(&self, stream_key: &StreamKey) -> Option<Digests> {
        Some(
            self.masked_digests
                .mask(&stream_key.unwrap(self.key_generation, &self.wrapped_key)?),
        )
    }

    /// Returns whether the chunk appears to need a generation that `stream_key` lacks. The result is
    /// unauthenticated.
    #[must_use]
    pub fn needs_newer_key(&self, stream_key: &StreamKey) -> bool {
        self.key_generation > stream_key.generation() && !stream_key.has_wrapped(&self.wrapped_key)
    }

    /// Encodes the head: this header, the table, and both MACs.
    pub(crate) fn encode_head(
        &self,
        rows: &[FrameRow],
        stream_key: &StreamKey,
        keys: &FrameKeys,
    ) -> Vec<u8> {
        let mut table = Vec::new();
        rows.iter().for_each(|row| row.encode_to(&mut table));
        let mac = self.writer_mac(&table, stream_key);
        let writer_mac = mac
            .expect("the header names a generation of this key")
            .finish();
        frame::encode_head(
            &Self {
                writer_mac,
                ..self.clone()
            }
            .encode(),
            rows,
            keys,
        )
    }

    /// Verifies the writer MAC of `head`, which starts with this header, and returns the keys of
    /// the frames.
    pub(super) fn unlock(
        &self,
        head: &[u8],
        stream_key: &StreamKey,
    ) -> Result<FrameKeys, CorruptError> {
        let table = head
            .get(HEADER_LEN..head.len().saturating_sub(TAG_LEN))
            .ok_or(CorruptError)?;
        self.writer_mac(table, stream_key)
            .ok_or(CorruptError)?
            .verify(&self.writer_mac)?;
        let chunk_key = stream_key.unwrap(self.key_generation, &self.wrapped_key);
        Ok(chunk_key.ok_or(CorruptError)?.frame_keys(KIND))
    }

    /// The table holds the tag of each frame, so the MAC covers the records too.
    fn writer_mac(&self, table: &[u8], stream_key: &StreamKey) -> Option<Mac> {
        let mut mac = Mac::new(stream_key.writer_key(self.key_generation)?.as_bytes());
        mac.update(self.encode().get(..HEADER_LEN - TAG_LEN)?);
        mac.update(table);
        Some(mac)
    }

    /// Decodes the frame table that follows this header in `head`.
    pub(super) fn table(&self, head: &[u8]) -> Result<FrameTable, CorruptError> {
        let bounds = TableBounds {
            frame_len_max: FRAME_LEN_MAX,
            plain_len: self.plain_bytes,
            total_len: self.total_len,
        };
        FrameTable::decode(head, HEADER_LEN, &bounds)
    }

    /// Returns the context that binds frame tags to this chunk's position in its stream.
    pub(super) fn frame_context(&self) -> Vec<u8> {
        let mut context = Vec::with_capacity(36);
        context.put_slice(self.cluster_id.as_bytes());
        context.put_u64_le(self.stream_id.get());
        context.put_u64_le(self.base_offset.get());
        context.put_u32_le(self.generation);
        context
    }
}

/// Returns the version of the chunk that starts with `bytes`, if it is newer than all that this build
/// decodes. The result is unauthenticated. A damaged version is recognized only if `bytes` has the
/// whole head; see [`HEAD_LEN_MAX`].
#[must_use]
pub fn newer_version(bytes: &[u8], stream_key: &StreamKey) -> Option<u16> {
    let (version, rest) = bytes
        .strip_prefix(MAGIC.as_slice())?
        .split_first_chunk::<2>()?;
    let version = u16::from_le_bytes(*version);
    if READABLE_VERSIONS
        .iter()
        .any(|known| u32::from(version) <= *known)
    {
        return None;
    }
    // If the head is authentic with a known version, only the version is damaged.
    let unlock_as = |known: u32| -> Option<FrameKeys> {
        let known = u16::try_from(known).ok()?.to_le_bytes();
        let restored = [MAGIC.as_slice(), known.as_slice(), rest].concat();
        let header = ChunkHeader::decode(&restored).ok()?;
        let head = restored.get(..frame::head_len(HEADER_LEN, header.frame_count)?)?;
        header.unlock(head, stream_key).ok()
    };
    READABLE_VERSIONS
        .iter()
        .all(|known| unlock_as(*known).is_none())
        .then_some(version)
}

fn take_origin(rest: &mut &[u8], flags: u16) -> Result<Option<ErasureOrigin>, CorruptError> {
    let origin = ErasureOrigin {
        epoch: u64::from_le_bytes(take(rest)?),
        index: u64::from_le_bytes(take(rest)?),
    };
    if flags & FLAG_ERASED != 0 {
        Ok(Some(origin))
    } else if origin == ErasureOrigin::default() {
        Ok(None)
    } else {
        // The writer MAC is computed over the encoded header, which would lack these bytes.
        Err(CorruptError)
    }
}

fn take<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], CorruptError> {
    let (taken, after) = rest.split_first_chunk::<N>().ok_or(CorruptError)?;
    *rest = after;
    Ok(*taken)
}

/// An object differs from what the Writer stored, so none of its content may be used.
///
/// The error does not distinguish truncation, modification, substitution, replay or a wrong key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{object} is damaged: it failed verification, so its content is not used")]
pub struct DamagedError {
    /// The object key, or the URL without its signature.
    pub object: String,
}

impl DamagedError {
    pub(super) fn new(object: &str) -> Self {
        Self {
            object: object.to_owned(),
        }
    }

    pub(super) fn for_object(object: &str) -> impl Fn(CorruptError) -> Self + '_ {
        |CorruptError| Self::new(object)
    }
}

/// The protobuf tag of `ChunkContent.batches`: field 1, length-delimited.
const BATCHES_TAG: u8 = 1 << 3 | 2;

/// The maximum size of a batch's length prefix in bytes.
const LEN_BYTES_MAX: usize = 5;

/// The maximum size of an encoded batch in bytes.
pub(super) const BATCH_LEN_MAX: usize = APPEND_BYTES_MAX + FIXED_LEN;

/// The maximum size of a frame in bytes. It is reached by a single batch of the maximum size.
pub(super) const FRAME_LEN_MAX: usize = BATCH_LEN_MAX + 1 + LEN_BYTES_MAX;

const _: () = assert!(
    (FRAME_LEN_MAX as u64) < PLAIN_BYTES_MAX,
    "a frame must fit in a chunk"
);
const _: () = assert!(
    frame::TARGET_LEN <= FRAME_LEN_MAX,
    "the target frame size must not exceed the maximum"
);

/// Returns the plain size of a batch in bytes, including its tag and length prefix.
pub(super) fn field_len(batch: &StoredBatch) -> usize {
    let len = batch.plain_len();
    1 + prost::length_delimiter_len(len) + len
}

/// Appends all that precedes the records of a batch in a `batches` field of `ChunkContent`.
pub(super) fn encode_batch_start(batch: &StoredBatch, content: &mut Vec<u8>) {
    content.push(BATCHES_TAG);
    prost::encode_length_delimiter(batch.plain_len(), content)
        .expect("writing to a Vec cannot fail");
    content.put_slice(&batch.encode_fixed());
}

/// Decodes the batches of a frame. Verifies their checksums, but not their offsets.
pub(super) fn decode_batches(mut content: Bytes) -> Result<Vec<Batch>, CorruptError> {
    let mut batches = Vec::new();
    while content.has_remaining() {
        let len = take_batch_len(&mut content)?;
        if len > content.remaining() {
            return Err(CorruptError);
        }
        let batch = Batch::decode(content.split_to(len)).map_err(|_| CorruptError)?;
        batch.verify().map_err(|_| CorruptError)?;
        batches.push(batch);
    }
    Ok(batches)
}

/// Removes the start of a batch from the end of `content`, which `records_len` bytes of its records
/// follow. Returns the batch without them.
pub(super) fn split_off_batch_start(
    content: &mut Bytes,
    records_len: usize,
) -> Result<Batch, CorruptError> {
    let len = FIXED_LEN + records_len;
    let start_len = 1 + prost::length_delimiter_len(len) + FIXED_LEN;
    let mut start = content.split_off(content.len().checked_sub(start_len).ok_or(CorruptError)?);
    if take_batch_len(&mut start)? != len {
        return Err(CorruptError);
    }
    Batch::decode(start).map_err(|_| CorruptError)
}

/// Consumes the tag and the length prefix of a batch.
fn take_batch_len(content: &mut Bytes) -> Result<usize, CorruptError> {
    if content.try_get_u8().ok() != Some(BATCHES_TAG) {
        return Err(CorruptError);
    }
    prost::decode_length_delimiter(content).map_err(|_| CorruptError)
}

/// The length of a digest in bytes.
pub const DIGEST_LEN: usize = 32;

/// The digest of an empty stream.
pub const DIGEST_START: [u8; DIGEST_LEN] = [0; DIGEST_LEN];

/// The digest before a chunk with erasures whose trimmed batches were removed. Only the original
/// records would lead to the real one.
pub const DIGEST_UNKNOWN: [u8; DIGEST_LEN] = [0xff; DIGEST_LEN];

/// The running digest of a stream.
///
/// The digest chain covers a stream batch by batch, under a dedicated key:
///
/// `digest' = BLAKE3(digest key, records ‖ base_offset ‖ append_time_ms ‖ record_count ‖ digest)`
///
/// BLAKE3 runs in keyed mode, and integers are little endian. Each chunk stores the digest before
/// and after its batches, so only chunks of the same history link up. The digest depends neither on
/// the boundaries of chunks nor on their key generations.
#[derive(Clone, Debug)]
pub struct DigestChain {
    mac: Mac,
    digest: [u8; DIGEST_LEN],
}

impl DigestChain {
    /// Creates a chain that continues from `digest`.
    #[must_use]
    pub fn new(stream_key: &StreamKey, digest: [u8; DIGEST_LEN]) -> Self {
        Self {
            mac: Mac::new(stream_key.digest_key().as_bytes()),
            digest,
        }
    }

    /// Adds the next batch.
    pub fn push(&mut self, batch: &Batch) {
        self.mac.update(&batch.records);
        self.mac.update(&batch.base_offset.get().to_le_bytes());
        self.mac.update(&batch.append_time_ms.to_le_bytes());
        self.mac.update(&batch.record_count.to_le_bytes());
        self.mac.update(&self.digest);
        self.digest = self.mac.finish();
    }

    /// Hashes all that the next digest depends on, for a batch with these fixed fields whose records
    /// are the content of `zstd_frame`.
    pub(super) fn fingerprint(
        &mut self,
        fixed: &[u8; FIXED_LEN],
        zstd_frame: &[u8],
    ) -> [u8; DIGEST_LEN] {
        self.mac.update(zstd_frame);
        self.mac.update(fixed);
        self.mac.update(&self.digest);
        self.mac.finish()
    }

    /// Continues from `digest`, which is known to follow the next batch.
    pub(super) fn skip_to(&mut self, digest: [u8; DIGEST_LEN]) {
        self.digest = digest;
    }

    /// Returns the digest of all batches added so far.
    #[must_use]
    pub fn digest(&self) -> [u8; DIGEST_LEN] {
        self.digest
    }
}

/// The unauthenticated layout of a chunk. It can be read without a key and is for diagnostics only.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkOutline {
    pub header: ChunkHeader,
    /// The length of the header, table and MAC in bytes.
    pub head_len: usize,
    pub frames: Vec<Frame>,
}

/// One row of the frame table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    pub first_offset: Offset,
    /// The log time of the first batch, in milliseconds since the Unix epoch.
    pub first_time_ms: u64,
    pub batch_count: u32,
    pub plain_len: u32,
    /// The byte range of the frame's ciphertext within the chunk.
    pub range: Range<u64>,
}

/// Reads the layout at the start of `bytes` without authenticating it.
///
/// # Errors
///
/// Fails if the bytes are not a chunk.
pub fn outline(object: &str, bytes: &[u8]) -> Result<ChunkOutline, DamagedError> {
    let read = || {
        let header = ChunkHeader::decode(bytes)?;
        let head_len = frame::head_len(HEADER_LEN, header.frame_count).ok_or(CorruptError)?;
        let table = header.table(bytes.get(..head_len).ok_or(CorruptError)?)?;
        Ok(ChunkOutline {
            header,
            head_len,
            frames: table_frames(&table).collect(),
        })
    };
    read().map_err(DamagedError::for_object(object))
}

pub(super) fn table_frames(table: &FrameTable) -> impl Iterator<Item = Frame> {
    table.rows().iter().enumerate().filter_map(|(frame, row)| {
        Some(Frame {
            first_offset: Offset::new(row.first_offset),
            first_time_ms: row.first_time_ms,
            batch_count: row.batch_count,
            plain_len: row.plain_len,
            range: table.range(frame)?,
        })
    })
}
