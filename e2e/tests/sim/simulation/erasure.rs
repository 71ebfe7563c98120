//! Erases keys and offsets beside merges, trims, rotations, crashes, repairs and two recoveries.
//!
//! One client repeats each request until it is acknowledged, so its model is exact. Every read must
//! equal it, and as soon as an erasure is complete, no object and no disk may have its markers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use pyramid_client::{Client, connection};
use pyramid_protocol::Offset;
use pyramid_protocol::pb::stored::v1::ChunkRef;
use pyramid_protocol::pb::v1::DeliveryMode;
use pyramid_runtime::SeededEntropy;
use pyramid_state::Stream;
use pyramid_storage::object_store::FaultRates;
use pyramid_storage::{ObjectKey, StreamKey};
use pyramid_wal::disk::Disk as _;
use pyramid_writer::objects::settings::IndexLimits;
use pyramid_writer::recover::Options;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::admin::{self, ORDERS, POLL_INTERVAL};
use super::machine::{CrashKind, SimMachine};
use super::network::{Host, SimNetwork};
use super::objects;
use super::plan::WriterSizes;
use super::pusher::fetcher;
use super::reconciler::reconcile;
use super::replicas::SimReplicaSet;
use crate::markers::{
    MarkedStream, SearchResult, check_absent, found_in, search_bytes, search_objects,
};

const LATENCY_MAX: Duration = Duration::from_millis(3);

/// The longest pause after a step. An epoch then lasts longer than a pass.
const PAUSE_MAX: Duration = Duration::from_secs(4);

/// The time in which a pass would complete if it ignored an abandoned history or an absent replica.
const PASS_TIME: Duration = Duration::from_secs(35);

/// The time limit for each wait without faults, and for the whole run.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
const RUN_TIMEOUT: Duration = Duration::from_secs(1_800);

/// The oldest person stops appending after this many records, so that keys can vanish completely.
const RECORDS_PER_PERSON: u64 = 8;

const SEGMENT_BYTES: u64 = 64 << 10;

const SIZES: WriterSizes = WriterSizes {
    index: IndexLimits {
        merge_chunks: 2,
        page_chunks_max: 4,
        unpaged_chunks_max: 8,
    },
    segment_bytes: SEGMENT_BYTES,
    wal_bytes: 256 * SEGMENT_BYTES,
    checkpoint_bytes: 4 * SEGMENT_BYTES,
    cache_bytes: 4 << 10,
    chunk_bytes: 32 << 10,
    chunk_age: Duration::from_secs(1),
};

#[derive(Clone, Copy, Debug)]
enum ErasureStep {
    EraseKey,
    /// Appends a deletion event, which the erasure of its key must spare.
    DeletePerson,
    EraseOffsets,
    /// The leader loses power while it handles an erasure.
    InterruptErasure,
    Trim,
    RotateKeys,
    FailStore,
    Pause,
}

impl ErasureStep {
    const ALL: [Self; 8] = [
        Self::EraseKey,
        Self::DeletePerson,
        Self::EraseOffsets,
        Self::InterruptErasure,
        Self::Trim,
        Self::RotateKeys,
        Self::FailStore,
        Self::Pause,
    ];
}

/// What a run has gone through.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ErasureStats {
    /// The number of reads that have fetched a chunk themselves.
    pub(crate) located_reads: u64,
    /// The number of chunks that were merged into the one before them.
    pub(crate) merges: usize,
    pub(crate) pages_max: usize,
    pub(crate) key_generation: u32,
    /// The number of markers that the last search has shown to be gone.
    pub(crate) erased_markers: usize,
    /// The sum of the counts in the receipts.
    pub(crate) counted_records: u64,
    /// Two runs of one seed must agree even in this number.
    store_calls: u64,
}

struct ErasureSimulation {
    network: SimNetwork,
    writer: SimReplicaSet,
    client: Client,
    stream: MarkedStream,
    /// The reasons of the erasures whose completion has been checked.
    completed: BTreeSet<String>,
    /// The last stream key of each earlier epoch, for its abandoned chunks.
    old_keys: Vec<StreamKey>,
    /// The offsets at which chunks started after the last step.
    chunk_starts: Vec<u64>,
    stats: ErasureStats,
    rng: StdRng,
}

