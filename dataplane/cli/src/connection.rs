//! Which Writer a command means, how to reach it, and as whom.
//!
//! In this order: `--writer`; the data directory that was named; the pusher of this pod; the
//! `pyramid dev` that runs on the default data directory; the default port of this machine, in a pod
//! that of its pusher, but only if nothing was named: a command never acts on another Writer than the
//! one that is meant. A `pyramid dev` says where its certificates are, another Writer needs `--tls`;
//! without it only a Writer of this machine is spoken to, in clear.
//!
//! Commands about streams know clusters, too ([`Places`]).
//!
//! Why a Writer does not answer a caller, found out before the first call.
//!
//! With TLS a connection that is open has been accepted on both sides, and one that is not says why.
//! Without TLS an open connection says nothing: a probe greets and looks at the first bytes of the
//! server, which in HTTP/2 are its settings.
//!
//! What to do about a refusal.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use pyramid_client::{Client, connection};
use pyramid_protocol::net::{self, BoxIo, Connect, TcpConnect};
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{SpiffeId, StreamName, SystemClock};
use pyramid_sidecar::config::Timing;
use pyramid_sidecar::health::Readiness;
use pyramid_storage::{Fetcher, HttpSettings};
use pyramid_tls::Tls;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::admin::{Admin, Caller};
use crate::dev_dir::certificates::Directories;
use crate::dev_dir::{self, DATA_DIR, Running};
use crate::output::shell_word;

const WRITER: &str = "127.0.0.1:7400";
const ADMIN: &str = "127.0.0.1:7402";
const PUSHER: &str = "http://127.0.0.1:7410";

/// Above these flags in each help text.
const HEADING: &str = "Which Writer";

/// Which Writer is meant.
#[derive(Clone, Debug, clap::Args)]
// Its name would be that of the group of the command that it is a part of.
#[group(skip)]
pub(crate) struct Args {
    /// Replicas of the Writer as host:port, separated by commas. Default: the `pyramid dev` of the
    /// data directory; where none is named and ./.pyramid has none, 127.0.0.1:7400.
    #[arg(
        long,
        global = true,
        env = "PYRAMID_WRITER",
        value_delimiter = ',',
        value_name = "ADDRESS",
        help_heading = HEADING
    )]
    writer: Vec<String>,

    /// The Admin service of the Writer as host:port; with --writer needed to create and remove
    /// streams and to change rights.
    #[arg(long, global = true, env = "PYRAMID_ADMIN", value_name = "ADDRESS", help_heading = HEADING)]
    admin: Option<String>,

    /// Who the command is towards the Writer of --writer: a directory with tls.key, tls.crt and
    /// ca.crt, or the directory tls of a `pyramid dev`. Without it only a Writer of this machine that
    /// serves without TLS is reached.
    #[arg(long, global = true, env = "PYRAMID_TLS", value_name = "DIR", help_heading = HEADING)]
    tls: Option<PathBuf>,

    /// Data directory of the `pyramid dev` that is meant, which must run. Default: .pyramid in the
    /// current directory.
    #[arg(long, global = true, env = "PYRAMID_DATA_DIR", value_name = "DIR", help_heading = HEADING)]
    pub(crate) data_dir: Option<PathBuf>,

    /// In a pod of Kubernetes: where its pusher takes appends and reads.
    #[arg(long, global = true, env = "PYRAMID_APPEND_ENDPOINT", value_name = "URL", help_heading = HEADING)]
    local: Option<String>,

    /// The API server's address, which every container of Kubernetes has in its environment. An init
    /// container has nothing else that tells it of its pusher.
    #[arg(long, global = true, env = "KUBERNETES_SERVICE_HOST", hide = true, value_name = "HOST")]
    kubernetes: Option<String>,
}

/// How chunks are fetched, for commands that read.
#[derive(Clone, Debug, Default, clap::Args)]
#[group(skip)]
pub(crate) struct ChunkArgs {
    /// Authorities that the object store's certificate may come from, as PEM. Default: what the
    /// `pyramid dev` says, else the machine's.
    #[arg(long, env = "PYRAMID_OBJECT_STORE_CA", value_name = "FILE")]
    object_store_ca: Option<PathBuf>,

