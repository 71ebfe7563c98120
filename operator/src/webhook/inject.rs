//! Pusher injection, as a pure function of the Pod, its namespace, the Subscriptions in that
//! namespace and the chart's settings.
//!
//! [`inject`] reads the Pod as plain JSON, so that fields from newer Kubernetes versions pass
//! through unchanged. The patch only adds: a native sidecar, its volumes, one label, two
//! annotations, and `PYRAMID_PUSHER` in each container that does not define it. In particular,
//! it never sets the Pod's `fsGroup`, `runAsUser` or probes. In a Pod with an [`istio`] proxy, it
//! also extends the list of ports that bypass the proxy.
//!
//! The API server may call the webhook twice for one Pod. A Pod that has both the pusher container
//! and the injection annotation keeps its pusher regardless of the version that injected it,
//! because the second call may reach a replica with a different version.
//!
//! The pusher is inserted after the last existing native sidecar, so that it starts after a service
//! mesh proxy and stops before it. Without such a sidecar it comes first, so that the Pod's init
//! containers can append. Containers are never moved, including the pusher: a proxy that is added
//! after it simply starts later, and the pusher waits for it.
//!
//! Injection deliberately involves no authorization, because it grants no permissions. Those come
//! from Streams and Subscriptions.

mod annotations;
mod container;
mod istio;
mod pod;
mod probes;
mod refusal;

use json_patch::jsonptr::PointerBuf;
use json_patch::{AddOperation, Patch, PatchOperation, TestOperation};
use pyramid_crds::annotation::{INJECTED_BY, TRUE};
use pyramid_crds::label;
use serde_json::{Value, json};

pub(crate) use self::container::PusherTemplate;
pub(crate) use self::refusal::InjectionRefusal;
use self::refusal::PUSHER_CONTAINER;

use self::annotations::{InjectionMode, InjectionRequest};
use self::container::{DEFAULT_GRACE_SECONDS, LOCAL_VOLUMES, PUSHER_URL, VOLUMES};
use self::pod::PodView;
use super::subscriptions::{SubscriptionAccess, SubscriptionLookup};

/// The cluster autoscaler does not remove a node whose Pods have local volumes, unless this Pod
/// annotation lists them.
const SAFE_TO_EVICT_ANNOTATION: &str =
    "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";

/// The result for an admitted Pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InjectionResult {
    pub(crate) outcome: InjectionOutcome,
    /// The admission warnings for the client that creates the Pod.
    pub(crate) warnings: Vec<String>,
}

/// The action that the webhook takes for an admitted Pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum InjectionOutcome {
    /// This patch adds the pusher, or adapts the Pod to a mesh that was injected after it.
    Injected(Patch),
    /// The Pod already has a pusher.
    Present,
    /// The Pod is annotated but has opted out.
    OptedOut,
    /// The Pod does not request a pusher.
    NotRequested,
}

impl InjectionOutcome {
    fn without_warnings(self) -> InjectionResult {
        InjectionResult {
            outcome: self,
            warnings: Vec::new(),
        }
    }
}

/// Computes the injection for a Pod that is being created in `namespace`.
///
/// The Pod's `metadata.namespace` is ignored because it may still be empty.
///
/// # Errors
///
/// Fails if the Pod requests a pusher but cannot have one. Such a Pod must not start.
pub(crate) fn inject(
    pod: &Value,
    namespace: &str,
    subscriptions: &dyn SubscriptionLookup,
    template: &PusherTemplate,
) -> Result<InjectionResult, InjectionRefusal> {
    let pod = PodView::read(pod)?;
    let requested = match InjectionRequest::read(&pod.annotations)? {
        InjectionMode::Disabled => return Ok(InjectionOutcome::NotRequested.without_warnings()),
        InjectionMode::OptOut => return Ok(InjectionOutcome::OptedOut.without_warnings()),
        InjectionMode::Inject(requested) => *requested,
    };
    if let Some(outbox) = &requested.outbox {
        outbox.check_unique_in(namespace)?;
    }
    let mut warnings = requested
        .unknown_annotations
        .iter()
        .map(|name| annotations::unknown_annotation_warning(name))
        .collect();
    add_subscription_warnings(&mut warnings, &requested, &pod, namespace, subscriptions);
    check_mounts(&pod)?;
    if let Some(by) = pod.injected_by()
        && pod
            .init_containers
            .iter()
            .any(|container| container.name == Some(PUSHER_CONTAINER))
    {
        if by != template.injected_by() {
            warnings.push(format!(
                "the pod already has a pusher injected by {by} and keeps it; to use the current \
                 version, remove annotation {INJECTED_BY} and container {PUSHER_CONTAINER}"
            ));
        }
        let mut patch = PatchBuilder::default();
        istio::exclude_probe_port(&mut patch, &pod);
        let outcome = if patch.0.is_empty() {
            InjectionOutcome::Present
        } else {
            InjectionOutcome::Injected(Patch(patch.0))
        };
        return Ok(InjectionResult { outcome, warnings });
    }
    check_compatible(&pod, &requested)?;
    let patch = patch(&pod, &requested, template)?;
    Ok(InjectionResult {
        outcome: InjectionOutcome::Injected(patch),
        warnings,
    })
}

