//! The JSON form of a record and of a push, which the CLI and the pusher's HTTP API share.
//!
//! ```json
//! {"offset":7,"time_ms":1790000000000,"next":"4711:0:8","key":"ann","value":"tea","headers":[]}
//! ```
//!
//! Text is written as `value`, and anything else as `value_base64`. A key is written as `key` if
//! that text can name no other key, and otherwise as `key_encoded`, in the [spelling](crate::key)
//! of flags. `docs/reference/http-conventions.md` describes the form.
//!
//! Records are written and parsed with `jiter`. Most values are JSON themselves, and `serde_json`
//! takes up to three times as long for text with so many quotes.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, de};
use serde_json::{Map, Value};

use crate::pb::v1 as pb;
use crate::{Batch, Offset, Position, PositionToken, Records, batch, key, records};

/// The HTTP header that every request to the pusher needs, and that every push has.
pub const VERSION_HEADER: &str = "pyramid-version";

/// The header of a push that has `PushRequest.ticket`. It is not in the body, because a web page can
/// post any body, but cannot send this header to another origin.
pub const TICKET_HEADER: &str = "pyramid-ticket";

/// The value of [`VERSION_HEADER`].
pub const VERSION: &str = "1";

/// A record. Its offset, time and position are optional on input. An unknown member is refused,
/// because an append would lose it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JsonRecord {
    #[serde(skip_serializing_if = "Option::is_none")]
    offset: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    time_ms: Option<u64>,
    /// The position after the record.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<PositionToken>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_encoded: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    /// A list, because a name can occur more than once.
    #[serde(default)]
    headers: Vec<JsonHeader>,
    /// Set in the placeholder of an erased record, whose value is empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    erased: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonHeader {
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
}

/// A `PushRequest`. Unknown members are ignored at any depth, because a newer pusher may send more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JsonPush {
    subscription: String,
    stream: String,
    cursor: String,
    base: Option<PositionToken>,
    next: PositionToken,
    positions: BTreeMap<String, PositionToken>,
    stream_next_offset: u64,
    timeout_ms: u32,
    #[serde(deserialize_with = "pushed_records")]
    records: Vec<JsonRecord>,
    #[serde(skip_serializing_if = "Option::is_none")]
    omitted: Option<JsonOmitted>,
    #[serde(skip_serializing_if = "Option::is_none")]
    erased: Option<JsonOffsetRange>,
}

/// `PushRequest.erased`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct JsonOffsetRange {
    base_offset: u64,
    next_offset: u64,
}

const RECORD_MEMBERS: [&str; 8] = [
    "offset",
    "time_ms",
    "next",
    "key",
    "key_encoded",
    "value",
    "value_base64",
    "headers",
];
const HEADER_MEMBERS: [&str; 3] = ["name", "value", "value_base64"];

/// Parses the records of a push without their unknown members.
fn pushed_records<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<JsonRecord>, D::Error> {
    let parse = |mut record: Map<String, Value>| {
        record.retain(|name, _| RECORD_MEMBERS.contains(&name.as_str()));
        let headers = record.get_mut("headers").and_then(Value::as_array_mut);
        for header in headers
            .into_iter()
            .flatten()
            .filter_map(Value::as_object_mut)
        {
            header.retain(|name, _| HEADER_MEMBERS.contains(&name.as_str()));
        }
        serde_json::from_value::<JsonRecord>(Value::Object(record))
    };
    let records = Vec::<Map<String, Value>>::deserialize(input)?;
    let parsed: serde_json::Result<Vec<JsonRecord>> = records.into_iter().map(parse).collect();
    parsed.map_err(de::Error::custom)
}

/// The records that a push moves past.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct JsonOmitted {
    cause: String,
    /// The position of the first one.
    position: PositionToken,
}

const OMISSION_CAUSES: [(pb::OmissionCause, &str); 3] = [
    (pb::OmissionCause::Skipped, "skipped"),
    (pb::OmissionCause::Parked, "parked"),
    (pb::OmissionCause::Moved, "moved"),
];

