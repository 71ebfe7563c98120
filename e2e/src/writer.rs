//! The command line of a Writer process, and the calls that tests and benchmarks make to it.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use pyramid_client::{AppendSession, Client, append, connection};
use pyramid_protocol::Records;
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::append_response::Result as AppendResult;
use pyramid_protocol::pb::v1::put_stream_result::Result as PutResult;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{self as pb, Refusal};
use pyramid_runtime::SystemEntropy;
use pyramid_runtime::net::{Connect, TcpConnect, channel};
use pyramid_storage::Keks;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::identities::Identities;
use crate::process::{DEADLINE, Process, ProcessSpec, TestDir, wait_until};

/// The id of the cluster that [`WriterApi::bootstrap`] creates.
pub const CLUSTER_ID: [u8; 16] = [9; 16];

/// The smallest segment size that a Writer accepts, so that a short test uses several segments.
pub const SMALL_SEGMENTS: (&str, u32) = ("--segment-bytes", 16 << 20);

/// Describes a Writer without TLS and on ephemeral ports, with its data and objects in `dir`. The
/// key file `kek` is generated unless it exists.
pub fn spec(program: PathBuf, dir: &TestDir) -> anyhow::Result<ProcessSpec> {
    if !dir.join("kek").exists() {
        std::fs::write(
            dir.join("kek"),
            Keks::generate("kek-1", &SystemEntropy).as_bytes(),
        )?;
    }
    let path = |name: &str| dir.join(name).display().to_string();
    Ok(ProcessSpec::new("writer", program, "ready ", dir)
        .flags([("--data-dir", path("data")), ("--kek-file", path("kek"))])
        .flags([("--object-store", format!("file:{}", path("objects")))])
        .flags(["--listen", "--admin-listen", "--ops-listen"].map(|flag| (flag, "127.0.0.1:0"))))
}

/// The clients of one Writer. They remain usable when it restarts on the same ports.
pub struct WriterApi {
    /// A client that retries after a lost connection, as users' clients do.
    pub client: Client,
    /// The `host:port` of the Writer service of each replica.
    pub addresses: Vec<String>,
    user: Arc<dyn Connect>,
    admins: Vec<AdminClient<Channel>>,
    identities: Option<Identities>,
}

