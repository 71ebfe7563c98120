//! An in-memory disk with realistic crash semantics and fault injection.
//!
//! Writes stay in a cache until they are synced, but any part of them may reach the disk earlier,
//! in any order. A power cut therefore preserves all synced data plus *any subset* of the pending
//! pieces: 512-byte sectors, file lengths and directory changes. [`SimDisk::pending`] counts these
//! pieces, and [`SimDisk::after_power_cut`] selects the survivors.
//!
//! Of several writes to one sector, either the last survives or none does. A directory survives a
//! power cut only if its own entry was synced.
//!
//! Faults are injected by operation index, where each mutating call is one operation, so a test can
//! enumerate all fault points.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::disk::{Disk, File, Lock, Volume};

/// The unit of atomic writes.
pub const SECTOR_BYTES: usize = 512;

/// One mutating call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The method that was called.
    pub kind: OperationKind,
    /// The file or directory. For a rename, this is the new name.
    pub path: String,
}

/// The kinds of mutating calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OperationKind {
    /// A call of [`Disk::create`].
    Create,
    /// A call of [`Disk::create_dir`].
    CreateDir,
    /// A call of [`Disk::rename`].
    Rename,
    /// A call of [`Disk::remove`].
    Remove,
    /// A call of [`Disk::sync_dir`].
    SyncDir,
    /// A call of [`File::write_at`].
    Write,
    /// A call of [`File::sync`].
    Sync,
}

/// The reads from the files of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadCounts {
    /// The number of calls of [`File::read_at`].
    pub calls: usize,
    /// The bytes that they returned.
    pub bytes: usize,
}

/// A simulated disk. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct SimDisk {
    state: Arc<Mutex<SimDiskState>>,
}

#[derive(Clone, Debug, Default)]
struct SimDiskState {
    nodes: BTreeMap<u64, Arc<Inode>>,
    next_node: u64,
    /// The paths that programs see. `None` denotes a directory.
    names: BTreeMap<String, Option<u64>>,
    /// The paths that would survive a power cut.
    durable_names: BTreeMap<String, Option<u64>>,
    /// The unsynced directory changes, oldest first.
    pending_names: Vec<NameChange>,
    trace: Vec<Operation>,
    reads: ReadCounts,
    /// The index of the operation from which all calls fail.
    crash_at: Option<usize>,
    crashed: bool,
    failures: BTreeMap<usize, io::ErrorKind>,
    failures_hit: u64,
    capacity_bytes: Option<u64>,
    copies_on_write: bool,
    is_stalled: watch::Sender<bool>,
    sync_time: Duration,
    locked: bool,
    /// The number that distinguishes the copies of a disk.
    copy: u64,
}

/// A unit of pending data that a power cut either keeps or loses.
#[derive(Clone, Copy, Debug)]
enum UnsyncedData {
    Sector { node: u64, sector: usize },
    Length { node: u64 },
    Name { change: usize },
}

impl SimDisk {
    /// Creates an empty disk with unlimited capacity and no faults.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the number of operations so far.
    #[must_use]
    pub fn operations(&self) -> usize {
        self.state.lock().trace.len()
    }

    /// Returns all operations, oldest first.
    #[must_use]
    pub fn trace(&self) -> Vec<Operation> {
        self.state.lock().trace.clone()
    }

    /// Returns how often segments of the log were synced. Spares are not counted.
    #[must_use]
    pub fn segment_syncs(&self) -> usize {
        let state = self.state.lock();
        let syncs = state
            .trace
            .iter()
            .filter(|operation| operation.kind == OperationKind::Sync);
        syncs
            .filter(|operation| operation.path.starts_with("wal/0"))
            .count()
    }

    /// Returns the reads since the last call.
    pub fn take_reads(&self) -> ReadCounts {
        std::mem::take(&mut self.state.lock().reads)
    }

    /// Schedules a crash: the operation with this index and all later calls fail.
    pub fn crash_at(&self, operation: usize) {
        self.state.lock().crash_at = Some(operation);
    }

