//! [`RunningMember`], a cluster member with its background tasks, from startup to shutdown.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use pyramid_protocol::pb::stored::v1::Fence;
use pyramid_protocol::pb::v1 as pb;
use pyramid_runtime::{Clock, Entropy, Threads, millis};
use pyramid_state::view::View;
use pyramid_storage::{ClusterId, ObjectNames, ObjectStore};
use pyramid_wal::disk::Disk;
use pyramid_wal::{self as wal, Wal, WalIdentity, WalUsage};
use sha2::{Digest as _, Sha256};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::recorder;
use crate::api::admin::FIRST_NODE_ID;
use crate::config::Config;
use crate::log::admission::Admission;
use crate::log::appender::Appender;
use crate::log::data_dir;
use crate::log::handover::LeadershipMonitor;
use crate::log::raft::{self, Consensus, InstallRequest, RaftParts, RaftPort, RaftThread};
use crate::member::allowance::Allowances;
use crate::member::eviction::Eviction;
use crate::member::signing::Signing;
use crate::member::stream_ids::StreamIds;
use crate::member::{Member, free_bytes, revocation};
use crate::memory::Memory;
use crate::metrics::Metrics;
use crate::objects::archiver;
use crate::objects::checkpoint::checkpointer::{self, Checkpointer};
use crate::objects::checkpoint::{self, CheckpointInfo};
use crate::objects::context::handle::ShipperHandle;
use crate::objects::leader;
use crate::objects::ownership::{BucketParts, Claimant, StopReason, StoreFindings};
use crate::objects::store::ChunkStore;
use crate::objects::store::keks::{self, SharedKeks};
use crate::objects::store::page_cache::PageCache;
use crate::objects::store::shared_volume::SharedVolume;
use crate::ops::health::HealthSampler;
use crate::outboxes::Outboxes;
use crate::replica::error::{Error, settings};
use crate::replica::monitor;
use crate::subscriptions::attachments::Attachments;
use crate::task::Task;

/// How long startup waits for the object store.
const BUCKET_WAIT: Duration = Duration::from_secs(5);

/// How long startup waits for the object store if the log is new. Such a log cannot have been
/// rolled back, and its bootstrap call is waiting.
const NEW_LOG_BUCKET_WAIT: Duration = Duration::from_secs(1);

/// How long shutdown waits for the log to write its queued entries and votes.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);

/// The simulated duration of a flush on a paused clock.
const SIMULATED_FLUSH_TIME: Duration = Duration::from_millis(1);

/// The dependencies from which a member is built.
pub(super) struct MemberParts {
    pub(super) config: Config,
    pub(super) wal: wal::Config,
    /// The id of the directory lock; see [`pyramid_wal::disk::Lock::location`].
    pub(super) lock_location: String,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) store: Arc<dyn ObjectStore>,
    pub(super) keks: SharedKeks,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) entropy: Arc<dyn Entropy>,
    pub(super) threads: Threads,
    pub(super) metrics: Arc<Metrics>,
    pub(super) health_sampler: Arc<HealthSampler>,
    pub(super) memory: Memory,
    pub(super) raft_port: Option<RaftPort>,
    pub(super) tasks: &'static [Task],
}

/// The data that is loaded from a directory at startup.
pub(super) struct LoadedData {
    /// The state of the newest checkpoint.
    pub(super) view: Arc<View>,
    checkpoints: Vec<CheckpointInfo>,
    opened: wal::InitialState,
    fence: Option<Fence>,
    pub(super) log: OpenLog,
}

/// The write-ahead log, and the task that runs its driver if it has no thread.
pub(super) struct OpenLog {
    pub(super) wal: Wal,
    driver: JoinSet<()>,
}

