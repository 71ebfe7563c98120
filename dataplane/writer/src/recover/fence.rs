//! Fences the previous Writer through `cluster.json`. That Writer reads the file every few seconds
//! and after each upload, and stops when it finds a later epoch.

use std::sync::Arc;

use pyramid_runtime::Entropy;
use pyramid_state::generation;
use pyramid_storage::cluster_file::{self, ClusterFile, ClusterHolder};
use pyramid_storage::object_store::Version;
use tokio::time::{Instant, sleep};

use crate::objects::ownership::claim::{
    ClaimState, ClaimStep, RandomId, new_incarnation, recovery_challenge,
};
use crate::objects::ownership::{
    self, CHALLENGE_POLL_INTERVAL, CHECK_INTERVAL, CHECK_TTL, FileVersion,
};
use crate::objects::store::ChunkStore;
use crate::recover::types::Error;

/// The maximum number of reads to get two identical results in a row.
const READS_MAX: u32 = 10;

/// The new owner of the objects.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecoveryFence {
    pub(super) incarnation: RandomId,
    pub(super) epoch: u32,
}

/// Reads and replaces `cluster.json` for a new epoch.
pub(super) struct Fencer {
    pub(super) chunks: ChunkStore,
    pub(super) entropy: Arc<dyn Entropy>,
}

impl Fencer {
    /// Returns an owner that follows `file` and `epoch_max`. Its generation exceeds those of all
    /// earlier epochs even if the file is lost.
    pub(super) fn successor(&self, file: Option<&ClusterFile>, epoch_max: u32) -> RecoveryFence {
        let epoch = file
            .map_or(0, |file| file.epoch)
            .max(epoch_max)
            .saturating_add(1);
        let next = file.map_or(0, |file| generation(file.incarnation).saturating_add(1));
        let incarnation = new_incarnation(next.max(u64::from(epoch) << 32), &*self.entropy);
        RecoveryFence { incarnation, epoch }
    }

    /// Claims the objects for `place` with an epoch after `epoch_max`. A Writer that may still be
    /// running is challenged first, unless the administrator passed `--take-over`.
    pub(super) async fn fence(
        &self,
        place: [u8; 32],
        epoch_max: u32,
        take_over: bool,
    ) -> Result<RecoveryFence, Error> {
        let mut first = None;
        let mut challenge = None::<(RandomId, Instant)>;
        let mut may_run = false;
        let mut own: Option<RecoveryFence> = None;
        loop {
            let started = Instant::now();
            let found = self.read_file().await?;
            // During a slow read, the holder may have been unable to respond.
            if started.elapsed() > CHECK_INTERVAL {
                challenge = None;
            }
            let file = found.as_ref().map(|(file, _)| file);
            let held_by = file.map(|file| file.incarnation);
            if let Some(own) = own.filter(|own| held_by == Some(own.incarnation)) {
                if may_run {
                    // The other Writer may delete objects until its last check expires.
                    sleep(CHECK_TTL).await;
                }
                return Ok(own);
            }
            if *first.get_or_insert(held_by) != held_by {
                return Err(self.superseded_error());
            }
            let claim_state = ClaimState {
                place,
                restores_file: false,
                is_recovery: true,
                own: None,
                has_objects: false,
                generated: None,
                live_terms: None,
                follower_place: None,
                challenge: challenge
                    .map(|(id, since)| (id, started.saturating_duration_since(since))),
            };
            // With --take-over, there is no holder to challenge.
            match claim_state.next_step(file.filter(|_| !take_over)) {
                Ok(ClaimStep::Challenge) => {
                    if let Some((file, version)) = found {
                        let challenger = Some(recovery_challenge(self.generate()));
                        self.write(&ClusterFile { challenger, ..file }, Some(&version))
                            .await?;
                    }
                }
                Ok(ClaimStep::Wait(open)) => {
                    challenge.get_or_insert_with(|| (open, Instant::now()));
                    sleep(CHALLENGE_POLL_INTERVAL).await;
                }
                Ok(
                    ClaimStep::Generate { .. }
                    | ClaimStep::Write(_)
                    | ClaimStep::Restore(_)
                    | ClaimStep::Confirm(_)
                    | ClaimStep::Done,
                ) => {
                    may_run = take_over && file.is_some_and(|file| file.holder.running);
                    let RecoveryFence { incarnation, epoch } =
                        *own.get_or_insert_with(|| self.successor(file, epoch_max));
                    // Mark the holder as stopped, so the new Writer need not challenge it.
                    let holder = ClusterHolder {
                        place,
                        running: false,
                        term: None,
                    };
                    let cluster_id = self.chunks.names.cluster_id();
                    let challenger = None;
                    let own = ClusterFile {
                        cluster_id,
                        epoch,
                        incarnation,
                        holder,
                        challenger,
                    };
                    self.write(&own, found.as_ref().map(|(_, version)| version))
                        .await?;
                }
                Err(_) => {
                    return Err(Error::InUse {
                        key: self.chunks.names.cluster_file(),
                    });
                }
            }
        }
    }

