//! [`Objects`]: how Writers, Streams and Subscriptions stand, as their status says.
//!
//! It is looked at when somebody asks, in the caches of the replica that leads: two replicas would
//! count every object twice, and the one that does not lead has no cache of all.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::core::DeserializeGuard;
use kube::runtime::reflector::Store;
use kube::{Resource, ResourceExt};
use pyramid_crds::condition::{ConditionStatus, find, types};
use pyramid_crds::{Stream, Subscription, Writer};
use pyramid_telemetry::metrics::{Collector, Scrape};

/// Writers that are shown one by one. If there are more, only their numbers are.
const WRITERS_MAX: usize = 1_000;

/// What a condition can say.
const TRUTHS: [ConditionStatus; 3] =
    [ConditionStatus::True, ConditionStatus::False, ConditionStatus::Unknown];
/// Conditions that are there only while they hold.
const ABSENT_IF_FALSE: [&str; 2] = [types::STALLED, types::DELETING];

const WRITER_TYPES: &[&str] = &[
    types::READY,
    types::PROGRESSING,
    types::STORAGE_READY,
    types::OBJECT_STORAGE_READY,
    types::STALLED,
    types::DELETING,
];
const STREAM_TYPES: &[&str] =
    &[types::READY, types::ACCEPTED, types::PROGRAMMED, types::STALLED, types::DELETING];
const SUBSCRIPTION_TYPES: &[&str] =
    &[types::READY, types::RESOLVED_REFS, types::PROGRAMMED, types::DELIVERING, types::STALLED];

/// One that cannot be read is there all the same.
type Guarded<K> = DeserializeGuard<K>;

/// What is looked at. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Objects(Arc<Mutex<Option<Caches>>>);

/// Caches that hold the whole cluster.
pub(crate) struct Caches {
    pub(crate) writers: Store<Guarded<Writer>>,
    pub(crate) streams: Store<Guarded<Stream>>,
    pub(crate) subscriptions: Store<Guarded<Subscription>>,
}

impl fmt::Debug for Objects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Objects").field("are_shown", &self.caches().is_some()).finish()
    }
}

impl Objects {
    /// From now on these are shown.
    pub(crate) fn show(&self, caches: Caches) {
        *self.caches() = Some(caches);
    }

    /// From now on nothing is.
    pub(crate) fn hide(&self) {
        *self.caches() = None;
    }

    fn caches(&self) -> MutexGuard<'_, Option<Caches>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Collector for Objects {
    fn collect(&self, scrape: &mut Scrape<'_>) -> fmt::Result {
        let mut found = Found::default();
        if let Some(caches) = &*self.caches() {
            found.look_at(caches);
        }
        found.write(scrape)
    }
}

