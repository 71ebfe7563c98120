//! What `pyramid-probe` does in a Pod: the calls that a pusher makes, and those that it would not.
//!
//! Each prints one line of JSON, and ends well if it was answered at all: `{"done": …}`, or
//! `{"refused": {"reason": …, "message": …}}`.
//!
//! A token for a certificate, with requests that a pusher would not make.
//!
//! Calls of a Writer with a certificate that a folder holds.
//!
//! Calls of the webhook by a program that is not the API server.
//!
//! A stand-in for the proxy of a mesh: it is slow to begin, and ends when it is told to.
//!
//! It takes no traffic: that needs rights that no Pod of the suites has.

pub mod latency;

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
use pyramid_client::read::{self, Item, Start};
use pyramid_client::{AppendSession, Client, Reader, append};
use pyramid_protocol::bootstrap::{BOOTSTRAP_KEY, Bootstrap, TRUST_BUNDLE_KEY};
use pyramid_protocol::net::{self, BoxIo, Connect, TcpConnect};
use pyramid_protocol::pb::v1::attach_request::Message as ToWriter;
use pyramid_protocol::pb::v1::attach_response::Message as FromWriter;
use pyramid_protocol::pb::v1::issuer_client::IssuerClient;
use pyramid_protocol::pb::v1::{
    AppendRequest, AttachHello, AttachRequest, IssueRequest, Record, Refusal,
};
use pyramid_protocol::{Clock, Offset, Records, SpiffeId, SystemClock};
use pyramid_tls::authority::{BACKDATED, Issued};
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

/// Where everybody is.
#[derive(Clone, Debug, Args)]
pub struct Places {
    /// The ConfigMap that the operator gives to pushers, mounted.
    #[arg(long, default_value = "/bootstrap")]
    bootstrap: PathBuf,
}

impl Places {
    fn read(&self, key: &str) -> anyhow::Result<String> {
        let path = self.bootstrap.join(key);
        std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
    }

    fn bundle_pem(&self) -> anyhow::Result<String> {
        self.read(TRUST_BUNDLE_KEY)
    }

    fn known(&self) -> anyhow::Result<Bootstrap> {
        Ok(serde_json::from_str(&self.read(BOOTSTRAP_KEY)?)?)
    }
}

/// What was answered.
#[derive(Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// What the answer holds.
    Done(Value),
    /// Why not: reason and message.
    Refused(Value),
}

impl Outcome {
    fn refused(refusal: &Refusal) -> Self {
        let (reason, message) = (refusal.reason().as_str_name(), &refusal.message);
        Self::Refused(json!({"reason": reason, "message": message}))
    }

    /// Prints it.
    ///
    /// # Errors
    /// Nobody reads standard output.
    pub fn say(&self) -> anyhow::Result<()> {
        Ok(writeln!(io::stdout(), "{}", serde_json::to_string(self)?)?)
    }
}