/// Runs the simulation for this seed.
pub(super) async fn erasure(seed: u64) -> anyhow::Result<ErasureStats> {
    let mut run = ErasureSimulation::start(seed).await?;
    timeout(RUN_TIMEOUT, Box::pin(run.run()))
        .await
        .context("the Writer is unavailable")??;
    Ok(ErasureStats {
        store_calls: run.writer.store.calls(),
        ..run.stats
    })
}

impl ErasureSimulation {
    /// Starts a Writer, with three replicas if the seed is odd.
    async fn start(seed: u64) -> anyhow::Result<Self> {
        let mut rng = StdRng::seed_from_u64(seed);
        let replicas = if seed.is_multiple_of(2) { 1 } else { 3 };
        let network = SimNetwork::new(rng.random(), LATENCY_MAX);
        let machine = SimMachine::new(&SIZES, &network, rng.random())?
            .with_short_waits()
            .with_small_orphan_age();
        let mut writer = SimReplicaSet::new(machine, replicas, &network)?.observed();
        writer.iter_mut().for_each(SimMachine::start);
        timeout(
            WAIT_TIMEOUT,
            Box::pin(writer.bootstrap(DeliveryMode::Broadcast)),
        )
        .await??;
        let client = Client::new(connection::Options {
            addresses: writer.addresses(),
            connect: network.connector(Host::Clients),
            entropy: Arc::new(SeededEntropy::new(rng.random())),
            call_timeout: WAIT_TIMEOUT,
        })?;
        Ok(Self {
            network,
            writer,
            stream: MarkedStream::new(ORDERS, client.clone()),
            client,
            completed: BTreeSet::new(),
            old_keys: Vec::new(),
            chunk_starts: Vec::new(),
            stats: ErasureStats::default(),
            rng,
        })
    }

    async fn run(&mut self) -> anyhow::Result<()> {
        Box::pin(self.run_steps())
            .await
            .context("the first epoch")?;
        Box::pin(self.append_until_compacted())
            .await
            .context("a merge and an index page")?;

        let epoch = Box::pin(self.recover(true))
            .await
            .context("a recovery from a lagging copy")?;
        Box::pin(self.run_steps())
            .await
            .context("with an abandoned history")?;
        self.advance(PASS_TIME).await?;
        admin::discard(&self.network, epoch).await?;
        self.wait_for_completion().await?;

        let epoch = Box::pin(self.recover(false))
            .await
            .context("a recovery to the end")?;
        admin::discard(&self.network, epoch).await?;
        if let Some(absent) = self.writer.get_mut(1) {
            absent.crash(CrashKind::PowerCut);
        }
        Box::pin(self.run_steps()).await.context("the last epoch")?;
        self.advance(PASS_TIME).await?;
        self.writer.iter_mut().for_each(SimMachine::start);

        let is_complete = self.rng.random();
        Box::pin(self.repair_from_old_data(is_complete))
            .await
            .context("a repair")?;
        Box::pin(objects::verify(&self.writer[0])).await
    }

    /// Takes each step twice in a random order, each after an append.
    async fn run_steps(&mut self) -> anyhow::Result<()> {
        let mut steps = ErasureStep::ALL.repeat(2);
        steps.shuffle(&mut self.rng);
        for step in steps {
            let oldest = self.stream.next_offset() / RECORDS_PER_PERSON;
            let persons = [(); 4].map(|()| self.rng.random_range(oldest..oldest + 3));
            self.stream
                .append(&persons, self.rng.random_ratio(1, 5))
                .await?;
            tracing::info!(?step, "taking a step");
            Box::pin(self.take_step(step, oldest + 3))
                .await
                .with_context(|| format!("{step:?}"))?;
            self.count_compaction()?;
        }
        Ok(())
    }

    /// Ships small chunks until some are merged and the index has a page. The random steps need not
    /// cause either, because a rotation or a large chunk ends a run of chunks that could be merged.
    async fn append_until_compacted(&mut self) -> anyhow::Result<()> {
        let merges = self.stats.merges;
        let end = Instant::now() + WAIT_TIMEOUT;
        while self.stats.merges == merges || self.stats.pages_max == 0 {
            ensure!(Instant::now() < end, "only {:?}", self.stats);
            self.wait_until_shipped().await?;
            let offset = self.stream.next_offset();
            self.chunk_starts.push(offset);
            // A large chunk is never merged, so it brings the next page closer.
            let is_large = self.stats.merges > merges;
            let persons = [offset / RECORDS_PER_PERSON; 2];
            self.stream.append(&persons, is_large).await?;
            self.wait_until_shipped().await?;
            self.count_compaction()?;
        }
        self.check_reads().await
    }

