//! A follower that reads through the local port of the first pod's pusher, and stalls on schedule.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use parking_lot::Mutex;
use pyramid_e2e::history::record_number;
use pyramid_e2e::readers::decode_run;
use pyramid_protocol::Batch;
use pyramid_protocol::json::{JsonRecord, VERSION, VERSION_HEADER};
use pyramid_protocol::pb::v1::local_client::LocalClient;
use pyramid_protocol::pb::v1::read_request::Start;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::{ReadRequest, ReadResponse};
use pyramid_runtime::net::{self, BoxIo, Connect};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::time::sleep;
use tonic::Streaming;

use super::admin::POLL_INTERVAL;
use super::network::{Host, SimNetwork};
use super::pusher::local_address;

/// The duration of a stall that never ends.
pub(super) const FOREVER: Duration = Duration::MAX;

#[derive(Clone, Copy, Debug)]
pub(super) enum Protocol {
    Grpc,
    Http,
}

impl Protocol {
    pub(super) const ALL: [Self; 2] = [Self::Grpc, Self::Http];
}

/// A time during which a reader leaves its call open and takes nothing from it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stall {
    /// The stall starts once the reader has this many records.
    pub(super) records: usize,
    pub(super) duration: Duration,
}

/// A shared handle to a reader and to what it has received.
#[derive(Clone)]
pub(super) struct LocalReader {
    connect: Arc<dyn Connect>,
    protocol: Protocol,
    stream: String,
    progress: Arc<Mutex<ReadProgress>>,
}

#[derive(Default)]
struct ReadProgress {
    /// The record numbers in the order of their arrival.
    records: Vec<u64>,
    stalls: usize,
}

impl LocalReader {
    pub(super) fn new(network: &SimNetwork, protocol: Protocol, stream: &str) -> Self {
        let connect = network.connector(Host::Clients);
        Self {
            connect,
            protocol,
            stream: stream.to_owned(),
            progress: Arc::default(),
        }
    }

    /// Follows the stream from its start, and continues at its position whenever a call ends. It
    /// returns only if a record is corrupt.
    pub(super) async fn run(self, stalls: Vec<Stall>) -> anyhow::Result<()> {
        let mut stalls = stalls.into_iter().peekable();
        loop {
            if let Ok(mut call) = self.open().await {
                loop {
                    let count = self.record_count();
                    while let Some(stall) = stalls.next_if(|stall| stall.records <= count) {
                        self.progress.lock().stalls += 1;
                        sleep(stall.duration).await;
                    }
                    let Some(records) = call.receive().await? else {
                        break;
                    };
                    self.progress.lock().records.extend(records);
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn open(&self) -> anyhow::Result<ReadCall> {
        let address = local_address(0);
        let offset = self.record_count() as u64;
        match self.protocol {
            Protocol::Grpc => {
                let request = ReadRequest {
                    stream: self.stream.clone(),
                    start: Some(Start::Offset(offset)),
                    follow: true,
                    ..ReadRequest::default()
                };
                let mut local =
                    LocalClient::new(net::channel(Arc::clone(&self.connect), &address)?);
                let responses = local.read(request).await?.into_inner();
                Ok(ReadCall::Grpc(Box::new(responses)))
            }
            Protocol::Http => {
                // With HTTP/1.0, the body is plain lines without a chunked encoding.
                let request = format!(
                    "GET /v1/streams/{}/records?offset={offset}&follow=true HTTP/1.0\r\n\
                     host: localhost\r\n{VERSION_HEADER}: {VERSION}\r\n\r\n",
                    self.stream
                );
                let mut io = BufReader::new(self.connect.connect(&address).await?);
                io.write_all(request.as_bytes()).await?;
                let status = read_line(&mut io)
                    .await
                    .context("the response has no status")?;
                ensure!(status.contains(" 200 "), "the read was refused: {status}");
                while !read_line(&mut io)
                    .await
                    .context("the headers end early")?
                    .is_empty()
                {}
                Ok(ReadCall::Http(io))
            }
        }
    }

    pub(super) fn record_count(&self) -> usize {
        self.progress.lock().records.len()
    }

    /// Returns the number of stalls that have started.
    pub(super) fn stall_count(&self) -> usize {
        self.progress.lock().stalls
    }

    pub(super) fn records(&self) -> Vec<u64> {
        self.progress.lock().records.clone()
    }

    pub(super) fn name(&self) -> String {
        format!("the {:?} reader of {}", self.protocol, self.stream)
    }
}

enum ReadCall {
    Grpc(Box<Streaming<ReadResponse>>),
    Http(BufReader<BoxIo>),
}

impl ReadCall {
    /// Returns the record numbers of the next item, or `None` once the call has ended.
    async fn receive(&mut self) -> anyhow::Result<Option<Vec<u64>>> {
        let mut records = Vec::new();
        match self {
            Self::Grpc(responses) => {
                let Ok(Some(response)) = responses.message().await else {
                    return Ok(None);
                };
                if let Some(Item::Batches(batches)) = response.item {
                    for batch in batches.batches {
                        records.extend(decode_run(&Batch::decode(batch)?)?.records);
                    }
                }
            }
            Self::Http(io) => {
                let Some(line) = read_line(io).await else {
                    return Ok(None);
                };
                if !line.is_empty() && !line.starts_with(r#"{"error""#) {
                    let record = JsonRecord::parse(line.as_bytes())?;
                    records.push(record_number(&record.value).context("a record is corrupt")?);
                }
            }
        }
        Ok(Some(records))
    }
}

/// Returns the next line without its line break, or `None` if the connection ends before that.
async fn read_line(io: &mut BufReader<BoxIo>) -> Option<String> {
    let mut line = String::new();
    io.read_line(&mut line).await.ok()?;
    Some(line.strip_suffix('\n')?.trim_end().to_owned())
}
