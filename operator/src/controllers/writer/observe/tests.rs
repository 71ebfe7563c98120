use k8s_openapi::api::core::v1::Pod;
use pyramid_crds::writer::AllowedFrom;
use pyramid_protocol::pb::v1::{self as pb, DataState};
use serde_json::json;

use super::super::fixture::{self, Deployment, container, from, parent, writer};
use super::super::state::{DataStatus, PodFailure, SizeState};
use super::*;

fn live_objects() -> LiveObjects {
    Deployment::new(1).live
}

fn observe_fixture(live: &LiveObjects) -> ObservedState {
    live.observe(parent(&writer()), &PassProgress::default())
        .unwrap()
}

#[test]
fn stale_update_revision_is_ignored() {
    let mut live = live_objects();
    live.stateful_set.as_mut().unwrap().metadata.generation = Some(3);
    assert_eq!(observe_fixture(&live).set.unwrap().update_revision, None);
}

#[test]
fn foreign_child_is_reported_with_its_owner() {
    let mut live = live_objects();
    let of = |owner: Option<serde_json::Value>, labels: serde_json::Value| {
        from::<Service>(json!({
            "metadata": {
                "name": "billing-writer", "labels": labels,
                "ownerReferences": owner.into_iter().collect::<Vec<_>>(),
            },
        }))
    };
    let ours = json!({
        "app.kubernetes.io/managed-by": "pyramid-operator",
        "app.kubernetes.io/instance": "billing",
    });
    let foreign = |owner: &str, is_from_previous_writer| {
        Some(ForeignChild {
            child: "Service billing-writer".to_owned(),
            owner: owner.to_owned(),
            is_from_previous_writer,
        })
    };
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "name": "web", "uid": "d", "controller": true,
    });
    for (service, expected) in [
        (of(Some(fixture::owner("w1")), json!({})), None),
        (
            of(Some(fixture::owner("w0")), ours.clone()),
            foreign("Writer billing", true),
        ),
        (
            of(Some(deployment), ours.clone()),
            foreign("Deployment web", false),
        ),
        (of(None, json!({})), foreign("an unknown owner", false)),
        (of(None, ours), None),
    ] {
        live.client_service = Some(service);
        assert_eq!(observe_fixture(&live).foreign_child, expected);
    }
}

#[test]
fn pod_of_previous_set_is_not_owned() {
    let mut live = live_objects();
    live.stateful_set.as_mut().unwrap().metadata.uid = Some("s2".to_owned());
    assert!(
        !observe_fixture(&live).slots[0]
            .pod
            .as_ref()
            .unwrap()
            .is_owned_by_set
    );
}

#[test]
fn claim_size_is_compared_with_the_spec() {
    let mut live = live_objects();
    let mut writer = writer();
    let mut size = |wanted: &str, requested: &str, capacity: &str, is_expandable| {
        writer.spec.storage.size = wanted.to_owned();
        let mut claim = fixture::claim(0);
        let requests = [("storage".to_owned(), from(json!(requested)))].into();
        claim
            .spec
            .as_mut()
            .unwrap()
            .resources
            .as_mut()
            .unwrap()
            .requests = Some(requests);
        let capacity = [("storage".to_owned(), from(json!(capacity)))].into();
        claim.status.as_mut().unwrap().capacity = Some(capacity);
        live.slots[0].claim = Some(claim);
        live.slots[0].is_expandable = is_expandable;
        let observed = live
            .observe(parent(&writer), &PassProgress::default())
            .unwrap();
        (
            observed.slots[0].claim.as_ref().unwrap().size,
            live.volume(&writer).unwrap().bytes >> 30,
        )
    };
    assert_eq!(
        size("10Gi", "10Gi", "10Gi", false),
        (SizeState::Sufficient, 10)
    );
    // A local volume reports the size of the whole disk.
    assert_eq!(
        size("10Gi", "10Gi", "900Gi", false),
        (SizeState::Sufficient, 10)
    );
    assert_eq!(
        size("20Gi", "10Gi", "10Gi", true),
        (SizeState::Expandable, 10)
    );
    assert_eq!(
        size("20Gi", "10Gi", "10Gi", false),
        (SizeState::NotExpandable, 10)
    );
    assert_eq!(
        size("20Gi", "20Gi", "10Gi", true),
        (SizeState::Expanding, 10)
    );
    assert_eq!(
        size("20Gi", "20Gi", "20Gi", true),
        (SizeState::Sufficient, 20)
    );
    // An expansion that never ends is taken back, wholly or in part.
    assert_eq!(
        size("10Gi", "99Gi", "10Gi", true),
        (SizeState::Sufficient, 10)
    );
    assert_eq!(
        size("20Gi", "99Gi", "10Gi", true),
        (SizeState::Expandable, 10)
    );
}