impl OpenLog {
    /// Writes the queued requests and closes the log.
    pub(super) async fn close(mut self) -> Result<(), Error> {
        self.wal.stop();
        while self.driver.join_next().await.is_some() {}
        let threads = self.wal.threads();
        let wal = self.wal;
        // A blocking task is cancelled only when the process is exiting.
        threads
            .spawn_blocking(move || wal.close())
            .await
            .unwrap_or(Ok(()))
            .map_err(Error::Log)
    }
}

/// Loads the checkpoint and opens the log on a blocking thread, so that probes are still served.
pub(super) async fn load(parts: &MemberParts, identity: WalIdentity) -> Result<LoadedData, Error> {
    let disk = Arc::clone(&parts.disk);
    let config = parts.wal;
    let threads = parts.threads;
    let level_max = parts.config.feature_level_max;
    let reading = threads.spawn_blocking(move || {
        let checkpoints =
            checkpoint::find(&*disk, &identity.cluster_id).map_err(Error::OpenCheckpoint)?;
        let level = checkpoints
            .newest
            .as_ref()
            .map_or(0, |it| it.image.state.feature_level());
        if level > level_max {
            return Err(Error::FeatureLevel { level, level_max });
        }
        let fence = data_dir::read_fence(&*disk).map_err(Error::DataDir)?;
        let base = checkpoints.newest.as_ref().map(|newest| &newest.base);
        let covers = base.map(|base| base.covers.index);
        let (wal, opened, driver) = match threads {
            Threads::Dedicated => {
                Wal::open(disk, config, &identity, base).map(|(wal, opened)| (wal, opened, None))
            }
            Threads::Inline => Wal::open_driven(disk, config, &identity, base)
                .map(|(wal, opened, driver)| (wal, opened, Some(driver))),
        }
        .map_err(Error::OpenLog)?;
        let purged = opened.purged.map(|purged| purged.upto.index);
        if covers < purged {
            let what = "no intact checkpoint covers the purged entries".to_owned();
            return Err(Error::OpenLog(wal::OpenError::Quarantined {
                at_lsn: 0,
                what,
            }));
        }
        Ok((checkpoints, fence, wal, opened, driver))
    });
    // The task fails only by panicking, which terminates the process.
    let (checkpoints, fence, wal, opened, driver) = reading
        .await
        .expect("reading the data directory does not panic")?;
    tracing::info!(
        checkpoint = checkpoints.newest.as_ref().map(|newest| newest.base.covers.index),
        last = opened.last.map(|last| last.index),
        report = ?opened.report,
        "opened the write-ahead log"
    );
    if let Some(torn) = opened.report.torn {
        tracing::warn!(
            at_lsn = torn.at_lsn,
            truncated_bytes = torn.truncated_bytes,
            "truncated an incomplete write at the end of the log; this is expected after a crash, \
             and otherwise the disk may have lost acknowledged records"
        );
    }
    let driver = driver
        .into_iter()
        .map(|driver| driver.run(SIMULATED_FLUSH_TIME))
        .collect();
    let view = Arc::new(View::new(
        checkpoints
            .newest
            .map(|newest| newest.image)
            .unwrap_or_default(),
    ));
    Ok(LoadedData {
        view,
        checkpoints: checkpoints.on_disk,
        opened,
        fence,
        log: OpenLog { wal, driver },
    })
}

