//! A test bucket with the objects that a Writer would have stored.

mod chain;
mod findings;
mod reading;

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use pyramid_protocol::{Batch, Offset, StreamId};
use pyramid_runtime::{Entropy, SeededEntropy};

use super::{
    Error, Finding, FindingKind, Note, NoteKind, OffsetSpan, Options, Report, StreamLabel,
    VerifyProgress,
    chain::{ExpectedStream, ReferencedChunk, WriterView},
    verify,
};
use crate::{
    chunk::{ChunkIdentity, DIGEST_START, SealedChunk, fixture::batch, seal},
    cluster_file::{self, ClusterFile, ClusterHolder},
    cluster_id::ClusterId,
    key_object::{KeyObject, Origin},
    keys::{Keks, StreamKey},
    object_names::ObjectNames,
    object_store::{MemoryStore, ObjectKey, ObjectStore},
};

const CLUSTER: ClusterId = ClusterId::new([0xc1; 16]);
const EPOCH: u32 = 3;

/// The number of records in each chunk of [`TestBucket::with_two_streams`].
const CHUNK_RECORDS: u64 = 10;

struct TestBucket {
    store: Arc<MemoryStore>,
    names: ObjectNames,
    keks: Keks,
    entropy: SeededEntropy,
    streams: BTreeMap<&'static str, TestStream>,
}

struct TestStream {
    id: StreamId,
    name: &'static str,
    key: StreamKey,
    key_object: ObjectKey,
    /// The shipped chunks, in order.
    chunks: Vec<SealedChunk>,
}

impl TestStream {
    fn label(&self) -> StreamLabel {
        StreamLabel { id: self.id, name: Some(self.name.to_owned()) }
    }

    fn key(&self, chunk: usize) -> &ObjectKey {
        self.chunks[chunk].key()
    }

    fn expected_stream(&self) -> ExpectedStream {
        let heads: Vec<_> = self.chunks.iter().map(head).collect();
        ExpectedStream {
            name: self.name.to_owned(),
            first_offset: heads.first().map_or(Offset::START, |head| head.base_offset),
            shipped_offset: heads.last().map_or(Offset::START, |head| head.next_offset),
            heads,
        }
    }
}

fn head(chunk: &SealedChunk) -> ReferencedChunk {
    let chunk = chunk.chunk_ref();
    ReferencedChunk {
        base_offset: Offset::new(chunk.base_offset),
        next_offset: Offset::new(chunk.next_offset),
        head_sha256: chunk.head_sha256.as_ref().try_into().unwrap(),
    }
}

fn keks(id: &str, seed: u64) -> Keks {
    Keks::parse(&Keks::generate(id, &SeededEntropy::new(seed))).unwrap()
}

/// Builds two-record batches from offset `base`, with increasing times.
fn batches(base: u64, records: u64) -> Vec<Batch> {
    let value = |offset: u64| format!("record {offset} of a stream ").repeat(3);
    let batch = |base| batch(base, 1_000 + base, &[value(base), value(base + 1)]);
    (base..base + records).step_by(2).map(batch).collect()
}

impl TestBucket {
    async fn new() -> Self {
        let store = Arc::new(MemoryStore::new());
        let names = ObjectNames::new("dev/a", CLUSTER).unwrap();
        let file = ClusterFile {
            cluster_id: CLUSTER,
            epoch: EPOCH,
            incarnation: [7; 16],
            holder: ClusterHolder { place: [8; 32], running: true, term: None },
            challenger: None,
        };
        cluster_file::create(store.as_ref(), &names, &file).await.unwrap();
        let (keks, entropy) = (keks("k1", 1), SeededEntropy::new(2));
        Self { store, names, keks, entropy, streams: BTreeMap::new() }
    }

    /// Creates a bucket with four chunks of `orders` and two of `clicks`.
    async fn with_two_streams() -> Self {
        let mut bucket = Self::new().await;
        bucket.add_stream("orders", 77);
        bucket.add_stream("clicks", 5);
        for _ in 0..4 {
            bucket.ship("orders");
        }
        for _ in 0..2 {
            bucket.ship("clicks");
        }
        bucket
    }

    fn add_stream(&mut self, name: &'static str, id: u64) {
        let id = StreamId::new(id).unwrap();
        let key = StreamKey::random(&self.entropy);
        let key_object = self.put_key_object(id, name, &key);
        self.streams.insert(name, TestStream { id, name, key, key_object, chunks: Vec::new() });
    }

