//! The Subscription controller. It resolves the Streams of each Subscription and declares it in
//! their Writer.

mod decide;
mod rejected;

use std::sync::Arc;

use futures::FutureExt;
use kube::ResourceExt;
use kube::core::DeserializeGuard;
use pyramid_crds::Subscription;
use pyramid_crds::condition::{find, types};
use pyramid_protocol::pb::v1 as pb;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use self::decide::{
    SubscriptionAction, SubscriptionDecision, SubscriptionObservation, choose_writer, decide,
};
use crate::controllers::bootstrap::route;
use crate::controllers::cache::Cache;
use crate::controllers::cache::declarations::{DesiredState, ObjectKey};
use crate::controllers::cache::queue::Requeue;
use crate::controllers::cache::retries::{retry_key, with_jitter};
use crate::controllers::cache::writers::WriterTarget;
use crate::controllers::reconcile_loop::{self, DeclarationLookup, Error};
use crate::controllers::resolve::{StreamResolution, resolve};
use crate::controllers::stats::delivery::{DELIVERY_TYPES, DeliverySummary};
use crate::kubernetes::{FIELD_MANAGER, STATS_MANAGER};
use crate::metrics::Controller;
use crate::status::{self, CurrentStatus, StatusUpdate};
use crate::writer_client::AdminError;

/// The number of Subscriptions that are reconciled concurrently.
const CONCURRENCY: u16 = 16;
/// The step limit of one reconciliation. It covers leaving former Writers, lookup, declaration and
/// the status update.
const STEPS_MAX: usize = 16;
/// The condition types that this controller owns.
const CONDITION_TYPES: [&str; 5] = [
    types::READY,
    types::RESOLVED_REFS,
    types::PROGRAMMED,
    types::PARKING_READY,
    types::STALLED,
];

/// Runs until `shutdown`.
pub(crate) async fn run(cache: Arc<Cache>, shutdown: CancellationToken) {
    let queue = Arc::clone(&cache.queues.subscriptions);
    let store = cache.stores.subscriptions.clone();
    let reconcile = |object, cache| reconcile(object, cache).boxed();
    reconcile_loop::run(cache, queue, store, CONCURRENCY, shutdown, reconcile).await;
}

async fn reconcile(
    guarded: Arc<DeserializeGuard<Subscription>>,
    cache: Arc<Cache>,
) -> Result<Requeue, Error> {
    let reconciliation = async {
        match &guarded.0 {
            // A Subscription has no finalizer. It is removed from the Writer after it is deleted.
            Ok(found) if found.metadata.deletion_timestamp.is_some() => Ok(Requeue::OnChange),
            Ok(found) => SubscriptionReconciliation::new(&cache, found).run().await,
            Err(invalid) => {
                reconcile_loop::report_invalid(
                    &cache,
                    &guarded,
                    &invalid.error,
                    types::RESOLVED_REFS,
                    &CONDITION_TYPES,
                )
                .await
            }
        }
    };
    reconcile_loop::run_instrumented(&cache, Controller::Subscription, &*guarded, reconciliation)
        .await
}

/// The state of one reconciliation of a Subscription.
struct SubscriptionReconciliation<'a> {
    cache: &'a Cache,
    subscription: &'a Subscription,
    resolution: StreamResolution,
    bootstrapped_writers: Vec<WriterTarget>,
    name: ObjectKey,
    lookup: DeclarationLookup,
    declared_streams: Option<Vec<String>>,
}

impl<'a> SubscriptionReconciliation<'a> {
    fn new(cache: &'a Cache, subscription: &'a Subscription) -> Self {
        let namespace = subscription.namespace().unwrap_or_default();
        let resolution = resolve(subscription, cache);
        Self {
            cache,
            subscription,
            resolution,
            bootstrapped_writers: cache.bootstrapped_writers(),
            name: ObjectKey::subscription(&namespace, &subscription.name_any()),
            lookup: DeclarationLookup::Pending,
            declared_streams: None,
        }
    }

    async fn run(mut self) -> Result<Requeue, Error> {
        let waits = self.cache.context.settings.waits;
        for _ in 0..STEPS_MAX {
            let decision = self.decide();
            match &decision.step {
                SubscriptionAction::LookUp(writer) => {
                    self.lookup = reconcile_loop::look_up(self.cache, writer, &self.name).await;
                    if self.lookup == DeclarationLookup::Pending {
                        break;
                    }
                }
                SubscriptionAction::FetchStreams(writer) => {
                    match self.fetch_streams(writer).await {
                        Ok(streams) => self.declared_streams = Some(streams),
                        Err(error) => self.lookup = DeclarationLookup::Failed(error),
                    }
                }
                SubscriptionAction::Put {
                    writer,
                    put,
                    is_drift,
                } => {
                    self.lookup = match self.put(writer, put, *is_drift).await {
                        Ok(()) => DeclarationLookup::Pending,
                        Err(error) => DeclarationLookup::Failed(error),
                    };
                }
                SubscriptionAction::Remove(writer) => {
                    if let Err(error) = self.remove(writer).await {
                        self.lookup = DeclarationLookup::Failed(error);
                    }
                }
                SubscriptionAction::Idle | SubscriptionAction::Retry => {
                    self.write(&decision).await?;
                    if let (SubscriptionAction::Retry, DeclarationLookup::Failed(error)) =
                        (decision.step, self.lookup)
                    {
                        return Err(Error::Writer(error));
                    }
                    let resync = with_jitter(&retry_key(self.subscription), 0, waits.resync());
                    return Ok(Requeue::After(resync));
                }
            }
        }
        Ok(Requeue::After(waits.progress()))
    }

