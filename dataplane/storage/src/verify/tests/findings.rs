//! Each test corrupts a bucket and checks the exact findings.

use bytes::Bytes;
use pyramid_protocol::Offset;
use pyramid_runtime::Entropy;
use sha2::{Digest, Sha256};

use super::{CHUNK_RECORDS, CLUSTER, EPOCH, TestBucket, batches, counts, keks, span, span_from};
use crate::{
    chunk::{Chunk, ChunkHeader, DIGEST_START, HEADER_LEN},
    cluster_id::ClusterId,
    frame,
    keys::StreamKey,
    object_names::ObjectNames,
    object_store::ObjectKey,
    sealed_object::{self, ObjectIdentity},
    verify::{Finding, FindingKind, NoteKind, Options, StreamLabel, StreamTotal},
};

#[tokio::test]
async fn clean_bucket_reports_only_totals() {
    let bucket = TestBucket::with_two_streams().await;
    let report = bucket.verify().await;
    let objects = bucket.store.objects();
    let total = |name: &str| {
        let stream = &bucket.streams[name];
        let refs = || stream.chunks.iter().map(|chunk| chunk.chunk_ref());
        let chunks = u64::try_from(stream.chunks.len()).unwrap();
        StreamTotal {
            stream_id: stream.id,
            name: Some(name.to_owned()),
            first_offset: Offset::START,
            next_offset: Offset::new(chunks * CHUNK_RECORDS),
            chunks,
            records: chunks * CHUNK_RECORDS,
            stored_bytes: refs().map(|chunk| chunk.total_len).sum(),
            plain_bytes: refs().map(|chunk| chunk.plain_bytes).sum(),
        }
    };
    assert_eq!(report.streams, [total("clicks"), total("orders")]);
    assert_eq!((report.cluster_id, report.epoch), (CLUSTER, Some(EPOCH)));
    assert_eq!(report.objects, u64::try_from(objects.len()).unwrap());
    let bytes: usize = objects.iter().map(|(_, bytes)| bytes.len()).sum();
    assert_eq!(report.bytes, u64::try_from(bytes).unwrap());
    assert_eq!((report.findings, report.notes), (Vec::new(), Vec::new()));
    assert_eq!((report.finding_count, report.note_count), (0, 0));
}

/// The start positions of all fields in a one-frame chunk: the header (with both version bytes),
/// the table row, the MAC and the ciphertext.
const FIELDS: [usize; 36] = [
    0, 8, 9, 10, 12, 16, 32, 36, 40, 48, 56, 64, 68, 72, 80, 84, 85, 86, 88, 96, 104, 112, 120,
    160, 192, 224, 256, 264, 272, 276, 280, 284, 288, 304, 336, 368,
];

/// The chunk tests cover every individual bit.
#[tokio::test]
async fn flipped_bit_in_any_field_yields_one_finding() {
    let bucket = TestBucket::with_two_streams().await;
    let key = bucket.streams["orders"].key(1).clone();
    let good = bucket.bytes(&key);
    for at in FIELDS.into_iter().chain([good.len() - 1]) {
        bucket.flip_bit(&key, at);
        let report = bucket.verify().await;
        // A changed version, codec or cipher could also come from a newer build.
        let is_version = (8..10).contains(&at) || at == 84 || at == 85;
        let kind = if is_version { FindingKind::UnknownVersion } else { FindingKind::Damaged };
        // The damaged range ends at the next chunk, regardless of what the unauthenticated head
        // claims.
        let expected = bucket.finding(kind, Some(&key), "orders", span(10, 20));
        assert_eq!(report.findings, [expected], "byte {at}");
        let counts = counts(&report);
        assert_eq!((counts["orders"], counts["clicks"]), ((3, 30, 0, 40), (2, 20, 0, 20)));
        assert_eq!(report.notes, []);
        bucket.store.tamper(&key, good.clone());
    }
    assert!(bucket.verify().await.is_clean());
}