    /// Fetch chunks over plain HTTP too, from an object store without TLS. What it gives is
    /// encrypted and verified all the same. Default: what the `pyramid dev` says.
    #[arg(long, env = "PYRAMID_OBJECT_STORE_HTTP")]
    object_store_http: bool,
}

impl ChunkArgs {
    fn settings(self, dev: Option<&Running>) -> HttpSettings {
        HttpSettings {
            ca_file: self.object_store_ca.or_else(|| dev?.object_store_ca.clone()),
            allows_plain_http: self.object_store_http
                || dev.is_some_and(|dev| dev.object_store_http),
        }
    }
}

/// A Writer, and what named it.
pub(crate) struct Target {
    writers: Vec<String>,
    /// `None`: nobody has named it, and a guess could be another Writer's.
    admin: Option<String>,
    tls: Option<Credentials>,
    dev: Option<Running>,
    /// Of a Writer that is reached from outside of its cluster.
    way: Option<Way>,
    remedy: Remedy,
}

/// The way into a cluster.
pub(crate) struct Way {
    /// As one of its service accounts.
    pub(crate) connect: Arc<dyn Connect>,
    /// Its object store is reached from here, too, as far as is known.
    pub(crate) reaches_chunks: bool,
}

/// The directories of certificates that a command uses.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Credentials {
    /// For records.
    user: PathBuf,
    /// For the Admin service.
    operator: PathBuf,
}

impl Credentials {
    /// One directory for both, or those that a `pyramid dev` has made.
    fn find(directory: &Path) -> Self {
        let Directories { user, operator, .. } = Directories::below(directory);
        if !directory.join("tls.crt").exists() && user.is_dir() {
            return Self { user, operator };
        }
        Self { user: directory.to_owned(), operator: directory.to_owned() }
    }
}

impl Args {
    /// Whether --writer says which Writer is meant.
    pub(crate) fn names_a_writer(&self) -> bool {
        !self.writer.is_empty()
    }

    /// The data directory that is meant.
    pub(crate) fn data_dir(&self) -> &Path {
        self.data_dir.as_deref().unwrap_or(Path::new(DATA_DIR))
    }

    /// The pusher of this pod, unless something else is named.
    pub(crate) fn pusher(&self) -> Option<&str> {
        if !self.writer.is_empty() || self.data_dir.is_some() {
            return None;
        }
        self.local.as_deref().or_else(|| self.is_bare_pod().then_some(PUSHER))
    }

    /// Whether this is a pod and nothing says which Writer is meant.
    fn is_bare_pod(&self) -> bool {
        self.kubernetes.is_some() && self.is_bare()
    }

    /// Whether no flag says which Writer is meant, and no `pyramid dev` of this folder does.
    pub(crate) fn is_bare(&self) -> bool {
        self.writer.is_empty()
            && self.data_dir.is_none()
            && self.admin.is_none()
            && self.tls.is_none()
            && matches!(running(Path::new(DATA_DIR), false), Ok(None))
    }

    /// Decides which Writer is meant.
    pub(crate) fn target(self) -> anyhow::Result<Target> {
        if let Some(url) = self.pusher() {
            return Target::of_pusher(url);
        }
        let Self { writer, admin, tls, data_dir, local: _, kubernetes: _ } = self;
        let tls = tls.as_deref().map(Credentials::find);
        if !writer.is_empty() {
            let is_default = writer.iter().all(|address| address == WRITER);
            let admin = admin.or_else(|| is_default.then(|| ADMIN.to_owned()));
            return Ok(Target { admin, tls, ..Target::plain(writer) });
        }
        let is_named = data_dir.is_some();
        let data_dir = data_dir.unwrap_or_else(|| DATA_DIR.into());
        Ok(match running(&data_dir, is_named)? {
            Some(dev) => {
                let writers = vec![dev.writer.to_string()];
                Target {
                    admin: admin.or_else(|| Some(dev.admin.to_string())),
                    tls: tls.or_else(|| Some(Credentials::find(&dev.tls))),
                    dev: Some(dev),
                    ..Target::plain(writers)
                }
            }
            None => Target {
                admin: admin.or_else(|| Some(ADMIN.to_owned())),
                tls,
                ..Target::plain(vec![WRITER.to_owned()])
            },
        })
    }

