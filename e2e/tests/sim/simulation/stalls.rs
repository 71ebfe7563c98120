//! Simulates one pod whose consumers and local readers stop with far more unread data than the
//! pusher's memory and its connections hold. Everything else in the pod must keep moving.
//!
//! Every run has all kinds of stalls. The seed selects their number, their streams and their times.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures::FutureExt as _;
use futures::future::try_join_all;
use pyramid_e2e::history::{HistoryLine, HistoryRecorder};
use pyramid_e2e::process::wait_until;
use pyramid_protocol::pb::v1::DeliveryMode;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_runtime::net;
use pyramid_writer::objects::settings::IndexLimits;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;

use super::admin;
use super::application::{Handler, SimApplication};
use super::database::SimDatabase;
use super::local_reader::{FOREVER, LocalReader, Protocol, Stall};
use super::machine::{SimMachine, WRITER_ADDRESS};
use super::network::{Host, SimNetwork};
use super::plan::WriterSizes;
use super::pusher::{self, SimPusher, local_address};

/// The subscribed streams with a backlog that is not shipped.
const BACKLOGS: [&str; 8] = ["b0", "b1", "b2", "b3", "b4", "b5", "b6", "b7"];
/// A subscribed stream with small records, whose consumer and readers never stop.
const PROBE: &str = "probe";
/// A stream whose records are all in the object store.
const HISTORY: &str = "history";
/// The stream that the handlers of the backlogs append to.
const OUTBOX: &str = "outbox";

/// The length of each backlog and of the history: almost a chunk, and more than a call's window.
const RECORDS: u64 = 120;
const RECORD_BYTES: usize = 60_000;
const RECORDS_PER_APPEND: u64 = 8;

/// The time limit for an append through the pusher. An idle one needs about 10 ms.
const APPEND_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest pause of a consumer or reader that has not stopped. It is far below the push timeout,
/// which would free a deadlock.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long the probes run. Stalls that end are at most as long, and the push timeout is shorter.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(45);
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The time limit for a reader that stalls for a while, including its stall.
const READ_TIMEOUT: Duration = Duration::from_secs(90);

/// The Writer has its production chunk size, and seals nothing by age during a run.
const SIZES: WriterSizes = WriterSizes {
    segment_bytes: 8 << 20,
    wal_bytes: 1 << 30,
    checkpoint_bytes: 256 << 20,
    cache_bytes: 8 << 20,
    chunk_bytes: 8 << 20,
    chunk_age: Duration::from_secs(3_600),
    index: IndexLimits::new(1 << 20),
};

/// A run in which the stalls delayed nothing else.
#[derive(PartialEq, Eq)]
pub(crate) struct StallReport {
    pub(crate) stats: StallStats,
    history: Vec<HistoryLine>,
}

/// The statistics of a run.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct StallStats {
    /// The size of the backlogs that were still not shipped at the end.
    pub(crate) unshipped_bytes: u64,
    /// The number of readers that started and then stopped for good.
    pub(crate) stopped_readers: usize,
    /// The size of the records that those readers left unread.
    pub(crate) unread_bytes: u64,
    pub(crate) handler_appends: u64,
    /// The number of records that went through the pusher to the Writer and back in time.
    pub(crate) probes: u64,
}

/// The local readers of a run.
struct Readers {
    network: SimNetwork,
    tasks: JoinSet<anyhow::Result<()>>,
    /// The readers that stop for good.
    stopping: Vec<LocalReader>,
    /// The readers that stop for a while.
    continuing: Vec<LocalReader>,
}

impl Readers {
    fn start(&mut self, protocol: Protocol, stream: &str, stall: Option<Stall>) -> LocalReader {
        let reader = LocalReader::new(&self.network, protocol, stream);
        self.tasks
            .spawn(reader.clone().run(stall.into_iter().collect()));
        reader
    }

    /// Starts readers of these streams that stop for good, and one with `protocol` that continues.
    /// Most use HTTP, because a gRPC client first receives a whole window, which takes CPU time.
    fn start_stalling(&mut self, streams: &[&str], protocol: Protocol, rng: &mut StdRng) {
        let mut stalls = vec![(protocol, random_stall(rng))];
        stalls.extend([(Protocol::Grpc, FOREVER)].repeat(rng.random_range(1..=2)));
        stalls.extend([(Protocol::Http, FOREVER)].repeat(rng.random_range(6..=10)));
        stalls.shuffle(rng);
        for (protocol, duration) in stalls {
            let stream = streams[rng.random_range(0..streams.len())];
            let stall = Stall {
                records: rng.random_range(0..10),
                duration,
            };
            let reader = self.start(protocol, stream, Some(stall));
            if duration == FOREVER {
                &mut self.stopping
            } else {
                &mut self.continuing
            }
            .push(reader);
        }
    }
}

