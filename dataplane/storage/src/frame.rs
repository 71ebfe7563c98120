//! Frames are the building blocks of chunks and encrypted objects. Each frame is compressed,
//! encrypted and then authenticated.
//!
//! ```text
//! object = header │ table: one row for each frame │ MAC │ ciphertext of frame 0, 1, …
//!
//! row, 80 bytes, little endian
//!  0 8 first_offset   8 8 first_time_ms   16 4 batch_count   20 4 plain_len   24 4 packed_len
//! 28 4 flags (bit 0: not compressed)      32 16 IV           48 32 tag
//!
//! MAC        = BLAKE3(mac, header ‖ table ‖ "PYRH1")
//! ciphertext = AES-256-CBC(enc, IV, PKCS#7(packed)), so its length follows from packed_len
//! tag        = BLAKE3(mac, ciphertext ‖ row without tag ‖ frame number (4) ‖ context ‖ "PYRF1")
//! ```
//!
//! Compressed bytes are one or more zstd frames, whose contents together are the plaintext. A chunk
//! thus keeps the zstd frames in which its appends arrived.
//!
//! BLAKE3 runs in keyed mode. The context identifies the object, so a frame cannot be moved
//! elsewhere. Readers compare tags in constant time before decrypting, and take every length from a
//! row that the MAC covers. Write access to the object store is therefore not enough to trigger a
//! large allocation.
//!
//! A compressed frame fits in a CPU core's cache. It is encrypted and authenticated before the next
//! one is compressed, using buffers that all frames of an object share.

use std::{io::Cursor, mem, ops::Range};

use blake3::Hasher;
use bytes::{Buf, BufMut, Bytes};
use pyramid_cipher::{BLOCK_LEN, IV_LEN};
use pyramid_protocol::compression::Frame as ZstdFrame;
use pyramid_runtime::Entropy;
use zeroize::Zeroize;
use zstd::zstd_safe;

use crate::keys::FrameKeys;

/// The target plaintext size of a frame in bytes. Only a frame with a single batch can be larger.
pub(crate) const TARGET_LEN: usize = 256 << 10;

/// The length of a table row in bytes.
pub(crate) const ROW_LEN: usize = 80;

/// The length in bytes of a frame tag and of the MAC after the table.
pub(crate) const TAG_LEN: usize = 32;

/// The row flag for a frame that is stored uncompressed because it did not shrink.
const NOT_COMPRESSED: u32 = 1;

/// Verification failed. The error deliberately has no details that an attacker could learn from.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CorruptError;

/// One row of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FrameRow {
    pub(crate) first_offset: u64,
    pub(crate) first_time_ms: u64,
    pub(crate) batch_count: u32,
    pub(crate) plain_len: u32,
    packed_len: u32,
    compressed: bool,
    iv: [u8; IV_LEN],
    tag: [u8; TAG_LEN],
}

/// The plaintext and metadata of a frame.
#[derive(Debug, Default)]
pub(crate) struct PlainFrame<'a> {
    pub(crate) first_offset: u64,
    pub(crate) first_time_ms: u64,
    pub(crate) batch_count: u32,
    pub(crate) bytes: &'a [u8],
    /// Further plaintext that is already compressed, with its position in `bytes`, in ascending
    /// order. Each must be worth keeping, which outweighs the headers of the zstd frames around it.
    pub(crate) inserts: Vec<(usize, &'a ZstdFrame)>,
}

/// The position and keys that a frame's tag is bound to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FrameBinding<'a> {
    /// The zero-based index of the frame.
    pub(crate) number: u32,
    /// The bytes that identify the object.
    pub(crate) context: &'a [u8],
    pub(crate) keys: &'a FrameKeys,
}

impl FrameRow {
    /// Decodes a row, and rejects frames larger than `plain_len_max` bytes.
    pub(crate) fn decode(mut bytes: &[u8], plain_len_max: usize) -> Result<Self, CorruptError> {
        if bytes.len() != ROW_LEN {
            return Err(CorruptError);
        }
        let first_offset = bytes.get_u64_le();
        let first_time_ms = bytes.get_u64_le();
        let batch_count = bytes.get_u32_le();
        let plain_len = bytes.get_u32_le();
        let packed_len = bytes.get_u32_le();
        let flags = bytes.get_u32_le();
        let (iv, tag) = bytes.split_at_checked(IV_LEN).ok_or(CorruptError)?;
        let row = Self {
            first_offset,
            first_time_ms,
            batch_count,
            plain_len,
            packed_len,
            compressed: flags & NOT_COMPRESSED == 0,
            iv: iv.try_into().map_err(|_| CorruptError)?,
            tag: tag.try_into().map_err(|_| CorruptError)?,
        };
        let packed_len_is_valid = if row.compressed {
            packed_len < plain_len
        } else {
            packed_len == plain_len
        };
        let plain_len_is_valid = usize::try_from(plain_len).is_ok_and(|len| len <= plain_len_max);
        let row_is_valid = flags & !NOT_COMPRESSED == 0
            && packed_len > 0
            && packed_len_is_valid
            && plain_len_is_valid;
        if row_is_valid {
            Ok(row)
        } else {
            Err(CorruptError)
        }
    }

