//! Tests the `Local` service, including the graceful stop at pod shutdown.

use std::sync::Arc;
use std::time::Duration;

use pyramid_client::fake_network::FakeConnect;
use pyramid_client::fake_writer::{DEADLINE, FakeWriter, TIME_MS, records, request, value};
use pyramid_protocol::limits::CURSOR_OTHERS_MAX;
use pyramid_protocol::pb::v1::append_response::Result as AppendResult;
use pyramid_protocol::pb::v1::local_client::LocalClient;
use pyramid_protocol::pb::v1::read_request::Start;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{self as pb, Effect, PushState, Reason, Refusal};
use pyramid_protocol::{Batch, Offset};
use pyramid_pusher::Error;
use pyramid_runtime::net::channel;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Code, Streaming};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

use crate::fake_application::{ApplicationFault, FakeApplication};
use crate::ops::wait_for_response;
use crate::{TestPusher, config, start_all, wait_for_report, wait_for_state, writer_with_stream};

pub(crate) fn local_channel(pusher: &TestPusher) -> Channel {
    channel(Arc::new(FakeConnect), &pusher.local.to_string()).unwrap()
}

pub(crate) fn local_client(pusher: &TestPusher) -> LocalClient<Channel> {
    LocalClient::new(local_channel(pusher))
}

pub(crate) async fn status(local: &mut LocalClient<Channel>) -> pb::StatusResponse {
    local
        .status(pb::StatusRequest {})
        .await
        .unwrap()
        .into_inner()
}

pub(crate) async fn append(
    local: &mut LocalClient<Channel>,
    requests: Vec<pb::AppendRequest>,
) -> Vec<Result<u64, Refusal>> {
    let mut responses = local
        .append(futures::stream::iter(requests))
        .await
        .unwrap()
        .into_inner();
    let mut all = Vec::new();
    while let Some(pb::AppendResponse { result }) = responses.message().await.unwrap() {
        all.push(match result.unwrap() {
            AppendResult::Appended(appended) => Ok(appended.first_offset.unwrap()),
            AppendResult::Refused(refusal) => Err(refusal),
        });
    }
    all
}

#[tokio::test(start_paused = true)]
async fn producer_append_survives_a_lost_response() {
    let (writer, application, pusher) = start_all().await;
    let mut local = local_client(&pusher);
    let producer = pb::InitProducerRequest {
        stream: "a".to_owned(),
        name: "p".to_owned(),
        ..pb::InitProducerRequest::default()
    };
    let pb::InitProducerResponse {
        id,
        instance,
        next_sequence: 0,
        ..
    } = local.init_producer(producer).await.unwrap().into_inner()
    else {
        panic!("a new producer must start at sequence 0");
    };
    let mut expected = writer.values("a");
    expected.push("once".to_owned());
    writer.change(|state| state.lose_response_after = Some(1));
    let producer = pb::Producer {
        id,
        instance,
        sequence: 0,
    };
    let request = pb::AppendRequest {
        producer: Some(producer),
        ..request("a", "once")
    };
    assert_eq!(append(&mut local, vec![request]).await, [Ok(40)]);
    assert_eq!(writer.values("a"), expected);
    application.wait_for_values("a", &expected).await;
}

#[tokio::test(start_paused = true)]
async fn producer_resumes_only_with_its_own_id() {
    let (_writer, _application, pusher) = start_all().await;
    let mut local = local_client(&pusher);
    let init = |resume_id| pb::InitProducerRequest {
        stream: "a".to_owned(),
        name: "p".to_owned(),
        resume_id,
        allow_restart: false,
    };
    let id = local
        .init_producer(init(None))
        .await
        .unwrap()
        .into_inner()
        .id;
    let refusal = Refusal::from_status(&local.init_producer(init(Some(id + 1))).await.unwrap_err());
    assert_eq!(
        (refusal.reason(), refusal.retry),
        (Reason::UnknownProducer, false)
    );
    assert!(
        local
            .init_producer(init(Some(id)))
            .await
            .unwrap()
            .into_inner()
            .existed
    );
}

