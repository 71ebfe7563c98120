//! Tests that reads switch from chunks to live records without gaps and never skip silently.

use std::time::Duration;

use futures::StreamExt;
use pyramid_client::read::{Batches, Error, Options, ReadEvent, Start};
use pyramid_client::{ReadBudget, Reader};
use pyramid_protocol::pb::v1::{Reason, Refusal};
use pyramid_protocol::{Batch, Offset, Position, StreamId};
use pyramid_storage::object_store::{Fault, StoreOperation};
use tokio::time::{sleep, timeout};

use crate::{client, client_of, stream};
use pyramid_client::fake_writer::DEADLINE;
use pyramid_client::fake_writer::{FakeWriter, TIME_MS, refusal, value};

/// Returns options for reading chunks and live batches from the first record.
fn options(writer: &FakeWriter) -> Options {
    Options {
        fetcher: Some(writer.fetcher()),
        ..Options::new(stream("a"), Start::Offset(Offset::START))
    }
}

fn reader(writer: &FakeWriter, options: Options) -> Reader {
    Reader::new(client(writer), options)
}

async fn next(reader: &mut Reader) -> Option<Result<ReadEvent, Error>> {
    timeout(DEADLINE, reader.next()).await.unwrap()
}

fn numbered_records(batches: &Batches) -> impl Iterator<Item = (u64, String)> {
    let records = batches
        .batches
        .iter()
        .flat_map(Batch::iter)
        .map(Result::unwrap);
    records.map(|(offset, record)| (offset.get(), value(&record)))
}

/// Reads at least `count` records and returns them with their offsets.
async fn read_records(reader: &mut Reader, count: usize) -> Vec<(u64, String)> {
    let mut taken = Vec::new();
    while taken.len() < count {
        if let ReadEvent::Batches(batches) = next(reader).await.unwrap().unwrap() {
            taken.extend(numbered_records(&batches));
        }
    }
    taken
}

/// Reads to the end and returns the error, if any.
async fn read_to_end(reader: &mut Reader) -> Option<Error> {
    while let Some(item) = next(reader).await {
        if let Err(error) = item {
            assert!(
                next(reader).await.is_none(),
                "an error must be the last item"
            );
            return Some(error);
        }
    }
    None
}

fn expected_records(writer: &FakeWriter, from: u64) -> Vec<(u64, String)> {
    let from = usize::try_from(from).unwrap();
    (0..).zip(writer.values("a")).skip(from).collect()
}

/// Asserts that the reader returns all records from offset `from` on.
async fn assert_reads_from(reader: &mut Reader, writer: &FakeWriter, from: u64) {
    let expected = expected_records(writer, from);
    assert_eq!(
        read_records(reader, expected.len()).await,
        expected,
        "from {from}"
    );
}

/// Starts a Writer with `chunks` chunks of four three-record batches, plus two live batches.
async fn writer_with_chunks(chunks: u64) -> FakeWriter {
    let writer = FakeWriter::with_streams(&["a"]).await;
    for chunk in 0..chunks {
        for batch in 0..4 {
            let values: Vec<_> = (0..3).map(|n| format!("{chunk}.{batch}.{n}")).collect();
            writer.append("a", &values);
        }
        writer.ship("a").await;
    }
    writer.append("a", &["live 1", "live 2"]);
    writer.append("a", &["live 3"]);
    writer
}

#[tokio::test(start_paused = true)]
async fn read_switches_from_chunks_to_live_records() {
    // This is more chunks than one call returns.
    let writer = writer_with_chunks(20).await;
    let mut reader = reader(
        &writer,
        Options {
            follow: true,
            ..options(&writer)
        },
    );
    assert_reads_from(&mut reader, &writer, 0).await;
    writer.append("a", &["appended later"]);
    assert_eq!(
        read_records(&mut reader, 1).await,
        [(243, "appended later".to_owned())]
    );
    assert_eq!(
        writer.inspect(|state| (state.locations, state.reads)),
        (20 + 8, 2),
        "the second call starts 8 chunks early"
    );
}

#[tokio::test(start_paused = true)]
async fn lagging_live_read_switches_to_chunks() {
    let writer = writer_with_chunks(1).await;
    let mut reader = reader(
        &writer,
        Options {
            follow: true,
            ..options(&writer)
        },
    );
    read_records(&mut reader, 15).await;
    // While the reader is not polled, its unread records are shipped.
    for n in 0..100 {
        writer.append("a", &[n.to_string()]);
    }
    writer.ship("a").await;
    writer.append("a", &["end"]);
    assert_eq!(
        read_records(&mut reader, 101).await,
        expected_records(&writer, 15)
    );
}

