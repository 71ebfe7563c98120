//! Encodes and splits single fields of a protobuf message that is too large to handle at once.
//!
//! The encoding of a message is the concatenation of its fields; see
//! <https://protobuf.dev/programming-guides/encoding/>.

use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message};

/// Encodes `message` as the field `number`.
pub(super) fn field(number: u32, message: &impl Message) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(encoding::message::encoded_len(number, message));
    encoding::message::encode(number, message, &mut bytes);
    bytes
}

/// Returns what precedes a message of `len` bytes in the field `number`.
pub(crate) fn field_header(number: u32, len: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    encoding::encode_key(number, WireType::LengthDelimited, &mut bytes);
    encoding::encode_varint(len as u64, &mut bytes);
    bytes
}

/// Returns the encoded messages in the field `number`, and the encoding of all other fields.
pub(crate) fn split_field(
    mut message: &[u8],
    number: u32,
) -> Result<(Vec<&[u8]>, Vec<u8>), DecodeError> {
    let (mut values, mut others) = (Vec::new(), Vec::new());
    while !message.is_empty() {
        let start = message;
        let (found, wire_type) = encoding::decode_key(&mut message)?;
        encoding::skip_field(wire_type, found, &mut message, DecodeContext::default())?;
        let (mut field, _) = start.split_at(start.len() - message.len());
        if (found, wire_type) == (number, WireType::LengthDelimited) {
            encoding::decode_key(&mut field)?;
            encoding::decode_varint(&mut field)?;
            values.push(field);
        } else {
            others.extend_from_slice(field);
        }
    }
    Ok((values, others))
}
