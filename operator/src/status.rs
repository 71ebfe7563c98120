//! Status updates by server-side apply. Each update contains all fields of one field manager and is
//! sent only if it changes something.

pub(crate) mod outbox;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::api::{ApiResource, DynamicObject, Patch, PatchParams};
use kube::{Api, Resource, ResourceExt};
use pyramid_crds::condition::{ConditionContext, ConditionStatus, find};
use serde_json::{Map, Value, json};

/// A condition without its generation and transition time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DesiredCondition {
    pub(crate) r#type: &'static str,
    pub(crate) status: ConditionStatus,
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

impl DesiredCondition {
    pub(crate) fn new(
        r#type: &'static str,
        status: ConditionStatus,
        reason: &'static str,
        message: impl Into<String>,
    ) -> Self {
        Self {
            r#type,
            status,
            reason,
            message: message.into(),
        }
    }

    /// Returns a copy with a different condition type.
    pub(crate) fn with_type(&self, r#type: &'static str) -> Self {
        Self {
            r#type,
            ..self.clone()
        }
    }
}

/// The part of an object's status that one field manager owns.
#[derive(Debug)]
pub(crate) struct StatusUpdate<'a> {
    pub(crate) manager: &'static str,
    /// The manager's fields and their desired values. `Null` removes a field.
    pub(crate) fields: Vec<(&'static str, Value)>,
    /// The condition types that the manager owns.
    pub(crate) types: &'a [&'static str],
    /// The desired conditions. Owned types that are not listed here are removed.
    pub(crate) desired: &'a [DesiredCondition],
}

/// An object and its current status.
pub(crate) struct CurrentStatus<'a, K> {
    pub(crate) object: &'a K,
    /// The status as JSON, or `Null` if it is absent or unreadable.
    pub(crate) status: Value,
    pub(crate) conditions: &'a [Condition],
}

/// Applies `update` if it changes the status, and returns whether it did. It is not an error if the
/// object has been deleted or replaced.
pub(crate) async fn write<K: Resource<DynamicType = ()>>(
    client: &kube::Client,
    current: &CurrentStatus<'_, K>,
    update: &StatusUpdate<'_>,
) -> Result<bool, kube::Error> {
    let Some(status) = updated_status(current, update, now()) else {
        return Ok(false);
    };
    let patch = json!({
        "apiVersion": K::api_version(&()),
        "kind": K::kind(&()),
        "metadata": { "name": current.object.name_any(), "uid": current.object.uid() },
        "status": status,
    });
    let api = api::<K>(client, &current.object.namespace().unwrap_or_default());
    let params = PatchParams::apply(update.manager).force();
    let done = api
        .patch_status(&current.object.name_any(), &params, &Patch::Apply(&patch))
        .await;
    done.map(|_| true).or_else(ignore_not_found)
}

/// Reads the status and conditions of an object without decoding its spec. Both are empty if the
/// object does not exist.
pub(crate) async fn read<K: Resource<DynamicType = ()>>(
    client: &kube::Client,
    namespace: &str,
    name: &str,
) -> Result<(Value, Vec<Condition>), kube::Error> {
    let found = api::<K>(client, namespace).get_opt(name).await?;
    Ok(found.map(split_status).unwrap_or_default())
}

fn split_status(mut found: DynamicObject) -> (Value, Vec<Condition>) {
    let status = found
        .data
        .get_mut("status")
        .map(Value::take)
        .unwrap_or_default();
    let conditions = status.get("conditions").cloned().unwrap_or_default();
    (
        status,
        serde_json::from_value(conditions).unwrap_or_default(),
    )
}

/// Returns whether applying `update` would change the status.
pub(crate) fn would_change<K: Resource<DynamicType = ()>>(
    current: &CurrentStatus<'_, K>,
    update: &StatusUpdate<'_>,
) -> bool {
    updated_status(current, update, now()).is_some()
}

fn now() -> Time {
    Time(jiff::Timestamp::now())
}

/// Converts a log time in Unix milliseconds to a Kubernetes time in whole seconds. Returns `None`
/// for 0.
pub(crate) fn log_time(ms: u64) -> Option<Time> {
    let seconds = i64::try_from(ms / 1000).ok().filter(|_| ms > 0)?;
    jiff::Timestamp::from_second(seconds).ok().map(Time)
}

