//! Tests of the health checks and metrics of a replica, through the port that the kubelet and
//! Prometheus use.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::batch::FIXED_LEN;
use pyramid_protocol::pb::v1 as pb;
use pyramid_runtime::SystemClock;
use pyramid_runtime::net::{BoxIo, Connect, TcpConnect};
use pyramid_storage::chunk::READABLE_VERSIONS;
use pyramid_storage::object_store::{Fault, StoreOperation};
use pyramid_tls::Tls;
use pyramid_writer::task::Task::{Archiver, Shipper, StoreMonitor};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::harness::{
    CLUSTER, DEADLINE, OpsPort, TestDir, Writer, append, certificates, eventually, read, records,
    subscription, wait_until,
};
use crate::machine::Machine;
use crate::store::STORE_DOWN;

/// Sends a GET request, and returns the status and the body.
pub(crate) async fn get(port: &OpsPort, path: &str) -> Option<(u16, String)> {
    send_get(port.connect().await.ok()?, path).await
}

async fn send_get(mut connection: BoxIo, path: &str) -> Option<(u16, String)> {
    let exchange = async {
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n");
        connection.write_all(request.as_bytes()).await.ok()?;
        let mut response = String::new();
        connection.read_to_string(&mut response).await.ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        Some((head.get(9..12)?.parse().ok()?, body.to_owned()))
    };
    timeout(DEADLINE, exchange)
        .await
        .expect("a response arrives")
}

/// Returns the statuses of the startup, liveness and readiness probes, and the readiness message.
async fn health(writer: &Writer) -> ([u16; 3], String) {
    let mut responses = Vec::new();
    for path in ["/startupz", "/healthz", "/readyz"] {
        responses.push(get(&writer.ops, path).await.unwrap());
    }
    let why = responses[2].1.clone();
    ([responses[0].0, responses[1].0, responses[2].0], why)
}

/// Returns all series, keyed by name and labels without the metric prefix.
pub(crate) async fn scrape(writer: &Writer) -> BTreeMap<String, f64> {
    let (status, text) = get(&writer.ops, "/metrics").await.unwrap();
    assert_eq!(status, 200);
    assert!(text.ends_with("# EOF\n"), "{text}");
    let series = text
        .lines()
        .filter(|line| !line.starts_with('#'))
        .map(|line| {
            let (name, value) = line.rsplit_once(' ').unwrap();
            let name = name.strip_prefix("pyramid_writer_").unwrap();
            (name.to_owned(), value.parse().unwrap())
        });
    series.collect()
}

/// Waits until a series has the expected value, and returns all series.
pub(crate) async fn wait_for_metric(
    writer: &Writer,
    series: &str,
    expected: f64,
) -> BTreeMap<String, f64> {
    eventually(&format!("{series} is {expected}"), async || {
        let all = scrape(writer).await;
        (all.get(series) == Some(&expected)).then_some(all)
    })
    .await
}

/// Returns the encoded length of the records of one append.
fn encoded_len(values: &[&str]) -> f64 {
    records(values).bytes().len() as f64
}

fn values<const N: usize>(all: &BTreeMap<String, f64>, names: [&str; N]) -> [f64; N] {
    names.map(|name| *all.get(name).unwrap_or_else(|| panic!("{name} is missing")))
}

#[tokio::test(start_paused = true)]
async fn replica_is_ready_only_while_serving() {
    let machine = Machine::new(&[]);
    let mut writer = machine.start(&[]).await;
    let waits = "no: waiting for Admin.Bootstrap; the replica has no data\n";
    assert_eq!(health(&writer).await, ([200, 200, 503], waits.to_owned()));
    // Only a leader has the clock that ages are measured by.
    let ages = [
        "oldest_sealed_chunk_age_seconds",
        "oldest_unshipped_record_age_seconds",
    ];
    let all = scrape(&writer).await;
    assert_eq!(ages.map(|age| all.get(age)), [None; 2]);
    writer.bootstrap(CLUSTER).await.unwrap();
    assert_eq!(health(&writer).await, ([200, 200, 200], "ok\n".to_owned()));
    // A recent scrape is served from the cache, so poll.
    for age in ages {
        wait_for_metric(&writer, age, 0.0).await;
    }
    // Open a connection before the replica stops accepting them.
    let connection = writer.ops.connect().await.unwrap();
    // Connections are accepted in order, so this request proves that the earlier one was accepted.
    get(&writer.ops, "/healthz").await.unwrap();
    let stopping = writer.start_shutdown();
    let response = send_get(connection, "/readyz").await;
    assert_eq!(response, Some((503, "no: shutting down\n".to_owned())));
    stopping.await;
}

fn writer_service_request() -> HealthCheckRequest {
    HealthCheckRequest {
        service: "pyramid.v1.Writer".to_owned(),
    }
}

