//! [`FairLimit`]: a limit that is shared fairly among client IP addresses.
//!
//! One client must not be able to lock out the others by starting work that it never finishes. When
//! the limit is reached, the address with the most units therefore loses its oldest [`Permit`].
//! Work that completes promptly is rarely the oldest.

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// A pool of units, such as connections or bytes, that clients hold permits for. Clones share the
/// pool.
#[derive(Clone, Debug)]
pub struct FairLimit {
    units_max: usize,
    state: Arc<Mutex<FairLimitState>>,
}

#[derive(Debug, Default)]
struct FairLimitState {
    units: usize,
    next_permit_id: u64,
    sources: HashMap<IpAddr, SourcePermits>,
}

/// The permits held by the clients at one address.
#[derive(Debug, Default)]
struct SourcePermits {
    units: usize,
    /// The units of each permit, oldest first. Dropping the sender revokes the permit.
    permits: BTreeMap<u64, (usize, oneshot::Sender<()>)>,
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl FairLimit {
    /// Creates a limit of `units_max` units across all permits.
    #[must_use]
    pub fn new(units_max: usize) -> Self {
        Self {
            units_max,
            state: Arc::default(),
        }
    }

    /// Grants a permit immediately. While the limit is exceeded, the address with the most units
    /// loses its oldest permit. That address may be `source` itself.
    ///
    /// Use this for short work that is cheap to repeat, such as receiving a request.
    #[must_use]
    pub fn grant(&self, source: IpAddr, units: usize) -> Permit {
        let mut state = self.state.lock();
        let permit = self.add(&mut state, source, units);
        while state.units > self.units_max
            && let Some((largest, _)) = state.largest_holder()
        {
            state.revoke_oldest(largest);
        }
        permit
    }

    /// Grants a permit for one unit if a unit is free, or if another address holds at least two
    /// more units than `source`. In the latter case, that address loses its oldest permit.
    ///
    /// Use this for work that is expensive to repeat, such as a connection. Clients with equal
    /// shares do not evict each other.
    #[must_use]
    pub fn try_grant(&self, source: IpAddr) -> Option<Permit> {
        let mut state = self.state.lock();
        if state.units >= self.units_max {
            let own = state.sources.get(&source).map_or(0, |own| own.units);
            let (largest, _) = state
                .largest_holder()
                .filter(|(_, units)| *units > own + 1)?;
            state.revoke_oldest(largest);
        }
        Some(self.add(&mut state, source, 1))
    }

    fn add(&self, state: &mut FairLimitState, address: IpAddr, units: usize) -> Permit {
        let (sender, revocation) = oneshot::channel();
        let permit_id = state.next_permit_id;
        state.next_permit_id += 1;
        state.units += units;
        let source = state.sources.entry(address).or_default();
        source.units += units;
        source.permits.insert(permit_id, (units, sender));
        let turn = Arc::clone(&source.turn);
        Permit {
            limit: self.clone(),
            address,
            permit_id,
            revocation,
            turn,
        }
    }
}

impl FairLimitState {
    /// Returns the address with the most units, and that number. The oldest permit breaks ties.
    fn largest_holder(&self) -> Option<(IpAddr, usize)> {
        let age = |source: &SourcePermits| Reverse(source.permits.keys().next().copied());
        let largest = self
            .sources
            .iter()
            .max_by_key(|(_, source)| (source.units, age(source)));
        largest.map(|(address, source)| (*address, source.units))
    }

    fn revoke_oldest(&mut self, address: IpAddr) {
        let source = self.sources.get(&address);
        if let Some(oldest) = source.and_then(|source| source.permits.keys().next().copied()) {
            self.remove(address, oldest);
        }
    }

