//! [`Arrival`]: the issuer's service behind limits for requests that have not arrived completely.
//!
//! tonic keeps a message in memory until it is complete, before any code of the service runs. So this
//! layer reads the request first, and gives it to the service when it is complete.

use std::convert::Infallible;
use std::task::{Context, Poll};
use std::time::Duration;

use http_body_util::{BodyExt as _, Limited};
use pyramid_protocol::fair_limit::{FairLimit, Permit};
use pyramid_protocol::net::Peer;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;

use super::{Error, REQUEST_BYTES_MAX, refuse};
use crate::metrics::Metrics;

/// Requests that arrive at once; one more ends the oldest of the address that has most. With
/// [`REQUEST_BYTES_MAX`] this bounds their memory: 16 MiB.
const ARRIVING_MAX: usize = 256;
/// A request of some kilobytes must have arrived by then.
pub(super) const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(super) struct Arrival<S> {
    service: S,
    limit: FairLimit,
    metrics: Metrics,
}

impl<S> Arrival<S> {
    pub(super) fn new(service: S, metrics: Metrics) -> Self {
        Self { service, limit: FairLimit::new(ARRIVING_MAX), metrics }
    }
}

impl<S: NamedService> NamedService for Arrival<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Arrival<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>
        + Clone
        + Send
        + 'static,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Body>, Infallible>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let permit = self.limit.grant(Peer::source_of(request.extensions()), 1);
        let metrics = self.metrics.clone();
        // Services of tonic are always ready, so a clone may be called.
        let mut service = self.service.clone();
        Box::pin(async move {
            match arrived(request, permit).await {
                Ok(request) => service.call(request).await,
                Err(error) => Ok(refuse(&metrics, &error).into_http()),
            }
        })
    }
}

/// The same request, complete.
async fn arrived(request: Request<Body>, mut permit: Permit) -> Result<Request<Body>, Error> {
    let (head, body) = request.into_parts();
    let reading = timeout(ARRIVAL_TIMEOUT, Limited::new(body, REQUEST_BYTES_MAX).collect());
    let read = tokio::select! {
        biased;
        () = permit.revoked() => return Err(Error::crowded()),
        read = reading => read,
    };
    match read {
        Ok(Ok(body)) => Ok(Request::from_parts(head, Body::new(body))),
        Ok(Err(_)) | Err(_) => Err(Error::Incomplete),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use pyramid_protocol::pb::v1::{Reason, Refusal};
    use tokio::task::{JoinSet, yield_now};
    use tokio::time::Instant;
    use tonic::Status;

    use super::*;
    use crate::metrics::Issue;

    /// A request of a client with this address.
    fn from(address: &str, body: Body) -> Request<Body> {
        let peer = Peer { address: address.to_owned(), ..Peer::default() };
        Request::builder().extension(peer).body(body).unwrap()
    }

    /// Why a request was refused; `None` if it has reached the service.
    async fn refused(answer: BoxFuture<Response<Body>, Infallible>) -> Option<Reason> {
        let Ok(answer) = answer.await;
        let status = Status::from_header_map(answer.headers())?;
        Some(Refusal::from_status(&status).reason())
    }

    fn half() -> Body {
        let nothing = futures::stream::pending::<Result<Bytes, std::io::Error>>();
        Body::new(axum::body::Body::from_stream(nothing))
    }

    fn bytes(len: usize) -> Body {
        Body::new(axum::body::Body::from(vec![0; len]))
    }

    #[tokio::test(start_paused = true)]
    async fn half_sent_requests_of_one_client_hold_up_no_others() {
        let metrics = Metrics::default();
        let accepts = tower::service_fn(|_: Request<Body>| async {
            Ok::<_, Infallible>(Response::new(Body::empty()))
        });
        let mut service = Arrival::new(accepts, metrics.clone());
        let mut flood = JoinSet::new();
        for _ in 0..ARRIVING_MAX + 50 {
            flood.spawn(refused(service.call(from("10.0.0.2:1", half()))));
            yield_now().await;
        }
        let start = Instant::now();
        for address in ["10.0.0.1:1", "10.0.0.2:2"] {
            let complete = service.call(from(address, bytes(REQUEST_BYTES_MAX)));
            assert_eq!(refused(complete).await, None, "{address}");
        }
        let long = service.call(from("10.0.0.1:1", bytes(REQUEST_BYTES_MAX + 1)));
        assert_eq!(refused(long).await, Some(Reason::Invalid));
        assert_eq!(start.elapsed(), Duration::ZERO);
        let ended = flood.join_all().await;
        assert_eq!(start.elapsed(), ARRIVAL_TIMEOUT);
        let count = |reason| ended.iter().filter(|ended| **ended == Some(reason)).count();
        // One more had to end for the first complete request, and left room for the others.
        let counts = (count(Reason::ResourceExhausted), count(Reason::Invalid));
        assert_eq!(counts, (51, ARRIVING_MAX - 1));
        assert_eq!(metrics.issues(Issue::Limited), 51);
    }
}
