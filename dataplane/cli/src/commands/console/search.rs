//! [`Search`]: decides whether a record has what the user has typed into the page.
//!
//! A user types what the page shows, or what the application wrote, and these differ: the page decodes
//! the escapes of JSON, decodes Protobuf, spells bytes in hex, and escapes invisible characters. A
//! search accepts each of these spellings. The flags of the CLI are exact instead, for scripts.

use std::borrow::Cow;

use bytes::Bytes;
use pyramid_protocol::key;
use pyramid_protocol::pb::v1 as pb;
use unicode_normalization::{UnicodeNormalization as _, is_nfc};

use super::protobuf::{self, hex_text, is_binary};

/// The conditions that a record must all meet. An empty field of the page is no condition.
pub(super) struct Search {
    key: Option<Bytes>,
    /// The spellings of `NAME`, `NAME=VALUE` or `NAME: VALUE`.
    header: Vec<String>,
    /// The normalized spellings of a part of the value.
    text: Vec<String>,
    /// The bytes that the text spells in hex.
    bytes: Option<Vec<u8>>,
}

impl Search {
    pub(super) fn new(key: &str, header: &str, text: &str) -> Result<Self, key::Error> {
        let normalized = normalize(text);
        let digits = normalized.strip_prefix("hex").unwrap_or(&normalized);
        let header = spellings(header.trim()).map(Cow::into_owned);
        let text = spellings(text).map(|it| normalize(&it));
        Ok(Self {
            key: Some(parse_key(key.trim())?).filter(|it| !it.is_empty()),
            header: header.filter(|it| !it.is_empty()).collect(),
            text: text.filter(|it| !it.is_empty()).collect(),
            bytes: hex::decode(digits).ok().filter(|it| !it.is_empty()),
        })
    }

    pub(super) fn matches(&self, record: &pb::Record) -> bool {
        let has_header = |wanted: &String| record.headers.iter().any(|it| is_header(it, wanted));
        self.key.as_ref().is_none_or(|key| *key == record.key)
            && (self.header.is_empty() || self.header.iter().any(has_header))
            && (self.text.is_empty() || self.is_in_value(record))
    }

    fn is_in_value(&self, record: &pb::Record) -> bool {
        let value = &record.value;
        self.is_in(&String::from_utf8_lossy(value))
            || protobuf::describe(record).is_some_and(|it| self.is_in(&it))
            || (is_binary(value) && self.is_in_hex_dump(value))
    }

    fn is_in(&self, text: &str) -> bool {
        spellings(text).any(|text| {
            let text = normalize(&text);
            self.text.iter().any(|wanted| text.contains(wanted))
        })
    }

    /// A hex dump has a column of digits, and one with a dot for each byte that is not ASCII text.
    fn is_in_hex_dump(&self, value: &[u8]) -> bool {
        let has_bytes = |wanted: &Vec<u8>| value.windows(wanted.len()).any(|it| it == wanted);
        let dotted = value.iter().map(|byte| match byte {
            b' '..=b'~' => char::from(*byte),
            _ => '.',
        });
        self.bytes.as_ref().is_some_and(has_bytes)
            || (self.text.iter().any(|it| it.contains('.'))
                && self.is_in(&String::from_iter(dotted)))
    }
}

/// The page shows a key as plain text only if it has nothing like `%41`, and otherwise
/// percent-encodes it. So each text names exactly one key.
fn parse_key(text: &str) -> Result<Bytes, key::Error> {
    let decoded = key::percent_decode(text);
    key::check_len(decoded.unwrap_or_else(|| text.into()))
}

/// Compares the whole name and the whole value. A browser collapses the whitespace in the value.
fn is_header(header: &pb::Header, wanted: &str) -> bool {
    let Some(rest) = wanted.strip_prefix(header.name.as_str()) else {
        return false;
    };
    let after_colon = rest
        .strip_prefix(':')
        .filter(|it| it.is_empty() || it.starts_with(' '));
    let Some(wanted) = after_colon.or(rest.trim_start().strip_prefix('=')) else {
        return rest.is_empty();
    };
    let is_wanted = |value: &str| value.split_whitespace().eq(wanted.split_whitespace());
    str::from_utf8(&header.value).is_ok_and(is_wanted)
        || (is_binary(&header.value) && is_wanted(&hex_text(&header.value)))
}

/// Removes the differences of case, of whitespace, and of how an accent is encoded.
fn normalize(text: &str) -> String {
    let text: String = text.to_lowercase().split_whitespace().collect();
    if text.is_ascii() {
        return text;
    }
    // The lower case of Σ depends on whether a word ends there.
    let text = text.replace('ς', "σ");
    if is_nfc(&text) {
        text
    } else {
        text.nfc().collect()
    }
}

/// Returns the text, and also its decoded form if it may have escapes.
fn spellings(text: &str) -> impl Iterator<Item = Cow<'_, str>> {
    let decoded = std::iter::once_with(|| text.contains('\\').then(|| unescape(text).into()));
    std::iter::once(text.into()).chain(decoded.flatten())
}