/// Starts Raft on a new thread. Returns the requests to install snapshots too.
async fn start_raft(
    parts: &MemberParts,
    identity: WalIdentity,
    data: &LoadedData,
) -> Result<(RaftThread, Consensus, mpsc::Receiver<InstallRequest>), Error> {
    let config = &parts.config;
    let (installs, requests) = mpsc::channel(1);
    let port = parts.raft_port.clone().filter(|_| !config.read_only);
    let thread = RaftThread::start(parts.threads, port.is_some())
        .map_err(settings("start a thread for raft"))?;
    let report = pb::ReplicaReport {
        keks: keks::fingerprints(&parts.keks.loaded()),
        feature_level_max: config.feature_level_max,
        election_timeout_ms: millis(config.timing.election_min),
        settings: config.shared_settings(),
        place: claimant(parts, identity, None).place.to_vec().into(),
        ..pb::ReplicaReport::default()
    };
    let raft_parts = RaftParts {
        identity,
        is_founder: identity.node_id == FIRST_NODE_ID
            && data.opened.last.is_none()
            && !config.read_only,
        is_read_only: config.read_only,
        report,
        fence: data.fence.clone(),
        installs,
        port,
        wal: data.log.wal.clone(),
        view: Arc::clone(&data.view),
        clock: Arc::clone(&parts.clock),
        timing: config.timing,
        seed: parts.entropy.u64(),
    };
    let consensus = raft::start(&thread, raft_parts)
        .await
        .map_err(Error::Raft)?;
    Ok((thread, consensus, requests))
}

/// Builds the accessor for this cluster's objects.
pub(super) fn chunks(
    parts: &MemberParts,
    identity: WalIdentity,
    wal: &Wal,
) -> Result<ChunkStore, Error> {
    let MemberParts {
        config,
        disk,
        store,
        keks,
        threads,
        ..
    } = parts;
    let names = ObjectNames::new(&config.store_prefix, ClusterId::new(identity.cluster_id))
        .map_err(settings("--store-prefix"))?;
    let store = SharedVolume {
        store: Arc::clone(store),
        disk: Arc::clone(disk),
        wal: wal.clone(),
        threads: *threads,
    };
    Ok(ChunkStore {
        store: Arc::new(store),
        names,
        keks: keks.clone(),
        url_lifetime: config.url_lifetime,
        pages: Arc::new(PageCache::new(config.memory.pages)),
        threads: *threads,
    })
}

/// Describes this process for claiming the bucket. The lock location is hashed because
/// the owner file is not encrypted.
fn claimant(parts: &MemberParts, identity: WalIdentity, opened_at: Option<u64>) -> Claimant {
    let place = [identity.disk_id.as_slice(), parts.lock_location.as_bytes()].concat();
    Claimant {
        place: Sha256::digest(place).into(),
        disk_id: identity.disk_id,
        restores_file: parts.config.restore_owner_file,
        opened_at,
    }
}

/// Returns a function that tells how full the log is on a majority.
fn usage_of(shipper: &ShipperHandle, wal: &Wal) -> impl Fn() -> WalUsage + use<> {
    let shipper = shipper.clone();
    let wal = wal.clone();
    move || shipper.usage(&wal)
}

/// A cluster member with its background tasks.
pub(super) struct RunningMember {
    pub(super) member: Arc<Member>,
    log: OpenLog,
    raft_thread: RaftThread,
    appender: tokio::task::JoinHandle<()>,
    /// The checkpoint task, which is joined separately because it writes a final checkpoint after
    /// the other tasks have stopped.
    checkpointer: JoinSet<Checkpointer>,
    /// The task that ends when the replica must exit because it is fenced.
    fence_keeper: JoinSet<StopReason>,
    tasks: JoinSet<()>,
    /// Whether the last entries are archived at shutdown.
    archives: bool,
}

