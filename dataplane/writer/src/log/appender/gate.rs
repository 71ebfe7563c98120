//! Limits the unflushed entries, and keeps proposals within the free space of the log.

use std::collections::{BTreeSet, VecDeque};

use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_state::{Ledger, Tenant};
use pyramid_wal as wal;
use tokio::sync::watch;

/// The maximum number of unflushed entries with appends: one being flushed and one ready.
pub(super) const UNFLUSHED_APPENDS_MAX: usize = 2;

/// The size of an entry with which small appends pass the appends that wait.
pub(super) const SMALL_ENTRY_BYTES: usize = 64 << 10;

/// Small appends no longer pass while their unflushed entries count for this many bytes.
const UNFLUSHED_SMALL_BYTES_MAX: u64 = 256 << 10;

/// Commands wait while the unflushed ones count for this many bytes, which is about 250 small ones.
/// They thus delay an append no more than one full entry does.
const UNFLUSHED_COMMAND_BYTES_MAX: u64 = 1 << 20;

/// The bytes that an unflushed command or small entry counts for in addition to its length, because it
/// may get a block of the log to itself.
pub(super) const PADDING_BYTES: u64 = 4096;

/// The kinds of work that the log can take now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Capacity {
    pub(super) appends: bool,
    /// Whether small appends may pass the others, if those have to wait.
    pub(super) small_appends: bool,
    pub(super) commands: bool,
}

impl Capacity {
    /// With this capacity no work waits, so nothing needs to pass.
    pub(super) const ALL: Self = Self {
        appends: true,
        small_appends: false,
        commands: true,
    };
    pub(super) const NONE: Self = Self {
        appends: false,
        small_appends: false,
        commands: false,
    };

    pub(super) fn takes_appends(self) -> bool {
        self.appends || self.small_appends
    }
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
pub(super) struct ProposalGate {
    pub(super) log: watch::Receiver<wal::AvailableSpace>,
    appends: UnflushedEntries,
    small_appends: UnflushedEntries,
    commands: UnflushedEntries,
    /// The number of unflushed entries in which each tenant has appends.
    pub(super) tenants: Ledger,
    /// The entry numbers for `tenants`, oldest first.
    tenant_entries: VecDeque<(u64, Tenant)>,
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
    /// The work may fit in the next entry, after a flush, or once the next segment has been created.
    FitsLater,
    /// The work does not fit until space is freed.
    LogFull,
}

impl ProposalGate {
    pub(super) fn new(log: watch::Receiver<wal::AvailableSpace>) -> Self {
        Self {
            log,
            appends: UnflushedEntries::default(),
            small_appends: UnflushedEntries::default(),
            commands: UnflushedEntries::default(),
            tenants: Ledger::default(),
            tenant_entries: VecDeque::new(),
        }
    }

    /// Records that an entry with appends of `tenants` was proposed within `capacity`.
    pub(super) fn record_appends<'a>(
        &mut self,
        number: u64,
        len_bytes: usize,
        capacity: Capacity,
        tenants: impl Iterator<Item = &'a Tenant>,
    ) {
        if capacity.small_appends && len_bytes <= SMALL_ENTRY_BYTES {
            self.small_appends
                .push(number, len_bytes as u64 + PADDING_BYTES);
        } else {
            self.appends.push(number, len_bytes as u64);
        }
        for tenant in tenants.collect::<BTreeSet<_>>() {
            self.tenants.add(tenant, 1);
            self.tenant_entries.push_back((number, tenant.clone()));
        }
    }

    /// Records that an entry with a command was proposed.
    pub(super) fn record_command(&mut self, number: u64, len_bytes: usize) {
        self.commands.push(number, len_bytes as u64 + PADDING_BYTES);
    }

    /// Records that all entries up to number `upto` are flushed.
    pub(super) fn flushed(&mut self, upto: u64) {
        self.appends.remove_upto(upto);
        self.small_appends.remove_upto(upto);
        self.commands.remove_upto(upto);
        while let Some((_, tenant)) = self.tenant_entries.pop_front_if(|(at, _)| *at <= upto) {
            self.tenants.remove(&tenant, 1);
        }
    }

    /// Forgets all unflushed entries, because entry numbers may restart.
    pub(super) fn reset(&mut self) {
        self.flushed(u64::MAX);
    }

    /// Returns of which kinds another entry may be in flight. `is_shared` tells whether several tenants
    /// append.
    pub(super) fn capacity(&self, is_shared: bool) -> Capacity {
        let entries_max = if is_shared { 1 } else { UNFLUSHED_APPENDS_MAX };
        let appends = self.appends.entries.len() < entries_max;
        let has_small_space = self.small_appends.bytes < UNFLUSHED_SMALL_BYTES_MAX;
        Capacity {
            appends,
            small_appends: is_shared && !appends && has_small_space,
            commands: self.commands.bytes < UNFLUSHED_COMMAND_BYTES_MAX,
        }
    }

    pub(super) fn fits_append(&self, len_bytes: usize) -> CapacityCheck {
        self.fits(EntryClass::AddsData, len_bytes)
    }

    pub(super) fn fits_command(&self, command: &Command) -> CapacityCheck {
        let class = EntryClass::of(command);
        if class == EntryClass::Bootstrap {
            CapacityCheck::Fits
        } else {
            self.fits(class, command.encoded_len())
        }
    }

