//! [`Task`] names the background work that changes the log, the disk or the objects without a request.

/// A background task of a replica.
///
/// Programs and simulations run [`Task::ALL`]. A test of one behaviour names only the tasks that it
/// needs, so that the others cannot change what it observes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task {
    /// Checks that the object store works and that this Writer owns its objects.
    StoreMonitor,
    /// Uploads the log every few seconds, and once more at shutdown.
    Archiver,
    /// Seals and uploads chunks, and deletes the objects of deleted streams.
    Shipper,
    /// Merges small chunks, stores index pages, and removes erased records.
    Compactor,
    /// Records the active KEK, and gives the streams new keys after it has changed.
    KeyRotation,
    /// Applies retention, replaces key objects, and deletes garbage and orphaned objects.
    Cleaner,
    /// Writes checkpoints, publishes, installs and prunes snapshots, and purges the log. A snapshot
    /// waits for the shipper and the archiver.
    Checkpointer,
    /// Writes the positions that pushers report to the log.
    PositionRecorder,
}

impl Task {
    /// All tasks.
    pub const ALL: &[Self] = &[
        Self::StoreMonitor,
        Self::Archiver,
        Self::Shipper,
        Self::Compactor,
        Self::KeyRotation,
        Self::Cleaner,
        Self::Checkpointer,
        Self::PositionRecorder,
    ];
}
