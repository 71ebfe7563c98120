use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

/// Always yields another connection from the configured address.
struct EndlessAccept(Arc<Mutex<&'static str>>);

#[tonic::async_trait]
impl Accept for EndlessAccept {
    async fn accept(&self) -> io::Result<AcceptedConnection> {
        let address = (*self.0.lock()).to_owned();
        let (local, _remote) = tokio::io::duplex(1);
        Ok(AcceptedConnection::new(
            Box::new(local),
            Peer {
                address,
                ..Peer::default()
            },
        ))
    }
}

#[tokio::test]
async fn dual_stack_listener_reports_ipv4_peers() {
    let listener = TcpAccept::bind("[::]:0".parse().unwrap()).await.unwrap();
    let port = listener.local_address().unwrap().port();
    let client = TcpStream::connect((Ipv4Addr::LOCALHOST, port))
        .await
        .unwrap();
    let accepted = listener.accept().await.unwrap();
    let expected = client.local_addr().unwrap().to_string();
    assert_eq!(accepted.peer().address, expected);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn accepted_socket_is_probed_and_has_small_buffers() {
    let accept = TcpAccept::bind("127.0.0.1:0".parse().unwrap())
        .await
        .unwrap();
    let accept = accept.with_small_buffers();
    let _client = TcpStream::connect(accept.local_address().unwrap())
        .await
        .unwrap();
    let stream = accept.listener.accept().await.unwrap().0;
    accept.configure(&stream).unwrap();
    let socket = SockRef::from(&stream);
    assert!(socket.keepalive().unwrap());
    assert_eq!(socket.tcp_user_timeout().unwrap(), Some(TCP_USER_TIMEOUT));
    assert_eq!(
        socket.recv_buffer_size().unwrap(),
        LOCAL_SOCKET_BUFFER_BYTES
    );
    assert_eq!(socket.tcp_notsent_lowat().unwrap(), LOCAL_UNSENT_BYTES_MAX);
}

#[test]
fn only_guaranteed_local_addresses_are_loopback() {
    for address in ["127.0.0.1:1", "127.9.9.9:1", "[::1]:1", "localhost:7400"] {
        assert!(is_loopback(address), "{address}");
    }
    for address in [
        "10.0.0.1:1",
        "[::2]:1",
        "localhost",
        "localhost.a:1",
        "127.0.0.1.a:1",
        "",
    ] {
        assert!(!is_loopback(address), "{address}");
    }
}

#[tokio::test(start_paused = true)]
async fn new_address_evicts_a_connection_of_the_largest() {
    let address = Arc::new(Mutex::new("10.0.0.1:1"));
    let mut incoming = std::pin::pin!(incoming(EndlessAccept(Arc::clone(&address))));
    let mut flood = Vec::new();
    for _ in 0..CONNECTIONS_MAX {
        flood.push(incoming.next().await.unwrap().unwrap());
    }
    assert!(
        incoming.next().await.unwrap().is_err(),
        "the limit is reached"
    );
    *address.lock() = "10.0.0.2:1";
    let mut other = incoming.next().await.unwrap().unwrap();
    assert_eq!(other.peer().address, "10.0.0.2:1");
    let error = flood[0].read(&mut [0]).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
    assert!(flood[0].write(&[0]).await.is_err());
    // These two connections survive. Their remote ends are closed, which reads as EOF.
    assert_eq!(flood[1].read(&mut [0]).await.unwrap(), 0);
    assert_eq!(other.read(&mut [0]).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn limited_port_always_admits_a_new_client() {
    let address = Arc::new(Mutex::new(""));
    let accept = EndlessAccept(Arc::clone(&address));
    let mut incoming = std::pin::pin!(incoming_limited(accept, ConnectionAge::default(), 3));
    let mut clients = Vec::new();
    for client in ["10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1", "10.0.0.4:1"] {
        *address.lock() = client;
        clients.push(incoming.next().await.unwrap().unwrap());
    }
    let error = clients[0].read(&mut [0]).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
    assert_eq!(clients[3].read(&mut [0]).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn silent_client_is_disconnected() {
    let ConnectionAge { max, grace } = ConnectionAge::default();
    for (sends, expected) in [(false, FIRST_BYTES_TIMEOUT), (true, max + grace)] {
        let (connect, pipes) = pipes();
        let mut remote = connect.open(64).await.unwrap();
        let mut incoming = std::pin::pin!(incoming_limited(pipes, ConnectionAge::default(), 1));
        let mut local = incoming.next().await.unwrap().unwrap();
        let start = tokio::time::Instant::now();
        if sends {
            remote.write_all(b"a").await.unwrap();
            assert_eq!(local.read(&mut [0]).await.unwrap(), 1);
        }
        assert_eq!(local.read(&mut [0]).await.unwrap(), 0);
        assert_eq!(start.elapsed(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn close_when_aborts_the_connection() {
    let (local, _remote) = tokio::io::duplex(1);
    let (close, closed) = tokio::sync::oneshot::channel::<()>();
    let accepted = AcceptedConnection::new(Box::new(local), Peer::default());
    let mut accepted = accepted.close_when(async { drop(closed.await) });
    assert_eq!(accepted.write(&[0]).await.unwrap(), 1);
    let mut bytes = [0];
    let (read, ()) = tokio::join!(accepted.read(&mut bytes), async { drop(close) });
    assert_eq!(read.unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
    assert!(accepted.write(&[0]).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn reads_return_eof_after_max_age_and_grace() {
    let age = ConnectionAge {
        max: Duration::from_secs(60),
        grace: Duration::from_secs(5),
    };
    let (connect, pipes) = pipes();
    let mut remote = connect.open(64).await.unwrap();
    let mut incoming = std::pin::pin!(incoming_with_age(pipes, age));
    let mut local = incoming.next().await.unwrap().unwrap();
    let start = tokio::time::Instant::now();
    remote.write_all(b"a").await.unwrap();
    let mut bytes = [0; 2];
    assert_eq!(local.read(&mut bytes).await.unwrap(), 1);
    // The read blocks until the deadline, and later bytes are not delivered.
    let late = timeout(Duration::from_secs(64), local.read(&mut bytes)).await;
    assert!(late.is_err(), "{late:?}");
    assert_eq!(local.read(&mut bytes).await.unwrap(), 0);
    assert_eq!(start.elapsed(), Duration::from_secs(65));
    remote.write_all(b"b").await.unwrap();
    assert_eq!(local.read(&mut bytes).await.unwrap(), 0);
    // Writes still succeed.
    local.write_all(b"bye").await.unwrap();
    drop(local);
    let mut received = Vec::new();
    remote.read_to_end(&mut received).await.unwrap();
    assert_eq!(received, b"bye");
}
