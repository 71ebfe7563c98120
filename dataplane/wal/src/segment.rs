//! File operations on segments and spares.

use std::io;
use std::sync::Arc;

use pyramid_protocol::LogId;

use crate::block::{self, BlockPlacement};
use crate::disk::{self, Disk, File};
use crate::files::FillMode;
use crate::frame::{Frame, SegmentHead};
use crate::types::{Config, FatalError, PurgeMark, Vote, WalIdentity};

/// The directory of the log, relative to the root of the disk.
pub const DIR: &str = "wal";

/// A new file is filled and synced in pieces of this size, so that a log flush waits for at most
/// one piece. In measurements, this size doubled the latency of such a flush. Pieces eight times as
/// large increased it tenfold, and filled the file only 50% faster.
const FILL_BYTES: u64 = 128 << 10;

/// The piece size while the file is urgently needed, which reduces the number of slow syncs.
const URGENT_FILL_BYTES: u64 = 1 << 20;

/// The kind of a file in the log directory, as parsed from its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WalFileName {
    /// A segment with this start LSN.
    Segment(u64),
    /// A spare with this number.
    Spare(u64),
    /// A temporary file that was never completed.
    Unfinished,
}

impl WalFileName {
    /// Parses a file name. Returns `None` for files that do not belong to the log.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        if name.ends_with(".tmp") {
            return Some(Self::Unfinished);
        }
        let stem = name.strip_suffix(".wal")?;
        if let Some(number) = stem.strip_prefix("spare-") {
            return number.parse().ok().map(Self::Spare);
        }
        let lsn = u64::from_str_radix(stem, 16).ok()?;
        (segment_path(lsn) == format!("{DIR}/{name}")).then_some(Self::Segment(lsn))
    }
}

pub(crate) fn segment_path(start_lsn: u64) -> String {
    format!("{DIR}/{start_lsn:016x}.wal")
}

pub(crate) fn spare_path(number: u64) -> String {
    format!("{DIR}/spare-{number}.wal")
}

/// Durably creates the log of a new replica, with one segment that contains only its head. Any log
/// left by an interrupted call is replaced.
///
/// # Errors
///
/// Returns the file system's error. The call may be retried.
///
/// # Panics
///
/// Panics if the largest block does not fit in a segment.
pub fn create(disk: &dyn Disk, config: &Config, identity: &WalIdentity) -> io::Result<()> {
    create_with(disk, config, identity, 0, &[])
}

/// Creates the log of a replica that starts from a checkpoint. The log continues after `after`, as
/// if all earlier entries had been purged.
///
/// # Errors
///
/// Fails like [`create`].
///
/// # Panics
///
/// Panics like [`create`].
pub fn create_after(
    disk: &dyn Disk,
    config: &Config,
    identity: &WalIdentity,
    after: LogId,
) -> io::Result<()> {
    // The vote forces the first election, and thus all new entries, into a later term.
    let vote = Vote {
        term: after.term,
        node_id: identity.node_id,
        committed: false,
    };
    let purged = PurgeMark {
        upto: after,
        complete_at: after.index,
    };
    let frames = [
        Frame::Vote(vote),
        Frame::Committed(after),
        Frame::Purged(purged),
    ];
    create_with(disk, config, identity, after.term, &frames)
}

