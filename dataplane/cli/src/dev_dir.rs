//! The data directory of `pyramid dev`.
//!
//! ```text
//! .gitignore         keeps all of this out of Git
//! dev.lock           locked while `pyramid dev` is running
//! dev.json           the addresses of the running instance, for other commands
//! console.json       the console's port and secret token, which the next start uses again
//! kek                the key file, created on the first start
//! trust-domain tls/  identities and certificates; see `crate::certificates`
//! grants-pending         marks that the dev user still needs access to existing streams
//! object-store       the location of the chunks; see `store`
//! objects/           the default object store
//! lock identity wal/ the Writer's files, if it has a single replica
//! replicas.json      the number of replicas and their ports, if it has several; see `layout`
//! replica-N/         the files of each of those replicas
//! ```

pub(crate) mod layout;
pub(crate) mod store;

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use pyramid_outbox::connection::Source;
use pyramid_runtime::{SystemEntropy, create_directory, sync_directory};
use pyramid_storage::Keks;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use self::layout::ReplicaInfo;
use crate::git_ignore;
use crate::output::shell_quote;

/// The default data directory.
pub(crate) const DATA_DIR: &str = ".pyramid";

/// The id of the key that is created on the first start.
const KEK_ID: &str = "dev-1";

const LOCK_FILE: &str = "dev.lock";
/// The Writer's identity file. If it exists, the directory may contain streams.
pub(crate) const IDENTITY_FILE: &str = "identity";
pub(crate) const GRANTS_PENDING_FILE: &str = "grants-pending";
pub(crate) const CONSOLE_FILE: &str = "console.json";
/// How long to wait for the lock. The OS releases the lock of a killed process with a short delay,
/// and other commands hold it briefly to check whether an instance is running.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A dev directory contains at least one of these, however early its first start crashed.
const MARKER_FILES: [&str; 3] = [LOCK_FILE, IDENTITY_FILE, "kek"];
/// What Git must ignore in a directory that Pyramid has not created.
const OWN_PATTERNS: [&str; 19] = [
    "/dev.lock",
    "/dev.json",
    "/console.json",
    "/console.new",
    "/kek",
    "/kek.new*",
    "/trust-domain",
    "/tls/",
    "/grants-pending",
    "/upgraded",
    "/object-store",
    "/objects/",
    "/lock",
    "/identity",
    "/fence",
    "/wal/",
    "/checkpoint/",
    "/replicas.json",
    "/replica-[0-9]/",
];
/// An entry that the file system creates in an otherwise empty mount point.
const LOST_AND_FOUND: &str = "lost+found";
/// The only file of a Writer that has run without being bootstrapped.
const WRITER_LOCK_FILE: &str = "lock";
/// The maximum number of unrelated files that an error message lists.
const LISTED_FILES_MAX: usize = 3;

/// A data directory that this process has locked.
#[derive(Debug)]
pub(crate) struct DevDir {
    pub(crate) path: PathBuf,
    pub(crate) kek_file: PathBuf,
    pub(crate) objects: PathBuf,
    /// A marker file that exists while the dev user may lack access to existing streams, because
    /// the directory was recovered or has lost its trust domain.
    pub(crate) grants_pending: PathBuf,
    /// Whether this process has created the key file.
    is_key_new: bool,
    /// The OS releases the lock when the process exits, even after a crash.
    _lock: File,
}

impl DevDir {
    /// Locks the directory and creates missing files. Fails if it is in use, contains unrelated
    /// files, or has data whose key or log is missing.
    pub(crate) async fn open(path: &Path) -> anyhow::Result<Self> {
        let LockedDir { path, lock } = lock(path).await?;
        // Remove the file of a killed process, so that no command uses it during startup.
        DevInfo::remove(&path);
        let objects = path.join("objects");
        ensure_log_exists(&path, &objects)?;
        let kek_file = kek_file(&path);
        let is_key_new = !kek_file.exists();
        create_key(&path, &kek_file)?;
        create_directory(&objects, 0o700)
            .with_context(|| format!("directory {}", path.display()))?;
        let grants_pending = path.join(GRANTS_PENDING_FILE);
        Ok(Self {
            path,
            kek_file,
            objects,
            grants_pending,
            is_key_new,
            _lock: lock,
        })
    }

    /// Removes a key that this process has created and not used, because `pyramid recover` would
    /// refuse to replace it. Errors are ignored, because that refusal says what to do.
    pub(crate) fn discard_unused_key(&self) {
        if self.is_key_new && !has_log(&self.path) {
            drop(fs::remove_file(&self.kek_file));
        }
    }
}

