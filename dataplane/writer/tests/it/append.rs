//! Tests of append sessions: ordering, validation, broken sessions, and idempotent producers.

use std::collections::HashMap;
use std::future::poll_fn;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use prost::Message as _;
use pyramid_client::append::{AppendSession, Options, PendingAppend};
use pyramid_client::{Client, connection};
use pyramid_protocol::limits::{
    APPEND_RECORDS_MAX, PRODUCERS_PER_STREAM_MAX, RESERVED_HEADER_PREFIX,
};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{Effect, Reason, Refusal};
use pyramid_runtime::net::channel;
use pyramid_runtime::{Entropy, SeededEntropy};
use pyramid_wal::disk::sim::SimDisk;
use pyramid_writer::task::Task::{self, Checkpointer};
use tokio::time::{Instant, sleep, timeout};
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::codegen::http::Request;

use crate::harness::{
    BINARY_SEGMENT_FLAGS, DEADLINE, Session, append, kind_of, offsets, records, refusal_kind,
};
use crate::machine::Machine;
use crate::ops::wait_for_metric;

const SESSION_BROKEN: (Reason, Effect, bool) = (Reason::SessionBroken, Effect::NoEffect, true);

/// Returns an append to the stream `a` that expects `offset` in the epoch of `start`.
fn conditional_append(start: pb::Position, values: &[&str], offset: u64) -> pb::AppendRequest {
    let expected_next = Some(pb::Position { offset, ..start });
    pb::AppendRequest {
        expected_next,
        ..append("a", values)
    }
}