impl RunningMember {
    /// Starts the member. It stops its work when `shutdown` is cancelled, or in [`Self::stop`].
    pub(super) async fn start(
        parts: &MemberParts,
        identity: WalIdentity,
        shutdown: &CancellationToken,
    ) -> Result<Self, Error> {
        let MemberParts {
            config,
            disk,
            entropy,
            threads,
            metrics,
            health_sampler,
            ..
        } = parts;
        let shutdown = shutdown.child_token();
        drop(threads.spawn_blocking(raft::prepare));
        let data = load(parts, identity).await?;
        let view = Arc::clone(&data.view);
        let wal = data.log.wal.clone();
        let chunks = chunks(parts, identity, &wal)?;
        let committed = data.opened.committed.map(|committed| committed.index);
        health_sampler.record_log_opened(&wal, committed, view.progress());
        let (raft_thread, consensus, installs) = start_raft(parts, identity, &data).await?;
        let heartbeat = health_sampler.record_raft_started(consensus.clone());
        // The heartbeat task stops with the thread.
        drop(raft_thread.spawn(heartbeat.run_heartbeat()));
        let cluster_id = identity.cluster_id;
        let space = wal.space();
        let (appender, handle) = Appender::new(
            cluster_id,
            consensus.clone(),
            Arc::clone(&view),
            space,
            metrics.clone(),
        );

        let must_compare = consensus.is_replicated();
        let bucket_parts = BucketParts {
            view: Arc::clone(&view),
            wal: wal.clone(),
            appender: handle.clone(),
            consensus: consensus.clone(),
            chunks: chunks.clone(),
            entropy: Arc::clone(entropy),
            claimant: claimant(parts, identity, data.opened.opened_at),
            findings: StoreFindings::new(must_compare),
        };
        let shipper = ShipperHandle::new(bucket_parts, config.chunks);
        let appender = raft_thread.spawn(appender.run(usage_of(&shipper, &wal), shutdown.clone()));
        let admission = Admission::new(config.memory.in_flight, Arc::clone(&parts.memory.quotas));
        let member = Arc::new(Member {
            cluster_id,
            node_id: identity.node_id,
            disk_id: identity.disk_id,
            is_read_only: config.read_only,
            view,
            appender: handle,
            consensus,
            disk: Arc::clone(disk),
            free_disk: free_bytes(&**disk).into(),
            wal,
            chunks,
            signing: Signing::default(),
            shipper,
            allowances: Allowances::new(*threads, Arc::clone(&admission)),
            admission,
            memory: parts.memory.clone(),
            attachments: Attachments::default(),
            outboxes: Outboxes::default(),
            metrics: Arc::clone(metrics),
            entropy: Arc::clone(entropy),
            stream_ids: StreamIds::new(entropy.u64()),
            eviction: Eviction::default(),
            shutdown,
        });
        let mut running = Self {
            member,
            log: data.log,
            raft_thread,
            appender,
            checkpointer: JoinSet::new(),
            fence_keeper: JoinSet::new(),
            tasks: JoinSet::new(),
            archives: parts.tasks.contains(&Task::Archiver),
        };
        if config.read_only {
            return Ok(running);
        }
        running
            .fence_keeper
            .spawn(monitor::keep_fence(Arc::clone(&running.member), data.fence));
        let mut running = running
            .serve_or_stop(parts, data.opened.last.is_none())
            .await?;
        running.spawn_tasks(parts, data.checkpoints, installs);
        Ok(running)
    }

    /// Starts to serve and checks the keys. Stops the member if either fails.
    async fn serve_or_stop(mut self, parts: &MemberParts, is_log_new: bool) -> Result<Self, Error> {
        let served = self.serve(parts, is_log_new).await;
        if let Err(error) = served.and_then(|()| self.check_keys(&parts.config)) {
            // The startup error takes precedence over any error from stopping.
            drop(self.stop().await);
            return Err(error);
        }
        Ok(self)
    }

