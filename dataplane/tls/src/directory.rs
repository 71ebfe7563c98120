//! Reads, validates and writes TLS directories.
//!
//! | file | content |
//! | --- | --- |
//! | `tls.key` | the private key in PKCS#8 PEM |
//! | `tls.crt` | the leaf followed by its intermediates, in PEM |
//! | `ca.crt` | the trust bundle in PEM: one root, or several during a rotation |
//!
//! This is the layout of a Kubernetes Secret of type `kubernetes.io/tls`. The three files are read
//! with a size limit and validated together: the key matches the leaf, and the leaf is currently
//! valid, chains to a root in the bundle and has one identity. A reader that races with an update
//! therefore gets an error rather than a mix of old and new files.
//!
//! Updates are atomic and use the same symlinks as the kubelet:
//!
//! ```text
//! tls.key -> ..data/tls.key          the names that readers use never change
//! tls.crt -> ..data/tls.crt
//! ca.crt  -> ..data/ca.crt
//! ..data  -> ..<random>              one rename switches all three files
//! ..<random>/tls.key, tls.crt, ca.crt
//! ```

use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use pyramid_protocol::SpiffeId;
use pyramid_runtime::{Clock, Entropy as _, SystemEntropy, create_directory, sync_directory};
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, RootCertStore};
use sha2::{Digest as _, Sha256};

use crate::files::{self, DIRECTORY_MODE, FileMode};
use crate::leaf::{self, INTERMEDIATES_MAX, Leaf, Timestamp};
use crate::{bundle, verifier};

pub(crate) const KEY_FILE: &str = "tls.key";
pub(crate) const CHAIN_FILE: &str = "tls.crt";
pub(crate) const BUNDLE_FILE: &str = "ca.crt";
/// The symlink to the current version, in directories that are versioned.
const VERSION_LINK: &str = "..data";
/// The number of attempts to read files that change during the read.
const READS_MAX: usize = 10;

/// The reason why a TLS directory is unusable.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file is missing, or the path points to the wrong directory.
    #[error(
        "{} is missing; a TLS directory must contain tls.key, tls.crt and ca.crt",
        .path.display()
    )]
    Missing {
        /// The path of the file.
        path: PathBuf,
    },
    /// A file could not be read. Check its owner and mode, and the disk.
    #[error("{} cannot be read; check its permissions", .path.display())]
    Unreadable {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error, which also reports a file that is too large.
        #[source]
        source: io::Error,
    },
    /// The directory could not be written. Check its owner and mode, and the free space.
    #[error(
        "{} cannot be written; check its permissions and the free disk space",
        .directory.display()
    )]
    Unwritable {
        /// The TLS directory.
        directory: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// The key file is damaged or has an unsupported format.
    #[error(
        "{} is not a PKCS#8 PEM private key; reissue it together with tls.crt",
        .path.display()
    )]
    NotKey {
        /// The path of the file.
        path: PathBuf,
    },
    /// The certificate file is empty or not valid PEM.
    #[error("{} is not a PEM certificate; reissue it together with tls.key", .path.display())]
    NotCertificate {
        /// The path of the file.
        path: PathBuf,
    },
    /// The trust bundle is invalid.
    #[error("{} {source}", .path.display())]
    Bundle {
        /// The path of the file.
        path: PathBuf,
        /// The error from parsing the bundle.
        source: bundle::Error,
    },
    /// The key and the certificate do not match: one is stale, or an update is in progress.
    #[error("{}: tls.key does not match tls.crt; reissue both", .directory.display())]
    KeyMismatch {
        /// The TLS directory.
        directory: PathBuf,
    },
    /// The certificate does not chain to the bundle, so peers with this bundle would reject it too.
    #[error(
        "{}: tls.crt does not chain to a root in ca.crt; get both from the same CA",
        .directory.display()
    )]
    Untrusted {
        /// The TLS directory.
        directory: PathBuf,
        /// The verification error.
        #[source]
        source: rustls::Error,
    },
    /// The certificate has no usable identity.
    #[error("{}: tls.crt cannot be used", .directory.display())]
    Identity {
        /// The TLS directory.
        directory: PathBuf,
        /// The error from parsing the certificate.
        #[source]
        source: leaf::Error,
    },
    /// The certificate has expired.
    #[error("{}: tls.crt expired at {not_after}; renew it", .directory.display())]
    Expired {
        /// The TLS directory.
        directory: PathBuf,
        /// The expiry of the certificate.
        not_after: Timestamp,
    },
    /// The certificate is not valid yet.
    #[error(
        "{}: tls.crt is not valid before {not_before}; wait or check this machine's clock",
        .directory.display()
    )]
    NotYetValid {
        /// The TLS directory.
        directory: PathBuf,
        /// The start of the certificate's validity.
        not_before: Timestamp,
    },
    /// The certificate is not a Writer's server certificate, so clients would reject it.
    #[error(
        "{}: tls.crt of {identity} is not a Writer's server certificate; use the Writer's own TLS \
         directory",
        .directory.display()
    )]
    NotWriter {
        /// The TLS directory.
        directory: PathBuf,
        /// The identity in the certificate.
        identity: SpiffeId,
    },
    /// A reload found another identity. Changing the identity requires a restart.
    #[error(
        "{}: tls.crt is for {found}, but this process runs as {expected}; restart the process to \
         change its identity",
        .directory.display()
    )]
    IdentityChanged {
        /// The TLS directory.
        directory: PathBuf,
        /// The identity in the new certificate.
        found: SpiffeId,
        /// The identity that the process started with.
        expected: SpiffeId,
    },
}

