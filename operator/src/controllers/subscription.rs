//! The controller of Subscriptions: finds out which Streams each has, and declares it in their
//! Writer.

mod decide;

use std::sync::Arc;

use futures::FutureExt;
use kube::ResourceExt;
use kube::core::DeserializeGuard;
use kube::runtime::controller::Action;
use pyramid_crds::Subscription;
use pyramid_crds::condition::{Truth, find, reasons, types};
use pyramid_protocol::pb::v1 as pb;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use self::decide::{Decision, Observed, Step, decide};
use crate::context::{MANAGER, STATS_MANAGER};
use crate::controllers::bootstrap::place;
use crate::controllers::cache::Kinds;
use crate::controllers::cache::declarations::{Name, Wanted};
use crate::controllers::cache::retries::{retry_key, spread};
use crate::controllers::cache::writers::{Founded, Service};
use crate::controllers::resolve::{Resolution, resolve};
use crate::controllers::shell::{self, Asked, Error};
use crate::controllers::status::{self, Present, Set, Verdict};
use crate::metrics::Controller;
use crate::writer_client;

pub(crate) use decide::is_paused;

/// Subscriptions that are looked at at the same time.
const CONCURRENCY: u16 = 16;
/// Steps of one look: leaving former Writers, asking, declaring, and one more to say so.
const STEPS_MAX: usize = 16;
/// The conditions that this controller writes.
const TYPES: [&str; 4] = [types::READY, types::RESOLVED_REFS, types::PROGRAMMED, types::STALLED];

/// Runs until `shutdown`.
pub(crate) async fn run(kinds: Arc<Kinds>, shutdown: CancellationToken) {
    let (queue, store) =
        (Arc::clone(&kinds.queues.subscriptions), kinds.caches.subscriptions.clone());
    let reconcile = |object, kinds| reconcile(object, kinds).boxed();
    shell::run(kinds, queue, store, CONCURRENCY, shutdown, reconcile).await;
}

async fn reconcile(
    guarded: Arc<DeserializeGuard<Subscription>>,
    kinds: Arc<Kinds>,
) -> Result<Action, Error> {
    let reconciliation = async {
        match &guarded.0 {
            // A Subscription has no finalizer. It is removed from the Writer after it is deleted.
            Ok(found) if found.metadata.deletion_timestamp.is_some() => Ok(Action::await_change()),
            Ok(found) => Look::new(&kinds, found).run().await,
            Err(bad) => {
                shell::report_invalid(&kinds, &guarded, &bad.error, types::RESOLVED_REFS, &TYPES)
                    .await
            }
        }
    };
    shell::track(&kinds, Controller::Subscription, &*guarded, reconciliation).await
}

/// One look at one Subscription.
struct Look<'a> {
    kinds: &'a Kinds,
    subscription: &'a Subscription,
    resolution: Resolution,
    founded: Vec<Founded>,
    /// Of the Writer that has its Streams.
    service: Service,
    name: Name,
    asked: Asked,
}

impl<'a> Look<'a> {
    fn new(kinds: &'a Kinds, subscription: &'a Subscription) -> Self {
        let namespace = subscription.namespace().unwrap_or_default();
        let resolution = resolve(subscription, kinds);
        Self {
            kinds,
            subscription,
            service: kinds.service(resolution.writer()),
            resolution,
            founded: kinds.founded(),
            name: Name::subscription(&namespace, &subscription.name_any()),
            asked: Asked::NotYet,
        }
    }

    async fn run(mut self) -> Result<Action, Error> {
        let waits = self.kinds.context.settings.waits;
        for _ in 0..STEPS_MAX {
            let decision = self.decide();
            match &decision.step {
                Step::Ask(writer) => {
                    self.asked = shell::look_up(self.kinds, writer, &self.name).await
                }
                Step::Put { writer, put, is_drift } => {
                    self.asked = match self.put(writer, put, *is_drift).await {
                        Ok(()) => Asked::NotYet,
                        Err(error) => Asked::Failed(error),
                    };
                }
                Step::Remove(writer) => {
                    if let Err(error) = self.remove(writer).await {
                        self.asked = Asked::Failed(error);
                    }
                }
                Step::Rest | Step::Retry => {
                    self.write(&decision).await?;
                    if let (Step::Retry, Asked::Failed(error)) = (decision.step, self.asked) {
                        return Err(Error::Writer(error));
                    }
                    let resync = spread(&retry_key(self.subscription), 0, waits.resync());
                    let wait = self.service.rest(resync);
                    return Ok(Action::requeue(wait));
                }
            }
        }
        Ok(Action::requeue(waits.progress()))
    }

