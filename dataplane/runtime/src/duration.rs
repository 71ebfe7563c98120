//! Parses and formats the durations in flags, such as `500ms`, `90s` or `1h30m`.

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::millis;

/// The units and their lengths in milliseconds, longest first.
const UNITS: [(&str, u64); 6] = [
    ("w", 604_800_000),
    ("d", 86_400_000),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1_000),
    ("ms", 1),
];

const EXPECTED: &str =
    "expected a whole number with a unit (ms, s, m, h, d or w), such as 500ms, 90s, 1h30m or 7d";

/// Parses one or more whole numbers, each with a unit that is shorter than the one before. Returns
/// `None` if the text is malformed or overflows. A number without a unit is malformed, even 0.
#[must_use]
pub fn parse(text: &str) -> Option<Duration> {
    let mut rest = text;
    let mut units = UNITS.iter();
    let mut total_ms = 0_u64;
    loop {
        let (number, tail) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit())?);
        let unit_len = tail
            .find(|c: char| c.is_ascii_digit())
            .unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(unit_len);
        let (_, unit_ms) = units.find(|(name, _)| *name == unit)?;
        total_ms = total_ms.checked_add(number.parse::<u64>().ok()?.checked_mul(*unit_ms)?)?;
        if tail.is_empty() {
            return Some(Duration::from_millis(total_ms));
        }
        rest = tail;
    }
}

/// Formats the whole milliseconds of a duration in the longest unit that divides them.
#[must_use]
pub fn format(duration: Duration) -> String {
    let total_ms = millis(duration);
    let unit = UNITS
        .iter()
        .find(|(_, ms)| total_ms >= *ms && total_ms.is_multiple_of(*ms));
    unit.map_or_else(
        || "0s".to_owned(),
        |(name, ms)| format!("{}{name}", total_ms / ms),
    )
}

/// Returns the value parser of a flag that accepts the durations in `range`.
pub fn within(
    range: RangeInclusive<Duration>,
) -> impl Fn(&str) -> Result<Duration, String> + Clone {
    let (min, max) = range.into_inner();
    move |text| match parse(text) {
        None => Err(EXPECTED.to_owned()),
        Some(duration) if duration < min => Err(format!("must be at least {}", format(min))),
        Some(duration) if duration > max => Err(format!("must be at most {}", format(max))),
        Some(duration) => Ok(duration),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_unit_round_trips() {
        for (text, ms) in [
            ("0s", 0),
            ("1500ms", 1_500),
            ("90s", 90_000),
            ("5m", 300_000),
            ("12h", 43_200_000),
            ("30d", 2_592_000_000),
            ("2w", 1_209_600_000),
            ("18446744073709551615ms", u64::MAX),
        ] {
            assert_eq!(parse(text), Some(Duration::from_millis(ms)), "{text}");
            assert_eq!(format(Duration::from_millis(ms)), text);
        }
    }

    #[test]
    fn units_are_combined_longest_first() {
        assert_eq!(parse("1h30m"), Some(Duration::from_secs(5_400)));
        assert_eq!(
            parse("1w1d1h1m1s1ms"),
            Some(Duration::from_millis(694_861_001))
        );
        assert_eq!(["30m1h", "1m1m"].map(parse), [None, None]);
    }

    #[test]
    fn malformed_durations_are_refused() {
        let without_unit = ["", "0", "500", "1h30"];
        let other = [
            "d", "-1d", "+1d", "1.5h", "1 h", "1H", "7days", "1mo", "1\u{b5}s",
        ];
        let too_long = [
            "18446744073709551616ms",
            "18446744073709552s",
            "1s18446744073709551615ms",
        ];
        for text in without_unit.into_iter().chain(other).chain(too_long) {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn both_ends_of_the_range_are_accepted() {
        let min = Duration::from_secs(1);
        let max = Duration::from_secs(60);
        let results = ["999ms", "1s", "1m", "1m1ms", "30"].map(within(min..=max));
        let error = |text: &str| Err(text.to_owned());
        let low = error("must be at least 1s");
        let high = error("must be at most 1m");
        assert_eq!(results, [low, Ok(min), Ok(max), high, error(EXPECTED)]);
    }
}
