//! The Admin service of one Writer.

use std::sync::Arc;

use anyhow::{Context, anyhow, bail, ensure};
use bytes::Bytes;
use pyramid_protocol::net::{self, Connect};
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{SpiffeId, StreamName};
use tonic::Status;
use tonic::transport::Channel;

use crate::dev_dir::certificates::{self, Named};

/// As whom the command works with records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    /// Nobody: without TLS all rights are there.
    Plain,
    /// The user of a `pyramid dev`.
    Dev {
        /// Whose name is in the certificate.
        user: SpiffeId,
    },
    /// Somebody else.
    Named {
        /// Whose name is in the certificate.
        user: SpiffeId,
    },
}

/// The Admin service of one cluster.
pub(crate) struct Admin {
    pub(crate) calls: AdminClient<Channel>,
    /// 16 bytes; empty as long as the replica is not founded.
    pub(crate) cluster_id: Bytes,
    caller: Caller,
}

/// What became of a declared stream.
pub(crate) enum Put {
    /// It is as declared.
    Done {
        info: pb::StreamInfo,
        created: bool,
    },
    Refused(Refusal),
}

impl Admin {
    /// Asks whose it is.
    pub(crate) async fn open(
        connect: Arc<dyn Connect>,
        address: &str,
        caller: Caller,
    ) -> anyhow::Result<Self> {
        let channel = net::channel(connect, address)
            .with_context(|| format!("{address:?} is not host:port"))?;
        let mut calls = AdminClient::new(channel);
        let info = calls.get_info(pb::GetInfoRequest {}).await.map_err(refused)?.into_inner();
        Ok(Self { calls, cluster_id: info.cluster_id, caller })
    }

    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// The identity that is meant.
    ///
    /// # Errors
    ///
    /// It is none.
    pub(crate) fn identity_of(&self, name: &Named) -> anyhow::Result<SpiffeId> {
        match &self.caller {
            Caller::Dev { user } => name.resolve(Some(user.trust_domain())),
            Caller::Named { .. } | Caller::Plain => name.resolve(None),
        }
    }

    /// A stream as it is declared, if there is one of this name.
    pub(crate) async fn stream_config(
        &mut self,
        name: &StreamName,
    ) -> anyhow::Result<Option<pb::GetStreamConfigResponse>> {
        let request = pb::GetStreamConfigRequest { name: name.to_string() };
        match self.calls.get_stream_config(request).await {
            Ok(found) => Ok(Some(found.into_inner())),
            Err(status) if Refusal::from_status(&status).reason() == Reason::NotFound => Ok(None),
            Err(status) => Err(refused(status)),
        }
    }

    /// All objects of a kind that are declared, in the order of their names.
    pub(crate) async fn configured(
        &mut self,
        kind: &str,
    ) -> anyhow::Result<Vec<pb::ConfiguredObject>> {
        let mut found = Vec::new();
        let mut after = String::new();
        loop {
            let request = pb::ListConfigRequest { after, limit: 0 };
            let page = self.calls.list_config(request).await.map_err(refused)?.into_inner();
            found.extend(page.objects.into_iter().filter(|object| object.kind == kind));
            if page.next.is_empty() {
                return Ok(found);
            }
            after = page.next;
        }
    }

    /// Declares a stream.
    pub(crate) async fn put_stream(&mut self, put: pb::PutStream) -> anyhow::Result<Put> {
        self.put_streams(vec![put]).await?.pop().context("the Writer gave no answer")
    }

    /// Declares streams. What became of each is in the same order.
    pub(crate) async fn put_streams(
        &mut self,
        streams: Vec<pb::PutStream>,
    ) -> anyhow::Result<Vec<Put>> {
        let (cluster_id, asked) = (self.cluster_id.clone(), streams.len());
        let request = pb::PutStreamsRequest { cluster_id, streams };
        let results = self.calls.put_streams(request).await.map_err(refused)?.into_inner().results;
        ensure!(results.len() == asked, "the Writer gave {} of {asked} answers", results.len());
        let put = |put: pb::PutStreamResult| match put.result {
            Some(pb::put_stream_result::Result::Stream(info)) => {
                Ok(Put::Done { info, created: put.created })
            }
            Some(pb::put_stream_result::Result::Refused(refusal)) => Ok(Put::Refused(refusal)),
            None => bail!("the Writer gave an empty answer"),
        };
        results.into_iter().map(put).collect()
    }

    /// Removes a stream. Returns how many objects of it are still in the object store.
    pub(crate) async fn delete_stream(
        &mut self,
        name: &StreamName,
        stream_id: u64,
    ) -> anyhow::Result<u64> {
        let cluster_id = self.cluster_id.clone();
        let request = pb::DeleteStreamRequest { cluster_id, name: name.to_string(), stream_id };
        let removed = self.calls.delete_stream(request).await.map_err(refused);
        Ok(removed.with_context(|| format!("remove stream {name}"))?.into_inner().objects_left)
    }
}

/// A status as what the Writer says in it.
#[expect(clippy::needless_pass_by_value, reason = "the form that `map_err` takes")]
pub(crate) fn refused(status: Status) -> anyhow::Error {
    let refusal = Refusal::from_status(&status);
    if refusal.reason() == Reason::Denied {
        return anyhow!("{}; give --tls with the directory of an operator", refusal.message);
    }
    anyhow!(refusal.message)
}

/// The declaration of a stream that must not exist yet.
pub(crate) fn new(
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

/// The rights of whoever creates a stream; with a `pyramid dev` also those of its applications,
/// which are one with its pusher.
pub(crate) fn own_rights(rights: &mut pb::StreamRights, caller: &Caller) -> anyhow::Result<()> {
    match caller {
        // Without TLS there is nobody to give a right to, and all have them.
        Caller::Plain => {}
        Caller::Named { user } => give_all(rights, user),
        Caller::Dev { user } => {
            give_all(rights, user);
            let pusher = [certificates::pusher(user.trust_domain())?.as_str().to_owned()];
            add(&mut rights.appenders, &pusher);
            add(&mut rights.readers, &pusher);
        }
    }
    Ok(())
}

/// Gives an identity all rights.
pub(crate) fn give_all(rights: &mut pb::StreamRights, identity: &SpiffeId) {
    let all = [identity.as_str().to_owned()];
    let pb::StreamRights { appenders, readers, managers } = rights;
    [appenders, readers, managers].into_iter().for_each(|list| add(list, &all));
}

/// Adds those that are missing.
pub(crate) fn add(list: &mut Vec<String>, more: &[String]) {
    for identity in more {
        if !list.contains(identity) {
            list.push(identity.clone());
        }
    }
}

/// The declaration of a stream that has these settings and rights from now on.
pub(crate) fn again(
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
