//! Tests the default readiness of a Pod, which waits for its handler and for nothing else.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::get;
use pyramid_client::fake_network::{ANY_PORT, listen};
use pyramid_protocol::bootstrap::{ContainerProbe, SubscriptionRoute};
use pyramid_protocol::pb::v1::{self as pb, push_response};
use pyramid_pusher::health::Readiness;
use pyramid_pusher::pod;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::fake_application::{ApplicationFault, FakeApplication};
use crate::http::PipeListener;
use crate::pod::test_env::TestEnv;
use crate::{TestPusher, ops};

const READY: (u16, &str) = (200, "ok\n");
const RESPONDS_WITH_ERROR: &str = "the application responds with an error";

async fn wait_for_reason(pusher: &TestPusher, reason: &str) {
    let text =
        format!("no: 1 of 1 handlers have not passed a probe: {reason}; see the pusher's log\n");
    ops::wait_for_response(pusher, "/readyz", (503, &text)).await;
}

/// Starts a Pod in a namespace that has no Writer and no issuer.
async fn start(env: &TestEnv, container_probes: Vec<ContainerProbe>) -> TestPusher {
    let config = pod::Config {
        readiness: Readiness::Handler,
        container_probes,
        ..env.config(&["projector"])
    };
    env.pusher(config).await
}

fn publish(env: &mut TestEnv, route: SubscriptionRoute) {
    env.bootstrap.subscriptions = [("projector".to_owned(), route)].into();
    env.publish();
}

#[tokio::test(start_paused = true)]
async fn pod_is_ready_once_its_handler_has_passed_a_probe() {
    let mut env = TestEnv::new();
    let mut application = FakeApplication::start().await;
    application.stop().await;
    let pusher = start(&env, Vec::new()).await;
    wait_for_reason(&pusher, "its Subscription is not known yet").await;
    let route = SubscriptionRoute {
        port: application.address.port(),
        first_stream: Some("shop/orders".to_owned()),
        ..SubscriptionRoute::default()
    };
    publish(&mut env, route);
    wait_for_reason(&pusher, "the application cannot be reached").await;

    let cursor = "shop/orders#0/0";
    let accepted = push_response::Result::Accepted(pb::Accepted::default());
    application.restart().await;
    for fault in [
        ApplicationFault::FailAlways,
        ApplicationFault::RespondWith(Box::new(Some(accepted))),
        ApplicationFault::RespondWith(Box::new(None)),
    ] {
        application.set_fault(cursor, Some(fault));
        let probes = application.inspect(|it| it.probes);
        application
            .wait_for("probes", |it| it.probes > probes + 1)
            .await;
        wait_for_reason(&pusher, RESPONDS_WITH_ERROR).await;
    }
    application.set_fault(cursor, None);
    ops::wait_for_response(&pusher, "/readyz", READY).await;

    application.stop().await;
    sleep(Duration::from_secs(20)).await;
    assert_eq!(ops::get(pusher.ops, "/readyz").await.0, 200);
}

/// A server whose `/health` has this status if the request has the header `x-probe`, and whose
/// `/open` always has it.
fn serve_health(status: &Arc<AtomicU16>, servers: &mut JoinSet<()>) -> SocketAddr {
    let status = Arc::clone(status);
    let current = move || StatusCode::from_u16(status.load(Ordering::Relaxed)).unwrap();
    let open = current.clone();
    let guarded = async move |headers: HeaderMap| match headers.get("x-probe") {
        Some(_) => current(),
        None => StatusCode::FORBIDDEN,
    };
    let router = Router::new()
        .route("/health", get(guarded))
        .route("/open", get(async move || open()));
    let (address, accept) = listen(ANY_PORT);
    servers.spawn(async move { axum::serve(PipeListener(accept), router).await.unwrap() });
    address
}

#[tokio::test(start_paused = true)]
async fn endpoint_is_probed_on_its_health_path_or_like_its_container() {
    let status = Arc::new(AtomicU16::new(0));
    let mut servers = JoinSet::new();
    let [port, other_port] = [(); 2].map(|()| serve_health(&status, &mut servers).port());
    let probe = |path: &str| ContainerProbe {
        container_ports: None,
        port: other_port,
        path: path.to_owned(),
        headers: vec![("x-probe".to_owned(), "1".to_owned())],
    };
    for (health_path, probes, is_checked) in [
        (Some("/open"), vec![probe("/missing")], true),
        (None, vec![probe("/health")], true),
        (None, Vec::new(), false),
    ] {
        let mut env = TestEnv::new();
        let route = SubscriptionRoute {
            port,
            http_path: Some("/events".to_owned()),
            at_least_once: true,
            health_path: health_path.map(str::to_owned),
            ..SubscriptionRoute::default()
        };
        publish(&mut env, route);
        status.store(400, Ordering::Relaxed);
        let pusher = start(&env, probes).await;
        if is_checked {
            wait_for_reason(&pusher, RESPONDS_WITH_ERROR).await;
            status.store(399, Ordering::Relaxed);
        }
        ops::wait_for_response(&pusher, "/readyz", READY).await;
    }
}
