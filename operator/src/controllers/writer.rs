//! The Writer controller.
//!
//! A reconciliation repeatedly reads the current state ([`observe`]), chooses one step
//! ([`plan`](mod@plan)) and executes it ([`act`]). When no step is left, it updates the [`status`].

mod act;
mod applied;
mod approval;
mod children;
mod dry_run;
mod error;
#[cfg(test)]
mod fixture;
mod keys;
mod observe;
mod plan;
mod state;
mod status;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Service, ServiceAccount};
use kube::core::error_boundary::InvalidObject;
use kube::core::{DeserializeGuard, ObjectMeta};
use kube::runtime::controller::{self, Action, Controller};
use kube::runtime::reflector::ObjectRef;
use kube::{Api, Resource, ResourceExt};
use parking_lot::Mutex;
use pyramid_crds::condition::ConditionStatus::{False, True};
use pyramid_crds::condition::{ConditionContext, reasons, types};
use pyramid_crds::{Writer, label};
use pyramid_runtime::text::error_chain;
use pyramid_runtime::{Entropy, SystemEntropy};
use serde::Deserialize;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;

use self::act::ActionExecutor;
use self::applied::AppliedChildren;
use self::children::ParentWriter;
use self::error::Error;
use self::observe::{PassProgress, now};
use self::plan::{StallReason, WaitReason, WriterAction, plan};
pub(crate) use self::state::SLOTS;
use crate::context::Context;
use crate::controllers::cache::retries;
use crate::controllers::cache::writers::StreamBindings;
use crate::kubernetes::{strip_metadata, strip_writer, watch_config};
use crate::metrics;

/// The number of Writers that are reconciled concurrently.
const CONCURRENCY: u16 = 4;
/// The minimum interval between reconciliations for changed Stream counts or failed calls, which
/// come in bursts.
const TRIGGER_INTERVAL: Duration = Duration::from_secs(5);
/// The step limit of one reconciliation, as a guard against loops. Founding five replicas takes 25.
const STEPS_MAX: usize = 48;
/// A Writer that has lost its leader is read again this many times, at this interval, before its
/// status says so. A transfer or an election takes less, and is not an outage.
const ELECTION_POLLS_MAX: usize = 5;
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The delay after the object was modified between a read and a write.
const CONFLICT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The jitter in either direction, which spreads out the reconciliations of different Writers.
const JITTER_PERCENT: u64 = 10;

/// The state that all reconciliations share.
struct WriterReconciler {
    context: Arc<Context>,
    bindings: Arc<StreamBindings>,
    state: Mutex<ReconcilerState>,
}

#[derive(Default)]
struct ReconcilerState {
    /// The number of consecutive failures of each Writer.
    failures: HashMap<ObjectRef<Writer>, u32>,
    applied: HashMap<ObjectRef<Writer>, Arc<AppliedChildren>>,
}

/// What the controller's own cache keeps of a Writer. kube caches objects as it decodes them, and
/// tenants control their size. A reconciliation reads the whole Writer from the API server.
#[derive(Clone, Debug, Deserialize, Resource)]
#[resource(inherit = Writer)]
#[serde(from = "DeserializeGuard<Writer>")]
struct WatchedWriter {
    metadata: ObjectMeta,
    /// Why the Writer cannot be decoded.
    invalid: Option<InvalidObject>,
}

impl From<DeserializeGuard<Writer>> for WatchedWriter {
    fn from(mut guarded: DeserializeGuard<Writer>) -> Self {
        strip_writer(&mut guarded);
        strip_metadata(&mut guarded);
        Self {
            metadata: guarded.meta().clone(),
            invalid: guarded.0.err(),
        }
    }
}

