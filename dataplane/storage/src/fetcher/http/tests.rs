use std::fs;

use http::Method;
use tokio::time::Instant;

use super::*;
use crate::{
    fetcher::Fetcher,
    test_server::{CannedResponse, TestCa, TestServer, unresolvable_host},
};

const SECRET: &str = "X-Amz-Signature=0123456789abcdef";

fn plain_http_fetcher() -> Fetcher {
    let settings = HttpSettings {
        allows_plain_http: true,
        ..HttpSettings::default()
    };
    Fetcher::new().with_http(settings).unwrap()
}

fn full_object_reply() -> CannedResponse {
    CannedResponse::part("0123456789", 0, 10)
}

fn url(server: &TestServer) -> String {
    format!("{}/bucket/a/b.pyc?{SECRET}#range=0..10", server.url())
}

async fn read(fetcher: &Fetcher, url: &str, range: Range<u64>) -> Result<Bytes, Error> {
    let mut body = fetcher.open(url, range).await?;
    let mut bytes = Vec::new();
    while let Some(piece) = body.next().await? {
        assert!(!piece.is_empty() && length(&piece) <= PIECE_LEN_MAX);
        bytes.extend_from_slice(&piece);
    }
    Ok(bytes.into())
}

/// Asserts that the error leaks no signature, and returns its reason.
fn error_reason(error: &Error) -> &str {
    for text in [error.to_string(), format!("{error:?}")] {
        assert!(
            !text.contains("0123456789abcdef") && !text.contains("X-Amz"),
            "{text}"
        );
    }
    match error {
        Error::Unavailable { reason, .. }
        | Error::Refused { reason, .. }
        | Error::Expired { reason, .. } => reason,
        Error::NotFound { key }
        | Error::ConditionFailed { key }
        | Error::StorageFull { key, .. } => key,
    }
}

/// Starts a server that serves ranges of a ten-digit object as S3 does.
async fn start_range_server() -> TestServer {
    TestServer::start(|received| {
        let range = received
            .header("range")
            .unwrap()
            .strip_prefix("bytes=")
            .unwrap();
        let (first, last) = range.split_once('-').unwrap();
        let first: usize = first.parse().unwrap();
        let last: usize = last.parse().unwrap();
        if first >= 10 {
            return CannedResponse::s3_error(416, "InvalidRange", "")
                .with_header("content-range", "bytes */10");
        }
        let part = &b"0123456789"[first..last.min(9) + 1];
        CannedResponse::part(part, u64::try_from(first).unwrap(), 10)
    })
    .await
}

#[tokio::test]
async fn http_ranges_are_relative_to_the_url_fragment() {
    let server = start_range_server().await;
    let object = format!("{}/bucket/a/b.pyc?{SECRET}", server.url());
    for (fragment, range, expected) in [
        ("", 0..10, "0123456789"),
        ("", 0..100, "0123456789"),
        ("", 3..5, "34"),
        ("", 9..10, "9"),
        ("", 10..20, ""),
        ("#range=2..8", 0..6, "234567"),
        ("#range=2..8", 0..100, "234567"),
        ("#range=2..8", 4..100, "67"),
        ("#range=2..8", 5..6, "7"),
    ] {
        let read = read(
            &plain_http_fetcher(),
            &format!("{object}{fragment}"),
            range.clone(),
        )
        .await;
        assert_eq!(
            read,
            Ok(Bytes::from_static(expected.as_bytes())),
            "{fragment} {range:?}"
        );
    }
    let received = server.requests().remove(5);
    assert_eq!(
        received.target,
        format!("/bucket/a/b.pyc?{SECRET}"),
        "the fragment must not be sent"
    );
    assert_eq!(received.header("range"), Some("bytes=2-7"));
    assert_eq!(
        received.header("host"),
        Some(format!("127.0.0.1:{}", server.port()).as_str())
    );
    assert_eq!(received.header("authorization"), None);

    let before = server.requests().len();
    for (fragment, range) in [("", 5..5), ("#range=2..8", 6..100), ("#range=8..2", 0..100)] {
        let read = read(&plain_http_fetcher(), &format!("{object}{fragment}"), range).await;
        assert_eq!(read, Ok(Bytes::new()));
    }
    assert_eq!(
        server.requests().len(),
        before,
        "an empty range must not cause a request"
    );
}

