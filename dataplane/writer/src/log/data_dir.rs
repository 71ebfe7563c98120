//! The directory of one replica: who may use it, and whose it is.
//!
//! ```text
//! lock       held while a process uses the directory
//! identity   whose directory this is; written once
//! wal/       the log
//!
//! identity:
//! 0  8  magic "PYRAMID1"      8  4 version 3      12 4 zero
//! 16 16 cluster id            32 8 node id        40 16 disk id
//! 56 16 WAL id                72 4 crc32c of 0..72
//! ```
//!
//! The version is that of all files in the directory: it rises when any of them
//! changes in a way that an earlier program would misread, or when this one
//! would misread those of an earlier program.
//!
//! All integers are little endian. The disk id and the WAL id are random, drawn
//! when the directory is founded. A directory without identity is empty: it
//! waits to be told who it is, and never guesses from what else it holds.
//!
//! The identity is the last thing that is written when a directory is founded.
//! So a directory with an identity has a log, and one whose log is missing was
//! damaged; and after a crash in the middle the directory is empty and is
//! founded again.

use std::io;

use bytes::{Buf as _, BufMut as _};
use pyramid_protocol::Entropy;

use crate::log::{
    disk::{self, Disk, Volume},
    wal,
};
use crate::objects::checkpoint::{self, Checkpoint};

const MAGIC: &[u8; 8] = b"PYRAMID1";
const VERSION: u32 = 3;
const FILE: &str = "identity";
const UNFINISHED: &str = "identity.tmp";

/// Unit: bytes.
const IDENTITY_LEN: usize = 76;

/// Bytes that the checksum covers.
const CHECKED_LEN: usize = 72;

/// Whose directory it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster, drawn when it was bootstrapped.
    pub cluster_id: [u8; 16],
    /// The member of the cluster. `u64::MAX` is no node.
    pub node_id: u64,
    /// This volume.
    pub disk_id: [u8; 16],
    /// The log on it; seeds its checksums.
    pub wal_id: [u8; 16],
}

/// What a directory turned out to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contents {
    /// Nobody's yet.
    Empty,
    /// This replica's.
    Member(Identity),
}

/// Why a directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another process uses it. Stop that one first.
    #[error(
        "the data directory is in use by another process; stop that one first, or give this one a \
         directory of its own"
    )]
    Locked,

    /// The disk refused. Mend the volume and start again.
    #[error("{action} {path}")]
    Io {
        /// What was tried, as a verb.
        action: &'static str,
        /// The file.
        path: &'static str,
        /// What the operating system said.
        source: io::Error,
    },

    /// The volume is too small for a new log. Nothing is left on it.
    #[error(
        "no room: the log needs {} MiB, {} are free; free space on the volume of --data-dir, or give a \
         directory on another one",
        needed_bytes.div_ceil(1 << 20),
        free_bytes >> 20
    )]
    NoRoom {
        /// What a new log takes. Unit: bytes.
        needed_bytes: u64,
        /// Unit: bytes.
        free_bytes: u64,
    },

    /// The identity cannot be read, or is missing although there is a log. The
    /// replica must not take part in anything; its files are left as they are.
    #[error(
        "the identity of the data directory is {what}; replace this replica, or restore the volume if it \
         is the only one"
    )]
    Quarantined {
        /// What is wrong with it.
        what: &'static str,
    },

    /// Another version of the program wrote the directory. Start that one.
    #[error(
        "the data directory has format {version}, and this program reads format {VERSION}; start the \
         version that wrote it; only a new cluster can begin with an empty directory"
    )]
    Unsupported {
        /// What was found.
        version: u32,
    },

    /// The directory already belongs to somebody else.
    #[error("the data directory already belongs to node {node_id}, maybe of another cluster")]
    Foreign {
        /// Whose it is.
        node_id: u64,
    },
}

/// A directory that this process has locked.
#[derive(Debug)]
pub struct DataDir {
    disk: std::sync::Arc<dyn Disk>,
    contents: Contents,
    lock: Box<dyn disk::Lock>,
}

