use pyramid_protocol::pb::v1::{self as pb, DataState};

use super::super::fixture::{self, Deployment};
use super::super::state::{
    ObservedClaim, ObservedPod, ParseClusterIdError, PrefixApproval, SizeState,
};
use super::*;

mod replicas;

const CLUSTER_ID: ClusterId =
    ClusterId(0x0011_2233_4455_6677_8899_aabb_ccdd_eeff_u128.to_be_bytes());
const OTHER_CLUSTER_ID: ClusterId = ClusterId([8; 16]);

const WAIT: WriterAction = WriterAction::Wait(WaitReason::Replicas);
const BOOTSTRAP: WriterAction = WriterAction::Bootstrap {
    cluster_id: CLUSTER_ID,
    ignore_other_clusters: false,
};

/// Returns the step that follows once the child objects have been applied.
fn plan_applied(mut state: ObservedState) -> WriterAction {
    state.is_budget_closed = state.blocks_drains();
    if let WriterAction::ApplyChildren(scale) = plan(&state) {
        state.applied = Some(scale);
    }
    plan(&state)
}

fn claim(state: &mut ObservedState) -> &mut ObservedClaim {
    state.slots[0].claim.as_mut().unwrap()
}

fn pod(state: &mut ObservedState) -> &mut ObservedPod {
    state.slots[0].pod.as_mut().unwrap()
}

/// Lets the replica report the data of a cluster.
fn set_data(state: &mut ObservedState, cluster_id: ClusterId) {
    let cluster_id = cluster_id.0.to_vec().into();
    state.slots[0].info = Some(pb::GetInfoResponse {
        cluster_id,
        ..fixture::info(0, 1)
    });
}

/// Lets the replica report an empty volume.
fn set_empty(state: &mut ObservedState, recovery: Option<(&str, &str)>) {
    let recovery = recovery.map(|(step, error)| pb::Recovery {
        step: step.to_owned(),
        error: error.to_owned(),
        ..pb::Recovery::default()
    });
    let data_state = DataState::Empty.into();
    state.slots[0].info = Some(pb::GetInfoResponse {
        data_state,
        recovery,
        ..Default::default()
    });
    pod(state).is_ready = false;
}

/// Plans for a stable Writer with one replica after applying `change`.
fn plan_with(change: impl FnOnce(&mut ObservedState)) -> WriterAction {
    let mut state = ObservedState {
        is_tls_applied: true,
        ..Deployment::new(1).observe()
    };
    change(&mut state);
    plan_applied(state)
}

/// Plans for a Writer that is waiting for its bootstrap, after applying `change`.
fn plan_unbootstrapped(change: impl FnOnce(&mut ObservedState)) -> WriterAction {
    plan_with(|state| {
        state.epoch = None;
        claim(state).cluster_id_annotation = None;
        set_empty(state, None);
        change(state);
    })
}

fn is_foreign_volume(step: &WriterAction) -> bool {
    matches!(step, WriterAction::Stall(StallReason::ForeignVolume { .. }))
}

#[test]
fn cluster_id_has_one_canonical_form() {
    let text = "00112233445566778899aabbccddeeff";
    assert_eq!(text.parse::<ClusterId>().unwrap().to_string(), text);
    assert_eq!(ClusterId([0; 16]).to_string(), "0".repeat(32));
    for wrong in [
        "",
        &text[1..],
        &text.to_uppercase(),
        &text.replace('0', "g"),
        &format!("+{}", &text[1..]),
    ] {
        assert_eq!(
            wrong.parse::<ClusterId>(),
            Err(ParseClusterIdError),
            "{wrong}"
        );
    }
}

