//! Durations and sizes as people write them: `50ms`, `1.5s`, `1h30m`, `16MiB`, `10GB`.
//!
//! The configuration and command-line flags use these formats. Every value has one canonical form, which uses the
//! largest unit that represents it exactly.

use std::time::Duration;

/// The units of durations or of sizes, each with its value as a multiple of the smallest unit.
struct Units {
    /// The units that are used for formatting, in ascending order.
    canonical: &'static [(&'static str, u64)],
    /// Further units that are accepted when parsing.
    alternative: &'static [(&'static str, u64)],
    /// A valid value, which error messages show.
    example: &'static str,
}

const MICROS_PER_SECOND: u64 = 1_000_000;
const DURATIONS: Units = Units {
    canonical: &[
        ("us", 1),
        ("ms", 1_000),
        ("s", MICROS_PER_SECOND),
        ("min", 60 * MICROS_PER_SECOND),
        ("h", 3_600 * MICROS_PER_SECOND),
        ("d", 86_400 * MICROS_PER_SECOND),
    ],
    alternative: &[
        // The micro sign and the Greek letter mu look the same: µs.
        ("\u{b5}s", 1),
        ("\u{3bc}s", 1),
        ("m", 60 * MICROS_PER_SECOND),
        ("w", 7 * 86_400 * MICROS_PER_SECOND),
    ],
    example: "50ms",
};
// A bare "M" or "G" is rejected, because some tools interpret it as a power of 1000 and others as a power of 1024.
const SIZES: Units = Units {
    canonical: &[("B", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("TiB", 1 << 40)],
    alternative: &[
        ("kB", 1_000),
        ("KB", 1_000),
        ("MB", 1_000_000),
        ("GB", 1_000_000_000),
        ("TB", 1_000_000_000_000),
    ],
    example: "16MiB",
};

/// The reason why a text is not a duration or a size.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UnitError {
    /// The text does not begin with digits.
    #[error("{text:?} does not start with a number; write {example:?}")]
    Number {
        /// The text.
        text: String,
        /// A valid example.
        example: &'static str,
    },
    /// The unit is missing or unknown.
    #[error("{text:?} has {} unit; use one of {units}, as in {example:?}", if .unit.is_empty() { "no" } else { "an unknown" })]
    Unit {
        /// The text.
        text: String,
        /// The part after the digits.
        unit: String,
        /// The known units.
        units: String,
        /// A valid example.
        example: &'static str,
    },
    /// The value is not zero but would be rounded to zero, which often means "no limit".
    #[error("{text:?} is too small: it would be rounded down to zero")]
    TooSmall {
        /// The text.
        text: String,
    },
    /// The value does not fit 64 bits.
    #[error("{text:?} is too large")]
    TooLarge {
        /// The text.
        text: String,
    },
}

/// Parses a duration: a number with `us` or `µs`, `ms`, `s`, `min` or `m`, `h`, `d` or `w`, or a sum such as `1h30m`.
///
/// ```
/// use tidelog_config::unit::parse_duration;
/// assert_eq!(parse_duration("50ms"), Ok(std::time::Duration::from_millis(50)));
/// assert!(parse_duration("50").is_err());
/// ```
///
/// # Errors
/// If the text is not a duration. The error says what to write instead.
pub fn parse_duration(text: &str) -> Result<Duration, UnitError> {
    let nanos = DURATIONS.parse(text)?.checked_mul(1_000);
    nanos.map(Duration::from_nanos).ok_or_else(|| UnitError::TooLarge { text: excerpt(text) })
}

/// Parses a size in bytes: a number with `B`, with `KiB` to `TiB` (powers of 1024), or with `kB` to `TB` (powers of 1000).
///
/// # Errors
/// If the text is not a size. The error says what to write instead.
pub fn parse_size(text: &str) -> Result<u64, UnitError> {
    SIZES.parse(text)
}

/// Whether a size is written in powers of 1000.
pub(crate) fn is_decimal(size: &str) -> bool {
    SIZES.alternative.iter().any(|(unit, _)| size.ends_with(unit))
}

/// Formats a duration in its canonical form. Fractions of a microsecond are dropped.
pub fn format_duration(duration: Duration) -> String {
    let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
    format_canonical(nanos / 1_000, DURATIONS.canonical, "0s")
}

/// Formats a size in bytes in its canonical form.
pub fn format_size(bytes: u64) -> String {
    format_canonical(bytes, SIZES.canonical, "0B")
}

/// Returns the beginning of `text`, for quoting in an error.
fn excerpt(text: &str) -> String {
    text.chars().take(40).collect()
}

/// Splits `text` after the leading characters that satisfy `predicate`.
fn split_while(text: &str, predicate: fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !predicate(c)).unwrap_or(text.len()))
}

