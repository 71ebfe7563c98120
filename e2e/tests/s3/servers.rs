//! The servers that `make stores-tools` installs, each with its own ports and new credentials.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use aws_sigv4::sign::v4::calculate_signature;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::Full;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use pyramid_e2e::process::{Process, ProcessSpec, TestDir, capture_stdout, free_port, wait_until};
use pyramid_e2e::seaweed::signed::Request;
use pyramid_e2e::seaweed::{Credentials, REGION};
use pyramid_storage::object_store::StoreOptions;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::process::Command;

use crate::test_env::{DEADLINE, StoreConfig};

const AZURE_ACCOUNT: &str = "pyramid";
const AZURE_API_VERSION: &str = "2023-11-03";

/// Garage requires this form of an access key.
const ACCESS_KEY: &str = "GK000000000000000000000001";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServerKind {
    Minio,
    Garage,
    Azurite,
    FakeGcs,
}

/// A running server, which is killed when this is dropped.
pub(crate) struct Server {
    _process: Process,
    pub(crate) kind: ServerKind,
    address: SocketAddr,
    secret: [u8; 32],
    buckets: AtomicU32,
    dir: TestDir,
}

impl Server {
    /// Starts an empty server and waits until it can create buckets.
    pub(crate) async fn start(kind: ServerKind) -> Self {
        let dir = TestDir::new().unwrap();
        let secret = rand::random();
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port().unwrap()));
        let mut process = spec(kind, address, &secret, &dir).spawn().unwrap();
        let is_listening = async || {
            process.check_running()?;
            Ok(TcpStream::connect(address).await.is_ok())
        };
        wait_until("the server listens", DEADLINE, is_listening)
            .await
            .unwrap();
        if kind == ServerKind::Garage {
            configure_garage(&dir, &secret).await;
        }
        write_credentials(kind, &secret, &dir.join("credentials")).await;
        let buckets = AtomicU32::new(0);
        let server = Self {
            _process: process,
            kind,
            address,
            secret,
            buckets,
            dir,
        };
        let is_ready = async || Ok(!server.create_bucket("ready").await?.is_server_error());
        wait_until("the server is ready", DEADLINE, is_ready)
            .await
            .unwrap();
        server
    }

    /// Creates a bucket with a unique name.
    pub(crate) async fn new_bucket(&self) -> StoreConfig {
        let name = format!("bucket-{}", self.buckets.fetch_add(1, Ordering::Relaxed));
        let status = self.create_bucket(&name).await.unwrap();
        assert!(status.is_success(), "create {name}: {status}");
        self.config(&name)
    }

    /// Describes a bucket, which does not have to exist.
    pub(crate) fn config(&self, bucket: &str) -> StoreConfig {
        let (url, region) = match self.kind {
            ServerKind::Minio | ServerKind::Garage => (format!("s3://{bucket}"), Some(REGION)),
            ServerKind::Azurite => (format!("az://{AZURE_ACCOUNT}/{bucket}"), None),
            ServerKind::FakeGcs => (format!("gs://{bucket}"), None),
        };
        let options = StoreOptions {
            endpoint: Some(format!("http://{}", self.address)),
            region: region.map(str::to_owned),
            ca_file: None,
            credentials_dir: Some(self.dir.join("credentials")),
        };
        StoreConfig { url, options }
    }

    /// Returns a directory with well-formed credentials that the server does not know.
    pub(crate) async fn wrong_credentials(&self) -> PathBuf {
        let dir = self.dir.join("wrong");
        write_credentials(self.kind, &rand::random(), &dir).await;
        dir
    }

    async fn create_bucket(&self, name: &str) -> anyhow::Result<StatusCode> {
        let request = match self.kind {
            ServerKind::Minio | ServerKind::Garage => {
                let request = Request::new(Method::PUT, format!("/{name}"));
                return Ok(request
                    .send(self.address, &s3_credentials(&self.secret))
                    .await?
                    .0);
            }
            ServerKind::Azurite => self.create_container_request(name)?,
            ServerKind::FakeGcs => {
                http::Request::post(format!("http://{}/storage/v1/b", self.address))
                    .body(json!({ "name": name }).to_string().into())?
            }
        };
        let client = Client::builder(TokioExecutor::new()).build_http();
        Ok(client.request(request).await?.status())
    }

    /// Builds a request that is signed with Azure's Shared Key scheme.
    fn create_container_request(&self, name: &str) -> anyhow::Result<http::Request<Full<Bytes>>> {
        // The method is followed by eleven standard headers, which are all empty here.
        let empty = "\n".repeat(11);
        let path = format!("/{AZURE_ACCOUNT}/{name}");
        let text = format!(
            "PUT\n{empty}x-ms-version:{AZURE_API_VERSION}\n\
             /{AZURE_ACCOUNT}{path}\nrestype:container"
        );
        // This function is a plain HMAC-SHA256.
        let signature = hex::decode(calculate_signature(self.secret, text.as_bytes()))?;
        let authorization = format!("SharedKey {AZURE_ACCOUNT}:{}", BASE64.encode(signature));
        Ok(
            http::Request::put(format!("http://{}{path}?restype=container", self.address))
                .header("x-ms-version", AZURE_API_VERSION)
                .header("authorization", authorization)
                .body(Full::default())?,
        )
    }
}

