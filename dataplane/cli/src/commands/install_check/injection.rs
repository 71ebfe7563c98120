//! Checks that a Pod with a pusher can start, by creating Pods in dry-run mode. That exercises the
//! webhook, and the namespace's quotas, `LimitRange`s and policies.
//!
//! The Pods are those of the workloads that request a pusher, because their annotations can size it.
//! A namespace without such a workload gets a test Pod. If a Pod is refused, the same Pod without a
//! pusher shows whether the pusher is the cause.

use std::collections::BTreeMap;

use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::{ApiResource, DynamicObject, PostParams};
use pyramid_crds::annotation::{APPEND, PUSHER_CPU_LIMIT, PUSHER_CPU_REQUEST};
use pyramid_crds::dry_run;
use serde_json::{Value, json};

use super::workloads::Workload;
use super::{
    CheckFinding, CheckStatus, InstallChecker, OPERATOR_DEPLOYMENT, PUSHER_CONTAINER,
    upgrade_command,
};
use crate::cluster::api_error_text;

pub(super) const CHECK_NAME: &str = "webhook";

/// The webhook name, as it appears in API server errors.
const WEBHOOK_NAME: &str = "inject.pyramid.dev";
/// The name of the MutatingWebhookConfiguration.
const WEBHOOK_CONFIGURATION: &str = "pyramid-sidecar-injector";
/// The admission policy that rejects annotated Pods if the webhook was not called.
const ADMISSION_POLICY: &str = "pyramid-pusher-present";
const POD_NAME: &str = "pyramid-install-check";
/// The stream of a test Pod, which does not have to exist.
const STREAM_NAME: &str = "orders";
/// How many workloads without a pusher are tried as test Pods.
const BORROWED_PODS_MAX: usize = 5;

/// What happens to a Pod that requests a pusher. A text is the error of the API server.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Admission {
    Injected,
    NotInjected,
    WebhookNotCalled,
    WebhookFailed(String),
    /// The webhook refuses this Pod, for example because of an invalid annotation.
    Invalid(String),
    QuotaExceeded(String),
    PusherRefused(String),
    /// The Pod is refused without a pusher too, or the request has failed.
    Unknown(String),
}

impl Admission {
    /// Returns [`Self::Unknown`] if the error alone does not show the cause.
    fn from_error(error: String) -> Self {
        if error.contains(ADMISSION_POLICY) {
            Self::WebhookNotCalled
        } else if error.contains(&format!("\"{WEBHOOK_NAME}\" denied the request")) {
            Self::Invalid(error)
        } else if error.contains(WEBHOOK_NAME) {
            Self::WebhookFailed(error)
        } else if is_quota_exceeded(&error) {
            Self::QuotaExceeded(error)
        } else if error.contains(PUSHER_CONTAINER) {
            Self::PusherRefused(error)
        } else {
            Self::Unknown(error)
        }
    }
}

/// The API server checks this last, so such a Pod has passed all other rules.
fn is_quota_exceeded(error: &str) -> bool {
    error.contains("exceeded quota: ")
}

impl InstallChecker {
    /// Fails unless a test Pod gets a pusher in `namespace`.
    pub(super) async fn require_injection(&self, namespace: &str) -> Vec<CheckFinding> {
        let mut findings = self.check_injection(namespace, &[]).await;
        for finding in &mut findings {
            if matches!(finding.state, CheckStatus::Info | CheckStatus::Skipped) {
                finding.state = CheckStatus::Failed;
                finding.fix = Some(format!("kubectl describe namespace {namespace}"));
            }
        }
        findings
    }

    /// Returns one finding for each outcome, however many of the namespace's workloads have it.
    pub(super) async fn check_injection(
        &self,
        namespace: &str,
        workloads: &[Workload],
    ) -> Vec<CheckFinding> {
        let mut outcomes = BTreeMap::<_, Vec<&str>>::new();
        for workload in workloads.iter().filter(|it| it.requests_pusher()) {
            if let Some(pod) = next_pod(workload) {
                let admission = self.admit(namespace, pod).await;
                outcomes.entry(admission).or_default().push(&workload.name);
            }
        }
        if outcomes.is_empty() {
            outcomes.insert(self.admit_test_pod(namespace, workloads).await, Vec::new());
        }
        let system = &self.system_namespace;
        let mut findings = Vec::new();
        for (admission, names) in outcomes {
            let is_missing = admission == Admission::NotInjected && self.is_webhook_missing().await;
            findings.push(if is_missing {
                let message =
                    "pushers are not injected: the MutatingWebhookConfiguration is missing";
                let fix = upgrade_command(system, "injector.enabled=true");
                CheckFinding::failed(CHECK_NAME, message, fix)
            } else {
                finding(&admission, &names, namespace, system)
            });
        }
        findings
    }

