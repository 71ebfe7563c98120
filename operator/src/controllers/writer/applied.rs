//! Remembers which child objects of a Writer are already applied.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use kube::{Resource, ResourceExt};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::Value;

/// Fingerprints of one Writer's child objects, used to skip applies that would change nothing.
///
/// The API server adds defaults and normalizes quantities, so the desired object cannot be compared
/// with the current one. Instead, both the request and its result are hashed. A new leader starts
/// empty and applies each child once.
#[derive(Debug, Default)]
pub(crate) struct AppliedChildren(Mutex<HashMap<String, ChildFingerprints>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ChildFingerprints {
    desired: u64,
    current: u64,
}

impl AppliedChildren {
    /// Returns whether applying `wanted` would leave the freshly read `current` unchanged.
    pub(crate) fn is_current<K: Resource<DynamicType = ()> + Serialize>(
        &self,
        wanted: &K,
        current: Option<&K>,
    ) -> bool {
        let known = self.0.lock().get(&name(wanted)).copied();
        let now = current.map(|current| ChildFingerprints {
            desired: fingerprint(wanted, true),
            current: fingerprint(current, false),
        });
        known.is_some() && known == now
    }

    /// Records that applying `wanted` resulted in `current`.
    pub(crate) fn record<K: Resource<DynamicType = ()> + Serialize>(
        &self,
        wanted: &K,
        current: &K,
    ) {
        let fingerprints = ChildFingerprints {
            desired: fingerprint(wanted, true),
            current: fingerprint(current, false),
        };
        self.0.lock().insert(name(wanted), fingerprints);
    }
}

fn name<K: Resource<DynamicType = ()>>(object: &K) -> String {
    format!("{} {}", K::kind(&()), object.name_any())
}

/// Hashes the fields that an apply controls. The UID of a desired object is ignored, because it is
/// only set once the child exists.
fn fingerprint<K: Serialize>(object: &K, is_wanted: bool) -> u64 {
    let mut value = serde_json::to_value(object).unwrap_or_default();
    if let Some(object) = value.as_object_mut() {
        object.remove("status");
    }
    if let Some(metadata) = value.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("resourceVersion");
        if is_wanted {
            metadata.remove("uid");
        }
    }
    let mut hasher = DefaultHasher::new();
    value.to_string().hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Service;
    use serde_json::json;

    use super::*;

    fn service(value: &Value) -> Service {
        serde_json::from_value(value.clone()).unwrap()
    }

    fn desired_service() -> Value {
        json!({"metadata": {"name": "main-writer"}, "spec": {"ports": [{"port": 7400}]}})
    }

    fn current_service() -> Value {
        json!({
            "metadata": {"name": "main-writer", "uid": "u", "resourceVersion": "7"},
            "spec": {"ports": [{"port": 7400, "protocol": "TCP"}], "clusterIP": "10.0.0.7"},
        })
    }

    fn is_current(wanted_now: &Value, current_now: Option<&Value>) -> bool {
        let applied = AppliedChildren::default();
        applied.record(&service(&desired_service()), &service(&current_service()));
        applied.is_current(&service(wanted_now), current_now.map(service).as_ref())
    }

    /// Returns `value` with the field at the JSON pointer `place` replaced.
    fn with_field(mut value: Value, pointer: &str, new: Value) -> Value {
        let (parent, name) = pointer.rsplit_once('/').unwrap();
        let parent = value.pointer_mut(parent).unwrap().as_object_mut().unwrap();
        parent.insert(name.to_owned(), new);
        value
    }

    #[test]
    fn unchanged_child_is_current() {
        assert!(is_current(&desired_service(), Some(&current_service())));
        assert!(is_current(
            &with_field(desired_service(), "/metadata/uid", json!("u")),
            Some(&current_service())
        ));
        let touched = with_field(current_service(), "/metadata/resourceVersion", json!("8"));
        let touched = with_field(touched, "/status", json!({"loadBalancer": {}}));
        assert!(is_current(&desired_service(), Some(&touched)));
    }

    #[test]
    fn modified_or_recreated_child_is_not_current() {
        for (pointer, new) in [
            ("/spec/ports", json!([])),
            ("/metadata/labels", json!({"a": "b"})),
            ("/metadata/uid", json!("other")),
        ] {
            assert!(
                !is_current(
                    &desired_service(),
                    Some(&with_field(current_service(), pointer, new))
                ),
                "{pointer}"
            );
        }
        assert!(!is_current(&desired_service(), None));
    }

    #[test]
    fn changed_desired_child_is_not_current() {
        assert!(!is_current(
            &with_field(desired_service(), "/spec/ports", json!([])),
            Some(&current_service())
        ));
        assert!(!is_current(
            &with_field(desired_service(), "/metadata/name", json!("x")),
            Some(&current_service())
        ));
    }

    #[test]
    fn unapplied_child_is_not_current() {
        let applied = AppliedChildren::default();
        assert!(!applied.is_current(
            &service(&desired_service()),
            Some(&service(&current_service()))
        ));
        assert!(!applied.is_current(&service(&desired_service()), None));
    }
}
