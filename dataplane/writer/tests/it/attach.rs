//! Tests of the Watch and Attach calls, through which a pusher learns about its streams and leases.

use std::time::Duration;

use pyramid_protocol::limits::{STREAM_NAME_BYTES_MAX, WATCH_STREAMS_MAX};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::attach_request::Message as ToWriter;
use pyramid_protocol::pb::v1::attach_response::Message as FromWriter;
use pyramid_protocol::pb::v1::{ApplicationHealth, Effect, PushState, Reason};
use pyramid_protocol::shard::cursor_name;
use pyramid_writer::task::Task::Shipper;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::harness::{CLUSTER, DEADLINE, Writer, object_ref, refusal, subscription, wait_until};
use crate::lag;
use crate::machine::Machine;

async fn next_update(
    watch: &mut Streaming<pb::WatchResponse>,
) -> Vec<(String, Option<(u64, u64)>)> {
    let response = timeout(DEADLINE, watch.message())
        .await
        .expect("a response arrives");
    let streams = response.unwrap().expect("the watch stays open").streams;
    let next = |next: Option<pb::Position>| next.map(|next| (next.stream_id, next.offset));
    streams
        .into_iter()
        .map(|watched| (watched.stream, next(watched.next)))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn watch_sends_all_streams_and_then_changes() {
    let (_machine, mut writer) = Machine::bootstrapped(&[Shipper]).await;
    let a = writer.put_stream("a").await.stream_id;
    let unwatched = writer.put_stream("c").await;
    writer.append("a", &["x", "y"]).await;
    let request = pb::WatchRequest {
        streams: vec!["b".into(), "a".into()],
    };
    let mut watch = writer.calls.watch(request).await.unwrap().into_inner();
    assert_eq!(
        next_update(&mut watch).await,
        [("a".into(), Some((a, 2))), ("b".into(), None)]
    );
    writer.append("a", &["z"]).await;
    assert_eq!(next_update(&mut watch).await, [("a".into(), Some((a, 3)))]);
    // None of these changes the next offset of a or b.
    writer.append("c", &["x"]).await;
    writer.seal("a").await;
    writer.put_stream("d").await;
    assert_eq!(unwatched.next_offset, 0);
    let b = writer.put_stream("b").await.stream_id;
    assert_eq!(next_update(&mut watch).await, [("b".into(), Some((b, 0)))]);
    writer.append("b", &["x"]).await;
    assert_eq!(next_update(&mut watch).await, [("b".into(), Some((b, 1)))]);
    writer.delete_stream("a").await;
    assert_eq!(next_update(&mut watch).await, [("a".into(), None)]);
    let recreated = writer.put_stream("a").await.stream_id;
    assert_eq!(
        next_update(&mut watch).await,
        [("a".into(), Some((recreated, 0)))]
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn watch_of_longest_names_fits_in_one_message() {
    let (_machine, mut writer) = Machine::bootstrapped(&[]).await;
    let longest = |number: usize| format!("{number:05}{}", "n".repeat(STREAM_NAME_BYTES_MAX - 5));
    let names: Vec<String> = (0..WATCH_STREAMS_MAX).map(longest).collect();
    let request = pb::WatchRequest {
        streams: names.clone(),
    };
    let mut watch = writer.calls.watch(request).await.unwrap().into_inner();
    let expected: Vec<_> = names.into_iter().map(|name| (name, None)).collect();
    assert_eq!(next_update(&mut watch).await, expected);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn watch_stream_count_is_limited() {
    let (_machine, mut writer) = Machine::bootstrapped(&[]).await;
    let a = writer.put_stream("a").await.stream_id;
    let mut streams = vec!["a".to_owned(); WATCH_STREAMS_MAX];
    let request = pb::WatchRequest {
        streams: streams.clone(),
    };
    let mut watch = writer.calls.watch(request).await.unwrap().into_inner();
    assert_eq!(
        next_update(&mut watch).await,
        [("a".into(), Some((a, 0)))],
        "each stream is reported once"
    );
    streams.push("a".into());
    let refused = writer
        .calls
        .watch(pb::WatchRequest { streams })
        .await
        .unwrap_err();
    let refusal = pb::Refusal::from_status(&refused);
    assert_eq!((refusal.reason(), refusal.retry), (Reason::Invalid, false));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn watch_calls_share_a_memory_limit() {
    let machine = Machine::new(&[]);
    let mut config = machine.dir.config(&[]);
    config.memory.reads = 4 << 20;
    let (mut writer, _) = machine.bootstrap_with_tenants(config).await;
    let streams: Vec<String> = (0..WATCH_STREAMS_MAX)
        .map(|number| number.to_string())
        .collect();
    let mut open = Vec::new();
    let refused = loop {
        assert!(open.len() < 100, "no watch was refused");
        let request = pb::WatchRequest {
            streams: streams.clone(),
        };
        match writer.calls.watch(request).await {
            Ok(watch) => open.push(watch),
            Err(status) => break refusal(status),
        }
    };
    assert_eq!(
        (refused.reason(), refused.retry),
        (Reason::ResourceExhausted, true)
    );
    assert!(!open.is_empty());
    writer.put_stream("a").await;
    writer.append("a", &["appends still have memory"]).await;
    drop(open);
    let request = pb::WatchRequest { streams };
    wait_until("a free slot", async || {
        writer.calls.watch(request.clone()).await.is_ok()
    })
    .await;
    writer.stop().await;
}

struct Pusher {
    to_writer: mpsc::Sender<pb::AttachRequest>,
    from_writer: Streaming<pb::AttachResponse>,
    /// The health that [`Pusher::renew`] reports.
    health: ApplicationHealth,
    /// The last assignment with the latest leases.
    assignment: pb::Assignment,
}

impl Pusher {
    async fn new(writer: &mut Writer) -> Self {
        let (to_writer, requests) = mpsc::channel(8);
        let from_writer = writer
            .calls
            .attach(ReceiverStream::new(requests))
            .await
            .unwrap()
            .into_inner();
        Self {
            to_writer,
            from_writer,
            health: ApplicationHealth::Unspecified,
            assignment: pb::Assignment::default(),
        }
    }

    async fn hello(writer: &mut Writer) -> Self {
        let pusher = Self::new(writer).await;
        pusher.send(hello()).await;
        pusher
    }

    async fn send(&self, message: ToWriter) {
        self.to_writer
            .send(pb::AttachRequest {
                message: Some(message),
            })
            .await
            .unwrap();
    }

    async fn receive(&mut self) -> Option<FromWriter> {
        let response = timeout(DEADLINE, self.from_writer.message())
            .await
            .expect("a response arrives");
        response.unwrap().map(|response| response.message.unwrap())
    }

    async fn expect_refusal(&mut self) -> (Reason, Effect, bool) {
        let Some(FromWriter::Refused(refusal)) = self.receive().await else {
            panic!("not refused")
        };
        assert_eq!(self.receive().await, None);
        (refusal.reason(), refusal.effect(), refusal.retry)
    }
}

fn hello() -> ToWriter {
    let subscription = "s".to_owned();
    let pod = "pod-0".to_owned();
    ToWriter::Hello(pb::AttachHello {
        subscription,
        pod,
        ..Default::default()
    })
}

fn report() -> ToWriter {
    report_on("a")
}

fn report_on(stream: &str) -> ToWriter {
    let report = pb::StreamReport {
        stream: stream.into(),
        ..Default::default()
    };
    ToWriter::Report(pb::AttachReport {
        streams: vec![report],
        ..Default::default()
    })
}

/// Waits until a pusher has reported `stream`, and returns all reported streams.
async fn wait_for_report(writer: &Writer, stream: &str) -> Vec<String> {
    let streams = lag::wait_for_report(writer, stream)
        .await
        .streams
        .into_iter();
    streams
        .filter(|it| !it.pod.is_empty())
        .map(|it| it.report.unwrap().stream)
        .collect()
}

fn assignment(streams: &[(&str, Option<u64>)], paused: bool) -> FromWriter {
    let streams = streams
        .iter()
        .map(|(stream, stream_id)| pb::AssignedStream {
            stream: (*stream).to_owned(),
            stream_id: *stream_id,
            ..Default::default()
        });
    FromWriter::Assignment(pb::Assignment {
        streams: streams.collect(),
        start_from: pb::StartFrom::Latest.into(),
        paused,
        mode: pb::DeliveryMode::Broadcast.into(),
        archived_only: true,
        push_timeout_ms: 7,
        ..Default::default()
    })
}

#[tokio::test(start_paused = true)]
async fn erasure_version_changes_with_each_erasure_of_its_streams() {
    let (_machine, mut writer) = Machine::bootstrapped(crate::erase::TASKS).await;
    writer.put_stream("a").await;
    writer.put_stream("b").await;
    let records = crate::erase::keyed(&["x", "y"]);
    writer.session().await.append(records).await.unwrap();
    let put = subscription("s", 1, &["a", "b"]);
    writer.put_subscription(put).await.unwrap();
    let mut pusher = Pusher::hello(&mut writer).await;
    let Some(FromWriter::Assignment(first)) = pusher.receive().await else {
        panic!("no assignment")
    };
    let mut versions = vec![first.erasure_version];
    for (question, key) in [(1, None), (2, Some("x")), (3, Some("y")), (4, None)] {
        if let Some(key) = key {
            crate::erase::erase_keys(&writer, &[key]).await;
        }
        pusher.send(ToWriter::CheckErasures(question)).await;
        let Some(FromWriter::Erasures(check)) = pusher.receive().await else {
            panic!("no answer")
        };
        assert_eq!(check.question, question);
        versions.push(check.erasure_version);
    }
    let changes: Vec<_> = versions.windows(2).map(|it| it[0] != it[1]).collect();
    assert_eq!(changes, [false, true, true, false]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn assignment_follows_streams_and_subscription() {
    let (_machine, mut writer) = Machine::bootstrapped(&[]).await;
    let a = writer.put_stream("a").await.stream_id;
    let put = |generation, streams: &[&str], paused| pb::PutSubscription {
        start_from: pb::StartFrom::Latest.into(),
        archived_only: true,
        push_timeout_ms: 7,
        paused,
        ..subscription("s", generation, streams)
    };
    writer
        .put_subscription(put(1, &["b", "a"], false))
        .await
        .unwrap();
    let mut pusher = Pusher::hello(&mut writer).await;
    let expected = assignment(&[("a", Some(a)), ("b", None)], false);
    assert_eq!(pusher.receive().await, Some(expected));
    pusher.send(report()).await;
    let b = writer.put_stream("b").await.stream_id;
    let expected = assignment(&[("a", Some(a)), ("b", Some(b))], false);
    assert_eq!(pusher.receive().await, Some(expected));
    writer.put_stream("not in it").await;
    writer.put_subscription(put(2, &["b"], true)).await.unwrap();
    assert_eq!(
        pusher.receive().await,
        Some(assignment(&[("b", Some(b))], true))
    );
    writer.delete_stream("b").await;
    assert_eq!(
        pusher.receive().await,
        Some(assignment(&[("b", None)], true))
    );
    let object = subscription("s", 2, &["b"]).object;
    let gone = |object| pb::DeleteSubscriptionRequest {
        cluster_id: CLUSTER.to_vec().into(),
        name: "s".into(),
        object,
    };
    let other = Some(object_ref("another object", 9));
    for mismatched in [other, None] {
        let refused = writer
            .admin
            .delete_subscription(gone(mismatched))
            .await
            .unwrap_err();
        assert_eq!(pb::Refusal::from_status(&refused).reason(), Reason::Invalid);
    }
    writer
        .admin
        .delete_subscription(gone(object))
        .await
        .unwrap();
    assert_eq!(
        pusher.expect_refusal().await,
        (Reason::NotFound, Effect::NoEffect, true)
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn report_is_dropped_when_stream_leaves_subscription() {
    let (_machine, mut writer) = Machine::bootstrapped(&[]).await;
    writer
        .put_subscription(subscription("s", 1, &["a", "b"]))
        .await
        .unwrap();
    let mut pusher = Pusher::hello(&mut writer).await;
    pusher.receive().await;
    pusher.send(report_on("a")).await;
    assert_eq!(wait_for_report(&writer, "a").await, ["a"]);
    writer
        .put_subscription(subscription("s", 2, &["b"]))
        .await
        .unwrap();
    // This report races with the new assignment.
    pusher.send(report_on("a")).await;
    pusher.receive().await;
    pusher.send(report_on("b")).await;
    assert_eq!(wait_for_report(&writer, "b").await, ["b"]);
    writer
        .put_subscription(subscription("s", 3, &["a", "b"]))
        .await
        .unwrap();
    assert_eq!(wait_for_report(&writer, "b").await, ["b"]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn hello_must_be_first_and_sent_once() {
    let (_machine, mut writer) = Machine::bootstrapped(&[]).await;
    let mut pusher = Pusher::hello(&mut writer).await;
    let unknown = pusher.expect_refusal().await;
    assert_eq!(
        unknown,
        (Reason::NotFound, Effect::NoEffect, true),
        "it may be declared later"
    );
    let mut pusher = Pusher::new(&mut writer).await;
    pusher.send(report()).await;
    assert_eq!(
        pusher.expect_refusal().await,
        (Reason::Invalid, Effect::NoEffect, false)
    );
    writer
        .put_subscription(subscription("s", 1, &["a"]))
        .await
        .unwrap();
    let mut pusher = Pusher::hello(&mut writer).await;
    assert!(matches!(
        pusher.receive().await,
        Some(FromWriter::Assignment(_))
    ));
    pusher.send(hello()).await;
    assert_eq!(
        pusher.expect_refusal().await,
        (Reason::Invalid, Effect::NoEffect, false)
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn pusher_is_notified_of_shutdown() {
    let (_machine, mut writer) = Machine::bootstrapped(&[]).await;
    writer
        .put_subscription(subscription("s", 1, &["a"]))
        .await
        .unwrap();
    let mut pusher = Pusher::hello(&mut writer).await;
    assert!(matches!(
        pusher.receive().await,
        Some(FromWriter::Assignment(_))
    ));
    let ((), refused) = tokio::join!(writer.stop(), pusher.expect_refusal());
    assert_eq!(refused, (Reason::Unavailable, Effect::NoEffect, true));
}

#[tokio::test(start_paused = true)]
async fn stats_include_pusher_reports_and_stream_offsets() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    writer.append("a", &["x", "y"]).await;
    writer
        .put_subscription(subscription("s", 1, &["a"]))
        .await
        .unwrap();
    let mut pusher = Pusher::hello(&mut writer).await;
    pusher.receive().await;
    pusher.send(report()).await;
    let streams = lag::wait_for_report(&writer, "a").await.streams;
    let streams: Vec<_> = streams
        .iter()
        .map(|it| (it.pod.as_str(), it.next_offset))
        .collect();
    assert_eq!(streams, [("pod-0", Some(2))]);
    writer.stop().await;
}

// The following tests cover the leases of Exclusive subscriptions.

/// How long a lease lasts.
const LEASE_DURATION: Duration = Duration::from_secs(3);

/// The longest takeover time: the rest of a lease plus the time until the next message.
const TAKEOVER_MAX: Duration = Duration::from_secs(5);

fn exclusive_subscription(generation: u64, streams: &[&str]) -> pb::PutSubscription {
    let mode = pb::DeliveryMode::Exclusive.into();
    pb::PutSubscription {
        mode,
        ..subscription("s", generation, streams)
    }
}

async fn attach(writer: &mut Writer, pod: &str) -> Pusher {
    let pusher = Pusher::new(writer).await;
    let subscription = "s".to_owned();
    let pod = pod.to_owned();
    let hello = pb::AttachHello {
        subscription,
        pod,
        ..Default::default()
    };
    pusher.send(ToWriter::Hello(hello)).await;
    pusher
}

impl Pusher {
    /// Receives the next assignment and renews its leases with a report. Returns the leased streams
    /// with their lease durations.
    async fn renew(&mut self) -> Vec<(String, u32)> {
        match self.receive().await.expect("the call stays open") {
            FromWriter::Assignment(assignment) => {
                self.assignment = assignment;
                self.assignment.fill_shards();
            }
            FromWriter::Leases(leases) => self.assignment.set_leases(leases),
            FromWriter::Erasures(check) => panic!("{check:?}"),
            FromWriter::Refused(refusal) => panic!("{refusal:?}"),
        }
        let received = self.assignment.clone();
        assert_eq!(received.mode(), pb::DeliveryMode::Exclusive);
        let report = |stream: &pb::AssignedStream| pb::StreamReport {
            stream: stream.stream.clone(),
            shard: stream.shard,
            state: if stream.leased {
                PushState::Pushing
            } else {
                PushState::Standby
            }
            .into(),
            ..Default::default()
        };
        let streams = received.streams.iter().map(report).collect();
        let health = self.health.into();
        self.send(ToWriter::Report(pb::AttachReport {
            streams,
            health,
            ..Default::default()
        }))
        .await;
        let leased = received.streams.into_iter().filter(|stream| stream.leased);
        leased
            .map(|it| (cursor_name(&it.stream, it.shard), it.lease_ms))
            .collect()
    }

    /// Keeps reporting until the pusher holds the leases of exactly these streams.
    async fn wait_for_leases(&mut self, streams: &str) {
        let held = async {
            loop {
                let received = self.renew().await;
                let names: String = received.iter().map(|(name, _)| name.as_str()).collect();
                if names == streams {
                    return received;
                }
            }
        };
        let received = timeout(DEADLINE, held)
            .await
            .expect("the pusher gets its leases in time");
        for (name, lease_ms) in received {
            assert!((1..=3_000).contains(&lease_ms), "{name} for {lease_ms} ms");
        }
    }
}

/// Keeps one pusher reporting while `other` runs.
async fn while_reporting<T>(reporting: &mut Pusher, other: impl Future<Output = T>) -> T {
    let report_forever = async {
        loop {
            reporting.renew().await;
        }
    };
    tokio::select! {
        () = report_forever => unreachable!("the loop never ends"),
        done = other => done,
    }
}

#[tokio::test(start_paused = true)]
async fn leader_waits_only_for_leases_that_can_exist() {
    let (machine, mut writer) = Machine::bootstrapped(&[]).await;
    let bootstrapped = Instant::now();
    writer.put_stream("a").await;
    writer
        .put_subscription(exclusive_subscription(1, &["a"]))
        .await
        .unwrap();
    attach(&mut writer, "pod-1")
        .await
        .wait_for_leases("a")
        .await;
    let waited = bootstrapped.elapsed();
    assert!(waited < LEASE_DURATION / 3, "{waited:?}");
    writer.stop().await;

    let restarted = Instant::now();
    let mut writer = machine.start(&[]).await;
    attach(&mut writer, "pod-2")
        .await
        .wait_for_leases("a")
        .await;
    assert!(
        restarted.elapsed() >= LEASE_DURATION,
        "leases of a previous leader may still be valid"
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lease_moves_when_its_holder_stops_or_goes_silent() {
    let (_machine, mut writer) = Machine::bootstrapped(&[]).await;
    writer.put_stream("a").await;
    writer
        .put_subscription(exclusive_subscription(1, &["a"]))
        .await
        .unwrap();
    let mut first = attach(&mut writer, "pod-1").await;
    let mut second = attach(&mut writer, "pod-2").await;
    while_reporting(&mut second, first.wait_for_leases("a")).await;
    for _ in 0..2 {
        let received = while_reporting(&mut first, second.renew()).await;
        assert_eq!(
            received,
            [],
            "the second pusher stands by while the first reports"
        );
    }

    // A clean disconnect releases the lease immediately.
    let stopped = Instant::now();
    drop(first.to_writer);
    second.wait_for_leases("a").await;
    assert!(
        stopped.elapsed() < LEASE_DURATION / 2,
        "{:?}",
        stopped.elapsed()
    );

    // The second pusher goes silent but stays connected.
    let mut third = attach(&mut writer, "pod-3").await;
    let silent = Instant::now();
    third.wait_for_leases("a").await;
    // The second pusher last reported after the first one had stopped.
    assert!(
        stopped.elapsed() >= LEASE_DURATION,
        "{:?}",
        stopped.elapsed()
    );
    assert!(silent.elapsed() < TAKEOVER_MAX, "{:?}", silent.elapsed());
    // The second pusher resumes reporting, and stands by.
    while_reporting(&mut third, second.wait_for_leases("")).await;
    drop(third);
    let dropped = Instant::now();
    second.wait_for_leases("a").await;
    assert!(dropped.elapsed() < TAKEOVER_MAX, "{:?}", dropped.elapsed());
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn leases_are_balanced_and_follow_the_subscription() {
    let (machine, mut writer) = Machine::bootstrapped(&[]).await;
    for name in ["a", "b", "c"] {
        writer.put_stream(name).await;
    }
    writer
        .put_subscription(exclusive_subscription(1, &["a", "b", "c"]))
        .await
        .unwrap();
    // The next leader grants no lease until both pushers have attached.
    writer.stop().await;
    let mut writer = machine.start(&[]).await;
    let mut first = attach(&mut writer, "pod-1").await;
    first.renew().await;
    let mut second = attach(&mut writer, "pod-2").await;
    second.renew().await;
    while_reporting(&mut second, first.wait_for_leases("ac")).await;
    while_reporting(&mut first, second.wait_for_leases("b")).await;
    writer
        .put_subscription(exclusive_subscription(2, &["b", "c", "d"]))
        .await
        .unwrap();
    while_reporting(&mut second, first.wait_for_leases("cd")).await;
    while_reporting(&mut first, second.wait_for_leases("b")).await;
    writer
        .put_subscription(subscription("s", 3, &["b"]))
        .await
        .unwrap();
    let broadcast = async {
        loop {
            let FromWriter::Assignment(received) = first.receive().await.expect("ended") else {
                continue;
            };
            if received.mode() == pb::DeliveryMode::Broadcast {
                return received.streams[0].leased;
            }
        }
    };
    assert!(
        !timeout(DEADLINE, broadcast)
            .await
            .expect("the mode changes"),
        "Broadcast has no leases"
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn leases_follow_load_and_health_without_expiring() {
    let (_machine, mut writer) = Machine::bootstrapped(&[]).await;
    writer
        .put_subscription(exclusive_subscription(1, &["a", "b"]))
        .await
        .unwrap();
    let mut first = attach(&mut writer, "pod-1").await;
    first.health = ApplicationHealth::Healthy;
    first.wait_for_leases("ab").await;
    let mut second = attach(&mut writer, "pod-2").await;
    for _ in 0..10 {
        assert_eq!(while_reporting(&mut first, second.renew()).await, []);
    }

    second.health = ApplicationHealth::Healthy;
    while_reporting(&mut second, first.wait_for_leases("b")).await;
    let released = Instant::now();
    second.wait_for_leases("a").await;
    assert!(
        released.elapsed() < Duration::from_millis(100),
        "{:?}",
        released.elapsed()
    );

    first.health = ApplicationHealth::Down;
    let failed = Instant::now();
    while_reporting(&mut first, second.wait_for_leases("ab")).await;
    assert!(failed.elapsed() < LEASE_DURATION, "{:?}", failed.elapsed());
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn new_leader_leaves_a_stream_with_its_holder() {
    let (machine, mut writer) = Machine::bootstrapped(&[]).await;
    writer
        .put_subscription(exclusive_subscription(1, &["a"]))
        .await
        .unwrap();
    // The next leader grants no lease until both pushers have attached.
    writer.stop().await;
    let mut writer = machine.start(&[]).await;
    let mut standby = attach(&mut writer, "pod-1").await;
    standby.renew().await;
    let mut holder = Pusher::new(&mut writer).await;
    let leases = vec![pb::LeaseClaim {
        stream: "a".into(),
        ..Default::default()
    }];
    let hello = pb::AttachHello {
        subscription: "s".into(),
        leases,
        ..Default::default()
    };
    holder.send(ToWriter::Hello(hello)).await;
    let reserved = [("a".to_owned(), 0)];
    assert_eq!(
        holder.renew().await,
        reserved,
        "leases of a previous leader may still be valid"
    );
    let granted = async {
        loop {
            let leases = holder.renew().await;
            if leases != reserved {
                return leases.len();
            }
        }
    };
    assert_eq!(
        timeout(TAKEOVER_MAX, while_reporting(&mut standby, granted)).await,
        Ok(1)
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn raised_shards_are_leased_and_reported_at_once() {
    let (_machine, mut writer) = Machine::bootstrapped(&[]).await;
    writer.put_stream("a").await;
    writer
        .put_subscription(exclusive_subscription(1, &["a"]))
        .await
        .unwrap();
    let mut first = attach(&mut writer, "pod-1").await;
    first.renew().await;
    let mut second = attach(&mut writer, "pod-2").await;
    while_reporting(&mut second, first.wait_for_leases("a")).await;

    let raised_at = Instant::now();
    let put = pb::PutSubscription {
        shards: 4,
        ..exclusive_subscription(2, &["a"])
    };
    writer.put_subscription(put).await.unwrap();
    tokio::join!(
        first.wait_for_leases("a#0/4a#2/4"),
        second.wait_for_leases("a#1/4a#3/4")
    );
    assert!(
        raised_at.elapsed() < LEASE_DURATION / 3,
        "{:?}",
        raised_at.elapsed()
    );

    // The next assignments are a second later, so the Writer has the reports.
    tokio::join!(first.renew(), second.renew());
    let rows = lag::stats(&writer).await.streams.into_iter().map(|it| {
        let report = it.report.unwrap();
        format!("{} {}", cursor_name(&report.stream, report.shard), it.pod)
    });
    let expected = ["a#0/4 pod-1", "a#1/4 pod-2", "a#2/4 pod-1", "a#3/4 pod-2"];
    assert_eq!(rows.collect::<Vec<_>>(), expected);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn pusher_is_sent_only_its_own_shards() {
    let (_machine, mut writer) = Machine::bootstrapped(&[]).await;
    let put = pb::PutSubscription {
        shards: 64,
        ..exclusive_subscription(1, &["a", "b"])
    };
    writer.put_subscription(put).await.unwrap();
    tokio::time::sleep(2 * LEASE_DURATION).await;
    let mut holder = attach(&mut writer, "pod-1").await;
    assert_eq!(holder.renew().await.len(), 128);

    let mut standby = attach(&mut writer, "pod-2").await;
    let Some(FromWriter::Assignment(first)) = standby.receive().await else {
        panic!("no assignment")
    };
    let listed = first
        .streams
        .iter()
        .map(|it| cursor_name(&it.stream, it.shard));
    assert_eq!(listed.collect::<Vec<_>>(), ["a#0/64", "b#0/64"]);
    let no_leases = FromWriter::Leases(pb::Leases::default());
    assert_eq!(standby.receive().await, Some(no_leases));
    writer.stop().await;
}