    /// Checks that no other recovery or Writer has taken over since the claim.
    pub(super) async fn check(&self, fence: &RecoveryFence) -> Result<(), Error> {
        match self.read_file().await? {
            Some((file, _)) if file.incarnation == fence.incarnation => Ok(()),
            Some(_) | None => Err(self.superseded_error()),
        }
    }

    fn superseded_error(&self) -> Error {
        Error::Superseded {
            key: self.chunks.names.cluster_file(),
        }
    }

    /// Reads the file until two reads agree, because a bit may be flipped in transit.
    pub(super) async fn read_file(&self) -> Result<FileVersion, Error> {
        let mut before = ownership::read_file(&self.chunks).await;
        for _ in 1..READS_MAX {
            let found = ownership::read_file(&self.chunks).await;
            // Two reads with different damage give the same error.
            let is_invalid = matches!(found, Err(cluster_file::Error::InvalidFile { .. }));
            if found == before && !is_invalid {
                break;
            }
            before = found;
        }
        before.map_err(Error::ClusterFile)
    }

    /// Replaces the version that was read. The caller must read the file again, because another
    /// process may have won the race.
    async fn write(&self, file: &ClusterFile, read: Option<&Version>) -> Result<(), Error> {
        ownership::write_file(&self.chunks, file, read)
            .await
            .map(drop)
            .map_err(Error::WriteClusterFile)
    }

    pub(super) fn generate<const N: usize>(&self) -> [u8; N] {
        let mut bytes = [0; N];
        self.entropy.fill(&mut bytes);
        bytes
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pyramid_runtime::{SeededEntropy, Threads};
    use pyramid_storage::object_store::{Fault, MemoryStore, StoreOperation};
    use pyramid_storage::{ClusterId, Keks, ObjectNames};

    use super::*;
    use crate::objects::store::keks::SharedKeks;
    use crate::objects::store::page_cache::PageCache;

    #[tokio::test(start_paused = true)]
    async fn two_damaged_reads_do_not_agree() {
        let store = Arc::new(MemoryStore::new());
        let entropy = SeededEntropy::new(1);
        let chunks = ChunkStore {
            store: Arc::<MemoryStore>::clone(&store),
            names: ObjectNames::new("", ClusterId::new([1; 16])).unwrap(),
            keks: SharedKeks::new(Keks::parse(&Keks::generate("kek", &entropy)).unwrap()),
            url_lifetime: Duration::ZERO,
            threads: Threads::Inline,
            pages: Arc::new(PageCache::new(0)),
        };
        let fencer = Fencer {
            chunks,
            entropy: Arc::new(entropy),
        };
        let fence = fencer.fence([2; 32], 0, false).await.unwrap();
        for bit in [0, 1] {
            store.fail_next(StoreOperation::Get, Fault::FlipBit { bit });
        }
        fencer.check(&fence).await.unwrap();
    }
}
