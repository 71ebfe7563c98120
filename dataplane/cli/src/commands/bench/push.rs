//! `pyramid bench push`: runs a pusher and an application in this process.
//!
//! The load is open-loop: each record is appended at its scheduled time, whether or not earlier
//! ones are acknowledged, and latency is measured from that time. A stalled Writer therefore delays
//! every record that was due.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::park_timeout;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use pyramid_client::{AppendSession, append};
use pyramid_protocol::pb::v1::consumer_server::{Consumer, ConsumerServer};
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::pb::v1::{self as pb, PushRequest, PushResponse};
use pyramid_protocol::{Batch, Records};
use pyramid_runtime::net::{self, TcpAccept};
use pyramid_runtime::size;
use serde_json::json;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::harness::{BenchResult, LatencySummary, TempStream, value};
use crate::connection::{ChunkArgs, WriterTarget};
use crate::output::{ProgressIndicator, pluralize};

/// The maximum number of unacknowledged appends. Further records wait, which adds to their latency.
const IN_FLIGHT_MAX: usize = 4096;
/// The benchmark fails if the application receives nothing for this long.
const PUSH_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid bench push --seconds 2               # 1000 records per second
  pyramid bench push --rate 5000 --record-bytes 200 --seconds 2 --output json

Records are appended one at a time on a fixed schedule. Two latencies are reported, both measured
from the scheduled time: until the Writer acknowledges the record, and until the application
receives it. Both follow the sync to disk, and either can come first. The pusher and the application
run inside this process.")]
pub(super) struct Args {
    /// Number of records per second.
    #[arg(long, default_value_t = 1000, value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,

    /// Duration of the benchmark in seconds.
    #[arg(long, default_value_t = 10, value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..=3600))]
    seconds: u32,

    /// Size of each record value in bytes.
    #[arg(long, default_value_t = 1024, value_name = "SIZE",
        value_parser = size::within(1..=1 << 19))]
    record_bytes: u64,

    #[command(flatten)]
    chunks: ChunkArgs,
}

pub(super) async fn run(
    args: Args,
    target: &WriterTarget,
    temp: &mut TempStream,
) -> anyhow::Result<BenchResult> {
    let Args {
        rate,
        seconds,
        record_bytes,
        chunks,
    } = args;
    let count = u64::from(rate) * u64::from(seconds);
    temp.subscribe().await?;
    let (application, mut reached) = BenchApplication::new();
    let accept = TcpAccept::bind("127.0.0.1:0".parse()?).await?;
    let config = target.pusher(temp.stream.to_string(), accept.local_address()?, chunks);
    let service = ConsumerServer::new(application.clone());
    let stop = CancellationToken::new();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let server = net::server().add_service(service);
        server
            .serve_with_incoming(net::incoming(accept))
            .await
            .context("serve the application")
    });
    let (ready, _) = oneshot::channel();
    let run = pyramid_pusher::run(config, ready, stop.clone());
    tasks.spawn(async move { run.await.context("run the pusher") });

    // The measurement starts once the pusher has queried the application's position.
    let measured = async {
        wait_for(&mut reached, 0).await?;
        let progress = ProgressIndicator::records(count);
        let schedule = AppendSchedule {
            start: Instant::now(),
            rate,
            count,
        };
        let acknowledged = append_all(
            target,
            temp,
            schedule,
            usize::try_from(record_bytes)?,
            &progress,
        )
        .await?;
        wait_for(&mut reached, count).await?;
        anyhow::Ok((schedule, acknowledged))
    };
    let (schedule, acknowledged) = tokio::select! {
        measured = measured => measured?,
        Some(exited) = tasks.join_next() => {
            exited??;
            bail!("the pusher stopped unexpectedly");
        }
    };
    stop.cancel();
    let pushed = application.latencies(schedule);
    let latency =
        |times| LatencySummary::from_samples(times).context("no latency samples were recorded");
    let acknowledged = latency(acknowledged)?;
    let pushed = latency(pushed)?;
    let text = format!(
        "{} of {record_bytes} B, {rate} per second\nacknowledged: {acknowledged}\n\
         pushed:       {pushed}",
        pluralize(count, "record")
    );
    let json = json!({
        "record_count": count,
        "record_bytes": record_bytes,
        "records_per_second": rate,
        "acknowledged_ms": acknowledged.to_json(),
        "pushed_ms": pushed.to_json(),
    });
    Ok(BenchResult { text, json })
}

/// The times at which the records are due.
#[derive(Clone, Copy)]
struct AppendSchedule {
    start: Instant,
    /// The number of records per second.
    rate: u32,
    count: u64,
}

impl AppendSchedule {
    fn due_time(self, record: u64) -> Instant {
        self.start + Duration::from_secs(record) / self.rate
    }

