//! The checks that send several pushes at the same time.

use std::time::Duration;

use futures::future::join_all;
use pyramid_protocol::limits::SHARDS_MAX;
use pyramid_protocol::pb::v1 as pb;
use pyramid_pusher::application::Error;

use super::probe::{
    CheckResult, ERRORS_MAX, Failure, Probe, RIVALS, TestStream, Verdict, position,
};
use super::sequences::{move_apart, split};
use crate::output::print_notice;

/// The number of times that each race is run.
const ROUNDS: usize = 40;

/// The size of a racing push. More records keep a transaction open for longer.
const RACE_RECORDS: u64 = 8;

/// How long overlapping queries that fail are repeated in search of a proof.
const OVERLAP_SEARCH_TIME: Duration = Duration::from_secs(20);

/// Sends pushes with the same base, of which at most one may be accepted. Returns the position with
/// which that push was accepted.
async fn race(
    probe: &Probe,
    what: &str,
    pushes: &[pb::PushRequest],
) -> Result<Option<pb::Position>, Failure> {
    let results = probe.send_concurrently(pushes).await;
    let accepted: Vec<_> = pushes
        .iter()
        .zip(results)
        .filter_map(|(push, at)| Some((push, at?)))
        .collect();
    if accepted.len() > 1 {
        return Err(Failure::Broken(format!(
            "{} {what} were accepted",
            accepted.len()
        )));
    }
    let Some(&(push, at)) = accepted.first() else {
        return Ok(None);
    };
    let what = format!("one of several {what}");
    probe.confirm(&what, push, at).await?;
    Ok(Some(at))
}

/// Moves `stream` past a racing push. Unless its whole effect is `confirmed`, the push is repeated.
async fn complete(
    probe: &mut Probe,
    stream: &mut TestStream,
    push: &pb::PushRequest,
    confirmed: Option<pb::Position>,
) -> Result<(), Failure> {
    let Some(end) = confirmed.filter(|it| push.next == Some(*it)) else {
        return probe.settle(stream, push).await;
    };
    probe.record_outcome(stream, push, end);
    Ok(())
}

/// Sends queries to one instance at once. They only read, so no database aborts them. But PostgreSQL
/// ends the session if two of them share a transaction.
pub(super) async fn concurrent_queries(probe: &mut Probe) -> CheckResult {
    let stream = probe.started_stream(0).await?;
    let query = probe.query(&stream);
    let mut failed_rounds = 0;
    for _ in 0..ROUNDS {
        let calls = (0..RIVALS).map(|_| probe.client.push(query.clone(), probe.timeout));
        match join_all(calls).await.into_iter().find_map(Result::err) {
            None => {}
            Some(Error::Timeout { .. }) => return Err(probe.timed_out()),
            Some(error @ Error::Unreachable { .. }) => return Err(Failure::Died(error)),
            Some(_) if failed_rounds < ERRORS_MAX => failed_rounds += 1,
            Some(error) => {
                let what = format!("{RIVALS} queries of the position at once");
                return Err(Failure::Broken(format!("{what}: {error}")));
            }
        }
    }
    Ok(Verdict::Pass)
}

/// Sends more queries at once than a usual pool has connections, and as many as a Pod can have shards.
pub(super) async fn exhausted_pool(probe: &mut Probe) -> CheckResult {
    if !probe.client.uses_tickets() {
        return Ok(Verdict::NotApplicable);
    }
    let stream = probe.new_stream();
    let query = probe.query(&stream);
    let count = SHARDS_MAX as usize;
    let client = &probe.client;
    let probing = client.probe_overlapping(&query, count, probe.timeout, OVERLAP_SEARCH_TIME);
    match probing.await {
        Ok(()) => {}
        Err(error @ Error::MixedConnections) => return Err(Failure::Broken(error.to_string())),
        Err(error) => print_notice(&format!(
            "warning: the handler fails if {count} pushes overlap, which is harmless only if it \
             limits its pushes or connections on purpose: {error}"
        )),
    }
    Ok(Verdict::Pass)
}

pub(super) async fn same_base(probe: &mut Probe) -> CheckResult {
    let mut stream = probe.started_stream(0).await?;
    for _ in 0..ROUNDS {
        let records = probe.records(&stream, stream.at, RACE_RECORDS)?;
        race_copies(probe, &mut stream, &records).await?;
        // A unique key on the records hides a missing lock, but not in a push without records.
        let empty = step(probe, &stream);
        race_copies(probe, &mut stream, &empty).await?;
    }
    Ok(Verdict::Pass)
}

async fn race_copies(
    probe: &mut Probe,
    stream: &mut TestStream,
    push: &pb::PushRequest,
) -> Result<(), Failure> {
    let copies = vec![push.clone(); RIVALS as usize];
    let confirmed = race(probe, "copies of one push", &copies).await?;
    complete(probe, stream, push, confirmed).await
}

/// Returns a push without records that advances the position by one.
fn step(probe: &Probe, stream: &TestStream) -> pb::PushRequest {
    probe.empty(stream, Some(stream.at), position(stream.at.offset + 1))
}

/// Races first pushes to different offsets, as from Pods that start at the end of a growing stream.
pub(super) async fn first_pushes(probe: &mut Probe) -> CheckResult {
    // These transactions are the shortest, so they overlap least often.
    for _ in 0..2 * ROUNDS {
        let stream = probe.new_stream();
        let pushes: Vec<_> = (0..RIVALS)
            .map(|offset| probe.empty(&stream, None, position(offset.into())))
            .collect();
        race(probe, "first pushes of one cursor", &pushes).await?;
    }
    Ok(Verdict::Pass)
}

/// Pushes no records, so that a lost update of the application's data does not fail this rule.
pub(super) async fn shard_positions(probe: &mut Probe) -> CheckResult {
    parallel_shards(probe, |probe, shard| Ok(step(probe, shard))).await
}

/// Pushes single records, so that the transactions do not deadlock. The count shows a lost update.
pub(super) async fn shard_updates(probe: &mut Probe) -> CheckResult {
    parallel_shards(probe, |probe, shard| probe.records(shard, shard.at, 1)).await
}

async fn parallel_shards(
    probe: &mut Probe,
    next_push: fn(&mut Probe, &TestStream) -> Result<pb::PushRequest, Failure>,
) -> CheckResult {
    let stream = probe.started_stream(0).await?;
    let mut shards = split(probe, &stream, RIVALS)
        .await
        .map_err(Failure::unprepared)?
        .shards;
    move_apart(probe, &mut shards).await?;
    for shard in &mut shards {
        probe.advance(shard, 1).await.map_err(Failure::unprepared)?;
    }
    for _ in 0..ROUNDS {
        let mut pushes = Vec::new();
        for shard in &shards {
            pushes.push(next_push(probe, shard)?);
        }
        let results = probe.send_concurrently(&pushes).await;
        for ((shard, push), accepted) in shards.iter_mut().zip(&pushes).zip(results) {
            if let Some(at) = accepted {
                probe.confirm("a push of one shard", push, at).await?;
            }
            complete(probe, shard, push, accepted).await?;
        }
    }
    Ok(Verdict::Pass)
}
