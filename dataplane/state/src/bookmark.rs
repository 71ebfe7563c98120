//! [`Bookmark`] remembers where each stream ended at one point of the log.
//!
//! It has an offset only for the streams that have grown since. A clone of State would instead keep
//! a second copy of each of them, with its producers and cursors.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use pyramid_protocol::{Offset, StreamId};

use crate::{ApplyResult, State, Stream};

/// The ends of all streams before one log index. The view that has created it keeps it correct.
#[derive(Debug)]
pub struct Bookmark {
    epoch: u64,
    next_index: u64,
    /// The former ends of the streams that have grown, or `None` if the view has skipped entries.
    ends: Mutex<Option<BTreeMap<StreamId, Offset>>>,
}

impl Bookmark {
    pub(super) fn new(state: &State) -> Self {
        Self {
            epoch: state.epoch(),
            next_index: state.next_index(),
            ends: Mutex::new(Some(BTreeMap::new())),
        }
    }

    /// Returns the index of the first entry after the bookmark.
    #[must_use]
    pub fn next_index(&self) -> u64 {
        self.next_index
    }

    /// Returns the end of `stream` at the bookmark, or its own end if that is earlier. Returns `None`
    /// if it was created later, or if a snapshot has been installed since.
    #[must_use]
    pub fn end_of(&self, stream: &Stream) -> Option<Offset> {
        let former = self.ends.lock().as_ref()?.get(&stream.id).copied();
        let end = former.map_or(stream.next, |end| end.min(stream.next));
        self.includes(stream).then_some(end)
    }

    fn includes(&self, stream: &Stream) -> bool {
        // A stream that was rebuilt from its chunks may have any index of an earlier epoch.
        (stream.created_epoch, stream.created_index) < (self.epoch, self.next_index)
    }

    /// Takes the entry that has led to `state`, before any reader can see that state.
    pub(super) fn apply(&self, applied: &ApplyResult, state: &State) {
        let mut ends = self.ends.lock();
        let Some(ends) = ends.as_mut() else { return };
        for written in &applied.written {
            let id = written.stream_id;
            if !ends.contains_key(&id) && state.stream(id).is_some_and(|it| self.includes(it)) {
                ends.insert(id, written.base);
            }
        }
    }

    pub(super) fn invalidate(&self) {
        *self.ends.lock() = None;
    }
}
