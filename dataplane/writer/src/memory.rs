//! The memory limit of the process, and its division among the components.
//!
//! [`MemoryShares`] divides the limit once at startup. Each share is enforced by one owner:
//!
//! | share | contents | enforced by |
//! | --- | --- | --- |
//! | calls | connections, sessions, partial and held-back requests | [`ClientMemory`] |
//! | reads | open `Read` and `Watch` calls, and chunks read for them | [`ClientMemory`] |
//! | responses | responses that clients have not consumed | [`ClientMemory`] |
//! | in flight | unacknowledged appends | [`Admission`](crate::log::admission::Admission) |
//! | cache | log entries cached for readers | the write-ahead log |
//! | live index | locations of live records | the shipper, which throttles appends |
//! | uploads | chunks and snapshots being built and uploaded | the shipper |
//! | state | streams, producers and subscriptions | the leader, before it proposes |
//! | | references to chunks and index pages | the compactor, which moves chunks into pages |
//! | pages | index pages cached for readers | the cache |
//!
//! A checkpoint is written in small pieces, and needs no share. A follower uploads nothing, so it
//! installs a snapshot in the share for uploads, which is twice that for State.
//!
//! The remainder is left for the program itself and for allocator overhead.

use std::collections::HashMap;
use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::pb::v1::{Reason, Refusal};
use pyramid_runtime::net::{
    AcceptedConnection, Peer, SERVER_CONNECTION_WINDOW_BYTES, SERVER_STREAM_WINDOW_BYTES,
};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Request;

/// The minimum memory limit. Its shares can hold an 8 MiB chunk and several maximum-size messages.
pub const MEMORY_BYTES_MIN: u64 = 192 << 20;

/// The memory of an empty Writer: code, threads, Raft and WAL block buffers.
const BASE_BYTES: u64 = 64 << 20;

/// The maximum size of the entry cache. Older entries are read from the segments, which the page
/// cache usually holds. A larger cache would keep the same bytes in memory twice.
const CACHE_BYTES_MAX: u64 = 128 << 20;

/// The maximum bytes in flight, regardless of the memory limit.
const IN_FLIGHT_BYTES_MAX: u64 = 256 << 20;

/// The maximum share for State. An image is smaller than the estimated memory of its State, so this
/// keeps snapshots well below their limit of 4 GiB.
const STATE_BYTES_MAX: u64 = 2 << 30;

/// Above this percentage of the share for State, commands evict idle producers. It is below the 80%
/// of the alert `PyramidStateLarge`, so that old names alone do not keep that alert firing.
const STATE_EVICTION_PERCENT: u64 = 75;

/// Commands may fill this percentage of the share for State. The rest is left for the references
/// to chunks and index pages.
const STATE_COMMANDS_PERCENT: u64 = 90;

/// References to chunks may fill this percentage of the share for State before they move into pages.
const STATE_CHUNKS_PERCENT: u64 = 5;

/// How long a client should wait before it retries while the share for State is full.
const STATE_RETRY_AFTER_MS: u32 = 5_000;

/// The division of a Writer's memory limit, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryShares {
    /// The share for connections, sessions and unprocessed requests.
    pub calls: u64,
    /// The share for open `Read` and `Watch` calls, and the chunks that are read for them.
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
        let cache = (shared / 8).min(CACHE_BYTES_MAX);
        Self {
            calls: shared / 16 * 3,
            // Reads and pages get an eighth, plus whatever the two caps leave unused. Large Writers usually
            // serve many pushers.
            reads: shared / 16 * 5 - in_flight - cache - shared / 128,
            pages: shared / 128,
            responses: shared / 16,
            in_flight,
            cache,
            live_index: shared / 32,
            uploads: shared / 4,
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

    /// Checks whether a command may add `growth_bytes` to a State that uses `used_bytes`. A command
    /// that adds nothing always passes, because it may be the one that frees memory.
    pub(crate) fn check_command(
        &self,
        used_bytes: usize,
        growth_bytes: usize,
    ) -> Result<(), StateFull> {
        let after = used_bytes.saturating_add(growth_bytes) as u64;
        let max_bytes = self.state * STATE_COMMANDS_PERCENT / 100;
        if growth_bytes == 0 || after <= max_bytes {
            return Ok(());
        }
        Err(StateFull { used_bytes, max_bytes })
    }

    /// Returns how much memory the references to chunks that are in no page may use, in bytes.
    pub(crate) fn unpaged_bytes_max(&self) -> usize {
        usize::try_from(self.state * STATE_CHUNKS_PERCENT / 100).unwrap_or(usize::MAX)
    }
}

