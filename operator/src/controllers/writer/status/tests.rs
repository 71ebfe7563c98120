use pyramid_crds::Writer;
use pyramid_protocol::pb::v1::DataState;
use serde_json::json;

use super::super::fixture::{CLUSTER_ID, from, info, live_objects, parent, settings, writer};
use super::super::observe::{MissingInput, PassProgress};
use super::super::plan::ForeignChild;
use super::*;
use crate::controllers::cache::writers::WriterName;
use crate::writer_client::AdminError;

const NOW: &str = "2026-03-01T00:00:00Z";

fn compute_status(writer: &Writer, live: &LiveObjects, step: &WriterAction) -> WriterStatus {
    let parent = parent(writer);
    let observed = live.observe(parent, PassProgress::default()).unwrap();
    let inputs = StatusInputs { parent, settings: &settings(), live, observed: &observed, step };
    inputs.status(&from(json!(NOW)))
}

/// Returns the type, status and reason of each condition.
fn summary(status: &WriterStatus) -> Vec<(&str, &str, &str)> {
    let conditions = status.conditions.iter();
    conditions.map(|of| (&*of.type_, &*of.status, &*of.reason)).collect()
}

fn message<'a>(status: &'a WriterStatus, r#type: &str) -> &'a str {
    &find(&status.conditions, r#type).unwrap().message
}

#[test]
fn serving_writer_has_a_complete_status() {
    let status = compute_status(&writer(), &live_objects(), &WriterAction::Stable);
    let condition = |r#type: &str, status: &str, reason: &str, message: &str| {
        json!({
            "type": r#type, "status": status, "reason": reason, "message": message,
            "observedGeneration": 3, "lastTransitionTime": NOW,
        })
    };
    let expected = json!({
        "observedGeneration": 3,
        "replicas": 1,
        "readyReplicas": 1,
        "selector": "app.kubernetes.io/instance=billing,app.kubernetes.io/name=pyramid-writer",
        "leader": "billing-writer-0",
        "streams": 2,
        "clusterID": CLUSTER_ID,
        "image": "running:1",
        "members": [{"name": "billing-writer-0", "id": "1", "volumeUid": "c1"}],
        "conditions": [
            condition("Ready", "True", "Ready", "The Writer accepts appends"),
            condition("Progressing", "False", "Stable", ""),
            condition("StorageReady", "True", "VolumesBound", ""),
            condition("ObjectStorageReady", "True", "Reachable", ""),
        ],
    });
    assert_eq!(serde_json::to_value(&status).unwrap(), expected);

    let mut later = writer();
    later.status = Some(status.clone());
    later.metadata.generation = Some(4);
    let requeue = compute_status(&later, &live_objects(), &WriterAction::Stable);
    let times = |status: &WriterStatus| {
        status.conditions.iter().map(|of| of.last_transition_time.clone()).collect::<Vec<_>>()
    };
    assert_eq!(times(&requeue), times(&status));
    assert_eq!(requeue.conditions[0].observed_generation, Some(4));
}

#[test]
fn new_writer_reports_why_it_is_waiting() {
    let mut writer = writer();
    writer.status = None;
    let mut live = LiveObjects { claim: None, response: None, ..live_objects() };
    live.pod = Some(from(json!({
        "metadata": {"name": "billing-writer-0"},
        "status": {
            "containerStatuses": [{
                "name": "writer", "image": "i", "imageID": "", "ready": false, "restartCount": 0,
                "state": {"waiting": {"reason": "ImagePullBackOff", "message": "no such image"}},
            }],
        },
    })));
    let status = compute_status(&writer, &live, &WriterAction::Wait(WaitReason::Pod));
    assert_eq!(
        summary(&status),
        [
            ("Ready", "False", "Bootstrapping"),
            ("Progressing", "True", "Bootstrapping"),
            ("StorageReady", "False", "VolumesPending"),
            ("ObjectStorageReady", "Unknown", "Pending"),
        ]
    );
    assert_eq!(
        message(&status, "Ready"),
        "Waiting for the first replica: ImagePullBackOff: no such image"
    );
}

