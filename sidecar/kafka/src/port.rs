//! [`Port`]: what all connections share, and what they need from the pusher.

use std::net::SocketAddr;
use std::sync::Arc;

use pyramid_client::Client;
use pyramid_client::append::AppendObserver;
use pyramid_protocol::pb::v1::{AppendRequest, Refusal};
use pyramid_runtime::{Budget, Entropy, Reservation};

use crate::failure::{ErrorCode, Failure};
use crate::memory::Memory;

/// The page that describes what works.
pub(crate) const GUIDE: &str = "docs/guides/produce-with-kafka-clients.md";

/// Kafka's limit on the length of a topic name.
const TOPIC_BYTES_MAX: usize = 249;

/// The pusher, as the port uses it.
#[async_trait::async_trait]
pub trait Host: Send + Sync + 'static {
    /// Finds the Writer of a stream, whose name may lack the namespace.
    ///
    /// # Errors
    ///
    /// Fails if the stream or its Writer is not known yet.
    fn route(&self, stream: &str) -> Result<Route, Refusal>;

    /// Returns one client for each Writer that a stream is routed to.
    ///
    /// # Errors
    ///
    /// Fails if the Writers are not known yet.
    fn writers(&self) -> Result<Vec<Client>, Refusal>;

    /// Waits for the memory of an append with `len_bytes` of records. Returns `None` if it does not
    /// become free.
    async fn admit_append(&self, len_bytes: usize) -> Option<Reservation>;

    /// Returns the observer that counts an append in the pusher's metrics and health.
    fn observe(&self, request: &AppendRequest) -> Box<dyn AppendObserver>;

    /// Counts a batch that was refused before it became an append.
    fn record_refusal(&self, stream: &str, refusal: &Refusal);

    /// Records an occurrence of `fault`, and returns whether it should be logged.
    fn admit_log(&self, fault: &str) -> bool;
}

/// A stream and its Writer.
#[derive(Debug)]
pub struct Route {
    /// The name that the Writer uses for the stream.
    pub stream: String,
    /// The Writer's unique name.
    pub writer: Arc<str>,
    /// The client of that Writer.
    pub client: Client,
}

/// The settings and the shared state of a port.
pub struct Port {
    pub(crate) host: Arc<dyn Host>,
    /// The bound address.
    pub(crate) address: SocketAddr,
    pub(crate) memory: Memory,
    pub(crate) entropy: Arc<dyn Entropy>,
}

impl Port {
    /// Creates a port that is bound to `address`, and charges its buffers to `clients`. Producer ids
    /// come from `entropy`.
    #[must_use]
    pub fn new(
        host: Arc<dyn Host>,
        address: SocketAddr,
        clients: Budget,
        entropy: Arc<dyn Entropy>,
    ) -> Self {
        Self {
            host,
            address,
            memory: Memory::new(clients),
            entropy,
        }
    }

    /// Logs a failure, because most clients show only its code.
    pub(crate) fn log_failure(&self, topic: &str, failure: &Failure) {
        let reason = failure.reason.as_str();
        if self.admit_log(topic, reason) {
            let code = failure.code as i16;
            tracing::warn!(
                topic,
                code,
                reason,
                guide = GUIDE,
                "refused a Kafka request"
            );
        }
    }

    pub(crate) fn log_disconnect(&self, reason: &str) {
        if self.admit_log("", reason) {
            tracing::warn!(reason, guide = GUIDE, "closed a Kafka connection");
        }
    }

    /// Reasons that differ only in their numbers are the same fault.
    fn admit_log(&self, topic: &str, reason: &str) -> bool {
        let reason = reason.replace(|it: char| it.is_ascii_digit(), "");
        self.host.admit_log(&format!("{topic}: {reason}"))
    }
}

/// Returns the name of a topic's stream. Kubernetes allows no capitals, `_` or `..` in a name, and
/// Kafka no `/`.
pub(crate) fn stream_name(topic: &str) -> Result<String, Failure> {
    let is_legal = |it: u8| it.is_ascii_alphanumeric() || b"._-".contains(&it);
    if !(1..=TOPIC_BYTES_MAX).contains(&topic.len()) || !topic.bytes().all(is_legal) {
        let reason = format!(
            "a topic name must have 1 to {TOPIC_BYTES_MAX} letters, digits, dots, hyphens and \
             underscores; for another namespace, use NAMESPACE..STREAM"
        );
        return Err(Failure::new(ErrorCode::InvalidTopic, reason));
    }
    let name = topic.to_ascii_lowercase().replace('_', "-");
    Ok(name.replacen("..", "/", 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_names_map_to_stream_names() {
        let longest = "a".repeat(TOPIC_BYTES_MAX);
        let too_long = "a".repeat(TOPIC_BYTES_MAX + 1);
        for (topic, expected) in [
            ("shop.public.Order_Items", Some("shop.public.order-items")),
            ("billing..invoices.v1", Some("billing/invoices.v1")),
            (longest.as_str(), Some(longest.as_str())),
            (too_long.as_str(), None),
            ("billing/invoices", None),
            ("", None),
        ] {
            assert_eq!(stream_name(topic).ok().as_deref(), expected);
        }
    }
}