/// The share for State is too full for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the Writer's metadata uses {used_bytes} of {max_bytes} bytes of memory, so new streams, \
     producers, subscriptions and permissions are refused; delete streams or producers, or raise \
     --memory-bytes-max (on Kubernetes, the Writer's memory limit)"
)]
pub(crate) struct StateFull {
    used_bytes: usize,
    max_bytes: u64,
}

impl From<StateFull> for Refusal {
    fn from(full: StateFull) -> Self {
        Self::new(Reason::ResourceExhausted, full.to_string())
            .with_retry_after_ms(STATE_RETRY_AFTER_MS)
    }
}

/// The memory shares of a Writer and their use by clients. Clones share the accounting.
#[derive(Clone, Debug)]
pub struct Memory {
    /// The division of the limit.
    pub shares: MemoryShares,
    /// The accounting for clients.
    pub clients: Arc<ClientMemory>,
}

impl Memory {
    /// Creates the accounting with nothing reserved.
    #[must_use]
    pub fn new(shares: MemoryShares) -> Self {
        Self { shares, clients: ClientMemory::new(&shares) }
    }
}

/// The conservative limit that is assumed if the machine's memory is unknown.
const FALLBACK_LIMIT_BYTES: u64 = 1 << 30;

/// Returns the default memory limit in bytes: the smallest limit of the process's cgroup and its
/// ancestors, or else the machine's memory.
#[must_use]
pub fn memory_limit() -> u64 {
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_else(|| "0::/".to_owned());
    let machine = read(Path::new("/proc/meminfo")).and_then(|text| total_memory(&text));
    let machine = machine.unwrap_or(FALLBACK_LIMIT_BYTES);
    cgroup_limit(&groups, read).map_or(machine, |limit| limit.min(machine))
}

/// Parses the total memory in bytes from `/proc/meminfo`.
fn total_memory(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib << 10)
}

/// Returns the smallest limit of the groups in `/proc/self/cgroup` and their ancestors. In a
/// container the path may be the host's. Only the root of the mounted tree exists then, and that is
/// the container's own group.
fn cgroup_limit(groups: &str, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let limits = groups.lines().filter_map(|line| {
        let mut fields = line.splitn(3, ':').skip(1);
        let (controllers, group) = (fields.next()?, fields.next()?);
        let (root, file) = if controllers.is_empty() {
            ("/sys/fs/cgroup", "memory.max")
        } else if controllers.split(',').any(|controller| controller == "memory") {
            ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
        } else {
            return None;
        };
        let group = Path::new(root).join(group.trim_start_matches('/'));
        let up_to_root = group.ancestors().take_while(|directory| directory.starts_with(root));
        // An unlimited group contains "max", which fails to parse and is skipped.
        up_to_root.filter_map(|directory| read(&directory.join(file))?.trim().parse().ok()).min()
    });
    limits.min()
}

/// The memory of an idle connection, mostly TLS and HTTP/2 buffers.
const CONNECTION_BYTES: usize = 64 << 10;

/// The number of sessions per connection whose requests may stay unread. They leave a quarter of
/// its receive window to the other calls.
pub(crate) const STALLED_SESSIONS_MAX: usize =
    (SERVER_CONNECTION_WINDOW_BYTES / SERVER_STREAM_WINDOW_BYTES * 3 / 4) as usize;

/// How long a refused client should wait before it retries.
const RETRY_AFTER_MS: u32 = 1_000;

/// The minimum interval between log messages about evicted connections.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A share of the memory limit that clients use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryShare {
    /// Covers connections, sessions and unprocessed requests.
    Calls,
    /// Covers open `Read` and `Watch` calls, and the chunks that are read for them.
    Reads,
    /// Covers responses that clients have not consumed.
    Responses,
}

/// A byte count for each [`MemoryShare`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ShareBytes {
    calls: usize,
    reads: usize,
    responses: usize,
}

