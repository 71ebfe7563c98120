//! Takes the key of a record from a flag or from a field of a JSON value.

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use clap::builder::{OsStringValueParser, TypedValueParser};
use pyramid_protocol::limits::KEY_BYTES_MAX;
use serde_json::Value;

/// Returns the parser of a `--key` flag. A key need not be UTF-8.
pub(super) fn flag_parser() -> impl TypedValueParser<Value = Bytes> {
    OsStringValueParser::new().try_map(|key| check_len(key.into_encoded_bytes()))
}

fn check_len(key: Vec<u8>) -> anyhow::Result<Bytes> {
    let len = key.len();
    ensure!(
        len <= KEY_BYTES_MAX,
        "the key has {len} bytes, but the limit is {KEY_BYTES_MAX}"
    );
    Ok(key.into())
}

/// Returns the text or the digits of a field. Dots select a nested field, unless a field has the
/// whole name.
///
/// A value without the field is an error, because its record would silently lose its order. So is a
/// fraction, which has many spellings.
pub(super) fn from_field(json: &[u8], field: &str) -> anyhow::Result<Bytes> {
    let json: Value = serde_json::from_slice(json)?;
    let nested = || {
        field
            .split('.')
            .try_fold(&json, |parent, name| parent.get(name))
    };
    let value = json
        .get(field)
        .or_else(nested)
        .context("the field is missing")?;
    let digits = (value.is_i64() || value.is_u64()).then(|| value.to_string());
    let key = digits
        .or_else(|| value.as_str().map(str::to_owned))
        .unwrap_or_default();
    ensure!(
        !key.is_empty(),
        "expected a string that is not empty, or a 64-bit integer"
    );
    check_len(key.into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_is_a_string_or_an_integer() {
        for (json, expected) in [
            (r#"{"a":{"b":"Z\u00fcrich"}}"#, "Zürich"),
            (r#"{"a":{"b":1},"a.b":-2}"#, "-2"),
            (r#"{"a.b":18446744073709551615}"#, "18446744073709551615"),
        ] {
            assert_eq!(from_field(json.as_bytes(), "a.b").unwrap(), expected);
        }
        for value in [
            "null",
            "\"\"",
            "1.0",
            "18446744073709551616",
            "true",
            "[1]",
            "{}",
        ] {
            assert!(
                from_field(format!("{{\"a\":{value}}}").as_bytes(), "a").is_err(),
                "{value}"
            );
        }
        assert_eq!(
            from_field(b"[1]", "a").unwrap_err().to_string(),
            "the field is missing"
        );
    }

    #[test]
    fn field_is_limited_like_a_key() {
        let key =
            |len: usize| from_field(format!("{{\"a\":\"{}\"}}", "k".repeat(len)).as_bytes(), "a");
        assert_eq!(key(KEY_BYTES_MAX).unwrap().len(), KEY_BYTES_MAX);
        let error = key(KEY_BYTES_MAX + 1).unwrap_err();
        assert_eq!(
            error.to_string(),
            "the key has 257 bytes, but the limit is 256"
        );
    }
}
