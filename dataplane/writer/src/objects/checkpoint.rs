//! A checkpoint is a file with the applied state, so that startup need not replay the whole log.
//!
//! ```text
//! checkpoint/<index:016x>.ckpt   named after the last entry that it covers
//!
//!  0  8 "PYRCKPT1"    8  4 version (1)   12 4 zero
//! 16 16 cluster id
//! 32  8 term         40  8 index         of the last entry that it covers
//! 48  8 lsn           the log was flushed up to here
//! 56  8 purgeable     a start from this file needs no entry up to here (all ones: none)
//! 64  8 body_len
//! 72    body: stored.v1.Checkpoint
//! .. 32 SHA-256 of all preceding bytes
//! ```
//!
//! All integers are little endian. A file is written under a temporary name, synced and renamed,
//! but only after the log is flushed up to its last entry. Two checkpoints are kept, plus one that
//! is waiting to be published as a snapshot. Startup uses the newest intact one.
//!
//! The [`checkpointer`] decides when to write one.

pub mod checkpointer;
pub mod snapshot;

use std::io::{self, BufReader, Read};
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _};
use prost::Message as _;
use pyramid_protocol::LogId;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::stored::{DecodeError, decode};
use pyramid_state::fields::{field_header, read_varint, split_field};
use pyramid_state::live_index::LiveIndex;
use pyramid_state::outcome_journal::OutcomeJournal;
use pyramid_state::view::StateImage;
use pyramid_state::{ImageError, State};
use pyramid_wal as wal;
use pyramid_wal::disk::{Disk, File};
use sha2::{Digest as _, Sha256};

use crate::log::data_dir::{CHECKPOINT_DIR as DIR, checkpoint_file_name as file_name};

const MAGIC: &[u8; 8] = b"PYRCKPT1";
const VERSION: u32 = 1;

/// The file of a snapshot that is being installed.
pub const STAGED_PATH: &str = "checkpoint/snapshot.tmp";
const HEADER_LEN: usize = 72;
const HASH_LEN: usize = 32;

/// The number of the field `state` in `stored.v1.Checkpoint`.
const STATE_FIELD: u32 = 1;

/// A file is written in pieces of about this many bytes.
const WRITE_BYTES: usize = 1 << 20;

/// The value of `purgeable` that means "none".
const NONE: u64 = u64::MAX;

/// The applied state as of one log entry.
#[derive(Clone, Debug)]
pub struct Checkpoint {
    /// State, the live index and the outcome journal.
    pub image: StateImage,
    /// The position in the WAL that the checkpoint covers.
    pub base: wal::CheckpointBase,
}

/// An error from reading checkpoints.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A disk operation failed. Fix the volume and restart.
    #[error("{action} {path}")]
    Io {
        /// The failed operation, as a verb.
        action: &'static str,
        /// The file or directory.
        path: String,
        /// The error from the operating system.
        source: io::Error,
    },
    /// A newer version of the Writer wrote the file.
    #[error("{path} was written by a newer version; start that version again")]
    Unsupported {
        /// The path of the file.
        path: String,
    },
}

/// The metadata of a checkpoint file on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckpointInfo {
    /// The index of the last entry that the checkpoint covers.
    pub index: u64,
    /// A start from this checkpoint needs no entry up to this index.
    pub purgeable: Option<u64>,
    /// The WAL byte position that was flushed when the checkpoint was taken.
    pub flushed_lsn: u64,
}

/// The checkpoints found at startup.
#[derive(Debug, Default)]
pub struct CheckpointScan {
    /// The newest intact checkpoint.
    pub newest: Option<Checkpoint>,
    /// All checkpoints that appear usable, oldest first.
    pub on_disk: Vec<CheckpointInfo>,
}

impl Checkpoint {
    /// Returns the metadata that is kept in memory.
    #[must_use]
    pub fn info(&self) -> CheckpointInfo {
        let snapshot = self.image.snapshot.as_ref().map(|snapshot| snapshot.index);
        // A replica whose log is purged needs a snapshot to offer to other replicas.
        let wal::CheckpointBase {
            covers,
            flushed_lsn,
            ..
        } = self.base;
        CheckpointInfo {
            index: covers.index,
            purgeable: snapshot,
            flushed_lsn,
        }
    }

