//! [`Client`]: the connections to the replicas of a Writer, and the choice among them.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{Reason, Refusal};
use pyramid_runtime::net::{self, Connect};
use pyramid_runtime::{Entropy, SystemEntropy};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::history::{KnownHistories, WriterChannel};
use crate::replicas::{AddressError, Replica, ReplicaSet, Transport};

/// The default time for which a unary call is retried.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The cap on configured timeouts, about 30 years. A longer one could overflow a deadline.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(30 * 365 * 86_400);

/// The configuration of a [`Client`].
#[derive(Clone)]
pub struct Options {
    /// The `host:port` of at least one replica. They are tried in turn until the leader is found.
    /// The client learns the other members from them, but needs one that works when it starts.
    pub addresses: Vec<String>,
    /// The transport, for example plain TCP or TLS.
    pub connect: Arc<dyn Connect>,
    /// The random source for retry jitter.
    pub entropy: Arc<dyn Entropy>,
    /// How long a unary call is retried.
    pub call_timeout: Duration,
}

impl Options {
    /// Returns options for plain TCP connections to these addresses.
    #[must_use]
    pub fn tcp(addresses: Vec<String>) -> Self {
        Self {
            addresses,
            connect: Arc::new(net::TcpConnect),
            entropy: Arc::new(SystemEntropy),
            call_timeout: CALL_TIMEOUT,
        }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("addresses", &self.addresses)
            .finish_non_exhaustive()
    }
}

/// The error from a call to the Writer.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// The list of addresses is empty.
    #[error("no address is configured; specify host:port of at least one Writer replica")]
    NoAddress,
    /// A configured address is invalid.
    #[error("invalid address {address:?}; specify host:port of a Writer replica")]
    Address {
        /// The first invalid address.
        address: String,
    },
    /// The Writer refused the call. The refusal indicates whether and when to retry.
    #[error("{}", .0.message)]
    Refused(Box<Refusal>),
    /// No attempt succeeded in time. Retry later. The call may have taken effect.
    #[error("the call to the Writer at {address} kept failing: {}", .last.message)]
    NoAnswer {
        /// The leader, or a replica that has no leader, or else the one that was tried last.
        address: String,
        /// The last error from that replica or the network.
        last: Box<Refusal>,
    },
}

impl From<AddressError> for Error {
    fn from(error: AddressError) -> Self {
        match error {
            AddressError::Empty => Self::NoAddress,
            AddressError::Invalid(address) => Self::Address { address },
        }
    }
}

impl Error {
    /// Converts the error into a refusal.
    #[must_use]
    pub fn into_refusal(self) -> Refusal {
        match self {
            Self::NoAddress | Self::Address { .. } => {
                Refusal::new(Reason::Invalid, self.to_string())
            }
            Self::Refused(refusal) | Self::NoAnswer { last: refusal, .. } => *refusal,
        }
    }
}

/// A client for a Writer. Clones are cheap and share connections.
#[derive(Clone)]
pub struct Client {
    shared: Arc<ClientInner>,
}

struct ClientInner {
    options: Options,
    replicas: Arc<ReplicaSet>,
    // Dropping the last clone of the client aborts the monitor.
    _monitor: JoinSet<()>,
}

/// A client is equal to its clones.
impl PartialEq for Client {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (replica, _) = self.shared.replicas.current();
        f.debug_struct("Client")
            .field("address", &replica.address)
            .finish_non_exhaustive()
    }
}

/// A handle for calling one replica and reporting its failures.
#[derive(Clone, Debug)]
pub struct ReplicaHandle {
    client: Client,
    replica: Arc<Replica>,
    generation: u64,
    created_at: Instant,
}

impl Client {
    /// Creates a client that connects on its first call.
    ///
    /// # Errors
    ///
    /// Fails if an address is invalid or none is given.
    pub fn new(options: Options) -> Result<Self, Error> {
        let transport = Transport {
            connect: Arc::clone(&options.connect),
            entropy: Arc::clone(&options.entropy),
            histories: KnownHistories::default(),
        };
        let replicas = ReplicaSet::new(transport, &options.addresses);
        let replicas = Arc::new(replicas?);
        let mut monitor = JoinSet::new();
        monitor.spawn(Arc::clone(&replicas).monitor());
        monitor.spawn(Arc::clone(&replicas).track_members());
        Ok(Self {
            shared: Arc::new(ClientInner {
                options,
                replicas,
                _monitor: monitor,
            }),
        })
    }

