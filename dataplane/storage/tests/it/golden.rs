//! Golden files for format version 1. Each file is decoded and reproduced byte for byte.
//!
//! A mismatch means that the stored format has changed. That requires a new version with a new
//! file, and the old file must stay. The only exception is a zstd release that compresses
//! differently; in that case, regenerate the files with `UPDATE_GENERATED=1 cargo test -p
//! pyramid-storage`.

use std::{fs, path::Path};

use bytes::Bytes;
use pyramid_protocol::pb::stored::v1::StreamSettings;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Batch, Offset, Records, StreamId};
use pyramid_runtime::{Entropy, SeededEntropy};
use pyramid_storage::{
    Chunk, ClusterId, Keks, ObjectNames, StreamKey,
    archive_object::{self, Sections},
    chunk::{ChunkIdentity, DIGEST_START, DigestChain, encrypt},
    index_page,
    key_object::{KeyObject, Origin},
    object_names::{ArchiveName, ChunkName},
    snapshot_object::{self, SnapshotId},
};

const STREAM_ID: u64 = 0x1d_0c0f_fee0;

fn names() -> ObjectNames {
    ObjectNames::new("golden", ClusterId::new(*b"\x00\x11golden cluster")).unwrap()
}

/// Returns fixed KEKs, so that external tools can open the golden files.
fn keks() -> Keks {
    let line = |id: &str, byte: &str| format!("{id} = {}\n", byte.repeat(32));
    Keks::parse(&(line("old", "a5") + &line("golden-1", "5a"))).unwrap()
}

fn stream_id() -> StreamId {
    StreamId::new(STREAM_ID).unwrap()
}

/// Returns a key with two generations.
fn stream_key() -> StreamKey {
    let entropy = SeededEntropy::new(1);
    StreamKey::random(&entropy).rotate(&entropy).unwrap()
}

fn record(value: Vec<u8>, header: &str) -> pb::Record {
    let header = pb::Header {
        name: header.to_owned(),
        value: Bytes::from_static(b"\x00\xff"),
    };
    pb::Record {
        value: value.into(),
        headers: vec![header],
        ..pb::Record::default()
    }
}

/// Returns batches for three frames: many small batches, one oversized batch and one incompressible
/// batch.
fn batches() -> Vec<Batch> {
    let text = |number: u64| {
        let value = format!(
            "{{\"order\":{number},\"sku\":\"pyramid\",\"count\":{}}}",
            number % 7
        );
        record(value.into_bytes(), "content-type")
    };
    let mut batches: Vec<Batch> = (0..20)
        .map(|number| {
            let records = Records::encode(&[text(2 * number), text(2 * number + 1)]).unwrap();
            Batch::new(
                Offset::new(1_000 + 2 * number),
                1_790_000_000_000 + number,
                &records,
            )
        })
        .collect();
    let mut random = vec![0; 200];
    SeededEntropy::new(2).fill(&mut random);
    for (number, value) in (0..).zip([vec![b'.'; 300_000], random]) {
        let records = Records::encode(&[record(value, "ä")]).unwrap();
        let base_offset = Offset::new(1_040 + number);
        batches.push(Batch::new(base_offset, 1_790_000_000_100, &records));
    }
    batches
}

/// Compares `bytes` with a golden file, or regenerates the file if `UPDATE_GENERATED` is set.
fn compare(file: &str, bytes: &[u8]) -> Vec<u8> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(file);
    if std::env::var_os("UPDATE_GENERATED").is_some() {
        fs::write(&path, bytes).unwrap();
    }
    let golden = fs::read(&path).unwrap();
    assert!(
        golden == bytes,
        "{file} differs from the output of this build"
    );
    golden
}

/// Encrypts the golden chunk with this build.
fn chunk() -> Bytes {
    let names = names();
    let stream_key = stream_key();
    let identity = ChunkIdentity {
        names: &names,
        epoch: 2,
        stream_id: stream_id(),
        intent: 99,
        generation: 0,
        stream_key: &stream_key,
        digest_before: DIGEST_START,
    };
    let batches = batches();
    let entropy = SeededEntropy::new(3);
    let encrypted = encrypt(&identity, &batches, &entropy).unwrap();
    encrypted.bytes().clone()
}