    fn put_key_object(&self, id: StreamId, name: &str, key: &StreamKey) -> ObjectKey {
        let object = KeyObject {
            stream_id: id,
            name: name.to_owned(),
            key: key.clone(),
            settings: None,
            origin: Origin::default(),
        };
        let bytes = object.seal(CLUSTER, &self.keks, &self.entropy);
        let object_key = self.names.key_object(id, self.entropy.u64());
        self.store.tamper(&object_key, bytes);
        object_key
    }

    /// Ships the next chunk of a stream.
    fn ship(&mut self, name: &'static str) {
        let base = u64::try_from(self.streams[name].chunks.len()).unwrap() * CHUNK_RECORDS;
        let sealed = self.seal(name, &batches(base, CHUNK_RECORDS), |_| {});
        self.put(&sealed);
        self.streams.get_mut(name).unwrap().chunks.push(sealed);
    }

    /// Seals batches as the stream's next chunk, after applying `change` to its identity.
    fn seal<'a>(
        &'a self,
        name: &str,
        batches: &[Batch],
        change: impl FnOnce(&mut ChunkIdentity<'a>),
    ) -> SealedChunk {
        let stream = &self.streams[name];
        let digest_before = stream.chunks.last().map_or(DIGEST_START, SealedChunk::digest_after);
        let mut identity = ChunkIdentity {
            names: &self.names,
            epoch: EPOCH,
            stream_id: stream.id,
            intent: 100 + batches[0].base_offset.get(),
            generation: 0,
            stream_key: &stream.key,
            digest_before,
        };
        change(&mut identity);
        seal(&identity, batches, &self.entropy).unwrap()
    }

    /// Seals a chunk of `orders` again, as a second upload attempt would.
    fn reseal(&self, chunk: usize) -> SealedChunk {
        let original = &self.streams["orders"].chunks[chunk];
        let batches = batches(original.chunk_ref().base_offset, CHUNK_RECORDS);
        self.seal("orders", &batches, |identity| identity.digest_before = original.digest_before())
    }

    fn put(&self, sealed: &SealedChunk) {
        self.store.tamper(sealed.key(), sealed.bytes().clone());
    }

    async fn delete(&self, key: &ObjectKey) {
        self.store.delete(key).await.unwrap();
    }

    fn bytes(&self, key: &ObjectKey) -> Bytes {
        let objects = self.store.objects();
        objects.into_iter().find(|(found, _)| found == key).unwrap().1
    }

    fn flip_bit(&self, key: &ObjectKey, at: usize) {
        let mut bytes = self.bytes(key).to_vec();
        bytes[at] ^= 1;
        self.store.tamper(key, bytes.into());
    }

    fn writer(&self) -> Options {
        let streams =
            self.streams.values().map(|stream| (stream.id, stream.expected_stream())).collect();
        Options { writer: Some(WriterView { streams }), ..Options::default() }
    }

    async fn verify(&self) -> Report {
        self.verify_with(&Options::default()).await.unwrap()
    }

    async fn verify_with(&self, options: &Options) -> Result<Report, Error> {
        let store = Arc::clone(&self.store) as Arc<dyn ObjectStore>;
        let mut ignore = |_: VerifyProgress| {};
        verify(store, &self.names, &self.keks, options, &mut ignore).await
    }

    /// Builds the expected finding for an object of a stream.
    fn finding(
        &self,
        kind: FindingKind,
        object: Option<&ObjectKey>,
        stream: &str,
        offsets: Option<OffsetSpan>,
    ) -> Finding {
        Finding {
            kind,
            object: object.map(ToString::to_string),
            stream: Some(self.streams[stream].label()),
            offsets,
        }
    }

    fn note(
        &self,
        kind: NoteKind,
        object: Option<&ObjectKey>,
        stream: &str,
        offsets: Option<OffsetSpan>,
    ) -> Note {
        Note {
            kind,
            object: object.map(ToString::to_string),
            stream: Some(self.streams[stream].label()),
            offsets,
        }
    }
}

fn span(from: u64, to: u64) -> Option<OffsetSpan> {
    Some(OffsetSpan { from: Offset::new(from), to: Some(Offset::new(to)) })
}

fn span_from(from: u64) -> Option<OffsetSpan> {
    Some(OffsetSpan { from: Offset::new(from), to: None })
}

/// Maps each stream name to its chunk count, record count, first offset and next offset.
fn counts(report: &Report) -> BTreeMap<String, (u64, u64, u64, u64)> {
    let count = |stream: &crate::verify::StreamTotal| {
        let (first, next) = (stream.first_offset.get(), stream.next_offset.get());
        (stream.name.clone().unwrap(), (stream.chunks, stream.records, first, next))
    };
    report.streams.iter().map(count).collect()
}
