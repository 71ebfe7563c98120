//! [`Frame`]: the records of one append as one zstd frame (RFC 8878).
//!
//! A client compresses a large append once. The Writer validates the frame, and then keeps it in the
//! log, the archive and the chunk. Every later decoder must therefore read the same records from it,
//! so only a strict subset of the format is accepted.
//!
//! ```text
//! 28 b5 2f fd │ descriptor │ content size (1, 2, 4 or 8) │ blocks │ checksum (0 or 4)
//! block = header (3: last 1 bit, type 2 bits, size 21 bits) │ body
//! ```

mod huffman;

use std::ops::Range;

use bytes::{Buf, Bytes};
use zstd::zstd_safe::{CCtx, CParameter, DCtx, InBuffer, OutBuffer};

use self::huffman::Literals;
use crate::limits::{APPEND_BYTES_MAX, COMPRESSED_APPEND_BYTES_MIN, FRAME_BYTES_PER_BLOCK_MIN};

/// Higher levels double the CPU time, and do not make JSON smaller.
const LEVEL: i32 = 1;

/// A frame is worth its decompression if it saves one byte in this many.
const SAVING_DIVISOR: usize = 8;

const MAGIC: u32 = 0xFD2F_B528;
/// The descriptor bit which says that the window is exactly the content.
const SINGLE_SEGMENT: u8 = 0b0010_0000;
const HAS_CHECKSUM: u8 = 0b0000_0100;
/// The unused bit, the reserved bit, and the length of a dictionary id.
const MUST_BE_ZERO: u8 = 0b0001_1011;
const CHECKSUM_LEN: usize = 4;
const BLOCK_HEADER_LEN: usize = 3;
const RLE_BLOCK: u64 = 1;
const COMPRESSED_BLOCK: u64 = 2;
const RLE_LITERALS: u8 = 1;
const COMPRESSED_LITERALS: u8 = 2;

/// The sizes of a compressed block that every version of libzstd reads; see its "decompressor errata".
const COMPRESSED_BLOCK_LEN: Range<usize> = 3..128 << 10;
/// A two-byte encoding of "no sequences", which libzstd before 1.5.6 refuses.
const LONG_ZERO_SEQUENCES: [u8; 2] = [0x80, 0];

/// A zstd frame with a valid structure. Its content is unchecked until it is decompressed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    bytes: Bytes,
    content_len: usize,
}

/// The bytes are not a frame that Pyramid accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The header is not that of a single-segment frame without a dictionary.
    #[error("the data is not a single-segment zstd frame without a dictionary")]
    Header,
    /// The content exceeds [`APPEND_BYTES_MAX`].
    #[error("the frame holds {len_bytes} bytes, but the limit is {APPEND_BYTES_MAX} bytes")]
    TooLong {
        /// The content size in the header.
        len_bytes: u64,
    },
    /// The frame is at least as long as its content.
    #[error("the frame is not smaller than its content")]
    NotSmaller,
    /// The blocks are smaller than [`FRAME_BYTES_PER_BLOCK_MIN`] on average.
    #[error("the frame has more than one block per {FRAME_BYTES_PER_BLOCK_MIN} bytes of content")]
    TooManyBlocks,
    /// Something follows the frame.
    #[error("other bytes follow the frame")]
    TrailingBytes,
    /// A block is truncated or invalid.
    #[error("the frame is damaged")]
    Damaged,
}

impl Frame {
    /// Compresses the encoded records of an append, which takes about 2 ms per MiB. Returns `None`
    /// if they exceed the limit of an append, or if the frame would not be [worth
    /// keeping](Self::is_worth_keeping).
    #[must_use]
    pub fn compress(records: &[u8]) -> Option<Self> {
        if !(COMPRESSED_APPEND_BYTES_MIN..=APPEND_BYTES_MAX).contains(&records.len()) {
            return None;
        }
        let mut context = CCtx::create();
        context
            .set_parameter(CParameter::CompressionLevel(LEVEL))
            .ok()?;
        // zstd writes a single segment if the window covers the content.
        context
            .set_parameter(CParameter::WindowLog(APPEND_BYTES_MAX.ilog2()))
            .ok()?;
        let mut bytes = Vec::with_capacity(records.len());
        context.compress2(&mut bytes, records).ok()?;
        Self::parse(Bytes::copy_from_slice(&bytes))
            .ok()
            .filter(Self::is_worth_keeping)
    }

