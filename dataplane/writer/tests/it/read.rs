//! Tests that read live records, chunks, both together, and records that are moving into chunks.
//! The last one covers the recovery point that `GetStream` reports.

use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::limits::CHUNK_VERSIONS_MAX;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{ChunkRef, ChunksReplaced};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::read_request::Start;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{Reason, Refusal};
use pyramid_protocol::{Batch, Offset};
use pyramid_runtime::Threads;
use pyramid_storage::Fetcher;
use pyramid_storage::chunk::{ChunkReader, READABLE_VERSIONS, StartPosition as ChunkStart};
use pyramid_writer::member::MemberPhase;
use pyramid_writer::task::Task::{Archiver, Checkpointer, Shipper};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Streaming;

use crate::harness::{DEADLINE, Writer, append, offsets, read, values};
use crate::machine::Machine;

/// The test data: nine records in four batches.
const APPENDS: [&[&str]; 4] = [&["0", "1"], &["2"], &["3", "4", "5", "6"], &["7", "8"]];

async fn append_test_data(writer: &mut Writer) -> Vec<pb::Appended> {
    writer.put_stream("a").await;
    let mut appended = Vec::new();
    for values in APPENDS {
        appended.push(writer.append("a", values).await);
    }
    appended
}

fn expected_values_from(from: u64) -> Vec<(u64, String)> {
    (from..9)
        .map(|offset| (offset, offset.to_string()))
        .collect()
}

pub(crate) fn batches(items: &[Item]) -> Vec<Batch> {
    let mut found = Vec::new();
    for item in items {
        if let Item::Batches(batches) = item {
            found.extend(
                batches
                    .batches
                    .iter()
                    .map(|bytes| Batch::decode(bytes.clone()).unwrap()),
            );
        }
    }
    found
}

pub(crate) fn expect_refusal(items: &[Item]) -> &Refusal {
    match items {
        [Item::Refused(refusal)] => refusal,
        other => panic!("not refused: {other:?}"),
    }
}

#[track_caller]
fn assert_refused(items: &[Item], reason: Reason, detail: Detail) {
    let refusal = expect_refusal(items);
    assert_eq!((refusal.reason(), &refusal.detail), (reason, &Some(detail)));
}

fn start_offset(items: &[Item]) -> u64 {
    match items.first() {
        Some(Item::Start(start)) => start.position.unwrap().offset,
        other => panic!("no start: {other:?}"),
    }
}

/// Reads from every offset and checks the result.
async fn check_reads(writer: &mut Writer) {
    for from in 0..=9 {
        let items = writer.read(read("a", from)).await;
        assert_eq!(start_offset(&items), from);
        assert_eq!(
            items.iter().flat_map(values).collect::<Vec<_>>(),
            expected_values_from(from)
        );
        let caught_up = Item::CaughtUp(pb::CaughtUp { next_offset: 9 });
        assert_eq!(items.iter().filter(|item| **item == caught_up).count(), 1);
        assert_eq!(items.last(), Some(&caught_up));
    }
}

#[tokio::test(start_paused = true)]
async fn reads_match_across_live_and_shipped_records() {
    let (_machine, mut writer) = Machine::bootstrapped(&[Shipper]).await;
    let appended = append_test_data(&mut writer).await;
    check_reads(&mut writer).await;
    let live = batches(&writer.read(read("a", 0)).await);
    let lens: Vec<_> = live
        .iter()
        .map(|batch| (batch.base_offset.get(), batch.record_count))
        .collect();
    assert_eq!(lens, [(0, 2), (2, 1), (3, 4), (7, 2)]);
    let times: Vec<_> = live.iter().map(|batch| batch.append_time_ms).collect();
    assert_eq!(
        times,
        appended
            .iter()
            .map(|response| response.append_time_ms)
            .collect::<Vec<_>>()
    );

    writer.seal("a").await;
    check_reads(&mut writer).await;
    assert_eq!(batches(&writer.read(read("a", 0)).await), live);

    // A read that starts inside a batch shortens only that batch.
    let inside = batches(&writer.read(read("a", 4)).await);
    let skipped = live[2].clone().skip_to(Offset::new(4)).unwrap();
    assert_eq!(inside, [skipped, live[3].clone()]);

    writer.append("a", &["9"]).await;
    let items = writer.read(read("a", 5)).await;
    let expected: Vec<_> = (5..10).map(|offset| (offset, offset.to_string())).collect();
    assert_eq!(items.iter().flat_map(values).collect::<Vec<_>>(), expected);
    writer.stop().await;
}

