//! The pod audit reports Pods that request a pusher but have none, and Pods that reference a
//! missing Subscription.
//!
//! The webhook either injects or refuses every Pod that requests a pusher, so a Pod without one was
//! created before the installation or while the webhook was not configured. A Pod with a missing
//! Subscription is admitted with a warning, which is lost if a controller created the Pod.
//!
//! The audit only watches Pod metadata, because injection leaves an annotation. Pods without
//! Pyramid annotations are not tracked.
//!
//! The audit deliberately does not repair anything: a Pod that is deleted while injection is broken
//! would be recreated without a pusher.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use k8s_openapi::api::core::v1::{Namespace, ObjectReference, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Api;
use kube::core::PartialObjectMeta;
use kube::runtime::WatchStreamExt as _;
use kube::runtime::events::EventType;
use kube::runtime::reflector::ObjectRef;
use kube::runtime::watcher;
use kube::runtime::watcher::Event;
use pyramid_crds::Subscription;
use pyramid_crds::annotation::{APPEND, FALSE, INJECT, INJECTED_BY, SUBSCRIPTIONS};
use pyramid_crds::label::{DISABLED, INJECTION};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::kubernetes::{DNS_SUBDOMAIN_LEN_MAX, watch_backoff, watch_config};
use crate::webhook::inject::SUBSCRIPTIONS_MAX;
use crate::webhook::subscriptions::{SubscriptionAccess, SubscriptionLookup};

/// The interval between audit passes.
const AUDIT_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of findings reported per pass. The rest wait for the next pass.
const FINDINGS_MAX: usize = 20;
/// The system namespaces that the webhook skips. It also skips the operator's namespace and the
/// chart's `injector.excludedNamespaces`.
const SYSTEM_NAMESPACES: [&str; 2] = ["kube-system", "kube-node-lease"];

/// Runs the audit until `shutdown`. The `subscriptions` cache must already be synced.
pub(crate) async fn run(
    context: Arc<Context>,
    subscriptions: Arc<dyn SubscriptionLookup>,
    shutdown: CancellationToken,
) {
    // The gauge is reset afterwards because the next leader takes over counting.
    shutdown.run_until_cancelled(audit(&context, &*subscriptions).boxed()).await;
    context.metrics.pods_missing_sidecar.set(0);
}

async fn audit(context: &Context, subscriptions: &dyn SubscriptionLookup) {
    // A finished Pod no longer needs a pusher.
    let running = watch_config().fields("status.phase!=Succeeded,status.phase!=Failed");
    let disabled = watch_config().labels(&format!("{INJECTION}={DISABLED}"));
    let api = Api::<PartialObjectMeta<Pod>>::all(context.client.clone());
    let mut pod_events = pin!(watcher(api, running).backoff(watch_backoff()));
    let api = Api::<PartialObjectMeta<Namespace>>::all(context.client.clone());
    let mut namespace_events = pin!(watcher(api, disabled).backoff(watch_backoff()));
    let by_chart = context.settings.excluded_namespaces.iter().map(String::as_str);
    let excluded =
        SYSTEM_NAMESPACES.into_iter().chain([context.namespace.as_str()]).chain(by_chart);
    let mut namespaces = ExcludedNamespaces::new(excluded.map(str::to_owned));
    let mut pods = PodTracker::default();
    let mut period = tokio::time::interval(AUDIT_INTERVAL);
    period.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            _ = period.tick() => {
                if pods.is_synced && namespaces.is_synced {
                    context.metrics.pods_missing_sidecar.set(pods.missing_sidecar(&namespaces));
                    let now = Instant::now();
                    for finding in pods.findings(&namespaces, subscriptions, now, FINDINGS_MAX) {
                        publish(context, &finding).await;
                    }
                }
            }
            Some(event) = pod_events.next() => match event {
                Ok(event) => pods.apply(event, Instant::now()),
                Err(error) => log_watch_error("pods", &error),
            },
            Some(event) = namespace_events.next() => match event {
                Ok(event) => namespaces.apply(event),
                Err(error) => log_watch_error("namespaces", &error),
            },
        }
    }
}

