//! Tests that a subscription with `archived_only` stores no position that a recovery could lose.

use std::collections::BTreeSet;
use std::time::Duration;

use pyramid_client::fake_writer::FakeWriter;
use pyramid_protocol::pb::v1::{self as pb, PushState};
use tokio::time::sleep;

use crate::fake_application::{ApplicationFault, FakeApplication};
use crate::halts::{position, store_position};
use crate::parking::writer_with_parking;
use crate::skips::{add_skip, start_with_fault, values_without};
use crate::{TestPusher, config, start_all, wait_for_report, wait_for_state, writer_with_stream};

/// The numbers of shards, each with its first cursor. Records without a key leave three shards idle.
const LAYOUTS: [(u32, &str); 2] = [(1, "a"), (4, "a#0/4")];

/// This is long enough for any backoff, and for an idle shard to store its position.
const SETTLED_AFTER: Duration = Duration::from_secs(12);

fn set_archived_only(writer: &FakeWriter, archived_only: bool) {
    writer.change_assignment("s", |it| it.archived_only = archived_only);
}

/// Starts a Writer with 40 records, of which none is archived, and an application.
async fn start(shards: u32) -> (FakeWriter, FakeApplication) {
    let writer = writer_with_stream().await;
    writer.assign_shards("s", &["a"], shards);
    set_archived_only(&writer, true);
    (writer, FakeApplication::start().await)
}

/// Returns the different epochs and offsets at which the shards come to rest.
async fn settled(application: &FakeApplication) -> Vec<(u64, u64)> {
    sleep(SETTLED_AFTER).await;
    let mut positions = application.inspect(|state| state.database.positions.clone());
    if positions.len() > 1 {
        // This is the split marker.
        positions.remove("a");
    }
    let different: BTreeSet<_> = positions.values().map(|it| (it.epoch, it.offset)).collect();
    different.into_iter().collect()
}

async fn wait_for_late_archive(writer: &FakeWriter, cursor: &str) -> pb::StreamReport {
    let text = "waiting for the archive";
    wait_for_report(writer, cursor, text, |it| it.message.contains(text)).await
}

#[tokio::test(start_paused = true)]
async fn recovery_at_the_archived_end_halts_no_shard() {
    for (shards, cursor) in LAYOUTS {
        let (writer, application) = start(shards).await;
        writer.archive("a");
        writer.append("a", &["lost"]);
        let _pusher = TestPusher::start(&writer, &application).await;
        assert_eq!(settled(&application).await, [(1, 40)]);
        wait_for_state(&writer, cursor, PushState::Waiting).await;

        writer.simulate_data_loss("a", 40);
        writer.append("a", &["new"]);
        assert_eq!(
            settled(&application).await,
            [(1, 40)],
            "epoch 2 is not archived"
        );
        writer.archive("a");
        application.wait_for_values("a", &writer.values("a")).await;
        assert_eq!(settled(&application).await, [(2, 41)]);
    }
}