    /// Writes the file durably, and returns its length in bytes.
    ///
    /// # Errors
    ///
    /// Returns the file system error. The partial file is removed if possible, and is never read.
    pub fn write(&self, disk: &dyn Disk, cluster_id: &[u8; 16]) -> io::Result<u64> {
        let unfinished = format!("{}.tmp", path(self.base.covers.index));
        let len_bytes = self.write_to(disk, cluster_id, &unfinished)?;
        self.rename_from(disk, &unfinished).map(|()| len_bytes)
    }

    /// Writes the file for a snapshot that may be installed, under a name that startup ignores.
    /// Returns its length in bytes.
    pub(super) fn stage(&self, disk: &dyn Disk, cluster_id: &[u8; 16]) -> io::Result<u64> {
        self.write_to(disk, cluster_id, STAGED_PATH)
    }

    /// Gives the staged file its final name.
    pub(super) fn commit_staged(&self, disk: &dyn Disk) -> io::Result<()> {
        self.rename_from(disk, STAGED_PATH)
    }

    fn write_to(&self, disk: &dyn Disk, cluster_id: &[u8; 16], path: &str) -> io::Result<u64> {
        disk.create_dir(DIR)?;
        disk.sync_dir("")?;
        let written = disk.create(path).and_then(|file| {
            let mut len_bytes = 0;
            self.encode(cluster_id, |piece| {
                file.write_at(piece, len_bytes)?;
                len_bytes += piece.len() as u64;
                Ok(())
            })?;
            file.sync().map(|()| len_bytes)
        });
        // Free the space now. Otherwise the next checkpoint removes the file.
        written.inspect_err(|_| drop(disk.remove(path)))
    }

    fn rename_from(&self, disk: &dyn Disk, from: &str) -> io::Result<()> {
        let renamed = disk.rename(from, &path(self.base.covers.index));
        renamed.inspect_err(|_| drop(disk.remove(from)))?;
        disk.sync_dir(DIR)
    }

    /// Passes the file to `write` piece by piece, so that it is never in memory as a whole.
    fn encode(
        &self,
        cluster_id: &[u8; 16],
        mut write: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let StateImage {
            state,
            live,
            outcomes,
            snapshot,
            changed_index,
        } = &self.image;
        let rest = stored::Checkpoint {
            terms: self.base.terms.iter().map(to_term_start).collect(),
            snapshot: snapshot.as_deref().cloned(),
            changed_index: *changed_index,
            outcomes_first_index: outcomes.first_index(),
            ..Default::default()
        };
        let other_parts = || {
            let live = live.images().map(|stream| stored::Checkpoint {
                live_streams: vec![stream],
                ..Default::default()
            });
            let blocks = outcomes.images().map(|block| stored::Checkpoint {
                outcome_blocks: vec![block],
                ..Default::default()
            });
            live.chain([rest.clone()])
                .chain(blocks)
                .map(|part| part.encode_to_vec())
        };
        let state_len = state.encode_parts().map(|part| part.len()).sum();
        let state_header = field_header(STATE_FIELD, state_len);
        let others_len: usize = other_parts().map(|part| part.len()).sum();
        let mut piece = self.header(cluster_id, state_header.len() + state_len + others_len);
        let mut hash = Sha256::new();
        for part in [state_header]
            .into_iter()
            .chain(state.encode_parts())
            .chain(other_parts())
        {
            piece.put_slice(&part);
            if piece.len() >= WRITE_BYTES {
                hash.update(&piece);
                write(&piece)?;
                piece.clear();
            }
        }
        let hash = hash.chain_update(&piece).finalize();
        piece.put_slice(&hash);
        write(&piece)
    }

