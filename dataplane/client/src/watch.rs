//! [`watch`]: follows the next offset of several streams across reconnects.

use std::collections::BTreeMap;
use std::mem::take;
use std::pin::pin;
use std::time::Duration;

use futures::stream::{once, unfold};
use futures::{Stream, StreamExt as _};
use pyramid_protocol::StreamName;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Streaming;

use crate::connection::{Client, Error, ReplicaHandle};
use crate::retry::Retry;

/// The time a replica has to accept the call.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

struct Watch {
    client: Client,
    request: pb::WatchRequest,
    open: Option<(ReplicaHandle, Streaming<pb::WatchResponse>)>,
    retry: Retry,
}

type WatchResult = Result<Vec<pb::WatchedStream>, Error>;

/// Streams the latest next offsets: those of all streams after connecting, then those that changed.
/// Intermediate values may be skipped. The stream only ends on a permanent refusal.
pub fn watch(
    client: Client,
    streams: &[StreamName],
) -> impl Stream<Item = Result<Vec<pb::WatchedStream>, Error>> + Send + use<> {
    let streams = streams.iter().map(StreamName::to_string).collect();
    let request = pb::WatchRequest { streams };
    let watch = Watch {
        client,
        request,
        open: None,
        retry: Retry::default(),
    };
    let started = async move {
        let (sender, updates) = mpsc::channel(1);
        let mut task = JoinSet::new();
        task.spawn(watch.run(sender));
        unfold((updates, task), |(mut updates, task)| async move {
            let update = updates.recv().await?;
            Some((update, (updates, task)))
        })
    };
    once(started).flatten()
}

impl Watch {
    /// Receives responses even while the caller takes none, and keeps the latest offset of each
    /// stream. Unread responses would occupy the window that all calls of the connection share.
    async fn run(self, updates: mpsc::Sender<WatchResult>) {
        // Unlike `next`, the stream is cancel safe.
        let mut responses = pin!(unfold(self, |mut watch| async move {
            Some((watch.next().await, watch))
        }));
        let mut latest = BTreeMap::<String, pb::WatchedStream>::new();
        let error = loop {
            tokio::select! {
                biased;
                Ok(slot) = updates.reserve(), if !latest.is_empty() => {
                    slot.send(Ok(take(&mut latest).into_values().collect()));
                }
                Some(response) = responses.next() => match response {
                    Ok(streams) => {
                        latest.extend(streams.into_iter().map(|it| (it.stream.clone(), it)));
                    }
                    Err(error) => break error,
                },
            }
        };
        // The caller may have dropped the stream.
        drop(updates.send(Err(error)).await);
    }

    async fn next(&mut self) -> WatchResult {
        loop {
            let (writer, messages) = self.open.take().unzip();
            let writer = writer.unwrap_or_else(|| self.client.writer());
            let received = tokio::select! {
                biased;
                received = receive(&writer, messages, &self.request) => received,
                refusal = writer.wait_until_unresponsive() => Err(refusal),
            };
            match received {
                Ok((message, messages)) => {
                    self.retry.reset();
                    self.open = Some((writer, messages));
                    return Ok(message.streams);
                }
                Err(lost) if !lost.retry => return Err(Error::Refused(Box::new(lost))),
                Err(lost) => {
                    sleep(
                        self.retry
                            .record_failure(&writer, &lost)
                            .unwrap_or_default(),
                    )
                    .await;
                }
            }
        }
    }
}

/// Returns the next message of a call, after starting the call if `messages` is `None`.
async fn receive(
    writer: &ReplicaHandle,
    messages: Option<Streaming<pb::WatchResponse>>,
    request: &pb::WatchRequest,
) -> Result<(pb::WatchResponse, Streaming<pb::WatchResponse>), Refusal> {
    let lost = |message| Refusal::unknown(Reason::Unavailable, message);
    let mut messages = match messages {
        Some(messages) => messages,
        None => {
            let mut calls = writer.grpc_client();
            let opened = timeout(OPEN_TIMEOUT, calls.watch(request.clone())).await;
            let opened = opened.map_err(|_elapsed| lost("request timed out"))?;
            opened
                .map_err(|status| Refusal::from_status(&status))?
                .into_inner()
        }
    };
    let message = messages
        .message()
        .await
        .map_err(|status| Refusal::from_status(&status))?;
    Ok((
        message.ok_or_else(|| lost("the Writer closed the watch"))?,
        messages,
    ))
}
