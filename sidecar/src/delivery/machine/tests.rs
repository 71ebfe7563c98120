//! Tests the state machine against a [`Model`], with chosen and with generated incidents.

mod model;

use proptest::prelude::*;
use proptest::sample::select;
use pyramid_protocol::pb::v1::PushState;
use pyramid_protocol::{Shard, ShardCount};

use self::model::Incident::*;
use self::model::Kind::{Foreign, Good, Poison, Swallowed};
use self::model::{Fault, Incident, Kind, Model, at};
use crate::delivery::action::{Action, Effect, Slot};
use crate::status::RetryCause;

fn first_of_two() -> Shard {
    Shard::new(0, 2).unwrap()
}

fn model_with(shard: Shard, records: &[Kind]) -> Model {
    let mut model = Model::new(shard);
    for kind in records {
        model.inject(Append(*kind));
    }
    model
}

fn is_in(state: PushState) -> impl Fn(&mut Model) -> bool {
    move |model| model.delivery.status().state == state
}

fn sends_records(model: &mut Model) -> bool {
    matches!(&model.action, Action::Send { summary, .. } if summary.records() > 0)
}

fn is_idle(model: &mut Model) -> bool {
    matches!(model.action, Action::Wait { .. })
}

fn incident() -> impl Strategy<Value = Incident> {
    let faults = vec![
        Fault::CrashBeforeCommit,
        Fault::CrashAfterCommit,
        Fault::Timeout,
        Fault::NotReady,
        Fault::AcceptsOneRecord,
        Fault::EmptyResponse,
        Fault::WriterDown,
    ];
    let others = vec![
        FollowAdvice,
        ToggleParking,
        BackUp,
        Restore,
        LatePush,
        NewTicket,
        ReleaseBuffer,
        RestartPusher,
    ];
    prop_oneof![
        16 => select(vec![Good, Good, Good, Foreign, Foreign, Poison]).prop_map(Append),
        6 => select(faults).prop_map(Fail),
        10 => select(others),
        5 => Just(Archive),
        3 => (0..3_usize).prop_map(Skip),
        1 => (0..4_usize).prop_map(Trim),
        2 => (0..4_usize).prop_map(Recover),
        2 => select(vec![TogglePause, ToggleLease, ToggleMixing]),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(768))]

    #[test]
    fn any_incidents_deliver_each_record_exactly_once(
        shard in select(vec![Shard::WHOLE, first_of_two()]),
        archived_only in prop::bool::weighted(0.3),
        script in prop::collection::vec((incident(), 0..6, prop::bool::weighted(0.05)), 0..80),
    ) {
        let mut model = Model::new(shard);
        if archived_only {
            model.set_archived_only();
        }
        for (incident, steps, interrupts) in script {
            model.inject(incident);
            if interrupts {
                model.take_action();
            }
            (0..steps).for_each(|_| model.step());
            // A long suspension would waste the rest of the script.
            if matches!(incident, TogglePause | ToggleLease | ToggleMixing) {
                model.inject(incident);
            }
        }
        model.heal();
    }
}

#[test]
fn status_follows_the_phases() {
    let mut model = model_with(Shard::WHOLE, &[Good]);
    let mut states = Vec::new();
    for incident in [
        Append(Good),
        Append(Poison),
        Skip(0),
        ToggleLease,
        TogglePause,
    ] {
        model.inject(incident);
        model.run_until(|model| {
            states.push(model.delivery.status().state);
            matches!(model.action, Action::Wait { .. } | Action::Suspend)
        });
    }
    states.dedup();
    use PushState::{Asking, HaltedRejected, Paused, Pushing, Standby, Waiting};
    assert_eq!(
        states,
        [
            Asking,
            Pushing,
            Waiting,
            Pushing,
            HaltedRejected,
            Asking,
            Pushing,
            Waiting,
            Standby,
            Paused
        ]
    );
}

#[test]
fn queued_push_is_dropped_when_its_record_is_skipped() {
    let mut model = model_with(Shard::WHOLE, &[Good]);
    model.run_until(|model| matches!(model.action, Action::Reserve(_)));
    model.step();
    model.inject(Skip(0));
    model.run_until(is_idle);
    assert!(model.effects.contains(&Effect::Skipped {
        records: 1,
        before: at(0, 1)
    }));
}