/// A leaf certificate and its private key. The `Debug` output omits the key.
pub struct IssuedCertificate {
    /// The private key in PKCS#8 PEM.
    pub key_pem: String,
    /// The leaf in PEM. The root is distributed in the bundle.
    pub chain_pem: String,
    /// The expiry in milliseconds since the Unix epoch.
    pub not_after_ms: u64,
}

impl fmt::Debug for IssuedCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IssuedCertificate")
            .field("not_after_ms", &self.not_after_ms)
            .finish_non_exhaustive()
    }
}

/// The raw content of the three files. It has no `Debug` implementation because it holds the key.
pub(crate) struct PemFiles {
    key: Vec<u8>,
    chain: Vec<u8>,
    bundle: Vec<u8>,
}

impl PemFiles {
    pub(crate) fn new(key: &[u8], chain: &[u8], bundle: &[u8]) -> Self {
        Self {
            key: key.to_vec(),
            chain: chain.to_vec(),
            bundle: bundle.to_vec(),
        }
    }

    /// Reads the files. They are all from one version if the directory is updated by the kubelet or
    /// by [`write_directory`]. Blocks on file I/O.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Missing`] or [`Error::Unreadable`].
    pub(crate) fn read(directory: &Path) -> Result<Self, Error> {
        // All three names resolve through this symlink. If it is unchanged after the read, the
        // files belong to one version.
        let version = || fs::read_link(directory.join(VERSION_LINK)).ok();
        let mut reads = 0;
        loop {
            let before = version();
            let content = Self::read_once(directory);
            reads += 1;
            if reads == READS_MAX || version() == before {
                return content;
            }
        }
    }

    fn read_once(directory: &Path) -> Result<Self, Error> {
        let read = |name: &str| {
            let path = directory.join(name);
            files::read_text(&path)
                .map(String::into_bytes)
                .map_err(|source| {
                    if source.kind() == io::ErrorKind::NotFound {
                        Error::Missing { path }
                    } else {
                        Error::Unreadable { path, source }
                    }
                })
        };
        Ok(Self {
            key: read(KEY_FILE)?,
            chain: read(CHAIN_FILE)?,
            bundle: read(BUNDLE_FILE)?,
        })
    }

    /// Returns a digest for detecting changes without keeping a copy of the key.
    pub(crate) fn digest(&self) -> [u8; 32] {
        let mut hash = Sha256::new();
        for file in [&self.key, &self.chain, &self.bundle] {
            hash.update(Sha256::digest(file));
        }
        hash.finalize().into()
    }
}

/// The parsed and validated content of a TLS directory.
pub(crate) struct TlsMaterial {
    pub(crate) leaf: Leaf,
    pub(crate) certified_key: Arc<CertifiedKey>,
    pub(crate) clients: Arc<dyn ClientCertVerifier>,
    pub(crate) server_verifier: Arc<dyn ServerCertVerifier>,
    pub(crate) bundle_sha256: [u8; 32],
}

