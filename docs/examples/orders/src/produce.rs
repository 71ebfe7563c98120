//! Appends numbered orders through the pod's pusher, each exactly once.
//!
//! The Writer tracks how many orders each producer name has written. After a restart or a lost
//! connection, the producer queries that count and continues with the next number. Appends are
//! pipelined, responses arrive in order, and only acknowledged orders are counted.
//!
//! The Writer no longer knows the name if the Stream was recreated, or if the producer expired
//! after being idle. The producer then reads the stream to find its last order, and continues after
//! it.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::pin::pin;
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use pyramid_protocol::pb::v1::append_response::Result as AppendResult;
use pyramid_protocol::pb::v1::local_client::LocalClient;
use pyramid_protocol::pb::v1::read_request::Start;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::{
    AppendRequest, AppendResponse, InitProducerRequest, InitProducerResponse, Producer,
    ReadRequest, Reason, Record, Refusal,
};
use pyramid_protocol::{Batch, Records};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

/// The delay before a retry. The pusher, the Writer or the Stream may start after this program.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A longer wait for an acknowledgement is logged, which shows what a failover costs.
const PAUSE_LOGGED_MIN: Duration = Duration::from_millis(100);
const NANOS_PER_SECOND: u64 = 1_000_000_000;
/// This is well below the maximum record size.
const NOTE_BYTES_MAX: i64 = 500_000;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// URL at which the pod's pusher accepts appends.
    #[arg(long, env = "PYRAMID_PUSHER", default_value = "http://127.0.0.1:7410")]
    pusher: Endpoint,
    /// Name of the stream to append orders to.
    #[arg(long, default_value = "orders")]
    stream: String,
    /// Producer name. The Writer uses it to deduplicate orders.
    #[arg(long, env = "PYRAMID_PRODUCER", default_value = "orders")]
    producer: String,
    /// Number of orders to append per second.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    rate: u64,
    /// Maximum number of unacknowledged orders. The Writer may allow fewer.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=256))]
    in_flight: u32,
    /// Size in bytes of the note in each order.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=NOTE_BYTES_MAX))]
    note_bytes: u32,
    /// Exit after this many orders, including those of earlier runs. Default: unlimited.
    #[arg(long)]
    count: Option<u64>,
    /// Print a line for each acknowledgement: the order's number, and the Unix times in
    /// microseconds at which it was sent and acknowledged.
    #[arg(long)]
    timed: bool,
}

/// Appends until `--count` is reached or `stop` completes, then prints the number of acknowledged
/// orders. Every failure is retried, except for a failure to write that number to `out`.
pub(crate) async fn run(
    args: Args,
    stop: impl Future<Output = ()>,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let mut stop = pin!(stop);
    let mut ticks = interval(Duration::from_nanos(NANOS_PER_SECOND / args.rate.max(1)));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let mut progress = None;
    let mut is_stopping = false;
    drop(writeln!(
        io::stderr(),
        "appending to {} as {}",
        args.stream,
        args.producer
    ));
    while !is_stopping {
        let end = async {
            let mut session = ProducerSession::open(&args, &mut progress).await?;
            loop {
                let is_enough = args.count.is_some_and(|count| session.next_number >= count);
                let should_send = !is_stopping && !is_enough;
                // Wait for outstanding responses, or the outcome of those orders would be unknown.
                if !should_send && !session.has_unacknowledged() {
                    return anyhow::Ok(());
                }
                tokio::select! {
                    // Check for responses first, because they are more informative than a send
                    // error.
                    biased;
                    response = session.next_ack(), if session.has_unacknowledged() => {
                        let sent_us = response?;
                        progress = Some(session.progress);
                        if args.timed {
                            let number = session.progress.acknowledged - 1;
                            drop(writeln!(out, "{number} {sent_us} {}", unix_time_us()));
                        }
                    }
                    () = stop.as_mut(), if !is_stopping => is_stopping = true,
                    _ = ticks.tick(), if should_send && session.has_capacity() => session.append(&args)?,
                }
            }
        };
        match end.await {
            Ok(()) => break,
            Err(error) => {
                drop(writeln!(
                    io::stderr(),
                    "retrying in {RETRY_DELAY:?}: {error:#}"
                ));
                if !is_stopping {
                    tokio::select! {
                        () = stop.as_mut() => is_stopping = true,
                        () = sleep(RETRY_DELAY) => {}
                    }
                }
            }
        }
    }
    let orders = progress.map(|progress| progress.acknowledged);
    let end = json!({ "stream": args.stream, "producer": args.producer, "orders": orders });
    Ok(writeln!(out, "{end}")?)
}

