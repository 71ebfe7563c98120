//! Checks the background work of a healthy Writer. It must do almost none when it is idle, and must
//! publish timely snapshots even if a cold stream keeps a record in the WAL.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use pyramid_e2e::history::HistoryRecorder;
use pyramid_protocol::pb::v1::DeliveryMode;
use pyramid_storage::MemoryStore;
use pyramid_wal::disk::sim::OperationKind;
use pyramid_writer::objects::settings::IndexLimits;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use super::admin::{self, LEDGER, ORDERS, POLL_INTERVAL, STREAMS};
use super::application::SimApplication;
use super::machine::{SimMachine, WRITER_ADDRESS};
use super::network::SimNetwork;
use super::objects;
use super::plan::{SimPlan, WriterSizes};
use super::pusher::SimPusher;

/// The time after the last append within which chunks, checkpoints and snapshots are complete.
const SETTLE_TIME: Duration = Duration::from_secs(600);

/// How long an idle Writer is observed.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(72 * 60);

/// The number of heartbeats in that time. They are slightly more than four minutes apart.
const HEARTBEATS: RangeInclusive<u64> = 17..=18;

/// The age at which the chunk of a cold stream is sealed.
const CHUNK_AGE: Duration = Duration::from_secs(600);

/// The number of records per append.
const RECORDS_PER_APPEND: u64 = 16;

/// Observes a Writer that receives no calls and returns its number of object store requests.
///
/// # Errors
/// Fails unless each heartbeat causes one entry, one upload and at most one checkpoint, and nothing
/// else is written.
pub(super) async fn observe_idle_writer(machine: &mut SimMachine) -> anyhow::Result<u64> {
    let operations = machine.disk.operations();
    let store = Arc::clone(&machine.store);
    let changes = store.changes();
    let calls = store.calls();
    let last = last_entry(machine)?;
    tokio::select! {
        ended = machine.wait_for_exit() => bail!("the Writer exited: {:?}", ended?),
        () = sleep(OBSERVATION_PERIOD) => {}
    }
    let entries = last_entry(machine)? - last;
    ensure!(
        HEARTBEATS.contains(&entries),
        "an idle Writer appended {entries} entries"
    );
    // The log is so short that a single entry can trigger a checkpoint.
    let written = machine.disk.trace().into_iter().skip(operations);
    let checkpoints = written
        .filter(|one| one.kind == OperationKind::Rename && one.path.ends_with(".ckpt"))
        .count();
    ensure!(
        checkpoints as u64 <= *HEARTBEATS.end(),
        "an idle Writer wrote {checkpoints} checkpoints"
    );
    let changes = store.changes() - changes;
    ensure!(
        HEARTBEATS.contains(&changes),
        "an idle Writer changed {changes} objects"
    );
    Ok(store.calls() - calls)
}

/// Returns the index of the last entry in the Writer's log.
fn last_entry(machine: &SimMachine) -> anyhow::Result<u64> {
    let state = objects::recovered_state(machine)?.context("the Writer has no log")?;
    Ok(state.applied().map_or(0, |applied| applied.index))
}

/// Delivers a few records, lets the system settle, and then runs [`observe_idle_writer`].
pub(crate) async fn idle_hour(seed: u64) -> anyhow::Result<u64> {
    let mut rng = StdRng::seed_from_u64(seed);
    let plan = SimPlan::random(&mut rng);
    let network = SimNetwork::new(rng.random(), plan.latency_max);
    let mut machine = SimMachine::new(&plan.sizes, &network, rng.random())?.with_rare_heartbeats();
    let recorder = Arc::new(HistoryRecorder::start());
    let mut application = SimApplication::new(&recorder, &network, rng.random());
    let mut pusher = SimPusher::new(
        0,
        vec![WRITER_ADDRESS.to_owned()],
        &network,
        &machine.store,
        rng.random(),
    );
    machine.start();
    admin::bootstrap(&network, DeliveryMode::Exclusive).await?;
    application.start();
    pusher.start()?;
    for stream in STREAMS {
        admin::append(&network, stream, 0..RECORDS_PER_APPEND, 100).await?;
        // The pusher stays attached and keeps reporting its position.
        while application.database().position(stream)? != Some(RECORDS_PER_APPEND) {
            sleep(POLL_INTERVAL).await;
        }
    }
    sleep(SETTLE_TIME).await;
    ensure!(has_snapshot(&machine.store), "no snapshot is published");
    observe_idle_writer(&mut machine).await
}

/// Appends to one stream until a snapshot is published, while the only record of another stream is
/// too young to be sealed. Returns the peak usage of the WAL budget in percent.
///
/// # Errors
/// Fails if no snapshot is published before that record reaches the chunk age.
pub(crate) async fn cold_stream(seed: u64) -> anyhow::Result<u64> {
    let segment_bytes = 64 << 10;
    let sizes = WriterSizes {
        segment_bytes,
        wal_bytes: 64 * segment_bytes,
        checkpoint_bytes: 4 * segment_bytes,
        cache_bytes: segment_bytes,
        chunk_bytes: segment_bytes,
        chunk_age: CHUNK_AGE,
        index: IndexLimits::new(1 << 20),
    };
    let network = SimNetwork::new(seed, Duration::from_millis(1));
    let mut machine = SimMachine::new(&sizes, &network, seed)?;
    machine.start();
    admin::bootstrap(&network, DeliveryMode::Broadcast).await?;
    admin::append(&network, LEDGER, 0..1, 100).await?;
    let started = Instant::now();
    let mut next = 1;
    let mut used_max = 0;
    while !has_snapshot(&machine.store) {
        admin::append(&network, ORDERS, next..next + RECORDS_PER_APPEND, 1_000).await?;
        next += RECORDS_PER_APPEND;
        sleep(POLL_INTERVAL).await;
        let info = admin::writer_info(&network).await?;
        used_max = used_max.max(100 * info.wal_bytes / info.wal_bytes_max);
        ensure!(
            started.elapsed() < CHUNK_AGE,
            "no snapshot was published in time"
        );
    }
    Ok(used_max)
}

fn has_snapshot(store: &MemoryStore) -> bool {
    store
        .objects()
        .iter()
        .any(|(key, _)| key.as_str().ends_with(".pys"))
}
