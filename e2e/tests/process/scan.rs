//! The object store reveals nothing without the key.
//!
//! The scan knows every secret: it sent the records and generated the KEK, it unwraps the stream
//! keys in the WAL and the chunk keys in the chunks, and it receives the keys of the chunk
//! locations. It then searches every stored object for each of them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;

use aes_kw::{KeyInit, KwAes256};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures::TryStreamExt;
use prost::Message;
use pyramid_client::Reader;
use pyramid_client::read::{Options, ReadEvent, Start};
use pyramid_e2e::process::log_line;
use pyramid_protocol::pb::v1::ChunkContent;
use pyramid_protocol::{Batch, Offset, Records};
use pyramid_runtime::{Entropy, SystemEntropy};
use sha2::{Digest, Sha256};

use crate::test_env::{TestEnv, TestEnvOptions};

const STREAM: &str = "a-stream-whose-name-is-secret-too";

/// The plaintext in every second record.
const PLAINTEXT_MARKER: &str = "PLAINTEXT-MARKER-OF-THE-SCAN";

const APPENDS: usize = 60;
const RECORDS_PER_APPEND: usize = 20;
/// The length of an incompressible record. Together, the records fill several chunks.
const NOISE_BYTES: usize = 1000;

/// The parts of a chunk that hold numbers derived from its content: the header before the first
/// wrapped key, and each table row before the IV. Elsewhere, any four bytes can occur by chance.
const HEADER_NUMERIC_FIELDS: std::ops::Range<usize> = 0..120;
const HEADER_LEN: usize = 272;
const ROW_LEN: usize = 80;
const ROW_NUMERIC_FIELDS: usize = 32;
const FRAME_COUNT: std::ops::Range<usize> = 68..72;
const WRAPPED_CHUNK_KEY: std::ops::Range<usize> = 120..160;

/// The length of the prefix by which needles are indexed. Every needle is at least this long.
const PREFIX_BYTES: usize = 8;

/// The byte strings that must not be found, indexed by their prefix.
#[derive(Default)]
struct ForbiddenPatterns(HashMap<[u8; PREFIX_BYTES], Vec<(String, Vec<u8>)>>);

impl ForbiddenPatterns {
    fn add(&mut self, name: &str, bytes: &[u8]) {
        let prefix = *bytes.first_chunk().expect("a needle has at least 8 bytes");
        self.0
            .entry(prefix)
            .or_default()
            .push((name.to_owned(), bytes.to_vec()));
    }

    /// Adds a needle in raw, hexadecimal and base64 form.
    fn add_encoded(&mut self, name: &str, bytes: &[u8]) {
        self.add(name, bytes);
        self.add(&format!("{name} in hex"), hex::encode(bytes).as_bytes());
        self.add(
            &format!("{name} in HEX"),
            hex::encode(bytes).to_uppercase().as_bytes(),
        );
        self.add(&format!("{name} in base64"), base64(bytes).as_bytes());
    }

    fn len(&self) -> usize {
        self.0.values().map(Vec::len).sum()
    }

    /// Returns the names of the needles that occur in `haystack`.
    fn find(&self, haystack: &[u8]) -> BTreeSet<&str> {
        let mut found = BTreeSet::new();
        for (offset, window) in haystack.windows(PREFIX_BYTES).enumerate() {
            let Some(candidates) = window.first_chunk().and_then(|prefix| self.0.get(prefix))
            else {
                continue;
            };
            for (name, needle) in candidates {
                if haystack[offset..].starts_with(needle) {
                    found.insert(name.as_str());
                }
            }
        }
        found
    }
}

/// Encodes only whole groups of three bytes, because the rest depends on the bytes that follow.
fn base64(bytes: &[u8]) -> String {
    BASE64_STANDARD.encode(&bytes[..bytes.len() / 3 * 3])
}

/// Returns the plaintext checksums that occur among a chunk's numbers, in either byte order.
fn find_checksums(chunk: &[u8], checksums: &BTreeSet<u32>) -> Vec<u32> {
    let mut numbers: Vec<&[u8]> = vec![&chunk[HEADER_NUMERIC_FIELDS]];
    let frames = u32::from_le_bytes(chunk[FRAME_COUNT].try_into().unwrap()) as usize;
    for row in chunk[HEADER_LEN..].chunks(ROW_LEN).take(frames) {
        numbers.push(&row[..ROW_NUMERIC_FIELDS]);
    }
    numbers
        .iter()
        .flat_map(|numbers| numbers.windows(4))
        .map(|window| window.try_into().unwrap())
        .flat_map(|bytes: [u8; 4]| [u32::from_le_bytes(bytes), u32::from_be_bytes(bytes)])
        .filter(|number| checksums.contains(number))
        .collect()
}

