//! A client for the Writer's Admin service that follows the leader, and builders for its requests.

pub(crate) mod replicas;

use std::error::Error as _;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use bytes::Bytes;
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{SpiffeId, StreamName};
use pyramid_runtime::text::error_chain;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tonic::transport::Channel;

use self::replicas::ReplicaClients;
use crate::certificates::{self, IdentityArg};

/// How long a call is retried across leader changes.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a Writer may take to return a subscription or a page of their statistics.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The identity with which the CLI appends and reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CallerIdentity {
    /// The connection has no TLS, so the Writer checks no permissions.
    Anonymous,
    /// The default user of `pyramid dev`.
    Dev { user: SpiffeId },
    /// The identity in the certificate from `--tls`.
    Certificate { user: SpiffeId },
}

/// A connection to the Admin service of one Writer.
#[derive(Clone)]
pub(crate) struct AdminConnection {
    /// The client for the last known leader.
    pub(crate) rpc: AdminClient<Channel>,
    replicas: ReplicaClients,
    /// The 16-byte cluster id, which is empty until the replica is bootstrapped.
    pub(crate) cluster_id: Bytes,
    caller: CallerIdentity,
}

/// The result of creating or updating a stream.
pub(crate) enum PutOutcome {
    Applied { info: pb::StreamInfo, created: bool },
    Refused(Refusal),
}

impl PutOutcome {
    fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Applied { .. } => None,
            Self::Refused(refusal) => Some(refusal),
        }
    }
}

/// Returns whether the refusal may be caused by a change of leader.
fn is_failover(refusal: &Refusal) -> bool {
    [Reason::NotLeader, Reason::Unavailable].contains(&refusal.reason())
}

impl AdminConnection {
    /// Finds the leader and fetches the cluster id.
    pub(crate) async fn open(
        replicas: ReplicaClients,
        caller: CallerIdentity,
    ) -> anyhow::Result<Self> {
        let (rpc, info) = replicas.leader().await?;
        Ok(Self {
            rpc,
            replicas,
            cluster_id: info.cluster_id,
            caller,
        })
    }

    /// Finds the current leader and returns its status.
    pub(crate) async fn leader_info(&mut self) -> anyhow::Result<pb::GetInfoResponse> {
        let (rpc, info) = self.replicas.leader().await?;
        self.rpc = rpc;
        Ok(info)
    }

