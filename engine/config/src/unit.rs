//! Durations and sizes as people write them: `50ms`, `1.5s`, `1h30m`, `16MiB`, `10GB`.
//!
//! The configuration and command-line flags use them. Every value has one canonical text, in the largest unit
//! that is exact.

use std::time::Duration;

/// The units of one kind of value, each with its multiple of the smallest.
struct Units {
    /// The units of canonical texts, in rising order.
    written: &'static [(&'static str, u64)],
    also_read: &'static [(&'static str, u64)],
    example: &'static str,
}

const SECOND: u64 = 1_000_000;
const DURATIONS: Units = Units {
    written: &[
        ("us", 1),
        ("ms", 1_000),
        ("s", SECOND),
        ("min", 60 * SECOND),
        ("h", 3_600 * SECOND),
        ("d", 86_400 * SECOND),
    ],
    also_read: &[("m", 60 * SECOND), ("w", 7 * 86_400 * SECOND)],
    example: "50ms",
};
// A bare `M` or `G` is refused: some programs mean powers of 1000 by it, and others powers of 1024.
const SIZES: Units = Units {
    written: &[("B", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("TiB", 1 << 40)],
    also_read: &[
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
    /// The value would be rounded to zero, which often means "no limit".
    #[error("{text:?} is too small, but not zero")]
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

/// Parses a duration: a number with `us`, `ms`, `s`, `min` or `m`, `h`, `d` or `w`, or a sum such as `1h30m`.
///
/// ```
/// use tidelog_config::unit::duration;
/// assert_eq!(duration("50ms"), Ok(std::time::Duration::from_millis(50)));
/// assert!(duration("50").is_err());
/// ```
///
/// # Errors
/// If the text is not a duration. The error says what to write instead.
pub fn duration(text: &str) -> Result<Duration, UnitError> {
    let nanos = DURATIONS.parse(text)?.checked_mul(1_000);
    nanos.map(Duration::from_nanos).ok_or_else(|| UnitError::TooLarge { text: shown(text) })
}

/// Parses a size in bytes: a number with `B`, with `KiB` to `TiB` (powers of 1024), or with `kB` to `TB` (powers of 1000).
///
/// # Errors
/// If the text is not a size. The error says what to write instead.
pub fn size(text: &str) -> Result<u64, UnitError> {
    SIZES.parse(text)
}

/// Whether a size is written in powers of 1000.
pub(crate) fn is_decimal(size: &str) -> bool {
    SIZES.also_read.iter().any(|(unit, _)| size.ends_with(unit))
}

/// A duration's canonical text. Fractions of a microsecond are dropped.
pub fn duration_text(duration: Duration) -> String {
    let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
    text(nanos / 1_000, DURATIONS.written, "0s")
}

/// A size's canonical text.
pub fn size_text(bytes: u64) -> String {
    text(bytes, SIZES.written, "0B")
}

/// The part of a text that an error repeats.
fn shown(text: &str) -> String {
    text.chars().take(40).collect()
}

/// Splits a text behind its leading characters of one kind.
fn leading(text: &str, is_of_kind: fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !is_of_kind(c)).unwrap_or(text.len()))
}

impl Units {
    /// Adds up the numbers of a text, in the smallest unit. Fractions of that unit are dropped.
    fn parse(&self, text: &str) -> Result<u64, UnitError> {
        let (example, all) = (self.example, || self.written.iter().chain(self.also_read));
        let too_large = || UnitError::TooLarge { text: shown(text) };
        let (mut sum, mut rest) = (0u64, text);
        loop {
            let (number, behind) = leading(rest, |c| c.is_ascii_digit() || c == '.');
            let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
            if whole.is_empty() || fraction.contains('.') {
                return Err(UnitError::Number { text: shown(text), example });
            }
            let (unit, behind) = leading(behind, |c| !c.is_ascii_digit());
            let unit = unit.trim_matches(' ');
            let Some((_, scale)) = all().find(|(name, _)| *name == unit) else {
                let units = all().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
                return Err(UnitError::Unit { text: shown(text), unit: shown(unit), units, example });
            };
            let part = fraction.bytes().rfold(0, |part, digit| (part + u64::from(digit - b'0') * scale) / 10);
            let value =
                whole.parse::<u64>().ok().and_then(|whole| whole.checked_mul(*scale)?.checked_add(part));
            if value == Some(0) && fraction.bytes().any(|digit| digit != b'0') {
                return Err(UnitError::TooSmall { text: shown(text) });
            }
            sum = value.and_then(|value| sum.checked_add(value)).ok_or_else(too_large)?;
            if behind.is_empty() {
                return Ok(sum);
            }
            rest = behind;
        }
    }
}

fn text(value: u64, units: &[(&str, u64)], zero: &str) -> String {
    if value == 0 {
        return zero.into();
    }
    let exact = units.iter().rev().find(|(_, scale)| value.is_multiple_of(*scale));
    exact.map_or_else(|| value.to_string(), |(name, scale)| format!("{}{name}", value / scale))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_people_write() {
        assert_eq!(duration("5s"), Ok(Duration::from_secs(5)));
        assert_eq!(duration("250us"), Ok(Duration::from_micros(250)));
        assert_eq!(duration("2 min"), Ok(Duration::from_secs(120)));
        assert_eq!(size("16MiB"), Ok(16 << 20));
        assert_eq!(size("0B"), Ok(0));
        assert!(matches!(duration(""), Err(UnitError::Number { .. })));
        assert!(matches!(duration("-5s"), Err(UnitError::Number { .. })));
        assert!(matches!(duration("5"), Err(UnitError::Unit { .. })));
        for (text, same) in
            [("1.5s", "1500ms"), ("7d", "168h"), ("1w", "7d"), ("1h30m", "90min"), ("0.001ms", "1us")]
        {
            assert_eq!(duration(text).unwrap(), duration(same).unwrap(), "{text}");
        }
        assert_eq!((size("10GB"), size("1.5 KiB")), (Ok(10_000_000_000), Ok(1536)));
        for wrong in ["1h30", "1.2.3s", "1,5s", "1M", "1 000s"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
        assert!(matches!(size("0.5B"), Err(UnitError::TooSmall { .. })));
        assert!(matches!(size("99999999999GiB"), Err(UnitError::TooLarge { .. })));
        let said = size("16M").unwrap_err().to_string();
        assert_eq!(
            said,
            r#""16M" has an unknown unit; use one of B, KiB, MiB, GiB, TiB, kB, KB, MB, GB, TB, as in "16MiB""#
        );
    }

    #[test]
    fn canonical_text_takes_the_largest_exact_unit() {
        assert_eq!(size_text(16 << 20), "16MiB");
        assert_eq!(size_text((16 << 20) + 1), "16777217B");
        assert_eq!(duration_text(Duration::from_millis(1500)), "1500ms");
        assert_eq!(duration_text(Duration::from_secs(7200)), "2h");
        assert_eq!(duration_text(Duration::ZERO), "0s");
    }

    proptest::proptest! {
        #[test]
        fn text_and_back(bytes: u64, micros in 0u64..u64::MAX / 1_000) {
            proptest::prop_assert_eq!(size(&size_text(bytes)), Ok(bytes));
            let d = Duration::from_micros(micros);
            proptest::prop_assert_eq!(duration(&duration_text(d)), Ok(d));
        }

        #[test]
        fn any_text_is_an_answer(text: String) {
            let _ = (duration(&text), size(&text));
        }
    }
}
