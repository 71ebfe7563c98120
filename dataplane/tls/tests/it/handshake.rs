//! Tests of protocol negotiation (attack A1) and of servers that accept anonymous clients.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use pyramid_protocol::SpiffeId;
use pyramid_runtime::Clock;
use pyramid_runtime::net::{Accept as _, Connect as _, TcpAccept, TcpConnect};
use pyramid_tls::authority::Request;
use pyramid_tls::{
    ConnectError, Protocols, RefusalReason, Tls, connect_without_identity, write_directory,
};
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::version::{TLS12, TLS13};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::forge::raw_handshake;
use crate::test_pki::{
    EchoServer, TRUST_DOMAIN, TestPki, connect_error, identity_seen_by_server, open_at,
    read_greeting, user_id, with_paused_clock, writer_id, writer_request,
};

/// This test covers attack A1 of `docs/internals/security.md`.
#[tokio::test]
async fn tls_1_2_is_refused() {
    let pki = TestPki::new();
    let server = EchoServer::start(&pki.writer()).await;
    let only12 = pki.raw_client_of(&[&TLS12], Some(pki.client_cert()));
    let error = raw_handshake(&server, only12).await.unwrap_err();
    assert!(error.to_string().contains("ProtocolVersion"), "{error}");
    server.refused(&[(RefusalReason::Incompatible, 1)]).await;
    for versions in [&[&TLS13][..], &[&TLS12, &TLS13]] {
        let config = pki.raw_client_of(versions, Some(pki.client_cert()));
        assert_eq!(
            raw_handshake(&server, config).await.unwrap(),
            user_id().as_str()
        );
    }
}

/// This test covers attack A1 of `docs/internals/security.md`: the client sends a `ClientHello`
/// that offers nothing newer than TLS 1.1.
#[tokio::test]
async fn tls_1_0_and_1_1_are_refused() {
    let pki = TestPki::new();
    let server = EchoServer::start(&pki.writer()).await;
    for (minor, refused) in [(1, 1), (2, 2)] {
        let mut hello = vec![3, minor];
        hello.extend([7; 32]);
        // The `ClientHello` has no session, one cipher suite (ECDHE with AES-128-CBC), no
        // compression and no extension.
        hello.extend([0, 0, 2, 0xc0, 0x09, 1, 0]);
        let len = u8::try_from(hello.len()).unwrap();
        let mut record = vec![0x16, 3, 1, 0, len + 4, 1, 0, 0, len];
        record.append(&mut hello);
        let mut tcp = TcpStream::connect(server.address).await.unwrap();
        tcp.write_all(&record).await.unwrap();
        let mut received = Vec::new();
        with_paused_clock(tcp.read_to_end(&mut received))
            .await
            .unwrap();
        assert_eq!(
            received.first(),
            Some(&0x15),
            "1.{}: an alert: {received:?}",
            minor - 1
        );
        server
            .refused(&[(RefusalReason::Incompatible, refused)])
            .await;
    }
    identity_seen_by_server(&pki.user(), &server).await;
}

/// This test covers attack A1 of `docs/internals/security.md`.
#[tokio::test]
async fn plaintext_and_noise_are_refused() {
    let pki = TestPki::new();
    let server = EchoServer::start(&pki.writer()).await;
    let mut noise = vec![0x5a; 100_000];
    for (at, byte) in noise.iter_mut().enumerate() {
        *byte ^= u8::try_from(at * 31 % 251).unwrap();
    }
    for (count, bytes) in (1..).zip([
        &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..],
        b"GET / HTTP/1.1\r\n\r\n",
        &noise,
    ]) {
        let mut tcp = TcpStream::connect(server.address).await.unwrap();
        // The server may close the connection during the write.
        let _result = tcp.write_all(bytes).await;
        server.refused(&[(RefusalReason::NotTls, count)]).await;
    }
    identity_seen_by_server(&pki.user(), &server).await;
}

/// This test covers attack A1 of `docs/internals/security.md`: the server belongs to another
/// program, or is a Pyramid server that runs without TLS.
#[tokio::test]
async fn plaintext_server_is_reported_as_not_tls() {
    let pki = TestPki::new();
    let client = pki.user();
    // HTTP/2 starts with a SETTINGS frame, and other protocols start with a line of text.
    for first in [&[0, 0, 0, 4, 0, 0, 0, 0, 0][..], b"220 ready\r\n"] {
        let tcp = TcpAccept::bind((Ipv4Addr::LOCALHOST, 0).into())
            .await
            .unwrap();
        let address = tcp.local_address().unwrap();
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            let mut connection = tcp.accept().await.unwrap();
            connection.write_all(first).await.unwrap();
            let mut rest = Vec::new();
            let _result = connection.read_to_end(&mut rest).await;
        });
        let error = connect_error(open_at(&client, "localhost", address).await);
        assert!(matches!(error, ConnectError::NotTls), "{error}");
    }
    identity_seen_by_server(&client, &EchoServer::start(&pki.writer()).await).await;
}

