//! Turns records into the requests of an at-least-once subscription: one CloudEvent in binary mode,
//! or a batch of JSON lines. `docs/reference/at-least-once.md` has both forms. This module performs
//! no I/O.

use std::borrow::Cow;

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode, utf8_percent_encode};
use pyramid_protocol::json::{self, JsonRecord};
use pyramid_protocol::key::percent_decode;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Batch, Offset, Position, PositionToken};
use serde::Serialize;
use serde::de::IgnoredAny;
use time::OffsetDateTime;

use super::position_store::{outdated, written_epoch};
use super::{Error, record_headers};
use crate::cloudevents::{from_kafka_binding, is_structured, parse_structured};
use crate::event_attributes::{
    ATTRIBUTE_PREFIX, ATTRIBUTES_BYTES_MAX, ENCODED_CHARACTERS, REQUIRED_ATTRIBUTES,
    check_attribute, check_content_type,
};
use crate::parked_headers;

/// A longer content type of a record is sent like any other header.
const CONTENT_TYPE_BYTES_MAX: usize = 1024;
const KEY_HEADER: &str = "ce-partitionkey";
const POSITION_HEADER: &str = "pyramid-position";
/// The header that marks the null value of a Kafka record.
const TOMBSTONE_HEADER: &str = "kafka-tombstone";
/// The characters of a stream's name that are encoded in a URI.
const ENCODED_IN_PATH: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// A record, with what identifies it as an event.
pub(super) struct Event<'a> {
    record: pb::Record,
    pub(super) at: pb::Position,
    stream: &'a str,
    /// The position in the epoch in which the record was written, which no recovery changes.
    written_at: Position,
    append_time_ms: u64,
    is_in_parking_stream: bool,
}

/// The content of a `POST`.
pub(super) struct EventRequest {
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    /// The number of the record's headers that did not fit.
    pub(super) omitted_headers: usize,
}

/// The record that an event stands for. For a parked copy, that is the original.
struct Origin<'a> {
    stream: &'a str,
    written_at: Position,
    /// The id of an outbox's row, which stays the same if the row is sent again at another position.
    row_id: Option<&'a str>,
}

impl Origin<'_> {
    fn id(&self) -> String {
        if let Some(id) = self.row_id {
            return id.to_owned();
        }
        let pb::Position {
            stream_id,
            epoch,
            offset,
        } = self.written_at.into();
        format!("{stream_id}-{epoch}-{offset}")
    }

    fn source(&self) -> String {
        let stream = utf8_percent_encode(self.stream, ENCODED_IN_PATH);
        format!("/streams/{stream}")
    }
}

/// One line of a batch.
#[derive(Serialize)]
struct Line {
    id: String,
    source: String,
    position: PositionToken,
    #[serde(flatten)]
    record: JsonRecord,
}

/// Returns the records of a push. `current` is what the Writer has returned for its base.
pub(super) fn events_of<'a>(
    push: &'a pb::PushRequest,
    current: &pb::GetPositionResponse,
) -> Result<Vec<Event<'a>>, Error> {
    let epochs = &current.written_epochs;
    let next = push.next.ok_or(Error::Corrupt)?;
    // Records of another history would get the ids of those that have replaced them.
    let is_current = push
        .base
        .is_some_and(|it| (it.stream_id, it.epoch) == (next.stream_id, next.epoch));
    let mut events = Vec::new();
    for batch in &push.batches {
        let batch = Batch::decode(batch.clone()).map_err(|_| Error::Corrupt)?;
        // The endpoint gets no checksum, so this is the last chance to verify it.
        batch.verify().map_err(|_| Error::Corrupt)?;
        for record in batch.iter() {
            let (offset, record) = record.map_err(|_| Error::Corrupt)?;
            let offset = offset.get();
            let at = pb::Position { offset, ..next };
            let epoch = written_epoch(epochs, offset).filter(|_| is_current);
            let epoch = epoch.ok_or_else(outdated)?;
            let written_at = pb::Position { epoch, ..at }.try_into();
            events.push(Event {
                record,
                at,
                stream: &push.stream,
                written_at: written_at.map_err(|_| Error::Corrupt)?,
                append_time_ms: batch.append_time_ms,
                is_in_parking_stream: current.is_parking_stream,
            });
        }
    }
    Ok(events)
}

