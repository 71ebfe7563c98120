//! Tests with clients that attack both ports. The clients have all permissions, which is the worst
//! case.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use pyramid_e2e::many_cores;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::Reason;
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_runtime::net::{TcpConnect, channel};
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::process::{Child, Command};
use tokio::sync::{Mutex as AsyncMutex, mpsc};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::harness::{
    CLUSTER, DEADLINE, POLL_INTERVAL, Session, TestDir, append, object_ref, read, values,
};

const APPEND_PATH: &str = "/pyramid.v1.Writer/Append";
const READ_PATH: &str = "/pyramid.v1.Writer/Read";
const GET_STREAM: &str = "/pyramid.v1.Writer/GetStream";
const GET_INFO: &str = "/pyramid.v1.Admin/GetInfo";

/// The memory growth that an attack may cause. Without limits, each one would cause far more.
const RSS_GROWTH_KIB_MAX: u64 = 256 << 10;

/// The HTTP/2 error code `ENHANCE_YOUR_CALM`.
const ENHANCE_YOUR_CALM: [u8; 4] = [0, 0, 0, 11];

/// The HPACK encoding of `:status 200`.
const STATUS_200: u8 = 0x88;

fn has_calm_goaway(raw: &RawConnection) -> bool {
    raw.first(GOAWAY, 0)
        .is_some_and(|frame| frame.payload.get(4..8) == Some(&ENHANCE_YOUR_CALM))
}

/// Sends a request with one empty message and extra headers. Returns whether the status was 200.
async fn request_succeeds(raw: &mut RawConnection, path: &str, stream: u32, more: &[u8]) -> bool {
    let mut headers = call(path);
    headers.extend(more);
    let mut bytes = Vec::new();
    let mut parts = headers.chunks(16_000).enumerate().peekable();
    while let Some((number, part)) = parts.next() {
        let kind = if number == 0 { HEADERS } else { CONTINUATION };
        let flags = if parts.peek().is_none() {
            END_HEADERS
        } else {
            0
        };
        bytes.extend(frame(kind, flags, stream, part));
    }
    bytes.extend(frame(DATA, END_STREAM, stream, &message(&[])));
    raw.send(&bytes).await;
    let done = |raw: &RawConnection| {
        raw.is_closed()
            || raw.first(HEADERS, stream).is_some()
            || raw.first(RST_STREAM, stream).is_some()
    };
    raw.wait_until("a response", done).await;
    raw.first(HEADERS, stream)
        .is_some_and(|headers| headers.payload.first() == Some(&STATUS_200))
}

/// This test covers attack A17 of `docs/internals/security.md`: a client opens thousands of calls
/// and resets them immediately.
#[tokio::test(flavor = "multi_thread")]
async fn rapid_reset_closes_the_connection() {
    const RESETS: u32 = 50_000;
    let dir = TestDir::new();
    let process = WriterProcess::start(&dir).await;
    for (address, path) in [(&process.writer, APPEND_PATH), (&process.admin, GET_INFO)] {
        let resets = |from: u32, to: u32| -> Vec<u8> {
            let one = |number: u32| {
                let stream = 2 * number + 1;
                let mut bytes = frame(HEADERS, END_HEADERS, stream, &call(path));
                bytes.extend(frame(RST_STREAM, 0, stream, &[0, 0, 0, 8]));
                bytes
            };
            (from..to).flat_map(one).collect()
        };
        // A few resets are harmless.
        let mut raw = RawConnection::open(address, &[]).await;
        assert!(raw.send(&resets(0, 10)).await);
        raw.ping().await;
        assert!(!has_calm_goaway(&raw) && !raw.is_closed());

        let attack = async {
            let mut raw = RawConnection::open(address, &[]).await;
            for hundred in 0..RESETS / 100 {
                if !raw.send(&resets(hundred * 100, (hundred + 1) * 100)).await {
                    break;
                }
            }
            raw.wait_until("calm", has_calm_goaway).await;
            raw.wait_until_closed().await;
        };
        process.run_attack("rapid reset", attack).await;
    }
    process.check(RSS_GROWTH_KIB_MAX);
}

