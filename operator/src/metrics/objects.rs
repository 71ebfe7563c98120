//! Metrics about the conditions of Writers, Streams and Subscriptions.
//!
//! They are computed at scrape time from the leader's caches. Followers export nothing, because
//! they do not cache whole objects and every object would be counted twice.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::core::DeserializeGuard;
use kube::runtime::reflector::Store;
use kube::{Resource, ResourceExt};
use parking_lot::Mutex;
use pyramid_crds::condition::{ConditionStatus, find, types};
use pyramid_crds::{Stream, Subscription, Writer};
use pyramid_telemetry::metrics::{Collector, Scrape};

/// Above this number of Writers, only totals are exported and no per-Writer series.
const WRITERS_MAX: usize = 1_000;

/// The number of failing objects of one kind that are named for each namespace. The limit is per
/// namespace, so that one tenant cannot hide the objects of another.
const NAMED_OBJECTS_MAX: usize = 100;

/// The possible statuses of a condition.
const STATUSES: [ConditionStatus; 3] = [
    ConditionStatus::True,
    ConditionStatus::False,
    ConditionStatus::Unknown,
];
/// The conditions that are only present while they are true.
const ABSENT_IF_FALSE: [&str; 3] = [types::DRAINED, types::STALLED, types::DELETING];

const WRITER_TYPES: &[&str] = &[
    types::READY,
    types::DEGRADED,
    types::REPLICAS_SPREAD,
    types::PROGRESSING,
    types::STORAGE_READY,
    types::OBJECT_STORE_READY,
    types::DRAINED,
    types::STALLED,
    types::DELETING,
];
const STREAM_TYPES: &[&str] = &[
    types::READY,
    types::ACCEPTED,
    types::PROGRAMMED,
    types::AVAILABLE,
    types::OUTBOX_SENDING,
    types::STALLED,
    types::DELETING,
];
const SUBSCRIPTION_TYPES: &[&str] = &[
    types::READY,
    types::RESOLVED_REFS,
    types::PROGRAMMED,
    types::DELIVERING,
    types::CAUGHT_UP,
    types::PARKING_READY,
    types::STALLED,
];

/// An object that fails to deserialize is still counted.
type GuardedObject<K> = DeserializeGuard<K>;

/// The status of each condition type of one object.
type ConditionStatuses = Vec<(&'static str, ConditionStatus)>;

/// The reason of a failing condition by namespace and name.
type Failures = BTreeMap<String, BTreeMap<String, String>>;

/// The collector of object metrics. Clones share the caches.
#[derive(Clone, Default)]
pub(crate) struct ObjectMetrics(Arc<Mutex<Option<ObjectCaches>>>);

/// The leader's cluster-wide caches.
pub(crate) struct ObjectCaches {
    pub(crate) writers: Store<GuardedObject<Writer>>,
    pub(crate) streams: Store<GuardedObject<Stream>>,
    pub(crate) subscriptions: Store<GuardedObject<Subscription>>,
}

impl fmt::Debug for ObjectMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ObjectMetrics")
            .field("has_caches", &self.0.lock().is_some())
            .finish()
    }
}

impl ObjectMetrics {
    /// Sets the caches to export from. `None` removes all series.
    pub(crate) fn set_caches(&self, caches: Option<ObjectCaches>) {
        *self.0.lock() = caches;
    }
}

impl Collector for ObjectMetrics {
    fn collect(&self, scrape: &mut Scrape<'_>) -> fmt::Result {
        let summary = self
            .0
            .lock()
            .as_ref()
            .map(ObjectSummary::from_caches)
            .unwrap_or_default();
        summary.write(scrape)
    }
}

/// The values of the per-Writer series.
struct WriterSummary {
    namespace: String,
    name: String,
    statuses: ConditionStatuses,
    desired: i64,
    ready: i64,
}