    /// Tries test Pods until one shows what happens to a pusher.
    async fn admit_test_pod(&self, namespace: &str, workloads: &[Workload]) -> Admission {
        let first = self.admit(namespace, made_up_pod()).await;
        if !matches!(first, Admission::Unknown(_)) {
            return first;
        }
        // A LimitRange gives fitting resources to a container that has none.
        let mut unsized_pod = made_up_pod();
        if let Some(resources) = unsized_pod.data.pointer_mut("/spec/containers/0/resources") {
            *resources = json!({});
        }
        // A policy for images or labels admits the Pods of the namespace's own workloads.
        let borrowed = workloads.iter().filter(|it| !it.opts_out());
        let borrowed = borrowed.filter_map(next_pod).take(BORROWED_PODS_MAX);
        for mut pod in [unsized_pod].into_iter().chain(borrowed) {
            let annotations = pod.metadata.annotations.get_or_insert_default();
            annotations.insert(APPEND.to_owned(), STREAM_NAME.to_owned());
            let admission = self.admit(namespace, pod).await;
            if !matches!(admission, Admission::Unknown(_) | Admission::Invalid(_)) {
                return admission;
            }
        }
        first
    }

    async fn admit(&self, namespace: &str, mut pod: DynamicObject) -> Admission {
        let pods = self.cluster.untyped_api::<Pod>(namespace);
        let params = PostParams {
            dry_run: true,
            ..PostParams::default()
        };
        let error = match pods.create(&params, &pod).await {
            Ok(created) if has_pusher(&created) => return Admission::Injected,
            Ok(_) => return Admission::NotInjected,
            Err(kube::Error::Api(status)) => {
                let admission = Admission::from_error(status.message);
                let Admission::Unknown(error) = admission else {
                    return admission;
                };
                error
            }
            Err(error) => return Admission::Unknown(api_error_text(&self.cluster, &error)),
        };
        let annotations = pod.metadata.annotations.get_or_insert_default();
        annotations.retain(|name, _| !name.starts_with("pyramid.dev/"));
        match pods.create(&params, &pod).await {
            Err(plain) if !is_quota_exceeded(&api_error_text(&self.cluster, &plain)) => {
                Admission::Unknown(error)
            }
            _ => Admission::PusherRefused(error),
        }
    }

    /// Returns whether the webhook is known to be unregistered. Returns `false` on an API error.
    async fn is_webhook_missing(&self) -> bool {
        let kind = ApiResource::erase::<MutatingWebhookConfiguration>(&());
        let api = Api::<DynamicObject>::all_with(self.cluster.client.clone(), &kind);
        matches!(api.get_opt(WEBHOOK_CONFIGURATION).await, Ok(None))
    }
}

