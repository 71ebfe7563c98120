//! Tests of reloading without a restart (attacks A6 and A7) and of validity periods (attack A3).

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::SpiffeId;
use pyramid_runtime::Clock as _;
use pyramid_tls::authority::{Authority, Request};
use pyramid_tls::{ConnectError, RefusalReason, Tls, TlsStatus, bundle, write_directory};
use tokio::io::AsyncReadExt as _;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::forge::raw_handshake;
use crate::test_pki::{
    DAY, EchoServer, HOUR, NOW_MS, TRUST_DOMAIN, TestClock, TestPki, authority, connect_error,
    connection_echoes, eventually, identity_seen_by_server, open, read_greeting, user_id,
    user_request, writer_request,
};

/// A short poll interval keeps the tests fast.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

struct WatchedDirectory {
    tls: Tls,
    shutdown: CancellationToken,
    watch_task: JoinSet<()>,
}

impl WatchedDirectory {
    fn new(tls: Tls) -> Self {
        let shutdown = CancellationToken::new();
        let mut watch_task = JoinSet::new();
        let watched = tls.clone();
        let stop = shutdown.clone();
        watch_task.spawn(async move { watched.watch(POLL_INTERVAL, stop).await });
        Self {
            tls,
            shutdown,
            watch_task,
        }
    }

    async fn wait_for_reloads(&self, reloads: u64, failures: u64) -> TlsStatus {
        let counts = || {
            let status = self.tls.status();
            (status.reloads, status.reload_failures)
        };
        eventually(
            || counts() == (reloads, failures),
            || format!("{:?}", counts()),
        )
        .await;
        self.tls.status()
    }

    /// Stops the watch task and returns the final status.
    async fn stop(mut self) -> TlsStatus {
        self.shutdown.cancel();
        while self.watch_task.join_next().await.is_some() {}
        self.tls.status()
    }
}

fn write(path: &Path, by: &Authority, request: &Request, bundle: &str, pki: &TestPki) {
    write_directory(path, &by.issue(request, &*pki.clock).unwrap(), bundle).unwrap();
}

#[tokio::test]
async fn new_leaf_applies_only_to_new_connections() {
    let pki = TestPki::new();
    let watched = WatchedDirectory::new(pki.writer());
    let server = EchoServer::start(&watched.tls).await;
    let client = pki.user();
    let mut old = open(&client, &server).await.unwrap();
    let mut greeting = vec![0; user_id().as_str().len() + 1];
    old.read_exact(&mut greeting).await.unwrap();
    let before = watched.tls.status().serial;
    pki.write("writer", &writer_request());
    let after = watched.wait_for_reloads(1, 0).await;
    assert_ne!(before, after.serial);
    identity_seen_by_server(&client, &server).await;
    assert!(connection_echoes(&mut old).await);
    assert_eq!(watched.stop().await.reloads, 1);
}

/// This test covers attack A6 of `docs/internals/security.md` by performing the steps of a CA
/// rotation.
#[tokio::test]
async fn ca_rotation_trusts_both_roots_then_only_the_new() {
    let pki = TestPki::new();
    let next = authority(&pki.clock);
    let old_pem = pki.authority.bundle_pem();
    let new_pem = next.bundle_pem();
    let both = bundle::join(&[old_pem, new_pem]).unwrap();
    let path = pki.write("writer", &writer_request());
    let watched = WatchedDirectory::new(Tls::open(&path, pki.clock.clone()).unwrap());
    let server = EchoServer::start(&watched.tls).await;
    let directory = |name: &str, by: &Authority| {
        write(&pki.path(name), by, &user_request(), &both, &pki);
        Tls::open(&pki.path(name), pki.clock.clone()).unwrap()
    };
    let of_old = directory("old", &pki.authority);
    let of_new = directory("new", &next);

    identity_seen_by_server(&of_old, &server).await;
    assert!(matches!(
        connect_error(open(&of_new, &server).await),
        ConnectError::ClientCertUntrusted { .. }
    ));

    write(&path, &pki.authority, &writer_request(), &both, &pki);
    let status = watched.wait_for_reloads(1, 0).await;
    assert_eq!(
        status.bundle_sha256,
        bundle::hex(&bundle::digest(&both).unwrap())
    );
    identity_seen_by_server(&of_old, &server).await;
    identity_seen_by_server(&of_new, &server).await;

    write(&path, &next, &writer_request(), &both, &pki);
    watched.wait_for_reloads(2, 0).await;
    let mut opened_before = open(&of_old, &server).await.unwrap();
    let mut greeting = vec![0; user_id().as_str().len() + 1];
    opened_before.read_exact(&mut greeting).await.unwrap();
    identity_seen_by_server(&of_new, &server).await;

    write(&path, &next, &writer_request(), new_pem, &pki);
    watched.wait_for_reloads(3, 0).await;
    assert!(matches!(
        connect_error(open(&of_old, &server).await),
        ConnectError::ClientCertUntrusted { .. }
    ));
    identity_seen_by_server(&of_new, &server).await;
    assert!(
        connection_echoes(&mut opened_before).await,
        "an open connection should stay usable"
    );
    server.refused(&[(RefusalReason::Untrusted, 2)]).await;
}