/// Decodes the escapes of JSON, and keeps every other backslash. The text need not be valid JSON.
fn unescape(mut text: &str) -> String {
    // Two escapes may be the halves of one character.
    let mut units = Vec::with_capacity(text.len());
    while let Some((plain, rest)) = text.split_once('\\') {
        let (unit, after) = parse_escape(rest).unwrap_or((b'\\'.into(), rest));
        units.extend(plain.encode_utf16().chain([unit]));
        text = after;
    }
    units.extend(text.encode_utf16());
    String::from_utf16_lossy(&units)
}

/// Parses the text after a backslash. Returns a UTF-16 code unit and the rest.
fn parse_escape(text: &str) -> Option<(u16, &str)> {
    let (letter, rest) = text.split_at_checked(1)?;
    let byte = match letter {
        "u" => {
            let (digits, rest) = rest.split_at_checked(4)?;
            let mut unit = [0; 2];
            hex::decode_to_slice(digits, &mut unit).ok()?;
            return Some((u16::from_be_bytes(unit), rest));
        }
        "\"" => b'"',
        "\\" => b'\\',
        "/" => b'/',
        "b" => 0x08,
        "f" => 0x0c,
        "n" => b'\n',
        "r" => b'\r',
        "t" => b'\t',
        _ => return None,
    };
    Some((byte.into(), rest))
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::limits::KEY_BYTES_MAX;

    use super::*;

    fn finds(value: impl AsRef<[u8]>, text: &str) -> bool {
        let record = pb::Record {
            value: Bytes::copy_from_slice(value.as_ref()),
            ..Default::default()
        };
        Search::new("", "", text).unwrap().matches(&record)
    }

    #[test]
    fn each_spelling_of_a_text_finds_the_others() {
        let texts: [&[&str]; 7] = [
            &["Zürich", r"Z\u00fcrich", r"Z\u00DCRICH", "Zu\u{308}rich"],
            &["😀", r"\ud83d\ude00"],
            &["a/b&c", r"a\/b\u0026c"],
            &[r#"say "hi""#, r#"say \"hi\""#, r"say \u0022hi\u0022"],
            &["one two", r"one\ntwo", "one\ttwo"],
            &["a\u{202e}b", r"a\u202eb"],
            &[r"C:\data", r"C:\\data"],
        ];
        for (group, values) in texts.iter().enumerate() {
            for (other, wanted) in texts.iter().enumerate() {
                for (value, text) in values
                    .iter()
                    .flat_map(|a| wanted.iter().map(move |b| (a, b)))
                {
                    let is_found = finds(format!(r#"{{"{value}": 1}}"#), text);
                    assert_eq!(is_found, group == other, "{text} in {value}");
                }
            }
        }
    }

    #[test]
    fn incomplete_and_escaped_escapes_are_text() {
        for text in [r"\", r"\u00", r"\ud83d", r"\é", r"\u00éé", r"\n"] {
            assert!(finds(format!("a{text}"), text), "{text}");
            assert!(!finds("a", text), "{text}");
        }
        assert!(!finds(r#""Z\\u00fcrich""#, "Zürich"));
        assert!(finds(r#""C:\\new""#, r"C:\new"));
    }

    #[test]
    fn case_is_ignored_in_the_middle_of_a_word() {
        assert!(finds("ΟΣΑ", "ΟΣ"));
    }

    #[test]
    fn binary_value_is_found_by_its_fields_and_its_dump() {
        let value = b"\x08\x96\x01\x12\x03t\"a";
        for text in ["1: 150", r#"2: "t\"a""#, "96 01", "hex 08 96", "..t"] {
            assert!(finds(value, text), "{text}");
        }
        for text in ["151", "89 60", "t.a"] {
            assert!(!finds(value, text), "{text}");
        }
        assert!(!finds("tea", "74 65"));
    }

    #[test]
    fn key_is_found_as_it_is_shown_and_as_the_cli_spells_it() {
        let keys: [&[u8]; 8] = [
            b"ann+tag@example.org",
            b"50%",
            b"50% off",
            b"aA",
            b"a%41",
            b"a\\b",
            b" a",
            b"\xff\x00",
        ];
        for key in keys {
            let encoded = key::format(key);
            for text in [key::as_plain_text(key).unwrap_or(&encoded), &encoded] {
                assert_eq!(parse_key(text).unwrap(), key, "{text}");
            }
        }
        let is_valid = |len| parse_key(&"a".repeat(len)).is_ok();
        assert_eq!(
            [KEY_BYTES_MAX, KEY_BYTES_MAX + 1].map(is_valid),
            [true, false]
        );
    }

    #[test]
    fn header_is_found_as_it_is_shown() {
        let header = |name: &str, value: &[u8]| pb::Header {
            name: name.to_owned(),
            value: Bytes::copy_from_slice(value),
        };
        let record = pb::Record {
            headers: vec![
                header("source", b"the  shop"),
                header("a=b", "c\u{202e}".as_bytes()),
                header("id", b"\xff\x00"),
                header("empty", b""),
            ],
            ..Default::default()
        };
        let finds = |text| Search::new("", text, "").unwrap().matches(&record);
        for text in [
            " source ",
            "source=the shop",
            "source: the shop",
            r"a=b: c\u202e",
            "id: hex ff 00",
            "empty=",
            "empty:",
        ] {
            assert!(finds(text), "{text}");
        }
        for text in [
            "sour",
            "sources",
            "source=the",
            "source=",
            "a",
            "=c",
            "id=ff",
        ] {
            assert!(!finds(text), "{text}");
        }
    }
}
