//! Tests that cursors go back together with their records, or are known to be lost.

use pyramid_protocol::pb::v1::change_cursors_request::Change;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{self as pb, Reason};
use pyramid_writer::task::Task::{Archiver, Shipper};

use super::archive::{LONG_INTERVAL, is_in_archive};
use super::{
    DEFAULT, FLAGS, FROM_CHUNKS, LONG_WINDOW_FLAGS, TASKS, archive, archived,
    keep_only_newest_snapshot, recover, replacement_machine, snapshot, values,
};
use crate::harness::{Writer, append, wait_until};
use crate::machine::Machine;

/// Appends to the stream `a`, and moves its cursor `c`.
async fn append_with_cursor(
    writer: &mut Writer,
    records: &[&str],
    base: &str,
    next: &str,
) -> Result<pb::Appended, pb::Refusal> {
    let name = "c".to_owned();
    let base = base.to_owned();
    let next = next.to_owned();
    let cursor = Some(pb::CursorUpdate {
        name,
        base,
        next,
        ..Default::default()
    });
    let mut request = pb::AppendRequest {
        stream: "a".to_owned(),
        cursor,
        ..Default::default()
    };
    if !records.is_empty() {
        request.records = append("a", records).records;
    }
    writer.session().await.append(request).await
}

/// Starts a Writer, and asserts that the stream `a` has these records and this value of `c`.
async fn assert_recovered(machine: &Machine, records: &[&str], value: &str) {
    let mut writer = machine.start(&FLAGS).await;
    assert_eq!(writer.values("a", 0).await, values(records));
    let refusal = append_with_cursor(&mut writer, &["again"], "", "1")
        .await
        .unwrap_err();
    assert_eq!(
        refusal.detail,
        Some(Detail::CursorValue(value.to_owned())),
        "{refusal:?}"
    );
    append_with_cursor(&mut writer, &["new"], value, "new")
        .await
        .unwrap();
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn cursor_goes_back_together_with_its_records() {
    let (mut lost, mut writer) = Machine::with_stream_a(TASKS, &LONG_WINDOW_FLAGS).await;
    append_with_cursor(&mut writer, &["0"], "", "1")
        .await
        .unwrap();
    snapshot(&writer, &lost.store).await;
    append_with_cursor(&mut writer, &["1"], "1", "2")
        .await
        .unwrap();
    archived(&writer, &lost.store).await;
    append_with_cursor(&mut writer, &["2"], "2", "3")
        .await
        .unwrap();
    append_with_cursor(&mut writer, &[], "3", "4")
        .await
        .unwrap();
    archived(&writer, &lost.store).await;
    append_with_cursor(&mut writer, &["lost"], "4", "5")
        .await
        .unwrap();
    lost.kill(writer).await;

    recover(&replacement_machine(&lost), DEFAULT).await.unwrap();
    // The second recovery has only the snapshot of the first.
    keep_only_newest_snapshot(&lost.store);
    let machine = replacement_machine(&lost);
    recover(&machine, DEFAULT).await.unwrap();
    assert_recovered(&machine, &["0", "1", "2"], "4").await;
}

#[tokio::test(start_paused = true)]
async fn archive_keeps_the_cursor_of_omitted_records() {
    let (machine, mut writer) = Machine::with_stream_a(&[Archiver, Shipper], &LONG_INTERVAL).await;
    wait_until("the first round", async || {
        !archive(&machine.store).is_empty()
    })
    .await;
    append_with_cursor(&mut writer, &["in a chunk"], "", "1")
        .await
        .unwrap();
    // The replay must refuse this append too, although it lacks the records.
    append_with_cursor(&mut writer, &["refused"], "", "2")
        .await
        .unwrap_err();
    writer.seal("a").await;
    writer.stop().await;
    assert!(!is_in_archive(&machine, "in a chunk"));
    let next = replacement_machine(&machine);
    recover(&next, DEFAULT).await.unwrap();
    assert_recovered(&next, &["in a chunk"], "1").await;
}

#[tokio::test(start_paused = true)]
async fn stream_rebuilt_from_chunks_refuses_new_cursors() {
    let (mut lost, mut writer) = Machine::with_stream_a(TASKS, &FLAGS).await;
    append_with_cursor(&mut writer, &["0"], "", "1")
        .await
        .unwrap();
    writer.seal("a").await;
    archived(&writer, &lost.store).await;
    lost.kill(writer).await;
    recover(&replacement_machine(&lost), FROM_CHUNKS)
        .await
        .unwrap();
    // A later recovery keeps the mark.
    let machine = replacement_machine(&lost);
    recover(&machine, DEFAULT).await.unwrap();

    let mut writer = machine.start(&FLAGS).await;
    let info = writer.info("a").await;
    assert_eq!((info.cursor_count, info.has_lost_cursors), (0, true));
    let refusal = append_with_cursor(&mut writer, &["0"], "", "1")
        .await
        .unwrap_err();
    assert_eq!(refusal.reason(), Reason::CursorsLost);
    assert!(
        refusal.message.contains("`pyramid stream cursor set a "),
        "{refusal:?}"
    );
    let change = Some(Change::AllowNew(true));
    let request = pb::ChangeCursorsRequest {
        stream: "a".to_owned(),
        change,
    };
    writer.calls.change_cursors(request).await.unwrap();
    append_with_cursor(&mut writer, &["1"], "", "2")
        .await
        .unwrap();
    assert_eq!(writer.values("a", 0).await, values(&["0", "1"]));
    writer.stop().await;
}