/// This test covers attack A6 of `docs/internals/security.md`: clients reload just like servers.
#[tokio::test]
async fn client_trusts_a_newly_added_root() {
    let pki = TestPki::new();
    let next = authority(&pki.clock);
    let both = bundle::join(&[pki.authority.bundle_pem(), next.bundle_pem()]).unwrap();
    write(&pki.path("next"), &next, &writer_request(), &both, &pki);
    let server = EchoServer::start(&Tls::open(&pki.path("next"), pki.clock.clone()).unwrap()).await;
    let watched = WatchedDirectory::new(pki.user());
    assert!(matches!(
        connect_error(open(&watched.tls, &server).await),
        ConnectError::Untrusted { .. }
    ));
    pki.write_with("user", &user_request(), &both);
    watched.wait_for_reloads(1, 0).await;
    identity_seen_by_server(&watched.tls, &server).await;
}

/// This test covers attack A7 of `docs/internals/security.md`: the files are replaced one at a
/// time.
#[tokio::test]
async fn partial_update_keeps_the_old_certificate() {
    let pki = TestPki::new();
    let watched = WatchedDirectory::new(pki.writer());
    let server = EchoServer::start(&watched.tls).await;
    let client = pki.user();
    let before = watched.tls.status().serial;
    let issued = pki.authority.issue(&writer_request(), &*pki.clock).unwrap();
    let path = pki.path("writer");
    let replace = |name: &str, text: &str| {
        fs::remove_file(path.join(name)).unwrap();
        fs::write(path.join(name), text).unwrap();
    };
    replace("tls.key", &issued.key_pem);
    // The watch may also see the file missing, which counts as a second failure.
    let failures = || watched.tls.status().reload_failures;
    eventually(|| failures() >= 1, || "a failure".to_owned()).await;
    assert_eq!(watched.tls.status().serial, before);
    identity_seen_by_server(&client, &server).await;
    replace("tls.crt", &issued.chain_pem);
    eventually(
        || watched.tls.status().reloads == 1,
        || "a reload".to_owned(),
    )
    .await;
    assert_ne!(watched.tls.status().serial, before);
    identity_seen_by_server(&client, &server).await;
}

#[tokio::test]
async fn invalid_update_is_ignored_and_counted_once() {
    let pki = TestPki::new();
    let watched = WatchedDirectory::new(pki.writer());
    let server = EchoServer::start(&watched.tls).await;
    let client = pki.user();
    let before = watched.tls.status();
    let bundle = pki.authority.bundle_pem();
    let path = pki.path("writer");
    let mut bad = pki.authority.issue(&writer_request(), &*pki.clock).unwrap();
    bad.key_pem = pki
        .authority
        .issue(&writer_request(), &*pki.clock)
        .unwrap()
        .key_pem;
    write_directory(&path, &bad, bundle).unwrap();
    watched.wait_for_reloads(0, 1).await;
    write(
        &path,
        &authority(&pki.clock),
        &writer_request(),
        bundle,
        &pki,
    );
    watched.wait_for_reloads(0, 2).await;
    let other = SpiffeId::writer(TRUST_DOMAIN, "shop", "other").unwrap();
    let request = Request {
        identity: other,
        ..writer_request()
    };
    write(&path, &pki.authority, &request, bundle, &pki);
    watched.wait_for_reloads(0, 3).await;
    write(&path, &pki.authority, &writer_request(), "no bundle", &pki);
    watched.wait_for_reloads(0, 4).await;
    identity_seen_by_server(&client, &server).await;
    let now = watched.tls.status();
    assert_eq!(
        TlsStatus {
            reload_failures: 0,
            handshakes: 0,
            ..now
        },
        before,
        "the old certificate should stay in use"
    );
    write(&path, &pki.authority, &writer_request(), bundle, &pki);
    watched.wait_for_reloads(1, 4).await;
    identity_seen_by_server(&client, &server).await;
    assert_eq!(watched.stop().await.reload_failures, 4);
}

