//! The pruner deletes the snapshots and archive objects that the [recovery window](window) does not
//! need, and records how far the remaining ones reach back. All other deletions wait for that.
//!
//! It is a task of its own, so that a backlog or a refused deletion never delays a purge of the log.
//! Its listings start at the base or end there, and only one page of a backlog is in memory.
//!
//! The base is logged and archived before anything older is deleted. `verify` therefore knows from
//! the bucket alone how far back the window must reach.
//!
//! The window covers only this history. [`AbandonedLogs`] decides about the objects of all others.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{RetainedSnapshot, SetWindowBase, SnapshotDescriptor};
use pyramid_runtime::Backoff;
use pyramid_runtime::text::error_chain;
use pyramid_storage::object_names::SnapshotName;
use pyramid_storage::{ObjectKey, ObjectNames, object_store, owner_file};
use tokio::time::{Instant, sleep};

use crate::objects::archive::log_listing::LogPosition;
use crate::objects::archive::window;
use crate::objects::checkpoint::snapshot::{self, Error, within_timeout};
use crate::objects::cleanup::abandoned::{self, AbandonedLogs, log_epochs};
use crate::objects::context::handle::ShipperHandle;
use crate::objects::context::period::LeaderPeriod;
use crate::objects::owners::Owners;
use crate::objects::ownership::{BucketParts, Ownership};
use crate::objects::store::retry::{ListPaginator, LogLimiter};

/// How often the pruner checks for work.
const TICK_INTERVAL: Duration = Duration::from_millis(250);

/// The backoff between failed rounds.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));

/// The maximum number of concurrent deletions.
const DELETES_MAX: usize = 8;

/// Prunes during one term. Never returns.
pub(crate) async fn run(handle: ShipperHandle, period: Arc<LeaderPeriod>) {
    let mut backoff = BACKOFF;
    let mut log_limiter = LogLimiter::new();
    let mut done = None;
    let mut abandoned = AbandonedLogs::default();
    let mut list_at = Instant::now();
    loop {
        sleep(TICK_INTERVAL).await;
        let Some(plan) = PrunePlan::new(&handle, &period) else {
            continue;
        };
        // A periodic listing detects the loss of the newest snapshot.
        if done.as_ref() == Some(&plan) && Instant::now() < list_at {
            continue;
        }
        period.pruning_since.lock().get_or_insert_with(Instant::now);
        let pruned = prune(&period, &plan).await;
        let is_on_hold = plan.held_below > 0;
        let others = Box::pin(prune_other_epochs(&period, &mut abandoned, is_on_hold)).await;
        let Err(error) = pruned.and(others) else {
            *period.pruning_since.lock() = None;
            backoff.reset();
            done = Some(plan);
            list_at = Instant::now() + handle.sweep_interval();
            continue;
        };
        done = None;
        if !snapshot::record_loss(&period.snapshots, plan.newest.index, &error)
            && log_limiter.admit(())
        {
            tracing::warn!(
                error = error_chain(&error),
                "removing old snapshots failed; retrying (logged once a minute)"
            );
        }
        sleep(backoff.next_delay()).await;
    }
}

/// What the log says about the snapshots. It is read before they are listed.
#[derive(Debug, PartialEq)]
struct PrunePlan {
    newest: Arc<SnapshotDescriptor>,
    retained: Vec<RetainedSnapshot>,
    /// How many of `retained` are old enough to be the base.
    expired: usize,
    /// The objects of epochs below this one are on hold.
    held_below: u64,
}

impl PrunePlan {
    /// Returns `None` before the first snapshot, and while the lease has lapsed.
    fn new(handle: &ShipperHandle, period: &LeaderPeriod) -> Option<Self> {
        let running_ms = handle.appender.running_ms()?;
        let newest = handle.view.snapshot()?;
        let len = handle.defaults.recovery_window;
        let is_on_hold = handle.is_on_hold();
        let barrier = period.snapshots.barrier();
        Some(handle.view.read(|state, _| {
            let retained = window::retained(state, len, running_ms);
            let ended = state.recovery_window().ended_index;
            let (expired, held_below) = if is_on_hold {
                (0, state.epoch())
            } else if barrier.is_some() && barrier < ended {
                (retained.len(), 0)
            } else {
                (window::expired(&retained, len, running_ms), 0)
            };
            Self {
                newest,
                retained,
                expired,
                held_below,
            }
        }))
    }

