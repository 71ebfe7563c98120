//! A certificate of a service account, for a token that the API server gives the caller.
//!
//! It lies in the caller's cache, for as long as it lives: the issuer gives one a second to an
//! account, and scripts call the command more often. Its key is readable by its owner only.
//!
//! [`Forward`]: connections into Pods by way of the API server. `kubectl port-forward` makes the
//! same, but with a port of this machine that others could use, too.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{Pod, ServiceAccount};
use kube::Api;
use kube::api::{DynamicObject, ListParams, PostParams};
use pyramid_protocol::bootstrap::{CONFIG_MAP, ISSUER_AUDIENCE, WriterAddress};
use pyramid_protocol::net::{BoxIo, Connect};
use pyramid_protocol::pb::v1::Reason;
use pyramid_protocol::{SpiffeId, SystemClock};
use pyramid_tls::{Issuer, IssuerError, Status, Tls, TlsConnect, bundle};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::{Cluster, Known, Right, explain};
use crate::connection::{Target, Way};

/// Life of a token. The API server gives out none that lives shorter. Unit: seconds.
const TOKEN_LIFE_SECONDS: i64 = 600;
/// How often a command that goes on looks whether its certificate is due.
const LOOK_EVERY: Duration = Duration::from_secs(60);

/// A replica of the operator may hear of a new stream a moment later than the one that leads, and one
/// that has just started refuses everybody.
const ATTEMPTS: u32 = 4;
const ATTEMPT_EVERY: Duration = Duration::from_secs(1);

/// A service account, and what it takes to be it.
struct Account {
    cluster: Cluster,
    issuer: Issuer,
    forward: Arc<Forward>,
    bundle_sha256: String,
    /// Of its certificate.
    directory: PathBuf,
}

/// The service account is in no list of the namespace's streams, so it gets no certificate.
#[derive(Debug, thiserror::Error)]
#[error("{0}; or choose another account with --service-account")]
pub(crate) struct NotNamed(String);

/// Connections as a service account. Its certificate is renewed as long as this lives.
struct Connector {
    tls: TlsConnect,
    _renewal: JoinSet<()>,
}

#[tonic::async_trait]
impl Connect for Connector {
    async fn connect(&self, address: &str) -> io::Result<BoxIo> {
        self.tls.connect(address).await
    }
}

/// Connections into the cluster as its service account.
pub(super) async fn connect(cluster: &Cluster, known: &Known) -> anyhow::Result<Arc<dyn Connect>> {
    let account = Account::new(cluster, known)?;
    let tls = account.tls().await?;
    let connect = tls.connect(Arc::clone(&account.forward) as Arc<dyn Connect>);
    let mut renewal = JoinSet::new();
    renewal.spawn(account.renew(tls));
    Ok(Arc::new(Connector { tls: connect, _renewal: renewal }))
}

/// Gets a certificate, whatever lies in the cache.
///
/// # Errors
///
/// Why there is none.
pub(crate) async fn try_issuer(cluster: &Cluster, known: &Known) -> anyhow::Result<()> {
    let account = Account::new(cluster, known)?;
    let _lock = account.lock().await?;
    account.issue().await
}

