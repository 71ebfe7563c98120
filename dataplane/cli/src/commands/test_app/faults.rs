//! The checks that interrupt a push halfway, after which all or none of it must be stored.

use std::cell::Cell;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, anyhow};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_pusher::application::Error;
use tokio::time::{Instant, sleep};

use super::probe::{
    CheckResult, Failure, Probe, Reply, TestStream, Verdict, moved_by_refusal, position,
};
use super::setup::{Setup, shell};

/// The length of a cursor that exceeds MySQL's limit for a key, which is 3,072 bytes.
const OVERSIZED_CURSOR_BYTES: usize = 4_096;

/// The sizes of the pushes during which the position is watched.
const WATCHED_PUSH_RECORDS: [u64; 3] = [256, 1_024, 4_096];

/// A larger push is watched only if the last one took less than the timeout divided by this.
const WATCH_TIMEOUT_DIVISOR: u32 = 16;

/// The pause between two queries, in which the watched push can take the lock.
const WATCH_INTERVAL: Duration = Duration::from_millis(2);

/// Pushes are cancelled after these times, which cover the duration of a usual transaction.
const CANCEL_AFTER_MS: [u64; 12] = [1, 1, 2, 2, 3, 4, 6, 8, 12, 20, 30, 50];

const CANCELLED_PUSH_RECORDS: u64 = 64;

/// Looks for a missing transaction, whether the handler writes its positions last or first.
pub(super) async fn atomicity(probe: &mut Probe, setup: &Setup) -> CheckResult {
    unstorable_position(probe).await?;
    for records in WATCHED_PUSH_RECORDS {
        let started = Instant::now();
        watch_push(probe, setup, records).await?;
        if started.elapsed() > probe.timeout / WATCH_TIMEOUT_DIVISOR {
            break;
        }
    }
    Ok(Verdict::Pass)
}

/// Makes the statement that stores `positions` fail, which must undo all earlier ones. PostgreSQL
/// refuses the NUL in the added name, and MySQL its length. Other databases may accept the push.
async fn unstorable_position(probe: &mut Probe) -> Result<(), Failure> {
    let mut stream = probe.started_stream(0).await?;
    let mut push = probe.records(&stream, stream.at, 1)?;
    let name = format!("{:x<OVERSIZED_CURSOR_BYTES$}\0", push.cursor);
    push.positions.insert(name, stream.at);
    let what = "a position that the database cannot store";
    send_faulty(probe, what, &mut stream, push).await?;
    Ok(())
}

/// Sends a push that may fail in any way, and checks that the position moves only if it is accepted.
pub(super) async fn send_faulty(
    probe: &mut Probe,
    fault: &str,
    stream: &mut TestStream,
    push: pb::PushRequest,
) -> Result<Option<PushResult>, Failure> {
    let what = format!("a push with {fault}");
    let result = match probe.client.push(push.clone(), probe.timeout).await {
        Ok(response) => response.result,
        Err(Error::Timeout { .. }) => return Err(probe.timed_out()),
        Err(_) => None,
    };
    if let Some(PushResult::Accepted(pb::Accepted { next: Some(next) })) = &result {
        probe.confirm(&what, &push, *next).await?;
        probe.record_accepted(stream, *next);
        return Ok(result);
    }
    // Unlike a query, this check waits for a commit that follows the response.
    let check = probe.empty(stream, Some(stream.at), stream.at);
    let asked = format!("a position check after {what}");
    // The application may have crashed, and be restarted by a supervisor.
    let is_restarting = |error: &Error| !matches!(error, Error::Failed { .. });
    let reply = probe
        .send_to(&probe.client, &asked, &check, is_restarting)
        .await?;
    match reply {
        Reply::Accepted(_) => Ok(result),
        Reply::WrongOffset(stored) => Err(moved_by_refusal(&what, stored)),
    }
}