    fn newest(&self) -> LogPosition {
        (self.newest.epoch, self.newest.index)
    }

    fn retains(&self, place: LogPosition) -> bool {
        self.retained.iter().any(|it| (it.epoch, it.index) == place)
    }

    /// Returns the place of the base, if it is among the `listed` snapshots.
    fn base(&self, listed: &[SnapshotName]) -> Option<LogPosition> {
        let expired = self
            .retained
            .iter()
            .take(self.expired)
            .map(|it| (it.epoch, it.index));
        let is_listed =
            |place: &LogPosition| listed.iter().any(|it| (it.epoch, it.index) == *place);
        expired
            .filter(|place| *place < self.newest() && is_listed(place))
            .max()
    }

    /// Returns the snapshots that were thinned out or never published. `listed` is sorted.
    ///
    /// It includes those beyond the `applied` entry. The previous owner may have stored one late, and
    /// it would block the next start, because the volume would appear to be rolled back.
    fn surplus(&self, listed: &[SnapshotName], applied: LogPosition) -> Vec<SnapshotName> {
        let mut surplus = Vec::new();
        let mut follows_retained = false;
        for name in listed {
            let place = (name.epoch, name.index);
            let is_retained = self.retains(place);
            // If the store has lost the base, an older snapshot stands in for it.
            let is_thinned = follows_retained && !is_retained && place < self.newest();
            let is_duplicate = place == self.newest() && name.r != self.newest.r;
            if name.epoch >= self.held_below && (is_thinned || is_duplicate || place > applied) {
                surplus.push(*name);
            }
            follows_retained |= is_retained;
        }
        surplus
    }
}

/// Runs one round. It is safe to repeat after an error.
async fn prune(period: &LeaderPeriod, plan: &PrunePlan) -> Result<(), Error> {
    let ownership = &period.ownership;
    let BucketParts { chunks, view, .. } = &*ownership.parts;
    let names = &chunks.names;
    let prefix = chunks.names.snapshots_prefix();
    let oldest = plan
        .retained
        .iter()
        .map(|it| (it.epoch, it.index))
        .fold(plan.newest(), Ord::min);
    let start = names.snapshot(oldest.0, oldest.1, 0, 0);
    let mut pages = ListPaginator::new(&*chunks.store, &prefix).starting_after(Some(start));
    let mut listed = Vec::new();
    while let Some(page) = within_timeout(0, pages.next())
        .await?
        .map_err(Error::Store)?
    {
        listed.extend(
            page.iter()
                .filter_map(|object| names.parse_snapshot(&object.key)),
        );
    }
    listed.retain(|it| !is_abandoned(ownership, (it.epoch, it.index)));
    // Check after listing: a later leader, or a Writer that took over, may have stored snapshots.
    ownership
        .check_before_deleting()
        .await
        .map_err(Error::Ownership)?;
    let SnapshotDescriptor {
        epoch,
        index,
        term,
        r,
        ..
    } = *plan.newest;
    if !listed.contains(&SnapshotName {
        epoch,
        index,
        term,
        r,
    }) {
        return Err(Error::Missing {
            key: names.snapshot(epoch, index, term, r),
        });
    }
    // A planted name must not stand in for a retained snapshot that the store has lost.
    let keys = chunks.name_keys();
    listed.retain(|it| keys.has_signed_snapshot(*it) || !plan.retains((it.epoch, it.index)));
    let applied = view.read(|state, _| (state.epoch(), state.applied().map_or(0, |at| at.index)));
    let surplus = plan.surplus(&listed, applied).into_iter();
    let surplus = surplus
        .map(|it| names.snapshot(it.epoch, it.index, it.term, it.r))
        .collect();
    // A surplus snapshot blocks nothing until it is older than the base.
    let thinned = match delete(ownership, surplus).await {
        result @ (Ok(()) | Err(Error::Store(object_store::Error::Refused { .. }))) => result,
        Err(error) => return Err(error),
    };
    let base = plan.base(&listed).unwrap_or_default();
    let mut oldest = index;
    log_base(period, base.1).await?;
    // The snapshots go first, so that none is left without its archive.
    for prefix in [names.snapshots_prefix(), names.archive_prefix()] {
        oldest = oldest.min(delete_before(ownership, &prefix, base).await?);
    }
    period.snapshots.set_oldest(oldest, index);
    thinned
}