    fn header(&self, cluster_id: &[u8; 16], body_len: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEADER_LEN);
        bytes.put_slice(MAGIC);
        bytes.put_u32_le(VERSION);
        bytes.put_u32_le(0);
        bytes.put_slice(cluster_id);
        bytes.put_u64_le(self.base.covers.term);
        bytes.put_u64_le(self.base.covers.index);
        bytes.put_u64_le(self.base.flushed_lsn);
        bytes.put_u64_le(self.info().purgeable.unwrap_or(NONE));
        bytes.put_u64_le(u64::try_from(body_len).unwrap_or(u64::MAX));
        bytes
    }

    fn decode(bytes: &[u8], cluster_id: &[u8; 16]) -> Option<Self> {
        let checked = strip_hash(bytes)?;
        let header = CheckpointHeader::decode(checked)?;
        let body = checked.get(HEADER_LEN..)?;
        if header.cluster_id != *cluster_id || u64::try_from(body.len()) != Ok(header.body_len) {
            return None;
        }
        let (states, body) = split_field(body, STATE_FIELD).ok()?;
        let [state] = states.try_into().ok()?;
        let state = State::decode(state).ok()?;
        let body: stored::Checkpoint = decode(&body).ok()?;
        if state.applied() != Some(header.covers) {
            return None;
        }
        let live = LiveIndex::from_image(body.live_streams, &state).ok()?;
        let outcomes =
            OutcomeJournal::from_image(body.outcomes_first_index, &body.outcome_blocks, &state)
                .ok()?;
        let terms = body.terms.iter().map(|run| LogId {
            term: run.term,
            index: run.index,
        });
        let snapshot = body.snapshot.map(Arc::new);
        let changed_index = body.changed_index;
        Some(Self {
            image: StateImage {
                state,
                live,
                outcomes,
                snapshot,
                changed_index,
            },
            base: wal::CheckpointBase {
                covers: header.covers,
                flushed_lsn: header.lsn,
                terms: terms.collect(),
            },
        })
    }
}

fn to_term_start(run: &LogId) -> stored::TermStart {
    stored::TermStart {
        term: run.term,
        index: run.index,
    }
}

struct CheckpointHeader {
    cluster_id: [u8; 16],
    covers: LogId,
    lsn: u64,
    purgeable: Option<u64>,
    body_len: u64,
}

impl CheckpointHeader {
    /// Returns `None` unless the bytes start with a checkpoint header of this version.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = bytes.get(..HEADER_LEN)?.strip_prefix(MAGIC.as_slice())?;
        let version = fields.try_get_u32_le().ok()?;
        let zero = fields.try_get_u32_le().ok()?;
        let mut cluster_id = [0; 16];
        fields.try_copy_to_slice(&mut cluster_id).ok()?;
        let term = fields.try_get_u64_le().ok()?;
        let index = fields.try_get_u64_le().ok()?;
        let lsn = fields.try_get_u64_le().ok()?;
        let purgeable = Some(fields.try_get_u64_le().ok()?).filter(|index| *index != NONE);
        let body_len = fields.try_get_u64_le().ok()?;
        (version == VERSION && zero == 0).then_some(Self {
            cluster_id,
            covers: LogId { term, index },
            lsn,
            purgeable,
            body_len,
        })
    }
}

/// Finds the newest intact checkpoint. Writes nothing.
///
/// # Errors
///
/// Fails on an I/O error or an unsupported version. A damaged file is logged and skipped.
pub fn find(disk: &dyn Disk, cluster_id: &[u8; 16]) -> Result<CheckpointScan, Error> {
    let mut found = CheckpointScan::default();
    for index in indexes(disk)?.into_iter().rev() {
        let path = path(index);
        if found.newest.is_some() {
            found
                .on_disk
                .extend(header(disk, &path)?.map(|header| CheckpointInfo {
                    index,
                    purgeable: header.purgeable,
                    flushed_lsn: header.lsn,
                }));
            continue;
        }
        found.newest = open(disk, cluster_id, index)?;
        match &found.newest {
            Some(checkpoint) => found.on_disk.push(checkpoint.info()),
            None => tracing::error!(path, "a checkpoint is damaged; trying an older one"),
        }
    }
    found.on_disk.reverse();
    Ok(found)
}