#[tokio::test]
async fn truncated_or_extended_chunk_is_damaged() {
    let bucket = TestBucket::with_two_streams().await;
    let key = bucket.streams["orders"].key(1).clone();
    let good = bucket.bytes(&key);
    let cuts = [0, 1, HEADER_LEN, HEADER_LEN + 80, HEADER_LEN + 112, good.len() - 1];
    let mut changed: Vec<_> = cuts.map(|len| good.slice(..len)).to_vec();
    changed.push([&good[..], b"x"].concat().into());
    for bytes in changed {
        let len = bytes.len();
        bucket.store.tamper(&key, bytes);
        let found = bucket.verify().await.findings;
        let expected = bucket.finding(FindingKind::Damaged, Some(&key), "orders", span(10, 20));
        assert_eq!(found, [expected], "{len} of {} bytes", good.len());
    }
}

#[tokio::test]
async fn end_of_damaged_last_chunk_needs_an_authentic_head() {
    let bucket = TestBucket::with_two_streams().await;
    let key = bucket.streams["orders"].key(3).clone();
    let good = bucket.bytes(&key);
    for (at, offsets) in [(good.len() - 1, span(30, 40)), (0, span_from(30))] {
        bucket.flip_bit(&key, at);
        let found = bucket.verify().await.findings;
        assert_eq!(found, [bucket.finding(FindingKind::Damaged, Some(&key), "orders", offsets)]);
        bucket.store.tamper(&key, good.clone());
    }
}

#[tokio::test]
async fn deleted_middle_chunk_is_a_missing_range() {
    let bucket = TestBucket::with_two_streams().await;
    bucket.delete(bucket.streams["orders"].key(1)).await;
    let report = bucket.verify().await;
    assert_eq!(
        report.findings,
        [bucket.finding(FindingKind::Missing, None, "orders", span(10, 20))]
    );
    assert_eq!(counts(&report)["orders"], (3, 30, 0, 40));
    bucket.delete(bucket.streams["orders"].key(2)).await;
    let report = bucket.verify().await;
    assert_eq!(
        report.findings,
        [bucket.finding(FindingKind::Missing, None, "orders", span(10, 30))]
    );
}

#[tokio::test]
async fn adjacent_missing_and_damaged_chunks_are_distinguished() {
    let bucket = TestBucket::with_two_streams().await;
    let (one, two) = (bucket.streams["orders"].key(1), bucket.streams["orders"].key(2));
    bucket.delete(one).await;
    bucket.flip_bit(two, 0);
    let missing = bucket.finding(FindingKind::Missing, None, "orders", span(10, 20));
    let damaged = bucket.finding(FindingKind::Damaged, Some(two), "orders", span(20, 30));
    assert_eq!(bucket.verify().await.findings, [missing, damaged]);
}

#[tokio::test]
async fn missing_start_is_a_note_and_missing_end_is_undetected() {
    let bucket = TestBucket::with_two_streams().await;
    bucket.delete(bucket.streams["orders"].key(0)).await;
    bucket.delete(bucket.streams["clicks"].key(1)).await;
    let report = bucket.verify().await;
    assert!(report.is_clean());
    assert_eq!(report.notes, [bucket.note(NoteKind::StartsLater, None, "orders", span(0, 10))]);
    assert_eq!(counts(&report)["orders"], (3, 30, 10, 40));
    assert_eq!(counts(&report)["clicks"], (1, 10, 0, 10));
}

#[tokio::test]
async fn swapped_chunks_are_both_misplaced() {
    let bucket = TestBucket::with_two_streams().await;
    let (one, two) = (bucket.streams["orders"].key(1), bucket.streams["orders"].key(2));
    let (first, second) = (bucket.bytes(one), bucket.bytes(two));
    bucket.store.tamper(one, second);
    bucket.store.tamper(two, first);
    let expected = [
        bucket.finding(FindingKind::Misplaced, Some(one), "orders", span(10, 20)),
        bucket.finding(FindingKind::Misplaced, Some(two), "orders", span(20, 30)),
    ];
    assert_eq!(bucket.verify().await.findings, expected);
}