    pub(crate) fn encode_to(&self, bytes: &mut Vec<u8>) {
        self.encode_without_tag_to(bytes);
        bytes.put_slice(&self.tag);
    }

    fn encode_without_tag_to(&self, bytes: &mut Vec<u8>) {
        bytes.put_u64_le(self.first_offset);
        bytes.put_u64_le(self.first_time_ms);
        bytes.put_u32_le(self.batch_count);
        bytes.put_u32_le(self.plain_len);
        bytes.put_u32_le(self.packed_len);
        bytes.put_u32_le(if self.compressed { 0 } else { NOT_COMPRESSED });
        bytes.put_slice(&self.iv);
    }

    /// Returns the length of the ciphertext in bytes.
    pub(crate) fn cipher_len(&self) -> u64 {
        let block_len = BLOCK_LEN as u64;
        (u64::from(self.packed_len) / block_len + 1) * block_len
    }
}

/// Compresses, encrypts and authenticates the frames of one object.
pub(crate) struct FrameEncryptor<'a> {
    /// The binding of the next frame.
    binding: FrameBinding<'a>,
    entropy: &'a dyn Entropy,
    compressor: Compressor,
    object: Vec<u8>,
    rows: Vec<FrameRow>,
}

impl<'a> FrameEncryptor<'a> {
    /// Creates an encryptor that appends to `object`. `binding` belongs to the first frame.
    pub(crate) fn new(
        binding: FrameBinding<'a>,
        entropy: &'a dyn Entropy,
        object: Vec<u8>,
    ) -> Self {
        let compressor = Compressor::new();
        Self {
            binding,
            entropy,
            compressor,
            object,
            rows: Vec::new(),
        }
    }

    /// Adds the next frame.
    ///
    /// # Panics
    ///
    /// Panics if the frame exceeds 4 GiB. Callers enforce much lower limits.
    pub(crate) fn push(&mut self, plain: &PlainFrame<'_>) {
        let length = |len: usize| u32::try_from(len).expect("a frame is below 4 GiB");
        let inserted_len: usize = plain.inserts.iter().map(|(_, it)| it.content_len()).sum();
        let packed = if plain.inserts.is_empty() {
            self.compressor.compress(plain.bytes)
        } else {
            Some(self.compressor.compress_around(plain.bytes, &plain.inserts))
        };
        let packed_bytes = packed.unwrap_or(plain.bytes);
        let mut iv = [0; IV_LEN];
        self.entropy.fill(&mut iv);
        let mut row = FrameRow {
            first_offset: plain.first_offset,
            first_time_ms: plain.first_time_ms,
            batch_count: plain.batch_count,
            plain_len: length(plain.bytes.len() + inserted_len),
            packed_len: length(packed_bytes.len()),
            compressed: packed.is_some(),
            iv,
            tag: [0; TAG_LEN],
        };
        encrypt(&mut row, &self.binding, packed_bytes, &mut self.object);
        self.rows.push(row);
        self.binding.number += 1;
    }

    /// Returns the rows and the object.
    pub(crate) fn finish(self) -> (Vec<FrameRow>, Vec<u8>) {
        (self.rows, self.object)
    }
}

/// Appends the ciphertext of a frame to `object`, and sets the tag of its row.
fn encrypt(row: &mut FrameRow, binding: &FrameBinding<'_>, packed: &[u8], object: &mut Vec<u8>) {
    let start = object.len();
    pyramid_cipher::encrypt(binding.keys.encryption(), &row.iv, packed, object);
    let (_, ciphertext) = object.split_at(start);
    row.tag = tag(row, binding, ciphertext).finish();
}

