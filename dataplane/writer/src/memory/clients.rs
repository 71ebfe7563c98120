//! [`ClientMemory`] accounts for the connections of each tenant, and for the memory of their calls.
//!
//! A pusher has three connections. Each starts in [`Pool::Calls`], and those of a consumer move to
//! [`Pool::Attachments`] or [`Pool::Reads`] with their first such call. Consumers thus take nothing
//! from producers, and Pods that attach take nothing from those that already read.
//!
//! The end of each share is kept for running Pods:
//!
//! ```text
//! 0 ── connections of new Pods ── 90% ── of running Pods ── 95% ── requests ── 100%
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::SpiffeId;
use pyramid_protocol::limits::MESSAGE_BYTES_MAX;
use pyramid_protocol::pb::v1::{Reason, Refusal};
use pyramid_runtime::net::Peer;
use pyramid_state::{Ledger, Tenant};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Request;

use super::running_pods::RunningPods;
use super::{CONNECTION_BYTES, MemoryShares};
use crate::pool::{Pool, Quota, Quotas, Share, ShareExhausted, amount};

/// The connections of a new Pod are refused once its tenant uses this percentage of its share.
const NEW_POD_PERCENT: usize = 90;

/// The same limit for a running Pod, and for `Attach` calls. The rest is left for requests.
const RUNNING_POD_PERCENT: usize = 95;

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

/// The minimum interval between log messages about closed connections.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Accounts for the pools [`Pool::Connections`], [`Pool::Calls`], [`Pool::Attachments`],
/// [`Pool::Reads`] and [`Pool::Responses`].
///
/// Usage is also counted per connection, because only a connection can always be closed: HTTP/2
/// cannot terminate a call whose client is not consuming responses. Before a tenant is refused, it
/// takes what it needs from its own connections that never made an authorized call, from a tenant
/// that has only such connections, or from one that uses over [`RECLAIM_FACTOR`] times as much.
#[derive(Debug)]
pub struct ClientMemory {
    capacities: Ledger<Pool>,
    quotas: Arc<Quotas>,
    next_connection_id: AtomicU64,
    state: Mutex<ClientUsage>,
}

type ConnectionId = u64;

#[derive(Debug, Default)]
struct ClientUsage {
    pools: BTreeMap<Pool, Ledger>,
    /// The connections that use anything.
    connections: BTreeMap<ConnectionId, ConnectionUsage>,
    /// The same connections by size, so that a refusal scans none of them.
    ranking: BTreeSet<Rank>,
    /// The number of authorized connections of each tenant.
    authorized: Ledger,
    running: RunningPods,
    /// When a closed or refused connection was last logged.
    logged_at: Option<Instant>,
}

/// What a connection uses of one pool. The fields are in sort order.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    pool: Pool,
    is_authorized: bool,
    tenant: Tenant,
    used: usize,
    id: ConnectionId,
}

#[derive(Debug)]
struct ConnectionUsage {
    client: Arc<Client>,
    used: Ledger<Pool>,
    /// The pool that is charged [`CONNECTION_BYTES`], while the connection is open.
    pool: Option<Pool>,
    /// The pool in which the connection was when its last call was authorized.
    authorized_in: Option<Pool>,
}

/// The owner of an account.
#[derive(Debug)]
struct Client {
    peer: Peer,
    source: IpAddr,
    tenant: Tenant,
    quota: Quota,
    /// The token that is cancelled when the connection is evicted.
    closed: CancellationToken,
    /// The token that is cancelled when the connection should take no further calls.
    retired: CancellationToken,
}

/// The memory account of one connection. Clones share the account.
#[derive(Clone, Debug)]
pub struct MemoryAccount {
    memory: Arc<ClientMemory>,
    client: Arc<Client>,
    /// The connection, or `None` for memory that outlives it.
    id: Option<ConnectionId>,
}

/// A reservation in a pool, which is released on drop.
#[derive(Debug)]
pub struct MemoryReservation {
    account: MemoryAccount,
    pool: Pool,
    bytes: usize,
}

