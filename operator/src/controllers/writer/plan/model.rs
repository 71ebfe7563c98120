//! Runs the planner against a simulated [`cluster`] with random faults, and checks every step.
//!
//! Faults occur between any two steps, and also between planning and executing a step.

mod cluster;

use proptest::prelude::*;

use self::cluster::{ClusterModel, ModelEvent};
use super::*;

/// Events after which a Writer must become stable with all its records, without help.
fn harmless_events() -> Vec<ModelEvent> {
    use ModelEvent as E;
    let per_slot = (0..5).flat_map(|at| [E::KillPod(at), E::StopNode(at), E::StartNode(at)]);
    let others = [
        E::Crash,
        E::CreateWriter,
        E::DeleteWriter,
        E::ForceDelete,
        E::ChangeTemplate,
        E::BreakTemplate,
        E::SetPolicy(DeletionPolicy::Retain),
        E::SetPolicy(DeletionPolicy::Delete),
        E::Scale(1),
        E::Scale(3),
        E::Scale(5),
        E::Bind,
        E::Unbind,
        E::Partition,
        E::Rejoin,
        E::DeleteSet,
    ];
    others.into_iter().chain(per_slot).collect()
}

fn all_events() -> Vec<ModelEvent> {
    use ModelEvent as E;
    let losses = (0..5).flat_map(|at| {
        [
            E::Wipe(at),
            E::Damage(at),
            E::DeleteClaim(at),
            E::ApproveReplacement(at),
        ]
    });
    let others = [E::LoseKek, E::ApproveRecovery, E::ApproveSurvivor];
    harmless_events()
        .into_iter()
        .chain(losses)
        .chain(others)
        .collect()
}

/// Generates events, each with an optional second one that occurs between planning and execution.
fn histories(
    events: Vec<ModelEvent>,
) -> impl Strategy<Value = Vec<(ModelEvent, Option<ModelEvent>)>> {
    let event = proptest::sample::select(events);
    // Most events are normal progress of the operator or the cluster.
    let what = prop_oneof![
        10 => Just(ModelEvent::OperatorStep),
        4 => Just(ModelEvent::ControllerStep),
        1 => Just(ModelEvent::Converge),
        3 => event.clone(),
    ];
    proptest::collection::vec((what, proptest::option::weighted(0.1, event)), 0..200)
}

/// Runs a history, and then ends all faults that time can heal.
fn run(replicas: usize, events: &[(ModelEvent, Option<ModelEvent>)]) -> ClusterModel {
    let mut model = ClusterModel::new(replicas);
    for (event, interleaved) in events {
        if *event == ModelEvent::OperatorStep {
            model.run_operator_step(*interleaved);
        } else {
            model.apply_event(*event);
        }
    }
    model.heal();
    model
}

/// Returns the ordinal of the first volume that the Writer's status offers to give up.
fn first_kept(model: &ClusterModel) -> usize {
    let state = model.observe().expect("the Writer exists");
    let leader = state.leader().expect("the Writer has a leader");
    state.stuck_slots(&leader)[0].ordinal
}

proptest! {
    // `PROPTEST_RNG_SEED` and `PROPTEST_CASES` search further.
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn writer_converges_without_help(replicas in prop_oneof![Just(1), Just(3)], events in histories(harmless_events())) {
        let mut model = run(replicas, &events);
        prop_assert_eq!(model.run_until_idle(), Some(WriterAction::Stable), "{:#?}", model);
    }

    #[test]
    fn writer_converges_if_the_user_takes_the_advice(events in histories(all_events())) {
        let mut model = run(3, &events);
        let mut last = model.run_until_idle();
        for _ in 0..16 {
            let advice = match last {
                Some(WriterAction::Stall(StallReason::QuorumLost)) if model.has_survivor() => ModelEvent::ApproveSurvivor,
                Some(WriterAction::Stall(StallReason::QuorumLost)) => ModelEvent::ApproveRecovery,
                Some(WriterAction::Stall(StallReason::VolumeDamaged { ordinal })) => ModelEvent::ApproveReplacement(ordinal),
                Some(WriterAction::Stall(StallReason::KeptRecords)) => ModelEvent::ApproveReplacement(first_kept(&model)),
                _ => break,
            };
            model.apply_event(advice);
            last = model.run_until_idle();
        }
        let is_final = matches!(last, Some(WriterAction::Stable | WriterAction::Stall(StallReason::KekLost)));
        prop_assert!(is_final, "{:?}: {:#?}", last, model);
    }
}

/// Returns the steps after which the Writer is stable, other than applies and waits.
fn steps_until_stable(model: &mut ClusterModel) -> Vec<String> {
    model.executed_steps.clear();
    assert_eq!(
        model.run_until_idle(),
        Some(WriterAction::Stable),
        "{model:#?}"
    );
    let steps = model
        .executed_steps
        .iter()
        .filter(|step| !step.is_final())
        .map(|step| {
            let text = format!("{step:?}").replace("ChangeMembers(", "");
            text.split([' ', '(']).next().unwrap_or_default().to_owned()
        });
    steps.filter(|step| step != "ApplyChildren").collect()
}