impl DataDir {
    /// Locks the directory and reads whose it is.
    ///
    /// # Errors
    ///
    /// All but [`Error::Foreign`] and [`Error::NoRoom`]. Nothing was written.
    pub fn open(disk: std::sync::Arc<dyn Disk>) -> Result<Self, Error> {
        let lock = disk.lock().map_err(|source| {
            if source.kind() == io::ErrorKind::WouldBlock {
                return Error::Locked;
            }
            Error::Io { action: "lock", path: "the data directory", source }
        })?;
        let contents = match read(disk.as_ref())? {
            Some(bytes) => {
                let identity = Identity::decode(&bytes)?;
                // Its name may be in memory only, from a process that was
                // killed before it could sync.
                disk.sync_dir("").map_err(failed("sync", "the data directory"))?;
                Contents::Member(identity)
            }
            None if holds_a_used_log(disk.as_ref())? => {
                return Err(Error::Quarantined { what: "missing" });
            }
            None => Contents::Empty,
        };
        Ok(Self { disk, contents, lock })
    }

    /// What the directory is.
    #[must_use]
    pub fn contents(&self) -> Contents {
        self.contents
    }

    /// See [`disk::Lock::place`].
    ///
    /// # Errors
    ///
    /// What the operating system said. The place is unknown.
    pub fn place(&self) -> io::Result<String> {
        self.lock.place()
    }

    /// The disk below it.
    #[must_use]
    pub fn disk(&self) -> &std::sync::Arc<dyn Disk> {
        &self.disk
    }

    /// Makes an empty directory a member's: an empty log, then the identity.
    /// For the member that it already is, it answers with the identity.
    ///
    /// # Errors
    ///
    /// [`Error::Foreign`] if it already is somebody else's, and nothing was
    /// written; [`Error::NoRoom`]; [`Error::Io`], and the call may be repeated by a new process.
    pub fn found(
        &mut self,
        cluster_id: [u8; 16],
        node_id: u64,
        entropy: &dyn Entropy,
        config: &wal::Config,
    ) -> Result<Identity, Error> {
        if let Contents::Member(identity) = self.contents {
            if (identity.cluster_id, identity.node_id) == (cluster_id, node_id) {
                return Ok(identity);
            }
            return Err(Error::Foreign { node_id: identity.node_id });
        }
        let identity = Identity::draw(cluster_id, node_id, entropy);
        let disk = self.disk.as_ref();
        create_log(disk, config, || wal::create(disk, config, &identity))?;
        // An interrupted recovery leaves one, and it would count for a new log.
        checkpoint::keep_only(disk, &[]).map_err(failed("remove", "checkpoint"))?;
        self.write_identity(identity)?;
        Ok(identity)
    }

    /// Gives an empty directory a checkpoint to begin with, and a log behind it. It stays empty, and the call
    /// may be repeated, until [`DataDir::write_identity`].
    ///
    /// # Errors
    ///
    /// As [`DataDir::found`].
    pub(crate) fn begin_with(
        &self,
        identity: &Identity,
        checkpoint: &Checkpoint,
        config: &wal::Config,
    ) -> Result<(), Error> {
        if let Contents::Member(Identity { node_id, .. }) = self.contents {
            return Err(Error::Foreign { node_id });
        }
        let (disk, covers) = (self.disk.as_ref(), checkpoint.base.covers);
        create_log(disk, config, || wal::create_after(disk, config, identity, covers))?;
        let written = checkpoint.write(disk, &identity.cluster_id);
        written.map_err(failed("write", "checkpoint"))?;
        let others = checkpoint::keep_only(disk, &[covers.index]);
        others.map_err(failed("remove", "checkpoint"))
    }

    /// The last step: from now on the directory is that of this member.
    ///
    /// # Errors
    ///
    /// [`Error::Io`].
    pub(crate) fn write_identity(&mut self, identity: Identity) -> Result<(), Error> {
        let disk = self.disk.as_ref();
        let write = || -> io::Result<()> {
            let file = disk.create(UNFINISHED)?;
            file.write_at(&identity.encode(), 0)?;
            file.sync()?;
            disk.rename(UNFINISHED, FILE)?;
            disk.sync_dir("")
        };
        write().map_err(failed("write", FILE))?;
        self.contents = Contents::Member(identity);
        Ok(())
    }
}

