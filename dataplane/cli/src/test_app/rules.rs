//! The rules of `docs/reference/push-protocol.md`. Each one uses new streams, so that they fail
//! separately.

use std::cell::Cell;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, anyhow};
use futures::future::{LocalBoxFuture, join_all};
use pyramid_protocol::json::{JsonPush, VERSION, VERSION_HEADER};
use pyramid_protocol::limits::SHARDS_MAX;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::{Position, Shard, ShardCount};
use pyramid_pusher::application::{Error, Target};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::probe::{Failure, Probe, Reply, TestStream, position};
use super::{Args, shell};

/// The number of times that pushes of records race each other. First pushes race half as often.
const RACES: usize = 40;

/// The number of times that four shards are pushed at the same time.
const PARALLEL_ROUNDS: usize = 10;

/// The size of a pusher's first push of records. Later ones are larger.
const LARGE_PUSH_RECORDS: u64 = 256;

/// Pushes are cancelled after these times, which cover the duration of a usual transaction.
const CANCEL_AFTER_MS: [u64; 12] = [0, 0, 1, 1, 1, 2, 2, 3, 5, 8, 15, 30];

/// The site of the web page that forges pushes.
const FOREIGN_HOST: &str = "attacker.example";

/// The result of a rule that was not violated.
pub(super) enum Verdict {
    Pass,
    /// The rule may still be violated, for this reason.
    NotSeen(String),
    /// The rule does not apply to this protocol, and is not reported.
    NotApplicable,
}

type CheckResult = Result<Verdict, Failure>;

pub(super) struct Rule {
    pub(super) name: &'static str,
    pub(super) fix: &'static str,
    pub(super) check: for<'a> fn(&'a mut Probe, &'a Args) -> LocalBoxFuture<'a, CheckResult>,
}

const COMPARE: &str = "Unless the stored position equals `base`, change nothing and return the \
                       stored position. Do not compare with < or >.";
const LOCK: &str = "Compare the position inside the transaction that applies the records, and lock \
                    it: UPDATE … WHERE position = base, and INSERT … ON CONFLICT DO NOTHING for the \
                    first push.";

pub(super) const RULES: [Rule; 19] = [
    Rule {
        name: "The first push stores a position, once",
        fix: "Without `base`, store `next` only if the cursor has no position yet. With `base` and \
              no stored position, return that there is none.",
        check: |probe, _| Box::pin(first_push(probe)),
    },
    Rule {
        name: "Each stream has its own position",
        fix: "Use the push's `cursor` as the key of the position.",
        check: |probe, _| Box::pin(two_streams(probe)),
    },
    Rule {
        name: "Records are accepted",
        fix: "Apply the records, store `positions` in the same transaction, and return `next`. If \
              an id must be unique, put {i} into the samples.",
        check: |probe, _| Box::pin(records(probe)),
    },
    Rule {
        name: "A repeated push has no effect",
        fix: COMPARE,
        check: |probe, _| Box::pin(refused(probe, "the same offsets again", 0, 4)),
    },
    Rule {
        name: "An overlapping push has no effect",
        fix: COMPARE,
        check: |probe, _| Box::pin(refused(probe, "offsets 2 to 5 after 0 to 3", 2, 4)),
    },
    Rule {
        name: "A stale push or a gap has no effect",
        fix: COMPARE,
        check: |probe, _| Box::pin(stale_and_gap(probe)),
    },
    Rule {
        name: "Another epoch or stream id is another position",
        fix: "Store and compare the whole position, not only the offset.",
        check: |probe, _| Box::pin(epoch(probe)),
    },
    Rule {
        name: "A skip moves the position without records",
        fix: "Store `positions` even if the push has no records.",
        check: |probe, _| Box::pin(skip(probe)),
    },
    Rule {
        name: "Large offsets are exact",
        fix: "Use 64-bit integers for offsets, or text for the position.",
        check: |probe, _| Box::pin(large_offsets(probe)),
    },
    Rule {
        name: "Each shard has its own position",
        fix: "Use the push's `cursor` as the key of the position, and not its `stream`.",
        check: |probe, _| Box::pin(unknown_shard(probe)),
    },
    Rule {
        name: "A split stores a position for each shard",
        fix: "Store every entry of `positions`, replacing any stored one, and return `next`.",
        check: |probe, _| Box::pin(splits(probe)),
    },
    Rule {
        name: "A split marker accepts nothing",
        fix: "Store the entry of `positions` for the push's own cursor like any other, and do not \
              store `next` after it.",
        check: |probe, _| Box::pin(marker(probe)),
    },
    Rule {
        name: "A shard's records can have keys and gaps",
        fix: "Allow the field `key`, and gaps between offsets. Do not compute the position from \
              the number of records.",
        check: |probe, _| Box::pin(gaps(probe)),
    },
    Rule {
        name: "A request from a web page has no effect",
        fix: "Return 403 if the request has the header `Origin`. Browsers send it with every POST, \
              and the pusher never does.",
        check: |probe, args| Box::pin(web_page(probe, &args.target)),
    },
    Rule {
        name: "A push that fails has no effect",
        fix: "Roll back the transaction before you reject a record or return an error.",
        check: |probe, args| Box::pin(rejection(probe, args.bad_record.as_deref())),
    },
    Rule {
        name: "Of concurrent pushes, only one takes effect",
        fix: LOCK,
        check: |probe, _| Box::pin(races(probe)),
    },
    Rule {
        name: "Parallel shards keep their positions",
        fix: "Give each push its own transaction, and each cursor its own row.",
        check: |probe, _| Box::pin(parallel_shards(probe)),
    },
    Rule {
        name: "A cancelled push takes effect once or not at all",
        fix: LOCK,
        check: |probe, _| Box::pin(cancellations(probe)),
    },
    Rule {
        name: "The position survives a restart",
        fix: "Keep the position in the database, and commit before you respond.",
        check: |probe, args| Box::pin(restart(probe, args.restart.as_deref())),
    },
];

