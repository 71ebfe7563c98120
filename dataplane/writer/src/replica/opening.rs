//! A replica's directory: founded, and what it holds read back.

use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::Threads;
use pyramid_protocol::pb::v1::{Reason, Refusal};
use tokio::task::JoinSet;

use super::recovering::ToRecover;
use super::{Error, FOUNDER, Parts};
use crate::config::Config;
use crate::log::data_dir::{self, Contents, DataDir, Identity};
use crate::log::disk::Disk;
use crate::log::wal::{self, Wal};
use crate::objects::checkpoint;

/// What a flush takes on a clock that is stopped.
const FLUSH_TAKES: Duration = Duration::from_millis(1);

/// What the settings make of the log on this disk.
pub fn wal_config(config: &Config, disk: &dyn Disk) -> wal::Config {
    let by_volume = || wal::default_bytes_max(disk.volume().ok());
    let bytes_max = config.wal_bytes_max.unwrap_or_else(by_volume);
    let usual = wal::Config::new(bytes_max, config.cache_bytes_max);
    let segment_bytes = config.segment_bytes;
    // The smallest segment that the flag takes has room for all that is usual.
    wal::Config {
        segment_bytes,
        entry_bytes_max: usual.entry_bytes_max.min(segment_bytes / 2),
        block_bytes_max: usual.block_bytes_max.min(segment_bytes / 2),
        ..usual
    }
}

/// Makes an empty directory that of a member, on the order of the operator. Returns its node id, or
/// 0 while a recovery does the same.
pub(super) fn found_here(
    directory: &mut DataDir,
    to_recover: Option<ToRecover>,
    cluster_id: [u8; 16],
    parts: &Parts,
) -> Result<Result<u64, Refusal>, Error> {
    if to_recover.is_some() {
        return Ok(Ok(0));
    }
    // The member that a recovery has made has another id than the founder.
    if let Contents::Member(identity) = directory.contents()
        && identity.cluster_id == cluster_id
    {
        return Ok(Ok(identity.node_id));
    }
    match directory.found(cluster_id, FOUNDER, &*parts.entropy, &parts.wal) {
        Ok(identity) => Ok(Ok(identity.node_id)),
        Err(data_dir::Error::Foreign { .. }) => Ok(Err(Refusal::new(
            Reason::Foreign,
            "this replica belongs to another cluster; give it an empty data directory",
        ))),
        // After a failed sync nothing is known about the files: a new process founds again.
        Err(error) => Err(Error::DataDir(error)),
    }
}

/// What a directory holds.
pub(super) struct Held {
    /// Checkpoints; the newest one is where the state begins.
    pub(super) checkpoints: checkpoint::Found,
    pub(super) wal: Wal,
    /// What the log held when it was opened.
    pub(super) opened: wal::Opened,
    /// The task that writes the log, if no thread does.
    pub(super) writing: JoinSet<()>,
}

/// Reads checkpoint and log, on a thread that may block: probes are answered meanwhile.
pub(super) async fn read_back(
    disk: Arc<dyn Disk>,
    config: wal::Config,
    identity: Identity,
    threads: Threads,
) -> Result<Held, Error> {
    let reading = threads.spawn_blocking(move || {
        let checkpoints =
            checkpoint::find(&*disk, &identity.cluster_id).map_err(Error::OpenCheckpoint)?;
        let base = checkpoints.newest.as_ref().map(|newest| &newest.base);
        let covers = base.map(|base| base.covers.index);
        let (wal, opened, driver) = match threads {
            Threads::Many => {
                Wal::open(disk, config, &identity, base).map(|(wal, opened)| (wal, opened, None))
            }
            Threads::One => Wal::open_driven(disk, config, &identity, base)
                .map(|(wal, opened, driver)| (wal, opened, Some(driver))),
        }
        .map_err(Error::OpenLog)?;
        let purged = opened.purged.map(|purged| purged.upto.index);
        if covers < purged {
            let what = "no checkpoint is whole that holds what was purged".to_owned();
            return Err(Error::OpenLog(wal::OpenError::Quarantined { at_lsn: 0, what }));
        }
        Ok((checkpoints, wal, opened, driver))
    });
    // A blocking task is lost only by a panic, which ends the process.
    let (checkpoints, wal, opened, driver) =
        reading.await.expect("reading the data directory does not panic")?;
    tracing::info!(
        checkpoint = checkpoints.newest.as_ref().map(|newest| newest.base.covers.index),
        last = opened.last.map(|last| last.index),
        report = ?opened.report,
        "opened the write-ahead log"
    );
    let mut writing = JoinSet::new();
    if let Some(driver) = driver {
        writing.spawn(driver.run(FLUSH_TAKES));
    }
    Ok(Held { checkpoints, wal, opened, writing })
}
