//! Derives the faults and sizes of a run from its seed.
//!
//! Each kind of fault is enabled or disabled for a whole run. If all were always enabled, some
//! would mask the bugs that others expose.

use std::time::Duration;

use pyramid_writer::objects::settings::IndexLimits;
use rand::RngExt;
use rand::rngs::StdRng;

use super::pusher::PODS_MAX;

/// The smallest WAL budget of a replica, in segments.
pub(super) const BUDGET_SEGMENTS_MIN: u64 = 16;

/// The WAL budget of most replicas of a replicated Writer, in segments. The log must hold the
/// records of a long outage of the object store.
const BUDGET_SEGMENTS_REPLICATED: u64 = 256;

/// A fault that the simulation injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// The Writer is stopped gracefully and restarted.
    StopWriter,
    /// The Writer's process dies.
    KillWriter,
    /// The Writer's machine loses power, and with it any part of the unsynced data.
    PowerCut,
    /// One operation of the Writer's disk fails.
    FailingDisk,
    /// The Writer's disk is full for a while.
    FullDisk,
    /// The Writer's wall clock jumps by minutes or hours, forward or back.
    ClockJump,
    /// Object store calls are delayed, or fail before or after taking effect.
    StoreFailure,
    /// A connection breaks, and its bytes in flight are lost.
    BrokenConnection,
    /// The network delivers nothing for a while.
    StalledNetwork,
    /// A pusher is killed or stopped gracefully.
    KillPusher,
    /// The application dies in the middle of a transaction.
    KillApplication,
    /// The application dies, and its database is lost.
    LostDatabase,
    /// The key-encryption key is rotated, which is not a failure.
    KekRotation,
    /// All replicas lose power at once.
    KillAll,
    /// A replica's network, log and object store calls freeze for a while.
    Pause,
    /// A replica's log writes nothing for a while.
    StalledDisk,
    /// Some replicas lose contact with the others, and maybe with the clients.
    Partition,
    /// The packets from or to one replica are lost, on some of its links.
    OneWayLoss,
    /// The Raft address of one replica is routed to another replica.
    WrongAddress,
    /// The leader is asked to transfer its leadership, which is not a failure.
    Transfer,
    /// The wanted voters change to 1, 3 or 5 of the machines, which is not a failure.
    Resize,
    /// A replica's disk is lost for good, and the replica is replaced.
    LostDisk,
    /// A replica's large packets to the others are lost, as after a path MTU fault.
    LargePacketLoss,
    /// A replica's log takes hundreds of milliseconds for each write.
    SlowDisk,
    /// One replica cannot reach the object store.
    NoStore,
    /// A replica is restarted with another object store.
    OtherStore,
    /// A replica is restarted with other key material under the same ids.
    OtherKeys,
    /// A key is added to the key file of one replica only.
    UnsharedKey,
    /// A replica is restarted with another election timeout and other chunk limits.
    OtherSettings,
}

impl Fault {
    /// The faults of a Writer with several replicas. Each fault of a machine hits one of them.
    pub(crate) const REPLICATED: [Self; 26] = [
        Self::StopWriter,
        Self::KillWriter,
        Self::PowerCut,
        Self::FailingDisk,
        Self::FullDisk,
        Self::ClockJump,
        Self::StoreFailure,
        Self::BrokenConnection,
        Self::KillPusher,
        Self::KillAll,
        Self::Pause,
        Self::StalledDisk,
        Self::Partition,
        Self::OneWayLoss,
        Self::WrongAddress,
        Self::Transfer,
        Self::KekRotation,
        Self::Resize,
        Self::LostDisk,
        Self::LargePacketLoss,
        Self::SlowDisk,
        Self::NoStore,
        Self::OtherStore,
        Self::OtherKeys,
        Self::UnsharedKey,
        Self::OtherSettings,
    ];

    /// The faults that leave a replica running, and with which it must not harm the others.
    pub(crate) const DEFECTS: [Self; 8] = [
        Self::StalledDisk,
        Self::LargePacketLoss,
        Self::SlowDisk,
        Self::NoStore,
        Self::OtherStore,
        Self::OtherKeys,
        Self::UnsharedKey,
        Self::OtherSettings,
    ];

    /// The faults that would be mistakes of an administrator on a Writer's only voter.
    const MISCONFIGURATIONS: [Self; 3] = [Self::OtherStore, Self::OtherKeys, Self::UnsharedKey];

