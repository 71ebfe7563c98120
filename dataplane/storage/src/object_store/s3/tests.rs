//! Tests the requests that the S3 store sends and its handling of canned responses.

use std::{fs, path::Path};

use sha2::{Digest, Sha256};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    sync::{mpsc, watch},
    task::{JoinSet, spawn_blocking},
    time::advance,
};

use super::*;
use crate::{
    object_store::{StoreOptions, StoreSettings},
    probe::check_access,
    test_server::{CannedResponse, RecordedRequest, TestCa, TestServer, unresolvable_host},
};

const ACCESS_KEY_ID: &str = "AKIATESTTESTTEST";
const SECRET: &str = "secretsecretsecretsecret";
const ETAG: &str = "\"0123456789abcdef\"";

fn key(text: &str) -> ObjectKey {
    text.parse().unwrap()
}

fn credentials() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    write_credentials(dir.path(), ACCESS_KEY_ID, SECRET);
    dir
}

fn write_credentials(directory: &Path, access: &str, secret: &str) {
    fs::write(directory.join("accessKeyId"), access).unwrap();
    fs::write(directory.join("secretAccessKey"), secret).unwrap();
}

async fn expire_cached_credentials() {
    tokio::time::pause();
    advance(Duration::from_secs(1)).await;
    tokio::time::resume();
}

fn settings(endpoint: &str, credentials: &Path, ca_file: Option<&Path>) -> BucketSettings {
    let options = StoreOptions {
        endpoint: Some(endpoint.to_owned()),
        region: None,
        ca_file: ca_file.map(Path::to_owned),
        credentials_dir: Some(credentials.to_owned()),
    };
    BucketSettings::s3("chunks", options).unwrap()
}

/// Starts a test server with the given handler and opens a store on it.
async fn store(
    respond: impl Fn(&RecordedRequest) -> CannedResponse + Send + Sync + 'static,
) -> (S3Store, TestServer, tempfile::TempDir) {
    let server = TestServer::start(respond).await;
    let keys = credentials();
    let store = S3Store::open(&settings(&server.url(), keys.path(), None))
        .await
        .unwrap();
    (store, server, keys)
}

fn put_ok_reply() -> CannedResponse {
    CannedResponse::new(200, "").with_header("etag", ETAG)
}

/// Asserts that the error leaks no credentials, and returns its message.
fn text(error: &Error) -> String {
    for text in [error.to_string(), format!("{error:?}")] {
        assert!(
            !text.contains(SECRET) && !text.contains(ACCESS_KEY_ID),
            "{text}"
        );
        assert!(!text.contains("Signature="), "{text}");
    }
    error.to_string()
}

#[tokio::test]
async fn expiring_object_is_stored_and_reported() {
    let rule = r#"expiry-date="Sun, 23 Dec 2035 00:00:00 GMT", rule-id="old""#;
    for (header, expected) in [("NotImplemented", false), (rule, true)] {
        let (store, _server, _keys) =
            store(move |_| put_ok_reply().with_header("x-amz-expiration", header)).await;
        let body = Bytes::from_static(b"the body");
        store.put(&key("a"), body, Condition::None).await.unwrap();
        let has_logged = store.has_logged_expiration.load(Ordering::Relaxed);
        assert_eq!(has_logged, expected, "{header}");
    }
}

#[tokio::test]
async fn version_id_shows_that_the_bucket_keeps_versions() {
    for (id, expected) in [("null", false), ("3HL4kqtJlcpXroDTDmJ", true)] {
        let (store, _server, _keys) =
            store(move |_| put_ok_reply().with_header("x-amz-version-id", id)).await;
        let body = Bytes::from_static(b"the body");
        store.put(&key("a"), body, Condition::None).await.unwrap();
        assert_eq!(store.keeps_versions(), expected, "{id}");
    }
}

