//! An object store in a local directory, for `pyramid dev`, tests and mounted volumes.
//!
//! ```text
//! <root>/<key>                    one file for each object; slashes of the key are directories
//! <root>/.pyramid-store/new/      files that are being written, each locked by its put
//! <root>/.pyramid-store/compare   locked while a put compares versions
//! ```
//!
//! A put writes a temporary file in `.pyramid-store/new`, syncs it, moves it into place and syncs
//! the directories. If the object must not exist, the move is a hard link, so the file system picks
//! a single winner. After a crash the object is either complete or absent. Every `open` and every
//! listing removes the temporary files of killed puts, because an erasure takes a listing as proof
//! that no other copy is left.
//!
//! A store that is opened for reading writes nothing, so it works on a read-only volume.

use std::{
    fs::{self, File, TryLockError},
    io::{self, ErrorKind, Read, Seek, SeekFrom, Write},
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use pyramid_protocol::checksum::{crc32c, crc32c_append};
use pyramid_runtime::{Entropy as _, SystemEntropy, create_directory, sync_directory};
use tokio::sync::Semaphore;

use super::api::{
    Condition, Error, LISTING_LEN_MAX, ListedObject, Listing, Object, ObjectKey, ObjectStore,
    Version,
};
use crate::file_url;

/// The maximum number of concurrent file system calls. A call that hangs, for example on an
/// unreachable network mount, occupies its thread. The limit keeps most of the runtime's 64
/// blocking threads available.
const CONCURRENT_CALLS_MAX: usize = 16;

/// The maximum number of these calls that are puts, so that reads never wait for a queue of uploads.
const CONCURRENT_PUTS_MAX: usize = CONCURRENT_CALLS_MAX / 2;

/// The maximum number of bytes that a put writes between two syncs. In measurements, pieces of
/// 1 MiB raised the p99 of appends on the same disk by half.
const PIECE_BYTES: usize = 256 << 10;

/// The number of bytes at the start of an object that its version covers with a cryptographic hash.
const VERSION_HASHED_BYTES: usize = 64 << 10;

/// An object store that keeps each object in a file under one directory.
#[derive(Clone, Debug)]
pub struct DirectoryStore {
    root: Arc<RootDir>,
    calls: Arc<Semaphore>,
    puts: Arc<Semaphore>,
}

impl DirectoryStore {
    /// Opens the store at `root`, creating the directory if needed.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Refused`] if the directory cannot be created or used.
    pub async fn open(root: impl Into<PathBuf>) -> Result<Self, Error> {
        let root = root.into();
        let key = root.display().to_string();
        let root = blocking("open", &key, move || RootDir::open(&root)).await?;
        Ok(Self::new(root))
    }

    /// Opens an existing store at `root` without modifying the directory. The caller must not put
    /// or delete.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Refused`] if the directory is missing or unreadable.
    pub async fn open_to_read(root: impl Into<PathBuf>) -> Result<Self, Error> {
        let root = root.into();
        let key = root.display().to_string();
        let root = blocking("open", &key, move || RootDir::open_to_read(&root)).await?;
        Ok(Self::new(root))
    }

    fn new(root: RootDir) -> Self {
        Self {
            root: Arc::new(root),
            calls: Arc::new(Semaphore::new(CONCURRENT_CALLS_MAX)),
            puts: Arc::new(Semaphore::new(CONCURRENT_PUTS_MAX)),
        }
    }

    /// Returns the canonical path of the directory. A [`crate::Fetcher`] needs it to read this
    /// store's URLs.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root.path
    }

    async fn call<T: Send + 'static>(
        &self,
        action: &'static str,
        key: &str,
        work: impl FnOnce(&RootDir) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        // The semaphore is never closed.
        let permit = Arc::clone(&self.calls).acquire_owned().await;
        let root = Arc::clone(&self.root);
        blocking(action, key, move || {
            // Hold the permit until the thread finishes, even if the caller is cancelled.
            let _permit = permit;
            work(&root)
        })
        .await
    }
}

