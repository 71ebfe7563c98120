//! One region: a network with three replicas, a pusher, the applications and the clients.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use parking_lot::Mutex;
use pyramid_client::{Client, connection};
use pyramid_e2e::history::HistoryRecorder;
use pyramid_protocol::pb::v1::local_client::LocalClient;
use pyramid_protocol::pb::v1::{StatusRequest, StreamStatus};
use pyramid_protocol::{Batch, Offset};
use pyramid_pusher::application::Target;
use pyramid_runtime::SeededEntropy;
use pyramid_runtime::net::channel;
use pyramid_state::State;
use pyramid_storage::MemoryStore;
use pyramid_writer::objects::settings::IndexLimits;
use pyramid_writer::recover::{Error, Salvage};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::consumers::{ConsumerKind, RECORDS_PER_REJECTION, SimConsumer};
use super::endpoint::RegionEndpoint;
use super::erasures::{self, Erasures, ReadRow, Selector};
use super::histories::Histories;
use super::{WAIT_TIMEOUT, relay};
use crate::simulation::admin::{self, ORDERS};
use crate::simulation::application::{ApplicationDefect, SimApplication, address};
use crate::simulation::machine::{CrashKind, KeyFile, SimMachine, StoreStall};
use crate::simulation::network::{Host, SimNetwork};
use crate::simulation::plan::WriterSizes;
use crate::simulation::pusher::{SimPusher, local_address};
use crate::simulation::reconciler::reconcile;
use crate::simulation::replicas::SimReplicaSet;
use crate::simulation::webhook;

const REPLICAS: usize = 3;
const SEGMENT_BYTES: u64 = 64 << 10;
const LATENCY_MAX: Duration = Duration::from_millis(2);

/// With a shorter timeout, heartbeats would take much of a run's time.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The producer's pause after each append, its time limit, and its largest size.
pub(super) const APPEND_INTERVAL: Duration = Duration::from_millis(700);
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);
const APPEND_RECORDS_MAX: u64 = 3;

/// The longest pause before an erasure. Each one ends an archive round, so they are rare.
const ERASURE_PAUSE_MAX: Duration = Duration::from_secs(10);

/// The background erasures draw from these. A key selects far more records than the others.
const SELECTORS: [Selector; 5] = [
    Selector::Key,
    Selector::Offsets,
    Selector::Offsets,
    Selector::Newest,
    Selector::Newest,
];

/// How far the clocks of a region jump before a recovery, forward or back.
const CLOCK_JUMP_MS_MAX: i64 = 25 * 3_600_000;

pub(super) struct Region {
    pub(super) network: SimNetwork,
    pub(super) writer: SimReplicaSet,
    pub(super) pusher: SimPusher,
    /// The history on the replicas' volumes.
    pub(super) history: usize,
    /// The tasks that append and erase.
    producer: JoinSet<()>,
    /// The task that adds the other replicas after a recovery, and the voters that it wants.
    reconciler: JoinSet<anyhow::Result<usize>>,
    voters: watch::Sender<Vec<usize>>,
    /// These run all the time, because they do nothing without the pusher.
    _applications: Vec<SimApplication>,
    _servers: JoinSet<()>,
    rng: StdRng,
}