    /// The faults of a Writer with a single replica.
    pub(crate) const SINGLE_REPLICA: [Self; 13] = [
        Self::StopWriter,
        Self::KillWriter,
        Self::PowerCut,
        Self::FailingDisk,
        Self::FullDisk,
        Self::ClockJump,
        Self::StoreFailure,
        Self::BrokenConnection,
        Self::StalledNetwork,
        Self::KillPusher,
        Self::KillApplication,
        Self::LostDatabase,
        Self::KekRotation,
    ];
}

/// The special situation that a run tests in addition to its faults. Each run has only one, because
/// each takes time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scenario {
    /// A stream retains its records for seconds, and the Writer is often restarted with a different
    /// wall clock.
    MaxAge,
    /// A second Writer starts on a copy of the volume, with the same object store.
    CopiedVolume,
    /// The object store loses key objects, some of them right after acknowledging their PUT.
    LostKeyObjects,
    /// The application needs more time for a large push than the pusher allows.
    SlowApplication,
    /// The application fails at one record of each stream, every time.
    PoisonRecord,
    /// All volumes are lost, again and again, and recovered from the object store. Seeds never draw
    /// this scenario, which has its own test.
    LostVolume,
    /// Keys are rotated again and again under load, between kills and changes of leader. A rotation
    /// takes longer than the faults of an ordinary run, so this scenario has its own test.
    Rotations,
    /// A minority of the replicas, with the leader, gets a lasting defect. The others must continue.
    DefectiveMinority,
    /// A recovery fences the replicas, which then restart without the object store.
    Fenced,
    /// All volumes are rolled back to a backup. The Writer must refuse them, and is then recovered.
    RolledBack,
    /// Replicas pause for a moment every few seconds, also after a restart of all of them.
    ShortPauses,
    /// The replicas have different WAL budgets, and the majority comes to need the smallest one.
    SmallBudget,
    /// A Writer that was recovered from a copy of the bucket runs at the address of a member.
    RestoreDrill,
}

impl Scenario {
    /// The scenarios that a seed may draw for a single replica.
    pub(crate) const SINGLE_REPLICA: [Self; 6] = [
        Self::MaxAge,
        Self::CopiedVolume,
        Self::LostKeyObjects,
        Self::SlowApplication,
        Self::PoisonRecord,
        Self::RolledBack,
    ];

    /// The scenarios for several replicas. Consecutive seeds take turns, so that a few runs have all
    /// of them. The length is odd, so that each one meets both three and five replicas.
    pub(crate) const REPLICATED: [Self; 9] = [
        Self::ShortPauses,
        Self::DefectiveMinority,
        Self::MaxAge,
        Self::RolledBack,
        Self::LostKeyObjects,
        Self::Fenced,
        Self::DefectiveMinority,
        Self::SmallBudget,
        Self::RestoreDrill,
    ];

    /// Returns whether the archive has small objects, whose uploads arrive late and in any order.
    pub(super) fn has_late_archive(self) -> bool {
        matches!(
            self,
            Self::LostVolume | Self::LostKeyObjects | Self::DefectiveMinority | Self::Fenced
        )
    }

    fn random(rng: &mut StdRng) -> Self {
        Self::SINGLE_REPLICA[rng.random_range(0..Self::SINGLE_REPLICA.len())]
    }
}

/// The Writer's sizes, small enough that boundaries are crossed often. All appends in flight still
/// fit in one entry of half a segment.
#[derive(Clone, Debug)]
pub(super) struct WriterSizes {
    pub(super) segment_bytes: u64,
    pub(super) wal_bytes: u64,
    /// The amount of log between two checkpoints.
    pub(super) checkpoint_bytes: u64,
    pub(super) cache_bytes: u64,
    pub(super) chunk_bytes: u64,
    pub(super) chunk_age: Duration,
    pub(super) index: IndexLimits,
}

/// The parameters of a run, drawn from its seed.
#[derive(Clone, Debug)]
pub(super) struct SimPlan {
    /// The number of the Writer's replicas.
    pub(super) replicas: usize,
    pub(super) faults: Vec<Fault>,
    /// The number of steps, each of which injects one fault.
    pub(super) steps: u32,
    /// The maximum pause between two steps.
    pub(super) pause_max: Duration,
    /// The number of records that may be sent per step.
    pub(super) records_per_step: usize,
    pub(super) latency_max: Duration,
    /// The number of pods, each with a pusher and the application.
    pub(super) pods: usize,
    /// Whether only one pod at a time pushes a stream.
    pub(super) is_exclusive: bool,
    pub(super) sizes: WriterSizes,
    pub(super) scenario: Scenario,
}

