//! The pod audit: says which pods ask for a pusher and have none, and which name a Subscription that
//! does not exist.
//!
//! The webhook refuses or injects every pod that asks, so the first are pods from before the
//! installation, or from a time at which the webhook was not configured. The second are let in with
//! a warning that nobody sees if a controller makes the pod.
//!
//! Only metadata of pods is watched: the annotation that injection leaves tells enough. Pods without
//! annotations of ours are forgotten as they come.
//!
//! Absent on purpose: doing something about it. A pod that is deleted while injection is broken comes
//! back the same.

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
use pyramid_telemetry::metrics::{Gauge, Registry};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::kubernetes::pages;
use crate::webhook::inject::{Standing, Subscriptions};

/// How often pods are compared with Subscriptions.
const PERIOD: Duration = Duration::from_secs(10);
/// Findings told in one period; what is beyond waits for the next.
const FINDINGS_MAX: usize = 20;
/// Where the webhook is never asked, besides the operator's own namespace and those of the chart's
/// `injector.excludedNamespaces`.
const EXCLUDED: [&str; 2] = ["kube-system", "kube-node-lease"];

/// What the audit counts. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct AuditMetrics {
    missing: Gauge,
}

impl AuditMetrics {
    /// Adds all to a registry with the prefix `pyramid`.
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "pods_missing_sidecar",
            "Pods that ask for a pusher and have none; counted by the replica that leads",
            self.missing.clone(),
        );
    }
}

/// Runs until `shutdown`. `subscriptions` is a full cache.
pub(crate) async fn run(
    context: Arc<Context>,
    subscriptions: Arc<dyn Subscriptions>,
    metrics: AuditMetrics,
    shutdown: CancellationToken,
) {
    // Whoever leads next counts them.
    shutdown.run_until_cancelled(audit(&context, &*subscriptions, &metrics).boxed()).await;
    metrics.missing.set(0);
}

async fn audit(context: &Context, subscriptions: &dyn Subscriptions, metrics: &AuditMetrics) {
    // A pod that has ended needs no pusher any more.
    let running = pages().fields("status.phase!=Succeeded,status.phase!=Failed");
    let disabled = pages().labels(&format!("{INJECTION}={DISABLED}"));
    let api = Api::<PartialObjectMeta<Pod>>::all(context.client.clone());
    let mut pod_events = pin!(watcher(api, running).default_backoff());
    let api = Api::<PartialObjectMeta<Namespace>>::all(context.client.clone());
    let mut namespace_events = pin!(watcher(api, disabled).default_backoff());
    let by_chart = context.settings.excluded_namespaces.iter().map(String::as_str);
    let excluded = EXCLUDED.into_iter().chain([context.namespace.as_str()]).chain(by_chart);
    let mut namespaces = Namespaces::excluding(excluded.map(str::to_owned));
    let mut pods = Pods::default();
    let mut period = tokio::time::interval(PERIOD);
    period.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            _ = period.tick() => {
                if pods.is_complete() && namespaces.is_complete() {
                    metrics.missing.set(pods.missing_sidecar(&namespaces));
                    let now = Instant::now();
                    for finding in pods.findings(&namespaces, subscriptions, now, FINDINGS_MAX) {
                        tell(context, &finding).await;
                    }
                }
            }
            Some(event) = pod_events.next() => match event {
                Ok(event) => pods.apply(event, Instant::now()),
                Err(error) => broken("pods", &error),
            },
            Some(event) = namespace_events.next() => match event {
                Ok(event) => namespaces.apply(event),
                Err(error) => broken("namespaces", &error),
            },
        }
    }
}

fn broken(what: &str, error: &watcher::Error) {
    let error = error as &dyn std::error::Error;
    tracing::warn!(what, error, "a watch of the pod audit broke and is taken up again");
}

/// Tells of the pod and of what made it. One that is lost is still counted by the gauge.
async fn tell(context: &Context, finding: &Finding) {
    for object in finding.objects() {
        let (reason, related) = (finding.reason(), finding.related());
        context.publish_event(object, related, EventType::Warning, reason, finding.note()).await;
    }
}

// [`Pods`]: the pods that ask for a pusher, and what is the matter with them. No I/O.

