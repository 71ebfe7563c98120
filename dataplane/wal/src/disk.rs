//! The file operations that the Writer needs, relative to one root directory.
//!
//! Paths use `/` as the separator, and `""` is the root. [`RealDisk`] uses the file system.
//! With the feature `testing`, `SimDisk` has the same semantics in memory, and adds fault injection.
//!
//! Callers may rely on these guarantees only:
//! - Written bytes are durable once [`File::sync`] on that file has succeeded.
//! - A creation, rename or removal is durable once [`Disk::sync_dir`] on its directory has
//!   succeeded.
//! - A failed operation may have been applied completely, partially or not at all.
//!
//! All methods return the error of the operating system, such as `NotFound` for a missing file.
//! Append mode, truncation, memory maps and direct I/O are deliberately not offered.

#![allow(
    clippy::missing_errors_doc,
    reason = "the module docs describe the errors"
)]

#[cfg(feature = "testing")]
pub mod sim;

use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use futures::future::{self, BoxFuture};
use pyramid_runtime::create_directory;

/// A directory tree.
pub trait Disk: Send + Sync + fmt::Debug {
    /// Creates an empty file, replacing any existing file of that name.
    fn create(&self, path: &str) -> io::Result<Arc<dyn File>>;

    /// Opens a file for reading and writing.
    fn open(&self, path: &str) -> io::Result<Arc<dyn File>>;

    /// Renames a file within its directory, replacing any existing file of that name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    fn remove(&self, path: &str) -> io::Result<()>;

    /// Returns the sorted names in a directory, without `.` and `..`.
    fn list(&self, dir: &str) -> io::Result<Vec<String>>;

    /// Creates a directory unless it already exists.
    fn create_dir(&self, dir: &str) -> io::Result<()>;

    /// Makes the entries of a directory durable. After an error they may or may not be durable.
    fn sync_dir(&self, dir: &str) -> io::Result<()>;

    /// Returns the size and free space of the volume that holds the directory.
    fn volume(&self) -> io::Result<Volume>;

    /// Locks the directory until the returned guard is dropped. Fails with `WouldBlock` if another
    /// process holds the lock.
    fn lock(&self) -> io::Result<Box<dyn Lock>>;

    /// Waits for a simulated disk that is slow or stalled. A log that runs as a task calls this
    /// before it writes, because [`File::sync`] must not block the simulation's only thread.
    fn resumed(&self) -> BoxFuture<'_, ()> {
        Box::pin(future::ready(()))
    }
}

/// The capacity of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Volume {
    /// The size of the volume.
    pub total_bytes: u64,
    /// The space that is still available to this process.
    pub free_bytes: u64,
}

/// An open file.
pub trait File: Send + Sync + fmt::Debug {
    /// Writes all of `bytes` at offset `at`. After an error, any part may have been written.
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()>;

    /// Extends the file to `len` bytes and reserves their space, without writing them. The new bytes
    /// read as zeros. Some file systems do not support this.
    fn allocate(&self, len: u64) -> io::Result<()>;

    /// Reads from offset `at` until `buffer` is full or the file ends, and returns the number of
    /// bytes read.
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize>;

    /// Makes the written data and the file length durable.
    ///
    /// After an error, the state of the data written since the last successful sync is unknown,
    /// even if a later sync succeeds.
    fn sync(&self) -> io::Result<()>;

    /// Returns the length of the file in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Returns whether the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
}

/// A lock on a directory, which is released on drop.
pub trait Lock: Send + Sync + fmt::Debug {
    /// Identifies the lock uniquely across machines, until its machine reboots. Two processes with
    /// the same location never hold the lock concurrently. A copy of the directory has a different
    /// location.
    fn location(&self) -> io::Result<String>;
}

/// Returns whether the error means that the disk is full, which is the only transient disk error.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// The file that is locked on behalf of the whole directory.
const LOCK_FILE: &str = "lock";

/// Returns an id that is random per boot, and identical in all containers of a machine.
fn boot_id() -> io::Result<String> {
    if !cfg!(target_os = "macos") {
        return fs::read_to_string("/proc/sys/kernel/random/boot_id");
    }
    let output = Command::new("/usr/sbin/sysctl")
        .args(["-n", "kern.bootsessionuuid"])
        .output()?;
    if !output.status.success() || output.stdout.trim_ascii().is_empty() {
        return Err(io::Error::other(
            "sysctl did not report kern.bootsessionuuid",
        ));
    }
    String::from_utf8(output.stdout).map_err(io::Error::other)
}

/// A directory in the file system, accessed with buffered writes, `fdatasync` and `flock`.
#[derive(Debug)]
pub struct RealDisk {
    root: PathBuf,
}

impl Volume {
    /// Returns the capacity of the volume that holds `directory`.
    #[allow(
        clippy::useless_conversion,
        reason = "block counts have 32 bits on macOS"
    )]
    pub fn of(directory: &Path) -> io::Result<Self> {
        let volume = nix::sys::statvfs::statvfs(directory)?;
        let bytes = |blocks: u64| blocks.saturating_mul(volume.fragment_size());
        Ok(Self {
            total_bytes: bytes(volume.blocks().into()),
            free_bytes: bytes(volume.blocks_available().into()),
        })
    }
}

impl RealDisk {
    /// Opens the directory, creating it if necessary.
    pub fn open(root: impl Into<PathBuf>) -> io::Result<Self> {
        let root = root.into();
        create_directory(&root, 0o777)?;
        Ok(Self { root })
    }

