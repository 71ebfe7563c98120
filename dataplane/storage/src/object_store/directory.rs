//! A local directory as object store: for `pyramid dev`, tests, and whoever mounts one.
//!
//! ```text
//! <root>/<key>                    one file for each object; slashes of the key are directories
//! <root>/.pyramid-store/new/      files that are being written
//! <root>/.pyramid-store/users     locked (shared) while a store is open
//! <root>/.pyramid-store/compare   locked while a put compares versions
//! ```
//!
//! A put writes a new file in `.pyramid-store/new`, syncs it, moves it to its name (a hard link where the
//! object must be absent: the file system then picks the one winner) and syncs the directories.
//! So a crash at any point leaves the object whole or absent, and at most a file in `new`, which
//! the next `open` removes if nobody else uses the directory.
//!
//! A store that is opened for reading writes nothing, so it may lie on a read-only volume.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, ErrorKind, Read, Seek, SeekFrom, Write},
    ops::Range,
    path::{Path, PathBuf},
    process,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use pyramid_protocol::{create_directory, sync_directory};
use tokio::sync::Semaphore;

use super::api::{
    Condition, Error, LISTING_LEN_MAX, Listed, Listing, Object, ObjectKey, ObjectStore, Version,
};
use crate::file_url;

/// File calls that run at once. A call that never returns, as on a mount whose server is away, keeps
/// its thread. With this limit, such calls leave most of the runtime's 512 threads to others.
const CALLS_AT_ONCE: usize = 64;

/// Objects as files below one directory.
#[derive(Clone, Debug)]
pub struct DirectoryStore {
    root: Arc<Root>,
    calls: Arc<Semaphore>,
}

impl DirectoryStore {
    /// Opens the store below `root`, which is made if it is not there.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] if the directory cannot be made or used.
    pub async fn open(root: impl Into<PathBuf>) -> Result<Self, Error> {
        let root = root.into();
        let key = root.display().to_string();
        let root = blocking("open", &key, move || Root::open(&root)).await?;
        Ok(Self::new(root))
    }

    /// Opens the store below `root`, which must be there, and leaves the directory as it is. For
    /// callers that neither put nor delete.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] if there is no such directory, or it cannot be read.
    pub async fn open_to_read(root: impl Into<PathBuf>) -> Result<Self, Error> {
        let root = root.into();
        let key = root.display().to_string();
        let root = blocking("open", &key, move || Root::open_to_read(&root)).await?;
        Ok(Self::new(root))
    }

    fn new(root: Root) -> Self {
        Self { root: Arc::new(root), calls: Arc::new(Semaphore::new(CALLS_AT_ONCE)) }
    }

    /// The directory, absolute and without symbolic links: what a [`crate::Fetcher`] of this
    /// store's URLs is given.
    #[must_use]
    pub fn root(&self) -> &Path {
        self.root.path()
    }

    async fn call<T: Send + 'static>(
        &self,
        action: &'static str,
        key: &str,
        work: impl FnOnce(&Root) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        // The semaphore is never closed.
        let permit = Arc::clone(&self.calls).acquire_owned().await;
        let root = Arc::clone(&self.root);
        blocking(action, key, move || {
            // Until the thread is free, also if the caller does not wait any more.
            let _permit = permit;
            work(&root)
        })
        .await
    }
}

/// Runs file calls where they hold up no other task.
async fn blocking<T: Send + 'static>(
    action: &'static str,
    key: &str,
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    // A task is lost only when the runtime ends, and then nobody waits for the answer.
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|lost| {
        Err(Error::Unavailable {
            action,
            key: key.to_owned(),
            reason: lost.to_string(),
            wait: None,
        })
    })
}

#[async_trait]
impl ObjectStore for DirectoryStore {
    async fn put(
        &self,
        key: &ObjectKey,
        bytes: Bytes,
        condition: Condition,
    ) -> Result<Version, Error> {
        let owned = key.clone();
        self.call("put", key.as_str(), move |root| root.put(&owned, &bytes, &condition)).await
    }

    async fn get(&self, key: &ObjectKey, range: Range<u64>) -> Result<Object, Error> {
        let owned = key.clone();
        self.call("get", key.as_str(), move |root| root.get(&owned, &range)).await
    }