/// Pod and Subscription are often created together, in either order.
const SUBSCRIPTION_WAIT: Duration = Duration::from_secs(30);
/// What a pod may name; the webhook lets no more in.
const SUBSCRIPTIONS_MAX: usize = 16;

/// What is the matter, and with what.
#[derive(Clone, Debug, PartialEq)]
struct Finding {
    matter: Matter,
    pod: ObjectReference,
    owner: Option<ObjectReference>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Matter {
    SidecarMissing,
    /// The one with this name.
    SubscriptionMissing(String),
}

impl Finding {
    /// As events name it.
    fn reason(&self) -> &'static str {
        match &self.matter {
            Matter::SidecarMissing => "SidecarMissing",
            Matter::SubscriptionMissing(_) => "SubscriptionMissing",
        }
    }

    /// What to do.
    fn note(&self) -> String {
        let pod = self.pod.name.as_deref().unwrap_or_default();
        match &self.matter {
            Matter::SidecarMissing => format!(
                "pod {pod} asks for Pyramid and has no pusher, since it was created while the \
                 webhook was not there; delete the pod, or restart what made it"
            ),
            Matter::SubscriptionMissing(name) => {
                format!("pod {pod} names Subscription {name}, which does not exist; create it")
            }
        }
    }

    /// What the events of one Pod differ in: without it, the second Subscription that is missing
    /// would be counted as the first.
    fn related(&self) -> Option<ObjectReference> {
        match &self.matter {
            Matter::SidecarMissing => None,
            Matter::SubscriptionMissing(name) => {
                let namespace = self.pod.namespace.as_deref().unwrap_or_default();
                Some(ObjectRef::<Subscription>::new(name).within(namespace).into())
            }
        }
    }

    /// Who is told.
    fn objects(&self) -> impl Iterator<Item = &ObjectReference> {
        [&self.pod].into_iter().chain(&self.owner)
    }
}

/// Namespaces in which the webhook is not asked.
#[derive(Debug)]
struct Namespaces {
    always: BTreeSet<String>,
    disabled: BTreeSet<String>,
    is_complete: bool,
}

impl Namespaces {
    /// These, and those that are labelled so.
    fn excluding(always: impl Iterator<Item = String>) -> Self {
        Self { always: always.collect(), disabled: BTreeSet::new(), is_complete: false }
    }

    /// Whether all have been seen once.
    fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Takes in what the watch of labelled namespaces says.
    fn apply(&mut self, event: Event<PartialObjectMeta<Namespace>>) {
        match event {
            Event::Init => {
                self.disabled.clear();
                self.is_complete = false;
            }
            Event::InitApply(namespace) | Event::Apply(namespace) => {
                self.disabled.extend(namespace.metadata.name);
            }
            Event::InitDone => self.is_complete = true,
            Event::Delete(namespace) => {
                self.disabled.remove(&namespace.metadata.name.unwrap_or_default());
            }
        }
    }

    fn excludes(&self, namespace: &str) -> bool {
        self.always.contains(namespace) || self.disabled.contains(namespace)
    }
}

/// The pods that ask, by uid.
#[derive(Debug, Default)]
struct Pods {
    noted: BTreeMap<String, Noted>,
    /// While a listing goes on: the pods that ask in it so far.
    listed: Option<BTreeSet<String>>,
    is_complete: bool,
}

#[derive(Debug)]
struct Noted {
    pod: ObjectReference,
    owner: Option<ObjectReference>,
    has_pusher: bool,
    subscriptions: Vec<String>,
    since: Instant,
    told_of_sidecar: bool,
    told_of: BTreeSet<String>,
}

impl Pods {
    /// Whether all have been seen once.
    fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Takes in what the watch of pods says.
    fn apply(&mut self, event: Event<PartialObjectMeta<Pod>>, now: Instant) {
        match event {
            Event::Init => self.listed = Some(BTreeSet::new()),
            Event::InitApply(pod) | Event::Apply(pod) => self.note(pod.metadata, now),
            Event::InitDone => {
                // What was deleted while the watch was broken is not in the listing.
                if let Some(listed) = self.listed.take() {
                    self.noted.retain(|uid, _| listed.contains(uid));
                }
                self.is_complete = true;
            }
            Event::Delete(pod) => {
                self.noted.remove(&pod.metadata.uid.unwrap_or_default());
            }
        }
    }