#[test]
fn timeout_releases_the_records_and_needs_a_retry_slot() {
    let mut model = model_with(Shard::WHOLE, &[Good, Good]);
    model.run_until(sends_records);
    model.inject(Fail(Fault::Timeout));
    model.step();
    assert!(model.delivery.buffer().is_none() && !model.delivery.needs_reservation());
    model.step();
    assert!(matches!(model.action, Action::Acquire(Slot::Retry)));
    model.run_until(sends_records);
    assert_eq!(model.delivery.status().push_records, 1);
    model.step();
    assert!(!model.delivery.needs_retry_slot());
}

#[test]
fn shard_is_failing_until_enough_pushes_in_a_row_succeed() {
    let mut model = model_with(first_of_two(), &[Good]);
    model.run_until(sends_records);
    assert!(!model.delivery.is_failing());
    model.inject(Fail(Fault::NotReady));
    model.step();
    for _ in 0..super::RECOVERY_PUSHES {
        model.run_until(sends_records);
        assert!(model.delivery.is_failing());
        model.step();
        model.inject(Append(Good));
    }
    assert!(!model.delivery.is_failing());
}

#[test]
fn record_is_blamed_only_if_the_application_has_seen_it() {
    for (fault, expected) in [
        (Fault::Timeout, [true, true]),
        (Fault::CrashBeforeCommit, [false, true]),
        (Fault::NotReady, [false, false]),
        (Fault::EmptyResponse, [false, false]),
    ] {
        let mut model = model_with(Shard::WHOLE, &[Good]);
        for is_blamed in expected {
            model.run_until(sends_records);
            model.inject(Fail(fault));
            model.step();
            let advice = model.delivery.status().failing_record_message;
            assert_eq!(advice.is_some(), is_blamed, "{fault:?}");
        }
    }
}

#[test]
fn application_passes_a_record_only_after_it_is_parked() {
    let mut model = model_with(Shard::WHOLE, &[Poison; 3]);
    model.inject(ToggleParking);
    model.run_until(|model| matches!(model.action, Action::Park(..)));
    model.inject(Fail(Fault::WriterDown));
    model.run_until(sends_records);
    let failed = model.delivery.status().failed_push.unwrap();
    assert_eq!(failed.cause, RetryCause::Parking);
    assert_eq!(model.database.position, Some(at(0, 0)));
    model.run_until(is_in(PushState::HaltedRejected));
    assert_eq!(model.database.position, Some(at(0, 2)));
    assert_eq!(model.delivery.status().parked_in_a_row, 2);
}

#[test]
fn released_record_is_parked_without_another_push() {
    let mut model = model_with(Shard::WHOLE, &[Poison]);
    model.inject(ToggleParking);
    model.run_until(sends_records);
    model.inject(ReleaseBuffer);
    model.run_until(|model| sends_records(model) || is_idle(model));
    assert_eq!(model.database.position, Some(at(0, 1)));
}

#[test]
fn retry_discards_a_rejection_that_waits_to_be_parked() {
    let mut model = model_with(Shard::WHOLE, &[Poison]);
    model.inject(ToggleParking);
    model.run_until(sends_records);
    model.inject(ReleaseBuffer);
    model.run_until(|model| matches!(model.action, Action::Read(_)));
    model.inject(ToggleParking);
    model.heal();
}

#[test]
fn halt_survives_a_pause_but_not_the_loss_of_the_lease() {
    let mut model = model_with(Shard::WHOLE, &[Poison]);
    model.run_until(is_idle);
    let halted = model.delivery.status();
    model.inject(TogglePause);
    model.step();
    assert_eq!(model.delivery.status().message, halted.message);
    model.inject(TogglePause);
    model.run_until(|model| sends_records(model) || is_idle(model));
    assert_eq!(model.delivery.status(), halted);
    model.inject(ToggleLease);
    model.step();
    assert_eq!(model.delivery.status().accepted, None);
    assert_eq!(model.effects.last(), Some(&Effect::ReportNow));
    model.inject(ToggleLease);
    model.run_until(sends_records);
}

#[test]
fn idle_stream_notices_a_restore_and_alerts_the_others() {
    for shard in [Shard::WHOLE, first_of_two()] {
        let mut model = model_with(shard, &[Good]);
        model.run_until(is_idle);
        assert!(!model.effects.contains(&Effect::CheckAll));
        model.inject(Restore);
        model.run_until(|model| model.database.records == [0]);
        assert!(model.effects.contains(&Effect::CheckAll));
    }
}