fn log_watch_error(what: &str, error: &watcher::Error) {
    let error = error as &dyn std::error::Error;
    tracing::warn!(what, error, "pod audit watch failed, retrying");
}

/// Publishes an event on the Pod and on its controller. The gauge still counts the Pod if an event
/// is lost.
async fn publish(context: &Context, finding: &AuditFinding) {
    for object in finding.objects() {
        let (reason, related) = (finding.reason(), finding.related());
        context.publish_event(object, related, EventType::Warning, reason, finding.note()).await;
    }
}

/// The grace period for a missing Subscription. A Pod and its Subscription are often created
/// together, in either order.
const SUBSCRIPTION_GRACE: Duration = Duration::from_secs(30);

/// A problem with one Pod.
#[derive(Clone, Debug, PartialEq)]
struct AuditFinding {
    problem: PodProblem,
    pod: ObjectReference,
    owner: Option<ObjectReference>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum PodProblem {
    SidecarMissing,
    SubscriptionMissing(String),
}

impl AuditFinding {
    fn reason(&self) -> &'static str {
        match &self.problem {
            PodProblem::SidecarMissing => "SidecarMissing",
            PodProblem::SubscriptionMissing(_) => "SubscriptionMissing",
        }
    }

    fn note(&self) -> String {
        let pod = self.pod.name.as_deref().unwrap_or_default();
        match &self.problem {
            PodProblem::SidecarMissing => format!(
                "pod {pod} requests a pusher but has none because the webhook was unavailable \
                 when it was created; delete the pod or restart its workload"
            ),
            PodProblem::SubscriptionMissing(name) => {
                format!("pod {pod} references Subscription {name}, which does not exist; create it")
            }
        }
    }

    /// Returns the related object of the event. Without it, the events for two missing
    /// Subscriptions of one Pod would be deduplicated.
    fn related(&self) -> Option<ObjectReference> {
        match &self.problem {
            PodProblem::SidecarMissing => None,
            PodProblem::SubscriptionMissing(name) => {
                let namespace = self.pod.namespace.as_deref().unwrap_or_default();
                Some(ObjectRef::<Subscription>::new(name).within(namespace).into())
            }
        }
    }

    fn objects(&self) -> impl Iterator<Item = &ObjectReference> {
        [&self.pod].into_iter().chain(&self.owner)
    }
}

/// The namespaces that are excluded from injection.
#[derive(Debug)]
struct ExcludedNamespaces {
    always: BTreeSet<String>,
    disabled: BTreeSet<String>,
    is_synced: bool,
}

impl ExcludedNamespaces {
    /// Excludes `always`, plus any namespace that the watch reports as disabled.
    fn new(always: impl Iterator<Item = String>) -> Self {
        Self { always: always.collect(), disabled: BTreeSet::new(), is_synced: false }
    }

    fn apply(&mut self, event: Event<PartialObjectMeta<Namespace>>) {
        match event {
            Event::Init => {
                self.disabled.clear();
                self.is_synced = false;
            }
            Event::InitApply(namespace) | Event::Apply(namespace) => {
                self.disabled.extend(namespace.metadata.name);
            }
            Event::InitDone => self.is_synced = true,
            Event::Delete(namespace) => {
                self.disabled.remove(&namespace.metadata.name.unwrap_or_default());
            }
        }
    }

    fn excludes(&self, namespace: &str) -> bool {
        self.always.contains(namespace) || self.disabled.contains(namespace)
    }
}

/// The Pods that request a pusher, by UID.
#[derive(Debug, Default)]
struct PodTracker {
    tracked: BTreeMap<String, TrackedPod>,
    /// The UIDs seen so far while a list is in progress.
    listed_uids: Option<BTreeSet<String>>,
    is_synced: bool,
}

#[derive(Debug)]
struct TrackedPod {
    pod: ObjectReference,
    owner: Option<ObjectReference>,
    has_pusher: bool,
    subscriptions: Vec<String>,
    first_seen_at: Instant,
    sidecar_reported: bool,
    reported_subscriptions: BTreeSet<String>,
}

