//! [`StreamName`]: a validated stream name.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::limits::STREAM_NAME_BYTES_MAX;

/// The name of a stream: 1 to 512 bytes of UTF-8 without control characters and `#`.
///
/// Names are cheap to clone and are ordered bytewise.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamName(Arc<str>);

/// The text is not a valid [`StreamName`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The name is empty.
    #[error("a stream name must not be empty")]
    Empty,
    /// The name exceeds [`STREAM_NAME_BYTES_MAX`].
    #[error(
        "stream name is {len_bytes} bytes, but the limit is {STREAM_NAME_BYTES_MAX} bytes; \
         choose a shorter one"
    )]
    TooLong {
        /// The length of the name.
        len_bytes: usize,
    },
    /// The name contains a control character, which could garble terminals and logs.
    #[error("a stream name must not contain control characters")]
    ControlCharacter,
    /// The name contains `#`, so it could equal the cursor of another stream's shard.
    #[error(
        "a stream name must not contain #, which is reserved for the names of shards; for a shard \
         such as orders#5/32, use orders"
    )]
    NumberSign,
}

impl StreamName {
    /// Returns the name as a string slice.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for StreamName {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        if text.is_empty() {
            return Err(Error::Empty);
        }
        if text.len() > STREAM_NAME_BYTES_MAX {
            return Err(Error::TooLong {
                len_bytes: text.len(),
            });
        }
        if text.chars().any(char::is_control) {
            return Err(Error::ControlCharacter);
        }
        if text.contains('#') {
            return Err(Error::NumberSign);
        }
        Ok(Self(text.into()))
    }
}

impl TryFrom<String> for StreamName {
    type Error = Error;

    fn try_from(text: String) -> Result<Self, Error> {
        text.parse()
    }
}

impl fmt::Display for StreamName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for StreamName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_limited_to_512_bytes() {
        let longest = "é".repeat(256);
        assert_eq!(longest.parse::<StreamName>().unwrap().as_str(), longest);
        assert_eq!(
            format!("{longest}x").parse::<StreamName>(),
            Err(Error::TooLong { len_bytes: 513 })
        );
    }

    #[test]
    fn empty_names_and_control_characters_are_refused() {
        assert_eq!("".parse::<StreamName>(), Err(Error::Empty));
        for name in ["a\nb", "\0", "a\u{7f}", "\u{85}"] {
            assert_eq!(
                name.parse::<StreamName>(),
                Err(Error::ControlCharacter),
                "{name:?}"
            );
        }
        assert!("orders/eu €".parse::<StreamName>().is_ok());
    }

    #[test]
    fn stream_cannot_be_named_like_a_shard() {
        assert_eq!("orders#5/32".parse::<StreamName>(), Err(Error::NumberSign));
    }
}
