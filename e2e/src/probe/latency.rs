//! Measures the latency from an append in one Pod to its push in another.
//!
//! Each record carries its send time. Producer and consumer run on one machine and share its clock,
//! so the difference is the true latency. Across machines it would include clock skew.

use std::collections::HashMap;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use clap::Args;
use parking_lot::Mutex;
use pyramid_protocol::pb::v1::append_response::Result as Appended;
use pyramid_protocol::pb::v1::consumer_server::{Consumer, ConsumerServer};
use pyramid_protocol::pb::v1::local_client::LocalClient;
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::pb::v1::{
    Accepted, AppendRequest, AppendResponse, GetStreamRequest, Position, PushRequest, PushResponse,
    WrongOffset,
};
use pyramid_protocol::{Batch, Records};
use pyramid_runtime::net::{self, TcpAccept};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status, Streaming};

/// The time to wait for the pusher, the Writer and the Stream, which may start later.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(90);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of appends in flight.
const IN_FLIGHT_MAX: usize = 1024;
/// The length of a record's prefix: the send time in Unix nanoseconds and a "measured" flag.
const HEADER_BYTES: usize = 9;

/// Latency percentiles in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Percentiles {
    pub count: usize,
    pub p50_us: u64,
    pub p99_us: u64,
    pub max_us: u64,
}

impl Percentiles {
    /// Computes the percentiles, or returns `None` if there are no samples.
    #[must_use]
    pub fn from_samples(mut times: Vec<Duration>) -> Option<Self> {
        times.sort_unstable();
        let at = |percent: usize| {
            let time = times.get(times.len().checked_sub(1)? * percent / 100)?;
            u64::try_from(time.as_micros()).ok()
        };
        Some(Self { count: times.len(), p50_us: at(50)?, p99_us: at(99)?, max_us: at(100)? })
    }
}

/// The results of the producer.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct ProducerStats {
    /// The latency from an append to its acknowledgement.
    pub acknowledged: Percentiles,
    /// The achieved number of appends per second.
    pub rate: f64,
}

/// Appends one record at a time at a steady rate.
#[derive(Clone, Debug, Args)]
pub struct ProduceArgs {
    /// Append endpoint of this Pod's pusher.
    #[arg(long, env = "PYRAMID_APPEND_ENDPOINT", default_value = "http://127.0.0.1:7410")]
    endpoint: Endpoint,
    /// Stream to append to.
    #[arg(long)]
    stream: String,
    /// Appends per second.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// Number of measured appends.
    #[arg(long, default_value_t = 30_000)]
    count: usize,
    /// Number of unmeasured appends to send first.
    #[arg(long, default_value_t = 5000)]
    warm_up: usize,
    /// Length of each record's value.
    #[arg(long, default_value_t = 1024)]
    bytes: usize,
}

impl ProduceArgs {
    /// Sends the appends and prints [`ProducerStats`] as one line of JSON.
    pub async fn run(self) -> anyhow::Result<()> {
        ensure!(self.bytes >= HEADER_BYTES, "--bytes must be at least {HEADER_BYTES}");
        let mut local = timeout(STARTUP_TIMEOUT, self.open())
            .await
            .context("timed out waiting for the stream")?;
        let (requests, outgoing) = mpsc::channel(IN_FLIGHT_MAX);
        let (sent, pending) = mpsc::channel(IN_FLIGHT_MAX);
        let responses = local.append(ReceiverStream::new(outgoing)).await?.into_inner();
        let (rate, times) =
            tokio::try_join!(self.send(requests, sent), self.receive(responses, pending))?;
        let acknowledged = Percentiles::from_samples(times).context("nothing was appended")?;
        print(&ProducerStats { acknowledged, rate })
    }

