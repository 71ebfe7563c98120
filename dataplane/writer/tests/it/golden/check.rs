//! Compares what a running Writer serves, and what a bucket exports, with [`Expected`].

use std::collections::BTreeMap;
use std::sync::Arc;

use pyramid_protocol::limits::TEMPORARY_PRODUCER_PREFIX;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{self as pb, PositionSource, Reason};
use pyramid_protocol::{Batch, Offset};
use pyramid_runtime::Threads;
use pyramid_storage::chunk::StartPosition;
use pyramid_storage::{ChunkReader, Fetcher, MemoryStore};
use pyramid_writer::recover::{Error, ExportTarget, Recovery, Salvage};
use tokio::sync::watch;

use super::expected::{Cursor, Erasure, Expected, Record, Stream};
use super::record::LOCAL_IDENTITY;
use crate::harness::{Writer, read};
use crate::machine::Machine;
use crate::read::expect_refusal;
use crate::recover::{TAKE_OVER, source};

/// Checks what the Writer serves, and again after each producer has resumed and each open stream has
/// shipped a new record.
pub(super) async fn assert_continues(
    mut expected: Expected,
    writer: &mut Writer,
    store: &Arc<MemoryStore>,
) {
    Box::pin(assert_serves(&expected, writer, store)).await;
    let open = expected.streams.iter().filter(|(_, stream)| !stream.closed);
    for name in open.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
        for producer in expected.streams[&name].producers.clone().into_keys() {
            expected.produce(writer, &name, &producer).await;
        }
        for producer in expected.streams[&name].removed_producers.clone() {
            // A temporary producer leaves no tombstone, so its name starts again.
            if producer.starts_with(TEMPORARY_PRODUCER_PREFIX) {
                expected.produce(writer, &name, &producer).await;
                continue;
            }
            let refusal = writer
                .init_producer(&name, &producer, None)
                .await
                .unwrap_err();
            assert_eq!(refusal.reason(), Reason::UnknownProducer, "{name}");
        }
        expected.ship(writer, &name, 1).await;
    }
    Box::pin(assert_serves(&expected, writer, store)).await;
}

/// Checks all streams with their records, and all subscriptions.
pub(super) async fn assert_serves(
    expected: &Expected,
    writer: &mut Writer,
    store: &Arc<MemoryStore>,
) {
    let info = writer.get_info().await;
    assert_eq!(
        (info.epoch, info.feature_level),
        (expected.epoch, expected.feature_level())
    );
    let listed = writer
        .calls
        .list_streams(pb::ListStreamsRequest::default())
        .await
        .unwrap();
    let names: Vec<_> = listed
        .into_inner()
        .streams
        .into_iter()
        .map(|info| info.name)
        .collect();
    assert_eq!(names, Vec::from_iter(expected.streams.keys().cloned()));
    for (name, stream) in &expected.streams {
        assert_stream(name, stream, writer).await;
        assert_erasures(name, stream, writer).await;
        assert_records(name, stream, writer, store).await;
    }
    assert_subscriptions(expected, writer).await;
}

async fn assert_stream(name: &str, stream: &Stream, writer: &mut Writer) {
    let request = pb::GetStreamConfigRequest {
        name: name.to_owned(),
    };
    let config = writer
        .admin
        .get_stream_config(request)
        .await
        .unwrap()
        .into_inner();
    let info = writer.info(name).await;
    let declared = stream.declaration(name);
    assert_eq!(
        (config.object, info.settings, config.permissions),
        (declared.object, declared.settings, declared.permissions),
    );
    assert_eq!(
        (
            info.stream_id,
            info.closed,
            info.first_offset,
            info.next_offset
        ),
        (
            stream.id,
            stream.closed,
            stream.first_offset,
            stream.next_offset
        ),
        "{name}"
    );
    assert_eq!(
        (
            info.producer_count,
            info.lost_records,
            info.accepted_lost_records
        ),
        (
            stream.producers.len() as u64,
            0,
            stream.lost_offsets.len() as u64
        ),
        "{name}"
    );

    let request = pb::ListCursorsRequest {
        stream: name.to_owned(),
        ..Default::default()
    };
    let cursors = writer
        .calls
        .list_cursors(request)
        .await
        .unwrap()
        .into_inner()
        .cursors;
    let cursors = cursors.into_iter().map(|it| {
        (
            it.name,
            Cursor {
                value: it.value,
                owner: it.owner,
            },
        )
    });
    assert_eq!(
        cursors.collect::<BTreeMap<_, _>>(),
        stream.cursors,
        "{name}"
    );

    let beyond = pb::ReadRequest {
        epoch: Some(0),
        ..read(name, stream.next_offset + 1)
    };
    let items = writer.read(beyond).await;
    let detail = stream
        .safe_offset
        .map_or(Detail::NextOffset(stream.next_offset), Detail::SafeOffset);
    assert_eq!(expect_refusal(&items).detail, Some(detail), "{name}");
}

