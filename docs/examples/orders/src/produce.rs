//! Appends numbered orders through the pusher of this pod, each exactly once.
//!
//! The Writer remembers under the producer's name how many orders it has taken. So a producer that
//! starts again, or has lost its pusher, asks, and goes on with the next number. Several orders are
//! on their way at once; answers come in their order, and only what was answered is counted.
//!
//! A Writer that does not know the name any more has another Stream of this name, or has forgotten a
//! producer that was idle for long. It cannot say what became of orders without an answer, but the
//! stream can: whoever has read it to its end knows the last number, and goes on behind it.

use std::fmt;
use std::io::{self, Write};
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, ensure};
use pyramid_protocol::pb::v1::append_response::Answer;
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
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

/// Wait after a failure. A pusher, a Writer, a Stream may all come later than this program.
const RETRY: Duration = Duration::from_secs(1);
/// One order in this time at most.
const NANOS_PER_SECOND: u64 = 1_000_000_000;
/// Far below what a record may have.
const NOTE_BYTES_MAX: i64 = 500_000;

/// Flags of `produce`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Where the pusher of this pod takes appends.
    #[arg(long, env = "PYRAMID_APPEND_ENDPOINT", default_value = "http://127.0.0.1:7410")]
    endpoint: Endpoint,
    /// Which stream.
    #[arg(long, default_value = "orders")]
    stream: String,
    /// Under which name the Writer remembers what it has taken.
    #[arg(long, env = "PYRAMID_PRODUCER", default_value = "orders")]
    producer: String,
    /// Orders per second.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    rate: u64,
    /// Orders that may be on their way without an answer; the Writer may allow fewer.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=256))]
    in_flight: u32,
    /// Length of the note in each order. Unit: bytes.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=NOTE_BYTES_MAX))]
    note_bytes: u32,
    /// End after so many orders, also counting those of earlier runs. Default: never.
    #[arg(long)]
    count: Option<u64>,
}

/// Appends until there are enough orders, or until `stop`; then says how many the Writer has
/// answered for.
///
/// # Errors
/// Only `out` fails: everything else is tried again.
pub(crate) async fn run(
    args: Args,
    stop: impl Future<Output = ()>,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let mut stop = pin!(stop);
    let mut pause = interval(Duration::from_nanos(NANOS_PER_SECOND / args.rate.max(1)));
    pause.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let mut known = None;
    let mut is_told_to_stop = false;
    drop(writeln!(io::stderr(), "appending to {} as {}", args.stream, args.producer));
    while !is_told_to_stop {
        let end = async {
            let mut door = Door::open(&args, &mut known).await?;
            loop {
                let is_enough = args.count.is_some_and(|count| door.next_number >= count);
                let goes_on = !is_told_to_stop && !is_enough;
                // Not while an answer is missing: whether that order was written would be unknown.
                if !goes_on && !door.is_waiting() {
                    return anyhow::Ok(());
                }
                tokio::select! {
                    // An answer tells more than a call that has ended.
                    biased;
                    answer = door.answer(), if door.is_waiting() => {
                        answer?;
                        known = Some(door.known);
                    }
                    () = stop.as_mut(), if !is_told_to_stop => is_told_to_stop = true,
                    _ = pause.tick(), if goes_on && door.has_place() => door.append(&args)?,
                }
            }
        };
        match end.await {
            Ok(()) => break,
            Err(error) => {
                drop(writeln!(io::stderr(), "again in {RETRY:?}: {error:#}"));
                if !is_told_to_stop {
                    tokio::select! {
                        () = stop.as_mut() => is_told_to_stop = true,
                        () = sleep(RETRY) => {}
                    }
                }
            }
        }
    }
    let orders = known.map(|known| known.answered);
    let end = json!({ "stream": args.stream, "producer": args.producer, "orders": orders });
    Ok(writeln!(out, "{end}")?)
}

/// What is appended, as JSON.
#[derive(Debug, Serialize)]
struct Order<'a> {
    producer: &'a str,
    /// From 0 on, of this producer in this stream.
    number: u64,
    item: &'a str,
    quantity: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<String>,
}

/// What is read of an order.
#[derive(Debug, Deserialize)]
struct Written {
    producer: String,
    number: u64,
}

/// What a run has heard of its orders in the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Known {
    /// All orders below this number are written.
    answered: u64,
    /// The number of the order that has the producer's sequence 0: more than 0 if the Writer has
    /// forgotten those before.
    first: u64,
}

