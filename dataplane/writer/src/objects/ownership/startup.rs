//! Keeps a replica of a replicated Writer from serving until it has compared its log with the
//! objects, because all volumes may have been restored from a backup.
//!
//! Every replica lists the objects once after its start, whatever its role, so a failover does not
//! wait. Objects hold only committed entries. A replica that merely lags therefore receives the
//! newest of them before it can lead, and one that was rolled back commits another entry instead.
//!
//! A single replica instead claims the objects before it serves ([`Ownership::claim_within`]).

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use pyramid_runtime::Backoff;
use tokio::time::{Instant, sleep, timeout_at};

use super::claim::{FileOwner, is_running_elsewhere};
use super::volume::{Comparison, LogObject, compare, term_at};
use super::{
    BucketParts, CHALLENGE_POLL_INTERVAL, CHECK_INTERVAL, Error, Ownership, StartupState,
    StopReason,
};
use crate::objects::store::retry::retry_delay;

/// How long after its start a replica serves nothing while the object store does not respond.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(5);

/// The backoff between attempts to list the objects.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), CHECK_INTERVAL);

/// The delay between claim attempts during startup.
const CLAIM_RETRY_DELAY: Duration = Duration::from_millis(200);

impl BucketParts {
    /// Lets this replica serve once its log has the newest entry that the objects had at startup,
    /// or while they cannot be listed. Fences it if its log has diverged from them.
    pub(crate) async fn compare_at_startup(self: Arc<Self>) {
        if !self.may_be_rolled_back() {
            return;
        }
        let log_end = self.describe_log_end(self.wal.log_state().last.map(|last| last.index));
        // A replica that is joining does not know yet which epoch's objects are its own.
        let mut progress = self.view.progress();
        let node_id = self.consensus.node_id();
        while !self.view.read(|state, _| state.is_member(node_id)) {
            // The view keeps the sender alive.
            progress.changed().await.ok();
        }
        let deadline = Instant::now() + COMPARE_TIMEOUT;
        let mut listing = pin!(self.list_with_retries());
        let objects = if let Ok(objects) = timeout_at(deadline, &mut listing).await {
            objects
        } else {
            tracing::warn!(
                "serving without the object store; a volume that was restored from a backup goes \
                 unnoticed until it responds"
            );
            self.set_startup_state(StartupState::Unverified);
            listing.await
        };
        let Some(objects) = objects else {
            return;
        };
        let newest = objects.iter().max_by_key(|it| it.last.index);
        let mut is_logged = false;
        while let Some(object) = newest
            && !self.is_verified()
        {
            progress.mark_unchanged();
            let applied = self.view.read(|state, _| state.applied());
            // Between the installation of a snapshot and its purge, the log may end in abandoned
            // entries.
            let is_current =
                self.wal.log_state().last.map(|last| last.index) >= applied.map(|last| last.index);
            let own_term = term_at(&self.wal, object.last.index).filter(|_| is_current);
            let comparison = compare(object.last, own_term, applied);
            if comparison == Comparison::Contained {
                break;
            }
            self.set_startup_state(StartupState::Withheld);
            if comparison == Comparison::Diverged {
                // The file only names the conflict and decides when the fence ends. If this read
                // fails, an earlier one is used.
                drop(self.read().await);
                let rolled_back = object.conflict(log_end);
                self.fence(self.conflict_in_file().unwrap_or(rolled_back));
                return;
            }
            if !std::mem::replace(&mut is_logged, true) {
                tracing::info!(
                    key = %object.key,
                    "serving nothing until the log has caught up with the object store; it never \
                     will if all volumes were restored from a backup"
                );
            }
            // The view keeps the sender alive.
            progress.changed().await.ok();
        }
        if self.is_verified() {
            return;
        }
        let archive = objects.iter().filter_map(|it| it.archive).collect();
        match timeout_at(deadline, self.find_fork(archive)).await {
            Ok(Ok(None)) => self.set_startup_state(StartupState::Verified),
            Ok(Ok(Some(key))) => self.fence(StopReason::Forked { key }),
            // The leader's claim repeats the comparison.
            Ok(Err(_)) | Err(_) => self.set_startup_state(StartupState::Unverified),
        }
    }

    /// Returns the objects after this replica's snapshot, or `None` if a successor has fenced it.
    /// Retries until the listings succeed.
    async fn list_with_retries(&self) -> Option<Vec<LogObject>> {
        let mut backoff = BACKOFF;
        loop {
            // The periodic checks of the store report a failure.
            let requested = match self.objects_after_snapshot().await {
                Ok(found) => return Some(found),
                Err(Error::Fenced(_)) => return None,
                Err(error) => error.retry_after().unwrap_or_default(),
            };
            sleep(retry_delay(&mut backoff, &*self.entropy, requested)).await;
        }
    }

    /// Returns the conflict with another owner that the last owner file names.
    fn conflict_in_file(&self) -> Option<StopReason> {
        let file = self.findings.file.lock().clone()?;
        match self.owner_of(&file)? {
            FileOwner::Own | FileOwner::Outdated => None,
            FileOwner::Recovery(epoch) => Some(StopReason::Recovered { epoch }),
            FileOwner::Other => Some(
                self.ownership_conflict(is_running_elsewhere(file.holder, self.claimant.place)),
            ),
        }
    }
}

impl Ownership {
    /// Tries to claim the objects at startup. Waits as long as a challenge is pending, and up to
    /// `wait` for an unresponsive object store. A Writer can serve without the store, and then
    /// claims the objects before it first needs them.
    pub(crate) async fn claim_within(&self, wait: Duration) {
        let mut deadline = Instant::now() + wait;
        // Only the object store's first response has a deadline, because the whole claim takes
        // longer on a slow network.
        let comparing = async {
            // The listing may work although the read hangs.
            sleep(wait / 2).await;
            self.compare_without_file().await
        };
        let has_responded = tokio::select! {
            biased;
            read = timeout_at(deadline, self.parts.read_once()) => read.is_ok(),
            Err(_) = comparing => return,
        };
        while has_responded && Instant::now() < deadline {
            match self.claim().await {
                Ok(()) => return,
                Err(Error::Challenged) => {
                    sleep(CHALLENGE_POLL_INTERVAL).await;
                    deadline = Instant::now() + wait;
                }
                Err(error) => {
                    let is_fenced = error.is_unreadable_file()
                        && matches!(
                            timeout_at(deadline, self.compare_without_file()).await,
                            Ok(Err(_))
                        );
                    if is_fenced || error.is_permanent() {
                        return;
                    }
                    sleep(CLAIM_RETRY_DELAY).await;
                }
            }
        }
        tracing::debug!(
            ?wait,
            "starting to serve before the object store has responded"
        );
    }
}
