//! The data directory of a replica: its lock and its identity.
//!
//! ```text
//! lock       held while a process uses the directory
//! identity   the replica that owns the directory; written once
//! fence      why the replica must not serve; present only while it is fenced
//! wal/       the write-ahead log
//!
//! identity:
//! 0  8  magic "PYRAMID1"      8  4 version 1      12 4 zero
//! 16 16 cluster id            32 8 node id        40 16 disk id
//! 56 16 WAL id                72 4 crc32c of 0..72
//!
//! fence:
//! 0  4  crc32c of the rest    4  .. stored.v1.Fence
//! ```
//!
//! The version covers all files in the directory. It is incremented whenever a format changes so
//! that either an older or a newer program would misread it.
//!
//! All integers are little endian. The disk id and the WAL id are generated randomly at bootstrap.
//! A directory without an identity is empty and waits to be bootstrapped; the identity is never
//! inferred from other files.
//!
//! Bootstrap writes the identity last. A directory with an identity therefore has a log, unless it
//! is damaged. After a crash during bootstrap, the directory is still empty and is bootstrapped
//! again.

use std::io;
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _};
use prost::Message as _;
use pyramid_protocol::LogId;
use pyramid_protocol::checksum::crc32c;
use pyramid_protocol::pb::stored::v1::Fence;
use pyramid_protocol::stored::{DecodeError, decode};
use pyramid_runtime::Entropy;
use pyramid_wal::disk::{self, Disk, Volume};
use pyramid_wal::{self as wal, WalIdentity};

/// The directory of the checkpoint files.
pub(crate) const CHECKPOINT_DIR: &str = "checkpoint";

const MAGIC: &[u8; 8] = b"PYRAMID1";
const VERSION: u32 = 1;
pub(crate) const IDENTITY_FILE: &str = "identity";
const TEMP_FILE: &str = "identity.tmp";
const FENCE_FILE: &str = "fence";
const TEMP_FENCE_FILE: &str = "fence.tmp";

const IDENTITY_LEN: usize = 76;

/// The number of bytes that the checksum covers.
const CHECKED_LEN: usize = 72;

/// The state of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataDirState {
    /// The directory has no identity yet.
    Empty,
    /// The directory belongs to this cluster member.
    Member(WalIdentity),
}

/// The reason why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another process holds the lock.
    #[error(
        "the data directory is in use by another process; stop that process, or use a different \
         directory"
    )]
    Locked,

    /// A disk operation failed. Fix the volume and restart.
    #[error("{action} {path}")]
    Io {
        action: &'static str,
        path: &'static str,
        source: io::Error,
    },

    /// The volume is too small for a new log. No files are left on it.
    #[error(
        "not enough space: the log needs {} MiB, but {} MiB are free; free space on the volume of \
         --data-dir, or use a directory on another volume",
        needed_bytes.div_ceil(1 << 20),
        free_bytes >> 20
    )]
    NoSpace { needed_bytes: u64, free_bytes: u64 },

    /// The identity is unreadable, or is missing although a log exists. The replica must not join
    /// its cluster, and its files are left untouched.
    #[error(
        "the identity of the data directory is {what}; if the Writer has other replicas, move \
         this directory away and run `pyramid replica replace`; otherwise restore the volume, or run `pyramid recover` with a new data \
         directory"
    )]
    Quarantined { what: &'static str },

    /// The directory was written by an incompatible version.
    #[error(
        "the data directory has format {version}, but this version reads format {VERSION}; run \
         the version that wrote it, or start a new cluster with an empty directory"
    )]
    Unsupported { version: u32 },

    /// A file is intact, but has a field that this version does not know.
    #[error("the file `{path}` was written by a newer version; start that version again")]
    UnknownField { path: &'static str },

    /// The directory already belongs to another node or cluster.
    #[error(
        "the data directory already belongs to node {node_id}, possibly of another cluster; mount \
         the right volume, or choose a new --data-dir"
    )]
    NodeMismatch { node_id: u64 },
}