    async fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> Result<Listing, Error> {
        let (owned, after) = (prefix.to_owned(), after.cloned());
        self.call("list", prefix, move |root| root.list(&owned, after.as_ref())).await
    }

    async fn delete(&self, key: &ObjectKey) -> Result<(), Error> {
        let owned = key.clone();
        self.call("delete", key.as_str(), move |root| root.delete(&owned)).await
    }

    async fn locate(
        &self,
        key: &ObjectKey,
        range: Range<u64>,
        _life: Duration,
    ) -> Result<String, Error> {
        Ok(file_url::write(&self.root.file(key), &range))
    }
}

/// Keys never begin a part with a dot, so nothing here can be taken for an object. `pyramid dev` has
/// another name for its data, which may lie beside.
const OWN_FOLDER: &str = ".pyramid-store";

/// The directory of a store.
#[derive(Debug)]
struct Root {
    path: PathBuf,
    /// Numbers the files that this process writes.
    next_file: AtomicU64,
    /// Held, shared, while the store is open: no other process removes what is being written. `None`: this
    /// store writes nothing.
    _users: Option<File>,
    /// Whether the directory had [`OWN_FOLDER`] when it was opened. A copy of a bucket has none.
    has_own_folder: bool,
}

impl Root {
    fn open(path: &Path) -> Result<Self, Error> {
        let failed = |source: io::Error| Error::Refused {
            action: "open",
            key: path.display().to_string(),
            reason: source.to_string(),
        };
        create_directory(path, 0o777).map_err(failed)?;
        let path = path.canonicalize().map_err(failed)?;
        let own = path.join(OWN_FOLDER);
        let new = own.join("new");
        fs::create_dir_all(&new).map_err(failed)?;
        let lock_file =
            |name| OpenOptions::new().create(true).truncate(false).write(true).open(own.join(name));
        let users = lock_file("users").map_err(failed)?;
        if users.try_lock().is_ok() {
            for leftover in fs::read_dir(&new).map_err(failed)? {
                fs::remove_file(leftover.map_err(failed)?.path()).map_err(failed)?;
            }
            users.unlock().map_err(failed)?;
        }
        users.lock_shared().map_err(failed)?;
        for folder in [&new, &own, &path] {
            sync_directory(folder).map_err(failed)?;
        }
        let next_file = AtomicU64::new(0);
        Ok(Self { path, next_file, _users: Some(users), has_own_folder: true })
    }

    fn open_to_read(path: &Path) -> Result<Self, Error> {
        let failed = |source: io::Error| Error::Refused {
            action: "open",
            key: path.display().to_string(),
            reason: source.to_string(),
        };
        let path = path.canonicalize().map_err(failed)?;
        drop(fs::read_dir(&path).map_err(failed)?);
        let has_own_folder = path.join(OWN_FOLDER).is_dir();
        Ok(Self { path, next_file: AtomicU64::new(0), _users: None, has_own_folder })
    }

    fn path(&self) -> &Path {
        &self.path
    }

    /// Where an object lies.
    fn file(&self, key: &ObjectKey) -> PathBuf {
        self.path.join(key.as_str())
    }

    fn put(&self, key: &ObjectKey, bytes: &[u8], condition: &Condition) -> Result<Version, Error> {
        self.check_mounted("put", key.as_str())?;
        let failed = |source| self.failed("put", key, &source);
        let (written, mut file) = self.new_file().map_err(failed)?;
        let moved = file
            .write_all(bytes)
            .and_then(|()| file.sync_all())
            .map_err(failed)
            .and_then(|()| self.move_to_its_name(&written, key, condition));
        if moved.is_err() {
            // The next open removes what stays here.
            let _stays = fs::remove_file(&written);
        }
        moved.map(|()| version(bytes))
    }

