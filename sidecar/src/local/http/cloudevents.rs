//! Turns a CloudEvent into a record. This module performs no I/O.
//!
//! The record is the event's message in binary mode: the data is the value, `datacontenttype` is
//! the header `content-type`, and other attributes are percent-encoded `ce-` headers. The headers
//! of a binary message are stored unchanged, because several SDKs do not encode them, and decoding
//! would then lose information.
//!
//! The decoded `partitionkey` becomes the record's key. It also stays a header, so the event that a
//! reader rebuilds is the one that was sent.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use bytes::Bytes;
use iri_string::types::{UriReferenceStr, UriStr};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use pyramid_protocol::json;
use pyramid_protocol::key::percent_decode;
use pyramid_protocol::limits::KEY_BYTES_MAX;
use pyramid_protocol::pb::v1 as pb;
use serde_json::value::RawValue;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// The start of the media types of structured and batch mode.
pub(super) const EVENT_TYPE_PREFIX: &str = "application/cloudevents";

/// The maximum size of the attributes of an event, as encoded headers.
const ATTRIBUTES_BYTES_MAX: usize = 32 << 10;
const ATTRIBUTE_PREFIX: &str = "ce-";
const REQUIRED_ATTRIBUTES: [&str; 4] = ["specversion", "id", "source", "type"];
const OPTIONAL_ATTRIBUTES: [&str; 3] = ["subject", "time", "dataschema"];
/// The attribute of the partitioning extension.
const KEY_ATTRIBUTE: &str = "partitionkey";
/// The names that SDKs take for the data, for its type, and for `dataschema` in version 0.3.
const RESERVED_NAMES: [&str; 3] = ["data", "datacontenttype", "schemaurl"];
/// The ASCII characters that section 3.1.3.2 of the HTTP binding encodes.
const ENCODED_CHARACTERS: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');

/// The attributes besides `datacontenttype`, by name, as percent-encoded text.
type Attributes = BTreeMap<String, String>;

/// Returns whether a request has the attributes of an event as headers.
pub(super) fn is_binary(headers: &HeaderMap) -> bool {
    headers
        .keys()
        .any(|name| name.as_str().starts_with(ATTRIBUTE_PREFIX))
}

/// Returns whether a record header of this name is an attribute of an event.
pub(super) fn is_attribute(name: &str) -> bool {
    name.starts_with(ATTRIBUTE_PREFIX) || name == CONTENT_TYPE.as_str()
}

/// Returns the type without its parameters, in lower case.
pub(super) fn media_type(content_type: &[u8]) -> String {
    let text = String::from_utf8_lossy(content_type);
    text.split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase()
}

/// Parses an event in binary mode.
pub(super) fn parse_binary(headers: &HeaderMap, body: Bytes) -> Result<pb::Record, String> {
    let mut attributes = Attributes::new();
    for (name, value) in headers {
        let Some(name) = name.as_str().strip_prefix(ATTRIBUTE_PREFIX) else {
            continue;
        };
        let text = str::from_utf8(value.as_bytes()).map_err(|_| not_encoded(name))?;
        if attributes
            .insert(name.to_owned(), text.to_owned())
            .is_some()
        {
            return Err(format!("the attribute `{name}` occurs twice"));
        }
    }
    into_record(
        attributes,
        headers.get(CONTENT_TYPE).map(|it| it.as_bytes()),
        body,
    )
}