/// Runs until `shutdown`.
pub(crate) async fn run(
    context: Arc<Context>,
    bound: Arc<StreamBindings>,
    shutdown: CancellationToken,
) {
    let client = &context.client;
    let mut controller = Controller::new(Api::<WatchedWriter>::all(client.clone()), watch_config())
        .with_config(controller::Config::default().concurrency(CONCURRENCY));
    let children = watch_config().labels(&format!("{}={}", label::MANAGED_BY, label::OPERATOR));
    for namespace in watched_namespaces(&context.settings.writer_namespaces) {
        controller = controller
            .owns::<StatefulSet>(scoped_api(client, namespace), children.clone())
            .owns::<Service>(scoped_api(client, namespace), children.clone())
            .owns::<ServiceAccount>(scoped_api(client, namespace), children.clone());
    }
    // A new root CA requires new certificates for all Writers.
    let trusts = WatchStream::from_changes(context.trust.clone()).map(drop);
    let reconciler = Arc::new(WriterReconciler {
        context: Arc::clone(&context),
        bindings: Arc::clone(&bound),
        state: Mutex::default(),
    });
    controller
        .reconcile_all_on(trusts)
        .reconcile_all_on(throttled(move || {
            let bound = Arc::clone(&bound);
            let context = Arc::clone(&context);
            async move {
                tokio::select! {
                    () = bound.changed() => {}
                    () = context.writers.leader_failed() => {}
                }
            }
        }))
        .graceful_shutdown_on(async move { shutdown.cancelled().await })
        .run(reconcile, error_policy, reconciler)
        .for_each(|result| async move {
            if let Err(error) = result {
                let error = error_chain(&error);
                tracing::debug!(error, "Writer controller error, retrying");
            }
        })
        .await;
}

/// Yields whenever `event` completes, at most once per [`TRIGGER_INTERVAL`]. There are few Writers,
/// so all of them are then reconciled.
fn throttled<F: Future<Output = ()> + Send>(
    event: impl Fn() -> F + Send,
) -> impl Stream<Item = ()> + Send {
    futures::stream::unfold((event, false), |(event, is_again)| async move {
        if is_again {
            sleep(TRIGGER_INTERVAL).await;
        }
        event().await;
        Some(((), (event, true)))
    })
}

/// Returns the namespaces in which to watch child objects. `None` stands for all namespaces.
fn watched_namespaces(enabled: &[String]) -> Vec<Option<&str>> {
    if enabled.iter().any(|name| name == "*") {
        return vec![None];
    }
    enabled.iter().map(|name| Some(&**name)).collect()
}

fn scoped_api<K>(client: &kube::Client, namespace: Option<&str>) -> Api<K>
where
    K: Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>,
{
    match namespace {
        Some(namespace) => Api::namespaced(client.clone(), namespace),
        None => Api::all(client.clone()),
    }
}

async fn reconcile(
    found: Arc<WatchedWriter>,
    reconciler: Arc<WriterReconciler>,
) -> Result<Action, Error> {
    let Some(namespace) = found.namespace() else {
        return Ok(Action::await_change());
    };
    let name = found.name_any();
    let key = ObjectRef::new(&name).within(&namespace);
    let start = Instant::now();
    let result = match &found.invalid {
        None => Box::pin(reconciler.reconcile(&namespace, &name, &key)).await,
        Some(invalid) => reconciler.report_invalid(&namespace, &name, invalid).await,
    };
    let metrics = &reconciler.context.metrics;
    metrics.record_reconcile(metrics::Controller::Writer, result.is_ok(), start.elapsed());
    match &result {
        Ok(_) => {
            reconciler.state.lock().failures.remove(&key);
        }
        Err(error) if error.is_namespace_terminating() => return Ok(Action::await_change()),
        Err(_) => {}
    }
    result
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "kube requires this signature"
)]
fn error_policy(
    found: Arc<WatchedWriter>,
    error: &Error,
    reconciler: Arc<WriterReconciler>,
) -> Action {
    let name = found.name_any();
    let namespace = found.namespace().unwrap_or_default();
    let key = ObjectRef::new(&name).within(&namespace);
    let failures = {
        let mut state = reconciler.state.lock();
        let failures = state.failures.entry(key).or_default();
        *failures = failures.saturating_add(1);
        *failures
    };
    if error.is_conflict() && failures == 1 {
        return Action::requeue(CONFLICT_RETRY_DELAY);
    }
    let mut wait = retries::backoff(failures, error.failure_class());
    if error.rejection().is_some() {
        // The Writer may still be running, so its status is refreshed at the usual interval.
        wait = wait.min(reconciler.context.settings.waits.stats());
    }
    let wait = apply_jitter(wait, &SystemEntropy);
    let error = error_chain(error);
    tracing::warn!(
        namespace,
        name,
        ?wait,
        error,
        "Writer reconciliation failed, retrying"
    );
    Action::requeue(wait)
}

/// Shortens or extends `wait` by up to [`JITTER_PERCENT`].
fn apply_jitter(wait: Duration, entropy: &dyn Entropy) -> Duration {
    let percent = 100 - JITTER_PERCENT + entropy.u64() % (2 * JITTER_PERCENT + 1);
    wait.saturating_mul(u32::try_from(percent).unwrap_or(100)) / 100
}

