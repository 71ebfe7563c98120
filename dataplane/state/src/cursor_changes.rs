//! Changes the [`Cursors`] of a stream: a producer moves them with an append, and an administrator
//! sets or removes them with a command.

use std::sync::Arc;

use pyramid_protocol::StreamId;
use pyramid_protocol::limits::CURSORS_PER_STREAM_MAX;
use pyramid_protocol::pb::stored::v1::change_cursors::Change;
use pyramid_protocol::pb::stored::v1::{ChangeCursors, CursorMove, PutCursor};

use super::control::invalid;
use super::cursors::{Cursors, INVALID_NAME, ProducerCursor, check_fields, values};
use super::data::State;
use super::outcome::{ControlOutcome, ControlRefusal};
use super::stream::Stream;

impl State {
    /// Stores the values of a move that has passed its checks.
    pub(super) fn move_cursors(&mut self, stream_id: StreamId, update: &CursorMove) {
        let time_ms = self.time_ms;
        let epoch = self.epoch;
        let store = |stream: &mut Stream| {
            let cursors = Arc::make_mut(&mut stream.cursors);
            for (name, value) in values(update) {
                let value = value.to_owned();
                let owner = update.identity.clone();
                cursors.insert(
                    name,
                    ProducerCursor {
                        value,
                        owner,
                        time_ms,
                        epoch,
                    },
                );
            }
        };
        let Some(stream) = self.streams.stream_mut(stream_id) else {
            return;
        };
        let is_own = |name: &str| {
            stream
                .cursors
                .get(name)
                .is_some_and(|it| it.owner == update.identity)
        };
        // The usual move changes no memory estimate, and updating that would visit all owners.
        if values(update).all(|(name, _)| is_own(name)) {
            store(stream);
        } else {
            self.streams.resize(stream_id, store);
        }
    }

    pub(super) fn change_cursors(
        &mut self,
        command: &ChangeCursors,
    ) -> Result<ControlOutcome, ControlRefusal> {
        let stream = self.existing_stream(command.stream_id)?;
        let id = stream.id;
        let count = match command
            .change
            .as_ref()
            .ok_or(invalid("no change of cursors"))?
        {
            Change::Put(put) => {
                let cursor = self.cursor_to_store(&stream.cursors, put)?;
                self.resize(id, |it| {
                    Arc::make_mut(&mut it.cursors).insert(&put.name, cursor);
                })?;
                1
            }
            Change::Remove(name) if name.is_empty() => return Err(invalid(INVALID_NAME)),
            Change::Remove(name) => {
                self.resize(id, |it| Arc::make_mut(&mut it.cursors).remove(name))?
            }
            Change::AllowNew(_) => {
                Arc::make_mut(&mut self.existing_stream_mut(id)?.cursors).allow_new();
                0
            }
        };
        Ok(ControlOutcome::CursorsChanged { count })
    }

    /// Returns the cursor that `put` stores.
    fn cursor_to_store(
        &self,
        cursors: &Cursors,
        put: &PutCursor,
    ) -> Result<ProducerCursor, ControlRefusal> {
        let before = cursors.get(&put.name);
        let value = put.value.as_ref().or(before.map(|it| &it.value));
        let value = value.ok_or(ControlRefusal::NoCursor)?.clone();
        let owner = put
            .owner
            .as_ref()
            .or(before.map(|it| &it.owner))
            .cloned()
            .unwrap_or_default();
        check_fields(&put.name, &value, &owner).map_err(invalid)?;
        if before.is_none() && cursors.len() >= CURSORS_PER_STREAM_MAX {
            return Err(ControlRefusal::TooManyCursors);
        }
        // A new value alone must not tie the cursor to the trust domain from before a recovery.
        let epoch = before
            .filter(|_| put.owner.is_none())
            .map_or(self.epoch, |it| it.epoch);
        Ok(ProducerCursor {
            value,
            owner,
            time_ms: self.time_ms,
            epoch,
        })
    }
}