fn create_with(
    disk: &dyn Disk,
    config: &Config,
    identity: &WalIdentity,
    term: u64,
    frames: &[Frame],
) -> io::Result<()> {
    block::check_config(config);
    disk.create_dir(DIR)?;
    disk.sync_dir("")?;
    let head = Frame::SegmentHead(SegmentHead {
        identity: *identity,
        vote: None,
        committed: None,
        purged: None,
        opened_at: None,
        open_count: 0,
    });
    let placement = BlockPlacement {
        lsn: 0,
        prev_header_crc: 0,
        open_count: 0,
        term,
        is_first: true,
        is_used: false,
        is_idle: false,
    };
    let mut bytes = Vec::new();
    let frames = std::iter::once(&head).chain(frames);
    block::encode(placement, block::seed(&identity.wal_id), frames, &mut bytes);
    let unfinished = format!("{DIR}/first.tmp");
    let written = fill(disk, &unfinished, config.segment_bytes, &mut || {
        FillMode::Urgent
    })
    .and_then(|file| {
        file.write_at(&bytes, 0)?;
        file.sync()
    });
    if written.is_err() {
        // Free the space of the partial file, because the volume may be full.
        disk.remove(&unfinished).ok();
    }
    written?;
    disk.rename(&unfinished, &segment_path(0))?;
    disk.sync_dir(DIR)
}

/// Creates a spare by filling or allocating a temporary file, syncing it, and then renaming it.
///
/// If the disk is full, the partial file is removed where possible. `pause` is called before each
/// piece, and returns how to continue.
pub(crate) fn create_spare(
    disk: &dyn Disk,
    number: u64,
    bytes: u64,
    pause: &mut dyn FnMut() -> FillMode,
) -> Result<(), FatalError> {
    let unfinished = format!("{DIR}/spare-{number}.tmp");
    let path = spare_path(number);
    let clean_up = |action, path: &str, source: io::Error| {
        if disk::is_full(&source) {
            // Remove the file under both names. The retry uses a new number, so a leftover would be
            // untracked and waste space.
            disk.remove(&unfinished).ok();
            disk.remove(&spare_path(number)).ok();
        }
        FatalError::Io {
            action,
            path: path.to_owned(),
            source: Arc::new(source),
        }
    };
    fill(disk, &unfinished, bytes, pause).map_err(|error| clean_up("fill", &unfinished, error))?;
    disk.rename(&unfinished, &path)
        .map_err(|error| clean_up("rename", &path, error))?;
    disk.sync_dir(DIR)
        .map_err(|error| clean_up("sync", DIR, error))
}

/// Turns a spare into a segment.
pub(crate) fn activate(disk: &dyn Disk, number: u64, start_lsn: u64) -> Result<(), FatalError> {
    rename(disk, &spare_path(number), &segment_path(start_lsn))
}

/// Turns a purged segment into a spare. The stale contents remain until they are overwritten.
pub(crate) fn recycle(disk: &dyn Disk, start_lsn: u64, number: u64) -> Result<(), FatalError> {
    // The rename is durable before the next one starts, so the remaining segments never have a gap.
    rename(disk, &segment_path(start_lsn), &spare_path(number))
}

/// Renames a file durably. The call may be retried if the directory sync found the disk full.
fn rename(disk: &dyn Disk, from: &str, to: &str) -> Result<(), FatalError> {
    match disk.rename(from, to) {
        // A previous attempt has already renamed the file.
        Err(error) if error.kind() == io::ErrorKind::NotFound && disk.open(to).is_ok() => {}
        renamed => renamed.map_err(io_error("rename", from))?,
    }
    disk.sync_dir(DIR).map_err(io_error("sync", DIR))
}

/// Removes a spare. This is not synced, because a spare that reappears after a power cut is still
/// usable.
pub(crate) fn discard(disk: &dyn Disk, number: u64) -> Result<(), FatalError> {
    let path = spare_path(number);
    disk.remove(&path).map_err(io_error("remove", &path))
}

/// Removes a purged segment or a spare durably. The call may be retried.
pub(crate) fn remove(disk: &dyn Disk, path: &str) -> Result<(), FatalError> {
    match disk.remove(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        removed => removed.map_err(io_error("remove", path))?,
    }
    disk.sync_dir(DIR).map_err(io_error("sync", DIR))
}

pub(crate) fn io_error(
    action: &'static str,
    path: &str,
) -> impl FnOnce(io::Error) -> FatalError + use<> {
    let path = path.to_owned();
    move |source| FatalError::Io {
        action,
        path,
        source: Arc::new(source),
    }
}

