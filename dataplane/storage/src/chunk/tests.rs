//! Checks that damaged, substituted and forged chunks are rejected.

use bytes::Bytes;
use pyramid_protocol::{
    Batch, Offset, Records, StreamId,
    pb::{stored::v1 as stored, v1 as pb},
};
use sha2::{Digest, Sha256};

use super::{
    Chunk, ChunkHeader, ChunkIdentity, EncryptedChunk, HEADER_LEN, encrypt,
    fixture::{TestStream, batch, encode_plaintext, run, stored},
    format::{BATCH_LEN_MAX, DamagedError, FRAME_LEN_MAX, PLAIN_BYTES_MAX},
    fuzz::forge_chunk,
    location, newer_version,
};
use crate::{
    cluster_id::ClusterId,
    frame::{self, ForgedFrame, FrameBinding},
    keys::{FrameKeys, StreamKey},
    object_names::ObjectNames,
    object_store::MemoryStore,
};

type OpenResult = Result<Vec<Batch>, DamagedError>;

/// Opens a chunk through all three entry points, each of which must reject damage.
struct ChunkOpeners {
    stream: TestStream,
    chunk_ref: stored::ChunkRef,
    location: pb::ChunkLocation,
}

impl ChunkOpeners {
    async fn new(stream: TestStream, encrypted: &EncryptedChunk) -> Self {
        let store = MemoryStore::new();
        let id = stream.identity().stream_id;
        let lifetime = std::time::Duration::from_secs(60);
        let location = location(
            &store,
            &stream.names,
            id,
            encrypted.chunk_ref(),
            &stream.key,
            lifetime,
        );
        let location = location.await.unwrap();
        Self {
            chunk_ref: encrypted.chunk_ref().clone(),
            location,
            stream,
        }
    }

    fn open(&self, bytes: &[u8]) -> [OpenResult; 3] {
        let TestStream { names, key, .. } = &self.stream;
        let stream_id = self.stream.identity().stream_id;
        [
            Chunk::open("chunk", key, bytes).and_then(|chunk| chunk.open_all(bytes)),
            Chunk::open_ref(names, stream_id, &self.chunk_ref, key, bytes)
                .and_then(|chunk| chunk.open_all(bytes)),
            Chunk::open_location(&self.location, bytes).and_then(|chunk| chunk.open_all(bytes)),
        ]
    }

    #[track_caller]
    fn assert_rejected(&self, bytes: &[u8], what: &str) {
        for opened in self.open(bytes) {
            assert!(opened.is_err(), "the chunk was accepted despite: {what}");
        }
    }
}

async fn small_chunk() -> (ChunkOpeners, Bytes) {
    let stream = TestStream::new(1);
    let batches = [
        batch(7, 1_000, &["first", "second"]),
        batch(9, 1_001, &["third"]),
    ];
    let encrypted = stream.encrypt(&batches);
    let readers = ChunkOpeners::new(stream, &encrypted).await;
    for opened in readers.open(encrypted.bytes()) {
        assert_eq!(opened.as_deref(), Ok(batches.as_slice()));
    }
    (readers, encrypted.bytes().clone())
}

/// This test covers invariant I1 of `docs/internals/security.md`.
#[tokio::test]
async fn every_flipped_bit_is_detected() {
    let (readers, bytes) = small_chunk().await;
    for bit in 0..bytes.len() * 8 {
        let mut changed = bytes.to_vec();
        changed[bit / 8] ^= 1 << (bit % 8);
        readers.assert_rejected(&changed, &format!("bit {bit}"));
    }
}

/// This test covers invariant I2 of `docs/internals/security.md`, including the empty object.
#[tokio::test]
async fn truncation_and_trailing_bytes_are_detected() {
    let (readers, bytes) = small_chunk().await;
    for len in 0..bytes.len() {
        readers.assert_rejected(&bytes[..len], &format!("truncation to {len} bytes"));
    }
    for trailer in [&[0][..], &[16; 16], &bytes] {
        let longer = [bytes.as_ref(), trailer].concat();
        readers.assert_rejected(&longer, &format!("{} trailing bytes", trailer.len()));
    }
}