impl Identity {
    /// That of a new volume and a new log.
    pub(crate) fn draw(cluster_id: [u8; 16], node_id: u64, entropy: &dyn Entropy) -> Self {
        let (mut disk_id, mut wal_id) = ([0; 16], [0; 16]);
        entropy.fill(&mut disk_id);
        entropy.fill(&mut wal_id);
        Self { cluster_id, node_id, disk_id, wal_id }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(IDENTITY_LEN);
        bytes.put_slice(MAGIC);
        bytes.put_u32_le(VERSION);
        bytes.put_u32_le(0);
        bytes.put_slice(&self.cluster_id);
        bytes.put_u64_le(self.node_id);
        bytes.put_slice(&self.disk_id);
        bytes.put_slice(&self.wal_id);
        bytes.put_u32_le(crc32c::crc32c(&bytes));
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Error> {
        const DAMAGED: Error = Error::Quarantined { what: "damaged" };
        let (checked, crc) = bytes.split_at_checked(CHECKED_LEN).ok_or(DAMAGED)?;
        if crc != crc32c::crc32c(checked).to_le_bytes() {
            return Err(DAMAGED);
        }
        let mut fields = checked.strip_prefix(MAGIC.as_slice()).ok_or(DAMAGED)?;
        let version = fields.try_get_u32_le().map_err(|_| DAMAGED)?;
        let zero = fields.try_get_u32_le().map_err(|_| DAMAGED)?;
        if version != VERSION || zero != 0 {
            return Err(Error::Unsupported { version });
        }
        let mut identity =
            Self { cluster_id: [0; 16], node_id: 0, disk_id: [0; 16], wal_id: [0; 16] };
        fields.try_copy_to_slice(&mut identity.cluster_id).map_err(|_| DAMAGED)?;
        identity.node_id = fields.try_get_u64_le().map_err(|_| DAMAGED)?;
        fields.try_copy_to_slice(&mut identity.disk_id).map_err(|_| DAMAGED)?;
        fields.try_copy_to_slice(&mut identity.wal_id).map_err(|_| DAMAGED)?;
        Ok(identity)
    }
}

/// Checks that the first files of a new log fit on its volume.
///
/// # Errors
///
/// [`Error::NoRoom`]. A volume that does not report its size is taken to have room.
pub fn check_room(volume: Option<Volume>, config: &wal::Config) -> Result<(), Error> {
    let Some(Volume { total_bytes, free_bytes }) = volume else { return Ok(()) };
    let needed_bytes = config.new_log_bytes();
    if total_bytes > 0 && free_bytes < needed_bytes {
        return Err(Error::NoRoom { needed_bytes, free_bytes });
    }
    Ok(())
}

/// One that finds no room is reported with the room that it needs.
fn create_log(
    disk: &dyn Disk,
    config: &wal::Config,
    create: impl FnOnce() -> io::Result<()>,
) -> Result<(), Error> {
    let volume = disk.volume().ok();
    let Err(source) = create() else { return Ok(()) };
    if disk::is_full(&source) {
        check_room(volume, config)?;
    }
    Err(failed("create", "wal")(source))
}

fn read(disk: &dyn Disk) -> Result<Option<Vec<u8>>, Error> {
    let file = match disk.open(FILE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other.map_err(failed("open", FILE))?,
    };
    // One more, so that a longer file is seen.
    let mut bytes = vec![0; IDENTITY_LEN + 1];
    let read = file.read_at(&mut bytes, 0).map_err(failed("read", FILE))?;
    bytes.truncate(read);
    Ok(Some(bytes))
}

/// Whether the log holds more than what an interrupted founding leaves.
fn holds_a_used_log(disk: &dyn Disk) -> Result<bool, Error> {
    let names = match disk.list(wal::DIR) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        other => other.map_err(failed("list", wal::DIR))?,
    };
    wal::is_used(disk, &names).map_err(failed("read", wal::DIR))
}

fn failed(action: &'static str, path: &'static str) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::Io { action, path, source }
}

#[cfg(test)]
mod tests;
