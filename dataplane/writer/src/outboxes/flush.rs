//! The requests to flush outboxes, and the state of a flush. This module performs no I/O.
//!
//! A report shows the past, and cannot prove that a row which was just committed has been sent. So the
//! leader issues a ticket, and a pusher returns it once the stream has the rows that the database had
//! after the ticket's arrival.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};

use pyramid_protocol::StreamId;
use pyramid_protocol::outbox::NOT_LISTED;
use pyramid_protocol::pb::v1::{FlushState, FlushTicket, OutboxHost};
use tokio::sync::watch;

use super::status::Outbox;

pub(super) type TicketReceiver = watch::Receiver<Option<FlushTicket>>;

/// The tickets of one term.
pub(super) struct FlushRequests {
    last: FlushTicket,
    by_stream: BTreeMap<StreamId, watch::Sender<Option<FlushTicket>>>,
}

impl Default for FlushRequests {
    fn default() -> Self {
        // Terms repeat after a recovery, and in a new Writer at the same address.
        let series = RandomState::new().hash_one(0);
        Self {
            last: FlushTicket { series, number: 0 },
            by_stream: BTreeMap::new(),
        }
    }
}

impl FlushRequests {
    pub(super) fn has_issued(&self, ticket: FlushTicket) -> bool {
        self.last.covers(ticket)
    }

    /// Gives each stream `known`, or else a new ticket, unless the stream has a later one.
    pub(super) fn request(
        &mut self,
        known: Option<FlushTicket>,
        streams: impl Iterator<Item = StreamId>,
    ) -> FlushTicket {
        let ticket = known.filter(|it| self.has_issued(*it)).unwrap_or_else(|| {
            self.last.number += 1;
            self.last
        });
        for stream in streams {
            let sender = self.by_stream.entry(stream).or_default();
            if !sender.borrow().is_some_and(|it| it.covers(ticket)) {
                sender.send_replace(Some(ticket));
            }
        }
        ticket
    }

    pub(super) fn subscribe(&mut self, stream: StreamId) -> TicketReceiver {
        self.by_stream.entry(stream).or_default().subscribe()
    }

    pub(super) fn retain(&mut self, exists: impl Fn(StreamId) -> bool) {
        self.by_stream.retain(|id, _| exists(*id));
    }
}

/// Returns how far an outbox has come with the flush for `ticket`, and the outbox with the error of that
/// flush. `flushed` is its last complete flush. With `expects_sender`, a pusher may be about to report.
pub(super) fn judge(
    mut outbox: Outbox<'_>,
    flushed: Option<FlushTicket>,
    ticket: FlushTicket,
    expects_sender: bool,
) -> (FlushState, Outbox<'_>) {
    let report = outbox.report.map(|(it, _)| it);
    let result = report.and_then(|it| it.flush.as_ref());
    // The error in the report itself may be from before the request, and fixed by now.
    let result = result.filter(|it| it.ticket.is_some_and(|it| it.covers(ticket)));
    let state = if outbox.is_paused {
        FlushState::Stopped
    } else if let Some(failure) = result.filter(|it| !it.error.is_empty()) {
        // Another Pod's flush does not cover this one, which may have a copy of the database.
        outbox.error = (&failure.error, failure.cause());
        FlushState::Stopped
    } else if flushed.is_some_and(|it| it.covers(ticket)) {
        FlushState::Done
    } else if outbox.has_gone || outbox.error.0 == NOT_LISTED {
        if expects_sender {
            FlushState::Pending
        } else {
            FlushState::Stopped
        }
    } else if report.is_some_and(|it| it.host() == OutboxHost::Unspecified && !it.has_stopped) {
        FlushState::Unsupported
    } else {
        FlushState::Pending
    };
    (state, outbox)
}
