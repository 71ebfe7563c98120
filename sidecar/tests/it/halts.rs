//! Tests that halts are reported, never skip or reset, and end when the stored position changes.

use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{self as pb, PushState, Reason};

use crate::fake_application::{ApplicationFault, FakeApplication};
use crate::{TestPusher, config, start_all, wait_for_state, writer_with_stream};
use pyramid_client::fake_writer::{FakeWriter, refusal};

pub(crate) fn position(writer: &FakeWriter, epoch: u64, offset: u64) -> pb::Position {
    pb::Position {
        stream_id: writer.inspect(|writer| writer.streams["a"].id),
        epoch,
        offset,
    }
}

pub(crate) fn store_position(application: &FakeApplication, position: pb::Position) {
    application.change(|state| state.database.positions.insert("a".to_owned(), position));
}

/// Checks that the stream stays at the stored position, and that this position is reported.
pub(crate) async fn assert_halted(writer: &FakeWriter, application: &FakeApplication) {
    let before = application.inspect(|state| state.database.clone());
    writer.append("a", &["not pushed"]);
    let checks = application.inspect(|state| state.position_checks["a"]);
    application
        .wait_for("several position checks", |state| {
            state.position_checks["a"] >= checks + 3
        })
        .await;
    assert_eq!(application.inspect(|state| state.database.clone()), before);
    let reported = writer.inspect(|state| state.reports[&("s".to_owned(), "a".to_owned())].clone());
    assert_eq!(reported.accepted, before.positions.get("a").copied());
}