#[test]
fn offline_expansion_needs_one_restart() {
    let size = |started: &str, now: &str| {
        let mut live = LiveObjects {
            read_at: now.parse().unwrap(),
            ..live_objects()
        };
        live.slots[0]
            .pod
            .as_mut()
            .unwrap()
            .metadata
            .creation_timestamp = Some(from(json!(started)));
        let mut claim = serde_json::to_value(fixture::claim(0)).unwrap();
        claim["spec"]["resources"]["requests"]["storage"] = json!("20Gi");
        claim["status"]["conditions"] = json!([{
            "type": "FileSystemResizePending", "status": "True",
            "lastTransitionTime": "2030-01-01T12:00:00Z",
        }]);
        live.slots[0].claim = Some(from(claim));
        let mut one = Deployment {
            writer: writer(),
            live,
        };
        one.writer.spec.storage.size = "20Gi".to_owned();
        one.observe().slots[0].claim.as_ref().unwrap().size
    };
    let before = "2030-01-01T11:00:00Z";
    let after = "2030-01-01T12:00:01Z";
    assert_eq!(size(before, "2030-01-01T12:09:59Z"), SizeState::Expanding);
    assert_eq!(
        size(before, "2030-01-01T12:10:00Z"),
        SizeState::NeedsRestart
    );
    assert_eq!(size(after, "2030-01-01T13:00:00Z"), SizeState::Expanding);
}

#[test]
fn missing_user_key_is_detected() {
    let mut writer = writer();
    writer.spec.encryption = Some(from(json!({"keySecretRef": {"name": "acme-key"}})));
    let kek = |live: &LiveObjects| {
        live.observe(parent(&writer), &PassProgress::default())
            .unwrap()
            .kek
    };
    assert_eq!(kek(&live_objects()), KekState::UserProvided);
    let missing = |input| {
        vec![MissingInput {
            input,
            text: "Secret shop/acme-key".to_owned(),
        }]
    };
    let gone = LiveObjects {
        missing_inputs: missing(InputKind::Key),
        ..live_objects()
    };
    assert_eq!(kek(&gone), KekState::UserProvidedMissing);
    let other = LiveObjects {
        missing_inputs: missing(InputKind::Credentials),
        ..live_objects()
    };
    assert_eq!(kek(&other), KekState::UserProvided);
}

#[test]
fn unparsable_size_yields_no_volume() {
    let mut writer = writer();
    let mut readable = |size: &str| {
        writer.spec.storage.size = size.to_owned();
        let observed = live_objects()
            .observe(parent(&writer), &PassProgress::default())
            .unwrap();
        (
            observed.is_size_readable,
            live_objects()
                .volume(&writer)
                .map(|volume| volume.bytes >> 30),
        )
    };
    assert_eq!(readable("15Ei"), (true, Some(10)));
    for size in ["16Ei", "99999999Ei", "1073741824000m", "0"] {
        assert_eq!(readable(size), (false, None), "{size}");
    }
}

#[test]
fn zero_capacity_falls_back_to_requested_size() {
    let mut live = live_objects();
    let mut bytes = |capacity: &str| {
        let capacity = [("storage".to_owned(), from(json!(capacity)))].into();
        live.slots[0]
            .claim
            .as_mut()
            .unwrap()
            .status
            .as_mut()
            .unwrap()
            .capacity = Some(capacity);
        live.volume(&writer()).unwrap().bytes
    };
    assert_eq!((bytes("0"), bytes("1")), (10 << 30, 1));
}

#[test]
fn existing_claim_template_is_preserved() {
    let mut writer = writer();
    writer.spec.storage.size = "20Gi".to_owned();
    assert_eq!(live_objects().volume(&writer).unwrap().claim_size, "10Gi");
    writer.spec.storage.storage_class_name = Some("slow".to_owned());
    assert_eq!(live_objects().volume(&writer).unwrap().claim_class, None);
    let new = LiveObjects {
        stateful_set: None,
        slots: Vec::new(),
        ..live_objects()
    };
    let volume = VolumeSize {
        claim_size: "20Gi",
        claim_class: Some("slow"),
        bytes: 20 << 30,
    };
    assert_eq!(new.volume(&writer), Some(volume));
}

