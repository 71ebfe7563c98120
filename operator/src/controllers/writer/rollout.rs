//! Serializes rolling updates across Writers.
//!
//! Only one Writer at a time has a serving Pod evicted, and the next one waits until it is stable
//! again. A broken template, such as one with a nonexistent image, therefore takes down a single
//! Writer.
//!
//! A Writer's `Progressing` condition has the reason `RollingUpdate` from before the eviction until
//! the Writer is stable, even across later templates. No state is kept in memory, so a new leader
//! makes the same decisions.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use pyramid_crds::Writer;
use pyramid_crds::condition::{find, is_true, reasons, types};

use crate::controllers::cache::writers::WriterName;
use crate::settings::Settings;

/// After this time, a Writer stops blocking others with the same image if another Writer is stable
/// on the new template. The template then works, and one tenant must not be able to block all
/// updates.
const BLOCKING_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns the Writer that must become stable before a serving Pod of `own` may be evicted.
pub(super) fn find_blocker(
    own: &Writer,
    writers: &[Writer],
    settings: &Settings,
    now: Timestamp,
) -> Option<WriterName> {
    let wanted = |writer: &Writer| {
        writer.spec.image.clone().unwrap_or_else(|| settings.writer_image.clone())
    };
    let (own, image) = (WriterName::from_writer(own), wanted(own));
    // A Writer that is waiting for its update is also ready, but its old template may differ in
    // more than the image.
    let works = |writer: &Writer| {
        let running = writer.status.as_ref().and_then(|status| status.image.as_ref());
        let is_stable = progressing_condition(writer).is_some_and(|c| c.reason == reasons::STABLE);
        is_ready(writer) && is_stable && running == Some(&image)
    };
    let is_other = |writer: &&Writer| WriterName::from_writer(writer) != own;
    let has_worked = writers.iter().filter(is_other).any(works);
    let blocks = |writer: &&Writer| {
        let namespace = writer.namespace().unwrap_or_default();
        writer.metadata.deletion_timestamp.is_none()
            && settings.allows_writers_in(&namespace)
            && wanted(writer) == image
            && rolling_update_condition(writer).is_some_and(|rolling| {
                // A time in the future is caused by clock skew.
                let elapsed = now.duration_since(rolling.last_transition_time.0);
                let elapsed = Duration::try_from(elapsed).unwrap_or_default();
                elapsed < BLOCKING_TIMEOUT || !(is_ready(writer) || has_worked)
            })
    };
    writers.iter().filter(is_other).find(blocks).map(WriterName::from_writer)
}

/// Returns whether the status shows that a serving Pod is being replaced.
pub(super) fn is_rolling(writer: &Writer) -> bool {
    rolling_update_condition(writer).is_some()
}

fn rolling_update_condition(writer: &Writer) -> Option<&Condition> {
    progressing_condition(writer)
        .filter(|progressing| progressing.reason == reasons::ROLLING_UPDATE)
}

fn progressing_condition(writer: &Writer) -> Option<&Condition> {
    find(&writer.status.as_ref()?.conditions, types::PROGRESSING)
}

fn is_ready(writer: &Writer) -> bool {
    let conditions = writer.status.as_ref().map(|status| &*status.conditions).unwrap_or_default();
    is_true(conditions, types::READY)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::fixture::{from, settings};
    use super::*;

    const NEW_IMAGE: &str = "localhost/pyramid-writer:0.1.0";
    const OLD_IMAGE: &str = "localhost/pyramid-writer:0.0.9";

    /// Returns a Writer that runs `image` and has had the reason `progressing` since 2030.
    fn writer(name: &str, image: &str, ready: &str, progressing: &str) -> Writer {
        let condition = |r#type: &str, status: &str, reason: &str| {
            json!({
                "type": r#type, "status": status, "reason": reason, "message": "",
                "lastTransitionTime": "2030-01-01T00:00:00Z",
            })
        };
        from(json!({
            "metadata": {"name": name, "namespace": "shop"},
            "spec": {"objectStorage": {"bucket": "abc"}},
            "status": {
                "image": image,
                "conditions": [
                    condition("Ready", ready, "NoLeader"),
                    condition("Progressing", "True", progressing),
                ],
            },
        }))
    }

    fn blocker_at(time: &str, writers: &[Writer]) -> Option<String> {
        let own = writer("own", OLD_IMAGE, "True", "Stable");
        let now = time.parse().unwrap();
        find_blocker(&own, writers, &settings(), now).map(|writer| writer.to_string())
    }

    const ONE_SECOND_LATER: &str = "2030-01-01T00:00:01Z";
    const NEXT_DAY: &str = "2030-01-02T00:00:00Z";

    #[test]
    fn bad_image_stops_at_the_first_writer() {
        let first = writer("first", NEW_IMAGE, "False", "RollingUpdate");
        let others = [first, writer("other", OLD_IMAGE, "True", "Stable")];
        for time in [ONE_SECOND_LATER, NEXT_DAY] {
            assert_eq!(blocker_at(time, &others).as_deref(), Some("shop/first"), "{time}");
        }
        assert_eq!(blocker_at(NEXT_DAY, &[writer("first", NEW_IMAGE, "True", "Stable")]), None);
    }

    /// A template is bad if, for example, the cluster rejects its security context.
    #[test]
    fn bad_template_stops_at_the_first_writer() {
        let first = writer("first", NEW_IMAGE, "False", "RollingUpdate");
        let others = [first, writer("other", NEW_IMAGE, "True", "RolloutBlocked")];
        assert_eq!(blocker_at(NEXT_DAY, &others).as_deref(), Some("shop/first"));
    }

    #[test]
    fn writers_are_updated_one_at_a_time() {
        // The Pod was just evicted, and the status does not reflect that yet.
        let evicted = [writer("a", OLD_IMAGE, "True", "RollingUpdate")];
        assert_eq!(blocker_at(ONE_SECOND_LATER, &evicted).as_deref(), Some("shop/a"));
        // The eviction is denied, for example by a PodDisruptionBudget.
        assert_eq!(blocker_at(NEXT_DAY, &evicted), None);
    }

    #[test]
    fn unrelated_failure_does_not_block_all_updates() {
        assert_eq!(
            blocker_at(ONE_SECOND_LATER, &[writer("a", NEW_IMAGE, "False", "Starting")]),
            None
        );
        let broken = writer("a", NEW_IMAGE, "False", "RollingUpdate");
        let works = writer("b", NEW_IMAGE, "True", "Stable");
        assert_eq!(
            blocker_at(ONE_SECOND_LATER, &[broken.clone(), works.clone()]).as_deref(),
            Some("shop/a")
        );
        assert_eq!(blocker_at(NEXT_DAY, &[broken.clone(), works]), None);
        let with = |place: &str, value: Value| {
            let mut changed = serde_json::to_value(&broken).unwrap();
            let (object, name) = place.split_once('.').unwrap();
            changed[object][name] = value;
            blocker_at(NEXT_DAY, &[from(changed)])
        };
        assert_eq!(with("metadata.namespace", json!("shop")).as_deref(), Some("shop/a"));
        assert_eq!(with("spec.image", json!("own:1")), None);
        assert_eq!(with("metadata.deletionTimestamp", json!(ONE_SECOND_LATER)), None);
        assert_eq!(with("metadata.namespace", json!("not-enabled")), None);
    }
}