#[tokio::test]
async fn substituted_chunk_is_classified_by_its_origin() {
    let bucket = TestBucket::with_two_streams().await;
    let key = bucket.streams["orders"].key(1).clone();
    let other_stream = bucket.bytes(bucket.streams["clicks"].key(1));
    let intent = bucket.seal("orders", &batches(10, 10), |identity| {
        identity.digest_before = bucket.streams["orders"].chunks[1].digest_before();
        identity.intent = 1;
    });
    let other_names = ObjectNames::new("dev/a", ClusterId::new([0xc2; 16])).unwrap();
    let cluster = bucket.seal("orders", &batches(10, 10), |identity| {
        identity.names = &other_names;
    });
    let unrelated_key = StreamKey::random(&bucket.entropy);
    let unrelated = bucket.seal("orders", &batches(10, 10), |identity| {
        identity.names = &other_names;
        identity.stream_key = &unrelated_key;
    });
    let unknown_key = bucket.seal("orders", &batches(10, 10), |identity| {
        identity.stream_key = &unrelated_key;
    });
    for (what, bytes, kind) in [
        ("another stream", other_stream, FindingKind::Misplaced),
        ("another intent", intent.bytes().clone(), FindingKind::Misplaced),
        ("another cluster under the same key", cluster.bytes().clone(), FindingKind::Misplaced),
        ("another cluster", unrelated.bytes().clone(), FindingKind::Foreign),
        ("another key", unknown_key.bytes().clone(), FindingKind::Damaged),
    ] {
        bucket.store.tamper(&key, bytes);
        let found = bucket.verify().await.findings;
        assert_eq!(found, [bucket.finding(kind, Some(&key), "orders", span(10, 20))], "{what}");
    }
}

#[tokio::test]
async fn chunk_from_another_history_breaks_the_chain() {
    let bucket = TestBucket::with_two_streams().await;
    let stream = &bucket.streams["orders"];
    let before = stream.chunks[1].digest_before();
    let good = bucket.reseal(1);
    let other = bucket.seal("orders", &batches(10, 10), |identity| {
        identity.digest_before = [9; 32];
    });
    let mut late = batches(10, 10);
    for batch in &mut late {
        batch.append_time_ms = 1_000;
    }
    let late = bucket.seal("orders", &late, |identity| {
        identity.digest_before = before;
    });
    let old_epoch = bucket.seal("orders", &batches(10, 10), |identity| {
        identity.digest_before = before;

        identity.epoch = EPOCH - 1;
    });
    bucket.delete(stream.key(1)).await;
    // As a control, verify that an identical resealed chunk is accepted.
    bucket.put(&good);
    assert!(bucket.verify().await.is_clean());
    bucket.delete(good.key()).await;
    let third = stream.key(2).clone();
    for (what, sealed, breaks_next) in [
        ("a different starting digest", other, true),
        ("decreasing times", late, true),
        ("an older epoch", old_epoch, false),
    ] {
        bucket.put(&sealed);
        let report = bucket.verify().await;
        let mut expected = vec![bucket.finding(
            FindingKind::BrokenChain,
            Some(sealed.key()),
            "orders",
            span(10, 20),
        )];
        if breaks_next {
            // The chunk ends with a different digest, so the next chunk does not link up either.
            expected.push(bucket.finding(
                FindingKind::BrokenChain,
                Some(&third),
                "orders",
                span(20, 30),
            ));
        }
        assert_eq!(report.findings, expected, "{what}");
        bucket.delete(sealed.key()).await;
    }
}

