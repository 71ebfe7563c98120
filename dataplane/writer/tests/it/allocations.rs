//! Counts what requests allocate, for every method and every field in the `.proto` files.
//!
//! The allocator counts per thread. The Writer and its clients all run on the thread of the test, and
//! requests are encoded before the count starts.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use allocation_counter::measure;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, StreamBody};
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use pyramid_protocol::bounds::{
    DECODERS, FIELD_BYTES_MAX, Field, Kind, METHODS, Schema, WHOLE_MESSAGE,
};
use pyramid_protocol::limits::{ERASURE_SELECTORS_MAX, SUBSCRIPTION_STREAMS_MAX};
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal, append_response, attach_response};
use pyramid_runtime::net::channel;
use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::codegen::http::{Request, Response};
use tonic::transport::Channel;

use crate::authorization::{TENANT_A, TENANT_B, permissions};
use crate::harness::{OPERATOR, TenantConnector, Writer, append, subscription};
use crate::machine::Machine;
use crate::ops::scrape;

const APPEND: &str = "/pyramid.v1.Writer/Append";
const ATTACH: &str = "/pyramid.v1.Writer/Attach";

/// What both ends of a connection may allocate for a call: their buffers and the receive window.
const TRANSPORT_BYTES: u64 = 768 << 10;

/// The paused clock advances only when the Writer has nothing left to do.
const SETTLE_TIME: Duration = Duration::from_millis(100);

pub(crate) fn delimited(number: u32, content: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_key(number, WireType::LengthDelimited, &mut bytes);
    encode_varint(content.len() as u64, &mut bytes);
    bytes.extend_from_slice(content);
    bytes
}

/// Encodes the shortest value of a field.
fn empty(field: &Field) -> Vec<u8> {
    let Kind::Number(wire_type) = field.kind else {
        return delimited(field.number, &[]);
    };
    let mut bytes = Vec::new();
    encode_key(field.number, wire_type, &mut bytes);
    let len = match wire_type {
        WireType::ThirtyTwoBit => 4,
        WireType::SixtyFourBit => 8,
        WireType::Varint
        | WireType::LengthDelimited
        | WireType::StartGroup
        | WireType::EndGroup => 1,
    };
    bytes.resize(bytes.len() + len, 0);
    bytes
}

/// Returns named messages, in each of which one count or length is `excess` above its bound. The
/// enclosing lists repeat it, up to 32 KiB.
fn worst_cases(schema: &Schema, excess: usize) -> Vec<(String, Vec<u8>)> {
    let mut cases = Vec::new();
    for field in schema.fields {
        let is_list = field.count_max > 1;
        let count = field.count_max + if is_list { excess } else { excess.min(1) };
        cases.push((format!("{} count", field.name), empty(field).repeat(count)));
        let contents = match field.kind {
            Kind::Number(_) | Kind::Bytes(WHOLE_MESSAGE) => Vec::new(),
            Kind::Text(len) | Kind::Bytes(len) => {
                vec![("length".to_owned(), vec![1; len + excess])]
            }
            Kind::Message(inner) => worst_cases(inner, excess),
        };
        for (name, content) in contents {
            let one = delimited(field.number, &content);
            let count = ((32 << 10) / one.len()).clamp(1, field.count_max.min(256));
            cases.push((format!("{} {name}", field.name), one.repeat(count)));
        }
    }
    cases
}

#[test]
fn every_served_method_has_bounds() {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../protocol/proto/pyramid/v1");
    let mut declared = BTreeSet::new();
    for file in std::fs::read_dir(dir).unwrap() {
        let text = std::fs::read_to_string(file.unwrap().path()).unwrap();
        let mut service = "";
        for line in text.lines() {
            match line.trim().split([' ', '(']).collect::<Vec<_>>()[..] {
                ["service", name, ..] => service = name,
                ["rpc", name, ..] => declared.extend([format!("/pyramid.v1.{service}/{name}")]),
                _ => {}
            }
        }
    }
    let bounded = METHODS.iter().map(|(path, _)| *path);
    let expected = bounded
        .chain(["/pyramid.v1.Consumer/Push"])
        .map(str::to_owned);
    assert_eq!(declared, expected.collect());
}

#[test]
fn every_field_is_refused_just_above_its_bound() {
    for (path, schema) in METHODS {
        for (name, request) in worst_cases(schema, 1) {
            let refusal = schema.check(&request).expect_err(&name);
            assert!(
                refusal.message.contains(" too "),
                "{path} {name}: {refusal:?}"
            );
        }
    }
}

