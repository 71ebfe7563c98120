use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::runtime::events::EventType;
use pyramid_crds::annotation;
use serde_json::{Value, json};

use super::super::fixture::{CLUSTER_ID, Deployment, container, from, parent, settings};
use super::super::observe::{LiveSlot, MissingInput};
use super::super::plan::{StallReason, plan};
use super::super::state::ForeignChild;
use super::members::{last_log_message, pod_problem, round_down};
use super::*;
use crate::writer_client::AdminError;

const NOW: &str = "2026-03-01T00:00:00Z";

impl Deployment {
    /// Returns the status after `step`.
    fn status_after(&self, step: &WriterAction) -> WriterStatus {
        let parent = parent(&self.writer);
        let observed = self.observe();
        let inputs = StatusInputs {
            parent,
            settings: &settings(),
            live: &self.live,
            observed: &observed,
            step,
        };
        inputs.status(&from(json!(NOW)))
    }

    /// Returns the status after the step that the planner chooses.
    fn status(&self) -> WriterStatus {
        let mut state = ObservedState {
            is_tls_applied: true,
            ..self.observe()
        };
        state.is_budget_closed = state.blocks_drains();
        if let WriterAction::ApplyChildren(scale) = plan(&state) {
            state.applied = Some(scale);
        }
        self.status_after(&plan(&state))
    }

    /// Stores the status, and returns the reasons of its events. Warnings end with `!`.
    fn reconcile(&mut self) -> Vec<String> {
        let after = self.status();
        let before = self
            .writer
            .status
            .replace(after.clone())
            .unwrap_or_default();
        let mark = |type_| if type_ == EventType::Warning { "!" } else { "" };
        status_events(&before, &after)
            .into_iter()
            .map(|it| it.reason + mark(it.type_))
            .collect()
    }
}

/// Returns a condition as `status/reason`.
fn state(status: &WriterStatus, r#type: &str) -> String {
    let condition = find(&status.conditions, r#type).unwrap();
    format!("{}/{}", condition.status, condition.reason)
}

fn message<'a>(status: &'a WriterStatus, r#type: &str) -> &'a str {
    &find(&status.conditions, r#type).unwrap().message
}

const ANNOTATE: &str =
    "kubectl annotate writers.pyramid.dev billing -n shop --overwrite pyramid.dev";

#[test]
fn serving_writer_has_a_complete_status() {
    let mut three = Deployment::new(3);
    let condition = |r#type: &str, status: &str, reason: &str, message: &str| {
        json!({
            "type": r#type, "status": status, "reason": reason, "message": message,
            "observedGeneration": 3, "lastTransitionTime": NOW,
        })
    };
    let member = |ordinal: usize, role: &str| {
        json!({
            "name": format!("billing-writer-{ordinal}"), "id": (ordinal + 1).to_string(),
            "volumeUID": format!("c{}", ordinal + 1), "role": role,
            "nodeName": format!("node-{ordinal}"), "image": "running:1", "lagEntries": 0,
        })
    };
    let expected = json!({
        "observedGeneration": 3,
        "replicas": 3,
        "readyReplicas": 3,
        "selector": "app.kubernetes.io/instance=billing,app.kubernetes.io/name=pyramid-writer",
        "leader": "billing-writer-0",
        "streamCount": 2,
        "clusterID": CLUSTER_ID,
        "epoch": 0,
        "recoveryWindowToken": "w1.0.0",
        "featureLevel": 1,
        "observedSettings": "c0ffee",
        "members": [member(0, "Leader"), member(1, "Follower"), member(2, "Follower")],
        "conditions": [
            condition("Ready", "True", "Ready", "The Writer accepts appends"),
            condition("Degraded", "False", "ReplicasHealthy", "3 of 3 replicas are healthy"),
            condition("Progressing", "False", "Stable", ""),
            condition("StorageReady", "True", "AsExpected", ""),
            condition("ObjectStoreReady", "True", "AsExpected", ""),
            condition("ReplicasSpread", "True", "AsExpected", ""),
        ],
    });
    assert_eq!(json!(three.status()), expected);
    three.reconcile();
    assert_eq!(
        (three.reconcile(), json!(three.status())),
        (vec![], expected)
    );
}

#[test]
fn new_writer_is_not_ready_before_it_has_its_voters() {
    let mut new = Deployment::new(1);
    new.writer.spec.replicas = 3;
    new.writer.status.as_mut().unwrap().members.clear();
    let waiting = json!({"waiting": {"reason": "ImagePullBackOff", "message": "no such image"}});
    new.live.slots[1].pod = Some(from(
        json!({"metadata": {}, "status": {"containerStatuses": [container(&waiting)]}}),
    ));
    let status = new.status();
    assert_eq!(
        (state(&status, "Ready"), &status.members),
        ("False/Starting".to_owned(), &vec![])
    );
    assert_eq!(
        message(&status, "Ready"),
        "Waiting for the replicas; billing-writer-1: ImagePullBackOff: no such image; \
         billing-writer-2: its Pod does not exist"
    );
}

#[test]
fn refused_bootstrap_is_shown_in_the_ready_condition() {
    let mut new = Deployment::new(1);
    new.writer.spec.replicas = 3;
    new.writer.status.as_mut().unwrap().members.clear();
    let refusal = "the object store did not respond in time".to_owned();
    let status = new.status_after(&WriterAction::Wait(WaitReason::Retry(refusal)));
    assert_eq!(state(&status, "Ready"), "False/Starting");
    assert_eq!(
        message(&status, "Ready"),
        "Cannot found the Writer: the object store did not respond in time"
    );
}