async fn assert_erasures(name: &str, stream: &Stream, writer: &mut Writer) {
    let request = pb::ListErasuresRequest {
        stream: name.to_owned(),
        after_id: 0,
    };
    let response = writer.calls.list_erasures(request).await.unwrap();
    let receipts = response.into_inner().erasures;
    let found = receipts.iter().map(|it| Erasure {
        id: it.id,
        next_offset: it.end.unwrap().offset,
        reason: it.reason.clone(),
        bucket_keeps_versions: it.bucket_keeps_versions,
    });
    assert_eq!(found.collect::<Vec<_>>(), stream.erasures, "{name}");
    for receipt in &receipts {
        assert_eq!(receipt.requester, LOCAL_IDENTITY, "{name}");
    }
    for (receipt, count) in receipts.iter().zip(&stream.erased_counts) {
        assert_eq!(receipt.erased_records, Some(*count), "{name}");
    }
    for receipt in &receipts[..stream.completed_erasures] {
        assert!(receipt.completed_time_ms.is_some(), "{name}: {receipt:?}");
    }
    if let Some(key) = &stream.repeated_key {
        let count = receipts.len();
        for (number, was_erased) in [(count - 1, true), (count, false)] {
            let request = pb::CheckErasureRequest {
                stream: name.to_owned(),
                keys: vec![key.clone().into()],
                after: format!("{number}:{}", receipts[number - 1].id),
                ..Default::default()
            };
            let response = writer.calls.check_erasure(request).await.unwrap();
            assert_eq!(response.into_inner().was_erased, [was_erased], "{name}");
        }
    }
}

async fn assert_subscriptions(expected: &Expected, writer: &mut Writer) {
    let request = pb::ListSubscriptionStatsRequest::default();
    let listed = writer
        .admin
        .list_subscription_stats(request)
        .await
        .unwrap()
        .into_inner();
    let names: Vec<_> = listed
        .subscriptions
        .iter()
        .map(|stats| &stats.name)
        .collect();
    assert_eq!(names, Vec::from_iter(expected.subscriptions.keys()));
    for (stats, (name, subscription)) in listed.subscriptions.iter().zip(&expected.subscriptions) {
        let request = pb::GetSubscriptionRequest { name: name.clone() };
        let found = writer
            .admin
            .get_subscription(request)
            .await
            .unwrap()
            .into_inner();
        assert_eq!(found.subscription, Some(subscription.declaration(name)));

        let remembered = stats
            .streams
            .iter()
            .filter(|it| it.source() == PositionSource::Remembered);
        let positions: BTreeMap<u32, pb::Position> = remembered
            .map(|it| it.report.as_ref().unwrap())
            .map(|report| {
                (
                    report.shard.unwrap_or_default().index,
                    report.accepted.unwrap(),
                )
            })
            .collect();
        let reported = subscription.positions.iter().map(|(shard, it)| {
            let mut position = it.message();
            if subscription.at_least_once {
                position.epoch = expected.epoch;
            }
            (*shard, position)
        });
        assert_eq!(positions, reported.collect::<BTreeMap<_, _>>(), "{name}");
        assert_eq!(stats.parked_records, subscription.parked_records, "{name}");
    }
}

/// Checks the records up to the expected end, through the Writer and through chunk locations.
pub(super) async fn assert_records(
    name: &str,
    stream: &Stream,
    writer: &mut Writer,
    store: &Arc<MemoryStore>,
) {
    let fetcher = Fetcher::new()
        .with_memory(Arc::clone(store) as _)
        .with_threads(Threads::Inline);
    for fetcher in [None, Some(&fetcher)] {
        let mut found = Vec::new();
        let mut from = stream.first_offset;
        for end in stream
            .lost_offsets
            .iter()
            .copied()
            .chain([stream.next_offset])
        {
            let (batches, location_count) = read_batches(writer, fetcher, name, from).await;
            let has_locations = fetcher.is_some() && from < stream.shipped_offset;
            assert!(
                location_count > 0 || !has_locations,
                "{name}: the read has no location"
            );
            for batch in batches {
                let records = decode(&batch).into_iter();
                found.extend(records.filter(|(offset, ..)| (from..end).contains(offset)));
            }
            from = end + 1;
        }
        assert_same_records(name, found, &stream.records);
    }
}