impl TryFrom<pb::Omitted> for JsonOmitted {
    type Error = Error;

    fn try_from(omitted: pb::Omitted) -> Result<Self, Error> {
        let position = omitted.position.and_then(|at| Position::try_from(at).ok());
        let position = PositionToken(position.ok_or(Error::Push)?);
        let known = OMISSION_CAUSES
            .into_iter()
            .find(|(cause, _)| *cause == omitted.cause());
        let (_, name) = known.ok_or(Error::Push)?;
        Ok(Self {
            cause: name.to_owned(),
            position,
        })
    }
}

impl From<JsonOmitted> for pb::Omitted {
    fn from(omitted: JsonOmitted) -> Self {
        let known = OMISSION_CAUSES
            .into_iter()
            .find(|(_, name)| *name == omitted.cause);
        let cause = known.map_or(pb::OmissionCause::Unspecified, |(cause, _)| cause);
        Self {
            cause: cause.into(),
            position: Some(omitted.position.0.into()),
        }
    }
}

/// A record or a push cannot be converted.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The text is not JSON or has other fields than a record, or a value has no JSON form.
    #[error("{0}")]
    Syntax(String),
    /// A record or a header has no value, or two.
    #[error("expected exactly one of `value` and `value_base64`")]
    Value,
    /// A record has two keys.
    #[error("expected only one of `key` and `key_encoded`")]
    Key,
    /// A plain key may be a copy of a percent-encoded one.
    #[error(
        "`key` has a % with two hexadecimal digits, so it could name two keys; send the key \
         percent-encoded in `key_encoded`, with % as %25"
    )]
    AmbiguousKey,
    /// An encoded key has a `%` without its two digits.
    #[error("`key_encoded` is not percent-encoded; write % as %25")]
    KeyEncoding,
    /// A binary value is not padded standard Base64.
    #[error("invalid Base64")]
    Base64,
    /// A record exceeds a limit.
    #[error(transparent)]
    Records(#[from] records::Error),
    /// A push lacks a position or an offset, or has a corrupt batch.
    #[error("malformed push")]
    Push,
}

impl From<batch::Error> for Error {
    fn from(_: batch::Error) -> Self {
        Self::Push
    }
}

impl JsonRecord {
    /// Converts the record at `offset`. `stream` is any position in the same epoch, if one is known.
    #[must_use]
    pub fn new(
        stream: Option<Position>,
        offset: Offset,
        time_ms: u64,
        record: &pb::Record,
    ) -> Self {
        let after = Offset::new(offset.get().saturating_add(1));
        let next = stream.map(|stream| {
            PositionToken(Position {
                offset: after,
                ..stream
            })
        });
        let header = |pb::Header { name, value }: &pb::Header| {
            let (value, value_base64) = encode_value(value);
            JsonHeader {
                name: name.clone(),
                value,
                value_base64,
            }
        };
        let headers = record.headers.iter().map(header).collect();
        let (key, key_encoded) = match key::as_plain_text(&record.key) {
            Some("") => (None, None),
            Some(text) => (Some(text.to_owned()), None),
            None => (None, Some(key::format(&record.key))),
        };
        let (value, value_base64) = encode_value(&record.value);
        let offset = Some(offset.get());
        let time_ms = Some(time_ms);
        Self {
            offset,
            time_ms,
            next,
            key,
            key_encoded,
            value,
            value_base64,
            headers,
            erased: record.erased,
        }
    }

    /// Returns the position after the record, if it is known.
    #[must_use]
    pub fn next(&self) -> Option<PositionToken> {
        self.next
    }

    /// Parses the key, the value and the headers of a record. Its limits are not checked.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Syntax`], or an error of [`Self::into_record`].
    pub fn parse(json: &[u8]) -> Result<pb::Record, Error> {
        Self::from_json(json)?.into_record()
    }