    /// Removes a permit, unless it was already revoked.
    fn remove(&mut self, address: IpAddr, permit_id: u64) {
        let Entry::Occupied(mut source) = self.sources.entry(address) else {
            return;
        };
        let Some((units, _sender)) = source.get_mut().permits.remove(&permit_id) else {
            return;
        };
        self.units -= units;
        source.get_mut().units -= units;
        if source.get().permits.is_empty() {
            source.remove();
        }
    }
}

/// Units of a [`FairLimit`]. They are released when the permit is revoked or dropped.
#[derive(Debug)]
pub struct Permit {
    limit: FairLimit,
    address: IpAddr,
    permit_id: u64,
    revocation: oneshot::Receiver<()>,
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl Permit {
    /// Waits until the permit is revoked. The holder must then abort its work.
    pub async fn revoked(&mut self) {
        poll_fn(|cx| self.poll_revoked(cx)).await;
    }

    /// Polls for the revocation of the permit.
    pub fn poll_revoked(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.revocation.is_terminated() {
            let _revoked = ready!(Pin::new(&mut self.revocation).poll(cx));
        }
        Poll::Ready(())
    }

    /// Returns a lock shared by all permits of this address. If requests hold it while they wait in
    /// a queue, the address occupies one slot in the queue instead of one per permit.
    #[must_use]
    pub fn turn(&self) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(&self.turn)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.limit.state.lock().remove(self.address, self.permit_id);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn address(last: u8) -> IpAddr {
        Ipv4Addr::new(10, 0, 0, last).into()
    }

    fn poll_once(permit: &mut Permit) -> bool {
        permit
            .poll_revoked(&mut Context::from_waker(std::task::Waker::noop()))
            .is_ready()
    }

    fn revoked(permits: &mut [Permit]) -> Vec<bool> {
        permits.iter_mut().map(poll_once).collect()
    }

    #[test]
    fn flooding_address_loses_its_oldest_permits() {
        let limit = FairLimit::new(4);
        let mut victim = limit.grant(address(1), 1);
        let mut flood: Vec<_> = (0..5).map(|_| limit.grant(address(2), 1)).collect();
        assert_eq!(revoked(&mut flood), [true, true, false, false, false]);
        let mut newcomer = limit.grant(address(3), 1);
        assert_eq!(revoked(&mut flood), [true, true, true, false, false]);
        assert!(!poll_once(&mut victim) && !poll_once(&mut newcomer));
    }

    #[test]
    fn large_permit_evicts_only_what_it_needs() {
        let limit = FairLimit::new(10);
        let mut small: Vec<_> = (0..10).map(|_| limit.grant(address(2), 1)).collect();
        let mut large = limit.grant(address(1), 3);
        assert_eq!(
            revoked(&mut small)
                .iter()
                .filter(|poll_once| **poll_once)
                .count(),
            3
        );
        assert!(!poll_once(&mut large));
        // This request exceeds the whole limit.
        assert!(poll_once(&mut limit.grant(address(3), 11)));
    }

    #[test]
    fn equal_shares_do_not_evict_each_other() {
        let limit = FairLimit::new(4);
        let mut first: Vec<_> = (0..4).filter_map(|_| limit.try_grant(address(1))).collect();
        assert_eq!(first.len(), 4);
        assert!(
            limit.try_grant(address(1)).is_none(),
            "the address already holds every permit"
        );
        let second: Vec<_> = (0..4).filter_map(|_| limit.try_grant(address(2))).collect();
        assert_eq!(
            (revoked(&mut first), second.len()),
            (vec![true, true, false, false], 2)
        );
        drop(second);
        assert!(limit.try_grant(address(3)).is_some());
    }

    #[test]
    fn dropped_and_revoked_permits_leave_no_state() {
        let limit = FairLimit::new(2);
        let permits: Vec<_> = (0..5).map(|last| limit.grant(address(last), 1)).collect();
        drop(permits);
        let state = limit.state.lock();
        assert_eq!((state.units, state.sources.len()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn revoked_permit_stays_revoked() {
        let limit = FairLimit::new(1);
        let mut permit = limit.grant(address(1), 1);
        let _newer = limit.grant(address(1), 1);
        permit.revoked().await;
        permit.revoked().await;
    }
}