#[derive(Default)]
struct ObjectSummary {
    writers: Vec<WriterSummary>,
    /// The number of objects by kind, condition type and status.
    objects: BTreeMap<(&'static str, &'static str, &'static str), i64>,
    /// The Streams whose `OutboxSending` is not true.
    outboxes: Failures,
    /// The Subscriptions whose `ResolvedRefs` is not true.
    unresolved: Failures,
}

impl ObjectSummary {
    fn from_caches(caches: &ObjectCaches) -> Self {
        let mut summary = Self {
            outboxes: failures(&caches.streams, types::OUTBOX_SENDING, stream_conditions),
            unresolved: failures(
                &caches.subscriptions,
                types::RESOLVED_REFS,
                subscription_conditions,
            ),
            ..Self::default()
        };
        summary.count("Writer", WRITER_TYPES, &caches.writers, writer_conditions);
        summary.count("Stream", STREAM_TYPES, &caches.streams, stream_conditions);
        let subscriptions = &caches.subscriptions;
        summary.count(
            "Subscription",
            SUBSCRIPTION_TYPES,
            subscriptions,
            subscription_conditions,
        );
        let writers = caches.writers.state();
        if writers.len() <= WRITERS_MAX {
            let writers = writers.iter().map(|writer| {
                summarize(
                    writer,
                    object_statuses(WRITER_TYPES, writer, writer_conditions),
                )
            });
            summary.writers = writers.collect();
        }
        summary
            .writers
            .sort_by(|a, b| (&a.namespace, &a.name).cmp(&(&b.namespace, &b.name)));
        summary
    }