impl SimPlan {
    /// Generates a random plan for a Writer with this many replicas.
    pub(super) fn random_with_replicas(seed: u64, replicas: usize, rng: &mut StdRng) -> Self {
        let single = Self::random(rng);
        if replicas == 1 {
            return single;
        }
        let turn = seed % Scenario::REPLICATED.len() as u64;
        let scenario = Scenario::REPLICATED[usize::try_from(turn).unwrap()];
        let wal_bytes = BUDGET_SEGMENTS_REPLICATED * single.sizes.segment_bytes;
        let mut faults: Vec<_> = Fault::REPLICATED
            .into_iter()
            .filter(|_| rng.random())
            .collect();
        if faults.contains(&Fault::Resize) {
            faults.retain(|fault| !Fault::MISCONFIGURATIONS.contains(fault));
        }
        // A change of the members takes several steps, so it is drawn more often.
        let changes = [Fault::Resize, Fault::LostDisk]
            .into_iter()
            .filter(|it| faults.contains(it));
        faults.extend(changes.collect::<Vec<_>>().repeat(2));
        Self {
            replicas,
            faults,
            steps: single.steps + 4,
            // Every replica writes every entry, so a run uses fewer entries to stay fast.
            records_per_step: single.records_per_step / 4,
            sizes: WriterSizes {
                wal_bytes,
                ..single.sizes
            },
            scenario,
            ..single
        }
    }

    /// Replaces the scenario that the seed has drawn.
    pub(super) fn set_scenario(&mut self, scenario: Scenario) {
        self.scenario = scenario;
        if scenario == Scenario::LostVolume {
            self.steps += 8;
            // A recovered Writer has one voter until the others have joined.
            self.faults
                .retain(|fault| !Fault::MISCONFIGURATIONS.contains(fault));
        } else if scenario == Scenario::Rotations {
            self.steps = 40;
            self.pause_max = Duration::from_millis(1_500);
            self.records_per_step /= 3;
            self.faults = vec![
                Fault::KekRotation,
                Fault::KillWriter,
                Fault::PowerCut,
                Fault::StoreFailure,
            ];
            self.faults
                .extend((self.replicas > 1).then_some(Fault::Transfer));
        } else if scenario == Scenario::SmallBudget {
            // Only the budget causes checkpoints, and seals the records of quiet streams.
            self.sizes.segment_bytes = 64 << 10;
            self.sizes.wal_bytes = BUDGET_SEGMENTS_REPLICATED * self.sizes.segment_bytes;
            self.sizes.checkpoint_bytes = self.sizes.wal_bytes;
            self.sizes.chunk_age = Duration::from_secs(600);
            // An upload that hangs for five minutes would rightly fill so small a log.
            self.faults.retain(|fault| *fault != Fault::StoreFailure);
        }
    }

    /// Generates a random plan for a single replica.
    pub(super) fn random(rng: &mut StdRng) -> Self {
        let faults = Fault::SINGLE_REPLICA
            .into_iter()
            .filter(|_| rng.random())
            .collect();
        let segment_bytes = 4096 * rng.random_range(16..64);
        Self {
            replicas: 1,
            faults,
            steps: rng.random_range(4..13),
            pause_max: Duration::from_millis(rng.random_range(50..1_500)),
            records_per_step: rng.random_range(20..120),
            latency_max: Duration::from_millis(rng.random_range(0..4)),
            pods: rng.random_range(1..=PODS_MAX),
            is_exclusive: rng.random(),
            sizes: WriterSizes {
                segment_bytes,
                wal_bytes: segment_bytes * rng.random_range(16..64),
                checkpoint_bytes: rng.random_range(4_000..100_000),
                cache_bytes: rng.random_range(0..64 << 10),
                chunk_bytes: rng.random_range(500..10_000),
                // Only chunks that are sealed by age are small enough to be merged.
                chunk_age: Duration::from_millis(rng.random_range(100..1_500)),
                index: IndexLimits {
                    merge_chunks: rng.random_range(2..5),
                    page_chunks_max: rng.random_range(2..7),
                    unpaged_chunks_max: rng.random_range(0..12),
                },
            },
            scenario: Scenario::random(rng),
        }
    }
}
