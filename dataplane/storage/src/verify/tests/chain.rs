//! Tests chain selection with overlapping chunks and with a Writer's view.

use std::sync::Arc;

use pyramid_protocol::Offset;

use super::{EPOCH, TestBucket, batches, counts, head, span, span_from};
use crate::verify::{
    Finding, FindingKind, Note, NoteKind, Options, StreamLabel,
    chain::{ExpectedStream, fold_runs},
    objects::{KeyTable, StoreReader, VerifyContext, check_chunk},
};

#[tokio::test]
async fn duplicate_upload_is_extra() {
    let bucket = TestBucket::with_two_streams().await;
    let again = bucket.reseal(1);
    bucket.put(&again);
    let report = bucket.verify().await;
    assert!(report.is_clean());
    let [note] = &report.notes[..] else { panic!("{:?}", report.notes) };
    assert_eq!((&note.kind, note.offsets), (&NoteKind::Extra, span(10, 20)));
    assert_eq!(counts(&report)["orders"], (4, 40, 0, 40));
    // Either copy of the chunk is sufficient on its own.
    for key in [bucket.streams["orders"].key(1), again.key()] {
        let bytes = bucket.bytes(key);
        bucket.delete(key).await;
        let report = bucket.verify().await;
        assert!(report.is_clean() && report.notes.is_empty());
        bucket.store.tamper(key, bytes);
    }
}

#[tokio::test]
async fn truncated_duplicate_is_only_a_note() {
    let bucket = TestBucket::with_two_streams().await;
    let again = bucket.reseal(1);
    let bytes = again.bytes();
    for (len, offsets) in [(bytes.len() - 1, span(10, 20)), (256, span(10, 20))] {
        bucket.store.tamper(again.key(), bytes.slice(..len));
        let report = bucket.verify().await;
        let kind = NoteKind::BadExtra { problem: FindingKind::Damaged };
        assert_eq!(report.notes, [bucket.note(kind, Some(again.key()), "orders", offsets)]);
        assert!(report.is_clean(), "{len}: {:?}", report.findings);
    }
    // If both copies are damaged, one is a finding and the other a note.
    bucket.store.tamper(again.key(), bytes.slice(..bytes.len() - 1));
    let own = bucket.streams["orders"].key(1).clone();
    bucket.flip_bit(&own, bucket.bytes(&own).len() - 1);
    let report = bucket.verify().await;
    assert_eq!((report.finding_count, report.note_count), (1, 1));
    assert_eq!(
        (&report.findings[0].kind, report.findings[0].offsets),
        (&FindingKind::Damaged, span(10, 20))
    );
}

#[tokio::test]
async fn older_epoch_is_extra_even_if_it_reaches_further() {
    let mut bucket = TestBucket::new().await;
    bucket.add_stream("orders", 77);
    let first = bucket.seal("orders", &batches(0, 10), |identity| identity.epoch = EPOCH - 1);
    bucket.put(&first);
    bucket.streams.get_mut("orders").unwrap().chunks.push(first);
    // The old history continued further, but the new one branches off after the first chunk.
    let old = bucket.seal("orders", &batches(10, 30), |identity| identity.epoch = EPOCH - 1);
    bucket.put(&old);
    bucket.ship("orders");
    let report = bucket.verify().await;
    assert!(report.is_clean(), "{:?}", report.findings);
    let note = bucket.note(NoteKind::Extra, Some(old.key()), "orders", span(10, 40));
    assert_eq!(report.notes, [note]);
    assert_eq!(counts(&report)["orders"], (2, 20, 0, 20));
}