/// A data directory that is locked by this process.
#[derive(Debug)]
pub struct DataDir {
    disk: Arc<dyn Disk>,
    contents: DataDirState,
    lock: Box<dyn disk::Lock>,
}

impl DataDir {
    /// Locks the directory and reads its identity.
    ///
    /// # Errors
    ///
    /// Returns any error except [`Error::NodeMismatch`] and [`Error::NoSpace`]. Nothing is written.
    pub fn open(disk: Arc<dyn Disk>) -> Result<Self, Error> {
        let lock = disk.lock().map_err(|source| {
            if source.kind() == io::ErrorKind::WouldBlock {
                return Error::Locked;
            }
            Error::Io {
                action: "lock",
                path: "the data directory",
                source,
            }
        })?;
        let contents = match read(disk.as_ref())? {
            Some(bytes) => {
                let identity = decode_identity(&bytes)?;
                // A previous process may have been killed before it synced the rename.
                disk.sync_dir("")
                    .map_err(io_error("sync", "the data directory"))?;
                DataDirState::Member(identity)
            }
            None if has_used_log(disk.as_ref())? => {
                return Err(Error::Quarantined { what: "missing" });
            }
            None => DataDirState::Empty,
        };
        Ok(Self {
            disk,
            contents,
            lock,
        })
    }

    /// Returns the state of the directory.
    #[must_use]
    pub fn contents(&self) -> DataDirState {
        self.contents
    }

    /// Returns the [location](disk::Lock::location) of the directory's lock.
    ///
    /// # Errors
    ///
    /// Fails if the operating system does not provide the location.
    pub fn location(&self) -> io::Result<String> {
        self.lock.location()
    }

    /// Returns the underlying disk.
    #[must_use]
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Bootstraps an empty directory by creating an empty log and then the identity. If the
    /// directory already belongs to this node, returns the existing identity.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NodeMismatch`], without writing, if the directory belongs to another node, and
    /// [`Error::NoSpace`] if the volume is too small. After [`Error::Io`], a new process may retry.
    pub fn bootstrap(
        &mut self,
        cluster_id: [u8; 16],
        node_id: u64,
        entropy: &dyn Entropy,
        config: &wal::Config,
    ) -> Result<WalIdentity, Error> {
        if let DataDirState::Member(identity) = self.contents {
            if (identity.cluster_id, identity.node_id) == (cluster_id, node_id) {
                return Ok(identity);
            }
            return Err(Error::NodeMismatch {
                node_id: identity.node_id,
            });
        }
        let identity = WalIdentity::generate(cluster_id, node_id, entropy);
        let disk = self.disk.as_ref();
        create_log(disk, config, || wal::create(disk, config, &identity))?;
        // An interrupted recovery may have left a checkpoint, which must not apply to the new log.
        retain_checkpoints(disk, &[]).map_err(io_error("remove", "checkpoint"))?;
        self.write_identity(identity)?;
        Ok(identity)
    }

    /// Restores an empty directory from a checkpoint that ends at `covers`, and creates a log that
    /// continues after it. The directory still counts as empty, and the call may be repeated, until
    /// [`DataDir::write_identity`].
    ///
    /// # Errors
    ///
    /// Fails like [`DataDir::bootstrap`].
    pub(crate) fn restore(
        &self,
        identity: &WalIdentity,
        covers: LogId,
        config: &wal::Config,
        write_checkpoint: impl FnOnce(&dyn Disk) -> io::Result<u64>,
    ) -> Result<(), Error> {
        if let DataDirState::Member(WalIdentity { node_id, .. }) = self.contents {
            return Err(Error::NodeMismatch { node_id });
        }
        let disk = self.disk.as_ref();
        create_log(disk, config, || {
            wal::create_after(disk, config, identity, covers)
        })?;
        write_checkpoint(disk).map_err(io_error("write", "checkpoint"))?;
        retain_checkpoints(disk, &[covers.index]).map_err(io_error("remove", "checkpoint"))
    }