async fn check_limits(writer: &mut Writer) {
    let read_with = |max_records, max_bytes| pb::ReadRequest {
        max_records,
        max_bytes,
        ..read("a", 0)
    };
    let sizes: Vec<u64> = batches(&writer.read(read("a", 0)).await)
        .iter()
        .map(|b| b.encoded_len() as u64)
        .collect();
    let two = sizes[0] + sizes[1];
    for (records, bytes, expected) in [
        (1, 0, 1),
        (2, 0, 1),
        (3, 0, 2),
        (6, 0, 2),
        (7, 0, 3),
        (9, 0, 4),
        (0, 1, 1),
        (0, two - 1, 1),
        (0, two, 2),
        (2, two, 1),
    ] {
        let items = writer.read(read_with(records, bytes)).await;
        assert_eq!(
            batches(&items).len(),
            expected,
            "{records} records, {bytes} bytes"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn read_limits_return_whole_batches_and_at_least_one() {
    let (_machine, mut writer) = Machine::bootstrapped(&[Shipper]).await;
    append_test_data(&mut writer).await;
    check_limits(&mut writer).await;
    writer.seal("a").await;
    check_limits(&mut writer).await;
    writer.stop().await;
}

async fn check_starts(writer: &mut Writer, appended: &[pb::Appended]) {
    for response in appended {
        for time_ms in response.append_time_ms.saturating_sub(1)..=response.append_time_ms + 1 {
            let since = appended
                .iter()
                .find(|response| response.append_time_ms >= time_ms);
            let expected = since.map_or(9, |response| response.first_offset.unwrap());
            let start = Some(Start::TimeMs(time_ms));
            let items = writer
                .read(pb::ReadRequest {
                    start,
                    ..read("a", 0)
                })
                .await;
            assert_eq!(
                start_offset(&items),
                expected,
                "since {time_ms} of {appended:?}"
            );
            assert_eq!(
                items.iter().flat_map(values).collect::<Vec<_>>(),
                expected_values_from(expected)
            );
        }
    }
    for (count, expected) in [(0, 9), (1, 8), (5, 4), (9, 0), (100, 0)] {
        let start = Some(Start::LastRecords(count));
        let items = writer
            .read(pb::ReadRequest {
                start,
                ..read("a", 0)
            })
            .await;
        assert_eq!(start_offset(&items), expected);
        assert_eq!(
            items.iter().flat_map(values).collect::<Vec<_>>(),
            expected_values_from(expected)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn read_starts_at_a_time_or_relative_to_the_end() {
    let (_machine, mut writer) = Machine::bootstrapped(&[Shipper]).await;
    let appended = append_test_data(&mut writer).await;
    check_starts(&mut writer, &appended).await;
    writer.seal("a").await;
    check_starts(&mut writer, &appended).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn read_of_unavailable_records_reports_the_reason() {
    let (_machine, mut writer) = Machine::bootstrapped(&[Shipper]).await;
    append_test_data(&mut writer).await;
    let id = writer.info("a").await.stream_id;
    let items = writer.read(read("a", 10)).await;
    assert_refused(&items, Reason::AheadOfStream, Detail::NextOffset(9));
    assert_eq!(writer.trim("a", 4).await, Ok(4));
    assert_eq!(
        writer.trim("a", 2).await,
        Ok(4),
        "a trim never moves backwards"
    );
    assert_eq!(
        writer.trim("a", 10).await.unwrap_err().reason(),
        Reason::AheadOfStream
    );
    let items = writer.read(read("a", 3)).await;
    assert_refused(&items, Reason::Trimmed, Detail::FirstOffset(4));
    let whole = pb::ReadRequest {
        start: None,
        ..read("a", 0)
    };
    let items = writer.read(whole.clone()).await;
    assert_eq!(
        items.iter().flat_map(values).collect::<Vec<_>>(),
        expected_values_from(4)
    );
    writer.seal("a").await;
    let items = writer.read(whole).await;
    assert_eq!(
        items.iter().flat_map(values).collect::<Vec<_>>(),
        expected_values_from(4)
    );
    assert_eq!(
        expect_refusal(&writer.read(read("a", 3)).await).reason(),
        Reason::Trimmed
    );

    let of_later_epoch = pb::ReadRequest {
        epoch: Some(1),
        ..read("a", 4)
    };
    let items = writer.read(of_later_epoch).await;
    assert_eq!(
        (
            expect_refusal(&items).reason(),
            expect_refusal(&items).retry
        ),
        (Reason::EpochUnknown, false)
    );
    assert_eq!(
        expect_refusal(&writer.read(read("missing", 0)).await).reason(),
        Reason::NotFound
    );
    assert_eq!(
        expect_refusal(&writer.read(read("", 0)).await).reason(),
        Reason::Invalid
    );
    writer.delete_stream("a").await;
    assert_eq!(
        expect_refusal(&writer.read(read("a", 4)).await).reason(),
        Reason::NotFound
    );
    let new_id = writer.put_stream("a").await.stream_id;
    assert_ne!(new_id, id);
    let items = writer
        .read(pb::ReadRequest {
            stream_id: Some(id),
            ..read("a", 0)
        })
        .await;
    assert_refused(&items, Reason::StreamRecreated, Detail::NewStreamId(new_id));
    writer.stop().await;
}

async fn next(items: &mut Streaming<pb::ReadResponse>) -> Option<Item> {
    let item = timeout(DEADLINE, items.message())
        .await
        .expect("an item arrives");
    item.unwrap().map(|response| response.item.unwrap())
}

#[tokio::test(start_paused = true)]
async fn following_read_continues_until_stream_is_deleted() {
    let (_machine, mut writer) = Machine::bootstrapped(&[Shipper]).await;
    append_test_data(&mut writer).await;
    let request = pb::ReadRequest {
        follow: true,
        ..read("a", 9)
    };
    let mut items = writer.calls.read(request).await.unwrap().into_inner();
    assert!(matches!(next(&mut items).await, Some(Item::Start(_))));
    let caught_up = Item::CaughtUp(pb::CaughtUp { next_offset: 9 });
    assert_eq!(next(&mut items).await, Some(caught_up));
    for offset in 9..12 {
        writer.append("a", &["x"]).await;
        let item = next(&mut items).await.unwrap();
        assert_eq!(
            values(&item),
            [(offset, "x".to_owned())],
            "CaughtUp comes once"
        );
        writer.seal("a").await;
    }
    writer.delete_stream("a").await;
    match next(&mut items).await {
        Some(Item::Refused(refusal)) => assert_eq!(refusal.reason(), Reason::NotFound),
        other => panic!("{other:?}"),
    }
    assert_eq!(next(&mut items).await, None);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn following_read_is_notified_of_shutdown() {
    let (_machine, mut writer) = Machine::bootstrapped(&[]).await;
    append_test_data(&mut writer).await;
    let request = pb::ReadRequest {
        follow: true,
        ..read("a", 9)
    };
    let mut items = writer.calls.read(request).await.unwrap().into_inner();
    assert!(matches!(next(&mut items).await, Some(Item::Start(_))));
    assert!(matches!(next(&mut items).await, Some(Item::CaughtUp(_))));
    let stopped = writer.stop();
    let last = async {
        let last = next(&mut items).await;
        assert_eq!(next(&mut items).await, None);
        last
    };
    match tokio::join!(stopped, last).1 {
        Some(Item::Refused(refusal)) => {
            assert_eq!(
                (refusal.reason(), refusal.retry),
                (Reason::Unavailable, true)
            );
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn read_ends_before_a_batch_that_exceeds_its_window() {
    let (_machine, mut writer) = Machine::with_stream_a(&[Shipper], &[]).await;
    for values in APPENDS {
        writer.append("a", values).await;
    }
    let all = batches(&writer.read(read("a", 0)).await);
    let lens: Vec<_> = all.iter().map(|batch| batch.encoded_len() as u64).collect();
    let moved = |offset, next_batch_bytes| {
        Item::ContinueAt(pb::ContinueAt {
            offset,
            next_batch_bytes,
        })
    };
    for is_shipped in [false, true] {
        if is_shipped {
            writer.seal("a").await;
        }
        for (window_bytes, count, last) in [
            (lens[0] - 1, 0, moved(0, lens[0])),
            (lens[0] + lens[1] - 1, 1, moved(2, lens[1])),
            (lens[0] + lens[1], 2, moved(3, lens[2])),
            (
                lens.iter().sum(),
                4,
                Item::CaughtUp(pb::CaughtUp { next_offset: 9 }),
            ),
        ] {
            let items = writer
                .read(pb::ReadRequest {
                    window_bytes,
                    ..read("a", 0)
                })
                .await;
            assert_eq!(
                (&batches(&items)[..], items.last()),
                (&all[..count], Some(&last))
            );
        }
    }
    writer.append("a", APPENDS[1]).await;
    let request = pb::ReadRequest {
        window_bytes: 1 << 20,
        chunk_versions: READABLE_VERSIONS.to_vec(),
        ..read("a", 0)
    };
    let items = writer.read(request).await;
    assert!(matches!(items[1], Item::Chunk(_)));
    assert_eq!(items[2..], [moved(9, lens[1])]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn read_returns_16_usable_locations_then_moved() {
    let (machine, mut writer) = Machine::with_stream_a(&[Shipper], &[]).await;
    for offset in 0..18 {
        writer.append("a", &[&offset.to_string()]).await;
        writer.seal("a").await;
    }
    writer.append("a", &["18"]).await;
    let located = |from| pb::ReadRequest {
        chunk_versions: READABLE_VERSIONS.to_vec(),
        ..read("a", from)
    };
    let items = writer.read(located(0)).await;
    assert_eq!(items.len(), 18);
    assert_eq!(
        items.last(),
        Some(&Item::ContinueAt(pb::ContinueAt {
            offset: 16,
            next_batch_bytes: 0
        }))
    );
    let store = Arc::clone(&machine.store);
    let fetcher = Fetcher::new()
        .with_memory(store)
        .with_threads(Threads::Inline);
    for (offset, item) in (0..16).zip(&items[1..17]) {
        let Item::Chunk(location) = item else {
            panic!("{item:?}")
        };
        assert_eq!(
            (location.base_offset, location.next_offset),
            (offset, offset + 1)
        );
        let start = ChunkStart::Offset(Offset::new(offset));
        let mut reader = ChunkReader::located(&fetcher, location.clone(), start);
        let batches = reader.next().await.unwrap().unwrap();
        let batches = pb::ReadBatches {
            batches: batches.iter().map(Batch::encode).collect(),
        };
        assert_eq!(
            values(&Item::Batches(batches)),
            [(offset, offset.to_string())]
        );
        assert_eq!(reader.next().await.unwrap(), None);
    }
    let items = writer.read(located(16)).await;
    assert!(
        matches!(items[1..3], [Item::Chunk(_), Item::Chunk(_)]),
        "{items:?}"
    );
    assert_eq!(values(&items[3]), [(18, "18".to_owned())]);
    assert_eq!(items[4], Item::CaughtUp(pb::CaughtUp { next_offset: 19 }));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn chunks_of_other_versions_are_read_by_the_writer() {
    let (_machine, mut writer) = Machine::with_stream_a(&[Shipper], &[]).await;
    for values in APPENDS {
        writer.append("a", values).await;
        writer.seal("a").await;
    }
    let naming = |count| pb::ReadRequest {
        chunk_versions: vec![99; count],
        ..read("a", 1)
    };
    let items = writer.read(naming(CHUNK_VERSIONS_MAX)).await;
    assert_eq!(
        items.iter().flat_map(values).collect::<Vec<_>>(),
        expected_values_from(1)
    );
    assert_eq!(items, writer.read(naming(0)).await);
    let items = writer.read(naming(CHUNK_VERSIONS_MAX + 1)).await;
    let expected = Refusal::new(Reason::Invalid, "a read may name at most 16 chunk versions");
    assert_eq!(items, [Item::Refused(expected)]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn locations_and_batches_alternate_with_the_version() {
    let (machine, writer) = Machine::with_stream_a(&[Shipper], &[]).await;
    writer.stop().await;
    let (phase, phases) = watch::channel(MemberPhase::default());
    let config = machine.dir.config(&[]);
    let mut writer = machine
        .start_with(config, |environment| environment.phase = phase)
        .await;
    for offset in 0..5 {
        writer.ship("a", &offset.to_string()).await;
    }
    // Two references claim version 99. Their chunks do not open, but a location does not need that.
    let MemberPhase::Serving(member) = phases.borrow().clone() else {
        panic!("not serving")
    };
    let name = "a".parse().unwrap();
    let stream = member
        .view
        .read(|state, _| Arc::clone(state.stream_by_name(&name).unwrap()));
    let mut chunks: Vec<ChunkRef> = stream.chunks.iter().cloned().collect();
    for number in [1, 3] {
        chunks[number].version = 99;
    }
    let stream_id = stream.id.get();
    let index_revision = stream.index_revision;
    let replaced = ChunksReplaced {
        stream_id,
        index_revision,
        chunks,
        ..Default::default()
    };
    member
        .appender
        .command(Command::ChunksReplaced(replaced))
        .await
        .unwrap();

    let items = writer
        .read(pb::ReadRequest {
            chunk_versions: vec![99],
            ..read("a", 0)
        })
        .await;
    assert_eq!(items.len(), 7, "{items:?}");
    for (offset, item) in (0..5_u64).zip(&items[1..]) {
        if offset % 2 == 0 {
            assert_eq!(values(item), [(offset, offset.to_string())]);
        } else {
            let Item::Chunk(location) = item else {
                panic!("{item:?}")
            };
            assert_eq!((location.base_offset, location.version), (offset, 99));
        }
    }
    assert_eq!(items[6], Item::CaughtUp(pb::CaughtUp { next_offset: 5 }));
    drop((member, phases));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn reads_are_contiguous_while_records_move_into_chunks() {
    const COUNT: u64 = 300;
    let (_machine, mut writer) = Machine::bootstrapped(&[Shipper]).await;
    let settings = pb::StreamSettings {
        chunk_bytes: 300,
        chunk_age_ms: 1,
        ..Default::default()
    };
    writer.put_stream_with("a", settings).await;
    let mut session = writer.session().await;
    let appends = async {
        for number in 0..COUNT {
            let response = session.append(append("a", &[&number.to_string()])).await;
            assert_eq!(offsets(response), (number, number + 1));
        }
    };
    let request = pb::ReadRequest {
        follow: true,
        ..read("a", 0)
    };
    let mut items = writer.calls.read(request).await.unwrap().into_inner();
    let follow = async {
        let mut seen = Vec::new();
        while (seen.len() as u64) < COUNT {
            seen.extend(values(&next(&mut items).await.unwrap()));
        }
        seen
    };
    let expected = |from, to| {
        (from..to)
            .map(|n: u64| (n, n.to_string()))
            .collect::<Vec<_>>()
    };
    let reads = async {
        let mut from = 0;
        let mut reads = 0_u32;
        while from < COUNT || reads < 3 {
            let seen = writer.values("a", from / 2).await;
            let next = seen.last().map_or(from, |last| last.0 + 1);
            assert_eq!(seen, expected(from / 2, next));
            from = from.max(next);
            reads += 1;
            // This lets the next flush complete.
            sleep(Duration::from_millis(1)).await;
        }
        reads
    };
    let ((), seen, reads) = tokio::join!(appends, follow, reads);
    assert_eq!(seen, expected(0, COUNT));
    let info = writer.wait_until_shipped("a").await;
    assert!(
        info.chunk_count > 2,
        "too few chunks: {reads} reads, {info:?}"
    );
    assert_eq!(writer.values("a", 0).await, expected(0, COUNT));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn recovery_point_does_not_wait_for_the_archiver() {
    let flags = ["--chunk-age", "1s"];
    let (mut machine, mut writer) = Machine::with_stream_a(&[Archiver, Checkpointer], &flags).await;
    // A snapshot is published in this time, so the append is the first change after it.
    sleep(Duration::from_secs(10)).await;
    let appended = writer.append("a", &["x"]).await;
    writer.stop().await;

    // Without an archiver, the leader knows only that the snapshot's entries are archived.
    machine.tasks = &[];
    let mut writer = machine.start(&flags).await;
    assert_eq!(
        writer.info("a").await.recovery_point_ms,
        appended.append_time_ms
    );
    sleep(Duration::from_secs(1)).await;
    writer.put_stream("later").await;
    assert_eq!(
        writer.info("a").await.recovery_point_ms,
        appended.append_time_ms
    );
    writer.stop().await;

    // A read-only replica never leads, and must not report that everything is archived.
    let writer = machine.start(&["--read-only"]).await;
    assert_eq!(
        writer.info("a").await.recovery_point_ms,
        appended.append_time_ms
    );
    writer.stop().await;
}