/// The role that a TLS directory must be valid for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TlsRole {
    /// The holder only connects to servers.
    Client,
    /// The holder also serves as a Writer.
    Writer,
}

impl TlsMaterial {
    /// Checks that the files match each other and are currently valid.
    ///
    /// # Errors
    ///
    /// Returns any [`Error`] that is not an I/O error.
    pub(crate) fn check(
        content: &PemFiles,
        purpose: TlsRole,
        directory: &Path,
        clock: &dyn Clock,
    ) -> Result<Self, Error> {
        let path = |name: &str| directory.join(name);
        let directory = directory.to_owned();
        let chain = chain(&content.chain).ok_or_else(|| Error::NotCertificate {
            path: path(CHAIN_FILE),
        })?;
        let (end_entity, intermediates) =
            chain.split_first().ok_or_else(|| Error::NotCertificate {
                path: path(CHAIN_FILE),
            })?;
        let key = PrivateKeyDer::from_pem_slice(&content.key).map_err(|_damaged: pem::Error| {
            Error::NotKey {
                path: path(KEY_FILE),
            }
        })?;
        let roots = bundle::parse(&content.bundle).map_err(|source| Error::Bundle {
            path: path(BUNDLE_FILE),
            source,
        })?;
        let identity = |source| Error::Identity {
            directory: directory.clone(),
            source,
        };
        leaf::check_size(end_entity, intermediates).map_err(identity)?;
        let leaf = leaf::read(end_entity).map_err(identity)?;
        let certified_key = pair(&chain, key).map_err(|error| {
            if matches!(error, rustls::Error::InconsistentKeys(_)) {
                Error::KeyMismatch {
                    directory: directory.clone(),
                }
            } else {
                Error::NotKey {
                    path: path(KEY_FILE),
                }
            }
        })?;
        let bundle_sha256 = bundle::digest_of(&roots);
        let mut store = RootCertStore::empty();
        for root in roots {
            store.add(root).map_err(|_damaged| Error::Bundle {
                path: path(BUNDLE_FILE),
                source: bundle::Error::NotPem,
            })?;
        }
        let (clients, server_verifier) = verifier::of(Arc::new(store));
        let now = verifier::unix_time(clock);
        clients.verify_client_cert(end_entity, intermediates, now).map_err(|source| {
            let is = |wanted: fn(&CertificateError) -> bool| {
                matches!(&source, rustls::Error::InvalidCertificate(error) if wanted(error))
            };
            let directory = directory.clone();
            if is(verifier::is_expired) {
                Error::Expired { directory, not_after: Timestamp { ms: leaf.validity.not_after_ms } }
            } else if is(verifier::is_not_yet_valid) {
                let not_before = Timestamp { ms: leaf.validity.not_before_ms };
                Error::NotYetValid { directory, not_before }
            } else {
                Error::Untrusted { directory, source }
            }
        })?;
        if purpose == TlsRole::Writer && !(leaf.is_for_servers && leaf.identity.is_writer()) {
            return Err(Error::NotWriter {
                directory,
                identity: leaf.identity,
            });
        }
        Ok(Self {
            leaf,
            certified_key: Arc::new(certified_key),
            clients,
            server_verifier,
            bundle_sha256,
        })
    }
}

fn chain(pem: &[u8]) -> Option<Vec<CertificateDer<'static>>> {
    // Parsing one certificate more than allowed is enough to detect a chain that is too long.
    CertificateDer::pem_slice_iter(pem)
        .take(INTERMEDIATES_MAX + 2)
        .collect::<Result<_, _>>()
        .ok()
}

