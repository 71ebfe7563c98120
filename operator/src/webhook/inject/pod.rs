//! A view of the Pod fields that injection depends on, read from JSON.
//!
//! As in the API server, `null` counts as absent. A field of the wrong type is a
//! [`InjectionRefusal::Malformed`], because the rest of the Pod cannot be interpreted reliably.

use std::collections::BTreeMap;

use pyramid_crds::annotation;
use serde_json::{Map, Value};

use super::refusal::InjectionRefusal;

pub(super) type JsonObject = Map<String, Value>;

/// The fields of a Pod that injection depends on.
#[derive(Debug)]
pub(super) struct PodView<'a> {
    pub(super) annotations: BTreeMap<&'a str, &'a str>,
    pub(super) has_labels: bool,
    pub(super) host_network: bool,
    pub(super) windows: bool,
    /// Whether containers run as root unless they set their own user.
    pub(super) runs_as_root: bool,
    pub(super) service_account: &'a str,
    pub(super) grace_seconds: Option<u64>,
    /// Whether the Pod ends when its containers exit, as the Pod of a Job does.
    pub(super) runs_to_completion: bool,
    pub(super) has_init_containers: bool,
    pub(super) init_containers: Vec<ContainerView<'a>>,
    pub(super) containers: Vec<ContainerView<'a>>,
    pub(super) has_volumes: bool,
    /// The names of the Pod's volumes.
    pub(super) volumes: Vec<&'a str>,
    pub(super) has_image_pull_secrets: bool,
    /// The names of the Pod's image pull Secrets.
    pub(super) image_pull_secrets: Vec<&'a str>,
}

/// A regular container or an init container.
#[derive(Debug)]
pub(super) struct ContainerView<'a> {
    pub(super) name: Option<&'a str>,
    /// Whether this is a native sidecar. Only meaningful for init containers.
    pub(super) is_native_sidecar: bool,
    pub(super) args: &'a [Value],
    /// The names of the volumes that the container mounts.
    pub(super) mounts: Vec<&'a str>,
    /// The TCP ports that the container declares.
    pub(super) ports: Vec<u64>,
    /// The numbers of its named ports.
    pub(super) named_ports: BTreeMap<&'a str, u64>,
    /// The `httpGet` actions of its readiness, liveness and startup probes, in that order.
    pub(super) http_probes: Vec<&'a JsonObject>,
    pub(super) has_env: bool,
    /// The names of the container's environment variables.
    pub(super) variables: Vec<&'a str>,
}

impl<'a> PodView<'a> {
    /// Extracts the relevant fields from a Pod.
    ///
    /// # Errors
    ///
    /// Returns [`InjectionRefusal::Malformed`] if a field has the wrong type.
    pub(super) fn read(pod: &'a Value) -> Result<Self, InjectionRefusal> {
        let pod = pod
            .as_object()
            .ok_or_else(|| malformed_field("", "an object"))?;
        let metadata = get_object(pod, "metadata", "metadata")?;
        let spec =
            get_object(pod, "spec", "spec")?.ok_or_else(|| malformed_field("spec", "an object"))?;
        let member = |name| metadata.map_or(Ok(None), |metadata| get_object(metadata, name, name));
        let init_containers = containers(spec, "initContainers")?;
        let volumes = get_list(spec, "volumes", "spec.volumes")?;
        let secrets = get_list(spec, "imagePullSecrets", "spec.imagePullSecrets")?;
        Ok(Self {
            annotations: get_string_map(member("annotations")?)?,
            has_labels: member("labels")?.is_some(),
            host_network: spec.get("hostNetwork").and_then(Value::as_bool) == Some(true),
            windows: is_windows(spec)?,
            runs_as_root: spec
                .get("securityContext")
                .and_then(|of| of.get("runAsUser"))
                == Some(&Value::from(0)),
            // The deprecated `serviceAccount` field still works in manifests.
            service_account: get_string(spec, "serviceAccountName")
                .or_else(|| get_string(spec, "serviceAccount"))
                .unwrap_or("default"),
            grace_seconds: spec
                .get("terminationGracePeriodSeconds")
                .and_then(Value::as_u64),
            runs_to_completion: matches!(
                get_string(spec, "restartPolicy"),
                Some("Never" | "OnFailure")
            ),
            has_init_containers: init_containers.is_some(),
            init_containers: init_containers.unwrap_or_default(),
            containers: containers(spec, "containers")?.unwrap_or_default(),
            has_volumes: volumes.is_some(),
            volumes: names(volumes),
            has_image_pull_secrets: secrets.is_some(),
            image_pull_secrets: names(secrets),
        })
    }