/// What is said of one object: all its types.
type Said = Vec<(&'static str, ConditionStatus)>;

/// A Writer.
struct One {
    namespace: String,
    name: String,
    said: Said,
    desired: i64,
    ready: i64,
}

#[derive(Default)]
struct Found {
    writers: Vec<One>,
    /// By kind, type and what it says.
    objects: BTreeMap<(&'static str, &'static str, &'static str), i64>,
}

impl Found {
    fn look_at(&mut self, caches: &Caches) {
        self.count("Writer", WRITER_TYPES, &caches.writers, of_writer);
        self.count("Stream", STREAM_TYPES, &caches.streams, |stream: &Stream| {
            stream.status.as_ref().map(|it| &*it.conditions)
        });
        let subscriptions = &caches.subscriptions;
        self.count("Subscription", SUBSCRIPTION_TYPES, subscriptions, |found: &Subscription| {
            found.status.as_ref().map(|it| &*it.conditions)
        });
        let writers = caches.writers.state();
        if writers.len() <= WRITERS_MAX {
            let writers =
                writers.iter().map(|writer| one(writer, look(WRITER_TYPES, writer, of_writer)));
            self.writers = writers.collect();
        }
        self.writers.sort_by(|a, b| (&a.namespace, &a.name).cmp(&(&b.namespace, &b.name)));
    }

    fn count<K>(
        &mut self,
        kind: &'static str,
        types: &[&'static str],
        store: &Store<Guarded<K>>,
        conditions: impl Fn(&K) -> Option<&[Condition]>,
    ) where
        K: Resource<DynamicType = ()> + Clone + 'static,
    {
        for (r#type, truth) in types.iter().flat_map(|it| TRUTHS.map(|truth| (*it, truth))) {
            self.objects.insert((kind, r#type, truth.as_str()), 0);
        }
        // One after the other: there may be 100,000.
        for object in store.state() {
            for (r#type, truth) in look(types, &object, &conditions) {
                *self.objects.entry((kind, r#type, truth.as_str())).or_default() += 1;
            }
        }
    }

    fn write(&self, scrape: &mut Scrape<'_>) -> fmt::Result {
        scrape.gauges(
            "objects",
            None,
            "Writers, Streams and Subscriptions, by kind, type and status of each condition",
            self.objects.iter().map(|((kind, r#type, status), count)| {
                ([("kind", *kind), ("type", *r#type), ("status", *status)], *count)
            }),
        )?;
        scrape.gauges(
            "condition",
            None,
            "1 for what a condition of a Writer says, 0 for what it does not; up to 1000 Writers",
            self.writers.iter().flat_map(One::conditions),
        )?;
        scrape.gauges(
            "writer_replicas",
            None,
            "Replicas of a Writer by state: desired by its spec, and ready; up to 1000 Writers",
            self.writers.iter().flat_map(One::replicas),
        )
    }
}

impl One {
    /// Labels and value: 1 for what a condition says, 0 for what it does not say.
    fn conditions(&self) -> Vec<([(&'static str, &str); 5], i64)> {
        let labels = |r#type, truth: ConditionStatus| {
            [
                ("kind", "Writer"),
                ("namespace", self.namespace.as_str()),
                ("name", self.name.as_str()),
                ("type", r#type),
                ("status", truth.as_str()),
            ]
        };
        let of = |(r#type, is): &(&'static str, ConditionStatus)| {
            TRUTHS.map(|truth| (labels(*r#type, truth), i64::from(truth == *is)))
        };
        self.said.iter().flat_map(of).collect()
    }

    fn replicas(&self) -> [([(&'static str, &str); 3], i64); 2] {
        let of = |state| {
            [("namespace", self.namespace.as_str()), ("name", self.name.as_str()), ("state", state)]
        };
        [(of("desired"), self.desired), (of("ready"), self.ready)]
    }
}

fn of_writer(writer: &Writer) -> Option<&[Condition]> {
    writer.status.as_ref().map(|it| &*it.conditions)
}

/// What is said of an object with these conditions.
fn look<K>(
    types: &[&'static str],
    object: &Guarded<K>,
    conditions: impl Fn(&K) -> Option<&[Condition]>,
) -> Said {
    match &object.0 {
        Ok(object) => said(types, conditions(object).unwrap_or_default()),
        Err(_) => unreadable(types),
    }
}

fn said(types: &[&'static str], conditions: &[Condition]) -> Said {
    let truth = |r#type: &'static str| {
        let absent = if ABSENT_IF_FALSE.contains(&r#type) {
            ConditionStatus::False
        } else {
            ConditionStatus::Unknown
        };
        let found = find(conditions, r#type).map(|condition| condition.status.as_str());
        let of = |text: &str| TRUTHS.into_iter().find(|truth| truth.as_str() == text);
        (r#type, found.map_or(absent, |text| of(text).unwrap_or(ConditionStatus::Unknown)))
    };
    types.iter().map(|r#type| truth(r#type)).collect()
}

/// What the operator says of an object whose spec it cannot read.
fn unreadable(types: &[&'static str]) -> Said {
    let truth = |r#type| match r#type {
        types::STALLED => ConditionStatus::True,
        types::READY | types::DELETING => ConditionStatus::False,
        _ => ConditionStatus::Unknown,
    };
    types.iter().map(|r#type| (*r#type, truth(*r#type))).collect()
}

fn one(guarded: &Guarded<Writer>, said: Said) -> One {
    let writer = guarded.0.as_ref().ok();
    let ready = writer.and_then(|writer| writer.status.as_ref()?.ready_replicas);
    One {
        namespace: guarded.namespace().unwrap_or_default(),
        name: guarded.name_any(),
        said,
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

    fn conditions(said: &[(&str, &str)]) -> Value {
        let condition = |(r#type, status): &(&str, &str)| {
            json!({"type": r#type, "status": status, "reason": "R", "message": "",
                "lastTransitionTime": "2030-01-01T00:00:00Z"})
        };
        said.iter().map(condition).collect()
    }

    fn writer(name: &str, replicas: i32, ready: i32, said: &[(&str, &str)]) -> Value {
        json!({"apiVersion": "pyramid.dev/v1alpha1", "kind": "Writer",
            "metadata": {"name": name, "namespace": "shop"},
            "spec": {"replicas": replicas, "objectStorage": {"bucket": "abc"}},
            "status": {"readyReplicas": ready, "conditions": conditions(said)}})
    }

    fn stream(name: &str, said: &[(&str, &str)]) -> Value {
        json!({"apiVersion": "pyramid.dev/v1alpha1", "kind": "Stream",
            "metadata": {"name": name, "namespace": "shop"},
            "spec": {}, "status": {"conditions": conditions(said)}})
    }

    fn store<K>(objects: &[Value]) -> Store<Guarded<K>>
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

    fn caches(writers: &[Value], streams: &[Value]) -> Caches {
        Caches { writers: store(writers), streams: store(streams), subscriptions: store(&[]) }
    }

    fn shown(objects: &Objects) -> String {
        let mut registry = Registry::with_prefix("pyramid");
        register(&mut registry, objects.clone());
        text(&registry)
    }

    fn series<'a>(text: &'a str, begin: &str) -> Vec<&'a str> {
        text.lines().filter(|line| line.starts_with(begin)).collect()
    }

    #[test]
    fn a_writer_is_shown_with_each_of_its_conditions_and_its_replicas() {
        let objects = Objects::default();
        let said = [("Ready", "False"), ("Progressing", "True"), ("StorageReady", "Unknown")];
        objects.show(caches(&[writer("billing", 3, 1, &said)], &[]));
        let text = shown(&objects);
        let expected: Vec<String> = [
            ("Ready", [0, 1, 0]),
            ("Progressing", [1, 0, 0]),
            ("StorageReady", [0, 0, 1]),
            // What was not said yet.
            ("ObjectStorageReady", [0, 0, 1]),
            // What is absent while nothing is wrong.
            ("Stalled", [0, 1, 0]),
            ("Deleting", [0, 1, 0]),
        ]
        .into_iter()
        .flat_map(|(r#type, values)| {
            ["True", "False", "Unknown"].into_iter().zip(values).map(move |(status, value)| {
                format!(
                    "pyramid_condition{{kind=\"Writer\",namespace=\"shop\",name=\"billing\",\
                     type=\"{type}\",status=\"{status}\"}} {value}"
                )
            })
        })
        .collect();
        assert_eq!(series(&text, "pyramid_condition{"), expected);
        let expected = [
            "pyramid_writer_replicas{namespace=\"shop\",name=\"billing\",state=\"desired\"} 3",
            "pyramid_writer_replicas{namespace=\"shop\",name=\"billing\",state=\"ready\"} 1",
        ];
        assert_eq!(series(&text, "pyramid_writer_replicas{"), expected);
    }

    #[test]
    fn objects_are_counted_by_what_their_conditions_say() {
        let objects = Objects::default();
        let unreadable = json!({"apiVersion": "pyramid.dev/v1alpha1", "kind": "Stream",
            "metadata": {"name": "d", "namespace": "shop"}, "spec": {"writerRef": 7}});
        let streams = [
            stream("a", &[("Ready", "True")]),
            stream("b", &[("Ready", "True"), ("Stalled", "False")]),
            stream("c", &[("Ready", "False"), ("Stalled", "True"), ("Deleting", "True")]),
            unreadable,
            stream("e", &[]),
        ];
        objects.show(caches(&[], &streams));
        let text = shown(&objects);
        let counts = |kind: &str, r#type: &str| {
            ["True", "False", "Unknown"].map(|status| {
                let labels = format!("kind=\"{kind}\",type=\"{type}\",status=\"{status}\"");
                let found = series(&text, &format!("pyramid_objects{{{labels}}} "));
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
    fn above_a_thousand_writers_only_their_number_is_shown() {
        let writers = |count: usize| -> Vec<Value> {
            (0..count).map(|n| writer(&format!("w{n}"), 1, 1, &[("Ready", "True")])).collect()
        };
        let ready = "pyramid_objects{kind=\"Writer\",type=\"Ready\",status=\"True\"} ";
        for (count, replicas) in [(1_000, 2_000), (1_001, 0)] {
            let objects = Objects::default();
            objects.show(caches(&writers(count), &[]));
            let text = shown(&objects);
            assert_eq!(series(&text, "pyramid_writer_replicas{").len(), replicas);
            assert_eq!(series(&text, ready), [format!("{ready}{count}")]);
        }
    }

    #[test]
    fn a_replica_that_leads_no_more_shows_nothing() {
        let objects = Objects::default();
        assert_eq!(series(&shown(&objects), "pyramid_objects{"), [""; 0]);
        objects.show(caches(&[], &[]));
        assert_eq!(series(&shown(&objects), "pyramid_objects{").len(), 3 * 16);
        objects.hide();
        assert_eq!(series(&shown(&objects), "pyramid_objects{"), [""; 0]);
    }
}
