//! The checks that push deletion events, if the samples have any.
//!
//! A deletion may raise the count, lower it, or leave it. So the other checks push none, and these
//! compare the count only with itself.

use pyramid_protocol::Shard;
use pyramid_protocol::pb::v1 as pb;

use super::faults::send_faulty;
use super::probe::{CheckResult, Failure, Probe, RejectedSample, TestStream, Verdict, position};
use super::samples::DeletedRecord;
use super::sequences::split;
use super::setup::Setup;

const DELETIONS_PER_PUSH: usize = 64;

/// Pushes the user's deletion events, and then deletes a record in the whole stream and in each shard.
pub(super) async fn accepted(probe: &mut Probe) -> CheckResult {
    if !probe.samples.has_deletions() {
        return Ok(Verdict::NotApplicable);
    }
    let mut stream = probe.started_stream(0).await?;
    for deletions in probe.samples.deletions().chunks(DELETIONS_PER_PUSH) {
        deliver(probe, "deletion events", &mut stream, deletions).await?;
    }
    delete_in_one_push(probe, &mut stream).await?;
    let split = split(probe, &stream, 2).await;
    let mut shards = split.map_err(Failure::unprepared)?.shards;
    let first_offset = stream.at.offset;
    for shard in &mut shards {
        // Two shards never receive the same offset.
        let end = first_offset + 10 * u64::from(shard.shard.index());
        let moved = probe
            .deliver("a push without records", shard, &[], end)
            .await;
        moved.map_err(Failure::unprepared)?;
        delete_in_one_push(probe, shard).await?;
    }
    Ok(Verdict::Pass)
}

/// Deletes a key, creates it again, and creates another one. Each record first gets its own push.
/// The same sequence with new keys must then have the same effect in one push.
pub(super) async fn effects(probe: &mut Probe, setup: &Setup) -> CheckResult {
    if !probe.samples.has_deletions() {
        return Ok(Verdict::NotApplicable);
    }
    let mut stream = probe.started_stream(0).await?;
    // An earlier deletion may have removed all data, which would hide that the next one does so too.
    create_key(probe, &mut stream).await?;

    let counted = setup.count().await?;
    let DeletedRecord { record, deletion } = create_key(probe, &mut stream).await?;
    let of_record = setup.count_since(counted).await?;
    refused_deletion(probe, setup, &mut stream, &deletion).await?;
    // Only a new key has no other data, and starts from the same state in each trial.
    if probe.samples.repeats_keys() || of_record != Some(1) {
        return Ok(Verdict::Pass);
    }
    let of_pair = setup.count_since(counted).await?;
    if let Some(change @ ..0) = of_pair {
        return Err(Failure::Broken(format!(
            "a record with a new key raised --count-command by 1, but its deletion event lowered \
             it by {}",
            1 - change
        )));
    }

    // The copy violates a unique key if the application keeps the data of a deleted key.
    let at = stream.at;
    let copy = probe.push_of(&stream, at, &[(at.offset, record)], at.offset + 1)?;
    send_faulty(probe, "a record of a deleted key", &mut stream, copy).await?;
    let accepts_copy = stream.at != at;
    create_key(probe, &mut stream).await?;
    let of_sequence = setup.count_since(counted).await?;

    let DeletedRecord { record, deletion } = probe.samples.deleted_record(Shard::WHOLE)?;
    let what = "a record and its deletion event";
    let pair = [record, deletion];
    expect_same_effect(probe, setup, what, &mut stream, &pair, of_pair).await?;

    let DeletedRecord { record, deletion } = probe.samples.deleted_record(Shard::WHOLE)?;
    let other = probe.samples.deleted_record(Shard::WHOLE)?.record;
    let (what, sequence) = if accepts_copy {
        let what = "a record, its deletion event, the record again and a record of another key";
        (what, vec![record.clone(), deletion, record, other])
    } else {
        let what = "a record, its deletion event and a record of another key";
        (what, vec![record, deletion, other])
    };
    expect_same_effect(probe, setup, what, &mut stream, &sequence, of_sequence).await?;
    Ok(Verdict::Pass)
}

