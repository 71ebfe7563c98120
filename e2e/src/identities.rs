//! A test CA and the certificates of the programs and test clients.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::SpiffeId;
use pyramid_protocol::pb::v1::StreamPermissions;
use pyramid_runtime::SystemClock;
use pyramid_runtime::net::{Connect, TcpConnect};
use pyramid_tls::authority::{Authority, LeafUsage, Request};
use pyramid_tls::{Tls, write_directory};

use crate::network::Host;

const TRUST_DOMAIN: &str = "e2e.pyramid";
const NAMESPACE: &str = "e2e";
/// The certificate lifetime, which exceeds any test run.
const LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);

/// The certificate directories of the programs and the TLS configuration of the test clients.
#[derive(Clone, Debug)]
pub struct Identities {
    /// The Writer's certificate directory, valid for 127.0.0.1 and for the hosts of a private
    /// network.
    pub writer: PathBuf,
    /// The pusher's certificate directory.
    pub pusher: PathBuf,
    /// The certificate directory of another Writer with the same CA.
    pub other_writer: PathBuf,
    operator: Tls,
    user: Tls,
}

impl Identities {
    /// Generates all certificates below a directory.
    pub fn generate(dir: &Path) -> anyhow::Result<Self> {
        let ca = Authority::generate(TRUST_DOMAIN, LIFETIME, &SystemClock)?;
        let issue = |name: &str, identity, usage, ip_addresses: &[IpAddr]| {
            let request = Request {
                identity,
                usage,
                dns_names: Vec::new(),
                ip_addresses: ip_addresses.to_vec(),
                lifetime: LIFETIME,
            };
            let directory = dir.join(name);
            let issued = ca.issue(&request, &SystemClock)?;
            write_directory(&directory, &issued, ca.bundle_pem())?;
            anyhow::Ok(directory)
        };
        let hosts = Host::ALL
            .map(Host::ip)
            .into_iter()
            .chain([Ipv4Addr::LOCALHOST]);
        let hosts: Vec<IpAddr> = hosts.map(IpAddr::V4).collect();
        let writer = SpiffeId::writer(TRUST_DOMAIN, NAMESPACE, "writer")?;
        let writer = issue("writer", writer, LeafUsage::ServerAndClient, &hosts)?;
        let other = SpiffeId::writer(TRUST_DOMAIN, NAMESPACE, "other")?;
        let other_writer = issue("other-writer", other, LeafUsage::ServerAndClient, &hosts)?;
        let pusher = issue("pusher", account("pusher")?, LeafUsage::Client, &[])?;
        let operator = SpiffeId::operator(TRUST_DOMAIN)?;
        let operator = issue("operator", operator, LeafUsage::Client, &[])?;
        let user = issue("user", account("user")?, LeafUsage::Client, &[])?;
        let open = |directory: &Path| Tls::open(directory, Arc::new(SystemClock));
        Ok(Self {
            writer,
            pusher,
            other_writer,
            operator: open(&operator)?,
            user: open(&user)?,
        })
    }

    /// Returns a connector for the stream API.
    #[must_use]
    pub fn user(&self) -> Arc<dyn Connect> {
        Arc::new(self.user.connect(Arc::new(TcpConnect)))
    }

    /// Returns a connector for the Admin service.
    #[must_use]
    pub fn operator(&self) -> Arc<dyn Connect> {
        Arc::new(self.operator.connect(Arc::new(TcpConnect)))
    }

    /// Returns a connector that presents the certificate in this directory.
    pub fn connector(directory: &Path) -> anyhow::Result<Arc<dyn Connect>> {
        Ok(Arc::new(
            Tls::open(directory, Arc::new(SystemClock))?.connect(Arc::new(TcpConnect)),
        ))
    }

    /// Returns stream permissions that let the test do everything and the pusher append and read.
    pub fn permissions(&self) -> anyhow::Result<StreamPermissions> {
        let user = self.user.identity().as_str().to_owned();
        let both = vec![user.clone(), self.pusher_identity()?];
        Ok(StreamPermissions {
            appenders: both.clone(),
            readers: both,
            managers: vec![user.clone()],
            erasers: vec![user],
        })
    }

    /// Returns the identity that may attach to subscriptions.
    pub fn pusher_identity(&self) -> anyhow::Result<String> {
        Ok(account("pusher")?.as_str().to_owned())
    }
}

fn account(name: &str) -> anyhow::Result<SpiffeId> {
    Ok(SpiffeId::service_account(TRUST_DOMAIN, NAMESPACE, name)?)
}