/// Parses the JSON event format. JSON data keeps its exact bytes.
pub(super) fn parse_structured(json: &[u8]) -> Result<pb::Record, String> {
    let mut fields: BTreeMap<String, &RawValue> =
        serde_json::from_slice(json).map_err(|error| error.to_string())?;
    let data = fields.remove("data");
    fields.retain(|_, value| value.get() != "null");
    let mut take = |name: &str| fields.remove(name).map(|it| string(name, it)).transpose();
    let base64 = take("data_base64")?;
    let content_type = take("datacontenttype")?;
    let is_json = content_type
        .as_ref()
        .is_none_or(|it| is_json_type(it.as_bytes()));
    // Only JSON has a null value. Otherwise null means that there is no data.
    let data = data.filter(|data| data.get() != "null" || (is_json && base64.is_none()));
    let value = match (data, base64) {
        (None, None) => Bytes::new(),
        (Some(_), Some(_)) => return Err("it has both `data` and `data_base64`".to_owned()),
        (Some(data), None) if is_json => Bytes::copy_from_slice(data.get().as_bytes()),
        (Some(data), None) => Bytes::from(string("data", data)?),
        (None, base64) => json::decode_value(None, base64).map_err(|error| error.to_string())?,
    };
    let content_type = content_type.as_deref().or(data.map(|_| "application/json"));
    // The headers are measured before they are encoded, which can triple their size.
    let mut header_bytes = content_type.map_or(0, |it| CONTENT_TYPE.as_str().len() + it.len());
    let mut attributes = Attributes::new();
    for (name, value) in fields {
        let text = attribute_text(&name, value)?;
        let encode = || utf8_percent_encode(&text, ENCODED_CHARACTERS);
        header_bytes += ATTRIBUTE_PREFIX.len() + name.len() + encode().map(str::len).sum::<usize>();
        if header_bytes > ATTRIBUTES_BYTES_MAX {
            return Err(format!(
                "its attributes exceed {ATTRIBUTES_BYTES_MAX} bytes as encoded headers"
            ));
        }
        attributes.insert(name, encode().to_string());
    }
    into_record(attributes, content_type.map(str::as_bytes), value)
}

fn string(name: &str, value: &RawValue) -> Result<String, String> {
    serde_json::from_str(value.get())
        .map_err(|_| format!("`{name}` must be a string of valid Unicode"))
}

fn attribute_text(name: &str, value: &RawValue) -> Result<String, String> {
    let text = value.get();
    let is_core = REQUIRED_ATTRIBUTES.contains(&name) || OPTIONAL_ATTRIBUTES.contains(&name);
    if is_core || text.starts_with('"') {
        string(name, value)
    } else if text.parse::<bool>().is_ok() || text.parse::<i32>().is_ok() {
        Ok(text.to_owned())
    } else {
        Err(format!(
            "the attribute `{name}` must be a string, a boolean or a 32-bit integer"
        ))
    }
}

/// Checks the event, because an SDK would fail on an invalid one in every consumer.
fn into_record(
    attributes: Attributes,
    content_type: Option<&[u8]>,
    value: Bytes,
) -> Result<pb::Record, String> {
    if let Some(name) = REQUIRED_ATTRIBUTES
        .iter()
        .find(|it| !attributes.contains_key(**it))
    {
        return Err(format!("the attribute `{name}` is required"));
    }
    let mut key = Bytes::new();
    let mut headers = Vec::new();
    for (name, encoded) in attributes {
        let text = percent_decode(&encoded).and_then(|bytes| String::from_utf8(bytes).ok());
        let text = text.ok_or_else(|| not_encoded(&name))?;
        check_attribute(&name, &text)?;
        if name == KEY_ATTRIBUTE {
            key = text.into();
        }
        let name = format!("{ATTRIBUTE_PREFIX}{name}");
        headers.push(pb::Header {
            name,
            value: encoded.into(),
        });
    }
    if let Some(content_type) = content_type {
        check_content_type(content_type)?;
        let value = Bytes::copy_from_slice(content_type);
        headers.push(pb::Header {
            name: CONTENT_TYPE.as_str().to_owned(),
            value,
        });
    }
    Ok(pb::Record {
        key,
        value,
        headers,
        erased: false,
    })
}

