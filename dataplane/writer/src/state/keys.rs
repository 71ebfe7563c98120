//! Which KEK wraps, and what is wrapped again because of it.

use pyramid_protocol::pb::stored::v1 as stored;

use super::control::{Result, WRAPPED_KEY_LEN, invalid};
use super::outcome::{Change, ControlOutcome, ControlRefused};
use super::{State, Stream};
use crate::state::entry::LogId;

impl State {
    /// The KEK that wraps, as the log was told last; empty: it was not told yet.
    #[must_use]
    pub fn kek_id(&self) -> &str {
        &self.kek_id
    }

    /// Log index of the newest entry that changed which KEK is needed for what. Snapshots from before
    /// may be sealed under an older one, or hold keys that are; what is left of streams that were
    /// deleted until then may be under an older one, too.
    #[must_use]
    pub fn keys_changed_index(&self) -> u64 {
        self.keys_changed_index
    }

    pub(super) fn use_kek(&mut self, at: LogId, command: &stored::UseKek) -> Result {
        if command.kek_id.is_empty() {
            return Err(invalid("no id of a KEK"));
        }
        if self.kek_id != command.kek_id {
            self.kek_id.clone_from(&command.kek_id);
            self.keys_changed_index = at.index;
        }
        Ok(ControlOutcome::KekUsed)
    }

    pub(super) fn rewrap_stream_key(
        &mut self,
        at: LogId,
        command: &stored::RewrapStreamKey,
    ) -> Result {
        let stream = self.alive(command.stream_id)?;
        let wrapped_key = command.wrapped_key.clone().ok_or(invalid("no wrapped key"))?;
        if wrapped_key.wrapped.len() != WRAPPED_KEY_LEN {
            return Err(invalid("length of the wrapped key"));
        }
        // One was stored meanwhile, or the one before is not deleted yet.
        let is_same_kind = stream.key_object_r.is_some() == command.key_object_r.is_some();
        if !is_same_kind || stream.replaced_key_r.is_some() {
            return Err(ControlRefused::OtherKeyObject);
        }
        let id = stream.id;
        let stream = self.alive_mut(id)?;
        stream.replaced_key_r = stream.key_object_r;
        stream.key_object_r = command.key_object_r;
        stream.key_object_kek_id.clear();
        stream.wrapped_key = wrapped_key;
        self.keys_changed_index = at.index;
        Ok(ControlOutcome::KeyRewrapped)
    }

    pub(super) fn key_object_deleted(
        &mut self,
        command: &stored::KeyObjectDeleted,
        change: &mut Option<Change>,
    ) -> Result {
        let stream = self.alive(command.stream_id)?;
        let id = stream.id;
        if stream.replaced_key_r.is_some() {
            self.alive_mut(id)?.replaced_key_r = None;
            *change = Some(Change::ObjectsDeleted { stream_id: id });
        }
        Ok(ControlOutcome::ObjectsDeleted)
    }
}

impl Stream {
    /// Whether a KEK is needed for this stream: for its key, or for one of its key objects.
    #[must_use]
    pub fn needs_kek(&self, kek_id: &str) -> bool {
        let sealing = match self.key_object_kek_id.as_str() {
            "" => &self.wrapped_key.kek_id,
            sealing => sealing,
        };
        self.wrapped_key.kek_id == kek_id || (self.key_object_r.is_some() && sealing == kek_id)
    }

    /// Whether its key is wrapped and its key object sealed by this KEK, and by no other.
    #[must_use]
    pub fn is_under(&self, kek_id: &str) -> bool {
        let sealing = &self.key_object_kek_id;
        self.wrapped_key.kek_id == kek_id
            && self.replaced_key_r.is_none()
            && (sealing.is_empty() || sealing == kek_id)
    }
}