#[test]
fn smallest_volume_limits_the_log() {
    let mut three = Deployment::new(3);
    three.writer.spec.storage.size = "20Gi".to_owned();
    for (ordinal, expected) in [(0, 10), (1, 10), (2, 20)] {
        let status = three.live.slots[ordinal]
            .claim
            .as_mut()
            .unwrap()
            .status
            .as_mut()
            .unwrap();
        status.capacity = Some([("storage".to_owned(), from(json!("20Gi")))].into());
        assert_eq!(
            three.live.volume(&three.writer).unwrap().bytes >> 30,
            expected
        );
    }
}

#[test]
fn replica_info_maps_to_data_status() {
    let mut live = live_objects();
    let mut data = |response: Result<pb::GetInfoResponse, AdminError>| {
        live.slots[0].response = Some(response);
        observe_fixture(&live).slots[0].data()
    };
    let info = |state: DataState, id: &[u8]| {
        Ok(pb::GetInfoResponse {
            data_state: state.into(),
            cluster_id: id.to_vec().into(),
            ..Default::default()
        })
    };
    assert_eq!(data(info(DataState::Empty, &[])), DataStatus::Empty);
    let recovery = |step: &str, error: &str| {
        let recovery = pb::Recovery {
            step: step.to_owned(),
            error: error.to_owned(),
            ..pb::Recovery::default()
        };
        Ok(pb::GetInfoResponse {
            data_state: DataState::Empty.into(),
            recovery: Some(recovery),
            ..Default::default()
        })
    };
    assert_eq!(
        data(recovery("reads", "no response")),
        DataStatus::Recovering
    );
    assert_eq!(
        data(recovery("", "another key")),
        DataStatus::RecoveryFailed
    );
    assert_eq!(data(info(DataState::Unspecified, &[])), DataStatus::Unknown);
    assert_eq!(data(info(DataState::Member, &[1; 15])), DataStatus::Unknown);
    for state in [DataState::Member, DataState::Removed] {
        assert_eq!(
            data(info(state, &[1; 16])),
            DataStatus::Used(ClusterId([1; 16]))
        );
    }
    let message = "starts".to_owned();
    let later = AdminError::Unavailable {
        message,
        retry_after: Duration::ZERO,
    };
    assert_eq!(data(Err(later)), DataStatus::Unknown);
}

#[test]
fn deletion_includes_stream_count_and_force() {
    let mut writer = writer();
    writer.metadata.deletion_timestamp = Some(from(json!("2026-01-01T00:00:00Z")));
    writer.metadata.finalizers = Some(vec!["pyramid.dev/protect-volumes".to_owned()]);
    let observation = |writer: &Writer| {
        live_objects()
            .observe(parent(writer), &PassProgress::default())
            .unwrap()
    };
    let deletion = DeletionState {
        is_namespace_terminating: false,
        is_forced: false,
        streams: 2,
    };
    let observed = observation(&writer);
    assert_eq!(
        (observed.deletion, observed.has_finalizer),
        (Some(deletion), true)
    );
    let forced = [("pyramid.dev/force-delete".to_owned(), "true".to_owned())];
    writer.metadata.annotations = Some(forced.into());
    assert_eq!(
        observation(&writer).deletion,
        Some(DeletionState {
            is_forced: true,
            ..deletion
        })
    );
}

#[test]
fn disallowed_stream_does_not_block_deletion() {
    let mut writer = writer();
    let stream = |namespace: &str, named: Option<&str>, stream_id: Option<i64>| {
        from::<DeserializeGuard<Stream>>(json!({
            "apiVersion": "pyramid.dev/v1",
            "kind": "Stream",
            "metadata": {"name": "orders", "namespace": namespace},
            "spec": {"writerRef": {"name": "billing", "namespace": named}},
            "status": {"streamID": stream_id},
        }))
    };
    let own = stream("shop", None, None);
    let elsewhere = stream("web", None, Some(7));
    let foreign = stream("web", Some("shop"), None);
    let taken_before = stream("web", Some("shop"), Some(7));
    let streams = [own, elsewhere, foreign, taken_before];
    let mut keep = |allowed| {
        writer.spec.allowed_streams.from = allowed;
        streams
            .each_ref()
            .map(|stream| blocks_volume_deletion(stream, &writer))
    };
    assert_eq!(keep(AllowedFrom::Same), [true, false, false, true]);
    assert_eq!(keep(AllowedFrom::All), [true, false, true, true]);
}