    fn decide(&self) -> Decision {
        let Self { kinds, subscription, resolution, .. } = self;
        let writer = resolution.writer();
        let is_writer = |one: &&Founded| Some(&one.name) == writer;
        let former: Vec<Founded> = kinds
            .configured
            .holders(&self.founded, &self.name)
            .into_iter()
            .filter(|one| !is_writer(one))
            .cloned()
            .collect();
        let bootstrap = kinds.bootstrap_of(&self.name.namespace);
        let named = bootstrap.as_ref().and_then(|one| one.subscriptions.get(&self.name.name));
        let wanted = writer.and_then(|writer| place(subscription, writer));
        let namespace_uid = kinds.namespace_uid(&self.name.namespace);
        decide(&Observed {
            subscription,
            namespace_uid: &namespace_uid,
            resolution,
            writer: self.founded.iter().find(is_writer),
            service: &self.service,
            former: &former,
            trust_domain: &kinds.trust_domain(),
            asked: &self.asked,
            is_in_bootstrap: named.is_some() && named == wanted.as_ref(),
            is_bootstrap_full: bootstrap.as_ref().is_some_and(|one| one.omitted > 0),
        })
    }

    async fn put(
        &self,
        writer: &Founded,
        put: &pb::PutSubscription,
        is_drift: bool,
    ) -> Result<(), writer_client::Error> {
        let replica = self.kinds.replica(writer)?;
        let results = replica.put_subscriptions(writer.cluster_id, vec![put.clone()]).await?;
        let Some(result) = results.into_iter().next() else { return Ok(()) };
        result?;
        let wanted = Wanted::subscription(put);
        let declared = wanted.declared(0, None);
        self.kinds.configured.put(writer, &self.name, wanted, declared);
        if is_drift {
            shell::report_drift(self.kinds, self.subscription).await;
        }
        Ok(())
    }

    async fn remove(&self, writer: &Founded) -> Result<(), writer_client::Error> {
        let declared = self.kinds.configured.declared(writer, &self.name);
        let Some(declared) = declared else { return Ok(()) };
        let name = self.name.to_string();
        let replica = self.kinds.replica(writer)?;
        match replica.delete_subscription(writer.cluster_id, &name, declared.object).await {
            Ok(()) | Err(writer_client::Error::NotFound { .. }) => {}
            Err(error) => return Err(error),
        }
        self.kinds.configured.removed(writer, &self.name);
        Ok(())
    }

    async fn write(&self, decision: &Decision) -> Result<(), Error> {
        let subscription = self.subscription;
        let status = subscription.status.as_ref();
        let conditions = status.map(|one| &*one.conditions).unwrap_or_default();
        let present = Present { object: subscription, status: json!(status), conditions };
        let fields = vec![
            ("observedGeneration", json!(subscription.metadata.generation)),
            ("streamCount", json!(decision.stream_count)),
        ];
        let set = Set { manager: MANAGER, fields, types: &TYPES, verdicts: &decision.verdicts };
        let client = &self.kinds.context.client;
        status::write(client, &present, &set).await.map_err(Error::kube("update status"))?;
        // Whoever writes the numbers owns this condition, and comes later; all of them shall be
        // there from the first visit on.
        if find(conditions, types::DELIVERING).is_none() {
            let text = "nothing was heard of pushers yet";
            let verdict = Verdict::new(types::DELIVERING, Truth::Unknown, reasons::PENDING, text);
            let (types, verdicts) = (&[types::DELIVERING], &[verdict]);
            let set = Set { manager: STATS_MANAGER, fields: Vec::new(), types, verdicts };
            status::write(client, &present, &set).await.map_err(Error::kube("update status"))?;
        }
        Ok(())
    }
}
