//! [`LogId`]: the place of an entry in the Raft log.

use std::fmt;

/// The id of a Raft log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogId {
    /// The term of the leader that created the entry.
    pub term: u64,
    /// The position in the log. On disk, `u64::MAX` means "none", so it is never a valid index.
    pub index: u64,
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.term, self.index)
    }
}
