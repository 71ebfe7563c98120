//! Compares the permissions of the installation with what it used. These scenarios run last.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::{Cluster, RbacGrant};
use pyramid_e2e::process::DEADLINE;
use serde_json::{Value, json};

use super::shop::Shop;
use super::upgrade::scale_operator;
use super::{REMOTE_NAMESPACE, SYSTEM_NAMESPACE};

/// Grants that a run may leave unused, formatted like [`RbacGrant::text`], and why they are needed.
const OPTIONAL_GRANTS: &[(&str, &str)] = &[(
    "pyramid-operator: patch events.events.k8s.io",
    "needed only when an event repeats within minutes",
)];

/// The verbs and resources that allow privilege escalation.
const FORBIDDEN_VERBS: [&str; 4] = ["*", "escalate", "bind", "impersonate"];
const FORBIDDEN_RESOURCES: [&str; 7] = [
    "*",
    "pods/exec",
    "pods/attach",
    "pods/portforward",
    "pods/ephemeralcontainers",
    "serviceaccounts/token",
    "nodes/proxy",
];
/// The resources that may only be granted in Writer namespaces.
const NAMESPACED_RESOURCES: [&str; 5] = [
    "secrets",
    "statefulsets",
    "services",
    "serviceaccounts",
    "persistentvolumeclaims",
];

/// No call of the whole run exceeded the chart's permissions, and no permission was unused.
pub(crate) async fn grants_match_the_audit_log(cluster: &Cluster) -> anyhow::Result<()> {
    let grants = cluster.grants(SYSTEM_NAMESPACE).await?;
    let users: BTreeSet<&str> = grants.iter().map(|grant| grant.user.as_str()).collect();
    ensure!(users.len() == 1, "permissions are bound to {users:?}");
    let calls = cluster.api_calls()?;
    ensure!(
        calls.iter().any(|call| users.contains(&*call.user)),
        "the audit log has no calls"
    );
    // During an uninstall, a terminating operator loses its permissions. Ignore denied calls that
    // the current grants cover.
    let beyond: Vec<_> = calls
        .iter()
        .filter(|call| users.contains(&*call.user) && call.is_forbidden)
        .filter(|call| !grants.iter().any(|grant| grant.covers(call)))
        .collect();
    ensure!(beyond.is_empty(), "forbidden: {beyond:#?}");
    let unused: BTreeSet<String> = grants
        .iter()
        .filter(|grant| !calls.iter().any(|call| grant.covers(call)))
        .map(RbacGrant::text)
        .collect();
    let granted: BTreeSet<String> = grants.iter().map(RbacGrant::text).collect();
    let exceptions: BTreeSet<String> = OPTIONAL_GRANTS
        .iter()
        .map(|(text, _why)| (*text).to_owned())
        .collect();
    let idle: Vec<_> = unused.difference(&exceptions).collect();
    ensure!(idle.is_empty(), "granted and never used: {idle:#?}");
    let stale: Vec<_> = exceptions.difference(&granted).collect();
    ensure!(
        stale.is_empty(),
        "exceptions for permissions that are not granted: {stale:#?}"
    );
    Ok(())
}

/// No permission is a wildcard, and access to Secrets is limited to Writer namespaces.
pub(crate) async fn permissions_are_minimal(cluster: &Cluster) -> anyhow::Result<()> {
    let grants = cluster.grants(SYSTEM_NAMESPACE).await?;
    for grant in &grants {
        let RbacGrant {
            namespace,
            group,
            resource,
            verb,
            names,
            ..
        } = grant;
        let text = grant.text();
        ensure!(
            !FORBIDDEN_VERBS.contains(&&**verb) && group != "*",
            "{text}"
        );
        ensure!(!FORBIDDEN_RESOURCES.contains(&&**resource), "{text}");
        ensure!(group != "rbac.authorization.k8s.io", "{text}");
        ensure!(
            namespace.is_some() || !NAMESPACED_RESOURCES.contains(&&**resource),
            "{text} everywhere"
        );
        // A deleted key cannot be regenerated.
        let is_deletion = verb.starts_with("delete");
        ensure!(
            !is_deletion || (resource != "secrets" && namespace.is_some()),
            "{text}"
        );
        let is_named = !names.is_empty() || namespace.is_some() || resource != "configmaps";
        ensure!(is_named, "{text} of any name");
    }
    let namespaces: BTreeSet<&str> = grants
        .iter()
        .filter_map(|grant| grant.namespace.as_deref())
        .collect();
    ensure!(
        namespaces == BTreeSet::from([REMOTE_NAMESPACE, SYSTEM_NAMESPACE]),
        "{namespaces:?}"
    );
    // A Writer namespace without the operator has only the Writer role.
    let elsewhere: BTreeSet<&str> = grants
        .iter()
        .filter(|grant| grant.namespace.as_deref() == Some(REMOTE_NAMESPACE))
        .map(|grant| grant.role.as_str())
        .collect();
    ensure!(
        elsewhere == BTreeSet::from(["pyramid-operator-writer-namespace"]),
        "{elsewhere:?}"
    );
    Ok(())
}