/// Accounts for the memory that clients make the Writer hold, before admission takes over.
///
/// Memory is charged per connection, because only a connection can always be closed: HTTP/2 cannot
/// terminate a call whose client is not consuming responses. Connections are grouped into clients
/// by IP address. A connection can be evicted in favor of another only until one of its calls has
/// been authorized. Unauthorized clients therefore cannot lock others out, and authorized clients
/// do not evict each other.
#[derive(Debug)]
pub struct ClientMemory {
    bytes_max: ShareBytes,
    state: Mutex<MemoryLedger>,
}

#[derive(Debug, Default)]
struct MemoryLedger {
    used: ShareBytes,
    clients: HashMap<IpAddr, ClientUsage>,
    /// When an eviction was last logged.
    logged_at: Option<Instant>,
}

/// The connections of one IP address.
#[derive(Debug, Default)]
struct ClientUsage {
    /// The total of the connections that have no authorized call.
    unauthorized: ShareBytes,
    /// The connections, keyed by address and port.
    connections: HashMap<Arc<str>, ConnectionUsage>,
}

#[derive(Debug)]
struct ConnectionUsage {
    used: ShareBytes,
    is_authorized: bool,
    closed: CancellationToken,
    stall_slots: Arc<Semaphore>,
}

/// The memory account of one connection. Clones share the account.
#[derive(Clone, Debug)]
pub struct MemoryAccount {
    memory: Arc<ClientMemory>,
    ip: IpAddr,
    address: Arc<str>,
    /// The token that is cancelled when the connection is evicted.
    closed: CancellationToken,
    stall_slots: Arc<Semaphore>,
}

/// A reservation of client memory, which is released on drop.
#[derive(Debug)]
pub struct MemoryReservation {
    account: MemoryAccount,
    share: MemoryShare,
    bytes: usize,
}

/// A memory share is exhausted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the Writer's memory for {share} is exhausted at {used_bytes} bytes; retry, close unneeded \
     calls, or give the Writer more memory"
)]
pub struct MemoryExhausted {
    /// The exhausted share.
    pub share: MemoryShare,
    /// The amount of the share that all clients use together.
    pub used_bytes: usize,
}

impl From<MemoryExhausted> for Refusal {
    fn from(exhausted: MemoryExhausted) -> Self {
        Self::new(Reason::ResourceExhausted, exhausted.to_string())
            .with_retry_after_ms(RETRY_AFTER_MS)
    }
}

impl fmt::Display for MemoryShare {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Calls => "calls",
            Self::Reads => "reads",
            Self::Responses => "responses",
        })
    }
}

impl ShareBytes {
    fn of(mut self, share: MemoryShare) -> usize {
        *self.share_mut(share)
    }

    fn share_mut(&mut self, share: MemoryShare) -> &mut usize {
        match share {
            MemoryShare::Calls => &mut self.calls,
            MemoryShare::Reads => &mut self.reads,
            MemoryShare::Responses => &mut self.responses,
        }
    }

    fn minus(self, other: Self) -> Self {
        Self {
            calls: self.calls - other.calls,
            reads: self.reads - other.reads,
            responses: self.responses - other.responses,
        }
    }
}

impl ClientMemory {
    /// Creates the accounting with nothing reserved.
    #[must_use]
    pub fn new(shares: &MemoryShares) -> Arc<Self> {
        let of = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        let MemoryShares { calls, reads, responses, .. } = *shares;
        let bytes_max = ShareBytes { calls: of(calls), reads: of(reads), responses: of(responses) };
        Arc::new(Self { bytes_max, state: Mutex::default() })
    }

    /// Returns the used bytes and the limit of a share.
    #[must_use]
    pub fn used_bytes(&self, share: MemoryShare) -> (usize, usize) {
        (self.state.lock().used.of(share), self.bytes_max.of(share))
    }

    /// Charges a connection for as long as it is open, and closes it if it is evicted.
    ///
    /// # Errors
    ///
    /// Fails if there is not enough memory for the connection.
    pub fn accept(
        self: &Arc<Self>,
        accepted: AcceptedConnection,
    ) -> Result<AcceptedConnection, MemoryExhausted> {
        let reservation =
            self.account(accepted.peer()).reserve(MemoryShare::Calls, CONNECTION_BYTES)?;
        let closed = reservation.account.closed.clone();
        Ok(accepted.close_when(async move {
            closed.cancelled().await;
            drop(reservation);
        }))
    }

