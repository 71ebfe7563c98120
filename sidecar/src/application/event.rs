//! Turns a record into a CloudEvent in binary mode, and interprets an endpoint's refusal of it. This
//! module performs no I/O.

use std::time::Duration;

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::response::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode, utf8_percent_encode};
use pyramid_protocol::Batch;
use pyramid_protocol::key::percent_decode;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use serde::de::IgnoredAny;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc2822;

use super::http::{body_text, status_text};
use super::position_store::outdated;
use super::{Error, SEE_LOG, TOO_LARGE};
use crate::event_attributes::{
    ATTRIBUTE_PREFIX, ATTRIBUTES_BYTES_MAX, ENCODED_CHARACTERS, REQUIRED_ATTRIBUTES,
    check_attribute, check_content_type,
};

/// The maximum delay that an endpoint may request.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);
/// A longer content type of a record is ignored.
const CONTENT_TYPE_BYTES_MAX: usize = 1024;
const KEY_HEADER: &str = "ce-partitionkey";
/// The characters of a stream's name that are encoded in a URI.
const ENCODED_IN_PATH: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// A record, with what identifies it as an event.
pub(super) struct Event<'a> {
    pub(super) record: pb::Record,
    pub(super) at: pb::Position,
    stream: &'a str,
    written_epoch: u64,
    append_time_ms: u64,
}

/// Returns the records of a push. `epochs` are those that the Writer has returned for its base.
pub(super) fn events_of<'a>(
    push: &'a pb::PushRequest,
    epochs: &[pb::WrittenEpoch],
) -> Result<Vec<Event<'a>>, Error> {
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
            let written = epochs.iter().rfind(|it| it.base_offset <= offset);
            events.push(Event {
                record,
                at: pb::Position { offset, ..next },
                stream: &push.stream,
                written_epoch: written.filter(|_| is_current).ok_or_else(outdated)?.epoch,
                append_time_ms: batch.append_time_ms,
            });
        }
    }
    Ok(events)
}

impl Event<'_> {
    /// Returns the headers of the request. An invalid event is sent like any other record.
    pub(super) fn headers(&self) -> HeaderMap {
        let record = &self.record;
        let appended = appended_attributes(record);
        let content_type =
            content_type(record).or_else(|| appended.is_none().then(|| guess_type(&record.value)));
        let mut headers = appended.unwrap_or_else(|| self.generated_attributes());
        if let Some(content_type) = content_type {
            headers.insert(CONTENT_TYPE, content_type);
        }
        let own_key = headers.get(KEY_HEADER).and_then(|it| decode(it.as_bytes()));
        if !record.key.is_empty() && own_key.is_none_or(|it| record.key != it) {
            set_attribute(&mut headers, KEY_HEADER, &record.key);
        }
        headers
    }

    fn generated_attributes(&self) -> HeaderMap {
        let id = format!(
            "{}-{}-{}",
            self.at.stream_id, self.written_epoch, self.at.offset
        );
        let source = format!(
            "/streams/{}",
            utf8_percent_encode(self.stream, ENCODED_IN_PATH)
        );
        let mut headers = HeaderMap::new();
        set_attribute(&mut headers, "ce-specversion", b"1.0");
        set_attribute(&mut headers, "ce-id", id.as_bytes());
        set_attribute(&mut headers, "ce-source", source.as_bytes());
        set_attribute(&mut headers, "ce-type", b"dev.pyramid.record");
        if let Some(time) = timestamp(self.append_time_ms) {
            set_attribute(&mut headers, "ce-time", time.as_bytes());
        }
        headers
    }

    /// Interprets a response other than 2xx. Only 422 rejects the record.
    pub(super) fn refusal(
        &self,
        address: String,
        head: &Parts,
        body: &[u8],
        now_ms: u64,
    ) -> Result<PushResult, Error> {
        let message = body_text(body).replace(char::is_control, " ");
        let status = status_text(head.status, &message);
        let delay = head
            .headers
            .get(RETRY_AFTER)
            .and_then(|it| retry_after(it.to_str().ok()?, now_ms));
        let advice = match (head.status.as_u16(), delay) {
            (422, _) => {
                return Ok(PushResult::Rejected(pb::Rejected {
                    offset: self.at.offset,
                    reason: message,
                }));
            }
            (429 | 503, _) | (_, Some(_)) => {
                return Err(Error::NotReady {
                    address,
                    status,
                    message,
                    retry_after: delay.unwrap_or_default(),
                });
            }
            (300..400, None) => {
                "the pusher follows no redirect; configure the endpoint's exact path"
            }
            (404 | 405, None) => "configure the path of the endpoint, which must accept POST",
            (413 | 431, None) => TOO_LARGE,
            (400 | 415, None) => "this is retried; to reject a record, return 422",
            (_, None) => SEE_LOG,
        };
        Err(Error::Failed {
            address,
            status,
            message,
            advice,
        })
    }
}

