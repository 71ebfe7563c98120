//! Calls the Admin service of a Writer's leader with the shared [`Client`], and builds its requests.

pub(crate) mod replicas;

use std::time::Duration;

use anyhow::{Context, anyhow};
use bytes::Bytes;
use pyramid_membership::admin::{Client, DeclaredStream, Error, Request};
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{SpiffeId, StreamName};
use tokio::time::{Instant, sleep};

use self::replicas::ReplicaClients;
use crate::certificates::{self, IdentityArg};

/// The maximum number of streams that one Admin call creates.
pub(crate) const CREATE_BATCH_LEN: usize = 1_000;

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
    leader: Client,
    replicas: ReplicaClients,
    /// The 16-byte cluster id, which is empty until the replica is bootstrapped.
    pub(crate) cluster_id: Bytes,
    caller: CallerIdentity,
}

/// The result of creating or updating a stream.
type PutOutcome = Result<DeclaredStream, Refusal>;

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
        let (leader, info) = replicas.leader().await?;
        Ok(Self {
            leader,
            replicas,
            cluster_id: info.cluster_id,
            caller,
        })
    }

    /// Finds the current leader and returns its status.
    pub(crate) async fn leader_info(&mut self) -> anyhow::Result<pb::GetInfoResponse> {
        let (leader, info) = self.replicas.leader().await?;
        self.leader = leader;
        Ok(info)
    }

    /// Sends a request to the leader, and again to the next one if leadership changes. The request
    /// must be safe to repeat.
    pub(crate) async fn call<R: Request>(&mut self, request: R) -> anyhow::Result<R::Response> {
        let response = self.retry(move |leader| leader.call(request.clone()));
        response.await?.map_err(admin_error)
    }

    /// Works like [`Self::call`], but repeats the request only if it is known to have had no effect.
    async fn call_at_most_once<R: Request>(&mut self, request: R) -> anyhow::Result<R::Response> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            let result = self.leader.call(request.clone()).await;
            let refusal = result.as_ref().err().map(|it| &it.refusal);
            let refusal = refusal.filter(|it| it.effect() == pb::Effect::NoEffect);
            if !self.should_retry(refusal, deadline).await? {
                return result.map_err(admin_error);
            }
        }
    }

    /// Repeats `attempt` with the next leader if leadership changes. The outer error means that no
    /// leader was found.
    async fn retry<T, F: Future<Output = Result<T, Error>>>(
        &mut self,
        attempt: impl Fn(Client) -> F,
    ) -> anyhow::Result<Result<T, Error>> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            let error = match attempt(self.leader.clone()).await {
                Ok(response) => return Ok(Ok(response)),
                Err(error) => error,
            };
            if !self.should_retry(Some(&error.refusal), deadline).await? {
                return Ok(Err(error));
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
        if_found(self.retry(|leader| leader.call(request.clone())).await?)
    }

    /// Stops or resumes all appends.
    pub(crate) async fn set_drained(&mut self, drained: bool) -> anyhow::Result<()> {
        let request = pb::SetDrainedRequest {
            cluster_id: self.cluster_id.clone(),
            drained,
        };
        self.call(request).await.map(drop)
    }

    /// Has the objects deleted that only an export of an earlier time needs.
    pub(crate) async fn end_recovery_window(&mut self) -> anyhow::Result<()> {
        let request = pb::EndRecoveryWindowRequest {
            cluster_id: self.cluster_id.clone(),
            expected_ended_index: None,
        };
        self.call(request).await.map(drop)
    }

    /// Gives up the abandoned records of an epoch.
    pub(crate) async fn discard_epoch(&mut self, epoch: u64) -> anyhow::Result<()> {
        let request = pb::DiscardEpochRequest {
            cluster_id: self.cluster_id.clone(),
            epoch: Some(epoch),
        };
        self.call(request).await.map(drop)
    }

    /// Returns all configured objects of a kind, sorted by name.
    pub(crate) async fn list_config(
        &mut self,
        kind: &str,
    ) -> anyhow::Result<Vec<pb::ConfiguredObject>> {
        let listed = self.retry(|leader| async move {
            let mut found = Vec::new();
            leader.list_config(&mut |page| found.extend(page)).await?;
            Ok(found)
        });
        let mut found = listed.await?.map_err(admin_error)?;
        found.retain(|object| object.kind == kind);
        Ok(found)
    }

    /// Returns the declaration of a subscription, or `None` if it does not exist.
    pub(crate) async fn subscription(
        &mut self,
        name: &str,
    ) -> anyhow::Result<Option<pb::PutSubscription>> {
        let request = pb::GetSubscriptionRequest {
            name: name.to_owned(),
        };
        let get = |leader: Client| leader.with_timeout(RESPONSE_TIMEOUT).call(request.clone());
        Ok(if_found(self.retry(get).await?)?.and_then(|found| found.subscription))
    }

    /// Returns the lag and delivery state of the requested subscriptions, from all pages.
    pub(crate) async fn subscription_stats(
        &mut self,
        request: pb::ListSubscriptionStatsRequest,
    ) -> anyhow::Result<Vec<pb::SubscriptionStats>> {
        let listed = self.retry(|leader| {
            let request = request.clone();
            async move {
                let mut found = Vec::new();
                let leader = leader.with_timeout(RESPONSE_TIMEOUT);
                leader
                    .list_subscription_stats(request, &mut |page| found.extend(page))
                    .await?;
                Ok(found)
            }
        });
        listed.await?.map_err(admin_error)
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
        let results = self.try_put_streams(&streams).await?;
        let mut outcomes = Vec::new();
        for (put, mut result) in streams.into_iter().zip(results) {
            while self.should_retry(result.as_ref().err(), deadline).await? {
                let retried = self
                    .try_put_streams(std::slice::from_ref(&put))
                    .await?
                    .pop();
                result = retried.context("the Writer returned no result for the Admin request")?;
            }
            // An earlier attempt may have created the stream before a failover lost its response.
            let is_create = put.expected.as_ref().is_some_and(|it| it.uid.is_empty());
            if is_create
                && result
                    .as_ref()
                    .is_err_and(|it| it.reason() == Reason::AlreadyExists)
                && !self.replicas.is_single()
                && let Some(config) = self.stream_config(&put.name.parse()?).await?
                && let Some(stream) = config.stream.filter(|_| config.object == put.object)
            {
                result = Ok(DeclaredStream {
                    stream,
                    created: false,
                });
            }
            outcomes.push(result);
        }
        Ok(outcomes)
    }

    async fn try_put_streams(
        &mut self,
        streams: &[pb::PutStream],
    ) -> anyhow::Result<Vec<PutOutcome>> {
        let cluster_id = self.cluster_id.clone();
        let put = |leader: Client| leader.put_streams(cluster_id.clone(), streams.to_vec());
        self.retry(put).await?.map_err(admin_error)
    }

    /// Creates or updates subscriptions. Returns the refusal of each one, in request order.
    pub(crate) async fn put_subscriptions(
        &mut self,
        subscriptions: Vec<pb::PutSubscription>,
    ) -> anyhow::Result<Vec<Option<Refusal>>> {
        let cluster_id = self.cluster_id.clone();
        let refusals = self.retry(|leader| {
            let refusals = leader.put_subscriptions(cluster_id.clone(), subscriptions.clone());
            async move {
                let refusals = refusals.await?;
                match refusals.iter().flatten().find(|it| is_failover(it)) {
                    Some(refusal) => Err(refusal.clone().into()),
                    None => Ok(refusals),
                }
            }
        });
        refusals.await?.map_err(admin_error)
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
        self.call(request)
            .await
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
        Ok(self.call(request).await?.removed)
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
            let page = self.call(request).await?;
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
        Ok(self.call_at_most_once(request).await?.changed)
    }

    /// Moves an at-least-once subscription back, and returns the number of shards that have moved.
    pub(crate) async fn replay(&mut self, request: pb::ReplayRequest) -> anyhow::Result<u32> {
        let request = pb::AdminReplayRequest {
            cluster_id: self.cluster_id.clone(),
            request: Some(request),
        };
        Ok(self.call_at_most_once(request).await?.moved_shards)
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
        let removed = self.call(request).await;
        Ok(removed
            .with_context(|| format!("remove stream {name}"))?
            .objects_left)
    }
}

