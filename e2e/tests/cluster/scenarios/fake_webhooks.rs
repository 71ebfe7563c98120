//! Third-party webhooks that this process serves, and their configurations.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::routing::post;
use axum::{Json, Router};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use pyramid_e2e::cluster::Cluster;
use pyramid_protocol::SpiffeId;
use pyramid_runtime::SystemClock;
use pyramid_runtime::net::{self, TcpAccept};
use pyramid_tls::authority::{Authority, LeafUsage, Request};
use pyramid_tls::{Protocols, Tls, write_directory};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::task::JoinSet;
use tonic::service::Routes;

/// The certificate lifetime, which exceeds any test run.
const CERT_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
/// The name of the container that the fake mesh adds.
pub(crate) const PROXY_CONTAINER: &str = "proxy";

/// A webhook server in this process.
///
/// `/first` and `/last` act as a service mesh and insert a proxy before or after all init
/// containers. `/allow` admits everything, and `/silent` never responds.
pub(crate) struct FakeWebhookServer {
    address: SocketAddr,
    bundle: String,
    _serving: JoinSet<()>,
    _dir: TempDir,
}

impl FakeWebhookServer {
    /// Starts the server, which runs until it is dropped.
    pub(crate) async fn serve(cluster: &Cluster) -> anyhow::Result<Self> {
        const TRUST_DOMAIN: &str = "others.example";
        let authority = Authority::generate(TRUST_DOMAIN, CERT_LIFETIME, &SystemClock)?;
        let request = Request {
            identity: SpiffeId::writer(TRUST_DOMAIN, "others", "webhooks")?,
            usage: LeafUsage::ServerAndClient,
            dns_names: Vec::new(),
            ip_addresses: vec![IpAddr::V4(cluster.host())],
            lifetime: CERT_LIFETIME,
        };
        let dir = tempfile::tempdir()?;
        let issued = authority.issue(&request, &SystemClock)?;
        write_directory(dir.path(), &issued, authority.bundle_pem())?;
        let tls = Tls::open(dir.path(), Arc::new(SystemClock))?;
        let accept = TcpAccept::bind((cluster.host(), 0).into()).await?;
        let address = accept.local_address()?;
        let incoming = net::incoming(tls.accept_anonymous(accept, Protocols::Http));
        // The API server uses HTTP/1.1.
        let served = net::server()
            .accept_http1(true)
            .add_routes(Routes::from(router()));
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            // A server failure surfaces as failed webhook calls.
            drop(served.serve_with_incoming(incoming).await);
        });
        let bundle = BASE64_STANDARD.encode(authority.bundle_pem());
        Ok(Self {
            address,
            bundle,
            _serving: serving,
            _dir: dir,
        })
    }

    /// Returns the `clientConfig` for a path of this server.
    pub(crate) fn client(&self, path: &str) -> Value {
        json!({"url": format!("https://{}{path}", self.address), "caBundle": self.bundle})
    }

    /// Returns the server's CA bundle in base64, as webhook configurations expect it.
    pub(crate) fn bundle(&self) -> &str {
        &self.bundle
    }
}

fn router() -> Router {
    let mesh =
        |place| post(async move |Json(review): Json<Value>| Json(inject_proxy(&review, place)));
    Router::new()
        .route("/first", mesh("0"))
        .route("/last", mesh("-"))
        .route(
            "/allow",
            post(async |Json(review): Json<Value>| Json(review_response(&review, json!({})))),
        )
        .route("/silent", post(std::future::pending::<&'static str>))
}

fn review_response(review: &Value, more: Value) -> Value {
    let mut response = json!({"uid": review["request"]["uid"], "allowed": true});
    if let (Some(response), Value::Object(more)) = (response.as_object_mut(), more) {
        response.extend(more);
    }
    json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})
}

/// Inserts a proxy at index `place` of the init containers, unless the Pod already has one.
fn inject_proxy(review: &Value, place: &str) -> Value {
    let containers = review["request"]["object"]["spec"]["initContainers"].as_array();
    let is_proxy = |container: &Value| container["name"] == PROXY_CONTAINER;
    if containers.is_some_and(|containers| containers.iter().any(is_proxy)) {
        return review_response(review, json!({}));
    }
    let list = "/spec/initContainers";
    let patch = match containers {
        None => json!([{"op": "add", "path": list, "value": [proxy()]}]),
        Some(_) => json!([{"op": "add", "path": format!("{list}/{place}"), "value": proxy()}]),
    };
    let patch = BASE64_STANDARD.encode(patch.to_string());
    review_response(review, json!({"patchType": "JSONPatch", "patch": patch}))
}

