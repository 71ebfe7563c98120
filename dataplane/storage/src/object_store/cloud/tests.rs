//! What the emulators of `make stores-test` cannot show: the requests, and the real services' errors.

use std::{
    fs,
    sync::atomic::{AtomicU16, Ordering},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use tempfile::TempDir;

use super::{metadata::OUTAGE_MAX, *};
use crate::{
    object_store::{StoreOptions, StoreSettings, contract::key, transfer::Upload},
    test_server::{CannedResponse, TestServer},
};

const GCS: &str = "gs://chunks";
const AZURE: &str = "az://acme/chunks";

/// A service account key that needs no private key and signs nothing.
const GCS_KEY: &str =
    r#"{"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true}"#;

async fn open(url: &str, server: &TestServer) -> (Arc<dyn ObjectStore>, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("serviceAccountKey"), GCS_KEY).unwrap();
    fs::write(
        dir.path().join("accountKey"),
        BASE64_STANDARD.encode("first"),
    )
    .unwrap();
    let options = StoreOptions {
        endpoint: Some(server.url()),
        credentials_dir: Some(dir.path().to_owned()),
        ..StoreOptions::default()
    };
    (
        StoreSettings::parse(url, options)
            .unwrap()
            .open()
            .await
            .unwrap(),
        dir,
    )
}