    /// Schedules a single failure of the operation with this index.
    ///
    /// A failed sync drops the dirty data. Reads still return the data and the next sync succeeds,
    /// but a power cut reveals that it never reached the disk.
    pub fn fail_at(&self, operation: usize, kind: io::ErrorKind) {
        self.state.lock().failures.insert(operation, kind);
    }

    /// Cancels all scheduled faults that have not occurred yet.
    pub fn clear_faults(&self) {
        let mut state = self.state.lock();
        state.crash_at = None;
        state.failures.clear();
    }

    /// Returns the number of scheduled failures that have occurred.
    #[must_use]
    pub fn failures_hit(&self) -> u64 {
        self.state.lock().failures_hit
    }

    /// Returns whether the scheduled crash has occurred.
    #[must_use]
    pub fn crashed(&self) -> bool {
        self.state.lock().crashed
    }

    /// Limits the total size of all files. `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().capacity_bytes = bytes;
    }

    /// Simulates a copy-on-write file system: from now on, overwrites consume additional space
    /// until the file is removed.
    pub fn copy_on_write(&self) {
        self.state.lock().copies_on_write = true;
    }

    /// Stalls or resumes a log that runs as a task, starting with its next write.
    pub fn set_stalled(&self, is_stalled: bool) {
        self.state.lock().is_stalled.send_replace(is_stalled);
    }

    /// Makes a log that runs as a task wait this long before each write.
    pub fn set_sync_time(&self, sync_time: Duration) {
        self.state.lock().sync_time = sync_time;
    }

    /// Returns the number of pending pieces.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.state.lock().pending_pieces().len()
    }

    /// Returns the disk after a power cut. `keep` selects the surviving pending pieces by index.
    /// Scheduled faults are cleared.
    #[must_use]
    pub fn after_power_cut(&self, mut keep: impl FnMut(usize) -> bool) -> Self {
        let mut state = self.state.lock().clone();
        let mut kept_names = BTreeSet::new();
        for (index, piece) in state.pending_pieces().into_iter().enumerate() {
            if !keep(index) {
                continue;
            }
            match piece {
                UnsyncedData::Sector { node, sector } => {
                    state.node_mut(node, |node| node.flush(sector..sector + 1));
                }
                UnsyncedData::Length { node } => state.node_mut(node, |node| {
                    let len = node.live.len();
                    set_len(&mut node.durable, len);
                }),
                UnsyncedData::Name { change } => {
                    kept_names.insert(change);
                }
            }
        }
        let changes = std::mem::take(&mut state.pending_names);
        for (index, change) in changes.into_iter().enumerate() {
            if kept_names.contains(&index) {
                change.apply(&mut state.durable_names);
            }
        }
        state.drop_orphans();
        state.names = state.durable_names.clone();
        for node in state.nodes.values_mut() {
            let node = Arc::make_mut(node);
            node.live = node.durable.clone();
            node.dirty.clear();
            node.length_is_dirty = false;
        }
        state.restart()
    }

    /// Returns the disk after the process is killed, with the cache intact. Scheduled faults are
    /// cleared.
    #[must_use]
    pub fn after_kill(&self) -> Self {
        self.state.lock().clone().restart()
    }

    /// Returns a copy of the disk whose lock location is determined by `number`.
    #[must_use]
    pub fn copy(&self, number: u64) -> Self {
        let copy = self.after_kill();
        copy.state.lock().copy = number;
        copy
    }

    /// Returns the contents of a file, including unsynced writes.
    ///
    /// # Errors
    ///
    /// Fails if the file does not exist.
    pub fn contents(&self, path: &str) -> io::Result<Vec<u8>> {
        let state = self.state.lock();
        let node = state.file(path)?;
        Ok(state
            .nodes
            .get(&node)
            .map(|node| node.live.clone())
            .unwrap_or_default())
    }

    /// Simulates corruption at rest by modifying a file durably. This is not counted as an
    /// operation.
    ///
    /// # Errors
    ///
    /// Fails if the file does not exist.
    pub fn damage(&self, path: &str, change: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        let mut state = self.state.lock();
        let node = state.file(path)?;
        state.node_mut(node, |node| {
            change(&mut node.live);
            node.durable = node.live.clone();
            node.dirty.clear();
            node.length_is_dirty = false;
        });
        Ok(())
    }

    /// Simulates the loss of a file at rest.
    ///
    /// # Errors
    ///
    /// Fails if the file does not exist.
    pub fn lose(&self, path: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.file(path)?;
        state.names.remove(path);
        state.durable_names.remove(path);
        Ok(())
    }
}

