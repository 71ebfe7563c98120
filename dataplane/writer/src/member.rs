//! [`Member`]: a replica that holds data of a cluster, as the services see it.

pub mod attachments;
pub(crate) mod refusals;
pub mod rights;
pub(crate) mod stats;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::v1::Refusal;
use pyramid_protocol::{Entropy, Threads};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use self::attachments::Attachments;
use self::refusals::{control_refusal, failure, wal_full};
use crate::log::admission::Admission;
use crate::log::appender::{AppenderHandle, Use};
use crate::log::data_dir::Identity;
use crate::log::disk::Disk;
use crate::log::raft::Consensus;
use crate::log::wal::{Usage, Wal};
use crate::memory::Memory;
use crate::metrics::Metrics;
use crate::objects::chunks::Chunks;
use crate::objects::shipper::ShipperHandle;
use crate::state::ControlOutcome;
use crate::state::view::View;

/// How often the volume is asked for its free bytes.
const FREE_DISK_EVERY: Duration = Duration::from_secs(10);

/// Whether this replica holds data, and whether it serves it yet.
#[derive(Clone)]
pub enum Phase {
    /// It waits to be founded.
    Empty,
    /// It holds data of a cluster and does not serve it yet: it reads its log, or stands for
    /// election. Never to be taken for an empty one, whose data are lost.
    Starting(Identity),
    /// It serves.
    Serving(Arc<Member>),
}

/// The parts that a request may need.
pub struct Member {
    /// 16 bytes, the same in every replica, volume and object of the cluster.
    pub cluster_id: [u8; 16],
    /// This replica.
    pub node_id: u64,
    /// What is applied.
    pub view: Arc<View>,
    /// Where appends and commands go.
    pub appender: AppenderHandle,
    /// Who leads, and proof of it.
    pub consensus: Consensus,
    /// Where all of this replica lies.
    pub disk: Arc<dyn Disk>,
    /// The last answer of the volume, see [`Member::free_disk_bytes`].
    pub free_disk: AtomicU64,
    /// Where live records are read.
    pub wal: Wal,
    /// Where shipped records are read.
    pub chunks: Chunks,
    /// Seals on command.
    pub shipper: ShipperHandle,
    /// Bytes in flight.
    pub admission: Arc<Admission>,
    /// What clients hold of the memory.
    pub memory: Memory,
    /// What pushers report.
    pub attachments: Attachments,
    /// What is counted and measured.
    pub metrics: Arc<Metrics>,
    /// Ids and keys.
    pub entropy: Arc<dyn Entropy>,
    /// Long calls end then.
    pub shutdown: CancellationToken,
}

impl Member {
    /// Proposes a command and waits until it is applied.
    ///
    /// # Errors
    ///
    /// As the state machine or the appender refused it.
    pub async fn command(&self, command: Command) -> Result<ControlOutcome, Refusal> {
        let outcome = self.outcome(command).await?;
        if let ControlOutcome::Refused(refused) = &outcome {
            return Err(control_refusal(refused));
        }
        Ok(outcome)
    }

    /// Free bytes on the volume, at most some seconds old while the volume answers; 0 if the file system
    /// does not report them. It never blocks.
    #[must_use]
    pub fn free_disk_bytes(&self) -> u64 {
        self.free_disk.load(Ordering::Relaxed)
    }

    /// Keeps [`Member::free_disk_bytes`] up to date until `shutdown`. A volume that does not answer blocks
    /// only the thread that asks it.
    pub(crate) async fn follow_free_disk(self: Arc<Self>, threads: Threads) {
        while timeout(FREE_DISK_EVERY, self.shutdown.cancelled()).await.is_err() {
            let disk = Arc::clone(&self.disk);
            let asking = threads.spawn_blocking(move || free_bytes(&*disk));
            tokio::select! {
                biased;
                () = self.shutdown.cancelled() => return,
                asked = asking => {
                    // A blocking task is lost only by a panic, which ends the process.
                    self.free_disk.store(asked.unwrap_or_default(), Ordering::Relaxed);
                }
            }
        }
    }

    /// See [`ShipperHandle::usage`].
    #[must_use]
    pub fn usage(&self) -> Usage {
        self.shipper.usage(&self.wal)
    }

    /// The same, for callers that know what to do about a refusal of the state machine.
    ///
    /// # Errors
    ///
    /// As the appender refused it.
    ///
    /// # Panics
    ///
    /// If the state machine has no outcome for a command.
    pub async fn outcome(&self, command: Command) -> Result<ControlOutcome, Refusal> {
        let usage = self.usage();
        if usage.refuses_appends() && Use::of(&command) == Use::Growing {
            return Err(wal_full(usage));
        }
        let (_, applied) = self.appender.command(command).await.map_err(failure)?;
        Ok(applied.control.clone().expect("a CONTROL entry has an outcome"))
    }
}

/// Free bytes on the volume; 0 if the file system does not report them. Blocks.
pub(crate) fn free_bytes(disk: &dyn Disk) -> u64 {
    disk.volume().map_or(0, |volume| volume.free_bytes)
}
