//! Connections into a cluster, authenticated as a service account.
//!
//! The CLI requests a token from the API server and exchanges it for a certificate. It caches the
//! certificate until it is due for renewal, because the issuer allows only one per second and
//! account, and scripts run the CLI more often. Only the owner can read the cached key.
//!
//! Connections to Pods are tunneled through the API server. Unlike `kubectl port-forward`, this
//! opens no local port that other users could connect to.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{Pod, ServiceAccount};
use kube::Api;
use kube::api::{DynamicObject, ListParams, PostParams};
use parking_lot::Mutex;
use pyramid_protocol::SpiffeId;
use pyramid_protocol::bootstrap::{CONFIG_MAP, ISSUER_AUDIENCE, WriterAddress};
use pyramid_protocol::pb::v1::Reason;
use pyramid_runtime::SystemClock;
use pyramid_runtime::net::{BoxIo, Connect, TcpConnect};
use pyramid_tls::{Issuer, IssuerError, Tls, TlsConnect, TlsStatus, bundle};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::{ChartRole, Cluster, DiscoveryConfig, explain_api_error};
use crate::connection::{ClusterRoute, WriterTarget};
use crate::git_ignore;

/// The shortest token lifetime that the API server allows.
const TOKEN_LIFETIME_SECONDS: i64 = 600;
/// How often a long-running command checks whether its certificate needs renewal.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Refusals are retried: a follower replica of the operator may see a new stream slightly later
/// than the leader, and a replica that has just started refuses all requests.
const ISSUE_ATTEMPTS: u32 = 4;
const ISSUE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The state that is needed to obtain the certificate of a service account.
struct AccountCredentials {
    cluster: Cluster,
    issuer: Issuer,
    forward: Arc<PortForwarder>,
    bundle_sha256: String,
    /// The directory that caches the certificate.
    directory: PathBuf,
}

/// The issuer refused a certificate because no stream in the namespace lists the service account.
#[derive(Debug, thiserror::Error)]
#[error("{0} (use --service-account to choose another account)")]
pub(crate) struct AccountNotAllowed(String);

/// A connector that renews its certificate in the background until it is dropped.
struct RenewingConnector {
    tls: TlsConnect,
    _renewal: JoinSet<()>,
}

#[tonic::async_trait]
impl Connect for RenewingConnector {
    async fn connect(&self, address: &str) -> io::Result<BoxIo> {
        self.tls.connect(address).await
    }
}

/// Returns a connector that authenticates as the cluster's service account.
pub(super) async fn connect(
    cluster: &Cluster,
    discovery: &DiscoveryConfig,
) -> anyhow::Result<Arc<dyn Connect>> {
    let account = AccountCredentials::new(cluster, discovery)?;
    let tls = account.tls().await?;
    let connect = tls.connect(Arc::clone(&account.forward) as Arc<dyn Connect>);
    let mut renewal = JoinSet::new();
    renewal.spawn(account.renew(tls));
    Ok(Arc::new(RenewingConnector {
        tls: connect,
        _renewal: renewal,
    }))
}

/// Requests a new certificate, ignoring the cache.
pub(crate) async fn check_issuer(
    cluster: &Cluster,
    discovery: &DiscoveryConfig,
) -> anyhow::Result<()> {
    let account = AccountCredentials::new(cluster, discovery)?;
    let _lock = account.lock().await?;
    account.issue().await
}

impl AccountCredentials {
    fn new(
        cluster: &Cluster,
        DiscoveryConfig {
            bundle_pem,
            bootstrap,
        }: &DiscoveryConfig,
    ) -> anyhow::Result<Self> {
        let Cluster {
            namespace,
            account,
            cache,
            ..
        } = cluster;
        let identity = SpiffeId::service_account(&bootstrap.trust_domain, namespace, account)
            .with_context(|| format!("invalid service account name {account:?}"))?;
        let digest = bundle::digest(bundle_pem)
            .with_context(|| format!("parse ConfigMap {CONFIG_MAP} in {namespace}"))?;
        let forward = Arc::new(PortForwarder::new(cluster.clone()));
        let issuer = Issuer {
            address: bootstrap.issuer.clone(),
            trust_domain: bootstrap.trust_domain.clone(),
            bundle_pem: bundle_pem.clone(),
            bundle: format!("the ConfigMap {CONFIG_MAP}").into(),
            connect: Arc::clone(&forward) as Arc<dyn Connect>,
            clock: Arc::new(SystemClock),
        };
        Ok(Self {
            cluster: cluster.clone(),
            issuer,
            forward,
            bundle_sha256: bundle::hex(&digest),
            directory: certificate_dir(cache, &identity),
        })
    }