#[test]
fn empty_replica_is_bootstrapped_only_once() {
    assert_eq!(plan_unbootstrapped(|_| {}), BOOTSTRAP);
    let lost = WriterAction::Stall(StallReason::QuorumLost);
    assert_eq!(plan_unbootstrapped(|state| state.epoch = Some(0)), lost);
    let stamp = |state: &mut ObservedState| {
        state.slots[2].claim = Deployment::new(3).observe().slots[2].claim.clone();
    };
    assert_eq!(plan_unbootstrapped(stamp), lost);
    let unusable: [fn(&mut ObservedState); 5] = [
        |state| state.slots[0].pod = None,
        |state| pod(state).is_owned_by_set = false,
        |state| pod(state).is_terminating = true,
        |state| claim(state).is_bound = false,
        |state| state.slots[0].info = None,
    ];
    for change in unusable {
        assert_eq!(plan_unbootstrapped(change), WAIT);
    }
    let release = WriterAction::EvictPod {
        ordinal: 0,
        purpose: Eviction::ReleaseClaim,
    };
    assert_eq!(
        plan_unbootstrapped(|state| claim(state).is_terminating = true),
        release
    );
}

#[test]
fn claim_is_annotated_before_the_epoch_is_recorded() {
    let stamp = WriterAction::AnnotateClaim {
        ordinal: 0,
        cluster_id: CLUSTER_ID,
    };
    assert_eq!(
        plan_unbootstrapped(|state| set_data(state, CLUSTER_ID)),
        stamp
    );
    assert_eq!(
        plan_with(|state| claim(state).cluster_id_annotation = None),
        stamp
    );
    assert_eq!(
        plan_with(|state| state.epoch = None),
        WriterAction::RecordEpoch
    );
}

#[test]
fn foreign_data_stalls_a_bootstrapped_writer() {
    assert!(is_foreign_volume(&plan_with(|state| set_data(
        state,
        OTHER_CLUSTER_ID
    ))));
    assert!(is_foreign_volume(&plan_with(|state| claim(state)
        .cluster_id_annotation =
        Some(OTHER_CLUSTER_ID.to_string()))));
    // A Writer that was never bootstrapped adopts the volume instead.
    let adopt = WriterAction::AdoptCluster {
        cluster_id: OTHER_CLUSTER_ID,
        ordinals: vec![0],
    };
    assert_eq!(
        plan_unbootstrapped(|state| set_data(state, OTHER_CLUSTER_ID)),
        adopt
    );
}

#[test]
fn new_writer_adopts_retained_volumes() {
    let new = |change: fn(&mut ObservedState)| {
        plan_with(|state| {
            state.cluster_id = None;
            state.epoch = None;
            change(state);
        })
    };
    let adopt = |ordinals| WriterAction::AdoptCluster {
        cluster_id: CLUSTER_ID,
        ordinals,
    };
    assert_eq!(new(|_| {}), adopt(vec![0]));
    assert_eq!(
        new(|state| state.slots[2].claim = state.slots[0].claim.take()),
        adopt(vec![2])
    );
    let draw = WriterAction::AssignClusterId { recovered: None };
    assert_eq!(new(|state| claim(state).cluster_id_annotation = None), draw);
    assert_eq!(new(|state| state.slots[0].claim = None), draw);
    assert_eq!(
        new(|state| claim(state).is_terminating = true),
        WriterAction::Wait(WaitReason::PreviousClaim)
    );
    assert!(is_foreign_volume(&new(|state| claim(state)
        .cluster_id_annotation =
        Some("odd".to_owned()))));
}

const PREFIX_IN_USE: WriterAction = WriterAction::Stall(StallReason::PrefixInUse);
const RECOVER_OTHER: WriterAction = WriterAction::Recover {
    cluster_id: OTHER_CLUSTER_ID,
    ordinal: 0,
    declared_epoch: None,
};

/// Lets the replica report these clusters, each with the id of the key that it lacks.
fn set_found(state: &mut ObservedState, found: &[(ClusterId, &str)]) {
    let found = found.iter().map(|(id, key)| pb::FoundCluster {
        cluster_id: id.0.to_vec().into(),
        missing_kek_id: (*key).to_owned(),
        ..pb::FoundCluster::default()
    });
    state.slots[0].info.as_mut().unwrap().found_clusters = found.collect();
}

fn plan_found(found: &[(ClusterId, &str)], approval: Option<PrefixApproval>) -> WriterAction {
    plan_unbootstrapped(|state| {
        set_found(state, found);
        state.prefix_approval = approval;
    })
}

const RECOVER_APPROVAL: PrefixApproval = PrefixApproval::Recover {
    cluster_id: None,
    allows_loss: false,
};