#[tokio::test]
async fn put_sends_condition_and_signed_checksum() {
    let (store, server, _keys) = store(|_| put_ok_reply()).await;
    let version = Version::new(ETAG);
    let body = Bytes::from_static(b"the body");
    for condition in [
        Condition::None,
        Condition::Absent,
        Condition::Unchanged(Version::new("\"before\"")),
    ] {
        assert_eq!(
            store.put(&key("dev/a.pyc"), body.clone(), condition).await,
            Ok(version.clone())
        );
    }
    let received = server.requests();
    let sent = |header| {
        received
            .iter()
            .map(|one| one.header(header))
            .collect::<Vec<_>>()
    };
    assert_eq!(sent("if-none-match"), [None, Some("*"), None]);
    assert_eq!(sent("if-match"), [None, None, Some("\"before\"")]);
    let sha256 = hex::encode(Sha256::digest(&body));
    for one in &received {
        assert_eq!((one.method.as_str(), &one.body), ("PUT", &body));
        assert_eq!(
            one.target.split('?').next(),
            Some("/chunks/dev/a.pyc"),
            "path style"
        );
        assert_eq!(one.header("x-amz-content-sha256"), Some(sha256.as_str()));
        assert_eq!(one.header("content-md5"), Some("MGYXYYX8yjXSbBsWEqkeeA=="));
        assert_eq!(
            one.header("x-amz-checksum-crc32c"),
            None,
            "some servers refuse two checksums"
        );
        assert_eq!(one.header("content-length"), Some("8"));
        assert_eq!(one.header("content-encoding"), None, "no trailing checksum");
        let authorization = one.header("authorization").unwrap();
        assert!(authorization.contains(ACCESS_KEY_ID) && authorization.contains("/us-east-1/s3/"));
        assert!(
            authorization.contains("content-md5"),
            "the checksum is signed"
        );
    }
}

#[tokio::test]
async fn put_to_aws_does_not_hash_the_body() {
    let ca = TestCa::new("right");
    let server = TestServer::start_tls(&ca.issue(), |_| put_ok_reply()).await;
    let keys = credentials();
    let ca_file = keys.path().join("ca.crt");
    fs::write(&ca_file, ca.pem()).unwrap();
    let settings = settings(&server.url(), keys.path(), Some(&ca_file));
    let store = S3Store {
        has_endpoint: false,
        ..S3Store::open(&settings).await.unwrap()
    };
    let body = Bytes::from_static(b"the body");
    store
        .put(&key("a"), body.clone(), Condition::None)
        .await
        .unwrap();
    let one = server.single_request();
    assert_eq!(one.header("x-amz-content-sha256"), Some("UNSIGNED-PAYLOAD"));
    let crc32c = BASE64_STANDARD.encode(crc32c(&body).to_be_bytes());
    assert_eq!(one.header("x-amz-checksum-crc32c"), Some(crc32c.as_str()));
}

#[tokio::test]
async fn failed_precondition_and_missing_etag_are_errors() {
    let failed = Err(Error::ConditionFailed {
        key: "a".to_owned(),
    });
    for (status, code) in [(412, "PreconditionFailed"), (404, "NoSuchKey")] {
        let (store, _server, _keys) =
            store(move |_| CannedResponse::s3_error(status, code, "")).await;
        let condition = Condition::Unchanged(Version::new(ETAG));
        assert_eq!(
            store.put(&key("a"), Bytes::new(), condition).await,
            failed,
            "{code}"
        );
    }
    let (store, _server, _keys) = store(|_| CannedResponse::new(200, "")).await;
    let put = store.put(&key("a"), Bytes::new(), Condition::None).await;
    assert!(text(&put.unwrap_err()).contains("without the object's ETag"));
}

/// Returns a handler that serves ranges of `content`.
fn object(
    content: &'static [u8],
) -> impl Fn(&RecordedRequest) -> CannedResponse + Send + Sync + 'static {
    move |received| {
        let total = u64::try_from(content.len()).unwrap();
        if received.method == "HEAD" {
            let head = CannedResponse::new(200, "").with_header("etag", ETAG);
            return head.with_header("content-length", &total.to_string());
        }
        let range = received
            .header("range")
            .unwrap()
            .strip_prefix("bytes=")
            .unwrap();
        let (first, last) = range.split_once('-').unwrap();
        let first: u64 = first.parse().unwrap();
        let last: u64 = last.parse().unwrap();
        if first >= total {
            return CannedResponse::s3_error(416, "InvalidRange", "");
        }
        let at = |position| usize::try_from(position).unwrap();
        let part = &content[at(first)..at((last + 1).min(total))];
        CannedResponse::part(part, first, total).with_header("etag", ETAG)
    }
}

