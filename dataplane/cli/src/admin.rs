//! A client for the Writer's Admin service, and builders for its requests.

use std::sync::Arc;

use anyhow::{Context, anyhow, bail, ensure};
use bytes::Bytes;
use pyramid_protocol::net::{self, Connect};
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{SpiffeId, StreamName};
use tonic::Status;
use tonic::transport::Channel;

use crate::dev_dir::certificates::{self, IdentityArg};

/// The identity with which the CLI appends and reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    /// The connection has no TLS, so the Writer checks no permissions.
    Anonymous,
    /// The default user of `pyramid dev`.
    Dev { user: SpiffeId },
    /// The identity in the certificate from `--tls`.
    Certificate { user: SpiffeId },
}

/// A connection to the Admin service of one Writer.
pub(crate) struct Admin {
    pub(crate) rpc: AdminClient<Channel>,
    /// The 16-byte cluster id, which is empty until the replica is bootstrapped.
    pub(crate) cluster_id: Bytes,
    caller: Caller,
}

/// The result of creating or updating a stream.
pub(crate) enum PutOutcome {
    Applied { info: pb::StreamInfo, created: bool },
    Refused(Refusal),
}

impl Admin {
    /// Connects and fetches the cluster id.
    pub(crate) async fn open(
        connect: Arc<dyn Connect>,
        address: &str,
        caller: Caller,
    ) -> anyhow::Result<Self> {
        let channel = net::channel(connect, address)
            .with_context(|| format!("invalid address {address:?}; expected host:port"))?;
        let mut rpc = AdminClient::new(channel);
        let info = rpc.get_info(pb::GetInfoRequest {}).await.map_err(status_error)?.into_inner();
        Ok(Self { rpc, cluster_id: info.cluster_id, caller })
    }

    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Resolves an identity argument. Short names are only valid with `pyramid dev`.
    pub(crate) fn resolve_identity(&self, name: &IdentityArg) -> anyhow::Result<SpiffeId> {
        match &self.caller {
            Caller::Dev { user } => name.resolve(Some(user.trust_domain())),
            Caller::Certificate { .. } | Caller::Anonymous => name.resolve(None),
        }
    }

    /// Returns the configuration of a stream, or `None` if it does not exist.
    pub(crate) async fn stream_config(
        &mut self,
        name: &StreamName,
    ) -> anyhow::Result<Option<pb::GetStreamConfigResponse>> {
        let request = pb::GetStreamConfigRequest { name: name.to_string() };
        match self.rpc.get_stream_config(request).await {
            Ok(found) => Ok(Some(found.into_inner())),
            Err(status) if Refusal::from_status(&status).reason() == Reason::NotFound => Ok(None),
            Err(status) => Err(status_error(status)),
        }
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
            let page = self.rpc.list_config(request).await.map_err(status_error)?.into_inner();
            found.extend(page.objects.into_iter().filter(|object| object.kind == kind));
            if page.next.is_empty() {
                return Ok(found);
            }
            after = page.next;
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
        let (cluster_id, expected) = (self.cluster_id.clone(), streams.len());
        let request = pb::PutStreamsRequest { cluster_id, streams };
        let results =
            self.rpc.put_streams(request).await.map_err(status_error)?.into_inner().results;
        ensure!(
            results.len() == expected,
            "the Writer returned {} of {expected} results",
            results.len()
        );
        let put = |put: pb::PutStreamResult| match put.result {
            Some(pb::put_stream_result::Result::Stream(info)) => {
                Ok(PutOutcome::Applied { info, created: put.created })
            }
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
        let request =
            pb::PutSubscriptionsRequest { cluster_id: self.cluster_id.clone(), subscriptions };
        let response = self.rpc.put_subscriptions(request).await.map_err(status_error)?;
        Ok(response.into_inner().results.into_iter().map(|result| result.refused).collect())
    }

    /// Deletes a stream and returns the number of its objects that remain in the object store.
    pub(crate) async fn delete_stream(
        &mut self,
        name: &StreamName,
        stream_id: u64,
    ) -> anyhow::Result<u64> {
        let cluster_id = self.cluster_id.clone();
        let request = pb::DeleteStreamRequest { cluster_id, name: name.to_string(), stream_id };
        let removed = self.rpc.delete_stream(request).await.map_err(status_error);
        Ok(removed.with_context(|| format!("remove stream {name}"))?.into_inner().objects_left)
    }
}

/// Converts the status of a failed Admin call into an error with the Writer's message.
#[expect(clippy::needless_pass_by_value, reason = "the signature suits `map_err`")]
pub(crate) fn status_error(status: Status) -> anyhow::Error {
    let refusal = Refusal::from_status(&status);
    if refusal.reason() == Reason::Denied {
        return anyhow!("{}; pass --tls with an operator certificate", refusal.message);
    }
    anyhow!(refusal.message)
}

/// Builds a request that creates a stream and fails if it already exists.
pub(crate) fn create_request(
    uid: String,
    name: &StreamName,
    settings: pb::StreamSettings,
    rights: pb::StreamRights,
) -> pb::PutStream {
    pb::PutStream {
        object: Some(pb::ObjectRef { uid, generation: 1, ..Default::default() }),
        name: name.to_string(),
        settings: Some(settings),
        rights: Some(rights),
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
        object: Some(pb::ObjectRef { uid: name.clone(), generation: 1, ..Default::default() }),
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
    rights: &mut pb::StreamRights,
    caller: &Caller,
) -> anyhow::Result<()> {
    match caller {
        // Without TLS there are no identities, and everything is allowed.
        Caller::Anonymous => {}
        Caller::Certificate { user } => grant_all(rights, user),
        Caller::Dev { user } => {
            grant_all(rights, user);
            let pusher = [certificates::pusher(user.trust_domain())?.as_str().to_owned()];
            add(&mut rights.appenders, &pusher);
            add(&mut rights.readers, &pusher);
        }
    }
    Ok(())
}

/// Grants all permissions to an identity.
pub(crate) fn grant_all(rights: &mut pb::StreamRights, identity: &SpiffeId) {
    let all = [identity.as_str().to_owned()];
    let pb::StreamRights { appenders, readers, managers } = rights;
    [appenders, readers, managers].into_iter().for_each(|list| add(list, &all));
}

/// Adds the identities that are not in the list yet.
pub(crate) fn add(list: &mut Vec<String>, identities: &[String]) {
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
    rights: pb::StreamRights,
) -> pb::PutStream {
    let next = pb::ObjectRef { generation: object.generation.saturating_add(1), ..object.clone() };
    pb::PutStream {
        object: Some(next),
        name: name.to_string(),
        settings,
        rights: Some(rights),
        expected: Some(object),
    }
}
