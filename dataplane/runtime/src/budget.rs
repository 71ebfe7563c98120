//! [`Budget`]: a limit on memory, with the rule that a stalled holder yields to a waiter.
//!
//! Only a holder knows that it has stalled, and how to continue without its memory. The budget
//! therefore takes nothing away. It reports that it is contended, and stalled holders watch for
//! that.
//!
//! The oldest and the newest waiter are served in turn. A caller is only known to have stalled
//! after it has held memory for a while, so in order of arrival, a healthy one would wait that long
//! for each stalled one before it.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

/// A number of bytes that callers reserve. Clones share them.
#[derive(Clone, Debug)]
pub struct Budget(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    ledger: Mutex<Ledger>,
    is_contended: watch::Sender<bool>,
    /// Is locked by the holder that has been idle for the longest time.
    longest_idle: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Ledger {
    capacity: usize,
    used: usize,
    /// The waiters, by tickets in order of arrival.
    waiters: BTreeMap<u64, Waiter>,
    last_ticket: u64,
    is_newest_next: bool,
}

#[derive(Debug)]
struct Waiter {
    bytes: usize,
    /// Dropping the sender wakes the caller.
    _wake: oneshot::Sender<()>,
}

/// Bytes of a [`Budget`]. Dropping the reservation releases them.
#[derive(Debug)]
pub struct Reservation {
    budget: Budget,
    bytes: usize,
    /// The ticket, if the reservation had to wait. It holds nothing while that is in the ledger.
    ticket: Option<u64>,
}

impl Ledger {
    fn free(&self) -> usize {
        if self.waiters.is_empty() {
            self.capacity.saturating_sub(self.used)
        } else {
            0
        }
    }

    fn is_contended(&self) -> bool {
        !self.waiters.is_empty() || self.used > self.capacity
    }

    /// Serves waiters until the next one does not fit, so that small ones cannot starve a large
    /// one.
    fn serve_waiters(&mut self) {
        loop {
            let next = if self.is_newest_next {
                self.waiters.last_entry()
            } else {
                self.waiters.first_entry()
            };
            let Some(next) = next else {
                self.is_newest_next = false;
                return;
            };
            if next.get().bytes > self.capacity.saturating_sub(self.used) {
                return;
            }
            self.used += next.remove().bytes;
            self.is_newest_next = !self.is_newest_next;
        }
    }
}

impl Budget {
    /// Creates a budget of `capacity` bytes, and at least one.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self(Arc::new(Shared {
            ledger: Mutex::new(Ledger {
                capacity: capacity.max(1),
                ..Ledger::default()
            }),
            is_contended: watch::Sender::new(false),
            longest_idle: tokio::sync::Mutex::new(()),
        }))
    }

    /// Returns the size of the budget.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.0.ledger.lock().capacity
    }

    /// Returns the bytes that can be reserved at once, which is 0 while a caller waits.
    #[must_use]
    pub fn free(&self) -> usize {
        self.0.ledger.lock().free()
    }

    /// Waits for `bytes`, or for the whole budget if that is smaller. This method is cancel safe.
    pub async fn reserve(&self, bytes: usize) -> Reservation {
        let bytes = bytes.min(self.capacity());
        if let Some(reservation) = self.try_reserve(bytes) {
            return reservation;
        }
        let (wake, served) = oneshot::channel();
        let ticket = self.update(|ledger| {
            ledger.last_ticket += 1;
            let waiter = Waiter { bytes, _wake: wake };
            ledger.waiters.insert(ledger.last_ticket, waiter);
            ledger.last_ticket
        });
        let reservation = self.reservation(bytes, Some(ticket));
        let _closed = served.await;
        reservation
    }

    /// Reserves `bytes` if they are [free](Self::free).
    #[must_use]
    pub fn try_reserve(&self, bytes: usize) -> Option<Reservation> {
        self.reserve_if(bytes, |ledger| bytes <= ledger.free())
    }

    /// Reserves `bytes` for a caller that cannot wait, if that exceeds the capacity by at most
    /// `excess_max`. The budget is contended until the excess has been released.
    #[must_use]
    pub fn try_overdraw(&self, bytes: usize, excess_max: usize) -> Option<Reservation> {
        self.reserve_if(bytes, |ledger| {
            (ledger.used + bytes).saturating_sub(ledger.capacity) <= excess_max
        })
    }

    /// Returns whether stalled holders must release their memory.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        *self.0.is_contended.borrow()
    }

    /// Waits until the budget is contended.
    pub async fn contended(&self) {
        // The budget owns the sender, so the wait cannot fail.
        drop(self.0.is_contended.subscribe().wait_for(|it| *it).await);
    }

    fn reserve_if(&self, bytes: usize, fits: impl Fn(&Ledger) -> bool) -> Option<Reservation> {
        self.update(|ledger| fits(ledger).then(|| ledger.used += bytes))?;
        Some(self.reservation(bytes, None))
    }

    fn reservation(&self, bytes: usize, ticket: Option<u64>) -> Reservation {
        Reservation {
            budget: self.clone(),
            bytes,
            ticket,
        }
    }

    /// Changes the ledger, and then wakes the waiters and holders that this affects.
    fn update<T>(&self, change: impl FnOnce(&mut Ledger) -> T) -> T {
        let mut ledger = self.0.ledger.lock();
        let was_contended = ledger.is_contended();
        let output = change(&mut ledger);
        ledger.serve_waiters();
        if ledger.is_contended() != was_contended {
            self.0.is_contended.send_replace(!was_contended);
        }
        output
    }
}

