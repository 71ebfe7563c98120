//! A fixture for the data path of a cluster: a node with a fake kubelet, a fake issuer, and the
//! Writer of a `pyramid dev`.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::{SinkExt, StreamExt};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Pod, ServiceAccount};
use kube::api::{Patch, PatchParams, PostParams};
use kube::core::NamespaceResourceScope;
use kube::{Api, Client, Resource};
use pyramid_protocol::SpiffeId;
use pyramid_protocol::pb::v1::issuer_server::{Issuer, IssuerServer};
use pyramid_protocol::pb::v1::{IssueRequest, IssueResponse};
use pyramid_runtime::SystemClock;
use pyramid_runtime::net::{self, Accept, AcceptedConnection, TcpAccept};
use pyramid_tls::authority::{Authority, LeafUsage, Request};
use pyramid_tls::{Protocols, Tls, write_directory};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_tungstenite::accept_hdr_async;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::server as handshake;
use tonic::{Response, Status};

use super::TestCluster;
use crate::harness::DevProcess;

const SYSTEM_NAMESPACE: &str = "pyramid-system";
const NODE_NAME: &str = "here";
const WRITER_HOST: &str = "default-writer-0.default-writer-peers.pyramid-system.svc";
const ISSUER_HOST: &str = "pyramid-operator.pyramid-system.svc";
const DAY: Duration = Duration::from_secs(86_400);

pub(super) struct DataPathFixture {
    dev: DevProcess,
    _kubelet: FakeKubelet,
    _issuer: JoinSet<()>,
}

