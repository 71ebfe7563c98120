//! The controllers that the leading operator runs, and the cache that they share.

mod bootstrap;
mod cache;
#[cfg(test)]
mod fixture;
mod orphans;
mod pause;
mod poll;
mod reconcile_loop;
mod resolve;
mod root;
mod stats;
mod stream;
mod subscription;
pub(crate) mod writer;

use std::sync::Arc;

use futures::FutureExt;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::cache::ReflectorStores;
use self::cache::writers::StreamBindings;
use crate::context::Context;
use crate::metrics::objects;

/// Spawns all controllers, which run until `shutdown`. Each task returns its name.
pub(crate) fn spawn(context: &Arc<Context>, shutdown: &CancellationToken) -> JoinSet<&'static str> {
    let bound = Arc::<StreamBindings>::default();
    let mut tasks = JoinSet::new();
    let writers = writer::run(Arc::clone(context), Arc::clone(&bound), shutdown.clone());
    tasks.spawn(writers.map(|()| "writers"));
    let cached = run_cached(Arc::clone(context), bound, shutdown.clone());
    tasks.spawn(cached.map(|()| "streams and subscriptions"));
    tasks
}

/// Runs the watches and the controllers that read from the cache. Returns before `shutdown` only if
/// one of them exits.
///
/// No controller starts before the cache has synced, because an object that is missing from a
/// partial cache looks like a deleted one.
async fn run_cached(
    context: Arc<Context>,
    bound: Arc<StreamBindings>,
    shutdown: CancellationToken,
) {
    let mut tasks = JoinSet::new();
    let cache = cache::watch::start(context, bound, &mut tasks, &shutdown);
    let stop = || shutdown.clone();
    // Wait here for all controllers, because kube wakes only the last of several waiters on a
    // store.
    let is_synced = tokio::select! {
        biased;
        is_synced = cache.wait_for_sync(&shutdown) => is_synced,
        _ended = tasks.join_next() => false,
    };
    if !is_synced {
        return;
    }
    // The lease alone is not reported, so that the alert also fires if the caches never sync.
    cache.context.metrics.set_leader(true);
    let ReflectorStores {
        writers,
        streams,
        subscriptions,
        ..
    } = &cache.stores;
    cache.context.metrics.export_objects(objects::ObjectCaches {
        writers: writers.clone(),
        streams: streams.clone(),
        subscriptions: subscriptions.clone(),
    });
    tasks.spawn(stream::run(Arc::clone(&cache), stop()));
    tasks.spawn(subscription::run(Arc::clone(&cache), stop()));
    tasks.spawn(bootstrap::run(Arc::clone(&cache), stop()));
    tasks.spawn(root::run(Arc::clone(&cache), stop()));
    tasks.spawn(orphans::run(Arc::clone(&cache), stop()));
    let (report_sender, reports) = watch::channel(Arc::default());
    tasks.spawn(poll::run(Arc::clone(&cache), report_sender, stop()));
    tasks.spawn(stats::run(Arc::clone(&cache), reports, stop()));
    // Stop everything when one task exits, because a missing controller would go unnoticed.
    while let Some(ended) = tasks.join_next().await {
        if let Err(error) = ended {
            tracing::error!(%error, "controller task failed");
        }
        if !shutdown.is_cancelled() {
            return;
        }
    }
}
