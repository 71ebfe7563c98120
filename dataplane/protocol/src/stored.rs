//! The one way to decode a stored protobuf message, and the conversions to and from the API.
//!
//! A program must never use a part of what a newer version has stored, so [`decode`] refuses
//! anything unknown. It checks the message, and not what the caller makes of it. A later version can
//! therefore keep an old field in `stored.proto`, and convert or drop it on load.

mod convert;

use prost::Message;

use crate::pb::stored::v1 as stored;

/// The feature level from which new chunks and index pages end in `.chunk` and `.page`. Before it,
/// they end in `.pyc` and `.pyi`, which tools take for Python's files.
pub const LONG_SUFFIX_LEVEL: u32 = 2;

/// Returns the lowest feature level at which these references may be stored.
#[must_use]
pub fn required_level(chunks: &[stored::ChunkRef], pages: &[stored::PageRef]) -> u32 {
    if chunks.iter().any(|it| it.long_suffix) || pages.iter().any(|it| it.long_suffix) {
        LONG_SUFFIX_LEVEL
    } else {
        1
    }
}

/// The reason why stored bytes must not be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are not a protobuf message of this type.
    #[error(transparent)]
    Malformed(#[from] prost::DecodeError),
    /// If the bytes are authentic, a newer version wrote them. They must not be treated as damage.
    #[error("the message has an unknown field or value")]
    Unknown,
}

/// A message that is stored on its own, and not only inside another one.
pub trait StoredMessage: Message + Default {
    /// Returns whether an enum at any depth has an unknown value. Prost keeps such a number, and
    /// reads it as the default.
    fn has_unknown_enum_value(&self) -> bool {
        false
    }
}

/// Decodes a stored message. The result is a copy, so it does not keep `bytes` in memory.
///
/// # Errors
///
/// Returns [`DecodeError::Unknown`] for an unknown field, oneof member or enum value at any depth.
pub fn decode<M: StoredMessage>(bytes: &[u8]) -> Result<M, DecodeError> {
    let message = M::decode(bytes)?;
    // Prost drops unknown fields, which makes the message shorter. Their order does not matter.
    if message.encoded_len() != bytes.len() || message.has_unknown_enum_value() {
        return Err(DecodeError::Unknown);
    }
    Ok(message)
}

impl StoredMessage for stored::CursorMove {}
impl StoredMessage for stored::Fence {}
impl StoredMessage for stored::IndexPage {}
impl StoredMessage for stored::Membership {}
impl StoredMessage for stored::SnapshotDescriptor {}
impl StoredMessage for stored::Stream {}
impl StoredMessage for stored::StreamKey {}

impl StoredMessage for stored::ArchiveIndex {
    fn has_unknown_enum_value(&self) -> bool {
        let mut outcomes = self.entries.iter().flat_map(|entry| &entry.outcomes);
        outcomes.any(|outcome| stored::ArchivedOutcome::try_from(*outcome).is_err())
    }
}

impl StoredMessage for stored::Command {
    fn has_unknown_enum_value(&self) -> bool {
        let Some(stored::command::Command::PutSubscription(put)) = &self.command else {
            return false;
        };
        put.subscription
            .as_ref()
            .is_some_and(has_unknown_start_or_mode)
    }
}

impl StoredMessage for stored::State {
    fn has_unknown_enum_value(&self) -> bool {
        self.subscriptions.iter().any(has_unknown_start_or_mode)
    }
}

impl StoredMessage for stored::Checkpoint {
    fn has_unknown_enum_value(&self) -> bool {
        self.state
            .as_ref()
            .is_some_and(StoredMessage::has_unknown_enum_value)
    }
}

fn has_unknown_start_or_mode(subscription: &stored::Subscription) -> bool {
    stored::StartFrom::try_from(subscription.start_from).is_err()
        || stored::DeliveryMode::try_from(subscription.mode).is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROTO: &str = include_str!("../proto/pyramid/stored/v1/stored.proto");

    #[test]
    fn stored_messages_import_nothing() {
        assert_eq!(PROTO.lines().find(|line| line.starts_with("import ")), None);
    }

    #[test]
    fn order_of_fields_does_not_matter() {
        let fence = stored::Fence {
            reason: "a".into(),
            store_incarnation: "b".into(),
        };
        assert_eq!(decode(b"\x12\x01b\x0a\x01a"), Ok(fence));
        assert!(matches!(
            decode::<stored::Fence>(b"\x12\x01"),
            Err(DecodeError::Malformed(_))
        ));
    }

    #[test]
    fn unknown_enum_value_is_refused() {
        let enums = PROTO
            .lines()
            .filter_map(|line| line.trim().strip_prefix("enum "));
        let enums: Vec<_> = enums.collect();
        let checked = ["StartFrom {", "DeliveryMode {", "ArchivedOutcome {"];
        assert_eq!(enums, checked, "extend `has_unknown_enum_value`");
        for (outcome, expected) in [(2, None), (3, Some(DecodeError::Unknown))] {
            let entry = stored::ArchivedEntry {
                outcomes: vec![1, outcome],
                ..Default::default()
            };
            let index = stored::ArchiveIndex {
                entries: vec![entry],
                ..Default::default()
            };
            assert_eq!(
                decode::<stored::ArchiveIndex>(&index.encode_to_vec()).err(),
                expected
            );
        }
        let unknown = Some(DecodeError::Unknown);
        for (start_from, mode, expected) in [(2, 2, None), (3, 2, unknown.clone()), (2, 3, unknown)]
        {
            let subscription = stored::Subscription {
                start_from,
                mode,
                ..Default::default()
            };
            let subscriptions = vec![subscription.clone()];
            let state = Some(stored::State {
                subscriptions,
                ..Default::default()
            });
            let checkpoint = stored::Checkpoint {
                state,
                ..Default::default()
            }
            .encode_to_vec();
            assert_eq!(decode::<stored::Checkpoint>(&checkpoint).err(), expected);
            let put = stored::PutSubscription {
                archived_ends: Vec::new(),
                subscription: Some(subscription),
                expected: None,
            };
            let command = Some(stored::command::Command::PutSubscription(put));
            let command = stored::Command { command }.encode_to_vec();
            assert_eq!(decode::<stored::Command>(&command).err(), expected);
        }
    }
}
