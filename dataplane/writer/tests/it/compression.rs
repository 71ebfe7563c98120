//! Tests of appends that arrive as a zstd frame.

use bytes::Bytes;
use pyramid_protocol::compression::Frame;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::{self as pb, Effect, Reason};
use pyramid_protocol::{Records, StoredBatch};
use pyramid_writer::task::Task::Shipper;

use crate::conditions::{conditional, wait_for};
use crate::harness::{Writer, append, offsets, read, refusal_kind, wait_until};
use crate::machine::Machine;
use crate::ops::{scrape, wait_for_metric};

/// Returns 20 values of about 1 KB each, which compress well.
pub(crate) fn texts(name: &str) -> Vec<String> {
    (0..20)
        .map(|number| format!("{name} {number:.>1000}"))
        .collect()
}

pub(crate) fn compressed(mut request: pb::AppendRequest) -> pb::AppendRequest {
    request.compress();
    assert!(
        request.records.is_empty(),
        "the records must be compressible"
    );
    request
}

/// Returns an append of these values to the stream `a`.
pub(crate) fn plain(values: &[String]) -> pb::AppendRequest {
    Records::from_values(values).unwrap().request("a")
}

/// Reads the stream `a` like a client that accepts frames.
async fn stored_batches(writer: &mut Writer, request: pb::ReadRequest) -> Vec<StoredBatch> {
    let items = writer
        .read(pb::ReadRequest {
            accept_compressed: true,
            ..request
        })
        .await;
    let batches = items.into_iter().flat_map(|item| {
        if let Item::Batches(batches) = item {
            batches.batches
        } else {
            Vec::new()
        }
    });
    batches
        .map(|bytes| StoredBatch::decode(bytes).unwrap())
        .collect()
}

