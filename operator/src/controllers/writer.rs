//! The Writer controller.
//!
//! A reconciliation repeatedly reads the current state ([`observe`]), chooses one step
//! ([`plan`](mod@plan)) and executes it ([`act`]). When no step is left, it updates the [`status`].

mod act;
mod children;
mod error;
#[cfg(test)]
mod fixture;
mod observe;
mod plan;
mod rollout;
mod status;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Service, ServiceAccount};
use kube::api::ListParams;
use kube::core::DeserializeGuard;
use kube::runtime::controller::{self, Action, Controller};
use kube::runtime::reflector::ObjectRef;
use kube::{Api, Resource, ResourceExt};
use parking_lot::Mutex;
use pyramid_crds::condition::ConditionStatus::{False, True};
use pyramid_crds::condition::{ConditionContext, reasons, types};
use pyramid_crds::{Writer, label};
use pyramid_protocol::text::error_chain;
use pyramid_protocol::{Entropy, SystemEntropy};
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;

use self::act::{ActionExecutor, AppliedChildren};
use self::children::ParentWriter;
use self::error::Error;
use self::observe::{LiveObjects, PassProgress, now};
use self::plan::{ObservedState, StallReason, WaitReason, WriterAction, plan};
use self::status::StatusInputs;
use crate::context::Context;
use crate::controllers::cache::retries;
use crate::controllers::cache::writers::{StreamBindings, WriterName};
use crate::kubernetes::{PAGE_LEN, strip_writer, watch_config};
use crate::metrics;

/// The number of Writers that are reconciled concurrently.
const CONCURRENCY: u16 = 4;
/// The minimum interval between reconciliations for changed Stream counts, which come in bursts.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(5);
/// The step limit of one reconciliation, as a guard against loops. A new Writer needs ten steps.
const STEPS_MAX: usize = 24;
/// The delay after the object was modified between a read and a write.
const CONFLICT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The jitter in either direction, which spreads out the reconciliations of different Writers.
const JITTER_PERCENT: u64 = 10;

/// The state that all reconciliations share.
struct WriterReconciler {
    context: Arc<Context>,
    bindings: Arc<StreamBindings>,
    state: Mutex<ReconcilerState>,
    /// The lock that is held from the decision to replace a Pod until its eviction.
    eviction_lock: AsyncMutex<()>,
}

#[derive(Default)]
struct ReconcilerState {
    /// The number of consecutive failures of each Writer.
    failures: HashMap<ObjectRef<Writer>, u32>,
    applied: HashMap<ObjectRef<Writer>, Arc<AppliedChildren>>,
}

type GuardedWriter = DeserializeGuard<Writer>;

/// Runs until `shutdown`.
pub(crate) async fn run(
    context: Arc<Context>,
    bound: Arc<StreamBindings>,
    shutdown: CancellationToken,
) {
    let client = &context.client;
    let mut controller = Controller::new(Api::<GuardedWriter>::all(client.clone()), watch_config())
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
        eviction_lock: AsyncMutex::default(),
    });
    controller
        .reconcile_all_on(trusts)
        .reconcile_all_on(binding_changes(bound))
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

