//! Tests of the ways in which producers are removed: by eviction, by closing and by request.

use std::time::Duration;

use pyramid_client::append::Options;
use pyramid_client::producer::ResumeState;
use pyramid_client::{Client, Producer, connection};
use pyramid_protocol::limits::PRODUCER_IDLE_MS;
use pyramid_protocol::pb::v1::{self as pb, Reason};
use tokio::time::advance;

use crate::harness::{CLUSTER, Writer, declaration, eventually, records};
use crate::machine::Machine;
use crate::ops::wait_for_metric;

/// Starts a Writer with this share for metadata, and with `count` producers in the stream `a`.
async fn with_producers(machine: &Machine, state_bytes: u64, count: usize) -> Writer {
    let mut config = machine.dir.config(&[]);
    config.memory.state = state_bytes;
    let (mut writer, _) = machine.bootstrap_with_tenants(config).await;
    writer.put_stream("a").await;
    for number in 0..count {
        writer
            .init_producer("a", &number.to_string(), None)
            .await
            .unwrap();
    }
    writer
}

/// Lets a day pass, and then uses the producer `0` of the stream `a`.
async fn pass_a_day(writer: &mut Writer) {
    advance(Duration::from_millis(PRODUCER_IDLE_MS)).await;
    // The connection is closed for its age.
    eventually("a takeover", async || {
        writer.init_producer("a", "0", None).await.ok()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn idle_producers_make_room_in_a_full_writer() {
    let machine = Machine::new(&[]);
    // A stream and four producers use all 9,000 bytes for commands.
    let mut writer = with_producers(&machine, 10_000, 4).await;
    let refusal = writer
        .try_put(vec![declaration("b")])
        .await
        .remove(0)
        .unwrap_err();
    assert_eq!(refusal.reason(), Reason::ResourceExhausted);
    pass_a_day(&mut writer).await;
    writer.put_stream("b").await;
    writer.stop().await;

    let mut writer = machine.start(&[]).await;
    wait_for_metric(&writer, "metadata_memory_bytes", 7_548.0).await;
    let refusal = writer.init_producer("a", "1", None).await.unwrap_err();
    assert_eq!(refusal.reason(), Reason::UnknownProducer);
    assert!(writer.init_producer("a", "0", None).await.unwrap().existed);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn eviction_starts_above_three_quarters_of_the_share() {
    // Two streams and four producers need 12,000 bytes.
    for (state_bytes, is_evicted) in [(16_000, false), (15_999, true)] {
        let machine = Machine::new(&[]);
        let mut writer = with_producers(&machine, state_bytes, 3).await;
        writer.put_stream("b").await;
        pass_a_day(&mut writer).await;
        writer.init_producer("b", "new", None).await.unwrap();
        let resumed = writer.init_producer("a", "1", None).await;
        assert_eq!(resumed.is_err(), is_evicted, "{state_bytes}: {resumed:?}");
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn one_eviction_removes_at_most_64_producers() {
    let machine = Machine::new(&[]);
    // A stream and 98 producers use exactly three quarters.
    let mut writer = with_producers(&machine, 200_000, 98).await;
    pass_a_day(&mut writer).await;
    writer.init_producer("a", "new", None).await.unwrap();
    let expected = 3_000 + (99 - 64) * 1_500 + 64 * 16;
    wait_for_metric(&writer, "metadata_memory_bytes", f64::from(expected)).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn closing_a_stream_for_good_frees_its_producers() {
    let machine = Machine::new(&[]);
    let mut writer = with_producers(&machine, 10_000, 4).await;
    let close = pb::SetClosedRequest {
        cluster_id: CLUSTER.to_vec().into(),
        name: "a".into(),
        stream_id: writer.info("a").await.stream_id,
        closed: true,
        for_good: true,
    };
    writer.admin.set_closed(close).await.unwrap();
    wait_for_metric(&writer, "metadata_memory_bytes", 3_064.0).await;
    writer.put_stream("b").await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn client_of_a_removed_producer_writes_nothing_twice() {
    let machine = Machine::new(&[]);
    let (mut writer, tenants) = machine
        .bootstrap_with_tenants(machine.dir.config(&[]))
        .await;
    writer.put_stream("a").await;
    let client = Client::new(connection::Options {
        connect: tenants.writer_connector(),
        ..connection::Options::tcp(vec!["in-memory:1".to_owned()])
    });
    let client = client.unwrap();
    let open = async |resume: ResumeState| {
        Producer::open(
            &client,
            "a".parse().unwrap(),
            "p",
            resume,
            Options::default(),
        )
        .await
    };
    let is_unknown = |opened: Result<Producer, connection::Error>| {
        let Err(connection::Error::Refused(refusal)) = opened else {
            return false;
        };
        refusal.reason() == Reason::UnknownProducer && !refusal.retry
    };
    let mut old = open(ResumeState::New).await.unwrap();
    old.append(&records(&["old"])).await.await.unwrap();
    assert_eq!(writer.remove_producer("a", "p").await, 1);
    assert!(is_unknown(open(ResumeState::New).await));

    let mut new = open(ResumeState::AllowRestart).await.unwrap();
    new.append(&records(&["new"])).await.await.unwrap();
    let refusal = old.append(&records(&["late"])).await.await.unwrap_err();
    assert_eq!(refusal.reason(), Reason::UnknownProducer);
    assert!(is_unknown(open(ResumeState::Id(old.id())).await));
    assert_eq!(
        open(ResumeState::Id(new.id()))
            .await
            .unwrap()
            .next_sequence(),
        1
    );
    assert_eq!(
        writer.values("a", 0).await,
        [(0, "old".to_owned()), (1, "new".to_owned())]
    );
    drop((old, new));
    writer.stop().await;
}
