//! The file calls that the Writer needs, on one directory.
//!
//! Everything durable of a replica lies below one root; paths are relative to
//! it, with `/`, and `""` is the root itself. [`RealDisk`] is the file system;
//! [`SimDisk`] has the same semantics in memory, and the faults.
//!
//! What a caller may rely on, and no more:
//! - written bytes are durable after [`File::sync`] of that file said so;
//! - a file that was created, renamed or removed is so durably after
//!   [`Disk::sync_dir`] of its directory said so;
//! - after a call failed, what it wanted may be done, half done or undone.
//!
//! Absent on purpose: append mode, truncation, memory maps, direct I/O.

mod sim;

use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::{self, BoxFuture};
use pyramid_protocol::create_directory;
pub use sim::{Operation, OperationKind, SECTOR_BYTES, SimDisk};

/// One directory with all that is below it.
pub trait Disk: Send + Sync + fmt::Debug {
    /// Creates an empty file, in the place of an older one of that name.
    ///
    /// # Errors
    ///
    /// What the file system said.
    fn create(&self, path: &str) -> io::Result<Arc<dyn File>>;

    /// Opens a file to read and to write.
    ///
    /// # Errors
    ///
    /// `NotFound`, or what the file system said.
    fn open(&self, path: &str) -> io::Result<Arc<dyn File>>;

    /// Gives a file another name in the same directory, in the place of an
    /// older file of that name.
    ///
    /// # Errors
    ///
    /// `NotFound`, or what the file system said.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    ///
    /// `NotFound`, or what the file system said.
    fn remove(&self, path: &str) -> io::Result<()>;

    /// The names in a directory, sorted, without `.` and `..`.
    ///
    /// # Errors
    ///
    /// `NotFound`, or what the file system said.
    fn list(&self, dir: &str) -> io::Result<Vec<String>>;

    /// Creates a directory. One that exists is left as it is.
    ///
    /// # Errors
    ///
    /// What the file system said.
    fn create_dir(&self, dir: &str) -> io::Result<()>;

    /// Makes durable which names a directory holds.
    ///
    /// # Errors
    ///
    /// What the file system said. The names may be durable or not.
    fn sync_dir(&self, dir: &str) -> io::Result<()>;

    /// How large the volume is that holds the directory.
    ///
    /// # Errors
    ///
    /// What the file system said.
    fn volume(&self) -> io::Result<Volume>;

    /// Takes the directory for this process until the lock is dropped.
    ///
    /// # Errors
    ///
    /// `WouldBlock` when somebody else has it, or what the file system said.
    fn lock(&self) -> io::Result<Box<dyn Lock>>;

    /// Waits while a simulated disk stalls. A log that runs as a task calls this before it writes,
    /// because [`File::sync`] must not block the only thread of a simulation.
    fn resumed(&self) -> BoxFuture<'_, ()> {
        Box::pin(future::ready(()))
    }
}

/// The volume that holds a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Volume {
    /// Its size. Unit: bytes.
    pub total_bytes: u64,
    /// What this process may still use. Unit: bytes.
    pub free_bytes: u64,
}

/// An open file.
pub trait File: Send + Sync + fmt::Debug {
    /// Writes all of `bytes` at `at` bytes from the start.
    ///
    /// # Errors
    ///
    /// What the file system said. Any part may be written.
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()>;

    /// Reads from `at` until `buffer` is full or the file ends; answers with
    /// the number of bytes read.
    ///
    /// # Errors
    ///
    /// What the file system said.
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize>;

    /// Makes durable what was written and the length.
    ///
    /// # Errors
    ///
    /// What the file system said. After a failure nothing is known about the
    /// bytes written since the last success, and a success of a later call
    /// says nothing about them.
    fn sync(&self) -> io::Result<()>;

    /// Unit: bytes.
    ///
    /// # Errors
    ///
    /// What the file system said.
    fn len(&self) -> io::Result<u64>;