fn pair(
    chain: &[CertificateDer<'static>],
    key: PrivateKeyDer<'static>,
) -> Result<CertifiedKey, rustls::Error> {
    let certified_key = CertifiedKey::from_der(chain.to_vec(), key, &verifier::provider())?;
    certified_key.keys_match()?;
    Ok(certified_key)
}

const NEXT_LINK: &str = "..data_next";
/// The prefix of the entries that readers do not use directly.
const HIDDEN_PREFIX: &str = "..";

/// Writes the key (mode 0600), the chain and the bundle to `directory`, creating it if necessary.
/// The update is atomic for readers and across crashes. Concurrent writers are not supported.
/// Blocks on file I/O.
///
/// # Errors
///
/// Returns any I/O error. The old content stays in place.
pub fn write_directory(
    directory: &Path,
    issued: &IssuedCertificate,
    bundle_pem: &str,
) -> io::Result<()> {
    write(directory, &content(issued, bundle_pem))
}

/// Works like [`write_directory`], but first checks that a client could use the content, which may
/// come from a remote issuer. Returns the identity in the certificate.
///
/// # Errors
///
/// Fails if the content is invalid or cannot be written. The old content stays in place.
pub fn write_checked_directory(
    directory: &Path,
    issued: &IssuedCertificate,
    bundle_pem: &str,
    clock: &dyn Clock,
) -> Result<SpiffeId, Error> {
    write_checked(directory, &content(issued, bundle_pem), clock)
}

/// Replaces the bundle in `directory` and keeps the key and the certificate. Concurrent writers are
/// not supported. Blocks on file I/O.
///
/// # Errors
///
/// Returns [`Error::Untrusted`] if the certificate does not chain to the new bundle, or any other
/// [`Error`]. The old content stays in place.
pub fn replace_bundle(directory: &Path, bundle_pem: &str, clock: &dyn Clock) -> Result<(), Error> {
    let bundle = bundle_pem.as_bytes().to_vec();
    let content = PemFiles {
        bundle,
        ..PemFiles::read(directory)?
    };
    write_checked(directory, &content, clock).map(drop)
}

/// Returns whether the certificate in `directory` is valid under the first root of its bundle alone.
/// Blocks on file I/O.
#[must_use]
pub fn is_from_first_root(directory: &Path, clock: &dyn Clock) -> bool {
    let Ok(mut content) = PemFiles::read(directory) else {
        return false;
    };
    let roots = bundle::parse(&content.bundle).unwrap_or_default();
    let Some(first) = roots.first() else {
        return false;
    };
    content.bundle = bundle::certificate_pem(first).into_bytes();
    TlsMaterial::check(&content, TlsRole::Client, directory, clock).is_ok()
}

fn content(issued: &IssuedCertificate, bundle_pem: &str) -> PemFiles {
    PemFiles::new(
        issued.key_pem.as_bytes(),
        issued.chain_pem.as_bytes(),
        bundle_pem.as_bytes(),
    )
}

fn write_checked(
    directory: &Path,
    content: &PemFiles,
    clock: &dyn Clock,
) -> Result<SpiffeId, Error> {
    let checked = TlsMaterial::check(content, TlsRole::Client, directory, clock)?;
    write(directory, content).map_err(|source| Error::Unwritable {
        directory: directory.to_owned(),
        source,
    })?;
    Ok(checked.leaf.identity)
}

fn write(directory: &Path, content: &PemFiles) -> io::Result<()> {
    create_directory(directory, DIRECTORY_MODE)?;
    let version = format!("{HIDDEN_PREFIX}{:016x}", SystemEntropy.u64());
    let target = directory.join(&version);
    DirBuilder::new().mode(DIRECTORY_MODE).create(&target)?;
    files::write_new(&target.join(KEY_FILE), &content.key, FileMode::Private)?;
    files::write_new(&target.join(CHAIN_FILE), &content.chain, FileMode::Public)?;
    files::write_new(&target.join(BUNDLE_FILE), &content.bundle, FileMode::Public)?;
    sync_directory(&target)?;
    replace_link(directory, NEXT_LINK, Path::new(&version), VERSION_LINK)?;
    for name in [KEY_FILE, CHAIN_FILE, BUNDLE_FILE] {
        let link = PathBuf::from(VERSION_LINK).join(name);
        let is_linked = fs::read_link(directory.join(name)).is_ok_and(|target| target == link);
        if !is_linked {
            replace_link(directory, NEXT_LINK, &link, name)?;
        }
    }
    sync_directory(directory)?;
    remove_old(directory, &version)
}

/// Atomically points the symlink `name` at `target` by renaming `temporary` over it.
fn replace_link(directory: &Path, temporary: &str, target: &Path, name: &str) -> io::Result<()> {
    let temporary = directory.join(temporary);
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    symlink(target, &temporary)?;
    fs::rename(&temporary, directory.join(name))
}

/// Removes all versions but the current one, including those left by a crash.
fn remove_old(directory: &Path, version: &str) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let is_old = name
            .to_str()
            .is_some_and(|name| name.starts_with(HIDDEN_PREFIX) && name != version);
        if is_old && entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}
