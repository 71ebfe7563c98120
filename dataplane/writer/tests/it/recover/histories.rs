//! Tests of which history a recovery follows.

use std::time::Duration;

use pyramid_writer::recover::{Error, Loss, Options};
use tokio::time::sleep;

use super::abandoned::discard;
use super::end::plan;
use super::losses::refused;
use super::verify::{SAMPLE, verify};
use super::{
    ALLOW_LOSS, FLAGS, TAKE_OVER, TASKS, archived, assert_serves, copy_objects,
    killed_after_snapshot, recover, replacement_machine, ship_past_snapshot, snapshot,
    stream_summaries, with_copy_of_store,
};
use crate::machine::Machine;
use crate::store::names;

fn following(epoch: u64) -> Options {
    Options {
        epoch: Some(epoch),
        ..TAKE_OVER
    }
}

/// Recovers a copy of the bucket and ships `value` there. Returns the copy and its epoch.
async fn branch(lost: &Machine, value: &str) -> (Machine, u64) {
    let machine = with_copy_of_store(lost);
    let epoch = recover(&machine, TAKE_OVER).await.unwrap().epoch;
    let mut writer = machine.start(&FLAGS).await;
    writer.ship("a", value).await;
    snapshot(&writer, &machine.store).await;
    writer.stop().await;
    (machine, epoch)
}

#[tokio::test(start_paused = true)]
async fn administrator_chooses_between_two_histories_once() {
    let lost = killed_after_snapshot().await;
    let (merged, east) = branch(&lost, "east").await;
    let (other, west) = branch(&lost, "west").await;
    copy_objects(&other.store, &merged.store);
    let changes = merged.store.changes();
    let refusal = recover(&replacement_machine(&merged), ALLOW_LOSS).await;
    let Err(Error::SeveralHistories { epochs }) = refusal else {
        panic!("{refusal:?}")
    };
    assert_eq!(epochs, [east.min(west), east.max(west)]);
    let refusal = recover(&replacement_machine(&merged), following(7)).await;
    assert!(
        matches!(refusal, Err(Error::UnknownEpoch { epoch: 7, .. })),
        "{refusal:?}"
    );
    assert_eq!(merged.store.changes(), changes);

    for (epoch, value) in [(east, "east"), (west, "west")] {
        for from_chunks in [false, true] {
            let machine = with_copy_of_store(&merged);
            let options = Options {
                from_chunks,
                ..following(epoch)
            };
            recover(&machine, options).await.unwrap();
            let again = replacement_machine(&machine);
            recover(&again, TAKE_OVER).await.unwrap();
            assert_serves(&again, &["0", "1", "2", "3", value]).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn archive_of_another_recovery_is_never_applied() {
    let lost = killed_after_snapshot().await;
    let copies = [with_copy_of_store(&lost), with_copy_of_store(&lost)];
    let mut recovered = Vec::new();
    for machine in &copies {
        recovered.push((recover(machine, TAKE_OVER).await.unwrap().epoch, machine));
    }
    recovered.sort_by_key(|(epoch, _)| *epoch);
    let (epoch, own) = recovered[0];
    let (_, other) = recovered[1];
    let mut writer = other.start(&[]).await;
    writer.append("a", &["other"]).await;
    writer.stop().await;
    // These objects have a higher epoch, and start right after the snapshot.
    for (key, bytes) in other.store.objects() {
        if names().parse_archive(&key).is_some() {
            own.store.tamper(&key, bytes);
        }
    }
    let refusal = plan(own, TAKE_OVER).await;
    assert!(
        matches!(refusal, Err(Error::SeveralHistories { .. })),
        "{refusal:?}"
    );
    let report = plan(own, following(epoch)).await.unwrap();
    assert_eq!(stream_summaries(&report), [("a", 0, 4, vec![])]);
    assert_eq!(report.losses, []);
}

#[tokio::test(start_paused = true)]
async fn trial_recovery_in_a_backup_hides_no_later_records() {
    let machine = Machine::new(TASKS);
    let mut writer = ship_past_snapshot(&machine).await;
    let (backup, epoch) = branch(&machine, "new").await;
    // Heartbeats are no reason to ask.
    sleep(Duration::from_secs(600)).await;
    copy_objects(&machine.store, &backup.store);
    assert_eq!(plan(&backup, TAKE_OVER).await.unwrap().losses, []);
    for stream in ["a", "b"] {
        writer.put_stream(stream).await;
        writer.append(stream, &["later"]).await;
        archived(&writer, &machine.store).await;
    }
    writer.stop().await;
    copy_objects(&machine.store, &backup.store);

    let next = with_copy_of_store(&backup);
    let loss = Loss::ContinuedAncestor { ancestor: 0, epoch };
    assert_eq!(
        verify(&next, SAMPLE).await.findings[0].message,
        loss.to_string()
    );
    assert_eq!(refused(&next, TAKE_OVER).await, [loss]);
    let report = recover(&next, following(epoch)).await.unwrap();
    assert_eq!(report.abandoned[0].streams.len(), 2, "{report:?}");
    assert_serves(&next, &["0", "1", "2", "3", "new"]).await;

    let next = with_copy_of_store(&backup);
    let loss = Loss::AbandonedSuccessor { successor: epoch };
    assert_eq!(refused(&next, following(0)).await, [loss]);
    let options = Options {
        allow_loss: true,
        ..following(0)
    };
    let report = recover(&next, options).await.unwrap();
    assert_eq!(
        stream_summaries(&report),
        [("a", 0, 5, vec![]), ("b", 0, 1, vec![])]
    );
    assert_serves(&next, &["0", "1", "2", "3", "later"]).await;

    // A trial that runs later than production is questioned too, until the administrator decides.
    sleep(Duration::from_secs(60)).await;
    let mut writer = backup.start(&[]).await;
    writer.append("a", &["trial"]).await;
    archived(&writer, &backup.store).await;
    let loss = Loss::ContinuedAncestor { ancestor: 0, epoch };
    assert_eq!(
        refused(&with_copy_of_store(&backup), TAKE_OVER).await,
        [loss]
    );
    discard(&mut writer, 0).await.unwrap();
    writer.stop().await;
    assert_eq!(plan(&backup, TAKE_OVER).await.unwrap().losses, []);
}