    /// Spawns the background tasks.
    fn spawn_tasks(
        &mut self,
        parts: &MemberParts,
        checkpoints: Vec<CheckpointInfo>,
        installs: mpsc::Receiver<InstallRequest>,
    ) {
        let MemberParts {
            config,
            keks,
            threads,
            tasks,
            ..
        } = parts;
        let member = Arc::clone(&self.member);
        let Member {
            view,
            wal,
            consensus,
            appender,
            shipper,
            shutdown,
            ..
        } = &*member;
        self.tasks.spawn(keks.clone().reload_periodically(
            Arc::clone(view),
            *threads,
            shutdown.clone(),
        ));
        self.tasks
            .spawn(Arc::clone(&member).sample_free_disk(*threads));
        self.spawn(leader::run(
            shipper.clone(),
            Arc::clone(&member.metrics),
            tasks,
        ));
        self.spawn(
            member
                .attachments
                .clone()
                .follow_leadership(appender.clone(), Arc::clone(&member.view)),
        );
        self.spawn(member.attachments.clone().run_updates());
        self.spawn(revocation::run(Arc::clone(&member)));
        if tasks.contains(&Task::PositionRecorder) {
            self.spawn(recorder::run(Arc::clone(&member)));
        }
        if tasks.contains(&Task::StoreMonitor) {
            self.spawn(Arc::clone(&shipper.parts).watch_for_successor());
        }
        self.spawn(monitor::announce(Arc::clone(&member)));
        self.spawn(monitor::compare_states(Arc::clone(&member)));
        if parts.raft_port.is_some() {
            self.spawn(monitor::complete_changes(Arc::clone(&member)));
            self.spawn(monitor::record_budgets(Arc::clone(&member)));
            self.spawn(consensus.clone().watch_writer_address());
            let serving = (*threads == Threads::Dedicated).then(Handle::current);
            let leadership =
                LeadershipMonitor::new(consensus.clone(), appender.clone(), wal.clone(), serving);
            let monitoring = shutdown.clone().run_until_cancelled_owned(leadership.run());
            drop(self.raft_thread.spawn(monitoring));
            self.spawn(Arc::clone(&shipper.parts).follow_store());
        }
        if !tasks.contains(&Task::Checkpointer) {
            return;
        }
        let limits = checkpointer::CheckpointLimits {
            log_bytes_min: config.checkpoint_bytes,
            age: config.chunks.chunk_age,
            wal_bytes_max: parts.wal.wal_bytes_max,
        };
        let checkpointer_parts = checkpointer::CheckpointerParts {
            disk: Arc::clone(&member.disk),
            cluster_id: member.cluster_id,
            view: Arc::clone(view),
            wal: wal.clone(),
            consensus: consensus.clone(),
            appender: appender.clone(),
            shipper: shipper.clone(),
            threads: *threads,
            installs,
        };
        let checkpointer = Checkpointer::new(checkpointer_parts, limits, checkpoints);
        self.checkpointer.spawn(checkpointer.run(shutdown.clone()));
    }

