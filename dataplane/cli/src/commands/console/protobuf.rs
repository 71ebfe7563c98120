//! Shows Protobuf without its schema, by field number, much as `protoc --decode_raw` does.
//!
//! The page displays this text and the [search](super::search) reads it, so the two cannot disagree.
//! The format is described at <https://protobuf.dev/programming-guides/encoding/>.

use std::ops::RangeInclusive;

use prost::encoding::decode_varint;
use pyramid_protocol::pb::v1 as pb;

/// The number of nested messages that are decoded. Deeper ones are shown as bytes.
const DEPTH_MAX: usize = 32;
const FIELD_NUMBERS: RangeInclusive<u64> = 1..=(1 << 29) - 1;
const TEXT_BYTES_MAX: usize = 64 << 10;

enum Field<'a> {
    Varint(u64),
    Fixed64([u8; 8]),
    LengthDelimited(&'a [u8]),
    Fixed32([u8; 4]),
}

/// Returns whether the JSON form of a record has these bytes as Base64, which the page shows in hex.
pub(super) fn is_binary(value: &[u8]) -> bool {
    let is_control = |byte: &u8| *byte < b' ' && !b"\t\n\r".contains(byte);
    str::from_utf8(value).is_err() || value.iter().any(is_control)
}

/// Spells bytes as the page does, such as `hex ff 00`.
pub(super) fn hex_text(bytes: &[u8]) -> String {
    let pairs = bytes.iter().map(|byte| format!(" {byte:02x}"));
    pairs.fold("hex".to_owned(), |text, pair| text + &pair)
}

/// Returns one field per line if the value may be a message. A message can be valid text if it has
/// only strings.
pub(super) fn describe(record: &pb::Record) -> Option<String> {
    let is_declared = record.headers.iter().any(|header| {
        let value = || String::from_utf8_lossy(&header.value).to_lowercase();
        header.name.eq_ignore_ascii_case("content-type") && value().contains("proto")
    });
    let value = &record.value;
    (is_declared || value.starts_with(b"\n") || is_binary(value)).then(|| decode(value))?
}

fn decode(bytes: &[u8]) -> Option<String> {
    let mut text = String::new();
    write_fields(&mut text, &parse(bytes)?, 0);
    text.pop()?;
    if text.len() > TEXT_BYTES_MAX {
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        text.push('…');
    }
    Some(text)
}

/// Returns the fields with their numbers, if the bytes are exactly one message.
fn parse(mut bytes: &[u8]) -> Option<Vec<(u64, Field<'_>)>> {
    let mut fields = Vec::new();
    while !bytes.is_empty() {
        let tag = decode_varint(&mut bytes).ok()?;
        let field = match tag & 7 {
            0 => Field::Varint(decode_varint(&mut bytes).ok()?),
            1 => Field::Fixed64(bytes.split_off(..8)?.try_into().ok()?),
            2 => {
                let len = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
                Field::LengthDelimited(bytes.split_off(..len)?)
            }
            5 => Field::Fixed32(bytes.split_off(..4)?.try_into().ok()?),
            _ => return None,
        };
        let number = Some(tag >> 3).filter(|it| FIELD_NUMBERS.contains(it))?;
        fields.push((number, field));
    }
    Some(fields)
}

fn write_fields(text: &mut String, fields: &[(u64, Field<'_>)], depth: usize) {
    let indent = "  ".repeat(depth);
    for (number, field) in fields {
        // The last line break does not count.
        if text.len() > TEXT_BYTES_MAX + 1 {
            return;
        }
        // Only the schema defines whether a fixed-size field is an integer or a float.
        let value = match *field {
            Field::Varint(value) => value.cast_signed().to_string(),
            Field::Fixed64(bytes) => {
                let float = f64::from_le_bytes(bytes);
                format!("{} (as double: {float:?})", i64::from_le_bytes(bytes))
            }
            Field::Fixed32(bytes) => {
                let float = f32::from_le_bytes(bytes);
                format!("{} (as float: {float:?})", i32::from_le_bytes(bytes))
            }
            Field::LengthDelimited(bytes) => {
                let string = printable(bytes);
                // Many short strings are also valid messages, so text wins. But a line feed is the
                // tag of field 1.
                let may_nest = depth < DEPTH_MAX && string.is_none_or(|it| it.starts_with('\n'));
                if let Some(nested) = may_nest.then(|| parse(bytes)).flatten() {
                    text.push_str(&format!("{indent}{number} {{\n"));
                    write_fields(text, &nested, depth + 1);
                    text.push_str(&format!("{indent}}}\n"));
                    continue;
                }
                match string {
                    Some(string) => serde_json::Value::from(string).to_string(),
                    None => hex_text(bytes.get(..TEXT_BYTES_MAX).unwrap_or(bytes)),
                }
            }
        };
        text.push_str(&format!("{indent}{number}: {value}\n"));
    }
}

fn printable(bytes: &[u8]) -> Option<&str> {
    let is_control = |it: char| it.is_control() && !"\t\n\r".contains(it);
    str::from_utf8(bytes)
        .ok()
        .filter(|it| !it.contains(is_control))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_wire_type_is_shown() {
        let cases: [(&[u8], &str); 7] = [
            (b"\x08\x96\x01\x12\x02hi", "1: 150\n2: \"hi\""),
            (b"\x08\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01", "1: -1"),
            (b"\x25\x00\x00\xc0\x3f", "4: 1069547520 (as float: 1.5)"),
            (
                b"\x09\0\0\0\0\0\0\xf8\x3f",
                "1: 4609434218613702656 (as double: 1.5)",
            ),
            (b"\x2a\x02\xff\x00", "5: hex ff 00"),
            (b"\xf8\xff\xff\xff\x0f\x01", "536870911: 1"),
            (b"\x0a\x0c\x0a\x0a0123456789", "1 {\n  1: \"0123456789\"\n}"),
        ];
        for (bytes, text) in cases {
            assert_eq!(decode(bytes).as_deref(), Some(text));
        }
    }

    #[test]
    fn bytes_that_are_no_message_are_not_decoded() {
        let cases: [&[u8]; 7] = [
            b"",
            b"\x12\x02h",
            b"\x00\x01",
            b"\x0b",
            b"\x08\x80",
            b"\x08\xff\xff\xff\xff\xff\xff\xff\xff\xff\x02",
            b"\x80\x80\x80\x80\x10\x01",
        ];
        for bytes in cases {
            assert_eq!(decode(bytes), None, "{bytes:?}");
        }
    }

    #[test]
    fn depth_is_limited() {
        let is_decoded = |depth: usize| {
            let nest =
                |inner: Vec<u8>, _| [vec![0x12, inner.len().try_into().unwrap()], inner].concat();
            let bytes = (0..depth).fold(b"\x08\x01".to_vec(), nest);
            !decode(&bytes).unwrap().contains("hex 08 01")
        };
        assert_eq!([DEPTH_MAX, DEPTH_MAX + 1].map(is_decoded), [true, false]);
    }

    #[test]
    fn length_is_limited() {
        // The first line has 6 bytes, and each further one 5.
        let text = |more: usize| decode(&[b"\x08\x64".to_vec(), b"\x08\x01".repeat(more)].concat());
        let whole = text((TEXT_BYTES_MAX - 6) / 5).unwrap();
        assert_eq!(whole.len(), TEXT_BYTES_MAX);
        assert_eq!(text((TEXT_BYTES_MAX - 6) / 5 + 1), Some(whole + "…"));
    }
}
