//! Tests the commands that end a halt: skip, retry and move.

use pyramid_client::fake_writer::{FakeWriter, TIME_MS};
use pyramid_protocol::pb::v1::{self as pb, PushState};

use crate::fake_application::{ApplicationFault, FakeApplication};
use crate::halts::{assert_halted, position, store_position};
use crate::ops::wait_for_value;
use crate::{TestPusher, start_all, wait_for_report, wait_for_state, writer_with_stream};

/// Adds a skip to stream `a` of subscription `s`.
pub(crate) fn add_skip(writer: &FakeWriter, at: pb::Position, resume_at: Option<pb::Position>) {
    let skip = pb::Skip {
        at: Some(at),
        resume_at,
        ..pb::Skip::default()
    };
    writer.change_assignment("s", |assignment| assignment.streams[0].skips.push(skip));
}

/// Returns how a push names the records from `offset` on in the first epoch of stream `a`.
pub(crate) fn omitted(writer: &FakeWriter, cause: pb::OmissionCause, offset: u64) -> pb::Omitted {
    pb::Omitted {
        cause: cause.into(),
        position: Some(position(writer, 1, offset)),
    }
}

pub(crate) fn retry(writer: &FakeWriter) {
    writer.change_assignment("s", |assignment| assignment.retry_token.push('x'));
}

/// Returns the values of stream `a`, except those at these offsets.
pub(crate) fn values_without(writer: &FakeWriter, offsets: &[u64]) -> Vec<String> {
    let values = (0..).zip(writer.values("a"));
    values
        .filter(|(offset, _)| !offsets.contains(offset))
        .map(|(_, value)| value)
        .collect()
}

pub(crate) async fn start_with_fault(
    writer: &FakeWriter,
    fault: ApplicationFault,
) -> (FakeApplication, TestPusher) {
    let application = FakeApplication::start().await;
    application.set_fault("a", Some(fault));
    let pusher = TestPusher::start(writer, &application).await;
    (application, pusher)
}

#[tokio::test(start_paused = true)]
async fn skip_ends_a_halt_and_applies_to_a_replay() {
    let writer = writer_with_stream().await;
    let (application, pusher) = start_with_fault(&writer, ApplicationFault::RejectAt(17)).await;
    let is_halted = |report: &pb::StreamReport| report.state() == PushState::HaltedRejected;
    assert_eq!(
        wait_for_report(&writer, "a", "a halt", is_halted)
            .await
            .unaccepted_time_ms,
        TIME_MS
    );
    add_skip(&writer, position(&writer, 1, 17), None);
    application
        .wait_for_values("a", &values_without(&writer, &[17]))
        .await;
    let is_idle = |report: &pb::StreamReport| report.state() == PushState::Waiting;
    assert_eq!(
        wait_for_report(&writer, "a", "the end", is_idle)
            .await
            .unaccepted_time_ms,
        0
    );

    application.set_fault("a", None);
    application.change(|state| state.database = Default::default());
    application
        .wait_for_values("a", &values_without(&writer, &[17]))
        .await;
    wait_for_value(&pusher, "skipped_records_total", 2.0).await;
    application.check_moves(&[(17, 18)]);
}

#[tokio::test(start_paused = true)]
async fn one_skip_passes_a_run_but_not_the_end_of_the_stream() {
    let writer = writer_with_stream().await;
    writer.append("a", &["bad"; 1_200]);
    let fault = ApplicationFault::RejectEach((40..1_242).collect());
    let (application, pusher) = start_with_fault(&writer, fault).await;
    wait_for_state(&writer, "a", PushState::HaltedRejected).await;
    let at = Some(position(&writer, 1, 38));
    let skip = pb::Skip {
        at,
        to_offset: 1_242,
        ..pb::Skip::default()
    };
    writer.change_assignment("s", |assignment| assignment.streams[0].skips.push(skip));
    application
        .wait_for("the end", |state| state.offset("a") == Some(1_240))
        .await;
    writer.append("a", &["bad", "bad", "good"]);
    let skipped: Vec<_> = (40..1_242).collect();
    application
        .wait_for_values("a", &values_without(&writer, &skipped))
        .await;
    wait_for_value(&pusher, "skipped_records_total", 1_202.0).await;
    application.check_moves(&[(40, 1_240), (1_240, 1_242)]);
    let expected = [40, 1_240].map(|offset| omitted(&writer, pb::OmissionCause::Skipped, offset));
    assert_eq!(application.inspect(|state| state.omitted.clone()), expected);
}