/// Returns the attributes of a record that is a valid event. Over gRPC, a producer can store any header.
fn appended_attributes(record: &pb::Record) -> Option<HeaderMap> {
    let mut headers = HeaderMap::new();
    let mut bytes = 0;
    let mut required = 0;
    for pb::Header { name, value } in &record.headers {
        let Some(attribute) = name.strip_prefix(ATTRIBUTE_PREFIX) else {
            continue;
        };
        bytes += name.len() + value.len();
        if bytes > ATTRIBUTES_BYTES_MAX {
            return None;
        }
        // The receiver strips the whitespace around a header's value.
        check_attribute(attribute, &decode(value.trim_ascii())?).ok()?;
        required += usize::from(REQUIRED_ATTRIBUTES.contains(&attribute));
        let name = HeaderName::from_bytes(name.as_bytes()).ok()?;
        let value = HeaderValue::from_bytes(value).ok()?;
        if headers.insert(name, value).is_some() {
            return None;
        }
    }
    (required == REQUIRED_ATTRIBUTES.len()).then_some(headers)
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

fn content_type(record: &pb::Record) -> Option<HeaderValue> {
    let header = record.headers.iter().find(|it| {
        it.name.eq_ignore_ascii_case(CONTENT_TYPE.as_str())
            && it.value.len() <= CONTENT_TYPE_BYTES_MAX
            && check_content_type(&it.value).is_ok()
    })?;
    HeaderValue::from_bytes(&header.value).ok()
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

/// Parses a number of seconds or a date.
fn retry_after(text: &str, now_ms: u64) -> Option<Duration> {
    let seconds = if !text.is_empty() && text.bytes().all(|it| it.is_ascii_digit()) {
        text.parse().unwrap_or(u64::MAX)
    } else {
        let at = OffsetDateTime::parse(text, &Rfc2822).ok()?.unix_timestamp();
        u64::try_from(at).ok()?.saturating_sub(now_ms / 1000)
    };
    Some(Duration::from_secs(seconds).min(RETRY_AFTER_MAX))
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

    /// Returns the sorted headers of the request for a record.
    fn sent(key: &'static [u8], value: &'static str, headers: &[&str]) -> Vec<String> {
        let headers = headers.iter().map(|line| {
            let (name, value) = line.split_once(": ").unwrap();
            pb::Header {
                name: name.to_owned(),
                value: value.to_owned().into(),
            }
        });
        let event = Event {
            record: pb::Record {
                key: key.into(),
                value: value.into(),
                headers: headers.collect(),
                erased: false,
            },
            at: pb::Position {
                stream_id: 7,
                epoch: 3,
                offset: 9,
            },
            stream: "shop/a b",
            written_epoch: 2,
            append_time_ms: TIME_MS,
        };
        let mut lines = Vec::new();
        for (name, value) in &event.headers() {
            lines.push(format!("{name}: {}", value.to_str().unwrap()));
        }
        lines.sort();
        lines
    }

    fn event_with(header: &str) -> Vec<&str> {
        let mut headers = EVENT.to_vec();
        headers.push(header);
        headers.sort_unstable();
        headers
    }

    #[test]
    fn plain_record_gets_only_generated_headers() {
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
            ]
        );
        assert_eq!(
            sent(b"", "{", &[]).pop().unwrap(),
            "content-type: application/octet-stream"
        );
    }

    #[test]
    fn appended_event_keeps_its_attributes() {
        let keyed = event_with("ce-partitionkey: %6b");
        assert_eq!(sent(b"k", "{}", &keyed), keyed);
        assert_eq!(sent(b"x", "{}", &keyed), event_with("ce-partitionkey: x"));
        let longest = format!("content-type: a/{}", "b".repeat(CONTENT_TYPE_BYTES_MAX - 2));
        assert_eq!(sent(b"", "", &event_with(&longest)), event_with(&longest));
        let too_long = format!("{longest}b");
        for ignored in [
            "host: x",
            "content-type: application/cloudevents+json",
            too_long.as_str(),
        ] {
            assert_eq!(sent(b"", "{}", &event_with(ignored)), EVENT);
        }
    }

    #[test]
    fn invalid_event_is_sent_as_a_plain_record() {
        let used: usize = event_with("ce-x: ").iter().map(|it| it.len() - 2).sum();
        let longest = format!("ce-x: {}", "x".repeat(ATTRIBUTES_BYTES_MAX - used));
        assert_eq!(sent(b"", "", &event_with(&longest)), event_with(&longest));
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
            assert_eq!(sent(b"", "", &event_with(invalid)), sent(b"", "", &[]));
        }
    }

    #[test]
    fn retry_after_is_seconds_or_a_date_up_to_an_hour() {
        for (text, seconds) in [
            ("3600", Some(3600)),
            ("3601", Some(3600)),
            ("99999999999999999999999", Some(3600)),
            ("Tue, 14 Nov 2023 22:15:20 GMT", Some(120)),
            ("Tue, 14 Nov 2023 22:00:00 GMT", Some(0)),
            ("-1", None),
            ("", None),
        ] {
            assert_eq!(
                retry_after(text, TIME_MS),
                seconds.map(Duration::from_secs),
                "{text}"
            );
        }
    }
}