#[test]
fn lost_volume_stalls_and_emits_one_event() {
    let step = WriterAction::Stall(StallReason::VolumeLost);
    let mut writer = writer();
    let status = compute_status(&writer, &live_objects(), &step);
    assert_eq!(
        summary(&status),
        [
            ("Ready", "False", "VolumeLost"),
            ("Progressing", "False", "Stalled"),
            ("StorageReady", "False", "VolumeLost"),
            ("ObjectStorageReady", "True", "Reachable"),
            ("Stalled", "True", "VolumeLost"),
        ]
    );
    let before = writer.status.clone().unwrap();
    let events = status_events(&before, &status);
    assert_eq!(events.len(), 1);
    assert_eq!((events[0].type_, &*events[0].reason), (EventType::Warning, "VolumeLost"));
    writer.status = Some(status.clone());
    assert_eq!(status_events(&status, &compute_status(&writer, &live_objects(), &step)), []);
    let healed =
        status_events(&status, &compute_status(&writer, &live_objects(), &WriterAction::Stable));
    assert_eq!(healed.len(), 1);
    assert_eq!((healed[0].type_, &*healed[0].reason), (EventType::Normal, "Ready"));
}

#[test]
fn every_stall_message_has_advice() {
    let foreign = ForeignChild {
        child: "Service billing-writer".to_owned(),
        owner: "an unknown owner".to_owned(),
        is_from_previous_writer: false,
    };
    for (stall, reason, advice) in [
        (StallReason::NamespaceNotEnabled, "NamespaceNotEnabled", "writerNamespaces"),
        (StallReason::ReplicasNotSupported, "ReplicasNotSupported", "set spec.replicas to 1"),
        (StallReason::SizeUnreadable, "InvalidSpec", "storage.size 10Gi is not supported"),
        (
            StallReason::ForeignChild(foreign),
            "ForeignChild",
            "Service billing-writer belongs to an unknown owner",
        ),
        (
            StallReason::KekLost,
            "KeyLost",
            "restore it from your backup, and do not restart the Pod until then",
        ),
        (
            StallReason::VolumeLost,
            "VolumeLost",
            "billing -n shop --overwrite pyramid.dev/recover=00112233445566778899aabbccddeeff",
        ),
        (
            StallReason::RecoveryFailed,
            "RecoveryFailed",
            "delete the Pod billing-writer-0 to try again",
        ),
        (
            StallReason::ForeignVolume("odd".to_owned()),
            "ForeignVolume",
            "does not belong to this Writer: odd",
        ),
    ] {
        let silent = LiveObjects { response: None, ..live_objects() };
        let status = compute_status(&writer(), &silent, &WriterAction::Stall(stall));
        for r#type in ["Ready", "Stalled"] {
            let condition = find(&status.conditions, r#type).unwrap();
            assert_eq!(condition.reason, reason, "{type}", type = r#type);
            assert!(condition.message.contains(advice), "{}", condition.message);
        }
    }
}

/// Returns the type and status of each condition, and the message of `Stalled`.
fn stalled_conditions(live: &LiveObjects, stall: StallReason) -> (Vec<(String, String)>, String) {
    let status = compute_status(&writer(), live, &WriterAction::Stall(stall));
    assert_eq!(status.observed_generation, Some(3));
    let reported = summary(&status).into_iter().map(|(r#type, is, _)| (r#type.into(), is.into()));
    (reported.collect(), message(&status, "Stalled").to_owned())
}

#[test]
fn rejection_stalls_but_serving_replica_stays_ready() {
    let reported = |ready: &str, objects: &str| {
        [
            ("Ready", ready),
            ("Progressing", "False"),
            ("StorageReady", "True"),
            ("ObjectStorageReady", objects),
            ("Stalled", "True"),
        ]
        .map(|(r#type, is)| (r#type.to_owned(), is.to_owned()))
        .to_vec()
    };
    let refused = || StallReason::Refused("requests: must be less than the limit".to_owned());
    let (conditions, detail) = stalled_conditions(&live_objects(), refused());
    assert_eq!(conditions, reported("True", "True"));
    assert!(detail.ends_with(": requests: must be less than the limit"), "{detail}");
    let silent = LiveObjects { response: None, ..live_objects() };
    assert_eq!(stalled_conditions(&silent, refused()).0, reported("False", "Unknown"));
    assert_eq!(
        stalled_conditions(&live_objects(), StallReason::SizeUnreadable).0,
        reported("True", "True")
    );
    assert_eq!(
        stalled_conditions(&live_objects(), StallReason::KekLost).0,
        reported("False", "True")
    );
    let long = "x".repeat(2 * DETAIL_BYTES_MAX);
    assert!(
        stalled_conditions(&live_objects(), StallReason::Refused(long)).1.len()
            < 2 * DETAIL_BYTES_MAX
    );
}

#[test]
fn recovery_reports_progress_and_result() {
    let mut writer = writer();
    let response = |data: DataState, recovery: pb::Recovery| {
        let info =
            pb::GetInfoResponse { data_state: data.into(), recovery: Some(recovery), ..info("") };
        LiveObjects { response: Some(Ok(info)), ..live_objects() }
    };
    let running = pb::Recovery {
        step: "listing the objects".to_owned(),
        error: "no response".to_owned(),
        ..pb::Recovery::default()
    };
    let running = response(DataState::Empty, running);
    let status = compute_status(&writer, &running, &WriterAction::Wait(WaitReason::Recovery));
    assert_eq!(
        summary(&status)[..2],
        [("Ready", "False", "Recovering"), ("Progressing", "True", "Recovering")]
    );
    let detail = "Recovering from the bucket: listing the objects; last error: no response";
    assert_eq!(message(&status, "Ready"), detail);
    assert_eq!(status.recovery, None);

    let stream = pb::RecoveredStream {
        name: "shop/orders".to_owned(),
        first_offset: 3,
        next_offset: 9,
        newest_ms: 1_893_456_000_999,
        loss: "offsets 4 to below 5 are missing".to_owned(),
    };
    let finished =
        pb::Recovery { stream_count: 2, streams: vec![stream], ..pb::Recovery::default() };
    let status =
        compute_status(&writer, &response(DataState::Member, finished), &WriterAction::Stable);
    let expected = json!({"streamCount": 2, "streams": [{
        "name": "shop/orders", "firstOffset": 3, "nextOffset": 9,
        "newestTime": "2030-01-01T00:00:00Z", "loss": "offsets 4 to below 5 are missing",
    }]});
    assert_eq!(serde_json::to_value(&status.recovery).unwrap(), expected);
    let before = writer.status.clone().unwrap();
    let events = status_events(&before, &status);
    let events: Vec<_> =
        events.iter().map(|status_events| (status_events.type_, &*status_events.reason)).collect();
    assert_eq!(events, [(EventType::Normal, "Ready"), (EventType::Warning, "Recovered")]);
    // The status keeps the result after a restarted replica has forgotten it.
    writer.status = Some(status.clone());
    assert_eq!(
        compute_status(&writer, &live_objects(), &WriterAction::Stable).recovery,
        status.recovery
    );
}

#[test]
fn bucket_errors_do_not_affect_readiness() {
    let live = LiveObjects { response: Some(Ok(info("connection refused"))), ..live_objects() };
    let status = compute_status(&writer(), &live, &WriterAction::Stable);
    assert_eq!(
        summary(&status)[..4],
        [
            ("Ready", "True", "Ready"),
            ("Progressing", "False", "Stable"),
            ("StorageReady", "True", "VolumesBound"),
            ("ObjectStorageReady", "False", "Unreachable"),
        ]
    );
    assert!(message(&status, "ObjectStorageReady").ends_with(": connection refused"));
}

#[test]
fn missing_credentials_are_reported() {
    let missing =
        MissingInput { input: InputKind::Credentials, text: "Secret shop/acme-s3".to_owned() };
    let live = LiveObjects {
        missing_inputs: vec![missing],
        stateful_set: None,
        pod: None,
        response: None,
        ..live_objects()
    };
    let status = compute_status(&writer(), &live, &WriterAction::Wait(WaitReason::MissingInput));
    let [ready, _, _, objects] = summary(&status)[..] else { panic!("{status:?}") };
    assert_eq!(ready, ("Ready", "False", "InputMissing"));
    assert_eq!(objects, ("ObjectStorageReady", "False", "CredentialsMissing"));
    assert_eq!(message(&status, "Ready"), "Missing Secret shop/acme-s3");
}

#[test]
fn missing_input_leaves_serving_replica_ready() {
    let missing =
        MissingInput { input: InputKind::Credentials, text: "Secret shop/acme-s3".to_owned() };
    let live = LiveObjects { missing_inputs: vec![missing], ..live_objects() };
    let status = compute_status(&writer(), &live, &WriterAction::Wait(WaitReason::MissingInput));
    let [ready, progressing, _, objects] = summary(&status)[..] else { panic!("{status:?}") };
    assert_eq!(ready, ("Ready", "True", "Ready"));
    assert_eq!(progressing, ("Progressing", "True", "InputMissing"));
    assert_eq!(objects, ("ObjectStorageReady", "False", "CredentialsMissing"));
}

#[test]
fn unreachable_ready_replica_is_unknown() {
    let message = "timed out".to_owned();
    let address = "a:1".to_owned();
    let response = Some(Err(AdminError::Unreachable { address, message }));
    let mut live = LiveObjects { response, ..live_objects() };
    let status = compute_status(&writer(), &live, &WriterAction::Wait(WaitReason::Response));
    assert_eq!(summary(&status)[0], ("Ready", "Unknown", "AdminUnreachable"));
    live.pod.as_mut().unwrap().status = None;
    let status = compute_status(&writer(), &live, &WriterAction::Wait(WaitReason::Response));
    assert_eq!(summary(&status)[0], ("Ready", "False", "NoLeader"));
    assert_eq!(summary(&status)[1], ("Progressing", "True", "Starting"));
}

#[test]
fn rolling_update_lasts_until_stable() {
    let mut writer = writer();
    let mut progressing = |live: &LiveObjects, step: &WriterAction| {
        let status = compute_status(&writer, live, step);
        let (_, status_text, reason) = summary(&status)[1];
        let reported = format!("{status_text}/{reason}");
        writer.status = Some(status);
        reported
    };
    let evict = WriterAction::EvictPod { uid: "p1".to_owned() };
    let mut starting = LiveObjects { response: None, ..live_objects() };
    starting.pod.as_mut().unwrap().status = None;
    assert_eq!(progressing(&live_objects(), &evict), "True/RollingUpdate");
    assert_eq!(progressing(&starting, &WriterAction::Wait(WaitReason::Pod)), "True/RollingUpdate");
    assert_eq!(
        progressing(&starting, &WriterAction::Stall(StallReason::VolumeLost)),
        "False/RollingUpdate"
    );
    assert_eq!(
        progressing(&starting, &WriterAction::Wait(WaitReason::Recovery)),
        "True/RollingUpdate"
    );
    // A Pod that never served is replaced with a later template, and the rollout continues.
    assert_eq!(progressing(&starting, &evict), "True/RollingUpdate");
    assert_eq!(progressing(&starting, &WriterAction::Wait(WaitReason::Pod)), "True/RollingUpdate");
    assert_eq!(progressing(&live_objects(), &WriterAction::Stable), "False/Stable");
    // Evicting an unready Pod outside a rollout does not start one.
    assert_eq!(progressing(&starting, &evict), "True/Starting");
}

#[test]
fn blocked_rollout_names_the_blocking_writer() {
    let first = WriterName { namespace: "bank".to_owned(), name: "main".to_owned() };
    let status = compute_status(
        &writer(),
        &live_objects(),
        &WriterAction::Wait(WaitReason::Rollout { writer: first }),
    );
    assert_eq!(
        summary(&status)[..2],
        [("Ready", "True", "Ready"), ("Progressing", "False", "RolloutBlocked")]
    );
    let message = message(&status, "Progressing");
    assert!(message.contains("Writer bank/main is being updated first"), "{message}");
}

#[test]
fn adoption_lasts_until_the_replica_serves() {
    let mut writer = writer();
    writer.status.as_mut().unwrap().members[0].id = UNKNOWN_NODE.to_string();
    let live = LiveObjects { response: None, ..live_objects() };
    let status = compute_status(&writer, &live, &WriterAction::Wait(WaitReason::Response));
    assert_eq!(
        summary(&status)[..2],
        [("Ready", "False", "AdoptingVolumes"), ("Progressing", "True", "AdoptingVolumes")]
    );
}

#[test]
fn unsupported_expansion_does_not_affect_readiness() {
    let mut writer = writer();
    writer.spec.storage.size = "20Gi".to_owned();
    let status = compute_status(&writer, &live_objects(), &WriterAction::Stable);
    assert_eq!(summary(&status)[0], ("Ready", "True", "Ready"));
    assert_eq!(summary(&status)[2], ("StorageReady", "False", "ExpansionUnsupported"));
}

#[test]
fn deletion_reports_bound_streams() {
    let mut writer = writer();
    writer.metadata.deletion_timestamp = Some(from(json!(NOW)));
    let mut live = live_objects();
    let status = compute_status(&writer, &live, &WriterAction::Wait(WaitReason::Streams));
    let deleting = *summary(&status).last().unwrap();
    assert_eq!(deleting, ("Deleting", "False", "StreamsBound"));
    live.streams = 0;
    let status = compute_status(&writer, &live, &WriterAction::Wait(WaitReason::Deletion));
    assert_eq!(*summary(&status).last().unwrap(), ("Deleting", "True", "Deleting"));
}

#[test]
fn pod_problem_quotes_the_kubernetes_status() {
    let pod =
        |status: serde_json::Value| pod_problem(&from(json!({"metadata": {}, "status": status})));
    let unscheduled = json!({
        "conditions": [{"type": "PodScheduled", "status": "False", "message": "0/3 nodes"}],
    });
    assert_eq!(pod(unscheduled).as_deref(), Some("0/3 nodes"));
    let crashed = json!({
        "containerStatuses": [{
            "name": "writer", "image": "i", "imageID": "", "ready": false, "restartCount": 3,
            "state": {"waiting": {"reason": "CrashLoopBackOff"}},
            "lastState": {"terminated": {"exitCode": 78, "message": "no such bucket\n"}},
        }],
    });
    assert_eq!(pod(crashed).as_deref(), Some("the container exited with code 78: no such bucket"));
    let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    assert_eq!(pod(ready), None);
    assert_eq!(pod(json!({})), None);
}

#[test]
fn last_log_message_handles_text_and_json() {
    let warn = r#"{"timestamp":"t","level":"WARN","message":"slow","error":"e"}"#;
    for (log, expected) in [
        (
            format!("{warn}\n{warn}\npyramid-writer: no such bucket\n\n"),
            "pyramid-writer: no such bucket",
        ),
        (format!("starts\n{warn}\n"), "slow: e"),
        (r#"{"level":"ERROR","message":"panicked"}"#.to_owned(), "panicked"),
        (r#"{"level":"ERROR"}"#.to_owned(), r#"{"level":"ERROR"}"#),
        (r#"sage":"cut off"}"#.to_owned(), r#"sage":"cut off"}"#),
        (" \n".to_owned(), ""),
    ] {
        assert_eq!(last_log_message(&log), expected, "{log}");
    }
}