/// Queries the position during a push. As soon as it has moved, its records must be counted.
async fn watch_push(probe: &mut Probe, setup: &Setup, records: u64) -> Result<(), Failure> {
    let mut stream = probe.started_stream(0).await?;
    let push = probe.records(&stream, stream.at, records)?;
    let counted_before = setup.count().await?;
    let has_ended = Cell::new(false);
    let pushing = async {
        // The push may exceed the application's limit on the size of a request.
        let response = probe.client.push(push.clone(), probe.timeout).await;
        has_ended.set(true);
        response.ok().and_then(|it| it.result)
    };
    let watching = async {
        let stored = wait_for_move(probe, &stream, &has_ended).await;
        match setup.count_since(counted_before).await? {
            Some(applied) if applied < i128::from(stored) => Err(Failure::Broken(format!(
                "the position had advanced by {stored}, but --count-command only by {applied}"
            ))),
            Some(_) | None => Ok(()),
        }
    };
    let (result, watched) = tokio::join!(pushing, watching);
    watched?;
    let what = format!("a push of {records} records");
    if let Some(PushResult::Accepted(pb::Accepted { next: Some(next) })) = &result {
        probe.confirm(&what, &push, *next).await?;
    }
    // If the push is still under way, either it or this one is refused.
    let fence = probe.empty(&stream, Some(stream.at), position(records));
    if let Reply::WrongOffset(Some(stored)) = probe.send("a push without records", &fence).await? {
        if matches!(
            result,
            Some(PushResult::NotReady(_) | PushResult::Rejected(_))
        ) {
            return Err(moved_by_refusal(&what, Some(stored)));
        }
        probe.record_accepted(&mut stream, stored);
    }
    Ok(())
}

/// Returns the stored offset once it has moved, or the old one if the push ends without moving it.
async fn wait_for_move(probe: &Probe, stream: &TestStream, has_ended: &Cell<bool>) -> u64 {
    let mut is_last = false;
    while !is_last {
        sleep(WATCH_INTERVAL).await;
        is_last = has_ended.get();
        let response = probe
            .second_client
            .push(probe.query(stream), probe.timeout)
            .await;
        if let Ok(Some(PushResult::WrongOffset(refusal))) = response.map(|it| it.result)
            && let Some(stored) = refusal.stored
            && stored != stream.at
        {
            return stored.offset;
        }
    }
    stream.at.offset
}

/// Pushes the bad record alone, as the pusher does in the end, then after a sample, and then between two.
pub(super) async fn rejection(probe: &mut Probe, setup: &Setup) -> CheckResult {
    if setup.never_rejects {
        return Ok(Verdict::NotApplicable);
    }
    let Some(bad) = setup.bad_record.as_deref() else {
        let advice =
            "pass --bad-record and --count-command, or --never-rejects if no record is bad";
        return Ok(Verdict::NotChecked(advice.to_owned()));
    };
    let bad = probe.samples.with_value(bad);
    let mut stream = probe.started_stream(1).await?;
    let counted_before = setup.count().await?;
    if passes_bad_record(probe, &mut stream, &bad, 0, 0).await? {
        // Only this count shows what has become of the record, because no sample can offset it.
        if setup.count_since(counted_before).await? < Some(1) {
            let detail = "the application accepted --bad-record, but --count-command did not count \
                          it, so the record was dropped";
            return Err(Failure::Broken(detail.to_owned()));
        }
        let advice = "the application applied --bad-record; pass another value, or --never-rejects";
        return Ok(Verdict::NotChecked(advice.to_owned()));
    }
    for samples_after in [0, 1] {
        if passes_bad_record(probe, &mut stream, &bad, 1, samples_after).await? {
            let detail = "the application refused --bad-record alone, but accepted it among others";
            return Err(Failure::Broken(detail.to_owned()));
        }
    }
    Ok(Verdict::Pass)
}

