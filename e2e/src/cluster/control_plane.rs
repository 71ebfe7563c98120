//! The unit that runs etcd, the API server, the controller manager, the scheduler and CoreDNS.

use std::path::Path;

use crate::cluster::audit;
use crate::cluster::layout::{API_PORT, ClusterLayout, IpFamily};
use crate::cluster::tools::ToolPaths;
use crate::cluster::unit::{ProcessUnit, UnitProgram};

/// The name of the unit.
pub(super) const UNIT_NAME: &str = "control-plane";

/// A real control plane has its own CPUs. Here, busy Pods would delay it until the operator loses
/// its lease. The first command applies if the kernel schedules by session, and the second if not.
const RAISE_PRIORITY: &str = "echo -15 >/proc/self/autogroup || true\nrenice -15 -p $$ || true\n";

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
const ETCD_PORTS: EtcdPorts = EtcdPorts {
    client: 2379,
    peer: 2380,
};

/// The issuer of service account tokens.
pub(super) const ACCOUNT_ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// Writes the configuration files and returns the unit.
pub(super) fn unit(layout: &ClusterLayout, tools: &ToolPaths) -> anyhow::Result<ProcessUnit> {
    std::fs::write(layout.path("Corefile"), corefile(layout))?;
    std::fs::write(layout.path(AUDIT_POLICY_FILE), audit::AUDIT_POLICY)?;
    let part = |name, arguments| UnitProgram {
        name,
        program: tools.program(name),
        arguments,
    };
    Ok(ProcessUnit {
        name: UNIT_NAME.to_owned(),
        network: layout.control_plane_namespace(),
        setup: RAISE_PRIORITY.to_owned(),
        programs: vec![
            part("etcd", etcd_args(&layout.path("etcd"), ETCD_PORTS)),
            part("kube-apiserver", api_server_args(layout)),
            part("kube-controller-manager", controller_manager_args(layout)),
            part("kube-scheduler", scheduler_args(layout)),
            part(
                "coredns",
                vec![format!("-conf={}", path_string(&layout.path("Corefile")))],
            ),
        ],
    })
}

fn path_string(path: &Path) -> String {
    path.display().to_string()
}

pub(super) fn flags(flags: &[(&str, String)]) -> Vec<String> {
    flags
        .iter()
        .map(|(name, value)| format!("--{name}={value}"))
        .collect()
}

/// Returns the arguments of an etcd that listens on loopback.
pub(super) fn etcd_args(data: &Path, ports: EtcdPorts) -> Vec<String> {
    let EtcdPorts { client, peer } = ports;
    let client = loopback_url(client);
    let peer = loopback_url(peer);
    flags(&[
        ("data-dir", path_string(data)),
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

fn loopback_url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

/// Returns the arguments that the cluster's API server and the standalone one have in common.
pub(super) fn api_server_flags(pki: &Path, etcd: EtcdPorts, port: u16) -> Vec<String> {
    let pki = |file: &str| path_string(&pki.join(file));
    flags(&[
        ("etcd-servers", loopback_url(etcd.client)),
        ("secure-port", port.to_string()),
        ("client-ca-file", pki("ca.crt")),
        ("tls-cert-file", pki("apiserver.crt")),
        ("tls-private-key-file", pki("apiserver.key")),
        ("service-account-issuer", ACCOUNT_ISSUER.into()),
        ("service-account-key-file", pki("accounts.pub")),
        ("service-account-signing-key-file", pki("accounts.key")),
        // kubeadm enables the first plugin, and OpenShift also the second.
        (
            "enable-admission-plugins",
            "NodeRestriction,OwnerReferencesPermissionEnforcement".into(),
        ),
    ])
}

fn api_server_args(layout: &ClusterLayout) -> Vec<String> {
    let pki = |file: &str| path_string(&layout.pki(file));
    let own = flags(&[
        (
            "advertise-address",
            layout.primary_family().control_plane().to_string(),
        ),
        ("service-cluster-ip-range", layout.list(IpFamily::services)),
        ("kubelet-certificate-authority", pki("ca.crt")),
        ("kubelet-client-certificate", pki("apiserver-kubelet.crt")),
        ("kubelet-client-key", pki("apiserver-kubelet.key")),
        // Without this flag, `kubectl logs` and `kubectl exec` would resolve the node's name in
        // DNS.
        ("kubelet-preferred-address-types", "InternalIP".into()),
        ("authorization-mode", "Node,RBAC".into()),
        ("allow-privileged", "true".into()),
        // The control plane runs no kube-proxy, so it calls webhooks at their Pod addresses.
        ("enable-aggregator-routing", "true".into()),
        (
            "audit-policy-file",
            path_string(&layout.path(AUDIT_POLICY_FILE)),
        ),
        ("audit-log-path", path_string(&audit::file(layout))),
        ("audit-log-maxsize", audit::FILE_SIZE_MIB.to_string()),
        ("audit-log-maxbackup", audit::FILES_MAX.to_string()),
    ]);
    [
        api_server_flags(&layout.path("pki"), ETCD_PORTS, API_PORT),
        own,
    ]
    .concat()
}

fn controller_manager_args(layout: &ClusterLayout) -> Vec<String> {
    let config = path_string(&layout.kubeconfig("controllers"));
    flags(&[
        ("kubeconfig", config.clone()),
        ("authentication-kubeconfig", config.clone()),
        ("authorization-kubeconfig", config),
        ("use-service-account-credentials", "true".into()),
        (
            "service-account-private-key-file",
            path_string(&layout.pki("accounts.key")),
        ),
        ("root-ca-file", path_string(&layout.pki("ca.crt"))),
        (
            "cluster-signing-cert-file",
            path_string(&layout.pki("ca.crt")),
        ),
        (
            "cluster-signing-key-file",
            path_string(&layout.pki("ca.key")),
        ),
        ("leader-elect", "false".into()),
    ])
}

fn scheduler_args(layout: &ClusterLayout) -> Vec<String> {
    let config = path_string(&layout.kubeconfig("scheduler"));
    flags(&[
        ("kubeconfig", config.clone()),
        ("authentication-kubeconfig", config.clone()),
        ("authorization-kubeconfig", config),
        ("leader-elect", "false".into()),
    ])
}

/// Returns kubeadm's Corefile, without an upstream server.
fn corefile(layout: &ClusterLayout) -> String {
    let config = path_string(&layout.kubeconfig("coredns"));
    format!(
        ".:53 {{\n\
         \x20   errors\n\
         \x20   ready :{DNS_READY_PORT}\n\
         \x20   kubernetes cluster.local in-addr.arpa ip6.arpa {{\n\
         \x20       kubeconfig {config}\n\
         \x20       pods insecure\n\
         \x20       ttl 30\n\
         \x20   }}\n\
         \x20   cache 30 {{\n\
         \x20       disable success cluster.local\n\
         \x20       disable denial cluster.local\n\
         \x20   }}\n\
         \x20   loadbalance\n\
         }}\n"
    )
}
