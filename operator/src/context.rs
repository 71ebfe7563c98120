//! The [`Context`] that all controllers share.

use std::sync::Arc;

use k8s_openapi::api::core::v1::ObjectReference;
use kube::runtime::events::{Event, EventType, Recorder, Reporter};
use parking_lot::Mutex;
use pyramid_runtime::text::{error_chain, truncate};
use tokio::sync::watch;

use crate::metrics::Metrics;
use crate::pki::CaSecretData;
use crate::settings::Settings;
use crate::writer_client::WriterPool;

/// The API server rejects events with a longer note.
const NOTE_BYTES_MAX: usize = 1024;

/// The clients and settings that all controllers share.
pub(crate) struct Context {
    pub(crate) client: kube::Client,
    pub(crate) settings: Settings,
    /// The operator's own namespace.
    pub(crate) namespace: String,
    /// The CA and the trust bundle, updated whenever the CA Secret changes.
    pub(crate) trust: watch::Receiver<Arc<CaSecretData>>,
    pub(crate) writers: WriterPool,
    pub(crate) recorder: EventRecorder,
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
        publish(
            &self.recorder.current(),
            object,
            related,
            type_,
            reason,
            &note,
        )
        .await;
    }

    /// Publishes an event that is never aggregated, because the note of an earlier one would mislead.
    pub(crate) async fn publish_distinct_event(
        &self,
        object: &ObjectReference,
        type_: EventType,
        reason: &str,
        note: &str,
    ) {
        publish(&self.recorder.fresh(), object, None, type_, reason, note).await;
    }
}

async fn publish(
    recorder: &Recorder,
    object: &ObjectReference,
    related: Option<ObjectReference>,
    type_: EventType,
    reason: &str,
    note: &str,
) {
    let event = Event {
        type_,
        reason: reason.to_owned(),
        note: Some(truncate(note, NOTE_BYTES_MAX).to_owned()),
        action: reason.to_owned(),
        secondary: related,
    };
    if let Err(error) = recorder.publish(&event, object).await {
        tracing::debug!(
            error = error_chain(&error),
            reason,
            "failed to publish event"
        );
    }
}

/// The number of events after which the recorder forgets the earlier ones.
const EVENTS_REMEMBERED_MAX: usize = 1_000;

/// A [`Recorder`] that is replaced regularly. kube's recorder keeps the events of the last six
/// minutes and scans them for each new one, which is too expensive when many Streams are created.
pub(crate) struct EventRecorder {
    client: kube::Client,
    reporter: Reporter,
    /// The current recorder and the number of its events.
    current: Mutex<(Recorder, usize)>,
}

impl EventRecorder {
    pub(crate) fn new(client: kube::Client, reporter: Reporter) -> Self {
        let current = Mutex::new((Recorder::new(client.clone(), reporter.clone()), 0));
        Self {
            client,
            reporter,
            current,
        }
    }

    fn fresh(&self) -> Recorder {
        Recorder::new(self.client.clone(), self.reporter.clone())
    }

    /// Returns the recorder for one event.
    fn current(&self) -> Recorder {
        let (recorder, events) = &mut *self.current.lock();
        if *events == EVENTS_REMEMBERED_MAX {
            *recorder = self.fresh();
            *events = 0;
        }
        *events += 1;
        recorder.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::time::Duration;

    use http::{Method, Request, Response};
    use kube::client::Body;
    use pyramid_runtime::SystemClock;
    use pyramid_runtime::net::{BoxIo, Connect};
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
            let lifetime = Duration::from_secs(1 << 20);
            let authority = Authority::generate("test.local", lifetime, &SystemClock).unwrap();
            let (_trusts, trust) =
                watch::channel(Arc::new(CaSecretData::from_authority(authority)));
            Self {
                client: client.clone(),
                settings,
                namespace: "pyramid-system".to_owned(),
                trust,
                writers: WriterPool::plain(Arc::new(RefusingConnector)),
                recorder: EventRecorder::new(client, Reporter::from("test")),
                metrics: Metrics::default(),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_event_is_aggregated_up_to_the_limit() {
        let methods = Arc::new(Mutex::new(Vec::new()));
        let received = Arc::clone(&methods);
        let echo = tower::service_fn(move |request: Request<Body>| {
            received.lock().push(request.method().clone());
            async move { Ok::<_, kube::Error>(Response::new(request.into_body())) }
        });
        let context = Context::for_tests(kube::Client::new(echo, "shop"), Settings::for_tests());
        let object = ObjectReference::default();
        for _ in 0..=EVENTS_REMEMBERED_MAX {
            context
                .publish_event(
                    &object,
                    None,
                    EventType::Normal,
                    "StreamBound",
                    String::new(),
                )
                .await;
        }
        let repeats = vec![Method::PATCH; EVENTS_REMEMBERED_MAX - 1];
        assert_eq!(
            *methods.lock(),
            [vec![Method::POST], repeats, vec![Method::POST]].concat()
        );
    }
}
