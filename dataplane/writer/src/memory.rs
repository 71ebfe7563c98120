//! The memory limit of the process, and its division among the components.
//!
//! [`MemoryShares`] divides the limit once at startup. Each share is enforced by one owner:
//!
//! | share | contents | enforced by |
//! | --- | --- | --- |
//! | calls | connections of producers, sessions, unprocessed requests | [`ClientMemory`] |
//! | attachments | `Attach` calls, their connections and leases | [`ClientMemory`] |
//! | reads | `Read` and `Watch` calls, their connections and chunks | [`ClientMemory`] |
//! | responses | responses that clients have not consumed | [`ClientMemory`] |
//! | in flight | unacknowledged appends | [`Admission`](crate::log::admission::Admission) |
//! | cache | log entries cached for readers | the write-ahead log |
//! | live index | locations of live records | the shipper, which throttles appends |
//! | uploads | chunks and snapshots being built and uploaded | the shipper |
//! | state | streams, producers and subscriptions | the leader, before it proposes |
//! | | references to chunks and index pages | the compactor, which moves chunks into pages |
//! | pages | index pages cached for readers | the cache |
//!
//! A checkpoint is written in small pieces, and needs no share. A follower uploads nothing and has
//! no attachments, so it installs a snapshot in those two shares, which are twice that for State.
//!
//! Tenants divide the shares that they can fill by [one rule](crate::pool).
//!
//! The remainder is left for the program itself and for allocator overhead.

mod clients;
mod running_pods;

use std::sync::Arc;

use pyramid_runtime::{cgroup, open_files};
use pyramid_state::{State, Tenant};

pub use self::clients::{ClientMemory, MemoryAccount, MemoryReservation};
use crate::pool::{Quotas, Share, amount};

/// The minimum memory limit. Its shares can hold an 8 MiB chunk and several maximum-size messages.
pub const MEMORY_BYTES_MIN: u64 = 192 << 20;

/// The memory that does not depend on the limit: code, threads, Raft, WAL block buffers, and up to
/// 8 MiB for conditions on keys.
const BASE_BYTES: u64 = 64 << 20;

/// The memory of a connection, mostly TLS and HTTP/2 buffers.
const CONNECTION_BYTES: usize = 40 << 10;

/// This fraction of the file descriptors for clients is left for handshakes and refusals.
const SPARE_DESCRIPTORS_DIVISOR: usize = 8;

/// Uploads get a quarter of the memory up to this size, and an eighth if that is more.
const UPLOADS_BYTES_PREFERRED: u64 = 128 << 20;

/// The maximum size of the entry cache. Older entries are read from the segments, which the page
/// cache usually holds. A larger cache would keep the same bytes in memory twice.
const CACHE_BYTES_MAX: u64 = 128 << 20;

/// The maximum bytes in flight, regardless of the memory limit.
const IN_FLIGHT_BYTES_MAX: u64 = 256 << 20;

/// The maximum share for State. An image is smaller than the estimated memory of its State, so this
/// keeps snapshots well below their limit of 4 GiB.
const STATE_BYTES_MAX: u64 = 2 << 30;

/// Above this percentage of the share for State, commands evict idle producers. It is below the 80%
/// of the alert `PyramidWriterMetadataFilling`, so that old names alone do not keep that alert firing.
const STATE_EVICTION_PERCENT: u64 = 75;

/// Commands may fill this percentage of the share for State. The rest is left for the references
/// to chunks and index pages.
const STATE_COMMANDS_PERCENT: u64 = 90;

/// A command that revokes a permission may exceed a tenant's share of State by this percentage.
const REVOCATION_EXTRA_PERCENT: usize = 5;

/// References to chunks may fill this percentage of the share for State before they move into pages.
const STATE_CHUNKS_PERCENT: u64 = 5;

/// The division of a Writer's memory limit, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryShares {
    /// The number of connections that the next three shares can hold.
    pub connections: usize,
    /// The share for the connections of producers, their sessions and unprocessed requests.
    pub calls: u64,
    /// The share for `Attach` calls, their connections, leases and reports.
    pub attachments: u64,
    /// The share for `Read` and `Watch` calls, their connections, and the chunks that they read.
    pub reads: u64,
    /// The share for responses that clients have not consumed.
    pub responses: u64,
    /// The share for unacknowledged appends.
    pub in_flight: u64,
    /// The share for log entries that are cached for readers.
    pub cache: u64,
    /// The share for the index of live records.
    pub live_index: u64,
    /// The share for chunks and snapshots that are being built and uploaded.
    pub uploads: u64,
    /// The share for the archive objects that are being built and uploaded.
    pub archive: u64,
    /// The share for the metadata of streams, chunks, producers and subscriptions.
    pub state: u64,
    /// The share for index pages that are cached for readers.
    pub pages: u64,
}

impl MemoryShares {
    /// Divides a limit of [`MEMORY_BYTES_MIN`] or more.
    #[must_use]
    pub fn of(memory_bytes: u64) -> Self {
        let shared = memory_bytes.saturating_sub(BASE_BYTES);
        let in_flight = (shared / 16).min(IN_FLIGHT_BYTES_MAX);
        let cache = (shared / 16).min(CACHE_BYTES_MAX);
        let uploads = UPLOADS_BYTES_PREFERRED.clamp(shared / 8, shared / 4);
        // Clients get what the other shares leave.
        let clients = shared / 128 * 95 - in_flight - cache - uploads;
        let calls = shared / 32 * 5;
        // Attachments fill first, so that every attached Pod can also read and append.
        let attachments = (shared / 64 * 11).min(clients - calls - shared / 8);
        Self {
            connections: amount(clients) / CONNECTION_BYTES,
            calls,
            attachments,
            reads: clients - calls - attachments,
            pages: shared / 128,
            responses: shared / 16,
            in_flight,
            cache,
            live_index: shared / 32,
            uploads,
            archive: shared / 32,
            state: (shared / 8).min(STATE_BYTES_MAX),
        }
    }