/// An order, which is appended as JSON.
#[derive(Debug, Serialize)]
struct Order<'a> {
    producer: &'a str,
    /// The index of the order, per producer and stream, starting at 0.
    number: u64,
    item: &'a str,
    quantity: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<String>,
}

/// The fields that identify an order when it is read back.
#[derive(Debug, Deserialize)]
struct OrderHeader {
    producer: String,
    number: u64,
}

/// The progress of this producer's orders in the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct OrderProgress {
    /// All orders below this number are written.
    acknowledged: u64,
    /// The number of the order with producer sequence 0. It is above 0 if the Writer has expired an
    /// earlier incarnation of the producer.
    first: u64,
    /// The id of the producer, or `None` if it has expired and must start again.
    id: Option<u64>,
}

/// An open `Append` call for this producer.
#[derive(Debug)]
struct ProducerSession {
    requests: mpsc::Sender<AppendRequest>,
    responses: Streaming<AppendResponse>,
    id: u64,
    instance: u32,
    /// The number of the next order to send.
    next_number: u64,
    progress: OrderProgress,
    max_in_flight: u64,
    /// The time of the last acknowledgement, or of the first order after it.
    waiting_since: Instant,
    /// When each unacknowledged order was sent, oldest first.
    sent_us: VecDeque<u128>,
}

impl ProducerSession {
    /// Queries the next number and opens the call. Resumes from `progress`, and updates it.
    async fn open(args: &Args, progress: &mut Option<OrderProgress>) -> anyhow::Result<Self> {
        let channel: Channel = args
            .pusher
            .connect()
            .await
            .context("connect to the pod's pusher")?;
        let mut local = LocalClient::new(channel);
        let expected = progress.map_or(0, |it| it.acknowledged.saturating_sub(it.first));
        let (response, resumed_at) = match init(&mut local, args, *progress).await {
            Ok(response) => (response, expected),
            Err(status) if is_unknown_producer(&status) => {
                let next = scan_for_next_number(&mut local, args).await?;
                let Args {
                    stream, producer, ..
                } = args;
                drop(writeln!(
                    io::stderr(),
                    "producer {producer} is no longer known in {stream}: the stream was recreated \
                     or the producer expired; found {next} orders from this producer, continuing \
                     with number {next}"
                ));
                // Save this first, because the response to the next call may be lost.
                *progress = Some(OrderProgress {
                    acknowledged: next,
                    first: next,
                    id: None,
                });
                (
                    init(&mut local, args, *progress)
                        .await
                        .map_err(status_error)?,
                    0,
                )
            }
            Err(status) => return Err(status_error(status)),
        };
        let InitProducerResponse {
            id,
            instance,
            next_sequence,
            max_in_flight,
            ..
        } = response;
        let lost = resumed_at.saturating_sub(next_sequence);
        ensure!(lost == 0, "the Writer has lost {lost} acknowledged orders");
        let first = progress.map_or(0, |progress| progress.first);
        let now = OrderProgress {
            acknowledged: first + next_sequence,
            first,
            id: Some(id),
        };
        *progress = Some(now);
        let max_in_flight = max_in_flight.clamp(1, args.in_flight);
        // The channel has a slot for every in-flight order, so sending never blocks.
        let (requests, outgoing) = mpsc::channel(usize::try_from(max_in_flight)?);
        let responses = local
            .append(ReceiverStream::new(outgoing))
            .await
            .map_err(status_error)?
            .into_inner();
        Ok(Self {
            requests,
            responses,
            id,
            instance,
            next_number: now.acknowledged,
            progress: now,
            max_in_flight: max_in_flight.into(),
            waiting_since: Instant::now(),
            sent_us: VecDeque::new(),
        })
    }

    /// Returns whether any order is unacknowledged.
    fn has_unacknowledged(&self) -> bool {
        self.progress.acknowledged < self.next_number
    }

    fn has_capacity(&self) -> bool {
        self.next_number - self.progress.acknowledged < self.max_in_flight
    }

