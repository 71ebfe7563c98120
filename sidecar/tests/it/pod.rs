//! Tests a pusher in a pod, which discovers its configuration at runtime.

mod world;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use pyramid_protocol::SpiffeId;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_sidecar::health::Readiness;
use pyramid_sidecar::pod;
use pyramid_tls::bundle;
use tonic::Code;

use self::world::{FakeIssuer, TOKEN, TRUST_DOMAIN, TestEnv, authority};
use crate::eventually;
use crate::fake_application::FakeApplication;
use crate::fake_writer::{FakeWriter, request};
use crate::local::{append, local_client};
use crate::ops::wait_for_response;

const OK_RESPONSE: (u16, &str) = (200, "ok\n");
const ORDERS_STREAM: &str = "shop/orders";

/// Starts a Writer with the stream `shop/orders` and a subscription to it.
async fn writer_with_orders(world: &mut TestEnv, application: &FakeApplication) -> FakeWriter {
    let writer = world.writer("default", &[ORDERS_STREAM]).await;
    writer.assign("shop/projector", &[ORDERS_STREAM]);
    writer.append(ORDERS_STREAM, &["1", "2", "3"]);
    world.subscription("projector", "default", application.address);
    writer
}

/// Starts an application, a Writer and an issuer, and publishes their configuration.
async fn start_published_env() -> (TestEnv, FakeApplication, FakeWriter, FakeIssuer) {
    let (mut world, application) = (TestEnv::new(), FakeApplication::start().await);
    let writer = writer_with_orders(&mut world, &application).await;
    let issuer = FakeIssuer::start(&mut world).await;
    world.publish();
    (world, application, writer, issuer)
}

#[tokio::test]
async fn pod_may_start_before_anything_else() {
    let (mut world, application) = (TestEnv::new(), FakeApplication::start().await);
    let config = world.config(&["projector"]);
    let pusher = world.pusher(config).await;
    wait_for_response(&pusher, "/startupz", OK_RESPONSE).await;
    wait_for_response(&pusher, "/healthz", OK_RESPONSE).await;
    let lost = |reason: &str| format!("no: 1 of 1 subscriptions are not attached: {reason}\n");
    let absent = lost("the bootstrap configuration is not available yet");
    wait_for_response(&pusher, "/readyz", (503, &absent)).await;
    let mut local = local_client(&pusher).await;
    let status = local.get_stream(get("orders")).await.unwrap_err();
    let message = "this pod has no Writer yet: the bootstrap configuration is not available yet; retry \
     later";
    assert_eq!((status.code(), status.message()), (Code::Unavailable, message));

    // The configuration appears, but the issuer is down.
    let writer = writer_with_orders(&mut world, &application).await;
    let issuer = FakeIssuer::start(&mut world).await;
    let address = issuer.address;
    issuer.stop().await;
    world.publish();
    wait_for_response(&pusher, "/readyz", (503, &lost("no certificate has been issued yet"))).await;

    let operator = SpiffeId::operator(TRUST_DOMAIN).unwrap();
    let _issuer = FakeIssuer::start_as(&world, operator, address).await;
    application.wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM)).await;
    wait_for_response(&pusher, "/readyz", OK_RESPONSE).await;
    let mode = fs::metadata(world.path("identity").join("tls.key")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    application.check();
    drop(local);
    pusher.stop().await;
}

fn get(stream: &str) -> pb::GetStreamRequest {
    pb::GetStreamRequest { stream: stream.to_owned(), min_next_offset: None }
}

#[tokio::test]
async fn restarted_container_needs_no_issuer() {
    let (world, application, writer, issuer) = start_published_env().await;
    let pusher = world.pusher(world.config(&["projector"])).await;
    application.wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM)).await;
    pusher.stop().await;
    assert_eq!(issuer.request_count(TOKEN), 1);
    issuer.stop().await;
    let before = world.read_identity_files();

    writer.append(ORDERS_STREAM, &["4"]);
    let pusher = world.pusher(world.config(&["projector"])).await;
    application.wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM)).await;
    assert_eq!(world.read_identity_files(), before);
    pusher.stop().await;
}