#[tokio::test]
async fn large_body_is_streamed_in_pieces() {
    let content: Bytes = (0..3_000_000_u32).map(|at| at.to_le_bytes()[1]).collect();
    let total = length(&content);
    let body = content.clone();
    let server = TestServer::start(move |_| CannedResponse::part(body.clone(), 0, total)).await;
    let fetcher = plain_http_fetcher();
    for _ in 0..3 {
        let url = format!("{}/b/long#range=0..{total}", server.url());
        assert_eq!(read(&fetcher, &url, 0..total).await, Ok(content.clone()));
    }
    assert_eq!(server.requests().len(), 3);
}

#[tokio::test]
async fn response_with_wrong_range_is_rejected() {
    let whole = || CannedResponse::new(200, "0123456789");
    let part = |start, total| CannedResponse::part("0123456789", start, total);
    let other = "a different range than requested";
    for (name, reply, expected) in [
        ("exact range", part(0, 10), Ok("0123456789")),
        (
            "exact range of a larger object",
            part(0, 20),
            Ok("0123456789"),
        ),
        ("elsewhere", part(1, 20), Err(other)),
        ("shorter", CannedResponse::part("012", 0, 20), Err(other)),
        (
            "longer",
            CannedResponse::part("0123456789a", 0, 20),
            Err(other),
        ),
        (
            "end of the object",
            CannedResponse::part("012", 0, 3),
            Ok("012"),
        ),
        (
            "no Content-Range",
            CannedResponse::new(206, "0123456789"),
            Err(other),
        ),
        (
            "unknown total length",
            part(0, 10).with_header("content-range", "bytes 0-9/*"),
            Err(other),
        ),
        (
            "wrong length",
            CannedResponse::part("012", 0, 20).with_header("content-range", "bytes 0-9/20"),
            Err(other),
        ),
        ("whole object", whole(), Ok("0123456789")),
        (
            "whole object, too long",
            CannedResponse::new(200, "0123456789a"),
            Err(other),
        ),
        ("empty object", CannedResponse::new(200, ""), Ok("")),
    ] {
        let server = TestServer::start(move |_| reply.clone()).await;
        match (
            read(&plain_http_fetcher(), &url(&server), 0..10).await,
            expected,
        ) {
            (Ok(bytes), Ok(expected)) => assert_eq!(bytes, expected, "{name}"),
            (Err(error @ Error::Unavailable { .. }), Err(expected)) => {
                assert!(error_reason(&error).ends_with(expected), "{name}: {error}");
            }
            (read, expected) => panic!("{name}: {read:?}, not {expected:?}"),
        }
    }
    let server = TestServer::start(move |_| whole()).await;
    let after = read(&plain_http_fetcher(), &url(&server), 1..10).await;
    assert!(
        matches!(after, Err(Error::Unavailable { .. })),
        "the server ignored the range"
    );
}

#[tokio::test]
async fn error_responses_are_classified() {
    type ErrorPredicate = fn(&Error) -> bool;
    let expired: ErrorPredicate = |error| matches!(error, Error::Expired { .. });
    let not_found: ErrorPredicate = |error| matches!(error, Error::NotFound { .. });
    let refused: ErrorPredicate = |error| matches!(error, Error::Refused { .. });
    let unavailable: ErrorPredicate =
        |error| matches!(error, Error::Unavailable { wait: None, .. });
    let waiting: ErrorPredicate = |error| error.wait() == Some(Duration::from_secs(7));
    for (reply, check) in [
        (
            CannedResponse::s3_error(403, "AccessDenied", SECRET),
            expired,
        ),
        (
            CannedResponse::s3_error(403, "SignatureDoesNotMatch", SECRET),
            expired,
        ),
        (CannedResponse::new(403, SECRET), expired),
        (CannedResponse::s3_error(401, "Unauthorized", ""), expired),
        (CannedResponse::s3_error(400, "ExpiredToken", ""), expired),
        (
            CannedResponse::s3_error(400, "InvalidRequest", SECRET),
            refused,
        ),
        (CannedResponse::s3_error(404, "NoSuchKey", ""), not_found),
        (CannedResponse::s3_error(404, "BlobNotFound", ""), not_found),
        (CannedResponse::s3_error(404, "NoSuchBucket", ""), refused),
        (
            CannedResponse::s3_error(500, "InternalError", SECRET),
            unavailable,
        ),
        (CannedResponse::s3_error(503, "SlowDown", ""), unavailable),
        (
            CannedResponse::s3_error(503, "SlowDown", "").with_header("retry-after", "7"),
            waiting,
        ),
        (
            CannedResponse::s3_error(429, "TooManyRequests", "").with_header("retry-after", "7"),
            waiting,
        ),
        (CannedResponse::new(502, "<html>"), unavailable),
        (CannedResponse::new(204, ""), refused),
        (CannedResponse::new(418, SECRET), refused),
    ] {
        let description = format!("{reply:?}");
        let server = TestServer::start(move |_| reply.clone()).await;
        let error = read(&plain_http_fetcher(), &url(&server), 0..10)
            .await
            .unwrap_err();
        error_reason(&error);
        assert!(check(&error), "{description}: {error:?}");
        // The fetcher never retries.
        let received = server.single_request();
        assert_eq!(
            (received.method, received.body),
            (Method::GET, Bytes::new())
        );
    }
}

