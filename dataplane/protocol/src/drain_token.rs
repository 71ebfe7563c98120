//! The token with which a recovery checks a planned move.

use std::fmt;
use std::str::FromStr;

use crate::checksum::crc32c;

/// Names one drain of one Writer, as `EPOCH:INDEX:CHECK`. It is not a secret.
///
/// A recovery waits for the drain. Without the checksum, it could not tell a mistyped token or that of
/// another Writer from a drain that has not reached the bucket yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DrainToken {
    /// The epoch of the drained Writer.
    pub epoch: u64,
    /// The log index of the entry that stopped the appends.
    pub index: u64,
    check: u32,
}

impl DrainToken {
    /// Returns the token for a drain of this cluster.
    #[must_use]
    pub fn new(cluster_id: &[u8; 16], epoch: u64, index: u64) -> Self {
        let checked = [&cluster_id[..], &epoch.to_le_bytes(), &index.to_le_bytes()].concat();
        Self {
            epoch,
            index,
            check: crc32c(&checked),
        }
    }

    /// Returns whether the token is intact, and from this cluster.
    #[must_use]
    pub fn is_from(self, cluster_id: &[u8; 16]) -> bool {
        self == Self::new(cluster_id, self.epoch, self.index)
    }
}

impl fmt::Display for DrainToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{:08x}", self.epoch, self.index, self.check)
    }
}

/// The text does not have the form of a [`DrainToken`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid drain token; expected EPOCH:INDEX:CHECK, as `pyramid drain` prints it")]
pub struct ParseDrainTokenError;

impl FromStr for DrainToken {
    type Err = ParseDrainTokenError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (epoch, rest) = text.split_once(':')?;
            let (index, check) = rest.split_once(':')?;
            Some(Self {
                epoch: epoch.parse().ok()?,
                index: index.parse().ok()?,
                check: u32::from_str_radix(check, 16).ok()?,
            })
        };
        parse().ok_or(ParseDrainTokenError)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistyped_and_foreign_tokens_are_noticed() {
        let token = DrainToken::new(&[7; 16], 1_234_567_890_123, 4_294_967_400);
        let text = token.to_string();
        assert_eq!(text.parse(), Ok(token));
        assert!(!token.is_from(&[8; 16]));
        let is_valid = |text: &str| DrainToken::from_str(text).is_ok_and(|it| it.is_from(&[7; 16]));
        for at in 0..text.len() {
            for typed in ["0", "1", "9", "f", ":"] {
                let mut changed = text.clone();
                changed.replace_range(at..=at, typed);
                assert_eq!(is_valid(&changed), changed == text, "{changed}");
            }
        }
        for text in ["", "0:5", "0:5:", "0:5:ab:cd"] {
            assert_eq!(DrainToken::from_str(text), Err(ParseDrainTokenError));
        }
    }
}