async fn first_push(probe: &mut Probe) -> CheckResult {
    let mut stream = probe.new_stream();
    let early = probe.records(&stream, position(0), 1)?;
    probe
        .expect(
            "records before any position",
            &early,
            Reply::WrongOffset(None),
        )
        .await?;
    stream.at = position(5);
    let first = probe.empty(&stream, None, stream.at);
    probe
        .expect("the first push", &first, Reply::Accepted(first.next))
        .await?;
    let again = probe.empty(&stream, None, position(0));
    probe
        .expect_refusal("the first push of a new pusher", &again, &stream)
        .await?;
    Ok(Verdict::Pass)
}

async fn records(probe: &mut Probe) -> CheckResult {
    let mut stream = probe.started_stream(1).await?;
    probe.advance(&mut stream, LARGE_PUSH_RECORDS).await?;
    probe.expect_position(&stream).await?;
    Ok(Verdict::Pass)
}

/// Pushes `count` records from `offset` to an application that has accepted four.
async fn refused(probe: &mut Probe, what: &str, offset: u64, count: u64) -> CheckResult {
    let stream = probe.started_stream(4).await?;
    let push = probe.records(&stream, position(offset), count)?;
    probe.expect_refusal(what, &push, &stream).await?;
    Ok(Verdict::Pass)
}

async fn stale_and_gap(probe: &mut Probe) -> CheckResult {
    refused(probe, "offset 1 after 0 to 3", 1, 1).await?;
    refused(probe, "a check of an old position", 1, 0).await?;
    refused(probe, "offset 5 after 0 to 3", 5, 1).await
}

async fn epoch(probe: &mut Probe) -> CheckResult {
    let mut stream = probe.started_stream(1).await?;
    let recovered = pb::Position {
        epoch: 2,
        ..stream.at
    };
    let recreated = pb::Position {
        stream_id: stream.at.stream_id - 1,
        ..stream.at
    };
    for (what, base) in [
        ("another epoch", recovered),
        ("another stream id", recreated),
    ] {
        let push = probe.records(&stream, base, 1)?;
        probe.expect_refusal(what, &push, &stream).await?;
    }
    move_to(probe, "a new epoch in `next`", &mut stream, recovered).await
}

async fn skip(probe: &mut Probe) -> CheckResult {
    let mut stream = probe.started_stream(1).await?;
    move_to(probe, "a skip of offset 1", &mut stream, position(2)).await
}

/// Moves the application with a push without records, and then pushes a record.
async fn move_to(
    probe: &mut Probe,
    what: &str,
    stream: &mut TestStream,
    to: pb::Position,
) -> CheckResult {
    let skipped = pb::Omitted {
        cause: pb::OmissionCause::Skipped.into(),
        position: Some(stream.at),
    };
    let omitted = (to.offset != stream.at.offset).then_some(skipped);
    let push = pb::PushRequest {
        omitted,
        ..probe.empty(stream, Some(stream.at), to)
    };
    probe
        .expect(what, &push, Reply::Accepted(push.next))
        .await?;
    stream.at = to;
    probe.advance(stream, 1).await?;
    probe.expect_position(stream).await?;
    Ok(Verdict::Pass)
}