/// This test covers attack A17 of `docs/internals/security.md`: a client sends unbounded headers,
/// as one list or as a flood of frames.
#[tokio::test(flavor = "multi_thread")]
async fn header_size_and_frame_count_are_limited() {
    let dir = TestDir::new();
    let process = WriterProcess::start(&dir).await;
    for (address, path) in [(&process.writer, GET_STREAM), (&process.admin, GET_INFO)] {
        let long = |bytes: usize| header("x-long", &"x".repeat(bytes));
        let mut raw = RawConnection::open(address, &[]).await;
        assert!(
            request_succeeds(&mut raw, path, 1, &long(15_000)).await,
            "within the limit"
        );
        assert!(request_succeeds(&mut raw, path, 3, &[long(7_500), long(7_500)].concat()).await);
        let attack = async {
            for list in [long(17_000), long(200_000), long(100).repeat(1_000)] {
                let mut raw = RawConnection::open(address, &[]).await;
                assert!(
                    !request_succeeds(&mut raw, path, 1, &list).await,
                    "over the limit"
                );
            }
        };
        process.run_attack("long headers", attack).await;

        let attack = async {
            let mut raw = RawConnection::open(address, &[]).await;
            raw.send(&frame(HEADERS, 0, 1, &call(path))).await;
            let mut sent = 0;
            let one = frame(CONTINUATION, 0, 1, &long(1_000));
            while sent < 100_000 && raw.send(&one).await {
                sent += 1;
            }
            raw.wait_until_closed().await;
            assert!(sent < 100_000, "the frame limit closes the connection");
            let mut raw = RawConnection::open(address, &[]).await;
            raw.send(&frame(HEADERS, 0, 1, &call(path))).await;
            let mut sent = 0;
            while sent < 100_000 && raw.send(&frame(CONTINUATION, 0, 1, &[])).await {
                sent += 1;
            }
            raw.wait_until_closed().await;
            assert!(sent < 100_000, "empty frames count too");
        };
        process.run_attack("CONTINUATION flood", attack).await;
    }
    process.check(RSS_GROWTH_KIB_MAX);
}

/// This test covers attack A17 of `docs/internals/security.md`: a connection may have at most 4,096
/// concurrent calls.
#[tokio::test(flavor = "multi_thread")]
async fn calls_beyond_4096_per_connection_are_refused() {
    const CALLS_MAX: u32 = 4_096;
    const STEP: u32 = 64;
    let dir = TestDir::new();
    // The calls are charged 40 MiB, and their pool has 45 MiB.
    let process = WriterProcess::with_memory(&dir, "352MiB").await;
    let calls = |numbers: Range<u32>| -> Vec<u8> {
        let one = |number: u32| frame(HEADERS, END_HEADERS, 2 * number + 1, &call(APPEND_PATH));
        numbers.flat_map(one).collect()
    };
    let attack = async {
        let mut raw = RawConnection::open(&process.writer, &[]).await;
        // Each call starts a task. Thousands at once could delay the pings of all connections
        // beyond their timeout on a slow machine, so the calls are opened in steps.
        for end in (STEP..=CALLS_MAX).step_by(STEP as usize) {
            assert!(raw.send(&calls(end - STEP..end)).await);
            raw.wait_until("the calls start", |raw| raw.count(HEADERS) == end as usize)
                .await;
        }
        assert_eq!(raw.count(RST_STREAM), 0);
        assert!(raw.send(&calls(CALLS_MAX..CALLS_MAX + 100)).await);
        raw.wait_until("refusals", |raw| raw.count(RST_STREAM) == 100)
            .await;
        raw.ping().await;
        assert_eq!(raw.count(HEADERS), CALLS_MAX as usize);
        raw
    };
    let raw = process.run_attack("too many calls", attack).await;
    drop(raw);
    process.check(RSS_GROWTH_KIB_MAX);
}

/// This test covers attack A17 of `docs/internals/security.md`: a client sends thousands of tiny
/// calls at once, and keeps the connections whose tables they have grown.
#[tokio::test(flavor = "multi_thread")]
async fn bursts_of_calls_leave_little_memory_behind() {
    /// Unmetered, each connection would keep about 4 MiB.
    const CONNECTIONS: usize = 24;
    let dir = TestDir::new();
    let process = WriterProcess::start(&dir).await;
    // This is `POST http /` from HPACK's static table.
    let one = |number: u32| {
        frame(
            HEADERS,
            END_HEADERS | END_STREAM,
            2 * number + 1,
            &[0x83, 0x86, 0x84],
        )
    };
    let mut burst: Vec<u8> = (0..4_000).flat_map(one).collect();
    burst.extend(frame(PING, 0, 0, &[7; 8]));
    let attack = async {
        let mut connections = Vec::new();
        for _ in 0..CONNECTIONS {
            let mut raw = RawConnection::open(&process.writer, &[]).await;
            raw.send(&burst).await;
            raw.wait_until("the burst is read", |raw| {
                raw.count(PING) > 0 || raw.is_closed()
            })
            .await;
            connections.push(raw);
        }
        connections
    };
    let connections = process.run_attack("bursts of calls", attack).await;
    process.check(64 << 10);
    drop(connections);
}