/// Checks the records of an export from the machine's bucket.
pub(super) async fn assert_exports(name: &str, stream: &Stream, machine: &Machine) {
    let bucket = source(machine, Arc::clone(&machine.store) as _);
    let target = Some(ExportTarget {
        name,
        until_ms: None,
    });
    let opening = Recovery::open_stream(bucket, TAKE_OVER, target, watch::Sender::default());
    let recovery = opening.await.expect(name);
    let mut found = Vec::new();
    let visit = |batch: &Batch| {
        found.extend(decode(batch));
        Ok::<_, Error>(())
    };
    Box::pin(recovery.export(name, visit)).await.expect(name);
    assert_same_records(name, found, &stream.records);
}

/// Checks the records that a salvage of epoch 0 finds in the machine's bucket.
pub(super) async fn assert_salvages(name: &str, handed_in: &[Record], machine: &Machine) {
    let bucket = source(machine, Arc::clone(&machine.store) as _);
    let from = Offset::new(handed_in[0].offset);
    let opening = Salvage::open(bucket, name, 0, from, watch::Sender::default());
    let salvage = opening.await.expect(name);
    assert_eq!(salvage.uncommitted().start, from, "{name}");
    let mut found = Vec::new();
    let visit = |batch: &Batch| {
        found.extend(decode(batch));
        Ok::<_, Error>(())
    };
    Box::pin(salvage.export(false, visit)).await.expect(name);
    assert_same_records(name, found, handed_in);
}

/// A record after its offset and its time.
type FoundRecord = (u64, u64, pb::Record);

fn decode(batch: &Batch) -> Vec<FoundRecord> {
    batch.verify().unwrap();
    let records = batch.iter().map(Result::unwrap);
    records
        .map(|(at, record)| (at.get(), batch.append_time_ms, record))
        .collect()
}

fn assert_same_records(name: &str, found: Vec<FoundRecord>, expected: &[Record]) {
    let offsets: Vec<_> = found.iter().map(|(offset, ..)| *offset).collect();
    assert_eq!(
        offsets,
        Vec::from_iter(expected.iter().map(|it| it.offset)),
        "{name}"
    );
    for ((_, time_ms, record), expected) in found.into_iter().zip(expected) {
        assert_eq!(
            (time_ms, record),
            (expected.time_ms.unwrap_or(time_ms), expected.message())
        );
    }
}

/// Reads up to the end of a stream or its next loss. With a fetcher, it asks for chunk locations.
/// Returns the batches and the number of locations.
async fn read_batches(
    writer: &mut Writer,
    fetcher: Option<&Fetcher>,
    name: &str,
    from: u64,
) -> (Vec<Batch>, usize) {
    let mut batches = Vec::new();
    let mut location_count = 0;
    let mut next = Some(from);
    while let Some(from) = next.take() {
        let request = match fetcher {
            Some(_) => pb::ReadRequest {
                chunk_versions: vec![1],
                ..read(name, from)
            },
            None => read(name, from),
        };
        for item in writer.read(request).await {
            match item {
                Item::Batches(sent) => {
                    batches.extend(
                        sent.batches
                            .into_iter()
                            .map(|it| Batch::decode(it).unwrap()),
                    );
                }
                Item::Chunk(location) => {
                    let start = StartPosition::Offset(Offset::new(from));
                    let mut reader = ChunkReader::located(fetcher.unwrap(), location, start);
                    while let Some(frame) = reader.next().await.expect(name) {
                        batches.extend(frame);
                    }
                    location_count += 1;
                }
                Item::ContinueAt(moved) => next = Some(moved.offset),
                Item::Refused(refusal) => {
                    assert_eq!(
                        refusal.reason(),
                        Reason::Damaged,
                        "{name}: {}",
                        refusal.message
                    );
                }
                Item::Start(_) | Item::CaughtUp(_) => {}
            }
        }
    }
    (batches, location_count)
}