impl SimDiskState {
    fn restart(mut self) -> SimDisk {
        self.trace.clear();
        self.crash_at = None;
        self.crashed = false;
        self.failures.clear();
        self.failures_hit = 0;
        self.is_stalled = watch::Sender::default();
        self.locked = false;
        SimDisk {
            state: Arc::new(Mutex::new(self)),
        }
    }

    /// Records an operation and returns its injected fault, if any.
    fn record(&mut self, kind: OperationKind, path: &str) -> io::Result<()> {
        let index = self.trace.len();
        self.crashed |= self.crash_at == Some(index);
        self.check_alive()?;
        self.trace.push(Operation {
            kind,
            path: path.to_owned(),
        });
        match self.failures.remove(&index) {
            Some(kind) => {
                self.failures_hit += 1;
                Err(io::Error::new(kind, "injected fault"))
            }
            None => Ok(()),
        }
    }

    fn check_alive(&self) -> io::Result<()> {
        if self.crashed {
            Err(io::Error::other("the machine has crashed"))
        } else {
            Ok(())
        }
    }

    fn file(&self, path: &str) -> io::Result<u64> {
        match self.names.get(path) {
            Some(Some(node)) => Ok(*node),
            Some(None) => Err(io::ErrorKind::IsADirectory.into()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn parent_exists(&self, path: &str) -> io::Result<()> {
        let parent = parent(path);
        if parent.is_empty() || self.names.get(parent) == Some(&None) {
            Ok(())
        } else {
            Err(io::ErrorKind::NotFound.into())
        }
    }

    fn node_mut(&mut self, node: u64, change: impl FnOnce(&mut Inode)) {
        if let Some(node) = self.nodes.get_mut(&node) {
            change(Arc::make_mut(node));
        }
    }

    fn used_bytes(&self) -> u64 {
        let files = self.names.values().flatten();
        let nodes = files.filter_map(|node| self.nodes.get(node));
        nodes
            .map(|node| node.live.len() as u64 + node.copied_bytes)
            .sum()
    }

    fn check_capacity(&self, more_bytes: u64) -> io::Result<()> {
        match self.capacity_bytes {
            Some(capacity) if more_bytes > 0 && self.used_bytes() + more_bytes > capacity => {
                Err(io::ErrorKind::StorageFull.into())
            }
            Some(_) | None => Ok(()),
        }
    }

    fn change_name(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.pending_names.push(change);
    }

    /// Returns the pending pieces that differ from the durable state.
    fn pending_pieces(&self) -> Vec<UnsyncedData> {
        let mut pieces = Vec::new();
        let changed = self.pending_names.iter().filter_map(NameChange::node);
        let named: BTreeSet<u64> = self
            .names
            .values()
            .chain(self.durable_names.values())
            .flatten()
            .copied()
            .collect();
        let reachable: BTreeSet<u64> = named.into_iter().chain(changed).collect();
        for (id, node) in self.nodes.iter().filter(|(id, _)| reachable.contains(id)) {
            if node.length_is_dirty && node.live.len() != node.durable.len() {
                pieces.push(UnsyncedData::Length { node: *id });
            }
            for sector in node
                .dirty
                .iter()
                .cloned()
                .flatten()
                .collect::<BTreeSet<_>>()
            {
                if node.sector_differs(sector) {
                    pieces.push(UnsyncedData::Sector { node: *id, sector });
                }
            }
        }
        pieces.extend((0..self.pending_names.len()).map(|change| UnsyncedData::Name { change }));
        pieces
    }

    fn drop_orphans(&mut self) {
        let names = self.durable_names.clone();
        self.durable_names.retain(|path, _| {
            let parent = parent(path);
            parent.is_empty() || names.get(parent) == Some(&None)
        });
    }
}

impl Disk for SimDisk {
    fn volume(&self) -> io::Result<Volume> {
        let state = self.state.lock();
        state.check_alive()?;
        let total_bytes = state.capacity_bytes.unwrap_or(u64::MAX);
        Ok(Volume {
            total_bytes,
            free_bytes: total_bytes.saturating_sub(state.used_bytes()),
        })
    }

    fn create(&self, path: &str) -> io::Result<Arc<dyn File>> {
        let mut state = self.state.lock();
        state.record(OperationKind::Create, path)?;
        state.parent_exists(path)?;
        // A directory entry needs space too, so creating an empty file fails on a full disk.
        state.check_capacity(1)?;
        let node = state.next_node;
        state.next_node += 1;
        state.nodes.insert(node, Arc::default());
        state.change_name(NameChange::Put {
            path: path.to_owned(),
            node: Some(node),
        });
        Ok(Arc::new(SimFile {
            disk: self.clone(),
            node,
            path: path.to_owned(),
        }))
    }

    fn open(&self, path: &str) -> io::Result<Arc<dyn File>> {
        let state = self.state.lock();
        state.check_alive()?;
        let node = state.file(path)?;
        Ok(Arc::new(SimFile {
            disk: self.clone(),
            node,
            path: path.to_owned(),
        }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.record(OperationKind::Rename, to)?;
        let node = Some(state.file(from)?);
        state.change_name(NameChange::Rename {
            from: from.to_owned(),
            to: to.to_owned(),
            node,
        });
        Ok(())
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.record(OperationKind::Remove, path)?;
        let node = Some(state.file(path)?);
        state.change_name(NameChange::Remove {
            path: path.to_owned(),
            node,
        });
        Ok(())
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let state = self.state.lock();
        state.check_alive()?;
        if !dir.is_empty() && state.names.get(dir) != Some(&None) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let inside = state.names.keys().filter(|path| parent(path) == dir);
        Ok(inside
            .filter_map(|path| path.rsplit('/').next())
            .map(str::to_owned)
            .collect())
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.record(OperationKind::CreateDir, dir)?;
        state.parent_exists(dir)?;
        if state.names.get(dir) != Some(&None) {
            state.change_name(NameChange::Put {
                path: dir.to_owned(),
                node: None,
            });
        }
        Ok(())
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.record(OperationKind::SyncDir, dir)?;
        let (synced, pending): (Vec<_>, Vec<_>) = std::mem::take(&mut state.pending_names)
            .into_iter()
            .partition(|change| change.dir() == dir);
        state.pending_names = pending;
        for change in synced {
            change.apply(&mut state.durable_names);
        }
        Ok(())
    }

    fn lock(&self) -> io::Result<Box<dyn Lock>> {
        let mut state = self.state.lock();
        state.check_alive()?;
        if std::mem::replace(&mut state.locked, true) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(Box::new(SimLock(self.clone())))
    }

    fn resumed(&self) -> BoxFuture<'_, ()> {
        let mut is_stalled = self.state.lock().is_stalled.subscribe();
        let sync_time = self.state.lock().sync_time;
        Box::pin(async move {
            if !sync_time.is_zero() {
                tokio::time::sleep(sync_time).await;
            }
            // The sender lives as long as the disk.
            is_stalled.wait_for(|is_stalled| !is_stalled).await.ok();
        })
    }
}

#[derive(Debug)]
struct SimFile {
    disk: SimDisk,
    node: u64,
    path: String,
}

impl File for SimFile {
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        state.record(OperationKind::Write, &self.path)?;
        let at = usize::try_from(at).map_err(io::Error::other)?;
        let live = state
            .nodes
            .get(&self.node)
            .map_or(0, |node| node.live.len() as u64);
        let more =
            (bytes.len() as u64).saturating_add(u64::try_from(at).map_err(io::Error::other)?);
        let grown = more.saturating_sub(live);
        let is_copied = state.copies_on_write;
        let copied = if is_copied {
            (bytes.len() as u64).saturating_sub(grown)
        } else {
            0
        };
        state.check_capacity(grown + copied)?;
        state.node_mut(self.node, |node| {
            node.copied_bytes += copied;
            node.write(bytes, at);
        });
        Ok(())
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        let end = self.len()?;
        let missing = usize::try_from(len.saturating_sub(end)).map_err(io::Error::other)?;
        self.write_at(&vec![0; missing], end)
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        let mut state = self.disk.state.lock();
        state.check_alive()?;
        let at = usize::try_from(at).map_err(io::Error::other)?;
        let bytes = state
            .nodes
            .get(&self.node)
            .and_then(|node| node.live.get(at..));
        let bytes = bytes.unwrap_or_default();
        let len = bytes.len().min(buffer.len());
        if let (Some(to), Some(from)) = (buffer.get_mut(..len), bytes.get(..len)) {
            to.copy_from_slice(from);
        }
        state.reads.calls += 1;
        state.reads.bytes += len;
        Ok(len)
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        let result = state.record(OperationKind::Sync, &self.path);
        let crashed = state.crashed;
        state.node_mut(self.node, |node| match &result {
            Ok(()) => node.sync(),
            // A crash leaves unsynced data pending.
            Err(_) if crashed => {}
            Err(_) => node.drop_dirty(),
        });
        result
    }

    fn len(&self) -> io::Result<u64> {
        let state = self.disk.state.lock();
        state.check_alive()?;
        Ok(state
            .nodes
            .get(&self.node)
            .map_or(0, |node| node.live.len() as u64))
    }
}

#[derive(Debug)]
struct SimLock(SimDisk);

impl Lock for SimLock {
    fn location(&self) -> io::Result<String> {
        Ok(format!("simulated disk {}", self.0.state.lock().copy))
    }
}

impl Drop for SimLock {
    fn drop(&mut self) {
        self.0.state.lock().locked = false;
    }
}

/// The cached and durable contents of a file.
#[derive(Clone, Debug, Default)]
struct Inode {
    live: Vec<u8>,
    durable: Vec<u8>,
    /// The ranges of sectors of `live` that the next sync writes. They may overlap.
    dirty: Vec<Range<usize>>,
    /// Whether the next sync writes the length.
    length_is_dirty: bool,
    /// The additional space that overwrites have consumed under copy-on-write.
    copied_bytes: u64,
}

/// A change to a directory entry.
#[derive(Clone, Debug)]
enum NameChange {
    Put {
        path: String,
        node: Option<u64>,
    },
    Rename {
        from: String,
        to: String,
        node: Option<u64>,
    },
    Remove {
        path: String,
        node: Option<u64>,
    },
}

/// Resizes `bytes` with zeros. `Vec::resize` is too slow for this in unoptimized builds.
fn set_len(bytes: &mut Vec<u8>, len: usize) {
    match len.checked_sub(bytes.len()) {
        Some(missing) => bytes.extend_from_slice(&vec![0; missing]),
        None => bytes.truncate(len),
    }
}

impl Inode {
    fn write(&mut self, bytes: &[u8], at: usize) {
        let end = at + bytes.len();
        if end > self.live.len() {
            set_len(&mut self.live, end);
            self.length_is_dirty = true;
        }
        if let Some(range) = self.live.get_mut(at..end) {
            range.copy_from_slice(bytes);
        }
        if !bytes.is_empty() {
            self.dirty
                .push(at / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES));
        }
    }

    fn byte_range(&self, sectors: Range<usize>) -> Range<usize> {
        sectors.start * SECTOR_BYTES..(sectors.end * SECTOR_BYTES).min(self.live.len())
    }

    /// Returns whether the durable sector differs from the cached one. Bytes beyond the durable
    /// length count as zeros.
    fn sector_differs(&self, sector: usize) -> bool {
        let range = self.byte_range(sector..sector + 1);
        let live = self.live.get(range.clone()).unwrap_or_default();
        let mut durable = self
            .durable
            .get(range.start.min(self.durable.len())..)
            .unwrap_or_default()
            .to_vec();
        set_len(&mut durable, live.len());
        live != durable.as_slice()
    }

    /// Makes sectors durable, extending the durable length if necessary.
    fn flush(&mut self, sectors: Range<usize>) {
        let range = self.byte_range(sectors);
        if self.durable.len() < range.end {
            set_len(&mut self.durable, range.end);
        }
        if let (Some(from), Some(to)) = (
            self.live.get(range.clone()),
            self.durable.get_mut(range.clone()),
        ) {
            to.copy_from_slice(from);
        }
    }

    fn sync(&mut self) {
        if std::mem::take(&mut self.length_is_dirty) {
            set_len(&mut self.durable, self.live.len());
        }
        for sectors in std::mem::take(&mut self.dirty) {
            self.flush(sectors);
        }
    }

    fn drop_dirty(&mut self) {
        self.dirty.clear();
        self.length_is_dirty = false;
    }
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<String, Option<u64>>) {
        match self {
            Self::Put { path, node } => {
                names.insert(path.clone(), *node);
            }
            Self::Rename { from, to, node } => {
                if names.get(from) == Some(node) {
                    names.remove(from);
                }
                names.insert(to.clone(), *node);
            }
            Self::Remove { path, node } => {
                if names.get(path) == Some(node) {
                    names.remove(path);
                }
            }
        }
    }

    fn node(&self) -> Option<u64> {
        match self {
            Self::Put { node, .. } | Self::Rename { node, .. } | Self::Remove { node, .. } => *node,
        }
    }

    fn dir(&self) -> &str {
        match self {
            Self::Put { path, .. } | Self::Remove { path, .. } => parent(path),
            Self::Rename { to, .. } => parent(to),
        }
    }
}

fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a disk on which `wal/a` holds four synced sectors of ones.
    fn disk_with_a_synced_file() -> SimDisk {
        let disk = SimDisk::new();
        disk.create_dir("wal").unwrap();
        disk.sync_dir("").unwrap();
        let file = disk.create("wal/a").unwrap();
        file.write_at(&[1; 4 * SECTOR_BYTES], 0).unwrap();
        file.sync().unwrap();
        disk.sync_dir("wal").unwrap();
        disk
    }