/// The operator, Writer and pusher containers are hardened, and their network policies and
/// disruption budgets exist.
pub(crate) async fn pods_are_hardened(cluster: &Cluster) -> anyhow::Result<()> {
    let get = ["get", "--namespace", SYSTEM_NAMESPACE];
    let running = "--field-selector=status.phase=Running";
    let pods = cluster
        .kubectl_json(&[&get[..], &["pods", running]].concat())
        .await?;
    let mut programs = BTreeSet::new();
    for pod in items(&pods)? {
        let name = string_at(pod, "/metadata/labels/app.kubernetes.io~1name");
        programs.insert(name.to_owned());
        let spec = pod.get("spec").context("the Pod has no spec")?;
        for container in containers(spec) {
            check_hardened(spec, container)
                .with_context(|| string_at(pod, "/metadata/name").to_owned())?;
        }
        ensure!(!uses_host_resources(spec), "{spec}");
        if name == "pyramid-writer" {
            let token = spec.get("automountServiceAccountToken");
            ensure!(
                token == Some(&Value::Bool(false)),
                "a Writer has a token: {spec}"
            );
        }
    }
    ensure!(programs.contains("pyramid-operator"), "{programs:?}");
    ensure!(programs.contains("pyramid-writer"), "{programs:?}");
    let run = [
        "run",
        "x",
        "--image=x",
        "--annotations=pyramid.dev/append=orders",
    ];
    let dry_run = ["--namespace=default", "--dry-run=server"];
    let pod = cluster.kubectl_json(&[&run[..], &dry_run].concat()).await?;
    let spec = pod.get("spec").context("the Pod has no spec")?;
    let pusher = containers(spec).find(|one| string_at(one, "/name") == "pyramid-pusher");
    check_hardened(spec, pusher.context("the Pod has no pusher")?)?;
    for (kind, name, program) in [
        ("networkpolicies", "pyramid-operator", "pyramid-operator"),
        ("networkpolicies", "default-writer", "pyramid-writer"),
        (
            "poddisruptionbudgets",
            "pyramid-operator",
            "pyramid-operator",
        ),
        ("poddisruptionbudgets", "default-writer", "pyramid-writer"),
    ] {
        let found = cluster
            .kubectl_json(&[&get[..], &[kind, name]].concat())
            .await?;
        let selector = if kind == "networkpolicies" {
            "podSelector"
        } else {
            "selector"
        };
        let selected = string_at(
            &found,
            &format!("/spec/{selector}/matchLabels/app.kubernetes.io~1name"),
        );
        ensure!(selected == program, "{found}");
        // The policy must deny all ingress that it does not allow.
        let types = found
            .pointer("/spec/policyTypes")
            .map(Value::to_string)
            .unwrap_or_default();
        ensure!(
            kind != "networkpolicies" || types.contains("Ingress"),
            "{found}"
        );
    }
    Ok(())
}