fn unwrap_key(by: &[u8; 32], wrapped: &[u8]) -> Option<[u8; 32]> {
    let mut key = [0; 32];
    KwAes256::new(by.into())
        .unwrap_key(wrapped, &mut key)
        .ok()?;
    Some(key)
}

/// Finds and unwraps the stream keys in these files. A key is stored as a protobuf message with the
/// KEK id followed by the wrapped key.
fn stream_keys(files: &BTreeMap<String, Vec<u8>>, kek: &[u8; 32]) -> BTreeSet<[u8; 32]> {
    let head = b"\x0a\x04test\x12\x28";
    files
        .values()
        .flat_map(|bytes| {
            bytes
                .windows(head.len() + 40)
                .filter(|window| window.starts_with(head))
                .filter_map(|window| unwrap_key(kek, &window[head.len()..]))
        })
        .collect()
}

/// Reads all files below a directory, without the trailing zeros that preallocate segments.
pub(crate) fn read_files_recursively(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(read_files_recursively(&path));
        } else {
            let mut bytes = std::fs::read(&path).unwrap();
            let end = bytes
                .iter()
                .rposition(|byte| *byte != 0)
                .map_or(0, |last| last + 1);
            bytes.truncate(end);
            files.insert(path.display().to_string(), bytes);
        }
    }
    files
}

/// Generates alternating compressible and incompressible records.
fn generate_records() -> Records {
    let values = (0..RECORDS_PER_APPEND).map(|number| {
        if number % 2 == 0 {
            return format!("{0} {0} {0} {1}", PLAINTEXT_MARKER, SystemEntropy.u64()).into_bytes();
        }
        let mut noise = vec![0; NOISE_BYTES];
        SystemEntropy.fill(&mut noise);
        noise
    });
    Records::from_values(values).unwrap()
}

/// Reads the batches of the whole stream from the Writer.
async fn read(env: &TestEnv) -> anyhow::Result<Vec<Batch>> {
    let options = Options::new(STREAM.parse()?, Start::Offset(Offset::START));
    let mut reader = Reader::new(env.api.client.clone(), options);
    let mut batches = Vec::new();
    while let Some(event) = reader.try_next().await? {
        if let ReadEvent::Batches(read) = event {
            batches.extend(read.batches.iter().cloned());
        }
    }
    Ok(batches)
}

/// Returns the plaintexts and digests to search for, and the CRC-32C checksums.
fn forbidden_patterns(batches: &[Batch]) -> (ForbiddenPatterns, BTreeSet<u32>) {
    let mut needles = ForbiddenPatterns::default();
    let mut checksums = BTreeSet::new();
    needles.add_encoded("the marker", PLAINTEXT_MARKER.as_bytes());
    needles.add_encoded("the name of the stream", STREAM.as_bytes());
    let mut digest = |needles: &mut ForbiddenPatterns, name: &str, bytes: &[u8]| {
        needles.add_encoded(&format!("SHA-256 of {name}"), &Sha256::digest(bytes));
        checksums.insert(crc32c::crc32c(bytes));
    };
    for batch in batches {
        digest(&mut needles, "the records of a batch", &batch.records);
        digest(&mut needles, "a batch", &batch.encode());
        for record in batch.iter() {
            let (_, record) = record.unwrap();
            digest(&mut needles, "a value", &record.value);
            digest(&mut needles, "a record", &record.encode_to_vec());
            if !record.value.starts_with(PLAINTEXT_MARKER.as_bytes()) {
                needles.add("a value", &record.value[..16]);
            }
        }
    }
    (needles, checksums)
}