impl Region {
    /// Creates a region whose Writer and pusher are down.
    pub(super) fn new(
        store: &Arc<MemoryStore>,
        key_file: &KeyFile,
        consumers: &[SimConsumer],
        endpoint: &Arc<Mutex<RegionEndpoint>>,
        has_small_orphan_age: bool,
        seed: u64,
    ) -> anyhow::Result<Self> {
        let mut rng = StdRng::seed_from_u64(seed);
        let network = SimNetwork::new(rng.random(), LATENCY_MAX);
        let sizes = WriterSizes {
            segment_bytes: SEGMENT_BYTES,
            wal_bytes: 256 * SEGMENT_BYTES,
            checkpoint_bytes: rng.random_range(8_000..40_000),
            cache_bytes: SEGMENT_BYTES,
            chunk_bytes: SEGMENT_BYTES,
            // Some records reach a chunk before the archive.
            chunk_age: Duration::from_millis(rng.random_range(1_500..6_000)),
            index: IndexLimits {
                merge_chunks: 4,
                page_chunks_max: 6,
                unpaged_chunks_max: 12,
            },
        };
        let mut machine = SimMachine::new(&sizes, &network, rng.random())?;
        machine.store = Arc::clone(store);
        machine.key_file = key_file.copy()?;
        machine = machine.with_short_waits().with_late_archive(rng.random());
        if has_small_orphan_age {
            machine = machine.with_small_orphan_age();
        }
        let mut writer = SimReplicaSet::new(machine, REPLICAS, &network)?;
        for machine in writer.iter_mut() {
            machine.set_election_timeout(ELECTION_TIMEOUT);
        }

        let recorder = Arc::new(HistoryRecorder::start());
        let mut applications = Vec::new();
        let mut servers = JoinSet::new();
        let mut subscriptions = Vec::new();
        for (pod, consumer) in consumers.iter().enumerate() {
            if consumer.kind == ConsumerKind::Endpoint {
                let port = network.listen(Host::Application(pod), &address(pod));
                servers.spawn(webhook::serve(pod, port, Arc::clone(endpoint)));
                subscriptions.push((webhook::target(pod), consumer.name()));
                continue;
            }
            subscriptions.push((Target::grpc(address(pod)), consumer.name()));
            if consumer.kind == ConsumerKind::Relay {
                servers.spawn(relay::serve(&network, pod)?);
                continue;
            }
            let mut application = SimApplication::new(&recorder, &network, rng.random())
                .with_database(consumer.database.clone());
            if consumer.kind == ConsumerKind::Parking {
                application.set_defect(ApplicationDefect::RejectedMultiples(RECORDS_PER_REJECTION));
            }
            application.start_pod(pod);
            applications.push(application);
        }
        let pusher = SimPusher::new(0, writer.addresses(), &network, store, rng.random())
            .with_subscriptions(subscriptions);
        Ok(Self {
            network,
            writer,
            pusher,
            history: 0,
            producer: JoinSet::new(),
            reconciler: JoinSet::new(),
            voters: watch::Sender::new((0..REPLICAS).collect()),
            _applications: applications,
            _servers: servers,
            rng,
        })
    }

    pub(super) fn state(&self) -> anyhow::Result<State> {
        self.writer.committed_state()?.context("no log")
    }

    pub(super) fn start_writer(&mut self) {
        self.writer.iter_mut().for_each(SimMachine::start);
    }

    /// Starts the replicas after a recovery of the first, and makes all of them voters.
    pub(super) fn start_recovered_writer(&mut self) {
        self.start_writer();
        let voters = self.voters.subscribe();
        self.reconciler
            .spawn(reconcile(self.network.clone(), REPLICAS, voters));
    }

    /// Returns a new client, which finds the leader and retries its calls.
    pub(super) fn client(&mut self) -> Client {
        let options = connection::Options {
            addresses: self.writer.addresses(),
            connect: self.network.connector(Host::Clients),
            entropy: Arc::new(SeededEntropy::new(self.rng.random())),
            call_timeout: WAIT_TIMEOUT,
        };
        Client::new(options).expect("the addresses are valid")
    }

    /// Appends to [`ORDERS`] and erases in it until the producer is stopped. It never repeats an
    /// append.
    pub(super) fn start_producer(
        &mut self,
        histories: &Arc<Mutex<Histories>>,
        erasures: &Arc<Mutex<Erasures>>,
    ) {
        self.stop_producer();
        self.start_erasures(Arc::clone(erasures));
        let histories = Arc::clone(histories);
        let history = self.history;
        let mut rng = StdRng::seed_from_u64(self.rng.random());
        let client = admin::writer(&self.network).expect("the address is valid");
        self.producer.spawn(async move {
            loop {
                let count = rng.random_range(1..=APPEND_RECORDS_MAX);
                let first = histories.lock().reserve(history, count);
                let append =
                    admin::append_through(client.clone(), ORDERS, first..first + count, 16);
                if let Ok(Ok(next)) = timeout(APPEND_TIMEOUT, append).await {
                    for (offset, number) in (next - count..next).zip(first..) {
                        histories.lock().acknowledge(history, offset, number);
                    }
                }
                sleep(APPEND_INTERVAL).await;
            }
        });
    }

