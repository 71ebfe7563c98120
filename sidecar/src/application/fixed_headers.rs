//! [`FixedHeaders`]: the credentials that the pusher sends to an HTTP application.

use std::path::{Path, PathBuf};
use std::{fs, io};

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use pyramid_runtime::input;

use crate::event_attributes::TRACE_HEADERS;

/// The names that the pusher or HTTP itself needs.
const RESERVED_PREFIXES: [&str; 3] = ["ce-", "content-", "pyramid-"];
const RESERVED_NAMES: [&str; 6] = [
    "connection",
    "expect",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];
const VALUE_BYTES_MAX: u64 = 64 << 10;
/// A shorter word of a value is no secret, and would hide unrelated text.
const SECRET_BYTES_MIN: usize = 4;

/// The headers of every request. Their values appear in no message, and not in the `Debug` form.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FixedHeaders(HeaderMap);

/// A directory does not hold valid headers. The message never contains a value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("read the request headers from {}: {problem}", path.display())]
pub struct InvalidHeaders {
    path: PathBuf,
    problem: String,
}

impl FixedHeaders {
    /// Reads one header from each file of a directory, as from a mounted Secret. Names that start
    /// with a dot are ignored, and so is the whitespace around a value.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read or is no valid header, and if there is none.
    pub fn read(directory: &Path) -> Result<Self, InvalidHeaders> {
        let invalid = |path: &Path, problem: String| InvalidHeaders {
            path: path.to_owned(),
            problem,
        };
        let entries = fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let mut headers = HeaderMap::new();
        for entry in entries.map_err(|error| invalid(directory, error.to_string()))? {
            let path = entry.path();
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with('.') {
                continue;
            }
            let text = input::read_file(&path, VALUE_BYTES_MAX)
                .map_err(|error| invalid(&path, error.to_string()))?;
            let (name, value) = parse(&name, &text).map_err(|it| invalid(&path, it.to_owned()))?;
            if headers.insert(name, value).is_some() {
                return Err(invalid(&path, "the name occurs twice".to_owned()));
            }
        }
        if headers.is_empty() {
            let problem = "there is none; add one file or Secret key for each header";
            return Err(invalid(directory, problem.to_owned()));
        }
        Ok(Self(headers))
    }

    /// Adds the headers that a request lacks.
    pub(super) fn add_to(&self, request: &mut HeaderMap) {
        for (name, value) in &self.0 {
            request.entry(name).or_insert_with(|| value.clone());
        }
    }

    /// Hides the values in the text of a response. A server may quote only the token of
    /// `Bearer TOKEN`, and may escape its punctuation, so the parts of a value are hidden too.
    pub(super) fn redact(&self, text: &str) -> String {
        let values = self.0.values().filter_map(|it| it.to_str().ok());
        let words = values.flat_map(|value| {
            let runs = value.split(|it: char| !it.is_ascii_alphanumeric());
            value.split([' ', ',', ';', '=', ':', '"']).chain(runs)
        });
        let mut words: Vec<_> = words.filter(|it| it.len() >= SECRET_BYTES_MIN).collect();
        // One word may be a part of another.
        words.sort_by_key(|it| std::cmp::Reverse(it.len()));
        let hide = |text: String, word| text.replace(word, "***");
        words.into_iter().fold(text.to_owned(), hide)
    }
}

fn parse(name: &str, text: &str) -> Result<(HeaderName, HeaderValue), &'static str> {
    let name = HeaderName::try_from(name).map_err(|_| "the name is not that of an HTTP header")?;
    if RESERVED_NAMES.contains(&name.as_str())
        || TRACE_HEADERS.contains(&name.as_str())
        || RESERVED_PREFIXES
            .iter()
            .any(|it| name.as_str().starts_with(it))
    {
        return Err("the pusher sets this header itself; remove it");
    }
    let value = HeaderValue::from_str(text.trim_ascii()).ok();
    let value = value.filter(|it| !it.is_empty() && it.to_str().is_ok());
    let mut value = value.ok_or("the value must be one line of ASCII text that is not empty")?;
    value.set_sensitive(true);
    Ok((name, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(files: &[(&str, &str)]) -> Result<FixedHeaders, String> {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("..data")).unwrap();
        for (name, text) in files {
            fs::write(directory.path().join(name), text).unwrap();
        }
        FixedHeaders::read(directory.path()).map_err(|error| error.to_string())
    }

    #[test]
    fn value_loses_its_mark_and_has_a_limit() {
        assert_eq!(read(&[("A", "\u{feff}b\r\n")]).unwrap().0["a"], "b");
        let longest = "b".repeat(64 << 10);
        read(&[("A", &longest)]).unwrap();
        let error = read(&[("A", &(longest + "b"))]).unwrap_err();
        assert!(error.ends_with("limit of 65536 bytes"), "{error}");
    }

    #[test]
    fn values_are_sent_but_never_shown() {
        let fixed = read(&[("Authorization", "Bearer s3cret\n"), ("Host", "a.b")]).unwrap();
        let mut request = HeaderMap::new();
        fixed.add_to(&mut request);
        assert_eq!(
            [&request["authorization"], &request["host"]],
            ["Bearer s3cret", "a.b"]
        );
        assert!(!format!("{fixed:?}").contains("s3cret"));
        assert_eq!(
            fixed.redact("bad token 's3cret' for a.b"),
            "bad token '***' for a.b"
        );
    }

    #[test]
    fn escaped_value_is_hidden() {
        let fixed = read(&[("Token", "abcd/efgh+ijkl")]).unwrap();
        assert_eq!(fixed.redact("?t=abcd%2Fefgh%2Bijkl"), "?t=***%2F***%2B***");
    }

    #[test]
    fn invalid_headers_are_refused_without_their_value() {
        for (files, expected) in [
            (&[][..], "there is none"),
            (&[("a b", "s3cret")], "not that of an HTTP header"),
            (&[("Content-Length", "s3cret")], "sets this header itself"),
            (&[("ce-id", "s3cret")], "sets this header itself"),
            (&[("a", "s3cret\nb: c")], "one line of ASCII"),
            (&[("a", "s3creté")], "one line of ASCII"),
            (&[("a", "\n")], "one line of ASCII"),
        ] {
            let error = read(files).unwrap_err();
            assert!(
                error.contains(expected) && !error.contains("s3cret"),
                "{error}"
            );
        }
    }
}