    /// Returns the cached certificate, or requests a new one if it is missing or stale.
    async fn tls(&self) -> anyhow::Result<Tls> {
        let _lock = self.lock().await?;
        if let Ok(tls) = self.open().await
            && self.is_fresh(&tls.status())
        {
            return Ok(tls);
        }
        self.issue().await?;
        Ok(self.open().await?)
    }

    /// Locks the cache entry against concurrent CLI processes.
    async fn lock(&self) -> anyhow::Result<File> {
        let describe = || {
            format!(
                "cache the certificate in {} (set XDG_CACHE_HOME to use another directory)",
                self.directory.display()
            )
        };
        lock(&self.directory).await.with_context(describe)
    }

    async fn issue(&self) -> anyhow::Result<()> {
        let token = self.token().await?;
        let mut attempt = 1;
        loop {
            let error = match self.issuer.issue_into(&self.directory, token.clone()).await {
                Ok(_) => return Ok(()),
                Err(error) => error,
            };
            let may_retry = matches!(
                error,
                IssuerError::Refused { .. } | IssuerError::Unreachable { .. }
            );
            if attempt == ISSUE_ATTEMPTS || !may_retry {
                return Err(self.explain(error));
            }
            attempt += 1;
            sleep(ISSUE_RETRY_DELAY).await;
        }
    }

    async fn open(&self) -> Result<Tls, pyramid_tls::Error> {
        let directory = self.directory.clone();
        let clock = Arc::clone(&self.issuer.clock);
        let opened = tokio::task::spawn_blocking(move || Tls::open(&directory, clock)).await;
        opened.expect("reading a directory does not panic")
    }

    /// Returns whether the certificate is for this cluster and has at least half its lifetime left.
    fn is_fresh(&self, status: &TlsStatus) -> bool {
        let validity = status.validity();
        status.bundle_sha256 == self.bundle_sha256
            && !validity.is_due(validity.renewal_ms(), self.issuer.clock.wall_ms())
    }

    /// Renews the certificate whenever it is due or the trust bundle has changed. Never returns.
    async fn renew(mut self, tls: Tls) {
        loop {
            sleep(RENEWAL_CHECK_INTERVAL).await;
            // Failures are retried on the next tick. If the certificate expires first, the next
            // connection reports the error.
            if let Ok(Some(discovery)) = self.cluster.discovery().await
                && let Ok(current) = Self::new(&self.cluster, &discovery)
            {
                // A command may outlast a rotation of the root.
                self = current;
            }
            if !self.is_fresh(&tls.status()) && self.tls().await.is_ok() {
                drop(tls.reload().await);
            }
        }
    }

    async fn token(&self) -> anyhow::Result<String> {
        let Cluster {
            client,
            namespace,
            account,
            ..
        } = &self.cluster;
        let accounts = Api::<ServiceAccount>::namespaced(client.clone(), namespace);
        let spec = TokenRequestSpec {
            audiences: vec![ISSUER_AUDIENCE.to_owned()],
            bound_object_ref: None,
            expiration_seconds: Some(TOKEN_LIFETIME_SECONDS),
        };
        let request = TokenRequest {
            spec,
            ..TokenRequest::default()
        };
        let created = accounts
            .create_token_request(account, &PostParams::default(), &request)
            .await;
        match created {
            Ok(TokenRequest {
                status: Some(status),
                ..
            }) => Ok(status.token),
            Ok(TokenRequest { status: None, .. }) => {
                bail!("the API server returned no service account token")
            }
            Err(kube::Error::Api(status)) if status.is_not_found() => bail!(
                "service account {account} not found in namespace {namespace}; choose another \
                 with --service-account"
            ),
            Err(error) => {
                Err(explain_api_error(&self.cluster, &error, &ChartRole::USE, namespace).await)
            }
        }
    }

    fn explain(&self, error: IssuerError) -> anyhow::Error {
        if let Some(reason) = self.forward.take_failure() {
            return anyhow!(
                "cannot reach the certificate issuer: {reason}; run `pyramid install-check` to \
                 diagnose"
            );
        }
        if let IssuerError::Refused { refusal, .. } = &error
            && refusal.reason() == Reason::Denied
        {
            return AccountNotAllowed(refusal.message.clone()).into();
        }
        error.into()
    }
}