fn random_stall(rng: &mut StdRng) -> Duration {
    OBSERVATION_PERIOD.mul_f64(rng.random_range(0.1..1.0))
}

/// Runs the simulation for this seed. Fails if a stall delays anything else, or if a consumer or
/// reader that continues does not get every record once and in order.
pub(super) async fn stalls(seed: u64) -> anyhow::Result<StallReport> {
    let mut rng = StdRng::seed_from_u64(seed);
    let network = SimNetwork::new(rng.random(), Duration::from_millis(1));
    let mut machine = SimMachine::new(&SIZES, &network, rng.random())?.with_rare_heartbeats();
    let writers = vec![WRITER_ADDRESS.to_owned()];
    let mut pushers =
        [SimPusher::new(0, writers, &network, &machine.store, rng.random()).with_defaults()];
    let recorder = Arc::new(HistoryRecorder::start());
    machine.start();
    let subscribed = [&BACKLOGS[..], &[PROBE]].concat();
    admin::bootstrap_with(
        &network,
        DeliveryMode::Broadcast,
        &subscribed,
        &[HISTORY, OUTBOX],
    )
    .await?;
    fill(&network, &[HISTORY]).await?;
    admin::ship(&network, HISTORY, &recorder).await?;
    pushers[0].start()?;

    let tasks = JoinSet::new();
    let stopping = Vec::new();
    let continuing = Vec::new();
    let mut readers = Readers {
        network: network.clone(),
        tasks,
        stopping,
        continuing,
    };
    let mut protocols = Protocol::ALL;
    protocols.shuffle(&mut rng);
    // The first readers stall on live records, the next on the WAL, and the last in a chunk.
    readers.start_stalling(&BACKLOGS, protocols[0], &mut rng);
    sleep(PROBE_INTERVAL).await;
    fill(&network, &BACKLOGS).await?;
    readers.start_stalling(&BACKLOGS, protocols[1], &mut rng);
    readers.start_stalling(&[HISTORY], protocols[0], &mut rng);
    sleep(PROBE_INTERVAL).await;
    let followers = Protocol::ALL.map(|protocol| readers.start(protocol, PROBE, None));
    let history_reader = readers.start(Protocol::Grpc, HISTORY, None);

    let local = WriterClient::new(net::channel(
        network.connector(Host::Clients),
        &local_address(0),
    )?);
    let stalls = consumer_stalls(&mut rng);
    let push_time = Duration::from_millis(rng.random_range(200..=1_000));
    let handler = appending_handler(local.clone(), stalls.clone(), push_time);
    let mut application =
        SimApplication::new(&recorder, &network, rng.random()).with_handler(handler);
    application.start_pod(0);

    let database = application.database();
    let checks = async {
        tokio::try_join!(
            run_probes(&local, &database, &followers),
            check_consumers(&database, &stalls),
            check_readers(&history_reader, &readers.continuing, &readers.stopping),
        )
    };
    let (probes, (), ()) = tokio::select! {
        biased;
        ended = machine.wait_for_exit() => bail!("the Writer exited: {:?}", ended?),
        ended = pusher::wait_for_exit(&mut pushers) => bail!("the pusher exited: {ended:?}"),
        Some(ended) = readers.tasks.join_next() => bail!("a reader exited: {ended:?}"),
        checked = Box::pin(checks) => checked?,
    };
    let stats = collect_stats(&network, &readers.stopping, probes).await?;
    Ok(StallReport {
        stats,
        history: recorder.lines(),
    })
}

/// Appends [`RECORDS`] to each of these streams, directly at the Writer.
async fn fill(network: &SimNetwork, streams: &[&str]) -> anyhow::Result<()> {
    let writer = admin::writer(network)?;
    for first in (0..RECORDS / RECORDS_PER_APPEND).map(|index| index * RECORDS_PER_APPEND) {
        for stream in streams {
            let numbers = first..first + RECORDS_PER_APPEND;
            admin::append_through(writer.clone(), stream, numbers, RECORD_BYTES).await?;
        }
    }
    Ok(())
}

/// Returns how long the consumer of each backlog hangs. One does so for good, and one to three for a
/// while.
fn consumer_stalls(rng: &mut StdRng) -> BTreeMap<&'static str, Duration> {
    let mut stalls = [Duration::ZERO; BACKLOGS.len()];
    stalls[0] = FOREVER;
    let count = rng.random_range(1..=3_usize);
    stalls[1..=count].fill_with(|| random_stall(rng));
    stalls.shuffle(rng);
    BACKLOGS.into_iter().zip(stalls).collect()
}

