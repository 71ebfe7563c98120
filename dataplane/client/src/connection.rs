//! [`Client`]: leader discovery and retries for unary calls.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use pyramid_protocol::limits::MESSAGE_BYTES_MAX;
use pyramid_protocol::net::{self, Connect};
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{Backoff, Entropy, SystemEntropy};
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::transport::Channel;
use tonic::{Response, Status};

/// The backoff for reconnecting to a Writer.
pub(crate) const RETRY: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));
/// The default time for which a unary call is retried.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for one attempt, so that a hung replica does not use up the whole call timeout.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of cached channels, including those to leaders learned from redirects.
const CHANNELS_MAX: usize = 16;

/// The configuration of a [`Client`].
#[derive(Clone)]
pub struct Options {
    /// The `host:port` of at least one replica. They are tried in turn until the leader is found.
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
        f.debug_struct("Options").field("addresses", &self.addresses).finish_non_exhaustive()
    }
}

/// The error from a call to the Writer.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// The configured addresses are invalid.
    #[error("invalid address {address:?}; specify host:port of at least one Writer replica")]
    Address {
        /// The first invalid address, or empty if the list is empty.
        address: String,
    },
    /// The Writer refused the call. The refusal indicates whether and when to retry.
    #[error("{}", .0.message)]
    Refused(Box<Refusal>),
    /// No replica responded in time. Retry later. The call may have taken effect.
    #[error("no response from the Writer at {address}: {}", .last.message)]
    NoAnswer {
        /// The replica that was tried last.
        address: String,
        /// The last error from that replica or the network.
        last: Box<Refusal>,
    },
}

impl Error {
    /// Converts the error into a refusal.
    #[must_use]
    pub fn into_refusal(self) -> Refusal {
        match self {
            Self::Address { .. } => Refusal::new(Reason::Invalid, self.to_string()),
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
    target: Mutex<CurrentReplica>,
}

/// The replica that calls are currently sent to.
struct CurrentReplica {
    /// The `host:port` of the replicas to try in turn.
    addresses: Vec<String>,
    address: String,
    /// A counter that increases whenever the target changes.
    generation: u64,
    /// The index of the next address to try.
    next: usize,
    channels: HashMap<String, Channel>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("address", &self.target().address).finish_non_exhaustive()
    }
}

/// A handle for calling one replica and reporting its failures.
#[derive(Clone, Debug)]
pub struct Writer {
    client: Client,
    calls: WriterClient<Channel>,
    address: String,
    generation: u64,
}

impl Client {
    /// Creates a client that connects on its first call.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Address`] if an address is invalid or none is given.
    pub fn new(options: Options) -> Result<Self, Error> {
        let addresses = options.addresses.clone();
        let channels = channels(&options.connect, &addresses)?;
        let address = addresses.first().cloned().unwrap_or_default();
        let target =
            Mutex::new(CurrentReplica { addresses, address, generation: 0, next: 1, channels });
        Ok(Self { shared: Arc::new(ClientInner { options, target }) })
    }

    /// Replaces the replica addresses. The current replica remains the target if it is still
    /// listed. Calls in flight are not affected.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Address`] and leaves the client unchanged if the addresses are invalid.
    pub fn set_addresses(&self, addresses: Vec<String>) -> Result<(), Error> {
        let mut channels = channels(&self.shared.options.connect, &addresses)?;
        let mut target = self.target();
        for (address, channel) in &mut channels {
            if let Some(open) = target.channels.get(address) {
                channel.clone_from(open);
            }
        }
        if !channels.contains_key(&target.address) {
            target.address = addresses.first().cloned().unwrap_or_default();
            target.generation += 1;
        }
        target.next = 1;
        target.channels = channels;
        target.addresses = addresses;
        Ok(())
    }