#[tokio::test]
async fn range_is_clamped_to_the_object() {
    let (store, server, _keys) = store(object(b"0123456789")).await;
    let version = Some(Version::new(ETAG));
    for (range, expected) in [
        (0..10, "0123456789"),
        (0..4, "0123"),
        (3..4, "3"),
        (8..100, "89"),
        (0..u64::MAX, "0123456789"),
        (10..11, ""),
        (u64::MAX - 1..u64::MAX, ""),
        (4..4, ""),
        (0..0, ""),
    ] {
        let object = store.get(&key("a"), range.clone()).await.unwrap();
        let bytes = Bytes::from_static(expected.as_bytes());
        assert_eq!(
            object,
            Object {
                bytes,
                total_len: 10,
                version: version.clone()
            },
            "{range:?}"
        );
    }
    assert_eq!(server.requests()[1].header("range"), Some("bytes=0-3"));
}

#[tokio::test]
async fn empty_object_has_a_version() {
    let (store, _server, _keys) = store(object(b"")).await;
    let empty = Object {
        bytes: Bytes::new(),
        total_len: 0,
        version: Some(Version::new(ETAG)),
    };
    assert_eq!(store.get(&key("a"), 0..10).await, Ok(empty));
}

#[tokio::test]
async fn missing_object_is_not_found() {
    let not_found = Error::NotFound {
        key: "a".to_owned(),
    };
    let (there, _server, _keys) = store(|_| CannedResponse::s3_error(404, "NoSuchKey", "")).await;
    assert_eq!(there.get(&key("a"), 0..10).await, Err(not_found.clone()));
    assert_eq!(
        there.delete(&key("a")).await,
        Ok(()),
        "deleting a missing object succeeds"
    );
    // The object is deleted between the GET and the HEAD.
    let (gone, _server, _keys) = store(|received| match received.method.as_str() {
        "HEAD" => CannedResponse::new(404, ""),
        _ => CannedResponse::s3_error(416, "InvalidRange", ""),
    })
    .await;
    assert_eq!(gone.get(&key("a"), 5..10).await, Err(not_found));
    // A 404 from a server that is not S3 does not prove that the object is missing.
    let (web, _server, _keys) = store(|_| CannedResponse::new(404, "<html>Not found</html>")).await;
    assert!(matches!(
        web.get(&key("a"), 0..10).await,
        Err(Error::Refused { .. })
    ));
}

#[tokio::test]
async fn response_with_wrong_range_is_rejected() {
    let ten = || CannedResponse::part("0123456789", 0, 20).with_header("etag", ETAG);
    for (name, reply, expected) in [
        ("exact range", ten(), Ok("0123456789")),
        (
            "without ranges",
            CannedResponse::new(200, "0123").with_header("etag", ETAG),
            Ok("0123"),
        ),
        (
            "elsewhere",
            ten().with_header("content-range", "bytes 1-10/20"),
            Err("a different range"),
        ),
        (
            "too much",
            CannedResponse::new(200, "0123456789a").with_header("etag", ETAG),
            Err("a different range"),
        ),
        (
            "a proxy's answer",
            CannedResponse::new(200, "log in"),
            Err("without an ETag"),
        ),
        (
            "a static page",
            ten().with_header("content-type", "text/html"),
            Err("a web page"),
        ),
        (
            "a range without an ETag",
            ten().without_header("etag"),
            Ok("0123456789"),
        ),
        (
            "too little",
            CannedResponse::part("012", 0, 20),
            Err("a different range"),
        ),
        ("cut", ten().cut_after(4), Err("closed the connection")),
    ] {
        let (store, _server, _keys) = store(move |_| reply.clone()).await;
        match (store.get(&key("a"), 0..10).await, expected) {
            (Ok(object), Ok(expected)) => assert_eq!(object.bytes, expected, "{name}"),
            (Err(error @ Error::Unavailable { .. }), Err(expected)) => {
                assert!(text(&error).contains(expected), "{name}: {error}");
            }
            (got, expected) => panic!("{name}: {got:?}, not {expected:?}"),
        }
    }
}

