//! The steps with which a worker waits for what it shares with other streams, and gives it up.
//! `docs/decisions/0025-shared-resources.md` lists the rules.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use pyramid_protocol::Position;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, sleep_until};

use super::{StreamWorker, WorkerContext, WorkerStopped, read_ahead};
use crate::lease;
use crate::source::{PushContent, STALL_TIMEOUT};
use crate::status::WaitCause;

/// Whether a stream needs one of the slots for pushes after a timeout.
pub(super) enum RetrySlot {
    NotNeeded,
    Needed,
    Held { _permit: OwnedSemaphorePermit },
}

impl WorkerContext {
    /// Waits until a stream has stalled since `started_at`, while another one could push but has no
    /// memory to read into.
    pub(super) async fn wait_for_memory_contention(&self, started_at: Instant) {
        sleep_until(started_at + STALL_TIMEOUT).await;
        loop {
            self.read_context.budget.wait_for_memory_contention().await;
            if self.push_slots.available_permits() > 0 {
                return;
            }
            sleep(STALL_TIMEOUT).await;
        }
    }
}

impl StreamWorker {
    /// Waits for a turn among the streams whose pushes hang. It holds no records while it waits.
    pub(super) async fn wait_for_retry_slot(&mut self) -> Result<(), WorkerStopped> {
        self.shared.board.set_wait(&self.key, WaitCause::PushSlot);
        tokio::select! {
            biased;
            () = self.stop.cancelled() => return Err(WorkerStopped),
            Ok(permit) = Arc::clone(&self.shared.retry_slots).acquire_owned() => {
                self.retry_slot = RetrySlot::Held { _permit: permit };
            }
            changed = self.settings.changed() => changed.map_err(|_gone| WorkerStopped)?,
            () = lease::wait_until_lost(&mut self.lease) => {}
        }
        Ok(())
    }

    /// Pushes `load` if there is memory for it. Otherwise it waits for the memory, and the next
    /// step builds the push again.
    pub(super) async fn reserve_and_push(
        &mut self,
        stored: Position,
        load: PushContent,
    ) -> Result<(), WorkerStopped> {
        let bytes = load.batches.iter().map(Bytes::len).sum();
        if self
            .reservation
            .as_ref()
            .is_some_and(|reservation| reservation.bytes >= bytes)
        {
            return self.push(Some(stored), load).await.map(drop);
        }
        self.reservation = None;
        let is_retry = matches!(self.retry_slot, RetrySlot::Held { .. });
        let mut reserving = pin!(self.shared.in_flight.reserve(bytes, is_retry));
        if let Some(reservation) = (&mut reserving).now_or_never() {
            self.reservation = Some(reservation);
            return self.push(Some(stored), load).await.map(drop);
        }
        self.report_push(&load);
        drop(load);
        self.shared.board.set_wait(&self.key, WaitCause::PushSlot);
        let mut contended = pin!(self.shared.wait_for_memory_contention(Instant::now()));
        loop {
            tokio::select! {
                biased;
                () = self.stop.cancelled() => return Err(WorkerStopped),
                reservation = &mut reserving => {
                    self.reservation = Some(reservation);
                    return Ok(());
                }
                changed = self.settings.changed() => return changed.map_err(|_gone| WorkerStopped),
                () = lease::wait_until_lost(&mut self.lease) => return Ok(()),
                () = &mut contended, if self.source.is_some() => self.source = None,
                () = read_ahead(self.source.as_mut()) => {}
            }
        }
    }

    /// Gives up what the next push needs, before a backoff. The stream waits for it again.
    pub(super) fn release_turns(&mut self) {
        self.reservation = None;
        if matches!(self.retry_slot, RetrySlot::Held { .. }) {
            self.retry_slot = RetrySlot::Needed;
        }
    }

    /// Gives up everything that was prepared for the next push, because there will be none soon.
    pub(super) fn forget_next_push(&mut self) {
        (self.retry_slot, self.reservation, self.unparked) = (RetrySlot::NotNeeded, None, None);
    }
}
