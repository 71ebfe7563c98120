//! Bounds the memory for parsing a record or an event from JSON.

use std::fmt;

use serde::de::{Deserializer as _, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

/// The number of attributes or headers above which they are not even parsed.
pub(crate) const FIELDS_MAX: usize = 1_000;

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