fn check_attribute(name: &str, text: &str) -> Result<(), String> {
    if name.is_empty()
        || !name
            .bytes()
            .all(|it| it.is_ascii_lowercase() || it.is_ascii_digit())
    {
        return Err(format!(
            "the attribute name {name:?} must consist of a-z and 0-9"
        ));
    }
    if name == KEY_ATTRIBUTE && text.len() > KEY_BYTES_MAX {
        return Err(format!(
            "the attribute `{name}` exceeds {KEY_BYTES_MAX} bytes"
        ));
    }
    if RESERVED_NAMES.contains(&name) {
        return Err(format!(
            "`{name}` is a reserved name; it cannot be a ce- header or an extension"
        ));
    }
    let (is_valid, expected) = match name {
        "specversion" => (text == "1.0", "1.0"),
        "id" | "type" | "subject" | KEY_ATTRIBUTE => (!text.is_empty(), "text that is not empty"),
        "source" => (
            !text.is_empty() && UriReferenceStr::new(text).is_ok(),
            "a URI, such as /shop",
        ),
        "dataschema" => (UriStr::new(text).is_ok(), "an absolute URI"),
        "time" => (
            is_timestamp(text),
            "an RFC 3339 time, such as 2030-01-31T12:00:00Z",
        ),
        _ => return Ok(()),
    };
    if is_valid {
        Ok(())
    } else {
        Err(format!("the attribute `{name}` must be {expected}"))
    }
}

fn not_encoded(name: &str) -> String {
    format!(
        "the header {ATTRIBUTE_PREFIX}{name} is not percent-encoded UTF-8; if your SDK does not \
         encode it, use structured mode"
    )
}

fn is_timestamp(text: &str) -> bool {
    // The parser allows any character between the date and the time.
    matches!(text.as_bytes().get(10), Some(b'T' | b't'))
        && OffsetDateTime::parse(text, &Rfc3339).is_ok()
}

fn is_json_type(content_type: &[u8]) -> bool {
    let media_type = media_type(content_type);
    media_type.ends_with("/json") || media_type.ends_with("+json")
}

fn check_content_type(content_type: &[u8]) -> Result<(), String> {
    let expected = if !str::from_utf8(content_type).is_ok_and(is_content_type) {
        "a media type, such as text/plain; charset=utf-8"
    } else if media_type(content_type).starts_with(EVENT_TYPE_PREFIX) {
        "another type than that of an event, or SDKs would return only the inner event"
    } else {
        return Ok(());
    };
    Err(format!("`datacontenttype` must be {expected}"))
}

fn is_content_type(text: &str) -> bool {
    let is_of_name = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$&-^_.+".contains(&byte);
    let is_name = |name: &str| !name.is_empty() && name.bytes().all(is_of_name);
    let (media_type, mut parameters) = text.split_once(';').unwrap_or((text, ""));
    let mut names = BTreeSet::new();
    while !parameters.trim().is_empty() {
        match split_parameter(parameters) {
            Some((name, rest)) if is_name(name) && names.insert(name.to_ascii_lowercase()) => {
                parameters = rest;
            }
            _ => return false,
        }
    }
    text.bytes().all(|byte| (b' '..=b'~').contains(&byte))
        && media_type
            .trim()
            .split_once('/')
            .is_some_and(|(main, sub)| is_name(main) && is_name(sub))
}