impl PodTracker {
    fn apply(&mut self, event: Event<PartialObjectMeta<Pod>>, now: Instant) {
        match event {
            Event::Init => self.listed_uids = Some(BTreeSet::new()),
            Event::InitApply(pod) | Event::Apply(pod) => self.track(pod.metadata, now),
            Event::InitDone => {
                // Pods that were deleted while the watch was down are missing from the list.
                if let Some(listed) = self.listed_uids.take() {
                    self.tracked.retain(|uid, _| listed.contains(uid));
                }
                self.is_synced = true;
            }
            Event::Delete(pod) => {
                self.tracked.remove(&pod.metadata.uid.unwrap_or_default());
            }
        }
    }

    /// Counts the Pods that request a pusher but have none.
    fn missing_sidecar(&self, namespaces: &ExcludedNamespaces) -> i64 {
        let missing = self.tracked.values().filter(|tracked| tracked.lacks_sidecar(namespaces));
        missing.count().try_into().unwrap_or(i64::MAX)
    }

    /// Returns up to `count_max` unreported findings and marks them as reported.
    fn findings(
        &mut self,
        namespaces: &ExcludedNamespaces,
        subscriptions: &dyn SubscriptionLookup,
        now: Instant,
        count_max: usize,
    ) -> Vec<AuditFinding> {
        let mut findings = Vec::new();
        for tracked in self.tracked.values_mut() {
            for problem in tracked.problems(namespaces, subscriptions, now) {
                if findings.len() == count_max {
                    return findings;
                }
                match &problem {
                    PodProblem::SidecarMissing => tracked.sidecar_reported = true,
                    PodProblem::SubscriptionMissing(name) => {
                        tracked.reported_subscriptions.insert(name.clone());
                    }
                }
                let (pod, owner) = (tracked.pod.clone(), tracked.owner.clone());
                findings.push(AuditFinding { problem, pod, owner });
            }
        }
        findings
    }

    fn track(&mut self, metadata: ObjectMeta, now: Instant) {
        let Some(uid) = metadata.uid.clone() else { return };
        let Some(mut tracked) = TrackedPod::from_metadata(metadata, now) else {
            self.tracked.remove(&uid);
            return;
        };
        if let Some(listed) = &mut self.listed_uids {
            listed.insert(uid.clone());
        }
        if let Some(before) = self.tracked.remove(&uid) {
            tracked.first_seen_at = before.first_seen_at;
            tracked.sidecar_reported = before.sidecar_reported;
            tracked.reported_subscriptions = before.reported_subscriptions;
        }
        self.tracked.insert(uid, tracked);
    }
}

impl TrackedPod {
    /// Returns `None` if the Pod does not request a pusher or is being deleted.
    fn from_metadata(metadata: ObjectMeta, now: Instant) -> Option<Self> {
        let annotations = metadata.annotations.unwrap_or_default();
        let names = annotations.get(SUBSCRIPTIONS);
        let is_requested = names.is_some() || annotations.contains_key(APPEND);
        let opts_out = annotations.get(INJECT).is_some_and(|value| value.trim() == FALSE);
        if !is_requested || opts_out || metadata.deletion_timestamp.is_some() {
            return None;
        }
        // The API server limits neither annotations nor owner references to the length of a name.
        let is_short = |text: &str| text.len() <= DNS_SUBDOMAIN_LEN_MAX;
        let subscriptions = names
            .into_iter()
            .flat_map(|names| names.split(','))
            .map(str::trim)
            .filter(|name| !name.is_empty() && is_short(name))
            .take(SUBSCRIPTIONS_MAX)
            .map(str::to_owned)
            .collect();
        let owners = metadata.owner_references.unwrap_or_default();
        let owner = owners.into_iter().find(|owner| owner.controller == Some(true));
        let owner = owner.filter(|it| {
            [&it.api_version, &it.kind, &it.name, &it.uid].into_iter().all(|text| is_short(text))
        });
        let namespace = metadata.namespace;
        Some(Self {
            owner: owner.map(|owner| ObjectReference {
                api_version: Some(owner.api_version),
                kind: Some(owner.kind),
                name: Some(owner.name),
                namespace: namespace.clone(),
                uid: Some(owner.uid),
                ..ObjectReference::default()
            }),
            pod: ObjectReference {
                api_version: Some("v1".to_owned()),
                kind: Some("Pod".to_owned()),
                name: metadata.name,
                namespace,
                uid: metadata.uid,
                ..ObjectReference::default()
            },
            has_pusher: annotations.contains_key(INJECTED_BY),
            subscriptions,
            first_seen_at: now,
            sidecar_reported: false,
            reported_subscriptions: BTreeSet::new(),
        })
    }