fn page(keys: &[&str], next: Option<&str>) -> CannedResponse {
    let contents: String = keys
        .iter()
        .map(|key| format!("<Contents><Key>{key}</Key><Size>5</Size></Contents>"))
        .collect();
    let next = match next {
        Some(next) => format!(
            "<IsTruncated>true</IsTruncated><NextContinuationToken>{next}</NextContinuationToken>"
        ),
        None => "<IsTruncated>false</IsTruncated>".to_owned(),
    };
    CannedResponse::new(
        200,
        format!("<ListBucketResult>{next}{contents}</ListBucketResult>"),
    )
}

fn listed_objects(keys: &[&str]) -> Vec<ListedObject> {
    keys.iter()
        .map(|text| ListedObject {
            key: key(text),
            len: 5,
        })
        .collect()
}

#[tokio::test]
async fn list_joins_pages_and_skips_invalid_keys() {
    let (store, server, _keys) = store(|received| {
        if received.target.contains("continuation-token=two") {
            page(&["dev/c", "dev/d"], None)
        } else if received.target.contains("continuation-token=one") {
            page(&["dev/b b", "dev/b/"], Some("two"))
        } else {
            page(&["dev/a", "dev/b"], Some("one"))
        }
    })
    .await;
    let objects = listed_objects(&["dev/a", "dev/b", "dev/c", "dev/d"]);
    assert_eq!(
        store.list("dev/", None).await,
        Ok(Listing {
            objects,
            more: false
        })
    );
    let first = &server.requests()[0].target;
    assert!(
        first.contains("prefix=dev%2F") && first.contains("max-keys=1000"),
        "{first}"
    );
    assert!(!first.contains("start-after"), "{first}");
}

#[tokio::test]
async fn full_page_sets_more() {
    let keys: Vec<_> = (0..LISTING_LEN_MAX)
        .map(|number| format!("dev/{number:04}"))
        .collect();
    let (store, server, _keys) = store(move |_| {
        page(
            &keys.iter().map(String::as_str).collect::<Vec<_>>(),
            Some("next"),
        )
    })
    .await;
    let listing = store.list("dev/", None).await.unwrap();
    assert_eq!(
        (listing.objects.len(), listing.more),
        (LISTING_LEN_MAX, true)
    );
    server.single_request();
}

#[tokio::test]
async fn start_after_is_sent_only_within_the_prefix() {
    let (store, server, _keys) = store(|_| page(&["dev/b"], None)).await;
    let list_after = |after: &'static str| {
        let store = &store;
        async move { store.list("dev/", Some(&key(after))).await.unwrap().objects }
    };
    assert_eq!(list_after("dev/a").await, listed_objects(&["dev/b"]));
    assert!(
        server
            .single_request()
            .target
            .contains("start-after=dev%2Fa")
    );
    assert_eq!(list_after("a").await, listed_objects(&["dev/b"]));
    assert!(
        !server.requests()[1].target.contains("start-after"),
        "the key sorts before the prefix"
    );
    assert_eq!(list_after("zzz").await, []);
    assert_eq!(server.requests().len(), 2, "the key sorts after the prefix");
}

#[tokio::test]
async fn unordered_listing_is_refused() {
    for keys in [&["dev/b", "dev/a"][..], &["dev/a", "dev/a"], &["other/a"]] {
        let (store, _server, _keys) = store(move |_| page(keys, None)).await;
        let error = store.list("dev/", None).await.unwrap_err();
        assert!(matches!(&error, Error::Refused { .. }), "{keys:?}: {error}");
    }
}

