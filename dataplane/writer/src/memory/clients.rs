//! [`ClientMemory`] accounts for the connections of each tenant, and for the memory of their calls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::SpiffeId;
use pyramid_protocol::limits::MESSAGE_BYTES_MAX;
use pyramid_protocol::pb::v1::{Reason, Refusal};
use pyramid_runtime::net::{
    AcceptedConnection, Peer, SERVER_CONNECTION_WINDOW_BYTES, SERVER_STREAM_WINDOW_BYTES,
};
use pyramid_state::{Ledger, Tenant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Request;

use super::MemoryShares;
use crate::pool::{Pool, Quota, Quotas, Share, ShareExhausted, amount};

/// The memory of an idle connection, mostly TLS and HTTP/2 buffers.
const CONNECTION_BYTES: usize = 64 << 10;

/// A tenant's connections may exceed its share of the memory for calls by this percentage of the
/// pool. Only a call can be refused with a message.
const CONNECTION_EXTRA_PERCENT: usize = 5;

/// A tenant loses connections to one that is at its limit with less than this fraction of its usage.
/// With default quotas, each of two tenants can therefore always get 30% of a pool.
const RECLAIM_FACTOR: usize = 2;

/// A tenant without an authorized connection keeps this fraction of a pool when others need it. Its
/// new connections thus live until their first call.
const UNAUTHORIZED_KEPT_DIVISOR: usize = 16;

/// Such a tenant may take this fraction of a pool from authorized ones, which suffices for that call.
const UNAUTHORIZED_RECLAIM_DIVISOR: usize = 64;

/// No quota makes a share of memory smaller than this. It holds a connection, a session and the
/// largest message.
const SHARE_BYTES_MIN: usize = MESSAGE_BYTES_MAX + (1 << 20);

/// The number of sessions per connection whose requests may stay unread. They leave a quarter of
/// its receive window to the other calls.
const STALLED_SESSIONS_MAX: usize =
    (SERVER_CONNECTION_WINDOW_BYTES / SERVER_STREAM_WINDOW_BYTES * 3 / 4) as usize;

/// The minimum interval between log messages about closed connections.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Accounts for the pools [`Pool::Connections`], [`Pool::Calls`], [`Pool::Reads`] and
/// [`Pool::Responses`].
///
/// Usage is also counted per connection, because only a connection can always be closed: HTTP/2
/// cannot terminate a call whose client is not consuming responses. Before a tenant is refused, it
/// takes what it needs from its own connections that never made an authorized call, from a tenant
/// that has only such connections, or from one that uses over [`RECLAIM_FACTOR`] times as much.
#[derive(Debug)]
pub struct ClientMemory {
    capacities: Ledger<Pool>,
    quotas: Arc<Quotas>,
    state: Mutex<ClientUsage>,
}

#[derive(Debug, Default)]
struct ClientUsage {
    pools: BTreeMap<Pool, Ledger>,
    /// The connections of each tenant, keyed by address and port.
    tenants: BTreeMap<Tenant, BTreeMap<Arc<str>, ConnectionUsage>>,
    /// When a closed connection was last logged.
    logged_at: Option<Instant>,
}

#[derive(Debug)]
struct ConnectionUsage {
    used: Ledger<Pool>,
    identity: Option<SpiffeId>,
    is_authorized: bool,
    closed: CancellationToken,
    slots: SessionSlots,
}

/// The [`STALLED_SESSIONS_MAX`] places of a connection for sessions that do not read.
#[derive(Clone, Debug)]
struct SessionSlots {
    /// The places of sessions that have unread requests.
    stalled: Arc<Semaphore>,
    /// The places of sessions that wait for their tenant's rate, and so may become stalled.
    paced: Arc<Semaphore>,
}

/// The memory account of one connection. Clones share the account.
#[derive(Clone, Debug)]
pub struct MemoryAccount {
    memory: Arc<ClientMemory>,
    identity: Option<SpiffeId>,
    tenant: Tenant,
    quota: Quota,
    address: Arc<str>,
    /// The token that is cancelled when the connection is evicted.
    closed: CancellationToken,
    slots: SessionSlots,
}

/// A reservation in a pool, which is released on drop.
#[derive(Debug)]
pub struct MemoryReservation {
    account: MemoryAccount,
    pool: Pool,
    bytes: usize,
}

impl ClientMemory {
    /// Creates the accounting with nothing reserved.
    #[must_use]
    pub fn new(shares: &MemoryShares, connections_max: usize, quotas: Arc<Quotas>) -> Arc<Self> {
        let mut capacities = Ledger::default();
        capacities.add(&Pool::Connections, connections_max);
        capacities.add(&Pool::Calls, amount(shares.calls));
        capacities.add(&Pool::Reads, amount(shares.reads));
        capacities.add(&Pool::Responses, amount(shares.responses));
        Arc::new(Self {
            capacities,
            quotas,
            state: Mutex::default(),
        })
    }

    /// Returns how much of a pool all tenants use together, and its capacity.
    #[must_use]
    pub fn used(&self, pool: Pool) -> (usize, usize) {
        (
            self.state.lock().pools.get(&pool).map_or(0, Ledger::total),
            self.capacities.get(&pool),
        )
    }

    /// Returns the shares of all tenants that use one of these pools.
    pub(crate) fn shares(&self) -> Vec<(Pool, Tenant, Share)> {
        let state = self.state.lock();
        let mut shares = Vec::new();
        for (pool, tenants) in &state.pools {
            let capacity = self.capacities.get(pool);
            let total = tenants.total();
            shares.extend(tenants.iter().map(|(tenant, used)| {
                let quota = self.quota_in(*pool, self.quotas.of(tenant));
                (*pool, tenant.clone(), quota.share(capacity, used, total))
            }));
        }
        shares
    }

    /// Raises a quota that would leave less than [`SHARE_BYTES_MIN`] of a pool of memory.
    fn quota_in(&self, pool: Pool, quota: Quota) -> Quota {
        if pool == Pool::Connections {
            return quota;
        }
        quota.at_least((SHARE_BYTES_MIN * 100).div_ceil(self.capacities.get(&pool).max(1)))
    }

    /// Charges a connection for as long as it is open, and closes it if it is evicted.
    ///
    /// # Errors
    ///
    /// Fails if the tenant has used up its share of the connections, or of the memory for calls.
    pub fn accept(
        self: &Arc<Self>,
        accepted: AcceptedConnection,
    ) -> Result<AcceptedConnection, ShareExhausted> {
        let mut account = self.account(accepted.peer());
        let reserved = account.reserve(Pool::Connections, 1).and_then(|slot| {
            account.quota = self
                .quota_in(Pool::Calls, account.quota)
                .raised_by(CONNECTION_EXTRA_PERCENT);
            Ok((slot, account.reserve(Pool::Calls, CONNECTION_BYTES)?))
        });
        let reservations = reserved.inspect_err(|error| {
            if self.state.lock().may_log() {
                let client = &*account.address;
                tracing::warn!(
                    client,
                    "refused a connection: {error} (logged once a minute)"
                );
            }
        })?;
        let closed = account.closed;
        Ok(accepted.close_when(async move {
            closed.cancelled().await;
            drop(reservations);
        }))
    }

    /// Returns the account of a connection.
    #[must_use]
    pub fn account(self: &Arc<Self>, peer: &Peer) -> MemoryAccount {
        let tenant = Tenant::of_identity(peer.identity.as_ref());
        let quota = self.quotas.of(&tenant);
        let state = self.state.lock();
        let connections = state.tenants.get(&tenant);
        let known = connections.and_then(|all| all.get_key_value(peer.address.as_str()));
        let (address, closed, slots) = match known {
            Some((address, ConnectionUsage { closed, slots, .. })) => {
                (Arc::clone(address), closed.clone(), slots.clone())
            }
            None => {
                let new = || Arc::new(Semaphore::new(STALLED_SESSIONS_MAX));
                let slots = SessionSlots {
                    stalled: new(),
                    paced: new(),
                };
                (
                    peer.address.as_str().into(),
                    CancellationToken::new(),
                    slots,
                )
            }
        };
        let memory = Arc::clone(self);
        let identity = peer.identity.clone();
        MemoryAccount {
            memory,
            identity,
            tenant,
            quota,
            address,
            closed,
            slots,
        }
    }

    /// Returns the identities of the connections on which a call was authorized.
    pub(crate) fn authorized(&self) -> BTreeSet<SpiffeId> {
        let state = self.state.lock();
        let connections = state.tenants.values().flat_map(BTreeMap::values);
        connections
            .filter(|it| it.is_authorized)
            .filter_map(|it| it.identity.clone())
            .collect()
    }

    /// Closes the connections of an identity.
    pub(crate) fn close_all(&self, identity: &SpiffeId) {
        let tenant = Tenant::of_identity(Some(identity));
        let mut state = self.state.lock();
        let connections = state.tenants.get(&tenant).into_iter().flatten();
        let own = connections.filter(|(_, it)| it.identity.as_ref() == Some(identity));
        let addresses: Vec<_> = own.map(|(address, _)| Arc::clone(address)).collect();
        for address in &addresses {
            state.close(&tenant, address);
        }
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
    /// Fails without reserving anything if the tenant has used up its share.
    pub fn reserve(&self, pool: Pool, bytes: usize) -> Result<MemoryReservation, ShareExhausted> {
        let mut reservation = MemoryReservation {
            account: self.clone(),
            pool,
            bytes: 0,
        };
        reservation.grow(bytes)?;
        Ok(reservation)
    }

    /// Charges memory that is already allocated. This never fails, but may cause later reservations
    /// to be refused.
    #[must_use]
    pub fn track(&self, pool: Pool, bytes: usize) -> MemoryReservation {
        let mut state = self.memory.state.lock();
        // The memory of an evicted connection is about to be freed and does not count.
        let bytes = if self.closed.is_cancelled() { 0 } else { bytes };
        state.add(self, pool, bytes);
        MemoryReservation {
            account: self.clone(),
            pool,
            bytes,
        }
    }

    /// Charges a response until the client has consumed it. A response cannot be refused, so above
    /// the tenant's share, the tenant with the most unsent bytes loses its slowest connection.
    #[must_use]
    pub fn track_response(&self, bytes: usize) -> MemoryReservation {
        let reservation = self.track(Pool::Responses, bytes);
        let mut state = self.memory.state.lock();
        while !state.share(self, Pool::Responses).fits(0)
            && let Some((tenant, address)) = state.slowest_connection(self)
        {
            state.evict(&tenant, &address, Pool::Responses);
        }
        reservation
    }

    /// Returns the connection's [`STALLED_SESSIONS_MAX`] slots for stalled sessions.
    pub(crate) fn stall_slots(&self) -> Arc<Semaphore> {
        Arc::clone(&self.slots.stalled)
    }

    /// Returns a slot for a session that stops reading because of its tenant's rate, if one is free.
    pub(crate) fn pacing_slot(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.slots.paced).try_acquire_owned().ok()
    }

    /// Returns the bytes of responses that the client has not consumed.
    #[must_use]
    pub(crate) fn unsent_bytes(&self) -> usize {
        let state = self.memory.state.lock();
        state
            .connection(self)
            .map_or(0, |connection| connection.used.get(&Pool::Responses))
    }

    /// Records that a call on this connection was authorized, which protects the connection from
    /// being evicted before those without one.
    pub(crate) fn mark_authorized(&self) {
        let mut state = self.memory.state.lock();
        if let Some(connections) = state.tenants.get_mut(&self.tenant)
            && let Some(connection) = connections.get_mut(&self.address)
        {
            connection.is_authorized = true;
        }
    }

    /// Returns whether the tenant could use `amount` of a pool if it were alone.
    fn is_within_quota(&self, pool: Pool, amount: usize) -> bool {
        self.share(pool, 0, 0).fits(amount)
    }

    fn share(&self, pool: Pool, used: usize, total: usize) -> Share {
        self.memory
            .quota_in(pool, self.quota)
            .share(self.memory.capacities.get(&pool), used, total)
    }
}

impl MemoryReservation {
    /// Grows the reservation to at least `bytes`.
    ///
    /// # Errors
    ///
    /// Fails if the tenant has used up its share, and leaves the reservation unchanged.
    pub fn grow(&mut self, bytes: usize) -> Result<(), ShareExhausted> {
        let more = bytes.saturating_sub(self.bytes);
        if more == 0 {
            return Ok(());
        }
        let mut state = self.account.memory.state.lock();
        state.make_space(&self.account, self.pool, more)?;
        state.add(&self.account, self.pool, more);
        self.bytes += more;
        Ok(())
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        let mut state = self.account.memory.state.lock();
        // An evicted connection has already released its memory.
        if self.bytes > 0 && !self.account.closed.is_cancelled() {
            state.remove(&self.account, self.pool, self.bytes);
        }
    }
}

impl ClientUsage {
    fn connection(&self, account: &MemoryAccount) -> Option<&ConnectionUsage> {
        self.tenants.get(&account.tenant)?.get(&account.address)
    }

    fn share(&self, account: &MemoryAccount, pool: Pool) -> Share {
        let tenants = self.pools.get(&pool);
        let (used, total) = tenants.map_or((0, 0), |all| (all.get(&account.tenant), all.total()));
        account.share(pool, used, total)
    }

    fn add(&mut self, account: &MemoryAccount, pool: Pool, bytes: usize) {
        if bytes == 0 {
            return;
        }
        let connections = self.tenants.entry(account.tenant.clone()).or_default();
        let connection = connections.entry(Arc::clone(&account.address));
        let connection = connection.or_insert_with(|| ConnectionUsage {
            used: Ledger::default(),
            identity: account.identity.clone(),
            is_authorized: false,
            closed: account.closed.clone(),
            slots: account.slots.clone(),
        });
        connection.used.add(&pool, bytes);
        self.pools
            .entry(pool)
            .or_default()
            .add(&account.tenant, bytes);
    }

    fn remove(&mut self, account: &MemoryAccount, pool: Pool, bytes: usize) {
        let Some(connections) = self.tenants.get_mut(&account.tenant) else {
            return;
        };
        let Some(connection) = connections.get_mut(&account.address) else {
            return;
        };
        connection.used.remove(&pool, bytes);
        self.pools
            .entry(pool)
            .or_default()
            .remove(&account.tenant, bytes);
        if connection.used.total() == 0 {
            connections.remove(&account.address);
        }
        if connections.is_empty() {
            self.tenants.remove(&account.tenant);
        }
    }

    /// Evicts connections until `bytes` more fit in the share of the account's tenant.
    fn make_space(
        &mut self,
        account: &MemoryAccount,
        pool: Pool,
        bytes: usize,
    ) -> Result<(), ShareExhausted> {
        loop {
            let share = self.share(account, pool);
            let is_open = !account.closed.is_cancelled();
            if is_open && share.fits(bytes) {
                return Ok(());
            }
            let victim = self
                .own_victim(account, pool, bytes)
                .or_else(|| self.foreign_victim(account, pool, share.used + bytes));
            let Some((tenant, address)) = victim.filter(|_| is_open) else {
                return Err(ShareExhausted {
                    pool,
                    tenant: account.tenant.clone(),
                    amount: share.used,
                });
            };
            self.evict(&tenant, &address, pool);
        }
    }

    /// Chooses the largest unauthorized connection of the account's tenant.
    ///
    /// An unauthorized account may only evict one that uses more than twice as much. Otherwise,
    /// clients with equal needs would evict each other repeatedly.
    fn own_victim(
        &self,
        account: &MemoryAccount,
        pool: Pool,
        bytes: usize,
    ) -> Option<(Tenant, Arc<str>)> {
        let used_min = match self.connection(account) {
            Some(own) if own.is_authorized => 0,
            own => 2 * (own.map_or(0, |own| own.used.get(&pool)) + bytes),
        };
        let is_victim = |it: &ConnectionUsage| !it.is_authorized && it.used.get(&pool) > used_min;
        self.largest_connection(&account.tenant, pool, is_victim)
    }

    /// Chooses a connection of another tenant, so that the account's tenant can use `wanted` in total.
    /// Tenants without an authorized connection go first, and then the largest one.
    fn foreign_victim(
        &self,
        account: &MemoryAccount,
        pool: Pool,
        wanted: usize,
    ) -> Option<(Tenant, Arc<str>)> {
        if !account.is_within_quota(pool, wanted) {
            return None;
        }
        let capacity = account.memory.capacities.get(&pool);
        let is_authorized = self.is_authorized(&account.tenant);
        let kept = wanted.saturating_mul(RECLAIM_FACTOR);
        let kept_unauthorized = if is_authorized {
            capacity / UNAUTHORIZED_KEPT_DIVISOR
        } else {
            kept
        };
        let may_reclaim = is_authorized || wanted <= capacity / UNAUTHORIZED_RECLAIM_DIVISOR;
        let tenants = self.pools.get(&pool)?.iter();
        let (tenant, _) = tenants
            .filter(|(tenant, used)| *used > kept_unauthorized && !self.is_authorized(tenant))
            .max_by_key(|(_, used)| *used)
            .or_else(|| {
                self.largest_tenant(pool)
                    .filter(|(_, used)| may_reclaim && *used > kept)
            })?;
        self.largest_connection(tenant, pool, |_| true)
    }

    fn is_authorized(&self, tenant: &Tenant) -> bool {
        self.tenants
            .get(tenant)
            .is_some_and(|all| all.values().any(|it| it.is_authorized))
    }

    /// Chooses the connection to close because the account's tenant has too many unsent responses.
    fn slowest_connection(&self, account: &MemoryAccount) -> Option<(Tenant, Arc<str>)> {
        let pool = Pool::Responses;
        let is_crowded_out = account.is_within_quota(pool, self.share(account, pool).used);
        let tenant = if is_crowded_out {
            self.largest_tenant(pool)?.0
        } else {
            &account.tenant
        };
        self.largest_connection(tenant, pool, |_| true)
    }

    fn largest_tenant(&self, pool: Pool) -> Option<(&Tenant, usize)> {
        self.pools.get(&pool)?.iter().max_by_key(|(_, used)| *used)
    }

    fn largest_connection(
        &self,
        tenant: &Tenant,
        pool: Pool,
        filter: impl Fn(&ConnectionUsage) -> bool,
    ) -> Option<(Tenant, Arc<str>)> {
        let connections = self
            .tenants
            .get(tenant)?
            .iter()
            .filter(|&(_, it)| filter(it));
        let (address, _) =
            connections.max_by_key(|(_, it)| (it.used.get(&pool), !it.is_authorized))?;
        Some((tenant.clone(), Arc::clone(address)))
    }

    /// Closes a connection, and releases all that it uses.
    fn close(&mut self, tenant: &Tenant, address: &str) -> Option<ConnectionUsage> {
        let connections = self.tenants.get_mut(tenant)?;
        let connection = connections.remove(address)?;
        if connections.is_empty() {
            self.tenants.remove(tenant);
        }
        for (pool, used) in connection.used.iter() {
            self.pools.entry(*pool).or_default().remove(tenant, used);
        }
        connection.closed.cancel();
        Some(connection)
    }

    fn evict(&mut self, tenant: &Tenant, address: &str, exhausted: Pool) {
        let Some(connection) = self.close(tenant, address) else {
            return;
        };
        if self.may_log() {
            tracing::warn!(
                %tenant,
                client = address,
                used = connection.used.get(&exhausted),
                "the pool {exhausted} is exhausted; closed the connection that used the most memory \
                 (logged once a minute)"
            );
        }
    }

    fn may_log(&mut self) -> bool {
        let now = Instant::now();
        let is_due = self
            .logged_at
            .is_none_or(|at| now.duration_since(at) >= LOG_INTERVAL);
        if is_due {
            self.logged_at = Some(now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use super::*;

    /// Returns a client memory with this many bytes per pool, and four connections.
    fn memory(bytes: u64, quotas: Quotas) -> Arc<ClientMemory> {
        let shares = MemoryShares {
            calls: bytes,
            reads: bytes,
            responses: bytes,
            ..MemoryShares::of(0)
        };
        ClientMemory::new(&shares, 4, Arc::new(quotas))
    }

    fn peer(namespace: &str, port: u16) -> Peer {
        let identity = Some(
            format!("spiffe://td/ns/{namespace}/sa/app")
                .parse()
                .unwrap(),
        );
        Peer {
            address: format!("10.0.0.1:{port}"),
            identity,
            namespace_uid: None,
        }
    }

    fn accept(memory: &Arc<ClientMemory>, peer: Peer) -> Result<AcceptedConnection, Pool> {
        let accepted = AcceptedConnection::new(Box::new(tokio::io::duplex(1).0), peer);
        memory.accept(accepted).map_err(|error| error.pool)
    }

    fn used(memory: &ClientMemory) -> [usize; 3] {
        [Pool::Calls, Pool::Reads, Pool::Responses].map(|pool| memory.used(pool).0)
    }

    fn closed<const N: usize>(accounts: &[MemoryAccount; N]) -> [bool; N] {
        accounts
            .each_ref()
            .map(|account| account.closed.is_cancelled())
    }

    #[test]
    fn tenant_evicts_its_own_unauthorized_connections() {
        let memory = memory(1_000, Quotas::default());
        let accounts = [("a", 1), ("a", 2), ("a", 3), ("b", 4)];
        let accounts = accounts.map(|(namespace, port)| memory.account(&peer(namespace, port)));
        let reservations: Vec<_> = iter::zip(&accounts, [100, 200, 300, 200])
            .map(|(account, bytes)| account.reserve(Pool::Calls, bytes).unwrap())
            .collect();
        let refused = accounts[0].reserve(Pool::Calls, 50).unwrap_err();
        let tenant = Tenant::named("a");
        assert_eq!(
            refused,
            ShareExhausted {
                pool: Pool::Calls,
                tenant,
                amount: 600
            }
        );
        let _more = accounts[0].reserve(Pool::Calls, 49).unwrap();
        assert_eq!(closed(&accounts), [false, false, true, false]);
        assert!(
            accounts[2].reserve(Pool::Reads, 1).is_err(),
            "it is evicted"
        );
        accounts[0].mark_authorized();
        accounts[1].mark_authorized();
        accounts[3].mark_authorized();
        assert!(accounts[0].reserve(Pool::Calls, 252).is_err());
        assert_eq!(closed(&accounts), [false, false, true, false]);
        drop(reservations);
        assert_eq!(
            used(&memory),
            [49, 0, 0],
            "evicted memory must be released only once"
        );
    }

    /// Reserves memory for a read that is then authorized.
    fn authorized_read(account: &MemoryAccount, bytes: usize) -> MemoryReservation {
        let reservation = account.reserve(Pool::Reads, bytes).unwrap();
        account.mark_authorized();
        reservation
    }

    #[test]
    fn many_full_tenants_leave_room_for_a_first_call() {
        let memory = memory(6_400, Quotas::default());
        let accounts = ["a", "b", "c", "d"].map(|namespace| memory.account(&peer(namespace, 1)));
        let _full: Vec<_> = iter::zip(&accounts, [4_800, 1_200, 300])
            .map(|(account, bytes)| authorized_read(account, bytes))
            .collect();
        assert!(accounts[3].reserve(Pool::Reads, 101).is_err());
        assert_eq!(closed(&accounts), [false; 4]);
        let _reclaimed = accounts[3].reserve(Pool::Reads, 100).unwrap();
        assert_eq!(closed(&accounts), [true, false, false, false]);
    }

    #[test]
    fn lasting_leak_leaves_thirty_percent_to_another_tenant() {
        let memory = memory(1_000, Quotas::default());
        let shop = memory.account(&peer("shop", 1));
        let mut leaked = Vec::new();
        let mut leak = |ports: std::ops::Range<u16>| {
            for account in ports.map(|port| memory.account(&peer("leaky", port))) {
                leaked.extend(account.reserve(Pool::Reads, 10));
                account.mark_authorized();
            }
        };
        leak(0..100);
        let mut held = authorized_read(&shop, 1);
        held.grow(300).unwrap();
        leak(100..200);
        assert!(held.grow(301).is_err());
        assert_eq!(used(&memory), [0, 900, 0]);
    }

    #[test]
    fn tenant_without_permissions_keeps_a_sixteenth() {
        let memory = memory(1_600, Quotas::default());
        let accounts = [("nobody", 1), ("nobody", 2), ("shop", 3)];
        let accounts = accounts.map(|(namespace, port)| memory.account(&peer(namespace, port)));
        let _held =
            [(0, 101), (1, 100)].map(|(it, bytes)| accounts[it].reserve(Pool::Reads, bytes));
        let mut held = authorized_read(&accounts[2], 1);
        held.grow(1_125).unwrap();
        assert!(held.grow(1_126).is_err());
        assert_eq!(closed(&accounts), [true, false, false]);
    }

    #[test]
    fn tenants_without_permissions_evict_each_other() {
        let memory = memory(6_400, Quotas::default());
        let accounts = ["big", "b", "c", "d"].map(|namespace| memory.account(&peer(namespace, 1)));
        let _big = authorized_read(&accounts[0], 4_800);
        let _held = [(1, 1_200), (2, 300), (3, 100)]
            .map(|(it, bytes)| accounts[it].reserve(Pool::Reads, bytes).unwrap());
        assert_eq!(closed(&accounts), [false, true, false, false]);
    }

    #[test]
    fn tenant_at_its_quota_evicts_no_other() {
        let quota = Quota {
            rate: None,
            share_percent: Some(1),
        };
        let memory = memory(
            1_000 << 20,
            Quotas::from_iter([(Some(Tenant::named("b")), quota)]),
        );
        let accounts = ["a", "b"].map(|namespace| memory.account(&peer(namespace, 1)));
        let large = 500 << 20;
        let limit = 10 << 20;
        let _large = (
            accounts[0].reserve(Pool::Reads, large),
            accounts[0].track_response(large),
        );
        let fits = [limit, limit + 1].map(|it| accounts[1].reserve(Pool::Reads, it).is_ok());
        assert_eq!(fits, [true, false]);
        drop(accounts[1].track_response(limit + 1));
        assert_eq!(closed(&accounts), [false, true]);
    }

    #[test]
    fn smallest_quota_holds_the_largest_message() {
        let quota = Quota {
            rate: None,
            share_percent: Some(1),
        };
        let memory = memory(
            10 * SHARE_BYTES_MIN as u64,
            Quotas::from_iter([(None, quota)]),
        );
        let account = memory.account(&peer("a", 1));
        let _response = account.track_response(SHARE_BYTES_MIN);
        let _request = account.reserve(Pool::Calls, SHARE_BYTES_MIN).unwrap();
        assert!(account.reserve(Pool::Calls, 1).is_err());
    }

    #[test]
    fn unsent_responses_close_the_largest_tenants_connection() {
        let memory = memory(100, Quotas::default());
        let accounts = [("a", 1), ("a", 2), ("b", 3)];
        let accounts = accounts.map(|(namespace, port)| memory.account(&peer(namespace, port)));
        let _slow = [
            accounts[0].track_response(35),
            accounts[1].track_response(25),
        ];
        drop(accounts[2].track_response(30));
        assert_eq!(
            accounts.each_ref().map(MemoryAccount::unsent_bytes),
            [35, 25, 0]
        );
        let _response = accounts[2].track_response(36);
        assert_eq!(closed(&accounts), [true, false, false]);
        assert_eq!(used(&memory), [0, 0, 61]);
    }

    #[test]
    fn reservation_is_released_on_drop() {
        let memory = memory(100, Quotas::default());
        let account = memory.account(&peer("a", 1));
        let mut reservation = account.reserve(Pool::Calls, 10).unwrap();
        reservation.grow(75).unwrap();
        assert!(reservation.grow(76).is_err());
        let kept = account.track(Pool::Calls, 1);
        assert_eq!(used(&memory), [76, 0, 0]);
        drop(reservation);
        assert!(
            account.reserve(Pool::Calls, 75).is_err(),
            "tracked memory must count"
        );
        drop(kept);
        assert_eq!(used(&memory), [0; 3]);
        assert!(memory.state.lock().tenants.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn connections_are_counted_while_they_are_open() {
        let memory = memory(1 << 20, Quotas::default());
        let open = [1, 2, 3].map(|port| accept(&memory, peer("a", port)).unwrap());
        assert_eq!(
            accept(&memory, peer("a", 4)).unwrap_err(),
            Pool::Connections
        );
        drop(open);
        assert_eq!(
            (memory.used(Pool::Connections), used(&memory)),
            ((0, 4), [0; 3])
        );
    }

    #[tokio::test(start_paused = true)]
    async fn tenant_without_memory_for_calls_can_connect_to_learn_that() {
        let memory = memory(20 * CONNECTION_BYTES as u64, Quotas::default());
        let account = memory.account(&peer("a", 1));
        let _full = account.reserve(Pool::Calls, 15 * CONNECTION_BYTES).unwrap();
        account.mark_authorized();
        let _open = accept(&memory, peer("a", 2)).unwrap();
        assert_eq!(accept(&memory, peer("a", 3)).unwrap_err(), Pool::Calls);
    }
}
