//! The unit that runs etcd, the API server, the controller manager, the scheduler and CoreDNS.

use std::path::Path;

use crate::cluster::audit;
use crate::cluster::layout::{API_PORT, IpFamily, Layout};
use crate::cluster::tools::Tools;
use crate::cluster::unit::{Unit, UnitProgram};

/// The name of the unit.
pub(super) const UNIT: &str = "control-plane";

/// A node without heartbeats becomes not ready after this time. The default is 50 s.
const NODE_GRACE: &str = "12s";

/// The port on which CoreDNS serves `/ready` once it has loaded all Services.
pub(super) const DNS_READY_PORT: u16 = 8181;

/// The file name of the audit policy.
const AUDIT_POLICY_FILE: &str = "calls.yaml";

/// The client and peer ports of etcd.
#[derive(Clone, Copy, Debug)]
pub(super) struct EtcdPorts {
    pub(super) client: u16,
    pub(super) peer: u16,
}

/// The default ports are always free, because the control plane has its own network namespace.
const ETCD_PORTS: EtcdPorts = EtcdPorts { client: 2379, peer: 2380 };

/// The issuer of service account tokens.
pub(super) const ACCOUNT_ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// Writes the configuration files and returns the unit.
pub(super) fn unit(layout: &Layout, tools: &Tools) -> anyhow::Result<Unit> {
    std::fs::write(layout.path("Corefile"), corefile(layout))?;
    std::fs::write(layout.path(AUDIT_POLICY_FILE), audit::POLICY)?;
    let part = |name, arguments| UnitProgram { name, program: tools.program(name), arguments };
    Ok(Unit {
        name: UNIT.to_owned(),
        network: layout.plane_namespace(),
        setup: String::new(),
        parts: vec![
            part("etcd", etcd(&layout.path("etcd"), ETCD_PORTS)),
            part("kube-apiserver", api_server(layout)),
            part("kube-controller-manager", controllers(layout)),
            part("kube-scheduler", scheduler(layout)),
            part("coredns", vec![format!("-conf={}", text(&layout.path("Corefile")))]),
        ],
    })
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

pub(super) fn flags(flags: &[(&str, String)]) -> Vec<String> {
    flags.iter().map(|(name, value)| format!("--{name}={value}")).collect()
}

/// Returns the arguments of an etcd that listens on loopback.
pub(super) fn etcd(data: &Path, ports: EtcdPorts) -> Vec<String> {
    let EtcdPorts { client, peer } = ports;
    let (client, peer) = (loopback(client), loopback(peer));
    flags(&[
        ("data-dir", text(data)),
        // Test data does not need to survive a power failure.
        ("unsafe-no-fsync", "true".into()),
        ("listen-client-urls", client.clone()),
        ("advertise-client-urls", client),
        ("listen-peer-urls", peer.clone()),
        ("initial-advertise-peer-urls", peer.clone()),
        ("initial-cluster", format!("default={peer}")),
        ("log-level", "warn".into()),
    ])
}

fn loopback(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

/// Returns the arguments that the cluster's API server and the standalone one have in common.
pub(super) fn api_server_flags(pki: &Path, etcd: EtcdPorts, port: u16) -> Vec<String> {
    let pki = |file: &str| text(&pki.join(file));
    flags(&[
        ("etcd-servers", loopback(etcd.client)),
        ("secure-port", port.to_string()),
        ("client-ca-file", pki("ca.crt")),
        ("tls-cert-file", pki("apiserver.crt")),
        ("tls-private-key-file", pki("apiserver.key")),
        ("service-account-issuer", ACCOUNT_ISSUER.into()),
        ("service-account-key-file", pki("accounts.pub")),
        ("service-account-signing-key-file", pki("accounts.key")),
    ])
}

fn api_server(layout: &Layout) -> Vec<String> {
    let pki = |file: &str| text(&layout.pki(file));
    let own = flags(&[
        ("advertise-address", layout.first_family().plane().to_string()),
        ("service-cluster-ip-range", layout.list(IpFamily::services)),
        ("kubelet-certificate-authority", pki("ca.crt")),
        ("kubelet-client-certificate", pki("apiserver-kubelet.crt")),
        ("kubelet-client-key", pki("apiserver-kubelet.key")),
        // Without this flag, `kubectl logs` and `kubectl exec` would resolve the node's name in
        // DNS.
        ("kubelet-preferred-address-types", "InternalIP".into()),
        ("authorization-mode", "Node,RBAC".into()),
        ("enable-admission-plugins", "NodeRestriction".into()),
        ("allow-privileged", "true".into()),
        // The control plane runs no kube-proxy, so it calls webhooks at their Pod addresses.
        ("enable-aggregator-routing", "true".into()),
        ("audit-policy-file", text(&layout.path(AUDIT_POLICY_FILE))),
        ("audit-log-path", text(&audit::file(layout))),
        ("audit-log-maxsize", audit::FILE_SIZE.to_string()),
        ("audit-log-maxbackup", audit::FILES_MAX.to_string()),
    ]);
    [api_server_flags(&layout.path("pki"), ETCD_PORTS, API_PORT), own].concat()
}

fn controllers(layout: &Layout) -> Vec<String> {
    let config = text(&layout.kubeconfig("controllers"));
    flags(&[
        ("kubeconfig", config.clone()),
        ("authentication-kubeconfig", config.clone()),
        ("authorization-kubeconfig", config),
        ("use-service-account-credentials", "true".into()),
        ("service-account-private-key-file", text(&layout.pki("accounts.key"))),
        ("root-ca-file", text(&layout.pki("ca.crt"))),
        ("cluster-signing-cert-file", text(&layout.pki("ca.crt"))),
        ("cluster-signing-key-file", text(&layout.pki("ca.key"))),
        ("node-monitor-grace-period", NODE_GRACE.into()),
        ("leader-elect", "false".into()),
    ])
}

fn scheduler(layout: &Layout) -> Vec<String> {
    let config = text(&layout.kubeconfig("scheduler"));
    flags(&[
        ("kubeconfig", config.clone()),
        ("authentication-kubeconfig", config.clone()),
        ("authorization-kubeconfig", config),
        ("leader-elect", "false".into()),
    ])
}

fn corefile(layout: &Layout) -> String {
    let config = text(&layout.kubeconfig("coredns"));
    format!(
        ".:53 {{\n\
         \x20   errors\n\
         \x20   ready :{DNS_READY_PORT}\n\
         \x20   kubernetes cluster.local in-addr.arpa ip6.arpa {{\n\
         \x20       kubeconfig {config}\n\
         \x20       pods insecure\n\
         \x20       ttl 5\n\
         \x20   }}\n\
         }}\n"
    )
}