    async fn open(&self) -> LocalClient<Channel> {
        loop {
            if let Ok(channel) = self.endpoint.connect().await {
                let mut local = LocalClient::new(channel);
                let stream =
                    GetStreamRequest { stream: self.stream.clone(), ..GetStreamRequest::default() };
                if local.get_stream(stream).await.is_ok() {
                    return local;
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Sends all appends and returns the rate achieved after the warm-up.
    async fn send(
        &self,
        requests: mpsc::Sender<AppendRequest>,
        sent: mpsc::Sender<Instant>,
    ) -> anyhow::Result<f64> {
        let mut ticks = interval(Duration::from_secs(1) / self.rate);
        // Catch up after a delay, so that the average rate holds.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
        let mut start = Instant::now();
        for number in 0..self.warm_up + self.count {
            ticks.tick().await;
            if number == self.warm_up {
                start = Instant::now();
            }
            let mut value = now_ns()?.to_be_bytes().to_vec();
            value.push(u8::from(number >= self.warm_up));
            value.resize(self.bytes, b'x');
            let request = Records::from_values([value])?.request(&self.stream);
            sent.send(Instant::now()).await.context("response stream has ended")?;
            requests.send(request).await.context("the pusher closed the call")?;
        }
        let rate = f64::from(u32::try_from(self.count)?) / start.elapsed().as_secs_f64();
        Ok(rate)
    }

    /// Collects the latencies. Responses arrive in request order.
    async fn receive(
        &self,
        mut responses: Streaming<AppendResponse>,
        mut pending: mpsc::Receiver<Instant>,
    ) -> anyhow::Result<Vec<Duration>> {
        let mut times = Vec::with_capacity(self.count);
        for number in 0..self.warm_up + self.count {
            let response = responses.message().await?.and_then(|response| response.result);
            match response.context("the pusher closed the call")? {
                Appended::Appended(_) => {}
                Appended::Refused(refusal) => anyhow::bail!(refusal.message),
            }
            let sent = pending.recv().await.context("response without a request")?;
            if number >= self.warm_up {
                times.push(sent.elapsed());
            }
        }
        Ok(times)
    }
}

/// Accepts pushes like an application and keeps its position in memory.
#[derive(Clone, Debug, Args)]
pub struct ConsumeArgs {
    /// Address to accept pushes on.
    #[arg(long, default_value = "127.0.0.1:50051")]
    listen: SocketAddr,
    /// Number of measured records after which the results are printed.
    #[arg(long, default_value_t = 30_000)]
    count: usize,
}

impl ConsumeArgs {
    /// Serves pushes, and prints [`Percentiles`] as one line of JSON once all records have arrived.
    pub async fn run(self) -> anyhow::Result<()> {
        let accept = TcpAccept::bind(self.listen).await?;
        let service = LatencyConsumer { count: self.count, state: Arc::default() };
        let server = net::server().add_service(ConsumerServer::new(service));
        Ok(server.serve_with_incoming(net::incoming(accept)).await?)
    }
}

#[derive(Debug, Default)]
struct ConsumerState {
    positions: HashMap<String, Position>,
    times: Vec<Duration>,
}

#[derive(Debug)]
struct LatencyConsumer {
    count: usize,
    state: Arc<Mutex<ConsumerState>>,
}

#[tonic::async_trait]
impl Consumer for LatencyConsumer {
    async fn push(&self, request: Request<PushRequest>) -> Result<Response<PushResponse>, Status> {
        let mut state = self.state.lock();
        let response = now_ns()
            .and_then(|now| state.push(request.into_inner(), now, self.count))
            .map_err(|error| Status::internal(format!("{error:#}")))?;
        Ok(Response::new(PushResponse { result: Some(response) }))
    }
}

impl ConsumerState {
    fn push(&mut self, push: PushRequest, now_ns: u64, count: usize) -> anyhow::Result<PushResult> {
        let next = push.next.context("push has no next position")?;
        let stored = self.positions.get(&push.stream).copied();
        // A push without a base matches only while no position is stored.
        if stored != push.base {
            return Ok(PushResult::WrongOffset(WrongOffset { stored }));
        }
        let before = self.times.len();
        for batch in push.batches {
            for record in Batch::decode(batch)?.iter() {
                let (_, record) = record?;
                if let Some(sent_ns) = send_time_ns(&record.value) {
                    self.times.push(Duration::from_nanos(now_ns.saturating_sub(sent_ns)));
                }
            }
        }
        self.positions.insert(push.stream, next);
        if before < count && self.times.len() >= count {
            print(
                &Percentiles::from_samples(self.times.clone())
                    .context("no records were received")?,
            )?;
        }
        Ok(PushResult::Accepted(Accepted { next: Some(next) }))
    }
}

/// Returns the send time of a measured record.
fn send_time_ns(value: &[u8]) -> Option<u64> {
    let (sent, rest) = value.split_first_chunk()?;
    (rest.first() == Some(&1)).then(|| u64::from_be_bytes(*sent))
}

#[expect(clippy::disallowed_methods, reason = "two processes compare wall-clock times")]
fn now_ns() -> anyhow::Result<u64> {
    Ok(u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_nanos())?)
}

fn print(value: &impl Serialize) -> anyhow::Result<()> {
    Ok(writeln!(std::io::stdout(), "{}", serde_json::to_string(value)?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_computed_from_unsorted_samples() {
        let times = (0..=100).rev().map(Duration::from_micros).collect();
        let percentiles = Percentiles { count: 101, p50_us: 50, p99_us: 99, max_us: 100 };
        assert_eq!(Percentiles::from_samples(times), Some(percentiles));
        let one = Percentiles { count: 1, p50_us: 7, p99_us: 7, max_us: 7 };
        assert_eq!(Percentiles::from_samples(vec![Duration::from_micros(7)]), Some(one));
        assert_eq!(Percentiles::from_samples(Vec::new()), None);
    }

    #[test]
    fn warm_up_records_are_not_measured() {
        let value = |counts| [&7_u64.to_be_bytes()[..], &[counts, b'x']].concat();
        assert_eq!(send_time_ns(&value(1)), Some(7));
        assert_eq!(send_time_ns(&value(0)), None);
        assert_eq!(send_time_ns(&7_u64.to_be_bytes()), None);
    }

    #[test]
    fn repeated_push_is_counted_once() {
        let value = |counts: u8| [&1_000_u64.to_be_bytes()[..], &[counts]].concat();
        let records = Records::from_values([value(0), value(1)]).unwrap();
        let batch = Batch::new(pyramid_protocol::Offset::new(0), 0, &records).encode();
        let next = Position { stream_id: 1, epoch: 1, offset: 2 };
        let push = PushRequest {
            stream: "s".to_owned(),
            batches: vec![batch],
            next: Some(next),
            ..PushRequest::default()
        };
        let mut state = ConsumerState::default();
        let accepted = PushResult::Accepted(Accepted { next: Some(next) });
        assert_eq!(state.push(push.clone(), 3_000, 9).unwrap(), accepted);
        let wrong = PushResult::WrongOffset(WrongOffset { stored: Some(next) });
        assert_eq!(state.push(push, 4_000, 9).unwrap(), wrong);
        assert_eq!(state.times, [Duration::from_nanos(2_000)]);
    }
}
