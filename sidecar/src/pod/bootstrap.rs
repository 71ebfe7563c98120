//! Polls the mounted files of the ConfigMap `pyramid-bootstrap`.
//!
//! The kubelet replaces all files atomically by switching a symlink. The ConfigMap may appear after
//! the pod has started, so missing files are not fatal. The last valid configuration stays in use
//! until a new one is valid.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use pyramid_protocol::bootstrap::{BOOTSTRAP_KEY, Bootstrap, TRUST_BUNDLE_KEY};
use pyramid_runtime::input;
use pyramid_tls::bundle;
use tokio::sync::watch;
use tokio::time::sleep;

/// The maximum file size. A ConfigMap holds at most 1 MiB.
const FILE_BYTES_MAX: u64 = 2 << 20;
/// The maximum number of attempts if the files change while they are being read.
const READS_MAX: usize = 10;
/// The symlink through which the kubelet publishes the current version.
const VERSION_LINK: &str = "..data";

/// The validated content of the ConfigMap.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BootstrapConfig {
    pub(crate) trust_bundle_pem: String,
    pub(crate) bootstrap: Bootstrap,
}

/// The reason why the configuration could not be loaded. Polling continues.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The ConfigMap does not exist, or the kubelet has not mounted it yet.
    #[error(
        "waiting for the ConfigMap pyramid-bootstrap, which the kubelet mounts within about a \
         minute once the namespace has a Stream or Subscription"
    )]
    Absent,
    #[error("failed to read the bootstrap configuration from {}", .path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    /// The operator may be of an incompatible version.
    #[error("the bootstrap configuration has an unsupported format")]
    Format(#[from] serde_json::Error),
    #[error("the bootstrap configuration has an invalid trust bundle")]
    Bundle(#[from] bundle::Error),
}

/// The current configuration, or a one-line reason why there is none.
pub(crate) type ConfigState = Result<Arc<BootstrapConfig>, String>;

/// Polls the directory forever and publishes changes.
pub(crate) async fn watch(
    directory: PathBuf,
    every: Duration,
    updates: watch::Sender<ConfigState>,
) {
    let mut last_error = String::new();
    loop {
        let path = directory.clone();
        let read = tokio::task::spawn_blocking(move || read(&path))
            .await
            .expect("reading a directory does not panic");
        match read {
            Ok(loaded) => {
                last_error.clear();
                updates.send_if_modified(|updates| {
                    let is_new = updates.as_deref() != Ok(&loaded);
                    if is_new {
                        tracing::info!(
                            writers = loaded.bootstrap.writers.len(),
                            subscriptions = loaded.bootstrap.subscriptions.len(),
                            streams = loaded.bootstrap.streams.len(),
                            "loaded the bootstrap configuration"
                        );
                        *updates = Ok(Arc::new(loaded));
                    }
                    is_new
                });
            }
            Err(error) => {
                let reason = error.to_string();
                if last_error != reason {
                    let error = anyhow::Error::from(error);
                    let directory = directory.display();
                    tracing::warn!("{error:#}; still polling {directory}");
                    last_error.clone_from(&reason);
                }
                updates.send_if_modified(|updates| match updates {
                    Err(before) if *before != reason => {
                        *before = reason;
                        true
                    }
                    Ok(_) | Err(_) => false,
                });
            }
        }
        sleep(every).await;
    }
}

/// Reads both files from the same version of the ConfigMap.
fn read(directory: &Path) -> Result<BootstrapConfig, Error> {
    let version = || fs::read_link(directory.join(VERSION_LINK)).ok();
    let mut reads = 0;
    loop {
        let before = version();
        let loaded = read_once(directory);
        reads += 1;
        if reads == READS_MAX || version() == before {
            return loaded;
        }
    }
}

fn read_once(directory: &Path) -> Result<BootstrapConfig, Error> {
    let trust_bundle_pem = read_file(directory.join(TRUST_BUNDLE_KEY))?;
    let bootstrap = Bootstrap::from_json(&read_file(directory.join(BOOTSTRAP_KEY))?)?;
    bundle::fingerprints(&trust_bundle_pem)?;
    Ok(BootstrapConfig {
        trust_bundle_pem,
        bootstrap,
    })
}

fn read_file(path: PathBuf) -> Result<String, Error> {
    match input::read_file(&path, FILE_BYTES_MAX) {
        Ok(content) => Ok(content),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(Error::Absent),
        Err(source) => Err(Error::Unreadable { path, source }),
    }
}