#[tokio::test(start_paused = true)]
async fn skip_needs_the_exact_position_of_an_existing_record() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    add_skip(&writer, position(&writer, 2, 5), None);
    add_skip(
        &writer,
        pb::Position {
            stream_id: 99,
            ..position(&writer, 1, 6)
        },
        None,
    );
    for offset in [0, 1, 39, 40] {
        add_skip(&writer, position(&writer, 1, offset), None);
    }
    let _pusher = TestPusher::start(&writer, &application).await;
    application
        .wait_for("the end", |state| state.offset("a") == Some(40))
        .await;
    let checks = application.inspect(|state| state.position_checks["a"]);
    application
        .wait_for("a check", |state| state.position_checks["a"] > checks)
        .await;
    assert_eq!(application.inspect(|state| state.offset("a")), Some(40));

    // After a recovery, only the next assignment shows that offset 40 is another record.
    writer.simulate_data_loss("a", 40);
    writer.append("a", &["another 40"]);
    wait_for_report(&writer, "a", "the wait", |report| {
        report.message.contains("confirm")
    })
    .await;
    assert_eq!(application.inspect(|state| state.offset("a")), Some(40));
    writer.change_assignment("s", |assignment| assignment.streams[0].skips.clear());
    application
        .wait_for_values("a", &values_without(&writer, &[0, 1, 39]))
        .await;
    application.check_moves(&[(0, 1), (1, 2), (39, 40)]);
}

#[tokio::test(start_paused = true)]
async fn skip_passes_a_failing_record_and_restores_the_push_size() {
    let writer = writer_with_stream().await;
    let (application, _pusher) = start_with_fault(&writer, ApplicationFault::FailAt(40)).await;
    application.wait_for_values("a", &writer.values("a")).await;
    writer.append("a", &["crashes"]);
    wait_for_report(&writer, "a", "a failure", |report| {
        report.message.contains("offset 40")
    })
    .await;
    add_skip(&writer, position(&writer, 1, 40), None);
    application
        .wait_for("the skip", |state| state.offset("a") == Some(41))
        .await;
    wait_for_state(&writer, "a", PushState::Waiting).await;
    let pushes = application.inspect(|state| state.pushes["a"]);
    writer.append("a", &["next"; 200]);
    application
        .wait_for_values("a", &values_without(&writer, &[40]))
        .await;
    assert_eq!(application.inspect(|state| state.pushes["a"]), pushes + 1);
    application.check_moves(&[(40, 41)]);
}