#[test]
fn used_prefix_stalls_until_a_way_is_approved() {
    let found = [(OTHER_CLUSTER_ID, "")];
    assert_eq!(plan_found(&found, None), PREFIX_IN_USE);
    assert_eq!(plan_found(&found, Some(RECOVER_APPROVAL)), RECOVER_OTHER);
    assert_eq!(
        plan_found(&found, Some(PrefixApproval::StartEmpty)),
        WriterAction::Bootstrap {
            cluster_id: CLUSTER_ID,
            ignore_other_clusters: true
        }
    );
    // After a restart, the replica looks at the prefix again before an approval counts.
    for approval in [RECOVER_APPROVAL, PrefixApproval::StartEmpty] {
        assert_eq!(plan_found(&[], Some(approval)), BOOTSTRAP);
    }
}

#[test]
fn approved_recovery_waits_for_its_key() {
    let found = [(OTHER_CLUSTER_ID, "1")];
    assert_eq!(plan_found(&found, Some(RECOVER_APPROVAL)), PREFIX_IN_USE);
    let with_loss = PrefixApproval::Recover {
        cluster_id: None,
        allows_loss: true,
    };
    assert_eq!(plan_found(&found, Some(with_loss)), RECOVER_OTHER);
}

#[test]
fn approval_must_name_one_of_several_clusters() {
    let locked = ClusterId([9; 16]);
    let found = [(OTHER_CLUSTER_ID, ""), (locked, "1")];
    let naming = |cluster_id| {
        plan_found(
            &found,
            Some(PrefixApproval::Recover {
                cluster_id,
                allows_loss: false,
            }),
        )
    };
    assert_eq!(naming(None), PREFIX_IN_USE);
    assert_eq!(naming(Some(locked)), PREFIX_IN_USE);
    assert_eq!(naming(Some(OTHER_CLUSTER_ID)), RECOVER_OTHER);
}

#[test]
fn empty_cluster_never_gets_the_id_of_a_found_one() {
    assert_eq!(
        plan_found(&[(CLUSTER_ID, "")], Some(PrefixApproval::StartEmpty)),
        WriterAction::AssignClusterId { recovered: None }
    );
}

#[test]
fn new_writer_gets_the_id_of_a_cluster_once_it_is_recovered() {
    let during = |recovery, kek| {
        plan_unbootstrapped(|state| {
            set_empty(state, Some(recovery));
            set_found(state, &[(OTHER_CLUSTER_ID, "")]);
            state.kek = kek;
        })
    };
    assert_eq!(
        during(("reads", ""), KekState::Present),
        WriterAction::Wait(WaitReason::Recovery)
    );
    assert_eq!(
        during(("reads", ""), KekState::Absent),
        WriterAction::Stall(StallReason::KekLost)
    );
    assert_eq!(
        during(("", "still running"), KekState::Present),
        PREFIX_IN_USE
    );
    let recovered = plan_unbootstrapped(|state| {
        set_data(state, OTHER_CLUSTER_ID);
        state.slots[0].info.as_mut().unwrap().recovery = Some(pb::Recovery::default());
    });
    assert_eq!(
        recovered,
        WriterAction::AssignClusterId {
            recovered: Some(OTHER_CLUSTER_ID)
        }
    );
}

#[test]
fn key_is_never_created_for_existing_data() {
    assert_eq!(
        plan_unbootstrapped(|state| state.kek = KekState::Absent),
        WriterAction::CreateKek
    );
    assert_eq!(
        plan_with(|state| state.kek = KekState::Absent),
        WriterAction::Stall(StallReason::KekLost)
    );
    assert_eq!(
        plan_with(|state| state.kek = KekState::UserProvided),
        WriterAction::Stable
    );
    assert_eq!(
        plan_with(|state| state.kek = KekState::UserProvidedMissing),
        WriterAction::Stall(StallReason::KekLost)
    );
    let unbootstrapped = plan_unbootstrapped(|state| state.kek = KekState::UserProvidedMissing);
    assert_eq!(unbootstrapped, BOOTSTRAP);
}

