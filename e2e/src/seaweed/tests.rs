use super::*;

async fn put(server: &Seaweed, path: &str, body: &'static str) -> StatusCode {
    let put = Request::new(Method::PUT, path.to_owned()).body(Bytes::from_static(body.as_bytes()));
    server.send(put).await.unwrap().0
}

async fn get(server: &Seaweed, path: &str) -> (StatusCode, Bytes) {
    server
        .send(Request::new(Method::GET, path.to_owned()))
        .await
        .unwrap()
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
    assert_eq!(
        get(&server, &object).await,
        (StatusCode::OK, Bytes::from_static(b"content"))
    );

    let dir = server.dir.clone();
    let address = server.address();
    assert!(dir.is_dir());
    drop(server);
    assert!(!dir.exists());
    assert!(
        std::net::TcpListener::bind(address).is_ok(),
        "the port is still in use"
    );
}
