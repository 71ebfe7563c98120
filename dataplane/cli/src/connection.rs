//! Selects the Writer that a command talks to, and connects to it.
//!
//! The order of precedence is: `--writer`, `--data-dir`, the pusher of the current pod, the
//! `pyramid dev` in the default data directory, and finally the default port on localhost (the
//! pusher's port inside a pod). Defaults apply only if nothing was specified, so a command never
//! acts on a different Writer than the user intended.
//!
//! `pyramid dev` publishes the location of its certificates. Any other Writer needs `--tls`, unless
//! it is on localhost and serves plaintext.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use pyramid_client::{Client, connection, read};
use pyramid_outbox::connection::Source;
use pyramid_protocol::pb::DISK_ID_KEY;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{SpiffeId, StreamName};
use pyramid_runtime::SystemClock;
use pyramid_runtime::net::{self, BoxIo, Connect, TcpConnect};
use pyramid_storage::{Fetcher, HttpSettings};
use pyramid_telemetry::commands::Command;
use pyramid_tls::Tls;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};
use tonic::metadata::MetadataValue;

use crate::admin::replicas::ReplicaClients;
use crate::admin::{AdminConnection, CallerIdentity};
use crate::certificates::CertificateDirs;
use crate::demo_build::CLUSTER_ADVICE;
use crate::dev_dir::{self, DATA_DIR, DevInfo};
use crate::offer;

const DEFAULT_WRITER_ADDRESS: &str = "127.0.0.1:7400";
const DEFAULT_ADMIN_ADDRESS: &str = "127.0.0.1:7402";
const DEFAULT_PUSHER_URL: &str = "http://127.0.0.1:7410";

/// A read that does not follow its stream fails after being disconnected for this long.
pub(crate) const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(10);

const HELP_HEADING: &str = "Connection options";

/// The flags that select a Writer.
#[derive(Clone, Debug, clap::Args)]
// The implicit group would have the same name as that of the enclosing command.
#[group(skip)]
pub(crate) struct Args {
    /// Comma-separated host:port addresses of the Writer's replicas. Default: the local `pyramid
    /// dev`, then the cluster in your kubeconfig, then 127.0.0.1:7400. Inside a Pod, the pusher is
    /// used instead of the last two.
    #[arg(
        long,
        global = true,
        env = "PYRAMID_WRITER",
        value_delimiter = ',',
        value_name = "ADDRESS",
        help_heading = HELP_HEADING
    )]
    writer: Vec<String>,

    /// Comma-separated host:port addresses of the replicas' Admin services. Required with --writer
    /// to create or remove streams and to change permissions.
    #[arg(long, global = true, env = "PYRAMID_ADMIN", value_delimiter = ',',
          value_name = "ADDRESS", help_heading = HELP_HEADING)]
    admin: Option<Vec<String>>,

    /// Directory with the client certificate (tls.key, tls.crt and ca.crt), or the tls directory of
    /// `pyramid dev`. Required with --writer, unless the Writer serves plaintext on localhost.
    #[arg(long, global = true, env = "PYRAMID_TLS", value_name = "DIR", help_heading = HELP_HEADING)]
    tls: Option<PathBuf>,

    /// Data directory of a running `pyramid dev`. Default: ./.pyramid.
    #[arg(long, global = true, env = "PYRAMID_DATA_DIR", value_name = "DIR",
          help_heading = HELP_HEADING)]
    pub(crate) data_dir: Option<PathBuf>,

    /// URL of the pusher that handles appends and reads inside a Pod. The webhook sets it.
    #[arg(
        long,
        global = true,
        env = "PYRAMID_PUSHER",
        value_name = "URL",
        hide = true
    )]
    pusher: Option<String>,

    /// The API server address, which Kubernetes sets in every container. For an init container, it
    /// is the only sign that a pusher may be present.
    #[arg(
        long,
        global = true,
        env = "KUBERNETES_SERVICE_HOST",
        hide = true,
        value_name = "HOST"
    )]
    kubernetes: Option<String>,
}

/// The flags for fetching chunks from the object store.
#[derive(Clone, Debug, Default, clap::Args)]
#[group(skip)]
pub(crate) struct ChunkArgs {
    /// PEM file with the CA certificates of the object store. Default: the CA file that `pyramid
    /// dev` uses, or the system trust store.
    #[arg(long, env = "PYRAMID_STORE_CA", value_name = "FILE")]
    pub(crate) store_ca: Option<PathBuf>,