    /// Sends a request to the leader, and again to the next one if leadership changes. The request
    /// must be safe to repeat. The outer error means that no leader was found.
    async fn call<R: Clone, T, F: Future<Output = Result<T, Status>>>(
        &mut self,
        request: R,
        attempt: impl Fn(AdminClient<Channel>, R) -> F,
    ) -> anyhow::Result<Result<T, Status>> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            let result = attempt(self.rpc.clone(), request.clone()).await;
            let refusal = result.as_ref().err().map(Refusal::from_status);
            if !self.should_retry(refusal.as_ref(), deadline).await? {
                return Ok(result);
            }
        }
    }

    /// Works like [`Self::call`], but repeats the request only if it is known to have had no effect.
    async fn call_at_most_once<R: Clone, T, F: Future<Output = Result<T, Status>>>(
        &mut self,
        request: R,
        attempt: impl Fn(AdminClient<Channel>, R) -> F,
    ) -> anyhow::Result<T> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            let result = attempt(self.rpc.clone(), request.clone()).await;
            let refusal = result.as_ref().err().map(Refusal::from_status);
            let refusal = refusal.filter(|it| it.effect() == pb::Effect::NoEffect);
            if !self.should_retry(refusal.as_ref(), deadline).await? {
                return result.map_err(status_error);
            }
        }
    }

    /// Looks for a new leader and returns whether the refused request should be sent to it.
    async fn should_retry(
        &mut self,
        refusal: Option<&Refusal>,
        deadline: Instant,
    ) -> anyhow::Result<bool> {
        if self.replicas.is_single()
            || !refusal.is_some_and(is_failover)
            || Instant::now() > deadline
        {
            return Ok(false);
        }
        sleep(RETRY_DELAY).await;
        self.leader_info().await.map(|_| true)
    }

    pub(crate) fn caller(&self) -> &CallerIdentity {
        &self.caller
    }

    /// Resolves an identity argument. Short names are only valid with `pyramid dev`.
    pub(crate) fn resolve_identity(&self, name: &IdentityArg) -> anyhow::Result<SpiffeId> {
        match &self.caller {
            CallerIdentity::Dev { user } => name.resolve(Some(user.trust_domain())),
            CallerIdentity::Certificate { .. } | CallerIdentity::Anonymous => name.resolve(None),
        }
    }

    /// Returns the configuration of a stream, or `None` if it does not exist.
    pub(crate) async fn stream_config(
        &mut self,
        name: &StreamName,
    ) -> anyhow::Result<Option<pb::GetStreamConfigResponse>> {
        let request = pb::GetStreamConfigRequest {
            name: name.to_string(),
        };
        let get =
            |mut rpc: AdminClient<_>, request| async move { rpc.get_stream_config(request).await };
        match self.call(request, get).await? {
            Ok(found) => Ok(Some(found.into_inner())),
            Err(status) if Refusal::from_status(&status).reason() == Reason::NotFound => Ok(None),
            Err(status) => Err(status_error(status)),
        }
    }

    /// Stops or resumes all appends.
    pub(crate) async fn set_drained(&mut self, drained: bool) -> anyhow::Result<()> {
        let request = pb::SetDrainedRequest {
            cluster_id: self.cluster_id.clone(),
            drained,
        };
        let set = self.call(
            request,
            |mut rpc, it| async move { rpc.set_drained(it).await },
        );
        set.await?.map(drop).map_err(status_error)
    }

    /// Has the objects deleted that only a recovery to an earlier time needs.
    pub(crate) async fn end_recovery_window(&mut self) -> anyhow::Result<()> {
        let request = pb::EndRecoveryWindowRequest {
            cluster_id: self.cluster_id.clone(),
            expected_ended_index: None,
        };
        let end = self.call(request, |mut rpc, it| async move {
            rpc.end_recovery_window(it).await
        });
        end.await?.map(drop).map_err(status_error)
    }

    /// Gives up the abandoned records of an epoch.
    pub(crate) async fn discard_epoch(&mut self, epoch: u64) -> anyhow::Result<()> {
        let request = pb::DiscardEpochRequest {
            cluster_id: self.cluster_id.clone(),
            epoch: Some(epoch),
        };
        let discard = self.call(
            request,
            |mut rpc, it| async move { rpc.discard_epoch(it).await },
        );
        discard.await?.map(drop).map_err(status_error)
    }

    /// Returns all configured objects of a kind, sorted by name.
    pub(crate) async fn list_config(
        &mut self,
        kind: &str,
    ) -> anyhow::Result<Vec<pb::ConfiguredObject>> {
        let mut found = Vec::new();
        let mut after = String::new();
        loop {
            let request = pb::ListConfigRequest { after, limit: 0 };
            let page = self.call(
                request,
                |mut rpc, it| async move { rpc.list_config(it).await },
            );
            let page = page.await?.map_err(status_error)?.into_inner();
            found.extend(
                page.objects
                    .into_iter()
                    .filter(|object| object.kind == kind),
            );
            if page.next.is_empty() {
                return Ok(found);
            }
            after = page.next;
        }
    }

    /// Returns the declaration of a subscription, or `None` if it does not exist.
    pub(crate) async fn subscription(
        &mut self,
        name: &str,
    ) -> anyhow::Result<Option<pb::PutSubscription>> {
        let request = pb::GetSubscriptionRequest {
            name: name.to_owned(),
        };
        let get = |mut rpc: AdminClient<_>, it| {
            with_deadline(async move { rpc.get_subscription(it).await })
        };
        match self.call(request, get).await? {
            Ok(found) => Ok(found.into_inner().subscription),
            Err(status) if Refusal::from_status(&status).reason() == Reason::NotFound => Ok(None),
            Err(status) => Err(status_error(status)),
        }
    }

    /// Returns the lag and delivery state of the requested subscriptions, from all pages.
    pub(crate) async fn subscription_stats(
        &mut self,
        mut request: pb::ListSubscriptionStatsRequest,
    ) -> anyhow::Result<Vec<pb::SubscriptionStats>> {
        let list = |mut rpc: AdminClient<_>, it| {
            with_deadline(async move { rpc.list_subscription_stats(it).await })
        };
        let mut found = Vec::new();
        loop {
            let page = self
                .call(request.clone(), list)
                .await?
                .map_err(status_error)?
                .into_inner();
            let last = page
                .subscriptions
                .last()
                .filter(|_| page.more)
                .map(|it| it.name.clone());
            found.extend(page.subscriptions);
            let Some(last) = last else { return Ok(found) };
            request.after = last;
        }
    }

    /// Creates or updates one stream.
    pub(crate) async fn put_stream(&mut self, put: pb::PutStream) -> anyhow::Result<PutOutcome> {
        self.put_streams(vec![put])
            .await?
            .pop()
            .context("the Writer returned no result for the Admin request")
    }

    /// Creates or updates streams. The outcomes are in request order.
    pub(crate) async fn put_streams(
        &mut self,
        streams: Vec<pb::PutStream>,
    ) -> anyhow::Result<Vec<PutOutcome>> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        let mut outcomes = self.try_put_streams(streams.clone()).await?;
        for (put, outcome) in streams.into_iter().zip(&mut outcomes) {
            while self.should_retry(outcome.refusal(), deadline).await? {
                let retried = self.try_put_streams(vec![put.clone()]).await?.pop();
                *outcome =
                    retried.context("the Writer returned no result for the Admin request")?;
            }
            // An earlier attempt may have created the stream before a failover lost its response.
            let is_create = put.expected.as_ref().is_some_and(|it| it.uid.is_empty());
            let exists = outcome
                .refusal()
                .is_some_and(|it| it.reason() == Reason::AlreadyExists);
            if is_create
                && exists
                && !self.replicas.is_single()
                && let Some(config) = self.stream_config(&put.name.parse()?).await?
                && let Some(info) = config.stream.filter(|_| config.object == put.object)
            {
                *outcome = PutOutcome::Applied {
                    info,
                    created: false,
                };
            }
        }
        Ok(outcomes)
    }

    async fn try_put_streams(
        &mut self,
        streams: Vec<pb::PutStream>,
    ) -> anyhow::Result<Vec<PutOutcome>> {
        let cluster_id = self.cluster_id.clone();
        let expected = streams.len();
        let request = pb::PutStreamsRequest {
            cluster_id,
            streams,
        };
        let response = self.call(
            request,
            |mut rpc, it| async move { rpc.put_streams(it).await },
        );
        let results = response.await?.map_err(status_error)?.into_inner().results;
        ensure!(
            results.len() == expected,
            "the Writer returned {} of {expected} results",
            results.len()
        );
        let put = |put: pb::PutStreamResult| match put.result {
            Some(pb::put_stream_result::Result::Stream(info)) => Ok(PutOutcome::Applied {
                info,
                created: put.created,
            }),
            Some(pb::put_stream_result::Result::Refused(refusal)) => {
                Ok(PutOutcome::Refused(refusal))
            }
            None => bail!("the Writer returned an empty result for the Admin request"),
        };
        results.into_iter().map(put).collect()
    }

    /// Creates or updates subscriptions. Returns the refusal of each one, in request order.
    pub(crate) async fn put_subscriptions(
        &mut self,
        subscriptions: Vec<pb::PutSubscription>,
    ) -> anyhow::Result<Vec<Option<Refusal>>> {
        let request = pb::PutSubscriptionsRequest {
            cluster_id: self.cluster_id.clone(),
            subscriptions,
        };
        let refusals = self.call(request, |mut rpc, request| async move {
            let results = rpc.put_subscriptions(request).await?.into_inner().results;
            let refusals: Vec<_> = results.into_iter().map(|result| result.refused).collect();
            if let Some(refusal) = refusals
                .iter()
                .flatten()
                .find(|refusal| is_failover(refusal))
            {
                return Err(refusal.clone().into_status());
            }
            Ok(refusals)
        });
        refusals.await?.map_err(status_error)
    }

    /// Deletes a subscription, unless another object has declared it since.
    pub(crate) async fn delete_subscription(
        &mut self,
        name: &str,
        object: pb::ObjectRef,
    ) -> anyhow::Result<()> {
        let cluster_id = self.cluster_id.clone();
        let object = Some(object);
        let request = pb::DeleteSubscriptionRequest {
            cluster_id,
            name: name.to_owned(),
            object,
        };
        let removed = self.call(request, |mut rpc, it| async move {
            rpc.delete_subscription(it).await
        });
        let removed = removed
            .await
            .and_then(|removed| removed.map_err(status_error));
        removed
            .map(drop)
            .with_context(|| format!("delete subscription {name}"))
    }

    /// Removes producers of a stream, and returns their number.
    pub(crate) async fn remove_producers(
        &mut self,
        request: pb::RemoveProducersRequest,
    ) -> anyhow::Result<u64> {
        let cluster_id = self.cluster_id.clone();
        let request = Some(request);
        let request = pb::AdminRemoveProducersRequest {
            cluster_id,
            request,
        };
        let removed = self.call(request, |mut rpc, it| async move {
            rpc.remove_producers(it).await
        });
        Ok(removed.await?.map_err(status_error)?.into_inner().removed)
    }

    /// Returns all cursors of a stream, ordered by name.
    pub(crate) async fn list_cursors(
        &mut self,
        stream: &StreamName,
    ) -> anyhow::Result<Vec<pb::Cursor>> {
        let mut cursors: Vec<pb::Cursor> = Vec::new();
        loop {
            let after = cursors
                .last()
                .map_or_else(String::new, |last| last.name.clone());
            let request = pb::ListCursorsRequest {
                stream: stream.to_string(),
                after,
            };
            let page = self.call(
                request,
                |mut rpc, it| async move { rpc.list_cursors(it).await },
            );
            let page = page.await?.map_err(status_error)?.into_inner();
            let is_last = !page.more || page.cursors.is_empty();
            cursors.extend(page.cursors);
            if is_last {
                return Ok(cursors);
            }
        }
    }

    /// Changes cursors of a stream, and returns the number that were set or removed.
    pub(crate) async fn change_cursors(
        &mut self,
        request: pb::ChangeCursorsRequest,
    ) -> anyhow::Result<u64> {
        let cluster_id = self.cluster_id.clone();
        let request = Some(request);
        let request = pb::AdminChangeCursorsRequest {
            cluster_id,
            request,
        };
        // Repeating a change that took effect would move back a cursor that has advanced since.
        let changed = self.call_at_most_once(request, |mut rpc, it| async move {
            rpc.change_cursors(it).await
        });
        Ok(changed.await?.into_inner().changed)
    }

    /// Moves an at-least-once subscription back, and returns the number of shards that have moved.
    pub(crate) async fn replay(&mut self, request: pb::ReplayRequest) -> anyhow::Result<u32> {
        let request = pb::AdminReplayRequest {
            cluster_id: self.cluster_id.clone(),
            request: Some(request),
        };
        let moved =
            self.call_at_most_once(request, |mut rpc, it| async move { rpc.replay(it).await });
        Ok(moved.await?.into_inner().moved_shards)
    }

    /// Deletes a stream and returns the number of its objects that remain in the object store.
    pub(crate) async fn delete_stream(
        &mut self,
        name: &StreamName,
        stream_id: u64,
    ) -> anyhow::Result<u64> {
        let cluster_id = self.cluster_id.clone();
        let request = pb::DeleteStreamRequest {
            cluster_id,
            name: name.to_string(),
            stream_id,
        };
        let removed = self.call(
            request,
            |mut rpc, it| async move { rpc.delete_stream(it).await },
        );
        let removed = removed
            .await
            .and_then(|removed| removed.map_err(status_error));
        Ok(removed
            .with_context(|| format!("remove stream {name}"))?
            .into_inner()
            .objects_left)
    }
}

