//! Fetches the statistics of Subscriptions from Writers, and writes them to their status.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use kube::ResourceExt;
use kube::runtime::reflector::ObjectRef;
use pyramid_crds::Subscription;
use pyramid_crds::condition::{ConditionStatus, find};
use pyramid_protocol::pb::v1 as pb;
use serde_json::json;
use tokio::sync::watch;
use tokio::task::coop::consume_budget;
use tokio::time::Instant;

use super::delivery::{DELIVERY_TYPES, DeliverySummary};
use super::warnings::DeliveryWarnings;
use super::{WriteThrottle, log_failure, new_throttle};
use crate::controllers::cache::Cache;
use crate::controllers::cache::writers::WriterName;
use crate::controllers::resolve::{StreamResolution, resolve, resolved_refs};
use crate::kubernetes::STATS_MANAGER;
use crate::status::{self, CurrentStatus, StatusUpdate};
use crate::writer_client::{AdminError, ReplicaClient};

/// An older report counts as no response. A Writer can wait for minutes behind slow ones.
const REPORT_AGE_MAX: Duration = Duration::from_secs(60);
/// How long a backlog of changed numbers is written before a newer report interrupts it.
const BACKLOG_TURN: Duration = Duration::from_secs(5);

/// The report of each Writer, or `None` if it did not respond.
pub(crate) type WriterReports = BTreeMap<WriterName, Option<Arc<WriterReport>>>;

/// The statistics of one Writer's subscriptions.
pub(crate) struct WriterReport {
    requested_at: Instant,
    by_uid: HashMap<String, SubscriptionReport>,
}

struct SubscriptionReport {
    /// The generation and the number of streams of the Writer's declaration.
    declared: (u64, u32),
    summary: DeliverySummary,
}

impl WriterReport {
    fn new() -> Self {
        Self {
            requested_at: Instant::now(),
            by_uid: HashMap::new(),
        }
    }

    /// Returns whether the report shows that the Writer is responding.
    pub(super) fn is_recent(&self) -> bool {
        self.requested_at.elapsed() <= REPORT_AGE_MAX
    }

    pub(crate) async fn fetch(cache: &Cache, leader: &ReplicaClient) -> Result<Self, AdminError> {
        let mut report = Self::new();
        leader
            .list_subscription_stats(|stats| report.add(cache, stats))
            .await?;
        Ok(report)
    }

    /// Adds statistics only if their object exists, so that a tenant's Writer cannot fill the memory
    /// with invented subscriptions.
    fn add(&mut self, cache: &Cache, stats: &pb::SubscriptionStats) {
        let Some((namespace, name)) = stats.name.split_once('/') else {
            return;
        };
        let Some(object) = &stats.object else { return };
        let found = cache
            .stores
            .subscriptions
            .get(&ObjectRef::new(name).within(namespace));
        if found.is_some_and(|found| found.uid().as_ref() == Some(&object.uid)) {
            let declared = (object.generation, stats.stream_count);
            let report = SubscriptionReport {
                declared,
                summary: DeliverySummary::new(stats),
            };
            self.by_uid.insert(object.uid.clone(), report);
        }
    }
}

/// How a status differs from the latest report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StatusChange {
    /// The status, reason or generation of a condition has changed, or whether a Pod blocks a rollout.
    Transition,
    /// Only numbers or messages have changed.
    Details,
}

/// Writes the transitions of each report first, and changed numbers in the remaining time. The
/// growing lag of thousands of Subscriptions therefore does not delay the news of a halt.
pub(super) async fn write_subscriptions(
    cache: &Cache,
    mut receiver: watch::Receiver<Arc<WriterReports>>,
) {
    let mut throttle = new_throttle(cache);
    let mut backlog = Vec::new();
    let mut warnings = DeliveryWarnings::default();
    while receiver.changed().await.is_ok() {
        throttle.prune();
        let needs_refill = backlog.is_empty();
        for guarded in cache.stores.subscriptions.state() {
            consume_budget().await;
            let Ok(subscription) = &guarded.0 else {
                continue;
            };
            let summary = summarize(cache, subscription, &receiver.borrow());
            warnings.observe(subscription, &summary);
            match status_change(subscription, &summary) {
                Some(StatusChange::Transition) => {
                    write(cache, &mut throttle, subscription, &summary).await;
                }
                Some(StatusChange::Details)
                    if needs_refill && throttle.is_due(&subscription.uid().unwrap_or_default()) =>
                {
                    backlog.push(ObjectRef::from_obj(&*guarded));
                }
                Some(StatusChange::Details) | None => {}
            }
        }
        for warning in warnings.finish_round() {
            warning.publish(&cache.context).await;
        }
        let start = Instant::now();
        while (start.elapsed() < BACKLOG_TURN || !receiver.has_changed().unwrap_or(true))
            && let Some(name) = backlog.pop()
        {
            let Some(guarded) = cache.stores.subscriptions.get(&name) else {
                continue;
            };
            let Ok(subscription) = &guarded.0 else {
                continue;
            };
            let summary = summarize(cache, subscription, &receiver.borrow());
            if status_change(subscription, &summary).is_some() {
                write(cache, &mut throttle, subscription, &summary).await;
            }
        }
    }
}

