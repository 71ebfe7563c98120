//! The fatal errors of a pusher. All other failures are retried.

use std::io;
use std::net::SocketAddr;

use pyramid_client::connection;
use pyramid_storage::TrustError;
use tokio::task::JoinError;

/// A fatal error of the pusher.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The Writer's addresses are invalid.
    #[error("connect to the Writer")]
    Writer(#[source] connection::Error),
    /// The TLS directory is missing or invalid.
    #[error("load the --tls directory")]
    Tls(#[source] pyramid_tls::Error),
    /// A remote Writer was configured without TLS.
    #[error(
        "{address} is not a loopback address; set --tls to a directory with the key, \
         certificate and trust bundle"
    )]
    NoTls { address: String },
    /// The CA file for the object store is invalid.
    #[error("load the --store-ca file")]
    ObjectStoreCa(#[source] TrustError),
    /// An application's address is invalid.
    #[error("invalid application address {address:?}")]
    Application { address: String },
    /// The application's ports have no authentication, so other hosts must not reach them.
    #[error("--local-listen and --kafka need a loopback address, not {address}")]
    NotLoopback { address: SocketAddr },
    /// The port for Kafka producers was requested from a build that lacks it.
    #[error("this build does not support --kafka; build it with the Cargo feature `kafka`")]
    NoKafka,
    /// A port could not be bound.
    #[error("listen on {address}")]
    Listen {
        address: SocketAddr,
        source: io::Error,
    },
    /// A task panicked, which is a bug. The pusher must be restarted.
    #[error("a pusher task failed")]
    Task(#[source] JoinError),
}