    fn move_to_its_name(
        &self,
        written: &Path,
        key: &ObjectKey,
        condition: &Condition,
    ) -> Result<(), Error> {
        let failed = |source| self.failed("put", key, &source);
        let path = self.file(key);
        let folder = path.parent().unwrap_or(&self.path);
        fs::create_dir_all(folder).map_err(failed)?;
        match condition {
            Condition::None => fs::rename(written, &path).map_err(failed)?,
            Condition::Absent => {
                // Unlike a rename, a link never replaces.
                fs::hard_link(written, &path).map_err(|source| {
                    if source.kind() == ErrorKind::AlreadyExists {
                        Error::ConditionFailed { key: key.to_string() }
                    } else {
                        failed(source)
                    }
                })?;
                fs::remove_file(written).map_err(failed)?;
            }
            Condition::Unchanged(expected) => {
                let lock = File::create(self.path.join(OWN_FOLDER).join("compare"));
                let lock = lock.map_err(failed)?;
                lock.lock().map_err(failed)?;
                let found = match fs::read(&path) {
                    Ok(bytes) => Some(version(&bytes)),
                    Err(source) if source.kind() == ErrorKind::NotFound => None,
                    Err(source) => return Err(failed(source)),
                };
                if found.as_ref() != Some(expected) {
                    return Err(Error::ConditionFailed { key: key.to_string() });
                }
                fs::rename(written, &path).map_err(failed)?;
            }
        }
        // All the way up, for another put may have made a folder and not have synced it yet.
        for folder in folder.ancestors().take_while(|folder| folder.starts_with(&self.path)) {
            sync_directory(folder).map_err(failed)?;
        }
        Ok(())
    }

    fn get(&self, key: &ObjectKey, range: &Range<u64>) -> Result<Object, Error> {
        let mut file = match File::open(self.file(key)) {
            Ok(file) => file,
            Err(source) if is_absent(&source) => {
                self.check_mounted("get", key.as_str())?;
                return Err(Error::NotFound { key: key.to_string() });
            }
            Err(source) => return Err(self.failed("get", key, &source)),
        };
        let failed = |source| self.failed("get", key, &source);
        let metadata = file.metadata().map_err(failed)?;
        if !metadata.is_file() {
            return Err(Error::NotFound { key: key.to_string() });
        }
        let (start, end) = (range.start.min(metadata.len()), range.end.min(metadata.len()));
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

    fn delete(&self, key: &ObjectKey) -> Result<(), Error> {
        let path = self.file(key);
        match fs::remove_file(&path) {
            Ok(()) => {
                let folder = path.parent().unwrap_or(&self.path);
                sync_directory(folder).map_err(|source| self.failed("delete", key, &source))
            }
            Err(source) if is_absent(&source) => self.check_mounted("delete", key.as_str()),
            Err(source) => Err(self.failed("delete", key, &source)),
        }
    }

    /// A directory that is not mounted looks empty: its objects are not gone, they are not here.
    fn check_mounted(&self, action: &'static str, key: &str) -> Result<(), Error> {
        if !self.has_own_folder || self.path.join(OWN_FOLDER).is_dir() {
            return Ok(());
        }
        Err(Error::Refused {
            action,
            key: key.to_owned(),
            reason: format!(
                "the directory {} is no object store any more; mount it, or start again to make \
                 a new one",
                self.path.display()
            ),
        })
    }

    fn failed(&self, action: &'static str, key: &ObjectKey, source: &io::Error) -> Error {
        failed(action, key.as_str(), source)
    }

    /// A new file in the folder of files that are being written.
    fn new_file(&self) -> io::Result<(PathBuf, File)> {
        loop {
            let number = self.next_file.fetch_add(1, Ordering::Relaxed);
            let name = format!("{}-{number}", process::id());
            let path = self.path.join(OWN_FOLDER).join("new").join(name);
            match OpenOptions::new().write(true).create_new(true).open(&path) {
                Ok(file) => return Ok((path, file)),
                // Another store of this process, or of one with this number before.
                Err(source) if source.kind() == ErrorKind::AlreadyExists => {}
                Err(source) => return Err(source),
            }
        }
    }
}

/// What to do about an error of the operating system.
fn failed(action: &'static str, key: &str, source: &io::Error) -> Error {
    let (key, reason) = (key.to_owned(), source.to_string());
    if matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
        return Error::NoRoom { action, key };
    }
    let lasts = matches!(
        source.kind(),
        ErrorKind::PermissionDenied
            | ErrorKind::ReadOnlyFilesystem
            | ErrorKind::NotADirectory
            | ErrorKind::IsADirectory
            | ErrorKind::InvalidFilename
    );
    if lasts {
        Error::Refused { action, key, reason }
    } else {
        Error::Unavailable { action, key, reason, wait: None }
    }
}