/// Returns whether a position is in the log of another epoch, and not in this history.
fn is_abandoned(ownership: &Ownership, (epoch, index): LogPosition) -> bool {
    let from = ownership
        .parts
        .view
        .read(|state, _| state.abandoned_index(epoch));
    from.is_some_and(|from| index >= from)
}

/// Deletes what other epochs have stored beyond this history, unless it must be kept.
async fn prune_other_epochs(
    period: &LeaderPeriod,
    abandoned: &mut AbandonedLogs,
    is_on_hold: bool,
) -> Result<(), Error> {
    let ownership = &period.ownership;
    let BucketParts { chunks, view, .. } = &*ownership.parts;
    let state = view.read(|state, _| state.clone());
    if state.epoch() == 0 || is_on_hold {
        return Ok(());
    }
    let chunks = &abandoned::retrying(chunks);
    let mut kept = Vec::new();
    for epoch in log_epochs(chunks).await.map_err(Error::Store)? {
        match abandoned
            .deletable(chunks, &state, epoch)
            .await
            .map_err(Error::Store)?
        {
            Some(keys) => check_and_delete(ownership, keys).await?,
            None => kept.push(epoch),
        }
    }
    period.abandoned_epochs.lock().extend(&kept);
    let before = period.abandoned.lock().log.replace(!kept.is_empty());
    if !kept.is_empty() && before != Some(true) {
        tracing::warn!(
            epochs = ?kept,
            "the objects of other histories are kept, with their records and keys; `pyramid verify` \
             shows which are abandoned, and how to export or discard them"
        );
    }
    // If a discarded epoch is from another history, its owner file would make every recovery ask
    // which history to follow.
    let files = owner_file::list(&*chunks.store, &chunks.names).await;
    let is_discarded = |epoch: &u64| state.is_discarded(*epoch) && !state.descends_from(*epoch);
    if files.is_ok_and(|epochs| epochs.iter().any(is_discarded))
        && let Ok(owners) = Owners::read(chunks).await
    {
        let line = owners.line(state.epoch());
        let epochs = owners
            .epochs()
            .into_iter()
            .chain(owners.unauthentic_files)
            .filter(|it| is_discarded(it) && !line.contains(it));
        let keys = epochs.map(|epoch| chunks.names.owner_file(epoch)).collect();
        check_and_delete(ownership, keys).await?;
    }
    Ok(())
}

/// Logs the index of the base if it has advanced, and waits until the logged one is archived.
async fn log_base(period: &LeaderPeriod, index: u64) -> Result<(), Error> {
    let BucketParts { appender, view, .. } = &*period.ownership.parts;
    let (logged, mut set_index) = view.read(|state, _| {
        let window = state.recovery_window();
        (window.base_index, window.base_set_index)
    });
    if index > logged {
        let command = Command::SetWindowBase(SetWindowBase { index });
        let (at, _) = appender
            .command_retrying_when_full(command)
            .await
            .map_err(Error::Log)?;
        set_index = Some(at.index);
    }
    if let Some(set_index) = set_index {
        period.archive.require(set_index, true);
        period.archive.wait_for(set_index).await;
    }
    Ok(())
}

/// Deletes the objects under `prefix` that end before `base`. Returns the newest index that none of
/// the others predates. The archive object that reaches the base stays, so that a recovery notices a
/// lost archive.
async fn delete_before(
    ownership: &Ownership,
    prefix: &str,
    base: LogPosition,
) -> Result<u64, Error> {
    let chunks = &ownership.parts.chunks;
    let mut pages = ListPaginator::new(&*chunks.store, prefix);
    let mut oldest = u64::MAX;
    let keys = chunks.name_keys();
    while let Some(page) = within_timeout(0, pages.next())
        .await?
        .map_err(Error::Store)?
    {
        let mut obsolete = Vec::new();
        let mut has_passed = false;
        for object in page {
            let Some((epoch, after, last)) = extent(&chunks.names, &object.key) else {
                continue;
            };
            has_passed |= (epoch, after) >= base;
            if is_abandoned(ownership, (epoch, last)) {
                continue;
            }
            // A planted name that claims to reach the base would hold up all other deletions.
            let is_planted = || {
                let name = chunks.names.parse_archive(&object.key);
                name.is_some_and(|it| !keys.has_signed_archive(it))
            };
            if (epoch, last) < base || ((epoch, after) < base && is_planted()) {
                obsolete.push(object.key);
            } else {
                oldest = oldest.min(after);
            }
        }
        check_and_delete(ownership, obsolete).await?;
        if has_passed {
            break;
        }
    }
    Ok(oldest)
}

