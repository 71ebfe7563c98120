//! A test namespace: a CA, an issuer that uses it, Writers with its certificates, and the
//! directories of one pod.
//!
//! The files are real. The pusher reads them in blocking tasks, which hold the paused clock still.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pyramid_client::fake_network::{ANY_PORT, FakeConnect, listen};
use pyramid_client::fake_writer::{DEADLINE, FakeWriter};
use pyramid_protocol::SpiffeId;
use pyramid_protocol::bootstrap::{
    BOOTSTRAP_KEY, Bootstrap, SubscriptionRoute, TRUST_BUNDLE_KEY, WriterAddress,
};
use pyramid_protocol::pb::v1::issuer_server::{Issuer, IssuerServer};
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_pusher::application::FixedHeaders;
use pyramid_pusher::health::Readiness;
use pyramid_pusher::{ListenAddresses, pod};
use pyramid_runtime::net::{self, Accept, AcceptedConnection, ConnectionAge, Peer, PipeAccept};
use pyramid_runtime::{Clock, SeededEntropy, SystemClock};
use pyramid_tls::authority::{LeafUsage, Request as CertificateRequest};
use pyramid_tls::{Authority, Tls, write_directory};
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use crate::{POLL_INTERVAL, TIMING, TestPusher, eventually, ports};

pub(crate) const TRUST_DOMAIN: &str = "test.local";
pub(crate) const TOKEN: &str = "the token of shop/projector";
const DAY: Duration = Duration::from_secs(86_400);

/// The system clock plus an offset that tests can advance.
#[derive(Debug, Default)]
pub(crate) struct TestClock(AtomicU64);

impl TestClock {
    pub(crate) fn advance(&self, by: Duration) {
        self.0
            .fetch_add(u64::try_from(by.as_millis()).unwrap(), Ordering::Relaxed);
    }
}

impl Clock for TestClock {
    fn wall_ms(&self) -> u64 {
        SystemClock.wall_ms() + self.0.load(Ordering::Relaxed)
    }
}

pub(crate) fn authority() -> Arc<Authority> {
    Arc::new(Authority::generate(TRUST_DOMAIN, 100 * DAY, &SystemClock).unwrap())
}

/// Returns the identity of the test pod's service account.
pub(crate) fn pod_identity() -> SpiffeId {
    SpiffeId::service_account(TRUST_DOMAIN, "shop", "projector").unwrap()
}

fn certificate_request(
    identity: SpiffeId,
    usage: LeafUsage,
    lifetime: Duration,
) -> CertificateRequest {
    let dns_names = match usage {
        LeafUsage::ServerAndClient => vec!["localhost".to_owned()],
        LeafUsage::Client => vec![],
    };
    CertificateRequest {
        identity,
        usage,
        dns_names,
        ip_addresses: vec![],
        lifetime,
    }
}

/// The namespace `shop`.
pub(crate) struct TestEnv {
    pub(crate) directory: TempDir,
    pub(crate) clock: Arc<TestClock>,
    pub(crate) authority: Arc<Authority>,
    pub(crate) bootstrap: Bootstrap,
    versions: AtomicU64,
}

