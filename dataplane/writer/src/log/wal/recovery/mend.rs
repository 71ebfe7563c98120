//! What a start writes after a good verdict.

use crate::log::{
    disk,
    wal::{
        recovery::{Block, LOOK_BYTES, OpenError, Scan, Torn, failed},
        segment,
    },
};

/// Makes the log ready to go on at `position`; durable when it returns.
pub(super) fn mend(
    scan: &mut Scan<'_>,
    position: u64,
    last: &Block,
    torn: Option<Torn>,
) -> Result<(), OpenError> {
    // First: the spares that it finds may have to make room for the writes.
    remove_the_rest(scan, position)?;
    loop {
        let torn_end = torn.map_or(position, |torn| position + torn.cut_bytes);
        let written = zero(scan, position, torn_end).and_then(|()| write_again(scan, last));
        // A file system that never writes in place needs room for that.
        let is_full =
            matches!(&written, Err(OpenError::Io { source, .. }) if disk::is_full(source));
        let Some(number) = scan.spares.pop_if(|_| is_full) else { return written };
        let path = segment::spare_path(number);
        scan.disk.remove(&path).map_err(failed("remove", &path))?;
    }
}

/// Makes the last good block durable.
fn write_again(scan: &Scan<'_>, last: &Block) -> Result<(), OpenError> {
    let start = scan.segment_start(last.checked.header.lsn);
    let path = segment::segment_path(start);
    let file = scan.file(start)?;
    file.write_at(&last.bytes, last.checked.header.lsn - start).map_err(failed("write", &path))?;
    file.sync().map_err(failed("sync", &path))
}

/// Zeroes the tail that was cut, in its segment: no header in it can count any
/// more, and the next start finds a clean end.
fn zero(scan: &Scan<'_>, from: u64, to: u64) -> Result<(), OpenError> {
    if from == to {
        return Ok(());
    }
    let start = scan.segment_start(from);
    // A position at the end of the last segment has no file yet.
    let Some(file) = scan.files.get(&start) else {
        return Ok(());
    };
    let path = segment::segment_path(start);
    let end = to.min(start + scan.config.segment_bytes);
    let mut at = from;
    while at < end {
        let len = usize::try_from(LOOK_BYTES.min(end - at)).unwrap_or(0);
        file.write_at(&vec![0; len], at - start).map_err(failed("write", &path))?;
        at += LOOK_BYTES;
    }
    file.sync().map_err(failed("sync", &path))
}

/// Removes segments that begin behind `position` and in which a block was
/// begun, and files that were never finished. A segment that only has its name
/// yet is a spare again: on a full disk there might be no room for another one.
/// For the same reason one that begins at `position` stays if it has a block.
fn remove_the_rest(scan: &mut Scan<'_>, position: u64) -> Result<(), OpenError> {
    let is_begun = scan.written_behind.contains(&position);
    let behind = scan.files.split_off(&(position + u64::from(is_begun)));
    for start in behind.into_keys() {
        let path = segment::segment_path(start);
        if scan.written_behind.contains(&start) {
            scan.unfinished.push(path);
            continue;
        }
        let number = scan.spares.last().map_or(0, |last| last + 1);
        let spare = segment::spare_path(number);
        scan.disk.rename(&path, &spare).map_err(failed("rename", &path))?;
        scan.spares.push(number);
    }
    for path in std::mem::take(&mut scan.unfinished) {
        scan.disk.remove(&path).map_err(failed("remove", &path))?;
    }
    // Also makes names durable that an earlier process could not.
    scan.disk.sync_dir(segment::DIR).map_err(failed("sync", segment::DIR))
}
