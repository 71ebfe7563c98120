use super::*;

async fn put(server: &Seaweed, path: &str, body: &'static str) -> StatusCode {
    let put = Request::new(Method::PUT, path.to_owned()).body(Bytes::from_static(body.as_bytes()));
    server.send(put).await.unwrap().0
}

async fn get(server: &Seaweed, path: &str) -> (StatusCode, Bytes) {
    server.send(Request::new(Method::GET, path.to_owned())).await.unwrap()
}

#[tokio::test]
async fn objects_survive_a_kill_and_drop_cleans_up() {
    let server = Seaweed::start().await.unwrap();
    let object = format!("/{}/a", server.new_bucket().await.unwrap());
    assert_eq!(put(&server, &object, "content").await, StatusCode::OK);
    server.kill().unwrap();
    let result = server.send(Request::new(Method::GET, object.clone())).await;
    assert!(result.is_err(), "{result:?}");
    server.restart().await.unwrap();
    assert_eq!(get(&server, &object).await, (StatusCode::OK, Bytes::from_static(b"content")));

    let (dir, address) = (server.dir.clone(), server.address());
    assert!(dir.is_dir());
    drop(server);
    assert!(!dir.exists());
    assert!(std::net::TcpListener::bind(address).is_ok(), "the port is still in use");
}

#[tokio::test]
async fn user_permissions_are_enforced() {
    let server = Seaweed::shared().await.unwrap();
    let object = format!("/{}/a", server.new_bucket().await.unwrap());
    assert_eq!(put(server, &object, "content").await, StatusCode::OK);
    let unknown = Credentials::new("unknown", "x");
    let wrong = Credentials { secret_key: "wrong".into(), ..Credentials::admin() };
    for (user, may_get, may_put) in [
        (Credentials::admin(), true, true),
        (Credentials::reader(), true, false),
        (Credentials::unprivileged(), false, false),
        (unknown, false, false),
        (wrong, false, false),
    ] {
        let status = |may| if may { StatusCode::OK } else { StatusCode::FORBIDDEN };
        let send = |method, body: &'static str| {
            let body = Bytes::from_static(body.as_bytes());
            Request::new(method, object.clone()).body(body).send(server.address(), &user)
        };
        assert_eq!(send(Method::GET, "").await.unwrap().0, status(may_get), "{user:?}");
        assert_eq!(send(Method::PUT, "x").await.unwrap().0, status(may_put), "{user:?}");
    }
}

#[tokio::test]
async fn put_into_missing_bucket_fails() {
    let server = Seaweed::shared().await.unwrap();
    assert_eq!(put(server, "/no-such-bucket/a", "content").await, StatusCode::NOT_FOUND);
    let existing = format!("/{}/a", server.new_bucket().await.unwrap());
    assert_eq!(put(server, &existing, "content").await, StatusCode::OK);
}

#[tokio::test]
async fn checksum_is_verified_but_signed_digest_is_not() {
    let server = Seaweed::shared().await.unwrap();
    let object = format!("/{}/a", server.new_bucket().await.unwrap());
    let put = || Request::new(Method::PUT, object.clone()).body(Bytes::from_static(b"hello world"));
    let other = || Bytes::from_static(b"hellp world");
    assert_eq!(server.send(put().tamper_body(other())).await.unwrap().0, StatusCode::OK);
    assert_eq!(get(server, &object).await.1, other());
    // The header is the CRC-32C of the signed body.
    let checked = || put().header("x-amz-checksum-crc32c", "yZRlqg==");
    let (status, body) = server.send(checked().tamper_body(other())).await.unwrap();
    assert_eq!(status, StatusCode::BAD_REQUEST);
    assert!(String::from_utf8_lossy(&body).contains("<Code>BadDigest</Code>"), "{body:?}");
    assert_eq!(server.send(checked()).await.unwrap().0, StatusCode::OK);
}