    async fn take_step(&mut self, step: ErasureStep, person_count: u64) -> anyhow::Result<()> {
        let person = self.rng.random_range(0..person_count);
        let end = self.rng.random_range(1..=self.stream.next_offset());
        let offsets = end.saturating_sub(self.rng.random_range(1..6))..end;
        let pause = PAUSE_MAX.mul_f64(self.rng.random_range(0.0..1.0));
        match step {
            ErasureStep::EraseKey => self.erase(&[person], None).await?,
            ErasureStep::DeletePerson => {
                self.stream.append_deletion_event(person).await?;
                self.erase(&[person], None).await?;
            }
            ErasureStep::EraseOffsets => self.erase(&[], Some(offsets)).await?,
            ErasureStep::InterruptErasure => {
                let request = self
                    .stream
                    .prepare_erasure(&[person], Some(offsets))
                    .await?;
                let leader = self.writer.leader().unwrap_or(0);
                let machine = &mut self.writer[leader];
                let delay = LATENCY_MAX.mul_f64(self.rng.random_range(0.0..4.0));
                let crashing = async {
                    sleep(delay).await;
                    machine.crash(CrashKind::PowerCut);
                    machine.start();
                };
                tokio::join!(self.client.erase(request), crashing).0?;
            }
            ErasureStep::Trim => self.stream.trim(self.rng.random_range(1..8)).await?,
            ErasureStep::RotateKeys => {
                let seed = self.rng.random();
                self.writer
                    .iter_mut()
                    .try_for_each(|it| it.key_file.rotate(seed))?;
            }
            ErasureStep::FailStore => {
                let rates = FaultRates {
                    fail_before: 100,
                    timeout_after: 100,
                    ..FaultRates::default()
                };
                self.writer.store.fail_at_random(rates, self.rng.random());
                self.erase(&[person], None).await?;
                self.advance(PAUSE_MAX).await?;
                self.writer.store.clear_faults();
            }
            ErasureStep::Pause => {}
        }
        self.check_reads().await?;
        self.advance(pause).await
    }

    async fn erase(&mut self, persons: &[u64], offsets: Option<Range<u64>>) -> anyhow::Result<()> {
        let request = self.stream.prepare_erasure(persons, offsets).await?;
        Box::pin(self.client.erase(request)).await?;
        Ok(())
    }

    /// Loses all volumes as soon as an erasure is acknowledged, and returns the epoch that has ended.
    /// With `is_lagging`, the objects with that erasure and some of its records arrive only after the
    /// recovery.
    async fn recover(&mut self, is_lagging: bool) -> anyhow::Result<u64> {
        let person = self.stream.next_offset() / RECORDS_PER_PERSON;
        let persons = [person, person + 1, person + 2];
        self.stream.append(&persons, false).await?;
        // This erasure ends an archive object, at which a recovery can end too.
        self.erase(&persons[2..], None).await?;
        let earlier = self.writer.committed_state()?.context("no log")?;
        let earlier_len = self.stream.log.len();
        self.advance(2 * SIZES.chunk_age).await?;
        self.stream.append(&persons, false).await?;
        self.advance(2 * SIZES.chunk_age).await?;
        let end = self.stream.next_offset();
        self.erase(&[person], Some(end - 1..end)).await?;

        self.old_keys.push(self.stream_key()?);
        for machine in self.writer.iter_mut() {
            machine.crash(CrashKind::Kill);
            machine.wipe();
        }
        let options = Options {
            take_over: true,
            allow_loss: true,
            ..Options::default()
        };
        let names = objects::names()?;
        let store = Arc::clone(&self.writer.store);
        let mut late = store.objects();
        late.retain(|(key, _)| {
            let archived = names.parse_archive(key).map(|it| (it.epoch, it.last));
            let last = archived.or(names.parse_snapshot(key).map(|it| (it.epoch, it.index)));
            is_lagging && last >= Some((earlier.epoch(), earlier.next_index()))
        });
        for (key, _) in &late {
            store.lose(key);
        }
        self.writer[0].recover(options)?.await?;
        for (key, bytes) in late {
            store.tamper(&key, bytes);
        }
        self.writer.observe_recovery()?;
        self.writer.iter_mut().for_each(SimMachine::start);
        let count = self.writer.len();
        if count > 1 {
            let voters = watch::Sender::new((0..count).collect());
            let mut reconciler = JoinSet::new();
            reconciler.spawn(reconcile(self.network.clone(), count, voters.subscribe()));
            self.wait_for("the replicas converge", |it| Ok(it.writer.has_converged()))
                .await?;
        }
        if is_lagging {
            self.stream.log.truncate(earlier_len);
            // The recovery has not seen the last erasure, so it is repeated, as the guide says.
            let lost = format!("request {}", self.stream.erasures.len() - 1);
            self.stream.erasures.remove(&lost);
            self.erase(&[person], None).await?;
        }
        // The erased key and offset are used again, and these records must stay.
        self.stream.append(&persons, false).await?;
        self.check_reads().await?;
        Ok(earlier.epoch())
    }