#[test]
fn malformed_cluster_id_is_an_error() {
    let mut writer = writer();
    writer.status.as_mut().unwrap().cluster_id = Some("mine".to_owned());
    let error = live_objects()
        .observe(parent(&writer), &PassProgress::default())
        .unwrap_err();
    assert!(matches!(error, Error::ClusterId { .. }), "{error:?}");
}

#[test]
fn secret_is_judged_by_the_rules_of_the_writer() {
    let is_refused = |count: u32, name: &str, len: usize| {
        let entry = |id: String, bytes: usize| (id, k8s_openapi::ByteString(vec![1; bytes]));
        let valid = (1..=count).map(|id| entry(id.to_string(), 32));
        let data = Some(valid.chain([entry(name.to_owned(), len)]).collect());
        keys::defect(Some(&Secret {
            data,
            ..Secret::default()
        }))
        .is_some()
    };
    for (name, len) in [
        ("2", 31),
        ("2", 33),
        ("0", 32),
        ("02", 32),
        ("4294967296", 32),
        ("a", 32),
    ] {
        assert!(is_refused(1, name, len), "{name} {len}");
    }
    assert!(!is_refused(1, "2", 32) && !is_refused(1, ".note", 1));
    assert!(!is_refused(999, "5000", 32) && is_refused(1_000, "5000", 32));
}

#[test]
fn user_keys_must_be_numbered_and_have_32_bytes() {
    let count = |id: &str, len: usize| {
        let data = Some([(id.to_owned(), k8s_openapi::ByteString(vec![1; len]))].into());
        keys::in_secret(Some(&Secret {
            data,
            ..Secret::default()
        }))
        .len()
    };
    assert_eq!([count("1", 32), count("17", 32)], [1, 1]);
    assert_eq!(
        [count("key", 32), count("1", 31), count("1", 33)],
        [0, 0, 0]
    );
    assert_eq!(keys::in_secret(Some(&Secret::default())), []);
}

#[test]
fn approval_needs_the_token_of_the_outage() {
    let approval = |key: &str, value: &str, token: Option<&str>| {
        let mut three = Deployment::new(3);
        three.annotate(key, value);
        let outage =
            token.map(|token| from(json!({"startTime": "2030-01-01T00:00:00Z", "token": token})));
        three.writer.status.as_mut().unwrap().outage = outage;
        three.observe().approval
    };
    for (key, value, approved) in [
        (annotation::RECOVER, "7", Approval::Recover),
        (
            annotation::CONTINUE_FROM,
            "billing-writer-2@7",
            Approval::ContinueFrom { ordinal: 2 },
        ),
    ] {
        assert_eq!(approval(key, value, Some("7")), Some(approved));
        assert_eq!(
            (approval(key, value, Some("8")), approval(key, value, None)),
            (None, None)
        );
        for wrong in ["", "true", "billing-writer-2", "other@7"] {
            assert_eq!(approval(key, wrong, Some("7")), None, "{wrong}");
        }
    }
}

#[test]
fn prefix_approval_needs_the_token_and_prefers_a_recovery() {
    let approval = |recover: &str, start_empty: &str| {
        let mut one = Deployment::new(1);
        let outage = json!({"startTime": "2030-01-01T00:00:00Z", "token": "w1.7"});
        one.writer.status.as_mut().unwrap().outage = Some(from(outage));
        one.annotate(annotation::RECOVER, recover);
        one.annotate(annotation::START_EMPTY, start_empty);
        one.observe().prefix_approval
    };
    assert_eq!(approval("w0.7", "w1.70"), None);
    assert_eq!(approval("w1.6", "w1.7"), Some(PrefixApproval::StartEmpty));
    let plain = PrefixApproval::Recover {
        cluster_id: None,
        allows_loss: false,
    };
    assert_eq!(approval("w1.7,take-over", "w1.7"), Some(plain));
    let id = ClusterId([8; 16]);
    let chosen = PrefixApproval::Recover {
        cluster_id: Some(id),
        allows_loss: true,
    };
    assert_eq!(approval(&format!("w1.7,allow-loss,{id}"), ""), Some(chosen));
}