#[tokio::test(start_paused = true)]
async fn latest_waits_for_the_stream_and_is_its_archived_end() {
    for (shards, cursor) in LAYOUTS {
        let (writer, application) = start(shards).await;
        writer.change_assignment("s", |it| it.set_start_from(pb::StartFrom::Latest));
        let _pusher = TestPusher::start(&writer, &application).await;
        assert_eq!(
            wait_for_late_archive(&writer, cursor).await.state(),
            PushState::Retrying
        );
        assert_eq!(settled(&application).await, []);
        writer.archive("a");
        writer.append("a", &["later"]);
        assert_eq!(settled(&application).await, [(1, 40)]);
        assert!(application.values("a").is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn start_and_move_wait_for_a_trim_beyond_the_archive() {
    for stored in [None, Some((1, 3))] {
        let (writer, application) = start(1).await;
        writer.archive("a");
        writer.append("a", &["trimmed"]);
        writer.trim("a", 41);
        let from = stored.map(|(epoch, offset)| position(&writer, epoch, offset));
        if let Some(from) = from {
            store_position(&application, from);
        }
        let _pusher = TestPusher::start(&writer, &application).await;
        if let Some(from) = from {
            settled(&application).await;
            add_skip(&writer, from, Some(position(&writer, 1, 41)));
        }
        wait_for_late_archive(&writer, "a").await;
        assert_eq!(settled(&application).await, stored.as_slice());
        writer.archive("a");
        assert_eq!(settled(&application).await, [(1, 41)]);
    }
}

#[tokio::test(start_paused = true)]
async fn skipped_range_is_passed_only_up_to_the_archived_end() {
    let (writer, application) = start(1).await;
    writer.archive("a");
    writer.append("a", &["skipped", "too"]);
    add_skip(&writer, position(&writer, 1, 38), None);
    writer.change_assignment("s", |it| it.streams[0].skips[0].to_offset = 100);
    let _pusher = TestPusher::start(&writer, &application).await;
    assert_eq!(settled(&application).await, [(1, 40)]);
    writer.archive("a");
    assert_eq!(settled(&application).await, [(1, 42)]);
    assert_eq!(application.values("a").len(), 38);
}

#[tokio::test(start_paused = true)]
async fn switching_it_on_beyond_the_archived_end_only_waits() {
    for (shards, cursor) in LAYOUTS {
        let (writer, application) = start(shards).await;
        set_archived_only(&writer, false);
        writer.archive("a");
        writer.append("a", &["delivered"]);
        let _pusher = TestPusher::start(&writer, &application).await;
        assert_eq!(settled(&application).await, [(1, 41)]);
        set_archived_only(&writer, true);
        sleep(Duration::from_secs(1)).await;
        writer.append("a", &["held back"]);
        assert_eq!(settled(&application).await, [(1, 41)]);
        wait_for_state(&writer, cursor, PushState::Waiting).await;
        set_archived_only(&writer, false);
        assert_eq!(settled(&application).await, [(1, 42)]);
    }
}

#[tokio::test(start_paused = true)]
async fn other_subscription_of_the_pod_is_independent() {
    let (writer, application) = start(4).await;
    writer.assign_shards("t", &["a"], 4);
    writer.archive("a");
    writer.append("a", &["only for t"]);
    let other = FakeApplication::start().await;
    let both = config(&writer, &[("s", &application), ("t", &other)]);
    let _pusher = TestPusher::start_with(&writer, both).await;
    assert_eq!(settled(&application).await, [(1, 40)]);
    assert_eq!(other.values("a"), writer.values("a"));
}

#[tokio::test(start_paused = true)]
async fn parked_record_is_passed_once_a_copy_is_archived() {
    let writer = writer_with_parking(1).await;
    set_archived_only(&writer, true);
    writer.archive("a");
    writer.archive("p");
    let (application, _pusher) = start_with_fault(&writer, ApplicationFault::RejectAt(17)).await;
    let report = wait_for_late_archive(&writer, "a").await;
    assert_eq!(
        (report.state(), report.push_records, report.record_fails),
        (PushState::Retrying, 0, false)
    );
    assert_eq!(settled(&application).await, [(1, 17)]);
    assert_eq!(writer.values("p"), ["1.0.2"]);

    writer.simulate_data_loss("p", 0);
    writer.append("p", &["same offset"]);
    writer.archive("p");
    assert_eq!(settled(&application).await, [(1, 17)]);
    writer.archive("p");
    application
        .wait_for_values("a", &values_without(&writer, &[17]))
        .await;
    assert_eq!(writer.values("p"), ["same offset", "1.0.2"]);
}

#[tokio::test(start_paused = true)]
async fn halt_ends_if_a_recovery_loses_its_trim_or_deletion() {
    let (writer, application, _pusher) = start_all().await;
    application.wait_for_values("a", &writer.values("a")).await;
    writer.append("a", &["trimmed"]);
    writer.trim("a", 41);
    wait_for_state(&writer, "a", PushState::HaltedTrimmed).await;
    writer.trim("a", 40);
    writer.simulate_data_loss("a", 41);
    application.wait_for_values("a", &writer.values("a")).await;

    let deleted = writer.change(|state| state.streams.remove("a")).unwrap();
    writer.create("a");
    wait_for_state(&writer, "a", PushState::HaltedStreamRecreated).await;
    writer.change(|state| state.streams.insert("a".to_owned(), deleted));
    writer.assign("s", &["a"]);
    writer.simulate_data_loss("a", 41);
    writer.append("a", &["after both"]);
    application.wait_for_values("a", &writer.values("a")).await;
}