fn fill(
    disk: &dyn Disk,
    path: &str,
    bytes: u64,
    pause: &mut dyn FnMut() -> FillMode,
) -> io::Result<Arc<dyn File>> {
    let file = disk.create(path)?;
    let zeros = vec![0; usize::try_from(URGENT_FILL_BYTES.min(bytes)).map_err(io::Error::other)?];
    let mut at = 0;
    while at < bytes {
        let piece = match pause() {
            FillMode::Throttled => FILL_BYTES,
            FillMode::Allocate if file.allocate(bytes).is_ok() => {
                return file.sync().map(|()| file);
            }
            // Not every file system can allocate. If the disk is at fault, the write fails too.
            FillMode::Allocate | FillMode::Urgent => URGENT_FILL_BYTES,
        };
        let piece = piece.min(bytes - at);
        let len = usize::try_from(piece).map_err(io::Error::other)?;
        file.write_at(zeros.get(..len).unwrap_or_default(), at)?;
        file.sync()?;
        at += piece;
    }
    Ok(file)
}

/// Returns whether the log contains more than its first block.
///
/// # Errors
///
/// Fails if the first segment cannot be read.
pub fn is_used(disk: &dyn Disk, names: &[String]) -> io::Result<bool> {
    for name in names {
        match WalFileName::parse(name) {
            Some(WalFileName::Segment(0)) => {
                let file = disk.open(&segment_path(0))?;
                let mut head = [0; block::HEADER_LEN];
                file.read_at(&mut head, block::ALIGN_LSN)?;
                if head.iter().any(|byte| *byte != 0) {
                    return Ok(true);
                }
            }
            Some(WalFileName::Segment(_) | WalFileName::Spare(_)) => return Ok(true),
            Some(WalFileName::Unfinished) | None => {}
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::sim::{OperationKind, SimDisk};

    const BYTES: u64 = 3 * URGENT_FILL_BYTES;

    /// Creates a spare that is allocated after its first piece, and returns the number of syncs.
    fn allocate(disk: &SimDisk) -> Result<usize, FatalError> {
        let mut modes = [FillMode::Throttled].into_iter();
        create_spare(disk, 1, BYTES, &mut || {
            modes.next().unwrap_or(FillMode::Allocate)
        })?;
        let spare = disk
            .after_power_cut(|_| false)
            .contents(&spare_path(1))
            .unwrap();
        assert!(
            spare == vec![0; usize::try_from(BYTES).unwrap()],
            "the spare is not durable"
        );
        let is_spare_sync =
            |kind, path: &str| kind == OperationKind::Sync && path.contains("spare");
        Ok(disk
            .trace()
            .iter()
            .filter(|it| is_spare_sync(it.kind, &it.path))
            .count())
    }

    fn disk() -> SimDisk {
        let disk = SimDisk::new();
        disk.create_dir(DIR).unwrap();
        disk.sync_dir("").unwrap();
        disk
    }

    #[test]
    fn allocation_completes_a_spare_in_one_step() {
        assert_eq!(allocate(&disk()).unwrap(), 2);
    }

    #[test]
    fn spare_is_filled_if_the_allocation_fails() {
        let disk = disk();
        // The file is created, and its first piece is written and synced.
        disk.fail_at(disk.operations() + 3, io::ErrorKind::Unsupported);
        assert_eq!((allocate(&disk).unwrap(), disk.failures_hit()), (3, 1));
    }

    #[test]
    fn allocation_on_a_full_disk_leaves_no_file() {
        let disk = disk();
        disk.set_capacity(Some(BYTES - 1));
        let error = allocate(&disk).unwrap_err();
        assert!(
            matches!(&error, FatalError::Io { source, .. } if disk::is_full(source)),
            "{error}"
        );
        assert_eq!(disk.list(DIR).unwrap(), [""; 0]);
    }
}
