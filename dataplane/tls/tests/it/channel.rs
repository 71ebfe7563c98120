//! With tonic on both sides: what a service sees of its caller, and what a caller is told.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::net::{
    self, Accept, Accepted, Age, BoxIo, Connect, Peer, TcpAccept, TcpConnect,
};
use pyramid_protocol::pb::v1::consumer_client::ConsumerClient;
use pyramid_protocol::pb::v1::consumer_server::{Consumer, ConsumerServer};
use pyramid_protocol::pb::v1::push_response::Answer;
use pyramid_protocol::pb::v1::{PushRequest, PushResponse, Refusal, Rejected};
use pyramid_tls::authority::{self, namespace_uid_name};
use pyramid_tls::{CONNECT_TIMEOUT, ConnectError, HANDSHAKE_TIMEOUT, HANDSHAKES_MAX, Reason, Tls};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;
use tonic::{Code, Request, Response, Status};

use crate::world::{
    World, eventually, greet, greeting, refused, user_id, user_request, why, with_stopped_clock,
};

/// Answers with who asks.
struct Mirror;

#[tonic::async_trait]
impl Consumer for Mirror {
    async fn push(&self, request: Request<PushRequest>) -> Result<Response<PushResponse>, Status> {
        let peer = request.extensions().get::<Peer>().cloned().unwrap_or_default();
        let reason = peer.identity.map(|identity| identity.to_string()).unwrap_or_default();
        let answer = Some(Answer::Rejected(Rejected { offset: 0, reason }));
        Ok(Response::new(PushResponse { answer }))
    }
}