    fn count<K>(
        &mut self,
        kind: &'static str,
        types: &[&'static str],
        store: &Store<GuardedObject<K>>,
        conditions: impl Fn(&K) -> Option<&[Condition]>,
    ) where
        K: Resource<DynamicType = ()> + Clone + 'static,
    {
        // Count by position instead of by name, because there may be 100,000 objects.
        let mut counts = vec![STATUSES.map(|status| (status, 0)); types.len()];
        for object in store.state() {
            let statuses = object_statuses(types, &object, &conditions);
            for (counts, (_, current)) in counts.iter_mut().zip(statuses) {
                for (status, count) in counts {
                    *count += i64::from(*status == current);
                }
            }
        }
        for (r#type, counts) in types.iter().zip(counts) {
            let series = counts.map(|(status, count)| ((kind, *r#type, status.as_str()), count));
            self.objects.extend(series);
        }
    }

    fn write(&self, scrape: &mut Scrape<'_>) -> fmt::Result {
        scrape.gauges(
            "object_conditions",
            None,
            "Number of Writers, Streams and Subscriptions with each status of a condition. Labels: \
             kind, type, status. Stable",
            self.objects.iter().map(|((kind, r#type, status), count)| {
                (
                    [("kind", *kind), ("type", *r#type), ("status", *status)],
                    *count,
                )
            }),
        )?;
        scrape.gauges(
            "stream_outbox_not_sending",
            None,
            "1 for each Stream whose condition OutboxSending is False or Unknown, and for at most \
             100 per namespace; absent without an outbox. Labels: namespace, stream, reason. Stable",
            failure_series(&self.outboxes, "stream"),
        )?;
        scrape.gauges(
            "subscription_unresolved",
            None,
            "1 for each Subscription whose condition ResolvedRefs is False, and for at most 100 per \
             namespace. Labels: namespace, subscription, reason. Stable",
            failure_series(&self.unresolved, "subscription"),
        )?;
        scrape.gauges(
            "writer_condition",
            None,
            "1 for the current status of each Writer condition, otherwise 0; absent if there are \
             more than 1000 Writers. Labels: namespace, writer, type, status. Stable",
            self.writers.iter().flat_map(WriterSummary::conditions),
        )?;
        scrape.gauges(
            "writer_replicas",
            None,
            "Number of replicas of each Writer, by state: desired or ready; absent if there are \
             more than 1000 Writers. Labels: namespace, writer, state. Stable",
            self.writers.iter().flat_map(WriterSummary::replicas),
        )
    }
}

impl WriterSummary {
    /// Returns one series per condition type and status, with the value 1 for the current status.
    fn conditions(&self) -> Vec<([(&'static str, &str); 4], i64)> {
        let labels = |r#type, status: ConditionStatus| {
            [
                ("namespace", self.namespace.as_str()),
                ("writer", self.name.as_str()),
                ("type", r#type),
                ("status", status.as_str()),
            ]
        };
        let of = |(r#type, is): &(&'static str, ConditionStatus)| {
            STATUSES.map(|status| (labels(*r#type, status), i64::from(status == *is)))
        };
        self.statuses.iter().flat_map(of).collect()
    }

    fn replicas(&self) -> [([(&'static str, &str); 3], i64); 2] {
        let of = |state| {
            [
                ("namespace", self.namespace.as_str()),
                ("writer", self.name.as_str()),
                ("state", state),
            ]
        };
        [(of("desired"), self.desired), (of("ready"), self.ready)]
    }
}

fn writer_conditions(writer: &Writer) -> Option<&[Condition]> {
    writer.status.as_ref().map(|it| &*it.conditions)
}

fn stream_conditions(stream: &Stream) -> Option<&[Condition]> {
    stream.status.as_ref().map(|it| &*it.conditions)
}

fn subscription_conditions(subscription: &Subscription) -> Option<&[Condition]> {
    subscription.status.as_ref().map(|it| &*it.conditions)
}

/// Returns the objects that have a condition of this type, with a status other than `True`.
fn failures<K>(
    store: &Store<GuardedObject<K>>,
    r#type: &str,
    conditions: impl Fn(&K) -> Option<&[Condition]>,
) -> Failures
where
    K: Resource<DynamicType = ()> + Clone + 'static,
{
    let mut failures = Failures::new();
    for object in store.state() {
        let found = object.0.as_ref().ok().and_then(&conditions);
        let found = found.and_then(|all| find(all, r#type));
        if let Some(condition) = found.filter(|it| it.status != ConditionStatus::True.as_str()) {
            let names = failures
                .entry(object.namespace().unwrap_or_default())
                .or_default();
            names.insert(object.name_any(), condition.reason.clone());
            if names.len() > NAMED_OBJECTS_MAX {
                names.pop_last();
            }
        }
    }
    failures
}

fn failure_series<'a>(
    failures: &'a Failures,
    label: &'static str,
) -> impl Iterator<Item = ([(&'static str, &'a str); 3], i64)> {
    failures.iter().flat_map(move |(namespace, names)| {
        names.iter().map(move |(name, reason)| {
            let labels = [("namespace", namespace), (label, name), ("reason", reason)];
            (labels.map(|(key, value)| (key, value.as_str())), 1)
        })
    })
}

/// Returns the status of each condition type of an object.
fn object_statuses<K>(
    types: &[&'static str],
    object: &GuardedObject<K>,
    conditions: impl Fn(&K) -> Option<&[Condition]>,
) -> ConditionStatuses {
    match &object.0 {
        Ok(object) => statuses(types, conditions(object).unwrap_or_default()),
        Err(_) => undecodable_statuses(types),
    }
}

fn statuses(types: &[&'static str], conditions: &[Condition]) -> ConditionStatuses {
    let status = |r#type: &'static str| {
        let absent = if ABSENT_IF_FALSE.contains(&r#type) {
            ConditionStatus::False
        } else {
            ConditionStatus::Unknown
        };
        let found = find(conditions, r#type).map(|condition| condition.status.as_str());
        let of = |text: &str| STATUSES.into_iter().find(|status| status.as_str() == text);
        (
            r#type,
            found.map_or(absent, |text| of(text).unwrap_or(ConditionStatus::Unknown)),
        )
    };
    types.iter().map(|r#type| status(r#type)).collect()
}

/// Returns the statuses that the operator sets on an object whose spec it cannot deserialize.
fn undecodable_statuses(types: &[&'static str]) -> ConditionStatuses {
    let status = |r#type| match r#type {
        types::STALLED => ConditionStatus::True,
        types::READY | types::DELETING => ConditionStatus::False,
        _ => ConditionStatus::Unknown,
    };
    types
        .iter()
        .map(|r#type| (*r#type, status(*r#type)))
        .collect()
}

fn summarize(guarded: &GuardedObject<Writer>, statuses: ConditionStatuses) -> WriterSummary {
    let writer = guarded.0.as_ref().ok();
    let ready = writer.and_then(|writer| writer.status.as_ref()?.ready_replicas);
    WriterSummary {
        namespace: guarded.namespace().unwrap_or_default(),
        name: guarded.name_any(),
        statuses,
        desired: writer.map_or(0, |writer| writer.spec.replicas.into()),
        ready: ready.unwrap_or_default().into(),
    }
}

#[cfg(test)]
mod tests {
    use kube::runtime::reflector;
    use kube::runtime::watcher::Event;
    use pyramid_telemetry::metrics::{Registry, register, text};
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};

    use super::*;

    fn conditions(statuses: &[(&str, &str)]) -> Value {
        let condition = |(r#type, status): &(&str, &str)| {
            json!({"type": r#type, "status": status, "reason": "R", "message": "",
                "lastTransitionTime": "2030-01-01T00:00:00Z"})
        };
        statuses.iter().map(condition).collect()
    }

    fn writer(name: &str, replicas: i32, ready: i32, statuses: &[(&str, &str)]) -> Value {
        json!({"apiVersion": "pyramid.dev/v1", "kind": "Writer",
            "metadata": {"name": name, "namespace": "shop"},
            "spec": {"replicas": replicas, "objectStore": {"bucket": "abc"}},
            "status": {"readyReplicas": ready, "conditions": conditions(statuses)}})
    }

    fn stream(name: &str, statuses: &[(&str, &str)]) -> Value {
        json!({"apiVersion": "pyramid.dev/v1", "kind": "Stream",
            "metadata": {"name": name, "namespace": "shop"},
            "spec": {}, "status": {"conditions": conditions(statuses)}})
    }

    fn store<K>(objects: &[Value]) -> Store<GuardedObject<K>>
    where
        K: Resource<DynamicType = ()> + Clone + DeserializeOwned + 'static,
    {
        let (store, mut writer) = reflector::store();
        for object in objects {
            writer.apply_watcher_event(&Event::Apply(
                serde_json::from_value(object.clone()).unwrap(),
            ));
        }
        store
    }

    fn caches(writers: &[Value], streams: &[Value]) -> ObjectCaches {
        ObjectCaches {
            writers: store(writers),
            streams: store(streams),
            subscriptions: store(&[]),
        }
    }

    fn scrape(objects: &ObjectMetrics) -> String {
        let mut registry = Registry::with_prefix("pyramid_operator");
        register(&mut registry, objects.clone());
        text(&registry)
    }

    fn series<'a>(text: &'a str, prefix: &str) -> Vec<&'a str> {
        text.lines()
            .filter(|line| line.starts_with(prefix))
            .collect()
    }

    #[test]
    fn writer_exports_conditions_and_replicas() {
        let objects = ObjectMetrics::default();
        let statuses = [
            ("Ready", "False"),
            ("Progressing", "True"),
            ("StorageReady", "Unknown"),
        ];
        objects.set_caches(Some(caches(&[writer("billing", 3, 1, &statuses)], &[])));
        let text = scrape(&objects);
        let expected: Vec<String> =
            [
                ("Ready", [0, 1, 0]),
                ("Degraded", [0, 0, 1]),
                ("ReplicasSpread", [0, 0, 1]),
                ("Progressing", [1, 0, 0]),
                ("StorageReady", [0, 0, 1]),
                // This condition has not been set yet.
                ("ObjectStoreReady", [0, 0, 1]),
                // These conditions are absent while they are false.
                ("Drained", [0, 1, 0]),
                ("Stalled", [0, 1, 0]),
                ("Deleting", [0, 1, 0]),
            ]
            .into_iter()
            .flat_map(|(r#type, values)| {
                ["True", "False", "Unknown"].into_iter().zip(values).map(move |(status, value)| {
                format!(
                    "pyramid_operator_writer_condition{{namespace=\"shop\",writer=\"billing\",\
                     type=\"{type}\",status=\"{status}\"}} {value}"
                )
            })
            })
            .collect();
        assert_eq!(
            series(&text, "pyramid_operator_writer_condition{"),
            expected
        );
        let expected = [
            "pyramid_operator_writer_replicas{namespace=\"shop\",writer=\"billing\",\
             state=\"desired\"} 3",
            "pyramid_operator_writer_replicas{namespace=\"shop\",writer=\"billing\",\
             state=\"ready\"} 1",
        ];
        assert_eq!(series(&text, "pyramid_operator_writer_replicas{"), expected);
    }

    #[test]
    fn objects_are_counted_by_condition_status() {
        let objects = ObjectMetrics::default();
        let unreadable = json!({"apiVersion": "pyramid.dev/v1", "kind": "Stream",
            "metadata": {"name": "d", "namespace": "shop"}, "spec": {"writerRef": 7}});
        let streams = [
            stream("a", &[("Ready", "True")]),
            stream("b", &[("Ready", "True"), ("Stalled", "False")]),
            stream(
                "c",
                &[
                    ("Ready", "False"),
                    ("Stalled", "True"),
                    ("Deleting", "True"),
                ],
            ),
            unreadable,
            stream("e", &[]),
        ];
        objects.set_caches(Some(caches(&[], &streams)));
        let text = scrape(&objects);
        let counts = |kind: &str, r#type: &str| {
            ["True", "False", "Unknown"].map(|status| {
                let labels = format!("kind=\"{kind}\",type=\"{type}\",status=\"{status}\"");
                let found = series(
                    &text,
                    &format!("pyramid_operator_object_conditions{{{labels}}} "),
                );
                found[0].rsplit_once(' ').unwrap().1.parse::<u32>().unwrap()
            })
        };
        assert_eq!(counts("Stream", "Ready"), [2, 2, 1]);
        assert_eq!(counts("Stream", "Stalled"), [2, 3, 0]);
        assert_eq!(counts("Stream", "Deleting"), [1, 4, 0]);
        assert_eq!(counts("Stream", "Accepted"), [0, 0, 5]);
        assert_eq!(counts("Writer", "Ready"), [0, 0, 0]);
        assert_eq!(counts("Subscription", "Delivering"), [0, 0, 0]);
    }

    #[test]
    fn only_streams_with_a_failing_outbox_are_named() {
        let named = |streams: &[Value]| {
            let objects = ObjectMetrics::default();
            objects.set_caches(Some(caches(&[], streams)));
            let text = scrape(&objects);
            let found = series(&text, "pyramid_operator_stream_outbox_not_sending{");
            let labels = found
                .iter()
                .map(|it| it.split_once('{').unwrap().1.to_owned());
            labels.collect::<Vec<_>>()
        };
        let with = |name: &str, status| stream(name, &[("OutboxSending", status)]);
        let streams = [
            with("a", "True"),
            with("b", "False"),
            with("c", "Unknown"),
            stream("d", &[]),
        ];
        let expected =
            ["b", "c"].map(|it| format!(r#"namespace="shop",stream="{it}",reason="R"}} 1"#));
        assert_eq!(named(&streams), expected);

        let mut many: Vec<_> = (0..102).map(|n| with(&format!("s{n}"), "False")).collect();
        many[0]["metadata"]["namespace"] = json!("web");
        assert_eq!(named(&many).len(), NAMED_OBJECTS_MAX + 1);
    }

    #[test]
    fn only_totals_are_exported_above_1000_writers() {
        let writers = |count: usize| -> Vec<Value> {
            (0..count)
                .map(|n| writer(&format!("w{n}"), 1, 1, &[("Ready", "True")]))
                .collect()
        };
        let ready = "pyramid_operator_object_conditions{kind=\"Writer\",type=\"Ready\",\
                     status=\"True\"} ";
        for (count, replicas) in [(1_000, 2_000), (1_001, 0)] {
            let objects = ObjectMetrics::default();
            objects.set_caches(Some(caches(&writers(count), &[])));
            let text = scrape(&objects);
            assert_eq!(
                series(&text, "pyramid_operator_writer_replicas{").len(),
                replicas
            );
            assert_eq!(series(&text, ready), [format!("{ready}{count}")]);
        }
    }

    #[test]
    fn former_leader_exports_nothing() {
        let objects = ObjectMetrics::default();
        assert_eq!(
            series(&scrape(&objects), "pyramid_operator_object_conditions{"),
            [""; 0]
        );
        objects.set_caches(Some(caches(&[], &[])));
        assert_eq!(
            series(&scrape(&objects), "pyramid_operator_object_conditions{").len(),
            3 * 23
        );
        objects.set_caches(None);
        assert_eq!(
            series(&scrape(&objects), "pyramid_operator_object_conditions{"),
            [""; 0]
        );
    }
}