#[tokio::test]
async fn gcs_upload_has_its_condition_and_checksum() {
    let server = TestServer::start(|_| CannedResponse::new(200, r#"{"generation": "8"}"#)).await;
    let (store, _dir) = open(GCS, &server).await;
    let put = store
        .put(
            &key("a/b"),
            "123456789".into(),
            Condition::Unchanged(Version::new("7")),
        )
        .await;
    assert_eq!(put, Ok(Version::new("8")));
    let request = server.single_request();
    assert_eq!(
        request.target,
        "/upload/storage/v1/b/chunks/o?uploadType=multipart&ifGenerationMatch=7"
    );
    // The check value of CRC-32C is 0xe3069283.
    let body = String::from_utf8_lossy(&request.body);
    assert!(
        body.contains(r#""crc32c":"4waSgw==""#) && body.contains("\r\n\r\n123456789\r\n--"),
        "{body}"
    );
}

#[tokio::test]
async fn azure_upload_has_its_condition_and_checksum() {
    let server =
        TestServer::start(|_| CannedResponse::new(201, "").with_header("etag", "\"8\"")).await;
    let (store, _dir) = open(AZURE, &server).await;
    assert_eq!(
        store
            .put(&key("a/b"), "abc".into(), Condition::Absent)
            .await,
        Ok(Version::new("\"8\""))
    );
    let request = server.single_request();
    assert_eq!(
        (
            request.target.as_str(),
            request.header("if-none-match"),
            request.header("content-md5")
        ),
        // The digest is from RFC 1321.
        (
            "/acme/chunks/a/b",
            Some("*"),
            Some("kAFQmDzST7DWlj99KOF/cg==")
        )
    );
}

#[tokio::test]
async fn azure_version_id_shows_that_versions_are_kept() {
    for (header, expected) in [("x-ms-request-id", false), ("x-ms-version-id", true)] {
        let server = TestServer::start(move |_| {
            let response = CannedResponse::new(201, "").with_header("etag", "\"8\"");
            response.with_header(header, "1")
        })
        .await;
        let (store, _dir) = open(AZURE, &server).await;
        store
            .put(&key("a"), "abc".into(), Condition::None)
            .await
            .unwrap();
        assert_eq!(store.keeps_versions(), expected, "{header}");
    }
}

#[tokio::test]
async fn errors_name_their_cause_and_are_not_retried() {
    for (url, status, code, is_transient, expected) in [
        (GCS, 404, "NoSuchKey", false, "object a not found"),
        (
            GCS,
            404,
            "NoSuchBucket",
            false,
            "the bucket chunks does not exist",
        ),
        (
            GCS,
            401,
            "AuthenticationRequired",
            false,
            "serviceAccountKey were rejected",
        ),
        (
            GCS,
            403,
            "AccessDenied",
            false,
            "grant roles/storage.objectUser",
        ),
        (
            GCS,
            403,
            "insufficientPermissions",
            false,
            "the OAuth scope",
        ),
        (
            AZURE,
            403,
            "KeyBasedAuthenticationNotPermitted",
            false,
            "allow shared key access",
        ),
        (GCS, 429, "SlowDown", true, "returned 429 SlowDown"),
        (AZURE, 404, "BlobNotFound", false, "object a not found"),
        (
            AZURE,
            404,
            "ContainerNotFound",
            false,
            "the container chunks does not exist",
        ),
        (
            AZURE,
            403,
            "AuthenticationFailed",
            false,
            "check them and the local clock",
        ),
        (AZURE, 403, "AuthorizationFailure", false, "firewall"),
        (
            AZURE,
            403,
            "AuthorizationPermissionMismatch",
            false,
            "grant Storage Blob Data",
        ),
        (
            AZURE,
            409,
            "BlobArchived",
            false,
            "409 BlobArchived: the object is archived; restore",
        ),
        (
            AZURE,
            409,
            "BlobImmutableDueToPolicy",
            false,
            "a retention policy or hold forbids",
        ),
        (
            GCS,
            403,
            "retentionPolicyNotMet",
            false,
            "a retention policy or hold forbids",
        ),
        (AZURE, 503, "ServerBusy", true, "returned 503 ServerBusy"),
    ] {
        let response = CannedResponse::s3_error(status, code, "<Signature>secret</Signature>")
            .with_header("retry-after", "7");
        let server = TestServer::start(move |_| response.clone()).await;
        let error = open(url, &server)
            .await
            .0
            .get(&key("a"), 0..1)
            .await
            .map(drop);
        let error = error.unwrap_err();
        let text = error.to_string();
        assert!(
            text.contains(expected) && !text.contains("secret"),
            "{code}: {text}"
        );
        assert_eq!(
            error.wait(),
            is_transient.then_some(Duration::from_secs(7)),
            "{code}"
        );
        server.single_request();
    }
}

#[tokio::test]
async fn unknown_codes_are_shown_without_advice() {
    for (url, status, code) in [
        (GCS, 403, "UserProjectAccountProblem"),
        (AZURE, 400, "InvalidUri"),
        (AZURE, 404, "Other"),
    ] {
        let server = TestServer::start(move |_| CannedResponse::s3_error(status, code, "")).await;
        let error = open(url, &server)
            .await
            .0
            .get(&key("a"), 0..1)
            .await
            .map(drop)
            .unwrap_err();
        let Error::Refused {
            reason,
            response: Some(response),
            ..
        } = error
        else {
            panic!("{error:?}")
        };
        assert_eq!(response.explain(), format!("{status} {code}"));
        assert!(
            reason.ends_with(&format!(" returned {status} {code}")),
            "{reason}"
        );
    }
}

#[tokio::test]
async fn bare_404_does_not_prove_that_an_object_is_missing() {
    for url in [GCS, AZURE] {
        let server = TestServer::start(|_| CannedResponse::new(404, "Not Found")).await;
        let (store, _dir) = open(url, &server).await;
        let got = store.get(&key("a"), 0..1).await;
        let deleted = store.delete(&key("a")).await;
        for result in [got.map(drop), deleted] {
            let Err(Error::Refused { reason, .. }) = &result else {
                panic!("{result:?}")
            };
            assert!(!reason.contains("does not exist"), "{reason}");
        }
    }
}

#[tokio::test]
async fn upload_that_google_cannot_place_names_the_bucket() {
    let body = r#"{"error":{"code":404,"errors":[{"reason":"notFound"}]}}"#;
    let server = TestServer::start(move |_| CannedResponse::new(404, body)).await;
    let (store, _dir) = open(GCS, &server).await;
    let error = store
        .put(&key("a"), Bytes::new(), Condition::None)
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("the bucket chunks does not exist"),
        "{error}"
    );
}

#[tokio::test]
async fn response_is_bounded_by_the_requested_range() {
    let server = TestServer::start(|_| CannedResponse::part("0123", 0, 10)).await;
    let error = open(GCS, &server)
        .await
        .0
        .get(&key("a"), 0..3)
        .await
        .map(drop);
    assert!(
        error
            .unwrap_err()
            .to_string()
            .contains("more bytes than requested")
    );
}

#[tokio::test]
async fn key_file_is_reloaded_and_limited() {
    let server = TestServer::start(|_| CannedResponse::new(500, "")).await;
    let (store, dir) = open(AZURE, &server).await;
    tokio::time::pause();
    let longest = "A".repeat(usize::try_from(KEY_FILE_LEN_MAX).unwrap());
    for (content, error) in [
        (longest.clone(), None),
        (longest + "\n", Some("limit of 65536 bytes")),
        ("not base64".to_owned(), Some("expected an access key")),
        ("\n".to_owned(), Some("the file is empty")),
        (BASE64_STANDARD.encode("second") + "\n", None),
    ] {
        fs::write(dir.path().join("accountKey"), content).unwrap();
        tokio::time::advance(KEY_CHECK_INTERVAL).await;
        match (
            store.locate(&key("a"), 0..1, Duration::from_secs(60)).await,
            error,
        ) {
            (Ok(url), None) => {
                // The order of the parameters is random.
                let parts: Vec<_> = url.split(['?', '&', '#']).collect();
                let is_signed = parts.iter().any(|part| part.starts_with("sig="));
                assert!(is_signed && parts.contains(&"sp=r"), "{url}");
            }
            (Err(found), Some(error)) => assert!(found.to_string().contains(error), "{found}"),
            (found, error) => panic!("{found:?}, expected {error:?}"),
        }
    }
}

#[tokio::test]
async fn google_kms_denial_names_the_role_on_the_key() {
    let body = r#"{"error":{"code":403,"message":"Permission denied on Cloud KMS key.",
        "errors":[{"reason":"forbidden"}]}}"#;
    let server = TestServer::start(move |_| CannedResponse::new(403, body)).await;
    let (store, _dir) = open(GCS, &server).await;
    let put = store.put(&key("a"), Bytes::new(), Condition::None).await;
    let text = put.unwrap_err().to_string();
    assert!(
        text.contains("grant roles/cloudkms.cryptoKeyEncrypterDecrypter")
            && !text.contains("objectUser"),
        "{text}"
    );
}