#[tokio::test]
async fn certificate_is_renewed_at_half_its_lifetime() {
    let (world, application, writer, issuer) = start_published_env().await;
    let pusher = world.pusher(world.config(&["projector"])).await;
    application.wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM)).await;
    let first = world.read_identity_files().unwrap();
    world.clock.advance(Duration::from_secs(11 * 3600));
    writer.append(ORDERS_STREAM, &["4"]);
    application.wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM)).await;
    assert_eq!(
        (issuer.request_count(TOKEN), world.read_identity_files().unwrap()),
        (1, first.clone())
    );

    // Jitter delays the renewal by up to a tenth of the lifetime.
    world.clock.advance(Duration::from_secs(4 * 3600));
    issuer.wait_for_requests(TOKEN, 2).await;
    world.wait_for_identity_files("another certificate", |leaf, _| leaf != first.0).await;
    // The first certificate has now expired, so new connections need the second.
    world.clock.advance(Duration::from_secs(10 * 3600));
    writer.network.break_connections();
    writer.append(ORDERS_STREAM, &["5"]);
    application.wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM)).await;
    pusher.stop().await;
}

#[tokio::test]
async fn trust_bundle_follows_the_configuration() {
    let (mut world, application) = (TestEnv::new(), FakeApplication::start().await);
    let writer = writer_with_orders(&mut world, &application).await;
    let issuer = FakeIssuer::start(&mut world).await;
    let (old, new) = (world.authority.bundle_pem().to_owned(), authority());
    world.publish();
    let pusher = world.pusher(world.config(&["projector"])).await;
    let (first, bundle) = world.wait_for_identity_files("a certificate", |_, _| true).await;
    assert_eq!(bundle, old);
    wait_for_hello(&writer, &old).await;

    // While both CAs are trusted, a new certificate is requested promptly.
    let both = bundle::join(&[&old, new.bundle_pem()]).unwrap();
    issuer.change(|state| state.authority = new.clone());
    world.publish_with_bundle(&both);
    let is_second = |leaf: &str, bundle: &str| leaf != first && bundle == both;
    let (second, _) =
        world.wait_for_identity_files("a certificate from the new CA", is_second).await;
    // An operator that rotates the CA learns about the new bundle from the Writer.
    wait_for_hello(&writer, &both).await;

    // The certificate stays valid when the old CA is removed.
    world.publish_with_bundle(new.bundle_pem());
    world.wait_for_identity_files("the new bundle", |_, bundle| bundle == new.bundle_pem()).await;
    assert_ne!(first, second);
    pusher.stop().await;
}

/// Waits until the pusher has reported this bundle to the Writer.
async fn wait_for_hello(writer: &FakeWriter, bundle_pem: &str) {
    let expected = pb::AttachHello {
        subscription: "shop/projector".to_owned(),
        pod: "projector-0".to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        trust_bundle_sha256: bundle::hex(&bundle::digest(bundle_pem).unwrap()),
    };
    writer.wait_for("hello", |state| state.hellos.get("shop/projector") == Some(&expected)).await;
}

#[tokio::test]
async fn certificate_untrusted_by_a_new_bundle_is_replaced() {
    let mut world = TestEnv::new();
    let issuer = FakeIssuer::start(&mut world).await;
    let new = authority();
    world.publish();
    // Use a long spread, so that only an untrusted certificate can trigger a renewal.
    let mut config = world.config(&[]);
    config.pod_timing.spread = Duration::from_secs(3600);
    let pusher = world.pusher(config).await;
    let (first, _) = world.wait_for_identity_files("a certificate", |_, _| true).await;
    issuer.stop().await;
    world.authority = new;
    let _issuer = FakeIssuer::start(&mut world).await;
    world.publish();
    let bundle = world.authority.bundle_pem().to_owned();
    world
        .wait_for_identity_files("another", |leaf, stored| leaf != first && stored == bundle)
        .await;
    pusher.stop().await;
}