#[test]
fn dead_node_degrades_but_leaves_the_writer_ready() {
    let mut three = Deployment::new(3);
    three.reconcile();
    three.strand(2);
    three.info(0).committed_index = 5000;
    three.info(0).peers[1].matched_index = Some(1001);
    assert_eq!(three.reconcile(), ["ReplicasUnhealthy!"]);
    let status = three.status();
    let states = ["Ready", "Degraded", "StorageReady"].map(|r#type| state(&status, r#type));
    assert_eq!(
        states,
        [
            "True/Ready",
            "True/ReplicasUnhealthy",
            "False/VolumeStranded"
        ]
    );
    let problem = "its node node-2 does not respond";
    let member = &status.members[2];
    assert_eq!(
        (
            status.ready_replicas,
            member.lag_entries,
            member.message.as_deref()
        ),
        (Some(2), Some(3000), Some(problem))
    );
    let text = message(&status, "Degraded");
    assert!(
        text.starts_with(&format!(
            "2 of 3 replicas are healthy; billing-writer-2: {problem};"
        )),
        "{text}"
    );
    assert!(
        text.ends_with(&format!("`{ANNOTATE}/replace-volumes=c3`")),
        "{text}"
    );
}

#[test]
fn damaged_volume_stalls_with_its_remedy() {
    let mut three = Deployment::new(3);
    three.reconcile();
    three.crash(1, 81);
    assert_eq!(three.reconcile(), ["VolumeUnusable!", "ReplicasUnhealthy!"]);
    let status = three.status();
    assert_eq!(
        [state(&status, "Ready"), state(&status, "Stalled")],
        ["True/Ready", "True/VolumeUnusable"]
    );
    let text = message(&status, "Stalled");
    assert!(
        text.contains("code 81: last words")
            && text.ends_with(&format!("`{ANNOTATE}/replace-volumes=c2`")),
        "{text}"
    );
}

#[test]
fn lost_quorum_names_the_ways_out() {
    let mut three = Deployment::new(3);
    three.reconcile();
    three.wipe(0);
    three.wipe(1);
    assert_eq!(three.reconcile(), ["QuorumLost!", "ReplicasUnhealthy!"]);
    three.writer.metadata.resource_version = Some("11".to_owned());
    let status = three.status();
    assert_eq!(
        json!(status.outage),
        json!({"startTime": NOW, "token": "w1.10"})
    );
    assert_eq!(
        (state(&status, "Ready"), &status.leader),
        ("False/QuorumLost".to_owned(), &None)
    );
    assert!(
        status.members.iter().all(|it| it.role == Role::Follower
            && it.lag_entries.is_none()
            && it.message.is_some())
    );
    let commands: Vec<_> = message(&status, "Stalled")
        .split('`')
        .skip(1)
        .step_by(2)
        .collect();
    assert_eq!(
        commands,
        [
            format!("{ANNOTATE}/continue-from=billing-writer-2@w1.10"),
            format!("{ANNOTATE}/recover=w1.10")
        ]
    );
    three.live = Deployment::new(3).live;
    assert_eq!(
        three.reconcile(),
        ["Ready", "ReplicasHealthy", "LeaderChanged"]
    );
    assert_eq!(three.status().outage, None);
}

#[test]
fn intact_majority_is_offered_no_destructive_way_out() {
    let mut three = Deployment::new(3);
    let outage = from(json!({"startTime": "1960-01-01T00:00:00Z", "token": "7"}));
    three.writer.status.as_mut().unwrap().outage = Some(outage);
    three.stop(0, json!({}));
    three.live.slots[0].pod = None;
    three.crash(1, 81);
    let stalled = |three: &Deployment| {
        let mut observed = ObservedState {
            pod_refusal: Some("why".to_owned()),
            ..three.observe()
        };
        if let WriterAction::ApplyChildren(scale) = plan(&observed) {
            observed.applied = Some(scale);
        }
        let inputs = StatusInputs {
            parent: parent(&three.writer),
            settings: &settings(),
            live: &three.live,
            observed: &observed,
            step: &plan(&observed),
        };
        message(&inputs.status(&from(json!(NOW))), "Stalled").to_owned()
    };
    let text = stalled(&three);
    assert!(
        text.contains("billing-writer-0: its Pod is refused: why;"),
        "{text}"
    );
    assert!(
        text.ends_with("which loses nothing") && !text.contains("kubectl"),
        "{text}"
    );
    three.live.slots[0].claim = None;
    assert!(stalled(&three).contains("/continue-from=billing-writer-2@7"));
}

#[test]
fn only_replica_without_its_volume_offers_the_bucket() {
    let mut empty = Deployment::new(1);
    let mut damaged = Deployment::new(1);
    empty.wipe(0);
    damaged.crash(0, 81);
    for (one, cause) in [
        (empty, "The only replica has lost its log"),
        (damaged, "The volume of the only replica is damaged"),
    ] {
        let status = one.status();
        for r#type in ["Ready", "StorageReady"] {
            assert_eq!(state(&status, r#type), "False/VolumeUnusable");
            assert!(message(&status, r#type).starts_with(cause), "{status:?}");
        }
        let commands: Vec<_> = message(&status, "Stalled")
            .split('`')
            .skip(1)
            .step_by(2)
            .collect();
        assert_eq!(commands, [format!("{ANNOTATE}/recover=w1.10")]);
    }
}

#[test]
fn refused_only_replica_is_offered_a_recovery() {
    let mut one = Deployment::new(1);
    one.crash(0, 83);
    let outage = from(json!({"startTime": "1960-01-01T00:00:00Z", "token": "7"}));
    one.writer.status.as_mut().unwrap().outage = Some(outage);
    let status = one.status();
    let commands: Vec<_> = message(&status, "Stalled")
        .split('`')
        .skip(1)
        .step_by(2)
        .collect();
    assert_eq!(commands, [format!("{ANNOTATE}/recover=7")]);
    assert!(message(&status, "Stalled").contains("Either do nothing if the Writer now runs in"));
}

#[test]
fn replaced_volume_is_a_new_member() {
    let mut three = Deployment::new(3);
    three.reconcile();
    three.info(0).voters = vec![1, 2, 4];
    three.info(0).peers[1].node_id = 4;
    three.info(2).node_id = 4;
    assert_eq!(three.reconcile(), ["VoterAdded", "VoterRemoved"]);
}

#[test]
fn node_with_a_majority_is_reported() {
    let spread = |replicas, shared: usize| {
        let mut writer = Deployment::new(replicas);
        for slot in &mut writer.live.slots[..shared] {
            slot.pod.as_mut().unwrap().spec.as_mut().unwrap().node_name = Some("big".to_owned());
        }
        find(&writer.status().conditions, "ReplicasSpread").map(|it| it.status.clone())
    };
    let expected =
        [None, Some("False"), Some("True"), Some("False")].map(|it| it.map(str::to_owned));
    assert_eq!(
        [spread(1, 1), spread(3, 2), spread(5, 2), spread(5, 3)],
        expected
    );
}

#[test]
fn zone_with_a_majority_is_reported_if_a_move_helps() {
    for (zones, has_unused, expected) in [
        ("abc", true, "True/AsExpected"),
        ("aab", true, "False/MajorityColocated"),
        ("aab", false, "True/AsExpected"),
        ("aaa", true, "False/MajorityColocated"),
        ("aaa", false, "True/AsExpected"),
        ("aabbc", true, "True/AsExpected"),
        ("aaabc", false, "False/MajorityColocated"),
        ("aaabb", false, "True/AsExpected"),
    ] {
        let mut writer = Deployment::new(zones.len());
        let nodes = zones
            .char_indices()
            .map(|(at, zone)| (format!("node-{at}"), zone.to_string()));
        writer.live.zones = Zones {
            by_node: nodes.collect(),
            has_unused,
            is_unknown: false,
        };
        let names_zone = message(&writer.status(), "ReplicasSpread").starts_with("Zone a runs");
        assert_eq!(names_zone, expected.starts_with("False"), "{zones}");
        assert_eq!(
            state(&writer.status(), "ReplicasSpread"),
            expected,
            "{zones} {has_unused}"
        );
        writer.live.zones.is_unknown = true;
        assert_eq!(state(&writer.status(), "ReplicasSpread"), "Unknown/Pending");
    }
}

#[test]
fn ready_repeats_why_the_leader_refuses_appends() {
    let mut one = Deployment::new(1);
    one.info(0).append_refusal = "the log is full".to_owned();
    for status in [
        one.status(),
        one.status_after(&WriterAction::Stall(StallReason::KekLost)),
    ] {
        assert_eq!(state(&status, "Ready"), "False/AppendsRefused");
        assert_eq!(
            message(&status, "Ready"),
            "The leader refuses appends: the log is full"
        );
    }
}

#[test]
fn tenant_is_listed_from_half_its_share_and_changes_in_steps() {
    let mut listed = Vec::new();
    let percents = [49, 50, 59, 41, 60, 100, 0].map(|used_percent| {
        let share = |pool: &str| pb::TenantShare {
            tenant: "shop".to_owned(),
            pool: pool.to_owned(),
            used: 1,
            used_percent,
        };
        listed = tenants(&[share("in_flight"), share("calls")], &listed);
        listed.iter().map(|it| it.used_percent).sum::<i64>()
    });
    assert_eq!(percents, [0, 50, 50, 50, 60, 100, 0]);
    let wal = pb::TenantShare {
        pool: "wal".to_owned(),
        used_percent: 100,
        ..Default::default()
    };
    assert_eq!(tenants(&[wal], &[]).len(), 1);
}

#[test]
fn pod_limit_warning_starts_at_75_and_ends_below_70_percent() {
    let mut writer = Deployment::new(1);
    for (pool, used_percent, expected) in [
        ("metadata", 100, (false, false)),
        ("attachments", 74, (false, false)),
        ("attachments", 75, (true, true)),
        ("connections", 70, (true, false)),
        ("connections", 69, (false, false)),
        ("reads", 90, (true, true)),
    ] {
        writer.info(0).tenant_shares = vec![pb::TenantShare {
            tenant: "shop".to_owned(),
            pool: pool.to_owned(),
            used: 1,
            used_percent,
        }];
        let has_event = writer.reconcile().contains(&"ShareFilling!".to_owned());
        let is_set = find(&writer.status().conditions, "NearPodLimit").is_some();
        assert_eq!((is_set, has_event), expected, "{pool} at {used_percent}%");
    }
    writer.crash(0, 1);
    assert!(message(&writer.status(), "NearPodLimit").starts_with("Namespace shop "));
}

#[test]
fn stall_has_advice_and_leaves_a_serving_writer_ready() {
    let foreign = ForeignChild {
        child: "Service billing-writer".to_owned(),
        owner: "an unknown owner".to_owned(),
        is_from_previous_writer: false,
    };
    let long = "x".repeat(2 * DETAIL_BYTES_MAX);
    for (stall, reason, advice) in [
        (
            StallReason::NamespaceNotEnabled,
            "NamespaceNotEnabled",
            "writerNamespaces",
        ),
        (
            StallReason::SizeUnreadable,
            "InvalidSpec",
            "storage.size 10Gi is not supported",
        ),
        (
            StallReason::Refused(long),
            "RefusedByAPIServer",
            "policy that forbids it: xxx",
        ),
        (
            StallReason::ForeignChild(foreign),
            "ForeignChild",
            "Service billing-writer belongs to an unknown owner",
        ),
        (
            StallReason::KekLost,
            "KeyLost",
            "restore it from your backup, and do not restart any Pod",
        ),
        (
            StallReason::RestartUnsafe("why".to_owned()),
            "RestartUnsafe",
            "any Pod; why. Restore the keys in Secret shop/billing-writer-kek",
        ),
        (
            StallReason::RecoveryFailed { ordinal: 0 },
            "RecoveryFailed",
            "approve another attempt. ",
        ),
        (
            StallReason::ForeignVolume {
                ordinal: 2,
                detail: "odd".to_owned(),
            },
            "ForeignVolume",
            "data-billing-writer-2 does not belong to this Writer: odd",
        ),
    ] {
        let step = WriterAction::Stall(stall);
        let mut one = Deployment::new(1);
        assert_eq!(state(&one.status_after(&step), "Ready"), "True/Ready");
        one.crash(0, 70);
        let status = one.status_after(&step);
        assert_eq!(
            [state(&status, "Ready"), state(&status, "Stalled")],
            [format!("False/{reason}"), format!("True/{reason}")]
        );
        let text = message(&status, "Stalled");
        assert!(
            text.contains(advice) && text.len() < 2 * DETAIL_BYTES_MAX,
            "{text}"
        );
    }
}

#[test]
fn recovery_reports_progress_and_result() {
    let mut one = Deployment::new(1);
    one.wipe(0);
    let step = "listing the objects".to_owned();
    let error = "no response".to_owned();
    one.info(0).recovery = Some(pb::Recovery {
        step,
        error,
        ..pb::Recovery::default()
    });
    one.reconcile();
    let status = one.status();
    assert_eq!(
        [state(&status, "Ready"), state(&status, "Progressing")],
        ["False/Recovering", "True/Recovering"]
    );
    let detail =
        "billing-writer-0 is recovering the Writer: listing the objects; last error: no response";
    assert_eq!(
        (message(&status, "Ready"), &status.recovery),
        (detail, &None)
    );

    let stream = pb::RecoveredStream {
        name: "shop/orders".to_owned(),
        first_offset: 3,
        next_offset: 9,
        newest_ms: 1_893_456_000_999,
        loss: "offsets 4 to below 5 are missing".to_owned(),
    };
    one.live = Deployment::new(1).live;
    one.info(0).recovery = Some(pb::Recovery {
        stream_count: 2,
        streams: vec![stream],
        ..pb::Recovery::default()
    });
    assert_eq!(one.reconcile().last().unwrap(), "Recovered!");
    // The status keeps the result after a restarted replica has forgotten it.
    one.info(0).recovery = None;
    let expected = json!({"endedAtDrain": false, "streamCount": 2, "streams": [{
        "name": "shop/orders", "nextOffset": 9,
        "newestTime": "2030-01-01T00:00:00Z", "loss": "offsets 4 to below 5 are missing",
    }]});
    assert_eq!(json!(one.status().recovery), expected);
}

#[test]
fn drain_is_reported_until_it_is_undone() {
    let mut one = Deployment::new(1);
    assert_eq!(find(&one.status().conditions, "Drained"), None);
    one.writer
        .annotations_mut()
        .insert(annotation::DRAIN.to_owned(), "true".to_owned());
    assert_eq!(state(&one.status(), "Drained"), "False/Draining");
    one.info(0).set_drain_state(pb::DrainState::RecordsLost);
    assert_eq!(state(&one.status(), "Drained"), "False/RecordsLost");
    assert_eq!(one.status().drain_token, None);
    one.info(0).set_drain_state(pb::DrainState::Drained);
    one.info(0).drain_token = "0:9:0123abcd".to_owned();
    assert_eq!(one.status().drain_token.unwrap(), "0:9:0123abcd");
    one.reconcile();
    assert_eq!(state(&one.status(), "Drained"), "True/AsExpected");
    one.crash(0, 1);
    assert_eq!(state(&one.status(), "Drained"), "Unknown/NoLeader");
    assert_eq!(one.status().drain_token, None);
}

/// What `sha256sum | cut -c1-32` prints for 32 bytes with the value 1, and with the value 2.
const FINGERPRINTS: [&str; 2] = [
    "72cd6e8422c407fb6d098690f1130b7d",
    "75877bb41d393b5fb8455ce60ecd8dda",
];

/// Returns a Secret whose keys, numbered from 1, are filled with these bytes.
fn key_secret(bytes: &[u8]) -> Secret {
    let keys = bytes
        .iter()
        .zip(1..)
        .map(|(byte, id): (&u8, u32)| (id.to_string(), ByteString(vec![*byte; 32])));
    Secret {
        data: Some(keys.collect()),
        ..Secret::default()
    }
}

/// Returns a replica's report of the key that is filled with its number.
fn kek_info(id: usize) -> pb::KekInfo {
    let fingerprint = hex::decode(FINGERPRINTS[id - 1]).unwrap().into();
    pb::KekInfo {
        id: id.to_string(),
        fingerprint,
        ..Default::default()
    }
}

#[test]
fn key_is_not_backed_up_until_its_fingerprint_is_named() {
    let [first, second] = FINGERPRINTS;
    let mut one = Deployment::new(1);
    one.reconcile();
    one.live.kek = Some(key_secret(&[1]));
    one.annotate(annotation::BACKED_UP_KEYS, "true");
    assert_eq!(one.reconcile(), ["BackupUnconfirmed!"]);
    one.annotate(annotation::BACKED_UP_KEYS, first);
    assert_eq!(state(&one.status(), "KeyBackedUp"), "True/AsExpected");

    // The key is overwritten, or another one is added.
    for (keys, list) in [
        (&[2][..], second.to_owned()),
        (&[1, 2][..], FINGERPRINTS.join(",")),
    ] {
        one.live.kek = Some(key_secret(keys));
        let status = one.status();
        assert_eq!(state(&status, "KeyBackedUp"), "False/BackupUnconfirmed");
        let text = message(&status, "KeyBackedUp");
        assert!(
            text.ends_with(&format!("`{ANNOTATE}/backed-up-keys={list}`")),
            "{text}"
        );
    }
    one.annotate(annotation::BACKED_UP_KEYS, &format!("{second}, {first}"));
    assert_eq!(state(&one.status(), "KeyBackedUp"), "True/AsExpected");
}

#[test]
fn new_secret_must_have_the_keys_in_use() {
    let mut one = Deployment::new(1);
    let volume = json!({"name": "kek", "secret": {"secretName": "billing-writer-kek"}});
    one.live
        .stateful_set
        .as_mut()
        .unwrap()
        .spec
        .as_mut()
        .unwrap()
        .template = from(json!({"spec": {"containers": [], "volumes": [volume]}}));
    one.info(0).keks = vec![kek_info(1), kek_info(2)];
    let is_refused = |writer: &mut Deployment, keys: &[u8]| {
        writer.live.kek = Some(key_secret(keys));
        let state = ObservedState {
            is_tls_applied: true,
            ..writer.observe()
        };
        let step = plan(&state);
        let is_stalled = step == WriterAction::Stall(StallReason::KekMismatch);
        assert!(
            is_stalled || matches!(step, WriterAction::ApplyChildren(_)),
            "{step:?}"
        );
        is_stalled
    };
    assert!(
        !is_refused(&mut one, &[1]),
        "the Secret is not being switched"
    );
    one.writer.spec.encryption = Some(from(json!({"keySecretRef": {"name": "vault"}})));
    assert!(!is_refused(&mut one, &[1, 2]) && !is_refused(&mut one, &[1, 2, 3]));
    assert!(is_refused(&mut one, &[1]) && is_refused(&mut one, &[2, 1]));
    assert!(is_refused(&mut one, &[3, 2]));
    let status = one.status();
    assert_eq!(state(&status, "Stalled"), "True/KeyMismatch");
    let text = message(&status, "Stalled");
    assert!(
        text.contains(&format!("for them: 1 ({});", FINGERPRINTS[0])),
        "{text}"
    );
    // The Pods keep the old Secret, so that one decides whether they may restart.
    one.info(0).keks[0].active = true;
    for (old, is_unsafe) in [(1, false), (3, true)] {
        one.live.old_kek = Some(key_secret(&[old, 2]));
        assert_eq!(one.observe().blocks_drains(), is_unsafe);
    }
    one.info(0).keks[0] = pb::KekInfo {
        unused: true,
        ..kek_info(1)
    };
    assert!(!is_refused(&mut one, &[3, 2]));

    // Without a leader, the old Secret decides.
    one.crash(0, 1);
    one.live.old_kek = Some(key_secret(&[1, 2]));
    assert!(is_refused(&mut one, &[3, 2]) && !is_refused(&mut one, &[1, 2]));
}

fn malformed_key_secret() -> Secret {
    let mut secret = key_secret(&[1]);
    secret
        .data
        .as_mut()
        .unwrap()
        .insert("2".to_owned(), ByteString(b"too short".to_vec()));
    secret
}

#[test]
fn malformed_key_is_a_hazard_before_a_replica_sees_it() {
    let mut one = Deployment::new(1);
    one.info(0).keks = vec![pb::KekInfo {
        active: true,
        ..kek_info(1)
    }];
    one.live.kek = Some(malformed_key_secret());
    assert_eq!(state(&one.status(), "Stalled"), "True/RestartUnsafe");
    assert!(one.observe().blocks_drains());
}

#[test]
fn unusable_new_secret_leaves_drains_to_the_mounted_one() {
    for (new, problem) in [
        (None, "does not exist"),
        (Some(malformed_key_secret()), "is malformed"),
    ] {
        let mut one = Deployment::new(1);
        let volume = json!({"name": "kek", "secret": {"secretName": "billing-writer-kek"}});
        one.live
            .stateful_set
            .as_mut()
            .unwrap()
            .spec
            .as_mut()
            .unwrap()
            .template = from(json!({"spec": {"containers": [], "volumes": [volume]}}));
        one.info(0).keks = vec![pb::KekInfo {
            active: true,
            ..kek_info(1)
        }];
        one.live.kek = new;
        one.live.old_kek = Some(key_secret(&[1]));
        one.writer.spec.encryption = Some(from(json!({"keySecretRef": {"name": "vault"}})));
        let status = one.status();
        let text = message(&status, "Stalled");
        assert!(
            text.contains(&format!("Secret shop/vault {problem}")),
            "{text}"
        );
        let blocks_drains = |writer: &Deployment| {
            let kek = crate::controllers::writer::state::KekState::UserProvidedMissing;
            ObservedState {
                kek,
                ..writer.observe()
            }
            .blocks_drains()
        };
        assert!(!blocks_drains(&one));
        one.live.old_kek = None;
        assert!(blocks_drains(&one));
    }
}

#[test]
fn retirement_of_a_key_is_reported_without_churn() {
    const UNTIL_MS: u64 = 1_893_456_000_000;
    let mut one = Deployment::new(1);
    let key = |id: &str| pb::KekInfo {
        id: id.to_owned(),
        ..Default::default()
    };
    one.info(0).keks = vec![
        pb::KekInfo {
            needed_until_ms: Some(UNTIL_MS),
            ..key("1")
        },
        pb::KekInfo {
            active: true,
            stream_count: 2,
            ..key("2")
        },
        pb::KekInfo {
            waiting: "why".to_owned(),
            ..key("3")
        },
    ];
    one.reconcile();
    let first = one.status();
    let expected = json!([
        {"id": "1", "active": false, "unused": false, "streamCount": 0, "neededUntilTime": "2030-01-01T00:00:00Z"},
        {"id": "2", "active": true, "unused": false, "streamCount": 2},
        {"id": "3", "active": false, "unused": false, "streamCount": 0, "message": "why"},
    ]);
    assert_eq!(
        (json!(first.keys), first.recovery_window_token.as_deref()),
        (expected, Some("w1.0.0"))
    );
    for (until_ms, is_same) in [
        (Some(UNTIL_MS + 300_000), true),
        (Some(UNTIL_MS + 301_000), false),
        (Some(UNTIL_MS - 301_000), false),
        (None, false),
    ] {
        one.info(0).keks[0].needed_until_ms = until_ms;
        assert_eq!(one.status() == first, is_same, "{until_ms:?}");
    }

    one.info(0).keks = (1..=17).map(|id: u32| key(&id.to_string())).collect();
    let newest = one.status().keys;
    assert_eq!((newest.len(), &*newest[0].id), (16, "2"));
    one.crash(0, 1);
    assert_eq!(
        (one.status().keys, one.status().recovery_window_token),
        (Vec::new(), None)
    );
}

/// Returns a new Writer whose replica has found this many clusters. It lacks the key of the second.
fn with_found_clusters(count: u8) -> Deployment {
    let mut new = Deployment::new(1);
    let status = new.writer.status.as_mut().unwrap();
    status.members = Vec::new();
    status.epoch = None;
    new.live.slots[0]
        .claim
        .as_mut()
        .unwrap()
        .metadata
        .annotations = None;
    new.wipe(0);
    let cluster = |number: u8| pb::FoundCluster {
        cluster_id: vec![number; 16].into(),
        epoch: Some(number.into()),
        archived_ms: if number == 1 { 1_893_456_000_999 } else { 0 },
        missing_kek_id: if number == 2 { "1" } else { "" }.to_owned(),
    };
    new.info(0).found_clusters = (1..=count).map(cluster).collect();
    new
}

#[test]
fn used_prefix_stalls_with_both_approvals() {
    let mut new = with_found_clusters(1);
    assert_eq!(new.reconcile(), ["PrefixInUse!"]);
    let status = new.status();
    assert_eq!(
        [state(&status, "Ready"), state(&status, "Stalled")],
        ["False/PrefixInUse", "True/PrefixInUse"]
    );
    let offer = format!(
        "The Writer has no volume with data, but its prefix in the bucket holds cluster {} (epoch \
         1, last archived at 2030-01-01T00:00:00Z). Either recover it: \
         `{ANNOTATE}/recover=w1.10`; or start empty, without those records: \
         `{ANNOTATE}/start-empty=w1.10`",
        "01".repeat(16)
    );
    assert_eq!(message(&status, "Stalled"), offer);

    // The error of an attempt outlasts a restart of the replica.
    let error = "it is still running".to_owned();
    new.info(0).recovery = Some(pb::Recovery {
        error,
        ..pb::Recovery::default()
    });
    assert_eq!(new.reconcile(), ["RecoveryFailed!"]);
    new.info(0).recovery = None;
    let status = new.status();
    let text = message(&status, "Stalled");
    assert!(
        text.contains(": it is still running. ") && text.ends_with(&offer),
        "{text}"
    );
}

#[test]
fn failed_recovery_suggests_only_unused_options() {
    let step = WriterAction::Stall(StallReason::RecoveryFailed { ordinal: 0 });
    for (approval, advice) in [
        (
            "7",
            "cause, or append ,allow-loss or ,take-over to the token",
        ),
        (
            "7,allow-loss,from-chunks",
            "without ,from-chunks so that the archive is used, or append ,take-over to",
        ),
        (
            "7,allow-loss,from-chunks,take-over",
            "is used, and approve another attempt",
        ),
    ] {
        let mut one = Deployment::new(1);
        one.annotate(annotation::RECOVER, approval);
        let status = one.status_after(&step);
        let text = message(&status, "Stalled");
        assert!(text.contains(advice), "{text}");
    }
}

#[test]
fn used_prefix_asks_for_no_backup_of_a_new_key() {
    let mut new = with_found_clusters(1);
    new.live.kek = Some(key_secret(&[1]));
    let status = new.status();
    assert_eq!(state(&status, "KeyBackedUp"), "False/BackupUnconfirmed");
    let text = message(&status, "KeyBackedUp");
    assert!(
        text.starts_with("Do not overwrite a backup") && !text.contains("kubectl"),
        "{text}"
    );
}

#[test]
fn several_clusters_are_listed_with_their_missing_keys() {
    let mut new = with_found_clusters(2);
    new.reconcile();
    let locked = "02".repeat(16);
    let rest = format!(
        ", and cluster {locked} (epoch 2, its key 1 is not in Secret shop/billing-writer-kek). \
         Either restore the key from your backup and recover one of them: \
         `{ANNOTATE}/recover=w1.10,CLUSTER_ID`"
    );
    for (value, start) in [
        ("w1.9".to_owned(), "The Writer has no volume with data"),
        ("w1.10".to_owned(), "The approved recovery names no cluster"),
        (
            format!("w1.10,{locked}"),
            "The approved recovery starts once the restored key",
        ),
    ] {
        new.annotate(annotation::RECOVER, &value);
        let status = new.status();
        let text = message(&status, "Stalled");
        assert!(text.starts_with(start) && text.contains(&rest), "{text}");
    }
    for (count, listed, may_have_more) in [(15, 15, false), (16, 16, true), (17, 16, true)] {
        let status = with_found_clusters(count).status();
        let text = message(&status, "Stalled");
        let found = (
            text.matches("(epoch ").count(),
            text.contains("possibly others"),
        );
        assert_eq!(found, (listed, may_have_more));
    }
}

#[test]
fn bucket_errors_do_not_affect_readiness() {
    let mut one = Deployment::new(1);
    one.info(0).shipping_error = "connection refused".to_owned();
    let status = one.status();
    assert_eq!(
        [state(&status, "Ready"), state(&status, "ObjectStoreReady")],
        ["True/Ready", "False/UploadsFailing"]
    );
    assert!(message(&status, "ObjectStoreReady").ends_with(": connection refused"));
}

#[test]
fn missing_credentials_are_reported() {
    let mut one = Deployment::new(1);
    let text = "Secret shop/acme-s3".to_owned();
    one.live.missing_inputs.push(MissingInput {
        input: InputKind::Credentials,
        text,
    });
    let states =
        |status: &WriterStatus| ["Ready", "ObjectStoreReady"].map(|r#type| state(status, r#type));
    let status = one.status_after(&WriterAction::Wait(WaitReason::MissingInput));
    assert_eq!(states(&status), ["True/Ready", "False/CredentialsMissing"]);
    assert_eq!(state(&status, "Progressing"), "True/InputMissing");
    one.live.stateful_set = None;
    one.live.slots[0] = LiveSlot::default();
    assert_eq!(
        states(&one.status()),
        ["False/InputMissing", "False/CredentialsMissing"]
    );
    assert_eq!(
        message(&one.status(), "Ready"),
        "Missing Secret shop/acme-s3"
    );
}

#[test]
fn unreachable_ready_replica_is_unknown() {
    let mut one = Deployment::new(1);
    let error = AdminError::Unreachable {
        address: "a:1".to_owned(),
        message: "timed out".to_owned(),
    };
    one.live.slots[0].response = Some(Err(error));
    let states =
        |one: &Deployment| ["Ready", "Degraded", "Progressing"].map(|it| state(&one.status(), it));
    assert_eq!(
        states(&one),
        [
            "Unknown/AdminUnreachable",
            "Unknown/AdminUnreachable",
            "True/Starting"
        ]
    );
    one.live.slots[0].pod.as_mut().unwrap().status = None;
    assert_eq!(
        states(&one),
        ["False/NoLeader", "True/ReplicasUnhealthy", "True/Starting"]
    );
}

#[test]
fn new_settings_are_observed_at_once_and_stable_at_the_end() {
    let mut three = Deployment::new(3);
    three.writer.status.as_mut().unwrap().observed_settings = Some("old".to_owned());
    let mut progress = |change: fn(&mut Deployment)| {
        change(&mut three);
        three.reconcile();
        let status = three.status();
        assert_eq!(status.observed_settings, settings().checksum);
        state(&status, "Progressing")
    };
    let rolling = "True/RollingUpdate";
    assert_eq!(
        progress(|it| it.live.slots[0].pod.as_mut().unwrap().metadata.labels = None),
        rolling
    );
    let last_pod_fails = |it: &mut Deployment| {
        it.live = Deployment::new(3).live;
        it.crash(1, 78);
    };
    assert_eq!(progress(last_pod_fails), rolling);
    assert_eq!(
        progress(|it| it.live = Deployment::new(3).live),
        "False/Stable"
    );
}

#[test]
fn feature_level_is_due_a_day_after_the_last_update() {
    let mut one = Deployment::new(1);
    assert_eq!(one.status().feature_level_raise_time, None);
    one.info(0).feature_level_max = 2;
    one.reconcile();
    assert_eq!(
        json!(one.status().feature_level_raise_time),
        "2026-03-02T00:00:00Z"
    );
    for (now, is_due) in [
        ("2026-03-01T23:59:59Z", false),
        ("2026-03-02T00:00:00Z", true),
    ] {
        one.live.read_at = now.parse().unwrap();
        assert_eq!(one.observe().is_feature_level_due, is_due);
    }
    one.live.slots[0].pod.as_mut().unwrap().metadata.labels = None;
    assert_eq!(one.status().feature_level_raise_time, None);
}

#[test]
fn new_chart_values_restart_the_feature_level_delay() {
    let mut one = Deployment::new(1);
    one.info(0).feature_level_max = 2;
    one.reconcile();
    let planned = "2026-03-09T00:00:00Z";
    one.writer.status.as_mut().unwrap().feature_level_raise_time = Some(from(json!(planned)));
    assert_eq!(json!(one.status().feature_level_raise_time), planned);
    one.writer.status.as_mut().unwrap().observed_settings = Some("old".to_owned());
    assert_eq!(
        json!(one.status().feature_level_raise_time),
        "2026-03-02T00:00:00Z"
    );
}

#[test]
fn adoption_lasts_until_there_is_a_leader() {
    let mut one = Deployment::new(1);
    one.writer.status.as_mut().unwrap().members[0].id = UNKNOWN_ID.to_owned();
    assert_eq!(one.status().members[0].id, "1");
    one.stop(0, json!({}));
    let status = one.status();
    assert_eq!(
        [state(&status, "Ready"), state(&status, "Progressing")],
        ["False/Starting", "True/Starting"]
    );
    assert!(message(&status, "Ready").starts_with("Adopted the volumes"));
    assert!(message(&status, "Progressing").starts_with("Starting on retained volumes"));
}

#[test]
fn volume_warnings_do_not_affect_readiness() {
    let mut one = Deployment::new(1);
    let states = |one: &Deployment| ["Ready", "StorageReady"].map(|it| state(&one.status(), it));
    one.writer.spec.storage.size = "20Gi".to_owned();
    assert_eq!(states(&one), ["True/Ready", "False/ExpansionUnsupported"]);
    one.live.slots[0]
        .claim
        .as_mut()
        .unwrap()
        .metadata
        .deletion_timestamp = Some(from(json!(NOW)));
    assert_eq!(
        states(&one),
        ["True/Ready", "False/VolumeReplacementPending"]
    );
}

#[test]
fn size_that_was_never_applied_can_be_taken_back() {
    let mut one = Deployment::new(1);
    for (size, expected) in [
        ("100Gi", "False/ExpansionUnsupported"),
        ("10Gi", "True/AsExpected"),
    ] {
        one.writer.spec.storage.size = size.to_owned();
        let status = one.status();
        assert_eq!(
            [
                state(&status, "StorageReady"),
                state(&status, "Progressing")
            ],
            [expected, "False/Stable"]
        );
    }
}

#[test]
fn class_that_cannot_be_applied_is_reported() {
    let mut one = Deployment::new(1);
    one.writer.spec.storage.storage_class_name = Some("slow".to_owned());
    for (is_class_missing, advice) in [
        (
            false,
            "to move it to StorageClass slow, set spec.replicas to 3",
        ),
        (true, "StorageClass slow does not exist"),
    ] {
        one.live.is_class_missing = is_class_missing;
        let status = one.status();
        assert!(
            message(&status, "StorageReady").contains(advice),
            "{status:?}"
        );
    }
}

#[test]
fn deletion_reports_bound_streams() {
    let mut one = Deployment::new(1);
    one.writer.metadata.deletion_timestamp = Some(from(json!(NOW)));
    assert_eq!(state(&one.status(), "Deleting"), "False/StreamsBound");
    one.live.streams = 0;
    assert_eq!(state(&one.status(), "Deleting"), "True/Deleting");
}

#[test]
fn lag_keeps_one_significant_digit() {
    assert_eq!(
        [0, 9, 10, 19, 999, 1000].map(round_down),
        [0, 9, 10, 10, 900, 1000]
    );
}

#[test]
fn pod_problem_quotes_the_kubernetes_status() {
    let pod = |status: Value| {
        let pod = Some(from(json!({"metadata": {}, "status": status})));
        pod_problem(&LiveSlot {
            pod,
            ..LiveSlot::default()
        })
    };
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
    assert_eq!(
        pod(crashed).as_deref(),
        Some("the container exited with code 78: no such bucket")
    );
    let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    assert_eq!(pod(ready), None);
    assert_eq!(pod(json!({})), None);
}

#[test]
fn pending_claim_without_a_class_names_the_setting() {
    for (class, is_named) in [(None, true), (Some("fast".to_owned()), false)] {
        let mut one = Deployment::new(1);
        let slot = &mut one.live.slots[0];
        slot.response = None;
        let claim = slot.claim.as_mut().unwrap();
        claim.status = None;
        claim.spec.as_mut().unwrap().storage_class_name = class;
        let status = one.status();
        let text = &find(&status.conditions, "StorageReady").unwrap().message;
        let advice = "set spec.storage.storageClassName";
        assert_eq!(text.contains(advice), is_named, "{text}");
    }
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
        (
            r#"{"level":"ERROR","message":"panicked"}"#.to_owned(),
            "panicked",
        ),
        (r#"{"level":"ERROR"}"#.to_owned(), r#"{"level":"ERROR"}"#),
        (r#"sage":"cut off"}"#.to_owned(), r#"sage":"cut off"}"#),
        (" \n".to_owned(), ""),
    ] {
        assert_eq!(last_log_message(&log), expected, "{log}");
    }
}
