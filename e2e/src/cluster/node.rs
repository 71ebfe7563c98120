//! The unit of a node: containerd, kubelet, kube-proxy and kube-router, with private `/run` and
//! `/var` mounts.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use serde_json::json;

use crate::cluster::certificates::write_json;
use crate::cluster::layout::{ClusterLayout, IpFamily, PRIVATE_DIRS, node_name};
use crate::cluster::tools::ToolPaths;
use crate::cluster::unit::{ProcessUnit, UnitProgram, shell_quote};

/// The number of `PersistentVolume`s per node. Spare ones replace volumes that a claim has lost.
pub(super) const VOLUMES_PER_NODE: u8 = 12;

/// The sandbox image, as tagged by `e2e/tools/cluster/images.sh`.
const PAUSE_IMAGE: &str = "localhost/pause:1";

/// The containerd socket as seen from inside the node.
const CONTAINERD_SOCKET: &str = "/run/containerd/containerd.sock";

/// Writes the configuration files and returns the unit.
pub(super) fn unit(
    layout: &ClusterLayout,
    tools: &ToolPaths,
    number: u8,
) -> anyhow::Result<ProcessUnit> {
    let dir = layout.node(number);
    for volume in 1..=VOLUMES_PER_NODE {
        // A new ext4 volume has this directory, which only root can read.
        let lost_and_found = volume_path(layout, number, volume).join("lost+found");
        std::fs::create_dir_all(&lost_and_found)?;
        std::fs::set_permissions(lost_and_found, Permissions::from_mode(0o700))?;
    }
    // On a real node, `/run` is in memory and does not survive a restart.
    let memory = dir.join("run");
    if memory.exists() {
        std::fs::remove_dir_all(&memory)?;
    }
    let mut setup = String::new();
    for replaced in PRIVATE_DIRS {
        let own = dir.join(replaced.trim_start_matches('/').replace('/', "-"));
        std::fs::create_dir_all(&own)?;
        setup += &format!(
            "mount --bind {} {replaced}\n",
            shell_quote(&own.display().to_string())
        );
    }
    std::fs::create_dir(memory.join("lock"))?;
    let file = |name: &str| dir.join(name);
    std::fs::create_dir_all(file("net.d"))?;
    write_json(
        &file("net.d/10-pods.conflist"),
        &pod_network(layout, number),
    )?;
    std::fs::write(file("resolv.conf"), "")?;
    write_json(&file("kubelet.json"), &kubelet_config(layout, number))?;
    write_json(&file("proxy.json"), &kube_proxy_config(layout, number))?;
    std::fs::write(
        file("containerd.toml"),
        containerd_config(layout, tools, number),
    )?;
    let flag = |name: &str, value: String| format!("--{name}={value}");
    let text = |path: PathBuf| path.display().to_string();
    Ok(ProcessUnit {
        name: node_name(number),
        network: layout.node_namespace(number),
        setup,
        programs: vec![
            UnitProgram {
                name: "containerd",
                program: "containerd".into(),
                arguments: vec![flag("config", text(file("containerd.toml")))],
            },
            UnitProgram {
                name: "kubelet",
                program: tools.program("kubelet"),
                arguments: vec![
                    flag("config", text(file("kubelet.json"))),
                    flag("kubeconfig", text(layout.kubeconfig(&node_name(number)))),
                    flag("hostname-override", node_name(number)),
                    flag("node-ip", layout.list(|family| family.node(number))),
                    flag(
                        "node-labels",
                        format!("topology.kubernetes.io/zone=zone-{number}"),
                    ),
                ],
            },
            UnitProgram {
                name: "kube-proxy",
                program: tools.program("kube-proxy"),
                arguments: vec![flag("config", text(file("proxy.json")))],
            },
            UnitProgram {
                name: "kube-router",
                program: tools.program("kube-router"),
                arguments: vec![
                    flag("kubeconfig", text(layout.kubeconfig("router"))),
                    flag("hostname-override", node_name(number)),
                    flag("service-cluster-ip-range", layout.list(IpFamily::services)),
                    flag(
                        "enable-ipv4",
                        layout.primary_family().node(number).is_ipv4().to_string(),
                    ),
                    flag("enable-ipv6", true.to_string()),
                ],
            },
        ],
    })
}

/// Returns the directory that backs a `PersistentVolume`.
pub(super) fn volume_path(layout: &ClusterLayout, node: u8, volume: u8) -> PathBuf {
    layout.node(node).join("volumes").join(volume.to_string())
}

