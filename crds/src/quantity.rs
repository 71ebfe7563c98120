//! Parses Kubernetes resource quantities.
//!
//! A quantity consists of digits with at most one decimal point, followed by one of `n u m k M G T
//! P E`, one of `Ki Mi Gi Ti Pi Ei`, or an exponent such as `e3`. Signs are not accepted, because
//! Pyramid has no use for negative quantities.

/// The maximum number of digits in a [`Quantity`]. The API server never writes more.
const DIGITS_MAX: usize = 18;
/// The number of fraction digits that [`bytes()`] uses, so that a long fraction cannot overflow.
const FRACTION_DIGITS_MAX: usize = 9;
/// The number of billionths in one unit. Finer values are rounded up.
const NANOS_PER_UNIT: u128 = 1_000_000_000;

/// An amount of CPU or memory, in billionths of a CPU or a byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Quantity(u128);

impl Quantity {
    /// Parses a quantity. Returns `None` if it is malformed or too large.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (whole, fraction, suffix) = split(text)?;
        let (digits, fraction_divisor) = join_digits(whole, fraction)?;
        if digits.len() > DIGITS_MAX {
            return None;
        }
        let (multiplier, divisor) = scale(suffix)?;
        let nanos = digits
            .parse::<u128>()
            .ok()?
            .checked_mul(multiplier)?
            .checked_mul(NANOS_PER_UNIT)?;
        Some(Self(nanos.div_ceil(divisor.checked_mul(fraction_divisor)?)))
    }

    /// Returns the amount in billionths.
    #[must_use]
    pub fn nanos(self) -> u128 {
        self.0
    }

    /// Returns whether the quantity is 0.
    #[must_use]
    pub fn is_zero(self) -> bool {
        self.0 == 0
    }

    /// Returns whether the quantity has no fractional part.
    #[must_use]
    pub fn is_whole(self) -> bool {
        self.0.is_multiple_of(NANOS_PER_UNIT)
    }
}

/// Parses a size such as `10Gi` as bytes, rounding down. Fraction digits after the ninth are
/// ignored.
///
/// Returns `None` if the size is malformed, exceeds a `u64` or has a fractional unit such as `m`,
/// which in a size is almost certainly a mistake.
#[must_use]
pub fn bytes(text: &str) -> Option<u64> {
    let (whole, fraction, suffix) = split(text)?;
    let fraction = fraction.get(..FRACTION_DIGITS_MAX).unwrap_or(fraction);
    let (digits, fraction_divisor) = join_digits(whole, fraction)?;
    let (multiplier, 1) = scale(suffix)? else {
        return None;
    };
    u64::try_from(digits.parse::<u128>().ok()?.checked_mul(multiplier)? / fraction_divisor).ok()
}

/// Splits a quantity into its whole digits, its fraction digits and its suffix.
fn split(text: &str) -> Option<(&str, &str, &str)> {
    let number_len = text
        .find(|c: char| !c.is_ascii_digit() && c != '.')
        .unwrap_or(text.len());
    let (number, suffix) = text.split_at_checked(number_len)?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    (!fraction.contains('.')).then_some((whole, fraction, suffix))
}

/// Returns the digits without the decimal point, and the divisor that the point implies.
fn join_digits(whole: &str, fraction: &str) -> Option<(String, u128)> {
    let divisor = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    Some((format!("{whole}{fraction}"), divisor))
}