    /// Parses the members of a record, without decoding them.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Syntax`].
    pub fn from_json(json: &[u8]) -> Result<Self, Error> {
        jiter::serde::from_slice(json).map_err(|error| Error::Syntax(error.description(json)))
    }

    /// Returns the key, the value and the headers. Their limits are not checked.
    ///
    /// # Errors
    ///
    /// Fails if the key or a value has two forms or an invalid one, or if a value is missing.
    pub fn into_record(self) -> Result<pb::Record, Error> {
        let header = |JsonHeader {
                          name,
                          value,
                          value_base64,
                      }| {
            Ok(pb::Header {
                name,
                value: decode_value(value, value_base64)?,
            })
        };
        let key = match (self.key, self.key_encoded) {
            (None, None) => Bytes::new(),
            (Some(_), Some(_)) => return Err(Error::Key),
            (Some(text), None) if key::is_ambiguous(&text) => return Err(Error::AmbiguousKey),
            (Some(text), None) => text.into(),
            (None, Some(text)) => key::percent_decode(&text).ok_or(Error::KeyEncoding)?.into(),
        };
        Ok(pb::Record {
            key,
            value: decode_value(self.value, self.value_base64)?,
            headers: self
                .headers
                .into_iter()
                .map(header)
                .collect::<Result<_, Error>>()?,
            erased: self.erased,
        })
    }
}

impl TryFrom<&pb::PushRequest> for JsonPush {
    type Error = Error;

    fn try_from(push: &pb::PushRequest) -> Result<Self, Error> {
        let token = |at| {
            Position::try_from(at)
                .map(PositionToken)
                .map_err(|_| Error::Push)
        };
        let next = token(push.next.ok_or(Error::Push)?)?;
        let mut positions = BTreeMap::new();
        for (cursor, at) in &push.positions {
            positions.insert(cursor.clone(), token(*at)?);
        }
        let mut records = Vec::new();
        for batch in &push.batches {
            let batch = Batch::decode(batch.clone())?;
            // The application gets no checksum, so this is the last chance to verify it.
            batch.verify()?;
            for record in batch.iter() {
                let (offset, record) = record.map_err(|_| Error::Push)?;
                records.push(JsonRecord::new(
                    Some(next.0),
                    offset,
                    batch.append_time_ms,
                    &record,
                ));
            }
        }
        Ok(Self {
            subscription: push.subscription.clone(),
            stream: push.stream.clone(),
            cursor: push.cursor.clone(),
            base: push.base.map(token).transpose()?,
            next,
            positions,
            stream_next_offset: push.stream_next_offset,
            timeout_ms: push.timeout_ms,
            records,
            omitted: push.omitted.map(JsonOmitted::try_from).transpose()?,
            erased: push.erased.map(|it| JsonOffsetRange {
                base_offset: it.base_offset,
                next_offset: it.next_offset,
            }),
        })
    }
}

/// For applications with one handler for both protocols. Each record becomes a batch of its own.
impl TryFrom<JsonPush> for pb::PushRequest {
    type Error = Error;

    fn try_from(push: JsonPush) -> Result<Self, Error> {
        let JsonPush {
            subscription,
            stream,
            cursor,
            base,
            next,
            positions,
            stream_next_offset,
            timeout_ms,
            records,
            omitted,
            erased,
        } = push;
        let batch = |record: JsonRecord| {
            let (offset, time_ms) = record.offset.zip(record.time_ms).ok_or(Error::Push)?;
            let records = Records::encode(&[record.into_record()?])?;
            Ok(Batch::new(Offset::new(offset), time_ms, &records).encode())
        };
        Ok(Self {
            subscription,
            stream,
            base: base.map(|base| base.0.into()),
            batches: records
                .into_iter()
                .map(batch)
                .collect::<Result<_, Error>>()?,
            next: Some(next.0.into()),
            stream_next_offset,
            // Over HTTP, the ticket is a header.
            ticket: String::new(),
            timeout_ms,
            omitted: omitted.map(pb::Omitted::from),
            erased: erased.map(|it| pb::OffsetRange {
                base_offset: it.base_offset,
                next_offset: it.next_offset,
            }),
            cursor,
            positions: positions
                .into_iter()
                .map(|(cursor, at)| (cursor, at.0.into()))
                .collect(),
        })
    }
}

