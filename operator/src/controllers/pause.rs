//! The Writer annotation `pyramid.dev/paused`.

use kube::ResourceExt as _;
use pyramid_crds::{Writer, annotation};

/// The message of the condition `Paused`.
pub(super) const MESSAGE: &str =
    "Changes are not applied; remove the annotation pyramid.dev/paused to resume";

/// Returns whether the Writer is paused. A deletion ends the pause, because a finalizer would
/// otherwise block the deletion of the namespace.
pub(super) fn is_paused(writer: &Writer) -> bool {
    writer
        .annotations()
        .get(annotation::PAUSED)
        .is_some_and(|value| value == annotation::TRUE)
        && writer.metadata.deletion_timestamp.is_none()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_true_pauses_and_deletion_resumes() {
        let paused = |value: &str, deleted: Option<&str>| {
            let metadata =
                json!({"annotations": {annotation::PAUSED: value}, "deletionTimestamp": deleted});
            let spec = json!({"objectStore": {"bucket": "abc"}});
            is_paused(&serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
        };
        assert!(paused("true", None));
        assert!(!paused("false", None));
        assert!(!paused("true", Some("2030-01-01T00:00:00Z")));
    }
}