/// Returns the request that carries all `events` as JSON lines.
pub(super) fn batch_request(events: &[Event<'_>]) -> Result<EventRequest, Error> {
    let mut body = Vec::new();
    for event in events {
        json::write_line(&mut body, &event.line()).map_err(|_| Error::Corrupt)?;
        body.push(b'\n');
    }
    let content_type = HeaderValue::from_static("application/x-ndjson");
    Ok(EventRequest {
        headers: HeaderMap::from_iter([(CONTENT_TYPE, content_type)]),
        body: body.into(),
        omitted_headers: 0,
    })
}

impl Event<'_> {
    /// Returns the request for this record alone. An invalid event is sent like any other record.
    pub(super) fn request(&self) -> EventRequest {
        let origin = self.origin();
        let (record, appended) = self.as_appended();
        let is_appended = appended.is_some();
        let mut headers = appended.unwrap_or_else(|| self.generated_attributes(&origin));
        let position = PositionToken(origin.written_at).to_string();
        set_attribute(&mut headers, POSITION_HEADER, position.as_bytes());
        let own_key = headers.get(KEY_HEADER).and_then(|it| decode(it.as_bytes()));
        let replaces_key = !record.key.is_empty() && own_key.is_none_or(|it| record.key != it);
        if replaces_key {
            set_attribute(&mut headers, KEY_HEADER, &record.key);
        }
        let is_sent = |it: &pb::Header| {
            let is_replaced = replaces_key && it.name == KEY_HEADER;
            is_appended && it.name.starts_with(ATTRIBUTE_PREFIX) && !is_replaced
        };
        let mut others: Vec<_> = record.headers.iter().filter(|it| !is_sent(it)).collect();
        let needs_type = !is_appended && !self.is_tombstone();
        let guessed = || needs_type.then(|| guess_type(&record.value));
        if let Some(content_type) = take_content_type(&mut others).or_else(guessed) {
            headers.insert(CONTENT_TYPE, content_type);
        }
        EventRequest {
            omitted_headers: record_headers::add(&mut headers, &others),
            headers,
            body: record.value.clone(),
        }
    }

    fn line(&self) -> Line {
        let origin = self.origin();
        let (_, appended) = self.as_appended();
        let attribute = |name: &str| decode(appended.as_ref()?.get(name)?.as_bytes().trim_ascii());
        let offset = Offset::new(self.at.offset);
        Line {
            id: attribute("ce-id").unwrap_or_else(|| origin.id()),
            source: attribute("ce-source").unwrap_or_else(|| origin.source()),
            position: PositionToken(origin.written_at),
            record: JsonRecord::new(None, offset, self.append_time_ms, &self.record),
        }
    }

    fn origin(&self) -> Origin<'_> {
        let original = parked_headers::original_of(&self.record, self.stream, self.written_at);
        let original = original.filter(|_| self.is_in_parking_stream);
        let (stream, written_at) = original.unwrap_or((self.stream, self.written_at));
        let mut headers = self.record.headers.as_slice();
        // Parking has added its headers after those of the original.
        while original.is_some()
            && let Some((last, rest)) = headers.split_last()
            && last.name.starts_with("parked-")
        {
            headers = rest;
        }
        Origin {
            stream,
            written_at,
            row_id: pyramid_outbox::stable_id(headers),
        }
    }

    /// If the record is a valid event in any form, returns it as an append over HTTP would have
    /// stored it, with its attributes. Otherwise it is returned unchanged.
    fn as_appended(&self) -> (Cow<'_, pb::Record>, Option<HeaderMap>) {
        let attributes = appended_attributes(&self.record).ok();
        if attributes.is_none()
            && let Some(converted) = from_kafka_binding(&self.record)
            && let Ok(attributes) = appended_attributes(&converted)
        {
            return (Cow::Owned(converted), Some(attributes));
        }
        (Cow::Borrowed(&self.record), attributes)
    }

    /// Returns why the endpoint does not get all attributes, if the record was meant to be an event.
    pub(super) fn defect(&self) -> Option<String> {
        let is_attribute = |it: &&pb::Header| {
            let prefix = it.name.get(..ATTRIBUTE_PREFIX.len()).unwrap_or_default();
            prefix.eq_ignore_ascii_case(ATTRIBUTE_PREFIX) || prefix.eq_ignore_ascii_case("ce_")
        };
        let has_attributes = self.record.headers.iter().any(|it| is_attribute(&it));
        if !has_attributes && !is_structured(&self.record) {
            return None;
        }
        let (record, attributes) = self.as_appended();
        let mut named = record.headers.iter().filter(is_attribute);
        let stray = named.find(|it| !it.name.starts_with(ATTRIBUTE_PREFIX));
        let cause = match from_kafka_binding(&self.record) {
            _ if attributes.is_some() => {
                return Some(format!(
                    "its header {:?} is no valid attribute, and arrives like any other header; an \
                     attribute's name has only lower-case letters and digits, and a time is as in \
                     RFC 3339",
                    stray?.name
                ));
            }
            Some(converted) => appended_attributes(&converted).err(),
            None if has_attributes => appended_attributes(&self.record).err(),
            None => parse_structured(&self.record.value).err(),
        };
        Some(format!(
            "it gets a generated id and type, because it is no valid CloudEvent: {}",
            cause?
        ))
    }

    fn is_tombstone(&self) -> bool {
        let pb::Record { value, headers, .. } = &self.record;
        value.is_empty() && headers.iter().any(|it| it.name == TOMBSTONE_HEADER)
    }

    fn generated_attributes(&self, origin: &Origin<'_>) -> HeaderMap {
        let event_type = if self.is_tombstone() {
            "dev.pyramid.tombstone"
        } else {
            "dev.pyramid.record"
        };
        let mut headers = HeaderMap::new();
        set_attribute(&mut headers, "ce-specversion", b"1.0");
        set_attribute(&mut headers, "ce-id", origin.id().as_bytes());
        set_attribute(&mut headers, "ce-source", origin.source().as_bytes());
        set_attribute(&mut headers, "ce-type", event_type.as_bytes());
        if let Some(time) = timestamp(self.append_time_ms) {
            set_attribute(&mut headers, "ce-time", time.as_bytes());
        }
        headers
    }
}

