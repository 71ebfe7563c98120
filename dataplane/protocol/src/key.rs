//! The spelling of a record's key in flags, manifests, URLs, messages and JSON.
//!
//! It is percent-encoded, so that text can name any bytes: `%` and two hexadecimal digits are one
//! byte, and every other character stands for its UTF-8, except that a backslash is refused.
//! The `key` of a [JSON record](crate::json) is plain text, so it never holds text that
//! [`is_ambiguous`].

use bytes::Bytes;
use percent_encoding::{percent_decode_str, percent_encode_byte};

use crate::limits::KEY_BYTES_MAX;

/// The characters with which a copied key would name another key in a URL's query or in JSON.
const RESERVED: &str = "%+&#\\";

/// A key is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A `%` lacks its two digits, or the spelling is not UTF-8.
    #[error("the key is not percent-encoded; write % as %25, and é as %C3%A9")]
    Encoding,
    /// The spelling has a backslash, so it may be a JSON string that was copied with its escapes.
    #[error("the key has a backslash; remove the escapes of JSON, and write a real one as %5C")]
    Backslash,
    /// The key has this many bytes, which exceeds [`KEY_BYTES_MAX`].
    #[error("the key has {0} bytes, but the limit is {KEY_BYTES_MAX}; use a hash of the key")]
    TooLong(usize),
}

/// Returns the key that `text` spells, which may be empty.
///
/// # Errors
///
/// See [`Error`](enum@Error).
pub fn parse(text: &str) -> Result<Bytes, Error> {
    if text.contains('\\') {
        return Err(Error::Backslash);
    }
    check_len(percent_decode(text).ok_or(Error::Encoding)?)
}

/// Returns the bytes as a key.
///
/// # Errors
///
/// Returns [`Error::TooLong`].
pub fn check_len(key: Vec<u8>) -> Result<Bytes, Error> {
    if key.len() > KEY_BYTES_MAX {
        return Err(Error::TooLong(key.len()));
    }
    Ok(key.into())
}

/// Spells a key for [`parse`]. Only letters, digits and most ASCII punctuation stay as they are,
/// so the result is one word that is safe to display and to copy.
#[must_use]
pub fn format(key: &[u8]) -> String {
    // Some bytes of a binary key may form a letter by chance.
    let is_text = str::from_utf8(key).is_ok();
    let is_plain = |it: char| {
        !RESERVED.contains(it) && (it.is_ascii_graphic() || (is_text && it.is_alphanumeric()))
    };
    let mut text = String::with_capacity(key.len());
    for chunk in key.utf8_chunks() {
        for character in chunk.valid().chars() {
            if is_plain(character) {
                text.push(character);
            } else {
                text.extend(
                    character
                        .encode_utf8(&mut [0; 4])
                        .bytes()
                        .map(percent_encode_byte),
                );
            }
        }
        text.extend(chunk.invalid().iter().copied().map(percent_encode_byte));
    }
    text
}

/// Returns whether `text` may name one key as plain text, and another one if it is decoded.
#[must_use]
pub fn is_ambiguous(text: &str) -> bool {
    text.split('%').skip(1).any(starts_with_hex)
}

/// Returns the key as plain text, unless a copy of that text could name another key. A line break
/// would turn it into two keys in a file, and an HTTP header would drop a space at its end.
#[must_use]
pub fn as_plain_text(key: &[u8]) -> Option<&str> {
    let text = str::from_utf8(key).ok()?;
    let is_special = |it: char| it.is_control() || it == '\\';
    (!is_ambiguous(text) && !text.contains(is_special) && text == text.trim()).then_some(text)
}

fn starts_with_hex(text: &str) -> bool {
    text.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2
}

/// Decodes `text`, unless it has a `%` without two hexadecimal digits.
#[must_use]
pub fn percent_decode(text: &str) -> Option<Vec<u8>> {
    text.split('%')
        .skip(1)
        .all(starts_with_hex)
        .then(|| percent_decode_str(text).collect())
}

#[cfg(test)]
mod tests {
    use proptest::proptest;

    use super::*;

    #[test]
    fn only_visible_text_stays_as_it_is() {
        let cases: [(&[u8], &str); 6] = [
            (b"customer-17/a+b&c#", "customer-17/a%2Bb%26c%23"),
            ("Zürich".as_bytes(), "Zürich"),
            (b"50% off", "50%25%20off"),
            (&200_u64.to_be_bytes(), "%00%00%00%00%00%00%00%C8"),
            ("\x1b\u{202e}".as_bytes(), "%1B%E2%80%AE"),
            (b"a\xc3\xbc\xff", "a%C3%BC%FF"),
        ];
        for (key, text) in cases {
            assert_eq!(format(key), text);
            assert_eq!(parse(text).unwrap(), key);
        }
    }

    #[test]
    fn percent_sign_needs_two_digits() {
        for text in ["50%", "%4", "%4g", "%%41"] {
            assert_eq!(parse(text), Err(Error::Encoding), "{text}");
        }
    }

    #[test]
    fn limit_applies_to_the_decoded_key() {
        let len = |len: usize| parse(&"%ff".repeat(len)).map(|key| key.len());
        assert_eq!(len(KEY_BYTES_MAX), Ok(KEY_BYTES_MAX));
        assert_eq!(
            len(KEY_BYTES_MAX + 1),
            Err(Error::TooLong(KEY_BYTES_MAX + 1))
        );
    }

    proptest! {
        #[test]
        fn every_key_can_be_named(binary: Vec<u8>, text: String) {
            assert_eq!(parse(&format(&binary)).unwrap(), binary);
            assert_eq!(parse(&format(text.as_bytes())).unwrap(), text);
        }
    }
}
