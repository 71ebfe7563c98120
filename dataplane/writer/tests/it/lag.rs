//! Tests of the lag that a Writer knows without a pusher. The clock is paused.

use std::time::Duration;

use pyramid_protocol::pb::v1::{self as pb, PositionSource, attach_request, attach_response};
use pyramid_writer::task::Task::{
    Checkpointer, KeyRotation, PositionRecorder, Shipper, StoreMonitor,
};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::harness::{Writer, eventually, object_ref, refusal, subscription, wait_until};
use crate::machine::Machine;
use crate::positions;
use crate::replicas::{Cluster, other_replicas};

/// This is long enough for the leader to record a position.
const RECORDED_AFTER: Duration = Duration::from_secs(11);

const RETRY_HASH: u32 = 4_711;

/// Returns the statistics of the subscription `s`.
pub(crate) async fn stats(writer: &Writer) -> pb::SubscriptionStats {
    let request = pb::ListSubscriptionStatsRequest {
        name: "s".into(),
        ..Default::default()
    };
    let page = writer
        .admin
        .clone()
        .list_subscription_stats(request)
        .await
        .unwrap();
    page.into_inner().subscriptions.pop().unwrap()
}

async fn lag(writer: &Writer) -> (Option<u64>, PositionSource) {
    let stats = stats(writer).await;
    (stats.lag_records, stats.streams[0].source())
}

/// A pusher of the subscription `s`.
struct Pusher {
    requests: mpsc::Sender<pb::AttachRequest>,
    responses: Streaming<pb::AttachResponse>,
    /// The stream `a` in the first assignment.
    assigned: pb::AssignedStream,
}

impl Pusher {
    async fn attach(writer: &Writer) -> Self {
        let (requests, receiver) = mpsc::channel(1);
        let hello = pb::AttachHello {
            subscription: "s".into(),
            ..Default::default()
        };
        let message = Some(attach_request::Message::Hello(hello));
        requests.send(pb::AttachRequest { message }).await.unwrap();
        let call = writer
            .calls
            .clone()
            .attach(ReceiverStream::new(receiver))
            .await;
        let mut responses = call.unwrap().into_inner();
        let first = responses.message().await.unwrap().unwrap().message;
        let Some(attach_response::Message::Assignment(mut assignment)) = first else {
            panic!("no assignment: {first:?}");
        };
        Self {
            requests,
            responses,
            assigned: assignment.streams.remove(0),
        }
    }

    async fn report(&self, accepted: pb::Position, parked_in_a_row: u32) {
        let stream = "a".into();
        let accepted = Some(accepted);
        let report = pb::StreamReport {
            stream,
            accepted,
            parked_in_a_row,
            retry_hash: RETRY_HASH,
            parked_records: parked_in_a_row.into(),
            ..Default::default()
        };
        let report = attach_request::Message::Report(pb::AttachReport {
            streams: vec![report],
            ..Default::default()
        });
        self.requests
            .send(pb::AttachRequest {
                message: Some(report),
            })
            .await
            .unwrap();
    }

    /// Detaches, and checks that there was no second assignment.
    async fn leave(mut self) {
        drop(self.requests);
        assert_eq!(self.responses.message().await.unwrap(), None);
    }
}

/// Appends three records to `a`, declares `s`, and returns the position after the first record.
async fn three_records(writer: &mut Writer) -> pb::Position {
    writer.append("a", &["1", "2", "3"]).await;
    writer
        .put_subscription(subscription("s", 1, &["a"]))
        .await
        .unwrap();
    let info = writer.info("a").await;
    pb::Position {
        stream_id: info.stream_id,
        epoch: info.epoch,
        offset: 1,
    }
}

async fn report_and_leave(writer: &Writer, position: pb::Position) {
    let pusher = Pusher::attach(writer).await;
    pusher.report(position, 0).await;
    pusher.leave().await;
    wait_until("the detach", async || stats(writer).await.pusher_count == 0).await;
}