    /// Allow fetching chunks over plain HTTP. Chunks are still encrypted and verified. Enabled
    /// automatically if `pyramid dev` uses an HTTP endpoint.
    #[arg(long, env = "PYRAMID_STORE_HTTP")]
    pub(crate) store_http: bool,
}

impl ChunkArgs {
    fn settings(self, dev: Option<&DevInfo>) -> HttpSettings {
        HttpSettings {
            ca_file: self.store_ca.or_else(|| dev?.object_store_ca.clone()),
            allows_plain_http: self.store_http || dev.is_some_and(|dev| dev.object_store_http),
        }
    }
}

/// A resolved Writer and the credentials for it.
#[derive(Clone)]
pub(crate) struct WriterTarget {
    writers: Vec<String>,
    /// The Admin addresses, or `None` if none was specified. A default could belong to a different
    /// Writer.
    admin: Option<Vec<String>>,
    tls: Option<CredentialDirs>,
    dev: Option<DevInfo>,
    /// The route into the cluster, if the CLI runs outside it.
    route: Option<ClusterRoute>,
    access: AccessMethod,
}

/// The route to a Writer from outside its cluster.
#[derive(Clone)]
pub(crate) struct ClusterRoute {
    /// Connects as a service account of the cluster.
    pub(crate) connect: Arc<dyn Connect>,
    /// Whether the object store is expected to be reachable from this machine.
    pub(crate) can_reach_store: bool,
}

/// The certificate directories that a command uses.
#[derive(Clone, Debug, PartialEq, Eq)]
struct CredentialDirs {
    /// The certificate for appends and reads.
    user: PathBuf,
    /// The certificate for the Admin service.
    operator: PathBuf,
}

impl CredentialDirs {
    /// Detects the layout of `pyramid dev`. Otherwise uses `directory` for both certificates.
    fn find(directory: &Path) -> Self {
        let CertificateDirs { user, operator, .. } = CertificateDirs::in_dir(directory);
        if !directory.join("tls.crt").exists() && user.is_dir() {
            return Self { user, operator };
        }
        Self {
            user: directory.to_owned(),
            operator: directory.to_owned(),
        }
    }
}

impl Args {
    pub(crate) fn has_writer_flag(&self) -> bool {
        !self.writer.is_empty()
    }

    /// Makes offered commands repeat the flags that were given.
    pub(crate) fn remember(&self) {
        let writers = self.has_writer_flag().then(|| self.writer.join(","));
        offer::remember([
            ("--writer", writers),
            ("--admin", self.admin.as_ref().map(|it| it.join(","))),
            ("--tls", self.tls.as_deref().map(offer::absolute)),
            ("--data-dir", self.data_dir.as_deref().map(offer::absolute)),
        ]);
    }

    pub(crate) fn data_dir(&self) -> &Path {
        self.data_dir.as_deref().unwrap_or(Path::new(DATA_DIR))
    }

    /// Returns the URL of this pod's pusher, unless a flag selects something else.
    pub(crate) fn pusher(&self) -> Option<&str> {
        if !self.writer.is_empty() || self.data_dir.is_some() {
            return None;
        }
        self.pusher
            .as_deref()
            .or_else(|| self.is_pod_without_target().then_some(DEFAULT_PUSHER_URL))
    }

    fn is_pod_without_target(&self) -> bool {
        self.kubernetes.is_some() && self.has_no_target()
    }

    /// Returns whether no flag selects a Writer and the working directory has no `pyramid dev`.
    pub(crate) fn has_no_target(&self) -> bool {
        self.writer.is_empty()
            && self.data_dir.is_none()
            && self.admin.is_none()
            && self.tls.is_none()
            && matches!(find_running_dev(Path::new(DATA_DIR), false), Ok(None))
    }

