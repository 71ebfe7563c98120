//! Overloads the Writer tenfold while readers and the application are stalled.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::{StreamExt, stream};
use pyramid_e2e::check::MinActivity;
use pyramid_e2e::history::Fault;
use pyramid_e2e::load::{Endpoint, PROGRESS_TIMEOUT};
use pyramid_e2e::process::{Process, log_line, wait_until};
use pyramid_e2e::{many_cores, metrics};
use pyramid_protocol::pb::v1::append_response::Result as AppendResult;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{ReadRequest, ReadResponse, Refusal, read_request};
use pyramid_protocol::{Batch, Records};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status, Streaming};

use crate::run::{SuiteConfig, TestRun, min_activity};
use crate::test_env::TestEnvOptions;

/// The load as a multiple of the Writer's in-flight limit.
const OVERLOAD_FACTOR: u64 = 10;

/// The Writer's limits. The memory is half of what the operator gives it by default.
const MEMORY_BYTES: u64 = 512 << 20;
const WAL_BYTES: u64 = 256 << 20;

/// The overload lasts until the Writer has accepted this many appends, which fill its cache and
/// half of its WAL, and has been congested.
const FLOOD_APPENDS: u64 = WAL_BYTES / 2 / APPEND_BYTES as u64;

/// The Writer is congested while more than this fraction of its in-flight limit is used.
const CONGESTED_DIVISOR: u64 = 4;

/// The number of records from well-behaved appenders that must be acknowledged during the overload.
const REGULAR_RECORDS: u64 = 100;

/// The chart's memory limit for a pusher.
const PUSHER_BYTES: u64 = 128 << 20;

/// The number of flooding connections, and also of stalled readers.
const CONNECTIONS: u64 = 40;

/// The stream that is flooded and the size of each append.
const FLOOD_STREAM: &str = "flood";
const APPEND_BYTES: usize = 256 << 10;

/// The delay before a reader retries.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The counts of the Writer's responses to the flood.
#[derive(Debug, Default)]
struct ResponseCounts {
    accepted: AtomicU64,
    refused: AtomicU64,
}

#[tokio::test(flavor = "multi_thread")]
async fn overload_stays_within_all_limits() {
    let minimum = min_activity(1, [Fault::Overload]);
    let minimum = MinActivity {
        acknowledged_records: 1_000,
        sealed_chunks: 1,
        ..minimum
    };
    let mut suite = SuiteConfig::new("overload", minimum);
    let flags = vec![
        ("--max-memory-bytes", MEMORY_BYTES.to_string()),
        ("--max-wal-bytes", WAL_BYTES.to_string()),
    ];
    suite.options = TestEnvOptions {
        flags,
        has_many_cores: true,
        ..TestEnvOptions::default()
    };
    let overload = async |run: &mut TestRun| {
        for process in [&run.env.running.writer, &run.env.running.pusher] {
            many_cores::check_threads(process.as_ref().context("a process is not running")?.id()?)?;
        }
        run.env.api.put_streams([FLOOD_STREAM]).await?;
        run.wait_for_load().await?;
        overload(run).await?;
        run.check_tasks()
    };
    suite.run_and_check(overload).await;
}