/// Runs file system calls on a blocking thread.
async fn blocking<T: Send + 'static>(
    action: &'static str,
    key: &str,
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    // The task is cancelled only when the runtime shuts down.
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or_else(|error| Err(Error::unavailable(action, key, error)))
}

#[async_trait]
impl ObjectStore for DirectoryStore {
    async fn put(
        &self,
        key: &ObjectKey,
        bytes: Bytes,
        condition: Condition,
    ) -> Result<Version, Error> {
        // The semaphore is never closed.
        let _permit = self.puts.acquire().await;
        let owned = key.clone();
        self.call("put", key.as_str(), move |root| {
            root.put(&owned, &bytes, &condition)
        })
        .await
    }

    async fn get(&self, key: &ObjectKey, range: Range<u64>) -> Result<Object, Error> {
        let owned = key.clone();
        self.call("get", key.as_str(), move |root| root.get(&owned, &range))
            .await
    }

    async fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> Result<Listing, Error> {
        let owned = prefix.to_owned();
        let after = after.cloned();
        self.call("list", prefix, move |root| {
            root.list(&owned, after.as_ref())
        })
        .await
    }

    async fn delete(&self, key: &ObjectKey) -> Result<(), Error> {
        let owned = key.clone();
        self.call("delete", key.as_str(), move |root| root.delete(&owned))
            .await
    }

    async fn locate(
        &self,
        key: &ObjectKey,
        range: Range<u64>,
        _lifetime: Duration,
    ) -> Result<String, Error> {
        Ok(file_url::write(&self.root.file(key), &range))
    }
}

/// The store's metadata directory. Key segments never start with a dot, so it cannot collide with
/// an object. `pyramid dev` may keep its data next to it under a different name.
const METADATA_DIR: &str = ".pyramid-store";

/// The root directory of a store. All methods block.
#[derive(Debug)]
struct RootDir {
    path: PathBuf,
    is_read_only: bool,
    /// Whether [`METADATA_DIR`] existed when the store was opened. A copy of a bucket does not have
    /// it.
    has_metadata_dir: bool,
}

impl RootDir {
    fn open(path: &Path) -> Result<Self, Error> {
        let failed =
            |source: io::Error| Error::refused("open", &path.display().to_string(), source);
        create_directory(path, 0o777).map_err(failed)?;
        let path = path.canonicalize().map_err(failed)?;
        let own = path.join(METADATA_DIR);
        let new = own.join("new");
        fs::create_dir_all(&new).map_err(failed)?;
        for dir in [&new, &own, &path] {
            sync_directory(dir).map_err(failed)?;
        }
        let root = Self {
            path,
            is_read_only: false,
            has_metadata_dir: true,
        };
        root.remove_leftovers().map_err(failed)?;
        Ok(root)
    }

    fn open_to_read(path: &Path) -> Result<Self, Error> {
        let failed =
            |source: io::Error| Error::refused("open", &path.display().to_string(), source);
        let path = path.canonicalize().map_err(failed)?;
        drop(fs::read_dir(&path).map_err(failed)?);
        let has_metadata_dir = path.join(METADATA_DIR).is_dir();
        Ok(Self {
            path,
            is_read_only: true,
            has_metadata_dir,
        })
    }

    /// Returns the path of an object's file.
    fn file(&self, key: &ObjectKey) -> PathBuf {
        self.path.join(key.as_str())
    }

    fn put(&self, key: &ObjectKey, bytes: &[u8], condition: &Condition) -> Result<Version, Error> {
        self.check_mounted("put", key.as_str())?;
        let failed = |source| io_error("put", key.as_str(), &source);
        let (written, mut file) = self.new_file().map_err(failed)?;
        let moved = write_synced(&mut file, bytes)
            .map_err(failed)
            .and_then(|checksum| {
                self.move_into_place(&written, key, condition)?;
                Ok(version_with_checksum(bytes, checksum))
            });
        if moved.is_err() {
            // If this fails, the next listing removes the file.
            let _ignored = fs::remove_file(&written);
        }
        moved
    }

