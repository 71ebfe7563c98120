//! Encodes and decodes `file:` URLs: a percent-encoded absolute path with a byte range as the
//! fragment.

use std::{
    ffi::OsString,
    ops::Range,
    os::unix::ffi::{OsStrExt, OsStringExt},
    path::{Component, Path, PathBuf},
};

const SCHEME: &str = "file://";

/// Returns the URL for a byte range of a file.
pub(crate) fn write(path: &Path, range: &Range<u64>) -> String {
    use std::fmt::Write;

    let mut url = SCHEME.to_owned();
    for &byte in path.as_os_str().as_bytes() {
        if byte.is_ascii_alphanumeric() || b"/._-~".contains(&byte) {
            url.push(char::from(byte));
        } else {
            write!(url, "%{byte:02X}").expect("writing to a String cannot fail");
        }
    }
    url + &range_fragment(range)
}

/// Decodes the path of a `file:` URL that has no fragment. Returns `None` unless the path is
/// absolute and contains no `.`, `..` or NUL.
pub(crate) fn path(url: &str) -> Option<PathBuf> {
    let mut rest = url.strip_prefix(SCHEME)?.bytes();
    let mut path = Vec::new();
    while let Some(byte) = rest.next() {
        let byte = match byte {
            b'%' => hex_digit(rest.next()?)? << 4 | hex_digit(rest.next()?)?,
            b'?' | b'#' => return None,
            byte => byte,
        };
        path.push(byte);
    }
    let path = PathBuf::from(OsString::from_vec(path));
    let is_plain = path.is_absolute()
        && !path.as_os_str().as_bytes().contains(&0)
        && path.as_os_str().as_bytes().split(|&byte| byte == b'/').all(|part| part != b".")
        && path.components().all(|part| matches!(part, Component::RootDir | Component::Normal(_)));
    is_plain.then_some(path)
}

fn hex_digit(digit: u8) -> Option<u8> {
    char::from(digit).to_digit(16).and_then(|value| u8::try_from(value).ok())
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