#[tokio::test(start_paused = true)]
async fn no_skip_is_suggested_if_the_application_is_not_ready() {
    let (writer, application, _pusher) = start_all().await;
    application.wait_for_values("a", &writer.values("a")).await;
    application.set_fault("a", Some(ApplicationFault::NotReady(100)));
    writer.append("a", &["fine"]);
    let is_named = |report: &pb::StreamReport| report.message.starts_with("record at offset 40");
    let report = wait_for_report(&writer, "a", "the record", is_named).await;
    assert!(
        !report.record_fails && !report.message.contains("skip"),
        "{report:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn skip_is_suggested_from_the_second_crash_on_a_record() {
    let (writer, mut application, _pusher) = start_all().await;
    application.wait_for_values("a", &writer.values("a")).await;
    application.set_fault("a", Some(ApplicationFault::Hang));
    let before = application.inspect(|state| state.pushes["a"]);
    writer.append("a", &["crashes"]);
    for (pushes, is_suggested) in [(before, false), (before + 1, true)] {
        application
            .wait_for("its push", |state| state.pushes["a"] > pushes)
            .await;
        wait_for_report(&writer, "a", "the push", |it| {
            !it.message.contains("since then")
        })
        .await;
        application.stop().await;
        let is_down = |report: &pb::StreamReport| report.message.contains("since then");
        let report = wait_for_report(&writer, "a", "the outage", is_down).await;
        assert!(
            report.message.contains("record at offset 40: "),
            "{report:?}"
        );
        let has_command = report
            .message
            .ends_with("--offset 40`, with --to for a range");
        assert_eq!(
            [report.record_fails, has_command],
            [is_suggested; 2],
            "{report:?}"
        );
        application.restart().await;
    }
}

#[tokio::test(start_paused = true)]
async fn skip_abandons_a_push_that_hangs_on_the_record() {
    let (writer, application, _pusher) = start_all().await;
    application.wait_for_values("a", &writer.values("a")).await;
    application.set_fault("a", Some(ApplicationFault::Hang));
    let pushes = application.inspect(|state| state.pushes["a"]);
    writer.append("a", &["hangs"]);
    application
        .wait_for("its push", |state| state.pushes["a"] > pushes)
        .await;
    add_skip(&writer, position(&writer, 1, 40), None);
    application
        .wait_for("the skip", |state| state.offset("a") == Some(41))
        .await;
    assert_eq!(application.values("a"), values_without(&writer, &[40]));
}

#[tokio::test(start_paused = true)]
async fn retry_pushes_a_rejected_record_again() {
    let writer = writer_with_stream().await;
    let (application, _pusher) = start_with_fault(&writer, ApplicationFault::RejectAt(17)).await;
    wait_for_state(&writer, "a", PushState::HaltedRejected).await;
    let pushes = application.inspect(|state| state.pushes["a"]);
    retry(&writer);
    application
        .wait_for("another push", |state| state.pushes["a"] > pushes)
        .await;
    application.set_fault("a", None);
    assert_halted(&writer, &application).await;

    // The token changes while the pusher is disconnected.
    writer.change(|state| state.leader = Some(String::new()));
    writer.network.break_connections();
    writer
        .wait_for("the disconnect", |state| state.attached == 0)
        .await;
    retry(&writer);
    writer.change(|state| state.leader = None);
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

/// Records the move that the message of a halt suggests, and returns its positions as text.
async fn follow_advice(writer: &FakeWriter, state: PushState) -> [String; 2] {
    let message = wait_for_state(writer, "a", state).await;
    let words = ["--from", "--to"].map(|flag| {
        message
            .split([' ', '`'])
            .skip_while(|word| *word != flag)
            .nth(1)
            .unwrap()
            .to_owned()
    });
    let [from, to] = words
        .each_ref()
        .map(|word| word.parse::<pyramid_protocol::PositionToken>().unwrap().0);
    add_skip(writer, from.into(), Some(to.into()));
    words
}

#[tokio::test(start_paused = true)]
async fn suggested_move_ends_each_halt() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    store_position(&application, position(&writer, 1, 50));
    let _pusher = TestPusher::start(&writer, &application).await;
    let followed = follow_advice(&writer, PushState::HaltedAheadOfStream).await;
    assert_eq!(followed, ["1:1:50", "1:1:40"]);
    wait_for_state(&writer, "a", PushState::Waiting).await;

    writer.simulate_data_loss("a", 38);
    assert_eq!(
        follow_advice(&writer, PushState::HaltedEpochChanged).await,
        ["1:1:40", "1:2:38"]
    );
    wait_for_state(&writer, "a", PushState::Waiting).await;

    writer.trim("a", 36);
    store_position(&application, position(&writer, 2, 3));
    assert_eq!(
        follow_advice(&writer, PushState::HaltedTrimmed).await,
        ["1:2:3", "1:2:36"]
    );
    application
        .wait_for_values("a", &writer.values("a")[36..])
        .await;

    writer.create("a");
    assert_eq!(
        follow_advice(&writer, PushState::HaltedStreamRecreated).await,
        ["1:2:38", "2:1:0"]
    );
    writer.append("a", &["new"]);
    application
        .wait_for("the new stream", |state| state.values("a").len() == 3)
        .await;
    application.check_moves(&[(50, 40), (40, 38), (3, 36), (38, 0)]);
}

fn set_lost(writer: &FakeWriter, offsets: std::ops::Range<u64>) {
    writer.change(|state| state.streams.get_mut("a").unwrap().lost = offsets);
}

#[tokio::test(start_paused = true)]
async fn suggested_move_gets_past_a_known_loss() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    set_lost(&writer, 15..18);
    let _pusher = TestPusher::start(&writer, &application).await;
    wait_for_state(&writer, "a", PushState::HaltedRecordsLost).await;
    set_lost(&writer, 15..30);
    let is_current = |report: &pb::StreamReport| report.message.contains("--to 1:1:30`");
    wait_for_report(&writer, "a", "the end of the loss", is_current).await;
    assert_eq!(
        follow_advice(&writer, PushState::HaltedRecordsLost).await,
        ["1:1:15", "1:1:30"]
    );
    let values = writer.values("a");
    application
        .wait_for_values("a", &[&values[..15], &values[30..]].concat())
        .await;
    application.check_moves(&[(15, 30)]);
    let expected = [omitted(&writer, pb::OmissionCause::Moved, 15)];
    assert_eq!(application.inspect(|state| state.omitted.clone()), expected);
}

#[tokio::test(start_paused = true)]
async fn restoring_lost_records_ends_the_halt() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    set_lost(&writer, 15..30);
    let _pusher = TestPusher::start(&writer, &application).await;
    wait_for_state(&writer, "a", PushState::HaltedRecordsLost).await;
    assert_halted(&writer, &application).await;
    set_lost(&writer, 0..0);
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn move_needs_a_halt_and_a_target_in_the_stream() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    writer.trim("a", 7);
    store_position(&application, position(&writer, 1, 6));
    let _pusher = TestPusher::start(&writer, &application).await;
    wait_for_state(&writer, "a", PushState::HaltedTrimmed).await;
    add_skip(
        &writer,
        position(&writer, 1, 6),
        Some(position(&writer, 1, 99)),
    );
    add_skip(
        &writer,
        position(&writer, 1, 9),
        Some(position(&writer, 1, 30)),
    );
    let refused = "the recorded move was not made: the stream does not contain 1:1:99;";
    wait_for_report(&writer, "a", "the refusal", |report| {
        report.message.contains(refused)
    })
    .await;
    assert_halted(&writer, &application).await;
    writer.trim("a", 9);
    let is_current = |report: &pb::StreamReport| report.message.contains("--to 1:1:9`");
    wait_for_report(&writer, "a", "the new first offset", is_current).await;
    store_position(&application, position(&writer, 1, 9));
    application
        .wait_for_values("a", &writer.values("a")[9..])
        .await;
    application.check();
}
