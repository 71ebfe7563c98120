//! Tests a pusher in a pod, which discovers its configuration at runtime.

pub(crate) mod test_env;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use pyramid_client::fake_network::ANY_PORT;
use pyramid_protocol::SpiffeId;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_pusher::health::Readiness;
use pyramid_pusher::pod;
use pyramid_tls::{bundle, is_from_first_root};
use tonic::Code;

use self::test_env::{FakeIssuer, TOKEN, TRUST_DOMAIN, TestEnv, authority};
use crate::eventually;
use crate::fake_application::{ApplicationFault, FakeApplication};
use crate::local::{append, local_client};
use crate::ops::wait_for_response;
use pyramid_client::fake_writer::{FakeWriter, request};

const OK_RESPONSE: (u16, &str) = (200, "ok\n");
const ORDERS_STREAM: &str = "shop/orders";

/// Starts a Writer with the stream `shop/orders` and a subscription to it.
async fn writer_with_orders(env: &mut TestEnv, application: &FakeApplication) -> FakeWriter {
    let writer = env.writer("default", &[ORDERS_STREAM]).await;
    writer.assign("shop/projector", &[ORDERS_STREAM]);
    writer.append(ORDERS_STREAM, &["1", "2", "3"]);
    env.subscription("projector", "default", application.address);
    writer
}

/// Starts an application, a Writer and an issuer, and publishes their configuration.
async fn start_published_env() -> (TestEnv, FakeApplication, FakeWriter, FakeIssuer) {
    let mut env = TestEnv::new();
    let application = FakeApplication::start().await;
    let writer = writer_with_orders(&mut env, &application).await;
    let issuer = FakeIssuer::start(&mut env).await;
    env.publish();
    (env, application, writer, issuer)
}

#[tokio::test(start_paused = true)]
async fn pod_parks_without_an_append_annotation() {
    let (env, application, writer, _issuer) = start_published_env().await;
    // The bootstrap configuration does not list this stream.
    writer.create("shop/parked");
    let parking = pb::Parking {
        stream: "shop/parked".to_owned(),
        max_in_a_row: 1,
        after_ms: 0,
    };
    writer.change_assignment("shop/projector", |assignment| {
        assignment.parking = Some(parking);
    });
    application.set_fault(ORDERS_STREAM, Some(ApplicationFault::RejectAt(1)));
    let config = pod::Config {
        append: Vec::new(),
        ..env.config(&["projector"])
    };
    let _pusher = env.pusher(config).await;
    application
        .wait_for_values(ORDERS_STREAM, &["1".to_owned(), "3".to_owned()])
        .await;
    assert_eq!(writer.values("shop/parked"), ["2"]);
}

#[tokio::test(start_paused = true)]
async fn pod_may_start_before_anything_else() {
    let mut env = TestEnv::new();
    let application = FakeApplication::start().await;
    let config = env.config(&["projector"]);
    let pusher = env.pusher(config).await;
    wait_for_response(&pusher, "/startupz", OK_RESPONSE).await;
    wait_for_response(&pusher, "/healthz", OK_RESPONSE).await;
    let lost = |reason: &str| format!("no: 1 of 1 subscriptions are not attached: {reason}\n");
    let absent = "waiting for the ConfigMap pyramid-bootstrap, which the kubelet mounts within \
                  about a minute once the namespace has a Stream or Subscription";
    wait_for_response(&pusher, "/readyz", (503, &lost(absent))).await;
    let mut local = local_client(&pusher);
    let status = local.get_stream(get("orders")).await.unwrap_err();
    let message = format!("this pod has no Writer yet: {absent}; retry later");
    assert_eq!(
        (status.code(), status.message()),
        (Code::Unavailable, &*message)
    );

    // The configuration appears, but the issuer is down.
    let writer = writer_with_orders(&mut env, &application).await;
    let issuer = FakeIssuer::start(&mut env).await;
    let address = issuer.address;
    issuer.stop().await;
    env.publish();
    wait_for_response(
        &pusher,
        "/readyz",
        (503, &lost("no certificate has been issued yet")),
    )
    .await;

    let operator = SpiffeId::operator(TRUST_DOMAIN).unwrap();
    let _issuer = FakeIssuer::start_as(&env, operator, address).await;
    application
        .wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM))
        .await;
    wait_for_response(&pusher, "/readyz", OK_RESPONSE).await;
    let mode = fs::metadata(env.path("identity").join("tls.key"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);
    application.check();
    drop(local);
    pusher.stop().await;
}

