//! The cursor of an append, in its headers. This module performs no I/O.

use axum::http::HeaderMap;
use pyramid_protocol::key::percent_decode;
use pyramid_protocol::pb::v1 as pb;

use super::problem::Problem;

/// The header with the name of the cursor.
pub(super) const HEADER: &str = "pyramid-cursor";

/// Returns the update in the headers. Its limits are not checked.
pub(super) fn from_headers(headers: &HeaderMap) -> Result<Option<pb::CursorUpdate>, Problem> {
    let base = text(headers, "pyramid-cursor-base")?;
    let next = text(headers, "pyramid-cursor-next")?;
    match text(headers, HEADER)? {
        Some(name) => {
            let base = base.unwrap_or_default();
            let next = next.unwrap_or_default();
            Ok(Some(pb::CursorUpdate {
                name,
                base,
                next,
                ..pb::CursorUpdate::default()
            }))
        }
        None if base.is_none() && next.is_none() => Ok(None),
        None => Err(Problem::invalid(
            "Pyramid-Cursor-Base and Pyramid-Cursor-Next need Pyramid-Cursor",
        )),
    }
}

/// Decodes a percent-encoded header that may occur once.
fn text(headers: &HeaderMap, name: &str) -> Result<Option<String>, Problem> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    if values.next().is_some() {
        return Err(Problem::invalid(format!("the header {name} occurs twice")));
    }
    let decoded = str::from_utf8(value.as_bytes())
        .ok()
        .and_then(percent_decode);
    decoded
        .and_then(|bytes| String::from_utf8(bytes).ok())
        .map(Some)
        .ok_or_else(|| {
            let advice = "write % as %25, and é as %C3%A9";
            Problem::invalid(format!(
                "the header {name} is not percent-encoded UTF-8; {advice}"
            ))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the update as `name|base|next`, an empty text if there is none, or the status.
    fn parsed(headers: &[(&str, &str)]) -> Result<String, u16> {
        let header = |(name, value): &(&str, &str)| (name.parse().unwrap(), value.parse().unwrap());
        let update = from_headers(&headers.iter().map(header).collect());
        let update = update.map_err(|problem| problem.status.as_u16())?;
        Ok(update
            .map(|it| [it.name, it.base, it.next].join("|"))
            .unwrap_or_default())
    }

    #[test]
    fn missing_value_is_empty() {
        let name = (HEADER, "a%23%C3%A9");
        let next = ("pyramid-cursor-next", "1%25+");
        assert_eq!(parsed(&[]).unwrap(), "");
        assert_eq!(parsed(&[name]).unwrap(), "a#é||");
        assert_eq!(
            parsed(&[name, ("pyramid-cursor-base", ""), next]).unwrap(),
            "a#é||1%+"
        );
        assert_eq!(
            parsed(&[name, ("pyramid-cursor-base", "0"), next]).unwrap(),
            "a#é|0|1%+"
        );
    }

    #[test]
    fn ambiguous_headers_are_refused() {
        for header in [
            ("pyramid-cursor-base", ""),
            ("pyramid-cursor-next", "1"),
            (HEADER, "50%"),
            (HEADER, "%ff"),
        ] {
            assert_eq!(parsed(&[header]), Err(400), "{header:?}");
        }
        assert_eq!(parsed(&[(HEADER, "a"), (HEADER, "a")]), Err(400));
    }
}
