//! Pushes to the application's `Consumer` service.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Uri;
use hyper_util::rt::TokioIo;
use pyramid_protocol::limits::MESSAGE_BYTES_MAX;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::consumer_client::ConsumerClient;
use pyramid_runtime::net::{Connect, Connection};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::{DisconnectCounter, Error, InvalidTarget, SEE_LOG, TOO_LARGE, root_cause};
use crate::application::negotiation::truncate_reason;

/// Connecting to localhost either succeeds immediately or not at all.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The error of the HTTP/2 library if the server responds with text, as an HTTP/1 server does.
const NOT_HTTP2: &str = "frame with invalid size";

#[derive(Clone, Debug)]
pub(super) struct GrpcClient {
    client: ConsumerClient<Channel>,
    address: Arc<str>,
}

impl GrpcClient {
    pub(super) fn new(
        connect: Arc<dyn Connect>,
        address: &str,
        counter: DisconnectCounter,
    ) -> Result<Self, InvalidTarget> {
        // Keep-alive pings are disabled: some gRPC servers close idle connections that ping them,
        // and the exit of a local process is detected immediately anyway.
        let endpoint = Endpoint::from_shared(format!("http://{address}"));
        let endpoint = endpoint
            .map_err(|_| InvalidTarget)?
            .connect_timeout(CONNECT_TIMEOUT);
        let address: Arc<str> = address.into();
        let to = Arc::clone(&address);
        let connector = tower::service_fn(move |_: Uri| {
            let connect = Arc::clone(&connect);
            let to = Arc::clone(&to);
            let counter = counter.clone();
            async move {
                let io = connect.connect(&to).await?;
                Ok::<_, io::Error>(TokioIo::new(Connection::new(io, DisconnectGuard(counter))))
            }
        });
        let client = ConsumerClient::new(endpoint.connect_with_connector_lazy(connector))
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Ok(Self { client, address })
    }

    pub(super) async fn push(&self, request: pb::PushRequest) -> Result<pb::PushResponse, Error> {
        let response = self.client.clone().push(request).await;
        response
            .map(tonic::Response::into_inner)
            .map_err(|status| self.error(&status))
    }

    fn error(&self, status: &Status) -> Error {
        let address = self.address.to_string();
        // Only a status that was generated locally, for a transport failure, has a source.
        if std::error::Error::source(status).is_none() {
            let message = truncate_reason(status.message().to_owned());
            let advice = if is_too_large(status) {
                TOO_LARGE
            } else {
                SEE_LOG
            };
            let status = format!("{:?}", status.code());
            return Error::Failed {
                address,
                status,
                message,
                advice,
            };
        }
        match root_cause(status) {
            cause if cause.contains(NOT_HTTP2) => Error::OtherProtocol {
                address,
                expected: "gRPC",
            },
            message if is_connect_error(status) => Error::Unreachable { address, message },
            message => Error::Disconnected { address, message },
        }
    }
}

/// Returns whether an error or one of its causes is a refused or timed-out connection attempt.
fn is_connect_error(error: &(dyn std::error::Error + 'static)) -> bool {
    error.is::<tonic::ConnectError>()
        || error
            .downcast_ref::<io::Error>()
            .is_some_and(|it| it.kind() == io::ErrorKind::TimedOut)
        || error.source().is_some_and(is_connect_error)
}

/// Returns whether a gRPC library refused a message because of its size. Applications use the same
/// codes for quotas, so only the text can tell.
fn is_too_large(status: &Status) -> bool {
    let texts = [
        "larger than max",
        "exceeds maximum size",
        "exceeds the maximum",
        "too large",
    ];
    matches!(status.code(), Code::ResourceExhausted | Code::OutOfRange)
        && status.message().contains("message")
        && texts.iter().any(|text| status.message().contains(text))
}

/// Counts a disconnect when the connection that it is attached to is dropped.
struct DisconnectGuard(DisconnectCounter);

impl Drop for DisconnectGuard {
    fn drop(&mut self) {
        self.0.increment();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_limits_of_grpc_libraries_are_recognised() {
        for status in [
            Status::resource_exhausted("grpc: received message larger than max (9 vs. 8)"),
            Status::resource_exhausted("Received message larger than max (9 vs 8)"),
            Status::resource_exhausted("gRPC message exceeds maximum size 8: 9"),
            Status::resource_exhausted("Received message exceeds the maximum configured size."),
            Status::out_of_range("Error, decoded message length too large: found 9 bytes"),
        ] {
            assert!(is_too_large(&status), "{status}");
        }
        assert!(!is_too_large(&Status::resource_exhausted(
            "too many messages"
        )));
        assert!(!is_too_large(&Status::internal("message too large")));
    }
}