/// Returns a handler that hangs until the stall of a backlog has ended. For each push of a backlog,
/// it then takes `push_time` and appends a record through the pusher.
fn appending_handler(
    local: WriterClient<Channel>,
    stalls: BTreeMap<&'static str, Duration>,
    push_time: Duration,
) -> Handler {
    let started = Instant::now();
    Arc::new(move |_pod: usize, stream: &str| {
        let local = local.clone();
        let stall = stalls.get(stream).copied();
        async move {
            let Some(stall) = stall else { return Ok(()) };
            sleep(stall.saturating_sub(started.elapsed())).await;
            sleep(push_time).await;
            append_in_time(local, OUTBOX, 0).await
        }
        .boxed()
    })
}

async fn append_in_time(
    local: WriterClient<Channel>,
    stream: &str,
    number: u64,
) -> anyhow::Result<()> {
    let append = admin::append_through(local, stream, number..number + 1, 100);
    let appended = timeout(APPEND_TIMEOUT, append).await;
    appended.with_context(|| format!("append to {stream}: not within {APPEND_TIMEOUT:?}"))??;
    Ok(())
}

/// Appends records through the pusher, and waits until the consumer and the followers have each one.
/// Returns their number.
async fn run_probes(
    local: &WriterClient<Channel>,
    database: &SimDatabase,
    followers: &[LocalReader],
) -> anyhow::Result<u64> {
    let started = Instant::now();
    let mut count = 0;
    while started.elapsed() < OBSERVATION_PERIOD {
        append_in_time(local.clone(), PROBE, count).await?;
        count += 1;
        let consumer = expect_records("the consumer of probe", count, || database.records(PROBE));
        let followers = followers
            .iter()
            .map(|follower| expect_read(follower, count));
        tokio::try_join!(consumer, try_join_all(followers))?;
        sleep(PROBE_INTERVAL).await;
    }
    Ok(count)
}

/// Checks that each consumer gets its whole backlog once its stall has ended.
async fn check_consumers(
    database: &SimDatabase,
    stalls: &BTreeMap<&'static str, Duration>,
) -> anyhow::Result<()> {
    let continuing = stalls.iter().filter(|(_, stall)| **stall != FOREVER);
    let checks = continuing.map(|(&stream, &stall)| async move {
        sleep(stall).await;
        let name = format!("the consumer of {stream}");
        expect_records(&name, RECORDS, || database.records(stream)).await
    });
    try_join_all(checks).await.map(drop)
}

/// Checks that the healthy reader is not delayed, that the others reach their stalls, and that those
/// that continue get all records.
async fn check_readers(
    healthy: &LocalReader,
    continuing: &[LocalReader],
    stopping: &[LocalReader],
) -> anyhow::Result<()> {
    expect_read(healthy, RECORDS).await?;
    for reader in continuing.iter().chain(stopping) {
        let what = format!("{} reaches its stall", reader.name());
        wait_until(&what, READ_TIMEOUT, async || Ok(reader.stall_count() > 0)).await?;
    }
    let checks = continuing.iter().map(|reader| async move {
        let what = format!("{} continues to the end", reader.name());
        wait_until(&what, READ_TIMEOUT, async || {
            Ok(reader.record_count() as u64 >= RECORDS)
        })
        .await?;
        expect_read(reader, RECORDS).await
    });
    try_join_all(checks).await.map(drop)
}

async fn expect_read(reader: &LocalReader, count: u64) -> anyhow::Result<()> {
    expect_records(&reader.name(), count, || Ok(reader.records())).await
}

/// Waits until `records` returns the numbers below `count`. Fails if it returns others, or does not
/// grow for [`PAUSE_MAX`].
async fn expect_records(
    name: &str,
    count: u64,
    records: impl Fn() -> anyhow::Result<Vec<u64>>,
) -> anyhow::Result<()> {
    loop {
        let before = records()?;
        if before.len() as u64 >= count {
            ensure!(before.iter().copied().eq(0..count), "{name} has {before:?}");
            return Ok(());
        }
        let what = format!("{name} gets record {}", before.len());
        wait_until(&what, PAUSE_MAX, async || {
            Ok(records()?.len() > before.len())
        })
        .await?;
    }
}

async fn collect_stats(
    network: &SimNetwork,
    stopped: &[LocalReader],
    probes: u64,
) -> anyhow::Result<StallStats> {
    let mut unshipped = 0;
    for stream in BACKLOGS {
        let info = admin::stream_info(network, stream).await?;
        unshipped += info.next_offset - info.shipped_offset;
    }
    let unread: u64 = stopped
        .iter()
        .map(|reader| RECORDS - reader.record_count() as u64)
        .sum();
    Ok(StallStats {
        unshipped_bytes: unshipped * RECORD_BYTES as u64,
        stopped_readers: stopped.len(),
        unread_bytes: unread * RECORD_BYTES as u64,
        handler_appends: admin::stream_info(network, OUTBOX).await?.next_offset,
        probes,
    })
}
