//! Tests of the port in front of a fake Writer, on the paused clock.

use std::sync::{Arc, Mutex};

use bytes::BufMut as _;
use pyramid_client::Client;
use pyramid_client::append::AppendObserver;
use pyramid_client::connection::Options;
use pyramid_client::fake_network::FakeConnect;
use pyramid_client::fake_writer::{FakeWriter, refusal};
use pyramid_protocol::limits::APPEND_RECORDS_MAX;
use pyramid_protocol::pb::v1::{AppendRequest, Reason, Refusal};
use pyramid_runtime::net::{self, PipeConnect};
use pyramid_runtime::{Budget, Reservation, SeededEntropy};
use tokio::io::AsyncWriteExt as _;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::fuzz::NoObserver;
use crate::memory::{
    BATCH_BYTES_MAX, BATCH_LIMIT_BYTES_MIN, CONNECTION_BYTES, STALL_TIMEOUT, WAIT_MAX,
};
use crate::produce::{IDEMPOTENT_PARTS_MAX, PRODUCERS_MAX};
use crate::responder::WRITE_TIMEOUT;
use crate::testing::{PutField as _, TestBatch, TestClient, produce_request, record, request};
use crate::topics::LISTED_TOPICS_MAX;
use crate::wire::{
    COUNTED_WAIT_MAX, PROGRESS_BYTES_MIN, REQUEST_BYTES_MAX, REQUEST_ELEMENTS_MAX, STRING_BYTES_MAX,
};
use crate::{Host, Port, Route, serve};

struct TestHost {
    client: Client,
    appends: Budget,
    log: Mutex<String>,
}

#[async_trait::async_trait]
impl Host for TestHost {
    fn route(&self, stream: &str) -> Result<Route, Refusal> {
        Ok(Route {
            stream: stream.to_owned(),
            writer: "".into(),
            client: self.client.clone(),
        })
    }

    fn writers(&self) -> Result<Vec<Client>, Refusal> {
        Ok(vec![self.client.clone()])
    }

    async fn admit_append(&self, len_bytes: usize) -> Option<Reservation> {
        timeout(WAIT_MAX, self.appends.reserve(len_bytes))
            .await
            .ok()
    }

    fn observe(&self, _request: &AppendRequest) -> Box<dyn AppendObserver> {
        Box::new(NoObserver)
    }

    fn record_refusal(&self, _stream: &str, _refusal: &Refusal) {}

    fn admit_log(&self, fault: &str) -> bool {
        self.log.lock().unwrap().push_str(fault);
        true
    }
}

/// A port whose Writer has the streams `a` and `b` by default.
struct TestPort {
    writer: FakeWriter,
    host: Arc<TestHost>,
    clients: Budget,
    connect: PipeConnect,
    _server: JoinSet<()>,
}

impl TestPort {
    async fn start() -> Self {
        Self::with_memory(32 << 20).await
    }

    async fn with_memory(clients_bytes: usize) -> Self {
        Self::with_streams(&["a", "b"], clients_bytes).await
    }

    async fn with_streams(streams: &[&str], clients_bytes: usize) -> Self {
        let writer = FakeWriter::with_streams(streams).await;
        let options = Options {
            connect: Arc::new(FakeConnect),
            entropy: Arc::new(SeededEntropy::new(1)),
            ..Options::tcp(writer.addresses())
        };
        let host = Arc::new(TestHost {
            client: Client::new(options).unwrap(),
            // The parts of a large batch do not fit together.
            appends: Budget::new(64 << 10),
            log: Mutex::default(),
        });
        let clients = Budget::new(clients_bytes);
        let port = Port::new(
            Arc::<TestHost>::clone(&host),
            "127.0.0.1:9092".parse().unwrap(),
            clients.clone(),
            Arc::new(SeededEntropy::new(2)),
        );
        let (connect, accept) = net::pipes();
        let mut server = JoinSet::new();
        server.spawn(serve(port, accept, CancellationToken::new()));
        Self {
            writer,
            host,
            clients,
            connect,
            _server: server,
        }
    }

    async fn client(&self) -> TestClient {
        TestClient(Box::new(self.connect.open(64 << 10).await.unwrap()))
    }