#[tokio::test]
async fn the_object_store_reveals_nothing() {
    let mut env = TestEnv::bootstrap(TestEnvOptions::default(), &[STREAM])
        .await
        .unwrap();
    for _ in 0..APPENDS {
        env.api.append(STREAM, &generate_records()).await.unwrap();
    }
    env.api.ship(STREAM).await.unwrap();
    let locations = env.api.locations(STREAM).await.unwrap();
    let batches = read(&env).await.unwrap();
    assert_eq!(batches.len(), APPENDS);
    env.running.writer.take().unwrap().kill().await.unwrap();

    let (mut needles, checksums) = forbidden_patterns(&batches);
    // The needles must be found in the WAL. Otherwise the scan might be searching for the wrong
    // bytes.
    let log = read_files_recursively(&env.data());
    let in_log: BTreeSet<&str> = log.values().flat_map(|bytes| needles.find(bytes)).collect();
    assert!(
        in_log.contains("the marker") && in_log.contains("a value"),
        "{in_log:?}"
    );

    let stored = read_files_recursively(&env.dir.join("objects"));
    let chunks: Vec<&Vec<u8>> = filter_by_extension(&stored, ".chunk");
    let content = ChunkContent {
        batches: batches.iter().map(Batch::encode).collect(),
    };
    needles.add_encoded(
        "SHA-256 of everything",
        &Sha256::digest(content.encode_to_vec()),
    );
    needles.add_encoded("the KEK", &env.kek);
    let stream_keys = stream_keys(&log, &env.kek);
    assert!(
        !stream_keys.is_empty(),
        "no stream key was found in the log"
    );
    let mut chunk_keys = 0;
    for key in &stream_keys {
        needles.add_encoded("a stream key", key);
        for chunk in &chunks {
            if let Some(key) = unwrap_key(key, &chunk[WRAPPED_CHUNK_KEY]) {
                needles.add_encoded("a chunk key", &key);
                chunk_keys += 1;
            }
        }
    }
    assert_eq!(
        chunk_keys,
        chunks.len(),
        "not every chunk key was unwrapped"
    );
    for location in &locations {
        needles.add_encoded("an encryption key", &location.encryption_key);
        needles.add_encoded("a MAC key", &location.mac_key);
    }
    assert_eq!(locations.len(), chunks.len());
    assert!(chunks.len() > 1, "{:?}", stored.keys());
    assert_eq!(
        filter_by_extension(&stored, ".pyk").len(),
        1,
        "{:?}",
        stored.keys()
    );

    let bytes: usize = stored.values().map(Vec::len).sum();
    for (path, object) in &stored {
        assert_eq!(needles.find(object), BTreeSet::new(), "{path}");
        assert!(needles.find(path.as_bytes()).is_empty(), "{path}");
    }
    for chunk in &chunks {
        assert_eq!(find_checksums(chunk, &checksums), Vec::<u32>::new());
    }
    log_line(&format!(
        "scan: {} objects ({} chunks), {bytes} bytes, {} needles, 0 found",
        stored.len(),
        chunks.len(),
        needles.len() + checksums.len()
    ));
}

fn filter_by_extension<'a>(
    files: &'a BTreeMap<String, Vec<u8>>,
    extension: &str,
) -> Vec<&'a Vec<u8>> {
    files
        .iter()
        .filter(|(path, _)| path.ends_with(extension))
        .map(|(_, bytes)| bytes)
        .collect()
}

#[test]
fn planted_secret_is_found_in_every_encoding() {
    let mut secret = [0; 32];
    SystemEntropy.fill(&mut secret);
    let mut needles = ForbiddenPatterns::default();
    needles.add_encoded("the secret", &secret);
    let forms = [
        ("the secret", secret.to_vec()),
        ("the secret in hex", hex::encode(secret).into_bytes()),
        (
            "the secret in HEX",
            hex::encode(secret).to_uppercase().into_bytes(),
        ),
        ("the secret in base64", base64(&secret).into_bytes()),
    ];
    for (name, form) in forms {
        for offset in [0, 1, 7, 100] {
            let object = [&vec![0; offset], &form[..], b"end"].concat();
            assert_eq!(needles.find(&object), BTreeSet::from([name]), "{offset}");
        }
        let mut changed = form.clone();
        changed[20] ^= 1;
        assert_eq!(needles.find(&changed), BTreeSet::new(), "{name}");
    }
}

#[test]
fn planted_checksum_is_found() {
    let checksum = crc32c::crc32c(b"a record");
    let checksums = BTreeSet::from([checksum]);
    let mut chunk = vec![0; HEADER_LEN + 2 * ROW_LEN];
    chunk[FRAME_COUNT].copy_from_slice(&2_u32.to_le_bytes());
    assert_eq!(find_checksums(&chunk, &checksums), Vec::<u32>::new());
    for offset in [0, 116, HEADER_LEN, HEADER_LEN + ROW_LEN + 28] {
        for bytes in [checksum.to_le_bytes(), checksum.to_be_bytes()] {
            let mut planted = chunk.clone();
            planted[offset..offset + 4].copy_from_slice(&bytes);
            assert_eq!(find_checksums(&planted, &checksums), [checksum], "{offset}");
        }
    }
}
