//! Tests against a real server: each fault behaves as documented, and other traffic is unchanged.
//!
//! The `s3` suite checks the error responses and resets, together with how the clients treat them.

use http::{Method, StatusCode};

use super::*;
use crate::seaweed::signed::Request;
use crate::seaweed::{Credentials, Seaweed};

/// The object size, which exceeds a single socket read.
const OBJECT_LEN: usize = 300_000;

struct ProxyFixture {
    server: &'static Seaweed,
    proxy: FaultProxy,
    object: String,
}

type HttpResult = anyhow::Result<(StatusCode, Vec<u8>)>;

impl ProxyFixture {
    /// Starts a proxy and stores an object with [`content`].
    async fn new() -> Self {
        let server = Seaweed::shared().await.unwrap();
        let proxy = FaultProxy::start(server.address(), 7).await.unwrap();
        let object = format!("/{}/object", server.new_bucket().await.unwrap());
        let env = Self {
            server,
            proxy,
            object,
        };
        let put = Request::new(Method::PUT, env.object.clone()).body(content());
        assert_eq!(server.send(put).await.unwrap().0, StatusCode::OK);
        env
    }

    async fn send(&self, request: Request) -> HttpResult {
        let (status, body) = request
            .send(self.proxy.address(), &Credentials::admin())
            .await?;
        Ok((status, body.to_vec()))
    }

    async fn get(&self) -> HttpResult {
        self.send(Request::new(Method::GET, self.object.clone()))
            .await
    }

    fn put(&self, name: &str) -> Request {
        Request::new(Method::PUT, format!("{}-{name}", self.object))
            .header("if-none-match", "*")
            .body(content())
    }

    /// Reads an object directly from the server.
    async fn read_from_server(&self, name: &str) -> Option<Vec<u8>> {
        let get = Request::new(Method::GET, format!("{}-{name}", self.object));
        let (status, body) = self.server.send(get).await.unwrap();
        (status == StatusCode::OK).then(|| body.to_vec())
    }

    fn injected_count(&self, fault: Fault) -> u64 {
        self.proxy
            .injected_faults()
            .get(&fault)
            .copied()
            .unwrap_or(0)
    }
}

fn content() -> Bytes {
    (0..OBJECT_LEN)
        .map(|index| u8::try_from(index % 251).unwrap())
        .collect::<Vec<u8>>()
        .into()
}

fn flipped_bits(one: &[u8], other: &[u8]) -> u32 {
    assert_eq!(one.len(), other.len());
    one.iter()
        .zip(other)
        .map(|(one, other)| (one ^ other).count_ones())
        .sum()
}

#[tokio::test]
async fn traffic_without_faults_is_forwarded_and_counted() {
    let env = ProxyFixture::new().await;
    assert_eq!(env.send(env.put("a")).await.unwrap().0, StatusCode::OK);
    assert_eq!(
        env.get().await.unwrap(),
        (StatusCode::OK, content().to_vec())
    );
    assert_eq!(env.read_from_server("a").await.unwrap(), content());
    let expected = BTreeMap::from([(S3Operation::Put, 1), (S3Operation::Get, 1)]);
    assert_eq!(env.proxy.requests(), expected);
    assert_eq!(env.proxy.injected_faults(), BTreeMap::new());
}

#[tokio::test]
async fn bodies_are_cut_flipped_and_slowed() {
    let env = ProxyFixture::new().await;
    env.proxy.fail_next(S3Operation::Get, Fault::TruncateBody);
    assert!(env.get().await.is_err());
    env.proxy
        .fail_next(S3Operation::Get, Fault::CorruptResponse);
    assert_eq!(flipped_bits(&env.get().await.unwrap().1, &content()), 1);
    env.proxy.fail_next(S3Operation::Get, Fault::SlowBody);
    let start = tokio::time::Instant::now();
    assert_eq!(env.get().await.unwrap().1, content());
    assert!(
        start.elapsed() >= Duration::from_millis(450),
        "{:?}",
        start.elapsed()
    );
    for fault in [Fault::TruncateBody, Fault::CorruptResponse, Fault::SlowBody] {
        assert_eq!(env.injected_count(fault), 1, "{fault:?}");
    }
}

