//! Applies changes of the chart value `defaultWriter.spec` to the default Writer.
//!
//! The Writer records the value that was last applied in an annotation, and only fields that differ
//! from that record are patched. A restart of the operator therefore never reverts a `kubectl scale`
//! or `kubectl edit`. The spec and the record change in one request.

use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt};
use pyramid_crds::writer::DEFAULT_NAME;
use pyramid_crds::{Writer, annotation};
use serde_json::{Map, Value, json};

use super::error::Error;
use crate::context::Context;
use crate::controllers::pause;
use crate::kubernetes::{FIELD_MANAGER, error_message};

/// The result of [`sync`].
#[derive(Debug)]
pub(super) enum SyncOutcome {
    /// The chart has no change for this Writer.
    Unchanged,
    /// The Writer was patched, and has to be read again.
    Applied,
    /// The change was not applied, as this message explains.
    Refused(String),
}

/// Patches the default Writer if the chart value has changed. Fails only on a conflict, because a
/// refused change must not stop the reconciliation of the current spec.
pub(super) async fn sync(context: &Context, writer: &Writer) -> Result<SyncOutcome, Error> {
    let settings = &context.settings.default_writer;
    let is_managed = settings.create
        && writer.namespace().as_ref() == Some(&context.namespace)
        && writer.name_any() == DEFAULT_NAME
        && writer.metadata.deletion_timestamp.is_none();
    let Some(wanted) = is_managed.then(|| settings.writer_spec()).flatten() else {
        return Ok(SyncOutcome::Unchanged);
    };
    let refused =
        |why: &str| SyncOutcome::Refused(format!("defaultWriter.spec was not applied: {why}"));
    let patch = match build_patch(writer, &wanted) {
        Ok(Some(patch)) => Patch::Merge(patch),
        Ok(None) => return Ok(SyncOutcome::Unchanged),
        Err(why) => return Ok(refused(why)),
    };
    let api = Api::<Writer>::namespaced(context.client.clone(), &context.namespace);
    let params =
        PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..Default::default() };
    match api.patch_metadata(DEFAULT_NAME, &params.validation_strict(), &patch).await {
        Ok(_) => Ok(SyncOutcome::Applied),
        Err(kube::Error::Api(status)) if status.is_conflict() => {
            Err(Error::kube("update the default Writer")(kube::Error::Api(status)))
        }
        Err(error) => Ok(refused(&error_message(&error))),
    }
}

/// Returns the merge patch for the Writer, `None` if it is up to date, or why it must not be patched.
fn build_patch(
    writer: &Writer,
    wanted: &Map<String, Value>,
) -> Result<Option<Value>, &'static str> {
    let recorded = writer.annotations().get(annotation::CHART_SPEC);
    let recorded: Map<String, Value> = recorded.and_then(|it| serde_json::from_str(it).ok()).ok_or(
        "this Writer was not created from the chart; annotate it with pyramid.dev/chart-spec='{}' \
         to apply the value, or set defaultWriter.create=false",
    )?;
    if &recorded == wanted {
        return Ok(None);
    }
    if pause::is_paused(writer) {
        return Err("this Writer is paused; remove the annotation pyramid.dev/paused");
    }
    Ok(Some(json!({
        "metadata": {
            "resourceVersion": writer.metadata.resource_version,
            "annotations": { annotation::CHART_SPEC: json!(wanted).to_string() },
        },
        "spec": changes(&recorded, wanted, &json!(writer.spec)),
    })))
}

/// Returns the merge patch that makes the changes from `old` to `new` in the object `live`.
fn changes(old: &Map<String, Value>, new: &Map<String, Value>, live: &Value) -> Map<String, Value> {
    let changed = old.keys().chain(new.keys()).filter(|key| old.get(*key) != new.get(*key));
    let change = |key: &String| match (old.get(key), new.get(key), live.get(key)) {
        (Some(Value::Object(old)), Some(Value::Object(new)), Some(live)) => {
            Value::Object(changes(old, new, live))
        }
        // A removed object keeps the fields that did not come from the chart.
        (Some(Value::Object(old)), None, Some(live @ Value::Object(fields))) => {
            let removals = changes(old, &Map::new(), live);
            let is_emptied = fields.keys().all(|key| removals.get(key) == Some(&Value::Null));
            if is_emptied { Value::Null } else { Value::Object(removals) }
        }
        (_, new, _) => new.cloned().unwrap_or_default(),
    };
    changed.map(|key| (key.clone(), change(key))).collect()
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{from, writer};
    use super::*;

    #[test]
    fn only_changed_fields_are_patched() {
        let old = json!({"replicas": 3, "image": "a", "storage": {"size": "1Gi"}});
        let new = json!({"replicas": 3, "storage": {"size": "2Gi"}, "chunks": {"size": "1Mi"}});
        let live = json!({"replicas": 5, "image": "a", "storage": {"size": "1Gi", "other": 1}});
        let expected =
            json!({"image": null, "storage": {"size": "2Gi"}, "chunks": {"size": "1Mi"}});
        assert_eq!(json!(changes(&from(old), &from(new), &live)), expected);
    }

    #[test]
    fn removed_object_keeps_manual_fields() {
        let old = json!({"pod": {"labels": {"a": "1"}}});
        let remove = |live: &Value| json!(changes(&from(old.clone()), &Map::new(), live));
        assert_eq!(remove(&old), json!({"pod": null}));
        let edited = json!({"pod": {"labels": {"a": "1"}, "annotations": {"restartedAt": "1"}}});
        assert_eq!(remove(&edited), json!({"pod": {"labels": null}}));
    }

    #[test]
    fn foreign_or_paused_writer_is_not_patched() {
        let (mut writer, wanted) = (writer(), from(json!({"replicas": 3})));
        assert!(build_patch(&writer, &wanted).unwrap_err().contains("not created from the chart"));
        writer.annotations_mut().insert(annotation::CHART_SPEC.to_owned(), "{}".to_owned());
        assert_eq!(build_patch(&writer, &wanted).unwrap().unwrap()["spec"], json!(wanted));
        writer.annotations_mut().insert(annotation::PAUSED.to_owned(), "true".to_owned());
        assert!(build_patch(&writer, &wanted).unwrap_err().contains("is paused"));
        assert_eq!(build_patch(&writer, &Map::new()), Ok(None));
    }
}
