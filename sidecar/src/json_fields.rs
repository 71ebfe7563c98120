//! Bounds the memory for parsing a record or an event from JSON.

use std::fmt;

use pyramid_protocol::json::JsonRecord;
use serde::de::{Deserializer as _, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

/// The number of attributes or headers above which they are not even parsed.
pub(crate) const FIELDS_MAX: usize = 1_000;
/// The size up to which a valid record cannot exceed [`FIELDS_MAX`], because each of its headers takes
/// more than ten bytes.
const UNCOUNTED_BYTES_MAX: usize = 10 * FIELDS_MAX;

/// Parses a record that passes [`check_field_count`]. A short, valid one is only scanned once.
pub(crate) fn parse_record(json: &[u8]) -> Result<JsonRecord, String> {
    // Serde would also accept an array of the fields.
    if json.len() <= UNCOUNTED_BYTES_MAX
        && json.starts_with(b"{")
        && let Ok(record) = JsonRecord::from_json(json)
    {
        return Ok(record);
    }
    check_field_count(json)?;
    JsonRecord::from_json(json).map_err(|error| error.to_string())
}

/// Refuses an object with far more attributes or headers than a record can have, before they take
/// twenty times the memory of their text.
pub(crate) fn check_field_count(json: &[u8]) -> Result<(), String> {
    struct FieldCounter;

    impl<'de> Visitor<'de> for FieldCounter {
        type Value = usize;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<usize, A::Error> {
            let mut count = 0;
            while let Some((name, value)) = map.next_entry::<String, &RawValue>()? {
                let items = (name == "headers").then(|| serde_json::from_str(value.get()).ok());
                count += items
                    .flatten()
                    .map_or(1, |items: Vec<IgnoredAny>| items.len());
            }
            Ok(count)
        }
    }

    let count = serde_json::Deserializer::from_slice(json).deserialize_map(FieldCounter);
    match count.map_err(|error| error.to_string())? {
        0..=FIELDS_MAX => Ok(()),
        _ => Err(format!(
            "it has more than {FIELDS_MAX} attributes or headers"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_of_any_size_has_its_fields_limited() {
        let record = |header: &str, count| {
            let headers = vec![header; count].join(",");
            parse_record(format!(r#"{{"headers":[{headers}]}}"#).as_bytes()).map(drop)
        };
        let too_many = Err("it has more than 1000 attributes or headers".to_owned());
        let shortest = r#"["","",""]"#;
        assert_eq!(record(shortest, 1), Ok(()));
        assert_eq!(record(shortest, FIELDS_MAX), Ok(()));
        assert_eq!(record(shortest, FIELDS_MAX + 1), too_many);
        assert_eq!(record("1", FIELDS_MAX + 1), too_many);
    }

    #[test]
    fn record_must_be_an_object() {
        let error = parse_record(br#"[null,null,null,null,null,"v",null]"#).unwrap_err();
        assert!(error.contains("expected an object"), "{error}");
    }
}
