//! [`Mask`] replaces the erased records in the batches that the Writer sends.
//!
//! It applies every rule, even of a complete erasure, because a read may still have the old chunk open.

use std::ops::Range;

use pyramid_protocol::pb::v1::Refusal;
use pyramid_protocol::{StoredBatch, batch};
use pyramid_state::{ErasureRules, Stream};
use pyramid_storage::KeyDigester;

use super::failures::member_refusal;
use crate::member::Member;
use crate::objects::store;

/// The erasures of a stream, and the key to apply them.
pub(super) struct Mask {
    rules: ErasureRules,
    digester: KeyDigester,
}

impl Mask {
    /// Returns the mask for `batches`, or `None` if no erasure reaches them.
    pub(super) fn new(
        member: &Member,
        stream: &Stream,
        batches: &[StoredBatch],
    ) -> Result<Option<Self>, Refusal> {
        match stream.erasures.as_ref().map(|it| &it.rules) {
            Some(rules) if batches.iter().any(|it| rules.may_select(&offsets(it))) => {
                Ok(Some(Self {
                    rules: rules.clone(),
                    digester: key_digester(member, stream)?,
                }))
            }
            Some(_) | None => Ok(None),
        }
    }

    /// Replaces the erased records. This hashes every key, so it must not run on a serving thread.
    pub(super) fn apply(self, batches: &mut [StoredBatch]) -> Result<(), batch::Error> {
        let Self {
            rules,
            mut digester,
        } = self;
        for batch in batches {
            if rules.may_select(&offsets(batch))
                && let Some(erased) = rules.erase(&batch.to_plain()?, |key| digester.digest(key))?
            {
                *batch = erased.into();
            }
        }
        Ok(())
    }
}

fn offsets(batch: &StoredBatch) -> Range<u64> {
    batch.base_offset.get()..batch.next_offset().get()
}

/// Returns the digester of a stream, or the refusal of a replica that lacks its key.
pub(in crate::api) fn key_digester(
    member: &Member,
    stream: &Stream,
) -> Result<KeyDigester, Refusal> {
    let key = member.chunks.stream_key(stream);
    let key = key.map_err(|error| member_refusal(member, &store::Error::Key(error)))?;
    Ok(KeyDigester::new(&key))
}
