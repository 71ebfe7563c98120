//! The commands of `pyramid-probe`, which sends both the calls of a pusher and hostile ones.
//!
//! Each command prints one line of JSON, either `{"done": …}` or `{"refused": {"reason": …,
//! "message": …}}`, and succeeds if it received any response.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io::{self, Read, Write};
use std::net::{Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use clap::Args;
use futures::{StreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use pyramid_client::connection::Options;
use pyramid_client::read::{self, ReadEvent, Start};
use pyramid_client::{AppendSession, Client, Reader, append};
use pyramid_protocol::bootstrap::{BOOTSTRAP_KEY, Bootstrap, TRUST_BUNDLE_KEY};
use pyramid_protocol::pb::v1::attach_request::Message as ToWriter;
use pyramid_protocol::pb::v1::attach_response::Message as FromWriter;
use pyramid_protocol::pb::v1::issuer_client::IssuerClient;
use pyramid_protocol::pb::v1::{AttachHello, AttachRequest, IssueRequest, Reason, Refusal};
use pyramid_protocol::{Offset, Records, SpiffeId};
use pyramid_runtime::net::{self, BoxIo, Connect, TcpConnect};
use pyramid_runtime::{Clock, SystemClock};
use pyramid_tls::authority::{BACKDATED, IssuedCertificate};
use pyramid_tls::{Tls, connect_without_identity, write_directory};
use rcgen::string::Ia5String;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, PKCS_ECDSA_P256_SHA256, SanType};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::net::{TcpListener, lookup_host};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::{interval, sleep, timeout};
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::transport::Channel;
use x509_parser::extensions::GeneralName;
use x509_parser::pem::parse_x509_pem;

/// The location of the bootstrap configuration.
#[derive(Clone, Debug, Args)]
pub struct BootstrapDir {
    /// Mount path of the bootstrap ConfigMap that the operator provides to pushers.
    #[arg(long, default_value = "/bootstrap")]
    bootstrap: PathBuf,
}

impl BootstrapDir {
    fn read(&self, key: &str) -> anyhow::Result<String> {
        let path = self.bootstrap.join(key);
        std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
    }

    fn bundle_pem(&self) -> anyhow::Result<String> {
        self.read(TRUST_BUNDLE_KEY)
    }

    fn config(&self) -> anyhow::Result<Bootstrap> {
        Ok(serde_json::from_str(&self.read(BOOTSTRAP_KEY)?)?)
    }
}

/// The result of a probe command.
#[derive(Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ProbeOutcome {
    /// The content of a successful response.
    Done(Value),
    /// The reason and message of a refusal.
    Refused(Value),
}

impl ProbeOutcome {
    fn from_refusal(refusal: &Refusal) -> Self {
        let reason = refusal.reason().as_str_name();
        let message = &refusal.message;
        Self::Refused(json!({"reason": reason, "message": message}))
    }

    /// Prints the outcome as one line of JSON.
    pub fn print(&self) -> anyhow::Result<()> {
        Ok(writeln!(io::stdout(), "{}", serde_json::to_string(self)?)?)
    }
}

