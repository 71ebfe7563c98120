//! Tests of which certificates are accepted: attacks A1, A2, A4 and A5.

use std::sync::Arc;

use pyramid_protocol::SpiffeId;
use pyramid_runtime::net::{Connect as _, TcpConnect};
use pyramid_tls::authority::{Authority, LeafUsage, Request};
use pyramid_tls::{
    ConnectError, INTERMEDIATES_MAX, LEAF_BYTES_MAX, LeafError, NAMES_MAX, PeerRefusal,
    RefusalReason, Tls, bundle, write_directory,
};
use rcgen::{BasicConstraints, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, NameConstraints};

use crate::forge::{ClientCert, TestCa, dns, padding, raw_handshake, self_signed, uri};
use crate::test_pki::{
    DAY, EchoServer, TRUST_DOMAIN, TestPki, authority, connect_error, identity_seen_by_server,
    open, open_at, user_id, user_request, with_paused_clock, writer_id, writer_request,
};

#[tokio::test]
async fn client_is_identified_by_its_certificate() {
    let pki = TestPki::new();
    let server = EchoServer::start(&pki.writer()).await;
    assert_eq!(
        identity_seen_by_server(&pki.user(), &server).await,
        user_id().as_str()
    );
    assert_eq!(
        identity_seen_by_server(&pki.writer(), &server).await,
        writer_id().as_str(),
        "other replicas"
    );
    assert_eq!(server.tls.status().handshakes, 2);
    server.refused(&[]).await;
}

/// This test covers attack A1 of `docs/internals/security.md`.
#[tokio::test]
async fn client_without_certificate_is_refused() {
    let pki = TestPki::new();
    let server = EchoServer::start(&pki.writer()).await;
    let error = raw_handshake(&server, pki.raw_client(None))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("CertificateRequired"), "{error}");
    server.refused(&[(RefusalReason::NoCertificate, 1)]).await;
    assert_eq!(
        pki.raw_handshake(&server, pki.client_cert()).await.unwrap(),
        user_id().as_str()
    );
}

/// This test covers attack A2 of `docs/internals/security.md`.
#[tokio::test]
async fn client_from_another_ca_is_refused() {
    let pki = TestPki::new();
    let server = EchoServer::start(&pki.writer()).await;
    // The client has the right names and trusts the server, but is from another CA.
    let other = authority(&pki.clock);
    let issued = other.issue(&user_request(), &*pki.clock).unwrap();
    let both = bundle::join(&[pki.authority.bundle_pem(), other.bundle_pem()]).unwrap();
    write_directory(&pki.path("other"), &issued, &both).unwrap();
    let client = Tls::open(&pki.path("other"), pki.clock.clone()).unwrap();
    let error = connect_error(open(&client, &server).await);
    assert!(
        matches!(&error, ConnectError::ClientCertUntrusted { identity } if *identity == user_id())
    );
    server.refused(&[(RefusalReason::Untrusted, 1)]).await;
    identity_seen_by_server(&pki.user(), &server).await;
}

/// This test covers attack A2 of `docs/internals/security.md`.
#[tokio::test]
async fn server_from_another_ca_is_refused() {
    let pki = TestPki::new();
    let other = TestPki::new();
    let server = EchoServer::start(&other.writer()).await;
    let client = pki.user();
    let error = connect_error(open(&client, &server).await);
    let bundle = client.directory().join("ca.crt");
    assert!(
        matches!(&error, ConnectError::Untrusted { bundle: reported } if *reported == bundle),
        "{error}"
    );
    server.refused(&[(RefusalReason::PeerAborted, 1)]).await;
    identity_seen_by_server(&other.user(), &server).await;
}

/// This test covers attack A2 of `docs/internals/security.md`.
#[tokio::test]
async fn self_signed_client_is_refused() {
    let pki = TestPki::new();
    let forge = TestCa::root();
    let server = pki.server_trusting(&forge).await;
    pki.raw_handshake(&server, self_signed()).await.unwrap_err();
    server.refused(&[(RefusalReason::Untrusted, 1)]).await;
    assert_eq!(
        pki.raw_handshake(&server, forge.leaf(|_| {}))
            .await
            .unwrap(),
        user_id().as_str()
    );
}

