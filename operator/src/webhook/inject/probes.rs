//! Passes the `httpGet` probes of a Pod's containers to its pusher, which uses them as the default
//! health check of an at-least-once endpoint.

use pyramid_protocol::bootstrap::ContainerProbe;
use serde_json::{Value, json};

use super::pod::{ContainerView, JsonObject, PodView, get_string};
use super::refusal::RESERVED_PORTS;

/// Returns the pusher's environment variables for the probes, or none if the Pod has no usable one.
pub(super) fn variables(pod: &PodView<'_>) -> Vec<Value> {
    let probes = probes(pod);
    if probes.is_empty() {
        return Vec::new();
    }
    let pod_ip = json!({ "fieldRef": { "fieldPath": "status.podIP" } });
    // The kubelet would take `$(NAME)` for a reference to another variable.
    let probes = json!(probes).to_string().replace('$', "$$");
    vec![
        json!({ "name": "PYRAMID_POD_IP", "valueFrom": pod_ip }),
        json!({ "name": "PYRAMID_CONTAINER_PROBES", "value": probes }),
    ]
}

/// Returns the first usable probe of each container.
fn probes(pod: &PodView<'_>) -> Vec<ContainerProbe> {
    let probe_of = |container: &ContainerView<'_>| {
        let mut actions = container.http_probes.iter();
        let probe = actions.find_map(|action| read(action, container))?;
        let ports = container.ports.iter();
        let ports = ports.filter_map(|port| u16::try_from(*port).ok());
        Some(ContainerProbe {
            container_ports: (pod.containers.len() > 1).then(|| ports.collect()),
            ..probe
        })
    };
    pod.containers.iter().filter_map(probe_of).collect()
}

/// Returns `None` if the probe needs TLS or leads elsewhere. One that leads to the pusher would make
/// the pusher's readiness depend on itself.
fn read(action: &JsonObject, container: &ContainerView<'_>) -> Option<ContainerProbe> {
    let port = action.get("port")?;
    let named = || container.named_ports.get(port.as_str()?).copied();
    let port = port.as_u64().or_else(named)?;
    let is_plain = get_string(action, "scheme").is_none_or(|scheme| scheme == "HTTP");
    if !is_plain || get_string(action, "host").is_some() || RESERVED_PORTS.contains(&port) {
        return None;
    }
    let path = get_string(action, "path").unwrap_or_default();
    let headers = action.get("httpHeaders").and_then(Value::as_array);
    let header = |header: &Value| {
        let text = |field: &str| Some(header.get(field)?.as_str()?.to_owned());
        text("name").zip(text("value"))
    };
    Some(ContainerProbe {
        container_ports: None,
        port: port.try_into().ok()?,
        path: format!("/{}", path.strip_prefix('/').unwrap_or(path)),
        headers: headers.into_iter().flatten().filter_map(header).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probes_of(containers: &str) -> Value {
        let pod = serde_saphyr::from_str(&format!("spec: {{containers: [{containers}]}}")).unwrap();
        json!(probes(&PodView::read(&pod).unwrap()))
    }

    #[test]
    fn probe_keeps_its_named_port_path_and_headers() {
        let container = "{ports: [{name: web, containerPort: 80}], \
            livenessProbe: {httpGet: {port: 81}}, \
            readinessProbe: {httpGet: {port: web, path: 'up?a', httpHeaders: [{name: Host, value: b}]}}}";
        let expected = json!([{"port": 80, "path": "/up?a", "headers": [["Host", "b"]]}]);
        assert_eq!(probes_of(container), expected);
    }

    #[test]
    fn unusable_probe_gives_way_to_the_next() {
        for action in [
            "httpGet: {port: 7410}",
            "httpGet: {port: 7411}",
            "httpGet: {port: pyramid-ops}",
            "httpGet: {port: 1, scheme: HTTPS}",
            "httpGet: {port: 1, host: elsewhere}",
            "tcpSocket: {port: 1}",
        ] {
            let container =
                format!("{{readinessProbe: {{{action}}}, startupProbe: {{httpGet: {{port: 2}}}}}}");
            let expected = json!([{"port": 2, "path": "/"}]);
            assert_eq!(probes_of(&container), expected, "{action}");
        }
    }

    #[test]
    fn probe_of_one_container_among_several_has_its_ports() {
        let containers =
            "{name: a}, {ports: [{containerPort: 3}], livenessProbe: {httpGet: {port: 2}}}";
        let expected = json!([{"containerPorts": [3], "port": 2, "path": "/"}]);
        assert_eq!(probes_of(containers), expected);
    }
}
