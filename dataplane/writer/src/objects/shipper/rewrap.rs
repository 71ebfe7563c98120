//! Brings everything under the newest KEK.
//!
//! The log is told first that another KEK wraps. Then each stream's key is wrapped anew: its key object
//! is stored under the new KEK, the log is told of both, and the old key object is deleted, with all that
//! attempts to store one have left. Snapshots from before go when newer ones take their place, which the
//! keeper sees to.

use pyramid_protocol::StreamId;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::command::Command;

use super::cleaner::Cleaner;
use super::delete::Error;
use crate::state::{ControlRefused, State};

/// The maximum number of streams rewrapped in one round.
const REWRAPPED_AT_ONCE: usize = 1_000;

/// Returns whether all stream keys and key objects use the active KEK.
pub(super) fn is_done(state: &State) -> bool {
    state.streams().all(|stream| stream.is_under(state.kek_id()))
}

impl Cleaner {
    pub(super) async fn rewrap_keys(&mut self) -> Result<(), Error> {
        let keks = self.deleter.chunks().keks.now();
        let newest = keks.newest_id().to_owned();
        let (is_known, due) = self.handle.view.read(|state, _| {
            let due = state.streams().filter(|stream| !stream.is_under(&newest));
            let due: Vec<StreamId> = due.map(|stream| stream.id).take(REWRAPPED_AT_ONCE).collect();
            // A new cluster with a single KEK has no change to record.
            let is_new =
                state.kek_id().is_empty() && state.stream_count() == 0 && keks.ids().count() == 1;
            (is_new || state.kek_id() == newest, due)
        });
        if !is_known {
            self.tell(Command::UseKek(stored::UseKek { kek_id: newest })).await?;
        }
        for stream_id in due {
            let rewrapped = self.rewrap(stream_id).await;
            self.continue_after(Some(stream_id), rewrapped)?;
        }
        Ok(())
    }

    async fn rewrap(&self, stream_id: StreamId) -> Result<(), Error> {
        let found = self.handle.view.read(|state, _| state.stream(stream_id).cloned());
        let Some(stream) = found else { return Ok(()) };
        let chunks = self.deleter.chunks();
        if stream.replaced_key_r.is_some() {
            // Only this task stores key objects for the stream now, so all others are stale.
            let newest = stream.key_object_r.map(|r| chunks.names.key_object(stream_id, r));
            let mut older =
                self.deleter.list_all(&chunks.names.key_objects_prefix(stream_id)).await?;
            older.retain(|key| Some(key) != newest.as_ref());
            // An older key object may be the last readable one. If the newest had to be restored,
            // the store may lose it again, so keep the older ones until a later round.
            if self.deleter.ensure_key_object(&stream).await? {
                return Ok(());
            }
            self.deleter.delete_objects(older).await?;
            let stream_id = stream_id.get();
            return self
                .tell(Command::KeyObjectDeleted(stored::KeyObjectDeleted { stream_id }))
                .await;
        }
        let keks = chunks.keks.now();
        let key = keks.unwrap(&stream.wrapped_key).map_err(Error::Key)?;
        let wrapped_key = Some(keks.wrap(&key));
        let mut key_object_r = None;
        if stream.key_object_r.is_some() {
            key_object_r = Some(self.deleter.put_key_object(&stream, key, &keks).await?);
        }
        let stream_id = stream_id.get();
        let rewrap = stored::RewrapStreamKey { stream_id, wrapped_key, key_object_r };
        match self.tell(Command::RewrapStreamKey(rewrap)).await {
            // The first key object was stored concurrently. The next round retries.
            Err(Error::Refused(ControlRefused::OtherKeyObject)) => Ok(()),
            told => told,
        }
    }
}
