//! The client for the application's `Consumer` service on localhost.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use pyramid_protocol::limits::MESSAGE_BYTES_MAX;
use pyramid_protocol::net::{Connect, Connection};
use pyramid_protocol::pb::v1::consumer_client::ConsumerClient;
use pyramid_protocol::pb::v1::{self as pb};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Code;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};

use crate::negotiation::truncate_reason;

/// Connecting to localhost either succeeds immediately or not at all.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why a push got no valid gRPC response. All of these errors are retried.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    /// The application is not listening, or the connection broke.
    #[error(
        "the application at {address} cannot be reached: {message}; start it, or configure \
         the port on which it receives pushes"
    )]
    Unreachable { address: String, message: String },
    /// The push timed out. The application may still apply it; its position check prevents
    /// duplicates.
    #[error(
        "the application at {address} did not respond within {deadline:?}; check what is \
         blocking it, or increase the push timeout"
    )]
    Timeout { address: String, deadline: Duration },
    /// The application returned a gRPC error status.
    #[error("the application at {address} returned {code:?}: {message}; see the application's log")]
    Failed { address: String, code: Code, message: String },
}

/// A client for one application. Clones share the connection.
#[derive(Clone, Debug)]
pub(crate) struct ApplicationClient {
    client: ConsumerClient<Channel>,
    address: Arc<str>,
    disconnects: watch::Receiver<u64>,
}

impl ApplicationClient {
    /// Creates a client for `address` that connects on the first push.
    /// Fails if the address is not a valid `host:port`.
    pub(crate) fn new(
        connect: Arc<dyn Connect>,
        address: &str,
    ) -> Result<Self, tonic::transport::Error> {
        let (counter, disconnects) = watch::channel(0);
        let counter = Arc::new(counter);
        // Keep-alive pings are disabled: some gRPC servers close idle connections that ping them,
        // and the exit of a local process is detected immediately anyway.
        let endpoint =
            Endpoint::from_shared(format!("http://{address}"))?.connect_timeout(CONNECT_TIMEOUT);
        let address: Arc<str> = address.into();
        let to = Arc::clone(&address);
        let connector = tower::service_fn(move |_: Uri| {
            let (connect, to, disconnects) =
                (Arc::clone(&connect), Arc::clone(&to), Arc::clone(&counter));
            async move {
                let io = connect.connect(&to).await?;
                Ok::<_, io::Error>(TokioIo::new(Connection::new(io, DisconnectGuard(disconnects))))
            }
        });
        let calls = ConsumerClient::new(endpoint.connect_with_connector_lazy(connector))
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Ok(Self { client: calls, address, disconnects })
    }

    /// Returns a counter of lost connections. After each loss, the application may be a new process
    /// with a different database, so its position must be checked again.
    pub(crate) fn disconnects(&self) -> watch::Receiver<u64> {
        self.disconnects.clone()
    }

    /// Sends one push.
    /// Fails if no response arrives. The application may have accepted the push nevertheless.
    pub(crate) async fn push(
        &self,
        request: pb::PushRequest,
        deadline: Duration,
    ) -> Result<pb::PushResponse, Error> {
        let mut calls = self.client.clone();
        match timeout(deadline, calls.push(request)).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) if is_transport_error(&status) => Err(Error::Unreachable {
                address: self.address.to_string(),
                message: root_cause(&status),
            }),
            Ok(Err(status)) => Err(Error::Failed {
                address: self.address.to_string(),
                code: status.code(),
                message: truncate_reason(status.message().to_owned()),
            }),
            Err(_elapsed) => Err(Error::Timeout { address: self.address.to_string(), deadline }),
        }
    }
}

/// Returns whether the status was generated locally for a transport failure.
fn is_transport_error(status: &tonic::Status) -> bool {
    std::error::Error::source(status).is_some()
}

/// Returns the innermost cause, which is the most specific one.
fn root_cause(status: &tonic::Status) -> String {
    let mut cause: &dyn std::error::Error = status;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

/// Increments the disconnect counter when the connection it is attached to is dropped.
struct DisconnectGuard(Arc<watch::Sender<u64>>);

impl Drop for DisconnectGuard {
    fn drop(&mut self) {
        self.0.send_modify(|disconnects| *disconnects += 1);
    }
}
