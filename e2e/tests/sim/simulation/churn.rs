//! Simulates hours of stream creation, trimming, deletion and key rotation, with Writer crashes and
//! store faults. Afterwards, the store must contain exactly the objects that the log references.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use pyramid_protocol::pb::v1::{
    DeleteStreamRequest, DeliveryMode, GetStreamRequest, ObjectRef, PutStream, PutStreamsRequest,
    SealRequest, SetFeatureLevelRequest, StreamInfo, StreamPermissions, StreamSettings,
    TrimRequest,
};
use pyramid_state::State;
use pyramid_state::entry::FEATURE_LEVEL_MAX;
use pyramid_storage::ObjectKey;
use pyramid_storage::object_names::SnapshotName;
use pyramid_storage::object_store::FaultRates;
use pyramid_storage::snapshot_object::{self, SnapshotId};
use pyramid_writer::objects::checkpoint;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{sleep, timeout};

use super::admin::{self, CLUSTER_ID};
use super::idle;
use super::machine::{CrashKind, SimMachine};
use super::network::SimNetwork;
use super::objects::{self, referenced_objects};
use super::plan::SimPlan;

/// The number of random actions.
const STEPS: u32 = 200;

/// How long the index pages are lost, which is twice the orphan age.
const PAGE_LOSS_DURATION: Duration = Duration::from_secs(600);

/// The maximum pause between two actions.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The timeout of a call. Whether the call took effect does not matter.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The time that the Writer gets to finish its background work.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(1_200);

/// The maximum number of streams.
const STREAMS_MAX: u32 = 6;

/// The statistics of a run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ChurnStats {
    /// The number of objects that existed at some point and were deleted.
    pub(crate) deleted_objects: usize,
    /// The number of objects at the end.
    pub(crate) remaining_objects: usize,
    /// The number of index pages that the random actions caused.
    pub(crate) pages: usize,
    /// The number of Writer crashes.
    pub(crate) crashes: u32,
}

struct ChurnSimulation {
    network: SimNetwork,
    machine: SimMachine,
    rng: StdRng,
    /// The generation of the most recent stream declaration.
    generation: u64,
    crashes: u32,
    observed_objects: BTreeSet<ObjectKey>,
}

/// Runs the simulation for this seed. Fails if an object was wrongly kept or deleted.
pub(crate) async fn churn(seed: u64) -> anyhow::Result<ChurnStats> {
    let mut rng = StdRng::seed_from_u64(seed);
    let plan = SimPlan::random(&mut rng);
    let network = SimNetwork::new(rng.random(), plan.latency_max);
    let machine = SimMachine::new(&plan.sizes, &network, rng.random())?;
    let machine = machine.with_short_waits().with_rare_heartbeats();
    let generation = 1;
    let crashes = 0;
    let mut churn = ChurnSimulation {
        network,
        machine,
        rng,
        generation,
        crashes,
        observed_objects: BTreeSet::new(),
    };
    churn.machine.set_feature_level_max(1);
    churn.machine.start();
    admin::bootstrap(&churn.network, DeliveryMode::Broadcast).await?;
    // The first crash upgrades the Writer, and a later step raises its level.
    churn.machine.set_feature_level_max(FEATURE_LEVEL_MAX);
    // The random steps alone do not always write a page for their faults to meet.
    churn.fill_pages().await?;
    for _ in 0..STEPS {
        churn.step().await?;
    }
    churn.machine.store.clear_faults();
    let names = objects::names()?;
    let pages = churn
        .observed_objects
        .iter()
        .filter_map(|key| names.parse_page(key))
        .count();
    churn.fill_pages().await?;
    churn.withhold_pages().await?;
    churn.advance(SETTLE_TIMEOUT).await?;
    idle::observe_idle_writer(&mut churn.machine)
        .await
        .context("after the churn")?;
    churn.remove_old_keks().await?;
    churn.machine.stop();
    churn.machine.wait_for_exit().await??;
    objects::verify(&churn.machine).await?;
    churn.verify(pages)
}

impl ChurnSimulation {
    async fn step(&mut self) -> anyhow::Result<()> {
        let name = format!("s{}", self.rng.random_range(0..STREAMS_MAX));
        match self.rng.random_range(0..100) {
            0..15 => self.put(name).await?,
            15..58 => self.append(name).await,
            58..60 => self.raise_level().await?,
            60..70 => self.seal(name).await?,
            70..80 => self.trim(name).await?,
            80..85 => self.delete(name).await?,
            85..88 => {
                let crash = if self.rng.random() {
                    CrashKind::Kill
                } else {
                    CrashKind::PowerCut
                };
                self.machine.crash(crash);
                self.crashes += 1;
                sleep(self.pause()).await;
                self.machine.start();
            }
            88..94 => {
                let mut rate = || self.rng.random_range(0..300);
                let rates = FaultRates {
                    fail_before: rate(),
                    timeout_after: rate(),
                    not_found: rate(),
                    cut_body: rate(),
                    wrong_bit: rate(),
                    delay: rate(),
                };
                self.machine.store.fail_at_random(rates, self.rng.random());
            }
            94..96 => self.machine.key_file.rotate(self.rng.random())?,
            _ => self.machine.store.clear_faults(),
        }
        let pause = self.pause();
        self.advance(pause).await
    }