/// Authenticates, decrypts and decompresses one frame.
pub(crate) fn open(
    row: &FrameRow,
    binding: &FrameBinding<'_>,
    ciphertext: &[u8],
    decompressor: &mut Decompressor,
) -> Result<Vec<u8>, CorruptError> {
    decompressor.with_buffer(ciphertext.len(), |buffer, decompressor| {
        let packed = decrypt(row, binding, ciphertext, buffer)?;
        if row.compressed {
            decompressor.decompress(packed, row.plain_len)
        } else {
            Ok(packed.to_vec())
        }
    })
}

/// A part of a frame's plaintext, and the insert that follows it.
pub(crate) type FramePart = (Vec<u8>, Option<ZstdFrame>);

/// Works like [`open`], but leaves the [inserts](PlainFrame::inserts) compressed. They are every
/// second zstd frame, provided that some plaintext precedes each of them.
pub(crate) fn open_parts(
    row: &FrameRow,
    binding: &FrameBinding<'_>,
    ciphertext: &[u8],
    decompressor: &mut Decompressor,
) -> Result<Vec<FramePart>, CorruptError> {
    decompressor.with_buffer(ciphertext.len(), |buffer, decompressor| {
        let mut packed = decrypt(row, binding, ciphertext, buffer)?;
        if !row.compressed {
            return Ok(vec![(packed.to_vec(), None)]);
        }
        if declared_len(packed) != Some(row.plain_len.into()) {
            return Err(CorruptError);
        }
        let mut parts = Vec::new();
        while let Some((part, plain_len)) = take_zstd_frame(&mut packed) {
            let plain = decompressor.decompress(part, plain_len)?;
            let insert = take_zstd_frame(&mut packed)
                .map(|(insert, _)| ZstdFrame::parse(Bytes::copy_from_slice(insert)));
            parts.push((plain, insert.transpose().map_err(|_| CorruptError)?));
        }
        Ok(parts)
    })
}

/// Authenticates a frame, and decrypts it into `buffer`.
fn decrypt<'a>(
    row: &FrameRow,
    binding: &FrameBinding<'_>,
    ciphertext: &[u8],
    buffer: &'a mut [u8],
) -> Result<&'a [u8], CorruptError> {
    if u64::try_from(ciphertext.len()) != Ok(row.cipher_len()) {
        return Err(CorruptError);
    }
    tag(row, binding, ciphertext).verify(&row.tag)?;
    pyramid_cipher::decrypt(binding.keys.encryption(), &row.iv, ciphertext, buffer)
        .filter(|packed| u32::try_from(packed.len()) == Ok(row.packed_len))
        .ok_or(CorruptError)
}

fn tag(row: &FrameRow, binding: &FrameBinding<'_>, ciphertext: &[u8]) -> Mac {
    let mut covered = Vec::with_capacity(ROW_LEN);
    row.encode_without_tag_to(&mut covered);
    let mut mac = Mac::new(binding.keys.mac());
    mac.update(ciphertext);
    mac.update(&covered);
    mac.update(&binding.number.to_le_bytes());
    mac.update(binding.context);
    mac.update(b"PYRF1");
    mac
}

/// The suffix of a head's MAC input, which separates it from the input of a frame tag.
const HEAD_CONTEXT: &[u8] = b"PYRH1";

/// The rows of an object and the positions of their frames.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FrameTable {
    rows: Vec<FrameRow>,
    /// The byte position of each frame, followed by the end of the object.
    positions: Vec<u64>,
}

/// The limits that a table must satisfy.
pub(crate) struct TableBounds {
    /// The maximum plaintext size of a frame in bytes.
    pub(crate) frame_len_max: usize,
    /// The exact plaintext size of all frames in bytes.
    pub(crate) plain_len: u64,
    /// The exact size of the object in bytes.
    pub(crate) total_len: u64,
}

/// Returns the length of the header, table and MAC in bytes.
pub(crate) fn head_len(header_len: usize, frame_count: u32) -> Option<usize> {
    usize::try_from(frame_count)
        .ok()?
        .checked_mul(ROW_LEN)?
        .checked_add(header_len)?
        .checked_add(TAG_LEN)
}

