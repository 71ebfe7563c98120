//! Tests of chunks whose batches are already compressed.

use pyramid_protocol::compression::Frame;
use pyramid_protocol::{Batch, Offset, StoredBatch, StoredRecords};

use super::fixture::{TestStream, batch, run};
use super::{Chunk, EncryptError, EncryptedChunk, encrypt, encrypt_with_digest, merge};

/// Compresses the batch like a client that uses this level.
fn compressed(batch: &Batch, level: i32) -> StoredBatch {
    let frame = Frame::parse(zstd::bulk::compress(&batch.records, level).unwrap().into());
    StoredBatch {
        records: StoredRecords::Compressed(frame.unwrap()),
        ..batch.into()
    }
}

fn encrypt_and_open(
    stream: &TestStream,
    batches: Vec<StoredBatch>,
) -> (EncryptedChunk, Vec<Batch>) {
    let encrypted = encrypt(&stream.identity(), batches, &stream.entropy).unwrap();
    encrypted.verify(&stream.identity()).unwrap();
    let opened = open_all(stream, &encrypted);
    (encrypted, opened)
}

fn open_all(stream: &TestStream, encrypted: &EncryptedChunk) -> Vec<Batch> {
    Chunk::open("chunk", &stream.key, encrypted.bytes())
        .unwrap()
        .open_all(encrypted.bytes())
        .unwrap()
}

#[test]
fn compression_changes_neither_records_nor_digests() {
    let stream = TestStream::new(1);
    // The frames of the small batches are not worth keeping.
    for batches in [run(0, 30, 20_000), run(0, 30, 100)] {
        let plain = stream.encrypt(&batches);
        for every in [1, 2, 7] {
            let mixed = batches.iter().enumerate().map(|(number, batch)| {
                if number % every == 0 {
                    compressed(batch, 1)
                } else {
                    batch.into()
                }
            });
            let (encrypted, opened) = encrypt_and_open(&stream, mixed.collect());
            assert_eq!(
                (&opened, encrypted.digest_after()),
                (&batches, plain.digest_after())
            );
            assert_eq!(
                encrypted.chunk_ref().plain_bytes,
                plain.chunk_ref().plain_bytes
            );
        }
    }
}

#[test]
fn chunk_keeps_the_frame_and_a_merge_compresses_again() {
    let stream = TestStream::new(1);
    let batch = batch(
        0,
        1,
        &[(0..20_000)
            .map(|it| it.to_string())
            .collect::<String>()
            .repeat(2)],
    );
    // This level leaves literals as they are, so its frame is much larger than the Writer's.
    let weak = compressed(&batch, -1);
    let frame_len = weak.records.bytes().len() as u64;
    let own = stream.encrypt(&[batch]);
    let (encrypted, opened) = encrypt_and_open(&stream, vec![weak]);
    let stored_len = |it: &EncryptedChunk| it.chunk_ref().total_len - it.head_len();
    assert!((frame_len..frame_len + 64).contains(&stored_len(&encrypted)));
    assert!(stored_len(&own) < frame_len);

    let sources = (
        vec![(encrypted.chunk_ref().clone(), encrypted.bytes().clone())],
        Offset::START,
    );
    let stream_id = stream.identity().stream_id;
    let merged = merge(
        &stream.names,
        stream_id,
        9,
        &stream.key,
        sources,
        &stream.entropy,
    )
    .unwrap();
    assert_eq!(
        (open_all(&stream, &merged), stored_len(&merged)),
        (opened, stored_len(&own))
    );
}

#[test]
fn frame_with_other_records_is_not_encrypted() {
    let stream = TestStream::new(1);
    let batches = run(0, 2, 20_000);
    let wrong = StoredBatch {
        records: compressed(&batches[1], 1).records,
        ..(&batches[0]).into()
    };
    let encrypted = encrypt(&stream.identity(), [wrong], &stream.entropy);
    assert_eq!(
        encrypted.err(),
        Some(EncryptError::DamagedBatch {
            base_offset: Offset::START
        })
    );
}

#[test]
fn verify_detects_a_batch_that_changed_after_its_digest() {
    let stream = TestStream::new(1);
    let identity = stream.identity();
    let plain = run(0, 4, 20_000);
    let right = [
        compressed(&plain[0], 1),
        (&plain[1]).into(),
        compressed(&plain[2], 1),
        compressed(&plain[3], 1),
    ];
    let digest = identity.digest_after(&right).unwrap();
    let is_verified = |batches: &[StoredBatch]| {
        let encrypted = encrypt_with_digest(&identity, batches, digest.clone(), &stream.entropy);
        encrypted.unwrap().verify(&identity).is_ok()
    };
    assert!(is_verified(&right));
    assert!(!is_verified(&right[..3]));
    assert!(!is_verified(&right[1..]));
    for number in 0..right.len() {
        let mut wrong = right.clone();
        wrong[number].append_time_ms += 1;
        assert!(!is_verified(&wrong), "time of batch {number}");
    }
    for number in [0, 2, 3] {
        let mut wrong = right.clone();
        wrong[number].records_crc32c ^= 1;
        assert!(!is_verified(&wrong), "checksum of batch {number}");

        // The middle of the frame is random data, so its structure stays valid.
        let mut bytes = right[number].records.bytes().to_vec();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        let mut wrong = right.clone();
        wrong[number].records = StoredRecords::Compressed(Frame::parse(bytes.into()).unwrap());
        assert!(!is_verified(&wrong), "frame of batch {number}");
    }
}