    /// Returns the account of a connection.
    #[must_use]
    pub fn account(self: &Arc<Self>, peer: &Peer) -> MemoryAccount {
        let ip = peer.source();
        let state = self.state.lock();
        let connections = state.clients.get(&ip).map(|client| &client.connections);
        let known = connections.and_then(|all| all.get_key_value(peer.address.as_str()));
        let (address, closed, stall_slots) = match known {
            Some((address, ConnectionUsage { closed, stall_slots, .. })) => {
                (Arc::clone(address), closed.clone(), Arc::clone(stall_slots))
            }
            None => {
                let stall_slots = Arc::new(Semaphore::new(STALLED_SESSIONS_MAX));
                (peer.address.as_str().into(), CancellationToken::new(), stall_slots)
            }
        };
        MemoryAccount { memory: Arc::clone(self), ip, address, closed, stall_slots }
    }
}

impl MemoryAccount {
    /// Returns the account of the connection that carried a request.
    ///
    /// # Errors
    ///
    /// Fails if the port did not attach an account, which is a bug.
    pub(crate) fn of<T>(request: &Request<T>) -> Result<Self, Refusal> {
        request.extensions().get().cloned().ok_or_else(|| {
            Refusal::new(Reason::Internal, "the call has no memory account attached")
        })
    }

    /// Reserves memory before it is allocated.
    ///
    /// # Errors
    ///
    /// Fails without reserving anything if the share is exhausted.
    pub fn reserve(
        &self,
        share: MemoryShare,
        bytes: usize,
    ) -> Result<MemoryReservation, MemoryExhausted> {
        let mut reservation = MemoryReservation { account: self.clone(), share, bytes: 0 };
        reservation.grow(bytes)?;
        Ok(reservation)
    }

    /// Charges memory that is already allocated. This never fails, but may cause later reservations
    /// to be refused.
    #[must_use]
    pub fn track(&self, share: MemoryShare, bytes: usize) -> MemoryReservation {
        let mut state = self.memory.state.lock();
        // The memory of an evicted connection is about to be freed and does not count.
        let bytes = if self.closed.is_cancelled() { 0 } else { bytes };
        state.add(self, share, bytes);
        MemoryReservation { account: self.clone(), share, bytes }
    }

    /// Charges a response until the client has consumed it. If the share overflows, the connection
    /// with the most unsent bytes is evicted.
    #[must_use]
    pub fn track_response(&self, bytes: usize) -> MemoryReservation {
        let reservation = self.track(MemoryShare::Responses, bytes);
        let mut state = self.memory.state.lock();
        while state.used.responses > self.memory.bytes_max.responses
            && let Some((ip, address)) = state.slowest_connection()
        {
            state.evict(ip, &address, MemoryShare::Responses);
        }
        reservation
    }

    /// Returns the connection's [`STALLED_SESSIONS_MAX`] slots for stalled sessions.
    pub(crate) fn stall_slots(&self) -> Arc<Semaphore> {
        Arc::clone(&self.stall_slots)
    }

    /// Returns the bytes of responses that the client has not consumed.
    #[must_use]
    pub(crate) fn unsent_bytes(&self) -> usize {
        let state = self.memory.state.lock();
        let client = state.clients.get(&self.ip);
        let connection = client.and_then(|client| client.connections.get(&self.address));
        connection.map_or(0, |connection| connection.used.responses)
    }

    /// Records that a call on this connection was authorized, which protects the connection from
    /// being evicted in favor of others.
    pub(crate) fn mark_authorized(&self) {
        let mut state = self.memory.state.lock();
        if let Some(client) = state.clients.get_mut(&self.ip)
            && let Some(connection) = client.connections.get_mut(&self.address)
            && !connection.is_authorized
        {
            connection.is_authorized = true;
            client.unauthorized = client.unauthorized.minus(connection.used);
        }
    }
}

impl MemoryReservation {
    /// Grows the reservation to at least `bytes`.
    ///
    /// # Errors
    ///
    /// Fails if the share is exhausted, and leaves the reservation unchanged.
    pub fn grow(&mut self, bytes: usize) -> Result<(), MemoryExhausted> {
        let Self { account, share, bytes: reservation } = self;
        let more = bytes.saturating_sub(*reservation);
        if more == 0 {
            return Ok(());
        }
        let mut state = account.memory.state.lock();
        state.make_space(account, *share, more)?;
        state.add(account, *share, more);
        *reservation += more;
        Ok(())
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        let Self { account, share, bytes } = self;
        let mut state = account.memory.state.lock();
        // An evicted connection has already released its memory.
        if *bytes > 0 && !account.closed.is_cancelled() {
            state.remove(account, *share, *bytes);
        }
    }
}

