//! Compares the API calls in the audit log with the permissions that RBAC grants.
//!
//! Only calls by the service accounts of the system namespace are logged, because logging all users
//! would produce gigabytes per run. The log has metadata only, so it contains no Secrets.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use serde::Deserialize;

use crate::cluster::layout::ClusterLayout;

/// The audit policy of the API server.
pub(super) const AUDIT_POLICY: &str = "\
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
  - level: Metadata
    userGroups: [\"system:serviceaccounts:pyramid-system\"]
  - level: None
";

/// The size in MiB at which the audit log is rotated. One call takes less than a kilobyte.
pub(super) const FILE_SIZE_MIB: u32 = 64;
/// The number of rotated files to keep. Reading fails once older files may have been deleted.
pub(super) const FILES_MAX: usize = 4;

/// An API call by a service account.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ApiCall {
    /// The time of receipt, such as `2026-01-02T03:04:05.678901Z`. Timestamps have a fixed length,
    /// so they sort as text.
    pub time: String,
    /// The caller, as `system:serviceaccount:<namespace>:<name>`.
    pub user: String,
    /// The RBAC verb.
    pub verb: String,
    /// The API group, which is empty for the core group.
    pub group: String,
    /// The resource, which is empty for non-resource paths such as `/version`.
    pub resource: String,
    /// The subresource, which is empty for calls on the resource itself.
    pub subresource: String,
    /// The namespace, which is empty for cluster-wide calls.
    pub namespace: String,
    /// The object name, which is empty for calls on a collection.
    pub name: String,
    /// The HTTP status code.
    pub code: u16,
    /// Whether RBAC denied the call. A 403 alone does not prove that, because admission also
    /// returns 403, for example in a terminating namespace.
    pub is_forbidden: bool,
}

/// Reads all calls from the audit log, oldest first.
pub(super) fn read_calls(layout: &ClusterLayout) -> anyhow::Result<Vec<ApiCall>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir(layout)).context("read the audit log directory")? {
        files.push(entry?.path());
    }
    ensure!(
        files.len() <= FILES_MAX,
        "audit log is incomplete; restart the cluster"
    );
    let mut calls = Vec::new();
    for file in files {
        let text = fs::read_to_string(&file).with_context(|| format!("read {}", file.display()))?;
        calls.extend(read(&text).with_context(|| format!("read {}", file.display()))?);
    }
    calls.sort_unstable();
    Ok(calls)
}

/// Returns the directory of the audit log.
fn dir(layout: &ClusterLayout) -> PathBuf {
    layout.logs().join("calls")
}