    /// As [`Target::client`].
    pub(crate) async fn client(self) -> anyhow::Result<Client> {
        self.target()?.client().await
    }

    /// As [`Target::admin`].
    pub(crate) async fn admin(self) -> anyhow::Result<Admin> {
        self.target()?.admin().await
    }
}

impl Target {
    /// A Writer of which nothing else is known.
    fn plain(writers: Vec<String>) -> Self {
        let remedy = Remedy::Command;
        Self { writers, admin: None, tls: None, dev: None, way: None, remedy }
    }

    /// A Writer of a cluster.
    #[cfg_attr(
        not(feature = "kubernetes"),
        expect(dead_code, reason = "this build reaches no cluster")
    )]
    pub(crate) fn of_cluster(writers: Vec<String>, way: Way) -> Self {
        Self { way: Some(way), remedy: Remedy::Account, ..Self::plain(writers) }
    }

    /// The pusher of this pod.
    ///
    /// # Errors
    ///
    /// The URL leads elsewhere.
    fn of_pusher(url: &str) -> anyhow::Result<Self> {
        let address = url.strip_prefix("http://").map(|address| address.trim_end_matches('/'));
        let address = address.filter(|address| net::is_loopback(address)).with_context(|| {
            format!("--local {url} is no pusher of this pod; give http://127.0.0.1:7410")
        })?;
        Ok(Self { remedy: Remedy::Pod, ..Self::plain(vec![address.to_owned()]) })
    }

    /// Who can change what a refusal is about.
    pub(crate) fn remedy(&self) -> Remedy {
        self.remedy
    }

    /// Whether its objects are files of this machine, as far as is known.
    pub(crate) fn has_object_directory(&self) -> bool {
        self.dev.as_ref().is_some_and(|dev| dev.objects.is_some())
    }

    /// A client of a Writer that answers.
    ///
    /// # Errors
    ///
    /// Nothing answers there, or not to this caller.
    pub(crate) async fn client(&self) -> anyhow::Result<Client> {
        let connect = match (&self.way, &self.tls) {
            (Some(way), _) => Arc::clone(&way.connect),
            (None, Some(credentials)) => secure(&credentials.user)?.0,
            (None, None) => plain(&self.writers)?,
        };
        let is_secure = self.way.is_some() || self.tls.is_some();
        let mut answers = Err(anyhow!("--writer names no address"));
        for address in &self.writers {
            answers = probe(&*connect, address, is_secure).await;
            if answers.is_ok() {
                break;
            }
        }
        answers.map_err(|error| match self.remedy {
            Remedy::Command => explain_absent(error, ""),
            Remedy::Pod => explain_no_pusher(&error),
            Remedy::Account => {
                anyhow!("the Writer {error:#}; `pyramid install-check` looks for the cause")
            }
        })?;
        let options =
            connection::Options { connect, ..connection::Options::tcp(self.writers.clone()) };
        Ok(Client::new(options)?)
    }

    /// All streams that the caller may see and whose names begin with `prefix`.
    ///
    /// # Errors
    ///
    /// As [`Self::client`], or the Writer refuses.
    pub(crate) async fn list_streams(&self, prefix: &str) -> anyhow::Result<Vec<pb::StreamInfo>> {
        let client = self.client().await?;
        let mut streams: Vec<pb::StreamInfo> = Vec::new();
        loop {
            let after = streams.last().map_or_else(String::new, |last| last.name.clone());
            let request = pb::ListStreamsRequest { after, prefix: prefix.to_owned(), limit: 0 };
            let page = client.list_streams(request).await?;
            let is_last = !page.more || page.streams.is_empty();
            streams.extend(page.streams);
            if is_last {
                return Ok(streams);
            }
        }
    }

    /// The Admin service of a Writer that answers.
    ///
    /// # Errors
    ///
    /// Nothing answers there, or not to this caller.
    pub(crate) async fn admin(&self) -> anyhow::Result<Admin> {
        if self.remedy != Remedy::Command {
            return Err(objects_say());
        }
        let admin = self.admin.as_ref().context(
            "--writer does not say where the Writer's Admin service is; give --admin with its \
             address",
        )?;
        let (connect, caller) = match &self.tls {
            Some(Credentials { user, operator }) => {
                let (connect, operator_identity) = secure(operator)?;
                let user = if user == operator { operator_identity } else { secure(user)?.1 };
                (connect, Some(user))
            }
            None => (plain(std::slice::from_ref(admin))?, None),
        };
        let answers = probe(&*connect, admin, self.tls.is_some()).await;
        answers.map_err(|error| {
            let more = ", or give --admin with the address of the Writer's Admin service";
            explain_absent(error, more)
        })?;
        let caller = match (caller, &self.dev) {
            (Some(user), Some(_)) => Caller::Dev { user },
            (Some(user), None) => Caller::Named { user },
            (None, _) => Caller::Plain,
        };
        Admin::open(connect, admin, caller).await
    }

    /// Opens the places of chunks that the Writer tells.
    ///
    /// # Errors
    ///
    /// The authorities of the object store cannot be used.
    pub(crate) fn fetcher(&self, chunks: ChunkArgs) -> anyhow::Result<Fetcher> {
        let dev = self.dev.as_ref();
        if let Some(directory) = dev.and_then(|dev| dev.objects.as_ref()) {
            return Ok(Fetcher::new().with_directory(directory));
        }
        let settings = chunks.settings(dev);
        let is_named = settings.ca_file.is_some() || dev.is_some();
        let is_barred = self.way.as_ref().is_some_and(|way| !way.reaches_chunks);
        if is_barred && !is_named && !settings.allows_plain_http {
            // The Writer sends what is in them.
            return Ok(Fetcher::new());
        }
        match Fetcher::new().with_http(settings) {
            // A machine without authorities leaves the chunks to the Writer.
            Err(_) if !is_named => Ok(Fetcher::new()),
            fetcher => fetcher.context("--object-store-ca"),
        }
    }

    /// A pusher of one subscription, as the caller, for an application of this machine.
    pub(crate) fn pusher(
        &self,
        subscription: String,
        application: SocketAddr,
        chunks: ChunkArgs,
    ) -> pyramid_sidecar::Config {
        let dev = self.dev.as_ref();
        let HttpSettings { ca_file, allows_plain_http } = chunks.settings(dev);
        pyramid_sidecar::Config {
            writers: self.writers.clone(),
            subscriptions: vec![pyramid_sidecar::config::Subscription {
                name: subscription,
                application: application.to_string(),
            }],
            pod: "pyramid".to_owned(),
            local: None,
            ops: None,
            readiness: Readiness::Local,
            chunk_directory: dev.and_then(|dev| dev.objects.clone()),
            tls: self.tls.as_ref().map(|credentials| credentials.user.clone()),
            object_store_ca: ca_file,
            object_store_http: allows_plain_http,
            pushes_max: pyramid_sidecar::config::PUSHES_MAX,
            timing: Timing::DEFAULT,
        }
    }
}

