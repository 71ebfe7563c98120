//! What the accounts of the system's namespace asked of the API server, by its audit log.
//!
//! Only their calls are written down: of everybody's, a run would leave gigabytes. Of each call
//! there is who, what and how it ended, and no content, so no Secret is in it.
//!
//! What the accounts of a namespace may ask of the API server, by the roles that are bound to them.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use serde::Deserialize;

use crate::cluster::layout::Layout;

/// Which calls are written down, and how much of each.
pub(super) const POLICY: &str = "\
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
  - level: Metadata
    userGroups: [\"system:serviceaccounts:pyramid-system\"]
  - level: None
";

/// A file of the log is closed at this size. A call takes less than a kilobyte. Unit: MiB.
pub(super) const FILE_SIZE: u32 = 64;
/// Closed files that are kept. With more, the oldest are gone, and a comparison is refused.
pub(super) const FILES_MAX: usize = 4;

/// One call of an account.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Call {
    /// When it came, `2026-01-02T03:04:05.678901Z`: all are equally long, so they compare as text.
    pub time: String,
    /// `system:serviceaccount:<namespace>:<name>`.
    pub user: String,
    /// As a rule of a role says it.
    pub verb: String,
    /// Empty for the core.
    pub group: String,
    /// Empty for paths that are no resource, such as `/version`.
    pub resource: String,
    /// Empty for the resource itself.
    pub subresource: String,
    /// Empty for all of them, and for what is in none.
    pub namespace: String,
    /// Empty for several objects.
    pub name: String,
    /// The status of HTTP.
    pub code: u16,
    /// No role let it pass. 403 alone says less: admission answers so too, as for a namespace that
    /// is being deleted.
    pub is_forbidden: bool,
}

impl Call {
    /// Whether it was to change something that is stored. Reviews are created and never stored, and
    /// a lease is written by whoever leads, all the time.
    #[must_use]
    pub fn is_write(&self) -> bool {
        let changes =
            ["create", "update", "patch", "delete", "deletecollection"].contains(&&*self.verb);
        let is_stored = !self.group.ends_with("authentication.k8s.io")
            && !self.group.ends_with("authorization.k8s.io");
        changes && is_stored && self.resource != "leases"
    }

    /// The resource as kubectl names it, `streams.pyramid.dev/status`; a path that is none is empty.
    #[must_use]
    pub fn kind(&self) -> String {
        let Self { resource, group, subresource, .. } = self;
        let before = |mark: &str, text: &str| match text {
            "" => String::new(),
            text => format!("{mark}{text}"),
        };
        format!("{resource}{}{}", before(".", group), before("/", subresource))
    }
}

/// The calls since the cluster was started, oldest first.
///
/// # Errors
/// The log cannot be read, or its begin is not kept any more.
pub(super) fn read_calls(layout: &Layout) -> anyhow::Result<Vec<Call>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder(layout)).context("read the folder of calls")? {
        files.push(entry?.path());
    }
    ensure!(files.len() <= FILES_MAX, "the first calls may be gone; start the cluster anew");
    let mut calls = Vec::new();
    for file in files {
        let text = fs::read_to_string(&file).with_context(|| format!("read {}", file.display()))?;
        calls.extend(read(&text).with_context(|| format!("read {}", file.display()))?);
    }
    calls.sort_unstable();
    Ok(calls)
}

/// The folder of the log's files.
fn folder(layout: &Layout) -> PathBuf {
    layout.logs().join("calls")
}