    fn sectors(disk: &SimDisk) -> Vec<u8> {
        disk.contents("wal/a")
            .unwrap()
            .chunks(SECTOR_BYTES)
            .map(|sector| sector[0])
            .collect()
    }

    #[test]
    fn power_cut_keeps_any_subset_of_unsynced_sectors() {
        let disk = disk_with_a_synced_file();
        disk.open("wal/a")
            .unwrap()
            .write_at(&[2; 2 * SECTOR_BYTES], 512)
            .unwrap();
        assert_eq!(disk.pending(), 2);
        for (mask, left) in [
            (0, [1, 1, 1, 1]),
            (1, [1, 2, 1, 1]),
            (2, [1, 1, 2, 1]),
            (3, [1, 2, 2, 1]),
        ] {
            let after = disk.after_power_cut(|piece| mask >> piece & 1 == 1);
            assert_eq!(sectors(&after), left, "mask {mask}");
            assert_eq!(after.pending(), 0);
        }
        assert_eq!(sectors(&disk.after_kill()), [1, 2, 2, 1]);
    }

    #[test]
    fn synced_data_survives_a_power_cut() {
        let disk = disk_with_a_synced_file();
        let file = disk.open("wal/a").unwrap();
        file.write_at(&[2; 512], 0).unwrap();
        file.sync().unwrap();
        assert_eq!(disk.pending(), 0);
        assert_eq!(sectors(&disk.after_power_cut(|_| false)), [2, 1, 1, 1]);
    }