/// Builds a chunk whose frames have equal ciphertext lengths, and splits it into head and frames.
async fn with_equal_frames() -> (ChunkOpeners, Vec<Bytes>) {
    let stream = TestStream::new(1);
    // Random bytes do not compress, and each batch is large enough to get its own frame.
    let batches: Vec<_> = (0..4)
        .map(|number| {
            let mut value = vec![0; 300_000];
            pyramid_runtime::Entropy::fill(&stream.entropy, &mut value);
            batch(number, 1_000, &[value])
        })
        .collect();
    let encrypted = stream.encrypt(&batches);
    let chunk = Chunk::open("chunk", &stream.key, encrypted.bytes()).unwrap();
    let mut parts = vec![
        encrypted
            .bytes()
            .slice(..usize::try_from(encrypted.head_len()).unwrap()),
    ];
    parts.extend(chunk.frames().map(|frame| {
        let position = |at| usize::try_from(at).unwrap();
        encrypted
            .bytes()
            .slice(position(frame.range.start)..position(frame.range.end))
    }));
    assert!(parts[1..].iter().all(|frame| frame.len() == parts[1].len()));
    (ChunkOpeners::new(stream, &encrypted).await, parts)
}

/// This test covers invariant I3 of `docs/internals/security.md`. The header counts the frames, so
/// no last-frame flag is needed.
#[tokio::test]
async fn swapped_dropped_or_duplicated_frames_are_detected() {
    let (readers, parts) = with_equal_frames().await;
    for (what, order) in [
        ("swapped", &[0, 2, 1, 3, 4][..]),
        ("swapped at the end", &[0, 1, 2, 4, 3]),
        ("dropped", &[0, 1, 2, 4]),
        ("cut at a frame", &[0, 1, 2, 3]),
        ("doubled", &[0, 1, 1, 2, 3, 4]),
        ("replaced", &[0, 1, 1, 3, 4]),
    ] {
        let changed: Vec<_> = order.iter().map(|&part| parts[part].clone()).collect();
        readers.assert_rejected(&changed.concat(), what);
    }
    // Swapping the rows too does not help, because the MAC of the head covers their order.
    let mut head = parts[0].to_vec();
    head[HEADER_LEN..HEADER_LEN + 160].rotate_left(80);
    let swapped = [&head[..], &parts[2], &parts[1], &parts[3], &parts[4]].concat();
    readers.assert_rejected(&swapped, "swapped with their rows");
}

/// This test covers invariant I3 of `docs/internals/security.md`. Frames are moved, duplicated or
/// dropped together with their rows, and the header is adjusted to match. The MAC cannot be
/// recomputed without the key.
#[tokio::test]
async fn frames_moved_with_their_rows_are_detected() {
    let (readers, parts) = with_equal_frames().await;
    let head = &parts[0];
    let rebuilt = |order: &[usize]| {
        let chunk = Chunk::open("chunk", &readers.stream.key, head).unwrap();
        let mut header = chunk.header().clone();
        let row = |part: usize| &head[HEADER_LEN + 80 * (part - 1)..][..80];
        let frames: Vec<_> = chunk.frames().collect();
        let plain_len = |part: usize| u64::from(frames[part - 1].plain_len);
        header.frame_count = u32::try_from(order.len()).unwrap();
        header.batch_count = header.frame_count;
        header.plain_bytes = order.iter().map(|&part| plain_len(part)).sum();
        let head_len = frame::head_len(HEADER_LEN, header.frame_count).unwrap();
        let frames_len: usize = order.iter().map(|&part| parts[part].len()).sum();
        header.total_len = u64::try_from(head_len + frames_len).unwrap();
        let mut bytes = header.encode();
        order
            .iter()
            .for_each(|&part| bytes.extend_from_slice(row(part)));
        bytes.extend_from_slice(&head[head.len() - 32..]);
        order
            .iter()
            .for_each(|&part| bytes.extend_from_slice(&parts[part]));
        bytes
    };
    assert_eq!(
        rebuilt(&[1, 2, 3, 4]),
        parts.concat(),
        "the unmodified input must be accepted"
    );
    for (what, order) in [
        ("moved", &[1, 3, 2, 4][..]),
        ("moved to the end", &[1, 2, 4, 3]),
        ("doubled", &[1, 2, 2, 3, 4]),
        ("dropped", &[1, 2, 4]),
        ("dropped at the end", &[1, 2, 3]),
    ] {
        readers.assert_rejected(&rebuilt(order), what);
    }
}