/// Nobody is there: says how to change that.
fn explain_absent(error: anyhow::Error, more: &str) -> anyhow::Error {
    if error.is::<Absent>() {
        return anyhow!("{error}; start it with `pyramid dev`{more}");
    }
    error
}

/// The pod has no pusher, or not yet.
fn explain_no_pusher(error: &anyhow::Error) -> anyhow::Error {
    let remedy = if error.is::<Absent>() {
        "; a Pod gets a pusher by the annotation pyramid.dev/append or pyramid.dev/subscriptions, \
         and only init containers behind the pusher can use it"
    } else {
        ""
    };
    anyhow!("the pusher of this pod: {error}{remedy}")
}

/// Connections as whoever the directory says.
fn secure(directory: &Path) -> anyhow::Result<(Arc<dyn Connect>, SpiffeId)> {
    let tls = Tls::open(directory, Arc::new(SystemClock))?;
    let identity = tls.identity().clone();
    Ok((Arc::new(tls.connect(Arc::new(TcpConnect))), identity))
}

/// Connections in clear, which do not leave this machine.
fn plain(addresses: &[String]) -> anyhow::Result<Arc<dyn Connect>> {
    let has_port = |address: &String| {
        let port = address.rsplit_once(':').filter(|(host, _)| !host.contains('/'));
        port.is_some_and(|(_, port)| port.parse::<u16>().is_ok())
    };
    if let Some(address) = addresses.iter().find(|address| !has_port(address)) {
        bail!("{address:?} is not host:port, such as 127.0.0.1:7400");
    }
    if let Some(address) = addresses.iter().find(|address| !net::is_loopback(address)) {
        bail!(
            "{address} is not on this machine, and is reached with TLS only; give --tls with a \
             directory that has tls.key, tls.crt and ca.crt"
        );
    }
    Ok(Arc::new(TcpConnect))
}

