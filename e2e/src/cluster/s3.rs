//! The object store of a cluster: a `SeaweedFS` unit in the network of the control plane.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::ensure;
use http::{Method, StatusCode};
use pyramid_storage::object_store::{BucketSettings, S3Store, StoreOptions};
use pyramid_storage::{ObjectKey, ObjectStore};

use crate::cluster::layout::ClusterLayout;
use crate::cluster::unit::{self, ProcessUnit, UnitProgram, shell_quote};
use crate::process::{DEADLINE, wait_until};
use crate::seaweed::signed::Request;
use crate::seaweed::{self, Credentials, REGION};

/// The name of the unit.
pub(super) const UNIT_NAME: &str = "s3";

/// The S3 port, for both Pods and the host.
const PORT: u16 = 8333;

/// The bucket that is created at startup.
pub const BUCKET: &str = "pyramid-test";

/// The URL of the object store for pods.
pub const ENDPOINT: &str = "http://s3.pyramid-test.svc:8333";

/// Writes the configuration files and returns the unit.
pub(super) fn unit(layout: &ClusterLayout) -> anyhow::Result<ProcessUnit> {
    let program = seaweed::program()?.canonicalize()?;
    let dir = layout.path("s3");
    std::fs::create_dir_all(dir.join("data"))?;
    std::fs::write(dir.join("identities.json"), seaweed::identities())?;
    // The server creates sockets with fixed names in /tmp, so it gets a private one. The state
    // directory may be below /tmp and is mounted elsewhere first.
    let word = |path: &std::path::Path| shell_quote(&path.display().to_string());
    let setup = format!(
        "mount -t tmpfs own /run\n\
         mkdir /run/state\n\
         touch /run/weed\n\
         mount --bind {} /run/state\n\
         mount --bind {} /run/weed\n\
         mount -t tmpfs own /tmp\n\
         cd /run/state\n",
        word(&dir),
        word(&program)
    );
    let mut arguments = seaweed::common_arguments();
    arguments.extend([
        format!("-ip={}", layout.primary_family().control_plane()),
        // With this address, Go programs also listen on all IPv6 addresses.
        "-ip.bind=0.0.0.0".to_owned(),
        "-dir=/run/state/data".to_owned(),
        format!("-s3.port={PORT}"),
        "-s3.config=/run/state/identities.json".to_owned(),
    ]);
    Ok(ProcessUnit {
        name: UNIT_NAME.to_owned(),
        network: layout.control_plane_namespace(),
        setup,
        programs: vec![UnitProgram {
            name: "weed",
            program: "/run/weed".into(),
            arguments,
        }],
    })
}

/// The object store of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct S3<'a> {
    pub(super) layout: &'a ClusterLayout,
}

impl S3<'_> {
    /// Kills the server with SIGKILL. Stored objects are kept.
    pub async fn stop(&self) -> anyhow::Result<()> {
        unit::stop(self.layout, UNIT_NAME).await
    }

    /// Starts the server and waits until the bucket accepts writes.
    pub async fn start(&self) -> anyhow::Result<()> {
        let layout = self.layout;
        if !unit::is_running(layout, UNIT_NAME) {
            unit(layout)?.start(layout).await?;
        }
        wait_until("SeaweedFS is ready", DEADLINE, async || {
            Ok(self.probe_write().await)
        })
        .await
    }

    /// Creates the bucket and tests a write. The server knows buckets before its volumes are ready.
    async fn probe_write(&self) -> bool {
        let send = async |method, path: String| {
            let request = Request::new(method, path).body(bytes::Bytes::from_static(b"content"));
            request
                .send(self.address(), &Credentials::admin())
                .await
                .ok()
                .map(|response| response.0)
        };
        let bucket = send(Method::PUT, format!("/{BUCKET}")).await;
        let object = format!("/{BUCKET}/.ready");
        // After a restart, the bucket already exists.
        matches!(bucket, Some(StatusCode::OK | StatusCode::CONFLICT))
            && send(Method::PUT, object.clone()).await == Some(StatusCode::OK)
            && send(Method::DELETE, object).await == Some(StatusCode::NO_CONTENT)
    }

    /// Returns the server's address as seen from the host.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        (self.layout.control_plane_host_address(), PORT).into()
    }

    /// Returns the server's URL for the Pods of this cluster and of a connected one.
    #[must_use]
    pub fn shared_endpoint(&self) -> String {
        let address = SocketAddr::new(self.layout.primary_family().control_plane(), PORT);
        format!("http://{address}")
    }

    /// Opens the bucket from the host.
    pub async fn open(&self) -> anyhow::Result<Arc<dyn ObjectStore>> {
        self.open_bucket(BUCKET).await
    }

    /// Creates another bucket, and opens it from the host.
    pub async fn create_bucket(&self, name: &str) -> anyhow::Result<Arc<dyn ObjectStore>> {
        let request = Request::new(Method::PUT, format!("/{name}"));
        let (status, body) = request.send(self.address(), &Credentials::admin()).await?;
        ensure!(
            status == StatusCode::OK,
            "create bucket {name}: {status} {body:?}"
        );
        self.open_bucket(name).await
    }

    async fn open_bucket(&self, name: &str) -> anyhow::Result<Arc<dyn ObjectStore>> {
        let credentials = self.layout.path("s3-credentials");
        Credentials::admin().write_files(&credentials)?;
        let options = StoreOptions {
            endpoint: Some(format!("http://{}", self.address())),
            region: Some(REGION.to_owned()),
            ca_file: None,
            credentials_dir: Some(credentials),
        };
        Ok(Arc::new(
            S3Store::open(&BucketSettings::s3(name, options)?).await?,
        ))
    }

    /// Returns the sorted keys of all objects that start with `prefix`.
    pub async fn list(&self, prefix: &str) -> anyhow::Result<Vec<ObjectKey>> {
        let store = self.open().await?;
        let mut keys: Vec<ObjectKey> = Vec::new();
        loop {
            let listing = store.list(prefix, keys.last()).await?;
            ensure!(
                !listing.more || !listing.objects.is_empty(),
                "truncated listing has no objects"
            );
            keys.extend(listing.objects.into_iter().map(|object| object.key));
            if !listing.more {
                return Ok(keys);
            }
        }
    }
}