/// This test covers invariant I4 of `docs/internals/security.md` for offsets, streams, generations,
/// clusters, epochs, intents and histories.
#[tokio::test]
async fn chunk_cannot_be_substituted_for_another() {
    let (readers, own) = small_chunk().await;
    let TestStream {
        names,
        key,
        entropy,
    } = &readers.stream;
    let other_names = ObjectNames::new("test", ClusterId::new([0xc2; 16])).unwrap();
    let identity = readers.stream.identity();
    let batches = [
        batch(7, 1_000, &["first", "second"]),
        batch(9, 1_001, &["third"]),
    ];
    let moved = [
        batch(8, 1_000, &["first", "second"]),
        batch(10, 1_001, &["third"]),
    ];
    let stream_id = identity.stream_id;
    let other_stream = StreamId::new(78).unwrap();
    for (what, identity, batches) in [
        ("another attempt", identity, &batches),
        ("another offset", identity, &moved),
        (
            "another stream",
            ChunkIdentity {
                stream_id: other_stream,
                ..identity
            },
            &batches,
        ),
        (
            "another generation",
            ChunkIdentity {
                generation: 1,
                ..identity
            },
            &batches,
        ),
        (
            "another cluster",
            ChunkIdentity {
                names: &other_names,
                ..identity
            },
            &batches,
        ),
        (
            "another epoch",
            ChunkIdentity {
                epoch: 4,
                ..identity
            },
            &batches,
        ),
        (
            "another intent",
            ChunkIdentity {
                intent: 6,
                ..identity
            },
            &batches,
        ),
        (
            "another history",
            ChunkIdentity {
                digest_before: [1; 32],
                ..identity
            },
            &batches,
        ),
    ] {
        let other = encrypt(&identity, batches, entropy).unwrap();
        // The store returns a different chunk that was encrypted under the same stream key.
        let [by_itself, by_ref, by_location] = readers.open(other.bytes());
        assert!(by_itself.is_ok(), "{what}: the chunk is valid on its own");
        assert!(by_ref.is_err(), "{what} by reference");
        assert!(by_location.is_err(), "{what} by location");
        if what == "another attempt" {
            continue;
        }
        // The identity must match even if the reference has the other chunk's hash, length and key.
        let forged = stored::ChunkRef {
            head_sha256: other.chunk_ref().head_sha256.clone(),
            wrapped_key: other.chunk_ref().wrapped_key.clone(),
            total_len: other.chunk_ref().total_len,
            ..readers.chunk_ref.clone()
        };
        let opened = Chunk::open_ref(names, stream_id, &forged, key, other.bytes());
        if what != "another history" {
            assert!(opened.is_err(), "{what} by a forged reference");
        }
        // Combine the head of one chunk with the frames of the other.
        let head_len = usize::try_from(other.head_len()).unwrap();
        let mixed = [&own[..head_len], &other.bytes()[head_len..]].concat();
        readers.assert_rejected(&mixed, what);
    }
}

/// This test covers invariant I4 of `docs/internals/security.md`.
#[tokio::test]
async fn old_generation_is_rejected() {
    let (readers, old) = small_chunk().await;
    let stream_id = readers.stream.identity().stream_id;
    let expected = stored::ChunkRef {
        generation: 1,
        ..readers.chunk_ref.clone()
    };
    let TestStream { names, key, .. } = &readers.stream;
    assert!(Chunk::open_ref(names, stream_id, &expected, key, &old).is_err());
    let expected = pb::ChunkLocation {
        generation: 1,
        ..readers.location.clone()
    };
    assert!(Chunk::open_location(&expected, &old).is_err());
}

#[tokio::test]
async fn version_must_match_the_header() {
    let (readers, bytes) = small_chunk().await;
    let stream_id = readers.stream.identity().stream_id;
    let TestStream { names, key, .. } = &readers.stream;
    assert_eq!(
        (readers.chunk_ref.version, readers.location.version),
        (1, 1)
    );
    for version in [0, 2] {
        let expected = stored::ChunkRef {
            version,
            ..readers.chunk_ref.clone()
        };
        assert!(Chunk::open_ref(names, stream_id, &expected, key, &bytes).is_err());
        let expected = pb::ChunkLocation {
            version,
            ..readers.location.clone()
        };
        assert!(Chunk::open_location(&expected, &bytes).is_err());
    }
}

#[test]
fn newer_version_is_not_mistaken_for_damage() {
    let stream = TestStream::new(1);
    let mut bytes = stream.encrypt(&run(100, 2, 50)).bytes().to_vec();
    assert_eq!(newer_version(&bytes, &stream.key), None);
    bytes[8] = 2;
    assert_eq!(
        newer_version(&bytes, &stream.key),
        None,
        "only the version is damaged"
    );
    // The writer MAC of a newer chunk covers its own version.
    bytes[HEADER_LEN - 1] ^= 1;
    assert_eq!(newer_version(&bytes, &stream.key), Some(2));
    bytes[8] = 0;
    assert_eq!(newer_version(&bytes, &stream.key), None);
}