impl DataPathFixture {
    /// Sets up the stream `orders` for the `default` service account of the test's namespace.
    pub(super) async fn open(cluster: &TestCluster) -> Self {
        let dev = DevProcess::start();
        let tls = dev.data_dir().join("tls");
        let authority = Authority::load(&tls.join("ca")).unwrap();
        let trust_domain = authority.trust_domain().to_owned();
        reissue_for_host(&authority, &tls.join("writer"), WRITER_HOST);

        let operator = tls.join("issuer");
        issue(
            &authority,
            &operator,
            SpiffeId::operator(&trust_domain).unwrap(),
            ISSUER_HOST,
        );
        let operator = Tls::open(&operator, Arc::new(SystemClock)).unwrap();
        let tcp = TcpAccept::bind((Ipv4Addr::LOCALHOST, 0).into())
            .await
            .unwrap();
        let address = tcp.local_address().unwrap();
        let incoming = net::incoming(operator.accept_anonymous(tcp, Protocols::Grpc));
        let service = IssuerServer::new(FakeIssuer {
            client: cluster.client.clone(),
            authority,
        });
        let mut issuer = JoinSet::new();
        issuer.spawn(async move {
            net::server()
                .add_service(service)
                .serve_with_incoming(incoming)
                .await
                .unwrap();
        });
        let writer: SocketAddr = dev.startup_info["writer"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap();
        let kubelet =
            FakeKubelet::start(&operator, HashMap::from([(7400, writer), (8443, address)]));
        let kubelet = kubelet.await;
        create_node(cluster, kubelet.port).await;
        let fixture = Self {
            dev,
            _kubelet: kubelet,
            _issuer: issuer,
        };
        fixture.serve(cluster, "orders").await;
        fixture
    }

    /// Sets up the only stream of a namespace, for its `default` service account.
    pub(super) async fn serve(&self, cluster: &TestCluster, name: &str) {
        let authority = Authority::load(&self.dev.data_dir().join("tls/ca")).unwrap();
        let trust_domain = authority.trust_domain();
        let account = format!(
            "spiffe://{trust_domain}/ns/{}/sa/default",
            cluster.namespace
        );
        let stream = format!("{}/{name}", cluster.namespace);
        self.dev
            .run([
                "stream", "create", &stream, "--append", &account, "--read", &account,
            ])
            .ok();
        let all = format!("{}/*", cluster.namespace);
        let bootstrap = json!({
            "trustDomain": trust_domain,
            "issuer": format!("{ISSUER_HOST}:8443"),
            "writers": {"pyramid-system/default": {"replicas": [format!("{WRITER_HOST}:7400")]}},
            "streams": {all: "pyramid-system/default"},
        });
        let data =
            json!({"ca.crt": authority.bundle_pem(), "bootstrap.json": bootstrap.to_string()});
        let map = json!({"metadata": {"name": "pyramid-bootstrap"}, "data": data});
        create::<ConfigMap>(cluster, cluster.namespace, map).await;
    }
}

/// Reissues a server's certificate for `host`. The server reloads it automatically.
fn reissue_for_host(authority: &Authority, directory: &Path, host: &str) {
    let tls = Tls::open(directory, Arc::new(SystemClock)).unwrap();
    issue(authority, directory, tls.identity().clone(), host);
}

fn issue(authority: &Authority, directory: &Path, identity: SpiffeId, host: &str) {
    let request = Request {
        identity,
        usage: LeafUsage::ServerAndClient,
        dns_names: vec![host.to_owned()],
        ip_addresses: vec![Ipv4Addr::LOCALHOST.into()],
        lifetime: DAY,
    };
    let issued = authority.issue(&request, &SystemClock).unwrap();
    write_directory(directory, &issued, authority.bundle_pem()).unwrap();
}

/// Creates a node with the Writer and operator Pods.
async fn create_node(cluster: &TestCluster, kubelet_port: u16) {
    let nodes: Api<Node> = Api::all(cluster.client.clone());
    let node_object = serde_json::from_value(json!({"metadata": {"name": NODE_NAME}})).unwrap();
    nodes
        .create(&PostParams::default(), &node_object)
        .await
        .unwrap();
    let status = Patch::Merge(json!({"status": {
        "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": kubelet_port}},
    }}));
    nodes
        .patch_status(NODE_NAME, &PatchParams::default(), &status)
        .await
        .unwrap();
    let namespaces: Api<Namespace> = Api::all(cluster.client.clone());
    let system = serde_json::from_value(json!({"metadata": {"name": SYSTEM_NAMESPACE}})).unwrap();
    namespaces
        .create(&PostParams::default(), &system)
        .await
        .unwrap();
    create::<ServiceAccount>(
        cluster,
        SYSTEM_NAMESPACE,
        json!({"metadata": {"name": "default"}}),
    )
    .await;
    for (name, program) in [
        ("default-writer-0", "pyramid-writer"),
        ("pyramid-operator-1", "pyramid-operator"),
    ] {
        let pod = json!({
            "metadata": {"name": name, "labels": {"app.kubernetes.io/name": program}},
            "spec": {"nodeName": NODE_NAME, "containers": [{"name": program, "image": "none"}]},
        });
        create::<Pod>(cluster, SYSTEM_NAMESPACE, pod).await;
        let ready =
            json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        let status = Patch::Merge(json!({"status": ready}));
        let pods: Api<Pod> = Api::namespaced(cluster.client.clone(), SYSTEM_NAMESPACE);
        pods.patch_status(name, &PatchParams::default(), &status)
            .await
            .unwrap();
    }
}

pub(super) async fn create<K>(cluster: &TestCluster, namespace: &str, object: Value)
where
    K: Resource<Scope = NamespaceResourceScope>,
    K: Clone + std::fmt::Debug + Serialize + DeserializeOwned,
    K::DynamicType: Default,
{
    let object = serde_json::from_value(object).unwrap();
    let api: Api<K> = Api::namespaced(cluster.client.clone(), namespace);
    api.create(&PostParams::default(), &object).await.unwrap();
}

/// An issuer that validates tokens with the API server and signs every request.
struct FakeIssuer {
    client: Client,
    authority: Authority,
}