    /// Checks the header and the sequence of blocks, without decompressing them.
    ///
    /// # Errors
    ///
    /// Returns the first violation found.
    pub fn parse(bytes: Bytes) -> Result<Self, Error> {
        let mut rest: &[u8] = &bytes;
        let (len_bytes, has_checksum) = take_header(&mut rest).ok_or(Error::Header)?;
        let content_len = usize::try_from(len_bytes)
            .ok()
            .filter(|len| *len <= APPEND_BYTES_MAX);
        let content_len = content_len.ok_or(Error::TooLong { len_bytes })?;
        if bytes.len() >= content_len {
            return Err(Error::NotSmaller);
        }
        let mut blocks_left = content_len.div_ceil(FRAME_BYTES_PER_BLOCK_MIN);
        loop {
            blocks_left = blocks_left.checked_sub(1).ok_or(Error::TooManyBlocks)?;
            if take_block(&mut rest).ok_or(Error::Damaged)?.is_last {
                break;
            }
        }
        match rest
            .len()
            .checked_sub(if has_checksum { CHECKSUM_LEN } else { 0 })
        {
            Some(0) => Ok(Self { bytes, content_len }),
            Some(_) => Err(Error::TrailingBytes),
            None => Err(Error::Damaged),
        }
    }

    /// Works like [`Frame::decompress`] for a frame from a client. It also refuses the [`huffman`]
    /// codes that only some decoders read.
    ///
    /// # Errors
    ///
    /// Fails like [`Frame::decompress`].
    pub fn decompress_untrusted(&self) -> Result<Bytes, Error> {
        let content = self.decompress()?;
        let mut rest = &*self.bytes;
        take_header(&mut rest);
        let mut lengths = None;
        while let Some(Block { is_last, literals }) = take_block(&mut rest) {
            if let Some(literals) = literals {
                literals.check(&mut lengths).ok_or(Error::Damaged)?;
            }
            if is_last {
                break;
            }
        }
        Ok(content)
    }

    /// Returns the content, which takes about 0.7 ms per MiB.
    ///
    /// Only libzstd's streaming decoder limits the output of a block, so it must see the frame in
    /// two parts.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Damaged`] if a block is invalid, or if the content has another size.
    pub fn decompress(&self) -> Result<Bytes, Error> {
        let mut context = DCtx::create();
        let mut content = Vec::with_capacity(self.content_len);
        let mut output = OutBuffer::around(&mut content);
        let mut missing = 1;
        for part in self.bytes.chunks(self.bytes.len() - 1) {
            let input = &mut InBuffer::around(part);
            missing = context
                .decompress_stream(&mut output, input)
                .map_err(|_| Error::Damaged)?;
        }
        let is_complete = missing == 0 && content.len() == self.content_len;
        if is_complete {
            Ok(content.into())
        } else {
            Err(Error::Damaged)
        }
    }

    /// Returns whether the frame should be stored in place of its content: that has at least
    /// [`COMPRESSED_APPEND_BYTES_MIN`], and the frame saves an eighth. Smaller appends compress
    /// better together, in their chunk.
    #[must_use]
    pub fn is_worth_keeping(&self) -> bool {
        self.content_len >= COMPRESSED_APPEND_BYTES_MIN
            && self.bytes.len() <= self.content_len - self.content_len / SAVING_DIVISOR
    }

    /// Returns the compressed bytes.
    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the length of the content in bytes.
    #[must_use]
    pub fn content_len(&self) -> usize {
        self.content_len
    }
}

/// Returns the content size that unchecked bytes declare, if they start like a valid frame.
pub(crate) fn declared_len(mut bytes: &[u8]) -> Option<usize> {
    let (len_bytes, _) = take_header(&mut bytes)?;
    usize::try_from(len_bytes)
        .ok()
        .filter(|len| *len <= APPEND_BYTES_MAX)
}

