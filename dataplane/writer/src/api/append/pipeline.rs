//! [`Pipeline`]: decides which appends of a session to one stream may be in flight together.

use std::collections::VecDeque;

use pyramid_protocol::pb::v1 as pb;

use super::request::IncomingAppend;

/// The appends of a session to one stream that have not completed.
#[derive(Default)]
pub(super) struct Pipeline {
    in_flight: usize,
    /// Whether the last append could be refused while the next one succeeds. This is the case for a
    /// condition or a cursor, for a producer's first append, and after a gap in the sequence.
    is_uncertain: bool,
    /// The producer id and instance of the last append.
    producer: Option<(u64, u32)>,
    /// The sequence number that follows the last append.
    next_sequence: Option<u64>,
    /// The appends that are held back until earlier ones complete, oldest first.
    held: VecDeque<IncomingAppend>,
}

impl Pipeline {
    /// Returns whether an append must be held back. An uncertain or held-back append holds back
    /// later ones, and a change of producer waits for all earlier appends. Everything else is
    /// pipelined.
    pub(super) fn must_wait(&self, incoming: &IncomingAppend) -> bool {
        let producer = incoming.request.producer.map(|it| (it.id, it.instance));
        let oldest = self.held.front();
        oldest.is_some_and(|it| it.reservation.number < incoming.reservation.number)
            || (self.in_flight > 0 && (self.is_uncertain || self.producer != producer))
    }

    pub(super) fn hold(&mut self, incoming: IncomingAppend) {
        self.held.push_back(incoming);
    }

    /// Removes and returns the oldest held-back append if it may proceed.
    pub(super) fn next_held(&mut self) -> Option<IncomingAppend> {
        if self.must_wait(self.held.front()?) {
            return None;
        }
        let next = self.held.pop_front();
        if self.held.is_empty() {
            // Release the queue's allocation, which would otherwise stay until the session closes.
            self.held = VecDeque::new();
        }
        next
    }

    /// Records that an append was queued.
    pub(super) fn record_queued(
        &mut self,
        is_conditional: bool,
        producer: Option<pb::Producer>,
        record_count: u32,
    ) {
        let continues = producer.is_none_or(|producer| {
            self.producer == Some((producer.id, producer.instance))
                && self.next_sequence == Some(producer.sequence)
        });
        self.in_flight += 1;
        self.is_uncertain = is_conditional || !continues;
        self.producer = producer.map(|producer| (producer.id, producer.instance));
        self.next_sequence =
            producer.and_then(|producer| producer.sequence.checked_add(record_count.into()));
    }

    pub(super) fn complete(&mut self, is_duplicate: bool) {
        self.in_flight -= 1;
        // The producer may have batched its records differently the first time, so the next append
        // can be refused even though its sequence continues this one.
        if is_duplicate {
            self.next_sequence = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_unconditional_appends_are_pipelined() {
        let mut state = Pipeline::default();
        let of = |instance, sequence| {
            Some(pb::Producer {
                id: 7,
                instance,
                sequence,
            })
        };
        for (is_conditional, producer, is_uncertain) in [
            (false, None, false),
            (true, None, true),
            (false, None, false),
            (false, of(1, 10), true),
            (false, of(1, 12), false),
            (false, of(1, 14), false),
            (true, of(1, 16), true),
            (false, of(1, 18), false),
            (false, of(1, 19), true),
            (false, of(2, 21), true),
            (false, None, false),
        ] {
            state.record_queued(is_conditional, producer, 2);
            assert_eq!(
                state.is_uncertain, is_uncertain,
                "{is_conditional} {producer:?}"
            );
        }
        state.record_queued(false, of(1, 0), 2);
        state.complete(true);
        state.record_queued(false, of(1, 2), 2);
        assert!(
            state.is_uncertain,
            "the append after a duplicate must be uncertain"
        );
        assert_eq!(state.in_flight, 12);
    }
}
