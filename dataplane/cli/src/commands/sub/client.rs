//! Reads and changes subscriptions on the backend that the flags select.

use pyramid_protocol::StreamName;
use pyramid_protocol::pb::v1 as pb;

use super::model::{Change, RemovedSubscription, Subscription, SubscriptionName, Summary};
#[cfg(feature = "kubernetes")]
use super::objects;
use super::writer;
use crate::admin::AdminConnection;
use crate::backend::{Backend, BackendArgs};
use crate::connection::WriterTarget;

/// A connection to the system that holds the subscriptions.
pub(super) enum SubscriptionClient {
    Writer(Box<WriterTarget>, Box<AdminConnection>),
    #[cfg(feature = "kubernetes")]
    Cluster(Box<crate::cluster::Cluster>),
}

#[cfg_attr(
    not(feature = "kubernetes"),
    expect(
        unused_variables,
        reason = "a Writer lists the subscriptions of all namespaces"
    )
)]
impl SubscriptionClient {
    pub(super) async fn open(backend: BackendArgs) -> anyhow::Result<Self> {
        match backend.resolve()? {
            Backend::Writer(target) => {
                let admin = target.admin().await?;
                Ok(Self::Writer(target, Box::new(admin)))
            }
            #[cfg(feature = "kubernetes")]
            Backend::Cluster(cluster) => Ok(Self::Cluster(Box::new(cluster.open().await?))),
            #[cfg(not(feature = "kubernetes"))]
            Backend::Cluster(cluster) => match cluster.open().await? {},
        }
    }

    /// Resolves a name from the command line, which is `NAME` or `NAMESPACE/NAME`.
    pub(super) fn resolve(&self, name: &str) -> SubscriptionName {
        match self {
            Self::Writer(..) => writer::name_of(name),
            #[cfg(feature = "kubernetes")]
            Self::Cluster(cluster) => {
                let (namespace, name) = name.split_once('/').unwrap_or((&cluster.namespace, name));
                SubscriptionName {
                    name: name.to_owned(),
                    namespace: Some(namespace.to_owned()),
                }
            }
        }
    }

    /// Returns the totals of all subscriptions, sorted by name.
    pub(super) async fn summaries(&mut self, all_namespaces: bool) -> anyhow::Result<Vec<Summary>> {
        match self {
            Self::Writer(_, admin) => writer::summaries(admin).await,
            #[cfg(feature = "kubernetes")]
            Self::Cluster(cluster) => {
                let all = objects::list(cluster, all_namespaces, 0).await?;
                Ok(all
                    .into_iter()
                    .map(|subscription| subscription.summary)
                    .collect())
            }
        }
    }

    /// Returns all subscriptions, each with up to `streams_max` of its worst streams.
    pub(super) async fn list(
        &mut self,
        all_namespaces: bool,
        streams_max: u32,
    ) -> anyhow::Result<Vec<Subscription>> {
        match self {
            Self::Writer(_, admin) => writer::list(admin, "", streams_max).await,
            #[cfg(feature = "kubernetes")]
            Self::Cluster(cluster) => objects::list(cluster, all_namespaces, streams_max).await,
        }
    }

    /// Returns one subscription with up to `streams_max` of its worst streams.
    pub(super) async fn get(
        &mut self,
        name: &SubscriptionName,
        streams_max: u32,
    ) -> anyhow::Result<Subscription> {
        match self {
            Self::Writer(_, admin) => writer::get(admin, name, streams_max).await,
            #[cfg(feature = "kubernetes")]
            Self::Cluster(cluster) => objects::get(cluster, name, streams_max).await,
        }
    }

    /// Works like [`Self::get`], or without a name like [`Self::list`], and adds the stopped outboxes.
    pub(super) async fn statuses(
        &mut self,
        name: Option<&SubscriptionName>,
        all_namespaces: bool,
        streams_max: u32,
    ) -> anyhow::Result<Vec<Subscription>> {
        match self {
            Self::Writer(_, admin) => {
                let mut all = match name {
                    Some(name) => vec![writer::get(admin, name, streams_max).await?],
                    None => writer::list(admin, "", streams_max).await?,
                };
                writer::add_outboxes(admin, &mut all).await?;
                Ok(all)
            }
            #[cfg(feature = "kubernetes")]
            Self::Cluster(cluster) => {
                objects::statuses(cluster, name, all_namespaces, streams_max).await
            }
        }
    }

