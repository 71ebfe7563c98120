//! Limits the unflushed entries, and keeps proposals within the free space of the log and
//! the feature level of the cluster.
//!
//! The queue fills while entries are unflushed, and the next entry drains it. This is the group
//! commit; it uses no timer.

use std::collections::{BTreeSet, VecDeque};

use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::stored::required_level;
use pyramid_state::Tenant;
use pyramid_wal::AvailableSpace;

/// The maximum number of unflushed entries with appends: one being flushed and one ready.
const UNFLUSHED_APPENDS_MAX: usize = 2;

/// An entry up to this size is small: its cost is that of a round of Raft, not that of its bytes.
pub(super) const SMALL_ENTRY_BYTES: usize = 64 << 10;

/// Small appends no longer pass while their unflushed entries count for this many bytes.
const UNFLUSHED_SMALL_BYTES_MAX: u64 = 256 << 10;

/// Commands wait while the unflushed ones count for this many bytes, which is about 250 small ones.
/// They thus delay an append no more than one full entry does.
const UNFLUSHED_COMMAND_BYTES_MAX: u64 = 1 << 20;

/// The bytes that an unflushed command or small entry counts for in addition to its length, because it
/// may get a block of the log to itself.
pub(super) const PADDING_BYTES: u64 = 4096;

/// The kinds of entries. Each has its own limit, so that none holds up another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lane {
    Appends,
    /// Small appends that pass the others, while those have to wait.
    SmallAppends,
    Commands,
}

/// The effect of an entry on log space, which determines how much of the reserve it may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryClass {
    /// The entry adds data: an append, or a new stream, producer or subscription.
    AddsData,
    /// The entry frees space in an object store on the same volume, but never in the log. Repeated
    /// trims must leave space for the entries that ship chunks.
    Trim,
    /// The entry frees space only after further entries have been written.
    Seal,
    FreesSpace,
    /// The entry bootstraps the cluster and must always be accepted.
    Bootstrap,
}

/// Returns the class of a command, and the lowest feature level at which it may be proposed. A
/// replica stops at a command that it does not know, so an earlier proposal would stop the followers
/// that are not upgraded yet, and make a rollback impossible.
///
/// Never add a command to a level that has been released. Give it an arm with the next level, and
/// raise [`pyramid_state::entry::FEATURE_LEVEL_MAX`] to that level. A command that sets a new field
/// needs such an arm too, whose level depends on that field.
pub(crate) fn class_and_level(command: &Command) -> (EntryClass, u32) {
    match command {
        Command::Bootstrap(_) => (EntryClass::Bootstrap, 1),
        Command::Seal(_) => (EntryClass::Seal, 1),
        Command::ChunkCommitted(it) => (
            EntryClass::FreesSpace,
            required_level(it.chunk.as_slice(), &[]),
        ),
        Command::ChunksReplaced(it) => (
            EntryClass::Trim,
            required_level(&it.chunks, it.page.as_slice()),
        ),
        Command::DeleteStream(_)
        | Command::SetClosed(_)
        | Command::StreamKeyStored(_)
        | Command::StreamObjectsDeleted(_)
        | Command::GarbageDeleted(_)
        | Command::UseKek(_)
        | Command::RotateStreamKey(_)
        | Command::KeyObjectDeleted(_)
        | Command::SnapshotPublished(_)
        | Command::EndRecoveryWindow(_)
        | Command::DiscardEpoch(_)
        | Command::SetWindowBase(_)
        | Command::DeleteSubscription(_)
        | Command::SetFeatureLevel(_)
        | Command::SetIncarnation(_)
        | Command::StartEpoch(_)
        | Command::SetDrained(_)
        | Command::SetWalBudgets(_)
        | Command::SetTime(_) => (EntryClass::FreesSpace, 1),
        Command::Trim(_)
        | Command::Retain(_)
        | Command::PageTrimmed(_)
        | Command::LossesChecked(_)
        | Command::AcceptLoss(_)
        | Command::StartErasurePass(_)
        | Command::ErasureScanned(_)
        | Command::ErasureCompleted(_)
        | Command::DropErasureRules(_)
        | Command::RemoveProducers(_)
        | Command::SweepAdvanced(_) => (EntryClass::Trim, 1),
        Command::CreateStream(_)
        | Command::PutStream(_)
        | Command::InitProducer(_)
        | Command::ChangeCursors(_)
        | Command::Erase(_)
        | Command::RememberPositions(_)
        | Command::StorePosition(_)
        | Command::Replay(_)
        | Command::PutSubscription(_) => (EntryClass::AddsData, 1),
    }
}

impl EntryClass {
    /// Returns how many sixteenths of the reserve an entry of this class must leave unused.
    fn reserved_sixteenths(self) -> u64 {
        match self {
            Self::AddsData => 16,
            Self::Trim => 15,
            Self::Seal => 13,
            Self::FreesSpace => 4,
            Self::Bootstrap => 0,
        }
    }
}