    /// Writes the identity, which commits a bootstrap or recovery.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the write fails.
    pub(crate) fn write_identity(&mut self, identity: WalIdentity) -> Result<(), Error> {
        let disk = self.disk.as_ref();
        let write = || -> io::Result<()> {
            let file = disk.create(TEMP_FILE)?;
            file.write_at(&encode_identity(&identity), 0)?;
            file.sync()?;
            disk.rename(TEMP_FILE, IDENTITY_FILE)?;
            disk.sync_dir("")
        };
        write().map_err(io_error("write", IDENTITY_FILE))?;
        self.contents = DataDirState::Member(identity);
        Ok(())
    }
}

pub(crate) fn encode_identity(identity: &WalIdentity) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(IDENTITY_LEN);
    bytes.put_slice(MAGIC);
    bytes.put_u32_le(VERSION);
    bytes.put_u32_le(0);
    bytes.put_slice(&identity.cluster_id);
    bytes.put_u64_le(identity.node_id);
    bytes.put_slice(&identity.disk_id);
    bytes.put_slice(&identity.wal_id);
    bytes.put_u32_le(crc32c(&bytes));
    bytes
}

pub(crate) fn decode_identity(bytes: &[u8]) -> Result<WalIdentity, Error> {
    const DAMAGED_ERROR: Error = Error::Quarantined { what: "damaged" };
    let (checked, crc) = bytes.split_at_checked(CHECKED_LEN).ok_or(DAMAGED_ERROR)?;
    if crc != crc32c(checked).to_le_bytes() {
        return Err(DAMAGED_ERROR);
    }
    let mut fields = checked
        .strip_prefix(MAGIC.as_slice())
        .ok_or(DAMAGED_ERROR)?;
    let version = fields.try_get_u32_le().map_err(|_| DAMAGED_ERROR)?;
    let zero = fields.try_get_u32_le().map_err(|_| DAMAGED_ERROR)?;
    if version != VERSION || zero != 0 {
        return Err(Error::Unsupported { version });
    }
    let mut identity = WalIdentity {
        cluster_id: [0; 16],
        node_id: 0,
        disk_id: [0; 16],
        wal_id: [0; 16],
    };
    fields
        .try_copy_to_slice(&mut identity.cluster_id)
        .map_err(|_| DAMAGED_ERROR)?;
    identity.node_id = fields.try_get_u64_le().map_err(|_| DAMAGED_ERROR)?;
    fields
        .try_copy_to_slice(&mut identity.disk_id)
        .map_err(|_| DAMAGED_ERROR)?;
    fields
        .try_copy_to_slice(&mut identity.wal_id)
        .map_err(|_| DAMAGED_ERROR)?;
    Ok(identity)
}

/// Returns the fence that [`write_fence`] has stored, if any.
///
/// # Errors
///
/// Fails if the file is unreadable, damaged or from a newer version.
pub(crate) fn read_fence(disk: &dyn Disk) -> Result<Option<Fence>, Error> {
    let file = match disk.open(FENCE_FILE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file,
    };
    let read = file.and_then(|file| {
        let mut bytes = vec![0; usize::try_from(file.len()?).map_err(io::Error::other)?];
        file.read_at(&mut bytes, 0).map(|_| bytes)
    });
    let bytes = read.map_err(io_error("read", FENCE_FILE))?;
    let intact = bytes
        .split_first_chunk()
        .filter(|(crc, encoded)| u32::from_le_bytes(**crc) == crc32c(encoded));
    match intact.map(|(_, encoded)| decode::<Fence>(encoded)) {
        Some(Ok(fence)) => Ok(Some(fence)),
        Some(Err(DecodeError::Unknown)) => Err(Error::UnknownField { path: FENCE_FILE }),
        Some(Err(DecodeError::Malformed(_))) | None => Err(Error::Quarantined {
            what: "damaged in its file `fence`",
        }),
    }
}