#[test]
fn decoding_allocates_no_more_than_the_check_returns() {
    /// The outermost struct, which only this test puts on the heap.
    const STRUCT_BYTES: u64 = 512;
    let others = (0..128)
        .map(|key| (key.to_string(), "1".to_owned()))
        .collect();
    let cursor = pb::CursorUpdate {
        others,
        ..Default::default()
    };
    for ((path, schema), decode) in METHODS.iter().zip(DECODERS) {
        let mut cases = worst_cases(schema, 0);
        if *path == APPEND {
            cases.push((
                "distinct keys".to_owned(),
                delimited(8, &cursor.encode_to_vec()),
            ));
        }
        for (name, request) in cases {
            let charged = schema.check(&request).expect(&name) as u64 + STRUCT_BYTES;
            assert!(request.len() <= schema.encoded_len_max(), "{path} {name}");
            let request = Bytes::from(request);
            let shared = request.clone();
            let mut decoded = None;
            let used = measure(|| decoded = decode(shared));
            assert!(decoded.is_some(), "{path} {name}");
            // A growing list has its old half as well.
            assert!(
                used.bytes_current <= charged.cast_signed() && used.bytes_max <= charged * 3 / 2,
                "{path} {name}: {charged} bytes are charged for {used:?}"
            );
        }
    }
}

/// A Writer on which [`TENANT_A`] may use stream `a/s` and subscription `a/sub`.
struct Fixture {
    writer: Writer,
    tenants: TenantConnector,
    _machine: Machine,
    runtime: Runtime,
}

impl Fixture {
    fn start() -> Self {
        let runtime = Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()
            .unwrap();
        let (machine, writer, tenants) = runtime.block_on(async {
            let machine = Machine::new(&[]);
            let (mut writer, tenants) = machine
                .bootstrap_with_tenants(machine.dir.config(&[]))
                .await;
            writer
                .put_permissions("a/s", permissions(&[TENANT_A], &[TENANT_A], &[]))
                .await;
            let put = pb::PutSubscription {
                service_accounts: vec![TENANT_A.to_owned()],
                ..subscription("a/sub", 1, &["a/s"])
            };
            writer.put_subscription(put).await.unwrap();
            // The log allocates its spare segments in the background.
            sleep(Duration::from_secs(5)).await;
            (machine, writer, tenants)
        });
        Self {
            writer,
            tenants,
            _machine: machine,
            runtime,
        }
    }

    fn connect(&self, identity: &str, path: &str) -> Channel {
        let _runtime = self.runtime.enter();
        let [writer, admin] = self.tenants.ports_for(identity);
        let port = if path.contains(".Admin/") {
            admin
        } else {
            writer
        };
        channel(Arc::new(port), "in-memory:1").unwrap()
    }

    /// Makes a call. Returns the peak of its memory, and its responses unless the call was refused.
    fn call(
        &self,
        channel: &Channel,
        path: &str,
        requests: &[Vec<u8>],
    ) -> (u64, Result<Vec<Bytes>, Refusal>) {
        // Freeing the requests during the count would hide as many allocated bytes.
        let requests = framed(requests);
        let body = Body::new(Full::new(requests.clone()));
        let call = async {
            let mut response = open(channel.clone(), path, body).await;
            if let Some(status) = Status::from_header_map(response.headers()) {
                return Err(Refusal::from_status(&status));
            }
            Ok(receive(&mut response).await)
        };
        let mut result = None;
        let used = measure(|| result = Some(self.runtime.block_on(call)));
        (used.bytes_max, result.unwrap())
    }

    /// Returns what the tenant of [`TENANT_A`] is charged in all pools.
    fn charged_bytes(&self) -> i64 {
        let all = self.runtime.block_on(scrape(&self.writer));
        let used = all.iter().filter(|(name, _)| {
            name.starts_with("tenant_used_bytes") && name.contains("tenant=\"a\"")
        });
        used.map(|(_, bytes)| *bytes as i64).sum()
    }

    fn stop(self) {
        self.runtime.block_on(self.writer.stop());
    }
}

pub(crate) fn framed(requests: &[Vec<u8>]) -> Bytes {
    let mut bytes = Vec::new();
    for request in requests {
        bytes.push(0);
        bytes.extend((request.len() as u32).to_be_bytes());
        bytes.extend_from_slice(request);
    }
    bytes.into()
}

pub(crate) async fn open(mut channel: Channel, path: &str, body: Body) -> Response<Body> {
    let request = Request::post(path).header("content-type", "application/grpc");
    poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
    channel.call(request.body(body).unwrap()).await.expect(path)
}