async fn two_streams(probe: &mut Probe) -> CheckResult {
    for stream in [
        probe.started_stream(0).await?,
        probe.started_stream(0).await?,
    ] {
        probe.expect_position(&stream).await?;
    }
    Ok(Verdict::Pass)
}

async fn large_offsets(probe: &mut Probe) -> CheckResult {
    let mut stream = probe.started_stream(0).await?;
    move_to(
        probe,
        "a move to offset 2^40",
        &mut stream,
        position(1 << 40),
    )
    .await
}

async fn unknown_shard(probe: &mut Probe) -> CheckResult {
    let stream = probe.started_stream(1).await?;
    let shard = stream.with_shard(Shard::new(0, 2).context("name a shard")?);
    probe.expect_stored(&shard, None).await?;
    Ok(Verdict::Pass)
}

/// A split that the application has accepted.
struct Split {
    push: pb::PushRequest,
    marker: pb::Position,
    shards: Vec<TestStream>,
}

/// Splits `parent` for a stream of `count` shards, and checks the positions of the new shards.
async fn split(probe: &Probe, parent: &TestStream, count: u32) -> Result<Split, Failure> {
    let count = ShardCount::new(count).context("count the shards")?;
    let at = Position::try_from(parent.at).context("build a split marker")?;
    let marker = pb::Position::from(count.split_marker(at));
    let shards: Vec<_> = parent
        .shard
        .split(count)
        .map(|it| parent.with_shard(it))
        .collect();
    let mut push = probe.empty(parent, Some(parent.at), parent.at);
    push.positions.insert(parent.cursor(), marker);
    push.positions
        .extend(shards.iter().map(|shard| (shard.cursor(), shard.at)));
    probe
        .expect("a split", &push, Reply::Accepted(push.next))
        .await?;
    for shard in &shards {
        probe.expect_stored(shard, Some(shard.at)).await?;
    }
    Ok(Split {
        push,
        marker,
        shards,
    })
}

/// Moves the shards far apart, because two of them never receive the same offset.
async fn move_apart(probe: &mut Probe, shards: &mut [TestStream]) -> Result<(), Failure> {
    for shard in shards {
        let end = 1000 * u64::from(shard.shard.index() + 1);
        let moved = probe
            .deliver("a push past the records of other shards", shard, &[], end)
            .await;
        moved.map_err(Failure::unprepared)?;
    }
    Ok(())
}

async fn splits(probe: &mut Probe) -> CheckResult {
    let stream = probe.started_stream(1).await?;
    // Such a position remains if a replay has deleted only that of the whole stream.
    let shard = stream.with_shard(Shard::new(0, 2).context("name a shard")?);
    let old = probe.empty(&shard, None, position(9));
    let stored = probe
        .expect("a shard's first position", &old, Reply::Accepted(old.next))
        .await;
    stored.map_err(Failure::unprepared)?;
    for half in split(probe, &stream, 2).await?.shards {
        split(probe, &half, SHARDS_MAX).await?;
    }
    Ok(Verdict::Pass)
}

async fn marker(probe: &mut Probe) -> CheckResult {
    let stream = probe.started_stream(1).await?;
    let Split {
        push: repeated,
        marker,
        mut shards,
    } = split(probe, &stream, 2)
        .await
        .map_err(Failure::unprepared)?;
    probe.expect_stored(&stream, Some(marker)).await?;
    move_apart(probe, &mut shards).await?;
    for shard in &mut shards {
        probe.advance(shard, 1).await?;
    }
    for (what, push) in [
        (
            "records after a split",
            probe.records(&stream, stream.at, 1)?,
        ),
        (
            "a first push after a split",
            probe.empty(&stream, None, position(0)),
        ),
        ("the same split again", repeated),
    ] {
        probe
            .expect(what, &push, Reply::WrongOffset(Some(marker)))
            .await?;
    }
    for shard in &shards {
        probe.expect_position(shard).await?;
    }
    Ok(Verdict::Pass)
}

