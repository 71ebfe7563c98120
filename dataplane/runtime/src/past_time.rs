//! Checks a time by which a user selects a point in the log.
//!
//! A time in the wrong zone or unit would otherwise silently select the log's end or its start.

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::duration;

/// How far a time may be ahead, because it was read from another machine's clock. Time zones differ
/// by at least 15 minutes.
pub const CLOCK_SKEW_MS_MAX: u64 = 60_000;

/// The start of 2001. No log is older, so an earlier time is some other number, such as a date.
const EARLIEST_MS: u64 = 978_307_200_000;

/// The range of current Unix timestamps in seconds. As milliseconds, they would be dates in 1970.
const UNIX_SECONDS_RANGE: RangeInclusive<u64> = 1_000_000_000..=9_999_999_999;

/// The smallest number that is taken for a timestamp in a finer unit. As milliseconds, it would be
/// millennia in the future.
const UNIX_MICROS_MIN: u64 = 100_000_000_000_000;

/// A time cannot be what the user meant.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// This timestamp is in seconds.
    #[error("the timestamp looks like seconds, but milliseconds are expected; use {0}000")]
    Seconds(u64),
    /// The time is before 2001.
    #[error("the time is before 2001; a number means milliseconds since the Unix epoch")]
    TooEarly,
    /// The timestamp is in a finer unit than milliseconds.
    #[error("the timestamp looks like microseconds or nanoseconds; use milliseconds")]
    FinerUnit,
    /// The time is this far ahead, in whole minutes.
    #[error(
        "the time is {} in the future; check its time zone, and the clocks",
        duration::format(*.0)
    )]
    Future(Duration),
}

/// Checks that `time_ms` has passed. All times are in milliseconds since the Unix epoch.
///
/// The present is the later of the wall clock and the newest time in the log. The log is behind
/// while it is idle, and ahead after a clock was wrong; the time of any record stays valid then.
///
/// # Errors
///
/// See [`Error`](enum@Error).
pub fn check(time_ms: u64, wall_ms: u64, log_ms: u64) -> Result<(), Error> {
    check_range(time_ms)?;
    let ahead_ms = time_ms.saturating_sub(wall_ms.max(log_ms));
    if ahead_ms > CLOCK_SKEW_MS_MAX {
        return Err(Error::Future(Duration::from_millis(
            ahead_ms - ahead_ms % 60_000,
        )));
    }
    Ok(())
}

/// Performs the part of [`check`] that needs no clock.
///
/// # Errors
///
/// Returns [`Error::Seconds`], [`Error::TooEarly`] or [`Error::FinerUnit`].
pub fn check_range(time_ms: u64) -> Result<(), Error> {
    if UNIX_SECONDS_RANGE.contains(&time_ms) {
        Err(Error::Seconds(time_ms))
    } else if time_ms < EARLIEST_MS {
        Err(Error::TooEarly)
    } else if time_ms >= UNIX_MICROS_MIN {
        Err(Error::FinerUnit)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    #[test]
    fn time_may_exceed_the_later_clock_by_the_skew() {
        let latest_ms = NOW_MS + CLOCK_SKEW_MS_MAX;
        for (wall_ms, log_ms) in [(NOW_MS, 0), (0, NOW_MS)] {
            assert_eq!(check(latest_ms, wall_ms, log_ms), Ok(()));
            assert_eq!(
                check(latest_ms + 1, wall_ms, log_ms)
                    .unwrap_err()
                    .to_string(),
                "the time is 1m in the future; check its time zone, and the clocks"
            );
        }
    }

    #[test]
    fn times_before_2001_and_other_units_are_refused() {
        let (first, last) = UNIX_SECONDS_RANGE.into_inner();
        for (time_ms, expected) in [
            (0, Err(Error::TooEarly)),
            (20_270_104, Err(Error::TooEarly)),
            (first - 1, Err(Error::TooEarly)),
            (first, Err(Error::Seconds(first))),
            (last, Err(Error::Seconds(last))),
            (last + 1, Err(Error::TooEarly)),
            (EARLIEST_MS - 1, Err(Error::TooEarly)),
            (EARLIEST_MS, Ok(())),
            (UNIX_MICROS_MIN - 1, Ok(())),
            (UNIX_MICROS_MIN, Err(Error::FinerUnit)),
        ] {
            assert_eq!(check(time_ms, u64::MAX, 0), expected, "{time_ms}");
        }
    }
}