    #[test]
    fn names_are_durable_only_after_a_directory_sync() {
        let disk = disk_with_a_synced_file();
        disk.rename("wal/a", "wal/b").unwrap();
        disk.create("wal/c").unwrap();
        let names = |disk: &SimDisk| disk.list("wal").unwrap();
        assert_eq!(names(&disk.after_power_cut(|_| false)), ["a"]);
        assert_eq!(names(&disk.after_power_cut(|piece| piece == 1)), ["a", "c"]);
        assert_eq!(names(&disk.after_power_cut(|_| true)), ["b", "c"]);
        disk.remove("wal/c").unwrap();
        disk.sync_dir("wal").unwrap();
        assert_eq!(names(&disk.after_power_cut(|_| false)), ["b"]);
    }

    #[test]
    fn unsynced_directory_is_lost_with_its_files() {
        let disk = SimDisk::new();
        disk.create_dir("wal").unwrap();
        disk.create("wal/a").unwrap();
        disk.sync_dir("wal").unwrap();
        let after = disk.after_power_cut(|_| false);
        assert_eq!(after.list("").unwrap(), Vec::<String>::new());
        assert_eq!(
            after.open("wal/a").unwrap_err().kind(),
            io::ErrorKind::NotFound
        );
    }

    #[test]
    fn failed_sync_drops_the_write_and_the_next_succeeds() {
        let disk = disk_with_a_synced_file();
        let file = disk.open("wal/a").unwrap();
        file.write_at(&[2; 512], 0).unwrap();
        disk.fail_at(disk.operations(), io::ErrorKind::Other);
        file.sync().unwrap_err();
        assert_eq!(disk.failures_hit(), 1);
        file.sync().unwrap();
        assert_eq!(
            sectors(&disk),
            [2, 1, 1, 1],
            "reads must still return the data"
        );
        assert_eq!(sectors(&disk.after_power_cut(|_| true)), [1, 1, 1, 1]);
    }