/// Returns the attributes of a record, or why it is no valid event. Only an append over HTTP checks that.
fn appended_attributes(record: &pb::Record) -> Result<HeaderMap, String> {
    let mut headers = HeaderMap::new();
    let mut bytes = 0;
    for pb::Header { name, value } in &record.headers {
        let Some(attribute) = name.strip_prefix(ATTRIBUTE_PREFIX) else {
            continue;
        };
        bytes += name.len() + value.len();
        if bytes > ATTRIBUTES_BYTES_MAX {
            return Err(format!(
                "its attributes exceed {ATTRIBUTES_BYTES_MAX} bytes"
            ));
        }
        let not_encoded = || format!("the header {name:?} is not percent-encoded");
        // The receiver strips the whitespace around a header's value.
        check_attribute(
            attribute,
            &decode(value.trim_ascii()).ok_or_else(not_encoded)?,
        )?;
        let header = HeaderName::from_bytes(name.as_bytes()).ok();
        let (header, value) = header
            .zip(HeaderValue::from_bytes(value).ok())
            .ok_or_else(not_encoded)?;
        if headers.insert(header, value).is_some() {
            return Err(format!("the header {name:?} is repeated"));
        }
    }
    let lacks = |it: &&str| !headers.contains_key(format!("{ATTRIBUTE_PREFIX}{it}"));
    match REQUIRED_ATTRIBUTES.into_iter().find(lacks) {
        Some(missing) => Err(format!("it lacks a valid attribute `{missing}`")),
        None => Ok(headers),
    }
}