    /// Sends bytes on a new connection, and returns the response.
    async fn call(&self, bytes: &[u8]) -> Option<Vec<u8>> {
        let mut client = self.client().await;
        client.send(bytes).await;
        client.receive().await
    }

    /// Checks the log since the last check.
    #[track_caller]
    fn assert_logged(&self, text: &str) {
        let log = std::mem::take(&mut *self.host.log.lock().unwrap());
        assert!(log.contains(text), "{log}");
    }
}

fn idempotent(value: &str, sequence: i32) -> TestBatch {
    TestBatch::of(&[value]).with_producer(7, 0, sequence)
}

fn unhex(text: &str) -> Vec<u8> {
    hex::decode(text.replace(' ', "")).unwrap()
}

#[tokio::test(start_paused = true)]
async fn pipelined_requests_keep_their_order_with_every_acks() {
    let port = TestPort::start().await;
    let mut client = port.client().await;
    for (acks, value) in [(1, "1"), (0, "2"), (-1, "3"), (0, "4")] {
        client
            .send(&produce_request(acks, &[("a", &TestBatch::of(&[value]))]))
            .await;
    }
    assert_eq!(client.receive_results().await, [(0, 0)]);
    assert_eq!(client.receive_results().await, [(0, 2)]);
    client
        .send(&produce_request(0, &[("a", &TestBatch::of(&["5"]))]))
        .await;
    drop(client);
    sleep(WAIT_MAX).await;
    assert_eq!(port.writer.values("a"), ["1", "2", "3", "4", "5"]);
    assert_eq!(port.clients.free(), port.clients.capacity());
}

#[tokio::test(start_paused = true)]
async fn topics_of_a_request_have_their_own_sequences_and_errors() {
    let port = TestPort::start().await;
    let mut client = port.client().await;
    let batch = idempotent("1", 0);
    let batches = ["a", "missing", "a/b", "A", "b"].map(|topic| (topic, &batch));
    client.send(&produce_request(-1, &batches)).await;
    assert_eq!(
        client.receive_results().await,
        [(0, 0), (3, -1), (17, -1), (0, 1), (0, 0)]
    );
}

#[tokio::test(start_paused = true)]
async fn large_batch_is_validated_before_any_part_is_written() {
    let port = TestPort::start().await;
    let mut client = port.client().await;
    let mut records = vec![record(None, Some("1"), &[]); 4_097];
    let valid = TestBatch::new(&records).with_producer(7, 0, 0);
    records.push(record(None, None, &[("a", None); 256]));
    assert_eq!(
        client.produce("a", &TestBatch::new(&records)).await,
        (87, -1)
    );
    port.assert_logged("headers");
    assert_eq!(client.produce("a", &valid).await, (0, 0));
    assert_eq!(
        client.produce("a", &idempotent("2", 4_097)).await,
        (0, 4_097)
    );
}

#[tokio::test(start_paused = true)]
async fn gap_is_refused_until_the_producer_starts_an_epoch() {
    let port = TestPort::start().await;
    let mut client = port.client().await;
    assert_eq!(client.produce("a", &idempotent("1", 0)).await, (0, 0));
    for (topic, code) in [("a", 45), ("b", 59)] {
        assert_eq!(client.produce(topic, &idempotent("2", 2)).await, (code, -1));
        port.assert_logged("a recovery");
    }
    let restarted = TestBatch::of(&["2"]).with_producer(7, 1, 0);
    assert_eq!(client.produce("a", &restarted).await, (0, 1));
    assert_eq!(client.produce("a", &idempotent("3", 1)).await, (47, -1));
}