#[tokio::test]
async fn archived_object_is_not_taken_for_an_expired_url() {
    for (status, code) in [(403, "InvalidObjectState"), (409, "BlobArchived")] {
        let server = TestServer::start(move |_| CannedResponse::s3_error(status, code, "")).await;
        let error = read(&plain_http_fetcher(), &url(&server), 0..10)
            .await
            .unwrap_err();
        assert!(matches!(&error, Error::Refused { .. }), "{error:?}");
        let expected = format!("returned {status} {code}: the object is archived; restore it");
        assert!(error_reason(&error).contains(&expected), "{error}");
    }
}

#[tokio::test]
async fn redirect_is_not_followed() {
    let secret = TestServer::start(|_| full_object_reply()).await;
    let target = url(&secret);
    assert!(
        read(&plain_http_fetcher(), &target, 0..10).await.is_ok(),
        "the target must be readable directly"
    );
    for status in [301, 302, 303, 307, 308] {
        let target = target.clone();
        let server = TestServer::start(move |_| {
            CannedResponse::new(status, "").with_header("location", &target)
        })
        .await;
        let error = read(&plain_http_fetcher(), &url(&server), 0..10)
            .await
            .unwrap_err();
        assert!(matches!(&error, Error::Refused { .. }), "{error:?}");
        assert!(error_reason(&error).contains("do not follow redirects"));
    }
    assert_eq!(secret.requests().len(), 1);
}

#[tokio::test]
async fn truncated_body_is_an_error() {
    for cut in [Some(0), Some(4), Some(9), None] {
        let server = TestServer::start(move |_| {
            let whole = full_object_reply();
            cut.map_or(whole.clone(), |len| whole.cut_after(len))
        })
        .await;
        match (read(&plain_http_fetcher(), &url(&server), 0..10).await, cut) {
            (Ok(bytes), None) => assert_eq!(bytes, "0123456789"),
            (Err(error @ Error::Unavailable { .. }), Some(_)) => {
                let expected = "closed the connection before the response was complete";
                assert!(error_reason(&error).ends_with(expected), "{error}");
            }
            (read, cut) => panic!("cut at {cut:?}: {read:?}"),
        }
    }
}

#[tokio::test]
async fn stalled_body_times_out() {
    let server = TestServer::start(|_| full_object_reply().stalled_after(4)).await;
    let mut body = plain_http_fetcher()
        .open(&url(&server), 0..10)
        .await
        .unwrap();
    assert_eq!(body.next().await, Ok(Some(Bytes::from_static(b"0123"))));
    tokio::time::pause();
    let started = Instant::now();
    let error = body.next().await.unwrap_err();
    assert!(matches!(&error, Error::Unavailable { .. }), "{error:?}");
    assert!(error_reason(&error).ends_with("did not respond in time"));
    assert!(started.elapsed() >= STALL_TIMEOUT && started.elapsed() < STALL_TIMEOUT * 2);
}

#[tokio::test(start_paused = true)]
async fn unresponsive_server_times_out() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/b/a?{SECRET}", listener.local_addr().unwrap());
    let started = Instant::now();
    let error = read(&plain_http_fetcher(), &url, 0..10).await.unwrap_err();
    assert!(matches!(&error, Error::Unavailable { .. }), "{error:?}");
    assert!(error_reason(&error).ends_with("did not respond in time"));
    assert!(started.elapsed() <= HEADER_TIMEOUT + Duration::from_secs(1));
}

#[tokio::test]
async fn body_never_exceeds_requested_range() {
    // hyper's server does not send more than `Content-Length`, so use chunked encoding.
    let server = TestServer::start(|_| {
        let reply = full_object_reply()
            .repeated(3)
            .with_header("transfer-encoding", "chunked");
        reply.without_header("content-length")
    })
    .await;
    let mut body = plain_http_fetcher()
        .open(&url(&server), 0..10)
        .await
        .unwrap();
    let mut bytes = Vec::new();
    while let Ok(Some(piece)) = body.next().await {
        bytes.extend_from_slice(&piece);
    }
    assert!(bytes.len() <= 10, "{bytes:?}");
}