/// Reads the checkpoint with this index. Returns `None` if it is damaged.
///
/// # Errors
///
/// Fails on an I/O error or an unsupported version.
pub fn open(
    disk: &dyn Disk,
    cluster_id: &[u8; 16],
    index: u64,
) -> Result<Option<Checkpoint>, Error> {
    let path = &path(index);
    let file = disk.open(path).map_err(io_error("open", path))?;
    let len = file.len().map_err(io_error("measure", path))?;
    let mut bytes = vec![0; usize::try_from(len).unwrap_or(usize::MAX)];
    let read = file
        .read_at(&mut bytes, 0)
        .map_err(io_error("read", path))?;
    bytes.truncate(read);
    let checkpoint = Checkpoint::decode(&bytes, cluster_id);
    if checkpoint.is_none() && is_from_newer_version(&bytes) {
        return Err(Error::Unsupported {
            path: path.to_owned(),
        });
    }
    Ok(checkpoint)
}

/// A valid image of State that is read on demand, so that it need not fit in memory.
pub(crate) struct ImageReader {
    /// The State in the image. It may lack the streams and subscriptions.
    pub(crate) summary: State,
    pub(crate) len: usize,
    pub(super) sha256: [u8; 32],
    pub(crate) bytes: Box<dyn Read + Send>,
}

impl ImageReader {
    pub(crate) fn of(state: &State) -> Self {
        let image = state.encode();
        let len = image.len();
        let sha256 = Sha256::digest(&image).into();
        Self {
            summary: state.clone(),
            len,
            sha256,
            bytes: Box::new(image.reader()),
        }
    }

    /// Verifies the checkpoint with this index. Returns `None` if it is damaged.
    pub(crate) fn open(
        disk: &dyn Disk,
        cluster_id: &[u8; 16],
        index: u64,
    ) -> Result<Option<Self>, Error> {
        use io::ErrorKind::{InvalidData, UnexpectedEof};
        let path = &path(index);
        match Self::verify(disk.open(path).map_err(io_error("open", path))?, cluster_id) {
            Err(error) if matches!(error.kind(), InvalidData | UnexpectedEof) => Ok(None),
            verified => verified.map_err(io_error("read", path)),
        }
    }

    fn verify(file: Arc<dyn File>, cluster_id: &[u8; 16]) -> io::Result<Option<Self>> {
        let start = FileReader {
            file: Arc::clone(&file),
            position: 0,
        };
        let mut hashed = HashingReader::new(BufReader::new(start));
        let mut header = [0; HEADER_LEN];
        hashed.read_exact(&mut header)?;
        let Some(header) = CheckpointHeader::decode(&header) else {
            return Ok(None);
        };
        // State is the first field of the body.
        let mut body = (&mut hashed).take(header.body_len);
        let mut state_header = Vec::new();
        read_varint(&mut body, &mut state_header)?;
        let len = read_varint(&mut body, &mut state_header)?;
        let mut image = HashingReader::new((&mut body).take(len));
        let summary = State::summarize(&mut image)?;
        let sha256 = image.hash.finalize().into();
        io::copy(&mut body, &mut io::sink())?;
        let mut hash = [0; HASH_LEN];
        hashed.inner.read_exact(&mut hash)?;
        let is_intact = hashed.hash.finalize().as_slice() == hash
            && header.cluster_id == *cluster_id
            && summary.applied() == Some(header.covers);
        let bytes = Box::new(FileReader {
            file,
            position: (HEADER_LEN + state_header.len()) as u64,
        });
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        Ok(is_intact.then_some(Self {
            summary,
            len,
            sha256,
            bytes,
        }))
    }
}

struct FileReader {
    file: Arc<dyn File>,
    position: u64,
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.file.read_at(buffer, self.position)?;
        self.position += len as u64;
        Ok(len)
    }
}

struct HashingReader<R> {
    inner: R,
    hash: Sha256,
}

impl<R> HashingReader<R> {
    fn new(inner: R) -> Self {
        Self {
            inner,
            hash: Sha256::new(),
        }
    }
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.inner.read(buffer)?;
        self.hash.update(buffer.split_at(len).0);
        Ok(len)
    }
}

