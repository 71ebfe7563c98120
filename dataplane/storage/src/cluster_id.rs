//! The cluster id and its hexadecimal encoding.

use std::{fmt, str::FromStr};

/// Permanently identifies a Writer. It is generated at bootstrap and is part of every stored
/// object.
///
/// The id consists of 16 random bytes, formatted as 32 lowercase hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId([u8; Self::LEN]);

impl ClusterId {
    /// The length of an id in bytes.
    pub const LEN: usize = 16;

    #[must_use]
    pub const fn new(bytes: [u8; Self::LEN]) -> Self {
        Self(bytes)
    }

    /// Returns `None` unless `bytes` has exactly 16 bytes.
    #[must_use]
    pub fn from_slice(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; Self::LEN] {
        &self.0
    }
}

/// The text is not a valid cluster id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid cluster id: expected 32 lowercase hexadecimal digits")]
pub struct ParseClusterIdError;

impl FromStr for ClusterId {
    type Err = ParseClusterIdError;

    fn from_str(text: &str) -> Result<Self, ParseClusterIdError> {
        decode_hex(text).map(Self).ok_or(ParseClusterIdError)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Decodes exactly `2 * N` hexadecimal digits. Uppercase is rejected, so every value has a single
/// encoding.
pub(crate) fn decode_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    let is_lowercase = !text.bytes().any(|digit| digit.is_ascii_uppercase());
    (is_lowercase && hex::decode_to_slice(text, &mut bytes).is_ok()).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_id_round_trips() {
        let id = ClusterId::new(*b"\x00\x01\x02\x03456789abcde\xff");
        assert_eq!(id.to_string().parse(), Ok(id));
        assert_eq!(id.to_string(), "000102033435363738396162636465ff");
    }

    #[test]
    fn malformed_cluster_id_is_rejected() {
        let id = ClusterId::new([0xab; 16]).to_string();
        for text in [
            "",
            &id[1..],
            &format!("{id}0"),
            &id.to_uppercase(),
            &id.replace('a', "g"),
        ] {
            assert_eq!(
                text.parse::<ClusterId>(),
                Err(ParseClusterIdError),
                "{text}"
            );
        }
    }
}