/// The `pyramid dev` that runs on the directory. `None` if nobody has named the directory, and there
/// is no trace of one.
///
/// What a killed one left is not believed: its ports may be those of another Writer by now.
fn running(data_dir: &Path, is_named: bool) -> anyhow::Result<Option<Running>> {
    let name = data_dir.display();
    if data_dir.is_file() {
        bail!("--data-dir {name} is a file; give a directory");
    }
    let running = Running::read(data_dir)?;
    if running.is_none() && !is_named && !dev_dir::is_ours(data_dir) {
        return Ok(None);
    }
    if !dev_dir::is_used(data_dir)? {
        bail!(
            "no `pyramid dev` runs on {name}; start it with `pyramid dev --data-dir {}`, or give \
             --writer, or --namespace for a stream of a cluster",
            shell_word(&name.to_string())
        );
    }
    // It starts just now, or its disk was full.
    let running = running.with_context(|| {
        format!(
            "{} does not say yet where its `pyramid dev` listens; try again, or give --writer, \
             --admin and --tls as that one printed them",
            Running::path(data_dir).display()
        )
    })?;
    Ok(Some(running))
}

/// How long a program may take to answer a connection; a handshake of TLS gives up before.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// What a client of HTTP/2 says first: the preface and empty settings (RFC 9113, 3.4 and 6.5).
const GREETING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// Of a frame of HTTP/2. Unit: bytes.
const FRAME_HEAD_LEN: usize = 9;
/// Where its type is, and that of settings.
const FRAME_TYPE_AT: usize = 3;
const SETTINGS: u8 = 4;
/// First byte of an alert of TLS (RFC 8446, 5.1).
const TLS_ALERT: u8 = 21;

/// Nobody listens there.
#[derive(Debug, thiserror::Error)]
#[error("nothing answers at {address}: {source}")]
struct Absent {
    address: String,
    source: io::Error,
}

/// Connects, and waits until the server has accepted this caller.
///
/// # Errors
///
/// [`Absent`], or what is wrong between the two, with what to do.
async fn probe(connect: &dyn Connect, address: &str, is_secure: bool) -> anyhow::Result<()> {
    let probing = async {
        let mut io = match connect.connect(address).await {
            Ok(_accepted) if is_secure => return Ok(()),
            Ok(io) => io,
            Err(source) if is_network(&source) => {
                return Err(Absent { address: address.to_owned(), source }.into());
            }
            // It shows what is inside of it.
            Err(error) => bail!("{address}: {error}"),
        };
        match greet(&mut io).await {
            Ok(head) if head.get(FRAME_TYPE_AT) == Some(&SETTINGS) => Ok(()),
            Ok([TLS_ALERT, ..]) => Err(speaks_tls(address)),
            // A server that wants TLS may hang up without a word.
            Err(error) if is_end(&error) => Err(speaks_tls(address)),
            Ok(_) => bail!("what answers at {address} is not a Writer; is it the Writer's port?"),
            Err(error) => bail!("{address}: {error}"),
        }
    };
    match timeout(ANSWER_TIMEOUT, probing).await {
        Ok(probed) => probed,
        Err(_elapsed) => bail!(
            "{address} does not answer in {} s; is it the Writer's address?",
            ANSWER_TIMEOUT.as_secs()
        ),
    }
}