#[test]
fn outage_is_long_after_thirty_seconds() {
    let mut three = Deployment::new(3);
    let outage = json!({"startTime": "2030-01-01T00:00:00Z", "token": "7"});
    three.writer.status.as_mut().unwrap().outage = Some(from(outage));
    for (now, is_long) in [
        ("2030-01-01T00:00:29Z", false),
        ("2030-01-01T00:00:30Z", true),
    ] {
        three.live.read_at = now.parse().unwrap();
        assert_eq!(three.observe().is_outage_long, is_long);
    }
}

#[test]
fn pod_is_settled_after_ten_seconds() {
    let mut one = Deployment::new(1);
    for (now, is_settled) in [
        ("1960-01-01T00:00:09Z", false),
        ("1960-01-01T00:00:10Z", true),
    ] {
        one.live.read_at = now.parse().unwrap();
        assert_eq!(
            one.observe().slots[0].pod.as_ref().unwrap().is_settled,
            is_settled
        );
    }
}

#[test]
fn only_some_failures_are_blamed_on_the_volume() {
    let failure = |change: &dyn Fn(&mut Deployment)| {
        let mut one = Deployment::new(1);
        change(&mut one);
        one.observe().slots[0].failure()
    };
    let damaged = Some(PodFailure::Damaged);
    let stranded = Some(PodFailure::Stranded);
    for (code, expected) in [
        (81, damaged),
        (82, damaged),
        (83, Some(PodFailure::Fenced)),
        (74, None),
        (84, None),
        (137, None),
    ] {
        assert_eq!(failure(&|one| one.crash(0, code)), expected, "{code}");
    }
    let has_started_since = |one: &mut Deployment| {
        one.crash(0, 81);
        one.live.slots[0].response = Some(Ok(fixture::info(0, 1)));
    };
    assert_eq!(failure(&has_started_since), None);
    assert_eq!(failure(&|one| one.strand(0)), stranded);
    let unschedulable = |one: &mut Deployment, message: &str| {
        one.stop(0, json!({"conditions": [{"type": "PodScheduled", "status": "False", "message": message}]}));
    };
    let pinned = "2 node(s) didn't match PersistentVolume's node affinity";
    assert_eq!(failure(&|one| unschedulable(one, pinned)), stranded);
    assert_eq!(
        failure(&|one| unschedulable(one, "3 Insufficient cpu")),
        None
    );
    let unbound = |one: &mut Deployment| {
        unschedulable(one, pinned);
        one.live.slots[0].claim.as_mut().unwrap().status = None;
    };
    assert_eq!(failure(&unbound), None);
    for (deadline, expected) in [
        ("1969-12-31T23:59:30Z", None),
        ("1969-12-31T23:59:29Z", stranded),
    ] {
        let terminate = |one: &mut Deployment| {
            one.live.slots[0]
                .pod
                .as_mut()
                .unwrap()
                .metadata
                .deletion_timestamp = Some(from(json!(deadline)));
        };
        assert_eq!(failure(&terminate), expected, "{deadline}");
    }
}

#[test]
fn only_running_pod_with_an_ip_is_queried() {
    let is_queried = |ip: Option<&str>, state: &str| {
        let status = json!({"podIP": ip, "containerStatuses": [container(&json!({state: {}}))]});
        let pod = Some(from::<Pod>(json!({"metadata": {}, "status": status})));
        LiveSlot {
            pod,
            ..LiveSlot::default()
        }
        .running_pod()
        .is_some()
    };
    assert!(is_queried(Some("10.0.0.1"), "running"));
    assert!(!is_queried(None, "running") && !is_queried(Some("10.0.0.1"), "waiting"));
}

#[test]
fn account_must_opt_in_and_not_be_the_operators() {
    let refusal = |namespace, name, value: &str| {
        let account = from(json!({"metadata": {"labels": {label::ALLOW_WRITERS: value}}}));
        account_refusal(namespace, name, Some(&account), "system").unwrap_or_default()
    };
    assert_eq!(refusal("system", "events", "true"), "");
    assert_eq!(refusal("shop", "pyramid-operator", "true"), "");
    assert!(refusal("shop", "events", "false").contains("does not allow Writers"));
    assert!(refusal("system", "pyramid-operator", "true").contains("belongs to the operator"));
    assert!(
        account_refusal("shop", "events", None, "system")
            .unwrap()
            .contains("does not exist")
    );
}
