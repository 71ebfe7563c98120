//! Limits the unflushed entries, and keeps proposals within the free space of the log.
//!
//! The queue fills while entries are unflushed, and the next entry drains it. This is the group
//! commit; it uses no timer.

use std::collections::VecDeque;

use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_wal::AvailableSpace;

/// The maximum number of unflushed entries with appends: one being flushed and one ready.
pub(super) const UNFLUSHED_APPENDS_MAX: usize = 2;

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

impl EntryClass {
    pub(crate) fn of(command: &Command) -> Self {
        match command {
            Command::Bootstrap(_) => Self::Bootstrap,
            Command::Seal(_) => Self::Seal,
            Command::DeleteStream(_)
            | Command::SetClosed(_)
            | Command::ChunkCommitted(_)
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
            | Command::SetTime(_) => Self::FreesSpace,
            Command::Trim(_)
            | Command::Retain(_)
            | Command::PageTrimmed(_)
            | Command::ChunksReplaced(_)
            | Command::LossesChecked(_)
            | Command::AcceptLoss(_)
            | Command::RemoveProducers(_)
            | Command::SweepAdvanced(_) => Self::Trim,
            Command::CreateStream(_)
            | Command::PutStream(_)
            | Command::InitProducer(_)
            | Command::ChangeCursors(_)
            | Command::RememberPositions(_)
            | Command::PutSubscription(_) => Self::AddsData,
        }
    }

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
    appends: UnflushedEntries,
    small_appends: UnflushedEntries,
    commands: UnflushedEntries,
}

/// The entries of one kind that may be unflushed.
#[derive(Default)]
struct UnflushedEntries {
    /// The number and the bytes of each entry, oldest first.
    entries: VecDeque<(u64, u64)>,
    /// The bytes of all entries.
    bytes: u64,
}

impl UnflushedEntries {
    fn push(&mut self, number: u64, bytes: u64) {
        self.entries.push_back((number, bytes));
        self.bytes += bytes;
    }

    fn remove_upto(&mut self, upto: u64) {
        while let Some((_, bytes)) = self.entries.pop_front_if(|(number, _)| *number <= upto) {
            self.bytes -= bytes;
        }
    }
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
    /// Records that an entry was proposed.
    pub(super) fn record(&mut self, lane: Lane, number: u64, len_bytes: usize) {
        let bytes = len_bytes as u64;
        match lane {
            Lane::Appends => self.appends.push(number, bytes),
            Lane::SmallAppends => self.small_appends.push(number, bytes + PADDING_BYTES),
            Lane::Commands => self.commands.push(number, bytes + PADDING_BYTES),
        }
    }

    /// Records that all entries up to number `upto` are flushed.
    pub(super) fn flushed(&mut self, upto: u64) {
        self.appends.remove_upto(upto);
        self.small_appends.remove_upto(upto);
        self.commands.remove_upto(upto);
    }

    /// Returns the lane that is open for appends. A shared log takes only one large entry, so that a
    /// small append waits for at most one large block.
    pub(super) fn append_lane(&self, is_shared: bool) -> Option<Lane> {
        let entries_max = if is_shared { 1 } else { UNFLUSHED_APPENDS_MAX };
        if self.appends.entries.len() < entries_max {
            return Some(Lane::Appends);
        }
        let has_small_space = self.small_appends.bytes < UNFLUSHED_SMALL_BYTES_MAX;
        (is_shared && has_small_space).then_some(Lane::SmallAppends)
    }

    pub(super) fn takes_commands(&self) -> bool {
        self.commands.bytes < UNFLUSHED_COMMAND_BYTES_MAX
    }

    pub(super) fn fits_append(&self, len_bytes: usize, log: AvailableSpace) -> CapacityCheck {
        self.fits(EntryClass::AddsData, len_bytes, log)
    }

    pub(super) fn fits_command(&self, command: &Command, log: AvailableSpace) -> CapacityCheck {
        let class = EntryClass::of(command);
        if class == EntryClass::Bootstrap {
            CapacityCheck::Fits
        } else {
            self.fits(class, command.encoded_len(), log)
        }
    }

    fn fits(&self, class: EntryClass, len_bytes: usize, log: AvailableSpace) -> CapacityCheck {
        let reserved_bytes = log.reserve_bytes / 16 * class.reserved_sixteenths();
        let bytes = if class == EntryClass::AddsData {
            log.append_bytes
        } else {
            log.bytes
        };
        let unflushed = self.appends.bytes + self.small_appends.bytes + self.commands.bytes;
        if unflushed + len_bytes as u64 + reserved_bytes <= bytes {
            CapacityCheck::Fits
        } else if log.is_exhausted && unflushed == 0 {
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
        [len, len + 1].map(|len| gate.fits_append(len, log))
    }

    #[test]
    fn append_waits_for_flushes_and_pending_segments() {
        let mut gate = ProposalGate::default();
        assert_eq!(edge(&gate, 100, log(180, true)), [Fits, LogFull]);
        gate.record(Lane::Appends, 7, 60);
        assert_eq!(edge(&gate, 40, log(180, true)), [Fits, FitsLater]);
        gate.record(Lane::Appends, 8, 10);
        assert_eq!(gate.append_lane(false), None);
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
        (1..256).for_each(|number| gate.record(Lane::Commands, number, 0));
        assert!(gate.takes_commands());
        gate.record(Lane::Commands, 256, 0);
        assert!(!gate.takes_commands());
        assert_eq!(gate.append_lane(false), Some(Lane::Appends));
        let log = log(UNFLUSHED_COMMAND_BYTES_MAX + 180, true);
        assert_eq!(edge(&gate, 100, log), [Fits, FitsLater]);
        gate.flushed(256);
        gate.record(Lane::Commands, 257, (1 << 20) - 4097);
        assert!(gate.takes_commands());
        gate.flushed(u64::MAX);
        gate.record(Lane::Commands, 1, (1 << 20) - 4096);
        assert!(!gate.takes_commands());
    }

    #[test]
    fn shared_log_takes_one_large_entry_and_small_ones_beside_it() {
        let mut gate = ProposalGate::default();
        gate.record(Lane::Appends, 1, 1 << 20);
        for number in 2..=65 {
            assert_eq!(gate.append_lane(true), Some(Lane::SmallAppends));
            gate.record(Lane::SmallAppends, number, 0);
        }
        assert_eq!(gate.append_lane(true), None);
        assert!(gate.takes_commands());
        gate.flushed(1);
        assert_eq!(gate.append_lane(true), Some(Lane::Appends));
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
                (0..=100).find(|bytes| gate.fits_command(&command, log(*bytes, true)) == Fits);
            least.unwrap().saturating_sub(command.encoded_len() as u64)
        });
        assert_eq!(reserve_left, [80, 75, 65, 20, 0]);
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
        assert_eq!(gate.fits_command(&trim, log), Fits);
    }
}
