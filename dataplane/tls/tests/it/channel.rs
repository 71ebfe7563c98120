//! Tests of `accept` and `connect` with tonic on both sides, and with many concurrent connections.

use std::collections::VecDeque;
use std::future::pending;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::pb::v1::consumer_client::ConsumerClient;
use pyramid_protocol::pb::v1::consumer_server::{Consumer, ConsumerServer};
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::pb::v1::{PushRequest, PushResponse, Refusal, Rejected};
use pyramid_runtime::net::{
    self, Accept, AcceptedConnection, BoxIo, Connect, ConnectionAge, Peer, PipeConnect, TcpAccept,
    TcpConnect, pipes,
};
use pyramid_tls::authority::{self, namespace_uid_name};
use pyramid_tls::{
    CONNECT_TIMEOUT, ConnectError, HANDSHAKE_TIMEOUT, HANDSHAKES_MAX, RefusalReason, Tls,
};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;
use tonic::{Code, Request, Response, Status};

use crate::test_pki::{
    TestPki, connect_error, eventually, greet, read_greeting, refused, user_id, user_request,
    with_paused_clock,
};

/// A service that returns the identity of its caller.
struct EchoIdentity;

#[tonic::async_trait]
impl Consumer for EchoIdentity {
    async fn push(&self, request: Request<PushRequest>) -> Result<Response<PushResponse>, Status> {
        let peer = request
            .extensions()
            .get::<Peer>()
            .cloned()
            .unwrap_or_default();
        let reason = peer
            .identity
            .map(|identity| identity.to_string())
            .unwrap_or_default();
        let result = Some(PushResult::Rejected(Rejected { offset: 0, reason }));
        Ok(Response::new(PushResponse { result }))
    }
}

async fn serve(tls: &Tls, age: ConnectionAge) -> (SocketAddr, JoinSet<()>) {
    let tcp = TcpAccept::bind((Ipv4Addr::LOCALHOST, 0).into())
        .await
        .unwrap();
    let address = tcp.local_address().unwrap();
    let incoming = net::incoming_with_age(tls.accept(tcp), age);
    let mut serving = JoinSet::new();
    serving.spawn(async move {
        net::server_with_age(age)
            .add_service(ConsumerServer::new(EchoIdentity))
            .serve_with_incoming(incoming)
            .await
            .unwrap();
    });
    (address, serving)
}

fn client(tls: &Tls, address: SocketAddr) -> ConsumerClient<tonic::transport::Channel> {
    let connect = Arc::new(tls.connect(Arc::new(TcpConnect)));
    ConsumerClient::new(net::channel(connect, &address.to_string()).unwrap())
}

async fn caller_identity(
    client: &mut ConsumerClient<tonic::transport::Channel>,
) -> Result<String, Status> {
    let result = with_paused_clock(client.push(PushRequest::default()))
        .await?
        .into_inner()
        .result;
    let Some(PushResult::Rejected(Rejected { reason, .. })) = result else {
        panic!("{result:?}")
    };
    Ok(reason)
}

#[tokio::test]
async fn service_sees_the_identity_of_its_caller() {
    let pki = TestPki::new();
    let (address, _serving) = serve(&pki.writer(), ConnectionAge::default()).await;
    assert_eq!(
        caller_identity(&mut client(&pki.user(), address))
            .await
            .unwrap(),
        user_id().as_str()
    );
}

#[tokio::test]
async fn status_explains_an_untrusted_server() {
    let pki = TestPki::new();
    let (address, _serving) = serve(&pki.writer(), ConnectionAge::default()).await;
    let stranger = TestPki::new().user();
    let status = caller_identity(&mut client(&stranger, address))
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    assert_eq!(
        status.message(),
        format!(
            "the server's certificate is not signed by a CA in {}; use the ca.crt of the server's \
             cluster",
            stranger.directory().join("ca.crt").display()
        )
    );
    caller_identity(&mut client(&pki.user(), address))
        .await
        .unwrap();
}

