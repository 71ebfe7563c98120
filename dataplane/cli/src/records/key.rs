//! Takes the key of a record from a flag or from a field of a JSON value.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use pyramid_protocol::key;
use serde::de::{Deserialize, Deserializer, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

/// Parses a `--key` that must not be empty, because that is probably an unset shell variable.
pub(crate) fn parse_flag(text: &str) -> anyhow::Result<Bytes> {
    ensure!(
        !text.is_empty(),
        "the key is empty; name one, or leave out --key"
    );
    Ok(key::parse(text)?)
}

/// Returns the text or the digits of a field. Dots select a nested field, unless a field has the
/// whole name.
///
/// A value without the field is an error, because its record would silently lose its order. So is a
/// fraction, which has many spellings.
pub(crate) fn from_field(json: &[u8], field: &str) -> anyhow::Result<Bytes> {
    let json: &RawValue = serde_json::from_slice(json)?;
    let nested = || field.split('.').try_fold(json, member);
    let value = member(json, field)
        .or_else(nested)
        .context("the field is missing")?;
    let value: Value = serde_json::from_str(value.get())?;
    let digits = (value.is_i64() || value.is_u64()).then(|| value.to_string());
    let key = digits
        .or_else(|| value.as_str().map(str::to_owned))
        .unwrap_or_default();
    ensure!(
        !key.is_empty(),
        "expected a string that is not empty, or a 64-bit integer"
    );
    Ok(key::check_len(key.into_bytes())?)
}

/// Returns a member of an object without decoding the others. Valid JSON can hold what a [`Value`]
/// cannot: half of a surrogate pair, a huge number, or deep nesting.
fn member<'a>(object: &'a RawValue, name: &str) -> Option<&'a RawValue> {
    let members: BTreeMap<MemberName, &RawValue> = serde_json::from_str(object.get()).ok()?;
    members.get(&MemberName(name.into())).copied()
}

/// The name of a member, which need not be valid Unicode.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct MemberName(Vec<u8>);

impl<'de> Deserialize<'de> for MemberName {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_bytes(MemberNameVisitor)
    }
}

struct MemberNameVisitor;

impl Visitor<'_> for MemberNameVisitor {
    type Value = MemberName;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a name")
    }

    fn visit_bytes<E>(self, name: &[u8]) -> Result<MemberName, E> {
        Ok(MemberName(name.to_vec()))
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::limits::KEY_BYTES_MAX;

    use super::*;

    #[test]
    fn only_the_key_is_decoded() {
        let deep = format!("\"x\":{}{}", "[".repeat(200), "]".repeat(200));
        for other in [
            r#""x":"cut \ud83d""#,
            r#""\ud83d":1"#,
            r#""x":1e999"#,
            &deep,
        ] {
            let json = format!(r#"{{{other},"a":{{"\u0062":"50%",{other}}}}}"#);
            assert_eq!(from_field(json.as_bytes(), "a.b").unwrap(), "50%");
        }
        from_field(br#"{"a":"\ud83d"}"#, "a").unwrap_err();
    }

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
            error.downcast_ref(),
            Some(&key::Error::TooLong(KEY_BYTES_MAX + 1))
        );
    }
}