/// Consumes the frame header. Returns the content size, and whether the frame has a checksum.
fn take_header(rest: &mut &[u8]) -> Option<(u64, bool)> {
    let magic = rest.try_get_u32_le().ok()?;
    let descriptor = rest.try_get_u8().ok()?;
    if magic != MAGIC || descriptor & (SINGLE_SEGMENT | MUST_BE_ZERO) != SINGLE_SEGMENT {
        return None;
    }
    let field_len = 1 << (descriptor >> 6);
    let bias = if field_len == 2 { 256 } else { 0 };
    Some((
        rest.try_get_uint_le(field_len).ok()? + bias,
        descriptor & HAS_CHECKSUM != 0,
    ))
}

struct Block<'a> {
    is_last: bool,
    /// The literals, if they are Huffman-coded.
    literals: Option<Literals<'a>>,
}

/// Consumes a block.
fn take_block<'a>(rest: &mut &'a [u8]) -> Option<Block<'a>> {
    let header = rest.try_get_uint_le(BLOCK_HEADER_LEN).ok()?;
    let kind = header >> 1 & 0b11;
    let size = usize::try_from(header >> 3).ok()?;
    let body = rest.split_off(..if kind == RLE_BLOCK { 1 } else { size })?;
    let mut literals = None;
    if kind == COMPRESSED_BLOCK {
        let sequences;
        (literals, sequences) = split_literals(body)?;
        if !COMPRESSED_BLOCK_LEN.contains(&size) || sequences.starts_with(&LONG_ZERO_SEQUENCES) {
            return None;
        }
    }
    Some(Block {
        is_last: header & 1 == 1,
        literals,
    })
}

/// Returns the literals of a compressed block if they are Huffman-coded, and its sequences.
fn split_literals(body: &[u8]) -> Option<(Option<Literals<'_>>, &[u8])> {
    let kind = body.first()? & 0b11;
    let size_format = body.first()? >> 2 & 0b11;
    // The stored size is the last field of the header (RFC 8878, 3.1.1.3.1.1).
    let (header_len, size_shift) = match (kind < COMPRESSED_LITERALS, size_format) {
        (true, 0 | 2) => (1, 3),
        (true, 1) => (2, 4),
        (true, _) => (3, 4),
        (false, 0 | 1) => (3, 14),
        (false, 2) => (4, 18),
        (false, _) => (5, 22),
    };
    let header = body.get(..header_len)?.get_uint_le(header_len);
    let size = usize::try_from(header >> size_shift).ok()?;
    let (bytes, sequences) =
        body.split_at_checked(header_len + if kind == RLE_LITERALS { 1 } else { size })?;
    let literals = Literals {
        bytes,
        header_len,
        has_table: kind == COMPRESSED_LITERALS,
        stream_count: if size_format == 0 { 1 } else { 4 },
        symbol_count: usize::try_from((header % (1 << size_shift)) >> 4).ok()?,
    };
    Some(((kind >= COMPRESSED_LITERALS).then_some(literals), sequences))
}

/// The encoded records of an append, in the form in which the log holds them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoredRecords {
    /// The records themselves.
    Plain(Bytes),
    /// The frame that the client sent.
    Compressed(Frame),
}

impl StoredRecords {
    /// Returns the bytes as they are stored.
    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        match self {
            Self::Plain(bytes) | Self::Compressed(Frame { bytes, .. }) => bytes,
        }
    }

    /// Returns the length of the records without compression, in bytes.
    #[must_use]
    pub fn plain_len(&self) -> usize {
        match self {
            Self::Plain(bytes) => bytes.len(),
            Self::Compressed(frame) => frame.content_len,
        }
    }

    /// Copies the bytes, so that they do not keep a larger buffer in memory.
    pub fn detach(&mut self) {
        let (Self::Plain(bytes) | Self::Compressed(Frame { bytes, .. })) = self;
        *bytes = Bytes::copy_from_slice(bytes);
    }
}

#[cfg(test)]
mod tests;