/// Returns the active audit log file. Rotated files are in the same directory.
pub(super) fn file(layout: &ClusterLayout) -> PathBuf {
    dir(layout).join("calls.log")
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct AuditEvent {
    stage: String,
    verb: String,
    user: AuditUser,
    #[serde(default)]
    object_ref: ObjectRef,
    response_status: Option<ResponseStatus>,
    request_received_timestamp: String,
    #[serde(default)]
    annotations: AuditAnnotations,
}

#[derive(Default, Deserialize)]
struct AuditAnnotations {
    #[serde(default, rename = "authorization.k8s.io/decision")]
    decision: String,
}

#[derive(Deserialize)]
struct AuditUser {
    username: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ObjectRef {
    api_group: String,
    resource: String,
    subresource: String,
    namespace: String,
    name: String,
}

#[derive(Deserialize)]
struct ResponseStatus {
    code: u16,
}

/// Parses the calls in one file. An incomplete last line is still being written and is skipped.
fn read(text: &str) -> anyhow::Result<Vec<ApiCall>> {
    let whole = text.rsplit_once('\n').map_or("", |(whole, _)| whole);
    let mut calls = Vec::new();
    for line in whole.lines() {
        let event: AuditEvent =
            serde_json::from_str(line).with_context(|| format!("invalid audit event: {line}"))?;
        // A successful watch is logged both when it starts and when it ends.
        if event.verb == "watch" && event.stage == "ResponseComplete" {
            let begun = event
                .response_status
                .as_ref()
                .is_some_and(|status| status.code == 200);
            if begun {
                continue;
            }
        }
        calls.push(ApiCall {
            time: event.request_received_timestamp,
            user: event.user.username,
            verb: event.verb,
            group: event.object_ref.api_group,
            resource: event.object_ref.resource,
            subresource: event.object_ref.subresource,
            namespace: event.object_ref.namespace,
            name: event.object_ref.name,
            code: event.response_status.map_or(0, |status| status.code),
            is_forbidden: event.annotations.decision == "forbid",
        });
    }
    Ok(calls)
}

/// The permission to use one verb on one resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RbacGrant {
    /// The grantee, as `system:serviceaccount:<namespace>:<name>`.
    pub user: String,
    /// The name of the role.
    pub role: String,
    /// The namespace in which the grant applies, or `None` if it is cluster-wide.
    pub namespace: Option<String>,
    /// The API group, which is empty for the core group.
    pub group: String,
    /// The resource including its subresource, such as `pods/eviction`.
    pub resource: String,
    pub verb: String,
    /// The object names that the grant is limited to. An empty list allows all names.
    pub names: Vec<String>,
}

impl RbacGrant {
    /// Returns whether this grant permits the call. A server-side apply that creates an object uses
    /// both the patch and the create permission.
    #[must_use]
    pub fn covers(&self, call: &ApiCall) -> bool {
        let is_created = call.verb == "patch" && call.code == 201;
        let resource = self
            .resource
            .split_once('/')
            .unwrap_or((&self.resource, ""));
        self.user == call.user
            && self
                .namespace
                .as_ref()
                .is_none_or(|namespace| *namespace == call.namespace)
            && self.group == call.group
            && resource == (&call.resource, &call.subresource)
            && (self.verb == call.verb || (is_created && self.verb == "create"))
            && (self.names.is_empty() || self.names.contains(&call.name))
    }

    /// Formats the grant as `<role>: <verb> <resource>.<group>`, followed by ` in <namespace>` if
    /// it is namespaced.
    #[must_use]
    pub fn text(&self) -> String {
        let Self {
            role,
            group,
            resource,
            verb,
            ..
        } = self;
        let dot = if group.is_empty() { "" } else { "." };
        let place = self
            .namespace
            .as_ref()
            .map(|namespace| format!(" in {namespace}"));
        format!(
            "{role}: {verb} {resource}{dot}{group}{}",
            place.unwrap_or_default()
        )
    }
}

/// A Role, a `ClusterRole` or a binding of either.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RbacObject {
    kind: String,
    metadata: RbacMetadata,
    #[serde(default)]
    rules: Option<Vec<PolicyRule>>,
    role_ref: Option<RoleRef>,
    #[serde(default)]
    subjects: Vec<RbacSubject>,
}