impl Reservation {
    /// Returns the size of the reservation.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the budget that the bytes belong to.
    #[must_use]
    pub fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Splits off up to `bytes`.
    #[must_use]
    pub fn split(&mut self, bytes: usize) -> Self {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        self.budget.reservation(bytes, None)
    }

    /// Offers the bytes to waiters after `idle_time`, and completes when they are taken. Waiters
    /// take only as many offers as they need, the oldest first.
    ///
    /// The future must be polled or dropped, because later offers wait behind it.
    pub async fn reclaimed_after(&mut self, idle_time: Duration) {
        sleep(idle_time).await;
        let budget = self.budget.clone();
        let _oldest = budget.0.longest_idle.lock().await;
        budget.contended().await;
        self.release();
    }

    fn release(&mut self) {
        let bytes = take(&mut self.bytes);
        self.budget.update(|ledger| {
            let unserved = self.ticket.and_then(|it| ledger.waiters.remove(&it));
            if unserved.is_none() {
                ledger.used -= bytes;
            }
        });
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release();
    }
}

#[cfg(test)]
mod tests {
    use futures::future::BoxFuture;
    use futures::stream::FuturesUnordered;
    use futures::{FutureExt as _, StreamExt as _};
    use tokio::time::Instant;

    use super::*;

    /// Returns a call that has started to wait.
    fn waiter(budget: &Budget, bytes: usize) -> BoxFuture<'_, Reservation> {
        let mut waiter = budget.reserve(bytes).boxed();
        assert!((&mut waiter).now_or_never().is_none());
        waiter
    }

    #[test]
    fn full_budget_is_contended_only_while_a_caller_waits() {
        let budget = Budget::new(10);
        assert!(budget.try_reserve(11).is_none());
        let mut all = budget.try_reserve(10).unwrap();
        assert!(!budget.is_contended());
        let waiting = waiter(&budget, 2);
        drop(all.split(1));
        assert!(budget.is_contended());
        drop(all.split(1));
        assert!(!budget.is_contended());
        assert_eq!(waiting.now_or_never().unwrap().bytes(), 2);
    }

    #[test]
    fn oversized_waiter_is_not_overtaken_and_gets_everything() {
        let budget = Budget::new(10);
        let held = budget.try_reserve(1).unwrap();
        let oversized = waiter(&budget, 11);
        let _small = waiter(&budget, 1);
        assert!(budget.try_reserve(1).is_none());
        assert!(budget.try_reserve(0).is_some());
        drop(held);
        assert_eq!(oversized.now_or_never().unwrap().bytes(), 10);
    }

    #[test]
    fn cancelled_waiter_holds_nothing() {
        let budget = Budget::new(10);
        let _held = budget.try_reserve(6).unwrap();
        let unserved = waiter(&budget, 5);
        let served = waiter(&budget, 3);
        drop(unserved);
        assert_eq!(budget.free(), 1);
        drop(served);
        assert_eq!(budget.free(), 4);
    }

    #[test]
    fn excess_is_limited_and_causes_contention() {
        let budget = Budget::new(10);
        let _all = budget.try_reserve(10).unwrap();
        assert!(budget.try_overdraw(3, 2).is_none());
        let excess = budget.try_overdraw(2, 2).unwrap();
        assert!(budget.is_contended());
        drop(excess);
        assert!(!budget.is_contended());
    }

    #[tokio::test(start_paused = true)]
    async fn oldest_and_newest_waiters_alternate() {
        let budget = Budget::new(1);
        let held = budget.reserve(1).await;
        let wait = |number| waiter(&budget, 1).map(move |_reservation| number);
        let waiters: FuturesUnordered<_> = (1..=5).map(wait).collect();
        drop(held);
        assert_eq!(waiters.collect::<Vec<_>>().await, [1, 5, 2, 4, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn waiter_reclaims_only_the_oldest_offers_that_it_needs() {
        let budget = &Budget::new(3);
        let offer = |seconds| async move {
            let mut held = budget.reserve(1).await;
            held.reclaimed_after(Duration::from_secs(seconds)).await;
            seconds
        };
        let offers: FuturesUnordered<_> = [3, 1, 2].map(offer).into_iter().collect();
        let reclaimed = offers.take_until(sleep(Duration::from_secs(60)));
        let started_at = Instant::now();
        let waiting = async {
            sleep(Duration::from_secs(10)).await;
            let _held = budget.reserve(2).await;
            assert_eq!(started_at.elapsed().as_secs(), 10);
        };
        let (reclaimed, ()) = tokio::join!(reclaimed.collect::<Vec<_>>(), waiting);
        assert_eq!(reclaimed, [1, 2]);
    }
}