    pub(super) fn injected_by(&self) -> Option<&'a str> {
        self.annotations.get(annotation::INJECTED_BY).copied()
    }

    pub(super) fn all_containers(&self) -> impl Iterator<Item = &ContainerView<'a>> {
        self.init_containers.iter().chain(&self.containers)
    }
}

fn malformed_field(path: &str, expected: &'static str) -> InjectionRefusal {
    InjectionRefusal::Malformed {
        path: path.to_owned(),
        expected,
    }
}

fn get_field<'a>(parent: &'a JsonObject, name: &str) -> Option<&'a Value> {
    parent.get(name).filter(|value| !value.is_null())
}

fn get_object<'a>(
    parent: &'a JsonObject,
    name: &str,
    path: &str,
) -> Result<Option<&'a JsonObject>, InjectionRefusal> {
    get_field(parent, name)
        .map(|value| {
            value
                .as_object()
                .ok_or_else(|| malformed_field(path, "an object"))
        })
        .transpose()
}

fn get_list<'a>(
    parent: &'a JsonObject,
    name: &str,
    path: &str,
) -> Result<Option<&'a [Value]>, InjectionRefusal> {
    get_field(parent, name)
        .map(|value| {
            value
                .as_array()
                .map(Vec::as_slice)
                .ok_or_else(|| malformed_field(path, "a list"))
        })
        .transpose()
}

pub(super) fn get_string<'a>(parent: &'a JsonObject, name: &str) -> Option<&'a str> {
    parent
        .get(name)
        .and_then(Value::as_str)
        .filter(|text| !text.is_empty())
}

fn get_string_map(object: Option<&JsonObject>) -> Result<BTreeMap<&str, &str>, InjectionRefusal> {
    let read = |(name, value): (&'_ String, &'_ Value)| match value.as_str() {
        Some(_) => Ok(()),
        None => Err(malformed_field(
            &format!("metadata.annotations[{name:?}]"),
            "a string",
        )),
    };
    object.into_iter().flatten().try_for_each(read)?;
    let texts = object.into_iter().flatten();
    Ok(texts
        .filter_map(|(name, value)| Some((name.as_str(), value.as_str()?)))
        .collect())
}

/// Returns the names of the elements. Unnamed elements are skipped because they cannot conflict.
fn names(elements: Option<&[Value]>) -> Vec<&str> {
    let elements = elements.into_iter().flatten();
    elements
        .filter_map(|element| element.get("name")?.as_str())
        .collect()
}

fn is_windows(spec: &JsonObject) -> Result<bool, InjectionRefusal> {
    let os = get_object(spec, "os", "spec.os")?.and_then(|os| get_string(os, "name"));
    let node = get_object(spec, "nodeSelector", "spec.nodeSelector")?
        .and_then(|labels| get_string(labels, "kubernetes.io/os"));
    Ok(os == Some("windows") || node == Some("windows"))
}

fn containers<'a>(
    spec: &'a JsonObject,
    name: &str,
) -> Result<Option<Vec<ContainerView<'a>>>, InjectionRefusal> {
    let path = format!("spec.{name}");
    let Some(elements) = get_list(spec, name, &path)? else {
        return Ok(None);
    };
    let read = |(index, element): (usize, &'a Value)| {
        let path = format!("{path}[{index}]");
        let container = element
            .as_object()
            .ok_or_else(|| malformed_field(&path, "an object"))?;
        let env = get_list(container, "env", &format!("{path}.env"))?;
        let ports = get_list(container, "ports", &format!("{path}.ports"))?;
        let mounts = get_list(container, "volumeMounts", &format!("{path}.volumeMounts"))?;
        Ok(ContainerView {
            name: get_string(container, "name"),
            is_native_sidecar: get_string(container, "restartPolicy") == Some("Always"),
            args: get_list(container, "args", &format!("{path}.args"))?.unwrap_or_default(),
            mounts: names(mounts),
            ports: ports.into_iter().flatten().filter_map(tcp_port).collect(),
            named_ports: ports
                .into_iter()
                .flatten()
                .filter_map(|port| Some((port.get("name")?.as_str()?, tcp_port(port)?)))
                .collect(),
            http_probes: ["readinessProbe", "livenessProbe", "startupProbe"]
                .into_iter()
                .filter_map(|probe| container.get(probe)?.get("httpGet")?.as_object())
                .collect(),
            has_env: env.is_some(),
            variables: names(env),
        })
    };
    elements
        .iter()
        .enumerate()
        .map(read)
        .collect::<Result<_, _>>()
        .map(Some)
}

fn tcp_port(port: &Value) -> Option<u64> {
    let protocol = port
        .get("protocol")
        .and_then(Value::as_str)
        .unwrap_or("TCP");
    if protocol == "TCP" {
        port.get("containerPort")?.as_u64()
    } else {
        None
    }
}