#[tokio::test]
async fn first_chunk_must_start_with_the_initial_digest() {
    let mut bucket = TestBucket::new().await;
    bucket.add_stream("orders", 77);
    let other = bucket.seal("orders", &batches(0, 10), |identity| {
        assert_eq!(identity.digest_before, DIGEST_START);
        identity.digest_before = [9; 32];
    });
    bucket.put(&other);
    let found = bucket.verify().await.findings;
    let expected =
        bucket.finding(FindingKind::BrokenChain, Some(other.key()), "orders", span(0, 10));
    assert_eq!(found, [expected]);
}

#[tokio::test]
async fn wrong_digest_under_a_valid_mac_is_damage() {
    let bucket = TestBucket::with_two_streams().await;
    let stream = &bucket.streams["orders"];
    let key = stream.key(3).clone();
    let good = bucket.bytes(&key);
    let reseal = |change: fn(&mut ChunkHeader)| {
        let chunk = Chunk::open("chunk", &stream.key, &good).unwrap();
        let mut header = chunk.header().clone();
        change(&mut header);
        let keys = stream.key.unwrap(1, &header.wrapped_key).unwrap().frame_keys("chunk");
        let row = frame::FrameRow::decode(&good[HEADER_LEN..HEADER_LEN + 80], 1 << 20).unwrap();
        let mut bytes = header.seal_head(&[row], &stream.key, &keys);
        bytes.extend_from_slice(&good[HEADER_LEN + 80 + 32..]);
        Bytes::from(bytes)
    };
    assert_eq!(
        Sha256::digest(reseal(|_| {})),
        Sha256::digest(&good),
        "the unmodified input must be accepted"
    );
    bucket.store.tamper(&key, reseal(|header| header.masked_digests.after = [9; 32]));
    let found = bucket.verify().await.findings;
    assert_eq!(found, [bucket.finding(FindingKind::Damaged, Some(&key), "orders", span(30, 40))]);
}

#[tokio::test]
async fn unrecognised_object_names_are_reported() {
    let bucket = TestBucket::with_two_streams().await;
    let root = bucket.names.root_prefix();
    let chunk = bucket.streams["orders"].key(1).to_string();
    let mut expected = Vec::new();
    for name in [
        format!("{root}notes.txt"),
        format!("{root}c/readme"),
        chunk.replace(".pyc", ".bak"),
        format!("{root}k/1.pyk"),
        format!("{root}s/1.pys"),
    ] {
        bucket.store.tamper(&name.parse().unwrap(), Bytes::from_static(b"hello"));
        let object = Some(name);
        expected.push(Finding { kind: FindingKind::Foreign, object, stream: None, offsets: None });
    }
    expected.sort_by(|a, b| a.object.cmp(&b.object));
    assert_eq!(bucket.verify().await.findings, expected);
    // With a stream filter, only objects among that stream's chunks are reported.
    let one = Options { streams: vec!["orders".to_owned()], ..Options::default() };
    let report = bucket.verify_with(&one).await.unwrap();
    expected.retain(|found| found.object.as_ref().is_some_and(|key| key.ends_with(".bak")));
    assert_eq!((report.findings.len(), &report.findings), (1, &expected));
    assert_eq!(counts(&report).keys().collect::<Vec<_>>(), ["orders"]);
    // Objects outside the cluster's prefix are ignored.
    bucket.store.tamper(&"dev/a/other".parse().unwrap(), Bytes::new());
    assert_eq!(bucket.verify().await.finding_count, 5);
}

