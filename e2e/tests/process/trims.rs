//! Measures the effect of trims on append latency, with and without many attached pushers.
//!
//! The figures are printed and not asserted, because they depend on the machine. The pushers are
//! simulated: each has its own connection, is attached to a subscription of all streams, watches
//! all of them, and follows the one that is trimmed. Appends go to another stream, so that the
//! figures do not include delivery. The CPU time does include the keep-alive pings and reports of
//! the pushers, which weigh more per append on a slow machine.

use std::time::Duration;

use anyhow::{Context, ensure};
use futures::{FutureExt, StreamExt, stream};
use pyramid_e2e::process::{DEADLINE, Process, TestDir, log_line, program};
use pyramid_e2e::writer::{self, SMALL_SEGMENTS, WriterApi};
use pyramid_protocol::Records;
use pyramid_protocol::pb::v1::append_response::Result as AppendResult;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{self as pb, attach_request, attach_response};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::run::count_from_env;

const APPEND_STREAM: &str = "appended";
const TRIM_STREAM: &str = "trimmed";
const SUBSCRIPTION: &str = "all";

/// One trim starts together with this many sequential appends.
const APPENDS_PER_TRIM: u32 = 10;

/// The interval at which an idle pusher reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The unit of CPU times in `/proc`.
const CLOCK_TICK: Duration = Duration::from_millis(10);

#[tokio::test(flavor = "multi_thread")]
async fn pushers_stay_attached_and_idle_during_trims() {
    let dir = TestDir::new().unwrap();
    let pushers = count_from_env("PYRAMID_PUSHERS", 3);
    compare(&dir, pushers).await.unwrap();
}

async fn compare(dir: &TestDir, count: u32) -> anyhow::Result<()> {
    // The Watch calls of 300 pushers reserve 300 MiB.
    let spec = writer::spec(program("pyramid-writer")?, dir)?.flags([SMALL_SEGMENTS]);
    let writer = spec
        .flags([("--max-memory-bytes", 4_u64 << 30)])
        .start()
        .await?;
    let api = WriterApi::of(&writer)?;
    api.bootstrap().await?;
    let others = (1..count * 10 / 3).map(|number| format!("stream-{number}"));
    let streams: Vec<String> = others.chain([TRIM_STREAM.to_owned()]).collect();
    let all = streams.iter().cloned().chain([APPEND_STREAM.to_owned()]);
    api.put_streams(all).await?;
    api.put_subscription(SUBSCRIPTION, &streams).await?;
    let mut load = TrimWorkload::start(&writer, api.calls()?, count).await?;
    let end = load.session.append(TRIM_STREAM, 2 * count).await?;

    log_line(&format!(
        "trims: {count} pushers, {} streams",
        streams.len()
    ));
    load.measure("no pushers").await?;
    let mut pushers = Vec::new();
    for number in 0..count {
        pushers.push(SimulatedPusher::attach(api.calls()?, number, &streams, end).await?);
    }
    load.measure("pushers").await?;

    // The next message of each call reports this append, which shows that the trims sent no
    // messages.
    load.session.append(TRIM_STREAM, 1).await?;
    for pusher in &mut pushers {
        let watched = next(&mut pusher.watch).await?.streams;
        let offsets: Vec<_> = watched
            .iter()
            .map(|one| one.next.map(|at| at.offset))
            .collect();
        ensure!(offsets == [Some(end + 1)], "{watched:?}");
        let item = next(&mut pusher.read).await?.item;
        ensure!(matches!(item, Some(Item::Batches(_))), "{item:?}");
        let message = pusher.attach.message().now_or_never();
        ensure!(
            message.is_none(),
            "the attachment has changed or ended: {message:?}"
        );
    }
    writer.kill().await
}

async fn next<T>(responses: &mut Streaming<T>) -> anyhow::Result<T> {
    timeout(DEADLINE, responses.message())
        .await??
        .context("the call has ended")
}

/// Returns the user and system time of all threads of a process.
fn cpu_time(process: &Process) -> anyhow::Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", process.id()?))?;
    // The times are fields 14 and 15, and the program name is field 2.
    let (_, fields) = stat.rsplit_once(") ").context("malformed process status")?;
    let ticks = fields.split(' ').skip(11).take(2).map(str::parse::<u32>);
    Ok(CLOCK_TICK * ticks.sum::<Result<u32, _>>()?)
}

struct RawAppendSession {
    requests: mpsc::Sender<pb::AppendRequest>,
    responses: Streaming<pb::AppendResponse>,
}

impl RawAppendSession {
    /// Appends `count` records at once, and returns the next offset.
    async fn append(&mut self, stream: &str, count: u32) -> anyhow::Result<u64> {
        let records = Records::from_values((0..count).map(|_| [7; 100]))?;
        self.requests.send(records.request(stream)).await?;
        let result = next(&mut self.responses).await?.result;
        let Some(AppendResult::Appended(appended)) = result else {
            anyhow::bail!("{result:?}")
        };
        Ok(appended.next_offset())
    }
}