/// Reads a file, or standard input if the path is `-`.
fn read_all(path: &Path) -> anyhow::Result<Vec<u8>> {
    if path != Path::new("-") {
        return std::fs::read(path).with_context(|| format!("read {}", path.display()));
    }
    let mut bytes = Vec::new();
    io::stdin().read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Requests a certificate from the issuer.
#[derive(Clone, Debug, Args)]
pub struct IssueArgs {
    #[command(flatten)]
    bootstrap_dir: BootstrapDir,
    /// File that contains the token, or - for standard input.
    #[arg(long)]
    token: PathBuf,
    /// Directory to write the key, certificate and trust bundle to.
    #[arg(long)]
    into: Option<PathBuf>,
    /// URI to request as a subject alternative name.
    #[arg(long)]
    uri: Option<String>,
    /// DNS name to request as a subject alternative name.
    #[arg(long)]
    dns: Option<String>,
    /// Request a CA certificate.
    #[arg(long)]
    authority: bool,
}

impl IssueArgs {
    /// Sends the request and returns the fields of the issued certificate.
    pub async fn run(self) -> anyhow::Result<ProbeOutcome> {
        let token = String::from_utf8(read_all(&self.token)?)?.trim().to_owned();
        let config = self.bootstrap_dir.config()?;
        let bundle_pem = self.bootstrap_dir.bundle_pem()?;
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let csr_pem = self.request(&key)?;
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        let connect = connect_without_identity(
            &bundle_pem,
            &self.bootstrap_dir.bootstrap,
            SpiffeId::operator(&config.trust_domain)?,
            &clock,
            Arc::new(TcpConnect),
        )?;
        let channel = net::channel(Arc::new(connect), &config.issuer)?;
        let response = IssuerClient::new(channel)
            .issue(IssueRequest { token, csr_pem })
            .await;
        let response = match response {
            Ok(response) => response.into_inner(),
            Err(status) => return Ok(ProbeOutcome::from_refusal(&Refusal::from_status(&status))),
        };
        let granted = certificate_fields(&response.certificate_pem)?;
        if let Some(dir) = self.into {
            let issued = IssuedCertificate {
                key_pem: key.serialize_pem(),
                chain_pem: response.certificate_pem,
                not_after_ms: response.not_after_ms,
            };
            write_directory(&dir, &issued, &response.trust_bundle_pem)?;
        }
        Ok(ProbeOutcome::Done(granted))
    }

    fn request(&self, key: &KeyPair) -> anyhow::Result<String> {
        let mut params = CertificateParams::default();
        let uri = self.uri.as_deref().map(Ia5String::try_from).transpose()?;
        let dns = self.dns.as_deref().map(Ia5String::try_from).transpose()?;
        params.subject_alt_names.extend(uri.map(SanType::URI));
        params.subject_alt_names.extend(dns.map(SanType::DnsName));
        if self.authority {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        Ok(params.serialize_request(key)?.pem()?)
    }
}

/// Extracts the certificate fields that a malicious request might try to influence.
fn certificate_fields(certificate_pem: &str) -> anyhow::Result<Value> {
    let (rest, pem) = parse_x509_pem(certificate_pem.as_bytes())?;
    ensure!(
        rest.trim_ascii().is_empty(),
        "expected a single certificate"
    );
    let leaf = pem.parse_x509()?;
    let names = leaf
        .subject_alternative_name()?
        .context("certificate has no alternative names")?;
    let mut uris = Vec::new();
    let mut others = Vec::new();
    for name in &names.value.general_names {
        if let GeneralName::URI(uri) = name {
            uris.push((*uri).to_owned());
        } else {
            others.push(name.to_string());
        }
    }
    let purposes = leaf
        .extended_key_usage()?
        .context("certificate has no extended key usage")?
        .value;
    let validity = leaf.validity();
    let start = validity.not_before.timestamp() + i64::try_from(BACKDATED.as_secs())?;
    Ok(json!({
        "uris": uris,
        "other_names": others,
        "subject": leaf.subject().to_string(),
        "is_authority": leaf.is_ca(),
        "for_servers": purposes.server_auth,
        "for_clients": purposes.client_auth,
        "lifetime_seconds": validity.not_after.timestamp() - start,
    }))
}

/// The timeout for calls to the Writer. A timeout is an error, not a refusal.
const WRITER_TIMEOUT: Duration = Duration::from_secs(20);

/// A call to a Writer with a given identity.
#[derive(Clone, Debug, Args)]
pub struct CallArgs {
    #[command(flatten)]
    bootstrap_dir: BootstrapDir,
    /// Directory that contains the key, certificate and trust bundle.
    #[arg(long)]
    identity_dir: PathBuf,
    /// The Writer, as namespace/name.
    #[arg(long, default_value = "pyramid-system/default")]
    writer: String,
    /// The stream or subscription, as namespace/name.
    name: String,
}

impl CallArgs {
    fn client(&self) -> anyhow::Result<Client> {
        let config = self.bootstrap_dir.config()?;
        let writer = config.writers.get(&self.writer).context("unknown Writer")?;
        let tls = Tls::open(&self.identity_dir, Arc::new(SystemClock))?;
        let connect = Arc::new(tls.connect(Arc::new(TcpConnect)));
        let addresses = writer.replicas.clone();
        Ok(Client::new(Options {
            connect,
            ..Options::tcp(addresses)
        })?)
    }

    /// Appends one record.
    pub async fn append(self) -> anyhow::Result<ProbeOutcome> {
        let session = AppendSession::new(self.client()?, append::Options::default());
        let request = Records::from_values(["probed"])?.request(&self.name);
        let response = timeout(WRITER_TIMEOUT, async {
            session.append(request).await.await
        })
        .await?;
        Ok(match response {
            Ok(appended) => ProbeOutcome::Done(json!({"offset": appended.first_offset})),
            Err(refusal) => ProbeOutcome::from_refusal(&refusal),
        })
    }

    /// Reads the whole stream and counts its records.
    pub async fn read(self) -> anyhow::Result<ProbeOutcome> {
        let stream = self.name.parse()?;
        let options = read::Options::new(stream, Start::Offset(Offset::new(0)));
        let mut reader = Reader::new(self.client()?, options);
        let mut records = 0;
        while let Some(item) = timeout(WRITER_TIMEOUT, reader.next()).await? {
            match item {
                Ok(ReadEvent::Batches(batches)) => {
                    for batch in &batches.batches {
                        records += batch.next_offset().get() - batch.base_offset.get();
                    }
                }
                Ok(
                    ReadEvent::Started { .. } | ReadEvent::CaughtUp(_) | ReadEvent::Interrupted(_),
                ) => {}
                Err(read::Error::Refused(refusal)) => {
                    return Ok(ProbeOutcome::from_refusal(&refusal));
                }
                Err(error @ read::Error::NoAnswer { .. }) => return Err(error.into()),
            }
        }
        Ok(ProbeOutcome::Done(json!({"records": records})))
    }

    /// Attaches to a subscription like a pusher and returns the first response.
    pub async fn attach(self) -> anyhow::Result<ProbeOutcome> {
        let client = self.client()?;
        let hello = AttachHello {
            subscription: self.name,
            ..AttachHello::default()
        };
        let hello = AttachRequest {
            message: Some(ToWriter::Hello(hello)),
        };
        // The request stream stays open, because closing it would detach.
        let requests = stream::iter([hello]).chain(stream::pending());
        let first = async {
            let mut calls = client.writer().grpc_client();
            calls.attach(requests).await?.into_inner().message().await
        };
        let message = match timeout(WRITER_TIMEOUT, first).await? {
            Ok(response) => response
                .and_then(|response| response.message)
                .context("attach response is empty")?,
            Err(status) => return Ok(ProbeOutcome::from_refusal(&Refusal::from_status(&status))),
        };
        Ok(match message {
            FromWriter::Assignment(assignment) => {
                let names: Vec<_> = assignment
                    .streams
                    .into_iter()
                    .map(|stream| stream.stream)
                    .collect();
                ProbeOutcome::Done(json!({"streams": names}))
            }
            FromWriter::Leases(_) | FromWriter::Erasures(_) => {
                anyhow::bail!("the first message is no assignment")
            }
            FromWriter::Refused(refusal) => ProbeOutcome::from_refusal(&refusal),
        })
    }
}

/// The timeout for requests to the webhook.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(40);
/// The address of the webhook in a default installation.
const WEBHOOK_ADDRESS: &str = "pyramid-operator.pyramid-system.svc:443";

/// Returns a connector without a client certificate.
fn connect(
    bootstrap_dir: &BootstrapDir,
    inner: Arc<dyn Connect>,
) -> anyhow::Result<Arc<dyn Connect>> {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let operator = SpiffeId::operator(&bootstrap_dir.config()?.trust_domain)?;
    let bundle_pem = bootstrap_dir.bundle_pem()?;
    let bundle_path = &bootstrap_dir.bootstrap;
    let connect = connect_without_identity(&bundle_pem, bundle_path, operator, &clock, inner)?;
    Ok(Arc::new(connect))
}

/// Sends a request to the webhook.
#[derive(Clone, Debug, Args)]
pub struct PostArgs {
    #[command(flatten)]
    bootstrap_dir: BootstrapDir,
    /// Address of the webhook, as host:port.
    #[arg(long, default_value = WEBHOOK_ADDRESS)]
    address: String,
    /// Request path.
    #[arg(long, default_value = "/inject")]
    path: String,
    /// HTTP method.
    #[arg(long, default_value = "POST")]
    method: http::Method,
    /// File that contains the request body, or - for standard input.
    #[arg(long, default_value = "-")]
    body: PathBuf,
    /// Never finish sending the body.
    #[arg(long)]
    endless: bool,
}

impl PostArgs {
    /// Sends the request and returns the status and the body, parsed as JSON if possible.
    pub async fn run(self) -> anyhow::Result<ProbeOutcome> {
        let connect = connect(&self.bootstrap_dir, Arc::new(TcpConnect))?;
        let mut channel = net::channel(connect, &self.address)?;
        let frame = Ok::<_, tonic::Status>(Frame::data(Bytes::from(read_all(&self.body)?)));
        let start = stream::iter([frame]);
        let body = if self.endless {
            Body::new(StreamBody::new(start.chain(stream::pending())))
        } else {
            Body::new(StreamBody::new(start))
        };
        let request = http::Request::builder()
            .method(self.method)
            .uri(self.path)
            .header("content-type", "application/json")
            .body(body)?;
        let response = async {
            poll_fn(|context| GrpcService::<Body>::poll_ready(&mut channel, context)).await?;
            let (head, body) = channel.call(request).await?.into_parts();
            let body = body.collect().await?.to_bytes();
            let body = serde_json::from_slice(&body)
                .unwrap_or_else(|_| Value::String(String::from_utf8_lossy(&body).into_owned()));
            anyhow::Ok(json!({"status": head.status.as_u16(), "body": body}))
        };
        Ok(ProbeOutcome::Done(
            timeout(WEBHOOK_TIMEOUT, response).await??,
        ))
    }
}

/// The number of concurrent calls that the issuer allows on one connection.
const ISSUER_CALLS_PER_CONNECTION: u32 = 16;

/// Opens requests to the webhook and the issuer, and never completes them.
#[derive(Clone, Debug, Args)]
pub struct FloodArgs {
    #[command(flatten)]
    bootstrap_dir: BootstrapDir,
    /// Address of the webhook, as host:port.
    #[arg(long, default_value = WEBHOOK_ADDRESS)]
    address: String,
    /// Requests to open per second, to each of the two servers.
    #[arg(long, default_value_t = 200)]
    rate: u32,
    /// Duration of the flood in seconds.
    #[arg(long, default_value_t = 10)]
    seconds: u32,
}

/// Connects to a fixed address, because thousands of DNS lookups would be a flood of their own.
struct FixedAddress(SocketAddr);

#[tonic::async_trait]
impl Connect for FixedAddress {
    async fn connect(&self, _address: &str) -> io::Result<BoxIo> {
        TcpConnect.connect(&self.0.to_string()).await
    }
}

impl FloodArgs {
    /// Floods both servers. Returns the number of requests opened to each, and whether the issuer
    /// refused one as incomplete, which shows that the flood reached it.
    pub async fn run(self) -> anyhow::Result<ProbeOutcome> {
        let issuer = self.bootstrap_dir.config()?.issuer;
        let (_, mut calls) = tokio::try_join!(
            self.flood(&self.address, "/inject", 1),
            self.flood(
                &issuer,
                "/pyramid.v1.Issuer/Issue",
                ISSUER_CALLS_PER_CONNECTION
            ),
        )?;
        let mut is_refused = false;
        while !is_refused && let Some(headers) = calls.join_next().await {
            let status = headers?
                .ok()
                .as_ref()
                .and_then(tonic::Status::from_header_map);
            let reason = status.map(|status| Refusal::from_status(&status).reason());
            is_refused = matches!(reason, Some(Reason::Invalid | Reason::ResourceExhausted));
        }
        let started = self.rate * self.seconds;
        Ok(ProbeOutcome::Done(
            json!({"started": started, "refused_by_issuer": is_refused}),
        ))
    }

    /// Opens requests to one server and returns their tasks.
    async fn flood(
        &self,
        address: &str,
        path: &'static str,
        per_connection: u32,
    ) -> anyhow::Result<JoinSet<anyhow::Result<http::HeaderMap>>> {
        let found = lookup_host(address).await?.next();
        let found = found.with_context(|| format!("{address} not found"))?;
        let connect = connect(&self.bootstrap_dir, Arc::new(FixedAddress(found)))?;
        let mut pace = interval(Duration::from_secs(1) / self.rate);
        let mut requests = JoinSet::new();
        for _ in 0..(self.rate * self.seconds).div_ceil(per_connection) {
            let channel = net::channel(Arc::clone(&connect), address)?;
            for _ in 0..per_connection {
                pace.tick().await;
                requests.spawn(send_partial_request(channel.clone(), path));
            }
        }
        Ok(requests)
    }
}

/// Sends the first byte of a request, waits until the server gives up, and returns the headers of
/// its response.
async fn send_partial_request(
    mut channel: Channel,
    path: &'static str,
) -> anyhow::Result<http::HeaderMap> {
    let start = Ok::<_, tonic::Status>(Frame::data(Bytes::from_static(b"{")));
    let body = Body::new(StreamBody::new(
        stream::iter([start]).chain(stream::pending()),
    ));
    let request = http::Request::post(path).body(body)?;
    poll_fn(|context| GrpcService::<Body>::poll_ready(&mut channel, context)).await?;
    Ok(channel.call(request).await?.into_parts().0.headers)
}

/// Simulates a service mesh proxy that starts slowly and exits on SIGTERM.
///
/// It intercepts no traffic, because that needs privileges that test Pods do not have.
#[derive(Clone, Debug, Args)]
pub struct MeshProxyArgs {
    /// Port to accept connections on once ready.
    #[arg(long, default_value_t = 15021)]
    port: u16,
    /// Startup delay in seconds.
    #[arg(long, default_value_t = 4)]
    ready_after_seconds: u64,
}

impl MeshProxyArgs {
    /// Runs until SIGTERM.
    pub async fn run(self) -> anyhow::Result<()> {
        let mut sigterm = signal(SignalKind::terminate())?;
        tokio::select! {
            failed = self.serve() => failed.map(|never| match never {}),
            _ = sigterm.recv() => Ok(()),
        }
    }

    async fn serve(&self) -> anyhow::Result<Infallible> {
        sleep(Duration::from_secs(self.ready_after_seconds)).await;
        // The socket accepts IPv4 connections too.
        let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, self.port)).await?;
        loop {
            drop(listener.accept().await?);
        }
    }
}