/// Returns whether the file is intact, but has a version, a feature level or a field that this
/// program does not know.
fn is_from_newer_version(bytes: &[u8]) -> bool {
    let Some(checked) = strip_hash(bytes) else {
        return false;
    };
    // The eight bytes are the version and the reserved bytes after it.
    let version = checked
        .strip_prefix(MAGIC.as_slice())
        .and_then(|it| it.first_chunk::<8>());
    if version.is_some_and(|it| u64::from_le_bytes(*it) > u64::from(VERSION)) {
        return true;
    }
    let body = checked
        .get(HEADER_LEN..)
        .and_then(|it| split_field(it, STATE_FIELD).ok());
    let Some((states, rest)) = body else {
        return false;
    };
    states
        .into_iter()
        .any(|it| matches!(State::decode(it), Err(ImageError::Unsupported { .. })))
        || matches!(
            decode::<stored::Checkpoint>(&rest),
            Err(DecodeError::Unknown)
        )
}

fn path(index: u64) -> String {
    format!("{DIR}/{}", file_name(index))
}

/// Returns the indexes of all checkpoint files, in ascending order.
fn indexes(disk: &dyn Disk) -> Result<Vec<u64>, Error> {
    let names = match disk.list(DIR) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        names => names.map_err(io_error("list", DIR))?,
    };
    let indexes = names.iter().filter_map(|name| {
        let index = u64::from_str_radix(name.strip_suffix(".ckpt")?, 16).ok()?;
        (file_name(index) == *name).then_some(index)
    });
    let mut indexes: Vec<u64> = indexes.collect();
    indexes.sort_unstable();
    Ok(indexes)
}

fn header(disk: &dyn Disk, path: &str) -> Result<Option<CheckpointHeader>, Error> {
    let file = disk.open(path).map_err(io_error("open", path))?;
    let mut bytes = [0; HEADER_LEN];
    let read = file
        .read_at(&mut bytes, 0)
        .map_err(io_error("read", path))?;
    Ok(CheckpointHeader::decode(
        bytes.get(..read).unwrap_or_default(),
    ))
}

/// Returns the bytes before the trailing hash, or `None` if the hash does not match them.
fn strip_hash(bytes: &[u8]) -> Option<&[u8]> {
    let (checked, hash) = bytes.split_at_checked(bytes.len().checked_sub(HASH_LEN)?)?;
    (Sha256::digest(checked).as_slice() == hash).then_some(checked)
}