    /// Sends the next order.
    fn append(&mut self, args: &Args) -> anyhow::Result<()> {
        let number = self.next_number;
        let note = (args.note_bytes > 0)
            .then(|| usize::try_from(args.note_bytes).map(|bytes| "x".repeat(bytes)))
            .transpose()?;
        let order = Order {
            producer: &args.producer,
            number,
            item: "tea",
            quantity: 1,
            note,
        };
        let body = serde_json::to_string(&order)?;
        let sequence = number - self.progress.first;
        let record = Record {
            value: body.into_bytes().into(),
            ..Record::default()
        };
        let request = AppendRequest {
            stream: args.stream.clone(),
            records: Records::encode(&[record])?.bytes().clone(),
            producer: Some(Producer {
                id: self.id,
                instance: self.instance,
                sequence,
            }),
            ..AppendRequest::default()
        };
        self.requests
            .try_send(request)
            .ok()
            .context("the pusher closed the append call")?;
        if !self.has_unacknowledged() {
            self.waiting_since = Instant::now();
        }
        self.sent_us.push_back(unix_time_us());
        self.next_number += 1;
        Ok(())
    }

    /// Waits for the oldest in-flight order to be acknowledged, and returns when it was sent. This
    /// method is cancel safe.
    async fn next_ack(&mut self) -> anyhow::Result<u128> {
        let response = self.responses.message().await.map_err(status_error)?;
        match response
            .and_then(|response| response.result)
            .context("the pusher closed the append call")?
        {
            AppendResult::Appended(_) => {
                let pause = std::mem::replace(&mut self.waiting_since, Instant::now()).elapsed();
                if pause >= PAUSE_LOGGED_MIN {
                    drop(writeln!(
                        io::stderr(),
                        "no acknowledgement for {} ms",
                        pause.as_millis()
                    ));
                }
                self.progress.acknowledged += 1;
                self.sent_us.pop_front().context("no order is in flight")
            }
            AppendResult::Refused(refusal) => Err(anyhow::anyhow!(refusal.message)),
        }
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the time is only printed, to be compared with that of another process"
)]
fn unix_time_us() -> u128 {
    let elapsed = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    elapsed.unwrap_or_default().as_micros()
}

/// Creates or takes over the producer.
async fn init(
    local: &mut LocalClient<Channel>,
    args: &Args,
    progress: Option<OrderProgress>,
) -> Result<InitProducerResponse, tonic::Status> {
    let stream = args.stream.clone();
    let name = args.producer.clone();
    // With the id, an expired producer is refused even if its name is in use again.
    let resume_id = progress.and_then(|progress| progress.id);
    let allow_restart = progress.is_some() && resume_id.is_none();
    let request = InitProducerRequest {
        stream,
        name,
        resume_id,
        allow_restart,
    };
    Ok(local.init_producer(request).await?.into_inner())
}

fn is_unknown_producer(status: &tonic::Status) -> bool {
    Refusal::from_status(status).reason() == Reason::UnknownProducer
}

/// Reads the whole stream and returns the number that follows this producer's last order.
async fn scan_for_next_number(
    local: &mut LocalClient<Channel>,
    args: &Args,
) -> anyhow::Result<u64> {
    let request = ReadRequest {
        stream: args.stream.clone(),
        // Read everything, because any number of other records may follow the last order.
        start: Some(Start::LastRecords(u64::MAX)),
        ..ReadRequest::default()
    };
    let mut items = local
        .read(request)
        .await
        .map_err(status_error)?
        .into_inner();
    let mut next = 0;
    while let Some(item) = items.message().await.map_err(status_error)? {
        match item.item.context("the pusher closed the read call")? {
            Item::Batches(batches) => {
                for batch in batches.batches {
                    for record in Batch::decode(batch)?.iter() {
                        let order = serde_json::from_slice::<OrderHeader>(&record?.1.value);
                        // Records from other producers may have any format.
                        if let Ok(order) = order.as_ref()
                            && order.producer == args.producer
                        {
                            next = next.max(order.number.saturating_add(1));
                        }
                    }
                }
            }
            Item::CaughtUp(_) => return Ok(next),
            Item::Refused(refusal) => anyhow::bail!(refusal.message),
            Item::Start(_) => {}
            Item::Chunk(_) | Item::ContinueAt(_) => {
                anyhow::bail!("the pusher sent chunk locations that were not requested")
            }
        }
    }
    anyhow::bail!("the pusher closed the read call before the end of the stream")
}