    fn move_into_place(
        &self,
        written: &Path,
        key: &ObjectKey,
        condition: &Condition,
    ) -> Result<(), Error> {
        let failed = |source| io_error("put", key.as_str(), &source);
        let path = self.file(key);
        let dir = path.parent().unwrap_or(&self.path);
        fs::create_dir_all(dir).map_err(failed)?;
        match condition {
            Condition::None => fs::rename(written, &path).map_err(failed)?,
            Condition::Absent => {
                // Unlike a rename, a hard link fails if the target exists.
                fs::hard_link(written, &path).map_err(|source| {
                    if source.kind() == ErrorKind::AlreadyExists {
                        Error::ConditionFailed {
                            key: key.to_string(),
                        }
                    } else {
                        failed(source)
                    }
                })?;
                fs::remove_file(written).map_err(failed)?;
            }
            Condition::Unchanged(expected) => {
                let lock = File::create(self.path.join(METADATA_DIR).join("compare"));
                let lock = lock.map_err(failed)?;
                lock.lock().map_err(failed)?;
                let found = match fs::read(&path) {
                    Ok(bytes) => Some(version(&bytes)),
                    Err(source) if source.kind() == ErrorKind::NotFound => None,
                    Err(source) => return Err(failed(source)),
                };
                if found.as_ref() != Some(expected) {
                    return Err(Error::ConditionFailed {
                        key: key.to_string(),
                    });
                }
                fs::rename(written, &path).map_err(failed)?;
            }
        }
        // Sync up to the root, because a concurrent put may have created a directory without
        // syncing it yet.
        for dir in dir
            .ancestors()
            .take_while(|dir| dir.starts_with(&self.path))
        {
            sync_directory(dir).map_err(failed)?;
        }
        Ok(())
    }

    fn get(&self, key: &ObjectKey, range: &Range<u64>) -> Result<Object, Error> {
        let mut file = match File::open(self.file(key)) {
            Ok(file) => file,
            Err(source) if is_absent(&source) => {
                self.check_mounted("get", key.as_str())?;
                return Err(Error::NotFound {
                    key: key.to_string(),
                });
            }
            Err(source) => return Err(io_error("get", key.as_str(), &source)),
        };
        let failed = |source| io_error("get", key.as_str(), &source);
        let metadata = file.metadata().map_err(failed)?;
        if !metadata.is_file() {
            return Err(Error::NotFound {
                key: key.to_string(),
            });
        }
        let start = range.start.min(metadata.len());
        let end = range.end.min(metadata.len());
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(start)).map_err(failed)?;
        Read::by_ref(&mut file)
            .take(end.saturating_sub(start))
            .read_to_end(&mut bytes)
            .map_err(failed)?;
        let is_whole = start == 0 && end == metadata.len();
        Ok(Object {
            version: is_whole.then(|| version(&bytes)),
            bytes: Bytes::from(bytes),
            total_len: metadata.len(),
        })
    }

    fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> Result<Listing, Error> {
        self.check_mounted("list", prefix)?;
        if !self.is_read_only {
            self.remove_leftovers()
                .map_err(|source| io_error("clean", METADATA_DIR, &source))?;
        }
        let filter = KeyFilter {
            prefix,
            after: after.map(ObjectKey::as_str),
        };
        let mut listing = Listing::default();
        collect(&self.path, "", &filter, &mut listing)
            .map_err(|source| io_error("list", prefix, &source))?;
        Ok(listing)
    }

    fn delete(&self, key: &ObjectKey) -> Result<(), Error> {
        let path = self.file(key);
        match fs::remove_file(&path) {
            Ok(()) => {
                let dir = path.parent().unwrap_or(&self.path);
                sync_directory(dir).map_err(|source| io_error("delete", key.as_str(), &source))
            }
            Err(source) if is_absent(&source) => self.check_mounted("delete", key.as_str()),
            Err(source) => Err(io_error("delete", key.as_str(), &source)),
        }
    }

    /// Fails if the volume has been unmounted. An empty mount point must not be mistaken for an
    /// empty store.
    fn check_mounted(&self, action: &'static str, key: &str) -> Result<(), Error> {
        if !self.has_metadata_dir || self.path.join(METADATA_DIR).is_dir() {
            return Ok(());
        }
        Err(Error::Refused {
            action,
            key: key.to_owned(),
            reason: format!(
                "the directory {} no longer contains the object store; mount its volume, or \
                 restart to create a new store",
                self.path.display()
            ),
            response: None,
        })
    }

    /// Creates and locks a temporary file. Its name is random, so no later file gets it.
    fn new_file(&self) -> io::Result<(PathBuf, File)> {
        loop {
            let name = format!("{:016x}", SystemEntropy.u64());
            let path = self.path.join(METADATA_DIR).join("new").join(name);
            let file = File::create_new(&path)?;
            match file.try_lock() {
                Ok(()) if path.try_exists()? => return Ok((path, file)),
                // A listing took it for a leftover before it was locked.
                Ok(()) | Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(source)) => return Err(source),
            }
        }
    }

    /// Durably removes the temporary files that no put has locked.
    fn remove_leftovers(&self) -> io::Result<()> {
        let new = self.path.join(METADATA_DIR).join("new");
        for entry in fs::read_dir(&new)? {
            let entry = entry?;
            // NFS keeps a removed file under such a name until it is closed.
            if entry.file_name().as_encoded_bytes().starts_with(b".") {
                continue;
            }
            let path = entry.path();
            let removed = File::open(&path).and_then(|file| match file.try_lock_shared() {
                Ok(()) => fs::remove_file(&path).and_then(|()| sync_directory(&new)),
                Err(TryLockError::WouldBlock) => Ok(()),
                Err(TryLockError::Error(source)) => Err(source),
            });
            match removed {
                // Its put has finished, or another listing has removed it.
                Err(source) if is_absent(&source) => {}
                removed => removed?,
            }
        }
        Ok(())
    }
}

