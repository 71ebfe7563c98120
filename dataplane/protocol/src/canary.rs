//! [`Canary`]: deliberately planted bugs that verify that the test suites catch them.
//!
//! Each canary is one condition, placed next to the rule that it breaks. Canaries exist only in
//! builds with the `canary` feature, which only `make canaries` enables. The `PYRAMID_CANARY`
//! environment variable selects one by number.

use std::sync::LazyLock;

/// The value of `PYRAMID_CANARY`.
static PLANTED: LazyLock<Option<u8>> = LazyLock::new(|| {
    let number = std::env::var_os("PYRAMID_CANARY")?;
    let number = number.to_str().and_then(|number| number.parse().ok());
    Some(number.expect("PYRAMID_CANARY must be a number"))
});

/// A bug that can be planted. The discriminant is its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Canary {
    /// The log reports entries as flushed as soon as they are queued.
    AcknowledgesBeforeFlush = 1,
    /// Startup mistakes corruption for a torn tail and truncates acknowledged data.
    CutsDamagedData = 2,
    /// A snapshot is published and the log is purged before all records are in chunks.
    PurgesBeforeCommit = 3,
    /// State accepts a chunk although an earlier one is not committed.
    CommitsOutOfOrder = 4,
    /// State images omit the producers, which are needed for deduplication.
    ForgetsProducers = 5,
    /// A checkpoint does not wait until the log is flushed up to it.
    CheckpointsBeforeFlush = 6,
    /// A stored position is applied to whichever stream currently has the name.
    IgnoresStreamId = 7,
    /// An application without a position starts at the end, even if it requested all records.
    SkipsAtFirstPush = 8,
    /// A replica acknowledges entries that were meant for another node id or disk.
    AcknowledgesForOtherNode = 9,
    /// A leader deletes objects without confirming that it still leads.
    StaleLeaderDeletes = 10,
    /// A replica grants its vote before the vote is durable.
    VotesBeforeFlush = 11,
    /// Log time follows the leader's clock instead of the majority's.
    TrustsLeaderClock = 12,
    /// A fetched snapshot becomes a checkpoint before Raft has truncated a conflicting log.
    InstallsBeforeTruncation = 13,
    /// The checkpoints from before an installation still count as usable.
    InstallKeepsOldCheckpoints = 14,
    /// An installation replaces the applied state without waking the tasks that watch it.
    InstallWakesNoWatcher = 15,
    /// A replica refuses a leader that joined while it was away.
    RefusesUnknownLeader = 16,
    /// A learner counts towards a majority for keys, clocks and space.
    CountsLearners = 17,
    /// A learner becomes a voter although it is dead or behind.
    PromotesAnyLearner = 18,
    /// A new leader does not complete a joint consensus change.
    LeavesJointMembership = 19,
    /// The id of a removed replica is accepted for a new one.
    ReusesNodeId = 20,
    /// A Writer that started with one replica never passes a read barrier.
    StaysSingleAfterGrowth = 21,
    /// The feature level rises although a member has not announced support for it.
    RaisesLevelWithoutMember = 22,
    /// A fence is forgotten in a restart.
    ForgetsFence = 23,
    /// A key becomes active although the other replicas have other material under its id.
    ComparesKeysByName = 24,
    /// A new rule is applied below its feature level.
    AppliesRuleBelowLevel = 25,
    /// A snapshot is published before the archive has the entries that committed its chunks.
    PurgesBeforeArchive = 26,
    /// The chunks in an index page that cannot be read count as unreferenced.
    IgnoresUnreadablePage = 27,
    /// The sources of a merged chunk are deleted while a snapshot still refers to them.
    DeletesSourcesEarly = 28,
    /// A restarted replica serves before it has compared its log with the objects.
    ServesBeforeComparing = 29,
    /// The wait for the response to a challenge starts again at every read of `cluster.json`.
    RestartsChallengeTimer = 30,
    /// Trimmed chunks wait only for their readers, and not for the recovery window.
    DeletesWithinWindow = 31,
    /// An archive object counts although an earlier one is still being uploaded.
    ArchivesPastGap = 32,
    /// A split stores the positions of the new shards, but does not seal their parent.
    SplitsWithoutSeal = 33,
    /// A new shard starts at offset 0 instead of its parent's position.
    ShardStartsAtZero = 34,
    /// A new table of recent keys starts at offset 0 instead of the end of its stream.
    KeyTableStartsAtZero = 35,
    /// A condition ignores the keys of the appends in flight.
    IgnoresKeysInFlight = 36,
    /// The archive leaves out the cursor of an append whose records it omits.
    ArchivesWithoutCursor = 37,
}

impl Canary {
    /// Returns whether this bug is planted. Without the `canary` feature this is always false, and
    /// the compiler removes the bug.
    ///
    /// # Panics
    ///
    /// Panics if `PYRAMID_CANARY` is not a number.
    #[inline]
    #[must_use]
    pub fn is_planted(self) -> bool {
        cfg!(feature = "canary") && *PLANTED == Some(self as u8)
    }
}