#[tokio::test(start_paused = true)]
async fn interrupted_append_without_a_producer_is_unknown() {
    let (writer, _application, pusher) = start_all().await;
    let mut local = local_client(&pusher);
    writer.change(|state| state.lose_response_after = Some(1));
    let responses = append(&mut local, vec![request("a", "once")]).await;
    assert_eq!(responses[0].as_ref().unwrap_err().effect(), Effect::Unknown);
    let written = writer
        .values("a")
        .into_iter()
        .filter(|value| value == "once")
        .count();
    assert_eq!(written, 1);
    assert_eq!(
        append(&mut local, vec![request("a", "next")]).await,
        [Ok(41)]
    );
}

#[tokio::test(start_paused = true)]
async fn conditions_and_cursors_are_forwarded() {
    let (writer, _application, pusher) = start_all().await;
    let mut local = local_client(&pusher);
    let at = pb::Position {
        stream_id: 1,
        epoch: 1,
        offset: 7,
    };
    let changed = Refusal::new(Reason::KeyChanged, "changed").with_detail(Detail::WaitFor(at));
    writer.change(|state| state.refuse_appends.push_back(changed.clone()));
    let conditional = pb::AppendRequest {
        unchanged_since: Some(at),
        ..request("a", "x")
    };
    assert_eq!(append(&mut local, vec![conditional]).await, [Err(changed)]);
    assert_eq!(writer.inspect(|state| state.unchanged_since), Some(at));

    let split = |count: usize| {
        let others = (0..count)
            .map(|index| (index.to_string(), "1".to_owned()))
            .collect();
        let name = "c".to_owned();
        let base = String::new();
        let next = "2".to_owned();
        let cursor = Some(pb::CursorUpdate {
            name,
            base,
            next,
            others,
        });
        pb::AppendRequest {
            stream: "a".to_owned(),
            cursor,
            ..pb::AppendRequest::default()
        }
    };
    let refused = append(
        &mut local,
        vec![split(CURSOR_OTHERS_MAX + 1), request("a", "x")],
    )
    .await;
    let reasons: Vec<_> = refused
        .into_iter()
        .map(|it| it.unwrap_err().reason())
        .collect();
    assert_eq!(reasons, [Reason::Invalid, Reason::SessionBroken]);
    let twice = append(&mut local, vec![split(CURSOR_OTHERS_MAX); 2]).await;
    assert_eq!(twice[0], Ok(40));
    assert_eq!(
        twice[1].clone().unwrap_err().detail,
        Some(Detail::CursorValue("2".to_owned()))
    );
    assert_eq!(
        writer.inspect(|state| state.streams["a"].cursors.len()),
        CURSOR_OTHERS_MAX + 1
    );
}

#[tokio::test(start_paused = true)]
async fn get_stream_is_forwarded() {
    let (_writer, _application, pusher) = start_all().await;
    let mut local = local_client(&pusher);
    let get = |stream: &str| pb::GetStreamRequest {
        stream: stream.to_owned(),
    };
    let stream = local.get_stream(get("a")).await.unwrap().into_inner();
    assert_eq!(
        (
            stream.first_offset,
            stream.next_offset,
            stream.shipped_offset
        ),
        (0, 40, 30)
    );
    let status = local.get_stream(get("b")).await.unwrap_err();
    assert_eq!(status.code(), Code::NotFound);
    assert_eq!(Refusal::from_status(&status).reason(), Reason::NotFound);
}