/// Classifies an I/O error as an object store error.
fn io_error(action: &'static str, key: &str, source: &io::Error) -> Error {
    let key = key.to_owned();
    let reason = source.to_string();
    if matches!(
        source.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded
    ) {
        return Error::StorageFull { action, key };
    }
    let is_permanent = matches!(
        source.kind(),
        ErrorKind::PermissionDenied
            | ErrorKind::ReadOnlyFilesystem
            | ErrorKind::NotADirectory
            | ErrorKind::IsADirectory
            | ErrorKind::InvalidFilename
    );
    if is_permanent {
        Error::Refused {
            action,
            key,
            reason,
            response: None,
        }
    } else {
        Error::Unavailable {
            action,
            key,
            reason,
            wait: None,
        }
    }
}

/// Returns whether the file does not exist, including when one of its parents is a regular file.
fn is_absent(source: &io::Error) -> bool {
    matches!(
        source.kind(),
        ErrorKind::NotFound | ErrorKind::NotADirectory
    )
}

/// Computes an object's version from its content, because timestamps and inodes can repeat when a
/// file is replaced twice in quick succession. The hash is never stored.
///
/// Only small objects are ever replaced, so a checksum is enough for the rest of a large one.
fn version(bytes: &[u8]) -> Version {
    version_with_checksum(bytes, crc32c(bytes))
}

/// Works like [`version`], given the CRC-32C of `bytes`.
fn version_with_checksum(bytes: &[u8], checksum: u32) -> Version {
    let hash = blake3::hash(bytes.get(..VERSION_HASHED_BYTES).unwrap_or(bytes));
    Version::new(&format!("{hash}-{}-{checksum:08x}", bytes.len()))
}

/// Writes and syncs a file in pieces, so that a flush of the write-ahead log on the same disk waits
/// for at most one piece. Returns the CRC-32C of `bytes`.
fn write_synced(file: &mut File, bytes: &[u8]) -> io::Result<u32> {
    let mut checksum = 0;
    for (number, piece) in bytes.chunks(PIECE_BYTES).enumerate() {
        if number > 0 {
            file.sync_data()?;
            #[cfg(target_os = "linux")]
            evict_from_page_cache(file);
        }
        file.write_all(piece)?;
        checksum = crc32c_append(checksum, piece);
    }
    file.sync_all()?;
    #[cfg(target_os = "linux")]
    evict_from_page_cache(file);
    Ok(checksum)
}

