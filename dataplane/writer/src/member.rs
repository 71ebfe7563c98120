//! [`Member`], a running replica as the services see it.

pub(crate) mod allowance;
pub(crate) mod eviction;
mod leadership;
mod membership;
pub(crate) mod refusals;
pub(crate) mod revocation;
pub(crate) mod signing;
pub(crate) mod stream_ids;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::v1::{Reason, Refusal};
use pyramid_runtime::{Entropy, Threads};
use pyramid_state::view::View;
use pyramid_state::{ControlOutcome, State, Tenant};
use pyramid_wal::disk::Disk;
use pyramid_wal::{Wal, WalIdentity, WalUsage};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use self::allowance::Allowances;
use self::eviction::Eviction;
use self::refusals::control_refusal;
use self::signing::Signing;
use self::stream_ids::StreamIds;
use crate::log::admission::Admission;
use crate::log::appender::{AppenderHandle, EntryClass, class_and_level};
use crate::log::raft::Consensus;
use crate::memory::Memory;
use crate::metrics::Metrics;
use crate::objects::context::handle::ShipperHandle;
use crate::objects::store::ChunkStore;
use crate::outboxes::Outboxes;
use crate::permissions::Caller;
use crate::pool::{Pool, Share, ShareExhausted};
use crate::subscriptions::attachments::Attachments;
use crate::subscriptions::lag::LagSnapshot;

/// The number of tenants per pool that are reported.
pub(crate) const REPORTED_TENANTS_MAX: usize = 10;

/// How often the free space of the volume is sampled.
const FREE_DISK_INTERVAL: Duration = Duration::from_secs(10);

/// The lifecycle phase of a replica.
#[derive(Clone, Default)]
pub enum MemberPhase {
    /// The replica has no data and is waiting to be bootstrapped.
    #[default]
    Empty,
    /// The replica has data but is still replaying its log or waiting for an election. It must
    /// never be mistaken for an empty replica, which would mean that its data is lost.
    Starting(WalIdentity),
    /// The replica is serving requests.
    Serving(Arc<Member>),
}

impl MemberPhase {
    /// Returns the member, or a retryable refusal if the replica is not serving yet.
    pub(crate) fn member(&self) -> Result<Arc<Member>, Refusal> {
        let message = match self {
            Self::Serving(member) => return Ok(Arc::clone(member)),
            Self::Starting(_) => "this replica is starting; retry",
            Self::Empty => {
                "this replica has no data and is waiting for Admin.Bootstrap; for a new Writer \
                 outside Kubernetes, run `pyramid replica bootstrap`"
            }
        };
        Err(Refusal::new(Reason::Unavailable, message))
    }

    /// Returns the id of the volume, which is empty if the replica has no data.
    pub(crate) fn disk_id(&self) -> &[u8] {
        match self {
            Self::Serving(member) => &member.disk_id,
            Self::Starting(identity) => &identity.disk_id,
            Self::Empty => &[],
        }
    }
}

/// The components of a running replica that request handlers use.
pub struct Member {
    /// The cluster id, which is the same in all replicas, volumes and objects of the cluster.
    pub cluster_id: [u8; 16],
    /// The Raft node id of this replica.
    pub node_id: u64,
    /// The id of this replica's volume.
    pub disk_id: [u8; 16],
    /// Whether the replica serves only reads, from its own volume.
    pub is_read_only: bool,
    /// The applied state.
    pub view: Arc<View>,
    /// Accepts appends and commands.
    pub appender: AppenderHandle,
    /// Provides the leadership state and read barriers.
    pub consensus: Consensus,
    /// The data directory.
    pub disk: Arc<dyn Disk>,
    /// The last sample for [`Member::free_disk_bytes`].
    pub free_disk: AtomicU64,
    /// The source of live records.
    pub wal: Wal,
    /// The source of shipped records.
    pub chunks: ChunkStore,
    /// Whether the URLs of chunks can be signed.
    pub(crate) signing: Signing,
    /// Seals streams on request.
    pub shipper: ShipperHandle,
    /// Limits the bytes in flight.
    pub admission: Arc<Admission>,
    /// Accounts for the memory of clients.
    pub memory: Memory,
    /// The attached pushers and their reports.
    pub attachments: Attachments,
    /// The last reports of the outboxes.
    pub(crate) outboxes: Outboxes,
    /// The counters and histograms.
    pub metrics: Arc<Metrics>,
    /// The source of random ids and keys.
    pub entropy: Arc<dyn Entropy>,
    /// The source of stream ids.
    pub(crate) stream_ids: StreamIds,
    /// Paces the eviction of idle producers.
    pub(crate) eviction: Eviction,
    /// What each caller may use of the CPU and the log.
    pub(crate) allowances: Allowances,
    /// The token that is cancelled on shutdown, which closes streaming calls.
    pub shutdown: CancellationToken,
}