fn add_subscription_warnings(
    warnings: &mut Vec<String>,
    requested: &InjectionRequest,
    pod: &PodView<'_>,
    namespace: &str,
    subscriptions: &dyn SubscriptionLookup,
) {
    let account = pod.service_account;
    for name in &requested.subscriptions {
        match subscriptions.access(namespace, name, account) {
            SubscriptionAccess::Allowed => {}
            SubscriptionAccess::Missing => warnings.push(format!(
                "Subscription {namespace}/{name} does not exist; the pusher will wait until it \
                 is created"
            )),
            SubscriptionAccess::Denied => warnings.push(format!(
                "Subscription {namespace}/{name} does not allow service account {account}; add it \
                 to spec.serviceAccounts"
            )),
        }
    }
}

/// Refuses a Pod whose spec is incompatible with the pusher.
fn check_compatible(
    pod: &PodView<'_>,
    requested: &InjectionRequest,
) -> Result<(), InjectionRefusal> {
    if pod.host_network {
        return Err(InjectionRefusal::HostNetwork);
    }
    if pod.windows {
        return Err(InjectionRefusal::Windows);
    }
    let is_reserved = |port: u64| {
        refusal::RESERVED_PORTS.contains(&port) || (requested.kafka && port == refusal::KAFKA_PORT)
    };
    for container in pod.all_containers() {
        if container.name == Some(PUSHER_CONTAINER) {
            return Err(InjectionRefusal::ContainerName);
        }
        if let Some(port) = container.ports.iter().find(|port| is_reserved(**port)) {
            let container = container.name.unwrap_or_default().to_owned();
            return Err(InjectionRefusal::Port {
                container,
                port: *port,
            });
        }
    }
    match VOLUMES.iter().find(|name| pod.volumes.contains(*name)) {
        Some(name) => Err(InjectionRefusal::VolumeName { name }),
        None => Ok(()),
    }
}

/// Refuses a Pod in which another container mounts one of the pusher's volumes.
fn check_mounts(pod: &PodView<'_>) -> Result<(), InjectionRefusal> {
    let others = pod
        .all_containers()
        .filter(|container| container.name != Some(PUSHER_CONTAINER));
    for container in others {
        if let Some(name) = VOLUMES.iter().find(|name| container.mounts.contains(*name)) {
            let container = container.name.unwrap_or_default().to_owned();
            return Err(InjectionRefusal::Mount { container, name });
        }
    }
    Ok(())
}

