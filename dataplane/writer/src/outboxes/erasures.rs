//! [`OutboxErasures`]: how far an outbox has applied the erasures of its stream, according to its cursor.
//! See `docs/decisions/0073-erasing-copies.md`.

use pyramid_protocol::outbox::{
    CURSOR_PREFIX, ErasureAck, NO_ERASURE, NOT_LISTED, erasure_cursor_name, parse_erasure,
};
use pyramid_protocol::pb::v1::{OutboxHost, PlaceState};
use pyramid_state::{Stream, Tenant};

use super::{HANDOVER_TIME, Listing, Outboxes, SILENCE_MAX};

/// Returns the text by which a pusher notices that the stream has another erasure.
pub(crate) fn newest_erasure(stream: &Stream) -> String {
    let newest = stream.erasures.as_ref().and_then(|it| it.newest());
    newest.map_or_else(
        || NO_ERASURE.to_owned(),
        |it| format!("{}:{}", it.number, it.id),
    )
}

/// Returns the number of the request that such a text names, or 0 if a recovery has lost that request.
pub(crate) fn request_number(stream: &Stream, text: &str) -> u64 {
    let found = parse_erasure(text).zip(stream.erasures.as_ref());
    let known = found.filter(|((number, id), erasures)| erasures.has_request(*number, *id));
    known.map_or(0, |((number, _), _)| number)
}

/// The numbers of the last requests for which an outbox has finished each stage of an [`ErasureAck`].
#[derive(Debug)]
pub(crate) struct OutboxErasures {
    /// The name of the outbox's own cursor, or empty if it has none.
    pub(crate) cursor: String,
    checked: u64,
    swept: u64,
    completed: u64,
    /// Why the outbox makes no progress.
    obstacle: Option<PlaceState>,
}

impl OutboxErasures {
    fn new(
        stream: &Stream,
        cursor: &str,
        database_id: &str,
        tenant: Option<&Tenant>,
        obstacle: Option<PlaceState>,
    ) -> Self {
        let stored = stream.cursors.get(&erasure_cursor_name(database_id));
        let ack = stored
            .filter(|it| tenant.is_none_or(|tenant| it.is_of_tenant(tenant)))
            .and_then(|it| ErasureAck::parse(&it.value))
            .filter(|it| it.stream_id == stream.id.get());
        let stages = ack.map(|it| [it.checked, it.swept, it.completed]);
        let numbers = stages.map(|it| it.map(|text| request_number(stream, text)));
        let [checked, swept, completed] = numbers.unwrap_or_default();
        Self {
            cursor: cursor.to_owned(),
            checked,
            swept,
            completed,
            obstacle,
        }
    }

    /// Returns the state of the request with this number.
    pub(crate) fn state(&self, number: u64) -> PlaceState {
        match self.obstacle {
            _ if number <= self.completed => PlaceState::Complete,
            Some(obstacle) => obstacle,
            None if number <= self.swept => PlaceState::ReviewNeeded,
            None if number <= self.checked => PlaceState::Erasing,
            None => PlaceState::Checking,
        }
    }
}

impl Outboxes {
    /// Returns the outboxes that may have rows of a stream. If the leader `may_lack_reports`, a cursor
    /// without a report may still have a pusher.
    pub(crate) fn erasures(
        &self,
        term: Option<u64>,
        stream: &Stream,
        may_lack_reports: bool,
    ) -> Vec<OutboxErasures> {
        let reports = self.0.lock();
        let Listing { outboxes, silent } =
            Listing::with_replaced(reports.entries(term, stream), stream);
        let mut found = Vec::new();
        // A pusher that has yet to learn its database's identity may be the sender of any outbox.
        let mut has_unknown_pusher = false;
        for (entry, outbox) in outboxes.iter().filter(|it| !it.0.is_copy) {
            let report = &entry.report;
            if report.database_id.is_empty() {
                let is_unknown = report.is_starting || !report.error.is_empty();
                has_unknown_pusher |= is_unknown && !entry.has_gone();
                continue;
            }
            // The report of a killed sender gives way only once that sender has gone.
            let silence_max = SILENCE_MAX + HANDOVER_TIME;
            let has_gone = entry.has_gone()
                && (report.has_stopped || entry.received_at.elapsed() >= silence_max);
            let obstacle = if has_gone || report.error == NOT_LISTED {
                Some(PlaceState::NoPusher)
            } else {
                (report.host() == OutboxHost::Unspecified).then_some(PlaceState::OldPusher)
            };
            let tenant = Some(&entry.tenant);
            let id = &report.database_id;
            found.push(OutboxErasures::new(
                stream,
                outbox.cursor,
                id,
                tenant,
                obstacle,
            ));
        }
        let obstacle = (!may_lack_reports && !has_unknown_pusher).then_some(PlaceState::NoPusher);
        for (cursor, outbox) in silent {
            let id = outbox
                .cursor
                .strip_prefix(CURSOR_PREFIX)
                .unwrap_or_default();
            let tenant = (!cursor.owner.is_empty()).then(|| Tenant::of_producer(&cursor.owner));
            let tenant = tenant.as_ref();
            found.push(OutboxErasures::new(
                stream,
                outbox.cursor,
                id,
                tenant,
                obstacle,
            ));
        }
        if has_unknown_pusher && found.is_empty() {
            found.push(OutboxErasures::new(stream, "", "", None, None));
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::PlaceState::{Checking, Complete, Erasing, NoPusher, ReviewNeeded};
    use super::*;

    #[test]
    fn each_request_has_the_state_of_its_stage() {
        let states = |obstacle| {
            let outbox = OutboxErasures {
                cursor: String::new(),
                checked: 3,
                swept: 2,
                completed: 1,
                obstacle,
            };
            [1, 2, 3, 4].map(|it| outbox.state(it))
        };
        assert_eq!(states(None), [Complete, ReviewNeeded, Erasing, Checking]);
        let stopped = [Complete, NoPusher, NoPusher, NoPusher];
        assert_eq!(states(Some(NoPusher)), stopped);
    }
}
