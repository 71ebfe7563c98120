//! [`TwoEndedQueue`]: a lock that goes to its oldest and its newest waiter in turn.
//!
//! A client is only known to have stalled after it has had its turn for a while. In order of
//! arrival, a healthy client would wait for the turns of all clients that have stalled before it.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// A queue in which one caller at a time has the turn. Clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct TwoEndedQueue(Arc<Mutex<QueueState>>);

#[derive(Debug, Default)]
struct QueueState {
    is_taken: bool,
    waiters: VecDeque<oneshot::Sender<Turn>>,
    is_newest_next: bool,
}

/// The turn, which passes on when it is dropped.
#[derive(Debug)]
pub(super) struct Turn(Option<TwoEndedQueue>);

impl TwoEndedQueue {
    /// Returns whether no caller has the turn.
    pub(super) fn is_empty(&self) -> bool {
        !self.0.lock().is_taken
    }

    /// Waits for the turn. The future must be polled or dropped, because others wait behind it.
    pub(super) async fn turn(&self) -> Turn {
        let (sender, turn) = oneshot::channel();
        {
            let mut state = self.0.lock();
            if !std::mem::replace(&mut state.is_taken, true) {
                return Turn(Some(self.clone()));
            }
            if state.waiters.len() == state.waiters.capacity() {
                state.waiters.retain(|waiter| !waiter.is_closed());
            }
            state.waiters.push_back(sender);
        }
        turn.await
            .expect("the queue drops only the waiters that have left")
    }
}

impl QueueState {
    fn next_waiter(&mut self) -> Option<oneshot::Sender<Turn>> {
        let next = if self.is_newest_next {
            self.waiters.pop_back()
        } else {
            self.waiters.pop_front()
        };
        (self.is_taken, self.is_newest_next) = (next.is_some(), !self.is_newest_next);
        next
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        while let Some(queue) = self.0.take() {
            let Some(waiter) = queue.0.lock().next_waiter() else {
                return;
            };
            if let Err(mut refused) = waiter.send(Self(Some(queue))) {
                self.0 = refused.0.take();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::stream::FuturesUnordered;
    use futures::{FutureExt as _, StreamExt as _};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn oldest_and_newest_waiters_alternate() {
        let queue = &TwoEndedQueue::default();
        let first = queue.turn().await;
        let wait = |number| queue.turn().map(move |_turn| number);
        let mut waiters: FuturesUnordered<_> = (1..=5).map(wait).collect();
        assert!(waiters.next().now_or_never().is_none());
        drop(first);
        assert_eq!(waiters.collect::<Vec<_>>().await, [1, 5, 2, 4, 3]);
        assert!(queue.is_empty());
    }

    #[test]
    fn waiter_that_leaves_passes_the_turn_on() {
        let queue = TwoEndedQueue::default();
        let first = queue.turn().now_or_never().unwrap();
        assert!(queue.turn().now_or_never().is_none());
        let mut granted = Box::pin(queue.turn());
        assert!((&mut granted).now_or_never().is_none());
        drop(first);
        assert!(!queue.is_empty());
        drop(granted);
        assert!(queue.is_empty());
    }
}
