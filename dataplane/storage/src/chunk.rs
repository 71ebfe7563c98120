//! Chunks: a run of one stream's batches, packed, encrypted, authenticated.
//!
//! ```text
//! header (224) │ frame table (80 a frame) │ MAC (32) │ ciphertext of the frames
//! ```
//!
//! The header is drawn in [`Header`], rows, frames and the MAC in `frame.rs`. A frame is about
//! 256 KiB of whole batches (a larger batch has one for itself); all frames, decrypted, unpacked
//! and one behind the other, are what `protoc --decode pyramid.v1.ChunkContent` reads.
//!
//! [`seal`] makes a chunk, [`SealedChunk::verify`] opens it again before it is uploaded,
//! [`location()`] tells a reader where it lies, [`ChunkReader`] reads it from there. Everything that
//! can be wrong with bytes from the object store is [`Damaged`], without a reason: whoever changes
//! objects and watches the answers learns nothing.
//!
//! Absent on purpose: any digest or checksum of plaintext without a key. Batches carry a CRC-32C,
//! but inside of the encryption.

mod decode;
mod encode;
#[cfg(test)]
pub(crate) mod fixture;
mod format;
#[cfg(any(test, feature = "fuzz"))]
pub(crate) mod fuzz;
mod reader;
#[cfg(test)]
mod tests;

pub use self::{
    decode::Chunk,
    encode::{Identity, SealError, SealedChunk, head_len, lost, seal},
    format::{
        DIGEST_LEN, DIGEST_START, Damaged, DigestChain, FRAMES_MAX, Frame, HEADER_LEN, Header,
        Outline, PLAIN_BYTES_MAX, outline,
    },
    reader::{ChunkReader, FRAMES_AHEAD_MAX, LocateError, ReadError, Start, location},
};