#[tokio::test]
async fn path_that_reaches_furthest_is_chosen() {
    let mut bucket = TestBucket::new().await;
    bucket.add_stream("orders", 77);
    let large = bucket.seal("orders", &batches(0, 14), |_| {});
    bucket.put(&large);
    bucket.ship("orders");
    bucket.ship("orders");
    let report = bucket.verify().await;
    assert!(report.is_clean());
    let note = bucket.note(NoteKind::Extra, Some(large.key()), "orders", span(0, 14));
    assert_eq!(report.notes, [note]);
    assert_eq!(counts(&report)["orders"], (2, 20, 0, 20));
    // Without the second small chunk, the large one reaches furthest and is chosen.
    bucket.delete(bucket.streams["orders"].key(1)).await;
    let report = bucket.verify().await;
    assert!(report.is_clean());
    assert_eq!(counts(&report)["orders"], (1, 14, 0, 14));
}

#[tokio::test]
async fn unlinked_overlapping_chunk_is_reported() {
    let bucket = TestBucket::with_two_streams().await;
    let overlap = bucket.seal("orders", &batches(36, 10), |identity| {
        identity.digest_before = [9; 32];
    });
    bucket.put(&overlap);
    let report = bucket.verify().await;
    let expected =
        bucket.finding(FindingKind::BrokenChain, Some(overlap.key()), "orders", span(36, 46));
    assert_eq!(report.findings, [expected]);
    assert_eq!(counts(&report)["orders"], (4, 40, 0, 40));
}

#[tokio::test]
async fn leftover_of_trimmed_range_needs_the_writer_view() {
    let bucket = TestBucket::with_two_streams().await;
    // Cleanup may delete trimmed chunks in any order. Without the Writer's view, the gap looks like
    // data loss.
    bucket.delete(bucket.streams["orders"].key(1)).await;
    let mut options = bucket.writer();
    let writer = options.writer.as_mut().unwrap();
    let expected = writer.streams.get_mut(&bucket.streams["orders"].id).unwrap();
    expected.heads.drain(..2);
    expected.first_offset = Offset::new(25);
    let report = bucket.verify_with(&options).await.unwrap();
    assert!(report.is_clean(), "{:?}", report.findings);
    let first = bucket.streams["orders"].key(0);
    let note = bucket.note(NoteKind::Extra, Some(first), "orders", span(0, 10));
    assert_eq!(report.notes, [note]);
    assert_eq!(counts(&report)["orders"], (2, 20, 20, 40));
    assert_eq!(bucket.verify().await.finding_count, 1);
}

#[tokio::test]
async fn bucket_matching_the_writer_view_is_clean() {
    let bucket = TestBucket::with_two_streams().await;
    let report = bucket.verify_with(&bucket.writer()).await.unwrap();
    assert!(report.is_clean() && report.notes.is_empty());
    assert_eq!(report, bucket.verify().await);
}

#[tokio::test]
async fn each_missing_referenced_chunk_is_reported() {
    for (chunk, offsets) in [(0, span(0, 10)), (1, span(10, 20)), (3, span(30, 40))] {
        let bucket = TestBucket::with_two_streams().await;
        let key = bucket.streams["orders"].key(chunk).clone();
        bucket.delete(&key).await;
        let report = bucket.verify_with(&bucket.writer()).await.unwrap();
        let expected = bucket.finding(FindingKind::Missing, None, "orders", offsets);
        assert_eq!(report.findings, [expected], "chunk {chunk}");
        assert_eq!(report.notes, [], "chunk {chunk}");
    }
    // A completely missing stream is reported, with or without its key object.
    let bucket = TestBucket::with_two_streams().await;
    for chunk in &bucket.streams["orders"].chunks {
        bucket.delete(chunk.key()).await;
    }
    let expected = bucket.finding(FindingKind::Missing, None, "orders", span(0, 40));
    let report = bucket.verify_with(&bucket.writer()).await.unwrap();
    assert_eq!(report.findings, std::slice::from_ref(&expected));
    bucket.delete(&bucket.streams["orders"].key_object).await;
    let report = bucket.verify_with(&bucket.writer()).await.unwrap();
    assert_eq!(report.findings, [expected]);
}