/// Returns the cache directory for the certificate of an identity.
fn certificate_dir(cache: &Path, identity: &SpiffeId) -> PathBuf {
    let name = identity.as_str().trim_start_matches("spiffe://");
    cache.join("pyramid").join("certificates").join(name)
}

/// Takes an exclusive lock on a directory, waiting for it if necessary.
async fn lock(directory: &Path) -> io::Result<File> {
    let path = directory.with_added_extension("lock");
    let locked = tokio::task::spawn_blocking(move || {
        if let Some(dir) = path.parent() {
            git_ignore::create_directory(dir, 0o700, &[git_ignore::EVERYTHING])?;
        }
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(path)?;
        file.lock()?;
        Ok(file)
    });
    locked.await.expect("opening a file does not panic")
}

/// The label that selects the Pods of a Service. Its value equals the Service name.
const NAME_LABEL: &str = "app.kubernetes.io/name";
/// The name of the issuer's container port. The issuer is the only component that the CLI reaches
/// through a Service.
const ISSUER_PORT: &str = "issuer";

/// Connects to cluster-internal addresses by port forwarding, or directly from a Pod.
pub(super) struct PortForwarder {
    cluster: Cluster,
    /// The most recent connection error. gRPC clients only see a less detailed version.
    failure: Mutex<Option<String>>,
}

/// A parsed cluster DNS name and port.
#[derive(Debug, PartialEq, Eq)]
struct ClusterAddress<'a> {
    namespace: &'a str,
    port: u16,
    host: ClusterHost<'a>,
}

#[derive(Debug, PartialEq, Eq)]
enum ClusterHost<'a> {
    Pod(&'a str),
    /// Any ready Pod of the Service.
    Service(&'a str),
}

impl<'a> ClusterAddress<'a> {
    /// Parses `POD.SERVICE.NAMESPACE.svc:PORT` or `SERVICE.NAMESPACE.svc:PORT`. The cluster domain
    /// may follow `svc`.
    fn parse(address: &'a str) -> Option<Self> {
        let (name, port) = address.rsplit_once(':')?;
        let port = port.parse().ok()?;
        let labels: Vec<&str> = name.split('.').collect();
        match labels[..] {
            [service, namespace, "svc", ..] => Some(Self {
                namespace,
                port,
                host: ClusterHost::Service(service),
            }),
            [pod, _, namespace, "svc", ..] => Some(Self {
                namespace,
                port,
                host: ClusterHost::Pod(pod),
            }),
            _ => None,
        }
    }
}

impl PortForwarder {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self {
            cluster,
            failure: Mutex::default(),
        }
    }

    /// Returns and clears the most recent connection error.
    pub(super) fn take_failure(&self) -> Option<String> {
        self.failure.lock().take()
    }

    async fn open(&self, address: &str) -> anyhow::Result<BoxIo> {
        if self.cluster.is_in_pod {
            return TcpConnect
                .connect(address)
                .await
                .with_context(|| format!("connect to {address}"));
        }
        let parsed = ClusterAddress::parse(address);
        let Some(ClusterAddress {
            namespace,
            port,
            host,
        }) = parsed
        else {
            anyhow::bail!("{address} is not a Pod or Service address");
        };
        let (pod, port) = match host {
            ClusterHost::Pod(name) => (name.to_owned(), port),
            ClusterHost::Service(name) => {
                let params = ListParams::default().labels(&format!("{NAME_LABEL}={name}"));
                let pods = self.cluster.untyped_api::<Pod>(namespace);
                let found = match pods.list(&params).await {
                    Ok(found) => found,
                    Err(error) => return Err(self.explain(&error, namespace).await),
                };
                let ready = found.items.into_iter().find(is_ready).ok_or_else(|| {
                    anyhow::anyhow!("no Pod of {name} in namespace {namespace} is ready")
                })?;
                // Port forwarding bypasses the Service, so its port mapping has to be applied here.
                let port = issuer_port(&ready).unwrap_or(port);
                (ready.metadata.name.unwrap_or_default(), port)
            }
        };
        let pods = Api::<Pod>::namespaced(self.cluster.client.clone(), namespace);
        let mut forwarded = match pods.portforward(&pod, &[port]).await {
            Ok(forwarded) => forwarded,
            Err(error) => return Err(self.explain(&error, namespace).await),
        };
        let stream = forwarded.take_stream(port);
        Ok(Box::new(
            stream.expect("a forwarded port has exactly one stream"),
        ))
    }

    async fn explain(&self, error: &kube::Error, namespace: &str) -> anyhow::Error {
        explain_api_error(&self.cluster, error, &ChartRole::CONNECT, namespace).await
    }
}