    /// Pods that ask for a pusher and have none.
    fn missing_sidecar(&self, namespaces: &Namespaces) -> i64 {
        let missing = self.noted.values().filter(|noted| noted.misses_sidecar(namespaces));
        missing.count().try_into().unwrap_or(i64::MAX)
    }

    /// What has not been told yet, at most `count_max` of it; that is then told.
    fn findings(
        &mut self,
        namespaces: &Namespaces,
        subscriptions: &dyn Subscriptions,
        now: Instant,
        count_max: usize,
    ) -> Vec<Finding> {
        let mut findings = Vec::new();
        for noted in self.noted.values_mut() {
            for matter in noted.matters(namespaces, subscriptions, now) {
                if findings.len() == count_max {
                    return findings;
                }
                match &matter {
                    Matter::SidecarMissing => noted.told_of_sidecar = true,
                    Matter::SubscriptionMissing(name) => {
                        noted.told_of.insert(name.clone());
                    }
                }
                let (pod, owner) = (noted.pod.clone(), noted.owner.clone());
                findings.push(Finding { matter, pod, owner });
            }
        }
        findings
    }

    fn note(&mut self, metadata: ObjectMeta, now: Instant) {
        let Some(uid) = metadata.uid.clone() else { return };
        let Some(mut noted) = Noted::read(metadata, now) else {
            self.noted.remove(&uid);
            return;
        };
        if let Some(listed) = &mut self.listed {
            listed.insert(uid.clone());
        }
        if let Some(before) = self.noted.remove(&uid) {
            noted.since = before.since;
            noted.told_of_sidecar = before.told_of_sidecar;
            noted.told_of = before.told_of;
        }
        self.noted.insert(uid, noted);
    }
}

