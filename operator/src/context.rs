//! The [`Context`] that all controllers share.

use std::sync::Arc;

use k8s_openapi::api::core::v1::ObjectReference;
use kube::runtime::events::{Event, EventType, Recorder};
use pyramid_protocol::text::error_chain;
use tokio::sync::watch;

use crate::metrics::Metrics;
use crate::pki::CaSecretData;
use crate::settings::Settings;
use crate::writer_client::WriterPool;

/// The clients and settings that all controllers share.
pub(crate) struct Context {
    pub(crate) client: kube::Client,
    pub(crate) settings: Settings,
    /// The operator's own namespace.
    pub(crate) namespace: String,
    /// The CA and the trust bundle, updated whenever the CA Secret changes.
    pub(crate) trust: watch::Receiver<Arc<CaSecretData>>,
    pub(crate) writers: WriterPool,
    pub(crate) recorder: Recorder,
    pub(crate) metrics: Metrics,
}

impl Context {
    /// Publishes a Kubernetes event. Failures are only logged, because events are informational and
    /// cannot be created in a terminating namespace.
    ///
    /// Events that repeat within minutes are aggregated and keep the first note, so any other
    /// object that the note names must be passed as `related`.
    pub(crate) async fn publish_event(
        &self,
        object: &ObjectReference,
        related: Option<ObjectReference>,
        type_: EventType,
        reason: &str,
        note: String,
    ) {
        let event = Event {
            type_,
            reason: reason.to_owned(),
            note: Some(note),
            action: reason.to_owned(),
            secondary: related,
        };
        if let Err(error) = self.recorder.publish(&event, object).await {
            tracing::debug!(error = error_chain(&error), reason, "failed to publish event");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::time::Duration;

    use kube::runtime::events::Reporter;
    use pyramid_protocol::SystemClock;
    use pyramid_protocol::net::{BoxIo, Connect};
    use pyramid_tls::Authority;

    use super::*;

    /// A connector that refuses every connection.
    struct RefusingConnector;

    #[tonic::async_trait]
    impl Connect for RefusingConnector {
        async fn connect(&self, _: &str) -> io::Result<BoxIo> {
            Err(io::ErrorKind::ConnectionRefused.into())
        }
    }

    impl Context {
        /// Returns a context that uses `client` and cannot reach any Writer.
        pub(crate) fn for_tests(client: kube::Client, settings: Settings) -> Self {
            let life = Duration::from_secs(1 << 20);
            let authority = Authority::generate("test.local", life, &SystemClock).unwrap();
            let (_trusts, trust) =
                watch::channel(Arc::new(CaSecretData::from_authority(authority)));
            Self {
                client: client.clone(),
                settings,
                namespace: "pyramid-system".to_owned(),
                trust,
                writers: WriterPool::plain(Arc::new(RefusingConnector)),
                recorder: Recorder::new(client, Reporter::from("test")),
                metrics: Metrics::default(),
            }
        }
    }
}