#[test]
fn invalid_size_stalls_but_renews_the_certificate() {
    let stall = WriterAction::Stall(StallReason::SizeUnreadable);
    assert_eq!(plan_with(|state| state.is_size_readable = false), stall);
    let old = |state: &mut ObservedState| {
        state.is_size_readable = false;
        state.is_tls_applied = false;
    };
    assert_eq!(plan_with(old), WriterAction::ApplyTls);
    let deletion = DeletionState {
        is_namespace_terminating: false,
        is_forced: false,
        streams: 0,
    };
    let deleted = plan_with(|state| {
        state.is_size_readable = false;
        state.deletion = Some(deletion);
    });
    assert_eq!(deleted, WriterAction::Deleted);
}

#[test]
fn foreign_child_is_never_adopted() {
    let foreign = ForeignChild {
        child: "Service billing-writer".to_owned(),
        owner: "an unknown owner".to_owned(),
        is_from_previous_writer: false,
    };
    let stall = WriterAction::Stall(StallReason::ForeignChild(foreign.clone()));
    assert_eq!(
        plan_with(|state| state.foreign_child = Some(foreign.clone())),
        stall
    );
    let earlier = ForeignChild {
        is_from_previous_writer: true,
        ..foreign
    };
    assert_eq!(
        plan_with(|state| state.foreign_child = Some(earlier)),
        WriterAction::Wait(WaitReason::PreviousWriter)
    );
}

#[test]
fn disabled_namespace_stalls() {
    assert_eq!(
        plan_with(|state| state.is_enabled = false),
        WriterAction::Stall(StallReason::NamespaceNotEnabled)
    );
}

#[test]
fn missing_input_blocks_only_a_new_stateful_set() {
    let missing = || vec!["Secret shop/acme-s3".to_owned()];
    assert_eq!(
        plan_with(|state| state.missing_inputs = missing()),
        WriterAction::Stable
    );
    let new = plan_with(|state| {
        state.missing_inputs = missing();
        state.set = None;
        state.slots[0].pod = None;
    });
    assert_eq!(new, WriterAction::Wait(WaitReason::MissingInput));
}

const EVICT: WriterAction = WriterAction::EvictPod {
    ordinal: 0,
    purpose: Eviction::Update,
};

#[test]
fn missing_input_blocks_eviction_of_a_ready_pod() {
    let old = |state: &mut ObservedState| {
        state.missing_inputs = vec!["Secret shop/acme-s3".to_owned()];
        pod(state).revision = Some("r0".to_owned());
    };
    assert_eq!(plan_with(old), WriterAction::Wait(WaitReason::MissingInput));
    let broken = |state: &mut ObservedState| {
        old(state);
        pod(state).is_ready = false;
    };
    assert_eq!(plan_with(broken), EVICT);
}

#[test]
fn outdated_pod_is_evicted_even_if_unready() {
    let old = |state: &mut ObservedState| pod(state).revision = Some("r0".to_owned());
    assert_eq!(plan_with(old), EVICT);
    let broken = |state: &mut ObservedState| {
        old(state);
        pod(state).is_ready = false;
        pod(state).is_running = false;
        state.slots[0].info = None;
    };
    assert_eq!(plan_with(broken), EVICT);
    // The eviction waits until the `StatefulSet` controller has observed the new template.
    let unseen = plan_with(|state| {
        old(state);
        state.set.as_mut().unwrap().update_revision = None;
    });
    assert_eq!(unseen, WriterAction::Wait(WaitReason::StatefulSet));
    assert_eq!(plan_with(|state| pod(state).is_terminating = true), WAIT);
}

#[test]
fn volume_is_expanded_if_possible() {
    let size = |size| plan_with(|state| claim(state).size = size);
    assert_eq!(
        size(SizeState::Expandable),
        WriterAction::ExpandClaim { ordinal: 0 }
    );
    assert_eq!(
        size(SizeState::Expanding),
        WriterAction::Wait(WaitReason::Expansion)
    );
    assert_eq!(size(SizeState::NotExpandable), WriterAction::Stable);
    assert_eq!(size(SizeState::NeedsRestart), EVICT);
}

