//! Parses the sizes in flags, such as `4096`, `512MiB` or `10GB`.

use std::ops::RangeInclusive;

/// The unit suffixes and their sizes in bytes. The binary ones also have their Kubernetes spelling.
const UNITS: [(&str, u64); 13] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("Ti", 1 << 40),
    ("Gi", 1 << 30),
    ("Mi", 1 << 20),
    ("Ki", 1 << 10),
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("kB", 1_000),
    ("KB", 1_000),
];

const EXPECTED: &str = "expected a whole number of bytes, or one with a unit (KiB, MiB, GiB, TiB, \
                        kB, MB, GB or TB), such as 512MiB";

/// Parses a whole number with an optional unit. Returns `None` if it is malformed or overflows.
#[must_use]
pub fn parse(text: &str) -> Option<u64> {
    let with_unit = UNITS
        .iter()
        .find_map(|(unit, bytes)| Some((text.strip_suffix(unit)?, *bytes)));
    let (number, unit_bytes) = with_unit.unwrap_or((text, 1));
    number
        .trim_end()
        .parse::<u64>()
        .ok()?
        .checked_mul(unit_bytes)
}

/// Returns the value parser of a flag that accepts the sizes in `range`.
pub fn within(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| match parse(text) {
        None => Err(EXPECTED.to_owned()),
        Some(bytes) if bytes < *range.start() => Err(format!("must be at least {}", range.start())),
        Some(bytes) if bytes > *range.end() => Err(format!("must be at most {}", range.end())),
        Some(bytes) => Ok(bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_is_a_whole_number_with_an_optional_unit() {
        let binary = ["7", "1KiB", "3MiB", "2 GiB", "1TiB"].map(parse);
        assert_eq!(binary, [7, 1 << 10, 3 << 20, 2 << 30, 1 << 40].map(Some));
        assert_eq!(["7", "1Ki", "3Mi", "2Gi", "1Ti"].map(parse), binary);
        let decimal = ["5kB", "5MB", "5GB", "5TB"].map(parse);
        assert_eq!(
            decimal,
            [1, 2, 3, 4].map(|power| Some(5 * 1_000_u64.pow(power)))
        );
        assert_eq!(parse("5KB"), Some(5_000));
        for text in [
            "",
            "MiB",
            "-1",
            "1.5GiB",
            "512M",
            "30m",
            "512mib",
            "99999999TiB",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn both_ends_of_the_range_are_accepted() {
        let results = ["1023", "1KiB", "2KiB", "2049"].map(within(1024..=2048));
        let error = |text: &str| Err(text.to_owned());
        let low = error("must be at least 1024");
        let high = error("must be at most 2048");
        assert_eq!(results, [low, Ok(1024), Ok(2048), high]);
    }
}