#[tokio::test]
async fn location_is_presigned_for_any_range() {
    let (store, server, _keys) = store(|_| put_ok_reply()).await;
    let located = store
        .locate(&key("dev/a.pyc"), 3..9, Duration::from_secs(300))
        .await
        .unwrap();
    let (url, fragment) = located.split_once('#').unwrap();
    assert_eq!(fragment, "range=3..9");
    let (path, query) = url.split_once('?').unwrap();
    assert_eq!(path, format!("{}/chunks/dev/a.pyc", server.url()));
    let value = |name: &str| {
        let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        pairs
            .find(|(known, _)| *known == name)
            .map(|(_, value)| value.to_owned())
    };
    assert_eq!(value("X-Amz-Expires").as_deref(), Some("300"));
    assert_eq!(
        value("X-Amz-SignedHeaders").as_deref(),
        Some("host"),
        "no range is signed"
    );
    assert!(value("X-Amz-Credential").is_some_and(|value| value.starts_with(ACCESS_KEY_ID)));
    assert_eq!(value("X-Amz-Signature").map(|value| value.len()), Some(64));
    assert_eq!(value("x-amz-checksum-mode"), None);
    assert!(!located.contains(SECRET));
    assert_eq!(
        server.requests().len(),
        0,
        "presigning must not send a request"
    );

    let week = Duration::from_secs(7 * 24 * 3600);
    assert!(store.locate(&key("a"), 0..1, week).await.is_ok());
    let longer = store
        .locate(&key("a"), 0..1, week + Duration::from_secs(1))
        .await
        .unwrap_err();
    assert!(text(&longer).contains("at most 7 days"));
}

#[tokio::test]
async fn fetcher_reads_a_presigned_location() {
    let (store, server, _keys) = store(object(b"0123456789")).await;
    let url = store
        .locate(&key("dev/a"), 2..8, Duration::from_secs(300))
        .await
        .unwrap();
    let settings = crate::HttpSettings {
        allows_plain_http: true,
        ..Default::default()
    };
    let fetcher = crate::Fetcher::new().with_http(settings).unwrap();
    let mut body = fetcher.open(&url, 1..100).await.unwrap();
    assert_eq!(body.next().await, Ok(Some(Bytes::from_static(b"34567"))));
    assert_eq!(body.next().await, Ok(None));
    assert_eq!(server.single_request().header("authorization"), None);
}

#[tokio::test]
async fn sdk_does_not_retry() {
    let (store, server, _keys) =
        store(|_| CannedResponse::s3_error(503, "SlowDown", "").with_header("retry-after", "7"))
            .await;
    let error = store
        .put(&key("a"), Bytes::from_static(b"a"), Condition::Absent)
        .await;
    assert_eq!(error.unwrap_err().wait(), Some(Duration::from_secs(7)));
    server.single_request();
}

#[tokio::test]
async fn error_responses_are_parsed_and_classified() {
    let later = "Sun, 01 Jan 3000 00:00:00 GMT";
    for (reply, expected) in [
        (
            CannedResponse::s3_error(404, "NoSuchBucket", ""),
            "the bucket chunks does not exist at http://127",
        ),
        (
            CannedResponse::s3_error(403, "AccessDenied", ""),
            "not allowed to list in bucket chunks; grant s3:List",
        ),
        (
            CannedResponse::s3_error(403, "InvalidAccessKeyId", SECRET),
            "does not recognise the access key",
        ),
        (
            CannedResponse::s3_error(403, "RequestTimeTooSkewed", "").with_header("date", later),
            "days behind the clock of http://127.0.0.1",
        ),
        (
            CannedResponse::s3_error(
                403,
                "RequestTimeTooSkewed",
                "<ServerTime>3000-01-01T00:00:00Z</ServerTime>",
            )
            .with_header("date", "yesterday"),
            "days behind the clock of http://127.0.0.1",
        ),
        (
            CannedResponse::s3_error(301, "PermanentRedirect", "")
                .with_header("x-amz-bucket-region", "eu-west-1"),
            "set --store-region eu-west-1",
        ),
        (
            CannedResponse::s3_error(
                400,
                "AuthorizationHeaderMalformed",
                "<Region>eu-west-1</Region>",
            ),
            "set --store-region eu-west-1",
        ),
        (
            CannedResponse::s3_error(500, "InternalError", ""),
            "500 InternalError (text of InternalError)",
        ),
        (
            CannedResponse::new(400, "Client sent an HTTP request to an HTTPS server."),
            "use https://",
        ),
    ] {
        let description = format!("{reply:?}");
        let (store, _server, _keys) = store(move |_| reply.clone()).await;
        let error = text(&store.list("dev/", None).await.unwrap_err());
        assert!(error.contains(expected), "{description}: {error}");
    }
}