#[test]
fn golden_chunk_round_trips() {
    let stream_key = stream_key();
    let golden = compare("chunk_v1.pyc", &chunk());
    let chunk = Chunk::open("golden", &stream_key, &golden).unwrap();
    let batch_counts: Vec<_> = chunk.frames().map(|frame| frame.batch_count).collect();
    assert_eq!(batch_counts, [20, 1, 1]);
    assert_eq!(chunk.open_all(&golden).unwrap(), batches());
    let mut digest = DigestChain::new(&stream_key, DIGEST_START);
    batches().iter().for_each(|batch| digest.push(batch));
    assert_eq!(
        chunk.header().digests(&stream_key).unwrap().after,
        digest.digest()
    );
}

#[test]
fn golden_key_object_round_trips() {
    let key_object = KeyObject {
        stream_id: stream_id(),
        name: "golden/ä".to_owned(),
        key: stream_key(),
        settings: Some(StreamSettings {
            chunk_bytes: 8 << 20,
            chunk_age_ms: 600_000,
            ..Default::default()
        }),
        origin: Origin {
            created_epoch: 1,
            created_index: 42,
            stored_epoch: 2,
        },
    };
    let cluster_id = names().cluster_id();
    let bytes = key_object.encrypt(cluster_id, &keks(), &SeededEntropy::new(4));
    let golden = compare("key_object_v1.pyk", &bytes);

    let opened = KeyObject::open("golden", &golden, cluster_id, stream_id(), &keks()).unwrap();
    assert_eq!(
        (&opened.name, opened.settings),
        (&key_object.name, key_object.settings)
    );
    assert_eq!(opened.origin, key_object.origin);
    // The recovered key opens the chunk that was encrypted under the original.
    let chunk = chunk();
    let opened = Chunk::open("golden", &opened.key, &chunk)
        .unwrap()
        .open_all(&chunk)
        .unwrap();
    assert_eq!(opened, batches());
}

#[test]
fn golden_snapshot_round_trips() {
    let cluster_id = names().cluster_id();
    let id = SnapshotId {
        index: 0x0102_0304,
        term: 7,
    };
    let image = "what the Writer's state is; ".repeat(20_000).into_bytes();
    let encrypted =
        snapshot_object::encrypt(cluster_id, id, &image, &keks(), &SeededEntropy::new(5));
    let golden = compare("snapshot_v1.pys", &encrypted.unwrap());
    let opened = snapshot_object::open("golden", &golden, cluster_id, id, &keks()).unwrap();
    assert!(*opened == image);
}

#[test]
fn golden_archive_object_round_trips() {
    let name = ArchiveName {
        epoch: 2,
        first: 0x0102,
        last: 0x0304,
        term: 7,
        r: 9,
    };
    let parts = [
        "the index; ".repeat(20),
        "the records of a stream; ".repeat(20_000),
    ];
    let cluster_id = names().cluster_id();
    let mut sections = Sections::default();
    for part in &parts {
        sections.write(part.as_bytes());
        sections.end_section();
    }
    let encrypted = sections.encrypt(cluster_id, &name, &keks(), &SeededEntropy::new(6));
    let golden = compare("archive_v1.pya", &encrypted.unwrap());
    let opened = archive_object::open("golden", &golden, cluster_id, &name, &keks()).unwrap();
    assert!(opened == parts.concat());
}

#[test]
fn golden_index_page_round_trips() {
    let key = stream_key();
    let chunk = chunk();
    let name = ChunkName {
        stream_id: stream_id(),
        base_offset: Offset::START,
        intent: 0,
        r: 7,
        long_suffix: false,
    };
    let chunks = [Chunk::open("golden", &key, &chunk)
        .unwrap()
        .to_ref(&chunk, &name)
        .unwrap()];
    let entropy = SeededEntropy::new(7);
    let (bytes, page) =
        index_page::encrypt(&names(), stream_id(), 100, &chunks, &key, &entropy).unwrap();
    let golden = compare("index_page_v1.pyi", &bytes);
    assert_eq!(
        index_page::open(&names(), stream_id(), &page, &key, &golden).unwrap(),
        chunks
    );
}