/// Returns the responses that arrive without a long pause.
pub(crate) async fn receive(response: &mut Response<Body>) -> Vec<Bytes> {
    let mut data = Vec::new();
    while let Ok(Some(Ok(frame))) = timeout(SETTLE_TIME, response.body_mut().frame()).await {
        data.extend_from_slice(&frame.into_data().unwrap_or_default());
    }
    let mut rest = Bytes::from(data);
    let mut messages = Vec::new();
    while let [_, a, b, c, d, ..] = rest[..] {
        let len = u32::from_be_bytes([a, b, c, d]) as usize;
        messages.push(rest.split_to(5 + len).slice(5..));
    }
    messages
}

/// Without bounds, each list of 150,000 empty texts or messages would take at least 6 MB.
#[test]
fn no_call_allocates_much_more_than_its_charge() {
    let fixture = Fixture::start();
    for (service, identity) in [(".Writer/", TENANT_A), (".Admin/", OPERATOR)] {
        for (path, schema) in METHODS.iter().filter(|(path, _)| path.contains(service)) {
            let channel = fixture.connect(identity, path);
            for (name, request) in [0, 150_000]
                .into_iter()
                .flat_map(|it| worst_cases(schema, it))
            {
                let charged = (request.len() + schema.check(&request).unwrap_or(0)) as u64;
                let (peak, _) = fixture.call(&channel, path, &[request]);
                assert!(
                    peak <= 2 * charged + TRANSPORT_BYTES,
                    "{path} {name}: {peak} for {charged}"
                );
            }
        }
    }
    let path = "/pyramid.v1.Writer/Unknown";
    let (_, result) = fixture.call(&fixture.connect(TENANT_A, path), path, &[]);
    assert_eq!(result.unwrap_err().reason(), Reason::Unimplemented);
    fixture.stop();
}

/// The generated requests are refused before their keys are digested and stored.
#[test]
fn valid_erasure_allocates_little_more_than_its_charge() {
    let mut fixture = Fixture::start();
    let end = fixture.runtime.block_on(async {
        let granted = pb::StreamPermissions {
            erasers: vec![TENANT_A.into()],
            ..Default::default()
        };
        fixture.writer.put_permissions("a/e", granted).await;
        fixture.writer.append("a/e", &["x"]).await;
        fixture.writer.position("a/e", 1).await
    });
    let keys = (0..ERASURE_SELECTORS_MAX).map(|it| Bytes::from(format!("{it:0200}")));
    let request = pb::EraseRequest {
        stream: "a/e".to_owned(),
        end: Some(end),
        keys: keys.collect(),
        ..Default::default()
    }
    .encode_to_vec();
    let (path, schema) = METHODS.iter().find(|it| it.0.ends_with("/Erase")).unwrap();
    let charged = (request.len() + schema.check(&request).unwrap()) as u64;
    // Without an archiver, the erasure takes effect but is not acknowledged.
    let (peak, _) = fixture.call(&fixture.connect(TENANT_A, path), path, &[request]);
    assert!(
        peak <= 2 * charged + TRANSPORT_BYTES,
        "{peak} for {charged}"
    );
    let info = fixture.runtime.block_on(fixture.writer.info("a/e"));
    assert_eq!(info.erasure.unwrap().pending_count, 1);
    fixture.stop();
}

fn hello(pod: String, claim: &str, claim_count: usize) -> Vec<u8> {
    let claim = pb::LeaseClaim {
        stream: claim.to_owned(),
        ..Default::default()
    };
    let hello = pb::AttachHello {
        subscription: "a/sub".to_owned(),
        pod,
        leases: vec![claim; claim_count],
        ..Default::default()
    };
    delimited(1, &hello.encode_to_vec())
}

/// Returns the reason in a response of a session, or `Unspecified` if it is no refusal.
fn reason(path: &str, response: &[u8]) -> Reason {
    if path == APPEND {
        let result = pb::AppendResponse::decode(response).unwrap().result;
        if let Some(append_response::Result::Refused(refusal)) = result {
            return refusal.reason();
        }
    } else if let Some(attach_response::Message::Refused(refusal)) =
        pb::AttachResponse::decode(response).unwrap().message
    {
        return refusal.reason();
    }
    Reason::Unspecified
}

