//! Formats errors and untrusted text for logs, statuses and responses.

use std::error::Error;

/// Formats an error and its sources on one line: `upload chunk: connection reset`.
///
/// A source is skipped if the text already ends with it, because some libraries print their own.
#[must_use]
pub fn error_chain(error: &(dyn Error + 'static)) -> String {
    let sources = std::iter::successors(error.source(), |error| (*error).source());
    sources
        .map(ToString::to_string)
        .fold(error.to_string(), |line, source| {
            if line.ends_with(&source) {
                line
            } else {
                format!("{line}: {source}")
            }
        })
}

/// Returns the longest prefix of `text` that has at most `bytes_max` bytes and ends between two
/// characters.
#[must_use]
pub fn truncate(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct OuterError(&'static str, #[source] io::Error);

    #[test]
    fn error_chain_prints_each_source_once() {
        for text in ["upload", "upload: reset"] {
            assert_eq!(
                error_chain(&OuterError(text, io::Error::other("reset"))),
                "upload: reset"
            );
        }
    }

    #[test]
    fn truncate_never_splits_a_character() {
        assert_eq!(
            [2, 3, 4].map(|bytes_max| truncate("a\u{e4}", bytes_max)),
            ["a", "a\u{e4}", "a\u{e4}"]
        );
    }
}
