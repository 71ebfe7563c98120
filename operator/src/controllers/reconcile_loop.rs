//! The reconcile loop, error type and status handling that the Stream, Subscription and bootstrap
//! controllers share.

use std::borrow::Cow;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::core::DeserializeGuard;
use kube::runtime::events::EventType;
use kube::runtime::reflector::Store;
use kube::{Resource, ResourceExt};
use pyramid_crds::condition::ConditionStatus::{self, False, True, Unknown};
use pyramid_crds::condition::{find, reasons, types};
use pyramid_runtime::text::error_chain;
use serde_json::json;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use crate::controllers::cache::Cache;
use crate::controllers::cache::declarations::{DeclarationState, ObjectKey};
use crate::controllers::cache::queue::{Requeue, WorkQueue};
use crate::controllers::cache::retries::{FailureClass, retry_key};
use crate::controllers::cache::writers::WriterTarget;
use crate::kubernetes::FIELD_MANAGER;
use crate::metrics::Controller;
use crate::status::{self, CurrentStatus, DesiredCondition, StatusUpdate};
use crate::writer_client::AdminError;

/// The reasons that set the `Stalled` condition, because only a user can resolve them.
const STALLED_REASONS: &[&str] = &[
    reasons::CONFIG_MAP_FULL,
    reasons::INVALID_SPEC,
    reasons::NAMESPACE_NOT_APPROVED,
    reasons::NOT_ALLOWED_BY_WRITER,
    reasons::RECORDS_ON_OTHER_WRITER,
    reasons::REF_NOT_PERMITTED,
    reasons::REFUSED_BY_WRITER,
    reasons::STREAM_LOST,
];

/// The reasons of `Programmed` that only show that the Writer cannot be asked at the moment.
pub(super) const OUTAGE_REASONS: &[&str] = &[
    reasons::ADMIN_UNREACHABLE,
    reasons::PENDING,
    reasons::STREAM_NOT_READY,
    reasons::WRITER_NOT_READY,
];

/// The reason why a reconciliation failed. It is retried with backoff.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("{action}")]
    Kube {
        action: Cow<'static, str>,
        source: Box<kube::Error>,
    },
    #[error("call the Writer")]
    Writer(#[from] AdminError),
}

impl Error {
    pub(super) fn kube(action: impl Into<Cow<'static, str>>) -> impl FnOnce(kube::Error) -> Self {
        move |source| Self::Kube {
            action: action.into(),
            source: Box::new(source),
        }
    }

    pub(super) fn failure_class(&self) -> FailureClass {
        match self {
            Self::Kube { source, .. } => FailureClass::from_api_error(source),
            Self::Writer(error) => FailureClass::from_writer_error(error),
        }
    }
}

/// Reconciles the objects in `queue` until `shutdown`, and requeues failed ones with backoff.
/// Reconciliations that have started are completed.
pub(super) async fn run<K>(
    cache: Arc<Cache>,
    queue: Arc<WorkQueue<K>>,
    store: Store<K>,
    concurrency: u16,
    shutdown: CancellationToken,
    reconcile: impl Fn(Arc<K>, Arc<Cache>) -> BoxFuture<'static, Result<Requeue, Error>>,
) where
    K: Resource<DynamicType = ()> + Clone + Send + Sync + 'static,
{
    let cache = &cache;
    let queue = &queue;
    let store = &store;
    let reconcile = &reconcile;
    stream::unfold((), |()| async move { Some((queue.next().await, ())) })
        .take_until(shutdown.cancelled_owned())
        .for_each_concurrent(usize::from(concurrency), |name| async move {
            let requeue = match store.get(&name) {
                Some(object) => reconcile(Arc::clone(&object), Arc::clone(cache))
                    .instrument(tracing::info_span!("reconciling object", "object.ref" = %name))
                    .await
                    .unwrap_or_else(|error| back_off(cache, &*object, &error)),
                None => Requeue::OnChange,
            };
            queue.finish(name, requeue);
        })
        .await;
}

fn back_off(cache: &Cache, object: &impl Resource<DynamicType = ()>, error: &Error) -> Requeue {
    let name = retry_key(object);
    let wait = cache.retries.record_failure(&name, error.failure_class());
    tracing::warn!(
        name,
        ?wait,
        error = error_chain(error),
        "reconciliation failed, retrying"
    );
    Requeue::After(wait)
}

/// Runs one reconciliation, records its metrics, and resets the object's backoff if it succeeds.
pub(super) async fn run_instrumented(
    cache: &Cache,
    controller: Controller,
    object: &impl Resource<DynamicType = ()>,
    reconciliation: impl Future<Output = Result<Requeue, Error>>,
) -> Result<Requeue, Error> {
    let start = Instant::now();
    let result = reconciliation.await;
    cache
        .context
        .metrics
        .record_reconcile(controller, result.is_ok(), start.elapsed());
    if result.is_ok() {
        cache.retries.reset(&retry_key(object));
    }
    result
}

/// The result of looking up an object's declaration in its Writer during this reconciliation.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum DeclarationLookup {
    Pending,
    Done(DeclarationState),
    Failed(AdminError),
}