    /// Replaces the configured addresses. If one of them is a member's, the client keeps the other
    /// members too. The current replica remains the target if it is still known. Calls in flight are
    /// not affected.
    ///
    /// # Errors
    ///
    /// Fails and leaves the client unchanged if the addresses are invalid.
    pub fn set_addresses(&self, addresses: &[String]) -> Result<(), Error> {
        Ok(self.shared.replicas.set_addresses(addresses)?)
    }

    /// Returns the number of known replicas, including the discovered ones.
    #[must_use]
    pub fn replica_count(&self) -> usize {
        self.shared.replicas.count()
    }

    /// Returns the number of replicas that a search for the leader tries in turn.
    pub(crate) fn candidate_count(&self) -> usize {
        self.shared.replicas.candidate_count()
    }

    /// Returns a handle for the current target replica.
    #[must_use]
    pub fn writer(&self) -> ReplicaHandle {
        let (replica, generation) = self.shared.replicas.current();
        ReplicaHandle {
            client: self.clone(),
            replica,
            generation,
            created_at: Instant::now(),
        }
    }

    /// Returns the random source for retry jitter.
    #[must_use]
    pub fn entropy(&self) -> &dyn Entropy {
        &*self.shared.options.entropy
    }

    /// Returns how long a unary call is retried.
    pub(crate) fn call_timeout(&self) -> Duration {
        self.shared.options.call_timeout.min(TIMEOUT_MAX)
    }
}

impl ReplicaHandle {
    /// Returns the gRPC client for this replica.
    #[must_use]
    pub fn grpc_client(&self) -> WriterClient<WriterChannel> {
        self.replica.grpc_client.clone()
    }

    /// Returns the gRPC client for appends, which have a connection of their own.
    pub(crate) async fn append_client(&self) -> Result<WriterClient<WriterChannel>, Refusal> {
        // An append that a hung follower has received would end with an unknown outcome.
        self.check_guess().await?;
        Ok(self.replica.append_client.clone())
    }

    /// Returns the gRPC client for reads, which have a connection of their own.
    pub(crate) async fn read_client(&self) -> Result<WriterClient<WriterChannel>, Refusal> {
        // TLS handshakes are most of the cost of a crowded Writer's failover.
        if self.client.shared.replicas.is_crowded() {
            self.check_guess().await?;
        }
        Ok(self.replica.read_client.clone())
    }

    /// Fails instead of opening a connection for records to a replica that would not serve them.
    async fn check_guess(&self) -> Result<(), Refusal> {
        let replicas = &self.client.shared.replicas;
        Box::pin(replicas.check_guess(&self.replica, self.generation)).await
    }

    /// Reports that an open call has received a response, so the next health check can be skipped.
    pub fn report_response(&self) {
        self.replica.record_response();
    }

    /// Returns the replica's `host:port`.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.replica.address
    }

    /// Reports a refusal. If this replica cannot serve calls, the client switches to another one.
    pub fn report_failure(&self, refusal: &Refusal) {
        if Self::should_fail_over(refusal) {
            self.client.shared.replicas.switch(self.generation, refusal);
        }
    }

    /// Waits until this replica has stopped responding and the others confirm that it does not
    /// lead. A call that is still open should then end with the returned refusal. The client checks
    /// the replica for as long as the future exists.
    pub fn wait_until_unresponsive(&self) -> impl Future<Output = Refusal> + Send + use<> {
        let replica = Arc::clone(&self.replica);
        let mut abandoned = self.client.shared.replicas.register_call(&replica);
        async move {
            // The replica owns the sender, so this cannot fail.
            abandoned.changed().await.ok();
            replica.unresponsive_refusal()
        }
    }

    /// Returns whether this refusal makes the client fail over to another replica.
    pub(crate) fn should_fail_over(refusal: &Refusal) -> bool {
        matches!(refusal.reason(), Reason::NotLeader | Reason::Unavailable)
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the start of the attempt for which this handle was created.
    pub(crate) fn created_at(&self) -> Instant {
        self.created_at
    }
}