/// Returns the multiplier and the divisor for a suffix.
fn scale(suffix: &str) -> Option<(u128, u128)> {
    const KILO: u128 = 1_000;
    Some(match suffix {
        "" => (1, 1),
        "n" => (1, KILO.pow(3)),
        "u" => (1, KILO.pow(2)),
        "m" => (1, KILO),
        "k" => (KILO, 1),
        "M" => (KILO.pow(2), 1),
        "G" => (KILO.pow(3), 1),
        "T" => (KILO.pow(4), 1),
        "P" => (KILO.pow(5), 1),
        "E" => (KILO.pow(6), 1),
        "Ki" => (1 << 10, 1),
        "Mi" => (1 << 20, 1),
        "Gi" => (1 << 30, 1),
        "Ti" => (1 << 40, 1),
        "Pi" => (1 << 50, 1),
        "Ei" => (1 << 60, 1),
        power => {
            let power: i32 = power.strip_prefix(['e', 'E'])?.parse().ok()?;
            let factor = 10_u128.checked_pow(power.unsigned_abs())?;
            if power < 0 { (1, factor) } else { (factor, 1) }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suffixes_scale_correctly() {
        let same = [
            ("1", "1000m"),
            ("1", "1.0"),
            (".5", "500m"),
            ("1.", "1"),
            ("1m", "1000u"),
            ("1u", "1000n"),
            ("1k", "1000"),
            ("1M", "1000k"),
            ("1G", "1000M"),
            ("1T", "1000G"),
            ("1P", "1000T"),
            ("1E", "1000P"),
            ("1Ki", "1024"),
            ("1Mi", "1024Ki"),
            ("1Gi", "1024Mi"),
            ("1Ti", "1024Gi"),
            ("1Pi", "1024Ti"),
            ("1Ei", "1024Pi"),
            ("1e3", "1k"),
            ("1E3", "1k"),
            ("1e+3", "1k"),
            ("5e-1", "500m"),
        ];
        for (left, right) in same {
            let left = Quantity::parse(left);
            let right = Quantity::parse(right);
            assert_eq!(left, right);
            assert!(left.is_some());
        }
        assert!(Quantity::parse("127Mi") < Quantity::parse("128Mi"));
        assert!(Quantity::parse("128Mi") < Quantity::parse("135M"));
    }

    #[test]
    fn values_below_a_billionth_are_rounded_up() {
        assert_eq!(Quantity::parse("0.000000001"), Quantity::parse("1n"));
        assert_eq!(Quantity::parse("0.0000000011"), Quantity::parse("2n"));
        assert!(Quantity::parse("0.0000").is_some_and(Quantity::is_zero));
        assert!(!Quantity::parse("0.1n").is_some_and(Quantity::is_zero));
    }

    #[test]
    fn fractional_bytes_are_not_whole() {
        assert!(Quantity::parse("128").is_some_and(Quantity::is_whole));
        assert!(Quantity::parse("1.5k").is_some_and(Quantity::is_whole));
        assert!(!Quantity::parse("128m").is_some_and(Quantity::is_whole));
        assert!(!Quantity::parse("1.5").is_some_and(Quantity::is_whole));
    }

    #[test]
    fn sizes_are_whole_bytes_that_fit_in_u64() {
        for (text, expected) in [
            ("0", Some(0)),
            ("1.5Gi", Some(3 << 29)),
            ("3E+3", Some(3000)),
            ("2E", Some(2_000_000_000_000_000_000)),
            ("0.0000000001k", Some(0)),
            ("18446744073709551615", Some(u64::MAX)),
            ("18446744073709551616", None),
            ("16Ei", None),
            ("1e-3", None),
            ("1500m", None),
        ] {
            assert_eq!(bytes(text), expected, "{text}");
        }
    }

    #[test]
    fn size_fraction_is_truncated_to_nine_digits() {
        assert_eq!(bytes("1.000000001E"), Some(1_000_000_001_000_000_000));
        assert_eq!(bytes("1.0000000019E"), Some(1_000_000_001_000_000_000));
        assert_eq!(bytes(&format!("1.5{}Gi", "0".repeat(50))), Some(3 << 29));
        assert_eq!(bytes("1.0000000000.1Gi"), None);
    }

    #[test]
    fn malformed_quantities_are_rejected() {
        let digits = "9".repeat(DIGITS_MAX);
        assert!(Quantity::parse(&digits).is_some());
        assert_eq!(Quantity::parse(&format!("{digits}9")), None);
        for text in "|.|m|Gi|-1|+1|1K|1 Mi|1MiB|1,5|1.2.3|1e|1e99|1e3Ki|0x1|1Mi |１".split('|') {
            assert_eq!(
                (Quantity::parse(text), bytes(text)),
                (None, None),
                "{text:?}"
            );
        }
    }
}