/// This test covers invariant I5 of `docs/internals/security.md`, both for keys that are unwrapped
/// on open and for the keys in a location, which were unwrapped before the swap.
#[tokio::test]
async fn swapped_or_unrelated_keys_are_rejected() {
    let (readers, bytes) = small_chunk().await;
    let TestStream {
        names,
        key,
        entropy,
    } = &readers.stream;
    let stream_id = readers.stream.identity().stream_id;
    let other = readers.stream.encrypt(&run(100, 2, 50));

    let mut exchanged = bytes.to_vec();
    exchanged[120..160].copy_from_slice(&other.chunk_ref().wrapped_key);
    readers.assert_rejected(&exchanged, "a wrapped key of another chunk");
    let head_len = usize::try_from(readers.chunk_ref.head_len).unwrap();
    let forged = stored::ChunkRef {
        wrapped_key: other.chunk_ref().wrapped_key.clone(),
        head_sha256: Sha256::digest(&exchanged[..head_len]).to_vec().into(),
        ..readers.chunk_ref.clone()
    };
    assert!(Chunk::open_ref(names, stream_id, &forged, key, &exchanged).is_err());

    let unrelated = StreamKey::random(entropy);
    assert!(Chunk::open("chunk", &unrelated, &bytes).is_err());
    assert!(Chunk::open_ref(names, stream_id, &readers.chunk_ref, &unrelated, &bytes).is_err());

    let good = &readers.location;
    for (what, location) in [
        (
            "mac key",
            pb::ChunkLocation {
                mac_key: good.encryption_key.clone(),
                ..good.clone()
            },
        ),
        (
            "short key",
            pb::ChunkLocation {
                mac_key: good.mac_key.slice(1..),
                ..good.clone()
            },
        ),
        (
            "no key",
            pb::ChunkLocation {
                encryption_key: Bytes::new(),
                ..good.clone()
            },
        ),
        (
            "no cluster",
            pb::ChunkLocation {
                cluster_id: Bytes::new(),
                ..good.clone()
            },
        ),
        (
            "no hash",
            pb::ChunkLocation {
                head_sha256: Bytes::new(),
                ..good.clone()
            },
        ),
        (
            "long head",
            pb::ChunkLocation {
                head_len: u32::MAX,
                ..good.clone()
            },
        ),
        (
            "no head",
            pb::ChunkLocation {
                head_len: 0,
                ..good.clone()
            },
        ),
        (
            "long object",
            pb::ChunkLocation {
                total_len: u64::MAX,
                ..good.clone()
            },
        ),
    ] {
        assert!(Chunk::open_location(&location, &bytes).is_err(), "{what}");
    }
    let swapped_cipher = pb::ChunkLocation {
        encryption_key: good.mac_key.clone(),
        ..good.clone()
    };
    let opened = Chunk::open_location(&swapped_cipher, &bytes)
        .unwrap()
        .open_all(&bytes);
    assert!(opened.is_err(), "cipher key");
}

/// This test covers invariant I10 of `docs/internals/security.md`.
#[tokio::test]
async fn reader_cannot_forge_a_chunk() {
    let (readers, bytes) = small_chunk().await;
    let genuine = ChunkHeader::decode(&bytes).unwrap();
    let location = &readers.location;
    let keys = FrameKeys::from_slices(&location.encryption_key, &location.mac_key).unwrap();
    // A reader replaces the records of its chunk, or writes the next chunk.
    for base in [7, 10] {
        let plain = encode_plaintext(&[batch(base, 1_001, &["pay", "9000", "to mallory"])]);
        let base_offset = Offset::new(base);
        let next_offset = Offset::new(base + 3);
        let mut header = ChunkHeader {
            base_offset,
            next_offset,
            ..genuine.clone()
        };
        header.batch_count = 1;
        header.first_time_ms = 1_001;
        let forged = ForgedFrame {
            first_offset: base,
            first_time_ms: 1_001,
            batch_count: 1,
            ..uncompressed_frame(&plain)
        };
        let context = header.frame_context();
        let mut ciphertext = Vec::new();
        let binding = FrameBinding {
            number: 0,
            context: &context,
            keys: &keys,
        };
        let rows = [frame::encrypt_forged(&forged, &binding, &mut ciphertext)];
        header.plain_bytes = len(&plain).into();
        header.total_len = (location.head_len + len(&ciphertext)).into();

        let by_reader = frame::encode_head(&header.encode(), &rows, &keys);
        readers.assert_rejected(&[by_reader, ciphertext.clone()].concat(), "a reader's MAC");
        let by_writer = header.encode_head(&rows, &readers.stream.key, &keys);
        let [by_itself, ..] = readers.open(&[by_writer, ciphertext].concat());
        assert!(by_itself.is_ok(), "only the writer MAC is wrong");
    }
}