fn decode(value: &[u8]) -> Option<String> {
    String::from_utf8(percent_decode(str::from_utf8(value).ok()?)?).ok()
}

fn set_attribute(headers: &mut HeaderMap, name: &'static str, value: &[u8]) {
    // The encoding leaves only visible ASCII, which is always valid.
    if let Ok(value) = HeaderValue::try_from(percent_encode(value, ENCODED_CHARACTERS).to_string())
    {
        headers.insert(name, value);
    }
}

/// Removes the first valid content type.
fn take_content_type(headers: &mut Vec<&pb::Header>) -> Option<HeaderValue> {
    let index = headers.iter().position(|it| {
        it.name.eq_ignore_ascii_case(CONTENT_TYPE.as_str())
            && it.value.len() <= CONTENT_TYPE_BYTES_MAX
            && check_content_type(&it.value).is_ok()
    })?;
    HeaderValue::from_bytes(&headers.remove(index).value).ok()
}

fn guess_type(value: &[u8]) -> HeaderValue {
    let is_json =
        str::from_utf8(value).is_ok_and(|it| serde_json::from_str::<IgnoredAny>(it).is_ok());
    HeaderValue::from_static(if is_json {
        "application/json"
    } else {
        "application/octet-stream"
    })
}

/// Formats a time as in RFC 3339.
fn timestamp(time_ms: u64) -> Option<String> {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(time_ms) * 1_000_000).ok()?;
    let (hour, minute, second, milli) = time.to_hms_milli();
    let date = time.date();
    Some(format!(
        "{date}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME_MS: u64 = 1_700_000_000_007;
    const EVENT: [&str; 4] = [
        "ce-id: a%20b",
        "ce-source: /shop",
        "ce-specversion: 1.0",
        "ce-type: t",
    ];
    const POSITION: &str = "pyramid-position: 7:2:9";

    fn event(key: &'static [u8], value: &'static str, headers: &[&str]) -> Event<'static> {
        let headers = headers.iter().map(|line| {
            let (name, value) = line.split_once(": ").unwrap();
            pb::Header {
                name: name.to_owned(),
                value: value.to_owned().into(),
            }
        });
        let at = pb::Position {
            stream_id: 7,
            epoch: 3,
            offset: 9,
        };
        Event {
            record: pb::Record {
                key: key.into(),
                value: value.into(),
                headers: headers.collect(),
                erased: false,
            },
            at,
            stream: "shop/a b",
            written_at: pb::Position { epoch: 2, ..at }.try_into().unwrap(),
            append_time_ms: TIME_MS,
            is_in_parking_stream: true,
        }
    }

    /// Returns the sorted headers of the request for a record.
    fn sent(key: &'static [u8], value: &'static str, headers: &[&str]) -> Vec<String> {
        let mut lines = Vec::new();
        for (name, value) in &event(key, value, headers).request().headers {
            lines.push(format!("{name}: {}", value.to_str().unwrap()));
        }
        lines.sort();
        lines
    }

    fn event_with<'a>(more: &[&'a str]) -> Vec<&'a str> {
        let mut headers = [&EVENT, more].concat();
        headers.sort_unstable();
        headers
    }

    #[test]
    fn attribute_that_does_not_arrive_is_explained() {
        let defect = |headers: &[&str]| event(b"", "{", headers).defect().unwrap_or_default();
        assert_eq!([defect(&EVENT), defect(&["cents: 1"])], ["", ""]);
        let kafka = EVENT.map(|it| it.replace("ce-", "ce_"));
        let mut kafka: Vec<_> = kafka.iter().map(String::as_str).collect();
        assert_eq!(defect(&kafka), "");
        kafka.push("ce_time: 2030-01-01 10:00:00+00");
        for (headers, text) in [
            (&kafka[..], r#"header "ce_time" is no valid attribute"#),
            (&EVENT[1..], "lacks a valid attribute `id`"),
            (&["Ce-Id: 1"], "lacks a valid attribute"),
            (&["ce-subject: 100%"], "not percent-encoded"),
            (
                &["content-type: application/cloudevents+json"],
                "no valid CloudEvent",
            ),
        ] {
            assert!(defect(headers).contains(text), "{}", defect(headers));
        }
    }

    #[test]
    fn plain_record_gets_generated_attributes() {
        assert_eq!(
            sent(b"k \xff", "{}", &["authorization: x", "ce-id: 1"]),
            [
                "ce-id: 7-2-9",
                "ce-partitionkey: k%20%FF",
                "ce-source: /streams/shop/a%2520b",
                "ce-specversion: 1.0",
                "ce-time: 2023-11-14T22:13:20.007Z",
                "ce-type: dev.pyramid.record",
                "content-type: application/json",
                "pyramid-header-authorization: x",
                "pyramid-header-ce-id: 1",
                POSITION,
            ]
        );
        assert_eq!(
            sent(b"", "{", &[])[5],
            "content-type: application/octet-stream"
        );
    }

    #[test]
    fn tombstone_differs_from_an_empty_value() {
        assert_eq!(
            sent(b"", "", &["kafka-tombstone: "])[4..],
            [
                "ce-type: dev.pyramid.tombstone",
                "pyramid-header-kafka-tombstone: ",
                POSITION
            ]
        );
        assert_eq!(sent(b"", "", &[])[4], "ce-type: dev.pyramid.record");
    }

    #[test]
    fn appended_event_keeps_its_attributes() {
        let key = "ce-partitionkey: %6b";
        let keyed = event_with(&[key]);
        assert_eq!(sent(b"k", "{}", &keyed), event_with(&[key, POSITION]));
        assert_eq!(
            sent(b"x", "{}", &keyed),
            event_with(&[
                "ce-partitionkey: x",
                "pyramid-header-ce-partitionkey: %6b",
                POSITION
            ])
        );
        let longest = format!("content-type: a/{}", "b".repeat(CONTENT_TYPE_BYTES_MAX - 2));
        assert_eq!(
            sent(b"", "", &event_with(&[&longest])),
            event_with(&[&longest, POSITION])
        );
        let too_long = format!("{longest}b");
        for other in [
            "host: x",
            "content-type: application/cloudevents+json",
            too_long.as_str(),
        ] {
            let prefixed = format!("pyramid-header-{other}");
            assert_eq!(
                sent(b"", "{}", &event_with(&[other])),
                event_with(&[&prefixed, POSITION])
            );
        }
    }

    #[test]
    fn both_modes_of_the_kafka_binding_become_the_same_event() {
        let json = "content-type: application/json";
        let expected = event_with(&["ce-partitionkey: k", json, "pyramid-header-a: 1", POSITION]);
        let binary = [
            "ce_id: a b",
            "ce_source: /shop",
            "ce_specversion: 1.0",
            "ce_type: t",
            "a: 1",
        ];
        for content_type in [json, "ce_datacontenttype: application/json"] {
            assert_eq!(
                sent(b"k", "[1]", &[&binary[..], &[content_type]].concat()),
                expected
            );
        }
        let value = r#"{"specversion":"1.0","id":"a b","source":"/shop","type":"t","data":[1]}"#;
        let structured = [
            "content-type: application/cloudevents+json; charset=UTF-8",
            "a: 1",
        ];
        assert_eq!(sent(b"k", value, &structured), expected);
        assert_eq!(event(b"k", value, &structured).request().body, "[1]");

        let invalid_time = sent(b"", "", &[&binary[..4], &["ce_time: now"]].concat());
        assert_eq!(
            invalid_time,
            event_with(&["pyramid-encoded-headers: ce_time=now", POSITION])
        );
        assert_eq!(sent(b"", "", &binary[1..])[0], "ce-id: 7-2-9");
    }

    #[test]
    fn invalid_event_is_sent_as_a_plain_record() {
        let used: usize = event_with(&["ce-x: "]).iter().map(|it| it.len() - 2).sum();
        let longest = format!("ce-x: {}", "x".repeat(ATTRIBUTES_BYTES_MAX - used));
        assert_eq!(
            sent(b"", "", &event_with(&[&longest])),
            event_with(&[&longest, POSITION])
        );
        let too_long = format!("{longest}x");
        for invalid in [
            "ce-id: 2",
            "ce-x: a\r\nb",
            "ce-x: %",
            "ce-a b: x",
            "ce-time: now",
            "ce-subject:  ",
            too_long.as_str(),
        ] {
            let headers = sent(b"", "", &event_with(&[invalid]));
            assert_eq!(headers[..6], sent(b"", "", &[])[..6]);
            assert!(headers.contains(&"pyramid-header-ce-type: t".to_owned()));
        }
    }

    #[test]
    fn parked_copy_has_the_identity_of_its_original() {
        let copy = sent(
            b"",
            "",
            &["parked-stream: orders", "parked-position: 5:1:4"],
        );
        assert_eq!(copy[..2], ["ce-id: 5-1-4", "ce-source: /streams/orders"]);
        assert_eq!(copy.last().unwrap(), "pyramid-position: 5:1:4");
        for own in [
            ["parked-stream: shop/a b", "parked-position: 5:1:4"],
            ["parked-stream: orders", "parked-position: 7:2:999"],
        ] {
            assert_eq!(sent(b"", "", &own).last().unwrap(), POSITION);
        }
    }

    #[test]
    fn row_of_an_outbox_has_its_mark_as_id() {
        const MARK: &str = "5b1e3c0a-7f42-4d6b-9a18-2c4e6f8a0b1d";
        let mark = format!("outbox-mark: {MARK}");
        let mark = mark.as_str();
        let time = "outbox-time-ms: 1700000000000";
        let batch = "outbox-batch: 1:0d9c8b7a-6f5e-4d3c-8b1a-0f9e8d7c6b5a";
        let parked = ["parked-stream: orders", "parked-position: 5:1:4"];
        // An earlier order of the headers marks the records that have always had a position as id.
        for (headers, id) in [
            (vec![mark, time, batch], MARK),
            ([&[mark, time, batch][..], &parked].concat(), MARK),
            (vec![time, mark, batch], "7-2-9"),
            ([&[time, mark, batch][..], &parked].concat(), "5-1-4"),
            (event_with(&[mark, time, batch]), "a b"),
        ] {
            let event = event(b"", "", &headers);
            let sent = decode(event.request().headers["ce-id"].as_bytes());
            assert_eq!(sent.as_deref(), Some(id), "{headers:?}");
            assert_eq!(event.line().id, id, "{headers:?}");
        }
    }

    #[test]
    fn batch_has_one_line_per_record() {
        let kafka = [
            "ce_id: a b",
            "ce_source: /",
            "ce_specversion: 1.0",
            "ce_type: t",
        ];
        let events = [event(b"\xff", "a\nb\u{2028}", &[]), event(b"", "", &kafka)];
        let body = batch_request(&events).unwrap().body;
        let lines: Vec<_> = str::from_utf8(&body).unwrap().lines().collect();
        assert_eq!(
            lines[0],
            concat!(
                r#"{"id":"7-2-9","source":"/streams/shop/a%20b","position":"7:2:9","offset":9,"#,
                r#""time_ms":1700000000007,"key_encoded":"%FF","value":"a\nb\u2028","headers":[]}"#
            )
        );
        assert!(
            lines[1].starts_with(r#"{"id":"a b","source":"/","#),
            "{lines:?}"
        );
    }
}