/// Delivers a record with a key, and returns it with its deletion event.
async fn create_key(probe: &mut Probe, stream: &mut TestStream) -> Result<DeletedRecord, Failure> {
    let created = probe.samples.deleted_record(stream.shard)?;
    let records = std::slice::from_ref(&created.record);
    let delivered = probe.deliver_next("a record", stream, records).await;
    delivered.map_err(Failure::unprepared)?;
    Ok(created)
}

/// Delivers records in one push, which must change the count as separate pushes did.
async fn expect_same_effect(
    probe: &mut Probe,
    setup: &Setup,
    what: &str,
    stream: &mut TestStream,
    records: &[pb::Record],
    in_separate_pushes: Option<i128>,
) -> Result<(), Failure> {
    let counted = setup.count().await?;
    deliver(probe, what, stream, records).await?;
    match setup.count_since(counted).await?.zip(in_separate_pushes) {
        Some((one, separate)) if one != separate => Err(Failure::Broken(format!(
            "{what} changed --count-command by {one} in one push, but by {separate} in separate \
             pushes"
        ))),
        Some(_) | None => Ok(()),
    }
}

/// Sends a deletion event in pushes that must have no effect, and then delivers it.
async fn refused_deletion(
    probe: &mut Probe,
    setup: &Setup,
    stream: &mut TestStream,
    deletion: &pb::Record,
) -> Result<(), Failure> {
    let counted = setup.count().await?;
    let expect_no_effect = async |what: &str| match setup.count_since(counted).await? {
        None | Some(0) => Ok(()),
        Some(change) => Err(Failure::Broken(format!(
            "{what} was refused, but changed --count-command by {change}"
        ))),
    };
    let what = "a stale push with a deletion event";
    let stale = probe.push_of(stream, position(0), &[(0, deletion.clone())], 1)?;
    probe.expect_refusal(what, &stale, stream).await?;
    expect_no_effect(what).await?;
    if let Some(bad) = &setup.bad_record {
        let at = stream.at;
        let bad = probe.samples.with_value(bad);
        let records = [(at.offset, deletion.clone()), (at.offset + 1, bad)];
        let push = probe.push_of(stream, at, &records, at.offset + 2)?;
        send_faulty(probe, "a deletion event and --bad-record", stream, push).await?;
        if stream.at.offset > at.offset + 1 {
            // The count now includes the bad record, so it cannot be compared.
            let advice = "the application accepted --bad-record; pass another value";
            return Err(Failure::Unchecked(advice.to_owned()));
        }
        if stream.at != at {
            // The application has accepted the push up to the bad record.
            return Ok(());
        }
        expect_no_effect("a push with a deletion event and --bad-record").await?;
    }
    let delivered = deliver(
        probe,
        "a deletion event",
        stream,
        std::slice::from_ref(deletion),
    );
    delivered.await.map_err(Failure::unprepared)
}

async fn delete_in_one_push(probe: &mut Probe, stream: &mut TestStream) -> Result<(), Failure> {
    let DeletedRecord { record, deletion } = probe.samples.deleted_record(stream.shard)?;
    let what = "a record and its deletion event";
    deliver(probe, what, stream, &[record, deletion]).await
}

/// Delivers records that include a deletion event, whose rejection violates the rule.
async fn deliver(
    probe: &mut Probe,
    what: &str,
    stream: &mut TestStream,
    records: &[pb::Record],
) -> Result<(), Failure> {
    probe.has_pushed_deletions = true;
    let delivered = probe.deliver_next(what, stream, records).await;
    delivered.map_err(|failure| match failure {
        Failure::Fatal(error) => match error.downcast() {
            Ok(RejectedSample(reason)) => Failure::Broken(format!("{what}: rejected: {reason}")),
            Err(error) => Failure::Fatal(error),
        },
        Failure::Broken(_) | Failure::Unprepared(_) | Failure::Died(_) | Failure::Unchecked(_) => {
            failure
        }
    })
}