#[tonic::async_trait]
impl Connect for PortForwarder {
    async fn connect(&self, address: &str) -> io::Result<BoxIo> {
        self.open(address).await.map_err(|error| {
            let reason = format!("{error:#}");
            *self.failure.lock() = Some(reason.clone());
            io::Error::other(reason)
        })
    }
}

/// Returns the issuer's port in this Pod, which is configurable in the chart.
fn issuer_port(pod: &DynamicObject) -> Option<u16> {
    let containers = pod.data.pointer("/spec/containers")?.as_array()?;
    let mut ports = containers
        .iter()
        .filter_map(|one| one.get("ports")?.as_array())
        .flatten();
    let port = ports.find(|port| port.get("name").is_some_and(|name| name == ISSUER_PORT))?;
    port.get("containerPort")?.as_u64()?.try_into().ok()
}

fn is_ready(pod: &DynamicObject) -> bool {
    let conditions = pod
        .data
        .pointer("/status/conditions")
        .and_then(Value::as_array);
    let mut conditions = conditions.into_iter().flatten();
    conditions.any(|one| {
        one.get("type").is_some_and(|kind| kind == "Ready")
            && one.get("status").is_some_and(|status| status == "True")
    })
}

impl Cluster {
    /// Returns a target that connects to the Writer as the service account.
    pub(crate) async fn target(
        &self,
        discovery: &DiscoveryConfig,
        address: &WriterAddress,
    ) -> anyhow::Result<WriterTarget> {
        let route = ClusterRoute {
            connect: connect(self, discovery).await?,
            // An object store with a private CA or without TLS is assumed to be cluster-internal.
            can_reach_store: !address.object_store_http && address.object_store_ca.is_none(),
        };
        Ok(WriterTarget::for_cluster(address.replicas.clone(), route))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn certificates_are_cached_per_cluster_and_account() {
        let identity = SpiffeId::service_account("cluster.local-x", "shop", "web").unwrap();
        let expected = "cache/pyramid/certificates/cluster.local-x/ns/shop/sa/web";
        assert_eq!(
            certificate_dir(Path::new("cache"), &identity),
            Path::new(expected)
        );
        for account in ["../web", "..", ".", ""] {
            assert!(
                SpiffeId::service_account("td", "shop", account).is_err(),
                "{account}"
            );
        }
    }

    #[test]
    fn issuer_port_is_read_from_the_pod() {
        let port = |ports: Value| {
            let pod = json!({"metadata": {}, "spec": {"containers": [{}, {"ports": ports}]}});
            issuer_port(&serde_json::from_value(pod).unwrap())
        };
        let webhook = json!({"name": "webhook", "containerPort": 10250});
        let issuer = json!({"name": "issuer", "containerPort": 9444});
        assert_eq!(port(json!([webhook, issuer])), Some(9444));
        assert_eq!(port(json!([webhook])), None);
    }

    #[test]
    fn pod_and_service_addresses_are_parsed() {
        let pod = "default-writer-0.default-writer-peers.pyramid-system.svc";
        let parsed = |port, host| {
            Some(ClusterAddress {
                namespace: "pyramid-system",
                port,
                host,
            })
        };
        for domain in ["", ".cluster.local"] {
            let address = format!("{pod}{domain}:7400");
            assert_eq!(
                ClusterAddress::parse(&address),
                parsed(7400, ClusterHost::Pod("default-writer-0"))
            );
            let address = format!("pyramid-operator.pyramid-system.svc{domain}:8443");
            assert_eq!(
                ClusterAddress::parse(&address),
                parsed(8443, ClusterHost::Service("pyramid-operator"))
            );
        }
        for address in [
            "10.0.0.1:7400",
            "writer:7400",
            "a.b.svc",
            "a.b.svc:x",
            "svc:1",
            "",
        ] {
            assert_eq!(ClusterAddress::parse(address), None, "{address}");
        }
    }
}