/// A drain evicts only one operator. The other keeps injecting until there are two again.
pub(crate) async fn only_one_operator_can_be_evicted(cluster: &Cluster) -> anyhow::Result<()> {
    let system = Shop::system(cluster);
    let evict = async |pod: &str| {
        let path = format!("/api/v1/namespaces/{SYSTEM_NAMESPACE}/pods/{pod}/eviction");
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": pod, "namespace": SYSTEM_NAMESPACE},
        });
        cluster
            .try_kubectl(
                &["create", "--raw", &path, "-f", "-"],
                Some(&eviction.to_string()),
            )
            .await
    };
    let budget = ["poddisruptionbudget", "pyramid-operator"];
    let allows_eviction =
        async || Ok(system.get(&budget, "{.status.disruptionsAllowed}").await? == "1");
    let wait_healthy = async || {
        cluster
            .wait_for("one eviction is allowed", DEADLINE, allows_eviction)
            .await?;
        scale_operator(cluster, 2).await
    };
    wait_healthy().await?;
    let label = "app.kubernetes.io/name=pyramid-operator";
    let names = "jsonpath={.items[*].metadata.name}";
    let mut pods = String::new();
    // Operators of an earlier scenario may still be terminating.
    let are_two = async || {
        pods = system
            .kubectl(&["get", "pods", "--selector", label, "-o", names])
            .await?;
        Ok(pods.split_whitespace().count() == 2)
    };
    cluster
        .wait_for("there are two operators", DEADLINE, are_two)
        .await?;
    let (first, second) = pods.split_once(' ').context("expected two operators")?;
    // Cordon all nodes, so that the first operator is not replaced.
    let all_nodes = "--selector=kubernetes.io/hostname";
    cluster.kubectl(&["cordon", all_nodes]).await?;
    let with_one_operator = async {
        let taken = evict(first).await?;
        ensure!(taken.success, "{taken:?}");
        let kept = evict(second).await?;
        let text = "Cannot evict pod as it would violate the pod's disruption budget";
        ensure!(!kept.success && kept.stderr.contains(text), "{kept:?}");
        let run = [
            "run",
            "x",
            "--image=x",
            "--annotations=pyramid.dev/append=orders",
        ];
        let run = [&run[..], &["--namespace=default", "--dry-run=server"]].concat();
        // The API server may still call the evicted operator briefly.
        let is_admitted = async || cluster.kubectl(&run).await.map(|_| true);
        cluster
            .wait_for(
                "the remaining operator injects a pusher",
                DEADLINE,
                is_admitted,
            )
            .await
    };
    let outcome = with_one_operator.await;
    cluster.kubectl(&["uncordon", all_nodes]).await?;
    outcome?;

    wait_healthy().await?;
    let taken = evict(second).await?;
    ensure!(taken.success, "{taken:?}");
    wait_healthy().await
}

fn items(list: &Value) -> anyhow::Result<&Vec<Value>> {
    list.get("items")
        .and_then(Value::as_array)
        .context("kubectl printed no list")
}

fn string_at<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object
        .pointer(pointer)
        .and_then(Value::as_str)
        .unwrap_or_default()
}

fn containers(spec: &Value) -> impl Iterator<Item = &Value> {
    let list = |name| {
        spec.get(name)
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
    };
    list("initContainers").chain(list("containers"))
}

fn uses_host_resources(spec: &Value) -> bool {
    let is_set = |name| spec.get(name) == Some(&Value::Bool(true));
    let volumes = spec
        .get("volumes")
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    let mut of_the_node = volumes.filter(|volume| volume.get("hostPath").is_some());
    is_set("hostNetwork") || is_set("hostPID") || is_set("hostIPC") || of_the_node.next().is_some()
}

/// Checks the restricted Pod Security Standard, a read-only root file system and a memory limit.
fn check_hardened(spec: &Value, container: &Value) -> anyhow::Result<()> {
    let of = |place: &Value, path: &str| place.pointer(&format!("/securityContext{path}")).cloned();
    // A container inherits unset fields from its Pod.
    let either = |path: &str| of(container, path).or_else(|| of(spec, path));
    let is = |found: Option<Value>, wanted: Value| found == Some(wanted);
    for (rule, holds) in [
        ("runAsNonRoot", is(either("/runAsNonRoot"), true.into())),
        (
            "seccompProfile",
            is(either("/seccompProfile/type"), "RuntimeDefault".into()),
        ),
        (
            "readOnlyRootFilesystem",
            is(of(container, "/readOnlyRootFilesystem"), true.into()),
        ),
        (
            "allowPrivilegeEscalation",
            is(of(container, "/allowPrivilegeEscalation"), false.into()),
        ),
        (
            "capabilities",
            is(of(container, "/capabilities/drop"), vec!["ALL"].into()),
        ),
        (
            "no capabilities",
            of(container, "/capabilities/add").is_none(),
        ),
        (
            "requests",
            container.pointer("/resources/requests/memory").is_some(),
        ),
        (
            "limits",
            container.pointer("/resources/limits/memory").is_some(),
        ),
    ] {
        ensure!(
            holds,
            "{rule} of {}: {container}",
            string_at(container, "/name")
        );
    }
    Ok(())
}
