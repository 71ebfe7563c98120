//! [`ShipperSettings`] configures the tasks that write objects.

use std::time::Duration;

use pyramid_protocol::pb::stored::v1::StreamSettings;
use pyramid_state::REFERENCE_BYTES;

/// The number of chunks in a full page. One listing request covers them, with room for orphans.
pub const PAGE_CHUNKS_MAX: usize = 900;

/// The largest configurable chunk size, in record bytes. With little memory the effective limit is
/// lower; see [`ShipperSettings::chunk_bytes_max`].
pub(crate) const CHUNK_BYTES_MAX: u64 = 64 << 20;

/// The memory needed to build a chunk, as a multiple of its record bytes: one part for the object
/// and two for the batches, each of which may pin twice its length of log in memory.
pub const CHUNK_MEMORY_FACTOR: u64 = 3;

/// Shipper settings, including the defaults for streams that do not override them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShipperSettings {
    /// A stream is sealed when it has this many unsealed record bytes.
    pub chunk_bytes: u64,
    /// The upper limit on the chunk size of any stream. Such a chunk fits in the chunk memory.
    pub chunk_bytes_max: u64,
    /// A stream is sealed when its oldest unsealed record reaches this age.
    pub chunk_age: Duration,
    /// The memory limit for chunks that are being built or uploaded.
    pub chunk_memory_bytes_max: u64,
    /// How long an object stays for the readers that already have its location.
    pub delete_wait: Duration,
    /// How far back an export can read, in running time.
    pub recovery_window: Duration,
    /// How long an object must have been unreferenced before it is deleted as an orphan.
    pub orphan_age: Duration,
    /// The minimum time between two rounds of the archiver.
    pub archive_interval: Duration,
    /// The memory limit for archive objects that are being built or uploaded. One may take all of it.
    pub archive_bytes_max: u64,
    /// The memory limit for the live index.
    pub live_index_bytes_max: u64,
    /// When chunks are merged, and when their references move into index pages.
    pub index: IndexLimits,
}

/// The thresholds of the compactor. Only tests use other values than those of [`IndexLimits::new`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexLimits {
    /// The number of small chunks of one generation that are merged, at least 2.
    pub merge_chunks: usize,
    /// The number of chunks in a full index page, at least 1.
    pub page_chunks_max: usize,
    /// The number of chunks of all streams above which references move into pages early.
    pub unpaged_chunks_max: usize,
}

impl IndexLimits {
    /// Returns the limits for references that may use this many bytes of memory.
    #[must_use]
    pub const fn new(unpaged_bytes_max: usize) -> Self {
        let unpaged_chunks_max = unpaged_bytes_max / REFERENCE_BYTES;
        Self {
            merge_chunks: 16,
            page_chunks_max: PAGE_CHUNKS_MAX,
            unpaged_chunks_max,
        }
    }
}

/// Returns the maximum record bytes of one chunk of this stream.
pub(super) fn chunk_bytes(settings: &StreamSettings, defaults: ShipperSettings) -> u64 {
    let bytes = if settings.chunk_bytes == 0 {
        defaults.chunk_bytes
    } else {
        settings.chunk_bytes
    };
    bytes.min(defaults.chunk_bytes_max)
}

/// Small settings for unit tests.
#[cfg(test)]
pub(super) const TEST_SETTINGS: ShipperSettings = ShipperSettings {
    index: IndexLimits::new(1 << 20),
    archive_interval: Duration::from_secs(2),
    archive_bytes_max: 1 << 20,
    live_index_bytes_max: 1 << 20,
    chunk_bytes: 8_000,
    chunk_bytes_max: 1 << 20,
    chunk_age: Duration::from_millis(600),
    chunk_memory_bytes_max: 4 << 20,
    delete_wait: Duration::from_secs(6),
    recovery_window: Duration::from_secs(10),
    orphan_age: Duration::from_secs(60),
};