#[tokio::test]
async fn duplicate_upload_does_not_replace_referenced_chunk() {
    let bucket = TestBucket::with_two_streams().await;
    let again = bucket.reseal(3);
    bucket.put(&again);
    let note = bucket.note(NoteKind::Extra, Some(again.key()), "orders", span(30, 40));
    let report = bucket.verify_with(&bucket.writer()).await.unwrap();
    assert!(report.is_clean());
    assert_eq!(report.notes, std::slice::from_ref(&note));
    bucket.delete(bucket.streams["orders"].key(3)).await;
    let report = bucket.verify_with(&bucket.writer()).await.unwrap();
    let missing = bucket.finding(FindingKind::Missing, None, "orders", span(30, 40));
    assert_eq!((report.findings, report.notes), (vec![missing], vec![note]));
}

#[tokio::test]
async fn damaged_referenced_chunk_is_not_reported_as_missing() {
    for at in [0, 100, 300] {
        let bucket = TestBucket::with_two_streams().await;
        let key = bucket.streams["orders"].key(3).clone();
        bucket.flip_bit(&key, at);
        let report = bucket.verify_with(&bucket.writer()).await.unwrap();
        let expected = bucket.finding(FindingKind::Damaged, Some(&key), "orders", span(30, 40));
        assert_eq!(report.findings, [expected], "byte {at}");
    }
}

#[tokio::test]
async fn uncommitted_upload_is_extra() {
    let mut bucket = TestBucket::with_two_streams().await;
    let options = bucket.writer();
    bucket.ship("orders");
    let report = bucket.verify_with(&options).await.unwrap();
    let key = bucket.streams["orders"].key(4);
    assert!(report.is_clean());
    assert_eq!(report.notes, [bucket.note(NoteKind::Extra, Some(key), "orders", span(40, 50))]);
    assert_eq!(counts(&report)["orders"], (4, 40, 0, 40));
}

#[tokio::test]
async fn unknown_streams_are_verified_alone_or_noted_as_deleted() {
    let bucket = TestBucket::with_two_streams().await;
    let orders = bucket.streams["orders"].id;
    let mut options = bucket.writer();
    options.writer.as_mut().unwrap().streams.remove(&orders);
    bucket.delete(bucket.streams["orders"].key(1)).await;
    let report = bucket.verify_with(&options).await.unwrap();
    assert_eq!(
        report.findings,
        [bucket.finding(FindingKind::Missing, None, "orders", span(10, 20))]
    );
    // Deleting a stream removes its key objects, then its chunks.
    bucket.delete(&bucket.streams["orders"].key_object).await;
    let report = bucket.verify_with(&options).await.unwrap();
    let stream = Some(StreamLabel { id: orders, name: None });
    let kind = NoteKind::DeletedStream;
    let note = Note { kind, object: None, stream: stream.clone(), offsets: span_from(0) };
    assert!(report.is_clean());
    assert_eq!(report.notes, [note]);
    // If the Writer still has the stream, its key is reported as missing.
    let report = bucket.verify_with(&bucket.writer()).await.unwrap();
    let stream = Some(bucket.streams["orders"].label());
    let kind = FindingKind::MissingKey;
    let expected = Finding { kind, object: None, stream, offsets: span_from(0) };
    assert_eq!(report.findings, [expected]);
}

#[tokio::test]
async fn stream_without_shipped_records_is_clean() {
    let mut bucket = TestBucket::with_two_streams().await;
    bucket.add_stream("empty", 9);
    let mut options = bucket.writer();
    let empty = bucket.streams["empty"].expected_stream();
    assert_eq!((empty.first_offset, empty.heads.len()), (empty.shipped_offset, 0));
    let report = bucket.verify_with(&options).await.unwrap();
    assert!(report.is_clean());
    assert_eq!(counts(&report)["empty"], (0, 0, 0, 0));
    // As a control, one shipped record is reported as missing.
    let shipped = ExpectedStream { shipped_offset: Offset::new(1), ..empty };
    let id = bucket.streams["empty"].id;
    options.writer.as_mut().unwrap().streams.insert(id, shipped);
    let report = bucket.verify_with(&options).await.unwrap();
    assert_eq!(report.findings, [bucket.finding(FindingKind::Missing, None, "empty", span(0, 1))]);
}