    #[test]
    fn all_calls_fail_between_crash_and_restart() {
        let disk = disk_with_a_synced_file();
        let file = disk.open("wal/a").unwrap();
        disk.crash_at(disk.operations() + 1);
        file.write_at(&[2; 512], 0).unwrap();
        assert!(!disk.crashed());
        file.sync().unwrap_err();
        assert!(disk.crashed());
        file.read_at(&mut [0], 0).unwrap_err();
        disk.list("wal").unwrap_err();
        assert_eq!(sectors(&disk.after_power_cut(|_| false)), [1, 1, 1, 1]);
        assert_eq!(sectors(&disk.after_power_cut(|_| true)), [2, 1, 1, 1]);
    }

    #[test]
    fn full_disk_rejects_growth_but_allows_overwrites() {
        let disk = disk_with_a_synced_file();
        disk.set_capacity(Some(4 * 512));
        let file = disk.open("wal/a").unwrap();
        file.write_at(&[2; 512], 0).unwrap();
        assert_eq!(
            file.write_at(&[2], 4 * 512).unwrap_err().kind(),
            io::ErrorKind::StorageFull
        );
        assert_eq!(
            disk.create("wal/b").unwrap_err().kind(),
            io::ErrorKind::StorageFull
        );
        disk.set_capacity(None);
        file.write_at(&[2], 4 * 512).unwrap();
    }

