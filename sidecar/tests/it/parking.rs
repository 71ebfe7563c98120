//! Tests that rejected records are durable in the parking stream before they are skipped.

use futures::future::join_all;
use pyramid_client::fake_writer::{FakeWriter, TIME_MS, refusal};
use pyramid_protocol::pb::v1::{self as pb, PushState, Reason};
use pyramid_protocol::{Batch, Records};

use crate::fake_application::{ApplicationFault, FakeApplication};
use crate::halts::position;
use crate::ops::wait_for_value;
use crate::skips::{add_skip, omitted, retry, start_with_fault, values_without};
use crate::{TestPusher, wait_for_report, wait_for_state, writer_with_stream};

/// Starts [`writer_with_stream`], with parking in stream `p`.
pub(crate) async fn writer_with_parking(max_in_a_row: u32) -> FakeWriter {
    let writer = writer_with_stream().await;
    writer.create("p");
    let parking = pb::Parking {
        stream: "p".to_owned(),
        max_in_a_row,
        after_ms: 0,
    };
    writer.change_assignment("s", |assignment| assignment.parking = Some(parking));
    writer
}

fn parked_records(writer: &FakeWriter) -> Vec<pb::Record> {
    writer.inspect(|state| {
        let records = state.streams["p"].batches.iter().flat_map(Batch::iter);
        records.map(|record| record.unwrap().1).collect()
    })
}

