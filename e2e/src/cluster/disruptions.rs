//! Finds the evictions, restarts and OOM kills that no test has caused.
//!
//! Kubernetes replaces such Pods and Pyramid resumes, so a test that only counts records passes.
//! Evictions through the API do not count, because drains and rolling updates request them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use serde_json::{Value, json};

/// The arguments of `kubectl get` for the objects that show disruptions. If an evicted Pod exits
/// with 0, it can end as `Succeeded`, and only an event shows the eviction.
pub(super) const SOURCES: [&[&str]; 2] = [
    &["pods", "--all-namespaces"],
    &[
        "events",
        "--all-namespaces",
        "--field-selector=reason=Evicted",
    ],
];

/// The exit code of a container that the kubelet has tried to start in a dead sandbox.
const START_ERROR: u64 = 128;

/// Lets some Pods crash until it is dropped. A Pod that has crashed by then may continue to.
#[derive(Debug)]
#[must_use = "crashes are only expected until this is dropped"]
pub struct ExpectedCrashes {
    _prefix: Arc<str>,
}

/// The disruptions of all Pods of a cluster.
#[derive(Debug, Default)]
pub(super) struct DisruptionLog {
    /// The restart count that the kills of the tests explain, by Pod uid and container name.
    restarts_max: BTreeMap<[String; 2], u64>,
    /// The uids of the Pods that have crashed as expected.
    crashing: BTreeSet<String>,
    /// The prefixes of `namespace/name` of the Pods that are expected to crash.
    expected: Vec<Weak<str>>,
    /// The uid and the summary of each disruption, because a Pod's status keeps showing it.
    observed: BTreeSet<(String, String)>,
    unreported: Vec<String>,
}

impl DisruptionLog {
    pub(super) fn expect_kill(&mut self, pod: &Value) {
        for container in container_statuses(pod) {
            let restarts_max = self
                .restarts_max
                .entry(container_key(pod, container))
                .or_default();
            // The status may not show the previous kill yet.
            *restarts_max = restart_count(container).max(*restarts_max) + 1;
        }
    }

    pub(super) fn expect_crashes(&mut self, namespace: &str, prefix: &str) -> ExpectedCrashes {
        let prefix = Arc::from(format!("{namespace}/{prefix}"));
        self.expected.push(Arc::downgrade(&prefix));
        ExpectedCrashes { _prefix: prefix }
    }

    /// Returns the unexpected disruptions since the previous call.
    pub(super) fn take_unreported(&mut self) -> Vec<String> {
        std::mem::take(&mut self.unreported)
    }

    /// Records what this version of an object from [`SOURCES`] shows.
    pub(super) fn observe(&mut self, object: &Value) {
        match object.get("involvedObject") {
            Some(reference) => {
                let pod = json!({"metadata": reference});
                self.record(&pod, "was evicted".to_owned(), text(object, "/message"));
            }
            None => self.observe_pod(object),
        }
    }

    fn observe_pod(&mut self, pod: &Value) {
        if let Some(cause) = eviction(pod) {
            self.record(pod, "was evicted".to_owned(), cause);
        }
        for container in container_statuses(pod) {
            let name = text(container, "/name");
            let reasons = ["/state/terminated/reason", "/lastState/terminated/reason"];
            let exit = container
                .pointer("/lastState/terminated")
                .unwrap_or(&Value::Null);
            if reasons
                .iter()
                .any(|reason| text(container, reason) == "OOMKilled")
            {
                self.record(pod, format!("ran out of memory in {name}"), "OOMKilled");
            } else if restart_count(container) > 0 && !self.accept_restart(pod, container, exit) {
                self.record(pod, format!("restarted {name}"), &exit.to_string());
            }
        }
    }

