//! Tests that recoveries and exports keep erased records erased, or warn.

use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Batch, Offset, Records, StoredBatch};
use pyramid_runtime::SystemEntropy;
use pyramid_storage::ObjectKey;
use pyramid_storage::chunk::{self, ChunkIdentity, DIGEST_START, ErasureOrigin};
use pyramid_writer::recover::{Error, Options, RecoveryReport, VerifyOptions};
use pyramid_writer::task::Task::{Archiver, Compactor, Shipper};
use tokio::time::sleep;

use super::abandoned::salvage;
use super::end::{lose_new_chunk, open_export, plan, plan_until};
use super::{
    ALLOW_LOSS, FROM_CHUNKS, LONG_WINDOW_FLAGS, TAKE_OVER, TASKS, all_chunks, archive, archived,
    assert_serves, open, recover, replacement_machine, snapshot, source, state, stream,
    with_copy_of_store,
};
use crate::erase::erase_keys;
use crate::eraser::erase;
use crate::harness::{Writer, wait_until};
use crate::machine::Machine;
use crate::store::names;

/// Archives a record for each key, with that key as its value. Returns their time.
async fn append_keys(machine: &Machine, writer: &mut Writer, keys: &[&'static str]) -> u64 {
    let records = keys.iter().map(|&key| pb::Record {
        key: key.into(),
        value: key.into(),
        ..pb::Record::default()
    });
    let records: Vec<_> = records.collect();
    let request = Records::encode(&records).unwrap().request("a");
    let appended = writer.session().await.append(request).await.unwrap();
    archived(writer, &machine.store).await;
    appended.append_time_ms
}

/// Returns a Writer without an eraser that has shipped `ann` and `bob`, and a time at which it was idle.
async fn with_ann_and_bob() -> (Machine, Writer, u64) {
    let (machine, mut writer) = Machine::with_stream_a(&[Archiver, Shipper], &[]).await;
    let time_ms = append_keys(&machine, &mut writer, &["ann", "bob"]).await;
    writer.seal("a").await;
    sleep(Duration::from_secs(20)).await;
    (machine, writer, time_ms + 15_000)
}

/// Returns a stopped Writer that has erased `ann` from its chunk, the original, and the new chunk.
async fn with_rewritten_chunk() -> (Machine, [ObjectKey; 2]) {
    let (mut machine, writer, _) = with_ann_and_bob().await;
    erase_keys(&writer, &["ann"]).await;
    writer.stop().await;
    machine.tasks = &[Archiver, Shipper, Compactor];
    let mut config = machine.dir.config(&[]);
    config.chunks.recovery_window = Duration::from_secs(10);
    let writer = machine.start_with(config, |_| {}).await;
    wait_until("the scan", async || {
        sleep(Duration::from_secs(2)).await;
        let recovery = open(&machine, Arc::clone(&machine.store) as _, TAKE_OVER).await;
        recovery.unwrap().state().scrub_index().is_some()
    })
    .await;
    writer.stop().await;
    let chunks = all_chunks(&machine.store).try_into().unwrap();
    (machine, chunks)
}

fn warns(report: &RecoveryReport) -> bool {
    report.warnings.iter().any(|it| it.concerns_erasures)
}

/// Returns the exported values, with `-` for an erased record, and then `!` for a warning.
async fn exported(machine: &Machine, options: Options) -> String {
    exported_until(machine, options, None).await
}

async fn exported_until(machine: &Machine, options: Options, until_ms: Option<u64>) -> String {
    let recovery = open_export(machine, "a", options, until_ms).await.unwrap();
    let mut found = Vec::new();
    let visit = |batch: &Batch| {
        for (_, record) in batch.iter().map(Result::unwrap) {
            let mark = if record.erased { "-" } else { "" };
            found.push(format!("{mark}{}", String::from_utf8_lossy(&record.value)));
        }
        Ok::<_, Error>(())
    };
    Box::pin(recovery.export("a", visit)).await.unwrap();
    found.extend(warns(recovery.report()).then(|| "!".to_owned()));
    found.join(" ")
}

#[tokio::test(start_paused = true)]
async fn earlier_end_keeps_an_erasure_and_spares_the_new_history() {
    let (mut lost, mut writer, idle_ms) = with_ann_and_bob().await;
    lose_new_chunk(&lost, &mut writer).await;
    append_keys(&lost, &mut writer, &["ann", "eve"]).await;
    erase_keys(&writer, &["ann"]).await;
    lost.kill(writer).await;
    assert_eq!(exported(&lost, TAKE_OVER).await, "- bob - eve");
    assert_eq!(
        exported_until(&lost, TAKE_OVER, Some(idle_ms)).await,
        "- bob"
    );

    let mut machine = replacement_machine(&lost);
    let report = recover(&machine, TAKE_OVER).await.unwrap();
    assert!(
        report.erased_streams.contains("a") && !warns(&report),
        "{report:?}"
    );
    assert_eq!(salvage(&machine, "a", 0, 2).await.unwrap(), ["2=", "3=eve"]);
    let mut writer = machine.start(&[]).await;
    append_keys(&machine, &mut writer, &["ann"]).await;
    machine.kill(writer).await;

    let machine = replacement_machine(&machine);
    assert!(!warns(&recover(&machine, TAKE_OVER).await.unwrap()));
    assert_serves(&machine, &["", "bob", "ann"]).await;
}

#[tokio::test(start_paused = true)]
async fn gap_warns_and_an_export_applies_the_erasures_after_it() {
    let (mut machine, mut writer, _) = with_ann_and_bob().await;
    writer.put_stream("other").await;
    archived(&writer, &machine.store).await;
    let gap = archive(&machine.store).pop().unwrap();
    append_keys(&machine, &mut writer, &["ann", "eve"]).await;
    erase_keys(&writer, &["ann"]).await;
    append_keys(&machine, &mut writer, &["ann"]).await;
    machine.kill(writer).await;
    machine.store.lose(&gap);
    assert_eq!(exported(&machine, ALLOW_LOSS).await, "- bob - eve ann !");
    let report = plan(&machine, ALLOW_LOSS).await.unwrap();
    let earlier = plan_until(&machine, report.time_ms - 1).await.unwrap();
    assert!(warns(&report) && warns(&earlier));
}

#[tokio::test(start_paused = true)]
async fn erasure_of_another_history_is_only_reported() {
    let (mut east, writer, _) = with_ann_and_bob().await;
    let west = with_copy_of_store(&east);
    recover(&west, TAKE_OVER).await.unwrap();
    assert_eq!(exported(&west, TAKE_OVER).await, "ann bob");
    erase_keys(&writer, &["ann"]).await;
    east.kill(writer).await;
    let late = archive(&east.store);
    for (key, bytes) in east.store.objects() {
        if late.contains(&key) {
            west.store.tamper(&key, bytes);
        }
    }
    assert_eq!(exported(&west, TAKE_OVER).await, "ann bob !");
}

#[tokio::test(start_paused = true)]
async fn rebuild_from_chunks_uses_the_log_or_the_rewritten_chunk() {
    let (lost, [_, rewritten]) = Box::pin(with_rewritten_chunk()).await;
    for missing in [vec![rewritten], archive(&lost.store)] {
        let machine = with_copy_of_store(&lost);
        missing.iter().for_each(|key| machine.store.lose(key));
        assert_eq!(exported(&machine, FROM_CHUNKS).await, "- bob !");
        let report = recover(&machine, FROM_CHUNKS).await.unwrap();
        let id = stream(&report, "a").stream_id;
        assert!(state(&machine).stream(id).unwrap().erasures.is_some());
        assert_serves(&machine, &["", "bob"]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn repair_from_the_original_repeats_the_erasure() {
    let (lost, [_, rewritten]) = Box::pin(with_rewritten_chunk()).await;
    for is_lost in [false, true] {
        let machine = with_copy_of_store(&lost);
        if is_lost {
            machine.store.lose(&rewritten);
        }
        assert_eq!(exported(&machine, TAKE_OVER).await, "- bob");
        let store = Arc::clone(&machine.store);
        let recovery = open(&machine, store as _, TAKE_OVER).await.unwrap();
        let verified = recovery.verify(VerifyOptions::default()).await;
        assert_eq!(verified.unwrap().findings.len(), usize::from(is_lost));
        let report = recover(&machine, TAKE_OVER).await.unwrap();
        let state = state(&machine);
        let recovered = state.stream(stream(&report, "a").stream_id).unwrap();
        assert_eq!(recovered.has_hidden_records(&(0..2)), is_lost);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_stream_with_erasures_accepts_a_rewritten_chunk() {
    let (machine, [original, _]) = Box::pin(with_rewritten_chunk()).await;
    machine.store.lose(&original);
    // The log is cut back until it does not have the erasure.
    loop {
        let store = Arc::clone(&machine.store);
        let recovery = open(&machine, store as _, ALLOW_LOSS).await.unwrap();
        let state = recovery.state();
        let has_erasures = state.streams().any(|it| it.erasures.is_some());
        let found = exported(&machine, ALLOW_LOSS).await;
        assert_eq!(found.starts_with("- bob"), has_erasures, "{found}");
        if !has_erasures {
            break;
        }
        machine.store.lose(&archive(&machine.store).pop().unwrap());
    }
}

/// Lets `from` erase one more key, if any, and copies only its rewritten chunk to the store of `to`.
async fn copy_rewritten_chunk(from: &mut Machine, key: Option<&str>, to: &Machine) {
    from.tasks = &[Archiver, Shipper, Compactor];
    let writer = from.start(&[]).await;
    if let Some(key) = key {
        erase_keys(&writer, &[key]).await;
    }
    wait_until("the rewrite", async || all_chunks(&from.store).len() > 1).await;
    from.kill(writer).await;
    let chunks = all_chunks(&from.store);
    for (key, bytes) in from.store.objects() {
        if chunks.contains(&key) {
            to.store.tamper(&key, bytes);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn chunk_that_a_trial_has_rewritten_is_never_taken() {
    let (mut real, writer, _) = with_ann_and_bob().await;
    erase_keys(&writer, &["zoe"]).await;
    real.kill(writer).await;
    let [original] = all_chunks(&real.store).try_into().unwrap();
    let mut trial = with_copy_of_store(&real);
    recover(&trial, TAKE_OVER).await.unwrap();
    Box::pin(copy_rewritten_chunk(&mut trial, Some("ann"), &real)).await;
    assert_eq!(exported(&real, FROM_CHUNKS).await, "ann bob !");

    real.store.lose(&original);
    assert_eq!(exported(&real, TAKE_OVER).await, "ann bob");
    archive(&real.store)
        .iter()
        .for_each(|key| real.store.lose(key));
    let salvaged = salvage(&real, "a", 0, 0).await;
    assert!(salvaged.is_err(), "{salvaged:?}");
}

#[tokio::test(start_paused = true)]
async fn ancestors_rewrite_counts_only_for_a_shared_erasure() {
    for (is_shared, expected) in [(true, "- bob !"), (false, "ann bob !")] {
        let (mut east, writer, _) = with_ann_and_bob().await;
        erase_keys(&writer, &[if is_shared { "ann" } else { "zoe" }]).await;
        east.kill(writer).await;
        let [original] = all_chunks(&east.store).try_into().unwrap();
        let west = with_copy_of_store(&east);
        recover(&west, TAKE_OVER).await.unwrap();
        let late = (!is_shared).then_some("ann");
        Box::pin(copy_rewritten_chunk(&mut east, late, &west)).await;
        if is_shared {
            west.store.lose(&original);
        }
        assert_eq!(exported(&west, FROM_CHUNKS).await, expected);
    }
}

/// Returns a machine whose only chunk is one with erasures that claims the digests of the lost one,
/// but has other records.
async fn with_forged_chunk(lost: &Machine, epoch: u64) -> Machine {
    let machine = with_copy_of_store(lost);
    let recovery = open(lost, Arc::clone(&lost.store) as _, TAKE_OVER)
        .await
        .unwrap();
    let stream = recovery.state().streams().next().unwrap();
    let keks = source(lost, Arc::clone(&lost.store) as _).keks;
    let key = keks.unwrap(&stream.wrapped_key).unwrap();
    let names = names();
    let identity = ChunkIdentity {
        names: &names,
        epoch,
        stream_id: stream.id,
        intent: 1,
        generation: 0,
        stream_key: &key,
        digest_before: DIGEST_START,
    };
    let records = Records::from_values(["ann", "forged"]).unwrap();
    let batches = [StoredBatch::from(Batch::new(
        Offset::START,
        stream.last_time_ms,
        &records,
    ))];
    let digest = chunk::ContentDigest::new(stream.last_digest);
    let plain = chunk::encrypt_with_digest(&identity, &batches, digest, &SystemEntropy).unwrap();
    let object = (plain.chunk_ref(), plain.bytes());
    let select = |batch: &Batch| batch.erase(|it| it.offset == Offset::START);
    let at = (1, ErasureOrigin { epoch: 0, index: 1 });
    let forged = chunk::erase(&names, stream.id, at, &key, object, select, &SystemEntropy);
    let forged = forged.unwrap().unwrap();
    for key in all_chunks(&machine.store) {
        machine.store.lose(&key);
    }
    let key = names.chunk_of(stream.id, forged.chunk_ref());
    machine.store.tamper(&key, forged.bytes().clone());
    machine
}

#[tokio::test(start_paused = true)]
async fn chunk_with_erasures_replaces_only_one_of_its_origin() {
    let (mut lost, writer, _) = with_ann_and_bob().await;
    erase_keys(&writer, &["ann"]).await;
    lost.kill(writer).await;
    // Without a replacement, the records come from the archive.
    for (epoch, expected) in [(0, "- forged"), (1, "- bob")] {
        let machine = Box::pin(with_forged_chunk(&lost, epoch)).await;
        assert_eq!(exported(&machine, TAKE_OVER).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn rebuild_from_chunks_spares_an_abandoned_tail() {
    let (mut lost, mut writer, _) = with_ann_and_bob().await;
    lose_new_chunk(&lost, &mut writer).await;
    append_keys(&lost, &mut writer, &["eve"]).await;
    writer.seal("a").await;
    archived(&writer, &lost.store).await;
    lost.kill(writer).await;
    let mut machine = replacement_machine(&lost);
    recover(&machine, TAKE_OVER).await.unwrap();
    let mut writer = machine.start(&[]).await;
    // This chunk gives the rebuilt State the new epoch, although `a` has only chunks of the old one.
    writer.put_stream("other").await;
    writer.ship("other", "0").await;
    append_keys(&machine, &mut writer, &["zoe"]).await;
    erase(&writer, &[], &[1, 2]).await;
    machine.kill(writer).await;
    let from_chunks = Options {
        allow_loss: true,
        ..FROM_CHUNKS
    };
    assert_eq!(exported(&machine, TAKE_OVER).await, "ann - -");
    assert_eq!(exported(&machine, from_chunks).await, "ann - eve !");
}

#[tokio::test(start_paused = true)]
async fn erasure_in_a_gap_is_adopted_from_a_later_snapshot() {
    let (mut lost, mut writer) = Machine::with_stream_a(TASKS, &LONG_WINDOW_FLAGS).await;
    append_keys(&lost, &mut writer, &["ann", "bob"]).await;
    writer.seal("a").await;
    archived(&writer, &lost.store).await;
    let kept_count = archive(&lost.store).len();
    // The snapshot needs the archive for this record, so no recovery can start from it.
    writer.append("a", &["unshipped"]).await;
    erase_keys(&writer, &["ann"]).await;
    snapshot(&writer, &lost.store).await;
    lost.kill(writer).await;
    for key in &archive(&lost.store)[kept_count..] {
        lost.store.lose(key);
    }
    let machine = replacement_machine(&lost);
    let report = recover(&machine, ALLOW_LOSS).await.unwrap();
    assert!(
        report.erased_streams.contains("a") && warns(&report),
        "{report:?}"
    );
    assert_serves(&machine, &["", "bob"]).await;
}

#[tokio::test(start_paused = true)]
async fn deletion_in_another_history_hides_no_erasure() {
    let (mut east, mut writer) = Machine::with_stream_a(TASKS, &LONG_WINDOW_FLAGS).await;
    append_keys(&east, &mut writer, &["ann", "bob"]).await;
    let west = with_copy_of_store(&east);
    recover(&west, TAKE_OVER).await.unwrap();
    erase_keys(&writer, &["ann"]).await;
    writer.delete_stream("a").await;
    // A snapshot needs an entry after the checkpoints with which the deletion scrubs the log.
    sleep(Duration::from_secs(5)).await;
    writer.put_stream("b").await;
    snapshot(&writer, &east.store).await;
    east.kill(writer).await;
    for (key, bytes) in east.store.objects() {
        if names().parse_snapshot(&key).is_some() {
            west.store.tamper(&key, bytes);
        }
    }
    assert_eq!(exported(&west, ALLOW_LOSS).await, "ann bob !");
}