fn tool(name: &str) -> PathBuf {
    let program = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.tools")).join(name);
    assert!(
        program.is_file(),
        "{name} not found; install it with `make stores-tools`"
    );
    program
}

fn spec(kind: ServerKind, address: SocketAddr, secret: &[u8; 32], dir: &TestDir) -> ProcessSpec {
    let spec = |name| ProcessSpec::new(name, tool(name), "", dir);
    let host = address.ip().to_string();
    let port = address.port().to_string();
    match kind {
        ServerKind::Minio => {
            let variables = [
                format!("MINIO_ROOT_USER={ACCESS_KEY}"),
                format!("MINIO_ROOT_PASSWORD={}", s3_credentials(secret).secret_key),
                "MINIO_BROWSER=off".to_owned(),
                "MINIO_UPDATE=off".to_owned(),
            ];
            spec("minio")
                .args(["server", "--address", &address.to_string()])
                .flags([("--certs-dir", dir.join("certs").display())])
                .args([dir.join("data").display()])
                .through("env", variables)
        }
        ServerKind::Garage => {
            let config = format!(
                "metadata_dir = '{}'\ndata_dir = '{}'\ndb_engine = 'sqlite'\n\
                 replication_factor = 1\nrpc_secret = '{}'\n\
                 rpc_bind_addr = '{host}:{rpc}'\nrpc_public_addr = '{host}:{rpc}'\n\
                 [s3_api]\ns3_region = '{REGION}'\napi_bind_addr = '{address}'\n",
                dir.join("metadata").display(),
                dir.join("data").display(),
                hex::encode(secret),
                rpc = free_port().unwrap(),
            );
            std::fs::write(dir.join("garage.toml"), config).unwrap();
            spec("garage")
                .flags([("--config", dir.join("garage.toml").display())])
                .args(["server"])
        }
        ServerKind::Azurite => spec("azurite-blob")
            .flags([("--blobHost", host), ("--blobPort", port)])
            .args(["--inMemoryPersistence", "--disableTelemetry"])
            .through(
                "env",
                [format!(
                    "AZURITE_ACCOUNTS={AZURE_ACCOUNT}:{}",
                    BASE64.encode(secret)
                )],
            ),
        // The server accepts signed URLs only for its public host.
        ServerKind::FakeGcs => spec("fake-gcs-server")
            .flags([("-host", &host), ("-public-host", &host), ("-port", &port)])
            .flags([("-scheme", "http"), ("-backend", "memory")]),
    }
}

/// Assigns storage to the only node, and creates a user who may create buckets.
async fn configure_garage(dir: &TestDir, secret: &[u8; 32]) {
    let garage = async |arguments: &[&str]| {
        let mut command = Command::new(tool("garage"));
        command
            .arg("--config")
            .arg(dir.join("garage.toml"))
            .args(arguments);
        capture_stdout(&mut command, None).await
    };
    let responds = async || Ok(garage(&["status"]).await.is_ok());
    wait_until("Garage responds", DEADLINE, responds)
        .await
        .unwrap();
    let node = garage(&["node", "id", "--quiet"]).await.unwrap();
    let (node, _) = node.split_once('@').unwrap();
    garage(&["layout", "assign", "--zone", "a", "--capacity", "1G", node])
        .await
        .unwrap();
    garage(&["layout", "apply", "--version", "1"])
        .await
        .unwrap();
    garage(&["key", "import", "--yes", ACCESS_KEY, &hex::encode(secret)])
        .await
        .unwrap();
    garage(&["key", "allow", "--create-bucket", ACCESS_KEY])
        .await
        .unwrap();
}

fn s3_credentials(secret: &[u8; 32]) -> Credentials {
    Credentials {
        access_key: ACCESS_KEY.to_owned(),
        secret_key: hex::encode(secret),
    }
}

/// Writes the files for `--store-credentials`.
async fn write_credentials(kind: ServerKind, secret: &[u8; 32], dir: &Path) {
    std::fs::create_dir_all(dir).unwrap();
    match kind {
        ServerKind::Minio | ServerKind::Garage => s3_credentials(secret).write_files(dir).unwrap(),
        ServerKind::Azurite => {
            std::fs::write(dir.join("accountKey"), BASE64.encode(secret)).unwrap();
        }
        ServerKind::FakeGcs => {
            let mut openssl = Command::new("openssl");
            openssl.args([
                "genpkey",
                "-algorithm",
                "RSA",
                "-pkeyopt",
                "rsa_keygen_bits:2048",
            ]);
            let key = json!({
                "type": "service_account",
                "client_email": "writer@pyramid.iam.gserviceaccount.com",
                "private_key_id": "1",
                "private_key": capture_stdout(&mut openssl, None).await.unwrap(),
            });
            std::fs::write(dir.join("serviceAccountKey"), key.to_string()).unwrap();
        }
    }
}
