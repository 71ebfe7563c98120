//! Rotates the keys of all streams after a KEK was added.
//!
//! 1. The log records the new active KEK.
//! 2. The log gives each stream key a new generation, which only that KEK wraps. This needs no
//!    object store, and protects every record that is appended afterwards.
//! 3. A key object with all generations is stored, here or before the stream's next chunk.
//! 4. A later round deletes the older key objects. The checkpointer replaces the older snapshots.

use std::sync::Arc;

use pyramid_protocol::StreamId;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::command::Command;

use super::ObjectCleaner;
use crate::objects::error::Error;
use crate::objects::key_objects;
use crate::objects::ownership::BucketParts;
use crate::state::{State, Stream};

/// The maximum number of streams for which one round takes a step.
const STREAMS_PER_ROUND_MAX: usize = 1_000;

impl ObjectCleaner {
    /// Activates the newest KEK once the replicas share it, and rotates the keys that older ones wrap.
    pub(super) async fn rotate_keys(&mut self) -> Result<(), Error> {
        let BucketParts { chunks, view, consensus, .. } = &*self.handle.parts;
        // A new single replica with one KEK has nothing to record before its first stream.
        let is_new = view.read(|state, _| state.kek_id().is_empty() && state.stream_count() == 0)
            && chunks.keks.loaded().ids().count() == 1
            && !consensus.is_replicated();
        if !is_new && let Ok(Some(activation)) = chunks.keks.activation(view, consensus) {
            self.commit(Command::UseKek(activation)).await?;
        }
        let due = self.due_streams(|state, stream| {
            !state.kek_id().is_empty() && stream.wrapped_key.kek_id != state.kek_id()
        });
        for stream_id in due {
            let rotated = self.rotate_key(stream_id).await;
            self.continue_after(Some(stream_id), rotated)?;
        }
        Ok(())
    }

    async fn rotate_key(&self, stream_id: StreamId) -> Result<(), Error> {
        let Some(stream) = self.stream(stream_id) else { return Ok(()) };
        let keks = self.handle.active_keks().map_err(Error::Key)?;
        let key = keks.unwrap(&stream.wrapped_key).map_err(Error::Key)?;
        let key = key.rotate(&*self.handle.parts.entropy).ok_or(Error::KeyGenerationsExhausted)?;
        let (stream_id, wrapped_key) = (stream_id.get(), Some(keks.wrap(&key)));
        self.commit(Command::RotateStreamKey(stored::RotateStreamKey { stream_id, wrapped_key }))
            .await
    }

    /// Takes the next step for each stream whose key object lacks a generation or has a predecessor.
    pub(super) async fn replace_key_objects(&mut self) -> Result<(), Error> {
        for stream_id in self.due_streams(|_, stream| stream.has_outdated_key_object()) {
            let replaced = self.replace_key_object(stream_id).await;
            self.continue_after(Some(stream_id), replaced)?;
        }
        Ok(())
    }

    async fn replace_key_object(&self, stream_id: StreamId) -> Result<(), Error> {
        let Some(stream) = self.stream(stream_id) else { return Ok(()) };
        let Some(r) = stream.key_object_r else {
            self.deleter.check_bucket().await?;
            return self.commit(key_objects::store(&self.handle.parts, &stream).await?).await;
        };
        // On this leader, only this task rotates keys, so all other key objects are stale. The deleter
        // ensures that the listing contains none from a later leader.
        let names = &self.deleter.chunks.names;
        let mut older = self.deleter.list_all(&names.key_objects_prefix(stream_id)).await?;
        older.retain(|key| *key != names.key_object(stream_id, r));
        // An older key object may be the last readable one. If the newest had to be restored, the
        // store may lose it again, so keep the older ones until a later round.
        if self.deleter.ensure_key_object(&stream).await? {
            return Ok(());
        }
        self.deleter.delete_objects(older).await?;
        let stream_id = stream_id.get();
        self.commit(Command::KeyObjectDeleted(stored::KeyObjectDeleted { stream_id })).await
    }

    fn due_streams(&self, is_due: impl Fn(&State, &Stream) -> bool) -> Vec<StreamId> {
        self.handle.view.read(|state, _| {
            let due = state.streams().filter(|stream| is_due(state, stream));
            due.map(|stream| stream.id).take(STREAMS_PER_ROUND_MAX).collect()
        })
    }

    fn stream(&self, stream_id: StreamId) -> Option<Arc<Stream>> {
        self.handle.view.read(|state, _| state.stream(stream_id).cloned())
    }
}