    /// Erases a record, and then makes the store lose the rewritten chunk and restore the original,
    /// either after the completion or before it.
    async fn repair_from_old_data(&mut self, is_complete: bool) -> anyhow::Result<()> {
        self.wait_until_shipped().await?;
        let offset = self.stream.next_offset();
        let offsets = offset..offset + 1;
        // The other two records keep the chunk too large for a merge.
        self.stream.append(&[offset; 3], true).await?;
        self.wait_until_shipped().await?;
        let number = self.stream.log[usize::try_from(offset)?].0;
        let found = self.search()?;
        for suffix in [".chunk", ".wal"] {
            ensure!(
                found_in(&found, suffix).contains(&number),
                "the search misses a record in {suffix} files"
            );
        }
        let store = Arc::clone(&self.writer.store);
        let original = self.chunk_at(offset)?;
        let bytes = BTreeMap::from_iter(store.objects())
            .remove(&original)
            .context("the chunk is missing")?;

        self.erase(&[], Some(offsets.clone())).await?;
        self.wait_for("the chunk is scanned", |it| {
            Ok(!it.committed()?.has_hidden_records(&offsets))
        })
        .await?;
        if is_complete {
            self.wait_for_completion().await?;
        }
        let rewritten = self.chunk_at(offset)?;
        ensure!(rewritten != original, "the chunk was not rewritten");
        store.lose(&rewritten);
        store.tamper(&original, bytes);
        self.wait_for("the chunk is repaired", |it| {
            Ok(it.chunk_at(offset)? != rewritten)
        })
        .await?;
        self.check_reads().await.context("after the repair")?;
        self.wait_for_completion().await?;
        ensure!(
            self.chunk_at(offset)? != original,
            "the chunk was not rewritten again"
        );
        Ok(())
    }

