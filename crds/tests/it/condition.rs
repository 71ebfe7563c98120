//! Tests that `lastTransitionTime` changes only with the status.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use pyramid_crds::condition::{ConditionContext, ConditionStatus, is_true, reasons, types};
use serde_json::json;

fn parse_time(text: &str) -> Time {
    serde_json::from_value(json!(text)).unwrap()
}

/// Returns a `Ready` condition that last changed at noon on January 1.
fn ready_condition(status: &str) -> Vec<Condition> {
    vec![Condition {
        type_: types::READY.into(),
        status: status.into(),
        reason: reasons::NO_LEADER.into(),
        message: "No replica is the leader".into(),
        observed_generation: Some(1),
        last_transition_time: parse_time("2030-01-01T12:00:00Z"),
    }]
}

fn updated_ready_condition(previous: &[Condition]) -> Condition {
    let now = parse_time("2030-01-02T12:00:00Z");
    ConditionContext {
        previous,
        generation: 2,
        now,
    }
    .condition(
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
        last_transition_time: parse_time("2030-01-02T12:00:00Z"),
    };
    for previous in [
        ready_condition("False"),
        ready_condition("Unknown"),
        Vec::new(),
    ] {
        assert_eq!(updated_ready_condition(&previous), expected);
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
        last_transition_time: parse_time("2030-01-01T12:00:00Z"),
    };
    assert_eq!(updated_ready_condition(&ready_condition("True")), expected);
}

#[test]
fn is_true_requires_matching_type_and_status() {
    assert!(is_true(&ready_condition("True"), types::READY));
    assert!(!is_true(&ready_condition("True"), types::STALLED));
    assert!(!is_true(&ready_condition("Unknown"), types::READY));
    assert!(!is_true(&ready_condition("False"), types::READY));
}

#[test]
fn long_message_is_truncated() {
    use pyramid_crds::condition::MESSAGE_BYTES_MAX;
    let now = Time(k8s_openapi::jiff::Timestamp::UNIX_EPOCH);
    let context = ConditionContext {
        previous: &[],
        generation: 1,
        now,
    };
    for len in [MESSAGE_BYTES_MAX, MESSAGE_BYTES_MAX + 1] {
        let condition = context.condition("Ready", true.into(), "Ready", "x".repeat(len));
        assert_eq!(condition.message.len(), MESSAGE_BYTES_MAX);
    }
}