    fn path(&self, path: &str) -> PathBuf {
        if path.is_empty() {
            self.root.clone()
        } else {
            self.root.join(path)
        }
    }
}

impl Disk for RealDisk {
    fn volume(&self) -> io::Result<Volume> {
        Volume::of(&self.root)
    }

    fn create(&self, path: &str) -> io::Result<Arc<dyn File>> {
        let file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(self.path(path))?;
        Ok(Arc::new(RealFile(file)))
    }

    fn open(&self, path: &str) -> io::Result<Arc<dyn File>> {
        let file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .open(self.path(path))?;
        Ok(Arc::new(RealFile(file)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path(from), self.path(to))
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        fs::remove_file(self.path(path))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(self.path(dir))? {
            // The Writer only creates UTF-8 names.
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        match fs::create_dir(self.path(dir)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            other => other,
        }
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        fs::File::open(self.path(dir))?.sync_all()
    }

    fn lock(&self) -> io::Result<Box<dyn Lock>> {
        let file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(self.path(LOCK_FILE))?;
        file.try_lock()?;
        Ok(Box::new(RealLock(file)))
    }
}

#[derive(Debug)]
struct RealFile(fs::File);

impl File for RealFile {
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        // `write_all_at` retries after short writes and interruptions.
        self.0.write_all_at(bytes, at)
    }

    #[cfg(target_os = "linux")]
    fn allocate(&self, len: u64) -> io::Result<()> {
        let len = len.try_into().map_err(io::Error::other)?;
        loop {
            match nix::fcntl::fallocate(&self.0, nix::fcntl::FallocateFlags::empty(), 0, len) {
                Err(nix::Error::EINTR) => {}
                result => return Ok(result?),
            }
        }
    }

    #[cfg(not(target_os = "linux"))]
    fn allocate(&self, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        let mut filled = 0;
        while let Some(rest) = buffer.get_mut(filled..).filter(|rest| !rest.is_empty()) {
            let position = at + u64::try_from(filled).map_err(io::Error::other)?;
            match self.0.read_at(rest, position) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }
}

#[derive(Debug)]
struct RealLock(fs::File);

impl Drop for RealLock {
    fn drop(&mut self) {
        // Unlock explicitly: a forked child shares the descriptor until it calls exec, so closing
        // alone might not release the lock. If this fails, closing is the fallback.
        self.0.unlock().ok();
    }
}

impl Lock for RealLock {
    fn location(&self) -> io::Result<String> {
        let file = self.0.metadata()?;
        Ok(format!(
            "{} {} {}",
            boot_id()?.trim(),
            file.dev(),
            file.ino()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(root: &Path) -> RealDisk {
        RealDisk::open(root).unwrap()
    }

    #[test]
    fn lock_is_exclusive_until_dropped() {
        let root = tempfile::tempdir().unwrap();
        let first = disk(root.path());
        let second = disk(root.path());
        let lock = first.lock().unwrap();
        assert_eq!(second.lock().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(lock);
        second.lock().unwrap();
    }

    #[test]
    fn copied_directory_has_a_different_lock_location() {
        let roots = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let location = |root: &Path| disk(root).lock().unwrap().location().unwrap();
        let first = location(roots[0].path());
        assert_eq!(location(roots[0].path()), first);
        fs::copy(
            roots[0].path().join(LOCK_FILE),
            roots[1].path().join(LOCK_FILE),
        )
        .unwrap();
        assert_ne!(location(roots[1].path()), first);
    }

    #[test]
    fn read_past_the_end_is_short() {
        let root = tempfile::tempdir().unwrap();
        let disk = disk(&root.path().join("new"));
        let file = disk.create("a").unwrap();
        file.write_at(b"abc", 2).unwrap();
        file.sync().unwrap();
        let mut buffer = [9; 8];
        assert_eq!(file.read_at(&mut buffer, 1).unwrap(), 4);
        assert_eq!(buffer, *b"\0abc\x09\x09\x09\x09");
        assert_eq!(file.read_at(&mut buffer, 5).unwrap(), 0);
        assert_eq!(file.len().unwrap(), 5);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn allocation_keeps_the_content_and_adds_zeros() {
        let root = tempfile::tempdir().unwrap();
        let file = disk(root.path()).create("a").unwrap();
        file.write_at(b"abc", 0).unwrap();
        file.allocate(6).unwrap();
        assert_eq!(fs::read(root.path().join("a")).unwrap(), b"abc\0\0\0");
    }

    #[test]
    fn volume_reports_its_size() {
        let root = tempfile::tempdir().unwrap();
        let Volume {
            total_bytes,
            free_bytes,
        } = disk(root.path()).volume().unwrap();
        assert!(
            total_bytes > 1 << 20 && free_bytes <= total_bytes,
            "{free_bytes} of {total_bytes}"
        );
    }

    #[test]
    fn listing_reflects_create_rename_and_remove() {
        let root = tempfile::tempdir().unwrap();
        let disk = disk(root.path());
        disk.create_dir("wal").unwrap();
        disk.create_dir("wal").unwrap();
        disk.create("wal/b").unwrap();
        disk.create("wal/a").unwrap();
        assert_eq!(disk.list("wal").unwrap(), ["a", "b"]);
        disk.rename("wal/b", "wal/c").unwrap();
        disk.remove("wal/a").unwrap();
        disk.sync_dir("wal").unwrap();
        assert_eq!(disk.list("wal").unwrap(), ["c"]);
        assert_eq!(
            disk.open("wal/b").unwrap_err().kind(),
            io::ErrorKind::NotFound
        );
    }
}