#[tokio::test]
async fn token_that_is_refused_is_read_again() {
    let (world, application, writer, issuer) = start_published_env().await;
    fs::write(world.path("token"), "of another cluster\n").unwrap();
    let pusher = world.pusher(world.config(&["projector"])).await;
    issuer.wait_for_requests("of another cluster", 2).await;
    assert_eq!(world.read_identity_files(), None);
    fs::write(world.path("token"), format!("{TOKEN}\n")).unwrap();
    application.wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM)).await;
    pusher.stop().await;
}

#[tokio::test]
async fn token_is_only_sent_to_the_operator() {
    let mut world = TestEnv::new();
    let operator = FakeIssuer::start(&mut world).await;
    let writer = SpiffeId::writer(TRUST_DOMAIN, "system", "default").unwrap();
    let another = FakeIssuer::start_as(&world, writer, crate::ANY_LOOPBACK_PORT).await;
    let good = world.bootstrap.issuer.clone();
    world.bootstrap.issuer = format!("localhost:{}", another.address.port());
    world.publish();
    let pusher = world.pusher(world.config(&[])).await;
    let mut local = local_client(&pusher).await;
    eventually("the configuration to load", async || {
        local.get_stream(get("orders")).await.unwrap_err().message().contains("no certificate")
    })
    .await;
    world.bootstrap.issuer = good;
    world.publish();
    operator.wait_for_requests(TOKEN, 1).await;
    assert_eq!(another.request_count(TOKEN), 0);
    drop(local);
    pusher.stop().await;
}

#[tokio::test]
async fn appends_go_to_the_writer_of_their_stream() {
    let (mut world, application) = (TestEnv::new(), FakeApplication::start().await);
    let default = writer_with_orders(&mut world, &application).await;
    let other = world.writer("other", &["stock/items"]).await;
    // A wildcard entry covers all streams of a namespace.
    let name = world.bootstrap.streams.remove("stock/items").unwrap();
    world.bootstrap.streams.insert("stock/*".to_owned(), name);
    let _issuer = FakeIssuer::start(&mut world).await;
    world.publish();
    let pusher = world.pusher(world.config(&["projector"])).await;
    application.wait_for_values(ORDERS_STREAM, &default.values(ORDERS_STREAM)).await;
    let mut local = local_client(&pusher).await;
    let requests = vec![
        request("orders", "4"),
        request("stock/items", "a"),
        request("returns", "x"),
        request("shop/orders", "5"),
        request("stock/items", "b"),
    ];
    let unknown = "stream shop/returns is not known in namespace shop yet; check \
                   `kubectl get streams` and the stream's append permissions";
    let refusal = Refusal::new(Reason::NotFound, unknown);
    let responses = append(&mut local, requests).await;
    assert_eq!(responses, [Ok(3), Ok(0), Err(refusal), Ok(4), Ok(1)]);
    assert_eq!(default.values(ORDERS_STREAM), ["1", "2", "3", "4", "5"]);
    assert_eq!(other.values("stock/items"), ["a", "b"]);
    application.wait_for_values(ORDERS_STREAM, &default.values(ORDERS_STREAM)).await;

    // The Writer's refusal is passed through.
    default.change(|state| {
        state.refuse_appends.push_back(Refusal::new(Reason::Denied, "shop/projector may not"));
    });
    let responses = append(&mut local, vec![request("orders", "6")]).await;
    assert_eq!(responses, [Err(Refusal::new(Reason::Denied, "shop/projector may not"))]);

    let info = local.get_stream(get("orders")).await.unwrap().into_inner();
    assert_eq!((info.name.as_str(), info.next_offset), (ORDERS_STREAM, 5));
    let position = Some(pb::Position { stream_id: 1, epoch: 1, offset: 5 });
    let wait = pb::WaitAppliedRequest { stream: "orders".to_owned(), position, timeout_ms: 60_000 };
    assert_eq!(local.wait_applied(wait).await.unwrap().into_inner().accepted, position);
    drop(local);
    pusher.stop().await;
}