/// Stores or removes the fence durably.
///
/// # Errors
///
/// Returns the file system error. Safe to retry.
pub(crate) fn write_fence(disk: &dyn Disk, fence: Option<&Fence>) -> io::Result<()> {
    if let Some(fence) = fence {
        let encoded = fence.encode_to_vec();
        let file = disk.create(TEMP_FENCE_FILE)?;
        file.write_at(&[&crc32c(&encoded).to_le_bytes(), &*encoded].concat(), 0)?;
        file.sync()?;
        disk.rename(TEMP_FENCE_FILE, FENCE_FILE)?;
    } else if disk.list("")?.iter().any(|name| name == FENCE_FILE) {
        disk.remove(FENCE_FILE)?;
    }
    disk.sync_dir("")
}

/// Checks that the initial segments of a new log fit on the volume.
///
/// # Errors
///
/// Returns [`Error::NoSpace`]. A volume that does not report its size passes the check.
pub fn check_free_space(volume: Option<Volume>, config: &wal::Config) -> Result<(), Error> {
    let Some(Volume {
        total_bytes,
        free_bytes,
    }) = volume
    else {
        return Ok(());
    };
    let needed_bytes = config.new_log_bytes();
    if total_bytes > 0 && free_bytes < needed_bytes {
        return Err(Error::NoSpace {
            needed_bytes,
            free_bytes,
        });
    }
    Ok(())
}

/// Removes all checkpoint files, including unfinished ones, except those with these indexes.
///
/// # Errors
///
/// Returns the file system error. Safe to retry.
pub fn retain_checkpoints(disk: &dyn Disk, retained: &[u64]) -> io::Result<()> {
    let names = match disk.list(CHECKPOINT_DIR) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        names => names?,
    };
    let mut removed = false;
    for name in names {
        let is_ours = name.ends_with(".ckpt") || name.ends_with(".ckpt.tmp");
        if is_ours
            && !retained
                .iter()
                .any(|index| name == checkpoint_file_name(*index))
        {
            disk.remove(&format!("{CHECKPOINT_DIR}/{name}"))?;
            removed = true;
        }
    }
    if removed {
        disk.sync_dir(CHECKPOINT_DIR)
    } else {
        Ok(())
    }
}

pub(crate) fn checkpoint_file_name(index: u64) -> String {
    format!("{index:016x}.ckpt")
}

/// Runs `create`, and reports a full disk together with the space that the log needs.
fn create_log(
    disk: &dyn Disk,
    config: &wal::Config,
    create: impl FnOnce() -> io::Result<()>,
) -> Result<(), Error> {
    let volume = disk.volume().ok();
    let Err(source) = create() else { return Ok(()) };
    if disk::is_full(&source) {
        check_free_space(volume, config)?;
    }
    Err(io_error("create", "wal")(source))
}

fn read(disk: &dyn Disk) -> Result<Option<Vec<u8>>, Error> {
    let file = match disk.open(IDENTITY_FILE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other.map_err(io_error("open", IDENTITY_FILE))?,
    };
    // Read one extra byte to detect an overlong file.
    let mut bytes = vec![0; IDENTITY_LEN + 1];
    let read = file
        .read_at(&mut bytes, 0)
        .map_err(io_error("read", IDENTITY_FILE))?;
    bytes.truncate(read);
    Ok(Some(bytes))
}

/// Returns whether the log contains more than an interrupted bootstrap would leave.
fn has_used_log(disk: &dyn Disk) -> Result<bool, Error> {
    let names = match disk.list(wal::DIR) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        other => other.map_err(io_error("list", wal::DIR))?,
    };
    wal::is_used(disk, &names).map_err(io_error("read", wal::DIR))
}