/// Converts a status into an error that contains only its message.
#[expect(
    clippy::needless_pass_by_value,
    reason = "the signature suits `map_err`"
)]
fn status_error(status: tonic::Status) -> anyhow::Error {
    anyhow::anyhow!("{}", status.message())
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::{Arc, Mutex};

    use clap::Parser;
    use pyramid_protocol::Offset;
    use pyramid_protocol::pb::v1 as pb;
    use pyramid_protocol::pb::v1::local_server::{Local, LocalServer};
    use tokio::net::TcpListener;
    use tokio::sync::Semaphore;
    use tokio::task::JoinSet;
    use tokio_stream::{Stream, StreamExt};
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;
    use tonic::{Request, Response, Status};

    use super::*;

    #[derive(Debug, clap::Parser)]
    struct Command {
        #[command(flatten)]
        args: Args,
    }

    /// A fake pusher that tracks a producer like a real one, and can lose responses.
    #[derive(Clone, Default)]
    struct FakePusher(Arc<Mutex<FakePusherState>>);

    #[derive(Default)]
    struct FakePusherState {
        instance: u32,
        bodies: Vec<String>,
        /// The number of orders written before the producer expired. Sequences restart after them.
        expired_count: usize,
        /// Whether the producer has expired.
        is_expired: bool,
        /// Whether to lose the response to the next `InitProducer`.
        drop_init_response: bool,
        /// The sequence of an append that is written but not acknowledged.
        drop_response_at: Option<u64>,
        /// The number of calls to refuse because the stream does not exist yet.
        not_found_refusals: u32,
        resume_ids: Vec<Option<u64>>,
        /// The in-flight limit that the Writer announces.
        max_in_flight: u32,
        /// If set, each response waits for a permit.
        gate: Option<Arc<Semaphore>>,
        /// The number of responses released through the gate.
        released: usize,
        /// The peak number of written but unreleased appends.
        peak_in_flight: usize,
        reading: JoinSet<()>,
    }

    impl FakePusherState {
        fn next_sequence(&self) -> u64 {
            u64::try_from(self.bodies.len() - self.expired_count).unwrap()
        }

        /// Expires the producer and replaces the stream's contents with `bodies`.
        fn expire_producer(&mut self, bodies: Vec<String>) {
            self.expired_count = bodies.len();
            self.bodies = bodies;
            self.is_expired = true;
        }
    }

    type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

    impl FakePusher {
        fn append_one(&self, request: &AppendRequest) -> Result<AppendResponse, Status> {
            let mut state = self.0.lock().unwrap();
            let producer = request.producer.unwrap();
            let written = state.next_sequence();
            assert_eq!(
                (request.stream.as_str(), producer.instance),
                ("orders", state.instance)
            );
            assert_eq!(producer.sequence, written, "out of order");
            let records = Records::check(request.records.clone()).unwrap();
            for record in Batch::new(Offset::START, 0, &records).iter() {
                state
                    .bodies
                    .push(String::from_utf8(record.unwrap().1.value.to_vec()).unwrap());
            }
            state.peak_in_flight = state
                .peak_in_flight
                .max(state.bodies.len() - state.released);
            if state.drop_response_at == Some(written) {
                return Err(Status::unavailable("the connection broke"));
            }
            Ok(AppendResponse {
                result: Some(AppendResult::Appended(pb::Appended::default())),
            })
        }
    }

    #[tonic::async_trait]
    impl Local for FakePusher {
        type AppendStream = ResponseStream<AppendResponse>;
        type ReadStream = ResponseStream<pb::ReadResponse>;

        async fn append(
            &self,
            request: Request<Streaming<AppendRequest>>,
        ) -> Result<Response<Self::AppendStream>, Status> {
            let pusher = self.clone();
            let mut requests = request.into_inner();
            let (sender, responses) = mpsc::channel(100);
            let mut state = self.0.lock().unwrap();
            // Keep processing requests while responses wait at the gate.
            state.reading.spawn(async move {
                while let Some(request) = requests.next().await {
                    let response = request.and_then(|request| pusher.append_one(&request));
                    let has_ended = response.is_err();
                    if sender.send(response).await.is_err() || has_ended {
                        break;
                    }
                }
            });
            let gate = state.gate.clone();
            let responses = ReceiverStream::new(responses).then(move |response| {
                let gate = gate.clone();
                async move {
                    if let Some(gate) = gate {
                        gate.acquire().await.unwrap().forget();
                    }
                    response
                }
            });
            Ok(Response::new(Box::pin(responses)))
        }

        async fn init_producer(
            &self,
            request: Request<InitProducerRequest>,
        ) -> Result<Response<InitProducerResponse>, Status> {
            let mut state = self.0.lock().unwrap();
            if state.not_found_refusals > 0 {
                state.not_found_refusals -= 1;
                return Err(Status::not_found("not known yet"));
            }
            let InitProducerRequest {
                resume_id,
                allow_restart,
                ..
            } = request.into_inner();
            state.resume_ids.push(resume_id);
            if state.is_expired && !allow_restart {
                return Err(Refusal::new(Reason::UnknownProducer, "expired or lost").into());
            }
            state.is_expired = false;
            state.instance += 1;
            if std::mem::take(&mut state.drop_init_response) {
                return Err(Status::unavailable("the connection broke"));
            }
            Ok(Response::new(InitProducerResponse {
                id: 1,
                instance: state.instance,
                next_sequence: state.next_sequence(),
                existed: state.instance > 1,
                max_in_flight: state.max_in_flight,
                written_crc32c: 0,
            }))
        }

        async fn get_stream(
            &self,
            _request: Request<pb::GetStreamRequest>,
        ) -> Result<Response<pb::StreamInfo>, Status> {
            Err(Status::unimplemented("get_stream"))
        }

        async fn read(
            &self,
            request: Request<ReadRequest>,
        ) -> Result<Response<Self::ReadStream>, Status> {
            let expected = ReadRequest {
                stream: "orders".to_owned(),
                start: Some(Start::LastRecords(u64::MAX)),
                ..ReadRequest::default()
            };
            assert_eq!(request.into_inner(), expected);
            let bodies = self.0.lock().unwrap().bodies.clone();
            let batch = |(offset, body): (usize, String)| {
                let record = Record {
                    value: body.into_bytes().into(),
                    ..Record::default()
                };
                let offset = Offset::new(u64::try_from(offset).unwrap());
                Batch::new(offset, 0, &Records::encode(&[record]).unwrap()).encode()
            };
            let next_offset = u64::try_from(bodies.len()).unwrap();
            let batches = bodies.into_iter().enumerate().map(batch).collect();
            let items = [
                Item::Start(pb::ReadStart::default()),
                Item::Batches(pb::ReadBatches { batches }),
                Item::CaughtUp(pb::CaughtUp { next_offset }),
            ];
            let items = items.map(|item| Ok(pb::ReadResponse { item: Some(item) }));
            Ok(Response::new(Box::pin(tokio_stream::iter(items))))
        }

        async fn wait_applied(
            &self,
            _request: Request<pb::WaitAppliedRequest>,
        ) -> Result<Response<pb::WaitAppliedResponse>, Status> {
            Err(Status::unimplemented("wait_applied"))
        }

        async fn status(
            &self,
            _request: Request<pb::StatusRequest>,
        ) -> Result<Response<pb::StatusResponse>, Status> {
            Err(Status::unimplemented("status"))
        }

        async fn stop_pushes(
            &self,
            _request: Request<pb::StopPushesRequest>,
        ) -> Result<Response<pb::StopPushesResponse>, Status> {
            Err(Status::unimplemented("stop_pushes"))
        }
    }

    /// Parses the flags of a producer that uses this endpoint.
    fn args(endpoint: &str, flags: &[&str]) -> Args {
        Command::try_parse_from([&["produce", "--pusher", endpoint], flags].concat())
            .unwrap()
            .args
    }

    /// Runs a producer until it is done or `stop` completes, and returns its report.
    async fn produce(args: Args, stop: impl Future<Output = ()>) -> serde_json::Value {
        let mut out = Vec::new();
        run(args, stop, &mut out).await.unwrap();
        serde_json::from_slice(&out).unwrap()
    }

    /// Starts a pusher with this state. Returns it with its endpoint and its server task.
    async fn serve(
        state: FakePusherState,
    ) -> (
        FakePusher,
        String,
        JoinSet<Result<(), tonic::transport::Error>>,
    ) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let pusher = FakePusher(Arc::new(Mutex::new(state)));
        let server = Server::builder().add_service(LocalServer::new(pusher.clone()));
        let mut serving = JoinSet::new();
        serving.spawn(
            server.serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true))),
        );
        (pusher, endpoint, serving)
    }

    #[tokio::test]
    async fn orders_are_written_once_despite_lost_responses() {
        let state = FakePusherState {
            drop_response_at: Some(2),
            not_found_refusals: 1,
            max_in_flight: 16,
            ..FakePusherState::default()
        };
        let (pusher, endpoint, _serving) = serve(state).await;
        for count in [5, 8, 8] {
            let args = args(
                &endpoint,
                &["--rate", "1000", "--count", &count.to_string()],
            );
            let expected = json!({ "stream": "orders", "producer": "orders", "orders": count });
            assert_eq!(produce(args, std::future::pending()).await, expected);
        }
        let state = pusher.0.lock().unwrap();
        let bodies: Vec<serde_json::Value> = state
            .bodies
            .iter()
            .map(|body| serde_json::from_str(body).unwrap())
            .collect();
        assert_eq!(bodies, orders_below(8));
        assert_eq!(state.resume_ids, [None, Some(1), None, None]);
    }

    #[tokio::test]
    async fn only_acknowledged_orders_are_timed() {
        let state = FakePusherState {
            drop_response_at: Some(1),
            max_in_flight: 1,
            ..FakePusherState::default()
        };
        let (_pusher, endpoint, _serving) = serve(state).await;
        let args = args(&endpoint, &["--rate", "1000", "--count", "3", "--timed"]);
        let mut out = Vec::new();
        run(args, std::future::pending(), &mut out).await.unwrap();
        let out = String::from_utf8(out).unwrap();
        let numbers: Vec<&str> = out
            .lines()
            .filter_map(|line| Some(line.split_once(' ')?.0))
            .collect();
        assert_eq!(numbers, ["0", "2"], "{out}");
    }

    #[tokio::test]
    async fn stop_reports_the_acknowledged_count() {
        let (pusher, endpoint, _serving) = serve(FakePusherState {
            max_in_flight: 16,
            ..FakePusherState::default()
        })
        .await;
        let enough = async {
            while pusher.0.lock().unwrap().bodies.len() < 3 {
                tokio::task::yield_now().await;
            }
        };
        let report = produce(args(&endpoint, &["--rate", "1000"]), enough).await;
        let written = pusher.0.lock().unwrap().bodies.len();
        assert_eq!(
            report,
            json!({ "stream": "orders", "producer": "orders", "orders": written })
        );
    }

    #[tokio::test]
    async fn stop_without_a_pusher_reports_no_count() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        drop(listener);
        let report = produce(args(&endpoint, &[]), async {}).await;
        assert_eq!(report["orders"], serde_json::Value::Null);
    }

    /// Returns the peak number of in-flight orders, given the Writer's limit and the `--in-flight`
    /// flag. Each response is held back until the producer has filled its window.
    async fn measure_peak_in_flight(max_in_flight: u32, flag: &str, expected: usize) -> usize {
        const ORDER_COUNT: usize = 40;
        let gate = Arc::new(Semaphore::new(0));
        let state = FakePusherState {
            max_in_flight,
            gate: Some(Arc::clone(&gate)),
            ..FakePusherState::default()
        };
        let (pusher, endpoint, _serving) = serve(state).await;
        let releasing = async {
            for released in 0..ORDER_COUNT {
                let in_flight = expected.min(ORDER_COUNT - released);
                while pusher.0.lock().unwrap().bodies.len() < released + in_flight {
                    tokio::task::yield_now().await;
                }
                pusher.0.lock().unwrap().released += 1;
                gate.add_permits(1);
            }
        };
        let count = ORDER_COUNT.to_string();
        let args = args(
            &endpoint,
            &["--rate", "100000", "--count", &count, "--in-flight", flag],
        );
        tokio::join!(produce(args, std::future::pending()), releasing);
        let state = pusher.0.lock().unwrap();
        assert_eq!(state.bodies.len(), ORDER_COUNT);
        state.peak_in_flight
    }

    #[tokio::test]
    async fn in_flight_limit_is_the_lower_of_writer_and_flag() {
        for (max_in_flight, flag, expected) in [
            (16, "16", 16),
            (16, "3", 3),
            (3, "16", 3),
            (1, "16", 1),
            (0, "16", 1),
        ] {
            let most = measure_peak_in_flight(max_in_flight, flag, expected).await;
            assert_eq!(most, expected, "{max_in_flight} and {flag}");
        }
    }

    #[tokio::test]
    async fn lost_acknowledged_orders_are_an_error() {
        let state = FakePusherState {
            bodies: vec![String::new(); 3],
            ..FakePusherState::default()
        };
        let (_pusher, endpoint, _serving) = serve(state).await;
        let args = args(&endpoint, &[]);
        let progress_at = |acknowledged| {
            Some(OrderProgress {
                acknowledged,
                first: 0,
                id: Some(1),
            })
        };
        for progress in [None, progress_at(2), progress_at(3)] {
            let session = ProducerSession::open(&args, &mut progress.clone())
                .await
                .unwrap();
            assert_eq!(
                (session.next_number, session.progress.acknowledged),
                (3, 3),
                "{progress:?}"
            );
        }
        let error = ProducerSession::open(&args, &mut progress_at(5))
            .await
            .unwrap_err();
        assert_eq!(
            error.to_string(),
            "the Writer has lost 2 acknowledged orders"
        );
    }

    fn order(producer: &str, number: u64) -> serde_json::Value {
        json!({ "producer": producer, "number": number, "item": "tea", "quantity": 1 })
    }

    /// Appends four orders and expires the producer before the last one is acknowledged. `forget`
    /// determines the stream's contents at that point. Then appends four more.
    ///
    /// Returns the final contents, the resume ids that were sent, and the reported count.
    async fn run_with_expiry(
        forget: impl Fn(&[String]) -> Vec<String>,
        loses_init: bool,
    ) -> (Vec<serde_json::Value>, Vec<Option<u64>>, serde_json::Value) {
        let gate = Arc::new(Semaphore::new(3));
        let state = FakePusherState {
            drop_response_at: Some(3),
            max_in_flight: 1,
            gate: Some(Arc::clone(&gate)),
            ..FakePusherState::default()
        };
        let (pusher, endpoint, _serving) = serve(state).await;
        let forgetting = async {
            while pusher.0.lock().unwrap().bodies.len() < 4 {
                tokio::task::yield_now().await;
            }
            let mut state = pusher.0.lock().unwrap();
            let remaining = forget(&state.bodies);
            state.expire_producer(remaining);
            state.drop_response_at = None;
            state.drop_init_response = loses_init;
            gate.add_permits(100);
        };
        let enough = async {
            forgetting.await;
            let before = pusher.0.lock().unwrap().expired_count;
            while pusher.0.lock().unwrap().bodies.len() < before + 4 {
                tokio::task::yield_now().await;
            }
        };
        let report = produce(args(&endpoint, &["--rate", "1000"]), enough).await;
        let state = pusher.0.lock().unwrap();
        let bodies = state
            .bodies
            .iter()
            .map(|body| serde_json::from_str(body).unwrap())
            .collect();
        (bodies, state.resume_ids.clone(), report["orders"].clone())
    }

    /// Returns the orders of the producer `orders` with numbers below `end`.
    fn orders_below(end: usize) -> Vec<serde_json::Value> {
        (0..end)
            .map(|number| order("orders", u64::try_from(number).unwrap()))
            .collect()
    }

    #[tokio::test]
    async fn numbers_restart_in_a_recreated_stream() {
        let (bodies, resumed, report) = run_with_expiry(|_| Vec::new(), false).await;
        assert_eq!(bodies, orders_below(bodies.len()));
        assert_eq!(
            (resumed, report),
            (vec![None, Some(1), None], json!(bodies.len()))
        );
    }

    #[tokio::test]
    async fn unacknowledged_order_is_not_written_twice() {
        let others = [order("other", 70).to_string()];
        // The fourth order was either written or lost, and another producer appended afterwards.
        for written in [4, 3] {
            let forget = |bodies: &[String]| [&bodies[..written], &others[..]].concat();
            let (mut bodies, resumed, report) = run_with_expiry(forget, false).await;
            assert_eq!(bodies.remove(written), order("other", 70));
            assert_eq!(bodies, orders_below(bodies.len()));
            assert_eq!(
                (resumed, report),
                (vec![None, Some(1), None], json!(bodies.len()))
            );
        }
    }

    #[tokio::test]
    async fn producer_continues_after_a_lost_init_response() {
        let (bodies, resumed, report) = run_with_expiry(<[String]>::to_vec, true).await;
        assert_eq!(bodies, orders_below(bodies.len()));
        assert_eq!(
            (resumed, report),
            (vec![None, Some(1), None, None], json!(bodies.len()))
        );
    }
}