fn record(headers: &[(&str, &'static str)]) -> pb::Record {
    let header = |(name, value): &(&str, &'static str)| pb::Header {
        name: (*name).to_owned(),
        value: (*value).into(),
    };
    pb::Record {
        key: "ann".into(),
        value: "bad".into(),
        headers: headers.iter().map(header).collect(),
        erased: false,
    }
}

fn append_record(writer: &FakeWriter, record: pb::Record) {
    let records = Records::encode(&[record]).unwrap();
    writer.change(|state| state.streams.get_mut("a").unwrap().append(&records));
}

async fn wait_for_message(writer: &FakeWriter, text: &str) -> pb::StreamReport {
    wait_for_report(writer, "a", text, |report| report.message.contains(text)).await
}

#[tokio::test(start_paused = true)]
async fn rejected_record_is_parked_with_its_origin() {
    let writer = writer_with_parking(1).await;
    append_record(&writer, record(&[("type", "order")]));
    writer.append("a", &["after it"]);
    let fault = ApplicationFault::RejectEach(vec![17, 19, 40]);
    let (application, pusher) = start_with_fault(&writer, fault).await;
    application
        .wait_for_values("a", &values_without(&writer, &[17, 19, 40]))
        .await;
    let copy = record(&[
        ("type", "order"),
        ("parked-stream", "a"),
        ("parked-position", "1:1:40"),
        ("parked-subscription", "s"),
        ("parked-reason", "poison"),
    ]);
    assert_eq!(writer.values("p"), ["1.0.2", "1.1.1", "bad"]);
    assert_eq!(parked_records(&writer)[2], copy);
    let all = wait_for_value(&pusher, "parked_records_total", 3.0).await;
    assert_eq!(all["skipped_records_total"], 0.0);
    application.check_moves(&[(17, 18), (19, 20), (40, 41)]);
    let expected = [17, 19, 40].map(|offset| omitted(&writer, pb::OmissionCause::Parked, offset));
    assert_eq!(application.inspect(|state| state.omitted.clone()), expected);
}

#[tokio::test(start_paused = true)]
async fn error_or_timeout_parks_nothing() {
    let faults = [ApplicationFault::FailAt(0), ApplicationFault::Hang];
    join_all(faults.map(async |fault| {
        let writer = writer_with_parking(10).await;
        writer.change_assignment("s", |assignment| assignment.push_timeout_ms = 100);
        let (application, _pusher) = start_with_fault(&writer, fault).await;
        let report = wait_for_message(&writer, "record at offset 0: ").await;
        let skip = "run `pyramid sub skip s --stream a --offset 0 --park`, with \
                    --to for a range";
        assert!(
            report.record_fails && report.message.ends_with(skip),
            "{report:?}"
        );
        assert_eq!(application.inspect(|state| state.offset("a")), Some(0));
        assert_eq!(writer.inspect(|state| state.sessions), 0);
    }))
    .await;
}

#[tokio::test(start_paused = true)]
async fn failed_or_unknown_append_is_retried_before_the_skip() {
    let writer = writer_with_parking(1).await;
    writer.change(|state| {
        state
            .refuse_appends
            .extend(vec![refusal(Reason::Internal); 1000]);
    });
    let (application, _pusher) = start_with_fault(&writer, ApplicationFault::RejectAt(17)).await;
    let report = wait_for_message(&writer, "record at offset 17: failed to park it in p").await;
    assert_eq!(report.state(), PushState::Retrying);
    assert_eq!(application.inspect(|state| state.offset("a")), Some(17));

    // The next append is written, but its response is lost.
    writer.change(|state| {
        state.refuse_appends.clear();
        state.lose_response_after = Some(1);
    });
    application
        .wait_for_values("a", &values_without(&writer, &[17]))
        .await;
    let parked = parked_records(&writer);
    assert_eq!(parked, [parked[0].clone(), parked[0].clone()]);
    application.check_moves(&[(17, 18)]);
}

#[tokio::test(start_paused = true)]
async fn refusal_halts_until_the_assignment_changes() {
    let writer = writer_with_parking(1).await;
    let set_refusal = |text: &str| {
        writer.change_assignment("s", |all| {
            text.clone_into(&mut all.streams[0].parking_refusal);
        });
    };
    set_refusal("more readers");
    let (application, _pusher) = start_with_fault(&writer, ApplicationFault::RejectAt(17)).await;
    let message = wait_for_state(&writer, "a", PushState::HaltedRejected).await;
    assert!(
        message.contains("not parked, because the Writer refused: more readers;"),
        "{message}"
    );
    assert_eq!(writer.inspect(|state| state.sessions), 0);

    writer.change(|state| state.refuse_appends.push_back(refusal(Reason::Denied)));
    set_refusal("");
    let report = wait_for_message(&writer, "the Writer refused: injected: DENIED").await;
    assert_eq!(report.state(), PushState::HaltedRejected);
    assert_eq!(application.inspect(|state| state.offset("a")), Some(17));
    retry(&writer);
    application
        .wait_for_values("a", &values_without(&writer, &[17]))
        .await;
    assert_eq!(writer.values("p"), ["1.0.2"]);
}

#[tokio::test(start_paused = true)]
async fn too_many_in_a_row_halt_across_restarts() {
    let writer = writer_with_parking(3).await;
    let fault = ApplicationFault::RejectEach((17..22).collect());
    let (mut application, pusher) = start_with_fault(&writer, fault).await;
    let limit = "limit of consecutive parked records is reached (3; see maxInARow or \
                 --park-max-in-a-row); \
                 a retry parks up to 3 more, and a skip parks none";
    assert_eq!(wait_for_message(&writer, limit).await.parked_in_a_row, 3);

    let pushes = application.inspect(|state| state.pushes["a"]);
    application.stop().await;
    application.restart().await;
    wait_for_rejection(&application, pushes).await;
    pusher.stop().await;
    let pushes = application.inspect(|state| state.pushes["a"]);
    let _pusher = TestPusher::start(&writer, &application).await;
    wait_for_rejection(&application, pushes).await;
    assert_eq!(application.inspect(|state| state.offset("a")), Some(20));

    // A skip is not an accepted record, so the count continues after it.
    add_skip(&writer, position(&writer, 1, 20), None);
    assert!(
        wait_for_message(&writer, "at offset 21")
            .await
            .message
            .contains(limit)
    );
    application.set_fault("a", Some(ApplicationFault::RejectAt(22)));
    retry(&writer);
    application
        .wait_for_values("a", &values_without(&writer, &[17, 18, 19, 20, 22]))
        .await;
    assert_eq!(writer.values("p").len(), 4);
}

#[tokio::test(start_paused = true)]
async fn retry_resets_the_count_even_without_a_pusher() {
    let writer = writer_with_parking(3).await;
    let fault = ApplicationFault::RejectEach((17..27).collect());
    let (application, pusher) = start_with_fault(&writer, fault).await;
    let report = wait_for_message(&writer, "rejected the record at offset 20").await;
    assert!(
        report.message.ends_with("with --to for a range"),
        "{report:?}"
    );
    retry(&writer);
    wait_for_message(&writer, "rejected the record at offset 23").await;
    pusher.stop().await;
    retry(&writer);
    let _pusher = TestPusher::start(&writer, &application).await;
    let report = wait_for_message(&writer, "rejected the record at offset 26").await;
    assert_eq!((report.parked_records, report.parked_time_ms), (9, TIME_MS));
    assert_eq!(writer.values("p").len(), 9);
}

#[tokio::test(start_paused = true)]
async fn progress_of_another_pod_does_not_reset_the_count() {
    let writer = writer_with_parking(3).await;
    let fault = ApplicationFault::RejectEach((17..40).collect());
    let (application, _pusher) = start_with_fault(&writer, fault).await;
    wait_for_message(&writer, "rejected the record at offset 20").await;
    let moved = position(&writer, 1, 23);
    application.change(|state| state.database.positions.insert("a".to_owned(), moved));
    wait_for_message(&writer, "rejected the record at offset 23").await;
    assert_eq!(writer.values("p").len(), 3);
}

/// Waits for another push with records, and for a position check that shows that it was handled.
async fn wait_for_rejection(application: &FakeApplication, pushes: usize) {
    application
        .wait_for("another push", |state| state.pushes["a"] > pushes)
        .await;
    let checks = application.inspect(|state| state.position_checks["a"]);
    application
        .wait_for("a check", |state| state.position_checks["a"] > checks)
        .await;
}

#[tokio::test(start_paused = true)]
async fn parked_copy_halts_instead_of_being_parked_again() {
    let writer = writer_with_parking(10).await;
    writer.change_assignment("s", |it| it.streams[0].is_parking_stream = true);
    append_record(
        &writer,
        record(&[("parked-stream", "b"), ("parked-position", "9:1:0")]),
    );
    let (_application, _pusher) = start_with_fault(&writer, ApplicationFault::RejectAt(40)).await;
    let message = wait_for_state(&writer, "a", PushState::HaltedRejected).await;
    assert!(
        message.contains("because it is already a parked copy;"),
        "{message}"
    );
    assert_eq!(parked_records(&writer), []);
}