/// No file has this name, or a part of its path is a file.
fn is_absent(source: &io::Error) -> bool {
    matches!(source.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

/// The content's hash: times and inodes repeat when a file is replaced twice within a moment. It is
/// told, and stored nowhere.
fn version(bytes: &[u8]) -> Version {
    Version::new(&hex::encode(blake3::hash(bytes).as_bytes()))
}

/// Keys that are wanted.
struct Wanted<'a> {
    prefix: &'a str,
    after: Option<&'a str>,
}

impl Wanted<'_> {
    fn holds(&self, key: &str) -> bool {
        key.starts_with(self.prefix) && self.after.is_none_or(|after| key > after)
    }

    /// Whether a key that begins with `folder` (which ends with a slash) can be wanted.
    fn may_hold(&self, folder: &str) -> bool {
        let by_prefix = folder.starts_with(self.prefix) || self.prefix.starts_with(folder);
        by_prefix && self.after.is_none_or(|after| folder > after || after.starts_with(folder))
    }
}

impl Root {
    fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> Result<Listing, Error> {
        self.check_mounted("list", prefix)?;
        let wanted = Wanted { prefix, after: after.map(ObjectKey::as_str) };
        let mut listing = Listing::default();
        collect(self.path(), "", &wanted, &mut listing)
            .map_err(|source| failed("list", prefix, &source))?;
        Ok(listing)
    }
}

/// Adds the wanted keys below one folder, whose own key is empty or ends with a slash.
fn collect(
    path: &Path,
    folder: &str,
    wanted: &Wanted<'_>,
    listing: &mut Listing,
) -> io::Result<()> {
    let mut entries = Vec::new();
    let found = match fs::read_dir(path) {
        Ok(found) => found,
        // Removed since its parent was read.
        Err(source) if source.kind() == ErrorKind::NotFound => return Ok(()),
        Err(source) => return Err(source),
    };
    for entry in found {
        let entry = entry?;
        // What has no key is not ours.
        let Ok(name) = entry.file_name().into_string() else { continue };
        let is_folder = entry.file_type()?.is_dir();
        // With its slash, a folder stands where its keys do: "a-b" comes before "a/b".
        entries.push(if is_folder { name + "/" } else { name });
    }
    entries.sort_unstable();
    for name in entries {
        let key = format!("{folder}{name}");
        if key.ends_with('/') {
            if !name.starts_with('.') && wanted.may_hold(&key) {
                collect(&path.join(&name), &key, wanted, listing)?;
            }
        } else if wanted.holds(&key)
            && let Ok(parsed) = key.parse()
        {
            if listing.objects.len() == LISTING_LEN_MAX {
                listing.more = true;
            } else if let Some(len) = file_len(&path.join(&name))? {
                listing.objects.push(Listed { key: parsed, len });
            }
        }
        if listing.more {
            return Ok(());
        }
    }
    Ok(())
}

