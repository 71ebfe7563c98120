//! `pyramid bench push`: a pusher and an application of its own, in this process.
//!
//! Records are appended when their time has come, whether those before them are answered or not, and
//! each latency counts from that time. So a Writer that stops for a while delays all that was due.

use std::sync::{Arc, Mutex, PoisonError};
use std::thread::park_timeout;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use pyramid_client::{AppendSession, append};
use pyramid_protocol::net::{self, TcpAccept};
use pyramid_protocol::pb::v1::consumer_server::{Consumer, ConsumerServer};
use pyramid_protocol::pb::v1::push_response::Answer;
use pyramid_protocol::pb::v1::{self as pb, PushRequest, PushResponse};
use pyramid_protocol::{Batch, Records};
use serde_json::json;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::harness::{Latency, Measured, Scratch, value};
use crate::connection::{ChunkArgs, Target};
use crate::output::{Progress, counted};

/// Appends without an answer. What is due beyond that waits, and its latency grows.
const IN_FLIGHT_MAX: usize = 4096;
/// How long nothing may come to the application before the measurement is given up.
const PUSH_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid bench push --seconds 2               1000 records a second
  pyramid bench push --rate 5000 --record-bytes 200 --seconds 2 --output json

Records are appended one by one when their time has come, and each latency counts from that time: to
the answer, and to the call of an application behind a pusher. Both run in this command.")]
pub(super) struct Args {
    /// Records a second.
    #[arg(long, default_value_t = 1000, value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,

    /// How long.
    #[arg(long, default_value_t = 10, value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..=3600))]
    seconds: u32,

    /// Length of a record's value.
    #[arg(long, default_value_t = 1024, value_name = "BYTES",
        value_parser = clap::value_parser!(u32).range(1..=1 << 19))]
    record_bytes: u32,

    #[command(flatten)]
    chunks: ChunkArgs,
}

pub(super) async fn run(
    args: Args,
    target: &Target,
    scratch: &mut Scratch,
) -> anyhow::Result<Measured> {
    let Args { rate, seconds, record_bytes, chunks } = args;
    let count = u64::from(rate) * u64::from(seconds);
    scratch.subscribe().await?;
    let (application, mut reached) = Application::new();
    let accept = TcpAccept::bind("127.0.0.1:0".parse()?).await?;
    let config = target.pusher(scratch.stream.to_string(), accept.local_address()?, chunks);
    let service = ConsumerServer::new(application.clone());
    let stop = CancellationToken::new();
    let mut parts = JoinSet::new();
    parts.spawn(async move {
        let server = net::server().add_service(service);
        server.serve_with_incoming(net::incoming(accept)).await.context("the application")
    });
    let (ready, _) = oneshot::channel();
    let run = pyramid_sidecar::run(config, ready, stop.clone());
    parts.spawn(async move { run.await.context("the pusher") });

    // It begins when the pusher has asked where the application is.
    let measured = async {
        wait_for(&mut reached, 0).await?;
        let progress = Progress::records(count);
        let schedule = Schedule { begin: Instant::now(), rate, count };
        let acknowledged =
            append_all(target, scratch, schedule, usize::try_from(record_bytes)?, &progress)
                .await?;
        wait_for(&mut reached, count).await?;
        anyhow::Ok((schedule, acknowledged))
    };
    let (schedule, acknowledged) = tokio::select! {
        measured = measured => measured?,
        Some(ended) = parts.join_next() => {
            ended??;
            bail!("the pusher has stopped by itself");
        }
    };
    stop.cancel();
    let pushed = application.latencies(schedule);
    let latency = |times| Latency::of(times).context("nothing was measured");
    let (acknowledged, pushed) = (latency(acknowledged)?, latency(pushed)?);
    let text = format!(
        "{} of {record_bytes} B, {rate} a second\nacknowledged: {acknowledged}\n\
         pushed:       {pushed}",
        counted(count, "record")
    );
    let json = json!({
        "records": count,
        "record_bytes": record_bytes,
        "records_per_second": rate,
        "acknowledged_ms": acknowledged.to_json(),
        "pushed_ms": pushed.to_json(),
    });
    Ok(Measured { text, json })
}

