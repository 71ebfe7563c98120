//! A chunk stores consecutive batches of one stream, compressed, encrypted and authenticated.
//!
//! ```text
//! header (272) │ frame table (80 a frame) │ MAC (32) │ ciphertext of the frames
//! ```
//!
//! [`ChunkHeader`] documents the header, and `frame.rs` documents the table, the frames and the
//! MAC. A frame holds about 256 KiB of whole batches; a larger batch gets its own frame. The
//! concatenated plaintext of all frames can be read with `protoc --decode pyramid.v1.ChunkContent`.
//!
//! [`encrypt`] creates a chunk, [`EncryptedChunk::verify`] checks it before the upload,
//! [`location()`] returns its URL and keys, and [`ChunkReader`] reads it back. Every kind of
//! corruption is reported as [`DamagedError`] without a reason, so an attacker who modifies objects
//! learns nothing from the errors.
//!
//! A reader gets the keys of the frames and of the MAC, so it could build a chunk that passes that
//! check. The header therefore has a second MAC, the writer MAC, under a key that no reader gets.
//!
//! A chunk deliberately exposes no unkeyed digest or checksum of the plaintext. Batches carry a
//! CRC-32C, but it is encrypted with them.

#[cfg(test)]
mod compression_tests;
mod decode;
mod encode;
#[cfg(test)]
pub(crate) mod fixture;
mod format;
#[cfg(any(test, feature = "fuzz"))]
pub(crate) mod fuzz;
mod reader;
mod rewrite;
#[cfg(test)]
mod tests;

pub use self::{
    decode::Chunk,
    encode::{
        ChunkIdentity, ContentDigest, EncryptError, EncryptedChunk, encrypt, encrypt_with_digest,
        head_len, is_placeholder, lost,
    },
    format::{
        ChunkHeader, ChunkOutline, DIGEST_LEN, DIGEST_START, DIGEST_UNKNOWN, DamagedError,
        DigestChain, Digests, ErasureOrigin, FRAMES_MAX, Frame, HEAD_LEN_MAX, HEADER_LEN,
        PLAIN_BYTES_MAX, READABLE_VERSIONS, VERSION, newer_version, outline,
    },
    reader::{
        ChunkReader, FRAMES_AHEAD_MAX, FrameThreads, LocateError, ReadError, StartPosition,
        location,
    },
    rewrite::{erase, merge},
};