fn log_step(namespace: &str, name: &str, step: &WriterAction) {
    if matches!(
        step,
        WriterAction::ApplyChildren(_) | WriterAction::ApplyTls
    ) {
        tracing::debug!(namespace, name, ?step, "executing Writer step");
    } else {
        tracing::info!(namespace, name, ?step, "executing Writer step");
    }
}

impl WriterReconciler {
    async fn reconcile(
        &self,
        namespace: &str,
        name: &str,
        key: &ObjectRef<Writer>,
    ) -> Result<Action, Error> {
        let api = Api::<Writer>::namespaced(self.context.client.clone(), namespace);
        let applied = Arc::clone(self.state.lock().applied.entry(key.clone()).or_default());
        let mut pass = PassProgress::default();
        let mut election_polls = 0;
        for steps_left in (0..STEPS_MAX).rev() {
            let read = api
                .get_opt(name)
                .await
                .map_err(Error::kube("read the Writer"))?;
            let Some(writer) = read else {
                self.forget(namespace, name, key);
                return Ok(Action::await_change());
            };
            pass.reset_if_changed(&writer);
            let parent = ParentWriter {
                writer: &writer,
                name,
                namespace,
            };
            let context = &*self.context;
            let live = Box::pin(observe::read(context, &self.bindings, parent, &mut pass)).await?;
            let observed = live.observe(parent, &pass)?;
            if let Some(leader) = observed.leader() {
                context
                    .writers
                    .set_leader(namespace, name, leader.slot.ordinal);
            }
            let executor = ActionExecutor {
                context,
                parent,
                live: &live,
                observed: &observed,
                applied: &applied,
            };
            let mut step = plan(&observed);
            let had_leader = writer
                .status
                .as_ref()
                .is_some_and(|status| status.leader.is_some());
            if step == WriterAction::Wait(WaitReason::Replicas)
                && had_leader
                && observed.confirmed_leader().is_none()
                && election_polls < ELECTION_POLLS_MAX
            {
                election_polls += 1;
                sleep(ELECTION_POLL_INTERVAL).await;
                continue;
            }
            if !step.is_final() && steps_left == 0 {
                tracing::warn!(
                    namespace,
                    name,
                    ?step,
                    "Writer reconciliation exceeded the step limit"
                );
            } else if !step.is_final() {
                log_step(namespace, name, &step);
                let Err(error) = Box::pin(executor.execute(&step, &mut pass)).await else {
                    continue;
                };
                let Some(message) = error.postponement() else {
                    report_failure(&executor, step, &error).await;
                    return Err(error);
                };
                step = WriterAction::Wait(WaitReason::Retry(message));
            }
            if step == WriterAction::Deleted {
                self.forget(namespace, name, key);
            } else {
                executor.update_status(&step).await?;
            }
            return Ok(self.requeue(&step, observed.is_draining()));
        }
        Ok(Action::requeue(self.context.settings.waits.progress()))
    }

    /// Returns when to reconcile again if no watch event arrives.
    fn requeue(&self, step: &WriterAction, is_draining: bool) -> Action {
        let waits = self.context.settings.waits;
        if step == &WriterAction::Deleted {
            return Action::await_change();
        }
        // No watch reports changes in the reachability of the bucket or in referenced Secrets, so
        // idle Writers are polled.
        let is_idle = matches!(
            step,
            WriterAction::Stable | WriterAction::Stall(_) | WriterAction::Wait(WaitReason::Resume)
        );
        // These outages can end without an event: a replica returns, or a key reaches the Pod.
        let is_outage = matches!(
            step,
            WriterAction::Stall(StallReason::QuorumLost | StallReason::PrefixInUse)
        );
        let wait = if is_idle && !is_outage && !is_draining {
            waits.stats()
        } else {
            waits.progress()
        };
        Action::requeue(apply_jitter(wait, &SystemEntropy))
    }