#[test]
fn ticket_is_answered_only_with_a_later_position() {
    for shard in [Shard::WHOLE, first_of_two()] {
        let mut model = model_with(shard, &[Good]);
        model.run_until(is_idle);
        model.inject(Restore);
        model.inject(NewTicket);
        model.inject(Fail(Fault::NotReady));
        model.run_until(|model| {
            assert!(!is_idle(model), "the check must not wait for its turn");
            model.has_answered_ticket()
        });
        assert_eq!(model.delivery.status().accepted, Some(at(0, 0)));
    }
}

#[test]
fn tickets_do_not_keep_records_from_being_pushed() {
    let mut model = model_with(Shard::WHOLE, &[Good; 9]);
    model.run_until(|model| {
        model.inject(NewTicket);
        model.database.records.len() == 9
    });
}

#[test]
fn failed_check_is_no_push_of_records() {
    let mut model = model_with(Shard::WHOLE, &[Good]);
    model.run_until(is_idle);
    model.inject(Fail(Fault::NotReady));
    model.run_until(is_in(PushState::Retrying));
    assert_eq!(model.delivery.status().push_records, 0);
}

#[test]
fn record_that_is_accepted_but_not_stored_is_failing() {
    for shard in [Shard::WHOLE, first_of_two()] {
        let mut model = model_with(shard, &[Good]);
        model.run_until(is_idle);
        for kind in [Good, Swallowed, Good] {
            model.inject(Append(kind));
        }
        model.run_until(|model| model.delivery.status().failing_record_message.is_some());
        for _ in 0..200 {
            model.step();
            let status = model.delivery.status();
            assert_eq!(status.state, PushState::Retrying);
            assert_eq!(status.accepted, Some(at(0, 2)));
            let expected =
                "record at offset 2: the application accepted the push, but did not store";
            assert!(status.message.starts_with(expected), "{}", status.message);
        }
        model.heal();
        assert_eq!(model.database.records, [0, 1, 2, 3]);
    }
}

#[test]
fn stream_keeps_failing_once_a_retry_fails_after_ten_seconds() {
    for (records, fault, is_application) in [
        (&[Good][..], Fault::NotReady, true),
        (&[], Fault::EmptyResponse, true),
        (&[], Fault::WriterDown, false),
    ] {
        let mut model = model_with(Shard::WHOLE, records);
        if !records.is_empty() {
            model.run_until(sends_records);
        }
        // Each backoff of the model takes 2 s.
        for seconds in (0..20).step_by(2) {
            model.inject(Fail(fault));
            model.run_until(|model| matches!(model.action, Action::BackOff(_)));
            let keeps_failing = model.delivery.status().keeps_failing;
            assert_eq!(keeps_failing, is_application && seconds >= 10, "{fault:?}");
        }
        model.run_until(is_idle);
        assert!(!model.delivery.status().keeps_failing);
    }
}

#[test]
fn last_claim_is_checked_after_two_seconds() {
    let mut model = model_with(Shard::WHOLE, &[Good]);
    model.run_until(is_idle);
    model.inject(Append(Swallowed));
    model.run_until(sends_records);
    model.run_until(is_idle);
    // Each wait of the model takes 2 s.
    model.step();
    model.run_until(|model| {
        assert!(!is_idle(model));
        model.delivery.status().state == PushState::Retrying
    });
}

#[test]
fn new_holder_does_not_believe_the_first_claim() {
    let mut model = model_with(Shard::WHOLE, &[Swallowed]);
    for incident in [RestartPusher, ToggleLease, TogglePause] {
        model.inject(incident);
        model.step();
        model.inject(incident);
        model.run_until(|model| {
            let status = model.delivery.status();
            assert_ne!(status.accepted, Some(at(0, 1)));
            status.state == PushState::Retrying
        });
    }
}

#[test]
fn restores_and_late_commits_are_no_failures() {
    for shard in [Shard::WHOLE, first_of_two()] {
        let mut model = model_with(shard, &[Good]);
        model.run_until(is_idle);
        model.inject(BackUp);
        for records in 2..20 {
            model.inject(Append(Good));
            model.inject(Restore);
            model.run_until(|model| {
                let is_verified = sends_records(model) && model.delivery.claims.has_regression();
                // After a restore, the first claim is the second one from the same position.
                let is_past_backup = model.database.records.len() > 1;
                if is_verified && is_past_backup && model.late_commit.is_none() {
                    model.inject(Fail(Fault::LateCommit));
                }
                assert_ne!(model.delivery.status().state, PushState::Retrying);
                is_idle(model) && model.database.records.len() == records
            });
        }
    }
}