/// A reader that races with a write sees either the old or the new content.
#[tokio::test]
async fn repeated_writes_are_never_seen_partially() {
    let pki = TestPki::new();
    let watched = WatchedDirectory::new(pki.writer());
    for _ in 0..50 {
        pki.write("writer", &writer_request());
        tokio::task::yield_now().await;
    }
    let last = Tls::open(&pki.path("writer"), pki.clock.clone())
        .unwrap()
        .status()
        .serial;
    eventually(
        || watched.tls.status().serial == last,
        || "the latest certificate".to_owned(),
    )
    .await;
    assert_eq!(watched.stop().await.reload_failures, 0);
    let io = open(&pki.user(), &EchoServer::start(&pki.writer()).await)
        .await
        .unwrap();
    read_greeting(io).await.unwrap();
}

/// A server and a client with separate clocks that start in sync. Certificates last twelve hours.
struct SkewFixture {
    server: Arc<TestClock>,
    client: Arc<TestClock>,
    greeter: EchoServer,
    user: Tls,
}

impl SkewFixture {
    async fn new(pki: &TestPki) -> Self {
        let server = TestClock::at(NOW_MS);
        let client = TestClock::at(NOW_MS);
        let writer = Tls::open(&pki.write("writer", &writer_request()), server.clone()).unwrap();
        let user = Tls::open(&pki.write("user", &user_request()), client.clone()).unwrap();
        let greeter = EchoServer::start(&writer).await;
        identity_seen_by_server(&user, &greeter).await;
        Self {
            server,
            client,
            greeter,
            user,
        }
    }
}

/// This test covers attack A3 of `docs/internals/security.md`.
#[tokio::test]
async fn expired_client_certificate_is_refused() {
    let pki = TestPki::new();
    let clocks = SkewFixture::new(&pki).await;
    // The server's certificate has expired too, but the client's clock is slow, so it accepts it.
    clocks.server.advance(DAY);
    let error = connect_error(open(&clocks.user, &clocks.greeter).await);
    assert!(
        matches!(error, ConnectError::ClientCertExpired { .. }),
        "{error}"
    );
    assert!(
        error
            .to_string()
            .contains("expires at 2026-08-01T12:00:00Z"),
        "{error}"
    );
    clocks.greeter.refused(&[(RefusalReason::Expired, 1)]).await;
}

/// This test covers attack A3 of `docs/internals/security.md`.
#[tokio::test]
async fn expired_server_certificate_error_shows_both_times() {
    let pki = TestPki::new();
    let clocks = SkewFixture::new(&pki).await;
    clocks.client.advance(DAY);
    assert_eq!(
        connect_error(open(&clocks.user, &clocks.greeter).await).to_string(),
        "the server's certificate expired at 2026-08-01T12:00:00Z and the local time is \
         2026-08-02T00:00:00Z; renew it or check this machine's clock"
    );
}