fn summarize(
    cache: &Cache,
    subscription: &Subscription,
    reports: &WriterReports,
) -> DeliverySummary {
    let resolution = resolve(subscription, cache);
    let summary = summarize_report(cache, subscription, &resolution, reports);
    let resolved = resolved_refs(subscription, &resolution);
    if resolved.status == ConditionStatus::True {
        summary
    } else {
        summary.unresolved(resolved)
    }
}

fn summarize_report(
    cache: &Cache,
    subscription: &Subscription,
    resolution: &StreamResolution,
    reports: &WriterReports,
) -> DeliverySummary {
    let writer = cache.serving_writer(subscription, resolution);
    let report = match writer.and_then(|writer| reports.get(&writer)) {
        Some(Some(report)) if report.is_recent() => report,
        Some(_) => return DeliverySummary::unreachable(),
        None => return DeliverySummary::pending(),
    };
    let Some(found) = subscription
        .metadata
        .uid
        .as_ref()
        .and_then(|uid| report.by_uid.get(uid))
    else {
        return DeliverySummary::pending();
    };
    let (generation, stream_count) = found.declared;
    let is_current = i64::try_from(generation).ok() == subscription.metadata.generation
        && usize::try_from(stream_count) == Ok(resolution.streams.len());
    if is_current {
        found.summary.clone()
    } else {
        found.summary.clone().outdated()
    }
}

fn current_status(subscription: &Subscription) -> CurrentStatus<'_, Subscription> {
    let status = subscription.status.as_ref();
    let conditions = status.map(|status| &*status.conditions).unwrap_or_default();
    CurrentStatus {
        object: subscription,
        status: json!(status),
        conditions,
    }
}

/// Returns `None` if the status needs no update.
fn status_change(subscription: &Subscription, summary: &DeliverySummary) -> Option<StatusChange> {
    let current = current_status(subscription);
    let desired = &summary.conditions();
    let is_transition = desired.iter().any(|new| {
        find(current.conditions, new.r#type).is_none_or(|old| {
            old.status != new.status.as_str()
                || old.reason != new.reason
                || old.observed_generation != subscription.metadata.generation
        })
    });
    let status = subscription.status.as_ref();
    let unready_pod = status.and_then(|it| it.unready_pod.as_deref());
    if is_transition || unready_pod.is_some() != summary.unready_pod().is_some() {
        return Some(StatusChange::Transition);
    }
    let fields = summary.with_ages_of(subscription.status.as_ref()?).fields();
    let update = StatusUpdate {
        manager: STATS_MANAGER,
        fields,
        types: &DELIVERY_TYPES,
        desired,
    };
    status::would_change(&current, &update).then_some(StatusChange::Details)
}

async fn write(
    cache: &Cache,
    throttle: &mut WriteThrottle,
    subscription: &Subscription,
    summary: &DeliverySummary,
) {
    let fields = summary.fields();
    let desired = &summary.conditions();
    let update = StatusUpdate {
        manager: STATS_MANAGER,
        fields,
        types: &DELIVERY_TYPES,
        desired,
    };
    throttle.take(&subscription.uid().unwrap_or_default()).await;
    let written = status::write(
        &cache.context.client,
        &current_status(subscription),
        &update,
    )
    .await;
    log_failure(
        written,
        &subscription.namespace().unwrap_or_default(),
        &subscription.name_any(),
    );
}

#[cfg(test)]
mod tests {
    use http::{Request, Response};
    use kube::client::Body;
    use serde_json::Value;
    use tokio::sync::mpsc;
    use tokio::time::advance;

    use super::*;
    use crate::context::Context;
    use crate::controllers::cache::ReflectorStores;
    use crate::controllers::fixture::{object, store};
    use crate::controllers::stats::delivery::tests::{halted, idle, lagging};
    use crate::settings::Settings;