#[tonic::async_trait]
impl Issuer for FakeIssuer {
    async fn issue(
        &self,
        request: tonic::Request<IssueRequest>,
    ) -> Result<Response<IssueResponse>, Status> {
        let IssueRequest { token, csr_pem } = request.into_inner();
        let audiences = Some(vec!["pyramid-issuer".to_owned()]);
        let spec = TokenReviewSpec {
            audiences,
            token: Some(token),
        };
        let review = TokenReview {
            spec,
            ..TokenReview::default()
        };
        let reviews: Api<TokenReview> = Api::all(self.client.clone());
        let reviewed = reviews
            .create(&PostParams::default(), &review)
            .await
            .unwrap();
        let user = reviewed.status.unwrap().user.unwrap().username.unwrap();
        let [_, _, namespace, account] = user.split(':').collect::<Vec<_>>()[..] else {
            panic!("{user} is not a service account");
        };
        let trust_domain = self.authority.trust_domain();
        let certificate = Request {
            identity: SpiffeId::service_account(trust_domain, namespace, account).unwrap(),
            usage: LeafUsage::Client,
            dns_names: Vec::new(),
            ip_addresses: Vec::new(),
            lifetime: DAY / 24,
        };
        let issued = self
            .authority
            .issue_csr(&csr_pem, &certificate, &SystemClock)
            .unwrap();
        Ok(Response::new(IssueResponse {
            certificate_pem: issued.chain_pem,
            trust_bundle_pem: self.authority.bundle_pem().to_owned(),
            not_after_ms: issued.not_after_ms,
        }))
    }
}

/// Returns the path of the key that the CLI has cached.
pub(super) fn cached_key_path(cache: &Path) -> PathBuf {
    let certificates = cache.join("pyramid/certificates");
    let cluster = std::fs::read_dir(certificates)
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    cluster.join("ns/shop/sa/default/tls.key")
}

/// The data channel and the error channel of a forwarded port.
const CHANNELS: [u8; 2] = [0, 1];

/// A fake kubelet that only forwards Pod ports to ports on localhost.
struct FakeKubelet {
    port: u16,
    _tasks: JoinSet<()>,
}

impl FakeKubelet {
    /// `ports` maps Pod ports to local addresses.
    async fn start(tls: &Tls, ports: HashMap<u16, SocketAddr>) -> Self {
        let tcp = TcpAccept::bind((Ipv4Addr::LOCALHOST, 0).into())
            .await
            .unwrap();
        let port = tcp.local_address().unwrap().port();
        let accept = tls.accept_anonymous(tcp, Protocols::Http);
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut forwarded = JoinSet::new();
            while let Ok(io) = accept.accept().await {
                forwarded.spawn(forward(io, ports.clone()));
            }
        });
        Self {
            port,
            _tasks: tasks,
        }
    }
}

/// Implements the `v4.channel.k8s.io` protocol: every message starts with its channel number, and
/// the first message on each channel contains the port.
async fn forward(io: AcceptedConnection, ports: HashMap<u16, SocketAddr>) {
    let mut port = 0_u16;
    #[expect(
        clippy::result_large_err,
        reason = "tungstenite defines this signature"
    )]
    let handshake = |request: &handshake::Request,
                     mut response: handshake::Response|
     -> Result<handshake::Response, handshake::ErrorResponse> {
        let requested = request
            .uri()
            .query()
            .and_then(|query| query.split_once("port="))
            .unwrap()
            .1;
        port = requested.parse().unwrap();
        let protocol = "v4.channel.k8s.io".parse().unwrap();
        response
            .headers_mut()
            .insert("sec-websocket-protocol", protocol);
        Ok(response)
    };
    let (mut to_caller, mut from_caller) = accept_hdr_async(io, handshake).await.unwrap().split();
    let [low, high] = port.to_le_bytes();
    for channel in CHANNELS {
        to_caller
            .send(Message::binary(vec![channel, low, high]))
            .await
            .unwrap();
    }
    let (mut from_port, mut to_port) = TcpStream::connect(ports[&port]).await.unwrap().into_split();
    let upstream = async {
        while let Some(Ok(message)) = from_caller.next().await {
            if let Message::Binary(bytes) = message {
                to_port.write_all(&bytes[1..]).await.unwrap();
            }
        }
    };
    let downstream = async {
        let mut message = vec![CHANNELS[0]; 1 << 14];
        while let Ok(len @ 1..) = from_port.read(&mut message[1..]).await {
            if to_caller
                .send(Message::binary(message[..=len].to_vec()))
                .await
                .is_err()
            {
                return;
            }
        }
    };
    tokio::select! {
        () = upstream => {}
        () = downstream => {}
    }
}