#[tokio::test(start_paused = true)]
async fn frame_reaches_only_readers_that_accept_it() {
    let (mut machine, mut writer) = Machine::with_stream_a(&[Shipper], &[]).await;
    let texts = texts("a");
    let mut session = writer.session().await;
    let request = compressed(plain(&texts));
    assert_eq!(offsets(session.append(request.clone()).await), (0, 20));
    assert_eq!(
        offsets(session.append(append("a", &["small"])).await),
        (20, 21)
    );
    drop(session);
    let expected: Vec<_> = (0..)
        .zip(texts.into_iter().chain(["small".to_owned()]))
        .collect();
    for _ in ["in memory", "after a restart"] {
        let batches = stored_batches(&mut writer, read("a", 0)).await;
        assert_eq!(batches[0].records.bytes(), &request.compressed_records);
        assert_eq!(writer.values("a", 0).await, expected);
        let partial = stored_batches(&mut writer, read("a", 7)).await.remove(0);
        assert_eq!((partial.is_compressed(), partial.record_count), (false, 13));
        machine.kill(writer).await;
        writer = machine.start(&[]).await;
    }
    assert_eq!(writer.trim("a", 7).await, Ok(7));
    writer.seal("a").await;
    assert_eq!(writer.values("a", 7).await, expected[7..]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn limits_and_statistics_count_plain_bytes() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let request = compressed(plain(&texts("a")));
    let mut session = writer.session().await;
    let plain_bytes = u32::try_from(plain(&texts("a")).records.len()).unwrap();
    for _ in 0..2 {
        session.append(request.clone()).await.unwrap();
    }
    drop(session);
    assert_eq!(
        writer.info("a").await.unshipped_bytes,
        u64::from(2 * plain_bytes)
    );
    wait_for_metric(&writer, "appended_bytes_total", f64::from(2 * plain_bytes)).await;
    let bytes = u64::from(plain_bytes) + 1_000;
    for request in [
        pb::ReadRequest {
            max_bytes: bytes,
            ..read("a", 0)
        },
        pb::ReadRequest {
            window_bytes: bytes,
            ..read("a", 0)
        },
    ] {
        assert_eq!(stored_batches(&mut writer, request).await.len(), 1);
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn invalid_frame_is_refused_and_leaves_nothing() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let valid = || compressed(plain(&texts("a")));
    let with_frame = |compressed_records| pb::AppendRequest {
        compressed_records,
        ..valid()
    };
    let frame = valid().compressed_records;
    for request in [
        with_frame(Bytes::from_static(b"no frame")),
        with_frame([&frame[..], b"x"].concat().into()),
        with_frame(Frame::compress(&[0; 9_000]).unwrap().bytes().clone()),
        with_frame(compressed(plain(&texts("other"))).compressed_records),
        pb::AppendRequest {
            records: append("a", &["both"]).records,
            ..valid()
        },
    ] {
        let refused = refusal_kind(writer.session().await.append(request).await);
        assert_eq!(refused, (Reason::Invalid, Effect::NoEffect, false));
    }
    assert_eq!(
        offsets(writer.session().await.append(valid()).await),
        (0, 20)
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn pipelined_frames_keep_their_order_and_leave_no_gap() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let large = || compressed(plain(&texts("a")));
    let small = || append("a", &["small"]);
    let invalid = pb::AppendRequest {
        records_crc32c: Some(0),
        ..large()
    };
    let requests = [
        large(),
        large(),
        small(),
        large(),
        invalid,
        large(),
        small(),
    ];
    let count = requests.len();
    let mut session = writer.session().await;
    for request in requests {
        session.send(request).await;
    }
    let mut results = Vec::new();
    for _ in 0..count {
        let result = session.response().await;
        results.push(result.map(|it| it.next_offset()).map_err(|it| it.reason()));
    }
    let broken = Err(Reason::SessionBroken);
    let invalid = Err(Reason::Invalid);
    assert_eq!(
        results,
        [Ok(20), Ok(40), Ok(41), Ok(61), invalid, broken, broken]
    );
    drop(session);
    assert_eq!(writer.info("a").await.next_offset, 61);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn producers_conditions_and_cursors_see_plain_records() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let pb::InitProducerResponse { id, instance, .. } =
        writer.init_producer("a", "p", None).await.unwrap();
    let producer = Some(pb::Producer {
        id,
        instance,
        sequence: 0,
    });
    let request = pb::AppendRequest {
        producer,
        ..plain(&texts("a"))
    };
    let mut session = writer.session().await;
    assert!(
        !session
            .append(compressed(request.clone()))
            .await
            .unwrap()
            .duplicate
    );
    assert!(session.append(request.clone()).await.unwrap().duplicate);
    let written_crc32c = writer
        .init_producer("a", "p", None)
        .await
        .unwrap()
        .written_crc32c;
    assert_eq!(written_crc32c, request.check_records().unwrap().crc32c());

    let stream_id = writer.info("a").await.stream_id;
    let at = |offset| pb::Position {
        stream_id,
        epoch: 0,
        offset,
    };
    let large = |key: &str| compressed(conditional(&vec![key.repeat(200); 50], at(20)));
    assert_eq!(offsets(session.append(large("x")).await), (20, 70));
    assert_eq!(offsets(session.append(large("y")).await), (70, 120));
    assert_eq!(wait_for(session.append(large("x")).await), at(70));

    let cursor = Some(pb::CursorUpdate {
        name: "c".into(),
        next: "1".into(),
        ..Default::default()
    });
    let request = compressed(pb::AppendRequest {
        cursor,
        ..plain(&texts("b"))
    });
    session = writer.session().await;
    assert_eq!(offsets(session.append(request.clone()).await), (120, 140));
    assert_eq!(
        refusal_kind(session.append(request).await).0,
        Reason::WrongCursor
    );
    drop(session);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unshipped_records_use_at_least_an_eighth_of_their_size() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let request = compressed(plain(&["x".repeat(1_000_000)]));
    let mut session = writer.session().await;
    assert!(request.compressed_records.len() < 1_000);
    let used = async |writer: &Writer| scrape(writer).await["wal_used_bytes"];
    let eighth = used(&writer).await + 1e6;
    let mut plain_bytes = 0.0;
    while plain_bytes < 8.0 * eighth {
        session.append(request.clone()).await.unwrap();
        plain_bytes += 1e6;
    }
    wait_until("the usage has risen", async || {
        used(&writer).await >= eighth
    })
    .await;
    assert!(used(&writer).await < plain_bytes / 4.0);
    drop(session);
    writer.stop().await;
}
