//! Tests that pushes pass over erased records.

use pyramid_client::fake_writer::FakeWriter;
use pyramid_protocol::pb::v1::{OmissionCause, PushState};

use crate::fake_application::{ApplicationFault, FakeApplication};
use crate::skips::{add_skip, omitted};
use crate::{TestPusher, wait_for_state};

/// Starts a Writer whose stream `a` has one batch with the values 0 to 99, and an application.
async fn start(shards: u32) -> (FakeWriter, FakeApplication) {
    let writer = FakeWriter::start().await;
    writer.create("a");
    writer.assign_shards("s", &["a"], shards);
    writer.append("a", &values(0..100));
    let application = FakeApplication::start().await;
    application.change(|state| state.expects_erasures = true);
    (writer, application)
}

fn values(offsets: impl Iterator<Item = u64>) -> Vec<String> {
    offsets.map(|it| it.to_string()).collect()
}

#[tokio::test(start_paused = true)]
async fn one_push_passes_many_erased_records() {
    for shards in [1, 2] {
        let (writer, application) = start(shards).await;
        writer.erase("a", |offset| offset % 3 != 1);
        writer.ship("a").await;
        let _pusher = TestPusher::start(&writer, &application).await;
        application
            .wait_for_values("a", &values((1..100).step_by(3)))
            .await;
        application
            .inspect(|state| assert_eq!(Vec::from_iter(state.pushes.values().copied()), [1]));
        application.check();
    }
}

#[tokio::test(start_paused = true)]
async fn halt_on_an_erased_record_ends_by_itself() {
    let (writer, application) = start(1).await;
    application.set_fault("a", Some(ApplicationFault::RejectAt(7)));
    let _pusher = TestPusher::start(&writer, &application).await;
    wait_for_state(&writer, "a", PushState::HaltedRejected).await;
    writer.erase("a", |offset| offset >= 7);
    application
        .wait_for("the end", |state| state.offset("a") == Some(100))
        .await;
    wait_for_state(&writer, "a", PushState::Waiting).await;
    assert_eq!(application.values("a"), values(0..7));
    application.check();
}

#[tokio::test(start_paused = true)]
async fn failing_record_is_not_pushed_from_the_buffer_forever() {
    let (writer, application) = start(1).await;
    application.set_fault("a", Some(ApplicationFault::FailAt(7)));
    let _pusher = TestPusher::start(&writer, &application).await;
    application.wait_for_values("a", &values(0..7)).await;
    writer.erase("a", |offset| offset == 7);
    application
        .wait_for_values("a", &values((0..7).chain(8..100)))
        .await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn every_shard_gets_the_erased_offsets() {
    for shards in [1, 2] {
        let (writer, application) = start(shards).await;
        writer.erase("a", |offset| [20, 21, 30].contains(&offset));
        let _pusher = TestPusher::start(&writer, &application).await;
        application
            .wait_for("all shards", |it| it.erased.len() == shards as usize)
            .await;
        for ranges in application.inspect(|it| it.erased.clone()).into_values() {
            assert_eq!(Vec::from_iter(ranges), [(20, 31)]);
        }
        application.check();
    }
}

#[tokio::test(start_paused = true)]
async fn erased_offsets_hide_no_skip() {
    let (writer, application) = start(1).await;
    writer.erase("a", |offset| [0, 2].contains(&offset));
    add_skip(
        &writer,
        omitted(&writer, OmissionCause::Skipped, 1)
            .position
            .unwrap(),
        None,
    );
    let _pusher = TestPusher::start(&writer, &application).await;
    application.wait_for_values("a", &values(3..100)).await;
    application.inspect(|it| {
        assert_eq!(it.omitted, [omitted(&writer, OmissionCause::Skipped, 1)]);
        assert_eq!(it.erased["a"], [(0, 1), (2, 3)].into());
    });
}
