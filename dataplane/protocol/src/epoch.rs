//! An epoch names one history of a Writer.
//!
//! A new Writer has epoch 0. Each recovery starts an epoch that consists of a rising number and 12
//! random decimal digits, so that recoveries from two copies of a bucket get different epochs.
//!
//! Epochs rise along one line of descent, but a lower epoch need not be an ancestor. Only the Writer
//! knows its ancestors, so a client should compare epochs only for equality.

use crate::limits::ID_MAX;

/// How many epochs have the same number.
pub const EPOCHS_PER_NUMBER: u64 = 1_000_000_000_000;

/// The highest number. It keeps epochs below 2^53, where a JSON number is exact.
pub const NUMBER_MAX: u64 = ID_MAX / EPOCHS_PER_NUMBER - 1;

/// Returns the number of an epoch, which counts the recoveries that preceded it.
#[must_use]
pub const fn number(epoch: u64) -> u64 {
    epoch / EPOCHS_PER_NUMBER
}

/// Returns an epoch whose number follows that of `after`, or `None` beyond [`NUMBER_MAX`].
#[must_use]
pub const fn successor(after: u64, random: u64) -> Option<u64> {
    if number(after) >= NUMBER_MAX {
        return None;
    }
    Some((number(after) + 1) * EPOCHS_PER_NUMBER + random % EPOCHS_PER_NUMBER)
}

/// Returns whether two epochs differ only in their random digits. Neither can then descend from the
/// other, and their order means nothing.
#[must_use]
pub const fn are_siblings(epoch: u64, other: u64) -> bool {
    epoch != other && number(epoch) == number(other) && number(epoch) > 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successor_has_the_next_number_and_random_digits() {
        assert_eq!(successor(0, 7), Some(1_000_000_000_007));
        assert_eq!(successor(0, u64::MAX), Some(1_073_709_551_615));
        assert_eq!(successor(1_999_999_999_999, 0), Some(2_000_000_000_000));
    }

    #[test]
    fn siblings_have_one_number_and_other_digits() {
        let others = [1_000_000_000_006, 1_000_000_000_007, 2_000_000_000_007, 0];
        let found = others.map(|other| are_siblings(1_000_000_000_007, other));
        assert_eq!(found, [true, false, false, false]);
    }

    #[test]
    fn last_epoch_fits_53_bits() {
        let last = successor(9_005_000_000_000_000, EPOCHS_PER_NUMBER - 1).unwrap();
        assert_eq!(number(last), NUMBER_MAX);
        assert!(last <= ID_MAX);
        assert_eq!(successor(last, 0), None);
        assert_eq!(successor(u64::MAX, 0), None);
    }
}