impl Units {
    /// Parses a sum of terms such as `1h30m`, and returns it in the smallest unit. Fractions of that unit are dropped.
    fn parse(&self, text: &str) -> Result<u64, UnitError> {
        let example = self.example;
        let all_units = || self.canonical.iter().chain(self.alternative);
        let too_large = || UnitError::TooLarge { text: excerpt(text) };
        let mut sum = 0u64;
        let mut unparsed = text;
        loop {
            let (number, tail) = split_while(unparsed, |c| c.is_ascii_digit() || c == '.');
            let (integer, fraction) = number.split_once('.').unwrap_or((number, ""));
            if integer.is_empty() || fraction.contains('.') {
                return Err(UnitError::Number { text: excerpt(text), example });
            }
            let (unit, tail) = split_while(tail, |c| !c.is_ascii_digit());
            let unit = unit.trim_matches(' ');
            let Some((_, scale)) = all_units().find(|(name, _)| *name == unit) else {
                // Synonyms are left out, because an `m` between `d` and `w` would read as months.
                let is_first = |(name, scale): &&(&str, u64)| {
                    all_units().find(|(_, other)| other == scale).is_some_and(|(first, _)| first == name)
                };
                let units =
                    all_units().filter(is_first).map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
                return Err(UnitError::Unit { text: excerpt(text), unit: excerpt(unit), units, example });
            };
            // Computes `0.<fraction> * scale` in integers, from the last digit to the first (Horner's method).
            let fraction_value = fraction
                .bytes()
                .rfold(0, |fraction_value, digit| (fraction_value + u64::from(digit - b'0') * scale) / 10);
            let value = integer
                .parse::<u64>()
                .ok()
                .and_then(|integer| integer.checked_mul(*scale)?.checked_add(fraction_value));
            if value == Some(0) && fraction.bytes().any(|digit| digit != b'0') {
                return Err(UnitError::TooSmall { text: excerpt(text) });
            }
            sum = value.and_then(|value| sum.checked_add(value)).ok_or_else(too_large)?;
            if tail.is_empty() {
                return Ok(sum);
            }
            unparsed = tail;
        }
    }
}

/// Formats `value`, given in the smallest unit, with the largest of `units` that divides it exactly.
fn format_canonical(value: u64, units: &[(&str, u64)], zero_text: &str) -> String {
    if value == 0 {
        return zero_text.into();
    }
    let largest_exact_unit = units.iter().rev().find(|(_, scale)| value.is_multiple_of(*scale));
    largest_exact_unit.map_or_else(|| value.to_string(), |(name, scale)| format!("{}{name}", value / scale))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_notations_parse_and_malformed_ones_fail() {
        assert_eq!(parse_duration("5s"), Ok(Duration::from_secs(5)));
        assert_eq!(parse_duration("250us"), Ok(Duration::from_micros(250)));
        assert_eq!(parse_duration("2 min"), Ok(Duration::from_secs(120)));
        assert_eq!(parse_size("16MiB"), Ok(16 << 20));
        assert_eq!(parse_size("0B"), Ok(0));
        assert!(matches!(parse_duration(""), Err(UnitError::Number { .. })));
        assert!(matches!(parse_duration("-5s"), Err(UnitError::Number { .. })));
        assert!(matches!(parse_duration("5"), Err(UnitError::Unit { .. })));
        for (text, equivalent) in
            [("1.5s", "1500ms"), ("7d", "168h"), ("1w", "7d"), ("1h30m", "90min"), ("0.001ms", "1us")]
        {
            assert_eq!(parse_duration(text).unwrap(), parse_duration(equivalent).unwrap(), "{text}");
        }
        assert_eq!((parse_size("10GB"), parse_size("1.5 KiB")), (Ok(10_000_000_000), Ok(1536)));
        for invalid in ["1h30", "1.2.3s", "1,5s", "1M", "1 000s"] {
            assert!(parse_duration(invalid).is_err(), "{invalid}");
        }
        assert!(matches!(parse_size("0.5B"), Err(UnitError::TooSmall { .. })));
        assert!(matches!(parse_size("99999999999GiB"), Err(UnitError::TooLarge { .. })));
        let message = parse_size("16M").unwrap_err().to_string();
        assert_eq!(
            message,
            r#""16M" has an unknown unit; use one of B, KiB, MiB, GiB, TiB, kB, MB, GB, TB, as in "16MiB""#
        );
    }

    #[test]
    fn micro_sign_and_greek_mu_are_aliases_of_us() {
        for text in ["120\u{b5}s", "120\u{3bc}s", "120 \u{b5}s"] {
            assert_eq!(parse_duration(text).map(format_duration), Ok("120us".to_owned()), "{text}");
        }
    }

    #[test]
    fn canonical_form_uses_largest_exact_unit() {
        assert_eq!(format_size(16 << 20), "16MiB");
        assert_eq!(format_size((16 << 20) + 1), "16777217B");
        assert_eq!(format_duration(Duration::from_millis(1500)), "1500ms");
        assert_eq!(format_duration(Duration::from_secs(7200)), "2h");
        assert_eq!(format_duration(Duration::ZERO), "0s");
    }

    proptest::proptest! {
        #[test]
        fn formatting_round_trips(bytes: u64, micros in 0u64..u64::MAX / 1_000) {
            proptest::prop_assert_eq!(parse_size(&format_size(bytes)), Ok(bytes));
            let d = Duration::from_micros(micros);
            proptest::prop_assert_eq!(parse_duration(&format_duration(d)), Ok(d));
        }

        #[test]
        fn parsing_never_panics_on_arbitrary_text(text: String) {
            let _ = (parse_duration(&text), parse_size(&text));
        }
    }
}