/// Decides whether the next entry may be proposed, based on the unflushed entries and the free
/// space in the log's existing files.
///
/// Raft cannot withdraw an entry, and one that waits for a file blocks all later ones, including
/// those that would free space. The appender therefore never proposes an entry that might wait
/// forever. It also leaves space for the vote of the next startup, without which the replica could
/// not even serve reads.
#[derive(Default)]
pub(super) struct ProposalGate {
    /// The entries that may be unflushed, oldest first.
    unflushed: VecDeque<UnflushedEntry>,
    unflushed_bytes: u64,
}

struct UnflushedEntry {
    lane: Lane,
    number: u64,
    bytes: u64,
    tenants: BTreeSet<Tenant>,
}

/// Whether work fits in the log.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CapacityCheck {
    Fits,
    /// The work may fit after a flush, or once the next segment has been created.
    FitsLater,
    /// The work does not fit until space is freed.
    LogFull,
}

impl ProposalGate {
    /// Records that an entry was proposed, with appends of these tenants.
    pub(super) fn record(&mut self, lane: Lane, number: u64, len: u64, tenants: BTreeSet<Tenant>) {
        let bytes = len + u64::from(lane != Lane::Appends) * PADDING_BYTES;
        self.unflushed_bytes += bytes;
        self.unflushed.push_back(UnflushedEntry {
            lane,
            number,
            bytes,
            tenants,
        });
    }

    /// Records that all entries up to number `upto` are flushed.
    pub(super) fn flushed(&mut self, upto: u64) {
        while let Some(entry) = self.unflushed.pop_front_if(|it| it.number <= upto) {
            self.unflushed_bytes -= entry.bytes;
        }
    }

    /// Returns the number and the bytes of a lane's unflushed entries.
    fn load(&self, lane: Lane) -> (usize, u64) {
        let entries = self.unflushed.iter().filter(|it| it.lane == lane);
        entries.fold((0, 0), |(count, bytes), it| (count + 1, bytes + it.bytes))
    }

    /// Returns the lane that is open for appends. A shared log takes only one large entry, so that a
    /// small append waits for at most one large block.
    ///
    /// No entry is built while a small one is in flight and unflushed. It would be synced no sooner,
    /// and the appends that arrive until then would miss that sync.
    pub(super) fn append_lane(&self, is_shared: bool, is_in_flight: bool) -> Option<Lane> {
        let (count, bytes) = self.load(Lane::Appends);
        if count > 0 && is_shared {
            let has_space = self.load(Lane::SmallAppends).1 < UNFLUSHED_SMALL_BYTES_MAX;
            return has_space.then_some(Lane::SmallAppends);
        }
        let is_collecting = count > 0 && is_in_flight && bytes <= SMALL_ENTRY_BYTES as u64;
        (count < UNFLUSHED_APPENDS_MAX && !is_collecting).then_some(Lane::Appends)
    }

    /// Returns the tenants that are in two unflushed entries. They get no further small one.
    pub(super) fn busy_tenants(&self) -> BTreeSet<Tenant> {
        let mut seen = BTreeSet::new();
        let tenants = self.unflushed.iter().flat_map(|it| &it.tenants);
        tenants.filter(|it| !seen.insert(*it)).cloned().collect()
    }

    pub(super) fn takes_commands(&self) -> bool {
        self.load(Lane::Commands).1 < UNFLUSHED_COMMAND_BYTES_MAX
    }