/// This test covers attack A2 of `docs/internals/security.md`.
#[tokio::test]
async fn ca_with_same_name_and_other_key_is_refused() {
    let pki = TestPki::new();
    let forge = TestCa::root_named("a root");
    let double = TestCa::root_named("a root");
    let server = pki.server_trusting(&forge).await;
    pki.raw_handshake(&server, double.leaf(|_| {}))
        .await
        .unwrap_err();
    server.refused(&[(RefusalReason::Untrusted, 1)]).await;
    assert_eq!(
        pki.raw_handshake(&server, forge.leaf(|_| {}))
            .await
            .unwrap(),
        user_id().as_str()
    );
}

/// This test covers attack A2 of `docs/internals/security.md`: a certificate is public, so the
/// client must prove that it holds the key.
#[tokio::test]
async fn stolen_certificate_without_key_is_refused() {
    let pki = TestPki::new();
    let server = EchoServer::start(&pki.writer()).await;
    let stolen = pki.client_cert();
    let own = pki.client_cert();
    let chain = stolen.chain.clone();
    pki.raw_handshake(
        &server,
        ClientCert {
            chain,
            key: own.key,
        },
    )
    .await
    .unwrap_err();
    server.refused(&[(RefusalReason::Untrusted, 1)]).await;
    assert_eq!(
        pki.raw_handshake(&server, stolen).await.unwrap(),
        user_id().as_str()
    );
}

/// This test covers attack A4 of `docs/internals/security.md`.
#[tokio::test]
async fn wrong_host_error_lists_the_server_names() {
    let pki = TestPki::new();
    let server = EchoServer::start(&pki.writer()).await;
    let client = pki.user();
    let error = connect_error(open_at(&client, "other.example", server.address).await);
    assert_eq!(
        error.to_string(),
        "the server's certificate is not valid for other.example, only for localhost, 127.0.0.1; \
         use one of these names"
    );
    for host in ["localhost", "127.0.0.1"] {
        open_at(&client, host, server.address).await.unwrap();
    }
    let error = connect_error(open_at(&client, "127.0.0.2", server.address).await);
    assert!(matches!(error, ConnectError::Name { .. }), "{error}");
}

#[tokio::test]
async fn wildcard_matches_exactly_one_label() {
    let pki = TestPki::new();
    let request = Request {
        dns_names: vec!["*.main-writer-peers.shop.svc".to_owned()],
        ..writer_request()
    };
    let server = EchoServer::start(&pki.open("peers", &request)).await;
    let client = pki.user();
    let open = |host: &'static str| open_at(&client, host, server.address);
    open("main-0.main-writer-peers.shop.svc").await.unwrap();
    for host in [
        "main-writer-peers.shop.svc",
        "a.b.main-writer-peers.shop.svc",
    ] {
        assert!(
            matches!(connect_error(open(host).await), ConnectError::Name { .. }),
            "{host}"
        );
    }
}

/// This test covers attack A4 of `docs/internals/security.md`.
#[tokio::test]
async fn server_with_client_certificate_is_refused() {
    let pki = TestPki::new();
    for (usage, is_accepted) in [
        (LeafUsage::Client, false),
        (LeafUsage::ServerAndClient, true),
    ] {
        let server = EchoServer::start(&pki.open(
            "server",
            &Request {
                usage,
                ..writer_request()
            },
        ))
        .await;
        let result = open(&pki.user(), &server).await;
        assert_eq!(result.is_ok(), is_accepted, "{usage:?}");
        if !is_accepted {
            assert!(matches!(connect_error(result), ConnectError::Purpose));
        }
    }
}

