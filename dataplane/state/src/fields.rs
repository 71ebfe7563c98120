//! Encodes and splits single fields of a protobuf message that is too large to handle at once.
//!
//! The encoding of a message is the concatenation of its fields; see
//! <https://protobuf.dev/programming-guides/encoding/>.

use std::io::{self, Read};

use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message};

/// Encodes `message` as the field `number`.
pub(super) fn field(number: u32, message: &impl Message) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(encoding::message::encoded_len(number, message));
    encoding::message::encode(number, message, &mut bytes);
    bytes
}

/// Returns what precedes a message of `len` bytes in the field `number`.
pub fn field_header(number: u32, len: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    encoding::encode_key(number, WireType::LengthDelimited, &mut bytes);
    encoding::encode_varint(len as u64, &mut bytes);
    bytes
}

/// Returns the encoded messages in the field `number`, and the encoding of all other fields.
///
/// # Errors
///
/// Fails if `message` is not valid protobuf.
pub fn split_field(mut message: &[u8], number: u32) -> Result<(Vec<&[u8]>, Vec<u8>), DecodeError> {
    let mut values = Vec::new();
    let mut others = Vec::new();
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

/// Reads the encoding of the next field, or returns `None` at the end of the message.
pub(super) fn read_field(message: &mut impl Read) -> io::Result<Option<Vec<u8>>> {
    let mut field = Vec::new();
    let key = match read_varint(message, &mut field) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof && field.is_empty() => {
            return Ok(None);
        }
        key => key?,
    };
    let len = match WireType::try_from(key & 7)? {
        WireType::Varint => read_varint(message, &mut field).map(|_| 0)?,
        WireType::LengthDelimited => read_varint(message, &mut field)?,
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        WireType::StartGroup | WireType::EndGroup => 0,
    };
    // A truncated field fails when it is decoded.
    message.take(len).read_to_end(&mut field)?;
    Ok(Some(field))
}

/// Reads a varint, and appends its encoding to `bytes`.
///
/// # Errors
///
/// Fails if the read fails, or if the varint is cut off or invalid.
pub fn read_varint(message: &mut impl Read, bytes: &mut Vec<u8>) -> io::Result<u64> {
    let start = bytes.len();
    let mut byte = [0x80];
    while byte[0] >= 0x80 && bytes.len() - start < 10 {
        message.read_exact(&mut byte)?;
        bytes.extend(byte);
    }
    Ok(encoding::decode_varint(&mut bytes.split_at(start).1)?)
}
