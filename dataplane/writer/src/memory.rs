//! How much memory this process may take, and which part counts what of it.
//!
//! [`MemoryShares`] divides the limit once, at the start. Each share has one owner that keeps to it:
//!
//! | share | what it bounds | counted by |
//! | --- | --- | --- |
//! | calls | connections, sessions, requests that arrive or wait for earlier ones | [`ClientMemory`] |
//! | reads | open calls of `Read` and `Watch`, chunks that the Writer reads for them | [`ClientMemory`] |
//! | answers | answers that clients have not taken | [`ClientMemory`] |
//! | in flight | appends without an answer | [`Admission`](crate::log::admission::Admission) |
//! | cache | payloads kept for readers | the write-ahead log |
//! | live index | places of live records | the shipper, which slows appends down |
//! | uploads | chunks that are built and uploaded | the shipper, by their size |
//! | State | streams, chunks and producers | nothing refuses more; a metric and an alert show it |
//!
//! The rest is for the program itself and for what an allocator keeps.

mod client;
mod limit;

use std::sync::Arc;

pub use self::client::{Account, ClientMemory, HeldMemory, MemoryExhausted, Share};
pub(crate) use self::limit::memory_limit;

/// The smallest limit that a Writer works with. Its shares then have room for a chunk of 8 MiB, and for
/// some of the largest messages. Unit: bytes.
pub const MEMORY_BYTES_MIN: u64 = 192 << 20;

/// Memory of a Writer without any record: program, threads, Raft, blocks of the log. Unit: bytes.
const BASE_BYTES: u64 = 64 << 20;

/// The live cache at most, whatever the limit is: what is older is read from the log. Unit: bytes.
const CACHE_BYTES_MAX: u64 = 512 << 20;

/// Appends without an answer at most, whatever the limit is. Unit: bytes.
const IN_FLIGHT_BYTES_MAX: u64 = 256 << 20;

/// How the memory limit of a Writer is divided. Unit of all fields: bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryShares {
    /// Connections, sessions, and requests that are not processed yet.
    pub calls: u64,
    /// Open calls of `Read` and `Watch`, and chunks that the Writer reads for them.
    pub reads: u64,
    /// Answers that clients have not taken.
    pub answers: u64,
    /// Appends without an answer.
    pub in_flight: u64,
    /// Payloads kept for readers.
    pub cache: u64,
    /// Places of live records.
    pub live_index: u64,
    /// Chunks that are built and uploaded.
    pub uploads: u64,
    /// Streams, chunks and producers.
    pub state: u64,
}

impl MemoryShares {
    /// Divides a limit of [`MEMORY_BYTES_MIN`] or more.
    #[must_use]
    pub fn of(memory_bytes: u64) -> Self {
        let shared = memory_bytes.saturating_sub(BASE_BYTES);
        let in_flight = (shared / 16).min(IN_FLIGHT_BYTES_MAX);
        let cache = (shared / 8).min(CACHE_BYTES_MAX);
        Self {
            calls: shared / 16 * 3,
            // An eighth, and of a large Writer what these two leave: many pushers are what needs one.
            reads: shared / 16 * 5 - in_flight - cache,
            answers: shared / 16,
            in_flight,
            cache,
            live_index: shared / 32,
            uploads: shared / 4,
            state: shared / 8,
        }
    }
}

/// The shares of a Writer, and what its clients hold of them. Clones count together.
#[derive(Clone, Debug)]
pub struct Memory {
    /// How the limit is divided.
    pub shares: MemoryShares,
    /// What clients use.
    pub clients: Arc<ClientMemory>,
}

impl Memory {
    /// Nothing is held yet.
    #[must_use]
    pub fn new(shares: MemoryShares) -> Self {
        Self { shares, clients: ClientMemory::new(&shares) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_and_the_program_fit_in_the_limit() {
        for memory_bytes in [MEMORY_BYTES_MIN, 1 << 30, 1 << 40] {
            let shares = MemoryShares::of(memory_bytes);
            let MemoryShares { calls, reads, answers, in_flight, cache, .. } = shares;
            let MemoryShares { live_index, uploads, state, .. } = shares;
            let of_clients = calls + reads + answers + in_flight;
            let all = BASE_BYTES + of_clients + cache + live_index + uploads + state;
            assert!(all < memory_bytes, "{all} of {memory_bytes}");
        }
    }
}
