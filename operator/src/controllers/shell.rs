//! The reconcile loop, error type and status handling that the Stream, Subscription and bootstrap
//! controllers share.

use std::borrow::Cow;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use kube::core::DeserializeGuard;
use kube::runtime::controller::Action;
use kube::runtime::events::EventType;
use kube::runtime::reflector::Store;
use kube::runtime::{Config, applier};
use kube::{Resource, ResourceExt};
use pyramid_crds::condition::{Truth, reasons, types};
use pyramid_protocol::text::error_chain;
use serde_json::json;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::context::MANAGER;
use crate::controllers::cache::declarations::{Known, Name};
use crate::controllers::cache::retries::{Failure, retry_key};
use crate::controllers::cache::writers::{Founded, Service};
use crate::controllers::cache::{Kinds, Queue};
use crate::controllers::status::{self, Present, Set, Verdict};
use crate::metrics::Controller;
use crate::writer_client;

/// The reasons that set the `Stalled` condition, because only a user can resolve them.
const STALLED_REASONS: [&str; 8] = [
    reasons::BOOTSTRAP_FULL,
    reasons::INVALID_SPEC,
    reasons::NAMESPACE_REPLACED,
    reasons::NOT_ALLOWED_BY_WRITER,
    reasons::NO_OBJECT_STORAGE,
    reasons::REF_NOT_PERMITTED,
    reasons::REJECTED_BY_WRITER,
    reasons::SEVERAL_WRITERS,
];

/// The reason why a reconciliation failed. It is retried with backoff.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("{action}")]
    Kube { action: Cow<'static, str>, source: Box<kube::Error> },
    #[error("call the Writer")]
    Writer(#[from] writer_client::Error),
}

impl Error {
    pub(super) fn kube(action: impl Into<Cow<'static, str>>) -> impl FnOnce(kube::Error) -> Self {
        move |source| Self::Kube { action: action.into(), source: Box::new(source) }
    }

    pub(super) fn failure(&self) -> Failure {
        match self {
            Self::Kube { source, .. } => Failure::of_server(source),
            Self::Writer(error) => Failure::of_writer(error),
        }
    }
}

/// Reconciles the objects in `queue` until `shutdown`, and requeues failed ones with backoff.
pub(super) async fn run<K>(
    kinds: Arc<Kinds>,
    queue: Arc<Queue<K>>,
    store: Store<K>,
    concurrency: u16,
    shutdown: CancellationToken,
    reconcile: impl Fn(Arc<K>, Arc<Kinds>) -> BoxFuture<'static, Result<Action, Error>>,
) where
    K: Resource<DynamicType = ()> + Clone + Send + Sync + 'static,
{
    let queue = queue.stream().take_until(shutdown.cancelled_owned().boxed());
    let config = Config::default().concurrency(concurrency);
    applier(reconcile, error_policy, kinds, store, queue, config)
        .for_each(|_result| std::future::ready(()))
        .await;
}

#[expect(clippy::needless_pass_by_value, reason = "kube requires this signature")]
fn error_policy<K>(object: Arc<K>, error: &Error, kinds: Arc<Kinds>) -> Action
where
    K: Resource<DynamicType = ()>,
{
    let name = retry_key(&*object);
    let wait = kinds.retries.failed(&name, error.failure());
    tracing::warn!(name, ?wait, error = error_chain(error), "reconciliation failed, retrying");
    Action::requeue(wait)
}

/// Runs one reconciliation, records its metrics, and resets the object's backoff if it succeeds.
pub(super) async fn track(
    kinds: &Kinds,
    controller: Controller,
    object: &impl Resource<DynamicType = ()>,
    reconciliation: impl Future<Output = Result<Action, Error>>,
) -> Result<Action, Error> {
    let start = Instant::now();
    let result = reconciliation.await;
    kinds.context.metrics.reconciled(controller, result.is_ok(), start.elapsed());
    if result.is_ok() {
        kinds.retries.reset(&retry_key(object));
    }
    result
}

/// The result of looking up an object's declaration in its Writer during this reconciliation.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Asked {
    NotYet,
    Known(Known),
    Failed(writer_client::Error),
}

pub(super) async fn look_up(kinds: &Kinds, writer: &Founded, name: &Name) -> Asked {
    let known = kinds.configured.known(&kinds.context.writers, writer, name).await;
    known.map_or_else(Asked::Failed, Asked::Known)
}

pub(super) async fn report_drift(kinds: &Kinds, object: &impl Resource<DynamicType = ()>) {
    kinds.context.metrics.drift_corrected.inc();
    let note = "Restored the configuration in the Writer, which had drifted from the spec";
    kinds.tell(object, EventType::Warning, "DriftCorrected", note).await;
}

/// Reports in the status of `object` that its spec cannot be decoded. `accepted_type` is the
/// condition that reports the validity of the spec, and `owned` lists all of the controller's.
pub(super) async fn report_invalid<K: Resource<DynamicType = ()>>(
    kinds: &Kinds,
    object: &DeserializeGuard<K>,
    error: &str,
    accepted_type: &'static str,
    owned: &[&'static str],
) -> Result<Action, Error> {
    let text = format!("Invalid spec: {error}");
    let accepted = Verdict::new(accepted_type, Truth::False, reasons::INVALID_SPEC, text);
    let verdicts = [
        accepted.of(types::READY),
        Verdict { truth: Truth::True, ..accepted.of(types::STALLED) },
        Verdict::new(types::PROGRAMMED, Truth::Unknown, reasons::PENDING, "The spec is invalid"),
        accepted,
    ];
    let client = &kinds.context.client;
    let namespace = object.namespace().unwrap_or_default();
    let current = status::read::<K>(client, &namespace, &object.name_any()).await;
    let (status, conditions) = current.map_err(Error::kube("read status"))?;
    let present = Present { object, status, conditions: &conditions };
    let fields = vec![("observedGeneration", json!(object.meta().generation))];
    let set = Set { manager: MANAGER, fields, types: owned, verdicts: &verdicts };
    status::write(client, &present, &set).await.map_err(Error::kube("update status"))?;
    Ok(Action::requeue(kinds.context.settings.waits.resync()))
}

/// Returns the status, reason and message of `Programmed` after a failed call to the Writer.
pub(super) fn failure(error: &writer_client::Error) -> (Truth, &'static str, String) {
    if error.is_passing() {
        (Truth::Unknown, reasons::ADMIN_UNREACHABLE, error.to_string())
    } else {
        (Truth::False, reasons::REJECTED_BY_WRITER, error.to_string())
    }
}

/// Returns `Ready`, `accepted`, `programmed` and, if a user has to intervene, `Stalled`. The value
/// of `ready` applies unless one of the other two conditions or the Writer blocks readiness.
pub(super) fn with_summary(
    service: &Service,
    accepted: Verdict,
    programmed: Verdict,
    ready: Verdict,
) -> Vec<Verdict> {
    let failing = [&accepted, &programmed].into_iter().find(|one| one.truth != Truth::True);
    let ready = service.obstacle(&accepted, &programmed).unwrap_or(ready);
    let stalled = Some(failing.unwrap_or(&ready))
        .filter(|one| one.truth == Truth::False && STALLED_REASONS.contains(&one.reason))
        .map(|one| Verdict { truth: Truth::True, ..one.of(types::STALLED) });
    [ready, accepted, programmed].into_iter().chain(stalled).collect()
}