#[derive(Deserialize)]
struct RbacMetadata {
    name: String,
    namespace: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct PolicyRule {
    api_groups: Vec<String>,
    resources: Vec<String>,
    verbs: Vec<String>,
    resource_names: Vec<String>,
}

#[derive(Deserialize)]
struct RoleRef {
    kind: String,
    name: String,
}

#[derive(Deserialize)]
struct RbacSubject {
    kind: String,
    name: String,
    namespace: Option<String>,
}

pub(super) fn collect_grants(all: &[RbacObject], namespace: &str) -> Vec<RbacGrant> {
    let mut grants = Vec::new();
    for binding in all {
        let Some(role_ref) = &binding.role_ref else {
            continue;
        };
        let is_bound_role = |role: &&RbacObject| {
            let is_in_scope =
                role.kind == "ClusterRole" || role.metadata.namespace == binding.metadata.namespace;
            role.kind == role_ref.kind && role.metadata.name == role_ref.name && is_in_scope
        };
        let rules = all
            .iter()
            .find(is_bound_role)
            .and_then(|role| role.rules.as_deref());
        for subject in &binding.subjects {
            if subject.kind != "ServiceAccount" || subject.namespace.as_deref() != Some(namespace) {
                continue;
            }
            let user = format!("system:serviceaccount:{namespace}:{}", subject.name);
            for rule in rules.unwrap_or_default() {
                let template = RbacGrant {
                    user: user.clone(),
                    role: role_ref.name.clone(),
                    namespace: binding.metadata.namespace.clone(),
                    group: String::new(),
                    resource: String::new(),
                    verb: String::new(),
                    names: rule.resource_names.clone(),
                };
                grants.extend(expand_rule(rule, &template));
            }
        }
    }
    grants
}

/// Expands a rule into one grant per group, resource and verb.
fn expand_rule(rule: &PolicyRule, template: &RbacGrant) -> Vec<RbacGrant> {
    let mut grants = Vec::new();
    for group in &rule.api_groups {
        for resource in &rule.resources {
            for verb in &rule.verbs {
                let group = group.clone();
                let resource = resource.clone();
                let verb = verb.clone();
                grants.push(RbacGrant {
                    group,
                    resource,
                    verb,
                    ..template.clone()
                });
            }
        }
    }
    grants
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn line(verb: &str, stage: &str, code: u16, object: &str) -> String {
        format!(
            r#"{{"kind":"Event","stage":"{stage}","verb":"{verb}","user":{{"username":"u"}},"objectRef":{object},"responseStatus":{{"metadata":{{}},"code":{code}}},"requestReceivedTimestamp":"2026-01-02T03:04:05.678901Z"}}"#
        )
    }

    fn call(verb: &str, group: &str, resource: &str, code: u16) -> ApiCall {
        ApiCall {
            time: "2026-01-02T03:04:05.678901Z".into(),
            user: "u".into(),
            verb: verb.into(),
            group: group.into(),
            resource: resource.into(),
            subresource: String::new(),
            namespace: String::new(),
            name: String::new(),
            code,
            is_forbidden: false,
        }
    }

    #[test]
    fn forbidden_is_derived_from_decision_not_status() {
        let plain = line("get", "ResponseComplete", 403, r#"{"resource":"pods"}"#);
        let decided = |decision: &str| {
            let more =
                format!(r#","annotations":{{"authorization.k8s.io/decision":"{decision}"}}}}"#);
            plain.strip_suffix('}').unwrap().to_owned() + &more
        };
        let text = [plain.clone(), decided("allow"), decided("forbid")].join("\n") + "\n";
        let forbidden: Vec<bool> = read(&text)
            .unwrap()
            .iter()
            .map(|call| call.is_forbidden)
            .collect();
        assert_eq!(forbidden, [false, false, true]);
    }

    #[test]
    fn allowed_and_denied_watches_count_once() {
        let pods = r#"{"resource":"pods"}"#;
        let text = [
            line("watch", "ResponseStarted", 200, pods),
            line("watch", "ResponseComplete", 200, pods),
            line("watch", "ResponseComplete", 403, pods),
        ]
        .join("\n")
            + "\n";
        let expected = vec![
            call("watch", "", "pods", 200),
            call("watch", "", "pods", 403),
        ];
        assert_eq!(read(&text).unwrap(), expected);
    }

    #[test]
    fn incomplete_last_line_is_skipped() {
        let text = line("get", "ResponseComplete", 200, r#"{"resource":"pods"}"#);
        assert_eq!(read(&text).unwrap(), vec![]);
        assert_eq!(
            read(&format!("{text}\n")).unwrap(),
            vec![call("get", "", "pods", 200)]
        );
        assert!(read("{}\n").is_err());
    }

    fn request(verb: &str, resource: &str, namespace: &str, name: &str, code: u16) -> ApiCall {
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        ApiCall {
            user: "system:serviceaccount:sys:op".into(),
            subresource: subresource.into(),
            namespace: namespace.into(),
            name: name.into(),
            ..call(verb, "", resource, code)
        }
    }

    fn grant(verb: &str, resource: &str, namespace: Option<&str>, names: &[&str]) -> RbacGrant {
        RbacGrant {
            user: "system:serviceaccount:sys:op".into(),
            role: "r".into(),
            namespace: namespace.map(Into::into),
            group: String::new(),
            resource: resource.into(),
            verb: verb.into(),
            names: names.iter().map(|name| (*name).to_owned()).collect(),
        }
    }

    #[test]
    fn grant_covers_only_exactly_matching_calls() {
        let evict = grant("create", "pods/eviction", Some("sys"), &["a"]);
        let good = request("create", "pods/eviction", "sys", "a", 201);
        assert!(evict.covers(&good));
        for bad in [
            request("get", "pods/eviction", "sys", "a", 200),
            request("create", "pods", "sys", "a", 201),
            request("create", "secrets/eviction", "sys", "a", 201),
            request("create", "pods/eviction", "shop", "a", 201),
            request("create", "pods/eviction", "sys", "b", 201),
            ApiCall {
                user: "system:serviceaccount:sys:other".into(),
                ..good.clone()
            },
            ApiCall {
                group: "apps".into(),
                ..good
            },
        ] {
            assert!(!evict.covers(&bad), "{bad:?}");
        }
        assert!(
            grant("get", "pods", None, &[]).covers(&request("get", "pods", "shop", "b", 404)),
            "a cluster-wide grant covers every namespace and name"
        );
    }

    #[test]
    fn namespaced_grant_names_its_namespace() {
        assert_eq!(grant("get", "pods", None, &[]).text(), "r: get pods");
        assert_eq!(
            grant("get", "pods", Some("sys"), &[]).text(),
            "r: get pods in sys"
        );
    }

    #[test]
    fn apply_uses_create_permission_only_when_creating() {
        let create = grant("create", "secrets", None, &[]);
        assert!(create.covers(&request("patch", "secrets", "sys", "a", 201)));
        assert!(!create.covers(&request("patch", "secrets", "sys", "a", 200)));
        assert!(
            grant("patch", "secrets", None, &[]).covers(&request("patch", "secrets", "", "", 201))
        );
    }

    #[test]
    fn grants_follow_binding_subjects_and_namespaces() {
        let rule = json!({"apiGroups": [""], "resources": ["pods", "secrets"], "verbs": ["get"]});
        let role = |kind: &str, namespace: Option<&str>| json!({"kind": kind, "metadata": {"name": "r", "namespace": namespace}, "rules": [rule]});
        let binding = |namespace: Option<&str>, kind: &str, subject: &str, of: &str| {
            json!({"kind": "Binding", "metadata": {"name": "b", "namespace": namespace},
            "roleRef": {"kind": kind, "name": "r"},
            "subjects": [{"kind": subject, "name": "op", "namespace": of}]})
        };
        let get = |objects: Vec<Value>| {
            let all = serde_json::from_value::<Vec<RbacObject>>(Value::Array(objects)).unwrap();
            collect_grants(&all, "sys")
        };
        let both = |namespace| {
            ["pods", "secrets"]
                .map(|resource| grant("get", resource, namespace, &[]))
                .to_vec()
        };
        let cluster = || role("ClusterRole", None);
        let account = "ServiceAccount";
        assert_eq!(
            get(vec![
                cluster(),
                binding(None, "ClusterRole", account, "sys")
            ]),
            both(None)
        );
        assert_eq!(
            get(vec![
                cluster(),
                binding(Some("a"), "ClusterRole", account, "sys")
            ]),
            both(Some("a"))
        );
        assert_eq!(
            get(vec![
                role("Role", Some("a")),
                binding(Some("a"), "Role", account, "sys")
            ]),
            both(Some("a"))
        );
        for (role, binding) in [
            (
                role("Role", Some("b")),
                binding(Some("a"), "Role", account, "sys"),
            ),
            (cluster(), binding(None, "ClusterRole", account, "other")),
            (cluster(), binding(None, "ClusterRole", "User", "sys")),
        ] {
            assert_eq!(get(vec![role, binding]), vec![]);
        }
    }
}