/// This test covers attack A4 of `docs/internals/security.md`.
#[tokio::test]
async fn client_without_client_usage_is_refused() {
    let pki = TestPki::new();
    let forge = TestCa::root();
    let server = pki.server_trusting(&forge).await;
    let with = |purposes: &[ExtendedKeyUsagePurpose]| {
        forge.leaf(|leaf| leaf.extended_key_usages = purposes.to_vec())
    };
    let servers = ExtendedKeyUsagePurpose::ServerAuth;
    let clients = ExtendedKeyUsagePurpose::ClientAuth;
    pki.raw_handshake(&server, with(std::slice::from_ref(&servers)))
        .await
        .unwrap_err();
    server.refused(&[(RefusalReason::Purpose, 1)]).await;
    pki.raw_handshake(&server, with(&[])).await.unwrap_err();
    server.refused(&[(RefusalReason::Purpose, 2)]).await;
    for purposes in [vec![clients.clone()], vec![servers, clients]] {
        pki.raw_handshake(&server, with(&purposes)).await.unwrap();
    }
}

#[tokio::test]
async fn client_from_another_trust_domain_is_refused() {
    let pki = TestPki::new();
    let forge = TestCa::root();
    let server = pki.server_trusting(&forge).await;
    let of = |domain: &str| {
        let identity = SpiffeId::service_account(domain, "shop", "user").unwrap();
        forge.leaf(|leaf| leaf.subject_alt_names = vec![uri(identity.as_str())])
    };
    let error = pki
        .raw_handshake(&server, of("elsewhere.local"))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("CertificateUnknown"), "{error}");
    server.refused(&[(RefusalReason::TrustDomain, 1)]).await;
    assert_eq!(
        pki.raw_handshake(&server, of(TRUST_DOMAIN)).await.unwrap(),
        user_id().as_str()
    );
}

#[tokio::test]
async fn server_from_another_trust_domain_is_refused() {
    let pki = TestPki::new();
    let elsewhere = Authority::generate("elsewhere.local", 100 * DAY, &*pki.clock).unwrap();
    let both = bundle::join(&[pki.authority.bundle_pem(), elsewhere.bundle_pem()]).unwrap();
    let stranger = SpiffeId::service_account("elsewhere.local", "shop", "user").unwrap();
    let request = Request {
        identity: stranger.clone(),
        ..user_request()
    };
    let issued = elsewhere.issue(&request, &*pki.clock).unwrap();
    write_directory(&pki.path("stranger"), &issued, &both).unwrap();
    let client = Tls::open(&pki.path("stranger"), pki.clock.clone()).unwrap();
    let server = EchoServer::start(&pki.writer()).await;
    let error = connect_error(open(&client, &server).await);
    let ConnectError::Refused { source } = error else {
        panic!("{error}")
    };
    let trust_domain = "elsewhere.local".to_owned();
    assert_eq!(
        source,
        PeerRefusal::TrustDomain {
            identity: writer_id(),
            trust_domain
        }
    );
}

#[tokio::test]
async fn client_must_have_exactly_one_identity() {
    let pki = TestPki::new();
    let forge = TestCa::root();
    let server = pki.server_trusting(&forge).await;
    let mine = user_id();
    let mut refused = 0;
    for names in [
        vec![],
        vec![dns("user.example")],
        vec![uri(mine.as_str()), uri("spiffe://test.local/operator")],
        vec![uri("https://test.local/ns/shop/sa/user")],
        vec![uri("spiffe://test.local")],
        vec![uri(mine.as_str()), uri(mine.as_str())],
    ] {
        let client_cert = forge.leaf(|leaf| leaf.subject_alt_names.clone_from(&names));
        assert!(
            pki.raw_handshake(&server, client_cert).await.is_err(),
            "{names:?}"
        );
        refused += 1;
        server.refused(&[(RefusalReason::Identity, refused)]).await;
    }
    for names in [
        vec![uri(mine.as_str())],
        vec![dns("user.example"), uri(mine.as_str())],
    ] {
        let client_cert = forge.leaf(|leaf| leaf.subject_alt_names.clone_from(&names));
        assert_eq!(
            pki.raw_handshake(&server, client_cert).await.unwrap(),
            mine.as_str()
        );
    }
}