/// This test covers attack A17 of `docs/internals/security.md`: a stalled reader pins only the data
/// that is in flight to it.
#[tokio::test(flavor = "multi_thread")]
async fn stalled_readers_do_not_block_other_clients() {
    let dir = TestDir::new();
    let mut process = WriterProcess::start(&dir).await;
    let mut session = Session::open(&mut process.calls).await;
    let value = "x".repeat(10_000);
    // This is less than a chunk, so all reads are served from the log.
    for _ in 0..6 {
        for _ in 0..100 {
            session.send(append("bystander", &[&value])).await;
        }
        for _ in 0..100 {
            session.response().await.unwrap();
        }
    }
    let mut request = Vec::new();
    prost::Message::encode(&read("bystander", 0), &mut request).unwrap();
    let calls = |count: u32| -> Vec<u8> {
        let one = |number: u32| {
            let stream = 2 * number + 1;
            let mut bytes = frame(HEADERS, END_HEADERS, stream, &call(READ_PATH));
            bytes.extend(frame(DATA, END_STREAM, stream, &message(&request)));
            bytes
        };
        (0..count).flat_map(one).collect()
    };
    let attack = async {
        let mut connections = Vec::new();
        for (window, count) in [(0, 1_000), (1, 32), (70_000, 32)] {
            let mut raw =
                RawConnection::open(&process.writer, &[(INITIAL_WINDOW_SIZE, window)]).await;
            assert!(raw.send(&calls(count)).await);
            raw.ping().await;
            let responded = usize::try_from(count).unwrap();
            raw.wait_until("all responses start", |raw| {
                raw.response_count() >= responded
            })
            .await;
            let data = if window == 0 { 0 } else { 1 };
            raw.wait_until("the window is filled", |raw| raw.count(DATA) >= data)
                .await;
            connections.push(raw);
        }
        connections
    };
    let connections = process.run_attack("slow readers", attack).await;
    let second = process.run_attack("slow readers stay", async {}).await;
    drop((connections, second));
    process.check(RSS_GROWTH_KIB_MAX);
}

/// This test covers attack A17 of `docs/internals/security.md`: a client sends maximum-size
/// requests without their last byte.
#[tokio::test(flavor = "multi_thread")]
async fn partial_requests_are_refused_and_use_only_received_bytes() {
    /// Together these calls would need 400 MiB.
    const CALLS: u32 = 100;
    let dir = TestDir::new();
    let process = WriterProcess::start(&dir).await;
    let half_requests = |path: &str| -> Vec<u8> {
        let one = |number: u32| {
            let stream = 2 * number + 1;
            let mut bytes = frame(HEADERS, END_HEADERS, stream, &call(path));
            // The length is 4 MiB, and one byte follows.
            bytes.extend(frame(DATA, 0, stream, &[0, 0, 0x40, 0, 0, 7]));
            bytes
        };
        (0..CALLS).flat_map(one).collect()
    };
    let attack = async {
        let mut short = RawConnection::open(&process.writer, &[]).await;
        assert!(short.send(&half_requests(GET_STREAM)).await);
        let calls = usize::try_from(CALLS).unwrap();
        short
            .wait_until("all are refused", |raw| raw.response_count() >= calls)
            .await;
        let mut appends = RawConnection::open(&process.writer, &[]).await;
        assert!(appends.send(&half_requests(APPEND_PATH)).await);
        // When the memory for calls is full, a connection without an authorized call is closed.
        let refused = |raw: &RawConnection| raw.count(DATA) >= calls || raw.is_closed();
        appends.wait_until("all are refused, too", refused).await;
        (short, appends)
    };
    let connections = process.run_attack("half requests", attack).await;
    process.check(64 << 10);
    drop(connections);
}

/// This test covers attack A17 of `docs/internals/security.md`: a client keeps calls open after a
/// large request.
#[tokio::test(flavor = "multi_thread")]
async fn open_calls_release_request_memory() {
    const CALLS: usize = 100;
    /// All calls together send 400 MB.
    const REQUEST_BYTES: usize = 4_000_000;
    let dir = TestDir::new();
    let process = WriterProcess::start(&dir).await;
    let records = vec![0; REQUEST_BYTES].into();
    let request = pb::AppendRequest {
        records,
        ..append(STREAM, &["x"])
    };
    let mut calls = WriterClient::new(channel(Arc::new(TcpConnect), &process.writer).unwrap());
    let attack = async {
        let mut sessions = Vec::new();
        for _ in 0..CALLS {
            let mut session = Session::open(&mut calls).await;
            let refused = session.append(request.clone()).await.unwrap_err();
            assert_eq!(refused.reason(), Reason::Invalid, "{refused:?}");
            sessions.push(session);
        }
        sessions
    };
    let sessions = process.run_attack("calls that stay open", attack).await;
    process.check(64 << 10);
    drop(sessions);
}