/// A locked data directory whose contents have not been checked.
#[derive(Debug)]
pub(crate) struct LockedDir {
    pub(crate) path: PathBuf,
    /// The OS releases the lock when the process exits, even after a crash.
    lock: File,
}

/// Creates the directory if needed and locks it. Fails if it is in use or contains unrelated files.
pub(crate) async fn lock(path: &Path) -> anyhow::Result<LockedDir> {
    let at = || format!("directory {}", path.display());
    if path.is_file() {
        bail!("{} is not a directory", at());
    }
    if path.exists() {
        ensure_no_other_files(&path.canonicalize().with_context(at)?)?;
    }
    let own_patterns: &[&str] = if path.ends_with(DATA_DIR) {
        &[git_ignore::EVERYTHING]
    } else {
        &OWN_PATTERNS
    };
    // The WAL stores records unencrypted, so other users must not be able to read it.
    git_ignore::create_directory(path, 0o700, own_patterns).with_context(at)?;
    let path = path.canonicalize().with_context(at)?;
    let lock = path.join(LOCK_FILE);
    let lock = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&lock)
        .with_context(|| format!("open {}", lock.display()))?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match lock.try_lock() {
            Ok(()) => return Ok(LockedDir { path, lock }),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                sleep(LOCK_RETRY_INTERVAL).await;
            }
            Err(TryLockError::WouldBlock) => bail!(in_use_message(&path)),
            Err(TryLockError::Error(error)) => return Err(error).with_context(at),
        }
    }
}

/// Returns whether `pyramid dev` is running in the directory.
pub(crate) fn is_locked(path: &Path) -> anyhow::Result<bool> {
    let path = path.join(LOCK_FILE);
    let at = || format!("open {}", path.display());
    let lock = match File::open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        opened => opened.with_context(at)?,
    };
    // Take a shared lock, so that concurrent commands do not mistake each other for `pyramid dev`.
    match lock.try_lock_shared() {
        Ok(()) => Ok(false),
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(error)) => Err(error).with_context(at),
    }
}

/// Returns whether `pyramid dev` has ever run in the directory.
pub(crate) fn is_dev_dir(path: &Path) -> bool {
    path.join(LOCK_FILE).exists()
}

/// Returns the path of the key file.
pub(crate) fn kek_file(path: &Path) -> PathBuf {
    path.join("kek")
}

/// Returns whether any replica in the directory has a log, so that streams may exist.
pub(crate) fn has_log(path: &Path) -> bool {
    path.join(IDENTITY_FILE).exists() || layout::any_has_log(path)
}

/// Refuses to use a directory that contains unrelated files.
fn ensure_no_other_files(path: &Path) -> anyhow::Result<()> {
    if MARKER_FILES.iter().any(|name| path.join(name).exists()) {
        return Ok(());
    }
    let entries = fs::read_dir(path).with_context(|| format!("list {}", path.display()))?;
    let mut names = Vec::new();
    for entry in entries {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if ![LOST_AND_FOUND, WRITER_LOCK_FILE, git_ignore::FILE_NAME].contains(&name.as_str()) {
            names.push(name);
        }
    }
    if names.is_empty() {
        return Ok(());
    }
    names.sort();
    let more = if names.len() > LISTED_FILES_MAX {
        ", …"
    } else {
        ""
    };
    names.truncate(LISTED_FILES_MAX);
    bail!(
        "directory {} contains unrelated files ({}{more}); choose an empty or new directory",
        path.display(),
        names.join(", ")
    )
}

fn in_use_message(path: &Path) -> String {
    let by = match DevInfo::read(path) {
        Ok(Some(running)) => format!("process {} at {}", running.pid, running.writer),
        // The other process is starting or stopping.
        Ok(None) | Err(_) => "another process".to_owned(),
    };
    format!(
        "data directory {} is in use by {by}; stop that process, or choose another --data-dir",
        path.display()
    )
}

/// Fails if chunks exist without their log. Starting a new cluster would look like data loss.
fn ensure_log_exists(path: &Path, objects: &Path) -> anyhow::Result<()> {
    let Ok(mut entries) = fs::read_dir(objects) else {
        return Ok(());
    };
    let holds_cluster =
        |entry: io::Result<fs::DirEntry>| entry.is_ok_and(|entry| entry.path().join("o").exists());
    if has_log(path) || !entries.any(holds_cluster) {
        return Ok(());
    }
    bail!(
        "the log in {0} is missing, but {1} contains chunks from that log; restore the log, \
         recover the shipped records with `pyramid recover --data-dir {2}`, or choose another \
         --data-dir",
        path.display(),
        objects.display(),
        shell_quote(&path.display().to_string())
    )
}