/// Frees the cached pages of a synced file. Most objects are never read again, and would displace
/// the write-ahead log from the page cache.
#[cfg(target_os = "linux")]
fn evict_from_page_cache(file: &File) {
    // `fadvise` is only a hint, so a failure is harmless.
    nix::fcntl::posix_fadvise(
        file,
        0,
        0,
        nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED,
    )
    .ok();
}

/// Selects the keys of a listing.
struct KeyFilter<'a> {
    prefix: &'a str,
    after: Option<&'a str>,
}

impl KeyFilter<'_> {
    fn matches(&self, key: &str) -> bool {
        key.starts_with(self.prefix) && self.after.is_none_or(|after| key > after)
    }

    /// Returns whether any key under `dir`, which ends with a slash, can match.
    fn may_match(&self, dir: &str) -> bool {
        let by_prefix = dir.starts_with(self.prefix) || self.prefix.starts_with(dir);
        by_prefix
            && self
                .after
                .is_none_or(|after| dir > after || after.starts_with(dir))
    }
}

/// Recursively adds the matching keys under `dir` in key order. `dir` is empty or ends with a
/// slash.
fn collect(
    path: &Path,
    dir: &str,
    filter: &KeyFilter<'_>,
    listing: &mut Listing,
) -> io::Result<()> {
    let mut entries = Vec::new();
    let found = match fs::read_dir(path) {
        Ok(found) => found,
        // The directory was removed after its parent was read.
        Err(source) if source.kind() == ErrorKind::NotFound => return Ok(()),
        Err(source) => return Err(source),
    };
    for entry in found {
        let entry = entry?;
        // A name that is not UTF-8 cannot be an object key.
        let Ok(name) = entry.file_name().into_string() else {
            continue;
        };
        let is_dir = entry.file_type()?.is_dir();
        // The trailing slash makes a directory sort like its keys: "a-b" comes before "a/b".
        entries.push(if is_dir { name + "/" } else { name });
    }
    entries.sort_unstable();
    for name in entries {
        let key = format!("{dir}{name}");
        if key.ends_with('/') {
            if !name.starts_with('.') && filter.may_match(&key) {
                collect(&path.join(&name), &key, filter, listing)?;
            }
        } else if filter.matches(&key)
            && let Ok(parsed) = key.parse()
        {
            if listing.objects.len() == LISTING_LEN_MAX {
                listing.more = true;
            } else if let Some(len) = file_len(&path.join(&name))? {
                listing.objects.push(ListedObject { key: parsed, len });
            }
        }
        if listing.more {
            return Ok(());
        }
    }
    Ok(())
}