impl FrameTable {
    /// Decodes the table between the header and the MAC. The caller must have sized `head` from a
    /// bounded frame count.
    pub(crate) fn decode(
        head: &[u8],
        header_len: usize,
        bounds: &TableBounds,
    ) -> Result<Self, CorruptError> {
        let table_end = head.len().checked_sub(TAG_LEN).ok_or(CorruptError)?;
        let table = head.get(header_len..table_end).ok_or(CorruptError)?;
        let rows = table
            .chunks(ROW_LEN)
            .map(|row| FrameRow::decode(row, bounds.frame_len_max))
            .collect::<Result<Vec<_>, _>>()?;
        let table = Self::new(head.len(), rows).ok_or(CorruptError)?;
        let plain_len: u64 = table.rows.iter().map(|row| u64::from(row.plain_len)).sum();
        if plain_len == bounds.plain_len && table.end() == bounds.total_len {
            Ok(table)
        } else {
            Err(CorruptError)
        }
    }

    fn new(head_len: usize, rows: Vec<FrameRow>) -> Option<Self> {
        let mut end = u64::try_from(head_len).ok()?;
        let mut positions = Vec::with_capacity(rows.len().checked_add(1)?);
        positions.push(end);
        for row in &rows {
            end = end.checked_add(row.cipher_len())?;
            positions.push(end);
        }
        Some(Self { rows, positions })
    }

    pub(crate) fn rows(&self) -> &[FrameRow] {
        &self.rows
    }

    pub(crate) fn row(&self, frame: usize) -> Option<&FrameRow> {
        self.rows.get(frame)
    }

    /// Returns the byte range of a frame's ciphertext within the object.
    pub(crate) fn range(&self, frame: usize) -> Option<Range<u64>> {
        let start = *self.positions.get(frame)?;
        let end = *self.positions.get(frame.checked_add(1)?)?;
        Some(start..end)
    }

    /// Returns the ciphertext of a frame from the bytes of the whole object.
    pub(crate) fn ciphertext<'a>(&self, frame: usize, object: &'a [u8]) -> Option<&'a [u8]> {
        let Range { start, end } = self.range(frame)?;
        object.get(usize::try_from(start).ok()?..usize::try_from(end).ok()?)
    }

    /// Returns the length of the object in bytes.
    pub(crate) fn end(&self) -> u64 {
        self.positions.last().copied().unwrap_or(0)
    }
}

/// Allocates an object with a zeroed head and enough capacity for `plain_len` bytes of frames, so
/// that neither appending frames nor [`put_head`] reallocates.
pub(crate) fn reserve(head_len: usize, frame_count: usize, plain_len: usize) -> Vec<u8> {
    // Incompressible frames are stored as they are, and padding adds at most one block to each.
    let mut object = Vec::with_capacity(head_len + plain_len + frame_count * BLOCK_LEN);
    object.resize(head_len, 0);
    object
}

/// Writes the head into an object from [`reserve`]. The head is written last because it contains
/// the tags of all frames.
pub(crate) fn put_head(head: &[u8], object: &mut [u8]) {
    let (front, _) = object.split_at_mut(head.len());
    front.copy_from_slice(head);
}

/// Encodes the head of an object: the header, the table and their MAC.
pub(crate) fn encode_head(header: &[u8], rows: &[FrameRow], keys: &FrameKeys) -> Vec<u8> {
    let mut head = Vec::with_capacity(header.len() + rows.len() * ROW_LEN + TAG_LEN);
    head.extend_from_slice(header);
    for row in rows {
        row.encode_to(&mut head);
    }
    let tag = head_mac(&head, keys).finish();
    head.extend_from_slice(&tag);
    head
}

/// Verifies the MAC at the end of `head` in constant time.
pub(crate) fn verify_head(head: &[u8], keys: &FrameKeys) -> Result<(), CorruptError> {
    let covered_len = head.len().checked_sub(TAG_LEN).ok_or(CorruptError)?;
    let (covered, tag) = head.split_at_checked(covered_len).ok_or(CorruptError)?;
    head_mac(covered, keys).verify(tag)
}

fn head_mac(covered: &[u8], keys: &FrameKeys) -> Mac {
    let mut mac = Mac::new(keys.mac());
    mac.update(covered);
    mac.update(HEAD_CONTEXT);
    mac
}

/// An incremental keyed BLAKE3 hash. It authenticates heads and frames, and computes the digest
/// chain.
///
/// BLAKE3 hashes up to 16 blocks of 1 KiB in parallel, but only if they are aligned with the start
/// of the input. MAC inputs therefore put the long part first and the short fields last.
#[derive(Clone, Debug)]
pub(crate) struct Mac(Hasher);