    /// Reports in the status that the spec cannot be decoded.
    async fn report_invalid(
        &self,
        namespace: &str,
        name: &str,
        invalid: &InvalidObject,
    ) -> Result<Action, Error> {
        let generation = invalid.metadata.generation.unwrap_or_default();
        // The time must be stable, or each status update would trigger another one.
        let since = invalid
            .metadata
            .creation_timestamp
            .clone()
            .unwrap_or_else(now);
        let observation = ConditionContext {
            previous: &[],
            generation,
            now: since,
        };
        let message = format!("Invalid spec: {}", invalid.error);
        let conditions = [(types::READY, False), (types::STALLED, True)].map(|(r#type, status)| {
            observation.condition(r#type, status, reasons::INVALID_SPEC, &*message)
        });
        act::report_invalid(
            &self.context,
            namespace,
            name,
            &invalid.metadata,
            &conditions,
        )
        .await?;
        Ok(Action::await_change())
    }

    fn forget(&self, namespace: &str, name: &str, key: &ObjectRef<Writer>) {
        let mut state = self.state.lock();
        state.failures.remove(key);
        state.applied.remove(key);
        drop(state);
        self.context.writers.close_connections(namespace, name);
    }
}

/// Updates the status after a step has failed. That can go on for hours, for example while another
/// webhook is down, and the status must not show a leader or a healthy replica that is gone.
async fn report_failure(executor: &ActionExecutor<'_>, step: WriterAction, error: &Error) {
    if error.is_conflict() {
        return;
    }
    let step = match (error.rejection(), error) {
        (Some(detail), _) => WriterAction::Stall(StallReason::Refused(detail.to_owned())),
        (None, Error::Admin(error)) => WriterAction::Wait(WaitReason::Retry(error.to_string())),
        (None, _) => step,
    };
    if let Err(error) = executor.update_status(&step).await {
        let ParentWriter {
            namespace, name, ..
        } = executor.parent;
        tracing::warn!(
            namespace,
            name,
            error = error_chain(&error),
            "failed to update Writer status"
        );
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use pyramid_runtime::SeededEntropy;
    use serde_json::{Value, json};
    use tokio::sync::mpsc;

    use super::*;
    use crate::writer_client::AdminError;

    #[test]
    fn backoff_is_short_only_for_transient_errors() {
        let message = "m".to_owned();
        let silent = AdminError::Unreachable {
            address: "a".to_owned(),
            message: message.clone(),
        };
        let wait = |error: AdminError| retries::backoff(20, Error::Admin(error).failure_class());
        assert_eq!(wait(silent), Duration::from_secs(12));
        assert_eq!(
            wait(AdminError::OtherCluster { message }),
            Duration::from_secs(300)
        );
    }

    #[test]
    fn jitter_is_at_most_ten_percent() {
        let entropy = SeededEntropy::new(1);
        let waits: Vec<_> = (0..1000)
            .map(|_| apply_jitter(Duration::from_secs(100), &entropy))
            .collect();
        assert_eq!(waits.iter().min(), Some(&Duration::from_secs(90)));
        assert_eq!(waits.iter().max(), Some(&Duration::from_secs(110)));
    }

    #[test]
    fn children_are_watched_in_writer_namespaces() {
        let names = |names: &[&str]| {
            names
                .iter()
                .map(|name| (*name).to_owned())
                .collect::<Vec<_>>()
        };
        assert_eq!(
            watched_namespaces(&names(&["a", "b"])),
            [Some("a"), Some("b")]
        );
        assert_eq!(watched_namespaces(&names(&["a", "*"])), [None]);
        assert_eq!(watched_namespaces(&names(&[])), []);
    }

    #[tokio::test(start_paused = true)]
    async fn stream_count_changes_are_debounced() {
        let bound = Arc::new(StreamBindings::default());
        let mut events = std::pin::pin!(throttled(|| bound.changed()));
        assert_eq!(events.next().now_or_never(), None);
        let start = Instant::now();
        bound.replace(&[]);
        events.next().await.unwrap();
        assert_eq!(start.elapsed(), Duration::ZERO);
        bound.replace(&[]);
        bound.replace(&[]);
        events.next().await.unwrap();
        // Tokio timers have a resolution of one millisecond.
        assert_eq!(start.elapsed().as_secs(), 5);
        assert!(
            tokio::time::timeout(10 * TRIGGER_INTERVAL, events.next())
                .await
                .is_err()
        );
    }

    #[test]
    fn terminating_namespace_error_is_recognized() {
        let error = |message: &str, code| {
            let status = kube::core::Status::failure(message, "Forbidden").with_code(code);
            Error::kube("apply child object")(kube::Error::Api(Box::new(status)))
        };
        let terminating =
            "unable to create new content in namespace t because it is being terminated";
        assert!(error(terminating, 403).is_namespace_terminating());
        assert!(!error("pods is forbidden", 403).is_namespace_terminating());
        assert!(!error(terminating, 403).is_conflict());
    }

    /// Returns a client of a fake API server. `respond` maps the method, path and body of a request
    /// to the status code and body of the response.
    fn fake_client(
        respond: impl Fn(&http::Method, &str, Value) -> (u16, Value) + Clone + Send + 'static,
    ) -> kube::Client {
        let service = move |request: http::Request<kube::client::Body>| {
            let respond = respond.clone();
            async move {
                let (parts, body) = request.into_parts();
                let sent = serde_json::from_slice(&body.collect_bytes().await?).unwrap_or_default();
                let (code, body) = respond(&parts.method, parts.uri.path(), sent);
                let body = kube::client::Body::from(serde_json::to_vec(&body)?);
                let response = http::Response::builder().status(code).body(body)?;
                Ok::<_, Box<dyn std::error::Error + Send + Sync>>(response)
            }
        };
        kube::Client::new(tower::service_fn(service), "shop")
    }

    /// Fakes an API server that holds `writer` and its key, and fails applies of child objects with
    /// `code`. Status updates are forwarded to `statuses`.
    fn fake_server(writer: &Writer, code: u16, statuses: mpsc::Sender<Value>) -> kube::Client {
        let writer = json!(writer);
        fake_client(move |method, path, sent| {
            if path.ends_with("/writers/billing/status") {
                statuses.try_send(sent["status"].clone()).unwrap();
                (200, writer.clone())
            } else if method == http::Method::PATCH {
                let reason = if code == 409 { "Conflict" } else { "" };
                let message = "too much";
                (
                    code,
                    json!({"status": "Failure", "message": message, "reason": reason, "code": code}),
                )
            } else if path.ends_with("/writers/billing") {
                (200, writer.clone())
            } else if path.ends_with("/secrets/billing-writer-kek") {
                (200, json!({"metadata": {"name": "billing-writer-kek"}}))
            } else {
                (
                    404,
                    json!({"status": "Failure", "reason": "NotFound", "code": 404}),
                )
            }
        })
    }

    /// Returns a Writer that has not been bootstrapped.
    fn new_writer() -> Writer {
        let mut writer = fixture::writer();
        let status = writer.status.as_mut().unwrap();
        status.members = Vec::new();
        status.epoch = None;
        writer
    }

    /// Returns a reconciler that cannot reach any Writer.
    fn reconciler(client: kube::Client) -> WriterReconciler {
        let context = Arc::new(Context::for_tests(client, fixture::settings()));
        WriterReconciler {
            context,
            bindings: Arc::default(),
            state: Mutex::default(),
        }
    }

    /// Reconciles once while applies of children fail with `code`. Returns the status updates and
    /// whether the reconciliation failed.
    async fn reconcile_with_failures(writer: &Writer, code: u16) -> (Vec<Value>, bool) {
        let (sender, mut statuses) = mpsc::channel(8);
        let client = fake_server(writer, code, sender);
        let reconciler = reconciler(client);
        let key = ObjectRef::new("billing").within("shop");
        let failed = Box::pin(reconciler.reconcile("shop", "billing", &key))
            .await
            .is_err();
        let reported = std::iter::from_fn(|| statuses.try_recv().ok()).collect();
        (reported, failed)
    }

    #[tokio::test(start_paused = true)]
    async fn rejected_child_is_reported_in_the_status() {
        for code in [400, 403, 422] {
            let (reported, failed) = reconcile_with_failures(&new_writer(), code).await;
            let [status] = &*reported else {
                panic!("{code}: {reported:?}")
            };
            assert!(failed);
            assert_eq!(status["observedGeneration"], 3, "{code}");
            let conditions = status["conditions"].as_array().unwrap();
            let brief = |of: &Value| json!([of["type"], of["status"], of["reason"]]);
            let expected = [
                json!(["Ready", "False", "RefusedByAPIServer"]),
                json!(["Degraded", "True", "ReplicasUnhealthy"]),
                json!(["Progressing", "False", "Stalled"]),
                json!(["StorageReady", "False", "VolumesPending"]),
                json!(["ObjectStoreReady", "Unknown", "Pending"]),
                json!(["Stalled", "True", "RefusedByAPIServer"]),
            ];
            assert_eq!(
                conditions.iter().map(brief).collect::<Vec<_>>(),
                expected,
                "{code}"
            );
            let message = conditions[0]["message"].as_str().unwrap();
            assert!(message.ends_with(": too much"), "{message}");
        }
        assert_eq!(
            reconcile_with_failures(&new_writer(), 409).await,
            (vec![], true)
        );
    }

    /// Reconciles once, and replaces the Writer with `changed` when its `StatefulSet` is applied.
    /// Returns the applied `StatefulSet`s.
    async fn reconcile_with_change(changed: &Writer) -> Vec<Value> {
        let sets = Arc::new(Mutex::new(Vec::<Value>::new()));
        let applied = Arc::clone(&sets);
        let first = json!(new_writer());
        let changed = json!(changed);
        let client = fake_client(move |method, path, sent| {
            if path.contains("/writers/billing") {
                let is_first = applied.lock().is_empty();
                (
                    200,
                    if is_first {
                        first.clone()
                    } else {
                        changed.clone()
                    },
                )
            } else if method == http::Method::PATCH {
                if path.contains("/statefulsets/") {
                    applied.lock().push(sent.clone());
                }
                (200, sent)
            } else if path.ends_with("/secrets/billing-writer-kek") {
                (200, json!({"metadata": {"name": "billing-writer-kek"}}))
            } else {
                (
                    404,
                    json!({"status": "Failure", "reason": "NotFound", "code": 404}),
                )
            }
        });
        let key = ObjectRef::new("billing").within("shop");
        Box::pin(reconciler(client).reconcile("shop", "billing", &key))
            .await
            .unwrap();
        sets.lock().clone()
    }

    #[tokio::test(start_paused = true)]
    async fn writer_that_changes_during_a_reconciliation_is_applied_again() {
        let mut edited = new_writer();
        let mut replaced = new_writer();
        let mut same = new_writer();
        edited.metadata.generation = Some(4);
        edited.spec.image = Some("new:2".to_owned());
        replaced.metadata.uid = Some("w2".to_owned());
        same.metadata.resource_version = Some("11".to_owned());
        for (changed, pointer, expected) in [
            (edited, "/spec/template/spec/containers/0/image", "new:2"),
            (replaced, "/metadata/ownerReferences/0/uid", "w2"),
        ] {
            let sets = Box::pin(reconcile_with_change(&changed)).await;
            assert_eq!(sets.len(), 2, "{pointer}");
            assert_eq!(sets[1].pointer(pointer), Some(&json!(expected)));
        }
        assert_eq!(Box::pin(reconcile_with_change(&same)).await.len(), 1);
    }

    /// If both field managers wrote the recovery point, they would keep overwriting each other.
    #[tokio::test(start_paused = true)]
    async fn status_update_omits_the_recovery_point() {
        let mut writer = new_writer();
        let since = fixture::from(json!("2030-01-01T00:00:00Z"));
        writer.status.as_mut().unwrap().recovery_point_time = Some(since);
        let (reported, _) = reconcile_with_failures(&writer, 403).await;
        assert_eq!(
            (reported.len(), reported[0].get("recoveryPointTime")),
            (1, None)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn missing_leader_is_reported_while_applies_fail() {
        for code in [429, 500, 503] {
            for (writer, reason) in [(new_writer(), "Starting"), (fixture::writer(), "NoLeader")] {
                let (reported, failed) = reconcile_with_failures(&writer, code).await;
                let [status] = &*reported else {
                    panic!("{code}: {reported:?}")
                };
                assert!(failed);
                let conditions = status["conditions"].as_array().unwrap();
                let ready = conditions.iter().find(|c| c["type"] == "Ready").unwrap();
                assert_eq!(
                    (&ready["status"], &ready["reason"]),
                    (&json!("False"), &json!(reason))
                );
                assert!(
                    conditions.iter().all(|c| c["type"] != "Stalled"),
                    "{conditions:?}"
                );
            }
        }
    }

    #[test]
    fn disruption_budget_postpones_an_eviction() {
        let error = |message: &str| {
            let status = kube::core::Status::failure(message, "TooManyRequests").with_code(429);
            Error::kube("evict the Pod")(kube::Error::Api(Box::new(status))).postponement()
        };
        let budget = "Cannot evict pod as it would violate the pod's disruption budget.";
        assert_eq!(
            (error(budget).as_deref(), error("slow down")),
            (Some(budget), None)
        );
    }
}