/// Yields when the Stream count of any Writer changes, at most once per [`RECOUNT_INTERVAL`]. There
/// are few Writers, so all of them are reconciled.
fn binding_changes(bound: Arc<StreamBindings>) -> impl Stream<Item = ()> + Send {
    futures::stream::unfold((bound, false), |(bound, is_again)| async move {
        if is_again {
            sleep(RECOUNT_INTERVAL).await;
        }
        bound.changed().await;
        Some(((), (bound, true)))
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
    found: Arc<GuardedWriter>,
    reconciler: Arc<WriterReconciler>,
) -> Result<Action, Error> {
    let (Some(namespace), name) = (found.namespace(), found.name_any()) else {
        return Ok(Action::await_change());
    };
    let key = ObjectRef::new(&name).within(&namespace);
    let start = Instant::now();
    let result = match &found.0 {
        Ok(_) => Box::pin(reconciler.reconcile(&namespace, &name, &key)).await,
        Err(invalid) => reconciler.report_invalid(&namespace, &name, invalid).await,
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

#[expect(clippy::needless_pass_by_value, reason = "kube requires this signature")]
fn error_policy(
    found: Arc<GuardedWriter>,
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
    tracing::warn!(namespace, name, ?wait, error, "Writer reconciliation failed, retrying");
    Action::requeue(wait)
}

/// Shortens or extends `wait` by up to [`JITTER_PERCENT`].
fn apply_jitter(wait: Duration, entropy: &dyn Entropy) -> Duration {
    let percent = 100 - JITTER_PERCENT + entropy.u64() % (2 * JITTER_PERCENT + 1);
    wait.saturating_mul(u32::try_from(percent).unwrap_or(100)) / 100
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
        for _ in 0..STEPS_MAX {
            let read = api.get_opt(name).await.map_err(Error::kube("read the Writer"))?;
            let Some(writer) = read else {
                self.forget(namespace, name, key);
                return Ok(Action::await_change());
            };
            let parent = ParentWriter { writer: &writer, name, namespace };
            let live = Box::pin(observe::read(&self.context, &self.bindings, parent)).await?;
            let observed = live.observe(parent, pass)?;
            let mut step = plan(&observed);
            let is_eviction = matches!(step, WriterAction::EvictPod { .. });
            let _until_evicted =
                if is_eviction { Some(self.eviction_lock.lock().await) } else { None };
            if is_eviction {
                let is_pod_ready = observed.pod.as_ref().is_some_and(|pod| pod.is_ready);
                if is_pod_ready && let Some(writer) = self.rollout_blocker(&writer).await? {
                    step = WriterAction::Wait(WaitReason::Rollout { writer });
                } else if is_pod_ready && !rollout::is_rolling(&writer) {
                    // Other Writers must see the rollout in the status before the Pod is evicted.
                    self.update_status(parent, &live, &observed, &step, key).await?;
                    continue;
                }
            }
            let is_final = matches!(
                step,
                WriterAction::Stall(_)
                    | WriterAction::Wait(_)
                    | WriterAction::Stable
                    | WriterAction::Deleted
            );
            if is_final {
                self.update_status(parent, &live, &observed, &step, key).await?;
                return Ok(self.requeue(&step));
            }
            if matches!(step, WriterAction::ApplyChildren | WriterAction::ApplyTls) {
                tracing::debug!(namespace, name, ?step, "executing Writer step");
            } else {
                tracing::info!(namespace, name, ?step, "executing Writer step");
            }
            let executor =
                ActionExecutor { context: &self.context, parent, live: &live, applied: &applied };
            if let Err(error) = executor.execute(&step, &mut pass).await {
                let refused =
                    error.rejection().map(|detail| StallReason::Refused(detail.to_owned()));
                // A step can fail for hours, for example while another webhook is down. Streams
                // must not appear ready during that time if no replica leads.
                if refused.is_some() || !(error.is_conflict() || observed.is_serving()) {
                    let step = refused.map_or(step, WriterAction::Stall);
                    let written = self.update_status(parent, &live, &observed, &step, key).await;
                    if let Err(write_error) = written {
                        let error = error_chain(&write_error);
                        tracing::warn!(namespace, name, error, "failed to update Writer status");
                    }
                }
                return Err(error);
            }
        }
        tracing::warn!(namespace, name, "Writer reconciliation exceeded the step limit");
        Ok(Action::requeue(self.context.settings.waits.progress()))
    }

    /// Writes the status at the end of a reconciliation and publishes events for its changes.
    async fn update_status(
        &self,
        parent: ParentWriter<'_>,
        live: &LiveObjects,
        observed: &ObservedState,
        step: &WriterAction,
        key: &ObjectRef<Writer>,
    ) -> Result<(), Error> {
        let ParentWriter { writer, name, namespace } = parent;
        if step == &WriterAction::Deleted {
            self.forget(namespace, name, key);
            return Ok(());
        }
        let inputs =
            StatusInputs { parent, settings: &self.context.settings, live, observed, step };
        let before = writer.status.clone().unwrap_or_default();
        let after = inputs.status(&now());
        if after == before {
            return Ok(());
        }
        act::write_status(&self.context, parent, &after).await?;
        for status::StatusEvent { type_, reason, note } in status::status_events(&before, &after) {
            self.context.publish_event(&writer.object_ref(&()), None, type_, &reason, note).await;
        }
        Ok(())
    }

    /// Returns when to reconcile again if no watch event arrives.
    fn requeue(&self, step: &WriterAction) -> Action {
        let waits = self.context.settings.waits;
        if step == &WriterAction::Deleted {
            return Action::await_change();
        }
        // No watch reports changes in the reachability of the bucket, in referenced Secrets, or in
        // the rollout of another Writer, so idle Writers are polled.
        let is_idle = matches!(
            step,
            WriterAction::Stable
                | WriterAction::Stall(_)
                | WriterAction::Wait(WaitReason::Rollout { .. })
        );
        let wait = if is_idle { waits.stats() } else { waits.progress() };
        Action::requeue(apply_jitter(wait, &SystemEntropy))
    }

    /// Reports in the status that the spec cannot be decoded.
    async fn report_invalid(
        &self,
        namespace: &str,
        name: &str,
        invalid: &kube::core::error_boundary::InvalidObject,
    ) -> Result<Action, Error> {
        let generation = invalid.metadata.generation.unwrap_or_default();
        // The time must be stable, or each status update would trigger another one.
        let since = invalid.metadata.creation_timestamp.clone().unwrap_or_else(now);
        let observation = ConditionContext { previous: &[], generation, now: since };
        let message = format!("Invalid spec: {}", invalid.error);
        let conditions = [(types::READY, False), (types::STALLED, True)].map(|(r#type, status)| {
            observation.condition(r#type, status, reasons::INVALID_SPEC, &*message)
        });
        act::report_invalid(&self.context, namespace, name, &invalid.metadata, &conditions).await?;
        Ok(Action::await_change())
    }

    /// Returns the Writer whose rollout must finish before a serving Pod of this one is evicted.
    async fn rollout_blocker(&self, writer: &Writer) -> Result<Option<WriterName>, Error> {
        let Context { client, settings, .. } = &*self.context;
        let api = Api::<GuardedWriter>::all(client.clone());
        let mut readable: Vec<Writer> = Vec::new();
        let mut page = ListParams::default().limit(PAGE_LEN);
        loop {
            let mut list = api.list(&page).await.map_err(Error::kube("list Writers"))?;
            list.items.iter_mut().for_each(strip_writer);
            readable.extend(list.items.into_iter().filter_map(|object| object.0.ok()));
            match list.metadata.continue_.filter(|token| !token.is_empty()) {
                Some(token) => page = page.continue_token(&token),
                None => return Ok(rollout::find_blocker(writer, &readable, settings, now().0)),
            }
        }
    }

    fn forget(&self, namespace: &str, name: &str, key: &ObjectRef<Writer>) {
        let mut state = self.state.lock();
        state.failures.remove(key);
        state.applied.remove(key);
        drop(state);
        self.context.writers.close_connections(namespace, name);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use k8s_openapi::api::core::v1::Pod;
    use pyramid_protocol::SeededEntropy;
    use serde_json::{Value, json};
    use tokio::sync::mpsc;

    use super::*;
    use crate::writer_client::AdminError;

    #[test]
    fn backoff_is_short_only_for_transient_errors() {
        let message = "m".to_owned();
        let silent = AdminError::Unreachable { address: "a".to_owned(), message: message.clone() };
        let wait = |error: AdminError| retries::backoff(20, Error::Admin(error).failure_class());
        assert_eq!(wait(silent), Duration::from_secs(12));
        assert_eq!(wait(AdminError::OtherCluster { message }), Duration::from_secs(300));
    }

    #[test]
    fn jitter_is_at_most_ten_percent() {
        let entropy = SeededEntropy::new(1);
        let waits: Vec<_> =
            (0..1000).map(|_| apply_jitter(Duration::from_secs(100), &entropy)).collect();
        assert_eq!(waits.iter().min(), Some(&Duration::from_secs(90)));
        assert_eq!(waits.iter().max(), Some(&Duration::from_secs(110)));
    }

    #[test]
    fn children_are_watched_in_writer_namespaces() {
        let names =
            |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        assert_eq!(watched_namespaces(&names(&["a", "b"])), [Some("a"), Some("b")]);
        assert_eq!(watched_namespaces(&names(&["a", "*"])), [None]);
        assert_eq!(watched_namespaces(&names(&[])), []);
    }

    #[tokio::test(start_paused = true)]
    async fn stream_count_changes_are_debounced() {
        let bound = Arc::new(StreamBindings::default());
        let mut events = std::pin::pin!(binding_changes(Arc::clone(&bound)));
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
        assert!(tokio::time::timeout(10 * RECOUNT_INTERVAL, events.next()).await.is_err());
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
                (404, json!({"status": "Failure", "reason": "NotFound", "code": 404}))
            }
        })
    }

    /// Returns a Writer that has not been bootstrapped.
    fn new_writer() -> Writer {
        let mut writer = fixture::writer();
        writer.status.as_mut().unwrap().members.clear();
        writer
    }

    /// Returns a reconciler that cannot reach any Writer.
    fn reconciler(client: kube::Client) -> WriterReconciler {
        let context = Arc::new(Context::for_tests(client, fixture::settings()));
        WriterReconciler {
            context,
            bindings: Arc::default(),
            state: Mutex::default(),
            eviction_lock: AsyncMutex::default(),
        }
    }

    /// Reconciles once while applies of children fail with `code`. Returns the status updates and
    /// whether the reconciliation failed.
    async fn reconcile_with_failures(writer: &Writer, code: u16) -> (Vec<Value>, bool) {
        let (sender, mut statuses) = mpsc::channel(8);
        let client = fake_server(writer, code, sender);
        let reconciler = reconciler(client);
        let key = ObjectRef::new("billing").within("shop");
        let failed = Box::pin(reconciler.reconcile("shop", "billing", &key)).await.is_err();
        let reported = std::iter::from_fn(|| statuses.try_recv().ok()).collect();
        (reported, failed)
    }

    #[tokio::test]
    async fn rejected_child_is_reported_in_the_status() {
        for code in [400, 403, 422] {
            let (reported, failed) = reconcile_with_failures(&new_writer(), code).await;
            let [status] = &*reported else { panic!("{code}: {reported:?}") };
            assert!(failed);
            assert_eq!(status["observedGeneration"], 3, "{code}");
            let conditions = status["conditions"].as_array().unwrap();
            let brief = |of: &Value| json!([of["type"], of["status"], of["reason"]]);
            let expected = [
                json!(["Ready", "False", "RefusedByServer"]),
                json!(["Progressing", "False", "Stalled"]),
                json!(["StorageReady", "False", "VolumesPending"]),
                json!(["ObjectStorageReady", "Unknown", "Pending"]),
                json!(["Stalled", "True", "RefusedByServer"]),
            ];
            assert_eq!(conditions.iter().map(brief).collect::<Vec<_>>(), expected, "{code}");
            let message = conditions[0]["message"].as_str().unwrap();
            assert!(message.ends_with(": too much"), "{message}");
        }
        assert_eq!(reconcile_with_failures(&new_writer(), 409).await, (vec![], true));
    }

    /// If both field managers wrote the recovery point, they would keep overwriting each other.
    #[tokio::test]
    async fn status_update_omits_the_recovery_point() {
        let mut writer = new_writer();
        let since = fixture::from(json!("2030-01-01T00:00:00Z"));
        writer.status.as_mut().unwrap().recovery_point = Some(since);
        let (reported, _) = reconcile_with_failures(&writer, 403).await;
        assert_eq!((reported.len(), reported[0].get("recoveryPoint")), (1, None));
    }

    #[tokio::test]
    async fn missing_leader_is_reported_while_applies_fail() {
        for code in [429, 500, 503] {
            for (writer, reason) in
                [(new_writer(), "Bootstrapping"), (fixture::writer(), "NoLeader")]
            {
                let (reported, failed) = reconcile_with_failures(&writer, code).await;
                let [status] = &*reported else { panic!("{code}: {reported:?}") };
                assert!(failed);
                let conditions = status["conditions"].as_array().unwrap();
                let ready = conditions.iter().find(|c| c["type"] == "Ready").unwrap();
                assert_eq!((&ready["status"], &ready["reason"]), (&json!("False"), &json!(reason)));
                assert!(conditions.iter().all(|c| c["type"] != "Stalled"), "{conditions:?}");
            }
        }
    }

    /// A fake API server in which the Writer's Pod has an outdated template.
    struct FakeApiServer {
        writer: Value,
        pod: Option<Value>,
        others: Vec<Writer>,
        /// The sequence of `Progressing` reasons and evictions.
        history: Vec<String>,
    }

    impl FakeApiServer {
        fn response(&mut self, method: &http::Method, path: &str, sent: Value) -> (u16, Value) {
            let is = |end: &str| path.ends_with(end);
            let absent = || (404, json!({"status": "Failure", "reason": "NotFound", "code": 404}));
            if is("/writers/billing/status") {
                let conditions = sent["status"]["conditions"].as_array().unwrap();
                let progressing = conditions.iter().find(|c| c["type"] == "Progressing").unwrap();
                self.history.push(progressing["reason"].as_str().unwrap().to_owned());
                self.writer["status"] = sent["status"].clone();
                (200, self.writer.clone())
            } else if is("/pods/billing-writer-0/eviction") {
                self.history.push("evicted".to_owned());
                self.pod = None;
                (201, json!({"apiVersion": "v1", "kind": "Status", "status": "Success"}))
            } else if method == http::Method::PATCH {
                (200, sent)
            } else if is("/writers/billing") {
                (200, self.writer.clone())
            } else if is("/pyramid.dev/v1alpha1/writers") {
                let list = json!({
                    "apiVersion": "pyramid.dev/v1alpha1",
                    "kind": "WriterList",
                    "metadata": {},
                    "items": self.others,
                });
                (200, list)
            } else if is("/pods/billing-writer-0") {
                self.pod.clone().map_or_else(absent, |pod| (200, pod))
            } else if is("/statefulsets/billing-writer") {
                let mut set = fixture::stateful_set();
                set.status.as_mut().unwrap().update_revision = Some("r3".to_owned());
                (200, json!(set))
            } else if is("/persistentvolumeclaims/data-billing-writer-0") {
                (200, json!(fixture::claim()))
            } else if is("/secrets/billing-writer-kek") {
                (200, json!({"metadata": {"name": "billing-writer-kek"}}))
            } else {
                absent()
            }
        }
    }

    /// Reconciles a Writer with an outdated Pod while `other` exists, and returns the history.
    async fn rollout_history(writer: Writer, pod: Pod, other: Writer) -> Vec<String> {
        let cluster = Arc::new(Mutex::new(FakeApiServer {
            writer: json!(writer),
            pod: Some(json!(pod)),
            others: vec![writer, other],
            history: Vec::new(),
        }));
        let served = Arc::clone(&cluster);
        let reconciler = reconciler(fake_client(move |method, path, sent| {
            served.lock().response(method, path, sent)
        }));
        let key = ObjectRef::new("billing").within("shop");
        Box::pin(reconciler.reconcile("shop", "billing", &key)).await.unwrap();
        cluster.lock().history.clone()
    }

    /// Returns a Writer whose `Progressing` condition has `reason`.
    fn progressing_writer(name: &str, reason: &str) -> Writer {
        let mut writer = fixture::writer();
        writer.metadata.name = Some(name.to_owned());
        let condition = json!({
            "type": "Progressing", "status": "True", "reason": reason, "message": "",
            "lastTransitionTime": "2020-01-01T00:00:00Z",
        });
        writer.status.as_mut().unwrap().conditions = vec![fixture::from(condition)];
        writer
    }

    #[tokio::test]
    async fn eviction_waits_for_other_rollouts() {
        let history = |reason: &str| {
            rollout_history(fixture::writer(), fixture::pod(), progressing_writer("first", reason))
        };
        // Other Writers can see the rollout before the Pod is evicted.
        assert_eq!(history("Stable").await, ["RollingUpdate", "evicted", "RollingUpdate"]);
        assert_eq!(history("RollingUpdate").await, ["RolloutBlocked"]);
    }

    /// If the Pod were not replaced within the rollout, a second bad image would take down the next
    /// Writer.
    #[tokio::test]
    async fn unready_pod_is_replaced_during_its_rollout() {
        let mut pod = fixture::pod();
        pod.status = None;
        let writer = progressing_writer("billing", "RollingUpdate");
        let history =
            rollout_history(writer, pod, progressing_writer("other", "RolloutBlocked")).await;
        assert_eq!(history, ["evicted", "RollingUpdate"]);
    }
}
