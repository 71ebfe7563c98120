//! A real Writer with its chunks in a bucket, behind a fault proxy.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use futures::StreamExt;
use pyramid_client::read::{Options, ReadEvent, Start};
use pyramid_client::{Client, Reader, connection};
use pyramid_e2e::fault_proxy::FaultProxy;
use pyramid_e2e::identities::Identities;
pub(crate) use pyramid_e2e::process::DEADLINE;
use pyramid_e2e::process::{Process, ProcessSpec, TestDir, free_port, program, wait_until};
use pyramid_e2e::seaweed::{Credentials, REGION, Seaweed};
use pyramid_protocol::net::{Connect, TcpConnect, channel};
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::append_response::Answer;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{self as pb, put_stream_result};
use pyramid_protocol::{Offset, Records};
use pyramid_storage::object_store::{S3Options, S3Settings, S3Store};
use pyramid_storage::{Fetcher, HttpSettings, Keks, ObjectStore};
use tokio::time::timeout;
use tonic::transport::Channel;

pub(crate) const CLUSTER_ID: [u8; 16] = [9; 16];

pub(crate) struct TestEnv {
    pub(crate) bucket: Bucket,
    pub(crate) proxy: FaultProxy,
    pub(crate) writer_port: u16,
    pub(crate) admin_port: u16,
    pub(crate) dir: TestDir,
    spec: ProcessSpec,
    pub(crate) writer: Option<Process>,
    /// The certificates, or `None` to run without TLS and access control.
    pub(crate) identities: Option<Identities>,
}

/// A record's offset and value.
pub(crate) type TableRow = (u64, Vec<u8>);

impl TestEnv {
    /// Starts and bootstraps a Writer that reaches `bucket` through a proxy.
    pub(crate) async fn bootstrap(
        bucket: Bucket,
        seed: u64,
        flags: &[&str],
    ) -> anyhow::Result<Self> {
        let mut world = Self::prepare(bucket, seed).await?;
        world.spec.arguments.extend(flags.iter().map(|flag| (*flag).to_owned()));
        world.start().await?;
        Ok(world)
    }

    /// Prepares everything that [`Self::bootstrap`] needs without starting the Writer.
    pub(crate) async fn prepare(bucket: Bucket, seed: u64) -> anyhow::Result<Self> {
        let proxy = FaultProxy::start(bucket.server.address(), seed).await?;
        let dir = TestDir::new()?;
        let kek = Keks::generate("kek-1", &pyramid_protocol::SystemEntropy);
        std::fs::write(dir.join("kek"), kek.as_bytes())?;
        let (writer_port, admin_port) = (free_port()?, free_port()?);
        let path = |name: &str| dir.join(name).display().to_string();
        let credentials =
            bucket.options.credentials_dir.as_ref().context("no credentials are configured")?;
        let region = bucket.options.region.clone().context("no region is configured")?;
        let arguments = [
            ("--data-dir", path("data")),
            ("--kek-file", path("kek")),
            ("--listen", format!("127.0.0.1:{writer_port}")),
            ("--admin-listen", format!("127.0.0.1:{admin_port}")),
            ("--ops-listen", "127.0.0.1:0".to_owned()),
            ("--segment-bytes", (16 << 20).to_string()),
            ("--object-store", format!("s3://{}", bucket.name)),
            ("--object-prefix", "some/where".to_owned()),
            ("--s3-endpoint", proxy.url()),
            ("--s3-region", region),
            ("--s3-credentials", credentials.display().to_string()),
        ]
        .into_iter()
        .flat_map(|(flag, value)| [flag.to_owned(), value])
        .collect();
        let spec = ProcessSpec {
            name: "writer".to_owned(),
            program: program("pyramid-writer")?,
            arguments,
            ready: "ready ".to_owned(),
            log: dir.join("writer.log"),
        };
        let (writer, identities) = (None, None);
        Ok(Self { bucket, proxy, writer_port, admin_port, dir, spec, writer, identities })
    }

    /// Sets or replaces a flag of the Writer.
    pub(crate) fn set_flag(&mut self, flag: &str, value: &str) {
        let arguments = &mut self.spec.arguments;
        match arguments.iter().position(|argument| argument == flag) {
            Some(index) => value.clone_into(&mut arguments[index + 1]),
            None => arguments.extend([flag.to_owned(), value.to_owned()]),
        }
    }

    /// Enables TLS and access control.
    pub(crate) fn enable_tls(&mut self) -> anyhow::Result<()> {
        let identities = Identities::generate(&self.dir.join("tls"))?;
        self.set_flag("--tls", &identities.writer.display().to_string());
        self.identities = Some(identities);
        Ok(())
    }

    /// Starts the Writer for the first time and bootstraps its cluster.
    pub(crate) async fn start(&mut self) -> anyhow::Result<()> {
        self.start_writer().await?;
        let request =
            pb::BootstrapRequest { cluster_id: CLUSTER_ID.to_vec().into(), replicas: Vec::new() };
        self.admin()?.bootstrap(request).await.context("bootstrap the cluster")?;
        Ok(())
    }

