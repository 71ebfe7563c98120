//! The Writer and the pusher reach the object store through `HTTP_PROXY` and `HTTPS_PROXY`.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;
use pyramid_e2e::process::free_port;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::life_cycle::Installation;
use crate::test_env::Bucket;

/// A forward proxy that sends every connection to one server, whichever host the client names.
struct ForwardProxy {
    url: String,
    /// The first line of each connection.
    requests: Arc<Mutex<Vec<String>>>,
    _serving: JoinSet<()>,
}

impl ForwardProxy {
    async fn start(server: SocketAddr) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let requests = Arc::default();
        let mut serving = JoinSet::new();
        let recorded = Arc::clone(&requests);
        serving.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(forward(client, server, Arc::clone(&recorded)));
            }
        });
        Self {
            url,
            requests,
            _serving: serving,
        }
    }
}

async fn forward(
    client: TcpStream,
    server: SocketAddr,
    requests: Arc<Mutex<Vec<String>>>,
) -> std::io::Result<()> {
    let mut client = BufReader::new(client);
    let mut line = String::new();
    if client.read_line(&mut line).await? == 0 {
        return Ok(());
    }
    requests.lock().push(line.clone());
    let mut server = TcpStream::connect(server).await?;
    if line.starts_with("CONNECT ") {
        // The headers end with an empty line.
        while client.read_line(&mut line).await? > "\r\n".len() {}
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
    } else {
        server.write_all(line.as_bytes()).await?;
    }
    copy_bidirectional(&mut client, &mut server).await.map(drop)
}

async fn ship_and_replay(bucket: &Bucket, variables: Vec<String>) {
    let mut installation = Installation::new(bucket.config(), variables);
    installation.bootstrap().await;
    installation.ship_chunk().await;
    installation.check_replay().await;
}

/// Returns the address of a closed port. As an endpoint, it works only through the proxy.
fn closed_address() -> String {
    format!("127.0.0.1:{}", free_port().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn https_store_is_reached_through_a_tunnel() {
    let mut bucket = Bucket::https().await;
    let address = closed_address();
    let proxy = ForwardProxy::start(bucket.server.https_address()).await;
    bucket.options.endpoint = Some(format!("https://{address}"));
    ship_and_replay(&bucket, vec![format!("HTTPS_PROXY={}", proxy.url)]).await;
    let mut requests = proxy.requests.lock().clone();
    requests.dedup();
    assert_eq!(requests, [format!("CONNECT {address} HTTP/1.1\r\n")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn http_store_is_reached_through_the_proxy() {
    let mut bucket = Bucket::http().await;
    let address = closed_address();
    let proxy = ForwardProxy::start(bucket.server.address()).await;
    bucket.options.endpoint = Some(format!("http://{address}"));
    ship_and_replay(&bucket, vec![format!("HTTP_PROXY={}", proxy.url)]).await;
    let requests = proxy.requests.lock().clone();
    assert!(
        requests.iter().all(|line| line.contains(&address)),
        "{requests:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn no_proxy_bypasses_the_proxy() {
    let [plain, secure] = Bucket::http_and_https().await;
    for (name, server, bucket) in [
        ("HTTP_PROXY", plain.server.address(), plain),
        ("HTTPS_PROXY", secure.server.https_address(), secure),
    ] {
        let proxy = ForwardProxy::start(server).await;
        let variables = [
            format!("{name}={}", proxy.url),
            "NO_PROXY=a.test,127.0.0.1".to_owned(),
        ];
        ship_and_replay(&bucket, variables.into()).await;
        assert_eq!(*proxy.requests.lock(), Vec::<String>::new(), "{name}");
    }
}