/// What a file holds; `-` is standard input.
fn read_all(path: &Path) -> anyhow::Result<Vec<u8>> {
    if path != Path::new("-") {
        return std::fs::read(path).with_context(|| format!("read {}", path.display()));
    }
    let mut bytes = Vec::new();
    io::stdin().read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Asks the issuer for a certificate.
#[derive(Clone, Debug, Args)]
pub struct Issue {
    #[command(flatten)]
    places: Places,
    /// The file with the token; - is standard input.
    #[arg(long)]
    token: PathBuf,
    /// A folder that gets key, certificate and roots.
    #[arg(long)]
    into: Option<PathBuf>,
    /// A URI that the request names.
    #[arg(long)]
    uri: Option<String>,
    /// A host that the request names.
    #[arg(long)]
    dns: Option<String>,
    /// Request an authority that may vouch for others.
    #[arg(long)]
    authority: bool,
}

impl Issue {
    /// Asks.
    ///
    /// # Errors
    /// The request could not be made, or what came back is no certificate.
    pub async fn run(self) -> anyhow::Result<Outcome> {
        let known = self.places.known()?;
        let bundle_pem = self.places.bundle_pem()?;
        let token = String::from_utf8(read_all(&self.token)?)?.trim().to_owned();
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let csr_pem = self.request(&key)?;
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        let connect = connect_without_identity(
            &bundle_pem,
            &self.places.bootstrap,
            SpiffeId::operator(&known.trust_domain)?,
            &clock,
            Arc::new(TcpConnect),
        )?;
        let channel = net::channel(Arc::new(connect), &known.issuer)?;
        let answer = IssuerClient::new(channel).issue(IssueRequest { token, csr_pem }).await;
        let answer = match answer {
            Ok(answer) => answer.into_inner(),
            Err(status) => return Ok(Outcome::refused(&Refusal::from_status(&status))),
        };
        let granted = fields(&answer.certificate_pem)?;
        if let Some(folder) = self.into {
            let issued = Issued {
                key_pem: key.serialize_pem(),
                chain_pem: answer.certificate_pem,
                not_after_ms: answer.not_after_ms,
            };
            write_directory(&folder, &issued, &answer.trust_bundle_pem)?;
        }
        Ok(Outcome::Done(granted))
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

/// What a certificate says that a request might want to say.
fn fields(certificate_pem: &str) -> anyhow::Result<Value> {
    let (rest, pem) = parse_x509_pem(certificate_pem.as_bytes())?;
    ensure!(rest.trim_ascii().is_empty(), "more than a leaf");
    let leaf = pem.parse_x509()?;
    let names = leaf.subject_alternative_name()?.context("names")?;
    let (mut uris, mut others) = (Vec::new(), Vec::new());
    for name in &names.value.general_names {
        if let GeneralName::URI(uri) = name {
            uris.push((*uri).to_owned());
        } else {
            others.push(name.to_string());
        }
    }
    let purposes = leaf.extended_key_usage()?.context("purposes")?.value;
    let validity = leaf.validity();
    let begin = validity.not_before.timestamp() + i64::try_from(BACKDATED.as_secs())?;
    Ok(json!({
        "uris": uris,
        "other_names": others,
        "subject": leaf.subject().to_string(),
        "is_authority": leaf.is_ca(),
        "for_servers": purposes.server_auth,
        "for_clients": purposes.client_auth,
        "life_seconds": validity.not_after.timestamp() - begin,
    }))
}

/// A Writer that does not answer is a failure and no refusal.
const WRITER_TIMEOUT: Duration = Duration::from_secs(20);

/// One stream or subscription, and who calls.
#[derive(Clone, Debug, Args)]
pub struct Call {
    #[command(flatten)]
    places: Places,
    /// The folder with key, certificate and roots.
    #[arg(long)]
    identity: PathBuf,
    /// The Writer, as namespace/name.
    #[arg(long, default_value = "pyramid-system/default")]
    writer: String,
    /// What is asked for, as namespace/name.
    name: String,
}

impl Call {
    fn client(&self) -> anyhow::Result<Client> {
        let known = self.places.known()?;
        let writer = known.writers.get(&self.writer).context("the Writer is not known")?;
        let tls = Tls::open(&self.identity, Arc::new(SystemClock))?;
        let connect = Arc::new(tls.connect(Arc::new(TcpConnect)));
        let addresses = writer.replicas.clone();
        Ok(Client::new(Options { connect, ..Options::tcp(addresses) })?)
    }

    /// Appends one record.
    ///
    /// # Errors
    /// Nobody answered.
    pub async fn append(self) -> anyhow::Result<Outcome> {
        let session = AppendSession::new(self.client()?, append::Options::default());
        let record = Record { value: "probed".into(), ..Record::default() };
        let request = AppendRequest {
            stream: self.name,
            records: Records::encode(&[record])?.bytes().clone(),
            ..AppendRequest::default()
        };
        let answer = timeout(WRITER_TIMEOUT, async { session.append(request).await.await }).await?;
        Ok(match answer {
            Ok(appended) => Outcome::Done(json!({"offset": appended.first_offset})),
            Err(refusal) => Outcome::refused(&refusal),
        })
    }

    /// Reads what is there.
    ///
    /// # Errors
    /// Nobody answered.
    pub async fn read(self) -> anyhow::Result<Outcome> {
        let stream = self.name.parse()?;
        let options = read::Options::new(stream, Start::Offset(Offset::new(0)));
        let mut reader = Reader::new(self.client()?, options);
        let mut records = 0;
        while let Some(item) = timeout(WRITER_TIMEOUT, reader.next()).await? {
            match item {
                Ok(Item::Batches(batches)) => {
                    for batch in &batches.batches {
                        records += batch.next_offset().get() - batch.base_offset.get();
                    }
                }
                Ok(Item::Started { .. } | Item::CaughtUp(_) | Item::Interrupted(_)) => {}
                Err(read::Error::Refused(refusal)) => return Ok(Outcome::refused(&refusal)),
                Err(error @ read::Error::NoAnswer { .. }) => return Err(error.into()),
            }
        }
        Ok(Outcome::Done(json!({"records": records})))
    }

    /// Attaches to a subscription, as a pusher does, and hears the first answer.
    ///
    /// # Errors
    /// Nobody answered.
    pub async fn attach(self) -> anyhow::Result<Outcome> {
        let client = self.client()?;
        let hello = AttachHello { subscription: self.name, ..AttachHello::default() };
        let hello = AttachRequest { message: Some(ToWriter::Hello(hello)) };
        // An end of what is said would end the attachment.
        let said = stream::iter([hello]).chain(stream::pending());
        let first = async {
            let mut calls = client.writer().calls();
            calls.attach(said).await?.into_inner().message().await
        };
        let message = match timeout(WRITER_TIMEOUT, first).await? {
            Ok(answer) => answer.and_then(|answer| answer.message).context("an answer")?,
            Err(status) => return Ok(Outcome::refused(&Refusal::from_status(&status))),
        };
        Ok(match message {
            FromWriter::Assignment(told) => {
                let names: Vec<_> = told.streams.into_iter().map(|stream| stream.stream).collect();
                Outcome::Done(json!({"streams": names}))
            }
            FromWriter::Refused(refusal) => Outcome::refused(&refusal),
        })
    }
}

/// The webhook answers sooner or not at all.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(40);
/// The webhook, as the chart installs it.
const ADDRESS: &str = "pyramid-operator.pyramid-system.svc:443";

/// Opens connections as a client without a certificate.
fn connect(places: &Places, inner: Arc<dyn Connect>) -> anyhow::Result<Arc<dyn Connect>> {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let operator = SpiffeId::operator(&places.known()?.trust_domain)?;
    let (bundle_pem, bundle_path) = (places.bundle_pem()?, &places.bootstrap);
    let connect = connect_without_identity(&bundle_pem, bundle_path, operator, &clock, inner)?;
    Ok(Arc::new(connect))
}

/// Posts something to the webhook.
#[derive(Clone, Debug, Args)]
pub struct Post {
    #[command(flatten)]
    places: Places,
    /// host:port of the webhook.
    #[arg(long, default_value = ADDRESS)]
    address: String,
    /// What is asked for.
    #[arg(long, default_value = "/inject")]
    path: String,
    /// How it is asked for.
    #[arg(long, default_value = "POST")]
    method: http::Method,
    /// The file with what is posted; - is standard input.
    #[arg(long, default_value = "-")]
    body: PathBuf,
    /// Never end the body.
    #[arg(long)]
    endless: bool,
}

impl Post {
    /// Posts; the status of the answer, and its body: what it says in JSON, or its text.
    ///
    /// # Errors
    /// There was no whole answer.
    pub async fn run(self) -> anyhow::Result<Outcome> {
        let connect = connect(&self.places, Arc::new(TcpConnect))?;
        let mut channel = net::channel(connect, &self.address)?;
        let frame = Ok::<_, tonic::Status>(Frame::data(Bytes::from(read_all(&self.body)?)));
        let begin = stream::iter([frame]);
        let body = if self.endless {
            Body::new(StreamBody::new(begin.chain(stream::pending())))
        } else {
            Body::new(StreamBody::new(begin))
        };
        let request = http::Request::builder()
            .method(self.method)
            .uri(self.path)
            .header("content-type", "application/json")
            .body(body)?;
        let answer = async {
            poll_fn(|context| GrpcService::<Body>::poll_ready(&mut channel, context)).await?;
            let (head, body) = channel.call(request).await?.into_parts();
            let body = body.collect().await?.to_bytes();
            let body = serde_json::from_slice(&body)
                .unwrap_or_else(|_| Value::String(String::from_utf8_lossy(&body).into_owned()));
            anyhow::Ok(json!({"status": head.status.as_u16(), "body": body}))
        };
        Ok(Outcome::Done(timeout(WEBHOOK_TIMEOUT, answer).await??))
    }
}

/// Starts requests to the webhook and ends none of them.
#[derive(Clone, Debug, Args)]
pub struct Flood {
    #[command(flatten)]
    places: Places,
    /// host:port of the webhook.
    #[arg(long, default_value = ADDRESS)]
    address: String,
    /// Requests that are started in a second, each on a connection of its own.
    #[arg(long, default_value_t = 200)]
    rate: u32,
    /// How long requests are started. Unit: seconds.
    #[arg(long, default_value_t = 10)]
    seconds: u32,
}

/// Connects to this address, whatever the name. Thousands of lookups would be a flood of their own.
struct Resolved(SocketAddr);

#[tonic::async_trait]
impl Connect for Resolved {
    async fn connect(&self, _address: &str) -> io::Result<BoxIo> {
        TcpConnect.connect(&self.0.to_string()).await
    }
}

impl Flood {
    /// Floods the webhook; how many requests were started.
    ///
    /// # Errors
    /// The webhook has no address.
    pub async fn run(self) -> anyhow::Result<Outcome> {
        let address = lookup_host(&self.address).await?.next().context("an address")?;
        let connect = connect(&self.places, Arc::new(Resolved(address)))?;
        let mut pace = interval(Duration::from_secs(1) / self.rate);
        let mut requests = JoinSet::new();
        let count = self.rate * self.seconds;
        for _ in 0..count {
            pace.tick().await;
            requests.spawn(half_a_request(net::channel(Arc::clone(&connect), &self.address)?));
            while requests.try_join_next().is_some() {}
        }
        Ok(Outcome::Done(json!({"started": count})))
    }
}

/// Sends the first byte of a review, and waits until the webhook gives up.
async fn half_a_request(mut channel: Channel) -> anyhow::Result<()> {
    let begin = Ok::<_, tonic::Status>(Frame::data(Bytes::from_static(b"{")));
    let body = Body::new(StreamBody::new(stream::iter([begin]).chain(stream::pending())));
    let request = http::Request::post("/inject").body(body)?;
    poll_fn(|context| GrpcService::<Body>::poll_ready(&mut channel, context)).await?;
    channel.call(request).await?;
    Ok(())
}

/// Stands in for the proxy of a mesh.
#[derive(Clone, Debug, Args)]
pub struct Mesh {
    /// Where it takes connections once it is ready.
    #[arg(long, default_value_t = 15021)]
    port: u16,
    /// How long it takes until then. Unit: seconds.
    #[arg(long, default_value_t = 4)]
    ready_after_seconds: u64,
}

impl Mesh {
    /// Runs until it is told to end.
    ///
    /// # Errors
    /// It cannot listen.
    pub async fn run(self) -> anyhow::Result<()> {
        let mut told_to_end = signal(SignalKind::terminate())?;
        tokio::select! {
            failed = self.serve() => failed.map(|never| match never {}),
            _ = told_to_end.recv() => Ok(()),
        }
    }

    async fn serve(&self) -> anyhow::Result<Infallible> {
        sleep(Duration::from_secs(self.ready_after_seconds)).await;
        // It takes IPv4, too.
        let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, self.port)).await?;
        loop {
            drop(listener.accept().await?);
        }
    }
}
