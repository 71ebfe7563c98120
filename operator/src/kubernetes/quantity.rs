//! Parses Kubernetes resource quantities.
//!
//! A quantity consists of digits with at most one decimal point, followed by one of `n u m k M G T
//! P E`, one of `Ki Mi Gi Ti Pi Ei`, or an exponent such as `e3`. Signs are not accepted, because
//! the operator has no use for negative quantities.

/// The maximum number of digits, which is enough for any `u64`.
const DIGITS_MAX: usize = 18;
/// The number of billionths in one unit. Finer values are rounded up.
const NANO: u128 = 1_000_000_000;

/// An amount of CPU or memory, in billionths of a CPU or a byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Quantity(u128);

impl Quantity {
    /// Parses a quantity. Returns `None` if it is malformed or too large.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let number_len = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
        let (number, suffix) = text.split_at_checked(number_len)?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits = format!("{whole}{fraction}");
        if digits.is_empty() || digits.len() > DIGITS_MAX {
            return None;
        }
        let mantissa: u128 = digits.parse().ok()?;
        let (multiplier, divisor) = scale(suffix)?;
        let divisor =
            divisor.checked_mul(10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?)?;
        Some(Self(mantissa.checked_mul(multiplier)?.checked_mul(NANO)?.div_ceil(divisor)))
    }

    pub(crate) fn is_zero(self) -> bool {
        self.0 == 0
    }

    /// Returns whether the quantity has no fractional part.
    pub(crate) fn is_whole(self) -> bool {
        self.0.is_multiple_of(NANO)
    }
}

/// Returns the multiplier and the divisor for a suffix.
fn scale(suffix: &str) -> Option<(u128, u128)> {
    const K: u128 = 1_000;
    const KI: u128 = 1_024;
    Some(match suffix {
        "" => (1, 1),
        "n" => (1, K * K * K),
        "u" => (1, K * K),
        "m" => (1, K),
        "k" => (K, 1),
        "M" => (K * K, 1),
        "G" => (K * K * K, 1),
        "T" => (K * K * K * K, 1),
        "P" => (K * K * K * K * K, 1),
        "E" => (K * K * K * K * K * K, 1),
        "Ki" => (KI, 1),
        "Mi" => (KI * KI, 1),
        "Gi" => (KI * KI * KI, 1),
        "Ti" => (KI * KI * KI * KI, 1),
        "Pi" => (KI * KI * KI * KI * KI, 1),
        "Ei" => (KI * KI * KI * KI * KI * KI, 1),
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
            let (left, right) = (Quantity::parse(left), Quantity::parse(right));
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
    fn malformed_quantities_are_rejected() {
        let digits = "9".repeat(DIGITS_MAX);
        assert!(Quantity::parse(&digits).is_some());
        for text in [
            "",
            ".",
            "m",
            "-1",
            "+1",
            "1K",
            "1 Mi",
            "1MiB",
            "1,5",
            "1.2.3",
            "1e",
            "1e99",
            "0x1",
            "1Mi ",
            "１",
            &format!("{digits}9"),
        ] {
            assert_eq!(Quantity::parse(text), None, "{text:?}");
        }
    }
}