#[tokio::test]
async fn refused_connection_is_unavailable() {
    // Nothing listens on this port, and no other test can be given it.
    let url = format!("http://127.0.0.1:1/b/a?{SECRET}");
    let error = read(&plain_http_fetcher(), &url, 0..10).await.unwrap_err();
    assert!(matches!(&error, Error::Unavailable { .. }), "{error:?}");
    assert!(error_reason(&error).starts_with("connection refused by http://127.0.0.1:"));
}

#[tokio::test]
async fn unresolvable_host_is_unavailable() {
    let host = unresolvable_host();
    let url = format!("http://{host}:9/b/a?{SECRET}");
    let error = read(&plain_http_fetcher(), &url, 0..10).await.unwrap_err();
    assert!(matches!(&error, Error::Unavailable { .. }), "{error:?}");
    assert_eq!(
        error_reason(&error),
        format!("cannot resolve http://{host}:9; check the host name")
    );
}

#[tokio::test]
async fn plain_http_requires_opt_in() {
    let server = start_range_server().await;
    let without = Fetcher::new().with_http(HttpSettings::default()).unwrap();
    let error = read(&without, &url(&server), 0..10).await.unwrap_err();
    assert!(matches!(&error, Error::Refused { .. }), "{error:?}");
    error_reason(&error);
    assert_eq!(server.requests().len(), 0);
    assert!(
        read(&plain_http_fetcher(), &url(&server), 0..10)
            .await
            .is_ok()
    );
}

#[tokio::test]
async fn metadata_services_are_blocked_by_address_and_name() {
    let server = start_range_server().await;
    let port = server.port();
    let refusal = |url: String| async move {
        let error = read(&plain_http_fetcher(), &url, 0..10).await.unwrap_err();
        assert!(matches!(&error, Error::Refused { .. }), "{url}: {error:?}");
        error_reason(&error).to_owned()
    };
    for host in [
        "169.254.169.254",
        "169.254.169.254:80",
        "[fe80::1]",
        "[::ffff:169.254.169.254]",
        "[fd00:ec2::254]",
        "0.0.0.0",
    ] {
        for scheme in ["http", "https"] {
            let reason = refusal(format!("{scheme}://{host}/latest/meta-data?{SECRET}")).await;
            assert!(reason.contains("is blocked"), "{host}: {reason}");
        }
    }
    // The URL parser does not treat these as IP addresses, but the resolver does.
    for host in ["2852039166", "0xa9fea9fe", "0251.0376.0251.0376"] {
        let reason = refusal(format!("http://{host}/latest/meta-data?{SECRET}")).await;
        assert!(reason.contains("is blocked"), "{host}: {reason}");
    }
    assert_eq!(
        refusal("https://2852039166/a".to_owned()).await,
        "the chunk URL has no valid host"
    );
    // The same notations are allowed for loopback.
    for host in ["127.0.0.1", "localhost", "2130706433", "0x7f000001"] {
        let url = format!("http://{host}:{port}/b/a");
        assert!(
            read(&plain_http_fetcher(), &url, 0..10).await.is_ok(),
            "{host}"
        );
    }
}

#[tokio::test]
async fn url_with_user_info_or_no_host_is_refused() {
    let server = start_range_server().await;
    for url in [
        format!("http://user:{SECRET}@127.0.0.1:{}/b/a", server.port()),
        "http://".to_owned(),
        "http:///b/a".to_owned(),
        "http:b/a".to_owned(),
        "https:".to_owned(),
        "http://a b/".to_owned(),
    ] {
        let error = read(&plain_http_fetcher(), &url, 0..10).await.unwrap_err();
        assert!(matches!(&error, Error::Refused { .. }), "{url}: {error:?}");
        assert!(!error.to_string().contains("0123456789abcdef"), "{error}");
    }
    assert_eq!(server.requests().len(), 0);
}