/// A call of `Append` under a producer.
struct Door {
    requests: mpsc::Sender<AppendRequest>,
    answers: Streaming<AppendResponse>,
    id: u64,
    epoch: u32,
    /// Of the next order that is sent.
    next_number: u64,
    known: Known,
    in_flight_max: u64,
}

impl fmt::Debug for Door {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Door")
            .field("next_number", &self.next_number)
            .field("known", &self.known)
            .finish_non_exhaustive()
    }
}

impl Door {
    /// Asks which number comes next. `known` is what this run has heard of it, and hears now.
    async fn open(args: &Args, known: &mut Option<Known>) -> anyhow::Result<Self> {
        let channel: Channel = args.endpoint.connect().await.context("the pusher of this pod")?;
        let mut local = LocalClient::new(channel);
        // A Writer that has forgotten must not begin again at 0.
        let resume = known.map(|Known { answered, first }| answered.saturating_sub(first));
        let (answer, heard) = match init(&mut local, args, resume).await {
            Ok(answer) => (answer, resume.unwrap_or_default()),
            Err(status) if is_unknown_producer(&status) => {
                let next = next_in_stream(&mut local, args).await?;
                let Args { stream, producer, .. } = args;
                drop(writeln!(
                    io::stderr(),
                    "the Writer does not know {producer} in {stream} any more: the stream was \
                     replaced, or nothing came for long; it has {next} orders of it, goes on with \
                     number {next}"
                ));
                // Now, because the answer to the next call may be lost.
                *known = Some(Known { answered: next, first: next });
                (init(&mut local, args, None).await.map_err(said)?, 0)
            }
            Err(status) => return Err(said(status)),
        };
        let InitProducerResponse { id, epoch, next_sequence, in_flight_max, .. } = answer;
        let lost = heard.saturating_sub(next_sequence);
        ensure!(lost == 0, "the Writer has lost {lost} orders that it has answered for");
        let first = known.map_or(0, |known| known.first);
        let now = Known { answered: first + next_sequence, first };
        *known = Some(now);
        let in_flight_max = in_flight_max.clamp(1, args.in_flight);
        // A place for each order without an answer: sending never waits.
        let (requests, outgoing) = mpsc::channel(usize::try_from(in_flight_max)?);
        let answers = local.append(ReceiverStream::new(outgoing)).await.map_err(said)?.into_inner();
        Ok(Self {
            requests,
            answers,
            id,
            epoch,
            next_number: now.answered,
            known: now,
            in_flight_max: in_flight_max.into(),
        })
    }

    /// Whether an order has no answer yet.
    fn is_waiting(&self) -> bool {
        self.known.answered < self.next_number
    }

    /// Whether one more may be on its way.
    fn has_place(&self) -> bool {
        self.next_number - self.known.answered < self.in_flight_max
    }

    /// Sends the next order on its way.
    fn append(&mut self, args: &Args) -> anyhow::Result<()> {
        let number = self.next_number;
        let note = (args.note_bytes > 0)
            .then(|| usize::try_from(args.note_bytes).map(|bytes| "x".repeat(bytes)))
            .transpose()?;
        let order = Order { producer: &args.producer, number, item: "tea", quantity: 1, note };
        let body = serde_json::to_string(&order)?;
        let sequence = number - self.known.first;
        let record = Record { value: body.into_bytes().into(), headers: Vec::new() };
        let request = AppendRequest {
            stream: args.stream.clone(),
            records: Records::encode(&[record])?.bytes().clone(),
            producer: Some(Producer { id: self.id, epoch: self.epoch, sequence }),
            ..AppendRequest::default()
        };
        self.requests.try_send(request).ok().context("the pusher has ended the call")?;
        self.next_number += 1;
        Ok(())
    }

    /// Waits until the oldest order without an answer is written.
    ///
    /// # Cancel safety
    /// Safe to drop: no answer gets lost.
    async fn answer(&mut self) -> anyhow::Result<()> {
        let answer = self.answers.message().await.map_err(said)?;
        match answer.and_then(|answer| answer.answer).context("the pusher has ended the call")? {
            Answer::Appended(_) => {
                self.known.answered += 1;
                Ok(())
            }
            Answer::Refused(refusal) => Err(anyhow::anyhow!(refusal.message)),
        }
    }
}

