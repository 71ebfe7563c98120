//! [`Window`]: the requests that a session has read and not answered. Each has one [`Reservation`],
//! which counts against all limits of the session until it is dropped.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use pyramid_protocol::limits::APPEND_BYTES_MAX;
use pyramid_protocol::pb::v1::{self as pb, Refusal};
use tokio::time::Instant;

use crate::log::admission::{APPEND_OVERHEAD_BYTES, Permit};
use crate::member::allowance::Allowance;
use crate::member::refusals;
use crate::memory::{MemoryAccount, MemoryReservation};
use crate::pool::{Pool, ShareExhausted};

/// The memory that a session needs for each stream, and for each request that is not admitted.
const ITEM_BYTES: usize = 512;

/// The number of such items that the reservation of the call covers.
pub(super) const PREPAID_ITEMS: usize = 4;

/// The maximum number of appends in flight per session.
const SESSION_APPENDS_MAX: usize = 4096;

/// The maximum bytes that a session may hold back, equal to the size of the largest append.
const SESSION_HELD_BYTES_MAX: usize = APPEND_BYTES_MAX;

/// Keeps the responses of a session in request order, and bounds what waits for them.
pub(super) struct Window {
    /// The responses in request order, with `None` for appends that are still in flight.
    responses: VecDeque<Option<pb::AppendResponse>>,
    /// The number of responses returned so far, which is also the request number of the first
    /// element of `responses`.
    returned_count: usize,
    /// The bytes of all reservations, and of those that are held back.
    bytes: Arc<AtomicUsize>,
    held_bytes: Arc<AtomicUsize>,
    /// The memory for the items beyond [`PREPAID_ITEMS`].
    item_memory: MemoryReservation,
}

/// The place of one request in a [`Window`], and its memory.
pub(super) struct Reservation {
    /// The zero-based number of the request within the session.
    pub(super) number: usize,
    pub(super) arrived_at: Instant,
    in_window: Charge,
    held: Option<Charge>,
    /// The memory of the request, until admission accounts for it.
    memory: Option<MemoryReservation>,
}

/// Bytes that are part of a total until this value is dropped.
struct Charge {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

impl Window {
    pub(super) fn new(account: &MemoryAccount) -> Self {
        Self {
            responses: VecDeque::new(),
            returned_count: 0,
            bytes: Arc::default(),
            held_bytes: Arc::default(),
            item_memory: account.track(Pool::Calls, 0),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.responses.is_empty()
    }

    /// Returns whether a session with `queued` appends in the appender may take another request.
    pub(super) fn has_room(&self, queued: usize, allowance: &Allowance) -> bool {
        let bytes = self.bytes.load(Ordering::Relaxed) + queued * APPEND_OVERHEAD_BYTES;
        self.responses.len() < SESSION_APPENDS_MAX
            && self.held_bytes.load(Ordering::Relaxed) < SESSION_HELD_BYTES_MAX
            && bytes < allowance.window_bytes()
    }

    /// Reserves the next place for a request of `bytes`, and takes over its `memory`. The session
    /// has `streams` streams, and `queued` appends in the appender.
    pub(super) fn reserve(
        &mut self,
        bytes: usize,
        memory: Option<MemoryReservation>,
        streams: usize,
        queued: usize,
    ) -> Result<Reservation, ShareExhausted> {
        let items = streams + self.responses.len() - queued + 1;
        self.item_memory.grow(item_bytes(items))?;
        let number = self.returned_count + self.responses.len();
        self.responses.push_back(None);
        Ok(Reservation {
            number,
            arrived_at: Instant::now(),
            in_window: Charge::new(&self.bytes, bytes),
            held: None,
            memory,
        })
    }

    /// Counts a request as held back, until it is admitted or answered.
    pub(super) fn hold(&self, reservation: &mut Reservation, account: &MemoryAccount) {
        let bytes = reservation.bytes();
        let track = || account.track(Pool::Calls, bytes);
        reservation.memory.get_or_insert_with(track);
        reservation.held = Some(Charge::new(&self.held_bytes, bytes));
    }

    /// Puts the response to a request in its place.
    #[expect(
        clippy::needless_pass_by_value,
        reason = "the response ends the reservation"
    )]
    pub(super) fn respond(
        &mut self,
        reservation: Reservation,
        result: Result<pb::Appended, Refusal>,
    ) {
        let index = reservation.number - self.returned_count;
        if let Some(response) = self.responses.get_mut(index) {
            *response = Some(refusals::append_response(result));
        }
    }

    /// Adds the response to a request that could not be read.
    pub(super) fn refuse_unread(&mut self, refusal: Refusal) {
        let response = refusals::append_response(Err(refusal));
        self.responses.push_back(Some(response));
    }

    /// Removes the response to the oldest request, if it has one.
    pub(super) fn pop_response(&mut self) -> Option<pb::AppendResponse> {
        let response = self.responses.pop_front_if(|it| it.is_some())?;
        self.returned_count += 1;
        response
    }

    /// Frees what earlier requests have needed, once all of them are answered.
    pub(super) fn shrink(&mut self, streams: usize) {
        self.item_memory.shrink(item_bytes(streams));
        self.responses.shrink_to(PREPAID_ITEMS);
    }
}

fn item_bytes(items: usize) -> usize {
    items.saturating_sub(PREPAID_ITEMS) * ITEM_BYTES
}

impl Reservation {
    /// Returns the plain size of the request's records and cursor.
    pub(super) fn bytes(&self) -> usize {
        self.in_window.bytes
    }

    /// Releases all but the place in the window, because the session no longer keeps the request.
    pub(super) fn release_request(&mut self) {
        self.held = None;
        self.memory = None;
    }

    /// Lets `permit` account for the request. Unlike this reservation, the permit travels with the
    /// append, so a client that stops reading its responses holds none.
    ///
    /// A tenant's only append is admitted even if it exceeds the tenant's share. Its memory then
    /// stays reserved here.
    pub(super) fn transfer_to(
        &mut self,
        permit: &Permit,
        is_compressed: bool,
        account: &MemoryAccount,
    ) -> Result<(), ShareExhausted> {
        self.held = None;
        if !permit.exceeds_share {
            self.memory = None;
        } else if is_compressed {
            // So far, only the compressed size was reserved.
            drop(self.memory.take());
            self.memory = Some(account.reserve(Pool::Calls, self.bytes())?);
        }
        Ok(())
    }
}

impl Charge {
    fn new(total: &Arc<AtomicUsize>, bytes: usize) -> Self {
        total.fetch_add(bytes, Ordering::Relaxed);
        let total = Arc::clone(total);
        Self { total, bytes }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