#[tokio::test]
async fn server_must_be_a_writer() {
    let pki = TestPki::new();
    for (identity, is_accepted) in [
        (user_id(), false),
        (SpiffeId::operator(TRUST_DOMAIN).unwrap(), false),
        (writer_id(), true),
    ] {
        let request = Request {
            identity: identity.clone(),
            ..writer_request()
        };
        let server = EchoServer::start(&pki.open(&identity.as_str()[9..], &request)).await;
        let result = open(&pki.user(), &server).await;
        assert_eq!(result.is_ok(), is_accepted, "{identity}");
        if !is_accepted {
            let error = connect_error(result);
            let ConnectError::Refused { source } = error else {
                panic!("{error}")
            };
            assert_eq!(source, PeerRefusal::NotWriter { identity });
        }
    }
}

#[tokio::test]
async fn expected_identity_excludes_other_writers() {
    let pki = TestPki::new();
    let server = EchoServer::start(&pki.writer()).await;
    let other = SpiffeId::writer(TRUST_DOMAIN, "shop", "other").unwrap();
    let address = format!("localhost:{}", server.address.port());
    let connect = |identity: &SpiffeId| {
        pki.user()
            .connect(Arc::new(TcpConnect))
            .expecting(identity.clone())
    };
    with_paused_clock(connect(&writer_id()).connect(&address))
        .await
        .unwrap();
    let error = connect_error(with_paused_clock(connect(&other).connect(&address)).await);
    let ConnectError::Refused { source } = error else {
        panic!("{error}")
    };
    assert_eq!(
        source,
        PeerRefusal::Unexpected {
            identity: writer_id(),
            expected: other
        }
    );
}

#[tokio::test]
async fn server_without_identity_is_refused() {
    let pki = TestPki::new();
    let server = EchoServer::start(&pki.writer()).await;
    identity_seen_by_server(&pki.user(), &server).await;
    // Such a certificate cannot even be loaded, and loading uses the same check as the handshake.
    let forge = TestCa::root();
    let client_cert = forge.leaf(|leaf| leaf.subject_alt_names = vec![dns("localhost")]);
    crate::directories::write_plain(
        &pki.path("anonymous"),
        &client_cert.key_pem(),
        &client_cert.chain_pem(),
        forge.root_pem(),
    );
    let error = Tls::open(&pki.path("anonymous"), pki.clock.clone()).unwrap_err();
    assert!(matches!(
        error,
        pyramid_tls::Error::Identity {
            source: LeafError::NoUri,
            ..
        }
    ));
}

/// This test covers attack A5 of `docs/internals/security.md`.
#[tokio::test]
async fn intermediate_must_be_a_ca() {
    let pki = TestPki::new();
    let root = TestCa::root();
    let server = pki.server_trusting(&root).await;
    for (is_ca, is_accepted) in [
        (IsCa::NoCa, false),
        (IsCa::ExplicitNoCa, false),
        (IsCa::Ca(BasicConstraints::Unconstrained), true),
    ] {
        let intermediate = root.intermediate("intermediate", |it| it.is_ca = is_ca);
        let result = pki.raw_handshake(&server, intermediate.leaf(|_| {})).await;
        assert_eq!(result.is_ok(), is_accepted, "{is_ca:?}");
    }
    server.refused(&[(RefusalReason::Untrusted, 2)]).await;
}

/// This test covers attack A5 of `docs/internals/security.md`.
#[tokio::test]
async fn intermediate_path_length_is_enforced() {
    let pki = TestPki::new();
    let root = TestCa::root();
    let server = pki.server_trusting(&root).await;
    for (length, is_accepted) in [(0, false), (1, true)] {
        let limited = root.intermediate("limited", |it| {
            it.is_ca = IsCa::Ca(BasicConstraints::Constrained(length));
        });
        let below = limited.intermediate("below", |_| {});
        let result = pki.raw_handshake(&server, below.leaf(|_| {})).await;
        assert_eq!(result.is_ok(), is_accepted, "path length {length}");
    }
    server.refused(&[(RefusalReason::Untrusted, 1)]).await;
}