impl Mac {
    pub(crate) fn new(key: &[u8; 32]) -> Self {
        Self(Hasher::new_keyed(key))
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the tag and resets the input. The key is retained.
    pub(crate) fn finish(&mut self) -> [u8; TAG_LEN] {
        let tag = self.0.finalize();
        self.0.reset();
        tag.into()
    }

    /// Compares `tag` with the tag of the input in constant time.
    pub(crate) fn verify(&self, tag: &[u8]) -> Result<(), CorruptError> {
        // `blake3::Hash` compares in constant time, but its byte array does not.
        if self.0.finalize() == *tag {
            Ok(())
        } else {
            Err(CorruptError)
        }
    }
}

impl Drop for Mac {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

const LEVEL: i32 = 1;

/// The magic number of a standard zstd frame. Skippable and legacy frames use other values.
const MAGIC: [u8; 4] = 0xFD2F_B528_u32.to_le_bytes();

/// A reusable zstd compressor. It uses level 1, because level 3 doubles the CPU time for a gain of
/// about one percent.
pub(crate) struct Compressor {
    context: zstd::bulk::Compressor<'static>,
    packed: Vec<u8>,
}

impl Drop for Compressor {
    fn drop(&mut self) {
        // The buffer may contain the plaintext of a key object.
        pyramid_cipher::wipe(&mut self.packed);
    }
}

/// A reusable zstd decompressor.
#[derive(Default)]
pub(crate) struct Decompressor {
    context: zstd::bulk::Decompressor<'static>,
    packed: Vec<u8>,
}

impl Drop for Decompressor {
    fn drop(&mut self) {
        // The buffer may contain the plaintext of a key object.
        pyramid_cipher::wipe(&mut self.packed);
    }
}

impl Compressor {
    pub(crate) fn new() -> Self {
        let context = zstd::bulk::Compressor::new(LEVEL).expect("level 1 is a valid zstd level");
        Self {
            context,
            packed: Vec::new(),
        }
    }

    /// Compresses `plain` into one zstd frame that includes the content size. Returns `None` if
    /// that saves less than 5%.
    pub(crate) fn compress(&mut self, plain: &[u8]) -> Option<&[u8]> {
        let packed = self.compress_around(plain, &[]);
        (packed.len() < plain.len() - plain.len() / 20).then_some(packed)
    }

    /// Returns the `inserts` as they are, and one zstd frame for each part of `plain` between them.
    fn compress_around(&mut self, plain: &[u8], inserts: &[(usize, &ZstdFrame)]) -> &[u8] {
        self.packed.clear();
        let mut rest = plain;
        for (position, frame) in inserts {
            let before;
            (before, rest) = rest.split_at(position - (plain.len() - rest.len()));
            self.append(before);
            self.packed.extend_from_slice(frame.bytes());
        }
        self.append(rest);
        &self.packed
    }

    fn append(&mut self, plain: &[u8]) {
        if plain.is_empty() {
            return;
        }
        self.packed.reserve(zstd_safe::compress_bound(plain.len()));
        let mut end = Cursor::new(&mut self.packed);
        end.set_position(end.get_ref().len() as u64);
        self.context
            .compress_to_buffer(plain, &mut end)
            .expect("the buffer is sized for the worst case");
    }
}

impl Decompressor {
    /// Calls `open` with a scratch buffer of `len` bytes, which may still contain the previous
    /// frame.
    pub(crate) fn with_buffer<T>(
        &mut self,
        len: usize,
        open: impl FnOnce(&mut [u8], &mut Self) -> T,
    ) -> T {
        let mut packed = mem::take(&mut self.packed);
        if packed.capacity() < len {
            // Reallocation would leave the old plaintext in freed memory.
            pyramid_cipher::wipe(&mut packed);
            packed.reserve_exact(len);
        }
        packed.resize(len, 0);
        let opened = open(&mut packed, self);
        self.packed = packed;
        opened
    }