/// Requests a token from `url`. Returns whether that fails, and if so whether it is retried.
async fn is_token_retried(store: &CloudStore<gcs::Gcs>, url: &str, header: &str) -> Option<bool> {
    let request = http::Request::get(url).header(header, "true");
    let request = request.body(Upload::new([])).unwrap();
    let failure = store.transport.send(request).await.err()?;
    let error = store.error("get", "a", &failure);
    Some(matches!(error, Error::Unavailable { .. }))
}

/// Advances the clock. It cannot stay paused, because requests would time out.
async fn advance(by: Duration) {
    tokio::time::pause();
    tokio::time::advance(by).await;
    tokio::time::resume();
}

#[tokio::test]
async fn metadata_service_is_awaited_for_a_limited_time() {
    let status = Arc::new(AtomicU16::new(0));
    let shared = Arc::clone(&status);
    let server =
        TestServer::start(move |_| CannedResponse::new(shared.load(Ordering::SeqCst), "")).await;
    let bucket = TestServer::start(|_| CannedResponse::new(500, "")).await;
    let options = StoreOptions {
        endpoint: Some(bucket.url()),
        ..StoreOptions::default()
    };
    let store = gcs::open(&BucketSettings::s3("chunks", options).unwrap()).unwrap();
    let url = server.url();
    // Nothing listens on this port, and no other test can be given it.
    let closed = "http://127.0.0.1:1";
    for (failing, code, header) in [
        (closed, 200, "metadata-flavor"),
        (&url, 404, "metadata"),
        (&url, 410, "metadata"),
    ] {
        status.store(code, Ordering::SeqCst);
        for is_awaited in [true, false] {
            let is_retried = is_token_retried(&store, failing, header).await;
            assert_eq!(
                (is_retried, store.awaits_credentials()),
                (Some(is_awaited), is_awaited),
                "{code}"
            );
            advance(OUTAGE_MAX).await;
        }
        // A success ends the outage, so the next one is awaited again.
        status.store(200, Ordering::SeqCst);
        assert_eq!(is_token_retried(&store, &url, header).await, None);
    }
    // A denial is final, and so is a 404 of another token service.
    for (code, header) in [(400, "metadata"), (403, "metadata"), (404, "other")] {
        status.store(code, Ordering::SeqCst);
        let is_retried = is_token_retried(&store, &url, header).await;
        assert_eq!(
            (is_retried, store.awaits_credentials()),
            (Some(false), false),
            "{code}"
        );
    }
}