#[test]
fn split_by_a_pusher_with_a_newer_assignment_is_no_halt() {
    let mut model = model_with(Shard::WHOLE, &[Good]);
    model.run_until(is_idle);
    let marker = ShardCount::new(2).unwrap().split_marker(at(0, 1));
    model.database.position = Some(marker);
    model.run_until(|model| matches!(model.action, Action::BackOff(_)));
    assert_eq!(model.delivery.status().state, PushState::Asking);
    let is_halt = |effect: &Effect| matches!(effect, Effect::Halted { .. });
    assert!(!model.effects.iter().any(is_halt));
    // No new assignment arrives.
    model.run_until(is_in(PushState::HaltedShardMismatch));
}

#[test]
fn lost_records_halt_until_the_advised_move() {
    for shard in [Shard::WHOLE, first_of_two()] {
        let mut model = model_with(shard, &[Good, Good]);
        model.run_until(is_idle);
        model.inject(Recover(1));
        model.inject(Append(Good));
        model.run_until(is_in(PushState::HaltedEpochChanged));
        model.inject(FollowAdvice);
        model.run_until(is_in(PushState::Waiting));
        assert_eq!(model.database.records, [0, 2]);
        assert!(model.effects.contains(&Effect::Moved {
            from: at(0, 2),
            to: at(1, 1)
        }));
    }
}

#[test]
fn move_that_stays_does_not_move_a_restored_database() {
    for shard in [Shard::WHOLE, first_of_two()] {
        for disturbance in [ReleaseBuffer, RestartPusher] {
            let mut model = model_with(shard, &[Good]);
            model.run_until(is_idle);
            for incident in [BackUp, Append(Good), Append(Good), Trim(2)] {
                model.inject(incident);
            }
            for round in 0..2 {
                model.run_until(|model| {
                    let is_refused = model
                        .delivery
                        .status()
                        .message
                        .contains("applies only once");
                    is_in(PushState::HaltedTrimmed)(model) && is_refused == (round > 0)
                });
                assert_eq!(model.database.position, Some(at(0, 1)));
                model.inject(FollowAdvice);
                model.run_until(is_in(PushState::Waiting));
                model.inject(disturbance);
                model.inject(Restore);
            }
        }
    }
}

#[test]
fn handler_that_mixes_connections_gets_nothing_until_a_retry() {
    let mut model = model_with(Shard::WHOLE, &[Good]);
    model.run_until(|model| matches!(model.action, Action::Reserve(_)));
    model.inject(ToggleMixing);
    for _ in 0..50 {
        model.step();
        assert!(is_idle(&mut model) && is_in(PushState::HaltedMixedConnections)(&mut model));
    }
    model.inject(ToggleMixing);
    model.run_until(|model| model.database.records == [0]);
}

#[test]
fn second_recovery_lowers_the_advised_offset() {
    let mut model = model_with(Shard::WHOLE, &[Good; 3]);
    model.run_until(is_idle);
    for advice in ["--to 7:1:2", "--to 7:2:1"] {
        model.inject(Recover(1));
        model.run_until(|model| model.delivery.status().message.contains(advice));
    }
}

#[test]
fn error_ends_when_a_recovery_loses_its_record() {
    let mut model = model_with(Shard::WHOLE, &[Good]);
    model.run_until(sends_records);
    model.inject(Fail(Fault::Timeout));
    model.inject(Recover(1));
    model.run_until(is_in(PushState::Waiting));
}

#[test]
fn stopping_shard_stores_or_withdraws_what_it_has_passed() {
    for has_lease in [true, false] {
        let mut model = model_with(first_of_two(), &[Foreign, Foreign]);
        model.run_until(is_idle);
        assert_eq!(model.delivery.status().accepted, Some(at(0, 2)));
        if !has_lease {
            model.inject(ToggleLease);
        }
        assert_eq!(model.stop(), has_lease.then_some((at(0, 0), at(0, 2))));
        assert_eq!(model.delivery.status().accepted, Some(at(0, 0)));
    }
}

#[test]
fn whole_stream_passes_erased_records_in_their_own_epoch() {
    let mut model = model_with(Shard::WHOLE, &[Good]);
    model.run_until(is_idle);
    for incident in [Recover(0), Append(Foreign), Append(Poison)] {
        model.inject(incident);
    }
    model.run_until(is_in(PushState::HaltedRejected));
    assert_eq!(model.database.position, Some(at(1, 2)));
}