struct TrimWorkload<'a> {
    writer: &'a Process,
    client: WriterClient<Channel>,
    session: RawAppendSession,
    /// The number of trims in one measurement.
    rounds: u32,
    first_offset: u64,
}

impl<'a> TrimWorkload<'a> {
    async fn start(
        writer: &'a Process,
        mut client: WriterClient<Channel>,
        rounds: u32,
    ) -> anyhow::Result<Self> {
        let (requests, receiver) = mpsc::channel(1);
        let responses = client
            .append(ReceiverStream::new(receiver))
            .await?
            .into_inner();
        let session = RawAppendSession {
            requests,
            responses,
        };
        Ok(Self {
            writer,
            client,
            session,
            rounds,
            first_offset: 0,
        })
    }

    /// Prints the latency of appends, and the Writer's CPU time per append including the trims.
    /// Rounds with and without a trim alternate, so that other work affects both alike.
    async fn measure(&mut self, name: &str) -> anyhow::Result<()> {
        let mut rows = [false, true].map(|with_trim| (with_trim, Vec::new(), Duration::ZERO));
        for _ in 0..self.rounds {
            for (with_trim, latencies, cpu) in &mut rows {
                let before = cpu_time(self.writer)?;
                self.round(*with_trim, latencies).await?;
                *cpu += cpu_time(self.writer)? - before;
            }
        }
        for (with_trim, mut latencies, cpu) in rows {
            latencies.sort_unstable();
            let [p50, p99] = [50, 99].map(|percent| latencies[latencies.len() * percent / 100]);
            let cpu = cpu / (self.rounds * APPENDS_PER_TRIM);
            let name = format!("{name}, {}", if with_trim { "trims" } else { "no trims" });
            log_line(&format!(
                "{name:>20}: append p50 {p50:.2?}, p99 {p99:.2?}, CPU {cpu:.2?}"
            ));
        }
        Ok(())
    }

    async fn round(
        &mut self,
        with_trim: bool,
        latencies: &mut Vec<Duration>,
    ) -> anyhow::Result<()> {
        let trim = async {
            if with_trim {
                self.first_offset += 1;
                let stream = TRIM_STREAM.to_owned();
                let first_offset = self.first_offset;
                self.client
                    .trim(pb::TrimRequest {
                        stream,
                        stream_id: None,
                        first_offset,
                    })
                    .await?;
            }
            anyhow::Ok(())
        };
        let appends = async {
            for _ in 0..APPENDS_PER_TRIM {
                let start = Instant::now();
                self.session.append(APPEND_STREAM, 1).await?;
                latencies.push(start.elapsed());
            }
            anyhow::Ok(())
        };
        tokio::try_join!(trim, appends).map(drop)
    }
}

/// The open calls of a simulated pusher.
struct SimulatedPusher {
    attach: Streaming<pb::AttachResponse>,
    watch: Streaming<pb::WatchResponse>,
    read: Streaming<pb::ReadResponse>,
}

impl SimulatedPusher {
    /// Opens the calls and consumes their initial messages. `end` is that of the trimmed stream.
    async fn attach(
        mut client: WriterClient<Channel>,
        number: u32,
        streams: &[String],
        end: u64,
    ) -> anyhow::Result<Self> {
        let subscription = SUBSCRIPTION.to_owned();
        let pod = format!("pod-{number}");
        let hello = pb::AttachHello {
            subscription,
            pod,
            ..Default::default()
        };
        let reports = stream::repeat(()).then(|()| sleep(REPORT_INTERVAL));
        let reports = reports.map(|()| attach_request::Message::Report(Default::default()));
        let messages = stream::iter([attach_request::Message::Hello(hello)]).chain(reports);
        let requests = messages.map(|message| pb::AttachRequest {
            message: Some(message),
        });
        let stream = TRIM_STREAM.to_owned();
        let start = Some(pb::read_request::Start::Offset(end));
        let read = pb::ReadRequest {
            stream,
            start,
            follow: true,
            ..Default::default()
        };
        let mut pusher = Self {
            attach: client.attach(requests).await?.into_inner(),
            watch: client
                .watch(pb::WatchRequest {
                    streams: streams.to_vec(),
                })
                .await?
                .into_inner(),
            read: client.read(read).await?.into_inner(),
        };
        let message = next(&mut pusher.attach).await?.message;
        let Some(attach_response::Message::Assignment(assigned)) = message else {
            anyhow::bail!("{message:?}");
        };
        let existing = assigned
            .streams
            .iter()
            .filter(|one| one.stream_id.is_some())
            .count();
        ensure!(
            existing == streams.len(),
            "only {existing} streams are assigned"
        );
        next(&mut pusher.watch).await?;
        while !matches!(next(&mut pusher.read).await?.item, Some(Item::CaughtUp(_))) {}
        Ok(pusher)
    }
}
