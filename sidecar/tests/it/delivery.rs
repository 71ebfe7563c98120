//! Tests that each record takes effect exactly once and in order, despite crashes.

use std::time::Duration;

use crate::fake_application::{ApplicationFault, FakeApplication, FakeDatabase};
use crate::{
    LONG_TIMEOUT, TestPusher, config, set_push_timeout, start_all, wait_for_state,
    writer_with_stream,
};
use pyramid_protocol::pb::v1::{self as pb, PushState, StartFrom};

#[tokio::test(start_paused = true)]
async fn all_records_come_in_order_from_chunks_and_live() {
    let (writer, application, _pusher) = start_all().await;
    application.wait_for_values("a", &writer.values("a")).await;
    writer.append("a", &["new"]);
    application.wait_for_values("a", &writer.values("a")).await;
    wait_for_state(&writer, "a", PushState::Waiting).await;
    assert!(
        writer.inspect(|writer| writer.locations) >= 2,
        "the pusher must fetch chunks itself"
    );
    application.check();
}

#[tokio::test(start_paused = true)]
async fn lost_database_is_replayed_from_the_start() {
    let (writer, mut application, _pusher) = start_all().await;
    application.wait_for_values("a", &writer.values("a")).await;
    application.stop().await;
    application.change(|state| state.database = FakeDatabase::default());
    application.restart().await;
    // Nothing is appended, so the loss must be detected on an idle stream.
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn position_check_detects_a_lost_database() {
    let (writer, application, _pusher) = start_all().await;
    application.wait_for_values("a", &writer.values("a")).await;
    application.change(|state| state.database = FakeDatabase::default());
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn restored_database_resumes_from_its_position() {
    let writer = writer_with_stream().await;
    let mut application = FakeApplication::start().await;
    application.set_fault("a", Some(ApplicationFault::Partial(4)));
    let _pusher = TestPusher::start(&writer, &application).await;
    application
        .wait_for("8 records", |state| state.values("a").len() >= 8)
        .await;
    let old = application.inspect(|state| state.database.clone());
    application.set_fault("a", None);
    application.wait_for_values("a", &writer.values("a")).await;
    application.stop().await;
    application.change(|state| state.database = old);
    application.restart().await;
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn pusher_is_stateless_across_restarts() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    application.set_fault("a", Some(ApplicationFault::Partial(1)));
    for taken in [5, 12, 33] {
        let pusher = TestPusher::start(&writer, &application).await;
        application
            .wait_for("some records", |state| state.values("a").len() >= taken)
            .await;
        pusher.stop().await;
    }
    application.set_fault("a", None);
    let _pusher = TestPusher::start(&writer, &application).await;
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn partial_accept_resumes_inside_a_batch() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    application.set_fault("a", Some(ApplicationFault::Partial(2)));
    let _pusher = TestPusher::start(&writer, &application).await;
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn lost_response_causes_no_duplicates() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    let mut config = config(&writer, &[("s", &application)]);
    // A position check would detect the progress before the push is retried.
    config.timing.idle_check = LONG_TIMEOUT;
    let _pusher = TestPusher::start_with(&writer, config).await;
    application.wait_for_values("a", &writer.values("a")).await;
    application.set_fault("a", Some(ApplicationFault::HangAfterApply));
    set_push_timeout(&writer, 300).await;
    let pushes = application.inspect(|state| state.pushes["a"]);
    writer.append("a", &["response lost"]);
    application.wait_for_values("a", &writer.values("a")).await;
    wait_for_state(&writer, "a", PushState::Retrying).await;
    application
        .wait_for("the same push again", |state| {
            state.pushes["a"] >= pushes + 2
        })
        .await;
    application.set_fault("a", None);
    set_push_timeout(&writer, 0).await;
    writer.append("a", &["after it"]);
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn broken_connections_lose_and_repeat_nothing() {
    let (writer, mut application, _pusher) = start_all().await;
    for n in 0..12 {
        for part in 0..20 {
            writer.append("a", &[format!("{n}.{part}")]);
        }
        match n % 3 {
            0 => writer.network.break_connections(),
            1 => {
                application.stop().await;
                application.restart().await;
            }
            _ => writer.ship("a").await,
        }
        let taken = application.values("a").len() + 5;
        application
            .wait_for("some more", |state| state.values("a").len() >= taken)
            .await;
    }
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn pushes_fit_the_default_grpc_message_limit() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    let large = "x".repeat(1_000_000);
    for _ in 0..4 {
        writer.append("a", &[&large]);
        writer.append("a", &[&large, &large[..1_000_000]]);
        writer.append("a", &["small"]);
    }
    // A message with several such batches would exceed the Writer's message size limit.
    writer.ship("a").await;
    let _pusher = TestPusher::start(&writer, &application).await;
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn subscription_can_start_at_the_latest_record() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    writer.change_assignment("s", |assignment| {
        assignment.set_start_from(StartFrom::Latest);
    });
    let _pusher = TestPusher::start(&writer, &application).await;
    application
        .wait_for("a position", |state| state.offset("a") == Some(40))
        .await;
    writer.append("a", &["new"]);
    application.wait_for_values("a", &["new".to_owned()]).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn stored_position_overrides_start_from() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    writer.change_assignment("s", |assignment| {
        assignment.set_start_from(StartFrom::Latest);
    });
    let stream_id = writer.inspect(|writer| writer.streams["a"].id);
    let position = pb::Position {
        stream_id,
        epoch: 1,
        offset: 31,
    };
    application.change(|state| state.database.positions.insert("a".to_owned(), position));
    let _pusher = TestPusher::start(&writer, &application).await;
    application
        .wait_for_values("a", &writer.values("a")[31..])
        .await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn idle_application_gets_position_checks() {
    let (writer, application, _pusher) = start_all().await;
    application.wait_for_values("a", &writer.values("a")).await;
    let checks = application.inspect(|state| state.position_checks["a"]);
    application
        .wait_for("two position checks", |state| {
            state.position_checks["a"] >= checks + 2
        })
        .await;
    assert_eq!(application.values("a"), writer.values("a"));
    application.check();
}

#[tokio::test(start_paused = true)]
async fn new_epoch_below_the_safe_offset_does_not_halt() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    application.set_fault("a", Some(ApplicationFault::NotReady(1)));
    let stream_id = writer.inspect(|writer| writer.streams["a"].id);
    let position = pb::Position {
        stream_id,
        epoch: 1,
        offset: 36,
    };
    application.change(|state| state.database.positions.insert("a".to_owned(), position));
    let _pusher = TestPusher::start(&writer, &application).await;
    writer.simulate_data_loss("a", 38);
    writer.append("a", &["another 38"]);
    application.set_fault("a", None);
    application
        .wait_for_values("a", &writer.values("a")[36..])
        .await;
    let stored = application.inspect(|state| state.database.positions["a"]);
    assert_eq!(
        stored,
        pb::Position {
            stream_id,
            epoch: 2,
            offset: 39
        }
    );
    application.check();
}

#[tokio::test(start_paused = true)]
async fn two_pushers_on_one_database_repeat_nothing() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    let mut second = config(&writer, &[("s", &application)]);
    second.timing.idle_check = Duration::from_secs(5);
    let _first = TestPusher::start(&writer, &application).await;
    let _second = TestPusher::start_with(&writer, second).await;
    for n in 0..50 {
        writer.append("a", &[n.to_string()]);
    }
    application.wait_for_values("a", &writer.values("a")).await;
    assert_eq!(application.values("a"), writer.values("a"));
}