fn io_error(action: &'static str, path: &str) -> impl FnOnce(io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::Io {
        action,
        path,
        source,
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use pyramid_state::fixture::*;
    use pyramid_wal::disk::sim::SimDisk;

    use super::*;

    const CLUSTER: [u8; 16] = *b"a cluster's name";

    /// Returns the checkpoint of a log with `appends` appends to one stream.
    fn checkpoint(appends: u32) -> Checkpoint {
        let mut log = TestLog::with_orders(0);
        for _ in 0..appends {
            log.appended(op(ORDERS, 2));
        }
        log.command(key_stored(ORDERS, 3));
        let intent = log.next_id().index;
        log.command(seal(ORDERS, 0, 4));
        log.command(commit_of(intent, 4));
        let mut outcomes = OutcomeJournal::default();
        outcomes.apply(&log.control(seal(ORDERS, 4, 6)));
        outcomes.apply(&log.batch(&[op(ORDERS + 1, 1)]));
        let covers = log.state.applied().unwrap();
        let snapshot = stored::SnapshotDescriptor {
            term: 1,
            index: covers.index - 1,
            sha256: vec![4; 32].into(),
            ..stored::SnapshotDescriptor::default()
        };
        let snapshot = Some(Arc::new(snapshot));
        let changed_index = Some(covers.index);
        let terms = vec![LogId { term: 0, index: 0 }, LogId { term: 1, index: 1 }];
        let state = log.state;
        let live = log.live;
        Checkpoint {
            image: StateImage {
                state,
                live,
                outcomes,
                snapshot,
                changed_index,
            },
            base: wal::CheckpointBase {
                covers,
                flushed_lsn: 4096 * covers.index,
                terms,
            },
        }
    }

    fn encoded(checkpoint: &Checkpoint) -> Vec<u8> {
        let mut bytes = Vec::new();
        checkpoint
            .encode(&CLUSTER, |piece| io::Write::write_all(&mut bytes, piece))
            .unwrap();
        bytes
    }

    fn commit_of(intent: u64, next: u64) -> stored::command::Command {
        stored::command::Command::ChunkCommitted(commit(intent, 0, next, (0, 1)))
    }

    fn newest_checkpoint(disk: &SimDisk) -> Option<Checkpoint> {
        find(disk, &CLUSTER).unwrap().newest
    }

    #[track_caller]
    fn assert_same(found: Option<&Checkpoint>, expected: &Checkpoint) {
        let found = found.expect("a checkpoint");
        assert_eq!(
            (&found.image.state, &found.base),
            (&expected.image.state, &expected.base)
        );
        assert_eq!(
            found.image.live.images().collect::<Vec<_>>(),
            expected.image.live.images().collect::<Vec<_>>()
        );
        assert_eq!(found.image.outcomes, expected.image.outcomes);
        assert_eq!(encoded(found), encoded(expected));
    }

    #[test]
    fn written_checkpoint_survives_power_cut() {
        let disk = SimDisk::new();
        assert!(newest_checkpoint(&disk).is_none());
        let first = checkpoint(400);
        let second = checkpoint(500);
        first.write(&disk, &CLUSTER).unwrap();
        second.write(&disk, &CLUSTER).unwrap();
        let disk = disk.after_power_cut(|_| false);
        assert_same(newest_checkpoint(&disk).as_ref(), &second);
        let found = find(&disk, &CLUSTER).unwrap();
        assert_eq!(found.on_disk, [first.info(), second.info()]);
        assert_same(
            open(&disk, &CLUSTER, first.base.covers.index)
                .unwrap()
                .as_ref(),
            &first,
        );
    }

    #[test]
    fn damaged_checkpoint_falls_back_to_older_one() {
        let disk = SimDisk::new();
        let first = checkpoint(3);
        let second = checkpoint(4);
        first.write(&disk, &CLUSTER).unwrap();
        second.write(&disk, &CLUSTER).unwrap();
        let path = path(second.base.covers.index);
        let len = disk.contents(&path).unwrap().len();
        for byte in 0..len {
            let disk = disk.after_kill();
            disk.damage(&path, |bytes| bytes[byte] ^= 1).unwrap();
            assert_same(newest_checkpoint(&disk).as_ref(), &first);
        }
        for cut in [0, 1, HEADER_LEN, len - 1] {
            let disk = disk.after_kill();
            disk.damage(&path, |bytes| bytes.truncate(cut)).unwrap();
            assert_same(newest_checkpoint(&disk).as_ref(), &first);
        }
        assert!(
            find(&disk, &[9; 16]).unwrap().newest.is_none(),
            "the checkpoints belong to another cluster"
        );
    }

    #[test]
    fn crash_during_write_leaves_old_or_new_checkpoint() {
        let first = checkpoint(3);
        let second = checkpoint(4);
        let before = SimDisk::new();
        first.write(&before, &CLUSTER).unwrap();
        let whole = before.after_kill();
        second.write(&whole, &CLUSTER).unwrap();
        let mut older = 0;
        let mut newer = 0;
        for at in 0..whole.operations() {
            let disk = before.after_power_cut(|_| false);
            disk.crash_at(at);
            second.write(&disk, &CLUSTER).unwrap_err();
            for mask in 0..1 << disk.pending().min(8) {
                let disk = disk.after_power_cut(|piece| mask >> (piece % 8) & 1 == 1);
                let found = newest_checkpoint(&disk);
                let is_new = found.as_ref().is_some_and(|item| item.base == second.base);
                assert_same(found.as_ref(), if is_new { &second } else { &first });
                *if is_new { &mut newer } else { &mut older } += 1;
                crate::log::data_dir::retain_checkpoints(&disk, &[first.base.covers.index])
                    .unwrap();
                assert_eq!(
                    disk.list(DIR).unwrap(),
                    [file_name(first.base.covers.index)]
                );
            }
        }
        assert!(
            older > 10 && newer > 0,
            "too few cases covered: {older} {newer}"
        );
    }

    #[test]
    fn full_disk_leaves_no_partial_file() {
        let disk = SimDisk::new();
        let first = checkpoint(3);
        let len = first.write(&disk, &CLUSTER).unwrap();
        disk.set_capacity(Some(len + 10));
        let error = checkpoint(4).write(&disk, &CLUSTER).unwrap_err();
        assert!(pyramid_wal::disk::is_full(&error), "{error}");
        assert_eq!(
            disk.list(DIR).unwrap(),
            [file_name(first.base.covers.index)]
        );
    }

    #[test]
    fn newer_version_is_refused_not_skipped() {
        let disk = SimDisk::new();
        let first = checkpoint(3);
        first.write(&disk, &CLUSTER).unwrap();
        let path = path(first.base.covers.index);
        disk.damage(&path, |bytes| {
            bytes[8] = 2;
            let checked = bytes.len() - HASH_LEN;
            let hash = Sha256::digest(&bytes[..checked]);
            bytes[checked..].copy_from_slice(&hash);
        })
        .unwrap();
        let refused = find(&disk, &CLUSTER).unwrap_err();
        assert!(matches!(refused, Error::Unsupported { .. }), "{refused}");
    }

    #[test]
    fn encoding_matches_golden_file() {
        let expected = checkpoint(3);
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/checkpoint_v1.ckpt");
        if std::env::var_os("UPDATE_GENERATED").is_some() {
            std::fs::write(&path, encoded(&expected)).unwrap();
        }
        let golden = std::fs::read(&path).unwrap();
        assert!(
            encoded(&expected) == golden,
            "the bytes of a checkpoint have changed"
        );
        assert_same(Checkpoint::decode(&golden, &CLUSTER).as_ref(), &expected);
    }

    #[test]
    fn large_checkpoint_is_written_in_small_pieces() {
        let mut large = checkpoint(5);
        let mut image = large.image.state.to_image();
        image.streams[0].pages = (0..30_000)
            .map(|number| stored::PageRef {
                base_offset: number,
                next_offset: number + 1,
                sha256: vec![7; 100].into(),
                ..Default::default()
            })
            .collect();
        let stream = &mut image.streams[0];
        stream.shipped_offset = 30_000;
        stream.next_offset = 30_000;
        stream.chunks = Vec::new();
        stream.open_seals = Vec::new();
        stream.index_revision = 9;
        large.image.state = State::from_image(image.clone()).unwrap();
        large.image.live = LiveIndex::default();
        let mut mib = Vec::new();
        let measure = |piece: &[u8]| {
            mib.push((piece.len() / WRITE_BYTES, piece.len() < WRITE_BYTES + 200));
            Ok(())
        };
        large.encode(&CLUSTER, measure).unwrap();
        assert_eq!(mib, [(1, true), (1, true), (1, true), (0, true)]);

        let disk = SimDisk::new();
        large.write(&disk, &CLUSTER).unwrap();
        assert_same(newest_checkpoint(&disk).as_ref(), &large);
        let reader = ImageReader::open(&disk, &CLUSTER, large.base.covers.index)
            .unwrap()
            .unwrap();
        let mut read = Vec::new();
        reader
            .bytes
            .take(reader.len as u64)
            .read_to_end(&mut read)
            .unwrap();
        assert!(
            read == image.encode_to_vec(),
            "the parts are what prost would encode"
        );
        assert_eq!(
            (reader.sha256, reader.summary.stream_count()),
            (large.image.state.hash(), 0)
        );
    }

    #[test]
    fn image_of_a_damaged_or_truncated_file_is_not_published() {
        let disk = SimDisk::new();
        let checkpoint = checkpoint(5);
        checkpoint.write(&disk, &CLUSTER).unwrap();
        let index = checkpoint.base.covers.index;
        let intact = encoded(&checkpoint);
        let opens = |bytes: &[u8]| {
            disk.remove(&path(index)).unwrap();
            disk.create(&path(index))
                .unwrap()
                .write_at(bytes, 0)
                .unwrap();
            ImageReader::open(&disk, &CLUSTER, index).unwrap().is_some()
        };
        assert!(opens(&intact));
        for at in 0..intact.len() {
            let mut damaged = intact.clone();
            damaged[at] ^= 1 << (at % 8);
            assert!(!opens(&damaged) && !opens(&intact[..at]), "byte {at}");
        }
    }
}