    fn start_erasures(&mut self, erasures: Arc<Mutex<Erasures>>) {
        let history = self.history;
        let mut rng = StdRng::seed_from_u64(self.rng.random());
        let client = self.client();
        self.producer.spawn(async move {
            loop {
                sleep(ERASURE_PAUSE_MAX.mul_f64(rng.random_range(0.0..1.0))).await;
                let selector = SELECTORS[rng.random_range(0..SELECTORS.len())];
                let erasing = erasures::erase(&client, history, selector, &erasures, &mut rng);
                // A drained or fenced Writer refuses it.
                if let Err(error) = Box::pin(erasing).await {
                    tracing::info!("an erasure failed: {error:#}");
                }
            }
        });
    }

    pub(super) fn stop_producer(&mut self) {
        self.producer = JoinSet::new();
    }

    /// Stops everything but the pusher.
    pub(super) fn crash_writer(&mut self) {
        self.stop_producer();
        self.reconciler = JoinSet::new();
        for machine in self.writer.iter_mut() {
            machine.crash(CrashKind::PowerCut);
        }
    }

    pub(super) fn lose_power(&mut self) {
        self.crash_writer();
        self.pusher.kill();
    }

    /// Replaces the replicas with empty ones, whose clocks are wrong.
    pub(super) fn replace_machines(&mut self) {
        self.crash_writer();
        let jump_ms = self
            .rng
            .random_range(-CLOCK_JUMP_MS_MAX..=CLOCK_JUMP_MS_MAX);
        for machine in self.writer.iter_mut() {
            machine.wipe();
            machine.clock.jump(jump_ms);
        }
    }

    /// Holds back or releases the requests of all replicas to the object store.
    pub(super) fn set_store_stall(&self, stall: StoreStall) {
        for machine in self.writer.iter() {
            machine.set_store_stall(stall);
        }
    }

    /// Returns the records that the bucket has of an epoch, from `from` on, and the offset from which
    /// they are marked as uncommitted.
    pub(super) async fn salvage(
        &mut self,
        epoch: u64,
        from: u64,
    ) -> anyhow::Result<(Vec<ReadRow>, u64)> {
        let store = Arc::clone(&self.writer.store);
        let source = self.writer[0].recovery_source(store)?;
        let opening = Salvage::open(
            source,
            ORDERS,
            epoch,
            Offset::new(from),
            watch::Sender::default(),
        );
        let salvage = match Box::pin(opening).await {
            Err(Error::NothingToSalvage { .. }) => return Ok((Vec::new(), from)),
            opened => opened?,
        };
        let mut rows = Vec::new();
        let visit = |batch: &Batch| {
            batch.verify()?;
            for record in batch.iter() {
                rows.push(erasures::decode_row(&record?)?);
            }
            anyhow::Ok(())
        };
        Box::pin(salvage.export(true, visit)).await?;
        Ok((rows, salvage.uncommitted().start.get()))
    }

    /// Returns the status of each shard that the pusher has halted.
    pub(super) async fn halts(&self) -> anyhow::Result<Vec<StreamStatus>> {
        let channel = channel(self.network.connector(Host::Clients), &local_address(0))?;
        let status = LocalClient::new(channel).status(StatusRequest {}).await?;
        let mut streams = status.into_inner().streams;
        streams.retain(|it| it.state().as_str_name().contains("HALTED"));
        Ok(streams)
    }
}