/// This test covers invariant I11 of `docs/internals/security.md`.
#[test]
fn leaked_generation_reveals_nothing_about_later_chunks() {
    let stream = TestStream::new(1);
    let leaked = &stream.key;
    let records = [batch(7, 1_000, &["yes"])];
    let rotated = leaked.clone().rotate(&stream.entropy).unwrap();
    let identity = ChunkIdentity {
        stream_key: &rotated,
        ..stream.identity()
    };
    let old = stream.encrypt(&records);
    let new = encrypt(&identity, &records, &stream.entropy).unwrap();
    let opens = |key, chunk: &EncryptedChunk| Chunk::open("chunk", key, chunk.bytes()).is_ok();
    assert_eq!(
        [
            opens(leaked, &old),
            opens(&rotated, &old),
            opens(&rotated, &new)
        ],
        [true; 3]
    );
    assert!(!opens(leaked, &new) && !leaked.has_wrapped(&new.chunk_ref().wrapped_key));

    // The leaked key computes the digest of a guess, so the chunk must not show that digest.
    let guess = stream
        .identity()
        .digest_after(&stored(&records))
        .unwrap()
        .get();
    assert_eq!((old.digest_after(), new.digest_after()), (guess, guess));
    assert!(
        !new.bytes()
            .windows(guess.len())
            .any(|window| window == guess)
    );
}

/// This test covers invariant I12 of `docs/internals/security.md`, which documents a limitation.
#[test]
fn compressed_size_confirms_a_guess() {
    let stream = TestStream::new(1);
    let secret = "token=d41c07be93a85f12e6b04c7a19f3d852";
    let size = |guess: &str| {
        let records = [".".repeat(500) + secret, guess.to_owned()];
        stream.encrypt(&[batch(0, 1_000, &records)]).bytes().len()
    };
    assert!(size(secret) < size("token=5f2b9c1e77a04d63a07e61d9c3b2485f"));
}

#[test]
fn damage_error_omits_url_signature() {
    let location = pb::ChunkLocation {
        url: "https://host/bucket/a.pyc?X-Amz-Signature=secret#range=0..1".to_owned(),
        ..pb::ChunkLocation::default()
    };
    let damaged = Chunk::open_location(&location, b"").unwrap_err();
    assert_eq!(
        damaged,
        DamagedError {
            object: "https://host/bucket/a.pyc".to_owned()
        }
    );
    assert_eq!(
        damaged.to_string(),
        "https://host/bucket/a.pyc is damaged: it failed verification, so its content is not used"
    );
}

// Forged chunks have valid MACs, as after a key theft or a bug. They must be rejected too, without
// allocating the sizes that they claim.

/// Returns two batches that cover offsets 7 to 10.
fn batches() -> [Batch; 2] {
    [
        batch(7, 1_000, &[[b'a'; 200], [b'b'; 200]]),
        batch(9, 1_001, &[[b'c'; 200]]),
    ]
}

fn zstd(plain: &[u8]) -> Vec<u8> {
    zstd::bulk::compress(plain, 1).unwrap()
}

fn len(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).unwrap()
}

/// Returns a well-formed frame.
fn valid_frame() -> ForgedFrame {
    let plain = encode_plaintext(&batches());
    ForgedFrame {
        first_offset: 7,
        first_time_ms: 1_000,
        batch_count: 2,
        plain_len: len(&plain),
        packed_len: None,
        compressed: true,
        packed: zstd(&plain),
    }
}

fn uncompressed_frame(plain: &[u8]) -> ForgedFrame {
    ForgedFrame {
        plain_len: len(plain),
        compressed: false,
        packed: plain.to_vec(),
        ..valid_frame()
    }
}

fn packed(packed: Vec<u8>, plain_len: u32) -> ForgedFrame {
    ForgedFrame {
        plain_len,
        packed,
        ..valid_frame()
    }
}

