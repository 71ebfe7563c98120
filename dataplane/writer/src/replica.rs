//! One replica: its parts, and the order in which they start and stop.
//!
//! Start: lock the directory, serve (refusing, retryably), and, once the directory has an identity,
//! read the newest checkpoint and the log behind it, start Raft, apply what is committed, win an
//! election, then take requests. An empty directory waits for `Admin.Bootstrap`, or for `Admin.Recover`
//! if the cluster has lost its volume; it never guesses who it is.
//!
//! Stop: long calls end, the appender answers what is on its way and refuses the rest, the shipper
//! drops its uploads (their intents stay open), Raft stops, a last checkpoint is written, and the log
//! writes its last block. A log that cannot write, because its volume is full, delays this only by
//! seconds.
//!
//! What differs between production and a simulation comes in as [`Environment`].

mod environment;
mod opening;
mod recovering;
mod running;

use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::pb::v1::Recovery;
use pyramid_protocol::{Clock, Entropy, Threads};
use pyramid_storage::ObjectStore;
use pyramid_tls::Tls;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

pub use self::environment::{Addresses, Environment};
use self::opening::found_here;
pub use self::opening::wal_config;
use self::recovering::recover;
use self::running::{Running, failed};
use crate::api::admin::{Found, Founding};
use crate::api::ports;
use crate::config::Config;
use crate::log::data_dir::{self, Contents, DataDir};
use crate::log::disk::Disk;
use crate::log::wal;
use crate::member::Phase;
use crate::memory::Memory;
use crate::metrics::Metrics;
use crate::objects::checkpoint;
use crate::objects::keks::HeldKeks;
use crate::objects::shipper::bucket;
use crate::ops::Ops;
use crate::ops::health::Vitals;

/// The node that founds a cluster. Later ones get theirs from the log.
const FOUNDER: u64 = 1;