    /// Whether the file has no bytes.
    ///
    /// # Errors
    ///
    /// What the file system said.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
}

/// A directory that is taken. It is free again when this is dropped.
pub trait Lock: Send + Sync + fmt::Debug {
    /// Identifies the lock among all machines, until its machine boots again. Two processes with the
    /// same place never hold it at the same time. A copy of the directory has another place.
    ///
    /// # Errors
    ///
    /// What the operating system said. The place is unknown.
    fn place(&self) -> io::Result<String>;
}

/// Whether the disk had no room, which may pass, unlike every other error.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

// The file system: buffered writes, `fdatasync`, `flock`.

/// The file whose lock stands for the whole directory.
const LOCK_FILE: &str = "lock";

/// Where Linux says which boot of which machine this is: random, and the same in all containers.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// A directory of the file system.
#[derive(Debug)]
pub struct RealDisk {
    root: PathBuf,
}

impl Volume {
    /// The volume that holds a directory.
    ///
    /// # Errors
    ///
    /// What the file system said.
    pub fn of(directory: &Path) -> io::Result<Self> {
        let volume = nix::sys::statvfs::statvfs(directory)?;
        let bytes = |blocks: u64| blocks.saturating_mul(volume.fragment_size());
        Ok(Self {
            total_bytes: bytes(volume.blocks()),
            free_bytes: bytes(volume.blocks_available()),
        })
    }
}

impl RealDisk {
    /// Opens the directory; creates it when it is missing.
    ///
    /// # Errors
    ///
    /// What the file system said.
    pub fn open(root: impl Into<PathBuf>) -> io::Result<Self> {
        let root = root.into();
        create_directory(&root, 0o777)?;
        Ok(Self { root })
    }

    fn path(&self, path: &str) -> PathBuf {
        if path.is_empty() { self.root.clone() } else { self.root.join(path) }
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
        let file = fs::OpenOptions::new().read(true).write(true).open(self.path(path))?;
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
            // A name that is not UTF-8 is none of ours.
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
        // Goes on after a short write and after an interruption.
        self.0.write_all_at(bytes, at)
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
        // Closing alone would not do: a child process that has just been made has a copy of the file
        // until it is another program. A failure leaves what closing does.
        self.0.unlock().ok();
    }
}

impl Lock for RealLock {
    fn place(&self) -> io::Result<String> {
        let (boot, file) = (fs::read_to_string(BOOT_ID)?, self.0.metadata()?);
        Ok(format!("{} {} {}", boot.trim(), file.dev(), file.ino()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(root: &Path) -> RealDisk {
        RealDisk::open(root).unwrap()
    }

    #[test]
    fn a_second_lock_is_refused_until_the_first_is_dropped() {
        let root = tempfile::tempdir().unwrap();
        let (first, second) = (disk(root.path()), disk(root.path()));
        let lock = first.lock().unwrap();
        assert_eq!(second.lock().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(lock);
        second.lock().unwrap();
    }

    #[test]
    fn a_copy_of_a_directory_has_another_place() {
        let roots = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let place = |root: &Path| disk(root).lock().unwrap().place().unwrap();
        let first = place(roots[0].path());
        assert_eq!(place(roots[0].path()), first);
        fs::copy(roots[0].path().join(LOCK_FILE), roots[1].path().join(LOCK_FILE)).unwrap();
        assert_ne!(place(roots[1].path()), first);
    }

    #[test]
    fn a_read_past_the_end_is_short() {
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

    #[test]
    fn a_volume_has_a_size() {
        let root = tempfile::tempdir().unwrap();
        let Volume { total_bytes, free_bytes } = disk(root.path()).volume().unwrap();
        assert!(
            total_bytes > 1 << 20 && free_bytes <= total_bytes,
            "{free_bytes} of {total_bytes}"
        );
    }

    #[test]
    fn names_follow_create_rename_and_remove() {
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
        assert_eq!(disk.open("wal/b").unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