    /// Emits the due time of each record when it arrives. This uses a dedicated thread, because
    /// tokio timers only have millisecond resolution.
    fn start(self) -> mpsc::Receiver<Instant> {
        let (sender, due) = mpsc::channel(IN_FLIGHT_MAX);
        std::thread::spawn(move || {
            for time in (0..self.count).map(|record| self.due_time(record)) {
                while let Some(wait) = time.checked_duration_since(Instant::now()) {
                    park_timeout(wait);
                }
                if sender.blocking_send(time).is_err() {
                    return;
                }
            }
        });
        due
    }
}

/// Appends each record when it is due. Returns the latencies of the acknowledgements.
async fn append_all(
    target: &WriterTarget,
    temp: &TempStream,
    schedule: AppendSchedule,
    record_bytes: usize,
    progress: &ProgressIndicator,
) -> anyhow::Result<Vec<Duration>> {
    let record = pb::Record {
        value: value(record_bytes).into(),
        ..pb::Record::default()
    };
    let request = pb::AppendRequest {
        stream: temp.stream.to_string(),
        records: Records::encode(&[record])?.bytes().clone(),
        ..pb::AppendRequest::default()
    };
    let options = append::Options {
        in_flight_max: IN_FLIGHT_MAX,
        ..append::Options::default()
    };
    let session = AppendSession::new(target.client().await?, options);
    let mut times = Vec::new();
    let mut pending = FuturesUnordered::new();
    let mut due = schedule.start();
    loop {
        tokio::select! {
            biased;
            Some((response, elapsed)) = pending.next() => {
                let response: append::AppendResult = response;
                response.map_err(|refusal| anyhow!("append refused: {}", refusal.message))?;
                times.push(elapsed);
                progress.add(1);
            }
            Some(due) = due.recv(), if pending.len() < IN_FLIGHT_MAX => {
                let append = session.append(request.clone()).await;
                pending.push(async move { (append.await, due.elapsed()) });
            }
            else => return Ok(times),
        }
    }
}

/// Waits until the application has reached an offset.
async fn wait_for(reached: &mut watch::Receiver<Option<u64>>, offset: u64) -> anyhow::Result<()> {
    while reached
        .borrow_and_update()
        .is_none_or(|reached| reached < offset)
    {
        let changed = timeout(PUSH_TIMEOUT, reached.changed()).await;
        let changed = changed.with_context(|| {
            let received = reached.borrow().unwrap_or(0);
            format!(
                "no push arrived for {} s after receiving {received} of {offset} records; check \
                 the Writer's log",
                PUSH_TIMEOUT.as_secs()
            )
        });
        changed?.context("the application stopped")?;
    }
    Ok(())
}

/// An application that tracks its position and records when each record arrived.
#[derive(Clone)]
struct BenchApplication {
    state: Arc<Mutex<ApplicationState>>,
    reached: watch::Sender<Option<u64>>,
}

#[derive(Default)]
struct ApplicationState {
    positions: BTreeMap<String, pb::Position>,
    /// The arrival times, indexed by offset.
    times: Vec<Instant>,
}

impl BenchApplication {
    /// Returns the application and a receiver of its offset, which is `None` before the first push.
    fn new() -> (Self, watch::Receiver<Option<u64>>) {
        let (reached, receiver) = watch::channel(None);
        (
            Self {
                state: Arc::default(),
                reached,
            },
            receiver,
        )
    }

    /// Returns the time from each record's due time to its arrival.
    fn latencies(&self, schedule: AppendSchedule) -> Vec<Duration> {
        let state = self.state.lock();
        let times = (0..).zip(&state.times);
        times
            .map(|(record, time)| time.duration_since(schedule.due_time(record)))
            .collect()
    }
}

impl ApplicationState {
    fn push(&mut self, push: PushRequest, now: Instant) -> anyhow::Result<PushResult> {
        let stored = self.positions.get(&push.cursor).copied();
        if stored != push.base {
            return Ok(PushResult::WrongOffset(pb::WrongOffset { stored }));
        }
        for batch in push.batches {
            let records = usize::try_from(Batch::decode(batch)?.record_count)?;
            self.times.resize(self.times.len() + records, now);
        }
        self.positions.extend(push.positions);
        Ok(PushResult::Accepted(pb::Accepted { next: push.next }))
    }
}

#[tonic::async_trait]
impl Consumer for BenchApplication {
    async fn push(&self, request: Request<PushRequest>) -> Result<Response<PushResponse>, Status> {
        let now = Instant::now();
        let mut state = self.state.lock();
        let result = state.push(request.into_inner(), now);
        let result = result.map_err(|error| Status::internal(format!("{error:#}")))?;
        self.reached.send_replace(
            state
                .positions
                .values()
                .map(|position| position.offset)
                .min(),
        );
        Ok(Response::new(PushResponse {
            result: Some(result),
        }))
    }
}