/// Pushes the bad record with up to one sample on each side, and returns whether the application has
/// moved past it.
async fn passes_bad_record(
    probe: &mut Probe,
    stream: &mut TestStream,
    bad: &pb::Record,
    samples_before: u8,
    samples_after: u8,
) -> Result<bool, Failure> {
    let bad_offset = stream.at.offset + u64::from(samples_before);
    let end = bad_offset + 1 + u64::from(samples_after);
    let offsets = (stream.at.offset..end).filter(|offset| *offset != bad_offset);
    let mut records = probe.samples_at(stream, offsets)?;
    records.insert(samples_before.into(), (bad_offset, bad.clone()));
    let push = probe.push_of(stream, stream.at, &records, end);
    let push = push.context("encode --bad-record")?;
    let result = send_faulty(probe, "--bad-record", stream, push).await?;
    if let Some(PushResult::Rejected(pb::Rejected { offset, .. })) = result
        && offset != bad_offset
    {
        return Err(Failure::Broken(format!(
            "offset {offset} was rejected instead of {bad_offset}"
        )));
    }
    if stream.at.offset > bad_offset {
        return Ok(true);
    }
    // This commits anything that the handler has left in an open transaction.
    probe.advance(stream, 1).await?;
    Ok(false)
}

/// Pushes a sample again at the next offset, which violates any unique key on the records. The
/// application may apply, ignore or refuse it.
pub(super) async fn duplicate(probe: &mut Probe, setup: &Setup) -> CheckResult {
    let mut stream = probe.started_stream(1).await?;
    let counted_before = setup.count().await?;
    let accepted_before = probe.accepted_records;
    probe.samples.repeat();
    let push = probe.records(&stream, stream.at, 1)?;
    send_faulty(probe, "a copy of the last record", &mut stream, push).await?;
    if setup.count_since(counted_before).await? == Some(0) {
        probe.accepted_records = accepted_before;
    }
    probe.advance(&mut stream, 1).await?;
    Ok(Verdict::Pass)
}

/// Lets pushes time out at the second instance, and retries them at the first. The database may end
/// the transaction too, which leaves any records that were written outside of it.
pub(super) async fn cancellations(probe: &mut Probe) -> CheckResult {
    let mut stream = probe.started_stream(0).await?;
    for timeout_ms in CANCEL_AFTER_MS {
        let push = probe.records(&stream, stream.at, CANCELLED_PUSH_RECORDS)?;
        let timeout = Duration::from_millis(timeout_ms);
        drop(probe.second_client.push(push.clone(), timeout).await);
        probe.settle(&mut stream, &push).await?;
    }
    probe.expect_position(&stream).await?;
    survival(probe).await
}

pub(super) async fn survival(probe: &mut Probe) -> CheckResult {
    probe.expect_alive().await?;
    Ok(Verdict::Pass)
}

pub(super) async fn restart(probe: &mut Probe, command: Option<&str>) -> CheckResult {
    let Some(command) = command else {
        return Ok(Verdict::NotChecked("pass --restart".to_owned()));
    };
    let mut stream = probe.started_stream(2).await?;
    let push = probe.records(&stream, stream.at, 1)?;
    // The new process must not inherit this command's output, or a pipe would never close.
    let restarted = shell(command)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    let has_restarted = Cell::new(false);
    let restarted = async {
        let status = restarted.await;
        has_restarted.set(true);
        status
    };
    // The push is repeated until it fails, which shows that the command has stopped the application.
    let outage = async {
        loop {
            let is_last = has_restarted.get();
            let result = probe.client.push(push.clone(), probe.timeout).await;
            if result.is_err() || is_last {
                return result.is_err();
            }
        }
    };
    let (status, has_seen_outage) = tokio::join!(restarted, outage);
    let status = status.context("run --restart")?;
    if !status.success() {
        return Err(anyhow!("the command of --restart failed with {status}").into());
    }
    let settled = probe.settle(&mut stream, &push).await;
    settled.map_err(Failure::while_starting)?;
    probe.expect_position(&stream).await?;
    let advice = "the application kept responding; pass a --restart that kills the first target";
    Ok(if has_seen_outage {
        Verdict::Pass
    } else {
        Verdict::NotChecked(advice.to_owned())
    })
}