    fn decide(&self) -> SubscriptionDecision {
        let Self {
            cache,
            subscription,
            resolution,
            ..
        } = self;
        let holders = cache
            .declarations
            .writers_declaring(&self.bootstrapped_writers, &self.name);
        let chosen = choose_writer(subscription, resolution, &holders);
        let writer = resolution.serving_writer(&holders);
        let is_writer = |other: &&WriterTarget| Some(&other.name) == chosen;
        let former: Vec<_> = holders
            .into_iter()
            .filter(|other| !is_writer(other))
            .cloned()
            .collect();
        let bootstrap = cache.bootstrap_config(&self.name.namespace);
        let named = bootstrap
            .as_ref()
            .and_then(|bootstrap| bootstrap.subscriptions.get(&self.name.name));
        let wanted = writer.and_then(|writer| route(subscription, Some(writer)));
        let namespace_uid = cache.namespace_uid(&self.name.namespace);
        decide(&SubscriptionObservation {
            subscription,
            namespace_uid: &namespace_uid,
            resolution,
            writer: self.bootstrapped_writers.iter().find(is_writer),
            former_writers: &former,
            trust_domain: &cache.trust_domain(),
            lookup: &self.lookup,
            declared_streams: self.declared_streams.as_deref(),
            is_in_bootstrap: named.is_some() && named == wanted.as_ref(),
            is_bootstrap_full: bootstrap
                .as_ref()
                .is_some_and(|bootstrap| bootstrap.omitted > 0),
        })
    }

    /// Asks the Writer, because the cache has only a hash of the declaration.
    async fn fetch_streams(&self, writer: &WriterTarget) -> Result<Vec<String>, AdminError> {
        let replica = self.cache.leader(writer)?;
        match replica.subscription_streams(&self.name.to_string()).await {
            Err(AdminError::NotFound { .. }) => Ok(Vec::new()),
            result => result,
        }
    }

    async fn put(
        &self,
        writer: &WriterTarget,
        put: &pb::PutSubscription,
        is_drift: bool,
    ) -> Result<(), AdminError> {
        let replica = self.cache.leader(writer)?;
        let results = replica
            .put_subscriptions(writer.cluster_id, vec![put.clone()])
            .await?;
        let Some(result) = results.into_iter().next() else {
            return Ok(());
        };
        result?;
        let wanted = DesiredState::subscription(put);
        let declared = wanted.to_declaration(0, None);
        self.cache
            .declarations
            .put(writer, &self.name, wanted, declared);
        if is_drift {
            reconcile_loop::report_drift(self.cache, self.subscription).await;
        }
        Ok(())
    }

    async fn remove(&self, writer: &WriterTarget) -> Result<(), AdminError> {
        let declared = self.cache.declarations.declaration(writer, &self.name);
        let Some(declared) = declared else {
            return Ok(());
        };
        let name = self.name.to_string();
        let replica = self.cache.leader(writer)?;
        match replica
            .delete_subscription(writer.cluster_id, &name, declared.object)
            .await
        {
            Ok(()) | Err(AdminError::NotFound { .. }) => {}
            Err(error) => return Err(error),
        }
        self.cache.declarations.record_removal(writer, &self.name);
        Ok(())
    }

    async fn write(&self, decision: &SubscriptionDecision) -> Result<(), Error> {
        let subscription = self.subscription;
        let status = subscription.status.as_ref();
        let conditions = status.map(|status| &*status.conditions).unwrap_or_default();
        let current = CurrentStatus {
            object: subscription,
            status: json!(status),
            conditions,
        };
        let fields = vec![
            (
                "observedGeneration",
                json!(subscription.metadata.generation),
            ),
            ("streamCount", json!(decision.stream_count)),
        ];
        let update = StatusUpdate {
            manager: FIELD_MANAGER,
            fields,
            types: &CONDITION_TYPES,
            desired: &decision.desired,
        };
        let client = &self.cache.context.client;
        status::write(client, &current, &update)
            .await
            .map_err(Error::kube("update status"))?;
        // The statistics controller owns these conditions but runs later. Initialize them on that
        // controller's behalf, so that all conditions exist after the first reconciliation.
        if find(conditions, types::DELIVERING).is_none() {
            let types = &DELIVERY_TYPES;
            let desired = &DeliverySummary::pending().conditions();
            let update = StatusUpdate {
                manager: STATS_MANAGER,
                fields: Vec::new(),
                types,
                desired,
            };
            status::write(client, &current, &update)
                .await
                .map_err(Error::kube("update status"))?;
        }
        Ok(())
    }
}
