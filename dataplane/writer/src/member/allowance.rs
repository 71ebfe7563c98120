//! An [`Allowance`] is what a caller may use of the CPU and the log.
//!
//! All callers of a tenant get the same one, so request handlers need not know who shares it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::limits::ERASURE_SELECTORS_MAX;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_runtime::Threads;
use pyramid_state::Tenant;
use pyramid_wal::WalUsage;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::sleep;

use crate::log::admission::{Admission, Permit};
use crate::permissions::Caller;
use crate::pool::ShareExhausted;
use crate::turns::Turns;

/// The turns of a tenant for short steps on the serving threads.
const STEP_TURNS: usize = 32;

/// The turns of a tenant for large read responses. Each may wait for the disk.
const BULK_TURNS: usize = 8;

/// The number of commands that a tenant may have in the appender. Further ones wait in their calls, so
/// they neither delay the commands of others nor pass the check of the metadata.
const TENANT_COMMANDS_MAX: usize = 64;

/// An erasure takes a slot for this many keys and ranges. The largest one is then applied alone, so
/// the appends of other tenants never wait for a series of them.
const SELECTORS_PER_SLOT: usize = ERASURE_SELECTORS_MAX.div_ceil(TENANT_COMMANDS_MAX);

/// The minimum time between two replays of a tenant. Each wakes all watchers of the configuration.
const REPLAY_INTERVAL: Duration = Duration::from_millis(50);

/// The allowances of the active tenants.
pub(crate) struct Allowances {
    threads: Threads,
    cores: usize,
    admission: Arc<Admission>,
    tenants: Mutex<BTreeMap<Tenant, Arc<Allowance>>>,
}

/// The turns of one tenant, and its access to [`Admission`].
pub(crate) struct Allowance {
    tenant: Tenant,
    admission: Arc<Admission>,
    /// The turns for validating appends.
    pub(crate) appends: Turns,
    /// The turns for decrypting, decompressing and cutting batches for readers.
    pub(crate) reads: Turns,
    /// The turns for building responses that are large or need the disk.
    pub(crate) bulk: Turns,
    /// The turns for the short steps of reads, watches and lists, and for large `Attach` messages.
    pub(crate) steps: Turns,
    commands: Turns,
    replays: Turns,
}

impl Allowances {
    pub(crate) fn new(threads: Threads, admission: Arc<Admission>) -> Self {
        Self {
            threads,
            cores: threads.cores(),
            admission,
            tenants: Mutex::default(),
        }
    }

    /// Returns the allowance of the caller's tenant.
    pub(crate) fn of(&self, caller: &Caller) -> Arc<Allowance> {
        let tenant = caller.tenant();
        let mut tenants = self.tenants.lock();
        if let Some(allowance) = tenants.get(&tenant) {
            return Arc::clone(allowance);
        }
        // Work can outlive its call, and cancelling the call must not yield new turns.
        tenants.retain(|_, it| Arc::strong_count(it) > 1 || it.has_work());
        let allowance = Arc::new(Allowance {
            tenant: tenant.clone(),
            admission: Arc::clone(&self.admission),
            appends: Turns::new(self.threads, self.cores),
            reads: Turns::new(self.threads, self.cores),
            bulk: Turns::new(self.threads, BULK_TURNS),
            steps: Turns::new(self.threads, STEP_TURNS),
            commands: Turns::new(self.threads, TENANT_COMMANDS_MAX),
            replays: Turns::new(self.threads, 1),
        });
        tenants.insert(tenant, Arc::clone(&allowance));
        allowance
    }
}

impl Allowance {
    /// See [`Admission::window_bytes`].
    pub(crate) fn window_bytes(&self) -> usize {
        self.admission.window_bytes(&self.tenant)
    }

    /// See [`Admission::admit`].
    pub(crate) fn admit(&self, bytes: usize, usage: WalUsage) -> Result<Permit, ShareExhausted> {
        self.admission.admit(&self.tenant, bytes, usage)
    }

    /// See [`Admission::charge_wal`].
    pub(crate) fn charge_wal(&self, bytes: usize, usage: WalUsage) -> Result<u64, ShareExhausted> {
        self.admission.charge_wal(&self.tenant, bytes, usage)
    }

    /// Waits for one of the [`TENANT_COMMANDS_MAX`] slots. The result is never `None`.
    pub(crate) async fn command_slot(&self) -> Option<OwnedSemaphorePermit> {
        self.commands.semaphore().acquire_owned().await.ok()
    }

    /// Waits for as many slots as the work of applying `command` needs. The result is never `None`.
    pub(crate) async fn slots_for(&self, command: &Command) -> Option<OwnedSemaphorePermit> {
        let Command::Erase(erase) = command else {
            return self.command_slot().await;
        };
        let count = (erase.key_digests.len() + erase.ranges.len()).div_ceil(SELECTORS_PER_SLOT);
        let count = u32::try_from(count.clamp(1, TENANT_COMMANDS_MAX)).ok()?;
        self.commands
            .semaphore()
            .acquire_many_owned(count)
            .await
            .ok()
    }

    /// Waits until the tenant may propose a replay. The wait comes first, so cancelling gains nothing.
    pub(crate) async fn pace_replay(&self) {
        let _turn = self.replays.take().await;
        sleep(REPLAY_INTERVAL).await;
    }

    fn has_work(&self) -> bool {
        let cpu = [&self.appends, &self.reads, &self.bulk, &self.steps];
        cpu.into_iter().any(Turns::is_in_use) || self.commands.is_in_use()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use pyramid_protocol::pb::stored::v1::{Erase, OffsetRange};

    use super::*;

    #[tokio::test]
    async fn large_erasures_of_a_tenant_are_proposed_one_at_a_time() {
        let allowances = Allowances::new(Threads::Inline, Admission::new(0, Arc::default()));
        let allowance = allowances.of(&Caller::Local);
        for (selectors, is_concurrent) in [(1, true), (ERASURE_SELECTORS_MAX, false)] {
            let command = Command::Erase(Erase {
                ranges: vec![OffsetRange::default(); selectors],
                ..Default::default()
            });
            let _first = allowance.slots_for(&command).await;
            let second = allowance.slots_for(&command).now_or_never();
            assert_eq!(second.is_some(), is_concurrent);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn replays_of_a_tenant_are_paced() {
        let allowances = Allowances::new(Threads::Inline, Admission::new(0, Arc::default()));
        let allowance = allowances.of(&Caller::Local);
        let start = tokio::time::Instant::now();
        tokio::join!(allowance.pace_replay(), allowance.pace_replay());
        assert!(start.elapsed() >= 2 * REPLAY_INTERVAL);
    }

    #[tokio::test]
    async fn allowance_is_shared_and_lasts_as_long_as_its_work() {
        let allowances = Allowances::new(Threads::Inline, Admission::new(0, Arc::default()));
        let of = |namespace: &str, account: &str| {
            let identity = format!("spiffe://td/ns/{namespace}/sa/{account}");
            allowances.of(&Caller::Authenticated {
                identity: identity.parse().unwrap(),
                namespace_uid: None,
            })
        };
        let open = of("open", "a");
        let _slot = of("command", "a").command_slot().await;
        let _turn = of("turn", "a").appends.take().await;
        drop(of("idle", "a"));
        assert!(!Arc::ptr_eq(&open, &of("new", "a")));
        assert!(Arc::ptr_eq(&open, &of("open", "b")));
        let kept: Vec<_> = allowances.tenants.lock().keys().cloned().collect();
        assert_eq!(kept, ["command", "new", "open", "turn"].map(Tenant::named));
    }
}