#[tokio::test]
async fn cluster_file_is_verified() {
    let bucket = TestBucket::with_two_streams().await;
    let key = bucket.names.cluster_file();
    let good = String::from_utf8(bucket.bytes(&key).to_vec()).unwrap();
    let own = CLUSTER.to_string();
    for (text, kind) in [
        (good.replace("\"format\":2", "\"format\":1"), FindingKind::UnknownVersion),
        (good.replace(&own, &own.replace("c1", "c2")), FindingKind::Foreign),
        (good.replace('}', ""), FindingKind::Damaged),
        (String::new(), FindingKind::Damaged),
    ] {
        assert_ne!(text, good);
        bucket.store.tamper(&key, text.into());
        let report = bucket.verify().await;
        let object = Some(key.to_string());
        let expected = Finding { kind, object, stream: None, offsets: None };
        assert_eq!((report.findings, report.epoch), (vec![expected], None));
    }
    bucket.delete(&key).await;
    let report = bucket.verify().await;
    assert_eq!(report.findings[0].kind, FindingKind::MissingClusterFile);
    assert_eq!((report.finding_count, counts(&report).len()), (1, 2));
}

#[tokio::test]
async fn cluster_without_objects_is_an_error() {
    let bucket = TestBucket::with_two_streams().await;
    let names = ObjectNames::new("dev/b", CLUSTER).unwrap();
    let other = TestBucket { names, keks: keks("k1", 1), ..bucket };
    let error = other.verify_with(&Options::default()).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        format!("no objects found under dev/b/{CLUSTER}/; check the prefix and the cluster id")
    );
}

#[tokio::test]
async fn random_bytes_are_reported_as_damage() {
    let bucket = TestBucket::with_two_streams().await;
    let mut count = 0;
    for (key, bytes) in bucket.store.objects() {
        if key != bucket.names.cluster_file() {
            let mut random = bytes.to_vec();
            bucket.entropy.fill(&mut random);
            bucket.store.tamper(&key, random.into());
            count += u64::from(key.as_str().ends_with(".pyk"));
        }
    }
    let report = bucket.verify().await;
    // Chunks are not reported individually when their key object is damaged.
    assert_eq!(report.finding_count, count);
    assert!(report.findings.iter().all(|finding| finding.kind == FindingKind::Damaged));
}

#[tokio::test]
async fn wrong_key_file_is_distinguished_from_damage() {
    let bucket = TestBucket::with_two_streams().await;
    for (id, is_known) in [("k1", true), ("k2", false)] {
        let other = TestBucket { keks: keks(id, 9), ..TestBucket::with_two_streams().await };
        let report = other.verify().await;
        let wrong = |stream: &str| {
            let stream = &other.streams[stream];
            Finding {
                kind: FindingKind::WrongKek { kek_id: "k1".to_owned(), is_known },
                object: Some(stream.key_object.to_string()),
                stream: Some(StreamLabel { id: stream.id, name: None }),
                offsets: None,
            }
        };
        assert_eq!(report.findings, [wrong("clicks"), wrong("orders")]);
    }
    // If the KEK opens other objects, a failure is reported as damage. The wrapped key is at byte
    // 104.
    let key = bucket.streams["orders"].key_object.clone();
    for at in [0, 20, 104, 150, bucket.bytes(&key).len() - 1] {
        bucket.flip_bit(&key, at);
        let report = bucket.verify().await;
        let [found] = &report.findings[..] else { panic!("{at}: {:?}", report.findings) };
        let kind = if at == 20 { FindingKind::Foreign } else { FindingKind::Damaged };
        assert_eq!((&found.kind, &found.object), (&kind, &Some(key.to_string())), "byte {at}");
        // The other stream is unaffected.
        assert_eq!(report.streams.len(), 1);
        bucket.flip_bit(&key, at);
    }
    assert!(bucket.verify().await.is_clean());
}

#[tokio::test]
async fn older_kek_still_opens_its_objects() {
    let bucket = TestBucket::with_two_streams().await;
    let line = |id: &str, seed| {
        let text = crate::keys::Keks::generate(id, &pyramid_runtime::SeededEntropy::new(seed));
        text.lines().last().unwrap().to_owned()
    };
    let both = crate::keys::Keks::parse(&format!("{}\n{}", line("k1", 1), line("k2", 5))).unwrap();
    let rotated = TestBucket { keks: both, ..bucket };
    assert!(rotated.verify().await.is_clean());
}