    pub(super) fn fits(&self, class: EntryClass, len: usize, log: AvailableSpace) -> CapacityCheck {
        let reserved_bytes = log.reserve_bytes / 16 * class.reserved_sixteenths();
        let bytes = if class == EntryClass::AddsData {
            log.append_bytes
        } else {
            log.bytes
        };
        let needed_bytes = self.unflushed_bytes + len as u64 + reserved_bytes;
        if needed_bytes <= bytes || class == EntryClass::Bootstrap {
            CapacityCheck::Fits
        } else if log.is_exhausted && self.unflushed_bytes == 0 {
            CapacityCheck::LogFull
        } else {
            CapacityCheck::FitsLater
        }
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::stored::v1 as stored;

    use super::CapacityCheck::{Fits, FitsLater, LogFull};
    use super::*;

    fn log(bytes: u64, is_exhausted: bool) -> AvailableSpace {
        AvailableSpace {
            bytes,
            append_bytes: bytes,
            reserve_bytes: 80,
            is_exhausted,
        }
    }

    /// Checks appends of `len` bytes, and of one more.
    fn edge(gate: &ProposalGate, len: usize, log: AvailableSpace) -> [CapacityCheck; 2] {
        [len, len + 1].map(|len| gate.fits(EntryClass::AddsData, len, log))
    }

    fn fits_command(gate: &ProposalGate, command: &Command, log: AvailableSpace) -> CapacityCheck {
        gate.fits(class_and_level(command).0, command.encoded_len(), log)
    }

    #[test]
    fn second_entry_follows_only_a_large_or_committed_one() {
        for (extra_bytes, is_in_flight, expected) in [
            (0, true, None),
            (1, true, Some(Lane::Appends)),
            (0, false, Some(Lane::Appends)),
        ] {
            let mut gate = ProposalGate::default();
            gate.record(
                Lane::Appends,
                1,
                SMALL_ENTRY_BYTES as u64 + extra_bytes,
                BTreeSet::new(),
            );
            assert_eq!(gate.append_lane(false, is_in_flight), expected);
            gate.record(Lane::Appends, 2, 1, BTreeSet::new());
            assert_eq!(gate.append_lane(false, is_in_flight), None);
        }
    }

    #[test]
    fn append_waits_for_flushes_and_pending_segments() {
        let mut gate = ProposalGate::default();
        assert_eq!(edge(&gate, 100, log(180, true)), [Fits, LogFull]);
        gate.record(Lane::Appends, 7, 60, BTreeSet::new());
        assert_eq!(edge(&gate, 40, log(180, true)), [Fits, FitsLater]);
        gate.record(Lane::Appends, 8, 10, BTreeSet::new());
        assert_eq!(gate.append_lane(false, true), None);
        assert!(gate.takes_commands());
        assert_eq!(edge(&gate, 30, log(180, true)), [Fits, FitsLater]);
        gate.flushed(7);
        assert_eq!(edge(&gate, 90, log(180, true)), [Fits, FitsLater]);
        gate.flushed(8);
        assert_eq!(edge(&gate, 40, log(120, false)), [Fits, FitsLater]);
        assert_eq!(edge(&gate, 40, log(120, true)), [Fits, LogFull]);
    }

    #[test]
    fn unflushed_commands_are_limited_by_bytes_and_hold_up_no_append() {
        let mut gate = ProposalGate::default();
        (1..256).for_each(|number| gate.record(Lane::Commands, number, 0, BTreeSet::new()));
        assert!(gate.takes_commands());
        gate.record(Lane::Commands, 256, 0, BTreeSet::new());
        assert!(!gate.takes_commands());
        assert_eq!(gate.append_lane(false, true), Some(Lane::Appends));
        let log = log(UNFLUSHED_COMMAND_BYTES_MAX + 180, true);
        assert_eq!(edge(&gate, 100, log), [Fits, FitsLater]);
        gate.flushed(256);
        gate.record(Lane::Commands, 257, (1 << 20) - 4097, BTreeSet::new());
        assert!(gate.takes_commands());
        gate.flushed(u64::MAX);
        gate.record(Lane::Commands, 1, (1 << 20) - 4096, BTreeSet::new());
        assert!(!gate.takes_commands());
    }

    #[test]
    fn shared_log_takes_one_large_entry_and_small_ones_beside_it() {
        let mut gate = ProposalGate::default();
        gate.record(Lane::Appends, 1, 1 << 20, BTreeSet::new());
        for number in 2..=65 {
            assert_eq!(gate.append_lane(true, true), Some(Lane::SmallAppends));
            gate.record(Lane::SmallAppends, number, 0, BTreeSet::new());
        }
        assert_eq!(gate.append_lane(true, true), None);
        assert!(gate.takes_commands());
        gate.flushed(1);
        assert_eq!(gate.append_lane(true, true), Some(Lane::Appends));
    }

    #[test]
    fn entries_that_free_space_use_most_of_the_reserve() {
        let gate = ProposalGate::default();
        let commands = [
            Command::InitProducer(stored::InitProducer::default()),
            Command::Trim(stored::Trim::default()),
            Command::Seal(stored::Seal::default()),
            Command::ChunkCommitted(stored::ChunkCommitted::default()),
            Command::Bootstrap(stored::Bootstrap::default()),
        ];
        let reserve_left = commands.map(|command| {
            let least =
                (0..=100).find(|bytes| fits_command(&gate, &command, log(*bytes, true)) == Fits);
            least.unwrap().saturating_sub(command.encoded_len() as u64)
        });
        assert_eq!(reserve_left, [80, 75, 65, 20, 0]);
    }

    #[test]
    fn references_with_long_suffixes_need_level_2() {
        for (long_suffix, level) in [(false, 1), (true, 2)] {
            let chunk = stored::ChunkRef {
                long_suffix,
                ..Default::default()
            };
            let page = stored::PageRef {
                long_suffix,
                ..Default::default()
            };
            let commands = [
                Command::ChunkCommitted(stored::ChunkCommitted {
                    chunk: Some(chunk.clone()),
                    ..Default::default()
                }),
                Command::ChunksReplaced(stored::ChunksReplaced {
                    chunks: vec![stored::ChunkRef::default(), chunk],
                    ..Default::default()
                }),
                Command::ChunksReplaced(stored::ChunksReplaced {
                    page: Some(page),
                    ..Default::default()
                }),
            ];
            assert_eq!(commands.map(|it| class_and_level(&it).1), [level; 3]);
        }
    }

    #[test]
    fn appends_leave_a_spare_for_commands() {
        let log = AvailableSpace {
            append_bytes: 90,
            ..log(200, true)
        };
        let gate = ProposalGate::default();
        assert_eq!(edge(&gate, 10, log), [Fits, LogFull]);
        let trim = Command::Trim(stored::Trim::default());
        assert_eq!(fits_command(&gate, &trim, log), Fits);
    }
}