async fn overload(run: &TestRun) -> anyhow::Result<()> {
    let running = &run.env.running;
    let writer = running
        .writer
        .as_ref()
        .context("the Writer is not running")?;
    let pusher = running
        .pusher
        .as_ref()
        .context("the pusher is not running")?;
    let application = running
        .application
        .as_ref()
        .context("the application is not running")?;
    let ops = writer.value("ops")?;
    let log = run.env.data().join("wal");
    let fault = run.recorder.fault_start(Fault::Overload);

    let mut stalled = Vec::new();
    for _ in 0..CONNECTIONS {
        stalled.push(
            run.env
                .api
                .calls()?
                .read(follow_request(0))
                .await?
                .into_inner(),
        );
    }
    application.pause().await?;
    let mut peaks = ResourcePeaks::default();
    peaks.sample(ops).await?;
    let in_flight_max = peaks.get("in_flight")?.max;
    let appends = OVERLOAD_FACTOR * in_flight_max / APPEND_BYTES as u64 / CONNECTIONS;
    let mut flood = JoinSet::new();
    let responses = Arc::<ResponseCounts>::default();
    for _ in 0..CONNECTIONS {
        let endpoint = run.env.writer_endpoint();
        let responses = Arc::clone(&responses);
        flood.spawn(send_flood(endpoint, usize::try_from(appends)?, responses));
    }
    let regular = *run.load.acknowledged.borrow() + REGULAR_RECORDS;
    wait_until("the Writer is overloaded", PROGRESS_TIMEOUT, async || {
        peaks.sample(ops).await?;
        // Only anonymous memory counts, because a debug binary is far larger than a release one.
        peaks.add(
            "memory of the Writer",
            writer.memory_bytes("RssAnon")?,
            MEMORY_BYTES,
            MIB,
        );
        peaks.add(
            "memory of the pusher",
            pusher.memory_bytes("RssAnon")?,
            PUSHER_BYTES,
            MIB,
        );
        let (open, open_max) = open_files(writer)?;
        peaks.add("open files of the Writer", open, open_max, FILES);
        peaks.add("write-ahead log on disk", disk_bytes(&log)?, WAL_BYTES, MIB);
        if run.load.record_permits.available_permits() == 0 {
            // Keep the well-behaved appenders running.
            run.load.record_permits.add_permits(100);
        }
        Ok(responses.accepted.load(Ordering::Relaxed) >= FLOOD_APPENDS
            && peaks.get("in_flight")?.used > in_flight_max / CONGESTED_DIVISOR
            && *run.load.acknowledged.borrow() >= regular)
    })
    .await?;
    flood.shutdown().await;
    application.resume()?;
    log_line(&format!("overload: {responses:?}"));
    peaks.check()?;
    run.recorder.fault_confirmed(fault, Fault::Overload);

    let last = stalled.pop().context("no reader is stalled")?;
    drop(stalled);
    let flooded = run.env.api.stream(FLOOD_STREAM).await?.next_offset;
    timeout(PROGRESS_TIMEOUT, catch_up(run, last, flooded))
        .await
        .context("a stalled reader did not catch up")??;
    run.recorder.fault_end(fault, Fault::Overload);
    Ok(())
}

fn follow_request(offset: u64) -> ReadRequest {
    let start = Some(read_request::Start::Offset(offset));
    ReadRequest {
        stream: FLOOD_STREAM.to_owned(),
        start,
        follow: true,
        ..ReadRequest::default()
    }
}

/// Returns the number of open files of a process and its soft limit.
fn open_files(process: &Process) -> anyhow::Result<(u64, u64)> {
    let id = process.id()?;
    let open = std::fs::read_dir(format!("/proc/{id}/fd"))?.count();
    let limits = std::fs::read_to_string(format!("/proc/{id}/limits"))?;
    let limit = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max open files"));
    let soft_limit = limit
        .and_then(|limit| limit.split_whitespace().next())
        .context("no limit on open files")?;
    Ok((u64::try_from(open)?, soft_limit.parse()?))
}

/// Sums the file sizes in a directory. A file that is renamed during the listing counts once.
fn disk_bytes(directory: &Path) -> anyhow::Result<u64> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(directory)? {
        // A file that has been removed since the listing uses no space.
        if let Ok(file) = entry?.metadata() {
            files.insert(file.ino(), file.len());
        }
    }
    Ok(files.into_values().sum())
}