    /// Resolves the flags to a Writer.
    pub(crate) fn target(self) -> anyhow::Result<WriterTarget> {
        if let Some(url) = self.pusher() {
            return WriterTarget::for_pusher(url);
        }
        self.remember();
        let Self {
            writer,
            admin,
            tls,
            data_dir,
            pusher: _,
            kubernetes: _,
        } = self;
        let tls = tls.as_deref().map(CredentialDirs::find);
        if !writer.is_empty() {
            let is_default = writer
                .iter()
                .all(|address| address == DEFAULT_WRITER_ADDRESS);
            let admin =
                admin.or_else(|| is_default.then(|| vec![DEFAULT_ADMIN_ADDRESS.to_owned()]));
            return Ok(WriterTarget {
                admin,
                tls,
                ..WriterTarget::plain(writer)
            });
        }
        let is_named = data_dir.is_some();
        let data_dir = data_dir.unwrap_or_else(|| DATA_DIR.into());
        Ok(match find_running_dev(&data_dir, is_named)? {
            Some(dev) => {
                offer::remember_data_dir(&data_dir);
                let dev = WriterTarget::for_dev(dev);
                WriterTarget {
                    admin: admin.or(dev.admin),
                    tls: tls.or(dev.tls),
                    ..dev
                }
            }
            None => {
                offer::remember([("--writer", Some(DEFAULT_WRITER_ADDRESS.to_owned()))]);
                WriterTarget {
                    admin: admin.or_else(|| Some(vec![DEFAULT_ADMIN_ADDRESS.to_owned()])),
                    tls,
                    ..WriterTarget::plain(vec![DEFAULT_WRITER_ADDRESS.to_owned()])
                }
            }
        })
    }
}

impl WriterTarget {
    /// Returns a target without credentials or an Admin address.
    fn plain(writers: Vec<String>) -> Self {
        let access = AccessMethod::Direct;
        Self {
            writers,
            admin: None,
            tls: None,
            dev: None,
            route: None,
            access,
        }
    }