#[tokio::test]
async fn only_the_configured_ca_is_trusted() {
    let right = TestCa::new("right");
    let wrong = TestCa::new("wrong");
    // This CA has the right name but a different key.
    let twin = TestCa::new("right");
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        fs::write(&path, text).unwrap();
        path
    };
    let with = |name: &str, ca: String| {
        let ca_file = Some(file(name, &ca));
        Fetcher::new()
            .with_http(HttpSettings {
                ca_file,
                ..HttpSettings::default()
            })
            .unwrap()
    };
    let ok = Ok(Bytes::from_static(b"0123456789"));
    let good = TestServer::start_tls(&right.issue(), |_| full_object_reply()).await;
    assert_eq!(
        read(&with("right", right.pem()), &url(&good), 0..10).await,
        ok
    );
    let both = with("both", wrong.pem() + &right.pem());
    assert_eq!(read(&both, &url(&good), 0..10).await, ok);

    let machine = Fetcher::new().with_http(HttpSettings::default()).unwrap();
    for other in [
        with("wrong", wrong.pem()),
        with("twin", twin.pem()),
        machine,
    ] {
        let error = read(&other, &url(&good), 0..10).await.unwrap_err();
        assert!(matches!(&error, Error::Refused { .. }), "{error:?}");
        assert!(
            error_reason(&error).ends_with("set the correct CA with --store-ca"),
            "{error}"
        );
    }

    let right_ca = with("right", right.pem());
    for (certificate, expected) in [
        (
            right.issue_until("127.0.0.2", 4000),
            "does not match the host name",
        ),
        (
            right.issue_until("127.0.0.1", 2001),
            "has expired or is not yet valid",
        ),
    ] {
        let bad = TestServer::start_tls(&certificate, |_| full_object_reply()).await;
        let error = read(&right_ca, &url(&bad), 0..10).await.unwrap_err();
        assert!(matches!(&error, Error::Refused { .. }), "{error:?}");
        assert!(error_reason(&error).contains(expected), "{error}");
    }
}

#[tokio::test]
async fn tls_mismatch_is_diagnosed() {
    let ca = TestCa::new("right");
    let tls = TestServer::start_tls(&ca.issue(), |_| full_object_reply()).await;
    let plaintext = start_range_server().await;
    let fetcher = plain_http_fetcher();
    let without = url(&tls).replace("https:", "http:");
    let error = read(&fetcher, &without, 0..10).await.unwrap_err();
    assert!(
        error_reason(&error).contains("does not speak plain HTTP"),
        "{error}"
    );
    let with = url(&plaintext).replace("http:", "https:");
    let error = read(&fetcher, &with, 0..10).await.unwrap_err();
    assert!(matches!(&error, Error::Refused { .. }), "{error:?}");
    assert!(
        error_reason(&error).contains("does not speak TLS"),
        "{error}"
    );
}

#[tokio::test]
async fn changed_ca_file_is_reloaded() {
    let old = TestCa::new("old");
    let new = TestCa::new("new");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ca.crt");
    fs::write(&path, old.pem()).unwrap();
    let settings = HttpSettings {
        ca_file: Some(path.clone()),
        ..HttpSettings::default()
    };
    let fetcher = Fetcher::new().with_http(settings).unwrap();
    let server = TestServer::start_tls(&new.issue(), |_| full_object_reply()).await;
    let refused = read(&fetcher, &url(&server), 0..10).await;
    assert!(matches!(refused, Err(Error::Refused { .. })));

    // An invalid file is ignored.
    let aged = |text: &str| {
        fs::write(&path, text).unwrap();
        let file = fs::File::options().write(true).open(&path).unwrap();
        let now = file.metadata().unwrap().modified().unwrap();
        file.set_modified(now + Duration::from_secs(10)).unwrap();
    };
    for (text, expected) in [("no PEM".to_owned(), false), (new.pem(), true)] {
        aged(&text);
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(2)).await;
        tokio::time::resume();
        let read = read(&fetcher, &url(&server), 0..10).await;
        assert_eq!(read.is_ok(), expected, "{read:?}");
    }
}

#[test]
fn invalid_ca_file_is_rejected_up_front() {
    let dir = tempfile::tempdir().unwrap();
    let good = TestCa::new("good").pem();
    for (text, is_good) in [
        (good.clone(), true),
        (String::new(), false),
        ("no PEM".to_owned(), false),
        (good.replace("BEGIN", "BEGUN"), false),
        (good.replacen("MII", "M!!", 1), false),
    ] {
        let path = dir.path().join("ca.crt");
        fs::write(&path, &text).unwrap();
        let settings = HttpSettings {
            ca_file: Some(path),
            ..HttpSettings::default()
        };
        assert_eq!(
            Fetcher::new().with_http(settings).is_ok(),
            is_good,
            "{text}"
        );
        assert_eq!(
            Fetcher::new().with_http_ca_pem(&text, false).is_ok(),
            is_good,
            "{text}"
        );
    }
    let absent = Some(dir.path().join("absent"));
    let settings = HttpSettings {
        ca_file: absent,
        ..HttpSettings::default()
    };
    assert!(matches!(
        Fetcher::new().with_http(settings),
        Err(TrustError::File { .. })
    ));
}