impl Account {
    fn new(cluster: &Cluster, Known { bundle_pem, bootstrap }: &Known) -> anyhow::Result<Self> {
        let Cluster { namespace, account, cache, .. } = cluster;
        let identity = SpiffeId::service_account(&bootstrap.trust_domain, namespace, account)
            .with_context(|| format!("{account:?} is no name of a service account"))?;
        let digest = bundle::digest(bundle_pem)
            .with_context(|| format!("the ConfigMap {CONFIG_MAP} in {namespace}"))?;
        let forward = Arc::new(Forward::new(cluster.clone()));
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
            directory: place(cache, &identity),
        })
    }

    /// The certificate that is there, or a new one.
    async fn tls(&self) -> anyhow::Result<Tls> {
        let _lock = self.lock().await?;
        if let Ok(tls) = self.open().await
            && self.is_good(&tls.status())
        {
            return Ok(tls);
        }
        self.issue().await?;
        Ok(self.open().await?)
    }

    /// Others may look for a certificate at the same time, and one writes at a time.
    async fn lock(&self) -> anyhow::Result<File> {
        let keep = || {
            format!(
                "keep a certificate in {}, a place that XDG_CACHE_HOME can change",
                self.directory.display()
            )
        };
        lock(&self.directory).await.with_context(keep)
    }

    async fn issue(&self) -> anyhow::Result<()> {
        let token = self.token().await?;
        let mut attempt = 1;
        loop {
            let error = match self.issuer.issue_into(&self.directory, token.clone()).await {
                Ok(_) => return Ok(()),
                Err(error) => error,
            };
            if attempt == ATTEMPTS || !matches!(error, IssuerError::Refused { .. }) {
                return Err(self.explain(error));
            }
            attempt += 1;
            sleep(ATTEMPT_EVERY).await;
        }
    }

    async fn open(&self) -> Result<Tls, pyramid_tls::Error> {
        let (directory, clock) = (self.directory.clone(), Arc::clone(&self.issuer.clock));
        let opened = tokio::task::spawn_blocking(move || Tls::open(&directory, clock)).await;
        opened.expect("reading a directory does not panic")
    }

    /// Whether it is of this cluster, and has at least half of its life before it.
    fn is_good(&self, status: &Status) -> bool {
        let validity = status.validity();
        status.bundle_sha256 == self.bundle_sha256
            && !validity.is_due(validity.renewal_ms(), self.issuer.clock.wall_ms())
    }

    /// Renews the certificate in time, for ever.
    async fn renew(self, tls: Tls) {
        loop {
            sleep(LOOK_EVERY).await;
            // What fails is tried again; a connection that comes too late says so itself.
            if !self.is_good(&tls.status()) && self.tls().await.is_ok() {
                drop(tls.reload().await);
            }
        }
    }

    async fn token(&self) -> anyhow::Result<String> {
        let Cluster { client, namespace, account, .. } = &self.cluster;
        let accounts = Api::<ServiceAccount>::namespaced(client.clone(), namespace);
        let spec = TokenRequestSpec {
            audiences: vec![ISSUER_AUDIENCE.to_owned()],
            bound_object_ref: None,
            expiration_seconds: Some(TOKEN_LIFE_SECONDS),
        };
        let request = TokenRequest { spec, ..TokenRequest::default() };
        let given = accounts.create_token_request(account, &PostParams::default(), &request).await;
        match given {
            Ok(TokenRequest { status: Some(status), .. }) => Ok(status.token),
            Ok(TokenRequest { status: None, .. }) => bail!("the API server gave no token"),
            Err(kube::Error::Api(status)) if status.is_not_found() => bail!(
                "there is no service account {account} in namespace {namespace}; choose another \
                 with --service-account"
            ),
            Err(error) => Err(explain(&self.cluster, &error, &Right::USE, namespace).await),
        }
    }

    fn explain(&self, error: IssuerError) -> anyhow::Error {
        if let Some(why) = self.forward.take_failure() {
            return anyhow!(
                "the issuer of certificates cannot be reached: {why}; `pyramid install-check` looks \
                 for the cause"
            );
        }
        if let IssuerError::Refused { refusal, .. } = &error
            && refusal.reason() == Reason::Denied
        {
            return NotNamed(refusal.message.clone()).into();
        }
        error.into()
    }
}

/// Where the certificate of an identity is kept.
fn place(cache: &Path, identity: &SpiffeId) -> PathBuf {
    let name = identity.as_str().trim_start_matches("spiffe://");
    cache.join("pyramid").join("certificates").join(name)
}

/// Waits for its turn with a directory.
async fn lock(directory: &Path) -> io::Result<File> {
    let path = directory.with_added_extension("lock");
    let locked = tokio::task::spawn_blocking(move || {
        if let Some(folder) = path.parent() {
            DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        }
        let file =
            OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(path)?;
        file.lock()?;
        Ok(file)
    });
    locked.await.expect("opening a file does not panic")
}

/// Has the name of the program that a Service leads to, which is that of the Service.
const NAME_LABEL: &str = "app.kubernetes.io/name";
/// Name of the port of the issuer in its Pods. The issuer is the only program that the command calls by a
/// Service.
const ISSUER_PORT: &str = "issuer";

/// Opens connections to the addresses that Pods use among each other.
pub(super) struct Forward {
    cluster: Cluster,
    /// Why the last one that failed did. Whoever calls over such a connection is told less.
    failure: Mutex<Option<String>>,
}

/// Who is meant by a name of the cluster's DNS.
#[derive(Debug, PartialEq, Eq)]
struct Place<'a> {
    namespace: &'a str,
    port: u16,
    who: Who<'a>,
}