fn get(stream: &str) -> pb::GetStreamRequest {
    pb::GetStreamRequest {
        stream: stream.to_owned(),
    }
}

#[tokio::test(start_paused = true)]
async fn restarted_container_needs_no_issuer() {
    let (env, application, writer, issuer) = start_published_env().await;
    let pusher = env.pusher(env.config(&["projector"])).await;
    application
        .wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM))
        .await;
    pusher.stop().await;
    assert_eq!(issuer.request_count(TOKEN), 1);
    issuer.stop().await;
    let before = env.read_identity_files();

    writer.append(ORDERS_STREAM, &["4"]);
    let pusher = env.pusher(env.config(&["projector"])).await;
    application
        .wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM))
        .await;
    assert_eq!(env.read_identity_files(), before);
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn certificate_is_renewed_at_half_its_lifetime() {
    let (env, application, writer, issuer) = start_published_env().await;
    let pusher = env.pusher(env.config(&["projector"])).await;
    application
        .wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM))
        .await;
    let first = env.read_identity_files().unwrap();
    env.clock.advance(Duration::from_secs(11 * 3600));
    writer.append(ORDERS_STREAM, &["4"]);
    application
        .wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM))
        .await;
    assert_eq!(
        (
            issuer.request_count(TOKEN),
            env.read_identity_files().unwrap()
        ),
        (1, first.clone())
    );

    // Jitter delays the renewal by up to a tenth of the lifetime.
    env.clock.advance(Duration::from_secs(4 * 3600));
    issuer.wait_for_requests(TOKEN, 2).await;
    env.wait_for_identity_files("another certificate", |leaf, _| leaf != first.0)
        .await;
    // The first certificate has now expired, so new connections need the second.
    env.clock.advance(Duration::from_secs(10 * 3600));
    writer.network.break_connections();
    writer.append(ORDERS_STREAM, &["5"]);
    application
        .wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM))
        .await;
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn trust_bundle_follows_the_configuration() {
    let mut env = TestEnv::new();
    let application = FakeApplication::start().await;
    let writer = writer_with_orders(&mut env, &application).await;
    let issuer = FakeIssuer::start(&mut env).await;
    let old = env.authority.bundle_pem().to_owned();
    let new = authority();
    env.publish();
    let pusher = env.pusher(env.config(&["projector"])).await;
    let (first, bundle) = env
        .wait_for_identity_files("a certificate", |_, _| true)
        .await;
    assert_eq!(bundle, old);
    wait_for_hello(&writer).await;

    let both = bundle::join(&[&old, new.bundle_pem()]).unwrap();
    env.publish_with_bundle(&both);
    let is_second = |leaf: &str, bundle: &str| leaf != first && bundle == both;
    let (second, _) = env
        .wait_for_identity_files("a certificate with both CAs", is_second)
        .await;

    // When the new CA starts to sign, only the order of the roots changes.
    let switched = bundle::join(&[new.bundle_pem(), &old]).unwrap();
    issuer.change(|state| state.authority = new.clone());
    env.publish_with_bundle(&switched);
    let is_third = |leaf: &str, bundle: &str| leaf != second && bundle == switched;
    env.wait_for_identity_files("a certificate from the new CA", is_third)
        .await;

    // The certificate stays valid when the old CA is removed.
    env.publish_with_bundle(new.bundle_pem());
    env.wait_for_identity_files("the new bundle", |_, bundle| bundle == new.bundle_pem())
        .await;
    assert_ne!(first, second);
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn certificate_is_renewed_until_the_first_root_signs_it() {
    let mut env = TestEnv::new();
    let issuer = FakeIssuer::start(&mut env).await;
    let new = authority();
    let directory = env.path("identity");
    let switched = bundle::join(&[new.bundle_pem(), env.authority.bundle_pem()]).unwrap();
    env.publish_with_bundle(&switched);
    // The issuer still signs with the old root.
    let pusher = env.pusher(env.config(&[])).await;
    issuer.wait_for_requests(TOKEN, 2).await;
    assert!(!is_from_first_root(&directory, &*env.clock));

    issuer.change(|state| state.authority = new);
    eventually("the new root", async || {
        is_from_first_root(&directory, &*env.clock)
    })
    .await;
    let requests = issuer.request_count(TOKEN);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(issuer.request_count(TOKEN), requests);
    pusher.stop().await;
}

/// Waits until the pusher has attached to the Writer.
async fn wait_for_hello(writer: &FakeWriter) {
    let expected = pb::AttachHello {
        subscription: "shop/projector".to_owned(),
        pod: "projector-0".to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        leases: Vec::new(),
    };
    writer
        .wait_for("hello", |state| {
            state.hellos.get("shop/projector") == Some(&expected)
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn certificate_untrusted_by_a_new_bundle_is_replaced() {
    let mut env = TestEnv::new();
    let issuer = FakeIssuer::start(&mut env).await;
    let new = authority();
    env.publish();
    // Use a long spread, so that only an untrusted certificate can trigger a renewal.
    let mut config = env.config(&[]);
    config.pod_timing.spread = Duration::from_secs(3600);
    let pusher = env.pusher(config).await;
    let (first, _) = env
        .wait_for_identity_files("a certificate", |_, _| true)
        .await;
    issuer.stop().await;
    env.authority = new;
    let _issuer = FakeIssuer::start(&mut env).await;
    env.publish();
    let bundle = env.authority.bundle_pem().to_owned();
    env.wait_for_identity_files("another", |leaf, stored| leaf != first && stored == bundle)
        .await;
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn token_that_is_refused_is_read_again() {
    let (env, application, writer, issuer) = start_published_env().await;
    fs::write(env.path("token"), "of another cluster\n").unwrap();
    let pusher = env.pusher(env.config(&["projector"])).await;
    issuer.wait_for_requests("of another cluster", 2).await;
    assert_eq!(env.read_identity_files(), None);
    fs::write(env.path("token"), format!("{TOKEN}\n")).unwrap();
    application
        .wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM))
        .await;
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn token_is_only_sent_to_the_operator() {
    let mut env = TestEnv::new();
    let operator = FakeIssuer::start(&mut env).await;
    let writer = SpiffeId::writer(TRUST_DOMAIN, "system", "default").unwrap();
    let another = FakeIssuer::start_as(&env, writer, ANY_PORT).await;
    let good = env.bootstrap.issuer.clone();
    env.bootstrap.issuer = format!("localhost:{}", another.address.port());
    env.publish();
    let pusher = env.pusher(env.config(&[])).await;
    let mut local = local_client(&pusher);
    eventually("the configuration to load", async || {
        local
            .get_stream(get("orders"))
            .await
            .unwrap_err()
            .message()
            .contains("no certificate")
    })
    .await;
    env.bootstrap.issuer = good;
    env.publish();
    operator.wait_for_requests(TOKEN, 1).await;
    assert_eq!(another.request_count(TOKEN), 0);
    drop(local);
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn appends_go_to_the_writer_of_their_stream() {
    let mut env = TestEnv::new();
    let application = FakeApplication::start().await;
    let default = writer_with_orders(&mut env, &application).await;
    let other = env.writer("other", &["stock/items"]).await;
    // A wildcard entry covers all streams of a namespace.
    let name = env.bootstrap.streams.remove("stock/items").unwrap();
    env.bootstrap.streams.insert("stock/*".to_owned(), name);
    let _issuer = FakeIssuer::start(&mut env).await;
    env.publish();
    let pusher = env.pusher(env.config(&["projector"])).await;
    application
        .wait_for_values(ORDERS_STREAM, &default.values(ORDERS_STREAM))
        .await;
    let mut local = local_client(&pusher);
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
    application
        .wait_for_values(ORDERS_STREAM, &default.values(ORDERS_STREAM))
        .await;

    // The Writer's refusal is passed through.
    default.change(|state| {
        state
            .refuse_appends
            .push_back(Refusal::new(Reason::Denied, "shop/projector may not"));
    });
    let responses = append(&mut local, vec![request("orders", "6")]).await;
    assert_eq!(
        responses,
        [Err(Refusal::new(Reason::Denied, "shop/projector may not"))]
    );

    let info = local.get_stream(get("orders")).await.unwrap().into_inner();
    assert_eq!((info.name.as_str(), info.next_offset), (ORDERS_STREAM, 5));
    let position = Some(pb::Position {
        stream_id: 1,
        epoch: 1,
        offset: 5,
    });
    let wait = pb::WaitAppliedRequest {
        stream: "orders".to_owned(),
        position,
        timeout_ms: Some(60_000),
        ..Default::default()
    };
    assert_eq!(
        local
            .wait_applied(wait)
            .await
            .unwrap()
            .into_inner()
            .position,
        position
    );
    drop(local);
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unknown_stream_stays_refused_until_a_new_session() {
    let mut env = TestEnv::new();
    let _issuer = FakeIssuer::start(&mut env).await;
    env.publish();
    let pusher = env.pusher(env.config(&[])).await;
    let mut local = local_client(&pusher);
    let request = |value: &str| request("orders", value);
    let (sender, requests) = tokio::sync::mpsc::channel(1);
    let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
    sender.send(request("0")).await.unwrap();
    let mut session = local.append(requests).await.unwrap().into_inner();
    let reason = |result: Option<pb::AppendResponse>| match result.unwrap().result.unwrap() {
        pb::append_response::Result::Refused(refusal) => Some(refusal.reason()),
        pb::append_response::Result::Appended(_) => None,
    };
    let first = reason(session.message().await.unwrap());
    assert!(
        matches!(first, Some(Reason::NotFound | Reason::Unavailable)),
        "{first:?}"
    );

    let writer = env.writer("default", &[ORDERS_STREAM]).await;
    env.publish();
    eventually("the stream", async || {
        local.get_stream(get("orders")).await.is_ok()
    })
    .await;
    sender.send(request("1")).await.unwrap();
    assert_eq!(
        reason(session.message().await.unwrap()),
        Some(Reason::SessionBroken)
    );
    assert_eq!(append(&mut local, vec![request("2")]).await, [Ok(0)]);
    assert_eq!(writer.values(ORDERS_STREAM), ["2"]);
    drop((sender, session, local));
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn changes_of_the_configuration_need_no_restart() {
    let mut env = TestEnv::new();
    let first = FakeApplication::start().await;
    let second = FakeApplication::start().await;
    let writer = writer_with_orders(&mut env, &first).await;
    let _issuer = FakeIssuer::start(&mut env).await;
    env.publish();
    let config = pod::Config {
        readiness: Readiness::Connected,
        ..env.config(&["projector", "later"])
    };
    let pusher = env.pusher(config).await;
    first
        .wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM))
        .await;
    let reason = "no: 1 of 2 subscriptions are not attached: a Subscription is not in the \
                  bootstrap configuration yet; check `kubectl get psub`\n";
    wait_for_response(&pusher, "/readyz", (503, reason)).await;

    // A subscription on another Writer is added.
    let other = env.writer("other", &["shop/items"]).await;
    other.assign("shop/later", &["shop/items"]);
    other.append("shop/items", &["a"]);
    env.subscription("later", "other", second.address);
    env.publish();
    second
        .wait_for_values("shop/items", &other.values("shop/items"))
        .await;
    wait_for_response(&pusher, "/readyz", OK_RESPONSE).await;

    // The application's port changes.
    env.subscription("projector", "default", second.address);
    env.publish();
    second
        .wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM))
        .await;

    // The first Writer moves, and new records come from its new address.
    let moved = writer_with_orders(&mut env, &second).await;
    moved.append(ORDERS_STREAM, &["4", "5"]);
    env.publish();
    writer.stop().await;
    second
        .wait_for_values(ORDERS_STREAM, &moved.values(ORDERS_STREAM))
        .await;

    // A subscription is removed.
    env.bootstrap.subscriptions.remove("later");
    env.publish();
    other
        .wait_for("the pusher to detach", |state| state.attached == 0)
        .await;
    first.check();
    second.check();
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn invalid_configuration_is_ignored() {
    let mut env = TestEnv::new();
    let application = FakeApplication::start().await;
    let writer = writer_with_orders(&mut env, &application).await;
    let _issuer = FakeIssuer::start(&mut env).await;
    env.publish_with_bundle("not a bundle");
    let config = pod::Config {
        readiness: Readiness::Connected,
        ..env.config(&["projector"])
    };
    let pusher = env.pusher(config).await;
    let reason = "no: 1 of 1 subscriptions are not attached: the bootstrap configuration has an invalid \
     trust bundle\n";
    wait_for_response(&pusher, "/readyz", (503, reason)).await;
    env.publish();
    application
        .wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM))
        .await;
    env.publish_with_bundle("not a bundle");
    fs::remove_file(env.path("bootstrap").join("..data")).unwrap();
    writer.append(ORDERS_STREAM, &["4"]);
    application
        .wait_for_values(ORDERS_STREAM, &writer.values(ORDERS_STREAM))
        .await;
    wait_for_response(&pusher, "/readyz", OK_RESPONSE).await;
    pusher.stop().await;
}
