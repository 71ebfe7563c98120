//! Tests that handlers and local readers which stop do not stop anything else.

use std::sync::Arc;
use std::time::Duration;

use pyramid_client::fake_network::FakeConnect;
use pyramid_client::fake_writer::{FakeWriter, refusal, request, value};
use pyramid_protocol::Batch;
use pyramid_protocol::pb::v1::local_client::LocalClient;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_runtime::net::{BoxIo, Connect as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use crate::fake_application::{ApplicationFault, FakeApplication};
use crate::local::{append, local_client};
use crate::{LONG_TIMEOUT, TestPusher, config, connect};

/// The time within which a stalled call has released what others need.
const RELEASE_TIME: Duration = Duration::from_secs(15);

/// Appends `count` batches with one record of `bytes` each.
fn fill(writer: &FakeWriter, stream: &str, count: usize, bytes: usize) {
    for number in 0..count {
        writer.append(stream, &[format!("{number:8}").repeat(bytes / 8)]);
    }
}

/// Starts a Writer whose subscription has the stream `healthy`, and `count` streams with a backlog.
async fn writer_with_backlogs(count: usize, is_shipped: bool) -> (FakeWriter, Vec<String>) {
    let backlogs: Vec<_> = (0..count)
        .map(|number| format!("backlog-{number}"))
        .collect();
    let names: Vec<_> = backlogs
        .iter()
        .map(String::as_str)
        .chain(["healthy"])
        .collect();
    let writer = FakeWriter::with_streams(&names).await;
    // Compressed batches would never fill the connection to the Writer.
    writer.change(|state| state.sends_only_plain = true);
    for name in &backlogs {
        fill(&writer, name, 1, 256 << 10);
        writer.change(|state| {
            // The copies share their memory.
            let batches = &mut state.streams.get_mut(name).unwrap().batches;
            let copy = |offset| Batch {
                base_offset: offset,
                ..batches[0].clone()
            };
            *batches = (0..24)
                .map(pyramid_protocol::Offset::new)
                .map(copy)
                .collect();
        });
        if is_shipped {
            writer.ship(name).await;
        }
    }
    writer.assign("s", &names);
    (writer, backlogs)
}

async fn start_pusher(writer: &FakeWriter, application: &FakeApplication) -> TestPusher {
    start_with_memory(writer, application, pyramid_pusher::DEFAULT_MEMORY_BYTES).await
}

async fn start_with_memory(
    writer: &FakeWriter,
    application: &FakeApplication,
    memory_bytes: usize,
) -> TestPusher {
    let mut config = config(writer, &[("s", application)]);
    config.memory_bytes = memory_bytes;
    config.pushes_max = 64;
    config.timing.idle_check = LONG_TIMEOUT;
    TestPusher::start_with(writer, config).await
}

/// Checks that an append through the pusher does not wait, and that its record is delivered.
async fn check_healthy(writer: &FakeWriter, application: &FakeApplication, pusher: &TestPusher) {
    let started = Instant::now();
    let appended = append(&mut local_client(pusher), vec![request("healthy", "local")]).await;
    assert!(
        appended[0].is_ok() && started.elapsed().is_zero(),
        "{appended:?}"
    );
    let values = writer.values("healthy");
    timeout(
        RELEASE_TIME,
        application.wait_for_values("healthy", &values),
    )
    .await
    .unwrap();
}

#[tokio::test(start_paused = true)]
async fn hung_pushes_give_up_their_memory_and_chunks() {
    for (count, is_shipped) in [(48, false), (12, true)] {
        let (writer, backlogs) = writer_with_backlogs(count, is_shipped).await;
        let application = FakeApplication::start().await;
        let gate = CancellationToken::new();
        for name in &backlogs {
            application.set_fault(name, Some(ApplicationFault::Gate(gate.clone())));
        }
        let pusher = start_pusher(&writer, &application).await;
        let all_hang = application.wait_for("all pushes", |state| state.pushes.len() == count);
        timeout(RELEASE_TIME, all_hang).await.unwrap();
        sleep(RELEASE_TIME).await;
        fill(&writer, "healthy", 8, 512 << 10);
        if is_shipped {
            writer.ship("healthy").await;
        }
        check_healthy(&writer, &application, &pusher).await;
        // No push was cut short, and a stream continues after it has released its records.
        assert!(application.inspect(|state| backlogs.iter().all(|it| state.pushes[it] == 1)));
        writer.assign("s", &[&backlogs[0]]);
        gate.cancel();
        application
            .wait_for_values(&backlogs[0], &writer.values(&backlogs[0]))
            .await;
        application.check();
    }
}

#[tokio::test(start_paused = true)]
async fn streams_that_time_out_leave_half_of_the_slots() {
    let names = ["a", "b", "c", "d", "e", "f", "healthy"];
    let writer = FakeWriter::with_streams(&names).await;
    let application = FakeApplication::start().await;
    for name in &names[..6] {
        writer.append(name, &["1", "2"]);
        application.set_fault(name, Some(ApplicationFault::Hang));
    }
    writer.assign("s", &names);
    let mut config = config(&writer, &[("s", &application)]);
    config.pushes_max = 2;
    config.timing.push_timeout = Duration::from_secs(30);
    config.timing.idle_check = LONG_TIMEOUT;
    let _pusher = TestPusher::start_with(&writer, config).await;
    sleep(Duration::from_secs(100)).await;
    for number in 0..20 {
        writer.append("healthy", &[number.to_string()]);
        let values = writer.values("healthy");
        let delivered = application.wait_for_values("healthy", &values);
        timeout(Duration::from_secs(1), delivered).await.unwrap();
        sleep(Duration::from_secs(7)).await;
    }
    assert!(application.inspect(|state| names.iter().all(|it| state.pushes[*it] > 1)));
}

/// Starts a Writer with more records of 1 MB than a pusher can hold, and an application that hangs
/// on each of them.
async fn hanging_large_records() -> (FakeWriter, FakeApplication) {
    let (writer, backlogs) = writer_with_backlogs(36, false).await;
    let application = FakeApplication::start().await;
    for name in &backlogs {
        writer.change(|state| state.streams.get_mut(name).unwrap().batches.clear());
        fill(&writer, name, 1, 1_000_000);
        application.set_fault(name, Some(ApplicationFault::Hang));
    }
    (writer, application)
}

#[tokio::test(start_paused = true)]
async fn hung_large_records_stay_within_the_memory_of_pushes() {
    let (writer, application) = hanging_large_records().await;
    let pusher = start_pusher(&writer, &application).await;
    sleep(RELEASE_TIME).await;
    assert_eq!(application.inspect(|state| state.pushes.len()), 14);
    check_healthy(&writer, &application, &pusher).await;
    let read_bytes = writer.inspect(|state| state.sent_bytes);
    sleep(RELEASE_TIME).await;
    assert_eq!(
        writer.inspect(|state| state.sent_bytes),
        read_bytes,
        "nothing is read in a loop"
    );
}

#[tokio::test(start_paused = true)]
async fn more_memory_admits_more_large_pushes() {
    for (mib, pushes) in [(64, 6), (256, 29)] {
        let (writer, application) = hanging_large_records().await;
        let pusher = start_with_memory(&writer, &application, mib << 20).await;
        sleep(RELEASE_TIME).await;
        assert_eq!(application.inspect(|state| state.pushes.len()), pushes);
        check_healthy(&writer, &application, &pusher).await;
    }
}

#[tokio::test(start_paused = true)]
async fn records_larger_than_each_budget_still_pass() {
    let (writer, _) = writer_with_backlogs(0, false).await;
    fill(&writer, "healthy", 3, 1_000_000);
    writer.ship("healthy").await;
    let application = FakeApplication::start().await;
    let pusher = start_with_memory(&writer, &application, 16 << 20).await;
    let requests = vec![request("healthy", &"x".repeat(1_000_000)); 2];
    let appended = append(&mut local_client(&pusher), requests).await;
    assert_eq!(appended, [Ok(3), Ok(4)]);
    check_healthy(&writer, &application, &pusher).await;
    assert!(http_values(http_read(&pusher, "healthy").await).await == writer.values("healthy"));
}

#[tokio::test(start_paused = true)]
async fn record_is_parked_although_its_slow_push_released_it() {
    let (writer, application) = hanging_large_records().await;
    let gate = CancellationToken::new();
    application.set_fault("healthy", Some(ApplicationFault::RejectAfter(gate.clone())));
    writer.append("healthy", &["bad"]);
    writer.create("parked");
    let parking = pb::Parking {
        stream: "parked".to_owned(),
        max_in_a_row: 1,
        after_ms: 0,
    };
    writer.change_assignment("s", |assignment| assignment.parking = Some(parking));
    let streams = writer.inspect(|state| state.assignments["s"].streams.clone());
    writer.assign("s", &["healthy"]);
    let _pusher = start_pusher(&writer, &application).await;
    sleep(RELEASE_TIME).await;
    writer.change_assignment("s", |assignment| assignment.streams = streams);
    sleep(RELEASE_TIME).await;
    let reads = writer.inspect(|state| state.reads);
    gate.cancel();
    application
        .wait_for("the move", |state| state.offset("healthy") == Some(1))
        .await;
    assert!(
        writer.inspect(|state| state.reads) > reads,
        "the record must have been released"
    );
    assert_eq!(writer.values("parked"), ["bad"]);
    assert_eq!(application.inspect(|state| state.pushes["healthy"]), 1);
}

/// Starts an HTTP/1.0 read, whose body has no framing, and reads nothing.
async fn http_read(pusher: &TestPusher, stream: &str) -> BoxIo {
    let mut connection = connect(pusher.local).await;
    let head = "HTTP/1.0\r\nHost: localhost\r\nPyramid-Version: 1\r\n\r\n";
    let request = format!("GET /v1/streams/{stream}/records {head}");
    connection.write_all(request.as_bytes()).await.unwrap();
    connection
}

async fn http_values(mut connection: BoxIo) -> Vec<String> {
    let mut response = String::new();
    connection.read_to_string(&mut response).await.unwrap();
    let lines = response.split_once("\r\n\r\n").unwrap().1.lines();
    let records = lines.map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    records
        .map(|record| record["value"].as_str().unwrap().to_owned())
        .collect()
}

/// Returns a client whose calls buffer only 16 KiB.
fn small_window_client(pusher: &TestPusher) -> LocalClient<Channel> {
    let address: Arc<str> = pusher.local.to_string().into();
    let connector = tower::service_fn(move |_| {
        let address = Arc::clone(&address);
        async move {
            FakeConnect
                .connect(&address)
                .await
                .map(hyper_util::rt::TokioIo::new)
        }
    });
    let endpoint = Endpoint::from_static("http://localhost").initial_stream_window_size(16 << 10);
    LocalClient::new(endpoint.connect_with_connector_lazy(connector))
}

fn read(stream: &str) -> pb::ReadRequest {
    pb::ReadRequest {
        stream: stream.to_owned(),
        ..pb::ReadRequest::default()
    }
}

async fn grpc_values(mut items: Streaming<pb::ReadResponse>) -> Vec<String> {
    let mut values = Vec::new();
    while let Some(pb::ReadResponse { item }) = items.message().await.unwrap() {
        if let Some(Item::Batches(batches)) = item {
            let batches = batches
                .batches
                .into_iter()
                .map(|it| Batch::decode(it).unwrap());
            values.extend(
                batches
                    .flat_map(|it| it.iter())
                    .map(|it| value(&it.unwrap().1)),
            );
        }
    }
    values
}

#[tokio::test(start_paused = true)]
async fn stalled_readers_release_all_and_continue_at_the_same_byte() {
    for (record_bytes, is_shipped) in [(600_000, false), (600_000, true), (4_000, true)] {
        let (writer, _) = writer_with_backlogs(0, false).await;
        for (name, bytes) in [("feed", 2_400_000), ("other", 600_000)] {
            writer.create(name);
            fill(&writer, name, bytes / record_bytes, record_bytes);
            if is_shipped {
                writer.ship(name).await;
            }
        }
        let application = FakeApplication::start().await;
        let pusher = start_pusher(&writer, &application).await;
        let mut grpc = small_window_client(&pusher);
        let mut calls = vec![];
        let mut connections = vec![];
        for _ in 0..25 {
            calls.push(grpc.read(read("feed")).await.unwrap().into_inner());
            connections.push(http_read(&pusher, "feed").await);
        }
        sleep(Duration::from_millis(100)).await;
        check_healthy(&writer, &application, &pusher).await;
        let other = timeout(
            Duration::from_secs(3),
            http_values(http_read(&pusher, "other").await),
        )
        .await;
        assert!(other.unwrap() == writer.values("other"));
        // The first readers were the first to release their records.
        let reads = writer.inspect(|state| state.reads);
        assert!(grpc_values(calls.remove(0)).await == writer.values("feed"));
        assert!(http_values(connections.remove(0)).await == writer.values("feed"));
        assert!(writer.inspect(|state| state.reads) >= reads + 2);
    }
}

#[tokio::test(start_paused = true)]
async fn new_read_does_not_wait_for_all_stalled_ones() {
    for is_shipped in [false, true] {
        let (writer, backlogs) = writer_with_backlogs(1, is_shipped).await;
        fill(&writer, "healthy", 2, 256 << 10);
        if is_shipped {
            writer.ship("healthy").await;
        }
        let pusher = TestPusher::start_with(&writer, config(&writer, &[])).await;
        let mut grpc = small_window_client(&pusher);
        let mut stalled = Vec::new();
        for _ in 0..200 {
            stalled.push(grpc.read(read(&backlogs[0])).await.unwrap());
        }
        sleep(Duration::from_millis(100)).await;
        let values = http_values(http_read(&pusher, "healthy").await);
        let values = timeout(Duration::from_secs(3), values).await;
        assert!(values.unwrap() == writer.values("healthy"));
    }
}

#[tokio::test(start_paused = true)]
async fn read_that_cannot_continue_inside_a_record_is_aborted() {
    let (writer, _) = writer_with_backlogs(0, false).await;
    writer.create("feed");
    fill(&writer, "feed", 2, 1_000_000);
    let application = FakeApplication::start().await;
    let pusher = start_pusher(&writer, &application).await;
    let mut grpc = small_window_client(&pusher);
    let mut calls = Vec::new();
    for _ in 0..12 {
        calls.push(grpc.read(read("feed")).await.unwrap().into_inner());
    }
    sleep(RELEASE_TIME).await;
    writer.trim("feed", 1);
    assert!(matches!(
        calls[0].message().await.unwrap().unwrap().item,
        Some(Item::Start(_))
    ));
    calls[0].message().await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn local_reads_are_limited_to_512() {
    let (writer, _) = writer_with_backlogs(0, false).await;
    let application = FakeApplication::start().await;
    let pusher = start_pusher(&writer, &application).await;
    let mut local = local_client(&pusher);
    let mut calls = Vec::new();
    let follow = pb::ReadRequest {
        follow: true,
        ..read("healthy")
    };
    for _ in 0..512 {
        calls.push(local.read(follow.clone()).await.unwrap());
    }
    let refusal = Refusal::from_status(&local.read(follow.clone()).await.unwrap_err());
    assert_eq!(
        (refusal.reason(), refusal.retry),
        (Reason::ResourceExhausted, true)
    );
    check_healthy(&writer, &application, &pusher).await;
    calls.pop();
    sleep(Duration::from_millis(1)).await;
    local.read(follow).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn read_without_a_leader_ends_with_the_cause() {
    let (writer, _) = writer_with_backlogs(0, false).await;
    writer.change(|state| state.leader = Some(String::new()));
    let application = FakeApplication::start().await;
    let pusher = start_pusher(&writer, &application).await;
    let cause = Refusal::new(Reason::Unavailable, refusal(Reason::NotLeader).message);
    for (follow, seconds) in [(false, 30..=32), (true, 60..=62)] {
        let started = Instant::now();
        let request = pb::ReadRequest {
            follow,
            ..read("healthy")
        };
        let mut items = local_client(&pusher)
            .read(request)
            .await
            .unwrap()
            .into_inner();
        let item = items.message().await.unwrap().unwrap().item;
        assert_eq!(
            (item, items.message().await.unwrap()),
            (Some(Item::Refused(cause.clone())), None)
        );
        assert!(
            seconds.contains(&started.elapsed().as_secs()),
            "{:?}",
            started.elapsed()
        );
    }
}