    /// Decompresses zstd frames that together have exactly `plain_len` bytes of content. Never
    /// allocates more than that, regardless of what they claim.
    pub(crate) fn decompress(
        &mut self,
        packed: &[u8],
        plain_len: u32,
    ) -> Result<Vec<u8>, CorruptError> {
        if declared_len(packed) != Some(plain_len.into()) {
            return Err(CorruptError);
        }
        let plain_len = usize::try_from(plain_len).map_err(|_| CorruptError)?;
        let mut plain = Vec::with_capacity(plain_len);
        let written = self
            .context
            .decompress_to_buffer(packed, &mut plain)
            .map_err(|_| CorruptError)?;
        if written == plain_len && plain.len() == plain_len {
            Ok(plain)
        } else {
            Err(CorruptError)
        }
    }
}

/// Returns the sum of the content sizes, if `packed` has only valid zstd frames.
fn declared_len(mut packed: &[u8]) -> Option<u64> {
    let mut len = 0_u64;
    while !packed.is_empty() {
        let (_, content_len) = take_zstd_frame(&mut packed)?;
        len = len.checked_add(content_len.into())?;
    }
    Some(len)
}

/// Consumes a standard zstd frame without a dictionary, which must declare a size above zero.
/// Returns the frame and that size.
fn take_zstd_frame<'a>(rest: &mut &'a [u8]) -> Option<(&'a [u8], u32)> {
    let packed = *rest;
    if !packed.starts_with(&MAGIC) || zstd_safe::get_dict_id_from_frame(packed).is_some() {
        return None;
    }
    let content_len = zstd_safe::get_frame_content_size(packed)
        .ok()?
        .filter(|len| *len > 0)?;
    let frame = rest.split_off(..zstd_safe::find_frame_compressed_size(packed).ok()?)?;
    Some((frame, content_len.try_into().ok()?))
}

/// A possibly malformed frame for tests and fuzzing.
#[cfg(any(test, feature = "fuzz"))]
#[derive(Clone, Debug)]
pub(crate) struct ForgedFrame {
    pub(crate) first_offset: u64,
    pub(crate) first_time_ms: u64,
    pub(crate) batch_count: u32,
    pub(crate) plain_len: u32,
    /// The claimed compressed length. It defaults to the length of `packed`.
    pub(crate) packed_len: Option<u32>,
    pub(crate) compressed: bool,
    pub(crate) packed: Vec<u8>,
}

/// Encrypts and tags a forged frame, and appends it to `object`.
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn encrypt_forged(
    forged: &ForgedFrame,
    binding: &FrameBinding<'_>,
    object: &mut Vec<u8>,
) -> FrameRow {
    let len = u32::try_from(forged.packed.len()).expect("a frame is below 4 GiB");
    let mut row = FrameRow {
        first_offset: forged.first_offset,
        first_time_ms: forged.first_time_ms,
        batch_count: forged.batch_count,
        plain_len: forged.plain_len,
        packed_len: forged.packed_len.unwrap_or(len),
        compressed: forged.compressed,
        iv: [7; IV_LEN],
        tag: [0; TAG_LEN],
    };
    encrypt(&mut row, binding, &forged.packed, object);
    row
}

#[cfg(test)]
mod tests {
    use aes::{
        Aes256,
        cipher::{BlockModeEncrypt, KeyIvInit, block_padding::NoPadding},
    };
    use pyramid_runtime::SeededEntropy;

    use super::*;
    use crate::keys::ChunkKey;

    /// The key of the published test vectors.
    const KEY: &[u8; 32] = b"whats the Elvish word for friend";

    /// The input of the official vectors is the repeating byte sequence 0 to 250.
    #[test]
    fn mac_matches_blake3_test_vectors() {
        let mut mac = Mac::new(KEY);
        for (len, expected) in [
            (
                0,
                "92b2b75604ed3c761f9d6f62392c8a9227ad0ea3f09573e783f1498a4ed60d26",
            ),
            (
                1,
                "6d7878dfff2f485635d39013278ae14f1454b8c0a3a2d34bc1ab38228a80c95b",
            ),
            (
                1025,
                "357dc55de0c7e382c900fd6e320acc04146be01db6a8ce7210b7189bd664ea69",
            ),
            (
                102_400,
                "1c35d1a5811083fd7119f5d5d1ba027b4d01c0c6c49fb6ff2cf75393ea5db4a7",
            ),
        ] {
            let input: Vec<u8> = (0..=250).cycle().take(len).collect();
            let (front, back) = input.split_at(len / 3);
            mac.update(front);
            mac.update(back);
            assert_eq!(hex::encode(mac.finish()), expected, "{len} bytes");
        }
    }

    #[test]
    fn mac_rejects_truncated_or_modified_tag() {
        let mut mac = Mac::new(KEY);
        mac.update(b"input");
        let mut tag = mac.clone().finish();
        assert_eq!(mac.verify(&tag), Ok(()));
        assert_eq!(mac.verify(&tag[..31]), Err(CorruptError));
        assert_eq!(mac.verify(&[]), Err(CorruptError));
        tag[31] ^= 1;
        assert_eq!(mac.verify(&tag), Err(CorruptError));
    }

