//! The cluster's CA, the certificates of its components, and their kubeconfigs.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::Context;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use serde_json::json;

use crate::cluster::layout::{API_PORT, ClusterLayout, NODES, node_name};

/// Writes all certificates and kubeconfigs into the state directory.
pub(super) fn write(layout: &ClusterLayout) -> anyhow::Result<()> {
    let ca = ClusterCa::new(&layout.path("pki"))?;

    let server = [
        "kubernetes",
        "kubernetes.default",
        "kubernetes.default.svc",
        "localhost",
    ];
    let loopback = IpAddr::V4(Ipv4Addr::LOCALHOST);
    let plane_for_host = IpAddr::V4(layout.control_plane_host_address());
    let mut addresses = vec![loopback, plane_for_host];
    for family in layout.families() {
        addresses.extend([family.control_plane(), family.kubernetes_service()]);
    }
    ca.issue("apiserver", "kube-apiserver", "", &server, &addresses)?;
    ca.issue(
        "apiserver-kubelet",
        "apiserver-kubelet",
        "system:masters",
        &[],
        &[],
    )?;

    ca.create_account_key()?;

    let plane = layout.primary_family().control_plane();
    for (file, name, group, server) in [
        ("admin", "admin", "system:masters", plane_for_host),
        (
            "controllers",
            "system:kube-controller-manager",
            "",
            loopback,
        ),
        ("scheduler", "system:kube-scheduler", "", loopback),
        ("coredns", "system:coredns", "", loopback),
        ("proxy", "system:kube-proxy", "", plane),
        ("router", "kube-router", "system:masters", plane),
    ] {
        ca.issue(file, name, group, &[], &[])?;
        ca.kubeconfig(&layout.kubeconfig(file), file, (server, API_PORT).into())?;
    }
    for node in 1..=NODES {
        let name = node_name(node);
        let user = format!("system:node:{name}");
        let addresses: Vec<_> = layout
            .families()
            .into_iter()
            .map(|family| family.node(node))
            .collect();
        ca.issue(&name, &user, "system:nodes", &[&name], &addresses)?;
        ca.kubeconfig(&layout.kubeconfig(&name), &name, (plane, API_PORT).into())?;
    }
    Ok(())
}

/// A CA that writes everything it issues into one directory.
pub(super) struct ClusterCa {
    dir: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

impl ClusterCa {
    /// Generates a CA and writes `ca.crt` and `ca.key`.
    pub(super) fn new(dir: &Path) -> anyhow::Result<Self> {
        std::fs::create_dir_all(dir)?;
        let mut params = CertificateParams::new([])?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![
            KeyUsagePurpose::KeyCertSign,
            KeyUsagePurpose::DigitalSignature,
        ];
        params
            .distinguished_name
            .push(DnType::CommonName, "test cluster CA");
        let key = KeyPair::generate()?;
        std::fs::write(dir.join("ca.crt"), params.self_signed(&key)?.pem())?;
        std::fs::write(dir.join("ca.key"), key.serialize_pem())?;
        Ok(Self {
            dir: dir.to_owned(),
            issuer: Issuer::new(params, key),
        })
    }

    /// Writes the key pair for service account tokens to `accounts.key` and `accounts.pub`.
    pub(super) fn create_account_key(&self) -> anyhow::Result<KeyPair> {
        let key = KeyPair::generate()?;
        std::fs::write(self.dir.join("accounts.key"), key.serialize_pem())?;
        std::fs::write(self.dir.join("accounts.pub"), key.public_key_pem())?;
        Ok(key)
    }

    /// Issues a certificate for user `name` in `group`. It is also valid for a server with the
    /// given DNS names and addresses.
    pub(super) fn issue(
        &self,
        file: &str,
        name: &str,
        group: &str,
        dns: &[&str],
        addresses: &[IpAddr],
    ) -> anyhow::Result<()> {
        let dns: Vec<String> = dns.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(dns)?;
        let addresses = addresses.iter().copied().map(SanType::IpAddress);
        params.subject_alt_names.extend(addresses);
        params.distinguished_name.push(DnType::CommonName, name);
        if !group.is_empty() {
            params
                .distinguished_name
                .push(DnType::OrganizationName, group);
        }
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.issuer)?;
        std::fs::write(self.dir.join(format!("{file}.crt")), certificate.pem())?;
        std::fs::write(self.dir.join(format!("{file}.key")), key.serialize_pem())?;
        Ok(())
    }

    /// Writes a kubeconfig that connects to `server` with the certificate of `user`.
    pub(super) fn kubeconfig(
        &self,
        path: &Path,
        user: &str,
        server: SocketAddr,
    ) -> anyhow::Result<()> {
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "pyramid",
            "contexts": [{ "name": "pyramid", "context": { "cluster": "pyramid", "user": user } }],
            "clusters": [{
                "name": "pyramid",
                "cluster": {
                    "server": format!("https://{server}"),
                    "certificate-authority": self.dir.join("ca.crt"),
                },
            }],
            "users": [{
                "name": user,
                "user": {
                    "client-certificate": self.dir.join(format!("{user}.crt")),
                    "client-key": self.dir.join(format!("{user}.key")),
                },
            }],
        });
        write_json(path, &config)
    }
}

/// Writes a configuration file as JSON, which Kubernetes accepts wherever it reads YAML.
pub(super) fn write_json(path: &Path, value: &serde_json::Value) -> anyhow::Result<()> {
    std::fs::write(path, format!("{value:#}")).with_context(|| format!("write {}", path.display()))
}
