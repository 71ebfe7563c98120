//! Checks an encoded `AppendRequest` before the pusher or the Writer decodes it.
//!
//! Prost drops unknown fields. If a later release adds a condition, an older program would
//! therefore write the append without it, and report success.

use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};
use prost::{DecodeError, decode_length_delimiter};

use crate::cursor::validate_encoded_others;
use crate::pb::v1::{Reason, Refusal};

/// The fields of a message, which are numbered from 1 without gaps.
struct KnownFields {
    message: &'static str,
    count: u32,
    /// The fields that are messages. `records` is checked with its content.
    nested: &'static [(u32, &'static KnownFields)],
}

const REQUEST: KnownFields = KnownFields {
    message: "AppendRequest",
    count: 9,
    nested: &[(4, &POSITION), (5, &PRODUCER), (7, &POSITION), (8, &CURSOR)],
};
const POSITION: KnownFields = KnownFields {
    message: "Position",
    count: 3,
    nested: &[],
};
const PRODUCER: KnownFields = KnownFields {
    message: "Producer",
    count: 3,
    nested: &[],
};
const CURSOR: KnownFields = KnownFields {
    message: "CursorUpdate",
    count: 4,
    nested: &[],
};

/// Checks what decoding would hide, or would need too much memory for.
///
/// # Errors
///
/// Returns `INVALID` for an unknown field or too many other cursors. A malformed request can pass,
/// because the caller's own decoding reports its fault.
pub fn validate_encoded(request: &[u8]) -> Result<(), Refusal> {
    if let Ok(Some((message, number))) = REQUEST.find_unknown(request) {
        let text = format!(
            "this version does not know field {number} of {message}; leave it unset, or upgrade the \
             Writer and the pusher"
        );
        return Err(Refusal::new(Reason::Invalid, text));
    }
    validate_encoded_others(request)
}

impl KnownFields {
    /// Returns the message and the number of the first unknown field.
    fn find_unknown(&self, mut rest: &[u8]) -> Result<Option<(&'static str, u32)>, DecodeError> {
        while !rest.is_empty() {
            let (number, wire_type) = decode_key(&mut rest)?;
            if number > self.count {
                return Ok(Some((self.message, number)));
            }
            let mut content = rest;
            skip_field(wire_type, number, &mut rest, DecodeContext::default())?;
            if wire_type == WireType::LengthDelimited
                && let Some((_, nested)) = self.nested.iter().find(|(at, _)| *at == number)
            {
                let len = decode_length_delimiter(&mut content)?;
                if let Some(found) = nested.find_unknown(content.get(..len).unwrap_or(content))? {
                    return Ok(Some(found));
                }
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::pb::v1 as pb;

    /// The literals name every field, so a new one must be added here, and then to [`REQUEST`].
    fn full_request() -> Vec<u8> {
        let position = Some(pb::Position {
            stream_id: 1,
            epoch: 1,
            offset: 1,
        });
        let text = || "a".to_owned();
        let others = [(text(), text())].into();
        let request = pb::AppendRequest {
            stream: text(),
            stream_id: Some(1),
            records: "x".into(),
            expected_next: position,
            producer: Some(pb::Producer {
                id: 1,
                instance: 1,
                sequence: 1,
            }),
            records_crc32c: Some(1),
            unchanged_since: position,
            cursor: Some(pb::CursorUpdate {
                name: text(),
                base: text(),
                next: text(),
                others,
            }),
            compressed_records: "x".into(),
        };
        request.encode_to_vec()
    }

    #[test]
    fn known_fields_pass_even_with_explicit_defaults() {
        assert_eq!(validate_encoded(&full_request()), Ok(()));
        assert_eq!(validate_encoded(&[0x0a, 0, 0x22, 2, 0x10, 0]), Ok(()));
    }

    #[test]
    fn unknown_field_is_refused_at_any_depth() {
        let cases: [(&[u8], &str); 5] = [
            (&[0x50, 0], "field 10 of AppendRequest"),
            (&[0x22, 2, 0x20, 0], "field 4 of Position"),
            (&[0x2a, 2, 0x20, 0], "field 4 of Producer"),
            (&[0x3a, 2, 0x20, 0], "field 4 of Position"),
            (&[0x42, 2, 0x28, 0], "field 5 of CursorUpdate"),
        ];
        for (field, expected) in cases {
            let request = [full_request().as_slice(), field].concat();
            assert!(
                pb::AppendRequest::decode(request.as_slice()).is_ok(),
                "{expected}"
            );
            let refusal = validate_encoded(&request).unwrap_err();
            assert_eq!(refusal.reason(), Reason::Invalid);
            assert!(refusal.message.contains(expected), "{}", refusal.message);
        }
    }
}