/// Describes what happens to the Pods of these workloads, or without any, to a test Pod.
fn finding(
    admission: &Admission,
    workloads: &[&str],
    namespace: &str,
    system: &str,
) -> CheckFinding {
    let pod = match workloads {
        [] => "a test Pod".to_owned(),
        [name] => format!("a new Pod of {name}"),
        [name, more @ ..] => format!("a new Pod of {name} and of {} more", more.len()),
    };
    let failed = |message: String, fix: String| CheckFinding::failed(CHECK_NAME, message, fix);
    let describe = |what: &str| format!("kubectl describe {what} --namespace {namespace}");
    match admission {
        Admission::Injected => {
            let message =
                format!("pushers are injected in namespace {namespace}, which admits {pod}");
            CheckFinding::ok(CHECK_NAME, message)
        }
        Admission::WebhookNotCalled => failed(
            "the API server does not call the webhook".to_owned(),
            upgrade_command(system, "injector.enabled=true"),
        ),
        Admission::WebhookFailed(error) => failed(
            format!("Pods that request a pusher are rejected: {error}"),
            format!(
                "kubectl rollout restart deployment/{OPERATOR_DEPLOYMENT} --namespace {system}"
            ),
        ),
        _ if namespace == system => {
            let message = format!(
                "pushers are not injected in {namespace}, the operator's namespace; check the \
                 namespace of each application too"
            );
            CheckFinding::skipped(CHECK_NAME, message)
        }
        Admission::NotInjected => {
            let causes = "it is excluded by a label or the chart values, or the operator did not \
                          respond and injector.failurePolicy admits Pods anyway";
            failed(
                format!("{pod} gets no pusher in namespace {namespace}: {causes}"),
                format!("kubectl describe namespace {namespace}"),
            )
        }
        Admission::Invalid(error) => {
            let name = workloads.first().map_or("pod", |name| *name);
            failed(
                format!("{pod} is refused: {error}"),
                describe(&name.to_lowercase()),
            )
        }
        Admission::QuotaExceeded(error) => failed(
            format!("{pod} does not fit into a quota: {error}"),
            describe("quota"),
        ),
        Admission::PusherRefused(error) => {
            let (remedy, fix) = if error.contains("must specify limits.cpu") {
                (
                    // A limit without a request would also become the request.
                    format!(
                        "set the annotations {PUSHER_CPU_LIMIT}: 500m and {PUSHER_CPU_REQUEST}: 20m \
                         in the Pod template, or a limit for all pushers"
                    ),
                    upgrade_command(system, "pusher.resources.limits.cpu=500m"),
                )
            } else {
                (
                    "fit the pusher to that rule with the chart values under pusher, or the \
                     annotations pyramid.dev/pusher-{cpu,memory}-{request,limit}, or exempt the \
                     container from the rule"
                        .to_owned(),
                    describe("quota,limitrange"),
                )
            };
            failed(
                format!("{pod} is refused because of its pusher: {error}; {remedy}"),
                fix,
            )
        }
        Admission::Unknown(error) => {
            let message = format!("{pod} cannot be created, even without a pusher: {error}");
            CheckFinding::skipped(CHECK_NAME, message)
        }
    }
}

fn made_up_pod() -> DynamicObject {
    serde_json::from_value(dry_run::pod(POD_NAME, STREAM_NAME)).expect("a Pod is an object")
}

/// Returns the Pod that a workload would create next.
fn next_pod(workload: &Workload) -> Option<DynamicObject> {
    let Workload { metadata, spec, .. } = workload;
    let metadata = json!({
        "name": POD_NAME,
        "labels": metadata.get("labels"),
        "annotations": metadata.get("annotations"),
    });
    let spec = spec.as_ref()?;
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
    serde_json::from_value(pod).ok()
}

fn has_pusher(pod: &DynamicObject) -> bool {
    let containers = pod
        .data
        .pointer("/spec/initContainers")
        .and_then(Value::as_array);
    containers.into_iter().flatten().any(|container| {
        container
            .get("name")
            .is_some_and(|name| name == PUSHER_CONTAINER)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn made_up_pod_is_valid_and_requests_a_pusher() {
        let pod = made_up_pod();
        let annotations = pod.metadata.annotations.as_ref().unwrap();
        assert_eq!(annotations["pyramid.dev/append"], "orders");
        assert!(!has_pusher(&pod));
        // The round trip would drop any field that a Pod does not have.
        let read: Pod = pod.clone().try_parse().unwrap();
        let read = serde_json::to_value(read).unwrap();
        let sent = serde_json::to_value(pod).unwrap();
        assert_eq!(read, sent);
    }

    #[test]
    fn only_an_injected_pod_passes() {
        use CheckStatus::{Failed, Ok, Skipped};
        let error = || "why".to_owned();
        // The states are for a test Pod, for a workload, and for the operator's namespace.
        for (admission, expected) in [
            (Admission::Injected, [Ok; 3]),
            (Admission::NotInjected, [Failed, Failed, Skipped]),
            (Admission::WebhookNotCalled, [Failed; 3]),
            (Admission::WebhookFailed(error()), [Failed; 3]),
            (Admission::Invalid(error()), [Failed, Failed, Skipped]),
            (Admission::QuotaExceeded(error()), [Failed, Failed, Skipped]),
            (Admission::PusherRefused(error()), [Failed, Failed, Skipped]),
            (Admission::Unknown(error()), [Skipped; 3]),
        ] {
            let cases = [(&[][..], "shop"), (&["Job a"], "shop"), (&[], "system")];
            let states = cases.map(|(names, it)| finding(&admission, names, it, "system").state);
            assert_eq!(states, expected, "{admission:?}");
        }
    }
}