    fn connect(&self, of: impl Fn(&Identities) -> Arc<dyn Connect>) -> Arc<dyn Connect> {
        self.identities.as_ref().map_or_else(|| Arc::new(TcpConnect) as _, of)
    }

    pub(crate) async fn start_writer(&mut self) -> anyhow::Result<()> {
        self.writer = Some(self.spec.start().await?);
        Ok(())
    }

    /// Starts the Writer without waiting until it is ready.
    pub(crate) fn spawn_writer(&mut self) -> anyhow::Result<()> {
        self.writer = Some(self.spec.spawn()?);
        Ok(())
    }

    /// Returns the Writer's log across all restarts.
    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(&self.spec.log).unwrap()
    }

    /// Kills the Writer with SIGKILL.
    pub(crate) async fn kill_writer(&mut self) -> anyhow::Result<()> {
        self.writer.take().context("the Writer is not running")?.kill().await
    }

    pub(crate) fn admin(&self) -> anyhow::Result<AdminClient<Channel>> {
        let address = format!("127.0.0.1:{}", self.admin_port);
        Ok(AdminClient::new(channel(self.connect(Identities::operator), &address)?))
    }

    pub(crate) fn writer_client(&self) -> anyhow::Result<WriterClient<Channel>> {
        let address = format!("127.0.0.1:{}", self.writer_port);
        Ok(WriterClient::new(channel(self.connect(Identities::user), &address)?))
    }

    pub(crate) fn client(&self) -> anyhow::Result<Client> {
        let address = format!("127.0.0.1:{}", self.writer_port);
        let connect = self.connect(Identities::user);
        Ok(Client::new(connection::Options {
            connect,
            call_timeout: DEADLINE,
            ..connection::Options::tcp(vec![address])
        })?)
    }

    /// Declares a stream with this chunk size.
    pub(crate) async fn put_stream(&self, name: &str, chunk_bytes: u64) -> anyhow::Result<()> {
        let settings = pb::StreamSettings { chunk_bytes, chunk_age_ms: 0, ..Default::default() };
        let put = pb::PutStream {
            object: Some(object_ref(name)),
            name: name.to_owned(),
            settings: Some(settings),
            rights: self.identities.as_ref().map(Identities::rights).transpose()?,
            expected: None,
        };
        let request =
            pb::PutStreamsRequest { cluster_id: CLUSTER_ID.to_vec().into(), streams: vec![put] };
        // A bootstrapped Writer may not have been elected yet.
        wait_until("the stream is declared", DEADLINE, async || {
            let Ok(response) = self.admin()?.put_streams(request.clone()).await else {
                return Ok(false);
            };
            let result = response.into_inner().results.pop().and_then(|result| result.result);
            ensure!(matches!(result, Some(put_stream_result::Result::Stream(_))), "{result:?}");
            Ok(true)
        })
        .await
    }

    pub(crate) async fn info(&self, stream: &str) -> anyhow::Result<pb::StreamInfo> {
        let request = pb::GetStreamRequest { stream: stream.to_owned(), min_next_offset: None };
        Ok(self.client()?.get_stream(request).await?)
    }

    /// Sends the values as one append and expects an acknowledgement.
    pub(crate) async fn append(&self, stream: &str, values: &[Vec<u8>]) -> anyhow::Result<()> {
        let response = append_response(&mut self.writer_client()?, stream, values).await?;
        ensure!(matches!(response, Answer::Appended(_)), "{response:?}");
        Ok(())
    }

    /// Seals the open chunk of a stream.
    pub(crate) async fn seal(&self, stream: &str) -> anyhow::Result<()> {
        let request = pb::SealRequest { stream: stream.to_owned(), stream_id: None };
        self.client()?.seal(request).await.context("seal")?;
        Ok(())
    }

    /// Waits until a fully sealed stream is in the bucket.
    pub(crate) async fn wait_until_shipped(&self, stream: &str) -> anyhow::Result<pb::StreamInfo> {
        let mut info = pb::StreamInfo::default();
        wait_until("all is shipped", DEADLINE, async || {
            info = self.info(stream).await?;
            Ok(info.shipped_offset == info.next_offset)
        })
        .await?;
        Ok(info)
    }

    /// Reads a whole stream through the Writer or, with `from_chunks`, directly from its chunks.
    pub(crate) async fn read(
        &self,
        stream: &str,
        from_chunks: bool,
    ) -> anyhow::Result<Vec<TableRow>> {
        let start = Start::Offset(Offset::new(0));
        let mut options = Options::new(stream.parse()?, start);
        options.fetcher = from_chunks.then(|| fetcher(self.bucket.options.ca_file.clone()));
        options.give_up_after = Some(DEADLINE);
        let mut reader = Reader::new(self.client()?, options);
        let mut rows = Vec::new();
        while let Some(item) = reader.next().await {
            let ReadEvent::Batches(batches) = item? else { continue };
            for batch in &batches.batches {
                batch.verify()?;
                for record in batch.iter() {
                    let (offset, record) = record?;
                    rows.push((offset.get(), record.value.to_vec()));
                }
            }
        }
        Ok(rows)
    }

    /// Checks that [`Self::read`] returns exactly these values.
    pub(crate) async fn assert_values(
        &self,
        stream: &str,
        values: &[Vec<u8>],
        from_chunks: bool,
    ) -> anyhow::Result<()> {
        let rows = self.read(stream, from_chunks).await?;
        ensure!(rows.len() == values.len(), "{} of {} in {stream}", rows.len(), values.len());
        for ((offset, value), (index, expected)) in rows.iter().zip((0..).zip(values)) {
            if *offset != index || value != expected {
                bail!("{stream} has a wrong record at {index}: offset {offset}");
            }
        }
        Ok(())
    }
}