#[tokio::test]
async fn server_hangup_is_reported_as_closed() {
    let pki = TestPki::new();
    let client = pki.user();
    let tcp = TcpAccept::bind((Ipv4Addr::LOCALHOST, 0).into())
        .await
        .unwrap();
    let address = tcp.local_address().unwrap();
    let mut serving = JoinSet::new();
    serving.spawn(async move { drop(tcp.accept().await) });
    let error = connect_error(open_at(&client, "localhost", address).await);
    assert!(matches!(error, ConnectError::Closed), "{error}");
}

#[tokio::test]
async fn client_must_negotiate_http_2() {
    let pki = TestPki::new();
    let server = EchoServer::start(&pki.writer()).await;
    for (refused, protocols) in [(1, vec![]), (2, vec![b"http/1.1".to_vec()])] {
        let mut config = pki.raw_client(Some(pki.client_cert()));
        config.alpn_protocols = protocols;
        raw_handshake(&server, config).await.unwrap_err();
        server.refused(&[(RefusalReason::Protocol, refused)]).await;
    }
    let mut config = pki.raw_client(Some(pki.client_cert()));
    config.alpn_protocols = vec![b"http/1.1".to_vec(), b"h2".to_vec()];
    raw_handshake(&server, config).await.unwrap();
}

#[tokio::test]
async fn server_must_support_tls_1_3_and_http_2() {
    let pki = TestPki::new();
    let client = pki.user();
    for (versions, protocols, is_accepted) in [
        (&[&TLS13][..], vec![b"h2".to_vec()], true),
        (&[&TLS12][..], vec![b"h2".to_vec()], false),
        (&[&TLS13][..], vec![], false),
        (&[&TLS13][..], vec![b"http/1.1".to_vec()], false),
    ] {
        let issued = pki.authority.issue(&writer_request(), &*pki.clock).unwrap();
        let chain = vec![CertificateDer::from_pem_slice(issued.chain_pem.as_bytes()).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).unwrap();
        let provider = Arc::new(ring::default_provider());
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .unwrap();
        config.alpn_protocols.clone_from(&protocols);
        let tcp = TcpAccept::bind((Ipv4Addr::LOCALHOST, 0).into())
            .await
            .unwrap();
        let address = tcp.local_address().unwrap();
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            let connection = tcp.accept().await.unwrap();
            if let Ok(mut tls) = TlsAcceptor::from(Arc::new(config)).accept(connection).await {
                let _result = tls.write_all(b"hello\n").await;
                let mut rest = Vec::new();
                let _result = tls.read_to_end(&mut rest).await;
            }
        });
        let result = open_at(&client, "localhost", address).await;
        assert_eq!(result.is_ok(), is_accepted, "{versions:?} {protocols:?}");
        if !is_accepted {
            let error = connect_error(result);
            assert!(matches!(error, ConnectError::Incompatible), "{error}");
        }
    }
}

#[tokio::test]
async fn address_must_be_host_and_port() {
    let pki = TestPki::new();
    let connect = pki.user().connect(Arc::new(TcpConnect));
    for address in ["", "localhost", ":7400", "a b:7400", "[::1:7400"] {
        let error = connect_error(connect.connect(address).await);
        assert!(
            matches!(&error, ConnectError::Address { address: reported } if reported == address),
            "{error}"
        );
    }
}

#[tokio::test]
async fn network_error_is_passed_through() {
    let pki = TestPki::new();
    // Nothing listens on this port, and no other test can be given it.
    let address = (Ipv4Addr::LOCALHOST, 1).into();
    let error = open_at(&pki.user(), "localhost", address)
        .await
        .err()
        .unwrap();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused);
}

fn operator(pki: &TestPki) -> Tls {
    let identity = SpiffeId::operator(TRUST_DOMAIN).unwrap();
    pki.open(
        "operator",
        &Request {
            identity,
            ..writer_request()
        },
    )
}

async fn start(tls: &Tls, protocols: Protocols) -> EchoServer {
    EchoServer::start_with(tls, |tcp| tls.accept_anonymous(tcp, protocols)).await
}