/// Fails a call to a Writer that keeps its connection alive, but is too busy to respond.
async fn with_deadline<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let elapsed = |_| format!("timed out after {} s", RESPONSE_TIMEOUT.as_secs());
    timeout(RESPONSE_TIMEOUT, call)
        .await
        .map_err(elapsed)
        .map_err(Status::deadline_exceeded)?
}

/// Converts the status of a failed Admin call into an error with the Writer's message.
#[expect(
    clippy::needless_pass_by_value,
    reason = "the signature suits `map_err`"
)]
pub(crate) fn status_error(status: Status) -> anyhow::Error {
    let refusal = Refusal::from_status(&status);
    if refusal.reason() == Reason::Denied {
        return anyhow!(
            "{}; pass --tls with an operator certificate",
            refusal.message
        );
    }
    if refusal.reason() == Reason::NotLeader {
        return anyhow!(
            "{}; list the Admin addresses of all replicas in --admin",
            refusal.message
        );
    }
    if refusal.reason() == Reason::Unavailable && Refusal::from_trailer(&status).is_none() {
        let cause = status.source().map_or(refusal.message, error_chain);
        return anyhow!(
            "the Writer did not respond ({cause}); it may be overloaded or restarting, so check its \
             log and CPU usage, and run the command again"
        );
    }
    anyhow!(refusal.message)
}