/// Waits until gRPC clients get this status.
pub(crate) async fn wait_for_status(client: &HealthClient<Channel>, expected: ServingStatus) {
    eventually(expected.as_str_name(), async || {
        let response = client.clone().check(writer_service_request()).await.ok()?;
        (response.into_inner().status() == expected).then_some(())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn grpc_health_tracks_writer_and_does_not_delay_shutdown() {
    let machine = Machine::new(&[]);
    let mut writer = machine.start(&[]).await;
    let mut client = writer.health.clone();
    wait_for_status(&client, ServingStatus::NotServing).await;
    writer.bootstrap(CLUSTER).await.unwrap();
    wait_for_status(&client, ServingStatus::Serving).await;
    let mut statuses = client
        .watch(writer_service_request())
        .await
        .unwrap()
        .into_inner();
    let first = statuses
        .message()
        .await
        .unwrap()
        .expect("the current status is sent first");
    assert_eq!(first.status(), ServingStatus::Serving);
    writer.stop().await;
    // The stream ends cleanly instead of being aborted.
    assert_eq!(statuses.message().await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn appends_and_reads_are_counted() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let before = scrape(&writer).await;
    let names = [
        "appends_total",
        "appended_records_total",
        "append_duration_seconds_count",
        "refusals_total{method=\"Append\",reason=\"NOT_FOUND\"}",
        "read_bytes_total{source=\"wal\"}",
        "read_bytes_total{source=\"object_store\"}",
        "chunk_locations_total",
        "stream_next_offset{stream=\"a\"}",
        "streams",
        "leader",
        "leader_known",
    ];
    let expected = [0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 1.0, 1.0, 1.0];
    assert_eq!(values(&before, names), expected);

    writer.append("a", &["one", "two"]).await;
    writer.append("a", &["three"]).await;
    let mut session = writer.session().await;
    session.append(append("missing", &["x"])).await.unwrap_err();
    writer.values("a", 0).await;
    let after = wait_for_metric(&writer, names[3], 1.0).await;
    let [
        appends,
        records,
        latencies,
        _,
        live,
        chunk,
        locations,
        next,
        ..,
    ] = values(&after, names);
    assert_eq!(
        [appends, records, latencies, chunk, locations, next],
        [2.0, 3.0, 2.0, 0.0, 0.0, 3.0]
    );
    let bytes = encoded_len(&["one", "two"]) + encoded_len(&["three"]);
    assert_eq!(
        (after["appended_bytes_total"], after["unshipped_bytes"]),
        (bytes, bytes)
    );
    assert_eq!(live, bytes + 2.0 * FIXED_LEN as f64);
    assert!(after["wal_sync_duration_seconds_count"] >= 2.0);
    assert!(after["wal_used_bytes"] > before["wal_used_bytes"]);
    assert!(after["connections{port=\"writer\"}"] >= 1.0);
    let indexes = values(&after, ["committed_index", "applied_index"]);
    assert!(indexes[0] >= 3.0 && indexes[1] >= 3.0, "{indexes:?}");

    // The earlier calls close asynchronously.
    wait_for_metric(&writer, "open_calls{method=\"Append\"}", 1.0).await;
    writer.trim("missing", 1).await.unwrap_err();
    wait_for_metric(
        &writer,
        "refusals_total{method=\"other\",reason=\"NOT_FOUND\"}",
        1.0,
    )
    .await;
    drop(session);
    wait_for_metric(&writer, "open_calls{method=\"Append\"}", 0.0).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn uploads_and_their_failures_are_counted() {
    let (machine, mut writer) = Machine::with_stream_a(&[Shipper], &[]).await;
    writer.append("a", &["one", "two"]).await;
    let before = scrape(&writer).await;
    // Only the first put fails.
    machine
        .store
        .fail_next(StoreOperation::Put, Fault::FailBefore);
    writer.seal("a").await;
    // This metric is updated last.
    let shipped = wait_for_metric(&writer, "upload_duration_seconds_count", 1.0).await;
    let names = [
        "uploads_total",
        "upload_failures_total{reason=\"store\"}",
        "chunks_shipped_total",
        "sealed_chunks",
        "oldest_sealed_chunk_age_seconds",
        "oldest_unshipped_record_age_seconds",
        "unshipped_bytes",
        "store_calls_total{operation=\"put\",result=\"unavailable\"}",
    ];
    assert_eq!(
        values(&shipped, names),
        [2.0, 1.0, 1.0, 0.0, 0.0, 0.0, 0.0, 1.0]
    );
    assert!(
        shipped["metadata_memory_bytes"] > before["metadata_memory_bytes"],
        "the chunk is counted"
    );
    let batch = encoded_len(&["one", "two"]) + FIXED_LEN as f64;
    // The 2 extra bytes are the protobuf tag and length.
    assert_eq!(shipped["chunks_shipped_plain_bytes_total"], batch + 2.0);
    assert!(shipped["chunks_shipped_stored_bytes_total"] > 256.0);
    // The puts are the owner file, the key object and the chunk.
    assert_eq!(
        shipped["store_calls_total{operation=\"put\",result=\"ok\"}"],
        3.0
    );
    assert!(shipped["store_sent_bytes_total"] > shipped["chunks_shipped_stored_bytes_total"]);

    writer.values("a", 0).await;
    writer
        .read(pb::ReadRequest {
            chunk_versions: READABLE_VERSIONS.to_vec(),
            ..read("a", 0)
        })
        .await;
    let sent = wait_for_metric(&writer, "chunk_locations_total", 1.0).await;
    assert_eq!(sent["read_bytes_total{source=\"object_store\"}"], batch);
    assert_eq!(sent["read_bytes_total{source=\"wal\"}"], 0.0);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn history_is_read_through_the_writer_while_signing_fails() {
    let (machine, mut writer) = Machine::with_stream_a(&[Shipper], &[]).await;
    for value in ["0", "1"] {
        writer.append("a", &[value]).await;
        writer.seal("a").await;
    }
    // Returns the records that the Writer has sent itself, and the number of locations.
    let read_all = async |writer: &mut Writer| {
        let request = pb::ReadRequest {
            chunk_versions: READABLE_VERSIONS.to_vec(),
            ..read("a", 0)
        };
        let items = writer.read(request).await;
        let mut records = Vec::new();
        let mut locations = 0;
        for item in &items {
            records.extend(crate::harness::values(item));
            locations += u32::from(matches!(item, pb::read_response::Item::Chunk(_)));
        }
        (records, locations)
    };
    let through_writer = (vec![(0, "0".to_owned()), (1, "1".to_owned())], 0);
    for (fault, failures) in [
        (Fault::Refuse, 1.0),
        (Fault::FailBefore, 2.0),
        (Fault::Hang, 3.0),
    ] {
        machine.store.fail_next(StoreOperation::Locate, fault);
        // The second read finds signing suspended.
        for _ in 0..2 {
            assert_eq!(read_all(&mut writer).await, through_writer);
        }
        wait_for_metric(&writer, "chunk_signing_failures_total", failures).await;
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert_eq!(read_all(&mut writer).await, (Vec::new(), 2));
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn age_of_unshipped_records_grows() {
    let (machine, mut writer) =
        Machine::with_stream_a(&[StoreMonitor, Archiver, Shipper], &[]).await;
    machine.store.fail_at_random(STORE_DOWN, 1);
    writer.append("a", &["one"]).await;
    writer.seal_only("a").await;
    wait_for_metric(&writer, "sealed_chunks", 1.0).await;
    wait_until("reporting the ages", async || {
        let all = scrape(&writer).await;
        let ages = values(
            &all,
            [
                "oldest_sealed_chunk_age_seconds",
                "oldest_unshipped_record_age_seconds",
                "recovery_point_age_seconds",
            ],
        );
        ages.iter().all(|age| *age > 0.0)
    })
    .await;
    // An unavailable store is not a reason to move clients or to restart the pod.
    assert_eq!(health(&writer).await.0, [200, 200, 200]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn clock_jump_does_not_age_open_seals() {
    let (machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    writer.append("a", &["x"]).await;
    writer.seal_only("a").await;
    writer.stop().await;
    machine.set_clock_ahead(Duration::from_secs(8 * 3_600));
    let writer = machine.start(&[]).await;
    wait_for_metric(&writer, "sealed_chunks", 1.0).await;
    let age = eventually("the age is reported", async || {
        scrape(&writer)
            .await
            .get("oldest_sealed_chunk_age_seconds")
            .copied()
    })
    .await;
    assert!(age < 3_600.0, "{age} s");
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lag_is_reported_per_subscription() {
    let machine = Machine::new(&[]);
    let mut writer = machine.bootstrap(&[]).await;
    let info = writer.put_stream("a").await;
    writer.append("a", &["1", "2", "3"]).await;
    writer
        .put_subscription(subscription("s", 1, &["a"]))
        .await
        .unwrap();
    let hello = pb::AttachHello {
        subscription: "s".into(),
        pod: "p".into(),
        ..Default::default()
    };
    let accepted = pb::Position {
        stream_id: info.stream_id,
        epoch: info.epoch,
        offset: 1,
    };
    let accepted = Some(accepted);
    let state = pb::PushState::HaltedRejected.into();
    let report = pb::StreamReport {
        stream: "a".into(),
        accepted,
        state,
        ..Default::default()
    };
    let report = pb::AttachReport {
        streams: vec![report],
        ..Default::default()
    };
    let messages = [
        pb::attach_request::Message::Hello(hello),
        pb::attach_request::Message::Report(report),
    ];
    let (sender, requests) = tokio::sync::mpsc::channel(4);
    for message in messages {
        sender
            .send(pb::AttachRequest {
                message: Some(message),
            })
            .await
            .unwrap();
    }
    let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
    let _responses = writer.calls.attach(requests).await.unwrap();
    let series = |name: &str| format!("subscription_{name}{{subscription=\"s\"}}");
    let all = wait_for_metric(&writer, &series("lag_records"), 2.0).await;
    let names = [
        "pushers",
        "paused",
        "halted_streams",
        "expiring_records",
        "lag_unknown",
    ];
    assert_eq!(
        names.map(|name| all[&series(name)]),
        [1.0, 0.0, 1.0, 0.0, 0.0]
    );
    assert_eq!(all[&series("last_parked_timestamp_seconds")], 0.0);
    let parked = pb::StreamReport {
        stream: "a".into(),
        accepted,
        parked_records: 1,
        parked_time_ms: 61_000,
        ..Default::default()
    };
    let report = pb::AttachReport {
        streams: vec![parked],
        ..Default::default()
    };
    let message = Some(pb::attach_request::Message::Report(report));
    sender.send(pb::AttachRequest { message }).await.unwrap();
    wait_for_metric(&writer, &series("last_parked_timestamp_seconds"), 61.0).await;
    drop(sender);
    let all = wait_for_metric(&writer, &series("pushers"), 0.0).await;
    assert_eq!(all[&series("lag_records")], 2.0);
    assert!(all.contains_key(&series("lag_seconds")));
    writer.delete_stream("a").await;
    let all = wait_for_metric(&writer, &series("lag_unknown"), 1.0).await;
    assert_eq!(
        ["lag_records", "lag_seconds"].map(|name| all.get(&series(name))),
        [None; 2]
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn closed_streams_are_listed_with_id_and_size() {
    let machine = Machine::new(&[]);
    let mut writer = machine.bootstrap(&[]).await;
    let id = writer.put_stream("a").await.stream_id;
    writer.append("a", &["one", "two"]).await;
    writer.set_closed("a", true).await;
    let series = format!("closed_stream_bytes{{stream=\"a\",stream_id=\"{id}\"}}");
    wait_for_metric(&writer, &series, encoded_len(&["one", "two"])).await;
    writer.set_closed("a", false).await;
    wait_until("the stream is not listed", async || {
        !scrape(&writer).await.contains_key(&series)
    })
    .await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn per_stream_series_stop_above_1000_streams() {
    let machine = Machine::new(&[]);
    let mut writer = machine.bootstrap(&[]).await;
    let of_streams = |all: &BTreeMap<String, f64>| {
        all.keys()
            .filter(|name| name.starts_with("stream_next_offset"))
            .count()
    };
    let names: Vec<String> = (0..1_000).map(|number| format!("s{number}")).collect();
    writer.put_streams(&names).await;
    let all = wait_for_metric(&writer, "streams", 1_000.0).await;
    assert_eq!(of_streams(&all), 1_000);
    writer.put_stream("one more").await;
    let all = wait_for_metric(&writer, "streams", 1_001.0).await;
    assert_eq!(of_streams(&all), 0);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn metrics_reference_is_current() {
    let machine = Machine::new(&[]);
    let writer = machine.bootstrap(&[]).await;
    let (_, text) = get(&writer.ops, "/metrics").await.unwrap();
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/reference/metrics.md"
    );
    let written = std::fs::read_to_string(path).unwrap();
    let current = pyramid_telemetry::metrics::update_reference(&written, "Writer", &text);
    if std::env::var_os("PYRAMID_WRITE_DOCS").is_some() {
        std::fs::write(path, current).unwrap();
    } else {
        assert!(
            written == current,
            "the metrics page is out of date; run `make reference`"
        );
    }
    writer.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn handshakes_and_their_failures_are_counted() {
    let dir = TestDir::new();
    let [writer_directory, user_directory] = certificates(&dir);
    let writer = dir
        .start(&[], &["--tls", writer_directory.to_str().unwrap()])
        .await;
    wait_for_metric(&writer, "handshakes_total", 0.0).await;
    let user = Tls::open(&user_directory, Arc::new(SystemClock)).unwrap();
    let connection = user
        .connect(Arc::new(TcpConnect))
        .connect(&writer.address)
        .await;
    drop(connection.expect("the handshake succeeds"));
    let mut plain = TcpStream::connect(&writer.address).await.unwrap();
    plain.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let all = wait_for_metric(
        &writer,
        r#"handshakes_refused_total{reason="not_tls"}"#,
        1.0,
    )
    .await;
    let others = r#"handshakes_refused_total{reason="untrusted"}"#;
    assert_eq!(values(&all, ["handshakes_total", others]), [1.0, 0.0]);
    writer.stop().await;
}