/// Makes or takes over the producer.
async fn init(
    local: &mut LocalClient<Channel>,
    args: &Args,
    resume_sequence: Option<u64>,
) -> Result<InitProducerResponse, tonic::Status> {
    let (stream, name) = (args.stream.clone(), args.producer.clone());
    let request = InitProducerRequest { stream, name, resume_sequence };
    Ok(local.init_producer(request).await?.into_inner())
}

fn is_unknown_producer(status: &tonic::Status) -> bool {
    Refusal::from_status(status).reason() == Reason::UnknownProducer
}

/// Reads the stream to its end: the number behind the last order of this producer.
async fn next_in_stream(local: &mut LocalClient<Channel>, args: &Args) -> anyhow::Result<u64> {
    let request = ReadRequest {
        stream: args.stream.clone(),
        // All that are kept: how many orders of others are behind the last of ours, nobody knows.
        start: Some(Start::LastRecords(u64::MAX)),
        ..ReadRequest::default()
    };
    let mut items = local.read(request).await.map_err(said)?.into_inner();
    let mut next = 0;
    while let Some(item) = items.message().await.map_err(said)? {
        match item.item.context("the pusher has ended the read")? {
            Item::Batches(batches) => {
                for batch in batches.batches {
                    for record in Batch::decode(batch)?.iter() {
                        let order = serde_json::from_slice::<Written>(&record?.1.value);
                        // Others may append what they want.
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
            Item::Chunk(_) | Item::Moved(_) => {
                anyhow::bail!("the pusher tells places of chunks though nobody asked for them")
            }
        }
    }
    anyhow::bail!("the pusher has ended the read before the end of the stream")
}

/// The text of a status, which is for people.
#[expect(clippy::needless_pass_by_value, reason = "the form that `map_err` takes")]
fn said(status: tonic::Status) -> anyhow::Error {
    anyhow::anyhow!("{}", status.message())
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::{Arc, Mutex};

    use clap::Parser;
    use pyramid_protocol::Offset;
    use pyramid_protocol::net::{self, TcpAccept};
    use pyramid_protocol::pb::v1 as pb;
    use pyramid_protocol::pb::v1::local_server::{Local, LocalServer};
    use tokio::sync::Semaphore;
    use tokio::task::JoinSet;
    use tokio_stream::{Stream, StreamExt};
    use tonic::{Request, Response, Status};

    use super::*;

    #[derive(Debug, clap::Parser)]
    struct Command {
        #[command(flatten)]
        args: Args,
    }

    #[derive(Clone, Default)]
    struct Pusher(Arc<Mutex<State>>);

    #[derive(Default)]
    struct State {
        epoch: u32,
        bodies: Vec<String>,
        /// Orders that were written before the Writer forgot the producer: its sequences begin behind
        /// them.
        forgotten: usize,
        /// The Writer does not know the producer.
        is_lost: bool,
        /// The producer is made, and its answer is lost.
        lose_init: bool,
        /// The append of this number is written and then not answered.
        lose: Option<u64>,
        /// So many calls are refused, because the stream is not known yet.
        unknown: u32,
        resumed: Vec<Option<u64>>,
        /// Appends that the Writer allows without an answer.
        in_flight_max: u32,
        /// Each answer takes a permit of it, if it is there.
        gate: Option<Arc<Semaphore>>,
        /// Answers that were let through the gate.
        let_through: usize,
        /// The most that were written and not let through.
        most_in_flight: usize,
        reading: JoinSet<()>,
    }

    impl State {
        fn next_sequence(&self) -> u64 {
            u64::try_from(self.bodies.len() - self.forgotten).unwrap()
        }

        /// The Stream is replaced by one with these orders, or, if they are the same, its producers are
        /// forgotten.
        fn forget(&mut self, bodies: Vec<String>) {
            self.forgotten = bodies.len();
            self.bodies = bodies;
            self.is_lost = true;
        }
    }

    type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

    impl Pusher {
        fn append_one(&self, request: &AppendRequest) -> Result<AppendResponse, Status> {
            let mut state = self.0.lock().unwrap();
            let producer = request.producer.unwrap();
            let written = state.next_sequence();
            assert_eq!((request.stream.as_str(), producer.epoch), ("orders", state.epoch));
            assert_eq!(producer.sequence, written, "out of order");
            let records = Records::check(request.records.clone()).unwrap();
            for record in Batch::new(Offset::START, 0, &records).iter() {
                state.bodies.push(String::from_utf8(record.unwrap().1.value.to_vec()).unwrap());
            }
            state.most_in_flight = state.most_in_flight.max(state.bodies.len() - state.let_through);
            if state.lose == Some(written) {
                return Err(Status::unavailable("the connection broke"));
            }
            Ok(AppendResponse { answer: Some(Answer::Appended(pb::Appended::default())) })
        }
    }

    #[tonic::async_trait]
    impl Local for Pusher {
        type AppendStream = Answers<AppendResponse>;
        type ReadStream = Answers<pb::ReadResponse>;

        async fn append(
            &self,
            request: Request<Streaming<AppendRequest>>,
        ) -> Result<Response<Self::AppendStream>, Status> {
            let (pusher, mut requests) = (self.clone(), request.into_inner());
            let (sender, answers) = mpsc::channel(100);
            let mut state = self.0.lock().unwrap();
            // Requests are read and written while answers wait.
            state.reading.spawn(async move {
                while let Some(request) = requests.next().await {
                    let answer = request.and_then(|request| pusher.append_one(&request));
                    let has_ended = answer.is_err();
                    if sender.send(answer).await.is_err() || has_ended {
                        break;
                    }
                }
            });
            let gate = state.gate.clone();
            let answers = ReceiverStream::new(answers).then(move |answer| {
                let gate = gate.clone();
                async move {
                    if let Some(gate) = gate {
                        gate.acquire().await.unwrap().forget();
                    }
                    answer
                }
            });
            Ok(Response::new(Box::pin(answers)))
        }

        async fn init_producer(
            &self,
            request: Request<InitProducerRequest>,
        ) -> Result<Response<InitProducerResponse>, Status> {
            let mut state = self.0.lock().unwrap();
            if state.unknown > 0 {
                state.unknown -= 1;
                return Err(Status::not_found("not known yet"));
            }
            let resume_sequence = request.into_inner().resume_sequence;
            state.resumed.push(resume_sequence);
            if state.is_lost && resume_sequence.is_some() {
                return Err(Refusal::new(Reason::UnknownProducer, "expired or lost").into());
            }
            state.is_lost = false;
            state.epoch += 1;
            if std::mem::take(&mut state.lose_init) {
                return Err(Status::unavailable("the connection broke"));
            }
            Ok(Response::new(InitProducerResponse {
                id: 1,
                epoch: state.epoch,
                next_sequence: state.next_sequence(),
                known: state.epoch > 1,
                in_flight_max: state.in_flight_max,
                written_crc32c: None,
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
                let record = Record { value: body.into_bytes().into(), headers: Vec::new() };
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

        async fn drain(
            &self,
            _request: Request<pb::DrainRequest>,
        ) -> Result<Response<pb::DrainResponse>, Status> {
            Err(Status::unimplemented("drain"))
        }
    }

    /// Runs a producer up to this count, and returns what it printed.
    async fn produce(address: &str, count: &str) -> String {
        let endpoint = format!("http://{address}");
        let flags = ["produce", "--endpoint", &endpoint, "--rate", "1000", "--count", count];
        let mut out = Vec::new();
        let args = Command::try_parse_from(flags).unwrap().args;
        run(args, std::future::pending(), &mut out).await.unwrap();
        String::from_utf8(out).unwrap()
    }

    fn serve(pusher: &Pusher, accept: TcpAccept) -> JoinSet<Result<(), tonic::transport::Error>> {
        let service = LocalServer::new(pusher.clone());
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            net::server().add_service(service).serve_with_incoming(net::incoming(accept)).await
        });
        serving
    }

    #[tokio::test]
    async fn each_number_is_written_once_though_answers_are_lost_and_runs_end() {
        let accept = TcpAccept::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let address = accept.local_address().unwrap().to_string();
        let pusher = Pusher::default();
        *pusher.0.lock().unwrap() =
            State { lose: Some(2), unknown: 1, in_flight_max: 16, ..State::default() };
        let _serving = serve(&pusher, accept);
        let end = |orders: u64| {
            let end = json!({ "stream": "orders", "producer": "orders", "orders": orders });
            format!("{end}\n")
        };
        assert_eq!(produce(&address, "5").await, end(5));
        assert_eq!(produce(&address, "8").await, end(8));
        assert_eq!(produce(&address, "8").await, end(8));
        let state = pusher.0.lock().unwrap();
        let numbered = |number: u64| json!({ "producer": "orders", "number": number, "item": "tea", "quantity": 1 });
        let expected: Vec<serde_json::Value> = (0..8).map(numbered).collect();
        let bodies: Vec<serde_json::Value> =
            state.bodies.iter().map(|body| serde_json::from_str(body).unwrap()).collect();
        assert_eq!(bodies, expected);
        assert_eq!(state.resumed, [None, Some(2), None, None]);
    }

    #[tokio::test]
    async fn told_to_stop_it_says_how_many_were_answered_for() {
        let accept = TcpAccept::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let endpoint = format!("http://{}", accept.local_address().unwrap());
        let pusher = Pusher::default();
        pusher.0.lock().unwrap().in_flight_max = 16;
        let _serving = serve(&pusher, accept);
        let enough = async {
            while pusher.0.lock().unwrap().bodies.len() < 3 {
                tokio::task::yield_now().await;
            }
        };
        let flags = ["produce", "--endpoint", &endpoint, "--rate", "1000"];
        let args = Command::try_parse_from(flags).unwrap().args;
        let mut out = Vec::new();
        run(args, enough, &mut out).await.unwrap();
        let written = pusher.0.lock().unwrap().bodies.len();
        let said: serde_json::Value = serde_json::from_slice(&out).unwrap();
        assert_eq!(said, json!({ "stream": "orders", "producer": "orders", "orders": written }));
    }

    #[tokio::test]
    async fn told_to_stop_without_a_pusher_it_has_no_count() {
        let accept = TcpAccept::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let endpoint = format!("http://{}", accept.local_address().unwrap());
        drop(accept);
        let args = Command::try_parse_from(["produce", "--endpoint", &endpoint]).unwrap().args;
        let mut out = Vec::new();
        run(args, async {}, &mut out).await.unwrap();
        let said: serde_json::Value = serde_json::from_slice(&out).unwrap();
        assert_eq!(said["orders"], serde_json::Value::Null);
    }

    /// The most orders that were on their way at once, where the Writer allows `in_flight_max` and the
    /// flag `asked_for`. Each answer waits until no more orders come without it.
    async fn most_in_flight(in_flight_max: u32, asked_for: &str, expected: usize) -> usize {
        const COUNT: usize = 40;
        let accept = TcpAccept::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let endpoint = format!("http://{}", accept.local_address().unwrap());
        let pusher = Pusher::default();
        let gate = Arc::new(Semaphore::new(0));
        *pusher.0.lock().unwrap() =
            State { in_flight_max, gate: Some(Arc::clone(&gate)), ..State::default() };
        let _serving = serve(&pusher, accept);
        let letting_through = async {
            for let_through in 0..COUNT {
                let in_flight = expected.min(COUNT - let_through);
                while pusher.0.lock().unwrap().bodies.len() < let_through + in_flight {
                    tokio::task::yield_now().await;
                }
                pusher.0.lock().unwrap().let_through += 1;
                gate.add_permits(1);
            }
        };
        let count = COUNT.to_string();
        let flags = ["produce", "--endpoint", &endpoint, "--rate", "100000", "--count", &count];
        let args = Command::try_parse_from([&flags[..], &["--in-flight", asked_for]].concat());
        let mut out = Vec::new();
        let producing = run(args.unwrap().args, std::future::pending(), &mut out);
        let (produced, ()) = tokio::join!(producing, letting_through);
        produced.unwrap();
        let state = pusher.0.lock().unwrap();
        assert_eq!(state.bodies.len(), COUNT);
        state.most_in_flight
    }

    #[tokio::test]
    async fn as_many_orders_are_on_their_way_as_the_writer_and_the_flag_allow() {
        for (in_flight_max, asked_for, expected) in
            [(16, "16", 16), (16, "3", 3), (3, "16", 3), (1, "16", 1), (0, "16", 1)]
        {
            let most = most_in_flight(in_flight_max, asked_for, expected).await;
            assert_eq!(most, expected, "{in_flight_max} and {asked_for}");
        }
    }

    #[tokio::test]
    async fn a_writer_that_has_forgotten_answered_orders_gets_no_more() {
        let accept = TcpAccept::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let endpoint = format!("http://{}", accept.local_address().unwrap());
        let pusher = Pusher::default();
        pusher.0.lock().unwrap().bodies = vec![String::new(); 3];
        let _serving = serve(&pusher, accept);
        let args = Command::try_parse_from(["produce", "--endpoint", &endpoint]).unwrap().args;
        let heard = |answered| Some(Known { answered, first: 0 });
        for known in [None, heard(2), heard(3)] {
            let door = Door::open(&args, &mut known.clone()).await.unwrap();
            assert_eq!((door.next_number, door.known.answered), (3, 3), "{known:?}");
        }
        let error = Door::open(&args, &mut heard(5)).await.unwrap_err();
        assert_eq!(error.to_string(), "the Writer has lost 2 orders that it has answered for");
    }

    fn order(producer: &str, number: u64) -> serde_json::Value {
        json!({ "producer": producer, "number": number, "item": "tea", "quantity": 1 })
    }

    /// Appends four orders, of which the last gets no answer because the Writer has forgotten the
    /// producer; the stream then has `forget` of what it had. Four more come. What is in it at the end,
    /// with which sequences the producer was taken up, and how many orders the run has counted.
    async fn forgotten(
        forget: impl Fn(&[String]) -> Vec<String>,
        loses_init: bool,
    ) -> (Vec<serde_json::Value>, Vec<Option<u64>>, serde_json::Value) {
        let accept = TcpAccept::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let endpoint = format!("http://{}", accept.local_address().unwrap());
        let pusher = Pusher::default();
        let gate = Arc::new(Semaphore::new(3));
        *pusher.0.lock().unwrap() = State {
            lose: Some(3),
            in_flight_max: 1,
            gate: Some(Arc::clone(&gate)),
            ..State::default()
        };
        let _serving = serve(&pusher, accept);
        let forgetting = async {
            while pusher.0.lock().unwrap().bodies.len() < 4 {
                tokio::task::yield_now().await;
            }
            let mut state = pusher.0.lock().unwrap();
            let left = forget(&state.bodies);
            state.forget(left);
            (state.lose, state.lose_init) = (None, loses_init);
            gate.add_permits(100);
        };
        let enough = async {
            forgetting.await;
            let before = pusher.0.lock().unwrap().forgotten;
            while pusher.0.lock().unwrap().bodies.len() < before + 4 {
                tokio::task::yield_now().await;
            }
        };
        let flags = ["produce", "--endpoint", &endpoint, "--rate", "1000"];
        let args = Command::try_parse_from(flags).unwrap().args;
        let mut out = Vec::new();
        run(args, enough, &mut out).await.unwrap();
        let said: serde_json::Value = serde_json::from_slice(&out).unwrap();
        let state = pusher.0.lock().unwrap();
        let bodies = state.bodies.iter().map(|body| serde_json::from_str(body).unwrap()).collect();
        (bodies, state.resumed.clone(), said["orders"].clone())
    }

    /// The orders of the producer `orders` below this number.
    fn orders_below(end: usize) -> Vec<serde_json::Value> {
        (0..end).map(|number| order("orders", u64::try_from(number).unwrap())).collect()
    }

    #[tokio::test]
    async fn in_a_stream_that_took_the_place_of_another_numbers_begin_at_0() {
        let (bodies, resumed, said) = forgotten(|_| Vec::new(), false).await;
        assert_eq!(bodies, orders_below(bodies.len()));
        assert_eq!((resumed, said), (vec![None, Some(3), None], json!(bodies.len())));
    }

    #[tokio::test]
    async fn an_order_without_an_answer_is_looked_for_in_the_stream_and_not_written_twice() {
        let others = [order("other", 70).to_string()];
        // It was written, and then others appended; or it was not.
        for written in [4, 3] {
            let forget = |bodies: &[String]| [&bodies[..written], &others[..]].concat();
            let (mut bodies, resumed, said) = forgotten(forget, false).await;
            assert_eq!(bodies.remove(written), order("other", 70));
            assert_eq!(bodies, orders_below(bodies.len()));
            assert_eq!((resumed, said), (vec![None, Some(3), None], json!(bodies.len())));
        }
    }

    #[tokio::test]
    async fn a_producer_that_was_made_anew_without_hearing_of_it_goes_on() {
        let (bodies, resumed, said) = forgotten(<[String]>::to_vec, true).await;
        assert_eq!(bodies, orders_below(bodies.len()));
        assert_eq!((resumed, said), (vec![None, Some(3), None, Some(0)], json!(bodies.len())));
    }
}
