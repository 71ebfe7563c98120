//! Reads a record's key from a header or a query. This module performs no I/O.
//!
//! Both are percent-encoded, so that they can hold any bytes.

use axum::http::{HeaderMap, Uri};
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use pyramid_protocol::key;

use super::problem::Problem;

pub(super) const KEY_HEADER: &str = "pyramid-key";

/// Returns the key in `Pyramid-Key`, which is empty without that header.
pub(super) fn from_headers(headers: &HeaderMap) -> Result<Bytes, Problem> {
    let values = headers
        .get_all(KEY_HEADER)
        .iter()
        .map(|value| value.as_bytes());
    Ok(parse("the header Pyramid-Key", values)?.unwrap_or_default())
}

/// Returns the parameter `key`. Serde would replace the bytes that are not UTF-8.
pub(super) fn from_query(uri: &Uri) -> Result<Option<Bytes>, Problem> {
    let query = uri.query().unwrap_or_default();
    let pairs = query
        .split('&')
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let keys = pairs.filter(|(name, _)| percent_decode_str(name).eq("key".bytes()));
    if keys.clone().any(|(_, value)| value.contains('+')) {
        return Err(Problem::invalid(
            "the parameter key has a +, which could name two keys; write a plus as %2B, and a \
             space as %20",
        ));
    }
    parse("the parameter key", keys.map(|(_, value)| value.as_bytes()))
}

fn parse<'a>(
    name: &str,
    mut values: impl Iterator<Item = &'a [u8]>,
) -> Result<Option<Bytes>, Problem> {
    let Some(value) = values.next() else {
        return Ok(None);
    };
    if values.next().is_some() {
        return Err(Problem::invalid(format!("{name} occurs twice")));
    }
    // Some clients send other characters than ASCII as Latin-1, which would be another key.
    let text = str::from_utf8(value).map_err(|_| key::Error::Encoding);
    text.and_then(key::parse)
        .map(Some)
        .map_err(|error| Problem::invalid(format!("{name} is invalid: {error}")))
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    fn header(values: &[&[u8]]) -> Option<Bytes> {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(KEY_HEADER, HeaderValue::from_bytes(value).unwrap());
        }
        from_headers(&headers).ok()
    }

    #[test]
    fn header_is_percent_encoded() {
        assert_eq!(header(&[]).unwrap(), "");
        assert_eq!(
            header(&[b"a+b %25%00%ff"]).unwrap(),
            b"a+b %\0\xff".as_slice()
        );
        for zurich in ["Zürich", "Z%C3%BCrich"] {
            assert_eq!(header(&[zurich.as_bytes()]).unwrap(), "Zürich");
        }
        assert_eq!(header(&[b"Z\xfcrich"]), None);
        assert_eq!(header(&[b"50%"]), None);
        assert_eq!(header(&[b"a", b"a"]), None);
    }

    #[test]
    fn query_has_any_bytes_in_any_spelling() {
        let key = |query: &str| from_query(&format!("/?{query}").parse().unwrap()).ok();
        assert_eq!(key("last=0"), Some(None));
        let cases: [(&str, &[u8]); 4] = [
            ("last=0&key=a%20%2B=%ff", b"a +=\xff"),
            ("k%65y=a", b"a"),
            ("key=", b""),
            ("key", b""),
        ];
        for (query, expected) in cases {
            assert_eq!(
                key(query),
                Some(Some(Bytes::from_static(expected))),
                "{query}"
            );
        }
        for query in ["key=a&key=b", "key=%", "key=a+b"] {
            assert_eq!(key(query), None, "{query}");
        }
    }
}