    #[cfg_attr(
        not(feature = "kubernetes"),
        expect(dead_code, reason = "this build has no Kubernetes support")
    )]
    pub(crate) fn for_cluster(writers: Vec<String>, route: ClusterRoute) -> Self {
        Self {
            route: Some(route),
            access: AccessMethod::ServiceAccount,
            ..Self::plain(writers)
        }
    }

    pub(crate) fn for_dev(dev: DevInfo) -> Self {
        let (writers, admins) = dev.addresses();
        let tls = CredentialDirs::find(&dev.tls);
        Self {
            admin: Some(admins),
            tls: Some(tls),
            dev: Some(dev),
            ..Self::plain(writers)
        }
    }

    /// Returns a target for the pusher of this pod. The URL must point to localhost.
    fn for_pusher(url: &str) -> anyhow::Result<Self> {
        let address = url
            .strip_prefix("http://")
            .map(|address| address.trim_end_matches('/'));
        let address = address
            .filter(|address| net::is_loopback(address))
            .with_context(|| {
                format!(
                    "PYRAMID_PUSHER={url} must be an HTTP URL on localhost, such as \
                     http://127.0.0.1:7410"
                )
            })?;
        Ok(Self {
            access: AccessMethod::Pusher,
            ..Self::plain(vec![address.to_owned()])
        })
    }

    pub(crate) fn access(&self) -> AccessMethod {
        self.access
    }

    pub(crate) fn writers(&self) -> &[String] {
        &self.writers
    }

    /// Returns the process id of a running replica of `pyramid dev`.
    pub(crate) fn pid(&self, writer_address: &str) -> Option<u32> {
        let dev = self.dev.as_ref()?;
        match dev
            .replicas
            .iter()
            .find(|replica| replica.writer.to_string() == writer_address)
        {
            Some(replica) => replica.pid(),
            None => dev.replicas.is_empty().then_some(dev.pid),
        }
    }

    /// Returns the object store, if the Writer is that of `pyramid dev`.
    pub(crate) fn object_store(&self) -> Option<String> {
        self.dev.as_ref().map(|dev| dev.object_store.clone())
    }

    /// Returns the databases whose outboxes `pyramid dev` sends to a stream.
    pub(crate) fn dev_outboxes(&self, stream: &StreamName) -> Vec<Source> {
        let outboxes = self.dev.iter().flat_map(|dev| &dev.outboxes);
        let sending =
            outboxes.filter(|(streams, _)| streams.iter().any(|it| it == stream.as_str()));
        sending.map(|(_, source)| source.clone()).collect()
    }

    /// Returns whether the object store is known to be a local directory.
    pub(crate) fn has_object_directory(&self) -> bool {
        self.dev.as_ref().is_some_and(|dev| dev.objects.is_some())
    }

    /// Returns a client after checking that a replica is reachable and accepts the caller.
    pub(crate) async fn client(&self) -> anyhow::Result<Client> {
        let connect = match (&self.route, &self.tls) {
            (Some(route), _) => Arc::clone(&route.connect),
            (None, Some(credentials)) => tls_connector(&credentials.user)?.0,
            (None, None) => plain_connector(&self.writers)?,
        };
        let is_secure = self.route.is_some() || self.tls.is_some();
        let probed = probe_any(&*connect, &self.writers, is_secure).await;
        let responsive = probed.map_err(|error| match self.access {
            AccessMethod::Direct => hint_start_dev(error, ""),
            AccessMethod::Pusher => hint_missing_pusher(&error),
            AccessMethod::ServiceAccount => {
                anyhow!(
                    "cannot reach the Writer: {error:#}; run `pyramid install-check` to diagnose"
                )
            }
        })?;
        let mut addresses = self.writers.clone();
        addresses.rotate_left(responsive);
        Ok(Client::new(connection::Options {
            connect,
            ..connection::Options::tcp(addresses)
        })?)
    }

    /// Checks that the Writer service of the replica with this volume, which need not be listed,
    /// responds at `address`. Empty replicas have an empty `disk_id`, and are indistinguishable.
    pub(crate) async fn probe_writer(&self, address: &str, disk_id: &[u8]) -> anyhow::Result<()> {
        let connect = match &self.tls {
            Some(credentials) => tls_connector(&credentials.user)?.0,
            None => plain_connector(&[address.to_owned()])?,
        };
        probe(&*connect, address, self.tls.is_some()).await?;
        let mut request = tonic::Request::new(pb::CheckLeaderRequest {});
        request
            .metadata_mut()
            .insert_bin(DISK_ID_KEY, MetadataValue::from_bytes(disk_id));
        let mut rpc = WriterClient::new(net::channel(connect, address)?);
        let response = timeout(PROBE_TIMEOUT, rpc.check_leader(request)).await;
        let Err(status) = response.ok().context("the server does not respond")? else {
            return Ok(());
        };
        match Refusal::from_trailer(&status) {
            Some(refusal) if refusal.reason() == Reason::NotFound => bail!(refusal.message),
            Some(_) => Ok(()),
            None => bail!("no Writer service responds there; give the port of --listen"),
        }
    }

    /// Returns all streams that are visible to the caller and whose names start with `prefix`.
    pub(crate) async fn list_streams(&self, prefix: &str) -> anyhow::Result<Vec<pb::StreamInfo>> {
        let client = self.client().await?;
        let mut streams: Vec<pb::StreamInfo> = Vec::new();
        loop {
            let after = streams
                .last()
                .map_or_else(String::new, |last| last.name.clone());
            let request = pb::ListStreamsRequest {
                after,
                prefix: prefix.to_owned(),
                limit: 0,
            };
            let page = client.list_streams(request).await?;
            let is_last = !page.more || page.streams.is_empty();
            streams.extend(page.streams);
            if is_last {
                return Ok(streams);
            }
        }
    }

    /// Connects to the Admin service of the leader.
    pub(crate) async fn admin(&self) -> anyhow::Result<AdminConnection> {
        let (replicas, caller) = self.replica_clients().await?;
        AdminConnection::open(replicas, caller).await
    }

    /// Returns the Admin clients after checking that a replica is reachable and accepts the caller.
    pub(crate) async fn replica_clients(&self) -> anyhow::Result<(ReplicaClients, CallerIdentity)> {
        if self.access != AccessMethod::Direct {
            return Err(managed_by_operator_error());
        }
        let admin = self.admin.as_ref().context(
            "the address of the Admin service is unknown; pass --admin together with --writer",
        )?;
        let (connect, caller) = match &self.tls {
            Some(CredentialDirs { user, operator }) => {
                let (connect, operator_identity) = tls_connector(operator)?;
                let user = if user == operator {
                    operator_identity
                } else {
                    tls_connector(user)?.1
                };
                (connect, Some(user))
            }
            None => (plain_connector(admin)?, None),
        };
        let probed = probe_any(&*connect, admin, self.tls.is_some()).await;
        probed.map_err(|error| {
            let more = ", or pass --admin with the address of the Writer's Admin service";
            hint_start_dev(error, more)
        })?;
        let caller = match (caller, &self.dev) {
            (Some(user), Some(_)) => CallerIdentity::Dev { user },
            (Some(user), None) => CallerIdentity::Certificate { user },
            (None, _) => CallerIdentity::Anonymous,
        };
        Ok((
            ReplicaClients::new(&connect, admin)?.with_plaintext(self.tls.is_none()),
            caller,
        ))
    }

    /// Returns a fetcher for the chunk locations that the Writer sends. Fails if the configured CA
    /// file cannot be used.
    pub(crate) fn fetcher(&self, chunks: ChunkArgs) -> anyhow::Result<Fetcher> {
        let dev = self.dev.as_ref();
        if let Some(directory) = dev.and_then(|dev| dev.objects.as_ref()) {
            return Ok(Fetcher::new().with_directory(directory));
        }
        let settings = chunks.settings(dev);
        let is_named = settings.ca_file.is_some() || dev.is_some();
        let is_unreachable = self
            .route
            .as_ref()
            .is_some_and(|route| !route.can_reach_store);
        if is_unreachable && !is_named && !settings.allows_plain_http {
            // The Writer sends the records instead.
            return Ok(Fetcher::new());
        }
        match Fetcher::new().with_http(settings) {
            // Without a system trust store, the Writer sends the records instead.
            Err(_) if !is_named => Ok(Fetcher::new()),
            fetcher => fetcher.context("--store-ca"),
        }
    }
}

