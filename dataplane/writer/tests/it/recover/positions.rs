//! Tests that acknowledged positions go back together with their records, or are known to be lost.

use pyramid_protocol::pb::v1::Reason;

use super::{
    DEFAULT, FLAGS, FROM_CHUNKS, LONG_WINDOW_FLAGS, TASKS, archived, recover, replacement_machine,
};
use crate::machine::Machine;
use crate::positions::{get, replay, store, subscribe};

#[tokio::test(start_paused = true)]
async fn position_goes_back_together_with_its_records() {
    let (mut lost, mut writer) = Machine::with_stream_a(TASKS, &LONG_WINDOW_FLAGS).await;
    subscribe(&mut writer).await;
    writer.append("a", &["0", "1"]).await;
    let kept = writer.position("a", 1).await;
    let end = writer.position("a", 3).await;
    store(&writer.calls, None, kept).await.unwrap();
    archived(&writer, &lost.store).await;
    writer.append("a", &["lost"]).await;
    store(&writer.calls, Some(kept), end).await.unwrap();
    lost.kill(writer).await;
    let machine = replacement_machine(&lost);
    recover(&machine, DEFAULT).await.unwrap();

    let writer = machine.start(&FLAGS).await;
    let current = writer.position("a", 1).await;
    let found = get(&writer.calls).await.unwrap();
    assert_eq!(found.position, Some(current));
    let written = found.written_epochs.iter();
    let written: Vec<_> = written.map(|it| (it.epoch, it.base_offset)).collect();
    assert_eq!(written, [(0, 0), (current.epoch, 2)]);
    let refused = replay(&writer.calls, end).await.unwrap_err();
    assert_eq!(refused.reason(), Reason::EpochChanged);
    assert_eq!(replay(&writer.calls, kept).await, Ok(0));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn stream_rebuilt_from_chunks_needs_a_replay() {
    let (mut lost, mut writer) = Machine::with_stream_a(TASKS, &FLAGS).await;
    writer.ship("a", "0").await;
    archived(&writer, &lost.store).await;
    lost.kill(writer).await;
    let machine = replacement_machine(&lost);
    recover(&machine, FROM_CHUNKS).await.unwrap();

    let mut writer = machine.start(&FLAGS).await;
    subscribe(&mut writer).await;
    let refused = get(&writer.calls).await.unwrap_err();
    assert_eq!(refused.reason(), Reason::CursorsLost);
    assert_eq!(crate::lag::stats(&writer).await.lag_records, None);
    let from = writer.position("a", 0).await;
    assert_eq!(replay(&writer.calls, from).await, Ok(1));
    assert_eq!(get(&writer.calls).await.unwrap().position, Some(from));
    writer.stop().await;
}