#[tokio::test(start_paused = true)]
async fn read_can_start_inside_a_batch() {
    let writer = writer_with_chunks(2).await;
    for start in [0, 1, 2, 3, 4, 11, 12, 13, 23, 24, 25, 26] {
        let mut reader = reader(
            &writer,
            Options {
                start: Start::Offset(Offset::new(start)),
                ..options(&writer)
            },
        );
        assert_reads_from(&mut reader, &writer, start).await;
        assert_eq!(read_to_end(&mut reader).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn writer_reads_chunks_for_a_reader_without_a_fetcher() {
    let writer = writer_with_chunks(2).await;
    let mut reader = reader(
        &writer,
        Options {
            fetcher: None,
            ..options(&writer)
        },
    );
    assert_reads_from(&mut reader, &writer, 0).await;
    assert_eq!(read_to_end(&mut reader).await, None);
    assert_eq!(writer.inspect(|state| state.locations), 0);
}

#[tokio::test(start_paused = true)]
async fn chunks_of_a_newer_version_arrive_through_the_writer() {
    for budget in [ReadBudget::unlimited(), ReadBudget::new(1 << 20)] {
        let writer = writer_with_chunks(5).await;
        writer.change(|state| {
            for number in [1, 3] {
                state.streams.get_mut("a").unwrap().chunks[number].version = u32::MAX;
            }
        });
        let mut reader = reader(
            &writer,
            Options {
                budget,
                ..options(&writer)
            },
        );
        assert_reads_from(&mut reader, &writer, 0).await;
        assert_eq!(read_to_end(&mut reader).await, None);
        assert_eq!(writer.inspect(|state| state.locations), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn reader_falls_back_to_the_writer_for_chunks() {
    for (fault, attempts) in [
        (Fault::Refuse, 1),
        (Fault::FailBefore, 3),
        (Fault::Expire, 3),
    ] {
        let writer = writer_with_chunks(1).await;
        for _ in 0..10 {
            writer.store.fail_next(StoreOperation::Get, fault.clone());
        }
        assert_reads_from(&mut reader(&writer, options(&writer)), &writer, 0).await;
        assert_eq!(
            writer.inspect(|state| state.locations),
            attempts,
            "{fault:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn one_slow_failure_diverts_all_readers_for_five_minutes() {
    let writer = writer_with_chunks(1).await;
    let shared = options(&writer);
    let locations_after_a_read = async || {
        assert_reads_from(&mut reader(&writer, shared.clone()), &writer, 0).await;
        writer.inspect(|state| state.locations)
    };
    let (key, bytes) = writer.store.objects().pop().unwrap();
    writer.store.lose(&key);
    writer
        .store
        .fail_next(StoreOperation::Get, Fault::Delay(Duration::from_secs(5)));
    assert_eq!(locations_after_a_read().await, 1);
    writer.store.tamper(&key, bytes);
    sleep(Duration::from_secs(299)).await;
    assert_eq!(locations_after_a_read().await, 1);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(locations_after_a_read().await, 2);
}

#[tokio::test(start_paused = true)]
async fn queued_readers_share_one_timeout() {
    const DELAY: Duration = Duration::from_secs(5);
    let writer = writer_with_chunks(1).await;
    writer.store.lose(&writer.store.objects().pop().unwrap().0);
    let shared = Options {
        budget: ReadBudget::new(64 << 20).partition(1, 1),
        ..options(&writer)
    };
    let start = tokio::time::Instant::now();
    let reads = (0..40).map(|_| async {
        writer
            .store
            .fail_next(StoreOperation::Get, Fault::Delay(DELAY));
        assert_reads_from(&mut reader(&writer, shared.clone()), &writer, 0).await;
    });
    futures::future::join_all(reads).await;
    assert!(start.elapsed() < 2 * DELAY, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn missing_chunk_is_reported_to_the_writer() {
    let writer = writer_with_chunks(2).await;
    writer.store.lose(&writer.store.objects().pop().unwrap().0);
    let shared = options(&writer);
    read_to_end(&mut reader(&writer, shared.clone())).await;
    assert!(!shared.fetcher.unwrap().is_suspended());
    assert_eq!(
        writer.inspect(|state| state.failed_chunks.first().copied()),
        Some(12)
    );
}

#[tokio::test(start_paused = true)]
async fn reader_that_can_open_chunks_does_not_fall_back() {
    let writer = writer_with_chunks(3).await;
    let mut reader = reader(&writer, options(&writer));
    assert_reads_from(&mut reader, &writer, 0).await;
    assert_eq!(writer.inspect(|state| state.locations), 3);
}

#[tokio::test(start_paused = true)]
async fn broken_connection_leaves_no_gap_and_repeats_nothing() {
    let writer = writer_with_chunks(3).await;
    let mut reader = reader(
        &writer,
        Options {
            follow: true,
            ..options(&writer)
        },
    );
    let mut taken = Vec::new();
    for n in 0..30 {
        taken.extend(read_records(&mut reader, 1).await);
        writer.network.break_connections();
        writer.append("a", &[format!("{n}")]);
    }
    let left = writer.values("a").len() - taken.len();
    taken.extend(read_records(&mut reader, left).await);
    assert_eq!(taken, expected_records(&writer, 0));
    assert!(
        writer.inspect(|state| state.reads) > 3,
        "connections must have broken"
    );
}

#[tokio::test(start_paused = true)]
async fn read_can_start_at_a_time_or_near_the_end() {
    let writer = writer_with_chunks(1).await;
    for (start, offset) in [
        (Start::LastRecords(2), 13),
        (Start::LastRecords(100), 0),
        (Start::TimeMs(TIME_MS), 0),
        (Start::TimeMs(TIME_MS + 1), 15),
    ] {
        let mut reader = reader(
            &writer,
            Options {
                start,
                ..options(&writer)
            },
        );
        let Some(Ok(ReadEvent::Started { position, .. })) = next(&mut reader).await else {
            panic!("{start:?} did not start");
        };
        assert_eq!(position.offset.get(), offset, "{start:?}");
        assert_reads_from(&mut reader, &writer, offset).await;
    }
}

#[tokio::test(start_paused = true)]
async fn read_with_limits_ends_between_two_batches() {
    let writer = writer_with_chunks(2).await;
    // A limited read returns at least one batch, then only whole batches.
    for (max_records, taken) in [(1, 3), (3, 3), (5, 3), (6, 6), (23, 21), (24, 24), (27, 27)] {
        let mut reader = reader(
            &writer,
            Options {
                max_records,
                ..options(&writer)
            },
        );
        assert_eq!(
            read_records(&mut reader, taken).await,
            expected_records(&writer, 0)[..taken]
        );
        assert_eq!(
            read_to_end(&mut reader).await,
            None,
            "at most {max_records}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn refused_read_ends_with_the_reason() {
    let writer = writer_with_chunks(1).await;
    writer.trim("a", 5);
    let id = StreamId::new(writer.inspect(|state| state.streams["a"].id)).unwrap();
    let other = StreamId::new(99).unwrap();
    let at = |stream_id, epoch, offset| Options {
        fetcher: Some(writer.fetcher()),
        follow: true,
        ..Options::from_position(
            stream("a"),
            Position {
                stream_id,
                epoch,
                offset: Offset::new(offset),
            },
        )
    };
    for (options, reason) in [
        (at(id, 1, 4), Reason::Trimmed),
        (at(id, 1, 16), Reason::AheadOfStream),
        (at(other, 1, 5), Reason::StreamRecreated),
        (
            Options::new(stream("b"), Start::Offset(Offset::START)),
            Reason::NotFound,
        ),
    ] {
        let error = read_to_end(&mut reader(&writer, options)).await;
        let Some(Error::Refused(refusal)) = error else {
            panic!("{reason:?}: {error:?}")
        };
        assert_eq!(refusal.reason(), reason);
    }
    let mut inside = reader(&writer, at(id, 1, 5));
    assert_eq!(
        read_records(&mut inside, 10).await,
        expected_records(&writer, 5)
    );
}

#[tokio::test(start_paused = true)]
async fn reader_above_the_safe_offset_of_its_epoch_stops() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    for n in 0..4 {
        writer.append("a", &[n.to_string()]);
    }
    let mut reader = reader(
        &writer,
        Options {
            follow: true,
            ..options(&writer)
        },
    );
    read_records(&mut reader, 4).await;
    writer.simulate_data_loss("a", 2);
    writer.append("a", &["another 2"]);
    writer.append("a", &["another 3"]);
    let Some(Error::Refused(refusal)) = read_to_end(&mut reader).await else {
        panic!("the reader continued in a different epoch");
    };
    assert_eq!(refusal.reason(), Reason::EpochChanged);
}

#[tokio::test(start_paused = true)]
async fn reader_below_the_safe_offset_enters_the_new_epoch() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    for n in 0..4 {
        writer.append("a", &[n.to_string()]);
    }
    let mut reader = reader(
        &writer,
        Options {
            epoch: Some(1),
            start: Start::Offset(Offset::new(2)),
            ..options(&writer)
        },
    );
    writer.simulate_data_loss("a", 2);
    writer.append("a", &["another 2"]);
    let Some(Ok(ReadEvent::Started { position, .. })) = next(&mut reader).await else {
        panic!("the read did not start");
    };
    assert_eq!((position.epoch, position.offset.get()), (2, 2));
    assert_eq!(
        read_records(&mut reader, 1).await,
        [(2, "another 2".to_owned())]
    );
}

#[tokio::test(start_paused = true)]
async fn corrupt_chunk_is_detected_and_not_returned() {
    let writer = writer_with_chunks(1).await;
    let (key, good) = writer.store.objects().into_iter().next().unwrap();
    let mut bad = good.to_vec();
    *bad.last_mut().unwrap() ^= 1;
    writer.store.tamper(&key, bad.into());
    let mut reader = reader(&writer, options(&writer));
    assert!(matches!(
        next(&mut reader).await,
        Some(Ok(ReadEvent::Started { .. }))
    ));
    let Some(Ok(ReadEvent::Interrupted(message))) = next(&mut reader).await else {
        panic!("the corruption was not detected");
    };
    assert!(
        message.contains("damage") || message.contains("chunk"),
        "{message}"
    );
    // The read continues once the chunk is repaired.
    writer.store.tamper(&key, good);
    assert_reads_from(&mut reader, &writer, 0).await;
}

#[tokio::test(start_paused = true)]
async fn small_chunks_are_fetched_in_parallel() {
    let writer = writer_with_chunks(12).await;
    let mut reader = reader(&writer, options(&writer));
    let before = writer.store.calls();
    read_records(&mut reader, 1).await;
    // The reader is not polled any further, so only requests that were made ahead can follow.
    sleep(Duration::from_secs(1)).await;
    assert!(
        writer.store.calls() >= before + 12,
        "{} calls",
        writer.store.calls() - before
    );
}

#[tokio::test(start_paused = true)]
async fn downloads_continue_between_calls() {
    const LATENCY: Duration = Duration::from_millis(30);
    const PACE: Duration = Duration::from_millis(10);
    let writer = writer_with_chunks(50).await;
    for _ in 0..50 {
        writer
            .store
            .fail_next(StoreOperation::Get, Fault::Delay(LATENCY));
    }
    let calls = writer.store.calls();
    let mut reader = reader(&writer, options(&writer));
    let mut taken = read_records(&mut reader, 12).await;
    let start = tokio::time::Instant::now();
    for _ in 1..50 {
        sleep(PACE).await;
        taken.extend(read_records(&mut reader, 12).await);
    }
    assert_eq!(start.elapsed(), 49 * PACE);
    assert_eq!(taken, expected_records(&writer, 0)[..600]);
    assert_eq!(writer.store.calls() - calls, 50);
}

#[tokio::test(start_paused = true)]
async fn records_evict_downloads_and_their_reader_continues() {
    let writer = writer_with_chunks(6).await;
    let calls = writer.store.calls();
    let budget = ReadBudget::new(1 << 20);
    let mut reader = reader(
        &writer,
        Options {
            budget: budget.clone(),
            ..options(&writer)
        },
    );
    read_records(&mut reader, 12).await;
    sleep(Duration::from_millis(1)).await;
    assert_eq!(writer.store.calls() - calls, 6);
    drop(
        timeout(DEADLINE, budget.share().acquire(1_000_000))
            .await
            .unwrap(),
    );
    assert_reads_from(&mut reader, &writer, 12).await;
    assert!(writer.store.calls() - calls > 6);
}

#[tokio::test(start_paused = true)]
async fn expired_location_is_refreshed() {
    let writer = writer_with_chunks(14).await;
    let all = expected_records(&writer, 0);
    // Expire a location that was issued at the start of the read, but is too far ahead to prefetch.
    let budget = ReadBudget::new(1 << 20).partition(1, 1);
    let mut reader = reader(
        &writer,
        Options {
            budget,
            ..options(&writer)
        },
    );
    let mut taken = read_records(&mut reader, 1).await;
    writer.store.fail_next(StoreOperation::Get, Fault::Expire);
    while taken.len() < all.len() {
        match next(&mut reader).await.unwrap().unwrap() {
            ReadEvent::Batches(batches) => taken.extend(numbered_records(&batches)),
            ReadEvent::Started { .. } | ReadEvent::CaughtUp(_) => {}
            ReadEvent::Interrupted(message) => panic!("the location was not refreshed: {message}"),
        }
    }
    assert_eq!(taken, all);
    assert_eq!(
        writer.inspect(|state| state.reads),
        3,
        "one retry, and one call for live records"
    );
}

#[tokio::test(start_paused = true)]
async fn refused_new_location_is_retried_with_backoff() {
    let writer = writer_with_chunks(1).await;
    for _ in 0..2 {
        writer.store.fail_next(StoreOperation::Get, Fault::Expire);
    }
    let mut reader = reader(&writer, options(&writer));
    let mut reported = Vec::new();
    loop {
        match next(&mut reader).await.unwrap().unwrap() {
            ReadEvent::Batches(_) => break,
            ReadEvent::Interrupted(message) => reported.push(message),
            ReadEvent::Started { .. } | ReadEvent::CaughtUp(_) => {}
        }
    }
    let expected = "a newly issued chunk location was refused: injected expiry";
    assert_eq!(reported, [expected]);
}

#[tokio::test(start_paused = true)]
async fn transient_refusals_are_retried() {
    let writer = writer_with_chunks(1).await;
    writer.change(|state| {
        state.refuse_reads.push_back(refusal(Reason::Unavailable));
        state
            .refuse_reads
            .push_back(Refusal::new(Reason::ResourceExhausted, "test"));
    });
    let mut reader = reader(&writer, options(&writer));
    assert_reads_from(&mut reader, &writer, 0).await;
}

#[tokio::test(start_paused = true)]
async fn readers_hold_no_more_than_their_budget() {
    let writer = writer_with_chunks(4).await;
    let budget = ReadBudget::new(4_000);
    let mut reader = reader(
        &writer,
        Options {
            budget: budget.clone(),
            ..options(&writer)
        },
    );
    let mut held = Vec::new();
    let all = budget.free();
    while budget.free() > 0 {
        // The reader blocks once the budget is exhausted.
        match timeout(Duration::from_secs(1), reader.next()).await {
            Ok(Some(Ok(ReadEvent::Batches(batches)))) => held.push(batches),
            Ok(Some(item)) => drop(item.unwrap()),
            Ok(None) | Err(_) => break,
        }
    }
    assert!(!held.is_empty());
    drop((held, reader));
    assert_eq!(budget.free(), all);
}

/// Starts a Writer whose stream `a` has `count` live batches of 100 kB.
async fn writer_with_backlog(count: usize) -> FakeWriter {
    let writer = FakeWriter::with_streams(&["a"]).await;
    for number in 0..count {
        writer.append("a", &[format!("{number:10}").repeat(10_000)]);
    }
    writer
}

#[tokio::test(start_paused = true)]
async fn compressed_batches_are_delivered_as_plain_records() {
    let writer = writer_with_backlog(1).await;
    writer.append("a", &["small"]);
    writer.append("a", &["x".repeat(100_000), "last".to_owned()]);
    assert_reads_from(&mut reader(&writer, options(&writer)), &writer, 0).await;
    let (plain, wire) = writer.inspect(|state| (state.sent_bytes, state.sent_wire_bytes));
    assert!(
        plain > 200_000 && wire < plain / 10,
        "{plain} bytes were sent as {wire}"
    );
}

#[tokio::test(start_paused = true)]
async fn writer_sends_only_what_is_reserved_and_nothing_twice() {
    let writer = writer_with_backlog(50).await;
    let budget = ReadBudget::new(4 << 20);
    let mut reader = reader(
        &writer,
        Options {
            budget: budget.clone(),
            ..options(&writer)
        },
    );
    let mut taken = read_records(&mut reader, 1).await;
    sleep(Duration::from_secs(60)).await;
    let unread_bytes = writer.inspect(|state| state.sent_bytes) - taken.len() * 100_000;
    assert!(
        (1..=(4 << 20) - budget.free() + 1_000).contains(&unread_bytes),
        "{unread_bytes}"
    );
    taken.extend(read_records(&mut reader, 50 - taken.len()).await);
    assert!(taken == expected_records(&writer, 0));
    assert_eq!(writer.inspect(|state| state.sent_bytes) / 100_000, 50);
}

#[tokio::test(start_paused = true)]
async fn idle_follower_gives_its_window_back() {
    let writer = writer_with_backlog(1).await;
    let budget = ReadBudget::new(4 << 20);
    let options = Options {
        follow: true,
        budget: budget.clone(),
        ..options(&writer)
    };
    let mut reader = reader(&writer, options);
    assert_reads_from(&mut reader, &writer, 0).await;
    assert!(budget.free() < 4 << 20);
    timeout(Duration::from_secs(60), read_records(&mut reader, 1))
        .await
        .unwrap_err();
    assert_eq!(
        (budget.free(), writer.inspect(|state| state.reads)),
        (4 << 20, 4)
    );
    writer.append("a", &["small"]);
    assert_reads_from(&mut reader, &writer, 1).await;
    assert_eq!(
        (budget.free(), writer.inspect(|state| state.reads)),
        (4 << 20, 4)
    );
}

#[tokio::test(start_paused = true)]
async fn readers_that_are_not_polled_stop_no_other_call() {
    let writer = writer_with_backlog(45).await;
    writer.change(|state| state.sends_only_plain = true);
    let client = client(&writer);
    let mut stalled = Vec::new();
    for _ in 0..6 {
        let mut reader = Reader::new(client.clone(), options(&writer));
        next(&mut reader).await.unwrap().unwrap();
        stalled.push(reader);
        sleep(Duration::from_secs(1)).await;
    }
    assert!(writer.inspect(|state| state.sent_bytes) > 24 << 20);
    assert_reads_from(&mut Reader::new(client, options(&writer)), &writer, 0).await;
}

/// Returns a Writer in epoch 1, and the Writer in epoch 2 that has replaced it.
async fn replaced_and_recovered() -> (FakeWriter, FakeWriter) {
    let replaced = FakeWriter::with_streams(&["a"]).await;
    let recovered = FakeWriter::with_streams(&["a"]).await;
    recovered.simulate_data_loss("a", 0);
    recovered.append("a", &["x"]);
    (replaced, recovered)
}

#[tokio::test(start_paused = true)]
async fn newer_epoch_fails_and_the_next_read_goes_elsewhere() {
    let (replaced, recovered) = replaced_and_recovered().await;
    let client = client_of([replaced.addresses(), recovered.addresses()].concat());
    let options = Options {
        epoch: Some(2),
        ..options(&recovered)
    };
    let error = read_to_end(&mut Reader::new(client.clone(), options.clone())).await;
    assert_eq!(
        error,
        Some(Error::Refused(Box::new(refusal(Reason::EpochUnknown))))
    );
    assert_reads_from(&mut Reader::new(client, options), &recovered, 0).await;
}

#[tokio::test(start_paused = true)]
async fn running_read_fails_once_its_history_is_gone() {
    let (_, writer) = replaced_and_recovered().await;
    let options = Options {
        follow: true,
        ..options(&writer)
    };
    let mut reader = Reader::new(client_of(writer.addresses()), options);
    assert_reads_from(&mut reader, &writer, 0).await;
    writer.switch_history("a", 3);
    let switched_at = tokio::time::Instant::now();
    assert_eq!(
        read_to_end(&mut reader).await,
        Some(Error::Refused(Box::new(refusal(Reason::EpochUnknown))))
    );
    assert!((10..20).contains(&switched_at.elapsed().as_secs()));
}

#[tokio::test(start_paused = true)]
async fn running_read_survives_contact_with_a_replaced_writer() {
    let (replaced, recovered) = replaced_and_recovered().await;
    let client = client_of([recovered.addresses(), replaced.addresses()].concat());
    let mut reader = Reader::new(
        client,
        Options {
            follow: true,
            ..options(&recovered)
        },
    );
    assert_reads_from(&mut reader, &recovered, 0).await;
    recovered.network.break_connections();
    recovered.append("a", &["y"]);
    assert_reads_from(&mut reader, &recovered, 1).await;
    assert!(replaced.inspect(|state| state.reads) > 0);
}