    #[test]
    fn copy_on_write_overwrites_consume_space() {
        let disk = disk_with_a_synced_file();
        disk.copy_on_write();
        disk.set_capacity(Some(5 * 512));
        let file = disk.open("wal/a").unwrap();
        file.write_at(&[2; 512], 0).unwrap();
        assert_eq!(
            file.write_at(&[3], 0).unwrap_err().kind(),
            io::ErrorKind::StorageFull
        );
        assert_eq!(sectors(&disk), [2, 1, 1, 1]);
        disk.remove("wal/a").unwrap();
        assert_eq!(disk.volume().unwrap().free_bytes, 5 * 512);
    }

    #[test]
    fn lock_is_exclusive() {
        let disk = disk_with_a_synced_file();
        let lock = disk.lock().unwrap();
        assert_eq!(disk.lock().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(lock);
        drop(disk.lock().unwrap());
    }

    #[test]
    fn damage_at_rest_is_durable_immediately() {
        let disk = disk_with_a_synced_file();
        disk.damage("wal/a", |bytes| bytes[512] ^= 4).unwrap();
        assert_eq!(sectors(&disk.after_power_cut(|_| false)), [1, 5, 1, 1]);
        disk.lose("wal/a").unwrap();
        assert_eq!(
            disk.after_power_cut(|_| true).list("wal").unwrap(),
            Vec::<String>::new()
        );
    }
}