/// Returns the name of the first parameter and the text after its `;`, if its value is a token or a
/// quoted string of RFC 9110.
fn split_parameter(text: &str) -> Option<(&str, &str)> {
    let is_of_token = |it: char| it.is_ascii_alphanumeric() || "!#$%&'*+-.^_`|~".contains(it);
    let (name, value) = text.trim_start().split_once('=')?;
    let rest = if let Some(quoted) = value.strip_prefix('"') {
        let mut is_escaped = false;
        let is_end = |it: char| {
            let is_end = it == '"' && !is_escaped;
            is_escaped = it == '\\' && !is_escaped;
            is_end
        };
        quoted.split_once(is_end)?.1
    } else {
        value
            .strip_prefix(is_of_token)?
            .trim_start_matches(is_of_token)
    };
    let rest = rest.trim_start();
    Some((
        name,
        if rest.is_empty() {
            rest
        } else {
            rest.strip_prefix(';')?
        },
    ))
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderName, HeaderValue};

    use super::*;

    /// A later field replaces an earlier one of the same name.
    fn structured(fields: &str) -> Result<pb::Record, String> {
        let required = r#""specversion":"1.0","id":"1","source":"/s","type":"t""#;
        parse_structured(format!("{{{required},{fields}}}").as_bytes())
    }

    fn binary(name: &'static str, value: &[u8]) -> Result<pb::Record, String> {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("ce-specversion", "1.0"),
            ("ce-id", "1"),
            ("ce-source", "/s"),
            ("ce-type", "t"),
        ] {
            headers.append(
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            );
        }
        headers.append(
            HeaderName::from_static(name),
            HeaderValue::from_bytes(value).unwrap(),
        );
        parse_binary(&headers, Bytes::new())
    }

    fn header(record: &pb::Record, name: &str) -> Option<String> {
        let header = record.headers.iter().find(|it| it.name == name)?;
        Some(String::from_utf8(header.value.to_vec()).unwrap())
    }

    #[test]
    fn data_follows_its_content_type() {
        let json = Some("application/json");
        let text = Some("text/plain");
        for (fields, value, content_type) in [
            (r#""data":"a""#, "\"a\"", json),
            (r#""data":null"#, "null", json),
            (r#""data":"a","datacontenttype":"text/plain""#, "a", text),
            (r#""data":null,"datacontenttype":"text/plain""#, "", text),
            (r#""data":null,"data_base64":"YQ==""#, "a", None),
            (r#""subject":null"#, "", None),
        ] {
            let record = structured(fields).unwrap();
            assert_eq!(record.value, value, "{fields}");
            assert_eq!(
                header(&record, "content-type").as_deref(),
                content_type,
                "{fields}"
            );
        }
    }

    #[test]
    fn structured_attributes_are_percent_encoded() {
        let record = structured(r#""subject":"a%2Fb/ \"é\n","n":-2147483648,"b":true"#).unwrap();
        let values = ["ce-subject", "ce-n", "ce-b"].map(|name| header(&record, name).unwrap());
        assert_eq!(values, ["a%252Fb/%20%22%C3%A9%0A", "-2147483648", "true"]);
    }

    #[test]
    fn partitionkey_is_the_key_and_stays_an_attribute() {
        let record = structured(r#""partitionkey":"é 50%""#).unwrap();
        assert_eq!(record.key, "é 50%");
        assert_eq!(
            header(&record, "ce-partitionkey").unwrap(),
            "%C3%A9%2050%25"
        );
        assert_eq!(binary("ce-partitionkey", b"%C3%A9%2050%25"), Ok(record));
        assert_eq!(structured(r#""partitionkey":17"#).unwrap().key, "17");
        assert_eq!(structured(r#""partitionkey":null"#).unwrap().key, "");
    }

    #[test]
    fn partitionkey_is_limited_like_a_key() {
        let event = |len: usize| binary("ce-partitionkey", "%41".repeat(len).as_bytes());
        assert_eq!(event(KEY_BYTES_MAX).unwrap().key.len(), KEY_BYTES_MAX);
        let error = event(KEY_BYTES_MAX + 1).unwrap_err();
        assert_eq!(error, "the attribute `partitionkey` exceeds 2048 bytes");
    }

    #[test]
    fn attributes_are_limited_in_size() {
        // The other headers and the name take 67 bytes, and each space takes three.
        let event = |len: usize| {
            let subject = " ".repeat(10_000) + &"x".repeat(len - 30_067);
            structured(&format!(r#""datacontenttype":"a/b","subject":"{subject}""#))
        };
        let headers = event(ATTRIBUTES_BYTES_MAX).unwrap().headers;
        let bytes: usize = headers
            .iter()
            .map(|it| it.name.len() + it.value.len())
            .sum();
        assert_eq!(bytes, ATTRIBUTES_BYTES_MAX);
        let error = event(ATTRIBUTES_BYTES_MAX + 1).unwrap_err();
        assert_eq!(
            error,
            "its attributes exceed 32768 bytes as encoded headers"
        );
    }

    #[test]
    fn parameters_of_a_content_type_are_checked() {
        for parameters in ["", ";", " ; a=b ;c=*", r#";a="";b="\";=\\"; c=d"#] {
            assert!(
                is_content_type(&format!("text/plain{parameters}")),
                "{parameters}"
            );
        }
        for parameters in [
            ";;x",
            ";x",
            ";x=",
            ";=x",
            ";a=b c",
            ";a=b/c",
            ";a=1;A=2",
            r#";a="\""#,
        ] {
            assert!(
                !is_content_type(&format!("text/plain{parameters}")),
                "{parameters}"
            );
        }
    }

    #[test]
    fn reserved_names_are_refused_as_headers() {
        for name in ["ce-data", "ce-datacontenttype", "ce-schemaurl"] {
            assert!(
                binary(name, b"a/b")
                    .unwrap_err()
                    .contains("is a reserved name"),
                "{name}"
            );
        }
    }

    #[test]
    fn binary_headers_are_stored_unchanged_or_refused() {
        for (name, value) in [
            ("ce-subject", "q1%2Fq2 é"),
            ("ce-time", "2030-01-31T12%3A00%3A00.123456789-23%3A59"),
            ("ce-time", "2016-12-31t23:59:60z"),
            ("ce-time", "0000-01-01T00:00:00Z"),
            ("content-type", "application/json"),
            (
                "content-type",
                "application/x-www-form-urlencoded; charset=utf-8",
            ),
        ] {
            let record = binary(name, value.as_bytes()).unwrap();
            assert_eq!(header(&record, name).as_deref(), Some(value));
        }
        for value in [&b"50%de"[..], b"50% off", b"%2", b"%C0%A0", b"\xe9"] {
            assert_eq!(binary("ce-subject", value), Err(not_encoded("subject")));
        }
        assert_eq!(
            binary("ce-id", b"2").unwrap_err(),
            "the attribute `id` occurs twice"
        );
    }

    #[test]
    fn invalid_event_is_refused_with_the_name_of_its_field() {
        for (name, value) in [
            ("specversion", r#""0.3""#),
            ("id", "null"),
            ("id", "25"),
            ("type", r#""""#),
            ("subject", r#""""#),
            ("partitionkey", r#""""#),
            ("source", r#""""#),
            ("source", r#""/a b""#),
            ("dataschema", r#""/relative""#),
            ("time", r#""29.12.2026 12:00""#),
            ("time", r#""2030-01-31 12:00:00Z""#),
            ("time", r#""2030-02-30T12:00:00Z""#),
            ("time", r#""2030-01-31T12:00:00""#),
            ("time", r#""2030-01-31T12:00:00+24:00""#),
            ("datacontenttype", r#""text/""#),
            ("datacontenttype", r#""text/plain;\n""#),
            ("datacontenttype", r#""text/plain;;x""#),
            (
                "datacontenttype",
                r#""Application/CloudEvents+json","data":{}"#,
            ),
            ("schemaurl", r#""x""#),
            ("tenantId", r#""7""#),
            ("count", "2147483648"),
            ("count", "1.5"),
            ("nested", "{}"),
            ("data", r#"1,"data_base64":"YQ==""#),
            ("data", r#"{},"datacontenttype":"text/plain""#),
            ("data", r#""\ud83d","datacontenttype":"text/plain""#),
        ] {
            let error = structured(&format!("\"{name}\":{value}")).unwrap_err();
            let is_named = [format!("`{name}`"), format!("{name:?}")].map(|it| error.contains(&it));
            assert!(is_named.contains(&true), "{name}: {value}: {error}");
        }
    }
}