async fn gaps(probe: &mut Probe) -> CheckResult {
    let stream = probe.started_stream(1).await?;
    let Split { marker, shards, .. } = split(probe, &stream, 2)
        .await
        .map_err(Failure::unprepared)?;
    // A handler with one position per stream seems to accept the split.
    probe
        .expect_stored(&stream, Some(marker))
        .await
        .map_err(Failure::unprepared)?;
    for mut shard in shards {
        // Each record belongs to one shard.
        let offsets = [10, 11, 15].map(|offset| offset + 2 * u64::from(shard.shard.index()));
        probe
            .deliver("records with keys and gaps", &mut shard, &offsets, 20)
            .await?;
        probe.expect_position(&shard).await?;
        probe
            .deliver(
                "a push past the records of other shards",
                &mut shard,
                &[],
                30,
            )
            .await?;
        probe.expect_position(&shard).await?;
    }
    Ok(Verdict::Pass)
}

/// Posts pushes in the ways that a page can: to its own name, which it has pointed at the handler,
/// and to the handler's address, with a type that needs no preflight or as a lax CORS policy
/// allows.
async fn web_page(probe: &mut Probe, target: &Target) -> CheckResult {
    // Browsers cannot speak gRPC.
    let Some(path) = &target.http_path else {
        return Ok(Verdict::NotApplicable);
    };
    let address = target.address.as_str();
    let own_host = format!(
        "{FOREIGN_HOST}:{}",
        address.rsplit(':').next().unwrap_or_default()
    );
    let any_headers = format!("Content-Type: application/json\r\n{VERSION_HEADER}: {VERSION}\r\n");
    for (what, host, headers) in [
        (
            "to a foreign host name",
            own_host.as_str(),
            any_headers.as_str(),
        ),
        (
            "as text/plain",
            address,
            "Content-Type: text/plain;charset=UTF-8\r\n",
        ),
        ("without a content type", address, ""),
        ("as JSON", address, any_headers.as_str()),
    ] {
        let stream = probe.started_stream(0).await?;
        let push = probe.records(&stream, stream.at, 1)?;
        let push = JsonPush::try_from(&push).context("encode a push")?;
        let body = serde_json::to_string(&push).context("encode a push")?;
        let request = format!(
            "POST {path} HTTP/1.1\r\nHost: {host}\r\nOrigin: http://{own_host}\r\n{headers}\
             Connection: close\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        send_raw(address, &request, probe.timeout).await?;
        let check = probe.empty(&stream, Some(stream.at), stream.at);
        if probe.send("a check of the position", &check).await? != Reply::Accepted(check.next) {
            return Err(Failure::Broken(format!(
                "a push that a page posted {what} was applied"
            )));
        }
    }
    Ok(Verdict::Pass)
}

/// Sends a request, and waits until the application has responded and closed the connection.
async fn send_raw(address: &str, request: &str, wait: Duration) -> anyhow::Result<()> {
    let connection = TcpStream::connect(address).await;
    let mut connection = connection.with_context(|| format!("connect to {address}"))?;
    let exchange = async {
        connection.write_all(request.as_bytes()).await?;
        connection.read_to_end(&mut Vec::new()).await
    };
    // A refusal can take any form, so only the position shows the effect.
    drop(timeout(wait, exchange).await);
    Ok(())
}

async fn rejection(probe: &mut Probe, bad: Option<&str>) -> CheckResult {
    let Some(bad) = bad else {
        return Ok(Verdict::NotSeen(
            "pass --bad-record and --count-command to check this".to_owned(),
        ));
    };
    let mut stream = probe.started_stream(1).await?;
    let has_failed = probe.push_bad(&mut stream, bad).await?;
    probe.expect_position(&stream).await?;
    let unseen = "the application accepted records of the push with --bad-record";
    Ok(if has_failed {
        Verdict::Pass
    } else {
        Verdict::NotSeen(unseen.to_owned())
    })
}

/// Sends the pushes at the same time, and fails if several are accepted. Errors are allowed,
/// because a database may abort the losers.
async fn race(probe: &Probe, what: &str, push: &pb::PushRequest) -> Result<(), Failure> {
    let calls = probe
        .rivals
        .iter()
        .map(|rival| rival.push(push.clone(), probe.timeout));
    let results = join_all(calls)
        .await
        .into_iter()
        .filter_map(|it| it.ok()?.result);
    match results
        .filter(|it| matches!(it, PushResult::Accepted(_)))
        .count()
    {
        0 | 1 => Ok(()),
        accepted => Err(Failure::Broken(format!(
            "{accepted} copies of {what} were accepted"
        ))),
    }
}

/// Repeats a push of one record whose outcome is unknown, as the pusher would.
async fn settle(
    probe: &mut Probe,
    stream: &mut TestStream,
    push: &pb::PushRequest,
) -> Result<(), Failure> {
    let what = "the retry of an interrupted push";
    match probe.send_until(what, push, |_| true).await? {
        Reply::Accepted(at) | Reply::WrongOffset(at) if at == push.next => {
            stream.at.offset += 1;
            probe.accepted_records += 1;
            Ok(())
        }
        reply @ (Reply::Accepted(_) | Reply::WrongOffset(_)) => {
            Err(probe.mismatch(what, Reply::Accepted(push.next), reply))
        }
    }
}

async fn races(probe: &mut Probe) -> CheckResult {
    let mut stream = probe.started_stream(0).await?;
    for _ in 0..RACES {
        let push = probe.records(&stream, stream.at, 1)?;
        race(probe, "one push", &push).await?;
        settle(probe, &mut stream, &push).await?;
    }
    for _ in 0..RACES / 2 {
        let stream = probe.new_stream();
        race(
            probe,
            "a first push",
            &probe.empty(&stream, None, stream.at),
        )
        .await?;
    }
    Ok(Verdict::NotSeen(format!(
        "no push was accepted twice in {} races",
        RACES + RACES / 2
    )))
}

async fn parallel_shards(probe: &mut Probe) -> CheckResult {
    let stream = probe.started_stream(0).await?;
    let mut shards = split(probe, &stream, 4)
        .await
        .map_err(Failure::unprepared)?
        .shards;
    move_apart(probe, &mut shards).await?;
    for _ in 0..PARALLEL_ROUNDS {
        let mut pushes = Vec::new();
        for shard in &shards {
            pushes.push(probe.records(shard, shard.at, 1)?);
        }
        let calls = probe.rivals.iter().zip(&pushes);
        let results = join_all(calls.map(|(it, push)| it.push(push.clone(), probe.timeout))).await;
        for ((shard, push), result) in shards.iter_mut().zip(&pushes).zip(results) {
            if matches!(
                result.map(|it| it.result),
                Ok(Some(PushResult::Accepted(_)))
            ) {
                probe.expect_stored(shard, push.next).await?;
            }
            settle(probe, shard, push).await?;
        }
    }
    Ok(Verdict::NotSeen(format!(
        "no position was lost in {PARALLEL_ROUNDS} rounds"
    )))
}

async fn cancellations(probe: &mut Probe) -> CheckResult {
    let mut stream = probe.started_stream(0).await?;
    let mut cancelled = 0;
    for (milliseconds, rival) in CANCEL_AFTER_MS
        .into_iter()
        .zip(probe.rivals.clone().iter().cycle())
    {
        let push = probe.records(&stream, stream.at, 1)?;
        let result = rival
            .push(push.clone(), Duration::from_millis(milliseconds))
            .await;
        cancelled += usize::from(matches!(result, Err(Error::Timeout { .. })));
        settle(probe, &mut stream, &push).await?;
    }
    probe.expect_position(&stream).await?;
    Ok(Verdict::NotSeen(format!(
        "no wrong position after {cancelled} cancelled pushes"
    )))
}

async fn restart(probe: &mut Probe, command: Option<&str>) -> CheckResult {
    let Some(command) = command else {
        return Ok(Verdict::NotSeen("pass --restart to check this".to_owned()));
    };
    let mut stream = probe.started_stream(2).await?;
    let push = probe.records(&stream, stream.at, 1)?;
    // The new process must not inherit this command's output, or a pipe would never close.
    let restarted = shell(command)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    let interrupted = probe.rivals.first().context("no client")?;
    let has_restarted = Cell::new(false);
    let restarted = async { (restarted.await, has_restarted.set(true)).0 };
    // The push is repeated until it fails, which shows that the command has stopped the application.
    let outage = async {
        loop {
            let is_last = has_restarted.get();
            let result = interrupted.push(push.clone(), probe.timeout).await;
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
    settle(probe, &mut stream, &push).await?;
    probe.expect_position(&stream).await?;
    let unseen = "the application never stopped responding; check the command of --restart";
    Ok(if has_seen_outage {
        Verdict::Pass
    } else {
        Verdict::NotSeen(unseen.to_owned())
    })
}