#[tokio::test(start_paused = true)]
async fn pusher_and_its_appends_continue_at_the_new_leader() {
    let old = FakeWriter::with_streams(&["a"]).await;
    let application = FakeApplication::start().await;
    let new = FakeWriter::with_streams(&["a"]).await;
    for writer in [&old, &new] {
        writer.assign("s", &["a"]);
        writer.append("a", &["replicated"]);
    }
    let pusher = TestPusher::start(&old, &application).await;
    application.wait_for_values("a", &old.values("a")).await;
    old.change(|state| state.leader = Some(new.address.to_string()));
    old.network.break_connections();
    wait_for_report(&new, "a", "a report", |_| true).await;
    assert_eq!(
        append(&mut local_client(&pusher), vec![request("a", "later")]).await,
        [Ok(1)]
    );
    application.wait_for_values("a", &new.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn application_is_not_redirected_to_a_replica() {
    let (writer, _application, pusher) = start_all().await;
    let leader = Detail::LeaderAddress("replica:7400".to_owned());
    let in_flight = Refusal::unknown(Reason::NotLeader, "leadership was lost").with_detail(leader);
    writer.change(|state| state.refuse_appends.push_back(in_flight));
    let responses = append(&mut local_client(&pusher), vec![request("a", "x")]).await;
    let expected = Refusal::unknown(Reason::Unavailable, "leadership was lost").for_append(false);
    assert_eq!(responses, [Err(expected)]);
}

#[tokio::test(start_paused = true)]
async fn reflection_and_health_are_served() {
    let (_writer, _application, pusher) = start_all().await;
    let channel = local_channel(&pusher);
    let mut health = HealthClient::new(channel.clone());
    for service in ["", "pyramid.v1.Local", "pyramid.v1.Writer"] {
        let request = HealthCheckRequest {
            service: service.to_owned(),
        };
        let response = health.check(request).await.unwrap().into_inner();
        assert_eq!(response.status(), ServingStatus::Serving, "{service}");
    }
    let request = ServerReflectionRequest {
        message_request: Some(MessageRequest::ListServices(String::new())),
        ..ServerReflectionRequest::default()
    };
    let responses = ServerReflectionClient::new(channel)
        .server_reflection_info(futures::stream::iter([request]))
        .await;
    let response = responses
        .unwrap()
        .into_inner()
        .message()
        .await
        .unwrap()
        .unwrap()
        .message_response;
    let Some(MessageResponse::ListServicesResponse(list)) = response else {
        panic!("{response:?}")
    };
    let mut names: Vec<&str> = list.service.iter().map(|service| &*service.name).collect();
    names.sort_unstable();
    let expected = [
        "grpc.health.v1.Health",
        "grpc.reflection.v1.ServerReflection",
        "pyramid.v1.Local",
        "pyramid.v1.Writer",
    ];
    assert_eq!(names, expected);
}

#[tokio::test(start_paused = true)]
async fn older_reflection_version_is_served() {
    use tonic_reflection::pb::v1alpha::{
        self, server_reflection_client, server_reflection_request, server_reflection_response,
    };

    let (_writer, _application, pusher) = start_all().await;
    let channel = local_channel(&pusher);
    let symbol = "pyramid.v1.Local".to_owned();
    let message = server_reflection_request::MessageRequest::FileContainingSymbol(symbol);
    let request = v1alpha::ServerReflectionRequest {
        message_request: Some(message),
        host: String::new(),
    };
    let responses = server_reflection_client::ServerReflectionClient::new(channel)
        .server_reflection_info(futures::stream::iter([request]))
        .await;
    let response = responses
        .unwrap()
        .into_inner()
        .message()
        .await
        .unwrap()
        .unwrap()
        .message_response;
    let is_file = matches!(
        response,
        Some(server_reflection_response::MessageResponse::FileDescriptorResponse(_))
    );
    assert!(is_file, "{response:?}");
}

#[tokio::test(start_paused = true)]
async fn chunks_are_opened_for_a_local_reader() {
    let (writer, _application, pusher) = start_all().await;
    let mut local = local_client(&pusher);
    let read = pb::ReadRequest {
        stream: "a".to_owned(),
        start: Some(Start::Offset(4)),
        ..pb::ReadRequest::default()
    };
    let mut items = local.read(read).await.unwrap().into_inner();
    let mut values = Vec::new();
    let mut end = None;
    while let Some(pb::ReadResponse { item }) = items.message().await.unwrap() {
        match item.unwrap() {
            Item::Batches(batches) => {
                for bytes in batches.batches {
                    let batch = Batch::decode(bytes).unwrap();
                    values.extend(batch.iter().map(|record| value(&record.unwrap().1)));
                }
            }
            Item::CaughtUp(caught_up) => end = Some(caught_up.next_offset),
            Item::Start(start) => assert_eq!(start.position.unwrap().offset, 4),
            Item::Chunk(_) | Item::ContinueAt(_) | Item::Refused(_) => panic!("unexpected item"),
        }
    }
    assert_eq!((values, end), (writer.values("a")[4..].to_vec(), Some(40)));
}

/// Returns the next item of a read, which must exist.
async fn next(items: &mut Streaming<pb::ReadResponse>) -> Item {
    let next = timeout(DEADLINE, items.message())
        .await
        .expect("an item arrives");
    next.unwrap().unwrap().item.unwrap()
}

#[tokio::test(start_paused = true)]
async fn large_append_is_compressed_only_beyond_the_pusher() {
    let (writer, application, pusher) = start_all().await;
    let mut local = local_client(&pusher);
    let large = records(&["x".repeat(100_000)]);
    assert_eq!(append(&mut local, vec![large.request("a")]).await, [Ok(40)]);
    assert_eq!(writer.inspect(|state| state.compressed_appends), 1);
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();

    let read = pb::ReadRequest {
        stream: "a".to_owned(),
        start: Some(Start::Offset(40)),
        accept_compressed: true,
        ..pb::ReadRequest::default()
    };
    let mut items = local.read(read).await.unwrap().into_inner();
    assert!(matches!(next(&mut items).await, Item::Start(_)));
    let batches = vec![Batch::new(Offset::new(40), TIME_MS, &large).encode()];
    assert!(next(&mut items).await == Item::Batches(pb::ReadBatches { batches }));
    let (plain, wire) = writer.inspect(|state| (state.sent_bytes, state.sent_wire_bytes));
    assert!(
        plain > 200_000 && wire < 10_000,
        "{plain} bytes were sent as {wire}"
    );
}

/// Starts a following read of stream `a` at offset 38, and consumes it until it has caught up.
async fn follow(local: &mut LocalClient<Channel>) -> Streaming<pb::ReadResponse> {
    let read = pb::ReadRequest {
        stream: "a".to_owned(),
        start: Some(Start::Offset(38)),
        follow: true,
        ..pb::ReadRequest::default()
    };
    let mut items = local.read(read).await.unwrap().into_inner();
    assert!(matches!(next(&mut items).await, Item::Start(_)));
    assert!(matches!(next(&mut items).await, Item::Batches(_)));
    assert!(matches!(next(&mut items).await, Item::CaughtUp(_)));
    items
}

#[tokio::test(start_paused = true)]
async fn local_read_starts_once_although_the_pusher_reconnects() {
    let (writer, _application, pusher) = start_all().await;
    let mut local = local_client(&pusher);
    let mut items = follow(&mut local).await;
    writer.network.break_connections();
    writer.append("a", &["after it"]);
    let item = next(&mut items).await;
    assert!(matches!(item, Item::Batches(_)), "{item:?}");
}

#[tokio::test(start_paused = true)]
async fn local_read_ends_when_the_epoch_changes() {
    let (writer, _application, pusher) = start_all().await;
    let mut local = local_client(&pusher);
    let mut items = follow(&mut local).await;
    writer.simulate_data_loss("a", 40);
    let item = next(&mut items).await;
    let Item::Refused(refusal) = item else {
        panic!("{item:?}")
    };
    assert!(
        refusal.retry && refusal.message.contains("now in epoch 2"),
        "{refusal:?}"
    );
    assert_eq!(items.message().await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn local_read_validates_its_start() {
    let (_writer, _application, pusher) = start_all().await;
    let mut local = local_client(&pusher);
    let read = pb::ReadRequest {
        stream: "a".to_owned(),
        start: Some(Start::Offset(41)),
        ..pb::ReadRequest::default()
    };
    let mut items = local.read(read.clone()).await.unwrap().into_inner();
    let Some(pb::ReadResponse {
        item: Some(Item::Refused(refusal)),
    }) = items.message().await.unwrap()
    else {
        panic!("a read ahead of the stream was not refused");
    };
    assert_eq!(refusal.reason(), Reason::AheadOfStream);
    let nameless = pb::ReadRequest {
        stream: String::new(),
        ..read.clone()
    };
    assert_eq!(
        local.read(nameless).await.unwrap_err().code(),
        Code::InvalidArgument
    );

    // Without a start, the read begins at the first record, as it does on the Writer.
    let unset = pb::ReadRequest {
        start: None,
        ..read
    };
    let mut items = local.read(unset).await.unwrap().into_inner();
    let Some(pb::ReadResponse {
        item: Some(Item::Start(start)),
    }) = items.message().await.unwrap()
    else {
        panic!("a read without a start was refused");
    };
    assert_eq!(start.position.unwrap().offset, 0);
}

fn wait(offset: u64, timeout_ms: u32) -> pb::WaitAppliedRequest {
    let position = Some(pb::Position {
        stream_id: 1,
        epoch: 1,
        offset,
    });
    let timeout_ms = Some(timeout_ms);
    pb::WaitAppliedRequest {
        stream: "a".to_owned(),
        position,
        timeout_ms,
        ..Default::default()
    }
}

#[tokio::test(start_paused = true)]
async fn wait_applied_returns_once_accepted() {
    let (writer, application, pusher) = start_all().await;
    let mut local = local_client(&pusher);
    let response = local
        .wait_applied(wait(40, 60_000))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(response.position.unwrap().offset, 40);
    let mut waiting = local.clone();
    let later = tokio::join!(waiting.wait_applied(wait(41, 60_000)), async {
        writer.append("a", &["41"]);
    });
    assert_eq!(later.0.unwrap().into_inner().position.unwrap().offset, 41);
    assert_eq!(application.inspect(|state| state.offset("a")), Some(41));
}

/// Waits for the offset and not for `WAITING`, which the pusher also reports before its first push.
async fn wait_until_accepted(writer: &FakeWriter, offset: u64) {
    wait_for_report(writer, "a", "the accepted offset", |report| {
        report
            .accepted
            .is_some_and(|position| position.offset == offset)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn wait_applied_timeout_reports_the_position() {
    let (writer, _application, pusher) = start_all().await;
    wait_until_accepted(&writer, 40).await;
    let mut local = local_client(&pusher);
    let started = Instant::now();
    let request = wait(41, 0);
    let by_default = pb::WaitAppliedRequest {
        timeout_ms: None,
        ..request
    };
    let status = local.wait_applied(by_default).await.unwrap_err();
    assert_eq!(
        (status.code(), started.elapsed().as_secs()),
        (Code::DeadlineExceeded, 10)
    );
    let refusal = Refusal::new(Reason::Unavailable, status.message());
    assert_eq!(Refusal::from_trailer(&status), Some(refusal));
    assert!(
        status.message().contains("40 (stream 1, epoch 1)"),
        "{}",
        status.message()
    );
    let status = local.wait_applied(wait(40, 60_001)).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    let other = pb::WaitAppliedRequest {
        stream: "b".to_owned(),
        ..wait(1, 60_000)
    };
    assert_eq!(
        local.wait_applied(other).await.unwrap_err().code(),
        Code::NotFound
    );
}

#[tokio::test(start_paused = true)]
async fn status_reports_each_stream() {
    let (writer, application, pusher) = start_all().await;
    wait_until_accepted(&writer, 40).await;
    let mut local = local_client(&pusher);
    let status = local
        .status(pb::StatusRequest {})
        .await
        .unwrap()
        .into_inner();
    let expected = pb::StatusResponse {
        connected: true,
        streams: vec![pb::StreamStatus {
            subscription: "s".to_owned(),
            stream: "a".to_owned(),
            shard: None,
            accepted: Some(pb::Position {
                stream_id: 1,
                epoch: 1,
                offset: 40,
            }),
            state: status.streams[0].state,
            message: String::new(),
            stream_next_offset: 40,
        }],
    };
    assert_eq!(status, expected);
    application.set_fault("a", Some(ApplicationFault::RejectAt(40)));
    writer.append("a", &["poison"]);
    wait_for_state(&writer, "a", PushState::HaltedRejected).await;
    let status = local
        .status(pb::StatusRequest {})
        .await
        .unwrap()
        .into_inner();
    assert!(
        status.streams[0].message.contains("offset 40: poison"),
        "{status:?}"
    );
    assert_eq!(status.streams[0].stream_next_offset, 41);
}

/// Binds real sockets, so it runs on the real clock.
#[tokio::test]
async fn non_loopback_addresses_are_refused() {
    let writer = FakeWriter::start().await;
    for (address, is_refused) in [
        ("0.0.0.0:0", true),
        ("[::]:0", true),
        ("128.0.0.1:0", true),
        ("127.0.0.1:0", false),
        ("127.255.0.1:0", false),
    ] {
        let mut config = config(&writer, &[]);
        config.local = Some(address.parse().unwrap());
        config.ops = Some("127.0.0.1:0".parse().unwrap());
        let (sender, ready) = oneshot::channel();
        let stop = CancellationToken::new();
        let running = pyramid_pusher::run(config, sender, stop.clone());
        let started = async {
            let started = ready.await.is_ok();
            stop.cancel();
            started
        };
        let both = async { tokio::join!(running, started) };
        let (ended, started) = timeout(DEADLINE, both).await.unwrap();
        assert_eq!(started, !is_refused, "{address}");
        assert_eq!(
            matches!(ended, Err(Error::NotLoopback { .. })),
            is_refused,
            "{address}"
        );
    }
}

#[tokio::test]
async fn kafka_port_stays_on_loopback() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    let config = pyramid_pusher::Config {
        kafka: Some("0.0.0.0:0".parse().unwrap()),
        ..config(&writer, &[])
    };
    let opened = pyramid_pusher::Ports::open(&config).await;
    assert!(matches!(opened, Err(Error::NotLoopback { .. })));
}

#[tokio::test(start_paused = true)]
async fn stop_waits_for_the_push_and_keeps_appends_open() {
    let (writer, application, pusher) = start_all().await;
    application.wait_for_values("a", &writer.values("a")).await;
    let opened = CancellationToken::new();
    application.set_fault("a", Some(ApplicationFault::Gate(opened.clone())));
    let pushes = application.inspect(|state| state.pushes["a"]);
    writer.append("a", &["in flight"]);
    application
        .wait_for("a push", |state| state.pushes["a"] > pushes)
        .await;
    let expected = writer.values("a");

    let mut stopping = local_client(&pusher);
    let mut local = local_client(&pusher);
    let stop_pushes = stopping.stop_pushes(pb::StopPushesRequest {});
    let during_stop = async {
        wait_for_response(&pusher, "/readyz", (503, "no: shutting down\n")).await;
        assert_eq!(
            append(&mut local, vec![request("a", "during the stop")]).await,
            [Ok(41)]
        );
        assert_eq!(
            application.values("a").len(),
            40,
            "the push is still in flight"
        );
        opened.cancel();
    };
    let (stopped, ()) = tokio::join!(timeout(DEADLINE, stop_pushes), during_stop);
    stopped.unwrap().unwrap();
    assert_eq!(application.values("a"), expected);
    writer
        .wait_for("the pusher to release its leases", |state| {
            state.attached == 0
        })
        .await;

    assert_eq!(
        append(&mut local, vec![request("a", "after the stop")]).await,
        [Ok(42)]
    );
    let again = local.stop_pushes(pb::StopPushesRequest {}).await;
    assert!(again.is_ok(), "a second stop succeeds");
    assert_eq!(application.values("a"), expected);
    application.check();
    drop((stopping, local));
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn stop_is_bounded_by_the_grace_period() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    let mut config = config(&writer, &[("s", &application)]);
    config.timing.graceful_stop = Duration::from_millis(100);
    let pusher = TestPusher::start_with(&writer, config).await;
    application.wait_for_values("a", &writer.values("a")).await;
    application.set_fault("a", Some(ApplicationFault::Hang));
    let pushes = application.inspect(|state| state.pushes["a"]);
    writer.append("a", &["never accepted"]);
    application
        .wait_for("a push", |state| state.pushes["a"] > pushes)
        .await;
    let mut local = local_client(&pusher);
    timeout(DEADLINE, local.stop_pushes(pb::StopPushesRequest {}))
        .await
        .unwrap()
        .unwrap();
    application.check();
    drop(local);
    pusher.stop().await;
}
