//! Whether the next entry may be proposed now: how many are on their way, and whether it fits in the
//! files that the log has.
//!
//! Raft cannot take back an entry, and all behind one that waits for a file wait as well, also what
//! would free space. So nothing is proposed that may have to wait for ever; and the next start finds
//! room for its vote, without which it could not even be read from.

use std::collections::VecDeque;

use pyramid_protocol::pb::stored::v1::command::Command;
use tokio::sync::watch;

use crate::log::wal;

/// Entries that may be proposed and not yet flushed here: one is being flushed, one is ready.
const UNFLUSHED_MAX: usize = 2;

/// What an entry does to the log, of which the last part is kept for those that free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Use {
    /// Appends, and new objects.
    Growing,
    /// These free the volume if the object store is on it, and never the log: a caller that trims again and
    /// again must leave room for what ships chunks.
    Trimming,
    /// Each of these needs others behind it before it frees anything.
    Sealing,
    Freeing,
    /// Without it there is no Writer.
    Founding,
}

impl Use {
    pub(crate) fn of(command: &Command) -> Self {
        match command {
            Command::Bootstrap(_) => Self::Founding,
            Command::Seal(_) => Self::Sealing,
            Command::DeleteStream(_)
            | Command::SetClosed(_)
            | Command::ChunkCommitted(_)
            | Command::SealAbandoned(_)
            | Command::StreamKeyStored(_)
            | Command::StreamObjectsDeleted(_)
            | Command::ChunksDeleted(_)
            | Command::UseKek(_)
            | Command::RewrapStreamKey(_)
            | Command::KeyObjectDeleted(_)
            | Command::SnapshotPublished(_)
            | Command::DeleteSubscription(_)
            | Command::SetFeatureLevel(_)
            | Command::SetIncarnation(_)
            | Command::SetTime(_) => Self::Freeing,
            Command::Trim(_) | Command::Retain(_) => Self::Trimming,
            Command::CreateStream(_)
            | Command::PutStream(_)
            | Command::InitProducer(_)
            | Command::PutSubscription(_) => Self::Growing,
        }
    }

    /// What it leaves of the part that is kept. Unit: sixteenths.
    fn leaves(self) -> u64 {
        match self {
            Self::Growing => 16,
            Self::Trimming => 15,
            Self::Sealing => 13,
            Self::Freeing => 4,
            Self::Founding => 0,
        }
    }
}

pub(super) struct Room {
    log: watch::Receiver<wal::Room>,
    /// Number and length of each entry that may not be flushed here yet, oldest first.
    on_their_way: VecDeque<(u64, u64)>,
}

/// Whether an entry fits.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Fits {
    Now,
    /// What is on its way must be flushed first, or another file is being made.
    Later,
    /// Not before somebody else makes room.
    Not,
}

impl Room {
    pub(super) fn new(log: watch::Receiver<wal::Room>) -> Self {
        Self { log, on_their_way: VecDeque::new() }
    }

    /// An entry of this number and length was proposed.
    pub(super) fn proposed(&mut self, number: u64, len_bytes: usize) {
        self.on_their_way.push_back((number, to_u64(len_bytes)));
    }

    /// All entries up to this number are flushed.
    pub(super) fn flushed(&mut self, upto: u64) {
        while self.on_their_way.pop_front_if(|(number, _)| *number <= upto).is_some() {}
    }

    /// Nothing is on its way any more, and numbers may begin anew.
    pub(super) fn reset(&mut self) {
        self.on_their_way.clear();
    }

    /// Whether there may be an entry that can be proposed now.
    pub(super) fn takes_any(&self) -> bool {
        self.on_their_way.len() < UNFLUSHED_MAX
    }

    /// Whether an entry of this length may be proposed now.
    pub(super) fn fits_append(&self, len_bytes: usize) -> Fits {
        self.fits(Use::Growing, len_bytes)
    }

    /// Whether this command may be proposed now.
    pub(super) fn fits_command(&self, command: &Command) -> Fits {
        let what = Use::of(command);
        if what == Use::Founding { Fits::Now } else { self.fits(what, command.encoded_len()) }
    }

    fn fits(&self, what: Use, len_bytes: usize) -> Fits {
        let log = *self.log.borrow();
        let leaves_bytes = log.kept_bytes / 16 * what.leaves();
        let bytes = if what == Use::Growing { log.append_bytes } else { log.bytes };
        let on_their_way: u64 = self.on_their_way.iter().map(|(_, len_bytes)| len_bytes).sum();
        if on_their_way + to_u64(len_bytes) + leaves_bytes <= bytes {
            Fits::Now
        } else if log.is_last && on_their_way == 0 {
            Fits::Not
        } else {
            Fits::Later
        }
    }

    /// Waits until there may be more.
    pub(super) async fn changed(&mut self) -> Result<(), watch::error::RecvError> {
        self.log.changed().await
    }
}

fn to_u64(len: usize) -> u64 {
    u64::try_from(len).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::stored::v1 as stored;

    use super::*;

    fn log(bytes: u64, is_last: bool) -> wal::Room {
        wal::Room { bytes, append_bytes: bytes, kept_bytes: 80, is_last }
    }

    #[test]
    fn an_append_waits_for_what_is_on_its_way_and_for_files_that_will_come() {
        let (files, seen) = watch::channel(log(180, true));
        let mut room = Room::new(seen);
        let fits = |room: &Room, len: [usize; 2]| len.map(|len| room.fits_append(len));
        assert_eq!(fits(&room, [100, 101]), [Fits::Now, Fits::Not]);
        room.proposed(7, 60);
        assert_eq!(fits(&room, [40, 41]), [Fits::Now, Fits::Later]);
        room.proposed(8, 10);
        assert!(!room.takes_any());
        assert_eq!(fits(&room, [30, 31]), [Fits::Now, Fits::Later]);
        room.flushed(7);
        assert_eq!(fits(&room, [90, 91]), [Fits::Now, Fits::Later]);
        room.flushed(8);
        files.send_replace(log(120, false));
        assert_eq!(fits(&room, [40, 41]), [Fits::Now, Fits::Later]);
        files.send_replace(log(120, true));
        assert_eq!(fits(&room, [40, 41]), [Fits::Now, Fits::Not]);
    }

    #[test]
    fn what_frees_space_goes_on_longest_and_leaves_room_for_a_start() {
        let (files, seen) = watch::channel(log(0, true));
        let room = Room::new(seen);
        let commands = [
            Command::InitProducer(stored::InitProducer::default()),
            Command::Trim(stored::Trim::default()),
            Command::Seal(stored::Seal::default()),
            Command::ChunkCommitted(stored::ChunkCommitted::default()),
            Command::Bootstrap(stored::Bootstrap::default()),
        ];
        let leaves = commands.map(|command| {
            let least = (0..=100).find(|bytes| {
                files.send_replace(log(*bytes, true));
                room.fits_command(&command) == Fits::Now
            });
            least.unwrap().saturating_sub(command.encoded_len() as u64)
        });
        assert_eq!(leaves, [80, 75, 65, 20, 0]);
    }

    #[test]
    fn appends_leave_a_spare_file_to_all_others() {
        let (_files, seen) = watch::channel(wal::Room { append_bytes: 90, ..log(200, true) });
        let room = Room::new(seen);
        assert_eq!([10, 11].map(|len| room.fits_append(len)), [Fits::Now, Fits::Not]);
        assert_eq!(room.fits_command(&Command::Trim(stored::Trim::default())), Fits::Now);
    }
}