/// The refusal arrives after the client considers the handshake complete.
#[tokio::test]
async fn status_explains_a_refused_client_certificate() {
    let pki = TestPki::new();
    let (address, _serving) = serve(&pki.writer(), ConnectionAge::default()).await;
    let other = crate::test_pki::authority(&pki.clock);
    let issued = other.issue(&user_request(), &*pki.clock).unwrap();
    let both =
        pyramid_tls::bundle::join(&[pki.authority.bundle_pem(), other.bundle_pem()]).unwrap();
    pyramid_tls::write_directory(&pki.path("other"), &issued, &both).unwrap();
    let refused = Tls::open(&pki.path("other"), pki.clock.clone()).unwrap();
    let status = caller_identity(&mut client(&refused, address))
        .await
        .unwrap_err();
    assert_eq!(
        (status.code(), status.message()),
        (
            Code::Unavailable,
            "the server refused the certificate of spiffe://test.local/ns/shop/sa/user: it does \
             not trust the issuing CA; get tls.crt from that cluster's CA"
        )
    );
    caller_identity(&mut client(&pki.user(), address))
        .await
        .unwrap();
}

#[tokio::test]
async fn calls_continue_after_connection_reaches_max_age() {
    let pki = TestPki::new();
    let writer = pki.writer();
    let age = ConnectionAge {
        max: Duration::from_millis(50),
        grace: Duration::from_secs(3600),
    };
    let (address, _serving) = serve(&writer, age).await;
    let mut client = client(&pki.user(), address);
    while writer.status().handshakes < 4 {
        // The clock is paused during a call, so let time pass between calls.
        sleep(Duration::from_millis(10)).await;
        match caller_identity(&mut client).await {
            Ok(identity) => assert_eq!(identity, user_id().as_str()),
            // The connection was closed after the channel picked it for the call.
            Err(status) => assert!(Refusal::from_status(&status).retry, "{status:?}"),
        }
    }
}

fn greet_over_pipes(server: &Tls) -> (PipeConnect, JoinSet<()>) {
    let (pipes, accept) = pipes();
    let mut serving = JoinSet::new();
    serving.spawn(greet(server.accept(accept)));
    (pipes, serving)
}

/// Opens a connection without starting a handshake.
async fn open_idle(pipes: &PipeConnect) -> BoxIo {
    pipes.connect("localhost:1").await.unwrap()
}

async fn connect(client: &Tls, pipes: &PipeConnect) -> io::Result<BoxIo> {
    client
        .connect(Arc::new(pipes.clone()))
        .connect("localhost:1")
        .await
}

#[tokio::test(start_paused = true)]
async fn excess_handshake_evicts_the_oldest() {
    for (idle, is_overloaded) in [(HANDSHAKES_MAX - 1, false), (HANDSHAKES_MAX, true)] {
        let pki = TestPki::new();
        let writer = pki.writer();
        let (pipes, _serving) = greet_over_pipes(&writer);
        let mut kept = Vec::new();
        for _ in 0..idle {
            kept.push(open_idle(&pipes).await);
        }
        let start = Instant::now();
        let io = connect(&pki.user(), &pipes).await.unwrap();
        assert_eq!(
            read_greeting(io).await.unwrap(),
            user_id().as_str(),
            "{idle}"
        );
        assert_eq!(start.elapsed(), Duration::ZERO, "{idle}");
        let evictions: &[_] = if is_overloaded {
            &[(RefusalReason::Overloaded, 1)]
        } else {
            &[]
        };
        assert_eq!(refused(&writer), evictions, "{idle}");

        let mut ends = Vec::new();
        for pipe in &mut kept[..2] {
            let _result = pipe.read_to_end(&mut Vec::new()).await;
            ends.push(start.elapsed());
        }
        let first = if is_overloaded {
            Duration::ZERO
        } else {
            HANDSHAKE_TIMEOUT
        };
        assert_eq!(ends, [first, HANDSHAKE_TIMEOUT], "{idle}");
    }
}

