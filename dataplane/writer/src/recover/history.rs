//! Chooses the history that a recovery follows. It does no I/O.
//!
//! Neither clocks nor the order of epochs show which of two histories the applications have used, so
//! only the administrator can choose between them.

use std::collections::BTreeSet;

use pyramid_state::State;

use super::report::Loss;
use super::types::Error;
use crate::objects::owners::Owners;

/// One of the histories in a bucket.
#[derive(Clone)]
pub(super) struct History {
    /// Its newest epoch, which may be that of an interrupted recovery without any object.
    pub(super) epoch: u64,
    /// Whether the choice is final, because the administrator or the fence has made it.
    pub(super) is_settled: bool,
    /// All epochs of the bucket, as they were before the fence.
    pub(super) owners: Owners,
    /// The epochs whose objects may be replayed.
    line: BTreeSet<u64>,
}

impl History {
    /// Returns the history that ends in `wanted`, or else the only one that nothing has succeeded.
    pub(super) fn choose(owners: Owners, wanted: Option<u64>) -> Result<Self, Error> {
        let epoch = match (wanted, owners.heads().as_slice()) {
            (None, [only]) => *only,
            (None, heads) => {
                let epochs = heads.to_vec();
                return Err(Error::SeveralHistories { epochs });
            }
            (Some(epoch), _) if owners.epochs().contains(&epoch) => epoch,
            (Some(epoch), _) => {
                let epochs = owners.epochs().into_iter().collect();
                return Err(Error::UnknownEpoch { epoch, epochs });
            }
        };
        Ok(Self {
            epoch,
            is_settled: wanted.is_some(),
            line: owners.line(epoch),
            owners,
        })
    }

    /// Returns a loss if a Writer has run in a descendant, because `--epoch` may be from an earlier
    /// incident.
    pub(super) fn abandoned_successor(&self) -> Option<Loss> {
        let Self { epoch, owners, .. } = self;
        let descendants = owners
            .epochs()
            .into_iter()
            .filter(|it| owners.line(*it).contains(epoch));
        let successor = descendants.filter_map(|it| owners.last_run(it)).max()?;
        (successor > *epoch).then_some(Loss::AbandonedSuccessor { successor })
    }

    pub(super) fn includes(&self, epoch: u64) -> bool {
        self.line.contains(&epoch)
    }

    /// Returns whether `epoch` is known to belong to another history. If the bucket has only chunks
    /// of an epoch, that epoch may as well continue this history.
    pub(super) fn is_foreign(&self, epoch: u64) -> bool {
        !self.includes(epoch) && self.owners.epochs().contains(&epoch)
    }

    /// Keeps only the ancestors among the epochs before `newest`. The others were interrupted or undone.
    pub(super) fn narrow_to(&mut self, newest: &State) {
        self.line
            .retain(|epoch| *epoch > newest.epoch() || newest.descends_from(*epoch));
    }
}