    /// Returns a Subscription of generation 1 to shop/orders, whose status shows `stats`.
    fn subscription(name: &str, stats: &pb::SubscriptionStats) -> Value {
        let mut object = object(
            "Subscription",
            name,
            &json!({"streams": [{"name": "orders"}]}),
        );
        let summary = DeliverySummary::new(stats);
        object["metadata"]["generation"] = json!(1);
        object["status"] = summary
            .fields()
            .into_iter()
            .filter(|(_, it)| !it.is_null())
            .collect();
        object["status"]["conditions"] = json!(summary.conditions().map(|it| {
            json!({"type": it.r#type, "status": it.status.as_str(), "reason": it.reason,
                "message": it.message, "observedGeneration": 1,
                "lastTransitionTime": "2030-01-01T00:00:00Z"})
        }));
        object
    }

    /// Returns a cache, and the names of the Subscriptions whose status it writes.
    fn cache(subscriptions: Vec<Value>) -> (Cache, mpsc::Receiver<String>) {
        let (sender, written) = mpsc::channel(4_096);
        let service = tower::service_fn(move |request: Request<Body>| {
            sender
                .try_send(request.uri().path().rsplit('/').nth(1).unwrap().to_owned())
                .unwrap();
            async move { Ok::<_, kube::Error>(Response::new(request.into_body())) }
        });
        let stream = object("Stream", "orders", &json!({"writerRef": {"name": "w"}}));
        let stores = ReflectorStores {
            streams: store(vec![stream]),
            subscriptions: store(subscriptions),
            writers: store(Vec::new()),
            namespaces: store(Vec::new()),
            bootstraps: store(Vec::new()),
        };
        let context = Context::for_tests(kube::Client::new(service, "shop"), Settings::for_tests());
        let cache = Cache::new(Arc::new(context), stores, Arc::default());
        (cache, written)
    }

    fn named(name: &str, stats: pb::SubscriptionStats) -> pb::SubscriptionStats {
        let object = pb::ObjectRef {
            uid: name.into(),
            generation: 1,
            ..Default::default()
        };
        pb::SubscriptionStats {
            name: format!("shop/{name}"),
            object: Some(object),
            ..stats
        }
    }

    fn reports(cache: &Cache, all: Option<&[pb::SubscriptionStats]>) -> WriterReports {
        let report = all.map(|all| {
            let mut report = WriterReport::new();
            for stats in all {
                report.add(cache, stats);
            }
            Arc::new(report)
        });
        [(
            WriterName {
                namespace: "shop".into(),
                name: "w".into(),
            },
            report,
        )]
        .into()
    }

