//! The entries and the comparisons for cursors.

use bytes::Bytes;
use pyramid_protocol::pb::stored::v1 as stored;
use stored::change_cursors::Change;
use stored::command::Command;

use super::{EntryGenerator, TestCase};
use crate::entry::{Entry, Op, Stamp};
use crate::model::{ModelStream, StateModel};
use crate::{Cursors, State, fixture};

const NAMES: [&str; 4] = ["c", "c#0/2", "c#1/2", "cc"];

/// The first two differ only in their trust domain.
const IDENTITIES: [&str; 3] = ["spiffe://a/x", "spiffe://b/x", "spiffe://a/y"];

pub(super) fn compare(cursors: &Cursors, model: &ModelStream) {
    let expected = model
        .cursors
        .by_name
        .iter()
        .map(|(name, cursor)| (name.as_str(), cursor));
    assert_eq!(
        cursors.after("").collect::<Vec<_>>(),
        expected.collect::<Vec<_>>()
    );
    assert_eq!(cursors.has_lost(), model.cursors.has_lost);
}

impl TestCase {
    /// Does to the cursors what a recovery from chunks does.
    pub(super) fn lose_cursors(&mut self) {
        let mut image = self.state.to_image();
        for stream in &mut image.streams {
            stream.cursors = Vec::new();
            stream.has_lost_cursors = true;
        }
        self.state = State::from_image(image).unwrap();
        self.unrestored_state = self.state.clone();
        for stream in &mut self.model.streams {
            stream.cursors.by_name.clear();
            stream.cursors.has_lost = true;
        }
    }
}

impl EntryGenerator {
    pub(super) fn cursor_entry(&self, stamp: Stamp, model: &StateModel) -> Entry {
        let Some(stream) = self.stream(model) else {
            return self.entry(stamp, model);
        };
        if self.one_in(4) {
            let command = stored::ChangeCursors {
                stream_id: stream.id,
                change: Some(self.change()),
            };
            return Entry::Control {
                stamp,
                command: Command::ChangeCursors(command),
            };
        }
        let mut ops = Vec::new();
        let mut cursors = Vec::new();
        let mut data_pos = 0;
        for _ in 0..=self.random_below(3) {
            let plain = fixture::op(stream.id, u32::from(self.one_in(2)));
            let mut op = Op {
                data_pos,
                stream_revision: 1 + stream.close_toggles,
                ..plain
            };
            if op.record_count == 0 || !self.one_in(3) {
                let cursor = self.cursor_move(stream);
                op = fixture::with_cursor(op, &cursor);
                cursors.push(cursor);
            }
            data_pos += op.records_len;
            ops.push(op);
        }
        let data = Bytes::from(vec![0; usize::try_from(data_pos).unwrap()]);
        Entry::Batch {
            stamp,
            ops,
            cursors,
            data,
        }
    }

    fn cursor_move(&self, stream: &ModelStream) -> stored::CursorMove {
        let name = self.cursor_name();
        let base = if self.one_in(5) {
            self.cursor_value()
        } else {
            stream.cursors.value(&name)
        };
        let others = NAMES
            .into_iter()
            .filter(|other| *other != name && self.one_in(6));
        let others = others
            .map(|other| stored::CursorValue {
                name: other.into(),
                value: self.cursor_value(),
            })
            .collect();
        let identity = if self.one_in(3) {
            self.identity()
        } else {
            IDENTITIES[0].into()
        };
        stored::CursorMove {
            identity,
            name,
            base,
            next: self.cursor_value(),
            others,
        }
    }

    fn change(&self) -> Change {
        match self.random_below(6) {
            0 => Change::AllowNew(stored::AllowNewCursors {}),
            1 | 2 => Change::Remove(self.cursor_name()),
            _ => Change::Put(stored::PutCursor {
                name: self.cursor_name(),
                value: self.one_in(2).then(|| self.cursor_value()),
                owner: self.one_in(2).then(|| self.identity()),
            }),
        }
    }

    fn cursor_name(&self) -> String {
        NAMES[self.random_index(4)].into()
    }

    fn cursor_value(&self) -> String {
        self.random_below(10).to_string()
    }

    fn identity(&self) -> String {
        IDENTITIES[self.random_index(3)].into()
    }
}