/// Returns the path of a node's containerd socket as seen from the host.
pub(super) fn socket(layout: &ClusterLayout, number: u8) -> PathBuf {
    layout
        .node(number)
        .join(CONTAINERD_SOCKET.trim_start_matches('/'))
}

/// Returns the ids of the containers that a node has started and not removed.
pub(super) fn containers(layout: &ClusterLayout, number: u8) -> anyhow::Result<Vec<String>> {
    let tasks = "run/containerd/io.containerd.runtime.v2.task/k8s.io";
    // No container was started yet.
    let Ok(entries) = std::fs::read_dir(layout.node(number).join(tasks)) else {
        return Ok(Vec::new());
    };
    let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    names.collect()
}

fn pod_network(layout: &ClusterLayout, number: u8) -> serde_json::Value {
    let families = layout.families();
    let range = |family: &IpFamily| json!([{ "subnet": family.pods(number) }]);
    let route = |family: &IpFamily| json!({ "dst": family.default_route() });
    json!({
        "cniVersion": "0.4.0",
        "name": "pods",
        "plugins": [
            {
                "type": "bridge",
                "bridge": "pods",
                "isGateway": true,
                "ipMasq": false,
                // A pod may reach itself through a Service.
                "hairpinMode": true,
                "ipam": {
                    "type": "host-local",
                    "ranges": families.iter().map(range).collect::<Vec<_>>(),
                    "routes": families.iter().map(route).collect::<Vec<_>>(),
                },
            },
            { "type": "portmap", "capabilities": { "portMappings": true } },
        ],
    })
}

/// Every setting that differs from kubeadm's is listed in "Known gaps" in
/// `docs/internals/guarantee-tests.md`, because it can hide a fault.
fn kubelet_config(layout: &ClusterLayout, number: u8) -> serde_json::Value {
    let name = node_name(number);
    json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {
            "anonymous": { "enabled": false },
            "webhook": { "enabled": true },
            "x509": { "clientCAFile": layout.pki("ca.crt") },
        },
        "authorization": { "mode": "Webhook" },
        "tlsCertFile": layout.pki(&format!("{name}.crt")),
        "tlsPrivateKeyFile": layout.pki(&format!("{name}.key")),
        "containerRuntimeEndpoint": format!("unix://{CONTAINERD_SOCKET}"),
        "clusterDomain": "cluster.local",
        "clusterDNS": [layout.primary_family().control_plane()],
        // Pods must not inherit the host's search domains.
        "resolvConf": layout.node(number).join("resolv.conf"),
        "volumePluginDir": "/var/lib/kubelet/volume-plugins",
        // The nodes share one cgroup tree, in which each kubelet would remove the Pods of the
        // others. Containers still have their limits.
        "cgroupDriver": "cgroupfs",
        "cgroupsPerQOS": false,
        "enforceNodeAllocatable": [],
        "failCgroupV1": false,
        "failSwapOn": false,
        "oomScoreAdj": 0,
        // The host's disk may be nearly full, and a collected image cannot be pulled again.
        "imageGCHighThresholdPercent": 100,
        "evictionHard": {
            "memory.available": "100Mi",
            "nodefs.available": "0%",
            "nodefs.inodesFree": "0%",
            "imagefs.available": "0%",
        },
    })
}

fn kube_proxy_config(layout: &ClusterLayout, number: u8) -> serde_json::Value {
    json!({
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "hostnameOverride": node_name(number),
        "clusterCIDR": layout.list(IpFamily::cluster),
        "clientConnection": { "kubeconfig": layout.kubeconfig("proxy") },
        // The size of the table is a setting of the host.
        "conntrack": { "maxPerCore": 0 },
    })
}

fn containerd_config(layout: &ClusterLayout, tools: &ToolPaths, number: u8) -> String {
    let plugins = tools.plugins().display();
    let network = layout.node(number).join("net.d");
    let network = network.display();
    format!(
        "version = 2\n\
         [grpc]\n\
         address = \"{CONTAINERD_SOCKET}\"\n\
         [plugins.\"io.containerd.grpc.v1.cri\"]\n\
         sandbox_image = \"{PAUSE_IMAGE}\"\n\
         restrict_oom_score_adj = true\n\
         [plugins.\"io.containerd.grpc.v1.cri\".cni]\n\
         bin_dir = \"{plugins}\"\n\
         conf_dir = \"{network}\"\n"
    )
}