/// This test covers attack A5 of `docs/internals/security.md`.
#[tokio::test]
async fn intermediate_name_constraints_are_enforced() {
    let pki = TestPki::new();
    let root = TestCa::root();
    let server = pki.server_trusting(&root).await;
    let limited = root.intermediate("limited", |it| {
        it.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName("shop.example".to_owned())],
            excluded_subtrees: vec![],
        });
    });
    for (name, is_accepted) in [("web.other.example", false), ("web.shop.example", true)] {
        let client_cert =
            limited.leaf(|leaf| leaf.subject_alt_names = vec![uri(user_id().as_str()), dns(name)]);
        let result = pki.raw_handshake(&server, client_cert).await;
        assert_eq!(result.is_ok(), is_accepted, "{name}");
    }
    server.refused(&[(RefusalReason::Untrusted, 1)]).await;
}

/// This test covers attack A5 of `docs/internals/security.md`.
#[tokio::test]
async fn chain_has_at_most_4_intermediates() {
    let pki = TestPki::new();
    let root = TestCa::root();
    let server = pki.server_trusting(&root).await;
    let mut last = root;
    for depth in 1..=INTERMEDIATES_MAX + 1 {
        last = last.intermediate(&format!("depth {depth}"), |_| {});
        let is_accepted = depth <= INTERMEDIATES_MAX;
        assert_eq!(
            pki.raw_handshake(&server, last.leaf(|_| {})).await.is_ok(),
            is_accepted,
            "{depth}"
        );
    }
    server.refused(&[(RefusalReason::Identity, 1)]).await;
}

/// This test covers attack A5 of `docs/internals/security.md`.
#[tokio::test]
async fn certificate_has_at_most_64_names() {
    let pki = TestPki::new();
    let root = TestCa::root();
    let server = pki.server_trusting(&root).await;
    let with = |names: usize| {
        root.leaf(|leaf| {
            let more = (1..names).map(|name| dns(&format!("{name:04}")));
            leaf.subject_alt_names.extend(more);
        })
    };
    for names in [NAMES_MAX + 1, 10_000] {
        assert!(
            pki.raw_handshake(&server, with(names)).await.is_err(),
            "{names}"
        );
    }
    server.refused(&[(RefusalReason::Identity, 2)]).await;
    pki.raw_handshake(&server, with(NAMES_MAX)).await.unwrap();
}

/// This test covers attack A5 of `docs/internals/security.md`.
#[tokio::test]
async fn certificate_has_at_most_16_kib() {
    let pki = TestPki::new();
    let root = TestCa::root();
    let server = pki.server_trusting(&root).await;
    let with = |bytes: usize| {
        let client_cert = root.leaf(|leaf| leaf.custom_extensions = vec![padding(bytes)]);
        (client_cert.chain[0].len(), client_cert)
    };
    // Signature lengths vary by a few bytes.
    let (overhead, _) = with(LEAF_BYTES_MAX);
    let overhead = overhead - LEAF_BYTES_MAX;
    let (len, fits) = with(LEAF_BYTES_MAX - overhead - 16);
    assert!(
        (LEAF_BYTES_MAX - 40..=LEAF_BYTES_MAX).contains(&len),
        "{len}"
    );
    for bytes in [LEAF_BYTES_MAX - overhead + 16, 60_000, 100_000, 1_000_000] {
        assert!(
            pki.raw_handshake(&server, with(bytes).1).await.is_err(),
            "{bytes}"
        );
    }
    server.refused(&[(RefusalReason::Identity, 4)]).await;
    pki.raw_handshake(&server, fits).await.unwrap();
}