#[tokio::test]
async fn corrupted_put_is_stored_unless_checksummed() {
    let env = ProxyFixture::new().await;
    env.proxy.fail_next(S3Operation::Put, Fault::CorruptRequest);
    assert_eq!(env.send(env.put("a")).await.unwrap().0, StatusCode::OK);
    assert_eq!(
        flipped_bits(&env.read_from_server("a").await.unwrap(), &content()),
        1
    );

    // The header is the MD5 of the content in base64.
    let checked = || {
        env.put("b")
            .header("content-md5", "NPrfKXWDTpo1fsQdPm3wZw==")
    };
    env.proxy.fail_next(S3Operation::Put, Fault::CorruptRequest);
    assert_eq!(
        env.send(checked()).await.unwrap().0,
        StatusCode::BAD_REQUEST
    );
    assert_eq!(
        (
            env.read_from_server("b").await,
            env.injected_count(Fault::CorruptRequest)
        ),
        (None, 2)
    );
    assert_eq!(env.send(checked()).await.unwrap().0, StatusCode::OK);
    assert_eq!(env.read_from_server("b").await.unwrap(), content());
}

#[tokio::test]
async fn connections_are_refused_until_accepted_again() {
    let env = ProxyFixture::new().await;
    env.proxy.refuse_connections().await;
    assert!(env.get().await.is_err());
    env.proxy.accept_connections().await.unwrap();
    assert_eq!(env.get().await.unwrap().0, StatusCode::OK);
}

#[tokio::test]
async fn held_request_blocks_all_later_requests() {
    let env = ProxyFixture::new().await;
    for (side, stored) in [(HoldPoint::Before, false), (HoldPoint::After, true)] {
        let name = format!("{side:?}");
        env.proxy.hold_at(2, side);
        assert_eq!(env.get().await.unwrap().0, StatusCode::OK);
        tokio::select! {
            response = env.send(env.put(&name)) => panic!("{response:?}"),
            () = env.proxy.wait_until_held() => {}
        }
        assert_eq!(
            env.read_from_server(&name).await.is_some(),
            stored,
            "{side:?}"
        );
        let later = tokio::time::timeout(Duration::from_millis(100), env.get()).await;
        assert!(later.is_err(), "{later:?}");
        env.proxy.release();
        assert_eq!(env.get().await.unwrap().0, StatusCode::OK);
    }
}

#[tokio::test]
async fn only_matching_requests_are_held() {
    let env = ProxyFixture::new().await;
    env.proxy.hold_next(
        S3Operation::Put,
        |path| path.ends_with("held"),
        HoldPoint::Before,
    );
    let get = Request::new(Method::GET, format!("{}-held", env.object));
    assert_eq!(env.send(get).await.unwrap().0, StatusCode::NOT_FOUND);
    assert_eq!(env.send(env.put("other")).await.unwrap().0, StatusCode::OK);
    tokio::select! {
        response = env.send(env.put("held")) => panic!("{response:?}"),
        () = env.proxy.wait_until_held() => {}
    }
    assert_eq!(env.get().await.unwrap().0, StatusCode::OK);
}

#[tokio::test]
async fn other_requests_proceed_while_puts_are_held() {
    let env = ProxyFixture::new().await;
    env.proxy
        .hold_call_at(S3Operation::Put, 1, HoldPoint::After);
    assert_eq!(env.get().await.unwrap().0, StatusCode::OK);
    tokio::select! {
        response = env.send(env.put("held")) => panic!("{response:?}"),
        () = env.proxy.wait_until_held() => {}
    }
    assert_eq!(env.get().await.unwrap().0, StatusCode::OK);
}

#[tokio::test]
async fn random_faults_follow_the_configured_rate() {
    let env = ProxyFixture::new().await;
    env.proxy
        .fail_at_random(300, &[Fault::SlowDown, Fault::Conflict]);
    let mut slowed = 0;
    for _ in 0..100 {
        slowed += u64::from(env.get().await.unwrap().0 == StatusCode::SERVICE_UNAVAILABLE);
    }
    assert!((15..45).contains(&slowed), "{slowed}");
    assert_eq!(
        env.proxy.injected_faults(),
        BTreeMap::from([(Fault::SlowDown, slowed)])
    );
    env.proxy.clear_random_faults();
    for _ in 0..20 {
        assert_eq!(env.get().await.unwrap().0, StatusCode::OK);
    }
}