async fn serve(tls: &Tls, age: Age) -> (SocketAddr, JoinSet<()>) {
    let tcp = TcpAccept::bind((Ipv4Addr::LOCALHOST, 0).into()).await.unwrap();
    let address = tcp.local_address().unwrap();
    let incoming = net::incoming_with_age(tls.accept(tcp), age);
    let mut serving = JoinSet::new();
    serving.spawn(async move {
        net::server_with_age(age)
            .add_service(ConsumerServer::new(Mirror))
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

async fn asked(client: &mut ConsumerClient<tonic::transport::Channel>) -> Result<String, Status> {
    let answer = with_stopped_clock(client.push(PushRequest::default())).await?.into_inner().answer;
    let Some(Answer::Rejected(Rejected { reason, .. })) = answer else { panic!("{answer:?}") };
    Ok(reason)
}

#[tokio::test]
async fn a_service_sees_the_identity_of_its_caller() {
    let world = World::new();
    let (address, _serving) = serve(&world.writer(), Age::default()).await;
    assert_eq!(asked(&mut client(&world.user(), address)).await.unwrap(), user_id().as_str());
}

#[tokio::test]
async fn a_caller_is_told_in_the_status_why_there_is_no_connection() {
    let world = World::new();
    let (address, _serving) = serve(&world.writer(), Age::default()).await;
    let stranger = World::new().user();
    let status = asked(&mut client(&stranger, address)).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    assert_eq!(
        status.message(),
        format!(
            "the server's certificate is of another authority than {}; take the ca.crt of that \
             server's cluster",
            stranger.directory().join("ca.crt").display()
        )
    );
    asked(&mut client(&world.user(), address)).await.unwrap();
}

/// The refusal comes when the client thinks that the handshake is over.
#[tokio::test]
async fn a_caller_is_told_in_the_status_that_its_certificate_was_refused() {
    let world = World::new();
    let (address, _serving) = serve(&world.writer(), Age::default()).await;
    let other = crate::world::authority(&world.clock);
    let issued = other.issue(&user_request(), &*world.clock).unwrap();
    let both =
        pyramid_tls::bundle::join(&[world.authority.bundle_pem(), other.bundle_pem()]).unwrap();
    pyramid_tls::write_directory(&world.path("other"), &issued, &both).unwrap();
    let refused = Tls::open(&world.path("other"), world.clock.clone()).unwrap();
    let status = asked(&mut client(&refused, address)).await.unwrap_err();
    assert_eq!(
        (status.code(), status.message()),
        (
            Code::Unavailable,
            "the server refused the certificate of spiffe://test.local/ns/shop/sa/user: it is of \
             an authority that the server does not believe; get tls.crt from the authority of \
             that cluster"
        )
    );
    asked(&mut client(&world.user(), address)).await.unwrap();
}

#[tokio::test]
async fn a_connection_ends_of_age_and_calls_go_on_over_the_next() {
    let world = World::new();
    let writer = world.writer();
    let age = Age { max: Duration::from_millis(50), grace: Duration::from_secs(3600) };
    let (address, _serving) = serve(&writer, age).await;
    let mut client = client(&world.user(), address);
    while writer.status().handshakes < 4 {
        // No time passes during a call.
        sleep(Duration::from_millis(10)).await;
        match asked(&mut client).await {
            Ok(identity) => assert_eq!(identity, user_id().as_str()),
            // The connection ended between choosing it and sending the call.
            Err(status) => assert!(Refusal::from_status(&status).retry, "{status:?}"),
        }
    }
}

// Many connections at once, and calls of `accept` that are given up.

/// Connections in memory, so that time can be stopped.
#[derive(Clone)]
struct Pipes(mpsc::Sender<DuplexStream>);

struct PipesAccept(Mutex<mpsc::Receiver<DuplexStream>>);

fn pipes() -> (Pipes, PipesAccept) {
    let (sender, receiver) = mpsc::channel(2 * HANDSHAKES_MAX);
    (Pipes(sender), PipesAccept(Mutex::new(receiver)))
}

impl Pipes {
    async fn silent(&self) -> DuplexStream {
        let (here, there) = duplex(1 << 16);
        self.0.send(there).await.unwrap();
        here
    }
}

#[async_trait::async_trait]
impl Connect for Pipes {
    async fn connect(&self, _address: &str) -> io::Result<BoxIo> {
        Ok(Box::new(self.silent().await))
    }
}

#[async_trait::async_trait]
impl Accept for PipesAccept {
    async fn accept(&self) -> io::Result<Accepted> {
        match self.0.lock().await.recv().await {
            Some(pipe) => {
                let peer = Peer { address: "pipe".to_owned(), ..Peer::default() };
                Ok(Accepted::new(Box::new(pipe), peer))
            }
            None => Err(io::ErrorKind::NotConnected.into()),
        }
    }
}

async fn connect(client: &Tls, pipes: &Pipes) -> io::Result<BoxIo> {
    client.connect(Arc::new(pipes.clone())).connect("localhost:1").await
}

#[tokio::test(start_paused = true)]
async fn one_more_client_than_there_are_handshakes_ends_the_oldest_and_waits_for_nobody() {
    for (silent, is_crowd) in [(HANDSHAKES_MAX - 1, false), (HANDSHAKES_MAX, true)] {
        let world = World::new();
        let writer = world.writer();
        let (pipes, accept) = pipes();
        let mut serving = JoinSet::new();
        serving.spawn(greet(writer.accept(accept)));
        let mut kept = Vec::new();
        for _ in 0..silent {
            kept.push(pipes.silent().await);
        }
        let start = Instant::now();
        let io = connect(&world.user(), &pipes).await.unwrap();
        assert_eq!(greeting(io).await.unwrap(), user_id().as_str(), "{silent}");
        assert_eq!(start.elapsed(), Duration::ZERO, "{silent}");
        let crowded: &[_] = if is_crowd { &[(Reason::Crowded, 1)] } else { &[] };
        assert_eq!(refused(&writer), crowded, "{silent}");

        let mut ends = Vec::new();
        for pipe in &mut kept[..2] {
            let _is_cut = pipe.read_to_end(&mut Vec::new()).await;
            ends.push(start.elapsed());
        }
        let first = if is_crowd { Duration::ZERO } else { HANDSHAKE_TIMEOUT };
        assert_eq!(ends, [first, HANDSHAKE_TIMEOUT], "{silent}");
    }
}

#[tokio::test(start_paused = true)]
async fn handshakes_that_are_over_take_no_place() {
    let world = World::new();
    let writer = world.writer();
    let (pipes, accept) = pipes();
    let mut serving = JoinSet::new();
    serving.spawn(greet(writer.accept(accept)));
    let _silent = pipes.silent().await;
    let client = world.user();
    for _ in 0..HANDSHAKES_MAX + 1 {
        let io = connect(&client, &pipes).await.unwrap();
        assert_eq!(greeting(io).await.unwrap(), user_id().as_str());
    }
    assert_eq!(refused(&writer), []);
}

#[tokio::test(start_paused = true)]
async fn a_silent_client_is_dropped_after_5_s() {
    let world = World::new();
    let writer = world.writer();
    let (pipes, accept) = pipes();
    let mut serving = JoinSet::new();
    serving.spawn(greet(writer.accept(accept)));
    let start = Instant::now();
    let mut silent = pipes.silent().await;
    let mut answer = Vec::new();
    let _is_cut = silent.read_to_end(&mut answer).await;
    assert_eq!((start.elapsed(), answer), (HANDSHAKE_TIMEOUT, Vec::new()));
    assert_eq!(refused(&writer), [(Reason::Timeout, 1)]);
}

/// A client of HTTP/2 sends its first bytes as soon as its own side of the handshake is done.
#[tokio::test(start_paused = true)]
async fn a_refused_client_that_sends_first_still_reads_why() {
    let world = World::new();
    let writer = world.writer();
    let (pipes, accept) = pipes();
    let mut serving = JoinSet::new();
    serving.spawn(greet(writer.accept(accept)));
    let connector = TlsConnector::from(Arc::new(world.raw_client(None)));
    let server = ServerName::try_from("localhost").unwrap();
    let mut client = connector.connect(server, pipes.silent().await).await.unwrap();
    eventually(|| !refused(&writer).is_empty(), || "a refusal".to_owned()).await;
    client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
    client.flush().await.unwrap();
    let error = client.read(&mut [0]).await.unwrap_err();
    assert!(error.to_string().contains("CertificateRequired"), "{error}");
    assert_eq!(refused(&writer), [(Reason::NoCertificate, 1)]);
}

#[tokio::test(start_paused = true)]
async fn a_silent_server_is_given_up_after_4_s() {
    let world = World::new();
    let (pipes, _nobody) = pipes();
    let start = Instant::now();
    let why = why(connect(&world.user(), &pipes).await);
    assert!(matches!(why, ConnectError::Timeout(CONNECT_TIMEOUT)), "{why}");
    assert_eq!(start.elapsed(), CONNECT_TIMEOUT);
}

/// `select!` in a server drops the call whenever something else happens.
#[tokio::test(start_paused = true)]
async fn giving_up_a_call_of_accept_loses_no_connection() {
    let world = World::new();
    let writer = world.writer();
    let (pipes, accept) = pipes();
    let accept = writer.accept(accept);
    let client = world.user();
    let mut clients = JoinSet::new();
    for _ in 0..10 {
        let (client, pipes) = (client.clone(), pipes.clone());
        clients.spawn(async move { greeting(connect(&client, &pipes).await?).await });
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

#[tokio::test]
async fn an_error_of_the_listener_is_passed_on_and_a_failed_handshake_is_none() {
    let world = World::new();
    let writer = world.writer();
    let (pipes, accept) = pipes();
    let accept = writer.accept(accept);
    let mut noise = pipes.silent().await;
    noise.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let request =
        authority::Request { dns_names: vec![namespace_uid_name("4f1c")], ..user_request() };
    let (client, good) = (world.open("user", &request), pipes.clone());
    let mut clients = JoinSet::new();
    clients.spawn(async move { greeting(connect(&client, &good).await?).await });
    let mut first = accept.accept().await.unwrap();
    assert_eq!(
        first.peer(),
        &Peer {
            address: "pipe".to_owned(),
            identity: Some(user_id()),
            namespace_uid: Some("4f1c".into()),
        }
    );
    first.write_all(b"hello\n").await.unwrap();
    assert_eq!(clients.join_next().await.unwrap().unwrap().unwrap(), "hello");
    drop((pipes, clients));
    let error = accept.accept().await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::NotConnected);
    assert_eq!(refused(&writer), [(Reason::NotTls, 1)]);
}