#[tokio::test]
async fn unknown_stream_stays_refused_until_a_new_session() {
    let mut world = TestEnv::new();
    let _issuer = FakeIssuer::start(&mut world).await;
    world.publish();
    let pusher = world.pusher(world.config(&[])).await;
    let mut local = local_client(&pusher).await;
    let request = |value: &str| request("orders", value);
    let (sender, requests) = tokio::sync::mpsc::channel(1);
    let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
    sender.send(request("0")).await.unwrap();
    let mut session = local.append(requests).await.unwrap().into_inner();
    let reason = |answer: Option<pb::AppendResponse>| match answer.unwrap().answer.unwrap() {
        pb::append_response::Answer::Refused(refusal) => Some(refusal.reason()),
        pb::append_response::Answer::Appended(_) => None,
    };
    let first = reason(session.message().await.unwrap());
    assert!(matches!(first, Some(Reason::NotFound | Reason::Unavailable)), "{first:?}");

    let writer = world.writer("default", &[ORDERS_STREAM]).await;
    world.publish();
    eventually("the stream", async || local.get_stream(get("orders")).await.is_ok()).await;
    sender.send(request("1")).await.unwrap();
    assert_eq!(reason(session.message().await.unwrap()), Some(Reason::SessionBroken));
    assert_eq!(append(&mut local, vec![request("2")]).await, [Ok(0)]);
    assert_eq!(writer.values(ORDERS_STREAM), ["2"]);
    drop((sender, session, local));
    pusher.stop().await;
}

#[tokio::test]
async fn changes_of_the_configuration_need_no_restart() {
    let (mut world, first) = (TestEnv::new(), FakeApplication::start().await);
    let second = FakeApplication::start().await;
    let writer = writer_with_orders(&mut world, &first).await;
    let _issuer = FakeIssuer::start(&mut world).await;
    world.publish();
    let config =
        pod::Config { readiness: Readiness::Connected, ..world.config(&["projector", "later"]) };
    let pusher = world.pusher(config).await;
    first.wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM)).await;
    wait_for_response(&pusher, "/readyz", (503, "no: 1 of 2 subscriptions are not attached\n"))
        .await;

    // A subscription on another Writer is added.
    let other = world.writer("other", &["shop/items"]).await;
    other.assign("shop/later", &["shop/items"]);
    other.append("shop/items", &["a"]);
    world.subscription("later", "other", second.address);
    world.publish();
    second.wait_for_values("shop/items", &other.values("shop/items")).await;
    wait_for_response(&pusher, "/readyz", OK_RESPONSE).await;

    // The application's port changes.
    world.subscription("projector", "default", second.address);
    world.publish();
    second.wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM)).await;

    // The first Writer moves, and new records come from its new address.
    let moved = writer_with_orders(&mut world, &second).await;
    moved.append(ORDERS_STREAM, &["4", "5"]);
    world.publish();
    writer.stop().await;
    second.wait_for_values(ORDERS_STREAM, &moved.values(ORDERS_STREAM)).await;

    // A subscription is removed.
    world.bootstrap.subscriptions.remove("later");
    world.publish();
    other.wait_for("the pusher to detach", |state| state.attached == 0).await;
    first.check();
    second.check();
    pusher.stop().await;
}

#[tokio::test]
async fn invalid_configuration_is_ignored() {
    let (mut world, application) = (TestEnv::new(), FakeApplication::start().await);
    let writer = writer_with_orders(&mut world, &application).await;
    let _issuer = FakeIssuer::start(&mut world).await;
    world.publish_with_bundle("not a bundle");
    let config = pod::Config { readiness: Readiness::Connected, ..world.config(&["projector"]) };
    let pusher = world.pusher(config).await;
    let reason = "no: 1 of 1 subscriptions are not attached: the bootstrap configuration has an invalid \
     trust bundle\n";
    wait_for_response(&pusher, "/readyz", (503, reason)).await;
    world.publish();
    application.wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM)).await;
    world.publish_with_bundle("not a bundle");
    fs::remove_file(world.path("bootstrap").join("..data")).unwrap();
    writer.append(ORDERS_STREAM, &["4"]);
    application.wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM)).await;
    wait_for_response(&pusher, "/readyz", OK_RESPONSE).await;
    pusher.stop().await;
}
