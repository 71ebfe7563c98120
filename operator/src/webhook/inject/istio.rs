//! Lets the kubelet's probes reach the pusher in a Pod with an Istio proxy.
//!
//! With strict mutual TLS, the proxy refuses plain HTTP. Istio redirects the probes of the
//! containers that it sees, but webhooks run in name order, so it has not seen the pusher. The probe
//! port therefore has to bypass the proxy, and Istio reads the list of such ports in two places:
//!
//! - Its CNI plugin reads [`EXCLUDED_PORTS_ANNOTATION`] when the Pod starts.
//! - Without the plugin, its webhook has already copied that annotation into the arguments of
//!   [`INIT_CONTAINER`], so changing the annotation alone would have no effect.
//!
//! If Istio's webhook runs later, the API server calls this one again.

use serde_json::{Value, json};

use super::PatchBuilder;
use super::pod::PodView;
use super::refusal::OPS_PORT;

const PROXY_CONTAINER: &str = "istio-proxy";
/// The container that installs the redirection rules.
const INIT_CONTAINER: &str = "istio-init";
/// The argument of [`INIT_CONTAINER`] that precedes the excluded inbound ports.
const EXCLUDED_PORTS_FLAG: &str = "-d";
const EXCLUDED_PORTS_ANNOTATION: &str = "traffic.sidecar.istio.io/excludeInboundPorts";

/// Adds the pusher's probe port to the inbound ports that bypass the proxy, if the Pod has one.
pub(super) fn exclude_probe_port(patch: &mut PatchBuilder, pod: &PodView<'_>) {
    if pod
        .all_containers()
        .all(|container| container.name != Some(PROXY_CONTAINER))
    {
        return;
    }
    let annotated = pod
        .annotations
        .get(EXCLUDED_PORTS_ANNOTATION)
        .copied()
        .unwrap_or_default();
    if let Some(ports) = with_probe_port(annotated) {
        patch.add(
            &["metadata", "annotations", EXCLUDED_PORTS_ANNOTATION],
            json!(ports),
        );
    }
    let mut containers = pod.init_containers.iter().enumerate();
    if let Some((index, init)) = containers.find(|(_, it)| it.name == Some(INIT_CONTAINER))
        && let Some(args) = args_with_probe_port(init.args)
    {
        let index = index.to_string();
        patch.test(
            &["spec", "initContainers", &index, "name"],
            json!(INIT_CONTAINER),
        );
        patch.add(
            &["spec", "initContainers", &index, "args"],
            Value::Array(args),
        );
    }
}

/// Returns the new arguments of [`INIT_CONTAINER`], or `None` if there is nothing to change.
fn args_with_probe_port(args: &[Value]) -> Option<Vec<Value>> {
    let flag = args.iter().position(|arg| arg == EXCLUDED_PORTS_FLAG)?;
    let mut args = args.to_vec();
    let ports = args.get_mut(flag + 1)?;
    *ports = json!(with_probe_port(ports.as_str()?)?);
    Some(args)
}

/// Extends a comma-separated list of ports, or returns `None` if it covers the probe port.
fn with_probe_port(list: &str) -> Option<String> {
    let port = OPS_PORT.to_string();
    let mut ports: Vec<&str> = list
        .split(',')
        .map(str::trim)
        .filter(|it| !it.is_empty())
        .collect();
    if ports.contains(&"*") || ports.contains(&port.as_str()) {
        return None;
    }
    ports.push(&port);
    Some(ports.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_port_is_listed_once() {
        for (list, extended) in [("", "7411"), ("80, 17411,", "80,17411,7411")] {
            assert_eq!(with_probe_port(list).as_deref(), Some(extended));
        }
        for list in ["*", "7411", "80, 7411"] {
            assert_eq!(with_probe_port(list), None);
        }
    }
}