#[tokio::test]
async fn chunk_with_a_different_head_hash_is_missing() {
    let bucket = TestBucket::with_two_streams().await;
    let orders = &bucket.streams["orders"];
    let mut options = bucket.writer();
    let expected = options.writer.as_mut().unwrap().streams.get_mut(&orders.id).unwrap();
    assert_eq!(expected.heads[2], head(&orders.chunks[2]));
    expected.heads[2].head_sha256[0] ^= 1;
    let report = bucket.verify_with(&options).await.unwrap();
    assert_eq!(
        report.findings,
        [bucket.finding(FindingKind::Missing, None, "orders", span(20, 30))]
    );
}

#[tokio::test]
async fn runs_of_good_chunks_are_folded_around_findings() {
    let mut bucket = TestBucket::new().await;
    bucket.add_stream("orders", 77);
    (0..40).for_each(|_| bucket.ship("orders"));
    let orders = &bucket.streams["orders"];
    bucket.delete(orders.key(10)).await;
    bucket.flip_bit(orders.key(20), bucket.bytes(orders.key(20)).len() - 1);
    bucket.put(&bucket.reseal(30));
    for options in [Options::default(), bucket.writer()] {
        let report = bucket.verify_with(&options).await.unwrap();
        let expected = [
            bucket.finding(FindingKind::Missing, None, "orders", span(100, 110)),
            bucket.finding(FindingKind::Damaged, Some(orders.key(20)), "orders", span(200, 210)),
        ];
        assert_eq!(report.findings, expected);
        assert_eq!(report.notes.iter().map(|it| it.offsets).collect::<Vec<_>>(), [span(300, 310)]);
        assert_eq!(counts(&report)["orders"], (38, 380, 0, 400));
    }

    let keys = KeyTable::open(Vec::new(), &bucket.names, &bucket.keks);
    let store = StoreReader::new(Arc::clone(&bucket.store) as _);
    let (names, keks) = (bucket.names.clone(), bucket.keks.clone());
    let (context, mut candidates) = (VerifyContext { store, names, keks, keys }, Vec::new());
    for key in orders.chunks.iter().map(|chunk| chunk.key().clone()) {
        let name = bucket.names.parse_chunk(&key).unwrap();
        candidates.extend(check_chunk(&context, key, name).await);
    }
    let folded = fold_runs(candidates, None).into_iter().map(|it| it.info.unwrap().chunk_count);
    assert_eq!(folded.collect::<Vec<_>>(), [1, 9, 1, 8, 1, 1, 17, 1]);
}

#[tokio::test]
async fn missing_chunk_is_outdated_only_if_the_writer_has_dropped_it() {
    let bucket = TestBucket::with_two_streams().await;
    let (id, earlier) = (bucket.streams["orders"].id, bucket.writer().writer.unwrap());
    let finding = bucket.finding(FindingKind::Missing, None, "orders", span(10, 30));
    let is_outdated = |change: &dyn Fn(&mut ExpectedStream)| {
        let mut later = earlier.clone();
        change(later.streams.get_mut(&id).unwrap());
        earlier.is_outdated(&finding, &later)
    };
    let merge = |stream: &mut ExpectedStream, count: usize| {
        stream.heads[0].next_offset = stream.heads[count - 1].next_offset;
        stream.heads.drain(1..count);
    };
    let trim = |stream: &mut ExpectedStream, count: usize| {
        stream.heads.drain(..count);
        stream.first_offset = stream.heads[0].base_offset;
    };
    assert!(!is_outdated(&|_| {}));
    assert_eq!([2, 3].map(|count| is_outdated(&|it| merge(it, count))), [false, true]);
    assert_eq!([2, 3].map(|count| is_outdated(&|it| trim(it, count))), [false, true]);
    assert!(!is_outdated(&|it| it.heads.clear()), "the page of these chunks is lost");
}