/// Returns the length of a file, or `None` if it was removed after its directory was read.
fn file_len(path: &Path) -> io::Result<Option<u64>> {
    match fs::metadata(path) {
        Ok(metadata) => Ok(metadata.is_file().then_some(metadata.len())),
        Err(source) if source.kind() == ErrorKind::NotFound => Ok(None),
        Err(source) => Err(source),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use tokio::{runtime::Builder, task::spawn_blocking, time::timeout};

    use super::*;
    use crate::object_store::{Condition, Error, ObjectKey, ObjectStore};

    fn key(text: &str) -> ObjectKey {
        text.parse().unwrap()
    }

    const CONTENT: Bytes = Bytes::from_static(b"content");

    /// Lists the store's temporary files.
    fn temporary_files(root: &Path) -> Vec<PathBuf> {
        let new = fs::read_dir(root.join(".pyramid-store/new")).unwrap();
        new.map(|entry| entry.unwrap().path()).collect()
    }

    #[test]
    fn full_volume_is_reported_as_storage_full() {
        for kind in [ErrorKind::StorageFull, ErrorKind::QuotaExceeded] {
            let error = io_error("put", "a", &kind.into());
            assert_eq!(
                error,
                Error::StorageFull {
                    action: "put",
                    key: "a".to_owned()
                }
            );
        }
    }

    #[tokio::test]
    async fn put_leaves_no_temporary_file() {
        let root = tempfile::tempdir().unwrap();
        let store = DirectoryStore::open(root.path().join("new/store"))
            .await
            .unwrap();
        store
            .put(&key("a/b"), CONTENT, Condition::Absent)
            .await
            .unwrap();
        store
            .put(&key("a/c"), CONTENT, Condition::None)
            .await
            .unwrap();
        store
            .put(&key("a/b"), CONTENT, Condition::Absent)
            .await
            .unwrap_err();
        assert_eq!(temporary_files(store.root()), Vec::<PathBuf>::new());
        assert_eq!(fs::read(store.root().join("a/b")).unwrap(), CONTENT);
    }

    #[tokio::test]
    async fn version_covers_every_piece_of_a_large_object() {
        let root = tempfile::tempdir().unwrap();
        let store = DirectoryStore::open(root.path()).await.unwrap();
        let mut bytes = vec![1; 2 * PIECE_BYTES + 1];
        let put = store
            .put(&key("a"), bytes.clone().into(), Condition::Absent)
            .await
            .unwrap();
        let read = store.get(&key("a"), 0..u64::MAX).await.unwrap();
        assert_eq!((&*read.bytes, read.version.as_ref()), (&*bytes, Some(&put)));
        bytes[PIECE_BYTES] = 2;
        assert_ne!(version(&bytes), put);
    }

    #[tokio::test]
    async fn open_removes_temporary_files_left_by_a_crash() {
        let root = tempfile::tempdir().unwrap();
        let store = DirectoryStore::open(root.path()).await.unwrap();
        let (torn, put) = store.root.new_file().unwrap();
        let _second = DirectoryStore::open(root.path()).await.unwrap();
        assert_eq!(temporary_files(store.root()), [torn]);
        // A crash releases the lock.
        put.unlock().unwrap();
        let _third = DirectoryStore::open(root.path()).await.unwrap();
        assert_eq!(temporary_files(root.path()), Vec::<PathBuf>::new());
    }

    #[tokio::test]
    async fn listing_removes_only_the_files_of_killed_puts() {
        let root = tempfile::tempdir().unwrap();
        let store = DirectoryStore::open(root.path()).await.unwrap();
        let (running, _put) = store.root.new_file().unwrap();
        fs::write(running.with_file_name("killed"), CONTENT).unwrap();
        let reader = DirectoryStore::open_to_read(root.path()).await.unwrap();
        assert_eq!(reader.list("", None).await.unwrap().objects, []);
        assert_eq!(temporary_files(store.root()).len(), 2);
        assert_eq!(store.list("", None).await.unwrap().objects, []);
        assert_eq!(temporary_files(store.root()), [running]);
    }

    #[tokio::test]
    async fn two_stores_can_share_a_directory() {
        let root = tempfile::tempdir().unwrap();
        let stores = [
            DirectoryStore::open(root.path()).await.unwrap(),
            DirectoryStore::open(root.path()).await.unwrap(),
        ];
        for (number, store) in stores.iter().enumerate() {
            store
                .put(&key(&format!("{number}")), CONTENT, Condition::Absent)
                .await
                .unwrap();
        }
        assert_eq!(stores[0].list("", None).await.unwrap().objects.len(), 2);
    }

    #[tokio::test]
    async fn read_only_store_does_not_modify_the_directory() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("a")).unwrap();
        fs::write(root.path().join("a/b"), CONTENT).unwrap();
        let store = DirectoryStore::open_to_read(root.path()).await.unwrap();
        assert_eq!(store.get(&key("a/b"), 0..9).await.unwrap().bytes, CONTENT);
        assert_eq!(store.list("", None).await.unwrap().objects.len(), 1);
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
        let missing = DirectoryStore::open_to_read(root.path().join("missing")).await;
        assert!(matches!(missing, Err(Error::Refused { .. })));
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
    }

    #[tokio::test]
    async fn unmounted_directory_is_not_treated_as_empty() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("store");
        let store = DirectoryStore::open(&path).await.unwrap();
        store
            .put(&key("a"), CONTENT, Condition::None)
            .await
            .unwrap();
        fs::rename(&path, root.path().join("unmounted")).unwrap();
        fs::create_dir(&path).unwrap();

        let refused = |error| matches!(error, Error::Refused { .. });
        assert!(refused(store.get(&key("a"), 0..9).await.unwrap_err()));
        assert!(refused(store.list("", None).await.unwrap_err()));
        assert!(refused(store.delete(&key("a")).await.unwrap_err()));
        assert!(refused(
            store
                .put(&key("a"), CONTENT, Condition::None)
                .await
                .unwrap_err()
        ));
        assert_eq!(
            fs::read_dir(&path).unwrap().count(),
            0,
            "the empty mount point must not be written to"
        );
    }

    #[tokio::test]
    async fn open_fails_if_root_is_a_file() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("file");
        fs::write(&path, b"").unwrap();
        assert!(matches!(
            DirectoryStore::open(&path).await.unwrap_err(),
            Error::Refused { .. }
        ));
    }

    #[tokio::test]
    async fn put_fails_if_parent_is_an_object() {
        let root = tempfile::tempdir().unwrap();
        let store = DirectoryStore::open(root.path()).await.unwrap();
        store
            .put(&key("a"), CONTENT, Condition::None)
            .await
            .unwrap();
        let error = store
            .put(&key("a/b"), CONTENT, Condition::None)
            .await
            .unwrap_err();
        assert!(
            matches!(error, Error::Refused { .. } | Error::Unavailable { .. }),
            "{error}"
        );
        let error = store
            .put(&key("a/b"), CONTENT, Condition::Absent)
            .await
            .unwrap_err();
        assert!(!matches!(error, Error::ConditionFailed { .. }), "{error}");
        assert_eq!(temporary_files(root.path()), Vec::<PathBuf>::new());
    }

    #[tokio::test]
    async fn queued_puts_leave_calls_for_reads() {
        let root = tempfile::tempdir().unwrap();
        let store = DirectoryStore::open(root.path()).await.unwrap();
        let all = u32::try_from(CONCURRENT_CALLS_MAX).unwrap();
        let busy = store.calls.acquire_many(all).await.unwrap();
        let name = key("a");
        let mut puts: Vec<_> = (0..all)
            .map(|_| store.put(&name, Bytes::new(), Condition::None))
            .collect();
        for put in &mut puts {
            timeout(Duration::ZERO, put).await.unwrap_err();
        }
        drop(busy);
        assert_eq!(
            store.calls.available_permits(),
            CONCURRENT_CALLS_MAX - CONCURRENT_PUTS_MAX
        );
    }

    #[test]
    fn hung_calls_do_not_exhaust_blocking_threads() {
        let root = tempfile::tempdir().unwrap();
        let threads = CONCURRENT_CALLS_MAX + 1;
        let runtime = Builder::new_current_thread()
            .enable_time()
            .max_blocking_threads(threads)
            .build();
        let runtime = runtime.unwrap();
        // Opening a FIFO that has no writer hangs like a read from an unreachable mount.
        let pipe = root.path().join("pipe");
        assert!(
            Command::new("mkfifo")
                .arg(&pipe)
                .status()
                .unwrap()
                .success()
        );
        let is_thread_left = runtime.block_on(async {
            let store = DirectoryStore::open(root.path()).await.unwrap();
            for _ in 0..=threads {
                timeout(Duration::ZERO, store.get(&key("pipe"), 0..1))
                    .await
                    .unwrap_err();
            }
            timeout(Duration::from_secs(60), spawn_blocking(|| ()))
                .await
                .is_ok()
        });
        // Unblock the threads, because dropping the runtime waits for them.
        let _writer = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .open(&pipe)
            .unwrap();
        drop(runtime);
        assert!(is_thread_left);
    }
}
