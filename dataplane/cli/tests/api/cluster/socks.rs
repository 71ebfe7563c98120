//! The CLI reaches a private cluster through the SOCKS proxy that the kubeconfig names.

use std::net::Ipv4Addr;
use std::{fs, io};

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::TestCluster;
use crate::harness::run;

/// Only the proxy resolves this name, so no connection can bypass it.
const PRIVATE_HOST: &str = "api.invalid";

/// Reads a stream, which takes both API requests and a forwarded port.
pub(super) async fn check(cluster: &TestCluster) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let mut file: Value = serde_json::from_slice(&fs::read(&cluster.kubeconfig).unwrap()).unwrap();
    let entry = &mut file["clusters"][0]["cluster"];
    entry["server"] = json!(
        entry["server"]
            .as_str()
            .unwrap()
            .replace("127.0.0.1", PRIVATE_HOST)
    );
    entry["tls-server-name"] = json!("127.0.0.1");
    entry["proxy-url"] = json!(format!("socks5://{}", listener.local_addr().unwrap()));
    let home = tempfile::tempdir().unwrap();
    let kubeconfig = home.path().join("kubeconfig");
    fs::write(&kubeconfig, file.to_string()).unwrap();

    let mut proxy = JoinSet::new();
    proxy.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((client, _)) = listener.accept().await {
            connections.spawn(relay(client));
        }
    });
    let mut read = cluster.command(&["stream", "read", "orders"]);
    read.env("KUBECONFIG", kubeconfig).env("HOME", home.path());
    assert_eq!(run(&mut read).ok(), "tea\ncoffee\nmilk\n");
}

/// Serves one `CONNECT` of RFC 1928 to a host name, without authentication.
async fn relay(mut client: TcpStream) -> io::Result<()> {
    let mut greeting = [0; 3];
    client.read_exact(&mut greeting).await?;
    client.write_all(&[5, 0]).await?;
    let mut request = [0; 5 + PRIVATE_HOST.len()];
    client.read_exact(&mut request).await?;
    assert!(request.ends_with(PRIVATE_HOST.as_bytes()), "{request:?}");
    let port = client.read_u16().await?;
    let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    client.write_all(&[5, 0, 0, 1, 0, 0, 0, 0, 0, 0]).await?;
    copy_bidirectional(&mut client, &mut server).await.map(drop)
}