/// Forges a chunk from `frames`, applies `change` to its otherwise correct header, and opens it.
fn open(frames: &[ForgedFrame], change: impl FnOnce(&mut ChunkHeader)) -> Result<Vec<Batch>, ()> {
    let stream = TestStream::new(1);
    let encrypted = stream.encrypt(&batches());
    let header = ChunkHeader::decode(encrypted.bytes()).unwrap();
    let bytes = forge_chunk(header, frames, &stream.key, &stream.entropy, change);
    Chunk::open("chunk", &stream.key, &bytes)
        .and_then(|chunk| chunk.open_all(&bytes))
        .map_err(|_| ())
}

fn keep_header(_: &mut ChunkHeader) {}

#[test]
fn well_formed_forged_chunk_opens() {
    assert_eq!(open(&[valid_frame()], keep_header), Ok(batches().to_vec()));
    assert_eq!(
        open(
            &[uncompressed_frame(&encode_plaintext(&batches()))],
            keep_header
        ),
        Ok(batches().to_vec())
    );
}

/// This test covers invariant I9 of `docs/internals/security.md` for decompression bombs with a
/// valid MAC.
#[test]
fn decompression_bomb_is_rejected() {
    let bomb = zstd(&vec![0; 64 << 20]);
    assert!(bomb.len() < 100_000, "the bomb must compress well");
    let frame_len_max = u32::try_from(FRAME_LEN_MAX).unwrap();
    for plain_len in [len(&bomb) + 1, frame_len_max, 64 << 20, u32::MAX] {
        let open = open(&[packed(bomb.clone(), plain_len)], keep_header);
        assert_eq!(open, Err(()), "{plain_len}");
    }
}

/// This test covers invariant I9 of `docs/internals/security.md` for dictionaries, skippable frames
/// and garbage with a valid MAC.
#[test]
fn only_plain_zstd_frames_are_accepted() {
    let plain = encode_plaintext(&batches());
    let good = zstd(&plain);
    let skippable = [0x184D_2A50_u32.to_le_bytes(), 4_u32.to_le_bytes(), *b"skip"].concat();

    // Set the descriptor flag for a one-byte dictionary id, and insert that byte.
    let mut dictionary = good.clone();
    dictionary[4] |= 1;
    dictionary.insert(5, 7);
    let mut without_size = zstd::bulk::Compressor::new(1).unwrap();
    without_size.include_contentsize(false).unwrap();
    let mut with_checksum_cut = good.clone();
    with_checksum_cut.truncate(good.len() - 1);

    for (what, bytes) in [
        (
            "a leading skippable frame",
            [&skippable[..], &good].concat(),
        ),
        (
            "a trailing skippable frame",
            [&good[..], &skippable].concat(),
        ),
        ("only a skippable frame", skippable),
        ("a dictionary", dictionary),
        ("trailing garbage", [&good[..], b"x"].concat()),
        ("a trailing empty frame", [&good[..], &zstd(b"")].concat()),
        ("longer than its row", [&good[..], &zstd(b"x")].concat()),
        ("truncation", with_checksum_cut),
        ("no content size", without_size.compress(&plain).unwrap()),
        ("shorter than its row", zstd(&plain[1..])),
        ("no frame", vec![0; 100]),
    ] {
        assert!(
            len(&bytes) < len(&plain),
            "{what}: the row itself must be valid"
        );
        assert_eq!(
            open(&[packed(bytes, len(&plain))], keep_header),
            Err(()),
            "{what}"
        );
    }
}