/// Returns the text or the Base64. Text is UTF-8 without bytes below 0x20 other than tabs and line
/// ends. It therefore fits a text column of any database, and at most doubles in size as JSON.
fn encode_value(bytes: &[u8]) -> (Option<String>, Option<String>) {
    let is_plain = |byte: u8| (byte >= b' ') | (byte == b'\t') | (byte == b'\n') | (byte == b'\r');
    // Without branches, the compiler checks many bytes at once.
    let is_all_plain = || bytes.iter().fold(true, |all, byte| all & is_plain(*byte));
    match str::from_utf8(bytes) {
        Ok(text) if is_all_plain() => (Some(text.to_owned()), None),
        Ok(_) | Err(_) => (None, Some(BASE64.encode(bytes))),
    }
}

/// Returns the bytes of whichever form of a value is present.
///
/// # Errors
///
/// Returns [`Error::Value`] or [`Error::Base64`].
pub fn decode_value(text: Option<String>, base64: Option<String>) -> Result<Bytes, Error> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(base64)) => BASE64
            .decode(base64)
            .map(Bytes::from)
            .map_err(|_| Error::Base64),
        (None, None) | (Some(_), Some(_)) => Err(Error::Value),
    }
}

/// Adds `value` to `json`.
///
/// # Errors
///
/// Fails if `value` has no JSON form.
pub fn write(json: &mut Vec<u8>, value: &impl Serialize) -> Result<(), Error> {
    jiter::serde::write_to_vec(json, value).map_err(|error| Error::Syntax(error.to_string()))
}

/// The line breaks of Unicode that JSON allows in a string, with their escapes. Python, for one, splits
/// lines at them.
const LINE_BREAKS: [(char, &str); 3] = [
    ('\u{85}', r"\u0085"),
    ('\u{2028}', r"\u2028"),
    ('\u{2029}', r"\u2029"),
];