impl MemoryLedger {
    fn add(&mut self, account: &MemoryAccount, share: MemoryShare, bytes: usize) {
        if bytes == 0 {
            return;
        }
        let client = self.clients.entry(account.ip).or_default();
        let connection = client.connections.entry(Arc::clone(&account.address));
        let connection = connection.or_insert_with(|| ConnectionUsage {
            used: ShareBytes::default(),
            is_authorized: false,
            closed: account.closed.clone(),
            stall_slots: account.stall_slots(),
        });
        *connection.used.share_mut(share) += bytes;
        if !connection.is_authorized {
            *client.unauthorized.share_mut(share) += bytes;
        }
        *self.used.share_mut(share) += bytes;
    }

    fn remove(&mut self, account: &MemoryAccount, share: MemoryShare, bytes: usize) {
        let Some(client) = self.clients.get_mut(&account.ip) else { return };
        let Some(connection) = client.connections.get_mut(&account.address) else { return };
        *connection.used.share_mut(share) -= bytes;
        if !connection.is_authorized {
            *client.unauthorized.share_mut(share) -= bytes;
        }
        *self.used.share_mut(share) -= bytes;
        if connection.used == ShareBytes::default() {
            client.connections.remove(&account.address);
        }
        if client.connections.is_empty() {
            self.clients.remove(&account.ip);
        }
    }

    /// Evicts unauthorized connections until `bytes` more fit in the share.
    fn make_space(
        &mut self,
        account: &MemoryAccount,
        share: MemoryShare,
        bytes: usize,
    ) -> Result<(), MemoryExhausted> {
        let bytes_max = account.memory.bytes_max.of(share);
        let is_open = !account.closed.is_cancelled();
        while !is_open || self.used.of(share) + bytes > bytes_max {
            let victim = self.eviction_candidate(account, share, bytes).filter(|_| is_open);
            let Some((ip, address)) = victim else {
                return Err(MemoryExhausted { share, used_bytes: self.used.of(share) });
            };
            self.evict(ip, &address, share);
        }
        Ok(())
    }

    /// Chooses the connection to evict for an account: the largest unauthorized connection of the
    /// client with the most unauthorized memory.
    ///
    /// An unauthorized account may only evict a victim that uses more than twice as much.
    /// Otherwise, clients with equal needs would evict each other repeatedly.
    fn eviction_candidate(
        &self,
        account: &MemoryAccount,
        share: MemoryShare,
        bytes: usize,
    ) -> Option<(IpAddr, Arc<str>)> {
        let (ip, largest) =
            self.clients.iter().max_by_key(|(_, client)| client.unauthorized.of(share))?;
        let others = largest.connections.iter().filter(|(_, connection)| !connection.is_authorized);
        let (address, connection) = others.max_by_key(|(_, other)| other.used.of(share))?;
        let own = self.clients.get(&account.ip);
        let own_connection = own.and_then(|own| own.connections.get(&account.address));
        let (theirs, own_bytes) = if *ip == account.ip {
            (connection.used.of(share), own_connection.map_or(0, |own| own.used.of(share)))
        } else {
            let own_bytes = own.map_or(0, |own| own.unauthorized.of(share));
            (largest.unauthorized.of(share), own_bytes)
        };
        let may_evict = if own_connection.is_some_and(|own| own.is_authorized) {
            connection.used.of(share) > 0
        } else {
            theirs > 2 * (own_bytes + bytes)
        };
        may_evict.then(|| (*ip, Arc::clone(address)))
    }

    /// Returns the connection with the most unsent response bytes.
    fn slowest_connection(&self) -> Option<(IpAddr, Arc<str>)> {
        let all = self.clients.iter().flat_map(|(ip, client)| {
            client.connections.iter().map(move |(address, connection)| (ip, address, connection))
        });
        let (ip, address, _) = all.max_by_key(|(_, _, connection)| connection.used.responses)?;
        Some((*ip, Arc::clone(address)))
    }