/// Length of a file, or `None` if it was removed since its folder was read.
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

    /// What lies in the folder of files that are being written.
    fn unfinished(root: &Path) -> Vec<PathBuf> {
        let new = fs::read_dir(root.join(".pyramid-store/new")).unwrap();
        new.map(|entry| entry.unwrap().path()).collect()
    }

    #[test]
    fn a_full_volume_is_reported_as_such() {
        for kind in [ErrorKind::StorageFull, ErrorKind::QuotaExceeded] {
            let error = failed("put", "a", &kind.into());
            assert_eq!(error, Error::NoRoom { action: "put", key: "a".to_owned() });
        }
    }

    #[tokio::test]
    async fn a_put_leaves_nothing_but_the_object() {
        let root = tempfile::tempdir().unwrap();
        let store = DirectoryStore::open(root.path().join("new/store")).await.unwrap();
        store.put(&key("a/b"), CONTENT, Condition::Absent).await.unwrap();
        store.put(&key("a/c"), CONTENT, Condition::None).await.unwrap();
        store.put(&key("a/b"), CONTENT, Condition::Absent).await.unwrap_err();
        assert_eq!(unfinished(store.root()), Vec::<PathBuf>::new());
        assert_eq!(fs::read(store.root().join("a/b")).unwrap(), CONTENT);
    }

    #[tokio::test]
    async fn what_a_crash_left_is_no_object_and_goes_at_the_next_open() {
        let root = tempfile::tempdir().unwrap();
        let store = DirectoryStore::open(root.path()).await.unwrap();
        // A put that ended before its rename.
        let torn = root.path().join(".pyramid-store/new/99-0");
        fs::write(&torn, b"cont").unwrap();
        assert_eq!(store.list("", None).await.unwrap().objects, []);

        // Somebody else still uses the directory: it may be theirs.
        let second = DirectoryStore::open(root.path()).await.unwrap();
        assert_eq!(unfinished(root.path()), std::slice::from_ref(&torn));
        drop((store, second));
        let _third = DirectoryStore::open(root.path()).await.unwrap();
        assert_eq!(unfinished(root.path()), Vec::<PathBuf>::new());
    }

    #[tokio::test]
    async fn two_stores_of_one_directory_do_not_write_the_same_file() {
        let root = tempfile::tempdir().unwrap();
        let stores = [
            DirectoryStore::open(root.path()).await.unwrap(),
            DirectoryStore::open(root.path()).await.unwrap(),
        ];
        for (number, store) in stores.iter().enumerate() {
            store.put(&key(&format!("{number}")), CONTENT, Condition::Absent).await.unwrap();
        }
        assert_eq!(stores[0].list("", None).await.unwrap().objects.len(), 2);
    }

    #[tokio::test]
    async fn a_store_that_is_opened_to_read_leaves_the_directory_as_it_is() {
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
    async fn a_directory_that_is_gone_is_refused_and_not_taken_for_empty() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("store");
        let store = DirectoryStore::open(&path).await.unwrap();
        store.put(&key("a"), CONTENT, Condition::None).await.unwrap();
        fs::rename(&path, root.path().join("unmounted")).unwrap();
        fs::create_dir(&path).unwrap();

        let refused = |error| matches!(error, Error::Refused { .. });
        assert!(refused(store.get(&key("a"), 0..9).await.unwrap_err()));
        assert!(refused(store.list("", None).await.unwrap_err()));
        assert!(refused(store.delete(&key("a")).await.unwrap_err()));
        assert!(refused(store.put(&key("a"), CONTENT, Condition::None).await.unwrap_err()));
        assert_eq!(fs::read_dir(&path).unwrap().count(), 0, "nothing was written there");
    }

    #[tokio::test]
    async fn a_file_in_the_place_of_the_directory_is_refused() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("file");
        fs::write(&path, b"").unwrap();
        assert!(matches!(DirectoryStore::open(&path).await.unwrap_err(), Error::Refused { .. }));
    }

    #[tokio::test]
    async fn a_key_whose_folder_is_an_object_is_refused() {
        let root = tempfile::tempdir().unwrap();
        let store = DirectoryStore::open(root.path()).await.unwrap();
        store.put(&key("a"), CONTENT, Condition::None).await.unwrap();
        let error = store.put(&key("a/b"), CONTENT, Condition::None).await.unwrap_err();
        assert!(matches!(error, Error::Refused { .. } | Error::Unavailable { .. }), "{error}");
        let error = store.put(&key("a/b"), CONTENT, Condition::Absent).await.unwrap_err();
        assert!(!matches!(error, Error::ConditionFailed { .. }), "{error}");
        assert_eq!(unfinished(root.path()), Vec::<PathBuf>::new());
    }

    #[test]
    fn calls_that_never_return_leave_a_thread_to_others() {
        let root = tempfile::tempdir().unwrap();
        let threads = CALLS_AT_ONCE + 1;
        let runtime =
            Builder::new_current_thread().enable_time().max_blocking_threads(threads).build();
        let runtime = runtime.unwrap();
        // A read of a pipe without a writer hangs, as that of a file on a mount whose server is away.
        let pipe = root.path().join("pipe");
        assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        let is_thread_left = runtime.block_on(async {
            let store = DirectoryStore::open(root.path()).await.unwrap();
            for _ in 0..=threads {
                timeout(Duration::ZERO, store.get(&key("pipe"), 0..1)).await.unwrap_err();
            }
            timeout(Duration::from_secs(60), spawn_blocking(|| ())).await.is_ok()
        });
        // The runtime ends with its threads.
        let _writer = OpenOptions::new().read(true).write(true).open(&pipe).unwrap();
        drop(runtime);
        assert!(is_thread_left);
    }
}