/// Adds `value` to `line` as JSON that no line reader splits. It adds no line break.
///
/// # Errors
///
/// Fails like [`write()`].
pub fn write_line(line: &mut Vec<u8>, value: &impl Serialize) -> Result<(), Error> {
    let start = line.len();
    write(line, value)?;
    for (line_break, escape) in LINE_BREAKS {
        let json = line.get(start..).filter(|it| !it.is_ascii());
        if let Some(Ok(json)) = json.map(str::from_utf8)
            && json.contains(line_break)
        {
            let escaped = json.replace(line_break, escape);
            line.truncate(start);
            line.extend_from_slice(escaped.as_bytes());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn record(value: &[u8], header: &[u8]) -> pb::Record {
        let header = pb::Header {
            name: "h".to_owned(),
            value: header.to_vec().into(),
        };
        pb::Record {
            value: value.to_vec().into(),
            headers: vec![header],
            ..pb::Record::default()
        }
    }

    #[test]
    fn push_has_readable_text_and_base64_for_the_rest() {
        let at = |offset| {
            Some(pb::Position {
                stream_id: 7,
                epoch: 1,
                offset,
            })
        };
        let records = [record("tea ☕\r\n".as_bytes(), b"\xff"), record(b"\0", b"")];
        let batch = |(offset, record): (u64, &pb::Record)| {
            let records = Records::encode(std::slice::from_ref(record)).unwrap();
            Batch::new(Offset::new(offset), 99, &records).encode()
        };
        let request = pb::PushRequest {
            subscription: "s".to_owned(),
            stream: "a".to_owned(),
            base: at(0),
            batches: (0..).zip(&records).map(batch).collect(),
            next: at(2),
            stream_next_offset: 5,
            timeout_ms: 30_000,
            ticket: String::new(),
            omitted: None,
            erased: Some(pb::OffsetRange {
                base_offset: 1,
                next_offset: 2,
            }),
            cursor: "s:a#1/2".to_owned(),
            positions: [("s:a#1/2".to_owned(), at(2).unwrap())].into(),
        };
        let expected = json!({
            "subscription": "s", "stream": "a", "base": "7:1:0", "next": "7:1:2",
            "cursor": "s:a#1/2", "positions": {"s:a#1/2": "7:1:2"}, "stream_next_offset": 5,
            "timeout_ms": 30_000, "erased": {"base_offset": 1, "next_offset": 2},
            "records": [
                {"offset": 0, "time_ms": 99, "next": "7:1:1", "value": "tea ☕\r\n",
                 "headers": [{"name": "h", "value_base64": "/w=="}]},
                {"offset": 1, "time_ms": 99, "next": "7:1:2", "value_base64": "AA==",
                 "headers": [{"name": "h", "value": ""}]},
            ],
        });
        assert_eq!(json!(JsonPush::try_from(&request).unwrap()), expected);
        let parsed: JsonPush = serde_json::from_value(expected).unwrap();
        assert_eq!(pb::PushRequest::try_from(parsed).unwrap(), request);
    }

    #[test]
    fn push_names_what_it_omits() {
        for (name, cause) in [
            ("skipped", pb::OmissionCause::Skipped),
            ("parked", pb::OmissionCause::Parked),
            ("moved", pb::OmissionCause::Moved),
        ] {
            let push = json!({
                "subscription": "s", "stream": "a", "base": "7:1:3", "next": "7:2:4",
                "cursor": "a", "positions": {"a": "7:2:4"}, "stream_next_offset": 5, "records": [],
                "omitted": {"cause": name, "position": "7:2:3"}, "timeout_ms": 1,
            });
            let parsed: JsonPush = serde_json::from_value(push.clone()).unwrap();
            let request = pb::PushRequest::try_from(parsed).unwrap();
            let position = Some(pb::Position {
                stream_id: 7,
                epoch: 2,
                offset: 3,
            });
            assert_eq!(
                request.omitted,
                Some(pb::Omitted {
                    cause: cause.into(),
                    position
                })
            );
            assert_eq!(json!(JsonPush::try_from(&request).unwrap()), push);
        }
    }

    #[test]
    fn push_of_a_newer_pusher_is_accepted() {
        let push = |records: Value, cause: &str| {
            let push = json!({
                "subscription": "s", "stream": "a", "base": "7:1:3", "next": "7:1:5", "new": 1,
                "cursor": "a", "positions": {}, "stream_next_offset": 5, "records": records,
                "omitted": {"cause": cause, "position": "7:1:3", "new": 1}, "timeout_ms": 1,
            });
            pb::PushRequest::try_from(serde_json::from_value::<JsonPush>(push).unwrap()).unwrap()
        };
        let records = json!([
            {"offset": 3, "time_ms": 9, "key": "k", "value": "v", "new": 1,
             "headers": [{"name": "h", "value": "w", "new": 1}]},
            {"offset": 4, "time_ms": 9, "key_encoded": "%6B", "value_base64": "dg==",
             "headers": [{"name": "h", "value_base64": "dw=="}]},
        ]);
        let records = push(records, "parked").batches.into_iter().map(|batch| {
            let batch = Batch::decode(batch).unwrap();
            batch.iter().next().unwrap().unwrap().1
        });
        let expected = pb::Record {
            key: "k".into(),
            ..record(b"v", b"w")
        };
        assert_eq!(records.collect::<Vec<_>>(), [expected.clone(), expected]);
        let omitted = push(json!([]), "new").omitted.unwrap();
        assert_eq!(omitted.cause(), pb::OmissionCause::Unspecified);
    }

    #[test]
    fn key_is_text_or_encoded_or_absent() {
        for (key, field) in [
            ("", ""),
            ("Zürich", r#""key":"Zürich","#),
            ("50% off", r#""key":"50% off","#),
            ("a%40b", r#""key_encoded":"a%2540b","#),
            ("a\nb", r#""key_encoded":"a%0Ab","#),
        ] {
            let record = pb::Record {
                key: key.into(),
                ..pb::Record::default()
            };
            let line = format!(r#"{{"offset":0,"time_ms":1,{field}"value":"","headers":[]}}"#);
            let json = JsonRecord::new(None, Offset::START, 1, &record);
            assert_eq!(serde_json::to_string(&json).unwrap(), line);
            assert_eq!(JsonRecord::parse(line.as_bytes()).unwrap(), record);
        }
    }

    #[test]
    fn ambiguous_records_are_refused() {
        assert_eq!(
            JsonRecord::parse(br#"{"value":""}"#).unwrap(),
            pb::Record::default()
        );
        for text in [
            "{}",
            r#"{"value":1}"#,
            r#"{"value":"a","value_base64":"YQ=="}"#,
            r#"{"value_base64":"YQ"}"#,
            r#"{"value":"a","key":1}"#,
            r#"{"value":"a","key":"a","key_encoded":"a"}"#,
            r#"{"value":"a","key":"a%40b"}"#,
            r#"{"value":"a","key_encoded":"50%"}"#,
            r#"{"value":"a","header":[]}"#,
            r#"{"value":"a","headers":[{"name":"h"}]}"#,
        ] {
            assert!(JsonRecord::parse(text.as_bytes()).is_err(), "{text}");
        }
    }

    #[test]
    fn line_has_no_line_break_of_unicode() {
        let mut line = Vec::new();
        write_line(&mut line, &json!(["\u{85}é\u{2028}\u{2029}☕\n", "a"])).unwrap();
        assert_eq!(
            String::from_utf8(line).unwrap(),
            r#"["\u0085é\u2028\u2029☕\n","a"]"#
        );
    }

    proptest! {
        #[test]
        fn copied_key_is_the_same_key_or_refused(text in r#"[%4Ft "\\\u2028]{1,6}"#, bytes: Vec<u8>) {
            for key in [Bytes::from(text), Bytes::from(bytes)] {
                let record = pb::Record { key: key.clone(), ..pb::Record::default() };
                let json = JsonRecord::new(None, Offset::START, 1, &record);
                let text = json.key.or(json.key_encoded).unwrap_or_default();
                let mut printed = Vec::new();
                write_line(&mut printed, &text).unwrap();
                // A person copies the text between the quotes, and a program its value.
                let by_hand = str::from_utf8(&printed[1..printed.len() - 1]).unwrap();
                for copy in [by_hand, &text, &key::format(&key)] {
                    let in_member = |member: &str| {
                        let line = format!(r#"{{"{member}":"{copy}","value":""}}"#);
                        JsonRecord::parse(line.as_bytes()).ok().map(|it| it.key)
                    };
                    let in_header = key::parse(copy.trim_ascii()).ok();
                    let parsed = [in_header, in_member("key"), in_member("key_encoded")];
                    prop_assert!(parsed.iter().flatten().all(|it| *it == key), "{}", copy);
                }
            }
        }

        #[test]
        fn every_record_survives(bytes: Vec<u8>, text: String) {
            for record in [record(&bytes, text.as_bytes()), record(text.as_bytes(), &bytes)] {
                let record = pb::Record { key: record.value.clone(), ..record };
                let mut line = Vec::new();
                write_line(&mut line, &JsonRecord::new(None, Offset::START, 1, &record)).unwrap();
                prop_assert_eq!(JsonRecord::parse(&line).unwrap(), record);
            }
        }
    }
}