/// The charge for an open connection, which is released on drop.
#[derive(Debug)]
pub(crate) struct ConnectionPermit(MemoryAccount);

impl ClientMemory {
    /// Creates the accounting with nothing reserved.
    #[must_use]
    pub fn new(shares: &MemoryShares, connections_max: usize, quotas: Arc<Quotas>) -> Arc<Self> {
        let mut capacities = Ledger::default();
        capacities.add(&Pool::Connections, connections_max);
        capacities.add(&Pool::Calls, amount(shares.calls));
        capacities.add(&Pool::Attachments, amount(shares.attachments));
        capacities.add(&Pool::Reads, amount(shares.reads));
        capacities.add(&Pool::Responses, amount(shares.responses));
        Arc::new(Self {
            capacities,
            quotas,
            next_connection_id: AtomicU64::new(0),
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

    /// Creates the account of a new connection.
    #[must_use]
    pub fn account(self: &Arc<Self>, peer: &Peer) -> MemoryAccount {
        let tenant = Tenant::of_identity(peer.identity.as_ref());
        let client = Client {
            peer: peer.clone(),
            source: peer.source(),
            quota: self.quotas.of(&tenant),
            tenant,
            closed: CancellationToken::new(),
            retired: CancellationToken::new(),
        };
        MemoryAccount {
            memory: Arc::clone(self),
            client: Arc::new(client),
            id: Some(self.next_connection_id.fetch_add(1, Ordering::Relaxed)),
        }
    }

    /// Returns the identities of the connections on which a call was authorized.
    pub(crate) fn authorized(&self) -> BTreeSet<SpiffeId> {
        let state = self.state.lock();
        state
            .connections
            .values()
            .filter(|it| it.is_authorized())
            .filter_map(|it| it.client.peer.identity.clone())
            .collect()
    }

    /// Closes the connections of an identity.
    pub(crate) fn close_all(&self, identity: &SpiffeId) {
        let mut state = self.state.lock();
        let connections = state.connections.iter();
        let own = connections.filter(|(_, it)| it.client.peer.identity.as_ref() == Some(identity));
        let ids: Vec<_> = own.map(|(id, _)| *id).collect();
        for id in ids {
            state.close(id);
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

    /// Returns the client's IP address.
    pub(crate) fn source(&self) -> IpAddr {
        self.client.source
    }

    /// Charges the connection itself.
    ///
    /// # Errors
    ///
    /// Fails if the tenant has used up its share of the connections, or of the memory for calls.
    pub(crate) fn open_connection(&self) -> Result<ConnectionPermit, ShareExhausted> {
        let mut state = self.memory.state.lock();
        state.admit(self, Pool::Calls)?;
        state.add(self, Pool::Connections, 1);
        state.move_connection(self, Some(Pool::Calls));
        Ok(ConnectionPermit(self.clone()))
    }

    /// Reserves the memory of a new call. The first call of a consumer moves its connection to `pool`.
    ///
    /// # Errors
    ///
    /// Fails if the tenant has used up its share. A connection that cannot move is
    /// [retired](Self::retired) unless it is in use, so that refused consumers do not fill the
    /// producers' pool.
    pub(crate) fn open_call(
        &self,
        pool: Pool,
        bytes: usize,
    ) -> Result<MemoryReservation, ShareExhausted> {
        if pool != Pool::Calls {
            let mut state = self.memory.state.lock();
            // A pusher watches and attaches on the same connection, in any order.
            let movable = state.connection(self).filter(|it| {
                it.pool
                    .is_some_and(|from| from != pool && from != Pool::Attachments)
            });
            if let Some(is_in_use) = movable.map(ConnectionUsage::is_authorized) {
                state.admit(self, pool).inspect_err(|_| {
                    if !is_in_use {
                        self.client.retired.cancel();
                    }
                })?;
                state.move_connection(self, Some(pool));
            } else if pool == Pool::Attachments {
                // Pushers that are attached need the rest for their reports.
                state.make_space(self, pool, bytes, RUNNING_POD_PERCENT)?;
            }
        }
        self.reserve(pool, bytes)
    }

    /// Returns the token that is cancelled when the connection should take no further calls.
    pub(crate) fn retired(&self) -> &CancellationToken {
        &self.client.retired
    }

    /// Returns an empty reservation of the tenant, which stays charged if the connection is evicted.
    pub(crate) fn for_tenant(&self, pool: Pool) -> MemoryReservation {
        MemoryReservation {
            account: Self {
                id: None,
                ..self.clone()
            },
            pool,
            bytes: 0,
        }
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
        let bytes = if self.is_evicted() { 0 } else { bytes };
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
            && let Some(id) = state.slowest_connection(self)
        {
            state.evict(id, Pool::Responses);
        }
        reservation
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
        if let Some(id) = self.id
            && state
                .connection(self)
                .is_some_and(|it| !it.is_authorized() || it.authorized_in != it.pool)
            && let Some(mut connection) = state.take(id)
        {
            let pool = connection.pool.unwrap_or(Pool::Calls);
            connection.authorized_in = Some(pool);
            state.authorized.add(&self.client.tenant, 1);
            state
                .running
                .add(&self.client.tenant, self.client.source, pool);
            state.ranking.extend(connection.ranks(id));
            state.connections.insert(id, connection);
        }
    }

    fn is_evicted(&self) -> bool {
        self.id.is_some() && self.client.closed.is_cancelled()
    }

    /// Returns whether the tenant could use `amount` of a pool if it were alone.
    fn is_within_quota(&self, pool: Pool, amount: usize) -> bool {
        self.share(pool, 0, 0).fits(amount)
    }

    fn share(&self, pool: Pool, used: usize, total: usize) -> Share {
        self.memory.quota_in(pool, self.client.quota).share(
            self.memory.capacities.get(&pool),
            used,
            total,
        )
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
        state.make_space(&self.account, self.pool, more, 100)?;
        state.add(&self.account, self.pool, more);
        self.bytes += more;
        Ok(())
    }

    /// Shrinks the reservation to at most `bytes`.
    pub fn shrink(&mut self, bytes: usize) {
        let less = self.bytes.saturating_sub(bytes);
        if less > 0 {
            let mut state = self.account.memory.state.lock();
            state.remove(&self.account, self.pool, less);
            self.bytes = bytes;
        }
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.shrink(0);
    }
}

impl ConnectionPermit {
    /// Waits until the connection is evicted. The holder must then close it.
    pub(crate) async fn evicted(&self) {
        self.0.client.closed.cancelled().await;
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut state = self.0.memory.state.lock();
        state.move_connection(&self.0, None);
        state.remove(&self.0, Pool::Connections, 1);
    }
}

impl ConnectionUsage {
    fn is_authorized(&self) -> bool {
        self.authorized_in.is_some()
    }

    fn rank(&self, id: ConnectionId, pool: Pool) -> Rank {
        Rank {
            pool,
            is_authorized: self.is_authorized(),
            tenant: self.client.tenant.clone(),
            used: self.used.get(&pool),
            id,
        }
    }

    fn ranks(&self, id: ConnectionId) -> impl Iterator<Item = Rank> {
        self.used.iter().map(move |(pool, _)| self.rank(id, *pool))
    }
}

impl ClientUsage {
    fn connection(&self, account: &MemoryAccount) -> Option<&ConnectionUsage> {
        self.connections.get(&account.id?)
    }

    fn share(&self, account: &MemoryAccount, pool: Pool) -> Share {
        let tenant = &account.client.tenant;
        let tenants = self.pools.get(&pool);
        let (used, total) = tenants.map_or((0, 0), |all| (all.get(tenant), all.total()));
        account.share(pool, used, total)
    }

    fn add(&mut self, account: &MemoryAccount, pool: Pool, bytes: usize) {
        if bytes > 0 {
            let tenants = self.pools.entry(pool).or_default();
            tenants.add(&account.client.tenant, bytes);
            self.update_connection(account, pool, |used| used.add(&pool, bytes));
        }
    }

    fn remove(&mut self, account: &MemoryAccount, pool: Pool, bytes: usize) {
        // An evicted connection has already released its memory.
        if !account.is_evicted() {
            let tenants = self.pools.entry(pool).or_default();
            tenants.remove(&account.client.tenant, bytes);
            self.update_connection(account, pool, |used| used.remove(&pool, bytes));
        }
    }

    /// Changes what the account's connection uses of `pool`, and its rank.
    fn update_connection(
        &mut self,
        account: &MemoryAccount,
        pool: Pool,
        change: impl FnOnce(&mut Ledger<Pool>),
    ) {
        let Some(id) = account.id else {
            return;
        };
        let connection = self
            .connections
            .entry(id)
            .or_insert_with(|| ConnectionUsage {
                client: Arc::clone(&account.client),
                used: Ledger::default(),
                pool: None,
                authorized_in: None,
            });
        self.ranking.remove(&connection.rank(id, pool));
        change(&mut connection.used);
        if connection.used.get(&pool) > 0 {
            self.ranking.insert(connection.rank(id, pool));
        } else if connection.used.total() == 0 {
            self.take(id);
        }
    }

    /// Moves the charge of [`CONNECTION_BYTES`] to another pool, or releases it.
    fn move_connection(&mut self, account: &MemoryAccount, to: Option<Pool>) {
        let Some(connection) = account.id.and_then(|id| self.connections.get_mut(&id)) else {
            return;
        };
        if let Some(from) = std::mem::replace(&mut connection.pool, to) {
            self.remove(account, from, CONNECTION_BYTES);
        }
        if let Some(to) = to {
            self.add(account, to, CONNECTION_BYTES);
        }
    }

    /// Makes space for the account's connection in `pool`.
    fn admit(&mut self, account: &MemoryAccount, pool: Pool) -> Result<(), ShareExhausted> {
        let client = &*account.client;
        let is_new = !self.running.contains(&client.tenant, client.source, pool);
        let percent = if is_new {
            NEW_POD_PERCENT
        } else {
            RUNNING_POD_PERCENT
        };
        let needs = [
            Some((pool, CONNECTION_BYTES)),
            (pool == Pool::Calls).then_some((Pool::Connections, 1)),
            // A Pod that attaches will also read.
            (pool == Pool::Attachments && is_new).then_some((Pool::Reads, CONNECTION_BYTES)),
        ];
        let mut needs = needs.into_iter().flatten();
        let admitted =
            needs.try_for_each(|(pool, amount)| self.make_space(account, pool, amount, percent));
        if let Err(error) = &admitted
            && self.may_log()
        {
            let client = client.peer.address.as_str();
            tracing::warn!(
                client,
                "refused a connection: {error} (logged once a minute)"
            );
        }
        admitted
    }

    /// Evicts connections until the account's tenant uses less than `percent` of its share, and
    /// `bytes` more fit in it.
    fn make_space(
        &mut self,
        account: &MemoryAccount,
        pool: Pool,
        bytes: usize,
        percent: usize,
    ) -> Result<(), ShareExhausted> {
        loop {
            let share = self.share(account, pool);
            let wanted = share
                .used
                .saturating_add(bytes)
                .max(share.used * 100 / percent + 1);
            let is_open = !account.is_evicted();
            if is_open && wanted <= share.limit {
                return Ok(());
            }
            let victim = self
                .own_victim(account, pool, bytes)
                .or_else(|| self.foreign_victim(account, pool, wanted));
            let Some(id) = victim.filter(|_| is_open) else {
                return Err(ShareExhausted {
                    pool,
                    tenant: account.client.tenant.clone(),
                    amount: share.used,
                });
            };
            self.evict(id, pool);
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
    ) -> Option<ConnectionId> {
        let used_min = match self.connection(account) {
            Some(own) if own.is_authorized() => 0,
            own => 2 * (own.map_or(0, |own| own.used.get(&pool)) + bytes),
        };
        let largest = self.highest_rank(&account.client.tenant, pool, false)?;
        (largest.used > used_min).then_some(largest.id)
    }

    /// Chooses a connection of another tenant, so that the account's tenant can use `wanted` in total.
    /// Tenants without an authorized connection go first, and then the largest one.
    fn foreign_victim(
        &self,
        account: &MemoryAccount,
        pool: Pool,
        wanted: usize,
    ) -> Option<ConnectionId> {
        if !account.is_within_quota(pool, wanted) {
            return None;
        }
        let capacity = account.memory.capacities.get(&pool);
        let is_authorized = self.is_authorized(&account.client.tenant);
        let kept = wanted.saturating_mul(RECLAIM_FACTOR);
        let kept_unauthorized = if is_authorized {
            capacity / UNAUTHORIZED_KEPT_DIVISOR
        } else {
            kept
        };
        let may_reclaim = is_authorized || wanted <= capacity / UNAUTHORIZED_RECLAIM_DIVISOR;
        let unauthorized = self.connection_to_evict(pool, |tenant, used| {
            used > kept_unauthorized && !self.is_authorized(tenant)
        });
        unauthorized
            .or_else(|| self.connection_to_evict(pool, |_, used| may_reclaim && used > kept))
    }

    fn is_authorized(&self, tenant: &Tenant) -> bool {
        self.authorized.get(tenant) > 0
    }

    /// Chooses the connection to close because the account's tenant has too many unsent responses.
    fn slowest_connection(&self, account: &MemoryAccount) -> Option<ConnectionId> {
        let pool = Pool::Responses;
        let is_crowded_out = account.is_within_quota(pool, self.share(account, pool).used);
        if is_crowded_out {
            self.connection_to_evict(pool, |_, _| true)
        } else {
            self.largest_connection(&account.client.tenant, pool)
        }
    }

    /// Returns the largest connection of the largest tenant that has one and passes the filter.
    fn connection_to_evict(
        &self,
        pool: Pool,
        filter: impl Fn(&Tenant, usize) -> bool,
    ) -> Option<ConnectionId> {
        let tenants = self.pools.get(&pool)?.iter();
        let (_, id) = tenants
            .filter(|&(tenant, used)| filter(tenant, used))
            .filter_map(|(tenant, used)| Some((used, self.largest_connection(tenant, pool)?)))
            .max()?;
        Some(id)
    }

    fn largest_connection(&self, tenant: &Tenant, pool: Pool) -> Option<ConnectionId> {
        let ranks =
            [false, true].map(|is_authorized| self.highest_rank(tenant, pool, is_authorized));
        let largest = ranks
            .into_iter()
            .flatten()
            .max_by_key(|it| (it.used, !it.is_authorized))?;
        Some(largest.id)
    }

    fn highest_rank(&self, tenant: &Tenant, pool: Pool, is_authorized: bool) -> Option<&Rank> {
        let bound = |used| Rank {
            pool,
            is_authorized,
            tenant: tenant.clone(),
            used,
            id: 0,
        };
        self.ranking.range(bound(0)..bound(usize::MAX)).next_back()
    }

    /// Removes a connection from all indexes. What it uses stays charged to its tenant.
    fn take(&mut self, id: ConnectionId) -> Option<ConnectionUsage> {
        let connection = self.connections.remove(&id)?;
        for rank in connection.ranks(id) {
            self.ranking.remove(&rank);
        }
        if let Some(pool) = connection.authorized_in {
            let client = &connection.client;
            self.authorized.remove(&client.tenant, 1);
            self.running.remove(&client.tenant, client.source, pool);
        }
        Some(connection)
    }

    /// Closes a connection, and releases all that it uses.
    fn close(&mut self, id: ConnectionId) -> Option<ConnectionUsage> {
        let connection = self.take(id)?;
        for (pool, used) in connection.used.iter() {
            let tenants = self.pools.entry(*pool).or_default();
            tenants.remove(&connection.client.tenant, used);
        }
        connection.client.closed.cancel();
        Some(connection)
    }

    fn evict(&mut self, id: ConnectionId, exhausted: Pool) {
        let Some(connection) = self.close(id) else {
            return;
        };
        if self.may_log() {
            tracing::warn!(
                tenant = %connection.client.tenant,
                client = connection.client.peer.address.as_str(),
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
mod tests;
