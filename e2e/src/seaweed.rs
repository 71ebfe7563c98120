//! A real S3 server: a `SeaweedFS` process with its own loopback ports and directory.
//!
//! The server runs under a small shell that waits for its standard input to close. The server and
//! its directory are therefore removed even if the parent is killed, and all tests of a binary can
//! share one server.
//!
//! The tests rely on this behaviour, observed with version 4.18:
//!
//! - A put is verified against `Content-MD5`, but not against `x-amz-checksum-crc32c` or the signed
//!   payload digest.
//! - A put of the admin user creates a missing bucket, so Writers use another user.
//! - In its first 15 s, the server creates only one volume, and puts that need another one fail.
//! - Conditional puts are atomic.
//! - Acknowledged objects survive a kill. The server does not sync, so they may not survive a power
//!   failure.

pub mod signed;

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use tokio::sync::OnceCell;

use self::signed::Request;
pub use self::signed::{Credentials, REGION};
use crate::process::{DEADLINE, TestDir, free_port, log_tail, wait_until};

/// The supervisor script. `$1` is the server's directory, `$2` lists its ports, and the rest is its
/// command line. The input line `kill` stops the server, and the end of input also removes the
/// directory and the sockets that the server always creates in `/tmp`.
const SUPERVISOR_SCRIPT: &str = r#"
dir=$1 ports=$2
shift 2
"$@" >>"$dir/log" 2>&1 </dev/null &
echo $!
read -r word
kill -9 $!
wait $! 2>/dev/null
[ "$word" = kill ] && exit 0
rm -rf "$dir"
for port in $ports; do rm -f /tmp/seaweedfs-*-"$port".sock; done
exit 0
"#;

#[derive(Clone, Copy, Debug)]
struct SeaweedPorts {
    master: [u16; 2],
    volume: [u16; 2],
    filer: [u16; 2],
    s3: [u16; 2],
    https: u16,
}

impl SeaweedPorts {
    fn allocate() -> anyhow::Result<Self> {
        let pair = || Ok::<_, anyhow::Error>([free_port()?, free_port()?]);
        let master = pair()?;
        let volume = pair()?;
        let filer = pair()?;
        let s3 = pair()?;
        Ok(Self {
            master,
            volume,
            filer,
            s3,
            https: free_port()?,
        })
    }

    fn port_list(&self) -> String {
        let ports = [self.master, self.volume, self.filer, self.s3].concat();
        ports
            .iter()
            .map(u16::to_string)
            .collect::<Vec<_>>()
            .join(" ")
    }
}

/// A running server, which stops when it is dropped or this process exits.
#[derive(Debug)]
pub struct Seaweed {
    dir: PathBuf,
    ports: SeaweedPorts,
    buckets: AtomicU32,
    supervisor: Mutex<Option<SupervisorShell>>,
}

/// The shell that supervises the running server.
#[derive(Debug)]
struct SupervisorShell {
    shell: Child,
    input: ChildStdin,
}

