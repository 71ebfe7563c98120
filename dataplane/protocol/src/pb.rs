//! Messages and services generated from `proto/`.
//!
//! Fields of type `RecordBatch` and `Records` are [`bytes::Bytes`] that hold the encoded message.
//! Messages with plaintext keys have a redacting `Debug`, so logs can never be used to decrypt
//! data.

use std::fmt;

use stored::v1::StreamKey;
use v1::ChunkLocation;

/// The encoded descriptors of `local.proto` and its imports, for gRPC reflection.
pub const LOCAL_DESCRIPTORS: &[u8] = tonic::include_file_descriptor_set!("local");

/// The placeholder uid for a recovered stream whose declaring object is unknown or gone. The next
/// declaration of the stream replaces it.
pub const RECOVERED_UID: &str = "recovered";

/// The placeholder uid for a stream that was rebuilt from its chunks, which name no owner. It may be
/// from a deleted namespace, so not every object with its name may declare it.
pub const UNKNOWN_UID: &str = "unknown";

/// The metadata key with which a `CheckLeader` call names the volume that it expects, or none for an
/// empty replica. Any other replica refuses with `NOT_FOUND`.
pub const DISK_ID_KEY: &str = "pyramid-disk-id-bin";

/// The wire protocol.
pub mod v1 {
    #![allow(warnings, clippy::all, clippy::pedantic, reason = "generated")]
    tonic::include_proto!("pyramid.v1");
}

/// The stored formats.
pub mod stored {
    /// Version 1 of all stored messages.
    pub mod v1 {
        #![allow(warnings, clippy::all, clippy::pedantic, reason = "generated")]
        tonic::include_proto!("pyramid.stored.v1");
    }
}

impl stored::v1::PageRef {
    /// Returns the reference to the same object, of which only `chunks` remain. Returns `None` if
    /// none does.
    #[must_use]
    pub fn with_chunks(&self, chunks: &[stored::v1::ChunkRef]) -> Option<Self> {
        let (oldest, newest) = chunks.first().zip(chunks.last())?;
        Some(Self {
            base_offset: oldest.base_offset,
            next_offset: newest.next_offset,
            chunk_count: u32::try_from(chunks.len()).ok()?,
            total_len: chunks.iter().map(|chunk| chunk.total_len).sum(),
            oldest_next_offset: oldest.next_offset,
            oldest_total_len: oldest.total_len,
            oldest_sealed_running_ms: oldest.sealed_running_ms,
            last_time_ms: newest.last_time_ms,
            sealed_running_ms: newest.sealed_running_ms,
            head_sha256: newest.head_sha256.clone(),
            ..self.clone()
        })
    }
}

impl stored::v1::Skip {
    /// Returns the stream id, epoch and offset of `at`, and the key, which order stored skips.
    #[must_use]
    pub fn sort_key(&self) -> (Option<(u64, u64, u64)>, bytes::Bytes) {
        (
            self.at.map(|at| (at.stream_id, at.epoch, at.offset)),
            self.key.clone(),
        )
    }
}

impl v1::PushState {
    /// Returns the name that statuses, metrics and the CLI show, such as `RETRYING`.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.as_str_name().trim_start_matches("PUSH_STATE_")
    }
}

impl v1::Skip {
    /// Returns the stream id, epoch and offset of `at`, and the key, which identify the skip.
    #[must_use]
    pub fn sort_key(&self) -> (Option<(u64, u64, u64)>, bytes::Bytes) {
        (
            self.at.map(|at| (at.stream_id, at.epoch, at.offset)),
            self.key.clone(),
        )
    }

    /// Returns the offset after the last record that is left out.
    #[must_use]
    pub fn end_offset(&self) -> u64 {
        self.to_offset
            .max(self.at.map_or(0, |at| at.offset.saturating_add(1)))
    }
}

impl fmt::Debug for ChunkLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The URL may be presigned, so it is a secret too.
        f.debug_struct("ChunkLocation")
            .field("stream_id", &self.stream_id)
            .field("base_offset", &self.base_offset)
            .field("next_offset", &self.next_offset)
            .field("version", &self.version)
            .field("generation", &self.generation)
            .field("total_len", &self.total_len)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for StreamKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StreamKey")
            .field("stream_id", &self.stream_id)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_urls_are_not_printed() {
        let location = ChunkLocation {
            url: "https://secret-url".into(),
            encryption_key: vec![231; 32].into(),
            mac_key: vec![232; 32].into(),
            base_offset: 7,
            ..Default::default()
        };
        let key = StreamKey {
            key: vec![233; 32].into(),
            name: "orders".into(),
            ..Default::default()
        };
        let printed = format!("{location:?} {key:?}");
        assert!(
            printed.contains("base_offset: 7") && printed.contains("orders"),
            "{printed}"
        );
        for secret in ["secret-url", "231", "232", "233", "\\xe7", "\\xe8", "\\xe9"] {
            assert!(!printed.contains(secret), "{secret} in {printed}");
        }
    }
}
