//! [`StreamIds`] chooses the ids of new streams.
//!
//! State refuses an id that its log has used. Ids count up without gaps, so that State can store the
//! deleted ones as ranges. Each process starts them at 53 random bits, because a position from
//! another Writer, from another history or from a lost part of the log must not match a stream.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use pyramid_protocol::StreamId;
use pyramid_protocol::limits::ID_MAX;
use pyramid_state::State;

/// The source of one replica's stream ids.
#[derive(Debug)]
pub(crate) struct StreamIds(Mutex<Counter>);

#[derive(Debug)]
struct Counter {
    /// The first number that is not known to be used.
    next: u64,
    /// The ids of the creations that are in flight.
    reserved: BTreeSet<StreamId>,
}

/// An id that no other creation gets until this value is dropped. If State has not used it by then,
/// it is handed out again.
pub(crate) struct ReservedId<'a> {
    pub(crate) id: StreamId,
    source: &'a StreamIds,
}

impl StreamIds {
    pub(crate) fn new(random: u64) -> Self {
        Self(Mutex::new(Counter {
            next: random,
            reserved: BTreeSet::new(),
        }))
    }

    /// Reserves the first id that is neither used nor reserved.
    pub(crate) fn reserve(&self, state: &State) -> ReservedId<'_> {
        let unused =
            |number: u64| StreamId::new(number & ID_MAX).filter(|id| !state.is_id_used(*id));
        let mut counter = self.0.lock();
        while unused(counter.next).is_none() {
            counter.next = counter.next.wrapping_add(1);
        }
        let mut number = counter.next;
        loop {
            if let Some(id) = unused(number)
                && counter.reserved.insert(id)
            {
                return ReservedId { id, source: self };
            }
            number = number.wrapping_add(1);
        }
    }
}

impl Drop for ReservedId<'_> {
    fn drop(&mut self) {
        self.source.0.lock().reserved.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use pyramid_state::fixture::{TestLog, create, delete};

    use super::*;

    #[test]
    fn failed_creation_leaves_no_gap() {
        let mut log = TestLog::bootstrapped();
        let ids = StreamIds::new(100);
        let failed = ids.reserve(&log.state);
        let created = ids.reserve(&log.state);
        assert_eq!([failed.id.get(), created.id.get()], [100, 101]);
        log.command(create("a", 101));
        log.command(delete(101));
        drop((failed, created));
        let next = [ids.reserve(&log.state), ids.reserve(&log.state)];
        assert_eq!(next.each_ref().map(|it| it.id.get()), [100, 102]);
    }

    #[test]
    fn counter_wraps_within_53_bits() {
        let mut log = TestLog::bootstrapped();
        let ids = StreamIds::new(u64::MAX);
        for expected in [ID_MAX, 1, 2] {
            let id = ids.reserve(&log.state).id.get();
            assert_eq!(id, expected);
            log.command(create(&format!("s{id}"), id));
        }
    }
}