/// Sends `appends` appends without waiting, and resends all of them after the first refusal.
async fn send_flood(
    endpoint: Endpoint,
    appends: usize,
    counts: Arc<ResponseCounts>,
) -> anyhow::Result<()> {
    let request = Records::from_values([vec![7; APPEND_BYTES]])?.request(FLOOD_STREAM);
    let mut writer = WriterClient::new(endpoint.open()?);
    loop {
        // Without cancellation, the connection would keep sending the abandoned requests.
        let call = CancellationToken::new();
        let requests = stream::iter(vec![request.clone(); appends]);
        let requests = requests.take_until(call.clone().cancelled_owned());
        let _ends_with_the_call = call.drop_guard();
        let Ok(responses) = writer.append(requests).await else {
            continue;
        };
        let mut responses = responses.into_inner();
        while let Ok(Some(response)) = responses.message().await {
            if matches!(response.result, Some(AppendResult::Refused(_))) {
                counts.refused.fetch_add(1, Ordering::Relaxed);
                break;
            }
            counts.accepted.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Checks that a stalled reader receives each record once and in order, up to `end`. Like every
/// client, it resumes after a lost connection.
async fn catch_up(
    run: &TestRun,
    responses: Streaming<ReadResponse>,
    end: u64,
) -> anyhow::Result<()> {
    let mut responses = Ok(responses);
    let mut next_offset = 0;
    while let Err(error) = read_until(responses, end, &mut next_offset).await {
        let lost = error.downcast::<Status>()?;
        ensure!(
            Refusal::from_status(&lost).retry,
            "the reader was refused at {next_offset}: {lost}"
        );
        log_line(&format!(
            "the reader resumes at {next_offset}: {}",
            lost.message()
        ));
        sleep(RETRY_DELAY).await;
        responses = run
            .env
            .api
            .calls()?
            .read(follow_request(next_offset))
            .await
            .map(Response::into_inner);
    }
    Ok(())
}

/// Consumes one read call and advances `next_offset` to the next offset.
async fn read_until(
    responses: Result<Streaming<ReadResponse>, Status>,
    end: u64,
    next_offset: &mut u64,
) -> anyhow::Result<()> {
    let mut responses = responses?;
    while *next_offset < end {
        let response = responses
            .message()
            .await?
            .and_then(|response| response.item);
        let batches = match response.context("the read ended unexpectedly")? {
            Item::Batches(batches) => batches.batches,
            Item::Refused(refusal) => return Err(Status::from(refusal).into()),
            Item::Start(_) | Item::Chunk(_) | Item::CaughtUp(_) | Item::ContinueAt(_) => continue,
        };
        for batch in batches {
            let batch = Batch::decode(batch)?;
            ensure!(
                batch.base_offset.get() == *next_offset,
                "{} instead of {next_offset}",
                batch.base_offset
            );
            *next_offset += u64::from(batch.record_count);
        }
    }
    Ok(())
}

/// The divisor and the name of a display unit.
type DisplayUnit = (u64, &'static str);

const MIB: DisplayUnit = (1 << 20, "MiB");
const FILES: DisplayUnit = (1, "files");

/// The peak usage of a resource and its limit, in bytes or files.
#[derive(Clone, Copy, Debug)]
struct PeakUsage {
    used: u64,
    max: u64,
    unit: DisplayUnit,
}

/// The peak of each resource by name.
#[derive(Debug, Default)]
struct ResourcePeaks(BTreeMap<String, PeakUsage>);

impl ResourcePeaks {
    /// Samples every resource for which the Writer exports both `x_bytes` and `x_max_bytes`.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "byte counts are non-negative integers"
    )]
    async fn sample(&mut self, ops: &str) -> anyhow::Result<()> {
        let page = metrics::fetch_page(ops, "/metrics").await?;
        let values: BTreeMap<&str, u64> = metrics::parse_samples(&page)
            .map(|sample| (sample.name, sample.value as u64))
            .collect();
        for (name, max) in &values {
            let Some(name) = name.strip_suffix("_max_bytes") else {
                continue;
            };
            // A tenant's limit can fall below its usage.
            if name == "pyramid_writer_tenant" {
                continue;
            }
            let used = ["", "_used"]
                .iter()
                .find_map(|kind| values.get(format!("{name}{kind}_bytes").as_str()));
            let used = *used.with_context(|| format!("no usage metric for {name}"))?;
            self.add(name.trim_start_matches("pyramid_writer_"), used, *max, MIB);
        }
        Ok(())
    }

    fn add(&mut self, name: &str, used: u64, max: u64, unit: DisplayUnit) {
        let peak = self
            .0
            .entry(name.to_owned())
            .or_insert(PeakUsage { used, max, unit });
        peak.used = peak.used.max(used);
    }

    fn get(&self, name: &str) -> anyhow::Result<PeakUsage> {
        self.0.get(name).copied().context("unknown limit")
    }

    fn check(&self) -> anyhow::Result<()> {
        for (
            name,
            PeakUsage {
                used,
                max,
                unit: (size, unit),
            },
        ) in &self.0
        {
            log_line(&format!(
                "{name}: at most {} of {} {unit}",
                used / size,
                max / size
            ));
        }
        let above: Vec<_> = self
            .0
            .iter()
            .filter(|(_, peak)| peak.used > peak.max)
            .collect();
        ensure!(above.is_empty(), "limits exceeded: {above:?}");
        Ok(())
    }
}