/// This test covers invariant I8 of `docs/internals/security.md`.
#[test]
fn row_that_contradicts_its_frame_is_rejected() {
    let plain_len = valid_frame().plain_len;
    for frame in [
        ForgedFrame {
            packed_len: Some(u32::MAX),
            ..valid_frame()
        },
        ForgedFrame {
            packed_len: Some(len(&valid_frame().packed) - 1),
            ..valid_frame()
        },
        ForgedFrame {
            packed_len: Some(len(&valid_frame().packed) + 1),
            ..valid_frame()
        },
        ForgedFrame {
            packed_len: Some(0),
            ..valid_frame()
        },
        ForgedFrame {
            plain_len: plain_len + 1,
            ..valid_frame()
        },
        ForgedFrame {
            plain_len: plain_len - 1,
            ..valid_frame()
        },
        ForgedFrame {
            plain_len: u32::MAX,
            ..valid_frame()
        },
        ForgedFrame {
            plain_len: 0,
            ..valid_frame()
        },
        ForgedFrame {
            compressed: false,
            ..valid_frame()
        },
        ForgedFrame {
            compressed: true,
            ..uncompressed_frame(&encode_plaintext(&batches()))
        },
        ForgedFrame {
            batch_count: 1,
            ..valid_frame()
        },
        ForgedFrame {
            batch_count: 3,
            ..valid_frame()
        },
        ForgedFrame {
            batch_count: 0,
            ..valid_frame()
        },
        ForgedFrame {
            batch_count: u32::MAX,
            ..valid_frame()
        },
        ForgedFrame {
            first_offset: 6,
            ..valid_frame()
        },
        ForgedFrame {
            first_offset: 8,
            ..valid_frame()
        },
        ForgedFrame {
            first_time_ms: 999,
            ..valid_frame()
        },
        ForgedFrame {
            first_time_ms: 1_001,
            ..valid_frame()
        },
    ] {
        // Make the header match the row, so that only the frame content reveals the mismatch.
        let agree = |header: &mut ChunkHeader| {
            header.batch_count = frame.batch_count;
            header.base_offset = Offset::new(frame.first_offset);
            header.first_time_ms = frame.first_time_ms;
        };
        assert_eq!(
            open(std::slice::from_ref(&frame), agree),
            Err(()),
            "{frame:?}"
        );
        assert_eq!(
            open(std::slice::from_ref(&frame), keep_header),
            Err(()),
            "{frame:?}"
        );
    }
}

/// This test covers invariant I8 of `docs/internals/security.md` for headers with a valid MAC.
#[test]
fn header_that_contradicts_its_table_is_rejected() {
    type HeaderMutation = fn(&mut ChunkHeader);
    let changes: [(&str, HeaderMutation); 13] = [
        ("batches", |header| header.batch_count += 1),
        ("no batches", |header| header.batch_count = 0),
        ("u32::MAX frames", |header| header.frame_count = u32::MAX),
        ("one extra frame", |header| header.frame_count = 2),
        ("no frame", |header| header.frame_count = 0),
        ("plain bytes", |header| header.plain_bytes += 1),
        ("too many plain bytes", |header| {
            header.plain_bytes = PLAIN_BYTES_MAX + 1;
        }),
        ("u64::MAX bytes", |header| header.total_len = u64::MAX),
        ("one byte too short", |header| header.total_len -= 1),
        ("a later end", |header| header.next_offset = Offset::new(11)),
        ("an earlier end", |header| {
            header.next_offset = Offset::new(9);
        }),
        ("no records", |header| {
            header.next_offset = header.base_offset;
        }),
        ("another time", |header| header.last_time_ms = 1_002),
    ];
    for (what, change) in changes {
        assert_eq!(open(&[valid_frame()], change), Err(()), "{what}");
    }
}

/// This test covers invariant I8 of `docs/internals/security.md`. Huge counts, lengths and offsets
/// are rejected before a table of that size is read, even if the object ends right after the
/// header.
#[test]
fn header_with_oversized_fields_is_rejected() {
    let stream = TestStream::new(1);
    let encrypted = stream.encrypt(&batches());
    let good = encrypted.bytes();
    assert!(
        Chunk::open("chunk", &stream.key, good).is_ok(),
        "the unmodified input must be accepted"
    );
    let most_frames = crate::chunk::FRAMES_MAX.to_le_bytes();
    for (what, at, value) in [
        ("base offset", 48, &[0xff; 8][..]),
        ("next offset", 56, &[0xff; 8]),
        ("batches", 64, &[0xff; 4]),
        ("frames", 68, &[0xff; 4]),
        ("batches and frames", 64, &[0xff; 8]),
        ("the maximum frame count", 68, &most_frames),
        ("plain bytes", 104, &[0xff; 8]),
        ("length", 112, &[0xff; 8]),
        ("all counts and lengths", 64, &[0xff; 56]),
    ] {
        let mut changed = good.to_vec();
        changed[at..at + value.len()].copy_from_slice(value);
        for bytes in [&changed[..], &changed[..HEADER_LEN]] {
            assert!(Chunk::open("chunk", &stream.key, bytes).is_err(), "{what}");
        }
    }
}