/// This test covers attack A17 of `docs/internals/security.md`: a client does not read its
/// responses, so the Writer stops reading requests.
#[tokio::test(flavor = "multi_thread")]
async fn unread_requests_stay_within_their_memory_share() {
    const CONNECTIONS: usize = 40;
    const CALLS: u32 = 15;
    /// Each call nearly fills its HTTP/2 window. All calls together send 140,000 KiB.
    const FRAMES: usize = 15;
    const FRAME_BYTES: usize = 16_000;
    /// The share is 30 MiB, and the allocator retains more.
    const SHARE_KIB_MAX: u64 = 100 << 10;
    let dir = TestDir::new();
    let process = WriterProcess::start(&dir).await;
    let mut refused = Vec::new();
    prost::Message::encode(&append("missing", &["x"]), &mut refused).unwrap();
    let refused = message(&refused);
    let each = |part: &dyn Fn(u32) -> Vec<u8>| -> Vec<u8> {
        (0..CALLS).flat_map(|number| part(2 * number + 1)).collect()
    };
    let calls = each(&|stream| {
        let prefix = frame(HEADERS, END_HEADERS, stream, &call(APPEND_PATH));
        [prefix, frame(DATA, 0, stream, &refused)].concat()
    });
    let more = each(&|stream| frame(DATA, 0, stream, &[0; FRAME_BYTES]).repeat(FRAMES));
    let attack = async {
        let mut connections = Vec::new();
        for _ in 0..CONNECTIONS {
            let mut raw = RawConnection::open(&process.writer, &[(INITIAL_WINDOW_SIZE, 0)]).await;
            // The Writer may close the connection at any time to free memory for the well-behaved
            // client.
            raw.send(&calls).await;
            let started = usize::try_from(CALLS).unwrap();
            let have_started =
                |raw: &RawConnection| raw.response_count() >= started || raw.is_closed();
            raw.wait_until("all calls have started", have_started).await;
            if raw.send(&more).await && raw.send(&frame(PING, 0, 0, &[7; 8])).await {
                let is_taken = |raw: &RawConnection| {
                    raw.count(PING) + raw.count(GOAWAY) > 0 || raw.is_closed()
                };
                raw.wait_until("all frames are processed", is_taken).await;
            }
            connections.push(raw);
        }
        connections
    };
    let connections = process
        .run_attack("requests that are not read", attack)
        .await;
    process
        .run_attack("requests that are not read stay", async {})
        .await;
    process.check(SHARE_KIB_MAX);
    drop(connections);
}

