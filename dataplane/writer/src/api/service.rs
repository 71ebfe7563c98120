//! The `Writer` service, as producers, pushers and the command see it.
//!
//! A method here turns messages into words, makes one call, and turns the answer back. Decisions
//! are made elsewhere. Calls that last end with the process by themselves, each with its own last
//! word.

mod answer;
mod append;
mod attach;
mod read;
mod streams;
mod watch;

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::Empty;
use pyramid_protocol::limits::WATCH_STREAMS_MAX;
use pyramid_protocol::pb::v1::writer_server::Writer;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use tokio::sync::watch as tokio_watch;
use tonic::{Request, Response, Status, Streaming};

pub(crate) use self::answer::{control_refusal, failure as command_failure, recreated, wal_full};
pub(crate) use self::streams::{leaders_word, stream_info, unexpected};
use crate::api::messages::{Messages, respond};
use crate::member::rights::Caller;
use crate::member::{Member, Phase};
use crate::memory::{Account, Share};
use crate::metrics::Call;

/// Memory that a `Watch` keeps for each stream that it names: the name several times, and what was sent
/// last. Unit: bytes.
const WATCHED_STREAM_BYTES: usize = 1 << 10;

/// Stands for the answers of a call that has many: the port sends them, see [`messages`](crate::api::messages).
type SentByPort<T> = Empty<Result<T, Status>>;

/// The service. Before the replica is a member of a cluster it refuses every call, retryably.
pub struct WriterService {
    phase: tokio_watch::Receiver<Phase>,
}

impl WriterService {
    /// Serves the member once there is one.
    #[must_use]
    pub fn new(phase: tokio_watch::Receiver<Phase>) -> Self {
        Self { phase }
    }

    fn member(&self) -> Result<Arc<Member>, Refusal> {
        match &*self.phase.borrow() {
            Phase::Serving(member) => Ok(Arc::clone(member)),
            Phase::Starting(_) => Err(starting()),
            Phase::Empty => Err(Refusal::new(
                Reason::Unavailable,
                "this replica holds no data yet; it waits to be founded (Admin.Bootstrap)",
            )),
        }
    }
}

/// The replica reads its log, or stands for election.
pub(crate) fn starting() -> Refusal {
    Refusal::new(Reason::Unavailable, "this replica starts; retry")
}

#[tonic::async_trait]
impl Writer for WriterService {
    type AppendStream = SentByPort<pb::AppendResponse>;
    type ReadStream = SentByPort<pb::ReadResponse>;
    type WatchStream = SentByPort<pb::WatchResponse>;
    type AttachStream = SentByPort<pb::AttachResponse>;

    async fn append(
        &self,
        mut request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let (member, caller) = (self.member()?, Caller::of(&request)?);
        let (account, requests) = (Account::of(&request)?, Messages::of(&mut request)?);
        let open = member.metrics.open_calls.hold(Call::Append);
        Ok(respond(append::answers(member, caller, account, requests), open))
    }

    async fn read(
        &self,
        request: Request<pb::ReadRequest>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        let (member, caller) = (self.member()?, Caller::of(&request)?);
        let account = Account::of(&request)?;
        let open = member.metrics.open_calls.hold(Call::Read);
        Ok(respond(read::items(member, caller, account, request.into_inner()), open))
    }

    async fn watch(
        &self,
        request: Request<pb::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (member, caller) = (self.member()?, Caller::of(&request)?);
        let shutdown = member.shutdown.clone().cancelled_owned();
        // More of them are refused below.
        let streams = request.get_ref().streams.len().min(WATCH_STREAMS_MAX);
        let account = Account::of(&request)?;
        let held = account.hold(Share::Reads, streams * WATCHED_STREAM_BYTES);
        let held = held.map_err(Refusal::from)?;
        let open = member.metrics.open_calls.hold(Call::Watch);
        let answers = watch::answers(member, caller, account, request.get_ref())?;
        Ok(respond(answers.take_until(shutdown), (open, held)))
    }

    async fn attach(
        &self,
        mut request: Request<Streaming<pb::AttachRequest>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let (member, caller) = (self.member()?, Caller::of(&request)?);
        let (account, requests) = (Account::of(&request)?, Messages::of(&mut request)?);
        let open = member.metrics.open_calls.hold(Call::Attach);
        Ok(respond(attach::answers(member, caller, account, requests), open))
    }

    async fn get_stream(
        &self,
        request: Request<pb::GetStreamRequest>,
    ) -> Result<Response<pb::StreamInfo>, Status> {
        let caller = Caller::of(&request)?;
        let info = streams::get(&*self.member()?, &caller, request.into_inner()).await?;
        Ok(Response::new(info))
    }

    async fn list_streams(
        &self,
        request: Request<pb::ListStreamsRequest>,
    ) -> Result<Response<pb::ListStreamsResponse>, Status> {
        let caller = Caller::of(&request)?;
        let streams = streams::list(&*self.member()?, &caller, request.get_ref()).await?;
        Ok(Response::new(streams))
    }

    async fn init_producer(
        &self,
        request: Request<pb::InitProducerRequest>,
    ) -> Result<Response<pb::InitProducerResponse>, Status> {
        let caller = Caller::of(&request)?;
        let producer =
            streams::init_producer(&*self.member()?, &caller, request.into_inner()).await?;
        Ok(Response::new(producer))
    }

    async fn trim(
        &self,
        request: Request<pb::TrimRequest>,
    ) -> Result<Response<pb::TrimResponse>, Status> {
        let caller = Caller::of(&request)?;
        let trimmed = streams::trim(&*self.member()?, &caller, request.into_inner()).await?;
        Ok(Response::new(trimmed))
    }

    async fn seal(
        &self,
        request: Request<pb::SealRequest>,
    ) -> Result<Response<pb::SealResponse>, Status> {
        let caller = Caller::of(&request)?;
        let sealed = streams::seal(&*self.member()?, &caller, request.into_inner()).await?;
        Ok(Response::new(sealed))
    }
}