#[tokio::test]
async fn transient_errors_promise_no_retry() {
    for (reply, end) in [
        (
            CannedResponse::new(502, "<html>bad gateway</html>"),
            "returned 502",
        ),
        (
            CannedResponse::new(200, "no XML"),
            "check that it is an S3 server",
        ),
    ] {
        let (store, _server, _keys) = store(move |_| reply.clone()).await;
        let error = store.list("dev/", None).await.unwrap_err();
        assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
        assert!(text(&error).ends_with(end), "{error}");
    }
}

struct FixedClock(u64);

impl Clock for FixedClock {
    fn wall_ms(&self) -> u64 {
        self.0
    }
}

#[tokio::test]
async fn clock_skew_is_reported_and_not_corrected() {
    // The server's clock is at 1 January 2000.
    let (store, server, _keys) = store(|_| {
        CannedResponse::s3_error(403, "RequestTimeTooSkewed", "")
            .with_header("date", "Sat, 01 Jan 2000 00:00:00 GMT")
    })
    .await;
    let store = store.with_clock(Arc::new(FixedClock(946_684_800_000 + 24 * 3_600_000)));
    for _ in 0..2 {
        let error = text(&store.list("dev/", None).await.unwrap_err());
        assert!(
            error.contains("is 24 hours ahead of the clock of http://127.0.0.1"),
            "{error}"
        );
        assert!(error.ends_with("correct the local clock"), "{error}");
    }
    let received = server.requests();
    assert!(
        received
            .iter()
            .all(|received| received.header("x-amz-date") > Some("2001"))
    );
}

#[tokio::test]
async fn rotated_credentials_apply_without_restart() {
    let (store, server, keys) = store(|_| page(&[], None)).await;
    store.list("", None).await.unwrap();
    write_credentials(keys.path(), "AKIANEW", SECRET);
    expire_cached_credentials().await;
    store.list("", None).await.unwrap();
    let used: Vec<_> = server
        .requests()
        .iter()
        .map(|received| {
            let (_, remainder) = received
                .header("authorization")
                .unwrap()
                .split_once("Credential=")
                .unwrap();
            remainder.split('/').next().unwrap().to_owned()
        })
        .collect();
    assert_eq!(used, [ACCESS_KEY_ID, "AKIANEW"]);

    fs::remove_file(keys.path().join("accessKeyId")).unwrap();
    expire_cached_credentials().await;
    for error in [
        store.list("", None).await.unwrap_err(),
        store
            .locate(&key("a"), 0..1, Duration::from_secs(1))
            .await
            .unwrap_err(),
        store.get(&key("a"), 0..1).await.unwrap_err(),
    ] {
        assert!(matches!(&error, Error::Refused { .. }), "{error:?}");
        assert!(
            text(&error).contains("accessKeyId: file not found"),
            "{error}"
        );
    }
    assert_eq!(server.requests().len(), 2);
}

#[tokio::test]
async fn only_the_configured_ca_is_trusted() {
    let right = TestCa::new("right");
    let wrong = TestCa::new("wrong");
    let server = TestServer::start_tls(&right.issue(), |_| page(&[], None)).await;
    let keys = credentials();
    let open = |name: &'static str, pem: String| {
        let path = keys.path().join(name);
        fs::write(&path, pem).unwrap();
        let settings = settings(&server.url(), keys.path(), Some(&path));
        async move { S3Store::open(&settings).await.unwrap() }
    };
    let good = open("right.crt", right.pem()).await;
    assert_eq!(good.list("", None).await, Ok(Listing::default()));
    let both = open("both.crt", wrong.pem() + &right.pem()).await;
    assert_eq!(both.list("", None).await, Ok(Listing::default()));

    let mut others = vec![open("wrong.crt", wrong.pem()).await];
    match S3Store::open(&settings(&server.url(), keys.path(), None)).await {
        Ok(store) => others.push(store),
        // On a machine without a CA bundle, opening the store already fails.
        Err(error) => assert_eq!(error, OpenError::Trust(crate::TrustError::NoNativeRoots)),
    }
    for store in others {
        let error = store.list("", None).await.unwrap_err();
        assert!(matches!(&error, Error::Refused { .. }), "{error:?}");
        assert!(
            text(&error).ends_with("set the correct CA with --store-ca"),
            "{error}"
        );
    }
    for pem in ["", "no PEM"] {
        let path = keys.path().join("bad.crt");
        fs::write(&path, pem).unwrap();
        let opened = S3Store::open(&settings(&server.url(), keys.path(), Some(&path))).await;
        assert!(matches!(opened, Err(OpenError::Trust(_))), "{pem}");
    }
}