    /// Advances the clock, and checks each erasure that completes. Fails if a replica exits.
    async fn advance(&mut self, time: Duration) -> anyhow::Result<()> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            tokio::select! {
                biased;
                ended = self.writer.wait_for_exit() => bail!("a replica exited: {:?}", ended?),
                () = sleep(POLL_INTERVAL) => {}
            }
            let stream = self.committed()?;
            let checked = self.completed.len();
            let receipts = stream.erasures.iter().flat_map(|it| it.receipts());
            for receipt in receipts.filter(|it| it.completed_time_ms.is_some()) {
                // A retry may leave a second receipt, which counts nothing.
                if self.completed.insert(receipt.reason.clone())
                    && let Some(count) = receipt.erased_records
                {
                    let bounds = self.stream.count_bounds(&receipt.reason);
                    ensure!(bounds.contains(&count), "{bounds:?} for {receipt:?}");
                    self.stats.counted_records += count;
                }
            }
            if self.completed.len() > checked {
                self.check_completed()?;
            }
        }
        Ok(())
    }

    async fn wait_for(
        &mut self,
        what: &str,
        condition: impl Fn(&Self) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let end = Instant::now() + WAIT_TIMEOUT;
        loop {
            self.advance(POLL_INTERVAL).await?;
            if condition(self)? {
                return Ok(());
            }
            if Instant::now() >= end {
                let progress = self.stream.info().await.map(|it| it.erasure);
                bail!(
                    "{what}: not within {WAIT_TIMEOUT:?}; {progress:?}{}",
                    self.writer.describe()
                );
            }
        }
    }

    async fn wait_until_shipped(&mut self) -> anyhow::Result<()> {
        self.wait_for("everything is shipped", |it| {
            Ok(it.committed()?.shipped.get() == it.stream.next_offset())
        })
        .await
    }

    async fn wait_for_completion(&mut self) -> anyhow::Result<()> {
        self.wait_for("all erasures complete", |it| {
            Ok(!it.committed()?.is_erasing())
        })
        .await?;
        ensure!(
            self.completed.iter().eq(self.stream.erasures.keys()),
            "only {:?} have a receipt",
            self.completed
        );
        // The pass after a repair has no receipt of its own.
        self.check_completed()?;
        self.check_reads().await
    }

    /// Reads with locations, which shows what the chunks hold, and through the Writer.
    async fn check_reads(&mut self) -> anyhow::Result<()> {
        for fetcher in [Some(fetcher(&self.writer.store)), None] {
            let has_fetched = Box::pin(self.stream.check_read(fetcher)).await?;
            self.stats.located_reads += u64::from(has_fetched);
        }
        Ok(())
    }

    fn check_completed(&mut self) -> anyhow::Result<()> {
        let erased = self.stream.erased_markers(&self.completed);
        self.stats.erased_markers = erased.len();
        check_absent(&self.search()?, &erased).context("an erasure is reported as complete")
    }

    /// Searches the bucket and all disks. A file counts until its removal is synced.
    fn search(&self) -> anyhow::Result<SearchResult> {
        let mut keys = vec![self.stream_key()?];
        keys.extend_from_slice(&self.old_keys);
        let keks = self.writer[0].key_file.shared_keks()?;
        let mut found = search_objects(
            &self.writer.store.objects(),
            &objects::names()?,
            &keks,
            keys,
        )?;
        for (index, machine) in self.writer.iter().enumerate() {
            for disk in [
                machine.disk.after_kill(),
                machine.disk.after_power_cut(|_| false),
            ] {
                for dir in ["wal", "checkpoint"] {
                    // A wiped disk has no directories.
                    for name in disk.list(dir).unwrap_or_default() {
                        let path = format!("{dir}/{name}");
                        let markers = search_bytes(&disk.contents(&path)?);
                        found
                            .entry(format!("writer-{index}/{path}"))
                            .or_default()
                            .extend(markers);
                    }
                }
            }
        }
        Ok(found)
    }

    fn count_compaction(&mut self) -> anyhow::Result<()> {
        let chunks = self.chunks_from(0)?;
        let is_merged = |start: u64| {
            chunks
                .iter()
                .any(|it| it.base_offset < start && start < it.next_offset)
        };
        self.stats.merges += self
            .chunk_starts
            .iter()
            .filter(|it| is_merged(**it))
            .count();
        self.chunk_starts = chunks.iter().map(|it| it.base_offset).collect();
        self.stats.pages_max = self.stats.pages_max.max(self.committed()?.pages.len());
        self.stats.key_generation = self.stream_key()?.generation();
        Ok(())
    }

    fn committed(&self) -> anyhow::Result<Arc<Stream>> {
        let state = self.writer.committed_state()?.context("no log")?;
        state
            .stream_by_name(&ORDERS.parse()?)
            .cloned()
            .context("no stream")
    }

    fn stream_key(&self) -> anyhow::Result<StreamKey> {
        let keks = self.writer[0].key_file.shared_keks()?;
        Ok(keks.unwrap(&self.committed()?.wrapped_key)?)
    }

    fn chunks_from(&self, offset: u64) -> anyhow::Result<Vec<ChunkRef>> {
        let stream = self.committed()?;
        let stored = BTreeMap::from_iter(self.writer.store.objects());
        let keks = self.writer[0].key_file.shared_keks()?;
        objects::chunks_from(&stream, Offset::new(offset), &stored, &keks)
    }

    /// Returns the object to which the index leads at this offset.
    fn chunk_at(&self, offset: u64) -> anyhow::Result<ObjectKey> {
        let chunks = self.chunks_from(offset)?;
        let chunk = chunks.first().context("no chunk")?;
        Ok(objects::names()?.chunk_of(self.committed()?.id, chunk))
    }
}

#[test]
fn repair_from_old_data_is_erased_again() {
    const SEED: u64 = 2;
    let script = async {
        let mut run = ErasureSimulation::start(SEED).await?;
        for is_complete in [true, false] {
            timeout(RUN_TIMEOUT, Box::pin(run.repair_from_old_data(is_complete))).await??;
        }
        ensure!(run.stats.located_reads > 0, "the reader got no location");
        Ok(())
    };
    super::run_simulated(SEED, Box::pin(script)).unwrap();
}