/// Builds a request that creates a stream and fails if it already exists.
pub(crate) fn create_request(
    uid: String,
    name: &StreamName,
    settings: pb::StreamSettings,
    permissions: pb::StreamPermissions,
) -> pb::PutStream {
    pb::PutStream {
        object: Some(pb::ObjectRef {
            uid,
            generation: 1,
            ..Default::default()
        }),
        name: name.to_string(),
        settings: Some(settings),
        permissions: Some(permissions),
        expected: Some(pb::ObjectRef::default()),
    }
}

/// Builds a subscription that pushes a whole stream to every pusher of these identities.
pub(crate) fn subscription_request(
    name: String,
    stream: &StreamName,
    service_accounts: Vec<String>,
) -> pb::PutSubscription {
    pb::PutSubscription {
        object: Some(pb::ObjectRef {
            uid: name.clone(),
            generation: 1,
            ..Default::default()
        }),
        name,
        streams: vec![stream.to_string()],
        start_from: pb::StartFrom::Earliest.into(),
        mode: pb::DeliveryMode::Broadcast.into(),
        service_accounts,
        ..pb::PutSubscription::default()
    }
}

/// Grants all permissions to the creator of a stream. With `pyramid dev`, also grants append and
/// read to the pusher, whose identity its applications share.
pub(crate) fn grant_to_creator(
    permissions: &mut pb::StreamPermissions,
    caller: &CallerIdentity,
) -> anyhow::Result<()> {
    match caller {
        // Without TLS there are no identities, and everything is allowed.
        CallerIdentity::Anonymous => {}
        CallerIdentity::Certificate { user } => grant_all(permissions, user),
        CallerIdentity::Dev { user } => {
            grant_all(permissions, user);
            let pusher = [certificates::pusher(user.trust_domain())?
                .as_str()
                .to_owned()];
            add_identities(&mut permissions.appenders, &pusher);
            add_identities(&mut permissions.readers, &pusher);
        }
    }
    Ok(())
}