    /// Makes later chunks and pages get other suffixes, if the Writer has been upgraded.
    async fn raise_level(&self) -> anyhow::Result<()> {
        let request = SetFeatureLevelRequest {
            cluster_id: CLUSTER_ID.to_vec().into(),
            level: FEATURE_LEVEL_MAX,
        };
        try_call(admin::admin(&self.network)?.set_feature_level(request)).await;
        Ok(())
    }

    /// Creates a stream whose chunks are neither trimmed nor merged, so that they fill pages.
    async fn fill_pages(&mut self) -> anyhow::Result<()> {
        let name = "paged";
        self.put_with(
            name.into(),
            StreamSettings {
                chunk_bytes: 1,
                ..Default::default()
            },
        )
        .await?;
        for _ in 0..12 {
            self.append(name.into()).await;
        }
        self.advance(2 * PAUSE_MAX).await
    }

    /// Loses each page together with its last chunk, so that it cannot be rebuilt, and restores both
    /// later. The other chunks of the page must survive that.
    async fn withhold_pages(&self) -> anyhow::Result<()> {
        let store = &self.machine.store;
        let names = objects::names()?;
        let objects = store.objects();
        // A page is named after its last offset, so it follows its last chunk.
        let pairs = objects.windows(2).filter(|pair| {
            names.parse_chunk(&pair[0].0).is_some() && names.parse_page(&pair[1].0).is_some()
        });
        let withheld: Vec<_> = pairs.flatten().collect();
        withheld.iter().for_each(|(key, _)| store.lose(key));
        sleep(PAGE_LOSS_DURATION).await;
        withheld
            .into_iter()
            .for_each(|(key, bytes)| store.tamper(key, bytes.clone()));
        Ok(())
    }

    fn pause(&mut self) -> Duration {
        PAUSE_MAX.mul_f64(self.rng.random_range(0.0..1.0))
    }

    async fn advance(&mut self, time: Duration) -> anyhow::Result<()> {
        self.check_snapshots()?;
        self.observed_objects
            .extend(self.machine.store.objects().into_iter().map(|(key, _)| key));
        tokio::select! {
            ended = self.machine.wait_for_exit() => match ended? {
                Ok(()) => bail!("the Writer stopped"),
                Err(error) => Err(error).context("the Writer stopped unexpectedly"),
            },
            () = sleep(time) => Ok(()),
        }
    }

    /// Checks that the oldest snapshot still has all of its chunks and pages.
    fn check_snapshots(&self) -> anyhow::Result<()> {
        let store = &self.machine.store;
        let names = objects::names()?;
        let keks = self.machine.key_file.keks()?;
        let mut snapshots = store.objects().into_iter();
        let oldest = snapshots.find_map(|(key, bytes)| Some((names.parse_snapshot(&key)?, bytes)));
        let Some((SnapshotName { index, term, .. }, bytes)) = oldest else {
            return Ok(());
        };
        let image = snapshot_object::open(
            "",
            &bytes,
            names.cluster_id(),
            SnapshotId { index, term },
            &keks,
        )?;
        let mut missing = objects::missing_objects(&State::decode(&image)?, store, &keks)?;
        missing.retain(|key| key.as_str().starts_with(&names.all_chunks_prefix()));
        ensure!(
            missing.is_empty(),
            "the snapshot at index {index} lacks {missing:?}"
        );
        Ok(())
    }

    /// Creates a stream or changes its retention.
    async fn put(&mut self, name: String) -> anyhow::Result<()> {
        let settings = StreamSettings {
            retention_ms: self.rng.random_range(0..3) * 120_000,
            retention_bytes: self.rng.random_range(0..3) * 2_000,
            ..StreamSettings::default()
        };
        self.put_with(name, settings).await
    }

    async fn put_with(&mut self, name: String, settings: StreamSettings) -> anyhow::Result<()> {
        self.generation += 1;
        let put = PutStream {
            object: Some(ObjectRef {
                uid: name.clone(),
                generation: self.generation,
                ..Default::default()
            }),
            name,
            settings: Some(settings),
            permissions: Some(StreamPermissions::default()),
            expected: None,
        };
        let request = PutStreamsRequest {
            cluster_id: CLUSTER_ID.to_vec().into(),
            streams: vec![put],
        };
        let mut admin = admin::admin(&self.network)?;
        try_call(admin.put_streams(request)).await;
        Ok(())
    }

