//! Tests applications that are unreachable, slow, not ready or faulty.

use std::time::Duration;

use futures::future::join_all;
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::pb::v1::{self as pb, PushState, Reason};
use tokio_util::sync::CancellationToken;

use crate::fake_application::{ApplicationFault, FakeApplication};
use crate::local::local_client;
use crate::{
    TestPusher, config, set_push_timeout, start_all, wait_for_report, wait_for_state,
    writer_with_stream,
};
use pyramid_client::fake_writer::{FakeWriter, refusal};

/// A timeout that test pushes exceed on purpose.
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);

/// Checks that the stream is `RETRYING` with this message during the fault, and loses nothing.
async fn assert_retries(fault: ApplicationFault, expected_text: &str) {
    let (writer, application, _pusher) = start_all().await;
    application.wait_for_values("a", &writer.values("a")).await;
    let hangs = matches!(fault, ApplicationFault::Hang);
    application.set_fault("a", Some(fault));
    if hangs {
        set_push_timeout(&writer, 300).await;
    }
    writer.append("a", &["during the fault"]);
    let message = wait_for_state(&writer, "a", PushState::Retrying).await;
    assert!(message.contains(expected_text), "{message}");
    application.set_fault("a", None);
    if hangs {
        set_push_timeout(&writer, 0).await;
    }
    application.wait_for_values("a", &writer.values("a")).await;
    wait_for_state(&writer, "a", PushState::Waiting).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn unreachable_application_is_retried() {
    let writer = writer_with_stream().await;
    let mut application = FakeApplication::start().await;
    application.stop().await;
    let _pusher = TestPusher::start(&writer, &application).await;
    let message = wait_for_state(&writer, "a", PushState::Retrying).await;
    assert!(message.contains("cannot be reached"), "{message}");
    assert!(
        message.contains("; start it, or configure the port"),
        "{message}"
    );
    application.restart().await;
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn timed_out_push_is_retried() {
    assert_retries(
        ApplicationFault::Hang,
        "; check what is blocking it, lower the Subscription's spec.delivery.maxPushRecords, or \
         raise its pushTimeoutSeconds or the pusher's --push-timeout",
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn slow_application_gets_smaller_pushes() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    application.set_fault("a", Some(ApplicationFault::HangAboveSize(10)));
    let mut config = config(&writer, &[("s", &application)]);
    config.timing.push_timeout = SHORT_TIMEOUT;
    let _pusher = TestPusher::start_with(&writer, config).await;
    application.wait_for_values("a", &writer.values("a")).await;
    wait_for_state(&writer, "a", PushState::Waiting).await;
}

#[tokio::test(start_paused = true)]
async fn pushes_stop_growing_before_they_reach_the_timeout() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    let application = FakeApplication::start().await;
    for _ in 0..8 {
        writer.append("a", &["x"; 500]);
    }
    writer.assign("s", &["a"]);
    application.change(|state| state.time_per_record = Duration::from_millis(20));
    let mut config = config(&writer, &[("s", &application)]);
    config.timing.push_timeout = Duration::from_secs(30);
    let _pusher = TestPusher::start_with(&writer, config).await;
    application.wait_for_values("a", &writer.values("a")).await;
    assert_eq!(application.inspect(|state| state.pushed_records), 4000);
}

#[tokio::test(start_paused = true)]
async fn single_record_gets_more_time_after_a_timeout() {
    let writer = FakeWriter::start().await;
    let application = FakeApplication::start().await;
    writer.create("a");
    writer.append("a", &["large"]);
    writer.assign("s", &["a"]);
    application.set_fault("a", Some(ApplicationFault::Hang));
    let mut config = config(&writer, &[("s", &application)]);
    config.timing.push_timeout = SHORT_TIMEOUT;
    let _pusher = TestPusher::start_with(&writer, config).await;
    let first_limit = format!("did not respond within {SHORT_TIMEOUT:?};");
    wait_for_report(&writer, "a", "a longer time limit", |report| {
        report.message.starts_with("record at offset 0: ")
            && report.message.contains("did not respond within")
            && !report.message.contains(&first_limit)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn poison_record_is_isolated_and_reported() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    application.set_fault("a", Some(ApplicationFault::FailAt(17)));
    let pusher = TestPusher::start(&writer, &application).await;
    wait_for_report(&writer, "a", "a push of this record alone", |report| {
        report.state() == PushState::Retrying
            && report.push_records == 1
            && report
                .message
                .starts_with("record at offset 17: the application at ")
    })
    .await;
    assert_eq!(application.values("a"), writer.values("a")[..17]);

    // The error is still reported during the retry, even after a successful position check.
    let position_checks = application.inspect(|state| state.position_checks["a"]);
    application
        .wait_for("a position check", |state| {
            state.position_checks["a"] > position_checks
        })
        .await;
    let opened = CancellationToken::new();
    application.set_fault("a", Some(ApplicationFault::Gate(opened.clone())));
    let (pushes, records) = application.inspect(|state| (state.pushes["a"], state.pushed_records));
    application
        .wait_for("the next push", |state| state.pushes["a"] > pushes)
        .await;
    let status = local_client(&pusher)
        .status(pb::StatusRequest {})
        .await
        .unwrap()
        .into_inner();
    let report = &status.streams[0];
    let pushed = application.inspect(|state| state.pushed_records) - records;
    assert_eq!((report.state(), pushed), (PushState::Retrying, 1));
    assert!(report.message.contains("injected"), "{report:?}");
    opened.cancel();
    application.wait_for_values("a", &writer.values("a")).await;
    wait_for_state(&writer, "a", PushState::Waiting).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn record_is_still_reported_after_it_caused_a_crash() {
    let (writer, mut application, _pusher) = start_all().await;
    application.wait_for_values("a", &writer.values("a")).await;
    application.set_fault("a", Some(ApplicationFault::Hang));
    let pushes = application.inspect(|state| state.pushes["a"]);
    writer.append("a", &["crashes"]);
    application
        .wait_for("its push", |state| state.pushes["a"] > pushes)
        .await;
    application.stop().await;
    wait_for_report(
        &writer,
        "a",
        "the record and the connection error",
        |report| {
            report
                .message
                .starts_with("record at offset 40: the application at ")
                && report.message.contains("refused")
        },
    )
    .await;
    application.set_fault("a", None);
    application.restart().await;
    application.wait_for_values("a", &writer.values("a")).await;
    wait_for_state(&writer, "a", PushState::Waiting).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn not_ready_keeps_the_push_size() {
    let (writer, application, pusher) = start_all().await;
    application.wait_for_values("a", &writer.values("a")).await;
    application.set_fault("a", Some(ApplicationFault::NotReady(1)));
    let counts = || application.inspect(|state| (state.pushes["a"], state.pushed_records));
    let (pushes, records) = counts();
    writer.append("a", &["1", "2", "3", "4", "5", "6", "7", "8"]);
    application
        .wait_for("some pushes", |state| state.pushes["a"] >= pushes + 4)
        .await;
    let status = local_client(&pusher)
        .status(pb::StatusRequest {})
        .await
        .unwrap()
        .into_inner();
    assert_eq!(status.streams[0].state(), PushState::Retrying);
    let (later_pushes, later_records) = counts();
    assert_eq!(
        usize::try_from(later_records - records).unwrap(),
        8 * (later_pushes - pushes)
    );
    application.set_fault("a", None);
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn not_ready_is_retried_later() {
    let faults = [10, 0].into_iter().map(ApplicationFault::NotReady);
    join_all(faults.map(|fault| assert_retries(fault, "not ready"))).await;
}

#[tokio::test(start_paused = true)]
async fn error_status_is_retried() {
    assert_retries(
        ApplicationFault::FailAlways,
        "returned Internal: injected; see the application's log",
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn protocol_violations_are_reported_and_retried() {
    let position = |offset| {
        Some(pb::Position {
            stream_id: 1,
            epoch: 1,
            offset,
        })
    };
    let accepted = |next| Some(PushResult::Accepted(pb::Accepted { next }));
    let wrong = |stored| Some(PushResult::WrongOffset(pb::WrongOffset { stored }));
    let rejected = Some(PushResult::Rejected(pb::Rejected {
        offset: 99,
        reason: "never seen".to_owned(),
    }));
    let cases = [
        (None, "empty response"),
        (accepted(None), "without a position"),
        (accepted(position(39)), "not between"),
        (accepted(position(42)), "not between"),
        (accepted(position(40)), "; it should return NotReady if"),
        (wrong(position(40)), "stored position equals `base`"),
        (wrong(Some(pb::Position::default())), "invalid stream id"),
        (rejected, "was not pushed"),
    ];
    let cases = cases.into_iter().map(|(result, expected_text)| {
        (
            ApplicationFault::RespondWith(Box::new(result)),
            expected_text,
        )
    });
    join_all(cases.map(|(fault, expected_text)| assert_retries(fault, expected_text))).await;
}

#[tokio::test(start_paused = true)]
async fn unstored_first_position_is_reported() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    let none = Some(PushResult::WrongOffset(pb::WrongOffset { stored: None }));
    application.set_fault("a", Some(ApplicationFault::RespondWith(Box::new(none))));
    let _pusher = TestPusher::start(&writer, &application).await;
    let message = wait_for_state(&writer, "a", PushState::Retrying).await;
    assert!(message.contains("did not store"), "{message}");
    application.set_fault("a", None);
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn slow_stream_does_not_hold_up_others() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    writer.create("b");
    writer.assign("s", &["a", "b"]);
    let opened = CancellationToken::new();
    application.set_fault("a", Some(ApplicationFault::Gate(opened.clone())));
    let _pusher = TestPusher::start(&writer, &application).await;
    application
        .wait_for("a push of a", |state| state.pushes.contains_key("a"))
        .await;
    for n in 0..20 {
        writer.append("b", &[n.to_string()]);
        application.wait_for_values("b", &writer.values("b")).await;
    }
    assert_eq!(application.values("a"), Vec::<String>::new());
    opened.cancel();
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn hung_application_does_not_starve_another() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    let hanging = FakeApplication::start().await;
    let names: Vec<_> = (0..16).map(|n| format!("large {n}")).collect();
    let large = "x".repeat(1_000_000);
    for name in &names {
        writer.create(name);
        // In total, this exceeds the pusher's read-ahead memory.
        for _ in 0..2 {
            writer.append(name, &[&large]);
        }
        // Ship the records, because the fake Writer's live messages would be too large.
        writer.ship(name).await;
        hanging.set_fault(name, Some(ApplicationFault::Hang));
    }
    writer.assign("t", &names.iter().map(String::as_str).collect::<Vec<_>>());
    let mut config = config(&writer, &[("s", &application), ("t", &hanging)]);
    config.pushes_max = 4;
    let pusher = TestPusher::start_with(&writer, config).await;
    hanging
        .wait_for("pushes", |state| state.pushes.len() >= 4)
        .await;
    for n in 0..20 {
        writer.append("a", &[n.to_string()]);
        application.wait_for_values("a", &writer.values("a")).await;
    }
    application.check();
    hanging.check();
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn failing_read_is_reported_and_retried() {
    let (writer, application, pusher) = start_all().await;
    application.wait_for_values("a", &writer.values("a")).await;
    writer.change(|writer| {
        writer
            .refuse_reads
            .extend(vec![refusal(Reason::Damaged).with_retry_after_ms(10); 100]);
    });
    writer.network.break_connections();
    let message = wait_for_state(&writer, "a", PushState::Retrying).await;
    assert!(
        message.contains("retrying read: injected: DAMAGED"),
        "{message}"
    );
    writer.change(|writer| writer.refuse_reads.clear());
    writer.append("a", &["after recovery"]);
    application.wait_for_values("a", &writer.values("a")).await;
    pusher.stop().await;
    application.check();
}