pub(crate) fn object_ref(name: &str) -> pb::ObjectRef {
    pb::ObjectRef { uid: format!("uid-{name}"), generation: 1, ..Default::default() }
}

/// Returns twenty record values that are unique to this round.
pub(crate) fn values(round: u64) -> Vec<Vec<u8>> {
    (0..20).map(|number| format!("record {number} of round {round}").into_bytes()).collect()
}

/// Returns a fetcher for plain HTTP and for HTTPS with this CA.
pub(crate) fn fetcher(ca_file: Option<PathBuf>) -> Fetcher {
    let settings = HttpSettings { ca_file, allows_plain_http: true };
    Fetcher::new().with_http(settings).unwrap()
}

/// Builds an append request for these values.
pub(crate) fn append(stream: &str, values: &[Vec<u8>]) -> pb::AppendRequest {
    let record = |value: &Vec<u8>| pb::Record { value: value.clone().into(), headers: vec![] };
    let records: Vec<_> = values.iter().map(record).collect();
    let records = Records::encode(&records).unwrap().bytes().clone();
    pb::AppendRequest { stream: stream.to_owned(), records, ..Default::default() }
}

/// Sends the values as one append and returns the Writer's response.
pub(crate) async fn append_response(
    calls: &mut WriterClient<Channel>,
    stream: &str,
    values: &[Vec<u8>],
) -> anyhow::Result<Answer> {
    let request = tokio_stream::iter([append(stream, values)]);
    let responding = async {
        let mut responses = calls.append(request).await?.into_inner();
        responses
            .message()
            .await?
            .and_then(|response| response.answer)
            .context("append response is empty")
    };
    timeout(DEADLINE, responding).await.context("wait for the append response")?
}

/// A bucket and the options to access it.
pub(crate) struct Bucket {
    pub(crate) server: &'static Seaweed,
    pub(crate) name: String,
    pub(crate) options: S3Options,
    /// The directory that holds the credentials.
    dir: TestDir,
}

impl Bucket {
    /// Creates a bucket that is accessed over HTTP.
    pub(crate) async fn http() -> Self {
        Self::on_server(Seaweed::shared().await.unwrap()).await
    }

    /// Creates a bucket on a dedicated server, which the test may kill.
    pub(crate) async fn on_dedicated_server() -> Self {
        // The leaked server stops when this process exits.
        Self::on_server(Box::leak(Box::new(Seaweed::start().await.unwrap()))).await
    }

    async fn on_server(server: &'static Seaweed) -> Self {
        let name = server.new_bucket().await.unwrap();
        let dir = TestDir::new().unwrap();
        let mut bucket = Self { server, name, options: S3Options::default(), dir };
        bucket.options = S3Options {
            endpoint: Some(server.http()),
            region: Some(REGION.to_owned()),
            ca_file: None,
            credentials_dir: Some(bucket.credentials("admin", &Credentials::admin())),
        };
        bucket
    }

    /// Creates a bucket that is accessed over HTTPS.
    pub(crate) async fn https() -> Self {
        let mut bucket = Self::http().await;
        bucket.options.endpoint = Some(bucket.server.https());
        bucket.options.ca_file = Some(bucket.server.ca());
        bucket
    }

    /// Creates one HTTP and one HTTPS bucket.
    pub(crate) async fn http_and_https() -> [Self; 2] {
        [Self::http().await, Self::https().await]
    }

    /// Writes these credentials into a directory and returns its path.
    pub(crate) fn credentials(&self, name: &str, credentials: &Credentials) -> PathBuf {
        let dir = self.dir.join(name);
        credentials.write_files(&dir).unwrap();
        dir
    }

    pub(crate) async fn open(&self) -> Arc<dyn ObjectStore> {
        self.open_with(self.options.clone()).await
    }

    /// Opens the bucket with different options.
    pub(crate) async fn open_with(&self, options: S3Options) -> Arc<dyn ObjectStore> {
        let settings = S3Settings::new(&self.name, options).unwrap();
        Arc::new(S3Store::open(&settings).await.unwrap())
    }
}