fn patch(
    pod: &PodView<'_>,
    requested: &InjectionRequest,
    template: &PusherTemplate,
) -> Result<Patch, InjectionRefusal> {
    let grace = pod.grace_seconds.unwrap_or(DEFAULT_GRACE_SECONDS);
    let mut patch = PatchBuilder::default();
    patch.add_member(
        &["metadata", "labels"],
        pod.has_labels,
        label::INJECTED,
        json!(TRUE),
    );
    // The annotations map exists, because the Pod requested injection through it.
    patch.add(
        &["metadata", "annotations", INJECTED_BY],
        json!(template.injected_by()),
    );
    patch.add(
        &["metadata", "annotations", SAFE_TO_EVICT_ANNOTATION],
        json!(evictable_volumes(pod)),
    );
    // This comes first, because the sidecar shifts the indexes of the init containers.
    istio::exclude_probe_port(&mut patch, pod);
    let mut pusher = template.container(requested, grace, pod.runs_as_root)?;
    if let Some(Value::Array(env)) = pusher.get_mut("env") {
        if !requested.subscriptions.is_empty() {
            env.extend(probes::variables(pod));
        }
        if requested.outbox.is_some() && pod.runs_to_completion {
            env.push(json!({ "name": "PYRAMID_RUNS_TO_COMPLETION", "value": TRUE }));
        }
    }
    add_sidecar(&mut patch, pod, pusher);
    add_variable(&mut patch, pod);
    patch.append(
        &["spec", "volumes"],
        pod.has_volumes,
        container::volumes(requested),
    );
    let secrets: Vec<Value> = template
        .image_pull_secrets()
        .filter(|name| !pod.image_pull_secrets.contains(name))
        .map(|name| json!({ "name": name }))
        .collect();
    patch.append(
        &["spec", "imagePullSecrets"],
        pod.has_image_pull_secrets,
        secrets,
    );
    Ok(Patch(patch.0))
}

/// Returns the Pod's own list of evictable volumes, extended by the pusher's.
fn evictable_volumes(pod: &PodView<'_>) -> String {
    let named = pod
        .annotations
        .get(SAFE_TO_EVICT_ANNOTATION)
        .copied()
        .unwrap_or_default();
    let named = named
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty());
    let mut names: Vec<&str> = named.collect();
    for name in LOCAL_VOLUMES {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names.join(",")
}

fn add_sidecar(patch: &mut PatchBuilder, pod: &PodView<'_>, container: Value) {
    let list = ["spec", "initContainers"];
    if !pod.has_init_containers {
        patch.add(&list, json!([container]));
        return;
    }
    let last_native = pod
        .init_containers
        .iter()
        .rposition(|container| container.is_native_sidecar);
    let index = last_native.map_or(0, |last| last + 1);
    // The index is only valid if the list has not changed, so the patch tests the neighbor.
    let neighbor = last_native.unwrap_or(0);
    if let Some(name) = pod
        .init_containers
        .get(neighbor)
        .and_then(|neighbor| neighbor.name)
    {
        let [spec, containers] = list;
        patch.test(
            &[spec, containers, &neighbor.to_string(), "name"],
            json!(name),
        );
    }
    let [spec, containers] = list;
    patch.add(&[spec, containers, &index.to_string()], container);
}

/// Sets the pusher's URL in each application container that does not define the variable.
fn add_variable(patch: &mut PatchBuilder, pod: &PodView<'_>) {
    let name = "PYRAMID_PUSHER";
    for (index, container) in pod.containers.iter().enumerate() {
        if !container.variables.contains(&name) {
            let list = ["spec", "containers", &index.to_string(), "env"];
            let variable = json!({ "name": name, "value": PUSHER_URL });
            patch.append(&list, container.has_env, vec![variable]);
        }
    }
}

/// A builder for a JSON patch that cannot remove anything.
#[derive(Default)]
struct PatchBuilder(Vec<PatchOperation>);

impl PatchBuilder {
    fn add(&mut self, path: &[&str], value: Value) {
        let path = PointerBuf::from_tokens(path.iter().copied());
        self.0
            .push(PatchOperation::Add(AddOperation { path, value }));
    }

    fn test(&mut self, path: &[&str], value: Value) {
        let path = PointerBuf::from_tokens(path.iter().copied());
        self.0
            .push(PatchOperation::Test(TestOperation { path, value }));
    }

    /// Adds a member to an object, creating the object unless it `exists`.
    fn add_member(&mut self, object: &[&str], exists: bool, name: &str, value: Value) {
        if exists {
            let path: Vec<&str> = object.iter().copied().chain([name]).collect();
            self.add(&path, value);
        } else {
            self.add(object, json!({ name: value }));
        }
    }

    /// Appends elements to a list, creating the list unless it `exists`.
    fn append(&mut self, list: &[&str], exists: bool, elements: Vec<Value>) {
        if exists {
            let path: Vec<&str> = list.iter().copied().chain(["-"]).collect();
            for element in elements {
                self.add(&path, element);
            }
        } else if !elements.is_empty() {
            self.add(list, Value::Array(elements));
        }
    }
}

#[cfg(test)]
mod tests;