/// This test covers attack A3 of `docs/internals/security.md`.
#[tokio::test]
async fn not_yet_valid_certificates_are_refused_by_both_sides() {
    let pki = TestPki::new();
    let tomorrow = TestPki::new();
    tomorrow.clock.advance(DAY);
    let clock = || TestClock::at(NOW_MS + 24 * 3_600_000);
    // The client and the server trust the same CA, which was created today.
    let write = |name: &str, request: &Request| {
        let issued = pki.authority.issue(request, &*clock()).unwrap();
        let path = tomorrow.path(name);
        write_directory(&path, &issued, pki.authority.bundle_pem()).unwrap();
        path
    };
    let writer_of_tomorrow = Tls::open(&write("writer", &writer_request()), clock()).unwrap();
    let user_of_tomorrow = Tls::open(&write("user", &user_request()), clock()).unwrap();

    let server = EchoServer::start(&pki.writer()).await;
    let refused = connect_error(open(&user_of_tomorrow, &server).await);
    // The client's clock is a day ahead, so it rejects the server's certificate first.
    assert!(matches!(refused, ConnectError::Expired { .. }), "{refused}");
    // With a longer-lived server certificate, the handshake reaches the server's check.
    let long = Request {
        lifetime: 2 * DAY,
        ..writer_request()
    };
    let server = EchoServer::start(&pki.open("long", &long)).await;
    let refused = connect_error(open(&user_of_tomorrow, &server).await);
    assert!(
        matches!(refused, ConnectError::ClientCertExpired { .. }),
        "{refused}"
    );
    server.refused(&[(RefusalReason::NotYetValid, 1)]).await;
    identity_seen_by_server(&pki.user(), &server).await;

    let server = EchoServer::start(&writer_of_tomorrow).await;
    assert_eq!(
        connect_error(open(&pki.user(), &server).await).to_string(),
        "the server's certificate is not valid before 2026-08-01T23:55:00Z and the local time is \
         2026-08-01T00:00:00Z; check this machine's clock"
    );
    identity_seen_by_server(&user_of_tomorrow, &server).await;
}

/// This test covers attack A3 of `docs/internals/security.md`: a small clock skew is tolerated.
#[tokio::test]
async fn clock_skew_of_five_minutes_is_tolerated() {
    let pki = TestPki::new();
    let server = EchoServer::start(&pki.writer()).await;
    for (skew_ms, is_accepted) in [(300_000, true), (301_000, false)] {
        let clock = TestClock::at(pki.clock.wall_ms() - skew_ms);
        let opened = Tls::open(&pki.write("user", &user_request()), clock);
        assert_eq!(opened.is_ok(), is_accepted, "{skew_ms} ms");
        if let Ok(client) = opened {
            identity_seen_by_server(&client, &server).await;
        }
    }
}

/// This test covers attack A3 of `docs/internals/security.md`.
#[tokio::test]
async fn directory_outside_its_validity_is_not_loaded() {
    let pki = TestPki::new();
    let path = pki.write("user", &user_request());
    let open = |ms: u64| Tls::open(&path, TestClock::at(ms)).map_err(|error| error.to_string());
    let directory = path.display();
    let twelve_hours = u64::try_from(12 * HOUR.as_millis()).unwrap();
    assert_eq!(
        open(NOW_MS + twelve_hours + 1000).unwrap_err(),
        format!("{directory}: tls.crt expired at 2026-08-01T12:00:00Z; renew it")
    );
    assert_eq!(
        open(NOW_MS - 301_000).unwrap_err(),
        format!(
            "{directory}: tls.crt is not valid before 2026-07-31T23:55:00Z; wait or check this \
             machine's clock"
        )
    );
    open(NOW_MS + twelve_hours).unwrap();
    open(NOW_MS - 300_000).unwrap();
}

/// This test covers attack A3 of `docs/internals/security.md`: session resumption would skip the
/// certificate check.
#[tokio::test]
async fn returning_client_is_verified_again() {
    let pki = TestPki::new();
    let clock = TestClock::at(NOW_MS);
    let writer = Tls::open(&pki.write("writer", &writer_request()), clock.clone()).unwrap();
    let server = EchoServer::start(&writer).await;
    // Clones of the configuration share the session cache.
    let client = pki.raw_client(Some(pki.client_cert()));
    for _ in 0..2 {
        raw_handshake(&server, client.clone()).await.unwrap();
    }
    clock.advance(DAY);
    raw_handshake(&server, client).await.unwrap_err();
    server.refused(&[(RefusalReason::Expired, 1)]).await;
}