    /// Returns the generation that the Writer must have, so that it acts on the latest change.
    #[cfg_attr(
        not(feature = "kubernetes"),
        expect(clippy::unused_async, reason = "a Writer is never behind itself")
    )]
    pub(super) async fn generation(&self, name: &SubscriptionName) -> anyhow::Result<u64> {
        match self {
            Self::Writer(..) => Ok(0),
            #[cfg(feature = "kubernetes")]
            Self::Cluster(cluster) => objects::generation(cluster, name).await,
        }
    }

    /// Returns whether the subscription delivers the stream with this full name.
    pub(super) async fn has_stream(
        &mut self,
        name: &SubscriptionName,
        stream: &str,
    ) -> anyhow::Result<bool> {
        match self {
            Self::Writer(_, admin) => Ok(writer::declaration(admin, name)
                .await?
                .streams
                .iter()
                .any(|it| it == stream)),
            #[cfg(feature = "kubernetes")]
            Self::Cluster(cluster) => objects::has_stream(cluster, name, stream).await,
        }
    }

    /// Returns the full names of all streams of the subscription, sorted.
    pub(super) async fn streams(&mut self, name: &SubscriptionName) -> anyhow::Result<Vec<String>> {
        match self {
            Self::Writer(_, admin) => Ok(writer::declaration(admin, name).await?.streams),
            #[cfg(feature = "kubernetes")]
            Self::Cluster(cluster) => objects::streams(cluster, name).await,
        }
    }

    /// Works like [`Self::stream_target`], with a service account that may use the subscription.
    pub(super) async fn consumer_target(
        &mut self,
        name: &SubscriptionName,
        stream: &StreamName,
    ) -> anyhow::Result<WriterTarget> {
        #[cfg(feature = "kubernetes")]
        if let Self::Cluster(cluster) = self {
            cluster.account = objects::consumer_account(cluster, name).await?;
        }
        self.stream_target(name, stream).await
    }

    /// Moves positions back, and returns the number of shards that have moved. `target` must be from
    /// [`Self::consumer_target`].
    pub(super) async fn replay(
        &mut self,
        target: &WriterTarget,
        request: pb::ReplayRequest,
    ) -> anyhow::Result<u32> {
        match self {
            Self::Writer(_, admin) => admin.replay(request).await,
            #[cfg(feature = "kubernetes")]
            Self::Cluster(_) => Ok(target.client().await?.replay(request).await?.moved_shards),
        }
    }

    /// Applies a change without overwriting concurrent ones. Returns whether it had an effect.
    pub(super) async fn update(
        &mut self,
        name: &SubscriptionName,
        change: &Change,
    ) -> anyhow::Result<bool> {
        match self {
            Self::Writer(_, admin) => writer::update(admin, name, change).await,
            #[cfg(feature = "kubernetes")]
            Self::Cluster(cluster) => objects::update(cluster, name, change).await,
        }
    }

    /// Deletes a subscription.
    pub(super) async fn remove(
        &mut self,
        name: &SubscriptionName,
    ) -> anyhow::Result<RemovedSubscription> {
        match self {
            Self::Writer(_, admin) => writer::remove(admin, name).await,
            #[cfg(feature = "kubernetes")]
            Self::Cluster(cluster) => objects::remove(cluster, name).await,
        }
    }

    /// Returns the Writer of one of the subscription's streams. On a cluster, it is accessed as a
    /// service account of the subscription's namespace.
    pub(super) async fn stream_target(
        &self,
        name: &SubscriptionName,
        stream: &StreamName,
    ) -> anyhow::Result<WriterTarget> {
        match self {
            Self::Writer(target, _) => Ok((**target).clone()),
            #[cfg(feature = "kubernetes")]
            Self::Cluster(cluster) => {
                let mut cluster = cluster.clone();
                cluster.namespace = name.namespace.clone().unwrap_or_default();
                Ok(cluster.resolve_stream(stream).await?.0)
            }
        }
    }
}
