//! The checks that send one push at a time.

use std::time::Duration;

use anyhow::Context;
use pyramid_protocol::json::{JsonPush, VERSION, VERSION_HEADER};
use pyramid_protocol::limits::{NAME_BYTES_MAX, SHARDS_MAX, STREAM_NAME_BYTES_MAX};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Position, Shard, ShardCount};
use pyramid_pusher::application::Target;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::probe::{CheckResult, Failure, Probe, Reply, TestStream, Verdict, mismatch, position};

/// The size of a pusher's first push of records. Later ones are larger.
const LARGE_PUSH_RECORDS: u64 = 256;

/// The site of the web page that forges pushes.
const FOREIGN_HOST: &str = "attacker.example";

pub(super) async fn first_push(probe: &mut Probe) -> CheckResult {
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

pub(super) async fn records(probe: &mut Probe) -> CheckResult {
    let mut stream = probe.started_stream(1).await?;
    probe.advance(&mut stream, LARGE_PUSH_RECORDS).await?;
    probe.expect_position(&stream).await?;
    Ok(Verdict::Pass)
}

/// Pushes `count` records from `offset` to an application that has accepted four.
pub(super) async fn refused(probe: &mut Probe, what: &str, offset: u64, count: u64) -> CheckResult {
    let stream = probe.started_stream(4).await?;
    let push = probe.records(&stream, position(offset), count)?;
    probe.expect_refusal(what, &push, &stream).await?;
    Ok(Verdict::Pass)
}

pub(super) async fn stale_and_gap(probe: &mut Probe) -> CheckResult {
    refused(probe, "offset 1 after 0 to 3", 1, 1).await?;
    refused(probe, "a check of an old position", 1, 0).await?;
    refused(probe, "offset 5 after 0 to 3", 5, 1).await
}

pub(super) async fn epoch(probe: &mut Probe) -> CheckResult {
    let mut stream = probe.started_stream(1).await?;
    // An epoch has 53 bits, and the low 32 are the same here.
    let recovered = pb::Position {
        epoch: stream.at.epoch + (1 << 52),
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

pub(super) async fn skip(probe: &mut Probe) -> CheckResult {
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

pub(super) async fn two_streams(probe: &mut Probe) -> CheckResult {
    for stream in [
        probe.started_stream(0).await?,
        probe.started_stream(0).await?,
    ] {
        probe.expect_position(&stream).await?;
    }
    Ok(Verdict::Pass)
}

pub(super) async fn two_subscriptions(probe: &mut Probe) -> CheckResult {
    let mut stream = probe.started_stream(0).await?;
    stream.subscription.push_str("-2");
    probe
        .start("the first push of another subscription", &stream)
        .await?;
    Ok(Verdict::Pass)
}

pub(super) async fn case(probe: &mut Probe) -> CheckResult {
    let stream = probe.new_stream();
    for suffix in ["-orders", "-Orders"] {
        let mut variant = stream.clone();
        variant.name.push_str(suffix);
        probe
            .start(&format!("the first push of {}", variant.name), &variant)
            .await?;
    }
    Ok(Verdict::Pass)
}

/// Stores two cursors that differ only at their ends, because a database may truncate silently.
pub(super) async fn long_cursors(probe: &mut Probe) -> CheckResult {
    let pad = |name: &mut String, bytes: usize| {
        name.push_str(&"x".repeat(bytes.saturating_sub(name.len())));
    };
    let mut stream = probe.new_stream();
    pad(&mut stream.subscription, NAME_BYTES_MAX);
    pad(&mut stream.name, STREAM_NAME_BYTES_MAX);
    for count in [SHARDS_MAX / 2, SHARDS_MAX] {
        let shard = stream.with_shard(Shard::new(10, count).context("name a shard")?);
        let what = format!(
            "the first push of a cursor of {} bytes",
            shard.cursor().len()
        );
        probe.start(&what, &shard).await?;
        probe.expect_position(&shard).await?;
    }
    Ok(Verdict::Pass)
}

/// Queries the second instance twice, because it may cache the first result.
pub(super) async fn two_instances(probe: &mut Probe, has_second: bool) -> CheckResult {
    let what = "a query of the second instance";
    let mut stream = probe.started_stream(0).await?;
    let query = probe.query(&stream);
    for _ in 0..2 {
        probe
            .advance(&mut stream, 1)
            .await
            .map_err(Failure::unprepared)?;
        let expected = Reply::WrongOffset(Some(stream.at));
        let reply = probe
            .send_to(&probe.second_client, what, &query, |_| false)
            .await?;
        if reply != expected {
            return Err(mismatch(what, expected, reply));
        }
    }
    probe.has_shared_database = has_second;
    Ok(Verdict::Pass)
}

pub(super) async fn large_offsets(probe: &mut Probe) -> CheckResult {
    let mut stream = probe.started_stream(0).await?;
    move_to(
        probe,
        "a move to offset 2^40",
        &mut stream,
        position(1 << 40),
    )
    .await
}

pub(super) async fn unknown_shard(probe: &mut Probe) -> CheckResult {
    let stream = probe.started_stream(1).await?;
    let shard = stream.with_shard(Shard::new(0, 2).context("name a shard")?);
    probe.expect_stored(&shard, None).await?;
    Ok(Verdict::Pass)
}

/// A split that the application has accepted.
pub(super) struct Split {
    push: pb::PushRequest,
    marker: pb::Position,
    pub(super) shards: Vec<TestStream>,
}

/// Splits `parent` for a stream of `count` shards, and checks the positions of the new shards.
pub(super) async fn split(
    probe: &Probe,
    parent: &TestStream,
    count: u32,
) -> Result<Split, Failure> {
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
    // This waits for a commit that follows the response. Another rule checks the marker.
    let check = probe.empty(parent, Some(parent.at), parent.at);
    probe.send("a position check after a split", &check).await?;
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
pub(super) async fn move_apart(
    probe: &mut Probe,
    shards: &mut [TestStream],
) -> Result<(), Failure> {
    for shard in shards {
        let end = 1000 * u64::from(shard.shard.index() + 1);
        let moved = probe
            .deliver("a push past the records of other shards", shard, &[], end)
            .await;
        moved.map_err(Failure::unprepared)?;
    }
    Ok(())
}

pub(super) async fn splits(probe: &mut Probe) -> CheckResult {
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

pub(super) async fn marker(probe: &mut Probe) -> CheckResult {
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

pub(super) async fn gaps(probe: &mut Probe) -> CheckResult {
    let mut stream = probe.started_stream(1).await?;
    probe
        .deliver("records between erased ones", &mut stream, &[2, 4], 6)
        .await?;
    probe.expect_position(&stream).await?;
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
/// allows. The pushes have no ticket; `docs/concepts/security.md` says when a page can send one.
pub(super) async fn web_page(probe: &mut Probe, target: &Target) -> CheckResult {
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
        let mut push = probe.records(&stream, stream.at, 1)?;
        // Without a timeout, a handler could fail for the wrong reason.
        push.timeout_ms = i32::try_from(probe.timeout.as_millis())
            .unwrap_or(i32::MAX)
            .unsigned_abs();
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