#[tokio::test(start_paused = true)]
async fn only_an_idempotent_batch_is_limited_in_its_appends() {
    let port = TestPort::start().await;
    let mut client = port.client().await;
    let count_max = IDEMPOTENT_PARTS_MAX * APPEND_RECORDS_MAX as usize;
    let batch = |count| TestBatch::new(&vec![record(None, Some(""), &[]); count]);
    for (topic, batch, expected) in [
        ("a", batch(count_max + 1).with_producer(7, 0, 0), (10, -1)),
        ("a", batch(count_max).with_producer(7, 0, 0), (0, 0)),
        ("b", batch(count_max + 1), (0, 0)),
    ] {
        assert_eq!(client.produce(topic, &batch).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_transient_failure_closes_the_connection() {
    for (reason, code) in [
        (Reason::Denied, 29),
        (Reason::Closed, 44),
        (Reason::UnknownProducer, 59),
        (Reason::WriterRecovered, 7),
        (Reason::ProducerFenced, 7),
    ] {
        let port = TestPort::start().await;
        let mut client = port.client().await;
        port.writer
            .change(|it| it.refuse_appends.push_back(refusal(reason)));
        assert_eq!(client.produce("a", &idempotent("1", 0)).await, (code, -1));
        if code == 7 {
            assert_eq!(client.receive().await, None);
            client = port.client().await;
        }
        assert_eq!(client.produce("a", &idempotent("1", 0)).await, (0, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn batch_does_not_overtake_one_that_got_no_memory() {
    let port = TestPort::start().await;
    let all = port.host.appends.reserve(usize::MAX).await;
    let mut client = port.client().await;
    let frame = produce_request(1, &[("a", &TestBatch::of(&["1"]))]);
    client.send(&frame.repeat(2)).await;
    assert_eq!(client.receive_results().await, [(7, -1)]);
    drop(all);
    assert_eq!(client.receive().await, None);
    assert!(port.writer.values("a").is_empty());
}

#[tokio::test(start_paused = true)]
async fn connection_caches_a_limited_number_of_producers() {
    let port = TestPort::start().await;
    let mut client = port.client().await;
    let first_instance = || {
        port.writer
            .inspect(|it| it.streams["a"].producers[&100].instance)
    };
    assert_eq!(client.produce("a", &idempotent("1", 0)).await, (0, 0));
    let others = i64::try_from(PRODUCERS_MAX).unwrap() - 1;
    for (ids, sequence, instance) in [(10..10 + others, 1, 1), (8..9, 2, 2)] {
        for id in ids {
            client
                .produce("b", &TestBatch::of(&[""]).with_producer(id, 0, 1))
                .await;
        }
        let result = client.produce("a", &idempotent("2", sequence)).await;
        assert_eq!(
            (result, first_instance()),
            ((0, i64::from(sequence)), instance)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn batch_is_limited_before_and_after_decompression() {
    for (memory, limit) in [
        (1 << 20, BATCH_LIMIT_BYTES_MIN),
        (64 << 20, BATCH_BYTES_MAX),
    ] {
        let port = TestPort::with_memory(memory).await;
        let mut client = port.client().await;
        let compressed = |batch: TestBatch| TestBatch {
            attributes: 4,
            records: zstd::bulk::compress(&batch.records, 1).unwrap(),
            ..batch
        };
        // Only a batch within the limit is found to be malformed.
        for (len, code) in [(limit, 87), (limit + 1, 10)] {
            let batch = TestBatch::new(&[vec![0; len]]);
            assert_eq!(client.produce("a", &batch).await, (code, -1));
            assert_eq!(client.produce("a", &compressed(batch)).await, (code, -1));
        }
        let value = "v".repeat(100_000);
        let batch = compressed(TestBatch::of(&[value.as_str()]));
        assert_eq!(client.produce("a", &batch).await, (0, 0));
        assert_eq!(port.writer.values("a"), [value]);
    }
}

#[tokio::test(start_paused = true)]
async fn web_page_cannot_append() {
    let port = TestPort::start().await;
    let body = produce_request(1, &[("a", &TestBatch::of(&["1"]))]);
    for start in [
        "POST / HTTP/1.1\r\n\r\n",
        "GET /",
        "OPTIONS /",
        "\x16\x03\x01\x02",
    ] {
        assert_eq!(
            port.call(&[start.as_bytes(), body.as_slice()].concat())
                .await,
            None
        );
        port.assert_logged("HTTP, TLS");
    }
    assert!(port.writer.values("a").is_empty());
}

#[tokio::test(start_paused = true)]
async fn request_is_limited_in_size_elements_and_names() {
    let port = TestPort::start().await;
    let delete_topics = |count: usize, name_len: usize| {
        let mut body: Vec<u8> = Vec::new();
        body.put_length(count);
        for _ in 0..count {
            body.put_u16(name_len.try_into().unwrap());
            body.put_bytes(b'a', name_len);
        }
        request(20, 0, &body)
    };
    for excess in [0, 1] {
        for frame in [
            delete_topics(REQUEST_ELEMENTS_MAX + excess, 1),
            delete_topics(1, STRING_BYTES_MAX + excess),
        ] {
            assert_eq!(port.call(&frame).await.is_some(), excess == 0);
        }
        let mut size: Vec<u8> = Vec::new();
        size.put_length(REQUEST_BYTES_MAX + excess);
        let is_awaited = timeout(WAIT_MAX, port.call(&size)).await.is_err();
        assert_eq!(is_awaited, excess == 0);
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_and_idle_clients_yield_their_memory() {
    let large = produce_request(1, &[("a", &TestBatch::new(&[vec![0; 1 << 20]]))]);
    // The first client holds all memory for received batches, or the only connection.
    for (memory, sent_bytes) in [
        (4 << 20, 200),
        (3 * CONNECTION_BYTES, 2),
        (3 * CONNECTION_BYTES, 0),
    ] {
        let port = TestPort::with_memory(memory).await;
        let mut stalled = port.client().await;
        stalled.send(&large[..sent_bytes]).await;
        assert!(timeout(WAIT_MAX, stalled.receive()).await.is_err());
        let mut client = port.client().await;
        let batch = TestBatch::of(&["1"]);
        assert_eq!(
            timeout(2 * STALL_TIMEOUT, client.produce("a", &batch)).await,
            Ok((0, 0))
        );
        assert_eq!(stalled.receive().await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn trickling_client_yields_its_memory() {
    let large = produce_request(1, &[("a", &TestBatch::new(&[vec![0; 1 << 20]]))]);
    // The fourth of these pauses without progress is a stall.
    let pause = COUNTED_WAIT_MAX + STALL_TIMEOUT / 20;
    for (step_bytes, is_served) in [
        (200, false),
        (PROGRESS_BYTES_MIN / 4, false),
        (PROGRESS_BYTES_MIN / 2, true),
    ] {
        let port = TestPort::with_memory(4 << 20).await;
        let mut slow = port.client().await;
        let trickle = async {
            for step in large.chunks(step_bytes) {
                slow.0.write_all(step).await.ok()?;
                sleep(pause).await;
            }
            slow.receive().await
        };
        let compete = async {
            sleep(pause).await;
            port.client()
                .await
                .produce("a", &TestBatch::of(&["1"]))
                .await
        };
        let (response, result) = tokio::join!(trickle, compete);
        assert_eq!(
            (response.is_some(), result),
            (is_served, (0, 0)),
            "{step_bytes}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn client_cannot_count_up_from_an_unknown_offset() {
    let large = TestBatch::new(&vec![record(None, Some("1"), &[]); 8_193]);
    let port = TestPort::start().await;
    let mut client = port.client().await;
    let mut other = port.client().await;
    // The other batch gets memory before the last of the three parts.
    let all = port.host.appends.reserve(usize::MAX).await;
    for sender in [&mut client, &mut other] {
        sender.send(&produce_request(1, &[("a", &large)])).await;
        sleep(STALL_TIMEOUT).await;
    }
    drop(all);
    assert_eq!(client.receive_results().await, [(0, i64::from(i32::MIN))]);
}

#[tokio::test(start_paused = true)]
async fn client_that_reads_nothing_is_disconnected() {
    let port = TestPort::start().await;
    let mut client = TestClient(Box::new(port.connect.open(16).await.unwrap()));
    let started_at = Instant::now();
    client.send(&request(18, 0, &[])).await;
    sleep(STALL_TIMEOUT).await;
    let _all = port.clients.reserve(usize::MAX).await;
    assert!(started_at.elapsed() >= WRITE_TIMEOUT);
    port.assert_logged("does not read");
}

#[tokio::test(start_paused = true)]
async fn metadata_has_one_partition_for_each_existing_stream() {
    let port = TestPort::start().await;
    let topics = unhex("00000002 0001 61 0001 78 01 00 00");
    let expected = unhex(
        "00000000 00000001 00000000 0009 3132372e302e302e31 00002384 ffff \
         0007 707972616d6964 00000000 00000002 \
         0000 0001 61 00 00000001 \
         0000 00000000 00000000 00000000 00000001 00000000 00000001 00000000 00000000 80000000 \
         0003 0001 78 00 00000000 80000000 \
         80000000",
    );
    assert_eq!(port.call(&request(3, 8, &topics)).await, Some(expected));
}

/// `make kafka-test` checks every version of every call against another implementation.
#[tokio::test(start_paused = true)]
async fn flexible_versions_skip_unknown_tagged_fields() {
    let port = TestPort::start().await;
    let tags = "02 07 01 ff 8001 00";
    let no_id = "00".repeat(16);
    let batch = TestBatch::of(&["1"]).encode();
    let records = format!("{:02x} {}", batch.len() + 1, hex::encode(batch));
    let topic = format!("02 61 02 00000000 {records} {tags} {tags}");
    let unknown = "ff".repeat(16);
    let written =
        |offset: u64| format!("02 61 02 00000000 0000 {offset:016x} {unknown} 01 00 00 00");
    for (key, version, body, expected) in [
        (
            0,
            9,
            format!("00 ffff 00000000 03 {topic} {topic}"),
            format!("03 {} {} 00000000", written(0), written(1)),
        ),
        (
            3,
            11,
            format!("03 {no_id} 02 61 {tags} {no_id} 02 78 {tags} 00 00"),
            format!(
                "00000000 02 00000000 0a 3132372e302e302e31 00002384 00 00 \
                 08 707972616d6964 00000000 03 \
                 0000 02 61 {no_id} 00 02 \
                 0000 00000000 00000000 00000000 02 00000000 02 00000000 01 00 80000000 00 \
                 0003 02 78 {no_id} 00 01 80000000 00"
            ),
        ),
        (
            22,
            4,
            format!("02 74 00000000 {}", "ff".repeat(10)),
            format!("00000000 0035 {}", "ff".repeat(10)),
        ),
    ] {
        // The header and the body both end with tagged fields.
        let body = unhex(&format!("{tags} {body} {tags}"));
        let response = port.call(&request(key, version, &body)).await;
        assert_eq!(response, Some(unhex(&format!("00 {expected} 00"))), "{key}");
    }
    for malformed in ["8080808080 00", "01 00 7f", "00 7f"] {
        assert_eq!(port.call(&request(3, 9, &unhex(malformed))).await, None);
        port.assert_logged("malformed");
    }
}

#[tokio::test(start_paused = true)]
async fn list_of_all_topics_has_the_streams_that_a_topic_can_name() {
    let port = TestPort::with_streams(&["a", "b/a", "c_d"], 32 << 20).await;
    let named = unhex("00000002 0001 61 0004 622e2e61");
    for (version, topics, is_all) in [
        (0, "00000000", true),
        (1, "00000000", false),
        (8, "ffffffff", true),
    ] {
        let all = port.call(&request(3, version, &named)).await.unwrap();
        let listed = port
            .call(&request(3, version, &unhex(topics)))
            .await
            .unwrap();
        assert_eq!(listed == all, is_all, "{version}");
    }
}

#[tokio::test(start_paused = true)]
async fn list_of_all_topics_is_limited() {
    for excess in [0, 1] {
        let names: Vec<_> = (0..LISTED_TOPICS_MAX + excess)
            .map(|it| format!("topic{it}"))
            .collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        let port = TestPort::with_streams(&names, 32 << 20).await;
        let listed = port.call(&request(3, 1, &[0xff; 4])).await.unwrap();
        let count = String::from_utf8_lossy(&listed).matches("topic").count();
        let is_logged = port.host.log.lock().unwrap().contains("incomplete");
        assert_eq!((count, is_logged), (LISTED_TOPICS_MAX, excess == 1));
    }
}

#[tokio::test(start_paused = true)]
async fn changes_of_settings_partitions_and_records_are_refused() {
    let port = TestPort::start().await;
    let partition = "0001 61 00000001 00000000 ffffffffffffffff";
    // An error message may lie between the start and the end of a result.
    for (key, element, start, end) in [
        (21, partition, partition, "002c"),
        (33, "02 0001 61 00000001 0001 6b ffff", "002c", "02 0001 61"),
        (
            44,
            "02 0001 61 00000001 0001 6b 01 ffff",
            "002c",
            "02 0001 61",
        ),
        (
            37,
            "0001 61 00000002 00000001 00000001 00000000",
            "0001 61 002c",
            "",
        ),
    ] {
        let body = unhex(&format!("00000002 {element} {element}"));
        let response = port.call(&request(key, 0, &body)).await.unwrap();
        let (head, results) = response.split_at(8);
        assert_eq!(head, unhex("00000000 00000002"));
        let (first, second) = results.split_at(results.len() / 2);
        assert_eq!(first, second, "{key}");
        assert!(
            first.starts_with(&unhex(start)) && first.ends_with(&unhex(end)),
            "{key}"
        );
        port.assert_logged("Pyramid");
    }
}

#[tokio::test(start_paused = true)]
async fn existing_topic_is_described_without_settings() {
    let port = TestPort::start().await;
    let body = unhex("00000001 02 0001 61 ffffffff 00");
    let expected = unhex("00000000 00000001 0000 ffff 02 0001 61 00000000");
    assert_eq!(port.call(&request(32, 2, &body)).await, Some(expected));
}

/// This is how the Java client reacts if it has packed too much into a compressed batch.
#[tokio::test(start_paused = true)]
async fn oversized_batch_can_be_resent_in_parts() {
    let port = TestPort::with_memory(1 << 20).await;
    let mut client = port.client().await;
    let oversized = TestBatch {
        attributes: 4,
        count: 2,
        records: zstd::bulk::compress(&vec![0; BATCH_LIMIT_BYTES_MIN + 1], 1).unwrap(),
        ..idempotent("", 0)
    };
    assert_eq!(client.produce("a", &oversized).await, (10, -1));
    assert_eq!(client.produce("a", &idempotent("3", 2)).await, (45, -1));
    for (value, sequence) in [("1", 0), ("2", 1), ("3", 2)] {
        let result = client.produce("a", &idempotent(value, sequence)).await;
        assert_eq!(result, (0, i64::from(sequence)));
    }
}

#[tokio::test(start_paused = true)]
async fn client_that_is_too_new_gets_the_versions() {
    let port = TestPort::start().await;
    for (version, start, len) in [
        (2, "0000 0000000e 0000 0000 0009", 94),
        (3, "0000 0f 0000 0000 0009 00", 106),
        (4, "0023 0000000e 0000 0000 0009", 90),
    ] {
        let response = port.call(&request(18, version, &[])).await.unwrap();
        assert!(response.starts_with(&unhex(start)), "{version}");
        assert_eq!(response.len(), len);
    }
}

#[tokio::test(start_paused = true)]
async fn consumers_transactions_and_changes_are_refused() {
    let port = TestPort::start().await;
    let partition = "00000001 0001 61 00000001 00000000";
    let zeros = |len: usize| "00".repeat(len);
    let unknown = |len: usize| "ff".repeat(len);
    for (key, version, body, expected, logged) in [
        (
            10,
            0,
            "0001 67".to_owned(),
            "001e ffffffff 0000 ffffffff".to_owned(),
            "consumers",
        ),
        (
            2,
            3,
            format!("{} {partition} {}", zeros(5), zeros(8)),
            format!("00000000 {partition} 001d {}", unknown(16)),
            "consumers",
        ),
        (
            1,
            10,
            format!("{} {partition} {}", zeros(25), zeros(28)),
            format!(
                "{} {partition} 001d {} {}",
                zeros(10),
                unknown(24),
                zeros(8)
            ),
            "consumers",
        ),
        (
            22,
            1,
            "0001 74 00000000".to_owned(),
            format!("00000000 0035 {}", unknown(10)),
            "transactions",
        ),
        (
            19,
            0,
            format!("00000002 0001 61 {} 0001 78 {}", zeros(14), zeros(18)),
            "00000002 0001 61 0024 0001 78 002c".to_owned(),
            "x: topics cannot",
        ),
        (
            20,
            3,
            "00000001 0001 61 00000000".to_owned(),
            "00000000 00000001 0001 61 002c".to_owned(),
            "a: topics cannot",
        ),
    ] {
        let response = port.call(&request(key, version, &unhex(&body))).await;
        assert_eq!(response, Some(unhex(&expected)), "{key}");
        port.assert_logged(logged);
    }
    for (key, version, logged) in [
        (0, 2, "message format"),
        (0, 10, "not supported"),
        (11, 0, "not supported"),
    ] {
        assert_eq!(port.call(&request(key, version, &[])).await, None);
        port.assert_logged(logged);
    }
}