/// How long connections may take to end at a stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a replica cannot start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Change the settings.
    #[error("{what}")]
    Settings {
        /// Which, and how.
        what: String,
        /// Why.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// Another process has the directory. Stop that one, or choose another directory.
    #[error("open the data directory")]
    DataDir(#[source] data_dir::Error),
    /// See its variants.
    #[error("open the checkpoint")]
    OpenCheckpoint(#[source] checkpoint::Error),
    /// See its variants.
    #[error("open the write-ahead log")]
    OpenLog(#[source] wal::OpenError),
    /// The disk failed under the log. Nothing unflushed was acknowledged; mend the volume, restart.
    #[error(
        "the write-ahead log stopped; nothing that was not flushed was acknowledged, mend the \
         cause and start again"
    )]
    Log(#[source] wal::Fatal),
    /// The objects are another Writer's, or newer than the volume. See its variants.
    #[error("use the object store")]
    Bucket(#[source] bucket::Stop),
    /// Raft stopped by itself.
    #[error("raft stopped: {0}")]
    Raft(String),
    /// A port cannot be served any more.
    #[error(transparent)]
    Serve(#[from] ports::Error),
}

impl Error {
    /// What the process ends with: 74 input or output, 75 quarantined, 76 a foreign directory or
    /// object store, 78 settings, 73 the directory is in use, 70 anything else.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Settings { .. } => 78,
            Self::DataDir(error) => match error {
                data_dir::Error::Locked => 73,
                data_dir::Error::Io { .. } | data_dir::Error::NoRoom { .. } => 74,
                data_dir::Error::Quarantined { .. } => 75,
                data_dir::Error::Foreign { .. } => 76,
                data_dir::Error::Unsupported { .. } => 78,
            },
            Self::OpenCheckpoint(error) => match error {
                checkpoint::Error::Io { .. } => 74,
                checkpoint::Error::Unsupported { .. } => 78,
            },
            Self::OpenLog(error) => match error {
                wal::OpenError::Io { .. } => 74,
                wal::OpenError::Quarantined { .. } => 75,
                wal::OpenError::Foreign { .. } => 76,
                wal::OpenError::SegmentBytes { .. } | wal::OpenError::Unsupported { .. } => 78,
            },
            Self::Log(wal::Fatal::Io { .. }) => 74,
            Self::Log(wal::Fatal::BudgetUsedUp { .. }) => 78,
            Self::Bucket(stop) => match stop {
                bucket::Stop::Superseded { .. }
                | bucket::Stop::Recovered { .. }
                | bucket::Stop::SetBack { .. }
                | bucket::Stop::OtherVolume { .. } => 75,
                bucket::Stop::OtherWriter { .. } => 76,
            },
            Self::Raft(_) | Self::Serve(_) => 70,
        }
    }
}

fn settings<E>(what: impl Into<String>) -> impl FnOnce(E) -> Error
where
    E: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let what = what.into();
    move |source| Error::Settings { what, source: source.into() }
}

/// Runs until `shutdown`. `serving` is told once requests are taken, or once an empty directory
/// waits to be founded.
///
/// # Errors
///
/// Why it had to stop; only `main` ends the process for it.
pub async fn run(
    config: Config,
    environment: Environment,
    serving: impl FnOnce() + Send,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let Environment { disk, store, keks, clock, entropy, threads, writer, admin, ops, tls } =
        environment;
    let mut directory = DataDir::open(Arc::clone(&disk)).map_err(Error::DataDir)?;
    let (phase, phases) = watch::channel(first_phase(directory.contents()));
    let ops = Ops::start(phases.clone(), ops, tls.clone(), &shutdown);
    let parts = Parts {
        memory: Memory::new(config.memory),
        wal: wal_config(&config, &*disk),
        place: place(&directory, &*entropy),
        config,
        disk: ops.observed_disk(disk),
        store: ops.observed_store(store),
        keks,
        clock,
        entropy,
        threads,
        metrics: Arc::clone(&ops.metrics),
        vitals: Arc::clone(&ops.vitals),
    };

    let (found, mut to_found) = mpsc::channel(1);
    let (recovery, recoveries) = watch::channel(Recovery::default());
    let found = Founding { found, recovery: recoveries };
    let mut servers =
        ports::serve(phases, found, &ops, [writer, admin], tls.clone(), &parts.memory, &shutdown);
    let mut watches = keep_up_to_date(tls, &shutdown);

    let mut running = start(directory.contents(), &parts, &phase, &shutdown).await?;
    serving();
    let mut to_recover = None;
    let ended = loop {
        tokio::select! {
            biased;
            () = shutdown.cancelled() => break Ok(()),
            error = failed(running.as_mut()) => break Err(error),
            Some(served) = servers.join_next() => break port_lost(served),
            Some(Found { cluster_id, recovery, founded }) = to_found.recv() => {
                if running.is_none() {
                    to_recover = to_recover.or(recovery.map(|options| (cluster_id, options)));
                }
                let answer = match found_here(&mut directory, to_recover, cluster_id, &parts) {
                    Ok(answer) => answer,
                    Err(error) => break Err(error),
                };
                if running.is_none() {
                    running = start(directory.contents(), &parts, &phase, &shutdown).await?;
                }
                // The caller may be gone; it asks again.
                drop(founded.send(answer));
            }
            ended = recover(to_recover, &mut directory, &parts, &recovery) => {
                to_recover = None;
                phase.send_replace(first_phase(directory.contents()));
                // Whatever sees that the replica serves also sees what came back.
                recovery.send_replace(ended);
                running = start(directory.contents(), &parts, &phase, &shutdown).await?;
            }
        }
    };
    shutdown.cancel();
    end_connections(&mut servers).await;
    while watches.join_next().await.is_some() {}
    drop(phase);
    let ended = match running {
        Some(running) => ended.and(running.stop().await),
        None => ended,
    };
    ops.stop().await;
    ended
}

fn first_phase(contents: Contents) -> Phase {
    match contents {
        Contents::Member(identity) => Phase::Starting(identity),
        Contents::Empty => Phase::Empty,
    }
}

/// Starts the member whose directory it is; `None`: it is empty.
async fn start(
    contents: Contents,
    parts: &Parts,
    phase: &watch::Sender<Phase>,
    shutdown: &CancellationToken,
) -> Result<Option<Running>, Error> {
    let Contents::Member(identity) = contents else { return Ok(None) };
    phase.send_replace(Phase::Starting(identity));
    let running = Running::start(parts, identity, shutdown).await?;
    phase.send_replace(Phase::Serving(Arc::clone(&running.member)));
    Ok(Some(running))
}

/// Identifies the directory of this process. If that is not possible, the next start waits for an
/// answer from this process.
fn place(directory: &DataDir, entropy: &dyn Entropy) -> String {
    directory.place().unwrap_or_else(|error| {
        tracing::warn!(%error, "this machine cannot be identified; a start after a crash takes longer");
        entropy.u64().to_string()
    })
}

/// A server ends by itself only when its port is lost.
fn port_lost(served: Result<Result<(), ports::Error>, JoinError>) -> Result<(), Error> {
    served.map_err(|error| Error::Raft(error.to_string()))?.map_err(Error::Serve)
}

/// Keeps the certificate up to date until `shutdown`.
fn keep_up_to_date(tls: Option<Tls>, shutdown: &CancellationToken) -> JoinSet<()> {
    let (mut watches, shutdown) = (JoinSet::new(), shutdown.clone());
    if let Some(tls) = tls {
        watches.spawn(async move { tls.watch(pyramid_tls::WATCH_EVERY, shutdown).await });
    }
    watches
}

/// Waits for calls that are there, but not for long.
async fn end_connections(servers: &mut JoinSet<Result<(), ports::Error>>) {
    let drained = async { while servers.join_next().await.is_some() {} };
    if timeout(STOP_TIMEOUT, drained).await.is_err() {
        tracing::info!("some connections did not end in time");
        servers.shutdown().await;
    }
}

/// What a member is made of.
struct Parts {
    config: Config,
    wal: wal::Config,
    /// See [`crate::log::disk::Lock::place`].
    place: String,
    disk: Arc<dyn Disk>,
    store: Arc<dyn ObjectStore>,
    keks: HeldKeks,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    threads: Threads,
    metrics: Arc<Metrics>,
    vitals: Arc<Vitals>,
    memory: Memory,
}