#[test]
fn writer_is_founded_with_one_voter_and_grows() {
    let join = "Adopt AnnotateClaim AddLearner";
    assert_eq!(
        steps_until_stable(&mut ClusterModel::new(3)).join(" "),
        format!(
            "AssignClusterId CreateKek Bootstrap AnnotateClaim RecordEpoch SetAddress {join} {join} ChangeVoters"
        )
    );
}

#[test]
fn three_deleted_claims_are_replaced_in_turn() {
    let mut model = ClusterModel::new(3);
    steps_until_stable(&mut model);
    (0..3).for_each(|ordinal| model.apply_event(ModelEvent::DeleteClaim(ordinal)));
    let replace = "EvictPod Adopt AnnotateClaim AddLearner ChangeVoters";
    assert_eq!(
        steps_until_stable(&mut model).join(" "),
        format!("{replace} {replace} Transfer {replace}")
    );
}

#[test]
fn bad_image_stops_at_one_pod_until_it_is_corrected() {
    let mut model = ClusterModel::new(3);
    steps_until_stable(&mut model);
    model.executed_steps.clear();
    model.apply_event(ModelEvent::BreakTemplate);
    assert_eq!(
        model.run_until_idle(),
        Some(WriterAction::Wait(WaitReason::Update))
    );
    let evictions = model
        .executed_steps
        .iter()
        .filter(|step| matches!(step, WriterAction::EvictPod { .. }));
    assert_eq!(evictions.count(), 1);
    model.apply_event(ModelEvent::ChangeTemplate);
    assert_eq!(
        steps_until_stable(&mut model).join(" "),
        "EvictPod EvictPod Transfer EvictPod"
    );
}

#[test]
fn shrinking_needs_neither_leaver() {
    let mut model = ClusterModel::new(5);
    steps_until_stable(&mut model);
    for event in [
        ModelEvent::StopNode(3),
        ModelEvent::StopNode(4),
        ModelEvent::Scale(3),
    ] {
        model.apply_event(event);
    }
    let steps = steps_until_stable(&mut model).join(" ");
    assert_eq!(
        steps,
        "ChangeVoters DeleteClaim EvictPod DeleteClaim EvictPod"
    );
}

#[test]
fn damaged_only_volume_outlasts_the_recovery_until_given_up() {
    let mut model = ClusterModel::new(1);
    steps_until_stable(&mut model);
    model.apply_event(ModelEvent::Damage(0));
    assert_eq!(
        model.run_until_idle(),
        Some(WriterAction::Stall(StallReason::QuorumLost))
    );
    model.apply_event(ModelEvent::ApproveRecovery);
    assert_eq!(
        model.run_until_idle(),
        Some(WriterAction::Stall(StallReason::KeptRecords))
    );
    model.apply_event(ModelEvent::ApproveReplacement(0));
    let steps = steps_until_stable(&mut model).join(" ");
    assert!(steps.starts_with("DeleteClaim "), "{steps}");
}

#[test]
fn recovered_writer_shrinks_without_approval() {
    let mut model = ClusterModel::new(3);
    steps_until_stable(&mut model);
    for ordinal in 0..3 {
        model.apply_event(ModelEvent::Wipe(ordinal));
    }
    model.run_until_idle();
    model.apply_event(ModelEvent::ApproveRecovery);
    steps_until_stable(&mut model);
    model.apply_event(ModelEvent::Damage(2));
    model.apply_event(ModelEvent::Scale(1));
    assert_eq!(model.run_until_idle(), Some(WriterAction::Stable));
}

/// The loss of the key is detected even if the Writer is deleted immediately after bootstrap.
#[test]
fn lost_key_of_retained_volume_is_not_replaced() {
    let mut model = ClusterModel::new(1);
    while model.executed_steps.last() != Some(&WriterAction::RecordEpoch) {
        model.run_operator_step(None);
        model.apply_event(ModelEvent::ControllerStep);
    }
    for event in [
        ModelEvent::DeleteWriter,
        ModelEvent::LoseKek,
        ModelEvent::CreateWriter,
    ] {
        model.apply_event(event);
    }
    assert_eq!(
        model.run_until_idle(),
        Some(WriterAction::Stall(StallReason::KekLost))
    );
}

#[test]
fn model_detects_unsafe_steps() {
    let mut model = ClusterModel::new(3);
    steps_until_stable(&mut model);
    model.apply_event(ModelEvent::KillPod(2));
    let state = model.observe().expect("the Writer exists");
    let cluster_id = state.cluster_id.expect("the Writer has a cluster id");
    for step in [
        WriterAction::Bootstrap {
            cluster_id,
            ignore_other_clusters: false,
        },
        WriterAction::Recover {
            cluster_id,
            ordinal: 2,
            declared_epoch: state.epoch,
        },
        WriterAction::DeleteClaim { ordinal: 2 },
        WriterAction::EvictPod {
            ordinal: 1,
            purpose: Eviction::Update,
        },
        WriterAction::ApplyChildren(Scale { pods: 1, voters: 1 }),
    ] {
        let check = std::panic::AssertUnwindSafe(|| model.check(&state, &step));
        assert!(std::panic::catch_unwind(check).is_err(), "{step:?}");
    }
}