/// This test covers attack A19 of `docs/internals/security.md`: a client sends random bytes, from
/// the start of the connection or after a valid preface.
#[tokio::test(flavor = "multi_thread")]
async fn random_bytes_do_no_harm() {
    let dir = TestDir::new();
    let process = WriterProcess::start(&dir).await;
    let seed = 11;
    crate::print_stats(&format!("seed {seed}"));
    let mut random = StdRng::seed_from_u64(seed);
    for address in [&process.writer, &process.admin] {
        let attack = async {
            for number in 0..300 {
                let mut bytes = vec![0; random.random_range(1..4_096)];
                random.fill_bytes(&mut bytes);
                let mut raw = RawConnection::connect(address).await;
                let prefix: Vec<u8> = match number % 3 {
                    0 => vec![],
                    1 => [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat(),
                    // Send one frame of a random type with a valid header.
                    _ => {
                        let kind = random.random_range(0..12);
                        let flags = random.random();
                        let body = frame(kind, flags, random.random_range(0..4), &bytes);
                        bytes.clear();
                        [PREFACE, &frame(SETTINGS, 0, 0, &[]), &body].concat()
                    }
                };
                raw.send(&prefix).await;
                raw.send(&bytes).await;
                if number % 3 == 0 {
                    raw.wait_until_closed().await;
                }
            }
        };
        process.run_attack("random bytes", attack).await;
    }
    process.check(RSS_GROWTH_KIB_MAX);
}

/// The files that declare the services, one service each.
const WRITER_PROTO: &str = include_str!("../../../protocol/proto/pyramid/v1/writer.proto");
const ADMIN_PROTO: &str = include_str!("../../../protocol/proto/pyramid/v1/admin.proto");

/// Returns the paths of all methods in a .proto file, so that the tests miss none.
fn methods(proto: &str) -> Vec<String> {
    let named = |keyword| {
        proto.lines().filter_map(move |line| {
            let (name, _) = line
                .trim_start()
                .strip_prefix(keyword)?
                .split_once([' ', '('])?;
            Some(name.to_owned())
        })
    };
    let services: Vec<String> = named("service ").collect();
    let [service] = &services[..] else {
        panic!("one service: {services:?}")
    };
    named("rpc ")
        .map(|method| format!("/pyramid.v1.{service}/{method}"))
        .collect()
}

#[test]
fn attacked_methods_match_the_proto_files() {
    let writer = methods(WRITER_PROTO);
    let admin = methods(ADMIN_PROTO);
    for (all, known) in [
        (&writer, [APPEND_PATH, READ_PATH, GET_STREAM]),
        (
            &admin,
            [
                GET_INFO,
                "/pyramid.v1.Admin/GetStreamConfig",
                "/pyramid.v1.Admin/Adopt",
            ],
        ),
    ] {
        assert!(
            known.iter().all(|path| all.iter().any(|one| one == path)),
            "{all:?}"
        );
    }
    assert_eq!(writer.len(), WRITER_PROTO.matches(" returns (").count());
    assert_eq!(admin.len(), ADMIN_PROTO.matches(" returns (").count());
}

/// Returns a well-formed protobuf message with random field numbers and types, and edge values.
fn random_message(random: &mut StdRng, depth: u32) -> Vec<u8> {
    let mut bytes = Vec::new();
    for _ in 0..random.random_range(0..5) {
        let number: u8 = random.random_range(1..14);
        match random.random_range(0..8) {
            0 | 1 => {
                bytes.push(number << 3);
                let edges = [
                    0,
                    1,
                    2,
                    127,
                    128,
                    u64::from(u32::MAX),
                    1 << 53,
                    1 << 63,
                    u64::MAX,
                ];
                prost::encoding::encode_varint(
                    edges[random.random_range(0..edges.len())],
                    &mut bytes,
                );
            }
            2 => {
                bytes.push(number << 3 | 1);
                bytes.extend(random.random::<u64>().to_le_bytes());
            }
            3 => {
                bytes.push(number << 3 | 5);
                bytes.extend(random.random::<u32>().to_le_bytes());
            }
            kind => {
                let inner = match kind {
                    4 if depth > 0 => random_message(random, depth - 1),
                    5 => CLUSTER.to_vec(),
                    6 => [0xff, 0xfe].to_vec(),
                    _ => {
                        let texts = [
                            "",
                            "x",
                            "\0",
                            "\u{202e}",
                            "../x",
                            "spiffe://td/x",
                            &"y".repeat(600),
                        ];
                        texts[random.random_range(0..texts.len())]
                            .as_bytes()
                            .to_vec()
                    }
                };
                bytes.push(number << 3 | 2);
                prost::encoding::encode_varint(inner.len() as u64, &mut bytes);
                bytes.extend(inner);
            }
        }
    }
    bytes
}

/// This test covers attack A19 of `docs/internals/security.md`: a client sends random well-formed
/// messages to every method, one or more per call.
#[tokio::test(flavor = "multi_thread")]
async fn random_messages_on_every_method_do_no_harm() {
    const MESSAGES: u32 = 50;
    let dir = TestDir::new();
    let process = WriterProcess::start(&dir).await;
    let seed = 12;
    crate::print_stats(&format!("seed {seed}"));
    let mut random = StdRng::seed_from_u64(seed);
    let writer = methods(WRITER_PROTO)
        .into_iter()
        .map(|path| (&process.writer, path));
    let admin = methods(ADMIN_PROTO)
        .into_iter()
        .map(|path| (&process.admin, path));
    for (address, path) in writer.chain(admin) {
        let attack = async {
            let mut raw = RawConnection::open(address, &[]).await;
            for number in 0..MESSAGES {
                let stream = 2 * number + 1;
                let mut bytes = frame(HEADERS, END_HEADERS, stream, &call(&path));
                for _ in 0..random.random_range(1..4) {
                    let body = message(&random_message(&mut random, 3));
                    bytes.extend(frame(DATA, 0, stream, &body));
                }
                bytes.extend(frame(DATA, END_STREAM, stream, &[]));
                assert!(raw.send(&bytes).await, "{path} keeps the connection open");
            }
            let calls = usize::try_from(MESSAGES).unwrap();
            raw.wait_until("all calls get a response", |raw| {
                raw.response_count() >= calls
            })
            .await;
            assert!(!raw.is_closed(), "{path}");
        };
        let attack = async { timeout(2 * DEADLINE, attack).await.expect("in time") };
        if path.ends_with("/SetDrained") {
            // A message that happens to be valid stops appends, as it should.
            attack.await;
            process.undo_drain().await;
            process.run_attack(&path, async {}).await;
        } else {
            process.run_attack(&path, attack).await;
        }
    }
    process.check(RSS_GROWTH_KIB_MAX);
}

// The following fixture runs the real binary, which aborts on any panic, and a well-behaved client
// that uses it during attacks.

/// The stream that the well-behaved client uses.
const STREAM: &str = "bystander";

/// The minimum number of rounds that the well-behaved client completes during an attack.
const ROUNDS_MIN: u32 = 3;

/// A bootstrapped Writer process with a stream for the well-behaved client. Dropping it kills the
/// process.
struct WriterProcess {
    child: Child,
    errors: PathBuf,
    writer: String,
    admin: String,
    calls: WriterClient<Channel>,
    rss_before_kib: u64,
}

impl WriterProcess {
    async fn start(dir: &TestDir) -> Self {
        Self::with_memory(dir, "256MiB").await
    }

    async fn with_memory(dir: &TestDir, limit: &str) -> Self {
        let errors = dir.path().join("errors");
        let mut child = Command::from(dir.command(&["--max-memory-bytes", limit]))
            .env(
                "LD_PRELOAD",
                many_cores::build_library(dir.path()).await.unwrap(),
            )
            // Make glibc return large buffers to the OS, like the allocator of the release build.
            .env("MALLOC_MMAP_THRESHOLD_", "131072")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(std::fs::File::create(&errors).unwrap())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let ready = timeout(DEADLINE, lines.next_line())
            .await
            .expect("the Writer is ready in time");
        let ready = ready.unwrap().expect("the Writer prints its addresses");
        let address = |key: &str| -> String {
            let found = ready.split(' ').find_map(|word| word.strip_prefix(key));
            found
                .unwrap_or_else(|| panic!("{key} in {ready}"))
                .to_owned()
        };
        let writer = address("writer=");
        let admin = address("admin=");
        let to = |address: &str| channel(Arc::new(TcpConnect), address).unwrap();
        let mut operator = AdminClient::new(to(&admin));
        let cluster_id = bytes::Bytes::from(CLUSTER.to_vec());
        let request = pb::BootstrapRequest {
            cluster_id: cluster_id.clone(),
            ..Default::default()
        };
        operator.bootstrap(request).await.unwrap();
        let object = Some(object_ref("u", 1));
        let stream = pb::PutStream {
            object,
            name: STREAM.into(),
            ..Default::default()
        };
        let put = pb::PutStreamsRequest {
            cluster_id,
            streams: vec![stream],
        };
        operator.put_streams(put).await.unwrap();
        let mut calls = WriterClient::new(to(&writer));
        append_and_read(&mut calls).await;
        many_cores::check_threads(child.id().unwrap()).unwrap();
        let rss_before_kib = rss_kib(&child);
        Self {
            child,
            errors,
            writer,
            admin,
            calls,
            rss_before_kib,
        }
    }

    /// Runs an attack while a well-behaved client appends and reads, and checks that it still can
    /// afterwards.
    async fn run_attack<T>(&self, what: &str, attack: impl Future<Output = T>) -> T {
        let rounds = AtomicU32::new(0);
        let attacked = AtomicU32::new(0);
        let using = async {
            let mut calls = self.calls.clone();
            while attacked.load(Ordering::Relaxed) == 0
                || rounds.load(Ordering::Relaxed) < ROUNDS_MIN
            {
                append_and_read(&mut calls).await;
                rounds.fetch_add(1, Ordering::Relaxed);
                sleep(POLL_INTERVAL).await;
            }
            append_and_read(&mut calls).await;
        };
        let attack = async {
            let result = attack.await;
            attacked.store(1, Ordering::Relaxed);
            result
        };
        let (result, ()) = tokio::join!(attack, using);
        let rounds = rounds.into_inner();
        let grown_kib = self.rss_growth_kib();
        crate::print_stats(&format!(
            "{what}: {rounds} bystander rounds, memory grew by {grown_kib} KiB"
        ));
        result
    }

    async fn undo_drain(&self) {
        let mut operator = AdminClient::new(channel(Arc::new(TcpConnect), &self.admin).unwrap());
        let request = pb::SetDrainedRequest {
            cluster_id: CLUSTER.to_vec().into(),
            drained: false,
        };
        operator.set_drained(request).await.unwrap();
    }

    /// Returns the growth of the resident memory since before the first attack.
    fn rss_growth_kib(&self) -> u64 {
        rss_kib(&self.child).saturating_sub(self.rss_before_kib)
    }

    /// Asserts that the process is alive, has not panicked, and has grown by at most this much.
    fn check(mut self, grown_kib_max: u64) {
        let grown = self.rss_growth_kib();
        assert_eq!(
            self.child.try_wait().unwrap(),
            None,
            "{}",
            errors(&self.errors)
        );
        let errors = errors(&self.errors);
        assert!(!errors.contains("panicked"), "{errors}");
        assert!(grown <= grown_kib_max, "grown by {grown} KiB");
    }
}

fn errors(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap()
}

/// Appends one record and reads it.
async fn append_and_read(calls: &mut WriterClient<Channel>) {
    let once = async {
        let mut session = Session::open(calls).await;
        let offset = session
            .append(append(STREAM, &["x"]))
            .await
            .unwrap()
            .first_offset
            .unwrap();
        let mut items = calls.read(read(STREAM, offset)).await.unwrap().into_inner();
        while let Some(response) = items.message().await.unwrap() {
            if values(&response.item.unwrap()) == [(offset, "x".to_owned())] {
                return;
            }
        }
        panic!("the record is not read");
    };
    timeout(DEADLINE, once)
        .await
        .expect("appends and reads still work");
}

fn rss_kib(child: &Child) -> u64 {
    let status = format!(
        "/proc/{}/status",
        child.id().expect("the process is running")
    );
    let status = std::fs::read_to_string(status).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .unwrap();
    line.split_whitespace().next().unwrap().parse().unwrap()
}

// The following hand-written HTTP/2 client can violate the protocol.

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const CONTINUATION: u8 = 9;

const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

const INITIAL_WINDOW_SIZE: u16 = 4;

/// The HTTP/2 connection preface.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A received frame.
#[derive(Clone, Debug)]
struct Http2Frame {
    kind: u8,
    stream: u32,
    payload: Vec<u8>,
}

/// The received frames, and whether the server has closed the connection.
#[derive(Default)]
struct ReceivedFrames {
    frames: Vec<Http2Frame>,
    ended: bool,
}

/// A raw HTTP/2 connection. It answers the server's pings and does not record them, so that the
/// keepalive timeout does not close it on a slow machine.
struct RawConnection {
    io: Arc<AsyncMutex<OwnedWriteHalf>>,
    received: Arc<Mutex<ReceivedFrames>>,
    _tasks: JoinSet<()>,
}

impl RawConnection {
    /// Connects without sending anything.
    async fn connect(address: &str) -> Self {
        let stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let (mut from, io) = stream.into_split();
        let received = Arc::new(Mutex::new(ReceivedFrames::default()));
        let io = Arc::new(AsyncMutex::new(io));
        let mut tasks = JoinSet::new();
        // The reader must not wait for a blocked `send`, so another task answers the pings.
        let (pings, mut unanswered) = mpsc::channel::<Vec<u8>>(1);
        let to = Arc::clone(&io);
        tasks.spawn(async move {
            while let Some(payload) = unanswered.recv().await {
                // The reader notices a closed connection.
                drop(
                    to.lock()
                        .await
                        .write_all(&frame(PING, ACK, 0, &payload))
                        .await,
                );
            }
        });
        let shared = Arc::clone(&received);
        tasks.spawn(async move {
            let mut head = [0; 9];
            while from.read_exact(&mut head).await.is_ok() {
                let len =
                    usize::from(head[0]) << 16 | usize::from(head[1]) << 8 | usize::from(head[2]);
                let mut payload = vec![0; len];
                if from.read_exact(&mut payload).await.is_err() {
                    break;
                }
                if head[3] == PING && head[4] & ACK == 0 {
                    // The server has at most one ping in flight.
                    drop(pings.try_send(payload));
                    continue;
                }
                let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
                let frame = Http2Frame {
                    kind: head[3],
                    stream,
                    payload,
                };
                shared.lock().unwrap().frames.push(frame);
            }
            shared.lock().unwrap().ended = true;
        });
        Self {
            io,
            received,
            _tasks: tasks,
        }
    }

    /// Connects and sends the preface with these settings.
    async fn open(address: &str, settings: &[(u16, u32)]) -> Self {
        let mut raw = Self::connect(address).await;
        let mut payload = Vec::new();
        for (key, value) in settings {
            payload.extend(key.to_be_bytes());
            payload.extend(value.to_be_bytes());
        }
        let mut hello = PREFACE.to_vec();
        hello.extend(frame(SETTINGS, 0, 0, &payload));
        assert!(raw.send(&hello).await);
        raw
    }

    /// Returns whether the server accepted the bytes. It need not accept any after a GOAWAY.
    async fn send(&mut self, bytes: &[u8]) -> bool {
        if self.is_closed() {
            return false;
        }
        let Self { io, received, .. } = self;
        let is_closing = || {
            let received = received.lock().unwrap();
            received.ended || received.frames.iter().any(|frame| frame.kind == GOAWAY)
        };
        let closing = async {
            while !is_closing() {
                sleep(POLL_INTERVAL).await;
            }
        };
        let sending = async {
            tokio::select! {
                biased;
                sent = async { io.lock().await.write_all(bytes).await } => sent.is_ok(),
                () = closing => false,
            }
        };
        timeout(DEADLINE, sending).await.unwrap_or(false)
    }

    fn is_closed(&self) -> bool {
        self.received.lock().unwrap().ended
    }

    /// Returns the number of received frames of this type.
    fn count(&self, kind: u8) -> usize {
        self.received
            .lock()
            .unwrap()
            .frames
            .iter()
            .filter(|frame| frame.kind == kind)
            .count()
    }

    /// Returns the number of streams on which a response has started.
    fn response_count(&self) -> usize {
        let received = self.received.lock().unwrap();
        let started = received
            .frames
            .iter()
            .filter(|frame| [HEADERS, RST_STREAM].contains(&frame.kind));
        started
            .map(|frame| frame.stream)
            .collect::<BTreeSet<_>>()
            .len()
    }

    /// Returns the first received frame of this type on this stream.
    fn first(&self, kind: u8, stream: u32) -> Option<Http2Frame> {
        let received = self.received.lock().unwrap();
        received
            .frames
            .iter()
            .find(|frame| (frame.kind, frame.stream) == (kind, stream))
            .cloned()
    }

    /// Waits until the received frames satisfy a condition.
    async fn wait_until(&self, what: &str, condition: impl Fn(&Self) -> bool) {
        let seen = async {
            while !condition(self) {
                sleep(POLL_INTERVAL).await;
            }
        };
        let what = || format!("{what}: {:?}", self.received.lock().unwrap().frames);
        timeout(DEADLINE, seen)
            .await
            .unwrap_or_else(|_| panic!("{}", what()));
    }

    /// Waits until the server has closed the connection.
    async fn wait_until_closed(&self) {
        self.wait_until("closing the connection", Self::is_closed)
            .await;
    }

    /// Waits for a ping response, which proves that the server has processed all earlier frames.
    async fn ping(&mut self) {
        let before = self.count(PING);
        assert!(self.send(&frame(PING, 0, 0, &[7; 8])).await);
        self.wait_until("the ping response", |raw| raw.count(PING) > before)
            .await;
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let len = u32::try_from(payload.len()).unwrap().to_be_bytes();
    let mut bytes = vec![len[1], len[2], len[3], kind, flags];
    bytes.extend(stream.to_be_bytes());
    bytes.extend(payload);
    bytes
}

/// Encodes a header as an HPACK literal without indexing.
fn header(name: &str, value: &str) -> Vec<u8> {
    let mut bytes = vec![0];
    for text in [name, value] {
        // The length is an integer with a 7-bit prefix.
        let mut len = text.len();
        if len < 127 {
            bytes.push(u8::try_from(len).unwrap());
        } else {
            bytes.push(127);
            len -= 127;
            while len >= 128 {
                bytes.push(u8::try_from(len % 128).unwrap() | 128);
                len /= 128;
            }
            bytes.push(u8::try_from(len).unwrap());
        }
        bytes.extend(text.as_bytes());
    }
    bytes
}

/// Encodes the headers of a gRPC call.
fn call(path: &str) -> Vec<u8> {
    let headers = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", "writer"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    headers
        .iter()
        .flat_map(|(name, value)| header(name, value))
        .collect()
}

/// Adds the gRPC length prefix to a message.
fn message(bytes: &[u8]) -> Vec<u8> {
    let mut framed = vec![0];
    framed.extend(u32::try_from(bytes.len()).unwrap().to_be_bytes());
    framed.extend(bytes);
    framed
}