/// The first bytes that the server says.
async fn greet(io: &mut BoxIo) -> io::Result<[u8; FRAME_HEAD_LEN]> {
    let mut head = [0; FRAME_HEAD_LEN];
    io.write_all(GREETING).await?;
    io.flush().await?;
    let mut len = 0;
    while let Some(rest) = head.get_mut(len..).filter(|rest| !rest.is_empty()) {
        match io.read(rest).await? {
            // An alert is shorter than a frame.
            0 if head.first() == Some(&TLS_ALERT) => break,
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            read => len += read,
        }
    }
    Ok(head)
}

fn speaks_tls(address: &str) -> anyhow::Error {
    anyhow!(
        "{address} takes no connection without TLS; give --tls with a directory that has tls.key, \
         tls.crt and ca.crt, or --data-dir if it is a `pyramid dev`"
    )
}

/// Trouble below TLS: what the operating system says of the network.
fn is_network(error: &io::Error) -> bool {
    error.raw_os_error().is_some()
}

fn is_end(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::UnexpectedEof
            | ErrorKind::ConnectionReset
            | ErrorKind::ConnectionAborted
            | ErrorKind::BrokenPipe
    )
}

/// Who can change what a refusal is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Remedy {
    /// This command.
    Command,
    /// The objects of a cluster; the caller is the pusher of a pod.
    Pod,
    /// The objects of a cluster; the caller is a service account of its choice.
    Account,
}

/// A refused call about a stream, with what to do.
pub(crate) fn explain(
    stream: &StreamName,
    remedy: Remedy,
    error: connection::Error,
) -> anyhow::Error {
    match error {
        connection::Error::Refused(refusal) => explain_refusal(stream, remedy, &refusal),
        connection::Error::Address { .. } | connection::Error::NoAnswer { .. } => error.into(),
    }
}

/// A refusal about a stream, with what to do.
pub(crate) fn explain_refusal(
    stream: &StreamName,
    remedy: Remedy,
    refusal: &Refusal,
) -> anyhow::Error {
    let message = &refusal.message;
    match (remedy, refusal.reason()) {
        (Remedy::Pod, Reason::Denied) => {
            return anyhow!(
                "{message}; the Stream object names who may, see `kubectl get stream -o yaml`"
            );
        }
        // The operator has told that the stream is there.
        (Remedy::Account, Reason::Denied | Reason::NotFound) => {
            return anyhow!(
                "{message}; the Stream object names the service accounts that may, see `kubectl get \
                 pstr -o yaml`, and --service-account chooses one"
            );
        }
        (Remedy::Pod | Remedy::Account, _) => return anyhow!("{message}"),
        (Remedy::Command, _) => {}
    }
    let word = shell_word(stream.as_str());
    // Nothing tells a stream that is not there from one on which the caller has no right.
    if refusal.reason() == Reason::NotFound {
        return anyhow!(
            "{}; create it with `pyramid stream create {word}`, or have the right given with \
             `pyramid stream grant {word} --append NAME --read NAME`",
            refusal.message
        );
    }
    if refusal.reason() == Reason::Denied {
        return anyhow!(
            "{}; an operator gives it with `pyramid stream grant {word}` and --append, --read or --manage \
             NAME",
            refusal.message
        );
    }
    anyhow!(refusal.message.clone())
}