/// Adds a hint on how to start a Writer if nothing is listening.
fn hint_start_dev(error: anyhow::Error, more: &str) -> anyhow::Error {
    if error.is::<NotListeningError>() {
        return anyhow!("{error}; start a local Writer with `pyramid dev`{more}");
    }
    error
}

/// Adds a hint on how to get a pusher if nothing is listening.
fn hint_missing_pusher(error: &anyhow::Error) -> anyhow::Error {
    let hint = if error.is::<NotListeningError>() {
        "; add the annotation pyramid.dev/append or pyramid.dev/subscriptions to the Pod (init \
         containers must run after the pusher)"
    } else {
        ""
    };
    anyhow!("connect to this pod's pusher: {error}{hint}")
}

/// Returns a TLS connector and the identity in its certificate.
fn tls_connector(directory: &Path) -> anyhow::Result<(Arc<dyn Connect>, SpiffeId)> {
    let tls = Tls::open(directory, Arc::new(SystemClock))?;
    let identity = tls.identity().clone();
    Ok((Arc::new(tls.connect(Arc::new(TcpConnect))), identity))
}

/// Returns a plaintext connector. All addresses must be on localhost.
fn plain_connector(addresses: &[String]) -> anyhow::Result<Arc<dyn Connect>> {
    let has_port = |address: &String| {
        let port = address
            .rsplit_once(':')
            .filter(|(host, _)| !host.contains('/'));
        port.is_some_and(|(_, port)| port.parse::<u16>().is_ok())
    };
    if let Some(address) = addresses.iter().find(|address| !has_port(address)) {
        bail!("invalid address {address:?}; expected host:port, such as 127.0.0.1:7400");
    }
    if let Some(address) = addresses.iter().find(|address| !net::is_loopback(address)) {
        bail!(
            "{address} is a remote address and requires TLS; pass --tls with a directory that \
             contains tls.key, tls.crt and ca.crt"
        );
    }
    Ok(Arc::new(TcpConnect))
}

/// Returns the `pyramid dev` that is running in the directory, or `None` if the directory is the
/// default one and was never used.
///
/// The `dev.json` of a killed process is not trusted, because another Writer may have taken its
/// ports.
fn find_running_dev(data_dir: &Path, is_named: bool) -> anyhow::Result<Option<DevInfo>> {
    let name = data_dir.display();
    if data_dir.is_file() {
        bail!("--data-dir {name} is not a directory");
    }
    let running = DevInfo::read(data_dir)?;
    if running.is_none() && !is_named && !dev_dir::is_dev_dir(data_dir) {
        return Ok(None);
    }
    if !dev_dir::is_locked(data_dir)? {
        bail!(
            "`pyramid dev` is not running in {name}; start it there with its usual flags, or pass \
             --writer; {CLUSTER_ADVICE}"
        );
    }
    // The process is starting or stopping, or its disk was full.
    let running = running.with_context(|| {
        format!(
            "`pyramid dev` is starting or stopping ({} is missing); try again, or pass --writer, \
             --admin and --tls with the values that it printed",
            DevInfo::path(data_dir).display()
        )
    })?;
    Ok(Some(running))
}

/// The timeout of a probe. A TLS handshake times out earlier.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay between the starts of two probes. The second probe is usually not needed.
const PROBE_STAGGER: Duration = Duration::from_millis(100);