fn io_error(action: &'static str, path: &'static str) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::Io {
        action,
        path,
        source,
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::stored::v1 as stored;
    use pyramid_runtime::SeededEntropy;
    use pyramid_state::State;
    use pyramid_state::view::StateImage;
    use pyramid_wal::disk::sim::{OperationKind, SimDisk};

    use super::*;
    use crate::objects::checkpoint::{self, Checkpoint};

    const CLUSTER: [u8; 16] = [7; 16];

    fn config() -> wal::Config {
        wal::Config {
            segment_bytes: 16384,
            block_bytes_max: 4096,
            entry_bytes_max: 4096,
            ..wal::Config::new(1 << 20, 1 << 16)
        }
    }

    fn open(disk: &SimDisk) -> Result<DataDir, Error> {
        DataDir::open(Arc::new(disk.clone()))
    }

    fn bootstrap(disk: &SimDisk) -> Result<WalIdentity, Error> {
        open(disk)?.bootstrap(CLUSTER, 3, &SeededEntropy::new(1), &config())
    }

    #[test]
    fn bootstrap_is_durable_and_idempotent() {
        let disk = SimDisk::new();
        assert_eq!(open(&disk).unwrap().contents(), DataDirState::Empty);
        let identity = bootstrap(&disk).unwrap();
        assert_eq!((identity.cluster_id, identity.node_id), (CLUSTER, 3));
        assert_ne!(identity.disk_id, identity.wal_id);
        let disk = disk.after_power_cut(|_| false);
        assert_eq!(
            open(&disk).unwrap().contents(),
            DataDirState::Member(identity)
        );
        assert_eq!(
            bootstrap(&disk).unwrap(),
            identity,
            "bootstrap must be idempotent"
        );
        wal::Wal::open_driven(Arc::new(disk), config(), &identity, None).unwrap();
    }

    #[test]
    fn bootstrap_for_another_cluster_or_node_is_refused() {
        let disk = SimDisk::new();
        let identity = bootstrap(&disk).unwrap();
        let before = disk.contents("identity").unwrap();
        for (cluster_id, node_id) in [([8; 16], 3), (CLUSTER, 4)] {
            let mut dir = open(&disk).unwrap();
            let refused = dir.bootstrap(cluster_id, node_id, &SeededEntropy::new(2), &config());
            assert!(
                matches!(refused, Err(Error::NodeMismatch { node_id: 3 })),
                "{refused:?}"
            );
        }
        assert_eq!(disk.contents("identity").unwrap(), before);
        assert_eq!(
            open(&disk).unwrap().contents(),
            DataDirState::Member(identity)
        );
    }

    #[test]
    fn second_process_finds_the_directory_locked() {
        let disk = SimDisk::new();
        let first = open(&disk).unwrap();
        assert!(matches!(open(&disk), Err(Error::Locked)));
        drop(first);
        open(&disk).unwrap();
    }

    #[test]
    fn bootstrap_can_be_repeated_after_any_crash() {
        let reference = SimDisk::new();
        bootstrap(&reference).unwrap();
        let mut states = 0;
        for crash_at in 0..=reference.operations() {
            let disk = SimDisk::new();
            disk.crash_at(crash_at);
            let result = bootstrap(&disk);
            assert_eq!(
                result.is_ok(),
                crash_at == reference.operations(),
                "crash at {crash_at}"
            );
            let pending = disk.pending();
            for mask in 0..1u32 << pending {
                let disk = disk.after_power_cut(|piece| mask >> piece & 1 == 1);
                let contents = open(&disk).unwrap().contents();
                let identity = bootstrap(&disk).unwrap();
                if let DataDirState::Member(member) = contents {
                    assert_eq!(identity, member);
                }
                if let Ok(result) = &result {
                    assert_eq!(identity, *result);
                }
                let disk = disk.after_power_cut(|_| false);
                wal::Wal::open_driven(Arc::new(disk), config(), &identity, None).unwrap();
                states += 1;
            }
        }
        assert!(states > 30, "only {states} crash states");
    }

    /// Restores the directory from a minimal checkpoint, as a recovery would.
    fn restore(dir: &DataDir, identity: &WalIdentity, covers: LogId) {
        let state = State::from_image(stored::State {
            feature_level: 1,
            applied_term: covers.term,
            applied_index: covers.index,
            membership_index: u64::MAX,
            ..stored::State::default()
        });
        let image = StateImage {
            state: state.unwrap(),
            ..StateImage::default()
        };
        let base = wal::CheckpointBase {
            covers,
            flushed_lsn: 0,
            terms: Vec::new(),
        };
        let write = |disk: &dyn Disk| Checkpoint { image, base }.write(disk, &CLUSTER);
        dir.restore(identity, covers, &config(), write).unwrap();
    }

    #[test]
    fn restored_log_continues_after_the_checkpoint() {
        let disk = SimDisk::new();
        let covers = LogId {
            term: 7,
            index: 1 << 40,
        };
        let mut dir = open(&disk).unwrap();
        let identity = WalIdentity::generate(CLUSTER, 3, &SeededEntropy::new(1));
        // The first iteration simulates an interrupted recovery.
        for covers in [LogId { term: 6, index: 9 }, covers] {
            restore(&dir, &identity, covers);
        }
        dir.write_identity(identity).unwrap();
        drop(dir);
        let disk = disk.after_power_cut(|_| false);
        assert_eq!(
            open(&disk).unwrap().contents(),
            DataDirState::Member(identity)
        );
        let found = checkpoint::find(&disk, &CLUSTER).unwrap();
        assert_eq!(
            found
                .on_disk
                .iter()
                .map(|info| info.index)
                .collect::<Vec<_>>(),
            [covers.index]
        );
        let base = found.newest.unwrap().base;
        let (wal, opened, _driver) =
            wal::Wal::open_driven(Arc::new(disk), config(), &identity, Some(&base)).unwrap();
        assert_eq!(
            (opened.last, opened.committed, opened.first_index),
            (Some(covers), Some(covers), None)
        );
        assert_eq!(opened.opened_at, Some(covers.index));
        assert_eq!(
            opened.vote.map(|vote| (vote.term, vote.committed)),
            Some((covers.term, false))
        );
        let next = LogId {
            term: 8,
            index: covers.index + 1,
        };
        let entry = wal::LogEntry {
            id: next,
            payload: bytes::Bytes::from_static(b"next"),
        };
        wal.append(vec![entry], Box::new(|_| ())).unwrap();
    }

    #[test]
    fn bootstrap_removes_checkpoints_of_an_interrupted_recovery() {
        let disk = SimDisk::new();
        let dir = open(&disk).unwrap();
        let identity = WalIdentity::generate(CLUSTER, 3, &SeededEntropy::new(1));
        restore(&dir, &identity, LogId { term: 7, index: 9 });
        drop(dir);
        assert_eq!(open(&disk).unwrap().contents(), DataDirState::Empty);
        bootstrap(&disk).unwrap();
        assert!(checkpoint::find(&disk, &CLUSTER).unwrap().newest.is_none());
    }

    #[test]
    fn too_small_volume_is_reported_and_left_unchanged() {
        let disk = SimDisk::new();
        disk.set_capacity(Some(12 << 10));
        let refused = bootstrap(&disk);
        let expected: Result<WalIdentity, _> = Err(Error::NoSpace {
            needed_bytes: 48 << 10,
            free_bytes: 12 << 10,
        });
        assert_eq!(
            format!("{refused:?}"),
            format!("{expected:?}"),
            "{expected:?}"
        );
        assert_eq!(disk.list("wal").unwrap(), Vec::<String>::new());
        let error = Error::NoSpace {
            needed_bytes: 64 << 20,
            free_bytes: 60 << 20,
        }
        .to_string();
        assert!(
            error.starts_with("not enough space: the log needs 64 MiB, but 60 MiB are free;"),
            "{error}"
        );
        disk.set_capacity(Some(32 << 10));
        bootstrap(&disk).unwrap();
    }

    #[test]
    fn new_log_needs_space_for_its_spares() {
        let needed = |total_bytes: u64, free_bytes: u64| {
            let volume = Some(Volume {
                total_bytes,
                free_bytes,
            });
            match check_free_space(volume, &wal::Config::new(wal::default_bytes_max(volume), 0)) {
                Ok(()) => None,
                Err(Error::NoSpace { needed_bytes, .. }) => Some(needed_bytes >> 20),
                Err(error) => panic!("{error}"),
            }
        };
        assert_eq!(needed(400 << 20, 100 << 20), Some(192));
        assert_eq!(needed(400 << 20, 192 << 20), None);
        assert_eq!(
            needed(100 << 20, 100 << 20),
            Some(128),
            "the budget allows two files"
        );
    }

    #[test]
    fn every_flipped_bit_of_the_identity_is_detected() {
        let disk = SimDisk::new();
        bootstrap(&disk).unwrap();
        for bit in 0..IDENTITY_LEN * 8 {
            let disk = disk.after_kill();
            disk.damage("identity", |bytes| bytes[bit / 8] ^= 1 << (bit % 8))
                .unwrap();
            let refused = open(&disk).map(|dir| dir.contents());
            let is_detected = matches!(refused, Err(Error::Quarantined { what: "damaged" }));
            assert!(is_detected, "bit {bit}: {refused:?}");
        }
        for len in [0, IDENTITY_LEN - 1, IDENTITY_LEN + 1] {
            let disk = disk.after_kill();
            disk.damage("identity", |bytes| bytes.resize(len, 0))
                .unwrap();
            assert!(
                matches!(open(&disk), Err(Error::Quarantined { .. })),
                "{len} bytes"
            );
        }
    }

    #[test]
    fn other_format_is_refused() {
        let disk = SimDisk::new();
        bootstrap(&disk).unwrap();
        for other in [0, 2] {
            disk.damage("identity", |bytes| {
                bytes[8] = other;
                let crc = crc32c(&bytes[..CHECKED_LEN]);
                bytes[CHECKED_LEN..].copy_from_slice(&crc.to_le_bytes());
            })
            .unwrap();
            let refused = open(&disk);
            assert!(
                matches!(refused, Err(Error::Unsupported { version }) if version == u32::from(other)),
                "{refused:?}"
            );
        }
    }

    #[test]
    fn used_log_without_identity_is_quarantined() {
        let disk = SimDisk::new();
        let identity = bootstrap(&disk).unwrap();
        let lost = disk.after_kill();
        lost.lose("identity").unwrap();
        assert_eq!(
            open(&lost).unwrap().contents(),
            DataDirState::Empty,
            "the log was never used"
        );

        let (wal, _, mut driver) =
            wal::Wal::open_driven(Arc::new(disk.clone()), config(), &identity, None).unwrap();
        let vote = wal::Vote {
            term: 1,
            node_id: 3,
            committed: false,
        };
        wal.save_vote(vote, Box::new(|_| ())).unwrap();
        driver.turn(std::time::Duration::ZERO);
        disk.lose("identity").unwrap();
        assert!(matches!(
            open(&disk),
            Err(Error::Quarantined { what: "missing" })
        ));
    }

    #[test]
    fn bootstrap_can_be_repeated_after_a_failed_sync() {
        let reference = SimDisk::new();
        bootstrap(&reference).unwrap();
        let syncs = reference.trace().into_iter().enumerate();
        let syncs = syncs.filter(|(_, operation)| {
            matches!(operation.kind, OperationKind::Sync | OperationKind::SyncDir)
        });
        for (at, operation) in syncs {
            let disk = SimDisk::new();
            disk.fail_at(at, io::ErrorKind::Other);
            let failed = bootstrap(&disk);
            assert!(
                matches!(failed, Err(Error::Io { .. })),
                "{operation:?}: {failed:?}"
            );
            let disk = disk.after_kill();
            let identity = bootstrap(&disk).unwrap();
            let disk = disk.after_power_cut(|_| false);
            assert_eq!(
                open(&disk).unwrap().contents(),
                DataDirState::Member(identity)
            );
            wal::Wal::open_driven(Arc::new(disk), config(), &identity, None).unwrap();
        }
    }
}