#[tokio::test]
async fn missing_key_object_is_reported_once() {
    let bucket = TestBucket::with_two_streams().await;
    bucket.delete(&bucket.streams["orders"].key_object).await;
    let report = bucket.verify().await;
    let orders = StreamLabel { id: bucket.streams["orders"].id, name: None };
    let expected = Finding {
        kind: FindingKind::MissingKey,
        object: None,
        stream: Some(orders),
        offsets: span_from(0),
    };
    assert_eq!(report.findings, [expected]);
    assert_eq!(counts(&report).len(), 1);
    let unknown = Options { streams: vec!["orders".to_owned()], ..Options::default() };
    let error = bucket.verify_with(&unknown).await.unwrap_err();
    assert!(error.to_string().ends_with("belongs to stream \"orders\""), "{error}");
}

#[tokio::test]
async fn page_of_a_newer_key_generation_is_not_damaged() {
    use pyramid_protocol::pb::stored::v1::ChunkRef;

    let bucket = TestBucket::with_two_streams().await;
    let (stream_id, entropy) = (bucket.streams["orders"].id, &bucket.entropy);
    let newer = bucket.streams["orders"].key.clone().rotate(entropy).unwrap();
    let chunks = [ChunkRef { next_offset: 10, key_generation: 2, ..ChunkRef::default() }];
    let (bytes, page) =
        crate::index_page::seal(CLUSTER, stream_id, 1, &chunks, &newer, entropy).unwrap();
    let (last_offset, r) = (Offset::new(9), page.r);
    let name = crate::object_names::PageName { stream_id, last_offset, intent: 1, r };
    bucket.store.tamper(&bucket.names.page(&name), bytes);
    let kinds: Vec<_> = bucket.verify().await.findings.into_iter().map(|it| it.kind).collect();
    assert_eq!(kinds, [FindingKind::MissingKey]);
}

#[tokio::test]
async fn chunk_needs_a_key_object_with_its_generation() {
    let mut bucket = TestBucket::with_two_streams().await;
    let orders = bucket.streams.get_mut("orders").unwrap();
    let leaked = orders.key.clone();
    orders.key = orders.key.clone().rotate(&bucket.entropy).unwrap();
    bucket.ship("orders");
    let orders = &bucket.streams["orders"];
    let missing =
        bucket.finding(FindingKind::MissingKey, Some(orders.key(4)), "orders", span(40, 50));
    assert_eq!(bucket.verify().await.findings, [missing]);

    bucket.put_key_object(orders.id, "orders", &orders.key);
    bucket.delete(&orders.key_object).await;
    let report = bucket.verify().await;
    assert_eq!((counts(&report)["orders"], report.is_clean()), ((5, 50, 0, 50), true));

    let forged = bucket.seal("orders", &batches(50, 10), |it| it.stream_key = &leaked);
    bucket.put(&forged);
    let broken =
        bucket.finding(FindingKind::BrokenChain, Some(forged.key()), "orders", span(50, 60));
    assert_eq!(bucket.verify().await.findings, [broken]);
}

#[tokio::test]
async fn one_valid_key_object_is_enough() {
    let bucket = TestBucket::with_two_streams().await;
    let orders = &bucket.streams["orders"];
    let second = bucket.put_key_object(orders.id, "orders", &orders.key);
    let report = bucket.verify().await;
    assert!(report.is_clean());
    let extra: Vec<_> = report.notes.iter().map(|note| note.kind.clone()).collect();
    assert_eq!(extra, [NoteKind::Extra]);
    for bad in [&orders.key_object, &second] {
        bucket.flip_bit(bad, 150);
        let report = bucket.verify().await;
        let kind = NoteKind::BadExtra { problem: FindingKind::Damaged };
        assert_eq!(report.notes, [bucket.note(kind, Some(bad), "orders", None)]);
        assert!(report.is_clean());
        bucket.flip_bit(bad, 150);
    }
    // An additional valid key object with a different key is harmless.
    let wrong = bucket.put_key_object(orders.id, "orders", &StreamKey::random(&bucket.entropy));
    bucket.delete(&second).await;
    assert!(bucket.verify().await.is_clean());
    bucket.delete(&orders.key_object).await;
    let report = bucket.verify().await;
    assert!(report.findings.iter().all(|finding| finding.kind == FindingKind::Damaged));
    assert_eq!(report.finding_count, 4, "{wrong}: no key can open the chunks");
}