/// The HTTP/2 client preface, followed by an empty SETTINGS frame (RFC 9113, 3.4 and 6.5).
const CLIENT_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// The length of an HTTP/2 frame header in bytes.
const FRAME_HEADER_LEN: usize = 9;
const FRAME_TYPE_INDEX: usize = 3;
/// The frame type of SETTINGS.
const SETTINGS_FRAME_TYPE: u8 = 4;
/// The first byte of a TLS alert (RFC 8446, 5.1).
const TLS_ALERT: u8 = 21;

#[derive(Debug, thiserror::Error)]
#[error("cannot connect to {address}: {cause}")]
struct NotListeningError {
    address: String,
    /// The message includes the cause, so this field must not be the error's source.
    cause: io::Error,
}

/// Probes the replicas and returns the index of the first one that responds, or the last error with
/// all addresses. The probes overlap, so that a replica that hangs does not hold up the command.
async fn probe_any(
    connect: &dyn Connect,
    addresses: &[String],
    is_secure: bool,
) -> anyhow::Result<usize> {
    if addresses.is_empty() {
        bail!("--writer requires at least one address");
    }
    let probes = addresses
        .iter()
        .enumerate()
        .zip(0..)
        .map(|((index, address), turn)| {
            Box::pin(async move {
                sleep(PROBE_STAGGER * turn).await;
                probe(connect, address, is_secure).await.map(|()| index)
            })
        });
    let error = match futures::future::select_ok(probes).await {
        Ok((index, _)) => return Ok(index),
        Err(error) => error,
    };
    let address = addresses.join(", ");
    Err(match error.downcast::<NotListeningError>() {
        Ok(error) => NotListeningError { address, ..error }.into(),
        Err(error) if addresses.len() > 1 => anyhow!("{error:#}; tried {address}"),
        Err(error) => error,
    })
}

/// Checks before the first RPC that the server accepts the caller, to produce a helpful error.
///
/// With TLS, a completed handshake is enough. Without TLS, an open connection proves nothing, so
/// the probe sends the HTTP/2 preface and expects a SETTINGS frame in return.
async fn probe(connect: &dyn Connect, address: &str, is_secure: bool) -> anyhow::Result<()> {
    let probing = async {
        let mut io = match connect.connect(address).await {
            Ok(_accepted) if is_secure => return Ok(()),
            Ok(io) => io,
            Err(cause) if is_os_error(&cause) => {
                return Err(NotListeningError {
                    address: address.to_owned(),
                    cause,
                }
                .into());
            }
            // The error already includes its source in its text.
            Err(error) => bail!("{address}: {error}"),
        };
        match exchange_prefaces(&mut io).await {
            Ok(head) if head.get(FRAME_TYPE_INDEX) == Some(&SETTINGS_FRAME_TYPE) => Ok(()),
            Ok([TLS_ALERT, ..]) => Err(tls_required_error(address)),
            // A TLS server may close the connection without sending an alert.
            Err(error) if is_disconnect(&error) => Err(tls_required_error(address)),
            Ok(_) => bail!("the server at {address} is not a Writer; check the port"),
            Err(error) => bail!("{address}: {error}"),
        }
    };
    match timeout(PROBE_TIMEOUT, probing).await {
        Ok(probed) => probed,
        Err(_elapsed) => bail!(
            "no response from {address} within {} s; check the Writer's address",
            PROBE_TIMEOUT.as_secs()
        ),
    }
}

/// Sends the preface and returns the first bytes of the response.
async fn exchange_prefaces(io: &mut BoxIo) -> io::Result<[u8; FRAME_HEADER_LEN]> {
    let mut head = [0; FRAME_HEADER_LEN];
    io.write_all(CLIENT_PREFACE).await?;
    io.flush().await?;
    let mut len = 0;
    while let Some(rest) = head.get_mut(len..).filter(|rest| !rest.is_empty()) {
        match io.read(rest).await? {
            // A TLS alert is shorter than a frame header.
            0 if head.first() == Some(&TLS_ALERT) => break,
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            read => len += read,
        }
    }
    Ok(head)
}

fn tls_required_error(address: &str) -> anyhow::Error {
    anyhow!(
        "{address} requires TLS; pass --tls with a directory that contains tls.key, tls.crt and \
         ca.crt, or --data-dir for `pyramid dev`"
    )
}

/// Returns whether the error comes from the network stack rather than from TLS.
fn is_os_error(error: &io::Error) -> bool {
    error.raw_os_error().is_some()
}