impl Member {
    /// Proposes a command and waits until it is applied.
    ///
    /// # Errors
    ///
    /// Returns the refusal of the state machine or the appender.
    pub async fn command(&self, command: Command) -> Result<ControlOutcome, Refusal> {
        accepted(self.outcome(command).await?)
    }

    /// Works like [`Member::command`] for a client. It waits while its tenant has too many commands.
    pub(crate) async fn command_of(
        &self,
        caller: &Caller,
        command: Command,
    ) -> Result<ControlOutcome, Refusal> {
        let slot = self.allowances.of(caller).slots_for(&command).await;
        accepted(self.outcome_in_slot(command, slot).await?)
    }

    /// Returns the most recent sample of the volume's free space, or 0 if the file system does not
    /// report it. This never blocks.
    #[must_use]
    pub fn free_disk_bytes(&self) -> u64 {
        self.free_disk.load(Ordering::Relaxed)
    }

    /// Samples the free space until shutdown. An unresponsive volume only blocks the sampling
    /// thread.
    pub(crate) async fn sample_free_disk(self: Arc<Self>, threads: Threads) {
        while timeout(FREE_DISK_INTERVAL, self.shutdown.cancelled())
            .await
            .is_err()
        {
            let disk = Arc::clone(&self.disk);
            let sampling = threads.spawn_blocking(move || free_bytes(&*disk));
            tokio::select! {
                biased;
                () = self.shutdown.cancelled() => return,
                sample = sampling => {
                    // The task fails only by panicking, which terminates the process.
                    self.free_disk.store(sample.unwrap_or_default(), Ordering::Relaxed);
                }
            }
        }
    }

    /// Returns the input for computing lag, or `None` unless this replica leads.
    pub(crate) fn lag_snapshot(&self) -> Option<LagSnapshot> {
        LagSnapshot::take(&self.attachments, &self.view, &self.shipper, &self.appender)
    }

    /// Returns the usage of the WAL budget. See [`ShipperHandle::usage`].
    #[must_use]
    pub fn usage(&self) -> WalUsage {
        self.shipper.usage(&self.wal)
    }

    /// Returns the refusal for a full log. It names the replicas that lack space, because the leader
    /// also refuses on behalf of the followers that it needs, and of the smallest voter.
    pub(crate) fn wal_full(&self, usage: WalUsage) -> Refusal {
        let mut refusal = refusals::wal_full(usage);
        let peers = self.consensus.peers().into_iter();
        let peers = peers.filter(|it| it.is_voter && it.is_replicating() && !it.can_acknowledge());
        let mut ids: BTreeSet<u64> = peers.map(|it| it.node_id).collect();
        let local = self.shipper.local_usage();
        if self.consensus.is_replicated() && local.refuses_appends() {
            let smallest = self.consensus.smallest_budget();
            let smallest = smallest.filter(|it| it.bytes == local.max_bytes && !local.is_disk_full);
            ids.insert(smallest.map_or(self.node_id, |it| it.node_id));
        }
        let names: Vec<String> = ids.iter().map(|id| format!("replica {id}")).collect();
        if !names.is_empty() {
            refusal.message = format!("on {}, {}", names.join(" and "), refusal.message);
        }
        refusal
    }