    /// Returns a handle for the current target replica.
    ///
    /// # Panics
    ///
    /// Does not panic, because the target always has a channel.
    #[must_use]
    pub fn writer(&self) -> Writer {
        let target = self.target();
        let channel = target.channels.get(&target.address).expect("the target has a channel");
        let calls = WriterClient::new(channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Writer {
            client: self.clone(),
            calls,
            address: target.address.clone(),
            generation: target.generation,
        }
    }

    /// Returns the random source for retry jitter.
    #[must_use]
    pub fn entropy(&self) -> &dyn Entropy {
        &*self.shared.options.entropy
    }

    /// Returns the leader's view of a stream.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time.
    pub async fn get_stream(&self, request: pb::GetStreamRequest) -> Result<pb::StreamInfo, Error> {
        self.call(request, |mut grpc, request| async move { grpc.get_stream(request).await }).await
    }

    /// Lists streams, ordered by name.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time.
    pub async fn list_streams(
        &self,
        request: pb::ListStreamsRequest,
    ) -> Result<pb::ListStreamsResponse, Error> {
        self.call(request, |mut grpc, request| async move { grpc.list_streams(request).await })
            .await
    }

    /// Creates or takes over a producer. A retry after a lost response takes over the producer that
    /// the first attempt created.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time.
    pub async fn init_producer(
        &self,
        request: pb::InitProducerRequest,
    ) -> Result<pb::InitProducerResponse, Error> {
        self.call(request, |mut grpc, request| async move { grpc.init_producer(request).await })
            .await
    }

    /// Advances the first offset of a stream. Requires the `manage` permission.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time.
    pub async fn trim(&self, request: pb::TrimRequest) -> Result<pb::TrimResponse, Error> {
        self.call(request, |mut grpc, request| async move { grpc.trim(request).await }).await
    }

    /// Seals the unsealed records into a chunk immediately. Requires the `manage` permission.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time.
    pub async fn seal(&self, request: pb::SealRequest) -> Result<pb::SealResponse, Error> {
        self.call(request, |mut grpc, request| async move { grpc.seal(request).await }).await
    }

    /// Retries a call until it succeeds, fails permanently or times out.
    async fn call<R: Clone, T, F, Fut>(&self, request: R, attempt: F) -> Result<T, Error>
    where
        F: Fn(WriterClient<Channel>, R) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = Instant::now() + self.shared.options.call_timeout;
        let mut backoff = RETRY;
        loop {
            let writer = self.writer();
            let attempt_deadline = deadline.min(Instant::now() + ATTEMPT_TIMEOUT);
            let response = attempt(writer.calls(), request.clone());
            let refusal = match timeout_at(attempt_deadline, response).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) => Refusal::from_status(&status),
                Err(_elapsed) => Refusal::unknown(Reason::Unavailable, "request timed out"),
            };
            writer.failed(&refusal);
            if !refusal.retry {
                return Err(Error::Refused(Box::new(refusal)));
            }
            let retry_at = Instant::now() + retry_delay(&refusal, &mut backoff, self.entropy());
            if retry_at >= deadline {
                return Err(Error::NoAnswer { address: writer.address, last: Box::new(refusal) });
            }
            sleep_until(retry_at).await;
        }
    }

    fn target(&self) -> MutexGuard<'_, CurrentReplica> {
        self.shared.target.lock()
    }

    /// Switches to another replica, unless the target has already changed since the failed call.
    fn switch_replica(&self, generation: u64, refusal: &Refusal) {
        let options = &self.shared.options;
        let mut target = self.target();
        if target.generation != generation {
            return;
        }
        let leader = match (&refusal.detail, refusal.reason()) {
            (Some(Detail::LeaderAddress(address)), Reason::NotLeader) if !address.is_empty() => {
                net::channel(Arc::clone(&options.connect), address)
                    .ok()
                    .map(|channel| (address.clone(), channel))
            }
            _ => None,
        };
        if let Some((address, channel)) = leader {
            if target.channels.len() >= CHANNELS_MAX {
                let CurrentReplica { channels, addresses, .. } = &mut *target;
                channels.retain(|kept, _| addresses.contains(kept));
            }
            target.channels.entry(address.clone()).or_insert(channel);
            target.address = address;
        } else {
            let next = target.next.checked_rem(target.addresses.len()).unwrap_or(0);
            if let Some(address) = target.addresses.get(next).cloned() {
                target.address = address;
            }
            target.next = next + 1;
        }
        target.generation += 1;
    }
}

/// Creates a channel for each address. The list must not be empty.
fn channels(
    connect: &Arc<dyn Connect>,
    addresses: &[String],
) -> Result<HashMap<String, Channel>, Error> {
    if addresses.is_empty() {
        return Err(Error::Address { address: String::new() });
    }
    let channel = |address: &String| match net::channel(Arc::clone(connect), address) {
        Ok(channel) => Ok((address.clone(), channel)),
        Err(_invalid) => Err(Error::Address { address: address.clone() }),
    };
    addresses.iter().map(channel).collect()
}

impl Writer {
    /// Returns the gRPC client for this replica.
    #[must_use]
    pub fn calls(&self) -> WriterClient<Channel> {
        self.calls.clone()
    }

    /// Returns the replica's `host:port`.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Reports a refusal. If this replica cannot serve calls, the client switches to another one.
    pub fn failed(&self, refusal: &Refusal) {
        if refusal.reason() == Reason::NotLeader || refusal.reason() == Reason::Unavailable {
            self.client.switch_replica(self.generation, refusal);
        }
    }
}

/// Returns the delay before a retry: the backoff, or the Writer's suggestion if that is longer.
pub(crate) fn retry_delay(
    refusal: &Refusal,
    backoff: &mut Backoff,
    entropy: &dyn Entropy,
) -> Duration {
    let advised = Duration::from_millis(refusal.retry_after_ms.into());
    // Follow the first redirect immediately. Later ones back off, in case of a redirect loop.
    let is_first_redirect = matches!(&refusal.detail, Some(Detail::LeaderAddress(address)) if !address.is_empty())
        && backoff.failures() == 0;
    let own = backoff.next_jittered(entropy);
    if is_first_redirect { Duration::ZERO } else { own.max(advised) }
}