impl Seaweed {
    /// Starts an empty server and waits until it is ready.
    pub async fn start() -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new()
            .prefix("pyramid-s3-")
            .tempdir()?
            .keep();
        std::fs::create_dir(dir.join("data"))?;
        std::fs::write(dir.join("identities.json"), identities())?;
        write_certificates(&dir)?;
        let ports = SeaweedPorts::allocate()?;
        let server = Self {
            dir,
            ports,
            buckets: AtomicU32::new(0),
            supervisor: Mutex::new(None),
        };
        server.restart().await?;
        // Each bucket has its own volumes, so this waits until the server can create more.
        server.wait_until_writable("warm").await?;
        Ok(server)
    }

    /// Returns the server that all tests of this binary share. Tests must not kill it.
    pub async fn shared() -> anyhow::Result<&'static Self> {
        static SHARED_SERVER: OnceCell<Seaweed> = OnceCell::const_new();
        SHARED_SERVER.get_or_try_init(Self::start).await
    }

    /// Restarts the server after [`Self::kill`], with the same directory and ports.
    pub async fn restart(&self) -> anyhow::Result<()> {
        let supervisor = self.spawn()?;
        *self.supervisor.lock() = Some(supervisor);
        self.wait_until_writable("ready").await
    }

    async fn wait_until_writable(&self, bucket: &str) -> anyhow::Result<()> {
        let serving = wait_until("SeaweedFS is ready", DEADLINE, async || {
            Ok(self.create_bucket(bucket).await.is_ok() && self.probe_write(bucket).await)
        });
        serving
            .await
            .with_context(|| log_tail(&self.dir.join("log")))
    }

    /// Tests a write and a read. The server knows buckets before its volumes are ready.
    async fn probe_write(&self, bucket: &str) -> bool {
        let object = |method| Request::new(method, format!("/{bucket}/content"));
        let content = Bytes::from_static(b"content");
        let put = self.send(object(Method::PUT).body(content.clone())).await;
        let got = self.send(object(Method::GET)).await;
        matches!(put, Ok((StatusCode::OK, _))) && got.is_ok_and(|(_, body)| body == content)
    }

    fn spawn(&self) -> anyhow::Result<SupervisorShell> {
        let path = |name: &str| self.dir.join(name).display().to_string();
        let SeaweedPorts {
            master,
            volume,
            filer,
            s3,
            https,
        } = self.ports;
        let mut arguments = common_arguments();
        let mut set = |flag: &str, value: String| arguments.push(format!("-{flag}={value}"));
        set("ip", "127.0.0.1".into());
        set("ip.bind", "127.0.0.1".into());
        set("dir", path("data"));
        for (part, [port, grpc]) in [
            ("master", master),
            ("volume", volume),
            ("filer", filer),
            ("s3", s3),
        ] {
            set(&format!("{part}.port"), port.to_string());
            set(&format!("{part}.port.grpc"), grpc.to_string());
        }
        set("s3.port.https", https.to_string());
        set("s3.cert.file", path("server.crt"));
        set("s3.key.file", path("server.key"));
        set("s3.config", path("identities.json"));
        // By default, puts fail once less than 1% of the disk is free, which may be gigabytes.
        set("volume.minFreeSpace", "100MiB".into());
        let mut shell = Command::new("/bin/sh")
            .args(["-c", SUPERVISOR_SCRIPT, "supervisor"])
            .arg(&self.dir)
            .arg(self.ports.port_list())
            .arg(program()?)
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .context("start /bin/sh")?;
        let input = shell.stdin.take().context("standard input is not piped")?;
        let output = shell
            .stdout
            .take()
            .context("standard output is not piped")?;
        let mut id = String::new();
        BufReader::new(output).read_line(&mut id)?;
        ensure!(
            id.trim().parse::<u32>().is_ok(),
            "expected a process id from the shell, got {id:?}"
        );
        Ok(SupervisorShell { shell, input })
    }

    /// Kills the server with SIGKILL and waits until it has exited. Stored objects are kept.
    pub fn kill(&self) -> anyhow::Result<()> {
        let SupervisorShell {
            mut shell,
            mut input,
        } = self
            .supervisor
            .lock()
            .take()
            .context("SeaweedFS is not running")?;
        input.write_all(b"kill\n")?;
        let status = shell.wait()?;
        ensure!(
            status.success(),
            "the SeaweedFS supervisor failed: {status}"
        );
        Ok(())
    }

    /// Returns the HTTP address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        let [port, _] = self.ports.s3;
        (Ipv4Addr::LOCALHOST, port).into()
    }

    /// Returns the HTTP URL.
    #[must_use]
    pub fn http(&self) -> String {
        format!("http://{}", self.address())
    }

    /// Returns the HTTPS address. The certificate is signed by [`Self::ca`].
    #[must_use]
    pub fn https_address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.ports.https).into()
    }

    /// Returns the HTTPS URL.
    #[must_use]
    pub fn https(&self) -> String {
        format!("https://{}", self.https_address())
    }

    /// Returns the PEM file of the CA that signed the server's certificate.
    #[must_use]
    pub fn ca(&self) -> PathBuf {
        self.dir.join("ca.crt")
    }

    /// Creates a bucket with a unique name.
    pub async fn new_bucket(&self) -> anyhow::Result<String> {
        let bucket = format!("bucket-{}", self.buckets.fetch_add(1, Ordering::Relaxed));
        self.create_bucket(&bucket).await?;
        Ok(bucket)
    }

    /// Creates a bucket, and returns the flags with which a Writer reaches it at `endpoint`. The
    /// credentials are written to `dir`.
    pub async fn new_bucket_flags(
        &self,
        endpoint: String,
        dir: &TestDir,
    ) -> anyhow::Result<[(&'static str, String); 4]> {
        Credentials::writer().write_files(&dir.join("credentials"))?;
        Ok([
            (
                "--object-store",
                format!("s3://{}", self.new_bucket().await?),
            ),
            ("--store-endpoint", endpoint),
            ("--store-region", REGION.to_owned()),
            (
                "--store-credentials",
                dir.join("credentials").display().to_string(),
            ),
        ])
    }

    /// Creates a bucket unless it already exists.
    pub async fn create_bucket(&self, name: &str) -> anyhow::Result<()> {
        let request = Request::new(Method::PUT, format!("/{name}"));
        let (status, body) = self.send(request).await?;
        // After a restart, the bucket already exists.
        ensure!(
            status == StatusCode::OK || status == StatusCode::CONFLICT,
            "create bucket {name}: {status} {}",
            String::from_utf8_lossy(&body)
        );
        Ok(())
    }

    /// Makes a bucket keep the old versions of its objects.
    pub async fn enable_versioning(&self, bucket: &str) -> anyhow::Result<()> {
        let body = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
        let request = Request::new(Method::PUT, format!("/{bucket}?versioning=")).body(body.into());
        let (status, body) = self.send(request).await?;
        ensure!(status.is_success(), "enable versioning: {status} {body:?}");
        Ok(())
    }

    /// Sends a request directly to the server as the admin user.
    pub async fn send(&self, request: Request) -> anyhow::Result<(StatusCode, Bytes)> {
        request.send(self.address(), &Credentials::admin()).await
    }
}

