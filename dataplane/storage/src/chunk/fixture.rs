//! Test helpers that build batches and chunks.

use pyramid_protocol::{Batch, Offset, Records, StoredBatch, StreamId};
use pyramid_runtime::{Entropy, SeededEntropy};

use super::{ChunkIdentity, DIGEST_START, EncryptedChunk, encrypt, format::encode_batch_start};
use crate::{cluster_id::ClusterId, keys::StreamKey, object_names::ObjectNames};

/// A test stream with its own key and object names.
pub(crate) struct TestStream {
    pub(crate) names: ObjectNames,
    pub(crate) key: StreamKey,
    pub(crate) entropy: SeededEntropy,
}

impl TestStream {
    pub(crate) fn new(seed: u64) -> Self {
        let entropy = SeededEntropy::new(seed);
        let names = ObjectNames::new("test", ClusterId::new([0xc1; 16])).unwrap();
        Self {
            names,
            key: StreamKey::random(&entropy),
            entropy,
        }
    }

    pub(crate) fn identity(&self) -> ChunkIdentity<'_> {
        ChunkIdentity {
            names: &self.names,
            epoch: 3,
            stream_id: StreamId::new(77).unwrap(),
            intent: 5,
            generation: 0,
            stream_key: &self.key,
            digest_before: DIGEST_START,
        }
    }

    pub(crate) fn encrypt(&self, batches: &[Batch]) -> EncryptedChunk {
        let identity = self.identity();
        encrypt(&identity, batches, &self.entropy).unwrap()
    }
}

/// Builds a batch with one record per value.
pub(crate) fn batch<V: AsRef<[u8]>>(base: u64, time_ms: u64, values: &[V]) -> Batch {
    Batch::new(
        Offset::new(base),
        time_ms,
        &Records::from_values(values).unwrap(),
    )
}

/// Returns the batches without compression.
pub(crate) fn stored(batches: &[Batch]) -> Vec<StoredBatch> {
    batches.iter().map(Into::into).collect()
}

/// Returns the plaintext of a frame with these batches.
pub(crate) fn encode_plaintext(batches: &[Batch]) -> Vec<u8> {
    let mut plain = Vec::new();
    for batch in batches {
        encode_batch_start(&batch.into(), &mut plain);
        plain.extend_from_slice(&batch.records);
    }
    plain
}

/// Builds `count` batches from offset `base`. Each has two records of `len` bytes that compress to
/// about half.
pub(crate) fn run(base: u64, count: u64, len: usize) -> Vec<Batch> {
    let entropy = SeededEntropy::new(base);
    (0..count)
        .map(|number| {
            let values = [0; 2].map(|_: u8| {
                let mut value = vec![b'.'; len];
                entropy.fill(&mut value[..len / 2]);
                value
            });
            batch(base + 2 * number, 1_000 + 10 * number, &values)
        })
        .collect()
}