#[tokio::test(start_paused = true)]
async fn burst_of_handshakes_waits_instead_of_evicting() {
    let pki = TestPki::new();
    let writer = pki.writer();
    let (pipes, _serving) = greet_over_pipes(&writer);
    let mut burst = Vec::new();
    for _ in 0..HANDSHAKES_MAX + 32 {
        burst.push(open_idle(&pipes).await);
    }
    sleep(Duration::from_millis(1)).await;
    let connector = TlsConnector::from(Arc::new(pki.raw_client(Some(pki.client_cert()))));
    let mut clients = JoinSet::new();
    for io in burst {
        let handshake = connector.connect(ServerName::try_from("localhost").unwrap(), io);
        clients.spawn(async move { read_greeting(handshake.await?).await });
    }
    // Until the first handshake ends, the burst looks like idle connections.
    let results = clients.join_all().await;
    assert_eq!(results.iter().filter(|it| it.is_err()).count(), 1);
    assert_eq!(refused(&writer), [(RefusalReason::Overloaded, 1)]);
}

#[tokio::test(start_paused = true)]
async fn idle_flood_is_evicted_slowly_and_waits_at_most_2_s() {
    // The length of the queue depends on this limit.
    pyramid_runtime::open_files::raise_limit();
    let pki = TestPki::new();
    let writer = pki.writer();
    let (pipes, _serving) = greet_over_pipes(&writer);
    let mut flood = Vec::new();
    for _ in 0..HANDSHAKES_MAX + 220 {
        flood.push(open_idle(&pipes).await);
    }
    for (wait_ms, closed) in [(5, 1), (10, 2), (1_990, 201), (10, 220)] {
        sleep(Duration::from_millis(wait_ms)).await;
        assert_eq!(refused(&writer), [(RefusalReason::Overloaded, closed)]);
    }
}

/// The kernel's backlog. Like a socket, its lock makes a task yield once it has used up its budget.
struct Backlog(Mutex<VecDeque<AcceptedConnection>>);

#[async_trait::async_trait]
impl Accept for Backlog {
    async fn accept(&self) -> io::Result<AcceptedConnection> {
        let next = self.0.lock().await.pop_front();
        match next {
            Some(connection) => Ok(connection),
            None => pending().await,
        }
    }
}

/// Clients that hang up keep the handshakes below their limit, as in a flood of hellos. Unless the
/// backlog is drained, they then wait there in order of arrival.
#[tokio::test(start_paused = true)]
async fn other_address_overtakes_a_flood_in_the_backlog() {
    const FLOOD: &str = "10.0.0.1:1";
    let (started, mut order) = mpsc::channel(4 * HANDSHAKES_MAX);
    let addresses = std::iter::repeat_n(FLOOD, 3 * HANDSHAKES_MAX).chain(["10.0.0.2:1"]);
    let connections = addresses.map(|address| {
        let peer = Peer {
            address: address.to_owned(),
            ..Peer::default()
        };
        let started = started.clone();
        // The first read of the handshake polls this future.
        AcceptedConnection::new(Box::new(tokio::io::empty()), peer).close_when(async move {
            let _result = started.try_send(address);
            pending::<()>().await;
        })
    });
    let backlog = Backlog(Mutex::new(connections.collect()));
    drop(started);
    let pki = TestPki::new();
    let mut serving = JoinSet::new();
    serving.spawn(greet(pki.writer().accept(backlog)));
    let mut earlier = 0;
    while order.recv().await.unwrap() == FLOOD {
        earlier += 1;
    }
    // The flood gets the free slots and one turn.
    assert_eq!(earlier, HANDSHAKES_MAX + 1);
}

#[tokio::test(start_paused = true)]
async fn completed_handshakes_release_their_slot() {
    let pki = TestPki::new();
    let writer = pki.writer();
    let (pipes, _serving) = greet_over_pipes(&writer);
    let _silent = open_idle(&pipes).await;
    let client = pki.user();
    for _ in 0..HANDSHAKES_MAX + 1 {
        let io = connect(&client, &pipes).await.unwrap();
        assert_eq!(read_greeting(io).await.unwrap(), user_id().as_str());
    }
    assert_eq!(refused(&writer), []);
}

#[tokio::test(start_paused = true)]
async fn idle_client_is_dropped_after_5_s() {
    let pki = TestPki::new();
    let writer = pki.writer();
    let (pipes, _serving) = greet_over_pipes(&writer);
    let start = Instant::now();
    let mut idle = open_idle(&pipes).await;
    let mut received = Vec::new();
    let _result = idle.read_to_end(&mut received).await;
    assert_eq!((start.elapsed(), received), (HANDSHAKE_TIMEOUT, Vec::new()));
    assert_eq!(refused(&writer), [(RefusalReason::Timeout, 1)]);
}