#[test]
fn large_request_without_permission_is_not_buffered() {
    use Reason::{Denied, Invalid, NotFound, Unspecified};

    let fixture = Fixture::start();
    let records = delimited(3, &vec![0; 4_000_000]);
    let large = |stream: &str| [delimited(1, stream.as_bytes()), records.clone()].concat();
    let small = append("a/s", &["x"]).encode_to_vec();
    let claims = |len| hello("p".to_owned(), &"x".repeat(len), SUBSCRIPTION_STREAMS_MAX);
    let cases = [
        (TENANT_B, APPEND, vec![large("a/s")], vec![NotFound]),
        (TENANT_B, APPEND, vec![records.clone()], vec![Invalid]),
        (TENANT_B, ATTACH, vec![claims(4_000)], vec![NotFound]),
        (
            TENANT_B,
            ATTACH,
            vec![delimited(2, &records)],
            vec![Invalid],
        ),
        (
            TENANT_B,
            "/pyramid.v1.Writer/GetStream",
            vec![delimited(9, &records[..1_000_000])],
            vec![Invalid],
        ),
        (
            TENANT_B,
            "/pyramid.v1.Admin/PutStreams",
            vec![records.clone()],
            vec![Denied],
        ),
        (
            TENANT_A,
            APPEND,
            vec![large("b/s"), small],
            vec![NotFound, Unspecified],
        ),
        (TENANT_A, ATTACH, vec![claims(20)], vec![Unspecified]),
    ];
    for (identity, path, requests, expected) in cases {
        let (peak, result) = fixture.call(&fixture.connect(identity, path), path, &requests);
        let reasons = match result {
            Ok(responses) => responses.iter().map(|it| reason(path, it)).collect(),
            Err(refusal) => vec![refusal.reason()],
        };
        assert!(
            reasons.starts_with(&expected),
            "{identity} {path}: {reasons:?}"
        );
        assert!(peak <= TRANSPORT_BYTES, "{identity} {path}: {peak}");
    }
    fixture.stop();
}

#[test]
fn attached_pushers_retain_little_more_than_their_charge() {
    let mut fixture = Fixture::start();
    let names: Vec<_> = (0..64).map(|number| format!("a/s{number}")).collect();
    fixture.runtime.block_on(async {
        for name in &names {
            let granted = permissions(&[], &[TENANT_A], &[]);
            fixture.writer.put_permissions(name, granted).await;
        }
        let put = pb::PutSubscription {
            service_accounts: vec![TENANT_A.to_owned()],
            streams: names.clone(),
            mode: pb::DeliveryMode::Broadcast.into(),
            ..subscription("a/sub", 2, &[])
        };
        fixture.writer.put_subscription(put).await.unwrap();
    });
    let longest = |number: usize| format!("{number:x<FIELD_BYTES_MAX$}");
    let streams = names.into_iter().map(|stream| pb::StreamReport {
        stream,
        message: longest(0),
        ..Default::default()
    });
    let report = pb::AttachReport {
        streams: streams.collect(),
        append_error: longest(0),
        probe_error: longest(0),
        ..Default::default()
    };
    let report = delimited(2, &report.encode_to_vec());
    let bodies: Vec<_> = (0..20)
        .map(|pod| framed(&[hello(longest(pod), &longest(0), 16), report.clone()]))
        .collect();
    let channel = fixture.connect(TENANT_A, ATTACH);
    let charged_before = fixture.charged_bytes();
    let check = |retained: i64| {
        let charged = fixture.charged_bytes() - charged_before;
        assert!(
            retained <= charged * 5 / 4 + TRANSPORT_BYTES.cast_signed(),
            "{retained} for {charged}"
        );
    };
    let mut calls = Vec::new();
    let attach = async {
        for body in &bodies {
            let (stay, left) = tokio::sync::oneshot::channel::<()>();
            let end = stream::once(left).map(|_| Err(Status::aborted("the Pod is gone")));
            let frames = stream::iter([Ok(Frame::data(body.clone()))]).chain(end);
            let mut call = open(channel.clone(), ATTACH, Body::new(StreamBody::new(frames))).await;
            let responses = receive(&mut call).await;
            assert_eq!(
                reason(ATTACH, responses.last().unwrap()),
                Reason::Unspecified
            );
            calls.push((stay, call));
        }
    };
    let attached = measure(|| fixture.runtime.block_on(attach));
    check(attached.bytes_current);
    let vanish = async {
        drop(calls);
        sleep(SETTLE_TIME).await;
    };
    let vanished = measure(|| fixture.runtime.block_on(vanish));
    check(attached.bytes_current + vanished.bytes_current);
    fixture.stop();
}