    fn namespace(&self) -> &str {
        self.pod.namespace.as_deref().unwrap_or_default()
    }

    fn lacks_sidecar(&self, namespaces: &ExcludedNamespaces) -> bool {
        !self.has_pusher && !namespaces.excludes(self.namespace())
    }

    /// Returns the problems of this Pod that have not been reported yet.
    fn problems(
        &self,
        namespaces: &ExcludedNamespaces,
        subscriptions: &dyn SubscriptionLookup,
        now: Instant,
    ) -> Vec<PodProblem> {
        if self.lacks_sidecar(namespaces) {
            // Missing Subscriptions are irrelevant while no pusher runs.
            return if self.sidecar_reported {
                Vec::new()
            } else {
                vec![PodProblem::SidecarMissing]
            };
        }
        let is_overdue = now.saturating_duration_since(self.first_seen_at) >= SUBSCRIPTION_GRACE;
        if !self.has_pusher || !is_overdue {
            return Vec::new();
        }
        let namespace = self.namespace();
        let missing = |name: &&String| {
            // The service account is not in the metadata, and the webhook has already checked it.
            !self.reported_subscriptions.contains(*name)
                && subscriptions.access(namespace, name, "") == SubscriptionAccess::Missing
        };
        let missing = self.subscriptions.iter().filter(missing);
        missing.map(|name| PodProblem::SubscriptionMissing(name.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// A cache that contains only the Subscription `shop/orders`.
    struct FakeSubscriptions;

    impl SubscriptionLookup for FakeSubscriptions {
        fn access(&self, namespace: &str, name: &str, _: &str) -> SubscriptionAccess {
            if (namespace, name) == ("shop", "orders") {
                SubscriptionAccess::Allowed
            } else {
                SubscriptionAccess::Missing
            }
        }
    }

    const NO_LIMIT: usize = 100;

    fn metadata(uid: &str, annotations: &Value) -> Value {
        json!({ "namespace": "shop", "name": format!("pod-{uid}"), "uid": uid,
                "annotations": annotations })
    }

    #[expect(clippy::needless_pass_by_value, reason = "callers pass temporaries")]
    fn pod(metadata: Value) -> PartialObjectMeta<Pod> {
        serde_json::from_value(json!({ "metadata": metadata })).unwrap()
    }

    fn namespaces() -> ExcludedNamespaces {
        let mut namespaces = ExcludedNamespaces::new(["kube-system".to_owned()].into_iter());
        namespaces.apply(Event::Init);
        namespaces.apply(Event::InitDone);
        namespaces
    }

    fn synced_tracker(pods: impl IntoIterator<Item = Value>, now: Instant) -> PodTracker {
        let mut all = PodTracker::default();
        all.apply(Event::Init, now);
        for metadata in pods {
            all.apply(Event::InitApply(pod(metadata)), now);
        }
        all.apply(Event::InitDone, now);
        all
    }

    /// Returns the reason and note of each new finding.
    fn report(pods: &mut PodTracker, now: Instant) -> Vec<String> {
        let findings = pods.findings(&namespaces(), &FakeSubscriptions, now, NO_LIMIT);
        findings.iter().map(|finding| format!("{}: {}", finding.reason(), finding.note())).collect()
    }

    fn sidecar_missing(uid: &str) -> String {
        format!(
            "SidecarMissing: pod pod-{uid} requests a pusher but has none because the webhook was \
             unavailable when it was created; delete the pod or restart its workload"
        )
    }

    fn subscription_missing(uid: &str, name: &str) -> String {
        format!(
            "SubscriptionMissing: pod pod-{uid} references Subscription {name}, which does not \
             exist; create it"
        )
    }

    #[test]
    fn pod_without_requested_pusher_is_reported() {
        let now = Instant::now();
        let cases = [
            (json!({ "pyramid.dev/subscriptions": "orders" }), 1),
            (json!({ "pyramid.dev/append": "*" }), 1),
            (json!({ "pyramid.dev/append": "*", "pyramid.dev/injected-by": "0.1.0/00000000" }), 0),
            (json!({ "pyramid.dev/append": "*", "pyramid.dev/inject": "false" }), 0),
            (json!({ "pyramid.dev/append": "*", "pyramid.dev/inject": "true" }), 1),
            (json!({ "example.org/append": "*" }), 0),
            (json!({}), 0),
        ];
        for (annotations, count) in cases {
            let mut pods = synced_tracker([metadata("a", &annotations)], now);
            assert_eq!(pods.missing_sidecar(&namespaces()), count, "{annotations}");
            let expected = if count == 1 { vec![sidecar_missing("a")] } else { vec![] };
            assert_eq!(report(&mut pods, now), expected, "{annotations}");
        }
    }

    #[test]
    fn finding_is_reported_once_but_stays_counted() {
        let now = Instant::now();
        let annotated = metadata("a", &json!({ "pyramid.dev/append": "*" }));
        let mut pods = synced_tracker([annotated.clone()], now);
        assert_eq!(report(&mut pods, now), [sidecar_missing("a")]);
        pods.apply(Event::Apply(pod(annotated.clone())), now);
        assert_eq!(report(&mut pods, now), [""; 0]);
        assert_eq!(pods.missing_sidecar(&namespaces()), 1);
        pods.apply(Event::Delete(pod(annotated)), now);
        assert_eq!(pods.missing_sidecar(&namespaces()), 0);
    }

    #[test]
    fn finding_is_reported_on_pod_and_owner() {
        let now = Instant::now();
        let mut metadata = metadata("a", &json!({ "pyramid.dev/append": "*" }));
        metadata["ownerReferences"] = json!([
            { "apiVersion": "example.org/v1", "kind": "Other", "name": "other", "uid": "u0" },
            { "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "rs", "uid": "u1",
              "controller": true },
        ]);
        let findings = synced_tracker([metadata], now).findings(
            &namespaces(),
            &FakeSubscriptions,
            now,
            NO_LIMIT,
        );
        let objects: Vec<Value> = findings
            .iter()
            .flat_map(AuditFinding::objects)
            .map(|o| serde_json::to_value(o).unwrap())
            .collect();
        let expected = [
            json!({ "apiVersion": "v1", "kind": "Pod", "namespace": "shop", "name": "pod-a",
                    "uid": "a" }),
            json!({ "apiVersion": "apps/v1", "kind": "ReplicaSet", "namespace": "shop", "name": "rs",
                    "uid": "u1" }),
        ];
        assert_eq!(objects, expected);
    }

    #[test]
    fn missing_subscription_is_reported_after_grace_period() {
        let now = Instant::now();
        let names = json!({
            "pyramid.dev/subscriptions": "orders, not-yet",
            "pyramid.dev/injected-by": "0.1.0/00000000",
        });
        let mut pods = synced_tracker([metadata("a", &names)], now);
        let late = now + SUBSCRIPTION_GRACE;
        assert_eq!(report(&mut pods, late - Duration::from_millis(1)), [""; 0]);
        assert_eq!(report(&mut pods, late), [subscription_missing("a", "not-yet")]);
        assert_eq!(report(&mut pods, late), [""; 0]);
        assert_eq!(pods.missing_sidecar(&namespaces()), 0);
    }

    #[test]
    fn missing_subscriptions_have_distinct_related_objects() {
        let now = Instant::now();
        let names = json!({
            "pyramid.dev/subscriptions": "first, second",
            "pyramid.dev/injected-by": "0.1.0/00000000",
        });
        let annotated = metadata("b", &json!({ "pyramid.dev/append": "*" }));
        let mut pods = synced_tracker([metadata("a", &names), annotated], now);
        let findings =
            pods.findings(&namespaces(), &FakeSubscriptions, now + SUBSCRIPTION_GRACE, NO_LIMIT);
        let related: Vec<Value> = findings.iter().map(|finding| json!(finding.related())).collect();
        let missing = |name: &str| {
            json!({ "apiVersion": "pyramid.dev/v1alpha1", "kind": "Subscription",
                    "namespace": "shop", "name": name })
        };
        assert_eq!(related, [missing("first"), missing("second"), Value::Null]);
    }

    #[test]
    fn excluded_namespaces_are_skipped() {
        let now = Instant::now();
        let annotated = json!({ "pyramid.dev/append": "*" });
        let namespace = || {
            let value = json!({ "metadata": { "name": "shop" } });
            serde_json::from_value::<PartialObjectMeta<Namespace>>(value).unwrap()
        };
        let pods = synced_tracker([metadata("a", &annotated)], now);
        let mut namespaces = namespaces();
        assert_eq!(pods.missing_sidecar(&namespaces), 1);
        namespaces.apply(Event::Apply(namespace()));
        assert_eq!(pods.missing_sidecar(&namespaces), 0);
        namespaces.apply(Event::Delete(namespace()));
        assert_eq!(pods.missing_sidecar(&namespaces), 1);
        let always = ExcludedNamespaces::new(["shop".to_owned()].into_iter());
        assert_eq!(pods.missing_sidecar(&always), 0);
    }

    #[test]
    fn relist_drops_deleted_pods_and_keeps_reported_state() {
        let now = Instant::now();
        let annotated = json!({ "pyramid.dev/append": "*" });
        let mut pods = synced_tracker([metadata("a", &annotated), metadata("b", &annotated)], now);
        assert_eq!(report(&mut pods, now), [sidecar_missing("a"), sidecar_missing("b")]);
        pods.apply(Event::Init, now);
        pods.apply(Event::InitApply(pod(metadata("b", &annotated))), now);
        pods.apply(Event::InitApply(pod(metadata("c", &annotated))), now);
        assert_eq!(pods.missing_sidecar(&namespaces()), 3);
        pods.apply(Event::InitDone, now);
        assert_eq!(pods.missing_sidecar(&namespaces()), 2);
        assert_eq!(report(&mut pods, now), [sidecar_missing("c")]);
    }

    #[test]
    fn findings_above_the_limit_wait_for_next_pass() {
        let now = Instant::now();
        let annotated = json!({ "pyramid.dev/append": "*" });
        let mut pods = synced_tracker(["a", "b", "c"].map(|uid| metadata(uid, &annotated)), now);
        let mut count = || pods.findings(&namespaces(), &FakeSubscriptions, now, 2).len();
        assert_eq!([count(), count(), count()], [2, 1, 0]);
    }

    #[test]
    fn deleted_or_unannotated_pod_is_forgotten() {
        let now = Instant::now();
        let annotated = json!({ "pyramid.dev/append": "*" });
        let mut pods = synced_tracker([metadata("a", &annotated), metadata("b", &annotated)], now);
        let mut terminating = metadata("a", &annotated);
        terminating["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        pods.apply(Event::Apply(pod(terminating)), now);
        assert_eq!(pods.missing_sidecar(&namespaces()), 1);
        pods.apply(Event::Apply(pod(metadata("b", &json!({})))), now);
        assert_eq!(pods.missing_sidecar(&namespaces()), 0);
    }

    #[test]
    fn overlong_names_of_a_pod_are_not_kept() {
        let kept = |len| {
            let name = "x".repeat(len);
            let mut metadata = metadata("a", &json!({ SUBSCRIPTIONS: name }));
            metadata["ownerReferences"] = json!([
                {"apiVersion": "v1", "kind": "Job", "name": name, "uid": "o", "controller": true},
            ]);
            let pod = TrackedPod::from_metadata(pod(metadata).metadata, Instant::now()).unwrap();
            (pod.subscriptions.len(), pod.owner.is_some())
        };
        assert_eq!(kept(DNS_SUBDOMAIN_LEN_MAX), (1, true));
        assert_eq!(kept(DNS_SUBDOMAIN_LEN_MAX + 1), (0, false));
    }
}