/// Creates the key file of a new directory. A missing key is an error if data exists, because a new
/// key could not decrypt it.
fn create_key(path: &Path, kek_file: &Path) -> anyhow::Result<()> {
    if kek_file.exists() {
        return Ok(());
    }
    if has_log(path) {
        bail!(
            "key file {} is missing, and the stored chunks cannot be decrypted without it; \
             restore it, or choose another --data-dir",
            kek_file.display()
        );
    }
    let key = Keks::generate(KEK_ID, &SystemEntropy);
    write(kek_file, key.as_bytes()).with_context(|| format!("write {}", kek_file.display()))
}

/// The maximum length of a chain of symbolic links, as on Linux.
const LINKS_MAX: usize = 40;

/// Returns the path that a rename must replace to change the file at `path`. Renaming over a
/// symbolic link would leave its target unchanged. The target need not exist.
pub(crate) fn follow_links(path: &Path) -> io::Result<PathBuf> {
    let mut path = path.to_owned();
    for _ in 0..=LINKS_MAX {
        if !path.is_symlink() {
            return Ok(path);
        }
        let target = fs::read_link(&path)?;
        path.pop();
        path.push(target);
    }
    Err(io::Error::other("too many levels of symbolic links"))
}

/// Atomically writes a file that only its owner can read. It follows symbolic links.
pub(crate) fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    // Outside the data directory, a file that ends in `.new` may belong to the user.
    let extension = if path.is_symlink() {
        "pyramid-new"
    } else {
        "new"
    };
    let path = &follow_links(path)?;
    let temporary_path = path.with_extension(extension);
    // A leftover temporary file could have different permissions.
    match fs::remove_file(&temporary_path) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&temporary_path)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(&temporary_path, path)?;
    path.parent().map_or(Ok(()), sync_directory)
}

/// The contents of `dev.json`, through which other commands discover a running `pyramid dev`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DevInfo {
    pub(crate) pid: u32,
    /// The cluster id as 32 hexadecimal digits.
    pub(crate) cluster_id: String,
    /// The address of the `Writer` service.
    pub(crate) writer: SocketAddr,
    /// The address of the `Admin` service.
    pub(crate) admin: SocketAddr,
    /// All replicas, if there are several. `writer`, `admin` and `ops` belong to the first one.
    pub(crate) replicas: Vec<ReplicaInfo>,
    /// The address of the pusher's `Local` service.
    pub(crate) local: SocketAddr,
    /// The address for Kafka producers, with `--kafka`.
    pub(crate) kafka: Option<SocketAddr>,
    /// The address of the Writer's health checks and metrics.
    pub(crate) ops: Option<SocketAddr>,
    /// The address of the pusher's health checks and metrics.
    pub(crate) pusher_ops: Option<SocketAddr>,
    /// The certificate directory, with `user` for streams and `operator` for the `Admin` service.
    pub(crate) tls: PathBuf,
    /// The object store, formatted for display.
    pub(crate) object_store: String,
    /// The path of the object store, if it is a local directory.
    pub(crate) objects: Option<PathBuf>,
    /// Additional CA certificates for the object store.
    pub(crate) object_store_ca: Option<PathBuf>,
    /// Whether the object store is reached without TLS.
    pub(crate) object_store_http: bool,
    /// The key file that decrypts the objects.
    pub(crate) kek_file: PathBuf,
    /// The outboxes, for `pyramid outbox review`. Their URLs can have a password.
    #[serde(default)]
    pub(crate) outboxes: Vec<(Vec<String>, Source)>,
}

impl DevInfo {
    pub(crate) fn path(data_dir: &Path) -> PathBuf {
        data_dir.join("dev.json")
    }

    /// Reads the file, or returns `None` if it is missing. Its process may have been killed since.
    pub(crate) fn read(data_dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = Self::path(data_dir);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("read {}", path.display()))?,
        };
        let running = serde_json::from_slice(&bytes).with_context(|| {
            format!(
                "{} is not a valid `pyramid dev` state file; remove it",
                path.display()
            )
        })?;
        Ok(Some(running))
    }

    /// Returns the addresses of the `Writer` service and of the `Admin` service of all replicas.
    pub(crate) fn addresses(&self) -> (Vec<String>, Vec<String>) {
        addresses(self.writer, self.admin, &self.replicas)
    }

    pub(crate) fn write(&self, data_dir: &Path) -> anyhow::Result<()> {
        let path = Self::path(data_dir);
        let mut json = serde_json::to_vec_pretty(self)?;
        json.push(b'\n');
        write(&path, &json).with_context(|| format!("write {}", path.display()))
    }

    /// Removes the file. Errors are ignored, because readers check the lock before trusting it.
    pub(crate) fn remove(data_dir: &Path) {
        drop(fs::remove_file(Self::path(data_dir)));
    }
}

