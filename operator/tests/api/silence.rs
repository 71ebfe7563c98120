//! Tests with an unresponsive API server: lost requests, and an API server that is down.

use std::fs;
use std::future::pending;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::response::{IntoResponse as _, Response};
use http::header::{HOST, TRANSFER_ENCODING};
use http::{Method, Request, StatusCode};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Client;
use pyramid_e2e::process::{TestDir, free_port, wait_until};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::authority::WEBHOOK_LOCK;
use crate::program::OperatorProcess;
use crate::test_env::{DEADLINE, TestEnv, install_crds};

/// The lease is long enough to survive a busy machine. No namespace allows Writers, so the Writer
/// controller only writes status.
const SETTINGS: &str = "{writerImage: 'writer:1', writerNamespaces: [], \
                        pusher: {image: 'pusher:1'}, waits: {leaseSeconds: 140}}";
/// Each lost request delays the operator by 30 seconds.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);

type DropPaths = Arc<Mutex<Vec<String>>>;

/// A proxy for the API server that drops selected requests.
struct LossyProxy {
    address: SocketAddr,
    /// The next write to each of these paths is dropped.
    drop_paths: DropPaths,
    /// The proxy stops when this is dropped.
    _serving: JoinSet<io::Result<()>>,
}

impl LossyProxy {
    async fn start(client: Client, lossy: Vec<String>) -> Self {
        let lossy: DropPaths = Arc::new(Mutex::new(lossy));
        let paths = Arc::clone(&lossy);
        let router = Router::new().fallback(move |request: Request<Body>| {
            forward(client.clone(), Arc::clone(&paths), request)
        });
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut serving = JoinSet::new();
        serving.spawn(axum::serve(listener, router).into_future());
        Self {
            address,
            drop_paths: lossy,
            _serving: serving,
        }
    }
}

/// Returns whether to drop this request, and if so removes its path from the list.
fn take_drop_rule(lossy: &DropPaths, request: &Request<Body>) -> bool {
    let mut lossy = lossy.lock().unwrap();
    let found = lossy.iter().position(|path| path == request.uri().path());
    let found = found.filter(|_| request.method() != Method::GET);
    found.map(|index| lossy.swap_remove(index)).is_some()
}

async fn forward(client: Client, lossy: DropPaths, request: Request<Body>) -> Response {
    if take_drop_rule(&lossy, &request) {
        return pending().await;
    }
    let (mut head, body) = request.into_parts();
    head.headers.remove(HOST);
    let body = to_bytes(body, usize::MAX).await.unwrap();
    match client
        .send(Request::from_parts(head, kube::client::Body::from(body)))
        .await
    {
        Ok(mut response) => {
            response.headers_mut().remove(TRANSFER_ENCODING);
            response.map(Body::new)
        }
        Err(error) => (StatusCode::BAD_GATEWAY, error.to_string()).into_response(),
    }
}

/// Writes a kubeconfig for an API server without TLS.
fn kubeconfig(directory: &TestDir, server: SocketAddr) -> PathBuf {
    let path = directory.join("kubeconfig");
    let config = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "a", "cluster": {"server": format!("http://{server}")}}],
        "users": [{"name": "a", "user": {}}],
        "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
        "current-context": "a",
    });
    fs::write(&path, config.to_string()).unwrap();
    path
}

#[tokio::test]
async fn each_controller_continues_after_a_lost_request() {
    let _exclusive = WEBHOOK_LOCK.write().await;
    let env = TestEnv::new("silence").await;
    install_crds(&env.client).await;
    let objects = [
        (
            "Writer",
            "writers",
            "main",
            json!({"objectStore": {"bucket": "events"}}),
        ),
        (
            "Stream",
            "streams",
            "orders",
            json!({"writerRef": {"name": "main"}}),
        ),
        (
            "Subscription",
            "subscriptions",
            "copy",
            json!({"streams": [{"name": "orders"}]}),
        ),
    ];
    let namespace = &env.namespace;
    let path = |plural: &str| format!("/apis/pyramid.dev/v1/namespaces/{namespace}/{plural}");
    let status = |plural: &str, name: &str| format!("{}/{name}/status", path(plural));
    let lossy = vec![
        status("writers", "main"),
        status("streams", "orders"),
        // Two controllers write this status.
        status("subscriptions", "copy"),
        status("subscriptions", "copy"),
        format!("/api/v1/namespaces/{namespace}/configmaps/pyramid-bootstrap"),
    ];
    let proxy = LossyProxy::start(env.client.clone(), lossy).await;
    for (kind, plural, name, spec) in &objects {
        let object = json!({
            "apiVersion": "pyramid.dev/v1",
            "kind": kind,
            "metadata": {"name": name},
            "spec": spec,
        });
        let request = Request::post(path(plural)).header("content-type", "application/json");
        let request = request.body(object.to_string().into_bytes()).unwrap();
        env.client.request::<Value>(request).await.unwrap();
    }

    let directory = TestDir::new().unwrap();
    let kubeconfig = kubeconfig(&directory, proxy.address);
    let operator = OperatorProcess {
        namespace,
        kubeconfig: &kubeconfig,
        settings: SETTINGS,
        ops_port: 0,
    };
    let _operator = operator.start(&directory);
    for (kind, plural, name, _) in &objects {
        let is_handled = async || {
            let request = Request::get(format!("{}/{name}", path(plural))).body(Vec::new())?;
            let object: Value = env.client.request(request).await?;
            Ok(object["status"]["observedGeneration"] == 1)
        };
        wait_until(
            &format!("the {kind} has a status"),
            RECOVERY_TIMEOUT,
            is_handled,
        )
        .await
        .unwrap();
    }
    let is_written = async || Ok(env.get::<ConfigMap>("pyramid-bootstrap").await.is_some());
    wait_until("the ConfigMap is written", RECOVERY_TIMEOUT, is_written)
        .await
        .unwrap();
    let remaining = proxy.drop_paths.lock().unwrap().clone();
    assert!(
        remaining.is_empty(),
        "no request was dropped for {remaining:?}"
    );
}

/// Returns the status line of the response to a probe.
async fn probe(port: u16, path: &str) -> io::Result<String> {
    let mut connection = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
    connection.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    connection.read_to_string(&mut response).await?;
    Ok(response.lines().next().unwrap_or_default().to_owned())
}

/// Without this, the Pod would be in restart backoff when the API server comes back.
#[tokio::test]
async fn operator_without_api_server_is_live_but_not_ready() {
    let directory = TestDir::new().unwrap();
    let unreachable = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port().unwrap()));
    let kubeconfig = kubeconfig(&directory, unreachable);
    let ops_port = free_port().unwrap();
    let operator = OperatorProcess {
        namespace: "a",
        kubeconfig: &kubeconfig,
        settings: SETTINGS,
        ops_port,
    };
    let _operator = operator.start(&directory);
    let is_started = async || {
        Ok(probe(ops_port, "/startupz")
            .await
            .is_ok_and(|response| response == "HTTP/1.1 200 OK"))
    };
    wait_until("the operator has started", DEADLINE, is_started)
        .await
        .unwrap();
    assert_eq!(
        probe(ops_port, "/healthz").await.unwrap(),
        "HTTP/1.1 200 OK"
    );
    let unready = "HTTP/1.1 503 Service Unavailable";
    assert_eq!(probe(ops_port, "/readyz").await.unwrap(), unready);
}