    fn fits(&self, class: EntryClass, len_bytes: usize) -> CapacityCheck {
        let log = *self.log.borrow();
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
    use std::iter;

    use pyramid_protocol::pb::stored::v1 as stored;

    use super::*;

    fn log(bytes: u64, is_exhausted: bool) -> wal::AvailableSpace {
        wal::AvailableSpace {
            bytes,
            append_bytes: bytes,
            reserve_bytes: 80,
            is_exhausted,
        }
    }

    #[test]
    fn append_waits_for_flushes_and_pending_segments() {
        let (files, receiver) = watch::channel(log(180, true));
        let mut gate = ProposalGate::new(receiver);
        let fits = |gate: &ProposalGate, len: [usize; 2]| len.map(|len| gate.fits_append(len));
        assert_eq!(
            fits(&gate, [100, 101]),
            [CapacityCheck::Fits, CapacityCheck::LogFull]
        );
        gate.record_appends(7, 60, Capacity::ALL, iter::empty());
        assert_eq!(
            fits(&gate, [40, 41]),
            [CapacityCheck::Fits, CapacityCheck::FitsLater]
        );
        gate.record_appends(8, 10, Capacity::ALL, iter::empty());
        assert_eq!(
            gate.capacity(false),
            Capacity {
                appends: false,
                ..Capacity::ALL
            }
        );
        assert_eq!(
            fits(&gate, [30, 31]),
            [CapacityCheck::Fits, CapacityCheck::FitsLater]
        );
        gate.flushed(7);
        assert_eq!(
            fits(&gate, [90, 91]),
            [CapacityCheck::Fits, CapacityCheck::FitsLater]
        );
        gate.flushed(8);
        files.send_replace(log(120, false));
        assert_eq!(
            fits(&gate, [40, 41]),
            [CapacityCheck::Fits, CapacityCheck::FitsLater]
        );
        files.send_replace(log(120, true));
        assert_eq!(
            fits(&gate, [40, 41]),
            [CapacityCheck::Fits, CapacityCheck::LogFull]
        );
    }

    #[test]
    fn unflushed_commands_are_limited_by_bytes_and_hold_up_no_append() {
        let (_files, receiver) = watch::channel(log(UNFLUSHED_COMMAND_BYTES_MAX + 180, true));
        let mut gate = ProposalGate::new(receiver);
        (1..256).for_each(|number| gate.record_command(number, 0));
        assert_eq!(gate.capacity(false), Capacity::ALL);
        gate.record_command(256, 0);
        assert_eq!(
            gate.capacity(false),
            Capacity {
                commands: false,
                ..Capacity::ALL
            }
        );
        let fits = [100, 101].map(|len| gate.fits_append(len));
        assert_eq!(fits, [CapacityCheck::Fits, CapacityCheck::FitsLater]);
        gate.flushed(256);
        gate.record_command(257, (1 << 20) - 4097);
        assert_eq!(gate.capacity(false), Capacity::ALL);
        gate.reset();
        gate.record_command(1, (1 << 20) - 4096);
        assert!(!gate.capacity(false).commands);
    }

    #[test]
    fn shared_log_takes_one_large_entry_and_small_ones_beside_it() {
        let (_files, receiver) = watch::channel(log(0, true));
        let mut gate = ProposalGate::new(receiver);
        let tenant = Tenant::named("a");
        let mut record = |number, len_bytes| {
            gate.record_appends(
                number,
                len_bytes,
                gate.capacity(true),
                [&tenant; 2].into_iter(),
            );
            gate.capacity(true)
        };
        let only_small = Capacity {
            appends: false,
            small_appends: true,
            commands: true,
        };
        assert_eq!(record(1, 1 << 20), only_small);
        assert!((2..65).all(|number| record(number, 0) == only_small));
        assert!(!record(65, 0).takes_appends());
        gate.flushed(1);
        assert_eq!(
            (gate.capacity(true), gate.tenants.get(&tenant)),
            (Capacity::ALL, 64)
        );
    }

    #[test]
    fn entries_that_free_space_use_most_of_the_reserve() {
        let (files, receiver) = watch::channel(log(0, true));
        let gate = ProposalGate::new(receiver);
        let commands = [
            Command::InitProducer(stored::InitProducer::default()),
            Command::Trim(stored::Trim::default()),
            Command::Seal(stored::Seal::default()),
            Command::ChunkCommitted(stored::ChunkCommitted::default()),
            Command::Bootstrap(stored::Bootstrap::default()),
        ];
        let reserve_left = commands.map(|command| {
            let least = (0..=100).find(|bytes| {
                files.send_replace(log(*bytes, true));
                gate.fits_command(&command) == CapacityCheck::Fits
            });
            least.unwrap().saturating_sub(command.encoded_len() as u64)
        });
        assert_eq!(reserve_left, [80, 75, 65, 20, 0]);
    }

    #[test]
    fn appends_leave_a_spare_for_commands() {
        let (_files, receiver) = watch::channel(wal::AvailableSpace {
            append_bytes: 90,
            ..log(200, true)
        });
        let gate = ProposalGate::new(receiver);
        assert_eq!(
            [10, 11].map(|len| gate.fits_append(len)),
            [CapacityCheck::Fits, CapacityCheck::LogFull]
        );
        assert_eq!(
            gate.fits_command(&Command::Trim(stored::Trim::default())),
            CapacityCheck::Fits
        );
    }
}