#[tokio::test(start_paused = true)]
async fn replay_reaches_the_pusher_and_overrides_its_report() {
    let (_machine, mut writer) = Machine::with_stream_a(&[PositionRecorder], &[]).await;
    positions::subscribe(&mut writer).await;
    writer.append("a", &["1", "2", "3"]).await;
    let end = writer.position("a", 3).await;
    positions::store(&writer.calls, None, end).await.unwrap();
    assert_eq!(lag(&writer).await, (Some(0), PositionSource::Remembered));
    let mut pusher = Pusher::attach(&writer).await;
    pusher.report(end, 0).await;
    wait_until("the report", async || {
        lag(&writer).await.1 == PositionSource::Reported
    })
    .await;
    let from = pb::Position { offset: 1, ..end };
    assert_eq!(positions::replay(&writer.calls, from).await, Ok(1));
    assert_eq!(lag(&writer).await.0, Some(2));
    let assignment = loop {
        let response = pusher.responses.message().await.unwrap().unwrap();
        if let Some(attach_response::Message::Assignment(assignment)) = response.message {
            break assignment;
        }
    };
    let index = positions::get(&writer.calls).await.unwrap().replay_index;
    assert_eq!(
        (assignment.at_least_once, assignment.replay_index),
        (true, index)
    );
    drop(pusher);
    sleep(RECORDED_AFTER).await;
    assert_eq!(lag(&writer).await, (Some(2), PositionSource::Remembered));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn shard_is_ahead_of_its_stored_position_only_while_held() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let put = pb::PutSubscription {
        mode: pb::DeliveryMode::Exclusive.into(),
        at_least_once: true,
        shards: 2,
        ..subscription("s", 1, &["a"])
    };
    writer.put_subscription(put).await.unwrap();
    writer.append("a", &["1"]).await;
    let start = writer.position("a", 0).await;
    positions::store(&writer.calls, None, start).await.unwrap();
    let streams = [0, 1].map(|index| pb::StreamReport {
        stream: "a".into(),
        shard: Some(pb::Shard { index, count: 2 }),
        accepted: Some(pb::Position { offset: 1, ..start }),
        ..Default::default()
    });
    let message = Some(attach_request::Message::Report(pb::AttachReport {
        streams: streams.into(),
        ..Default::default()
    }));
    let pusher = Pusher::attach(&writer).await;
    pusher
        .requests
        .send(pb::AttachRequest { message })
        .await
        .unwrap();
    wait_until("the report", async || lag(&writer).await.0 == Some(0)).await;
    drop(pusher);
    wait_until("the detach", async || lag(&writer).await.0 == Some(1)).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn positions_of_more_shards_are_reported_as_unknown() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let put = |shards| pb::PutSubscription {
        mode: pb::DeliveryMode::Exclusive.into(),
        at_least_once: true,
        shards,
        ..subscription("s", 1, &["a"])
    };
    writer.put_subscription(put(4)).await.unwrap();
    let start = writer.position("a", 0).await;
    positions::store(&writer.calls, None, start).await.unwrap();
    writer.delete_subscription("s").await;
    let recreated = pb::PutSubscription {
        object: subscription("other", 1, &["a"]).object,
        ..put(2)
    };
    writer.put_subscription(recreated).await.unwrap();
    let found = stats(&writer).await;
    let accepted = found.streams[0].report.as_ref().unwrap().accepted;
    assert_eq!((accepted, found.lag_records), (None, None));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lag_grows_without_a_pusher_and_survives_a_restart() {
    let tasks = &[PositionRecorder, Shipper, Checkpointer];
    let (mut machine, mut writer) = Machine::with_stream_a(tasks, &[]).await;
    let position = three_records(&mut writer).await;
    assert_eq!(lag(&writer).await, (Some(3), PositionSource::Start));
    report_and_leave(&writer, position).await;
    assert_eq!(lag(&writer).await, (Some(2), PositionSource::Remembered));
    writer.append("a", &["4"]).await;
    sleep(RECORDED_AFTER).await;

    // The first start replays the log, and the second reads a checkpoint.
    machine.kill(writer).await;
    let mut writer = machine.start(&[]).await;
    assert_eq!(lag(&writer).await, (Some(3), PositionSource::Remembered));
    writer.seal("a").await;
    writer.stop().await;
    let writer = machine.start(&[]).await;
    assert_eq!(lag(&writer).await, (Some(3), PositionSource::Remembered));
    let before = stats(&writer).await.lag_ms.unwrap();
    sleep(Duration::from_secs(60)).await;
    let after = stats(&writer).await.lag_ms.unwrap();
    assert!(
        before >= 11_000 && after >= before + 60_000,
        "{before} ms, then {after} ms"
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lag_survives_a_change_of_leader() {
    let mut cluster =
        Cluster::with_stream_a(&[StoreMonitor, KeyRotation, PositionRecorder], &[]).await;
    let leader = cluster.leader().await;
    let position = three_records(&mut cluster[leader]).await;
    let end = cluster[leader].info("a").await.next_offset;
    report_and_leave(&cluster[leader], position).await;
    let follower = &mut cluster[other_replicas(leader)[0]].admin;
    let refused = follower.list_subscription_stats(pb::ListSubscriptionStatsRequest::default());
    assert_eq!(
        refusal(refused.await.unwrap_err()).reason(),
        pb::Reason::NotLeader
    );
    sleep(RECORDED_AFTER).await;
    cluster.kill(leader).await;
    let leader = cluster.leader().await;
    cluster[leader].append("a", &["4"]).await;
    assert_eq!(
        lag(&cluster[leader]).await,
        (Some(end), PositionSource::Remembered)
    );
    assert!(stats(&cluster[leader]).await.lag_ms >= Some(11_000));
}

#[tokio::test(start_paused = true)]
async fn positions_are_written_at_a_bounded_rate_and_only_if_changed() {
    let (_machine, mut writer) = Machine::with_stream_a(&[PositionRecorder], &[]).await;
    let position = three_records(&mut writer).await;
    let pusher = Pusher::attach(&writer).await;
    pusher.report(position, 0).await;
    sleep(RECORDED_AFTER).await;
    for (is_changing, expected) in [(false, 0), (true, 4)] {
        let before = writer.get_info().await.applied_index;
        for count in 1..=200 {
            pusher
                .report(position, if is_changing { count } else { 0 })
                .await;
            sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(writer.get_info().await.applied_index - before, expected);
    }
    pusher.leave().await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn next_pusher_continues_the_count_of_parked_records() {
    let (_machine, mut writer) = Machine::with_stream_a(&[PositionRecorder], &[]).await;
    let position = three_records(&mut writer).await;
    let mut expected = (None, 0, 0, 0);
    for (generation, count) in [(1, 7), (2, 8), (3, 0), (4, 0)] {
        // The next pusher gets the count from the log, or from the final report.
        let delay = if generation % 2 == 0 {
            RECORDED_AFTER
        } else {
            Duration::ZERO
        };
        let pusher = Pusher::attach(&writer).await;
        let pb::AssignedStream {
            parked_up_to,
            parked_in_a_row,
            retry_hash,
            parked_records,
            ..
        } = pusher.assigned;
        assert_eq!(
            (parked_up_to, parked_in_a_row, retry_hash, parked_records),
            expected
        );
        pusher.report(position, count).await;
        sleep(delay).await;
        // This makes the Writer compute the assignment again.
        writer
            .put_subscription(subscription("other", generation, &["a"]))
            .await
            .unwrap();
        pusher.leave().await;
        sleep(delay).await;
        expected = match count {
            0 => (None, 0, 0, parked_records),
            _ => (Some(position), count, RETRY_HASH, u64::from(count)),
        };
    }
    writer.stop().await;
}

async fn park_seven_and_leave(writer: &mut Writer) {
    let position = three_records(writer).await;
    let pusher = Pusher::attach(writer).await;
    pusher.report(position, 7).await;
    pusher.leave().await;
}

#[tokio::test(start_paused = true)]
async fn parked_count_survives_an_immediate_stop() {
    let (machine, mut writer) = Machine::with_stream_a(&[PositionRecorder], &[]).await;
    park_seven_and_leave(&mut writer).await;
    writer.stop().await;
    let writer = machine.start(&[]).await;
    assert_eq!(stats(&writer).await.parked_records, 7);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn parked_count_survives_an_immediate_stop_of_the_leader() {
    let mut cluster =
        Cluster::with_stream_a(&[StoreMonitor, KeyRotation, PositionRecorder], &[]).await;
    let leader = cluster.leader().await;
    park_seven_and_leave(&mut cluster[leader]).await;
    cluster.stop(leader).await;
    let leader = cluster.leader().await;
    cluster[leader].append("a", &["4"]).await;
    assert_eq!(stats(&cluster[leader]).await.parked_records, 7);
}

#[tokio::test(start_paused = true)]
async fn another_object_does_not_inherit_a_final_report() {
    let (_machine, mut writer) = Machine::with_stream_a(&[PositionRecorder], &[]).await;
    let position = three_records(&mut writer).await;
    report_and_leave(&writer, position).await;
    let object = Some(object_ref("another", 1));
    let put = pb::PutSubscription {
        object,
        ..subscription("s", 1, &["a"])
    };
    writer.put_subscription(put).await.unwrap();
    for _ in 0..2 {
        assert_eq!(lag(&writer).await, (Some(3), PositionSource::Start));
        sleep(RECORDED_AFTER).await;
    }
    writer.stop().await;
}

/// Waits until a pusher of `s` has reported `stream`, and returns the statistics.
pub(crate) async fn wait_for_report(writer: &Writer, stream: &str) -> pb::SubscriptionStats {
    let is_reported = |it: &pb::StreamProgress| {
        !it.pod.is_empty() && it.report.as_ref().unwrap().stream == stream
    };
    let find = async || Some(stats(writer).await).filter(|it| it.streams.iter().any(is_reported));
    eventually("the report", find).await
}