    fn keys(seed: u64) -> FrameKeys {
        ChunkKey::random(&SeededEntropy::new(seed)).frame_keys("chunk")
    }

    fn encrypted_frame(plain: &PlainFrame<'_>, binding: &FrameBinding<'_>) -> (FrameRow, Vec<u8>) {
        let entropy = SeededEntropy::new(9);
        let mut encryptor = FrameEncryptor::new(*binding, &entropy, Vec::new());
        encryptor.push(plain);
        let (mut rows, ciphertext) = encryptor.finish();
        (rows.remove(0), ciphertext)
    }

    #[test]
    fn frames_round_trip_at_block_boundaries() {
        let keys = keys(1);
        let binding = FrameBinding {
            number: 0,
            context: b"here",
            keys: &keys,
        };
        for len in (1..=65).chain([TARGET_LEN - 1, TARGET_LEN, TARGET_LEN + 1]) {
            for fill in [true, false] {
                let mut bytes = vec![0; len];
                if fill {
                    Entropy::fill(&SeededEntropy::new(2), &mut bytes);
                }
                let plain = PlainFrame {
                    bytes: &bytes,
                    ..PlainFrame::default()
                };
                let (row, ciphertext) = encrypted_frame(&plain, &binding);
                assert_eq!(
                    u64::try_from(ciphertext.len()),
                    Ok(row.cipher_len()),
                    "length {len}"
                );
                let opened = open(&row, &binding, &ciphertext, &mut Decompressor::default());
                assert_eq!(opened, Ok(bytes), "length {len}");
            }
        }
    }

    /// This test covers invariants I3 and I5 of `docs/internals/security.md`.
    #[test]
    fn frame_is_bound_to_its_position_and_keys() {
        let other = keys(2);
        let keys = keys(1);
        let mixed = FrameKeys::from_slices(other.encryption(), keys.mac()).unwrap();
        let binding = FrameBinding {
            number: 3,
            context: b"here",
            keys: &keys,
        };
        let plain = PlainFrame {
            bytes: b"secret",
            ..PlainFrame::default()
        };
        let (row, ciphertext) = encrypted_frame(&plain, &binding);
        for elsewhere in [
            FrameBinding {
                number: 2,
                ..binding
            },
            FrameBinding {
                number: 4,
                ..binding
            },
            FrameBinding {
                context: b"there",
                ..binding
            },
            FrameBinding {
                context: b"",
                ..binding
            },
            FrameBinding {
                keys: &other,
                ..binding
            },
        ] {
            let opened = open(&row, &elsewhere, &ciphertext, &mut Decompressor::default());
            assert_eq!(opened, Err(CorruptError), "{elsewhere:?}");
        }
        // A valid tag with the wrong encryption key does not reveal the plaintext.
        let wrong = FrameBinding {
            keys: &mixed,
            ..binding
        };
        let opened = open(&row, &wrong, &ciphertext, &mut Decompressor::default());
        assert_ne!(opened, Ok(plain.bytes.to_vec()));
    }

    /// This test covers invariant I8 of `docs/internals/security.md`.
    #[test]
    fn rows_round_trip_and_invalid_rows_are_rejected() {
        let keys = keys(1);
        let binding = FrameBinding {
            number: 0,
            context: b"here",
            keys: &keys,
        };
        let plain = PlainFrame {
            bytes: &[0; 1000],
            first_offset: 5,
            first_time_ms: 6,
            batch_count: 7,
            inserts: Vec::new(),
        };
        let (row, _) = encrypted_frame(&plain, &binding);
        let encode = |row: &FrameRow| {
            let mut bytes = Vec::new();
            row.encode_to(&mut bytes);
            bytes
        };
        let bytes = encode(&row);
        assert_eq!(bytes.len(), ROW_LEN);
        assert_eq!(FrameRow::decode(&bytes, 1000), Ok(row.clone()));
        assert_eq!(FrameRow::decode(&bytes, 999), Err(CorruptError));
        for impossible in [
            FrameRow {
                plain_len: u32::MAX,
                ..row.clone()
            },
            FrameRow {
                packed_len: u32::MAX,
                ..row.clone()
            },
            FrameRow {
                packed_len: 0,
                ..row.clone()
            },
            FrameRow {
                packed_len: 1000,
                ..row.clone()
            },
            FrameRow {
                compressed: false,
                ..row.clone()
            },
            FrameRow {
                compressed: false,
                packed_len: 0,
                plain_len: 0,
                ..row.clone()
            },
        ] {
            assert_eq!(
                FrameRow::decode(&encode(&impossible), 1000),
                Err(CorruptError),
                "{impossible:?}"
            );
        }
        let mut unknown_flag = bytes.clone();
        unknown_flag[28] |= 2;
        assert_eq!(FrameRow::decode(&unknown_flag, 1000), Err(CorruptError));
        assert_eq!(FrameRow::decode(&bytes[1..], 1000), Err(CorruptError));
    }

