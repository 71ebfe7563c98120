//! Segments and spares as files.

use std::io;
use std::sync::Arc;

use crate::log::disk::{self, Disk, File};
use crate::log::wal::block::{self, Place};
use crate::log::wal::frame::{Frame, SegmentHead};
use crate::log::wal::{Config, Fatal, Identity, LogId, Purged, Vote};

/// The directory of the log, below the root of the disk.
pub const DIR: &str = "wal";

/// A new file is filled and synced piece by piece, so that it never competes
/// with the log for more than one of them. Each is so short that a flush which
/// meets it takes twice as long; eight times as much made it ten times, and
/// filled a file only half as fast again. Unit: bytes.
const FILL_BYTES: u64 = 128 << 10;

/// The same while somebody waits for the file: each sync may take long. Unit: bytes.
const HASTY_FILL_BYTES: u64 = 1 << 20;

/// What a name in the directory stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Name {
    /// A segment, by its first LSN.
    Segment(u64),
    /// A spare, by its number.
    Spare(u64),
    /// A file that was not finished.
    Unfinished,
}

impl Name {
    /// `None`: not one of ours.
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

/// Creates the log of a new replica: one segment with its head, durable.
///
/// A log that an earlier, interrupted call left is replaced.
///
/// # Errors
///
/// What the file system said; to be called again.
///
/// # Panics
///
/// If the largest block does not fit in a segment.
pub fn create(disk: &dyn Disk, config: &Config, identity: &Identity) -> io::Result<()> {
    create_with(disk, config, identity, 0, &[])
}

/// The same for a replica that begins with a checkpoint: the log continues behind `after`, as if all up to
/// there had been purged.
///
/// # Errors
///
/// As [`create`].
///
/// # Panics
///
/// As [`create`].
pub fn create_after(
    disk: &dyn Disk,
    config: &Config,
    identity: &Identity,
    after: LogId,
) -> io::Result<()> {
    // The first election is in a later term, and so are the entries that follow.
    let vote = Vote { term: after.term, node_id: identity.node_id, committed: false };
    let purged = Purged { upto: after, complete_at: after.index };
    let frames = [Frame::Vote(vote), Frame::Committed(after), Frame::Purged(purged)];
    create_with(disk, config, identity, after.term, &frames)
}

fn create_with(
    disk: &dyn Disk,
    config: &Config,
    identity: &Identity,
    term: u64,
    frames: &[Frame],
) -> io::Result<()> {
    config.check();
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
    let place = Place {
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
    block::encode(place, block::seed(&identity.wal_id), frames, &mut bytes);
    let unfinished = format!("{DIR}/first.tmp");
    let written = fill(disk, &unfinished, config.segment_bytes, &mut || true).and_then(|file| {
        file.write_at(&bytes, 0)?;
        file.sync()
    });
    if written.is_err() {
        // A volume without room for it gets back what it took.
        disk.remove(&unfinished).ok();
    }
    written?;
    disk.rename(&unfinished, &segment_path(0))?;
    disk.sync_dir(DIR)
}

/// Makes a spare: zero-filled and synced under another name, then renamed.
///
/// A spare that could not be finished leaves no file, if the disk allows. `rest` is called before each
/// piece, and says whether somebody waits for the file.
pub(crate) fn make_spare(
    disk: &dyn Disk,
    number: u64,
    bytes: u64,
    rest: &mut dyn FnMut() -> bool,
) -> Result<(), Fatal> {
    let unfinished = format!("{DIR}/spare-{number}.tmp");
    let path = spare_path(number);
    let failed = |action, path: &str, source: io::Error| {
        if disk::is_full(&source) {
            // The room is needed. Nothing else counts a file that stays under either name, and the
            // next attempt has another number.
            disk.remove(&unfinished).ok();
            disk.remove(&spare_path(number)).ok();
        }
        Fatal::Io { action, path: path.to_owned(), source: Arc::new(source) }
    };
    fill(disk, &unfinished, bytes, rest).map_err(|error| failed("fill", &unfinished, error))?;
    disk.rename(&unfinished, &path).map_err(|error| failed("rename", &path, error))?;
    disk.sync_dir(DIR).map_err(|error| failed("sync", DIR, error))
}

/// Makes a segment of a spare.
pub(crate) fn begin(disk: &dyn Disk, number: u64, start_lsn: u64) -> Result<(), Fatal> {
    rename(disk, &spare_path(number), &segment_path(start_lsn))
}

/// Makes a spare of a segment that is not needed any more. What it holds stays until it is written
/// over.
pub(crate) fn recycle(disk: &dyn Disk, start_lsn: u64, number: u64) -> Result<(), Fatal> {
    // Durable before the next one goes: what is left behind never has a hole.
    rename(disk, &segment_path(start_lsn), &spare_path(number))
}

/// Gives a file another name, durably. It can be repeated if there was no room to sync the directory.
fn rename(disk: &dyn Disk, from: &str, to: &str) -> Result<(), Fatal> {
    match disk.rename(from, to) {
        // The call before has renamed it.
        Err(error) if error.kind() == io::ErrorKind::NotFound && disk.open(to).is_ok() => {}
        renamed => renamed.map_err(failed("rename", from))?,
    }
    disk.sync_dir(DIR).map_err(failed("sync", DIR))
}

/// Gives back the room of a spare. A start that finds it again after a power cut may use it.
pub(crate) fn discard(disk: &dyn Disk, number: u64) -> Result<(), Fatal> {
    let path = spare_path(number);
    disk.remove(&path).map_err(failed("remove", &path))
}

/// Gives back the room of a segment that is not needed any more. It can be repeated like a renaming.
pub(crate) fn remove(disk: &dyn Disk, start_lsn: u64) -> Result<(), Fatal> {
    let path = segment_path(start_lsn);
    match disk.remove(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        removed => removed.map_err(failed("remove", &path))?,
    }
    disk.sync_dir(DIR).map_err(failed("sync", DIR))
}

fn failed(action: &'static str, path: &str) -> impl FnOnce(io::Error) -> Fatal {
    let path = path.to_owned();
    move |source| Fatal::Io { action, path, source: Arc::new(source) }
}

fn fill(
    disk: &dyn Disk,
    path: &str,
    bytes: u64,
    rest: &mut dyn FnMut() -> bool,
) -> io::Result<Arc<dyn File>> {
    let file = disk.create(path)?;
    let zeros = vec![0; usize::try_from(HASTY_FILL_BYTES.min(bytes)).map_err(io::Error::other)?];
    let mut at = 0;
    while at < bytes {
        let piece = if rest() { HASTY_FILL_BYTES } else { FILL_BYTES }.min(bytes - at);
        let len = usize::try_from(piece).map_err(io::Error::other)?;
        file.write_at(zeros.get(..len).unwrap_or_default(), at)?;
        file.sync()?;
        at += piece;
    }
    Ok(file)
}

/// Whether a log holds more than its first block.
pub(crate) fn is_used(disk: &dyn Disk, names: &[String]) -> io::Result<bool> {
    for name in names {
        match Name::parse(name) {
            Some(Name::Segment(0)) => {
                let file = disk.open(&segment_path(0))?;
                let mut head = [0; block::HEADER_LEN];
                file.read_at(&mut head, block::ALIGN_LSN)?;
                if head.iter().any(|byte| *byte != 0) {
                    return Ok(true);
                }
            }
            Some(Name::Segment(_) | Name::Spare(_)) => return Ok(true),
            Some(Name::Unfinished) | None => {}
        }
    }
    Ok(false)
}