/// Returns `None` if the Writer does not know the object that was requested.
fn if_found<T>(result: Result<T, Error>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if error.refusal.reason() == Reason::NotFound => Ok(None),
        result => result.map(Some).map_err(admin_error),
    }
}

/// Converts a failed Admin call into an error with the Writer's message, and what to do about it.
pub(crate) fn admin_error(error: impl Into<Error>) -> anyhow::Error {
    let error: Error = error.into();
    let message = &error.refusal.message;
    if error.is_unreachable() {
        anyhow!(
            "the Writer did not respond ({message}); it may be overloaded or restarting, so check its \
             log and CPU usage, and run the command again"
        )
    } else if error.refusal.reason() == Reason::Denied {
        anyhow!("{message}; pass --tls with an operator certificate")
    } else if error.refusal.reason() == Reason::NotLeader {
        anyhow!("{message}; list the Admin addresses of all replicas in --admin")
    } else {
        anyhow!(error.refusal.message)
    }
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

/// Lets the creator of a stream append, read and manage. With `pyramid dev`, it may also erase, and
/// the pusher, whose identity its applications share, may append and read.
pub(crate) fn grant_to_creator(
    permissions: &mut pb::StreamPermissions,
    caller: &CallerIdentity,
) -> anyhow::Result<()> {
    match caller {
        // Without TLS there are no identities, and everything is allowed.
        CallerIdentity::Anonymous => {}
        CallerIdentity::Certificate { user } => grant_ordinary(permissions, user),
        CallerIdentity::Dev { user } => {
            grant_ordinary(permissions, user);
            add_identities(&mut permissions.erasers, &[user.as_str().to_owned()]);
            let pusher = [certificates::pusher(user.trust_domain())?
                .as_str()
                .to_owned()];
            add_identities(&mut permissions.appenders, &pusher);
            add_identities(&mut permissions.readers, &pusher);
        }
    }
    Ok(())
}

/// Grants all permissions but that to erase.
pub(crate) fn grant_ordinary(permissions: &mut pb::StreamPermissions, identity: &SpiffeId) {
    let all = [identity.as_str().to_owned()];
    let pb::StreamPermissions {
        appenders,
        readers,
        managers,
        erasers: _,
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

    #[test]
    fn missing_response_is_explained() {
        let error = admin_error(tonic::Status::deadline_exceeded("timed out"));
        let expected = "the Writer did not respond (timed out); it may be overloaded";
        assert!(error.to_string().starts_with(expected), "{error}");
        let refused = Refusal::new(Reason::Unavailable, "starting").into_status();
        assert_eq!(admin_error(refused).to_string(), "starting");
    }
}
