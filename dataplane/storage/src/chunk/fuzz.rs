//! Fuzz targets for chunks, including malformed chunks with valid MACs.

use bytes::Buf;
use prost::Message;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Batch, Offset, StreamId};
use pyramid_runtime::{Entropy, SeededEntropy};
use sha2::{Digest, Sha256};

use super::{
    decode::Chunk,
    format::{ChunkHeader, Digests, HEADER_LEN, KIND, VERSION, outline},
};
use crate::{
    cluster_id::ClusterId,
    frame::{self, Compressor, ForgedFrame, FrameBinding, TAG_LEN},
    keys::{ChunkKey, StreamKey, WRAPPED_KEY_LEN},
};

/// The maximum number of frames decoded from one input.
const FRAMES_MAX: usize = 8;

/// Builds a chunk with valid MACs from the header and frames that `bytes` describe, and checks that
/// any accepted content is consistent with the head.
pub(crate) fn chunk(bytes: &[u8]) {
    let entropy = SeededEntropy::new(1);
    let stream_key = StreamKey::random(&entropy);
    // Try the raw bytes first. The key is wrong, but lengths are parsed before it is checked.
    assert!(
        Chunk::open("chunk", &stream_key, bytes).is_err(),
        "the fuzzer cannot guess the key"
    );
    if let Ok(outline) = outline("chunk", bytes) {
        assert!(
            outline.head_len <= bytes.len(),
            "the table extends past the input"
        );
    }
    let Some((header, frames)) = read(bytes) else {
        return;
    };
    let object = forge_chunk(header, &frames, &stream_key, &entropy, |_| {});
    let Ok(chunk) = Chunk::open("chunk", &stream_key, &object) else {
        return;
    };
    let Ok(batches) = chunk.open_all(&object) else {
        return;
    };
    assert_consistent(&chunk, &batches);
}

/// Decodes a chunk location followed by a chunk head. The hash is made to match, so that the checks
/// after it are reached.
pub(crate) fn location(mut bytes: &[u8]) {
    let Ok(decoded) = pb::ChunkLocation::decode_length_delimited(&mut bytes) else {
        return;
    };
    let head_len = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    let head_sha256 = Sha256::digest(bytes).to_vec().into();
    let location = pb::ChunkLocation {
        head_len,
        head_sha256,
        ..decoded
    };
    assert!(
        Chunk::open_location(&location, bytes).is_err(),
        "the fuzzer cannot forge a MAC"
    );
}

fn assert_consistent(chunk: &Chunk, batches: &[Batch]) {
    let header = chunk.header();
    let mut next = header.base_offset;
    for batch in batches {
        assert_eq!(batch.base_offset, next, "batches must be contiguous");
        let frame = chunk
            .frame_of_offset(next)
            .expect("every batch is in a frame");
        assert!(frame < chunk.frame_count());
        next = batch.next_offset();
        let frame = chunk
            .frame_of_time(batch.append_time_ms)
            .expect("every batch time maps to a frame");
        assert!(frame < chunk.frame_count());
    }
    assert_eq!(
        next, header.next_offset,
        "the batches must end at next_offset"
    );
    let times = batches.iter().map(|batch| batch.append_time_ms);
    assert_eq!(times.clone().min(), Some(header.first_time_ms));
    assert_eq!(times.max(), Some(header.last_time_ms));
}

/// Decodes a fuzz input with this layout (sizes in bytes):
///
/// ```text
/// base 8, next 8, first time 8, last time 8, batches 4
/// frames: first offset 8, first time 8, batches 4, form 1, length 2, bytes
/// ```
fn read(mut rest: &[u8]) -> Option<(ChunkHeader, Vec<ForgedFrame>)> {
    let rest = &mut rest;
    let header = ChunkHeader {
        version: VERSION,
        cluster_id: ClusterId::new([0xc1; 16]),
        epoch: 3,
        key_generation: 1,
        stream_id: StreamId::new(77)?,
        base_offset: Offset::new(rest.try_get_u64_le().ok()?),
        next_offset: Offset::new(rest.try_get_u64_le().ok()?),
        first_time_ms: rest.try_get_u64_le().ok()?,
        last_time_ms: rest.try_get_u64_le().ok()?,
        batch_count: rest.try_get_u32_le().ok()?,
        frame_count: 0,
        intent: 5,
        generation: 0,
        plain_bytes: 0,
        total_len: 0,
        wrapped_key: [0; WRAPPED_KEY_LEN],
        masked_digests: Digests::default(),
        writer_mac: [0; TAG_LEN],
        erased_by: None,
    };
    let mut frames = Vec::new();
    while rest.has_remaining() && frames.len() < FRAMES_MAX {
        frames.push(frame(rest)?);
    }
    Some((header, frames))
}

/// Decodes one frame. Form 0 is uncompressed and form 1 is compressed here. Any other form marks
/// the bytes as already compressed, and is used as the claimed compression ratio.
fn frame(rest: &mut &[u8]) -> Option<ForgedFrame> {
    let first_offset = rest.try_get_u64_le().ok()?;
    let first_time_ms = rest.try_get_u64_le().ok()?;
    let batch_count = rest.try_get_u32_le().ok()?;
    let form = rest.try_get_u8().ok()?;
    let len = usize::from(rest.try_get_u16_le().ok()?).min(rest.len());
    let (bytes, after) = rest.split_at_checked(len)?;
    *rest = after;
    let actual_len = u32::try_from(bytes.len()).ok()?;
    let (compressed, packed, plain_len) = match form {
        0 => (false, bytes.to_vec(), actual_len),
        1 => (
            true,
            Compressor::new().compress(bytes)?.to_vec(),
            actual_len,
        ),
        more => (true, bytes.to_vec(), actual_len.saturating_mul(more.into())),
    };
    let packed_len = None;
    Some(ForgedFrame {
        first_offset,
        first_time_ms,
        batch_count,
        plain_len,
        packed_len,
        compressed,
        packed,
    })
}

/// Builds a possibly malformed chunk under valid keys, as an attacker with a stolen key could. The
/// lengths, frame count and wrapped key in `header` are filled in correctly before `change` is
/// applied.
pub(super) fn forge_chunk(
    mut header: ChunkHeader,
    frames: &[ForgedFrame],
    stream_key: &StreamKey,
    entropy: &dyn Entropy,
    change: impl FnOnce(&mut ChunkHeader),
) -> Vec<u8> {
    let chunk_key = ChunkKey::random(entropy);
    let keys = chunk_key.frame_keys(KIND);
    let context = header.frame_context();
    let mut ciphertext = Vec::new();
    let rows: Vec<_> = (0..)
        .zip(frames)
        .map(|(number, frame)| {
            let binding = FrameBinding {
                number,
                context: &context,
                keys: &keys,
            };
            frame::encrypt_forged(frame, &binding, &mut ciphertext)
        })
        .collect();
    header.frame_count = u32::try_from(frames.len()).expect("the frame count is small");
    header.plain_bytes = frames.iter().map(|frame| u64::from(frame.plain_len)).sum();
    header.wrapped_key = stream_key.wrap(&chunk_key);
    let head_len =
        frame::head_len(HEADER_LEN, header.frame_count).expect("the frame count is small");
    header.total_len = u64::try_from(head_len + ciphertext.len()).expect("the frames are small");
    change(&mut header);
    let mut bytes = header.encode_head(&rows, stream_key, &keys);
    bytes.extend_from_slice(&ciphertext);
    bytes
}