    async fn append(&mut self, stream: String) {
        let count = self.rng.random_range(1..20);
        let value_bytes = self.rng.random_range(10..400);
        try_call(admin::append(&self.network, &stream, 0..count, value_bytes)).await;
    }

    async fn seal(&self, stream: String) -> anyhow::Result<()> {
        let mut writer = admin::writer(&self.network)?;
        try_call(writer.seal(SealRequest {
            stream,
            stream_id: None,
        }))
        .await;
        Ok(())
    }

    async fn trim(&mut self, name: String) -> anyhow::Result<()> {
        let Some(info) = self.info(&name).await? else {
            return Ok(());
        };
        let first_offset = self.rng.random_range(0..=info.next_offset);
        let request = TrimRequest {
            stream: name,
            stream_id: Some(info.stream_id),
            first_offset,
        };
        let mut writer = admin::writer(&self.network)?;
        try_call(writer.trim(request)).await;
        Ok(())
    }

    async fn delete(&self, name: String) -> anyhow::Result<()> {
        let Some(info) = self.info(&name).await? else {
            return Ok(());
        };
        let cluster_id = CLUSTER_ID.to_vec().into();
        let request = DeleteStreamRequest {
            cluster_id,
            name,
            stream_id: info.stream_id,
        };
        let mut admin = admin::admin(&self.network)?;
        try_call(admin.delete_stream(request)).await;
        Ok(())
    }

    async fn info(&self, name: &str) -> anyhow::Result<Option<StreamInfo>> {
        let request = GetStreamRequest {
            stream: name.to_owned(),
        };
        let mut writer = admin::writer(&self.network)?;
        Ok(try_call(writer.get_stream(request))
            .await
            .map(tonic::Response::into_inner))
    }

    /// Removes the older KEKs once the Writer no longer needs them.
    async fn remove_old_keks(&mut self) -> anyhow::Result<()> {
        let keks = self.machine.key_file.keks()?;
        let rotated = admin::wait_rotated(&self.network, keks.newest_id());
        timeout(CALL_TIMEOUT, rotated)
            .await
            .context("an older key is still in use")??;
        self.machine.key_file.remove_old_keys()
    }

    /// Compares the objects in the store with those that the log references.
    fn verify(&self, pages: usize) -> anyhow::Result<ChurnStats> {
        let found = checkpoint::find(&self.machine.disk, &CLUSTER_ID)?;
        let state = found
            .newest
            .context("no checkpoint after a clean stop")?
            .image
            .state;
        ensure!(
            state.all_deleting().count() == 0,
            "a deleted stream still has objects"
        );
        let names = objects::names()?;
        let objects = self.machine.store.objects().into_iter().map(|(key, _)| key);
        let (archive, objects): (Vec<_>, Vec<_>) =
            objects.partition(|key| names.parse_archive(key).is_some());
        let objects = objects.into_iter();
        let (snapshots, others): (BTreeSet<_>, BTreeSet<_>) =
            objects.partition(|key| names.parse_snapshot(key).is_some());
        let expected =
            referenced_objects(&state, &self.machine.store, &self.machine.key_file.keks()?)?;
        let lost: Vec<_> = expected.difference(&others).collect();
        let left: Vec<_> = others.difference(&expected).collect();
        ensure!(lost.is_empty(), "referenced objects are missing: {lost:?}");
        ensure!(left.is_empty(), "orphaned objects remain: {left:?}");
        let newest = state.snapshot().context("no snapshot was published")?;
        let newest = names.snapshot(newest.epoch, newest.index, newest.term, newest.r);
        ensure!(
            snapshots.contains(&newest) && snapshots.len() <= 3,
            "{newest}, {snapshots:?}"
        );
        let oldest = snapshots
            .first()
            .and_then(|key| names.parse_snapshot(key))
            .map(|it| it.index);
        let first = archive.first().and_then(|key| names.parse_archive(key));
        ensure!(
            first.map(|it| it.last) >= oldest,
            "{first:?} is older than all snapshots"
        );
        let left = others.len() + snapshots.len() + archive.len();
        Ok(ChurnStats {
            deleted_objects: self.observed_objects.len().saturating_sub(left),
            remaining_objects: left,
            pages,
            crashes: self.crashes,
        })
    }
}

/// Returns the response if the call succeeded in time. Failures are expected and ignored.
async fn try_call<T, E>(call: impl Future<Output = Result<T, E>>) -> Option<T> {
    timeout(CALL_TIMEOUT, call).await.ok()?.ok()
}