impl TestEnv {
    pub(crate) fn new() -> Self {
        let directory = TempDir::new().unwrap();
        for name in ["bootstrap", "identity"] {
            fs::create_dir(directory.path().join(name)).unwrap();
        }
        fs::write(directory.path().join("token"), TOKEN).unwrap();
        Self {
            directory,
            clock: Arc::default(),
            authority: authority(),
            bootstrap: Bootstrap {
                trust_domain: TRUST_DOMAIN.to_owned(),
                ..Bootstrap::default()
            },
            versions: AtomicU64::new(0),
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Starts a Writer with these streams in the namespace `system`, and adds it to the
    /// configuration.
    pub(crate) async fn writer(&mut self, name: &str, streams: &[&str]) -> FakeWriter {
        let identity = SpiffeId::writer(TRUST_DOMAIN, "system", name).unwrap();
        let wanted = certificate_request(identity, LeafUsage::ServerAndClient, 10 * DAY);
        let issued = self.authority.issue(&wanted, &*self.clock).unwrap();
        let directory = self.path(&format!("writer-{name}"));
        write_directory(&directory, &issued, self.authority.bundle_pem()).unwrap();
        let tls = Tls::open_writer(&directory, self.clock.clone()).unwrap();
        let (address, pipes) = listen(ANY_PORT);
        let writer = FakeWriter::start_on(
            tls.accept(pipes),
            address,
            streams,
            ConnectionAge::default(),
        );
        let reached = WriterAddress {
            replicas: vec![format!("localhost:{}", address.port())],
            object_store_ca: None,
            object_store_http: false,
        };
        let name = format!("system/{name}");
        self.bootstrap.writers.insert(name.clone(), reached);
        for stream in streams {
            self.bootstrap
                .streams
                .insert((*stream).to_owned(), name.clone());
        }
        writer
    }

    /// Adds a Subscription to the bootstrap configuration.
    pub(crate) fn subscription(&mut self, name: &str, writer: &str, application: SocketAddr) {
        let writer = format!("system/{writer}");
        let key = SubscriptionRoute {
            writer: Some(writer),
            port: application.port(),
            ..Default::default()
        };
        self.bootstrap.subscriptions.insert(name.to_owned(), key);
    }

    /// Publishes the configuration to the pod.
    pub(crate) fn publish(&self) {
        self.publish_with_bundle(self.authority.bundle_pem());
    }

    /// Publishes the configuration with this bundle by switching a symlink, as the kubelet does.
    pub(crate) fn publish_with_bundle(&self, bundle_pem: &str) {
        let directory = self.path("bootstrap");
        let version = format!("..{}", self.versions.fetch_add(1, Ordering::Relaxed));
        let files = directory.join(&version);
        fs::create_dir(&files).unwrap();
        fs::write(files.join(TRUST_BUNDLE_KEY), bundle_pem).unwrap();
        fs::write(files.join(BOOTSTRAP_KEY), self.bootstrap.to_json()).unwrap();
        symlink(&version, directory.join("..data_tmp")).unwrap();
        fs::rename(directory.join("..data_tmp"), directory.join("..data")).unwrap();
        for name in [TRUST_BUNDLE_KEY, BOOTSTRAP_KEY] {
            if !directory.join(name).is_symlink() {
                symlink(Path::new("..data").join(name), directory.join(name)).unwrap();
            }
        }
    }

    pub(crate) fn config(&self, subscriptions: &[&str]) -> pod::Config {
        pod::Config {
            pod_name: "projector-0".to_owned(),
            namespace: "shop".to_owned(),
            pod_uid: "1".to_owned(),
            subscriptions: subscriptions
                .iter()
                .map(|name| (*name).to_owned())
                .collect(),
            append: vec!["orders".to_owned()],
            local: ANY_PORT,
            kafka: None,
            outbox: None,
            runs_to_completion: false,
            ops: ANY_PORT,
            readiness: Readiness::CaughtUp,
            pod_ip: [127, 0, 0, 1].into(),
            container_probes: Vec::new(),
            headers: FixedHeaders::default(),
            bootstrap: self.path("bootstrap"),
            token: self.path("token"),
            identity: self.path("identity"),
            pushes_max: 16,
            memory_bytes: pyramid_pusher::DEFAULT_MEMORY_BYTES,
            timing: TIMING,
            pod_timing: pod::Timing {
                poll: Duration::from_millis(20),
                issue_retry: Duration::from_millis(20),
                issue_retry_max: Duration::from_millis(100),
                spread: Duration::ZERO,
            },
        }
    }

    pub(crate) async fn pusher(&self, config: pod::Config) -> TestPusher {
        let environment = pod::Environment {
            connect: Arc::new(FakeConnect),
            clock: self.clock.clone(),
            entropy: Arc::new(SeededEntropy::new(5)),
        };
        let stop = CancellationToken::new();
        let (sender, ready) = oneshot::channel();
        let mut task = JoinSet::new();
        task.spawn(pod::run_with(
            config,
            environment,
            ports(),
            sender,
            stop.clone(),
        ));
        let ListenAddresses { local, ops, .. } = timeout(DEADLINE, ready).await.unwrap().unwrap();
        TestPusher {
            local: local.unwrap(),
            ops: ops.unwrap(),
            stop,
            task,
        }
    }

    /// Returns the certificate and the bundle in the pod's directory.
    pub(crate) fn read_identity_files(&self) -> Option<(String, String)> {
        let read = |name: &str| fs::read_to_string(self.path("identity").join(name)).ok();
        read("tls.crt").zip(read("ca.crt"))
    }

    /// Waits until the certificate and the bundle in the pod's directory satisfy the predicate.
    pub(crate) async fn wait_for_identity_files(
        &self,
        what: &str,
        predicate: impl Fn(&str, &str) -> bool,
    ) -> (String, String) {
        let found = async {
            loop {
                if let Some((certificate, bundle)) = self.read_identity_files()
                    && predicate(&certificate, &bundle)
                {
                    return (certificate, bundle);
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(DEADLINE, found)
            .await
            .unwrap_or_else(|_| panic!("timed out waiting for {what}"))
    }
}

/// A fake issuer with real TLS, a real CA and one valid token.
pub(crate) struct FakeIssuer {
    pub(crate) address: SocketAddr,
    state: Arc<Mutex<IssuerState>>,
    server: JoinSet<()>,
}

pub(crate) struct IssuerState {
    /// The CA that signs certificates.
    pub(crate) authority: Arc<Authority>,
    /// The lifetime of issued certificates.
    pub(crate) lifetime: Duration,
    /// The number of requests per token.
    pub(crate) requests_by_token: BTreeMap<String, usize>,
    clock: Arc<TestClock>,
}

#[derive(Clone)]
struct FakeIssuerService(Arc<Mutex<IssuerState>>);

/// A TLS listener that does not require client certificates.
struct AnonymousTlsAccept {
    pipes: PipeAccept,
    tls: TlsAcceptor,
}

#[tonic::async_trait]
impl Accept for AnonymousTlsAccept {
    async fn accept(&self) -> io::Result<AcceptedConnection> {
        let stream = self.tls.accept(self.pipes.accept().await?).await?;
        Ok(AcceptedConnection::new(Box::new(stream), Peer::default()))
    }
}

impl FakeIssuer {
    /// Starts an issuer with the operator's identity and puts its address into the configuration.
    pub(crate) async fn start(env: &mut TestEnv) -> Self {
        let issuer = Self::start_as(env, SpiffeId::operator(TRUST_DOMAIN).unwrap(), ANY_PORT).await;
        env.bootstrap.issuer = format!("localhost:{}", issuer.address.port());
        issuer
    }

    /// Starts an issuer with the given identity.
    pub(crate) async fn start_as(env: &TestEnv, identity: SpiffeId, address: SocketAddr) -> Self {
        let wanted = certificate_request(identity, LeafUsage::ServerAndClient, 10 * DAY);
        let issued = env.authority.issue(&wanted, &*env.clock).unwrap();
        let chain = vec![CertificateDer::from_pem_slice(issued.chain_pem.as_bytes()).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).unwrap();
        let provider = Arc::new(tokio_rustls::rustls::crypto::ring::default_provider());
        let mut tls = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .unwrap();
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let (address, pipes) = listen(address);
        let state = Arc::new(Mutex::new(IssuerState {
            authority: Arc::clone(&env.authority),
            lifetime: DAY,
            requests_by_token: BTreeMap::new(),
            clock: env.clock.clone(),
        }));
        let service = IssuerServer::new(FakeIssuerService(Arc::clone(&state)));
        let accept = AnonymousTlsAccept {
            pipes,
            tls: TlsAcceptor::from(Arc::new(tls)),
        };
        let mut server = JoinSet::new();
        server.spawn(async move {
            let serving = net::server().add_service(service);
            serving
                .serve_with_incoming(net::incoming(accept))
                .await
                .unwrap();
        });
        Self {
            address,
            state,
            server,
        }
    }

    pub(crate) fn change(&self, change: impl FnOnce(&mut IssuerState)) {
        change(&mut self.state.lock().unwrap());
    }

    pub(crate) fn request_count(&self, token: &str) -> usize {
        self.state
            .lock()
            .unwrap()
            .requests_by_token
            .get(token)
            .copied()
            .unwrap_or(0)
    }

    pub(crate) async fn wait_for_requests(&self, token: &str, times: usize) {
        eventually(token, async || self.request_count(token) >= times).await;
    }

    pub(crate) async fn stop(mut self) {
        self.server.shutdown().await;
    }
}

#[tonic::async_trait]
impl Issuer for FakeIssuerService {
    async fn issue(
        &self,
        request: Request<pb::IssueRequest>,
    ) -> Result<Response<pb::IssueResponse>, Status> {
        let pb::IssueRequest { token, csr_pem } = request.into_inner();
        let mut state = self.0.lock().unwrap();
        *state.requests_by_token.entry(token.clone()).or_default() += 1;
        if token != TOKEN {
            return Err(Status::unauthenticated("the token is not for this issuer"));
        }
        let wanted = certificate_request(pod_identity(), LeafUsage::Client, state.lifetime);
        let issued = state
            .authority
            .issue_csr(&csr_pem, &wanted, &*state.clock)
            .map_err(|error| Refusal::new(Reason::Invalid, error.to_string()))?;
        Ok(Response::new(pb::IssueResponse {
            certificate_pem: issued.chain_pem,
            trust_bundle_pem: state.authority.bundle_pem().to_owned(),
            not_after_ms: issued.not_after_ms,
        }))
    }
}
