//! An attacker who copies all keys before each rotation, and tries them on every later chunk.

use std::collections::BTreeMap;

use anyhow::ensure;
use bytes::Bytes;
use pyramid_protocol::pb::stored::v1::WrappedKey;
use pyramid_protocol::{Offset, StreamId};
use pyramid_state::State;
use pyramid_storage::{Chunk, Keks, ObjectKey, StreamKey};

use super::objects;

#[derive(Default)]
pub(super) struct LeakedKeys {
    leaks: Vec<Leak>,
    /// The number of chunks on which a leaked key was tried.
    pub(super) protected_chunks: usize,
}

/// The key of one stream before a rotation.
struct Leak {
    stream_id: StreamId,
    wrapped: WrappedKey,
    key: StreamKey,
    /// The key that has replaced it, and the offset from which chunks remain to be tried.
    successor: Option<(WrappedKey, Offset)>,
}

impl LeakedKeys {
    /// Copies the keys of all streams.
    pub(super) fn leak(&mut self, state: &State, keks: &Keks) {
        self.leaks.extend(state.streams().filter_map(|stream| {
            let wrapped = stream.wrapped_key.clone();
            let key = keks.unwrap(&stream.wrapped_key).ok()?;
            Some(Leak {
                stream_id: stream.id,
                wrapped,
                key,
                successor: None,
            })
        }));
    }

    /// Checks that no leaked key opens a record that was appended after its rotation.
    pub(super) fn check(
        &mut self,
        state: &State,
        chunks: &BTreeMap<ObjectKey, Bytes>,
        keks: &Keks,
    ) -> anyhow::Result<()> {
        let names = objects::names()?;
        for Leak {
            stream_id,
            wrapped,
            key,
            successor,
        } in &mut self.leaks
        {
            let Some(stream) = state.stream(*stream_id) else {
                continue;
            };
            // A power cut or a recovery can undo a rotation.
            successor.take_if(|(wrapped, _)| *wrapped != stream.wrapped_key);
            if stream.wrapped_key.kek_id == wrapped.kek_id
                || stream.key_generation() < key.generation()
            {
                continue;
            }
            let (_, from) =
                successor.get_or_insert_with(|| (stream.wrapped_key.clone(), stream.next));
            for chunk in objects::chunks_from(stream, *from, chunks, keks)? {
                let name = names.chunk_of(*stream_id, &chunk);
                let Some(bytes) = chunks.get(&name) else {
                    continue;
                };
                ensure!(
                    Chunk::open("", key, bytes).is_err(),
                    "a leaked key opens {name}"
                );
                *from = Offset::new(chunk.next_offset);
                self.protected_chunks += 1;
            }
        }
        Ok(())
    }
}