    /// Proposes a command like [`Member::command`], but returns a refusal of the state machine as
    /// an outcome for the caller to handle.
    ///
    /// # Errors
    ///
    /// Returns the refusal of the appender, or refuses a command that needs log space or memory
    /// while there is none.
    pub async fn outcome(&self, command: Command) -> Result<ControlOutcome, Refusal> {
        self.outcome_in_slot(command, None).await
    }

    async fn outcome_in_slot(
        &self,
        command: Command,
        slot: Option<OwnedSemaphorePermit>,
    ) -> Result<ControlOutcome, Refusal> {
        let usage = self.usage();
        if usage.refuses_appends() && class_and_level(&command).0 == EntryClass::AddsData {
            return Err(self.wal_full(usage));
        }
        if let Some(tenant) = self.view.read(|state, _| state.growth_tenant(&command)) {
            self.evict_idle_producers(Some(&tenant), |state| {
                self.memory
                    .tenant_needs_eviction(state, &tenant, state.growth_bytes(&command))
            })
            .await?;
        }
        self.evict_idle_producers(None, |state| {
            self.memory
                .shares
                .needs_eviction(state.memory_bytes(), state.growth_bytes(&command))
        })
        .await?;
        // Concurrent commands pass the same check, so they may exceed the limit by their own size.
        self.view
            .read(|state, _| self.check_metadata(state, &command))?;
        let result = self.appender.command_in_slot(command, slot).await;
        let (_, applied) = result.map_err(|failure| self.refusal(failure))?;
        Ok(applied
            .control
            .clone()
            .expect("a CONTROL entry always has an outcome"))
    }

    /// Checks that what a command adds to State fits in the share of its tenant. A command that adds
    /// nothing always passes, because it may be the one that frees memory.
    fn check_metadata(&self, state: &State, command: &Command) -> Result<(), ShareExhausted> {
        let growth_bytes = state.growth_bytes(command);
        let Some(tenant) = state.growth_tenant(command).filter(|_| growth_bytes > 0) else {
            return Ok(());
        };
        if state.revokes(command) && self.memory.fits_revocation(state, &tenant, growth_bytes) {
            return Ok(());
        }
        self.memory
            .metadata_share(state, &tenant)
            .check(Pool::Metadata, &tenant, growth_bytes)
    }

    /// Returns whether the WAL refuses every tenant that may append. A tenant that is alone never
    /// fills it completely.
    pub(crate) fn is_wal_full(&self) -> bool {
        let usage = self.usage();
        let refused = self.admission.refused_by_wal(usage);
        if usage.refuses_appends() || refused.is_empty() {
            return usage.refuses_appends();
        }
        let state = self.view.read(|state, _| state.clone());
        let open = state.streams().filter(|stream| !stream.closed);
        let mut appenders = open
            .flat_map(|stream| &stream.permissions.appenders)
            .peekable();
        appenders.peek().is_some() && appenders.all(|it| refused.contains(&Tenant::of_grantee(it)))
    }

    /// Returns for each pool the [`REPORTED_TENANTS_MAX`] tenants that are closest to their limits.
    pub fn fullest_shares(&self) -> Vec<(Pool, Tenant, Share)> {
        let mut shares = self.memory.clients.shares();
        shares.extend(self.admission.shares(self.usage()));
        let state = self.view.read(|state, _| state.clone());
        for (tenant, _) in state.tenants().iter() {
            shares.push((
                Pool::Metadata,
                tenant.clone(),
                self.memory.metadata_share(&state, tenant),
            ));
        }
        shares.sort_by_key(|(pool, _, share)| (*pool, Reverse((share.used_percent(), share.used))));
        let pools = shares.chunk_by(|one, other| one.0 == other.0);
        pools
            .flat_map(|pool| pool.iter().take(REPORTED_TENANTS_MAX))
            .cloned()
            .collect()
    }
}

fn accepted(outcome: ControlOutcome) -> Result<ControlOutcome, Refusal> {
    if let ControlOutcome::Refused(refused) = &outcome {
        return Err(control_refusal(refused));
    }
    Ok(outcome)
}

/// Returns the free space of the volume, or 0 if the file system does not report it. This blocks.
pub(crate) fn free_bytes(disk: &dyn Disk) -> u64 {
    disk.volume().map_or(0, |volume| volume.free_bytes)
}