impl Noted {
    /// `None`: it asks for nothing, or is on its way out.
    fn read(metadata: ObjectMeta, now: Instant) -> Option<Self> {
        let annotations = metadata.annotations.unwrap_or_default();
        let names = annotations.get(SUBSCRIPTIONS);
        let asks = names.is_some() || annotations.contains_key(APPEND);
        let opts_out = annotations.get(INJECT).is_some_and(|value| value.trim() == FALSE);
        if !asks || opts_out || metadata.deletion_timestamp.is_some() {
            return None;
        }
        let subscriptions = names
            .into_iter()
            .flat_map(|names| names.split(','))
            .map(str::trim)
            .filter(|name| !name.is_empty())
            .take(SUBSCRIPTIONS_MAX)
            .map(str::to_owned)
            .collect();
        let owners = metadata.owner_references.unwrap_or_default();
        let owner = owners.into_iter().find(|owner| owner.controller == Some(true));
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
            since: now,
            told_of_sidecar: false,
            told_of: BTreeSet::new(),
        })
    }

    fn namespace(&self) -> &str {
        self.pod.namespace.as_deref().unwrap_or_default()
    }

    fn misses_sidecar(&self, namespaces: &Namespaces) -> bool {
        !self.has_pusher && !namespaces.excludes(self.namespace())
    }

    /// What is the matter and was not told.
    fn matters(
        &self,
        namespaces: &Namespaces,
        subscriptions: &dyn Subscriptions,
        now: Instant,
    ) -> Vec<Matter> {
        if self.misses_sidecar(namespaces) {
            // The one mistake hides the other.
            return if self.told_of_sidecar { Vec::new() } else { vec![Matter::SidecarMissing] };
        }
        let is_late = now.saturating_duration_since(self.since) >= SUBSCRIPTION_WAIT;
        if !self.has_pusher || !is_late {
            return Vec::new();
        }
        let namespace = self.namespace();
        let missing = |name: &&String| {
            // Whether the account is the right one cannot be seen in metadata, and the webhook has
            // looked at it.
            !self.told_of.contains(*name)
                && subscriptions.standing(namespace, name, "") == Standing::Missing
        };
        let missing = self.subscriptions.iter().filter(missing);
        missing.map(|name| Matter::SubscriptionMissing(name.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The only Subscription is `shop/orders`.
    struct Orders;

    impl Subscriptions for Orders {
        fn standing(&self, namespace: &str, name: &str, _: &str) -> Standing {
            if (namespace, name) == ("shop", "orders") {
                Standing::Allows
            } else {
                Standing::Missing
            }
        }
    }

    const ALL: usize = 100;

    fn metadata(uid: &str, annotations: &Value) -> Value {
        json!({ "namespace": "shop", "name": format!("pod-{uid}"), "uid": uid,
                "annotations": annotations })
    }

    #[expect(clippy::needless_pass_by_value, reason = "tests build it in place")]
    fn pod(metadata: Value) -> PartialObjectMeta<Pod> {
        serde_json::from_value(json!({ "metadata": metadata })).unwrap()
    }

    fn namespaces() -> Namespaces {
        let mut namespaces = Namespaces::excluding(["kube-system".to_owned()].into_iter());
        namespaces.apply(Event::Init);
        namespaces.apply(Event::InitDone);
        namespaces
    }

    /// Pods as a first listing gives them.
    fn listed(pods: impl IntoIterator<Item = Value>, now: Instant) -> Pods {
        let mut all = Pods::default();
        all.apply(Event::Init, now);
        for metadata in pods {
            all.apply(Event::InitApply(pod(metadata)), now);
        }
        all.apply(Event::InitDone, now);
        all
    }

    /// Reasons and notes of what is found.
    fn told(pods: &mut Pods, now: Instant) -> Vec<String> {
        let findings = pods.findings(&namespaces(), &Orders, now, ALL);
        findings.iter().map(|finding| format!("{}: {}", finding.reason(), finding.note())).collect()
    }

    fn sidecar_missing(uid: &str) -> String {
        format!(
            "SidecarMissing: pod pod-{uid} asks for Pyramid and has no pusher, since it was created \
             while the webhook was not there; delete the pod, or restart what made it"
        )
    }

    fn subscription_missing(uid: &str, name: &str) -> String {
        format!(
            "SubscriptionMissing: pod pod-{uid} names Subscription {name}, which does not exist; \
             create it"
        )
    }

    #[test]
    fn a_pod_that_asks_and_was_not_injected_is_found() {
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
            let mut pods = listed([metadata("a", &annotations)], now);
            assert_eq!(pods.missing_sidecar(&namespaces()), count, "{annotations}");
            let expected = if count == 1 { vec![sidecar_missing("a")] } else { vec![] };
            assert_eq!(told(&mut pods, now), expected, "{annotations}");
        }
    }

    #[test]
    fn a_finding_is_told_once_and_counted_as_long_as_it_lasts() {
        let now = Instant::now();
        let asking = metadata("a", &json!({ "pyramid.dev/append": "*" }));
        let mut pods = listed([asking.clone()], now);
        assert_eq!(told(&mut pods, now), [sidecar_missing("a")]);
        pods.apply(Event::Apply(pod(asking.clone())), now);
        assert_eq!(told(&mut pods, now), [""; 0]);
        assert_eq!(pods.missing_sidecar(&namespaces()), 1);
        pods.apply(Event::Delete(pod(asking)), now);
        assert_eq!(pods.missing_sidecar(&namespaces()), 0);
    }

    #[test]
    fn pod_and_owner_are_told() {
        let now = Instant::now();
        let mut metadata = metadata("a", &json!({ "pyramid.dev/append": "*" }));
        metadata["ownerReferences"] = json!([
            { "apiVersion": "example.org/v1", "kind": "Other", "name": "other", "uid": "u0" },
            { "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "rs", "uid": "u1",
              "controller": true },
        ]);
        let findings = listed([metadata], now).findings(&namespaces(), &Orders, now, ALL);
        let objects: Vec<Value> = findings
            .iter()
            .flat_map(Finding::objects)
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
    fn a_missing_subscription_is_told_once_it_had_time_to_come() {
        let now = Instant::now();
        let names = json!({
            "pyramid.dev/subscriptions": "orders, not-yet",
            "pyramid.dev/injected-by": "0.1.0/00000000",
        });
        let mut pods = listed([metadata("a", &names)], now);
        let late = now + SUBSCRIPTION_WAIT;
        assert_eq!(told(&mut pods, late - Duration::from_millis(1)), [""; 0]);
        assert_eq!(told(&mut pods, late), [subscription_missing("a", "not-yet")]);
        assert_eq!(told(&mut pods, late), [""; 0]);
        assert_eq!(pods.missing_sidecar(&namespaces()), 0);
    }

    #[test]
    fn two_subscriptions_that_are_missing_are_no_two_of_the_same() {
        let now = Instant::now();
        let names = json!({
            "pyramid.dev/subscriptions": "first, second",
            "pyramid.dev/injected-by": "0.1.0/00000000",
        });
        let asking = metadata("b", &json!({ "pyramid.dev/append": "*" }));
        let mut pods = listed([metadata("a", &names), asking], now);
        let findings = pods.findings(&namespaces(), &Orders, now + SUBSCRIPTION_WAIT, ALL);
        let related: Vec<Value> = findings.iter().map(|finding| json!(finding.related())).collect();
        let missing = |name: &str| {
            json!({ "apiVersion": "pyramid.dev/v1alpha1", "kind": "Subscription",
                    "namespace": "shop", "name": name })
        };
        assert_eq!(related, [missing("first"), missing("second"), Value::Null]);
    }

    #[test]
    fn namespaces_without_injection_are_left_out() {
        let now = Instant::now();
        let asking = json!({ "pyramid.dev/append": "*" });
        let namespace = || {
            let value = json!({ "metadata": { "name": "shop" } });
            serde_json::from_value::<PartialObjectMeta<Namespace>>(value).unwrap()
        };
        let pods = listed([metadata("a", &asking)], now);
        let mut namespaces = namespaces();
        assert_eq!(pods.missing_sidecar(&namespaces), 1);
        namespaces.apply(Event::Apply(namespace()));
        assert_eq!(pods.missing_sidecar(&namespaces), 0);
        namespaces.apply(Event::Delete(namespace()));
        assert_eq!(pods.missing_sidecar(&namespaces), 1);
        let always = Namespaces::excluding(["shop".to_owned()].into_iter());
        assert_eq!(pods.missing_sidecar(&always), 0);
    }

    #[test]
    fn a_listing_replaces_what_was_known_and_keeps_what_was_told() {
        let now = Instant::now();
        let asking = json!({ "pyramid.dev/append": "*" });
        let mut pods = listed([metadata("a", &asking), metadata("b", &asking)], now);
        assert_eq!(told(&mut pods, now), [sidecar_missing("a"), sidecar_missing("b")]);
        pods.apply(Event::Init, now);
        pods.apply(Event::InitApply(pod(metadata("b", &asking))), now);
        pods.apply(Event::InitApply(pod(metadata("c", &asking))), now);
        assert_eq!(pods.missing_sidecar(&namespaces()), 3);
        pods.apply(Event::InitDone, now);
        assert_eq!(pods.missing_sidecar(&namespaces()), 2);
        assert_eq!(told(&mut pods, now), [sidecar_missing("c")]);
    }

    #[test]
    fn what_is_beyond_the_limit_waits() {
        let now = Instant::now();
        let asking = json!({ "pyramid.dev/append": "*" });
        let mut pods = listed(["a", "b", "c"].map(|uid| metadata(uid, &asking)), now);
        let mut count = || pods.findings(&namespaces(), &Orders, now, 2).len();
        assert_eq!([count(), count(), count()], [2, 1, 0]);
    }

    #[test]
    fn a_pod_that_ends_or_no_longer_asks_is_forgotten() {
        let now = Instant::now();
        let asking = json!({ "pyramid.dev/append": "*" });
        let mut pods = listed([metadata("a", &asking), metadata("b", &asking)], now);
        let mut ending = metadata("a", &asking);
        ending["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        pods.apply(Event::Apply(pod(ending)), now);
        assert_eq!(pods.missing_sidecar(&namespaces()), 1);
        pods.apply(Event::Apply(pod(metadata("b", &json!({})))), now);
        assert_eq!(pods.missing_sidecar(&namespaces()), 0);
    }
}