#[tokio::test(start_paused = true)]
async fn responses_are_in_request_order() {
    let (_machine, mut writer) = Machine::bootstrapped(&[]).await;
    let streams = ["a", "b", "c"];
    for stream in streams {
        writer.put_stream(stream).await;
    }
    let mut session = writer.session().await;
    let mut expected = Vec::new();
    let mut next = [0_u64; 3];
    for number in 0..1_000_usize {
        let stream = (number * number) % 3;
        let count = 1 + number % 4;
        session
            .send(append(streams[stream], &vec!["x"; count]))
            .await;
        expected.push((next[stream], next[stream] + count as u64));
        next[stream] += count as u64;
    }
    let mut responses = Vec::new();
    for _ in 0..1_000 {
        responses.push(offsets(session.response().await));
    }
    assert_eq!(responses, expected);
    for (stream, next) in streams.into_iter().zip(next) {
        assert_eq!(writer.info(stream).await.next_offset, next);
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn failed_expectation_writes_nothing() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let start = writer.position("a", 0).await;
    let mut session = writer.session().await;
    assert_eq!(
        offsets(
            session
                .append(conditional_append(start, &["x", "y"], 0))
                .await
        ),
        (0, 2)
    );
    assert_eq!(
        offsets(session.append(conditional_append(start, &["z"], 2)).await),
        (2, 3)
    );
    for wrong in [0, 2, 4] {
        let mut session = writer.session().await;
        let refusal = session
            .append(conditional_append(start, &["no"], wrong))
            .await
            .unwrap_err();
        assert_eq!(
            (refusal.reason(), refusal.effect(), refusal.detail),
            (
                Reason::WrongOffset,
                Effect::NoEffect,
                Some(Detail::NextOffset(3))
            )
        );
    }
    let of_later_epoch = conditional_append(pb::Position { epoch: 1, ..start }, &["no"], 3);
    let response = writer.session().await.append(of_later_epoch).await;
    let message = response.clone().unwrap_err().message;
    assert!(
        message.contains("has epoch 1, but this Writer is in epoch 0"),
        "{message}"
    );
    assert_eq!(
        refusal_kind(response),
        (Reason::EpochUnknown, Effect::NoEffect, false)
    );
    assert_eq!(writer.info("a").await.next_offset, 3);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn appends_wait_for_an_earlier_expectation() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let start = writer.position("a", 0).await;
    writer.put_stream("b").await;
    let mut session = writer.session().await;
    session.send(append("a", &["0"])).await;
    session.send(conditional_append(start, &["1"], 1)).await;
    session.send(append("a", &["2"])).await;
    session.send(conditional_append(start, &["no"], 7)).await;
    session.send(append("a", &["never"])).await;
    session.send(append("b", &["0"])).await;
    assert_eq!(offsets(session.response().await), (0, 1));
    assert_eq!(offsets(session.response().await), (1, 2));
    assert_eq!(offsets(session.response().await), (2, 3));
    assert_eq!(
        session.refusal().await,
        (Reason::WrongOffset, Effect::NoEffect, false)
    );
    assert_eq!(session.refusal().await, SESSION_BROKEN);
    assert_eq!(offsets(session.response().await), (0, 1));
    assert_eq!(writer.info("a").await.next_offset, 3);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn mismatched_stream_id_is_refused() {
    let (_machine, mut writer) = Machine::bootstrapped(&[]).await;
    let id = writer.put_stream("a").await.stream_id;
    let with_id = |id| pb::AppendRequest {
        stream_id: Some(id),
        ..append("a", &["x"])
    };
    assert_eq!(
        offsets(writer.session().await.append(with_id(id)).await),
        (0, 1)
    );
    let other = pb::Position {
        stream_id: id ^ 1,
        epoch: 0,
        offset: 0,
    };
    for request in [with_id(id ^ 1), conditional_append(other, &["x"], 1)] {
        let refusal = writer.session().await.append(request).await.unwrap_err();
        assert_eq!(
            (refusal.reason(), refusal.effect(), refusal.detail),
            (
                Reason::StreamRecreated,
                Effect::NoEffect,
                Some(Detail::NewStreamId(id))
            )
        );
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn request_with_an_unknown_field_is_refused() {
    let machine = Machine::new(&[]);
    let config = machine.dir.config(&BINARY_SEGMENT_FLAGS);
    let (mut writer, tenants) = machine.bootstrap_with_tenants(config).await;
    writer.put_stream("a").await;
    let mut message = append("a", &["x"]).encode_to_vec();
    let field_15 = [0x78, 1];
    message.extend(field_15);
    let mut body = vec![0, 0, 0, 0, u8::try_from(message.len()).unwrap()];
    body.extend(message);
    let call =
        Request::post("/pyramid.v1.Writer/Append").header("content-type", "application/grpc");
    let call = call.body(Body::new(Full::new(Bytes::from(body)))).unwrap();

    let mut channel = channel(tenants.writer_connector(), "in-memory:1").unwrap();
    poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
    let body = channel
        .call(call)
        .await
        .unwrap()
        .into_body()
        .collect()
        .await
        .unwrap()
        .to_bytes();
    let response = pb::AppendResponse::decode(body.slice(5..)).unwrap();
    let Some(pb::append_response::Result::Refused(refusal)) = response.result else {
        panic!("the append was written");
    };
    assert_eq!(
        kind_of(&refusal),
        (Reason::Invalid, Effect::NoEffect, false)
    );
    assert!(
        refusal.message.contains("field 15 of AppendRequest"),
        "{}",
        refusal.message
    );
    assert_eq!(writer.info("a").await.next_offset, 0);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn session_does_not_follow_a_recreated_stream() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let mut session = writer.session().await;
    assert_eq!(offsets(session.append(append("a", &["x"])).await), (0, 1));
    let mut idle = writer.session().await;
    assert_eq!(offsets(idle.append(append("a", &["y"])).await), (1, 2));

    writer.delete_stream("a").await;
    let response = session.append(append("a", &["to the deleted one"])).await;
    assert_eq!(
        refusal_kind(response),
        (Reason::NotFound, Effect::NoEffect, false)
    );
    let id = writer.put_stream("a").await.stream_id;
    let refusal = idle
        .append(append("a", &["to the deleted one"]))
        .await
        .unwrap_err();
    assert_eq!(
        (refusal.reason(), refusal.detail),
        (Reason::StreamRecreated, Some(Detail::NewStreamId(id)))
    );
    assert_eq!(writer.info("a").await.next_offset, 0);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn creating_the_stream_does_not_repair_a_session() {
    let (_machine, mut writer) = Machine::bootstrapped(&[]).await;
    writer.put_stream("there").await;
    let mut session = writer.session().await;
    let response = session.append(append("missing", &["first"])).await;
    assert_eq!(
        refusal_kind(response),
        (Reason::NotFound, Effect::NoEffect, false)
    );
    writer.put_stream("missing").await;
    assert_eq!(
        refusal_kind(session.append(append("missing", &["second"])).await),
        SESSION_BROKEN
    );
    assert_eq!(
        offsets(session.append(append("there", &["x"])).await),
        (0, 1)
    );
    assert_eq!(writer.info("missing").await.next_offset, 0);
    assert_eq!(
        offsets(
            writer
                .session()
                .await
                .append(append("missing", &["x"]))
                .await
        ),
        (0, 1)
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn reopened_stream_needs_a_new_session() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let mut before = writer.session().await;
    assert_eq!(offsets(before.append(append("a", &["x"])).await), (0, 1));
    writer.set_closed("a", true).await;
    let response = writer.session().await.append(append("a", &["y"])).await;
    assert_eq!(
        refusal_kind(response),
        (Reason::Closed, Effect::NoEffect, false)
    );
    writer.set_closed("a", false).await;
    let response = before.append(append("a", &["y"])).await;
    assert_eq!(
        refusal_kind(response),
        (Reason::Dropped, Effect::NoEffect, true)
    );
    assert_eq!(
        refusal_kind(before.append(append("a", &["z"])).await),
        SESSION_BROKEN
    );
    assert_eq!(
        offsets(writer.session().await.append(append("a", &["y"])).await),
        (1, 2)
    );
    writer.stop().await;
}

fn encode_unchecked(record: pb::Record) -> Bytes {
    #[derive(Clone, PartialEq, prost::Message)]
    struct Records {
        #[prost(message, repeated, tag = "5")]
        records: Vec<pb::Record>,
    }
    Records {
        records: vec![record],
    }
    .encode_to_vec()
    .into()
}

#[tokio::test(start_paused = true)]
async fn invalid_appends_are_refused_on_admission() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let start = writer.position("a", 0).await;
    writer.put_stream("b").await;
    let good = append("a", &["x"]);
    let reserved = pb::Header {
        name: format!("{RESERVED_HEADER_PREFIX}x"),
        value: Bytes::new(),
    };
    let with_records = |records| pb::AppendRequest {
        records,
        ..good.clone()
    };
    let with_producer = |id| pb::AppendRequest {
        producer: Some(pb::Producer {
            id,
            instance: 1,
            sequence: 0,
        }),
        ..good.clone()
    };
    let one = Bytes::from(vec![0; 1 << 20]);
    let large = pb::Record {
        value: one.clone(),
        ..pb::Record::default()
    };
    let mut three = encode_unchecked(pb::Record {
        value: one.slice(..1_000_000),
        ..pb::Record::default()
    })
    .to_vec();
    three.extend(three.clone());
    three.extend(three.clone());
    let many = encode_unchecked(pb::Record::default()).repeat(APPEND_RECORDS_MAX as usize + 1);
    let wrong = [
        with_records(Bytes::new()),
        with_records(Bytes::from_static(b"\xff\xff")),
        with_records(good.records.slice(..good.records.len() - 1)),
        with_records(many.into()),
        with_records(encode_unchecked(large)),
        with_records(three.into()),
        with_records(encode_unchecked(pb::Record {
            value: Bytes::new(),
            headers: vec![reserved],
            ..pb::Record::default()
        })),
        pb::AppendRequest {
            records_crc32c: Some(1),
            ..good.clone()
        },
        pb::AppendRequest {
            stream: String::new(),
            ..good.clone()
        },
        pb::AppendRequest {
            stream: "n".repeat(513),
            ..good.clone()
        },
        conditional_append(start, &["x"], u64::MAX),
        conditional_append(pb::Position::default(), &["x"], 0),
        with_producer(0),
        with_producer(1 << 53),
    ];
    for request in wrong {
        let mut session = writer.session().await;
        let response = session.append(request.clone()).await;
        assert_eq!(
            refusal_kind(response),
            (Reason::Invalid, Effect::NoEffect, false),
            "{request:?}"
        );
        let again = refusal_kind(session.append(request.clone()).await);
        assert_eq!(again, SESSION_BROKEN);
        assert!(
            session.append(append("b", &["x"])).await.is_ok(),
            "the session stays open"
        );
    }
    assert_eq!(writer.info("a").await.next_offset, 0);
    let crc32c = Some(records(&["x"]).crc32c());
    let checked = pb::AppendRequest {
        records_crc32c: crc32c,
        ..good
    };
    assert_eq!(
        offsets(writer.session().await.append(checked).await),
        (0, 1)
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn oversized_message_closes_session_after_earlier_responses() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let mut session = writer.session().await;
    for _ in 0..50 {
        session.send(append("a", &["x"])).await;
    }
    session.send(append_bytes("a", 5 << 20)).await;
    for number in 0..50 {
        assert_eq!(offsets(session.response().await), (number, number + 1));
    }
    let refusal = session.response().await.unwrap_err();
    assert_eq!(
        kind_of(&refusal),
        (Reason::Invalid, Effect::NoEffect, false)
    );
    assert!(
        refusal.message.contains("at most 2097152 bytes"),
        "{}",
        refusal.message
    );
    assert_closed_without_effect(&mut session).await;
    writer.stop().await;
}

/// Asserts that the Writer closed the session without writing any unacknowledged append.
async fn assert_closed_without_effect(session: &mut Session) {
    let end = timeout(DEADLINE, session.responses.message())
        .await
        .unwrap()
        .unwrap_err();
    let end = Refusal::from_trailer(&end).unwrap();
    assert_eq!((end.effect(), end.retry), (Effect::NoEffect, true));
}

fn append_bytes(stream: &str, len: usize) -> pb::AppendRequest {
    pb::AppendRequest {
        records: vec![0; len].into(),
        ..append(stream, &["x"])
    }
}

/// A limit below the grace period after which Kubernetes kills a pod.
const SHUTDOWN_TIME_MAX: Duration = Duration::from_secs(10);

#[tokio::test(start_paused = true)]
async fn shutdown_responds_to_appends_in_flight() {
    // Any task could delay the shutdown.
    let (machine, mut writer) = Machine::with_stream_a(Task::ALL, &[]).await;
    let mut session = writer.session().await;
    assert_eq!(offsets(session.append(append("a", &["x"])).await), (0, 1));
    for _ in 0..500 {
        session.send(append("a", &["x"])).await;
    }
    assert_eq!(offsets(session.response().await), (1, 2));
    let started = Instant::now();
    let stopped = writer.stop();
    let responses = async {
        let mut written = 2;
        let mut refused = 0;
        while let Ok(Some(response)) = session.responses.message().await {
            match response.result.unwrap() {
                pb::append_response::Result::Appended(appended) => {
                    assert_eq!((appended.first_offset, refused), (Some(written), 0));
                    written += 1;
                }
                pb::append_response::Result::Refused(refusal) => {
                    assert_eq!(refusal.effect(), Effect::NoEffect);
                    refused += 1;
                }
            }
        }
        written
    };
    let ((), written) = timeout(DEADLINE, async { tokio::join!(stopped, responses) })
        .await
        .unwrap();
    assert!(
        started.elapsed() < SHUTDOWN_TIME_MAX,
        "{:?}",
        started.elapsed()
    );
    let writer = machine.start(&[]).await;
    assert_eq!(writer.info("a").await.next_offset, written);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn held_back_append_does_not_block_other_streams() {
    let (machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    writer.put_stream("b").await;
    let start = writer.position("a", 0).await;
    let mut session = writer.session().await;
    machine.disk.set_stalled(true);
    for request in [
        conditional_append(start, &["0"], 0),
        append("a", &["1"]),
        append("b", &["0"]),
    ] {
        session.send(request).await;
    }
    sleep(Duration::from_secs(1)).await;
    machine.disk.set_stalled(false);
    let mut responses = Vec::new();
    for _ in 0..3 {
        responses.push(session.response().await.unwrap());
    }
    let offsets = responses.iter().map(|appended| appended.first_offset);
    assert_eq!(offsets.collect::<Vec<_>>(), [Some(0), Some(1), Some(0)]);
    let times: Vec<_> = responses
        .iter()
        .map(|appended| appended.append_time_ms)
        .collect();
    assert!(times[2] < times[1], "b waited for a: {times:?}");
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn held_back_appends_count_against_memory() {
    let machine = Machine::new(&[]);
    let mut config = machine.dir.config(&[]);
    config.memory.calls = 1000 << 10;
    let (mut writer, _) = machine.bootstrap_with_tenants(config).await;
    writer.put_stream("a").await;
    let start = writer.position("a", 0).await;
    let mut session = writer.session().await;
    machine.disk.set_stalled(true);
    session.send(conditional_append(start, &["0"], 0)).await;
    // Only two of these appends fit in memory.
    let large = append("a", &[&"x".repeat(400_000)]);
    for _ in 0..3 {
        session.send(large.clone()).await;
    }
    // The paused clock advances only after the Writer has read all that it accepts.
    sleep(Duration::from_secs(1)).await;
    machine.disk.set_stalled(false);
    for offset in 0..3 {
        assert_eq!(offsets(session.response().await), (offset, offset + 1));
    }
    let refused = session.refusal().await;
    assert_eq!(refused, (Reason::ResourceExhausted, Effect::NoEffect, true));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn held_back_appends_share_flushes_across_streams() {
    const STREAMS: u64 = 200;
    let (_machine, mut writer) = Machine::bootstrapped(&[]).await;
    let names: Vec<_> = (0..STREAMS).map(|number| format!("s{number}")).collect();
    writer.put_streams(&names).await;
    let mut starts = Vec::new();
    for name in &names {
        starts.push(writer.position(name, 0).await);
    }
    let mut session = writer.session().await;
    let started = Instant::now();
    for (name, start) in names.iter().zip(starts) {
        session
            .send(pb::AppendRequest {
                expected_next: Some(start),
                ..append(name, &["0"])
            })
            .await;
        session.send(append(name, &["1"])).await;
    }
    for _ in &names {
        assert_eq!(offsets(session.response().await), (0, 1));
        assert_eq!(offsets(session.response().await), (1, 2));
    }
    // On the simulated machine a flush takes one millisecond.
    let took = started.elapsed();
    assert!(
        took < Duration::from_millis(STREAMS / 2),
        "{took:?} for {STREAMS} streams"
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_refuses_held_back_appends_without_effect() {
    let (machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let start = writer.position("a", 0).await;
    let mut session = writer.session().await;
    machine.disk.set_stalled(true);
    session.send(conditional_append(start, &["0"], 0)).await;
    session.send(append("a", &["1"])).await;
    session.send(append("a", &["2"])).await;
    // The first sleep lets the Writer read all requests, and the second lets it start to shut down.
    sleep(Duration::from_millis(10)).await;
    let stopped = writer.start_shutdown();
    sleep(Duration::from_millis(10)).await;
    machine.disk.set_stalled(false);
    let responses = async {
        assert_eq!(offsets(session.response().await), (0, 1));
        let refused = session.response().await;
        assert_eq!(
            refusal_kind(refused),
            (Reason::NotLeader, Effect::NoEffect, true)
        );
        assert_eq!(session.refusal().await, SESSION_BROKEN);
        assert_closed_without_effect(&mut session).await;
    };
    timeout(DEADLINE, async { tokio::join!(stopped, responses) })
        .await
        .unwrap();
}

// After a refusal, a session writes nothing more to that stream, even if it was already sent.

/// Returns a producer's append of `count` records.
fn producer_append(
    stream: &str,
    (id, instance): (u64, u32),
    sequence: u64,
    count: usize,
) -> pb::AppendRequest {
    let producer = Some(pb::Producer {
        id,
        instance,
        sequence,
    });
    pb::AppendRequest {
        producer,
        ..append(stream, &vec!["x"; count])
    }
}

/// Returns test cases: a reason, an append that is refused for it, and a valid append. The stream
/// must have one record, and a producer in its second instance that has written nothing.
fn refusal_cases(
    stream: &str,
    stream_id: u64,
    producer_id: u64,
) -> Vec<(Reason, pb::AppendRequest, pb::AppendRequest)> {
    let plain = append(stream, &["x"]);
    let expecting_end = |epoch, offset| pb::AppendRequest {
        expected_next: Some(pb::Position {
            stream_id,
            epoch,
            offset,
        }),
        ..plain.clone()
    };
    let other_id = pb::AppendRequest {
        stream_id: Some(stream_id ^ 1),
        ..plain.clone()
    };
    let damaged = pb::AppendRequest {
        records_crc32c: Some(1),
        ..plain.clone()
    };
    let of = |instance, sequence| producer_append(stream, (producer_id, instance), sequence, 1);
    vec![
        (Reason::OutOfOrder, of(2, 5), of(2, 0)),
        (Reason::ProducerFenced, of(1, 0), of(2, 0)),
        (Reason::UnknownProducer, of(3, 0), of(2, 0)),
        (Reason::OutOfOrder, of(2, 5), plain.clone()),
        (Reason::WrongOffset, expecting_end(0, 7), plain.clone()),
        (
            Reason::WrongOffset,
            expecting_end(0, 7),
            expecting_end(0, 1),
        ),
        (Reason::EpochUnknown, expecting_end(9, 1), plain.clone()),
        (Reason::StreamRecreated, other_id, plain.clone()),
        (Reason::Invalid, damaged, plain),
    ]
}

#[tokio::test(start_paused = true)]
async fn nothing_sent_after_a_refused_append_is_written() {
    let (_machine, mut writer) = Machine::bootstrapped(&[]).await;
    for number in 0.. {
        let stream = format!("s{number}");
        let stream_id = writer.put_stream(&stream).await.stream_id;
        writer.append(&stream, &["first"]).await;
        writer.init_producer(&stream, "p", None).await.unwrap();
        let producer = writer.init_producer(&stream, "p", None).await.unwrap();
        let case = refusal_cases(&stream, stream_id, producer.id)
            .into_iter()
            .nth(number);
        let Some((reason, refused, later)) = case else {
            break;
        };
        let what = format!("{refused:?}, then {later:?}");

        let mut session = writer.session().await;
        for request in [&refused, &later, &later] {
            session.send(request.clone()).await;
        }
        assert_eq!(
            session.response().await.unwrap_err().reason(),
            reason,
            "{what}"
        );
        for _ in 0..2 {
            let response = session.response().await;
            assert!(response.is_err(), "written: {what}");
            assert_eq!(refusal_kind(response), SESSION_BROKEN, "{what}");
        }
        assert_eq!(writer.info(&stream).await.next_offset, 1, "{what}");
        let again = writer.session().await.append(later).await;
        assert_eq!(offsets(again), (1, 2), "{what}");
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn retry_with_different_batching_leaves_no_gap() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let producer = writer.init_producer("a", "p", None).await.unwrap();
    let of =
        |sequence, count| producer_append("a", (producer.id, producer.instance), sequence, count);
    let mut session = writer.session().await;
    assert_eq!(offsets(session.append(of(0, 2)).await), (0, 2));
    assert_eq!(offsets(session.append(of(2, 2)).await), (2, 4));

    let mut session = writer.session().await;
    for request in [of(0, 2), of(2, 1), of(3, 1), of(4, 1)] {
        session.send(request).await;
    }
    assert!(session.response().await.unwrap().duplicate);
    assert_eq!(
        session.refusal().await,
        (Reason::OutOfOrder, Effect::NoEffect, false)
    );
    assert_eq!(session.refusal().await, SESSION_BROKEN);
    assert_eq!(session.refusal().await, SESSION_BROKEN);
    assert_eq!(writer.info("a").await.next_offset, 4);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn session_stays_broken_after_the_cause_is_gone() {
    let (_machine, mut writer) = Machine::bootstrapped(&[]).await;
    for stream in ["plain", "numbered", "deleted"] {
        writer.put_stream(stream).await;
    }
    let producer = writer.init_producer("numbered", "p", None).await.unwrap();
    let numbered = producer_append("numbered", (producer.id, producer.instance), 0, 1);
    let requests = [append("plain", &["x"]), numbered, append("deleted", &["x"])];
    let mut session = writer.session().await;
    assert_eq!(offsets(session.append(requests[2].clone()).await), (0, 1));
    writer.set_closed("plain", true).await;
    writer.set_closed("numbered", true).await;
    writer.delete_stream("deleted").await;
    let reasons = [Reason::Closed, Reason::Closed, Reason::NotFound];
    for (request, reason) in requests.iter().zip(reasons) {
        let response = session.append(request.clone()).await;
        assert_eq!(refusal_kind(response), (reason, Effect::NoEffect, false));
    }

    writer.set_closed("plain", false).await;
    writer.set_closed("numbered", false).await;
    writer.put_stream("deleted").await;
    for request in &requests {
        assert_eq!(
            refusal_kind(session.append(request.clone()).await),
            SESSION_BROKEN
        );
        assert_eq!(writer.info(&request.stream).await.next_offset, 0);
    }
    writer.stop().await;
}

// The client library abandons a call while the disk stalls, and the Writer drains the call later.

const STREAMS: [&str; 4] = ["a", "b", "c", "d"];

/// The number of 1 MB appends that exceeds what the Writer reads ahead plus the HTTP/2 window.
const APPENDS_TO_FILL_BUFFERS: usize = 30;

/// An append in flight. Its value is unique within its stream.
struct SentAppend {
    stream: &'static str,
    value: String,
    response: PendingAppend,
}

/// Returns 1 MB of random ASCII, which zstd cannot shrink by more than an eighth.
fn incompressible_text() -> String {
    let mut bytes = vec![0; 1_000_000];
    SeededEntropy::new(1).fill(&mut bytes);
    bytes
        .into_iter()
        .map(|byte| char::from(byte & 0x7F))
        .collect()
}

/// Sends an append for each number.
async fn send(
    session: &AppendSession,
    stream: &'static str,
    numbers: Range<usize>,
    padding: &str,
) -> Vec<SentAppend> {
    let mut sent = Vec::new();
    for number in numbers {
        let value = format!("{number}{padding}");
        let response = session.append(append(stream, &[&value])).await;
        sent.push(SentAppend {
            stream,
            value,
            response,
        });
    }
    sent
}

#[tokio::test(start_paused = true)]
async fn append_reported_as_unsent_is_never_written() {
    let machine = Machine::new(&[]);
    // These segments fit large entries.
    let config = machine.dir.config(&BINARY_SEGMENT_FLAGS);
    let (mut writer, tenants) = machine.bootstrap_with_tenants(config).await;
    for stream in STREAMS {
        writer.put_stream(stream).await;
    }
    let client = Client::new(connection::Options {
        connect: tenants.writer_connector(),
        ..connection::Options::tcp(vec!["in-memory:1".to_owned()])
    });
    let options = Options {
        in_flight_bytes_max: 64 << 20,
        ..Options::default()
    };
    let timeout = options.timeout;
    let session = AppendSession::new(client.unwrap(), options);

    let first = conditional_append(writer.position("a", 0).await, &["first"], 0);
    machine.disk.set_stalled(true);
    let large = incompressible_text();
    let response = session.append(first).await;
    let mut sent = vec![SentAppend {
        stream: "a",
        value: "first".to_owned(),
        response,
    }];
    sent.extend(send(&session, "a", 0..1, "").await);
    sent.extend(send(&session, "b", 0..APPENDS_TO_FILL_BUFFERS, &large).await);
    sent.extend(send(&session, "c", 0..3, "").await);
    // These appends still have time for a new call when the earlier ones time out.
    sleep(Duration::from_secs(1)).await;
    sent.extend(send(&session, "d", 0..3, "").await);
    sent.extend(
        send(
            &session,
            "b",
            APPENDS_TO_FILL_BUFFERS..APPENDS_TO_FILL_BUFFERS + 4,
            &large,
        )
        .await,
    );
    sleep(timeout - Duration::from_millis(500)).await;
    machine.disk.set_stalled(false);

    let mut responses = Vec::new();
    for SentAppend {
        stream,
        value,
        response,
    } in sent
    {
        responses.push((stream, value, response.await));
    }
    drop(session);
    wait_for_metric(&writer, "open_calls{method=\"Append\"}", 0.0).await;
    let mut written = HashMap::new();
    for stream in STREAMS {
        written.insert(stream, writer.values(stream, 0).await);
    }
    for (stream, value, response) in &responses {
        let of_value = written[stream].iter().filter(|(_, found)| found == value);
        let offsets: Vec<_> = of_value.map(|(offset, _)| Some(*offset)).collect();
        let number = value.strip_suffix(large.as_str()).unwrap_or(value);
        let what = format!("{number} in {stream}: {response:?}");
        match response.as_ref().map_err(Refusal::effect) {
            Ok(appended) => assert_eq!(offsets, [appended.first_offset], "{what}"),
            Err(Effect::NoEffect) => assert!(offsets.is_empty(), "{what}, at {offsets:?}"),
            Err(Effect::Unknown | Effect::Unspecified) => {
                assert!(offsets.len() <= 1, "{what}, at {offsets:?}");
            }
        }
    }
    let effects = |of: &str| {
        let responses = responses.iter().filter(|(stream, ..)| *stream == of);
        responses
            .map(|(.., response)| response.as_ref().err().map(Refusal::effect))
            .collect::<Vec<_>>()
    };
    assert_eq!(effects("a"), [Some(Effect::Unknown); 2]);
    assert_eq!(effects("c"), [Some(Effect::NoEffect); 3]);
    assert_eq!(effects("d"), [None; 3]);
    writer.stop().await;
}

// Refusal messages explain what to do.

/// Encodes `count` records, each with a value of `len` bytes.
fn encode_records(count: usize, len: usize) -> Bytes {
    let value = [&[0x0a][..], &varint(len), &vec![b'x'; len]].concat();
    [&[0x2a][..], &varint(value.len()), &value]
        .concat()
        .repeat(count)
        .into()
}

fn varint(number: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    prost::encoding::encode_varint(number as u64, &mut bytes);
    bytes
}

#[tokio::test(start_paused = true)]
async fn append_refusals_include_advice() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let start = writer.position("a", 0).await;
    writer.append("a", &["x"]).await;
    let first = writer.init_producer("a", "p", None).await.unwrap();
    let second = writer.init_producer("a", "p", None).await.unwrap();
    let good = append("a", &["x"]);
    let with_records = |records| pb::AppendRequest {
        records,
        ..good.clone()
    };
    let of = |id, instance, sequence| {
        let producer = Some(pb::Producer {
            id,
            instance,
            sequence,
        });
        pb::AppendRequest {
            producer,
            ..good.clone()
        }
    };
    let expecting = conditional_append(start, &["x"], 7);
    for (request, reason, advice) in [
        (
            append("missing", &["x"]),
            Reason::NotFound,
            "stream \"missing\" does not exist",
        ),
        (
            append(&"n".repeat(513), &["x"]),
            Reason::Invalid,
            "; choose a shorter one",
        ),
        (
            expecting,
            Reason::WrongOffset,
            "the stream ends at 1, not at the expected offset; read the new records",
        ),
        (
            with_records(encode_records(1, 1 << 20)),
            Reason::Invalid,
            "record 0 is 1048580 bytes, but the limit is 1048576 bytes; split it, or store",
        ),
        (
            with_records(encode_records(3, 1_000_000)),
            Reason::Invalid,
            "3000024 bytes, but the limit is 2097152 bytes; split it",
        ),
        (
            with_records(encode_records(4097, 1)),
            Reason::Invalid,
            "more than 4096 records; split it",
        ),
        (
            with_records(Bytes::from_static(b"tea")),
            Reason::Invalid,
            "encode it with code generated",
        ),
        (
            of(first.id, first.instance, 0),
            Reason::ProducerFenced,
            "instance 2 of this producer took over; stop",
        ),
        (
            of(second.id, second.instance, 5),
            Reason::OutOfOrder,
            "this producer is 0; resend starting at that sequence",
        ),
        (
            of(9, 1, 0),
            Reason::UnknownProducer,
            "read the end of the stream, then call InitProducer",
        ),
    ] {
        let refusal = writer.session().await.append(request).await.unwrap_err();
        assert_eq!(refusal.reason(), reason, "{refusal:?}");
        assert!(refusal.message.contains(advice), "{advice:?}: {refusal:?}");
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn producer_limit_refusal_includes_advice() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    for number in 0..PRODUCERS_PER_STREAM_MAX {
        writer
            .init_producer("a", &number.to_string(), None)
            .await
            .unwrap();
    }
    let refusal = writer
        .init_producer("a", "one more", None)
        .await
        .unwrap_err();
    assert_eq!(refusal.reason(), Reason::TooManyProducers);
    assert!(
        refusal.message.contains("its limit of 1024 producers"),
        "{refusal:?}"
    );
    assert!(
        refusal
            .message
            .contains("; reuse a producer name, or append without"),
        "{refusal:?}"
    );
    assert!(
        writer.init_producer("a", "7", None).await.is_ok(),
        "an existing name still works"
    );
    writer.append("a", &["without a producer"]).await;
    writer.stop().await;
}

// The following tests cover exactly-once appends.

fn from_producer(
    producer: &pb::InitProducerResponse,
    sequence: u64,
    values: &[&str],
) -> pb::AppendRequest {
    let id = producer.id;
    let instance = producer.instance;
    let producer = Some(pb::Producer {
        id,
        instance,
        sequence,
    });
    pb::AppendRequest {
        producer,
        ..append("a", values)
    }
}

#[tokio::test(start_paused = true)]
async fn known_producer_name_resumes_in_a_new_instance() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let first = writer.init_producer("a", "p", None).await.unwrap();
    let expected = pb::InitProducerResponse {
        id: first.id,
        instance: 1,
        next_sequence: 0,
        existed: false,
        max_in_flight: 16,
        written_crc32c: 0,
    };
    assert_eq!(first, expected);
    let mut session = writer.session().await;
    assert_eq!(
        offsets(session.append(from_producer(&first, 0, &["x", "y"])).await),
        (0, 2)
    );
    assert_eq!(
        offsets(session.append(from_producer(&first, 2, &["z"])).await),
        (2, 3)
    );
    let second = writer
        .init_producer("a", "p", Some(first.id))
        .await
        .unwrap();
    let expected = pb::InitProducerResponse {
        instance: 2,
        next_sequence: 3,
        existed: true,
        written_crc32c: crc32c::crc32c(&append("a", &["x", "y", "z"]).records),
        ..expected
    };
    assert_eq!(second, expected);
    let other = writer.init_producer("a", "q", None).await.unwrap();
    assert_ne!(other.id, first.id);

    let fenced = writer
        .session()
        .await
        .append(from_producer(&first, 3, &["!"]))
        .await;
    assert_eq!(
        refusal_kind(fenced),
        (Reason::ProducerFenced, Effect::NoEffect, false)
    );
    let mut session = writer.session().await;
    assert_eq!(
        offsets(session.append(from_producer(&second, 3, &["!"])).await),
        (3, 4)
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unknown_producer_is_never_created_implicitly() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    for resume in [0, 7] {
        let refusal = writer
            .init_producer("a", "p", Some(resume))
            .await
            .unwrap_err();
        assert_eq!(
            kind_of(&refusal),
            (Reason::UnknownProducer, Effect::NoEffect, false)
        );
    }
    let unknown = pb::InitProducerResponse {
        id: 5,
        instance: 1,
        ..Default::default()
    };
    for sequence in [0, 3] {
        let response = writer
            .session()
            .await
            .append(from_producer(&unknown, sequence, &["x"]))
            .await;
        assert_eq!(
            refusal_kind(response),
            (Reason::UnknownProducer, Effect::NoEffect, false)
        );
    }
    for (stream, name) in [
        ("a", String::new()),
        ("a", "n".repeat(257)),
        ("missing", "p".into()),
    ] {
        let refusal = writer.init_producer(stream, &name, None).await.unwrap_err();
        let expected = if stream == "a" {
            Reason::Invalid
        } else {
            Reason::NotFound
        };
        assert_eq!(refusal.reason(), expected);
    }
    assert!(
        writer
            .init_producer("a", &"n".repeat(256), None)
            .await
            .is_ok()
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn retry_gets_original_response_even_after_restart() {
    // The first restart replays the log, and the second loads the checkpoint of the shutdown.
    check_retry_after_restart(&[]).await;
    check_retry_after_restart(&[Checkpointer]).await;
}

async fn check_retry_after_restart(tasks: &'static [Task]) {
    let (machine, mut writer) = Machine::with_stream_a(tasks, &[]).await;
    let producer = writer.init_producer("a", "p", None).await.unwrap();
    let first = writer
        .session()
        .await
        .append(from_producer(&producer, 0, &["x", "y"]))
        .await
        .unwrap();
    let retried = pb::Appended {
        duplicate: true,
        ..first
    };
    let again = writer
        .session()
        .await
        .append(from_producer(&producer, 0, &["x", "y"]))
        .await
        .unwrap();
    assert_eq!(again, retried);
    writer.stop().await;

    let mut writer = machine.start(&[]).await;
    let again = writer
        .session()
        .await
        .append(from_producer(&producer, 0, &["x", "y"]))
        .await
        .unwrap();
    assert_eq!(again, retried);
    writer.set_closed("a", true).await;
    let again = writer
        .session()
        .await
        .append(from_producer(&producer, 0, &["x", "y"]))
        .await
        .unwrap();
    assert_eq!(again, retried, "a closed stream still detects duplicates");
    let response = writer
        .session()
        .await
        .append(from_producer(&producer, 2, &["z"]))
        .await;
    assert_eq!(
        refusal_kind(response),
        (Reason::Closed, Effect::NoEffect, false)
    );
    assert_eq!(writer.info("a").await.next_offset, 2);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn sequence_gap_or_rewind_reports_expected_sequence() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let producer = writer.init_producer("a", "p", None).await.unwrap();
    let mut session = writer.session().await;
    assert!(
        session
            .append(from_producer(&producer, 0, &["0", "1"]))
            .await
            .is_ok()
    );
    for (sequence, values) in [
        (3, &["x"][..]),
        (1, &["x"]),
        (0, &["x"]),
        (0, &["x", "y", "z"]),
    ] {
        let request = from_producer(&producer, sequence, values);
        let refusal = writer.session().await.append(request).await.unwrap_err();
        assert_eq!(
            (refusal.reason(), refusal.effect(), refusal.detail),
            (
                Reason::OutOfOrder,
                Effect::NoEffect,
                Some(Detail::ExpectedSequence(2))
            )
        );
    }
    session.send(from_producer(&producer, 2, &["2"])).await;
    session.send(from_producer(&producer, 4, &["4"])).await;
    session.send(from_producer(&producer, 3, &["3"])).await;
    assert_eq!(offsets(session.response().await), (2, 3));
    assert_eq!(
        session.refusal().await,
        (Reason::OutOfOrder, Effect::NoEffect, false)
    );
    assert_eq!(
        session.refusal().await,
        (Reason::SessionBroken, Effect::NoEffect, true)
    );
    assert_eq!(writer.info("a").await.next_offset, 3);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn only_the_last_sixteen_appends_are_duplicates() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let producer = writer.init_producer("a", "p", None).await.unwrap();
    let mut session = writer.session().await;
    for sequence in 0..17 {
        session
            .send(from_producer(&producer, sequence, &["x"]))
            .await;
    }
    for sequence in 0..17 {
        assert_eq!(offsets(session.response().await), (sequence, sequence + 1));
    }
    let again = session
        .append(from_producer(&producer, 1, &["x"]))
        .await
        .unwrap();
    assert_eq!(
        (again.first_offset, again.next_offset, again.duplicate),
        (Some(1), Some(2), true)
    );
    for value in ["x", "other"] {
        let mut session = writer.session().await;
        let old = from_producer(&producer, 0, &[value]);
        let refusal = session.append(old).await.unwrap_err();
        assert_eq!(
            (refusal.reason(), refusal.effect(), refusal.retry),
            (Reason::OutOfOrder, Effect::Unknown, false)
        );
        assert_eq!(refusal.detail, Some(Detail::ExpectedSequence(17)));
    }
    let resumed = writer.init_producer("a", "p", None).await.unwrap();
    let next = from_producer(&resumed, resumed.next_sequence, &["y"]);
    assert_eq!(offsets(session.append(next).await), (17, 18));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn append_does_not_overtake_a_refused_producer_append() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let producer = writer.init_producer("a", "p", None).await.unwrap();
    let mut session = writer.session().await;
    session.send(append("a", &["0"])).await;
    session.send(from_producer(&producer, 0, &["1"])).await;
    session.send(from_producer(&producer, 5, &["no"])).await;
    session
        .send(append(
            "a",
            &["never: it must not overtake the refused one"],
        ))
        .await;
    assert_eq!(offsets(session.response().await), (0, 1));
    assert_eq!(offsets(session.response().await), (1, 2));
    assert_eq!(
        session.refusal().await,
        (Reason::OutOfOrder, Effect::NoEffect, false)
    );
    assert_eq!(
        session.refusal().await,
        (Reason::SessionBroken, Effect::NoEffect, true)
    );
    assert_eq!(writer.info("a").await.next_offset, 2);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn acknowledged_record_survives_power_cut() {
    let mut machine = Machine::new(&[]);
    let mut writer = machine.bootstrap(&[]).await;
    writer.put_stream("a").await;
    for records in 1..=3 {
        let mut session = writer.session().await;
        machine.disk.set_stalled(true);
        session.send(append("a", &["x"])).await;
        let early = timeout(Duration::from_secs(1), session.response()).await;
        assert!(
            early.is_err(),
            "the response came before the flush: {early:?}"
        );
        machine.disk.set_stalled(false);
        session.response().await.unwrap();
        let disk = machine.disk.after_power_cut(|_| false);
        // Tasks of the old process may outlive it for a moment.
        machine.disk.crash_at(machine.disk.operations());
        writer.running.abort();
        machine.disk = disk;
        writer = machine.start(&[]).await;
        assert_eq!(writer.values("a", 0).await.len(), records);
    }
    writer.stop().await;
}

/// Slows down the disks of all replicas, and asserts that each append to the stream `a` waits for
/// one sync and causes no other.
pub(crate) async fn assert_one_sync_per_append(mut session: Session, disks: &[SimDisk]) {
    const SYNC_TIME: Duration = Duration::from_millis(50);
    const APPENDS: usize = 20;
    for disk in disks {
        disk.set_sync_time(SYNC_TIME);
    }
    for pause in [0, 10, 90].map(Duration::from_millis) {
        // Let the log write its idle block.
        sleep(Duration::from_secs(1)).await;
        let before: Vec<usize> = disks.iter().map(SimDisk::segment_syncs).collect();
        for _ in 0..APPENDS {
            sleep(pause).await;
            let started = Instant::now();
            session.append(append("a", &["x"])).await.unwrap();
            let took = started.elapsed();
            assert!(took < 2 * SYNC_TIME, "{took:?} after a pause of {pause:?}");
        }
        let syncs = disks
            .iter()
            .zip(before)
            .map(|(disk, before)| disk.segment_syncs() - before);
        let syncs: Vec<usize> = syncs.collect();
        assert!(
            syncs.iter().all(|it| *it <= APPENDS),
            "{syncs:?} with pauses of {pause:?}"
        );
        let majority = disks.len() / 2 + 1;
        assert!(
            syncs.iter().sum::<usize>() >= majority * APPENDS,
            "{syncs:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn append_takes_one_sync_on_a_slow_disk() {
    let (machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    assert_one_sync_per_append(writer.session().await, std::slice::from_ref(&machine.disk)).await;
    writer.stop().await;
}
