//! [`watch`]: follows the next offset of several streams across reconnects.

use std::time::Duration;

use futures::Stream;
use futures::stream::unfold;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{Backoff, StreamName};
use tokio::time::{sleep, timeout};
use tonic::Streaming;

use crate::connection::{Client, Error, RETRY, Writer, retry_delay};

/// The time a replica has to accept the call.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

struct Watch {
    client: Client,
    request: pb::WatchRequest,
    open: Option<(Writer, Streaming<pb::WatchResponse>)>,
    backoff: Backoff,
    ended: bool,
}

/// Streams the latest next offsets: those of all streams after connecting, then those that changed.
/// Intermediate values may be skipped. The stream only ends on a permanent refusal.
pub fn watch(
    client: Client,
    streams: &[StreamName],
) -> impl Stream<Item = Result<Vec<pb::WatchedStream>, Error>> + Send + use<> {
    let streams = streams.iter().map(StreamName::to_string).collect();
    let request = pb::WatchRequest { streams };
    let watch = Watch { client, request, open: None, backoff: RETRY, ended: false };
    unfold(watch, |mut watch| async move {
        if watch.ended {
            return None;
        }
        let result = watch.next().await;
        watch.ended = result.is_err();
        Some((result, watch))
    })
}

impl Watch {
    async fn next(&mut self) -> Result<Vec<pb::WatchedStream>, Error> {
        loop {
            let writer = self.client.writer();
            let lost = match self.open.take() {
                None => {
                    let mut calls = writer.calls();
                    match timeout(OPEN_TIMEOUT, calls.watch(self.request.clone())).await {
                        Ok(Ok(response)) => {
                            self.open = Some((writer, response.into_inner()));
                            continue;
                        }
                        Ok(Err(status)) => Refusal::from_status(&status),
                        Err(_elapsed) => Refusal::unknown(Reason::Unavailable, "request timed out"),
                    }
                }
                Some((writer, mut messages)) => match messages.message().await {
                    Ok(Some(message)) => {
                        self.backoff.reset();
                        self.open = Some((writer, messages));
                        return Ok(message.streams);
                    }
                    Ok(None) => {
                        Refusal::unknown(Reason::Unavailable, "the Writer closed the watch")
                    }
                    Err(status) => Refusal::from_status(&status),
                },
            };
            if !lost.retry {
                return Err(Error::Refused(Box::new(lost)));
            }
            writer.failed(&lost);
            sleep(retry_delay(&lost, &mut self.backoff, self.client.entropy())).await;
        }
    }
}