    #[tokio::test(start_paused = true)]
    async fn lag_is_absent_without_a_current_report() {
        let object = subscription("s", &idle());
        let (cache, _) = cache(vec![object.clone()]);
        let object: Subscription = serde_json::from_value(object).unwrap();
        let shown = |reports: &WriterReports| summarize(&cache, &object, reports);
        let pending = DeliverySummary::pending();
        let unreachable = DeliverySummary::unreachable();
        assert_eq!(shown(&WriterReports::new()), pending);
        assert_eq!(shown(&reports(&cache, Some(&[]))), pending);
        assert_eq!(shown(&reports(&cache, None)), unreachable);
        let predecessor = pb::SubscriptionStats {
            name: "shop/s".into(),
            ..named("old", idle())
        };
        assert_eq!(shown(&reports(&cache, Some(&[predecessor]))), pending);

        let current = reports(&cache, Some(&[named("s", idle())]));
        advance(REPORT_AGE_MAX).await;
        assert_eq!(shown(&current), DeliverySummary::new(&idle()));
        advance(Duration::from_millis(1)).await;
        assert_eq!(shown(&current), unreachable);
        for unknown in [pending, unreachable] {
            assert!(unknown.fields().iter().all(|(_, value)| value.is_null()));
            assert_eq!(
                unknown.conditions().map(|it| it.status.as_str()),
                ["Unknown"; 2]
            );
            assert_eq!(
                status_change(&object, &unknown),
                Some(StatusChange::Transition)
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn caught_up_needs_the_current_spec_and_all_streams() {
        let (cache, _) = cache(vec![subscription("s", &idle())]);
        let reasons = |change: Value, stream_count| {
            let mut object = subscription("s", &idle());
            json_patch::merge(&mut object, &change);
            let stats = pb::SubscriptionStats {
                stream_count,
                ..named("s", idle())
            };
            let reports = reports(&cache, Some(&[stats]));
            let summary = summarize(&cache, &serde_json::from_value(object).unwrap(), &reports);
            let reasons = summary.conditions().map(|it| it.reason);
            let is_lag_known = summary.fields().contains(&("lagRecords", json!(0)));
            assert_eq!(is_lag_known, reasons[0] == "Idle");
            reasons
        };
        assert_eq!(reasons(json!({}), 1), ["Idle", "AsExpected"]);
        assert_eq!(reasons(json!({}), 2), ["Pending"; 2]);
        assert_eq!(
            reasons(json!({"metadata": {"generation": 2}}), 1),
            ["Pending"; 2]
        );
        let missing = json!({"spec": {"streams": [{"name": "orders"}, {"name": "none"}]}});
        assert_eq!(reasons(missing, 1), ["StreamNotFound"; 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_halt_hides_a_lost_grant() {
        let (cache, _) = cache(vec![subscription("s", &idle())]);
        let reason = |streams: Value, stats: Option<pb::SubscriptionStats>| {
            let mut object = subscription("s", &idle());
            object["spec"]["streams"] = streams;
            let stats = stats.map(|it| [named("s", it)]);
            let reports = reports(&cache, stats.as_ref().map(<[_; 1]>::as_slice));
            let summary = summarize(&cache, &serde_json::from_value(object).unwrap(), &reports);
            summary.delivering().0
        };
        let lost = json!({"name": "clicks", "namespace": "web"});
        let both = || json!([{"name": "orders"}, lost]);
        let paused = pb::SubscriptionStats {
            paused: true,
            ..idle()
        };
        for stats in [None, Some(idle()), Some(lagging(5, 100)), Some(paused)] {
            assert_eq!(reason(json!([lost]), stats.clone()), "RefNotPermitted");
            assert_eq!(reason(both(), stats), "RefNotPermitted");
        }
        assert_eq!(reason(both(), Some(halted())), "Halted");
    }

    #[tokio::test(start_paused = true)]
    async fn invented_subscriptions_are_not_kept() {
        let (cache, _) = cache(vec![subscription("s", &idle())]);
        let mut report = WriterReport::new();
        for name in ["a", "s", "s", "z"] {
            report.add(&cache, &named(name, idle()));
        }
        assert_eq!(Vec::from_iter(report.by_uid.keys()), ["s"]);
    }

    #[test]
    fn age_alone_is_written_when_it_has_grown_by_a_quarter() {
        let shown = serde_json::from_value(subscription("s", &lagging(5, 400_000))).unwrap();
        let change =
            |records, ms| status_change(&shown, &DeliverySummary::new(&lagging(records, ms)));
        assert_eq!([change(5, 400_000), change(5, 499_999)], [None; 2]);
        let changed = [change(5, 500_000), change(5, 399_999), change(6, 400_000)];
        assert_eq!(changed, [Some(StatusChange::Details); 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn halt_does_not_wait_for_the_lag_of_others() {
        let names: Vec<String> = (0..300).map(|index| format!("s{index}")).collect();
        let shown = names
            .iter()
            .map(|name| subscription(name, &lagging(5, 60_000)));
        let (cache, mut written) = cache(shown.chain([subscription("x", &idle())]).collect());
        let (sender, receiver) = watch::channel(Arc::default());
        let report = |last| {
            let all = names.iter().map(|name| named(name, lagging(6, 60_000)));
            let all: Vec<_> = all.chain([named("x", last)]).collect();
            sender.send(Arc::new(reports(&cache, Some(&all)))).unwrap();
        };
        let test = async {
            report(idle());
            let mut others = vec![written.recv().await.unwrap()];
            report(halted());
            while let Some(name) = written.recv().await.filter(|name| name != "x") {
                others.push(name);
            }
            // The path of the warning event has the namespace in place of a name.
            assert_eq!(written.recv().await.unwrap(), "shop");
            // One turn has about 50 writes, and the backlog then continues where it stopped.
            assert!(others.len() < 60, "{}", others.len());
            while others.len() < names.len() {
                let name = written.recv().await.unwrap();
                assert!(!others.contains(&name), "{name}");
                others.push(name);
            }
        };
        tokio::select! {
            () = test => {}
            () = write_subscriptions(&cache, receiver) => panic!("the loop exited"),
        }
    }
}