/// Returns the `Writer` and `Admin` addresses of the replicas, or the given ones if there are none.
pub(crate) fn addresses(
    writer: SocketAddr,
    admin: SocketAddr,
    replicas: &[ReplicaInfo],
) -> (Vec<String>, Vec<String>) {
    if replicas.is_empty() {
        return (vec![writer.to_string()], vec![admin.to_string()]);
    }
    replicas
        .iter()
        .map(|replica| (replica.writer.to_string(), replica.admin.to_string()))
        .unzip()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[tokio::test]
    async fn key_is_created_once_with_private_permissions() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path().join("a/b");
        let dir = DevDir::open(&path).await.unwrap();
        let key = fs::read(&dir.kek_file).unwrap();
        assert_eq!(
            fs::metadata(&dir.kek_file).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o700
        );
        assert_eq!(
            Keks::load(&dir.kek_file).unwrap().ids().collect::<Vec<_>>(),
            [KEK_ID]
        );
        drop(dir);
        let dir = DevDir::open(&path).await.unwrap();
        assert_eq!(fs::read(&dir.kek_file).unwrap(), key);
    }

    #[tokio::test(start_paused = true)]
    async fn directory_is_locked_by_one_process_at_a_time() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = DevDir::open(temporary.path()).await.unwrap();
        let error = DevDir::open(temporary.path())
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains("is in use by another process"), "{error}");
        drop(dir);
        DevDir::open(temporary.path()).await.unwrap();
    }

    #[tokio::test]
    async fn volume_of_a_writer_without_data_counts_as_empty() {
        let temporary = tempfile::tempdir().unwrap();
        fs::write(temporary.path().join(WRITER_LOCK_FILE), "").unwrap();
        lock(temporary.path()).await.unwrap();
    }

    #[tokio::test]
    async fn key_of_an_earlier_start_is_not_discarded() {
        let temporary = tempfile::tempdir().unwrap();
        let kek_file = DevDir::open(temporary.path()).await.unwrap().kek_file;
        DevDir::open(temporary.path())
            .await
            .unwrap()
            .discard_unused_key();
        assert!(kek_file.exists());
    }

    #[tokio::test]
    async fn lost_key_is_not_replaced() {
        let temporary = tempfile::tempdir().unwrap();
        let kek_file = DevDir::open(temporary.path()).await.unwrap().kek_file;
        fs::remove_file(&kek_file).unwrap();
        // Without data, the old key is not needed.
        drop(DevDir::open(temporary.path()).await.unwrap());
        fs::write(temporary.path().join("identity"), "").unwrap();
        drop(DevDir::open(temporary.path()).await.unwrap());
        fs::remove_file(&kek_file).unwrap();
        let error = DevDir::open(temporary.path())
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains("is missing"), "{error}");
        assert!(!kek_file.exists());
    }

    #[tokio::test]
    async fn chunks_without_their_log_prevent_startup() {
        let temporary = tempfile::tempdir().unwrap();
        let objects = DevDir::open(temporary.path()).await.unwrap().objects;
        fs::create_dir(objects.join("a")).unwrap();
        drop(DevDir::open(temporary.path()).await.unwrap());
        fs::create_dir(objects.join("a/o")).unwrap();
        let error = DevDir::open(temporary.path())
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains("contains chunks from that log"), "{error}");
        fs::write(temporary.path().join("identity"), "").unwrap();
        drop(DevDir::open(temporary.path()).await.unwrap());
    }

    #[test]
    fn leftover_temporary_file_is_replaced() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path().join("kek");
        fs::write(temporary.path().join("kek.new"), "half").unwrap();
        write(&path, b"whole").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"whole");
        assert!(!temporary.path().join("kek.new").exists());
    }

    #[test]
    fn write_follows_a_link_even_to_a_missing_file() {
        let temporary = tempfile::tempdir().unwrap();
        let [link, target, circle] =
            ["link", "target", "circle"].map(|it| temporary.path().join(it));
        symlink("target", &link).unwrap();
        for content in [b"created", b"changed"] {
            write(&link, content).unwrap();
            assert!(link.is_symlink());
            assert_eq!(fs::read(&target).unwrap(), content);
        }
        symlink("circle", &circle).unwrap();
        write(&circle, b"").unwrap_err();
    }
}