    fn evict(&mut self, ip: IpAddr, address: &str, share: MemoryShare) {
        let Some(client) = self.clients.get_mut(&ip) else { return };
        let Some(connection) = client.connections.remove(address) else { return };
        self.used = self.used.minus(connection.used);
        if !connection.is_authorized {
            client.unauthorized = client.unauthorized.minus(connection.used);
        }
        if client.connections.is_empty() {
            self.clients.remove(&ip);
        }
        connection.closed.cancel();
        let now = Instant::now();
        if self.logged_at.is_none_or(|at| now.saturating_duration_since(at) >= LOG_INTERVAL) {
            self.logged_at = Some(now);
            tracing::warn!(
                client = address,
                bytes = connection.used.of(share),
                "memory for {share} is exhausted; closed the connection that used the most memory \
                 (logged once a minute)"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_and_base_memory_fit_in_the_limit() {
        for memory_bytes in [MEMORY_BYTES_MIN, 1 << 30, 1 << 40] {
            let shares = MemoryShares::of(memory_bytes);
            let MemoryShares { calls, reads, responses, in_flight, cache, .. } = shares;
            let MemoryShares { live_index, uploads, archive, state, pages, .. } = shares;
            let of_clients = calls + reads + responses + in_flight + pages;
            let all = BASE_BYTES + of_clients + cache + live_index + uploads + archive + state;
            assert!(all <= memory_bytes, "{all} of {memory_bytes}");
        }
    }

    #[test]
    fn state_share_refuses_only_commands_that_grow_it() {
        let shares = MemoryShares { state: 1_000, ..MemoryShares::of(0) };
        let commands = [(890, 10), (890, 11), (2_000, 0)];
        let commands = commands.map(|(used, growth)| shares.check_command(used, growth).is_ok());
        assert_eq!(commands, [true, false, true]);
    }

    #[test]
    fn state_share_is_below_the_snapshot_limit() {
        assert!(MemoryShares::of(1 << 40).state < u64::from(u32::MAX));
    }

    fn limit(groups: &str, files: &[(&str, &str)]) -> Option<u64> {
        cgroup_limit(groups, |path| {
            let file = files.iter().find(|(name, _)| Path::new(name) == path);
            file.map(|(_, text)| format!("{text}\n"))
        })
    }

    #[test]
    fn smallest_limit_of_a_cgroup_and_its_ancestors_applies() {
        let own = "/sys/fs/cgroup/user.slice/run.scope/memory.max";
        let parent = "/sys/fs/cgroup/user.slice/memory.max";
        let group = "0::/user.slice/run.scope\n";
        assert_eq!(limit(group, &[(own, "100"), (parent, "max")]), Some(100));
        assert_eq!(limit(group, &[(own, "100"), (parent, "70")]), Some(70));
        assert_eq!(limit(group, &[(own, "max"), (parent, "max")]), None);
    }

    #[test]
    fn container_limit_is_found_at_the_root() {
        let root = [("/sys/fs/cgroup/memory.max", "100")];
        for group in ["0::/", "0::/../../kubepods/pod1", "0::/docker/0123"] {
            assert_eq!(limit(group, &root), Some(100), "{group}");
        }
    }

    #[test]
    fn cgroup_v1_limit_is_read_from_the_memory_controller() {
        let groups = "5:cpu,cpuacct:/a\n4:memory:/a\n0::/b\n";
        let files = [("/sys/fs/cgroup/memory/a/memory.limit_in_bytes", "100")];
        assert_eq!(limit(groups, &files), Some(100));
    }

    #[test]
    fn total_memory_is_parsed_from_meminfo() {
        assert_eq!(total_memory("MemTotal:        2 kB\nMemFree: 1 kB\n"), Some(2048));
        assert_eq!(total_memory("MemFree: 1 kB\n"), None);
    }

    const SHARES: [MemoryShare; 3] =
        [MemoryShare::Calls, MemoryShare::Reads, MemoryShare::Responses];

    /// Returns a client memory with 100 bytes per share.
    fn memory() -> Arc<ClientMemory> {
        let shares = MemoryShares { calls: 100, reads: 100, responses: 100, ..MemoryShares::of(0) };
        ClientMemory::new(&shares)
    }

    /// Returns the account of a connection from this address and port.
    fn connection(memory: &Arc<ClientMemory>, address: &str) -> MemoryAccount {
        memory.account(&Peer { address: address.to_owned(), ..Peer::default() })
    }

    fn used(memory: &ClientMemory) -> [usize; 3] {
        SHARES.map(|share| memory.used_bytes(share).0)
    }

    #[test]
    fn unauthorized_connections_are_evicted() {
        let memory = memory();
        let flood = ["10.0.0.1:1", "10.0.0.1:2", "10.0.0.2:1"];
        let flood = flood.map(|address| connection(&memory, address));
        let reservation: Vec<_> = flood
            .iter()
            .zip([30, 40, 30])
            .map(|(one, bytes)| one.reserve(MemoryShare::Calls, bytes).unwrap())
            .collect();
        let other = connection(&memory, "10.0.0.3:1");
        // The client at 10.0.0.1 uses the most, and its second connection is the larger one.
        let _first = other.reserve(MemoryShare::Calls, 30).unwrap();
        assert_eq!(flood.each_ref().map(|one| one.closed.is_cancelled()), [false, true, false]);
        // All clients now use the same amount.
        let refused = other.reserve(MemoryShare::Calls, 11).unwrap_err();
        assert_eq!(refused, MemoryExhausted { share: MemoryShare::Calls, used_bytes: 90 });
        other.mark_authorized();
        let _second = other.reserve(MemoryShare::Calls, 70).unwrap();
        assert_eq!(flood.each_ref().map(|one| one.closed.is_cancelled()), [true; 3]);
        assert!(
            flood[0].reserve(MemoryShare::Reads, 1).is_err(),
            "an evicted connection must be refused"
        );
        drop(reservation);
        assert_eq!(used(&memory), [100, 0, 0], "evicted memory must be released only once");
    }

    #[test]
    fn authorized_connections_are_not_evicted() {
        let memory = memory();
        let [first, second] =
            ["10.0.0.1:1", "10.0.0.2:1"].map(|address| connection(&memory, address));
        let _held = first.reserve(MemoryShare::Reads, 100).unwrap();
        first.mark_authorized();
        assert!(second.reserve(MemoryShare::Reads, 1).is_err());
        let _another = second.reserve(MemoryShare::Calls, 1).unwrap();
        second.mark_authorized();
        assert!(second.reserve(MemoryShare::Reads, 1).is_err());
        assert!(!first.closed.is_cancelled());
    }

    #[test]
    fn connection_with_most_unsent_bytes_is_evicted() {
        let memory = memory();
        let [slow, active] =
            ["10.0.0.1:1", "10.0.0.2:1"].map(|address| connection(&memory, address));
        let _reads = active.reserve(MemoryShare::Reads, 90).unwrap();
        let _slow = [slow.track_response(40), slow.track_response(20)];
        active.mark_authorized();
        slow.mark_authorized();
        let response = active.track_response(40);
        assert_eq!((slow.unsent_bytes(), active.unsent_bytes()), (60, 40));
        drop(response);
        let _response = active.track_response(41);
        assert!(slow.closed.is_cancelled() && !active.closed.is_cancelled());
        assert_eq!(used(&memory), [0, 90, 41]);
    }

    #[test]
    fn reservation_is_released_on_drop() {
        let memory = memory();
        let account = connection(&memory, "10.0.0.1:1");
        let mut reservation = account.reserve(MemoryShare::Calls, 10).unwrap();
        reservation.grow(100).unwrap();
        assert!(reservation.grow(101).is_err());
        let kept = account.track(MemoryShare::Calls, 1);
        assert_eq!(used(&memory), [101, 0, 0]);
        drop(reservation);
        assert!(
            account.reserve(MemoryShare::Calls, 100).is_err(),
            "tracked memory must count against the limit"
        );
        drop(kept);
        assert_eq!(used(&memory), [0; 3]);
        assert!(memory.state.lock().clients.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn connection_is_charged_while_it_is_open() {
        let shares = MemoryShares { calls: 100 << 10, ..MemoryShares::of(0) };
        let memory = ClientMemory::new(&shares);
        let accepted = |address: &str| {
            let peer = Peer { address: address.to_owned(), ..Peer::default() };
            AcceptedConnection::new(Box::new(tokio::io::duplex(1).0), peer)
        };
        let open = memory.accept(accepted("10.0.0.1:1")).unwrap();
        assert!(memory.accept(accepted("10.0.0.2:1")).is_err());
        drop(open);
        assert!(memory.accept(accepted("10.0.0.2:1")).is_ok());
        assert_eq!(used(&memory), [0; 3]);
    }
}