impl From<Result<Option<DeclarationState>, AdminError>> for DeclarationLookup {
    fn from(result: Result<Option<DeclarationState>, AdminError>) -> Self {
        match result {
            Ok(Some(known)) => Self::Done(known),
            Ok(None) => Self::Pending,
            Err(error) => Self::Failed(error),
        }
    }
}

/// Returns [`DeclarationLookup::Pending`] while a large Writer's first listing is being read.
pub(super) async fn look_up(
    cache: &Cache,
    writer: &WriterTarget,
    name: &ObjectKey,
) -> DeclarationLookup {
    cache
        .declarations
        .lookup(&cache.context.writers, writer, name)
        .await
        .into()
}

pub(super) async fn report_drift(cache: &Cache, object: &impl Resource<DynamicType = ()>) {
    cache.context.metrics.drift_corrected.inc();
    let note = "Restored the configuration in the Writer, which had drifted from the spec";
    cache
        .publish_event(object, EventType::Warning, "DriftCorrected", note)
        .await;
}

/// Reports in the status of `object` that its spec cannot be decoded. `accepted_type` is the
/// condition that reports the validity of the spec, and `owned` lists all of the controller's.
pub(super) async fn report_invalid<K: Resource<DynamicType = ()>>(
    cache: &Cache,
    object: &DeserializeGuard<K>,
    error: &str,
    accepted_type: &'static str,
    owned: &[&'static str],
) -> Result<Requeue, Error> {
    let text = format!("Invalid spec: {error}");
    let accepted = DesiredCondition::new(accepted_type, False, reasons::INVALID_SPEC, text);
    let desired = [
        accepted.with_type(types::READY),
        DesiredCondition {
            status: True,
            ..accepted.with_type(types::STALLED)
        },
        DesiredCondition::new(
            types::PROGRAMMED,
            Unknown,
            reasons::PENDING,
            "The spec is invalid",
        ),
        accepted,
    ];
    let client = &cache.context.client;
    let namespace = object.namespace().unwrap_or_default();
    let current = status::read::<K>(client, &namespace, &object.name_any()).await;
    let (status, conditions) = current.map_err(Error::kube("read status"))?;
    let current = CurrentStatus {
        object,
        status,
        conditions: &conditions,
    };
    let fields = vec![("observedGeneration", json!(object.meta().generation))];
    let update = StatusUpdate {
        manager: FIELD_MANAGER,
        fields,
        types: owned,
        desired: &desired,
    };
    status::write(client, &current, &update)
        .await
        .map_err(Error::kube("update status"))?;
    Ok(Requeue::After(cache.context.settings.waits.resync()))
}

/// Returns the status, reason and message of `Programmed` after a failed call to the Writer.
pub(super) fn failure_condition(error: &AdminError) -> (ConditionStatus, &'static str, String) {
    if error.is_transient() {
        (Unknown, reasons::ADMIN_UNREACHABLE, error.to_string())
    } else {
        (False, reasons::REFUSED_BY_WRITER, error.to_string())
    }
}

/// Returns the `previous` condition of a type, if it is `True` for the object's current generation.
pub(super) fn true_in_generation<'a>(
    object: &impl Resource,
    previous: &'a [Condition],
    r#type: &str,
) -> Option<&'a Condition> {
    find(previous, r#type).filter(|it| {
        it.status == True.as_str() && it.observed_generation == object.meta().generation
    })
}

/// Returns `Ready`, `accepted`, `programmed` and, if a user has to intervene, `Stalled`. The value
/// of `ready` applies unless another condition blocks readiness: one that is not `True`, and that is
/// not `is_tolerated`.
///
/// A generation that was programmed stays programmed during an outage. Deployment tools wait for
/// `Ready`, and would otherwise roll back a release that has not changed the object.
pub(super) fn summarize_conditions(
    object: &impl Resource,
    previous: &[Condition],
    accepted: DesiredCondition,
    programmed: DesiredCondition,
    ready: DesiredCondition,
    is_tolerated: impl Fn(&DesiredCondition) -> bool,
) -> Vec<DesiredCondition> {
    let programmed = match true_in_generation(object, previous, types::PROGRAMMED) {
        Some(before) if accepted.status == True && OUTAGE_REASONS.contains(&programmed.reason) => {
            let reason = match before.reason.as_str() {
                reasons::REATTACHED => reasons::REATTACHED,
                _ => reasons::AS_EXPECTED,
            };
            DesiredCondition::new(types::PROGRAMMED, True, reason, &before.message)
        }
        Some(_) | None => programmed,
    };
    let failing = [&accepted, &programmed]
        .into_iter()
        .find(|it| it.status != True && !is_tolerated(it));
    let ready = failing.map_or(ready, |it| it.with_type(types::READY));
    let stalled = Some(&ready)
        .filter(|condition| {
            condition.status == False && STALLED_REASONS.contains(&condition.reason)
        })
        .map(|c| DesiredCondition {
            status: True,
            ..c.with_type(types::STALLED)
        });
    [ready, accepted, programmed]
        .into_iter()
        .chain(stalled)
        .collect()
}
