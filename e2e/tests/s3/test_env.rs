//! A real Writer with its chunks in a bucket, behind a fault proxy.

use std::path::PathBuf;
use std::slice;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use futures::StreamExt;
use pyramid_client::Reader;
use pyramid_client::read::{Options, ReadEvent, Start};
use pyramid_e2e::fault_proxy::FaultProxy;
use pyramid_e2e::identities::Identities;
pub(crate) use pyramid_e2e::process::DEADLINE;
use pyramid_e2e::process::{Process, ProcessSpec, TestDir, free_port, program};
use pyramid_e2e::seaweed::{Credentials, REGION, Seaweed};
use pyramid_e2e::writer::{self, SMALL_SEGMENTS, WriterApi};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Offset, Records, StreamName};
use pyramid_storage::object_store::{StoreOptions, StoreSettings};
use pyramid_storage::{Fetcher, HttpSettings, ObjectStore};
use tokio::time::Instant;

pub(crate) struct TestEnv {
    pub(crate) bucket: Bucket,
    pub(crate) proxy: FaultProxy,
    pub(crate) api: WriterApi,
    admin_address: String,
    pub(crate) dir: TestDir,
    pub(crate) spec: ProcessSpec,
    writer: Option<Process>,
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
        let mut env = Self::prepare(bucket, seed).await?;
        env.spec
            .arguments
            .extend(flags.iter().map(|flag| (*flag).to_owned()));
        env.start().await?;
        Ok(env)
    }

    /// Prepares everything that [`Self::bootstrap`] needs without starting the Writer.
    pub(crate) async fn prepare(bucket: Bucket, seed: u64) -> anyhow::Result<Self> {
        let proxy = FaultProxy::start(bucket.server.address(), seed).await?;
        let dir = TestDir::new()?;
        let [address, admin_address] =
            [free_port()?, free_port()?].map(|port| format!("127.0.0.1:{port}"));
        let spec = writer::spec(program("pyramid-writer")?, &dir)?
            .flags([("--listen", &address), ("--admin-listen", &admin_address)])
            .flags([SMALL_SEGMENTS])
            .flags(bucket.flags())
            .flags([
                ("--store-prefix", "some/where"),
                ("--store-endpoint", &proxy.url()),
            ]);
        let api = WriterApi::new(vec![address], slice::from_ref(&admin_address), None)?;
        Ok(Self {
            bucket,
            proxy,
            api,
            admin_address,
            dir,
            spec,
            writer: None,
        })
    }

    /// Enables TLS and access control, and returns the certificates.
    pub(crate) fn enable_tls(&mut self) -> anyhow::Result<Identities> {
        let identities = Identities::generate(&self.dir.join("tls"))?;
        self.spec.set("--tls", identities.writer.display());
        let addresses = self.api.addresses.clone();
        let admins = slice::from_ref(&self.admin_address);
        self.api = WriterApi::new(addresses, admins, Some(identities.clone()))?;
        Ok(identities)
    }

    /// Starts the Writer for the first time and bootstraps its cluster.
    pub(crate) async fn start(&mut self) -> anyhow::Result<()> {
        self.start_writer().await?;
        self.api.bootstrap().await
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
        self.writer
            .take()
            .context("the Writer is not running")?
            .kill()
            .await
    }

    /// Declares a stream with this chunk size.
    pub(crate) async fn put_stream(&self, name: &str, chunk_bytes: u64) -> anyhow::Result<()> {
        let settings = pb::StreamSettings {
            chunk_bytes,
            chunk_age_ms: 0,
            ..Default::default()
        };
        self.api.put_streams_with([name], Some(settings)).await
    }

    /// Sends the values as one append and expects an acknowledgement.
    pub(crate) async fn append(&self, stream: &str, values: &[Vec<u8>]) -> anyhow::Result<()> {
        self.api
            .append(stream, &Records::from_values(values)?)
            .await
    }

    /// Reads a whole stream through the Writer or, with `from_chunks`, directly from its chunks.
    pub(crate) async fn read(
        &self,
        stream: &str,
        from_chunks: bool,
    ) -> anyhow::Result<Vec<TableRow>> {
        let name: StreamName = stream.parse()?;
        let options_from = |offset| Options {
            fetcher: from_chunks.then(|| fetcher(self.bucket.options.ca_file.clone())),
            give_up_after: Some(DEADLINE),
            ..Options::new(name.clone(), Start::Offset(Offset::new(offset)))
        };
        let started = Instant::now();
        let mut options = options_from(0);
        let mut reader = Reader::new(self.api.client.clone(), options.clone());
        let mut rows = Vec::new();
        while let Some(item) = reader.next().await {
            // A fallback to the Writer would hide a fault of the direct path.
            if options.fetcher.as_ref().is_some_and(Fetcher::is_suspended) {
                ensure!(
                    started.elapsed() < DEADLINE,
                    "the chunks of {stream} cannot be fetched"
                );
                options = options_from(rows.len() as u64);
                reader = Reader::new(self.api.client.clone(), options.clone());
                continue;
            }
            let ReadEvent::Batches(batches) = item? else {
                continue;
            };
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
        ensure!(
            rows.len() == values.len(),
            "{} of {} in {stream}",
            rows.len(),
            values.len()
        );
        for ((offset, value), (index, expected)) in rows.iter().zip((0..).zip(values)) {
            if *offset != index || value != expected {
                bail!("{stream} has a wrong record at {index}: offset {offset}");
            }
        }
        Ok(())
    }
}