#[tokio::test]
async fn tls_mismatch_is_diagnosed() {
    let ca = TestCa::new("right");
    let tls = TestServer::start_tls(&ca.issue(), |_| page(&[], None)).await;
    let plaintext = TestServer::start(|_| page(&[], None)).await;
    let keys = credentials();
    let without = settings(&tls.url().replace("https:", "http:"), keys.path(), None);
    let error = S3Store::open(&without)
        .await
        .unwrap()
        .list("", None)
        .await
        .unwrap_err();
    assert!(
        text(&error).contains("does not speak plain HTTP"),
        "{error}"
    );
    // The machine may have no CAs of its own.
    let ca_file = keys.path().join("ca.crt");
    fs::write(&ca_file, ca.pem()).unwrap();
    let with = settings(
        &plaintext.url().replace("http:", "https:"),
        keys.path(),
        Some(&ca_file),
    );
    let error = S3Store::open(&with)
        .await
        .unwrap()
        .list("", None)
        .await
        .unwrap_err();
    assert!(text(&error).contains("does not speak TLS"), "{error}");
}

#[tokio::test]
async fn unreachable_server_is_unavailable() {
    // Nothing listens on this port, and no other test can be given it.
    let address = "127.0.0.1:1";
    let keys = credentials();
    let at = |endpoint: String| {
        let settings = settings(&endpoint, keys.path(), None);
        async move {
            S3Store::open(&settings)
                .await
                .unwrap()
                .list("", None)
                .await
                .unwrap_err()
        }
    };
    let refused = at(format!("http://{address}")).await;
    assert!(matches!(&refused, Error::Unavailable { .. }), "{refused:?}");
    assert!(
        text(&refused).contains(&format!("connection refused by http://{address}")),
        "{refused}"
    );
    let unknown = at(format!("http://{}:9", unresolvable_host())).await;
    assert!(matches!(&unknown, Error::Unavailable { .. }), "{unknown:?}");
    assert!(text(&unknown).contains("check the host name"), "{unknown}");
}

#[tokio::test]
async fn unresponsive_server_times_out() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let keys = credentials();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let store = S3Store::open(&settings(&endpoint, keys.path(), None))
        .await
        .unwrap();
    // Load the credentials first, because a paused clock does not wait for file reads.
    store
        .locate(&key("a"), 0..1, Duration::from_secs(1))
        .await
        .unwrap();
    tokio::time::pause();
    let started = tokio::time::Instant::now();
    let error = store.list("", None).await.unwrap_err();
    assert!(matches!(&error, Error::Unavailable { .. }), "{error:?}");
    assert!(text(&error).contains("did not respond in time"), "{error}");
    assert!(started.elapsed() <= CALL_TIMEOUT + Duration::from_secs(1));
}

#[tokio::test]
async fn probe_detects_a_missing_bucket() {
    let respond = |bucket_code: &'static str| {
        move |received: &RecordedRequest| match received.target.contains("list-type=2") {
            true if bucket_code.is_empty() => page(&[], None),
            true => CannedResponse::s3_error(404, bucket_code, ""),
            false => CannedResponse::s3_error(404, "NoSuchKey", ""),
        }
    };
    let (good, server, _keys) = store(respond("")).await;
    assert_eq!(check_access(&good, "dev").await, Ok(true));
    assert_eq!(server.requests().len(), 2);
    let (missing, _server, _keys) = store(respond("NoSuchBucket")).await;
    assert!(check_access(&missing, "dev").await.is_err());
}