#[tokio::test]
async fn anonymous_port_accepts_clients_without_identity() {
    let pki = TestPki::new();
    let tls = operator(&pki);
    for protocols in [Protocols::Grpc, Protocols::Http] {
        let server = start(&tls, protocols).await;
        assert_eq!(
            raw_handshake(&server, pki.raw_client(None)).await.unwrap(),
            "anonymous"
        );
        // The server does not request a certificate, so the client does not send it.
        let client_cert = pki.raw_client(Some(pki.client_cert()));
        assert_eq!(
            raw_handshake(&server, client_cert).await.unwrap(),
            "anonymous"
        );
    }
    let strict = EchoServer::start(&tls).await;
    raw_handshake(&strict, pki.raw_client(None))
        .await
        .unwrap_err();
    strict.refused(&[(RefusalReason::NoCertificate, 1)]).await;
    assert_eq!(tls.status().handshakes, 4);
}

#[tokio::test]
async fn http_1_is_only_accepted_on_http_ports() {
    let pki = TestPki::new();
    let tls = operator(&pki);
    let grpc = start(&tls, Protocols::Grpc).await;
    let http = start(&tls, Protocols::Http).await;
    for (protocols, is_accepted) in [
        (vec![b"h2".to_vec()], true),
        (vec![b"http/1.1".to_vec(), b"h2".to_vec()], true),
        (vec![b"http/1.1".to_vec()], false),
        (vec![], false),
    ] {
        let client = || {
            let mut config = pki.raw_client(None);
            config.alpn_protocols.clone_from(&protocols);
            config
        };
        assert_eq!(
            raw_handshake(&grpc, client()).await.is_ok(),
            is_accepted,
            "{protocols:?}"
        );
        assert_eq!(
            raw_handshake(&http, client()).await.unwrap(),
            "anonymous",
            "{protocols:?}"
        );
    }
    grpc.refused(&[(RefusalReason::Protocol, 2)]).await;
    let mut other = pki.raw_client(None);
    other.alpn_protocols = vec![b"spdy/3".to_vec()];
    raw_handshake(&http, other).await.unwrap_err();
    http.refused(&[(RefusalReason::Protocol, 3)]).await;
}

#[tokio::test]
async fn anonymous_port_refuses_tls_1_2() {
    let pki = TestPki::new();
    let tls = operator(&pki);
    let server = start(&tls, Protocols::Http).await;
    raw_handshake(&server, pki.raw_client_of(&[&TLS12], None))
        .await
        .unwrap_err();
    server.refused(&[(RefusalReason::Incompatible, 1)]).await;
    assert_eq!(
        raw_handshake(&server, pki.raw_client(None)).await.unwrap(),
        "anonymous"
    );
}

#[tokio::test]
async fn explicit_reload_takes_effect_immediately() {
    let pki = TestPki::new();
    let tls = operator(&pki);
    assert!(!tls.reload().await.unwrap());
    let serial = tls.status().serial;
    let identity = SpiffeId::operator(TRUST_DOMAIN).unwrap();
    let request = Request {
        identity,
        ..writer_request()
    };
    let issued = pki.authority.issue(&request, &*pki.clock).unwrap();
    write_directory(tls.directory(), &issued, pki.authority.bundle_pem()).unwrap();
    assert!(tls.reload().await.unwrap());
    assert_ne!(tls.status().serial, serial);
    let server = start(&tls, Protocols::Grpc).await;
    assert_eq!(
        raw_handshake(&server, pki.raw_client(None)).await.unwrap(),
        "anonymous"
    );
}

#[tokio::test]
async fn anonymous_client_verifies_the_server_identity() {
    let pki = TestPki::new();
    let tls = operator(&pki);
    let server = start(&tls, Protocols::Grpc).await;
    let bundle = pki.authority.bundle_pem();
    let clock: Arc<dyn Clock> = pki.clock.clone();
    for (expected, is_accepted) in [
        (SpiffeId::operator(TRUST_DOMAIN).unwrap(), true),
        (writer_id(), false),
    ] {
        let tcp = Arc::new(TcpConnect);
        let connect =
            connect_without_identity(bundle, Path::new("ca.crt"), expected, &clock, tcp).unwrap();
        let address = format!("localhost:{}", server.address.port());
        let connected = with_paused_clock(connect.connect(&address)).await;
        assert_eq!(connected.is_ok(), is_accepted);
        if let Ok(io) = connected {
            assert_eq!(read_greeting(io).await.unwrap(), "anonymous");
        }
    }
}
