//! Keeps a client away from a Writer that it knows a recovery has replaced.
//!
//! Each response names the [`History`] of its replica, and each request those that the client has
//! seen. A replaced replica then refuses the call before it has any effect, whichever address has led
//! to it. The calls that were already open end when the client learns of the recovery.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Fuse};
use http_body::Frame;
use pyramid_protocol::pb::v1::History;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::transport::{self, Channel};

/// The number of histories that are remembered. There are several only with siblings or other Writers.
const HISTORIES_MAX: usize = 8;

/// The histories that have replaced others, oldest first. All channels of a client share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownHistories(watch::Sender<Arc<Vec<History>>>);

impl KnownHistories {
    /// Records the history of a replica that has accepted a call with the `sent` ones.
    fn learn(&self, found: &History, sent: &[History]) {
        self.0.send_if_modified(|known| {
            // A replica accepts a call that names its successor only if it has discarded that one.
            let is_replaced = |it: &History| it.replaces(found) && !sent.contains(it);
            let is_same =
                |it: &History| it.epoch == found.epoch && it.cluster_id == found.cluster_id;
            // A follower may not have applied a discard yet.
            let is_covered = |it: &History| {
                let mut epochs = found.replaced_epochs.iter();
                is_same(it) && epochs.all(|epoch| it.replaced_epochs.contains(epoch))
            };
            if found.replaced_epochs.is_empty()
                || known.iter().any(|it| is_replaced(it) || is_covered(it))
            {
                return false;
            }
            let known = Arc::make_mut(known);
            known.retain(|it| !is_same(it) && !found.replaces(it));
            if known.len() == HISTORIES_MAX {
                known.remove(0);
            }
            known.push(found.clone());
            true
        });
    }

    /// Waits until a known history replaces `found`, and returns the error for its open calls.
    async fn wait_until_replaced(self, found: History) -> Status {
        let mut changes = self.0.subscribe();
        let is_replaced = |known: &Arc<Vec<History>>| known.iter().any(|it| it.replaces(&found));
        // This holds a sender, so the wait cannot fail.
        drop(changes.wait_for(is_replaced).await);
        Status::unavailable(format!(
            "a recovery has replaced the Writer of epoch {}",
            found.epoch
        ))
    }
}

/// A connection to a replica, on which no call is served in a history that is known to be replaced.
#[derive(Clone, Debug)]
pub struct WriterChannel {
    channel: Channel,
    histories: KnownHistories,
}

impl WriterChannel {
    pub(crate) fn new(channel: Channel, histories: KnownHistories) -> Self {
        Self { channel, histories }
    }
}

impl Service<Request<Body>> for WriterChannel {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, transport::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), transport::Error>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let histories = self.histories.clone();
        let sent = Arc::clone(&histories.0.borrow());
        for history in sent.iter() {
            history.put(request.headers_mut());
        }
        let responding = self.channel.call(request);
        Box::pin(async move {
            let mut response = responding.await?;
            let Some(found) = History::take_all(response.headers_mut()).pop() else {
                return Ok(response);
            };
            histories.learn(&found, &sent);
            let replaced = histories.wait_until_replaced(found).boxed().fuse();
            Ok(response.map(|body| Body::new(UntilReplaced { body, replaced })))
        })
    }
}

/// A response body that fails instead of delivering anything more from a replaced Writer.
struct UntilReplaced {
    body: Body,
    replaced: Fuse<BoxFuture<'static, Status>>,
}

impl http_body::Body for UntilReplaced {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Poll::Ready(status) = self.replaced.poll_unpin(cx) {
            self.body = Body::empty();
            return Poll::Ready(Some(Err(status)));
        }
        Pin::new(&mut self.body).poll_frame(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(epoch: u64, replaced: &[u64]) -> History {
        History::new(b"cluster", epoch, replaced.iter().copied())
    }

    #[test]
    fn siblings_are_kept_and_replaced_histories_dropped() {
        let known = KnownHistories::default();
        let first = history(1, &[0]);
        let second = history(2, &[0, 1]);
        let sibling = history(3, &[0]);
        // The last response is that of a call from before the second recovery.
        for found in [&history(0, &[]), &first, &second, &sibling, &first] {
            known.learn(found, &[]);
        }
        assert_eq!(**known.0.borrow(), [second, sibling]);
    }
}