fn proxy() -> Value {
    json!({
        "name": PROXY_CONTAINER,
        "image": "localhost/pyramid-probe:0.1.0",
        "args": ["mesh"],
        "restartPolicy": "Always",
        "startupProbe": {"tcpSocket": {"port": 15021}, "periodSeconds": 1, "failureThreshold": 600},
    })
}

/// A MutatingWebhookConfiguration that exists until [`WebhookConfiguration::remove`] is called.
pub(crate) struct WebhookConfiguration<'a> {
    cluster: &'a Cluster,
    name: String,
}

impl<'a> WebhookConfiguration<'a> {
    /// Registers `client` for all new Pods of one namespace. The API server calls webhooks in the
    /// order of their configurations' names.
    pub(crate) async fn for_all_pods(
        cluster: &'a Cluster,
        name: &str,
        namespace: &str,
        client: &Value,
    ) -> anyhow::Result<Self> {
        let webhook = json!({
            "name": "mesh.example.com",
            "admissionReviewVersions": ["v1"],
            "sideEffects": "None",
            "failurePolicy": "Fail",
            "reinvocationPolicy": "IfNeeded",
            "rules": [{
                "apiGroups": [""],
                "apiVersions": ["v1"],
                "operations": ["CREATE"],
                "resources": ["pods"],
            }],
        });
        Self::apply(cluster, name, namespace, client, webhook).await
    }

    /// Registers a copy of the chart's webhook for one namespace, with a different `clientConfig`.
    pub(crate) async fn copy_of_chart(
        cluster: &'a Cluster,
        name: &str,
        namespace: &str,
        client: &Value,
    ) -> anyhow::Result<Self> {
        let chart_configuration = chart_configuration(cluster).await?;
        let mut webhook = chart_configuration["webhooks"][0].clone();
        webhook["name"] = json!("copy.example.com");
        Self::apply(cluster, name, namespace, client, webhook).await
    }

    async fn apply(
        cluster: &'a Cluster,
        name: &str,
        namespace: &str,
        client: &Value,
        mut webhook: Value,
    ) -> anyhow::Result<Self> {
        webhook["clientConfig"] = client.clone();
        webhook["namespaceSelector"] =
            json!({"matchLabels": {"kubernetes.io/metadata.name": namespace}});
        let configuration = json!({
            "apiVersion": "admissionregistration.k8s.io/v1",
            "kind": "MutatingWebhookConfiguration",
            "metadata": {"name": name},
            "webhooks": [webhook],
        });
        cluster.apply(&configuration.to_string()).await?;
        Ok(Self {
            cluster,
            name: name.to_owned(),
        })
    }

    /// Deletes the configuration. One that is left after a failure affects only its namespace.
    pub(crate) async fn remove(self) -> anyhow::Result<()> {
        let delete = ["delete", "mutatingwebhookconfigurations", &self.name];
        self.cluster.kubectl(&delete).await.map(|_| ())
    }
}

/// Returns the webhook configuration that the chart installs.
pub(crate) async fn chart_configuration(cluster: &Cluster) -> anyhow::Result<Value> {
    let get = [
        "get",
        "mutatingwebhookconfigurations",
        "pyramid-sidecar-injector",
    ];
    cluster.kubectl_json(&get).await
}

#[test]
fn proxy_is_inserted_once_at_the_requested_index() {
    let patched = |spec: Value, place| {
        let review = json!({"request": {"uid": "7", "object": {"spec": spec}}});
        let reviewed = inject_proxy(&review, place);
        assert_eq!(reviewed["response"]["uid"], "7");
        let patch = reviewed["response"]["patch"].as_str()?;
        let patch: Value = serde_json::from_slice(&BASE64_STANDARD.decode(patch).unwrap()).unwrap();
        patch[0]["path"].as_str().map(str::to_owned)
    };
    let list = "/spec/initContainers";
    assert_eq!(patched(json!({}), "0"), Some(list.to_owned()));
    let others = json!({"initContainers": [{"name": "a"}]});
    assert_eq!(patched(others.clone(), "0"), Some(format!("{list}/0")));
    assert_eq!(patched(others, "-"), Some(format!("{list}/-")));
    assert_eq!(
        patched(json!({"initContainers": [{"name": PROXY_CONTAINER}]}), "0"),
        None
    );
}