    /// Returns whether a test has caused this exit, and remembers a Pod that crashes as expected.
    fn accept_restart(&mut self, pod: &Value, container: &Value, exit: &Value) -> bool {
        let uid = text(pod, "/metadata/uid");
        let name = full_name(pod);
        if self
            .expected
            .iter()
            .filter_map(Weak::upgrade)
            .any(|prefix| name.starts_with(&*prefix))
        {
            self.crashing.insert(uid.to_owned());
        }
        let is_kill = self
            .restarts_max
            .get(&container_key(pod, container))
            .is_some_and(|max| restart_count(container) <= *max || exit["exitCode"] == START_ERROR);
        // The kubelet counts a restart if it cannot find a container of a deleted Pod.
        let is_deleted = pod.pointer("/metadata/deletionTimestamp").is_some();
        is_deleted || self.crashing.contains(uid) || is_kill
    }

    fn record(&mut self, pod: &Value, summary: String, cause: &str) {
        let line = format!("{} {summary}: {cause}", full_name(pod));
        if self
            .observed
            .insert((text(pod, "/metadata/uid").to_owned(), summary))
        {
            self.unreported.push(line);
        }
    }
}

/// Returns why the kubelet, the scheduler or a taint has evicted the Pod.
fn eviction(pod: &Value) -> Option<&str> {
    if text(pod, "/status/reason") == "Evicted" {
        return Some(text(pod, "/status/message"));
    }
    let reasons = [
        "PreemptionByScheduler",
        "DeletionByTaintManager",
        "TerminationByKubelet",
    ];
    let mut conditions = elements(pod, "/status/conditions");
    let condition = conditions.find(|condition| reasons.contains(&text(condition, "/reason")))?;
    Some(text(condition, "/message"))
}

pub(super) fn container_statuses(pod: &Value) -> impl Iterator<Item = &Value> {
    elements(pod, "/status/initContainerStatuses").chain(elements(pod, "/status/containerStatuses"))
}

fn container_key(pod: &Value, container: &Value) -> [String; 2] {
    [text(pod, "/metadata/uid"), text(container, "/name")].map(str::to_owned)
}

fn restart_count(container: &Value) -> u64 {
    container["restartCount"].as_u64().unwrap_or(0)
}

fn full_name(pod: &Value) -> String {
    format!(
        "{}/{}",
        text(pod, "/metadata/namespace"),
        text(pod, "/metadata/name")
    )
}

fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object
        .pointer(pointer)
        .and_then(Value::as_str)
        .unwrap_or_default()
}

pub(super) fn elements<'a>(object: &'a Value, pointer: &str) -> std::slice::Iter<'a, Value> {
    object
        .pointer(pointer)
        .and_then(Value::as_array)
        .map_or(&[][..], Vec::as_slice)
        .iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn restarted(uid: &str, count: u64, exit: &Value) -> Value {
        let pusher =
            json!({"name": "pusher", "restartCount": count, "lastState": {"terminated": exit}});
        json!({
            "metadata": {"namespace": "shop", "name": "app-0", "uid": uid},
            "status": {"initContainerStatuses": [pusher]},
        })
    }

    fn observe(log: &mut DisruptionLog, pod: &Value) -> String {
        log.observe(pod);
        log.take_unreported().join("\n")
    }

    #[test]
    fn kill_explains_one_restart_and_no_oom_kill() {
        let log = &mut DisruptionLog::default();
        let killed = restarted("a", 1, &json!({"exitCode": 137}));
        log.expect_kill(&restarted("a", 0, &Value::Null));
        assert_eq!(observe(log, &killed), "");
        let crashed = restarted("a", 2, &json!({"exitCode": 1}));
        assert_eq!(
            observe(log, &crashed),
            r#"shop/app-0 restarted pusher: {"exitCode":1}"#
        );
        assert_eq!(observe(log, &crashed), "");
        let full = restarted("a", 1, &json!({"exitCode": 137, "reason": "OOMKilled"}));
        assert_eq!(
            observe(log, &full),
            "shop/app-0 ran out of memory in pusher: OOMKilled"
        );
    }

    #[test]
    fn expected_crashes_do_not_cover_a_later_pod() {
        let log = &mut DisruptionLog::default();
        let exit = json!({"exitCode": 1});
        let expected = log.expect_crashes("shop", "app");
        assert_eq!(observe(log, &restarted("a", 1, &exit)), "");
        drop(expected);
        assert_eq!(observe(log, &restarted("a", 2, &exit)), "");
        assert_ne!(observe(log, &restarted("b", 1, &exit)), "");
    }
}