/// Grants all permissions to an identity.
pub(crate) fn grant_all(permissions: &mut pb::StreamPermissions, identity: &SpiffeId) {
    let all = [identity.as_str().to_owned()];
    let pb::StreamPermissions {
        appenders,
        readers,
        managers,
    } = permissions;
    [appenders, readers, managers]
        .into_iter()
        .for_each(|list| add_identities(list, &all));
}

/// Adds the identities that are not in the list yet.
pub(crate) fn add_identities(list: &mut Vec<String>, identities: &[String]) {
    for identity in identities {
        if !list.contains(identity) {
            list.push(identity.clone());
        }
    }
}

/// Builds a request that updates a stream, provided that it is still at `object`'s generation.
pub(crate) fn update_request(
    name: &StreamName,
    settings: Option<pb::StreamSettings>,
    object: pb::ObjectRef,
    permissions: pb::StreamPermissions,
) -> pb::PutStream {
    let next = pb::ObjectRef {
        generation: object.generation.saturating_add(1),
        ..object.clone()
    };
    pb::PutStream {
        object: Some(next),
        name: name.to_string(),
        settings,
        permissions: Some(permissions),
        expected: Some(object),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn missing_response_is_explained() {
        let respond_after = |delay| {
            with_deadline(async move {
                sleep(delay).await;
                Ok(())
            })
        };
        respond_after(RESPONSE_TIMEOUT - RETRY_DELAY).await.unwrap();
        let error = status_error(
            respond_after(RESPONSE_TIMEOUT + RETRY_DELAY)
                .await
                .unwrap_err(),
        );
        let expected = "the Writer did not respond (timed out after 20 s); it may be overloaded";
        assert!(error.to_string().starts_with(expected), "{error}");
        let refused = Refusal::new(Reason::Unavailable, "starting").into_status();
        assert_eq!(status_error(refused).to_string(), "starting");
    }
}
