//! A relay that copies every record to [`RELAYED`], as docs/reference/appends.md describes it.

use anyhow::{Context, bail};
use pyramid_e2e::history::numbered_record;
use pyramid_protocol::pb::v1::append_response::Result as AppendResult;
use pyramid_protocol::pb::v1::consumer_server::{Consumer, ConsumerServer};
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{
    Accepted, AppendRequest, CursorUpdate, Position, PushRequest, PushResponse, Refusal,
    WrongOffset,
};
use pyramid_protocol::{PositionToken, Records};
use pyramid_runtime::net::{channel, incoming, server};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::simulation::application::address;
use crate::simulation::database::Transaction;
use crate::simulation::network::{Host, SimNetwork};
use crate::simulation::pusher::local_address;

/// The relay's output.
pub(super) const RELAYED: &str = "relayed";

/// Serves the relay at the application's address in this pod. It appends through the first pusher.
pub(super) fn serve(
    network: &SimNetwork,
    pod: usize,
) -> anyhow::Result<impl Future<Output = ()> + use<>> {
    let host = Host::Application(pod);
    let pusher = WriterClient::new(channel(network.connector(host), &local_address(0))?);
    let accept = network.listen(host, &address(pod));
    Ok(async move {
        let serving = server().add_service(ConsumerServer::new(Relay { pusher }));
        drop(serving.serve_with_incoming(incoming(accept)).await);
    })
}

struct Relay {
    pusher: WriterClient<Channel>,
}

impl Relay {
    async fn relay(&self, push: PushRequest) -> anyhow::Result<PushResult> {
        let push = Transaction::parse(push)?;
        let next = Some(push.next);
        let requests = tokio_stream::iter([append_request(push)?]);
        let mut responses = self.pusher.clone().append(requests).await?.into_inner();
        match responses.message().await?.and_then(|it| it.result) {
            Some(AppendResult::Appended(_)) => Ok(PushResult::Accepted(Accepted { next })),
            Some(AppendResult::Refused(Refusal {
                detail: Some(Detail::CursorValue(value)),
                ..
            })) => {
                let stored = value.parse::<PositionToken>().ok().map(|it| it.0.into());
                Ok(PushResult::WrongOffset(WrongOffset { stored }))
            }
            response => bail!("append failed: {response:?}"),
        }
    }
}

fn append_request(mut push: Transaction) -> anyhow::Result<AppendRequest> {
    let token = |position: Position| PositionToken(position.try_into().unwrap()).to_string();
    let own = push.positions.remove(&push.cursor);
    let others = push.positions.into_iter();
    let mut request = AppendRequest {
        stream: RELAYED.to_owned(),
        cursor: Some(CursorUpdate {
            name: push.cursor,
            base: push.base.map(token).unwrap_or_default(),
            next: token(own.context("the push has no position for its cursor")?),
            others: others.map(|(name, at)| (name, token(at))).collect(),
        }),
        ..AppendRequest::default()
    };
    if !push.records.is_empty() {
        let output = |(_, number)| numbered_record(number, size_of::<u64>());
        let outputs: Vec<_> = push.records.into_iter().map(output).collect();
        request.records = Records::encode(&outputs)?.bytes().clone();
    }
    Ok(request)
}

#[tonic::async_trait]
impl Consumer for Relay {
    async fn push(&self, request: Request<PushRequest>) -> Result<Response<PushResponse>, Status> {
        match self.relay(request.into_inner()).await {
            Ok(result) => Ok(Response::new(PushResponse {
                result: Some(result),
            })),
            Err(error) => Err(Status::unavailable(format!("{error:#}"))),
        }
    }
}