    /// Returns whether idle producers should be evicted before a command adds `growth_bytes` to a
    /// State that uses `used_bytes`.
    pub(crate) fn needs_eviction(&self, used_bytes: usize, growth_bytes: usize) -> bool {
        let after = used_bytes.saturating_add(growth_bytes) as u64;
        growth_bytes > 0 && after > self.state * STATE_EVICTION_PERCENT / 100
    }

    /// Returns how much memory the references to chunks that are in no page may use, in bytes.
    pub(crate) fn unpaged_bytes_max(&self) -> usize {
        usize::try_from(self.state * STATE_CHUNKS_PERCENT / 100).unwrap_or(usize::MAX)
    }
}

/// The memory shares of a Writer and their use by clients. Clones share the accounting.
#[derive(Clone, Debug)]
pub struct Memory {
    /// The division of the limit.
    pub shares: MemoryShares,
    /// The accounting for clients.
    pub clients: Arc<ClientMemory>,
    /// The quotas of the tenants.
    pub quotas: Arc<Quotas>,
}

impl Memory {
    /// Creates the accounting with nothing reserved.
    #[must_use]
    pub fn new(shares: MemoryShares, quotas: Quotas) -> Self {
        let quotas = Arc::new(quotas);
        let descriptors = open_files::client_descriptors();
        let connections_max = shares
            .connections
            .min(descriptors - descriptors / SPARE_DESCRIPTORS_DIVISOR);
        let clients = ClientMemory::new(&shares, connections_max, Arc::clone(&quotas));
        Self {
            shares,
            clients,
            quotas,
        }
    }

    /// Returns a tenant's share of the memory for metadata.
    pub(crate) fn metadata_share(&self, state: &State, tenant: &Tenant) -> Share {
        let capacity = amount(self.shares.state * STATE_COMMANDS_PERCENT / 100);
        self.quotas
            .of(tenant)
            .share(capacity, state.tenant_bytes(tenant), state.memory_bytes())
    }

    /// Returns whether a command that revokes a permission may add `growth_bytes`. The tenant may
    /// use a little more than if it were alone, so that it cannot prevent a revocation.
    pub(crate) fn fits_revocation(
        &self,
        state: &State,
        tenant: &Tenant,
        growth_bytes: usize,
    ) -> bool {
        let capacity = amount(self.shares.state * STATE_COMMANDS_PERCENT / 100);
        let quota = self.quotas.of(tenant).raised_by(REVOCATION_EXTRA_PERCENT);
        let used = state.tenant_bytes(tenant);
        quota.share(capacity, used, used).fits(growth_bytes)
            && state.memory_bytes() + growth_bytes <= amount(self.shares.state)
    }

    /// Works like [`MemoryShares::needs_eviction`] for the share of one tenant.
    pub(crate) fn tenant_needs_eviction(
        &self,
        state: &State,
        tenant: &Tenant,
        growth_bytes: usize,
    ) -> bool {
        let Share { used, limit } = self.metadata_share(state, tenant);
        let after = used.saturating_add(growth_bytes) as u64;
        growth_bytes > 0 && after > limit as u64 * STATE_EVICTION_PERCENT / STATE_COMMANDS_PERCENT
    }
}

/// The conservative limit that is assumed if the machine's memory is unknown.
const FALLBACK_LIMIT_BYTES: u64 = 1 << 30;

/// Returns the default memory limit in bytes: the smallest limit of the process's cgroup and its
/// ancestors, or else the machine's memory.
#[must_use]
pub fn memory_limit() -> u64 {
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let machine = total_memory(&meminfo).unwrap_or(FALLBACK_LIMIT_BYTES);
    cgroup::smallest_memory_limit().map_or(machine, |limit| limit.min(machine))
}

/// Parses the total memory in bytes from `/proc/meminfo`.
fn total_memory(meminfo: &str) -> Option<u64> {
    let line = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_and_base_memory_fit_in_the_limit() {
        for memory_bytes in [MEMORY_BYTES_MIN, 1 << 30, 1 << 40] {
            let shares = MemoryShares::of(memory_bytes);
            let MemoryShares {
                calls,
                reads,
                responses,
                in_flight,
                cache,
                ..
            } = shares;
            let MemoryShares {
                live_index,
                uploads,
                archive,
                state,
                pages,
                ..
            } = shares;
            let of_clients = calls + shares.attachments + reads + responses + in_flight + pages;
            let all = BASE_BYTES + of_clients + cache + live_index + uploads + archive + state;
            assert!(all <= memory_bytes, "{all} of {memory_bytes}");
            assert!(
                uploads + shares.attachments >= 2 * state,
                "a snapshot must fit"
            );
        }
    }

    #[test]
    fn state_share_is_below_the_snapshot_limit() {
        assert!(MemoryShares::of(1 << 40).state < u64::from(u32::MAX));
    }

    #[test]
    fn total_memory_is_parsed_from_meminfo() {
        assert_eq!(
            total_memory("MemTotal:        2 kB\nMemFree: 1 kB\n"),
            Some(2048)
        );
        assert_eq!(total_memory("MemFree: 1 kB\n"), None);
    }
}