/// When each record is due.
#[derive(Clone, Copy)]
struct Schedule {
    begin: Instant,
    /// Records a second.
    rate: u32,
    count: u64,
}

impl Schedule {
    fn due(self, record: u64) -> Instant {
        self.begin + Duration::from_secs(record) / self.rate
    }

    /// Tells of each record when it is due, from a thread of its own: the runtime's clock has
    /// milliseconds only.
    fn start(self) -> mpsc::Receiver<Instant> {
        let (sender, due) = mpsc::channel(IN_FLIGHT_MAX);
        std::thread::spawn(move || {
            for time in (0..self.count).map(|record| self.due(record)) {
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

/// Appends each record when it is due. Returns how long after that each was answered.
async fn append_all(
    target: &Target,
    scratch: &Scratch,
    schedule: Schedule,
    record_bytes: usize,
    progress: &Progress,
) -> anyhow::Result<Vec<Duration>> {
    let record = pb::Record { value: value(record_bytes).into(), headers: Vec::new() };
    let request = pb::AppendRequest {
        stream: scratch.stream.to_string(),
        records: Records::encode(&[record])?.bytes().clone(),
        ..pb::AppendRequest::default()
    };
    let options = append::Options { in_flight_max: IN_FLIGHT_MAX, ..append::Options::default() };
    let session = AppendSession::new(target.client().await?, options);
    let mut times = Vec::new();
    let mut pending = FuturesUnordered::new();
    let mut due = schedule.start();
    loop {
        tokio::select! {
            biased;
            Some((answer, took)) = pending.next() => {
                let answer: append::Answer = answer;
                answer.map_err(|refusal| anyhow!("an append was refused: {}", refusal.message))?;
                times.push(took);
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
    while reached.borrow_and_update().is_none_or(|reached| reached < offset) {
        let changed = timeout(PUSH_TIMEOUT, reached.changed()).await;
        let changed = changed.with_context(|| {
            let so_far = reached.borrow().unwrap_or(0);
            format!(
                "nothing was pushed for {} s, {so_far} of {offset} records before; the Writer's log \
                 may say why",
                PUSH_TIMEOUT.as_secs()
            )
        });
        changed?.context("the application has ended")?;
    }
    Ok(())
}

/// Keeps its position as every application does, and when each record came.
#[derive(Clone)]
struct Application {
    seen: Arc<Mutex<Seen>>,
    reached: watch::Sender<Option<u64>>,
}

#[derive(Default)]
struct Seen {
    position: Option<pb::Position>,
    /// By offset.
    times: Vec<Instant>,
}

impl Application {
    /// With the offset that it has reached, once it has one.
    fn new() -> (Self, watch::Receiver<Option<u64>>) {
        let (reached, receiver) = watch::channel(None);
        (Self { seen: Arc::default(), reached }, receiver)
    }

    /// How long after it was due each record came.
    fn latencies(&self, schedule: Schedule) -> Vec<Duration> {
        let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let times = (0..).zip(&seen.times);
        times.map(|(record, time)| time.duration_since(schedule.due(record))).collect()
    }
}

impl Seen {
    fn push(&mut self, push: PushRequest, now: Instant) -> anyhow::Result<Answer> {
        if self.position != push.base {
            return Ok(Answer::WrongOffset(pb::WrongOffset { stored: self.position }));
        }
        for batch in push.batches {
            let records = usize::try_from(Batch::decode(batch)?.record_count)?;
            self.times.resize(self.times.len() + records, now);
        }
        self.position = push.next;
        Ok(Answer::Accepted(pb::Accepted { next: push.next }))
    }
}

#[tonic::async_trait]
impl Consumer for Application {
    async fn push(&self, request: Request<PushRequest>) -> Result<Response<PushResponse>, Status> {
        let now = Instant::now();
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let answer = seen.push(request.into_inner(), now);
        let answer = answer.map_err(|error| Status::internal(format!("{error:#}")))?;
        self.reached.send_replace(seen.position.map(|position| position.offset));
        Ok(Response::new(PushResponse { answer: Some(answer) }))
    }
}