/// The Admin service, which knows all streams, does not know this one.
pub(crate) fn explain_missing(stream: &StreamName) -> anyhow::Error {
    let word = shell_word(stream.as_str());
    anyhow!(
        "there is no stream {stream}; create it with `pyramid stream create {word}`, or see \
         `pyramid stream ls`"
    )
}

/// What has no command on a cluster.
pub(crate) fn objects_say() -> anyhow::Error {
    anyhow!(
        "on a cluster objects say which streams and subscriptions there are, who may use them and \
         how far they are; see `kubectl get streams`, `kubectl get psub -o wide` and `kubectl edit \
         stream`"
    )
}

#[cfg(test)]
mod tests {
    use tokio::io::{DuplexStream, duplex};

    use super::*;

    /// A server of which everything is known.
    struct Says(&'static [u8]);

    #[tonic::async_trait]
    impl Connect for Says {
        async fn connect(&self, _address: &str) -> io::Result<BoxIo> {
            let (mut there, here): (DuplexStream, DuplexStream) = duplex(1024);
            there.write_all(self.0).await?;
            let mut greeting = [0; GREETING.len()];
            let mut tasks = tokio::task::JoinSet::new();
            tasks.spawn(async move { there.read_exact(&mut greeting).await.map(|_| ()) });
            Ok(Box::new(net::Connection::new(Box::new(here), tasks)))
        }
    }

    async fn answer(says: &'static [u8]) -> String {
        match probe(&Says(says), "h:1", false).await {
            Ok(()) => "accepted".to_owned(),
            Err(error) => error.to_string(),
        }
    }

    #[tokio::test]
    async fn what_answers_in_clear_is_told_by_its_first_bytes() {
        assert_eq!(answer(b"\0\0\x06\x04\0\0\0\0\0more").await, "accepted");
        for says in [&b"\x15\x03\x03\0\x02\x02\x28"[..], b"", b"\0\0\x06"] {
            let error = answer(says).await;
            assert!(
                error.starts_with("h:1 takes no connection without TLS; give --tls"),
                "{error}"
            );
        }
        let error = answer(b"HTTP/1.1 400 Bad Request\r\n").await;
        assert!(error.starts_with("what answers at h:1 is not a Writer"), "{error}");
    }

    #[test]
    fn only_this_machine_is_spoken_to_in_clear() {
        for address in ["127.0.0.1:7400", "127.9.9.9:1", "[::1]:7400", "localhost:7400"] {
            assert!(plain(&[address.to_owned()]).is_ok(), "{address}");
        }
        for address in ["10.0.0.1:7400", "[::]:7400", "0.0.0.0:1", "writer:7400", "localhost.a:1"] {
            let here = "127.0.0.1:7400".to_owned();
            let error = plain(&[here, address.to_owned()]).err().unwrap().to_string();
            assert!(error.starts_with(address) && error.contains("give --tls"), "{error}");
        }
    }

    #[test]
    fn chunks_are_fetched_as_flags_say_and_else_as_the_dev_does() {
        let address = "127.0.0.1:1".parse().unwrap();
        let dev = |ca: Option<&str>, http| Running {
            pid: 1,
            cluster_id: String::new(),
            writer: address,
            admin: address,
            local: address,
            ops: None,
            pusher_ops: None,
            tls: PathBuf::new(),
            object_store: "s3://orders".to_owned(),
            objects: None,
            object_store_ca: ca.map(PathBuf::from),
            object_store_http: http,
            kek_file: PathBuf::new(),
        };
        let flags = |ca: Option<&str>, http| ChunkArgs {
            object_store_ca: ca.map(PathBuf::from),
            object_store_http: http,
        };
        let of_dev = Some(dev(Some("dev.pem"), false));
        for (flags, dev, ca, http) in [
            (flags(None, false), None, None, false),
            (flags(Some("a.pem"), false), None, Some("a.pem"), false),
            (flags(None, true), None, None, true),
            (flags(None, false), of_dev.clone(), Some("dev.pem"), false),
            (flags(Some("a.pem"), true), of_dev, Some("a.pem"), true),
            (flags(None, false), Some(dev(None, true)), None, true),
        ] {
            let expected = HttpSettings { ca_file: ca.map(PathBuf::from), allows_plain_http: http };
            assert_eq!(flags.settings(dev.as_ref()), expected);
        }
    }

    #[test]
    fn authorities_that_were_named_must_be_there() {
        let target = Target::plain(Vec::new());
        assert!(target.fetcher(ChunkArgs::default()).is_ok());
        let folder = tempfile::tempdir().unwrap();
        let missing = ChunkArgs {
            object_store_ca: Some(folder.path().join("ca.pem")),
            object_store_http: false,
        };
        let error = format!("{:#}", target.fetcher(missing).unwrap_err());
        assert!(error.starts_with("--object-store-ca: "), "{error}");
    }

    #[test]
    fn a_directory_of_a_dev_has_one_identity_for_records_and_one_for_admin() {
        let dev = tempfile::tempdir().unwrap();
        let one = Credentials { user: dev.path().to_owned(), operator: dev.path().to_owned() };
        assert_eq!(Credentials::find(dev.path()), one);
        let (user, operator) = (dev.path().join("user"), dev.path().join("operator"));
        std::fs::create_dir(&user).unwrap();
        assert_eq!(Credentials::find(dev.path()), Credentials { user, operator });
        std::fs::write(dev.path().join("tls.crt"), "").unwrap();
        assert_eq!(Credentials::find(dev.path()), one);
    }

    #[test]
    fn the_pusher_of_this_pod_is_meant_unless_something_else_is_named() {
        let args = |writer: &[&str], data_dir: Option<&str>, local: Option<&str>| Args {
            writer: writer.iter().map(|address| (*address).to_owned()).collect(),
            admin: None,
            tls: None,
            data_dir: data_dir.map(PathBuf::from),
            local: local.map(str::to_owned),
            kubernetes: None,
        };
        let url = Some("http://127.0.0.1:7410");
        for (args, is_meant) in [
            (args(&[], None, url), true),
            (args(&[], None, None), false),
            (args(&["127.0.0.1:1"], None, url), false),
            (args(&[], Some("data"), url), false),
        ] {
            assert_eq!(args.pusher().is_some(), is_meant, "{args:?}");
        }
        let target = args(&[], None, Some("http://127.0.0.1:7410/")).target().unwrap();
        assert_eq!(
            (target.writers, target.remedy),
            (vec!["127.0.0.1:7410".to_owned()], Remedy::Pod)
        );
        for url in
            ["127.0.0.1:7410", "https://127.0.0.1:7410", "http://10.0.0.1:7410", "http://", ""]
        {
            let error = args(&[], None, Some(url)).target().err().unwrap().to_string();
            let expected =
                format!("--local {url} is no pusher of this pod; give http://127.0.0.1:7410");
            assert_eq!(error, expected);
        }
    }

    #[test]
    fn in_a_pod_where_nothing_is_named_its_pusher_is_meant() {
        let args = |kubernetes: bool| Args {
            writer: Vec::new(),
            admin: None,
            tls: None,
            data_dir: None,
            local: None,
            kubernetes: kubernetes.then(|| "10.96.0.1".to_owned()),
        };
        let target = |args: Args| {
            let target = args.target().unwrap();
            (target.writers, target.remedy)
        };
        let pusher = (vec!["127.0.0.1:7410".to_owned()], Remedy::Pod);
        let writer = (vec!["127.0.0.1:7400".to_owned()], Remedy::Command);
        assert_eq!(target(args(true)), pusher);
        assert_eq!(target(args(false)), writer);
        for named in [
            Args { admin: Some("127.0.0.1:1".to_owned()), ..args(true) },
            Args { tls: Some(PathBuf::from("tls")), ..args(true) },
            Args { writer: vec![WRITER.to_owned()], ..args(true) },
        ] {
            assert_eq!(target(named), writer);
        }
    }
}