    /// Runs `task` until shutdown.
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(
            self.member
                .shutdown
                .clone()
                .run_until_cancelled_owned(task)
                .map(drop),
        );
    }

    /// Waits until a single replica is the leader, the cluster is bootstrapped in its log, and the
    /// bucket is claimed or has not responded within `bucket_wait`. A replica of a replicated Writer
    /// only looks for a fence in that time, and then serves as a follower.
    async fn serve(&mut self, parts: &MemberParts, is_log_new: bool) -> Result<(), Error> {
        let bucket_wait = if is_log_new {
            NEW_LOG_BUCKET_WAIT
        } else {
            BUCKET_WAIT
        };
        let member = Arc::clone(&self.member);
        self.spawn(Arc::clone(&member.shipper.parts).compare_at_startup());
        let is_replicated = member.consensus.is_replicated();
        if is_replicated && parts.raft_port.is_none() {
            return Err(settings("--raft-listen")(
                "this Writer has several replicas, so the flag is required",
            ));
        }
        let checked = async {
            if is_replicated {
                return drop(timeout(bucket_wait, member.shipper.parts.check_at_startup()).await);
            }
            let period = member.shipper.wait_for_period().await;
            let mut progress = member.view.progress();
            while member.view.read(|state, _| state.cluster_id().is_none()) {
                // The view keeps the sender alive.
                progress.changed().await.ok();
            }
            period.ownership.claim_within(bucket_wait).await;
            if member.shipper.parts.conflict().is_some()
                && !member.shipper.parts.has_fenced_itself()
            {
                pending::<()>().await;
            }
        };
        tokio::select! {
            () = checked => Ok(()),
            error = wait_for_failure(Some(self)) => Err(error),
            () = member.shutdown.cancelled() => Ok(()),
        }
    }

    /// Checks that the KEK file can unwrap all stream keys. Otherwise, another cluster's file would
    /// go unnoticed until shipping or reading fails.
    ///
    /// A replica of a replicated Writer starts anyway and reports a fault, because it can still vote.
    fn check_keys(&self, config: &Config) -> Result<(), Error> {
        if self.member.consensus.is_replicated() {
            return Ok(());
        }
        let chunks = &self.member.chunks;
        let state = self.member.view.image().state;
        let opened = state
            .streams()
            .try_for_each(|stream| chunks.stream_key(stream).map(|_| ()));
        opened.map_err(settings(format!(
            "--kek-file {}",
            config.kek_file.display()
        )))
    }

    /// Waits for the entries in flight, but not for followers that have no space for them.
    async fn join_appender(&mut self) -> Result<(), JoinError> {
        if !self.member.consensus.is_replicated() {
            return or_stop_log(&self.log.wal, &mut self.appender).await;
        }
        if let Ok(joined) = timeout(LOG_TIMEOUT, &mut self.appender).await {
            return joined;
        }
        self.appender.abort();
        (&mut self.appender).await
    }

    /// Stops all tasks in order and closes the log.
    ///
    /// # Errors
    ///
    /// Fails if the log's last block could not be written. None of its entries was acknowledged.
    pub(super) async fn stop(mut self) -> Result<(), Error> {
        self.member.shutdown.cancel();
        if let Err(error) = self.join_appender().await {
            tracing::warn!(%error, "the appender did not stop cleanly");
        }
        while self.tasks.join_next().await.is_some() {}
        self.fence_keeper.shutdown().await;
        let checkpointer = self.checkpointer.join_next().await;
        if self.archives {
            archiver::finish(&self.member.shipper, &self.member.metrics).await;
        }
        self.member.shipper.release().await;
        let consensus = self.member.consensus.clone();
        let raft_stops = self
            .raft_thread
            .run(async move { consensus.shutdown().await });
        or_stop_log(&self.log.wal, raft_stops).await;
        self.raft_thread.stop();
        if let Some(Ok(checkpointer)) = checkpointer {
            checkpointer.finish().await;
        }
        self.log.close().await
    }
}

/// Waits for work that depends on the log writing its queue. On a full volume that may never
/// happen, so the log is stopped after [`LOG_TIMEOUT`], which fails all unwritten requests.
async fn or_stop_log<T>(wal: &Wal, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    if let Ok(done) = timeout(LOG_TIMEOUT, &mut work).await {
        return done;
    }
    tracing::warn!(
        "the write-ahead log did not write its newest entries in time; shutting down without \
         them; none was acknowledged"
    );
    wal.stop();
    work.await
}

/// Waits until the log, the bucket claim or Raft fails. Never completes without a member.
pub(super) async fn wait_for_failure(running: Option<&mut RunningMember>) -> Error {
    let Some(RunningMember {
        member,
        fence_keeper,
        ..
    }) = running
    else {
        return pending().await;
    };
    // A leader could neither ship nor replicate damaged entries, but the next one has a copy.
    let damaged = async {
        let lsn = member.wal.damaged().await;
        if member
            .consensus
            .members()
            .is_quorum(|id| id == member.node_id)
        {
            pending().await
        } else {
            lsn
        }
    };
    tokio::select! {
        biased;
        fatal = member.wal.fatal() => Error::Log(fatal),
        Some(Ok(conflict)) = fence_keeper.join_next() => Error::Ownership(conflict),
        lsn = damaged => Error::DamagedLog { lsn },
        stopped = member.consensus.stopped() => Error::Raft(stopped),
    }
}
