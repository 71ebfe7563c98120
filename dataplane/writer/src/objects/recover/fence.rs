//! Fences the previous Writer through `cluster.json`.
//!
//! A Writer reads the file every few seconds and before it commits a chunk. When it finds a new
//! incarnation, it knows that it no longer owns the objects and stops.

use pyramid_storage::cluster_file::{self, ClusterFile, Holder};
use pyramid_storage::object_store::{self, Version};
use tokio::time::{Instant, sleep};

use super::{Error, Phase, Recovery};
use crate::objects::shipper::bucket::claim::{Conflict, Situation, Step};
use crate::objects::shipper::bucket::{CHECK_EVERY, CHECK_VALID_FOR, LOOK_FOR_ANSWER_EVERY};
use crate::state::INCARNATION_LEN;

type Id = [u8; INCARNATION_LEN];

/// What `cluster.json` says; `None`: there is none.
type Found = Option<(ClusterFile, Version)>;

/// The maximum number of reads to get two identical results in a row.
const READS_MAX: u32 = 10;

/// The new owner of the objects.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fence {
    pub(super) incarnation: Id,
    pub(super) epoch: u32,
}

impl Recovery {
    /// Claims the objects with a new epoch. A Writer that may still be running is challenged first,
    /// unless the administrator passed `--take-over`.
    pub(super) async fn take(&self) -> Result<Fence, Error> {
        let (place, incarnation) = (self.draw(), self.draw());
        let (mut first, mut challenge, mut may_run) = (None, None::<(Id, Instant)>, false);
        self.begin(Phase::Claiming, 0);
        loop {
            let began = Instant::now();
            let found = self.read_file().await?;
            // During a slow read, the holder may have been unable to respond.
            if began.elapsed() > CHECK_EVERY {
                challenge = None;
            }
            let file = found.as_ref().map(|(file, _)| file);
            let held_by = file.map(|file| file.incarnation);
            if let Some(own) = file.filter(|file| file.incarnation == incarnation) {
                if may_run {
                    // The other Writer may delete objects until its last check expires.
                    sleep(CHECK_VALID_FOR).await;
                }
                return Ok(Fence { incarnation, epoch: own.epoch });
            }
            if *first.get_or_insert(held_by) != held_by {
                return Err(self.overtaken());
            }
            let situation = Situation {
                place,
                take_over: self.options.take_over,
                own: None,
                has_objects: false,
                drawn: None,
                challenge: challenge
                    .map(|(id, since)| (id, began.saturating_duration_since(since))),
            };
            match situation.next_step(file) {
                Ok(Step::Challenge) => {
                    if let Some((file, version)) = found {
                        let challenger = Some(self.draw());
                        self.write(&ClusterFile { challenger, ..file }, Some(&version)).await?;
                    }
                }
                Ok(Step::Wait(open)) => {
                    challenge.get_or_insert_with(|| (open, Instant::now()));
                    sleep(LOOK_FOR_ANSWER_EVERY).await;
                }
                Ok(Step::Draw { .. } | Step::Write(_) | Step::Confirm(_) | Step::Done) => {
                    may_run =
                        self.options.take_over && file.is_some_and(|file| file.holder.running);
                    let epoch =
                        file.map_or(0, |file| file.epoch).max(self.epoch_max).saturating_add(1);
                    // Mark the holder as stopped, so the new Writer need not challenge it.
                    let holder = Holder { place, running: false };
                    let cluster_id = self.chunks.names.cluster_id();
                    let challenger = None;
                    let own = ClusterFile { cluster_id, epoch, incarnation, holder, challenger };
                    self.write(&own, found.as_ref().map(|(_, version)| version)).await?;
                }
                Err(
                    Conflict::Answered | Conflict::InUse | Conflict::Superseded | Conflict::NoFile,
                ) => return Err(Error::InUse { key: self.chunks.names.cluster_file() }),
            }
        }
    }

    /// Checks that no other recovery or Writer has taken over since the claim.
    pub(super) async fn check(&self, fence: &Fence) -> Result<(), Error> {
        match self.read_file().await? {
            Some((file, _)) if file.incarnation == fence.incarnation => Ok(()),
            Some(_) | None => Err(self.overtaken()),
        }
    }

    fn overtaken(&self) -> Error {
        Error::Overtaken { key: self.chunks.names.cluster_file() }
    }

    /// Reads the file until two reads agree, because a bit may be flipped in transit.
    pub(super) async fn read_file(&self) -> Result<Found, Error> {
        let mut before = self.read_once().await;
        for _ in 1..READS_MAX {
            let found = self.read_once().await;
            if found == before {
                break;
            }
            before = found;
        }
        before.map_err(Error::ClusterFile)
    }

    async fn read_once(&self) -> Result<Found, cluster_file::Error> {
        match cluster_file::read(&*self.chunks.store, &self.chunks.names).await {
            Ok(found) => Ok(Some(found)),
            Err(cluster_file::Error::Store(object_store::Error::NotFound { .. })) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Replaces the version that was read. The caller must read the file again, because another
    /// process may have won the race.
    async fn write(&self, file: &ClusterFile, read: Option<&Version>) -> Result<(), Error> {
        let (store, names) = (&*self.chunks.store, &self.chunks.names);
        let written = match read {
            Some(version) => cluster_file::replace(store, names, file, version).await,
            None => cluster_file::create(store, names, file).await,
        };
        match written {
            Ok(_)
            | Err(cluster_file::Error::Store(object_store::Error::ConditionFailed { .. })) => {
                Ok(())
            }
            Err(error) => Err(Error::ClusterFile(error)),
        }
    }

    pub(super) fn draw<const N: usize>(&self) -> [u8; N] {
        let mut bytes = [0; N];
        self.entropy.fill(&mut bytes);
        bytes
    }
}
