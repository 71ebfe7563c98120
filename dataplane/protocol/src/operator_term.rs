//! [`OperatorTerm`]: the fencing token that the operator sends with `Admin` calls.

use std::fmt;

use tonic::metadata::{AsciiMetadataValue, MetadataMap};

/// The metadata key that carries the term.
const KEY: &str = "pyramid-operator-term";
/// The number of low bits that hold the Lease's transition count.
const TRANSITION_BITS: u32 = 32;

/// The fencing token of an operator leader. It is larger than that of every previous leader. A
/// Writer refuses calls with a lower term than the highest one it has seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct OperatorTerm(u64);

/// The metadata of a call contains a malformed term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid {KEY} metadata: must be a decimal number below 2^64; omit or correct it")]
pub struct ParseOperatorTermError;

impl OperatorTerm {
    /// Derives the term from a Lease's creation time (in Unix seconds) and transition count. A
    /// recreated Lease restarts its count, but has a later creation time.
    #[must_use]
    pub fn from_lease(created_s: u32, transitions: u32) -> Self {
        Self(u64::from(created_s) << TRANSITION_BITS | u64::from(transitions))
    }

    /// Returns the term as a number.
    #[must_use]
    pub fn get(self) -> u64 {
        self.0
    }

    /// Creates a term from the number that [`OperatorTerm::get`] returned.
    #[must_use]
    pub fn new(number: u64) -> Self {
        Self(number)
    }

    /// Adds the term to the metadata of a call.
    pub fn put(self, metadata: &mut MetadataMap) {
        metadata.insert(KEY, AsciiMetadataValue::from(self.0));
    }

    /// Reads the term from the metadata of a call, if present.
    ///
    /// # Errors
    ///
    /// Fails if the value is not a decimal `u64`.
    pub fn find(metadata: &MetadataMap) -> Result<Option<Self>, ParseOperatorTermError> {
        let Some(value) = metadata.get(KEY) else {
            return Ok(None);
        };
        let number = value.to_str().ok().and_then(|text| text.parse().ok());
        number
            .map(|number| Some(Self(number)))
            .ok_or(ParseOperatorTermError)
    }
}

impl fmt::Display for OperatorTerm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_lease_outranks_any_transition_count() {
        let all = [
            (0, 0),
            (0, 1),
            (1, 0),
            (1, u32::MAX),
            (2, 0),
            (u32::MAX, u32::MAX),
        ];
        let terms =
            all.map(|(created, transitions)| OperatorTerm::from_lease(created, transitions));
        assert!(terms.is_sorted_by(|a, b| a < b), "{terms:?}");
    }

    #[test]
    fn term_round_trips_and_invalid_values_fail() {
        let mut metadata = MetadataMap::new();
        assert_eq!(OperatorTerm::find(&metadata), Ok(None));
        for number in [0, u64::MAX] {
            OperatorTerm::new(number).put(&mut metadata);
            assert_eq!(
                OperatorTerm::find(&metadata),
                Ok(Some(OperatorTerm(number)))
            );
        }
        for invalid in ["", "-1", "x", "18446744073709551616"] {
            metadata.insert(KEY, invalid.parse().unwrap());
            assert_eq!(
                OperatorTerm::find(&metadata),
                Err(ParseOperatorTermError),
                "{invalid:?}"
            );
        }
    }
}