    /// Encrypts blocks without adding padding and computes a valid tag, which requires the keys.
    fn encrypted_blocks(
        blocks: &[u8],
        packed_len: u32,
        binding: &FrameBinding<'_>,
    ) -> (FrameRow, Vec<u8>) {
        let plain = PlainFrame {
            bytes: &[0; 15],
            ..PlainFrame::default()
        };
        let (mut row, _) = encrypted_frame(&plain, binding);
        row.packed_len = packed_len;
        row.plain_len = packed_len;
        row.compressed = false;
        let mut ciphertext = blocks.to_vec();
        cbc::Encryptor::<Aes256>::new(binding.keys.encryption().into(), &row.iv.into())
            .encrypt_padded::<NoPadding>(&mut ciphertext, blocks.len())
            .unwrap();
        row.tag = tag(&row, binding, &ciphertext).finish();
        (row, ciphertext)
    }

    /// This test covers invariant I7 of `docs/internals/security.md`. Only the correct one of the
    /// 256 possible final bytes is accepted, and all others produce the same error.
    #[test]
    fn all_padding_errors_are_indistinguishable() {
        let keys = keys(1);
        let binding = FrameBinding {
            number: 0,
            context: b"here",
            keys: &keys,
        };
        for (content_len, right) in [(15, 1), (11, 5), (0, 16), (16 + 3, 13)] {
            let blocks_len = (content_len / 16 + 1) * 16;
            for last in 0..=u8::MAX {
                // Pad correctly, then overwrite the final byte.
                let mut blocks = vec![0xaa; content_len];
                blocks.resize(blocks_len, right);
                blocks[blocks_len - 1] = last;
                let packed_len = u32::try_from(content_len).unwrap();
                let (row, ciphertext) = encrypted_blocks(&blocks, packed_len, &binding);
                let opened = open(&row, &binding, &ciphertext, &mut Decompressor::default());
                let expected = if last == right {
                    Ok(vec![0xaa; content_len])
                } else {
                    Err(CorruptError)
                };
                assert_eq!(opened, expected, "{content_len} bytes, last byte {last}");
            }
            // This padding is well-formed, but belongs to a different length.
            for other in (1..=16).filter(|&other| other != right) {
                let mut blocks = vec![0xaa; blocks_len - usize::from(other)];
                blocks.resize(blocks_len, other);
                let packed_len = u32::try_from(content_len).unwrap();
                let (row, ciphertext) = encrypted_blocks(&blocks, packed_len, &binding);
                let opened = open(&row, &binding, &ciphertext, &mut Decompressor::default());
                assert_eq!(
                    opened,
                    Err(CorruptError),
                    "{content_len} bytes, padding {other}"
                );
            }
        }
    }

    /// This test covers invariant I7 of `docs/internals/security.md`. A modified IV or block
    /// produces the same error, before any decryption.
    #[test]
    fn modified_iv_or_ciphertext_is_rejected() {
        let keys = keys(1);
        let binding = FrameBinding {
            number: 0,
            context: b"here",
            keys: &keys,
        };
        let plain = PlainFrame {
            bytes: &[b'x'; 64],
            ..PlainFrame::default()
        };
        let (row, ciphertext) = encrypted_frame(&plain, &binding);
        let open = |row: &FrameRow, ciphertext: &[u8]| {
            open(row, &binding, ciphertext, &mut Decompressor::default())
        };
        assert_eq!(open(&row, &ciphertext), Ok(plain.bytes.to_vec()));
        for at in 0..16 {
            let mut changed = row.clone();
            changed.iv[at] ^= 1;
            assert_eq!(open(&changed, &ciphertext), Err(CorruptError), "IV {at}");
        }
        for at in 0..ciphertext.len() {
            let mut changed = ciphertext.clone();
            changed[at] ^= 1;
            assert_eq!(open(&row, &changed), Err(CorruptError), "ciphertext {at}");
        }
    }
}