/// Returns twenty record values that are unique to this round.
pub(crate) fn values(round: u64) -> Vec<Vec<u8>> {
    (0..20)
        .map(|number| format!("record {number} of round {round}").into_bytes())
        .collect()
}

/// Returns a fetcher for plain HTTP and for HTTPS with this CA.
pub(crate) fn fetcher(ca_file: Option<PathBuf>) -> Fetcher {
    let settings = HttpSettings {
        ca_file,
        allows_plain_http: true,
    };
    Fetcher::new().with_http(settings).unwrap()
}

/// The URL of a bucket in any kind of store, and the options to access it.
#[derive(Clone)]
pub(crate) struct StoreConfig {
    pub(crate) url: String,
    pub(crate) options: StoreOptions,
}

impl StoreConfig {
    /// Returns the flags with which a program reaches the bucket.
    pub(crate) fn flags(&self) -> impl Iterator<Item = (&'static str, String)> + use<> {
        let StoreOptions {
            endpoint,
            region,
            ca_file,
            credentials_dir,
        } = self.options.clone();
        let text = |path: PathBuf| path.display().to_string();
        let flags = [
            ("--object-store", Some(self.url.clone())),
            ("--store-endpoint", endpoint),
            ("--store-region", region),
            ("--store-ca", ca_file.map(text)),
            ("--store-credentials", credentials_dir.map(text)),
        ];
        flags
            .into_iter()
            .filter_map(|(flag, value)| Some((flag, value?)))
    }

    pub(crate) async fn open(&self) -> Arc<dyn ObjectStore> {
        StoreSettings::parse(&self.url, self.options.clone())
            .unwrap()
            .open()
            .await
            .unwrap()
    }
}

/// A bucket and the options to access it.
pub(crate) struct Bucket {
    pub(crate) server: &'static Seaweed,
    pub(crate) name: String,
    pub(crate) options: StoreOptions,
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
        let mut bucket = Self {
            server,
            name,
            options: StoreOptions::default(),
            dir,
        };
        bucket.options = StoreOptions {
            endpoint: Some(server.http()),
            region: Some(REGION.to_owned()),
            ca_file: None,
            credentials_dir: Some(bucket.credentials("writer", &Credentials::writer())),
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

    /// Returns the flags with which a Writer reaches this bucket.
    pub(crate) fn flags(&self) -> impl Iterator<Item = (&'static str, String)> + use<> {
        self.config().flags()
    }

    pub(crate) fn config(&self) -> StoreConfig {
        StoreConfig {
            url: format!("s3://{}", self.name),
            options: self.options.clone(),
        }
    }

    pub(crate) async fn open(&self) -> Arc<dyn ObjectStore> {
        self.open_with(self.options.clone()).await
    }

    /// Opens the bucket with different options.
    pub(crate) async fn open_with(&self, options: StoreOptions) -> Arc<dyn ObjectStore> {
        StoreConfig {
            options,
            ..self.config()
        }
        .open()
        .await
    }
}
