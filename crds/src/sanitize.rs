//! Makes the metadata in the responses of the API server decodable.
//!
//! A tenant can store metadata that the Rust types reject. One such object would fail the list or
//! watch of all others, even of their metadata only, and even with kube's `DeserializeGuard`.
//!
//! * `managedFields` can hold any time and 10,000 levels of nesting, and is dropped. Pyramid never
//!   reads it, and an update without it leaves it unchanged.
//! * `deletionTimestamp` can hold any time if a server-side apply creates the object. It is replaced
//!   if it is out of range.
//!
//! The rest of the metadata is set by the API server, or has types that accept all its values.

use bytes::Bytes;
use http_body_util::BodyExt as _;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::Client;

/// The replacement for a deletion time that is out of range.
const DISTANT_TIME: &[u8] = br#""9999-01-01T00:00:00Z""#;

/// Returns a client that sanitizes all objects, lists and watch events.
#[must_use]
pub fn responses(client: Client) -> Client {
    let namespace = client.default_namespace().to_owned();
    let service = tower::service_fn(move |request| {
        let client = client.clone();
        async move {
            let response = client.send(request).await?;
            let mut filter = Filter::default();
            Ok::<_, kube::Error>(response.map(|body| {
                body.map_frame(move |frame| frame.map_data(|json| Bytes::from(filter.push(&json))))
            }))
        }
    });
    Client::new(service, namespace)
}

/// Sanitizes a stream of JSON. Unlike a parser, it has no depth limit, buffers only one string, and
/// works for any shape of response.
#[derive(Default)]
struct Filter {
    /// The unfinished string with its opening quote. It is empty outside of strings.
    string: Vec<u8>,
    is_escaped: bool,
    /// The field whose value comes next.
    field: Option<Field>,
    /// The number of open arrays in the value that is being dropped.
    dropped_depth: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Field {
    ManagedFields,
    DeletionTimestamp,
}

impl Filter {
    /// Filters the next part of the stream, which may end anywhere.
    fn push(&mut self, json: &[u8]) -> Vec<u8> {
        let mut output = Vec::with_capacity(json.len());
        for &byte in json {
            if self.string.is_empty() && byte != b'"' {
                self.push_unquoted(byte, &mut output);
                continue;
            }
            let is_end = byte == b'"' && !self.is_escaped && !self.string.is_empty();
            self.is_escaped = byte == b'\\' && !self.is_escaped;
            self.string.push(byte);
            if is_end {
                self.finish_string(&mut output);
            }
        }
        output
    }

    fn push_unquoted(&mut self, byte: u8, output: &mut Vec<u8>) {
        match (byte, self.dropped_depth) {
            // A label with the same name is a string, and stays.
            (b'[', 0) if self.field == Some(Field::ManagedFields) => {
                output.extend_from_slice(b"null");
                self.dropped_depth = 1;
            }
            (_, 0) => output.push(byte),
            (b'[', _) => self.dropped_depth += 1,
            (b']', _) => self.dropped_depth -= 1,
            _ => {}
        }
        if byte != b':' && !byte.is_ascii_whitespace() {
            self.field = None;
        }
    }

    fn finish_string(&mut self, output: &mut Vec<u8>) {
        let string = self.string.as_slice();
        if self.dropped_depth == 0 {
            // A label with the same name cannot contain a colon, and stays.
            let is_bad_time = self.field == Some(Field::DeletionTimestamp)
                && string.contains(&b':')
                && serde_json::from_slice::<Time>(string).is_err();
            output.extend_from_slice(if is_bad_time { DISTANT_TIME } else { string });
        }
        self.field = match string {
            br#""managedFields""# => Some(Field::ManagedFields),
            br#""deletionTimestamp""# => Some(Field::DeletionTimestamp),
            _ => None,
        };
        self.string.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_filtered(json: &str, expected: &str) {
        for len in [1, 7, json.len()] {
            let mut filter = Filter::default();
            let output = json
                .as_bytes()
                .chunks(len)
                .flat_map(|part| filter.push(part))
                .collect();
            assert_eq!(String::from_utf8(output).unwrap(), expected);
        }
    }

    #[test]
    fn managed_fields_are_dropped_whatever_they_contain() {
        let events = |fields: &str| {
            format!("{{\"a\":\"\\\\\",\"managedFields\": {fields},\"b\":[1]}}\n").repeat(2)
        };
        let deep = "[".repeat(10_000) + &"]".repeat(10_000);
        for fields in [
            "[]",
            &deep,
            r#"[{"]":"\"]","[":"\\"}]"#,
            r#"[{"managedFields":[]},{}]"#,
        ] {
            assert_filtered(&events(fields), &events("null"));
        }
    }

    #[test]
    fn deletion_time_is_replaced_only_if_out_of_range() {
        let metadata = |time: &str| format!(r#"{{"deletionTimestamp":"{time}","a":"b:c"}}"#);
        for time in [
            "9999-12-31T23:59:59Z",
            "10000-01-01T22:59:59Z",
            "-0001-12-31T01:00:00Z",
        ] {
            assert_filtered(&metadata(time), &metadata("9999-01-01T00:00:00Z"));
        }
        for kept in ["2030-01-01T00:00:00Z", "label"] {
            assert_filtered(&metadata(kept), &metadata(kept));
        }
    }

    #[test]
    fn text_that_resembles_managed_fields_is_kept() {
        for json in [
            r#"{"managedFields":"[ü]","a":[1]}"#,
            r#"{"note":"{\"managedFields\":[1]}"}"#,
            r#"{"\"managedFields":[1],"managedField":[1],"managedFields2":[1],"":[1]}"#,
            r#"["managedFields",[1]]"#,
        ] {
            assert_filtered(json, json);
        }
    }
}