impl WriterApi {
    /// Connects to the Writer and Admin services of all replicas, with TLS if there are
    /// `identities`.
    pub fn new(
        addresses: Vec<String>,
        admins: &[String],
        identities: Option<Identities>,
    ) -> anyhow::Result<Self> {
        let (user, operator): (Arc<dyn Connect>, Arc<dyn Connect>) = match &identities {
            Some(identities) => (identities.user(), identities.operator()),
            None => (Arc::new(TcpConnect), Arc::new(TcpConnect)),
        };
        let admins = admins
            .iter()
            .map(|admin| channel(Arc::clone(&operator), admin));
        let admins = admins
            .map(|admin| admin.map(AdminClient::new))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            client: client(&user, &addresses)?,
            addresses,
            user,
            admins,
            identities,
        })
    }

    /// Connects to a Writer that was started from [`spec`].
    pub fn of(writer: &Process) -> anyhow::Result<Self> {
        let address = |key| writer.value(key).map(str::to_owned);
        Self::new(vec![address("writer")?], &[address("admin")?], None)
    }

    /// Opens a new connection to the first replica, for calls that are not retried.
    pub fn calls(&self) -> anyhow::Result<WriterClient<Channel>> {
        let address = self
            .addresses
            .first()
            .context("the Writer has no address")?;
        Ok(WriterClient::new(channel(Arc::clone(&self.user), address)?))
    }

    /// Opens an append session on a new connection.
    pub fn session(&self, in_flight_max: usize) -> anyhow::Result<AppendSession> {
        let options = append::Options {
            in_flight_max,
            timeout: DEADLINE,
            ..Default::default()
        };
        Ok(AppendSession::new(
            client(&self.user, &self.addresses)?,
            options,
        ))
    }

    /// Repeats an Admin call on the replicas in turn until one serves it. A leader may not have
    /// been elected yet.
    pub async fn call_admin<T>(
        &self,
        call: impl AsyncFn(AdminClient<Channel>) -> Result<Response<T>, Status>,
    ) -> anyhow::Result<T> {
        let mut admins = self.admins.iter().cycle();
        let mut response = None;
        wait_until("a leader responds", DEADLINE, async || {
            match call(admins.next().context("the Writer has no address")?.clone()).await {
                Ok(served) => response = Some(served.into_inner()),
                Err(status) => ensure!(Refusal::from_status(&status).retry, status),
            }
            Ok(response.is_some())
        })
        .await?;
        response.context("no response")
    }

    /// Bootstraps a cluster with a single replica.
    pub async fn bootstrap(&self) -> anyhow::Result<()> {
        let request = pb::BootstrapRequest {
            cluster_id: CLUSTER_ID.to_vec().into(),
            ..Default::default()
        };
        let call = async |mut admin: AdminClient<_>| admin.bootstrap(request.clone()).await;
        self.call_admin(call)
            .await
            .context("bootstrap the cluster")
            .map(drop)
    }

    /// Declares streams with the default settings.
    pub async fn put_streams(
        &self,
        names: impl IntoIterator<Item: Into<String>>,
    ) -> anyhow::Result<()> {
        self.put_streams_with(names, None).await
    }

    /// Declares streams that the test may use and manage, and the pusher may append to and read.
    pub async fn put_streams_with(
        &self,
        names: impl IntoIterator<Item: Into<String>>,
        settings: Option<pb::StreamSettings>,
    ) -> anyhow::Result<()> {
        let permissions = self
            .identities
            .as_ref()
            .map(Identities::permissions)
            .transpose()?;
        let streams = names.into_iter().map(Into::into).map(|name: String| {
            let object = Some(object_ref(&name));
            let permissions = permissions.clone();
            pb::PutStream {
                object,
                name,
                settings,
                permissions,
                expected: None,
            }
        });
        let cluster_id = CLUSTER_ID.to_vec().into();
        let streams = streams.collect();
        let request = pb::PutStreamsRequest {
            cluster_id,
            streams,
        };
        let call = async |mut admin: AdminClient<_>| admin.put_streams(request.clone()).await;
        for put in self
            .call_admin(call)
            .await
            .context("declare the streams")?
            .results
        {
            ensure!(
                matches!(put.result, Some(PutResult::Stream(_))),
                "not declared: {put:?}"
            );
        }
        Ok(())
    }

    /// Declares a subscription that sends these streams to every pusher, from their start.
    pub async fn put_subscription(
        &self,
        name: &str,
        streams: &[impl AsRef<str>],
    ) -> anyhow::Result<()> {
        let pusher = self.identities.iter().map(Identities::pusher_identity);
        let subscriptions = vec![pb::PutSubscription {
            object: Some(object_ref(name)),
            name: name.to_owned(),
            streams: streams
                .iter()
                .map(|stream| stream.as_ref().to_owned())
                .collect(),
            start_from: pb::StartFrom::Earliest.into(),
            mode: pb::DeliveryMode::Broadcast.into(),
            service_accounts: pusher.collect::<anyhow::Result<_>>()?,
            ..Default::default()
        }];
        let request = pb::PutSubscriptionsRequest {
            cluster_id: CLUSTER_ID.to_vec().into(),
            subscriptions,
        };
        let call = async |mut admin: AdminClient<_>| admin.put_subscriptions(request.clone()).await;
        let results = self
            .call_admin(call)
            .await
            .context("declare the subscription")?
            .results;
        ensure!(
            results.iter().all(|put| put.refused.is_none()),
            "not declared: {results:?}"
        );
        Ok(())
    }

    /// Sends one append to the first replica without retries, and returns the response.
    pub async fn try_append(
        &self,
        stream: &str,
        records: &Records,
    ) -> anyhow::Result<AppendResult> {
        let mut calls = self.calls()?;
        let requests = tokio_stream::iter([records.request(stream)]);
        let call = async { calls.append(requests).await?.into_inner().message().await };
        let response = timeout(DEADLINE, call)
            .await
            .context("wait for the append response")??;
        response
            .and_then(|response| response.result)
            .context("append response is empty")
    }

    /// Sends one append like [`Self::try_append`], and fails unless it is acknowledged.
    pub async fn append(&self, stream: &str, records: &Records) -> anyhow::Result<()> {
        let response = self.try_append(stream, records).await?;
        ensure!(
            matches!(response, AppendResult::Appended(_)),
            "{response:?}"
        );
        Ok(())
    }

    /// Returns the state of a stream.
    pub async fn stream(&self, stream: &str) -> anyhow::Result<pb::StreamInfo> {
        let request = pb::GetStreamRequest {
            stream: stream.to_owned(),
        };
        Ok(self.client.get_stream(request).await?)
    }

    /// Seals the open chunk of a stream.
    pub async fn seal(&self, stream: &str) -> anyhow::Result<()> {
        let request = pb::SealRequest {
            stream: stream.to_owned(),
            stream_id: None,
        };
        self.client.seal(request).await.context("seal").map(drop)
    }

    /// Waits until a fully sealed stream is in the object store.
    pub async fn wait_until_shipped(&self, stream: &str) -> anyhow::Result<pb::StreamInfo> {
        let mut info = pb::StreamInfo::default();
        wait_until("everything is shipped", DEADLINE, async || {
            info = self.stream(stream).await?;
            Ok(info.shipped_offset == info.next_offset)
        })
        .await?;
        Ok(info)
    }

    /// Seals a stream and waits until all of it is in the object store.
    pub async fn ship(&self, stream: &str) -> anyhow::Result<pb::StreamInfo> {
        self.seal(stream).await?;
        self.wait_until_shipped(stream).await
    }

    /// Returns the locations of the chunks of a stream, in order.
    pub async fn locations(&self, stream: &str) -> anyhow::Result<Vec<pb::ChunkLocation>> {
        let mut calls = self.calls()?;
        let mut locations = Vec::<pb::ChunkLocation>::new();
        loop {
            let from = locations.last().map_or(0, |last| last.next_offset);
            let stream = stream.to_owned();
            let start = Some(pb::read_request::Start::Offset(from));
            let chunk_versions = pyramid_storage::chunk::READABLE_VERSIONS.to_vec();
            let request = pb::ReadRequest {
                stream,
                start,
                chunk_versions,
                ..Default::default()
            };
            let mut responses = calls.read(request).await?.into_inner();
            while let Some(item) = responses
                .message()
                .await?
                .and_then(|response| response.item)
            {
                match item {
                    Item::Chunk(location) => locations.push(location),
                    Item::CaughtUp(_) => return Ok(locations),
                    Item::Start(_) | Item::ContinueAt(_) => {}
                    Item::Batches(_) => bail!("the stream is not completely shipped"),
                    Item::Refused(refusal) => bail!("{refusal:?}"),
                }
            }
        }
    }
}

fn client(connect: &Arc<dyn Connect>, addresses: &[String]) -> anyhow::Result<Client> {
    let connect = Arc::clone(connect);
    let options = connection::Options::tcp(addresses.to_vec());
    Ok(Client::new(connection::Options {
        connect,
        call_timeout: DEADLINE,
        ..options
    })?)
}

fn object_ref(name: &str) -> pb::ObjectRef {
    pb::ObjectRef {
        uid: format!("uid-{name}"),
        generation: 1,
        ..Default::default()
    }
}