/// The file that is written. Closed ones lie beside it.
pub(super) fn file(layout: &Layout) -> PathBuf {
    folder(layout).join("calls.log")
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Event {
    stage: String,
    verb: String,
    user: User,
    #[serde(default)]
    object_ref: Object,
    response_status: Option<Status>,
    request_received_timestamp: String,
    #[serde(default)]
    annotations: Annotations,
}

#[derive(Default, Deserialize)]
struct Annotations {
    #[serde(default, rename = "authorization.k8s.io/decision")]
    decision: String,
}

#[derive(Deserialize)]
struct User {
    username: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Object {
    api_group: String,
    resource: String,
    subresource: String,
    namespace: String,
    name: String,
}

#[derive(Deserialize)]
struct Status {
    code: u16,
}

/// The calls of a file. One that is written this moment has no end of line yet, and is not read.
fn read(text: &str) -> anyhow::Result<Vec<Call>> {
    let whole = text.rsplit_once('\n').map_or("", |(whole, _)| whole);
    let mut calls = Vec::new();
    for line in whole.lines() {
        let event: Event =
            serde_json::from_str(line).with_context(|| format!("not an event: {line}"))?;
        // A watch that was let in is told when it begins, and once more when it ends.
        if event.verb == "watch" && event.stage == "ResponseComplete" {
            let begun = event.response_status.as_ref().is_some_and(|status| status.code == 200);
            if begun {
                continue;
            }
        }
        calls.push(Call {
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

/// One verb on one resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// `system:serviceaccount:<namespace>:<name>`.
    pub user: String,
    /// The name of the role.
    pub role: String,
    /// Where it holds; nothing: everywhere.
    pub namespace: Option<String>,
    /// Empty for the core.
    pub group: String,
    /// With the subresource, `pods/eviction`.
    pub resource: String,
    pub verb: String,
    /// The names of the objects; empty: all.
    pub names: Vec<String>,
}

impl Grant {
    /// Whether this lets the call pass. An apply of what is not there creates, too, and needs the
    /// right for both.
    #[must_use]
    pub fn covers(&self, call: &Call) -> bool {
        let is_created = call.verb == "patch" && call.code == 201;
        let resource = self.resource.split_once('/').unwrap_or((&self.resource, ""));
        self.user == call.user
            && self.namespace.as_ref().is_none_or(|namespace| *namespace == call.namespace)
            && self.group == call.group
            && resource == (&call.resource, &call.subresource)
            && (self.verb == call.verb || (is_created && self.verb == "create"))
            && (self.names.is_empty() || self.names.contains(&call.name))
    }

    /// `<role>: <verb> <resource>.<group>`, and ` in <namespace>` if it holds in one alone.
    #[must_use]
    pub fn text(&self) -> String {
        let Self { role, group, resource, verb, .. } = self;
        let dot = if group.is_empty() { "" } else { "." };
        let place = self.namespace.as_ref().map(|namespace| format!(" in {namespace}"));
        format!("{role}: {verb} {resource}{dot}{group}{}", place.unwrap_or_default())
    }
}

/// A role or a binding.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Access {
    kind: String,
    metadata: Metadata,
    #[serde(default)]
    rules: Option<Vec<Rule>>,
    role_ref: Option<Reference>,
    #[serde(default)]
    subjects: Vec<Subject>,
}

#[derive(Deserialize)]
struct Metadata {
    name: String,
    namespace: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Rule {
    api_groups: Vec<String>,
    resources: Vec<String>,
    verbs: Vec<String>,
    resource_names: Vec<String>,
}

#[derive(Deserialize)]
struct Reference {
    kind: String,
    name: String,
}

#[derive(Deserialize)]
struct Subject {
    kind: String,
    name: String,
    namespace: Option<String>,
}

pub(super) fn granted(all: &[Access], namespace: &str) -> Vec<Grant> {
    let mut grants = Vec::new();
    for binding in all {
        let Some(role_ref) = &binding.role_ref else { continue };
        let is_its = |role: &&Access| {
            let is_there =
                role.kind == "ClusterRole" || role.metadata.namespace == binding.metadata.namespace;
            role.kind == role_ref.kind && role.metadata.name == role_ref.name && is_there
        };
        let rules = all.iter().find(is_its).and_then(|role| role.rules.as_deref());
        for subject in &binding.subjects {
            if subject.kind != "ServiceAccount" || subject.namespace.as_deref() != Some(namespace) {
                continue;
            }
            let user = format!("system:serviceaccount:{namespace}:{}", subject.name);
            for rule in rules.unwrap_or_default() {
                let template = Grant {
                    user: user.clone(),
                    role: role_ref.name.clone(),
                    namespace: binding.metadata.namespace.clone(),
                    group: String::new(),
                    resource: String::new(),
                    verb: String::new(),
                    names: rule.resource_names.clone(),
                };
                grants.extend(each(rule, &template));
            }
        }
    }
    grants
}

/// One grant for each group, resource and verb of a rule.
fn each(rule: &Rule, template: &Grant) -> Vec<Grant> {
    let mut grants = Vec::new();
    for group in &rule.api_groups {
        for resource in &rule.resources {
            for verb in &rule.verbs {
                let (group, resource, verb) = (group.clone(), resource.clone(), verb.clone());
                grants.push(Grant { group, resource, verb, ..template.clone() });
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

    fn call(verb: &str, group: &str, resource: &str, code: u16) -> Call {
        Call {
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
    fn who_was_forbidden_is_told_by_the_decision_and_not_by_the_code() {
        let plain = line("get", "ResponseComplete", 403, r#"{"resource":"pods"}"#);
        let decided = |decision: &str| {
            let more =
                format!(r#","annotations":{{"authorization.k8s.io/decision":"{decision}"}}}}"#);
            plain.strip_suffix('}').unwrap().to_owned() + &more
        };
        let text = [plain.clone(), decided("allow"), decided("forbid")].join("\n") + "\n";
        let forbidden: Vec<bool> =
            read(&text).unwrap().iter().map(|call| call.is_forbidden).collect();
        assert_eq!(forbidden, [false, false, true]);
    }

    #[test]
    fn a_kind_is_told_as_kubectl_names_it() {
        let status =
            Call { subresource: "status".into(), ..call("patch", "pyramid.dev", "streams", 200) };
        assert_eq!(status.kind(), "streams.pyramid.dev/status");
        assert_eq!(call("get", "", "pods", 200).kind(), "pods");
    }

    #[test]
    fn a_watch_counts_once_and_a_refused_one_too() {
        let pods = r#"{"resource":"pods"}"#;
        let text = [
            line("watch", "ResponseStarted", 200, pods),
            line("watch", "ResponseComplete", 200, pods),
            line("watch", "ResponseComplete", 403, pods),
        ]
        .join("\n")
            + "\n";
        let expected = vec![call("watch", "", "pods", 200), call("watch", "", "pods", 403)];
        assert_eq!(read(&text).unwrap(), expected);
    }

    #[test]
    fn a_line_that_is_not_whole_is_not_read_and_a_whole_one_is() {
        let text = line("get", "ResponseComplete", 200, r#"{"resource":"pods"}"#);
        assert_eq!(read(&text).unwrap(), vec![]);
        assert_eq!(read(&format!("{text}\n")).unwrap(), vec![call("get", "", "pods", 200)]);
        assert!(read("{}\n").is_err());
    }

    #[test]
    fn writes_change_what_is_stored_and_are_not_the_lease() {
        assert!(call("patch", "apps", "statefulsets", 200).is_write());
        assert!(!call("get", "apps", "statefulsets", 200).is_write());
        assert!(!call("create", "authentication.k8s.io", "tokenreviews", 201).is_write());
        assert!(!call("update", "coordination.k8s.io", "leases", 200).is_write());
        assert!(call("update", "coordination.k8s.io", "others", 200).is_write());
    }

    fn request(verb: &str, resource: &str, namespace: &str, name: &str, code: u16) -> Call {
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        Call {
            time: String::new(),
            user: "system:serviceaccount:sys:op".into(),
            verb: verb.into(),
            group: String::new(),
            resource: resource.into(),
            subresource: subresource.into(),
            namespace: namespace.into(),
            name: name.into(),
            code,
            is_forbidden: false,
        }
    }

    fn grant(verb: &str, resource: &str, namespace: Option<&str>, names: &[&str]) -> Grant {
        Grant {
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
    fn a_grant_covers_its_own_calls_and_none_that_differ_in_one_thing() {
        let evict = grant("create", "pods/eviction", Some("sys"), &["a"]);
        let good = request("create", "pods/eviction", "sys", "a", 201);
        assert!(evict.covers(&good));
        for bad in [
            request("get", "pods/eviction", "sys", "a", 200),
            request("create", "pods", "sys", "a", 201),
            request("create", "secrets/eviction", "sys", "a", 201),
            request("create", "pods/eviction", "shop", "a", 201),
            request("create", "pods/eviction", "sys", "b", 201),
            Call { user: "system:serviceaccount:sys:other".into(), ..good.clone() },
            Call { group: "apps".into(), ..good },
        ] {
            assert!(!evict.covers(&bad), "{bad:?}");
        }
        assert!(
            grant("get", "pods", None, &[]).covers(&request("get", "pods", "shop", "b", 404)),
            "everywhere and by any name"
        );
    }

    #[test]
    fn a_grant_says_where_it_holds_if_not_everywhere() {
        assert_eq!(grant("get", "pods", None, &[]).text(), "r: get pods");
        assert_eq!(grant("get", "pods", Some("sys"), &[]).text(), "r: get pods in sys");
    }

    #[test]
    fn an_apply_needs_the_right_to_create_only_if_it_made_something() {
        let create = grant("create", "secrets", None, &[]);
        assert!(create.covers(&request("patch", "secrets", "sys", "a", 201)));
        assert!(!create.covers(&request("patch", "secrets", "sys", "a", 200)));
        assert!(
            grant("patch", "secrets", None, &[]).covers(&request("patch", "secrets", "", "", 201))
        );
    }

    #[test]
    fn only_what_is_bound_to_an_account_of_the_namespace_counts_and_where_it_is_bound() {
        let rule = json!({"apiGroups": [""], "resources": ["pods", "secrets"], "verbs": ["get"]});
        let role = |kind: &str, namespace: Option<&str>| json!({"kind": kind, "metadata": {"name": "r", "namespace": namespace}, "rules": [rule]});
        let binding = |namespace: Option<&str>, kind: &str, subject: &str, of: &str| {
            json!({"kind": "Binding", "metadata": {"name": "b", "namespace": namespace},
            "roleRef": {"kind": kind, "name": "r"},
            "subjects": [{"kind": subject, "name": "op", "namespace": of}]})
        };
        let get = |objects: Vec<Value>| {
            let all = serde_json::from_value::<Vec<Access>>(Value::Array(objects)).unwrap();
            granted(&all, "sys")
        };
        let both = |namespace| {
            ["pods", "secrets"].map(|resource| grant("get", resource, namespace, &[])).to_vec()
        };
        let cluster = || role("ClusterRole", None);
        let account = "ServiceAccount";
        assert_eq!(get(vec![cluster(), binding(None, "ClusterRole", account, "sys")]), both(None));
        assert_eq!(
            get(vec![cluster(), binding(Some("a"), "ClusterRole", account, "sys")]),
            both(Some("a"))
        );
        assert_eq!(
            get(vec![role("Role", Some("a")), binding(Some("a"), "Role", account, "sys")]),
            both(Some("a"))
        );
        for (role, binding) in [
            (role("Role", Some("b")), binding(Some("a"), "Role", account, "sys")),
            (cluster(), binding(None, "ClusterRole", account, "other")),
            (cluster(), binding(None, "ClusterRole", "User", "sys")),
        ] {
            assert_eq!(get(vec![role, binding]), vec![]);
        }
    }
}