/// An HTTP/2 client sends its first bytes as soon as its side of the handshake is complete.
#[tokio::test(start_paused = true)]
async fn refused_client_that_writes_first_reads_the_alert() {
    let pki = TestPki::new();
    let writer = pki.writer();
    let (pipes, _serving) = greet_over_pipes(&writer);
    let connector = TlsConnector::from(Arc::new(pki.raw_client(None)));
    let server = ServerName::try_from("localhost").unwrap();
    let mut client = connector
        .connect(server, open_idle(&pipes).await)
        .await
        .unwrap();
    eventually(|| !refused(&writer).is_empty(), || "a refusal".to_owned()).await;
    client
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        .await
        .unwrap();
    client.flush().await.unwrap();
    let error = client.read(&mut [0]).await.unwrap_err();
    assert!(error.to_string().contains("CertificateRequired"), "{error}");
    assert_eq!(refused(&writer), [(RefusalReason::NoCertificate, 1)]);
}

#[tokio::test(start_paused = true)]
async fn unresponsive_server_times_out_after_4_s() {
    let pki = TestPki::new();
    let (pipes, _unpolled) = pipes();
    let start = Instant::now();
    let error = connect_error(connect(&pki.user(), &pipes).await);
    assert!(
        matches!(error, ConnectError::Timeout(CONNECT_TIMEOUT)),
        "{error}"
    );
    assert!(
        !error.to_string().contains("TLS"),
        "a paused server has no TLS problem: {error}"
    );
    assert_eq!(start.elapsed(), CONNECT_TIMEOUT);
}

/// A server's `select!` loop cancels `accept` whenever another branch completes.
#[tokio::test(start_paused = true)]
async fn accept_is_cancel_safe() {
    let pki = TestPki::new();
    let writer = pki.writer();
    let (pipes, accept) = pipes();
    let accept = writer.accept(accept);
    let client = pki.user();
    let mut clients = JoinSet::new();
    for _ in 0..10 {
        let client = client.clone();
        let pipes = pipes.clone();
        clients.spawn(async move { read_greeting(connect(&client, &pipes).await?).await });
    }
    let mut taken = Vec::new();
    while taken.len() < 10 {
        if let Ok(connection) = timeout(Duration::ZERO, accept.accept()).await {
            let mut connection = connection.unwrap();
            connection.write_all(b"hello\n").await.unwrap();
            taken.push(connection);
        }
        tokio::task::yield_now().await;
    }
    while let Some(greeted) = clients.join_next().await {
        assert_eq!(greeted.unwrap().unwrap(), "hello");
    }
    assert_eq!(refused(&writer), []);
}

#[tokio::test(start_paused = true)]
async fn accept_returns_listener_errors_but_not_handshake_errors() {
    let pki = TestPki::new();
    let writer = pki.writer();
    let (pipes, accept) = pipes();
    let accept = writer.accept(accept);
    let mut noise = open_idle(&pipes).await;
    noise.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let request = authority::Request {
        dns_names: vec![namespace_uid_name("4f1c")],
        ..user_request()
    };
    let client = pki.open("user", &request);
    let serial = client.status().serial;
    let good = pipes.clone();
    let mut clients = JoinSet::new();
    clients.spawn(async move { read_greeting(connect(&client, &good).await?).await });
    let mut first = accept.accept().await.unwrap();
    assert_eq!(
        first.peer(),
        &Peer {
            address: String::new(),
            identity: Some(user_id()),
            namespace_uid: Some("4f1c".into()),
            serial: Some(serial.into()),
        }
    );
    first.write_all(b"hello\n").await.unwrap();
    assert_eq!(
        clients.join_next().await.unwrap().unwrap().unwrap(),
        "hello"
    );
    drop((pipes, clients));
    let error = accept.accept().await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::NotConnected);
    assert_eq!(refused(&writer), [(RefusalReason::NotTls, 1)]);
}