#[derive(Debug, PartialEq, Eq)]
enum Who<'a> {
    Pod(&'a str),
    /// Any of them.
    Service(&'a str),
}

impl<'a> Place<'a> {
    /// Reads `POD.SERVICE.NAMESPACE.svc:PORT` or `SERVICE.NAMESPACE.svc:PORT`, which may have the
    /// cluster's domain behind them.
    fn read(address: &'a str) -> Option<Self> {
        let (host, port) = address.rsplit_once(':')?;
        let port = port.parse().ok()?;
        let labels: Vec<&str> = host.split('.').collect();
        match labels[..] {
            [service, namespace, "svc", ..] => {
                Some(Self { namespace, port, who: Who::Service(service) })
            }
            [pod, _, namespace, "svc", ..] => Some(Self { namespace, port, who: Who::Pod(pod) }),
            _ => None,
        }
    }
}

impl Forward {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self { cluster, failure: Mutex::default() }
    }

    /// Why the last connection that failed did.
    pub(super) fn take_failure(&self) -> Option<String> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    async fn open(&self, address: &str) -> anyhow::Result<BoxIo> {
        let place = Place::read(address);
        let Some(Place { namespace, port, who }) = place else {
            anyhow::bail!("{address} is no address of a Pod or Service");
        };
        let (pod, port) = match who {
            Who::Pod(name) => (name.to_owned(), port),
            Who::Service(name) => {
                let params = ListParams::default().labels(&format!("{NAME_LABEL}={name}"));
                let pods = self.cluster.untyped::<Pod>(namespace);
                let found = match pods.list(&params).await {
                    Ok(found) => found,
                    Err(error) => return Err(self.explain(&error, namespace).await),
                };
                let ready = found.items.into_iter().find(is_ready).ok_or_else(|| {
                    anyhow::anyhow!("no Pod of {name} in namespace {namespace} is ready")
                })?;
                // A connection to a Pod does not pass the Service, which translates its own port.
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
        Ok(Box::new(stream.expect("a port that was asked for has a stream, once")))
    }

    async fn explain(&self, error: &kube::Error, namespace: &str) -> anyhow::Error {
        explain(&self.cluster, error, &Right::CONNECT, namespace).await
    }
}

#[tonic::async_trait]
impl Connect for Forward {
    async fn connect(&self, address: &str) -> io::Result<BoxIo> {
        self.open(address).await.map_err(|error| {
            let why = format!("{error:#}");
            *self.failure.lock().unwrap_or_else(PoisonError::into_inner) = Some(why.clone());
            io::Error::other(why)
        })
    }
}

/// Where the issuer listens in this Pod: the chart has a value for it.
fn issuer_port(pod: &DynamicObject) -> Option<u16> {
    let containers = pod.data.pointer("/spec/containers")?.as_array()?;
    let mut ports = containers.iter().filter_map(|one| one.get("ports")?.as_array()).flatten();
    let port = ports.find(|port| port.get("name").is_some_and(|name| name == ISSUER_PORT))?;
    port.get("containerPort")?.as_u64()?.try_into().ok()
}

fn is_ready(pod: &DynamicObject) -> bool {
    let conditions = pod.data.pointer("/status/conditions").and_then(Value::as_array);
    let mut conditions = conditions.into_iter().flatten();
    conditions.any(|one| {
        one.get("type").is_some_and(|kind| kind == "Ready")
            && one.get("status").is_some_and(|status| status == "True")
    })
}

impl Cluster {
    /// A Writer, as the service account reaches it.
    pub(crate) async fn target(
        &self,
        known: &Known,
        address: &WriterAddress,
    ) -> anyhow::Result<Target> {
        let way = Way {
            connect: connect(self, known).await?,
            // What has authorities of its own, or none, is in the cluster, where we are not.
            reaches_chunks: !address.object_store_http && address.object_store_ca.is_none(),
        };
        Ok(Target::of_cluster(address.replicas.clone(), way))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_account_of_each_cluster_has_a_place_below_the_cache() {
        let identity = SpiffeId::service_account("cluster.local-x", "shop", "web").unwrap();
        let expected = "cache/pyramid/certificates/cluster.local-x/ns/shop/sa/web";
        assert_eq!(place(Path::new("cache"), &identity), Path::new(expected));
        for account in ["../web", "..", ".", ""] {
            assert!(SpiffeId::service_account("td", "shop", account).is_err(), "{account}");
        }
    }

    #[test]
    fn the_port_of_the_issuer_is_that_of_its_pod() {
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
    fn an_address_names_a_pod_or_a_service() {
        let pod = "default-writer-0.default-writer-peers.pyramid-system.svc";
        let place = |port, who| Some(Place { namespace: "pyramid-system", port, who });
        for domain in ["", ".cluster.local"] {
            let address = format!("{pod}{domain}:7400");
            assert_eq!(Place::read(&address), place(7400, Who::Pod("default-writer-0")));
            let address = format!("pyramid-operator.pyramid-system.svc{domain}:8443");
            assert_eq!(Place::read(&address), place(8443, Who::Service("pyramid-operator")));
        }
        for address in ["10.0.0.1:7400", "writer:7400", "a.b.svc", "a.b.svc:x", "svc:1", ""] {
            assert_eq!(Place::read(address), None, "{address}");
        }
    }
}