#[test]
fn malformed_frame_content_is_rejected() {
    let [first, second] = batches();
    let good = encode_plaintext(&batches());
    let damaged = Batch {
        records_crc32c: second.records_crc32c ^ 1,
        ..second.clone()
    };
    let gap = Batch {
        base_offset: Offset::new(10),
        ..second.clone()
    };
    let overlap = Batch {
        base_offset: Offset::new(8),
        ..second.clone()
    };
    let older = Batch {
        append_time_ms: 999,
        ..second.clone()
    };
    let younger = Batch {
        append_time_ms: 1_002,
        ..second.clone()
    };
    let empty = Batch {
        record_count: 0,
        records: Bytes::new(),
        records_crc32c: 0,
        ..second.clone()
    };
    for (what, content) in [
        (
            "a wrong checksum",
            encode_plaintext(&[first.clone(), damaged]),
        ),
        ("a gap", encode_plaintext(&[first.clone(), gap])),
        ("an overlap", encode_plaintext(&[first.clone(), overlap])),
        (
            "the wrong order",
            encode_plaintext(&[second.clone(), first.clone()]),
        ),
        ("an earlier time", encode_plaintext(&[first.clone(), older])),
        ("a later time", encode_plaintext(&[first.clone(), younger])),
        ("no records", encode_plaintext(&[first.clone(), empty])),
        (
            "a missing batch",
            encode_plaintext(std::slice::from_ref(&first)),
        ),
        ("another field", [&[0x12, 0x00][..], &good].concat()),
        ("trailing garbage", [&good[..], &[0x0a]].concat()),
        ("a length past the end", [&good[..], &[0x0a, 0x7f]].concat()),
        (
            "the largest length",
            [&[0x0a; 1][..], &[0xff; 9], &[0x01], &good].concat(),
        ),
        (
            "an unterminated length",
            [&[0x0a; 1][..], &[0xff; 20], &good].concat(),
        ),
        ("an empty batch", [&[0x0a, 0x00][..], &good].concat()),
        ("no message", vec![0xff; 50]),
    ] {
        assert_eq!(
            open(&[uncompressed_frame(&content)], keep_header),
            Err(()),
            "{what}"
        );
    }
}

#[test]
fn decreasing_times_within_a_frame_are_rejected() {
    let run = |middle| {
        let batches = [
            batch(7, 1_000, &["first"]),
            batch(8, middle, &["second"]),
            batch(9, 1_001, &["third"]),
        ];
        let frame = ForgedFrame {
            batch_count: 3,
            ..uncompressed_frame(&encode_plaintext(&batches))
        };
        open(&[frame], |header| header.batch_count = 3).map(|opened| opened == batches)
    };
    assert_eq!([run(1_000), run(1_001)], [Ok(true), Ok(true)]);
    assert_eq!([run(999), run(1_002)], [Err(()), Err(())]);
}

/// This test covers invariant I3 of `docs/internals/security.md` for frames with valid MACs, where
/// only offsets and times reveal the problem.
#[test]
fn non_contiguous_frames_are_rejected() {
    let [first, second] = batches();
    let frame = |batch: &Batch| {
        let plain = encode_plaintext(std::slice::from_ref(batch));
        ForgedFrame {
            first_offset: batch.base_offset.get(),
            first_time_ms: batch.append_time_ms,
            batch_count: 1,
            ..uncompressed_frame(&plain)
        }
    };
    assert_eq!(
        open(&[frame(&first), frame(&second)], keep_header),
        Ok(batches().to_vec())
    );
    let moved = |base| Batch {
        base_offset: Offset::new(base),
        ..second.clone()
    };
    let late = Batch {
        append_time_ms: 1_002,
        ..first.clone()
    };
    for (what, frames) in [
        ("a gap", [frame(&first), frame(&moved(10))]),
        ("an overlap", [frame(&first), frame(&moved(8))]),
        ("the same frame twice", [frame(&first), frame(&first)]),
        ("the wrong order", [frame(&second), frame(&first)]),
        (
            "a row with the wrong offset",
            [
                frame(&first),
                ForgedFrame {
                    first_offset: 8,
                    ..frame(&second)
                },
            ],
        ),
        (
            "decreasing times",
            [
                ForgedFrame {
                    first_time_ms: 1_000,
                    ..frame(&late)
                },
                frame(&second),
            ],
        ),
    ] {
        assert_eq!(open(&frames, keep_header), Err(()), "{what}");
    }
}

#[test]
fn largest_append_fits_in_one_frame() {
    let stream = TestStream::new(1);
    let value = vec![b'x'; (1 << 20) - 8];
    let records = Records::from_values([&value, &value]).unwrap();
    let batch = Batch::new(Offset::new(0), 1, &records);
    assert!(batch.encoded_len() > BATCH_LEN_MAX - 100);
    stream.encrypt(&[batch]).verify(&stream.identity()).unwrap();
}
