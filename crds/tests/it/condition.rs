//! Tests that `lastTransitionTime` changes only with the status.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use pyramid_crds::condition::{ConditionContext, ConditionStatus, is_true, reasons, types};
use serde_json::json;

fn time(text: &str) -> Time {
    serde_json::from_value(json!(text)).unwrap()
}

/// Returns a `Ready` condition that last changed at noon on January 1.
fn ready(status: &str) -> Vec<Condition> {
    vec![Condition {
        type_: types::READY.into(),
        status: status.into(),
        reason: reasons::NO_LEADER.into(),
        message: "No replica is the leader".into(),
        observed_generation: Some(1),
        last_transition_time: time("2030-01-01T12:00:00Z"),
    }]
}

fn ready_now(previous: &[Condition]) -> Condition {
    let now = time("2030-01-02T12:00:00Z");
    ConditionContext { previous, generation: 2, now }.condition(
        types::READY,
        ConditionStatus::True,
        reasons::READY,
        "serves",
    )
}

#[test]
fn status_change_updates_transition_time() {
    let expected = Condition {
        type_: "Ready".into(),
        status: "True".into(),
        reason: "Ready".into(),
        message: "serves".into(),
        observed_generation: Some(2),
        last_transition_time: time("2030-01-02T12:00:00Z"),
    };
    for previous in [ready("False"), ready("Unknown"), Vec::new()] {
        assert_eq!(ready_now(&previous), expected);
    }
}

#[test]
fn unchanged_status_keeps_transition_time() {
    let expected = Condition {
        type_: "Ready".into(),
        status: "True".into(),
        reason: "Ready".into(),
        message: "serves".into(),
        observed_generation: Some(2),
        last_transition_time: time("2030-01-01T12:00:00Z"),
    };
    assert_eq!(ready_now(&ready("True")), expected);
}

#[test]
fn is_true_requires_matching_type_and_status() {
    assert!(is_true(&ready("True"), types::READY));
    assert!(!is_true(&ready("True"), types::STALLED));
    assert!(!is_true(&ready("Unknown"), types::READY));
    assert!(!is_true(&ready("False"), types::READY));
}