fn is_disconnect(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::UnexpectedEof
            | ErrorKind::ConnectionReset
            | ErrorKind::ConnectionAborted
            | ErrorKind::BrokenPipe
    )
}

/// How the CLI reaches the Writer, which determines the hints in error messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AccessMethod {
    /// The CLI connects directly and can manage streams itself.
    Direct,
    /// The CLI runs in a pod and connects through its pusher.
    Pusher,
    /// The CLI connects from outside the cluster as a service account.
    ServiceAccount,
}

/// Fetches a stream, and fails with a hint if it does not exist.
pub(crate) async fn get_stream(
    client: &Client,
    name: &StreamName,
    access: AccessMethod,
) -> anyhow::Result<pb::StreamInfo> {
    let request = pb::GetStreamRequest {
        stream: name.to_string(),
    };
    client
        .get_stream(request)
        .await
        .map_err(|error| explain(name, access, error))
}

/// Converts the error of a stream RPC, adding a hint if the Writer refused it.
pub(crate) fn explain(
    stream: &StreamName,
    access: AccessMethod,
    error: connection::Error,
) -> anyhow::Error {
    match error {
        connection::Error::Refused(refusal) => explain_refusal(stream, access, &refusal),
        connection::Error::NoAddress
        | connection::Error::Address { .. }
        | connection::Error::NoAnswer { .. } => error.into(),
    }
}

/// Converts a refusal into an error with a hint on how to fix it.
pub(crate) fn explain_refusal(
    stream: &StreamName,
    access: AccessMethod,
    refusal: &Refusal,
) -> anyhow::Error {
    let message = &refusal.message;
    match (access, refusal.reason()) {
        (AccessMethod::Pusher, Reason::Denied) => {
            anyhow!("{message}; check the permissions with `kubectl get stream -o yaml`")
        }
        // The bootstrap ConfigMap lists the stream, so `NotFound` means a missing permission.
        (AccessMethod::ServiceAccount, Reason::Denied | Reason::NotFound) => anyhow!(
            "{message}; list the allowed service accounts with `kubectl get stream -o yaml` and \
             choose one with --service-account"
        ),
        // The Writer does not distinguish a missing stream from one the caller cannot access.
        (AccessMethod::Direct, Reason::NotFound) => anyhow!(
            "{message}; create the stream with {}, or grant access with `pyramid stream grant`",
            Command::new("stream create", stream.as_str())
        ),
        (AccessMethod::Direct, Reason::Denied)
            if let Some(pb::refusal::Detail::MissingPermission(missing)) = &refusal.detail =>
        {
            let flag = format!("--{}", missing.permission);
            let grant = Command::new("stream grant", stream.as_str());
            let grant = grant.option(&flag, &missing.identity);
            anyhow!("{message}; grant the permission with {grant}")
        }
        _ => anyhow!("{message}"),
    }
}

/// Returns the error for a stream that is unknown to the Admin service, which sees all streams.
pub(crate) fn explain_missing(stream: &StreamName) -> anyhow::Error {
    let create = Command::new("stream create", stream.as_str());
    anyhow!(
        "stream {stream} not found; create it with {create}, or list streams with `pyramid stream ls`"
    )
}

/// Returns the error for Admin commands on a cluster.
pub(crate) fn managed_by_operator_error() -> anyhow::Error {
    anyhow!(
        "on a Kubernetes cluster, streams, subscriptions and permissions are managed as objects; \
         use `kubectl get streams`, `kubectl get psub -o wide` or `kubectl edit stream`"
    )
}

/// Explains a failed read, with the offset at which it would succeed.
pub(crate) fn read_error(
    name: &StreamName,
    access: AccessMethod,
    error: read::Error,
) -> anyhow::Error {
    let read::Error::Refused(refusal) = error else {
        return error.into();
    };
    match (refusal.reason(), &refusal.detail) {
        (Reason::Trimmed, Some(pb::refusal::Detail::FirstOffset(first))) => {
            anyhow!("{}; resume with --from {first}", refusal.message)
        }
        (Reason::AheadOfStream, Some(pb::refusal::Detail::NextOffset(next))) => {
            anyhow!(
                "the offset is beyond the end of stream {name}, whose next offset is {next}; use \
                 --from {next} to start there"
            )
        }
        _ => explain_refusal(name, access, &refusal),
    }
}

#[cfg(test)]
mod tests;