/// Returns the status to apply, or `None` if nothing would change.
fn updated_status<K: Resource<DynamicType = ()>>(
    current: &CurrentStatus<'_, K>,
    update: &StatusUpdate<'_>,
    now: Time,
) -> Option<Value> {
    let generation = current.object.meta().generation.unwrap_or_default();
    let observation = ConditionContext {
        previous: current.conditions,
        generation,
        now,
    };
    let conditions: Vec<Condition> = update
        .desired
        .iter()
        .map(|condition| {
            observation.condition(
                condition.r#type,
                condition.status,
                condition.reason,
                condition.message.clone(),
            )
        })
        .collect();
    let same_conditions = update
        .types
        .iter()
        .all(|r#type| find(current.conditions, r#type) == find(&conditions, r#type));
    let same_fields = update
        .fields
        .iter()
        .all(|(name, value)| current.status.get(name).unwrap_or(&Value::Null) == value);
    if same_conditions && same_fields {
        return None;
    }
    // Omitting a field removes it, whereas a null would be stored and owned by this manager.
    let fields = update.fields.iter().filter(|(_, value)| !value.is_null());
    let mut status: Map<_, _> = fields
        .map(|(name, value)| ((*name).to_owned(), value.clone()))
        .collect();
    if !conditions.is_empty() {
        status.insert("conditions".to_owned(), json!(conditions));
    }
    Some(Value::Object(status))
}

/// Returns an untyped API for `K`, which also works for objects that cannot be decoded.
pub(crate) fn api<K: Resource<DynamicType = ()>>(
    client: &kube::Client,
    namespace: &str,
) -> Api<DynamicObject> {
    Api::namespaced_with(client.clone(), namespace, &ApiResource::erase::<K>(&()))
}

/// Ignores the errors for an object that was deleted or replaced by one with the same name.
fn ignore_not_found(error: kube::Error) -> Result<bool, kube::Error> {
    if let kube::Error::Api(status) = &error
        && (status.is_not_found() || is_uid_mismatch(status))
    {
        return Ok(false);
    }
    Err(error)
}

/// Returns whether an apply was rejected because the object has a different UID.
pub(crate) fn is_uid_mismatch(status: &kube::core::Status) -> bool {
    matches!(status.code, 409 | 422) && status.message.contains("uid")
}

#[cfg(test)]
mod tests {
    use pyramid_crds::Stream;
    use pyramid_crds::condition::ConditionStatus::{False, True};
    use pyramid_crds::condition::{reasons, types};

    use super::*;

    fn parse_time(text: &str) -> Time {
        serde_json::from_value(json!(text)).unwrap()
    }

    fn stream() -> Stream {
        serde_saphyr::from_str(
            "
metadata: {name: orders, namespace: shop, uid: u, generation: 3}
spec: {}
status:
  observedGeneration: 3
  streamID: 7
  nextOffset: 12
  conditions:
  - {type: Ready, status: 'True', reason: Ready, message: '', observedGeneration: 3,
     lastTransitionTime: '2030-01-01T00:00:00Z'}
  - {type: Deleting, status: 'True', reason: Deleting, message: '', observedGeneration: 3,
     lastTransitionTime: '2030-01-01T00:00:00Z'}",
        )
        .unwrap()
    }

    fn status(
        stream: &Stream,
        fields: Vec<(&'static str, Value)>,
        owned: &[&'static str],
        desired: &[DesiredCondition],
    ) -> Option<Value> {
        let status = stream.status.as_ref().unwrap();
        let current = CurrentStatus {
            object: stream,
            status: serde_json::to_value(status).unwrap(),
            conditions: &status.conditions,
        };
        let update = StatusUpdate {
            manager: "m",
            fields,
            types: owned,
            desired,
        };
        updated_status(&current, &update, parse_time("2030-02-02T00:00:00Z"))
    }

    fn ready_condition(status: ConditionStatus) -> DesiredCondition {
        DesiredCondition::new(types::READY, status, reasons::READY, "")
    }

    #[test]
    fn log_time_round_trips_through_json() {
        let written = log_time(1_893_456_000_999).unwrap();
        assert_eq!(json!(written), "2030-01-01T00:00:00Z");
        assert_eq!(
            serde_json::from_value::<Time>(json!(written)).unwrap(),
            written
        );
        assert_eq!(log_time(0), None);
    }

    #[test]
    fn unchanged_status_is_not_written() {
        let fields = || vec![("observedGeneration", json!(3)), ("streamID", json!(7))];
        let owned = [types::READY, types::STALLED];
        assert_eq!(
            status(&stream(), fields(), &owned, &[ready_condition(True)]),
            None
        );
    }

    #[test]
    fn any_change_writes_all_owned_fields() {
        let fields = |id: Value| vec![("observedGeneration", json!(3)), ("streamID", id)];
        let condition = |status: &str, time: &str| {
            json!([{"type": "Ready", "status": status, "reason": "Ready", "message": "",
                "observedGeneration": 3, "lastTransitionTime": time}])
        };
        let owned = [types::READY];
        assert_eq!(
            status(
                &stream(),
                fields(json!(8)),
                &owned,
                &[ready_condition(True)]
            ),
            Some(json!({"observedGeneration": 3, "streamID": 8,
                "conditions": condition("True", "2030-01-01T00:00:00Z")}))
        );
        assert_eq!(
            status(
                &stream(),
                fields(Value::Null),
                &owned,
                &[ready_condition(False)]
            ),
            Some(json!({"observedGeneration": 3,
                "conditions": condition("False", "2030-02-02T00:00:00Z")}))
        );
    }

    /// If it were reported repeatedly, every reconciliation of the object would update its status.
    #[test]
    fn undecodable_object_is_reported_once() {
        let condition = json!({"type": "Ready", "status": "False", "reason": "Ready",
            "message": "", "observedGeneration": 3, "lastTransitionTime": "2030-01-01T00:00:00Z"});
        let found = json!({
            "apiVersion": "pyramid.dev/v1",
            "kind": "Stream",
            "metadata": {"name": "orders", "namespace": "shop", "generation": 3},
            "spec": {"retention": "invalid"},
            "status": {"observedGeneration": 3, "conditions": [condition]},
        });
        let (status, conditions) = split_status(serde_json::from_value(found).unwrap());
        let again = |ready_status| {
            let object = &stream();
            let current = CurrentStatus {
                object,
                status: status.clone(),
                conditions: &conditions,
            };
            let desired = &[ready_condition(ready_status)];
            let fields = vec![("observedGeneration", json!(3))];
            let update = StatusUpdate {
                manager: "m",
                fields,
                types: &[types::READY],
                desired,
            };
            updated_status(&current, &update, parse_time("2030-02-02T00:00:00Z"))
        };
        assert_eq!(again(False), None);
        assert!(again(True).is_some());
    }

    #[test]
    fn obsolete_condition_is_removed() {
        let owned = [types::READY, types::DELETING];
        let written = status(&stream(), vec![], &owned, &[ready_condition(True)]).unwrap();
        assert_eq!(written["conditions"].as_array().unwrap().len(), 1);
        assert_eq!(
            status(&stream(), vec![], &[types::READY], &[ready_condition(True)]),
            None
        );
    }
}