impl Drop for Seaweed {
    fn drop(&mut self) {
        let dir = match self.supervisor.get_mut().take() {
            Some(SupervisorShell { mut shell, input }) => {
                drop(input);
                shell.wait().err().map(|_| &self.dir)
            }
            None => Some(&self.dir),
        };
        if let Some(dir) = dir {
            // Leftovers in the temporary directory are harmless.
            drop(std::fs::remove_dir_all(dir));
        }
    }
}

/// Returns the arguments that the standalone server and the cluster's server have in common.
pub(crate) fn common_arguments() -> Vec<String> {
    let arguments = [
        "server",
        "-filer",
        "-s3",
        // The table catalog would use a fixed port.
        "-s3.port.iceberg=0",
        "-s3.iam=false",
        // Each bucket uses several volumes.
        "-volume.max=2000",
        "-master.volumeSizeLimitMB=64",
        "-master.telemetry=false",
        // The single master can elect itself immediately, also after a restart.
        "-master.electionTimeout=500ms",
        "-master.heartbeatInterval=100ms",
        "-master.resumeState=false",
    ];
    arguments.map(str::to_owned).into()
}

/// Returns the path of the binary that `make tools` installs.
pub(crate) fn program() -> anyhow::Result<PathBuf> {
    let tools = concat!(env!("CARGO_MANIFEST_DIR"), "/../.tools/weed");
    let program = PathBuf::from(tools);
    ensure!(
        File::open(&program).is_ok(),
        "SeaweedFS not found; install it with `make tools`"
    );
    Ok(program)
}

/// Returns the server's user configuration as JSON.
pub(crate) fn identities() -> String {
    let identity = |name: &str, credentials: Credentials, actions: &[&str]| {
        serde_json::json!({
            "name": name,
            "credentials": [
                { "accessKey": credentials.access_key, "secretKey": credentials.secret_key },
            ],
            "actions": actions,
        })
    };
    let identities = [
        identity(
            "admin",
            Credentials::admin(),
            &["Admin", "Read", "List", "Tagging", "Write"],
        ),
        identity("writer", Credentials::writer(), &["Read", "List", "Write"]),
        identity("reader", Credentials::reader(), &["Read", "List"]),
        identity(
            "stranger",
            Credentials::unprivileged(),
            &["Read:another-bucket"],
        ),
    ];
    serde_json::json!({ "identities": identities }).to_string()
}

/// Writes `ca.crt`, `server.crt` and `server.key`.
fn write_certificates(dir: &Path) -> anyhow::Result<()> {
    let ca = KeyPair::generate()?;
    let mut params = CertificateParams::new([])?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
        .distinguished_name
        .push(DnType::CommonName, "object store CA");
    std::fs::write(dir.join("ca.crt"), params.self_signed(&ca)?.pem())?;
    let key = KeyPair::generate()?;
    let server = CertificateParams::new(["127.0.0.1".to_owned(), "localhost".to_owned()])?;
    let server = server.signed_by(&key, &Issuer::new(params, ca))?;
    std::fs::write(dir.join("server.crt"), server.pem())?;
    std::fs::write(dir.join("server.key"), key.serialize_pem())?;
    Ok(())
}

#[cfg(test)]
mod tests;