#[tokio::test]
async fn display_shows_bucket_and_endpoint_only() {
    let (store, server, keys) = store(|_| put_ok_reply()).await;
    assert_eq!(
        format!("{store:?}"),
        format!("bucket chunks at {}", server.url())
    );
    let settings = StoreSettings::Bucket(settings(&server.url(), keys.path(), None));
    assert_eq!(
        settings.to_string(),
        format!("s3://chunks at {}", server.url())
    );
    assert!(settings.open().await.is_ok());
}

const UPLOADS: usize = 4;

/// The number of bytes that the server reads from each upload per step. It exceeds the socket
/// buffers, so the client makes progress in every step.
const STEP: usize = 6 << 20;

const STEPS: usize = 6;

/// All steps together take longer than any fixed upload timeout.
const STEP_TIME: Duration = Duration::from_secs(50);

/// Reads one upload up to the `allowed` byte count, and reports after each step whether all bytes
/// arrived.
async fn serve(
    mut socket: TcpStream,
    mut allowed: watch::Receiver<usize>,
    reached: mpsc::Sender<bool>,
) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(socket.read_u8().await.unwrap());
    }
    let mut consumed_bytes = 0;
    let mut buffer = vec![0; 64 << 10];
    while consumed_bytes < STEPS * STEP {
        let remaining_bytes = *allowed.borrow_and_update() - consumed_bytes;
        if remaining_bytes == 0 {
            allowed.changed().await.unwrap();
            continue;
        }
        let capacity = remaining_bytes.min(buffer.len());
        let len = socket.read(&mut buffer[..capacity]).await.unwrap_or(0);
        consumed_bytes += len;
        if len == 0 || len == remaining_bytes {
            reached.send(len == remaining_bytes).await.unwrap();
        }
        if len == 0 {
            return;
        }
    }
    let response = format!("HTTP/1.1 200 OK\r\netag: {ETAG}\r\ncontent-length: 0\r\n\r\n");
    socket.write_all(response.as_bytes()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn concurrent_uploads_survive_a_slow_link() {
    // A running blocking task stops the paused clock from advancing automatically.
    let (_release, held) = std::sync::mpsc::channel::<()>();
    let _clock = spawn_blocking(move || held.recv().is_err());

    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(256 << 10).unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(16).unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let (allow, allowed) = watch::channel(0);
    let (reached, mut steps) = mpsc::channel(UPLOADS);
    let mut server: JoinSet<()> = JoinSet::new();
    server.spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            let (socket, _) = listener.accept().await.unwrap();
            connections.spawn(serve(socket, allowed.clone(), reached.clone()));
        }
    });

    let keys = credentials();
    let store = S3Store::open(&settings(&endpoint, keys.path(), None))
        .await
        .unwrap();
    let store = Arc::new(store);
    let body = Bytes::from(vec![7; STEPS * STEP]);
    let mut uploads = JoinSet::new();
    for number in 0..UPLOADS {
        let store = Arc::clone(&store);
        let body = body.clone();
        let key = key(&format!("dev/{number}"));
        uploads.spawn(async move { store.put(&key, body, Condition::Absent).await });
    }
    for step in 1..=STEPS {
        allow.send_replace(step * STEP);
        for _ in 0..UPLOADS {
            assert_eq!(
                steps.recv().await,
                Some(true),
                "an upload was aborted at step {step}"
            );
        }
        advance(STEP_TIME).await;
    }
    assert_eq!(
        uploads.join_all().await,
        vec![Ok(Version::new(ETAG)); UPLOADS]
    );
}

#[tokio::test]
async fn kms_denial_names_the_kms_action() {
    let body = "<Error><Code>AccessDenied</Code><Message>User: writer is not authorized to perform: \
                kms:GenerateDataKey on resource: key/1</Message></Error>";
    let server = TestServer::start(move |_| CannedResponse::new(403, body)).await;
    let keys = credentials();
    let settings = settings(&server.url(), keys.path(), None);
    let store = S3Store::open(&settings).await.unwrap();
    let put = store.put(&key("a"), "1".into(), Condition::None).await;
    let error = put.unwrap_err();
    assert!(
        text(&error).contains("; grant kms:GenerateDataKey, or"),
        "{error}"
    );
}