#[test]
fn finalizer_follows_deletion_policy() {
    assert_eq!(
        plan_with(|state| state.deletion_policy = DeletionPolicy::Delete),
        WriterAction::AddFinalizer
    );
    assert_eq!(
        plan_with(|state| state.has_finalizer = true),
        WriterAction::RemoveFinalizer
    );
}

#[test]
fn claim_is_deleted_after_streams_set_and_pod() {
    let deletion = DeletionState {
        is_namespace_terminating: false,
        is_forced: false,
        streams: 0,
    };
    let deleting = |deletion: DeletionState, change: fn(&mut ObservedState)| {
        plan_with(|state| {
            state.deletion_policy = DeletionPolicy::Delete;
            state.has_finalizer = true;
            state.deletion = Some(deletion);
            change(state);
        })
    };
    let keep = |_: &mut ObservedState| {};
    assert_eq!(
        deleting(deletion, |state| state.has_finalizer = false),
        WriterAction::Deleted
    );
    assert_eq!(
        deleting(deletion, |state| state.deletion_policy =
            DeletionPolicy::Retain),
        WriterAction::RemoveFinalizer
    );
    assert_eq!(
        deleting(
            DeletionState {
                is_forced: true,
                ..deletion
            },
            keep
        ),
        WriterAction::RemoveFinalizer
    );
    let terminating = DeletionState {
        is_namespace_terminating: true,
        ..deletion
    };
    assert_eq!(deleting(terminating, keep), WriterAction::RemoveFinalizer);
    assert_eq!(
        deleting(
            DeletionState {
                streams: 1,
                ..deletion
            },
            keep
        ),
        WriterAction::Wait(WaitReason::Streams)
    );
    assert_eq!(
        deleting(deletion, keep),
        WriterAction::DeleteStatefulSet {
            uid: "s1".to_owned()
        }
    );
    assert_eq!(
        deleting(deletion, |state| state.set = None),
        WriterAction::Wait(WaitReason::Deletion)
    );
    let claim_only = |state: &mut ObservedState| {
        state.set = None;
        state.slots[0].pod = None;
    };
    assert_eq!(
        deleting(deletion, claim_only),
        WriterAction::DeleteClaim { ordinal: 0 }
    );
    let going = deleting(deletion, |state| {
        state.set = None;
        state.slots[0].pod = None;
        claim(state).is_terminating = true;
    });
    assert_eq!(going, WriterAction::Wait(WaitReason::Deletion));
    let foreign = deleting(deletion, |state| {
        state.set = None;
        state.slots[0].pod = None;
        claim(state).cluster_id_annotation = Some(OTHER_CLUSTER_ID.to_string());
    });
    assert_eq!(foreign, WriterAction::RemoveFinalizer);
    let gone = deleting(deletion, |state| {
        state.set = None;
        state.slots[0].pod = None;
        state.slots[0].claim = None;
    });
    assert_eq!(gone, WriterAction::RemoveFinalizer);
}

#[test]
fn paused_writer_only_renews_its_certificate() {
    let mut state = ObservedState {
        is_paused: true,
        replicas: 3,
        ..Deployment::new(1).observe()
    };
    assert_eq!(plan(&state), WriterAction::ApplyTls);
    state.is_tls_applied = true;
    assert_eq!(plan(&state), WriterAction::Wait(WaitReason::Resume));
}

#[test]
fn refused_account_never_reaches_the_stateful_set() {
    let account_refusal = Some("no".to_owned());
    let mut state = ObservedState {
        account_refusal,
        ..Deployment::new(1).observe()
    };
    assert_eq!(plan(&state), WriterAction::ApplyTls);
    state.is_tls_applied = true;
    let stall = WriterAction::Stall(StallReason::AccountNotAllowed("no".to_owned()));
    assert_eq!(plan(&state), stall);
    // A deletion creates the StatefulSet again if it finds orphaned Pods.
    let deletion = DeletionState {
        is_namespace_terminating: false,
        is_forced: false,
        streams: 0,
    };
    state.deletion = Some(deletion);
    state.has_finalizer = true;
    state.set = None;
    pod(&mut state).is_orphaned = true;
    assert_eq!(plan(&state), stall);
}