/// Returns the epoch of a snapshot or an archive object, and the log indexes of the oldest and the
/// newest state that it describes.
fn extent(names: &ObjectNames, key: &ObjectKey) -> Option<(u64, u64, u64)> {
    let archive = names
        .parse_archive(key)
        .map(|it| (it.epoch, it.first.saturating_sub(1), it.last));
    archive.or_else(|| {
        names
            .parse_snapshot(key)
            .map(|it| (it.epoch, it.index, it.index))
    })
}

/// Confirms ownership after a listing, and deletes some of its objects.
async fn check_and_delete(ownership: &Ownership, keys: Vec<ObjectKey>) -> Result<(), Error> {
    if !keys.is_empty() {
        ownership
            .check_before_deleting()
            .await
            .map_err(Error::Ownership)?;
    }
    delete(ownership, keys).await
}

async fn delete(ownership: &Ownership, keys: Vec<ObjectKey>) -> Result<(), Error> {
    let store = &ownership.parts.chunks.store;
    let deletions = keys.into_iter().map(|key| async move {
        ownership
            .check_if_expired()
            .await
            .map_err(Error::Ownership)?;
        within_timeout(0, store.delete(&key))
            .await?
            .map_err(Error::Store)
    });
    stream::iter(deletions)
        .buffered(DELETES_MAX)
        .try_collect::<()>()
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a plan that retains the snapshots 3, 5 and 8 of epoch 1.
    fn plan(expired: usize) -> PrunePlan {
        let newest = SnapshotDescriptor {
            epoch: 1,
            index: 8,
            r: 1,
            ..Default::default()
        };
        let retained = [3, 5, 8].map(|index| RetainedSnapshot {
            epoch: 1,
            index,
            running_ms: 0,
        });
        PrunePlan {
            newest: Arc::new(newest),
            retained: retained.to_vec(),
            expired,
            held_below: 0,
        }
    }

    fn listed(snapshots: &[(u64, u64)]) -> Vec<SnapshotName> {
        snapshots
            .iter()
            .map(|&(index, r)| SnapshotName {
                epoch: 1,
                index,
                term: 1,
                r,
            })
            .collect()
    }

    #[test]
    fn base_must_be_stored_and_have_a_successor() {
        let all = listed(&[(3, 1), (5, 1), (8, 1)]);
        let bases = [0, 1, 2, 3].map(|expired| plan(expired).base(&all));
        assert_eq!(bases, [None, Some((1, 3)), Some((1, 5)), Some((1, 5))]);
        assert_eq!(plan(2).base(&listed(&[(3, 1), (8, 1)])), Some((1, 3)));
        assert_eq!(plan(2).base(&listed(&[(4, 1), (8, 1)])), None);
    }

    #[test]
    fn thinned_and_abandoned_snapshots_are_surplus() {
        // Snapshot 9 may be about to be committed, but this log cannot have produced snapshot 10.
        let all = listed(&[(3, 1), (4, 1), (5, 1), (8, 0), (8, 1), (9, 1), (10, 1)]);
        assert_eq!(
            plan(0).surplus(&all, (1, 9)),
            listed(&[(4, 1), (8, 0), (10, 1)])
        );
        assert_eq!(
            plan(0).surplus(&all[1..], (1, 9)),
            listed(&[(8, 0), (10, 1)])
        );
        assert_eq!(
            PrunePlan {
                held_below: 2,
                ..plan(0)
            }
            .surplus(&all, (2, 0)),
            []
        );
    }
}