#[tokio::test(start_paused = true)]
async fn replaced_stream_halts_until_a_new_position_is_stored() {
    let (writer, application, _pusher) = start_all().await;
    application.wait_for_values("a", &writer.values("a")).await;
    writer.create("a");
    writer.append("a", &["from the new stream"]);
    let message = wait_for_state(&writer, "a", PushState::HaltedStreamRecreated).await;
    assert!(message.contains("recreated with id 2"), "{message}");
    assert_halted(&writer, &application).await;
    store_position(&application, position(&writer, 1, 0));
    application
        .wait_for("the other stream", |state| {
            state
                .values("a")
                .ends_with(&["from the new stream".into(), "not pushed".into()])
        })
        .await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn start_beyond_a_recovered_end_halts() {
    for archived_only in [false, true] {
        let writer = writer_with_stream().await;
        let start = position(&writer, 1, 41);
        writer.change_assignment("s", |it| {
            it.set_start_from(pb::StartFrom::Latest);
            it.archived_only = archived_only;
            it.streams[0].start = Some(start);
        });
        writer.simulate_data_loss("a", 40);
        writer.archive("a");
        writer.append("a", &["40", "41"]);
        let application = FakeApplication::start().await;
        let _pusher = TestPusher::start(&writer, &application).await;
        wait_for_state(&writer, "a", PushState::HaltedEpochChanged).await;
        assert_halted(&writer, &application).await;
        assert!(application.values("a").is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn deleting_the_position_ends_a_halt() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    store_position(
        &application,
        pb::Position {
            stream_id: 99,
            epoch: 1,
            offset: 3,
        },
    );
    let _pusher = TestPusher::start(&writer, &application).await;
    wait_for_state(&writer, "a", PushState::HaltedStreamRecreated).await;
    application.change(|state| state.database.positions.clear());
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn stale_replica_does_not_cause_a_halt() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    writer.change(|writer| {
        let replaced = refusal(Reason::StreamRecreated).with_detail(Detail::NewStreamId(8));
        let beyond = refusal(Reason::AheadOfStream).with_detail(Detail::NextOffset(0));
        writer.refuse_reads.extend([replaced, beyond]);
    });
    let _pusher = TestPusher::start(&writer, &application).await;
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn halt_ends_when_a_writer_knows_the_epoch() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    // The position is beyond this Writer's end, but valid in the Writer that has replaced it.
    let stored = position(&writer, 2, 41);
    store_position(&application, stored);
    let _pusher = TestPusher::start(&writer, &application).await;
    wait_for_state(&writer, "a", PushState::HaltedEpochChanged).await;
    assert_eq!(
        application.inspect(|state| state.database.positions["a"]),
        stored
    );
    writer.append("a", &["40", "41"]);
    writer.simulate_data_loss("a", 42);
    application
        .wait_for_values("a", &writer.values("a")[41..])
        .await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn running_delivery_halts_in_a_sibling_history() {
    for sibling in [4, 6] {
        let writer = writer_with_stream().await;
        writer.simulate_data_loss("a", 40);
        writer.switch_history("a", 5);
        let application = FakeApplication::start().await;
        let _pusher = TestPusher::start(&writer, &application).await;
        application.wait_for_values("a", &writer.values("a")).await;
        writer.switch_history("a", sibling);
        assert_eq!(
            wait_for_state(&writer, "a", PushState::HaltedEpochChanged).await,
            format!(
                "the application is at 40 (stream 1, epoch 5), but the Writer has another history, \
                 and the fork point is unknown; if this is the right Writer, undo back to an OFFSET \
                 that both share (follow docs/guides/change-a-database.md), then run `pyramid sub \
                 move s --stream a --from 1:5:40 --to 1:{sibling}:OFFSET`"
            )
        );
        assert_halted(&writer, &application).await;
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_position_below_the_first_offset_halts() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    writer.trim("a", 7);
    store_position(&application, position(&writer, 1, 6));
    let _pusher = TestPusher::start(&writer, &application).await;
    let message = wait_for_state(&writer, "a", PushState::HaltedTrimmed).await;
    assert!(
        message.contains("sub move s --stream a --from 1:1:6 --to 1:1:7`"),
        "{message}"
    );
    assert_halted(&writer, &application).await;
    store_position(&application, position(&writer, 1, 7));
    application
        .wait_for_values("a", &writer.values("a")[7..])
        .await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn only_a_position_past_the_end_halts() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    store_position(&application, position(&writer, 1, 41));
    let _pusher = TestPusher::start(&writer, &application).await;
    let message = wait_for_state(&writer, "a", PushState::HaltedAheadOfStream).await;
    assert!(message.contains("ends at 40"), "{message}");
    // The halt persists even after the stream grows past the position.
    for _ in 0..3 {
        assert_halted(&writer, &application).await;
    }
    store_position(&application, position(&writer, 1, 40));
    application
        .wait_for_values("a", &writer.values("a")[40..])
        .await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn only_a_position_above_the_safe_offset_halts() {
    let (writer, application, _pusher) = start_all().await;
    application.wait_for_values("a", &writer.values("a")).await;
    writer.simulate_data_loss("a", 38);
    writer.append("a", &["another 38"]);
    let message = wait_for_state(&writer, "a", PushState::HaltedEpochChanged).await;
    assert!(
        message.contains("lost records from offset 38 on; these offsets now hold other records"),
        "{message}"
    );
    assert_halted(&writer, &application).await;
    store_position(&application, position(&writer, 1, 38));
    application
        .wait_for("the new history", |state| {
            state
                .values("a")
                .ends_with(&["another 38".into(), "not pushed".into()])
        })
        .await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn rejected_record_halts_until_a_position_is_stored() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    application.set_fault("a", Some(ApplicationFault::RejectAt(17)));
    let _pusher = TestPusher::start(&writer, &application).await;
    let message = wait_for_state(&writer, "a", PushState::HaltedRejected).await;
    assert!(message.contains("offset 17: poison"), "{message}");
    assert!(
        message.contains("`pyramid sub skip s --stream a --offset 17`"),
        "{message}"
    );
    assert_eq!(
        application.values("a"),
        writer.values("a")[..17],
        "earlier records are accepted"
    );
    assert_halted(&writer, &application).await;
    let taken = application.values("a").len();
    store_position(&application, position(&writer, 1, 18));
    application
        .wait_for("what follows", |state| state.offset("a") == Some(41))
        .await;
    assert_eq!(application.values("a")[taken..], writer.values("a")[18..]);
    application.check();
}

#[tokio::test(start_paused = true)]
async fn rejected_record_is_retried_after_a_restart() {
    let writer = writer_with_stream().await;
    let mut application = FakeApplication::start().await;
    application.set_fault("a", Some(ApplicationFault::RejectAt(17)));
    let _pusher = TestPusher::start(&writer, &application).await;
    wait_for_state(&writer, "a", PushState::HaltedRejected).await;
    application.stop().await;
    application.set_fault("a", None);
    application.restart().await;
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn restart_ends_a_halt_while_waiting_for_a_slot() {
    let writer = writer_with_stream().await;
    let mut application = FakeApplication::start().await;
    let other = FakeApplication::start().await;
    for stream in ["b", "c"] {
        writer.create(stream);
    }
    writer.assign("s", &["a", "b"]);
    writer.assign("t", &["c"]);
    application.set_fault("a", Some(ApplicationFault::RejectAt(17)));
    application.set_fault("b", Some(ApplicationFault::Hang));
    let mut config = config(&writer, &[("s", &application), ("t", &other)]);
    config.pushes_max = 1;
    let _pusher = TestPusher::start_with(&writer, config).await;
    wait_for_state(&writer, "a", PushState::HaltedRejected).await;
    writer.append("b", &["holds the only slot"]);
    application
        .wait_for("a push of b", |state| state.pushes.contains_key("b"))
        .await;
    // The halted stream's position check is due by the time the other application has had two.
    let checks = other.inspect(|state| state.position_checks.get("c").copied().unwrap_or_default());
    other
        .wait_for("two position checks", |state| {
            state
                .position_checks
                .get("c")
                .is_some_and(|position_checks| *position_checks >= checks + 2)
        })
        .await;
    application.stop().await;
    for stream in ["a", "b"] {
        application.set_fault(stream, None);
    }
    application.restart().await;
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}
