//! Encodes and decodes `file:` URLs: a percent-encoded absolute path with a byte range as the
//! fragment.

use std::{
    ffi::OsString,
    ops::Range,
    os::unix::ffi::{OsStrExt, OsStringExt},
    path::{Component, Path, PathBuf},
};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

const SCHEME: &str = "file://";

/// The bytes that are escaped: all but the separator and the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'.')
    .remove(b'_')
    .remove(b'-')
    .remove(b'~');

/// Returns the URL for a byte range of a file.
pub(crate) fn write(path: &Path, range: &Range<u64>) -> String {
    let path = percent_encode(path.as_os_str().as_bytes(), ESCAPED);
    format!("{SCHEME}{path}{}", range_fragment(range))
}

/// Decodes the path of a `file:` URL that has no fragment. Returns `None` unless the path is
/// absolute and contains no `.`, `..` or NUL.
pub(crate) fn path(url: &str) -> Option<PathBuf> {
    let encoded = url.strip_prefix(SCHEME)?;
    let path: Vec<u8> = percent_decode_str(encoded).collect();
    // The decoder keeps an invalid escape, and shortens each valid one by two bytes.
    let escapes_are_valid = path.len() + 2 * encoded.matches('%').count() == encoded.len();
    if !escapes_are_valid || encoded.contains(['?', '#']) {
        return None;
    }
    let path = PathBuf::from(OsString::from_vec(path));
    let is_plain = path.is_absolute()
        && !path.as_os_str().as_bytes().contains(&0)
        && path
            .as_os_str()
            .as_bytes()
            .split(|&byte| byte == b'/')
            .all(|part| part != b".")
        && path
            .components()
            .all(|part| matches!(part, Component::RootDir | Component::Normal(_)));
    is_plain.then_some(path)
}

/// Encodes a byte range as a URL fragment.
pub(crate) fn range_fragment(range: &Range<u64>) -> String {
    format!("#range={}..{}", range.start, range.end)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use super::*;

    #[test]
    fn path_with_arbitrary_bytes_round_trips() {
        let path_of_bytes = PathBuf::from(OsStr::from_bytes(b"/tmp/a b/\xff%#?/c.pyc"));
        let url = write(&path_of_bytes, &(3..9));
        assert_eq!(url, "file:///tmp/a%20b/%FF%25%23%3F/c.pyc#range=3..9");
        assert_eq!(path(url.split_once('#').unwrap().0), Some(path_of_bytes));
    }

    #[test]
    fn unsafe_or_malformed_urls_are_rejected() {
        for url in [
            "",
            "file:",
            "file://",
            "file://host/a",
            "file:///a/../b",
            "file:///a/%2e%2E/b",
            "file:///a/./b",
            "file:///a%00b",
            "file:///a%2",
            "file:///a%zz",
            "file:///a?b",
            "http:///a",
            "FILE:///a",
        ] {
            assert_eq!(path(url), None, "{url}");
        }
    }
}