#[tokio::test]
async fn substituted_or_newer_key_object_is_reported() {
    let bucket = TestBucket::with_two_streams().await;
    let key = bucket.streams["orders"].key_object.clone();
    let other = bucket.bytes(&bucket.streams["clicks"].key_object);
    bucket.store.tamper(&key, other);
    assert_eq!(bucket.verify().await.findings[0].kind, FindingKind::Misplaced);
    let mut newer = bucket.bytes(&key).to_vec();
    newer[8] = 2;
    bucket.store.tamper(&key, newer.into());
    assert_eq!(bucket.verify().await.findings[0].kind, FindingKind::UnknownVersion);
}

fn snapshot(bucket: &TestBucket, cluster_id: ClusterId, len: usize) -> (ObjectKey, Bytes) {
    let name =
        ObjectIdentity { kind: sealed_object::ObjectKind::Snapshot, cluster_id, ident: [500, 2] };
    let mut content = vec![0; len];
    bucket.entropy.fill(&mut content);
    let bytes = sealed_object::seal(&name, &content, &bucket.keks, &bucket.entropy).unwrap();
    let key = bucket.names.snapshot(3, 500, 2, 5);
    (key, bytes)
}

#[tokio::test]
async fn snapshots_are_verified_completely() {
    let bucket = TestBucket::with_two_streams().await;
    // The snapshot spans several pieces.
    let (key, good) = snapshot(&bucket, CLUSTER, 5 << 20);
    bucket.store.tamper(&key, good.clone());
    let report = bucket.verify().await;
    assert_eq!((report.findings, report.notes), (Vec::new(), Vec::new()));
    let flipped = |at: usize| {
        let mut bytes = good.to_vec();
        bytes[at] ^= 1;
        Bytes::from(bytes)
    };
    let other_cluster = snapshot(&bucket, ClusterId::new([0xc2; 16]), 100).1;
    let wrong = FindingKind::WrongKek { kek_id: "k1".to_owned(), is_known: true };
    for (what, bytes, kind) in [
        ("the magic bytes", flipped(0), FindingKind::Damaged),
        ("the wrapped key", flipped(110), wrong),
        ("the first frame", flipped(good.len() / 9), FindingKind::Damaged),
        ("the last byte", flipped(good.len() - 1), FindingKind::Damaged),
        ("truncation", good.slice(..good.len() - 1), FindingKind::Damaged),
        ("nothing", Bytes::new(), FindingKind::Damaged),
        ("another cluster", other_cluster, FindingKind::Foreign),
        ("another kind", flipped(12), FindingKind::Damaged),
        ("an unknown kind", flipped(13), FindingKind::UnknownVersion),
    ] {
        bucket.store.tamper(&key, bytes);
        let object = Some(key.to_string());
        let expected = Finding { kind, object, stream: None, offsets: None };
        assert_eq!(bucket.verify().await.findings, [expected], "{what}");
    }
    // Store the snapshot under the key of another log index.
    let other: ObjectKey = key.as_str().replace("0500-", "0501-").parse().unwrap();
    bucket.delete(&key).await;
    bucket.store.tamper(&other, good);
    assert_eq!(bucket.verify().await.findings[0].kind, FindingKind::Damaged);
}
