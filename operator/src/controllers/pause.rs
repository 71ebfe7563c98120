//! The annotation `pyramid.dev/paused`, and the condition that reports it.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{Resource, ResourceExt};
use pyramid_crds::annotation;
use pyramid_crds::condition::ConditionStatus::True;
use pyramid_crds::condition::{reasons, types};
use serde_json::Value;

use crate::controllers::reconcile_loop::Error;
use crate::controllers::status::{self, CurrentStatus, DesiredCondition, StatusUpdate};

/// The field manager that owns only the condition `Paused` of Streams and Subscriptions, so that
/// setting it leaves the rest of the status unchanged.
const PAUSE_MANAGER: &str = "pyramid-operator-pause";

/// The message of the condition `Paused`.
pub(super) const MESSAGE: &str =
    "Changes are not applied; remove the annotation pyramid.dev/paused to resume";

/// Returns whether the object is paused. A deletion ends the pause, because a finalizer would
/// otherwise block the deletion of the namespace.
pub(super) fn is_paused(object: &impl Resource) -> bool {
    object.annotations().get(annotation::PAUSED).is_some_and(|value| value == annotation::TRUE)
        && object.meta().deletion_timestamp.is_none()
}

/// Sets or removes the condition `Paused` of a Stream or Subscription, if necessary.
pub(super) async fn report<K: Resource<DynamicType = ()>>(
    client: &kube::Client,
    object: &K,
    conditions: &[Condition],
) -> Result<(), Error> {
    let paused = is_paused(object).then(|| {
        DesiredCondition::new(types::PAUSED, True, reasons::RECONCILIATION_PAUSED, MESSAGE)
    });
    let update = StatusUpdate {
        manager: PAUSE_MANAGER,
        fields: Vec::new(),
        types: &[types::PAUSED],
        desired: paused.as_slice(),
    };
    let current = CurrentStatus { object, status: Value::Null, conditions };
    status::write(client, &current, &update).await.map(drop).map_err(Error::kube("update status"))
}

#[cfg(test)]
mod tests {
    use pyramid_crds::Stream;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_true_pauses_and_deletion_resumes() {
        let paused = |value: &str, deleted: Option<&str>| {
            let metadata =
                json!({"annotations": {annotation::PAUSED: value}, "deletionTimestamp": deleted});
            let stream = json!({"metadata": metadata, "spec": {}});
            is_paused(&serde_json::from_value::<Stream>(stream).unwrap())
        };
        assert!(paused("true", None));
        assert!(!paused("false", None));
        assert!(!paused("true", Some("2030-01-01T00:00:00Z")));
    }
}
